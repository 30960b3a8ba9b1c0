"""An edit undoes no command by accident, and a command blocks no later rollout."""

from __future__ import annotations

import pytest

from crowd.model.command import REVISIONS_SINCE, ProposeRevision
from crowd.node.config_edits import consumers_in_force
from crowd.node.config_record import FILES_MAX
from tests.unit.cli.test_apply_plan import filtered
from tests.unit.node.test_bypassed_consumers import is_refused
from tests.unit.node.test_conflicts import NARROW, WIDE, refused
from tests.unit.node.test_filter_rollouts import promised
from tests.unit.node.test_outdated_tables import EDITS, SLOWER, each_format, is_in_force
from tests.unit.node.test_revisions import (
    BOTH,
    RELOAD,
    RESTART,
    UNSUBSCRIBED,
    replace_disk,
    roll_out,
    shop,
    start,
)
from tests.unit.node.test_table_terms import is_ready

each_load = pytest.mark.parametrize("load", [RELOAD, RESTART])
COMMANDS = {**EDITS, "routes": (UNSUBSCRIBED, BOTH)}
RESTRICTIONS = {
    "filter": (WIDE, NARROW),
    "exclude": (BOTH, BOTH + 'exclude."json:/a" = 1\n'),
    "routes": (BOTH, UNSUBSCRIBED),
}
MOVED = EDITS["url"][1]
LONGER = 'dead_letter.max_age = "90 d"\n'


@each_load
@each_format
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize(("old", "new"), COMMANDS.values(), ids=COMMANDS)
def test_edit_of_another_option_does_not_undo_a_command(old, new, size, log_format, load):
    cluster = start(old, size, first_format=log_format).apply(new)
    for edit in ("concurrency = 2\n", SLOWER):
        assert is_refused(cluster, old + edit)
        assert is_in_force(load(cluster, "a", old + edit).run(5), new)
    assert not is_ready(cluster, "a")
    # For a consumer that skips messages, the withheld pace is a promise too.
    assert bool(refused(cluster, "a")) == ("skip" in new and log_format == REVISIONS_SINCE)
    merged = new + "concurrency = 4\n"
    assert is_in_force(roll_out(cluster, merged, cluster.names, load), merged)


@each_load
@each_format
@pytest.mark.parametrize(
    ("command", "edit"),
    [
        pytest.param(MOVED, BOTH.replace("//shop", "//third"), id="the same option"),
        pytest.param(MOVED, MOVED + 'path = "/v2"\n', id="the command's value is copied"),
        pytest.param(BOTH + SLOWER, MOVED, id="the command set the pace"),
        pytest.param(UNSUBSCRIBED, shop(["/a", "/b"], []), id="the routes are widened"),
    ],
)
def test_other_edits_override_a_command(command, edit, log_format, load):
    cluster = start(BOTH, first_format=log_format).apply(command)
    assert is_in_force(roll_out(cluster, edit, "a", load), edit)


@each_format
@pytest.mark.parametrize("is_discarded", [False, True])
@pytest.mark.parametrize(("old", "new"), RESTRICTIONS.values(), ids=RESTRICTIONS)
def test_edit_of_another_option_does_not_end_a_restriction(old, new, is_discarded, log_format):
    cluster = start(old, first_format=log_format).apply(new)
    assert is_refused(cluster, old + SLOWER)
    assert is_in_force(cluster.restart("a", old + SLOWER).run(5), new)
    assert not is_ready(cluster, "a")
    last = (old if is_discarded else new) + SLOWER
    assert is_in_force(roll_out(cluster.apply(last) if is_discarded else cluster, last), last)
    assert not any(refused(cluster, name) for name in "abc")


@each_format
def test_edit_of_another_table_applies_beside_a_command(log_format):
    cluster = start(BOTH, first_format=log_format).apply(MOVED)
    roll_out(cluster, BOTH.replace("//audit", "//books")).run(2)
    assert is_in_force(cluster, MOVED)
    assert "books" in consumers_in_force(cluster.ledger)["audit"].url


@each_format
@pytest.mark.parametrize(
    "file",
    [lambda x: shop(["/a", "/b", "/c"], x), lambda x: filtered([1], x)],
    ids=["routes", "filter"],
)
def test_added_item_does_not_replace_that_of_a_command(file, log_format):
    cluster = start(file(["/a"]), first_format=log_format).apply(file(["/a", "/b"]))
    assert is_refused(cluster, file(["/a", "/c"]))
    assert is_in_force(roll_out(cluster, file(["/a", "/b", "/c"])), file(["/a", "/b", "/c"]))


def test_edit_does_not_undo_a_command_if_the_record_lacks_the_logged_file():
    cluster = start(BOTH).apply(MOVED)
    cluster.reload("a", BOTH.replace("//shop", "//third"))
    for number in range(1, FILES_MAX):
        cluster.reload("a", f"{BOTH}concurrency = {number}")
    assert is_in_force(cluster.run(5), MOVED)


def rolled_back(old, new):
    return roll_out(start(old), new, "a").apply(old)


def test_edit_on_the_first_node_does_not_undo_a_rollback_by_command():
    assert is_refused(rolled_back(WIDE, NARROW), NARROW + SLOWER)


@pytest.mark.parametrize(("old", "new"), [(NARROW, WIDE), (UNSUBSCRIBED, BOTH), (BOTH, MOVED)])
def test_reload_repeats_an_edit_that_a_command_rolled_back(old, new):
    assert is_in_force(roll_out(rolled_back(old, new), new, "b"), new)


@pytest.mark.parametrize(
    ("old", "new", "load"),
    [(NARROW, WIDE, RESTART), (WIDE, NARROW, RELOAD), (BOTH, UNSUBSCRIBED, RELOAD)],
)
def test_restart_or_narrower_table_repeats_it_on_the_last_member(old, new, load):
    cluster = rolled_back(old, new)
    assert is_in_force(roll_out(cluster, new, "b", load), old)
    assert is_in_force(roll_out(cluster, new, "c", load), new)


@each_load
def test_end_of_a_rollout_does_not_undo_a_later_command(load):
    cluster = roll_out(start(BOTH), MOVED, "a").apply(MOVED + LONGER)
    assert is_in_force(roll_out(cluster, MOVED, "bc", load), MOVED + LONGER)


@each_load
def test_move_can_be_repeated_after_its_only_member_lost_its_disk(load):
    old, new = filtered([1], [2, 3]), filtered([1, 2], [3])
    cluster = replace_disk(roll_out(start(old), new, "a"), "a", old).sync().apply(old)
    roll_out(cluster, new, "abc", load).run(2)
    assert not any(cluster.warnings(name) or refused(cluster, name) for name in "abc")
    assert promised(cluster) == []


@each_format
def test_rollback_by_a_new_disk_keeps_the_longer_retention(log_format):
    cluster = roll_out(start(WIDE, first_format=log_format), NARROW + LONGER, "c").run(15)
    assert is_in_force(replace_disk(cluster, "c", WIDE).sync().run(2), WIDE + LONGER)
    assert not refused(cluster, "c")


def test_rollback_by_a_removal_keeps_the_longer_retention():
    cluster = start(WIDE)
    edited = cluster.followers[0]
    roll_out(cluster, NARROW + LONGER, [edited]).remove_member(edited, cluster.leader)
    assert is_in_force(cluster.run(3), WIDE + LONGER)


def test_rollback_by_a_reload_restores_the_retention():
    assert is_in_force(roll_out(roll_out(start(WIDE), NARROW + LONGER, "c"), WIDE, "c"), WIDE)


def reload_with_delay(cluster, name, text, meanwhile):
    """Reload a follower, whose first proposal reaches the leader only after `meanwhile`."""
    leader, held = cluster.engines[cluster.leader], []
    append = leader.append_forwarded_command

    def hold(peer, command, *more, **options):
        if peer == name and isinstance(command, ProposeRevision):
            held.append((peer, command, *more))
        else:
            append(peer, command, *more, **options)

    leader.append_forwarded_command = hold
    cluster.reload(name, text).run_until(lambda: held)
    meanwhile().run(1)
    leader.append_forwarded_command = append
    append(*held[0])
    return cluster.run(3)


def test_delayed_edit_does_not_undo_a_command_that_overtook_it():
    cluster = start(BOTH)
    name = cluster.followers[0]
    reload_with_delay(cluster, name, BOTH + SLOWER, lambda: cluster.apply(BOTH + LONGER))
    assert is_in_force(cluster, BOTH + LONGER)
    assert not is_ready(cluster, name)


def test_delayed_rollback_does_not_apply_after_losing_its_majority():
    cluster, newest = start(BOTH), BOTH + SLOWER + LONGER
    outdated, other = cluster.followers
    roll_out(roll_out(cluster, BOTH + SLOWER, [cluster.leader, outdated]), newest, [cluster.leader])
    reload_with_delay(cluster, outdated, BOTH, lambda: cluster.reload(other, newest))
    assert is_in_force(cluster.sync(), newest)
