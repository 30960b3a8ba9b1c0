"""Accepts connections from a listening socket that all workers share.

A worker accepts only a few connections per reactor iteration, to spread them evenly. Twisted's own
port accepts up to a hundred, so one worker would get most of the persistent connections.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.abstract import FileDescriptor
from twisted.internet.defer import Deferred, succeed

if TYPE_CHECKING:
    import socket

ACCEPTS_MAX: Final = 2
"""Maximum accepts per reactor iteration. An idle worker's iteration takes 100 us, which allows
20,000 per second.
"""

ACCEPT_BACKOFF_S: Final = 0.1
"""How long accepting pauses when file descriptors or memory are exhausted."""

_EXHAUSTED: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})


class InheritedSocketEndpoint:
    """The part of Twisted's IStreamServerEndpoint that a worker needs, on an inherited socket."""

    def __init__(self, reactor: Any, listening: socket.socket) -> None:
        self._reactor = reactor
        self._socket = listening

    def listen(self, factory: Any) -> Deferred[SharedListeningPort]:
        port = SharedListeningPort(self._reactor, self._socket, factory)
        port.startReading()
        return succeed(port)


class SharedListeningPort(FileDescriptor):
    """A listening port whose socket is shared with other processes."""

    def __init__(self, reactor: Any, listening: socket.socket, factory: Any) -> None:
        super().__init__(reactor)
        self._reactor = reactor
        # Not named `socket`: a stopping port shrinks that attribute's backlog, which all workers
        # share.
        self._socket = listening
        self._factory = factory
        self._closed = False
        self._is_backing_off = False
        self._paused = False

    def fileno(self) -> int:
        """Return the socket's descriptor, -1 once it is closed."""
        return self._socket.fileno()

    def stopReading(self) -> None:  # noqa: N802 - Twisted's
        """Pause accepting; other workers accept new connections, or the kernel queues them."""
        self._paused = True
        self._pause_or_resume_accepting()

    def startReading(self) -> None:  # noqa: N802 - Twisted's
        self._paused = False
        self._pause_or_resume_accepting()

    def _pause_or_resume_accepting(self) -> None:
        reader: Any = super()  # untyped in Twisted
        if self._closed or self._paused or self._is_backing_off:
            reader.stopReading()
        else:
            reader.startReading()

    def doRead(self) -> None:  # noqa: N802 - Twisted's
        for _ in range(ACCEPTS_MAX):
            try:
                accepted, _address = self._socket.accept()
            except BlockingIOError:
                return  # another worker was faster
            except OSError as error:
                if error.errno in _EXHAUSTED:
                    self._is_backing_off = True
                    self._pause_or_resume_accepting()
                    self._reactor.callLater(ACCEPT_BACKOFF_S, self._end_accept_backoff)
                return  # any other error affects only this connection
            with accepted:
                accepted.setblocking(False)
                with suppress(OSError):  # the connection was reset already
                    self._reactor.adoptStreamConnection(
                        accepted.fileno(), accepted.family, self._factory
                    )

    def _end_accept_backoff(self) -> None:
        self._is_backing_off = False
        if not self._closed:
            self._pause_or_resume_accepting()

    def stopListening(self) -> Deferred[None]:  # noqa: N802 - Twisted's
        """Close this process's descriptor of the socket."""
        if not self._closed:
            self._closed = True
            self._pause_or_resume_accepting()
            self._socket.close()
        return succeed(None)
