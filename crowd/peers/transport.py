"""Peer transport: maintains one connection to each peer.

The engine designates one node of each pair to dial. If no connection results within a few seconds,
the other dials too, since a firewall may allow only one direction. Both may also be designated,
because their configurations can differ. Neither dials while a connection is open. A newer
connection from a peer replaces the older one, which that peer has already abandoned. If both dial
simultaneously, both keep the connection made by the node whose name sorts first.

The set of peers can change at any time. A node that is not yet a known peer may also connect, since
its configuration may be newer. Its certificate proves that it belongs to this cluster, and the
hellos show which side is behind.

Ordering: a connection delivers messages in the order of `send`. The listener always receives
`on_peer_disconnected` between two connections of the same peer. It is never called from within
`send`, `disconnect` or `set_peers`, so the engine is not re-entered.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.application.service import Service
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from crowd.model.errors import FatalError, PeerRejectedError
from crowd.model.log_throttle import KeyedLogThrottle
from crowd.peers import wire
from crowd.peers.connection import TICK_S, PeerConnection, PeerConnectionState
from crowd.peers.dialer import Dialer, InvalidAddressEndpoint
from crowd.sockets.error_text import describe_failure
from crowd.sockets.frames import encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from twisted.internet.interfaces import IAddress

    from crowd.model.clock import Clock
    from crowd.peers.dialer import PeerEndpoint
    from crowd.peers.tls import MutualTLS
    from crowd.peers.wire import Hello, PeerMessage

BULK_BYTES_MAX: Final = 4 * 1024 * 1024
"""Queue size above which bulk messages (entries, proposals, dead letters, snapshot chunks) are
rejected: half a second at 10 MB/s."""

QUEUED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Queue size above which the connection is aborted: `BULK_BYTES_MAX`, one more frame, and 8 MiB of
votes and heartbeats.
"""

PENDING_HANDSHAKES_MAX: Final = 64
"""Maximum inbound connections in the handshake; more are closed immediately. It allows two for each
of up to 31 peers.
"""

STABLE_CONNECTION_S: Final = 1.0
"""Time after which a connection counts as successful. If it closes sooner, dialing backs off, as
the peer may be rejecting this node. A connection in the opposite direction within this time is a
simultaneous dial, not a replacement.
"""

WARNING_INTERVAL_S: Final = 60.0
"""A repeated error is logged as a warning at this interval, otherwise at debug level."""

LOGGED_ERRORS_MAX: Final = 64
"""Recent warnings kept for deduplication: enough for all peers and as many unknown hosts."""

REPLACED_REASON: Final = "replaced by a newer connection"
"""The reason that the listener receives when a peer connects while it is already connected."""

ROTATION_REASON: Final = "the connection used an earlier cluster CA"
"""The reason that the listener receives if the peer is expected to reconnect with a new certificate."""

_BULK_MESSAGES: Final = (
    wire.ForwardedProposal,
    wire.SnapshotChunk,
    wire.EntryFetched,
    wire.DeadLetterFetched,
    wire.DeliveryResultNotice,
    wire.AdminStatusReply,
)


class PeerListener(Protocol):
    """Receiver of peer events. Its methods run on the reactor thread and must not raise."""

    def on_peer_connected(self, peer: str, hello: Hello) -> None:
        """Handle a peer that has authenticated and sent `hello`. Messages may now flow."""

    def on_peer_incompatible(self, peer: str, hello: Hello) -> None:
        """Note that an authenticated peer was refused, because its hello conflicts with ours."""

    def on_peer_disconnected(self, peer: str, reason: str) -> None:
        """Handle a disconnect. The most recently sent messages may or may not have arrived."""

    def on_partial_message_transferred(self, peer: str) -> None:
        """Note that part of a large message to or from `peer` was transferred."""

    def on_peer_message(self, peer: str, message: PeerMessage) -> None: ...


@dataclass(eq=False)
class PeerTransport(Service):
    """Service that keeps this node connected to its peers. There are none until `set_peers`."""

    log = Logger()

    clock: Clock
    node_name: str
    build_hello: Callable[[], Hello]
    dial: Callable[[str], PeerEndpoint]
    """Returns a plain endpoint for ``host:port``, or raises ValueError if that is invalid."""
    accept: Any
    """The Twisted server endpoint on which peers connect."""
    security: MutualTLS
    listener: PeerListener
    rng: Callable[[], float]
    """Returns a random number in [0, 1)."""

    def __post_init__(self) -> None:
        self._port: Any = None
        self._peers: dict[str, str] = {}  # addresses by name
        self._dialers: dict[str, Dialer] = {}  # fallback dialers for peers that should dial us
        self._connections: dict[PeerConnection, None] = {}  # every live connection, oldest first
        self._active: dict[str, PeerConnection] = {}  # the active connection, by peer name
        self._log_throttle = KeyedLogThrottle[tuple[str, str]](
            WARNING_INTERVAL_S, LOGGED_ERRORS_MAX
        )
        self._ticker = LoopingCall(self._check_connection_timeouts)
        self._ticker.clock = self.clock  # type: ignore[assignment]  # of the interface's type
        self._all_closed: Deferred[None] | None = None
        self._encoded: tuple[PeerMessage | None, bytes] = (None, b"")  # the last message sent

    def _create_dialer(self, peer: str, address: str, *, peer_dials_first: bool) -> Dialer:
        try:
            endpoint = self.dial(address)
        except ValueError as error:
            endpoint = InvalidAddressEndpoint(ValueError(f"invalid address: {error}"))

        def on_failure(reason: str) -> None:
            detail = f"cannot connect to {address}: {reason}"
            if peer_dials_first:
                detail = f"the peer has not dialed this node, and this node {detail}. If the peer is running, allow connections in at least one direction"
            self._log_connection_error(peer, detail)

        return Dialer(
            self.clock,
            self.security.wrap_client_endpoint(endpoint),
            PeerConnectionFactory(self, peer),
            on_failure=on_failure,
            rng=self.rng,
            peer_dials_first=peer_dials_first,
        )

    def startService(self) -> None:  # noqa: N802 - Twisted's
        """Listen for peers and start dialing them. Raises FatalError if listening fails."""
        super().startService()  # type: ignore[no-untyped-call]  # Twisted's
        self._all_closed = None
        factory = PeerConnectionFactory(self)
        results: list[Any] = []
        self.accept.listen(self.security.wrap_server_factory(factory)).addBoth(results.append)
        # Twisted's endpoints listen synchronously, so any failure is known by now.
        port = results[0] if results else "the endpoint did not start listening synchronously"
        if not hasattr(port, "stopListening"):
            detail = describe_failure(port) if isinstance(port, Failure) else port
            raise FatalError(f"cannot listen for peers: {detail}")
        self._port = port
        self._ticker.start(TICK_S, now=False)
        for dialer in self._dialers.values():
            dialer.start()

    def stopService(self) -> Deferred[None]:  # noqa: N802 - Twisted's
        """Close all connections. The Deferred fires when they are gone, within 1.5 s.

        Data already handed to the socket transport is still sent.
        """
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        for dialer in self._dialers.values():
            dialer.stop()
        waits: list[Deferred[Any]] = []
        if self._port is not None:
            waits.append(maybeDeferred(self._port.stopListening))
            self._port = None
        self._all_closed = Deferred()
        waits.append(self._all_closed)
        for connection in list(self._connections):
            connection.close("this node is shutting down")
        self._finish_stop_if_disconnected()
        return gatherResults(waits, consumeErrors=True).addCallback(lambda _: None)

    def _finish_stop_if_disconnected(self) -> None:
        # The ticker keeps running until now, to abort connections that the peer does not close.
        if self._all_closed is not None and not self._connections:
            if self._ticker.running:
                self._ticker.stop()
            all_closed, self._all_closed = self._all_closed, None
            all_closed.callback(None)

    # --- Interface for the replica ---

    def set_peers(self, peers: Mapping[str, str], to_dial: Collection[str]) -> None:
        """Set the peers to stay connected to, as ``host:port`` by name.

        Peers in `to_dial` are dialed immediately if the service is running and they are not
        connected, and are redialed if their address changed. The others get a few seconds to dial
        first; an existing outbound connection to them is kept.

        Connections to removed peers are closed after flushing the socket transport, and
        `on_peer_disconnected` follows in a later reactor iteration. A connection accepted from a
        node that was never a peer is kept. This node's own name is ignored in both arguments.

        May be called at any time on the reactor thread, including from a listener method.
        """
        before = self._peers
        self._peers = {name: peers[name] for name in sorted(peers) if name != self.node_name}
        close_reasons = {
            name: "removed from the cluster" for name in before if name not in self._peers
        }
        for name, dialer in list(self._dialers.items()):
            address, should_dial = self._peers.get(name), name in to_dial
            if address == before[name] and should_dial is not dialer.peer_dials_first:
                continue
            self._dialers.pop(name).stop()
            if should_dial and not dialer.peer_dials_first and address is not None:
                close_reasons[name] = f"address changed to {address}"
        for name in close_reasons:
            self._clear_logged_errors(name)
        for connection in list(self._connections):
            name = connection.name or connection.dialed_peer or ""
            if name in close_reasons:
                connection.close(close_reasons[name])
        for name, address in self._peers.items():
            if name not in self._dialers:
                dialer = self._create_dialer(name, address, peer_dials_first=name not in to_dial)
                self._dialers[name] = dialer
                if self.running:
                    dialer.start(is_connected=self._has_connection(name))

    def _has_connection(self, peer: str) -> bool:
        """Return whether a connection to `peer` is open or an outbound one is being set up."""
        return any(
            connection.dialed_peer == peer or self._active.get(peer) is connection
            for connection in self._connections
            if connection.state is not PeerConnectionState.CLOSED
        )

    def has_send_capacity(self, peer: str) -> bool:
        """Return whether the send buffer for `peer` has room for a large message."""
        connection = self._active.get(peer)
        return (
            connection is not None
            and connection.state is PeerConnectionState.OPEN
            and connection.queued_bytes < BULK_BYTES_MAX
        )

    def send(self, peer: str, message: PeerMessage) -> bool:
        """Queue `message` for `peer`, in order, and return whether it was accepted.

        Returns False if `peer` is not connected, or for a bulk message (entries, proposals,
        snapshot chunks) if at least `BULK_BYTES_MAX` are queued. Votes and heartbeats are accepted
        up to `QUEUED_BYTES_MAX`, at which point the connection is aborted. True does not guarantee
        delivery.

        Raises ValueError if the message exceeds the maximum frame size.
        """
        connection = self._active.get(peer)
        if connection is None or connection.state is not PeerConnectionState.OPEN:
            return False
        if connection.queued_bytes >= BULK_BYTES_MAX and _is_subject_to_backpressure(message):
            return False
        if message is not self._encoded[0]:  # the same entries go to every follower
            self._encoded = message, encode_frame(wire.encode_peer_message(message))
        connection.write(self._encoded[1])
        if connection.queued_bytes > QUEUED_BYTES_MAX:
            connection.abort(
                f"send queue overflow: the peer has not read {connection.queued_bytes:,} bytes"
            )
            return False
        return True

    def disconnect(self, peer: str, reason: str) -> None:
        """Abort the connection to `peer`. `on_peer_disconnected` follows, and dialing resumes.

        A connection that is still being set up is aborted too, because it carried this node's old
        hello.
        """
        for connection in list(self._connections):
            if connection.name == peer and connection.state is not PeerConnectionState.CLOSED:
                connection.abort(reason)

    # --- Callbacks from connections ---

    def authenticate_peer(self, connection: PeerConnection) -> str:
        """Return the peer's authenticated name: the dialed peer, or any node of this cluster."""
        if connection.dialed_peer is not None:
            return self.security.verify_peer_name(connection.transport, (connection.dialed_peer,))
        name = self.security.authenticate_cluster_node(connection.transport)
        if name == self.node_name:
            raise PeerRejectedError(f"the peer presented this node's own name, {name}")
        return name

    def on_connection_made(self, connection: PeerConnection) -> None:
        """Register a new connection, or abort it if stopping or too many are in handshake."""
        self._connections[connection] = None
        if not self.running:
            connection.abort("this node is shutting down")
        elif connection.dialed_peer is None:
            pending = sum(
                one.dialed_peer is None and one.opened_at_s is None for one in self._connections
            )
            if pending > PENDING_HANDSHAKES_MAX:
                connection.abort(f"too many pending handshakes ({pending})")

    def on_hello_received(self, connection: PeerConnection, hello: Hello) -> None:
        """Close the connection if `hello` is incompatible; else make it the peer's active one."""
        peer = connection.name
        assert peer is not None, "hello before authentication"
        mismatch = wire.handshake_mismatch_reason(self.build_hello(), hello, peer)
        if mismatch is not None:
            connection.close(mismatch)
            self.listener.on_peer_incompatible(peer, hello)
            return
        older = self._active.get(peer)
        if older is not None and self._is_simultaneous_dial(older, connection):
            connection.opened_at_s = older.opened_at_s  # so that no warning is logged
            connection.close(
                "duplicate connection: both nodes connected to each other at the same time"
            )
            return
        if older is not None:
            older.abort(REPLACED_REASON)
            self._notify_listener_of_disconnect(older)
            if connection.state is PeerConnectionState.CLOSED:
                return  # closed by the listener while it handled the older one's disconnect
        self._active[peer] = connection
        connection.opened_at_s = self.clock.seconds()
        self._clear_logged_errors(peer)
        connection.mark_handshake_complete()
        dialer = self._dialers.get(peer)
        if dialer is not None:
            dialer.cancel_attempt()  # in case the peer dialed
        self.log.info(
            "connected to peer {peer}", peer=peer, dialled=connection.dialed_peer is not None
        )
        self.listener.on_peer_connected(peer, hello)

    def _is_simultaneous_dial(self, older: PeerConnection, connection: PeerConnection) -> bool:
        """Return whether both nodes dialed each other at once and the older connection is kept."""
        is_own, was_own = connection.dialed_peer is not None, older.dialed_peer is not None
        is_lower = self.node_name < (connection.name or "")
        return not self._is_long_lived(older) and is_own is not was_own and was_own is is_lower

    def _is_long_lived(self, connection: PeerConnection) -> bool:
        since_s = connection.opened_at_s
        return since_s is not None and self.clock.seconds() - since_s >= STABLE_CONNECTION_S

    def on_partial_message_transferred(self, connection: PeerConnection) -> None:
        assert connection.name is not None, "data before authentication"
        self.listener.on_partial_message_transferred(connection.name)

    def on_message_received(self, connection: PeerConnection, message: PeerMessage) -> None:
        """Pass a peer's message to the listener synchronously, as there are thousands per second."""
        assert connection.name is not None, "data before authentication"
        self.listener.on_peer_message(connection.name, message)

    def on_connection_closing(self, connection: PeerConnection) -> None:
        """Report the disconnect in a later reactor iteration, as this may run inside `send`."""
        self.clock.callLater(0, self._notify_listener_of_disconnect, connection)

    def on_connection_lost(self, connection: PeerConnection) -> None:
        """Forget the connection, and redial the peer if it has no other."""
        self._notify_listener_of_disconnect(connection)
        del self._connections[connection]
        if connection.opened_at_s is None:
            peer_label = connection.name or connection.dialed_peer or "an unknown peer"
            self._log_connection_error(
                peer_label, connection.close_reason, _format_address(connection.address)
            )
        # Use the current dialer: the original may have been stopped, or the connection was inbound.
        peer = connection.dialed_peer or connection.name or ""
        dialer = self._dialers.get(peer)
        if dialer is not None and not self._has_connection(peer):
            was_stable = self._is_long_lived(connection) or self._is_rotated_out(connection)
            dialer.on_connection_closed(was_stable=was_stable)
        self._finish_stop_if_disconnected()

    def _notify_listener_of_disconnect(self, connection: PeerConnection) -> None:
        """Report a disconnect to the listener, once, if `connection` is the peer's active one."""
        peer = connection.name
        if peer is not None and self._active.get(peer) is connection:
            del self._active[peer]
            reason = why = connection.close_reason
            if reason != REPLACED_REASON and self._is_rotated_out(connection):
                reason, why = ROTATION_REASON, f"{why}; {ROTATION_REASON}"
            self.log.info("disconnected from peer {peer}: {why}", peer=peer, why=why)
            self.listener.on_peer_disconnected(peer, reason)

    def _is_rotated_out(self, connection: PeerConnection) -> bool:
        return self.security.predates_rotation(connection.transport)

    def _log_connection_error(self, peer_label: str, detail: str, address: str = "") -> None:
        """Log why there is no connection to `peer_label`, demoting recent repeats to debug level."""
        is_new = self._log_throttle.allow((peer_label, detail), self.clock.seconds())
        log = self.log.warn if is_new else self.log.debug
        log("no connection to {peer}{at}: {why}", peer=peer_label, at=address, why=detail)

    def _clear_logged_errors(self, peer: str) -> None:
        """Reset log deduplication for a peer, so that its next connection error is a warning."""
        for label, detail in self._log_throttle.keys:
            if label == peer:
                self._log_throttle.reset((label, detail))

    def _check_connection_timeouts(self) -> None:
        for connection in list(self._connections):
            connection.check_timeouts()


class PeerConnectionFactory(Factory):
    noisy = False

    def __init__(self, owner: PeerTransport, dialed_peer: str | None = None) -> None:
        self._owner, self._dialed_peer = owner, dialed_peer

    def buildProtocol(self, addr: IAddress | None) -> PeerConnection:  # noqa: N802 - Twisted's
        connection = PeerConnection(self._owner, dialed_peer=self._dialed_peer)
        connection.address = addr
        return connection


def _format_address(address: Any) -> str:
    host, port = getattr(address, "host", None), getattr(address, "port", None)
    return "" if host is None else f" at {host}:{port}"


def _is_subject_to_backpressure(message: PeerMessage) -> bool:
    if isinstance(message, wire.AppendEntries):
        return bool(message.entries)
    return isinstance(message, _BULK_MESSAGES)
