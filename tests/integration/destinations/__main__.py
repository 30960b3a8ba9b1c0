"""Demonstrate delivery to HTTP, Kafka and PostgreSQL while one of them is down.

Starts the servers that are installed and three nodes that deliver to all of them, then stops
everything. The exit status is 0 only if every destination has every lead exactly once.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path

from crowd.cli import main as crowd
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.destinations import SERVERS

KINDS = ("http", "kafka", "postgresql")


def count_copies(server, lead):
    """Return the number of copies of a lead in the server's queue or table."""
    return [had.id for had in server.had("leads")].count(lead)


def post(nodes, name, text):
    """Post a lead to a node, retrying until it is accepted, and return its id."""

    def accepted():
        status, headers, body = nodes.post(name, json.dumps({"message": text}).encode())
        return (headers["Crowd-Message-Id"], body.decode()) if status == 200 else None

    lead, response_text = eventually(f"node {name} accepts a lead", accepted)
    print(f"\nlead {lead} posted to node {name}: 200 {response_text}")
    return lead


def wait_for_lead(lead, servers):
    """Wait for the lead at each server and print the elapsed time."""
    begin_s = time.monotonic()
    for server in servers:
        eventually(f"{server.name} has the lead", lambda server=server: count_copies(server, lead))
        print(f"  {server.name:<10} has it, seen after {time.monotonic() - begin_s:.1f} s")


def run_demo(directory, servers, away):
    """Deliver two leads, the second while the server named `away` is down."""
    for server in servers:
        server.directory = directory / server.name
        server.directory.mkdir()
        if server.name == "http":
            server.port = free_ports(1) + 9
        if server.name == "kafka":
            server.size = 1  # three brokers take longer to start than the demo takes to run
        server.start()
        server.make("leads")
    retry_options = {"retry": {"most": "2 s"}, "breaker": {"most": "2 s"}}
    consumers = [{"name": each.name, **retry_options, **each.consumer("leads")} for each in servers]
    nodes = Nodes(directory, extra={"consumer": consumers})
    try:
        first = post(nodes, "a", "all destinations are up")
        wait_for_lead(first, servers)
        (gone,) = [each for each in servers if each.name == away]
        gone.interrupt()
        print(f"\n{away} is down")
        second = post(nodes, "b", f"{away} is down")
        wait_for_lead(second, [each for each in servers if each is not gone])
        time.sleep(1)
        print(f"\n$ crowd why {second}", flush=True)
        crowd(["why", second, "--directory", str(directory / "nodes")])
        gone.resume()
        print(f"\n{away} is up again")
        wait_for_lead(second, [gone])
        return all(count_copies(each, lead) == 1 for each in servers for lead in (first, second))
    finally:
        nodes.close()


def main(arguments=None):
    """Run the demonstration and return the exit status."""
    parser = argparse.ArgumentParser(prog="cluster/destinations", description=__doc__)
    parser.add_argument(
        "--away", choices=KINDS, default="postgresql", help="the destination to stop"
    )
    away = parser.parse_args(arguments).away
    servers = []
    for kind in SERVERS:
        if kind.name in KINDS and (lack := kind.lack()):
            print(f"skipping {kind.name}: {lack}")
        elif kind.name in KINDS:
            servers.append(kind(None))
    names = [each.name for each in servers]
    if away not in names:
        print(f"{away} is not available; pass --away with one of: {', '.join(names)}")
        return 1
    print(f"starting {', '.join(names)}, and three nodes that deliver to each of them", flush=True)
    with tempfile.TemporaryDirectory() as directory:
        try:
            once = run_demo(Path(directory), servers, away)
        finally:
            for server in servers:
                server.close()
    print("\neach lead is in each place, once" if once else "\na lead is missing or duplicated")
    return 0 if once else 1


if __name__ == "__main__":
    sys.exit(main())
