"""A table waits for the backlog that precedes a restriction, even in a later edit."""

from __future__ import annotations

import pytest

from crowd.ledger.retired_files import RetiredFile, RetiredFiles
from crowd.ledger.snapshot_header import REVISIONS_MAX
from crowd.model.command import BootstrapFromExistingLog, MarkMessagesFilteredOut
from crowd.model.errors import CrowdError
from crowd.node.config_edits import digest_tables
from crowd.node.restricting_edits import earlier_restriction_notes
from tests.unit.cli.test_apply_plan import plan
from tests.unit.delivery.test_old_messages import Edited, crm
from tests.unit.ledger.history import BOOTSTRAP
from tests.unit.node.test_conflicts import refused
from tests.unit.node.test_exposed_routes import objection, parse
from tests.unit.node.test_former_filters import restored
from tests.unit.node.test_restricting_edits import ONE, TWO
from tests.unit.node.test_revisions import post, replace_disk, roll_out, start

SHOP, MOVED = crm(name="shop"), crm("", "vendor", "shop")
REDUCED = SHOP + 'transform.a = "json:/a"'


def backlog_then(first, *later):
    cluster = start(first)
    assert post(cluster, "a", "/in") is True
    for each in later:
        roll_out(cluster, each)
    return cluster


def settle_first(cluster):
    for engine in cluster.engines.values():  # only the leader's proposal counts
        engine.try_propose(MarkMessagesFilteredOut(1, ((1, 1),)))
    return cluster.run(1).sync()


@pytest.mark.parametrize("table", [MOVED, REDUCED], ids=["destination", "fields"])
def test_only_the_earlier_messages_are_awaited(table):
    cluster = backlog_then(TWO + SHOP, ONE + SHOP)
    assert post(cluster, "a", "/in") is True
    assert "an earlier edit restricted /in by allow_from" in objection(cluster, ONE + table)
    with pytest.raises(CrowdError, match="a backlog that was admitted before"):
        plan(cluster, ONE + table)
    assert restored(cluster.ledger).retired_files.by_hash == cluster.ledger.retired_files.by_hash
    remaining = objection(settle_first(cluster), ONE + table)
    assert remaining.partition(",")[0] == ("" if table == MOVED else "consumer shop has a backlog")
    assert plan(cluster, ONE + table) == [["shop"]]


def test_started_node_proceeds_after_the_backlog():
    cluster = backlog_then(TWO + SHOP, ONE + SHOP).restart("c", ONE + MOVED).run(5)
    assert refused(cluster, "c") == ["/in"]
    assert not refused(settle_first(cluster), "c")


def test_command_confirms_the_table():
    assert not objection(backlog_then(TWO + SHOP, ONE + SHOP).apply(ONE + MOVED), ONE + MOVED)


def test_new_disk_waits_too():
    cluster = replace_disk(backlog_then(TWO + SHOP, ONE + SHOP), "a", ONE + SHOP).sync()
    assert "no record of" in objection(cluster, ONE + MOVED)


def test_url_can_be_corrected_after_a_relaxation_or_by_a_rollback():
    assert not objection(backlog_then(ONE + SHOP, TWO + SHOP), TWO + MOVED)
    assert not objection(backlog_then(TWO + SHOP, TWO + MOVED, ONE + MOVED), ONE + SHOP)


def test_command_omits_no_field_ahead_of_its_routes():
    with pytest.raises(CrowdError, match="lose messages or their fields"):
        plan(start(TWO + SHOP), ONE + REDUCED)


@pytest.mark.parametrize(("table", "count"), [(MOVED, 1), (SHOP + "concurrency = 2", 0)])
def test_check_names_the_edit(table, count):
    recorded = [digest_tables(parse(each + SHOP)) for each in (TWO, ONE)]
    assert len(list(earlier_restriction_notes(recorded, parse(ONE + table)))) == count


def test_oldest_files_are_merged():
    files = RetiredFiles()
    for number in range(1, REVISIONS_MAX + 3):
        files.record(number.to_bytes(32, "big"), RetiredFile(number, 1 << number, number))
    assert len(files.by_hash) == REVISIONS_MAX
    assert min(files.by_hash.values()) == (3, 0b1110, 1)


@pytest.mark.parametrize("route", [ONE, TWO], ids=["restricted", "unchanged"])
def test_restored_backlog_is_compared_with_the_first_file(route):
    stage = Edited(TWO + crm(), "pending")
    stage.cluster.append(BootstrapFromExistingLog("new", "4567abcd", BOOTSTRAP.members[0]))
    [table] = parse(route + crm(host="vendor")).consumers
    effects = stage.load(route + crm()).ledger.effects_of_command(table)
    assert effects.changes_old_backlog == (route == ONE)
