"""A transform does not silently omit a path variable that was renamed together with its route."""

from __future__ import annotations

import json

import pytest

from crowd.delivery.message_reader import ParsedMessageCache
from crowd.delivery.renamed_variables import TransformVariables, renamed_variable_notes
from crowd.model.command import ReplayDeadLetters
from crowd.model.errors import MalformedMessageError
from tests.unit.delivery.test_filters import Stage, add_route, stored
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import roll_out, shop, start

OLD, NEW = "/shops/<shop>", "/stores/<store>"
BERLIN = stored(b'{"id": 1}', b"/shops/berlin")


def file(paths, variable, routes=()):
    return shop(paths, routes) + f'transform = {{ id = "json:/id", shop = "path:{variable}" }}\n'


def is_kept(cluster):
    ledger = cluster.ledger
    variables = TransformVariables(ledger.consumers[ledger.consumer_id("shop")].settings, ledger)
    try:
        variables.require_in(ParsedMessageCache(ledger).decode(1, BERLIN))
    except MalformedMessageError:
        return True
    return False


@pytest.mark.parametrize("routes", [[], [NEW]])
def test_message_is_kept_during_and_after_the_rollout(routes):
    cluster = start(file([OLD], "shop"))
    assert not is_kept(cluster)
    for name in "abc":
        assert is_kept(roll_out(cluster, file([NEW], "store", routes), name))


@pytest.mark.parametrize("routes", [[], [NEW], [OLD, NEW]])
def test_variable_of_another_current_route_is_omitted(routes):
    assert not is_kept(
        roll_out(start(file([OLD, NEW], "store")), file([OLD, NEW], "store", routes), "a")
    )


def test_dead_letter_gets_its_value_by_the_remedy_in_its_error():
    stage = Stage(parse(shop(["/a"], [])).consumers[1])
    stage.node.dispatcher.stop_delivering()
    stage.cluster.accept(BERLIN, route=add_route(stage, OLD))
    add_route(stage, NEW, parse(file([NEW], "store", [NEW])).consumers[1])
    stage.node = stage.lead()
    stage.node.pass_s(5)
    assert "the variable's new name" in stage.ledger.dead_letters[1].detail
    add_route(stage, "/shops/<store>")
    stage.cluster.append(ReplayDeadLetters(1, (1,)))
    stage.node.pass_s(5)
    assert [json.loads(x.body) for _, x, _ in stage.node.attempts] == [{"id": 1, "shop": "berlin"}]


@pytest.mark.parametrize(("paths", "count"), [([NEW], 1), ([NEW, "/shops/<store>"], 0)])
def test_check_predicts_the_dead_letters(paths, count):
    assert len(list(renamed_variable_notes([OLD], parse(file(paths, "store"))))) == count
