"""A forgotten ``routes`` line sends a consumer no other consumer's route."""

from __future__ import annotations

import pytest

from crowd.cli.apply_plan import require_no_unintended_drop
from crowd.ledger.command_effects import CommandEffects
from crowd.model.errors import CrowdError
from crowd.node.config_edits import digest_tables
from crowd.node.omitted_routes import unlimited_consumer_notes
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_deleted_tables import AGENCY, CRM, LEADS, ONLY_LEADS, ONLY_ORDERS, ORDERS
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_restored_routes import SOURCES, rebuild
from tests.unit.node.test_revisions import replace_disk, roll_out, start


def teams(routes, more=CRM + ONLY_ORDERS):
    return LEADS + ORDERS + AGENCY + routes + more + "# end\n"


@pytest.mark.parametrize("routes", ["", "routes = []\n"])
def test_subscription_is_widened_by_listing_the_routes(routes):
    cluster = start(teams(ONLY_LEADS))
    assert "agency lacks its `routes`, so it would also receive /orders" in objection(
        cluster, teams(routes)
    )
    roll_out(cluster, teams('routes = ["/leads", "/orders"]\n'))
    assert not objection(cluster, teams(routes))


def test_restarted_node_withholds_the_omission():
    cluster = start(teams(ONLY_LEADS)).restart("c", teams("")).run(5)
    assert cluster.ledger.withheld_file_of("c")
    assert cluster.ledger.consumers[cluster.ledger.consumer_id("agency")].settings.routes


def test_route_that_no_table_lists_may_be_gained():
    assert not objection(start(teams(ONLY_LEADS, "")), teams("", ""))
    assert not objection(start(teams(ONLY_LEADS, CRM)), teams("", CRM))


def test_rollback_and_catching_up_are_no_omission():
    assert not objection(roll_out(start(teams("")), teams(ONLY_LEADS)), teams(""))
    cluster = start(teams(ONLY_LEADS))
    cluster.crash("c")
    for routes in ('routes = ["/leads", "/orders"]\n', ""):
        roll_out(cluster, teams(routes), "ab")
    cluster.files["c"] = teams("")
    assert not refused(cluster.start("c").run(5), "c")


def test_command_needs_force():
    effects = {"agency": CommandEffects(routes_by_omission=("/orders",))}
    with pytest.raises(CrowdError, match=r"would also receive /orders.*--force"):
        require_no_unintended_drop(effects, has_routes=False, routes_digest=None)


def test_check_names_a_new_consumer_of_every_route():
    def notes(old):
        return list(unlimited_consumer_notes(digest_tables(parse(old)), parse(old + AGENCY)))

    (note,) = notes(ORDERS + CRM + ONLY_ORDERS)
    assert "agency has no `routes`, so it receives every route, including /orders" in note
    assert not notes(ORDERS + CRM)


def test_definition_in_force_counts_as_another_table():
    assert "agency lacks" in objection(start(teams(ONLY_LEADS)), teams("", CRM))
    commanded = start(teams(ONLY_LEADS, "")).apply(teams(ONLY_LEADS))
    assert "agency lacks" in objection(commanded, teams("", ""))


def test_renamed_table_keeps_its_routes():
    cluster = start(teams(ONLY_LEADS))
    omitted, listed = (teams(x).replace('"agency"', '"partner"') for x in ("", ONLY_LEADS))
    assert "partner lacks its `routes`" in objection(cluster, omitted)
    assert not objection(cluster, listed)
    assert not objection(cluster, omitted.replace("http://agency", "http://partner"))


@SOURCES
def test_restored_cluster_withholds_the_omission(has_record):
    cluster = rebuild(start(teams(ONLY_LEADS)), teams(""), has_record)
    assert cluster.ledger.consumers[cluster.ledger.consumer_id("agency")].settings.routes
    assert cluster.proposers["a"].objections()


def test_new_disks_do_not_apply_the_omission():
    cluster = start(teams(ONLY_LEADS))
    for name in "abc":
        replace_disk(cluster, name, teams("")).run(8)
    assert cluster.ledger.consumers[cluster.ledger.consumer_id("agency")].settings.routes


def test_unedited_table_that_a_command_has_limited_is_no_omission():
    cluster = start(teams("")).apply(teams(ONLY_LEADS))
    assert not objection(cluster, teams("", CRM + ONLY_ORDERS + "concurrency = 2\n"))
