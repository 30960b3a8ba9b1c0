"""Measure how fast one node drains a backlog to a very cheap API (nginx).

    .venv/bin/python -m tests.bench.drain [--consumers 1,5] [--senders 1] [--revision 737c882]

Each round pauses the consumers, posts varied requests, resumes, and times all deliveries. CPU times
are per delivery. Exits with 1 unless every round delivered every message exactly once.
"""

from __future__ import annotations

import contextlib

from tests.bench.peers import workloads
from tests.bench.peers.crowd_cluster import CrowdCluster
from tests.bench.peers.options import create_parser, list_versions, run_command
from tests.bench.peers.rounds import Candidate, print_figures, print_ratios, run_rounds

DELIVERIES = 10_000


def run(options):
    results = []
    for consumers in options.consumers:
        print(f"## drain; nodes: 1; consumers: {consumers}\n", flush=True)
        with contextlib.ExitStack() as stack:
            candidates = [
                Candidate(version.name, CrowdCluster(stack, version, nodes=1, consumers=consumers))
                for version in list_versions(options)
            ]
            count = (options.count or DELIVERIES) // consumers
            results.append(run_rounds(candidates, workloads.drain, count, options))
        print_figures(candidates, "deliveries")
        print_ratios(candidates)
    return all(results)


if __name__ == "__main__":
    run_command(run, create_parser(__doc__, consumers="1,5").parse_args())
