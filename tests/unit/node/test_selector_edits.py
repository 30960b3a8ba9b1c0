"""An edit that changes what `idempotency` or `order` reads is reported."""

from __future__ import annotations

import pytest

from crowd.node.config_edits import digest_tables
from crowd.node.selector_edits import changed_selector_warnings
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_revisions import start
from tests.unit.node.test_route_edits import keys

ROUTE = '[[route]]\npath = "/k"\n'
BY_BODY, BY_HEADER = (f'{ROUTE}idempotency = "{each}"\n' for each in ("json:/id", "header:X-Id"))
BULK, ORDERED = 'bulk = "json:/batch"\n', crm('order = "producer"')


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (BY_BODY, BY_BODY + BULK, ["deduplicates by json:/id"]),
        (BY_HEADER, BY_HEADER + BULK, []),
        (keys(a=1, b=2).replace(ROUTE, BY_BODY), BY_BODY, ["share its provider IDs"]),
        (keys(hr=1) + ORDERED, keys(people=1) + ORDERED, ["overtake"]),
        (keys(hr=1) + ORDERED, keys(hr=2, shop=3) + ORDERED, []),
    ],
)
def test_only_a_changed_value_is_reported(old, new, expected):
    found = changed_selector_warnings(digest_tables(parse(old)), parse(new))
    assert all(part in text for part, text in zip(expected, found, strict=True))


@pytest.mark.parametrize(("added", "is_refused"), [("header:X-Id", True), ("json:/event", False)])
def test_only_a_selector_of_the_items_confirms_bulk(added, is_refused):
    edited = f'{ROUTE}idempotency = ["json:/id", "{added}"]\n{BULK}'
    assert ("deduplicates by" in objection(start(BY_BODY), edited)) == is_refused
