"""Delivery scheduler, with a state machine test against a small model of the ledger."""

from __future__ import annotations

import tracemalloc
from itertools import pairwise

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from twisted.internet.task import Clock

from crowd.config.settings import CircuitBreakerSettings, StatusRules
from crowd.delivery.scheduling import pending_queue
from crowd.delivery.scheduling.backoff import Backoff
from crowd.delivery.scheduling.order import OrderingKeyExtractor
from crowd.delivery.scheduling.outcome import (
    REJECTIONS_MIN,
    AttemptFailure,
    ClientErrorAction,
    ConsumerResponse,
    Outcome,
)
from crowd.delivery.scheduling.pending_queue import (
    FRESH_MAX,
    LETTER_EVERY,
    READ_MAX,
    SAVED_RETRIES_MAX,
    WAITING_MAX,
    WINDOW,
)
from crowd.delivery.scheduling.rate_limit import AttemptRateLimiter
from crowd.delivery.scheduling.retry_state import dead_letter_number, dead_letter_pseudo_position
from crowd.delivery.scheduling.scheduler import DeliveryScheduler
from crowd.delivery.scheduling.settings import SchedulerSettings
from crowd.delivery.scheduling.uncommitted_results import DEAD_MAX, positions_to_ranges
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import own_text
from crowd.model.message import Position, SkippedOrErasedMessages

BACKOFF = Backoff(1.0, 2.0, 300.0)
OK = ConsumerResponse(200)
DOWN = AttemptFailure(FailureKind.CONNECT, "refused")
REFUSED = ConsumerResponse(422)
"""A status that these tests' consumers retry."""
BAD = ConsumerResponse(400)
"""A status that dead-letters the message."""
FENCED = AttemptFailure(FailureKind.FENCED, "")


def make_scheduler(concurrency, watermark=0, rate=None, *, backoff=BACKOFF, **options):
    options = {"overrides": StatusRules(retry=("422",), dead_letter=("400",))} | options
    return DeliveryScheduler(
        SchedulerSettings(backoff, concurrency, **options), Position(watermark), rate
    )


def positions(first, last):
    return [Position(n) for n in range(first, last + 1)]


def started(scheduler, now_s=0.0):
    """Start every due attempt; return the positions."""
    found = []
    while (attempt := scheduler.next_attempt(now_s)) is not None:
        found.append(attempt.position)
    return found


def test_at_most_concurrency_attempts_are_in_flight():
    scheduler = make_scheduler(3, 10)
    scheduler.enqueue_messages(positions(11, 20))
    assert started(scheduler) == [11, 12, 13]
    scheduler.complete_attempt(Position(12), OK, 0.0, 0.5)
    assert started(scheduler) == [14]


def test_aborted_attempt_does_not_mask_an_earlier_rejection():
    """A delivery since the last rejection still counts as evidence after an aborted attempt."""
    scheduler = make_scheduler(2, backoff=Backoff(1.0, 2.0, 300.0, attempts_max=2, is_bounded=True))
    scheduler.enqueue_messages(positions(1, 2))
    busy, lost = ConsumerResponse(503), AttemptFailure(FailureKind.STOPPED, "aborted")
    assert started(scheduler) == [1, 2]
    scheduler.complete_attempt(Position(2), OK, 0.0, 0.5)
    scheduler.complete_attempt(Position(1), busy, 0.0, 0.5)
    scheduler.enqueue_messages(positions(3, 3))
    assert started(scheduler, 0.1) == [3]
    scheduler.complete_attempt(Position(3), OK, 0.1, 0.5)
    for now_s, answer in ((100.0, lost), (200.0, busy)):
        assert started(scheduler, now_s) == [1]
        scheduler.complete_attempt(Position(1), answer, now_s, 0.5)
    assert started(scheduler, 1_000.0) == []
    assert [dead.reason for dead in scheduler.uncommitted.dead] == ["attempts"]


def test_failed_message_is_retried_after_backoff_with_next_attempt_number():
    scheduler = make_scheduler(1, 0)
    scheduler.enqueue_messages(positions(1, 1))
    assert scheduler.next_attempt(0.0).number == 1
    scheduler.complete_attempt(Position(1), REFUSED, 0.0, 0.5)
    assert scheduler.next_attempt(0.4) is None
    assert scheduler.next_due_s() == 0.5
    again = scheduler.next_attempt(0.5)
    assert (again.position, again.number) == (1, 2)


def test_due_retry_goes_before_new_messages():
    scheduler = make_scheduler(1, 0)
    scheduler.enqueue_messages(positions(1, 5))
    started(scheduler)
    scheduler.complete_attempt(Position(1), REFUSED, 0.0, 0.0)
    assert started(scheduler) == [1]


def test_attempt_blocked_by_expired_lease_is_not_counted():
    scheduler = make_scheduler(1, 0)
    scheduler.enqueue_messages(positions(1, 1))
    for _ in range(50):
        assert scheduler.next_attempt(0.0).number == 1
        scheduler.complete_attempt(Position(1), AttemptFailure(FailureKind.FENCED, ""), 0.0, 0.9)
    assert not scheduler.breaker.is_open


def test_unsent_message_does_not_age():
    """The lease expired while connecting; `retry.for` starts with the first real attempt."""
    scheduler = make_scheduler(1, 0)
    scheduler.enqueue_messages(positions(1, 1))
    scheduler.next_attempt(0.0)
    scheduler.complete_attempt(Position(1), AttemptFailure(FailureKind.FENCED, ""), 5.0, 0.9)
    scheduler.next_attempt(7.0)
    (flight,) = scheduler._in_flight.values()
    assert flight.message.first_s == 7.0


def test_unknown_outcome_is_retried():
    """A timeout may have been a delivery; delivery is at least once."""
    scheduler = make_scheduler(1, 0)
    scheduler.enqueue_messages(positions(1, 1))
    started(scheduler)
    outcome = scheduler.complete_attempt(
        Position(1), AttemptFailure(FailureKind.TIMEOUT, ""), 0.0, 0.0
    )
    assert outcome is Outcome.UNKNOWN
    assert scheduler.next_attempt(0.0).number == 2


def test_attempts_and_retries_respect_the_rate_limit():
    clock, taken_s = Clock(), []
    scheduler = make_scheduler(100, 0, AttemptRateLimiter(10.0, 2, 0.0))
    scheduler.enqueue_messages(positions(1, 40))
    while len(scheduler.uncommitted.delivered) < 40:
        attempt = scheduler.next_attempt(clock.seconds())
        if attempt is None:
            assert scheduler.in_flight_count == 0
            due_s = scheduler.next_due_s()
            assert due_s > clock.seconds()
            clock.advance(due_s - clock.seconds())
            continue
        taken_s.append(clock.seconds())
        answer = OK if attempt.number == 2 else REFUSED
        scheduler.complete_attempt(attempt.position, answer, clock.seconds(), 0.1)
    assert len(taken_s) == 80
    assert taken_s[-1] < 80 / 10.0 + 0.2
    for first, start in enumerate(taken_s):
        for count, end in enumerate(taken_s[first:], 1):
            assert count <= 10.0 * (end - start) + 2 + 1e-6


def test_probes_respect_the_rate_limit():
    breaker = CircuitBreakerSettings(None, None, 1_000_000, 1_000_000)
    scheduler = make_scheduler(4, 0, AttemptRateLimiter(0.2, 1, 0.0), breaker=breaker)
    scheduler.enqueue_messages(positions(1, 20))
    taken_s = []
    for second in range(300):
        for position in started(scheduler, float(second)):
            taken_s.append(second)
            scheduler.complete_attempt(position, DOWN, float(second), 0.0)
    assert scheduler.breaker.is_open
    assert taken_s == list(range(0, 300, 5))


# --- An outage ------------------------------------------------------------------------------------


def with_open_breaker(concurrency=4, **options):
    """Return a scheduler whose breaker has just opened, and the current time."""
    scheduler = make_scheduler(concurrency, **options)
    scheduler.enqueue_messages(positions(1, 200))
    now_s = 0.0
    while not scheduler.breaker.is_open:
        for position in started(scheduler, now_s):
            scheduler.complete_attempt(position, DOWN, now_s, 0.99)
        now_s += 0.001
    return scheduler, now_s


def test_down_consumer_is_probed_not_flooded():
    """A one-minute outage costs fifteen attempts, all with the oldest message."""
    scheduler, now_s = with_open_breaker()
    assert scheduler.queue.retrying_count <= 13
    assert scheduler.next_attempt(now_s) is None
    tried = []
    for _ in range(600):  # one minute in 0.1 s steps
        now_s += 0.1
        for position in started(scheduler, now_s):
            tried.append(position)
            assert scheduler.in_flight_count == 1
            scheduler.complete_attempt(position, DOWN, now_s, 0.99)
    assert tried == [1] * 15


def test_probe_interval_grows_with_the_outage():
    """The interval is a quarter of the outage so far, between a second and a minute."""
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages(positions(1, 12))
    now_s, at_s = 0.0, []
    while now_s < 600:
        for position in started(scheduler, now_s):
            at_s.append(now_s)
            scheduler.complete_attempt(position, ConsumerResponse(500), now_s, 0.99)
        now_s = max(now_s, scheduler.next_due_s())
    probes = at_s[12:]
    assert probes[::2] == probes[1::2], "each round has the oldest message and another one"
    for earlier, later in pairwise(probes[::2]):
        assert later - earlier == pytest.approx(min(60.0, max(1.0, earlier / 4)))


def test_successful_probe_resumes_backlog_in_order_with_slow_start():
    scheduler, now_s = with_open_breaker(concurrency=8, adaptive=True)
    now_s += 1.0
    (probe,) = started(scheduler, now_s)
    waited = scheduler.queue.retrying_count
    scheduler.complete_attempt(probe, OK, now_s, 0.5)
    assert not scheduler.breaker.is_open
    waves = []
    while scheduler.queue.retrying_count:
        waves.append(started(scheduler, now_s))
        for position in waves[-1]:
            scheduler.complete_attempt(position, OK, now_s, 0.5)
    came = [position for wave in waves for position in wave][:waited]
    assert came == sorted(came)
    assert probe < min(came)
    assert [len(wave) for wave in waves[:3]] == [2, 4, 5], "the probe was the one"


def test_rejections_among_deliveries_keep_the_breaker_closed():
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages(positions(1, 250))
    for _ in range(50):
        for position in started(scheduler):
            scheduler.complete_attempt(
                position, OK if position % 9 == 0 else ConsumerResponse(404), 0.0, 0.99
            )
    assert not scheduler.breaker.is_open
    assert scheduler.queue.cursor == 250


def test_one_repeatedly_failing_message_keeps_the_breaker_closed():
    scheduler = make_scheduler(2)
    scheduler.enqueue_messages(positions(1, 1))
    now_s = 0.0
    for _ in range(30):
        assert started(scheduler, now_s) == [1]
        scheduler.complete_attempt(Position(1), ConsumerResponse(500), now_s, 0.5)
        now_s = max(now_s, scheduler.next_due_s())
    assert not scheduler.breaker.is_open
    scheduler.enqueue_messages(positions(2, 10))
    for position in started(scheduler, now_s) + started(scheduler, now_s):
        scheduler.complete_attempt(position, ConsumerResponse(500), now_s, 0.5)
    while not scheduler.breaker.is_open:
        now_s = max(now_s, scheduler.next_due_s())
        for position in started(scheduler, now_s):
            scheduler.complete_attempt(position, ConsumerResponse(500), now_s, 0.99)
    assert len(scheduler.queue.retries) == 10


def test_connection_failures_of_one_message_open_the_breaker():
    """Any other message would fail to connect too."""
    scheduler = make_scheduler(2)
    scheduler.enqueue_messages(positions(1, 1))
    now_s = 0.0
    for _ in range(10):
        assert not scheduler.breaker.is_open
        assert started(scheduler, now_s) == [1]
        scheduler.complete_attempt(Position(1), DOWN, now_s, 0.5)
        now_s = max(now_s, scheduler.next_due_s())
    assert scheduler.breaker.is_open


def test_unreadable_secret_opens_the_breaker_immediately():
    scheduler = make_scheduler(2)
    scheduler.enqueue_messages(positions(1, 2))
    started(scheduler)
    scheduler.complete_attempt(
        Position(1), AttemptFailure(FailureKind.UNSIGNED, own_text("no file")), 0.0, 0.5
    )
    assert scheduler.suspension_reason_and_end_s(0.0)[0] == "unsigned: no file"


def test_open_breaker_makes_no_dead_letters_however_long():
    """A wrong password for a week loses no message, regardless of `attempts` and `for`."""
    backoff = Backoff(1.0, 2.0, 60.0, attempts_max=2, max_age_s=3_600.0, is_bounded=True)
    scheduler = make_scheduler(4, backoff=backoff)
    scheduler.enqueue_messages(positions(1, 10))
    now_s = 0.0
    while now_s < 7 * 86_400:
        for position in started(scheduler, now_s):
            scheduler.complete_attempt(position, ConsumerResponse(401), now_s, 0.5)
        now_s = max(now_s, scheduler.next_due_s())
    assert not scheduler.uncommitted.dead
    scheduler.enqueue_messages(positions(11, 12))
    for position in started(scheduler, now_s):
        scheduler.complete_attempt(position, OK, now_s, 0.5)
    assert not scheduler.breaker.is_open


def test_retry_after_delays_only_its_message_and_is_capped():
    scheduler = make_scheduler(1, backoff=Backoff(1.0, 2.0, 300.0, retry_after_max_s=60.0))
    scheduler.enqueue_messages(positions(1, 2))
    started(scheduler)
    scheduler.complete_attempt(Position(1), ConsumerResponse(429, 1e6), 0.0, 0.0)
    assert started(scheduler) == [2]
    scheduler.complete_attempt(Position(2), OK, 0.0, 0.0)
    assert scheduler.next_due_s() == 60.0


def test_retry_after_delays_probe_only_if_every_failure_had_it():
    """A failure without Retry-After had another cause, so the probe need not wait as long."""
    for first, due_s in ((ConsumerResponse(503, 30.0), 30.0), (ConsumerResponse(500), 1.0)):
        scheduler = make_scheduler(2, breaker=CircuitBreakerSettings(2))
        scheduler.enqueue_messages(positions(1, 10))
        started(scheduler)
        scheduler.complete_attempt(Position(1), first, 0.0, 0.0)
        assert scheduler.suspension_reason_and_end_s(0.0) == ("", None)
        scheduler.complete_attempt(Position(2), ConsumerResponse(503, 30.0), 0.0, 0.0)
        assert scheduler.suspension_reason_and_end_s(0.0) == (
            "answered 503, Retry-After 30 s",
            due_s,
        )
        assert started(scheduler, due_s - 0.1) == []
        scheduler.complete_attempt(*started(scheduler, due_s), OK, due_s, 0.0)
        assert scheduler.suspension_reason_and_end_s(due_s) == ("", None)


# --- Dead-lettering ---


def test_message_is_dead_lettered_at_the_attempt_limit():
    scheduler = make_scheduler(1, backoff=Backoff(1.0, 2.0, 300.0, attempts_max=3, is_bounded=True))
    scheduler.enqueue_messages(positions(1, 1))
    for now_s in (0.0, 10.0, 20.0):
        assert started(scheduler, now_s) == [1]
        scheduler.complete_attempt(Position(1), ConsumerResponse(500, None, b"no\r\n"), now_s, 0.5)
    (dead,) = scheduler.uncommitted.dead
    assert (dead.reason, dead.status, dead.error_text, dead.message.attempts) == (
        "attempts",
        500,
        "no",
        3,
    )
    assert (dead.message.first_s, dead.last_s) == (0.0, 20.0)
    assert scheduler.next_due_s() is None


def test_status_in_answers_dead_is_dead_lettered_immediately():
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 2))
    started(scheduler)
    assert scheduler.complete_attempt(Position(1), BAD, 0.0, 0.5) is Outcome.DEAD
    assert [(dead.position, dead.reason) for dead in scheduler.uncommitted.dead] == [(1, "answer")]
    assert started(scheduler) == [2]


def test_message_does_not_age_while_delivery_is_suspended():
    scheduler = make_scheduler(
        3, backoff=Backoff(1.0, 2.0, 60.0, max_age_s=3_600.0, is_bounded=True)
    )
    scheduler.enqueue_messages(positions(1, 3))
    first, second, third = started(scheduler)
    scheduler.complete_attempt(first, REFUSED, 0.0, 0.5)
    scheduler.complete_attempt(second, ConsumerResponse(429, 3_000.0), 0.0, 0.5)
    scheduler.complete_attempt(third, ConsumerResponse(429, 3_000.0), 0.0, 0.5)
    scheduler.suspend_until(3_000.0, "waits", 0.0)
    scheduler.set_paused(4_000.0, paused=True)  # 1,000 s old
    scheduler.set_paused(90_000.0, paused=False)
    now_s = 90_000.0
    while not scheduler.uncommitted.dead:
        for position in started(scheduler, now_s):
            scheduler.complete_attempt(position, REFUSED, now_s, 0.5)
        if not scheduler.uncommitted.dead:
            now_s = max(now_s, scheduler.next_due_s())
    assert {dead.reason for dead in scheduler.uncommitted.dead} == {"age"}
    assert 90_000 + 2_600 <= now_s <= 90_000 + 2_600 + 60
    assert scheduler.retry_stopwatch.elapsed_s(now_s) == pytest.approx(1_000 + now_s - 90_000)


def test_probes_do_not_count_toward_the_attempt_limit():
    scheduler = make_scheduler(
        1, backoff=Backoff(0.0, 2.0, 0.0, attempts_max=2), breaker=CircuitBreakerSettings(1)
    )
    scheduler.enqueue_messages(positions(1, 1))
    now_s, numbers = 0.0, []
    for _ in range(20):
        attempt = scheduler.next_attempt(now_s)
        numbers.append(attempt.number)
        scheduler.complete_attempt(attempt.position, DOWN, now_s, 0.5)
        now_s = max(now_s, scheduler.next_due_s())
    assert numbers == list(range(1, 21))
    assert not scheduler.uncommitted.dead


def test_uncommitted_dead_letters_are_limited():
    """I7: attempts stop while too many dead letters are waiting to be proposed."""
    scheduler = make_scheduler(1_000)
    for _ in range(40):
        if scheduler.message_count_to_load():
            scheduler.enqueue_messages(
                positions(
                    scheduler.queue.cursor + 1,
                    scheduler.queue.cursor + scheduler.message_count_to_load(),
                )
            )
        for position in started(scheduler):
            scheduler.complete_attempt(position, BAD, 0.0, 0.5)
    assert DEAD_MAX <= len(scheduler.uncommitted.dead) <= DEAD_MAX + 1_000
    scheduler.uncommitted.on_dead_letters_proposed(len(scheduler.uncommitted.dead), 0.0)
    scheduler.enqueue_messages(
        positions(
            scheduler.queue.cursor + 1, scheduler.queue.cursor + scheduler.message_count_to_load()
        )
    )
    assert started(scheduler) != []


def test_overflow_message_respects_retry_after():
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 1))
    scheduler.complete_attempt(
        *started(scheduler), ConsumerResponse(400, retry_after_s=50.0), 0.0, 0.5
    )
    scheduler.on_dead_letter_queue_full(scheduler.uncommitted.dead.pop(), 0.1)
    assert scheduler.next_due_s() == 50.0


def test_overflow_messages_wait_without_blocking_others():
    """About one per second is retried; it becomes a dead letter once there is capacity."""
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 5))
    for position in positions(1, 3):
        assert started(scheduler) == [position]
        scheduler.complete_attempt(position, BAD, 0.0, 0.5)
        scheduler.on_dead_letter_queue_full(scheduler.uncommitted.dead.pop(), 0.0)
    assert scheduler.overflow.positions == {1, 2, 3}
    assert started(scheduler) == [4]
    scheduler.complete_attempt(Position(4), OK, 0.0, 0.5)
    scheduler.complete_attempt(*started(scheduler), OK, 0.0, 0.5)
    assert scheduler.next_due_s() == 2.0
    assert started(scheduler, 2.0) == [1]
    scheduler.complete_attempt(Position(1), BAD, 2.0, 0.5)
    scheduler.uncommitted.on_dead_letters_proposed(1, 2.0)
    scheduler.on_entries_applied(Position(1), lambda position: position == 1)
    assert scheduler.overflow.positions == {2, 3}
    scheduler.complete_attempt(*started(scheduler, 3.0), OK, 3.0, 0.5)
    assert scheduler.overflow.positions == {3}


def test_poison_message_is_dead_lettered_after_enough_rejections_and_time():
    """422: eight attempts and a minute. 404 and redirects: an hour. 402: `retry.for`."""
    for status, least_s in ((422, 60), (404, 3_600), (302, 3_600), (402, 86_400)):
        scheduler = make_scheduler(
            2, overrides=StatusRules(), backoff=Backoff(1.0, 2.0, 300.0, max_age_s=86_400.0)
        )
        scheduler.enqueue_messages(positions(1, 1))
        now_s, others = 0.0, 1
        while not scheduler.uncommitted.dead:
            scheduler.enqueue_messages(positions(others + 1, others + 1))
            others += 1
            for position in started(scheduler, now_s):
                scheduler.complete_attempt(
                    position, ConsumerResponse(status) if position == 1 else OK, now_s, 0.5
                )
            if not scheduler.uncommitted.dead:
                now_s = max(now_s + 0.001, scheduler.next_due_s())
        assert least_s <= now_s <= least_s + 300
        assert scheduler.uncommitted.dead[0].message.attempts >= REJECTIONS_MIN


def test_rejection_returned_to_the_producer_is_final():
    """The producer acts on the 404, so the message must not be resent. A 500 is retried."""
    scheduler = make_scheduler(2, overrides=StatusRules())
    scheduler.enqueue_messages(positions(1, 2))
    started(scheduler)
    assert (
        scheduler.complete_attempt(
            Position(1),
            ConsumerResponse(404),
            0.0,
            0.5,
            on_client_error=ClientErrorAction.DEAD_LETTER,
        )
        is Outcome.DEAD
    )
    assert (
        scheduler.complete_attempt(
            Position(2),
            ConsumerResponse(500),
            0.0,
            0.5,
            on_client_error=ClientErrorAction.DEAD_LETTER,
        )
        is Outcome.RETRY
    )
    assert [dead.position for dead in scheduler.uncommitted.dead] == [1]


# --- Fairness ---


def test_new_messages_and_retries_alternate():
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 100))
    for _ in range(9):
        (position,) = started(scheduler)
        scheduler.complete_attempt(position, REFUSED, 0.0, 0.0)  # due again at once
    kinds = []
    for _ in range(10):
        attempt = scheduler.next_attempt(0.0)
        kinds.append(attempt.number == 1)
        scheduler.complete_attempt(attempt.position, OK, 0.0, 0.0)
    assert kinds in ([True, False] * 5, [False, True] * 5)


def test_poison_messages_use_at_most_a_ninth_of_a_busy_consumer():
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 400))
    now_s, refusals = 0.0, []
    for _ in range(360):
        now_s += 0.5
        (position,) = started(scheduler, now_s)
        refusals.append(position <= 60 and position % 3 == 0)
        scheduler.complete_attempt(
            position, ConsumerResponse(404) if refusals[-1] else OK, now_s, 0.0
        )
    assert 180 / 9 - 1 <= refusals[180:].count(True) <= 180 / 9 + 1


def test_letters_get_one_attempt_in_nine_under_load():
    scheduler = make_scheduler(1)
    scheduler.enqueue_messages(positions(1, 200))
    scheduler.set_dead_letters_to_redeliver(range(1, 6), 0.0)
    kinds = []
    for _ in range(60):
        attempt = scheduler.next_attempt(0.0)
        kinds.append(dead_letter_number(attempt.position))
        scheduler.complete_attempt(attempt.position, OK, 0.0, 0.0)
    assert [letter for letter in kinds if letter] == [1, 2, 3, 4, 5]
    gaps = [kinds.index(n + 1) - kinds.index(n) for n in range(1, 5)]
    assert gaps == [LETTER_EVERY + 1] * 4
    assert list(scheduler.uncommitted.redelivered) == [1, 2, 3, 4, 5]


def test_failed_letters_are_retried_and_removed_letters_are_not():
    scheduler = make_scheduler(4)
    scheduler.set_dead_letters_to_redeliver([3, 7], 0.0)
    assert started(scheduler) == [dead_letter_pseudo_position(3), dead_letter_pseudo_position(7)]
    scheduler.complete_attempt(dead_letter_pseudo_position(3), DOWN, 0.0, 0.5)
    scheduler.complete_attempt(dead_letter_pseudo_position(7), DOWN, 0.0, 0.5)
    scheduler.set_dead_letters_to_redeliver([7], 0.0)
    assert started(scheduler, 1.0) == [dead_letter_pseudo_position(7)]
    scheduler.set_dead_letters_to_redeliver([], 1.0)
    scheduler.complete_attempt(dead_letter_pseudo_position(7), OK, 1.0, 0.5)
    assert list(scheduler.uncommitted.redelivered) == []


def test_letter_probes_as_soon_as_its_payload_is_available():
    """Otherwise each letter would wait out the fetch delay and be evicted before its turn."""
    scheduler = make_scheduler(1, breaker=CircuitBreakerSettings(1))
    scheduler.enqueue_messages(positions(1, 1))
    started(scheduler)
    scheduler.complete_attempt(Position(1), DOWN, 0.0, 0.5)
    scheduler.drop_skipped_messages(SkippedOrErasedMessages(Position(1)))
    scheduler.set_dead_letters_to_redeliver([3, 7, 9], 0.0)
    assert dead_letter_number(scheduler.next_attempt(1.0).position) == 3
    scheduler.postpone(dead_letter_pseudo_position(3), 2.5)  # its payload has to be read
    assert dead_letter_number(scheduler.next_attempt(1.0).position) == 7
    scheduler.postpone(dead_letter_pseudo_position(7), 2.5)
    scheduler.queue.move_dead_letters_to_front({dead_letter_pseudo_position(7)}, 1.0)
    assert scheduler.next_due_s() <= 1.0
    assert dead_letter_number(scheduler.next_attempt(1.0).position) == 7


def test_rejected_replays_keep_the_breaker_closed():
    scheduler = make_scheduler(4, overrides=StatusRules())
    scheduler.set_dead_letters_to_redeliver(range(1, 31), 0.0)
    for position in [each for _ in range(9) for each in started(scheduler)]:
        scheduler.complete_attempt(position, ConsumerResponse(422), 0.0, 0.5)
    assert not scheduler.breaker.is_open
    assert {dead.reason for dead in scheduler.uncommitted.dead} == {"answer"}


def test_letter_that_fails_again_is_reported_before_messages_that_need_capacity():
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages(positions(1, 1))
    scheduler.set_dead_letters_to_redeliver([3], 0.0)
    assert started(scheduler) == [1, dead_letter_pseudo_position(3)]
    for position in (Position(1), dead_letter_pseudo_position(3)):
        scheduler.complete_attempt(position, BAD, 0.0, 0.5)
    assert [dead.position for dead in scheduler.uncommitted.dead] == [
        dead_letter_pseudo_position(3),
        1,
    ]


def test_letter_ages_from_its_first_attempt():
    scheduler = make_scheduler(4, backoff=Backoff(1.0, 2.0, 60.0, max_age_s=3_600.0))
    scheduler.set_dead_letters_to_redeliver([3], 0.0)
    assert started(scheduler, 7_200.0) == [dead_letter_pseudo_position(3)]
    scheduler.complete_attempt(dead_letter_pseudo_position(3), REFUSED, 7_200.0, 0.5)
    assert started(scheduler, 9_000.0) == [dead_letter_pseudo_position(3)]
    scheduler.complete_attempt(dead_letter_pseudo_position(3), REFUSED, 10_800.0, 0.5)
    (dead,) = scheduler.uncommitted.dead
    assert (dead.reason, dead.message.attempts, dead.message.first_s) == ("age", 2, 7_200.0)


def test_replayed_letter_can_be_dead_lettered_again():
    scheduler = make_scheduler(4)
    scheduler.set_dead_letters_to_redeliver([3], 0.0)
    started(scheduler)
    scheduler.complete_attempt(dead_letter_pseudo_position(3), BAD, 0.0, 0.5)
    assert [(dead.position, dead.reason) for dead in scheduler.uncommitted.dead] == [
        (dead_letter_pseudo_position(3), "answer")
    ]
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.0)
    scheduler.set_dead_letters_to_redeliver([3], 0.1)
    assert (scheduler.uncommitted.proposals_in_flight, started(scheduler, 9.0)) == (0, [])
    scheduler.set_dead_letters_to_redeliver([], 0.2)
    scheduler.set_dead_letters_to_redeliver([4], 0.3)
    assert started(scheduler, 9.0) == [dead_letter_pseudo_position(4)]


def test_ignored_dead_letter_proposal_is_retried():
    """The ledger may be at its letter limit; the messages then stay in the backlog."""
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages(positions(1, 3))
    started(scheduler)
    scheduler.complete_attempt(Position(1), BAD, 0.0, 0.5)
    scheduler.complete_attempt(Position(2), OK, 0.0, 0.5)
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.0)
    scheduler.uncommitted.on_delivered_ranges_proposed()
    scheduler.on_entries_applied(Position(0), lambda position: position == 2)
    assert [dead.position for dead in scheduler.uncommitted.dead] == [1]
    scheduler.on_entries_applied(Position(0), lambda position: position == 2)
    assert scheduler.uncommitted.proposals_in_flight == 0


def test_new_leader_retries_an_overflow_message():
    """The log records the attempt count, but not the decision to dead-letter."""
    backoff = Backoff(0.0, 2.0, 60.0, attempts_max=3, is_bounded=True)
    scheduler = make_scheduler(1, backoff=backoff)
    scheduler.enqueue_messages(positions(1, 1))
    for _ in range(3):
        assert scheduler.next_attempt(0.0) is not None
        scheduler.complete_attempt(Position(1), REFUSED, 0.0, 0.5)
    assert [dead.message.attempts for dead in scheduler.uncommitted.dead] == [3]
    successor = DeliveryScheduler(
        scheduler.settings, Position(0), None, 5.0, scheduler.export_state(5.0)
    )
    successor.enqueue_messages(positions(1, 1))
    assert successor.next_attempt(5.0).number == 4
    successor.complete_attempt(Position(1), REFUSED, 5.0, 0.5)
    assert not successor.uncommitted.dead, "a new leader begins without judgement"
    assert successor.next_attempt(5.0).number == 5
    successor.complete_attempt(Position(1), REFUSED, 5.0, 0.5)
    (dead,) = successor.uncommitted.dead
    assert (dead.reason, dead.message.attempts, dead.message.first_s) == ("attempts", 5, 0.0)


# --- Order ----------------------------------------------------------------------------------------


def ordered(concurrency=4, by="path", **options):
    return make_scheduler(concurrency, order=OrderingKeyExtractor(by), **options)


def test_order_all_delivers_one_message_at_a_time():
    scheduler = ordered(by="all")
    scheduler.enqueue_messages(positions(1, 4))
    assert started(scheduler) == [1]
    scheduler.complete_attempt(Position(1), REFUSED, 0.0, 0.5)
    assert started(scheduler, 0.4) == []
    assert started(scheduler, 0.5) == [1]
    scheduler.complete_attempt(Position(1), OK, 0.5, 0.5)
    assert started(scheduler, 0.5) == [2]


def test_failing_message_blocks_only_its_key():
    scheduler = ordered()
    scheduler.enqueue_messages(positions(1, 6), [b"a", b"b", b"a", b"b", None, None])
    assert started(scheduler) == [1, 2, 5, 6]
    scheduler.complete_attempt(Position(1), REFUSED, 0.0, 0.99)
    scheduler.complete_attempt(Position(2), OK, 0.0, 0.5)
    assert started(scheduler) == [4]
    assert scheduler.queue.blocked_by_ordering_count == 1


def test_dead_letter_unblocks_its_key_once_committed():
    """Until the letter is in the log, a new leader would attempt the message again."""
    scheduler = ordered()
    scheduler.enqueue_messages(positions(1, 2), [b"a", b"a"])
    started(scheduler)
    scheduler.complete_attempt(Position(1), BAD, 0.0, 0.5)
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.0)
    assert started(scheduler) == []
    scheduler.on_entries_applied(Position(1), lambda position: position == 1)
    assert started(scheduler) == [2]


def test_on_dead_hold_blocks_key_until_letter_is_removed():
    scheduler = ordered(dead_letters_block=True)
    scheduler.enqueue_messages(positions(1, 3), [b"a", b"a", b"b"])
    assert started(scheduler) == [1, 3]
    scheduler.complete_attempt(Position(1), BAD, 0.0, 0.5)
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.0)
    scheduler.on_entries_applied(Position(1), lambda position: position == 1)
    assert started(scheduler) == []
    assert sorted(scheduler.queue.blocking) == [1]
    scheduler.queue.unblock_ordering_key(Position(1))
    assert started(scheduler) == [2]


def test_new_leader_blocks_keys_of_existing_dead_letters():
    scheduler = make_scheduler(4, 10, order=OrderingKeyExtractor("path"), dead_letters_block=True)
    scheduler.queue.block_ordering_key(Position(4), b"a")
    scheduler.enqueue_messages(positions(11, 12), [b"a", b"b"])
    assert started(scheduler) == [12]
    scheduler.queue.unblock_ordering_key(Position(4))
    assert started(scheduler) == [11]


def test_key_stays_blocked_until_its_last_letter_is_removed():
    """Letters created under `on_dead = "release"` can share a key."""
    scheduler = make_scheduler(4, order=OrderingKeyExtractor("path"), dead_letters_block=True)
    for position in positions(1, 3):
        scheduler.queue.block_ordering_key(position, b"one")
    scheduler.enqueue_messages(positions(4, 5), [b"one", b"other"])
    assert started(scheduler) == [5]
    scheduler.queue.unblock_ordering_key(Position(1))
    scheduler.queue.unblock_ordering_key(Position(3))
    assert started(scheduler) == []
    scheduler.queue.unblock_ordering_key(Position(2))
    assert started(scheduler) == [4]


def test_i7_read_ahead_past_a_blocked_key_is_limited(monkeypatch):
    monkeypatch.setattr(pending_queue, "KEY_QUEUED_MAX", 2_000)
    scheduler = ordered()
    while scheduler.message_count_to_load():
        count = scheduler.message_count_to_load()
        assert count <= READ_MAX
        scheduler.enqueue_messages(
            positions(scheduler.queue.cursor + 1, scheduler.queue.cursor + count), [b"a"] * count
        )
        for position in started(scheduler):
            scheduler.complete_attempt(position, REFUSED, 0.0, 0.99)
    assert 2_000 - READ_MAX < scheduler.queue.cursor <= 2_000
    assert (
        scheduler.suspension_reason_and_end_s(0.0)[0]
        == "2,000 messages are waiting for earlier messages with the same ordering key"
    )


def test_100k_messages_behind_a_failing_key_do_not_block_other_keys():
    scheduler = ordered()
    while scheduler.queue.cursor < 100_032:
        scheduler.enqueue_messages(
            positions(
                scheduler.queue.cursor + 1,
                scheduler.queue.cursor + scheduler.message_count_to_load(),
            ),
            [b"a"] * READ_MAX,
        )
        for position in started(scheduler):
            scheduler.complete_attempt(position, REFUSED, 0.0, 0.99)
    scheduler.enqueue_messages(
        positions(scheduler.queue.cursor + 1, scheduler.queue.cursor + 1), [b"b"]
    )
    assert started(scheduler) == [100_033]
    assert scheduler.suspension_reason_and_end_s(0.0) == ("", None)


# --- Limits ---


def test_the_cursor_stays_within_the_window():
    scheduler = make_scheduler(1, 5)
    taken = 0
    while scheduler.message_count_to_load():
        count = scheduler.message_count_to_load()
        assert count <= FRESH_MAX
        scheduler.enqueue_messages(
            positions(scheduler.queue.cursor + 1, scheduler.queue.cursor + count)
        )
        taken += count
        scheduler.queue.fresh.clear()
    assert taken == WINDOW
    scheduler.enqueue_messages([Position(scheduler.queue.cursor + 1)])
    assert scheduler.queue.cursor == 5 + WINDOW


@pytest.mark.long
def test_i7_full_window_uses_less_than_30_mb():
    """100,000 rejected messages cost the leader less than 30 MB."""
    tracemalloc.start()
    scheduler = make_scheduler(100, 0)
    while scheduler.message_count_to_load():
        scheduler.enqueue_messages(
            positions(
                scheduler.queue.cursor + 1,
                scheduler.queue.cursor + scheduler.message_count_to_load(),
            )
        )
        for batch in iter(lambda: started(scheduler), []):
            for position in batch:
                scheduler.complete_attempt(
                    position, OK if position % 9 == 0 else REFUSED, 0.0, 0.99
                )
        scheduler.uncommitted.delivered.clear()
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert WAITING_MAX <= scheduler.queue.retrying_count <= WAITING_MAX + FRESH_MAX
    assert held_bytes < 30_000_000
    assert scheduler.suspension_reason_and_end_s(0.0)[0] == "100,000 messages are awaiting a retry"


def test_positions_are_merged_into_ranges():
    assert positions_to_ranges([]) == ()
    assert positions_to_ranges(positions(3, 5) + positions(7, 7) + positions(9, 10)) == (
        (3, 5),
        (7, 7),
        (9, 10),
    )


def test_straggler_is_parked_so_the_log_can_be_compacted(monkeypatch):
    """The failing message becomes a parked letter and is still retried."""
    monkeypatch.setattr(pending_queue, "PARK_AT", 10_000)
    monkeypatch.setattr(pending_queue, "PARK_SPAN", 1_000)
    scheduler = make_scheduler(300)
    while scheduler.queue.cursor < 10_001:
        scheduler.enqueue_messages(
            positions(
                scheduler.queue.cursor + 1,
                scheduler.queue.cursor + scheduler.message_count_to_load(),
            )
        )
        for position in started(scheduler):
            answer = REFUSED if position % 4_000 == 1 else OK
            scheduler.complete_attempt(position, answer, 0.0, 0.99)
    scheduler.move_old_retries_out_of_log(1.0, 16)
    assert [(dead.position, dead.reason) for dead in scheduler.uncommitted.dead] == [(1, "window")]
    assert scheduler.queue.retrying_count == 2
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.0)
    scheduler.on_entries_applied(Position(4_000), lambda position: position == 1)
    scheduler.move_old_retries_out_of_log(1.0, 16)
    assert not scheduler.uncommitted.dead
    assert scheduler.message_count_to_load()


def test_message_past_the_window_is_not_requested_repeatedly():
    """The window is full even though no message lies exactly at its end."""
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages([*positions(1, 2), Position(WINDOW + 1)])
    for position in started(scheduler):
        scheduler.complete_attempt(position, REFUSED if position == 1 else OK, 0.0, 0.99)
    assert scheduler.queue.cursor == 2
    assert not scheduler.message_count_to_load()
    scheduler.move_old_retries_out_of_log(0.5, 16)
    assert [dead.position for dead in scheduler.uncommitted.dead] == [1]
    scheduler.uncommitted.on_dead_letters_proposed(1, 0.5)
    scheduler.on_entries_applied(Position(2), lambda position: position <= 2)
    assert scheduler.message_count_to_load()


def test_message_that_cannot_be_parked_respects_retry_after():
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages([*positions(1, 2), Position(WINDOW + 1)])
    for position in started(scheduler):
        later = ConsumerResponse(503, retry_after_s=50.0)
        scheduler.complete_attempt(position, later if position == 1 else OK, 0.0, 0.99)
    scheduler.move_old_retries_out_of_log(0.5, 16)
    scheduler.on_dead_letter_queue_full(scheduler.uncommitted.dead.pop(), 0.5)
    assert scheduler.next_due_s() == 50.0


def test_message_that_cannot_be_parked_is_still_the_first_probe():
    scheduler = make_scheduler(4)
    scheduler.enqueue_messages([*positions(1, 2), Position(WINDOW + 1)])
    for position in started(scheduler):
        scheduler.complete_attempt(position, DOWN, 0.0, 0.99)
    scheduler.move_old_retries_out_of_log(0.5, 1)
    scheduler.on_dead_letter_queue_full(scheduler.uncommitted.dead.pop(), 0.5)
    assert scheduler.queue.pop_oldest_as_breaker_probe(0.6).position == 1


def test_outage_parks_no_messages():
    scheduler = make_scheduler(4, breaker=CircuitBreakerSettings(4))
    scheduler.enqueue_messages(positions(1, 8))
    for position in started(scheduler):
        scheduler.complete_attempt(position, DOWN, 0.0, 0.99)
    scheduler.queue.cursor = Position(WINDOW)
    scheduler.queue.fresh.clear()
    assert scheduler.queue.old_retries_prevent_log_compaction
    scheduler.move_old_retries_out_of_log(1.0, 16)
    assert not scheduler.uncommitted.dead


# --- A new leader ---------------------------------------------------------------------------------


def test_new_leader_resumes_attempt_counts_and_due_times():
    backoff = Backoff(100.0, 2.0, 300.0, attempts_max=3, is_bounded=True)
    scheduler = make_scheduler(4, backoff=backoff)
    scheduler.enqueue_messages(positions(1, 4))
    started(scheduler)
    scheduler.complete_attempt(Position(1), REFUSED, 5.0, 0.5)  # due at 55 s
    scheduler.complete_attempt(Position(2), OK, 5.0, 0.5)
    saved = scheduler.export_state(6.0)
    assert [retry.position for retry in saved.retries] == [1]
    assert saved.stopwatch_s == 6.0
    successor = DeliveryScheduler(scheduler.settings, Position(0), None, 6.0, saved)
    successor.enqueue_messages(positions(1, 1) + positions(3, 5))
    assert started(successor, 6.0) == [3, 4, 5]
    assert successor.next_attempt(54.9) is None
    attempt = successor.next_attempt(55.0)
    assert (attempt.position, attempt.number) == (1, 2)
    successor.complete_attempt(Position(1), REFUSED, 55.0, 0.5)
    for now_s in (1_000.0, 2_000.0):
        successor.next_attempt(now_s)
        successor.complete_attempt(Position(1), REFUSED, now_s, 0.5)
    assert [(dead.position, dead.message.attempts) for dead in successor.uncommitted.dead] == [
        (1, 4)
    ]


def test_new_leader_starts_with_a_closed_breaker():
    scheduler, now_s = with_open_breaker()
    successor = DeliveryScheduler(
        scheduler.settings, Position(0), None, now_s, scheduler.export_state(now_s)
    )
    successor.enqueue_messages(positions(1, 200))
    assert len(started(successor, now_s)) == 4
    assert not successor.breaker.is_open


def test_replicated_retry_state_is_limited_and_changes_only_on_failure():
    scheduler = make_scheduler(1_000)
    for _ in range(20):
        scheduler.enqueue_messages(
            positions(scheduler.queue.cursor + 1, scheduler.queue.cursor + 250)
        )
        for position in started(scheduler):
            scheduler.complete_attempt(position, OK, 0.0, 0.5)
    assert scheduler.revision == 0
    for _ in range(20):
        scheduler.enqueue_messages(
            positions(scheduler.queue.cursor + 1, scheduler.queue.cursor + 250)
        )
        for position in started(scheduler):
            scheduler.complete_attempt(position, REFUSED if position % 2 else OK, 0.0, 0.99)
    assert scheduler.revision == 2_500
    saved = scheduler.export_state(0.0)
    assert [retry.position for retry in saved.retries] == positions(5_001, 9_000)[::2]
    assert len(saved.retries) == SAVED_RETRIES_MAX


class PlanMachine(RuleBasedStateMachine):
    """Drives a scheduler against a ledger modelled as sets of positions."""

    @initialize(
        concurrency=st.integers(1, 12),
        settled=st.sets(st.integers(1, 30)),
        rate=st.none() | st.floats(0.1, 50),
        adaptive=st.booleans(),
        attempts=st.sampled_from([0, 1, 3]),
        keys=st.sampled_from([None, 1, 2, 5]),
        holds=st.booleans(),
    )
    def begin(self, concurrency, settled, rate, adaptive, attempts, keys, holds):
        self.now_s = 0.0
        self.accepted = 30
        self.settled = set(settled)
        self.letters = set()
        self.keys = keys
        self.rate = rate
        self.ended = set(settled)  # delivered or dead, under any leader
        self.attempted = set()
        self.counted = {}
        self.options = SchedulerSettings(
            Backoff(1.0, 2.0, 300.0, attempts_max=attempts, is_bounded=bool(attempts)),
            concurrency,
            adaptive,
            CircuitBreakerSettings(4),
            StatusRules(retry=("422",), dead_letter=("400",)),
            OrderingKeyExtractor("none" if keys is None else "path"),
            holds,
        )
        self.lead(None)

    def lead(self, saved):
        self.log = []
        self.in_flight = {}
        rate = None if self.rate is None else AttemptRateLimiter(self.rate, 2, self.now_s)
        self.scheduler = DeliveryScheduler(
            self.options, Position(self.watermark()), rate, self.now_s, saved
        )
        if self.keys is not None and self.options.dead_letters_block:
            for position in sorted(self.letters):
                self.scheduler.queue.block_ordering_key(position, self.key(position))

    def key(self, position):
        return None if self.keys is None or position % 7 == 0 else b"%d" % (position % self.keys)

    def watermark(self):
        mark = 0
        while mark + 1 in self.settled:
            mark += 1
        return mark

    @rule(count=st.integers(1, 40))
    def accept(self, count):
        self.accepted += count

    @rule(limit=st.integers(1, 20))
    def take(self, limit):
        wanted = min(limit, self.scheduler.message_count_to_load())
        pending = [
            Position(p)
            for p in range(self.scheduler.queue.cursor + 1, self.accepted + 1)
            if p not in self.settled
        ][:wanted]
        keys = () if self.keys is None else [self.key(position) for position in pending]
        self.scheduler.enqueue_messages(pending, keys)

    @rule(seconds=st.floats(0, 20))
    def pass_time(self, seconds):
        self.now_s += seconds

    @rule()
    def start(self):
        due_s = self.scheduler.next_due_s()
        attempt = self.scheduler.next_attempt(self.now_s)
        assert (attempt is not None) == (due_s is not None and due_s <= self.now_s)
        if attempt is not None:
            position = attempt.position
            assert position not in self.in_flight, "one attempt at a time"
            assert position not in self.settled, "never attempted once settled"
            if position in self.ended:
                # Allowed only if the outcome was lost in a leader change.
                assert position in self.lost, "never attempted once delivered or dead"
            self.in_flight[position] = not self.scheduler.breaker.is_open
            key = self.key(position)
            if key is not None and position not in self.attempted:
                for other in range(1, position):
                    if self.key(other) == key:
                        assert other in self.ended, f"{position} is begun before {other} ended"
                        assert not self.options.dead_letters_block or other not in self.letters
            self.attempted.add(position)

    lost = frozenset()

    @rule(
        answer=st.sampled_from(
            [OK, OK, OK, DOWN, REFUSED, REFUSED, BAD, ConsumerResponse(401), FENCED]
        ),
        rng=st.floats(0, 1, exclude_max=True),
        data=st.data(),
    )
    def answer(self, answer, rng, data):
        if self.in_flight:
            position = data.draw(st.sampled_from(sorted(self.in_flight)))
            in_time = self.in_flight.pop(position) and not self.scheduler.breaker.is_open
            dead = len(self.scheduler.uncommitted.dead)
            outcome = self.scheduler.complete_attempt(position, answer, self.now_s, rng)
            # Connection failures and auth or routing errors do not count as attempts.
            if (
                in_time
                and outcome is Outcome.RETRY
                and answer not in (FENCED, DOWN, ConsumerResponse(401))
            ):
                self.counted[position] = self.counted.get(position, 0) + 1
            if position in self.scheduler.queue.skipped:
                assert len(self.scheduler.uncommitted.dead) == dead
            elif outcome is Outcome.DELIVERED or len(self.scheduler.uncommitted.dead) > dead:
                self.ended.add(position)
            elif self.options.backoff.attempts_max:
                assert self.counted.get(position, 0) < self.options.backoff.attempts_max

    @rule()
    def propose(self):
        if self.scheduler.uncommitted.delivered:
            self.log.append((self.scheduler.uncommitted.delivered_ranges_to_propose(), False))
            self.scheduler.uncommitted.on_delivered_ranges_proposed()
        if self.scheduler.uncommitted.dead:
            self.log.append(
                (tuple((d.position, d.position) for d in self.scheduler.uncommitted.dead), True)
            )
            self.scheduler.uncommitted.on_dead_letters_proposed(
                len(self.scheduler.uncommitted.dead), 0.0
            )

    @rule()
    def apply(self):
        if self.log:
            ranges, dead = self.log.pop(0)
            for first, last in ranges:
                settled = set(range(first, last + 1))
                if dead:
                    self.letters |= settled - self.settled
                self.settled |= settled
        self.scheduler.on_entries_applied(Position(self.watermark()), lambda p: p in self.settled)

    @rule(data=st.data())
    def skip(self, data):
        """Apply an operator's skip and notify the scheduler immediately."""
        mark = self.watermark()
        through = data.draw(st.integers(mark, min(self.accepted, mark + 15)))
        self.settled.update(range(1, through + 1))
        self.ended.update(range(1, through + 1))
        self.scheduler.on_entries_applied(Position(self.watermark()), lambda p: p in self.settled)
        self.scheduler.drop_skipped_messages(
            SkippedOrErasedMessages(Position(self.watermark()), frozenset(self.settled))
        )

    @rule(data=st.data())
    def erase(self, data):
        """Erase a few messages in any state."""
        mark = self.watermark()
        if mark < self.accepted:
            some = data.draw(st.sets(st.integers(mark + 1, self.accepted), min_size=1, max_size=3))
            self.settled |= some
            self.ended |= some
            self.scheduler.on_entries_applied(
                Position(self.watermark()), lambda p: p in self.settled
            )
            self.scheduler.drop_skipped_messages(
                SkippedOrErasedMessages(Position(self.watermark()), frozenset(self.settled))
            )

    @rule(data=st.data())
    def purge(self, data):
        if self.letters:
            self.letters.remove(data.draw(st.sampled_from(sorted(self.letters))))
        for position in sorted(self.scheduler.queue.blocking):
            if position not in self.letters:
                self.scheduler.queue.unblock_ordering_key(position)

    @rule(saved=st.booleans())
    def change_leader(self, saved):
        """Lose every uncommitted result; attempts in flight have unknown outcomes."""
        self.lost = set(self.ended - self.settled)
        self.lead(self.scheduler.export_state(self.now_s) if saved else None)
        if not saved:
            self.counted.clear()

    @invariant()
    def is_bounded_and_complete(self):
        scheduler = self.scheduler
        assert scheduler.in_flight_count == len(self.in_flight) <= self.options.concurrency
        assert scheduler.uncommitted.proposals_in_flight <= len(
            self.log
        )  # a skip may have settled a proposed position
        assert all(
            position not in scheduler.queue.skipped for position in scheduler.uncommitted.delivered
        )
        waiting = {retry.position for retry in scheduler.queue.retries}
        in_line = set()
        if scheduler.queue.key_queues is not None:
            in_line = {
                p for line in scheduler.queue.key_queues._queues.values() for p in line or ()
            }
            assert len(in_line) == scheduler.queue.blocked_by_ordering_count
        new = [*scheduler.queue.probe_skipped, *scheduler.queue.fresh]
        held = waiting | set(new) | set(self.in_flight) | in_line
        assert (
            len(held)
            == scheduler.queue.retrying_count
            + len(new)
            + scheduler.in_flight_count
            + scheduler.queue.blocked_by_ordering_count
        ), "nothing is in two places"
        done = {p for batch, _ in self.log for a, b in batch for p in range(a, b + 1)}
        done |= set(scheduler.uncommitted.delivered) | {
            dead.position for dead in scheduler.uncommitted.dead
        }
        known = held | done | self.settled
        assert set(range(self.watermark() + 1, scheduler.queue.cursor + 1)) <= known, (
            "nothing is lost"
        )
        # Skipped messages are dropped immediately, unless they are in flight.
        skipped = {p for p in self.in_flight if p in scheduler.queue.skipped}
        assert not (held - skipped) & (done | self.settled), "nothing is in two places"

    def teardown(self):
        """Check that every message is eventually settled once the consumer accepts everything."""
        if not hasattr(self, "plan"):
            return
        for position in list(self.in_flight):
            self.in_flight.pop(position)
            self.scheduler.complete_attempt(position, OK, self.now_s, 0.5)
            self.ended.add(position)
        for _ in range(4_000):
            self.propose()
            while self.log:
                self.apply()
            self.apply()
            self.letters.clear()
            for position in sorted(self.scheduler.queue.blocking):
                self.scheduler.queue.unblock_ordering_key(position)
            self.take(20)
            due_s = self.scheduler.next_due_s()
            if due_s is None and self.watermark() == self.accepted:
                break
            self.now_s = max(self.now_s, due_s or 0.0)
            while (
                self.scheduler.next_due_s() is not None
                and self.scheduler.next_due_s() <= self.now_s
            ):
                before = set(self.in_flight)
                self.start()
                for position in set(self.in_flight) - before:
                    self.in_flight.pop(position)
                    self.scheduler.complete_attempt(position, OK, self.now_s, 0.5)
                    self.ended.add(position)
        assert self.watermark() == self.accepted, "every message ends"


TestPlan = PlanMachine.TestCase
TestPlan.settings = settings(max_examples=100, stateful_step_count=60, deadline=None)
