"""A reload says when it returns a consumer to an earlier table."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.node.rollback_warnings import rollback_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_commands_and_files import RESTRICTIONS
from tests.unit.node.test_conflicts import NARROW, WIDE
from tests.unit.node.test_outdated_tables import SLOWER, is_in_force
from tests.unit.node.test_revisions import roll_out, start

HISTORIES = {
    "edit": roll_out,
    "command that one node copied": lambda cluster, new: roll_out(cluster.apply(new), new, "a"),
    "command that all copied": lambda cluster, new: roll_out(cluster.apply(new), new),
    "command and a later edit": lambda cluster, new: roll_out(
        roll_out(cluster.apply(new), new), new + SLOWER
    ),
}


def warnings(cluster, text):
    own = cluster.proposers["a"]
    file = replace(parse(text), node=own.configuration.node)
    return list(rollback_warnings(file, cluster.ledger, own._record.files))


@pytest.mark.parametrize(("old", "new"), RESTRICTIONS.values(), ids=RESTRICTIONS)
@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
def test_return_to_an_earlier_table_is_announced_once(old, new, history):
    cluster = history(start(old), new)
    (warning,) = warnings(cluster, old)
    assert "returns to its table of revision 1" in warning
    assert is_in_force(roll_out(cluster, old, "a"), old)
    assert not warnings(cluster, old)


@pytest.mark.parametrize(("old", "new"), RESTRICTIONS.values(), ids=RESTRICTIONS)
def test_earlier_table_with_another_pace_is_announced(old, new):
    (warning,) = warnings(roll_out(start(old), new), old + SLOWER)
    assert "revision 1" in warning


def test_rollback_that_also_undoes_a_command_that_no_file_has_is_announced():
    first, second = (WIDE.replace("//shop", f"//{x}") for x in ("a", "b"))
    cluster = roll_out(start(first), second).apply(second + SLOWER)
    (warning,) = warnings(cluster, first)
    assert "revision 1" in warning
    assert "repeat that `crowd consumer apply`" in warning
    assert is_in_force(roll_out(cluster, first, "a"), first)


def test_member_that_catches_up_after_a_command_gets_no_announcement():
    first, second, third = (WIDE.replace("//shop", f"//{x}") for x in ("a", "b", "c"))
    cluster = roll_out(start(first), second, "bc").apply(third)
    assert not warnings(cluster, second)
    assert is_in_force(roll_out(cluster, second, "a"), third)


def test_other_reloads_are_not_announced():
    assert not warnings(start(WIDE), NARROW)
    assert not warnings(start(WIDE).apply(NARROW), WIDE)  # which changes nothing
    assert not warnings(roll_out(start(WIDE), WIDE + SLOWER), WIDE)
    skipping = WIDE + 'when_full = "skip"\n'
    assert not warnings(start(skipping), skipping + SLOWER)


def test_return_of_a_removed_consumer_is_announced():
    with_old = WIDE + '\n[[consumer]]\nname = "old"\nurl = "http://old"\n'
    (warning,) = warnings(roll_out(start(with_old), WIDE).remove("old"), with_old)
    assert "undoes the later removal" in warning


def test_edit_of_an_outdated_copy_names_the_option_that_it_reverts():
    edited = NARROW + 'headers.X-A = "b"\n'
    (warning,) = warnings(roll_out(start(NARROW), WIDE), edited)
    assert "also returns filter to an earlier value" in warning
    assert not warnings(start(WIDE), edited)
