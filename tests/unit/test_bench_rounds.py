"""The comparison benchmarks report a rate only for complete work, and compute the sizing table."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from tests.bench.peers import workloads
from tests.bench.peers.processes import BenchmarkError
from tests.bench.peers.rounds import Candidate, print_ratios, run_rounds
from tests.bench.sustained import sustained_rate


def figures(rate=1.0, main_thread_us=1.0, children_us=0.0, accepting=None):
    return workloads.Figures(rate, main_thread_us, children_us, 1.0, 0.0, 0.0, accepting=accepting)


class FakeSystem:
    """A system, its processes and its API in one. `load` makes `arrivals` requests reach the API."""

    consumers = 2

    def __init__(self, arrivals=0):
        self.api = self.processes = self
        self._arrivals, self._received = arrivals, 0

    def load(self):
        self._received += self._arrivals
        return [0.001, 0.002]

    def received(self):
        return self._received

    def backlog(self):
        return 0

    def wait_for(self, what, condition, within_s):
        assert condition()

    def cpu_s(self):
        return 0.0

    def leader_pid(self):
        return os.getpid()

    def port(self, *, follower):
        return 0


@pytest.mark.parametrize(
    ("workload", "arrivals", "error"),
    [(workloads.proxy, 9, "off by -1"), (workloads.deliver, 21, r"off by \+1")],
)
def test_round_fails_if_a_request_is_missing_or_repeated(workload, arrivals, error):
    system = FakeSystem(arrivals)
    with pytest.raises(BenchmarkError, match=error):
        workload(system, system.load, 10)


def test_failed_round_has_no_rate_and_fails_the_run(capsys):
    outcomes = [figures(rate=5), None, figures(rate=7)]

    def workload(system, load, count):
        if outcome := outcomes.pop(0):
            return outcome
        raise BenchmarkError("delivery stalled")

    candidate, options = Candidate("crowd", FakeSystem()), SimpleNamespace(rounds=2, connections=1)
    assert not run_rounds([candidate], workload, 4, options)
    assert candidate.rounds == {2: figures(rate=7)}
    assert "FAILED: crowd, round 1: delivery stalled" in capsys.readouterr().out


def test_ratio_is_the_median_of_the_ratios_within_a_round(capsys):
    ours = Candidate("new", None, rounds={1: figures(10), 2: figures(40), 3: figures(90)})
    theirs = Candidate("old", None, rounds={1: figures(5), 2: figures(40), 3: figures(30)})
    print_ratios([ours, theirs])
    assert "| new / old | 2.00 (1.00 to 3.00) |" in capsys.readouterr().out


@pytest.mark.parametrize(("senders", "rate"), [(1, 1000), (2, 2000), (4, 2500)])
def test_sustained_rate_is_limited_by_the_busiest_process(senders, rate):
    costs = figures(main_thread_us=60, children_us=200, accepting=figures(main_thread_us=100))
    assert sustained_rate(costs, 5, senders) == rate
