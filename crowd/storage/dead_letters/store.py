"""Write buffer and read cache for dead-letter payloads. Reactor thread only.

Changes are written in one transaction in the I/O thread while the next batch accumulates. Until a
payload is durable, it is served from the buffer. Losing the buffer in a crash is safe: no
checkpoint covers a log entry before its dead letters are durable (`is_durable_through`), so the
entry is still in the log and is applied again.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import CorruptDataError, NoSpaceError
from crowd.storage.checkpoints.background import IoThreadJobRunner

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.errors import FatalError
    from crowd.storage.dead_letters.interfaces import (
        DeadLetterBackend,
        DeadLetterNumber,
        NumberedHash,
        NumberedPayload,
    )
    from crowd.storage.journal.interfaces import IoExecutor

    LastChecked = DeadLetterNumber
    CorruptNumbers = list[DeadLetterNumber]

PENDING_BYTES_MAX: Final = 32 << 20
"""Buffered bytes at which applying entries pauses, so that a stalled or full disk cannot exhaust
memory: two of the largest messages, or a second of writing on a slow disk.
"""
CACHE_BYTES_MAX: Final = 32 << 20
"""Read cache size: two of the largest messages. Payloads already consumed are evicted first."""
SCRUB_PAYLOADS_MAX, SCRUB_BYTES_MAX = 32, 1 << 20
"""Most payloads and bytes that one checksum job verifies: a few ms of the I/O thread."""
READS_MAX: Final = 256
"""Maximum queued reads. The I/O thread runs them one at a time."""

_Batch = dict[int, bytes | None]


class DeadLetterStore:
    """Asynchronous store of one node's dead-letter payloads, with a write buffer and read cache.

    It owns `backend` and uses it only in `writer`'s thread.

    `is_write_buffer_full` signals backpressure; the buffer can exceed its limit by one log entry's
    payloads. ``on_fatal`` is called once if the process must exit (invariant I8). ``on_durable``
    receives the numbers of payloads that became durable. ``on_table_recreated`` is called after a
    corrupt table was replaced with an empty one, which must then be reconciled with the ledger.
    """

    _log = Logger()

    def __init__(
        self,
        backend: DeadLetterBackend,
        writer: IoExecutor,
        *,
        pending_bytes_max: int = PENDING_BYTES_MAX,
    ) -> None:
        self._pending_bytes_max = pending_bytes_max
        self._backend = backend
        self._background = IoThreadJobRunner(writer, "dead-letter I/O", self._on_fatal_error)
        self.disk = self._background.disk
        self._buffered: _Batch = {}
        self._writing: _Batch = {}
        # The lowest log index with payloads in the buffer, and in the write in flight.
        self._buffered_index: int | None = None
        self._writing_index: int | None = None
        self._scheduled = self._busy = False
        self._corruption: CorruptDataError | None = None  # found during a write
        self._cache: OrderedDict[int, bytes] = OrderedDict()
        self._reading = self._cached_bytes = self.unwritten_bytes = 0
        self.full = False
        self.on_fatal: Callable[[FatalError], object] = lambda _: None
        self.on_durable: Callable[[Iterable[int]], object] = lambda _: None
        self.on_table_recreated: Callable[[], object] = lambda: None

    @property
    def is_write_buffer_full(self) -> bool:
        return self.unwritten_bytes >= self._pending_bytes_max

    def queue_payload_writes_and_deletes(
        self,
        added: Sequence[NumberedPayload],
        removed: Sequence[DeadLetterNumber],
        *,
        log_index: int | None = None,
    ) -> None:
        """Queue payloads to be stored and deleted.

        `log_index` is the entry that caused the change, and must increase between calls. It is
        omitted for changes from a peer or from reconciliation, which no checkpoint waits for.
        """
        if added and log_index is not None and self._buffered_index is None:
            self._buffered_index = log_index
        for number, payload in added:
            self._buffer_payload_write_or_delete(number, payload)
        for number in removed:
            self._buffer_payload_write_or_delete(number, None)
            self._cached_bytes -= _payload_size(self._cache.pop(number, None))
        self._schedule_write()

    def is_write_pending(self, number: DeadLetterNumber) -> bool:
        """Return whether a dead letter's payload is buffered but not yet durable."""
        return self._payload_awaiting_write(number) is not None

    def is_durable_through(self, log_index: int) -> bool:
        """Return whether the dead letters of all log entries up to `log_index` are durable."""
        firsts = (self._buffered_index, self._writing_index)
        return all(first is None or first > log_index for first in firsts)

    def retry_after_disk_full(self) -> None:
        if self.full:
            self._schedule_write()

    def _payload_awaiting_write(self, number: DeadLetterNumber) -> bytes | None:
        if number in self._buffered:
            return self._buffered[number]
        return self._writing.get(number)

    def _buffer_payload_write_or_delete(
        self, number: DeadLetterNumber, payload: bytes | None
    ) -> None:
        self.unwritten_bytes += _payload_size(payload) - _payload_size(self._buffered.get(number))
        self._buffered[number] = payload

    def _schedule_write(self) -> None:
        """Schedule a write after this reactor iteration, which may add more changes."""
        if self._buffered and not self._scheduled and not self._busy:
            self._scheduled = True
            self.disk.call_soon(self._start_write)

    def _start_write(self) -> None:
        self._scheduled = False
        if self._busy or not self._buffered or self._background.closed:
            return
        self._busy = True
        self._writing, self._buffered = self._buffered, {}
        self._writing_index, self._buffered_index = self._buffered_index, None
        added = [(n, payload) for n, payload in self._writing.items() if payload is not None]
        removed = [n for n, payload in self._writing.items() if payload is None]
        self._submit_io_job(
            "store dead letters",
            partial(self._backend.write, added, removed),
            self._on_write_finished,
        )

    def _on_write_finished(self, result: NoSpaceError | CorruptDataError | None) -> None:
        self._busy = False
        corruption, self._corruption = self._corruption, None
        if isinstance(result, CorruptDataError):
            corruption = result
        if corruption is not None:
            self._requeue_failed_write()
            self._recreate_table(corruption)
        elif isinstance(result, NoSpaceError):
            self._requeue_failed_write()
            if not self.full:
                self._log.error("{error}; will retry until space is freed", error=result)
            self.full = True
        else:
            self.full = False
            self._mark_write_durable()

    def _mark_write_durable(self) -> None:
        written, self._writing, self._writing_index = self._writing, {}, None
        self.unwritten_bytes -= sum(map(_payload_size, written.values()))
        self.on_durable([number for number, payload in written.items() if payload is not None])
        self._schedule_write()

    def _requeue_failed_write(self) -> None:
        """Return a failed write to the buffer. Changes buffered since then take precedence."""
        buffered, self._buffered, self._writing = self._buffered, self._writing, {}
        first, self._writing_index = self._writing_index, None
        self._buffered_index = first if first is not None else self._buffered_index
        for number, payload in buffered.items():
            self.unwritten_bytes -= _payload_size(self._buffered.get(number))
            self._buffered[number] = payload

    def _submit_io_job[T](
        self,
        operation: str,
        job: Callable[[], T],
        on_result: Callable[[T | CorruptDataError], None],
    ) -> None:
        """Run `job` in the I/O thread. Corruption is passed to `on_result`, since it is not fatal."""

        def run() -> T | CorruptDataError:
            try:
                return job()
            except CorruptDataError as error:
                return error

        self._background.submit_job(operation, run, on_result)

    def _on_corruption(self, error: CorruptDataError) -> None:
        if self._busy:
            self._corruption = error
        else:
            self._recreate_table(error)

    def _recreate_table(self, error: CorruptDataError) -> None:
        """Replace the corrupt table with an empty one, to be refilled from peers."""
        self._log.error(
            "{error}; recreating the database and fetching the dead letters from peers", error=error
        )
        self._busy = True
        self._background.submit_job(
            "recreate the dead-letter database",
            self._backend.quarantine_and_recreate,
            self._on_table_recreated,
        )

    def _on_table_recreated(self, _: None) -> None:
        self._busy, self._corruption = False, None
        self.on_table_recreated()
        self._schedule_write()

    def cached_payload(self, number: DeadLetterNumber) -> bytes | None:
        """Return a dead letter's payload from the write buffer or the read cache, or None."""
        payload = self._payload_awaiting_write(number)
        if payload is None and number in self._cache:
            # A consumed payload is unlikely to be needed again soon, so evict it first.
            self._cache.move_to_end(number, last=False)
            payload = self._cache[number]
        return payload

    def try_start_read(
        self, number: DeadLetterNumber, sha256: bytes, on_read: Callable[[bytes | None], object]
    ) -> bool:
        """Read a payload from disk and pass it to `on_read`, or None if it is missing or corrupt.

        Returns False, and never calls `on_read`, if `READS_MAX` reads are already in flight.
        """
        if self._reading >= READS_MAX:
            return False
        self._reading += 1
        self._submit_io_job(
            "read a dead letter",
            partial(_read_verified, self._backend, number, sha256),
            partial(self._on_payload_read, number, on_read),
        )
        return True

    def _on_payload_read(
        self,
        number: DeadLetterNumber,
        on_read: Callable[[bytes | None], object],
        result: bytes | CorruptDataError | None,
    ) -> None:
        self._reading -= 1
        if isinstance(result, CorruptDataError):
            self._on_corruption(result)
            result = None
        if result is not None and number not in self._cache:
            self._cache[number] = result
            self._cached_bytes += len(result)
            while self._cached_bytes > CACHE_BYTES_MAX and len(self._cache) > 1:
                _, oldest = self._cache.popitem(last=False)
                self._cached_bytes -= len(oldest)
        on_read(result)

    def list_hashes(
        self, after: DeadLetterNumber, limit: int, on_listed: Callable[[list[NumberedHash]], object]
    ) -> None:
        """List (number, SHA-256) of up to `limit` stored payloads with numbers above `after`."""

        def listed(result: list[NumberedHash] | CorruptDataError) -> None:
            if isinstance(result, CorruptDataError):
                self._on_corruption(result)  # `on_table_recreated` restarts the listing
            else:
                on_listed(result)

        self._submit_io_job(
            "list dead letters", partial(self._backend.list_hashes, after, limit), listed
        )

    def find_corrupt_payloads(
        self,
        after_number: DeadLetterNumber,
        on_checked: Callable[[LastChecked, CorruptNumbers], object],
    ) -> None:
        """Verify a few payloads numbered above `after_number` against their stored hashes.

        `on_checked` gets the last number checked (0 if there was none) and those of the corrupt
        ones.
        """

        def verify() -> tuple[int, list[int]]:
            corrupt: list[int] = []
            last = size_bytes = 0
            for last, sha256 in self._backend.list_hashes(after_number, SCRUB_PAYLOADS_MAX):
                payload = _read_verified(self._backend, last, sha256)
                if payload is None:
                    corrupt.append(last)
                size_bytes += _payload_size(payload)
                if size_bytes >= SCRUB_BYTES_MAX:
                    break
            return last, corrupt

        def report(result: tuple[int, list[int]] | CorruptDataError) -> None:
            if isinstance(result, CorruptDataError):
                self._on_corruption(result)
                result = 0, []
            on_checked(*result)

        self._submit_io_job("verify dead letters", verify, report)

    def compare_hash(
        self, payload: bytes, sha256: bytes, report_match: Callable[[bool], None]
    ) -> None:
        """Report whether `payload` has this hash. Takes up to 10 ms in the I/O thread."""
        self._background.submit_job(
            "verify a dead letter", lambda: hashlib.sha256(payload).digest() == sha256, report_match
        )

    def close(self) -> None:
        """Stop new jobs and callbacks. Submitted jobs still run; then close the I/O thread."""
        self._background.submit_job("close the dead-letter database", self._backend.close)
        self._background.closed = True

    def _on_fatal_error(self, error: FatalError) -> None:
        self._log.critical("dead-letter storage failed: {error}", error=error)
        self.on_fatal(error)


def _payload_size(payload: bytes | None) -> int:
    return 0 if payload is None else len(payload)


def _read_verified(
    backend: DeadLetterBackend, number: DeadLetterNumber, sha256: bytes
) -> bytes | None:
    """Return a stored payload if it matches `sha256`, otherwise None. Runs in the I/O thread."""
    stored = backend.read(number)
    if stored is None or hashlib.sha256(stored.message).digest() != sha256:
        return None
    return stored.message
