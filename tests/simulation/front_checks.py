"""Invariants of crowd in front of an API: rejections, requests that must not be repeated, and probes."""

from __future__ import annotations

from collections import Counter

from crowd.http.client.failure import FailureKind
from tests.simulation.check import Check
from tests.simulation.front import NOT_IDEMPOTENT


class RejectionsAreFinal(Check):
    """A write whose rejection a client received is in the log as rejected, and is never sent again.

    That holds for every consumer, for replays, and under every later leader.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._final = {}
        """The index of the `RecordConsumerRejections` entry, by position."""
        self.counts = Counter()

    def rejected(self, position, index, as_letter):
        if not as_letter:
            self._final[position] = index

    def waited(self, process, consumer, position, ending):
        self.counts[ending.state] += 1
        if ending.state == "delivered" and 400 <= ending.status <= 499:
            self.fail(
                f"{process.name} reports {position} as delivered, with status {ending.status}"
            )
        fate = self.truth.story.consumers[consumer].fates.get(position)
        if ending.state == "delivered" and fate == "rejected":
            self.fail(f"{process.name} reports {position} as delivered, which was rejected")

    def attempted(self, request):
        applied = request.process.engine.ledger.applied_index
        for position in () if request.letter else request.positions:
            if self._final.get(position, applied + 1) <= applied:
                self.fail(f"{request.definition.name} gets {position}, which was rejected")


class UnrepeatableSentOnce(Check):
    """With `idempotent = false`, a leader never resends a request that may have been processed."""

    def __init__(self, checks):
        super().__init__(checks)
        self._maybe_processed = set()

    @property
    def count(self):
        return len(self._maybe_processed)

    def response_handled(self, request, answers):
        if NOT_IDEMPOTENT not in request.definition.options or request.letter:
            return
        for position, answer in zip(request.positions, answers, strict=True):
            is_timeout = getattr(answer, "kind", None) is FailureKind.TIMEOUT
            if is_timeout or getattr(answer, "status", 0) in {500, 504, 599}:
                self._maybe_processed.add((request.pipeline, position))

    def attempted(self, request):
        for position in () if request.letter else request.positions:
            if (request.pipeline, position) in self._maybe_processed:
                self.fail(f"{request.definition.name} is not idempotent, and gets {position} again")


class OutagesKeepOrder(Check):
    """While a consumer is unreachable, only its oldest message is used as the probe."""

    def __init__(self, checks):
        super().__init__(checks)
        self._is_unreachable = {}
        self._unsent = {}
        """By pipeline: the messages whose every attempt failed to connect."""

    def response_handled(self, request, answers):
        kind = getattr(answers[0], "kind", None)
        if request.letter or kind in {FailureKind.FENCED, FailureKind.STOPPED}:
            return
        unsent = self._unsent.setdefault(request.pipeline, set())
        is_refused = kind is FailureKind.CONNECT
        self._is_unreachable[request.pipeline] = is_refused and request.probe
        for _, metadata in request.items:
            if is_refused and metadata.attempt == 1:
                unsent.add(metadata.position)
            elif not is_refused:
                unsent.discard(metadata.position)

    def attempted(self, request):
        pipeline, name = request.pipeline, request.definition.name
        if not (request.probe and self._is_unreachable.get(pipeline)) or request.letter:
            return
        if request.definition.order != "none":
            return
        ledger = request.process.engine.ledger
        for position in self._unsent[pipeline]:
            is_pending = not ledger.is_done_with_message(request.consumer, position)
            is_waiting = any(
                trial.position == position for trial in pipeline.scheduler.queue.retries
            )
            if position < request.position and is_pending and is_waiting:
                self.fail(f"{request.position} probes {name} in an outage, ahead of {position}")
                return
