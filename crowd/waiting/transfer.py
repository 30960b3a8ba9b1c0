"""Transfers large consumer responses from the leader to the node with the client's connection.

The peer link also carries heartbeats and entries, so a response is sent in chunks, each only when
the previous one is acknowledged. One response at a time goes to each peer, so the receiver buffers
at most one.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.peers.wire import ResponseBodyChunk
from crowd.waiting.table import WaitingClientResult

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.clock import Clock, Timer
    from crowd.model.message import ConsumerId, Position
    from crowd.peers.wire import ResponseBodyChunkAck

CHUNKS_SINCE: Final = 3
"""Peers that support this log format understand `ResponseBodyChunk`."""

CHUNK_BYTES: Final = 256 << 10
"""The same size as the chunks in which the peer link writes large frames."""

QUEUED_BYTES_MAX: Final = 128 << 20
"""Memory limit for the responses queued for all peers: eight of the largest."""

ACK_TIMEOUT_S: Final = 3.0
"""After this long without an acknowledgement the link is dead, and the peer's queue is dropped."""


class _QueuedResponse(msgspec.Struct):
    position: int
    consumer: int
    result: WaitingClientResult
    offset: int = 0


class ConsumerResponseChunker:
    """The leader's sender of large consumer responses to peers, one acknowledged chunk at a time."""

    def __init__(self, clock: Clock, send: Callable[[str, ResponseBodyChunk], object]) -> None:
        self._clock = clock
        self._send = send
        self._queues: dict[str, deque[_QueuedResponse]] = {}
        self._timeouts: dict[str, Timer] = {}
        self.queued_bytes = 0

    def try_send_in_chunks(
        self, peer: str, position: Position, consumer: ConsumerId, result: WaitingClientResult
    ) -> bool:
        """Queue a response for a peer; return False if the memory limit does not allow it."""
        if self.queued_bytes + len(result.body) > QUEUED_BYTES_MAX:
            return False
        self.queued_bytes += len(result.body)
        queue = self._queues.setdefault(peer, deque())
        queue.append(_QueuedResponse(position, consumer, result))
        if len(queue) == 1:
            self._send_chunk(peer, queue[0])
        return True

    def on_chunk_acknowledged(self, peer: str, ack: ResponseBodyChunkAck) -> None:
        """Send the chunk after the one that the peer acknowledged."""
        queue = self._queues.get(peer)
        if not queue or (queue[0].position, queue[0].consumer) != (ack.position, ack.consumer):
            return
        self._timeouts.pop(peer).cancel()
        queue[0].offset += CHUNK_BYTES
        if queue[0].offset >= len(queue[0].result.body):
            self.queued_bytes -= len(queue.popleft().result.body)
        if queue:
            self._send_chunk(peer, queue[0])

    def _send_chunk(self, peer: str, transfer: _QueuedResponse) -> None:
        result, offset = transfer.result, transfer.offset
        self._timeouts[peer] = self._clock.callLater(
            ACK_TIMEOUT_S, self._drop_responses_queued_for, peer
        )
        chunk = ResponseBodyChunk(
            transfer.position, transfer.consumer, result.state, result.status,
            result.headers if offset + CHUNK_BYTES >= len(result.body) else (),
            result.body[offset : offset + CHUNK_BYTES], len(result.body), offset,
        )  # fmt: skip
        self._send(peer, chunk)

    def _drop_responses_queued_for(self, peer: str) -> None:
        """Drop the responses queued for an unresponsive peer. Its clients get an error on timeout."""
        del self._timeouts[peer]
        self.queued_bytes -= sum(len(each.result.body) for each in self._queues.pop(peer))


class ConsumerResponseReassembler:
    """A follower's buffer for the one consumer response that the leader is sending in chunks."""

    def __init__(self) -> None:
        self._source: tuple[str, int, int, int] | None = None
        self._body = bytearray()

    def reassemble(self, peer: str, chunk: ResponseBodyChunk) -> WaitingClientResult | None:
        """Add a chunk; return the response if that completes it. One out of sequence is ignored."""
        source = peer, chunk.position, chunk.consumer, chunk.total
        if chunk.offset == 0:
            self._source, self._body = source, bytearray()
        if source != self._source or chunk.offset != len(self._body):
            return None
        self._body += chunk.body
        if len(self._body) < chunk.total:
            return None
        body, self._source, self._body = self._body, None, bytearray()
        return WaitingClientResult(chunk.state, chunk.status, chunk.headers, bytes(body))
