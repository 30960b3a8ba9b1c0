"""Filtered replay: matching messages are delivered, and the rest are settled without an attempt."""

from __future__ import annotations

import gzip

import msgspec
import pytest

from crowd.config.replays import build_replay_consumer
from crowd.delivery import replay_filter
from crowd.delivery.replay_filter import SCAN_MESSAGES_MAX, ReplayTextFilter
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import (
    AcceptMessages,
    EraseMessages,
    PauseOrResumeConsumer,
    UpgradeLogFormat,
)
from crowd.model.definition import BatchLimits
from crowd.model.errors import CorruptEntryError, MessageProcessingError
from crowd.model.message import RouteId
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored

NAME = "crm.replay-1"
COUNT = 300


def is_match(number):
    """Return whether the message matches the filter: every seventh does."""
    return number % 7 == 0


def body(number):
    return b"%d of %b" % (number, b"ANNA" if is_match(number) else b"bert")


MATCHING = [number for number in range(1, COUNT + 1) if is_match(number)]


class Stage:
    """A consumer with no backlog, and a replay of its messages that contain "anna"."""

    def __init__(self, *, bodies=None, rate="10000/s", before=lambda cluster: None, **fields):
        self.crm = consumer("crm", **fields)
        self.cluster = Cluster(self.crm)
        self.cluster.append(UpgradeLogFormat(2))
        self.says = OK
        self.node = self.lead()
        bodies = bodies or [body(number) for number in range(1, COUNT + 1)]
        for start in range(0, len(bodies), 50):
            self.cluster.accept(*bodies[start : start + 50])
        self.node.pass_s(5)
        before(self.cluster)
        self.node.attempts.clear()
        self.node.batches.clear()
        replay = build_replay_consumer(self.crm, NAME, (), rate, 1, len(bodies), "anna")
        self.cluster.define(replay)
        self.id = self.ledger.consumer_id(NAME)

    @property
    def ledger(self):
        return self.cluster.ledger

    @property
    def backlog(self):
        return self.ledger.pending_message_count(self.id)

    def lead(self):
        node = Node(self.cluster, respond=lambda *_: self.says)
        node.dispatcher.start_delivering()
        return node

    def positions(self, node=None):
        attempts = (node or self.node).attempts
        return [metadata.position for name, _, metadata in attempts if name == NAME]


def test_only_matching_messages_use_the_rate_limit():
    stage = Stage(rate="10/s")
    stage.node.pass_s(1)
    assert 9 <= len(stage.positions()) <= 13
    stage.node.pass_s(5)
    assert stage.positions() == MATCHING
    assert all(metadata.replay for _, _, metadata in stage.node.attempts)
    assert stage.backlog == 0
    pipeline = stage.node.dispatcher.pipeline(stage.id)
    assert (pipeline.stats.counts.attempts, pipeline.stats.counts.delivered) == (
        len(MATCHING),
        len(MATCHING),
    )
    assert stage.ledger.final_outcome(stage.id, 1) == "settled", "nobody says that it was delivered"
    assert stage.ledger.final_outcome(1, 1) == "delivered"


@pytest.mark.parametrize("order", ["all", "header:X-Key"])
def test_filtered_out_messages_do_not_block_their_key(order):
    bodies = [
        stored(body(number), headers=((b"X-Key", b"%d" % (number % 2)),))
        for number in range(1, COUNT + 1)
    ]
    stage = Stage(bodies=bodies, order=order)
    stage.says = (OK, 0.01)
    stage.node.pass_s(10)
    positions = stage.positions()
    for odd in (0, 1):
        of_key = [position for position in positions if position % 2 == odd]
        assert of_key == [position for position in MATCHING if position % 2 == odd]
    assert stage.backlog == 0


def test_batches_are_filled_with_matching_messages():
    stage = Stage(batch=BatchLimits("ndjson", 10))
    stage.node.pass_s(5)
    assert stage.positions() == MATCHING
    assert [len(batch) for _, batch in stage.node.batches] == [10, 10, 10, 10, 2]
    assert stage.backlog == 0


def test_new_leader_resumes_the_scan():
    stage = Stage(rate="20/s")
    stage.node.pass_s(1)
    stage.node.dispatcher.stop_delivering()
    first, left = stage.positions(), stage.backlog
    assert 0 < left < COUNT
    stage.cluster.listeners.clear()
    node = stage.lead()
    node.pass_s(5)
    assert sorted({*first, *stage.positions(node)}) == MATCHING
    assert len(first) + len(stage.positions(node)) <= len(MATCHING) + 4, (
        "only the attempts in flight are repeated"
    )
    assert stage.backlog == 0


def test_order_change_keeps_the_filter():
    stage = Stage(rate="20/s")
    stage.node.pass_s(1)
    moved = msgspec.structs.replace(stage.crm, order="all", url="http://127.0.0.1:2")
    stage.cluster.define(moved)
    stage.node.pass_s(8)
    assert sorted(set(stage.positions())) == MATCHING
    assert stage.backlog == 0


def test_paused_replay_scans_nothing():
    stage = Stage(rate="20/s")
    stage.node.pass_s(0.5)
    stage.cluster.append(PauseOrResumeConsumer(stage.id, "pause"))
    stage.node.pass_s(0.5)
    left = stage.backlog
    stage.node.pass_s(5)
    assert stage.backlog == left > 0
    stage.cluster.append(PauseOrResumeConsumer(stage.id, "resume"))
    stage.node.pass_s(5)
    assert (sorted(set(stage.positions())), stage.backlog) == (MATCHING, 0)


def test_matches_are_delivered_after_an_outage():
    stage = Stage()
    stage.says = DOWN
    stage.node.pass_s(20)
    assert set(stage.positions()) < set(MATCHING)
    stage.says = OK
    stage.node.pass_s(60)
    assert (sorted(set(stage.positions())), stage.backlog) == (MATCHING, 0)


def test_only_rejected_matches_become_dead_letters():
    stage = Stage()
    stage.says = ConsumerResponse(400)
    stage.node.pass_s(5)
    letters = [letter.position for letter in stage.ledger.dead_letters.values()]
    assert (sorted(letters), stage.backlog) == (MATCHING, 0)


def test_erased_messages_are_not_replayed():
    stage = Stage(before=lambda cluster: cluster.append(EraseMessages((7, 8, 14))))
    stage.node.pass_s(5)
    assert (stage.positions(), stage.backlog) == (MATCHING[2:], 0)


def test_scan_waits_for_repair_of_a_corrupt_entry():
    stage = Stage()
    stage.node.dispatcher.stop_delivering()
    stage.cluster.listeners.clear()
    accepted = [
        index for index, command in stage.cluster.log.items() if type(command) is AcceptMessages
    ]
    read, asked = stage.cluster.read_messages, []
    damaged = {accepted[2]}  # positions 101 to 150

    def messages(index):
        if index in damaged:
            raise CorruptEntryError("a bad checksum", place="there", index=index)
        return read(index)

    stage.cluster.read_messages, stage.cluster.on_corrupt_entry = messages, asked.append
    node = stage.lead()
    node.pass_s(3)
    assert asked
    assert stage.positions(node) == [position for position in MATCHING if position <= 100]
    assert stage.backlog == 200
    damaged.clear()
    node.pass_s(3)
    assert (stage.positions(node), stage.backlog) == (MATCHING, 0)


def test_undecodable_message_is_dead_lettered_if_its_bytes_match():
    def odd(cluster):
        cluster.number += 1
        cluster.append(
            AcceptMessages(
                cluster.session, cluster.number, 1, (RouteId(1),) * 2, (b"\xffanna", b"\xffbert")
            )
        )

    stage = Stage(bodies=[b"x"], before=odd)
    stage.node.pass_s(2)
    stage.cluster.define(build_replay_consumer(stage.crm, "crm.replay-2", (), "9/s", 1, 3, "anna"))
    stage.node.pass_s(2)
    number = stage.ledger.consumer_id("crm.replay-2")
    dead = [each.position for each in stage.ledger.dead_letters.values() if each.consumer == number]
    assert (dead, stage.ledger.pending_message_count(number)) == ([2], 0)


# --- Work per iteration ---


def test_scan_per_iteration_is_limited_in_messages_and_bytes():
    """A body that inflates to a large size is scanned over several iterations and read once."""
    large = stored(
        gzip.compress(bytes(1 << 20) + b"anna"), headers=((b"Content-Encoding", b"gzip"),)
    )
    read = []

    def bytes_of(position):
        read.append(position)
        return large if position == 3 else stored(b"bert")

    looked = ReplayTextFilter("anna", bytes_of)
    positions, ended = list(range(1, 200)), []
    turns = 0
    while 3 in positions:
        turns += 1
        done, others = looked.search_bodies(positions)
        ended += others
        positions = positions[len(done) :]
    assert turns >= (1 << 20) // replay_filter.SCAN_BYTES_MAX
    assert read.count(3) == 1
    assert 3 not in ended
    done, others = looked.search_bodies(positions)
    assert len(done) == len(others) == SCAN_MESSAGES_MAX


def test_scan_does_not_delay_live_messages():
    stage = Stage(bodies=[b"bert"] * 20_000)
    for _ in range(20):
        stage.cluster.accept(b"new")
        stage.node.pass_s(0.01, step=0.001)
    assert stage.backlog
    assert stage.node.bodies("crm") == [b"new"] * 20
    stage.node.pass_s(5)
    assert (stage.backlog, stage.positions()) == (0, [])


def test_message_whose_search_raises_is_queued_and_fails_its_attempt():
    class Unsearchable(bytes):
        def lower(self):
            raise OverflowError

    messages = {1: stored(b"anna"), 2: Unsearchable(stored(b"bert")), 3: stored(b"bert")}
    text_filter = ReplayTextFilter("anna", messages.get)
    assert text_filter.search_bodies([1, 2, 3]) == ([1, 2, 3], [3])
    text_filter.raise_if_unsearchable(1, messages[1])
    with pytest.raises(MessageProcessingError, match="cannot search the message: OverflowError"):
        text_filter.raise_if_unsearchable(2, messages[2])
