"""The fast path of `next_attempt` returns the same attempts and leaves the same state."""

from __future__ import annotations

import random
from collections import Counter

from crowd.config.settings import CircuitBreakerSettings
from crowd.delivery.scheduling.order import OrderingKeyExtractor
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.delivery.scheduling.rate_limit import AttemptRateLimiter
from crowd.delivery.scheduling.scheduler import DeliveryScheduler
from crowd.model.message import Position, SkippedOrErasedMessages
from tests.unit.delivery.scheduling.test_scheduler import (
    BAD,
    DOWN,
    FENCED,
    OK,
    REFUSED,
    make_scheduler,
    positions,
)

FAILURES = (REFUSED, BAD, DOWN, FENCED, ConsumerResponse(429), ConsumerResponse(503, 2.0))


class CountingScheduler(DeliveryScheduler):
    general_attempts = 0

    def select_next_attempt(self, now_s):
        attempt = super().select_next_attempt(now_s)
        self.general_attempts += attempt is not None
        return attempt


def disturb(scheduler, rng, now_s):
    """Apply one of the events that can take a consumer off the fast path, or put it back."""
    queue, event = scheduler.queue, rng.randrange(8)
    if event == 0:
        scheduler.set_paused(now_s, paused=True)
    elif event == 1:
        scheduler.suspend_until(now_s + 1, "takeover", now_s)
    elif event == 2 and queue.fresh:
        scheduler.bypass_queue.append(queue.fresh[-1])
    elif event == 3 and queue.key_queues is None:
        scheduler.set_dead_letters_to_redeliver([queue.cursor + 1], now_s)
    elif event == 4:
        scheduler.rate = AttemptRateLimiter.from_text("3/s", now_s)
    elif event == 5 and queue.key_queues is not None:
        queue.replay_barrier = lambda key, _: key == b"0"
    elif event == 6 and queue.key_queues is None:
        scheduler.drop_skipped_messages(
            SkippedOrErasedMessages(queue.cursor)
        )  # an open breaker without retries
    elif event == 7 and len(queue.fresh) > 1:
        queue.probe_skipped.append(queue.fresh.popleft())


def run_scheduler(seed, method):
    """Return every attempt and the state after it, and the number of attempts by path."""
    rng, now_s, in_flight, trace = random.Random(seed), 0.0, [], []
    order = OrderingKeyExtractor.from_text("header:K" if seed % 5 == 0 else "none")
    settings = make_scheduler(
        rng.choice([1, 4, 16]), order=order, adaptive=seed % 2 == 0,
        breaker=CircuitBreakerSettings(rng.choice([1, 3, None])),
    ).settings  # fmt: skip
    scheduler = CountingScheduler(settings, Position(0))
    queue, failure_rate, attempts = scheduler.queue, 0.0, 0
    for _ in range(400):
        now_s += rng.choice([0.0, 0.01, 0.1, 1.0])
        if rng.random() < 0.05:
            failure_rate = rng.choice([0.0, 0.0, 0.0, 0.2, 1.0])
        if rng.random() < 0.05:
            disturb(scheduler, rng, now_s)
        elif rng.random() < 0.1:
            scheduler.set_paused(now_s, paused=False)
            scheduler.rate = queue.replay_barrier = None
            queue.requeue_messages_blocked_by_replay()
        if not queue.fresh:
            new = positions(queue.cursor + 1, queue.cursor + rng.randrange(9))
            scheduler.enqueue_messages(new, [b"%d" % rng.randrange(50) for _ in new], now_s=now_s)
        for _ in range(rng.randrange(4)):
            attempt = getattr(scheduler, method)(now_s)
            in_flight += [attempt.position] if attempt else []
            attempts += attempt is not None
            trace.append((attempt, scheduler.breaker.state, scheduler.next_due_s()))
        for _ in range(min(len(in_flight), rng.randrange(4))):
            result = rng.choice(FAILURES) if rng.random() < failure_rate else OK
            position = in_flight.pop(rng.randrange(len(in_flight)))
            scheduler.complete_attempt(position, result, now_s, rng.random())
        trace.append(scheduler.export_state(now_s))
    general = scheduler.general_attempts
    return trace, Counter(general=general, fast=attempts - general)


def test_fast_path_agrees_with_general_path():
    paths = Counter()
    for seed in range(30):
        trace, counts = run_scheduler(seed, "next_attempt")
        assert trace == run_scheduler(seed, "select_next_attempt")[0], f"seed {seed}"
        paths += counts
    assert min(paths["fast"], paths["general"]) > 1_000, paths
