"""Salvaging a corrupt log on a single-node cluster preserves all intact messages."""

from __future__ import annotations

import contextlib

import pytest

from crowd.model.command import MarkMessagesDelivered
from crowd.model.errors import CorruptDataError
from crowd.model.tombstone import is_tombstone
from crowd.storage.journal.format import BATCH_MAGIC
from crowd.storage.journal.recovery import recover
from crowd.storage.repair.salvage_plan import DataLossReport
from tests.unit.replica.written_log import Log
from tests.unit.storage.journal.fakes import PowerCutError


def check(log, losses):
    """Assert that no ID is reused and that each pending message is kept or reported lost."""
    before = log.ledger
    after, messages = log.applied()
    assert after.can_compare_state_digest
    for position, message in messages.items():
        assert is_tombstone(message) == after.erasures.is_erased(position)
        if not is_tombstone(message) and after.ids.id_for_position(
            position
        ) == before.ids.id_for_position(position):
            assert message == log.messages[position]
    pending = after.pending_positions(1, 0, 10_000)
    waits = {messages[position] for position in pending}
    assert len(waits) == len(pending)
    missing = [
        position
        for position in before.pending_positions(1, 0, 10_000)
        if log.messages[position] not in waits
    ]
    reported = {each.position for each in losses.undelivered_messages}
    if losses.unknown_entries:
        entries = {
            before.locate_message(position).index
            for position in missing
            if position not in reported
        }
        # At the end of the log, the number of lost entries is unknown.
        assert len(entries) <= losses.unknown_entries or before.applied_index - max(entries) < 30
        return
    assert after.last_position == before.last_position
    assert reported.issuperset(missing)
    if not losses.other_entries:  # otherwise more messages may already have been settled
        assert reported == set(missing)


@pytest.mark.parametrize("size_bytes", [1, 16, 300, 4096])
@pytest.mark.parametrize("seed", range(8))
def test_salvage_keeps_all_intact_messages(seed, size_bytes):
    log = Log(seed).live(150)
    log.damage(size_bytes)
    salvage = log.salvage()
    losses = salvage.assess_losses()
    salvage.rewrite_without_lost_entries(lambda *_: None)
    check(log, losses)
    assert log.salvage().assess_losses() == DataLossReport([])


@pytest.mark.parametrize("seed", range(24))
@pytest.mark.long
def test_salvage_interrupted_by_crash_can_be_repeated(seed):
    """A partly salvaged log is refused at startup."""
    log = Log(seed).live(150)
    log.damage(log.rng.choice((16, 3000)))
    log.damage(16)
    salvage = log.salvage()
    losses = salvage.assess_losses()
    log.disk.steps_left = log.rng.randrange(12)
    with contextlib.suppress(PowerCutError):
        salvage.rewrite_without_lost_entries(lambda *_: None)
    log.disk.steps_left = None
    log.disk.crash(log.rng)
    try:
        recover(log.disk, log.directory, log.metadata)
    except CorruptDataError:
        again = log.salvage()
        left = again.assess_losses().undelivered_messages
        assert losses.unknown_entries or set(left) <= set(losses.undelivered_messages)
        again.rewrite_without_lost_entries(lambda *_: None)
    check(log, losses)


@pytest.mark.parametrize("seed", range(12))
def test_below_checkpoint_only_corrupt_messages_are_lost(seed):
    """The checkpoint has the counts and consumer progress, so IDs stay and nothing is redelivered."""
    log = Log(seed).live(400)
    before = log.ledger
    log.checkpoints = [log.checkpoint()]
    log.damage(4096)
    salvage = log.salvage()
    losses = salvage.assess_losses()
    assert losses.unknown_entries <= 1  # corruption at the end of the log may hide one more entry
    assert not losses.redelivered
    salvage.rewrite_without_lost_entries(lambda *_: None)
    _, waits = log.started(log.checkpoints[0])
    missed = {message.position for message in losses.undelivered_messages}
    pending = before.pending_positions(1, 0, 10_000)
    assert waits == {each: log.messages[each] for each in pending if each not in missed}


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("seed", [*range(12), 559])
@pytest.mark.long
def test_compacted_log_is_salvaged(seed, is_restored):
    """Startup works from the newest checkpoint and, as on a joining node, from the oldest."""
    log = Log(seed)
    log.start()
    for _ in range(150):
        log.post(2)
    log.put(MarkMessagesDelivered(1, ((1, 300),)))
    log.checkpoints = [log.checkpoint()]
    if is_restored:
        entry = log.journal.entry(log.journal.last_index)
        log.journal.clear()
        log.journal.add(*entry)
    for count in (150, 30):
        for _ in range(count):
            log.post(2)
            log.deliver()
        log.checkpoints.append(log.checkpoint())
    log.checkpoints.pop()
    log.journal.deleteEntriesTo(log.checkpoints[0].index - log.journal.first_index)
    log.stop()
    assert is_restored or log.metadata.first_segment > 1
    log.damage(4096)
    salvage = log.salvage()
    losses = salvage.assess_losses()
    salvage.rewrite_without_lost_entries(lambda *_: None)
    before = log.ledger
    missed = {log.messages[message.position] for message in losses.undelivered_messages}
    for checkpoint in log.checkpoints:
        _, waits = log.started(checkpoint)
        pending = {log.messages[each] for each in before.pending_positions(1, 0, 10_000)}
        missing_bodies = pending - missed - set(waits.values())
        # At the end of the log, the number of lost entries is unknown.
        assert len(missing_bodies) <= 2 * losses.unknown_entries or not losses.redelivered
    assert log.salvage().assess_losses() == DataLossReport([])


def test_messages_after_entry_of_unknown_count_are_redelivered():
    log = Log(1)
    log.start()
    for _ in range(30):
        log.post(2)
    log.put(MarkMessagesDelivered(1, ((1, 20), (35, 60))))
    log.stop()
    (segment,) = (inode for name, inode in log.disk.inodes.items() if name.endswith(".segment"))
    at = segment.disk.index(b"31" * 9)
    segment.disk[at] = segment.seen[at] = 0
    salvage = log.salvage()
    assert salvage.assess_losses() == DataLossReport(
        [], unknown_entries=1, unknown_after_id="0000000a-000000000000001e", redelivered=28
    )
    salvage.rewrite_without_lost_entries(lambda *_: None)
    after, messages = log.applied()
    pending = after.pending_positions(1, 0, 100)
    assert [messages[each] for each in pending] == [
        log.messages[each] for each in range(21, 61) if each not in {31, 32}
    ]
    tags = [after.ids.id_for_position(each)[:8] == "0000000a" for each in pending]
    assert tags == [True] * 10 + [False] * 28


def test_salvage_refuses_log_with_missing_segment():
    log = Log(1).live(400)
    log.disk.remove(f"{log.directory}/{log.segments()[1]}")
    with pytest.raises(CorruptDataError, match="a log segment is missing"):
        log.salvage().assess_losses()


@pytest.mark.parametrize("bytes_into_batch", [0, 40])
def test_salvage_of_truncated_log_reports_loss_and_reuses_no_id(bytes_into_batch):
    log = Log(1)
    log.start()
    for _ in range(30):
        log.post(2)
    log.stop()
    (segment,) = (inode for name, inode in log.disk.inodes.items() if name.endswith(".segment"))
    at = segment.disk.rindex(BATCH_MAGIC, 0, segment.disk.index(b"31" * 9)) + bytes_into_batch
    del segment.disk[at:], segment.seen[at:]
    salvage = log.salvage()
    assert salvage.assess_losses().unknown_entries
    salvage.rewrite_without_lost_entries(lambda *_: None)
    after, messages = log.applied()
    assert messages[20] == log.messages[20]
    assert after.ids.id_for_position(31) != log.ledger.ids.id_for_position(31)
