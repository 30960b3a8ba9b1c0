"""An operator learns that requests will reach nobody before they do."""

from __future__ import annotations

import pytest

from crowd.node.config_edits import digest_tables
from crowd.node.producer_warnings import ProducerWarnings
from crowd.node.renamed_senders import one_step_rename_warnings
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import no_consumer_warning_text, route_warnings
from crowd.node.unconsumed_routes import left_without_consumer, unconsumed_route_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_deleted_tables import AGENCY, CRM, LEADS, ONLY_LEADS, ONLY_ORDERS, ORDERS
from tests.unit.node.test_revisions import roll_out, start, submit
from tests.unit.node.test_route_edits import keys

ONE_TEAM = LEADS + ORDERS + CRM + ONLY_ORDERS
TEAMS = ONE_TEAM + AGENCY + ONLY_LEADS
PEERS = """[cluster]
name = "c"
certificate = "a.pem"
private_key = "a.key"
ca_file = "ca.pem"
peers = { a = "127.0.0.1:1", b = "127.0.0.1:2" }
"""


def warnings(cluster, text):
    return "".join(unconsumed_route_warnings(parse(text), cluster.ledger))


def selecting(*names):
    return f"filter = {{ producer = {[*names]} }}\n"


@pytest.mark.parametrize(
    "new", [ONE_TEAM, ONE_TEAM + AGENCY + ONLY_ORDERS], ids=["deleted", "moved"]
)
def test_first_reload_announces_a_route_without_a_consumer(new):
    assert "keeps /leads, but gives it no consumer" in warnings(start(TEAMS), new)


def test_route_that_goes_or_has_a_commands_consumer_needs_no_warning():
    assert not warnings(start(TEAMS), ORDERS + CRM + ONLY_ORDERS)
    assert not warnings(start(ONE_TEAM).apply(TEAMS), ONE_TEAM)


def test_subscriber_learns_of_the_messages_that_reached_nobody():
    cluster, both = start(ONE_TEAM), LEADS + ORDERS + CRM + 'routes = ["/leads", "/orders"]'
    assert not warnings(cluster, both)
    submit(cluster, "a", "/leads")
    assert "crowd replay crm --route /leads" in warnings(cluster.run(1), both)


def test_last_consumer_of_a_route_or_producer_is_known():
    def left(text, name):
        return left_without_consumer(name, parse(text), start(text).ledger)

    assert left(TEAMS, "agency") == ["the route /leads"]
    tenants = keys(shop=1, hr=2) + CRM + selecting("shop") + AGENCY
    assert left(tenants + selecting("hr"), "agency") == ['the producer "hr" on /k']
    assert not left(tenants, "crm")


def test_advised_consumer_gets_only_the_routes_without_one():
    assert 'routes = ["/new", "/ü"]' in no_consumer_warning_text(["/new", "/ü"])


@pytest.mark.parametrize(
    ("cluster", "names", "is_warned"),
    [(PEERS, ["till"], True), (PEERS, ["till", "pos"], False), ("", ["till"], False)],
    ids=["new name", "both names", "single node"],
)
def test_rename_in_one_edit_announces_its_dead_letters(cluster, names, is_warned):
    old = digest_tables(parse(keys(pos=1) + CRM + selecting("pos")))
    new = parse(cluster + keys(till=1) + CRM + selecting(*names))
    assert ("keep both" in "".join(one_step_rename_warnings(old, new))) is is_warned


def test_removed_route_of_a_cluster_without_consumers_is_reported():
    cluster = start(LEADS + ORDERS)
    submit(cluster, "a", "/leads")
    found = route_warnings(cluster.run(1).ledger, parse(ORDERS).routes)
    assert any("recently arrived on /leads" in each.one_line_text for each in found)


def test_rollout_excuses_only_the_producers_of_its_old_filter():
    old = keys(shop=1, hr=2, pos=3) + CRM + selecting("shop", "pos")
    cluster = roll_out(
        start(old), keys(shop=1, hr=2, till=3) + CRM + selecting("shop", "till"), "a"
    )
    (warning,) = ProducerWarnings().current(cluster.ledger, route_shapes(parse(old)))
    assert 'selects the producer "hr" on /k, so' in warning.one_line_text
