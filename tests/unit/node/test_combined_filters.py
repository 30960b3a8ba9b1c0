"""Two edits that are each safe do not leave a producer without a consumer."""

from __future__ import annotations

import pytest

from crowd.model.errors import ConfigurationError
from crowd.node.config_edits import consumers_in_force
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import RESTART, roll_out, start
from tests.unit.node.test_route_edits import keys, table

KEYS = keys(acme=1, globex=2)
BOTH, ACME = 'filter.producer = ["acme", "globex"]', 'filter.producer = "acme"'


def tables(one, two):
    return KEYS + table(one, "one") + table(two, "two")


def refusal(cluster, text):
    try:
        cluster.proposers["b"].require_no_objection(parse(text, "b"))
    except ConfigurationError as error:
        return str(error)
    return ""


FIRST_EDITS = {
    "file": lambda cluster: roll_out(cluster, tables(ACME, BOTH), "a"),
    "command": lambda cluster: cluster.apply(table(ACME, "one")),
    "void": lambda cluster: cluster.apply(f'[[consumer]]\nname = "one"\nurl = "void:"\n{BOTH}'),
    "removal": lambda cluster: cluster.remove("one"),
}


@pytest.mark.parametrize("first", FIRST_EDITS)
@pytest.mark.parametrize("second", [ACME, BOTH + '\nexclude.producer = "globex"'])
def test_edit_may_not_rely_on_a_table_that_is_not_in_force(first, second):
    cluster = start(tables(BOTH, BOTH))
    assert not refusal(cluster, tables(BOTH, second))
    found = refusal(FIRST_EDITS[first](cluster), tables(BOTH, second))
    assert '"globex" on /k' in found
    assert "crowd consumer show one" in found


def test_restart_with_the_second_edit_changes_no_filter():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    before = consumers_in_force(cluster.ledger)
    RESTART(cluster, "b", tables(BOTH, ACME)).run(5)
    assert cluster.proposers["b"].objections()
    assert consumers_in_force(cluster.ledger) == before
    roll_out(cluster, tables(ACME, BOTH), "b")
    assert not cluster.proposers["b"].objections()


@pytest.mark.parametrize(
    "text",
    [tables(ACME, ACME), tables(BOTH, BOTH + "\nconcurrency = 2"), KEYS + table(ACME, "two")],
    ids=["both edits", "another option", "no other table"],
)
def test_file_that_shows_the_result_is_accepted(text):
    assert not refusal(roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a"), text)


def test_producer_that_has_a_third_consumer_or_already_had_none_blocks_no_edit():
    cluster = roll_out(start(tables(BOTH, BOTH)), tables(ACME, BOTH), "a")
    assert not refusal(cluster.apply(table(BOTH, "three")), tables(BOTH, ACME))
    cluster = roll_out(start(tables(BOTH, ACME)), tables(ACME, ACME), "a")
    assert not refusal(cluster, tables(BOTH, ACME + "\nconcurrency = 2"))
