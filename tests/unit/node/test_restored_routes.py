"""The first file of a restored or recovered cluster takes no messages from a consumer that it lacks."""

from __future__ import annotations

import pytest

from crowd.cli.restored_definitions import report_definitions, required_log_format
from crowd.model.command import PREVIOUS_FORMAT, REVISIONS_SINCE, RemoveMember
from crowd.model.errors import RouteNotReplicatedError
from crowd.node.config_edits import digest_tables
from crowd.node.config_record import (
    ConfigRecord,
    read_recorded_files,
    write_first_record,
    write_predecessor,
)
from crowd.node.config_warnings import ConfigMonitor
from crowd.node.previous_file import predecessor_of
from crowd.node.restored_node import RestoredNode, early_file_objections
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_bypassed_consumers import (
    BASE,
    FROM_A,
    FROM_B,
    KEY_A,
    KEY_B,
    OLD,
    ON_OLD,
    ON_RENAMED,
    RENAMED,
    SPLIT,
    commanded,
)
from tests.unit.node.test_revisions import post, roll_out, start
from tests.unit.node.test_route_edits import keys, route, table
from tests.unit.replica.test_split_guard import recover, start_empty

MOVED, ON_MOVED = BASE + route("/new"), table('routes = ["/new"]')
SOURCES = pytest.mark.parametrize("has_record", [False, True], ids=["restore", "recover"])
FORMATS = pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, REVISIONS_SINCE])


def rebuild(cluster, text, has_record, others=None, edited=None):
    """Make member a the founder of a new cluster. A backup has no record of the files.

    `edited` replaces the file between the restore and the start.
    """
    ledger, disk = cluster.run(1).ledger, cluster.disks["a"]
    cluster.crash(*cluster.names)
    recover(cluster, "a", log_format=required_log_format(parse(text), ledger))
    recorded = read_recorded_files(disk, "/a") if has_record else ()
    if not has_record:
        write_first_record(disk, "/a", digest_tables(parse(text)))
    write_predecessor(disk, "/a", predecessor_of(parse(text), ledger, recorded))
    text = edited or text
    cluster.files = {"a": text, **dict.fromkeys("bc", others or text)}
    start_empty(cluster.start("a"), "b", "c")
    return cluster.run(5)


def serves(cluster, name, path):
    is_known = cluster.ledger.route_id(path) is not None
    return is_known and post(cluster, name, path) is not RouteNotReplicatedError


@SOURCES
@FORMATS
@pytest.mark.parametrize(
    ("old", "definition", "new", "adapted", "path"),
    [
        (OLD, ON_OLD, RENAMED, ON_RENAMED, "/h/<y>"),
        (OLD, ON_OLD, MOVED, ON_MOVED, "/new"),
        (OLD, ON_OLD, SPLIT, table(), "/h/one"),
        (KEY_A, FROM_A, KEY_B, FROM_B, "/k"),
    ],
    ids=["variable", "path", "specific route", "producer"],
)
def test_no_member_serves_a_bypassing_file(
    old, definition, new, adapted, path, log_format, has_record
):
    cluster = rebuild(commanded(old, definition, first_format=log_format), new, has_record)
    assert not any(serves(cluster, each, path) for each in "abc")
    if has_record:  # otherwise it may be unknown which route changed
        assert serves(cluster, "a", "/other") == (log_format < REVISIONS_SINCE)
    for name in "abc":
        cluster.reload(name, new + adapted).run(3)
    assert [post(cluster.sync(), each, path) for each in "abc"] == [True] * 3
    assert cluster.ledger.consumers[2].definition == parse(new + adapted).consumers[1]


@SOURCES
@FORMATS
def test_old_clusters_file_is_served(log_format, has_record):
    cluster = rebuild(commanded(KEY_A, FROM_A, first_format=log_format), KEY_A, has_record)
    assert [post(cluster.sync(), each, "/k") for each in "abc"] == [True] * 3


@SOURCES
def test_unrelated_edit_is_served(has_record):
    cluster = rebuild(commanded(KEY_A, FROM_A), KEY_A + route("/more"), has_record)
    assert [post(cluster.sync(), each, "/k") for each in "abc"] == [True] * 3


@SOURCES
def test_file_from_before_a_commands_route_is_withheld(has_record):
    cluster = roll_out(start(OLD), MOVED).apply(route("/new") + ON_MOVED)
    rebuild(cluster, OLD, has_record)
    assert not any(serves(cluster, each, "/h/<x>") for each in "abc")


@SOURCES
@pytest.mark.parametrize(("first", "others", "wrong"), [(MOVED, OLD, "a"), (OLD, MOVED, "b")])
def test_correct_file_on_one_member_does_not_excuse_another(first, others, wrong, has_record):
    cluster = rebuild(commanded(OLD, ON_OLD), first, has_record, others)
    assert not serves(cluster, wrong, "/new")
    assert post(cluster, "b" if wrong == "a" else "a", "/h/<x>") is True


@SOURCES
def test_members_keep_their_different_routes(has_record):
    cluster = roll_out(start(OLD), MOVED, "bc").apply(route("/new") + ON_MOVED)
    rebuild(cluster, OLD, has_record, MOVED).sync()
    assert serves(cluster, "a", "/h/<x>")
    assert post(cluster, "b", "/new") is True


@SOURCES
def test_outdated_table_does_not_confirm_for_a_command(has_record):
    outdated = table('routes = ["/other"]')
    cluster = start(OLD + outdated).apply(OLD + table('routes = ["/other", "/h/<x>"]'))
    rebuild(cluster, MOVED + outdated, has_record)
    assert not any(serves(cluster, each, "/new") for each in "abc")


@pytest.mark.parametrize(
    ("old", "new", "is_served"),
    [
        ('when_full = "skip"', "", False),
        ('dead_letter.max_age = "1 h"', "", False),
        ('path = "/v1"', 'path = "/v2"', False),
        ("", 'dead_letter.max_age = "1 h"', True),
        ("", 'headers.X-Team = "sales"', False),
        ("", "concurrency = 3", True),
    ],
)
@pytest.mark.parametrize("keeps_backup", [False, True])
def test_newer_table_is_refused_if_the_backups_would_lose_messages(
    old, new, is_served, keeps_backup
):
    old, new = OLD + table(old), OLD + table(new)
    cluster = rebuild(start(old), new, has_record=False).restart("a").sync()
    assert [serves(cluster, each, "/other") for each in "abc"] == [is_served] * 3
    cluster.apply(old if keeps_backup else new)
    assert all(serves(cluster, each, "/other") for each in "abc")


def test_new_route_with_a_key_is_served():
    text = KEY_A + keys(b=2).replace('"/k"', '"/more"')
    assert serves(rebuild(commanded(KEY_A, FROM_A), text, has_record=False), "a", "/k")


def test_report_names_unlisted_consumers_and_changed_keys():
    ledger = commanded(KEY_A, table()).ledger
    for text, expected in ((KEY_A + table(), 0), (KEY_A, 1), (BASE + route("/k"), 2)):
        lines = []
        report_definitions(parse(text), ledger, lines.append)
        assert sum("remove shop" in x or "revoked keys" in x for x in lines) == expected


def test_data_that_an_older_release_restored_is_served():
    cluster = commanded(SPLIT, ON_OLD, first_format=PREVIOUS_FORMAT).run(1)
    cluster.crash(*cluster.names)
    recover(cluster, "a")
    start_empty(cluster.start("a"), "b", "c")
    assert all(serves(cluster.sync(), each, "/h/one") for each in "abc")


def test_backup_of_an_older_format_is_served_with_an_edited_file():
    cluster = commanded(SPLIT, ON_OLD, first_format=PREVIOUS_FORMAT)
    rebuild(cluster, SPLIT + route("/more"), has_record=False)
    assert all(serves(cluster.sync(), each, "/h/one") for each in "abc")


def holding(cluster):
    return "".join(x for x in sorted(cluster.engines) if cluster.proposers[x].holds_delivery())


def with_withheld_founder(log_format=REVISIONS_SINCE):
    cluster = rebuild(commanded(OLD, ON_OLD, first_format=log_format), MOVED, False, OLD)
    has_history = log_format >= REVISIONS_SINCE  # which shows that the old cluster had this file
    assert [cluster.is_applied(each) for each in "abc"] == [False, has_history, has_history]
    return cluster


@FORMATS
@pytest.mark.parametrize("restarted", ["", "a", "b"])
def test_every_member_waits_for_the_restored_nodes_file(restarted, log_format):
    cluster = with_withheld_founder(log_format)
    for name in restarted:
        cluster.restart(name).run(5)
    assert holding(cluster) == "abc"
    assert not holding(cluster.reload("a", OLD).run(3))


def test_removal_of_a_lost_restored_node_ends_the_wait():
    cluster = with_withheld_founder()
    cluster.crash("a")
    leader = cluster.run(5).leader
    (warning,) = ConfigMonitor(cluster.engines[leader], cluster.proposers[leader]).refusals()
    assert "crowd member remove a" in warning.do
    assert holding(cluster) == "bc"
    cluster._command(RemoveMember("a", cluster.ledger.last_membership_change_index))
    assert not holding(cluster.run(2))


@FORMATS
def test_empty_members_wait_for_the_restored_nodes_checks(log_format):
    more = OLD + route("/more")
    cluster = rebuild(commanded(OLD, ON_OLD, first_format=log_format), MOVED, False, more)
    assert "That may be a," in str(cluster.proposers["b"].objections())
    assert not any(serves(cluster, each, "/other") for each in "bc")
    cluster.reload("a", more).run(3)
    assert all(serves(cluster.sync(), each, "/more") for each in "abc")


def test_empty_members_stop_waiting_for_a_removed_node():
    cluster = rebuild(commanded(OLD, ON_OLD), MOVED, False, OLD + route("/more"))
    cluster.crash("a")
    cluster.run(5)._command(RemoveMember("a", cluster.ledger.last_membership_change_index))
    assert all(serves(cluster.sync(), each, "/more") for each in "bc")
    assert not holding(cluster)


@SOURCES
@FORMATS
def test_edit_before_the_first_start_outlives_a_restart(log_format, has_record):
    moved = table(name="archive").replace("http://", "http://new.")
    assert moved != table(name="archive")
    wrong, right = (each.replace(table(name="archive"), moved) for each in (MOVED, OLD))
    cluster = commanded(OLD, ON_OLD, first_format=log_format)
    rebuild(cluster, OLD, has_record, edited=wrong)
    assert not cluster.restart("a").run(5).is_applied("a")
    assert cluster.restart("a", right).run(5).is_applied("a")
    assert "http://new." in cluster.ledger.consumers[1].settings.url


def test_wrong_file_of_an_empty_member_does_not_stop_delivery():
    cluster = rebuild(commanded(OLD, ON_OLD), OLD, has_record=False, others=MOVED)
    assert not cluster.is_applied("b")
    assert not holding(cluster)


def test_restarted_members_do_not_wait_for_an_empty_one():
    cluster = rebuild(commanded(OLD, ON_OLD), OLD, has_record=False, others=MOVED)
    assert cluster.restart("a", OLD + route("/more")).run(5).is_applied("a")
    assert not holding(cluster.restart("c").run(5))


@pytest.mark.parametrize("is_seen", [True, False])
def test_no_member_waits_for_a_restored_node_that_lost_its_disk(is_seen):
    more = OLD + route("/more")
    cluster = rebuild(commanded(OLD, ON_OLD), MOVED, False, more)
    cluster.crash("a")
    cluster.wipe("a")
    record = cluster.proposers["b"]._record
    before = record.restored_node
    cluster.files["a"] = MOVED
    cluster.start("a").run(10)
    if not is_seen:  # as if b had applied the demotion and the promotion together
        record.set_restored_node(before)
    assert "a" not in cluster.proposers["b"].awaited_members()
    assert all(serves(cluster, each, "/more") for each in "bc")


def test_only_the_record_shows_a_late_process_that_the_wait_has_ended():
    cluster = rebuild(commanded(OLD, ON_OLD), OLD, has_record=False, others=MOVED)
    empty = ConfigRecord(cluster.disks["a"], cluster.writers["a"][1], "/elsewhere")
    assert RestoredNode(empty).awaited(cluster.ledger) == ["b", "c"]
    assert not RestoredNode(cluster.proposers["a"]._record).awaited(cluster.ledger)
    assert not early_file_objections(parse(MOVED, "a"), cluster.ledger, ["b", "c"])


@pytest.mark.parametrize("new", [BASE + keys(a=2), KEY_A + route("/b", 'bulk = "json:/b"')])
def test_edit_that_no_filter_reads_is_accepted(new):
    assert rebuild(commanded(KEY_A, FROM_A), new, has_record=False).is_applied("a")


def test_exclusion_of_a_revoked_producer_can_be_removed():
    excluding, new = table('exclude.producer = "b"'), BASE + keys(a=1, c=3)
    cluster = rebuild(start(BASE + keys(a=1, b=2) + excluding), new + excluding, has_record=False)
    assert "if b is revoked, remove it" in str(cluster.proposers["a"].objections())
    assert not cluster.proposers["a"].objections_to(parse(new + table()))
    assert cluster.reload("a", new + table()).run(2).is_applied("a")


def test_restore_names_a_bypassed_consumer_of_the_file():
    def is_named(text):
        lines = []
        report_definitions(parse(text), ledger, lines.append)
        return any("consumer shop may miss requests of /h/<x>" in each for each in lines)

    ledger = start(OLD + ON_OLD).ledger
    assert is_named(SPLIT + ON_OLD)
    assert not is_named(OLD + route("/more") + ON_OLD)
