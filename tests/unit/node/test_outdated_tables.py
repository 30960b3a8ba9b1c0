"""No way of applying an outdated table restores a value that can lose messages."""

from __future__ import annotations

import pytest

from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE
from crowd.model.errors import CrowdError
from crowd.node.config_edits import consumers_in_force
from tests.unit.cli.test_apply_plan import UNCHANGED_ORDER, plan
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_revisions import BOTH, roll_out, start

SKIPPING = BOTH + 'when_full = "skip"\n'
KAFKA = BOTH.replace("http://shop", "kafka://shop:9092")
EDITS = {
    "url": (BOTH, BOTH.replace("//shop", "//moved")),
    "path": (BOTH, BOTH + 'path = "/v2"\n'),
    "filter": (BOTH + 'filter."header:X" = 1\n', BOTH),
    "retention": (BOTH + 'dead_letter.max_age = "5 s"\n', BOTH),
    "backlog": (SKIPPING + "backlog_messages = 1000\n", SKIPPING),
    "success": (BOTH + "on_status.success = [409]\n", BOTH),
    "topic": (KAFKA + 'kafka.topic = "old"\n', KAFKA + 'kafka.topic = "new"\n'),
}
each_edit = pytest.mark.parametrize(("old", "new"), EDITS.values(), ids=EDITS)
each_format = pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])
SLOWER = "concurrency = 3\n"


def is_in_force(cluster, text):
    return consumers_in_force(cluster.ledger)["shop"] in parse(text).consumers


@each_edit
@each_format
def test_edit_waits_for_another_node(old, new, log_format):
    cluster = roll_out(start(old, first_format=log_format), new, "ab")
    assert is_in_force(roll_out(cluster, old + SLOWER, "c"), new)
    assert is_in_force(roll_out(cluster, old + SLOWER, "a"), old + SLOWER)


@each_edit
@each_format
def test_rollback_of_an_earlier_edit_waits_for_another_node(old, new, log_format):
    cluster = roll_out(start(old, first_format=log_format), old + SLOWER)
    roll_out(cluster, new + SLOWER, "ab")
    assert is_in_force(roll_out(cluster, old, "c"), new + SLOWER)
    assert is_in_force(roll_out(cluster, old, "a"), old)


@each_edit
@pytest.mark.parametrize("later", ["nothing", "command", "edit"])
def test_command_needs_force(old, new, later):
    cluster = roll_out(start(old), new, "ab")
    if later == "command":
        cluster.apply(new + SLOWER)
    elif later == "edit":
        roll_out(cluster, new + SLOWER, "a")
    with pytest.raises(CrowdError, match="may be outdated"):
        plan(cluster, old)


def test_command_that_only_changes_the_pace_needs_no_force():
    faster = BOTH + 'concurrency = 50\nretry.max_interval = "9 s"\nbacklog_messages = 1000\n'
    assert plan(roll_out(start(BOTH), faster, "ab"), BOTH) == UNCHANGED_ORDER


def test_value_that_was_never_in_force_does_not_replace_a_later_one():
    withheld, later = (BOTH + f'dead_letter.max_age = "{days} d"\n' for days in (33, 36))
    cluster = roll_out(start(BOTH), EDITS["url"][1], "ab")
    roll_out(roll_out(cluster, withheld, "c"), later, "ab")
    assert is_in_force(roll_out(cluster, withheld + SLOWER, "c"), later)


def test_edit_of_one_header_does_not_remove_another():
    missed = BOTH + 'headers.X-Tenant = "eu"\n'
    cluster = roll_out(start(BOTH), missed, "ab")
    assert is_in_force(roll_out(cluster, BOTH + 'headers.X-Debug = "1"\n', "c"), missed)


def test_repeated_edits_do_not_remove_a_missed_rate():
    missed = BOTH + 'rate = "5/s"\n'
    cluster = roll_out(start(BOTH), missed, "ab")
    for edit in ("concurrency = 2\n", SLOWER):
        assert is_in_force(roll_out(cluster, BOTH + edit, "c"), missed)
    assert is_in_force(roll_out(cluster, missed + SLOWER, "c"), missed + SLOWER)
