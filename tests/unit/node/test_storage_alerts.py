"""Which members the state hash alerts name, and which remedy they give."""

from __future__ import annotations

import pytest

from crowd.node.storage_alerts import StorageReport, storage_alerts
from crowd.replica.relocation import RelocationObstacle


def alerts_for(**hashes):
    return storage_alerts({name: StorageReport(each) for name, each in hashes.items()}, "a")


@pytest.mark.parametrize(
    "hashes",
    [
        {"a": {1: "x"}},
        {"a": {1: "x", 2: "y"}, "b": {1: "x"}, "c": {}},
        {"a": {2: "y"}, "b": {1: "x"}},
        {"a": {1: "x", 2: "y"}, "b": {1: "z", 2: "y"}},
    ],
    ids=["alone", "lagging", "no common index", "converged"],
)
def test_no_alert_without_a_current_difference(hashes):
    assert alerts_for(**hashes) == []


@pytest.mark.parametrize("different", [{1: "x", 2: "z"}, {1: "z"}], ids=["current", "lagging"])
def test_alert_advises_the_minority_to_replace_its_data(different):
    (alert,) = alerts_for(a=different, b={1: "x", 2: "y"}, c={1: "x", 2: "y"})
    assert (alert.name, alert.who) == ("CrowdStateDiverged", "a")
    assert "keep the data of b, c. Then stop a" in alert.do


@pytest.mark.parametrize(
    "third", [{}, {"c": {}}, {"c": {1: "x"}}], ids=["down", "empty", "lagging"]
)
def test_without_a_majority_no_data_directory_is_to_be_replaced(third):
    found = alerts_for(a={1: "x", 2: "y"}, b={1: "x", 2: "z"}, **third)
    assert [each.who for each in found] == ["a", "b"]
    assert all("keep every data directory" in each.do for each in found)


def test_only_the_current_leader_reports_a_pinned_log():
    obstacle = RelocationObstacle("mailer", "too many", "Fix it")
    reports = {"a": StorageReport({}, relocation_obstacle=obstacle), "b": StorageReport({})}
    (alert,) = storage_alerts(reports, "a")
    assert (alert.name, alert.do) == ("CrowdLogPinned", "Fix it")
    assert storage_alerts(reports, "b") == storage_alerts(reports, None) == []
