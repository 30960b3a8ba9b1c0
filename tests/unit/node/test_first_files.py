"""The first file after a restore is compared with the old cluster's, and so is its environment."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from crowd.cli.restored_definitions import report_definitions
from crowd.config.outline import END_MARKER
from crowd.model.command import BootstrapFromExistingLog
from crowd.node.config_edits import digest_tables
from crowd.node.renamed_fields import find_misfits
from crowd.node.startup_refusals import refusals_from_ledger, refusals_from_record
from crowd.node.truncated_files import cuts_on_new_disk
from tests.unit.delivery.test_old_layouts import PLAIN
from tests.unit.delivery.test_old_messages import crm
from tests.unit.ledger.history import BOOTSTRAP
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_revisions import replace_disk, start
from tests.unit.node.test_truncated_files import AUDIT, CRM, set_last_line


def restore(cluster):
    ledger = cluster.ledger
    ledger._apply_membership_change(
        BootstrapFromExistingLog("new", "4567abcd", BOOTSTRAP.members[0])
    )
    return ledger


@pytest.mark.parametrize("node", ["a", "renamed"])
def test_restored_member_needs_the_marker(node):
    ledger = restore(set_last_line(start(CRM + AUDIT), END_MARKER))
    assert any(cuts_on_new_disk(parse(CRM, node), ledger))
    unmarked = parse(CRM + AUDIT, node)
    assert any(cuts_on_new_disk(unmarked, ledger)), "it may have lost its [node] table"
    assert not any(cuts_on_new_disk(replace(unmarked, last_table=END_MARKER), ledger))


def test_restore_says_that_the_node_may_not_start():
    ledger, lines = set_last_line(start(CRM + AUDIT), END_MARKER).ledger, []
    report_definitions(replace(parse(CRM + AUDIT), last_table=END_MARKER), ledger, lines.append)
    assert not lines
    report_definitions(parse(CRM), ledger, lines.append)
    assert "may be truncated" in lines[-1]


def test_restored_member_needs_the_variable_of_a_route(monkeypatch):
    text = PLAIN + 'allow_from = ["${NET:-0.0.0.0/0}"]'
    monkeypatch.setenv("NET", "10.0.0.0/8")
    ledger = restore(start(text))
    assert not any(refusals_from_ledger(parse(text), ledger))
    monkeypatch.delenv("NET")
    assert any(refusals_from_ledger(parse(text), ledger))


def test_emptied_variable_is_lost(monkeypatch):
    text = CRM + 'path = "/tenants/${TENANT}"'
    monkeypatch.setenv("TENANT", "acme")
    before = digest_tables(parse(text))
    monkeypatch.setenv("TENANT", "")
    empty = digest_tables(parse(text))
    assert "TENANT empty" in next(refusals_from_record(parse(text), before))
    assert not any(refusals_from_record(parse(f"{text}\n{AUDIT}"), empty))
    of_0_5_0 = replace(empty, set_variables=("TENANT",))
    assert not any(refusals_from_record(parse(text), of_0_5_0))


@pytest.fixture
def file(tmp_path):
    def build(required, optional=""):
        schema = {"required": [required], "properties": {x: {} for x in required + optional}}
        (path := tmp_path / (required + optional)).write_text(json.dumps(schema))
        return f'{PLAIN}content.schema = "{path}"\n' + crm('filter."json:/a" = 1')

    return build


def test_restored_member_withholds_a_rename(file):
    ledger = restore(start(file("a")))
    assert any(find_misfits(parse(file("b")), ledger, ()))
    assert not any(find_misfits(parse(file("a", "b")), ledger, ()))


def test_new_disk_withholds_a_rename_that_still_declares_the_field(file):
    assert refused(replace_disk(start(file("a")), "a", file("b", "a")).run(5), "a")


def test_command_confirms_a_table_with_both_names_after_a_restore(file):
    both = file("b").replace('filter."json:/a" = 1', 'filter = [{"json:/a" = 1}, {"json:/b" = 1}]')
    assert any(find_misfits(parse(both), restore(start(file("a"))), ()))
    assert not any(find_misfits(parse(both), restore(start(file("a")).apply(both)), ()))
