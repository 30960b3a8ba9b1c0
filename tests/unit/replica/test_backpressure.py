"""Backpressure on producers and its Retry-After, with a real ledger and a fake clock and disk."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from crowd.model.command import RemoveConsumer
from crowd.model.errors import BacklogFullError
from crowd.replica.backpressure import DISK_RETRY_AFTER_S, Backpressure
from crowd.replica.dependencies import DiskSpace, EngineLimits
from crowd.replica.retry_after import STALLED_WAIT_MAX_S
from tests.unit.ledger.history import History, consumer, route

GIB = 1 << 30
ROOMY = DiskSpace(100 * GIB, 200 * GIB)


class Rig:
    """A `Backpressure` with a real ledger, a fake clock and fake disk space."""

    def __init__(self, *consumers, backlog_bytes=0, backlog_messages=0):
        self.clock, self.space = Clock(), ROOMY
        self.journal = SimpleNamespace(full=False, unwritten_bytes=0, retry=lambda: None)
        self.history = History()
        self.history.define(route("/x"), route("/y"), *(consumers or [consumer("c")]))
        self.session = self.history.open()
        bounds = EngineLimits(5.0, backlog_bytes, backlog_messages=backlog_messages)
        self.backpressure = Backpressure(
            self.clock, self.journal, self.history.ledger, bounds, lambda: self.space
        )

    def accept(self, count, *, on=1):
        """Accept `count` messages of 100 bytes on route `on`."""
        for _ in range(count):
            self.history.accept(self.session, on, size=100)
        return self

    def drain(self, rate, seconds, *, who=1):
        """Settle consumer `who`'s oldest messages at `rate` per second for `seconds`."""
        self.backpressure.sample_drain_rates()
        for _ in range(seconds):
            self.clock.advance(1.0)
            first = self.history.ledger.delivery_watermark(who) + 1
            if rate:
                self.history.settle(who, (first, first + rate - 1))
            self.backpressure.sample_drain_rates()
        return self

    @property
    def rejection(self):
        """The rejection for all routes as (reason, retry_after_s), or None."""
        error = self.backpressure.rejection_for_all_producers()
        return None if error is None else (error.reason, error.retry_after_s)

    @property
    def route_rejections(self):
        """The rejections by route number."""
        found = self.backpressure.rejections_by_route().items()
        return {number: (error.reason, error.retry_after_s) for number, error in found}


FULL = "the backlog limit has been reached"


@pytest.mark.parametrize(
    ("bounds", "accepted", "rate", "rejection"),
    [
        ({"backlog_bytes": 10_000}, 99, 0, None),
        ({"backlog_bytes": 10_000}, 100, 0, (FULL, 10)),  # exactly at the limit
        ({"backlog_messages": 100}, 99, 0, None),
        ({"backlog_messages": 100}, 100, 0, (FULL, 10)),
        ({"backlog_bytes": 10_000, "backlog_messages": 100}, 100, 0, (FULL, 10)),
        ({"backlog_messages": 100}, 140, 2, (FULL, 11)),  # 120 left: 20 over, plus a margin
        ({"backlog_bytes": 10_000}, 140, 2, (FULL, 11)),
        ({"backlog_messages": 1_000}, 1_200, 1, (FULL, 200)),
        ({"backlog_messages": 100}, 110, 2, None),  # drained below the limit
        ({}, 1_000, 0, None),  # no limit
    ],
)
def test_full_backlog_is_rejected_with_retry_after_from_drain_rate(
    bounds, accepted, rate, rejection
):
    assert Rig(**bounds).accept(accepted).drain(rate, 10).rejection == rejection


def test_disk_is_nearly_full_before_it_is_full():
    """A nearly full disk ends replays but does not affect producers."""
    rig = Rig()
    floor = rig.backpressure.reserved_disk_bytes(rig.space)
    for free, nearly_full, full in (
        (2 * floor, False, False),
        (floor, True, False),
        (floor - 1, True, True),
    ):
        rig.space = rig.space._replace(free_bytes=free)
        assert (rig.backpressure.is_disk_nearly_full, rig.backpressure.is_disk_full) == (
            nearly_full,
            full,
        )


def test_backlog_has_capacity_after_retry_after():
    rig = Rig(backlog_messages=50).accept(100).drain(3, 10)
    _, after_s = rig.rejection
    assert rig.drain(3, after_s - 2).rejection is not None
    assert rig.drain(3, 2).rejection is None


def test_retry_after_is_60s_when_backlog_has_not_drained_for_a_minute():
    rig = Rig(backlog_messages=50).accept(400).drain(2, 30)
    assert rig.rejection == (FULL, 146)
    assert rig.drain(0, 60).rejection == (FULL, STALLED_WAIT_MAX_S)


def test_full_consumer_blocks_only_its_routes_using_its_drain_rate():
    """The slower of two full consumers decides; a consumer that skips blocks nothing."""
    rig = Rig(
        consumer("slow", "/x", backlog_messages=10),
        consumer("fast", "/x", backlog_bytes=1_000),
        consumer("skips", backlog_messages=5, when_full="skip"),
    ).accept(400)
    rig.drain(2, 10, who=1).drain(0, 60).drain(10, 10, who=2)
    assert rig.rejection is None
    reason = "the backlog of slow, fast is full"
    assert rig.route_rejections == {1: (reason, STALLED_WAIT_MAX_S)}
    rig.drain(10, 10, who=1)  # only the slow consumer drains
    assert rig.route_rejections == {1: (reason, 175)}


def test_rejections_follow_consumer_removal_and_addition():
    rig = Rig(consumer("c", backlog_messages=10)).accept(20).drain(1, 5)
    assert rig.route_rejections == {
        1: ("the backlog of c is full", 6),
        2: ("the backlog of c is full", 6),
    }
    rig.history.apply(RemoveConsumer(consumer=1, backlog="drop"))
    assert rig.route_rejections == {}
    rig.history.define(consumer("d", from_="beginning", backlog_messages=10))
    assert {after_s for _, after_s in rig.route_rejections.values()} == {1}, (
        "nothing is known of it"
    )
    rig.drain(0, 7, who=2)
    assert {after_s for _, after_s in rig.route_rejections.values()} == {7}


@pytest.mark.parametrize(
    ("space", "journal_is_full", "refused"),
    [
        (DiskSpace(100 * GIB, 200 * GIB), False, False),
        (DiskSpace(4 * GIB, 200 * GIB), False, False),  # 2 %
        (DiskSpace(4 * GIB - 1, 200 * GIB), False, True),
        (DiskSpace(256 << 20, 1 * GIB), False, False),
        (DiskSpace((256 << 20) - 1, 1 * GIB), False, True),
        (DiskSpace(100 * GIB, 200 * GIB), True, True),
    ],
)
def test_full_disk_is_rejected_with_fixed_retry_after(space, journal_is_full, refused):
    rig = Rig()
    rig.space, rig.journal.full = space, journal_is_full
    expected = ("free disk space is below the required minimum", DISK_RETRY_AFTER_S)
    assert rig.rejection == (expected if refused else None)


def test_ledger_restore_resets_drain_rates():
    rig = Rig(consumer("c", backlog_bytes=1_000)).accept(100).drain(2, 10)
    rig.history.ledger.restore(rig.history.ledger.take_snapshot())
    rig.backpressure.sample_drain_rates()
    error = rig.backpressure.rejections_by_route()[1]
    assert isinstance(error, BacklogFullError)
    assert error.retry_after_s == 1
    assert rig.drain(2, 10).route_rejections[1][1] == 26


def test_delivered_messages_behind_a_pending_one_are_no_backlog():
    rig = Rig(
        consumer("mailer", "/x"), consumer("shop", "/y"), backlog_bytes=1_000, backlog_messages=10
    )
    rig.accept(1).accept(50, on=2).history.settle(2, (2, 51))
    assert not rig.backpressure.is_any_backlog_full
    assert rig.rejection is None
    rig.accept(9, on=2)
    assert rig.backpressure.is_any_backlog_full
    assert rig.rejection[0] == FULL


def test_a_message_counts_once_for_consumers_with_the_same_routes():
    rig = Rig(consumer("a", "/x"), consumer("b", "/x"), consumer("shop", "/y"), backlog_bytes=1_000)
    rig.accept(9).accept(50, on=2).history.settle(3, (10, 59))
    assert rig.rejection is None
    assert not rig.backpressure.is_any_backlog_full
    assert rig.accept(1).backpressure.is_any_backlog_full
    assert rig.rejection[0] == FULL
