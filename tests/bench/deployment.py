"""Three crowd nodes beside nginx, in front of the same three Gunicorn instances of a Django shop.

    python -m tests.bench.deployment [SCENARIO ...]

Both proxies get the same steady traffic while a scenario runs. The exit status is 1 if crowd fails
more requests than nginx in all, loses or repeats a write, or grows during the large upload.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import zlib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.proxies import PLACES

ROOT = Path(__file__).parents[2]
MIB = 1 << 20
TIMEOUT_S = 4
"""Both proxies' timeout for the application."""
TRAFFIC = ("/page", "/orders", "/page", "/login", "/leads")
"""crowd stores /orders (not idempotent; the client waits) and /leads, and passes the rest through."""
REQUESTS_PER_S = 40
SLOW_CLIENTS = 12
"""Twice the number of requests that the instances can serve at once."""
GROWTH_MIB_MAX = 20
RECOVERY_S = 12
"""Pause after a fault. nginx avoids a failed instance for 10 s, and would soon have none left."""

NGINX = """
daemon off; master_process off; pid {0}/pid; error_log {0}/errors;
events {{}}
http {{
    access_log off; client_body_temp_path {0}/a; proxy_temp_path {0}/b; fastcgi_temp_path {0}/c;
    uwsgi_temp_path {0}/d; scgi_temp_path {0}/e;
    upstream shop {{ {2} }}
    server {{
        listen 127.0.0.1:{1};
        client_max_body_size 0;
        location / {{ proxy_pass http://shop; proxy_read_timeout {3}s; proxy_send_timeout {3}s; }}
    }}
}}
"""


class Response(NamedTuple):
    status: int
    """0 if there was none."""
    body: bytes = b""
    message_id: str | None = None


def call(port, path, body=None, headers=None, timeout_s=30):
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout_s)) as connection:
        try:
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            message_id = response.getheader("Crowd-Message-Id")
            return Response(response.status, response.read(), message_id)
        except OSError, HTTPException:
            return Response(0)


class Instance:
    """One Gunicorn master with its workers."""

    def __init__(self, port, directory, *options):
        self.port, self._directory, self._options = port, directory, options
        self.start()

    def start(self):
        command = [sys.executable, "-m", "gunicorn", "--preload", "--timeout=120", *self._options]
        with (self._directory / "gunicorn.log").open("ab") as log:
            self.process = subprocess.Popen(
                [*command, f"--bind=127.0.0.1:{self.port}", "tests.bench.shop"],
                cwd=ROOT, stderr=log, start_new_session=True,
                env={**os.environ, "SHOP_LOG": str(self._directory / "writes"), "HOME": str(self._directory)},
            )  # fmt: skip

    def wait_until_serving(self):
        eventually("Gunicorn", lambda: call(self.port, "/page").status == 200)

    def signal_all(self, number):
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def kill(self):
        self.signal_all(signal.SIGKILL)
        self.process.wait()


class Proxy(NamedTuple):
    name: str
    ports: list[int]
    pids: list[int]

    def port(self, number):
        return self.ports[number % len(self.ports)]


class Figures(NamedTuple):
    requests: int
    failed: int
    lost: int
    """Writes that got a 2xx, but are neither saved nor kept as a dead letter."""
    repeated: int
    """Writes that were saved twice. /leads is idempotent, so it does not count."""
    slowest_s: float
    failures: Counter


class Deployment:
    def __init__(self, directory, stack):
        self._writes = directory / "writes"
        self._writes.touch()
        self._ids = itertools.count()
        self.instances = []
        base = free_ports(1)
        for port, option in enumerate(("--workers=2", "--workers=2", "--threads=2"), base):
            self.instances.append(Instance(port, directory, option))
            stack.callback(self.instances[-1].kill)
        for instance in self.instances:
            instance.wait_until_serving()
        self.proxies = [self._start_crowd(directory, stack), self._start_nginx(directory, stack)]

    def _start_crowd(self, directory, stack):
        urls = [f"http://127.0.0.1:{each.port}" for each in self.instances]
        common = {"keep_host": True, "timeout": f"{TIMEOUT_S} s"}
        configuration = {
            "route": [
                {"path": "/leads"},
                {"path": "/orders", "response_from": "upstream"},
                {"path": "/<path:rest>", "store": False, "upstream": urls, **common},
            ],
            "consumer": [
                {"name": "orders", "url": urls, "routes": ["/orders"], "idempotent": False, **common},
                {"name": "leads", "url": urls, "routes": ["/leads"], **common},
            ],
        }  # fmt: skip
        self.cluster = stack.enter_context(closing(Nodes(directory, extra=configuration)))
        nodes = self.cluster.nodes.values()
        return Proxy(
            "crowd", [urlsplit(each.http).port for each in nodes], [each.pid for each in nodes]
        )

    def _start_nginx(self, directory, stack):
        port = free_ports(1)
        servers = " ".join(f"server 127.0.0.1:{each.port};" for each in self.instances)
        (directory / "nginx.conf").write_text(NGINX.format(directory, port, servers, TIMEOUT_S))
        command = [
            shutil.which("nginx", path=PLACES),
            "-p",
            directory,
            "-e",
            "errors",
            "-c",
            "nginx.conf",
        ]
        nginx = stack.enter_context(subprocess.Popen(command))
        stack.callback(nginx.terminate)
        eventually("nginx", lambda: call(port, "/page").status == 200)
        return Proxy("nginx", [port], [nginx.pid])

    def measure(self, proxies, event):
        """Send traffic through `proxies` while `event` runs; return each one's figures by name.

        `event` may return the responses of its own clients, if there is only one proxy.
        """
        sent = {proxy.name: [] for proxy in proxies}
        with ThreadPoolExecutor(512) as threads:
            running, started_s = threads.submit(after_warm_up, event), time.monotonic()
            for number in itertools.count():
                for proxy in proxies[:: 1 if number % 2 else -1]:  # neither is always first
                    path = TRAFFIC[number % len(TRAFFIC)]
                    sent[proxy.name].append(threads.submit(self._request, proxy.port(number), path))
                if wait([running], started_s + number / REQUESTS_PER_S - time.monotonic()).done:
                    break
        others = running.result() or []
        return {
            proxy.name: self._figures(proxy, [each.result() for each in sent[proxy.name]], others)
            for proxy in proxies
        }

    def _request(self, port, path):
        body = None if path == "/page" else f"{path} {next(self._ids)}"
        started_s = time.monotonic()
        return path, body, call(port, path, body), time.monotonic() - started_s

    def _figures(self, proxy, results, others):
        failures = Counter(f"slow client {each.status}" for each in others if each.status != 200)
        failures.update(
            f"{path} {got.status}" for path, _, got, _ in results if got.status // 100 != 2
        )
        acknowledged = {body: got for _, body, got, _ in results if body and got.status // 100 == 2}

        def missing():
            saved = set(self._writes.read_text().splitlines())
            unsaved = (got for body, got in acknowledged.items() if body not in saved)
            return [got for got in unsaved if not self._is_dead_letter(proxy, got)]

        with suppress(AssertionError):
            eventually("the stored writes", lambda: not missing(), 30)
        saved = Counter(self._writes.read_text().splitlines())
        repeated = sum(saved[body] > 1 for path, body, _, _ in results if path != "/leads")
        slowest_s = max(seconds for *_, seconds in results)
        requests = len(results) + len(others)
        return Figures(requests, failures.total(), len(missing()), repeated, slowest_s, failures)

    @staticmethod
    def _is_dead_letter(proxy, response):
        if response.message_id is None:
            return False
        status = call(proxy.port(0), f"/.crowd/messages/{response.message_id}")
        return status.status == 200 and json.loads(status.body)["state"] == "dead"

    # --- Scenarios. Both proxies see the same fault; slow clients use one proxy at a time. ---

    def rolling_restart(self, pause_s=RECOVERY_S):
        def restart_each():
            for instance in self.instances:
                instance.process.terminate()
                instance.process.wait()
                instance.start()
                instance.wait_until_serving()
                time.sleep(pause_s)

        return self.measure(self.proxies, restart_each)

    def graceful_reload(self):
        def reload_each():
            for instance in self.instances * 2:
                instance.process.send_signal(signal.SIGHUP)
                time.sleep(1.5)

        return self.measure(self.proxies, reload_each)

    def killed_instance(self):
        def kill_each():
            for instance in self.instances:
                instance.kill()
                time.sleep(2)
                instance.start()
                instance.wait_until_serving()
                time.sleep(RECOVERY_S)

        return self.measure(self.proxies, kill_each)

    def hung_instance(self):
        def hang():
            self.instances[0].signal_all(signal.SIGSTOP)
            time.sleep(20)
            self.instances[0].signal_all(signal.SIGCONT)
            time.sleep(RECOVERY_S)

        return self.measure(self.proxies, hang)

    def slow_uploads(self):
        return self._measure_slow_clients(upload_slowly)

    def slow_downloads(self):
        return self._measure_slow_clients(download_slowly)

    def _measure_slow_clients(self, client):
        def run_clients(proxy):
            with ThreadPoolExecutor(SLOW_CLIENTS) as threads:
                return list(threads.map(client, map(proxy.port, range(SLOW_CLIENTS))))

        figures = {}
        for proxy in self.proxies:
            figures |= self.measure([proxy], partial(run_clients, proxy))
        return figures


SCENARIOS = (
    "rolling_restart", "graceful_reload", "killed_instance", "hung_instance", "slow_uploads",
    "slow_downloads",
)  # fmt: skip


def after_warm_up(event):
    time.sleep(1)
    return event()


def upload(port, block, count, pause_s=0.0):
    """Upload `count` blocks. The status is 0 unless the application received exactly those."""
    checksum = 0

    def blocks():
        nonlocal checksum
        for _ in range(count):
            checksum = zlib.crc32(block, checksum)
            yield block
            time.sleep(pause_s)

    size = len(block) * count
    response = call(port, "/upload", blocks(), {"Content-Length": size}, timeout_s=300)
    is_corrupt = response.status == 200 and json.loads(response.body) != [size, checksum]
    return Response(0) if is_corrupt else response


def upload_slowly(port):
    return upload(port, random.Random(port).randbytes(50_000), 12, (TIMEOUT_S + 2) / 12)


def download_slowly(port, blocks=256):
    """Read 16 MiB, more than the sockets buffer: at 32 kB/s until the timeout has passed."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            connection.connect()
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
            connection.request("GET", f"/download/{blocks}")
            response, size = connection.getresponse(), 0
            for _ in range(TIMEOUT_S + 2):
                size += len(response.read(32_000))
                time.sleep(1)
            size += len(response.read())
        except OSError, HTTPException:
            return Response(0)
    return Response(0 if response.status == 200 and size != blocks << 16 else response.status)


def resident_mib(pid):
    return int(re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def measure_large_upload(proxy, mebibytes):
    """Return an upload's status, its duration in seconds, and the proxy's peak growth in MiB."""
    before = peak = resident_mib(proxy.pids[0])
    started_s = time.monotonic()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(upload, proxy.port(0), random.Random(1).randbytes(MIB), mebibytes)
        while not wait([running], 0.02).done:
            peak = max(peak, resident_mib(proxy.pids[0]))
    return running.result().status, time.monotonic() - started_s, peak - before


@contextmanager
def deployed(directory):
    with ExitStack() as stack:
        yield Deployment(directory, stack)


def main():
    names = [*SCENARIOS, "large_upload"]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(names))
    chosen = parser.parse_args().scenarios or names
    if unknown := set(chosen) - set(names):
        parser.error(f"unknown scenario {unknown.pop()}")
    failed, is_wrong = Counter(), False
    with tempfile.TemporaryDirectory() as directory, deployed(Path(directory)) as deployment:
        print(f"{'scenario':16} proxy requests failed lost repeated slowest")
        for scenario in (each for each in SCENARIOS if each in chosen):
            for name, row in getattr(deployment, scenario)().items():
                causes = ", ".join(f"{count} x {what}" for what, count in row.failures.items())
                print(
                    f"{scenario:16} {name} {row.requests:8} {row.failed:6} {row.lost:4} "
                    f"{row.repeated:8} {row.slowest_s:5.1f} s  {causes}", flush=True,
                )  # fmt: skip
                failed[name] += row.failed
                is_wrong |= name == "crowd" and bool(row.lost or row.repeated)
        for proxy in deployment.proxies if "large_upload" in chosen else ():
            status, seconds, growth = measure_large_upload(proxy, 1024)
            print(
                f"1 GiB upload     {proxy.name} status {status} in {seconds:.1f} s, memory +{growth:.1f} MiB"
            )
            is_wrong |= proxy.name == "crowd" and (status != 200 or growth > GROWTH_MIB_MAX)
    print(f"failed in all: crowd {failed['crowd']}, nginx {failed['nginx']}")
    return int(is_wrong or failed["crowd"] > failed["nginx"])


if __name__ == "__main__":
    sys.exit(main())
