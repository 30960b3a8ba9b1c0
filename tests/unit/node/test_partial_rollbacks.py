"""A rollback of a route's checks does not leave a later table in force."""

from __future__ import annotations

import pytest

from crowd.node.config_edits import digest_tables
from crowd.node.config_record import read_objections
from crowd.node.partial_rollbacks import find_partial_rollbacks, partial_rollback_notes
from crowd.node.value_warnings import changed_value_warnings
from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection, parse
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_restricting_edits import ONE, OTHER, TWO
from tests.unit.node.test_revisions import RESTART, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys
from tests.unit.node.test_selector_edits import ROUTE

NEW = crm('transform = {mail = "json:/mail", email = "json:/email"}', "new", "new")
CAUSE = "restores earlier checks"


@pytest.fixture(params=["schema", "other schema", "address", "key", "producer"])
def routes(request, tmp_path):
    """Return a route before and after a restriction."""

    def requiring(field):
        (path := tmp_path / field).write_text(f'{{"required": ["{field}"]}}')
        return f'{PLAIN}content.schema = "{path}"\n'

    return {
        "schema": (PLAIN, requiring("mail")),
        "other schema": (requiring("email"), requiring("mail")),
        "address": (TWO, ONE),
        "key": (ROUTE, keys(shop=1)),
        "producer": (keys(shop=1, hr=2), keys(shop=1)),
    }[request.param]


def restricted(old, new):
    return roll_out(start(old + crm()), new + crm())


@pytest.mark.parametrize("edit", ["", OTHER], ids=["same file", "edited file"])
def test_later_consumer_is_added_to_the_file_or_removed(routes, edit):
    old, new = routes
    cluster = restricted(*routes).apply(new + NEW)
    assert CAUSE in objection(cluster, old + crm() + edit)
    assert not objection(cluster, old + crm() + NEW + edit)
    assert not objection(cluster.remove("new"), old + crm() + edit)


def test_confirmed_rollback_reaches_every_member(routes):
    old, new = routes
    cluster = roll_out(restricted(*routes).apply(new + NEW), old + crm() + NEW)
    assert not any(refused(cluster, each) for each in "abc")


def test_later_command_is_undone_first(routes):
    old, new = routes
    cluster = restricted(*routes).apply(new + crm(host="vendor"))
    assert CAUSE in objection(cluster, old + crm())
    assert not objection(cluster.apply(new + crm()), old + crm())


def test_consumer_of_a_later_file_is_removed_first(routes):
    old, new = routes
    assert objection(roll_out(restricted(*routes), new + crm() + NEW), old + crm())


@pytest.mark.parametrize("load", [RESTART, replace_disk])
def test_majority_does_not_reopen_the_route(routes, load):
    old, new = routes
    cluster = restricted(*routes).apply(new + NEW)
    for each in "ab":
        load(cluster, each, old + crm()).run(5)
    assert [bool(refused(cluster, each)) for each in "abc"] == [True, True, False]


def renamed(route):
    return route.replace('path = "/', 'path = "/v2/')


def test_rollback_of_a_renamed_route_is_refused_too(routes):
    old, new = routes[0], renamed(routes[1])
    assert CAUSE in objection(restricted(old, new).apply(new + NEW), old + crm())


def test_rollback_of_only_a_rename_is_accepted(routes):
    old, new = routes[1], renamed(routes[1])
    assert not objection(restricted(old, new).apply(new + NEW), old + crm())


def test_new_member_cannot_restore_the_earlier_checks(routes):
    old, new = routes
    ledger = restricted(*routes).apply(new + NEW).ledger
    for text, count in ((old + crm(), 1), (new + crm(), 0), (old + crm() + NEW, 0)):
        file = parse(text, "d")
        assert len([*find_partial_rollbacks(file, ledger, [digest_tables(file)])]) == count


@pytest.mark.parametrize("routes", ["other schema"], indirect=True)
@pytest.mark.parametrize("keeps_field", [False, True])
def test_transform_that_was_applied_before_its_schema_needs_that_schema(routes, keeps_field):
    old, new = routes
    field = 'transform.email = "json:/email"\n'
    table, applied = crm(field), crm(field * keeps_field + 'transform.mail = "json:/mail"')
    cluster = roll_out(start(old + table).apply(old + applied), new + table)
    assert (CAUSE in objection(cluster, old + table)) != keeps_field


@pytest.mark.parametrize("table", [NEW, crm(host="vendor")], ids=["new consumer", "new url"])
@pytest.mark.parametrize("rename", [str, renamed])
def test_member_that_missed_a_restriction_does_not_feed_a_later_command(routes, table, rename):
    old, new = routes[0], rename(routes[1])
    cluster = roll_out(start(old + crm()), new + crm(), "ab").apply(new + table)
    current = new + (crm() + NEW if table == NEW else table)
    assert [bool(refused(cluster, each)) for each in "abc"] == [False, False, True]
    RESTART(roll_out(cluster, current, "ab"), "c", old + crm()).run(5)
    assert refused(cluster, "c")
    assert not refused(roll_out(cluster, current, "c"), "c")


def test_absent_member_with_a_file_of_its_own_does_not_feed_a_later_command(routes):
    old, new = routes
    cluster = roll_out(start(old + crm()), old + crm() + OTHER, "c")
    assert refused(roll_out(cluster, new + crm(), "ab").apply(new + crm(host="vendor")), "c")


@pytest.mark.parametrize("members", ["", "a"])
def test_command_before_most_have_a_restriction_fits_the_earlier_checks(routes, members):
    old, new = routes
    cluster = roll_out(start(old + crm()), new + crm(), members).apply(old + crm(host="vendor"))
    assert not refused(roll_out(cluster, new + crm(host="vendor"), "ab"), "c")


@pytest.mark.parametrize("routes", ["other schema"], indirect=True)
def test_member_that_missed_a_schema_does_not_feed_its_filter(routes):
    old, new = routes
    cluster = roll_out(start(old + crm()), new + crm(), "ab")
    assert refused(cluster.apply(new + crm('filter."json:/mail" = "*"')), "c")


@pytest.mark.parametrize("routes", ["other schema", "key"], indirect=True)
def test_another_edit_of_the_route_does_not_confirm_a_rollback(routes):
    old, new = routes
    cluster = restricted(*routes).apply(new + NEW)
    for text in (old + 'methods = ["POST"]', old.partition("content.schema")[0]):
        assert CAUSE in objection(cluster, text + crm())


@pytest.mark.parametrize("routes", ["other schema"], indirect=True)
@pytest.mark.parametrize(("field", "warns"), [("email", True), ("mail", False)])
def test_new_schema_without_a_field_of_the_transform_warns(routes, field, warns):
    old, new = (parse(each + crm(f'transform.to = "json:/{field}"')) for each in routes)
    assert any(changed_value_warnings(digest_tables(old), new)) == warns
    assert not any(changed_value_warnings(digest_tables(new), new))


@pytest.mark.parametrize("routes", ["key"], indirect=True)
@pytest.mark.parametrize("restricts", [False, True])
def test_url_waits_for_an_earlier_edit_that_renamed_and_restricted_its_route(routes, restricts):
    old, new, own = routes[0], renamed(routes[restricts]), 'routes = ["/v2/k"]'
    cluster = roll_out(start(old + crm('routes = ["/k"]')), new + crm(own), "ab")
    assert bool(objection(cluster, new + crm(own, "vendor"))) == restricts
    assert not objection(roll_out(cluster, new + crm(own), "c"), new + crm(own, "vendor"))


@pytest.mark.parametrize("routes", ["key"], indirect=True)
def test_withheld_edit_of_an_outdated_file_does_not_reopen_the_route(routes):
    old, new = routes
    cluster = roll_out(start(old + crm()), new + crm(), "ab").apply(new + crm(host="vendor"))
    RESTART(cluster, "c", old + crm("concurrency = 2")).run(5)
    assert cluster.proposers["c"].objections()
    assert refused(cluster, "c")


def test_earlier_consumer_is_no_obstacle(routes):
    old, new = routes
    cluster = roll_out(start(old + crm()).apply(old + NEW), new + crm())
    assert not objection(cluster, old + crm())


def test_new_relaxation_is_no_rollback(routes):
    old, new = routes
    cluster = roll_out(start(new + crm()).apply(new + NEW), old + crm(), "a")
    assert not objection(cluster.apply(old + crm("", "third", "third")), old + crm(), "b")


@pytest.mark.parametrize("routes", ["key"], indirect=True)
@pytest.mark.parametrize("restarts", [False, True])
def test_refusal_is_recorded_until_the_file_applies(routes, restarts):
    old, new = routes
    cluster, file = restricted(*routes).apply(new + NEW), old + crm()

    def recorded(text):
        record = cluster.run(5).proposers["a"]._record
        return read_objections(record._filesystem, record._directory, parse(text).file_hash)

    assert RESTART(cluster, "a", file) if restarts else objection(cluster, file)
    assert CAUSE in recorded(file)[0]
    assert cluster.proposers["a"].is_file_refused() == restarts
    assert not recorded(new + crm())
    roll_out(cluster.remove("new"), file)
    assert not recorded(file)


def test_check_names_the_rollback(routes):
    old, new = (parse(each + crm()) for each in routes)
    assert any(partial_rollback_notes([digest_tables(old), digest_tables(new)], old))
    assert not any(partial_rollback_notes([digest_tables(new)], old))


@pytest.mark.parametrize("routes", ["other schema"], indirect=True)
@pytest.mark.parametrize("name", ["crm", "outside"])
@pytest.mark.parametrize(
    ("before", "after", "relies"),
    [
        ("", 'filter."json:/mail" = "*"', True),
        ("", 'exclude."json:/mail" = "vip"', True),
        ('exclude."json:/ssn" = "*"', "", True),
        ('order = "all"', 'order = "json:/mail"', True),
        ('routes = ["/elsewhere"]', "", True),
        ("", "on_status.success = [409]", True),
        ("", 'backlog_messages = 5\nwhen_full = "skip"', True),
        ("", 'dead_letter.max_age = "1 h"', True),
        ("", "concurrency = 2", False),
    ],
)
def test_later_selection_may_rely_on_the_schema(routes, name, before, after, relies):
    old, new = (each + '[[route]]\npath = "/elsewhere"\n' for each in routes)
    table = crm(before, name, name)
    own = table if name == "crm" else crm()
    cluster = roll_out(start(old + own).apply(old + table), new + own)
    cluster.apply(new + crm(after, name, name))
    assert (CAUSE in objection(cluster, old + own)) == relies
    indexes = (
        [each.redefined_at for each in x.non_replay_consumers()]
        for x in (cluster.ledger, restored(cluster.ledger))
    )
    assert next(indexes) == next(indexes)


def test_restored_key_is_a_rollback_although_another_check_stays():
    old, new = keys(shop=1, hr=2), keys(shop=1)
    checked = [x + "content.json = true" + crm() for x in (old, new)]
    cluster = roll_out(restricted(old, new).apply(new + NEW), checked[1])
    assert CAUSE in objection(cluster, checked[0])


@pytest.mark.parametrize(
    "later",
    [NEW.replace("//new", "//vendor"), NEW + 'exclude."json:/a" = "1"', crm("", "new", "new")],
    ids=["url", "exclude", "transform"],
)
def test_outdated_copy_does_not_undo_a_command(later):
    file = PLAIN + crm()
    cluster = start(file).apply(PLAIN + NEW).apply(PLAIN + later)
    assert "would also undo a change" in objection(cluster, file + NEW)
    assert not objection(cluster, file + later + "\nconcurrency = 2")
    assert not objection(roll_out(cluster, file + later), file + NEW)


def test_table_waits_for_members_with_the_same_checks_in_another_file(routes):
    old, new = routes
    cluster = roll_out(start(old + crm()), old + crm() + OTHER, "bc")
    assert "b, c" in objection(cluster, new + crm() + NEW)


def test_more_specific_route_with_a_key_is_a_different_check():
    wide = '[[route]]\npath = "/<x>"\n' + crm()
    cluster, (table,) = start(wide), parse(PLAIN + NEW).consumers
    for members, differs in (("ab", True), ("c", False)):
        ledger = roll_out(cluster, keys(shop=1) + wide, members).ledger
        assert ledger.effects_of_command(table).do_checks_differ == differs
