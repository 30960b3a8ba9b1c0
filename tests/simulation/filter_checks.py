"""Invariants of ``filter`` and ``exclude``, including changes of a filter under any leader."""

from __future__ import annotations

from crowd.ledger.filter_history import FilterText
from crowd.model.message import decode_message
from tests.simulation.check import Check
from tests.simulation.consumer_settings import definition_of
from tests.simulation.filters import (
    exceeds_work_limit_for_key,
    is_expensive,
    is_replay_of_excluded_sender,
    is_unsplit_batch,
    verdict,
    without_charset,
)

EXAMINED_WITHIN_S = 3.0
"""Longer than the delay of a replaced pipeline."""


def last_with_route(consumer, position, model):
    """Return the last definition with a message's route at its acceptance, after those that may count too.

    A table without routes surely counts only if it changed the selection, and its file had the route.
    """
    path = model.messages[position - 1][0]
    history = [*consumer.replaced, (position, consumer.definition)]
    first = next(n for n, (through, _) in enumerate(history) if through >= position)
    found = []
    for number in range(first, -1, -1):
        each, before = history[number][1], history[number - 1][1]
        if path in (each.routes or (path,)):
            found.append(each)
            is_new = before.routes or FilterText.of(before) != FilterText.of(each)
            if each.routes or (is_new and path in consumer.file_paths.get(number, (path,))):
                break
    return found


class FiltersAreExact(Check):
    """Only messages that pass the current filter are sent, and only excluded ones are filtered.

    A message may be filtered by any definition that was in effect since it was accepted, or by the
    last one before that with its route.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self.count = 0

    def attempted(self, request):
        for message, metadata in request.items:
            if (found := verdict(request.definition, message)) != "passes":
                self.fail(f"{request.definition.name} gets {metadata.position}, which is {found}")

    def filtered(self, consumer, position):
        self.count += 1
        message = decode_message(self.truth.positions[position][1])
        if is_replay_of_excluded_sender(consumer, message):
            return
        candidates = [consumer.definition]
        candidates += [old for through, old in consumer.replaced if through >= position]
        candidates += last_with_route(consumer, position, self.truth.model)
        if all(verdict(each, message) != "excluded" for each in candidates):
            self.fail(f"{position} is filtered for {consumer.name}, but no filter excluded it")

    def letter_created(self, letter, letter_payload, older):
        # A dead letter that was replayed to another consumer met that one's filter.
        consumer = self.truth.model.consumers.get(older.target if older else letter.consumer)
        if consumer is None or "the filter cannot evaluate" not in letter_payload.detail:
            return
        message = decode_message(self.truth.positions[letter.position][1])
        if all(verdict(each, message) != "unreadable" for _, each in consumer.defined):
            self.fail(f"{letter.position} is withheld from {consumer.name}, which can evaluate it")

    def entry_applied(self, ledger):
        for number, known in ledger.consumers.items():
            expected = self.truth.model.consumers.get(number)
            if expected is not None and known.filtered.count != expected.filtered:
                self.fail(
                    f"{expected.name} counts {known.filtered.count} of {expected.filtered} filtered"
                )

    def run_finished(self, processes):
        for process in processes:
            ledger = process.engine.ledger
            for consumer in self.truth.model.current_consumers():
                for position, result in consumer.results.items():
                    if result != "filtered":
                        continue
                    outcome = ledger.final_outcome(consumer.id, position)
                    # The API's rejection is every consumer's outcome, even after a filter's.
                    is_rejected = outcome == "rejected" and position in self.truth.model.rejected
                    if outcome != result and not is_rejected:
                        self.fail(f"{process.name} does not report {position} as filtered")
                        return


class WorkLimitKeepsMessages(Check):
    """A message whose ordering key exceeds the work limit is not sent as if it had no key.

    `FiltersAreExact` covers the limit in filters. A dead letter whose payload arrives late is
    redelivered without a key in any case.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self.dead_letter_count = 0

    def attempted(self, request):
        for message, metadata in () if request.letter else request.items:
            if exceeds_work_limit_for_key(request.definition, message):
                self.fail(f"{request.definition.name} gets {metadata.position} without its key")

    def letter_created(self, letter, letter_payload, older):
        del older
        if "work limit" in letter_payload.detail:
            self.dead_letter_count += 1
            message = decode_message(self.truth.positions[letter.position][1])
            if not (is_expensive(message) or is_unsplit_batch(message)):
                self.fail(
                    f"{letter.position} is within the work limit, but is dead-lettered for it"
                )


class FilteredAreSettled(Check):
    """A leader soon finds every excluded message, even if the consumer is paused or down.

    A message that an earlier filter did not exclude stays pending until it is due.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._since_s = {}

    def _passed_earlier_filter(self, ledger, consumer, position, message):
        replaced = self.truth.model.consumers[consumer].replaced
        name = ledger.consumers[consumer].definition.name
        outgoing = ledger.revisions.rollouts.old_filters(name, position, message.received_us)
        earlier = (
            x for through, x in replaced if through >= position or FilterText.of(x) in outgoing
        )
        # The ledger does not record an earlier filter's character set.
        return any(verdict(without_charset(each), message) != "excluded" for each in earlier)

    def polled(self, process):
        before, now_s = self._since_s.pop(process, {}), self.world.now
        if not process.leads or process.stopped_until_s > now_s:
            return
        ledger, current = process.engine.ledger, self._since_s.setdefault(process, {})
        for pipeline in process.dispatcher.pipelines():
            scanner = pipeline.loader.scanner
            if scanner is None or pipeline.consumer not in ledger.consumers:
                continue
            for position in ledger.pending_positions(pipeline.consumer, 0, 1_000):
                message = decode_message(self.truth.positions[position][1])
                is_proposed = any(position in each for each in scanner._proposed)
                if is_proposed or verdict(definition_of(pipeline.settings), message) != "excluded":
                    continue
                if self._passed_earlier_filter(ledger, pipeline.consumer, position, message):
                    continue
                since_s = current[pipeline, position] = before.get((pipeline, position), now_s)
                if now_s - since_s > EXAMINED_WITHIN_S and not scanner._proposed:
                    self.fail(f"{position} stays in the backlog of {pipeline.settings.name}")
                    return
