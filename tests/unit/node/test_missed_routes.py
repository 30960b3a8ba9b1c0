"""A member that missed an edit of the routes adds no selection which those routes bypass."""

from __future__ import annotations

import pytest

from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_bypassed_consumers import FROM_A, KEY_A, KEY_B, OLD, ON_OLD, SPLIT
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import keys, route, table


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
    assert 'with "b", which matches no producer' in objection(cluster, early)
    assert not objection(cluster, KEY_A + selecting(option, "a", "b"))
    assert not objection(cluster.apply(early), early)


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize("names", ["b", "ab"])
def test_member_cannot_copy_a_renamed_producers_filter_without_its_key(option, names):
    renamed, copied = KEY_B + selecting(option, *names), KEY_A + selecting(option, "b")
    cluster = roll_out(start(KEY_A + selecting(option, "a")), renamed, "a")
    assert "which matches no producer" in objection(cluster, copied, "b")
    assert not objection(cluster, renamed, "b")


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_new_name_cannot_have_an_undefined_producer_instead(option):
    cluster = start(KEY_A + selecting(option, "a"))
    renamed = KEY_A + selecting(option, "b", name="store")
    assert objection(cluster, renamed)
    assert not objection(cluster.apply(renamed), renamed)


@pytest.mark.parametrize("option", ["filter", "exclude"])
@pytest.mark.parametrize(
    ("old", "new", "unmatched"),
    [
        ('{producer = "sho*"}', '{producer = "shp*"}', "shp*"),
        ('{producer = "sho*"}', '{producer = "shpo"}', "shpo"),
        ('{producer = "shop"}', '{producer = "shop.*"}', "shop.*"),
        ('{producer = "shop"}', '{producer = "elsewhere"}', "elsewhere"),
        ('{producer = ["shop", "hr"]}', '{producer = ["shop ", "hr"]}', "shop "),
        (
            '[{producer = "shop", "json:/a" = 1}, {producer = "shop", "json:/b" = 1}]',
            '[{producer = "shop", "json:/a" = 1}, {producer = "shpo", "json:/b" = 1}]',
            "shpo",
        ),
        ('{producer = "shop"}', '{producer = ["sh*", "future"]}', ""),
        ('{producer = "shop"}', '{producer = "hr"}', ""),
        ('{producer = ["shop", "hr", "future"]}', '{producer = ["shop", "future"]}', ""),
    ],
)
def test_pattern_that_replaces_a_producer_must_match_one_on_the_consumers_routes(
    option, old, new, unmatched
):
    routes = keys(shop=1, hr=2) + keys(elsewhere=3).replace("/k", "/e")
    before, after = (routes + table(f'routes = ["/k"]\n{option} = {x}') for x in (old, new))
    found = objection(start(before), after)
    assert f'with "{unmatched}"' in found if unmatched else not found
    warnings = " ".join(bypass_warnings(digest_tables(parse(before)), parse(after)))
    assert not unmatched or "apply --force" in warnings


def test_rollback_can_restore_an_undefined_producer():
    old = KEY_A + selecting("filter", "b")
    assert not objection(roll_out(start(old), KEY_A + selecting("filter", "a")), old)
