"""Compute the rate that three separate machines sustain, by number of consumers.

    .venv/bin/python -m tests.bench.sustained [--consumers 1,2,5,10] [--workers 2]

Three nodes on one small machine compete for its cores, so their rate says little about three
machines. This command measures CPU time instead, with the rounds of `tests.bench.drain`, and
computes the rate at which the leader's busiest process would use a whole core.

For example, 100 µs per accepted message and 200 µs per delivery are 1,100 µs per message with five
consumers, or 909 messages/s. Disk and network are assumed not to be the limit.
"""

from __future__ import annotations

from tests.bench.peers.comparisons import measure
from tests.bench.peers.options import create_parser, list_versions, run_command
from tests.bench.peers.rounds import print_table

PLANNING_SHARE = 0.6
"""Leaves capacity for spikes, and for draining the backlog after an outage."""


def sustained_rate(figures, consumers, children):
    """Return the messages/s that saturate the leader's main thread, or its `children` processes."""
    main_thread_us = figures.accepting.main_thread_us + consumers * figures.main_thread_us
    children_us = figures.accepting.children_us + consumers * figures.children_us
    return 1e6 / max(main_thread_us, children_us / children if children else 0.0)


def format_row(candidate, consumers, children):
    costs_us = (
        candidate.median(lambda figures: figures.accepting.main_thread_us),
        candidate.median(lambda figures: figures.main_thread_us),
        candidate.median(lambda figures: figures.accepting.children_us),
        candidate.median(lambda figures: figures.children_us),
    )
    rate = candidate.median(lambda figures: sustained_rate(figures, consumers, children))
    cells = (consumers, *costs_us, round(rate, -1), round(rate * PLANNING_SHARE, -1))
    return [candidate.label, *(f"{cell:,.0f}" for cell in cells)]


def run(options):
    children = {version.name: sum(version.node.values()) for version in list_versions(options)}
    rows, is_complete = [], True
    for consumers in options.consumers:
        candidates, has_all_rounds = measure("drain", options, consumers)
        is_complete &= has_all_rounds
        rows += [format_row(c, consumers, children[c.name]) for c in candidates if c.rounds]
    print("## Sustained messages/s on three separate machines, computed from CPU times\n")
    head = [
        "candidate", "consumers", "main thread µs per accepted message", "per delivery",
        "child processes µs per accepted message", "per delivery",
        "messages/s (computed)", f"plan for ({PLANNING_SHARE:.0%})",
    ]  # fmt: skip
    print_table(head, sorted(rows, key=lambda row: row[0]))
    return is_complete


if __name__ == "__main__":
    parser = create_parser(__doc__, consumers="1,2,5,10")
    parser.set_defaults(nodes=3, peers=False)
    run_command(run, parser.parse_args())
