"""Bounded history of recent delivery attempts, and the recent delivery rate."""

from __future__ import annotations

from crowd.delivery.scheduling.attempt_history import (
    DELIVERED_MAX,
    EXCERPT_BYTES_MAX,
    FAILED_MAX,
    PER_MESSAGE_MAX,
    SPAN_S,
    AttemptHistory,
    RecentDeliveryActivity,
    make_attempt_record,
)
from crowd.delivery.scheduling.outcome import ConsumerResponse


def failed(at_s, status=500):
    return make_attempt_record(ConsumerResponse(status), at_s, is_delivered=False)


def delivered(at_s):
    return make_attempt_record(ConsumerResponse(200), at_s, is_delivered=True)


def test_attempts_are_listed_per_consumer_in_order():
    attempts = AttemptHistory()
    attempts.record(1, 7, failed(1.0))
    attempts.record(1, 7, failed(2.0))
    attempts.record(2, 7, failed(2.5))
    attempts.record(1, 8, failed(2.6))
    attempts.record(1, 7, delivered(3.0))
    assert {
        consumer: [each.at_s for each in tried]
        for consumer, tried in attempts.attempts_for(7).items()
    } == {1: [1.0, 2.0, 3.0], 2: [2.5]}
    attempts.clear()
    assert attempts.attempts_for(7) == {}


def test_i7_attempts_are_bounded():
    attempts = AttemptHistory()
    for number in range(PER_MESSAGE_MAX + 3):
        attempts.record(1, 1, failed(number))
    assert [each.at_s for each in attempts.attempts_for(1)[1]] == [3, 4, 5, 6, 7]
    for position in range(2, FAILED_MAX + 2):
        attempts.record(1, position, failed(9))
    assert attempts.attempts_for(1) == {}, "the one that failed longest ago"
    assert attempts.attempts_for(2)
    for position in range(DELIVERED_MAX + 1):
        attempts.record(3, position, delivered(9))
    assert 3 not in attempts.attempts_for(0)
    assert 3 in attempts.attempts_for(DELIVERED_MAX)
    assert 1 in attempts.attempts_for(2), "deliveries drive out no failure"


def test_only_a_prefix_of_a_long_response_is_kept():
    answer = ConsumerResponse(422, body_excerpt=b"x" * 1024, headers_and_body=((), b"y" * 100_000))
    kept = make_attempt_record(answer, 1.0, is_delivered=False).result
    assert (kept.headers_and_body, len(kept.body_excerpt), kept.status) == (
        None,
        EXCERPT_BYTES_MAX,
        422,
    )


def test_delivery_rate_reflects_only_recent_seconds():
    activity = RecentDeliveryActivity(100.0)
    for second in range(100, 200):
        activity.sample_throughput(second, (second - 100) * 5)
    assert activity.throughput_per_s(200.0, 500) == 5.0
    assert activity.throughput_per_s(200.0 + 360 * SPAN_S, 500) < 0.1, (
        "it falls while nothing is delivered"
    )
    activity.sample_throughput(5000.0, 500)
    assert activity.throughput_per_s(5010.0, 600) == 10.0, "and what was long ago does not slow it"
