"""One-way reachability: the passive side of a pair dials as a fallback after a delay."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.peers.dialer import DELAY_FALLBACK_S
from tests.unit.peers.network import Network, Node

SOON_S = DELAY_FALLBACK_S + 1


@pytest.fixture
def pair(network, make_node):
    """Two nodes where a is the dialer but cannot reach b."""
    network.refused.add(("a", "b"))
    return make_node("a", members="ab"), make_node("b", members="ab")


def assert_one_stable_connection(network, *nodes, for_s=60):
    """Assert one connection per pair, and no new dials or events for `for_s` seconds."""
    recorder, network.calls = [len(node.recorder.events) for node in nodes], 0
    network.advance_s(for_s)
    assert network.calls == 0
    assert [len(node.recorder.events) for node in nodes] == recorder
    for node in nodes:
        assert set(node.links.connected_peers) == {one.name for one in nodes} - {node.name}
        assert len(node.links._connections) == len(nodes) - 1


def test_peer_behind_inbound_firewall_dials_out(network, pair):
    """It also does so after a disconnection, and after either node restarts."""
    network.advance_s(SOON_S)
    assert_one_stable_connection(network, *pair)
    for node in pair:
        node.links.disconnect("b" if node.name == "a" else "a", "test")
        network.advance_s(SOON_S)
        assert_one_stable_connection(network, *pair)
        node.links.stopService()
        network.advance_s(3)
        node.links.startService()
        network.advance_s(SOON_S)
        assert_one_stable_connection(network, *pair)


def test_fallback_dial_is_delayed(network, make_node):
    """Otherwise all peers would dial a restarting node at once."""
    make_node("b", members="ab")
    network.advance_s(DELAY_FALLBACK_S / 2)
    assert network.calls == 0


def test_single_node_never_dials(network, make_node):
    make_node("a", members="a")
    network.advance_s(60)
    assert network.calls == 0


def test_pair_connects_despite_wrong_address_on_one_side(network, make_node):
    a, b = make_node("a", members="ab"), make_node("b", members="ab")
    a.follow({"b": "nowhere"})
    network.advance_s(SOON_S)
    assert_one_stable_connection(network, a, b)


def test_fallback_dial_uses_new_address_after_disconnection(network, pair):
    network.advance_s(SOON_S)
    a, b = pair
    before = len(b.recorder.events)
    network.factories["elsewhere"] = network.factories.pop("a")
    network.claims["elsewhere"] = "a"
    b.follow({"a": "elsewhere"})
    network.advance_s(SOON_S)
    assert len(b.recorder.events) == before
    a.links.disconnect("b", "test")
    network.advance_s(SOON_S)
    assert_one_stable_connection(network, a, b)


def test_fallback_dials_to_dead_peer_are_infrequent(network, make_node):
    make_node("b", members="ab")
    network.advance_s(60)
    assert network.calls <= 120 / DELAY_FALLBACK_S


def test_fallback_dial_from_removed_member_is_rejected(network, pair, make_hello, logged):
    a, b = pair
    network.advance_s(SOON_S)
    a.hello = make_hello("a", members="a", config_index=7)
    a.follow({})
    network.advance_s(60)
    assert not a.links.connected_peers
    assert not b.links.connected_peers
    assert any("b is not a cluster member (members: a)" in text for text in logged)


def test_mutually_unreachable_nodes_both_log_failure_once_per_minute(logged, network, pair):
    network.refused.add(("b", "a"))
    network.advance_s(55)
    why = "cannot connect to {}: connection lost"
    assert logged == [
        "no connection to b: " + why.format("b"),
        "no connection to a: the peer has not dialed this node, and this node " + why.format("a")
        + ". If the peer is running, allow connections in at least one direction",
    ]  # fmt: skip


@pytest.mark.parametrize("latency_s", [0, 0.25, 0.5])
def test_simultaneous_dials_keep_connection_from_lower_name(
    logged, network, make_node, make_hello, latency_s
):
    """Both sides choose the same connection, although each opened the other one first."""
    network.latency_s = latency_s
    a, b = (make_node(name, hello=make_hello(name, "ab"), members=name) for name in "ab")
    a.follow({"b": "b"}, dialled="b")
    b.follow({"a": "a"}, dialled="a")
    network.advance_s(SOON_S)
    assert len(network.wires) == 4
    assert a.links._active["b"].dialed_peer == "b"
    assert not [text for text in logged if "no connection to" in text]
    assert_one_stable_connection(network, a, b)


@settings(max_examples=100, deadline=None)
@given(
    st.sampled_from([0, 0.25, 0.5, 1]),
    st.sampled_from(["", "a", "b"]),
    st.sampled_from([set(), {("a", "b")}, {("b", "a")}]),
    st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 40)), max_size=4),
    st.randoms(use_true_random=False),
)
def test_two_nodes_converge_to_one_connection_with_one_way_reachability(
    latency_s, older, refused, losses, chance
):
    """Covers latency, disconnections and an older node without the simultaneous-dial rule."""
    network = Network()
    network.latency_s = latency_s
    nodes = {name: Node(network, name, members="ab") for name in "ab"}
    for name, node in nodes.items():
        node.links.rng = chance.random
        if name == older:
            node.links._is_simultaneous_dial = lambda *_: False
        node.links.startService()
    if older != "b":  # an older b does not dial as a fallback
        network.refused = refused
    for name, quarters in losses:
        nodes[name].links.disconnect("b" if name == "a" else "a", "test")
        network.advance_s(quarters / 4)
    network.advance_s(30)
    assert_one_stable_connection(network, *nodes.values(), for_s=20)
