"""The dispatcher, with a real ledger, in-memory consumers and a fake clock."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock

from crowd.delivery.backlog_loader import TAKEOVER_DELAY_S
from crowd.delivery.dead_letter_expiry import EXPIRE_MAX
from crowd.delivery.dead_letter_loader import KEYS_PER_PASS
from crowd.delivery.dispatcher import DRAIN_S, LEASE_POLL_S, TIME_SLICE_S
from crowd.delivery.progress_reporter import (
    LETTERS_BYTES_MAX,
    SAVE_STATE_EVERY_S,
    SETTLE_AT,
    SETTLE_EVERY_S,
    SETTLE_PROPOSED_MAX,
)
from crowd.delivery.scheduling import pending_queue as backlog
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.delivery.scheduling.uncommitted_results import LETTER_RESULT_TIMEOUT_S
from crowd.model.command import (
    AcceptMessages,
    CreateDeadLetters,
    EraseMessages,
    MarkMessagesDelivered,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    SkipMessages,
    StoreRetryStates,
    UpgradeLogFormat,
)
from crowd.model.definition import (
    BatchLimits,
    BreakerSettings,
    DeadLetterRetention,
    ResponseStatusRules,
    RetryPolicy,
)
from crowd.model.errors import CorruptDataError, CorruptEntryError
from crowd.model.message import Position, RouteId, message_id
from tests.unit.delivery.rig import DOWN, OK, RETRY, Cluster, Node, consumer, stored

BAD = ConsumerResponse(400)
BATCH = BatchLimits("ndjson", 10, linger_us=0)


def test_accepted_messages_reach_the_consumer_and_are_settled():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    cluster.accept(b"three")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two", b"three"]
    assert [metadata.id for _, _, metadata in node.attempts] == [
        message_id("0123abcd", Position(n)) for n in (1, 2, 3)
    ]
    assert cluster.settled("c") == [(1, 3)]
    assert cluster.ledger.pending_message_count(cluster.ledger.consumer_id("c")) == 0


def test_only_the_leader_delivers():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.attempts == []
    assert node.dispatcher.progress_of_consumers()[0].backlog == 1


def test_idle_leader_has_no_timer():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    assert cluster.clock.getDelayedCalls() == []


def test_last_delivery_schedules_only_the_settle_timer():
    """A consumer that keeps up costs one time slice per entry, not one per response."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    assert cluster.clock.getDelayedCalls() == []
    answered_s = cluster.clock.seconds()
    node.end()
    (turn,) = cluster.clock.getDelayedCalls()
    assert turn.getTime() == pytest.approx(answered_s + SETTLE_EVERY_S)
    node.pass_s(1)
    assert cluster.settled("c") == [(1, 2)]


def test_expired_lease_starts_no_attempt():
    """The lease expires when no majority has responded for half a second."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    cluster.quorum = False
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(5)
    assert node.attempts == []
    cluster.quorum = True
    node.pass_s(LEASE_POLL_S + 0.02)
    assert node.bodies("c") == [b"one"]


def test_lease_is_checked_before_every_attempt():
    """A process that is suspended mid-slice and resumed must start nothing more."""
    cluster = Cluster(consumer("c", concurrency=10))
    asked = []

    def is_valid():
        asked.append(True)
        return len(asked) <= 3

    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.is_valid = is_valid
    cluster.accept(*[b"x"] * 10)
    node.pass_s(0.02)
    assert len(node.attempts) == 3


def test_i4_leader_change_repeats_only_unsettled_messages():
    """The new leader resends unsettled messages under the same IDs."""
    cluster = Cluster(consumer("c", concurrency=2))
    first = Node(cluster)
    first.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % n for n in range(1, 7)])
    first.pass_s(0.02)
    first.end()
    first.pass_s(SETTLE_EVERY_S + 0.05)  # 1 and 2 are settled, 3 and 4 in flight
    assert cluster.settled("c") == [(1, 2)]
    cluster.leads = False
    first.dispatcher.stop_delivering()
    first.end()  # 3 and 4 are delivered, but can no longer be settled
    cluster.leads = True
    second = Node(cluster, respond=lambda *_: OK)
    second.dispatcher.start_delivering()
    second.pass_s(1)
    assert second.bodies("c") == [b"3", b"4", b"5", b"6"]
    ids = {metadata.position: metadata.id for _, _, metadata in first.attempts}
    assert all(ids.get(n.position, n.id) == n.id for _, _, n in second.attempts)
    assert cluster.ledger.pending_message_count(cluster.ledger.consumer_id("c")) == 0


def test_down_consumer_does_not_slow_another():
    cluster = Cluster(consumer("dead"), consumer("live"))
    node = Node(cluster, respond=lambda name, *_: OK if name == "live" else DOWN)
    node.dispatcher.start_delivering()
    for n in range(40):
        cluster.accept(*[b"%d" % n] * 5)
        node.pass_s(0.05)
    assert len(node.bodies("live")) == 200
    assert len(node.bodies("dead")) < 20
    dead, live = node.dispatcher.progress_of_consumers()
    assert (dead.breaker, live.breaker) == ("open", "closed")
    assert dead.held == "connect: refused"
    assert 0 < dead.held_for_s <= 2
    assert dead.waiting < 20
    assert dead.last_problem == "connect: refused"
    node.respond = lambda *_: OK
    node.pass_s(4)
    assert cluster.ledger.lowest_delivery_watermark == 200


def test_rate_limit_covers_attempts_and_retries():
    refused = ResponseStatusRules(retry=("422",))
    cluster = Cluster(consumer("c", rate="20/s", concurrency=100, answers=refused))
    node = Node(
        cluster,
        respond=lambda _c, _m, metadata: ConsumerResponse(422) if metadata.attempt == 1 else OK,
    )
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 500)
    node.pass_s(10)
    assert 190 <= len(node.started_s) <= 20 * 10 + 2
    for first, later in zip(node.started_s, node.started_s[20:], strict=False):
        assert later - first > (20 - 2) / 20 - 1e-6, "a burst is two at 20/s"


def test_rate_limited_consumer_uses_one_timer_and_delays_no_other():
    cluster = Cluster(consumer("slow", rate="30/min", concurrency=1), consumer("live"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 100)
    node.pass_s(1)
    assert (len(node.bodies("slow")), len(node.bodies("live"))) == (1, 100)
    slow, _ = node.dispatcher.progress_of_consumers()
    assert slow.in_flight == 0
    (timer,) = cluster.clock.getDelayedCalls()
    assert timer.getTime() == pytest.approx(2.0, abs=0.02)
    node.pass_s(9.5)
    assert len(node.bodies("slow")) == 6


def test_changed_rate_applies_and_unchanged_rate_keeps_its_state():
    """Changing `concurrency` grants no new burst."""
    cluster = Cluster(consumer("c", rate="1/h"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 50)
    node.pass_s(1)
    cluster.define(consumer("c", rate="1/h", concurrency=9))
    node.pass_s(1)
    assert len(node.attempts) == 1
    cluster.define(consumer("c", rate="10/s"))
    node.pass_s(1)
    assert 10 <= len(node.attempts) <= 12
    cluster.define(consumer("c"))
    node.pass_s(1)
    assert len(node.attempts) == 50


def test_invalid_rate_is_reported_and_nothing_is_attempted():
    """A rate that this version cannot parse must not mean unlimited."""
    cluster = Cluster(consumer("c", rate="often"), consumer("d"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    assert (node.bodies("c"), node.bodies("d")) == ([], [b"one"])
    assert "invalid rate 'often'" in node.dispatcher.progress_of_consumers()[0].last_problem
    assert node.fatal == []


def test_a_consumer_gets_its_routes_only():
    cluster = Cluster(consumer("c", routes=("/b",)))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"not", route=1)
    cluster.accept(b"yes", route=2)
    cluster.accept(b"not", route=1)
    node.pass_s(1)
    assert node.bodies("c") == [b"yes"]


def test_paused_consumer_gets_nothing_until_resumed():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    identity = cluster.ledger.consumer_id("c")
    cluster.append(PauseOrResumeConsumer(identity, "pause"))
    cluster.accept(b"one")
    node.pass_s(2)
    assert node.attempts == []
    assert node.dispatcher.progress_of_consumers()[0].paused
    cluster.append(PauseOrResumeConsumer(identity, "resume"))
    node.pass_s(0.1)
    assert node.bodies("c") == [b"one"]


def test_outcomes_are_settled_in_batches():
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 2_000)
    node.pass_s(2)
    settles = [
        command for command in cluster.log.values() if isinstance(command, MarkMessagesDelivered)
    ]
    assert cluster.ledger.lowest_delivery_watermark == 2_000
    assert len(settles) <= 2_000 // SETTLE_AT + 1


def test_settle_proposals_are_limited_while_nothing_commits():
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.held = True
    cluster.accept(*[b"x"] * 10_000)
    node.pass_s(3)
    assert len(cluster.pending) <= SETTLE_PROPOSED_MAX
    assert len(node.attempts) == 10_000
    cluster.commit()
    node.pass_s(3)
    assert cluster.ledger.lowest_delivery_watermark == 10_000
    assert len(node.attempts) == 10_000


def test_entry_is_read_once_for_all_messages_and_consumers():
    cluster = Cluster(consumer("c"), consumer("d"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 100)
    node.pass_s(1)
    assert len(node.attempts) == 200
    assert cluster.reads == 1


def test_new_consumer_is_served_without_a_restart():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.define(consumer("c"), consumer("late"))
    node.pass_s(1)
    assert node.bodies("late") == [b"one"]


def test_changed_definition_applies_to_new_attempts():
    """New attempts use the new URL; those in flight finish on the old one."""
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(0.02)
    cluster.define(consumer("c", concurrency=2, url="http://127.0.0.1:2"))
    node.pass_s(0.02)
    assert (len(node.attempts), node.closed) == (2, [])
    node.end()
    assert node.closed == [("close", "http://127.0.0.1:1")]
    node.end()
    node.pass_s(1)
    assert sorted(node.bodies("c")) == [b"one", b"three", b"two"]
    assert cluster.ledger.lowest_delivery_watermark == 3


def test_invalid_url_is_reported_and_can_be_corrected():
    cluster = Cluster(consumer("c", url="nowhere"), consumer("d"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.bodies("d") == [b"one"]
    assert (
        node.dispatcher.progress_of_consumers()[0].last_problem
        == "has an invalid configuration: no address"
    )
    cluster.define(consumer("c"), consumer("d"))
    node.pass_s(1)
    assert node.bodies("c") == [b"one"]


def test_undecodable_message_becomes_a_letter_and_blocks_nothing():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.number += 1
    cluster.append(
        AcceptMessages(cluster.session, 1, 1, (RouteId(1),) * 2, (b"\xff", stored(b"good")))
    )
    node.pass_s(1)
    assert node.bodies("c") == [b"good"]
    progress = node.dispatcher.progress_of_consumers()[0]
    assert (progress.backlog, progress.waiting, progress.dead) == (0, 0, 1)
    (letter,) = cluster.ledger.dead_letters.values()
    assert (letter.reason, cluster.letter_bytes) == ("undeliverable", {letter.number: b"\xff"})
    assert node.fatal == []


def test_i8_corruption_is_fatal():
    """Log bytes that fail their checksum are neither delivered nor skipped."""
    cluster = Cluster(consumer("c"))

    def damaged(index):
        raise CorruptDataError("a bad checksum", place=f"entry {index}")

    cluster.read_messages = damaged
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    assert [str(error) for error in node.fatal] == ["a bad checksum at entry 5"]
    assert cluster.clock.getDelayedCalls() == []


def test_stopping_waits_for_attempts_and_settles_them():
    """The next leader then has nothing to repeat."""
    cluster = Cluster(consumer("c", concurrency=2))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(0.02)
    stopped = []
    node.dispatcher.stopService().addCallback(stopped.append)
    node.pass_s(0.5)
    assert stopped == []
    node.end()
    node.pass_s(0.05)
    assert stopped == [None]
    assert len(node.attempts) == 2
    assert cluster.settled("c") == [(1, 2)]


def test_stopping_aborts_attempts_after_the_drain_timeout():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(0.02)
    stopped = []
    node.dispatcher.stopService().addCallback(stopped.append)
    node.pass_s(DRAIN_S + 0.1)
    assert stopped == [None]
    assert node.closed == [("abort", "http://127.0.0.1:1")]
    assert cluster.clock.getDelayedCalls() == []


def proposed(cluster, kind):
    return [command for command in cluster.log.values() if isinstance(command, kind)]


def test_dead_letters_are_logged_with_payload_and_response():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(422, None, b"no such shop"))
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(1)
    (make_letters,) = proposed(cluster, CreateDeadLetters)
    assert [letter.position for letter in make_letters.letters] == [1, 2, 3]
    letter = make_letters.letters[1]
    assert (letter.state, letter.reason, letter.status) == ("dead", "answer", 422)
    assert (letter.detail, letter.attempts, letter.message) == ("no such shop", 1, stored(b"two"))
    assert letter.first_us <= letter.last_us <= cluster.current_log_timestamp_us()
    assert cluster.ledger.lowest_delivery_watermark == 3
    assert node.dispatcher.progress_of_consumers()[0].dead == 3


def test_parked_message_records_its_last_failure(monkeypatch):
    monkeypatch.setattr(backlog, "PARK_AT", 50)
    cluster = Cluster(consumer("c", concurrency=10))
    refuses = ConsumerResponse(500, None, b"no such shop")
    node = Node(cluster, respond=lambda _, message, __: refuses if message.body == b"bad" else OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"bad")
    for _ in range(20):
        cluster.accept(*[b"good"] * 5)
        node.pass_s(0.2)
    (letter,) = (
        letter
        for make_letters in proposed(cluster, CreateDeadLetters)
        for letter in make_letters.letters
    )
    assert (letter.state, letter.status, letter.detail) == ("parked", 500, "no such shop")


def test_dead_letter_entries_respect_the_size_limit():
    """A message larger than the limit gets an entry of its own."""
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(400))
    node.dispatcher.start_delivering()
    sizes = [1_000, 200_000, 200_000, 200_000, 2 * LETTERS_BYTES_MAX, 10]
    cluster.accept(*[b"x" * size for size in sizes])
    node.pass_s(1)
    letter_payloads = [
        [len(each.message) for each in make_letters.letters]
        for make_letters in proposed(cluster, CreateDeadLetters)
    ]
    assert [len(letter_payload) for letter_payload in letter_payloads] == [3, 1, 1, 1]
    assert all(
        len(letter_payload) == 1 or sum(letter_payload) <= LETTERS_BYTES_MAX
        for letter_payload in letter_payloads
    )


def test_full_dead_letter_queue_raises_an_alarm():
    """Nothing is evicted: rejected messages wait until the limit is raised."""
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(bytes_max=200)))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(400))
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x" * 50] * 20)
    node.pass_s(5)
    (progress,) = node.dispatcher.progress_of_consumers()
    assert (progress.alarm, progress.held) == (True, "")
    assert progress.troubles["no_room"].startswith(
        "18 failed messages remain pending because the consumer's dead-letter queue is full"
    )
    assert len(cluster.ledger.dead_letters) == 2
    tried = len(node.attempts)
    node.pass_s(60)
    assert len(node.attempts) <= tried + 60, "about one a second is tried again"
    node.respond = lambda _c, message, _n: OK if message.body == b"good" else ConsumerResponse(400)
    cluster.accept(b"good")
    node.pass_s(0.1)
    assert node.bodies("c")[-1] == b"good", "the others go on"
    cluster.define(consumer("c", dead=DeadLetterRetention(bytes_max=10_000)))
    node.pass_s(30)
    assert len(cluster.ledger.dead_letters) == 20
    assert not node.dispatcher.progress_of_consumers()[0].alarm


@pytest.mark.parametrize("batch", [None, BatchLimits("ndjson", 10, 1 << 20, 0)])
@pytest.mark.parametrize("breaker", [BreakerSettings(), BreakerSettings(failures=1)])
def test_replay_frees_capacity_in_a_full_dead_letter_queue(batch, breaker):
    """Replayed letters are attempted because they need no additional capacity."""
    cluster = Cluster(
        consumer("c", dead=DeadLetterRetention(bytes_max=200), batch=batch, breaker=breaker)
    )
    node = Node(cluster, respond=lambda *_: ConsumerResponse(400))
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x" * 50] * 3)
    node.pass_s(5)
    assert node.dispatcher.progress_of_consumers()[0].alarm
    assert dict(cluster.ledger.dead_letters).keys() == {1, 2}
    cluster.accept(b"new")
    order = ReplayDeadLetters(cluster.ledger.consumer_id("c"), (1, 2))
    cluster.append(order)
    node.pass_s(5)
    again = dict(cluster.ledger.dead_letters)
    assert {letter.state for letter in again.values()} == {"dead"}, "refused again, and kept"
    assert node.dispatcher.progress_of_consumers()[0].alarm
    node.respond = lambda *_: OK
    cluster.append(ReplayDeadLetters(order.consumer, tuple(again)))
    node.pass_s(5)
    assert not node.dispatcher.progress_of_consumers()[0].alarm
    assert not dict(cluster.ledger.dead_letters)
    assert cluster.ledger.delivery_watermark(order.consumer) == 4


def test_retry_state_is_proposed_once_a_second_and_only_on_change():
    """A failing consumer costs one log entry per second, and a healthy one none."""
    cluster = Cluster(consumer("bad"), consumer("good"))
    refused = ConsumerResponse(500)

    def answer(name, _message, metadata):
        return refused if name == "bad" and metadata.position % 3 == 0 else OK

    node = Node(cluster, respond=answer)
    node.dispatcher.start_delivering()
    for _ in range(100):
        cluster.accept(*[b"x"] * 5)
        node.pass_s(0.1)
    saved = proposed(cluster, StoreRetryStates)
    assert {command.consumer for command in saved} == {cluster.ledger.consumer_id("bad")}
    assert 8 <= len(saved) <= 10.2 / SAVE_STATE_EVERY_S
    assert all(retry.position % 3 == 0 for command in saved for retry in command.retry_states)
    node.respond = lambda *_: OK
    node.pass_s(400, step=0.5)
    assert proposed(cluster, StoreRetryStates)[-1].retry_states == ()
    assert cluster.clock.getDelayedCalls() == []


def test_settled_message_is_dropped_from_retry_state():
    """The retry state is limited in size, so settled messages would displace waiting ones."""
    retry = RetryPolicy(60_000_000, 1.0, 60_000_000, 10**12, jitter=0.0)
    cluster = Cluster(consumer("c", retry=retry))
    node = Node(cluster, respond=lambda *_: DOWN)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    node.pass_s(2)
    node.dispatcher.stop_delivering()
    saved = proposed(cluster, StoreRetryStates)[-1]
    assert [retry.position for retry in saved.retry_states] == [1, 2]
    cluster.append(MarkMessagesDelivered(saved.consumer, ((1, 1),)))
    successor = Node(cluster, respond=lambda *_: DOWN)
    successor.dispatcher.start_delivering()
    cluster.accept(b"three")
    successor.pass_s(2)
    assert [retry.position for retry in proposed(cluster, StoreRetryStates)[-1].retry_states] == [
        2,
        3,
    ]


def test_stopping_replicates_retry_state_for_the_next_leader():
    """A restart must not reset backoff."""
    cluster = Cluster(
        consumer("c", retry=RetryPolicy(60_000_000, 1.0, 60_000_000, 10**12, jitter=0.0))
    )
    node = Node(cluster, respond=lambda *_: ConsumerResponse(503))
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(0.5)
    cluster.accept(b"two")
    node.pass_s(0.2)
    node.dispatcher.stopService()
    node.pass_s(0.1)
    assert [retry.position for retry in proposed(cluster, StoreRetryStates)[-1].retry_states] == [
        1,
        2,
    ]
    successor = Node(cluster, respond=lambda *_: OK)
    successor.dispatcher.start_delivering()
    successor.pass_s(58)
    assert successor.attempts == []
    successor.pass_s(3)
    assert [(n.position, n.attempt) for _, _, n in successor.attempts] == [(1, 2), (2, 2)]


def test_letter_waits_for_its_missing_payload():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda _c, message, _n: OK if message.body == b"ok" else BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"bad", b"ok")
    node.pass_s(1)
    here = cluster.get_or_load_payload
    cluster.get_or_load_payload = lambda _: None
    node.respond = lambda *_: OK
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("c"), (1,)))
    node.pass_s(5)
    assert len(node.attempts) == 2
    cluster.get_or_load_payload = here
    node.pass_s(2)
    _, message, metadata = node.attempts[-1]
    assert (message.body, metadata.position, metadata.replay) == (b"bad", 1, True)
    node.pass_s(1)
    assert proposed(cluster, RemoveDeliveredDeadLetters) == [RemoveDeliveredDeadLetters(1, (1,))]
    assert dict(cluster.ledger.dead_letters) == {}


def test_letters_are_attempted_as_soon_as_payloads_arrive():
    """Payloads are read from disk one by one; letters must not wait for the polling timer."""
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"bad"] * 40)
    node.pass_s(2)
    asked, read, here = [], set(), cluster.get_or_load_payload

    def letter(number):
        if number in read:
            return here(number)
        if number not in asked:
            asked.append(number)
        return None

    cluster.get_or_load_payload = letter
    node.respond = lambda *_: OK
    node.attempts.clear()
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("c"), tuple(range(1, 41))))
    node.pass_s(0.2)
    assert (len(asked), node.attempts) == (40, [])
    for number in asked:
        read.add(number)
        node.dispatcher.on_dead_letters_fetched()
        node.pass_s(0.02)
    assert {metadata.position for _, _, metadata in node.attempts} == set(range(1, 41))
    node.dispatcher.stop_delivering()
    node.dispatcher.on_dead_letters_fetched()
    assert cluster.clock.getDelayedCalls() == []


def test_replayed_letter_rejected_again_returns_to_dead():
    """Even if replayed elsewhere, it returns to its original consumer under a new number."""
    cluster = Cluster(consumer("c", routes=("/a",)), consumer("other", routes=("/b",)))
    node = Node(cluster, respond=lambda name, *_: BAD if name == "c" else ConsumerResponse(410))
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("other"), (1,)))
    node.pass_s(1)
    assert [name for name, _, _ in node.attempts] == ["c", "other"]
    (letter,) = cluster.ledger.dead_letters.values()
    first = cluster.ledger.consumer_id("c")
    assert (letter.number, letter.state, letter.status) == (2, "dead", 410)
    assert letter.consumer == first
    node.respond = lambda *_: OK
    cluster.append(ReplayDeadLetters(first, (2,)))
    node.pass_s(1)
    assert dict(cluster.ledger.dead_letters) == {}


def letter_to_each(retry=RETRY):
    """Return the cluster, node and both consumer IDs, with a letter in flight to c."""
    cluster = Cluster(consumer("c", routes=("/a",), retry=retry), consumer("other", routes=("/b",)))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    node.respond = None
    ids = [cluster.ledger.consumer_id(name) for name in ("c", "other")]
    cluster.append(ReplayDeadLetters(ids[0], (1,)))
    node.pass_s(0.2)
    assert len(node.open) == 1
    return cluster, node, *ids


@pytest.mark.parametrize("said", [OK, BAD])
def test_letter_retargeted_in_flight_reaches_the_new_target(said):
    """The latest replay wins, whatever the previous target responds."""
    cluster, node, _, other = letter_to_each()
    node.end(said)
    cluster.append(ReplayDeadLetters(other, (1,)))
    node.pass_s(1)
    assert [name for name, _, _ in node.attempts] == ["c", "c", "other"]
    assert dict(cluster.ledger.dead_letters).keys() == {1}
    node.end(OK)
    node.pass_s(1)
    assert dict(cluster.ledger.dead_letters) == {}


@pytest.mark.parametrize("said", [OK, BAD])
def test_letter_retargeted_and_back_is_still_delivered(said):
    """The result proposed in between is ignored, and the pipeline never sees the letter leave."""
    cluster, node, first, other = letter_to_each()
    cluster.held = True
    node.end(said)
    node.pass_s(0.2)
    with cluster.one_turn():
        cluster.append(ReplayDeadLetters(other, (1,)))
        cluster.commit()
        cluster.append(ReplayDeadLetters(first, (1,)))
    node.respond = lambda *_: OK
    node.pass_s(LETTER_RESULT_TIMEOUT_S + 1)
    assert [name for name, _, _ in node.attempts] == ["c", "c", "c"]
    assert dict(cluster.ledger.dead_letters) == {}


def test_letter_retargeted_during_backoff_goes_only_to_the_new_target():
    """This holds as soon as the ledger applies the replay, even between polls of the letters."""
    cluster, node, first, other = letter_to_each(retry=RetryPolicy(10_000, 1.0, 10_000, 10**12))
    with cluster.one_turn():
        cluster.append(ReplayDeadLetters(other, (1,)))
        node.end(ConsumerResponse(503))
    node.pass_s(0.05)
    assert [name for name, _, _ in node.attempts].count("c") == 2
    with cluster.one_turn():
        cluster.append(ReplayDeadLetters(first, (1,)))
        node.end(ConsumerResponse(503))
    node.pass_s(0.2)
    assert [name for name, _, _ in node.attempts].count("c") == 3


def test_letter_retargeted_while_queued_is_not_sent_to_the_previous_target():
    """The slot becomes free before the pipeline scans the ledger's letters again."""
    cluster = Cluster(
        consumer("c", routes=("/a",), concurrency=1), consumer("other", routes=("/b",))
    )
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"1", b"2")
    node.pass_s(1)
    node.respond = None
    node.attempts.clear()
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("c"), (1, 2)))
    node.pass_s(0.02)
    assert node.bodies("c") == [b"1"]
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("other"), (2,)))
    node.end()
    node.pass_s(1)
    assert (node.bodies("c"), node.bodies("other")) == ([b"1"], [b"2"])


def test_delivery_continues_after_an_overflow_letter_is_purged():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.ledger.dead_letters.has_capacity = lambda *_: False
    cluster.append(ReplayDeadLetters(cluster.ledger.consumer_id("c"), (1,)))
    node.pass_s(1)
    assert dict(cluster.ledger.dead_letters).keys() == {1}
    node.respond = lambda *_: OK
    cluster.append(PurgeDeadLetters("operator", (1,)))
    cluster.accept(b"two")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"one", b"two"]


def test_skipped_messages_are_not_attempted():
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(500))
    node.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % n for n in range(1, 9)])
    node.pass_s(0.02)
    node.respond = lambda *_: OK
    cluster.append(SkipMessages(cluster.ledger.consumer_id("c"), Position(6)))
    tried = len(node.attempts)
    node.pass_s(30)
    assert node.bodies("c")[tried:] == [b"7", b"8"]
    assert node.dispatcher.progress_of_consumers()[0].waiting == 0


def test_messages_erased_after_they_were_loaded_are_not_attempted():
    cluster = Cluster(consumer("c", concurrency=1))
    cluster.append(UpgradeLogFormat(2))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.02)
    assert node.bodies("c") == [b"1"]
    cluster.append(EraseMessages((2,)))
    node.respond = lambda *_: OK
    node.end()
    node.pass_s(1)
    assert node.bodies("c") == [b"1", b"3"]


@pytest.mark.parametrize("ended", ["before", "after"])
def test_skipped_messages_are_not_settled_again(ended):
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.02)
    skip = SkipMessages(cluster.ledger.consumer_id("c"), Position(2))
    if ended == "after":
        cluster.append(skip)
    for _, answered, _ in node.open:
        answered.callback(OK)
    if ended == "before":
        cluster.append(skip)
    node.pass_s(1)
    assert cluster.settled("c") == [(3, 3)]


@pytest.mark.parametrize("order", ["none", "all", "path"])
@pytest.mark.parametrize("batch", [None, BatchLimits("ndjson", 4, linger_us=10_000_000)])
def test_i7_skipped_messages_are_dropped_from_memory(order, batch):
    cluster = Cluster(consumer("c", concurrency=2, order=order, batch=batch))
    node = Node(cluster, respond=lambda *_: DOWN)
    node.dispatcher.start_delivering()
    cluster.accept(*[stored(b"%d" % n, b"/%d" % (n % 3)) for n in range(1, 201)])
    node.pass_s(20)
    scheduler = node.dispatcher._pipelines[cluster.ledger.consumer_id("c")].scheduler
    backlog = scheduler.queue

    def held():
        return (
            len(backlog.fresh)
            + scheduler.queue.retrying_count
            + scheduler.queue.blocked_by_ordering_count
            + getattr(scheduler, "batched_count", 0)
        )

    assert held() > 1
    cluster.append(SkipMessages(cluster.ledger.consumer_id("c"), Position(500)))
    node.pass_s(0.01)
    assert (held(), scheduler.in_flight_count) == (0, 0)
    assert backlog.key_queues is None or len(backlog.key_queues) == 0
    node.respond = lambda *_: OK
    cluster.accept(b"next")
    node.pass_s(90)
    assert node.bodies("c")[-1] == b"next"
    assert cluster.ledger.delivery_watermark(cluster.ledger.consumer_id("c")) == 201


def test_skipping_an_overflow_message_clears_the_alarm():
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(bytes_max=1)))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.dispatcher.progress_of_consumers()[0].alarm
    cluster.append(SkipMessages(cluster.ledger.consumer_id("c"), Position(1)))
    node.respond = lambda *_: OK
    cluster.accept(b"two")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two"]
    assert not node.dispatcher.progress_of_consumers()[0].alarm


def test_removed_consumer_gets_no_more_attempts():
    cluster = Cluster(consumer("c"), consumer("d"))
    node = Node(cluster, respond=lambda name, *_: OK if name == "d" else DOWN)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.append(RemoveConsumer(cluster.ledger.consumer_id("c"), "drop"))
    tried = len(node.bodies("c"))
    cluster.accept(b"two")
    node.pass_s(30)
    assert len(node.bodies("c")) == tried
    assert node.bodies("d") == [b"one", b"two"]
    assert [progress.name for progress in node.dispatcher.progress_of_consumers()] == ["d"]
    assert len(node.closed) == 1, "the removed consumer's sender is closed"
    assert node.fatal == []


def test_dead_letters_expire_at_their_maximum_age():
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(for_us=3_600_000_000)))
    node = Node(cluster, respond=lambda _c, message, _n: BAD if message.body == b"bad" else OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"bad"] * (EXPIRE_MAX + 5))
    node.pass_s(3_500, step=5)
    cluster.accept(b"good")
    node.pass_s(1)
    assert len(cluster.ledger.dead_letters) == EXPIRE_MAX + 5
    node.pass_s(180, step=1)
    assert len(cluster.ledger.dead_letters) == 0
    assert (
        cluster.ledger.dead_letters.consumer_counters(cluster.ledger.consumer_id("c")).expired
        == EXPIRE_MAX + 5
    )


def test_ordered_delivery_waits_for_repair_of_a_corrupt_entry():
    """The key is unknown until the entry is repaired, so later messages must wait."""
    cluster = Cluster(consumer("c", order="path"))
    here, asked, is_damaged = cluster.read_messages, [], True

    def messages(index):
        if is_damaged:
            raise CorruptEntryError("a bad checksum", index=index, place=f"entry {index}")
        return here(index)

    cluster.read_messages, cluster.on_corrupt_entry = messages, asked.append
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    node.pass_s(TAKEOVER_DELAY_S + 1)
    assert node.attempts == []
    assert 5 <= len(asked) <= 12
    is_damaged = False
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two"]


def test_changed_order_takes_effect():
    """The new order takes effect one lease period after the attempts in flight have ended."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    node.pass_s(0.02)
    cluster.define(consumer("c", order="all"))
    cluster.accept(b"three", b"four")
    node.pass_s(5)
    node.end()
    node.pass_s(TAKEOVER_DELAY_S - 0.1)
    assert len(node.attempts) == 2
    node.pass_s(0.2)
    assert node.bodies("c") == [b"one", b"two", b"three"]
    assert node.dispatcher.progress_of_consumers()[0].in_flight == 1


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"order": "all"}),
        ({"batch": BATCH}, {}),
        ({}, {"batch": BATCH}),
        ({"order": "path"}, {}),
    ],
)
def test_delivery_during_a_definition_change_is_not_repeated(before, after):
    """The old definition's attempt completes before the new one starts any."""
    cluster = Cluster(consumer("c", **before))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two")
    node.pass_s(TAKEOVER_DELAY_S + 0.1)
    cluster.define(consumer("c", **after))
    node.end()
    node.respond = lambda *_: OK
    cluster.accept(b"three")
    node.pass_s(2 * TAKEOVER_DELAY_S)
    assert sorted(node.bodies("c")) == [b"one", b"three", b"two"]
    assert cluster.ledger.consumers[1].backlog == 0


def test_order_change_keeps_attempt_counts():
    """The new pipeline inherits the retry state, although it is not in the log yet."""
    tried = {
        "retry": RetryPolicy(10_000, 1.0, 10_000, 10**12, attempts=20),
        "breaker": BreakerSettings(50, 2.0),
    }
    cluster = Cluster(consumer("c", **tried))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(500))
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(0.1)
    cluster.define(consumer("c", order="all", **tried))
    node.pass_s(TAKEOVER_DELAY_S + 5)
    assert [metadata.attempt for _, _, metadata in node.attempts] == list(range(1, 21))
    assert [letter.attempts for letter in cluster.ledger.dead_letters.values()] == [20]


def test_invalid_order_is_reported_and_nothing_is_attempted():
    """An order that this version cannot parse must not mean unordered."""
    cluster = Cluster(consumer("c", order="by weight"), consumer("d"))
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(b"one")
    node.pass_s(3)
    assert (node.bodies("c"), node.bodies("d")) == ([], [b"one"])
    assert "invalid order 'by weight'" in node.dispatcher.progress_of_consumers()[0].last_problem
    cluster.define(consumer("c"), consumer("d"))
    node.pass_s(3)
    assert node.bodies("c") == [b"one"]


def test_dead_letter_just_before_an_order_change_blocks_its_key():
    """The old pipeline proposes its dead letters as it stops; they apply after the new one starts."""
    cluster = Cluster(consumer("c", order="all"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"1", b"/a"), stored(b"2", b"/a"), stored(b"3", b"/b"))
    node.pass_s(TAKEOVER_DELAY_S + 0.1)
    cluster.held = True
    node.end(BAD)
    assert CreateDeadLetters not in map(type, cluster.pending)
    cluster.define(consumer("c", order="path", on_dead="hold"))
    node.pass_s(3 * TAKEOVER_DELAY_S)
    assert CreateDeadLetters in map(type, cluster.pending)
    assert (
        node.dispatcher.progress_of_consumers()[0].held == "waiting for earlier attempts to finish"
    )
    cluster.commit()
    node.pass_s(2 * TAKEOVER_DELAY_S)
    assert node.bodies("c") == [b"1", b"3"]


def test_existing_letters_block_their_keys_once_on_dead_is_hold():
    cluster = Cluster(consumer("c", order="path"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(stored(b"1", b"/a"))
    node.pass_s(TAKEOVER_DELAY_S + 1)
    node.respond = lambda *_: OK
    cluster.define(consumer("c", order="path", on_dead="hold"))
    cluster.accept(stored(b"2", b"/a"), stored(b"3", b"/b"))
    node.pass_s(TAKEOVER_DELAY_S + 1)
    assert node.bodies("c") == [b"1", b"3"]
    cluster.append(PurgeDeadLetters("operator", (1,)))
    node.pass_s(1)
    assert node.bodies("c") == [b"1", b"3", b"2"]


@pytest.mark.parametrize("numbers", [(1, 2, 3), (3, 2, 1), (2, 3, 1)], ids=str)
def test_dead_letters_of_one_key_do_not_count_as_blocked_messages(numbers):
    cluster = Cluster(consumer("c", order="path"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(*(stored(b"%d" % n, b"/a") for n in numbers))
    node.pass_s(TAKEOVER_DELAY_S + 30)
    node.respond = lambda *_: OK
    cluster.define(consumer("c", order="path", on_dead="hold"))
    node.pass_s(TAKEOVER_DELAY_S + 1)
    report = node.dispatcher.progress_of_consumers()[0]
    assert (report.in_line, report.blocked) == (0, False)
    cluster.accept(stored(b"next", b"/a"))
    for number in numbers:
        node.pass_s(1)
        report = node.dispatcher.progress_of_consumers()[0]
        assert (report.in_line, report.blocked) == (1, True)
        cluster.append(PurgeDeadLetters("operator", (number,)))
    node.pass_s(1)
    assert node.bodies("c")[3:] == [b"next"]


def replay_letters(node, *positions):
    """Replay the dead letters of these messages, and return the bodies that the consumer gets."""
    ledger, before = node.cluster.ledger, len(node.bodies("c"))
    numbers = tuple(ledger.dead_letters.find_dead_letter_number(1, each) for each in positions)
    node.cluster.append(ReplayDeadLetters(1, numbers))
    node.pass_s(TAKEOVER_DELAY_S + 5)
    return node.bodies("c")[before:]


@pytest.mark.parametrize("on_dead", ["hold", "release"])
@pytest.mark.parametrize("replayed", [(1, 2, 3, 4), (1, 3, 4)], ids=str)
def test_replayed_letter_does_not_overtake_one_that_fails_again(on_dead, replayed):
    cluster = Cluster(consumer("c", order="path"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(*(stored(b"%d" % n, b"/a" if n < 4 else b"/b") for n in (1, 2, 3, 4)))
    node.pass_s(TAKEOVER_DELAY_S + 30)
    cluster.define(consumer("c", order="path", on_dead=on_dead))
    node.respond = lambda _, message, __: BAD if message.body == b"1" else OK
    sent = (1, 4) if on_dead == "hold" else replayed
    assert sorted(replay_letters(node, *replayed)) == [b"%d" % each for each in sent]
    if on_dead == "hold":
        node.dispatcher.stop_delivering()
        node = Node(cluster, respond=lambda *_: OK)
        node.dispatcher.start_delivering()
        node.pass_s(TAKEOVER_DELAY_S + 5)
        assert node.bodies("c") == []
        assert replay_letters(node, 1) == [b"%d" % each for each in replayed[:-1]]


def test_operator_can_replay_a_later_letter_of_a_blocked_key_alone():
    cluster = Cluster(consumer("c", order="all"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(b"1", b"2")
    node.pass_s(TAKEOVER_DELAY_S + 30)
    cluster.define(consumer("c", order="all", on_dead="hold"))
    node.respond = lambda *_: OK
    assert replay_letters(node, 2) == [b"2"]


def test_on_dead_hold_without_an_order_has_no_effect():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"1")
    node.pass_s(0.1)
    cluster.define(consumer("c", on_dead="hold"))
    node.pass_s(0.1)
    node.end()
    node.pass_s(TAKEOVER_DELAY_S + 1)
    assert node.bodies("c") == [b"1"]
    assert cluster.settled("c") == [(1, 1)]


def lead_after_dead_letters(count):
    """Return a new leader of a consumer whose dead letters block the paths /0, /1 and so on."""
    cluster = Cluster(consumer("c", order="path", on_dead="hold"))
    first = Node(cluster, respond=lambda *_: BAD)
    first.dispatcher.start_delivering()
    cluster.accept(*[stored(b"%d" % n, b"/%d" % n) for n in range(count)])
    first.pass_s(10)
    assert len(cluster.ledger.dead_letters) == count
    first.dispatcher.stop_delivering()
    second = Node(cluster, respond=lambda *_: OK)
    second.dispatcher.start_delivering()
    return second


@pytest.mark.parametrize("count", [KEYS_PER_PASS, KEYS_PER_PASS + 1, 2 * KEYS_PER_PASS + 1])
def test_new_leader_reads_the_keys_of_any_number_of_dead_letters(count):
    """It attempts nothing until it knows all the blocked keys, and then needs no operator."""
    node = lead_after_dead_letters(count)
    node.cluster.accept(
        stored(b"first", b"/0"), stored(b"last", b"/%d" % (count - 1)), stored(b"free", b"/free")
    )
    node.pass_s(TAKEOVER_DELAY_S + 0.1)
    assert node.attempts == []
    assert (
        node.dispatcher.progress_of_consumers()[0].held
        == "the ordering keys of the consumer's dead letters have not been loaded yet"
    )
    node.pass_s(10)
    assert node.bodies("c") == [b"free"]
    node.cluster.append(PurgeDeadLetters("operator", (count,)))
    node.pass_s(1)
    assert node.bodies("c") == [b"free", b"last"]


def test_keys_are_no_longer_read_once_dead_letters_stop_blocking():
    node = lead_after_dead_letters(4 * KEYS_PER_PASS)
    node.cluster.accept(stored(b"next", b"/0"))
    node.pass_s(TAKEOVER_DELAY_S + 0.1)
    node.cluster.define(consumer("c", order="path"))
    node.pass_s(TAKEOVER_DELAY_S + 0.5)
    assert node.bodies("c") == [b"next"]


def test_missing_letter_payloads_are_requested_at_a_limited_rate():
    """Doing so on every run would scan up to a thousand letters while others wait."""
    cluster = Cluster(consumer("c", order="path", on_dead="hold"))
    first = Node(cluster, respond=lambda *_: BAD)
    first.dispatcher.start_delivering()
    cluster.accept(stored(b"bad", b"/a"))
    first.pass_s(TAKEOVER_DELAY_S + 1)
    first.dispatcher.stop_delivering()
    asked = []
    cluster.get_or_load_payload = asked.append  # no payload is available yet
    second = Node(cluster)
    second.dispatcher.start_delivering()
    for _ in range(50):
        cluster.accept(stored(b"next", b"/b"))
        second.pass_s(0.1)
    assert 1 <= len(asked) <= 5 / TAKEOVER_DELAY_S


class Worked(Clock):
    """A clock that simulates work: each reading costs 20 µs. Records each call's duration."""

    cost_s = worked_s = 0.0

    def __init__(self, look_s=0.00002):
        super().__init__()
        self.look_s = look_s
        self.took_s = []

    def seconds(self):
        self.rightNow += self.cost_s
        self.worked_s += self.cost_s
        return self.rightNow

    def callLater(self, when, what, *args):  # noqa: N802
        return super().callLater(when, self._timed, what, *args)

    def _timed(self, what, *args):
        before_s, self.cost_s = self.rightNow, self.look_s
        what(*args)
        self.took_s.append(self.rightNow - before_s)
        self.cost_s = 0.0


@pytest.mark.parametrize(
    ("wait", "others", "least", "most", "slice_s"),
    [
        (False, 0.01, 0.8, 1.0, 0.006),
        (True, 0.01, 0.05, 0.4, 0.003),
        (True, 0.001, 0.6, 1.0, 0.003),
    ],
)
def test_waiting_producers_have_priority_over_delivery(wait, others, least, most, slice_s):
    """While producers wait, delivery gets its share of the reactor plus any idle time.

    `others` is the reactor's other work between two slices, in seconds.
    """
    cluster = Cluster(consumer("c", concurrency=1_000))
    clock = cluster.clock = Worked()
    clock.cpu_seconds = lambda: len(clock.took_s) * others + clock.worked_s
    node = Node(cluster, producers_wait=lambda: wait, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"x"] * 20_000)
    clock.pump([0.0005] * 400)
    assert least < sum(clock.took_s) / clock.rightNow <= most
    assert max(clock.took_s) <= slice_s


def test_every_consumer_gets_a_turn_then_smallest_backlog_has_priority():
    cluster = Cluster(
        consumer("behind", concurrency=10_000), consumer("keeps-up", concurrency=10_000, routes=("/b",))
    )  # fmt: skip
    clock = cluster.clock = Worked()
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()

    def accept():
        with cluster.one_turn():
            cluster.accept(*[b"x"] * 4_000, route=2)
            cluster.accept(*[b"x"] * 4_000)

    clock.callLater(0, accept)
    clock.advance(0.0005)
    # The first slices, before any pipeline has attempted all that it loaded.
    names = [name for name, _, _ in node.attempts[:200]]
    assert sum(clock.took_s) / len(node.attempts) * 200 > 2 * TIME_SLICE_S
    assert 2 <= names.count("behind") < 20


def test_short_slices_starve_no_consumer():
    """Each slice has time for only one or two consumers."""
    keep_up = [consumer(name, concurrency=1_000, routes=("/b",)) for name in ("a", "b", "c")]
    cluster = Cluster(*keep_up, consumer("behind", concurrency=1_000))
    clock = cluster.clock = Worked(look_s=TIME_SLICE_S / 3)
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()

    def accept():
        with cluster.one_turn():
            cluster.accept(*[b"x"] * 500)
            cluster.accept(*[b"x"] * 500, route=2)

    clock.callLater(0, accept)
    while len(node.attempts) < 40 and clock.rightNow < 10:  # a pause follows each long run
        clock.advance(0.0005)
    names = [name for name, _, _ in node.attempts[:40]]
    assert all(names.count(name) >= 5 for name in ("a", "b", "c", "behind")), names


@given(data=st.data())
def test_i3_every_message_is_eventually_settled_despite_failures(data):
    answers = st.sampled_from([OK, OK, DOWN, ConsumerResponse(500), ConsumerResponse(422, 3.0)])
    cluster = Cluster(consumer("c", concurrency=3), consumer("b", routes=("/b",)))
    random_answer = lambda *_: data.draw(answers)  # noqa: E731
    node = Node(cluster, respond=random_answer)
    node.dispatcher.start_delivering()
    for _ in range(data.draw(st.integers(1, 5))):
        cluster.accept(*[b"x"] * data.draw(st.integers(1, 10)), route=data.draw(st.integers(1, 2)))
        node.pass_s(data.draw(st.sampled_from([0.01, 0.2])))
        if data.draw(st.booleans()):
            node.dispatcher.stop_delivering()
            cluster.pending.clear()  # the new leader's log never had them
            node = Node(cluster, respond=random_answer)
            node.dispatcher.start_delivering()
    node.respond = lambda *_: OK
    node.pass_s(700, step=0.5)
    assert cluster.ledger.lowest_delivery_watermark == cluster.ledger.last_position
    assert node.fatal == []


def test_breaker_opening_and_closing_are_each_logged_once(logged):
    cluster = Cluster(consumer("c", answers=ResponseStatusRules()))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(404))
    node.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % n for n in range(12)])
    node.pass_s(95)
    (progress,) = node.dispatcher.progress_of_consumers()
    assert progress.troubles["held"].startswith("circuit breaker open for 95 s (answered 404)")
    assert "next attempt in" in progress.troubles["held"]
    node.respond = lambda *_: OK
    node.pass_s(70)
    assert node.dispatcher.progress_of_consumers()[0].troubles == {}
    lines = [line for line in logged() if "consumer c" in line]
    assert len(lines) == 2, lines
    assert re.search(r"circuit breaker open for [23] s \(answered 404\)", lines[0])
    assert "has recovered: circuit breaker closed after" in lines[1]


def test_logged_outage_is_counted_from_the_opening_of_the_breaker(logged):
    cluster = Cluster(consumer("c", answers=ResponseStatusRules()))
    node = Node(cluster, respond=lambda *_: ConsumerResponse(404))
    node.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % n for n in range(12)])
    node.pass_s(3)
    node.respond = lambda *_: OK
    node.pass_s(10)
    (closed_s,) = re.findall(r"circuit breaker closed after (\d+) s", " ".join(logged()))
    assert int(closed_s) >= 3


def test_dead_letter_burst_is_logged_at_its_start_and_end(logged):
    cluster = Cluster(consumer("c"))
    node = Node(cluster, respond=lambda *_: BAD)
    node.dispatcher.start_delivering()
    cluster.accept(*[b"%d" % n for n in range(50)])
    node.pass_s(5)
    description = node.dispatcher.progress_of_consumers()[0].troubles["refuses"]
    assert description.startswith("50 messages became dead letters in 5 s (answered 4")
    node.pass_s(70)
    lines = [line for line in logged() if "consumer c" in line]
    assert len(lines) == 2, lines
    assert "messages became dead letters" in lines[0]
    assert "is no longer rejecting many messages" in lines[1]


def test_404_is_returned_to_a_waiting_producer_and_not_retried():
    """The producer acts on the response, so the message must not be resent."""
    cluster = Cluster(consumer("c", answers=ResponseStatusRules()))
    node = Node(
        cluster, respond=lambda *_: ConsumerResponse(404, headers_and_body=((), b"no such shop"))
    )
    node.dispatcher.start_delivering()
    number = cluster.ledger.consumer_id("c")
    results = []
    node.dispatcher.awaited.add_waiter(number, Position(1), "a", results.append, 0.0, 60.0, None)
    cluster.accept(b"order")
    node.pass_s(0.1)
    assert [(each.state, each.status, each.body) for each in results] == [
        ("dead", 404, b"no such shop")
    ]
    node.pass_s(600)
    assert len(node.attempts) == 1


def test_message_wakes_only_the_consumers_of_its_route():
    others = [consumer(f"other-{number}", routes=("/b",)) for number in range(5)]
    cluster = Cluster(consumer("own", routes=("/a",)), *others)
    node = Node(cluster, respond=lambda *_: OK)
    node.dispatcher.start_delivering()
    node.pass_s(5)
    looked, pending = [], cluster.ledger.pending_positions
    cluster.ledger.pending_positions = lambda who, *rest: looked.append(who) or pending(who, *rest)
    for _ in range(10):
        cluster.accept(b"x")
        node.pass_s(0.5)
    own = cluster.ledger.consumer_id("own")
    assert set(looked) == {own}
    assert len(node.bodies("own")) == 10
    watermarks = {each.watermark for each in cluster.ledger.consumers.values()}
    assert watermarks == {cluster.ledger.last_position}
    looked.clear()
    cluster.accept(b"y", route=2)
    node.pass_s(0.5)
    assert own not in looked
    assert all(node.bodies(each.name) == [b"y"] for each in others)


@pytest.mark.parametrize("more", [{}, {"batch": BatchLimits("ndjson")}])
def test_attempts_and_deliveries_are_timed(more):
    cluster = Cluster(consumer("c", **more))
    node = Node(cluster)
    node.dispatcher.start_delivering()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(0.5)
    node.end()
    (pipeline,) = node.dispatcher.pipelines()
    assert sum(pipeline.stats.delays.counts) == 3
    assert sum(pipeline.stats.attempt_times.counts) == (1 if more else 3)
    assert pipeline.stats.attempt_times.seconds > 0.3


@pytest.mark.parametrize("event", ["start_delivering", "stop_delivering"])
def test_consumers_report_a_delayed_start_until_it_ends(event):
    dispatcher = Node(Cluster(consumer("c"))).dispatcher
    dispatcher.delay_delivery("a reason")
    assert dispatcher.progress_of_consumers()[0].held == "a reason"
    getattr(dispatcher, event)()
    assert dispatcher.progress_of_consumers()[0].held == ""
