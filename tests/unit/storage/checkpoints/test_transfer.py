"""Snapshot transfer under message loss, disconnection and leader changes."""

from __future__ import annotations

import errno
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.peers.wire import SnapshotAck, SnapshotChunk
from crowd.storage.snapshot_transfer import (
    CHUNKS_IN_FLIGHT_MAX,
    PROBE_S,
    RESEND_S,
    TRANSFER_TIMEOUT_S,
    SnapshotReceiver,
    SnapshotSender,
)
from tests.unit.storage.checkpoints.rig import Rig, loaded

PIECE_BYTES = 32


class Pair:
    """A leader with a base checkpoint, a follower, and a manually driven connection."""

    def __init__(self, *, index: int = 50, term: int = 9) -> None:
        self.leader, self.follower = Rig(), Rig()
        self.leader.take(index)
        self.leader.release(index)
        self.now_s = 100.0
        self.there: list[SnapshotChunk] = []
        self.back: list[SnapshotAck] = []
        self.completed: list = []
        self.sending = self.new_sending(term)
        self.receiving = SnapshotReceiver(
            self.follower.store, self.back.append, self.completed.append
        )
        self.sending.start()

    def new_sending(self, term: int) -> SnapshotSender:
        store = self.leader.store
        return SnapshotSender(store, store.base, term, chunk_bytes=PIECE_BYTES)

    def send(self) -> list[tuple[int, int]]:
        """Queue the chunks that are due and return their offsets and sizes."""
        due = self.sending.chunk_ranges_to_send(self.now_s)
        self.there += [self.sending.read_chunk(*place) for place in due]
        return due

    def arrive(self) -> None:
        """Deliver all chunks in flight and run the follower's disk jobs."""
        while self.there:
            self.receiving.on_chunk(self.there.pop(0))
        self.follower.writer.finish()

    def answer(self) -> None:
        while self.back:
            self.sending.on_ack(self.back.pop(0))

    def round(self) -> None:
        self.send()
        self.arrive()
        self.answer()

    def finish(self, *, rounds: int = 200) -> None:
        for _ in range(rounds):
            self.round()
            if self.completed:
                return
            self.now_s += RESEND_S / 4
        raise AssertionError("the snapshot never arrived")

    def check(self) -> None:
        (received,) = self.completed
        store = self.follower.store
        assert store.received == received
        assert store.load(received) == loaded(received.index)


@pytest.fixture
def pair():
    return Pair()


def test_snapshot_arrives_verified_with_limited_chunks_in_flight(pair):
    rounds = 0
    while not pair.completed:
        due = pair.send()
        assert len(due) <= CHUNKS_IN_FLIGHT_MAX
        pair.arrive()
        pair.answer()
        rounds += 1
    pair.check()
    assert pair.sending.is_complete
    assert rounds == -(-pair.sending.checkpoint.size_bytes // PIECE_BYTES // CHUNKS_IN_FLIGHT_MAX)
    assert pair.receiving._incoming is None
    assert pair.sending.chunk_ranges_to_send(pair.now_s) == []


def test_sender_waits_for_acknowledgements(pair):
    """A slow follower disk applies backpressure; the leader buffers at most four chunks."""
    assert len(pair.send()) == CHUNKS_IN_FLIGHT_MAX
    assert pair.send() == []
    for message in pair.there:
        pair.receiving.on_chunk(message)
    pair.there.clear()
    assert pair.send() == []
    pair.follower.writer.work()
    pair.answer()
    assert pair.send() == [(4 * PIECE_BYTES, PIECE_BYTES)]


def test_sender_resends_from_acknowledged_offset_after_timeout(pair):
    pair.round()
    pair.send()
    del pair.there[1]
    pair.arrive()
    pair.answer()
    wanted = 5 * PIECE_BYTES
    assert pair.sending.offset == wanted
    pair.there.clear()
    assert pair.send() == [(8 * PIECE_BYTES, PIECE_BYTES)]
    pair.there.clear()
    pair.now_s += RESEND_S - 0.01
    assert pair.send() == []
    pair.now_s += 0.01
    assert pair.send()[0] == (wanted, PIECE_BYTES)
    pair.finish()
    pair.check()


def test_duplicate_chunks_during_slow_write_are_harmless(pair):
    pair.send()
    for message in pair.there:
        pair.receiving.on_chunk(message)
    again, pair.there = pair.there, []
    for message in again:
        pair.receiving.on_chunk(message)
    pair.follower.writer.finish()
    offsets = [message.offset for message in pair.back]
    assert offsets == sorted(offsets)
    pair.finish()
    assert pair.sending.rejections == 0


@settings(deadline=None, max_examples=60)
@given(st.integers(0, 1 << 30), st.floats(0, 0.5))
def test_transfer_completes_despite_loss_and_restarts(seed, loss):
    rng = random.Random(seed)
    pair = Pair()
    for number in range(400):
        pair.send()
        pair.there = [message for message in pair.there if rng.random() >= loss]
        pair.arrive()
        pair.back[:] = [message for message in pair.back if rng.random() >= loss]
        pair.answer()
        if pair.completed:
            break
        fate = rng.random() if number < 100 else 1.0  # no disconnections after 100 rounds
        if fate < loss / 10:  # the connection drops
            pair.there.clear()
            pair.back.clear()
            pair.receiving.cancel()
            pair.sending.start()
        elif fate < loss / 5:  # only the follower loses its state
            pair.receiving.cancel()
        pair.now_s += RESEND_S / 2
    pair.check()
    pair.follower.writer.finish()
    assert not [name for name in pair.follower.names if name.endswith(".part")]


def test_transfer_restarts_after_reconnection(pair):
    pair.round()
    pair.send()
    pair.there.clear()
    pair.receiving.cancel()
    pair.follower.writer.finish()
    assert pair.follower.names == []
    pair.sending.start()
    assert pair.send()[0] == (0, PIECE_BYTES)
    pair.finish()
    pair.check()


def test_new_leader_replaces_transfer_and_late_chunks_are_ignored(pair):
    pair.round()
    pair.send()
    late, pair.there = pair.there, []
    pair.leader.take(60)
    pair.leader.release(60)
    pair.sending.stop()
    pair.leader.writer.finish()
    assert pair.leader.base == 60
    pair.sending = pair.new_sending(10)
    pair.sending.start()
    pair.send()
    pair.receiving.on_chunk(pair.there.pop(0))
    for message in late:
        pair.receiving.on_chunk(message)
    pair.follower.writer.finish()
    assert {message.term for message in pair.back} == {10}
    pair.finish()
    pair.check()
    assert pair.completed[0].index == 60
    assert pair.follower.names == ["0000000000000060.install"]


def test_transfer_restarts_with_same_leader_in_later_term(pair):
    pair.round()
    pair.sending.stop()
    pair.sending = pair.new_sending(10)
    pair.sending.start()
    pair.finish()
    pair.check()


def test_response_with_wrong_term_digest_or_offset_is_ignored(pair):
    pair.round()
    offset, digest = pair.sending.offset, pair.sending.checkpoint.digest
    pair.sending.on_ack(SnapshotAck(8, digest, 0))
    pair.sending.on_ack(SnapshotAck(9, bytes(32), 0))
    pair.sending.on_ack(SnapshotAck(9, digest, 1 << 40))
    assert pair.sending.offset == offset


def test_snapshot_corrupt_on_leader_is_rejected(pair):
    """The leader is notified so that it can verify its own copy."""
    pair.leader.flip("0000000000000050.floor", 8 * 200)
    with pytest.raises(AssertionError, match="never arrived"):
        pair.finish(rounds=12)
    assert pair.sending.rejections >= 1
    assert pair.follower.store.received is None
    assert not pair.follower.fatal


def test_snapshot_corrupted_in_transit_is_resent(pair):
    pair.send()
    first = pair.there[1]
    pair.there[1] = SnapshotChunk(
        first.term,
        first.index,
        first.index_term,
        first.digest,
        first.total,
        first.offset,
        bytes([first.data[0] ^ 1]) + first.data[1:],
    )
    pair.finish()
    pair.check()
    assert pair.sending.rejections == 1


def test_snapshot_whose_index_differs_from_its_chunks_is_rejected(pair):
    for _ in range(10):
        due = pair.send()
        for offset, size_bytes in due:
            chunk = pair.sending.read_chunk(offset, size_bytes)
            wrong = SnapshotChunk(9, 51, chunk.index_term, *chunk_fields(chunk))
            pair.receiving.on_chunk(wrong)
        pair.there.clear()
        pair.follower.writer.finish()
        pair.answer()
    assert not pair.completed
    assert pair.follower.store.received is None
    assert pair.sending.rejections >= 1


def chunk_fields(chunk: SnapshotChunk) -> tuple:
    return chunk.digest, chunk.total, chunk.offset, chunk.data


def test_chunk_with_implausible_total_is_ignored(pair):
    pair.receiving.on_chunk(SnapshotChunk(9, 1, 1, bytes(32), 1 << 62, 0, b"x"))
    assert pair.receiving._incoming is None
    assert not pair.back


def test_transfer_is_retried_until_disk_has_space(pair):
    pair.follower.system.fail("allocate", errno.ENOSPC, times=3)
    pair.finish()
    pair.check()
    assert not pair.follower.fatal


def test_complete_snapshot_is_probed_and_not_resent(pair):
    """The leader only probes while the follower verifies and installs the snapshot."""
    pair.finish()
    assert pair.send() == []
    for _ in range(4):
        pair.now_s += PROBE_S - 1
        assert pair.send() == []
        pair.now_s += 1
        assert len(pair.send()) == 1
        pair.arrive()
        pair.answer()
        assert pair.send() == []
        assert pair.sending.is_complete
        pair.receiving.cancel()
    assert len(pair.completed) == 1
    assert pair.sending.rejections == 0
    assert not pair.sending.has_timed_out(pair.now_s)


def test_transfer_to_unresponsive_follower_is_abandoned(pair):
    """The follower must not pin the leader's base checkpoint forever."""
    assert not pair.sending.has_timed_out(pair.now_s)
    while not pair.sending.has_timed_out(pair.now_s):
        pair.send()
        pair.there.clear()
        assert pair.now_s < 100 + TRANSFER_TIMEOUT_S
        pair.now_s += 1
    pair.leader.take(60)
    pair.leader.release(60)
    assert pair.leader.base == 50
    pair.sending.stop()
    pair.sending.stop()
    pair.leader.writer.finish()
    assert pair.leader.base == 60
    assert pair.sending.chunk_ranges_to_send(pair.now_s) == []
