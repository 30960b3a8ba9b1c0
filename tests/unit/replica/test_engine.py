"""Engine guarantees in an in-process cluster: acknowledgement, failover and backpressure."""

import msgspec
import pytest
from twisted.python.failure import Failure

from crowd.model.command import (
    ApplyConfig,
    DemoteVoter,
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    SkipMessages,
)
from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    MalformedError,
    NoQuorumError,
    OutcomeUnknownError,
)
from crowd.model.message import ConsumerId
from crowd.peers.transport import ROTATION_REASON
from crowd.peers.wire import (
    AppendEntries,
    AppendResponse,
    ForwardedProposal,
    RequestVote,
    TimeoutNow,
    VoteGranted,
)
from crowd.raft.interfaces import Role
from crowd.replica.delivery_lease import DELIVERY_LEASE_S, NEW_LEADER_WAIT_S
from crowd.replica.dependencies import DiskSpace
from crowd.replica.proposer import IN_FLIGHT_MAX
from tests.unit.replica.cluster import LEADS, REST_API, Cluster


def failure(results):
    (outcome,) = results
    assert isinstance(outcome, Failure)
    return outcome.value


def test_cluster_bootstraps_and_every_node_accepts_messages(cluster):
    replies = [cluster.post(name) for name in cluster.names]
    cluster.run(0.5)
    assert sorted(outcome for [outcome] in replies) == [1, 2, 3]
    cluster.converge()


def test_single_node_cluster_bootstraps_immediately():
    alone = Cluster(size=1).start().run(2)
    replies = alone.post("a")
    alone.run(0.2)
    assert replies == [1]


def test_bootstrap_waits_for_all_members():
    partial = Cluster().start("a", "b").run(10)
    assert partial.leader is None
    assert {e.role for e in partial.engines.values()} == {"unborn"}
    partial.start("c").run(4)
    assert partial.leader


def test_concurrent_messages_share_log_entries(cluster):
    node = cluster.followers[0]
    before = cluster.journals[node].last_index
    replies = [cluster.post(node) for _ in range(500)]
    cluster.run(0.5)
    assert sorted(outcome for [outcome] in replies) == list(range(1, 501))
    assert cluster.journals[node].last_index - before <= IN_FLIGHT_MAX


@pytest.mark.parametrize("where", ["leader", "followers"])
def test_i1_nothing_is_acknowledged_before_a_majority_has_it_on_disk(cluster, where):
    """I1: no producer is acknowledged while the leader's disk, or both followers', is stalled."""
    slow = [cluster.leader] if where == "leader" else cluster.followers
    cluster.slow.update(slow)
    replies = {name: cluster.post(name) for name in cluster.names}
    cluster.run(1)
    assert not any(replies.values())
    cluster.slow.clear()
    cluster.run(0.5)
    assert all(isinstance(outcome, int) for [outcome] in replies.values())


def test_i1_one_slow_follower_does_not_delay_commits(cluster):
    cluster.slow.add(cluster.followers[0])
    replies = {name: cluster.post(name) for name in cluster.names}
    cluster.run(0.3)
    assert all(replies.values())


def test_i1_follower_acknowledges_only_durable_entries(cluster):
    claims = []
    send = cluster.wires.send

    def watched(one, two, message):
        if isinstance(message, AppendResponse) and message.success:
            claims.append(message.next_index - 1 <= cluster.journals[one].durable_index)
        return send(one, two, message)

    cluster.wires.send = watched
    for turn in range(30):
        cluster.slow = {name for name in cluster.names if cluster.rng.random() < 0.4}
        cluster.post(cluster.names[turn % 3])
        cluster.run(0.1)
    assert claims
    assert all(claims)


def test_votes_are_sent_only_after_term_and_vote_are_durable(cluster):
    """D7, D8: a member with a stalled disk neither campaigns nor votes."""
    send = cluster.wires.send
    early = []

    def watched(one, two, message):
        if isinstance(message, (RequestVote, VoteGranted)):
            vote = one if isinstance(message, RequestVote) else two
            early.append(cluster.journals[one]._hard_state.stored != (message.term, vote))
        return send(one, two, message)

    cluster.wires.send = watched
    leader = cluster.leader
    cluster.slow.update(cluster.followers)
    cluster.crash(leader)
    cluster.run(5)
    assert cluster.leader is None
    cluster.slow.clear()
    cluster.run(5)
    assert cluster.leader
    assert early
    assert not any(early)


def test_i2_each_message_is_accepted_once_across_leader_crash(cluster):
    """I2: proposals forwarded to the failed leader are proposed again and get one position."""
    leader = cluster.leader
    living = cluster.followers
    replies = [cluster.post(name, b"%d" % turn) for turn, name in enumerate(living * 20)]
    cluster.run(0.02)
    cluster.crash(leader)
    cluster.run(4)
    positions = [outcome for [outcome] in replies]
    assert all(isinstance(position, int) for position in positions)
    assert len(set(positions)) == len(positions)
    assert {e.ledger.last_position for e in cluster.engines.values()} == {len(positions)}
    cluster.start(leader)
    cluster.converge()


def test_duplicate_proposal_is_accepted_once(cluster):
    node = cluster.followers[0]
    send = cluster.wires.send

    def doubled(one, two, message):
        if isinstance(message, ForwardedProposal):
            send(one, two, message)
            cluster.engines[cluster.leader].applier.unapplied_batches.clear()
        return send(one, two, message)

    cluster.wires.send = doubled
    replies = [cluster.post(node) for _ in range(10)]
    cluster.run(1)
    cluster.wires.deliver()
    assert sorted(outcome for [outcome] in replies) == list(range(1, 11))
    assert cluster.engines[node].ledger.last_position == 10
    cluster.converge()


def test_commit_of_membership_change_is_sent_to_followers_immediately(cluster):
    """D14: followers need the new configuration even if the leader fails before its next heartbeat."""
    engine = cluster.engines[cluster.leader]
    other = next(name for name in cluster.engines if name != cluster.leader)
    changed = engine.ledger.last_membership_change_index
    engine._last_forwarded.clear()
    assert engine.needs_commit_index_now(other, changed - 1)
    assert not engine.needs_commit_index_now(other, changed)


def test_partitioned_leader_acknowledges_nothing(cluster):
    """D2: its producers get an unknown outcome, and it stops delivering."""
    leader = cluster.leader
    cluster.wires.partition(leader)
    replies = cluster.post(leader, b"lost?")
    cluster.run(0.6)
    assert not cluster.engines[leader].lease.is_valid()
    cluster.run(6)
    assert isinstance(failure(replies), OutcomeUnknownError)
    assert cluster.leader != leader
    assert cluster.engines[leader].raft.role is not Role.LEADER
    cluster.wires.heal()
    cluster.converge()


def test_message_without_leader_fails_with_no_quorum(cluster):
    for name in cluster.followers:
        cluster.crash(name)
    (left,) = cluster.engines
    cluster.run(3)
    replies = cluster.post(left)
    cluster.run(6)
    assert isinstance(failure(replies), NoQuorumError)


def test_acknowledged_messages_survive_crash_of_all_nodes(cluster):
    replies = [cluster.post(name) for name in cluster.names * 10]
    cluster.run(0.5)
    positions = [outcome for [outcome] in replies]
    for name in cluster.names:
        cluster.crash(name)
    cluster.start().run(4)
    assert {e.ledger.last_position for e in cluster.engines.values()} == {len(positions)}
    cluster.converge()


def test_restarted_follower_catches_up(cluster):
    away = cluster.followers[0]
    cluster.crash(away)
    for _ in range(50):
        cluster.post(cluster.leader, b"x" * 100_000)
        cluster.run(0.02)
    cluster.start(away)
    cluster.converge()
    assert cluster.engines[away].ledger.last_position == 50


def test_only_conflicting_log_tail_is_truncated(cluster):
    """D1: the old leader keeps the prefix that it shares with the new one."""
    leader = cluster.leader
    shared = cluster.journals[leader].last_index
    cluster.wires.partition(leader)
    for _ in range(5):
        cluster.post(leader, b"tail")
        cluster.run(0.1)
    assert cluster.journals[leader].last_index > shared
    cluster.run(3)
    for _ in range(5):
        cluster.post(cluster.leader, b"kept")
        cluster.run(0.1)
    removed = []
    journal = cluster.journals[leader]
    delete = journal.deleteEntriesFrom
    journal.deleteEntriesFrom = lambda start: (removed.append(start), delete(start))
    cluster.wires.heal()
    cluster.converge()
    assert removed
    assert min(removed) >= shared


def test_resent_entries_do_not_truncate_log(cluster):
    """Covers D1."""
    node = cluster.followers[0]
    for _ in range(3):
        cluster.post(node)
        cluster.run(0.1)
    journal, raft = cluster.journals[node], cluster.engines[node].raft
    before = list(journal[:])
    resent = AppendEntries(
        term=raft.term, commit_index=1, prev_index=1, prev_term=0, sent_us=0,
        entries=tuple(before[1:3]),
    )  # fmt: skip
    raft.receive_message(cluster.leader, resent)
    assert list(journal[:]) == before


def test_acknowledgement_from_earlier_term_is_ignored(cluster):
    """Covers D3."""
    leader = cluster.leader
    raft = cluster.engines[leader].raft
    peer = cluster.followers[0]
    cluster.slow.update(cluster.followers)
    replies = cluster.post(leader)
    cluster.run(0.1)
    late = AppendResponse(
        term=raft.term - 1,
        next_index=10**6,
        success=True,
        reset=False,
        sent_us=0,
        config_index=0,
        has_all_payloads=True,
    )
    for name in cluster.followers:
        raft.receive_message(name, late)
    cluster.run(0.1)
    assert raft.match_index(peer) < 10**6
    assert not replies


def test_wiped_node_is_learner_until_caught_up(cluster):
    """D8: it lost its vote record, so it does not vote until a committed entry promotes it."""
    wiped, other = cluster.followers
    for _ in range(5):
        cluster.post(other)
        cluster.run(0.1)
    cluster.crash(wiped)
    cluster.wipe(wiped)
    cluster.start(wiped)
    cluster.run(0.1)
    assert cluster.engines[wiped].role == "learner"
    cluster.converge()
    assert cluster.engines[wiped].role == "follower"
    assert (
        cluster.engines[wiped].ledger.members[wiped].journal_id
        == cluster.journals[wiped].journal_id
    )


def test_two_wiped_nodes_of_three_do_not_elect_each_other(cluster):
    cluster.post(cluster.leader)
    cluster.run(0.3)
    for name in cluster.names:
        cluster.crash(name)
    for name in ("b", "c"):
        cluster.wipe(name)
    cluster.start().run(20)
    assert cluster.leader is None
    assert {cluster.engines[name].role for name in ("b", "c")} == {"learner"}


def test_stopping_leader_transfers_leadership_and_loses_no_request(cluster):
    leader = cluster.leader
    stopped = []
    replies = [cluster.post(name) for name in cluster.names]
    cluster.engines[leader].stopService().addBoth(stopped.append)
    refused = cluster.post(leader)
    assert isinstance(failure(refused), DrainingError)
    cluster.run(1)
    assert stopped == [None]
    assert all(isinstance(outcome, int) for [outcome] in replies)
    assert cluster.leader not in {None, leader}


def test_d13_leader_validates_own_commands_before_appending(cluster):
    """An entry that cannot be applied would stop every node."""
    engine = cluster.engines[cluster.leader]
    before = cluster.journals[cluster.leader].last_index
    with pytest.raises(MalformedError):
        engine.try_propose(DemoteVoter(name="b", after=0))
    cluster.run(0.5)
    assert cluster.journals[cluster.leader].last_index == before
    cluster.converge()


def test_leadership_transfer_waits_for_last_proposals(cluster):
    """The successor needs the stopping leader's final entries in its log to be elected."""
    leader, stopped = cluster.leader, []
    term = cluster.engines[leader].raft.term
    assert cluster.engines[leader].try_propose(MarkMessagesDelivered(ConsumerId(1), ((1, 1),)))
    cluster.engines[leader].stopService().addBoth(stopped.append)
    cluster.run(0.4)
    assert stopped == [None]
    assert cluster.leader not in {None, leader}
    assert cluster.engines[cluster.leader].raft.term == term + 1  # elected in the first round


def test_leaving_hooks_run_before_leadership_transfer(cluster):
    """Delivery uses the hook to record its progress in the successor's log."""
    leader = cluster.leader
    engine, hook_results = cluster.engines[leader], []
    command = PauseOrResumeConsumer(ConsumerId(1), "pause")
    engine.leaving_hooks.append(lambda: hook_results.append(engine.try_propose(command)))
    follower = next(name for name in cluster.names if name != leader)
    cluster.engines[follower].leaving_hooks.append(
        lambda: hook_results.append("who follows has no say")
    )
    engine.stopService()
    cluster.run(1)
    assert hook_results == [True]
    heir = cluster.engines[cluster.leader]
    assert cluster.leader != leader
    assert heir.ledger.consumers[ConsumerId(1)].paused


def test_single_node_persists_final_proposals_before_stopping():
    """No peer has them, so losing them would cause redelivery."""
    cluster = Cluster(size=1).start().run(2).fill(3)
    (name,) = cluster.names
    engine = cluster.engines[name]
    command = MarkMessagesDelivered(consumer=1, ranges=((1, 3),))
    engine.leaving_hooks.append(lambda: engine.try_propose(command))
    ended = []
    engine.stopService().addBoth(ended.append)
    cluster.run_until(lambda: ended)
    assert ended == [None]
    del cluster.engines[name], cluster.writers[name]
    cluster.disks[name].crash(cluster.rng)
    cluster.start(name).run(2)
    assert cluster.engines[name].ledger.delivery_watermark(1) == 3


def test_stopping_leader_does_not_campaign_again(cluster):
    leader = cluster.leader
    engine, stopped = cluster.engines[leader], []
    engine.stopService().addBoth(stopped.append)
    assert not engine.can_campaign()


def test_followers_elect_within_one_second_of_leader_crash(cluster):
    """The closed connections trigger the election before the full election timeout."""
    cluster.crash(cluster.leader)
    cluster.run(0.9)
    assert cluster.leader


@pytest.mark.parametrize(
    ("reason", "gap_s", "is_kept"),
    [(ROTATION_REASON, 0.45, True), (ROTATION_REASON, 2.0, False), ("reset", 0.45, False)],
)
def test_leader_has_the_election_timeout_to_reconnect_in_a_ca_rotation(
    cluster, reason, gap_s, is_kept
):
    leader, wires = cluster.leader, cluster.wires
    for follower in sorted(wires.ends.keys() - {leader}):
        wires.disconnect(leader, follower, reason)
    wires.partition(leader)
    cluster.run(gap_s)
    wires.heal()
    cluster.run(2)
    assert cluster.leader
    assert (cluster.leader == leader) == is_kept


def test_i4_new_leader_waits_for_previous_lease_to_expire(cluster):
    """A partitioned old leader may keep delivering for half a second."""
    engines = [cluster.engines[name] for name in cluster.followers]
    cluster.wires.partition(cluster.leader)
    cluster.run_until(lambda: any(engine.raft.is_caught_up_leader for engine in engines))
    (elected,) = (engine for engine in engines if engine.raft.is_caught_up_leader)
    elected_s = elected.raft.leader_since_s
    cluster.run_until(elected.lease.is_valid)
    assert cluster.clock.seconds() - elected_s >= NEW_LEADER_WAIT_S > DELIVERY_LEASE_S


def test_leader_by_transfer_delivers_immediately(cluster):
    """The previous leader has already stopped delivering."""
    leader, others = cluster.leader, cluster.followers
    cluster.engines[leader].stopService()
    cluster.run_until(lambda: any(cluster.engines[name].raft.is_leader for name in others))
    cluster.run(0.1)
    assert cluster.leader in others


def test_i4_leader_steps_down_after_failed_transfer(cluster):
    """The target may still be elected late, and would then deliver immediately."""
    leader = cluster.leader
    engine, term = cluster.engines[leader], cluster.engines[leader].raft.term
    send = cluster.wires.send

    def without_the_heir(one, two, message):
        return None if isinstance(message, TimeoutNow) else send(one, two, message)

    cluster.wires.send = without_the_heir
    engine._start_leadership_transfer()
    cluster.run_until(lambda: not engine.raft.is_leader)
    cluster.run(3)
    assert cluster.engines[cluster.leader].raft.term > term


def test_a_partitioned_follower_does_not_disturb_the_leader(cluster):
    """L5: pre-vote keeps the term unchanged."""
    leader, term = cluster.leader, cluster.engines[cluster.leader].raft.term
    cluster.wires.partition(cluster.followers[0])
    cluster.run(5)
    cluster.wires.heal()
    cluster.converge()
    assert (cluster.leader, cluster.engines[leader].raft.term) == (leader, term)


def test_i7_messages_are_rejected_while_disk_is_full(cluster):
    cluster.space = DiskSpace(free_bytes=100 << 20, total_bytes=200 << 30)
    cluster.run(1)
    assert isinstance(failure(cluster.post("a")), BacklogFullError)
    cluster.space = DiskSpace(free_bytes=100 << 30, total_bytes=200 << 30)
    cluster.run(1)
    replies = cluster.post("a")
    cluster.run(0.3)
    assert replies == [1]


def test_i7_full_backlog_blocks_consumers_routes_on_every_node(cluster):
    engine, names = cluster.engines[cluster.leader], list(cluster.engines)
    other = msgspec.structs.replace(LEADS, path="/other")
    small = msgspec.structs.replace(REST_API, routes=("/leads",), backlog_bytes=5)
    engine.try_propose(ApplyConfig(cluster.leader, bytes(32), (other,), (small,)))
    cluster.run(0.3)
    replies = cluster.post("a", b"x" * 5)
    cluster.run(1)
    assert replies == [1]
    for name in names:
        error = failure(cluster.post(name))
        assert isinstance(error, BacklogFullError)
        assert "rest-api" in error.reason
    open_still = [cluster.post(name, route=2) for name in names]
    engine.try_propose(SkipMessages(1, 1))
    cluster.run(1)
    replies = [cluster.post(name) for name in names]
    cluster.run(0.3)
    assert sorted(outcome for [outcome] in open_still + replies) == [2, 3, 4, 5, 6, 7]


def test_i7_rejection_starts_with_entry_that_fills_backlog(cluster):
    """Waiting for the periodic check could admit thousands more messages."""
    leader = cluster.leader
    small = msgspec.structs.replace(REST_API, routes=(), backlog_messages=10)
    cluster.engines[leader].try_propose(ApplyConfig(leader, bytes(32), (), (small,)))
    cluster.run(0.3)
    outcomes = []
    for _ in range(100):
        outcomes.append(cluster.post(leader))
        cluster.run(0.01)
    cluster.run(0.3)
    errors = [failure(each) for each in outcomes if not isinstance(each[0], int)]
    assert 10 <= len(outcomes) - len(errors) <= 14, "at most the messages in flight"
    assert {type(error) for error in errors} == {BacklogFullError}
    waits = {error.retry_after_s for error in errors}
    assert waits == {1, 2}, "nothing is known yet of how fast it drains"


def test_malformed_forwarded_proposal_is_not_appended(cluster):
    """D13: the leader disconnects the sender and keeps running."""
    leader, peer = cluster.leader, cluster.followers[0]
    before = cluster.journals[leader].last_index
    cluster.engines[leader].peers.on_peer_message(
        peer, ForwardedProposal(command=b"\xff\x00garbage")
    )
    assert frozenset((leader, peer)) not in cluster.wires.up
    assert cluster.journals[leader].last_index == before
    cluster.converge()


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.long
def test_kills_partitions_and_slow_disks_lose_nothing(seed):
    """Checks I1, I2 and I5 under seeded faults; every acknowledged position must survive."""
    cluster = Cluster(seed=seed).start().run(4)
    chance, acknowledged = cluster.rng, []
    for turn in range(150):
        fault = chance.random()
        if fault < 0.06 and len(cluster.engines) == 3:
            cluster.crash(chance.choice(sorted(cluster.engines)))
        elif fault < 0.12:
            down = [name for name in cluster.names if name not in cluster.engines]
            if down:
                cluster.start(*down)
        elif fault < 0.18:
            cluster.wires.partition(chance.choice(cluster.names))
        elif fault < 0.28:
            cluster.wires.heal()
        elif fault < 0.36:
            cluster.slow = {chance.choice(cluster.names)}
        elif fault < 0.42:
            cluster.slow.clear()
        for name in sorted(cluster.engines):
            for _ in range(chance.randrange(3)):
                body = b"%d-%s-%d" % (turn, name.encode(), len(acknowledged))
                acknowledged.append((body, cluster.post(name, body)))
        cluster.run(chance.choice([0.02, 0.1, 0.4]), step=0.01)
    cluster.slow.clear()
    cluster.wires.heal()
    down = [name for name in cluster.names if name not in cluster.engines]
    if down:
        cluster.start(*down)
    cluster.converge(10)
    engine = cluster.engines[cluster.leader]
    seen = set()
    for body, replies in acknowledged:
        if replies and isinstance(replies[0], int):
            place = engine.ledger.locate_message(replies[0])
            assert engine.reader.read_messages(place.index)[place.offset] == body
            assert replies[0] not in seen
            seen.add(replies[0])
    assert seen


@pytest.mark.parametrize("size", [1, 3])
def test_engine_stops_only_after_the_tick_that_acknowledges_its_last_producer(size):
    """Otherwise the rest of that tick would use closed files."""
    cluster = Cluster(size=size).start().run(2).fill(1)
    name = (cluster.followers or [cluster.leader])[0]
    engine, was_stopped, ended = cluster.engines[name], [], []
    engine.applied_hooks.append(lambda: was_stopped.append(engine.scheduler.is_stopped))
    reply = cluster.post(name)
    engine.stopService().addBoth(ended.append)
    cluster.run_until(lambda: ended)
    assert isinstance(reply[0], int)
    assert set(was_stopped) == {False}
