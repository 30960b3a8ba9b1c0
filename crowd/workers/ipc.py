# ruff: noqa: N802 - Twisted's names
"""Framed IPC connection between a worker and the main process.

``crowd.workers.wire`` defines the frames. The main process creates the socket pair before it
starts the worker. It has no address, so no other process can connect.

The transport buffers writes while the other end is not reading. The work in flight limits that
buffer: a worker proposes nothing while `writable` is false, and the main process only responds to
proposals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from zope.interface import implementer

from crowd.model.errors import MalformedFrameError
from crowd.model.struct import encode_value
from crowd.sockets.error_text import describe_failure
from crowd.sockets.frames import FrameDecoder, encode_frame

if TYPE_CHECKING:
    from collections.abc import Iterable

    from twisted.python.failure import Failure

    from crowd.workers.wire import FromWorker, ToWorker


class WorkerIpcListener(Protocol):
    """Receives the events of the link between a worker and the main process, in the reactor."""

    def on_frame(self, data: bytes) -> None:
        """Handle a frame. Raise MalformedFrameError if it is invalid, which closes the link."""

    def on_ipc_writable(self) -> None:
        """Resume sending: the link's write buffer was full and has drained."""

    def on_ipc_closed(self, reason: str) -> None:
        """Handle the link's closure. Called once, as the last event."""


@implementer(IPushProducer)
class WorkerIpcConnection(TwistedProtocol):
    """One end of the framed connection between the main process and a worker.

    `writable` is false while the other end is not keeping up.
    """

    _log = Logger()
    transport: Any

    def __init__(self, listener: WorkerIpcListener) -> None:
        self.writable = True
        self.open = True
        self._listener = listener
        self._decoder = FrameDecoder()
        self._close_reason = ""
        self._reading = True

    def write(self, frames: Iterable[FromWorker | ToWorker]) -> None:
        """Send frames in order; drop them if the link is closed.

        Raises ValueError if a frame exceeds the size limit.
        """
        if self.open:
            self.transport.write(b"".join([encode_frame(encode_value(frame)) for frame in frames]))

    def set_reading(self, enabled: bool) -> None:  # noqa: FBT001 - it sets a state
        if self.open and enabled is not self._reading:
            self._reading = enabled
            if enabled:
                self.transport.resumeProducing()
            else:
                self.transport.pauseProducing()

    def abort(self, reason: str) -> None:
        """Abort the connection; `on_ipc_closed` follows in a later reactor iteration."""
        if self.open:
            self.open = self.writable = False
            self._close_reason = reason
            self.transport.abortConnection()

    def flush_and_close(self) -> None:
        """Close the connection after flushing pending writes; `on_ipc_closed` follows."""
        if self.open:
            self.open = self.writable = False
            self._close_reason = "closed by this process"
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    # --- Transport callbacks ---

    def connectionMade(self) -> None:
        self.transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        if not self.open:
            return
        try:
            for frame in self._decoder.feed(data):
                if not self.open:
                    return
                self._listener.on_frame(frame)
        except MalformedFrameError as error:
            # Log it here: the other end only sees the link close, which also stops the worker.
            self._log.error("closing the worker link after an invalid frame: {why}", why=str(error))
            self.abort(str(error))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.open = self.writable = False
        self._listener.on_ipc_closed(self._close_reason or describe_failure(reason))

    def pauseProducing(self) -> None:
        """Record that the write buffer is full (64 KiB)."""
        self.writable = False

    def resumeProducing(self) -> None:
        self.writable = self.open
        if self.open:
            self._listener.on_ipc_writable()

    def stopProducing(self) -> None:
        """Do nothing; `connectionLost` follows."""
