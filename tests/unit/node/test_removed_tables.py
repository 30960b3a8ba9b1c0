"""Every member whose loaded file still has a removed consumer is reported, on any node."""

from __future__ import annotations

from crowd.model.units import format_utc_time
from crowd.model.warning import WarningKind
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.removed_tables import removed_table_warnings
from tests.unit.node.test_revisions import post, roll_out, start
from tests.unit.node.test_route_edits import keys, route, table

SHARED = table('exclude.producer = "hr"')
WITH_HR = keys(shop=1, hr=2) + SHARED + table('filter.producer = "hr"', "hr")


def removed(cluster, name):
    return list(removed_table_warnings(cluster.proposers[name].configuration, cluster.ledger))


def test_warning_names_every_member_and_the_start_of_the_gap():
    cluster = start(WITH_HR).remove("hr")
    (warning,), (tombstone,) = removed(cluster, "a"), cluster.ledger.removed_consumers.values()
    assert warning.kind is WarningKind.CONSUMER_REMOVED
    assert "nodes a, b, c" in warning.why
    assert "reload" in warning.do
    assert "dropped" not in warning.do
    since = format_utc_time(tombstone.log_time_us // 1_000_000 * 1_000_000)
    assert f"crowd replay hr --since {since}" in warning.do


def test_warning_says_that_its_replay_omits_a_dropped_backlog():
    cluster = start(route("/a") + table())
    post(cluster, "a", "/a")
    assert "also dropped 1 pending message" in removed(cluster.remove("shop"), "a")[0].do


def test_corrected_member_reports_the_others_until_they_reload():
    without = keys(shop=1, hr=2) + SHARED
    cluster = roll_out(start(WITH_HR).remove("hr"), without, "ab")
    (warning,) = removed(cluster, "a")
    assert (warning.kind, "node c " in warning.why) == (
        WarningKind.CONSUMER_REMOVED_ELSEWHERE,
        True,
    )
    assert not removed(roll_out(cluster, without, "c"), "a")


def test_deleted_table_gets_no_advice_to_correct_its_filter(tmp_path, monkeypatch):
    cluster = start(WITH_HR)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "crowd-data").mkdir()
    node = ConfigMonitor(cluster.engines["a"], cluster.proposers["a"])
    node.start()
    assert not node.warnings()
    roll_out(cluster, keys(shop=1) + SHARED, "a")
    assert WarningKind.UNDEFINED_PRODUCER not in {each.kind for each in node.warnings()}
    roll_out(cluster, keys(shop=1) + SHARED, "bc")
    assert [each.kind for each in node.warnings()] == [WarningKind.ORPHANED]
