"""A consumer whose table was deleted gets no route that a later file adds."""

from __future__ import annotations

import pytest

from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_relaxing_edits import each_relaxation
from tests.unit.node.test_restored_routes import SOURCES, rebuild
from tests.unit.node.test_revisions import replace_disk, roll_out, start
from tests.unit.node.test_route_edits import keys, route

LEADS, ORDERS = (f'[[route]]\npath = "/{each}"\n' for each in ("leads", "orders"))
CRM, AGENCY = (f'[[consumer]]\nname = "{x}"\nurl = "http://{x}"\n' for x in ("crm", "agency"))
EDITED = LEADS + ORDERS + CRM


@pytest.mark.parametrize("deleted_on", ["", "a", "abc"])
def test_new_route_waits_for_the_removal(deleted_on):
    cluster = roll_out(start(LEADS + CRM + AGENCY), LEADS + CRM, deleted_on)
    assert "agency would receive the new route /orders" in objection(cluster, EDITED)
    assert not objection(cluster, EDITED + AGENCY)
    assert not objection(cluster.remove("agency"), EDITED)


def test_consumer_with_listed_routes_gains_none():
    assert not objection(start(LEADS + CRM + AGENCY + 'routes = ["/leads"]'), EDITED)


def test_consumer_of_a_command_or_another_members_file_receives_new_routes():
    assert not objection(start(LEADS + CRM).apply(LEADS + AGENCY), EDITED)
    assert not objection(roll_out(start(LEADS + CRM), LEADS + CRM + AGENCY, "b"), EDITED)


def test_renamed_consumer_may_gain_only_the_routes_of_its_new_name():
    renamed = CRM.replace('"crm"', '"sales"')
    cluster = start(LEADS + CRM)
    assert not objection(cluster, LEADS + ORDERS + renamed)
    limited = LEADS + ORDERS + AGENCY + renamed + 'routes = ["/leads"]'
    assert "crm would receive the new route /orders" in objection(cluster, limited)


def removed_before_the_route():
    cluster = roll_out(start(LEADS + CRM + AGENCY), LEADS + CRM).remove("agency")
    return roll_out(cluster, EDITED)


def test_rollback_recreates_no_consumer_for_a_later_route():
    cluster, first = removed_before_the_route(), LEADS + CRM + AGENCY
    assert "agency would return, and receive /orders" in objection(cluster, first)
    assert "agency would return" in objection(cluster, first + 'headers.X-A = "b"')
    assert not objection(cluster, first + 'routes = ["/leads"]')
    assert not objection(roll_out(cluster, LEADS + CRM), first)


def test_that_rollback_applies_once_every_member_has_restarted_with_it():
    cluster = removed_before_the_route()
    for name in "abc":
        assert cluster.ledger.consumer_id("agency") is None
        cluster.restart(name, LEADS + CRM + AGENCY).run(5)
    assert cluster.sync().ledger.consumer_id("agency")


ONLY_LEADS, ONLY_ORDERS = (f'routes = ["/{each}"]\n' for each in ("leads", "orders"))


def test_deleted_route_does_not_return_to_its_deleted_consumer():
    cluster = start(LEADS + ORDERS + CRM + ONLY_LEADS + AGENCY + ONLY_ORDERS)
    roll_out(cluster, LEADS + CRM + ONLY_LEADS)
    assert "agency would receive the new route /orders" in objection(cluster, EDITED)
    assert not objection(
        cluster, EDITED + 'routes = ["/leads", "/orders"]\n' + AGENCY + ONLY_ORDERS
    )
    assert not objection(cluster.remove("agency"), EDITED)


@each_relaxation
@pytest.mark.parametrize("deleted_on", ["a", "abc"])
def test_route_admits_no_more_before_the_removal(tight, wide, deleted_on):
    tight, wide = tight + "\n", wide + "\n"
    cluster = roll_out(start(tight + CRM + AGENCY), tight + CRM, deleted_on)
    assert "consumer agency, which would still get" in objection(cluster, wide + CRM)
    assert not objection(cluster, wide + CRM + AGENCY)
    assert not objection(cluster.remove("agency"), wide + CRM)


def test_renamed_consumer_may_get_only_the_producers_of_its_new_name():
    tight, wide, renamed = keys(shop=1), keys(shop=1, hr=2), CRM.replace('"crm"', '"sales"')
    cluster = roll_out(start(tight + CRM), tight + renamed)
    assert not objection(cluster, wide + renamed)
    excluding = renamed + 'exclude = {producer = "hr"}'
    assert "consumer crm, which would still get" in objection(cluster, wide + excluding)


def test_route_may_admit_more_for_a_command_or_another_members_file():
    tight, wide = keys(shop=1), keys(shop=1, hr=2)
    assert not objection(start(tight + CRM).apply(tight + AGENCY), wide + CRM)
    assert not objection(roll_out(start(tight + CRM), tight + CRM + AGENCY, "b"), wide + CRM)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (keys(shop=1), keys(shop=2)),
        [route("/k", f'signature = {{type = "github", secrets = ["env:{x}"]}}') for x in "AB"],
    ],
    ids=["key", "secret"],
)
@pytest.mark.parametrize(
    "steps",
    [[CRM], [CRM + AGENCY, CRM], [CRM + ONLY_LEADS], [f"{CRM}concurrency = {n}\n" for n in range(1, 11)]],
    ids=["replaced", "added first", "not replaced yet", "many files ago"],
)  # fmt: skip
def test_route_is_not_handed_over_as_a_rotation(old, new, steps):
    cluster = start(LEADS + old + AGENCY)
    for tables in steps:
        roll_out(cluster, LEADS + old + tables)
    edited = LEADS + new + steps[-1]
    assert "consumer agency, which would still get" in objection(cluster, edited)
    assert not objection(cluster, edited + AGENCY)
    assert not objection(cluster.remove("agency"), edited)


def test_route_is_not_handed_over_on_a_new_disk():
    cluster = roll_out(start(keys(shop=1) + AGENCY), keys(shop=1) + CRM)
    replace_disk(cluster, "c", keys(shop=2) + CRM + "# end\n").run(5)
    assert ["agency" in each.cause for each in cluster.proposers["c"].objections()] == [True]


def test_key_is_revoked_before_the_removal():
    cluster = roll_out(start(keys(shop=1, hr=2) + CRM + AGENCY), keys(shop=1, hr=2) + CRM)
    assert not objection(cluster, keys(shop=1) + CRM)


def test_key_is_rotated_while_a_renamed_consumer_drains():
    renamed = CRM.replace('"crm"', '"sales"')
    cluster = roll_out(start(keys(shop=1) + CRM), keys(shop=1) + renamed)
    assert not objection(cluster, keys(shop=2) + renamed)


def test_restriction_is_rolled_back_before_the_removal():
    tight, wide = keys(shop=1), keys(shop=1, hr=2)
    cluster = roll_out(roll_out(start(wide + CRM + AGENCY), wide + CRM), tight + CRM)
    assert not objection(cluster, wide + CRM)


def test_route_does_not_return_while_an_absent_member_still_has_it():
    cluster = start(LEADS + ORDERS + CRM + ONLY_LEADS + AGENCY + ONLY_ORDERS)
    cluster.crash("c")
    roll_out(cluster.sync(), LEADS + CRM + ONLY_LEADS, "ab")
    returned = LEADS + ORDERS + CRM + 'routes = ["/leads", "/orders"]'
    assert "agency would receive the new route /orders" in objection(cluster, returned)


@SOURCES
@pytest.mark.parametrize(
    ("deleted", "new", "is_served"),
    [
        ("\n", keys(shop=1), False),
        (keys(shop=1), keys(shop=1, hr=2), False),
        (None, keys(hr=2), False),
        (keys(shop=1), keys(shop=2), False),
        (keys(shop=1), keys(shop=1), True),
    ],
    ids=["returned route", "new producer", "older backup", "rotation", "same file"],
)
def test_restored_cluster_sends_it_nothing_new(has_record, deleted, new, is_served):
    cluster = start(LEADS + keys(shop=1) + CRM + AGENCY + 'routes = ["/k"]')
    roll_out(cluster, f"{LEADS}{deleted}{CRM}# end\n", "abc" if deleted else "")
    rebuild(cluster, f"{LEADS}{new}{CRM}# end\n", has_record)
    objections = cluster.proposers["a"].objections()
    assert [("agency" in x.cause, x.paths) for x in objections] == [(True, {"/k"})] * (
        not is_served
    )


FIRST = '[[consumer]]\nname = "fwd"\nurl = "http://lb"\nroutes = ["/leads"]\npath = "/orders"\n'
CHAIN = LEADS + ORDERS + FIRST + CRM + ONLY_ORDERS


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize(
    "edited",
    [
        CHAIN + 'filter."json:/kind" = 1\n',
        CHAIN + 'exclude."json:/kind" = 1\n',
        CHAIN + 'transform.kind = "json:/kind"\n',
        CHAIN.replace("/orders", "/stage"),
    ],
    ids=["filter", "exclude", "transform", "route"],
)
def test_chains_second_route_is_not_edited_past_a_renamed_first_consumer(edited, is_earlier):
    cluster, renamed = start(CHAIN), CHAIN.replace('"fwd"', '"next"')
    assert not objection(cluster, edited)
    assert not objection(cluster, renamed + "concurrency = 3\n")
    roll_out(cluster, renamed, "abc" if is_earlier else "")
    edited = edited.replace('"fwd"', '"next"')
    assert "consumer fwd, which may still deliver there" in objection(cluster, edited)
    assert not objection(roll_out(cluster, renamed).remove("fwd"), edited)
