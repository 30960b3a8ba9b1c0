"""Measure the duration of `crowd find`, which scans the log, and its effect on producers.

    .venv/bin/python -m tests.bench.find [--messages 1000000] [--gib 5] [--rate 200] [--rounds 3]

Fills three nodes, whose consumer is down, with `--messages` messages of 327 bytes, and then with
`--gib` GiB of 64 KiB messages. After each fill, producers post in an open loop while the leader
searches for text in one message in the middle. Searches alternate with equally long pauses.

Prints one JSON object: search times, producer latencies in milliseconds with and without a search,
and the memory of the leader and the search process. Exits with 0 only if each search scanned
everything and found the message, and no post failed.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import threading
import time
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from crowd.cli.admin_client import AdminEndpoint
from tests.bench.backlog_memory import resident_mib
from tests.bench.bulk import ELEMENT, ELEMENT_BYTES, Connection, load
from tests.bench.varied import Nodes
from tests.integration.cluster import free_ports

ELEMENTS = 500
"""Messages per request while filling."""

LARGE_BYTES = 64 << 10
MARK = b"anna@example.com"


class Watch(threading.Thread):
    """Records the peak memory of a node and of its child processes."""

    def __init__(self, pid):
        super().__init__(daemon=True)
        self.pid, self.node_mib, self.search_mib, self.over = pid, 0.0, 0.0, threading.Event()

    def run(self):
        while not self.over.wait(0.1):
            self.node_mib = max(self.node_mib, resident_mib(self.pid))
            children = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
            for child in children:
                try:
                    self.search_mib = max(self.search_mib, resident_mib(int(child)))
                except OSError, TypeError:  # the child has exited
                    continue


def post(nodes, name, count, body):
    """Post `body` repeatedly until at least `count` messages have been added."""
    parts = urlsplit(nodes.nodes[name].http)
    connections = [
        Connection((parts.hostname, parts.port), [body], keyed=False, number=n) for n in range(8)
    ]
    left = count
    while left > 0:
        done, _, _ = load(connections, min(5.0, left / 20_000))
        left -= done * body.count(b"\n")


def search(endpoint, text):
    """Run a search, assert that it is complete, and return (start, end, matches)."""
    began_s = time.time()
    query = urlencode({"text": text, "within": "10 min"})
    lines = list(endpoint.stream_json_lines(f"/api/find?{query}", token=endpoint.read_token()))
    coverage = lines[-1]["looked"]
    assert coverage["end"] == "all", coverage
    return began_s, time.time(), sum("id" in line for line in lines)


def spread(latencies):
    """Return the count, the median and the 99th percentile, in milliseconds."""
    ordered = sorted(latencies)
    p50, p99 = (round(ordered[int(len(ordered) * share)] * 1e3, 1) for share in (0.5, 0.99))
    return {
        "posts": len(ordered),
        "p50_ms": p50,
        "p99_ms": p99,
        "max_ms": round(ordered[-1] * 1e3, 1),
    }


def measure(nodes, name, options):
    """Search while producers post; return the statistics."""
    node = nodes.nodes[name]
    endpoint = AdminEndpoint(node.admin, Path(nodes.directory) / "nodes" / name / "token")
    watch = Watch(node.pid)
    before_mib = resident_mib(node.pid)
    watch.start()
    child = nodes.load(rate=options.rate, seconds=3_000)
    time.sleep(3)
    spans, found = [], []
    for _ in range(options.rounds):
        began_s, ended_s, count = search(endpoint, MARK.decode())
        spans.append((began_s, ended_s))
        found.append(count)
        time.sleep(max(5.0, ended_s - began_s))
    child.terminate()
    child.wait(30)
    watch.over.set()
    responses = [json.loads(line) for line in Path(nodes.loads[-1]).read_text().splitlines()]
    first_s = spans[0][0] - 2
    during, without = [], []
    for response in responses:
        if response["time"] >= first_s:
            searched = any(began <= response["time"] <= ended for began, ended in spans)
            (during if searched else without).append(response["latency"])
    return {
        "search_s": [round(ended - began, 1) for began, ended in spans],
        "found": found,
        "posts_while_searching": spread(during),
        "posts_without": spread(without),
        "failed": sum(response["status"] != 200 for response in responses),
        "node_mib": {"before": round(before_mib), "highest": round(watch.node_mib)},
        "search_mib": round(watch.search_mib),
    }


def main():
    """Run the command and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--gib", type=float, default=5.0)
    parser.add_argument("--rate", type=float, default=200.0)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    small = ELEMENT % (b"x" * (ELEMENT_BYTES - len(ELEMENT) + 2)) + b"\n"
    large = ELEMENT % (b"x" * (LARGE_BYTES - len(ELEMENT) + 2)) + b"\n"
    extra = {
        "route": [{"path": "/<path:rest>", "many": True}],
        "consumer": [
            {"name": "down", "url": f"http://127.0.0.1:{free_ports(3) + 35}", "backlog": "20 GiB"}
        ],
    }
    figures = {}
    with tempfile.TemporaryDirectory(prefix="crowd-find-") as directory:
        nodes = Nodes(directory, extra=extra)
        try:
            name = nodes.leader()
            for what, line, count in (
                (f"{options.messages} messages", small, options.messages),
                (f"{options.gib:g} GiB", large, int(options.gib * (1 << 30) / LARGE_BYTES)),
            ):
                together = ELEMENTS if line is small else 15  # bodies are limited to 1 MiB
                began_s = time.monotonic()
                post(nodes, name, count // 2, line * together)
                nodes.post(name, b'{"mail": "%b"}' % MARK)
                post(nodes, name, count // 2, line * together)
                print(f"{what} after {time.monotonic() - began_s:.0f} s", file=sys.stderr)
                figures[what] = measure(nodes, name, options)
                print(json.dumps(figures[what]), file=sys.stderr)
        finally:
            nodes.close()
    print(json.dumps(figures, indent=1))
    # The second search also finds the first fill's message.
    passed = [set(each["found"]) == {n} for n, each in enumerate(figures.values(), 1)]
    return 0 if all(passed) and not any(each["failed"] for each in figures.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
