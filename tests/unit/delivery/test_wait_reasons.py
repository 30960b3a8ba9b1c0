"""Wait reasons reported by the leader's pipelines: one test for each reason."""

from __future__ import annotations

import pytest

from crowd.delivery.backlog_loader import TAKEOVER_DELAY_S
from crowd.delivery.formats.elasticsearch import NEEDS_CREATE
from crowd.delivery.health import failure_cause_and_advice
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.delivery.scheduling.retry_state import dead_letter_pseudo_position
from crowd.delivery.wait_reasons import MessageWithAttempts, explain_why_pending
from crowd.http.client.failure import FailureKind
from crowd.model.command import ReplayDeadLetters
from crowd.model.definition import BreakerSettings
from crowd.model.message import MessageIdCodec, message_id
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored

TAG = "0123abcd"


def reason(node, position, *, letter=0, of=1):
    """Return why the message at `position` waits for consumer `of`."""
    tried = node.dispatcher.attempts.attempts_for(position).get(1, ())
    queried = MessageWithAttempts(
        dead_letter_pseudo_position(letter) if letter else position, position, tried
    )
    known = node.cluster.ledger.consumers[of]
    return explain_why_pending(
        node.dispatcher.pipeline(of),
        known,
        queried,
        MessageIdCodec(TAG),
        node.cluster.clock.seconds(),
    )


def lead(*bodies, respond=None, **definition):
    """Return a leader that has accepted these messages for one consumer."""
    cluster = Cluster(consumer("c", **definition))
    node = Node(cluster, respond=respond)
    node.dispatcher.start_delivering()
    cluster.accept(*bodies)
    node.pass_s(0.1)
    return node


def test_attempt_in_flight():
    assert reason(lead(b"one"), 1).kind == "under_way"


def test_failed_message_reports_its_response_and_next_attempt():
    node = lead(b"one", respond=lambda *_: ConsumerResponse(503, retry_after_s=30.0))
    found = reason(node, 1)
    assert (found.kind, found.why) == (
        "asked_to_wait",
        "delivery to c failed: answered 503, Retry-After 30 s",
    )
    assert found.next_s == pytest.approx(30, abs=0.2)


def test_open_breaker():
    node = lead(
        b"one", b"two", b"three", respond=lambda *_: DOWN, breaker=BreakerSettings(failures=2)
    )
    found = reason(node, 3)
    assert found.kind == "held"
    assert "connect: refused" in found.why
    assert "Check that c is running" in found.do


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (ConsumerResponse(403), "credentials"),
        (ConsumerResponse(429, retry_after_s=9.0), "asked_to_wait"),
    ],
)
def test_open_breaker_reports_a_specific_cause(answer, kind):
    node = lead(b"one", b"two", respond=lambda *_: answer, breaker=BreakerSettings(failures=2))
    assert reason(node, 2).kind == kind


def test_message_behind_another_of_its_key():
    first = stored(b"1", headers=((b"X-Lead", b"7"),))
    node = lead(
        first, first, first, order="header:x-lead", respond=lambda *_: ConsumerResponse(500)
    )
    assert (
        reason(node, 1).why == "delivery to c is suspended: waiting for earlier attempts to finish"
    )
    node.pass_s(TAKEOVER_DELAY_S)
    for position in (2, 3):
        found = reason(node, position)
        assert found.kind == "key"
        assert message_id(TAG, 1) in found.why


def test_key_blocked_by_a_dead_letter():
    first = stored(b"1", headers=((b"X-Lead", b"7"),))
    node = lead(
        first,
        first,
        order="header:x-lead",
        respond=lambda *_: ConsumerResponse(400),
        on_dead="hold",
    )
    node.pass_s(TAKEOVER_DELAY_S + 1)
    assert reason(node, 2).why.endswith("and is a dead letter")


def test_retry_and_replayed_letter_behind_a_dead_letter():
    statuses = {b"1": 400, b"2": 400, b"3": 503}
    node = lead(*statuses, order="all", respond=lambda _, x, __: ConsumerResponse(statuses[x.body]))
    node.pass_s(TAKEOVER_DELAY_S + 2)
    assert reason(node, 3).kind != "key"
    node.cluster.define(consumer("c", order="all", on_dead="hold"))
    node.cluster.append(ReplayDeadLetters(consumer=1, letters=(1, 2)))
    node.pass_s(120)
    assert reason(node, 3).why.endswith("and is a dead letter")
    assert reason(node, 2, letter=2).why.startswith("it waits for dead letter 3")


def test_message_behind_a_backlog():
    node = lead(*[b"x"] * 50, respond=lambda *_: OK, rate="1/s")
    found = reason(node, 50)
    assert found.kind == "backlog"
    assert found.why.startswith("this message is in the backlog of c, with up to 4")
    assert "(now 1/s)" in found.do
    node = lead(*[b"x"] * 50, concurrency=1)
    assert "concurrency" in reason(node, 50).do
    node.end()
    node.pass_s(0.3)
    assert reason(node, 3).why.endswith("up to 1 ahead of it; the delivery rate is 1 per second")


def test_invalid_consumer_definition():
    found = reason(lead(b"one", url="http://nowhere"), 1)
    assert (found.kind, found.why) == ("definition", "c has an invalid configuration: no address")


def test_replayed_letter_in_flight():
    node = lead(b"one", respond=lambda *_: ConsumerResponse(400))
    node.pass_s(1)
    node.respond = None
    node.cluster.append(ReplayDeadLetters(consumer=1, letters=(1,)))
    node.pass_s(0.2)
    assert reason(node, 1, letter=1).kind == "under_way"


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        (ConsumerResponse(302, redirect=Redirect(RedirectMeaning.LOGIN, "/login")), "misplaced"),
        (ConsumerResponse(401), "credentials"),
        (ConsumerResponse(404), "misplaced"),
        (ConsumerResponse(408), "fails"),
        (ConsumerResponse(422), "refused"),
        (ConsumerResponse(500), "fails"),
        (ConsumerResponse(503), "fails"),
        (ConsumerResponse(503, retry_after_s=1.0), "asked_to_wait"),
        (AttemptFailure(FailureKind.CONNECT, "refused"), "unreachable"),
        (AttemptFailure(FailureKind.TIMEOUT, "15 s"), "fails"),
        (AttemptFailure(FailureKind.TLS, "no"), "certificate"),
        (AttemptFailure(FailureKind.UNSIGNED, "no file"), "credentials"),
    ],
)
def test_each_failure_has_a_remedy_that_names_the_consumer(answer, kind):
    found, do = failure_cause_and_advice(answer, "crm")
    assert found == kind
    assert "crm" in do


@pytest.mark.parametrize(
    ("failure", "cause", "advice"),
    [
        (AttemptFailure(FailureKind.MISPLACED, "no topic"), "circuit breaker", "credentials"),
        (ConsumerResponse(401), "previous delivery to c failed: answered 401", "`auth`"),
    ],
)
def test_probe_or_retry_in_flight_reports_the_earlier_failure(failure, cause, advice):
    node = lead(b"one")
    node.end(failure)
    node.pass_s(5)
    found = reason(node, 1)
    assert found.kind == "under_way"
    assert cause in found.why
    assert advice in found.do


@pytest.mark.parametrize(
    ("result", "advice"),
    [
        (NEEDS_CREATE, 'elasticsearch.action = "create"'),
        (ConsumerResponse(403, None, b'{"type":"cluster_block_exception"}'), "write block"),
        (ConsumerResponse(429, None, b'{"reason":"index [a] blocked by: [TOO_MANY'), "full disk"),
        (ConsumerResponse(400, None, b'{"type":"index_closed_exception"}'), "Open the index"),
        (ConsumerResponse(403, None, b'{"type":"security_exception"}'), "`auth`"),
        (AttemptFailure(FailureKind.BUSY, "NOT_ENOUGH_REPLICAS"), "replicas"),
    ],
)
def test_error_that_needs_an_operator_has_specific_advice(result, advice):
    assert advice in failure_cause_and_advice(result, "crm")[1]
