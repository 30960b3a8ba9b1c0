"""Replicated dead-letter queue: messages copied out of the log and out of a consumer's backlog.

It holds each dead letter's state and metadata; the payloads are in each node's payload store.
Parked and replaying messages are kept here too, and count as dead letters. State transitions:

    dead -> replay -> (delivered)        an operator redelivers it, to any consumer
    parked -> (delivered)                still retried, but would have blocked compaction
    parked, replay -> dead               delivery was given up; it gets a new number
    dead, parked, replay -> (purged)     an operator deleted it, or it expired while dead
    unconfirmed -> replay, (purged)      as for dead

An *unconfirmed* message counts as delivered, but only because a redirect suggested so. Its copy is
kept for the operator. In the log and in snapshots it is dead with `UNCONFIRMED_REASON`, so every
release stores, erases and replays it, and earlier ones list it as a dead letter.

States are stored apart from the records, as range sets of numbers. Replaying all dead letters, or
removing a consumer with many parked messages, therefore touches only a few ranges.

A dead letter is *blank* on a node that applied its entry with a tombstone for the payload. Normally
a later `EraseMessages` purges it. Releases 0.2 and 0.3 also blanked dead letters that were not
erased, and those stay. A tombstone is never stored or delivered. If it replaces an intact dead
letter, as when such a release replays one, the intact payload is retained under its old number.
This is tracked only in memory: no checkpoint is taken meanwhile, so a restart finds it again.

Invariant: numbers are never reused and ascend with log time. Every number is in exactly one set.
There is at most one dead letter per consumer and position, and that position is settled.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import chain, islice, takewhile
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.ledger.dead_letter_records import DeadLetterNumber, DeadLetterRecord, DeadLetterRecords
from crowd.ledger.ranges import RangeSet
from crowd.ledger.redirect_index import RedirectIndex
from crowd.ledger.snapshot_header import SnapshotFields, decode_ranges, require_consistent_snapshot
from crowd.model.message import ConsumerId, Position
from crowd.model.redirect_location import LABELED_STATUSES
from crowd.model.tombstone import is_tombstone

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.snapshot_header import SnapshotHeader
    from crowd.model.command import CreateDeadLetters, DeadLetterPayload

type State = Literal["dead", "parked", "replay", "unconfirmed"]

NO_CONSUMER: Final = ConsumerId(0)
"""The ``target`` of a dead letter that is not being delivered."""

_DEAD: Final[tuple[State, ConsumerId]] = "dead", NO_CONSUMER
_UNCONFIRMED: Final[tuple[State, ConsumerId]] = "unconfirmed", NO_CONSUMER


class DeadLetterEntry(DeadLetterRecord, frozen=True):
    """A dead letter's metadata, with its current state and the consumer to deliver it to."""

    state: State
    target: ConsumerId


type PayloadChanges = tuple[list[tuple[int, bytes]], list[int]]
"""The added (dead-letter number, message bytes) pairs, and the removed numbers."""

type ExpiryCheck = Callable[[DeadLetterEntry], bool]
"""Function that returns whether a dead letter is older than its consumer's retention period."""


class DeadLetterCounters(msgspec.Struct):
    """Cumulative counts of one consumer's messages that entered and left the dead-letter queue.

    A message enters as ``dead`` if delivery was given up, or as ``parked`` if it is still retried
    but would block log compaction. ``failed_again`` counts queued messages that were then given up.
    """

    dead: int = 0
    parked: int = 0
    failed_again: int = 0
    delivered: int = 0
    purged: int = 0
    expired: int = 0

    @property
    def queued_message_count(self) -> int:
        """Number of messages now in the dead-letter queue, in any state."""
        return self.dead + self.parked - self.delivered - self.purged - self.expired


class _ConsumerDeadLetters:
    """In-memory indexes and counters for one consumer's dead letters."""

    __slots__ = (
        "counters", "largest_copy", "number_by_position", "numbers_by_state", "redirects",
        "size_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.number_by_position: dict[Position, int] = {}
        self.numbers_by_state: dict[tuple[State, ConsumerId], RangeSet] = {}
        """Dead-letter numbers by state and by the consumer to deliver them to."""
        self.size_bytes = 0
        self.counters = DeadLetterCounters()
        self.redirects = RedirectIndex()
        self.largest_copy: DeadLetterRecord | None = None
        """The largest unconfirmed message since the previous largest left. Not replicated."""

    def state_and_delivery_target(self, number: DeadLetterNumber) -> tuple[State, ConsumerId]:
        for key, numbers in self.numbers_by_state.items():
            if number in numbers:
                return key
        raise AssertionError(f"dead letter {number} has no state")

    def add_to_state_index(
        self, number: DeadLetterNumber, state: State, deliver_to: ConsumerId
    ) -> None:
        """Index a dead letter under `state`, and under the consumer to deliver it to, if any.

        It must be new, or have been removed from the index.
        """
        self.numbers_by_state.setdefault((state, deliver_to), RangeSet()).add(number, number)

    def remove_from_state_index(self, entry: DeadLetterEntry) -> None:
        self._discard(entry.number, (entry.state, entry.target))
        if self.redirects.is_used:
            self.redirects.discard(entry)
        if self.largest_copy is not None and self.largest_copy.number == entry.number:
            self.largest_copy = None

    def _discard(self, number: DeadLetterNumber, key: tuple[State, ConsumerId]) -> None:
        numbers = self.numbers_by_state[key]
        numbers.discard(number, number)
        if not numbers:
            del self.numbers_by_state[key]

    def classify_dead(self, record: DeadLetterRecord) -> None:
        """Index a record that has become dead by its redirect, and make it unconfirmed if it is."""
        self.redirects.add(record)
        if record.is_unconfirmed:
            self._discard(record.number, _DEAD)
            self.add_to_state_index(record.number, *_UNCONFIRMED)
            if self.largest_copy is None or record.size > self.largest_copy.size:
                self.largest_copy = record

    def restore_redirect(self, record: DeadLetterRecord) -> None:
        if record.number in self.numbers_by_state.get(_DEAD, ()):
            self.classify_dead(record)
        else:
            self.redirects.is_used = True  # it returns to the index if its replay is cancelled

    def stored_states(self) -> dict[tuple[State, ConsumerId], RangeSet]:
        """Return `numbers_by_state` as snapshots have it, where unconfirmed messages are dead."""
        states = dict(self.numbers_by_state)
        if (unconfirmed := states.pop(_UNCONFIRMED, None)) is not None:
            merged = unconfirmed.copy()
            merged.union_update(states.get(_DEAD, RangeSet()))
            states[_DEAD] = merged
        return states


_NO_DEAD_LETTERS: Final = _ConsumerDeadLetters()  # never modified


class DeadLetterTable(Mapping[int, DeadLetterEntry]):
    """All dead letters by number, in ascending order. Only the ledger may modify them."""

    def __init__(self) -> None:
        self.last = 0
        self._records = DeadLetterRecords()
        self._by_consumer: dict[ConsumerId, _ConsumerDeadLetters] = {}
        # Not replicated: changes that the payload store has not collected yet.
        self._added: list[tuple[int, bytes]] = []
        self._removed: list[int] = []
        # Not replicated: each blank dead letter, with the intact one that it replaced, if any.
        self._blank: dict[int, DeadLetterRecord | None] = {}
        self._retained: set[int] = set()  # the numbers of those intact ones

    # --- Changes ----------------------------------------------------------------------------------

    def add_dead_letters(
        self, command: CreateDeadLetters, consumer: Consumer | None, log_time_us: int
    ) -> None:
        """Move the messages in `command` from a consumer's backlog to the dead-letter queue.

        - A pending message becomes a new dead letter.
        - A dead letter that was being redelivered to the command's ``target`` has failed again: it
          becomes dead, with a new number. Only this applies if `consumer` is None (removed).
        - Other messages, and those that exceed the limits, are ignored.
        """
        if consumer is None and command.consumer not in self._by_consumer:
            return
        table = self._by_consumer.setdefault(command.consumer, _ConsumerDeadLetters())
        target = command.target or command.consumer
        created: list[tuple[DeadLetterPayload, DeadLetterRecord]] = []
        replaced: list[int] = []
        detail_bytes = 0
        for payload in command.letters:
            detail_bytes += len(payload.detail.encode())
            if not self._records.has_capacity(len(created) + 1, detail_bytes):
                break
            older = table.number_by_position.get(payload.position)
            if older is None:
                if consumer is None or consumer.is_settled(payload.position):
                    continue
            elif payload.state == "parked" or table.state_and_delivery_target(older)[1] != target:
                continue
            else:
                replaced.append(older)
            self.last += 1
            record = _build_dead_letter_record(self.last, command.consumer, payload, log_time_us)
            created.append((payload, record))
        blank = {
            record.number: self.intact_record(table.number_by_position.get(record.position, 0))
            for payload, record in created
            if is_tombstone(payload.message)
        }
        self._remove_entries(self._existing_entries(sorted(replaced)))
        self._track_blank_dead_letters(blank)
        table.counters.dead -= len(replaced)
        table.counters.failed_again += len(replaced)
        self._records.add([record for _, record in created])
        positions = RangeSet()
        for payload, record in created:
            positions.add(record.position, record.position)
            table.number_by_position[record.position] = record.number
            table.size_bytes += record.size
            if payload.state == "dead":
                table.counters.dead += 1
                table.add_to_state_index(record.number, "dead", NO_CONSUMER)
                table.classify_dead(record)
            else:
                table.counters.parked += 1
                table.add_to_state_index(record.number, "parked", record.consumer)
            if record.number not in blank:
                self._added.append((record.number, payload.message))
        if consumer is not None:
            consumer.settle(positions)

    def _track_blank_dead_letters(self, blank: Mapping[int, DeadLetterRecord | None]) -> None:
        """Record new blank dead letters, and cancel the deletion of the payloads they replace."""
        self._blank.update(blank)
        self._retained.update(record.number for record in blank.values() if record is not None)
        self._removed = [number for number in self._removed if number not in self._retained]

    def _remove_entries(self, entries: Iterable[DeadLetterEntry]) -> list[DeadLetterEntry]:
        """Remove dead letters, given in ascending order, and return them."""
        removed = list(entries)
        for entry in removed:
            table = self._by_consumer[entry.consumer]
            table.remove_from_state_index(entry)
            table.size_bytes -= entry.size
            del table.number_by_position[entry.position]
            if (intact := self._blank.pop(entry.number, None)) is not None:
                self._retained.remove(intact.number)
                self._removed.append(intact.number)
        numbers = [entry.number for entry in removed]
        self._records.remove(numbers)
        self._removed.extend(numbers)
        return removed

    def remove_delivered(
        self, recipient: ConsumerId, numbers: Iterable[DeadLetterNumber]
    ) -> list[DeadLetterEntry]:
        """Remove the dead letters in `numbers` that were queued for, and delivered to, `recipient`.

        One that was redirected to another consumer in the meantime stays. If it was then redirected
        back it is removed, because its current recipient has received it. Returns those removed.
        """
        delivered = (each for each in self._existing_entries(numbers) if each.target == recipient)
        removed = self._remove_entries(delivered)
        for entry in removed:
            self._by_consumer[entry.consumer].counters.delivered += 1
        return removed

    def queue_for_replay(self, deliver_to: ConsumerId, numbers: Iterable[DeadLetterNumber]) -> None:
        """Queue dead letters for redelivery to `deliver_to`, unless their retries never stopped."""
        for entry in self._existing_entries(numbers):
            if entry.state != "parked":
                table = self._by_consumer[entry.consumer]
                table.remove_from_state_index(entry)
                table.add_to_state_index(entry.number, "replay", deliver_to)

    def purge(self, numbers: Iterable[DeadLetterNumber]) -> list[DeadLetterEntry]:
        removed = self._remove_entries(self._existing_entries(numbers))
        for entry in removed:
            self._by_consumer[entry.consumer].counters.purged += 1
        return removed

    def release_unconfirmed(self, numbers: Iterable[DeadLetterNumber], is_due: ExpiryCheck) -> None:
        """Delete the unconfirmed messages in `numbers` that are due. They remain delivered."""
        entries = (each for each in self._existing_entries(numbers) if each.state == "unconfirmed")
        for entry in self._remove_entries(filter(is_due, entries)):
            self._by_consumer[entry.consumer].counters.dead -= 1

    def purge_by_position(self, positions: Iterable[Position]) -> list[DeadLetterEntry]:
        found = {
            table.number_by_position[position]
            for position in positions
            for table in self._by_consumer.values()
            if position in table.number_by_position
        }
        return self.purge(sorted(found))

    def remove_expired(
        self, numbers: Iterable[DeadLetterNumber], is_expired: ExpiryCheck
    ) -> list[DeadLetterEntry]:
        """Delete and return the entries in `numbers` that are dead and past their retention period."""
        dead = (each for each in self._existing_entries(numbers) if each.target == NO_CONSUMER)
        removed = self._remove_entries(filter(is_expired, dead))
        for entry in removed:
            self._by_consumer[entry.consumer].counters.expired += 1
        return removed

    def on_consumer_removed(self, consumer: ConsumerId) -> None:
        """Stop delivering dead letters to a removed consumer, by changing their state to dead."""
        for table in self._by_consumer.values():
            for key in [key for key in table.numbers_by_state if key[1] == consumer]:
                numbers = table.numbers_by_state.pop(key)
                table.numbers_by_state.setdefault(_DEAD, RangeSet()).union_update(numbers)
                if table.redirects.is_used and key[0] == "replay":
                    for entry in self._existing_entries(numbers.values_after(0, len(self))):
                        table.classify_dead(entry)

    def drop_consumer_counters(self, consumer: ConsumerId) -> None:
        table = self._by_consumer.pop(consumer, None)
        assert table is None or not table.number_by_position

    # --- Queries ----------------------------------------------------------------------------------

    def __len__(self) -> int:
        return self._records.count

    def __iter__(self) -> Iterator[int]:
        return self._records.numbers()

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and number in self._records

    def __getitem__(self, number: DeadLetterNumber) -> DeadLetterEntry:
        """Return the dead letter with this number, or raise KeyError. Takes about 10 µs."""
        record = self._records.get(number)
        if record is None:
            raise KeyError(number)
        status = self._by_consumer[record.consumer].state_and_delivery_target(number)
        return DeadLetterEntry(*msgspec.structs.astuple(record) + status)

    def intact_record(self, number: DeadLetterNumber) -> DeadLetterRecord | None:
        """Return the record whose number and hash identify a dead letter's real payload.

        Returns None if the dead letter does not exist, or is blank and replaced no intact one.
        """
        return self._blank[number] if number in self._blank else self._records.get(number)

    def needs_payload(self, number: DeadLetterNumber) -> bool:
        """Return whether the payload store must keep what it has under this number."""
        return number in self._records or number in self._retained

    def is_blank(self, number: DeadLetterNumber) -> bool:
        return number in self._blank

    def blank_numbers(self, limit: int) -> tuple[DeadLetterNumber, ...]:
        return tuple(islice(self._blank, limit))

    @property
    def blank_count(self) -> int:
        return len(self._blank)

    @property
    def lost_payload_count(self) -> int:
        """The number of blank dead letters for which this node retains no intact payload."""
        return len(self._blank) - len(self._retained)

    def has_capacity(self, count: int, error_text_bytes: int) -> bool:
        """Return whether `count` more dead letters with `error_text_bytes` of error text would fit.

        The limits are cluster-wide. A message that does not fit stays pending.
        """
        return self._records.has_capacity(count, error_text_bytes)

    def numbers_after(self, number: DeadLetterNumber, limit: int) -> list[DeadLetterNumber]:
        """Return up to `limit` ascending dead-letter numbers above `number`, of any consumer."""
        return self._records.numbers_after(number, limit)

    def find_dead_letter_number(self, consumer: ConsumerId, position: Position) -> int | None:
        """Return the dead-letter number of a consumer's message, or None if it has none."""
        return self._by_consumer.get(consumer, _NO_DEAD_LETTERS).number_by_position.get(position)

    def has_message_of_any_consumer(self, position: Position) -> bool:
        """Return whether a message is a dead letter of any consumer, even of a removed one."""
        return any(position in table.number_by_position for table in self._by_consumer.values())

    def recipients_of(self, position: Position) -> set[ConsumerId]:
        """Return the consumers for which a message is parked, or queued for a replay."""
        numbers = (each.number_by_position.get(position) for each in self._by_consumer.values())
        return {self[each].target for each in numbers if each} - {NO_CONSUMER}

    def has_message(self, consumer: ConsumerId, position: Position) -> bool:
        return self.find_dead_letter_number(consumer, position) is not None

    def has_undelivered(self, consumer: ConsumerId, position: Position) -> bool:
        """Like `has_message`, but false for an unconfirmed message."""
        table = self._by_consumer.get(consumer, _NO_DEAD_LETTERS)
        number = table.number_by_position.get(position)
        return number is not None and number not in table.numbers_by_state.get(_UNCONFIRMED, ())

    def redirects(self, consumer: ConsumerId) -> RedirectIndex:
        return self._by_consumer.get(consumer, _NO_DEAD_LETTERS).redirects

    def consumers_with_unconfirmed(self) -> list[ConsumerId]:
        """Return the current and removed consumers that have unconfirmed messages."""
        tables = self._by_consumer.items()
        return [consumer for consumer, table in tables if table.redirects.unconfirmed_count]

    def oversized_copy(self, consumer: ConsumerId, max_bytes: int) -> DeadLetterRecord | None:
        """Return the unconfirmed message that takes over half of a queue of `max_bytes`, if any."""
        largest = self._by_consumer.get(consumer, _NO_DEAD_LETTERS).largest_copy
        return largest if largest is not None and largest.size > max_bytes // 2 else None

    def excess_copy_bytes(self, consumer: ConsumerId, max_bytes: int) -> int:
        """Return by how much unconfirmed messages exceed their half of the queue. An oversized one is exempt."""
        oversized = self.oversized_copy(consumer, max_bytes)
        allowed = max_bytes // 2 + (oversized.size if oversized else 0)
        return self.redirects(consumer).unconfirmed_bytes - allowed

    def unconfirmed_numbers(self, consumer: ConsumerId, limit: int) -> list[DeadLetterNumber]:
        states = self._by_consumer.get(consumer, _NO_DEAD_LETTERS).numbers_by_state
        return states.get(_UNCONFIRMED, RangeSet()).values_after(0, limit)

    def unconfirmed_to_evict(self, consumer: ConsumerId, limit: int) -> list[DeadLetterNumber]:
        """Return up to `limit` unconfirmed messages, in the order in which to delete them."""
        table = self._by_consumer[consumer]
        surplus = table.redirects.surplus_numbers(limit)
        oldest = self.unconfirmed_numbers(consumer, limit)
        return list(dict.fromkeys(surplus + oldest))[:limit]

    def dead_letters_to_redeliver(
        self, recipient: ConsumerId, after_number: int, limit: int
    ) -> list[DeadLetterNumber]:
        """Return up to `limit` ascending numbers of dead letters to be delivered to `recipient`."""
        found: list[int] = []
        for table in self._by_consumer.values():
            for (_, target_id), numbers in table.numbers_by_state.items():
                if target_id == recipient:
                    found.extend(numbers.values_after(after_number, limit))
        return sorted(found)[:limit]

    def oldest_entries(self, recipient: ConsumerId) -> Iterator[DeadLetterEntry]:
        """Yield the oldest entry that is queued for `recipient`, for each owner and state.

        `NO_CONSUMER` selects the dead and unconfirmed entries.
        """
        for table in self._by_consumer.values():
            for (_, target_id), numbers in table.numbers_by_state.items():
                if target_id == recipient:
                    yield from self._existing_entries(numbers.values_after(0, 1))

    def dead_letter_numbers_of(
        self, consumer: ConsumerId, after: int, limit: int
    ) -> list[DeadLetterNumber]:
        """Return up to `limit` ascending numbers of a consumer's dead letters, unless unconfirmed."""
        states = self._by_consumer.get(consumer, _NO_DEAD_LETTERS).numbers_by_state
        sets = (numbers for key, numbers in states.items() if key != _UNCONFIRMED)
        return sorted(chain.from_iterable(each.values_after(after, limit) for each in sets))[:limit]

    def numbers_sorted_by_position(
        self, consumers: Collection[ConsumerId]
    ) -> list[DeadLetterNumber]:
        """Sort these consumers' dead-letter numbers by message position. Takes up to 10 ms."""
        tables = (self._by_consumer.get(consumer, _NO_DEAD_LETTERS) for consumer in consumers)
        items = chain.from_iterable(table.number_by_position.items() for table in tables)
        return [number for _, number in sorted(items)]

    def expired_dead_letter_numbers(
        self, is_expired: ExpiryCheck, limit: int
    ) -> list[DeadLetterNumber]:
        found: list[int] = []
        for table in self._by_consumer.values():
            for dead in filter(None, map(table.numbers_by_state.get, (_DEAD, _UNCONFIRMED))):
                # Numbers ascend with creation time, so stop at the first unexpired entry.
                entries = self._existing_entries(dead.values_after(0, limit))
                found.extend(entry.number for entry in takewhile(is_expired, entries))
        return sorted(found)[:limit]

    def stored_bytes(self, consumer: ConsumerId) -> int:
        """Return the total payload size of a consumer's dead letters, in any state."""
        return self._by_consumer.get(consumer, _NO_DEAD_LETTERS).size_bytes

    def consumer_counters(self, consumer: ConsumerId) -> DeadLetterCounters:
        """Return a copy of the dead-letter counters of a current or removed consumer."""
        return msgspec.structs.replace(self._by_consumer.get(consumer, _NO_DEAD_LETTERS).counters)

    def newest_dead(self, consumer: ConsumerId) -> DeadLetterEntry | None:
        """Return a consumer's newest dead letter that is neither parked nor being replayed."""
        table = self._by_consumer.get(consumer, _NO_DEAD_LETTERS)
        numbers = table.numbers_by_state.get(("dead", NO_CONSUMER))
        number = None if numbers is None else numbers.end_of_last_range_below(self.last + 1)
        return None if number is None else self[number]

    @property
    def has_queued_replay(self) -> bool:
        groups = (x for each in self._by_consumer.values() for x in each.numbers_by_state.items())
        return any(state == "replay" and numbers for (state, _), numbers in groups)

    def count_pending_by_recipient(self) -> Counter[ConsumerId]:
        """Count the parked messages and the replayed dead letters."""
        counts: Counter[ConsumerId] = Counter()
        for table in self._by_consumer.values():
            for (state, recipient), numbers in table.numbers_by_state.items():
                if state in {"parked", "replay"}:
                    counts[recipient] += numbers.value_count()
        return counts

    def count_replays_to(self, recipient: ConsumerId) -> int:
        queued = (x.numbers_by_state.get(("replay", recipient)) for x in self._by_consumer.values())
        return sum(each.value_count() for each in queued if each)

    def counts_by_state(self, consumer: ConsumerId) -> dict[State, int]:
        counts: dict[State, int] = {"dead": 0, "parked": 0, "replay": 0}
        table = self._by_consumer.get(consumer, _NO_DEAD_LETTERS)
        for (state, _), numbers in table.numbers_by_state.items():
            if state != "unconfirmed":  # these are delivered; `redirects` counts them
                counts[state] += numbers.value_count()
        return counts

    def pop_added_and_removed_payloads(self) -> PayloadChanges:
        """Return and clear the changes that this node's payload store has yet to make.

        A number in both lists was added and then removed. The lists are not replicated and are
        empty after a restore, so the payload store must then reconcile with this table. Call this
        after every entry, which limits the buffered payloads to those of one entry.
        """
        changes = self._added, self._removed
        self._added, self._removed = [], []
        return changes

    def _existing_entries(self, numbers: Iterable[DeadLetterNumber]) -> Iterator[DeadLetterEntry]:
        return filter(None, map(self.get, numbers))

    # --- Snapshots --------------------------------------------------------------------------------

    def snapshot_sections(self) -> list[bytes]:
        return self._records.snapshot_sections()

    def snapshot_state(self) -> SnapshotFields:
        """Return the dead-letter queue as CBOR values, with a hash in place of its records."""
        tables = sorted(self._by_consumer.items())
        return [
            self.last,
            len(self._records.snapshot_sections()),
            self._records.digest(),
            [
                [consumer, *msgspec.structs.astuple(one.counters)]
                for consumer, one in tables
                if one.counters != DeadLetterCounters()
            ],
            [
                [consumer, state, target, numbers.to_bytes()]
                for consumer, one in tables
                for (state, target), numbers in sorted(one.stored_states().items())
            ],
        ]

    def restore(
        self, header: SnapshotHeader, sections: Sequence[bytes],
        consumers: Mapping[ConsumerId, Consumer], removed: Iterable[ConsumerId],
    ) -> None:  # fmt: skip
        """Load the dead letters from a snapshot. The caller verifies the records' hash."""
        self.last = header.dead_letters.last
        known = {*consumers, *removed}
        for consumer, *counters in header.dead_letters.counters:
            require_consistent_snapshot(consumer in known, part="dead-letter counters")
            self._by_consumer[consumer] = _ConsumerDeadLetters()
            self._by_consumer[consumer].counters = DeadLetterCounters(*counters)
        for consumer, state, target, ranges in header.dead_letters.sets:
            require_consistent_snapshot(
                consumer in self._by_consumer,
                (target == NO_CONSUMER) if state == "dead" else target in consumers,
                bool(ranges),
                state != "parked" or target == consumer,
                part="dead-letter states",
            )
            self._by_consumer[consumer].numbers_by_state[state, target] = decode_ranges(
                ranges, "dead letters"
            )
        before_us = 0
        for record in self._records.restore(sections):
            owner = consumers.get(record.consumer)
            require_consistent_snapshot(
                record.consumer in self._by_consumer,
                before_us <= record.created_us <= header.applied.log_time_us,
                record.number <= self.last,
                record.position <= header.accepted.last_position,
                owner is None or owner.is_own_settled(record.position),
                part="dead letters",
            )
            table = self._by_consumer[record.consumer]
            before_us = record.created_us
            require_consistent_snapshot(
                record.position not in table.number_by_position, part="dead-letter positions"
            )
            table.number_by_position[record.position] = record.number
            table.size_bytes += record.size
            require_consistent_snapshot(
                sum(record.number in numbers for numbers in table.numbers_by_state.values()) == 1,
                part="dead-letter states",
            )
            if record.status in LABELED_STATUSES:
                table.restore_redirect(record)
        for table in self._by_consumer.values():
            count = sum(numbers.value_count() for numbers in table.numbers_by_state.values())
            require_consistent_snapshot(
                count == len(table.number_by_position) == table.counters.queued_message_count,
                part="dead letters",
            )


def _build_dead_letter_record(
    number: int, consumer: ConsumerId, payload: DeadLetterPayload, log_time_us: int
) -> DeadLetterRecord:
    return DeadLetterRecord(
        number, consumer, payload.position, payload.reason, payload.status, payload.detail,
        payload.attempts, payload.first_us, payload.last_us, log_time_us, len(payload.message),
        hashlib.sha256(payload.message).digest(),
    )  # fmt: skip
