"""Letter payloads in a cluster: stored on every member before compaction, despite failures."""

import pytest

from crowd.model.command import IdempotentOperatorCommand, PurgeDeadLetters, ReplayDeadLetters
from crowd.model.errors import StorageFailedError
from crowd.peers.wire import AppendResponse, DeadLetterFetched
from crowd.storage.dead_letters.interfaces import StoredPayload
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster
from tests.unit.replica.single_node import Member

BODY = b"letter" * 50


@pytest.fixture
def cluster():
    """Three members with frequent checkpoints."""
    return Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start().run(4)


def hold(cluster, kind=DeadLetterFetched):
    """Drop messages of one type until `release`; return the list that collects them."""
    send, lost = cluster.wires.send, []

    def holding(one, two, message):
        if isinstance(message, kind):
            lost.append((one, two, message))
            return True
        return send(one, two, message)

    cluster.wires.send = holding
    return lost


def release(cluster):
    del cluster.wires.send


def leave_behind(cluster, *, wiped=False, letters=3):
    """Stop a follower, create letters, and compact their entries out of the leader's log."""
    away = cluster.followers[0]
    has = cluster.journals[away].last_index
    cluster.crash(away)
    if wiped:
        cluster.wipe(away)
    numbers = cluster.make_new_letters(letters)
    while cluster.journals[cluster.leader].first_index <= has + 2 * letters:
        cluster.fill(12).settle().run(1.5)
    return away, numbers


# --- Storing ---


def test_every_member_stores_letter_payload(cluster):
    numbers = cluster.make_new_letters(3)
    for name in cluster.names:
        assert sorted(cluster.disks[name].letters) == numbers
        assert cluster.engines[name].letters.has_all_payloads
        assert BODY in cluster.read(name, numbers[1])


def test_payload_survives_compaction_and_restart(cluster):
    numbers = cluster.make_new_letters(3)
    cluster.settle().compact()
    cluster.crash(*cluster.names)
    cluster.start().run(4)
    assert BODY in cluster.read(cluster.leader, numbers[0])
    assert all(engine.letters.has_all_payloads for engine in cluster.engines.values())


def test_purged_letter_is_removed_from_disk(cluster):
    first, second = cluster.make_new_letters(2)
    cluster.engines[cluster.leader].try_propose(
        PurgeDeadLetters(reason="operator", letters=(first,))
    )
    cluster.run(1)
    assert {tuple(disk.letters) for disk in cluster.disks.values()} == {(second,)}
    assert cluster.engines[cluster.leader].letters.get_or_load_payload(first) is None


def test_leader_reports_a_replay_until_it_is_applied(cluster):
    (number,) = cluster.make_new_letters(1)
    leader = cluster.engines[cluster.leader]
    replay = ReplayDeadLetters(leader.ledger.dead_letters[number].consumer, (number,))
    leader.try_propose(IdempotentOperatorCommand(bytes(16), replay))
    assert leader.has_unapplied_replay()
    cluster.run(1)
    assert not leader.has_unapplied_replay()


def test_letters_lost_in_power_failure_are_restored_from_log(cluster):
    slow = cluster.followers[0]
    cluster.slow_letters.add(slow)
    numbers = cluster.make_new_letters(3)
    cluster.fill(30).run(1)
    cluster.crash(slow)
    assert cluster.disks[slow].letters == {}
    cluster.slow_letters.clear()
    lost = hold(cluster)
    cluster.start(slow).run(4)
    assert sorted(cluster.disks[slow].letters) == numbers
    assert lost == []  # restored from its own log, not from a peer


def test_checkpoint_waits_until_its_letters_are_durable(cluster):
    slow = cluster.followers[0]
    cluster.slow_letters.add(slow)
    before = cluster.engines[slow].store.newest
    index = cluster.engines[slow].ledger.applied_index
    cluster.make_new_letters(1)
    cluster.fill(40).run(1)
    engine = cluster.engines[slow]
    assert engine.raft.applied_index > index + 40
    assert engine.store.newest == before or engine.store.newest.index <= index + 1
    cluster.slow_letters.clear()
    cluster.run(1)
    assert engine.store.newest.index > index + 1


# --- Fetching ---


@pytest.mark.parametrize("wiped", [False, True], ids=["with a log", "empty"])
def test_follower_fetches_letters_after_snapshot_install(cluster, wiped):
    away, numbers = leave_behind(cluster, wiped=wiped)
    assert cluster.disks[away].letters == {}
    cluster.start(away).converge()
    engine = cluster.engines[away]
    assert engine.letters.has_all_payloads
    assert engine.letters.fetched_from_peers_count == len(numbers)
    assert sorted(cluster.disks[away].letters) == numbers
    assert engine.role == "follower"
    assert BODY in cluster.read(away, numbers[0])


def test_i3_learner_missing_letters_is_not_promoted(cluster):
    """Otherwise the missing copies would go unnoticed, and one more disk failure could lose them."""
    away, numbers = leave_behind(cluster, wiped=True)
    lost = hold(cluster)
    cluster.start(away).run(6)
    engine = cluster.engines[away]
    assert lost
    assert engine.raft.applied_index == cluster.engines[cluster.leader].raft.applied_index
    assert (engine.role, engine.letters.has_all_payloads) == ("learner", False)
    assert engine.letters.not_stored_locally_count == len(numbers)
    release(cluster)
    cluster.run(6)
    assert engine.letters.has_all_payloads
    assert engine.role == "follower"


def test_i3_nothing_is_released_while_only_a_minority_has_the_letters(cluster):
    away, _ = leave_behind(cluster)
    leader = cluster.leader
    hold(cluster)
    cluster.start(away).run(2)
    assert not cluster.engines[away].letters.has_all_payloads
    cluster.crash(next(name for name in cluster.followers if name != away))
    released = cluster.engines[leader].ledger.compactable_index
    for _ in range(4):
        cluster.fill(12).settle().run(1.5)
    assert cluster.engines[leader].ledger.compactable_index == released
    release(cluster)
    cluster.run(5)
    for _ in range(2):
        cluster.fill(12).settle().run(1.5)
    assert cluster.engines[leader].ledger.compactable_index > released


def test_letters_are_fetched_after_crash_following_snapshot_install(cluster):
    away, numbers = leave_behind(cluster)
    hold(cluster)
    cluster.start(away).run(2)
    assert cluster.engines[away].letters.not_stored_locally_count
    cluster.crash(away)
    release(cluster)
    cluster.start(away).converge()
    assert sorted(cluster.disks[away].letters) == numbers


def test_fetch_completes_when_one_peer_crashes(cluster):
    away, numbers = leave_behind(cluster)
    hold(cluster)
    cluster.start(away).run(2)
    release(cluster)
    cluster.crash(next(name for name in cluster.followers if name != away))
    cluster.run_until(lambda: cluster.engines[away].letters.has_all_payloads)
    assert sorted(cluster.disks[away].letters) == numbers


def test_letter_purged_after_snapshot_is_not_awaited(cluster):
    """The snapshot lists it and no node has its payload, but a later entry purges it."""
    away, numbers = leave_behind(cluster)
    floor = cluster.engines[cluster.leader].store.base.index
    cluster.engines[cluster.leader].try_propose(
        PurgeDeadLetters(reason="operator", letters=tuple(numbers))
    )
    cluster.run(1)
    assert cluster.engines[cluster.leader].store.base.index == floor
    cluster.start(away).converge()
    assert cluster.engines[away].letters.has_all_payloads
    assert cluster.disks[away].letters == {}


def test_leader_fetches_its_own_corrupt_letter(cluster):
    numbers = cluster.make_new_letters(3)
    leader = cluster.leader
    sha256, message = cluster.disks[leader].letters[numbers[0]]
    cluster.disks[leader].letters[numbers[0]] = StoredPayload(sha256, message[:-1] + b"!")
    cluster.engines[leader].letters.get_or_load_payload(numbers[0])
    cluster.work()
    assert cluster.engines[leader].letters.get_or_load_payload(numbers[0]) is None
    assert not cluster.engines[leader].letters.has_all_payloads
    assert cluster.read(leader, numbers[0]) == message
    assert cluster.disks[leader].letters[numbers[0]] == StoredPayload(sha256, message)


def test_corrupt_table_is_refetched_entirely(cluster):
    numbers = cluster.make_new_letters(3)
    damaged = cluster.followers[0]
    cluster.disks[damaged].letters_damaged = True
    cluster.engines[damaged].letters.get_or_load_payload(numbers[0])
    cluster.run(2)
    assert sorted(cluster.disks[damaged].letters) == numbers
    assert cluster.engines[damaged].letters.has_all_payloads
    cluster.converge()


def test_single_node_withholds_corrupt_letter_and_still_compacts():
    cluster = Cluster(1, checkpoint_growth=FREQUENT_CHECKPOINTS).start("a", peers=["a"]).run(2)
    (number,) = cluster.make_new_letters(1)
    sha256, message = cluster.disks["a"].letters[number]
    cluster.disks["a"].letters[number] = StoredPayload(sha256, message[:-1] + b"!")
    cluster.engines["a"].letters.get_or_load_payload(number)
    cluster.run(3)
    assert cluster.engines["a"].letters.get_or_load_payload(number) is None
    assert cluster.engines["a"].letters.not_stored_locally_count == 1
    cluster.settle().compact()


# --- Backpressure and disk failures ---


def test_i7_applying_pauses_while_letter_write_backlog_is_full(cluster):
    slow = cluster.followers[0]
    engine = cluster.engines[slow]
    engine.letter_store._pending_bytes_max = 1000
    cluster.slow_letters.add(slow)
    cluster.make_new_letters(9, b"x" * 300)
    assert engine.letters.is_write_buffer_full
    held = engine.raft.applied_index
    cluster.fill(20).run(1)
    assert engine.raft.applied_index == held < engine.raft.commit_index
    cluster.slow_letters.clear()
    cluster.converge()


def test_leader_without_space_for_letters_steps_down_and_loses_none(cluster):
    leader = cluster.leader
    engine = cluster.engines[leader]
    engine.letter_store._pending_bytes_max = 1000
    cluster.disks[leader].full = True
    first = cluster.engines[leader].ledger.last_position + 1
    cluster.fill(5, b"x" * 300).make_letters(*range(first, first + 5))
    cluster.run(4)
    assert engine.letters.is_log_apply_blocked_by_disk
    assert cluster.leader not in {None, leader}
    cluster.fill(5)
    cluster.disks[leader].full = False
    cluster.converge()
    assert len(cluster.disks[leader].letters) == 5


def test_i8_letter_write_error_is_fatal(cluster):
    broken = cluster.followers[0]
    cluster.disks[broken].fail("letters", 5)
    cluster.make_new_letters(1)
    assert [type(error) for error in cluster.fatal] == [StorageFailedError]


# --- Consensus layer ---


def entry(index):
    return b"\x00e%d" % index, index, 5


def test_entries_are_not_applied_while_host_signals_backpressure():
    member = Member()
    member.applies = False
    member.append(entry(2), entry(3), commit=3)
    assert not member.raft.tick()  # no further tick is requested while applying is paused
    assert member.applied == []
    member.applies = True
    member.raft.tick()
    assert member.applied == [2, 3]


@pytest.mark.parametrize("has", [False, True])
def test_append_response_reports_whether_all_letters_are_stored(has):
    member = Member()
    member.letters = has
    member.append(entry(2)).sync()
    assert {answer.has_all_payloads for _, answer in member.pop_sent(AppendResponse)} == {has}
