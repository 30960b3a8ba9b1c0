"""`crowd consumer apply` drops no message that both the members' files and its own deliver."""

from __future__ import annotations

import tomllib
from pathlib import Path
from random import Random

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.cli.apply_plan import require_no_unintended_drop, steps_without_gap
from crowd.cli.consumer_apply import routes_digest_of
from crowd.config.loader import load_file
from crowd.model.command import PREVIOUS_FORMAT
from crowd.model.errors import CrowdError
from crowd.node.file_notes import upgrade_notes
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import NARROW, WIDE
from tests.unit.node.test_exposed_routes import moved
from tests.unit.node.test_filter_rollouts import NEW, OLD, producers
from tests.unit.node.test_kept_keys import check
from tests.unit.node.test_revisions import (
    BOTH,
    RENAMED,
    UNSTORED,
    UNSUBSCRIBED,
    post,
    replace_disk,
    roll_out,
    shop,
    start,
)
from tests.unit.node.test_route_edits import keys

UNCHANGED_ORDER = [["audit"], ["shop"]]
TOGETHER = [["audit", "shop"]]


def plan(cluster, text, *, force=False, more_routes="", has_routes=True, table=""):
    effects = {x.name: cluster.ledger.effects_of_command(x) for x in parse(text).consumers}
    digest = routes_digest_of(tomllib.loads(text + more_routes), Path("file.toml"))
    require_no_unintended_drop(effects, has_routes=has_routes, routes_digest=digest)
    return steps_without_gap(dict.fromkeys(effects, table), effects, force=force)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [(BOTH, shop(["/a"], ["/a"]), "on /b"), (BOTH, UNSTORED, "on /b"), (OLD, NEW, "old filter")],
    ids=["removed route", "route no longer stored", "renamed producer"],
)
def test_table_for_routes_that_no_member_has_is_refused(old, new, expected):
    with pytest.raises(CrowdError, match=f"shop would drop .*{expected}.* of a, b, c"):
        plan(start(old), new)
    assert plan(roll_out(start(old), new), new) == UNCHANGED_ORDER
    assert plan(start(old, first_format=PREVIOUS_FORMAT), new) == TOGETHER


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
    assert plan(start(old), new, table="x" * 9_000) == UNCHANGED_ORDER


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


def test_table_alone_drops_nothing_while_a_member_has_other_producers():
    cluster = roll_out(
        start(producers("store", "shop", key="shop")), producers("store", "shop"), "ab"
    )
    with pytest.raises(CrowdError, match="different routes or producers"):
        plan(cluster, NEW, has_routes=False)
    roll_out(cluster, producers("store", "shop"), "c")
    assert plan(cluster, NEW, has_routes=False) == TOGETHER


@pytest.mark.parametrize(("old", "new"), [(OLD, NEW), (BOTH, RENAMED)])
def test_removed_consumer_is_not_recreated_against_an_outdated_member(old, new):
    cluster = roll_out(start(old), new, "ab").remove("shop")
    with pytest.raises(CrowdError, match="shop would drop"):
        plan(cluster, new, has_routes=False)


def divided(audit, routes):
    return shop(["/a", "/b"], routes).replace('//audit"\n', f'//audit"\nroutes = {audit}\n')


def test_consumer_that_takes_over_a_route_is_never_applied_later():
    cluster, edited = start(divided(["/a", "/b"], ["/a"])), divided(["/a"], ["/a", "/b"])
    assert plan(cluster, edited) == TOGETHER
    assert plan(cluster, edited, table="x" * 9_000) == [["shop"], ["audit"]]


def filtered(audit, values):
    text = BOTH.replace('//audit"\n', f'//audit"\nfilter."header:X" = {audit}\n')
    return f'{text}filter."header:X" = {values}\n'


def test_wider_filter_is_never_applied_later():
    cluster, edited = start(filtered([1, 2], [3])), filtered([1], [2, 3])
    assert plan(cluster, edited) == TOGETHER
    assert plan(cluster, edited, table="x" * 9_000) == [["shop"], ["audit"]]


def test_narrower_filter_takes_the_unchanged_table_along():
    """Otherwise a concurrent command could narrow that one between the two steps."""
    assert plan(start(filtered([1, 2], [2, 3])), filtered([1], [2, 3])) == TOGETHER


@pytest.mark.parametrize("file", [divided, filtered])
def test_exchange_is_applied_in_one_step_or_needs_force(file):
    cluster, exchanged = start(file(["/a"], ["/b"])), file(["/b"], ["/a"])
    assert plan(cluster, exchanged) == [["audit", "shop"]]
    with pytest.raises(CrowdError, match="exceed 16,384 bytes"):
        plan(cluster, exchanged, table="x" * 9_000)
    assert plan(cluster, exchanged, table="x" * 9_000, force=True) == UNCHANGED_ORDER


def test_table_during_a_rollout_must_pass_both_filters():
    cluster = roll_out(start(OLD), NEW, "a")
    for text in (OLD, NEW):
        with pytest.raises(CrowdError, match="has not reached every member"):
            plan(cluster, text + 'timeout = "9 s"', has_routes=False)
    assert plan(cluster, producers("store", "shop")) == UNCHANGED_ORDER


@pytest.mark.parametrize(
    ("outdated", "current"),
    [
        (UNSUBSCRIBED, BOTH),
        (NARROW, WIDE),
        (WIDE, NARROW),
        (BOTH, BOTH + 'exclude."header:X" = "1"'),
        (BOTH + 'dead_letter.max_age = "1 h"', BOTH),
        (BOTH + 'when_full = "skip"', BOTH),
    ],
)
def test_file_that_only_a_minority_still_has_drops_nothing(outdated, current):
    cluster = roll_out(start(outdated), current, "a")
    assert plan(cluster, outdated, table="x" * 9_000) == UNCHANGED_ORDER
    with pytest.raises(CrowdError, match="may be outdated"):
        plan(roll_out(cluster, current, "b"), outdated)


@pytest.mark.parametrize(("new", "count"), [(BOTH, 0), (UNSUBSCRIBED, 1), (RENAMED, 1)])
def test_check_mentions_force_for_an_edited_consumer(tmp_path, new, count):
    check(tmp_path, new, BOTH)
    notes = upgrade_notes(load_file(tmp_path / "node.toml"))
    assert sum("--force" in each for each in notes) == count


def test_first_members_file_does_not_end_what_most_files_promise():
    cluster = roll_out(start(BOTH), UNSUBSCRIBED, "a")
    with pytest.raises(CrowdError, match="on /b: most members"):
        plan(cluster, UNSUBSCRIBED)
    assert plan(roll_out(cluster, UNSUBSCRIBED, "b"), UNSUBSCRIBED) == TOGETHER


def test_new_destination_gets_no_route_that_its_file_lacks():
    cluster = start(shop(["/a", "/b"], []))
    with pytest.raises(CrowdError, match=r"does not accept.* of a, b, c"):
        plan(cluster, moved(shop(["/a"], [])))
    assert plan(cluster, moved(shop(["/a", "/b"], []))) == UNCHANGED_ORDER


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_table_alone_cannot_rename_a_producer(option):
    head = f'[[consumer]]\nname = "shop"\nurl = "http://shop"\n{option}.producer = '
    cluster = start(keys(a=1, b=2, c=3) + head + '["a", "b"]')
    shapes = cluster.proposers["a"].route_shapes
    commands = OperatorCommandProposer(cluster.engines["a"], lambda: 0.0, Random(1))
    admin = ConsumerAdmin(commands, "a", list, list, lambda: shapes)

    def apply(names):
        effects = admin.check_definition(tomllib.loads(f"{head}{list(names)}")["consumer"][0])
        require_no_unintended_drop({"shop": effects}, has_routes=False, routes_digest=None)

    for names in ("a", "ac", "abx"):
        apply(names)
    with pytest.raises(CrowdError, match="with x, which no member's accepted file defines"):
        apply("ax")


def test_definition_is_not_confirmed_for_a_member_with_other_producers():
    consumer = '[[consumer]]\nname = "shop"\nurl = "http://shop"\nexclude.producer = '
    cluster = start(keys(a=1) + consumer + '"a"')
    replace_disk(cluster, "c", keys(b=1) + consumer + '"b"').run(5)
    commands = OperatorCommandProposer(cluster.engines["a"], lambda: 0.0, Random(1))
    table = tomllib.loads(consumer + '"a"')["consumer"][0]
    effects = ConsumerAdmin(commands, "a", list, list).check_definition(table)
    with pytest.raises(CrowdError, match="than member c has on /k"):
        require_no_unintended_drop({"shop": effects}, has_routes=False, routes_digest=None)


def test_wider_filter_gets_no_producer_that_its_file_lacks():
    consumer = '[[consumer]]\nname = "shop"\nurl = "http://shop"\n'
    cluster = start(keys(a=1, b=2) + consumer + 'exclude.producer = "b"')
    with pytest.raises(CrowdError, match="does not accept"):
        plan(cluster, keys(a=1) + consumer)
    assert plan(cluster, keys(a=1, b=2) + consumer) == [["shop"]]


def test_table_that_loses_its_routes_gets_none_that_its_file_lacks():
    with pytest.raises(CrowdError, match="does not accept"):
        plan(start(UNSUBSCRIBED), shop(["/a"], []))


@pytest.mark.parametrize("option", ["filter", "exclude"])
def test_new_consumer_waits_for_the_names_that_it_reads(option):
    head = '[[consumer]]\nname = "new"\nurl = "http://new"\n'
    text = f'{keys(people=1)}{head}{option}.producer = "people"'
    cluster = start(keys(hr=1))
    with pytest.raises(CrowdError, match="may miss or expose"):
        plan(cluster, text)
    with pytest.raises(CrowdError, match="may miss or expose"):
        plan(roll_out(cluster, keys(people=1), "ab"), text, has_routes=False)
    assert plan(cluster, f'{keys(people=1)}{head}{option}."query:a" = "b"') == [["new"]]
    assert plan(roll_out(cluster, keys(people=1)), text) == [["new"]]


def excluding(*names):
    head = '[[consumer]]\nname = "shop"\nurl = "http://shop"\n'
    return head + (f"exclude.producer = {list(names)}\n" if names else "")


@pytest.mark.parametrize(
    ("edit", "table"),
    [
        (keys(people=1, a=2) + excluding("hr", "people"), excluding("hr")),
        (keys(a=2) + excluding(), excluding()),
    ],
    ids=["rollback", "end of a rollout"],
)
def test_exclusion_stays_while_a_member_needs_it(edit, table):
    cluster = roll_out(start(keys(hr=1, a=2) + excluding("hr")), edit, "a")
    with pytest.raises(CrowdError, match="that a member's file excludes"):
        plan(cluster, keys(a=2) + table, has_routes=False)
    assert plan(roll_out(cluster, edit), edit) == [["shop"]]


def test_exclusion_for_an_earlier_layout_is_refused():
    route, head = '[[route]]\npath = "/a"\n', excluding()
    old, new = f'{head}exclude."json:/e/*/a" = 1', f'{head}exclude."json:/a" = 1'
    bulk = route + 'bulk = "json:/e"\n'
    cluster = roll_out(start(route + old), bulk + new)
    with pytest.raises(CrowdError, match="earlier `bulk`"):
        plan(cluster, route + old, has_routes=False)
    assert plan(cluster, bulk + new + "2") == plan(start(bulk + new), bulk + old) == [["shop"]]


def test_rollback_does_not_subscribe_to_a_members_new_route():
    old = shop(["/a"], [])
    with pytest.raises(CrowdError, match="that a member's file excludes"):
        plan(roll_out(start(old), shop(["/a", "/b"], ["/a"]), "a"), old)


def test_option_for_the_remaining_route_waits_for_the_backlog_of_the_other():
    cluster, new = start(BOTH), UNSUBSCRIBED + 'transform = "json"'
    assert plan(cluster, new) == TOGETHER
    assert post(cluster, "a", "/b") is True
    with pytest.raises(CrowdError, match="last messages of the routes"):
        plan(cluster, new)


@pytest.mark.parametrize("routes", [["/a"], ["/a", "/c"]], ids=["taken", "renamed"])
def test_command_discards_no_message_that_arrives_after_its_check(routes):
    with pytest.raises(CrowdError, match="last messages of the routes"):
        plan(start(BOTH), shop(routes, routes) + "on_status.success = [409]", has_routes=False)


@pytest.mark.parametrize("option", ['auth.bearer = "env:A"', 'transform.a = "json:/a"'])
def test_unreadable_routes_do_not_skip_the_check(option):
    cluster, unreadable = start(BOTH), '\n[[route]]\npath = "/x"\ncontent.schema = "missing.json"'
    with pytest.raises(CrowdError, match="invalid in this shell"):
        plan(cluster, BOTH + option, more_routes=unreadable)
    assert plan(cluster, BOTH + "concurrency = 2", more_routes=unreadable) == UNCHANGED_ORDER
