"""Delivery when the cluster has no capacity for more dead letters."""

from __future__ import annotations

from crowd.delivery.progress_reporter import LETTERS_TIMEOUT_S
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.ledger.dead_letter_records import DeadLetterRecords
from crowd.model.command import PurgeDeadLetters
from tests.unit.delivery.rig import OK, Cluster, Node, consumer

BAD = ConsumerResponse(400)


def with_letter_limit(count, *consumers):
    """Return a cluster limited to `count` letters, and its leader."""
    cluster = Cluster(*consumers)
    cluster.ledger.dead_letters._records = DeadLetterRecords(count_max=count)
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    return cluster, node


def alarms(node):
    return {each.name: each.alarm for each in node.dispatcher.progress_of_consumers()}


def test_message_waits_with_an_alarm_at_the_cluster_letter_limit():
    cluster, node = with_letter_limit(2, consumer("c", concurrency=1))
    cluster.accept(b"1", b"2", b"3", b"4")
    node.pass_s(1)
    assert len(cluster.ledger.dead_letters) == 2
    assert alarms(node) == {"c": True}
    cluster.append(PurgeDeadLetters("operator", (1,)))
    node.pass_s(10)
    assert len(cluster.ledger.dead_letters) == 2
    assert alarms(node) == {"c": True}
    node.respond = lambda *_: OK
    node.pass_s(10)
    assert alarms(node) == {"c": False}
    assert cluster.ledger.lowest_delivery_watermark == 4
    assert node.fatal == []


def test_two_consumers_competing_for_the_last_letter_slot_lose_nothing():
    """The consumer whose proposal the ledger ignored keeps its message."""
    cluster, node = with_letter_limit(1, consumer("b"), consumer("c"))
    cluster.accept(b"1")
    node.pass_s(1)
    assert len(cluster.ledger.dead_letters) == 1
    assert alarms(node) == {"b": False, "c": False}
    node.pass_s(LETTERS_TIMEOUT_S)
    assert sorted(alarms(node).values()) == [False, True]
    cluster.append(PurgeDeadLetters("operator", (1,)))
    node.pass_s(5)
    assert len(cluster.ledger.dead_letters) == 1
    assert cluster.ledger.lowest_delivery_watermark == 1
    assert alarms(node) == {"b": False, "c": False}


def test_rest_of_a_partly_applied_dead_letter_proposal_is_retried():
    cluster, node = with_letter_limit(3, consumer("b", concurrency=2), consumer("c", concurrency=2))
    cluster.accept(b"1", b"2")
    node.pass_s(1 + LETTERS_TIMEOUT_S)
    assert len(cluster.ledger.dead_letters) == 3
    assert True in alarms(node).values()
    cluster.append(PurgeDeadLetters("operator", (1, 2)))
    node.pass_s(5)
    assert cluster.ledger.lowest_delivery_watermark == 2
    assert [letter.consumer for letter in cluster.ledger.dead_letters.values()] == [2, 2]
    assert alarms(node) == {"b": False, "c": False}
