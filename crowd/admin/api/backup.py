"""Streams a backup of this node's committed state: ``GET /api/backup``.

A full backup holds the checkpoint at which the log begins, the dead letters, and all later entries.
An incremental backup holds only the entries after a given one. The stream is a sequence of msgpack
frames (docs/internals/backup-format.md), sent at the reader's pace. The log is not compacted
meanwhile.

Invariants:

- A backup marked ``current`` holds every write that the cluster acknowledged before the request. A
  node that cannot prove this (``crowd.raft.read_index``) rejects the request, unless it allows
  stale data.
- A full backup holds every message that is pending at its end.
- A stream buffers one frame and one chunk, however slow the reader is.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.interfaces import IPushProducer
from twisted.logger import Logger
from zope.interface import implementer

from crowd.admin.api.query_string import QueryParams
from crowd.admin.api.routing import AdminRequestError, json_response, route
from crowd.http.server.problems import BAD_QUERY, CHANGE_REFUSED, NOT_HERE, problem_reply
from crowd.model.errors import CorruptEntryError, CrowdError
from crowd.model.struct import INTEGER_MAX, Counted
from crowd.model.units import format_utc_time
from crowd.sockets.frames import LENGTH_BYTES, encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.admin.auth import AdminAuth
    from crowd.http.server.response import Reply
    from crowd.model.clock import Clock, Timer
    from crowd.raft.read_index import ReadIndexRound
    from crowd.replica.engine import RaftEngine

FORMAT: Final = 1
CHUNK_BYTES: Final = 256 << 10
"""Bytes of backup data read per reactor iteration, which takes about a millisecond."""

type BackupFrame = list[Any]
type PayloadNotReady = None

_pack = msgspec.msgpack.Encoder().encode

READ_AHEAD_LETTERS: Final = 128
READ_AHEAD_BYTES: Final = 4 << 20
"""Limits on the dead letters requested at once: half of the store's read queue, and an eighth of
its cache, so that delivery can still use both."""
PAYLOAD_TIMEOUT_S: Final = 10.0
"""How long to wait for a missing dead letter to be fetched from a peer before aborting the backup."""
PAYLOAD_POLL_S: Final = 0.005
IDLE_TIMEOUT_S: Final = 60.0
"""A client that reads nothing for this long is disconnected, so that compaction can resume."""
CONFIRM_TIMEOUT_S: Final = 5.0
"""Timeout for confirming that this node has every acknowledged write: enough for an election."""
PROBE_ROUND_S: Final = 0.5
"""Interval between ReadIndex checks while none has succeeded: the leader may have changed."""
POLL_S: Final = 0.01

NO_BACKUP: Final = msgspec.structs.replace(NOT_HERE, title="No backup from this node")


class BackupUnavailableError(CrowdError):
    """Raised when this node cannot serve a backup, for example because its data may be stale."""


class BackupVerifiedRequest(msgspec.Struct, frozen=True):
    """Request body that reports a stored and verified backup: the cluster's ID and the time."""

    tag: str
    taken_us: Counted


async def wait_until_up_to_date(clock: Clock, engine: RaftEngine) -> None:
    """Wait until this node has all writes acknowledged so far. Raises BackupUnavailableError."""
    began_s = clock.seconds()
    rounds: list[tuple[int, ReadIndexRound]] = []
    while (waited_s := clock.seconds() - began_s) < CONFIRM_TIMEOUT_S:
        if waited_s >= len(rounds) * PROBE_ROUND_S:
            rounds.append((engine.membership.config.index, engine.raft.start_read_index()))
        last_index = min(engine.raft.applied_index, engine.journal.durable_index)
        for members_index, read_round in rounds:
            # A quorum counts only if it was one of the members that the log ends with.
            is_quorum_valid = members_index == engine.ledger.last_membership_change_index > 0
            read_index = read_round.linearizable_read_index
            if is_quorum_valid and read_index is not None and last_index >= read_index:
                return
        pause: Deferred[None] = Deferred()
        clock.callLater(POLL_S, pause.callback, None)
        await pause
    is_behind = any(read_round.linearizable_read_index is not None for _, read_round in rounds)
    reason = "is still catching up" if is_behind else "cannot reach a leader and a quorum"
    newest_us = engine.ledger.log_time_us
    age = f"; its newest entry is from {format_utc_time(newest_us)}" if newest_us else ""
    raise BackupUnavailableError(
        f"node {engine.member.node} {reason}, so its data may be stale{age}"
    )


def _require_pending_messages_in_log(engine: RaftEngine) -> None:
    """Raise BackupUnavailableError if a message from before the base checkpoint may be missing.

    A snapshot from the leader lists pending messages without their bytes. Later entries settle or
    relocate them, and `AllowCompaction` then confirms that none is left behind.
    """
    ledger, base = engine.ledger, engine.installer.in_progress or engine.store.base
    if base is None or ledger.compactable_index >= base.index:
        return
    if engine.installer.in_progress or ledger.lowest_delivery_watermark < base.last_position:
        raise BackupUnavailableError(
            f"node {engine.member.node} is still catching up and lacks some pending messages; use "
            "another node, or try again. If no other node is left, stop it and run `crowd recover --show`"
        )


class BackupFrameGenerator:
    """Generator of one backup's frames: log entries and, in a full backup, the state before them."""

    def __init__(
        self,
        engine: RaftEngine,
        after_index: int,
        after_term: int,
        *,
        taken_us: int,
        is_current: bool,
    ) -> None:
        """Start an incremental backup after entry `after_index`, or a full one if it is compacted.

        The header records the start time `taken_us`, and `is_current`: whether the node has
        confirmed that it has every acknowledged write. Raises BackupUnavailableError if this node
        cannot serve a backup.
        """
        if engine.ledger.tag is None:
            raise BackupUnavailableError(
                "the cluster has not been bootstrapped yet, so it has no data"
            )
        if engine.ledger.last_membership_change_index < engine.membership.config.index:
            # Its ledger may still carry the tag of the cluster that this one was restored from.
            raise BackupUnavailableError(
                "this node is still loading the log; use another node, or try again"
            )
        if engine.ledger.dead_letters.blank_count:
            raise BackupUnavailableError(
                "this node has blank dead letters; use another node. If this lasts, `crowd status` gives the remedy"
            )
        self._taken_us, self._is_current = taken_us, is_current
        self._engine = engine
        journal, base_checkpoint = engine.journal, engine.store.base
        # Entries up to the base checkpoint may be blanked, even if the log still has them.
        is_incremental = (
            max(journal.first_index, engine.snapshot_index())
            <= after_index
            <= engine.raft.applied_index
            and journal.term_at(after_index) == after_term
        )
        if not is_incremental and base_checkpoint is None and journal.first_index > 1:
            raise BackupUnavailableError(
                "this node has no checkpoint to start a full backup from; use another node, or retry in a few minutes"
            )
        if is_current or not is_incremental:
            _require_pending_messages_in_log(engine)
        self.checkpoint = None if is_incremental else base_checkpoint
        self.awaited_letter = 0
        """The dead letter whose payload `generate_frames` last waited for."""
        self._pinned = base_checkpoint
        if base_checkpoint is not None:
            engine.store.pin(base_checkpoint)
        begins = 1 if self.checkpoint is None else self.checkpoint.index
        self.first_index = (after_index if is_incremental else begins) + 1
        self.term = after_term if is_incremental else 0

    def close(self) -> None:
        """Allow log compaction again, by unpinning the checkpoint that this backup needed."""
        pinned, self._pinned = self._pinned, None
        if pinned is not None:
            self._engine.store.unpin(pinned)

    def generate_frames(self) -> Iterator[BackupFrame | PayloadNotReady]:
        """Yield the frames to send, or None while waiting for a dead letter's payload."""
        engine, ledger = self._engine, self._engine.ledger
        tag = ledger.tag
        yield [
            "crowd backup", FORMAT,
            {
                "cluster": engine.member.cluster, "tag": tag, "node": engine.member.node,
                "taken_us": self._taken_us, "log_time_us": ledger.log_time_us,
                "first_index": self.first_index,
                "after_term": self.term,
                "checkpoint": self.checkpoint is not None, "messages": ledger.last_position,
                "current": self._is_current,
                "floor_index": 0 if self._pinned is None else self._pinned.index,
                "ancestors": {origin.tag: origin.index for origin in ledger.ids.origins},
            },
        ]  # fmt: skip
        dead_letter_count = 0
        if (checkpoint := self.checkpoint) is not None:
            for offset in range(0, checkpoint.size_bytes, CHUNK_BYTES):
                size_bytes = min(CHUNK_BYTES, checkpoint.size_bytes - offset)
                chunk = engine.store.read(checkpoint, offset, size_bytes)
                yield ["checkpoint", checkpoint.index, chunk]
            for frame in self._generate_letter_frames():
                dead_letter_count += frame is not None
                yield frame
        # Read this after the dead letters, so that the entries cover any dead letter removed in the
        # meantime. Applied entries are committed, even if this node has not synced them yet.
        last_index = engine.raft.applied_index
        if ledger.tag != tag:
            raise BackupUnavailableError("the cluster ID changed during the backup; retry")
        index = self.first_index
        while index <= last_index:
            for command, entry_index, term in engine.journal.entries(index, CHUNK_BYTES):
                if entry_index > last_index:
                    break
                yield ["entry", entry_index, term, command]
                index = entry_index + 1
        yield ["end", last_index, engine.journal.term_at(last_index), dead_letter_count]

    def _generate_letter_frames(self) -> Iterator[BackupFrame | PayloadNotReady]:
        """Yield the dead letters that exist now. Later ones are in the backup's entries."""
        engine = self._engine
        after, last = 0, engine.ledger.dead_letters.last
        while after < last and (numbers := self._next_letters_to_read(after)):
            after = numbers[-1]
            while numbers:
                waiting = []
                for number in numbers:
                    if (payload := engine.letters.get_or_load_payload(number)) is not None:
                        yield ["letter", number, payload]
                    elif number in engine.ledger.dead_letters:
                        waiting.append(number)
                if numbers := waiting:
                    self.awaited_letter = waiting[0]
                    yield None

    def _next_letters_to_read(self, after: int) -> list[int]:
        letters, size_bytes = self._engine.ledger.dead_letters, 0
        numbers = letters.numbers_after(after, READ_AHEAD_LETTERS)
        for count, number in enumerate(numbers, 1):
            size_bytes += letters[number].size
            if size_bytes >= READ_AHEAD_BYTES:
                return numbers[:count]
        return numbers


def _encode_in_chunks(
    frames: Iterator[BackupFrame | PayloadNotReady],
) -> Iterator[bytes | PayloadNotReady]:
    """Yield encoded frames about `CHUNK_BYTES` at a time, and pass None on.

    If `frames` raises, the chunks so far hold the header and end with a complete frame, so that an
    error frame can follow.
    """
    yield encode_frame(_pack(next(frames)))
    chunk = bytearray()
    for frame in frames:
        if frame is None:
            yield None
            continue
        body = memoryview(_pack(frame))
        chunk += len(body).to_bytes(LENGTH_BYTES, "big")
        for start in range(0, len(body), CHUNK_BYTES):
            chunk += body[start : start + CHUNK_BYTES]
            if len(body) > CHUNK_BYTES or len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
    yield bytes(chunk)


@implementer(IPushProducer)
class BackupStream:
    """Twisted push producer that writes one backup to an HTTP response, a chunk per iteration.

    It has one timer: for the next chunk or, while the transport has paused it, the idle timeout.
    """

    _log = Logger()

    def __init__(
        self, request: Any, source: BackupFrameGenerator, engine: RaftEngine, clock: Clock
    ) -> None:
        self.done: Deferred[None] = Deferred(lambda _: self.stopProducing())
        self._request, self._source, self._engine, self._clock = request, source, engine, clock
        self._chunks = _encode_in_chunks(source.generate_frames())
        self._waiting_since_s: float | None = None
        self._timer: Timer | None = None

    def start(self) -> None:
        self._request.setHeader("Content-Type", "application/octet-stream")
        self._request.setHeader("Cache-Control", "no-store")
        self._request.registerProducer(self, True)
        # The header must describe the state that the source has just checked.
        self._write_next_chunk()

    def pauseProducing(self) -> None:  # noqa: N802  Twisted interface
        self._set_timer(IDLE_TIMEOUT_S, self._disconnect_idle_client)

    def resumeProducing(self) -> None:  # noqa: N802  Twisted interface
        self._set_timer(0, self._write_next_chunk)

    def stopProducing(self) -> None:  # noqa: N802  Twisted interface
        """Release the backup's resources when the response ends or the client disconnects."""
        self._source.close()
        self._request = None
        self._cancel_timer()

    def _set_timer(self, delay_s: float, call: Callable[[], None]) -> None:
        self._cancel_timer()
        if self._request is not None:
            self._timer = self._clock.callLater(delay_s, call)

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None

    def _write_next_chunk(self) -> None:
        try:
            chunk = next(self._chunks)
        except StopIteration:
            self._finish_response()
        except CrowdError as error:
            if isinstance(error, CorruptEntryError):
                # The entry is repaired from a peer, so a retry can succeed.
                self._engine.repairs.on_corrupt_entry(error)
            self._abort(str(error))
        except IndexError:
            self._abort("the log was truncated during the backup; retry")
        else:
            if chunk is None:
                self._wait_for_payload()
                return
            self._waiting_since_s = None
            # Set the timer first: the write replaces it if it fills the transport's buffer.
            self._set_timer(0, self._write_next_chunk)
            self._request.write(chunk)

    def _wait_for_payload(self) -> None:
        now_s, number = self._clock.seconds(), self._source.awaited_letter
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
        if now_s - self._waiting_since_s <= PAYLOAD_TIMEOUT_S:
            self._set_timer(PAYLOAD_POLL_S, self._write_next_chunk)
            return
        self._abort(
            f"the message of dead letter {number} is not on this node or any reachable peer. "
            f"Start a node that has it or, if it is lost, run `crowd dlq purge {number}`"
        )

    def _abort(self, reason: str) -> None:
        """End the response with the reason in place of the end frame."""
        self._log.error("backup aborted: {why}", why=reason)
        request = self._request
        self.stopProducing()
        request.write(encode_frame(_pack(["error", reason])))
        request.loseConnection()

    def _disconnect_idle_client(self) -> None:
        self._log.error("backup aborted: the client stopped reading")
        request = self._request
        self.stopProducing()
        request.transport.abortConnection()  # an orderly close would wait for the client to read

    def _finish_response(self) -> None:
        request = self._request
        self.stopProducing()
        request.unregisterProducer()
        self.done.callback(None)


@dataclass(eq=False)
class BackupApi:
    """HTTP handlers for ``/api/backup``. Every request needs the admin token.

    `save_backup_time` stores the time of a verified backup, outside the reactor.
    """

    clock: Clock
    engine: RaftEngine
    auth: AdminAuth
    save_backup_time: Callable[[int], Deferred[None]]
    wall_us: Callable[[], int] = lambda: time.time_ns() // 1_000

    def __post_init__(self) -> None:
        self._recording = DeferredLock()

    @route("GET", "/api/backup", BAD_QUERY)
    def get_backup(self, request: Any) -> Deferred[Reply | None]:
        self.auth.require_token(request)
        query = QueryParams(request.args)
        after_index = query.get_int("after", 0, 0, INTEGER_MAX)
        after_term = query.get_int("term", 0, 0, INTEGER_MAX)
        allow_stale = query.get_choice("stale", ("allow",)) is not None
        query.reject_unknown_keys()
        stream = self._stream_backup(request, after_index, after_term, allow_stale=allow_stale)
        return Deferred.fromCoroutine(stream)

    async def _stream_backup(
        self, request: Any, after_index: int, after_term: int, *, allow_stale: bool
    ) -> Reply | None:
        taken_us = self.wall_us()
        try:
            if not allow_stale:
                await wait_until_up_to_date(self.clock, self.engine)
            source = BackupFrameGenerator(
                self.engine, after_index, after_term, taken_us=taken_us, is_current=not allow_stale
            )
        except BackupUnavailableError as error:
            return problem_reply(NO_BACKUP, str(error))
        stream = BackupStream(request, source, self.engine, self.clock)
        stream.start()
        await stream.done
        return None

    @route("POST", "/api/backup/verified")
    def record_verified_backup(self, request: Any) -> Deferred[Reply]:
        """Record that `crowd backup` has stored and verified an up-to-date backup."""
        example = '{"tag": "5f0c21aa", "taken_us": 1795521600000000}'
        backup = self.auth.read_json_body(request, BackupVerifiedRequest, example)
        if backup.tag != self.engine.ledger.tag:
            raise AdminRequestError(CHANGE_REFUSED, "the backup belongs to another cluster")
        # A future time would silence the alert.
        taken_us = min(backup.taken_us, self.wall_us())
        recorded = self._recording.run(self.save_backup_time, taken_us)
        return recorded.addCallback(lambda _: json_response(200, {"asked": "record backup"}))
