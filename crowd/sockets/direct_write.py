"""Writes that bypass Twisted's transport buffer, which saves 9 us (two epoll_ctl calls) each."""

from __future__ import annotations

from typing import Any

from twisted.internet.protocol import Protocol


class DirectWriteProtocol(Protocol):
    """Protocol that writes straight to its socket, until the socket first accepts only a part."""

    transport: Any  # zope interfaces are untyped
    _write_some: Any
    """A plain TCP transport's ``writeSomeData``; None if writes must go through its buffer."""

    def write(self, data: bytes) -> None:
        if self._write_some is not None:
            sent = self._write_some(data)
            if sent == len(data):
                return
            self._write_some = None  # later writes must not overtake the buffered rest
            if isinstance(sent, int):
                data = data[sent:]
        self.transport.write(data)
