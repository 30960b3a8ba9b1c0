"""Corruption in sealed segments: detection by reads and the scrub, and in-place repair."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.model.errors import CorruptDataError, CorruptEntryError, StorageFailedError
from crowd.storage.journal.format import SEGMENT_HEADER_BYTES
from crowd.storage.journal.recovery import iter_valid_batches
from crowd.storage.journal.scrub import CHUNK_BYTES
from tests.unit.storage.journal.fakes import PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig


def old_log() -> tuple[Rig, list]:
    """Build segments of several batches, some with truncations and confirmations."""
    rig = Rig(segment_bytes=700, cache_bytes=0)
    for number in range(14):
        rig.add(*(b"%d/%d" % (number, place) * 5 for place in range(3)), term=1 + number)
        rig.settle()
        if number % 5 == 2:
            rig.journal.onOneSecondTimer()
            rig.settle()
        if number % 5 == 3:
            rig.journal.deleteEntriesFrom(len(rig.journal) - 2)
    for _ in range(2):  # first the truncation, then the confirmation
        rig.journal.onOneSecondTimer()
        rig.settle()
    return rig, rig.log


def scrub(rig: Rig, *, passes: int = 1) -> list:
    """Run `passes` full scrubs and return the corrupt ranges."""
    corrupt_ranges, reported = [], []
    counters = rig.journal.maintenance_counters
    until = counters.passes + passes
    for _ in range(1000):
        rig.journal.scrub_next_chunk(reported.append)
        rig.settle()
        corrupt_ranges += reported[-1].corrupt_ranges
        if counters.passes >= until:
            return corrupt_ranges
    raise AssertionError("the scrub does not come round")


def repair(rig: Rig, entry: tuple) -> bool:
    done: list[bool] = []
    rig.journal.repair_entry(entry, done.append)
    assert done == [], "never from within"
    rig.settle()
    return done[0]


def layout(rig: Rig, name: str) -> list:
    file = rig.system.open(f"{DIRECTORY}/{name}")
    header = next(s for s in rig.journal._segment_table.segments if s.name == name).header
    return list(iter_valid_batches(file, header))


def test_scrub_of_intact_log_finds_nothing_and_repeats():
    rig, model = old_log()
    assert scrub(rig, passes=2) == []
    counters = rig.journal.maintenance_counters
    finished = rig.journal._segment_table.segments[:-1]
    size_bytes = sum(one.used_bytes - SEGMENT_HEADER_BYTES for one in finished)
    assert 2 * size_bytes <= counters.scrubbed_bytes < 3 * size_bytes
    assert (counters.corruptions, counters.repairs) == (0, 0)
    assert rig.log == model


def test_i7_compacted_segment_is_closed_even_during_scrub():
    """Its disk space is freed only when the last descriptor is closed."""
    rig = Rig(segment_bytes=4 * CHUNK_BYTES, cache_bytes=0)
    while len(rig.segments()) < 2:
        rig.add(b"x" * (CHUNK_BYTES // 2))
        rig.settle()
    rig.journal.entry(1)
    rig.journal.scrub_next_chunk(lambda _: None)
    rig.settle()
    assert len(rig.system.open_files) > 2
    rig.journal.deleteEntriesTo(len(rig.journal))
    rig.settle()
    assert len(rig.segments()) == 1
    assert not [file for file in rig.system.open_files if file.is_removed]


def test_scrub_without_sealed_segments_reports_in_next_turn():
    rig = Rig()
    reported = []
    rig.journal.scrub_next_chunk(reported.append)
    assert reported == []
    rig.settle()
    assert [one.read_bytes for one in reported] == [0]


def test_scrub_step_is_limited_but_reads_long_record_completely():
    rig = Rig(segment_bytes=4 * CHUNK_BYTES, cache_bytes=0)
    rig.add(*(bytes(1000) for _ in range(1100)), bytes(2 * CHUNK_BYTES))
    rig.write()
    rig.add(bytes(3 * CHUNK_BYTES))
    rig.settle()
    sizes, reported = [], []
    while not rig.journal.maintenance_counters.passes:
        rig.journal.scrub_next_chunk(reported.append)
        rig.settle()
        assert reported[-1].corrupt_ranges == ()
        sizes.append(reported[-1].read_bytes)
    assert sizes[1:3] == [CHUNK_BYTES, CHUNK_BYTES]
    assert max(sizes) <= 2 * CHUNK_BYTES + 4000


@pytest.mark.long
def test_every_flipped_bit_in_sealed_segment_is_detected_and_repaired():
    """The scrub either reports the affected entries or repairs the corruption itself."""
    rig, model = old_log()
    by_index = {entry[1]: entry for entry in model}
    name = rig.segments()[1]
    segment = rig.journal._segment_table.segments[1]
    whole = bytes(rig.inode(name).seen)
    dead = set()
    for batch in layout(rig, name):
        for record in batch.records:
            kind, index, term = record.kind, record.index, record.term
            start = batch.start + record.start
            if kind != 1 or by_index.get(index, (b"", 0, -1))[2] != term:
                dead.add(start)
    for bit in random.Random(1).sample(range(8 * segment.used_bytes), 700):
        rig.flip(name, bit)
        corrupt_ranges = scrub(rig)
        damaged = [
            index for one in corrupt_ranges for index in range(one.first_index, one.last_index + 1)
        ]
        if corrupt_ranges and not damaged:
            assert max(start for start in dead if start <= bit // 8)
            rig.damage(name, 0, whole)
        else:
            for index in damaged:
                with pytest.raises(CorruptEntryError):
                    rig.journal.entry(index)
                assert not repair(rig, (b"x" + by_index[index][0], index, by_index[index][2]))
                assert not repair(rig, (*by_index[index][:2], by_index[index][2] + 1))
                assert repair(rig, by_index[index])
            assert len(damaged) <= 1
            assert scrub(rig) == []
            if bytes(rig.inode(name).disk) != whole:
                # a rebuilt batch header has a different commit index
                rig.damage(name, 0, whole)
                assert not damaged
        assert rig.log == model
    rig.kill_and_open()
    assert rig.log == model
    assert rig.journal.maintenance_counters.corruptions == 0


def test_corrupt_header_and_entry_in_different_batches_are_both_repaired():
    rig, model = old_log()
    name = rig.segments()[1]
    whole = bytes(rig.inode(name).seen)
    first, second, third = layout(rig, name)[:3]
    entry_start, index = first.start + first.records[0].start, first.records[0].index
    rig.flip(name, 8 * (entry_start + 30))
    rig.flip(name, 8 * (third.start + 20))
    (corruption,) = scrub(rig)
    assert (corruption.first_index, corruption.last_index) == (index, index)
    assert repair(rig, model[corruption.first_index - 1])
    there = bytes(rig.inode(name).seen)
    assert there[: third.start] == whole[: third.start]
    assert there[third.start + 32 :] == whole[third.start + 32 :]
    rig.flip(name, 8 * (second.start + 20))
    rig.flip(name, 8 * (third.start + 20))
    assert scrub(rig) == scrub(rig) == []
    rig.kill_and_open()
    assert rig.log == model


@settings(deadline=None, max_examples=200)
@given(
    st.lists(st.tuples(st.integers(0, 5), st.integers(60, 760), st.binary(max_size=90)), max_size=4)
)
@pytest.mark.long
def test_scrub_of_fuzzed_segments_terminates_and_reports_all_corrupt_entries(places):
    rig, model = old_log()
    names = rig.segments()[:-1]
    for place, offset, data in places:
        name = names[place % len(names)]
        if offset < len(rig.inode(name).seen):
            rig.damage(name, offset, data[: len(rig.inode(name).seen) - offset])
    corrupt_ranges = scrub(rig)
    named = {
        index for one in corrupt_ranges for index in range(one.first_index, one.last_index + 1)
    }
    for entry in model:
        try:
            assert rig.journal.entry(entry[1]) == entry
        except CorruptEntryError:
            assert entry[1] in named
    for index in named:
        repair(rig, model[index - 1])
    scrub(rig)
    for entry in model:
        with contextlib.suppress(CorruptEntryError):  # two adjacent corruptions
            assert rig.journal.entry(entry[1]) == entry


def test_truncated_segment_is_detected_and_repaired():
    rig, model = old_log()
    name = rig.segments()[0]
    segment = rig.journal._segment_table.segments[0]
    del rig.inode(name).seen[300:], rig.inode(name).disk[300:]
    corrupt_ranges = scrub(rig)
    named = [
        index for one in corrupt_ranges for index in range(one.first_index, one.last_index + 1)
    ]
    assert named[-1] == segment.last_index
    assert all(repair(rig, model[index - 1]) for index in named)
    assert [one.last_index - one.first_index for one in scrub(rig)] == []
    assert rig.log == model
    rig.kill_and_open()
    assert rig.log == model


@pytest.mark.parametrize("size_bytes", [64, 128, 400])
def test_corruption_spanning_records_and_headers_is_repaired(size_bytes):
    rig = Rig(segment_bytes=2000, cache_bytes=0)
    for number in range(40):
        rig.add(*(b"%d" % number * 9 for _ in range(1 + number % 3)))
        rig.settle()
    model = rig.log
    name = rig.segments()[1]
    segment = rig.journal._segment_table.segments[1]
    whole = bytes(rig.inode(name).seen)
    for start in range(0, segment.used_bytes - size_bytes, 41):
        rig.damage(name, start, b"\xee" * size_bytes)
        corrupt_ranges = scrub(rig)
        named = [
            index for one in corrupt_ranges for index in range(one.first_index, one.last_index + 1)
        ]
        assert all(repair(rig, model[index - 1]) for index in named)
        assert rig.log == model
        scrub(rig)
        assert scrub(rig) == []
        rig.kill_and_open()
        assert rig.log == model
        rig.settle()
        rig.damage(name, 0, whole)


def test_range_read_stops_before_corrupt_entry():
    """A read that starts at the corrupt entry raises an error with its index."""
    rig, model = old_log()
    name, segment = rig.segments()[1], rig.journal._segment_table.segments[1]
    index = segment.base + 4
    rig.flip(name, 8 * rig.journal._reader.locate_record(index)[1] + 8 * 30)
    assert rig.journal.entries(2, 10**6) == model[1 : index - 1]
    assert rig.journal.entries(index - 1, 10**6) == [model[index - 2]]
    with pytest.raises(CorruptEntryError) as raised:
        rig.journal.entries(index, 10**6)
    assert (raised.value.index, name in raised.value.place) == (index, True)
    assert rig.journal.entries(index + 1, 10**6) == model[index:]
    assert repair(rig, model[index - 1])
    assert rig.journal.entries(2, 10**6) == model[1:]


def test_repair_accepts_only_durable_entries_before_last_batch():
    rig, model = old_log()
    last = model[-1]
    assert repair(rig, last), "a confirmation follows"
    assert not repair(rig, (b"", last[1] + 1, last[2]))
    assert not repair(rig, (b"", 0, 0))
    rig.add(b"last", term=50)
    rig.write()
    assert not repair(rig, rig.log[-1])
    rig.add(b"later", term=50)
    rig.write()
    assert repair(rig, rig.log[-2])
    rig.journal.deleteEntriesFrom(len(rig.journal) - 1)
    assert not repair(rig, (b"later", rig.journal.last_index + 1, 50))
    rig.kill_and_open()
    assert repair(rig, rig.log[-1]), "the cut followed"
    rig.add(b"more", term=50)
    rig.write()
    rig.kill_and_open()
    assert not repair(rig, rig.log[-1])
    assert repair(rig, rig.log[-2])


def test_repair_does_not_overwrite_entry_awaiting_truncation():
    """An entry truncated in memory stays on disk until the truncation record is written."""
    rig, _ = old_log()
    rig.add(b"first", term=50)
    rig.write()
    rig.journal.onOneSecondTimer()
    rig.write()
    before = rig.log
    rig.journal.deleteEntriesFrom(len(before) - 1)
    rig.add(b"again", term=51)
    done = []
    rig.journal.repair_entry((b"again", len(before), 51), done.append)
    if rig.writer.waiting:
        rig.writer.work()
    assert rig.kill_and_open().last_term == 50
    assert rig.log == before


def test_scrub_and_repair_tolerate_removed_segments():
    rig, model = old_log()
    reported = []
    rig.journal.scrub_next_chunk(reported.append)
    rig.journal.repair_entry(model[5], reported.append)
    for name in rig.segments()[:3]:
        rig.system.remove(f"{DIRECTORY}/{name}")
    rig.settle()
    assert False in reported
    assert [one.corrupt_ranges for one in reported if one is not False] == [()]
    rig.journal.deleteEntriesTo(20)
    rig.journal.scrub_next_chunk(reported.append)
    rig.settle()
    assert rig.journal.entry(rig.journal.last_index) == model[-1]


def test_scrub_detects_and_rebuilds_corrupt_index_file():
    rig, model = old_log()
    name = rig.indexes()[1]
    whole = bytes(rig.inode(name).disk)
    rig.flip(name, 8 * 100)
    assert scrub(rig) == []
    assert bytes(rig.inode(name).disk) == whole
    counters = rig.journal.maintenance_counters
    assert (counters.corruptions, counters.repairs) == (1, 1)
    assert rig.log == model


@pytest.mark.parametrize("step", ["write", "sync"])
def test_i8_io_error_during_repair_is_fatal_but_full_disk_is_not(step):
    rig, model = old_log()
    rig.flip(rig.segments()[0], 8 * 160)
    rig.system.fail(step, errno.ENOSPC if step == "write" else errno.EIO)
    reported = []
    rig.journal.repair_entry(model[1], reported.append)
    rig.settle()
    assert reported == ([False] if step == "write" else [])
    assert [type(error) for error in rig.fatal] == [StorageFailedError] * (step == "sync")


def test_i8_read_error_during_scrub_is_fatal():
    """I8: bad sectors are the exception; they are repaired (see test_sectors)."""
    rig, _ = old_log()
    rig.system.fail("read", errno.ESTALE)
    rig.journal.scrub_next_chunk(lambda _: None)
    rig.settle()
    assert len(rig.fatal) == 1


@pytest.mark.parametrize("cut", range(6))
@pytest.mark.parametrize("part", ["record", "header"])
@pytest.mark.long
def test_crash_during_repair_affects_only_repaired_range(part, cut):
    """The range is either repaired or still corrupt, and the repair can be repeated."""
    for seed in range(25):
        rig, model = old_log()
        name = rig.segments()[1]
        batch = layout(rig, name)[1]
        at = batch.start if part == "header" else batch.start + batch.records[-1].start
        whole = bytes(rig.inode(name).seen)
        rig.flip(name, 8 * at + 9 * 8)
        rig.system.steps_left = cut
        repaired = False
        with contextlib.suppress(PowerCutError):
            if part == "header":
                scrub(rig)
                repaired = rig.journal.maintenance_counters.repairs == 1
            else:
                repaired = repair(rig, model[batch.records[-1].index - 1])
        rig.system.crash(random.Random(seed))
        rig.open(checkpoint_index=model[-1][1])
        size = batch.start + batch.records[-1].start + 80 - at
        there = bytes(rig.inode(name).disk)
        assert (there[:at], there[at + size :]) == (whole[:at], whole[at + size :])
        corrupt_ranges = scrub(rig)
        assert not (
            repaired and (corrupt_ranges or rig.journal.maintenance_counters.corruptions)
        ), "it was durable"
        for corruption in corrupt_ranges:
            assert repair(rig, model[corruption.first_index - 1])
        assert scrub(rig) == []
        assert rig.log == model
        rig.kill_and_open()
        assert rig.log == model


CHECKED = {"identical": 0, "rejected": 0, "repaired": 0, "torn": 0}


@pytest.mark.parametrize("part", range(4))
@pytest.mark.long
def test_d9_flipped_bit_is_never_returned_as_valid_data(part):
    """D9: 1,600 bit positions across all files, with and without a checkpoint."""
    rig, model = old_log()
    rig.journal.setCurrentTerm(99, "b")
    rig.journal.save_raft_config(b"config", lambda: None)
    rig.settle()
    files = {name: bytes(rig.inode(name).seen) for name in [*rig.segments(), *rig.indexes()]}
    files["memory"] = bytes(rig.inode("memory").seen)
    rng = random.Random(part)
    for number in range(400):
        for name in rig.system.list_directory(DIRECTORY):
            rig.system.inodes.pop(f"{DIRECTORY}/{name}")
        for name, content in files.items():
            rig.system.open(f"{DIRECTORY}/{name}", create=True).write(content, 0)
            rig.damage(name, 0, b"")
        rig.system.sync_directory(DIRECTORY)
        name = sorted(files)[number % len(files)]
        used = len(files[name].rstrip(b"\0"))
        rig.flip(name, rng.randrange(8 * used))
        checkpoint_index = rng.choice([0, model[len(model) // 2][1], model[-1][1]])
        try:
            rig.kill_and_open(checkpoint_index=checkpoint_index)
        except CorruptDataError as error:
            CHECKED["rejected"] += 1
            assert name in error.place
            assert checkpoint_index < model[-1][1] or name == rig.segments()[-1]
            continue
        journal = rig.journal
        assert (journal.getCurrentTerm(), journal.getVotedForNodeId()) == (99, "b")
        assert journal.encoded_raft_config == b"config"
        if journal.last_index != model[-1][1]:
            CHECKED["torn"] += 1
            assert name == rig.segments()[-1]
            assert rig.log == model[: len(rig.log)]
            continue
        bad = set()
        for entry in model:
            try:
                assert journal.entry(entry[1]) == entry
            except CorruptEntryError as error:
                assert error.index == entry[1]
                bad.add(error.index)
        found = {
            index for one in scrub(rig) for index in range(one.first_index, one.last_index + 1)
        }
        assert bad == found
        assert all(repair(rig, model[index - 1]) for index in bad)
        assert rig.log == model
        CHECKED["repaired" if bad else "identical"] += 1
