"""Chunked transfer of a snapshot to a follower that is behind the start of the leader's log.

The leader sends the file of its base checkpoint, identified by its digest. Connections preserve
message order, but may drop messages or close. The receiver may run out of space or find that the
data does not match the digest. All of these are handled in the same way: the receiver reports the
offset it needs, and the sender continues from there (Raft paper, section 7, but with the offset
chosen by the receiver). Time is passed in as monotonic seconds. Reactor thread only.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import MalformedError, NoSpaceError
from crowd.peers.wire import SnapshotAck, SnapshotChunk

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.checkpoints import Checkpoint, CheckpointReceiver, CheckpointStore

CHUNKS_IN_FLIGHT_MAX: Final = 4
"""Maximum chunks in flight, and in the receiver's memory: 1 MiB covers 10 ms at 100 MiB/s."""
RESEND_S: Final = 1.0
"""Retransmission timeout. A chunk normally takes milliseconds."""
PROBE_S: Final = 5.0
"""Interval between liveness probes while the receiver verifies a complete snapshot."""
TRANSFER_TIMEOUT_S: Final = 30.0
"""Timeout for an unresponsive receiver, which must not block the leader's log compaction."""

OffsetAndSize = tuple[int, int]
_TransferKey = tuple[int, int, int, bytes, int]


@dataclass(eq=False)
class SnapshotSender:
    """Sender of one checkpoint to one follower, for the leader of `term`.

    ``offset`` is the number of bytes that the follower has acknowledged. ``rejections`` counts how
    often it restarted after receiving everything, which means that verification failed. The
    leader's own copy may then be corrupt and should be scrubbed.
    """

    _store: CheckpointStore
    checkpoint: Checkpoint
    term: int
    chunk_bytes: int

    def __post_init__(self) -> None:
        self.offset = self._next_offset = self.rejections = 0
        self._pinned = False
        self._has_new_ack = True
        self._sent_s = self._response_s = 0.0

    @property
    def is_complete(self) -> bool:
        """Whether the follower has received every byte. It then verifies and installs them."""
        return self.offset == self.checkpoint.size_bytes

    def start(self) -> None:
        """Start or restart sending the snapshot at its first byte. Raises StorageFailedError."""
        if not self._pinned:
            self._store.pin(self.checkpoint)
            self._pinned = True
        self.offset = self._next_offset = 0
        self._has_new_ack = True

    def stop(self) -> None:
        """End the transfer and close the checkpoint, so that log compaction can resume."""
        if self._pinned:
            self._pinned = False
            self._store.unpin(self.checkpoint)

    def on_ack(self, message: SnapshotAck) -> None:
        """Process the follower's response, ignoring one for another checkpoint or term."""
        checkpoint = self.checkpoint
        if (message.term, message.digest) != (self.term, checkpoint.digest):
            return
        if message.offset > checkpoint.size_bytes:
            return
        self._has_new_ack = True
        if message.offset < self.offset:
            # The follower discarded its data: failed verification, a full disk or a restart.
            self.rejections += self.is_complete
            self._next_offset = message.offset
        self.offset = message.offset
        self._next_offset = max(self._next_offset, self.offset)

    def chunk_ranges_to_send(self, now_s: float) -> list[OffsetAndSize]:
        """Return (offset, size) of each chunk to send now. Call after each ack and every 100 ms."""
        if not self._pinned:
            return []
        if self._has_new_ack:
            self._has_new_ack = False
            self._response_s = self._sent_s = now_s
        total = self.checkpoint.size_bytes
        if now_s - self._sent_s >= (PROBE_S if self.is_complete else RESEND_S):
            # Resend from the follower's offset, or only the last chunk as a liveness probe.
            self._next_offset = min(self.offset, (total - 1) // self.chunk_bytes * self.chunk_bytes)
        due = []
        end = min(total, self.offset + CHUNKS_IN_FLIGHT_MAX * self.chunk_bytes)
        while self._next_offset < end:
            size_bytes = min(self.chunk_bytes, total - self._next_offset)
            due.append((self._next_offset, size_bytes))
            self._next_offset += size_bytes
        if due:
            self._sent_s = now_s
        return due

    def read_chunk(self, offset: int, size_bytes: int) -> SnapshotChunk:
        checkpoint = self.checkpoint
        return SnapshotChunk(
            self.term, checkpoint.index, checkpoint.term, checkpoint.digest,
            checkpoint.size_bytes, offset, self._store.read(checkpoint, offset, size_bytes),
        )  # fmt: skip

    def has_timed_out(self, now_s: float) -> bool:
        return not self._has_new_ack and now_s - self._response_s >= TRANSFER_TIMEOUT_S


@dataclass(eq=False)
class SnapshotReceiver:
    """Receiver of one snapshot at a time.

    The engine passes it chunks from the current leader only, and calls `cancel` when the connection
    closes or the leader changes. `send` sends a response to that leader. `on_complete` is called
    with the checkpoint once it is verified and durable. A completed snapshot is not received again
    in the same term.
    """

    _store: CheckpointStore
    _send: Callable[[SnapshotAck], object]
    _on_complete: Callable[[Checkpoint], object]

    _log = Logger()

    def __post_init__(self) -> None:
        self._incoming: CheckpointReceiver | None = None
        self._current: _TransferKey | None = None
        self._completed: _TransferKey | None = None
        self._finishing = False

    def cancel(self) -> None:
        """Abort the transfer and discard the data received so far."""
        if self._incoming is not None:
            self._incoming.cancel()
        self._incoming = self._current = None
        self._finishing = False

    def on_chunk(self, message: SnapshotChunk) -> None:
        """Process a chunk and respond with the next offset, immediately or once it is written.

        A chunk of another checkpoint or a later term aborts the current transfer. A chunk from an
        earlier term is ignored.
        """
        key = _snapshot_transfer_id(message)
        if self._current is not None:
            if message.term < self._current[0]:
                return
            if key != self._current:
                self.cancel()
        if self._incoming is None:
            if key == self._completed or message.offset:
                self._send_ack(message, message.total if key == self._completed else 0)
                return
            try:
                self._incoming = self._store.start_receiving(message.digest, message.total)
            except MalformedError as error:
                self._log.warn("rejected a snapshot from the leader: {error}", error=error)
                return
            self._current = key
        incoming = self._incoming
        if message.offset != incoming.offset:
            # Not `incoming.offset`: this must not be ahead of the responses to earlier chunks.
            self._send_ack(message, incoming.written)
            return
        try:
            incoming.add_chunk(
                message.offset, message.data, partial(self._on_chunk_written, incoming, message)
            )
        except MalformedError as error:
            self._reject_snapshot(message, error)

    def _on_chunk_written(
        self,
        incoming: CheckpointReceiver,
        message: SnapshotChunk,
        written_bytes_or_error: int | NoSpaceError,
    ) -> None:
        if incoming is not self._incoming:
            return
        if isinstance(written_bytes_or_error, NoSpaceError):
            self._on_disk_full(written_bytes_or_error)
            return
        self._send_ack(message, written_bytes_or_error)
        if written_bytes_or_error == incoming.total_bytes and not self._finishing:
            self._finishing = True
            incoming.finish(partial(self._on_snapshot_received, incoming, message))

    def _on_snapshot_received(
        self,
        incoming: CheckpointReceiver,
        message: SnapshotChunk,
        result: Checkpoint | MalformedError | NoSpaceError,
    ) -> None:
        if incoming is not self._incoming:
            return
        if isinstance(result, NoSpaceError):
            self._on_disk_full(result)
        elif isinstance(result, MalformedError):
            self._reject_snapshot(message, result)
        elif (result.index, result.term) != (message.index, message.index_term):
            self._store.discard_received_checkpoint()
            problem = f"the snapshot's log index ({result.index}) or term differs from what the leader announced"
            self._reject_snapshot(message, MalformedError(problem))
        else:
            self._completed = _snapshot_transfer_id(message)
            self.cancel()
            self._on_complete(result)

    def _on_disk_full(self, error: NoSpaceError) -> None:
        # Do not respond: the sender retries in a second, when there may be space again.
        self._log.error("could not store a snapshot from the leader: {error}", error=error)
        self.cancel()

    def _reject_snapshot(self, message: SnapshotChunk, error: MalformedError) -> None:
        self._log.warn("rejected a snapshot from the leader: {error}", error=error)
        self.cancel()
        self._send_ack(message, 0)

    def _send_ack(self, message: SnapshotChunk, offset: int) -> None:
        self._send(SnapshotAck(message.term, message.digest, offset))


def _snapshot_transfer_id(message: SnapshotChunk) -> _TransferKey:
    return message.term, message.index, message.index_term, message.digest, message.total
