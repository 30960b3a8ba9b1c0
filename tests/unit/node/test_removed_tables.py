"""Every member whose loaded file still has a removed consumer is reported, on any node."""

from __future__ import annotations

import pytest

from crowd.cli.commands.status import format_revisions
from crowd.config.loader import load_file
from crowd.model.command import FORMAT, PREVIOUS_FORMAT, REVISIONS_SINCE, RemoveConsumer
from crowd.model.errors import OutcomeUnknownError, RouteNotReplicatedError
from crowd.model.units import format_utc_time
from crowd.model.warning import WarningKind
from crowd.node.config_warnings import ConfigMonitor, config_mismatch_warnings
from crowd.node.file_notes import upgrade_notes
from crowd.node.removed_tables import WARNINGS_MAX, members_with_table, removed_table_warnings
from crowd.replica.status import describe_revisions
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import post, replace_disk, roll_out, start, submit
from tests.unit.node.test_route_edits import keys, route, table
from tests.unit.node.test_table_terms import is_ready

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


def test_each_removed_consumer_has_its_own_members_and_replay():
    with_audit = route("/a") + table(name="audit")
    cluster = start(with_audit + table()).remove("shop").remove("audit")
    audit, shop = removed(roll_out(cluster, with_audit, "c"), "a")
    assert ("nodes a, b, c " in audit.why, "crowd replay audit " in audit.do) == (True, True)
    assert ("nodes a, b " in shop.why, "crowd replay shop " in shop.do) == (True, True)


def test_many_removed_consumers_have_a_bounded_number_of_warnings():
    names = [f"c{number}" for number in range(WARNINGS_MAX + 2)]
    cluster = start(route("/a") + "".join(table(name=each) for each in names))
    for name in names:
        cluster.remove(name)
    warnings = removed(cluster, "a")
    assert len(warnings) == WARNINGS_MAX
    assert "2 more" in warnings[-1].why


def test_members_keep_a_table_until_they_reload():
    cluster = roll_out(start(WITH_HR), keys(shop=1, hr=2) + SHARED, "b")
    assert members_with_table("hr", cluster.ledger) == ["a", "c"]


def test_canary_that_returns_with_the_old_file_is_not_shown_with_its_lost_one():
    old = '[[route]]\npath = "/a"\n' + table(name="crm")
    canary = old.replace('"/a"', '"/b"') + table('routes = ["/b"]', "shop")
    cluster = roll_out(start(old), canary, "a")
    assert members_with_table("shop", cluster.ledger) == ["a"]
    replace_disk(cluster, "a", old).run(20)
    assert members_with_table("shop", cluster.ledger) == []
    assert config_mismatch_warnings(cluster.proposers["b"].configuration, cluster.ledger) == []
    (line,) = format_revisions({"configuration": describe_revisions(cluster.ledger)})
    assert line.endswith("files: a 2 (now runs a withheld file), b 1, c 1")
    assert describe_revisions(cluster.remove("shop").sync().ledger)["withheld"] == []


@pytest.mark.parametrize(("new", "notes"), [(keys(shop=1, hr=2) + SHARED, 1), (WITH_HR, 0)])
def test_check_announces_the_prompt_for_a_deleted_table(tmp_path, new, notes):
    check(tmp_path, new, last=WITH_HR)
    found = upgrade_notes(load_file(str(tmp_path / "node.toml")))
    assert sum("--yes" in each for each in found) == notes


@pytest.mark.parametrize(("record", "notes"), [({"options": {}}, 1), ({}, 0)])
def test_check_announces_the_refusal_at_an_upgrade(tmp_path, record, notes):
    check(tmp_path, WITH_HR, last=WITH_HR, **record)
    found = upgrade_notes(load_file(str(tmp_path / "node.toml")))
    assert sum("takes its last consumer" in each for each in found) == notes


SHOP = route("/a") + route("/b") + table('routes = ["/a", "/b"]')
AUDIT = table('routes = ["/a"]', "audit")


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE, FORMAT])
@pytest.mark.parametrize("command", ["remove", "apply"])
@pytest.mark.parametrize("remedy", ["reload", "apply", "another consumer"])
def test_route_that_a_command_left_without_a_consumer_is_refused(log_format, command, remedy):
    cluster, edited = start(SHOP + AUDIT, first_format=log_format), route("/a") + route("/b")
    if command == "apply":
        edited += table('routes = ["/a"]')
    cluster.remove("shop") if command == "remove" else cluster.apply(edited)
    cluster.restart("c").sync()
    assert [list(refused(cluster, name)) for name in "abc"] == [["/b"]] * 3
    assert all(is_ready(cluster, name) for name in "abc")
    if remedy == "reload":
        roll_out(cluster, edited + AUDIT)
    else:
        cluster.apply(SHOP if remedy == "apply" else SHOP.replace('"shop"', '"other"'))
    assert [list(refused(cluster.sync(), name)) for name in "abc"] == [[]] * 3


def test_withheld_file_does_not_reopen_a_route_without_a_consumer():
    cluster = start(SHOP).apply(SHOP.replace('["/a", "/b"]', '["/a"]'))
    cluster.reload("a", SHOP + "concurrency = 2\n").run(3)
    assert cluster.proposers["a"].objections()
    assert "/b" in refused(cluster, "a")


@pytest.mark.parametrize(
    ("log_format", "has_table", "expected"),
    [
        (FORMAT, True, [1, RouteNotReplicatedError, 2]),
        (REVISIONS_SINCE, True, [1, OutcomeUnknownError, 3]),
        (FORMAT, False, [1, 2, 3]),
    ],
)
def test_message_in_flight_gets_no_200_once_its_last_consumer_is_removed(
    log_format, has_table, expected
):
    loaded = SHOP + AUDIT if has_table else route("/a") + route("/b") + AUDIT
    cluster = roll_out(start(SHOP + AUDIT, first_format=log_format), loaded)
    behind = cluster.followers[0]
    cluster.wires.partition(behind)
    results = [submit(cluster, behind, path) for path in ("/a", "/b", "/a")]
    cluster.engines[cluster.leader].try_propose(
        RemoveConsumer(cluster.ledger.consumer_id("shop"), "drop")
    )
    cluster.run(0.3).wires.heal()
    cluster.run_until(lambda: all(results))
    assert [x if isinstance(x, int) else x.type for (x,) in results] == expected
    assert cluster.run(1).ledger.last_position == expected[-1]
