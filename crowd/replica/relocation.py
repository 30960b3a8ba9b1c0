"""Log cleaner: the leader copies old pending messages forward so that the log can be truncated.

`crowd.ledger.relocations` describes the mechanism; this module determines when to use it and builds
the entries. The state of a pass is replicated, so a new leader continues where the last one
stopped.

The ledger counts only the bodies of an `AcceptBulkRequest`, but each copy repeats its headers and
may be thousands of times larger. So the leader first measures the copies in a dry run.

Invariant: no message is copied until all copies up to the checkpoint are known to fit on the disk
and to be worth writing.

Invariant: at most one entry with copies is in flight, and building one reads a limited number of
bytes, so producers and heartbeats are delayed by at most a few milliseconds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec
from twisted.logger import Logger

from crowd.ledger.backlog import BacklogSize
from crowd.ledger.relocations import RELOCATED_MAX
from crowd.model.command import (
    LARGE_BULK_SINCE,
    RELOCATE_BATCH_MAX,
    RELOCATE_SINCE,
    Index,
    RelocateMessages,
    UpgradeLogFormat,
)
from crowd.model.errors import CorruptEntryError
from crowd.model.message import ConsumerId, Position, stored_size_bytes
from crowd.replica.components import RaftEngineInterface

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.replica.message_reader import LogMessageReader
    from crowd.storage.checkpoints import Checkpoint

GARBAGE_FACTOR: Final = 4
"""Relocate only if the log is this many times larger than the messages to copy. A lower factor
would copy the backlog of a consumer that merely lags; a higher one would waste more disk."""

ALWAYS_RELOCATE_BYTES: Final = 16 << 20
"""On a full disk the log stops growing, and followers need more compactions to reach their own
checkpoints. Previously relocated messages up to this total size are then always copied again."""

HEADROOM_BYTES: Final = 128 << 20
"""Free space that must remain after copying, for a new segment and a checkpoint."""

READ_BYTES_MAX: Final = 1 << 20
"""Bytes read from the log for one entry; this also limits its size, except for one large message."""

COPIED_BYTES_MAX: Final = 2 << 20
"""Limits an entry with copies from a large bulk request, each of which repeats its headers."""

QUERIES_PER_CONSUMER_MAX: Final = 4
"""Queries per consumer for one entry. Each scans up to 16,384 positions, in about a millisecond."""

MEASUREMENT_TTL_S: Final = 60.0
"""Seconds for which a measurement may block relocation. Its messages may be delivered meanwhile."""

NAMES_LISTED_MAX: Final = 5
"""Consumers named in a log line or alert, those with the largest backlogs first."""

_SHRINK_BACKLOG: Final = "Fix or resume the consumers, or skip their messages"


class RelocationObstacle(msgspec.Struct, frozen=True):
    """Why pending messages of ``consumers`` keep a much larger log on disk, and the remedy."""

    consumers: str
    why: str
    do: str


class _PendingScan(NamedTuple):
    pending: list[Position]
    last_scanned: Position


@dataclass
class _Measurement:
    """The size of the copies of the messages up to `cursor` that `consumers` needed.

    It began at log index `started_index`, and last led to a step at the monotonic time `used_s`.
    """

    started_index: Index
    consumers: frozenset[ConsumerId]
    used_s: float
    cursor: Position
    size_bytes: int = 0


class _Housekeeper(Protocol):
    is_due: bool


class _Replica(RaftEngineInterface, Protocol):
    @property
    def housekeeper(self) -> _Housekeeper:
        """The caller of `Relocator.next_command`."""


class Relocator:
    """Leader task that relocates old pending messages to the end of the log.

    Otherwise a few of them would prevent compaction of everything after them.
    """

    _log = Logger()

    def __init__(self, replica: _Replica, reader: LogMessageReader) -> None:
        self._replica = replica
        self._ledger = replica.ledger
        self._reader = reader
        self._in_flight_index = 0
        self._obstacle: RelocationObstacle | None = None
        self._measurement: _Measurement | None = None

    @property
    def obstacle(self) -> RelocationObstacle | None:
        """What prevents a relocation that is due. Only the leader knows."""
        return self._obstacle if self._replica.is_leading else None

    def forget_in_flight(self) -> None:
        """Stop waiting for the last proposed message copies: a new leader may never commit them."""
        self._in_flight_index = 0
        self._measurement = None

    def can_free_disk(self, last_position: Position) -> bool:
        """Return whether relocating the pending messages up to a position would free disk space."""
        messages, counted_bytes = self._backlog_behind(last_position)
        return messages <= RELOCATED_MAX and self._may_copy(counted_bytes)

    def next_command(
        self, compaction_target: Checkpoint | None
    ) -> RelocateMessages | UpgradeLogFormat | None:
        """Return the next step towards compacting the log up to a checkpoint, if there is one.

        The command copies pending messages from before the checkpoint to the end of the log, or
        first upgrades to a log format that allows this. The caller must propose it immediately.
        """
        if self._ledger.applied_index < self._in_flight_index:
            return None
        self._expire_measurement(compaction_target)
        step = None if compaction_target is None else self._next_step(compaction_target)
        if not isinstance(step, RelocationObstacle):
            self._obstacle = None
            return step
        if self._obstacle is None or self._obstacle.why != step.why:
            self._log.warn(
                "cannot compact the log past old pending messages of {names}: {why}",
                names=step.consumers, why=step.why,
            )  # fmt: skip
        self._obstacle = step
        return None

    def _next_step(
        self, compaction_target: Checkpoint
    ) -> RelocateMessages | UpgradeLogFormat | RelocationObstacle | None:
        ledger, through = self._ledger, Position(compaction_target.last_position)
        if ledger.relocations.allows_compaction_through(Index(compaction_target.index), through):
            return None
        messages, counted_bytes = self._backlog_behind(through)
        if not self._is_worth_relocating(counted_bytes):
            return None
        if messages > RELOCATED_MAX:
            why = f"more than {RELOCATED_MAX:,} messages are pending, too many to copy to the end of the log"
            return self._build_obstacle(through, why, _SHRINK_BACKLOG)
        try:
            return self._measure_then_copy(compaction_target, BacklogSize(messages, counted_bytes))
        except CorruptEntryError as error:
            self._replica.repairs.on_corrupt_entry(error)
            return None

    def _measure_then_copy(
        self, compaction_target: Checkpoint, backlog: BacklogSize
    ) -> RelocateMessages | UpgradeLogFormat | RelocationObstacle | None:
        ledger, through = self._ledger, Position(compaction_target.last_position)
        is_measured = self._measure_copies(through, backlog.size_bytes)
        size_bytes = self._copies_size_bytes(backlog.size_bytes)
        if not self._is_worth_relocating(size_bytes):
            if not self._replica.backpressure.is_disk_nearly_full:
                return None
            # The backlog looks small, so nothing else would explain the size of the log.
            why = "their copies would be too large, because each repeats the headers of its bulk request"
            return self._build_obstacle(through, why, _SHRINK_BACKLOG)
        if not self._fits_on_disk(size_bytes):
            why = "the leader's disk has no space to copy them to the end of the log"
            return self._build_obstacle(through, why, "Free up disk space, or enlarge the disks")
        if ledger.format < RELOCATE_SINCE:
            return self._upgrade_if_needed(through)
        if self._measurement is not None:
            self._measurement.used_s = self._replica.clock.seconds()
        if not is_measured:
            self._replica.housekeeper.is_due = True
            return self._obstacle  # keeps an alert from flapping while its cause is measured again
        return self._continue_pass(compaction_target, backlog.messages)

    def _measure_copies(self, last_position: Position, counted_bytes: int) -> bool:
        """Measure one more entry of copies, and return whether all up to a position are measured.

        The dry run pauses while the part measured so far already rules out a relocation.
        """
        ledger = self._ledger
        if ledger.format < LARGE_BULK_SINCE:
            return True  # the ledger counts every byte
        measurement = self._measurement = self._measurement or _Measurement(
            started_index=ledger.applied_index,
            consumers=frozenset(ledger.consumers),
            used_s=self._replica.clock.seconds(),
            cursor=Position(0),
        )
        if measurement.cursor < last_position and self._may_copy(counted_bytes):
            command = self._build_command(measurement.cursor, last_position)
            measurement.cursor = command.through
            measurement.size_bytes += stored_size_bytes(command.messages)
        return measurement.cursor >= last_position

    def _expire_measurement(self, compaction_target: Checkpoint | None) -> None:
        """Discard a measurement that may include delivered messages or lack a new consumer's."""
        measurement = self._measurement
        if measurement is None:
            return
        is_unused = self._replica.clock.seconds() - measurement.used_s > MEASUREMENT_TTL_S
        is_of_earlier_pass = (
            compaction_target is not None and compaction_target.index > measurement.started_index
        )
        lagging = {each.id for each in self._consumers_behind(measurement.cursor)}
        if is_unused or is_of_earlier_pass or not lagging <= measurement.consumers:
            self._measurement = None

    def _continue_pass(
        self, compaction_target: Checkpoint, message_count: int
    ) -> RelocateMessages | RelocationObstacle:
        ledger, through = self._ledger, Position(compaction_target.last_position)
        after = self._pass_cursor(compaction_target)
        command = self._build_command(after, through)
        if not ledger.relocations.can_record(
            command.after, command.through, len(command.positions)
        ):
            why = "too many pending messages were already copied to the end of the log"
            return self._build_obstacle(through, why, _SHRINK_BACKLOG)
        if not command.after:
            self._log.info(
                "copying up to {count} pending messages of {names} to the end of the log to free disk space",
                count=message_count, names=self._format_consumers_behind(through),
            )  # fmt: skip
        self._in_flight_index = self._replica.last_proposed_log_index() + 1
        return command

    def _pass_cursor(self, compaction_target: Checkpoint) -> Position:
        """Return the position up to which the current pass has relocated pending messages.

        Returns 0 if a new pass must start for this checkpoint.
        """
        relocations = self._ledger.relocations
        if compaction_target.index >= relocations.started_index:  # its copies would be deleted too
            return Position(0)
        # A new pass drops the records of messages that were delivered since they were copied.
        is_crowded = relocations.count_through(relocations.cursor) > RELOCATED_MAX
        return Position(0) if is_crowded else relocations.cursor

    def _backlog_behind(self, last_position: Position) -> BacklogSize:
        lagging = self._consumers_behind(last_position)
        return BacklogSize(sum(c.backlog for c in lagging), sum(c.backlog_bytes for c in lagging))

    def _copies_size_bytes(self, counted_bytes: int) -> int:
        """Return the size of a backlog's copies: as the ledger counts it, or as measured if more."""
        return max(counted_bytes, self._measurement.size_bytes if self._measurement else 0)

    def _may_copy(self, counted_bytes: int) -> bool:
        size_bytes = self._copies_size_bytes(counted_bytes)
        return self._is_worth_relocating(size_bytes) and self._fits_on_disk(size_bytes)

    def _is_worth_relocating(self, size_bytes: int) -> bool:
        ledger = self._ledger
        was_relocated = (
            ledger.lowest_delivery_watermark < ledger.compactable_position
            and size_bytes <= ALWAYS_RELOCATE_BYTES
        )
        return GARBAGE_FACTOR * size_bytes <= self._log_size_bytes or (
            was_relocated and self._replica.backpressure.is_disk_full
        )

    def _fits_on_disk(self, size_bytes: int) -> bool:
        return size_bytes + HEADROOM_BYTES <= self._replica.backpressure.disk_space.free_bytes

    @property
    def _log_size_bytes(self) -> int:
        return self._ledger.position_index.bytes_after(self._ledger.compactable_position)

    def _upgrade_if_needed(
        self, last_position: Position
    ) -> UpgradeLogFormat | RelocationObstacle | None:
        if (
            not self._replica.backpressure.is_disk_nearly_full
            and self._log_size_bytes < self._replica.limits.format_upgrade_threshold_bytes
        ):
            return None
        if blockers := self._replica.formats.describe_upgrade_blockers(RELOCATE_SINCE):
            why = f"copying them to the end of the log requires log format {RELOCATE_SINCE}, but {blockers}"
            return self._build_obstacle(last_position, why, "Start and upgrade every member")
        self._log.info(
            "raising the log format to {version}, to free the disk space held by pending messages of {names}",
            version=RELOCATE_SINCE, names=self._format_consumers_behind(last_position),
        )  # fmt: skip
        self._in_flight_index = self._replica.last_proposed_log_index() + 1
        return UpgradeLogFormat(RELOCATE_SINCE)

    def _build_command(self, after_position: Position, last_position: Position) -> RelocateMessages:
        """Build a command that copies pending messages in a position range to the log's end."""
        pending, through = self._scan_pending(after_position, last_position)
        entries: dict[Index, tuple[int, Sequence[bytes]]] = {}
        read_bytes = copied_bytes = 0
        times_us: list[int] = []
        messages: list[bytes] = []
        for position in pending:
            run = self._ledger.log_span_containing(position)
            if run.index not in entries:
                if read_bytes >= READ_BYTES_MAX:
                    through = Position(position - 1)
                    break
                entries[run.index] = self._reader.read_timestamp_us_and_messages(run.index)
                read_bytes += stored_size_bytes(entries[run.index][1])
            time_us, stored = entries[run.index]
            message = stored[run.offset + position - run.first]
            copied_bytes += len(message)
            is_large = len(message) > READ_BYTES_MAX  # it gets its own entry
            if messages and (is_large or copied_bytes > COPIED_BYTES_MAX):
                through = Position(position - 1)
                break
            earlier = self._ledger.relocations.get(position)
            times_us.append(time_us if earlier is None else earlier.accepted_us)
            messages.append(message)
        positions = tuple(pending[: len(messages)])
        return RelocateMessages(
            after_position, through, positions, tuple(times_us), tuple(messages)
        )

    def _scan_pending(self, after_position: Position, last_position: Position) -> _PendingScan:
        """Find messages in a position range that a consumer still needs, up to one entry's worth."""
        found: set[Position] = set()
        through = last_position
        for consumer in self._ledger.consumers.values():
            cursor, count = max(after_position, consumer.watermark), 0
            for _ in range(QUERIES_PER_CONSUMER_MAX):
                if cursor >= through or count >= RELOCATE_BATCH_MAX:
                    break
                more = self._ledger.pending_positions(consumer.id, cursor, RELOCATE_BATCH_MAX)
                found.update(more)
                cursor, count = more[-1] if more else through, count + len(more)
            through = min(through, cursor)
        positions = sorted(position for position in found if position <= through)
        if len(positions) > RELOCATE_BATCH_MAX:
            through = Position(positions[RELOCATE_BATCH_MAX] - 1)
        return _PendingScan(positions[:RELOCATE_BATCH_MAX], through)

    def _build_obstacle(self, last_position: Position, why: str, do: str) -> RelocationObstacle:
        return RelocationObstacle(self._format_consumers_behind(last_position), why, do)

    def _format_consumers_behind(self, last_position: Position) -> str:
        lagging = sorted(self._consumers_behind(last_position), key=lambda each: -each.backlog)
        names = ", ".join(each.definition.name for each in lagging[:NAMES_LISTED_MAX])
        unlisted = len(lagging) - NAMES_LISTED_MAX
        return f"{names} and {unlisted:,} more" if unlisted > 0 else names

    def _consumers_behind(self, last_position: Position) -> list[Consumer]:
        return [each for each in self._ledger.consumers.values() if each.watermark < last_position]
