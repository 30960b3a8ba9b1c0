"""Journal recovery from power loss, flipped bits and foreign files."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.model.errors import CorruptDataError, FatalError
from crowd.storage.journal.format import BATCH_HEADER_BYTES, BATCH_MAGIC, RECORD_HEADER_BYTES
from tests.unit.storage.journal.fakes import FaultyFileSystem, PowerCutError
from tests.unit.storage.journal.rig import DIRECTORY, Rig

NO_OP = (b"\x01", 1, 0)

OPERATIONS = st.one_of(
    st.tuples(st.just("add"), st.integers(1, 4), st.integers(0, 60)),
    st.tuples(st.just("add"), st.integers(1, 4), st.integers(0, 60)),
    st.tuples(st.just("cut"), st.integers(0, 6)),
    st.tuples(st.just("reset"), st.integers(1, 3)),
    st.tuples(st.just("drop"), st.integers(0, 30)),
    st.tuples(st.just("vote"), st.sampled_from(["a", "b", None])),
    st.tuples(st.just("turn")),
    st.tuples(st.just("work")),
    st.tuples(st.just("work")),
    st.tuples(st.just("finish")),
    st.tuples(st.just("background")),
    st.tuples(st.just("scrub")),
    st.tuples(st.just("second")),
)


class History:
    """Reference model: every past log and vote, and which of them were reported durable."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.log = [NO_OP]
        self.term = 1
        self.vote: tuple[int, str | None] = (0, None)
        self.logs = [list(self.log)]
        self.votes = [self.vote]
        self.durable_vote = self.vote

    def do(self, operation: tuple) -> None:
        rig, journal = self.rig, self.rig.journal
        kind, *rest = operation
        if kind == "add":
            count, size = rest
            for _ in range(count):
                index = journal.last_index + 1
                command = b"%d/%d/" % (index, self.term) + bytes(size)
                journal.add(command, index, self.term)
                self.log.append((command, index, self.term))
                self.logs.append(list(self.log))
        elif kind == "cut":
            if len(self.log) > rest[0]:
                journal.deleteEntriesFrom(len(journal) - rest[0])
                del self.log[len(self.log) - rest[0] :]
                self.logs.append(list(self.log))
                self.term += 1
        elif kind == "reset":
            journal.clear()
            index = journal.last_index + 5
            self.log = []
            for number in range(rest[0]):
                entry = (b"reset", index + number, self.term)
                journal.add(*entry)
                self.log.append(entry)
                self.logs.append(list(self.log))
        elif kind == "drop":
            journal.deleteEntriesTo(rest[0])
            self.log = self.log[max(0, journal.first_index - self.log[0][1]) :]
        elif kind == "vote":
            self.term += 1
            self.vote = (self.term, rest[0])
            self.votes.append(self.vote)
            journal.setCurrentTerm(*self.vote)
        elif kind == "turn":
            rig.start()
        elif kind == "work":
            rig.start()
            if rig.writer.waiting:
                rig.writer.work()
        elif kind == "finish":
            rig.settle()
        elif kind == "background":
            if rig.background.waiting:
                rig.background.work()
        elif kind == "scrub":
            if not rig.background.waiting:
                journal.scrub_next_chunk(self.scrubbed)
        else:
            journal.onOneSecondTimer()
        self.promise()

    def promise(self) -> None:
        journal = self.rig.journal
        assert list(journal[:]) == self.log
        self.durable = self.log[: max(0, journal.durable_index - journal.first_index + 1)]
        if journal._hard_state.stored == self.vote:
            self.durable_vote = self.vote

    def scrubbed(self, result) -> None:
        assert result.corrupt_ranges == ()

    def check(self, *, settled: bool) -> None:
        """Assert that durable state survived and that the recovered state once existed."""
        journal = self.rig.journal
        found = list(journal[:])
        assert journal.durable_index == journal.last_index
        if settled:
            assert tail(found, self.log[0][1]) == self.log
            return
        assert any(
            tail(found, log[0][1]) == tail(log, found[0][1]) for log in self.logs if log
        ) or (not found and [] in self.logs)
        if self.durable:
            kept = [entry for entry in found if entry[1] >= self.durable[0][1]]
            assert kept[: len(self.durable)] == self.durable
        vote = (journal.getCurrentTerm(), journal.getVotedForNodeId())
        terms = {entry[2] for entry in found}
        assert vote in self.votes or (vote[1] is None and vote[0] in terms)
        assert vote[0] >= self.durable_vote[0]
        assert vote[0] > self.durable_vote[0] or vote == self.durable_vote

    def adopt(self) -> None:
        """Reset the model to the recovered state."""
        journal = self.rig.journal
        self.log = list(journal[:])
        self.vote = (journal.getCurrentTerm(), journal.getVotedForNodeId())
        self.term = max(self.term, self.vote[0]) + 1
        self.logs, self.votes = [list(self.log)], [self.vote]
        self.durable_vote = self.vote


def tail(log: list, first_index: int) -> list:
    return [entry for entry in log if entry[1] >= first_index]


@settings(deadline=None, max_examples=400)
@given(
    st.lists(OPERATIONS, max_size=30),
    st.integers(0, 60),
    st.lists(OPERATIONS, max_size=15),
    st.integers(0, 30),
    st.tuples(st.booleans(), st.booleans()),
    st.integers(0, 1 << 32),
)
def test_i1_durable_state_survives_crash_at_any_point(first, cut, second, cut_2, kills, seed):
    """I1: checked over two consecutive crashes with arbitrary operations before each."""
    rig = Rig(segment_bytes=350, cache_bytes=500)
    history = History(rig)
    rng = random.Random(seed)
    for operations, steps, kill in ((first, cut, kills[0]), (second, cut_2, kills[1])):
        rig.system.steps_left = steps
        history.promise()
        settled = False
        with contextlib.suppress(PowerCutError):
            for operation in operations:
                history.do(operation)
            rig.write()
            history.promise()
            settled = rig.journal.durable_index == rig.journal.last_index
        if kill:
            rig.system.kill()
        else:
            rig.system.crash(rng)
        rig.open()
        history.check(settled=settled)
        left = [name for name in rig.system.list_directory(DIRECTORY) if name.endswith(".new")]
        active = rig.segments()[-1]
        marker = f"{active[:16]}.length-{len(rig.inode(active).disk)}.new"
        assert left == [marker, "spare.new"], "both are recreated"
        history.adopt()


@settings(deadline=None, max_examples=200)
@given(
    st.integers(0, 60),
    st.lists(st.tuples(st.booleans(), st.integers(0, 12)), min_size=1, max_size=3),
    st.integers(0, 1 << 32),
)
def test_crash_during_recovery_is_recoverable(cut, again, seed):
    rig = Rig(segment_bytes=250)
    rng = random.Random(seed)
    rig.system.steps_left = cut
    durable, vote = 1, 0
    with contextlib.suppress(PowerCutError):
        for number in range(8):
            rig.add(b"entry %d" % number * 5)
            rig.journal.setCurrentTerm(number, "a")
            rig.write()
            durable, vote = rig.journal.durable_index, number
    for kill, steps in again:
        if kill:
            rig.system.kill()
        else:
            rig.system.crash(rng)
        rig.system.steps_left = steps
        with contextlib.suppress(PowerCutError):
            rig.open()
            durable, vote = rig.journal.durable_index, rig.journal.getCurrentTerm()
    rig.system.crash(rng)
    rig.open()
    assert rig.journal.getCurrentTerm() >= vote
    assert rig.journal.durable_index >= durable
    assert rig.log[1:durable] == [(b"entry %d" % n * 5, n + 2, 1) for n in range(durable - 1)]


@pytest.mark.parametrize("cut", range(60))
def test_kill_then_restart_then_power_loss_loses_nothing(cut):
    """The restart syncs data and directory changes that the killed process left unsynced."""
    for seed in range(8):
        rig = Rig(segment_bytes=250)
        rig.system.steps_left = cut
        with contextlib.suppress(PowerCutError):
            for number in range(8):
                rig.add(b"entry %d" % number * 5)
                rig.write()
        rig.kill_and_open()
        rig.add(b"after")
        rig.write()
        model = rig.log
        assert rig.journal.durable_index == len(model)
        rig.system.crash(random.Random(seed))
        rig.open()
        assert rig.log == model


@pytest.mark.parametrize("cut", range(20))
def test_crash_during_creation_is_not_reported_as_corruption(cut):
    for seed in range(40):
        rig = Rig()
        rig.system = FaultyFileSystem()
        rig.system.steps_left = cut
        with contextlib.suppress(PowerCutError):
            rig.open()
        rig.system.crash(random.Random(seed))
        rig.open()
        assert rig.log == [NO_OP]


def closed_journal() -> tuple[Rig, list]:
    """Return a closed journal with several segments and a truncation, and its entries."""
    rig = Rig(segment_bytes=220)
    for number in range(6):
        rig.add(b"%d" % number * 20, b"")
        rig.write()
    rig.journal.deleteEntriesFrom(9)
    rig.add(b"after the cut", term=2)
    rig.write()
    rig.journal.setCurrentTerm(7, "b")
    rig.journal.save_raft_config(b"config", lambda: None)
    rig.write()
    model = rig.log
    rig.journal.close()
    return rig, model


@pytest.mark.long
def test_every_flipped_bit_in_entry_is_detected():
    """D9: it is reported as corruption with its location, never treated as a torn write."""
    rig, model = closed_journal()
    names = rig.segments()
    assert len(names) > 3
    for name in rig.indexes():
        rig.system.remove(f"{DIRECTORY}/{name}")
    damaged = 0
    for name in names:
        whole = bytes(rig.inode(name).seen)
        used = len(whole.rstrip(b"\0"))
        for bit in range(8 * len(whole)):
            rig.flip(name, bit)
            try:
                rig.open()
            except CorruptDataError as error:
                damaged += 1
                assert name in error.place
                assert "offset" in error.place
                assert "index" in error.place
            else:
                # The bit is in or after the final confirmation, so no entry is affected.
                assert rig.log == model
                assert name == names[-1]
                assert bit // 8 >= used - BATCH_HEADER_BYTES
                rig.system.kill()
            rig.inode(name).seen[:] = whole
            rig.damage(name, 0, b"")
    assert damaged > 2000


@pytest.mark.long
def test_every_flipped_bit_in_term_and_vote_is_repaired():
    """D8: a flipped bit in one copy never restores an older vote."""
    rig, _ = closed_journal()
    whole = bytes(rig.inode("memory").seen)
    rng = random.Random(7)
    used = [bit for start in (0, 8192) for bit in range(8 * start, 8 * (start + 120))]
    for bit in used + [rng.randrange(8 * len(whole)) for _ in range(200)]:
        rig.flip("memory", bit)
        rig.open()
        assert (rig.journal.getCurrentTerm(), rig.journal.getVotedForNodeId()) == (7, "b")
        assert rig.journal.encoded_raft_config == b"config"
        repaired = bytes(rig.inode("memory").disk)
        assert repaired[:8192] == repaired[8192:]
        rig.system.kill()
        rig.damage("memory", 0, whole)


def test_corruption_of_both_vote_copies_prevents_startup():
    """A node that is unsure of its term and vote could vote twice."""
    rig, _ = closed_journal()
    for offset in (30, 8192 + 30):
        rig.flip("memory", 8 * offset)
    with pytest.raises(CorruptDataError, match="memory, offset 0"):
        rig.open()


@pytest.mark.parametrize("place", [0, 1, -1])
def test_missing_segment_is_reported_as_corruption(place):
    rig, _ = closed_journal()
    name = rig.segments()[place]
    del rig.system.inodes[f"{DIRECTORY}/{name}"]
    with pytest.raises(CorruptDataError, match=name):
        rig.open()


def test_segment_with_zeroed_tail_is_reported_as_corruption():
    """No checksum fails, but the next segment reveals that batches are missing."""
    rig, _ = closed_journal()
    first, second = rig.segments()[:2]
    whole = bytes(rig.inode(first).seen)
    last_batch = whole.rindex(BATCH_MAGIC)
    rig.damage(first, last_batch, bytes(len(whole) - last_batch))
    with pytest.raises(CorruptDataError, match=f"missing before the log segment at .*{second}"):
        rig.open()


@pytest.mark.parametrize("shift", range(-BATCH_HEADER_BYTES - 2, 3))
def test_valid_batch_after_corrupt_batch_is_found_at_any_offset(shift):
    """Corruption is distinguished from a torn write even if the header spans two reads."""
    rig = Rig(segment_bytes=3 << 20)
    (name,) = rig.segments()
    start = len(rig.inode(name).seen.rstrip(b"\0"))
    record = BATCH_HEADER_BYTES + RECORD_HEADER_BYTES
    rig.add(bytes((1 << 20) - record + shift))
    rig.write()
    rig.add(b"later")
    rig.write()
    rig.system.kill()
    rig.flip(name, 8 * start + 100)
    with pytest.raises(CorruptDataError, match="in the middle of the log"):
        rig.open()


def test_missing_metadata_file_is_reported_as_corruption():
    """A log without its term and vote must not be mistaken for a new node."""
    rig, _ = closed_journal()
    del rig.system.inodes[f"{DIRECTORY}/memory"]
    with pytest.raises(CorruptDataError, match="memory"):
        rig.open()


def test_misplaced_or_foreign_segment_is_reported_as_corruption():
    rig, _ = closed_journal()
    other, _ = closed_journal()
    other.system = FaultyFileSystem()
    other.open()
    first, second = rig.segments()[:2]
    for copied in (rig.inode(second), other.inode(first)):
        whole = bytes(rig.inode(first).seen)
        rig.damage(first, 0, bytes(copied.seen))
        with pytest.raises(CorruptDataError, match=f"another.*{first}"):
            rig.open()
        rig.damage(first, 0, whole)


def test_uncached_read_verifies_checksum():
    """D9: an entry is verified when it is read, not only at startup."""
    rig = Rig(segment_bytes=1 << 14, cache_bytes=0)
    rig.add(*(b"%03d" % n * 10 for n in range(30)))
    rig.write()
    assert rig.journal.entry(7)[0] == b"005" * 10
    (name,) = rig.segments()
    place = rig.inode(name).seen.index(b"005" * 10)
    for bit in range(8 * (place - 25), 8 * (place + 30)):
        rig.flip(name, bit)
        with pytest.raises(CorruptDataError, match="index 7"):
            rig.journal.entry(7)
        assert rig.journal.entry(8)[0] == b"006" * 10
        rig.flip(name, bit)
    assert rig.journal.entry(7)[0] == b"005" * 10


def test_torn_tail_is_truncated_durably():
    rig = Rig()
    rig.add(b"kept")
    rig.write()
    (name,) = rig.segments()
    used = len(rig.inode(name).seen.rstrip(b"\0"))
    rig.add(b"torn", b"torn too")
    rig.cut_off()
    rig.flip(name, 8 * used + 30)
    rig.open()
    assert rig.log == [NO_OP, (b"kept", 2, 1)]
    assert not any(rig.inode(name).disk[used:])
    rig.add(b"new")
    rig.write()
    model = rig.log
    rig.system.crash(random.Random(3))
    assert list(rig.open()[:]) == model


def test_batch_embedded_in_message_is_not_parsed_as_batch():
    """A torn write is still recognized if a message body contains another journal's batches."""
    other = Rig(segment_bytes=1 << 14)
    other.add(*(b"%d" % n for n in range(20)))
    other.write()
    forged = bytes(other.inode(other.segments()[0]).disk).rstrip(b"\0")
    rig = Rig(segment_bytes=1 << 14)
    rig.add(b"a")  # its next segment's salt also differs from the other journal's
    rig.journal.clear()
    rig.system = FaultyFileSystem()
    rig.open()
    (name,) = rig.segments()
    used = len(rig.inode(name).seen.rstrip(b"\0"))
    rig.add(forged)
    rig.cut_off()
    rig.flip(name, 8 * used)
    rig.open()
    assert rig.log == [NO_OP]


@settings(deadline=None, max_examples=150)
@given(st.integers(0, 10), st.binary(max_size=400), st.integers(0, 3000), st.booleans())
def test_fuzzed_files_open_or_raise_fatal_error(file, data, offset, cut):
    rig, _ = closed_journal()
    names = [*rig.segments(), "memory"]
    name = names[file % len(names)]
    rig.damage(name, offset, data)
    if cut:
        inode = rig.inode(name)
        del inode.disk[offset:], inode.seen[offset:]
    try:
        rig.open()
    except FatalError:
        return
    assert rig.log[0] == NO_OP


@pytest.mark.parametrize("seed", range(40))
def test_write_undone_after_enospc_stays_undone_after_power_loss(seed):
    """If it reappeared before the next segment, it would be mistaken for corruption."""
    rig = Rig(segment_bytes=2000)
    rig.add(b"a" * 800)
    rig.write()
    rig.system.fail("write", errno.ENOSPC)
    rig.add(b"b" * 400)
    rig.write()
    assert rig.journal.full
    rig.add(b"c" * 900)  # together with the pending entry, too large for this segment
    rig.journal.retry_after_disk_full()
    rig.write()
    assert len(rig.segments()) == 2
    assert rig.journal.durable_index == 4
    rig.system.crash(random.Random(seed))
    assert rig.open().last_index == 4
