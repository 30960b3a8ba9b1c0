"""Members load, in any order, files from before and after a rename, with and without its consumer.

Every table selects the same requests, so each member must keep them for it, or respond 503.
"""

from __future__ import annotations

import random

import pytest

from crowd.ledger.filter_history import FilterText
from crowd.model.errors import RouteNotReplicatedError
from tests.unit.node.test_bypassed_consumers import BASE, commanded, is_refused
from tests.unit.node.test_revisions import RELOAD, RESTART, post, replace_disk
from tests.unit.node.test_route_edits import keys, route, table

NAMES = "old", "new", "newer"
VERSIONS = {
    "route": [(route(f"/h/<{x}>"), table(f'routes = ["/h/<{x}>"]'), f"/h/<{x}>", "") for x in NAMES],
    "producer": [(keys(**{x: 1}), table(f'filter.producer = "{x}"'), "/k", f'"{x}"') for x in NAMES],
}  # fmt: skip


def is_kept_or_refused(cluster, node, path, producer):
    if cluster.engines[node].ledger.route_id(path) is None:
        return True
    result, ledger = post(cluster, node, path), cluster.ledger
    current = FilterText.of(ledger.consumers[ledger.consumer_id("shop")].definition)
    filters = current, *ledger.revisions.rollouts.open_filters("shop")
    passes = any(not each.only or producer in each.only for each in filters)
    return result is RouteNotReplicatedError or (result is True and passes)


def first_loss(kind, seed):
    """Return the steps up to a lost message, if there is one."""
    rng, versions, steps = random.Random(seed), VERSIONS[kind], []
    cluster, loaded = commanded(BASE + versions[0][0], versions[0][1]), dict.fromkeys("abc", 0)
    for _ in range(12):
        number, has_table = rng.choice((0, 0, 1, 1, 2)), rng.random() < 0.65
        text = BASE + versions[number][0] + versions[number][1] * has_table
        for node in rng.sample("abc", rng.choice((1, 2, 3, 3))):
            load = rng.choice((RELOAD, RELOAD, RELOAD, RESTART, replace_disk))
            if load is RELOAD and is_refused(cluster, text, node):
                continue
            steps.append((node, load.__name__, NAMES[number], has_table))
            load(cluster, node, text).run(1 if load is RELOAD else 5)
            loaded[node] = number
            for name, each in loaded.items():
                if not is_kept_or_refused(cluster, name, *versions[each][2:]):
                    return [*steps, name]
    return None


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("kind", VERSIONS)
def test_no_order_of_files_loses_a_message(kind, seed):
    assert first_loss(kind, seed) is None
