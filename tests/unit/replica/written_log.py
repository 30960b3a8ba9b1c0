"""Generates the log of a single-node cluster and the ledger that results from it."""

from __future__ import annotations

import random

from crowd.ledger import Ledger
from crowd.model.command import (
    AcceptMessages,
    ApplyConfig,
    BootstrapCluster,
    MarkMessagesDelivered,
    Member,
    OpenProposalSession,
    decode_logged_command,
    encode_command,
    encode_entry_timestamp,
    split_timestamp_and_command,
)
from crowd.model.message import Message, encode_message
from crowd.raft.interfaces import REGULAR
from crowd.raft.membership import ConfiguredMember, RaftConfiguration, encode_raft_config
from crowd.storage.journal import open_journal
from crowd.storage.journal.metadata_file import read_both_metadata_copies
from crowd.storage.repair.salvage_plan import CorruptLogSalvager, IntactCheckpoint
from tests.unit.replica.cluster import LEADS, REST_API
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter

SEGMENT_BYTES = 20_000


class Log:
    """A node's log, by default on an in-memory disk, and its expected ledger."""

    def __init__(self, seed, disk=None, directory="/node"):
        self.rng = random.Random(seed)
        self.disk, self.directory = disk or FaultyFileSystem(), directory
        self.writer = ManualWriter()
        self.journal = open_journal(
            self.directory, cluster="leads", node="a", filesystem=self.disk, writer=self.writer,
            segment_bytes=SEGMENT_BYTES, monotonic_s=lambda: 0.0,
        )  # fmt: skip
        member = ConfiguredMember("a", "", self.journal.journal_id, 0)
        self.journal.save_raft_config(
            encode_raft_config("leads", RaftConfiguration(1, 0, (member,))), lambda: None
        )
        self.ledger = Ledger()
        self.ledger.apply_noop(1, 0)
        self.messages = {}
        """Accepted messages by position."""
        self.checkpoints = []
        self.put(BootstrapCluster("leads", "0000000a", (Member("a", "", bytes(16)),), 2))
        self.put(ApplyConfig("a", b"f" * 32, (LEADS,), (REST_API,)))
        self.session = None

    def put(self, command):
        index = self.journal.last_index + 1
        entry = (
            REGULAR
            + encode_entry_timestamp(1_700_000_000_000_000 + index)
            + encode_command(command)
        )
        self.journal.add(entry, index, 1)
        self.ledger.apply(index, 1, 1_700_000_000_000_000 + index, command)
        if self.rng.random() < 0.7:
            self.writer.finish()
        if self.rng.random() < 0.1:
            self.journal.onOneSecondTimer()
            self.writer.finish()
        return index

    def start(self):
        """Open a session, as every start of a node does."""
        self.session = self.put(OpenProposalSession("a", self.rng.randbytes(16)))
        self.number = 0

    def post(self, count):
        self.number += 1
        first = self.ledger.last_position + 1
        messages = tuple(
            encode_message(
                Message(
                    b"POST", b"/leads", ((b"Host", b"a"),), b"%d" % place * 9, 1, b"::1", b"http"
                )
            )
            for place in range(first, first + count)
        )
        low = max(1, self.number - self.rng.randrange(3))
        self.put(AcceptMessages(self.session, self.number, low, (1,) * count, messages))
        self.messages |= dict(enumerate(messages, first))

    def deliver(self):
        pending = self.ledger.pending_positions(1, 0, 40)
        if pending:
            first, last = sorted(self.rng.choices(pending, k=2))
            self.put(MarkMessagesDelivered(1, ((first, last),)))

    def live(self, entries):
        self.start()
        for _ in range(entries):
            match self.rng.randrange(30):
                case 0:
                    self.start()
                case 1:
                    self.checkpoints = [self.checkpoint()]
                case n if n < 20:
                    self.post(self.rng.choice((1, 1, 1, 2, 7)))
                case _:
                    self.deliver()
        return self.stop()

    def checkpoint(self):
        return IntactCheckpoint(self.ledger.applied_index, 1, self.ledger.take_snapshot())

    def stop(self):
        self.writer.finish()
        self.journal.close()
        return self

    def damage(self, size_bytes):
        """Corrupt up to `size_bytes` at a random place in the log."""
        names = sorted(name for name in self.disk.inodes if name.endswith(".segment"))
        if len(self.disk.inodes[names[-1]].disk.rstrip(b"\0")) < 200:
            names.pop()  # the last segment is nearly empty
        name = self.rng.choice(names)
        inode = self.disk.inodes[name]
        # Avoid the end of the log: corruption with no later batch looks like a torn write.
        used = len(inode.disk.rstrip(b"\0")) - 60 * (name == names[-1])
        start = self.rng.randrange(1000 * (name == names[0]) + 60, used)
        for at in range(start, min(start + size_bytes, used)):
            inode.disk[at] = inode.seen[at] = inode.disk[at] ^ self.rng.randrange(1, 256)

    @property
    def metadata(self):
        file = self.disk.open(f"{self.directory}/memory")
        return max(read_both_metadata_copies(file))[1]

    def salvage(self):
        return CorruptLogSalvager(self.disk, self.directory, self.metadata, self.checkpoints)

    def applied(self):
        """Replay the whole log and return the ledger and the messages by position."""
        journal = open_journal(
            self.directory, cluster="leads", node="a", filesystem=self.disk, writer=ManualWriter(),
            segment_bytes=SEGMENT_BYTES, monotonic_s=lambda: 0.0,
        )  # fmt: skip
        ledger, messages = Ledger(), {}
        for index in range(1, journal.last_index + 1):
            command, _, term = journal.entry(index)
            value = None
            if command[:1] == REGULAR:
                time_us, body = split_timestamp_and_command(command, 1)
                value = decode_logged_command(body)
            first = ledger.last_position + 1
            if value is None:
                ledger.apply_noop(index, term)
            else:
                ledger.apply(index, term, time_us, value)
            if isinstance(value, AcceptMessages):
                messages |= {
                    each: value.messages[ledger.locate_message(each).offset]
                    for each in range(first, ledger.last_position + 1)
                }
        journal.close()
        return ledger, messages

    def segments(self):
        return [
            name for name in self.disk.list_directory(self.directory) if name.endswith(".segment")
        ]

    def started(self, newest):
        """Replay from checkpoint `newest`; return the ledger and pending messages by position."""
        journal = open_journal(
            self.directory, cluster="leads", node="a", filesystem=self.disk, writer=ManualWriter(),
            segment_bytes=SEGMENT_BYTES, monotonic_s=lambda: 0.0, checkpoint_index=lambda: newest.index,
        )  # fmt: skip
        assert journal.term_at(newest.index) == newest.term
        ledger = Ledger()
        ledger.restore(newest.sections)
        for index in range(newest.index + 1, journal.last_index + 1):
            command = journal.entry(index)[0]
            if command[:1] == REGULAR:
                time_us, body = split_timestamp_and_command(command, 1)
                ledger.apply(index, 1, time_us, decode_logged_command(body))
            else:
                ledger.apply_noop(index, 1)

        waits = {}
        for position in ledger.pending_positions(1, 0, 10_000):
            place = ledger.locate_message(position)
            batch = decode_logged_command(
                split_timestamp_and_command(journal.entry(place.index)[0], 1)[1]
            )
            waits[position] = batch.messages[place.offset]
        journal.close()
        return ledger, waits
