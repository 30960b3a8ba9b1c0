"""Invariants of crowd in front of an API: rejections, requests that must not be repeated, and probes."""

from __future__ import annotations

from collections import Counter

from crowd.http.client.failure import FailureKind
from tests.simulation.check import Check
from tests.simulation.key_checks import remembered
from tests.simulation.waiting_clients import NOT_IDEMPOTENT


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

    def waited(self, process, consumer, position, outcome):
        self.counts[outcome.state] += 1
        if outcome.state == "delivered" and 400 <= outcome.status <= 499:
            self.fail(
                f"{process.name} reports {position} as delivered, with status {outcome.status}"
            )
        result = self.truth.model.consumers[consumer].results.get(position)
        if outcome.state == "delivered" and result == "rejected":
            self.fail(f"{process.name} reports {position} as delivered, which was rejected")

    def attempted(self, request):
        applied = request.process.engine.ledger.applied_index
        for position in () if request.letter else request.positions:
            if self._final.get(position, applied + 1) <= applied:
                self.fail(f"{request.definition.name} gets {position}, which was rejected")


class RejectedWritesAreIsolated(Check):
    """No other consumer was ever sent a write that is logged as rejected, under any leader."""

    def __init__(self, checks):
        super().__init__(checks)
        self._sent_to = {}
        """The ids of the consumers that were sent a message, by position."""

    def attempted(self, request):
        for position in () if request.letter else request.positions:
            self._sent_to.setdefault(position, set()).add(request.consumer)

    def rejected(self, position, index, as_letter):
        current_consumers = {consumer.id for consumer in self.truth.model.current_consumers()}
        receivers = self._sent_to.get(position, set()) & current_consumers
        if not as_letter and len(receivers) > 1:  # one of them is the API
            self.fail(f"{position} is rejected, but was sent to consumers {sorted(receivers)}")


class EarlierAttemptsAreRejectedToo(Check):
    """No attempt that a node received before the API rejected its key's write is ever delivered.

    The check fails as soon as such an attempt is stored as a new message.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._keys = {}
        """The name of each stored message's key, by position."""
        self._refused_s = {}
        """When a consumer first responded to a message with 3xx or 4xx, by position."""
        self._just_rejected = []
        self._rejections = {}
        """(position, time of the API's response) of the last rejected write, by key name."""

    def responding(self, request, responses):
        for position, response in zip(request.positions, responses, strict=True):
            if 300 <= getattr(response, "status", 0) <= 499:
                self._refused_s.setdefault(position, self.world.now)

    def rejected(self, position, index, as_letter):
        if position in self._keys and position in self._refused_s:
            self._just_rejected.append(position)

    def entry_applied(self, ledger):
        positions, self._just_rejected = self._just_rejected, []
        for position in positions:
            if position in remembered(ledger):  # an expired or evicted key promises nothing
                self._rejections[self._keys[position]] = position, self._refused_s[position]

    def batch(self, batch):
        for attempt, offset, _ in batch.requests:
            for key in attempt.post.spec.keys if attempt is not None else ():
                position = batch.stored.get(offset + key.offset)
                if position is not None:
                    self._keys[position] = key.name
                    self._check_is_new(attempt, key.name, position)

    def _check_is_new(self, attempt, key, position):
        rejected, rejected_s = self._rejections.get(key, (None, 0.0))
        if attempt.received_s < rejected_s and not attempt.process.is_old:
            self.fail(
                f"{attempt.token} is stored at {position}, but {attempt.process.name} received it "
                f"{rejected_s - attempt.received_s:.3f} s before {rejected} was rejected under {key}"
            )


class UnrepeatableSentOnce(Check):
    """With `idempotent = false`, a leader never resends a request that may have been processed."""

    def __init__(self, checks):
        super().__init__(checks)
        self._maybe_processed = set()

    @property
    def count(self):
        return len(self._maybe_processed)

    def response_handled(self, request, responses):
        if NOT_IDEMPOTENT not in request.definition.options or request.letter:
            return
        for position, response in zip(request.positions, responses, strict=True):
            is_timeout = getattr(response, "kind", None) is FailureKind.TIMEOUT
            if is_timeout or getattr(response, "status", 0) in {500, 502, 504, 599}:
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

    def response_handled(self, request, responses):
        kind = getattr(responses[0], "kind", None)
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
            is_pending = not ledger.is_settled(request.consumer, position)
            is_waiting = any(
                state.position == position for state in pipeline.scheduler.queue.retries
            )
            if position < request.position and is_pending and is_waiting:
                self.fail(f"{request.position} probes {name} in an outage, ahead of {position}")
                return
