"""Routes that no configuration file references are evicted, but only at the route limit."""

from __future__ import annotations

import pytest

from crowd.ledger import Ledger
from crowd.ledger.message_status import message_status_of
from crowd.model.command import AllowCompaction, ApplyConfig, RemoveMember, UpgradeLogFormat
from crowd.model.definition import ROUTES_MAX
from crowd.model.message import Position
from tests.unit.ledger.history import History, consumer, route

MANY = ROUTES_MAX * 3 // 8
"""Routes per file: two files fit within the limit, and three do not."""


def paths(week):
    return [f"/{week}/{number}" for number in range(MANY)]


@pytest.fixture
def history():
    history = History()
    history.apply(UpgradeLogFormat(2))
    history.define(consumer("all"))
    return history


def change(history, week, nodes="abc"):
    """Apply that week's routes from each of `nodes`; return the ledger's route count."""
    for node in nodes:
        history.define(*map(route, paths(week)), node=node)
    return len(history.ledger.routes)


@pytest.mark.long
def test_unreferenced_routes_are_evicted_at_the_limit(history):
    """Route IDs are never reused, and the references survive a restore."""
    assert change(history, 1) == MANY
    assert change(history, 2) == 2 * MANY
    for week in range(3, 12):
        assert change(history, week) == 2 * MANY
        copy = Ledger()
        copy.restore(history.ledger.take_snapshot())
        assert copy.state_digest() == history.ledger.state_digest()
        history.ledger = copy
    assert history.ledger.route_id("/1/0") is None
    assert history.ledger.route_id("/11/0") == 10 * MANY + 1


def test_route_referenced_by_one_file_is_kept(history):
    change(history, 1)
    change(history, 2, "ab")
    changed = ApplyConfig("a", b"3" * 32, tuple(map(route, paths(3))), ())
    assert history.ledger.route_and_consumer_counts_with(changed) == (3 * MANY, 1)
    assert change(history, 3, "a") == 2 * MANY
    history.apply(RemoveMember("c", history.ledger.last_membership_change_index))
    assert change(history, 3, "a") == 2 * MANY
    assert history.ledger.route_id("/1/0") is None


def test_route_is_kept_while_its_messages_are_retained(history):
    change(history, 1)
    session = history.open()
    history.accept(session, 5, 5, 6)
    last = history.ledger.applied_index
    change(history, 2)
    assert change(history, 3) == 2 * MANY + 2
    assert history.ledger.route_id("/1/4") == 5
    history.settle(1, (1, 3))
    history.apply(AllowCompaction(last))
    assert message_status_of(history.ledger, Position(1)).route == "/1/4"
    assert change(history, 4) == 2 * MANY
    assert history.ledger.route_id("/1/4") is None
    with pytest.raises(LookupError):  # as for any released message
        message_status_of(history.ledger, Position(1))
    copy = Ledger()
    copy.restore(history.ledger.take_snapshot())
    assert copy.last_position == 3


def test_format_1_routes_are_kept_until_every_file_is_reapplied():
    """Format 1 did not record references, so each file is reapplied before any eviction."""
    history = History()
    few = [route(f"/old/{number}") for number in range(900)]
    for node in "abc":
        history.define(*few, node=node)
    history.apply(UpgradeLogFormat(2))
    change(history, 1, "ab")
    change(history, 2, "ab")
    assert change(history, 3, "ab") == 900 + 2 * MANY
    assert change(history, 2, "c") == 900 + 2 * MANY
    assert change(history, 3, "ab") == 2 * MANY
