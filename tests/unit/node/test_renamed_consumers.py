"""A consumer's new name in a file neither reorders the messages at its destination nor loses them."""

from __future__ import annotations

import pytest

from crowd.delivery.replaced_consumers import reason_to_delay_start
from crowd.model.command import MarkMessagesDelivered, PauseOrResumeConsumer
from crowd.node.config_edits import digest_tables
from crowd.node.consumer_warnings import ConsumerWarningTracker, renamed_consumer_notes
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_discarded_backlogs import deliver, with_backlog
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import roll_out, start

ROUTE, ORDERED = '[[route]]\npath = "/a"\n', 'order = "json:/k"'
OLD, RENAMED = (ROUTE + crm(ORDERED, name=each) for each in ("shop", "store"))


FILTER = 'exclude."header:X-Test" = "1"'
TWO_ROUTES = ROUTE + '[[route]]\npath = "/b"\n'


def delay(cluster):
    return reason_to_delay_start(cluster.ledger.consumers[2], cluster.ledger)


def ordered(name, *lines):
    return crm("\n".join((ORDERED, *lines)), name=name)


@each_format
def test_new_name_waits_for_the_backlog(log_format):
    cluster = with_backlog(start(OLD, first_format=log_format)).reload("a", RENAMED).sync()
    assert "waiting to replace shop" in delay(cluster)
    assert delay(roll_out(cluster, RENAMED))
    assert not delay(deliver(cluster))


@pytest.mark.parametrize(
    ("old", "new", "waits"),
    [
        (OLD, ROUTE + ordered("store", FILTER), True),
        (ROUTE + ordered("shop", 'routes = ["/a"]'), RENAMED.replace('"/a"', '"/b"'), True),
        (
            TWO_ROUTES + ordered("shop", 'routes = ["/a"]'),
            TWO_ROUTES + ordered("store", 'routes = ["/b"]'),
            False,
        ),
        (OLD, OLD + ordered("store"), False),
    ],
    ids=["other filter", "renamed route", "other route", "both tables"],
)
def test_files_show_whether_a_consumer_replaces_another(old, new, waits):
    assert bool(delay(roll_out(with_backlog(start(old)), new))) == waits


def test_check_announces_the_delay():
    def notes(text):
        return list(renamed_consumer_notes(digest_tables(parse(OLD)), parse(text)))

    assert "does not start while" in notes(RENAMED)[0]
    assert not notes(OLD + ordered("store"))


def advice(cluster, text, directory):
    tracker = ConsumerWarningTracker(str(directory), cluster.ledger)
    return tracker.current_warnings(parse(text))[0].do


@pytest.mark.parametrize(
    ("more", "is_delivered", "is_safe"),
    [
        ("", True, True),
        ("concurrency = 2", True, True),
        ("", False, False),
        ('when_full = "skip"', True, False),
        ('transform = { id = "json:/id" }', True, False),
        ('forward_headers = ["A"]', True, False),
    ],
)
def test_status_says_whether_the_old_names_backlog_can_be_dropped(
    more, is_delivered, is_safe, tmp_path
):
    cluster = with_backlog(start(ROUTE + crm(name="shop")))
    if is_delivered:
        deliver(cluster)
    renamed = ROUTE + crm(more, name="store")
    text = advice(with_backlog(roll_out(cluster, renamed)), renamed, tmp_path)
    assert ("--backlog drop" in text, "may lack" in text) == (is_safe, not is_safe)


def test_ordered_backlog_is_dropped_only_while_the_new_name_is_paused_behind_it(tmp_path):
    cluster = with_backlog(with_backlog(roll_out(start(OLD), RENAMED)))
    for command, is_safe in (
        (MarkMessagesDelivered(2, ((1, 1),)), False),
        (PauseOrResumeConsumer(2, "pause"), False),
        (MarkMessagesDelivered(1, ((1, 1),)), True),
        (PauseOrResumeConsumer(2, "resume"), False),
    ):
        text = advice(cluster._command(command), RENAMED, tmp_path)
        assert ("--backlog drop" in text, "pause store" in text) == (is_safe, not is_safe)
