"""Detection of a client that reads its response slowly but steadily, from the kernel's counters.

A full socket becomes writable again only when a third of its send buffer is free. That buffer grows
to 4 MiB, so a client that reads 32 kB/s causes no event for 40 s, just like one that has stopped.
The count of acknowledged bytes (``TCP_INFO``, Linux 4.6) tells them apart. It is read only when a
deadline has expired, so other connections pay nothing.
"""

from __future__ import annotations

import socket
import struct
import sys
from typing import Final, NamedTuple

STALLED_AFTER_S: Final = 60.0
"""The same as nginx's ``send_timeout``. A receiver opens its window in steps of up to 400 kB."""

PROGRESS_BYTES_MIN: Final = 30_000
"""Less does not count as progress. It is the minimum rate of uploads: 500 bytes per second."""

_TCP_INFO: Final = struct.Struct("=24xI92xQ16xI")
"""``tcpi_unacked``, ``tcpi_bytes_acked`` and ``tcpi_notsent_bytes`` in linux/tcp.h."""


class _SendCounters(NamedTuple):
    unacknowledged_segments: int
    acknowledged_bytes: int
    unsent_bytes: int


def _read_send_counters(sock: socket.socket | None) -> _SendCounters | None:
    """Return None for a closed or UNIX socket, and on systems without these counters."""
    if sock is None or sys.platform != "linux":
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        return _SendCounters(*_TCP_INFO.unpack(info))
    except OSError, struct.error:
        return None


class SendProgress:
    """When one connection's client was last seen to receive data."""

    def __init__(self) -> None:
        self._acknowledged_bytes = 0
        self._progress_s = float("-inf")

    def is_receiving(self, sock: socket.socket | None, now_s: float) -> bool:
        """Return whether data is waiting for the client, which received some recently."""
        counters = _read_send_counters(sock)
        if counters is None or not (counters.unsent_bytes or counters.unacknowledged_segments):
            return False
        if counters.acknowledged_bytes - self._acknowledged_bytes >= PROGRESS_BYTES_MIN:
            self._acknowledged_bytes, self._progress_s = counters.acknowledged_bytes, now_s
        return now_s - self._progress_s < STALLED_AFTER_S
