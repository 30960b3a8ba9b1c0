"""Failures of one instance, while another is healthy, do not count against the whole consumer."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.delivery.scheduling.scheduler import DeliveryScheduler
from crowd.http.client.failure import FailureKind
from crowd.model.message import Position
from tests.unit.delivery.scheduling.test_exact_limits import settings_of

TIMEOUT = AttemptFailure(FailureKind.TIMEOUT, "no response")


def after_failures(result, lines=""):
    """Return a scheduler whose first 30 attempts have ended with `result`."""
    scheduler = DeliveryScheduler(settings_of(lines), Position(0))
    scheduler.enqueue_messages([Position(n) for n in range(1, 31)])
    for now_s in range(30):
        if attempt := scheduler.next_attempt(now_s):
            scheduler.complete_attempt(attempt.position, result, now_s + 0.5, 0.5)
    return scheduler


@pytest.mark.parametrize("lines", ["", 'order = "all"', "breaker.consecutive_failures = 1"])
@pytest.mark.parametrize("result", [TIMEOUT, ConsumerResponse(503)])
def test_breaker_opens_only_if_every_instance_fails(result, lines):
    assert after_failures(result, lines).breaker.is_open
    assert not after_failures(replace(result, is_isolated=True), lines).breaker.is_open


def test_one_overloaded_instance_does_not_reduce_concurrency():
    overload = ConsumerResponse(503, retry_after_s=0.1)
    assert after_failures(overload).limiter.limit < 32
    assert after_failures(replace(overload, is_isolated=True)).limiter.limit == 32


def test_status_that_is_configured_to_open_the_breaker_still_does():
    result = ConsumerResponse(503, is_isolated=True)
    assert after_failures(result, "on_status.open_breaker = [503]").breaker.is_open
