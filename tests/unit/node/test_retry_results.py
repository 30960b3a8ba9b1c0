"""A waiting client's retry gets the state of its write at the original's API."""

from __future__ import annotations

import pytest
from twisted.python.failure import Failure

from crowd.admin.ops.former_recipients import former_recipient_notes
from crowd.ledger import Ledger
from crowd.ledger.dropped_messages import RANGES_MAX, DroppedMessages
from crowd.ledger.handovers import Handovers
from crowd.ledger.message_status import message_status_of
from crowd.ledger.snapshot_header import HANDOVER_RANGES_MAX
from crowd.model.command import (
    FORMAT,
    EraseMessages,
    MarkMessagesDelivered,
    MarkMessagesFilteredOut,
    PurgeDeadLetters,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    SkipMessages,
    UpgradeLogFormat,
)
from crowd.model.errors import RefusedError
from crowd.model.message import RESPONSE_MARK
from crowd.waiting.duplicates import client_fingerprint
from crowd.waiting.retry_results import retry_result
from crowd.waiting.table import WaiterTable, WaitingClientResult
from tests.unit.node.test_moved_api import file, listing, waits, write
from tests.unit.node.test_revisions import roll_out, start, submit


def retry(cluster):
    """Return the state and status for a retry of the first write; None for crowd's `accepted`."""
    registry, results = waits(cluster.run(0.5), "b"), []
    consumer = registry.consumer_to_wait_for(cluster.ledger.route_id("/o"))
    registry.wait_for_delivery_result(1, consumer, 1.0, client_fingerprint(())).addCallback(
        results.append
    )
    return results[0] and (results[0].state, results[0].status)


def moved_after_write(marks=(RESPONSE_MARK,)):
    cluster = start(file("v1"))
    assert write(cluster, "a", marks) == "v1"
    return roll_out(cluster, file("v2"))


def test_retry_of_a_failed_write_gets_no_200_from_the_next_api():
    cluster = moved_after_write().make_letters(1)
    assert retry(cluster) == ("dead", 502)
    assert retry(cluster.remove("v1")) == ("dead", 502)
    assert retry_result(cluster.ledger, 1, 2, None, is_rejectable=False).status == 502


def test_retry_gets_the_state_at_the_former_api():
    assert retry(moved_after_write(())) is None
    assert retry(moved_after_write()) == ("unknown", 503)
    assert retry(moved_after_write().settle()) == ("delivered", 0)


def test_retry_gets_an_error_only_if_the_removal_dropped_messages():
    assert retry(moved_after_write().remove("v1")) == ("settled", 504)
    assert retry(moved_after_write().settle().remove("v1")) == ("settled", 0)
    cluster = moved_after_write().settle()
    submit(cluster, "a", "/a")
    assert retry(cluster.run(1).remove("v1")) == ("settled", 0)
    assert cluster.ledger.removed_consumers[1].dropped == 1


def commit(cluster, command):
    assert cluster.engines[cluster.leader].try_propose(command)
    return cluster.run(1)


def restored(ledger):
    copy = Ledger()
    copy.restore(ledger.take_snapshot())
    return copy


@pytest.mark.parametrize("later", [file("v1"), file("v2")], ids=["same", "moved"])
@pytest.mark.parametrize(
    ("is_dead", "command"),
    [
        (True, PurgeDeadLetters(letters=(1,), reason="operator")),
        (True, EraseMessages(positions=(1,))),
        (False, EraseMessages(positions=(1,))),
        (False, SkipMessages(consumer=1, through=1)),
    ],
)
def test_only_the_retry_of_a_dropped_write_gets_504(later, is_dead, command):
    cluster = start(file("v1"))
    for key in (b"1", b"2"):
        write(cluster, "a", key=key * 32)
    roll_out(cluster.make_letters(1) if is_dead else cluster, later)
    assert retry(commit(cluster, command).settle()) == ("settled", 504)
    ledger, api = restored(cluster.ledger), waits(cluster, "a").consumer_to_wait_for(2)
    assert retry_result(ledger, 1, api, None, is_rejectable=False).status == 504
    assert retry_result(ledger, 2, api, None, is_rejectable=False) is None


def test_canary_does_not_decide_for_a_removed_api():
    cluster = start(file("v1", "v2"))
    write(cluster, "a")
    commit(cluster.make_letters(1), MarkMessagesFilteredOut(consumer=2, ranges=((1, 1),)))
    assert retry(roll_out(cluster, file("v2")).remove("v1")) == ("dead", 502)
    assert retry_result(cluster.ledger, 1, 2, None, is_rejectable=False).status == 502


def test_retry_needs_an_api_even_while_new_messages_are_refused():
    def retry_while_full():
        proposer, results = cluster.engines["a"].proposer, []
        proposer.refusal = RefusedError("full", retry_after_s=1)
        proposer.accept_message(1, b"", b"k" * 32).addBoth(results.append)
        return results[0]

    cluster = start(listing("v1"))
    write(cluster, "a", key=b"k" * 32)
    assert not isinstance(retry_while_full(), Failure)
    cluster.remove("v1")
    assert isinstance(retry_while_full(), Failure)


def test_cached_rejection_ends_when_the_dead_letter_is_delivered():
    table, results = WaiterTable(), []
    table.notify_waiters_without_commit(1, 1, WaitingClientResult("dead", 422), 0.0)
    for state in ("dead", "delivered"):
        table.add_waiter(1, 1, "a", results.append, 1.0, 2.0, state)
    assert results == [WaitingClientResult("dead", 422), WaitingClientResult("delivered")]


def test_full_record_forgets_no_dropped_message():
    record, positions = DroppedMessages(), range(1, 3 * RANGES_MAX, 2)
    record.add(6, [(2, 1, 1), (2, 3, 3), *((1, x, x) for x in positions)])
    assert all(record.has(1, each) for each in positions)
    assert [record.has(1, 2), record.has(1, positions[-1] - 1), record.has(2, 2)] == [1, 0, 0]


@pytest.mark.parametrize("log_format", [5, 6])
def test_record_is_replicated_from_format_6_and_cleared_by_a_replay(log_format):
    record = DroppedMessages()
    record.add(log_format, [(1, 1, 3)])
    record.on_replayed(1, [(2, 2)])
    assert [each for each in range(5) if record.has(1, each)] == [1, 3]
    assert bool(record.snapshot_state()) == (log_format == 6)


@pytest.mark.parametrize("is_raised", [False, True])
@pytest.mark.parametrize("marked", [1, None])
def test_removal_below_format_6_outlasts_a_restart_and_a_later_purge(marked, is_raised):
    cluster = start(file("v1"), first_format=5)
    write(cluster, "a")
    roll_out(cluster, file("v2")).remove("v1")
    ledger = restored((commit(cluster, UpgradeLogFormat(6)) if is_raised else cluster).ledger)
    ledger.dropped.add(ledger.format, [(1, 9, 9)])
    assert retry_result(ledger, 1, 2, marked, is_rejectable=False).status == 504


def handed_over(recipient, *, is_removed):
    """The write fails at v1, and its dead letter is delivered to another consumer."""
    cluster = start(file("v1", "audit"))
    write(cluster, "a")
    roll_out(cluster.make_letters(1), file("v2", "audit"))
    if is_removed:
        cluster.remove("v1")
    target = cluster.ledger.consumer_id(recipient)
    commit(cluster, ReplayDeadLetters(target, (1,)))
    return commit(cluster, RemoveDeliveredDeadLetters(target, (1,)))


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(("recipient", "status"), [("v2", 0), ("audit", 504)])
def test_handover_counts_only_for_the_api_that_received_it(recipient, status, is_removed):
    cluster = handed_over(recipient, is_removed=is_removed)
    assert retry(cluster) == ("settled", status)
    ledger = restored(cluster.ledger)
    for marked in (1, None):
        result = retry_result(ledger, 1, ledger.consumer_id("v2"), marked, is_rejectable=False)
        assert (result.status if result else 0) == status


def test_handover_to_void_counts_for_no_api():
    cluster = start(file("v1"))
    write(cluster, "a")
    roll_out(cluster.make_letters(1), file("v2")).remove("v1")
    cluster.apply('[[consumer]]\nname = "v2"\nurl = "void:"\n')
    commit(cluster, ReplayDeadLetters(2, (1,)))
    commit(cluster, RemoveDeliveredDeadLetters(2, (1,)))
    assert retry_result(cluster.ledger, 1, 2, 1, is_rejectable=False).status == 504


def test_why_names_the_recipient_of_a_removed_consumers_dead_letter():
    ledger = handed_over("v2", is_removed=True).ledger
    (note,) = former_recipient_notes(ledger, 1, ledger.route_id("/o"), ())
    assert note == "the removed consumer v1 lacks it. Its dead letter was delivered to v2"


def test_full_record_forgets_the_oldest_handovers():
    record = Handovers()
    record.add(FORMAT, 2, 1, range(2, 2 * (HANDOVER_RANGES_MAX + 3), 2))
    newest = 2 * (HANDOVER_RANGES_MAX + 2)
    assert [record.recipients_of(each) for each in (2, newest - 1, newest)] == [set(), set(), {1}]


@pytest.mark.parametrize(("audit_lacks_it", "state"), [(False, "delivered"), (True, "settled")])
def test_handover_excuses_only_its_own_consumer(audit_lacks_it, state):
    cluster = start(listing("v1", "audit", "v2"))
    write(cluster, "a")
    cluster.make_letters(1).run(1)
    for consumer in [3] if audit_lacks_it else [2, 3]:
        commit(cluster, MarkMessagesDelivered(consumer=consumer, ranges=((1, 1),)))
    cluster.remove("audit").remove("v1")
    commit(cluster, ReplayDeadLetters(3, (1,)))
    ledger = commit(cluster, RemoveDeliveredDeadLetters(3, (1,))).ledger
    assert message_status_of(ledger, 1).state == state
    notes = former_recipient_notes(ledger, 1, ledger.route_id("/o"), ())
    assert any("audit may lack it" in each for each in notes) == audit_lacks_it
