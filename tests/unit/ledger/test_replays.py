"""Replays in the ledger: temporary consumers of a fixed range that follow a parent consumer."""

from __future__ import annotations

import msgspec
import pytest

from crowd.config.replays import build_replay_consumer
from crowd.ledger import Ledger
from crowd.ledger.message_status import message_status_of
from crowd.model.command import (
    AllowCompaction,
    CreateDeadLetters,
    EraseMessages,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    RemoveConsumer,
    UpgradeLogFormat,
)
from tests.unit.ledger.history import History, consumer, dead_letter_payload, route

CRM = consumer("crm", "/x", from_="beginning")


@pytest.fixture
def history():
    """Return a history of ten settled messages, the odd ones on /x."""
    history = History()
    history.apply(UpgradeLogFormat(2))
    history.define(route("/x"), route("/y"), CRM)
    session = history.open()
    for _ in range(5):
        history.accept(session, 1, 2)
    history.settle(1, (1, 10))
    history.session = session
    return history


def begin(history, first, last, *, routes=("/x",), of=CRM, name="crm.replay-1"):
    history.define(build_replay_consumer(of, name, routes, "50/s", first, last))
    return history.ledger.consumers[history.ledger.consumer_id(name)]


def test_purged_dead_letter_of_an_ended_replay_leaves_the_message_delivered(history):
    replay = begin(history, 3, 3)
    history.apply(CreateDeadLetters(replay.id, (dead_letter_payload(3),)))
    history.apply(RemoveConsumer(replay.id, "drop"))
    history.apply(PurgeDeadLetters("operator", (1,)))
    assert history.ledger.dropped.has(replay.id, 3)
    assert message_status_of(history.ledger, 3).state == "delivered"


def test_replay_covers_only_its_range(history):
    replay = begin(history, 3, 8)
    ledger = history.ledger
    assert (replay.backlog, replay.backlog_bytes) == (3, 9)
    assert ledger.pending_positions(replay.id, 0, 9) == [3, 5, 7]
    history.accept(history.session, 1, 1)
    history.define(route("/z"))
    history.accept(history.session, 1, 3)
    assert ledger.pending_positions(replay.id, 0, 9) == [3, 5, 7]
    assert ledger.pending_positions(1, 0, 9) == [11, 12, 13]
    history.settle(replay.id, (3, 7))
    assert (replay.backlog, replay.watermark) == (0, ledger.last_position)


@pytest.mark.parametrize(
    ("first", "last", "taken"), [(9, 99, [9]), (10, 10, []), (99, 99, []), (1, 1, [1])]
)
def test_replay_range_is_clamped_to_the_log(history, first, last, taken):
    replay = begin(history, first, last)
    assert history.ledger.pending_positions(replay.id, 0, 9) == taken
    history.accept(history.session, 1)
    assert replay.backlog == len(taken)


def test_preview_matches_the_initial_backlog(history):
    history.apply(EraseMessages((5,)))
    definition = build_replay_consumer(CRM, "crm.replay-1", ("/x",), "50/s", 2, 8)
    foreseen = history.ledger.build_unregistered_consumer(definition)
    before = history.ledger.state_digest()
    assert (foreseen.backlog, foreseen.backlog_bytes) == (2, 6)
    assert history.ledger.state_digest() == before
    replay = begin(history, 2, 8)
    assert history.ledger.pending_positions(replay.id, 0, 9) == [3, 7]
    assert replay.backlog == foreseen.backlog


def test_replay_follows_parent_definition_but_keeps_its_rate_and_routes(history):
    replay = begin(history, 3, 8)
    assert (replay.definition.url, replay.definition.concurrency) == ("http://x", 8)
    moved = msgspec.structs.replace(CRM, url="http://y", rate="9/s", routes=(), backlog_messages=1)
    history.define(moved)
    definition = replay.definition
    assert (definition.url, definition.rate, definition.routes) == ("http://y", "50/s", ("/x",))
    assert not replay.is_backlog_full
    assert history.ledger.pending_positions(replay.id, 0, 9) == [3, 5, 7]


def test_removing_parent_removes_its_replays_but_not_the_reverse(history):
    replay, other = begin(history, 3, 8), begin(history, 1, 2, name="crm.replay-2")
    history.apply(RemoveConsumer(replay.id, "drop"))
    assert list(history.ledger.consumers) == [1, other.id]
    history.apply(RemoveConsumer(1, "refuse"))
    assert not history.ledger.consumers
    assert [each.dropped for each in history.ledger.removed_consumers.values()] == [3, 0, 1]
    Ledger().restore(history.ledger.take_snapshot())
    history.define(build_replay_consumer(CRM, "crm.replay-3", (), "50/s", 1, 9))
    assert not history.ledger.consumers, "the order for it came too late"


def test_pausing_a_consumer_pauses_its_replays(history):
    """The service may be down on purpose. A replay can also be paused on its own."""
    first = begin(history, 3, 8)
    history.apply(PauseOrResumeConsumer(1, "pause"))
    second = begin(history, 1, 8, name="crm.replay-2")
    assert (first.paused, second.paused) == (True, True)
    history.apply(PauseOrResumeConsumer(1, "resume"))
    history.apply(PauseOrResumeConsumer(second.id, "pause"))
    known = history.ledger.consumers[1]
    assert (known.paused, first.paused, second.paused) == (False, False, True)


def test_replay_retains_messages_without_causing_backpressure(history):
    """The backlog limits count only messages that await their first delivery."""
    replay = begin(history, 3, 8)
    ledger = history.ledger
    assert (ledger.lowest_delivery_watermark, ledger.backlog_messages, ledger.backlog_bytes) == (
        2,
        0,
        0,
    )
    history.apply(PauseOrResumeConsumer(replay.id, "pause"))
    history.accept(history.session, 1)
    assert (
        ledger.backlog_messages,
        ledger.backlog_bytes,
        ledger.total_settled_bytes,
    ) == (
        1,
        3,
        30,
    )
    assert not ledger.routes_with_full_backlog()
    history.apply(AllowCompaction(ledger.applied_index))
    assert ledger.compactable_index == 0, "position 3 is needed"
    history.settle(replay.id, (3, 8))
    history.settle(1, (11, 11))
    history.apply(AllowCompaction(ledger.applied_index))
    assert ledger.compactable_position == 11


def test_replay_survives_a_restore(history):
    replay = begin(history, 3, 8)
    history.settle(replay.id, (5, 5))
    ledger = Ledger()
    ledger.restore(history.ledger.take_snapshot())
    history.ledger = ledger
    history.accept(history.session, 1)
    assert ledger.pending_positions(replay.id, 0, 9) == [3, 7]
    assert ledger.consumers[replay.id].replay_of == "crm"


def test_last_settled_is_the_highest_settled_position(history):
    known = history.ledger.consumers[1]
    assert known.highest_settled_position == 10
    history.accept(history.session, 1, 1, 1, 1)
    history.settle(1, (13, 13))
    assert (known.watermark, known.highest_settled_position) == (10, 13)
