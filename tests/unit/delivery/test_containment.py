"""An unexpected exception affects one message or one consumer, and never stops the node."""

from __future__ import annotations

import pytest
from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import capturedLogs

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.delivery.sender_factory import create_sender
from crowd.http.client.request import DeliveryMetadata
from crowd.model.command import (
    ApplyConfig,
    PauseOrResumeConsumer,
    RemoveConsumer,
    ReplayDeadLetters,
)
from crowd.model.definition import BatchLimits, RouteDefinition
from crowd.model.errors import MessageProcessingError, StorageFailedError
from crowd.model.message import Message
from crowd.node.alerts import consumer_alerts
from tests.unit.delivery.rig import OK, Cluster, FakeSender, Node, consumer, stored

ALONE_OR_BATCHED = pytest.mark.parametrize(
    "batch", [None, BatchLimits("ndjson", 8, 1 << 20, 1_000)], ids=["alone", "batched"]
)
NOT_IDEMPOTENT = (("idempotent", "false"),)


class FaultySender(FakeSender):
    """Sender that passes the bodies to the node's `fault`, which may raise or return a result."""

    def attempt(self, message, metadata):
        return self._fault([message.body]) or super().attempt(message, metadata)

    def attempt_batch(self, items):
        return self._fault([message.body for message, _ in items]) or super().attempt_batch(items)

    def _fault(self, bodies):
        return self.node.fault(bodies) if self.definition.name == "c" else None

    def close(self):
        if self.definition.name == "c":
            self.node.on_close()

    abort = close


class FaultyNode(Node):
    """A leader whose consumer "c" has a faulty sender. Consumer "other" is healthy."""

    def __init__(self, fault=lambda _: None, on_create=lambda: None, **settings):
        self.fault, self.on_create, self.on_close = fault, on_create, lambda: None
        super().__init__(
            Cluster(consumer("c", **settings), consumer("other")), respond=lambda *_: OK
        )
        self.id = self.cluster.ledger.consumer_id("c")
        self.dispatcher.start_delivering()

    def sender(self, definition):
        if definition.name == "c":
            self.on_create()
        return FaultySender(self, definition)

    @property
    def progress(self):
        return next(each for each in self.dispatcher.progress_of_consumers() if each.name == "c")

    @property
    def letters(self):
        return [(each.position, each.detail) for each in self.cluster.ledger.dead_letters.values()]

    def assert_only_c_is_held(self, other_bodies):
        progress = self.progress
        assert (progress.cause, list(progress.troubles)) == ("internal", ["held"])
        assert progress.breaker != "closed"
        assert "a bug in crowd" in progress.troubles["held"]
        (alert,) = consumer_alerts(progress, dead_letter_count=0, backlog_age_s=0.0)
        assert (alert.name, "internal error" in alert.title) == ("CrowdConsumerHeld", True)
        assert "private" not in repr(progress)
        assert (self.bodies("other"), self.letters, self.fatal) == (other_bodies, [], [])

    def assert_recovers(self, bodies):
        self.pass_s(80, 0.1)
        progress = self.progress
        assert (progress.breaker, progress.troubles, progress.backlog) == ("closed", {}, 0)
        assert (sorted(set(self.bodies("c"))), self.letters, self.fatal) == (bodies, [], [])
        assert self.dispatcher.memory.used_bytes == 0


def bug(*_):
    raise KeyError("private")


def fail_to_encode(bodies):
    if b"bad" in bodies:
        raise MessageProcessingError("encode", RecursionError("too deep"))


def in_a_callback(fault):
    def deferred_fault(bodies):
        try:
            return fault(bodies)
        except KeyError, MessageProcessingError:
            return fail()

    return deferred_fault


def invalid_result(_bodies):
    """Return a result that makes the pipeline's result handler raise."""
    deferred = Deferred()
    deferred.callback(None)
    return deferred


@ALONE_OR_BATCHED
@pytest.mark.parametrize("fault", [fail_to_encode, in_a_callback(fail_to_encode)])
def test_only_the_unencodable_message_becomes_a_dead_letter(fault, batch):
    node = FaultyNode(fault, batch=batch)
    with capturedLogs() as events:
        node.cluster.accept(b"1", b"2", b"bad", b"4", b"5", b"bad", b"7")
        node.pass_s(1)
    detail = "undeliverable: cannot encode the message: RecursionError: too deep"
    assert sorted(node.letters) == [(3, detail), (6, detail)]
    assert sorted(node.bodies("c")) == [b"1", b"2", b"4", b"5", b"7"]
    assert (node.progress.breaker, node.progress.backlog, node.fatal) == ("closed", 0, [])
    assert sum("log_failure" in event for event in events) == 1


def test_replayed_dead_letter_that_cannot_be_encoded_stays_a_dead_letter():
    node = FaultyNode(fail_to_encode)
    node.cluster.accept(b"bad")
    node.pass_s(1)
    node.cluster.append(ReplayDeadLetters(node.id, (1,)))
    node.pass_s(1)
    (letter,) = node.cluster.ledger.dead_letters.values()
    assert (letter.number, letter.state, letter.reason) == (2, "dead", "undeliverable")


@pytest.mark.parametrize(
    "destination",
    [
        'url = "http://127.0.0.1:1"\ngzip = true',
        'url = "http://127.0.0.1:1"\nbatch.form = "json"',
        'url = "kafka://127.0.0.1:1"\nkafka.topic = "t"',
        'url = "amqp://127.0.0.1:1"\namqp.queue = "q"',
        'url = "sqs://eu-central-1/123456789012/q"\nauth = { user = "a", password = "env:A" }',
        'url = "postgresql://127.0.0.1:1/d"\npostgresql.table = "t"',
    ],
)
def test_every_sender_blames_an_encoding_error_on_the_message(destination):
    (definition,) = from_text(f'[[consumer]]\nname = "c"\n{destination}', "file").consumers
    sender = create_sender(
        MemoryReactorClock(), decode_consumer(definition), lambda: True, lambda _: None
    )
    item = Message(None, b"/", (), None, 1, b"", b"http"), DeliveryMetadata("id", 1, 1)
    failures = []
    call = (sender.attempt_batch, [item]) if definition.batch else (sender.attempt, *item)
    maybeDeferred(*call).addErrback(failures.append)  # `MessageSender` may raise or fail
    with pytest.raises(MessageProcessingError, match="cannot encode"):
        failures[0].raiseException()


def test_message_whose_ordering_key_raises_is_not_sent_out_of_order():
    node = FaultyNode()
    routes = (RouteDefinition("/<unknown:id>", ("POST",), "refuse", None),)  # cannot be compiled
    node.cluster.append(ApplyConfig("a", bytes(32), routes, (consumer("c", order="path:id"),)))
    node.cluster.accept(stored(b"1", b"/7"), route=node.cluster.ledger.route_id(routes[0].path))
    node.pass_s(3)
    detail = "undeliverable: cannot read the ordering key of the message: KeyError: 'unknown'"
    assert (node.letters, node.bodies("c"), node.fatal) == ([(1, detail)], [], [])


@ALONE_OR_BATCHED
@pytest.mark.parametrize("fault", [bug, in_a_callback(bug), invalid_result])
def test_exception_opens_the_breaker_and_loses_nothing(fault, batch):
    node = FaultyNode(fault, batch=batch)
    node.cluster.accept(b"1", b"2")
    node.pass_s(0.1)
    node.assert_only_c_is_held([b"1", b"2"])
    node.cluster.accept(b"3")
    for _ in range(40):  # the alert does not flap
        node.pass_s(1, 0.1)
        node.assert_only_c_is_held([b"1", b"2", b"3"])
    node.fault = lambda _: None
    node.assert_recovers([b"1", b"2", b"3"])


def test_one_message_that_breaks_the_sender_does_not_stop_the_others():
    node = FaultyNode(lambda bodies: bug() if b"bad" in bodies else None)
    node.cluster.accept(b"bad", *[b"%d" % number for number in range(500)])
    node.pass_s(10)
    assert (len(node.bodies("c")), node.progress.backlog) == (500, 1)


def test_sender_that_cannot_be_created_is_retried():
    node = FaultyNode(on_create=bug)
    node.cluster.accept(b"1")
    node.pass_s(5)
    node.assert_only_c_is_held([b"1"])
    node.on_create = lambda: None
    node.assert_recovers([b"1"])


def test_sender_that_cannot_be_closed_survives_a_change_of_settings_and_of_leader():
    node = FaultyNode()
    node.on_close = bug
    node.cluster.define(consumer("c", concurrency=1), consumer("other"))
    node.cluster.accept(b"1")
    node.pass_s(1)
    assert (node.bodies("c"), node.dispatcher.failures) == ([b"1"], {})
    node.dispatcher.stop_delivering()
    assert (node.dispatcher.pipelines(), node.fatal) == ((), [])


def test_attempt_that_never_ends_is_repeated():
    node = FaultyNode(lambda _: Deferred())
    node.dispatcher.start_watchdog()
    node.cluster.accept(b"1")
    node.fault = lambda _: None
    node.pass_s(361, 0.5)
    node.assert_only_c_is_held([b"1"])
    node.assert_recovers([b"1"])


def test_consumer_that_is_not_idempotent_restarts_only_on_request():
    sent = []
    node = FaultyNode(
        lambda bodies: sent.extend(bodies) or invalid_result(bodies), options=NOT_IDEMPOTENT
    )
    node.cluster.accept(b"1")
    node.pass_s(200, 0.5)
    node.assert_only_c_is_held([b"1"])
    assert sent == [b"1"]
    assert "pause and resume c" in node.progress.do
    node.fault = lambda _: None
    node.cluster.append(PauseOrResumeConsumer(node.id, "pause"))
    node.cluster.append(PauseOrResumeConsumer(node.id, "resume"))
    node.assert_recovers([b"1"])


def test_removing_a_failed_consumer_ends_its_supervision():
    node = FaultyNode(on_create=bug)
    node.cluster.append(RemoveConsumer(node.id, "drop"))
    node.pass_s(2)
    assert (node.dispatcher.failures, node.cluster.clock.getDelayedCalls()) == ({}, [])


def test_i8_storage_failure_still_stops_the_node():
    error = StorageFailedError("the disk failed")
    node = FaultyNode(lambda _: fail(error))
    node.cluster.accept(b"1")
    assert node.fatal == [error]
