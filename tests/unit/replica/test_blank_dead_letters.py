"""An erasure never costs another message's dead letter, also with logs that 0.2 or 0.3 blanked."""

from __future__ import annotations

import pytest

from crowd.admin.api.backup import BackupFrameGenerator, BackupUnavailableError
from crowd.model.command import (
    CreateDeadLetters,
    DeadLetterPayload,
    EraseMessages,
    PurgeDeadLetters,
    ReplayDeadLetters,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptEntryError
from crowd.model.tombstone import erase_payloads_in_command
from crowd.node.storage_alerts import local_storage_report, storage_alerts
from crowd.peers.wire import EntryFetched, TimeoutNow
from crowd.raft.interfaces import REGULAR
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS
from tests.unit.replica.test_erasure import SECRET, begin, command_at, files_containing, settled

ORDER = b"\x88an unrelated order" * 4


def dead_letter_entry(engine):
    """Return the index of the first `CreateDeadLetters` entry, and the entry with blanks."""
    journal = engine.journal
    for index in range(journal.first_index + 1, journal.last_index + 1):
        if isinstance(value := command_at(engine, index), CreateDeadLetters):
            command, _, term = journal.entry(index)
            log_time_us, _ = split_timestamp_and_command(command, len(REGULAR))
            blank = encode_command(erase_payloads_in_command(value, range(1000)))
            return index, (REGULAR + encode_entry_timestamp(log_time_us) + blank, index, term)
    raise AssertionError("the log has no dead letter")


def blank_like_release_0_3(cluster, *names):
    for name in names:
        engine, results = cluster.engines[name], []
        engine.journal.overwrite_entry(dead_letter_entry(engine)[1], results.append)
        cluster.run(0.2)
        assert results == [True]


def with_released_dead_letter():
    """Return a cluster whose logs still have released entries: `SECRET`, then dead letter 1."""
    cluster = begin(checkpoint_growth=FREQUENT_CHECKPOINTS, segment_bytes=1 << 20)
    for engine in cluster.engines.values():
        engine.ledger.position_index._chunk_rows = 8
    cluster.fill(1, SECRET).make_new_letters(1, ORDER)
    while any(engine.ledger.position_index.first < 9 for engine in cluster.engines.values()):
        cluster.fill(20).settle().run(0.7)
    assert all(journal.first_index == 1 for journal in cluster.journals.values())
    return cluster


def replace_disk(cluster, name):
    cluster.crash(name)
    cluster.wipe(name)
    return cluster.start(name).run(5)


def alerts(cluster):
    reports = {name: local_storage_report(engine) for name, engine in cluster.engines.items()}
    return storage_alerts(reports, cluster.leader)


def test_erasing_a_forgotten_message_spares_other_dead_letters():
    cluster = with_released_dead_letter()
    cluster.engines[cluster.leader].try_propose(EraseMessages((1,)))
    cluster.run(0.2).run_until(lambda: settled(cluster))
    assert files_containing(cluster) == []
    for engine in cluster.engines.values():
        assert command_at(engine, dead_letter_entry(engine)[0]).letters[0].message == ORDER


def test_released_entries_that_are_already_blank_are_not_replicated():
    cluster = with_released_dead_letter()
    blank_like_release_0_3(cluster, *cluster.names)
    replaced = cluster.followers[0]
    replace_disk(cluster, replaced).converge()
    assert cluster.read(replaced, 1) == ORDER
    assert alerts(cluster) == []


def test_released_entries_are_not_put_in_an_incremental_backup():
    cluster = with_released_dead_letter()
    engine = cluster.engines[cluster.leader]
    index, _ = dead_letter_entry(engine)
    term = engine.journal.term_at(index - 1)
    backup = BackupFrameGenerator(engine, index - 1, term, taken_us=1, is_current=True)
    assert backup.checkpoint == engine.store.base
    assert backup.first_index > index


def with_blank_member():
    """Return a cluster, and a follower that has applied dead letter 1 from a blanked entry."""
    cluster = begin()
    cluster.make_new_letters(1, ORDER)
    cluster.fill(2).run(0.5)
    name = cluster.followers[0]
    blank_like_release_0_3(cluster, name)
    cluster.crash(name)
    return cluster.start(name).run(3), name


def test_blank_dead_letter_is_not_delivered_and_raises_an_alert_until_the_disk_is_replaced():
    cluster, name = with_blank_member()
    engine = cluster.engines[name]
    with pytest.raises(AssertionError, match="not within"):
        cluster.read(name, 1, seconds=1)
    assert not engine.has_all_dead_letter_payloads()
    with pytest.raises(BackupUnavailableError, match="blank dead letters"):
        BackupFrameGenerator(engine, 0, 0, taken_us=1, is_current=True)
    (alert,) = alerts(cluster)
    assert (alert.name, alert.who) == ("CrowdStateDiverged", name)
    assert f"stop {name}, move its data directory" in alert.do
    replace_disk(cluster, name).converge()
    assert cluster.read(name, 1) == ORDER
    assert alerts(cluster) == []


def test_member_has_a_state_hash_again_once_its_blank_dead_letters_are_gone():
    cluster, _ = with_blank_member()
    cluster.engines[cluster.leader].try_propose(PurgeDeadLetters(letters=(1,), reason="operator"))
    cluster.converge()
    assert all(engine.ledger.can_compare_state_digest for engine in cluster.engines.values())
    assert alerts(cluster) == []


def test_leader_with_a_blank_dead_letter_hands_over_to_a_member_that_has_it():
    cluster, name = with_blank_member()
    leader = cluster.engines[cluster.leader]
    leader.peers.send(name, TimeoutNow(term=leader.raft.term))
    cluster.run_until(lambda: cluster.engines[name].is_leading).run(3)
    assert cluster.leader not in {None, name}
    assert cluster.read(cluster.leader, 1) == ORDER


def fail_replay_with(cluster, number, message):
    """Replay a dead letter, and propose that it failed again with `message` as its payload."""
    leader = cluster.engines[cluster.leader]
    payload = DeadLetterPayload(1, "dead", "undeliverable", 0, "no", 1, 0, 0, message)
    assert leader.try_propose(ReplayDeadLetters(consumer=1, letters=(number,)))
    assert leader.try_propose(CreateDeadLetters(consumer=1, letters=(payload,)))
    return cluster.run(1)


def test_blank_replay_by_an_older_leader_does_not_destroy_the_intact_copies():
    cluster = begin()
    cluster.make_new_letters(1, ORDER)
    fail_replay_with(cluster, 1, bytes(len(ORDER)))
    fail_replay_with(cluster, 2, bytes(len(ORDER)))
    restarted = cluster.followers[0]
    cluster.crash(restarted)
    cluster.start(restarted).run(3)
    assert [cluster.read(name, 3) for name in cluster.names] == [ORDER] * 3
    assert {each.command for each in alerts(cluster)} == {"crowd dlq purge 3"}

    fail_replay_with(cluster, 3, ORDER).converge()
    assert alerts(cluster) == []
    assert [list(disk.letters) for disk in cluster.disks.values()] == [[4]] * 3


def test_erasure_removes_a_retained_copy():
    cluster = begin()
    cluster.make_new_letters(1, SECRET)
    fail_replay_with(cluster, 1, bytes(len(SECRET)))
    cluster.engines[cluster.leader].try_propose(EraseMessages((1,)))
    cluster.converge()
    assert files_containing(cluster) == []
    assert not any(disk.letters for disk in cluster.disks.values())


def test_corrupt_entry_is_repaired_only_from_a_copy_that_is_not_blank():
    cluster = begin()
    cluster.make_new_letters(1, ORDER)
    cluster.fill(40).run(0.5)
    name, blanked = cluster.followers
    blank_like_release_0_3(cluster, blanked)
    engine = cluster.engines[name]
    index, blank = dead_letter_entry(engine)

    sent = []
    repairs = cluster.engines[blanked].repairs
    repairs._send = lambda _, message: sent.append(message)
    repairs.on_fetch_request(name, index, index)
    assert sent == []

    segment, start, _ = engine.journal._reader.locate_record(index)
    cluster.disks[name].damage(f"/{name}/{segment.name}", start + 30, b"????")
    engine.journal.drop_page_cache(index)
    with pytest.raises(CorruptEntryError) as caught:
        engine.journal.entry(index)
    engine.on_corrupt_entry(caught.value)
    engine.repairs.on_fetch_response(EntryFetched(*blank))  # as an older peer responds
    cluster.run_until(lambda: engine.repairs.repaired_entries).run(0.5)
    assert command_at(engine, index).letters[0].message == ORDER


def fail_replay_late(cluster, *positions):
    """Log the failure of redeliveries that were in flight, and wait for any rewriting."""
    letters = tuple(
        DeadLetterPayload(each, "dead", "answer", 400, "no", 1, 0, 0, ORDER) for each in positions
    )
    assert cluster.engines[cluster.leader].try_propose(CreateDeadLetters(1, letters))
    cluster.run(1).run_until(lambda: settled(cluster))


def test_replay_that_fails_after_the_erasure_of_its_dead_letter_leaves_no_copy():
    cluster = with_released_dead_letter()
    leader = cluster.engines[cluster.leader]
    assert leader.ledger.compactable_position > leader.ledger.dead_letters[1].position == 2
    for command in (ReplayDeadLetters(1, (1,)), EraseMessages((2,))):
        assert leader.try_propose(command)
    cluster.run(1).run_until(lambda: settled(cluster))
    assert files_containing(cluster, ORDER) == []
    fail_replay_late(cluster, 2)
    assert files_containing(cluster, ORDER) == []
    cluster.converge()


def test_failed_replay_of_a_released_dead_letter_keeps_its_payload():
    cluster = with_released_dead_letter()
    assert cluster.engines[cluster.leader].try_propose(ReplayDeadLetters(1, (1,)))
    fail_replay_late(cluster, 1, 2)
    for name, engine in cluster.engines.items():
        indexes = range(2, engine.journal.last_index + 1)
        *_, last = (x for i in indexes if type(x := command_at(engine, i)) is CreateDeadLetters)
        assert [each.message for each in last.letters] == [bytes(len(ORDER)), ORDER]
        assert cluster.read(name, 2) == ORDER
    cluster.converge()
    assert alerts(cluster) == []
