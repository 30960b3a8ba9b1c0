"""Response passthrough: which consumer responses reach the producer, and their effects."""

from __future__ import annotations

import pytest

from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.command import PauseOrResumeConsumer, SkipMessages
from crowd.model.definition import ResponseStatusRules
from crowd.model.message import RESPONSE_MARK, ConsumerId, Position, make_waiting_client_header
from crowd.waiting.early_ack import RECHECK_MAX
from crowd.waiting.results import client_result_from_response
from crowd.waiting.table import UNKNOWN
from crowd.waiting.window import REGISTER_WAIT_S
from tests.unit.delivery.rig import DOWN, OK, Cluster, Node, consumer, stored

FIRST = ConsumerId(1)
MADE = ConsumerResponse(201, headers_and_body=(((b"Location", b"/orders/1"),), b"made"))
REFUSED = ConsumerResponse(422, headers_and_body=(((b"A", b"b"),), b"no"))
RESULTS = {
    201: [client_result_from_response("delivered", 201, *MADE.headers_and_body)],
    422: [client_result_from_response("rejected", 422, *REFUSED.headers_and_body)],
}


def posted(body=b"x"):
    """Return a message whose producer waits for the first consumer's response."""
    return stored(body, headers=((b"X-A", b"b"), RESPONSE_MARK, make_waiting_client_header(FIRST)))


def started(answer, **definition):
    """Return a leader whose consumer responds with `answer()`."""
    definition.setdefault("answers", ResponseStatusRules())
    node = Node(Cluster(consumer("c", **definition)), respond=lambda *_: answer())
    node.dispatcher.start_delivering()
    return node


def ask(node, position=1, within_s=10.0, who="a"):
    notified, now_s = [], node.cluster.clock.seconds()
    end = node.cluster.ledger.final_outcome(FIRST, Position(position))
    node.dispatcher.awaited.add_waiter(
        FIRST, Position(position), who, notified.append, now_s, now_s + within_s, end
    )
    return notified


@pytest.mark.parametrize("answer", [MADE, REFUSED])
@pytest.mark.parametrize("late_s", [0.0, 0.05])
def test_response_returned_to_the_producer_settles_the_message(answer, late_s):
    """This holds even if the response arrives before the producer's node asks for it."""
    node = started(lambda: answer)
    node.cluster.accept(posted())
    node.pass_s(late_s)
    notified = ask(node)
    node.pass_s(0.1)
    assert notified == RESULTS[answer.status]
    node.pass_s(3600, step=10)
    assert len(node.attempts) == 1
    assert not node.cluster.ledger.dead_letters
    assert node.cluster.ledger.delivery_watermark(FIRST) == 1


@pytest.mark.parametrize("answer", [MADE, REFUSED])
def test_i3_response_is_returned_only_after_commit(answer):
    """Otherwise the next leader could resend a request whose response the producer has."""
    node = started(lambda: answer)
    node.cluster.held = True
    node.cluster.accept(posted())
    notified = ask(node)
    node.pass_s(1)
    assert (notified, len(node.attempts)) == ([], 1)
    node.cluster.commit()
    node.pass_s(0.1)
    assert notified == RESULTS[answer.status]


def test_response_is_returned_even_if_ledger_reports_only_settled():
    """After a skip, the ledger no longer distinguishes delivered from settled."""
    node = started(lambda: REFUSED)
    node.cluster.append(PauseOrResumeConsumer(FIRST, "pause"))
    node.cluster.accept(b"x")
    node.cluster.append(SkipMessages(FIRST, 1))
    node.cluster.append(PauseOrResumeConsumer(FIRST, "resume"))
    node.cluster.accept(posted())
    notified = ask(node, 2)
    node.pass_s(0.1)
    assert notified == RESULTS[422]


def test_rejection_without_a_waiter_is_retried():
    node = started(lambda: REFUSED)
    node.cluster.accept(posted())
    node.pass_s(REGISTER_WAIT_S / 2)
    assert node.cluster.ledger.delivery_watermark(FIRST) == 0
    node.pass_s(5)
    assert len(node.attempts) > 1
    assert not node.cluster.ledger.dead_letters


def test_rejection_at_the_deadline_is_not_returned():
    """The producer gets crowd's own response at that moment."""
    node = started(lambda: (REFUSED, 2.0))
    node.cluster.accept(posted())
    notified = ask(node, within_s=2.0)
    node.pass_s(2.1)
    assert notified == [UNKNOWN]
    assert node.cluster.ledger.delivery_watermark(FIRST) == 0


def test_rejection_of_an_old_message_does_not_wait_for_a_waiter():
    """Nobody waits for old messages, so their rejections must not occupy a concurrency slot."""
    node = started(lambda: REFUSED, concurrency=1)
    node.cluster.append(PauseOrResumeConsumer(FIRST, "pause"))
    node.cluster.accept(*(posted() for _ in range(5)))
    node.pass_s(3)
    node.cluster.accept(b"x")
    node.pass_s(3)
    node.cluster.append(PauseOrResumeConsumer(FIRST, "resume"))
    node.pass_s(0.1)
    assert len(node.attempts) >= 5


def test_waiter_is_released_immediately_when_message_is_retried():
    answers = iter([DOWN, MADE])
    node = started(lambda: next(answers))
    node.cluster.accept(posted())
    assert ask(node) == [UNKNOWN]
    node.pass_s(3)
    assert ask(node) == RESULTS[201]


@pytest.mark.parametrize("status", [408, 425, 429, 500, 503])
def test_retryable_response_is_not_returned_to_the_producer(status):
    node = started(lambda: (ConsumerResponse(status, headers_and_body=((), b"")), 0.1))
    node.cluster.accept(posted())
    notified = ask(node)
    node.pass_s(0.2)
    assert notified == [UNKNOWN]


def test_returned_rejections_keep_the_breaker_closed():
    """Ten invalid forms say nothing about the next one."""
    node = started(lambda: REFUSED)
    for position in range(1, 31):
        node.cluster.accept(posted())
        notified = ask(node, position)
        node.pass_s(0.1)
        assert notified == RESULTS[422]
    assert node.dispatcher.progress_of_consumers()[0].breaker == "closed"


@pytest.mark.parametrize("early", [True, False])
def test_producer_does_not_wait_while_the_breaker_is_open(early):
    """Producers that explicitly asked to wait still do, whether or not the message is applied."""
    node = started(lambda: DOWN)
    for _ in range(10):
        node.cluster.accept(b"x")
    node.pass_s(0.2)
    assert node.dispatcher.progress_of_consumers()[0].breaker == "open"
    if early:
        notified, waits = ask(node, 11), ask(node, 12)
    node.cluster.accept(posted(), stored(b"x", headers=(make_waiting_client_header(FIRST),)))
    if not early:
        notified, waits = ask(node, 11), ask(node, 12)
    assert (notified, waits) == ([UNKNOWN], [])


def test_pausing_the_consumer_releases_waiters():
    node = started(lambda: OK, rate="1/m")
    node.cluster.accept(b"x", posted())
    notified = ask(node, 2)
    node.pass_s(0.1)
    assert notified == []
    node.cluster.append(PauseOrResumeConsumer(FIRST, "pause"))
    assert notified == [UNKNOWN]


def test_i7_pause_releases_waiters_over_several_iterations():
    node = started(lambda: OK, rate="1/m")
    node.cluster.accept(b"x", *(posted() for _ in range(3 * RECHECK_MAX)))
    notified = [ask(node, position) for position in range(2, 3 * RECHECK_MAX + 2)]
    node.cluster.append(PauseOrResumeConsumer(FIRST, "pause"))
    assert notified.count([UNKNOWN]) == RECHECK_MAX
    node.pass_s(0.1)
    assert notified == [[UNKNOWN]] * 3 * RECHECK_MAX


def test_rejection_without_a_body_is_retried_not_returned():
    """Otherwise the producer would get crowd's 200 for a permanently rejected request."""
    node = started(lambda: ConsumerResponse(422))
    node.cluster.accept(posted())
    notified = ask(node)
    node.pass_s(3)
    assert notified == [UNKNOWN]
    assert len(node.attempts) > 1


def test_waiter_behind_a_failed_message_of_its_key_is_released():
    """Other keys are unaffected, and this key recovers once the message is delivered."""
    answers = {b"/a": [(DOWN, 0.1), MADE, MADE, MADE], b"/b": [MADE]}
    node = Node(
        Cluster(consumer("c", order="path", answers=ResponseStatusRules())),
        respond=lambda _, message, __: answers[message.target].pop(0),
    )
    node.dispatcher.start_delivering()
    node.pass_s(2)  # with an order, a new leader waits out the previous lease
    marks = (RESPONSE_MARK, make_waiting_client_header(FIRST))
    node.cluster.accept(*(stored(b"x", target, marks) for target in (b"/a", b"/a", b"/b")))
    notified = [ask(node, position) for position in (1, 2, 3)]
    node.pass_s(0.2)
    assert notified == [[UNKNOWN], [UNKNOWN], RESULTS[201]]
    node.cluster.accept(stored(b"x", b"/a", marks))
    assert ask(node, 4) == [UNKNOWN]
    node.pass_s(3)
    assert answers == {b"/a": [], b"/b": []}
    answers[b"/a"] = [MADE]
    node.cluster.accept(stored(b"x", b"/a", marks))
    notified = ask(node, 5)
    node.pass_s(0.1)
    assert notified == RESULTS[201]


def test_producer_does_not_wait_behind_a_backlog():
    """A short burst is still waited for."""
    node = started(lambda: (MADE, 0.5), concurrency=1, adaptive=False)
    for position in range(1, 5):
        node.cluster.accept(posted())
        assert ask(node, position) == []
    node.pass_s(3)
    for _ in range(30):
        node.cluster.accept(posted())
    node.pass_s(8)
    node.cluster.accept(posted())
    assert ask(node, 35) == [UNKNOWN]
    node.pass_s(12)
    assert node.cluster.ledger.delivery_watermark(FIRST) == 35
    node.cluster.accept(posted())
    notified = ask(node, 36)
    node.pass_s(1)
    assert notified == RESULTS[201]
