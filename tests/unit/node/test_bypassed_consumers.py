"""A reload warns if its routes may take messages from a consumer that only a command defines."""

from __future__ import annotations

import pytest

from crowd.node.bypassed_consumers import bypass_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_filter_rollouts import NEW, OLD
from tests.unit.node.test_revisions import shop

ORDERS = shop(["/o/<id>"], ["/o/<id>"])


@pytest.mark.parametrize(
    ("old", "new", "count"),
    [
        pytest.param(ORDERS, shop(["/o/<key>"], []), 1, id="renamed variable"),
        pytest.param(ORDERS, shop(["/o/<id>", "/o/one"], []), 1, id="more specific route"),
        pytest.param(OLD, NEW, 1, id="renamed producer"),
        pytest.param(ORDERS, shop(["/o/<id>", "/leads"], []), 0, id="unrelated route"),
    ],
)
def test_only_a_selective_consumer_outside_the_file_gets_a_warning(old, new, count):
    before, without_tables = parse(old), parse(new.partition("[[consumer]]")[0])
    warnings = list(bypass_warnings(before, without_tables, before.consumers))
    assert [each.split()[1] for each in warnings] == ["shop"] * count
    assert not list(bypass_warnings(before, parse(new), before.consumers))
