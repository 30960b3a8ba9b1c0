"""The commands with which a restored or recovered cluster completes an unfinished log.

A log can end before the entries that its content relies on (``crowd.storage.repair.audit``). The
new cluster starts with commands that take their place. They are ordinary commands of log format 3,
so every member computes the same ledger from them. A complete log needs none.

Invariant: after them, every pending message and dead letter is readable, the log is compactable up
to the base checkpoint, and the ledger's digest can be compared, without which no checkpoint is
taken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.replays import is_replay_search_text_erased
from crowd.ledger.position_index import LogLocation
from crowd.model.command import (
    DEAD_LETTER_BATCH_MAX,
    ERASE_BATCH_MAX,
    RANGES_MAX,
    RELOCATE_BATCH_MAX,
    RELOCATE_SINCE,
    AcceptMessages,
    AllowCompaction,
    EraseMessages,
    Index,
    MarkMessagesDelivered,
    PurgeDeadLetters,
    RelocateMessages,
    RemoveConsumer,
    SkipMessages,
    UpgradeLogFormat,
)
from crowd.model.message import Position
from crowd.storage.repair.offline_node import decode_log_entry

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.ranges import RangeSet
    from crowd.model.command import Command
    from crowd.storage.repair.audit import Audit
    from crowd.storage.repair.offline_node import OfflineNode


COPY_BYTES_MAX: Final = 1 << 20
"""Size of the messages in one entry of copies. A larger message gets its own entry."""


def plan_first_commands(node: OfflineNode, ledger: Ledger, audit: Audit) -> Iterator[Command]:
    """Yield the commands to append after the entries that produced `ledger`."""
    for letters in _in_batches(audit.letters, DEAD_LETTER_BATCH_MAX):
        yield PurgeDeadLetters("operator", letters)
    yield from _drop_lost_messages(ledger, audit)
    for consumer in ledger.consumers.values():
        if consumer.is_filtered and is_replay_search_text_erased(consumer.definition):
            yield RemoveConsumer(consumer.id, "drop")  # the replay had ended
    base = node.base
    if base is not None and ledger.compactable_index < base.index:
        if audit.to_relocate:
            yield UpgradeLogFormat(RELOCATE_SINCE)
            yield from _relocate(node, ledger, audit, Position(base.last_position))
        yield AllowCompaction(Index(base.index))


def _drop_lost_messages(ledger: Ledger, audit: Audit) -> Iterator[Command]:
    """Yield commands that count the unreadable messages as skipped, and finish their erasure."""
    erased = set() if ledger.can_compare_state_digest else set(audit.unneeded)
    last_resort: list[Command] = []
    for consumer, lost in audit.messages.items():
        if through := _last_position_of_lost_prefix(ledger.consumers[consumer], lost):
            yield SkipMessages(consumer, Position(through))
        # A skip would also drop the readable messages before these. Erasure names single messages,
        # but the ledger records a limited number of erasures and ignores any more.
        ranges = [(Position(first), Position(last)) for first, last in lost if last > through]
        erased.update(Position(p) for first, last in ranges for p in range(first, last + 1))
        last_resort += (MarkMessagesDelivered(consumer, r) for r in _in_batches(ranges, RANGES_MAX))
    yield from map(EraseMessages, _in_batches(sorted(erased), ERASE_BATCH_MAX))
    yield from last_resort


def _last_position_of_lost_prefix(consumer: Consumer, lost: RangeSet) -> int:
    """Return the last `lost` message before the consumer's first readable one, or 0."""
    through = 0
    for first, last in lost:
        if consumer.pending_positions(Position(through), 1) != [first]:
            break
        through = last
    return through


def _relocate(
    node: OfflineNode, ledger: Ledger, audit: Audit, through: Position
) -> Iterator[RelocateMessages]:
    """Yield a whole relocation pass over the readable messages up to position `through`."""
    after, size_bytes = Position(0), 0
    positions: list[Position] = []
    times_us: list[int] = []
    messages: list[bytes] = []
    entry_index, entry_us = 0, 0
    entry_messages: Sequence[bytes] = ()
    for position, source in sorted(audit.to_relocate.items()):
        if isinstance(source, LogLocation):
            if source.index != entry_index:
                entry_us, command = decode_log_entry(node.journal.entry(source.index)[0])
                assert isinstance(command, AcceptMessages | RelocateMessages)
                entry_index, entry_messages = source.index, command.stored_messages
            time_us, message = entry_us, entry_messages[source.offset]
        else:
            time_us, message = ledger.dead_letters[source].first_us, _read_letter(node, source)
        if positions and (
            len(positions) == RELOCATE_BATCH_MAX or size_bytes + len(message) > COPY_BYTES_MAX
        ):
            yield RelocateMessages(
                after, positions[-1], tuple(positions), tuple(times_us), tuple(messages)
            )
            after, size_bytes, positions, times_us, messages = positions[-1], 0, [], [], []
        earlier = ledger.relocations.get(position)
        positions.append(position)
        times_us.append(time_us if earlier is None else earlier.accepted_us)
        messages.append(message)
        size_bytes += len(message)
    yield RelocateMessages(after, through, tuple(positions), tuple(times_us), tuple(messages))


def _read_letter(node: OfflineNode, number: int) -> bytes:
    payload = node.read_dead_letter(number)
    assert payload is not None, "the audit has read it"
    return payload


def _in_batches[T](values: Sequence[T], size: int) -> Iterator[tuple[T, ...]]:
    return (tuple(values[start : start + size]) for start in range(0, len(values), size))
