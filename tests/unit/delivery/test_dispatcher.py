"""The dispatcher, with a real ledger, in-memory consumers and a fake clock."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock

from crowd.delivery.dispatcher import DRAIN_S, EXPIRE_MAX, FENCED_S, SLICE_S
from crowd.delivery.lane import HOLDING_MAX, LEASE_S
from crowd.delivery.planning import backlog
from crowd.delivery.planning.endings import LETTER_ENDS_S
from crowd.delivery.planning.outcome import Answered
from crowd.delivery.reports import (
    BURY_BYTES_MAX,
    REMEMBER_EVERY_S,
    SETTLE_AT,
    SETTLE_EVERY_S,
    SETTLE_PROPOSED_MAX,
)
from crowd.model.command import (
    Accept,
    Bury,
    Conclude,
    Control,
    Dismiss,
    Purge,
    Remember,
    Replay,
    Settle,
    Skip,
)
from crowd.model.definition import Answers, BatchBounds, Breaker, DeadLetterRetention, Retry
from crowd.model.errors import DamagedEntryError, DamagedError
from crowd.model.message import Position, RouteId, message_id
from tests.unit.delivery.rig import DOWN, OK, RETRY, Cluster, Node, consumer, stored

BAD = Answered(400)
BATCH = BatchBounds("ndjson", 10, linger_us=0)


def test_accepted_messages_reach_the_consumer_and_are_settled():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    cluster.accept(b"three")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two", b"three"]
    assert [naming.id for _, _, naming in node.attempts] == [
        message_id("0123abcd", Position(n)) for n in (1, 2, 3)
    ]
    assert cluster.settled("c") == [(1, 3)]
    assert cluster.ledger.backlog(cluster.ledger.consumer_id("c")) == 0


def test_only_the_leader_delivers():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.attempts == []
    assert node.dispatcher.progress()[0].backlog == 1


def test_nothing_runs_while_there_is_nothing_to_do():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    assert cluster.clock.getDelayedCalls() == []


def test_a_delivery_that_leaves_nothing_to_attempt_has_no_turn_but_to_tell_the_log():
    """A consumer that keeps up costs one time slice per entry, not one per response."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    assert cluster.clock.getDelayedCalls() == []
    answered_s = cluster.clock.seconds()
    node.end()
    (turn,) = cluster.clock.getDelayedCalls()
    assert turn.getTime() == pytest.approx(answered_s + SETTLE_EVERY_S)
    node.pass_s(1)
    assert cluster.settled("c") == [(1, 2)]


def test_a_closed_fence_starts_no_attempt():
    """The lease expires when no majority has responded for half a second."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    cluster.quorum = False
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(5)
    assert node.attempts == []
    cluster.quorum = True
    node.pass_s(FENCED_S + 0.02)
    assert node.bodies("c") == [b"one"]


def test_the_fence_is_asked_before_every_attempt():
    """A process that is suspended mid-slice and resumed must start nothing more."""
    cluster = Cluster(consumer("c", concurrency=10))
    asked = []

    def may_attempt():
        asked.append(True)
        return len(asked) <= 3

    node = Node(cluster)
    node.dispatcher.lead()
    cluster.may_attempt = may_attempt
    cluster.accept(*[b"x"] * 10)
    node.pass_s(0.02)
    assert len(node.attempts) == 3


def test_i4_a_leader_change_repeats_only_what_the_log_did_not_have():
    """The new leader resends unsettled messages under the same IDs."""
    cluster = Cluster(consumer("c", concurrency=2))
    first = Node(cluster)
    first.dispatcher.lead()
    cluster.accept(*[b"%d" % n for n in range(1, 7)])
    first.pass_s(0.02)
    first.end()
    first.pass_s(SETTLE_EVERY_S + 0.05)  # 1 and 2 are settled, 3 and 4 in flight
    assert cluster.settled("c") == [(1, 2)]
    cluster.leads = False
    first.dispatcher.unlead()
    first.end()  # 3 and 4 are delivered, but can no longer be settled
    cluster.leads = True
    second = Node(cluster, answer=lambda *_: OK)
    second.dispatcher.lead()
    second.pass_s(1)
    assert second.bodies("c") == [b"3", b"4", b"5", b"6"]
    ids = {naming.position: naming.id for _, _, naming in first.attempts}
    assert all(ids.get(n.position, n.id) == n.id for _, _, n in second.attempts)
    assert cluster.ledger.backlog(cluster.ledger.consumer_id("c")) == 0


def test_a_dead_consumer_slows_no_other():
    cluster = Cluster(consumer("dead"), consumer("live"))
    node = Node(cluster, answer=lambda name, *_: OK if name == "live" else DOWN)
    node.dispatcher.lead()
    for n in range(40):
        cluster.accept(*[b"%d" % n] * 5)
        node.pass_s(0.05)
    assert len(node.bodies("live")) == 200
    assert len(node.bodies("dead")) < 20
    dead, live = node.dispatcher.progress()
    assert (dead.breaker, live.breaker) == ("open", "closed")
    assert dead.held == "connect: refused"
    assert 0 < dead.held_for_s <= 2
    assert dead.waiting < 20
    assert dead.last_problem == "connect: refused"
    node.answer = lambda *_: OK
    node.pass_s(4)
    assert cluster.ledger.lowest_watermark == 200


def test_a_rate_holds_for_attempts_and_retries():
    refused = Answers(retry=("422",))
    cluster = Cluster(consumer("c", rate="20/s", concurrency=100, answers=refused))
    node = Node(cluster, answer=lambda _c, _m, naming: Answered(422) if naming.attempt == 1 else OK)
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 500)
    node.pass_s(10)
    assert 190 <= len(node.started_s) <= 20 * 10 + 2
    for first, later in zip(node.started_s, node.started_s[20:], strict=False):
        assert later - first > (20 - 2) / 20 - 1e-6, "a burst is two at 20/s"


def test_waiting_for_a_rate_takes_no_turn_from_others():
    cluster = Cluster(consumer("slow", rate="30/min", concurrency=1), consumer("live"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 100)
    node.pass_s(1)
    assert (len(node.bodies("slow")), len(node.bodies("live"))) == (1, 100)
    slow, _ = node.dispatcher.progress()
    assert slow.in_flight == 0
    (timer,) = cluster.clock.getDelayedCalls()
    assert timer.getTime() == pytest.approx(2.0, abs=0.02)
    node.pass_s(9.5)
    assert len(node.bodies("slow")) == 6


def test_a_changed_rate_is_followed_and_an_unchanged_one_kept():
    """Changing `concurrency` grants no new burst."""
    cluster = Cluster(consumer("c", rate="1/h"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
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


def test_a_rate_that_is_none_is_reported_and_nothing_is_attempted():
    """A rate that this version cannot parse must not mean unlimited."""
    cluster = Cluster(consumer("c", rate="often"), consumer("d"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    assert (node.bodies("c"), node.bodies("d")) == ([], [b"one"])
    assert "'often' is no rate" in node.dispatcher.progress()[0].last_problem
    assert node.fatal == []


def test_a_consumer_gets_its_routes_only():
    cluster = Cluster(consumer("c", routes=("/b",)))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"not", route=1)
    cluster.accept(b"yes", route=2)
    cluster.accept(b"not", route=1)
    node.pass_s(1)
    assert node.bodies("c") == [b"yes"]


def test_a_paused_consumer_waits():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    identity = cluster.ledger.consumer_id("c")
    cluster.append(Control(identity, "pause"))
    cluster.accept(b"one")
    node.pass_s(2)
    assert node.attempts == []
    assert node.dispatcher.progress()[0].paused
    cluster.append(Control(identity, "resume"))
    node.pass_s(0.1)
    assert node.bodies("c") == [b"one"]


def test_outcomes_are_settled_in_batches():
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 2_000)
    node.pass_s(2)
    settles = [command for command in cluster.log.values() if isinstance(command, Settle)]
    assert cluster.ledger.lowest_watermark == 2_000
    assert len(settles) <= 2_000 // SETTLE_AT + 1


def test_outcomes_wait_while_nothing_commits():
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.held = True
    cluster.accept(*[b"x"] * 10_000)
    node.pass_s(3)
    assert len(cluster.pending) <= SETTLE_PROPOSED_MAX
    assert len(node.attempts) == 10_000
    cluster.commit()
    node.pass_s(3)
    assert cluster.ledger.lowest_watermark == 10_000
    assert len(node.attempts) == 10_000


def test_an_entry_is_read_once():
    cluster = Cluster(consumer("c"), consumer("d"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 100)
    node.pass_s(1)
    assert len(node.attempts) == 200
    assert cluster.reads == 1


def test_a_new_consumer_is_served_at_once():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.define(consumer("c"), consumer("late"))
    node.pass_s(1)
    assert node.bodies("late") == [b"one"]


def test_a_changed_consumer_is_followed():
    """New attempts use the new URL; those in flight finish on the old one."""
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(0.02)
    cluster.define(consumer("c", concurrency=2, url="http://127.0.0.1:2"))
    assert node.closed == [("close", "http://127.0.0.1:1")]
    node.pass_s(0.02)
    assert len(node.attempts) == 2
    node.end()
    node.end()
    node.pass_s(1)
    assert sorted(node.bodies("c")) == [b"one", b"three", b"two"]
    assert cluster.ledger.lowest_watermark == 3


def test_an_address_that_is_none_is_reported_and_mended():
    cluster = Cluster(consumer("c", url="nowhere"), consumer("d"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.bodies("d") == [b"one"]
    assert node.dispatcher.progress()[0].last_problem == "cannot be attempted: no address"
    cluster.define(consumer("c"), consumer("d"))
    node.pass_s(1)
    assert node.bodies("c") == [b"one"]


def test_a_message_that_does_not_decode_is_kept_and_stops_nothing():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.number += 1
    cluster.append(Accept(cluster.session, 1, 1, (RouteId(1),) * 2, (b"\xff", stored(b"good"))))
    node.pass_s(1)
    assert node.bodies("c") == [b"good"]
    progress = node.dispatcher.progress()[0]
    assert (progress.backlog, progress.waiting, progress.dead) == (0, 0, 1)
    (letter,) = cluster.ledger.letters.values()
    assert (letter.reason, cluster.letter_bytes) == ("undeliverable", {letter.number: b"\xff"})
    assert node.fatal == []


def test_i8_damage_ends_the_node():
    """Log bytes that fail their checksum are neither delivered nor skipped."""
    cluster = Cluster(consumer("c"))

    def damaged(index):
        raise DamagedError("a bad checksum", place=f"entry {index}")

    cluster.messages = damaged
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    assert [str(error) for error in node.fatal] == ["a bad checksum at entry 5"]
    assert cluster.clock.getDelayedCalls() == []


def test_stopping_waits_for_attempts_and_settles_them():
    """The next leader then has nothing to repeat."""
    cluster = Cluster(consumer("c", concurrency=2))
    node = Node(cluster)
    node.dispatcher.lead()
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


def test_stopping_has_an_end():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.lead()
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


def test_the_dead_go_into_the_log_with_their_bytes():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: Answered(422, None, b"no such shop"))
    node.dispatcher.lead()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(1)
    (bury,) = proposed(cluster, Bury)
    assert [letter.position for letter in bury.letters] == [1, 2, 3]
    letter = bury.letters[1]
    assert (letter.state, letter.reason, letter.status) == ("dead", "answer", 422)
    assert (letter.words, letter.attempts, letter.message) == ("no such shop", 1, stored(b"two"))
    assert letter.first_us <= letter.last_us <= cluster.log_time_us()
    assert cluster.ledger.lowest_watermark == 3
    assert node.dispatcher.progress()[0].dead == 3


def test_a_straggler_that_is_parked_says_how_it_failed(monkeypatch):
    monkeypatch.setattr(backlog, "PARK_AT", 50)
    cluster = Cluster(consumer("c", concurrency=10))
    refuses = Answered(500, None, b"no such shop")
    node = Node(cluster, answer=lambda _, message, __: refuses if message.body == b"bad" else OK)
    node.dispatcher.lead()
    cluster.accept(b"bad")
    for _ in range(20):
        cluster.accept(*[b"good"] * 5)
        node.pass_s(0.2)
    (letter,) = (letter for bury in proposed(cluster, Bury) for letter in bury.letters)
    assert (letter.state, letter.status, letter.words) == ("parked", 500, "no such shop")


def test_a_burial_is_no_larger_than_an_entry_should_be():
    """A message larger than the limit gets an entry of its own."""
    cluster = Cluster(consumer("c", concurrency=50))
    node = Node(cluster, answer=lambda *_: Answered(400))
    node.dispatcher.lead()
    sizes = [1_000, 200_000, 200_000, 200_000, 2 * BURY_BYTES_MAX, 10]
    cluster.accept(*[b"x" * size for size in sizes])
    node.pass_s(1)
    burials = [[len(each.message) for each in bury.letters] for bury in proposed(cluster, Bury)]
    assert [len(burial) for burial in burials] == [3, 1, 1, 1]
    assert all(len(burial) == 1 or sum(burial) <= BURY_BYTES_MAX for burial in burials)


def test_at_the_bound_of_dead_letters_an_alarm_is_seen():
    """Nothing is evicted: rejected messages wait until the limit is raised."""
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(bytes_max=200)))
    node = Node(cluster, answer=lambda *_: Answered(400))
    node.dispatcher.lead()
    cluster.accept(*[b"x" * 50] * 20)
    node.pass_s(5)
    (progress,) = node.dispatcher.progress()
    assert (progress.alarm, progress.held) == (True, "")
    assert progress.troubles["no_room"].startswith("18 refused messages wait, as its dead letters")
    assert len(cluster.ledger.letters) == 2
    tried = len(node.attempts)
    node.pass_s(60)
    assert len(node.attempts) <= tried + 60, "about one a second is tried again"
    node.answer = lambda _c, message, _n: OK if message.body == b"good" else Answered(400)
    cluster.accept(b"good")
    node.pass_s(0.1)
    assert node.bodies("c")[-1] == b"good", "the others go on"
    cluster.define(consumer("c", dead=DeadLetterRetention(bytes_max=10_000)))
    node.pass_s(30)
    assert len(cluster.ledger.letters) == 20
    assert not node.dispatcher.progress()[0].alarm


@pytest.mark.parametrize("batch", [None, BatchBounds("ndjson", 10, 1 << 20, 0)])
@pytest.mark.parametrize("breaker", [Breaker(), Breaker(failures=1)])
def test_at_the_bound_of_dead_letters_a_replay_makes_room(batch, breaker):
    """Replayed letters are attempted because they need no additional capacity."""
    cluster = Cluster(
        consumer("c", dead=DeadLetterRetention(bytes_max=200), batch=batch, breaker=breaker)
    )
    node = Node(cluster, answer=lambda *_: Answered(400))
    node.dispatcher.lead()
    cluster.accept(*[b"x" * 50] * 3)
    node.pass_s(5)
    assert node.dispatcher.progress()[0].alarm
    assert dict(cluster.ledger.letters).keys() == {1, 2}
    cluster.accept(b"new")
    order = Replay(cluster.ledger.consumer_id("c"), (1, 2))
    cluster.append(order)
    node.pass_s(5)
    again = dict(cluster.ledger.letters)
    assert {letter.state for letter in again.values()} == {"dead"}, "refused again, and kept"
    assert node.dispatcher.progress()[0].alarm
    node.answer = lambda *_: OK
    cluster.append(Replay(order.consumer, tuple(again)))
    node.pass_s(5)
    assert not node.dispatcher.progress()[0].alarm
    assert not dict(cluster.ledger.letters)
    assert cluster.ledger.watermark(order.consumer) == 4


def test_what_waits_is_told_once_a_second_and_only_if_it_changed():
    """A failing consumer costs one log entry per second, and a healthy one none."""
    cluster = Cluster(consumer("bad"), consumer("good"))
    refused = Answered(500)
    answer = lambda name, _m, naming: refused if name == "bad" and naming.position % 3 == 0 else OK  # noqa: E731
    node = Node(cluster, answer=answer)
    node.dispatcher.lead()
    for _ in range(100):
        cluster.accept(*[b"x"] * 5)
        node.pass_s(0.1)
    told = proposed(cluster, Remember)
    assert {command.consumer for command in told} == {cluster.ledger.consumer_id("bad")}
    assert 8 <= len(told) <= 10.2 / REMEMBER_EVERY_S
    assert all(trial.position % 3 == 0 for command in told for trial in command.trials)
    node.answer = lambda *_: OK
    node.pass_s(400, step=0.5)
    assert proposed(cluster, Remember)[-1].trials == ()
    assert cluster.clock.getDelayedCalls() == []


def test_what_ended_after_it_was_told_is_told_no_more():
    """The retry state is limited in size, so settled messages would displace waiting ones."""
    retry = Retry(60_000_000, 1.0, 60_000_000, 10**12, jitter=0.0)
    cluster = Cluster(consumer("c", retry=retry))
    node = Node(cluster, answer=lambda *_: DOWN)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    node.pass_s(2)
    node.dispatcher.unlead()
    told = proposed(cluster, Remember)[-1]
    assert [trial.position for trial in told.trials] == [1, 2]
    cluster.append(Settle(told.consumer, ((1, 1),)))
    heir = Node(cluster, answer=lambda *_: DOWN)
    heir.dispatcher.lead()
    cluster.accept(b"three")
    heir.pass_s(2)
    assert [trial.position for trial in proposed(cluster, Remember)[-1].trials] == [2, 3]


def test_stopping_tells_the_next_leader_what_waits():
    """A restart must not reset backoff."""
    cluster = Cluster(consumer("c", retry=Retry(60_000_000, 1.0, 60_000_000, 10**12, jitter=0.0)))
    node = Node(cluster, answer=lambda *_: Answered(503))
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(0.5)
    cluster.accept(b"two")
    node.pass_s(0.2)
    node.dispatcher.stopService()
    node.pass_s(0.1)
    assert [trial.position for trial in proposed(cluster, Remember)[-1].trials] == [1, 2]
    heir = Node(cluster, answer=lambda *_: OK)
    heir.dispatcher.lead()
    heir.pass_s(58)
    assert heir.attempts == []
    heir.pass_s(3)
    assert [(n.position, n.attempt) for _, _, n in heir.attempts] == [(1, 2), (2, 2)]


def test_a_letter_whose_bytes_are_not_here_yet_waits_for_them():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda _c, message, _n: OK if message.body == b"ok" else BAD)
    node.dispatcher.lead()
    cluster.accept(b"bad", b"ok")
    node.pass_s(1)
    here = cluster.letter
    cluster.letter = lambda _: None
    node.answer = lambda *_: OK
    cluster.append(Replay(cluster.ledger.consumer_id("c"), (1,)))
    node.pass_s(5)
    assert len(node.attempts) == 2
    cluster.letter = here
    node.pass_s(2)
    _, message, naming = node.attempts[-1]
    assert (message.body, naming.position, naming.replay) == (b"bad", 1, True)
    node.pass_s(1)
    assert proposed(cluster, Conclude) == [Conclude(1, (1,))]
    assert dict(cluster.ledger.letters) == {}


def test_letters_are_attempted_as_soon_as_their_bytes_come():
    """Payloads are read from disk one by one; letters must not wait for the polling timer."""
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(*[b"bad"] * 40)
    node.pass_s(2)
    asked, read, here = [], set(), cluster.letter

    def letter(number):
        if number in read:
            return here(number)
        if number not in asked:
            asked.append(number)
        return None

    cluster.letter = letter
    node.answer = lambda *_: OK
    node.attempts.clear()
    cluster.append(Replay(cluster.ledger.consumer_id("c"), tuple(range(1, 41))))
    node.pass_s(0.2)
    assert (len(asked), node.attempts) == (40, [])
    for number in asked:
        read.add(number)
        node.dispatcher.letters_came()
        node.pass_s(0.02)
    assert {naming.position for _, _, naming in node.attempts} == set(range(1, 41))
    node.dispatcher.unlead()
    node.dispatcher.letters_came()
    assert cluster.clock.getDelayedCalls() == []


def test_a_replayed_letter_that_is_refused_again_is_dead_again():
    """Even if replayed elsewhere, it returns to its original consumer under a new number."""
    cluster = Cluster(consumer("c", routes=("/a",)), consumer("other", routes=("/b",)))
    node = Node(cluster, answer=lambda name, *_: BAD if name == "c" else Answered(410))
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.append(Replay(cluster.ledger.consumer_id("other"), (1,)))
    node.pass_s(1)
    assert [name for name, _, _ in node.attempts] == ["c", "other"]
    (letter,) = cluster.ledger.letters.values()
    first = cluster.ledger.consumer_id("c")
    assert (letter.number, letter.state, letter.status) == (2, "dead", 410)
    assert letter.consumer == first
    node.answer = lambda *_: OK
    cluster.append(Replay(first, (2,)))
    node.pass_s(1)
    assert dict(cluster.ledger.letters) == {}


def letter_to_each(retry=RETRY):
    """Return the cluster, node and both consumer IDs, with a letter in flight to c."""
    cluster = Cluster(consumer("c", routes=("/a",), retry=retry), consumer("other", routes=("/b",)))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    node.answer = None
    ids = [cluster.ledger.consumer_id(name) for name in ("c", "other")]
    cluster.append(Replay(ids[0], (1,)))
    node.pass_s(0.2)
    assert len(node.open) == 1
    return cluster, node, *ids


@pytest.mark.parametrize("said", [OK, BAD])
def test_a_letter_that_is_ordered_elsewhere_while_it_is_delivered_gets_there_too(said):
    """The latest replay wins, whatever the previous target responds."""
    cluster, node, _, other = letter_to_each()
    node.end(said)
    cluster.append(Replay(other, (1,)))
    node.pass_s(1)
    assert [name for name, _, _ in node.attempts] == ["c", "c", "other"]
    assert dict(cluster.ledger.letters).keys() == {1}
    node.end(OK)
    node.pass_s(1)
    assert dict(cluster.ledger.letters) == {}


@pytest.mark.parametrize("said", [OK, BAD])
def test_a_letter_that_is_ordered_elsewhere_and_back_is_not_forgotten(said):
    """The result proposed in between is ignored, and the pipeline never sees the letter leave."""
    cluster, node, first, other = letter_to_each()
    cluster.held = True
    node.end(said)
    node.pass_s(0.2)
    with cluster.one_turn():
        cluster.append(Replay(other, (1,)))
        cluster.commit()
        cluster.append(Replay(first, (1,)))
    node.answer = lambda *_: OK
    node.pass_s(LETTER_ENDS_S + 1)
    assert [name for name, _, _ in node.attempts] == ["c", "c", "c"]
    assert dict(cluster.ledger.letters) == {}


def test_a_letter_that_is_ordered_elsewhere_while_it_waits_is_attempted_there_alone():
    """This holds as soon as the ledger applies the replay, even between polls of the letters."""
    cluster, node, first, other = letter_to_each(retry=Retry(10_000, 1.0, 10_000, 10**12))
    with cluster.one_turn():
        cluster.append(Replay(other, (1,)))
        node.end(Answered(503))
    node.pass_s(0.05)
    assert [name for name, _, _ in node.attempts].count("c") == 2
    with cluster.one_turn():
        cluster.append(Replay(first, (1,)))
        node.end(Answered(503))
    node.pass_s(0.2)
    assert [name for name, _, _ in node.attempts].count("c") == 3


def test_a_consumer_goes_on_once_what_found_no_room_is_purged():
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.ledger.has_room_for_letters = lambda *_: False
    cluster.append(Replay(cluster.ledger.consumer_id("c"), (1,)))
    node.pass_s(1)
    assert dict(cluster.ledger.letters).keys() == {1}
    node.answer = lambda *_: OK
    cluster.append(Purge("operator", (1,)))
    cluster.accept(b"two")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"one", b"two"]


def test_what_an_operator_skips_is_attempted_no_more():
    cluster = Cluster(consumer("c", concurrency=1))
    node = Node(cluster, answer=lambda *_: Answered(500))
    node.dispatcher.lead()
    cluster.accept(*[b"%d" % n for n in range(1, 9)])
    node.pass_s(0.02)
    node.answer = lambda *_: OK
    cluster.append(Skip(cluster.ledger.consumer_id("c"), Position(6)))
    tried = len(node.attempts)
    node.pass_s(30)
    assert node.bodies("c")[tried:] == [b"7", b"8"]
    assert node.dispatcher.progress()[0].waiting == 0


@pytest.mark.parametrize("ended", ["before", "after"])
def test_what_an_operator_skips_is_not_reported(ended):
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"1", b"2", b"3")
    node.pass_s(0.02)
    skip = Skip(cluster.ledger.consumer_id("c"), Position(2))
    if ended == "after":
        cluster.append(skip)
    for _, answered, _ in node.open:
        answered.callback(OK)
    if ended == "before":
        cluster.append(skip)
    node.pass_s(1)
    assert cluster.settled("c") == [(3, 3)]


@pytest.mark.parametrize("order", ["none", "all", "path"])
@pytest.mark.parametrize("batch", [None, BatchBounds("ndjson", 4, linger_us=10_000_000)])
def test_i7_what_an_operator_skips_takes_no_more_memory(order, batch):
    cluster = Cluster(consumer("c", concurrency=2, order=order, batch=batch))
    node = Node(cluster, answer=lambda *_: DOWN)
    node.dispatcher.lead()
    cluster.accept(*[stored(b"%d" % n, b"/%d" % (n % 3)) for n in range(1, 201)])
    node.pass_s(20)
    plan = node.dispatcher._lanes[cluster.ledger.consumer_id("c")].plan
    backlog = plan.backlog

    def held():
        return len(backlog.fresh) + plan.waiting + plan.in_line + getattr(plan, "gathered", 0)

    assert held() > 1
    cluster.append(Skip(cluster.ledger.consumer_id("c"), Position(500)))
    node.pass_s(0.01)
    assert (held(), plan.in_flight) == (0, 0)
    assert backlog.lines is None or len(backlog.lines) == 0
    node.answer = lambda *_: OK
    cluster.accept(b"next")
    node.pass_s(90)
    assert node.bodies("c")[-1] == b"next"
    assert cluster.ledger.watermark(cluster.ledger.consumer_id("c")) == 201


def test_a_skip_makes_room_for_what_found_none():
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(bytes_max=1)))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    assert node.dispatcher.progress()[0].alarm
    cluster.append(Skip(cluster.ledger.consumer_id("c"), Position(1)))
    node.answer = lambda *_: OK
    cluster.accept(b"two")
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two"]
    assert not node.dispatcher.progress()[0].alarm


def test_a_consumer_that_is_dismissed_is_attempted_no_more():
    cluster = Cluster(consumer("c"), consumer("d"))
    node = Node(cluster, answer=lambda name, *_: OK if name == "d" else DOWN)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(1)
    cluster.append(Dismiss(cluster.ledger.consumer_id("c"), "drop"))
    tried = len(node.bodies("c"))
    cluster.accept(b"two")
    node.pass_s(30)
    assert len(node.bodies("c")) == tried
    assert node.bodies("d") == [b"one", b"two"]
    assert [progress.name for progress in node.dispatcher.progress()] == ["d"]
    assert node.fatal == []


def test_dead_letters_are_given_up_at_their_age():
    cluster = Cluster(consumer("c", dead=DeadLetterRetention(for_us=3_600_000_000)))
    node = Node(cluster, answer=lambda _c, message, _n: BAD if message.body == b"bad" else OK)
    node.dispatcher.lead()
    cluster.accept(*[b"bad"] * (EXPIRE_MAX + 5))
    node.pass_s(3_500, step=5)
    cluster.accept(b"good")
    node.pass_s(1)
    assert len(cluster.ledger.letters) == EXPIRE_MAX + 5
    node.pass_s(180, step=1)
    assert len(cluster.ledger.letters) == 0
    assert cluster.ledger.letter_tally(cluster.ledger.consumer_id("c")).expired == EXPIRE_MAX + 5


def test_keys_of_damaged_messages_wait_until_they_are_mended():
    """The key is unknown until the entry is repaired, so later messages must wait."""
    cluster = Cluster(consumer("c", order="path"))
    here, asked, is_damaged = cluster.messages, [], True

    def messages(index):
        if is_damaged:
            raise DamagedEntryError("a bad checksum", index=index, place=f"entry {index}")
        return here(index)

    cluster.messages, cluster.damaged = messages, asked.append
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    node.pass_s(LEASE_S + 1)
    assert node.attempts == []
    assert 5 <= len(asked) <= 12
    is_damaged = False
    node.pass_s(1)
    assert node.bodies("c") == [b"one", b"two"]


def test_another_order_is_followed():
    """The new order takes effect one lease period later."""
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    node.pass_s(0.02)
    cluster.define(consumer("c", order="all"))
    node.pass_s(LEASE_S - 0.1)
    assert len(node.attempts) == 2
    node.open.clear()
    node.pass_s(0.2)
    assert node.bodies("c") == [b"one", b"two", b"one"]
    assert node.dispatcher.progress()[0].in_flight == 1


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"order": "all"}),
        ({"batch": BATCH}, {}),
        ({}, {"batch": BATCH}),
        ({"order": "path"}, {}),
    ],
)
def test_what_is_delivered_while_a_definition_changes_is_not_sent_again(before, after):
    """The old definition's attempt completes before the new one starts any."""
    cluster = Cluster(consumer("c", **before))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two")
    node.pass_s(LEASE_S + 0.1)
    cluster.define(consumer("c", **after))
    node.end()
    node.answer = lambda *_: OK
    cluster.accept(b"three")
    node.pass_s(2 * LEASE_S)
    assert sorted(node.bodies("c")) == [b"one", b"three", b"two"]
    assert cluster.ledger.consumers[1].backlog == 0


def test_another_order_forgets_no_failure():
    """The new pipeline inherits the retry state, although it is not in the log yet."""
    tried = {"retry": Retry(10_000, 1.0, 10_000, 10**12, attempts=20), "breaker": Breaker(50, 2.0)}
    cluster = Cluster(consumer("c", **tried))
    node = Node(cluster, answer=lambda *_: Answered(500))
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(0.1)
    cluster.define(consumer("c", order="all", **tried))
    node.pass_s(LEASE_S + 5)
    # A new pipeline has no evidence of the consumer's health, so its first failure is uncounted.
    assert [naming.attempt for _, _, naming in node.attempts] == list(range(1, 22))
    assert [letter.attempts for letter in cluster.ledger.letters.values()] == [21]


def test_an_order_that_is_none_is_reported_and_nothing_is_attempted():
    """An order that this version cannot parse must not mean unordered."""
    cluster = Cluster(consumer("c", order="by weight"), consumer("d"))
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    cluster.accept(b"one")
    node.pass_s(3)
    assert (node.bodies("c"), node.bodies("d")) == ([], [b"one"])
    assert "'by weight' is no order" in node.dispatcher.progress()[0].last_problem
    cluster.define(consumer("c"), consumer("d"))
    node.pass_s(3)
    assert node.bodies("c") == [b"one"]


def test_what_died_just_before_another_order_holds_its_key_in_it():
    """The old pipeline proposes its dead letters as it stops; they apply after the new one starts."""
    cluster = Cluster(consumer("c", order="all"))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(stored(b"1", b"/a"), stored(b"2", b"/a"), stored(b"3", b"/b"))
    node.pass_s(LEASE_S + 0.1)
    cluster.held = True
    node.end(BAD)
    assert Bury not in map(type, cluster.pending)
    cluster.define(consumer("c", order="path", on_dead="hold"))
    node.pass_s(3 * LEASE_S)
    assert Bury in map(type, cluster.pending)
    assert node.dispatcher.progress()[0].held == "cannot tell yet what its letters hold"
    cluster.commit()
    node.pass_s(2 * LEASE_S)
    assert node.bodies("c") == [b"1", b"3"]


def test_letters_from_before_hold_their_keys_once_a_definition_says_hold():
    cluster = Cluster(consumer("c", order="path"))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(stored(b"1", b"/a"))
    node.pass_s(LEASE_S + 1)
    node.answer = lambda *_: OK
    cluster.define(consumer("c", order="path", on_dead="hold"))
    cluster.accept(stored(b"2", b"/a"), stored(b"3", b"/b"))
    node.pass_s(LEASE_S + 1)
    assert node.bodies("c") == [b"1", b"3"]
    cluster.append(Purge("operator", (1,)))
    node.pass_s(1)
    assert node.bodies("c") == [b"1", b"3", b"2"]


def test_without_an_order_nothing_begins_to_hold_and_attempts_go_on():
    cluster = Cluster(consumer("c"))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"1")
    node.pass_s(0.1)
    cluster.define(consumer("c", on_dead="hold"))
    node.pass_s(0.1)
    node.end()
    node.pass_s(LEASE_S + 1)
    assert node.bodies("c") == [b"1"]
    assert cluster.settled("c") == [(1, 1)]


def test_more_dead_letters_than_can_be_read_hold_an_ordered_consumer():
    """A leader that does not know which keys are blocked attempts nothing."""
    cluster = Cluster(consumer("c", order="path", on_dead="hold"))
    first = Node(cluster, answer=lambda *_: BAD)
    first.dispatcher.lead()
    cluster.accept(*[stored(b"%d" % n, b"/%d" % n) for n in range(HOLDING_MAX + 1)])
    first.pass_s(5)
    assert len(cluster.ledger.letters) == HOLDING_MAX + 1
    first.dispatcher.unlead()
    second = Node(cluster, answer=lambda *_: OK)
    second.dispatcher.lead()
    cluster.accept(stored(b"next", b"/next"))
    second.pass_s(5)
    assert second.attempts == []
    assert second.dispatcher.progress()[0].held == "cannot tell yet what its letters hold"
    cluster.append(Purge("operator", (1,)))
    second.pass_s(5)
    assert second.bodies("c") == [b"next"]


def test_letters_whose_keys_are_unknown_are_asked_for_now_and_then():
    """Doing so on every run would scan up to a thousand letters while others wait."""
    cluster = Cluster(consumer("c", order="path", on_dead="hold"))
    first = Node(cluster, answer=lambda *_: BAD)
    first.dispatcher.lead()
    cluster.accept(stored(b"bad", b"/a"))
    first.pass_s(LEASE_S + 1)
    first.dispatcher.unlead()
    asked = []
    cluster.letter = asked.append  # no payload is available yet
    second = Node(cluster)
    second.dispatcher.lead()
    for _ in range(50):
        cluster.accept(stored(b"next", b"/b"))
        second.pass_s(0.1)
    assert 1 <= len(asked) <= 5 / LEASE_S


class Worked(Clock):
    """A clock that simulates work: each reading costs 20 µs. Records each call's duration."""

    cost_s = 0.0

    def __init__(self, look_s=0.00002):
        super().__init__()
        self.look_s = look_s
        self.took_s = []

    def seconds(self):
        self.rightNow += self.cost_s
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
def test_producers_that_wait_come_first(wait, others, least, most, slice_s):
    """While producers wait, delivery gets its share of the reactor plus any idle time.

    `others` is the reactor's other work between two slices, in seconds.
    """
    cluster = Cluster(consumer("c", concurrency=1_000))
    clock = cluster.clock = Worked()
    node = Node(
        cluster,
        producers_wait=lambda: wait,
        answer=lambda *_: OK,
        worked_s=lambda: len(clock.took_s) * others,
    )
    node.dispatcher.lead()
    cluster.accept(*[b"x"] * 20_000)
    clock.pump([0.0005] * 400)
    assert least < sum(clock.took_s) / clock.rightNow <= most
    assert max(clock.took_s) <= slice_s


def test_each_consumer_has_its_turn_and_then_who_keeps_up():
    cluster = Cluster(
        consumer("behind", concurrency=10_000), consumer("keeps-up", concurrency=10_000, routes=("/b",))
    )  # fmt: skip
    clock = cluster.clock = Worked()
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()

    def accept():
        with cluster.one_turn():
            cluster.accept(*[b"x"] * 4_000, route=2)
            cluster.accept(*[b"x"] * 4_000)

    clock.callLater(0, accept)
    clock.advance(0.0005)
    # The first slices, before any pipeline has attempted all that it loaded.
    names = [name for name, _, _ in node.attempts[:200]]
    assert sum(clock.took_s) / len(node.attempts) * 200 > 2 * SLICE_S
    assert 2 <= names.count("behind") < 20


def test_slices_that_are_too_short_for_all_pass_none_over():
    """Each slice has time for only one or two consumers."""
    keep_up = [consumer(name, concurrency=1_000, routes=("/b",)) for name in ("a", "b", "c")]
    cluster = Cluster(*keep_up, consumer("behind", concurrency=1_000))
    clock = cluster.clock = Worked(look_s=SLICE_S / 3)
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()

    def accept():
        with cluster.one_turn():
            cluster.accept(*[b"x"] * 500)
            cluster.accept(*[b"x"] * 500, route=2)

    clock.callLater(0, accept)
    clock.advance(0.0005)
    names = [name for name, _, _ in node.attempts[:40]]
    assert all(names.count(name) >= 5 for name in ("a", "b", "c", "behind")), names


@given(data=st.data())
def test_i3_whatever_consumers_answer_everything_is_settled_in_the_end(data):
    answers = st.sampled_from([OK, OK, DOWN, Answered(500), Answered(422, 3.0)])
    cluster = Cluster(consumer("c", concurrency=3), consumer("b", routes=("/b",)))
    random_answer = lambda *_: data.draw(answers)  # noqa: E731
    node = Node(cluster, answer=random_answer)
    node.dispatcher.lead()
    for _ in range(data.draw(st.integers(1, 5))):
        cluster.accept(*[b"x"] * data.draw(st.integers(1, 10)), route=data.draw(st.integers(1, 2)))
        node.pass_s(data.draw(st.sampled_from([0.01, 0.2])))
        if data.draw(st.booleans()):
            node.dispatcher.unlead()
            cluster.pending.clear()  # the new leader's log never had them
            node = Node(cluster, answer=random_answer)
            node.dispatcher.lead()
    node.answer = lambda *_: OK
    node.pass_s(700, step=0.5)
    assert cluster.ledger.lowest_watermark == cluster.ledger.tip
    assert node.fatal == []


def test_an_operator_is_told_once_that_a_consumer_is_held_and_once_that_it_is_back(logged):
    cluster = Cluster(consumer("c", answers=Answers()))
    node = Node(cluster, answer=lambda *_: Answered(404))
    node.dispatcher.lead()
    cluster.accept(*[b"%d" % n for n in range(12)])
    node.pass_s(95)
    (progress,) = node.dispatcher.progress()
    assert progress.troubles["held"].startswith(
        "held for 95 s: answered 404, and nothing was delivered"
    )
    assert "the next try is in" in progress.troubles["held"]
    node.answer = lambda *_: OK
    node.pass_s(70)
    assert node.dispatcher.progress()[0].troubles == {}
    words = [line for line in logged() if "consumer c" in line]
    assert len(words) == 2, words
    assert re.search(r"held for [23] s: answered 404", words[0])
    assert "is back, after" in words[1]


def test_a_flood_of_dead_letters_is_one_line_when_it_begins_and_one_when_it_ends(logged):
    cluster = Cluster(consumer("c"))
    node = Node(cluster, answer=lambda *_: BAD)
    node.dispatcher.lead()
    cluster.accept(*[b"%d" % n for n in range(50)])
    node.pass_s(5)
    told = node.dispatcher.progress()[0].troubles["refuses"]
    assert told.startswith("50 messages became dead letters in 5 s: answered 4")
    node.pass_s(70)
    words = [line for line in logged() if "consumer c" in line]
    assert len(words) == 2, words
    assert "messages became dead letters" in words[0]
    assert "refuses few messages again" in words[1]


def test_who_waits_hears_a_404_at_once_and_it_is_tried_no_more():
    """The producer acts on the response, so the message must not be resent."""
    cluster = Cluster(consumer("c", answers=Answers()))
    node = Node(cluster, answer=lambda *_: Answered(404, whole=((), b"no such shop")))
    node.dispatcher.lead()
    number = cluster.ledger.consumer_id("c")
    told = []
    node.dispatcher.awaited.ask(number, Position(1), "a", told.append, 0.0, 60.0, None)
    cluster.accept(b"order")
    node.pass_s(0.1)
    assert [(each.state, each.status, each.body) for each in told] == [
        ("dead", 404, b"no such shop")
    ]
    node.pass_s(600)
    assert len(node.attempts) == 1


def test_a_message_costs_what_its_own_consumers_cost():
    others = [consumer(f"other-{number}", routes=("/b",)) for number in range(5)]
    cluster = Cluster(consumer("own", routes=("/a",)), *others)
    node = Node(cluster, answer=lambda *_: OK)
    node.dispatcher.lead()
    node.pass_s(5)
    looked, pending = [], cluster.ledger.pending
    cluster.ledger.pending = lambda who, *rest: looked.append(who) or pending(who, *rest)
    for _ in range(10):
        cluster.accept(b"x")
        node.pass_s(0.5)
    own = cluster.ledger.consumer_id("own")
    assert set(looked) == {own}
    assert len(node.bodies("own")) == 10
    watermarks = {each.watermark for each in cluster.ledger.consumers.values()}
    assert watermarks == {cluster.ledger.tip}
    looked.clear()
    cluster.accept(b"y", route=2)
    node.pass_s(0.5)
    assert own not in looked
    assert all(node.bodies(each.name) == [b"y"] for each in others)


@pytest.mark.parametrize("more", [{}, {"batch": BatchBounds("ndjson")}])
def test_attempts_and_deliveries_are_timed(more):
    cluster = Cluster(consumer("c", **more))
    node = Node(cluster)
    node.dispatcher.lead()
    cluster.accept(b"one", b"two", b"three")
    node.pass_s(0.5)
    node.end()
    (lane,) = node.dispatcher.lanes()
    assert sum(lane.times.delays.counts) == 3
    assert sum(lane.times.attempts.counts) == (1 if more else 3)
    assert lane.times.attempts.seconds > 0.3
