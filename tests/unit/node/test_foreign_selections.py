"""Another member's edit drops or adds messages only where that member's file has their route."""

from __future__ import annotations

import pytest

from crowd.node.config_record import FILES_MAX
from tests.unit.node.test_bypassed_consumers import BASE, is_refused
from tests.unit.node.test_conflicts import NARROW, WIDE, WITHOUT_SHOP, refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import SLOWER, is_in_force
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)
from tests.unit.node.test_route_edits import keys, table

FILTER = 'filter."json:/a" = 1\n'


@pytest.mark.parametrize("decision", [WIDE, NARROW])
@pytest.mark.parametrize(
    "lose",
    [lambda x: replace_disk(x, "c", WIDE + SLOWER), lambda x: x.reload("c", WITHOUT_SHOP)],
    ids=["disk", "table"],
)
def test_filter_that_no_file_has_drops_nothing_until_a_command(lose, decision):
    cluster = lose(roll_out(start(WIDE), NARROW, "c")).sync()
    assert refused(cluster, "a") == ["/a"]
    assert refused(cluster.apply(decision), "a") == []


def test_filter_does_not_extend_to_an_outdated_members_new_route():
    cluster = roll_out(start(shop(["/a"], [])), shop(["/a"], []) + FILTER, "ab")
    assert refused(roll_out(cluster, shop(["/a", "/b"], []), "c"), "c") == ["/b"]


@pytest.mark.parametrize(
    ("old", "new", "paths"),
    [
        pytest.param(UNSUBSCRIBED, shop(["/a"], []), ["/b"], id="private route"),
        pytest.param(BOTH + FILTER, shop(["/a"], ["/a"]), [], id="removed route"),
        pytest.param(
            BASE + keys(a=1, b=2) + table('exclude.producer = "b"'),
            BASE + keys(a=1) + table(),
            ["/k"],
            id="private producer",
        ),
        pytest.param(
            BASE + keys(a=1) + table('filter.producer = "a"'),
            BASE + keys(a=1, b=2) + table('filter.producer = ["a", "b"]'),
            [],
            id="new producer",
        ),
        pytest.param(UNSUBSCRIBED, shop(["/a", "/b"], []), [], id="subscription"),
        pytest.param(UNSUBSCRIBED + FILTER, shop(["/c", "/b"], ["/c"]), [], id="renamed route"),
        pytest.param(NARROW, WIDE, [], id="wider filter"),
    ],
)
def test_rollout_refuses_only_what_neither_file_delivers(old, new, paths):
    cluster = roll_out(start(old), new, "a")
    assert [refused(cluster, name) for name in "ab"] == [[], paths]
    assert refused(roll_out(cluster, new, "b"), "b") == []


def test_new_route_does_not_extend_a_commands_subscription():
    cluster = start(shop(["/a"], [])).apply(shop(["/a"], ["/a"]))
    assert is_refused(cluster, shop(["/a", "/b"], []))
    assert not any(is_refused(cluster, each) for each in (UNSUBSCRIBED, BOTH))


@pytest.mark.parametrize(("old", "new"), [(NARROW, WIDE), (WIDE, NARROW)])
def test_outdated_majority_does_not_undo_a_filter_by_editing_another_option(old, new):
    cluster = roll_out(roll_out(start(old), new, "a"), old + SLOWER, "b")
    assert is_refused(cluster, old + SLOWER, "c")
    assert is_in_force(roll_out(cluster, old + SLOWER, "ac"), old + SLOWER)


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("key", ["filter", "exclude"])
def test_outdated_majority_does_not_take_another_operators_value(key, is_new):
    def listing(*values):
        return BASE + table(f'{key}."json:/a" = {[*values]}')

    cluster = roll_out(start(BASE if is_new else listing(1)), listing(1, 2), "a")
    assert is_refused(roll_out(cluster, listing(1, 3), "b"), listing(1, 3), "c")
    assert is_in_force(roll_out(cluster, listing(1, 2, 3), "abc"), listing(1, 2, 3))


@pytest.mark.parametrize(("load", "later_edits"), [(RELOAD, 0), (RESTART, 0), (RELOAD, FILES_MAX)])
def test_majority_re_adds_a_table_that_it_deleted_while_a_member_was_absent(load, later_edits):
    cluster = start(NARROW)
    cluster.crash("c")
    roll_out(cluster, WITHOUT_SHOP, "ab")
    for number in range(later_edits):
        roll_out(cluster, WITHOUT_SHOP + f'[[route]]\npath = "/{number}"\n', "ab")
    added = UNSUBSCRIBED + FILTER
    assert not is_refused(roll_out(cluster, added, "a", load), added, "b")
    assert is_in_force(roll_out(cluster, added, "b", load), added)


def test_table_that_was_deleted_before_an_edit_does_not_undo_that_edit():
    cluster = roll_out(roll_out(start(NARROW), WITHOUT_SHOP, "ab"), WIDE, "c")
    added = UNSUBSCRIBED + FILTER
    assert is_refused(roll_out(cluster, added, "a"), added, "b")


@pytest.mark.parametrize("route", ['[[route]]\npath = "/c"\n', ""], ids=["new file", "rollback"])
def test_majority_restores_a_deleted_table_while_a_member_has_a_later_one(route):
    cluster = roll_out(roll_out(start(BOTH), UNSUBSCRIBED), WITHOUT_SHOP, "ab")
    restored = route + BOTH
    assert is_in_force(roll_out(cluster, restored, "a"), UNSUBSCRIBED)
    assert is_in_force(roll_out(cluster, restored, "b").run(1), restored)
    assert not any(refused(cluster, name) for name in "abc")


@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize("stored", [["/a"], ["/a", "/b", "/c"]])
def test_restored_table_takes_its_route_back_and_keeps_the_absent_members(stored, load):
    cluster = roll_out(start(shop(["/a", "/b"], ["/a"])), shop(["/a", "/b"], ["/b"]))
    restored = shop(stored, ["/a"])
    roll_out(cluster, restored.rpartition("[[consumer]]")[0], "ab")
    roll_out(cluster, restored, "ab", load).run(1)
    assert is_in_force(cluster, restored)
    assert not any(refused(cluster, name) for name in "abc")
    assert received_paths(cluster) == {"/a", "/b"}
    assert objection(cluster, restored, "c") == ""
    assert received_paths(roll_out(cluster, restored, "c", load)) == {"/a"}


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_only_reloads_restore_a_deleted_table_with_another_filter(load):
    first, second = (UNSUBSCRIBED + FILTER.replace("1", each) for each in "12")
    cluster = roll_out(roll_out(start(first), second), WITHOUT_SHOP, "ab")
    roll_out(cluster, '[[route]]\npath = "/c"\n' + first, "ab", load).run(1)
    assert is_in_force(cluster, first if load is RELOAD else second)
    assert [refused(cluster, name) for name in "ab"] == [[] if load is RELOAD else ["/a"]] * 2


def test_restored_table_begins_no_rollout_if_the_routes_are_unchanged():
    cluster = roll_out(start(UNSUBSCRIBED), UNSUBSCRIBED + FILTER)
    roll_out(roll_out(cluster, WITHOUT_SHOP, "ab"), UNSUBSCRIBED, "ab").run(1)
    assert is_in_force(cluster, UNSUBSCRIBED)
    assert not cluster.ledger.revisions.rollouts.has_filter("shop")


def received_paths(cluster):
    ledger = cluster.ledger
    mask = ledger.consumers[ledger.consumer_id("shop")].route_mask
    return {path for path, route in ledger.routes.items() if mask >> route.id & 1}
