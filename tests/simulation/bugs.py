"""Planted bugs in delivery, for the profile ``bugs``."""

from __future__ import annotations

import random

from twisted.internet.defer import fail

from crowd.model.errors import MessageProcessingError
from tests.simulation.consumers import SimulatedSender

PROFILE = "bugs"
SCHEDULER_MODELS = frozenset(
    {"RateLimitsKept", "BreakerIsCorrect", "RetriesBounded", "OutagesKeepOrder"}
)

UNENCODABLE_EVERY = 23
SENDER_ERROR_SHARE = 0.02
PIPELINE_ERROR_SHARE = 0.02
PIPELINE_ERRORS_MAX = 2
"""In a row. The delay before a restart doubles, and must end before the run does."""


class PlantedBugError(Exception):
    """An exception that crowd does not expect."""


class _InvalidResult:
    """A result that makes the pipeline's result handler raise."""

    def __getattr__(self, _name):
        raise PlantedBugError


def is_unencodable(position):
    return position % UNENCODABLE_EVERY == 5


class _ChecksExceptSchedulerModels:
    """Passes a sender's events to all checks but those that predict the scheduler from its requests.

    A planted bug changes the scheduler's state without a request, or contradicts the response.
    """

    def __init__(self, checks):
        self._checks = [
            check for check in checks.all if type(check).__name__ not in SCHEDULER_MODELS
        ]

    def __getattr__(self, event):
        calls = [getattr(check, event) for check in self._checks if hasattr(check, event)]
        return lambda *arguments: [call(*arguments) for call in calls]


class BuggySender(SimulatedSender):
    """Sender that can never encode some messages, and until healing also fails at random."""

    def __init__(self, process, service, definition, checks):
        super().__init__(process, service, definition, _ChecksExceptSchedulerModels(checks))
        self._cluster = process.node.cluster
        self._rng = random.Random(f"{self._cluster.plan.seed} {self._cluster.world.now} bugs")

    def _send(self, items):
        if any(is_unencodable(metadata.position) for _, metadata in items):
            return self._raise_or_fail(MessageProcessingError("encode", PlantedBugError()))
        if self._draw(SENDER_ERROR_SHARE):
            return self._raise_or_fail(PlantedBugError())
        return super()._send(items).addCallback(self._corrupt_results)

    def _draw(self, share):
        return not self._cluster.heals and self._rng.random() < share

    def _raise_or_fail(self, error):
        if self._rng.random() < 0.5:
            raise error
        return fail(error)

    def _corrupt_results(self, results):
        if self._draw(SENDER_ERROR_SHARE):
            raise PlantedBugError
        failure = self.process.dispatcher.failures.get(
            self.process.engine.ledger.consumer_id(self.definition.name)
        )
        if (failure is None or failure.count < PIPELINE_ERRORS_MAX) and self._draw(
            PIPELINE_ERROR_SHARE
        ):
            return [_InvalidResult()] * len(results)
        return results
