"""`crowd consumer apply` drops no message that both the members' files and its own deliver."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from crowd.cli.apply_plan import order_without_gap, require_no_drop_on_other_routes
from crowd.cli.consumer_apply import routes_digest_of
from crowd.config.loader import load_file
from crowd.model.command import PREVIOUS_FORMAT
from crowd.model.errors import CrowdError
from crowd.node.file_warnings import upgrade_notes
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import NARROW, WIDE
from tests.unit.node.test_filter_rollouts import NEW, OLD, producers
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import (
    BOTH,
    RENAMED,
    UNSTORED,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)

UNCHANGED_ORDER = ["audit", "shop"]


def plan(cluster, text, *, force=False, more_routes=""):
    effects = {x.name: cluster.ledger.effects_of_command(x) for x in parse(text).consumers}
    digest = routes_digest_of(tomllib.loads(text + more_routes), Path("file.toml"))
    require_no_drop_on_other_routes(effects, digest)
    return order_without_gap(effects, force=force)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [(BOTH, shop(["/a"], ["/a"]), "on /b"), (BOTH, UNSTORED, "on /b"), (OLD, NEW, "old filter")],
    ids=["removed route", "route no longer stored", "renamed producer"],
)
def test_table_for_routes_that_no_member_has_is_refused(old, new, expected):
    with pytest.raises(CrowdError, match=f"shop would drop .*{expected}.* of a, b, c"):
        plan(start(old), new)
    assert plan(roll_out(start(old), new), new) == UNCHANGED_ORDER
    assert plan(start(old, first_format=PREVIOUS_FORMAT), new) == UNCHANGED_ORDER


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (BOTH, UNSUBSCRIBED),
        (WIDE, NARROW),
        (OLD, producers("store", "shop")),
        (OLD, producers("store", key="shop")),
    ],
    ids=["unsubscribed", "narrower filter", "both names", "other producer"],
)
def test_table_that_fits_the_members_routes_is_applied(old, new):
    assert plan(start(old), new) == UNCHANGED_ORDER


def test_new_machines_file_may_begin_a_rollout_but_not_end_it():
    cluster = start(OLD)
    replace_disk(cluster, cluster.followers[0], NEW).run(5)
    assert plan(cluster, NEW) == UNCHANGED_ORDER
    with pytest.raises(CrowdError, match="old filter"):
        plan(cluster.apply(NEW), NEW)


def test_rename_is_refused_unless_the_old_route_is_already_kept():
    cluster = start(BOTH)
    replace_disk(cluster, cluster.followers[0], RENAMED).run(5)
    with pytest.raises(CrowdError, match="on /b"):
        plan(cluster, RENAMED)
    assert plan(roll_out(start(BOTH), RENAMED, "a"), RENAMED) == UNCHANGED_ORDER


def test_unreadable_routes_prevent_only_a_table_that_drops_more():
    route = '[[route]]\npath = "/p"\nstore = false\nupstream = "${CROWD_TEST_UNSET}"\n'
    assert plan(start(NARROW), WIDE, more_routes=route) == UNCHANGED_ORDER
    with pytest.raises(CrowdError, match="invalid in this shell"):
        plan(start(WIDE), NARROW, more_routes=route)


def divided(audit, routes):
    return shop(["/a", "/b"], routes).replace('//audit"\n', f'//audit"\nroutes = {audit}\n')


def test_consumer_that_takes_over_a_route_is_applied_first():
    cluster = start(divided(["/a", "/b"], ["/a"]))
    assert plan(cluster, divided(["/a"], ["/a", "/b"])) == ["shop", "audit"]


def test_exchange_of_routes_needs_force():
    cluster, exchanged = start(divided(["/a"], ["/b"])), divided(["/b"], ["/a"])
    with pytest.raises(CrowdError, match="audit, shop exchange routes"):
        plan(cluster, exchanged)
    assert plan(cluster, exchanged, force=True) == UNCHANGED_ORDER


@pytest.mark.parametrize(("new", "count"), [(BOTH, 0), (UNSUBSCRIBED, 0), (RENAMED, 1)])
def test_check_mentions_force_for_an_edit_of_routes_and_consumers(tmp_path, new, count):
    check(tmp_path, new, BOTH)
    notes = upgrade_notes(load_file(tmp_path / "node.toml"))
    assert sum("--force" in each for each in notes) == count
