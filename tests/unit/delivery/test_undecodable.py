"""Delivery of a stored message that does not decode."""

from __future__ import annotations

from tests.unit.delivery.rig import OK, Cluster, Node, consumer, stored


def test_undecodable_message_becomes_a_dead_letter_and_the_next_is_delivered():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"truncated")[:-3], b"intact")
    node.pass_s(1)
    assert node.bodies("c") == [b"intact"]
    assert [(each.position, each.state) for each in cluster.ledger.dead_letters.values()] == [
        (1, "dead")
    ]
    assert not node.fatal
