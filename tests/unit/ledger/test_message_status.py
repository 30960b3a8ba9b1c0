"""Message status derived from the ledger."""

from __future__ import annotations

import pytest

from crowd.ledger.message_status import MessageStatus, PerConsumerStatus, message_status_of
from crowd.model.command import (
    FORMAT,
    AllowCompaction,
    CreateDeadLetters,
    MarkMessagesDelivered,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    SkipMessages,
    StoredRetryState,
    StoreRetryStates,
    UpgradeLogFormat,
)
from tests.unit.ledger.history import History, consumer, dead_letter_payload, route
from tests.unit.ledger.test_unconfirmed import restored


@pytest.fixture
def history():
    """Return a history of ten messages on /x, for c and d, and one on /y, for d only."""
    made = History()
    made.define(route("/x"), route("/y"), consumer("c", "/x"), consumer("d"))
    session = made.open()
    for _ in range(10):
        made.accept(session, 1)
    made.accept(session, 2)
    return made


def states(history, position):
    status = message_status_of(history.ledger, position)
    return status.state, [each.state for each in status.consumers]


def test_new_message_is_accepted(history):
    assert message_status_of(history.ledger, 1) == MessageStatus(
        1,
        "/x",
        "accepted",
        (PerConsumerStatus("c", "accepted"), PerConsumerStatus("d", "accepted")),
    )


def test_only_consumers_of_the_route_are_listed(history):
    assert message_status_of(history.ledger, 11) == MessageStatus(
        11, "/y", "accepted", (PerConsumerStatus("d", "accepted"),)
    )


def test_delivered_once_all_consumers_have_it(history):
    history.apply(MarkMessagesDelivered(1, ((1, 2),)))
    assert states(history, 2) == ("accepted", ["delivered", "accepted"])
    history.apply(MarkMessagesDelivered(2, ((2, 2),)))
    assert states(history, 2) == ("delivered", ["delivered", "delivered"])


def test_failed_message_is_retrying(history):
    history.apply(StoreRetryStates(1, 0, 0, 0, (StoredRetryState(3, 0, 2, 1, 2),)))
    status = message_status_of(history.ledger, 3)
    assert status.state == "retrying"
    assert status.consumers[0] == PerConsumerStatus("c", "retrying", 2)
    assert states(history, 4) == ("accepted", ["accepted", "accepted"])


def test_status_follows_the_dead_letter_state(history):
    history.apply(CreateDeadLetters(1, (dead_letter_payload(2), dead_letter_payload(4, "parked"))))
    assert states(history, 2) == ("dead", ["dead", "accepted"])
    assert states(history, 4) == ("retrying", ["retrying", "accepted"])
    history.apply(ReplayDeadLetters(1, (1,)))
    assert states(history, 2) == ("retrying", ["retrying", "accepted"])
    history.apply(RemoveDeliveredDeadLetters(1, (1,)))
    assert states(history, 2) == ("accepted", ["delivered", "accepted"])


def test_status_is_only_settled_after_a_purge(history):
    """The ledger records that a message is settled, not why."""
    history.apply(MarkMessagesDelivered(1, ((1, 1),)))
    history.apply(CreateDeadLetters(1, (dead_letter_payload(2),)))
    history.apply(PurgeDeadLetters("operator", (1,)))
    assert [states(history, position)[1][0] for position in (1, 2)] == ["settled"] * 2
    history.apply(MarkMessagesDelivered(2, ((1, 1),)))
    assert states(history, 1) == ("settled", ["settled", "delivered"])


def test_final_outcome_reports_the_result_for_one_consumer(history):
    """The result is None for a message that is not yet accepted or is still being retried."""
    final_outcome = history.ledger.final_outcome
    history.apply(MarkMessagesDelivered(1, ((1, 1),)))
    history.apply(CreateDeadLetters(1, (dead_letter_payload(2), dead_letter_payload(4, "parked"))))
    assert [final_outcome(1, position) for position in (1, 2, 3, 4, 11, 12)] == [
        "delivered", "dead", None, None, "settled", None,
    ]  # fmt: skip
    with pytest.raises(KeyError):
        final_outcome(9, 1)


def test_result_is_only_settled_for_messages_from_before_a_route_change(history):
    """The ledger knows a consumer's former routes only above its watermark."""
    history.apply(MarkMessagesDelivered(1, ((1, 10),)))
    history.define(route("/x"), route("/y"), consumer("c", "/x", "/y"), consumer("d"))
    history.accept(history.open("b"), 1)
    history.apply(MarkMessagesDelivered(1, ((12, 12),)))
    assert [history.ledger.final_outcome(1, position) for position in (11, 10, 12)] == [
        "settled", "settled", "delivered",
    ]  # fmt: skip


def test_result_is_only_settled_for_released_messages():
    """Letters remain known, but the routes of released messages are gone."""
    history = History(chunk_rows=2)
    history.define(route("/x"), consumer("c", "/x"))
    session = history.open()
    for _ in range(10):
        history.accept(session, 1)
    history.apply(CreateDeadLetters(1, (dead_letter_payload(1),)))
    history.apply(MarkMessagesDelivered(1, ((1, 10),)))
    history.apply(AllowCompaction(history.ledger.applied_index - 2))
    history.ledger.compact_position_index(history.ledger.compactable_index)
    assert [history.ledger.final_outcome(1, position) for position in (1, 2, 10)] == [
        "dead", "settled", "delivered",
    ]  # fmt: skip


def test_consumer_added_later_is_not_listed(history):
    history.define(route("/x"), route("/y"), consumer("c", "/x"), consumer("d"), consumer("e"))
    assert len(message_status_of(history.ledger, 1).consumers) == 2


def test_later_route_change_does_not_reassign_a_message(history):
    """A message is assigned to consumers when it is accepted."""
    history.define(route("/x"), route("/y"), consumer("c", "/y"), consumer("d"))
    assert len(message_status_of(history.ledger, 1).consumers) == 2
    assert len(message_status_of(history.ledger, 11).consumers) == 1


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (CreateDeadLetters(1, (dead_letter_payload(1),)), "dead"),
        (SkipMessages(1, 1), "settled"),
        (MarkMessagesDelivered(1, ((1, 1),)), "delivered"),
    ],
)
def test_taking_the_route_does_not_make_a_message_delivered(history, command, expected, restarts):
    history.apply(command)
    for each in (1, 2):
        history.apply(MarkMessagesDelivered(each, ((1, 11),)))
    history.define(route("/x"), route("/y"), consumer("c", "/y"), consumer("d"))
    ledger = restored(history.ledger) if restarts else history.ledger
    assert message_status_of(ledger, 1).state == expected


def test_dead_letter_outlives_its_consumer(history):
    history.apply(CreateDeadLetters(1, (dead_letter_payload(1),)))
    history.apply(MarkMessagesDelivered(2, ((1, 11),)))
    history.apply(RemoveConsumer(1, "drop"))
    assert states(history, 1) == ("dead", ["delivered", "dead"])


@pytest.mark.parametrize("restarts", [False, True])
def test_backlog_that_a_removal_dropped_is_not_delivered(history, restarts):
    history.apply(UpgradeLogFormat(FORMAT))
    history.apply(MarkMessagesDelivered(1, ((1, 1),)))
    history.apply(MarkMessagesDelivered(2, ((1, 11),)))
    history.apply(RemoveConsumer(1, "drop"))
    ledger = restored(history.ledger) if restarts else history.ledger
    found = [message_status_of(ledger, each).state for each in (1, 2, 11)]
    assert found == ["delivered", "settled", "delivered"]


@pytest.mark.parametrize("is_purged_first", [False, True])
def test_purged_dead_letter_of_a_removed_consumer_is_not_delivered(history, is_purged_first):
    history.apply(UpgradeLogFormat(FORMAT))
    history.apply(CreateDeadLetters(1, (dead_letter_payload(2),)))
    for each in (1, 2):
        history.apply(MarkMessagesDelivered(each, ((1, 11),)))
    steps = [RemoveConsumer(1, "drop"), PurgeDeadLetters("operator", (1,))]
    for command in reversed(steps) if is_purged_first else steps:
        history.apply(command)
    found = [message_status_of(restored(history.ledger), each).state for each in (1, 2, 3)]
    assert found == ["delivered", "settled", "delivered"]


def test_dropped_backlog_beyond_the_exact_positions_is_still_recorded(history, monkeypatch):
    monkeypatch.setattr("crowd.ledger.ledger.EXACT_POSITIONS_MAX", 3)
    history.apply(MarkMessagesDelivered(2, ((1, 11),)))
    history.apply(RemoveConsumer(1, "drop"))
    assert {states(history, each)[0] for each in range(1, 11)} == {"settled"}


def test_later_subscription_does_not_make_a_recipient(history):
    for each in (1, 2):
        history.apply(MarkMessagesDelivered(each, ((1, 11),)))
    history.define(route("/x"), route("/y"), consumer("c", "/x", "/y"), consumer("d"))
    assert states(history, 11) == ("delivered", ["delivered"])


def test_message_without_a_consumer_is_settled():
    history = History()
    history.define(route("/x"))
    history.accept(history.open(), 1)
    assert message_status_of(history.ledger, 1) == MessageStatus(1, "/x", "settled", ())


def test_unknown_position_raises_lookup_error(history):
    for position in (0, 12):
        with pytest.raises(LookupError):
            message_status_of(history.ledger, position)
