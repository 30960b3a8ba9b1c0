"""Invariants of log replays: range, filter, destination and ordering.

The general checks already cover that each replayed message gets a result and is marked as a replay.
"""

from __future__ import annotations

from collections import Counter

from crowd.model.command import REPLAY_HANDOVER_SINCE
from crowd.model.message import decode_message
from tests.simulation.check import Check
from tests.simulation.consumer_settings import definition_of
from tests.simulation.delivery_checks import key_of
from tests.simulation.rate_limit_checks import is_dead_letter_status, is_delivered


class PeriodsAreReplayed(Check):
    """A replay sends only matching messages in its range, to its consumer's current URL."""

    _has_relocated = False

    def entry_applied(self, ledger):
        self._has_relocated = self._has_relocated or bool(ledger.relocations.started_index)

    def attempted(self, request):
        consumer = self.truth.model.consumers[request.consumer]
        if not consumer.replay_of:
            return
        process, name = request.process, consumer.name
        for position in () if request.letter else request.positions:
            if not consumer.includes(position, self.truth.model.messages[position - 1][0]):
                self.fail(f"{process.name} attempts {position} of {name}, which ends before it")
            elif not self.truth.model.matches_filter(consumer, position):
                self.fail(
                    f"{process.name} attempts {position} of {name}, which does not contain {consumer.text}"
                )
        ledger = process.engine.ledger
        of = ledger.consumers.get(ledger.consumer_id(consumer.replay_of))
        if of is None:
            self.fail(f"{process.name} attempts {name}, whose consumer was removed")
        elif of.definition.url != request.definition.url:
            self.fail(f"{process.name} attempts {name} at its consumer's previous URL")

    def polled(self, process):
        """Check that the log has each replay's pending messages.

        After a relocation, `PendingMessagesStayReadable` checks this instead.
        """
        if self._has_relocated:
            return
        model = self.truth.model
        for consumer in model.current_consumers():
            if not consumer.replay_of:
                continue
            needed = next((at for at in model.own(consumer) if at not in consumer.results), None)
            if needed and self.truth.positions[needed][0] < process.journal.first_index:
                self.fail(
                    f"{process.name}'s log begins at {process.journal.first_index}, after {needed} "
                    f"of {consumer.name}"
                )


class ReplaysKeepOrder(Check):
    """Neither an ordered consumer nor its replay sends a message before the other's earlier ones of its key."""

    def __init__(self, checks):
        super().__init__(checks)
        self._keys = {}

    def _key(self, order, position):
        if (order, position) not in self._keys:
            message = decode_message(self.truth.positions[position][1])
            self._keys[order, position] = key_of(order, message)
        return self._keys[order, position]

    def attempted(self, request):
        order, name = request.definition.order, request.definition.name
        if order == "none" or request.letter:
            return
        ledger = request.process.engine.ledger
        of = ledger.consumers[request.consumer].replay_of
        position_of = {self._key(order, position): position for position in request.positions}
        position_of.pop(None, None)
        # Without a handover, the replay goes first with a message that both have.
        margin = int(of is not None and ledger.format < REPLAY_HANDOVER_SINCE)
        for number, other in ledger.consumers.items():
            if other.replay_of != name and other.definition.name != of:
                continue
            if of is not None and self.truth.model.consumers[number].paused:
                continue  # an operator resumed only the replay, which then waits for nothing
            awaited = ledger.pending_positions(number, 0, 1_000)
            letters = (
                ledger.dead_letters.values() if of and request.definition.on_dead == "hold" else ()
            )
            blocking = [
                x.position
                for x in letters
                if ledger.dead_letters.has_undelivered(number, x.position)
            ]
            for position in (*awaited, *(x for x in blocking if x not in request.positions)):
                if position + margin <= position_of.get(self._key(order, position), 0):
                    self.fail(
                        f"{name} sends {request.positions} before {other.definition.name} has settled {position}"
                    )
                    return


class ReplaysOverwriteNothing(Check):
    """A replay without an end leaves out no message that its consumer has delivered before the replay's earlier ones."""

    def __init__(self, checks):
        super().__init__(checks)
        self._known = {}
        """By consumer and position: the consumers and replays that existed at its last attempt."""

    def attempted(self, request):
        ledger = request.process.engine.ledger
        consumer = self.truth.model.consumers[request.consumer]
        if request.letter or request.definition.order == "none":
            return
        if not consumer.replay_of:
            for position in request.positions:
                self._known[request.consumer, position] = {*ledger.consumers}
            return
        if ledger.consumers[request.consumer].settings.replay.through is not None:
            return
        original, order = (
            self.truth.model.consumers[ledger.consumer_id(consumer.replay_of)],
            request.definition.order,
        )
        keys = {key_of(order, message) for message, _ in request.items} - {None}
        for (number, position), known in self._known.items():
            is_early = (
                number == original.id
                and consumer.id not in known
                and position > max(request.positions)
            )
            is_omitted = position > consumer.through or consumer.results.get(position) == "skipped"
            if not (is_early and is_omitted and original.results.get(position) == "delivered"):
                continue
            model, stored = self.truth.model, self.truth.positions[position][1]
            if position not in model.erased and key_of(order, decode_message(stored)) in keys:
                self.fail(
                    f"{consumer.name} sends {request.positions} after {position}, which it leaves out"
                )
                return


class ReplaysBorrowOnlySuccesses(Check):
    """A replay counts a success of its consumer only if that has had one since it last did."""

    def __init__(self, checks):
        super().__init__(checks)
        self._successes = Counter()
        self._borrowed = {}

    def responding(self, request, responses):
        definition = definition_of(request.pipeline.settings)
        if any(is_delivered(x) or is_dead_letter_status(definition, x) for x in responses):
            self._successes[definition.name] += 1

    def borrowed_success(self, pipeline):
        successes = self._successes[pipeline.settings.replay.of]
        if successes == self._borrowed.get(pipeline, 0):
            self.fail(f"{pipeline.settings.name} counts a success that its consumer never had")
        self._borrowed[pipeline] = successes
