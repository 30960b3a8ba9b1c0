"""An edit of the routes takes no name from a filter, unless it edits that filter too."""

from __future__ import annotations

import pytest

from crowd.model.errors import RouteNotReplicatedError
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import post, replace_disk, roll_out, shop, start
from tests.unit.node.test_route_edits import keys, table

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
