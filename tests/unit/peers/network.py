# ruff: noqa: N802 - Twisted's names
"""In-memory network for peer transport tests, with listeners that record events."""

from __future__ import annotations

from collections import deque

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from crowd.model.errors import PeerRejectedError
from crowd.peers.connection import PeerConnectionState
from crowd.peers.transport import PeerTransport
from crowd.peers.wire import PROTOCOL_VERSION, Hello


class InspectableTransport(PeerTransport):
    """The real transport, with read access to its port and connections."""

    def on_hello_received(self, connection, hello):
        connection.peer_hello = hello
        super().on_hello_received(connection, hello)

    @property
    def listen_address(self):
        return self._port.getHost()

    @property
    def connected_peers(self):
        return {
            name: connection.peer_hello
            for name, connection in self._active.items()
            if connection.state is PeerConnectionState.OPEN
        }

    def queued_bytes(self, name):
        return self._active[name].queued_bytes if name in self._active else 0


class Wire:
    """One end of an in-memory connection; bytes arrive in a later clock turn.

    While `stuck`, nothing is sent, and the producer is paused above 64 KiB, as with TCP.
    """

    latency_s = 0

    def __init__(self, clock, remote_name):
        self.clock = clock
        self.remote_name = remote_name
        self.protocol = None
        self.other = None
        self.gone = False
        self.stuck = False
        self.closing = False
        self.written = deque()
        self.producer = None

    def setTcpNoDelay(self, on):
        assert on

    def registerProducer(self, producer, streaming):
        assert streaming
        self.producer = producer

    def unregisterProducer(self):
        self.producer = None

    def write(self, data):
        if self.gone or self.closing:
            return
        self.written.append(data)
        if self.producer and self.stuck and sum(map(len, self.written)) > 65536:
            self.producer.pauseProducing()
        self.clock.callLater(self.latency_s, self.flush)

    def flush(self):
        if self.stuck or self.gone:
            return
        while self.written and not self.gone:
            data = self.written.popleft()
            if not self.other.gone:
                self.other.protocol.dataReceived(data)
        if self.closing:
            self.end(ConnectionDone())
        elif self.producer:
            self.producer.resumeProducing()

    def loseConnection(self):
        self.closing = True
        self.clock.callLater(0, self.flush)

    def abortConnection(self):
        self.clock.callLater(0, self.end, ConnectionLost())

    def end(self, reason):
        for wire in (self, self.other):
            if not wire.gone:
                wire.gone = True
                wire.protocol.connectionLost(Failure(reason))


class Port:
    """Fake listening port."""

    def __init__(self, network, name):
        self.network, self.name = network, name

    def stopListening(self):
        del self.network.factories[self.name]

    def getHost(self):
        return f"memory:{self.name}"


class Network:
    """Connects nodes by name.

    `down` holds the nodes that accept no connections, and `refused` the blocked (from, to) pairs.
    """

    latency_s = 0

    def __init__(self):
        self.clock = Clock()
        self.factories = {}
        self.down = set()
        self.refused = set()
        self.wires = []
        self.claims = {}
        self.calls = 0

    def settle(self):
        for _ in range(30):
            self.clock.advance(0)

    def advance_s(self, seconds):
        for _ in range(round(seconds / 0.25)):
            self.clock.advance(0.25)
            self.settle()

    def join(self, factory, here, there_factory, there):
        near, far = (
            Wire(self.clock, self.claims.get(there, there)),
            Wire(self.clock, self.claims.get(here, here)),
        )
        near.other, far.other = far, near
        for wire, maker in ((near, factory), (far, there_factory)):
            wire.protocol = maker.buildProtocol(None)
            wire.latency_s = self.latency_s
            self.wires.append(wire)
        for wire, ways in ((near, 2), (far, 3)):  # the dialer's handshake completes first
            wire.protocol.makeConnection(wire)
            self.clock.callLater(ways * self.latency_s, wire.protocol.handshakeCompleted)
        return near.protocol

    def endpoint(self, here, there):
        return Endpoint(self, here, there)


class Endpoint:
    """Fake client endpoint between two nodes, or a node's server endpoint."""

    def __init__(self, network, here, there):
        self.network, self.here, self.there = network, here, there

    def connect(self, factory):
        self.network.calls += 1
        target = self.network.factories.get(self.there)
        is_refused = (self.here, self.there) in self.network.refused
        if is_refused or self.there in self.network.down or target is None:
            return fail(ConnectionLost())
        return succeed(self.network.join(factory, self.here, target, self.there))

    def listen(self, factory):
        self.network.factories[self.here] = factory
        return succeed(Port(self.network, self.here))


class FakeAuthenticator:
    """Fake transport security that identifies a peer by the name on its connection."""

    def wrap_server_factory(self, factory):
        return factory

    def wrap_client_endpoint(self, endpoint):
        return endpoint

    def verify_peer_name(self, transport, candidates):
        if transport.remote_name not in candidates:
            raise PeerRejectedError(f"found {transport.remote_name}; expected {candidates}")
        return transport.remote_name

    def predates_rotation(self, transport):
        return False

    def authenticate_cluster_node(self, transport):
        name = transport.remote_name
        if not name or "." in name:  # a host name, or a node of another cluster
            raise PeerRejectedError(f"found {name}; expected one node of this cluster")
        return name


class Recorder:
    """A `PeerListener` that records events and asserts that none occurs during a send."""

    def __init__(self):
        self.events = []
        self.inside_send = False
        self.waiting = []

    def _record(self, *event):
        assert not self.inside_send
        self.events.append(event)
        for predicate, deferred in list(self.waiting):
            if predicate(self.events):
                self.waiting.remove((predicate, deferred))
                deferred.callback(None)

    def until(self, predicate):
        deferred = Deferred()
        if predicate(self.events):
            deferred.callback(None)
        else:
            self.waiting.append((predicate, deferred))
        return deferred

    def on_peer_connected(self, name, hello):
        self._record("connected", name)

    def on_peer_incompatible(self, name, hello):
        """Not recorded: these tests read the reason from the log."""

    def on_peer_disconnected(self, name, reason):
        self._record("disconnected", name, reason)

    def on_partial_message_transferred(self, name):
        self._record("progress", name)

    def on_peer_message(self, name, message):
        self._record("message", name, message)

    def kinds(self):
        return [event[:2] for event in self.events]

    def messages(self):
        return [event[2] for event in self.events if event[0] == "message"]


def hello_of(
    name, members=("a", "b", "c"), cluster="leads", protocol=PROTOCOL_VERSION, config_index=0
):
    return Hello(
        protocol=protocol,
        format=1,
        cluster=cluster,
        node=name,
        journal_id=name.encode().ljust(16, b"."),
        members=tuple(members),
        config_index=config_index,
        raft_config=b"",
        empty=True,
    )


class Node:
    """One node's peer transport on the in-memory network."""

    def __init__(self, network, name, members=("a", "b", "c"), hello=None):
        self.network, self.name = network, name
        self.recorder = Recorder()
        self.hello = hello or hello_of(name, members)
        self.links = InspectableTransport(
            network.clock,
            node_name=name,
            build_hello=lambda: self.hello,
            dial=lambda address: network.endpoint(name, address),
            accept=Endpoint(network, name, None),
            security=FakeAuthenticator(),
            listener=self.recorder,
            rng=lambda: 0.5,
        )
        self.follow({peer: peer for peer in members})

    def follow(self, peers, dialled=None):
        """Set the members to `peers`; by default, dial those whose names sort higher."""
        above = {peer for peer in peers if peer > self.name}
        self.links.set_peers(peers, above if dialled is None else dialled)

    def send(self, name, message):
        self.recorder.inside_send = True
        try:
            return self.links.send(name, message)
        finally:
            self.recorder.inside_send = False

    def wire_to(self, name):
        """Return this node's end of its newest connection to `name`."""
        return next(
            wire
            for wire in reversed(self.network.wires)
            if wire.remote_name == name and wire.other.remote_name == self.name
        )


class SingleProtocolFactory:
    """Factory that always returns the same protocol instance."""

    def __init__(self, protocol):
        self.protocol = protocol

    def buildProtocol(self, address):
        return self.protocol


class SilentProtocol:
    """Protocol that sends nothing and records event it receives."""

    transport = None

    def makeConnection(self, transport):
        self.transport = transport
        self.got = b""

    def handshakeCompleted(self):
        pass

    def dataReceived(self, data):
        self.got += data

    def connectionLost(self, reason):
        self.reason = reason
