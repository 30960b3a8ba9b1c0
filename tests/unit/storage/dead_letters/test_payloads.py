"""Letter payloads on one node: reconciliation with the ledger, fetching, serving and scrubbing."""

import hashlib

import pytest
from twisted.internet.task import Clock

from crowd.model.errors import PeerRejectedError
from crowd.peers.wire import DeadLetterFetched, FetchDeadLetter
from crowd.storage.dead_letters import PENDING_BYTES_MAX, DeadLetterPayloadManager, DeadLetterStore
from crowd.storage.dead_letters.interfaces import StoredPayload
from crowd.storage.dead_letters.payloads import (
    REQUEST_TIMEOUT_S,
    REQUESTED_BYTES_MAX,
    REQUESTS_IN_FLIGHT_MAX,
    RETRY_DELAY_S,
    SERVED_BYTES_MAX,
)
from crowd.storage.dead_letters.reconcile import EXPECTED_PER_STEP, STORED_PER_STEP
from tests.unit.storage.dead_letters.fakes import FakeLedger, FaultyBackend, letter_of
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter


def text(number):
    return b"letter %d" % number


class Node:
    """A node whose ledger has letters 1 to `count`, of which `stored` are on disk."""

    def __init__(self, *peers, count=0, stored=()):
        self.clock = Clock()
        self.system, self.writer, self.ledger = FaultyFileSystem(), ManualWriter(), FakeLedger()
        for number in range(1, count + 1):
            self.ledger.put(number, text(number))
        for number in stored:
            self.system.letters[number] = StoredPayload(
                hashlib.sha256(text(number)).digest(), text(number)
            )
        self.sent, self.peers, self.changes = [], list(peers), 0
        self.takes = True
        self.store = DeadLetterStore(FaultyBackend(self.system), self.writer)
        self.letters = DeadLetterPayloadManager(
            self.clock, self.store, self.ledger, self.send, lambda: self.peers, self.changed
        )
        self.letters.start_payload_consistency_check()

    def send(self, name, message):
        if self.takes:
            self.sent.append((name, message))
        return self.takes

    def changed(self):
        self.changes += 1

    def finish(self):
        self.writer.finish()
        return self

    def wait(self, seconds):
        self.clock.advance(seconds)
        self.letters.run_periodic_tasks()
        return self

    def asked(self):
        """Remove the sent fetch requests and return them as (peer, letter number)."""
        asked = [(name, m.number) for name, m in self.sent if isinstance(m, FetchDeadLetter)]
        self.sent = [one for one in self.sent if not isinstance(one[1], FetchDeadLetter)]
        return asked

    def answer(self, number, message=None, *, name=None):
        """Deliver a peer's response to the fetch request for letter `number`."""
        name = name or next(n for n, m in self.sent if m.number == number)
        self.sent = [one for one in self.sent if one[1].number != number]
        self.letters.on_fetch_response(
            name, DeadLetterFetched(number, text(number) if message is None else message)
        )
        return self.finish()


# --- Reconciliation with the ledger ---


def test_node_without_letters_is_complete_immediately():
    assert Node().letters.has_all_payloads


def test_node_is_incomplete_until_reconciled():
    node = Node(count=3, stored=[1, 2, 3])
    assert not node.letters.has_all_payloads
    assert node.finish().letters.has_all_payloads


def test_node_is_complete_after_fetching_missing_letters():
    node = Node("b", count=3, stored=[2]).finish()
    assert node.letters.not_stored_locally_count == 2
    node.answer(1)
    assert not node.letters.has_all_payloads
    node.answer(3)
    assert node.letters.has_all_payloads
    assert sorted(node.system.letters) == [1, 2, 3]
    assert node.letters.fetched_from_peers_count == 2


def test_fetched_letter_counts_only_when_durable():
    node = Node("b", count=1).finish()
    node.letters.on_fetch_response("b", DeadLetterFetched(1, text(1)))
    node.writer.work()  # hash verification
    node.writer.turn()
    assert not node.letters.has_all_payloads
    node.finish()
    assert node.letters.has_all_payloads


def test_stored_letter_with_wrong_hash_is_missing():
    node = Node("b", count=1)
    node.system.letters[1] = StoredPayload(bytes(32), b"another")
    assert node.finish().asked() == [("b", 1)]


def test_letters_absent_from_ledger_are_removed():
    node = Node("b", count=2, stored=[1, 2, 3, 7]).finish()
    assert sorted(node.system.letters) == [1, 2]


def test_many_letters_are_reconciled_in_batches():
    count = 2 * STORED_PER_STEP + EXPECTED_PER_STEP
    odd = range(1, count, 2)
    node = Node("b", count=count, stored=[*odd, count + 5])
    node.takes = False
    node.finish()
    assert node.letters.not_stored_locally_count == count - len(odd)
    assert sorted(node.system.letters) == list(odd)


def test_empty_disk_is_missing_all_letters_across_batches():
    node = Node(count=2 * EXPECTED_PER_STEP + 1).finish()
    assert node.letters.not_stored_locally_count == 2 * EXPECTED_PER_STEP + 1


def test_letters_added_during_reconciliation_are_kept():
    node = Node("b", count=2, stored=[1])
    node.letters.apply_changes(9, [node.ledger.put(2, text(2)), node.ledger.put(3, text(3))], [])
    node.finish()
    assert node.letters.has_all_payloads
    assert node.asked() == []
    assert sorted(node.system.letters) == [1, 2, 3]


def test_letter_deleted_during_fetch_is_no_longer_missing():
    node = Node("b", count=2, stored=[1]).finish()
    del node.ledger.dead_letters[2]
    node.letters.apply_changes(9, [], [2])
    assert node.letters.has_all_payloads
    node.answer(2)
    assert sorted(node.system.letters) == [1]


def test_reconciliation_restarts_after_snapshot_install():
    node = Node("b", count=2).finish()
    node.ledger.dead_letters.clear()
    node.ledger.put(7, text(7))
    node.letters.start_payload_consistency_check()
    assert not node.letters.has_all_payloads
    node.asked()
    node.finish().wait(0)
    assert node.asked() == [("b", 7)]


def test_all_letters_are_refetched_after_table_corruption():
    node = Node("b", count=2, stored=[1, 2]).finish()
    node.system.letters_damaged = True
    assert node.letters.get_or_load_payload(1) is None
    node.finish()
    assert node.letters.not_stored_locally_count == 2
    node.answer(1).answer(2)
    assert node.letters.has_all_payloads


# --- Reads for delivery on the leader ---


def test_new_letter_is_readable_immediately():
    node = Node()
    node.letters.apply_changes(9, [node.ledger.put(1, text(1))], [])
    assert node.letters.get_or_load_payload(1) == text(1)


def test_stored_letter_is_read_asynchronously_with_notification():
    node = Node(count=1, stored=[1]).finish()
    assert node.letters.get_or_load_payload(1) is None
    assert node.letters.get_or_load_payload(1) is None
    assert node.writer.waiting == 1
    changes = node.changes
    node.finish()
    assert node.changes > changes
    assert node.letters.get_or_load_payload(1) == text(1)


def test_letter_absent_from_ledger_reads_as_none():
    node = Node(stored=[1])
    assert node.letters.get_or_load_payload(1) is None
    assert node.writer.waiting <= 1


def test_corrupt_letter_is_detected_on_read_and_repaired_from_peer():
    node = Node("b", count=1, stored=[1]).finish()
    node.system.letters[1] = StoredPayload(node.system.letters[1].sha256, b"letter !")
    assert node.letters.get_or_load_payload(1) is None
    node.finish()
    assert not node.letters.has_all_payloads
    assert node.letters.get_or_load_payload(1) is None
    node.answer(1)
    node.letters.get_or_load_payload(1)
    assert node.finish().letters.get_or_load_payload(1) == text(1)
    assert node.letters.has_all_payloads


def test_letter_needed_for_delivery_is_fetched_first():
    count = 3 * REQUESTS_IN_FLIGHT_MAX
    node = Node("b", count=count).finish()
    assert count not in [number for _, number in node.asked()]
    node.letters.get_or_load_payload(count)
    for number in range(1, 3):
        node.answer(number, name="b")
    assert node.asked()[0] == ("b", count)


# --- Fetching from peers ---


def test_number_of_fetches_in_flight_is_limited():
    node = Node("b", count=2 * REQUESTS_IN_FLIGHT_MAX).finish()
    assert len(node.asked()) == REQUESTS_IN_FLIGHT_MAX
    node.answer(1, name="b")
    assert node.asked() == [("b", REQUESTS_IN_FLIGHT_MAX + 1)]


def test_large_letters_are_fetched_one_at_a_time():
    node = Node("b")
    for number in (1, 2, 3):
        node.ledger.put(number, bytes(REQUESTED_BYTES_MAX))
    node.letters.start_payload_consistency_check()
    assert len(node.finish().asked()) == 1


def test_fetching_pauses_while_write_backlog_is_full():
    node = Node("b", count=2, stored=[2])
    node.letters.apply_changes(9, [node.ledger.put(2, bytes(PENDING_BYTES_MAX))], [])
    node.writer.work()
    assert (node.asked(), node.letters.not_stored_locally_count) == ([], 1)
    assert node.finish().asked() == [("b", 1)]


def test_fetches_rotate_among_peers():
    node = Node("b", "c", count=4).finish()
    assert {name for name, _ in node.asked()} == {"b", "c"}


def test_peer_without_letter_is_retried_only_after_other_peers():
    node = Node("b", "c", count=1).finish()
    ((first, _),) = node.asked()
    node.answer(1, b"", name=first)
    ((second, _),) = node.asked()
    assert {first, second} == {"b", "c"}
    node.answer(1, b"", name=second)
    assert node.asked() == []
    assert node.wait(RETRY_DELAY_S).asked()


def test_fetch_moves_to_next_peer_after_timeout():
    node = Node("b", "c", count=1).finish()
    ((first, _),) = node.asked()
    assert node.wait(REQUEST_TIMEOUT_S / 2).asked() == []
    ((second, _),) = node.wait(REQUEST_TIMEOUT_S).asked()
    assert {first, second} == {"b", "c"}


def test_fetch_moves_to_next_peer_after_disconnection():
    node = Node("b", "c", count=1).finish()
    ((first, _),) = node.asked()
    node.peers.remove(first)
    node.letters.on_peer_disconnected(first)
    assert node.asked() == [(node.peers[0], 1)]


def test_fetch_waits_until_peer_is_available():
    node = Node(count=1).finish()
    for _ in range(5):
        assert node.wait(1).asked() == []
        node.letters.get_or_load_payload(1)
    node.peers.append("b")
    assert node.wait(0).asked() == [("b", 1)]


def test_fetch_is_retried_when_send_fails():
    node = Node("b", count=1)
    node.takes = False
    node.finish()
    node.takes = True
    assert node.wait(0).asked() == [("b", 1)]


def test_payload_with_wrong_hash_is_discarded():
    node = Node("b", "c", count=1).finish()
    ((first, _),) = node.asked()
    node.answer(1, b"letter 2", name=first)
    assert node.system.letters == {}
    assert node.asked()[0][0] != first


def test_payload_with_wrong_length_rejects_peer():
    node = Node("b", count=1).finish()
    with pytest.raises(PeerRejectedError, match="sent 4 bytes for dead letter 1; expected 8"):
        node.answer(1, b"long", name="b")


@pytest.mark.parametrize(("name", "number"), [("c", 1), ("b", 2), ("b", 2**53)])
def test_unsolicited_payload_is_ignored(name, number):
    node = Node("b", count=2, stored=[2]).finish()
    node.letters.on_fetch_response(name, DeadLetterFetched(number, text(number)))
    node.finish()
    assert sorted(node.system.letters) == [2]


# --- Serving peers ---


def fetch_request(number, message=None):
    return FetchDeadLetter(number, letter_of(text(number) if message is None else message).sha256)


def test_stored_letter_is_served_to_peer():
    node = Node("b", count=1, stored=[1]).finish()
    node.letters.on_fetch_request("b", fetch_request(1))
    node.finish()
    assert node.sent == [("b", DeadLetterFetched(1, text(1)))]


def test_letter_is_served_before_it_is_durable():
    node = Node("b")
    node.letters.apply_changes(9, [node.ledger.put(1, text(1))], [])
    node.letters.on_fetch_request("b", fetch_request(1))
    assert node.sent == [("b", DeadLetterFetched(1, text(1)))]


@pytest.mark.parametrize("number", [1, 2, 3], ids=["lacking", "another", "unknown"])
def test_unavailable_letter_gets_immediate_empty_response(number):
    node = Node("c", count=2, stored=[2]).finish()
    node.asked()
    node.letters.on_fetch_request("b", fetch_request(number, b"other"))
    assert node.sent == [("b", DeadLetterFetched(number, b""))]


def test_serving_corrupt_letter_triggers_repair():
    node = Node("c", count=1, stored=[1]).finish()
    node.system.letters[1] = StoredPayload(bytes(32), b"")
    node.letters.on_fetch_request("b", fetch_request(1))
    node.finish()
    assert node.asked() == [("c", 1)]
    assert node.sent == [("b", DeadLetterFetched(1, b""))]


def test_bytes_being_read_for_peers_are_limited():
    node = Node("b")
    for number in (1, 2, 3):
        node.ledger.put(number, bytes(SERVED_BYTES_MAX // 2))
        node.system.letters[number] = StoredPayload(
            node.ledger.dead_letters[number].sha256, bytes(SERVED_BYTES_MAX // 2)
        )
    node.letters.start_payload_consistency_check()
    node.finish()
    for number in (1, 2, 3):
        node.letters.on_fetch_request(
            "b", FetchDeadLetter(number, node.ledger.dead_letters[number].sha256)
        )
    node.finish()
    assert [message.number for _, message in node.sent] == [1, 2]


# --- The scrub ------------------------------------------------------------------------------------


def test_scrub_detects_and_repairs_unread_corrupt_letter():
    count = 100
    node = Node("b", count=count, stored=range(1, count + 1)).finish()
    node.system.letters[77] = StoredPayload(node.system.letters[77].sha256, b"letter !!")
    for _ in range(5):
        node.wait(0.5).finish()
    assert node.asked() == [("b", 77)]
    node.answer(77, name="b")
    assert node.letters.has_all_payloads
    assert node.system.letters[77].message == text(77)


def test_scrub_repeats():
    node = Node("b", count=3, stored=[1, 2, 3]).finish()
    for _ in range(5):
        node.wait(0.5).finish()
    node.system.letters[1] = StoredPayload(node.system.letters[1].sha256, b"!")
    for _ in range(5):
        node.wait(0.5).finish()
    assert node.letters.not_stored_locally_count == 1
