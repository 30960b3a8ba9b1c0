"""A backup or survivor may lack the rollback of a command, so that command overrides no file."""

from __future__ import annotations

import pytest

from crowd.cli.restored_definitions import report_definitions
from crowd.model.command import FORMAT, PREVIOUS_FORMAT, REVISIONS_SINCE
from crowd.node.config_edits import consumers_in_force
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_restored_routes import SOURCES, rebuild
from tests.unit.node.test_revisions import BOTH, UNSUBSCRIBED, roll_out, start
from tests.unit.node.test_table_terms import is_ready

COMMANDS = {
    "filter": (BOTH + 'filter."json:/a" = 1\n', ["/a", "/b"]),
    "void": (BOTH.replace("http://shop", "void:"), ["/a", "/b"]),
    "url": (BOTH.replace("//shop", "//store"), ["/a", "/b"]),
    "route": (UNSUBSCRIBED, ["/b"]),
}
each_command = pytest.mark.parametrize(("command", "paths"), COMMANDS.values(), ids=COMMANDS)
each_format = pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE, FORMAT])


def refusals(cluster):
    return [list(refused(cluster, name)) for name in "abc"]


def receives_b(cluster):
    ledger = cluster.ledger
    return bool(
        ledger.consumers[ledger.consumer_id("shop")].route_mask >> ledger.route_id("/b") & 1
    )


@each_command
@each_format
@SOURCES
def test_file_that_a_command_overrode_is_refused(command, paths, log_format, has_record):
    cluster = start(BOTH, first_format=log_format).apply(command)
    assert refusals(cluster) == [[]] * 3
    cluster = rebuild(cluster, BOTH, has_record).sync()
    assert refusals(cluster) == [paths] * 3
    assert all(is_ready(cluster, name) for name in "abc")
    assert list(refused(cluster.restart("a").sync(), "a")) == paths
    assert refusals(cluster.apply(BOTH)) == [[]] * 3


@each_command
@each_format
def test_file_that_was_edited_after_the_backup_is_refused(command, paths, log_format):
    cluster, edited = (
        start(BOTH, first_format=log_format).apply(command),
        BOTH + "concurrency = 2\n",
    )
    cluster = rebuild(cluster, edited, has_record=False).sync()
    is_subscribed_again = (command, log_format) == (UNSUBSCRIBED, PREVIOUS_FORMAT)
    assert refusals(cluster) == [[] if is_subscribed_again else paths] * 3
    assert receives_b(cluster) or not is_subscribed_again


@each_command
@each_format
@SOURCES
@pytest.mark.parametrize("remedy", ["repeat", "copy"])
def test_command_can_be_confirmed(command, paths, log_format, has_record, remedy):
    cluster = rebuild(start(BOTH, first_format=log_format).apply(command), BOTH, has_record).sync()
    assert list(refused(cluster, "b")) == paths
    cluster = cluster.apply(command) if remedy == "repeat" else roll_out(cluster, command)
    if log_format == PREVIOUS_FORMAT and "filter" in command:  # only the files can confirm it
        cluster = roll_out(cluster, command)
    assert refusals(cluster) == [[]] * 3
    assert refused(cluster.restart("a").sync(), "a") == []
    assert receives_b(cluster) == (command != UNSUBSCRIBED)


@each_format
@SOURCES
@pytest.mark.parametrize("remedy", ["apply", "delete"])
def test_table_of_a_removed_consumer_is_refused(log_format, has_record, remedy):
    cluster = start(UNSUBSCRIBED, first_format=log_format).remove("shop")
    cluster = rebuild(cluster, UNSUBSCRIBED, has_record).sync()
    assert refusals(cluster) == [["/a"]] * 3
    without = UNSUBSCRIBED.rpartition("[[consumer]]")[0]
    cluster = cluster.apply(UNSUBSCRIBED) if remedy == "apply" else roll_out(cluster, without)
    assert refusals(cluster) == [[]] * 3


@each_format
@SOURCES
@pytest.mark.parametrize("command", [BOTH, BOTH + "concurrency = 2\n"], ids=["same", "pace"])
def test_harmless_command_affects_neither_the_format_nor_a_later_rollout(
    command, log_format, has_record
):
    cluster = start(BOTH, first_format=log_format).apply(command)
    assert rebuild(cluster, BOTH, has_record).ledger.format == log_format
    cluster = rebuild(start(BOTH).apply(command), BOTH, has_record).sync()
    assert refusals(cluster) == [[]] * 3
    assert refusals(roll_out(cluster, command + 'path = "/v2"\n', "a")) == [[]] * 3


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
def test_restore_says_that_it_raises_the_format(log_format):
    ledger = start(BOTH, first_format=log_format).apply(COMMANDS["void"][0]).ledger
    lines = []
    report_definitions(parse(BOTH), ledger, lines.append)
    assert any("has log format 6" in x for x in lines)


@each_command
@each_format
@SOURCES
@pytest.mark.parametrize("remedy", ["copy", "apply"])
def test_edit_before_the_start_does_not_undo_a_command(
    command, paths, log_format, has_record, remedy
):
    longer = 'dead_letter.max_age = "90 d"\n'
    cluster = start(BOTH, first_format=log_format).apply(command)
    commanded = consumers_in_force(cluster.ledger)["shop"]
    cluster = rebuild(cluster, BOTH, has_record, edited=BOTH + longer)
    assert consumers_in_force(cluster.ledger)["shop"] == commanded
    assert "would also undo a change" in str(cluster.proposers["a"].objections()[0])
    assert cluster.proposers["a"].holds_delivery()
    assert set(refused(cluster, "a")) >= set(paths)
    meant = (command if remedy == "copy" else BOTH) + longer
    cluster = roll_out(cluster if remedy == "copy" else cluster.apply(meant), meant).sync()
    assert consumers_in_force(cluster.ledger)["shop"] == parse(meant).consumers[-1]
    assert refusals(cluster) == [[]] * 3


def test_restore_says_that_it_pauses_a_void_without_a_table():
    ledger, lines = start(BOTH).apply(COMMANDS["void"][0]).ledger, []
    summary = report_definitions(parse(BOTH.rpartition("[[consumer]]")[0]), ledger, lines.append)
    assert summary["paused_consumers"] == ["shop"]
    assert any("`crowd consumer resume shop`" in x for x in lines)


@SOURCES
def test_withheld_edit_can_be_withdrawn_by_a_reload(has_record):
    command, paths = COMMANDS["url"]
    edited = BOTH + 'dead_letter.max_age = "90 d"\n'
    cluster = rebuild(start(BOTH).apply(command), BOTH, has_record, edited=edited)
    cluster.proposers["a"].require_no_objection(parse(BOTH, "a"))
    cluster.reload("a", BOTH).sync()
    assert not cluster.proposers["a"].holds_delivery()
    assert consumers_in_force(cluster.ledger)["shop"] == parse(command).consumers[-1]
    assert refusals(cluster) == [paths] * 3


@pytest.mark.parametrize("data_has_void", [False, True])
@pytest.mark.parametrize(
    ("log_format", "warning"),
    [(REVISIONS_SINCE, "shop discards its messages"), (FORMAT, "shop starts paused")],
)
def test_restore_judges_void_by_the_definition_in_force(data_has_void, log_format, warning):
    void, lines = COMMANDS["void"][0], []
    data, file = (void, BOTH) if data_has_void else (BOTH, void)
    report_definitions(parse(file), start(data, first_format=log_format).ledger, lines.append)
    assert any(warning in x for x in lines) == data_has_void
