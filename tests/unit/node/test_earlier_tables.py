"""An earlier table needs a command where nothing shows that it is a rollback."""

from __future__ import annotations

import pytest

from crowd.model.command import FORMAT, REVISIONS_SINCE
from tests.unit.node.test_conflicts import WIDE, refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import SLOWER, is_in_force
from tests.unit.node.test_restored_routes import rebuild
from tests.unit.node.test_revisions import RELOAD, RESTART, roll_out, start
from tests.unit.node.test_table_terms import is_ready

FIRST, SECOND, THIRD = (WIDE.replace("//shop", f"//{host}") for host in "abc")
each_copy = pytest.mark.parametrize("earlier", [FIRST, FIRST + SLOWER], ids=["same", "slower"])


@each_copy
def test_reload_does_not_undo_a_command_that_the_member_never_had(earlier):
    cluster = roll_out(start(FIRST), SECOND).apply(THIRD)
    assert "outside this file: url" in objection(cluster, earlier)
    assert not objection(cluster.apply(earlier), earlier)


@each_copy
def test_restarts_do_not_undo_it_either(earlier):
    cluster = roll_out(start(FIRST), SECOND).apply(THIRD)
    for name in "abc":
        assert not is_ready(cluster.restart(name, earlier).run(5), name)
    assert is_in_force(cluster, THIRD)
    assert all(is_ready(cluster.apply(earlier).sync(), name) for name in "abc")


def test_rollback_applies_if_the_command_only_set_the_pace():
    cluster = roll_out(start(FIRST), SECOND).apply(SECOND + SLOWER)
    assert not objection(cluster, FIRST)
    assert is_in_force(roll_out(cluster, FIRST, "a"), FIRST)


def test_new_value_still_replaces_a_command():
    assert not objection(start(FIRST).apply(SECOND), THIRD)


@each_copy
def test_survivor_with_an_earlier_table_changes_nothing_until_a_command(earlier):
    cluster = rebuild(roll_out(start(FIRST), SECOND), earlier, has_record=True).run(5)
    assert is_in_force(cluster, SECOND)
    assert not is_ready(cluster, "a")
    assert "revision 1" in str(*cluster.proposers["a"].objections())
    assert is_ready(cluster.apply(earlier).sync(), "a")


def test_survivor_recreates_no_removed_consumer():
    removed = '\n[[consumer]]\nname = "old"\nurl = "http://old"\n'
    cluster = roll_out(start(FIRST + removed), FIRST).remove("old")
    cluster = rebuild(cluster, FIRST + removed, has_record=True).run(5)
    assert cluster.ledger.consumer_id("old") is None
    assert "undoes the later removal" in str(*cluster.proposers["a"].objections())
    assert is_ready(cluster.reload("a", FIRST).run(5), "a")


@pytest.mark.parametrize("edited", [THIRD, SECOND + SLOWER], ids=["destination", "pace"])
def test_survivor_applies_a_new_table(edited):
    cluster = rebuild(roll_out(start(FIRST), SECOND), edited, has_record=True).sync()
    assert is_in_force(cluster, edited)


WITH_OLD = FIRST + '\n[[consumer]]\nname = "old"\nurl = "http://old"\n'


def without_old(**options):
    return roll_out(start(WITH_OLD, **options), FIRST).remove("old")


def test_restarts_recreate_a_removed_consumer_only_as_a_majority():
    cluster = without_old().restart("c", WITH_OLD).sync()
    assert cluster.ledger.consumer_id("old") is None
    assert refused(cluster, "c")
    assert is_ready(cluster, "c"), "the rolling restart must proceed"
    assert cluster.restart("b", WITH_OLD).sync().ledger.consumer_id("old")
    assert not refused(cluster.run(1), "c")


def test_current_file_ends_the_refusals_of_that_member():
    cluster = without_old().restart("c", WITH_OLD).sync()
    assert not refused(roll_out(cluster, FIRST, "c"), "c")
    assert cluster.ledger.consumer_id("old") is None


@pytest.mark.parametrize(
    ("log_format", "file"), [(REVISIONS_SINCE, WITH_OLD), (FORMAT, WITH_OLD + SLOWER)]
)
def test_start_that_the_ledger_would_apply_is_withheld(log_format, file):
    cluster = without_old(first_format=log_format).restart("c", file).run(5)
    assert cluster.ledger.consumer_id("old") is None
    assert not is_ready(cluster, "c")
    assert roll_out(cluster, file, "a").ledger.consumer_id("old")
    assert is_ready(cluster, "c")


def test_edit_of_the_pace_does_not_make_an_outdated_file_current():
    cluster = roll_out(start(FIRST), SECOND).restart("c", FIRST + SLOWER).run(5)
    assert is_in_force(cluster, SECOND)
    assert not is_ready(cluster, "c")
    assert is_ready(cluster.apply(FIRST + SLOWER).sync(), "c")


def test_single_node_rolls_back_by_any_restart():
    cluster = roll_out(start(FIRST, 1), SECOND, "a").restart("a", FIRST + SLOWER).sync()
    assert is_in_force(cluster, FIRST + SLOWER)


def missed_removal(**options):
    return roll_out(start(WITH_OLD, **options), FIRST, "ab").remove("old")


@pytest.mark.parametrize("load", [RELOAD, RESTART])
@pytest.mark.parametrize("edit", [SLOWER, 'headers.X-A = "b"\n'])
def test_member_that_missed_the_deletion_recreates_no_consumer_alone(edit, load):
    cluster = load(missed_removal(), "c", WITH_OLD + edit).run(5)
    assert cluster.ledger.consumer_id("old") is None
    assert refused(cluster, "c") or not is_ready(cluster, "c")
    assert roll_out(cluster, WITH_OLD + edit, "a").ledger.consumer_id("old")


def test_edit_of_the_pace_there_is_withheld_in_an_older_format():
    cluster = missed_removal(first_format=REVISIONS_SINCE).restart("c", WITH_OLD + SLOWER).run(5)
    assert cluster.ledger.consumer_id("old") is None


@pytest.mark.parametrize("load", [RELOAD, RESTART])
def test_edit_recreates_a_consumer_that_every_file_has_kept(load):
    cluster = start(WITH_OLD).remove("old")
    assert roll_out(cluster, WITH_OLD + SLOWER, "c", load).ledger.consumer_id("old")
