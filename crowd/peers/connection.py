r"""One peer connection: handshake, hello, framing, keep-alives and send buffering.

The peer is authenticated first, then hellos are exchanged, and only then messages.
``crowd.peers.transport`` creates connections and calls `check_timeouts` every half second. Timeouts
count these ticks instead of elapsed time: a process that was suspended gets one tick on resuming,
not six, so it reads pending data before declaring a peer dead.

    HANDSHAKING --TLS, identity--> AWAITING_HELLO --hello--> OPEN
        \_______________________________\_____________________\__ anything else --> CLOSED
"""

from __future__ import annotations

from collections import deque
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.interfaces import IHandshakeListener, IPushProducer
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.internet.protocol import connectionDone
from zope.interface import implementer

from crowd.model.errors import MalformedFrameError, PeerRejectedError
from crowd.peers.wire import Hello, PeerMessage, decode_hello, decode_peer_message, encode_hello
from crowd.sockets.error_text import describe_failure
from crowd.sockets.frames import FRAME_BYTES_MAX, KEEP_ALIVE, FrameDecoder, encode_frame

if TYPE_CHECKING:
    from twisted.internet.interfaces import IAddress
    from twisted.python.failure import Failure

TICK_S: Final = 0.5

HELLO_TICKS_MAX: Final = 10
"""Timeout until the peer's handshake message (`Hello`): 5 s is ample for three round trips."""

RECEIVE_TIMEOUT_TICKS: Final = 6
"""The connection is dead after 3 s without data, since a peer sends at least once a second."""

KEEP_ALIVE_TICKS: Final = 2
"""A keep-alive is sent after 1 s idle, so two can be late before the peer's 3 s timeout."""

ACTIVITY_BYTES: Final = 64 * 1024
"""Receiving this much of an incomplete message counts as a sign of life. At 1 Mbit/s that happens
within an election timeout; a slower network is unusable anyway.
"""

WRITE_CHUNK_BYTES: Final = 256 * 1024
"""Larger frames are written in chunks of this size, each after the previous one has drained. Each
chunk counts as a sign of life, and no single reactor iteration has to encrypt 16 MiB."""

CLOSING_TICKS_MAX: Final = 2
"""The peer has 1 s to read the remaining data and close before the connection is aborted."""

HELLO_BYTES_MAX: Final = 64 * 1024
"""Maximum size of the handshake message (`Hello`). Its fields need at most 20 KiB."""


class PeerConnectionState(Enum):
    HANDSHAKING = auto()
    AWAITING_HELLO = auto()
    OPEN = auto()
    CLOSED = auto()


class PeerConnectionOwner(Protocol):
    """Interface for the object that handles a peer connection's events, on the reactor thread."""

    def authenticate_peer(self, connection: PeerConnection) -> str:
        """Return the peer's authenticated name, or raise PeerRejectedError."""

    def build_hello(self) -> Hello: ...

    def on_connection_made(self, connection: PeerConnection) -> None:
        """Handle a new, unauthenticated connection. May abort it."""

    def on_hello_received(self, connection: PeerConnection, hello: Hello) -> None:
        """Check the peer's handshake message, then mark the handshake complete or close."""

    def on_partial_message_transferred(self, connection: PeerConnection) -> None:
        """Note that part of a large message was sent or received, so the peer is alive."""

    def on_message_received(self, connection: PeerConnection, message: PeerMessage) -> None: ...

    def on_connection_closing(self, connection: PeerConnection) -> None:
        """Handle a connection that is closing: nothing more is sent or received on it."""

    def on_connection_lost(self, connection: PeerConnection) -> None:
        """Handle the loss of the connection. Called once, after `on_connection_closing`."""


@implementer(IHandshakeListener, IPushProducer)
class PeerConnection(TwistedProtocol):
    """A connection to a peer: outbound to `dialed_peer`, or inbound if that is None."""

    transport: Any  # Twisted's ITransport lacks methods that its TCP and TLS transports both have

    def __init__(self, owner: PeerConnectionOwner, *, dialed_peer: str | None = None) -> None:
        self.dialed_peer = dialed_peer
        self.address: IAddress | None = None
        self.name: str | None = None
        """The peer's name, once its certificate is verified."""
        self.close_reason = ""
        self.opened_at_s: float | None = None
        """When the owner accepted the peer's `Hello`."""
        self.state = PeerConnectionState.HANDSHAKING
        self.queued_bytes = 0
        """Bytes queued here for the transport, which itself buffers at most `WRITE_CHUNK_BYTES`."""
        self._owner = owner
        self._decoder = FrameDecoder(FRAME_BYTES_MAX, first_bytes_max=HELLO_BYTES_MAX)
        self._queue: deque[bytes] = deque()
        self._sent_bytes = 0  # of the first queued frame
        self._paused = False
        self._waiting_ticks = 0  # since connecting, or since closing began
        self._silent_ticks = 0  # since data was last received
        self._activity_bytes = (
            0  # of an incomplete message, since the last `on_partial_message_transferred`
        )
        self._quiet_ticks = 0  # since a frame was sent

    def connectionMade(self) -> None:  # noqa: N802 - Twisted's
        # Disable Nagle's algorithm: a 30-byte response must not wait for the previous TCP ACK.
        self.transport.setTcpNoDelay(True)
        self._owner.on_connection_made(self)

    def handshakeCompleted(self) -> None:  # noqa: N802 - Twisted's
        """Authenticate the peer after TLS and send `Hello`, before any of its data is read."""
        if self.state is not PeerConnectionState.HANDSHAKING:
            return
        try:
            self.name = self._owner.authenticate_peer(self)
        except PeerRejectedError as error:
            self.abort(str(error))
            return
        self.state = PeerConnectionState.AWAITING_HELLO
        self.transport.registerProducer(self, True)
        self.write(encode_frame(encode_hello(self._owner.build_hello())))

    def dataReceived(self, data: bytes) -> None:  # noqa: N802 - Twisted's
        self._silent_ticks = 0
        if self.state not in (PeerConnectionState.AWAITING_HELLO, PeerConnectionState.OPEN):
            return
        try:
            for frame in self._decoder.feed(data):
                self._decode_and_dispatch_frame(frame)
        except (MalformedFrameError, PeerRejectedError) as error:
            self.close(str(error))
        self._activity_bytes = min(self._activity_bytes + len(data), self._decoder.buffered_bytes)
        if self._activity_bytes >= ACTIVITY_BYTES and self.state is PeerConnectionState.OPEN:
            self._activity_bytes = 0
            self._owner.on_partial_message_transferred(self)

    def _decode_and_dispatch_frame(self, frame: bytes) -> None:
        # Check the state for each frame, because handling the previous one may have closed the
        # connection.
        if self.state is PeerConnectionState.OPEN:
            if frame:  # an empty frame is a keep-alive
                self._owner.on_message_received(self, decode_peer_message(frame))
        elif self.state is PeerConnectionState.AWAITING_HELLO:
            self._owner.on_hello_received(self, decode_hello(frame))

    def connectionLost(self, reason: Failure = connectionDone) -> None:  # noqa: N802 - Twisted's
        self._mark_closed(describe_failure(reason))
        self._owner.on_connection_lost(self)

    def pauseProducing(self) -> None:  # noqa: N802 - Twisted's
        """Start queueing frames, because the transport's 64 KiB buffer is full."""
        self._paused = True

    def resumeProducing(self) -> None:  # noqa: N802 - Twisted's
        """Write queued frames until the transport is full again."""
        self._paused = False
        if self._sent_bytes and self.state is PeerConnectionState.OPEN:
            self._owner.on_partial_message_transferred(self)
        self._write_queued_frames()

    def _write_queued_frames(self) -> None:
        while self._queue and not self._paused:
            frame, start = self._queue[0], self._sent_bytes
            chunk = frame[start : start + WRITE_CHUNK_BYTES]
            self._sent_bytes += len(chunk)
            self.queued_bytes -= len(chunk)
            if self._sent_bytes == len(frame):
                self._queue.popleft()
                self._sent_bytes = 0
            self.transport.write(chunk)

    def stopProducing(self) -> None:  # noqa: N802 - Twisted's
        """Do nothing: the connection is closing, and `connectionLost` follows."""

    def mark_handshake_complete(self) -> None:
        """Allow Raft and other messages, now that the peer's `Hello` is accepted."""
        assert self.state is PeerConnectionState.AWAITING_HELLO, self.state
        self.state = PeerConnectionState.OPEN
        self._silent_ticks = 0

    def write(self, frame: bytes) -> None:
        """Send `frame`, in order. It is dropped if the connection is closed."""
        if self.state is PeerConnectionState.CLOSED:
            return
        self._quiet_ticks = 0
        # The queue may hold the rest of a frame even when not paused: see `resumeProducing`.
        if self._queue or self._paused or len(frame) > WRITE_CHUNK_BYTES:
            self._queue.append(frame)
            self.queued_bytes += len(frame)
            self._write_queued_frames()
        else:
            self.transport.write(frame)

    def close(self, reason: str) -> None:
        """Close the connection after flushing the data already written to its transport.

        A rejected peer thus still gets this node's handshake, and can log what is incompatible.
        """
        if self.state is not PeerConnectionState.CLOSED:
            self._mark_closed(reason)
            self.transport.unregisterProducer()  # TLS would wait for the producer to finish
            self.transport.loseConnection()

    def abort(self, reason: str) -> None:
        self._mark_closed(reason)
        self.transport.abortConnection()

    def check_timeouts(self) -> None:
        """Send a keep-alive if idle, or abort on a timeout. Must be called every `TICK_S`."""
        self._waiting_ticks += 1
        self._silent_ticks += 1
        self._quiet_ticks += 1
        if self.state is PeerConnectionState.OPEN:
            if self._silent_ticks > RECEIVE_TIMEOUT_TICKS:
                self.abort(f"no data received for {RECEIVE_TIMEOUT_TICKS * TICK_S:g} s")
            elif self._quiet_ticks >= KEEP_ALIVE_TICKS and not self._queue:
                self.write(KEEP_ALIVE)
        elif self.state is PeerConnectionState.CLOSED:
            if self._waiting_ticks > CLOSING_TICKS_MAX:
                self.transport.abortConnection()
        elif self._waiting_ticks > HELLO_TICKS_MAX:
            phase = "TLS" if self.state is PeerConnectionState.HANDSHAKING else "peer"
            self.abort(f"{phase} handshake timed out after {HELLO_TICKS_MAX * TICK_S:g} s")

    def _mark_closed(self, reason: str) -> None:
        """Mark the connection closed and notify its owner, unless it already is closed."""
        if self.state is PeerConnectionState.CLOSED:
            return
        self.state = PeerConnectionState.CLOSED
        self.close_reason = reason
        self._waiting_ticks = 0
        self._queue.clear()
        self.queued_bytes = 0
        self._owner.on_connection_closing(self)
