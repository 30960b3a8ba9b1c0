"""Traffic history: fine-grained on a new node, hours long on an old one, and limited in size."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from crowd.ledger.dead_letters import DeadLetterTable
from crowd.node.history import INTERVAL_MAX_S, POINTS_MAX, SAMPLES_MAX, ThroughputHistory
from crowd.node.pauses import GROWTH_WINDOW_S, LONG_PAUSE_S


class Node:
    """Fake ledger that accepts ten messages per second, of which the consumer settles nine."""

    def __init__(self):
        self.second = 0
        self.api = SimpleNamespace(
            id=1, definition=SimpleNamespace(name="api"), total_count=0, settled_count=0,
            paused=False, backlog=0, settings=SimpleNamespace(url="http://api"),
        )  # fmt: skip
        self.ledger = SimpleNamespace(
            last_position=0, consumers={1: self.api}, dead_letters=DeadLetterTable()
        )
        self.has_caught_up = True
        self.history = ThroughputHistory(
            None, lambda: self.second * 1_000_000, self.ledger, lambda: self.has_caught_up
        )

    def run(self, seconds):
        for _ in range(seconds):
            self.history.sample_if_due()
            self.second += 1
            self.ledger.last_position += 10
            self.api.total_count += 10
            self.api.settled_count += 9
        return self.history.time_series()


@pytest.fixture
def node():
    return Node()


def test_new_node_has_one_sample_per_second(node):
    assert node.history.time_series()["at_us"] == []
    assert node.history.current_rates() == (0.0, {})
    plots = node.run(4)
    assert plots["at_us"] == [0, 1_000_000, 2_000_000, 3_000_000]
    assert plots["accepted"] == [0, 10, 20, 30]
    assert plots["consumers"] == {"api": {"accepted": [0, 10, 20, 30], "settled": [0, 9, 18, 27]}}


def test_entries_replayed_at_startup_are_not_counted_as_traffic(node):
    node.has_caught_up = False
    assert node.run(3)["accepted"] == []
    assert node.history.current_rates() == (0.0, {})
    node.ledger.last_position = 1_000_000
    node.has_caught_up = True
    assert node.run(3)["accepted"] == [1_000_000, 1_000_010, 1_000_020]


def test_history_after_a_day_covers_the_last_six_hours(node):
    plots = node.run(86_400)
    at_us = plots["at_us"]
    assert 6 * 3600 < (at_us[-1] - at_us[0]) / 1e6 <= SAMPLES_MAX * INTERVAL_MAX_S
    assert POINTS_MAX // 2 < len(at_us) <= POINTS_MAX
    assert 86_400 - at_us[-1] / 1e6 <= INTERVAL_MAX_S, "the last one is among them"
    assert plots["accepted"] == [10 * each // 1_000_000 for each in at_us]
    assert len(node.history._at_us) <= SAMPLES_MAX
    assert node.history.current_rates() == (10.0, {1: (10.0, 9.0)})


def test_new_consumer_is_backfilled_and_removed_consumer_is_dropped(node):
    node.run(5)
    definition = SimpleNamespace(name="audit")
    node.ledger.consumers[2] = SimpleNamespace(
        id=2, definition=definition, total_count=700, settled_count=700, paused=False
    )
    assert node.run(1)["consumers"]["audit"]["accepted"] == [700] * 6
    del node.ledger.consumers[1]
    assert node.run(1)["consumers"].keys() == {"audit"}


def test_short_time_range_has_full_resolution(node):
    latest_us = node.run(600)["at_us"][-1]
    at_us = node.history.time_series(60)["at_us"]
    assert at_us == list(range(latest_us - 60_000_000, latest_us + 1, 1_000_000))


def pause_alerts(node, seconds):
    node.run(int(seconds))
    return [(each.name, each.who, each.command) for each in node.history.pauses.alerts()]


PAUSED = [("CrowdConsumerPaused", "api", "crowd consumer resume api")]


def test_long_pause_raises_an_alert_only_while_the_backlog_grows(node):
    node.api.paused, node.api.backlog = True, 5
    assert pause_alerts(node, 2 * LONG_PAUSE_S) == []
    node.api.backlog += 1
    assert pause_alerts(node, 1) == PAUSED
    assert pause_alerts(node, GROWTH_WINDOW_S - 2) == PAUSED
    assert pause_alerts(node, 2) == []


def test_each_pause_is_timed_from_its_own_start(node):
    for _ in range(2):
        node.api.paused = True
        node.run(2)
        node.api.backlog += 1
        assert pause_alerts(node, LONG_PAUSE_S - 4) == []
        assert pause_alerts(node, 4) == PAUSED
        node.api.paused = False
        assert pause_alerts(node, 1) == []
