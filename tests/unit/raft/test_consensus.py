"""Each pysyncobj override, tested on a single member with a fake journal and no network.

A prefix such as ``d1`` or ``l5`` names the defect in docs/internals/engine-defects.md that the
override fixes.
"""

import random

import pytest

from crowd.model.errors import FatalError, PeerRejectedError
from crowd.peers.wire import (
    AppendEntries,
    AppendResponse,
    PreVote,
    PreVoteResponse,
    RequestVote,
    TimeoutNow,
    VoteGranted,
)
from crowd.raft import consensus
from crowd.raft.follower import TERM_STEP_MAX
from crowd.raft.interfaces import Role
from crowd.raft.replication import WINDOW_MESSAGES
from tests.unit.replica.single_node import Member, entry


def test_d1_truncation_begins_at_the_first_conflict():
    member = Member().append(entry(2), entry(3), entry(4)).sync()
    member.append(entry(2), entry(3, 6), term=6)
    assert member.journal.log[1:] == [entry(2), entry(3, 6)]


def test_d1_truncating_what_is_committed_is_fatal():
    member = Member().append(entry(2), entry(3), commit=3).sync()
    with pytest.raises(FatalError, match="this node committed it with term 5"):
        member.append(entry(2), entry(3, 6), term=6)


def test_d2_heartbeat_commits_only_matched_prefix():
    member = Member().append(entry(2), entry(3), entry(4)).sync()
    member.append(term=6, prev=(2, 5), commit=4)
    assert member.raft.commit_index == 2


def test_d3_acknowledgement_from_earlier_term_is_ignored():
    member = Member().lead()
    last = member.journal.last_index
    member.acknowledge("b", last, term=member.raft.term - 1)
    assert member.raft.commit_index < last
    member.acknowledge("b", last)
    assert member.raft.commit_index == last


def test_d7_commit_waits_for_the_leaders_own_disk():
    member = Member().lead().propose()
    last = member.journal.last_index
    member.acknowledge("b", last).acknowledge("c", last)
    assert member.raft.commit_index == last - 1
    member.sync()
    assert member.raft.commit_index == last
    assert member.applied[-1] == last


def test_d7_an_acknowledgement_waits_for_the_followers_disk():
    member = Member().append(entry(2), entry(3))
    assert member.pop_sent(AppendResponse) == []  # not even the term is on disk
    member.sync()
    assert {response.next_index for _, response in member.pop_sent(AppendResponse)} == {2, 4}
    member.append(entry(4), prev=(3, 5))
    assert [response.next_index for _, response in member.pop_sent(AppendResponse)] == [4]
    member.sync()
    assert [response.next_index for _, response in member.pop_sent(AppendResponse)] == [5]


def test_d8_vote_is_sent_only_when_durable():
    member = Member()
    member.raft.receive_message("b", RequestVote(term=3, last_index=1, last_term=0, config_index=0))
    assert member.pop_sent(VoteGranted) == []
    member.sync()
    assert member.pop_sent(VoteGranted) == [("b", VoteGranted(term=3))]


def test_d8_candidate_leads_only_when_its_own_vote_is_durable():
    member = Member().campaign()
    member.journal.vote_pending = True
    member.raft.receive_message("b", VoteGranted(term=member.raft.term))
    assert member.raft.role is Role.CANDIDATE
    assert member.sync().raft.role is Role.LEADER


def test_d8_learner_does_not_vote_campaign_or_count_for_quorum():
    member = Member()
    member.learners = {"a"}
    member.raft.receive_message("b", RequestVote(term=3, last_index=1, last_term=0, config_index=0))
    member.sync().wait(10)
    assert member.pop_sent(VoteGranted) == member.pop_sent(PreVote) == []
    leader = Member().lead()
    leader.learners = {"b"}
    leader.acknowledge("b", leader.journal.last_index)
    assert leader.raft.commit_index < leader.journal.last_index


def test_d10_reset_below_match_index_is_ignored():
    member = Member().lead()
    last = member.journal.last_index
    member.acknowledge("b", last)
    member.pop_sent(AppendEntries)
    member.acknowledge("b", 0, success=False, reset=True)
    assert member.raft.match_index("b") == last
    member.propose()
    sent = [(each.prev_index, len(each.entries)) for _, each in member.pop_sent(AppendEntries, "b")]
    assert sent == [(last, 1)], "replication continues without a probe"


def test_d13_apply_failure_is_fatal_and_does_not_advance_applied_index():
    member = Member().append(entry(2), entry(3), commit=3)

    def broken(index, term, command):
        raise FatalError(f"entry {index}")

    member.apply_entry = broken
    with pytest.raises(FatalError, match="entry 2"):
        member.wait(0.1)
    assert member.raft.applied_index == 1


@pytest.mark.parametrize(("term", "committed"), [(5, 3), (4, 1), (0, 1)])
def test_d14_active_configuration_entry_is_committed_at_startup(term, committed):
    """A voter that rejects an older configuration must be able to report this commit index."""
    member = Member().append(entry(2), entry(3), entry(4)).sync()
    again = Member(journal=member.journal, config=(3, term))
    assert again.raft.commit_index == committed


def test_d15_duplicate_votes_count_once():
    member = Member(("b", "c", "d", "e")).campaign()
    for _ in range(5):
        member.clock.advance(0.001)
        member.raft.receive_message("b", VoteGranted(term=member.raft.term))
    assert member.raft.role is Role.CANDIDATE
    member.raft.receive_message("c", VoteGranted(term=member.raft.term))
    assert member.raft.role is Role.LEADER


def test_d17_node_missing_committed_entries_cannot_campaign_or_get_vote():
    """Otherwise a member restored from an older copy of its disk could elect it."""
    member = Member().append(entry(2)).sync()
    member.append(prev=(9, 5), commit=8)
    member.wait(10).wait(10).sync()
    assert member.pop_sent(PreVote) == []
    for term, last_index, votes in ((7, 7, 0), (8, 8, 1)):
        request = RequestVote(term=term, last_index=last_index, last_term=6, config_index=0)
        member.raft.receive_message("c", request)
        member.sync()
        assert len(member.pop_sent(VoteGranted)) == votes


def test_l1_probing_sends_no_entries_and_next_index_only_decreases():
    member = Member().lead()
    member.propose(10).pop_sent(AppendEntries)
    places = []
    for hint in (9, 5, 7, 3):
        member.acknowledge("c", hint - 1, success=False, reset=True).wait(0.2)
        sent = [m for name, m in member.pop_sent(AppendEntries) if name == "c"]
        assert all(m.entries == () for m in sent)
        places += [m.prev_index for m in sent]
    assert places == sorted(places, reverse=True)


def test_l2_a_mismatch_names_the_first_index_of_the_conflicting_term():
    member = Member().append(entry(2, 3), *(entry(n, 4) for n in range(3, 50)), term=4).sync()
    member.pop_sent(AppendResponse)
    member.append(term=6, prev=(49, 5)).sync()
    ((_, response),) = member.pop_sent(AppendResponse)
    assert (response.success, response.next_index) == (False, 3)


def test_l3_entries_in_flight_are_limited_by_window():
    member = Member().lead()
    member.acknowledge("b", 1)
    member.pop_sent(AppendEntries)
    member.propose(3 * WINDOW_MESSAGES)
    sent = [m for name, m in member.pop_sent(AppendEntries) if name == "b" and m.entries]
    assert len(sent) <= WINDOW_MESSAGES
    member.acknowledge("b", sent[-1].entries[-1][1])
    assert [m for name, m in member.pop_sent(AppendEntries) if name == "b" and m.entries]


def leading():
    """Return a leader with one committed entry of its term and one in flight to b."""
    member = Member(batch_delay_s=consensus.BATCH_DELAY_S).lead()
    member.acknowledge("b", member.journal.last_index)
    member.raft.propose(b"first")
    member.raft.tick()
    member.pop_sent(AppendEntries)
    return member


def appended(member):
    """Return the number of entries in each AppendEntries sent to b."""
    return [len(m.entries) for _, m in member.pop_sent(AppendEntries, "b")]


def test_proposals_are_batched_while_entries_are_in_flight():
    member = leading()
    last = member.journal.last_index
    for _ in range(3):
        member.raft.propose(b"more")
        member.raft.tick()
    assert (member.journal.last_index, member.raft.buffered_proposal_count) == (last, 3)
    member.sync()
    assert (member.journal.last_index, appended(member)) == (last, [])
    member.acknowledge("b", last)
    assert (member.raft.commit_index, member.raft.buffered_proposal_count) == (last, 0)
    (message,) = [m for _, m in member.pop_sent(AppendEntries, "b")]
    assert (len(message.entries), message.commit_index) == (3, last)


def test_batch_is_appended_after_timeout_despite_slow_disk():
    member = leading()
    member.raft.propose(b"more")
    member.wait(consensus.BATCH_DELAY_S / 2)
    assert appended(member) == []
    member.raft.propose(b"and more")
    member.wait(consensus.BATCH_DELAY_S)
    assert appended(member) == [2]


def test_batch_is_appended_at_size_threshold():
    member = leading()
    member.raft.propose(bytes(consensus.BATCH_FLUSH_BYTES - 2))
    member.raft.tick()
    assert appended(member) == []
    member.raft.propose(b"m")
    member.raft.tick()
    assert sum(appended(member)) == 2


def test_batched_proposals_are_dropped_on_step_down():
    member = leading()
    last = member.journal.last_index
    member.raft.propose(b"more")
    member.raft.step_down()
    member.raft.tick()
    assert (member.journal.last_index, member.raft.buffered_proposal_count) == (last, 0)


def test_l5_campaign_requires_prevote_majority():
    member = Member().wait(5)
    assert member.raft.term == 0
    assert member.pop_sent(RequestVote) == []
    member.campaign()
    assert member.raft.role is Role.CANDIDATE


def test_l5_stale_leader_is_rejected_with_current_term():
    member = Member().append(term=5).sync()
    member.pop_sent(AppendResponse)
    member.append(term=3, leader="c")
    ((name, response),) = member.pop_sent(AppendResponse)
    assert (name, response.term, response.success) == ("c", 5, False)


def test_l5_a_follower_with_a_live_leader_grants_no_pre_vote():
    member = Member().append(term=5).sync()
    member.raft.receive_message("c", PreVote(term=6, last_index=9, last_term=5, config_index=0))
    ((_, response),) = member.pop_sent(PreVoteResponse)
    assert not response.granted
    member.wait(consensus.ELECTION_MIN_S + 0.01)
    member.raft.receive_message("c", PreVote(term=6, last_index=9, last_term=5, config_index=0))
    assert member.pop_sent(PreVoteResponse)[-1][1].granted


def test_l5_a_leader_without_a_majority_steps_down():
    member = Member().lead()
    for _ in range(20):
        member.wait(0.1)
    assert member.raft.role is Role.FOLLOWER


@pytest.mark.parametrize(("late_s", "role"), [(-0.01, Role.LEADER), (0.01, Role.CANDIDATE)])
def test_votes_expire_after_leader_quorum_timeout(late_s, role):
    """A suspended candidate reads old votes when it resumes, before its next tick."""
    member = Member().campaign()
    member.clock.advance(consensus.LEADER_FALLBACK_S + late_s)
    member.raft.receive_message("b", VoteGranted(term=member.raft.term))
    assert member.raft.role is role


def test_l7_new_commit_index_is_sent_immediately():
    member = Member().lead()
    last = member.journal.last_index
    member.acknowledge("c", 1).pop_sent(AppendEntries)
    member.acknowledge("b", last)
    assert ("b", last) in [(n, m.commit_index) for n, m in member.pop_sent(AppendEntries)]


def test_commit_index_is_deferred_to_heartbeat_if_no_follower_waits():
    member = Member().lead()
    member.waiting = set()
    last = member.journal.last_index
    member.acknowledge("c", 1).pop_sent(AppendEntries)
    member.acknowledge("b", last)
    assert member.raft.commit_index == last
    assert member.pop_sent(AppendEntries) == []
    member.wait(0.2)
    assert {m.commit_index for _, m in member.pop_sent(AppendEntries)} == {last}


def test_leadership_transfer_skips_prevote():
    member = Member().append(term=5).sync()
    member.raft.receive_message("b", TimeoutNow(term=5))
    member.wait(0.01).sync()
    assert {name for name, _ in member.pop_sent(RequestVote)} == {"b", "c"}


def two_leaders():
    """Return (member, term) for a leader and for a follower of b."""
    leader, follower = Member().lead(), Member().append(entry(2)).sync()
    return (leader, leader.raft.term), (follower, 5)


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
def test_second_leader_in_same_term_is_rejected_without_state_change(place):
    member, term = two_leaders()[place]
    before = member.state
    with pytest.raises(PeerRejectedError, match=f"claims to be leader of term {term}"):
        member.append(entry(2, term), term=term, leader="c")
    assert member.state == before


def impossible(term):
    """Return messages, by category, that no correct peer can send in `term`."""
    far = term + TERM_STEP_MAX + 1
    return {
        "a jump of the term": [
            AppendEntries(far, 1, 1, 0, 1, ()),
            AppendResponse(far, 2, True, False, 1, 0, True),
            RequestVote(far, 9, 1, 0),
            VoteGranted(far),
            PreVote(far, 9, 1, 0),
            PreVoteResponse(far, False, 1, 0),
            TimeoutNow(far),
        ],
        "a log of a later term": [
            AppendEntries(term, 1, 2, term + 1, 1, ()),
            RequestVote(term, 9, term + 1, 0),
            PreVote(term, 9, term, 0),
        ],
        "entries of a term before the one in front of them": [
            AppendEntries(term, 1, 2, term, 1, ((b"x", 3, term - 1),)),
        ],
    }


@pytest.mark.parametrize("what", impossible(5))
@pytest.mark.parametrize("leads", [True, False])
def test_impossible_terms_are_rejected_without_state_change(what, leads):
    member = Member().lead() if leads else Member().append(entry(2)).sync()
    before = member.state
    for message in impossible(member.raft.term)[what]:
        with pytest.raises(PeerRejectedError):
            member.raft.receive_message("c", message)
        assert member.state == before


def test_quorum_contact_time_is_heartbeat_send_time():
    """The lease must not depend on when the response was read."""
    member = Member().lead()
    member.pop_sent(AppendEntries)
    sent_s = member.clock.seconds() + 0.2
    member.wait(0.2)
    sent_us = max(m.sent_us for name, m in member.pop_sent(AppendEntries) if name == "b")
    member.clock.advance(60)  # the process was suspended
    member.acknowledge("b", 1, sent_us=sent_us)
    assert member.raft.last_quorum_contact_s() == pytest.approx(sent_s, abs=0.001)


def test_i6_stock_paths_that_unpickle_are_closed():
    member = Member()
    with pytest.raises(FatalError):
        member.raft._SyncObj__doApplyCommand(b"\x00")
    with pytest.raises(FatalError):
        member.raft._SyncObj__loadDumpFile(clearJournal=True)
    with pytest.raises(FatalError):
        member.raft._SyncObj__onMessageReceived(None, {"type": "apply_command"})


def test_another_version_of_pysyncobj_is_refused(monkeypatch):
    monkeypatch.setattr(consensus, "VERSION", "0.3.18")
    with pytest.raises(FatalError, match=r"unsupported pysyncobj version 0\.3\.18"):
        consensus.install_clock_and_rng(lambda: 0.0, random.Random(1))


# --- Messages that take longer to send than the election timeout ---


def test_follower_receiving_large_message_does_not_campaign():
    """Heartbeats are queued behind the message. The follower also keeps responding."""
    member = Member()
    member.append().sync()
    member.sent.clear()
    for _ in range(30):
        member.wait(0.1)
        member.raft.record_peer_activity("b")
    assert not member.pop_sent(PreVote)
    responses = [response for _, response in member.pop_sent(AppendResponse, "b")]
    assert 10 <= len(responses) <= 30, "one for each heartbeat's time at most"
    assert {(a.success, a.next_index, a.sent_us) for a in responses} == {(True, 2, 0)}
    member.wait(1.3)
    assert member.pop_sent(PreVote), "and then it has come to an end"


def test_bytes_from_non_leader_do_not_reset_election_timer():
    member = Member()
    member.append(leader="b").sync()
    for _ in range(15):
        member.wait(0.1)
        member.raft.record_peer_activity("c")
    assert member.pop_sent(PreVote)


def test_incoming_bytes_keep_leadership_but_do_not_extend_lease():
    """Responses are queued behind large messages, and only a response proves a quorum (I4)."""
    member = Member()
    member.lead()
    member.acknowledge("b", member.journal.last_index, sent_us=int(member.clock.seconds() * 1e6))
    contact_s = member.raft.last_quorum_contact_s()
    for _ in range(30):
        member.wait(0.1)
        member.raft.record_peer_activity("b")
    assert member.raft.is_leader
    assert member.raft.last_quorum_contact_s() == contact_s
    member.wait(1.6)
    assert not member.raft.is_leader
