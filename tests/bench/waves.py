"""CPU time of a real node's main thread per request, beside an earlier revision.

    .venv/bin/python -m tests.bench.waves --revision 0.4.0 [--rounds 20] [WORKLOAD ...]

This program is both the clients and the API. It suspends the node, writes a whole *wave* of requests
or responses, and resumes it. The node therefore finds full batches, as it does when saturated on a
core of its own, even on a busy machine. The cost of waking another process is left out.

`latency` instead measures the elapsed time from one POST to its delivery, and needs an idle machine.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from crowd.cli.commands.init import NewClusterSettings, write_cluster_files
from tests import released
from tests.bench.peers.rounds import describe_python, print_table
from tests.bench.traffic import Traffic, response

WAVES_PER_ROUND = 4
WARM_UP_ROUNDS = 2
LATENCY_SAMPLES = 15
POLL_S = 0.008
TIMEOUT_S = 60.0


class Workload(NamedTuple):
    kind: str
    width: int
    """The number of clients, and of requests in flight to each consumer."""
    consumers: int = 1
    consumer_options: dict[str, Any] | None = None


BEARER_AND_FILTER = {
    "auth": {"bearer": "env:API_TOKEN"},
    "filter": {"json:/message": "this is a lead message"},
}
WORKLOADS = {
    "deliver-1": Workload("drain", 128),
    "deliver-5": Workload("drain", 32, consumers=5),
    # The filter runs ahead of delivery, so a backlog would hide its cost.
    "bearer-filter": Workload("refill", 128, consumer_options=BEARER_AND_FILTER),
    "bearer-filter-backlog": Workload("drain", 128, consumer_options=BEARER_AND_FILTER),
    "accept": Workload("accept", 128),
    "read": Workload("read", 32),
    "latency": Workload("latency", 1),
}


def readable(sockets: list[socket.socket], timeout_s: float) -> list[socket.socket]:
    poll, by_descriptor = select.poll(), {each.fileno(): each for each in sockets}
    for each in by_descriptor:
        poll.register(each, select.POLLIN)
    return [by_descriptor[each] for each, _ in poll.poll(timeout_s * 1000)]


class Node:
    """A single-node cluster, with the sockets of its clients and of its API."""

    def __init__(self, workload: Workload, source: Path, directory: Path, port: int) -> None:
        self._workload, self._port, self._log = workload, port, directory / "log"
        self._traffic, self._numbers = Traffic(), itertools.count()
        self._clients: list[socket.socket] = []
        self._api: list[socket.socket] = []
        self._in_flight: list[socket.socket] = []  # API connections that await a response
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self._listener.settimeout(0)
        url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        consumer = {"url": url, "adaptive": False, "concurrency": workload.width, "timeout": "15m"}
        consumer |= {"routes": ["/<path:rest>"], **(workload.consumer_options or {})}
        tables = {
            "route": [{"path": "/<path:rest>", "upstream": url, "reads": "proxy"}],
            "consumer": [{"name": f"c{each}", **consumer} for each in range(workload.consumers)],
        }
        settings = NewClusterSettings(nodes=1, port=port, extra=tables)
        (config,) = write_cluster_files(directory / "nodes", settings)
        twistd = [sys.executable, Path(sys.executable).with_name("twistd"), "-n", "--pidfile="]
        path = os.pathsep.join([str(source), str(Path(__file__).with_name("sampling"))])
        with self._log.open("w") as log:
            self.process = subprocess.Popen(
                [*twistd, "crowd", "--config", config], cwd=source, stdout=log, stderr=log,
                env=os.environ | {"PYTHONPATH": path, "API_TOKEN": "t" * 40},
            )  # fmt: skip

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for each in (self._listener, *self._clients, *self._api):
            each.close()

    def prepare(self, rounds: int) -> None:
        """Wait for the node, and give it the backlog that `rounds` need."""
        until_s = time.monotonic() + TIMEOUT_S
        while not self._is_ready():
            self._sleep_until_next_poll(until_s)
        kind, width, consumers, _ = self._workload
        self._clients = [socket.create_connection(("127.0.0.1", self._port)) for _ in range(width)]
        if kind in {"drain", "refill"}:
            for _ in range(1 + (rounds * WAVES_PER_ROUND if kind == "drain" else 0)):
                self._accept_wave()
            self._in_flight = self._receive(self._api, width * consumers)

    def run_round(self) -> float:
        """Return the round's microseconds per delivery or request."""
        kind, width, consumers, _ = self._workload
        if kind == "latency":
            return median(self._latency_s() for _ in range(LATENCY_SAMPLES)) * 1e6
        waves = {
            "drain": [self._deliver_wave], "refill": [self._accept_wave, self._deliver_wave],
            "accept": [self._accept_wave], "read": [self._read_wave],
        }[kind]  # fmt: skip
        started_s = self._cpu_s()
        for run_wave in waves * WAVES_PER_ROUND:
            run_wave()
        return (self._cpu_s() - started_s) / (WAVES_PER_ROUND * width * consumers) * 1e6

    def _accept_wave(self) -> None:
        self._send_requests(b"POST")
        self._receive(self._clients, len(self._clients))

    def _deliver_wave(self) -> None:
        self._send_responses()
        self._in_flight = self._receive(self._api, len(self._in_flight))

    def _read_wave(self) -> None:
        self._send_requests(b"GET")
        self._in_flight = self._receive(self._api, len(self._clients))
        self._send_responses()
        self._receive(self._clients, len(self._clients))

    def _latency_s(self) -> float:
        request, started_s = self._traffic.request(), time.perf_counter()
        self._clients[0].sendall(request)
        readable([self._listener, *self._api], TIMEOUT_S)
        elapsed_s = time.perf_counter() - started_s
        self._in_flight = self._receive(self._api, 1)
        self._send_responses()
        self._receive(self._clients, 1)
        return elapsed_s

    def _send_requests(self, method: bytes) -> None:
        with self._suspended():
            for each in self._clients:
                each.sendall(self._traffic.request(method))

    def _send_responses(self) -> None:
        with self._suspended():
            for each in self._in_flight:
                each.sendall(response(next(self._numbers), b"200 OK"))

    @contextmanager
    def _suspended(self):
        self.process.send_signal(signal.SIGSTOP)
        yield
        self.process.send_signal(signal.SIGCONT)

    def _receive(self, sockets: list[socket.socket], count: int) -> list[socket.socket]:
        """Return `count` sockets that got a message. Polls, so that no write wakes this process."""
        found: list[socket.socket] = []
        until_s = time.monotonic() + TIMEOUT_S
        while len(found) < count:
            self._sleep_until_next_poll(until_s)
            with suppress(BlockingIOError):
                while True:
                    self._api.append(self._listener.accept()[0])
            for each in readable(sockets, 0):
                if data := each.recv(1 << 16):
                    assert data.startswith((b"POST ", b"GET ", b"HTTP/1.1 200")), data
                    found.append(each)
                else:
                    sockets.remove(each)
                    each.close()
        return found

    def _sleep_until_next_poll(self, until_s: float) -> None:
        if self.process.poll() is not None or time.monotonic() > until_s:
            sys.exit(f"the node does not respond; its log ends:\n{self._log.read_text()[-3000:]}")
        time.sleep(POLL_S)

    def _is_ready(self) -> bool:
        admin = HTTPConnection("127.0.0.1", self._port + 2, timeout=TIMEOUT_S)
        with suppress(OSError), closing(admin):
            admin.request("GET", "/readyz")
            return admin.getresponse().status == 200
        return False

    def _cpu_s(self) -> float:
        pid = self.process.pid
        return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0]) / 1e9


def measure(workload: Workload, sources: list[Path], rounds: int, port: int) -> list[list[float]]:
    """Return each source's cost in each round. The order of the nodes reverses every round."""
    # Accepting is no part of delivery. A second node of each source measures it, to be subtracted.
    workloads = [workload, WORKLOADS["accept"]] if workload.kind == "refill" else [workload]
    costs: dict[Node, list[float]] = {}
    with ExitStack() as stack:
        for each, source in itertools.product(workloads, sources):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            node = Node(each, source, directory, port + 10 * len(costs))
            costs[stack.enter_context(closing(node))] = []
        for node in costs:
            node.prepare(WARM_UP_ROUNDS + rounds)
        for number in range(WARM_UP_ROUNDS + rounds):
            for node in reversed(costs) if number % 2 else costs:
                costs[node].append(node.run_round())
    series = [each[WARM_UP_ROUNDS:] for each in costs.values()]
    totals, accepting = series[: len(sources)], series[len(sources) :]
    for total, other in zip(totals, accepting, strict=False):
        total[:] = [a - b for a, b in zip(total, other, strict=True)]
    return totals


def format_ratio(ratios: list[float]) -> str:
    """Format the median, and its 95 % bootstrap interval."""
    rng = random.Random(1)
    medians = sorted(median(rng.choices(ratios, k=len(ratios))) for _ in range(2_000))
    return f"{median(ratios):.2f} ({medians[50]:.2f} to {medians[-51]:.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("workloads", nargs="*", help=f"default: {' '.join(WORKLOADS)}")
    parser.add_argument("--revision", default=released.PREVIOUS, help="0.4.0 or a later commit")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--port", type=int, default=26_000, help="the first of 40 free ports")
    options = parser.parse_args()
    if unknown := set(options.workloads) - WORKLOADS.keys():
        parser.error(f"unknown workload {min(unknown)}; expected one of {', '.join(WORKLOADS)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    rows = []
    with tempfile.TemporaryDirectory() as earlier:
        released.unpack(Path(earlier), options.revision)
        sources = [Path(earlier), Path(__file__).parents[2]]
        for name in options.workloads or WORKLOADS:
            old, new = measure(WORKLOADS[name], sources, options.rounds, options.port)
            ratio = format_ratio([a / b for a, b in zip(old, new, strict=True)])
            rows.append([name, f"{median(old):.0f}", f"{median(new):.0f}", ratio])
    print(f"{describe_python()}; {options.rounds} rounds; load average {os.getloadavg()[0]:.1f}.\n")
    print_table(["workload", f"{options.revision} µs", "this tree µs", "times as fast"], rows)


if __name__ == "__main__":
    main()
