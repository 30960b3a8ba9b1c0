"""Demonstrate that crowd loses no messages when its leader is killed.

Starts three local nodes and a consumer that sometimes fails, and posts to each node in turn. The
leader is killed once and restarted. Each message is printed when it is accepted and when it is
delivered. The exit status is 0 only if every accepted message was delivered and, with --seconds,
the leader was killed during the run.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import msgspec

from crowd.cli.arguments import parse_port
from crowd.cli.cluster_files.configs import PORT_STRIDE, NewClusterSettings
from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.cli.dev.local_cluster import (
    LocalNode,
    is_port_free,
    start_cluster,
    start_stopped_nodes,
    stop_cluster,
)
from crowd.model.errors import CrowdError

if TYPE_CHECKING:
    from collections.abc import Sequence

POST_INTERVAL_S: Final = 0.4
RESPONSE_TIMEOUT_S: Final = 15.0
"""Longer than a node's default quorum timeout, so that the node responds first."""

DELIVERY_TIMEOUT_S: Final = 20.0
"""Time allowed for the last deliveries. The first retry follows after 1 s, the next after 2 s."""

FAIL_RATIO: Final = 0.1
"""The fraction of attempts that the consumer fails, so that the demo shows retries."""

_NODES: Final = 3
_KILL_AT_S: Final = 10.0
_RESTART_AT_S: Final = 16.0


class SampleRequest(msgspec.Struct, frozen=True):
    method: str
    target: str
    content_type: str
    body: bytes


SAMPLE_REQUESTS: Final = (
    SampleRequest(
        "POST", "/leads", "application/json",
        b'{"message":"this is a lead message", "shop": "a23m07b23"}',
    ),
    SampleRequest("PUT", "/orders/4711?notify=yes", "application/json", b'{"state": "paid"}'),
    SampleRequest("POST", "/contact", "application/x-www-form-urlencoded", b"name=Ada&topic=engines"),
    SampleRequest("POST", "/readings", "application/octet-stream", bytes(range(256))),
    SampleRequest("DELETE", "/carts/a23m07b23", "application/json", b"{}"),
)  # fmt: skip


class PostedMessage(msgspec.Struct, frozen=True):
    """A message that the demo posted and the cluster accepted: its label and Unix time."""

    title: str
    posted_s: float


class FailoverDemo:
    """One run of the demo against a running cluster."""

    def __init__(
        self, directory: Path, settings: NewClusterSettings, nodes: list[LocalNode], sink_log: Path
    ) -> None:
        self._directory = directory
        self._settings = settings
        self._nodes = nodes
        self._deliveries = sink_log.open("rb")
        self._start_s = time.monotonic()
        self._pending: dict[str, PostedMessage] = {}
        self._done: set[str] = set()
        self._partial_line = b""
        self.accepted = 0
        self.delivered = 0
        self.rejected = 0
        self.killed: str | None = None

    def post_messages_and_kill_leader(self, duration_s: float | None) -> None:
        """Post messages, killing the leader once, for `duration_s` or until KeyboardInterrupt."""
        span_s = float("inf") if duration_s is None else duration_s
        kill_at_s, restart_at_s = min(_KILL_AT_S, 0.3 * span_s), min(_RESTART_AT_S, 0.6 * span_s)
        restarted = False
        sent = 0
        while (elapsed_s := self._elapsed_s()) < span_s:
            if self.killed is None and elapsed_s >= kill_at_s:
                self._kill_leader()
            if self.killed is not None and not restarted and elapsed_s >= restart_at_s:
                restarted = True
                self.print_event("restarted", self.killed, "catching up from its peers")
                self._nodes = start_stopped_nodes(self._directory, self._settings)
            self._post_round_robin(SAMPLE_REQUESTS[sent % len(SAMPLE_REQUESTS)], sent)
            sent += 1
            self._tail_sink_log(time.monotonic() + POST_INTERVAL_S)

    def wait_for_deliveries(self) -> bool:
        """Wait for the outstanding deliveries; return whether all of them arrived."""
        deadline_s = time.monotonic() + DELIVERY_TIMEOUT_S
        while self._pending and time.monotonic() < deadline_s:
            self._tail_sink_log(time.monotonic() + 0.1)
        for message_id, message in self._pending.items():
            self.print_event("MISSING", "", f"{message.title}  {message_id}")
        return not self._pending

    def print_event(self, event: str, node_name: str, text: str) -> None:
        print(f"{self._elapsed_s():7.2f} s  {event:<10} {node_name:<3} {text}", flush=True)

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._start_s

    def _kill_leader(self) -> None:
        leader = fetch_statuses_concurrently([node.admin for node in self._nodes])["leader"]
        for node in self._nodes:
            if node.name == leader:
                os.kill(node.pid, signal.SIGKILL)
                self.killed = node.name
                self.print_event(
                    "KILLED", node.name, "the leader, with kill -9; the other nodes keep serving"
                )

    def _post_round_robin(self, request: SampleRequest, first_node_index: int) -> None:
        """Post a sample message to the next node that accepts a connection, round-robin."""
        title = f"{request.method} {request.target}"
        for number in range(first_node_index, first_node_index + len(self._nodes)):
            node = self._nodes[number % len(self._nodes)]
            start_s = time.time()
            try:
                response, text = _fetch_response_and_text(node, request)
            except ConnectionRefusedError:
                self.print_event("down", node.name, "the producer retries on the next node")
                continue
            except (OSError, HTTPException) as error:
                self.print_event("no reply", node.name, f"{title}: {error}; its outcome is unknown")
                return
            message_id = response.getheader("Crowd-Message-Id")
            if response.status != 200 or message_id is None:
                self.rejected += 1
                self.print_event("rejected", node.name, f"{title}: {response.status} {text}")
                return
            self.accepted += 1
            self._pending[message_id] = PostedMessage(title, start_s)
            took_ms = (time.time() - start_s) * 1e3
            self.print_event("accepted", node.name, f"{title:<30} {took_ms:8.1f} ms  {message_id}")
            return

    def _tail_sink_log(self, until_s: float) -> None:
        """Print the consumer's requests from the sink's log until `until_s`."""
        while True:
            *lines, self._partial_line = (self._partial_line + self._deliveries.read()).split(b"\n")
            for line in lines:
                self._on_delivery_attempt(msgspec.json.decode(line))
            left_s = until_s - time.monotonic()
            if left_s <= 0:
                return
            time.sleep(min(left_s, 0.02))

    def _on_delivery_attempt(self, record: dict[str, Any]) -> None:
        attempt = next((v for n, v in record["headers"] if n.lower() == "crowd-attempt"), "?")
        title = f"{record['method']} {record['target']}"
        if record["status"] != 200:
            text = f"{title:<30} attempt {attempt} failed with HTTP {record['status']}"
            self.print_event("retrying", "", text)
            return
        message = self._pending.pop(record["id"], None)
        if message is None:
            # accepted, response lost
            event = "duplicate" if record["id"] in self._done else "unanswered"
            self.print_event(event, "", f"{title:<30} attempt {attempt}  {record['id']}")
            return
        self._done.add(record["id"])
        self.delivered += 1
        after_ms = (record["time"] - message.posted_s) * 1e3
        self.print_event("delivered", "", f"{title:<30} {after_ms:8.1f} ms  attempt {attempt}")


def _fetch_response_and_text(node: LocalNode, request: SampleRequest) -> tuple[HTTPResponse, str]:
    connection = HTTPConnection(urlsplit(node.http).netloc, timeout=RESPONSE_TIMEOUT_S)
    with closing(connection):
        headers = {"Content-Type": request.content_type, "Accept": "application/json"}
        connection.request(request.method, request.target, request.body, headers)
        response = connection.getresponse()
        return response, response.read(1 << 16).decode("utf-8", "replace")


def find_free_base_port(preferred: int, nodes: int) -> int:
    """Return the first base port, from `preferred` in steps of 100, with all nodes' ports free."""
    last = 65_535 - PORT_STRIDE * nodes
    for base in range(max(preferred, 1), min(preferred + 5_000, last), 100):
        ports = [base + PORT_STRIDE * node + offset for node in range(nodes) for offset in range(3)]
        if all(map(is_port_free, ports)):
            return base
    raise CrowdError(
        f"cannot find nine free ports from {preferred} upwards; pass a different --port"
    )


def _start_sink(log: Path) -> tuple[subprocess.Popen[str], str]:
    log.touch()
    command = [sys.executable, "-m", "crowd.cli", "sink", "--port", "0"]
    process = subprocess.Popen(  # noqa: S603 - runs crowd itself, with a generated path
        [*command, "--fail", str(FAIL_RATIO), "--log", str(log)],
        stdout=subprocess.PIPE, text=True, start_new_session=True,
    )  # fmt: skip
    assert process.stdout is not None
    line = process.stdout.readline()
    if "http://" not in line:
        raise CrowdError("the sink did not start")
    return process, line.split()[-1]


def run_demo(duration_s: float | None, port: int, directory: Path) -> int:
    """Run the demo with its files in `directory`; return the exit status."""
    port = find_free_base_port(port, _NODES)  # first, so that a failure leaves nothing to clean up
    sink, url = _start_sink(directory / "sink.log")
    settings = NewClusterSettings(cluster="demo", nodes=_NODES, port=port, upstream=url)
    try:
        print(f"starting three nodes, with their files in {directory}", flush=True)
        nodes = start_cluster(directory, settings)
        for node in nodes:
            print(f"node {node.name}: producers {node.http}, dashboard {node.admin}/", flush=True)
        print(f"consumer: {url}, which fails {FAIL_RATIO:.0%} of all attempts", flush=True)
        demo = FailoverDemo(directory, settings, nodes, directory / "sink.log")
        try:
            demo.post_messages_and_kill_leader(duration_s)
        except KeyboardInterrupt:
            demo.print_event("stopping", "", "waiting for the last deliveries")
        all_delivered = demo.wait_for_deliveries()
    finally:
        stop_cluster(directory)
        sink.terminate()
        sink.wait()
    print(
        f"{demo.accepted} accepted, {demo.delivered} of them delivered, "
        f"{demo.rejected} rejected; leader killed: {demo.killed or 'none'}"
    )
    was_demonstrated = demo.killed is not None or duration_s is None
    return 0 if all_delivered and demo.accepted and was_demonstrated else 1


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="cluster/demo", description=__doc__)
    parser.add_argument("--seconds", type=float, metavar="N", help="stop after N seconds")
    parser.add_argument(
        "--port", type=parse_port, default=2104, help="first port to try (default: 2104)"
    )
    options = parser.parse_args(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="crowd-demo-"))
    try:
        status = run_demo(options.seconds, options.port, directory)
    except (CrowdError, OSError) as error:
        print(error, file=sys.stderr)
        if not any(directory.iterdir()):
            directory.rmdir()
        return 1
    except KeyboardInterrupt:
        return 130
    if status == 0:
        shutil.rmtree(directory)
    else:
        print(f"the nodes' output is in {directory}/*.log", file=sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main())
