"""Length-prefixed framing of the peer protocol. No I/O.

A frame is a 4-byte big-endian length followed by that many bytes. An empty frame is a keep-alive.
An excessive length is rejected as soon as the prefix arrives, before any of the frame is buffered,
so an untrusted peer that claims 4 GiB costs no memory (invariant I7).
"""

from __future__ import annotations

from typing import Final

from crowd.model.errors import MalformedFrameError

FRAME_BYTES_MAX: Final = 20 * 1024 * 1024
"""Maximum frame size. It fits the largest entry: a 16 MiB message plus its headers."""

LENGTH_BYTES: Final = 4

KEEP_ALIVE: Final = bytes(LENGTH_BYTES)
"""An empty frame."""

_SMALL_BYTES: Final = 4 << 10
"""Chunks below this size are coalesced, because Python's per-object overhead would matter."""
_COALESCE_BYTES: Final = 64 << 10
"""Size up to which small chunks are coalesced."""


def encode_frame(body: bytes) -> bytes:
    """Prefix `body` with its length. Raises ValueError if it exceeds `FRAME_BYTES_MAX`."""
    if len(body) > FRAME_BYTES_MAX:
        raise ValueError(f"frame size {len(body):,} exceeds the limit of {FRAME_BYTES_MAX:,} bytes")
    return len(body).to_bytes(LENGTH_BYTES, "big") + body


class FrameDecoder:
    """Incremental decoder that splits a byte stream into frames.

    Buffers at most one incomplete frame plus the data of one `feed` call. The first frame, which
    precedes the handshake, can have a lower size limit. After an error all input is rejected,
    because the next frame boundary cannot be found.
    """

    def __init__(
        self, frame_bytes_max: int = FRAME_BYTES_MAX, *, first_bytes_max: int | None = None
    ) -> None:
        self._bytes_max = frame_bytes_max
        self._next_bytes_max = frame_bytes_max if first_bytes_max is None else first_bytes_max
        # Chunks are joined only when the frame is complete, since a growing buffer would be copied
        # repeatedly. Small chunks are coalesced to limit memory overhead.
        self._chunks: list[bytes | bytearray] = []
        self.buffered_bytes = 0  # of an incomplete frame
        # Bytes needed before a frame can be complete. A large frame that arrives in small chunks
        # then costs one comparison per chunk.
        self._needed_bytes = LENGTH_BYTES
        self._failed = False

    def feed(self, data: bytes) -> list[bytes]:
        """Return the frames that `data` completes, in order and without their length prefixes.

        Raises MalformedFrameError if a length exceeds the limit. Frames completed earlier in the
        same call are then lost with the connection.
        """
        if self._failed:
            raise MalformedFrameError("received data after an invalid frame")
        if self._chunks:
            self._buffer_partial_frame(data)
            if self.buffered_bytes < self._needed_bytes:
                return []
            data = b"".join(self._chunks)
            self._chunks.clear()
            self.buffered_bytes = 0
        # Frames usually arrive complete and are sliced from `data` without an extra copy.
        frames: list[bytes] = []
        start, end = 0, len(data)
        self._needed_bytes = LENGTH_BYTES
        while end - start >= LENGTH_BYTES:
            body = start + LENGTH_BYTES
            length = int.from_bytes(data[start:body], "big")
            if length > self._next_bytes_max:
                self._failed = True
                raise MalformedFrameError(
                    f"frame size {length:,} exceeds the limit of {self._next_bytes_max:,} bytes"
                )
            if end - body < length:
                self._needed_bytes = LENGTH_BYTES + length
                break
            frames.append(data[body : body + length])
            start = body + length
            self._next_bytes_max = self._bytes_max
        if start < end:
            self._buffer_partial_frame(data[start:])
        return frames

    def _buffer_partial_frame(self, data: bytes) -> None:
        self.buffered_bytes += len(data)
        chunks = self._chunks
        if len(data) >= _SMALL_BYTES:
            chunks.append(data)
        elif chunks and type(chunks[-1]) is bytearray and len(chunks[-1]) < _COALESCE_BYTES:
            chunks[-1] += data
        else:
            chunks.append(bytearray(data))
