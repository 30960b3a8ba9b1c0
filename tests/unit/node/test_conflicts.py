"""A file that is not in force gets 503 wherever the cluster would drop what it promises."""

from __future__ import annotations

import pytest

from crowd.ledger import Ledger
from crowd.ledger.filter_history import may_exclude_more
from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE, UpgradeLogFormat
from crowd.model.definition import CONSUMERS_MAX
from crowd.model.errors import RouteNotReplicatedError
from crowd.model.warning import WarningKind
from crowd.node.config_warnings import ConfigMonitor, other_member_warnings
from crowd.node.lasting_conflicts import find_conflicts
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    kinds,
    post,
    replace_disk,
    roll_out,
    shop,
    start,
    submit,
)

FORMATS = pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])


def keys(*values):
    return UNSUBSCRIBED + f'filter = {{ "header:X-Key" = {list(values)} }}\n'


NARROW, WIDE = keys(1), keys(1, 2)
WITHOUT_SHOP = UNSUBSCRIBED.rpartition("[[consumer]]")[0]


def refused(cluster, name):
    """Return the routes on which a member refuses a message."""
    cluster.run(1)
    paths = [each.path for each in parse(cluster.files[name]).routes]
    results = {path: submit(cluster, name, path) for path in paths}
    cluster.run_until(lambda: all(results.values()), 10)
    errors = {path: each[0].type for path, each in results.items() if not isinstance(each[0], int)}
    assert set(errors.values()) <= {RouteNotReplicatedError}
    assert (WarningKind.ROUTE_REFUSED in kinds(cluster, name)) == bool(errors)
    restored = Ledger()
    restored.restore(cluster.ledger.take_snapshot())
    assert restored.served_routes(name) == cluster.ledger.served_routes(name)
    return list(errors)


@FORMATS
@pytest.mark.parametrize(
    ("first", "later", "path"), [(NARROW, WIDE, "/a"), (UNSUBSCRIBED, BOTH, "/b")]
)
def test_new_disk_that_promises_more_is_refused_until_a_command(log_format, first, later, path):
    cluster = start(first, first_format=log_format)
    name, other = cluster.followers
    assert refused(replace_disk(cluster, name, later).sync(), name) == [path]
    assert refused(cluster.restart(name).sync(), name) == [path]
    assert refused(cluster, other) == []
    assert refused(cluster.apply(later), name) == []


@FORMATS
def test_replacing_every_disk_does_not_end_the_conflict(log_format):
    cluster = start(NARROW, first_format=log_format)
    for name in cluster.names:
        replace_disk(cluster.run(15), name, WIDE).sync()
    assert [refused(cluster, name) for name in cluster.names] == [["/a"]] * 3


def test_new_disk_with_a_narrower_filter_raises_no_format():
    cluster = start(WIDE, first_format=PREVIOUS_FORMAT)
    name = cluster.followers[0]
    assert refused(replace_disk(cluster, name, NARROW).sync(), name) == []
    assert cluster.ledger.format == PREVIOUS_FORMAT


LATER_DECISIONS = pytest.mark.parametrize(
    "decide",
    [lambda x: roll_out(x, keys(1, 3), "ab"), lambda x: x.apply(NARROW + "concurrency = 3\n")],
    ids=["edit", "command"],
)


@LATER_DECISIONS
@pytest.mark.parametrize("reopen", [RELOAD, RESTART, replace_disk])
def test_conflict_lasts_until_the_filter_passes_what_the_table_promises(decide, reopen):
    cluster = decide(replace_disk(start(NARROW), "c", WIDE).sync())
    assert refused(cluster, "c") == ["/a"]
    assert refused(reopen(cluster.run(15), "c", WIDE).sync(), "c") == ["/a"]
    assert refused(cluster.apply(keys(1, 2, 3)), "c") == []


@LATER_DECISIONS
def test_conflict_of_a_rollback_outlasts_a_decision_while_the_member_is_down(decide):
    cluster = roll_out(roll_out(start(WIDE), NARROW), WIDE, "c", RESTART).run(1)
    cluster.crash("c")
    assert refused(decide(cluster.sync()).start("c").sync(), "c") == ["/a"]
    assert refused(roll_out(cluster, NARROW, "c"), "c") == []


@LATER_DECISIONS
def test_table_that_a_command_put_in_force_can_be_overridden(decide):
    cluster = replace_disk(start(NARROW), "c", WIDE).sync().apply(WIDE)
    assert refused(decide(cluster.apply(NARROW)).restart("c").sync(), "c") == []


def test_upgrade_does_not_renew_a_conflict_that_the_older_release_ended():
    ledger = replace_disk(start(NARROW), "c", WIDE).sync().apply(NARROW).ledger
    file = parse(WIDE, "c")
    results = [
        find_conflicts(file, ledger, each, is_logged=True, is_new_disk=False)[1]
        for each in (None, {})
    ]
    assert results == [set(), {"/a"}]


@pytest.mark.parametrize("reopen", [RELOAD, RESTART, replace_disk])
def test_recreated_consumer_does_not_override_an_outdated_table(reopen):
    cluster = roll_out(start(WIDE), WITHOUT_SHOP, "ab").remove("shop")
    roll_out(cluster, NARROW, "ab")
    assert refused(reopen(cluster, "c", WIDE).sync(), "c") == ["/a"]


def test_outdated_member_does_not_undo_a_filter_by_editing_another_option():
    cluster = roll_out(roll_out(start(WIDE), NARROW, "ab"), WIDE + "concurrency = 3\n", "c")
    assert cluster.ledger.consumers[2].definition == parse(NARROW).consumers[1]
    assert refused(cluster, "c") == ["/a"]


def test_command_that_recreates_a_consumer_overrides_the_files():
    assert refused(start(WIDE).remove("shop").apply(NARROW), "c") == []


def test_new_disk_does_not_inherit_an_edits_override():
    cluster = roll_out(start(WIDE), NARROW, "ab")
    assert refused(replace_disk(cluster, "c", WIDE).sync(), "c") == ["/a"]


def test_removing_the_consumer_ends_its_conflicts():
    cluster = replace_disk(start(NARROW), "c", WIDE).sync()
    assert refused(cluster.remove("shop"), "c") == []


def test_every_member_reports_the_refusals_of_another():
    cluster = start(NARROW)
    name, other = cluster.followers
    own = parse(NARROW, other)
    assert list(other_member_warnings(cluster.ledger, own)) == []
    refusal, table = other_member_warnings(replace_disk(cluster, name, WIDE).sync().ledger, own)
    assert (refusal.kind, table.kind) == (
        WarningKind.ROUTE_REFUSED,
        WarningKind.CONSUMER_OVERRIDDEN,
    )
    assert f"node {name} responds 503 on /a," in refusal.why
    assert "definition of shop" in table.why


def test_rollback_to_a_wider_filter_is_refused_until_it_has_a_majority():
    cluster = roll_out(start(WIDE), NARROW)
    assert refused(roll_out(cluster, WIDE, "c", RESTART), "c") == ["/a"]
    assert refused(roll_out(cluster, WIDE, "b", RESTART), "c") == []


@FORMATS
def test_edit_of_an_absent_member_is_refused_until_its_file_is_current(log_format):
    cluster = start(NARROW, first_format=log_format)
    cluster.crash("c")
    roll_out(cluster, keys(1, 3), "ab")
    cluster.files["c"] = WIDE
    assert refused(cluster.start("c").sync(), "c") == ["/a"]
    unrelated = keys(1, 3) + "concurrency = 3\n"
    assert refused(roll_out(cluster, unrelated, "a"), "c") == ["/a"]
    assert refused(roll_out(cluster, unrelated, "c"), "c") == []


@FORMATS
@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_rollout_of_a_narrower_filter_refuses_nothing(log_format, load):
    cluster = roll_out(start(WIDE, first_format=log_format), NARROW, "a", load)
    cluster.restart("b").sync()
    assert [refused(cluster, name) for name in cluster.names] == [[]] * 3
    assert cluster.ledger.format == log_format


@FORMATS
@pytest.mark.parametrize("command", [lambda x: x.apply(NARROW), lambda x: x.remove("shop")])
def test_command_overrides_the_same_table_on_a_new_disk_and_in_a_new_format(log_format, command):
    cluster = command(start(WIDE, first_format=log_format))
    name = cluster.followers[0]
    assert refused(replace_disk(cluster, name, WIDE).sync(), name) == []
    assert cluster.ledger.format == log_format
    cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(REVISIONS_SINCE))
    assert [refused(cluster, name) for name in cluster.names] == [[]] * 3


@FORMATS
def test_old_image_with_a_removed_consumer_is_refused(log_format):
    cluster = roll_out(start(WIDE, first_format=log_format), WITHOUT_SHOP).remove("shop")
    name = cluster.followers[0]
    assert refused(replace_disk(cluster, name, WIDE).sync(), name) == ["/a"]


@FORMATS
@pytest.mark.parametrize("name", "abc")
def test_rollback_of_one_member_on_a_new_disk_is_refused(log_format, name):
    cluster = roll_out(start(WIDE, first_format=log_format), NARROW, name).run(15)
    roll_out(cluster, NARROW, "b" if name == "a" else "a")  # otherwise the edit is rolled back
    assert refused(replace_disk(cluster, name, WIDE).sync(), name) == ["/a"]
    assert refused(roll_out(cluster, WIDE + '[[route]]\npath = "/c"\n', name), name) == ["/a"]
    assert refused(cluster.apply(WIDE), name) == []


@FORMATS
def test_override_ends_with_the_last_member_that_has_the_table(log_format):
    cluster = start(WIDE, size=5, first_format=log_format).apply(NARROW)
    lost, name, *_ = cluster.followers
    cluster.crash(lost)
    roll_out(cluster, NARROW, list(cluster.engines)).run(15)
    cluster.remove_member(lost, cluster.leader).run(15)
    assert refused(replace_disk(cluster, name, WIDE).sync(), name) == ["/a"]


@FORMATS
def test_file_beyond_the_consumer_limit_is_refused_where_it_promises_more(log_format):
    others = (f'[[consumer]]\nname = "c{x}"\nurl = "http://c"\n' for x in range(CONSUMERS_MAX - 2))
    cluster = start(UNSUBSCRIBED, size=1, first_format=log_format)
    cluster.apply(UNSUBSCRIBED + "".join(others))
    renamed = UNSUBSCRIBED.replace('"shop"', '"store"')
    assert refused(cluster.restart("a", renamed).run(3), "a") == ["/a"]
    assert refused(cluster.remove("shop").sync(), "a") == []


@FORMATS
def test_absent_member_refuses_a_route_that_was_retired_with_its_consumer(log_format):
    def table(name):
        consumer = f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\nroutes = ["/{name}"]\n'
        return f'[[route]]\npath = "/{name}"\n{consumer}'

    cluster = start(table("kept") + table("retired"), first_format=log_format)
    cluster.crash("c")
    roll_out(cluster, table("kept"), "ab").remove("retired")
    assert refused(cluster.start("c").sync(), "c") == ["/retired"]
    assert cluster.ledger.format == log_format


def test_file_that_waits_for_an_absent_member_is_refused_where_it_promises_more():
    cluster = start(UNSUBSCRIBED, first_format=PREVIOUS_FORMAT)
    edited, absent = cluster.followers
    cluster.crash(absent)
    assert refused(cluster.restart(edited, shop(["/a", "/b"], ["/b"])).run(3), edited) == ["/b"]
    assert refused(cluster.start(absent).sync(), edited) == []
    assert post(cluster, edited, "/b") is True


def test_message_right_after_a_reload_waits_for_its_file_in_an_old_format():
    cluster = start(UNSUBSCRIBED, first_format=PREVIOUS_FORMAT)
    name = cluster.followers[0]
    assert post(cluster.reload(name, BOTH), name, "/b") is True


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        ('filter."json:/a" = 1', ""),
        ('exclude."json:/a" = 1', ""),
        ('filter."json:/a" = "x.y"', 'filter."json:/a" = "x.*"'),
        ('filter = { "json:/a" = 1, "json:/b" = 1 }', 'filter."json:/a" = 1'),
        ('filter."json:/a" = 1', 'filter = [{ "json:/a" = 1 }, { "json:/b" = 1 }]'),
        ('exclude."json:/a" = [1, 2]', 'exclude."json:/a" = 1'),
        ('exclude."json:/a" = 1\nfilter."json:/b" = 1', 'exclude."json:/a" = 1'),
    ],
)
def test_only_the_narrower_of_two_filters_may_exclude_more(narrow, wide):
    narrow, wide = (parse(BOTH + each).consumers[-1] for each in (narrow, wide))
    assert (may_exclude_more(wide, narrow), may_exclude_more(narrow, wide)) == (True, False)


def test_refusal_names_the_consumer():
    cluster = replace_disk(start(NARROW), "c", WIDE).sync()
    (warning,) = ConfigMonitor(cluster.engines["c"], cluster.proposers["c"]).refusals()
    assert warning.why.endswith("They differ in consumer shop")
