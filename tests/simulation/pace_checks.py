"""Invariants of concurrency limits, rate limits, Retry-After and the circuit breaker.

Rates and waits are computed independently from attempts and responses. Only the breaker's state is
read from the leader, and it is checked against the responses.
"""

from __future__ import annotations

from collections import deque

from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind
from crowd.model.units import parse_rate_per_s
from tests.simulation.check import Check
from tests.simulation.destinations import LOGIN_FAILURES
from tests.simulation.front import ROUTE
from tests.simulation.manners import counts_every_failure

TOLERANCE_S = 0.001
USUAL_MAX = 256
"""Maximum consecutive failures needed to open the breaker of a consumer that often rejects."""
WINDOWS = 64
"""Number of recent attempts over which the rate limit is checked."""


def is_delivered(answer):
    return isinstance(answer, ConsumerResponse) and answer.status // 100 == 2


def is_local_failure(answer):
    """Return whether an attempt failed on crowd's side, so it says nothing of the consumer."""
    return isinstance(answer, AttemptFailure) and answer.kind in {
        FailureKind.FENCED,
        FailureKind.STOPPED,
    }


def ends(definition, answer):
    """Return whether the status is in `answers.dead`; the breaker counts that as success."""
    return isinstance(answer, ConsumerResponse) and str(answer.status) in definition.answers.dead


def is_fronted(request):
    """Return whether this consumer's responses may be passed through to waiting clients.

    Their rejections are not failures, and may reach the breaker up to a second late.
    `tests.simulation.front_checks` covers such consumers.
    """
    cluster = request.process.node.cluster
    return cluster.plan.front and not request.pipeline.is_replay and (
        not request.definition.routes or ROUTE in request.definition.routes
    )  # fmt: skip


class _Pace:
    """Observed history of one pipeline."""

    def __init__(self):
        self.flying = {}
        """Start times of the requests in flight."""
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
        self.returns = 0
        """How often the breaker has closed again. Each time may double its failure threshold."""
        self.asked = {}
        """The Retry-After deadline of each message."""
        self.all_have_retry_after = True
        """Whether every failure since the last delivery had a Retry-After."""
        self.retry_after_until_s = 0.0
        self.successes = None
        """Deliveries since the breaker closed, or None outside slow start."""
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
        self.was_held = False
        """Whether the previous pipeline's breaker was open, with no delivery since."""


class PaceKept(Check):
    """Attempts respect `concurrency`, `rate` and Retry-After.

    After an outage concurrency starts at one, and each success adds one.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._paces = {}

    def attempted(self, request):
        pace = self._paces.setdefault(request.pipeline, _Pace())
        definition, name = request.definition, request.definition.name
        pace.flying[request] = request.started_s
        if len(pace.flying) > definition.concurrency:
            self.fail(
                f"{len(pace.flying)} attempts at once at {name}; at most {definition.concurrency}"
            )
        self._rate(pace, request)
        if is_fronted(request):
            return
        if pace.successes is not None and len(pace.flying) > pace.successes + 1:
            self.fail(
                f"{len(pace.flying)} attempts at once at {name} after an outage and "
                f"{pace.successes} successes"
            )
        until_s = pace.asked.get(request.place, 0.0)
        if request.held and pace.all_have_retry_after:
            until_s = max(until_s, pace.retry_after_until_s)
        if request.started_s < until_s - TOLERANCE_S:
            self.fail(
                f"{name} is attempted {until_s - request.started_s:.3f} s before its "
                "Retry-After deadline"
            )

    def _rate(self, pace, request):
        rate = request.definition.rate
        if rate != pace.rate:
            pace.starts.clear()
            pace.rate = rate
        if rate is None:
            return
        batch = request.definition.batch
        batch_limit = batch.count - 1 if batch is not None else 0
        per_s = parse_rate_per_s(rate)
        burst = max(1, int(per_s / 10))
        count = len(request.items)
        pace.starts.append((request.started_s, count))
        seen = 0
        for started_s, some in reversed(pace.starts):
            seen += some
            window_s = request.started_s - started_s + TOLERANCE_S
            if seen > per_s * window_s + burst + batch_limit:
                self.fail(
                    f"{seen} messages in {window_s:.3f} s at {request.definition.name}: {rate}"
                )
                return

    def answering(self, request, answers):
        pace = self._paces[request.pipeline]
        pace.flying.pop(request, None)

    def response_handled(self, request, answers):
        pace = self._paces[request.pipeline]
        if request.pipeline._closed:
            return
        asked_most_s = request.definition.retry.asked_most_us / 1e6
        asked_s = getattr(answers[0], "retry_after_s", None)
        if any(map(is_delivered, answers)) or any(ends(request.definition, a) for a in answers):
            pace.all_have_retry_after, pace.retry_after_until_s = True, 0.0
        elif is_local_failure(answers[0]):
            return
        elif request.probe or not (request.held or request.letter):
            pace.all_have_retry_after = pace.all_have_retry_after and asked_s is not None
            pace.retry_after_until_s = self.world.now + min(asked_s or 0.0, asked_most_s)
        if asked_s is not None:
            pace.asked[request.place] = self.world.now + min(asked_s, asked_most_s)
        if request.held and not request.pipeline.scheduler.breaker.is_open:
            pace.successes = int(any(map(is_delivered, answers)))  # one per batch suffices
        elif pace.successes is not None and any(map(is_delivered, answers)):
            pace.successes += 1
        # Also after a failure: an operator may have lowered `concurrency`, which ends slow start.
        if pace.successes is not None and pace.successes >= 2 * request.definition.concurrency:
            pace.successes = None


class HoldsKept(Check):
    """The breaker opens only on consecutive failures of distinct messages; a delivery closes it.

    The default threshold may double each time the breaker has been open. One failure suffices if
    the previous pipeline's breaker was open, which is known from the log or from that pipeline.

    While the breaker is open, at most one single-message probe is in flight. Each round follows a
    pause and has at most two probes. If the consumer is unreachable, a round has one probe, and the
    pause is a quarter of the outage so far.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._paces = {}
        self._held = {}
        """Whether each consumer's breaker was open after its latest response."""

    def attempted(self, request):
        pace = self._paces.get(request.pipeline)
        if pace is None:
            pace = self._paces[request.pipeline] = _Pace()
            memory = request.process.engine.ledger.saved_retry_states(request.consumer)
            is_open_in_log = memory is not None and memory.opened > 0
            pace.was_held = is_open_in_log or self._held.get(request.consumer, False)
        if not request.held or is_fronted(request):
            return
        name, breaker = request.definition.name, request.definition.breaker
        if len(request.items) > 1:
            self.fail(f"{name}'s breaker is open, but a probe has {len(request.items)} messages")
        if pace.flying:
            self.fail(f"{name}'s breaker is open, but two probes are in flight")
        pace.flying[request] = request.started_s
        grown_us = (pace.paused_s - pace.opened_s) * 1e6 / 4 if pace.is_unreachable else 0
        due_s = pace.paused_s + max(breaker.first_us, min(breaker.most_us, grown_us)) / 1e6
        is_second = pace.may_follow and request.started_s < due_s - TOLERANCE_S
        pace.may_follow = not is_second
        if (
            pace.pauses
            and not is_second
            and request.started_s < due_s - TOLERANCE_S
            and not self._has_changed(request)
        ):
            self.fail(f"{name} is probed {due_s - request.started_s:.3f} s too early")

    def _has_changed(self, request):
        defined = self.truth.story.consumers[request.consumer].defined
        return len({definition.breaker for _, definition in defined}) > 1

    def answering(self, request, answers):
        """Record the breaker's state before the pipeline processes the responses."""
        request.held = request.pipeline.scheduler.breaker.is_open

    def response_handled(self, request, answers):
        pipeline = request.pipeline
        if pipeline._closed or is_fronted(request):
            return
        pace = self._paces[pipeline]
        pace.flying.pop(request, None)
        held, name = pipeline.scheduler.breaker.is_open, pipeline.definition.name
        self._held[request.consumer] = held
        if is_local_failure(answers[0]):
            pace.may_follow = True  # the same probe is repeated
            return
        if any(map(is_delivered, answers)) or any(ends(pipeline.definition, a) for a in answers):
            pace.poison_positions |= pace.together.union(request.positions)
            pace.delivered_s = self.world.now
            for gathered in (pace.failed, pace.new, pace.together):
                gathered.clear()
            pace.returns += pace.pauses > 0
            pace.pauses = 0
            pace.was_held = False
            if held:
                self.fail(f"{name} accepted a message, but its breaker is still open")
            return
        if request.held:
            if not held:
                self.fail(f"{name}'s breaker closed without a delivery")
            if request.probe:
                self._pause(pace)
                pace.is_unreachable = getattr(answers[0], "kind", None) is FailureKind.CONNECT
                pace.may_follow = pace.may_follow and not pace.is_unreachable
            return
        if not request.letter:
            says_more = request.position not in pace.failed
            says_more = says_more and not pace.poison_positions.issuperset(request.positions)
            if says_more or counts_every_failure(pipeline.definition):
                pace.new.add(request.position)
            pace.failed[request.position] = pace.failed.get(request.position, 0) + 1
            pace.together.update(request.positions)
            if request.started_s < pace.delivered_s:  # it failed while another was delivered
                pace.poison_positions.update(request.positions)
        if any(getattr(answer, "kind", None) in LOGIN_FAILURES for answer in answers):
            if not (held or request.letter):
                self.fail(f"{name} cannot log in, but its breaker is closed")
        else:
            self._check_breaker(pace, pipeline, held=held)
        if held:
            self._pause(pace)
            pace.opened_s, pace.is_unreachable, pace.may_follow = self.world.now, False, False

    def _pause(self, pace):
        pace.pauses += 1
        pace.paused_s = self.world.now

    def _check_breaker(self, pace, pipeline, *, held):
        breaker, name = pipeline.definition.breaker, pipeline.definition.name
        counts_all = counts_every_failure(pipeline.definition)
        is_usual = not counts_all and breaker.ratio == 0.9
        most = breaker.failures if counts_all else min(USUAL_MAX, 10 * 2**pace.returns)
        if not held and len(pace.new) >= most:
            self.fail(
                f"{len(pace.new)} messages of {name} failed in a row, but its breaker is closed"
            )
        least = 2 if pipeline.definition.order == "all" else breaker.failures
        if pace.was_held:
            least = 1
        if held and is_usual and sum(pace.failed.values()) < least:
            self.fail(
                f"{name}'s breaker opened after {sum(pace.failed.values())} failures in a row"
            )
