"""Peer transport on an in-memory network: connections, rejection and limits."""

from __future__ import annotations

import pytest
from twisted.internet.defer import fail
from twisted.internet.error import CannotListenError

from crowd.model.codec import pack
from crowd.model.errors import FatalError
from crowd.peers.connection import ACTIVITY_BYTES, WRITE_CHUNK_BYTES
from crowd.peers.transport import BULK_BYTES_MAX, QUEUED_BYTES_MAX, PeerTransport
from crowd.peers.wire import (
    AppendEntries,
    AppendResponse,
    EntryFetched,
    FetchEntry,
    ForwardedProposal,
    SnapshotAck,
    SnapshotChunk,
    TimeoutNow,
    VoteGranted,
    encode_hello,
    encode_peer_message,
)
from crowd.sockets.frames import encode_frame
from tests.unit.peers.network import SilentProtocol, SingleProtocolFactory

MIB = 1024 * 1024


@pytest.fixture
def trio(network, make_node):
    nodes = {name: make_node(name) for name in "abc"}
    network.advance_s(2)
    return nodes


def test_every_pair_is_connected_once(network, trio):
    for name, node in trio.items():
        assert set(node.links.connected_peers) == set("abc") - {name}
        assert sorted(node.recorder.events) == [
            ("connected", peer) for peer in sorted(set("abc") - {name})
        ]
    assert sum(not wire.gone for wire in network.wires) == 6


def test_messages_arrive_in_order(network, trio):
    a, b = trio["a"], trio["b"]
    messages = [AppendResponse(1, number, True, False, 0, 0, True) for number in range(50)]
    assert all(a.send("b", message) for message in messages)
    assert b.send("a", TimeoutNow(3))
    network.settle()
    assert b.recorder.messages() == messages
    assert a.recorder.events[-1] == ("message", "b", TimeoutNow(3))
    assert not trio["c"].recorder.messages()


def test_send_to_disconnected_peer_returns_false_and_queues_nothing(network, make_node):
    a = make_node("a")
    network.settle()
    assert not a.send("b", TimeoutNow(1))
    assert not a.links.has_send_capacity("b")
    assert a.links.queued_bytes("b") == 0


def test_restarted_peer_is_reconnected(network, trio):
    a, c = trio["a"], trio["c"]
    stopped = c.links.stopService()
    network.settle()
    assert stopped.called
    network.advance_s(10)
    assert a.recorder.kinds()[-1] == ("disconnected", "c")
    assert set(a.links.connected_peers) == {"b"}
    c.links.startService()
    network.advance_s(1.25)
    assert set(c.links.connected_peers) == {"a", "b"}
    assert a.recorder.kinds()[-1] == ("connected", "c")


def test_idle_connection_stays_open_and_dead_connection_times_out(network, trio):
    b, c = trio["b"], trio["c"]
    network.advance_s(30)
    assert sorted(b.recorder.events) == [("connected", "a"), ("connected", "c")]
    b.wire_to("c").stuck = c.wire_to("b").stuck = True
    network.down.add("c")
    network.advance_s(2.5)
    assert "c" in b.links.connected_peers
    network.advance_s(1.5)
    assert "c" not in b.links.connected_peers
    assert ("disconnected", "c", "no data received for 3 s") in b.recorder.events
    assert any(event[:2] == ("disconnected", "b") for event in c.recorder.events)


def test_resumed_process_does_not_time_out_peers(network, trio):
    """A ten-minute pause counts as one tick, not 1,200, so pending input is read first."""
    network.clock.advance(600)
    network.settle()
    assert all(len(node.links.connected_peers) == 2 for node in trio.values())


@pytest.mark.parametrize(
    ("options", "expected_text"),
    [
        ({"cluster": "other"}, ("found cluster 'other'; expected 'leads'", "found cluster 'leads'; expected 'other'")),
        ({"members": ("a", "b", "d")}, ("found members 'a b d'", "expected 'a b d'")),
        ({"protocol": 2}, ("found protocol version 2; expected 1",)),
    ],
)  # fmt: skip
def test_cluster_member_or_protocol_mismatch_is_rejected_by_both_sides(
    network, make_node, make_hello, logged, options, expected_text
):
    a = make_node("a")
    b = make_node("b", hello=make_hello("b", **options))
    network.advance_s(3)
    assert not a.recorder.events
    assert not b.recorder.events
    for word in expected_text:
        assert any(word in text for text in logged), (word, logged)


def test_dials_and_log_messages_for_rejected_peer_are_rate_limited(
    network, make_node, make_hello, logged
):
    make_node("a", members=("a", "b"))
    make_node("b", members=("a", "b"), hello=make_hello("b", cluster="other"))
    network.advance_s(30)
    assert network.calls < 60
    assert len([text for text in logged if "no connection to" in text]) <= 4
    network.advance_s(120)
    assert len([text for text in logged if "no connection to" in text]) <= 12


def test_dialed_peer_with_other_identity_is_rejected(network, make_node, logged):
    network.claims["b"] = "x"
    a, b = make_node("a"), make_node("b")
    network.advance_s(3)
    assert not a.recorder.events
    assert not b.recorder.events
    assert any("found x; expected ('b',)" in text for text in logged)


def test_inbound_peer_with_own_name_is_rejected(network, make_node, logged):
    b = make_node("b")
    twin = SilentProtocol()
    network.join(SingleProtocolFactory(twin), "b", network.factories["b"], "b")
    network.settle()
    assert twin.transport.gone
    assert not twin.got
    assert not b.recorder.events
    assert any("the peer presented this node's own name, b" in text for text in logged)


def test_hello_name_differing_from_certificate_is_rejected(network, make_node, make_hello, logged):
    a, b = make_node("a", hello=make_hello("c")), make_node("b")
    network.advance_s(3)
    assert not b.recorder.events
    assert not a.links.connected_peers
    assert any("found node name 'c'; expected 'a'" in text for text in logged)


def test_connection_without_hello_is_closed_after_5s(network, make_node):
    make_node("b")
    stranger = SilentProtocol()
    network.join(SingleProtocolFactory(stranger), "a", network.factories["b"], "b")
    network.advance_s(4.5)
    assert not stranger.transport.gone
    network.advance_s(1.5)
    assert stranger.transport.gone


def test_unauthenticated_connections_are_limited(network, make_node):
    """I7: the 65th is closed immediately."""
    make_node("b")
    strangers = [SilentProtocol() for _ in range(80)]
    for stranger in strangers:
        network.join(SingleProtocolFactory(stranger), "x", network.factories["b"], "b")
        stranger.transport.other.protocol.handshakeCompleted = lambda: None
    network.clock.advance(0)
    assert sum(not stranger.transport.gone for stranger in strangers) <= 64


def test_i7_authenticated_connections_without_hello_are_limited(network, make_node):
    b = make_node("b")
    silent = [SilentProtocol() for _ in range(80)]
    for number, one in enumerate(silent):
        network.join(SingleProtocolFactory(one), f"n{number}", network.factories["b"], "b")
        network.settle()
    assert sum(not one.transport.gone for one in silent) == 64
    network.advance_s(7)
    assert all(one.transport.gone for one in silent)
    make_node("a")
    network.advance_s(2)
    assert set(b.links.connected_peers) == {"a"}


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: b\r\n\r\n",
        b"\xff\xff\xff\xff",
        encode_frame(b"\x80\x04pickle"),
        encode_frame(b""),
        encode_frame(pack([2, 1, 1, True, False, 0, 0])),
    ],
)
def test_i6_garbage_instead_of_hello_closes_connection(network, make_node, garbage):
    b = make_node("b")
    stranger = SilentProtocol()
    network.join(SingleProtocolFactory(stranger), "a", network.factories["b"], "b")
    network.settle()
    stranger.transport.write(garbage)
    network.settle()
    assert stranger.transport.gone
    assert not b.recorder.events
    a = make_node("a")
    network.advance_s(1)
    assert set(a.links.connected_peers) == {"b"}


@pytest.mark.parametrize("garbage", [b"\xff\xff\xff\xff", encode_frame(b"\x80\x04pickle")])
def test_i6_garbage_after_hello_closes_connection_and_peer_reconnects(network, trio, garbage):
    a, b = trio["a"], trio["b"]
    a.wire_to("b").write(garbage)
    network.settle()
    kind, peer, why = b.recorder.events[-1]
    assert (kind, peer) == ("disconnected", "a")
    assert "frame" in why or "not a peer message" in why
    network.advance_s(2)
    assert "b" in a.links.connected_peers


def test_newer_connection_replaces_older(network, trio, make_hello):
    """A peer that silently lost its connection can reconnect immediately."""
    b = trio["b"]
    again = SilentProtocol()
    network.join(SingleProtocolFactory(again), "a", network.factories["b"], "b")
    network.settle()
    again.transport.write(encode_frame(encode_hello(make_hello("a"))))
    network.settle()
    assert b.recorder.events[2:4] == [
        ("disconnected", "a", "replaced by a newer connection"),
        ("connected", "a"),
    ]


def test_disconnect_is_immediate_and_reported_in_later_turn(network, trio):
    a, b = trio["a"], trio["b"]
    b.send("a", TimeoutNow(1))
    a.recorder.inside_send = True  # the recorder fails on a synchronous callback
    a.links.disconnect("b", "it said nonsense")
    a.recorder.inside_send = False
    assert "b" not in a.links.connected_peers
    assert not a.send("b", TimeoutNow(1))
    network.settle()
    assert a.recorder.events[-1] == ("disconnected", "b", "it said nonsense")
    assert not a.recorder.messages()
    a.links.disconnect("nobody", "no such peer")
    network.advance_s(2)
    assert "b" in a.links.connected_peers


def test_i7_slow_peer_gets_control_messages_but_no_bulk_data(network, trio):
    """I7: above 4 MiB queued, entries, proposals, snapshot chunks and repairs are refused."""
    a = trio["a"]
    wire = a.wire_to("b")
    wire.stuck = True
    entry = AppendEntries(1, 0, 0, 0, 0, ((bytes(MIB), 1, 1),))
    taken = 0
    while a.send("b", entry):
        taken += 1
    assert taken <= BULK_BYTES_MAX // MIB + 2
    assert not a.links.has_send_capacity("b")
    assert not a.send("b", ForwardedProposal(b"x"))
    assert not a.send("b", SnapshotChunk(1, 9, 1, bytes(32), 10, 0, b"x"))
    assert not a.send("b", EntryFetched(b"x", 9, 1))
    assert a.send("b", VoteGranted(1))
    assert a.send("b", SnapshotAck(1, bytes(32), 10))
    assert a.send("b", FetchEntry(9))
    assert a.send("b", AppendEntries(1, 0, 0, 0, 0, ()))
    assert a.send("c", entry)  # the limit applies per peer
    wire.stuck = False
    wire.flush()
    network.settle()
    assert a.links.has_send_capacity("b")
    assert a.links.queued_bytes("b") == 0
    assert len(trio["b"].recorder.messages()) == taken + 4


def test_i7_exceeding_queue_limit_closes_connection(network, trio):
    """I7: heartbeats to a peer that never reads must not accumulate without limit."""
    a = trio["a"]
    a.wire_to("b").stuck = True
    link = a.links._active["b"]
    heartbeat = AppendEntries(1, 0, 0, 0, 0, ())
    assert a.send("b", heartbeat)
    link.write(bytes(MIB))
    link.write(bytes(QUEUED_BYTES_MAX - MIB))
    assert a.links.queued_bytes("b") <= QUEUED_BYTES_MAX
    while a.send("b", heartbeat):
        assert a.links.queued_bytes("b") <= QUEUED_BYTES_MAX
    assert a.links.queued_bytes("b") == 0
    network.settle()
    assert a.recorder.kinds()[-1] == ("disconnected", "b")
    assert "send queue overflow" in a.recorder.events[-1][2]


def test_address_in_use_is_fatal(network):

    class Busy:
        def listen(self, factory):
            return fail(CannotListenError("", 2105, OSError(98, "Address already in use")))

    links = PeerTransport(
        network.clock, node_name="a", build_hello=None, dial=None, accept=Busy(), security=PassThroughAuthenticator(),
        listener=None, rng=None,
    )  # fmt: skip
    with pytest.raises(FatalError, match=r"cannot listen for peers: .*in use"):
        links.startService()


def test_stop_waits_only_briefly_for_unresponsive_peer(network, trio):
    a = trio["a"]
    a.wire_to("b").stuck = True
    stopped = a.links.stopService()
    network.settle()
    assert not stopped.called
    network.advance_s(2)
    assert stopped.called
    assert not a.links.connected_peers
    assert ("disconnected", "b", "this node is shutting down") in a.recorder.events


class PassThroughAuthenticator:
    """Transport security stub that performs no checks."""

    def wrap_server_factory(self, factory):
        return factory


def test_receiving_large_message_signals_liveness(trio):
    """Heartbeats are queued behind the message, so they cannot."""
    link = next(iter(trio["b"].links._active.values()))
    recorder = trio["b"].recorder
    message = ForwardedProposal(bytes(MIB))
    frame = encode_frame(encode_peer_message(message))
    before = len(recorder.events)
    for start in range(0, len(frame), 16 << 10):
        link.dataReceived(frame[start : start + (16 << 10)])
    kinds = [what[0] for what in recorder.events[before:]]
    assert kinds[-1] == "message"
    assert kinds[:-1] == ["progress"] * (MIB // ACTIVITY_BYTES)


def test_trickling_message_does_not_signal_liveness(trio):
    """A leader behind such a slow connection should be replaced."""
    link = next(iter(trio["b"].links._active.values()))
    before = len(trio["b"].recorder.events)
    for byte in encode_frame(bytes(MIB))[: ACTIVITY_BYTES - 1]:
        link.dataReceived(bytes((byte,)))
    assert len(trio["b"].recorder.events) == before


@pytest.fixture
def stuck(trio):
    """The blocked connection from a to b, and a large message queued on it."""
    wire, large = trio["a"].links._active["b"].transport, ForwardedProposal(bytes(MIB))
    wire.stuck = True
    assert trio["a"].send("b", large)
    return wire, large


def test_large_message_is_sent_in_chunks_and_progress_signals_liveness(network, trio, stuck):
    """The sender gets no responses until the messages queued behind it have been sent."""
    a, b, (wire, large) = trio["a"], trio["b"], stuck
    assert a.send("b", TimeoutNow(3))
    assert sum(map(len, wire.written)) == WRITE_CHUNK_BYTES
    assert a.links.queued_bytes("b") > MIB - WRITE_CHUNK_BYTES
    before = len(a.recorder.events)
    wire.stuck = False
    wire.flush()
    network.settle()
    assert a.recorder.events[before:] == [("progress", "b")]
    assert b.recorder.messages() == [large, TimeoutNow(3)]
    assert a.links.queued_bytes("b") == 0


def test_send_from_liveness_callback_does_not_interleave_with_chunks(network, trio, stuck):
    """A follower responds to its leader from this callback."""
    a, b, (wire, large) = trio["a"], trio["b"], stuck
    a.recorder.on_partial_message_transferred = lambda name: a.send(name, TimeoutNow(3))
    wire.stuck = False
    wire.flush()
    network.settle()
    assert b.recorder.messages() == [large, TimeoutNow(3)]
