"""A read index covers every acknowledged write, and a member without a quorum gets none."""

import pytest

from crowd.peers.wire import PreVoteResponse
from crowd.raft.read_index import OutstandingPreVotes, ReadIndexRound
from tests.unit.replica.cluster import Cluster


def started(size):
    cluster = Cluster(size).start()
    cluster.run_until(lambda: cluster.leader).run(1)
    return cluster.fill(3)


def response(term, commit_index=9, commit_term=None):
    return PreVoteResponse(term, False, commit_index, term if commit_term is None else commit_term)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_every_member_gets_the_leaders_commit_index_without_an_election(size):
    cluster = started(size)
    leader = cluster.engines[cluster.leader].raft
    term, committed = leader.term, leader.commit_index
    rounds = [engine.raft.start_read_index() for engine in cluster.engines.values()]
    cluster.run(2)
    assert [each.linearizable_read_index for each in rounds] == [committed] * size
    assert (leader.is_leader, leader.term) == (True, term)


def test_leader_and_follower_in_a_minority_get_no_index():
    cluster = started(5)
    minority = [cluster.leader, cluster.followers[0]]
    cluster.wires.partition(*minority)
    rounds = [cluster.engines[name].raft.start_read_index() for name in minority]
    cluster.run(3)
    assert [each.linearizable_read_index for each in rounds] == [None, None]


def test_voter_in_a_later_term_and_learner_do_not_count():
    round_ = ReadIndexRound(4, "a", {"a", "b", "c"})
    round_.record_response("a", response(4), is_voter=True)
    round_.record_response("b", response(5), is_voter=True)
    round_.record_response("c", response(4), is_voter=False)
    assert round_.linearizable_read_index is None


def test_leader_must_have_committed_in_its_own_term():
    round_ = ReadIndexRound(4, "a", {"a"})
    round_.record_response("a", response(4, commit_term=3), is_voter=True)
    assert round_.linearizable_read_index is None


def test_response_to_an_earlier_request_does_not_count_for_a_round():
    pending, round_ = OutstandingPreVotes(), ReadIndexRound(4, "a", {"a", "b"})
    pending.record_pre_vote_sent("a", None)
    pending.record_pre_vote_sent("a", round_)
    pending.record_pre_vote_sent("a", round_)
    assert [pending.pop_read_index_round_if_any("a"), pending.pop_read_index_round_if_any("a")] == [
        None,
        round_,
    ]
    pending.forget_peer("a")
    assert pending.pop_read_index_round_if_any("a") is None
