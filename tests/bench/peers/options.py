"""Command-line options that the comparisons share."""

from __future__ import annotations

import argparse
import signal
import sys

from tests.bench.peers.crowd_cluster import Version
from tests.bench.peers.processes import BenchmarkError
from tests.bench.peers.rounds import describe_python


def create_parser(doc, *, consumers):
    parser = argparse.ArgumentParser(
        description=doc, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--rounds", type=int, default=5, help="recorded rounds (default 5)")
    add("--count", type=int, help="requests per round; for consumers, deliveries per round")
    add("--nodes", type=int, help="size of each cluster (the default depends on the workload)")
    add("--connections", type=int, default=64, help="of the load generator (default 64)")
    add("--consumers", type=_numbers, default=consumers, help="numbers (default %(default)s)")
    add("--workers", type=_numbers, default=[], help="adds crowd with each such node.workers")
    add("--revision", action="append", default=[], help="adds crowd as of that commit")
    return parser


def _numbers(text):
    return [int(number) for number in text.split(",")]


def list_versions(options):
    """Return the versions of crowd to run, each before those that it is compared with."""
    return [
        *(Version(f"crowd (workers = {n})", {"workers": n}) for n in options.workers),
        Version("crowd", {}),
        *(Version(commit, {}, commit) for commit in options.revision),
    ]


def run_command(run, options):
    """Exit with 0 if `run(options)` returns true. SIGTERM unwinds it, which stops its systems."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"{describe_python()}; {options.connections} connections.\n", flush=True)
    try:
        sys.exit(0 if run(options) else "FAILED: the tables leave out the failed rounds")
    except BenchmarkError as error:
        sys.exit(f"FAILED: {error}")
