"""Webhook notifications to `notify.url` about delivery, rejected requests and storage.

One notification is sent when a condition begins and one when it ends. They use the same sender as a
consumer, including its egress filter and credentials. The leader reports cluster-wide conditions.
Each node reports its own: a full disk, or no known leader. For example:

1. Node a is the leader. The breaker of consumer `api` stays open for `DEBOUNCE_S`, so a sends "began".
2. Node a dies and b takes over. The log records the open breaker, so b sends "began" again.
3. A delivery to `api` succeeds, and b sends "over".
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

import msgspec
from twisted.internet.defer import maybeDeferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.delivery.containment import AttemptErrorTranslator
from crowd.delivery.scheduling.outcome import Outcome, describe_result, outcome_of
from crowd.http.client.request import DeliveryMetadata
from crowd.model.backoff import exponential_delay_s
from crowd.model.errors import ConfigurationError
from crowd.model.message import Message, Position
from crowd.model.units import format_count
from crowd.node.alerts import (
    ADDRESS_DOWN,
    CONSUMER_PAUSED,
    LOG_PINNED,
    NEW_REDIRECT,
    ROUTE_REJECTING,
    STATE_DIVERGED,
    UPSTREAM_DOWN,
    why_cluster_rejects_messages,
    why_node_rejects_messages,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    from twisted.python.failure import Failure

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.delivery.interfaces import MessageSender
    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.model.clock import Timer
    from crowd.node.alerts import Alert
    from crowd.replica.engine import RaftEngine

POLL_INTERVAL_S: Final = 1.0

DEBOUNCE_S: Final = 10.0
"""How long a condition must last to be reported: longer than a consumer restart or an election."""

RETRY_MAX_S: Final = 60.0
EXPIRY_S: Final = 3600.0
"""Age at which an undelivered notification is dropped as stale."""

QUEUE_MAX: Final = 64
"""Maximum queued notifications (about 30 KB). Beyond that the oldest is dropped."""

NEW_DEAD_LETTER_S: Final = 900.0
"""How long a dead letter counts as new, as in the Prometheus rule. A trickle is thus one problem."""

ROUTE_REPORTS_SINCE: Final = 4
"""First log format whose nodes collect their peers' route alerts while they lead."""

BREAKER_OPEN: Final = "consumer_held"
REFUSED: Final = "producers_refused"
DIVERGED: Final = "state_diverged"
PINNED: Final = "log_pinned"
REJECTING: Final = "route_rejecting"
DEAD_LETTERS: Final = "dead_letters"
REDIRECT: Final = "new_redirect"
OUTAGE: Final = "upstream_down"
FAILING_ADDRESS: Final = "address_down"
PAUSED: Final = "consumer_paused"
_KIND_BY_ALERT: Final = {
    STATE_DIVERGED: DIVERGED,
    LOG_PINNED: PINNED,
    NEW_REDIRECT: REDIRECT,
    ROUTE_REJECTING: REJECTING,
    UPSTREAM_DOWN: OUTAGE,
    ADDRESS_DOWN: FAILING_ADDRESS,
    CONSUMER_PAUSED: PAUSED,
}
_SUBJECT_BY_KIND: Final = {
    BREAKER_OPEN: "consumer",
    DEAD_LETTERS: "consumer",
    REDIRECT: "consumer",
    REJECTING: "route",
    OUTAGE: "upstream",
    FAILING_ADDRESS: "address",
    PAUSED: "consumer",
}
_SUBJECTS_WITH_OWN_FIELD: Final = frozenset({"route", "upstream", "address"})


class AlertCondition(NamedTuple):
    """Key of an alert: its kind, and the consumer, route or node it affects ("" for the cluster)."""

    kind: str
    name: str


AlertTransition = tuple[AlertCondition, bool]
"""A condition, and True if it began or False if it ended."""


class AlertConditionDebouncer:
    """Debouncer that decides when an alert's start or end is reported. Pure; times are in seconds."""

    def __init__(self) -> None:
        self._since_s: dict[AlertCondition, float] = {}
        self._reported: set[AlertCondition] = set()
        self._inherited: set[AlertCondition] = set()

    def reset_for_new_leader(self, previous_leader_alerts: Collection[AlertCondition]) -> None:
        """Forget all alerts, but still report the end of those that the previous leader raised."""
        self._since_s.clear()
        self._reported.clear()
        self._inherited = set(previous_leader_alerts)

    def detect_alert_transitions(
        self,
        now_s: float,
        active: Collection[AlertCondition],
        is_over: Callable[[AlertCondition], bool],
    ) -> list[AlertTransition]:
        """Return the (condition, began) transitions to report, given the `active` conditions.

        An inactive condition is reported as ended only once `is_over` confirms it.
        """
        for gone in self._since_s.keys() - set(active):
            del self._since_s[gone]
        transitions = []
        for condition in active:
            since_s = self._since_s.setdefault(condition, now_s)
            if condition not in self._reported and now_s - since_s >= DEBOUNCE_S:
                self._reported.add(condition)
                transitions.append((condition, True))
        for condition in sorted((self._reported | self._inherited) - set(active)):
            if is_over(condition):
                self._reported.discard(condition)
                self._inherited.discard(condition)
                transitions.append((condition, False))
        return transitions


class _Notification(NamedTuple):
    id: str
    body: bytes
    since_s: float


@dataclass(eq=False)
class WebhookNotifier:
    """Notifier that posts the start and end of alerts to a webhook, one at a time.

    It polls the alert conditions every second, in the reactor thread.
    """

    _log = Logger()

    _clock: Any
    _wall_us: Callable[[], int]
    _engine: RaftEngine
    _dispatcher: Dispatcher
    _create_sender: Callable[[], MessageSender]
    """Raises ConfigurationError if `notify.url` is a secret that cannot be used."""

    def __post_init__(self) -> None:
        self._sender = self._create_sender()
        self._busy_sender: MessageSender | None = None  # that of the request in flight
        self._errors = AttemptErrorTranslator("notify.url")
        self._poll_loop = LoopingCall(self._poll_alert_conditions)
        self._poll_loop.clock = self._clock
        self._cluster_conditions = AlertConditionDebouncer()
        self._node_conditions = AlertConditionDebouncer()
        self._poll_cluster_alerts: Callable[[], list[Alert]] = list
        self._local_route_alerts: Callable[[], list[Alert]] = list
        self._is_leader = False
        self._queue: deque[_Notification] = deque()
        self._attempts = 0
        self.is_failing = False
        """Whether the last attempt failed. A reload resets it, because it may have fixed the cause."""
        self._retry_timer: Timer | None = None
        self._engine.leading_hooks.append(self._on_leadership_changed)

    def start(
        self,
        poll_cluster_alerts: Callable[[], list[Alert]],
        local_route_alerts: Callable[[], list[Alert]],
    ) -> None:
        """Start polling. `poll_cluster_alerts` is called only while this node is leader."""
        self._poll_cluster_alerts = poll_cluster_alerts
        self._local_route_alerts = local_route_alerts
        self._poll_loop.start(POLL_INTERVAL_S, now=False).addErrback(self._log_failure)

    def _log_failure(self, failure: Failure) -> None:
        self._log.failure(
            "the notifier failed, so notifications to notify.url may be missed", failure
        )

    def stop(self) -> None:
        """Stop and drop queued notifications. The next leader reports conditions that persist."""
        if self._poll_loop.running:
            self._poll_loop.stop()
        self._queue.clear()
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None
        if self._busy_sender is not None and self._busy_sender is not self._sender:
            self._busy_sender.abort()
        self._sender.abort()

    def reload_credentials(self) -> bool:
        """Read the URL, secrets and certificates again. A request in flight keeps the old ones.

        Returns False if the URL cannot be loaded, in which case nothing changes.
        """
        try:
            replaced, self._sender = self._sender, self._create_sender()
        except ConfigurationError as error:
            self._log.error("keeping the current notify.url: {error}", error=error)
            return False
        self.is_failing = False
        if replaced is not self._busy_sender:
            replaced.close()
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._post_next_notification()
        return True

    def _on_leadership_changed(self, is_leader: bool) -> None:  # noqa: FBT001  signature of the engine's hook
        """On becoming leader, read the previous leader's alerts before they are overwritten."""
        self._is_leader = is_leader
        if is_leader:
            previous_leader_alerts = (
                self._previous_leader_breaker_alerts() | self._cluster_backpressure_alerts().keys()
            )
            self._cluster_conditions.reset_for_new_leader(previous_leader_alerts)

    def _poll_alert_conditions(self) -> None:
        now_s, reason = self._clock.seconds(), why_node_rejects_messages(self._engine)
        own = {AlertCondition(REFUSED, self._engine.member.node): reason} if reason else {}
        routes = _to_conditions(self._local_route_alerts())
        if routes and self._is_leader_too_old_for_routes():
            own |= routes
        transitions = self._node_conditions.detect_alert_transitions(
            now_s, own, lambda condition: condition not in routes
        )
        self._enqueue_notifications(transitions, own)
        if self._is_leader:
            active = self._cluster_backpressure_alerts() | self._open_breaker_alerts(now_s)
            active |= _to_conditions(self._poll_cluster_alerts()) | self._dead_letter_alerts()
            transitions = self._cluster_conditions.detect_alert_transitions(
                now_s, active, self._is_alert_resolved
            )
            self._enqueue_notifications(transitions, active)

    def _cluster_backpressure_alerts(self) -> dict[AlertCondition, str]:
        reason = why_cluster_rejects_messages(self._engine)
        return {AlertCondition(REFUSED, ""): reason} if reason else {}

    def _is_leader_too_old_for_routes(self) -> bool:
        leader = self._engine.raft.leader
        if self._is_leader or leader is None:
            return False
        return not self._engine.formats.peer_supports_format(leader, ROUTE_REPORTS_SINCE)

    def _dead_letter_alerts(self) -> dict[AlertCondition, str]:
        """Return an alert for each consumer with a new dead letter, or with one that blocks a message."""
        ledger, found = self._engine.ledger, {}
        new_since_us = self._wall_us() - NEW_DEAD_LETTER_S * 1e6
        for consumer in ledger.consumers.values():
            newest = ledger.dead_letters.newest_dead(consumer.id)
            if newest is not None and newest.created_us > new_since_us:
                name = consumer.settings.name
                count = ledger.dead_letters.counts_by_state(consumer.id)["dead"]
                status = f" (the last one after HTTP {newest.status})" if newest.status else ""
                found[AlertCondition(DEAD_LETTERS, name)] = (
                    f"new dead letters{status}; it now has {format_count(count, 'dead letter')}. "
                    f"Run `crowd dlq list --consumer {name}`, fix the cause, then replay or purge them"
                )
        for pipeline in self._dispatcher.pipelines():
            if pipeline.scheduler.queue.is_blocked_by_dead_letter:
                name = pipeline.settings.name
                found[AlertCondition(DEAD_LETTERS, name)] = (
                    'messages wait for a dead letter, because on_dead_letter is "block". '
                    f"Run `crowd dlq list --consumer {name}`, fix the cause, then replay or purge it"
                )
        return found

    def _may_be_blocked(self, name: str) -> bool:
        """Judge by the ledger, because a new pipeline has yet to load its messages."""
        ledger = self._engine.ledger
        return any(
            each.settings.name == name
            and each.settings.dead_letters_block
            and ledger.pending_message_count(each.id)
            and any(ledger.dead_letters.counts_by_state(each.id).values())
            for each in ledger.consumers.values()
        )

    def _open_breaker_alerts(self, now_s: float) -> dict[AlertCondition, str]:
        return {
            AlertCondition(
                BREAKER_OPEN, pipeline.settings.name
            ): pipeline.health.describe_health_problem("held", now_s)
            for pipeline in self._dispatcher.pipelines()
            if pipeline.health.reports_open_breaker
        } | {
            AlertCondition(BREAKER_OPEN, failure.settings.name): failure.describe(now_s)
            for failure in self._dispatcher.failures.values()
        }

    def _previous_leader_breaker_alerts(self) -> set[AlertCondition]:
        """Return the open circuit breakers that the previous leader recorded in the log."""
        ledger = self._engine.ledger
        return {
            AlertCondition(BREAKER_OPEN, consumer.settings.name)
            for consumer in ledger.consumers.values()
            if consumer.replay_of is None
            and (known := ledger.saved_retry_states(consumer.id)) is not None
            and known.opened
        }

    def _is_alert_resolved(self, condition: AlertCondition) -> bool:
        """Return whether an alert has really ended, and is not merely undetected by a new leader."""
        if condition.kind != BREAKER_OPEN:
            return condition.kind != DEAD_LETTERS or not self._may_be_blocked(condition.name)
        ledger = self._engine.ledger
        for pipeline in self._dispatcher.pipelines():
            if pipeline.settings.name == condition.name:
                return bool(pipeline.stats.counts.delivered) or not ledger.pending_message_count(
                    pipeline.consumer
                )
        return True

    def _enqueue_notifications(
        self, transitions: list[AlertTransition], descriptions: Mapping[AlertCondition, str]
    ) -> None:
        member, now_us = self._engine.member, self._wall_us()
        time = datetime.fromtimestamp(now_us / 1e6, UTC).isoformat(timespec="seconds")
        for condition, began in transitions:
            noun = _SUBJECT_BY_KIND.get(condition.kind, "node")
            # The text of such an alert begins with its subject's name.
            has_own_field = noun in _SUBJECTS_WITH_OWN_FIELD
            is_named = condition.name and not (began and has_own_field)
            subject = f"{noun} {condition.name}: " if is_named else ""
            text = descriptions[condition] if began else _RESOLVED_TEXTS[condition.kind]
            notification = {
                "text": f"cluster {member.cluster}: {subject}{text}",
                "what": condition.kind,
                "state": "began" if began else "over",
                "consumer": condition.name if noun == "consumer" else None,
                **({noun: condition.name} if has_own_field else {}),
                "cluster": member.cluster,
                "node": member.node,
                "time": time,
            }
            if len(self._queue) == QUEUE_MAX:
                self._log.error("dropped the oldest notification: the queue for notify.url is full")
                self._queue.popleft()
            name = f"{member.node}-{now_us:x}-{condition.kind}-{quote(condition.name, safe='')}"
            body = msgspec.json.encode(notification)
            self._queue.append(_Notification(name, body, self._clock.seconds()))
        if self._queue and self._busy_sender is None and self._retry_timer is None:
            self._post_next_notification()

    def _post_next_notification(self) -> None:
        self._retry_timer, self._busy_sender = None, self._sender
        notification = self._queue[0]
        self._attempts += 1
        headers = ((b"Content-Type", b"application/json"),)
        message = Message(b"POST", b"/", headers, notification.body, self._wall_us(), b"", b"http")
        metadata = DeliveryMetadata(notification.id, Position(0), self._attempts)
        sent = maybeDeferred(self._sender.attempt, message, metadata)
        sent.addErrback(self._errors.failure_to_result)
        sent.addCallback(self._on_webhook_response, notification).addErrback(self._log_failure)

    def _on_webhook_response(self, response: AttemptResult, notification: _Notification) -> None:
        sender, self._busy_sender = self._busy_sender, None
        if not self._poll_loop.running:
            return
        if sender is not None and sender is not self._sender:
            sender.close()
        delay_s = 0.0
        self.is_failing = outcome_of(response) is not Outcome.DELIVERED
        if not self.is_failing:
            self._dequeue_notification(notification)
        elif self._clock.seconds() - notification.since_s >= EXPIRY_S:
            self._log.error(
                "dropped a notification after retrying notify.url for an hour: {words}",
                words=describe_result(response),
            )
            self._dequeue_notification(notification)
        else:
            if self._attempts == 1:
                self._log.warn(
                    "failed to send a notification to notify.url, will retry: {words}",
                    words=describe_result(response),
                )
            delay_s = exponential_delay_s(self._attempts, 2.0, RETRY_MAX_S)
        if self._queue:
            self._retry_timer = self._clock.callLater(delay_s, self._post_next_notification)

    def _dequeue_notification(self, notification: _Notification) -> None:
        self._attempts = 0
        if self._queue and self._queue[0] is notification:  # unless the full queue dropped it
            self._queue.popleft()


def _to_conditions(alerts: Iterable[Alert]) -> dict[AlertCondition, str]:
    """Return the conditions and texts of those `alerts` that are worth a notification."""
    return {
        AlertCondition(_KIND_BY_ALERT[each.name], each.who): f"{each.title}. {each.why}. {each.do}"
        for each in alerts
        if each.name in _KIND_BY_ALERT
    }


_RESOLVED_TEXTS: Final = {
    BREAKER_OPEN: "circuit breaker closed, delivery has resumed",
    REFUSED: "accepting messages again",
    REJECTING: "no longer rejecting most requests",
    OUTAGE: "requests no longer fail on every address",
    FAILING_ADDRESS: "no longer reported as down",
    PAUSED: "resumed, or its backlog has stopped growing",
    DEAD_LETTERS: "no dead letters from the last 15 minutes remain, and none blocks a message",
    DIVERGED: "its state hash is no longer different or missing",
    PINNED: "pending messages no longer prevent log compaction",
}
