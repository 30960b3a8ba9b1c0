"""Deliveries that workers make: from the engine's decision to the answer that it hears."""

from __future__ import annotations

import msgspec
import pytest
from twisted.internet.defer import Deferred
from twisted.logger import capturedLogs

from crowd.delivery.planning.outcome import Answered, Failed
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import Naming
from crowd.model.definition import BatchBounds
from crowd.workers import carrier
from crowd.workers.attempts import attempts_made
from crowd.workers.carriage import CARRIED_BYTES_MAX, LOST
from crowd.workers.carrier import REST_S
from tests.unit.delivery.rig import consumer, stored
from tests.unit.workers.in_memory import Node
from tests.unit.workers.pair import settle

OK = Answered(200)
NAMING = Naming("0123abcd-0000000000000007", 7, 2, True)


def said(answer):
    """Return what a consumer said, without how long that took."""
    return msgspec.structs.replace(answer, took_s=None) if type(answer) is Answered else answer


class Courier:
    """Makes no attempt; notes what it is to make, and answers when it is told."""

    def __init__(self, definition, may_send=lambda: True):
        self.definition, self.may_send = definition, may_send
        self.attempts, self.ended = [], ""

    def attempt(self, message, naming):
        answered = Deferred()
        self.attempts.append((message.body, naming, answered))
        return answered

    def attempt_batch(self, items):
        raise AssertionError("no worker has batches")

    def answer(self, *answers):
        due, self.attempts = self.attempts[: len(answers)], self.attempts[len(answers) :]
        for (_, _, answered), answer in zip(due, answers, strict=True):
            answered.callback(answer)

    def close(self):
        self.ended = "closed"

    def abort(self):
        self.ended = "aborted"


class Stage(Node):
    """A node with workers that delivers to one consumer."""

    def __init__(self, monkeypatch, **more):
        self.theirs = []  # the workers' couriers, in the order in which they were made
        monkeypatch.setattr(carrier, "make_courier", self.make)
        super().__init__()
        self.until_s = 10.0
        self.own = Courier(consumer("crm", **{"concurrency": 32, **more}))
        self.courier = self.crew.courier(self.own.definition, self.own)
        self.answers = []

    def make(self, clock, definition, may_send, spent):
        spent(0.0)
        assert clock is self.clock
        self.theirs.append(Courier(definition, may_send))
        return self.theirs[-1]

    def attempt(self, *bodies, settled=True):
        for body in bodies:
            self.courier.attempt_stored(stored(body), NAMING).addCallback(self.answers.append)
        if settled:
            settle(self.clock)


@pytest.fixture
def stage(monkeypatch):
    return Stage(monkeypatch)


@pytest.mark.parametrize(
    "answer",
    [
        OK,
        Answered(503, 2.5, b"\xffbusy"),
        Answered(302, None, b"", None, "http://elsewhere", is_done=True),
        Answered(400, takes_none=True),
        Answered(201, whole=(((b"X-Id", b"7"), (b"x-id", b"\xfc")), b"\x00body")),
        *(Failed(kind, "why \N{SNOWMAN}") for kind in FailureKind),
    ],
)
def test_an_answer_is_the_same_at_its_end(stage, answer):
    stage.attempt(b"one")
    (theirs,) = stage.theirs
    assert theirs.definition == stage.own.definition
    assert [each[:2] for each in theirs.attempts] == [(b"one", NAMING)]
    theirs.answer(answer)
    settle(stage.clock)
    assert list(map(said, stage.answers)) == [answer]
    assert not stage.own.attempts


@pytest.mark.parametrize("marks", [{"awaited": True}, {"repeatable": False}])
def test_awaited_and_unrepeatable_requests_are_sent_by_the_node_itself(stage, marks):
    stage.courier.attempt_stored(stored(b"one"), Naming(NAMING.id, 7, 1, **marks))
    settle(stage.clock)
    assert (len(stage.own.attempts), stage.theirs) == (1, [])


def test_each_attempt_has_its_own_answer(stage):
    stage.attempt(*(b"%d" % number for number in range(5)))
    refused = Answered(422)
    stage.theirs[0].answer(OK, refused, OK, Failed(FailureKind.TIMEOUT, "late"), OK)
    settle(stage.clock)
    assert sorted(str(said(each)) for each in stage.answers) == sorted(
        map(str, [OK, refused, OK, Failed(FailureKind.TIMEOUT, "late"), OK])
    )


def test_consumers_are_spread_over_the_workers(stage):
    others = [
        stage.crew.courier(consumer(name, concurrency=8), stage.own) for name in ("a", "b", "c")
    ]
    stage.attempt(b"x")
    for other in others:
        other.attempt_stored(stored(b"x"), NAMING)
    settle(stage.clock)
    counts = [process.station._carrier._couriers for process in stage.processes]
    assert [*map(len, counts)] == [2, 2]


def test_when_its_worker_ends_an_attempt_may_have_arrived_and_another_worker_goes_on(stage):
    stage.attempt(b"one", b"two")
    stage.processes[0].end("signal 9")
    settle(stage.clock)
    assert stage.answers == [LOST, LOST]
    stage.attempt(b"one")
    assert len(stage.theirs) == 2
    stage.theirs[1].answer(OK)
    settle(stage.clock)
    assert list(map(said, stage.answers[2:])) == [OK]


def test_what_had_not_left_when_its_worker_ended_is_told_too(stage):
    stage.attempt(b"one", settled=False)
    stage.processes[0].ours.end(Exception("gone"))
    assert stage.answers == [LOST]
    settle(stage.clock)


def test_while_no_worker_serves_the_node_delivers_by_itself(stage):
    for process in list(stage.processes):
        process.end("signal 9")
    settle(stage.clock)
    stage.attempt(b"one")
    assert [body for body, *_ in stage.own.attempts] == [b"one"]
    stage.own.answer(OK)
    assert stage.answers == [OK]
    stage.pass_s(1.0)
    stage.attempt(b"two")
    assert not stage.own.attempts
    assert [body for body, *_ in stage.theirs[-1].attempts] == [b"two"]


def test_of_many_at_once_the_last_few_are_the_node_s_own(stage):
    """Where the way by a worker takes long, it is not the bound."""
    stage.attempt(*(b"%d" % number for number in range(32)))
    (theirs,) = stage.theirs
    assert (len(theirs.attempts), len(stage.own.attempts)) == (24, 8)
    assert (theirs.at_once_max, stage.own.at_once_max) == (24, 8), "slow bodies included"
    theirs.answer(*[OK] * 10)
    settle(stage.clock)
    stage.attempt(*(b"%d" % number for number in range(10)))
    assert (len(theirs.attempts), len(stage.own.attempts)) == (24, 8)


def test_an_answer_says_how_long_it_took_at_its_consumer(stage):
    """The way by a worker says nothing of the consumer, which is given less while it is slow."""
    stage.attempt(b"one")
    stage.pass_s(0.5)
    stage.theirs[0].answer(OK)
    stage.processes[0].ours.reading = False
    stage.pass_s(3.0)
    stage.processes[0].ours.resumeProducing()
    stage.pass_s(0.1)
    (answer,) = stage.answers
    assert answer.took_s == pytest.approx(0.5, abs=0.05)


def test_large_messages_and_batches_and_queues_are_the_node_s_own(stage):
    stage.attempt(b"x" * CARRIED_BYTES_MAX)
    assert len(stage.own.attempts) == 1
    many = {"concurrency": 32}
    queue = consumer("topic", url="kafka://127.0.0.1/leads", **many)
    batches = consumer("lake", batch=BatchBounds("ndjson"), **many)
    for each in (queue, batches, consumer("crm", order="all", **many), consumer("crm")):
        assert stage.crew.courier(each, stage.own) is stage.own


def test_a_stored_message_that_is_none_is_undeliverable_at_both_places(stage):
    for _ in range(2):
        stage.courier.attempt_stored(b"\x00", NAMING).addCallback(stage.answers.append)
        settle(stage.clock)
        assert stage.answers.pop().kind is FailureKind.UNDELIVERABLE
        for process in stage.processes:
            process.end("signal 9")
        settle(stage.clock)


# --- Who leads (I4) -------------------------------------------------------------------------------


def test_nothing_is_sent_later_than_the_node_surely_leads(stage):
    stage.until_s = stage.clock.seconds() + 0.5
    stage.attempt(b"one")
    (theirs,) = stage.theirs
    assert theirs.may_send()
    stage.clock.advance(0.51)  # the engine's process stands still, and says nothing
    assert not theirs.may_send()


def test_while_a_node_leads_its_workers_hear_so(stage):
    stage.until_s = stage.clock.seconds() + 0.5
    stage.attempt(b"one")
    for _ in range(20):
        stage.pass_s(0.1)
        stage.until_s = stage.clock.seconds() + 0.5
    assert stage.theirs[0].may_send()


def test_workers_hear_at_once_that_a_node_leads_no_more(stage):
    stage.attempt(b"one")
    assert stage.theirs[0].may_send()
    stage.until_s = 0.0
    stage.crew.leading(False)
    settle(stage.clock)
    assert not stage.theirs[0].may_send()


# --- Ends -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["close", "abort"])
def test_a_courier_that_ends_ends_at_both_places(stage, how):
    stage.attempt(b"one", settled=False)
    getattr(stage.courier, how)()
    settle(stage.clock)
    (theirs,) = stage.theirs
    assert len(theirs.attempts) == 1, "what was begun is made"
    assert {theirs.ended, stage.own.ended} == {"closed" if how == "close" else "aborted"}


@pytest.mark.parametrize("closed_first", [True, False])
def test_a_courier_that_was_closed_can_still_end_its_attempts_at_once(stage, closed_first):
    """A consumer's definition changed twice: what hangs at its first address is to go to the last one."""
    stage.attempt(b"one")
    if closed_first:
        stage.courier.close()
        settle(stage.clock)
    stage.courier.abort()
    settle(stage.clock)
    assert stage.theirs[0].ended == "aborted"


def test_of_a_courier_that_was_closed_a_worker_keeps_nothing_once_its_attempts_have_ended(stage):
    stage.attempt(b"one", b"two")
    stage.courier.close()
    settle(stage.clock)
    stage.theirs[0].answer(OK)
    settle(stage.clock)
    kept = stage.processes[0].station._carrier._couriers
    assert len(kept) == 1
    stage.theirs[0].answer(OK)
    settle(stage.clock)
    assert not kept
    stage.courier.abort()
    settle(stage.clock)
    assert stage.theirs[0].ended == "closed"
    assert not stage.processes[0].over


def test_a_worker_that_leaves_has_no_further_attempts_and_ends_those_under_way(stage):
    stage.attempt(b"one")
    stage.processes[0].station.drain()
    settle(stage.clock)
    stage.attempt(b"two")
    assert len(stage.theirs) == 2
    stage.pass_s(REST_S / 2)
    assert not stage.processes[0].over
    stage.theirs[0].answer(OK)
    stage.pass_s(0.2)
    assert list(map(said, stage.answers)) == [OK]
    assert stage.processes[0].over


def test_what_was_on_its_way_to_a_worker_that_leaves_is_waited_for_too(stage):
    stage.attempt(b"one")
    stage.theirs[0].answer(OK)
    settle(stage.clock)
    stage.attempt(b"two", settled=False)
    stage.processes[0].station.drain()  # with nothing under way there
    settle(stage.clock)
    stage.pass_s(REST_S / 2)
    assert not stage.processes[0].over
    stage.theirs[0].answer(OK)
    stage.pass_s(0.2)
    assert list(map(said, stage.answers)) == [OK, OK]
    assert stage.processes[0].over


def test_a_worker_that_leaves_waits_for_no_slow_consumer(stage):
    stage.attempt(b"one")
    stage.processes[0].station.drain()
    stage.pass_s(REST_S + 0.1)
    assert stage.processes[0].over
    assert stage.answers == [LOST]


def test_a_node_that_stops_makes_its_last_attempts_itself(stage):
    stage.attempt(b"one")
    stage.crew.stopService()
    settle(stage.clock)
    stage.attempt(b"two")
    assert [body for body, *_ in stage.own.attempts] == [b"two"]


def test_an_answer_that_nobody_asked_for_ends_the_worker(stage):
    stage.attempt(b"one")
    with capturedLogs() as events:
        stage.processes[0].station.link.write([attempts_made({OK: [(99, 0.1)]})])
        settle(stage.clock)
    said = [event["log_format"].format(**event) for event in events]
    assert "the link is closed: an answer to attempt 99, which is not under way" in said
    assert stage.answers == [LOST]
