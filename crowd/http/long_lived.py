"""Detection of frame and event boundaries, at which a long-lived stream can be closed. No I/O.

See RFC 6455, 5.2 and 7.4.1, and the HTML standard, 9.2.5. No payload is buffered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

type _BytesScanned = int

GOING_AWAY: Final = b"\x88\x02\x03\xe9"
"""A server's Close frame with status 1001, "going away"."""

EVENT_STREAM: Final = b"text/event-stream"

_CLOSE_OPCODE: Final = 0x8
_EXTENDED_LENGTH_BYTES: Final = {126: 2, 127: 8}
_EVENT_ENDS: Final = (b"\n\n", b"\r\r", b"\n\r\n", b"\r\r\n")


def header_tokens(headers: Iterable[tuple[bytes, bytes]], lowercase_name: bytes) -> list[bytes]:
    """Return the comma-separated elements of the named header, lowercased, without parameters."""
    return [
        element.partition(b";")[0].strip().lower()
        for name, value in headers
        if name.lower() == lowercase_name
        for element in value.split(b",")
    ]


class WebSocketFrameScanner:
    """Scanner that finds the boundaries between WebSocket frames.

    `saw_close` is true once a Close frame has begun.
    """

    def __init__(self) -> None:
        self.saw_close = False
        self._header = b""  # incomplete, so at most 13 bytes
        self._payload_bytes_left = 0

    @property
    def is_between_frames(self) -> bool:
        return not (self._header or self._payload_bytes_left)

    def scan(self, data: bytes, *, stop_at_frame_end: bool = False) -> _BytesScanned:
        """Scan `data`, or only up to the next frame boundary; return the bytes scanned."""
        offset = 0
        while offset < len(data) and not (stop_at_frame_end and self.is_between_frames):
            if self._payload_bytes_left:
                step = min(self._payload_bytes_left, len(data) - offset)
                self._payload_bytes_left -= step
            else:
                part = data[offset : offset + _frame_header_size(self._header) - len(self._header)]
                step = len(part)
                self._header += part
                if len(self._header) == _frame_header_size(self._header):
                    self._start_frame_payload()
            offset += step
        return offset

    def _start_frame_payload(self) -> None:
        header, self._header = self._header, b""
        self.saw_close |= header[0] & 0x0F == _CLOSE_OPCODE
        length = header[1] & 0x7F
        extended = _EXTENDED_LENGTH_BYTES.get(length, 0)
        self._payload_bytes_left = int.from_bytes(header[2 : 2 + extended]) if extended else length


def _frame_header_size(start: bytes) -> int:
    """Return the size of a WebSocket frame header, as far as its first bytes determine it."""
    if len(start) < 2:
        return 2
    mask_bytes = 4 if start[1] & 0x80 else 0
    return 2 + _EXTENDED_LENGTH_BYTES.get(start[1] & 0x7F, 0) + mask_bytes


class EventStreamBoundaryScanner:
    def __init__(self) -> None:
        self._tail = b"\n\n"

    @property
    def is_between_events(self) -> bool:
        """Whether the data so far ends with an empty line."""
        return self._tail.endswith(_EVENT_ENDS)

    def scan(self, data: bytes) -> None:
        self._tail = (self._tail + data[-3:])[-3:]
