"""A member that missed an edit of the routes adds no selection which those routes bypass."""

from __future__ import annotations

import pytest

from tests.unit.node.test_bypassed_consumers import FROM_A, KEY_A, KEY_B, OLD, ON_OLD, SPLIT
from tests.unit.node.test_exposed_routes import objection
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
