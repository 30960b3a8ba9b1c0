"""Notifications to the `[notify]` URL: which conditions are sent, when, and by which node."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from crowd.config.loader import from_text
from crowd.delivery.health import ConsumerHealth
from crowd.delivery.scheduling.outcome import ConsumerResponse
from crowd.model.errors import BacklogFullError, ConfigurationError
from crowd.node.alerts import (
    LOG_PINNED,
    ROUTE_NEVER_ACCEPTED,
    ROUTE_REJECTING,
    STATE_DIVERGED,
    Alert,
)
from crowd.node.notifier import (
    BREAKER_OPEN,
    DEBOUNCE_S,
    EXPIRY_S,
    NEW_DEAD_LETTER_S,
    QUEUE_MAX,
    REFUSED,
    AlertCondition,
    AlertConditionDebouncer,
    WebhookNotifier,
)
from crowd.replica.dependencies import NodeIdentity

API = AlertCondition(BREAKER_OPEN, "api")
WALL_US = 1_700_000_000_000_000


class Pipeline:
    """Fake consumer pipeline with only the attributes that the notifier reads."""

    def __init__(self, name):
        self.consumer, self.is_replay = 1, False
        self.settings = SimpleNamespace(name=name, dead_letters_block=False)
        self.scheduler = SimpleNamespace(
            queue=SimpleNamespace(is_blocked_by_dead_letter=False),
            breaker=SimpleNamespace(is_open=False, since_s=0.0),
            suspension_reason_and_end_s=lambda _: ("answered 503", None),
        )
        self.stats = SimpleNamespace(
            counts=SimpleNamespace(delivered=0),
            activity=SimpleNamespace(attempts=()),
            burst=None,
        )
        self.health = ConsumerHealth(name, self.scheduler, self.stats, is_replay=False)


class Node:
    """Fake leader with one consumer. It also acts as the receiver of the notifications."""

    def __init__(self, *, held_before=False):
        self.clock, self.calls = Clock(), []
        self.pipeline = Pipeline("api")
        known = SimpleNamespace(id=1, settings=self.pipeline.settings, replay_of=None)
        self.ledger = SimpleNamespace(
            consumers={1: known}, pending_message_count=lambda _: 5,
            saved_retry_states=lambda _: SimpleNamespace(opened=int(held_before)),
            dead_letters=SimpleNamespace(
                newest_dead=lambda _: self.newest_dead, counts_by_state=lambda _: {"dead": 3}
            ),
        )  # fmt: skip
        self.engine = SimpleNamespace(
            member=NodeIdentity("a", "leads", {}), ledger=self.ledger,
            raft=SimpleNamespace(leader="a"), leading_hooks=[],
            backpressure=SimpleNamespace(is_disk_full=False),
            proposer=SimpleNamespace(refusal=None, refusals={}),
        )  # fmt: skip
        dispatcher = SimpleNamespace(pipelines=lambda: (self.pipeline,), failures={})
        self.secret, self.sent_with, self.closed = "old", [], []
        self.notifier = WebhookNotifier(
            self.clock, self.wall_us, self.engine, dispatcher, self.create_sender
        )
        self.storage_alerts, self.route_alerts, self.newest_dead = [], [], None
        self.notifier.start(lambda: self.storage_alerts, lambda: self.route_alerts)
        self.leads(True)

    def leads(self, leads):
        for hook in self.engine.leading_hooks:
            hook(leads)

    def wall_us(self):
        return WALL_US + int(self.clock.seconds() * 1e6)

    def attempt(self, message, metadata):
        self.calls.append((json.loads(message.body), metadata, Deferred()))
        return self.calls[-1][2]

    def create_sender(self):
        secret = self.secret
        if secret is None:
            raise ConfigurationError(("notify.url: cannot load the secret",))

        def attempt(message, metadata):
            self.sent_with.append(secret)
            return self.attempt(message, metadata)

        def close():
            self.closed.append(secret)

        return SimpleNamespace(attempt=attempt, close=close, abort=close)

    def pass_s(self, seconds):
        self.clock.pump([0.5] * int(2 * seconds))

    def answer(self, status=200):
        """Respond to the latest notification and return its body and delivery metadata."""
        notification, metadata, response = self.calls[-1]
        response.callback(ConsumerResponse(status))
        return notification, metadata


def test_lasting_condition_is_notified_once_and_again_when_it_ends():
    tracker = AlertConditionDebouncer()
    assert tracker.detect_alert_transitions(0.0, [API], bool) == []
    assert tracker.detect_alert_transitions(DEBOUNCE_S - 1, [], bool) == []
    assert tracker.detect_alert_transitions(DEBOUNCE_S, [API], bool) == [], "the debounce restarts"
    assert tracker.detect_alert_transitions(2 * DEBOUNCE_S, [API], bool) == [(API, True)]
    assert tracker.detect_alert_transitions(3 * DEBOUNCE_S, [API], bool) == []
    assert tracker.detect_alert_transitions(3 * DEBOUNCE_S, [], lambda _: False) == []
    assert tracker.detect_alert_transitions(3 * DEBOUNCE_S, [], lambda _: True) == [(API, False)]
    assert tracker.detect_alert_transitions(4 * DEBOUNCE_S, [], lambda _: True) == []


@pytest.mark.parametrize(
    ("name", "who", "what"),
    [(STATE_DIVERGED, "b", "state_diverged"), (LOG_PINNED, "", "log_pinned")],
)
def test_storage_alert_is_notified_with_its_remedy(name, who, what):
    node = Node()
    node.storage_alerts = [Alert(name, who, "Title", "Cause", "Remedy")]
    node.pass_s(DEBOUNCE_S + 2)
    began, _ = node.answer()
    assert (began["what"], began["state"]) == (what, "began")
    assert began["text"].endswith("Title. Cause. Remedy")
    node.storage_alerts = []
    node.pass_s(2)
    over, _ = node.answer()
    assert (over["what"], over["state"]) == (what, "over")


def test_rejecting_route_is_notified_only_if_it_used_to_accept():
    node = Node()
    node.storage_alerts = [
        Alert(ROUTE_REJECTING, "/h\u00e9 ks", "Route is rejecting", "Cause", "Remedy"),
        Alert(ROUTE_NEVER_ACCEPTED, "/new", "Title", "Cause", "Remedy"),
    ]
    node.pass_s(DEBOUNCE_S + 2)
    began, metadata = node.answer()
    assert began["text"] == "cluster leads: Route is rejecting. Cause. Remedy"
    assert (began["what"], began["route"], began["consumer"]) == (
        "route_rejecting",
        "/h\u00e9 ks",
        None,
    )
    assert metadata.id.endswith("%2Fh%C3%A9%20ks"), "the id is sent as a header"
    node.pass_s(2)
    assert len(node.calls) == 1


@pytest.mark.parametrize(
    ("alert", "what", "field"),
    [
        ("CrowdUpstreamDown", "upstream_down", "upstream"),
        ("CrowdAddressDown", "address_down", "address"),
        ("CrowdConsumerPaused", "consumer_paused", "consumer"),
    ],
)
def test_start_and_end_of_an_alert_are_notified_with_its_subject(alert, what, field):
    node = Node()
    for state, alerts in (
        ("began", [Alert(alert, "api", "Title", "Cause", "Remedy")]),
        ("over", []),
    ):
        node.storage_alerts = alerts
        node.pass_s(DEBOUNCE_S + 2)
        notification, _ = node.answer()
        assert (notification["what"], notification["state"], notification[field]) == (
            what,
            state,
            "api",
        )


@pytest.mark.parametrize(("leader_format", "notifications"), [(3, 1), (4, 0)])
def test_follower_notifies_of_its_routes_only_under_an_older_leader(leader_format, notifications):
    node = Node()
    node.leads(False)
    node.engine.formats = SimpleNamespace(
        peer_supports_format=lambda _, needed: leader_format >= needed
    )
    node.route_alerts = [Alert(ROUTE_REJECTING, "/hooks", "Title", "Cause", "Remedy")]
    node.pass_s(DEBOUNCE_S + 2)
    assert len(node.calls) == notifications


def test_new_dead_letters_are_notified_once_until_they_stop():
    node = Node()
    node.newest_dead = SimpleNamespace(created_us=WALL_US - 3600 * 10**6, status=422)
    node.pass_s(DEBOUNCE_S + 2)
    assert node.calls == [], "an old dead letter is not news after a restart"
    node.newest_dead.created_us = node.wall_us()
    node.pass_s(DEBOUNCE_S + 2)
    began, _ = node.answer()
    assert (began["what"], began["state"], began["consumer"]) == ("dead_letters", "began", "api")
    assert "HTTP 422" in began["text"]
    assert "crowd dlq list --consumer api" in began["text"]
    node.pass_s(NEW_DEAD_LETTER_S)
    assert [call[0]["state"] for call in node.calls] == ["began", "over"]


def test_blocking_dead_letter_is_not_over_while_messages_wait():
    """It is old or is being replayed, so it is not a new one."""
    node = Node()
    queue, node.pipeline.settings.dead_letters_block = node.pipeline.scheduler.queue, True
    queue.is_blocked_by_dead_letter = True
    node.pass_s(DEBOUNCE_S + 2)
    assert "messages wait for a dead letter" in node.answer()[0]["text"]
    queue.is_blocked_by_dead_letter = False  # a new pipeline
    node.pass_s(DEBOUNCE_S + 2)
    assert [call[0]["state"] for call in node.calls] == ["began"]
    node.ledger.dead_letters.counts_by_state = lambda _: {"dead": 0, "replay": 0}
    node.pass_s(2)
    assert [call[0]["state"] for call in node.calls] == ["began", "over"]


def test_breaker_opening_and_closing_are_notified():
    node = Node()
    node.pipeline.scheduler.breaker.is_open = True
    node.pass_s(DEBOUNCE_S + 2)
    notification, metadata = node.answer()
    assert notification["text"].startswith("cluster leads: consumer api: circuit breaker open for ")
    facts = {
        "what": BREAKER_OPEN,
        "state": "began",
        "consumer": "api",
        "cluster": "leads",
        "node": "a",
    }
    assert facts.items() <= notification.items()
    assert notification["time"] == "2023-11-14T22:13:31+00:00"
    node.pipeline.scheduler.breaker.is_open, node.pipeline.stats.counts.delivered = False, 1
    node.pass_s(2)
    assert node.answer()[0]["state"] == "over"
    assert node.calls[-1][1].id != metadata.id
    assert len(node.calls) == 2


def test_new_leader_notifies_the_end_of_an_inherited_condition():
    """It waits for a successful delivery, because until then the consumer may still be down."""
    node = Node(held_before=True)
    node.ledger.saved_retry_states = lambda _: None  # only the state at election time may count
    node.pass_s(60)
    assert node.calls == []
    node.pipeline.stats.counts.delivered = 1
    node.pass_s(2)
    assert node.answer()[0]["state"] == "over"


def test_leader_notifies_rejections_and_each_node_its_own_full_disk():
    node = Node()
    node.engine.proposer.refusals = {1: BacklogFullError("the backlog of api is full")}
    node.pass_s(DEBOUNCE_S + 2)
    notification, _ = node.answer()
    assert (
        notification["text"]
        == "cluster leads: messages are being rejected: the backlog of api is full"
    )
    assert (notification["what"], notification["consumer"]) == (REFUSED, None)
    node.leads(False)
    node.engine.proposer.refusals = {}
    node.engine.backpressure.is_disk_full = True
    node.pass_s(DEBOUNCE_S + 2)
    assert "node a: the disk is full" in node.answer()[0]["text"]
    node.engine.backpressure.is_disk_full = False
    node.pass_s(2)
    assert node.answer()[0]["state"] == "over"
    node.engine.raft.leader = None
    node.pass_s(DEBOUNCE_S + 2)
    assert "no leader is reachable" in node.answer()[0]["text"]


def test_notification_is_retried_with_the_same_id_until_it_expires():
    node = Node()
    node.pipeline.scheduler.breaker.is_open = True
    node.pass_s(DEBOUNCE_S + 2)
    names = set()
    while node.clock.seconds() < EXPIRY_S + 200:
        before = len(node.calls)
        if not node.calls[-1][2].called:
            names.add(node.answer(503)[1].id)
        node.pass_s(61)
        if len(node.calls) == before:
            break
    assert len(names) == 1
    assert 55 < len(node.calls) < 70
    assert [metadata.attempt for _, metadata, _ in node.calls][:3] == [1, 2, 3]
    assert node.notifier.is_failing
    node.notifier.reload_credentials()
    assert not node.notifier.is_failing


def test_notifier_is_failing_until_a_notification_arrives():
    node = Node()
    node.pipeline.scheduler.breaker.is_open = True
    for status in (404, 200):
        node.pass_s(DEBOUNCE_S + 2)
        node.answer(status)
        assert node.notifier.is_failing == (status == 404)


def test_reload_replaces_the_sender_without_aborting_a_notification():
    node = Node()
    node.engine.backpressure.is_disk_full = True
    node.pass_s(12)
    node.secret = "wrong"
    node.notifier.reload_credentials()
    assert (node.sent_with, node.closed) == (["old"], [])
    node.answer(401)
    assert node.closed == ["old"]
    node.secret = None  # unreadable
    assert not node.notifier.reload_credentials()
    assert (node.sent_with, node.closed) == (["old"], ["old"])
    node.secret = "new"
    assert node.notifier.reload_credentials()
    assert (node.sent_with, node.closed) == (["old", "new"], ["old", "wrong"])


def test_notification_queue_is_limited():
    node = Node()
    for _ in range(QUEUE_MAX):
        node.pipeline.scheduler.breaker.is_open, node.pipeline.stats.counts.delivered = True, 1
        node.pass_s(DEBOUNCE_S + 2)
        node.pipeline.scheduler.breaker.is_open = False
        node.pass_s(2)
    assert len(node.notifier._queue) == QUEUE_MAX
    assert len(node.calls) == 1
    node.notifier.stop()
    assert not node.clock.getDelayedCalls()


@pytest.mark.parametrize(
    ("url", "parts"),
    [
        ("https://h.example/T0/B0?x=1", ("https://h.example", "/T0/B0?x=1")),
        ("http://127.0.0.1:80", ("http://127.0.0.1:80", "/")),
        ("https://h.example?x=1", ("https://h.example", "/?x=1")),
    ],
)
def test_notify_url_keeps_its_path_and_query(url, parts):
    notify = from_text(f'[notify]\nurl = "{url}"', "t").notify
    assert (notify.url, notify.path) == parts


@pytest.mark.parametrize("url", ["ftp://h/", "https://u:hush@h/", "h/hush", "https://h/a#hush", ""])
def test_invalid_notify_url_is_reported_without_secrets(url):
    with pytest.raises(ConfigurationError) as caught:
        from_text(f'[notify]\nurl = "{url}"', "t")
    (problem,) = caught.value.problems
    assert problem.startswith("t: notify.url: found ")
    assert "hush" not in problem
