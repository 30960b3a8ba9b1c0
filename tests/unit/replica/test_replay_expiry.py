"""The leader removes replays that are finished or whose disk space producers need."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.config.replays import build_replay_consumer
from crowd.model.command import (
    PurgeDeadLetters,
    RemoveConsumer,
    ReplayDeadLetters,
    UpgradeLogFormat,
)
from crowd.replica.replay_expiry import ReplayExpiry
from tests.unit.ledger.history import History, consumer, route
from tests.unit.ledger.test_unconfirmed import redirected

CRM = consumer("crm", from_="beginning")


@pytest.fixture
def history():
    """A ledger in which consumer 3 replays positions 1 to 3 of `crm`'s four messages."""
    history = History()
    history.apply(UpgradeLogFormat(2))
    history.define(route("/x"), CRM, consumer("other"))
    history.accept(history.open(), 1, 1, 1, 1)
    history.settle(1, (1, 4))
    history.define(build_replay_consumer(CRM, "crm.replay-1", (), "9/s", 1, 3))
    return history


def test_replay_is_removed_when_no_messages_or_letters_remain(history):
    ledger = history.ledger
    assert ReplayExpiry().due_removals(ledger, 0, is_disk_nearly_full=False) == []
    history.settle(3, (1, 2))
    history.create_dead_letters(3, 3)
    assert ReplayExpiry().due_removals(ledger, 0, is_disk_nearly_full=False) == [], (
        "its dead letter is found under its name"
    )
    history.apply(ReplayDeadLetters(3, (1,)))
    assert ReplayExpiry().due_removals(ledger, 0, is_disk_nearly_full=True) == []
    history.apply(PurgeDeadLetters("operator", (1,)))
    assert ReplayExpiry().due_removals(ledger, 0, is_disk_nearly_full=False) == [
        RemoveConsumer(3, "refuse")
    ]


def test_replay_is_kept_while_it_has_unconfirmed_copies(history):
    history.settle(3, (1, 2))
    history.create_dead_letters(3, redirected(3, "/welcome"))
    assert history.ledger.dead_letters.redirects(3).unconfirmed_count == 1
    assert ReplayExpiry().due_removals(history.ledger, 0, is_disk_nearly_full=False) == []


def test_replay_is_kept_while_other_consumers_letters_are_replayed_to_it(history):
    history.create_dead_letters(3, 1)
    history.settle(3, (2, 3))
    history.define(build_replay_consumer(CRM, "crm.replay-2", (), "9/s", 4, 4))
    history.settle(4, (4, 4))
    history.apply(ReplayDeadLetters(4, (1,)))
    assert ReplayExpiry().due_removals(history.ledger, 0, is_disk_nearly_full=False) == []


def test_replay_is_dropped_when_disk_is_nearly_full(history):
    assert ReplayExpiry().due_removals(history.ledger, 0, is_disk_nearly_full=True) == [
        RemoveConsumer(3, "drop")
    ]


@pytest.mark.parametrize(("owner", "is_kept"), [(2, True), (3, False)])
def test_full_disk_does_not_expire_another_consumers_redelivery(history, owner, is_kept):
    history.create_dead_letters(owner, 1)
    history.apply(ReplayDeadLetters(3, (1,)))
    ledger = history.ledger
    old_us = ledger.retention().expiry_us(ledger.dead_letters[1])
    assert bool(ReplayExpiry().due_removals(ledger, old_us, is_disk_nearly_full=True)) != is_kept


def test_replay_that_a_full_disk_spares_is_logged_once(history):
    history.create_dead_letters(2, 1)
    history.apply(ReplayDeadLetters(3, (1,)))
    ledger, expiry = history.ledger, ReplayExpiry()
    old_us = ledger.retention().expiry_us(ledger.dead_letters[1])
    with capturedLogs() as events:
        for _ in range(3):
            expiry.due_removals(ledger, old_us, is_disk_nearly_full=True)
    (line,) = map(formatEvent, events)
    assert line.startswith("keeping replay crm.replay-1 although the disk is nearly full")


@pytest.mark.parametrize(
    ("log_format", "owner", "removed", "is_kept"),
    [(6, 2, 3, True), (5, 2, 3, False), (6, 3, 3, False), (6, 2, 1, False)],
    ids=["another's", "released format", "its own", "--backlog drop of its consumer"],
)
def test_cancellation_is_checked_again_when_it_applies(
    history, log_format, owner, removed, is_kept
):
    history.apply(UpgradeLogFormat(log_format))
    history.create_dead_letters(owner, 1)
    index, ledger = history.apply(ReplayDeadLetters(3, (1,))), history.ledger
    old_us = ledger.retention().expiry_us(ledger.dead_letters[1])
    ledger.apply(index + 1, 1, old_us, RemoveConsumer(removed, "drop"))
    assert (3 in ledger.consumers) == is_kept
    assert ledger.expired_dead_letters(old_us, 1) == ([] if is_kept else [1])
