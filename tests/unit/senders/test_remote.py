"""The node's side and the child's side of sender processes together, around a fake HTTP sender."""

from __future__ import annotations

import math
import random

import msgspec
import pytest
from msgspec.structs import astuple, replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, formatEvent

from crowd.delivery.scheduling.outcome import (
    AttemptFailure,
    ConsumerResponse,
    Outcome,
    describe_result,
    has_one_response_for_whole_batch,
    outcome_of,
)
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.disclosure import ErrorText, own_text
from crowd.model.errors import MalformedFrameError, MessageProcessingError
from crowd.model.instance_status import InstanceStatus
from crowd.model.message import Message
from crowd.model.message_view import MessageView, MessageWithParseCache
from crowd.senders import wire
from crowd.senders.remote import (
    SenderDependencies,
    SenderProcess,
    open_remote_sender,
    sender_metrics,
)
from crowd.sockets.frames import FRAME_BYTES_MAX, encode_frame
from tests.unit.delivery.test_http_sender import definition
from tests.unit.senders.in_memory import InMemoryProcess

MESSAGE = Message(b"POST", b"/a?b", ((b"X-b", b"\xff"), (b"x-B", b"")), b"\0", 7, b"::1", b"http")
METADATA = DeliveryMetadata("0123abcd-0000000000000009", 9, 2)
OK = ConsumerResponse(200)


class FakeHTTPSender:
    def __init__(self, consumer, holds_lease):
        self.definition, self.holds_lease = consumer, holds_lease
        self.attempts, self.state = [], "open"

    def attempt(self, message, metadata):
        if message.body == b"unencodable":
            raise MessageProcessingError("encode", ValueError("private"))
        self.attempts.append(((message, metadata), Deferred()))
        return self.attempts[-1][1]

    def attempt_batch(self, items):
        self.attempts.append((items, Deferred()))
        return self.attempts[-1][1]

    def instance_statuses(self):
        return [InstanceStatus("127.0.0.1:1", "down", 0, 3, own_text("refused"))]

    def close(self):
        self.state = "closed"

    def abort(self):
        self.state = "aborted"


class Node:
    def __init__(self, count=1):
        self.clock, self.children, self.http = Clock(), [], []
        self.is_leader, self.can_spawn = True, True
        deps = SenderDependencies(self.clock, self._spawn, self._lease_expires_s, lambda _: None)
        self.processes = [SenderProcess(number + 1, deps) for number in range(count)]
        for process in self.processes:
            process.start()
        self.wait(0.05)

    def _lease_expires_s(self):
        return self.clock.seconds() + 0.5 if self.is_leader else -math.inf

    def _spawn(self, number, link, on_exit):
        if not self.can_spawn:
            raise OSError("out of memory")
        self.children.append(InMemoryProcess(self.clock, self.clock, link, on_exit, self._create))
        return self.children[-1]

    def _create(self, consumer, holds_lease):
        self.http.append(FakeHTTPSender(consumer, holds_lease))
        return self.http[-1]

    def wait(self, seconds=0.01):
        self.clock.pump([0.01] * round(seconds / 0.01))

    def open(self, name="c"):
        consumer = replace(definition("http://127.0.0.1:1"), name=name)
        return open_remote_sender(self.processes, consumer)

    def start(self, deferred):
        """Let an attempt reach the child, and return the list that receives its result."""
        results = []
        deferred.addBoth(results.append)
        self.wait()
        return results

    def respond(self, result):
        self.http[-1].attempts[-1][1].callback(result)
        self.wait()


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize(
    "result",
    [
        OK,
        ConsumerResponse(302, 1.5, b"\xff", (((b"A", b"b"),), b"c"), "/next", True, token_error=own_text("x")),
        AttemptFailure(FailureKind.CONNECT, own_text("refused"), is_isolated=True),
        AttemptFailure(FailureKind.TOKEN, ErrorText("400: private", public="400")),
        AttemptFailure(FailureKind.UNDELIVERABLE, "private"),
    ],
)  # fmt: skip
def test_attempt_and_result_cross_the_link_unchanged(node, result):
    metadata = replace(METADATA, replay=True, repeatable=False, is_burst=True)
    results = node.start(node.open().attempt(MESSAGE, metadata))
    assert node.http[0].attempts[0][0] == (MESSAGE, metadata)
    node.respond(result)
    assert results == [result]
    assert describe_result(results[0]) == describe_result(result)
    assert "private" not in describe_result(results[0])


def test_message_is_sent_without_its_parse_cache(node):
    parsed = MessageWithParseCache(*astuple(MESSAGE), MessageView.from_message(MESSAGE))
    node.start(node.open().attempt(parsed, METADATA))
    assert node.http[0].attempts[0][0][0] == MESSAGE


def test_converted_message_may_exceed_a_peer_frame(node):
    message = replace(MESSAGE, body=bytes(FRAME_BYTES_MAX + 1))
    node.start(node.open().attempt(message, METADATA))
    assert len(node.http[0].attempts[0][0][0].body) == len(message.body)


@pytest.mark.parametrize("is_shared", [True, False])
def test_batch_keeps_whether_one_response_applies_to_all(node, is_shared):
    results = node.start(node.open().attempt_batch([(MESSAGE, METADATA)] * 3))
    refused = ConsumerResponse(400)
    node.respond([refused if is_shared else replace(refused) for _ in range(3)])
    assert results == [[refused] * 3]
    assert has_one_response_for_whole_batch(results[0]) is is_shared


def test_slow_body_is_reported_for_a_waiting_client(node):
    calls = []
    metadata = replace(METADATA, awaited=True, on_slow_body=lambda: calls.append(1))
    results = node.start(node.open().attempt(MESSAGE, metadata))
    node.http[0].attempts[0][0][1].on_slow_body()
    node.wait()
    assert (calls, results) == ([1], [])


def test_unencodable_message_fails_alone(node):
    with capturedLogs():
        results = node.start(node.open().attempt(replace(MESSAGE, body=b"unencodable"), METADATA))
    assert results[0].kind is FailureKind.UNDELIVERABLE
    assert not node.children[0].has_exited


def test_instance_statuses_reach_the_node(node):
    sender = node.open()
    node.start(sender.attempt(MESSAGE, METADATA))
    node.wait(1)
    assert sender.instance_statuses() == node.http[0].instance_statuses()


def test_lease_is_renewed_while_an_attempt_waits(node):
    node.start(node.open().attempt(MESSAGE, METADATA))
    for _ in range(300):
        node.wait()
        assert node.http[0].holds_lease()
    node.is_leader = False
    node.wait(0.11)
    assert not node.http[0].holds_lease()


def test_attempt_after_an_idle_period_has_a_lease(node):
    sender = node.open()
    node.start(sender.attempt(MESSAGE, METADATA))
    node.respond(OK)
    node.wait(2)
    assert not node.http[0].holds_lease()
    sender.attempt(MESSAGE, METADATA)
    node.clock.advance(0)
    assert node.http[0].holds_lease()


def test_lease_ends_without_notice_from_the_node(node):
    node.start(node.open().attempt(MESSAGE, METADATA))
    node.children[0].is_frozen = True
    node.wait(0.5)
    assert not node.http[0].holds_lease()


def test_attempts_of_an_earlier_term_are_aborted_before_a_new_lease(node):
    former = node.open()
    node.start(former.attempt(MESSAGE, METADATA))
    former.close()
    node.start(node.open().attempt(MESSAGE, METADATA))
    node.processes[0].on_leadership_changed(True)
    node.wait()
    assert [each.state for each in node.http] == ["aborted", "open"]


def test_close_lets_attempts_finish_and_then_frees_the_sender(node):
    sender = node.open()
    results = node.start(sender.attempt(MESSAGE, METADATA))
    sender.close()
    node.wait(2)
    assert node.http[0].state == "closed"
    node.respond(OK)
    node.wait(1)
    assert results == [OK]
    assert not node.processes[0].senders
    assert not node.children[0].service._senders


def test_abort_ends_attempts_at_once_with_an_unknown_outcome(node):
    """A leader that hands over proposes these results in the same call."""
    sender = node.open()
    results = node.start(sender.attempt(MESSAGE, METADATA))
    other = node.start(node.open("other").attempt(MESSAGE, METADATA))
    sender.abort()
    assert outcome_of(results[0]) is Outcome.UNKNOWN
    node.http[0].attempts[0][1].callback(OK)
    node.wait()
    assert (node.http[0].state, len(results), other) == ("aborted", 1, [])


def test_exit_gives_unknown_outcomes_and_later_attempts_wait_for_the_replacement(node):
    sender = node.open()
    lost = node.start(sender.attempt(MESSAGE, METADATA))
    with capturedLogs() as events:
        node.children[0].kill()
        node.wait(0.02)
    assert outcome_of(lost[0]) is Outcome.UNKNOWN
    assert "sender 1 exited (signal 9)" in formatEvent(events[0])
    assert sender_metrics(node.processes) == {"crowd_senders": 0, "crowd_sender_restarts_total": 1}
    waiting = node.start(sender.attempt(MESSAGE, METADATA))
    node.wait(0.2)
    assert node.http[1].holds_lease()
    node.respond(OK)
    assert waiting == [OK]


def test_attempt_of_a_stalled_process_ends_only_after_its_exit(node):
    """Until then the process could still write it after its ordered successor."""
    results = node.start(node.open().attempt(MESSAGE, METADATA))
    child = node.children[0]
    child.is_frozen = True
    with capturedLogs() as events:
        while not child.has_exited:
            assert node.clock.seconds() < 20
            node.wait()
        assert not results
        node.wait(0.05)
    assert formatEvent(events[0]) == "sender 1 is unresponsive; killing it"
    assert outcome_of(results[0]) is Outcome.UNKNOWN
    assert len(node.children) == 2


def test_idle_process_is_not_killed(node):
    node.wait(20)
    assert sender_metrics(node.processes) == {"crowd_senders": 1, "crowd_sender_restarts_total": 0}


@pytest.mark.parametrize("is_aborted", [True, False])
def test_attempt_that_no_process_received_is_known_not_to_be_sent(node, is_aborted):
    sender, node.can_spawn = node.open(), False
    with capturedLogs():
        node.children[0].kill()
        node.wait(0.02)
        results = node.start(sender.attempt(MESSAGE, METADATA))
        if is_aborted:
            sender.abort()
        node.wait(0.2)
    assert outcome_of(results[0]) is Outcome.RETRY
    assert is_aborted or "cannot start" in describe_result(results[0])


def test_stopped_process_is_not_restarted(node):
    node.processes[0].stop()
    node.wait(6)
    assert [child.has_exited for child in node.children] == [True]
    assert not node.clock.getDelayedCalls()


def test_consumers_are_spread_evenly_and_keep_their_process():
    node = Node(2)
    a, b, _, d = (node.open(name) for name in "abcd")
    assert [len(process.senders) for process in node.processes] == [2, 2]
    node.start(a.attempt(MESSAGE, METADATA))
    for sender in (a, b, d):
        sender.close()
    node.wait(1)
    node.open("a")  # although the second process is idle
    assert [len(process.senders) for process in node.processes] == [3, 0]


def test_damaged_frames_are_rejected_or_yield_typed_values():
    rng = random.Random(1)
    intact = msgspec.msgpack.encode([wire.Result(1, [wire.Responded(OK)]), wire.SlowBody(1)])
    values = []
    for _ in range(500):
        link = wire.Link(Clock(), wire.FromChild, values.extend, lambda: None)
        link.transport, link.connected = StringTransport(), True
        damaged = bytearray(intact)
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        try:
            link.dataReceived(encode_frame(bytes(damaged)))
        except (msgspec.DecodeError, MalformedFrameError, UnicodeDecodeError):
            pass
    assert 0 < len(values) < 1000
    assert all(isinstance(value, wire.FromChild) for value in values)
