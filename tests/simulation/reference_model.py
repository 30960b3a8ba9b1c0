"""Reference model of the ledger: each message's result for each consumer.

Derives consumers, results and letters from the log's commands with plain sets and dictionaries. It
is implemented independently of the ledger, so that the two can be compared. Membership, the
log's beginning and the effect of a revision are read from the real ledger. `Accounting` checks
that effect against the operator's files.

Each entry is processed once, when the first node applies it.
"""

from __future__ import annotations

import hashlib
import json
import math
from itertools import groupby, pairwise
from operator import itemgetter

from crowd.config.replays import inherit_consumer_settings
from crowd.model.command import (
    KEPT_REDELIVERIES_SINCE,
    NO_FILE_HASH,
    AcceptMessages,
    ApplyConfig,
    CreateDeadLetters,
    EraseMessages,
    IdempotentOperatorCommand,
    LeavePendingToConsumer,
    MarkMessagesDelivered,
    MarkMessagesFilteredOut,
    PauseOrResumeConsumer,
    ProposeDetailedRevision,
    ProposeRevision,
    PurgeDeadLetters,
    RecordConsumerRejections,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    RemoveMember,
    ReplayDeadLetters,
    SkipMessages,
    StoreRetryStates,
)
from crowd.model.definition import parse_consumer_start_point
from crowd.model.message import decode_message
from crowd.model.tombstone import is_tombstone

NO_CONSUMER = 0


def replay_of(definition):
    """Return a replay's consumer name and last position, or ("", 0) if it is not a replay."""
    consumer = {name: json.loads(text) for name, text in definition.options}
    return consumer.get("replay.of", ""), consumer.get("replay.through", 0)


def _averaged_sizes(routes, offsets, sizes):
    """Yield what each message of an entry counts: an equal share of its run.

    A run ends where the route changes, or where `offsets` omits a duplicate.
    """
    duplicates_before = (offset - number for number, offset in enumerate(offsets))
    for _, run in groupby(zip(routes, duplicates_before, sizes, strict=True), key=itemgetter(0, 1)):
        run_sizes = [size for *_, size in run]
        total, count = sum(run_sizes), len(run_sizes)
        yield from (b - a for a, b in pairwise(total * n // count for n in range(count + 1)))


class ConsumerModel:
    """A consumer's state in the reference model."""

    def __init__(self, number, definition, after, since_s):
        self.id = number
        self.name = definition.name
        self.definition = definition
        self.defined = [(since_s, definition)]
        self.replaced = []
        """Earlier definitions, each with the last position that was accepted while it applied."""
        self.file_paths = {}
        """By a definition's number in `replaced`, the routes of the file that put it in force."""
        self.filtered = 0
        self.after = after
        """The consumer receives only positions after this one."""
        self.replay_of, self.through = replay_of(definition)
        """For a replay, its consumer's name and last position; otherwise "" and 0."""
        self.text = dict(definition.options).get("replay.text", '""').strip('"').encode()
        """A replay's body filter; empty matches every message."""
        self.epochs = [(after, definition.routes)]
        self.results = {}
        """Result by position: ``delivered``, ``letter``, ``skipped`` (by an operator), ``full``,
        ``rejected``, ``filtered``, or ``not meant`` (by a replay's text filter).
        """
        self.own = 0
        self.skipped = 0
        """Number of ``skipped`` and ``full`` results."""
        self.backlog_bytes = 0
        self.paused = False
        self.gone = False
        self.remembered = None

    def includes(self, position, route):
        """Return whether a message is in this consumer's range and routes."""
        if position <= self.after or (self.replay_of and position > self.through):
            return False
        routes = next(r for after, r in reversed(self.epochs) if after < position)
        return not routes or route in routes


class Letter:
    """A letter in the reference model. `result` is empty until it is removed."""

    def __init__(self, number, consumer, letter_payload, index, log_time_us):
        self.number = number
        self.consumer = consumer
        self.position = letter_payload.position
        self.state = letter_payload.state
        self.target = consumer if letter_payload.state == "parked" else NO_CONSUMER
        self.reason = letter_payload.reason
        self.index = index
        self.created_us = log_time_us
        self.sha256 = hashlib.sha256(letter_payload.message).digest()
        self.size = len(letter_payload.message)
        self.result = ""


class ReferenceModel:
    """The reference model. Reports changes by calling the event methods of `listener`."""

    def __init__(self, listener):
        self._listener = listener
        self.consumers = {}
        """All consumers by id, including removed ones."""
        self.names = {}
        """The ids of the current consumers, by name."""
        self.letters = {}
        """The current letters, by number."""
        self.last_letter = 0
        self.messages = []
        """(route path, bytes that it counts in a backlog) of each message, from position 1."""
        self.bodies = []
        """The body of each message, starting at position 1."""
        self._paths = {}
        self._at = {}
        self._files = {}
        self._request_ids = set()
        self.erased = {}
        """The index of the erase entry, by erased position."""
        self.rejected = set()

    @property
    def last_position(self):
        return len(self.messages)

    def current_consumers(self):
        return [self.consumers[number] for number in self.names.values()]

    def own(self, consumer):
        """Yield the positions of a consumer's messages in ascending order."""
        for position in range(consumer.after + 1, self.last_position + 1):
            if consumer.includes(position, self.messages[position - 1][0]):
                yield position

    def letter_at(self, consumer, position):
        """Return the letter of a consumer's message, or None."""
        return self.letters.get(self._at.get((consumer, position)))

    def apply(self, index, value, ledger, now_s, offsets=None):
        """Apply an entry to the model; `ledger` has just applied the same entry.

        A batch comes without its duplicates, and `offsets` gives its messages' places in the entry.
        """
        if ledger.tag is None:
            return
        if isinstance(value, AcceptMessages):
            self._accept(value, offsets, ledger, now_s)
        for name in list(self._files):
            if name not in ledger.members:
                del self._files[name]
        if isinstance(value, IdempotentOperatorCommand):
            if value.request_id in self._request_ids:
                return
            self._request_ids.add(value.request_id)
            value = value.command
        handler = _HANDLERS.get(type(value))
        if handler is not None:
            handler(self, index, value, ledger, now_s)

    # --- Definitions ------------------------------------------------------------------------------

    def _define(self, index, value, ledger, now_s):
        if value.node not in ledger.members or self._files.get(value.node) == value.file_hash:
            return
        if value.file_hash != NO_FILE_HASH:
            self._files[value.node] = value.file_hash
        for route in value.routes:
            self._paths.setdefault(route.path, len(self._paths) + 1)
        self._define_consumers(value.consumers, ledger, now_s)
        self._follow_revisions(index, value, ledger, now_s)

    def _follow_revisions(self, index, value, ledger, now_s):
        if ledger.revisions.in_force is None:
            return
        self._paths = {path: route.id for path, route in ledger.routes.items()}
        in_force = {each.definition for each in self.current_consumers()}
        changed = [
            x.definition for x in ledger.non_replay_consumers() if x.definition not in in_force
        ]
        self._define_consumers(changed, ledger, now_s)
        for each in changed if isinstance(value, ProposeRevision) else ():
            consumer = self.consumers[self.names[each.name]]
            consumer.file_paths[len(consumer.replaced)] = [x.path for x in value.routes]
        for each in ledger.non_replay_consumers():
            routes = [path for path, number in self._paths.items() if each.route_mask >> number & 1]
            # An empty list would mean all routes.
            self.consumers[each.id].epochs.append((self.last_position, routes or [None]))

    def _define_consumers(self, definitions, ledger, now_s):
        for definition in definitions:
            number = self.names.get(definition.name)
            if number is None:
                self._begin(definition, ledger, now_s)
                continue
            consumer = self.consumers[number]
            consumer.replaced.append((self.last_position, consumer.definition))
            consumer.definition = definition
            consumer.defined.append((now_s, definition))
            if definition.routes != consumer.epochs[-1][1]:
                consumer.epochs.append((self.last_position, definition.routes))
        for consumer in self.current_consumers():
            if consumer.replay_of in self.names:
                of = self.consumers[self.names[consumer.replay_of]].definition
                inherited = inherit_consumer_settings(consumer.definition, of)
                if inherited != consumer.definition:
                    consumer.replaced.append((self.last_position, consumer.definition))
                    consumer.definition = inherited
                    consumer.defined.append((now_s, inherited))

    def _begin(self, definition, ledger, now_s):
        if replay_of(definition)[0] not in {"", *self.names}:
            return
        start = parse_consumer_start_point(definition.from_)
        after = {"now": self.last_position, "position": start.value - 1}.get(start.at, 0)
        after = min(max(after, ledger.compactable_position), self.last_position)
        number = len(self.consumers) + 1
        consumer = self.consumers[number] = ConsumerModel(number, definition, after, now_s)
        consumer.through = min(max(consumer.through or math.inf, after), self.last_position)
        self.names[definition.name] = number
        if consumer.replay_of:
            original = self.consumers[self.names[consumer.replay_of]]
            consumer.paused = original.paused
        for position in self.own(consumer):
            consumer.own += 1
            consumer.backlog_bytes += self.messages[position - 1][1]
        for position in self.erased:
            self._settle_as(consumer, position, "skipped")
        for position in self.rejected:
            self._settle_as(consumer, position, "rejected")

    def _remove_consumer(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        if consumer is None or (value.backlog == "refuse" and consumer.own > len(consumer.results)):
            return
        removed = [consumer, *(x for x in self.current_consumers() if x.replay_of == consumer.name)]
        if ledger.format >= KEPT_REDELIVERIES_SINCE:
            ids, tomorrow_us = {each.id for each in removed}, ledger.log_time_us + 86_400_000_000
            queued = (each for each in self.letters.values() if each.target in ids)
            if value.backlog == "drop":
                queued = [x for x in queued if consumer.replay_of and x.consumer != consumer.id]
            if any(each.created_us + self.max_age_us(each) < tomorrow_us for each in queued):
                return
        for each in removed:
            self._remove(each)

    def max_age_us(self, letter):
        """Return the longest age of a letter's owner and of the consumers that have had its name since."""
        owner = self.consumers[letter.consumer]
        named = [x for x in self.consumers.values() if x.name == (owner.replay_of or owner.name)]
        first = max(each.id for each in named if each.id <= owner.id)
        return max(each.definition.dead.for_us for each in (owner, *named) if each.id >= first)

    def _remove(self, consumer):
        consumer.gone = True
        del self.names[consumer.name]
        for letter in self.letters.values():
            if letter.target == consumer.id:
                letter.state, letter.target = "dead", NO_CONSUMER

    def _current(self, number):
        consumer = self.consumers.get(number)
        return None if consumer is None or consumer.gone else consumer

    # --- Messages ---------------------------------------------------------------------------------

    def _accept(self, value, offsets, ledger, now_s):
        first = self.last_position + 1
        if ledger.last_position == self.last_position:
            return  # it was refused
        paths = {number: path for path, number in self._paths.items()}
        # The sizes are without the fields that a large bulk request shares.
        sizes = _averaged_sizes(value.routes, offsets, map(len, value.messages))
        for route, size, message in zip(value.routes, sizes, value.stored_messages, strict=True):
            self.messages.append((paths[route], size))
            self.bodies.append(b"" if is_tombstone(message) else decode_message(message).body)
        for consumer in self.current_consumers():
            before_bytes = consumer.backlog_bytes
            recipients = [
                position
                for position in range(first, self.last_position + 1)
                if consumer.includes(position, self.messages[position - 1][0])
            ]
            for position in recipients:
                consumer.own += 1
                consumer.backlog_bytes += self.messages[position - 1][1]
            if not recipients:
                continue
            is_skipped = ledger.is_settled(consumer.id, recipients[0])
            self._listener.backlog_grew(consumer, before_bytes, now_s, is_skipped)
            if is_skipped:
                for position in recipients:
                    self._settle_as(consumer, position, "full")

    def _settle_as(self, consumer, position, result):
        """Record a result if the message is pending for the consumer; return whether it was."""
        if position in consumer.results or not 0 < position <= self.last_position:
            return False
        path, size = self.messages[position - 1]
        if not consumer.includes(position, path):
            return False
        consumer.results[position] = result
        consumer.skipped += result in {"skipped", "full"}
        consumer.backlog_bytes -= size
        if result == "skipped":
            self._listener.skipped(consumer, position)
        return True

    def matches_filter(self, consumer, position):
        """Return whether a message passes the consumer's replay filter, if it has one."""
        return consumer.text in self.bodies[position - 1]

    def _settle(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        for first, last in value.ranges if consumer is not None else ():
            for position in range(first, last + 1):
                if position <= self.last_position and not self.matches_filter(consumer, position):
                    self._settle_as(consumer, position, "not meant")
                elif self._settle_as(consumer, position, "delivered"):
                    self._listener.settled(consumer, position)

    def _settle_filtered(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        for first, last in value.ranges if consumer is not None else ():
            for position in range(first, last + 1):
                if self._settle_as(consumer, position, "filtered"):
                    consumer.filtered += 1
                    self._listener.filtered(consumer, position)

    def _skip(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        for position in range(1, value.through + 1) if consumer is not None else ():
            self._settle_as(consumer, position, "skipped")

    def _leave_to_consumer(self, index, value, ledger, now_s):
        replay = self._current(value.consumer)
        if replay is not None:
            original = self.consumers[self.names[replay.replay_of]]
            for position in {*self.own(original)} - original.results.keys():
                if any(first <= position <= last for first, last in value.ranges):
                    self._settle_as(replay, position, "skipped")

    def _erase(self, index, value, ledger, now_s):
        for position in value.positions:
            self.erased.setdefault(position, index)
            for consumer in self.current_consumers():
                self._settle_as(consumer, position, "skipped")
            for letter in [each for each in self.letters.values() if each.position == position]:
                self._remove_letter(letter, "purged")

    def _reject(self, index, value, ledger, now_s):
        api = self._current(value.consumer)
        for position in value.positions if api is not None else ():
            if value.as_letters:
                if self.letter_at(api.id, position) is None:
                    continue
            elif self._settle_as(api, position, "rejected"):
                for consumer in self.current_consumers():
                    self._settle_as(consumer, position, "rejected")
            else:
                continue
            self.rejected.add(position)
            self._listener.rejected(position, index, value.as_letters)

    def _control(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        if consumer is not None:
            for each in self.current_consumers():
                if consumer.name in {each.name, each.replay_of}:
                    each.paused = value.action == "pause"

    def _remember(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        if consumer is not None:
            consumer.remembered = value

    # --- Letters ----------------------------------------------------------------------------------

    def _make_letters(self, index, value, ledger, now_s):
        consumer = self._current(value.consumer)
        for letter_payload in value.letters:
            older = self.letter_at(value.consumer, letter_payload.position)
            if older is not None:
                if letter_payload.state == "parked" or older.target != (
                    value.target or value.consumer
                ):
                    continue
                self._remove_letter(older, "again")
            elif consumer is None or not self._settle_as(
                consumer, letter_payload.position, "letter"
            ):
                continue
            self.last_letter += 1
            letter = Letter(
                self.last_letter, value.consumer, letter_payload, index, ledger.log_time_us
            )
            self.letters[letter.number] = letter
            self._at[value.consumer, letter_payload.position] = letter.number
            self._listener.letter_created(letter, letter_payload, older)

    def _remove_letter(self, letter, result):
        letter.result = result
        del self.letters[letter.number]
        del self._at[letter.consumer, letter.position]
        self._listener.letter_removed(letter)

    def _settle_letters(self, index, value, ledger, now_s):
        for number in value.letters:
            letter = self.letters.get(number)
            if letter is not None and letter.target == value.consumer:
                self._remove_letter(letter, "delivered")

    def _replay(self, index, value, ledger, now_s):
        if self._current(value.consumer) is None:
            return
        for number in value.letters:
            letter = self.letters.get(number)
            if letter is not None:
                self.rejected.discard(letter.position)
            if letter is None or letter.state == "parked":
                continue
            letter.state, letter.target = "replay", value.consumer

    def _purge(self, index, value, ledger, now_s):
        for number in value.letters:
            letter = self.letters.get(number)
            if letter is None:
                continue
            if value.reason == "operator":
                self._remove_letter(letter, "purged")
                continue
            for_us = self.consumers[letter.consumer].definition.dead.for_us
            if letter.state == "dead" and letter.created_us <= ledger.log_time_us - for_us:
                self._remove_letter(letter, "expired")


_HANDLERS = {
    ApplyConfig: ReferenceModel._define,
    ProposeRevision: ReferenceModel._follow_revisions,
    ProposeDetailedRevision: ReferenceModel._follow_revisions,
    RemoveMember: ReferenceModel._follow_revisions,
    RemoveConsumer: ReferenceModel._remove_consumer,
    MarkMessagesDelivered: ReferenceModel._settle,
    MarkMessagesFilteredOut: ReferenceModel._settle_filtered,
    LeavePendingToConsumer: ReferenceModel._leave_to_consumer,
    SkipMessages: ReferenceModel._skip,
    EraseMessages: ReferenceModel._erase,
    RecordConsumerRejections: ReferenceModel._reject,
    PauseOrResumeConsumer: ReferenceModel._control,
    StoreRetryStates: ReferenceModel._remember,
    CreateDeadLetters: ReferenceModel._make_letters,
    RemoveDeliveredDeadLetters: ReferenceModel._settle_letters,
    ReplayDeadLetters: ReferenceModel._replay,
    PurgeDeadLetters: ReferenceModel._purge,
}
