"""Frequent rejections do not delay valid messages, but rejecting everything opens the breaker."""

from __future__ import annotations

import pytest

from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.definition import BatchLimits, ResponseStatusRules, RetryPolicy
from tests.unit.delivery.rig import OK, Cluster, Node, consumer, stored

RETRY = RetryPolicy(1_000_000, 2.0, 300_000_000, 86_400_000_000)
TURN_S = 0.2


def message(body):
    return stored(body, headers=((b"X-Key", body),))


class Refusing:
    """A consumer with default options that rejects bad messages with `status` after 20 ms.

    ``late_s`` lists the delivery delay of each good message, in order of acceptance.
    """

    def __init__(self, status, **more):
        more.setdefault("concurrency", 32)
        self.cluster = Cluster(consumer("c", retry=RETRY, answers=ResponseStatusRules(), **more))
        self.node = Node(self.cluster, respond=self.answer)
        self.node.dispatcher.start_delivering()
        self.status = status
        self.is_down = False
        self.sent, self.came = {}, {}

    def answer(self, _name, messages, _namings):
        bodies = [each.body for each in (messages if isinstance(messages, list) else [messages])]
        if self.is_down or any(body.startswith(b"bad") for body in bodies):
            return ConsumerResponse(self.status), 0.02
        for body in bodies:
            self.came.setdefault(body, self.cluster.clock.seconds())
        return OK, 0.02

    def accept(self, *bodies):
        self.sent |= dict.fromkeys(bodies, self.cluster.clock.seconds())
        self.cluster.accept(*map(message, bodies))
        self.node.pass_s(TURN_S, 0.02)

    def good(self, count, bad_beside=0):
        """Accept `count` good messages, one per step, each after `bad_beside` bad ones."""
        for _ in range(count):
            tip = self.cluster.ledger.last_position
            self.accept(*[b"bad %d %d" % (tip, n) for n in range(bad_beside)], b"good %d" % tip)

    @property
    def late_s(self):
        now_s = self.cluster.clock.seconds()
        good = {body: sent_s for body, sent_s in self.sent.items() if body.startswith(b"good")}
        return [self.came.get(body, now_s) - sent_s for body, sent_s in good.items()]


KINDS = {
    "one by one": {"concurrency": 1},
    "many at once": {},
    "by key": {"order": "header:x-key"},
    "in batches": {"batch": BatchLimits("ndjson", 50, linger_us=100_000)},
}


@pytest.mark.parametrize("status", [422, 500])
@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.long
def test_burst_of_rejections_delays_other_messages_only_briefly(status, kind):
    api = Refusing(status, **kind)
    api.accept(*[b"bad %d" % number for number in range(400)])
    api.good(300)
    late_s = sorted(api.late_s)
    assert late_s[150] < 1.0
    assert late_s[-1] < 30.0


def test_consumer_rejecting_nine_in_ten_gets_the_rest_promptly():
    api = Refusing(404)
    api.good(400, bad_beside=9)
    assert sorted(api.late_s[200:])[100] < 1.0


def test_breaker_still_opens_when_partial_rejection_becomes_total():
    """Afterwards the backlog is delivered in full."""
    api = Refusing(422)
    api.accept(*[b"bad %d" % number for number in range(400)])
    api.good(300)
    api.is_down, tried = True, len(api.node.attempts)
    api.good(900)
    (progress,) = api.node.dispatcher.progress_of_consumers()
    assert progress.held == "answered 422"
    new = [body for body in api.node.bodies("c")[tried:] if body.startswith(b"good")]
    assert len(new) < 320 + 2 * 180, "two probes a second"
    assert {letter.detail for letter in api.cluster.ledger.dead_letters.values()} <= {""}
    letters = len(api.cluster.ledger.dead_letters)
    api.is_down = False
    api.node.pass_s(60, 0.02)
    assert not [body for body in api.sent if body.startswith(b"good") and body not in api.came]
    assert len(api.cluster.ledger.dead_letters) >= letters


@pytest.mark.parametrize("status", [400, 503])
def test_backlog_is_delivered_in_order_after_an_outage(status):
    api = Refusing(status)
    api.is_down = True
    api.good(300)
    api.is_down = False
    api.node.pass_s(20, 0.02)
    places = {body: place for place, body in enumerate(api.sent)}
    came = [places[body] for body in api.came]
    assert sorted(came) == list(range(300))
    early = [place for turn, place in enumerate(came) if place > turn + 64]
    assert len(early) <= 1, "the one that found it back"
