"""A reload says when a first consumer skips the messages that were kept for it."""

from __future__ import annotations

from crowd.node.new_consumers import skipped_message_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_deleted_tables import AGENCY, CRM, LEADS, ORDERS
from tests.unit.node.test_revisions import start, submit


def warnings(old, new):
    cluster = start(old)
    submit(cluster, "a", "/leads")
    assert cluster.run(1).ledger.last_position == 1
    return list(skipped_message_warnings(parse(new), cluster.ledger))


def test_first_consumer_of_a_route_is_announced():
    (warning,) = warnings(LEADS, LEADS + CRM)
    assert "crm skips 1 earlier message" in warning


def test_nothing_is_announced_if_a_consumer_gets_them():
    assert not warnings(LEADS, LEADS + CRM + 'from = "earliest"')
    assert not warnings(LEADS + CRM, LEADS + CRM + AGENCY)
    assert not warnings(LEADS, LEADS + ORDERS + CRM + 'routes = ["/orders"]')
