"""The promise itself: every acknowledged message is accounted for, for each of its consumers."""

from __future__ import annotations

from collections import Counter

from crowd.config.selection_marks import is_stored_for
from crowd.model.command import DROPPED_MESSAGES_SINCE, FILTER_HISTORY_SINCE, UNCONFIRMED_REASON
from crowd.model.message import SELECTION_MARKS_SINCE, WAIT_HEADER, decode_message
from tests.simulation.check import Check
from tests.simulation.delivery_checks import is_success
from tests.simulation.file_checks import FilePromises
from tests.simulation.filter_checks import last_with_route
from tests.simulation.filters import is_replay_of_excluded_sender, verdict


class Accounting(Check):
    """I3: for each consumer, every acknowledged message ends in one of the documented ways.

    It is delivered, is a dead letter, is a rejection that its client received, was excluded by the
    filter in force at its acceptance, or was removed by a command or setting that covers it. This
    is the list in docs/start/guarantees.md. `DeadLettersReplicated` and `NothingEvicted` follow the dead letters.

    If nodes have files, a message's consumers are those in the file of the node that accepted it,
    and the filter of an outdated file is no excuse.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self.counts = Counter()
        self._acknowledged = set()
        self._received = set()
        """(consumer name, position) of each success response."""
        self._got_plain_200 = set()
        """Messages for which a wait ended without the consumer's result."""
        self._format_4_after = None
        """By consumer id: how often it had been redefined when the log reached format 4."""
        self._restored_position = 0
        """The last position in any checkpoint that a process has loaded."""
        self._unmarked = set()
        """Tokens, and then positions, from nodes whose log format had no selection marks."""
        self._files = FilePromises(checks.cluster) if checks.cluster.plan.has_files else None

    def request_received(self, process, attempt):
        if self._files is not None:
            self._files.request_received(process, attempt)
            if process.engine.ledger.format < SELECTION_MARKS_SINCE:
                self._unmarked.update(attempt.tokens)

    def accepted(self, token, position):
        if self._files is not None:
            self._files.accepted(token, position)
            if token in self._unmarked:
                self._unmarked.add(position)

    def letter_created(self, letter, letter_payload, older):
        """A needless dead letter can block its ordering key."""
        del letter_payload
        position, consumer = letter.position, self.truth.model.consumers.get(letter.consumer)
        if self._files is None or older or consumer is None or position in self._unmarked:
            return
        is_edited = any(through >= position for through, _ in consumer.replaced)
        is_own = {*self._files.served_tables(position, consumer.name)} == {consumer.definition}
        message = decode_message(self.truth.positions[position][1])
        if is_own and not is_edited and verdict(consumer.definition, message) == "excluded":
            self.fail(f"{position} is kept for {consumer.name}, but its node's file excludes it")

    def command_applied(self, command, ledger):
        if self._files is not None:
            self._files.command_applied(command, ledger)
            if getattr(command, "file_hash", None) in self.cluster.files.cut_hashes:
                self.fail("a node serves a file that has lost its last lines")

    def acknowledged(self, attempt, response):
        self._acknowledged.update(response.positions)
        if self._files is not None:
            self._files.acknowledged(attempt, response.positions)

    def responding(self, request, responses):
        if self._files is not None and ".test." in request.definition.url:
            return  # a variable's default sent it to another system
        for (_, metadata), response in zip(request.items, responses, strict=True):
            if is_success(request, metadata, response):
                self._received.add((request.service.name, metadata.position))

    def acknowledged_after_wait(self, consumer, position):
        self._got_plain_200.add(position)

    def entry_applied(self, ledger):
        if self._format_4_after is None and ledger.format >= FILTER_HISTORY_SINCE:
            consumers = self.truth.model.consumers
            self._format_4_after = {
                number: len(each.replaced) for number, each in consumers.items()
            }

    def restored(self, process, checkpoint):
        self._restored_position = max(self._restored_position, checkpoint.last_position)

    def filtered(self, consumer, position):
        message = decode_message(self.truth.positions[position][1])
        if is_replay_of_excluded_sender(consumer, message):
            return
        definitions = self._definitions_that_may_filter(consumer, position)
        has_passed = all(verdict(each, message) != "excluded" for each in definitions)
        if has_passed and not self._is_excluded_on_kept_route(consumer, position, message):
            self.fail(
                f"{position} is filtered for {consumer.name}, but passed the filter at its acceptance"
            )
        intended = self._files and self._files.reverted.get(definitions[0])
        if intended and verdict(intended, message) == "passes":
            self.fail(f"{position} is filtered for {consumer.name} by an outdated or damaged file")
        promised = self._files and self._files.tables.get((position, consumer.name))
        if promised and verdict(promised, message) == "passes":
            # A request that overlaps a reload may have been admitted under the earlier file.
            served = self._files.served_tables(position, consumer.name)
            if any(is_stored_for(message, x) and verdict(x, message) == "excluded" for x in served):
                return
            self.fail(f"{position} is filtered for {consumer.name}, but passes its node's file")

    def _is_excluded_on_kept_route(self, consumer, position, message):
        """Return whether the route's last filter excludes it, and its node's file did not promise it."""
        former = last_with_route(consumer, position, self.truth.model)
        excluding = [each for each in former if verdict(each, message) == "excluded"]
        if self._files is None or not excluding:
            return False
        tables = self._files.served_tables(position, consumer.name)
        if any(self._files.is_overridden_by(table, x) for table in tables for x in excluding):
            return True  # as it would be while the command's definition is still in force
        if any(self._files.was_admitted_under(position, each) for each in excluding):
            return True  # it was in flight when an edit took the route, and the filter there is the same
        return not tables or any(verdict(each, message) == "excluded" for each in tables)

    def _definitions_that_may_filter(self, consumer, position):
        """Return the definition at a message's acceptance, and the documented exceptions.

        A checkpoint does not record the changes made before log format 4.
        """
        history = [*consumer.replaced, (position, consumer.definition)]
        first = next(n for n, (through, _) in enumerate(history) if through >= position)
        unrecorded = len(history)
        if self._format_4_after is not None:
            unrecorded = self._format_4_after.get(consumer.id, 0)
        last = max(first, unrecorded) if position <= self._restored_position else first
        return [definition for _, definition in history[first : last + 1]]

    def run_finished(self, processes):
        model = self.truth.model
        for consumer in model.consumers.values():
            for position in model.own(consumer):
                if position in self._acknowledged:
                    self._account_for(consumer, position)
        if self._files is not None:
            self._check_file_promises(model)

    def _check_file_promises(self, model):
        for position in sorted(self._acknowledged):
            path = model.messages[position - 1][0]
            for name in sorted(self._files.recipients[position]):
                if not model.consumers[model.names[name]].includes(position, path):
                    self.fail(f"{position} was acknowledged on {path}, but {name} never gets it")
            is_received = any(x.includes(position, path) for x in model.consumers.values())
            if position in self._files.unreceived and not is_received:
                self.fail(f"{position} was acknowledged after {path} had lost its last consumer")
            headers = dict(decode_message(self.truth.positions[position][1]).headers)
            api = model.consumers.get(int(headers.get(WAIT_HEADER, 0)))
            if api and not self._files.may_be_api(position, path, api.name):
                self.fail(f"the client of {position} waited for {api.name}, which is not its API")
        for position in self._files.logged_promises:
            path = model.messages[position - 1][0]
            if not any(each.includes(position, path) for each in model.consumers.values()):
                self.fail(
                    f"{position} was stored on {path}, where a retry would get 200 for nothing"
                )
        for outdated in self._files.reverted:
            self.fail(f"an outdated or damaged file redefined {outdated.name}")
        for name in self._files.shortened:
            self.fail(f"a node accepted a message that {name} keeps for less time than promised")
        for path, key in self._files.abandoned:
            self.fail(f"a file selects key {key} on {path}, but took it from its last consumer")
        for name in self._files.bypassed:
            self.fail(f"a file renamed a route that only a command gave to {name}")
        for name in self._files.premature:
            self.fail(f"{name} got a new URL while a member still admitted requests without a key")
        for name in self._files.reverted_options:
            self.fail(f"an edit of an outdated table reverted another option of {name}")

    def _account_for(self, consumer, position):
        result = consumer.results.get(position, "removed" if consumer.gone else "pending")
        self.counts[result] += 1
        if result == "delivered":
            is_right = (consumer.name, position) in self._received
        elif result == "rejected":
            is_right = position not in self._got_plain_200  # its client got an error, or left
        elif result == "full":
            is_right = any(each.when_full == "skip" for _, each in consumer.defined)
        else:  # the reference model derives the others from commands that name the message
            is_right = result != "pending"
        if not is_right:
            self.fail(f"{position} was acknowledged, and ends as {result} for {consumer.name}")


class DropsAreRecorded(Check):
    """The ledger knows which messages a consumer lost, so that no retry or status reports a success."""

    def __init__(self, checks):
        super().__init__(checks)
        self._expected, self._dropped_letters, self._handovers = {}, set(), set()

    def skipped(self, consumer, position):
        self._expected[consumer.id, position] = not consumer.replay_of

    def settled(self, consumer, position):
        self._expected[consumer.id, position] = False

    def letter_removed(self, letter):
        if letter.reason != UNCONFIRMED_REASON:
            is_dropped = letter.result in {"purged", "expired"} or self._went_elsewhere(letter)
            self._expected[letter.consumer, letter.position] = is_dropped
            if is_dropped:
                self._dropped_letters.add((letter.consumer, letter.position))
            if letter.result == "delivered":
                self._handovers.add((letter.target, letter.position))

    def _went_elsewhere(self, letter):
        owner, target = map(self.truth.model.consumers.get, (letter.consumer, letter.target))
        if letter.result != "delivered" or letter.target == letter.consumer:
            return False
        return (
            owner is None
            or owner.gone
            or target.gone
            or owner.definition.url != target.definition.url
        )

    def entry_applied(self, ledger):
        expected, self._expected = self._expected, {}
        letters, self._dropped_letters = self._dropped_letters, set()
        if ledger.format < DROPPED_MESSAGES_SINCE:
            return
        for (consumer, position), is_dropped in expected.items():
            is_wrong = ledger.dropped.has(consumer, position) != is_dropped
            is_required = (consumer, position) in letters or ledger.idempotency.key_id_of(position)
            if is_wrong and is_required:
                self.fail(f"{position} must have dropped={is_dropped} for consumer {consumer}")
        for _, position in letters:
            for recipient in ledger.handovers.recipients_of(position):
                if (recipient, position) not in self._handovers:
                    self.fail(
                        f"{position} counts as handed to consumer {recipient}, which lacks it"
                    )
