"""Background rewriting of the log to remove the content of erased messages. Reactor thread only.

A message's bytes can be in its own entry, in the entry that dead-lettered it, and in duplicates: a
re-proposed batch, or a request repeated with the same idempotency key. Duplicates have no position
and are never read. All of them are overwritten, whichever message they duplicate, because the
original's entry may be compacted and its key forgotten.

Copies can be anywhere between the message's entry and the `EraseMessages` entry, so one pass reads
that entire range in chunks. The ledger itself tracks copies that arrive later. No checkpoint covers
an erasure until its pass is complete, so a node that stops midway repeats it. A pass also erases
the search text of every finished replay whose definition it reads.

If the position index has forgotten a message's entry, the pass blanks all accepted messages that
the index has forgotten. Those are compactable, so no consumer reads them there.

Invariant: a dead letter's payload is blanked only if its message is erased, or the ledger has ignored
it. A dead letter outlives the compaction of its entry, and a node that applies the entry takes the
payload from it.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.config.replays import erase_replay_search_text
from crowd.model.command import (
    AcceptMessages,
    ApplyConfig,
    CreateDeadLetters,
    IdempotentOperatorCommand,
    Index,
    RelocateMessages,
    decode_logged_command,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptEntryError, MalformedError
from crowd.model.tombstone import (
    erase_messages,
    erase_payloads_in_command,
    erase_unused_shared_fields,
    is_tombstone,
)
from crowd.raft.interfaces import REGULAR

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.ledger import Ledger
    from crowd.ledger.erasures import ErasureTask
    from crowd.model.clock import Clock, Timer
    from crowd.storage.journal import Journal
    from crowd.storage.journal.format import Entry

CHUNK_BYTES: Final = 256 << 10
"""Log bytes scanned for erased messages per reactor iteration: about a millisecond."""
PAUSE_S: Final = 0.01
"""Pause between chunks. A gigabyte then takes a minute and a tenth of the reactor's time."""
RETRY_DELAY_S: Final = 0.5
"""Delay before retrying an entry that is corrupt, not yet durable, in the log's last batch or on a full disk."""
REPAIR_TIMEOUT_S: Final = 60.0
"""Time to wait for a corrupt entry to be repaired from a peer before skipping it."""
_TAG_OFFSET: Final = len(REGULAR) + len(encode_entry_timestamp(0)) + 1
_DEAD_LETTERS_TAG: Final = 13
_MESSAGE_COMMAND_TAGS: Final = (3, _DEAD_LETTERS_TAG, 24)
"""First CBOR tag byte of the commands that hold messages: accepted, dead-lettered or relocated.
The last also matches any other tag above 23.
"""
_OPERATOR_REQUEST_TAG: Final = 20
"""Tag of an operator's request, which may define a replay."""

_HasMoreWork = bool


def blanks_live_dead_letter(ledger: Ledger, index: int, command: bytes) -> bool:
    """Return whether an applied entry has a tombstone for a message that is a dead letter in `ledger`.

    Such an entry must not stand in for the original. Either release 0.2 or 0.3 blanked it by
    mistake, or `ledger` has yet to apply the erasure. An unapplied entry never counts, because the
    node could not reach the erasure without it.
    """
    tag = command[_TAG_OFFSET] if len(command) > _TAG_OFFSET else None
    if index > ledger.applied_index or tag != _DEAD_LETTERS_TAG:
        return False
    try:
        value = decode_logged_command(split_timestamp_and_command(command, len(REGULAR))[1])
    except MalformedError:
        return False
    return isinstance(value, CreateDeadLetters) and any(
        is_tombstone(each.message)
        and ledger.dead_letters.has_message(value.consumer, each.position)
        for each in value.letters
    )


class _LogErasurePass:
    """One pass over a range of the log that overwrites erased messages."""

    def __init__(self, erasures: Sequence[ErasureTask], first_index: int) -> None:
        self._positions = frozenset().union(*(each.positions for each in erasures))
        self.offsets_by_index: dict[int, set[int]] = {}
        for erasure in erasures:
            for index, offsets in erasure.offsets.items():
                self.offsets_by_index.setdefault(index, set()).update(offsets)
        self.only_search_texts = all(each.only_search_texts for each in erasures)
        self._tags = (
            _OPERATOR_REQUEST_TAG,
            *(() if self.only_search_texts else _MESSAGE_COMMAND_TAGS),
        )
        self._erase_all_below_index = max(each.erase_all_below_index for each in erasures)
        self.next_index = min(each.first_index for each in erasures)
        if self._erase_all_below_index:
            self.next_index = first_index
        self.last_index = max(each.last_index for each in erasures)
        self.first_request_index = min(each.last_index for each in erasures)
        """The entry that requested the oldest of the erasures. No checkpoint may cover it yet."""
        self.last_redacted: Entry | None = None

    def redact_entry(self, entry: Entry, ledger: Ledger) -> Entry | None:
        """Return a copy of a log entry with the data blanked that an operator asked to erase.

        Returns None if it holds no such data. `ledger`, the replicated state, shows which messages
        are duplicates and which replays have ended.
        """
        command, index, term = entry
        if len(command) <= _TAG_OFFSET or command[_TAG_OFFSET] not in self._tags:
            return None
        log_time_us, body = split_timestamp_and_command(command, len(REGULAR))
        value = decode_logged_command(body)
        if isinstance(value, AcceptMessages):
            value = erase_messages(
                value, self._batch_offsets_of_messages_to_erase(value, index, ledger)
            )
            value = erase_unused_shared_fields(value)
        elif isinstance(value, RelocateMessages):
            erased = {at for at, each in enumerate(value.positions) if each in self._positions}
            value = erase_messages(value, erased | self.offsets_by_index.get(index, set()))
        elif isinstance(value, CreateDeadLetters):
            late = self.offsets_by_index.get(index, ())
            erased = {
                each.position
                for at, each in enumerate(value.letters)
                if each.position in self._positions or at in late
            }
            value = erase_payloads_in_command(value, erased)
        elif isinstance(value, IdempotentOperatorCommand) and isinstance(
            value.command, ApplyConfig
        ):
            consumers = tuple(
                erase_replay_search_text(each) if ledger.consumer_id(each.name) is None else each
                for each in value.command.consumers
            )
            value = IdempotentOperatorCommand(
                value.request_id, msgspec.structs.replace(value.command, consumers=consumers)
            )
        redacted = REGULAR + encode_entry_timestamp(log_time_us) + encode_command(value)
        assert len(redacted) == len(command)
        return None if redacted == command else (redacted, index, term)

    def _batch_offsets_of_messages_to_erase(
        self, batch: AcceptMessages, log_index: int, ledger: Ledger
    ) -> set[int]:
        if log_index < self._erase_all_below_index:
            return set(range(len(batch.messages)))
        own = self.offsets_by_index.get(log_index, set())
        here, offsets, positions = (
            Index(log_index),
            range(len(batch.messages)),
            ledger.position_index,
        )
        first = positions.first_position_at_or_after(here, 0)
        stored_count = positions.first_position_at_or_after(Index(log_index + 1), 0) - first
        if stored_count == len(offsets):
            return own  # the batch has no duplicates
        if not stored_count:  # spares a resent bulk request a search for each of its messages
            return set(offsets)
        duplicates = {
            offset for offset in offsets if not positions.has_non_duplicate_message_at(here, offset)
        }
        return own | duplicates


@dataclass(eq=False)
class LogEraser:
    """Background task that overwrites erased messages in this node's log.

    It calls `on_pass_done` after each pass.
    """

    _clock: Clock
    _journal: Journal
    _ledger: Ledger
    _on_corrupt_entry: Callable[[CorruptEntryError], object]
    _on_pass_done: Callable[[], object]

    _log = Logger()

    def __post_init__(self) -> None:
        self._queue: list[ErasureTask] = []
        self._pass: _LogErasurePass | None = None
        self._timer: Timer | None = None
        self._is_rewriting = False
        self._corrupt_since_s: float | None = None
        self._unreadable: set[int] = set()

    @property
    def entries_left_to_scan(self) -> int:
        log_pass = self._pass
        left = 0 if log_pass is None else log_pass.last_index - log_pass.next_index + 1
        return left + sum(each.last_index - each.first_index + 1 for each in self._queue)

    @property
    def skipped_corrupt_entry_count(self) -> int:
        """The number of corrupt log entries that erasure skipped; they may hold erased content."""
        return sum(index >= self._journal.first_index for index in self._unreadable)

    def are_erasures_done_up_to_index(self, index: int) -> bool:
        """Return whether every erasure requested by entries up to `index` is complete."""
        log_pass = self._pass
        is_done = log_pass is None or log_pass.first_request_index > index
        return is_done and all(each.last_index > index for each in self._queue)

    def has_messages_to_erase_in(self, index: int) -> bool:
        """Return whether an unfinished erasure names a message of this entry, such as a late copy."""
        is_in_pass = self._pass is not None and index in self._pass.offsets_by_index
        return is_in_pass or any(index in each.offsets for each in self._queue)

    def enqueue(self, erasures: Sequence[ErasureTask]) -> None:
        if erasures:
            self._queue += erasures
            self._schedule_erasing(0.0)

    def drop_pending_erasures(self) -> None:
        """Cancel all queued and running erasures because a snapshot replaced the log."""
        self._queue, self._pass = [], None

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule_erasing(self, delay_s: float) -> None:
        # Each finished overwrite advances the pass, so two at once would skip an entry.
        if self._timer is None and not self._is_rewriting:
            self._timer = self._clock.callLater(delay_s, self._continue_erasing)

    def _continue_erasing(self) -> None:
        self._timer = None
        if self._pass is None:
            if not self._queue:
                return
            # Search texts get separate passes, so that they do not widen the range in which
            # messages are erased.
            texts = [each for each in self._queue if each.only_search_texts]
            messages = [each for each in self._queue if not each.only_search_texts]
            chosen, self._queue = (messages, texts) if messages else (texts[:1], texts[1:])
            self._pass = _LogErasurePass(chosen, self._journal.first_index)
        if self._erase_in_next_log_chunk(self._pass):
            return
        if not self._pass.only_search_texts:
            self._log.info(
                "finished erasing messages from the log, up to entry {index}",
                index=self._pass.last_index,
            )
        self._pass = None
        self._on_pass_done()
        self._schedule_erasing(0.0)

    def _erase_in_next_log_chunk(self, log_pass: _LogErasurePass) -> _HasMoreWork:
        """Erase messages in the next chunk of the log; return False when the pass is complete."""
        log_pass.next_index = max(log_pass.next_index, self._journal.first_index)
        if log_pass.next_index > log_pass.last_index:
            return False
        if log_pass.next_index > self._journal.durable_index:
            self._schedule_erasing(RETRY_DELAY_S)
            return True
        try:
            entries = self._journal.entries(log_pass.next_index, CHUNK_BYTES)
        except CorruptEntryError as error:
            self._request_repair_or_skip_entry(log_pass, error)
            return True
        self._corrupt_since_s = None
        for entry in entries:
            if entry[1] > min(log_pass.last_index, self._journal.durable_index):
                break
            self._unreadable.discard(entry[1])
            redacted = log_pass.redact_entry(entry, self._ledger)
            if redacted is not None:
                self._overwrite(log_pass, redacted)
                return True
            log_pass.next_index = entry[1] + 1
        self._schedule_erasing(PAUSE_S)
        return True

    def _overwrite(self, log_pass: _LogErasurePass, redacted: Entry) -> None:
        self._is_rewriting, log_pass.last_redacted = True, redacted
        self._journal.overwrite_entry(redacted, partial(self._on_entry_overwritten, log_pass))

    def _on_entry_overwritten(self, log_pass: _LogErasurePass, succeeded: bool) -> None:  # noqa: FBT001  callback
        self._is_rewriting = False
        log_pass.next_index += succeeded  # harmless if a snapshot has replaced the pass
        self._schedule_erasing(0.0 if succeeded else RETRY_DELAY_S)

    def _request_repair_or_skip_entry(
        self, log_pass: _LogErasurePass, error: CorruptEntryError
    ) -> None:
        """Request repair of a corrupt entry, and skip the entry after `REPAIR_TIMEOUT_S`."""
        self._on_corrupt_entry(error)
        now_s = self._clock.seconds()
        if self._corrupt_since_s is None:
            self._corrupt_since_s = now_s
        elif now_s - self._corrupt_since_s >= REPAIR_TIMEOUT_S:
            self._log.warn(
                "erasure skipped corrupt log entry {index}, which may still contain erased data",
                index=error.index,
            )
            self._corrupt_since_s = None
            self._unreadable.add(error.index)
            log_pass.next_index += 1
        elif (redacted := log_pass.last_redacted) and redacted[1] == error.index:
            self._overwrite(log_pass, redacted)  # a full copy-on-write disk has torn it
        self._schedule_erasing(RETRY_DELAY_S)
