"""The clusters that a restore or recovery on several nodes creates do not acknowledge side by side."""

from itertools import permutations

import pytest

from crowd.cli.split_cluster import report_duplicates, report_split
from crowd.model.errors import NoQuorumError, OutcomeUnknownError
from crowd.node.alerts import backlog_full_alerts
from crowd.peers.transport import REPLACED_REASON
from crowd.raft.membership import decode_raft_config
from crowd.replica.duplicate_peers import REPLACEMENTS_MIN, WINDOW_S
from crowd.replica.foreign_peers import EXPIRY_S
from crowd.replica.split_guard import DISCOVERY_S, STARTUP_DISCOVERY_S
from crowd.replica.status import build_status_document
from crowd.storage.data_directory import open_storage
from crowd.storage.dead_letters import DeadLetterStore
from crowd.storage.repair.offline_node import OfflineNode
from tests.unit.replica.cluster import Cluster
from tests.unit.replica.test_cluster_identity import config
from tests.unit.storage.dead_letters.fakes import FaultyBackend

KEY = bytes(range(32))


def stopped_cluster(size=3):
    cluster = Cluster(size).start()
    cluster.run_until(lambda: cluster.leader).run(1)
    cluster.engines[cluster.leader].proposer.accept_message(1, b"keyed", KEY)
    cluster.run(1)
    cluster.crash(*cluster.names)
    return cluster


def recover(cluster, *names, log_format=1):
    for name in names:
        disk = cluster.disks[name]

        def storage(writer, name=name, disk=disk):
            return open_storage(
                f"/{name}", cluster="leads", node=name, filesystem=disk, writer=writer, background=writer,
                open_dead_letter_store=lambda: DeadLetterStore(FaultyBackend(disk), writer),
            )  # fmt: skip

        with OfflineNode(f"/{name}", cluster="leads", node=name, storage=storage) as node:
            state = node.replay_log()
            tag = cluster.rng.randbytes(4).hex()
            node.force_new_cluster(state, state.members, tag, 0, (), log_format)


def start_empty(cluster, *names):
    for name in names:
        if name in cluster.engines:
            cluster.crash(name)
        cluster.wipe(name)
    cluster.start(*names).run(3)


def acknowledging(cluster):
    """Post to every running node; return those that acknowledge."""
    outcomes = {name: cluster.post(name) for name in sorted(cluster.engines)}
    cluster.run(1)
    return "".join(
        name for name, each in outcomes.items() if each and not hasattr(each[0], "check")
    )


@pytest.mark.parametrize("order", list(map("".join, permutations("abc")))[::2])
def test_recovery_on_every_node_acknowledges_nothing_until_one_is_chosen(order):
    cluster = stopped_cluster()
    recover(cluster, *"abc")
    for name in order:
        cluster.start(name)
        assert cluster.post(name)[0].check(NoQuorumError), "refused before the first tick"
        cluster.run(1)
    assert not acknowledging(cluster.run(STARTUP_DISCOVERY_S))
    (alert,) = backlog_full_alerts(cluster.engines["a"], {})
    assert (alert.name, alert.command) == ("CrowdProducersRefused", "crowd member list")
    assert all(engine.lease.is_valid() for engine in cluster.engines.values()), "each can drain"
    kept, emptied, other = order
    start_empty(cluster, emptied)
    assert not acknowledging(cluster), "two clusters are still running"
    cluster.crash(other)
    cluster.run(EXPIRY_S + 2, step=0.05)
    assert set(acknowledging(cluster)) == {kept, emptied}


@pytest.mark.parametrize("is_rival_seen_late", [False, True])
def test_node_that_is_wiped_twice_does_not_give_a_second_cluster_its_majority(is_rival_seen_late):
    cluster = stopped_cluster()
    recover(cluster, "a", "b")
    cluster.start("a")
    start_empty(cluster, "c")
    assert acknowledging(cluster) == "ac"
    cluster.crash("c")
    cluster.wipe("c")
    cluster.wires.cut = {frozenset("ac")}
    if is_rival_seen_late:
        cluster.wires.cut.add(frozenset("ab"))
    cluster.start("b", "c").run(DISCOVERY_S - 0.2)
    cluster.wires.cut = {frozenset("ac")}
    cluster.run(5)
    assert cluster.engines["b"].membership.is_only_voter
    assert not acknowledging(cluster)


@pytest.mark.parametrize(("size", "needed"), [(2, "b"), (3, "b"), (4, "bc"), (5, "bc")])
def test_recovered_cluster_awaits_a_majority(size, needed):
    cluster = stopped_cluster(size)
    recover(cluster, "a")
    cluster.start("a").run(2)
    for name in needed:
        assert name in cluster.engines["a"].membership.config.awaited_members
        start_empty(cluster, name)
    assert not cluster.engines["a"].membership.config.awaited_members
    assert acknowledging(cluster) == f"a{needed}"


def test_node_with_data_from_before_the_recovery_does_not_keep_members_out():
    cluster = stopped_cluster()
    recover(cluster, "b")
    cluster.wires.cut = {frozenset("ac")}  # with instant redials, c would switch back and forth
    cluster.start("a", "b")
    start_empty(cluster, "c")
    assert cluster.engines["b"].peers.foreign.names == ["a"]
    assert acknowledging(cluster) == "bc"


def test_retry_is_not_acknowledged_from_the_only_copy():
    cluster, outcomes = stopped_cluster(), []
    recover(cluster, "a", "b")
    cluster.start("a", "b").run(STARTUP_DISCOVERY_S + 1)
    cluster.engines["a"].proposer.accept_message(1, b"keyed", KEY).addBoth(outcomes.append)
    assert outcomes[0].check(NoQuorumError)


def test_leader_drops_a_message_from_a_member_without_the_guard():
    cluster = stopped_cluster(5)
    recover(cluster, "a", "c")
    cluster.start("a")
    start_empty(cluster, "b")
    cluster.wires.cut = {frozenset("bc")}  # so only the leader sees the rival
    cluster.start("c").run(2)
    outcomes = cluster.post("b")
    cluster.run(7)
    assert outcomes[0].check(OutcomeUnknownError)
    assert cluster.engines["a"].ledger.last_position == 1


def test_survivor_serves_alone_once_it_has_looked_for_rivals():
    cluster = stopped_cluster()
    recover(cluster, "a")
    assert not acknowledging(cluster.start("a").run(1))
    assert not backlog_full_alerts(cluster.engines["a"], {})
    assert acknowledging(cluster.run(STARTUP_DISCOVERY_S)) == "a"


@pytest.mark.parametrize(
    "members",
    [
        {"a": ("a", 3), "b": ("", 40), "c": ("", 41)},
        {"a": ("", 3), "b": ("b", 40), "c": ("", 41)},
        {"a": ("a", 3), "b": ("b", 3), "c": ("", 3), "d": ("", 40), "e": ("", 41)},
        {"a": ("a", 3), "b": ("", 3), "c": ("", 3), "d": ("d", 40), "e": ("e", 41)},
    ],
    ids=["growing", "first node replaced", "disk replaced while growing", "new names"],
)
def test_other_membership_changes_do_not_stop_producers(members):
    assert not decode_raft_config("leads", config(50, **members)).awaited_members


def test_single_nodes_that_list_each_other_reject_messages_while_the_others_run():
    cluster = Cluster()
    for name in "abc":
        cluster.start(name, peers=name)
    cluster.run(2).crash(*"abc")
    cluster.start().run(3)
    assert not acknowledging(cluster)
    nodes = [build_status_document(engine) for engine in cluster.engines.values()]
    assert "3 separate clusters" in report_split({"nodes": nodes})["alerts"][0]["title"]
    cluster.crash("b", "c")
    cluster.run(EXPIRY_S + 1, step=0.05)
    assert acknowledging(cluster) == "a"


def test_single_node_keeps_serving_beside_the_empty_nodes_in_its_file():
    cluster = Cluster().start("a", peers="a").run(2)
    cluster.crash("a")
    assert acknowledging(cluster.start().run(3)) == "a"
    cluster.add_member("b", "a").add_member("c", "a").run(4)
    assert acknowledging(cluster) == "abc"


def test_member_whose_connection_keeps_being_replaced_is_reported_as_running_twice():
    cluster = Cluster().start().run(3)
    engine = cluster.engines["a"]

    def reported():
        node = build_status_document(engine) | {"admin": "a:1"}
        return report_duplicates({"nodes": [node]}).get("duplicates")

    for reason in ["connection reset"] * 5 + [REPLACED_REASON] * REPLACEMENTS_MIN:
        assert reported() is None
        cluster.wires.disconnect("a", "c", reason)
        cluster.run(0.5)
    assert reported() == ["c"]
    cluster.run(WINDOW_S, step=0.05)
    assert reported() is None


@pytest.mark.parametrize(("journal_id", "expected"), [("01", None), ("02", ["c"])])
def test_two_addresses_are_two_copies_only_if_their_data_differs(journal_id, expected):
    nodes = [
        {"name": "c", "admin": "old:1", "journal_id": "01"},
        {"name": "c", "admin": "new:1", "journal_id": journal_id},
        {"admin": "down:1", "error": "refused"},
    ]
    assert report_duplicates({"nodes": nodes}).get("duplicates") == expected
