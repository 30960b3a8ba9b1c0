"""While a period is replayed to an ordered consumer, each key's messages go in log order."""

from __future__ import annotations

from itertools import groupby

import pytest
from msgspec.structs import replace

from crowd.config.replays import build_replay_consumer, without_end
from crowd.delivery import replay_barrier
from crowd.delivery.message_reader import MessageReader
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.delivery.status import AWAITS_BACKLOG, AWAITS_REPLAY
from crowd.model.command import (
    FORMAT,
    REVISIONS_SINCE,
    EraseMessages,
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    RemoveConsumer,
    ReplayDeadLetters,
    UpgradeLogFormat,
)
from crowd.model.definition import BatchLimits, ResponseStatusRules
from tests.unit.delivery.rig import DOWN, OK, RETRY, Cluster, Node, consumer, stored

REPLAY = 2


class Replaying:
    """Ten versions each of /a and /b were delivered, and are now replayed at 5 a second."""

    def __init__(self, text=None, **more):
        definition = consumer("c", **{"order": "path", **more})
        self.cluster = Cluster(definition)
        self.lead()
        for version in range(10):
            self.write(b"/a", version)
            self.write(b"/b", version)
        self.node.pass_s(5)
        self.node.attempts.clear()
        self.cluster.define(build_replay_consumer(definition, "c-replay", (), "5/s", 1, 20, text))

    def lead(self):
        self.node = Node(self.cluster, respond=lambda *_: (OK, 0.01))
        self.node.dispatcher.start_delivering()

    def write(self, path, version):
        self.cluster.accept(stored(b"v%d" % version, path))

    def versions(self, path):
        return [int(each.body[1:]) for _, each, _ in self.node.attempts if each.target == path]


@pytest.mark.parametrize(
    "more", [{}, {"order": "all"}, {"batch": BatchLimits("ndjson", 4, linger_us=0)}]
)
@pytest.mark.parametrize("fails_over", [False, True])
def test_new_message_follows_the_replayed_ones_of_its_key(more, fails_over):
    state = Replaying(**more)
    state.write(b"/a", 10)
    state.node.pass_s(2)
    if fails_over:
        state.node.dispatcher.stop_delivering()
        state.lead()
    state.write(b"/a", 11)
    state.node.pass_s(10)
    versions = state.versions(b"/a")
    assert versions == sorted(versions)
    assert versions[-3:] == [9, 10, 11]


@pytest.mark.parametrize("is_outage", [False, True])
def test_rejected_replayed_messages_release_their_keys_while_new_ones_succeed(is_outage):
    state = Replaying(answers=ResponseStatusRules(), retry=replace(RETRY, most_us=3_000_000))
    state.node.respond = lambda _, message, __: (
        ConsumerResponse(422) if is_outage or message.body == b"v1" else OK
    )
    state.node.pass_s(1)
    state.write(b"/a", 10)
    state.write(b"/b", 10)
    for _ in range(60):  # less than the five minutes after which one blocking message is given up
        state.write(b"/c", 0)
        state.node.pass_s(2)
    letters = sorted(each.position for each in state.cluster.ledger.dead_letters.values())
    assert letters == ([] if is_outage else [3, 4])
    assert [10 in state.versions(each) for each in (b"/a", b"/b")] == [not is_outage] * 2


def test_failing_replay_is_reported_once_it_blocks_new_messages():
    state = Replaying()
    state.node.respond = lambda *_: DOWN
    state.node.pass_s(60)
    replay = state.node.dispatcher.progress_of_consumers()[-1]
    assert (replay.breaker, replay.troubles) == ("open", {})
    state.write(b"/a", 10)
    state.node.pass_s(60)
    assert "new messages" in state.node.dispatcher.progress_of_consumers()[-1].troubles["held"]


def test_keys_that_are_not_in_the_replay_do_not_wait():
    state = Replaying()
    state.write(b"/c", 1)
    state.node.pass_s(0.1)
    assert state.versions(b"/c") == [1]


def test_paused_replay_blocks_its_keys_until_it_is_cancelled():
    state = Replaying()
    state.cluster.append(PauseOrResumeConsumer(REPLAY, "pause"))
    state.write(b"/a", 10)
    state.node.pass_s(10)
    assert state.versions(b"/a") == []
    assert state.node.dispatcher.progress_of_consumers()[0].held == AWAITS_REPLAY
    state.cluster.append(RemoveConsumer(REPLAY, "drop"))
    state.node.pass_s(0.1)
    assert state.versions(b"/a") == [10]
    assert not state.node.dispatcher.progress_of_consumers()[0].held


@pytest.mark.parametrize("how", ["erased", "filtered"])
def test_key_stays_blocked_when_its_last_message_is_settled_out_of_turn(how):
    state = Replaying(text="v8" if how == "filtered" else None)
    state.write(b"/a", 10)
    state.node.pass_s(0.5)
    if how == "erased":
        state.cluster.append(UpgradeLogFormat(2))
        state.cluster.append(EraseMessages((19,)))
    state.node.pass_s(10)
    assert state.versions(b"/a")[-2:] == [8, 10]


def test_replay_with_more_messages_than_the_barrier_keeps(monkeypatch):
    monkeypatch.setattr(replay_barrier, "POSITIONS_MAX", 1)
    state = Replaying()
    state.write(b"/b", 10)
    state.node.pass_s(10)
    assert state.versions(b"/b") == list(range(11))


@pytest.mark.parametrize("text", [None, "v"])
def test_replay_leaves_pending_messages_to_their_consumer(text):
    definition = consumer("c", order="path")
    cluster = Cluster(definition)
    cluster.append(UpgradeLogFormat(FORMAT))
    node = Node(cluster, respond=lambda _, x, __: ConsumerResponse(503) if x.body == b"v1" else OK)
    node.dispatcher.start_delivering()
    cluster.accept(*(stored(b"v%d" % n, b"/a" if n % 2 else b"/b") for n in range(1, 7)))
    node.pass_s(5)
    cluster.define(build_replay_consumer(definition, "c-replay", (), "5/s", 2, 6, text))
    node.pass_s(10)
    assert node.bodies("c-replay") == [b"v2", b"v4", b"v6"]
    node.respond = lambda *_: OK
    node.pass_s(120)
    assert node.bodies("c")[-3:] == [b"v1", b"v3", b"v5"]


class Gaps:
    """Versions 1 to 6 of one key. The odd ones were skipped, and the even ones are pending."""

    def __init__(self, log_format=FORMAT, **more):
        self.definition = consumer("c", **{"order": "path", **more})
        self.cluster = Cluster(self.definition)
        self.cluster.append(UpgradeLogFormat(log_format))
        self.cluster.accept(*(stored(b"%d" % n, b"/a") for n in range(1, 7)))
        self.cluster.append(MarkMessagesDelivered(1, ((1, 1), (3, 3), (5, 5))))
        self.result = OK
        self.lead()

    def lead(self):
        self.node = Node(self.cluster, respond=self.respond)
        self.node.dispatcher.start_delivering()

    def respond(self, _, message, __):
        return OK if self.result is OK or message.body != b"2" else self.result

    def replay(self, first=1):
        self.cluster.define(build_replay_consumer(self.definition, "c-replay", (), "5/s", first, 5))

    @property
    def versions(self):
        """The attempted versions, without immediate repetitions."""
        return [key for key, _ in groupby(int(x.body) for _, x, _ in self.node.attempts)]

    @property
    def held(self):
        return next(
            x.held for x in self.node.dispatcher.progress_of_consumers() if x.consumer == REPLAY
        )


@pytest.mark.parametrize(
    "more", [{}, {"order": "all"}, {"batch": BatchLimits("ndjson", 4, linger_us=0)}]
)
@pytest.mark.parametrize("positions_max", [1, 100])
@pytest.mark.parametrize("log_format", [REVISIONS_SINCE, FORMAT])
def test_replay_and_backlog_are_merged_by_position(monkeypatch, more, positions_max, log_format):
    monkeypatch.setattr(replay_barrier, "POSITIONS_MAX", positions_max)
    monkeypatch.setattr(replay_barrier, "READ_MAX", positions_max)
    state = Gaps(log_format, **more)
    state.replay()
    state.node.pass_s(10)
    assert state.versions == [1, 2, 3, 4, 5, 6]
    assert b"".join(state.node.bodies("c-replay")) == (b"135" if log_format == FORMAT else b"12345")


def test_replay_waits_for_a_failing_message_before_its_range_and_says_so():
    state = Gaps()
    state.result = ConsumerResponse(503)
    state.replay(first=3)
    state.node.pass_s(10)
    assert (state.versions, state.held) == ([2], AWAITS_BACKLOG)
    state.node.dispatcher.stop_delivering()
    state.result = OK
    state.lead()
    state.node.pass_s(120)
    assert state.versions == [2, 3, 4, 5, 6]


def test_blocking_dead_letter_does_not_wait_for_the_replay_that_waits_behind_it():
    state = Gaps(on_dead="hold")
    state.result = ConsumerResponse(400)
    state.node.pass_s(5)
    state.replay(first=5)
    state.node.pass_s(5)
    assert (state.versions, state.held) == ([2], AWAITS_BACKLOG)
    state.result = OK
    state.cluster.append(ReplayDeadLetters(1, (1,)))
    state.node.pass_s(10)
    assert state.versions == [2, 4, 5, 6]


def test_replay_to_a_paused_consumer_sends_its_whole_range():
    state = Gaps()
    state.cluster.append(PauseOrResumeConsumer(1, "pause"))
    state.replay()
    state.cluster.append(PauseOrResumeConsumer(REPLAY, "resume"))
    state.node.pass_s(10)
    assert state.versions == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_known", [True, False], ids=["at the start", "after a failover"])
def test_replay_does_not_overtake_a_blocking_dead_letter(is_known):
    state = Gaps(on_dead="hold")
    state.result = ConsumerResponse(422)
    state.replay()
    state.node.pass_s(5)
    assert state.versions == [1, 2]
    if not is_known:
        state.node.dispatcher.stop_delivering()
        state.lead()
        state.node.pass_s(5)
    state.result = OK
    state.cluster.append(ReplayDeadLetters(1, (1,)))
    state.node.pass_s(10)
    assert state.versions[-5:] == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("result", [OK, ConsumerResponse(503)], ids=["delivered", "failed"])
@pytest.mark.parametrize("response_s", [0.2, 4.0])
def test_message_in_flight_at_the_start_follows_the_replay(result, response_s):
    state = Replaying()
    state.cluster.append(RemoveConsumer(REPLAY, "drop"))
    state.cluster.append(UpgradeLogFormat(FORMAT))
    state.node.respond = lambda *_: (result, response_s)
    for version in (10, 11):
        state.write(b"/a", version)
    state.node.pass_s(0.1)
    state.node.respond = lambda *_: (OK, 0.01)
    definition = build_replay_consumer(consumer("c", order="path"), "c-replay", (), "5/s", 1, 20)
    state.cluster.define(without_end(definition))
    state.node.pass_s(60)
    assert state.versions(b"/a") == [10, *range(12)]


def test_rejected_replayed_message_does_not_block_new_ones_forever():
    state = Replaying()
    state.node.respond = lambda _, x, __: (
        ConsumerResponse(400) if (x.target, x.body) == (b"/b", b"v9") else OK
    )
    state.write(b"/b", 10)
    state.node.pass_s(600)
    assert state.versions(b"/b")[-1] == 10


def test_replay_has_low_priority_only_while_no_message_waits_for_it():
    state = Replaying()
    state.node.pass_s(0.1)
    replay = state.node.dispatcher.pipeline(REPLAY)
    assert replay.has_low_priority
    state.write(b"/a", 10)
    state.node.pass_s(2)
    assert not replay.has_low_priority


def test_replay_reads_no_keys_of_the_backlog_that_follows_it(monkeypatch):
    state = Replaying()
    state.cluster.append(RemoveConsumer(REPLAY, "drop"))
    state.cluster.append(UpgradeLogFormat(FORMAT))
    state.node.respond = lambda name, *_: OK if name == "c-replay" else ConsumerResponse(503)
    for version in range(10, 300):
        state.write(b"/c", version)
    state.node.pass_s(1)
    read, original = [], MessageReader.read_ordering_keys
    monkeypatch.setattr(
        MessageReader, "read_ordering_keys", lambda *x: read.extend(x[1]) or original(*x)
    )
    definition = build_replay_consumer(consumer("c", order="path"), "c-replay", (), "5/s", 1, 20)
    state.cluster.define(without_end(definition))
    state.node.pass_s(10)
    assert len(state.node.bodies("c-replay")) == 20
    assert len([each for each in read if each > 20]) < 290
