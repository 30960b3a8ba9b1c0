"""Erasing pending messages costs the same however many were erased before."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from crowd.model.command import EraseMessages, UpgradeLogFormat
from tests.unit.ledger.history import History, consumer, route


def backlog(routes: list[int]) -> History:
    """Return a history with a pending message for each of `routes`, and two consumers."""
    history = History(chunk_rows=64)
    history.apply(UpgradeLogFormat(2))
    history.define(route("/x"), route("/y"), consumer("all"), consumer("x", "/x"))
    session = history.open()
    for start in range(0, len(routes), 500):
        history.accept(session, *routes[start : start + 500])
    return history


def test_an_erasure_does_not_copy_the_earlier_ones():
    history = backlog([1] * 20_002)
    for start in range(2, 20_002, 250):
        history.apply(EraseMessages(tuple(range(start, start + 250))))
    ledger = history.ledger
    tracemalloc.start()
    try:
        history.apply(EraseMessages((20_002,)))
        history.define(consumer("late", from_="beginning"))
        snapshots = [each.skipped_positions for each in ledger.consumers.values()]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 100_000, "a set of 20,000 positions takes a megabyte"
    assert [each.backlog for each in ledger.consumers.values()] == [1, 1, 1]
    assert all(1 not in each and 2 in each and 20_002 in each for each in snapshots)


def test_delivery_is_only_notified_when_one_of_its_pending_messages_is_erased():
    history = backlog([1, 2, 1, 1])
    only_x = history.ledger.consumers[2]
    history.settle(2, (3, 3))
    before = only_x.skipped_positions
    history.apply(EraseMessages((2, 3)))
    assert only_x.skipped_positions is before
    history.apply(EraseMessages((4,)))
    after = only_x.skipped_positions
    assert (4 in before, 4 in after, 1 in after) == (False, True, False)
    history.define(route("/z"))
    assert only_x.skipped_positions is after


@pytest.mark.parametrize("seed", range(30))
def test_erasing_together_gives_the_same_state_as_skipping_one_by_one(seed):
    """Nodes of release 0.2.0 skip one position at a time, and must reach the same digest."""
    rng = random.Random(seed)
    routes = rng.choices([1, 2], k=80)
    together, singly = backlog(routes), backlog(routes)
    for _ in range(6):
        first, name = rng.randint(1, 75), rng.choice([1, 2])
        positions = sorted(rng.sample(range(1, 81), 15))
        for history in (together, singly):
            history.settle(name, (first, first + 3))
        together.apply(EraseMessages(tuple(positions)))
        for each in singly.ledger.consumers.values():
            for position in positions:
                each.skip_range(position, position)
            assert each.snapshot_state() == together.ledger.consumers[each.id].snapshot_state()
