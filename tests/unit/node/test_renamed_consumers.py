"""A consumer's new name does not reorder the messages at its destination."""

from __future__ import annotations

import pytest

from crowd.node.config_edits import digest_tables
from crowd.node.renamed_consumers import renamed_consumer_notes
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_discarded_backlogs import deliver, with_backlog
from tests.unit.node.test_exposed_routes import objection
from tests.unit.node.test_outdated_tables import each_format
from tests.unit.node.test_revisions import start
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
