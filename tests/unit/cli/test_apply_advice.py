"""`crowd consumer apply` never advises sending a new consumer what a removed one had."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest

from crowd.admin.ops.consumers import ConsumerAdmin
from crowd.admin.ops.proposals import OperatorCommandProposer
from crowd.cli.consumer_apply import catch_up_advice
from crowd.ledger.removal_gaps import gap_of
from tests.unit.node.test_revisions import post, start, submit
from tests.unit.node.test_route_edits import route, table


def advice(cluster, name, **options):
    commands = OperatorCommandProposer(cluster.engines[cluster.leader], lambda: 0, random.Random(1))
    definition = {"name": name, "url": "http://new", **options}
    response = ConsumerAdmin(commands, "a", list, list).propose_definition(definition)
    return catch_up_advice(name, Path("new.toml"), json.loads(json.dumps(response)))


def after_removal(tables):
    cluster = start(route("/a") + tables)
    post(cluster, "a", "/a")
    return cluster.run(2).remove("shop")


def test_first_consumer_is_advised_to_start_at_the_earliest_message():
    cluster = start(route("/a"))
    submit(cluster, "a", "/a")
    assert 'from = "earliest"' in advice(cluster.run(1), "new")


@pytest.mark.parametrize("name", ["shop", "new"])
def test_after_a_removal_the_advice_is_a_replay_of_later_messages(name):
    cluster = after_removal(table())
    text = advice(cluster, name)
    assert f"`crowd replay {name} --since {gap_of('shop', cluster.ledger).since}`" in text
    assert "earliest" not in text
    assert ("also dropped 1 pending message" in text) == (name == "shop")


@pytest.mark.parametrize(("name", "has_gap"), [("shop", True), ("new", False)])
def test_only_a_recreated_consumer_has_a_gap_on_a_route_with_another_consumer(name, has_gap):
    assert bool(advice(after_removal(table() + table(name="audit")), name)) == has_gap


def test_recreated_consumer_with_a_start_position_gets_no_advice():
    assert not advice(after_removal(table()), "shop", **{"from": "earliest"})
