"""Measure latency and losses in a long open-loop load with one leader kill.

    .venv/bin/python -m tests.bench.steady [--rate 500] [--seconds 600] [--beside 60]

Sends `--rate` requests per second to three nodes with a fast consumer. The leader is killed halfway
and restarted after 3 s. Latency counts from each request's scheduled time. Prints latencies
excluding the two seconds after the kill, the longest time without a success, failures on live
nodes, and whether every acknowledged message arrived. Exits with 0 if nothing is missing and no
live node failed a request.

`--beside` first runs the same load for that many seconds against the leader of three etcd nodes,
without delivery or kills, to show how much latency is due to the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time

from tests.bench.peers.etcd import PUT_PATH, Etcd
from tests.bench.varied import Nodes, command
from tests.checker import Outage, lines, unexpected_failures
from tests.integration.cluster import eventually, free_ports

KILLED_FOR_S = 3.0
APART_S = 2.0
"""Period after a kill that is excluded from the latency quantiles."""
WARM_S = 3.0


def quantile_ms(latencies, share):
    """Return a quantile in ms of `latencies`, which are sorted and in seconds."""
    return round(latencies[int(len(latencies) * share)] * 1000, 2) if latencies else None


def kill_the_leader(nodes):
    """Kill and restart the leader, wait until it is ready, and return the outage."""
    leader = nodes.leader()
    url, killed_s = nodes.nodes[leader].http, time.time()
    nodes.kill(leader)
    time.sleep(KILLED_FOR_S)
    nodes.up()
    return Outage(url, killed_s, time.time())


def play(nodes, port, options):
    """Run the load with one leader kill, and return the statistics."""
    nodes.sink(port)
    nodes.finish(nodes.load(rate=options.rate, seconds=WARM_S))
    load = nodes.load(rate=options.rate, seconds=options.seconds)
    time.sleep(options.seconds / 2)
    outage = kill_the_leader(nodes)
    report = nodes.finish(load, within_s=options.seconds + 120)
    answers = list(lines([nodes.loads[-1]]))
    good = [one for one in answers if 200 <= one["status"] < 300]
    apart = [one for one in good if not outage.since <= one["time"] < outage.since + APART_S]
    latencies = sorted(one["latency"] for one in apart)
    ids = {one["id"] for log in nodes.loads for one in lines([log]) if 200 <= one["status"] < 300}

    def missing():
        return ids - {one["id"] for one in lines(nodes.sinks)}

    eventually("all that was acknowledged at the consumer", lambda: not missing(), 120)
    failed = len(unexpected_failures([nodes.loads[-1]], [outage]))
    return {
        "requests": report["requests"],
        "succeeded": report["succeeded"],
        "failed_on_live_nodes": failed,
        "failed_during_outage": report["failed"] - failed,
        "p50_ms": quantile_ms(latencies, 0.5),
        "p99_ms": quantile_ms(latencies, 0.99),
        "p999_ms": quantile_ms(latencies, 0.999),
        "longest_pause_s": report["longest_pause_s"],
        "missing": len(missing()),
        "duplicates": sum(1 for _ in lines(nodes.sinks)) - len(ids),
    }


def play_etcd(rate, seconds):
    """Run the same load against a three-node etcd's leader; return the statistics."""
    with contextlib.ExitStack() as stack:
        url = f"http://127.0.0.1:{Etcd(stack, 3).port(follower=False)}{PUT_PATH}"
        load = [*command(), "load-etcd", "--url", url, "--json"]
        load += ["--rate", str(rate), "--seconds"]
        for each in (WARM_S, seconds):
            ended = subprocess.run([*load, str(each)], stdout=subprocess.PIPE, check=True)
        report = json.loads(ended.stdout)
        return {name: report[name] for name in ("requests", "succeeded", "p50_ms", "p99_ms")}


def main():
    """Run the command and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=float, default=500.0, help="requests per second")
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument(
        "--beside", type=float, default=0.0, help="seconds for etcd (default: none)"
    )
    options = parser.parse_args()
    etcd = play_etcd(options.rate, options.beside) if options.beside else None
    with tempfile.TemporaryDirectory(prefix="crowd-steady-") as directory:
        port = free_ports(3) + 35
        nodes = Nodes(directory, upstream=f"http://127.0.0.1:{port}")
        try:
            found = play(nodes, port, options)
            nodes.same_ledgers()
        finally:
            nodes.close()
    print(json.dumps({"crowd": found, "etcd-leader": etcd} if etcd else found, indent=1))
    return 1 if found["missing"] or found["failed_on_live_nodes"] else 0


if __name__ == "__main__":
    sys.exit(main())
