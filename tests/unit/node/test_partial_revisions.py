"""A file that moves messages between consumers drops none if only one of its tables applies."""

from __future__ import annotations

import pytest

from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE
from tests.unit.cli.test_apply_plan import divided, filtered
from tests.unit.node.test_filter_rollouts import filter_of, promised
from tests.unit.node.test_outdated_tables import is_in_force
from tests.unit.node.test_revisions import RELOAD, RESTART, roll_out, start

BEFORE, MOVED = filtered([1], [2, 3]), filtered([1, 2], [3])


def relocated(text):
    return text.replace("//audit", "//new-audit")


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_complete_move_makes_no_dead_letters(load):
    cluster = roll_out(start(BEFORE), MOVED, "a", load)
    assert is_in_force(cluster, MOVED)
    assert promised(cluster) == []


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize("outdated", "abc")  # one of them leads
def test_move_on_an_outdated_node_keeps_the_old_filter(outdated, load, log_format):
    others = "abc".replace(outdated, "")
    cluster = roll_out(start(BEFORE, first_format=log_format), relocated(BEFORE), others)
    assert promised(roll_out(cluster, MOVED, outdated, load)) == [filter_of(BEFORE)]
    assert promised(roll_out(cluster, MOVED, others, load)) == []


def test_move_to_an_earlier_version_keeps_the_old_filter():
    cluster = roll_out(start(MOVED), BEFORE)
    assert promised(roll_out(cluster, MOVED + 'path = "/v2"', "a", RESTART)) == [filter_of(BEFORE)]


def test_move_to_a_consumer_that_lacks_the_route_keeps_the_old_filter():
    before = divided(["/a"], ["/b"])
    cluster = roll_out(start(before), relocated(before), "ab")
    moved = divided(["/a", "/b"], ["/b"]) + 'filter."header:X" = 1'
    assert promised(roll_out(cluster, moved, "c")) == [filter_of(before)]


def test_move_to_a_removed_consumer_is_withheld():
    cluster = start(filtered([1, 2], [2, 3])).remove("audit").reload("a", MOVED).run(3)
    assert "without a consumer" in str(cluster.proposers["a"].objections())
    assert not cluster.is_applied("a")


def test_unapplied_table_for_another_route_makes_no_dead_letters():
    before = divided(["/a"], ["/b"])
    cluster = start(before).remove("audit")
    assert promised(roll_out(cluster, before + 'filter."header:X" = 1', "a")) == []


def test_move_that_another_edit_overtakes_keeps_the_old_filter():
    cluster = start(BEFORE)
    first, second = cluster.followers
    cluster.reload(first, relocated(BEFORE)).reload(second, MOVED).sync()
    assert promised(cluster) == [filter_of(BEFORE)]


def test_node_removes_the_mark_without_ending_the_rollout():
    cluster = roll_out(roll_out(start(BEFORE), relocated(BEFORE), "ab"), MOVED, "c").run(2)
    assert len(set(cluster.ledger.revisions.routes_digests().values())) == 1
    assert promised(cluster) == [filter_of(BEFORE)]
    assert not cluster.ledger.served_routes("c")
