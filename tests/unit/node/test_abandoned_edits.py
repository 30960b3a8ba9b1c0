"""Rollback of a filter that only one member had, after that member has lost its disk."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.model.command import (
    FORMAT,
    PREVIOUS_FORMAT,
    REVISIONS_SINCE,
    RemoveMember,
    UpgradeLogFormat,
)
from crowd.node.config_edits import consumers_in_force
from crowd.node.config_warnings import overridden_table_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import FORMATS, NARROW, WIDE, keys, refused
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_revisions import (
    RESTART,
    UNSUBSCRIBED,
    numbers,
    replace_disk,
    roll_out,
    start,
)


def is_in_force(cluster, text):
    return consumers_in_force(cluster.ledger)["shop"] == parse(text).consumers[-1]


@FORMATS
def test_replacing_the_only_edited_member_rolls_back(log_format):
    cluster = start(WIDE, first_format=log_format)
    cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(REVISIONS_SINCE))
    roll_out(cluster.run(2), NARROW, "c")
    assert is_in_force(replace_disk(cluster, "c", WIDE).sync(), WIDE)
    assert numbers(cluster) == (3, [3, 3, 3])
    assert [refused(cluster, name) for name in cluster.names] == [[]] * 3


@pytest.mark.parametrize("name", "abc")
def test_replacing_the_only_edited_member_rolls_back_without_revisions(name):
    cluster = roll_out(start(WIDE, first_format=PREVIOUS_FORMAT), NARROW, name).run(15)
    assert is_in_force(replace_disk(cluster, name, WIDE).sync(), WIDE)
    assert [refused(cluster, each) for each in cluster.names] == [[]] * 3
    assert cluster.ledger.format == PREVIOUS_FORMAT


def test_new_disk_does_not_undo_another_filter_without_revisions():
    cluster = roll_out(start(WIDE, first_format=PREVIOUS_FORMAT), NARROW, "c").apply(keys(3))
    assert is_in_force(replace_disk(cluster, "c", WIDE).sync(), keys(3))


@pytest.mark.parametrize("applied", [NARROW, keys(3)])
def test_new_disk_does_not_undo_a_command(applied):
    cluster = roll_out(start(WIDE), NARROW, "c").apply(applied)
    assert is_in_force(replace_disk(cluster, "c", WIDE).sync(), applied)


def test_reload_before_a_new_disk_joins_does_not_undo_a_command():
    second, commanded = (UNSUBSCRIBED.replace("//shop", f"//{x}") for x in ("second", "third"))
    cluster = start(UNSUBSCRIBED)
    cluster.crash("c")
    roll_out(cluster, second, "ab").apply(commanded).apply(UNSUBSCRIBED)
    roll_out(cluster, UNSUBSCRIBED, "a", RESTART)
    roll_out(cluster, commanded, "a")
    cluster.wipe("c")
    cluster.start("c").reload("c", second).run(20)
    assert is_in_force(cluster, commanded)


@FORMATS
def test_new_disk_does_not_narrow_a_filter(log_format):
    cluster = roll_out(start(NARROW, first_format=log_format), WIDE, "c")
    assert is_in_force(replace_disk(cluster, "c", NARROW).sync(), WIDE)


@FORMATS
@pytest.mark.parametrize("names", ["bc", "abc"])
def test_old_images_do_not_undo_an_edit_that_several_members_had(log_format, names):
    cluster = roll_out(start(WIDE, first_format=log_format), NARROW, names)
    for name in names:
        assert is_in_force(replace_disk(cluster.run(15), name, WIDE).sync(), NARROW)


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_successor_of_the_only_edited_member_rolls_back_unless_a_command_confirmed(is_confirmed):
    cluster = start(WIDE)
    lost, leader = cluster.followers[0], cluster.leader
    roll_out(cluster, NARROW, [lost])
    if is_confirmed:
        cluster.apply(NARROW)
    replace_disk(cluster.remove_member(lost, leader).run(2), lost, WIDE).add_member(lost, leader)
    assert is_in_force(cluster.run(5).sync(), NARROW if is_confirmed else WIDE)
    assert [refused(cluster, name) for name in cluster.names] == [[]] * 3


@pytest.mark.parametrize("removed_count", [1, 2])
@pytest.mark.parametrize(
    ("old", "edit", "is_confirmed", "expected"),
    [(WIDE, NARROW, False, WIDE), (WIDE, NARROW, True, NARROW), (NARROW, WIDE, False, WIDE)],
    ids=["narrower", "confirmed by a command", "wider"],
)
def test_removing_the_edited_members_rolls_back_a_narrower_filter(
    removed_count, old, edit, is_confirmed, expected
):
    cluster = start(old)
    leader, edited = cluster.leader, cluster.followers[:removed_count]
    roll_out(cluster, edit, edited)
    if is_confirmed:
        cluster.apply(edit)
    for name in edited:
        assert is_in_force(cluster, edit)
        cluster.remove_member(name, leader).run(3)
    assert is_in_force(cluster, expected)
    assert refused(cluster, leader) == []
    number = cluster.ledger.revisions.last_number
    assert cluster.run(10).ledger.revisions.last_number == number


def test_removing_the_edited_member_ends_the_refusals_of_its_successor():
    cluster = start(WIDE)
    leader, (edited, replaced) = cluster.leader, cluster.followers
    roll_out(cluster, NARROW, [edited]).remove_member(replaced, leader).run(2)
    replace_disk(cluster, replaced, WIDE).add_member(replaced, leader).run(5)
    assert refused(cluster, replaced)
    assert is_in_force(cluster.remove_member(edited, leader).run(3), WIDE)
    assert refused(cluster, replaced) == []


@pytest.mark.parametrize("loss", ["disk", "member", "none"])
def test_rollback_of_a_lost_members_edit_warns(loss):
    cluster = roll_out(start(WIDE), NARROW, "c")
    with capturedLogs() as events:
        if loss == "disk":
            replace_disk(cluster, "c", WIDE).sync()
        elif loss == "member":
            cluster.crash("c")
            cluster.run(5)._command(RemoveMember("c", cluster.ledger.last_membership_change_index))
        else:
            roll_out(cluster, WIDE, "c")
        cluster.run(3)
    assert is_in_force(cluster, WIDE)
    warnings = [each for each in map(formatEvent, events) if "no remaining member" in each]
    assert bool(warnings) == (loss != "none")


OLD = '[[route]]\npath = "/a"\n[[route]]\npath = "/b"\n[[consumer]]\nname = "shop"\n'
AT_SHOP, CANARY = 'url = "http://shop"\n', 'filter."json:/k" = "x"\n'
COMMANDS = {
    "void": ('url = "void:"\n', AT_SHOP),
    "url": ('url = "http://old"\n', AT_SHOP),
    "new route": (AT_SHOP + 'routes = ["/a"]\n', AT_SHOP),
    "taken route": (AT_SHOP, AT_SHOP + 'routes = ["/a"]\n'),
    "lifted exclusion": (AT_SHOP + 'exclude."json:/t" = "hr"\n', AT_SHOP),
    "new exclusion": (AT_SHOP, AT_SHOP + 'exclude."json:/t" = "hr"\n'),
}


def lose(cluster, loss, text):
    if loss == "disk":
        return replace_disk(cluster, "c", text).run(5)
    cluster.crash("c")
    cluster.run(5)._command(RemoveMember("c", cluster.ledger.last_membership_change_index))
    return cluster.run(5)


def with_canary(command, log_format=FORMAT):
    old, corrected = (OLD + each for each in COMMANDS[command])
    cluster = start(old, first_format=log_format).apply(corrected)
    roll_out(roll_out(cluster, corrected, "c"), corrected + CANARY, "c")
    assert is_in_force(cluster, corrected + CANARY)
    return cluster, old, corrected


@pytest.mark.parametrize("loss", ["disk", "member"])
@pytest.mark.parametrize(
    ("command", "log_format"),
    [(x, FORMAT) for x in COMMANDS] + [(x, REVISIONS_SINCE) for x in COMMANDS],
)
def test_loss_of_a_canary_undoes_no_earlier_command(command, log_format, loss):
    cluster, old, corrected = with_canary(command, log_format)
    assert is_in_force(lose(cluster, loss, old), corrected + CANARY)
    is_withheld = loss == "disk" and log_format < FORMAT
    assert not is_withheld or "lost member" in str(*cluster.proposers["c"].objections())
    assert "/a" in refused(cluster, "c" if is_withheld else "a")
    assert is_in_force(cluster.apply(corrected).run(3), corrected)
    unreceived = ["/b"] if command == "taken route" else []
    assert refused(cluster, "a") == refused(cluster, "b") == unreceived
    assert loss == "member" or refused(roll_out(cluster, corrected, "c"), "c") == []


def test_warning_does_not_advise_applying_the_outdated_table():
    cluster, old, _ = with_canary("void")
    (warning,) = overridden_table_warnings(parse(old), lose(cluster, "member", old).ledger)
    assert "lost member" in warning.why
    assert "take the table from `crowd consumer show shop`" in warning.do


@pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
def test_later_edit_of_a_route_does_not_complete_that_rollback(log_format):
    cluster, old, corrected = with_canary("url", log_format)
    RESTART(lose(cluster, "member", old), "a", '[[route]]\npath = "/c"\n' + old)
    assert is_in_force(cluster.run(5), corrected + CANARY)


@pytest.mark.parametrize("loss", ["disk", "member", "none"])
@pytest.mark.parametrize("command", COMMANDS)
def test_unrelated_edit_undoes_no_command_that_one_file_has_copied(command, loss):
    old, corrected = (OLD + each for each in COMMANDS[command])
    cluster = roll_out(start(old).apply(corrected), corrected, "c")
    cluster = cluster if loss == "none" else lose(cluster, loss, old)
    assert "would also undo" in objection(cluster, old + "concurrency = 7")
    assert not objection(cluster, corrected + "concurrency = 7")


@pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
@pytest.mark.parametrize("is_repaired", [False, True])
def test_unrelated_edit_undoes_no_command_after_the_loss_of_a_canary(is_repaired, log_format):
    cluster, old, corrected = with_canary("new exclusion", log_format)
    lose(cluster, "member", old)
    if is_repaired:
        cluster.apply(corrected)
    assert "would also undo" in objection(cluster, old + "concurrency = 7")


def test_new_table_undoes_no_command_that_a_lost_member_had_copied():
    routes, (old, corrected) = OLD.partition("[[consumer]]")[0], COMMANDS["new exclusion"]
    cluster = roll_out(start(routes).apply(OLD + corrected), OLD + corrected, "c")
    assert "would also undo" in objection(lose(cluster, "member", routes), OLD + old)


@pytest.mark.parametrize("loss", ["disk", "member"])
def test_other_consumers_filter_is_still_undone(loss):
    old, corrected = (OLD + each for each in COMMANDS["url"])
    other = '[[consumer]]\nname = "other"\nurl = "http://other"\n'
    cluster = start(old + other).apply(corrected)
    lose(roll_out(cluster, corrected + CANARY + other + CANARY, "c"), loss, old + other)
    expected = parse(corrected + CANARY + other).consumers
    assert {*consumers_in_force(cluster.ledger).values()} == {*expected}


def test_checkpoint_keeps_the_history_of_commands():
    old, corrected = (OLD + each for each in COMMANDS["url"])
    revisions = restored(roll_out(start(old).apply(corrected), corrected, "c").ledger).revisions
    assert revisions.is_replaced_by_command(parse(old).consumers[0])
    assert revisions.is_from_command(parse(corrected).consumers[0])


def test_table_that_is_in_force_again_can_undo_a_lost_filter():
    cluster = start(WIDE).apply(keys(3)).apply(WIDE)
    assert is_in_force(lose(roll_out(cluster, NARROW, "c"), "member", WIDE), WIDE)


@pytest.mark.parametrize("loss", ["disk", "member"])
@pytest.mark.parametrize(("old", "is_undone"), [("void", False), ("url", True)])
def test_lost_members_own_edit_is_undone_unless_that_discards_messages(old, is_undone, loss):
    old, edit = OLD + COMMANDS[old][0], OLD + AT_SHOP + CANARY
    assert is_in_force(lose(roll_out(start(old), edit, "c"), loss, old), old if is_undone else edit)


def test_loss_of_a_canary_undoes_no_earlier_command_without_revisions():
    cluster, old, corrected = with_canary("url", PREVIOUS_FORMAT)
    assert is_in_force(lose(cluster.run(15), "disk", old), corrected + CANARY)
