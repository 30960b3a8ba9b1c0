"""A consumer's new name does not reorder the messages at its destination."""

from __future__ import annotations

import pytest

from crowd.model.command import CreateDeadLetters
from crowd.node.config_edits import digest_tables
from crowd.node.consumer_warnings import ConsumerWarningTracker
from crowd.node.renamed_consumers import renamed_consumer_notes
from tests.unit.delivery.test_old_messages import crm
from tests.unit.ledger.history import dead_letter_payload
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_discarded_backlogs import deliver, with_backlog
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import roll_out, start
from tests.unit.node.test_stale_filters import restore_warnings

ROUTE, ORDERED = '[[route]]\npath = "/a"\n', 'order = "json:/k"'
OLD, RENAMED = (ROUTE + crm(ORDERED, name=each) for each in ("shop", "store"))


@each_format
def test_rename_waits_for_the_backlog(log_format):
    cluster = with_backlog(start(OLD, first_format=log_format))
    assert "store would overtake the backlog of shop" in objection(cluster, RENAMED)
    assert restore_warnings(cluster, RENAMED)
    assert not cluster.restart("a", RENAMED).run(5).is_applied("a")
    assert deliver(cluster).run(3).is_applied("a")


def test_command_confirms_the_rename():
    assert not objection(with_backlog(start(OLD)).apply(RENAMED), RENAMED)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (ROUTE + crm(name="shop"), RENAMED),
        (OLD, ROUTE + crm(name="store")),
        (OLD, ROUTE + crm(ORDERED, "elsewhere", "store")),
        (OLD, OLD + crm(ORDERED, name="store")),
    ],
    ids=["was unordered", "is unordered", "other destination", "second consumer"],
)
def test_other_new_consumers_do_not_wait(old, new):
    assert not objection(with_backlog(start(old)), new)


def test_check_announces_the_refusal():
    def notes(text):
        return list(renamed_consumer_notes(digest_tables(parse(OLD)), parse(text)))

    assert "a node refuses this file" in notes(RENAMED)[0]
    assert not notes(OLD + crm(ORDERED, name="store"))


@pytest.mark.parametrize("action", ["block", "continue"])
def test_rename_waits_for_a_dead_letter_that_blocks_a_key(action):
    old, new = (f'{each}on_dead_letter = "{action}"\n' for each in (OLD, RENAMED))
    cluster = with_backlog(start(old))
    cluster._command(CreateDeadLetters(1, (dead_letter_payload(1),)))
    assert ("overtake the dead letters of shop" in objection(cluster, new)) == (action == "block")


@pytest.mark.parametrize(
    ("more", "is_delivered", "is_safe"),
    [("", True, True), ("", False, False), ('when_full = "skip"', True, False)],
)
def test_status_says_whether_the_old_names_backlog_can_be_dropped(
    more, is_delivered, is_safe, tmp_path
):
    cluster = with_backlog(start(ROUTE + crm(name="shop")))
    if is_delivered:
        deliver(cluster)
    renamed = ROUTE + crm(more, name="store")
    with_backlog(roll_out(cluster, renamed))
    tracker = ConsumerWarningTracker(str(tmp_path), cluster.ledger)
    advice = tracker.current_warnings(parse(renamed))[0].do
    assert ("--backlog drop" in advice, "may lack" in advice) == (is_safe, not is_safe)
