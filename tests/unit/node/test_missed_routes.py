"""A member that missed an edit of the routes adds no selection which those routes bypass."""

from __future__ import annotations

import pytest

from tests.unit.node.test_bypassed_consumers import FROM_A, KEY_A, KEY_B, OLD, ON_OLD, SPLIT
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import route, table


@pytest.mark.parametrize("before", ["", table('routes = ["/other"]')], ids=["new", "edited"])
@pytest.mark.parametrize(
    ("old", "new", "added"),
    [(KEY_A, KEY_B, FROM_A), (KEY_A, KEY_B, table('exclude.producer = "a"')), (OLD, SPLIT, ON_OLD)],
)
def test_edit_must_begin_on_the_member_with_the_newer_routes(old, new, added, before):
    cluster = roll_out(start(old + before), new + before, "a")
    assert "member a has newer routes" in objection(cluster, old + added, "b")
    added = added.replace('producer = "a"', 'producer = ["a", "b"]')
    assert not objection(cluster, new + added, "b")
    assert not objection(roll_out(cluster, new + added, "a"), old + added, "b")


@pytest.mark.parametrize(
    ("old", "new", "added"),
    [
        (KEY_A, KEY_B, table('filter."json:/a" = 1')),
        (OLD, OLD + route("/own"), ON_OLD),
        (OLD, SPLIT, table()),
    ],
)
def test_selection_that_the_newer_routes_do_not_affect_is_accepted(old, new, added):
    assert not objection(roll_out(start(old), new, "a"), old + added, "b")


def selecting(option, *names, name="shop"):
    return table(f"{option}.producer = {list(names)}", name)


@each_format
@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_selection_cannot_take_a_producers_new_name_before_its_key(option, log_format):
    cluster = start(KEY_A + selecting(option, "a"), first_format=log_format)
    early = KEY_A + selecting(option, "b")
    assert "with b, which this file does not define" in objection(cluster, early)
    assert not objection(cluster, KEY_A + selecting(option, "a", "b"))
    assert not objection(cluster.apply(early), early)


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize("names", ["b", "ab"])
def test_member_cannot_copy_a_renamed_producers_filter_without_its_key(option, names):
    renamed, copied = KEY_B + selecting(option, *names), KEY_A + selecting(option, "b")
    cluster = roll_out(start(KEY_A + selecting(option, "a")), renamed, "a")
    assert "which this file does not define" in objection(cluster, copied, "b")
    assert not objection(cluster, renamed, "b")


@pytest.mark.parametrize(("option", "is_refused"), [("filter", False), ("exclude", True)])
def test_new_name_cannot_exclude_an_undefined_producer_instead(option, is_refused):
    cluster = start(KEY_A + selecting(option, "a"))
    renamed = KEY_A + selecting(option, "b", name="store")
    assert bool(objection(cluster, renamed)) == is_refused
    assert not objection(cluster.apply(renamed), renamed)


def test_rollback_can_restore_an_undefined_producer():
    old = KEY_A + selecting("filter", "b")
    assert not objection(roll_out(start(old), KEY_A + selecting("filter", "a")), old)
