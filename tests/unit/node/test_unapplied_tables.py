"""A file whose table never applied does not hide its edit of the routes from the definition in force."""

from __future__ import annotations

import pytest

from crowd.model.command import FORMAT, REVISIONS_SINCE
from crowd.node.unapplied_tables import selectors_adopted_by_command
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restored_routes import rebuild, serves
from tests.unit.node.test_revisions import replace_disk, start
from tests.unit.node.test_route_edits import claim, keys, route, table

each_option = pytest.mark.parametrize("option", ["filter", "exclude"])
each_format = pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
BULK = route("/k", 'bulk = "json:/events"')


def naming(option, *names):
    return table(f"{option}.producer = {list(names)}")


def after_restore(cluster, text):
    return rebuild(cluster, text, has_record=False)


def on_new_disks(cluster, text):
    for name in "abc":
        replace_disk(cluster, name, text).run(5)
    return cluster


def on_one_new_disk(cluster, text):
    return replace_disk(cluster, "a", text).run(5)


def needs_force(cluster, text):
    return any(selectors_adopted_by_command(parse(text).consumers[0], cluster.ledger))


each_way = pytest.mark.parametrize("load", [after_restore, on_new_disks, on_one_new_disk])


@each_way
@each_format
@each_option
def test_table_cannot_be_matched_to_a_filter_with_the_old_name(option, log_format, load):
    cluster = start(keys(a=1) + naming(option, "a"), first_format=log_format)
    load(cluster, keys(b=1) + naming(option, "b"))
    assert not serves(cluster, "a", "/k")
    assert objection(cluster, keys(b=1) + naming(option, "a"))
    assert objection(cluster, keys(b=1) + table(name="other"))
    assert not objection(cluster, keys(a=1) + naming(option, "a"))
    assert needs_force(cluster, naming(option, "a")) == (log_format == FORMAT)
    assert not any(needs_force(cluster, naming(option, *each)) for each in ("b", "ab"))


@each_format
@each_option
def test_both_names_end_the_conflict(option, log_format):
    cluster = start(keys(a=1) + naming(option, "a"), first_format=log_format)
    after_restore(cluster, keys(b=1) + naming(option, "b"))
    assert not objection(cluster, keys(b=1) + naming(option, "a", "b"))


@each_option
def test_swapped_keys_count_as_a_rename(option):
    cluster = start(keys(a=1, b=2) + naming(option, "a"))
    after_restore(cluster, keys(a=2, b=1) + naming(option, "b"))
    assert objection(cluster, keys(a=2, b=1) + naming(option, "a"))
    assert not objection(cluster, keys(a=1, b=2) + route("/more") + naming(option, "a"))


@each_way
@pytest.mark.parametrize(
    ("old", "new", "old_table", "new_table"),
    [
        (route("/k"), BULK, 'filter."json:/events/0/a" = 1', 'filter."json:/a" = 1'),
        (route("/k"), BULK, 'exclude."json:/events/0/a" = 1', 'exclude."json:/a" = 1'),
        (route("/old"), BULK, 'exclude."json:/events/0/a" = 1', 'exclude."json:/a" = 1'),
        (route("/k"), BULK, 'transform.a = "json:/events/0/a"', 'transform.a = "json:/a"'),
        (
            claim("Crowd-Claim-Org"), claim("Crowd-Claim-Tenant"),
            'exclude."header:Crowd-Claim-Org" = "a"', 'exclude."header:Crowd-Claim-Tenant" = "a"',
        ),
    ],
    ids=["filter", "exclude", "renamed route", "transform", "claim"],
)  # fmt: skip
def test_table_cannot_be_matched_to_a_selector_for_other_routes(
    old, new, old_table, new_table, load
):
    cluster = load(start(old + table(old_table)), new + table(new_table))
    assert not serves(cluster, "a", "/k")
    assert objection(cluster, new + table(old_table))
    is_logged = cluster.is_applied("a")  # no command releases a file that is withheld
    assert needs_force(cluster, new + table(old_table)) == is_logged
    assert not needs_force(cluster, new + table(new_table))


@each_way
@each_format
@pytest.mark.parametrize("lines", ['exclude.producer = ["a", "revoked"]', 'filter."json:/a" = 1'])
def test_table_can_be_matched_if_the_routes_fit(lines, log_format, load):
    cluster = start(keys(a=1) + table(lines), first_format=log_format)
    load(cluster, keys(a=1) + table(lines).replace("http://", "http://new."))
    assert not objection(cluster, keys(a=1) + route("/more") + table(lines))
    assert not needs_force(cluster, table(lines))


def test_command_confirms_the_definition():
    matched = BULK + table('filter."json:/b" = 1')
    cluster = start(route("/k") + table('filter."json:/b" = 1'))
    after_restore(cluster, BULK + table('filter."json:/a" = 1'))
    assert "`crowd consumer apply --force`" in objection(cluster, matched)
    assert not objection(cluster.apply(matched), matched)


@each_format
@each_option
def test_restored_nodes_successor_does_not_release_the_withheld_files(option, log_format):
    cluster = start(keys(a=1) + naming(option, "a"), first_format=log_format)
    after_restore(cluster, keys(b=1) + naming(option, "a"))
    corrected = keys(b=1) + naming(option, "a", "b")
    replace_disk(cluster, "a", corrected).run(10)
    assert not any(serves(cluster, each, "/k") for each in "abc")
    cluster.reload("b", corrected).reload("c", corrected).run(3).apply(corrected)
    assert all(serves(cluster.sync(), each, "/k") for each in "abc")
