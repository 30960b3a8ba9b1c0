"""An edit of ``bulk`` does not take the fields from an unedited ``transform``."""

from __future__ import annotations

import pytest

from crowd.node.config_edits import digest_tables
from crowd.node.selector_edits import changed_body_notes
from tests.unit.delivery.test_old_layouts import BULK, PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.node.test_exposed_routes import objection, parse
from tests.unit.node.test_restored_routes import SOURCES, rebuild
from tests.unit.node.test_revisions import roll_out, start

FIELD = 'transform.a = "json:/a"'


@pytest.mark.parametrize(("old", "new"), [(BULK, PLAIN), (PLAIN, BULK)], ids=["removed", "added"])
def test_transform_is_edited_with_bulk(old, new):
    cluster, adapted = start(old + crm(FIELD)), new + crm(FIELD) + 'transform.b = "json:/b"'
    assert "could lose fields" in objection(cluster, new + crm(FIELD) + "concurrency = 2")
    assert any(changed_body_notes(digest_tables(parse(old + crm())), parse(new + crm())))
    assert not objection(cluster, adapted)
    assert not objection(roll_out(cluster, adapted, "a"), adapted, "b")
    assert not objection(roll_out(cluster, adapted, "bc"), old + crm(FIELD))


def test_rollback_is_checked_against_a_commands_transform():
    table = crm(FIELD, "new", "new")
    cluster = roll_out(start(PLAIN + crm()), BULK + crm()).apply(BULK + table)
    assert "consumer new could lose fields" in objection(cluster, PLAIN + crm())
    assert "consumer new could lose fields" in objection(cluster, PLAIN + crm() + table)
    adapted = PLAIN + crm() + table + 'transform.b = "json:/b"'
    assert not objection(roll_out(cluster, BULK + crm() + table), adapted)
    consumer = roll_out(cluster, adapted).ledger.consumers[cluster.ledger.consumer_id("new")]
    assert consumer.definition == parse(adapted).consumers[1]


@SOURCES
def test_first_file_after_a_restore_is_checked(has_record):
    def objections(text):
        cluster = rebuild(start(BULK + crm(FIELD)), text, has_record)
        return str(cluster.proposers["a"].objections())

    assert "could lose fields" in objections(PLAIN + crm(FIELD))
    assert "could lose fields" not in objections(BULK + crm(FIELD) + "concurrency = 2")
