"""Alternating rounds between candidates, and Markdown tables of the medians."""

from __future__ import annotations

import itertools
import platform
import statistics
import sys
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.bench.peers.client import send_all
from tests.bench.peers.processes import BenchmarkError
from tests.bench.traffic import Traffic

WARM_UP_SHARE = 0.25
"""Size of the unrecorded first round, relative to the others."""


@dataclass
class Candidate:
    """A running system and the way it is loaded. Candidates may share a system."""

    name: str
    system: object
    build_request: Callable[[Traffic], bytes] = Traffic.request
    follower: bool = False
    is_crowd: bool = True
    scale: int = 1
    """Multiplies the number of requests, for a system whose rounds would be too short to time."""
    rounds: dict = field(default_factory=dict)
    """`Figures` by round number. A failed round has no entry."""

    @property
    def label(self):
        return f"{self.name} at a follower" if self.follower else self.name

    def median(self, figure):
        values = [figure(each) for each in self.rounds.values()]
        return None if not values or None in values else statistics.median(values)


def describe_python():
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    # Debian's sysconfig describes its shared library, not the separately optimized interpreter.
    is_optimized |= "deb_system" in sysconfig.get_scheme_names()
    build = "with" if is_optimized else "WITHOUT"
    return f"Python {platform.python_version()}, built {build} profile-guided optimization"


def run_rounds(candidates, workload, count, options):
    """Fill in each candidate's `rounds`, and return whether all of them succeeded."""
    has_failed = False
    for number in range(options.rounds + 1):
        for candidate in candidates if number % 2 else reversed(candidates):
            size = round(count * candidate.scale * (1 if number else WARM_UP_SHARE))
            name = f"round {number}" if number else "warm-up"
            try:
                figures = _run_round(candidate, workload, size, number, options.connections)
            except (BenchmarkError, OSError) as error:
                has_failed = True
                print(f"FAILED: {candidate.label}, {name}: {error}", flush=True)
                continue
            if number:
                candidate.rounds[number] = figures
            print(
                f"{name}: {candidate.label}: {figures.rate:,.0f}/s, "
                f"others used {figures.others_percent:.0f} %", file=sys.stderr,
            )  # fmt: skip
    return not has_failed


def _run_round(candidate, workload, count, number, connections):
    # The seed includes the label because candidates that share a system must not repeat a key.
    traffic, system = Traffic(f"{candidate.label} {number}"), candidate.system
    requests = [candidate.build_request(traffic) for _ in range(count)]
    leader = system.leader_pid()
    port = system.port(follower=candidate.follower)
    figures = workload(system, lambda: send_all(port, requests, connections), count)
    if system.leader_pid() != leader:
        raise BenchmarkError("the leader changed")
    return figures


def print_table(head, rows):
    for cells in (head, ["---"] * len(head), *rows):
        print("|", " | ".join(cells), "|")
    print(flush=True)


def print_figures(candidates, unit):
    """Print each candidate's medians, leaving out the columns that the workload does not have."""
    columns = {
        "accepted/s": (lambda f: f.accepting and f.accepting.rate, ",.0f"),
        "p50 ms": (lambda f: f.p50_ms, ".1f"),
        "p99 ms": (lambda f: f.p99_ms, ".1f"),
        "main thread µs": (lambda f: f.main_thread_us, ".0f"),
        "total CPU µs": (lambda f: f.total_us, ".0f"),
        "load and API µs": (lambda f: f.harness_us, ".0f"),
        "others %": (lambda f: f.others_percent, ".0f"),
    }
    measured = [candidate for candidate in candidates if candidate.rounds]
    columns = {
        name: (figure, spec)
        for name, (figure, spec) in columns.items()
        if all(candidate.median(figure) is not None for candidate in measured)
    }
    rows = []
    for candidate in measured:
        cells = {name: format(candidate.median(f), spec) for name, (f, spec) in columns.items()}
        if not candidate.is_crowd:
            cells["main thread µs"] = ""
        rates = [figures.rate for figures in candidate.rounds.values()]
        rows.append([candidate.label, _spread(rates, ",.0f"), *cells.values(), str(len(rates))])
    print_table(["candidate", f"{unit}/s", *columns, "rounds"], rows)


def print_ratios(candidates):
    """Compare each crowd candidate with the later ones: other systems, and crowd in its role."""
    rows = []
    for ours, theirs in itertools.combinations(candidates, 2):
        pairs = [(ours.rounds[n], theirs.rounds[n]) for n in ours.rounds if n in theirs.rounds]
        if not pairs or (theirs.is_crowd and theirs.follower != ours.follower):
            continue
        rate, main_thread, total = (
            _spread(
                [getattr(a, name) / (getattr(b, name) or float("nan")) for a, b in pairs], ".2f"
            )
            for name in ("rate", "main_thread_us", "total_us")
        )
        main_thread = main_thread if theirs.is_crowd else ""
        rows.append([f"{ours.label} / {theirs.label}", rate, main_thread, total])
    if rows:
        print_table(["ratio within a round", "rate", "main thread CPU", "total CPU"], rows)


def _spread(values, spec):
    return f"{statistics.median(values):{spec}} ({min(values):{spec}} to {max(values):{spec}})"
