"""Log replication on the leader: probing, flow control, snapshots and acknowledgements."""

import pytest

from crowd.model.errors import PeerRejectedError
from crowd.peers.wire import AppendEntries
from crowd.raft.interfaces import HEARTBEAT_S
from crowd.raft.replication import BATCH_BYTES_MAX, WINDOW_BYTES, WINDOW_MESSAGES
from tests.unit.replica.single_node import Member


def leader(entries=0):
    """Return a leader with a fully durable log and newly connected followers."""
    made = Member().lead().propose(entries).sync()
    for name in ("b", "c"):
        made.raft.on_peer_disconnected(name)
        made.raft.on_peer_connected(name)
    made.wait(0.001)
    made.pop_sent(AppendEntries)
    return made


def sent(member, name="b"):
    """Return the AppendEntries sent to a follower since the last call."""
    return [message for _, message in member.pop_sent(AppendEntries, name)]


def join(member, index):
    """Have follower b report that its log ends at `index`, then accept the probe there."""
    member.acknowledge("b", index, success=False, reset=True)
    sent(member)
    return member.acknowledge("b", index)


def indices(messages):
    return [index for message in messages for _, index, _ in message.entries]


# --- Probing ----------------------------------------------------------------------------------


def test_new_leader_probes_each_follower():
    member = Member().lead()
    for name in ("b", "c"):
        assert [m.entries for m in sent(member, name)] == [()]


def test_probe_in_flight_is_not_repeated_before_heartbeat():
    member = leader().propose(5)
    assert sent(member) == []
    member.wait(HEARTBEAT_S + 0.01)
    assert [m.entries for m in sent(member)] == [()]


def test_matched_follower_is_sent_all_missing_entries():
    member = leader(5)
    last = member.journal.last_index
    join(member, 2)
    assert indices(sent(member)) == list(range(3, last + 1))


def test_probe_uses_last_index_reported_by_follower():
    member = leader(20)
    member.acknowledge("b", 6, success=False, reset=True)
    (probe,) = sent(member)
    assert (probe.prev_index, probe.entries) == (6, ())


@pytest.mark.parametrize(
    ("ends", "reported"), [(2, [("b", 2, 5)]), (4, [("b", 4, 5)]), (5, []), (6, [])]
)
def test_follower_that_lost_acknowledged_entries_is_reported_and_caught_up(ends, reported):
    """Its directory is an older copy, or its disk did not honor fsync."""
    member = join(leader(10), 5)
    for _ in range(2):
        member.raft.on_peer_disconnected("b")
        member.raft.on_peer_connected("b")
    member.wait(0.001)
    sent(member)
    member.acknowledge("b", ends, success=False, reset=True)
    assert member.forgotten == reported
    (probe,) = sent(member)
    assert probe.prev_index == ends
    member.acknowledge("b", ends)
    assert indices(sent(member))[0] == ends + 1
    member.acknowledge("b", ends, success=False, reset=True)
    assert member.forgotten == reported


def test_reconnected_follower_is_probed_again():
    """Entries in flight on the old connection may be lost."""
    member = join(leader(3), 1)
    assert indices(sent(member))
    member.raft.on_peer_disconnected("b")
    member.propose(3)
    assert sent(member) == []
    member.raft.on_peer_connected("b")
    member.wait(0.01)
    assert [m.entries for m in sent(member)] == [()]


# --- Flow control ---


def test_entries_are_sent_once():
    member = join(leader(3), 1)
    last = member.journal.last_index
    member.propose(3)
    assert indices(sent(member)) == list(range(2, last + 4))


def test_i7_bytes_in_flight_are_limited():
    member = leader()
    member.acknowledge("b", 1)
    sent(member)
    size = BATCH_BYTES_MAX // 2
    member.propose(3 * WINDOW_BYTES // size, command=b"x" * size)
    messages = sent(member)
    in_flight_bytes = sum(len(entry[0]) for m in messages for entry in m.entries)
    assert WINDOW_BYTES <= in_flight_bytes <= WINDOW_BYTES + 2 * BATCH_BYTES_MAX
    member.acknowledge("b", messages[-1].entries[-1][1])
    assert indices(sent(member))


def test_append_size_is_limited_unless_one_entry_exceeds_it():
    member = leader(1)
    for size in (600_000, 600_000, 3_000_000, 10, 10):
        member.raft.propose(b"x" * size)
    member.raft.tick()
    member.acknowledge("b", member.journal.last_index - 5)
    sizes = [[len(entry[0]) for entry in m.entries] for m in sent(member)]
    assert all(sum(one) <= BATCH_BYTES_MAX or len(one) == 1 for one in sizes)
    assert sum(map(len, sizes)) == 5


def test_a_peer_that_does_not_read_is_sent_no_entries():
    member = leader()
    member.acknowledge("b", 1)
    sent(member)
    member.full = {"b"}
    member.propose(3)
    assert indices(sent(member)) == []
    member.wait(HEARTBEAT_S + 0.01)
    assert [m.sent_us > 0 for m in sent(member)] == [True]
    member.full = set()
    member.wait(0.01)
    assert indices(sent(member))


def test_heartbeats_continue_while_window_is_full():
    """Otherwise a follower with a slow disk would start an election."""
    member = leader()
    member.acknowledge("b", 1)
    member.propose(2 * WINDOW_MESSAGES)
    sent(member)
    for _ in range(5):
        member.wait(HEARTBEAT_S + 0.01)
        assert [(m.entries, m.sent_us > 0) for m in sent(member)] == [((), True)]


# --- Follower behind the compacted log ---


def behind():
    """Return a leader whose log starts at 10, with follower b's log ending at 5."""
    member = leader(20).acknowledge("c", 21).sync()
    member.journal.cut_below(10)
    member.acknowledge("b", 5, success=False, reset=True)
    return member


@pytest.mark.parametrize("has", [0, 1, 5, 9])
def test_follower_needing_compacted_entries_is_sent_snapshot(has):
    """The follower must have the leader's first entry for the log consistency check."""
    member = leader(20).acknowledge("c", 21).sync()
    member.journal.cut_below(10)
    sent(member)
    member.acknowledge("b", has, success=False, reset=True)
    assert set(member.snapshot_requests) == {"b"}
    assert indices(sent(member)) == []


def test_follower_with_first_entry_needs_no_snapshot():
    member = leader(20).acknowledge("c", 21).sync()
    member.journal.cut_below(10)
    sent(member)
    join(member, 10)
    assert member.snapshot_requests == []
    assert indices(sent(member)) == list(range(11, member.journal.last_index + 1))


def test_heartbeats_continue_during_snapshot_transfer():
    member = behind()
    sent(member)
    for _ in range(5):
        member.wait(HEARTBEAT_S + 0.01)
        (heartbeat,) = sent(member)
        assert (heartbeat.prev_index, heartbeat.entries) == (10, ())
        assert heartbeat.sent_us
        member.acknowledge("b", 5, success=False, reset=True, sent_us=heartbeat.sent_us)
    assert member.raft.last_quorum_contact_s() > 0


def test_replication_resumes_after_snapshot_install():
    member = behind()
    sent(member)
    member.acknowledge("b", 12)  # response to the heartbeat
    assert indices(sent(member)) == list(range(13, member.journal.last_index + 1))


# --- Validation of acknowledgements ---


def test_an_acknowledgement_beyond_the_log_is_refused_and_changes_nothing():
    member = leader(3)
    before = member.state
    with pytest.raises(PeerRejectedError, match="but the log ends at"):
        member.acknowledge("b", member.journal.last_index + 1)
    assert member.state == before
    assert member.raft.commit_index < member.journal.last_index
    member.acknowledge("b", member.journal.last_index)
    assert member.raft.commit_index == member.journal.last_index


def test_response_from_non_member_is_ignored():
    member = leader(3)
    before = member.state
    member.acknowledge("z", member.journal.last_index)
    assert member.state == before


def test_stale_acknowledgement_does_not_lower_match_index():
    member = leader(5)
    last = member.journal.last_index
    member.acknowledge("b", last).acknowledge("b", 3)
    assert member.raft.match_index("b") == last


def test_removed_follower_gets_commit_index_and_nothing_more():
    member = leader(3)
    member.acknowledge("c", member.journal.last_index)
    member.members.discard("b")
    sent(member)
    member.raft.on_config_changed()
    assert [m.commit_index for m in sent(member)] == [member.raft.commit_index]
    member.propose(3).wait(HEARTBEAT_S + 0.01)
    assert sent(member) == []
    assert member.raft.match_index("b") == 0


def test_learner_is_replicated_to_but_does_not_count_for_commit():
    member = leader(3)
    member.members.add("d")
    member.learners.add("d")
    member.raft.on_config_changed()
    member.raft.on_peer_connected("d")
    member.wait(0.01)
    assert sent(member, "d")
    last = member.journal.last_index
    member.acknowledge("d", last)
    assert member.raft.match_index("d") == last
    assert member.raft.commit_index < last


def test_corrupt_entry_is_not_sent_until_repaired():
    member = leader(10)
    member.journal.damaged = {6}
    join(member, 2)
    assert indices(sent(member)) == [3, 4, 5]
    assert set(member.holes) == {6}
    member.journal.damaged.clear()
    member.acknowledge("b", 5)
    assert indices(sent(member)) == list(range(6, member.journal.last_index + 1))
