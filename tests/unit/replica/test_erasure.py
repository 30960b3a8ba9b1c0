"""Erasure removes a message from every disk, and all nodes keep the same ledger."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.ledger import Ledger
from crowd.ledger.erasures import ErasureTask
from crowd.model.command import (
    AcceptMessages,
    EraseMessages,
    UpgradeLogFormat,
    decode_logged_command,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptEntryError
from crowd.model.tombstone import is_tombstone
from crowd.peers.wire import EntryFetched
from crowd.raft.interfaces import REGULAR
from crowd.storage.compaction import LogGrowthPerCheckpoint
from crowd.storage.erasure import REPAIR_TIMEOUT_S, _LogErasurePass
from tests.unit.ledger.test_model import STEP, play
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster

SECRET = b"\x88ana@example.com" * 8


def begin(*names, **options):
    """Start a cluster whose log format supports erasure."""
    cluster = Cluster(**options).start(*names, peers=names or None)
    cluster.run_until(lambda: cluster.leader and cluster.engines[cluster.leader].ledger.tag)
    cluster.engines[cluster.leader].try_propose(UpgradeLogFormat(2))
    cluster.run_until(lambda: all(e.ledger.format > 1 for e in cluster.engines.values()))
    return cluster


def erase(cluster, *positions, but=()):
    """Propose an erasure and wait until all members except those in `but` have applied it."""
    assert cluster.engines[cluster.leader].try_propose(EraseMessages(positions))
    ledgers = [engine.ledger for name, engine in cluster.engines.items() if name not in but]
    cluster.run_until(lambda: all(ledger.erasures.is_erased(positions[-1]) for ledger in ledgers))
    return cluster


def files_containing(cluster, text=SECRET):
    """Return (member, path) for each file that contains `text`."""
    return [
        (name, path)
        for name, disk in cluster.disks.items()
        for path in disk.inodes
        if text[:40] in bytes(disk.inodes[path].seen)
    ]


def settled(cluster):
    return all(not engine.eraser.entries_left_to_scan for engine in cluster.engines.values())


def test_erased_message_is_settled_and_removed_from_every_disk():
    """Other messages in the same entry are kept."""
    cluster = begin()
    cluster.fill(3)
    outcomes = [
        cluster.post(cluster.leader, body) for body in (b"\x88before", SECRET, b"\x88after")
    ]
    cluster.run_until(lambda: all(outcomes))
    position = outcomes[1][0]
    assert len(files_containing(cluster)) == 3
    erase(cluster, position)
    cluster.run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []
    assert (
        len(files_containing(cluster, b"\x88before"))
        == len(files_containing(cluster, b"\x88after"))
        == 3
    )
    for engine in cluster.engines.values():
        assert engine.ledger.is_settled(1, position)
        assert engine.ledger.erasures.is_erased(position)
        assert not engine.ledger.is_settled(1, position + 1)
    cluster.converge()


def test_erasure_removes_letter_and_its_log_copy():
    """The payload is in the letter store and twice in the log."""
    cluster = begin()
    (number,) = cluster.make_new_letters(1, SECRET)
    leader = cluster.engines[cluster.leader]
    position = leader.ledger.dead_letters[number].position
    erase(cluster, position)
    cluster.run_until(lambda: settled(cluster))
    cluster.run(1)
    assert files_containing(cluster) == []
    assert not leader.ledger.dead_letters
    cluster.converge()


def test_offline_node_erases_message_after_restart():
    cluster = begin()
    cluster.fill(2, SECRET)
    cluster.run(0.5)
    away = cluster.followers[0]
    cluster.crash(away)
    erase(cluster, 1, 2)
    cluster.run_until(lambda: settled(cluster))
    assert [name for name, _ in files_containing(cluster)] == [away]
    cluster.start(away).run(2).run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []
    cluster.converge()


@pytest.mark.parametrize("lacked", [True, False])
def test_node_applying_already_erased_entries_converges(lacked):
    """A node that catches up or restarts applies blanked messages before the Erase command."""
    cluster = begin(checkpoint_growth=FREQUENT_CHECKPOINTS)
    late = cluster.followers[0]
    if lacked:
        cluster.wires.partition(late)
    cluster.fill(3, SECRET)
    cluster.make_letters(2)
    cluster.run(0.5)
    erase(cluster, 1, 2, but=[late] if lacked else [])
    cluster.run(3)
    if lacked:
        cluster.wires.heal()
    else:
        cluster.crash(late)
        cluster.start(late)
    cluster.run(3)
    assert all(engine.ledger.can_compare_state_digest for engine in cluster.engines.values())
    cluster.fill(30).settle()
    cluster.converge()
    assert len(files_containing(cluster)) == 3, "the third is there"


def test_erasure_during_rewrite_does_not_make_sweep_skip_entries():
    cluster = begin("a", size=1)
    for _ in range(8):
        cluster.fill(1, SECRET)
    engine = cluster.engines["a"]
    cluster.run(1.5)
    replace, completions = engine.journal.overwrite_entry, []
    engine.journal.overwrite_entry = lambda entry, done: replace(  # a stalled disk
        entry, lambda is_whole: completions.append((done, is_whole))
    )
    erase(cluster, *range(1, 8)).run(0.1)
    erase(cluster, 8).run(0.1)
    engine.journal.overwrite_entry = replace
    for done, is_whole in completions:
        done(is_whole)
    cluster.run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []


def test_checkpoint_does_not_cover_unfinished_erasure():
    """A node that crashes during the erasure therefore repeats it."""
    cluster = begin("a", size=1, checkpoint_growth=FREQUENT_CHECKPOINTS)
    cluster.fill(3, SECRET)
    engine = cluster.engines["a"]
    engine.journal.overwrite_entry = lambda entry, done: None  # a stalled disk
    engine.try_propose(EraseMessages((2,)))
    cluster.run(0.2)
    erase_index = engine.ledger.applied_index
    cluster.fill(40).run(2)
    assert max(checkpoint.index for checkpoint in engine.store.checkpoints) < erase_index
    cluster.crash("a")
    cluster.start("a", peers=["a"]).run(3)
    cluster.run_until(lambda: settled(cluster))
    assert cluster.engines["a"].ledger.erasures.is_erased(2)
    entries = [cluster.engines["a"].ledger.locate_message(p).index for p in (1, 2, 3)]
    found = [cluster.engines["a"].reader.read_message(index, 0) for index in entries]
    assert found == [SECRET, bytes(len(SECRET)), SECRET]
    cluster.fill(40).run(2)
    assert (
        max(checkpoint.index for checkpoint in cluster.engines["a"].store.checkpoints) > erase_index
    )


def test_checkpoint_does_not_cover_an_erasure_that_shares_its_pass_with_a_later_one():
    cluster = begin("a", size=1, checkpoint_growth=FREQUENT_CHECKPOINTS)
    cluster.fill(3, SECRET)
    engine, writes, indexes = cluster.engines["a"], [], []
    engine.journal.overwrite_entry = lambda entry, done: writes.append(done)  # a stalled disk
    for position in (1, 2, 3):
        engine.try_propose(EraseMessages((position,)))
        cluster.run(0.2)
        indexes.append(engine.ledger.applied_index)
    writes.pop()(True)
    cluster.run(1)
    assert [*map(engine.eraser.are_erasures_done_up_to_index, indexes)] == [True, False, False]


def test_duplicate_proposals_are_erased_too():
    """A duplicate gets no position, but its bytes are still in the log."""
    cluster = begin()
    cluster.fill(1, SECRET)
    leader = cluster.engines[cluster.leader]
    (first,) = [
        value
        for index in range(2, leader.journal.last_index + 1)
        if isinstance(value := command_at(leader, index), AcceptMessages)
    ]
    again = AcceptMessages(first.session, first.number, first.low, first.routes, first.messages)
    leader.raft.propose(b"\x82\x1b" + bytes(8), encode_command(again))
    leader.scheduler.schedule_tick()
    cluster.run(0.5)
    erase(cluster, 1)
    # and again after the erasure
    leader.raft.propose(b"\x82\x1b" + bytes(8), encode_command(again))
    leader.scheduler.schedule_tick()
    cluster.run(1).run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []
    cluster.converge()


def command_at(engine, index):
    command = engine.journal.entry(index)[0]
    return (
        decode_logged_command(split_timestamp_and_command(command, 1)[1])
        if command[:1] == b"\0"
        else None
    )


def test_erasing_released_message_erases_all_released_entries():
    """The message's entry is no longer known, and released entries are no longer needed."""
    cluster = begin(checkpoint_growth=FREQUENT_CHECKPOINTS, segment_bytes=1 << 20)
    for engine in cluster.engines.values():
        engine.ledger.position_index._chunk_rows = 8
    cluster.fill(1, SECRET)
    for _ in range(40):
        cluster.fill(40, b"\x88x" * 30).settle().run(0.7)
        if all(engine.ledger.position_index.first > 1 for engine in cluster.engines.values()):
            break
    else:
        raise AssertionError("no rows were forgotten")
    assert len(files_containing(cluster)) == 3
    cluster.engines[cluster.leader].try_propose(EraseMessages((1,)))
    cluster.run(0.2).run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []
    cluster.converge()


def test_entry_repaired_from_a_copy_that_predates_its_erasure_is_erased_again():
    cluster = begin().fill(1, SECRET).fill(40).run(0.5)
    name = cluster.followers[0]
    engine = cluster.engines[name]
    index = engine.ledger.locate_message(1).index
    unerased = EntryFetched(*engine.journal.entry(index))
    erase(cluster, 1).run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []

    cluster.wires.partition(name)  # so that the only response is the unerased copy
    segment, start, _ = engine.journal._reader.locate_record(index)
    cluster.disks[name].damage(f"/{name}/{segment.name}", start + 30, b"????")
    engine.journal.drop_page_cache(index)
    with pytest.raises(CorruptEntryError) as caught:
        engine.journal.entry(index)
    engine.on_corrupt_entry(caught.value)
    engine.repairs.on_fetch_response(unerased)
    cluster.run_until(lambda: engine.repairs.repaired_entries == 1)
    cluster.run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []


def test_corrupt_entry_is_skipped_by_erasure_after_timeout():
    """A single-node cluster has no peer to repair the entry from."""
    cluster = begin("a", size=1)
    cluster.fill(60, SECRET)
    engine = cluster.engines["a"]
    cluster.run(1.5)
    index = engine.ledger.locate_message(2).index
    segment, start, _ = engine.journal._reader.locate_record(index)
    cluster.disks["a"].damage(f"/a/{segment.name}", start + 30, b"????")
    engine.try_propose(EraseMessages((1, 2, 3)))
    cluster.run(5)
    assert engine.eraser.entries_left_to_scan
    cluster.run(REPAIR_TIMEOUT_S + 2, step=0.1)
    assert not engine.eraser.entries_left_to_scan
    assert engine.eraser.skipped_corrupt_entry_count == 1
    assert engine.reader.read_message(engine.ledger.locate_message(3).index, 0) == bytes(
        len(SECRET)
    )


def test_duplicates_are_erased_when_original_entry_was_compacted():
    """Their original is unknown and they are never read. Messages with a position are kept."""
    batch = AcceptMessages(1, 1, 1, (1, 1, 1), (SECRET,) * 3, b"")
    entry = REGULAR + encode_entry_timestamp(1) + encode_command(batch), 9, 1
    positions = SimpleNamespace(
        first_position_at_or_after=lambda index, _: index - 1,
        has_non_duplicate_message_at=lambda _, place: place == 2,
    )
    ledger = SimpleNamespace(position_index=positions)
    blank = _LogErasurePass([ErasureTask(2, 9, frozenset({7}), {}, 5)], 5).redact_entry(
        entry, ledger
    )
    kept = decode_logged_command(split_timestamp_and_command(blank[0], len(REGULAR))[1]).messages
    assert [is_tombstone(message) for message in kept] == [True, True, False]


class Disk:
    """Model of a node's log, in which erasures are applied immediately."""

    def __init__(self):
        self.entries = {}
        self.commands = 0

    def take(self, history, index):
        """Store the newly applied commands from `index` on, then apply pending erasures."""
        ledger, commands = history.ledger, history.commands[self.commands :]
        self.commands = len(history.commands)
        for command in commands:
            entry = REGULAR + encode_entry_timestamp(1_000_000 * index) + encode_command(command)
            self.entries[index] = (entry, index, 1)
            index += 1
        for erasure in ledger.erasures.pop_erasure_tasks():
            sweep = _LogErasurePass([erasure], 2)
            for at in range(sweep.next_index, sweep.last_index + 1):
                if at in self.entries:
                    blank = sweep.redact_entry(self.entries[at], ledger)
                    self.entries[at] = blank or self.entries[at]

    def replay(self, until):
        """Replay the log without a checkpoint, yielding the ledger after each entry."""
        ledger = Ledger(chunk_rows=3)
        for index in range(1, until + 1):
            if index in self.entries:
                log_time_us, body = split_timestamp_and_command(
                    self.entries[index][0], len(REGULAR)
                )
                ledger.apply(index, 1, log_time_us, decode_logged_command(body))
            else:
                ledger.apply_noop(index, 0 if index == 1 else 1)
            yield ledger


@settings(deadline=None, max_examples=300)
@given(st.lists(STEP, min_size=1, max_size=40), st.data())
def test_i5_replaying_erased_log_yields_same_ledger(steps, data):
    """Digests may differ only while the ledger reports that it is incomplete."""
    disk, digests, gone, index = Disk(), {}, set(), 2
    for history, _ in play(steps):
        ledger = history.ledger
        disk.take(history, index)
        index = ledger.applied_index + 1
        if ledger.format == 1:
            history.apply(UpgradeLogFormat(2))
        elif ledger.last_position and data.draw(st.integers(0, 3)) == 0:
            positions = data.draw(
                st.sets(st.integers(1, ledger.last_position), min_size=1, max_size=4)
            )
            history.apply(EraseMessages(tuple(sorted(positions))))
            gone |= positions
        disk.take(history, index)
        index = ledger.applied_index + 1
        digests[ledger.applied_index] = ledger.state_digest()
    for again in disk.replay(ledger.applied_index):
        if again.can_compare_state_digest and again.applied_index in digests:
            assert again.state_digest() == digests[again.applied_index]
    assert again.can_compare_state_digest
    for position in range(ledger.position_index.first, ledger.last_position + 1):
        place = ledger.locate_message(position)
        (message,) = decode_logged_command(
            split_timestamp_and_command(disk.entries[place.index][0], 1)[1]
        ).messages[place.offset : place.offset + 1]
        assert is_tombstone(message) == (position in gone)


def test_checkpoint_does_not_copy_a_late_duplicate_of_an_erased_message():
    """A member that installs the checkpoint gets its last entry, and never applies that entry."""
    cluster = begin("a", size=1)
    cluster.fill(1, SECRET)
    engine = cluster.engines["a"]
    batch = command_at(engine, engine.ledger.locate_message(1).index)
    erase(cluster, 1).run_until(lambda: settled(cluster))
    cluster.run(1)
    engine.compaction.interval = LogGrowthPerCheckpoint(1, 1)
    engine.compaction.on_ledger_restored()
    assert engine.try_propose(batch)
    cluster.run(2)
    assert engine.store.newest is not None
    assert files_containing(cluster) == []
