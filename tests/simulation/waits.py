"""Simulated producers that wait for a delivery result after their 200.

They use crowd's real wait logic over the simulated network, and `tests.simulation.wait_checks`
verifies the results. Only ``responses`` runs mark messages; in other runs each producer waits like one
that retries with an idempotency key.
"""

from __future__ import annotations

from crowd.model.message import Position
from crowd.waiting.registry import WaitingClientRegistry
from tests.simulation import waiting_clients

WITHIN_S = 3.0
GONE_S = 0.2
GONE_EVERY = 7
"""One waiter in `GONE_EVERY` disconnects after `GONE_S`."""
AGAIN_S = 0.15
AGAIN_EVERY = 3
"""One waiter in `AGAIN_EVERY` repeats its query every `AGAIN_S`."""


class Waits:
    """The waiting producers of one process."""

    def __init__(self, process, engine, dispatcher):
        self._process = process
        self._ledger = engine.ledger
        self._waits = WaitingClientRegistry(process.clock, engine, dispatcher.awaited)
        self._waits.upstream_routes = (
            (waiting_clients.ROUTE,) if process.node.cluster.plan.relays else ()
        )

    def configure(self, configuration):
        """Choose the API from a file. The plan decides ``response_from``, which editions lack."""
        upstream_routes = self._waits.upstream_routes
        self._waits.configure(configuration)
        self._waits.upstream_routes = upstream_routes

    def make_marker(self):
        """Return the marker for messages whose clients get the API's response."""
        return waiting_clients.MarkingRelay(self._waits, self._process.clock)

    def wait(self, positions, path):
        """Have a producer wait for the messages of its request, each for another consumer."""
        consumers = list(self._ledger.consumers)
        for position in map(Position, positions if consumers else ()):
            consumer = consumers[position % len(consumers)]
            if self._process.node.cluster.plan.relays and path == waiting_clients.ROUTE:
                consumer = self._waits.consumer_to_wait_for(self._ledger.route_id(path)) or consumer
            ended = self._wait(position, consumer)
            if position % GONE_EVERY == 0:
                self._later(GONE_S, self._waits.cancel_delivery_wait, position, consumer, ended)
            elif position % AGAIN_EVERY == 0:
                self._later(AGAIN_S, self._again, position, consumer, ended)

    def _wait(self, position, consumer):
        ended = self._waits.wait_for_delivery_result(position, consumer, WITHIN_S)
        ended.addCallback(self._on_result, consumer, position)
        ended.addErrback(self._process.report_failure)
        return ended

    def _again(self, position, consumer, first):
        if not first.called:
            self._wait(position, consumer)
            self._later(AGAIN_S, self._again, position, consumer, first)

    def _later(self, delay_s, call, *args):
        process = self._process
        process.node.world.at(process.clock.monotonic_s() + delay_s, call, *args, owner=process)

    def _on_result(self, outcome, consumer, position):
        checks = self._process.node.cluster.checks
        if outcome is None:
            checks.acknowledged_after_wait(consumer, position)
        else:
            checks.waited(self._process, consumer, position, outcome)

    def close(self):
        """End all waits, because the node is stopping."""
        self._waits.close()
