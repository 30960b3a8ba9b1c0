"""A new sender does not inherit the provider IDs of a renamed producer."""

from __future__ import annotations

import pytest

from crowd.node.reused_names import reused_name_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_route_edits import keys, table


def hooks(**names):
    return keys(**names).replace('"/k"\n', '"/k"\nidempotency = "json:/id"\n') + table("")


@pytest.mark.parametrize("first", [{"shop": 1}, {"legacy": 1}], ids=["one edit", "two edits"])
def test_name_of_a_renamed_producer_is_refused(first):
    cluster = roll_out(start(hooks(shop=1)), hooks(**first))
    assert "also known as legacy" in objection(cluster, hooks(legacy=1, shop=2))
    assert not objection(cluster, keys(legacy=1, shop=2) + table(""))
    assert not objection(cluster, hooks(shop=1, other=2))


def test_name_is_free_once_its_ids_have_expired():
    cluster = roll_out(start(hooks(shop=1)), hooks(legacy=1))
    cluster.engines["a"].ledger.log_time_us += cluster.ledger.idempotency.limits.window_us
    assert not objection(cluster, hooks(legacy=1, shop=2))


def test_replacing_a_key_is_never_refused_and_warns_after_a_revocation():
    cluster, replaced = start(hooks(shop=1, other=3)), hooks(shop=2, other=3)
    assert not reused_name_warnings(parse(replaced), cluster.ledger)
    roll_out(cluster, hooks(other=3))
    assert not objection(cluster, replaced)
    assert "give it another name" in reused_name_warnings(parse(replaced), cluster.ledger)[0]


def test_key_moves_to_another_name_only_after_its_revocation():
    cluster = start(hooks(shop=1, hr=2))
    assert "also known as hr" in objection(cluster, hooks(shop=2))
    assert not objection(roll_out(cluster, hooks(shop=1)), hooks(shop=2))
