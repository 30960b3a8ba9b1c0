"""Webhook notifications to `notify.url` about open circuit breakers and refused producers.

One notification is sent when a condition begins and one when it ends. They use the same sender as a
consumer, including its egress filter and credentials. The leader reports cluster-wide conditions.
Each node reports its own: a full disk, or no known leader. For example:

1. Node a leads. The breaker of consumer `api` stays open for `AFTER_S`, so a sends "began".
2. Node a dies and b takes over. The log records the open breaker, so b sends "began" again.
3. A delivery to `api` succeeds, and b sends "over".
"""

from __future__ import annotations

from collections import deque
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from crowd.delivery.planning.outcome import Outcome, in_words, outcome_of
from crowd.delivery.trouble import sentence
from crowd.http.client.request import Naming
from crowd.model.message import Message, Position
from crowd.node.alerts import common_refusal, own_refusal

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping

    from twisted.python.failure import Failure

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.delivery.planning.outcome import Answer
    from crowd.delivery.ports import Courier
    from crowd.model.clock import Timer
    from crowd.raft.engine import Engine

LOOK_S: Final = 1.0

AFTER_S: Final = 10.0
"""Shorter conditions, such as a consumer restart or an election, are not reported."""

RETRY_MOST_S: Final = 60.0
GIVE_UP_S: Final = 3600.0
"""Age at which an undelivered notification is dropped as stale."""

WAITING_MAX: Final = 64
"""Maximum queued notifications (about 30 KB). Beyond that the oldest is dropped."""

HELD: Final = "consumer_held"
REFUSED: Final = "producers_refused"


class Trouble(NamedTuple):
    """A condition and the consumer or node that it affects; ``who`` is "" for the cluster."""

    what: str
    who: str


class ToldTroubles:
    """Debounces conditions and tracks the reported ones. Pure; times are seconds on any clock."""

    def __init__(self) -> None:
        self._since_s: dict[Trouble, float] = {}
        self._told: set[Trouble] = set()
        self._before: set[Trouble] = set()

    def begin(self, before: Collection[Trouble]) -> None:
        """Reset after a leader change. The old leader may have reported those in `before`."""
        self._since_s.clear()
        self._told.clear()
        self._before = set(before)

    def look(
        self, now_s: float, there: Collection[Trouble], is_over: Callable[[Trouble], bool]
    ) -> list[tuple[Trouble, bool]]:
        """Return the (condition, began) transitions to report, given the active ones `there`.

        An inactive condition is reported as ended only once `is_over` confirms it.
        """
        for gone in self._since_s.keys() - set(there):
            del self._since_s[gone]
        news = []
        for trouble in there:
            since_s = self._since_s.setdefault(trouble, now_s)
            if trouble not in self._told and now_s - since_s >= AFTER_S:
                self._told.add(trouble)
                news.append((trouble, True))
        for trouble in sorted((self._told | self._before) - set(there)):
            if is_over(trouble):
                self._told.discard(trouble)
                self._before.discard(trouble)
                news.append((trouble, False))
        return news


class _Notice(NamedTuple):
    id: str
    body: bytes
    since_s: float


class Notices:
    """Polls conditions every second and posts changes one at a time, in the reactor thread."""

    _log = Logger()

    def __init__(
        self, clock: Any, wall_us: Callable[[], int], engine: Engine, dispatcher: Dispatcher,
        courier: Courier,
    ) -> None:  # fmt: skip
        """`courier` is the sender for `notify.url`. Polling begins with `start`."""
        self._clock = clock
        self._wall_us = wall_us
        self._engine = engine
        self._dispatcher = dispatcher
        self._courier = courier
        self._looking = LoopingCall(self._look)
        self._looking.clock = clock
        self._of_cluster, self._own = ToldTroubles(), ToldTroubles()
        self._leads = False
        self._waiting: deque[_Notice] = deque()
        self._attempts = 0
        self._is_busy = False
        self._again: Timer | None = None
        engine.leading_hooks.append(self._leading)

    def start(self) -> None:
        """Start polling."""
        self._looking.start(LOOK_S, now=False).addErrback(self._failed)

    def _failed(self, failure: Failure) -> None:
        self._log.failure("looking for troubles failed, so notify.url may hear of none", failure)

    def stop(self) -> None:
        """Stop and drop queued notifications. The next leader reports conditions that persist."""
        if self._looking.running:
            self._looking.stop()
        self._waiting.clear()
        if self._again is not None:
            self._again.cancel()
            self._again = None
        self._courier.abort()

    def _leading(self, leads: bool) -> None:  # noqa: FBT001  signature of the engine's hook
        """Read the previous leader's conditions now, before this leader overwrites them."""
        self._leads = leads
        if leads:
            self._of_cluster.begin(self._held_before() | self._cluster_refuses().keys())

    # --- Conditions -------------------------------------------------------------------------------

    def _look(self) -> None:
        now_s = self._clock.seconds()
        own = self._node_refuses()
        self._tell(self._own.look(now_s, own, lambda _: True), own)
        if self._leads:
            there = self._cluster_refuses() | self._held(now_s)
            self._tell(self._of_cluster.look(now_s, there, self._is_over), there)

    def _node_refuses(self) -> dict[Trouble, str]:
        """Return the node-local refusal condition and its reason, if there is one."""
        words = own_refusal(self._engine)
        return {Trouble(REFUSED, self._engine.member.node): words} if words else {}

    def _cluster_refuses(self) -> dict[Trouble, str]:
        """Return the cluster-wide refusal condition and its reason, if there is one."""
        words = common_refusal(self._engine)
        return {Trouble(REFUSED, ""): words} if words else {}

    def _held(self, now_s: float) -> dict[Trouble, str]:
        return {
            Trouble(HELD, lane.definition.name): sentence("held", lane, now_s)
            for lane in self._dispatcher.lanes()
            if lane.plan.hold.held and not lane.is_replay
        }

    def _held_before(self) -> set[Trouble]:
        """Return the open circuit breakers that the previous leader recorded in the log."""
        ledger = self._engine.ledger
        return {
            Trouble(HELD, consumer.definition.name)
            for consumer in ledger.consumers.values()
            if consumer.replay_of is None
            and (known := ledger.remembered(consumer.id)) is not None
            and known.opened
        }

    def _is_over(self, trouble: Trouble) -> bool:
        """Return whether an inactive condition has ended: a new leader may not see it yet."""
        if trouble.what == REFUSED:
            return True
        ledger = self._engine.ledger
        for lane in self._dispatcher.lanes():
            if lane.definition.name == trouble.who:
                return bool(lane.counts.delivered) or not ledger.backlog(lane.consumer)
        return True

    # --- Sending ----------------------------------------------------------------------------------

    def _tell(self, news: list[tuple[Trouble, bool]], words: Mapping[Trouble, str]) -> None:
        member, now_us = self._engine.member, self._wall_us()
        time = datetime.fromtimestamp(now_us / 1e6, UTC).isoformat(timespec="seconds")
        for trouble, began in news:
            subject = f"consumer {trouble.who}" if trouble.what == HELD else f"node {trouble.who}"
            said = words[trouble] if began else _OVER[trouble.what]
            notice = {
                "text": f"cluster {member.cluster}: {subject + ': ' if trouble.who else ''}{said}",
                "what": trouble.what,
                "state": "began" if began else "over",
                "consumer": trouble.who if trouble.what == HELD else None,
                "cluster": member.cluster,
                "node": member.node,
                "time": time,
            }
            if len(self._waiting) == WAITING_MAX:
                self._log.error("a notice is given up, as too many wait for notify.url")
                self._waiting.popleft()
            name = f"{member.node}-{now_us:x}-{trouble.what}-{trouble.who}"
            body = msgspec.json.encode(notice)
            self._waiting.append(_Notice(name, body, self._clock.seconds()))
        if self._waiting and not self._is_busy and self._again is None:
            self._try()

    def _try(self) -> None:
        """Post the oldest queued notification."""
        self._again, self._is_busy = None, True
        notice = self._waiting[0]
        self._attempts += 1
        headers = ((b"Content-Type", b"application/json"),)
        message = Message(b"POST", b"/", headers, notice.body, self._wall_us(), b"", b"http")
        naming = Naming(notice.id, Position(0), self._attempts)
        answered = self._courier.attempt(message, naming)
        answered.addCallback(self._answered, notice).addErrback(self._failed)

    def _answered(self, answer: Answer, notice: _Notice) -> None:
        self._is_busy = False
        if not self._looking.running:
            return
        delay_s = 0.0
        if outcome_of(answer) is Outcome.DELIVERED:
            self._done(notice)
        elif self._clock.seconds() - notice.since_s >= GIVE_UP_S:
            self._log.error("a notice is given up: {words}", words=in_words(answer))
            self._done(notice)
        else:
            if self._attempts == 1:
                self._log.warn(
                    "notify.url took no notice, and is tried again: {words}", words=in_words(answer)
                )
            delay_s = min(RETRY_MOST_S, 2.0 ** min(self._attempts, 10))
        if self._waiting:
            self._again = self._clock.callLater(delay_s, self._try)

    def _done(self, notice: _Notice) -> None:
        self._attempts = 0
        if self._waiting and self._waiting[0] is notice:  # unless the full queue dropped it
            self._waiting.popleft()


_OVER: Final = {HELD: "it takes messages again", REFUSED: "messages are accepted again"}
