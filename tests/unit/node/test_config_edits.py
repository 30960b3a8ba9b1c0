"""A configuration file changes a definition only if its table was edited.

These logs start at format 1, where the node decides that. `test_revisions` covers format 5.
"""

from __future__ import annotations

import errno
import random
from functools import partial

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.config.codec import decode_consumer
from crowd.model.command import NO_FILE_HASH, ApplyConfig, UpgradeLogFormat
from crowd.model.errors import ConfigurationError, UpgradeRequiredError
from crowd.model.warning import WarningKind
from crowd.node.alerts import local_node_alerts
from crowd.node.config_edits import build_command, consumers_in_force, edited_tables
from crowd.node.config_record import FILE_NAME, FILES_MAX, ConfigRecord, FileDigests
from crowd.node.readiness import check_configuration
from tests.unit.ledger.history import History
from tests.unit.node.configured_cluster import ConfiguredCluster, file, parse

UpgradedCluster = partial(ConfiguredCluster, first_format=1)

OUTDATED = file(crm=2, audit=2, keys=2000, method="PUT")
NEW_CONSUMER = '[[consumer]]\nname = "new"\nurl = "http://new"\nconcurrency = 7\n'


@pytest.fixture
def cluster():
    """Three members with `file()`, whose consumer `crm` an operator has changed."""
    return UpgradedCluster().start().sync().apply(file(crm=9, audit=None))


def route_and_limit(cluster):
    ledger = cluster.ledger
    return ledger.routes["/leads"].definition.methods, ledger.idempotency.limits.count_max


def test_new_cluster_applies_every_table():
    cluster = UpgradedCluster().start().sync()
    assert cluster.in_force() == {"crm": 1, "audit": 1}
    assert route_and_limit(cluster) == (("POST",), 1000)
    assert cluster.warnings("a") == []


@pytest.mark.parametrize("load", [ConfiguredCluster.reload, ConfiguredCluster.restart])
def test_only_edited_tables_are_applied(cluster, load):
    load(cluster, "b", file(audit=2, reply=204, more=NEW_CONSUMER)).sync()
    assert cluster.in_force() == {"crm": 9, "audit": 2, "new": 7}
    load(cluster, "b", file(crm=3, audit=2)).sync()
    assert cluster.in_force() == {"crm": 3, "audit": 2, "new": 7}


@pytest.mark.parametrize("delay_s", [0, 0.0005, 0.002, 0.005, 0.02])
@pytest.mark.parametrize("is_leader", [True, False])
def test_reload_does_not_undo_a_concurrent_command(delay_s, is_leader):
    cluster = UpgradedCluster().start().sync()
    leader = cluster.engines[cluster.leader]
    cluster.reload(cluster.leader if is_leader else cluster.followers[0], file(reply=204))
    cluster.run(delay_s)
    changed = parse(file(crm=9, audit=None)).consumers
    assert leader.try_propose(ApplyConfig(cluster.leader, NO_FILE_HASH, (), changed))
    cluster.run(2)
    assert cluster.sync().in_force() == {"crm": 9, "audit": 1}


def test_leader_logs_a_reloaded_file_once_and_completely():
    cluster = UpgradedCluster().start().sync().run(2)
    engine, logged = cluster.engines[cluster.leader], []
    engine.applier.define_hooks.append(logged.append)
    cluster.reload(cluster.leader, file(reply=204))
    for _ in range(100):
        engine.housekeeper.run_all_tasks()
        engine.housekeeper.run_all_tasks()  # again before the commit
        cluster.run(0.01)
    assert [len(each.consumers) for each in logged] == [2]


def test_outdated_file_does_not_undo_another_nodes_edits(cluster):
    cluster.reload("a", file(audit=2, keys=2000, method="PUT")).sync()
    cluster.reload("b", file(reply=204)).sync()
    assert cluster.in_force() == {"crm": 9, "audit": 2}
    assert route_and_limit(cluster) == (("PUT",), 2000)


def test_overridden_table_is_reported_until_resolved_either_way(cluster):
    (warning,) = cluster.warnings("a")
    assert "crm (concurrency) is in force and differs from node a's file" in warning
    assert cluster.reload("a", file(crm=9)).sync().warnings("a") == []
    assert cluster.warnings("b")
    assert cluster.apply(file()).warnings("b") == []


def test_overridden_limits_can_be_restored_as_the_warning_says(cluster):
    cluster.reload("a", file(crm=9, keys=2000)).reload("b", file(crm=9)).sync()
    (warning,) = cluster.warnings("b")
    assert "the cluster uses limits.idempotency_keys = 2000, unlike node b's file" in warning
    cluster.reload("b", file(crm=9, keys=2000)).sync().reload("b", file(crm=9)).sync()
    assert cluster.warnings("b") == []
    assert route_and_limit(cluster)[1] == 1000


def test_removed_consumer_returns_only_if_its_table_is_edited(cluster):
    cluster.remove("audit").reload("a", file(crm=9, reply=204)).sync()
    assert cluster.in_force() == {"crm": 9}
    (warning,) = cluster.warnings("a")
    assert "still defines audit, which an operator removed" in warning
    assert cluster.reload("a", file(crm=9, audit=2)).sync().in_force() == {"crm": 9, "audit": 2}


def test_removed_consumer_stays_removed_after_its_tombstone_is_dropped():
    """To the ledger, it then looks like a consumer that never existed."""
    command = build_command(parse(file()), History().ledger, set(), has_baseline=True)
    assert command.consumers == ()


def wipe_disk(cluster, text):
    name = cluster.followers[0]
    cluster.crash(name)
    cluster.wipe(name)
    cluster.files[name] = text
    cluster.start(name)
    return name


def add_member(cluster, text):
    cluster.files["d"] = text
    cluster.add("d").add_member("d", cluster.leader)
    return "d"


def replace_machine(cluster, text):
    name, leader = cluster.followers[0], cluster.leader
    cluster.crash(name)
    cluster.remove_member(name, leader).run_until(lambda: name not in cluster.ledger.members)
    cluster.wipe(name)
    cluster.files[name] = text
    cluster.start(name).add_member(name, leader)
    return name


def corrupt_record(cluster, text):
    cluster.disks["b"].damage(f"/b/{FILE_NAME}", 0, b"\xff")
    cluster.restart("b", text.replace("200\n", "204\n"))
    return "b"


@pytest.mark.parametrize("join", [wipe_disk, add_member, replace_machine, corrupt_record])
def test_node_without_a_baseline_adds_only_what_the_cluster_never_had(cluster, join):
    cluster.remove("audit")
    name = join(cluster, OUTDATED + NEW_CONSUMER)
    assert cluster.sync().in_force() == {"crm": 9, "new": 7}
    assert route_and_limit(cluster) == (("POST",), 1000)
    assert len(cluster.warnings(name)) == 3
    cluster.reload(name, cluster.files[name].replace("concurrency = 2", "concurrency = 3", 1))
    assert cluster.sync().in_force() == {"crm": 3, "new": 7}


def shop(routes, concurrency=1, served=("/old",)):
    text = "".join(f'[[route]]\npath = "{path}"\n' for path in served)
    text += f'[[consumer]]\nname = "shop"\nurl = "http://shop"\nconcurrency = {concurrency}\n'
    return file(more=text + (f"routes = {routes}\n" if routes else ""))


@pytest.mark.parametrize(
    ("in_force", "table", "expected"),
    [
        (["/leads"], ["/leads", "/new"], ["/leads", "/new"]),
        (["/leads"], ["/new"], ["/leads", "/new"]),  # never narrowed
        ([], ["/new"], []),
    ],
)
def test_node_without_a_baseline_subscribes_to_the_routes_that_it_adds(in_force, table, expected):
    cluster = UpgradedCluster()
    cluster.files = dict.fromkeys(cluster.names, shop(["/leads", "/old"]))
    cluster.start().sync().apply(shop(in_force, concurrency=9))
    wipe_disk(cluster, shop(table, served=("/old", "/new")))
    definition = consumers_in_force(cluster.sync().ledger)["shop"]
    assert (sorted(definition.routes), definition.concurrency) == (expected, 9)


@pytest.mark.parametrize("table", [["/leads", "/old", "/new"], []])
def test_node_without_a_baseline_does_not_renew_a_subscription_that_an_operator_ended(table):
    cluster = UpgradedCluster()
    cluster.files = dict.fromkeys(cluster.names, shop(["/leads", "/old"]))
    cluster.start().sync().apply(shop(["/leads"], concurrency=9))
    wipe_disk(cluster, shop(table, served=("/old", "/new")))
    ledger = cluster.sync().run(1).ledger
    consumer = ledger.consumers[ledger.consumer_id("shop")]
    assert consumer.route_mask == ledger.route_bitmask_for_paths(["/leads", "/new"])
    assert consumer.definition.concurrency == 9


def test_node_that_is_catching_up_does_not_take_a_consumer_for_new(cluster):
    """Its ledger stays at an entry before the consumer was created, while it can still propose."""
    name = cluster.followers[0]
    cluster.crash(name)
    cluster.apply(NEW_CONSUMER.replace("7", "8"))
    cluster.disks[name].remove(f"/{name}/{FILE_NAME}")
    cluster.files[name] = file(more=NEW_CONSUMER)
    engine = cluster.start(name).engines[name]
    for _ in range(200):
        engine.housekeeper.run_all_tasks()
        cluster.run(0.01)
    assert cluster.sync().in_force() == {"crm": 9, "audit": 1, "new": 8}


def test_wiped_disk_is_not_mistaken_for_an_upgrade(cluster):
    """This file differs from the member's previous one in just the table that it would revert."""
    wipe_disk(cluster, file(audit=2))
    assert cluster.sync().in_force() == {"crm": 9, "audit": 1}


@pytest.mark.parametrize("load", [ConfiguredCluster.reload, ConfiguredCluster.restart])
def test_readded_member_applies_only_what_was_edited_meanwhile(cluster, load):
    """As after `crowd recover`, the node has its record, but the ledger has no hash for it."""
    name, leader = cluster.followers[0], cluster.leader
    cluster.reload(name, file(crm=2)).sync().apply(file(crm=9))
    load(cluster.remove_member(name, leader).run(2), name, file(crm=2, audit=2)).add_member(
        name, leader
    )
    assert cluster.sync().in_force() == {"crm": 9, "audit": 2}


def test_edit_that_is_undone_before_it_commits_is_overwritten(cluster):
    leader, followers = cluster.leader, cluster.followers
    cluster.slow.update(followers)
    cluster.reload(leader, file(audit=2)).run(0.6).reload(leader, file(reply=204)).run(0.6)
    cluster.slow.clear()
    assert cluster.sync().in_force() == {"crm": 9, "audit": 1}


def test_table_counts_as_edited_if_any_earlier_version_differs():
    original = FileDigests(b"1", {"crm": b"a", "audit": b"a"})
    edited = FileDigests(b"2", {"crm": b"a", "audit": b"b"})
    assert edited_tables([original, edited, original]) == {"audit"}


@pytest.mark.parametrize("steps", range(8))
def test_crash_during_a_reload_neither_loses_nor_repeats_the_edit(cluster, steps):
    name = cluster.followers[0]
    cluster.reload(name, file(audit=2)).run(steps * 0.01).crash(name)
    is_applied = cluster.run(1).in_force()["audit"] == 2
    cluster.apply(file(crm=None, audit=8))
    cluster.files[name] = file(audit=2, crm=4)
    assert cluster.start(name).sync().in_force() == {"crm": 4, "audit": 8 if is_applied else 2}


def test_file_is_recorded_before_it_is_proposed(cluster):
    name = cluster.followers[0]
    cluster.slow.add(name)
    assert cluster.reload(name, file(audit=2)).run(1).in_force()["audit"] == 1
    cluster.slow.clear()
    assert cluster.sync().in_force()["audit"] == 2


def test_edit_is_applied_although_the_record_cannot_be_written(cluster):
    cluster.disks["b"].fail("rename", errno.ENOSPC)
    with capturedLogs() as events:
        cluster.reload("b", file(audit=2)).sync()
    assert cluster.in_force() == {"crm": 9, "audit": 2}
    assert any(f"cannot write /b/{FILE_NAME}" in formatEvent(each) for each in events)


def test_record_is_limited_and_has_no_values(cluster):
    for concurrency in range(2, FILES_MAX + 4):
        cluster.reload("a", file(audit=concurrency)).sync()
    record = ConfigRecord(cluster.disks["a"], None, "/a")
    record.load()
    assert len(record.files) == FILES_MAX
    assert b"http" not in cluster.disks["a"].open(f"/a/{FILE_NAME}").read(1 << 20, 0)


@pytest.mark.parametrize(
    ("text", "in_force", "warnings"),
    [
        (file(), {"crm": 9, "audit": 1}, 1),
        (file(audit=2, keys=2000, more='[[route]]\npath = "/new"'), {"crm": 9, "audit": 2}, 1),
        (file(audit=2, more=NEW_CONSUMER), {"crm": 9, "audit": 2, "new": 7}, 1),
        # The edit cannot be reconstructed, because the ledger has no admission policies.
        (file(audit=2, keys=2000, reply=204), {"crm": 9, "audit": 1}, 2),
    ],
)
def test_upgrade_applies_an_edit_or_reports_it(text, in_force, warnings):
    cluster = UpgradedCluster(1)
    cluster.old.add("a")
    cluster.start().sync().apply(file(crm=9)).old.clear()
    assert cluster.restart("a", text).sync().in_force() == in_force
    assert len(cluster.warnings("a")) == warnings
    assert cluster.reload("a", file(audit=3)).sync().in_force() == in_force | {"audit": 3}


def test_record_from_before_a_downgrade_is_not_a_baseline(cluster):
    cluster.old.add("b")
    cluster.restart("b", file(crm=2)).sync().apply(file(crm=9)).old.clear()
    assert cluster.restart("b", file(crm=2, reply=204)).sync().in_force()["crm"] == 9


def test_upgrade_from_0_2_changes_the_key_format_unless_the_consumer_is_overridden():
    queue = '[[consumer]]\nname = "q"\nurl = "kafka://k"\nkafka.topic = "t"\norder = "json:/shop"\n'
    for override, unquotes in (("", True), ("concurrency = 1\n", False)):
        cluster = UpgradedCluster(1)
        cluster.old.add("a")
        cluster.files["a"] = queue + 'key_format = "json"\n'  # as 0.2.0 reads `queue`
        cluster.start().sync().apply(cluster.files["a"] + override).old.clear()
        cluster.restart("a", queue).sync()
        key_format = decode_consumer(consumers_in_force(cluster.ledger)["q"]).key_format
        assert key_format == ("text" if unquotes else "json")


def test_unedited_route_still_gets_the_log_format_that_it_needs():
    history, old, new = History(), parse(file()), parse(file(method="GET"))
    history.apply(ApplyConfig("b", old.file_hash, old.routes, ()))
    assert build_command(new, history.ledger, set(), has_baseline=False).routes == new.routes
    history.apply(UpgradeLogFormat(3))
    assert build_command(new, history.ledger, set(), has_baseline=False).routes == old.routes


def test_only_an_edit_can_make_a_reload_wait_for_a_log_format():
    """A reload is also how a route's rotated secrets take effect."""
    cluster = UpgradedCluster().start().sync()
    name, down = cluster.followers
    cluster.crash(down)
    proposer, waits = cluster.run(0.1).proposers[name], file(more="idempotent = false\n")
    with pytest.raises(UpgradeRequiredError, match=f"{down} is unreachable"):
        proposer.require_log_format_supports_config(parse(waits, name))
    cluster.restart(name, waits).run(2)
    cluster.proposers[name].require_log_format_supports_config(parse(waits, name))
    assert not cluster.is_applied(name)
    cluster.start(down).sync()
    assert cluster.warnings(name) == []


def test_valid_file_that_a_member_cannot_support_is_not_reported_as_invalid():
    cluster = UpgradedCluster().start().sync()
    name, down = cluster.followers
    cluster.crash(down)
    proposer, waits = cluster.run(0.1).proposers[name], file(more="idempotent = false\n")
    with pytest.raises(UpgradeRequiredError) as refusal:
        proposer.require_log_format_supports_config(parse(waits, name))
    checks = [check_configuration([], refusal.type, "")]
    assert checks[0].warning is WarningKind.RELOAD_NEEDS_UPGRADE
    (alert,) = local_node_alerts(cluster.engines[name], checks)
    assert alert.why.startswith("the configuration file is valid")
    assert alert.do.startswith("Once every member is upgraded and connected, send the node SIGHUP")


def test_pending_restart_is_not_reported_as_a_failed_reload():
    engine = next(iter(UpgradedCluster().start().sync().engines.values()))
    pending = ["restart this node to apply the change of limits.max_body_size"]
    (alert,) = local_node_alerts(engine, [check_configuration(pending, None, "")])
    assert "apply at its next start" in alert.title
    (alert,) = local_node_alerts(engine, [check_configuration(pending, ConfigurationError, "")])
    assert "failed to reload" in alert.title


@pytest.mark.parametrize("seed", range(4))
def test_definition_in_force_is_the_last_edit_or_command(seed):
    rng, cluster = random.Random(seed), UpgradedCluster(seed=seed).start().sync()
    expected = {"crm": 1, "audit": 1}
    tables = {name: dict(expected) for name in cluster.names}
    for value in range(2, 22):
        node, consumer = rng.choice(cluster.names), rng.choice(["crm", "audit"])
        action = rng.choice(["edit", "edit", "unrelated", "unrelated", "apply", "remove", "wipe"])
        if action == "apply":
            expected[consumer] = value
            cluster.apply(file(**{"crm": None, "audit": None, consumer: value}))
        elif action == "remove":
            if expected.pop(consumer, None):
                cluster.remove(consumer)
        elif action == "wipe":
            tables[cluster.followers[0]] = dict(tables[node])
            wipe_disk(cluster, file(**tables[node]))
            cluster.run(3)
        else:
            if action == "edit":
                expected[consumer] = tables[node][consumer] = value
            load = rng.choice([cluster.reload, cluster.restart])
            load(node, file(**tables[node], reply=200 + value))
        assert cluster.sync().in_force() == expected, (value, action)


API = '[[consumer]]\nname = "api"\nurl = "${API_URL:-http://default}"\n'


@pytest.fixture
def restart_with(monkeypatch):
    """Start a cluster with API_URL set. Return it, and a function that restarts node b."""
    monkeypatch.setenv("API_URL", "http://real")
    cluster = UpgradedCluster()
    cluster.files = dict.fromkeys(cluster.names, file(more=API))
    cluster.start().sync()

    def restart(url, table=API):
        monkeypatch.setenv("API_URL", url) if url else monkeypatch.delenv("API_URL", raising=False)
        cluster.restart("b", file(more=table))
        cluster.run_until(lambda: cluster.leader and cluster.is_applied("b"), 20)
        return consumers_in_force(cluster.run(2).ledger)["api"].url

    return cluster, restart


def test_lost_variable_is_reported_instead_of_applied(restart_with):
    cluster, restart = restart_with
    for table in (API, API, API + "concurrency = 3"):
        assert restart(None, table) == "http://real"
        (warning,) = cluster.warnings("b")
        assert "node b was restarted without API_URL, so its table of api is not applied" in warning
    assert (
        restart(None, API.replace("${API_URL:-http://default}", "http://default"))
        == "http://default"
    )


def test_returning_variable_is_an_edit_only_with_another_value(restart_with):
    cluster, restart = restart_with
    cluster.apply(API.replace("${API_URL:-http://default}", "http://operator"))
    assert restart(None) == "http://operator"
    assert restart("http://real") == "http://operator"
    assert restart("http://moved") == "http://moved"
