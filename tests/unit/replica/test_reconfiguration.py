"""Membership changes in a running cluster: one at a time, and effective only when durable (D14)."""

import itertools

import pytest

from crowd.model.command import AddMember, PromoteLearner, RemoveMember
from crowd.peers.wire import PreVote, PreVoteResponse, RequestVote, TimeoutNow, VoteGranted
from crowd.raft.interfaces import Role
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster
from tests.unit.replica.single_node import FakeJournal, Member


def voters(cluster):
    """Return the voters, asserting that all running members agree; removed nodes are ignored."""
    members = cluster.engines[cluster.leader].membership.config.names
    views = {
        name: cluster.engines[name].membership.voters for name in members & set(cluster.engines)
    }
    assert len(set(views.values())) == 1, views
    return set(next(iter(views.values())))


def add(cluster, name, through=None):
    """Start a node and request its addition to the cluster."""
    return cluster.add(name).add_member(name, through or cluster.leader)


def under_load(cluster, seconds):
    """Submit messages to members a, b and c for `seconds`, and return the outcomes."""
    outcomes = []
    for _ in range(round(seconds / 0.05)):
        outcomes += [cluster.post(name, b"z" * 200) for name in cluster.engines if name in "abc"]
        cluster.run(0.05)
    return outcomes


def all_accepted(results):
    assert all(len(one) == 1 and isinstance(one[0], int) for one in results)
    assert len({one[0] for one in results}) == len(results)


# --- Growing and shrinking ----------------------------------------------------------------------


def test_a_cluster_grows_from_one_to_two_to_three():
    cluster = Cluster(size=1).start().run(2).fill(5)
    cluster.crash("a")
    cluster.start("a", peers=["a", "b"]).run(2)
    cluster.add("b").add_member("b", "a").run(3)
    assert voters(cluster) == {"a", "b"}
    cluster.fill(5)
    add(cluster, "c").run(3)
    assert voters(cluster) == {"a", "b", "c"}
    cluster.converge()
    cluster.crash(cluster.leader)
    cluster.run(4).fill(3)


def test_compacted_single_node_adds_member_by_snapshot():
    cluster = Cluster(size=1, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(2).compact()
    cluster.crash("a")
    cluster.start("a", peers=["a", "b"]).run(2)
    cluster.add("b").add_member("b", "a").run(5)
    assert voters(cluster) == {"a", "b"}
    assert cluster.journals["b"].first_index > 1
    cluster.converge()


def test_a_fourth_member_joins_under_load(cluster):
    cluster.add("d").add_member("d", cluster.followers[0])
    outcomes = under_load(cluster, 4)
    cluster.run(1)
    all_accepted(outcomes)
    assert voters(cluster) == {"a", "b", "c", "d"}
    cluster.converge()


def test_node_that_was_not_added_is_not_connected(cluster):
    cluster.add("d").run(5)
    assert cluster.engines["d"].role == "unborn"
    assert voters(cluster) == {"a", "b", "c"}
    assert all("d" not in pair for pair in cluster.wires.up)
    cluster.crash("d")
    cluster.converge()


def test_new_member_is_promoted_only_after_catching_up(cluster):
    add(cluster, "d")
    cluster.slow.add("d")  # it acknowledges nothing
    cluster.run(3)
    leader = cluster.engines[cluster.leader]
    assert leader.ledger.members["d"].is_voter is False
    assert leader.membership.voters == {"a", "b", "c"}
    cluster.slow.clear()
    cluster.run(3)
    assert voters(cluster) == {"a", "b", "c", "d"}


def test_removed_member_learns_of_removal_and_does_not_disrupt(cluster):
    gone = cluster.followers[0]
    cluster.remove_member(gone, cluster.followers[1]).run(3)
    assert voters(cluster) == set(cluster.names) - {gone}
    assert cluster.engines[gone].role == "outsider"
    term = cluster.engines[cluster.leader].raft.term
    cluster.run(10)
    assert cluster.engines[cluster.leader].raft.term == term
    cluster.crash(gone)
    cluster.fill(3).converge()


def test_leader_transfers_leadership_before_its_removal(cluster):
    leader, before = cluster.leader, len(cluster.wires.sent)
    cluster.remove_member(leader, cluster.followers[0])
    outcomes = under_load(cluster, 3)
    handed = [one for one, _, m in cluster.wires.sent[before:] if isinstance(m, TimeoutNow)]
    assert handed[0] == leader
    assert voters(cluster) == set(cluster.names) - {leader}
    ((_, expelled),) = cluster.changes(cluster.leader)
    assert (type(expelled), expelled.name) == (RemoveMember, leader)
    cluster.run(3)
    all_accepted([h for h in outcomes if h and isinstance(h[0], int)])
    cluster.crash(leader)
    cluster.fill(3).converge()


def test_a_cluster_shrinks_to_one(cluster):
    for _ in range(2):
        gone = cluster.followers[0]
        cluster.remove_member(gone, cluster.leader).run(3)
        cluster.crash(gone)
    assert len(voters(cluster)) == 1
    cluster.fill(5)


def test_the_last_voter_cannot_be_removed():
    cluster = Cluster(size=1).start().run(2)
    cluster.remove_member("a", "a").run(5)
    assert cluster.engines["a"].ledger.members.keys() == {"a"}
    cluster.fill(3)


def test_a_dead_member_is_replaced(cluster):
    dead = cluster.followers[0]
    cluster.crash(dead)
    cluster.remove_member(dead, cluster.leader).run(2)
    add(cluster, "d").run(4)
    assert voters(cluster) == set(cluster.names) - {dead}
    cluster.fill(3).converge()


def test_a_member_with_a_new_disk_is_demoted_and_then_promoted(cluster):
    wiped = cluster.followers[0]
    cluster.crash(wiped)
    cluster.wipe(wiped)
    cluster.start(wiped).run(4)
    names = [(type(change).__name__, change.name) for _, change in cluster.changes(wiped)]
    assert names == [("DemoteVoter", wiped), ("PromoteLearner", wiped)]
    assert voters(cluster) == set(cluster.names)
    cluster.converge()


def test_a_member_moves_to_another_address(cluster):
    cluster.engines[cluster.leader].reconfiguration.add_member("b", "elsewhere.example:2107")
    cluster.run(2)
    for engine in cluster.engines.values():
        assert engine.ledger.members["b"].address == "elsewhere.example:2107"
    assert voters(cluster) == set(cluster.names)


# --- One change at a time ---


def steps(cluster):
    """Return the successive voter sets in log order, starting with the initial one."""
    now = {"a", "b", "c"}
    found = [set(now)]
    effective = 0
    for index, change in cluster.changes(cluster.leader):
        if change.after < effective:
            continue
        if isinstance(change, PromoteLearner):
            now.add(change.name)
        elif not isinstance(change, AddMember):
            now.discard(change.name)
        effective = index
        found.append(set(now))
    return found


def test_d14_concurrent_changes_are_serialized(cluster):
    one, two = cluster.followers
    cluster.add("d")
    cluster.add("e")
    cluster.add_member("d", one)
    cluster.add_member("e", two)
    cluster.remove_member(one, two)
    cluster.run(8)
    assert voters(cluster) == set(cluster.names) - {one}
    found = steps(cluster)
    assert all(len(first ^ second) <= 1 for first, second in itertools.pairwise(found))


def test_d14_conflicting_add_and_remove_requests_terminate(cluster):
    one, two = cluster.followers
    cluster.add("d").add_member("d", one)
    cluster.remove_member("d", two)
    cluster.run(10)
    count = len(cluster.changes(cluster.leader))
    cluster.run(10)
    assert len(cluster.changes(cluster.leader)) == count


def stall_config_writes(cluster, names):
    """Block configuration writes on these members; return the calls that resume them."""
    kept = []
    for name in names:
        journal = cluster.journals[name]
        journal.save_raft_config = lambda data, done, go=journal.save_raft_config: kept.append(
            lambda: go(data, done)
        )
    return kept


def test_d14_next_change_waits_until_majority_has_previous_one(cluster):
    leader, (one, two) = cluster.leader, cluster.followers
    kept = stall_config_writes(cluster, (one, two))
    add(cluster, "d").run(4)
    assert {type(change) for _, change in cluster.changes(leader)} == {AddMember}
    assert not cluster.engines[leader].raft.is_config_committed
    kept.pop()()
    cluster.run(4)
    assert "d" in cluster.engines[leader].membership.voters


def test_d14_configuration_takes_effect_only_when_durable(cluster):
    """A member must use the same quorum after a crash as before it."""
    slow = cluster.followers[0]
    engine = cluster.engines[slow]
    kept = stall_config_writes(cluster, [slow])
    add(cluster, "d").run(3)
    assert engine.ledger.members.keys() == {"a", "b", "c", "d"}
    assert engine.membership.voters == {"a", "b", "c"}
    assert "d" not in engine.peers.network.peers
    vars(engine.journal).pop("save_raft_config")
    for call in kept:
        call()
    cluster.run(2)
    assert voters(cluster) == {"a", "b", "c", "d"}
    assert "d" in engine.peers.network.peers


def test_d14_restart_uses_last_durable_configuration(cluster):
    slow = cluster.followers[0]
    stall_config_writes(cluster, [slow])
    add(cluster, "d").run(3)
    cluster.crash(slow)
    cluster.start(slow)
    assert cluster.engines[slow].membership.voters == {"a", "b", "c"}
    cluster.run(3)
    assert voters(cluster) == {"a", "b", "c", "d"}


def test_completed_removal_is_not_repeated_after_member_is_readded(cluster):
    one, two = cluster.followers
    add(cluster, "d").run(3)
    cluster.remove_member("d", one)
    cluster.run_until(
        lambda: not any("d" in cluster.engines[n].ledger.members for n in (one, two)), step=0.001
    )
    cluster.add_member("d", two).run(6)
    assert voters(cluster) == {"a", "b", "c", "d"}


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.long
def test_d14_cluster_converges_after_power_loss_during_change(seed):
    cluster = Cluster(seed=seed).start().run(4).fill(3)
    cluster.add("d").add_member("d", cluster.leader)
    for _ in range(4):
        cluster.run(cluster.rng.choice([0.01, 0.03, 0.1, 0.3]), step=0.005)
        cluster.crash(*cluster.engines)
        cluster.start().run(cluster.rng.choice([0.5, 1.5]))
    cluster.run(4)
    cluster.add_member("d", cluster.leader).run(6)
    assert voters(cluster) == {"a", "b", "c", "d"}
    cluster.fill(2).converge()


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.long
def test_d14_membership_changes_under_faults_lose_nothing(seed):
    """Checks I1 and I5 under partitions, stalled disks and power loss."""
    cluster = Cluster(seed=seed, checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)
    chance, acknowledged = cluster.rng, []
    cluster.add("d")
    for turn in range(80):
        fault = chance.random()
        living = sorted(cluster.engines)
        if fault < 0.05 and len(living) == 4:
            cluster.crash(chance.choice(living))
        elif fault < 0.12:
            down = [name for name in cluster.names if name not in cluster.engines]
            if down:
                cluster.start(*down)
        elif fault < 0.16:
            cluster.wires.partition(chance.choice(cluster.names))
        elif fault < 0.30:
            cluster.wires.heal()
        elif fault < 0.36:
            cluster.slow = {chance.choice(cluster.names)}
        elif fault < 0.44:
            cluster.slow.clear()
        elif fault < 0.52 and "d" in cluster.engines:
            through = chance.choice([name for name in living if name != "d"])
            if chance.random() < 0.5:
                cluster.add_member("d", through)
            else:
                cluster.remove_member("d", through)
        for name in sorted(cluster.engines):
            body = b"%d-%s" % (turn, name.encode())
            acknowledged.append((body, cluster.post(name, body)))
        cluster.run(chance.choice([0.05, 0.2, 0.5]))
        assert not cluster.fatal
    cluster.slow.clear()
    cluster.wires.heal()
    down = [name for name in cluster.names if name not in cluster.engines]
    if down:
        cluster.start(*down)
    cluster.run(10)
    cluster.add_member("d", cluster.leader).run(10)
    assert voters(cluster) == {"a", "b", "c", "d"}
    cluster.converge()
    engine = cluster.engines[cluster.leader]
    for body, outcomes in acknowledged:
        if outcomes and isinstance(outcomes[0], int):
            place = engine.ledger.locate_message(outcomes[0])
            if place.index >= engine.journal.first_index:
                assert engine.reader.read_messages(place.index)[place.offset] == body


# --- Elections, tested on a single member ---


def test_d14_vote_is_refused_to_candidate_with_older_configuration():
    member = Member()
    member.config.index = 9
    member.raft.receive_message(
        "b", RequestVote(term=3, last_index=20, last_term=2, config_index=8)
    )
    member.sync()
    assert member.pop_sent(VoteGranted) == []
    member.raft.receive_message(
        "b", RequestVote(term=4, last_index=20, last_term=2, config_index=9)
    )
    member.sync()
    assert member.pop_sent(VoteGranted) == [("b", VoteGranted(term=4))]


def test_d14_prevote_is_refused_to_candidate_with_older_configuration():
    member = Member().wait(5)
    member.config.index = 9
    for config_index, granted in ((8, False), (9, True)):
        member.raft.receive_message(
            "b", PreVote(term=9, last_index=20, last_term=2, config_index=config_index)
        )
        ((_, response),) = member.pop_sent(PreVoteResponse)
        assert response.granted is granted


def test_d14_refused_candidate_learns_commit_index():
    """It can then apply the missing change and campaign with the new configuration."""
    journal = FakeJournal()
    for index in range(2, 6):
        journal.add(b"\x00change", index, 2)
    journal.sync()
    journal.term = 2
    member = Member(journal=journal).wait(2)
    assert member.raft.commit_index == 1
    member.raft.receive_message(
        "b", PreVoteResponse(term=2, granted=False, commit_index=4, commit_term=2)
    )
    assert member.raft.commit_index == 4
    member.raft.tick()
    assert member.applied == [2, 3, 4]


@pytest.mark.parametrize(("index", "term"), [(4, 1), (9, 2)])
def test_d14_commit_index_from_divergent_log_is_ignored(index, term):
    journal = FakeJournal()
    for place in range(2, 6):
        journal.add(b"\x00change", place, 2)
    member = Member(journal=journal)
    response = PreVoteResponse(term=2, granted=False, commit_index=index, commit_term=term)
    member.raft.receive_message("b", response)
    assert member.raft.commit_index == 1


def test_d14_demoted_leader_steps_down():
    member = Member().lead()
    member.learners = {"a"}
    member.raft.on_config_changed()
    assert member.raft.role is Role.FOLLOWER
    member.wait(10)
    assert member.pop_sent(PreVote) == []


@pytest.mark.parametrize(("voter", "gone"), [("d", "d"), ("b", "a"), ("b", "c")])
def test_d14_configuration_change_discards_collected_votes(voter, gone):
    """Removing any member would otherwise turn two votes of four into a majority of three."""
    member = Member(("b", "c", "d")).campaign()
    member.raft.receive_message(voter, VoteGranted(term=member.raft.term))
    assert member.raft.role is Role.CANDIDATE
    member.remove_member(gone).sync()
    assert member.raft.role is Role.FOLLOWER
    member.raft.receive_message("b", VoteGranted(term=member.raft.term))  # already in flight
    member.raft.receive_message("c", VoteGranted(term=member.raft.term))
    assert member.sync().raft.role is Role.FOLLOWER


def test_d14_candidate_restarts_prevote_after_configuration_change():
    member = Member(("b", "c", "d")).campaign()
    term = member.raft.term
    member.remove_member("d").sync()
    requests = member.pop_sent(PreVote)
    assert [(name, request.term, request.config_index) for name, request in requests] == [
        ("b", term + 1, 1), ("c", term + 1, 1),
    ]  # fmt: skip
    for name, request in requests:
        response = PreVoteResponse(request.term, granted=True, commit_index=1, commit_term=0)
        member.raft.receive_message(name, response)
    member.wait(0.01).sync()
    member.raft.receive_message("b", VoteGranted(term=term + 1))
    assert member.raft.role is Role.LEADER


@pytest.mark.parametrize("gone", ["a", "d"])
def test_d14_configuration_change_discards_collected_prevotes(gone):
    member = Member(("b", "c", "d")).wait(2)
    ((_, request), *_) = member.pop_sent(PreVote)
    response = PreVoteResponse(request.term, granted=True, commit_index=1, commit_term=0)
    member.raft.receive_message("d", response)
    member.remove_member(gone).wait(0.01)
    assert member.raft.role is Role.FOLLOWER


def test_d14_leader_treats_promoted_member_as_recently_active():
    """Its last recorded contact as a voter predates its time as a learner."""
    member = Member(("b",)).lead()
    member.learners = {"b"}
    member.raft.on_config_changed()
    member.wait(5)
    member.learners = set()
    member.raft.on_config_changed()
    assert member.wait(0.1).raft.role is Role.LEADER
    assert member.wait(5).raft.role is Role.FOLLOWER  # it then fails to respond as a voter


def test_d14_configuration_change_cancels_leadership_transfer():
    """A demoted transfer target must not start an election when it is promoted again."""
    member = Member(("b", "c")).append(sent_us=1)
    member.raft.receive_message("b", TimeoutNow(term=5))
    member.learners = {"a"}
    member.raft.on_config_changed()
    member.sync()
    member.learners = set()
    member.raft.on_config_changed()
    for _ in range(40):
        member.wait(0.1).append(sent_us=1)
    assert member.raft.term == 5


def test_d14_configuration_is_settled_when_majority_of_voters_has_it():
    member = Member(("b", "c", "d", "e")).lead()
    member.raft.receive_message("c", VoteGranted(term=member.raft.term))
    member.sync()
    last = member.journal.last_index
    member.acknowledge("b", last).acknowledge("c", last)
    assert member.raft.is_config_committed
    member.config.index = 2
    member.acknowledge("b", last, config_index=2).acknowledge("c", last, config_index=1)
    assert not member.raft.is_config_committed
    member.learners = {"d"}
    member.acknowledge("d", last, config_index=2)
    assert not member.raft.is_config_committed
    member.acknowledge("c", last, config_index=2)
    assert member.raft.is_config_committed
