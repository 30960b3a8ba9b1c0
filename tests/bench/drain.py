"""Measure how fast one node drains a backlog to a very cheap API (nginx).

    .venv/bin/python -m tests.bench.drain [--consumers 1,5] [--revision 0.3.0]

Each round pauses the consumers, posts varied requests, resumes, and times all deliveries. CPU times
are per delivery. Exits with 1 unless every round delivered every message exactly once.
"""

from __future__ import annotations

from tests.bench.peers.comparisons import run_comparisons
from tests.bench.peers.options import create_parser, run_command

if __name__ == "__main__":
    parser = create_parser(__doc__, consumers="1,5")
    parser.set_defaults(names=["drain"], peers=False)
    run_command(run_comparisons, parser.parse_args())
