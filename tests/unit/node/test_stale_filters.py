"""An edit of the routes changes no value that a filter reads, unless it edits that filter too."""

from __future__ import annotations

import pytest

from crowd.cli.restored_definitions import report_definitions
from crowd.model.command import FORMAT, PREVIOUS_FORMAT, REVISIONS_SINCE
from crowd.model.errors import RouteNotReplicatedError
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_restored_routes import FORMATS, SOURCES, rebuild
from tests.unit.node.test_revisions import post, replace_disk, roll_out, shop, start
from tests.unit.node.test_route_edits import claim, keys, route, table

SHOPS, RETURNS, STORES = "/shops/<shop>", "/returns/<shop>", "/stores/<store>"
each_option = pytest.mark.parametrize("option", ["filter", "exclude"])


def file(option, *paths, is_listed=False, values=("a",)):
    routes = [*paths] if is_listed else []
    return shop(paths, routes) + f'{option}."path:shop" = {list(values)}\n'


@each_format
@each_option
@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize("paths", [(SHOPS, RETURNS, "/shops/a"), (STORES, RETURNS)])
def test_route_without_the_variable_needs_an_edit_of_the_option(
    option, paths, is_listed, log_format
):
    cluster = start(file(option, SHOPS, RETURNS, is_listed=is_listed), first_format=log_format)
    assert f"`{option}` is unchanged" in objection(
        cluster, file(option, *paths, is_listed=is_listed)
    )
    confirmed = file(option, *paths, is_listed=is_listed, values=("a", "unused"))
    assert not objection(roll_out(cluster, confirmed, "a"), confirmed, "b")


@each_option
@pytest.mark.parametrize("added", ["/shops/b", "/health", "/outlets/<shop>"])
def test_route_that_changes_no_result_is_accepted(option, added):
    assert not objection(start(file(option, SHOPS)), file(option, SHOPS, added))


def test_edited_filter_does_not_confirm_a_forgotten_exclusion():
    cluster = start(file("exclude", SHOPS))
    assert objection(cluster, file("exclude", SHOPS, "/shops/a") + 'filter."json:/v" = 1')


def test_new_disk_refuses_only_the_new_route():
    cluster = start(file("exclude", SHOPS))
    replace_disk(cluster, "c", file("exclude", SHOPS, "/shops/a")).run(5)
    assert cluster.proposers["c"].objections()
    assert cluster.ledger.route_id("/shops/a") is None
    assert post(cluster, "c", SHOPS) is True


@each_option
def test_renamed_producer_is_refused_but_not_a_revoked_one(option):
    consumer = table(f'{option}.producer = "a"')
    cluster = start(keys(a=1, c=3) + consumer)
    assert not objection(cluster, keys(c=3) + consumer)
    assert not objection(cluster, keys(a=1, d=3) + consumer)
    assert "the producer" in objection(cluster, keys(b=1, c=3) + consumer)
    cluster.restart("a", keys(b=1, c=3) + consumer).run(5)
    assert post(cluster, "a", "/k") is RouteNotReplicatedError


@each_option
def test_filter_with_both_names_allows_the_rename(option):
    consumer = table(f'{option}.producer = ["a", "b"]')
    assert not objection(start(keys(a=1) + consumer), keys(b=1) + consumer)


def two_keys(name):
    return keys(**{name: 1}).replace('"]', f'", "{"2" * 64}"]')


CHANGED_VALUES = {
    "swapped": ("producer", keys(a=1, b=2), keys(a=2, b=1)),
    "split": ("producer", two_keys("a"), keys(a=1, b=2)),
    "credential": ("query:shop", keys(a=1), keys(a=1) + 'key_from = "query:shop"\n'),
    "claim": ("header:Crowd-Claim-Org", claim("Crowd-Claim-Org"), claim("Crowd-Claim-Tenant")),
    "bulk": ("json:/shop", route("/k"), route("/k", 'bulk = "ndjson"')),
}


@each_option
@pytest.mark.parametrize(("selector", "old", "new"), CHANGED_VALUES.values(), ids=CHANGED_VALUES)
def test_every_changed_value_needs_an_edit_of_the_option(option, selector, old, new):
    consumer = table(f'{option}."{selector}" = "a"')
    cluster = start(old + consumer)
    assert f"`{option}` is unchanged" in objection(cluster, new + consumer)
    confirmed = new + table(f'{option}."{selector}" = ["a", "unused"]')
    assert bool(objection(cluster, confirmed)) == (selector == "producer")
    replace_disk(cluster, "c", new + consumer).run(5)
    assert post(cluster, "c", "/k") is RouteNotReplicatedError


@each_option
def test_new_disk_serves_a_rotated_key_once_another_member_has_checked_it(option):
    consumer = table(f'{option}.producer = "a"')
    cluster = start(keys(a=1) + consumer)
    replace_disk(cluster, "c", keys(a=2) + consumer).run(5)
    assert "kept its disk" in str(cluster.proposers["c"].objections()[0])
    assert post(roll_out(cluster, keys(a=2) + consumer, "a").run(2), "c", "/k") is True


@each_option
@pytest.mark.parametrize(("x", "y"), [(1, 2), (1, 4), (3, 4)], ids=["same", "one new", "new keys"])
def test_edit_for_one_renamed_producer_does_not_confirm_another(option, x, y):
    def renamed(*names):
        return keys(x=x, y=y) + table(f"{option}.producer = {list(names)}")

    cluster = start(keys(a=1, b=2) + table(f'{option}.producer = ["a", "b"]'))
    assert "b may become y" in objection(cluster, renamed("x", "b"))
    assert "b may become y" in objection(cluster, renamed("x", "b").replace('"/k"', '"/moved"'))
    assert not any(objection(cluster, renamed(*each)) for each in ("xy", "abxy"))
    assert "would gain or lose" in objection(cluster, renamed("x", "typo"))
    assert bool(objection(cluster, renamed("x"))) == (y == 2), "without its key, b may be revoked"


@each_option
def test_selected_new_name_does_not_stand_for_two_producers_with_new_keys(option):
    consumer, audit = table(f'{option}.producer = ["a", "b", "x"]'), table(name="audit")
    assert objection(start(keys(a=1, b=2) + consumer), keys(x=3, y=4) + consumer)
    assert objection(
        start(keys(a=1, b=2) + audit).apply(keys(a=1) + consumer), keys(x=3, y=4) + audit
    )


@each_option
def test_new_key_under_the_name_of_another_producer_may_be_a_rename(option):
    consumer = table(f'{option}.producer = "a"')
    assert "the producer" in objection(start(keys(b=1, a=3) + consumer), two_keys("b") + consumer)


@pytest.mark.parametrize(
    ("option", "old", "producers", "new", "is_refused"),
    [
        ("filter", "ab", keys(x=1, y=2), "xb", True),
        ("exclude", "ab", keys(x=1, y=2), "xb", True),
        ("filter", "a", keys(b=1, c=2), "b", True),
        ("filter", "ab", keys(x=1, y=2), "xy", False),
        ("exclude", "a", keys(x=1, b=2), "x", False),
        ("filter", "a", keys(a=3, b=2), ["a", "unused"], False),
    ],
)
def test_new_disk_refuses_a_name_that_may_be_stale(option, old, producers, new, is_refused):
    cluster = start(keys(a=1, b=2) + table(f"{option}.producer = {list(old)}"))
    replace_disk(cluster, "c", producers + table(f"{option}.producer = {list(new)}")).run(5)
    assert any("kept its disk" in str(x) for x in cluster.proposers["c"].objections()) == is_refused


def test_filter_does_not_select_a_name_that_other_members_give_to_another_producer():
    cluster = start(keys(a=1, b=2) + table('filter.producer = "a"'))
    swapped = keys(b=1, c=2) + table('filter.producer = "b"')
    assert "now selects b" in objection(cluster, swapped)
    assert not objection(
        roll_out(cluster, keys(a=1, c=2) + table('filter.producer = "a"')), swapped
    )


@pytest.mark.parametrize(("selector", "new", "old"), CHANGED_VALUES.values(), ids=CHANGED_VALUES)
def test_new_consumer_waits_until_every_member_stores_what_it_excludes(selector, old, new):
    audit, added = table(name="audit"), table(f'exclude."{selector}" = "a"')
    cluster = start(old + audit)
    for name in "abc":
        assert "would get excluded messages" in objection(cluster, new + audit + added)
        roll_out(cluster, new + audit, name)
    assert not objection(cluster, new + audit + added)


def test_members_that_all_start_with_a_new_exclusion_do_not_wait_for_each_other():
    audit, added = table(name="audit"), table('exclude.producer = "b"')
    cluster = start(keys(a=1, c=2) + audit)
    for name in "abc":
        assert [*cluster.in_force()] == ["audit"]
        cluster.restart(name, keys(b=1, c=2) + audit + added).run(5)
    assert len(cluster.sync().in_force()) == 2


@each_option
@pytest.mark.parametrize("key", [1, 3], ids=["same key", "new key"])
def test_filter_keeps_a_name_that_one_route_still_has(option, key):
    other = keys(a=1).replace('"/k"', '"/other"')
    cluster = start(keys(a=1) + other + table(f'{option}.producer = "a"'))
    half = keys(x=key) + other
    assert "a keeps its name on /other" in objection(
        cluster, half + table(f'{option}.producer = "x"')
    )
    assert not objection(cluster, half + table(f'{option}.producer = ["a", "x"]'))


@each_option
def test_revoked_producer_is_not_replaced_by_one_whose_key_is_rotated(option):
    def file_with(*names):
        return keys(a=1, c=4) + table(f"{option}.producer = {list(names)}")

    cluster = start(keys(a=1, b=2, c=3) + table(f'{option}.producer = ["a", "b"]'))
    assert "if b is revoked, remove it" in objection(cluster, file_with("a", "b", "unused"))
    assert "c keeps its name" in objection(cluster, file_with("a", "c"))
    assert not objection(cluster, file_with("a"))


@each_option
def test_rename_allows_an_edit_of_the_other_producers(option):
    cluster = start(keys(a=1, b=2) + table(f'{option}.producer = "a"'))
    assert not objection(cluster, keys(x=1, b=2) + table(f'{option}.producer = ["x", "b"]'))


@each_option
@pytest.mark.parametrize(
    ("producers", "name", "count"),
    [(keys(b=2), "a", 1), (keys(a=1, b=2), "typo", 1), (keys(a=1), "a", 0)],
)
def test_edit_that_leaves_an_undefined_name_warns(option, producers, name, count):
    old = digest_tables(parse(keys(a=1, b=2) + table(f'{option}.producer = "a"')))
    new = parse(producers + table(f'{option}.producer = "{name}"'))
    assert sum("no such producer" in each for each in bypass_warnings(old, new)) == count
    assert not [*bypass_warnings(digest_tables(new), new)]


@each_option
def test_rename_that_keeps_both_names_does_not_warn(option):
    old = digest_tables(parse(keys(a=1) + table(f'{option}.producer = "a"')))
    assert not [*bypass_warnings(old, parse(keys(b=1) + table(f'{option}.producer = ["a", "b"]')))]


@each_option
def test_new_consumer_needs_both_names_until_every_member_has_the_rename(option):
    def file_with(*names):
        return keys(b=1) + table(name="audit") + table(f"{option}.producer = {list(names)}")

    cluster = start(keys(a=1) + table(name="audit"))
    assert "only the old name" in objection(cluster, file_with("a"))
    for name in "abc":
        assert "may store producer b as a" in objection(cluster, file_with("b"))
        assert not objection(cluster, file_with("a", "b"))
        roll_out(cluster, keys(b=1) + table(name="audit"), name)
    assert not objection(cluster, file_with("b"))
    previous = digest_tables(parse(keys(b=1) + table(name="audit")))
    assert "no such producer" in "".join(bypass_warnings(previous, parse(file_with("a"))))


@pytest.mark.parametrize(("option", "old"), [("exclude", ""), ("filter", 'filter.producer = "c"')])
def test_new_selection_needs_the_name_that_an_outdated_member_stores(option, old):
    cluster = roll_out(start(keys(a=1, c=3) + table(old)), keys(b=1, c=3) + table(old), "ab")
    only_new, both = (
        keys(b=1, c=3) + table(f"{option}.producer = {list(x)}") for x in ("bc", "abc")
    )
    assert "member c may store" in objection(cluster, only_new)
    assert not objection(cluster, both)


def test_refusal_says_that_a_route_would_lose_its_last_key():
    consumer = table('exclude.producer = "a"')
    assert "would accept every request" in objection(
        start(keys(a=1) + consumer), route("/k") + consumer
    )


@pytest.mark.parametrize(("second", "is_reported"), [({"b": 1}, True), ({"a": 1, "b": 2}, False)])
def test_second_name_of_an_excluded_key_is_reported(second, is_reported):
    old = keys(a=1) + table('exclude.producer = "a"')
    new = parse(keys(**second).replace('"/k"', '"/v2"') + old)
    warnings = "".join(bypass_warnings(digest_tables(parse(old)), new))
    assert ("the same credential is producer b" in warnings) == is_reported


def restore_warnings(cluster, text, about="may respond 503 with this file"):
    lines = []
    report_definitions(parse(text), cluster.ledger, lines.append)
    return [each for each in lines if about in each]


@each_option
@pytest.mark.parametrize(
    ("old", "new", "condition"),
    [
        (route("/k"), route("/k", 'bulk = "json:/items"'), '"json:/shop" = "s"'),
        (keys(a=1), keys(b=1), 'producer = "a"'),
        (keys(a=1), route("/k"), 'producer = "a"'),
        (claim("Crowd-Claim-A"), claim("Crowd-Claim-B"), '"header:Crowd-Claim-A" = 1'),
        (route(SHOPS), route(SHOPS) + route("/shops/a"), '"path:shop" = "a"'),
    ],
    ids=["bulk", "renamed producer", "no keys", "claim", "variable"],
)
def test_first_file_after_a_restore_is_checked(old, new, condition, option):
    selection = table(f"{option}.{condition}")
    cluster = start(old + selection)
    assert restore_warnings(cluster, new + selection)
    rebuild(cluster, new + selection, has_record=False)
    assert all(each.holds_delivery() for each in cluster.proposers.values())
    assert not cluster.reload("a", old + selection).run(2).proposers["b"].holds_delivery()
    assert [cluster.is_applied(each) for each in "abc"] == [True, False, False]


@pytest.mark.parametrize(
    ("new", "selection"),
    [
        (keys(a=2, b=3), 'filter.producer = "a"'),
        (keys(b=1), 'filter.producer = ["a", "b"]'),
        (keys(a=1) + 'bulk = "json:/items"\n' + route("/more"), 'filter.producer = "a"'),
    ],
    ids=["other keys", "both names", "unread value"],
)
def test_restore_accepts_an_edit_that_keeps_the_selection(new, selection):
    cluster, text = start(keys(a=1) + table('filter.producer = "a"')), new + table(selection)
    assert not restore_warnings(cluster, text)
    assert rebuild(cluster, text, has_record=False).is_applied("a")


@SOURCES
@FORMATS
@each_option
@pytest.mark.parametrize(
    ("old", "new", "condition"),
    [
        (keys(a=1), keys(b=1), 'producer = "a"'),
        (route(SHOPS), route(SHOPS) + route("/shops/a"), '"path:shop" = "a"'),
    ],
    ids=["renamed producer", "variable"],
)
def test_first_file_is_checked_in_an_older_format(
    old, new, condition, option, log_format, has_record
):
    selection = table(f"{option}.{condition}")
    cluster = start(old + selection, first_format=log_format)
    assert restore_warnings(cluster, new + selection)
    rebuild(cluster, new + selection, has_record)
    assert not any(map(cluster.is_applied, "abc"))
    assert cluster.reload("a", old + selection).run(2).is_applied("a")


@SOURCES
@FORMATS
def test_older_format_accepts_rotated_keys_and_says_what_is_unchecked(log_format, has_record):
    selection = table('exclude.producer = "a"')
    cluster, text = start(keys(a=1) + selection, first_format=log_format), keys(a=2) + selection
    assert not restore_warnings(cluster, keys(a=1) + selection, "does not show what changed")
    assert restore_warnings(cluster, text, "`exclude` of shop still read the same values")
    assert not restore_warnings(cluster, text)
    assert all(map(rebuild(cluster, text, has_record).sync().is_applied, "abc"))


@SOURCES
@FORMATS
def test_old_clusters_file_may_exclude_a_revoked_producer(log_format, has_record):
    text = keys(a=1) + table('exclude.producer = "gone"')
    cluster = rebuild(start(text, first_format=log_format), text, has_record)
    assert all(map(cluster.sync().is_applied, "abc"))


@pytest.mark.parametrize(("old", "has_record"), [(route("/k"), False), (keys(a=1), True)])
def test_older_format_refuses_a_known_change_of_bulk(old, has_record):
    selection = table('exclude."json:/shop" = "s"')
    cluster = start(old + selection, first_format=REVISIONS_SINCE)
    rebuild(cluster, old + 'bulk = "json:/items"\n' + selection, has_record)
    assert not any(map(cluster.is_applied, "abc"))


@SOURCES
@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE, FORMAT])
@pytest.mark.parametrize("others_have_old_file", [False, True])
def test_restored_file_with_both_names_is_accepted(others_have_old_file, log_format, has_record):
    old, renamed = keys(test=1, shop=2), keys(qa=1, shop=2)
    only_old, both = (table(f"exclude.producer = {x}") for x in (["test"], ["test", "qa"]))
    cluster = start(old + only_old, first_format=log_format)
    rebuild(
        cluster, renamed + only_old, has_record, old + only_old if others_have_old_file else None
    )
    reasons = str(cluster.proposers["a"].objections())
    assert "add its new name" in reasons
    assert "become shop" not in reasons
    assert cluster.reload("a", renamed + both).run(3).is_applied("a")


@FORMATS
def test_restored_file_needs_a_new_name_for_each_old_one(log_format):
    cluster = start(
        keys(a=1, b=2) + table('exclude.producer = ["a", "b"]'), first_format=log_format
    )
    text = keys(x=1, y=2) + table('exclude.producer = ["a", "b", "x"]')
    assert not rebuild(cluster, text, has_record=False).is_applied("a")
