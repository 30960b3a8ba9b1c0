"""`GET /api/backup`: backpressure, read-ahead of dead letters, and nodes that lack data."""

from __future__ import annotations

import msgspec
import pytest

from crowd.admin.api.backup import (
    CHUNK_BYTES,
    IDLE_TIMEOUT_S,
    PAYLOAD_TIMEOUT_S,
    BackupFrameGenerator,
    BackupStream,
    BackupUnavailableError,
)
from crowd.model.command import CreateDeadLetters, DeadLetterPayload
from crowd.sockets.frames import FrameDecoder
from crowd.storage.compaction import LogGrowthPerCheckpoint
from tests.unit.replica.cluster import FREQUENT_CHECKPOINTS, Cluster


class Client:
    """A request whose transport, like Twisted's, pauses the producer above 64 KiB."""

    def __init__(self, cluster, name):
        self.transport, self.producer, self.closed = self, None, ""
        self.unread, self.peak_bytes, self.frames = b"", 0, []
        self._cluster, self._decoder = cluster, FrameDecoder()
        engine = cluster.engines[name]
        source = BackupFrameGenerator(engine, 0, 0, taken_us=1, is_current=False)
        BackupStream(self, source, engine, cluster.clock).start()

    def setHeader(self, *_):  # noqa: N802  Twisted's name
        pass

    def registerProducer(self, producer, streaming):  # noqa: N802  Twisted's name
        assert streaming
        self.producer = producer

    def unregisterProducer(self):  # noqa: N802  Twisted's name
        self.closed = "finished"

    def loseConnection(self):  # noqa: N802  Twisted's name
        self.closed = "closed"

    def abortConnection(self):  # noqa: N802  Twisted's name
        self.closed = "reset"

    def write(self, data):
        self.unread += data
        self.peak_bytes = max(self.peak_bytes, len(self.unread))
        if len(self.unread) > 64 << 10:
            self.producer.pauseProducing()

    def read_all(self, every_s):
        """Read until the response ends; return the seconds that took."""
        began_s = self._cluster.clock.seconds()
        while self.unread or not self.closed:
            self.frames += map(msgspec.msgpack.decode, self._decoder.feed(self.unread))
            was_paused, self.unread = len(self.unread) > 64 << 10, b""
            if was_paused:
                self.producer.resumeProducing()
            self._cluster.run(every_s)
        return self._cluster.clock.seconds() - began_s


def write_and_settle(cluster):
    """Write enough for several checkpoints, so that the log can be compacted."""
    for _ in range(4):
        cluster.fill(12, b"y" * 20_000).settle().run(1.5)
    return cluster


def node_with_letters(count, size_bytes):
    """Return a restarted single node with a compacted log, and its dead letters by number."""
    cluster = Cluster(
        1, checkpoint_growth=LogGrowthPerCheckpoint(10, 1 << 30), segment_bytes=1 << 18
    ).start()
    cluster.run_until(lambda: cluster.leader and cluster.engines["a"].ledger.consumers)
    payloads = {n: (b"%d " % n).ljust(size_bytes, b"x") for n in range(1, count + 1)}
    for _ in payloads:
        cluster.post("a")
    cluster.run_until(lambda: cluster.engines["a"].ledger.last_position == count)
    letters = (
        DeadLetterPayload(n, "dead", "answer", 400, "", 1, 0, 0, p) for n, p in payloads.items()
    )
    cluster.engines["a"].try_propose(CreateDeadLetters(1, tuple(letters)))
    write_and_settle(cluster.run(0.2)).crash("a")
    cluster.start().run_until(lambda: cluster.leader)
    return cluster, payloads


@pytest.mark.parametrize(("count", "size_bytes"), [(3, 1 << 20), (1_000, 1_000)])
def test_slow_reader_gets_every_dead_letter_and_little_is_buffered(count, size_bytes):
    cluster, payloads = node_with_letters(count, size_bytes)
    client = Client(cluster, "a")
    client.read_all(every_s=0.3)
    assert {each[1]: each[2] for each in client.frames if each[0] == "letter"} == payloads
    assert (client.closed, client.frames[-1][0], client.frames[-1][3]) == ("finished", "end", count)
    assert client.peak_bytes <= 2 * CHUNK_BYTES


def test_dead_letters_are_read_ahead():
    cluster, _ = node_with_letters(1_000, 20)
    assert Client(cluster, "a").read_all(every_s=0.01) < 0.3


def test_client_that_stops_reading_is_reset_and_compaction_resumes():
    cluster, _ = node_with_letters(3, 1 << 20)
    client, first_index = Client(cluster, "a"), cluster.journals["a"].first_index
    write_and_settle(cluster).run(IDLE_TIMEOUT_S / 2, step=0.5)
    assert (client.closed, cluster.journals["a"].first_index) == ("", first_index)
    write_and_settle(cluster.run(IDLE_TIMEOUT_S, step=0.5))
    assert client.closed == "reset"
    assert cluster.journals["a"].first_index > first_index


def test_missing_payload_ends_the_stream_with_its_number_and_the_remedy():
    cluster, _ = node_with_letters(3, 20)
    del cluster.disks["a"].letters[2]
    client = Client(cluster, "a")
    assert client.read_all(every_s=0.5) > PAYLOAD_TIMEOUT_S
    assert (client.closed, client.frames[-1][0]) == ("closed", "error")
    assert "crowd dlq purge 2" in client.frames[-1][1]


def test_node_gives_no_backup_between_a_snapshot_and_the_entries_that_complete_it():
    cluster = Cluster(checkpoint_growth=FREQUENT_CHECKPOINTS).start()
    cluster.run_until(lambda: cluster.leader and cluster.engines[cluster.leader].ledger.consumers)
    name = cluster.followers[0]
    cluster.crash(name)
    cluster.compact(pending=1).compact(pending=1).start(name)
    engine = cluster.engines[name]
    cluster.run_until(lambda: engine.store.received)
    cluster.wires.partition(name)
    cluster.run(0.5)
    assert engine.ledger.pending_message_count(1)
    with pytest.raises(BackupUnavailableError, match="still catching up and lacks some pending"):
        Client(cluster, name)
    cluster.wires.heal()
    cluster.run(2)
    client = Client(cluster, name)
    client.read_all(every_s=0.01)
    assert client.closed == "finished"
