"""Measure proposal batching and its latency cost with three engines in virtual time.

    .venv/bin/python -m tests.bench.batching [--rates 300,1000,3000,6000] [--connections 1,16,64]

The engines are real. Links take 0.5 ms, a disk write 1.5 ms, and computation no time, so results
are deterministic. Producers post to all nodes, either at a fixed rate (open loop) or on a fixed
number of connections (closed loop). Prints messages per second, messages per entry, forwarded
proposals and disk writes per message, and latency.
"""

from __future__ import annotations

import argparse
import random
import sys

from crowd.peers.wire import ForwardedProposal
from tests.unit.replica.cluster import Cluster

STEP_S = 0.00025
WRITE_S = 0.0015
BODY = b"x" * 500
SECONDS = 1.0


class Stage:
    """Three nodes, and the latencies of the messages posted to them."""

    def __init__(self, cluster=None):
        self.cluster = (cluster or Cluster()).start().run(4)
        self.latencies_s = []
        self.writes = 0
        self._written_s = dict.fromkeys(self.cluster.names)
        self._first = self._index
        self.cluster.wires.sent.clear()

    @property
    def _index(self):
        return self.cluster.engines[self.cluster.leader].ledger.applied_index

    def post(self, name, then=lambda: None):
        """Post a message to a node, and call `then` when it is accepted."""
        posted_s = self.cluster.clock.seconds()

        def answered(_):
            self.latencies_s.append(self.cluster.clock.seconds() - posted_s)
            then()

        self.cluster.engines[name].proposer.accept_message(1, BODY).addCallback(answered)

    def run(self, *, seconds, post=lambda: None):
        """Advance virtual time, calling `post` at each step."""
        cluster, until_s = self.cluster, self.cluster.clock.seconds() + seconds
        while cluster.clock.seconds() < until_s:
            post()
            cluster.clock.advance(STEP_S)
            self._write(cluster.clock.seconds())
            cluster.clock.advance(STEP_S)
            self._write(cluster.clock.seconds())
            cluster.wires.deliver()

    def _write(self, now_s):
        """Run one job at a time on each journal's disk; other disk jobs take no time."""
        for name, (journal, *others) in self.cluster.writers.items():
            for writer in others:
                writer.finish()
            journal.turn()
            if self._written_s[name] is None:
                self._written_s[name] = now_s + WRITE_S if journal.waiting else None
            elif self._written_s[name] <= now_s:
                journal.work()
                self._written_s[name] = None
                self.writes += 1

    def show(self, name):
        """Print the results."""
        latencies_s, entries = sorted(self.latencies_s), self._index - self._first
        count = len(latencies_s)
        forwarded = sum(
            isinstance(message, ForwardedProposal) for _, _, message in self.cluster.wires.sent
        )
        print(
            f"{name:>16} {count / SECONDS:8.0f}/s {count / entries:6.2f} per entry {forwarded / count:6.2f} proposals "
            f"{self.writes / count:6.2f} writes   mean {sum(latencies_s) / count * 1e3:4.1f} "
            f"p99 {latencies_s[int(count * 0.99)] * 1e3:4.1f} ms",
            flush=True,
        )


def at_rate(per_s):
    """Post at random times with a mean rate of `per_s`."""
    stage, rng = Stage(), random.Random(1)
    clock, names = stage.cluster.clock, stage.cluster.names
    next_s = clock.seconds()

    def post():
        nonlocal next_s
        while next_s <= clock.seconds():
            stage.post(rng.choice(names))
            next_s += rng.expovariate(per_s)

    stage.run(seconds=SECONDS, post=post)
    stage.show(f"{per_s} per second")


def on_connections(count):
    """Post on `count` connections, each again about a millisecond after its response."""
    stage, rng = Stage(), random.Random(1)
    clock, names = stage.cluster.clock, stage.cluster.names

    def post(name):
        stage.post(name, lambda: clock.callLater(rng.uniform(0.0002, 0.0012), post, name))

    for number in range(count):
        post(names[number % len(names)])
    stage.run(seconds=SECONDS)
    stage.show(f"{count} connections")


def main():
    """Run the command and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rates", default="300,1000,3000,6000")
    parser.add_argument("--connections", default="1,16,64")
    options = parser.parse_args()
    for rate in filter(None, options.rates.split(",")):
        at_rate(int(rate))
    for count in filter(None, options.connections.split(",")):
        on_connections(int(count))
    return 0


if __name__ == "__main__":
    sys.exit(main())
