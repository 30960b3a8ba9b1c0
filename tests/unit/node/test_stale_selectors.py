"""An edit of the routes cannot silently merge provider IDs, or split an ordering key."""

from __future__ import annotations

import pytest

from crowd.cli.restored_definitions import report_definitions
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import digest_tables
from crowd.node.selector_edits import changed_selector_warnings
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_discarded_backlogs import deliver
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restored_routes import rebuild
from tests.unit.node.test_revisions import post, replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, route
from tests.unit.node.test_selector_edits import BULK, BY_BODY, BY_HEADER, ORDERED, ROUTE

SERIAL, BY_USER = crm('order = "all"'), crm('order = "json:/user"')
WITH_KEYS = keys(a=1, b=2).replace(ROUTE, BY_BODY)
each_edit = pytest.mark.parametrize(
    ("old", "step", "new"),
    [
        (BY_BODY + crm(), ROUTE + BULK + crm(), BY_BODY + BULK + crm()),
        (BY_BODY + BULK + crm(), ROUTE + crm(), BY_BODY + crm()),
        (WITH_KEYS + crm(), ROUTE + crm(), BY_BODY + crm()),
        (keys(hr=1) + ORDERED, keys(people=1) + SERIAL, keys(people=1) + ORDERED),
        (ROUTE + BY_USER, ROUTE + BULK + SERIAL, ROUTE + BULK + BY_USER),
        (ROUTE + crm('order = "json:/id"'), ROUTE + BULK + SERIAL, ROUTE + BULK + BY_USER),
    ],
    ids=["bulk", "no bulk", "no keys", "renamed producer", "ordered items", "adapted order"],
)


@each_edit
def test_edit_takes_two_steps(old, step, new):
    cluster = start(old)
    assert "restore it" in objection(cluster, new)
    assert not objection(cluster, step)
    assert not objection(roll_out(cluster, step), new)
    assert not objection(roll_out(cluster, new), old)


@each_edit
def test_new_disk_refuses_the_route(old, step, new):
    del step
    assert refused(replace_disk(start(old), "c", new).run(5), "c") == ["/k"]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (BY_BODY + BY_USER, BY_BODY + "bulk = true" + BY_USER),
        (BY_BODY + crm(), BY_BODY.replace("/id", "/event") + BULK + crm()),
        (BY_HEADER + ORDERED, BY_HEADER + BULK + ORDERED),
        (BY_BODY + crm(), WITH_KEYS + crm()),
        (keys(hr=1, old=4) + ORDERED, keys(hr=2, shop=3) + ORDERED),
    ],
    ids=["arrays", "adapted", "header", "first keys", "rotation and revocation"],
)
def test_other_edits_take_one(old, new):
    assert not objection(start(old), new)


@pytest.mark.parametrize("keeps_old", [False, True])
def test_route_that_takes_requests_is_compared_with_their_old_one(keeps_old):
    wide, split = BY_BODY.replace("/k", "/<any>"), BY_BODY + BULK + crm()
    assert "deduplicates" in objection(start(wide + crm()), wide * keeps_old + split)
    assert not objection(start(split), wide + split)


def test_route_that_gains_a_method_is_compared_with_the_one_that_had_it():
    wide, split = BY_BODY.replace("/k", "/<any>"), BY_BODY + BULK
    cluster = start(wide + split + 'methods = ["PUT"]\n' + crm())
    assert "deduplicates" in objection(cluster, wide + split + crm())
    assert not objection(cluster, wide + split + 'methods = ["PUT", "GET"]\n' + crm())


def test_route_that_absorbs_another_is_compared_with_it():
    wide = ROUTE.replace("/k", "/<any>")
    assert "ordered" in objection(start(wide + BULK + ROUTE + BY_USER), wide + BULK + BY_USER)
    assert not objection(start(wide + ROUTE + BY_USER), wide + BY_USER)


@each_edit
def test_first_file_after_a_restore_is_checked(old, step, new):
    cluster = rebuild(start(old), new, has_record=False)
    assert all(refused(cluster, each) == ["/k"] for each in "abc")
    roll_out(roll_out(cluster, step), new)
    assert not any(refused(cluster, each) for each in "abc")


@each_edit
def test_restore_warns_of_the_refusal(old, step, new):
    def warns(text):
        lines = []
        report_definitions(parse(text), ledger, lines.append)
        return any("may respond 503 with this file" in each for each in lines)

    ledger = start(old).ledger
    assert [*map(warns, (old, step, new))] == [False, False, True]


def test_route_that_takes_requests_keeps_their_ordering_variable():
    shops, by_shop = route("/s/<shop>"), crm('order = "path:shop"')
    old = shops + route("/s/a", 'methods = ["POST"]') + by_shop
    new = shops + route("/s/a") + by_shop
    assert "ordered by path:shop" in objection(start(old), new)
    assert any(changed_selector_warnings(digest_tables(parse(old)), parse(new)))
    assert not objection(start(old), old + route("/s/<int:shop>"))


@pytest.mark.parametrize(
    ("added", "key", "is_refused"),
    [
        (route("/s/a"), "path:shop", True),
        (route("/s/a", 'bulk = "json:/items"'), "json:/user", True),
        (route("/s/a"), "json:/user", False),
    ],
    ids=["variable", "bulk", "same key"],
)
def test_later_subscription_does_not_overtake_the_backlog(added, key, is_refused):
    def file(routes, *subscribed):
        return (
            route("/s/<shop>")
            + routes
            + crm(f'order = "{key}"\nroutes = {[*subscribed]}', name="shop")
        )

    cluster = start(file("", "/s/<shop>"))
    assert post(cluster, "b", "/s/<shop>") is True
    roll_out(cluster, file(added, "/s/<shop>"))
    new = file(added, "/s/<shop>", "/s/a")
    assert ("could overtake its backlog" in objection(cluster, new)) == is_refused
    assert not objection(deliver(cluster), new)


def test_subscription_to_a_route_without_the_ordering_variable_warns():
    def warnings(added):
        routes, by_shop = route("/s/<shop>") + route(added), 'order = "path:shop"\nroutes = '
        old, new = (routes + crm(f"{by_shop}{x}") for x in (["/s/<shop>"], ["/s/<shop>", added]))
        return " ".join(bypass_warnings(digest_tables(parse(old)), parse(new)))

    assert "reads path:shop, which its route /s/a lacks" in warnings("/s/a")
    assert not warnings("/other")
