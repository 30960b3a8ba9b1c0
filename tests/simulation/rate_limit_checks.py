"""Invariants of concurrency limits, rate limits, Retry-After and the circuit breaker.

Rates and waits are computed independently from attempts and responses. Only the breaker's state is
read from the leader, and it is checked against the responses.
"""

from __future__ import annotations

from collections import deque

from crowd.delivery.scheduling.outcome import (
    AttemptFailure,
    ConsumerResponse,
    FinalRejection,
    has_one_response_for_whole_batch,
    is_response_from_consumer_itself,
)
from crowd.http.client.failure import FailureKind
from crowd.model.units import parse_rate_per_s
from tests.simulation.check import Check
from tests.simulation.consumer_settings import counts_every_failure, definition_of
from tests.simulation.destinations import LOGIN_FAILURES
from tests.simulation.waiting_clients import ROUTE, configured_burst

TOLERANCE_S = 0.001
DEFAULT_THRESHOLD_MAX = 256
"""Maximum consecutive failures needed to open the breaker of a consumer that often rejects."""
WINDOWS = 64
"""Number of recent attempts over which the rate limit is checked."""


def is_delivered(response):
    """Return whether a response is a 2xx, or a redirect that stands for one."""
    return isinstance(response, ConsumerResponse) and (
        response.status // 100 == 2 or response.redirect is not None
    )


def is_local_failure(response):
    """Return whether an attempt failed on crowd's side, so it says nothing of the consumer."""
    return isinstance(response, AttemptFailure) and response.kind in {
        FailureKind.FENCED,
        FailureKind.STOPPED,
    }


def is_dead_letter_status(definition, response):
    """Return whether the status is in `responses.dead`; the breaker counts that as success.

    A destination's size error has the same effect.
    """
    return isinstance(response, FinalRejection) or (
        isinstance(response, ConsumerResponse) and str(response.status) in definition.answers.dead
    )


def relays_responses(request):
    """Return whether this consumer's responses may be passed through to waiting clients.

    Their rejections are not failures, and may reach the breaker up to a second late.
    `tests.simulation.rejection_checks` covers such consumers. With files, any consumer may get the route.
    """
    cluster = request.process.node.cluster
    return cluster.plan.relays and not request.pipeline.is_replay and (
        cluster.plan.has_files or not request.definition.routes or ROUTE in request.definition.routes
    )  # fmt: skip


def breaker_of(pipeline):
    """Return a pipeline's breaker, which identifies it together with those that it superseded."""
    return pipeline.scheduler.breaker


def _has_moved(truth, request):
    """Return whether a consumer has had another URL. A new one is tried without delay."""
    return len({each.url for _, each in truth.model.consumers[request.consumer].defined}) > 1


class _History:
    """Observed history of one pipeline and its successors."""

    def __init__(self):
        self.in_flight = {}
        """Start times of the requests in flight."""
        self.bursts = set()
        """The requests in flight in burst slots, which are not in `in_flight`."""
        self.starts = deque(maxlen=WINDOWS)
        self.rate = None
        self.failed = {}
        """Failure counts since the last delivery, by position."""
        self.new = set()
        """First positions of the failed requests that count toward opening the breaker."""
        self.together = set()
        """All positions in requests that failed since the last delivery."""
        self.delivered_s = 0.0
        self.poison_positions = set()
        """Messages that failed before a delivery. Their further failures need not open the breaker.
        """
        self.recoveries = 0
        """How often the breaker has closed again. Each time may double its failure threshold."""
        self.retry_after = {}
        """The Retry-After deadline of each message."""
        self.all_have_retry_after = True
        """Whether every failure since the last delivery had a Retry-After."""
        self.retry_after_until_s = 0.0
        self.successes = None
        """Deliveries since the breaker closed, or None outside slow start."""
        self.concurrency = 0
        """The configured concurrency at the previous attempt."""
        self.pauses = 0
        """Number of pauses since the breaker opened."""
        self.paused_s = 0.0
        """When the latest pause began."""
        self.opened_s = 0.0
        """When the breaker opened."""
        self.is_unreachable = False
        """Whether the last probe failed to connect."""
        self.may_follow = False
        """Whether the last probe was the first of its round, so that a second may follow at once."""
        self.was_open = False
        """Whether the previous pipeline's breaker was open, with no delivery since."""
        self.is_probe_requested = False
        """Whether an operator has ended the current pause."""


class RateLimitsKept(Check):
    """Attempts respect `concurrency`, `rate` and Retry-After.

    After an outage concurrency starts at one, and each success adds one. Only the first attempt of
    a waiting client's message may exceed these two limits, by `burst_concurrency`.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._histories = {}

    def attempted(self, request):
        history = self._histories.setdefault(breaker_of(request.pipeline), _History())
        definition, name = request.definition, request.definition.name
        if request.items[0][1].is_burst:
            self._burst(history, request)
            self._rate(history, request)
            return
        history.in_flight[request] = request.started_s
        if len(history.in_flight) > definition.concurrency:
            self.fail(
                f"{len(history.in_flight)} attempts at once at {name}; at most {definition.concurrency}"
            )
        self._rate(history, request)
        if relays_responses(request):
            return
        previous, history.concurrency = history.concurrency, definition.concurrency
        if definition.concurrency > previous and (history.successes or 0) + 1 >= previous > 0:
            history.successes = None  # slow start had reached the maximum, so a new one applies
        if history.successes is not None and len(history.in_flight) > history.successes + 1:
            self.fail(
                f"{len(history.in_flight)} attempts at once at {name} after an outage and "
                f"{history.successes} successes"
            )
        until_s = history.retry_after.get(request.schedule_key, 0.0)
        if request.breaker_open and history.all_have_retry_after:
            until_s = max(until_s, history.retry_after_until_s)
        if request.started_s < until_s - TOLERANCE_S and not _has_moved(self.truth, request):
            self.fail(
                f"{name} is attempted {until_s - request.started_s:.3f} s before its "
                "Retry-After deadline"
            )

    def retried_now(self, pipeline, position):
        """Waive Retry-After for the breaker, and for the message at `position` or all if it is 0."""
        if (history := self._histories.get(breaker_of(pipeline))) is not None:
            history.retry_after_until_s = 0.0
            for key in [position] if position else list(history.retry_after):
                history.retry_after.pop(key, None)

    def _burst(self, history, request):
        history.bursts.add(request)
        name, limit = request.definition.name, configured_burst(request.definition)
        if len(history.bursts) > limit:
            self.fail(f"{len(history.bursts)} burst attempts at once at {name}; at most {limit}")
        if request.breaker_open or request.letter or request.items[0][1].attempt > 1:
            self.fail(f"{request.position} uses a burst slot of {name} to retry, or in an outage")

    def _rate(self, history, request):
        rate = request.definition.rate
        if rate != history.rate:
            history.starts.clear()
            history.rate = rate
        if rate is None:
            return
        batch = request.definition.batch
        batch_limit = batch.count - 1 if batch is not None else 0
        per_s = parse_rate_per_s(rate)
        burst = max(1, int(per_s / 10))
        count = len(request.items)
        history.starts.append((request.started_s, count))
        seen = 0
        for started_s, size in reversed(history.starts):
            seen += size
            window_s = request.started_s - started_s + TOLERANCE_S
            if seen > per_s * window_s + burst + batch_limit:
                self.fail(
                    f"{seen} messages in {window_s:.3f} s at {request.definition.name}: {rate}"
                )
                return

    def responding(self, request, responses):
        history = self._histories[breaker_of(request.pipeline)]
        history.in_flight.pop(request, None)
        history.bursts.discard(request)

    def response_handled(self, request, responses):
        history = self._histories[breaker_of(request.pipeline)]
        if request.pipeline._closed:
            return
        retry_after_max_s = request.definition.retry.asked_most_us / 1e6
        retry_after_s = getattr(responses[0], "retry_after_s", None)
        if any(map(is_delivered, responses)) or any(
            is_dead_letter_status(request.definition, a) for a in responses
        ):
            history.all_have_retry_after, history.retry_after_until_s = True, 0.0
        elif is_local_failure(responses[0]):
            return
        elif request.probe or not (
            request.breaker_open or request.letter or responses[0].is_isolated
        ):
            history.all_have_retry_after = (
                history.all_have_retry_after and retry_after_s is not None
            )
            history.retry_after_until_s = self.world.now + min(
                retry_after_s or 0.0, retry_after_max_s
            )
        if retry_after_s is not None:
            history.retry_after[request.schedule_key] = self.world.now + min(
                retry_after_s, retry_after_max_s
            )
        if request.breaker_open and not request.pipeline.scheduler.breaker.is_open:
            history.successes = int(any(map(is_delivered, responses)))  # one per batch suffices
        elif history.successes is not None and any(map(is_delivered, responses)):
            history.successes += 1
        # Also after a failure: an operator may have lowered `concurrency`, which ends slow start.
        if (
            history.successes is not None
            and history.successes >= 2 * request.definition.concurrency
        ):
            history.successes = None


class BreakerIsCorrect(Check):
    """The breaker opens only on consecutive failures of distinct messages; a delivery closes it.

    The default threshold may double each time the breaker has been open. One failure suffices if
    the previous pipeline's breaker was open, which is known from the log or from that pipeline.

    While the breaker is open, at most one single-message probe is in flight. Each round follows a
    pause and has at most two probes. If the consumer is unreachable, a round has one probe, and the
    pause is a quarter of the outage so far.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._histories = {}
        self._breaker_open = {}
        """Whether each consumer's breaker was open after its latest response."""

    def attempted(self, request):
        history = self._histories.get(breaker_of(request.pipeline))
        if history is None:
            history = self._histories[breaker_of(request.pipeline)] = _History()
            retry_state = request.process.engine.ledger.saved_retry_states(request.consumer)
            is_open_in_log = retry_state is not None and retry_state.opened > 0
            history.was_open = is_open_in_log or self._breaker_open.get(request.consumer, False)
        if not request.breaker_open or relays_responses(request):
            return
        name, breaker = request.definition.name, request.definition.breaker
        if len(request.items) > 1:
            self.fail(f"{name}'s breaker is open, but a probe has {len(request.items)} messages")
        if history.in_flight:
            self.fail(f"{name}'s breaker is open, but two probes are in flight")
        history.in_flight[request] = request.started_s
        grown_us = (history.paused_s - history.opened_s) * 1e6 / 4 if history.is_unreachable else 0
        due_s = history.paused_s + max(breaker.first_us, min(breaker.most_us, grown_us)) / 1e6
        if history.is_probe_requested:
            # It may begin a round or be its second probe, so one more may follow.
            history.is_probe_requested, history.may_follow = False, True
            return
        is_second = history.may_follow and request.started_s < due_s - TOLERANCE_S
        history.may_follow = not is_second
        if (
            history.pauses
            and not is_second
            and request.started_s < due_s - TOLERANCE_S
            and not self._has_changed(request)
        ):
            self.fail(f"{name} is probed {due_s - request.started_s:.3f} s too early")

    def retried_now(self, pipeline, position):
        if breaker_of(pipeline) in self._histories and pipeline.scheduler.breaker.is_open:
            self._histories[breaker_of(pipeline)].is_probe_requested = True

    def _has_changed(self, request):
        defined = self.truth.model.consumers[request.consumer].defined
        breakers = {definition.breaker for _, definition in defined}
        return len(breakers) > 1 or _has_moved(self.truth, request)

    def responding(self, request, responses):
        """Record the breaker's state before the pipeline processes the responses."""
        request.breaker_open = request.pipeline.scheduler.breaker.is_open

    def response_handled(self, request, responses):
        pipeline = request.pipeline
        if pipeline._closed or relays_responses(request):
            return
        history = self._histories[breaker_of(pipeline)]
        history.in_flight.pop(request, None)
        breaker_open, name = pipeline.scheduler.breaker.is_open, pipeline.settings.name
        self._breaker_open[request.consumer] = breaker_open
        if is_local_failure(responses[0]):
            history.may_follow = True  # the same probe is repeated
            return
        if any(map(is_delivered, responses)) or any(
            is_dead_letter_status(definition_of(pipeline.settings), a) for a in responses
        ):
            history.poison_positions |= history.together.union(request.positions)
            self._on_success(history)
            if breaker_open:
                self.fail(f"{name} accepted a message, but its breaker is still open")
            return
        if request.breaker_open:
            if not breaker_open:
                self.fail(f"{name}'s breaker closed without a delivery")
            if request.probe:
                self._pause(history)
                history.is_unreachable = getattr(responses[0], "kind", None) is FailureKind.CONNECT
                history.may_follow = history.may_follow and not history.is_unreachable
            return
        if responses[0].is_isolated:
            if breaker_open:
                self.fail(f"{name}'s breaker opened although it has a healthy instance")
            return
        if not request.letter:
            is_new_evidence = request.position not in history.failed
            is_new_evidence = is_new_evidence and not history.poison_positions.issuperset(
                request.positions
            )
            if is_new_evidence or counts_every_failure(definition_of(pipeline.settings)):
                history.new.add(request.position)
            history.failed[request.position] = history.failed.get(request.position, 0) + 1
            if not counts_every_failure(definition_of(pipeline.settings)):
                self._count_rejected_items(history, request, responses)
            history.together.update(request.positions)
            if request.started_s < history.delivered_s:  # it failed while another was delivered
                history.poison_positions.update(request.positions)
        if any(getattr(response, "kind", None) in LOGIN_FAILURES for response in responses):
            if not (breaker_open or request.letter):
                self.fail(f"{name} cannot log in, but its breaker is closed")
        else:
            self._check_breaker(history, pipeline, breaker_open=breaker_open)
        if breaker_open:
            self._pause(history)
            history.opened_s, history.is_unreachable, history.may_follow = (
                self.world.now,
                False,
                False,
            )

    def borrowed_success(self, pipeline):
        history = self._histories[breaker_of(pipeline)]
        history.poison_positions |= history.together
        self._on_success(history)

    def _on_success(self, history):
        history.delivered_s = self.world.now
        for collection in (history.failed, history.new, history.together):
            collection.clear()
        history.recoveries += history.pauses > 0
        history.pauses = 0
        history.was_open = False

    def _count_rejected_items(self, history, request, responses):
        """Count the other messages of a batch that each got their own error."""
        if has_one_response_for_whole_batch(responses):
            return
        for (_, metadata), response in zip(request.items[1:], responses[1:], strict=True):
            if is_response_from_consumer_itself(response):
                position = metadata.position
                history.failed[position] = history.failed.get(position, 0) + 1
                if metadata.attempt == 1 and is_response_from_consumer_itself(responses[0]):
                    history.new.add(position)

    def _pause(self, history):
        history.pauses += 1
        history.paused_s = self.world.now

    def _check_breaker(self, history, pipeline, *, breaker_open):
        breaker, name = definition_of(pipeline.settings).breaker, pipeline.settings.name
        counts_all = counts_every_failure(definition_of(pipeline.settings))
        is_default = not counts_all and breaker.ratio == 0.9
        limit = (
            breaker.failures
            if counts_all
            else min(DEFAULT_THRESHOLD_MAX, 10 * 2**history.recoveries)
        )
        if not breaker_open and len(history.new) >= limit:
            self.fail(
                f"{len(history.new)} messages of {name} failed in a row, but its breaker is closed"
            )
        minimum = 2 if pipeline.settings.order == "all" else breaker.failures
        if history.was_open:
            minimum = 1
        if breaker_open and is_default and sum(history.failed.values()) < minimum:
            self.fail(
                f"{name}'s breaker opened after {sum(history.failed.values())} failures in a row"
            )
