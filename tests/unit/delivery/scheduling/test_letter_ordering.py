"""Ordering of replayed dead letters for an ordered consumer."""

from __future__ import annotations

from crowd.delivery.backlog_loader import TAKEOVER_DELAY_S
from crowd.delivery.scheduling.order import ALL, LETTERS_QUEUED_MAX, OrderingKeyExtractor
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.delivery.scheduling.pending_queue import LETTER_LOOKUPS_MAX
from crowd.delivery.scheduling.retry_state import dead_letter_number
from crowd.model.command import ReplayDeadLetters
from tests.unit.delivery.rig import Cluster, Node, consumer, stored
from tests.unit.delivery.scheduling.test_scheduler import OK, make_scheduler

COUNT = 2 * LETTER_LOOKUPS_MAX + 1


def test_no_letter_is_attempted_until_all_are_sorted_by_position():
    """The oldest message may have the highest letter number."""
    scheduler = make_scheduler(4, order=OrderingKeyExtractor("all"))
    numbers = range(1, COUNT + 1)
    position_of = lambda number: COUNT + 1 - number  # noqa: E731
    for is_complete in (False, False, True):
        assert scheduler.queue.dead_letter_awaiting_ordering_key == 0
        assert scheduler.set_dead_letters_to_redeliver(numbers, 0.0, position_of) == is_complete
    attempted = []
    while len(attempted) < COUNT:
        while scheduler.queue.dead_letter_awaiting_ordering_key:
            scheduler.queue.set_dead_letter_ordering_key(ALL)
        attempt = scheduler.next_attempt(0.0)
        attempted.append(dead_letter_number(attempt.position))
        assert scheduler.next_attempt(0.0) is None, "one at a time"
        scheduler.complete_attempt(attempt.position, OK, 0.0, 0.0)
    assert attempted == sorted(numbers, reverse=True)


def test_letters_queued_behind_one_key_are_limited():
    scheduler = make_scheduler(4, order=OrderingKeyExtractor("path"))
    while not scheduler.set_dead_letters_to_redeliver(range(1, 2 * LETTERS_QUEUED_MAX), 0.0):
        pass
    opened = 0
    while scheduler.queue.dead_letter_awaiting_ordering_key:
        scheduler.queue.set_dead_letter_ordering_key(b"one key")
        opened += 1
    assert opened == LETTERS_QUEUED_MAX + 1


def test_letter_with_missing_payload_delays_others_only_briefly():
    """The key of a letter is unknown until its payload is available."""
    cluster = Cluster(consumer("c", order="path"))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(400))
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"lost", b"/a"), stored(b"there", b"/b"))
    node.pass_s(TAKEOVER_DELAY_S + 1)
    assert len(cluster.ledger.dead_letters) == 2
    here = cluster.get_or_load_payload
    cluster.get_or_load_payload = lambda number: here(number) if number != 1 else None
    node.respond = lambda *_: OK
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("c"), (1, 2)))
    node.pass_s(TAKEOVER_DELAY_S - 0.1)
    assert node.bodies("c") == [b"lost", b"there"]
    node.pass_s(0.3)
    assert node.bodies("c") == [b"lost", b"there", b"there"]
    cluster.get_or_load_payload = here
    node.pass_s(2 * TAKEOVER_DELAY_S)
    assert node.bodies("c")[3:] == [b"lost"]
    assert dict(cluster.ledger.dead_letters) == {}
    assert node.fatal == []
