"""Corrupt log entries are detected, fetched from peers and repaired while the node runs (I8)."""

import pytest
from twisted.internet.task import Clock

from crowd.model.errors import CorruptEntryError, PeerRejectedError
from crowd.peers.wire import AppendEntries, EntryFetched, FetchEntry, PreVote
from crowd.replica.status import build_status_document
from crowd.storage.repair.peer_repair import (
    REQUEST_TIMEOUT_S,
    REQUESTS_IN_FLIGHT_MAX,
    REREAD_INTERVAL_S,
    CorruptEntryFetcher,
)
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster
from tests.unit.replica.single_node import FakeJournal, Member


@pytest.fixture
def cluster():
    """Three members with forty known messages, most of them evicted from the cache."""
    made = Cluster().start().run(4)
    for number in range(40):
        made.fill(1, needle(number))
    return made.run(1)


def needle(number):
    return b"needle-%02d-" % number + b"x" * 500


def corrupt_message(disk, number):
    """Corrupt one byte of message `number` on a disk."""
    for path, inode in disk.inodes.items():
        place = inode.seen.find(needle(number)[:10])
        if path.endswith(".segment") and place >= 0:
            disk.damage(path, place + 50, b"!")
            return
    raise AssertionError(number)


def damage(cluster, name, number):
    """Corrupt one byte of a message on a member's disk and return its entry's index."""
    corrupt_message(cluster.disks[name], number)
    return cluster.engines[name].ledger.locate_message(number + 1).index


def is_intact(cluster, name):
    """Return whether every entry in a member's log is readable."""
    journal = cluster.journals[name]
    try:
        return len([entry for entry in journal[:] if entry]) == len(journal)
    except CorruptEntryError:
        return False


def repaired(cluster, name):
    return cluster.engines[name].repairs.repaired_entries


# --- In a cluster ---------------------------------------------------------------------------------


def test_d9_corrupt_entry_found_by_delivery_is_repaired_from_follower(cluster):
    leader = cluster.engines[cluster.leader]
    index = damage(cluster, cluster.leader, 3)
    with pytest.raises(CorruptEntryError) as caught:
        leader.reader.read_message(index, 0)
    assert caught.value.index == index
    leader.on_corrupt_entry(caught.value)  # as the dispatcher does
    assert build_status_document(leader)["damaged_entries"] == 1
    cluster.run(1)
    assert leader.reader.read_message(index, 0) == needle(3)
    assert build_status_document(leader)["damaged_entries"] == 0
    cluster.converge()


def test_d9_corrupt_entry_is_repaired_before_replication(cluster):
    away = cluster.followers[0]
    cluster.crash(away)
    cluster.wipe(away)
    index = damage(cluster, cluster.leader, 20)
    sent = len(cluster.wires.sent)
    cluster.start(away).converge()
    assert repaired(cluster, cluster.leader) == 1
    bodies = [
        command for _, _, m in cluster.wires.sent[sent:] if isinstance(m, AppendEntries)
        for command, at, _ in m.entries if at == index
    ]  # fmt: skip
    assert all(needle(20) in command for command in bodies)
    assert is_intact(cluster, away)


def test_d9_corrupt_entry_is_repaired_before_it_is_applied(cluster):
    """The corruption occurs after startup has verified the entry."""
    name = cluster.followers[0]
    index = cluster.engines[name].ledger.locate_message(11).index
    cluster.crash(name)
    cluster.start(name)
    corrupt_message(cluster.disks[name], 10)
    engine = cluster.engines[name]
    cluster.run_until(lambda: engine.repairs.corrupt_entry_count)
    assert engine.raft.applied_index == index - 1
    cluster.converge()
    assert repaired(cluster, name) == 1


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
def test_d9_scrub_detects_and_repairs_unread_entries(cluster, place):
    name = [cluster.leader, cluster.followers[0]][place]
    for number in (2, 3, 5):
        damage(cluster, name, number)
    assert not is_intact(cluster, name)
    cluster.run(5)
    assert repaired(cluster, name) == 3
    assert is_intact(cluster, name)
    cluster.converge()


def test_d9_repair_is_durable(cluster):
    name = cluster.followers[0]
    damage(cluster, name, 2)
    cluster.run(5)
    assert repaired(cluster, name) == 1
    cluster.crash(name)
    cluster.start(name).run(2)
    assert is_intact(cluster, name)
    cluster.run(5)
    assert repaired(cluster, name) == 0


def test_d9_entry_corrupt_on_two_nodes_is_repaired_from_third(cluster):
    one, two = cluster.followers
    damage(cluster, one, 2)
    damage(cluster, two, 2)
    cluster.run(8)
    assert is_intact(cluster, one)
    assert is_intact(cluster, two)
    cluster.converge()


def test_d9_single_node_reports_corruption_and_keeps_accepting():
    alone = Cluster(size=1).start().run(2)
    for number in range(40):
        alone.fill(1, needle(number))
    alone.run(1)
    damage(alone, "a", 2)
    alone.run(10)
    assert build_status_document(alone.engines["a"])["damaged_entries"] == 1
    outcomes = alone.post("a")  # work that does not need the entry continues
    alone.run(1)
    assert isinstance(outcomes[0], int)
    assert not alone.fatal


def test_d9_partitioned_member_repairs_after_reconnecting(cluster):
    leader, (one, two) = cluster.leader, cluster.followers
    cluster.wires.partition(one)
    damage(cluster, one, 2)
    cluster.run(5)
    assert cluster.engines[one].repairs.corrupt_entry_count == 1
    cluster.wires.heal()
    cluster.run(5)
    assert cluster.engines[one].repairs.corrupt_entry_count == 0
    cluster.converge()
    assert {leader, two} < set(cluster.engines)


def test_d9_node_with_corrupt_entry_does_not_become_leader(cluster):
    """Its followers would wait for an entry that it cannot send."""
    one, two = cluster.followers
    send = cluster.wires.send
    cluster.wires.send = lambda a, b, m: isinstance(m, EntryFetched) or send(a, b, m)
    damage(cluster, one, 2)
    cluster.run(5)
    assert cluster.engines[one].repairs.corrupt_entry_count == 1
    cluster.crash(cluster.leader)
    cluster.run(4)
    assert cluster.leader == two
    assert not [m for a, _, m in cluster.wires.sent if a == one and isinstance(m, PreVote)]


def test_d9_no_node_campaigns_while_each_has_a_corrupt_entry(cluster):
    send = cluster.wires.send
    cluster.wires.send = lambda a, b, m: isinstance(m, EntryFetched) or send(a, b, m)
    for number, name in enumerate(cluster.followers, 2):
        damage(cluster, name, number)
    cluster.run(5)
    cluster.crash(cluster.leader)
    cluster.wires.sent.clear()
    cluster.run(4)
    assert not [m for _, _, m in cluster.wires.sent if isinstance(m, PreVote)]
    cluster.wires.send = send
    cluster.run_until(lambda: cluster.leader)


def test_d9_leader_with_corrupt_unreplicated_entry_is_replaced(cluster):
    leader, send = cluster.leader, cluster.wires.send
    cluster.wires.send = lambda a, b, m: (
        (isinstance(m, AppendEntries) and bool(m.entries)) or send(a, b, m)
    )
    outcomes = []
    for number in range(40, 44):  # more than the journal caches
        outcomes.append(cluster.post(leader, needle(number) * 10))
        cluster.run(0.05)
    assert not any(outcomes)
    index = next(
        index for command, index, _ in cluster.journals[leader][:] if needle(41) in command
    )
    corrupt_message(cluster.disks[leader], 41)
    with pytest.raises(CorruptEntryError):
        cluster.journals[leader].entry(index)
    cluster.wires.send = send
    cluster.wires.partition(leader)
    cluster.run(0.1)
    cluster.wires.heal()
    cluster.run(8)
    assert cluster.leader not in {None, leader}
    cluster.converge()
    assert cluster.engines[leader].repairs.corrupt_entry_count == 0


def test_d9_compaction_clears_pending_repair():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)
    for number in range(40):
        cluster.fill(1, needle(number))
    name = cluster.followers[0]
    send = cluster.wires.send
    cluster.wires.send = lambda a, b, m: isinstance(m, EntryFetched) or send(a, b, m)
    damage(cluster, name, 2)
    cluster.run(3)
    assert cluster.engines[name].repairs.corrupt_entry_count == 1
    cluster.settle().compact().run(1)
    assert cluster.engines[name].repairs.corrupt_entry_count == 0
    cluster.converge()


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.long
def test_d9_random_corruption_is_repaired_under_load(seed):
    cluster = Cluster(seed=seed).start().run(4)
    for number in range(60):
        cluster.fill(1, needle(number))
    chance = cluster.rng
    for _ in range(10):
        damage(cluster, chance.choice(cluster.names), chance.randrange(30))
        for name in cluster.names:
            cluster.post(name)
        cluster.run(chance.choice([0.1, 0.5, 1]))
    cluster.run(10)
    assert all(is_intact(cluster, name) for name in cluster.names)
    cluster.converge()


# --- Single member ---


def test_applying_stops_at_corrupt_entry_until_repaired():
    member = Member().append(*((b"\x00", n, 5) for n in range(2, 7))).sync()
    member.journal.damaged = {4}
    member.append(prev=(6, 5), commit=6).wait(0.01)
    assert member.applied == [2, 3]
    assert member.holes == [4]
    assert member.wait(0.01).raft.tick() is False  # no busy loop
    member.journal.damaged.clear()
    member.raft.on_log_repaired()
    member.wait(0.01)
    assert member.applied == [2, 3, 4, 5, 6]


def test_member_with_corrupt_entry_sends_no_prevote():
    member = Member()
    member.is_log_intact = False
    for _ in range(20):
        member.wait(1)
    assert member.pop_sent(PreVote) == []
    member.is_log_intact = True
    for _ in range(3):
        member.wait(1)
    assert member.pop_sent(PreVote)


class Node:
    """`CorruptEntryFetcher` over a log of entries 5 to 60, with peers simulated by the test."""

    def __init__(self, *peers):
        self.clock, self.peers, self.sent, self.repaired_count, self.written = (
            Clock(),
            peers,
            [],
            0,
            [],
        )
        self.came = []
        self.journal = FakeJournal()
        for index in range(2, 61):
            self.journal.add(b"entry %d" % index, index, 3)
        self.journal.cut_below(5)
        self.journal.repair_entry = lambda entry, done: self.written.append((entry, done))
        self.repairs = CorruptEntryFetcher(
            self.clock,
            self.journal,
            self.send,
            lambda: list(self.peers),
            self.came.append,
            self.all_repaired,
        )

    def send(self, name, message):
        self.sent.append((name, message))
        return True

    def all_repaired(self):
        self.repaired_count += 1

    def damage(self, *indices):
        for index in indices:
            self.repairs.on_corrupt_entry(CorruptEntryError("bad", place="disk", index=index))
        return self

    def asked(self):
        asked, self.sent = [(name, m.index) for name, m in self.sent], []
        return asked

    def wait(self):
        self.clock.advance(REQUEST_TIMEOUT_S)
        self.repairs.send_due_requests()
        return self


def test_fetches_rotate_among_peers():
    node = Node("b", "c").damage(9)
    asked = node.asked() + node.wait().asked() + node.wait().asked()
    assert [index for _, index in asked] == [9, 9, 9]
    assert {name for name, _ in asked} == {"b", "c"}


def test_fetch_is_not_repeated_before_timeout():
    node = Node("b").damage(9, 9)
    node.repairs.send_due_requests()
    assert node.asked() == [("b", 9)]


def test_fetches_are_limited_and_start_with_lowest_index():
    node = Node("b").damage(*range(59, 9, -1))
    node.sent.clear()
    asked = node.wait().asked()
    assert [index for _, index in asked] == list(range(10, 10 + REQUESTS_IN_FLIGHT_MAX))


def test_completion_is_reported_after_last_repair():
    node = Node("b").damage(9, 10)
    for index in (9, 10):
        node.repairs.on_fetch_response(EntryFetched(b"entry %d" % index, index, 3))
    (first, done), (second, also_done) = node.written
    assert (first, second) == ((b"entry 9", 9, 3), (b"entry 10", 10, 3))
    done(True)
    assert node.repaired_count == 0
    also_done(True)
    assert node.repaired_count == 1
    assert node.repairs.corrupt_entry_count == 0


def test_mismatched_copy_is_fetched_again():
    node = Node("b").damage(9)
    node.repairs.on_fetch_response(EntryFetched(b"another", 9, 3))
    node.written.pop()[1](False)
    assert node.repairs.corrupt_entry_count == 1
    node.asked()
    assert node.wait().asked() == [("b", 9)]


def test_copy_with_other_term_rejects_peer():
    node = Node("b").damage(9)
    with pytest.raises(PeerRejectedError, match="with term 4; expected term 3"):
        node.repairs.on_fetch_response(EntryFetched(b"entry 9", 9, 4))
    assert node.written == []


@pytest.mark.parametrize("index", [1, 10, 61, 2**53])
def test_unsolicited_copy_is_ignored(index):
    node = Node("b").damage(9)
    node.repairs.on_fetch_response(EntryFetched(b"surprise", index, 3))
    assert node.written == []


def test_fetch_is_served_from_log():
    node = Node("b")
    node.repairs.on_fetch_request("b", 9, 60)
    assert node.sent == [("b", EntryFetched(b"entry 9", 9, 3))]


@pytest.mark.parametrize("index", [0, 4])
def test_fetch_of_compacted_entry_is_ignored(index):
    node = Node("b")
    node.repairs.on_fetch_request("b", index, 60)
    assert node.sent == []


@pytest.mark.parametrize("index", [51, 61, 2**53])
def test_fetch_above_commit_index_is_ignored(index):
    """The peer may know a higher commit index, so this is no reason to disconnect."""
    node = Node("b")
    node.repairs.on_fetch_request("b", index, 50)
    assert node.sent == []


def test_serving_corrupt_entry_triggers_repair():
    node = Node("b", "c")
    node.journal.damaged = {9}
    node.repairs.on_fetch_request("b", 9, 60)
    assert node.repairs.corrupt_entry_count == 1
    assert {type(m) for _, m in node.sent} == {FetchEntry}


def test_repair_is_dropped_when_entry_is_compacted_or_truncated():
    node = Node("b").damage(9, 59)
    node.journal.cut_below(20)
    node.wait()
    assert node.repairs.corrupt_entry_count == 1
    node.journal.deleteEntriesFrom(10)
    node.wait()
    assert (node.repairs.corrupt_entry_count, node.repaired_count) == (0, 1)


# --- Unreadable sectors ---


def spoil(disk, number):
    """Make the sector that holds message `number` fail with EIO."""
    for path, inode in disk.inodes.items():
        place = inode.seen.find(needle(number)[:10])
        if path.endswith(".segment") and place >= 0:
            disk.spoil(path, place)
            return
    raise AssertionError(number)


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
def test_bad_sector_is_repaired_from_peer_and_is_not_fatal(cluster, place):
    name = [cluster.leader, cluster.followers[0]][place]
    spoil(cluster.disks[name], 3)
    cluster.run(15)
    assert not any(inode.bad for inode in cluster.disks[name].inodes.values())
    assert repaired(cluster, name) > 0
    assert is_intact(cluster, name)
    cluster.converge()


def test_bad_sector_in_newest_checkpoint_falls_back_to_previous():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4).fill(40).run(1)
    name = cluster.followers[0]
    store = cluster.engines[name].store
    cluster.crash(name)
    path = next(path for path in cluster.disks[name].inodes if f"{store.newest.index:016d}" in path)
    cluster.disks[name].spoil(path, 300)
    cluster.start(name).converge()
    assert cluster.engines[name].store.corruption_reports


def test_single_node_retries_unreadable_entry():
    """There is no other copy, and the disk error may be transient."""
    alone = Cluster(size=1).start().run(2)
    for number in range(40):
        alone.fill(1, needle(number))
    spoil(alone.disks["a"], 3)
    engine = alone.engines["a"]
    alone.run_until(lambda: engine.repairs.corrupt_entry_count, 20)
    alone.run(1)
    engine.scrubber.scrub_next_chunk = lambda **_: None  # a scrub of a long log can take hours
    for inode in alone.disks["a"].inodes.values():
        inode.bad.clear()
    alone.run_until(lambda: not engine.repairs.corrupt_entry_count, 2 * REREAD_INTERVAL_S)
    assert is_intact(alone, "a")
