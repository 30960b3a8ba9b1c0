"""No edit of the routes takes messages from a consumer that the edited file does not show."""

from __future__ import annotations

import pytest

from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE
from crowd.model.errors import ConfigurationError, RouteNotReplicatedError
from crowd.node.bypassed_consumers import (
    bypass_warnings,
    unconfirmed_bypasses,
)
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import FILES_MAX
from crowd.node.producer_warnings import ProducerWarnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import RELOAD, RESTART, post, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import HOOKS, ONE, keys, route, table

BASE = route("/other") + table(name="archive")
OLD, RENAMED, SPLIT = BASE + HOOKS, BASE + route("/h/<y>"), BASE + HOOKS + ONE
ON_OLD, ON_RENAMED = table('routes = ["/h/<x>"]'), table('routes = ["/h/<y>"]')
KEY_A, KEY_B = BASE + keys(a=1), BASE + keys(b=1)
FROM_A, FROM_B = table('filter.producer = "a"'), table('filter.producer = "b"')


def commanded(text, definition, **more):
    return start(text, **more).apply(text.replace(BASE, route("/other")) + definition)


def is_refused(cluster, text, name="a"):
    try:
        cluster.proposers[name].require_no_objection(parse(text, name))
    except ConfigurationError as error:
        return "crowd consumer show shop" in str(error)
    return False


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
@pytest.mark.parametrize(
    ("old", "definition", "new"),
    [(OLD, ON_OLD, RENAMED), (OLD, ON_OLD, SPLIT), (KEY_A, FROM_A, KEY_B)],
)
def test_reload_is_refused(old, definition, new, log_format):
    cluster = commanded(old, definition, first_format=log_format)
    assert is_refused(cluster, new)
    assert not is_refused(cluster, old + route("/more"))


@pytest.mark.parametrize(
    ("load", "log_format"),
    [(RESTART, PREVIOUS_FORMAT), *((x, REVISIONS_SINCE) for x in (RELOAD, RESTART, replace_disk))],
)
def test_loaded_file_is_withheld_until_the_consumer_is_gone(load, log_format):
    cluster = commanded(KEY_A, FROM_A, first_format=log_format)
    for each in (load, RESTART):
        each(cluster, "a", KEY_B).run(5)
        assert not cluster.is_applied("a")
        assert post(cluster, "a", "/k") is RouteNotReplicatedError
        if load is not replace_disk:  # which cannot know the route whose keys changed
            assert post(cluster, "a", "/other") is True
        assert post(cluster, "b", "/k") is True
    assert not cluster.remove("shop").sync().proposers["a"].objections()


def test_command_that_lists_both_producers_releases_the_file():
    cluster = commanded(KEY_A, FROM_A).restart("a", KEY_B).run(5)
    cluster.apply(table('filter.producer = ["a", "b"]')).sync()
    assert post(cluster, "a", "/k") is True


def test_many_withheld_files_do_not_displace_the_logged_one():
    cluster = commanded(KEY_A, FROM_A)
    for number in range(FILES_MAX + 1):
        cluster.reload("a", KEY_B + route(f"/r{number}")).run(0.5)
    assert not is_refused(cluster, BASE + keys(a=2))


def test_withheld_file_accepts_no_queued_message_on_a_route_that_it_lacks():
    cluster = commanded(OLD, ON_OLD).reload("a", RENAMED)
    assert post(cluster, "a", "/h/<x>") is RouteNotReplicatedError


def test_previous_file_ends_the_refusal():
    cluster = commanded(KEY_A, FROM_A).restart("a", KEY_B).run(5)
    assert post(cluster.reload("a", KEY_A).sync(), "a", "/k") is True


def test_rename_needs_the_table_in_every_file_and_then_loses_nothing():
    cluster = commanded(OLD, ON_OLD)
    for name in "abc":
        assert is_refused(cluster, RENAMED + ON_RENAMED)
        roll_out(cluster, OLD + ON_OLD, name)
    roll_out(cluster, RENAMED + ON_RENAMED, "a")
    assert [post(cluster, "a", "/h/<y>"), post(cluster, "c", "/h/<x>")] == [True, True]


@pytest.mark.parametrize("routes", [["/h/<x>"], ["/h/<x>", "/h/one"]])
def test_table_that_keeps_the_old_route_decides_in_one_edit(routes):
    cluster = roll_out(commanded(OLD, ON_OLD), SPLIT + table(f"routes = {routes}"))
    assert post(cluster, "a", "/h/one") is ("/h/one" in routes)


def test_outdated_table_does_not_confirm_for_a_command():
    outdated = table('routes = ["/other"]')
    cluster = start(OLD + outdated).apply(OLD + table('routes = ["/other", "/h/<x>"]'))
    assert is_refused(cluster, RENAMED + outdated)
    assert is_refused(start(KEY_A + table()).apply(FROM_A), KEY_B + table())


def test_outdated_table_does_not_confirm_on_a_new_disk():
    outdated = table('filter.producer = ["a", "b"]')
    cluster = replace_disk(start(KEY_A + outdated).apply(FROM_A), "c", KEY_B + outdated)
    assert post(cluster.run(5), "c", "/k") is RouteNotReplicatedError


def test_new_member_cannot_rename_a_commands_route():
    cluster = commanded(OLD, ON_OLD)
    name = cluster.followers[0]
    cluster.crash(name)
    cluster.remove_member(name, cluster.leader).run(3)
    record = cluster.proposers[name]._record
    for text, count in ((BASE + route("/new"), 1), (OLD + route("/new"), 0), (BASE, 0)):
        assert len(unconfirmed_bypasses(parse(text, name), cluster.ledger, record)) == count


def test_command_that_only_set_the_pace_blocks_no_rename():
    cluster = start(OLD + ON_OLD).apply(OLD + ON_OLD + "concurrency = 3\n")
    assert not is_refused(cluster, RENAMED + ON_RENAMED)


def test_removed_route_cannot_return_under_another_name():
    cluster = roll_out(commanded(OLD, ON_OLD), BASE)
    assert is_refused(cluster, RENAMED)
    assert not is_refused(cluster, OLD)


@pytest.mark.parametrize(
    ("old", "before", "new", "path"),
    [(OLD, ON_OLD, RENAMED + ON_RENAMED, "/h/<x>"), (KEY_A, FROM_A, KEY_B + FROM_B, "/k")],
)
def test_file_from_before_the_table_cannot_undo_a_rename(old, before, new, path):
    cluster = roll_out(start(old + before), new)
    assert is_refused(cluster, old)
    assert not is_refused(cluster, old + before)
    assert post(replace_disk(cluster, "c", old).run(5), "c", path) is RouteNotReplicatedError


def test_revoking_the_only_selected_producer_applies_with_a_lasting_warning():
    cluster = roll_out(commanded(BASE + keys(a=1, b=2), FROM_A), BASE + keys(b=2), "a")
    shapes = (cluster.proposers[name].route_shapes for name in "ab")
    warnings = ProducerWarnings()
    assert [len(warnings.current(cluster.ledger, each)) for each in shapes] == [1, 0]


@pytest.mark.parametrize(
    ("old", "before", "new"), [(OLD, ON_OLD, RENAMED + ON_RENAMED), (KEY_A, FROM_A, KEY_B + FROM_B)]
)
def test_unfinished_rename_is_rolled_back_only_with_the_table(old, before, new):
    cluster = roll_out(start(old + before), new, "c")
    assert [is_refused(cluster, old, name) for name in "abc"] == [True] * 3
    roll_out(roll_out(cluster, old + before), old)
    assert cluster.ledger.consumers[2].definition == parse(old + before).consumers[1]


def test_revision_in_force_does_not_excuse_a_deleted_table():
    cluster = roll_out(roll_out(start(OLD), RENAMED + ON_RENAMED, "c"), SPLIT, "a")
    assert is_refused(cluster, SPLIT, "c")


def test_filter_for_other_producers_does_not_end_a_conflict():
    cluster = replace_disk(start(KEY_A + FROM_A), "c", KEY_B + FROM_B).sync()
    assert is_refused(cluster, KEY_B, "c")
    newest = table('filter.producer = "c"')
    roll_out(cluster, BASE + keys(c=1) + newest, "a")
    assert [post(cluster, each, "/k") for each in "abc"] == [True, True, RouteNotReplicatedError]
    assert post(cluster.apply(table('filter.producer = ["b", "c"]')), "c", "/k") is True


@pytest.mark.parametrize(
    ("first", "narrow", "name", "last"),
    [(table(), FROM_A, "c", table()), (FROM_A, FROM_B, "a", FROM_B)],
)
def test_member_refuses_once_its_producers_differ_from_those_of_the_filter(
    first, narrow, name, last
):
    other = keys(b=8).replace("/k", "/b")  # a filter cannot change to an undefined name
    cluster = roll_out(start(KEY_A + other + first), KEY_A + other + narrow, "a")
    assert (
        post(cluster.reload(name, KEY_B + other + last).run(3), "c", "/k")
        is RouteNotReplicatedError
    )


def test_outdated_member_does_not_rename_a_route_that_it_does_not_know_is_subscribed():
    outdated, current = table('routes = ["/other"]'), table('routes = ["/other", "/h/<x>"]')
    cluster = roll_out(start(OLD + outdated), OLD + current, "a")
    assert is_refused(cluster, RENAMED + outdated, "c")
    assert not is_refused(cluster, RENAMED + current.replace("<x>", "<y>"), "c")


def test_table_may_be_deleted_with_its_route():
    assert not is_refused(start(SPLIT + table('routes = ["/h/one"]')), OLD)


def test_outdated_table_may_be_deleted_with_the_last_route_of_the_consumer():
    cluster = start(SPLIT + table())
    roll_out(cluster, SPLIT + table('routes = ["/h/one"]'), "ab")
    assert not is_refused(cluster, OLD, "c")


@pytest.mark.parametrize(
    ("old", "new", "narrow"), [(OLD, RENAMED, ON_RENAMED), (KEY_A, KEY_B, FROM_B)]
)
def test_narrower_table_waits_for_a_member_that_has_old_routes_and_no_table(old, new, narrow):
    cluster = roll_out(start(old), new + table(), "ab")
    assert is_refused(cluster, new + narrow)
    assert not is_refused(roll_out(cluster, new + table(), "c"), new + narrow)


def test_member_may_follow_the_revision_in_force():
    cluster = roll_out(start(OLD), SPLIT, "a").apply(SPLIT + ON_OLD)
    assert not is_refused(cluster, SPLIT, "b")


@pytest.mark.parametrize(
    ("old", "new", "count"),
    [
        (OLD + ON_OLD, SPLIT + ON_OLD, 1),
        (KEY_A + FROM_A, KEY_B + FROM_A, 1),
        (KEY_A + FROM_A, KEY_B + FROM_B, 0),
        (OLD + ON_OLD, RENAMED + ON_RENAMED, 0),
        (OLD, SPLIT + ON_OLD, 0),
    ],
)
def test_unedited_table_in_the_file_gets_a_warning(old, new, count):
    warnings = bypass_warnings(digest_tables(parse(old)), parse(new))
    assert [each.split()[1] for each in warnings] == ["shop"] * count


@pytest.mark.parametrize(
    ("old", "new", "path", "expected"),
    [
        (OLD + ON_OLD, RENAMED + ON_RENAMED, "/h/<x>", RouteNotReplicatedError),
        (OLD + ON_OLD, RENAMED + ON_RENAMED, "/other", False),
        (KEY_A + FROM_A, KEY_B + FROM_B, "/k", RouteNotReplicatedError),
        (OLD + ON_OLD, RENAMED + table(), "/h/<x>", True),
        (KEY_A + FROM_A, KEY_A + FROM_A, "/k", True),
    ],
)
def test_outdated_member_refuses_what_a_renamed_consumer_would_miss(old, new, path, expected):
    cluster = roll_out(start(old.replace("shop", "former")), new, "ab").remove("former")
    assert post(cluster, "c", path) is expected


@pytest.mark.parametrize(
    ("path", "methods", "warns"),
    [("/h/one", "POST", True), ("/h/one", "PURGE", False), ("/api", "POST", False)],
)
def test_proxied_route_that_takes_stored_requests_warns(path, methods, warns):
    proxied = route(path, f'store = false\nupstream = "http://api"\nmethods = ["{methods}"]')
    found = " ".join(bypass_warnings(digest_tables(parse(OLD)), parse(OLD + proxied)))
    assert ("route /h/one now proxies some requests that /h/<x> stored" in found) == warns
    assert bool(found) == warns
