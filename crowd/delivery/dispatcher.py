"""Time-slices the consumers' delivery pipelines on the leader (docs/internals/delivery.md).

In a *slice*, every pipeline that has a new event or a due timer polls the ledger and may start one
attempt. The remaining time goes to those pipelines in order of backlog, smallest first. Each
pipeline's scheduler chooses the attempts, and its sender performs them.
A slice runs immediately after entries are applied. One is also scheduled when a response leaves
work to do, and at the earliest due time of any pipeline. No timer runs while idle. While producers
are waiting, a budget limits slices and response handling to the time that the reactor's other work
leaves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from crowd.delivery.awaited import Awaited
from crowd.delivery.batch_lane import BatchLane
from crowd.delivery.entries import Entries
from crowd.delivery.lane import Counts, Lane, Surroundings
from crowd.delivery.memory_budget import MemoryBudget
from crowd.delivery.planning.attempts import Attempts
from crowd.delivery.planning.outcome import in_words
from crowd.delivery.planning.pace import TimeBudget
from crowd.delivery.trouble import cause_of_hold, troubles_of
from crowd.model.command import Purge
from crowd.model.errors import FatalError
from crowd.model.message import ConsumerId, Position  # noqa: TC001  msgspec reads the types of `DeliveryProgress`

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Sequence

    from crowd.delivery.planning.trial import Remembered
    from crowd.delivery.ports import CourierFactory, Leadership, LedgerView
    from crowd.model.clock import Clock, Timer
    from crowd.model.definition import ConsumerDefinition

SLICE_S: Final = 0.005
"""Maximum length of a slice: the same as for applying entries, and a tenth of a heartbeat."""

FENCED_S: Final = 0.05
"""Polling interval while the leader lease is not valid: at most one heartbeat interval."""

DRAIN_S: Final = 3.0
"""How long shutdown waits for attempts in flight. Attempts that take longer are repeated."""

DRAIN_LOOK_S: Final = 0.02

EXPIRE_EVERY_S: Final = 60.0
"""Interval for checking dead letters for expiry, while any exist. Their maximum age is in days."""

EXPIRE_MAX: Final = 100
"""Maximum letters expired at once, which takes a millisecond. The rest follow a second later."""


class DeliveryProgress(msgspec.Struct, frozen=True):
    """One consumer's delivery status, for operators and metrics.

    Counters reset with each leadership.
    - ``held``: why no attempt can start, or ""; ``held_for_s``: the remaining time, if known.
    - ``breaker``: ``closed``, ``open``, or ``probing`` (open, with an attempt in flight);
      ``since_s``: the time since it opened or closed.
    - ``cause`` and ``do``: a keyword for why the breaker is open, and advice.
    - ``alarm``: dead letters are at their limit, and an operator must act.
    - ``limit``: the current concurrency limit.
    - ``troubles``: for each health condition, its description, duration and advice.
    - ``last_answer``: the result of the last attempt, ``last_answer_s`` ago.
    - ``answers``: recent results with their ages in seconds, oldest first.
    - ``next_s``: the time until the next attempt, or None if none is scheduled.
    - ``per_s``: deliveries per second.
    - ``leader``: the node that reported this status, ``age_s`` ago.
    """

    consumer: ConsumerId
    name: str
    paused: bool
    breaker: str
    held: str
    held_for_s: float | None
    alarm: bool
    watermark: Position
    cursor: Position
    backlog: int
    limit: int
    in_flight: int
    waiting: int
    in_line: int
    attempts: int
    delivered: int
    retried: int
    unknown: int
    dead: int
    last_problem: str
    troubles: dict[str, str]
    last_answer: str = ""
    last_answer_s: float | None = None
    since_s: float | None = None
    next_s: float | None = None
    per_s: float = 0.0
    leader: str | None = None
    age_s: float | None = None
    answers: tuple[tuple[str, float], ...] = ()
    cause: str = ""
    do: str = ""


class Dispatcher(Service):
    """Delivers accepted messages while this node is the leader. Used in the reactor thread only."""

    _log = Logger()
    name = "dispatcher"

    def __init__(
        self,
        clock: Clock,
        chance: random.Random,
        ledger: LedgerView,
        leadership: Leadership,
        couriers: CourierFactory,
        producers_wait: Callable[[], bool],
        on_fatal: Callable[[FatalError], None],
        worked_s: Callable[[], float] | None = None,
    ) -> None:
        """Create a dispatcher that is idle until `lead` is called.

        `clock` is monotonic. `on_fatal` is called at most once, with the error that must stop the
        node. `worked_s` returns the reactor thread's CPU time in seconds; it defaults to elapsed
        time.
        """
        self._clock = clock
        self._ledger = ledger
        self._leadership = leadership
        self._producers_wait = producers_wait
        self._on_fatal = on_fatal
        self._worked_s = worked_s or clock.seconds
        self._left_off_s = 0.0  # thread CPU time when the last slice ended or was deferred
        self._answers_s = 0.0  # time spent handling responses since then
        self._entries = Entries(leadership.messages)
        self.awaited = Awaited()
        self.attempts = Attempts()
        self.memory = MemoryBudget()
        self.awaited.is_put_off = self._puts_off
        self._around = Surroundings(
            clock, chance, ledger, leadership, self._entries, couriers, self.awaited, self.attempts,
            self.memory, self._wake, self._fail,
        )  # fmt: skip
        self._lanes: dict[ConsumerId, Lane] = {}
        self._leads = False
        self.since_s = 0.0
        """When this node last started delivering."""
        self._draining = False
        self._failed = False
        self._working = False
        self._next: Timer | None = None
        self._next_s = 0.0
        self._first = 0
        self._passed_over = False
        self._expire_s = float("-inf")
        self.budget = TimeBudget()

    # --- Events ---

    def lead(self) -> None:
        """Start delivering from the ledger's current state.

        Call this once the node is the leader *and* has applied every entry of earlier terms. Then
        only attempts whose outcomes never reached the log are repeated (I4).
        """
        if self._leads or self._draining or self._failed:
            return
        self._leads = True
        self.since_s = self._clock.seconds()
        self._log.info("delivers from here on")
        self.advanced()

    def unlead(self) -> None:
        """Stop delivering. Results of attempts in flight are ignored; the next leader repeats them."""
        if not self._leads:
            return
        self._leads = False
        self._log.info("delivers no more")
        self._close_lanes(at_once=False)

    def advanced(self) -> None:
        """Run a slice now, after entries were applied and local producers were notified.

        Deferring it to another reactor turn would delay a new message by a millisecond or two,
        while a busy leader reads its sockets.
        """
        if self._leads:
            self._follow_definitions()
            if not self._working:
                self._slice()

    def letters_came(self) -> None:
        """Recheck letters whose payloads were missing, after some arrived on this node."""
        for lane in self._lanes.values():
            if lane.letters_came():
                self._wake()

    def report(self) -> None:
        """Propose all pending outcomes and retry state, before a leadership transfer."""
        for lane in self._lanes.values():
            lane.abandon_unrepeatable()
            lane.settle(self._clock.seconds(), at_once=True)

    def spent(self, seconds: float) -> None:
        """Charge the time budget for handling responses outside a slice."""
        self.budget.work(seconds)
        self._answers_s += seconds

    # --- Lifecycle ---

    def stopService(self) -> Deferred[None]:  # noqa: N802  Twisted's name
        """Stop starting attempts, wait up to `DRAIN_S` for those in flight, and propose the outcomes.

        Stop the dispatcher before the engine, so that the engine hands over a complete log.
        """
        super().stopService()  # type: ignore[no-untyped-call]  # Twisted's
        self._draining = True
        drained: Deferred[None] = Deferred()
        self._drain(self._clock.seconds() + DRAIN_S, drained)
        return drained

    def _drain(self, until_s: float, drained: Deferred[None]) -> None:
        now_s = self._clock.seconds()
        is_busy = any(lane.plan.in_flight for lane in self._lanes.values())
        if now_s < until_s and (is_busy or self.awaited.has_uncommitted):
            self._clock.callLater(DRAIN_LOOK_S, self._drain, until_s, drained)
            return
        self.report()
        self._leads = False
        self._close_lanes(at_once=True)
        drained.callback(None)

    def _puts_off(self, consumer: ConsumerId, position: Position) -> bool:
        lane = self._lanes.get(consumer)
        return lane is not None and lane.puts_off(position)

    def _close_lanes(self, *, at_once: bool) -> None:
        for lane in self._lanes.values():
            lane.close(at_once=at_once)
        self._lanes.clear()
        self._entries.clear()
        self.awaited.clear()
        self.attempts.clear()
        self._ask_nothing()

    def _follow_definitions(self) -> None:
        """Create, update and close pipelines to match the ledger's consumers.

        Only pipelines whose consumer has changes get a turn, so a message's cost depends on its own
        consumers alone.
        """
        for gone in self._lanes.keys() - self._ledger.consumers.keys():
            self._lanes.pop(gone).close()
            self.awaited.gone(gone)
        self.memory.consumers = len(self._ledger.consumers)
        for consumer, known in self._ledger.consumers.items():
            lane = self._lanes.get(consumer)
            if lane is None:
                lane = self._lanes[consumer] = _lane_of(consumer, known.definition, self._around)
            elif lane.news == known.news:
                continue
            elif lane.definition is not known.definition:
                lane = self._lanes[consumer] = self._redefined(lane, known.definition)
            lane.news = known.news
            lane.stirred = True

    def _redefined(self, lane: Lane, definition: ConsumerDefinition) -> Lane:
        """Apply a changed definition to a pipeline; return that pipeline or its replacement."""
        if lane.fits(definition):
            lane.redefine(definition)
            return lane
        # Attempts in flight used the old ordering. They are repeated unless they succeed soon.
        now_s = self._clock.seconds()
        lane.abandon_unrepeatable()
        lane.settle(now_s, at_once=True)
        lane.give_way()
        before = lane.plan.remember(now_s)
        return _lane_of(lane.consumer, definition, self._around, before)

    # --- Slices -------------------------------------------------------------------------------------

    def _wake(self, within_s: float = 0.0) -> None:
        """Schedule a slice; calls are coalesced. A running slice schedules its own successor."""
        if not self._working:
            self._ask(within_s)

    def _ask(self, delay_s: float) -> None:
        """Schedule the next slice to run within `delay_s`."""
        next_s = self._clock.seconds() + delay_s
        if self._next is not None:
            if self._next_s <= next_s:
                return
            self._next.cancel()
        self._next_s = next_s
        self._next = self._clock.callLater(delay_s, self._asked)

    def _asked(self) -> None:
        self._next = None
        self._slice()

    def _ask_nothing(self) -> None:
        if self._next is not None:
            self._next.cancel()
            self._next = None

    def _slice(self) -> None:
        if not self._leads:
            return
        started_s = self._clock.seconds()
        if self._next_s <= started_s:
            self._ask_nothing()  # this slice replaces the scheduled one
        slice_s = SLICE_S
        if self._producers_wait() and not self.awaited.asked:  # else they wait for delivery itself
            slice_s = self.budget.slice_s(started_s, self._others_s())
            if slice_s <= 0:
                self._leave_off()
                self._ask(self.budget.wait_s(started_s))
                return
        self._working = True
        try:
            delay_s = self._work(started_s, slice_s)
        except FatalError as error:
            self._fail(error)
            return
        except Exception as error:  # noqa: BLE001  whatever it is, what follows is not to be trusted
            self._log.failure("delivery failed")
            self._fail(FatalError(f"delivery failed: {error!r}"))
            return
        finally:
            self._working = False
            self.budget.work(self._clock.seconds() - started_s)
            self._leave_off()
        if delay_s is not None:
            self._ask(delay_s)

    def _others_s(self) -> float:
        """Return the thread's CPU time spent on other work since the last slice."""
        return max(0.0, self._worked_s() - self._left_off_s - self._answers_s)

    def _leave_off(self) -> None:
        self._left_off_s = self._worked_s()
        self._answers_s = 0.0

    def _fail(self, error: FatalError) -> None:
        if self._failed:
            return
        self._failed = True
        self._leads = False
        self._close_lanes(at_once=True)
        self._on_fatal(error)

    def _work(self, started_s: float, slice_s: float) -> float | None:
        """Run one slice; return the seconds until the next, or None if none is needed."""
        known = self._ledger.consumers
        there = [lane for consumer, lane in self._lanes.items() if consumer in known]
        lanes = self._in_turn([lane for lane in there if lane.wants_turn(started_s)])
        if started_s >= self._expire_s and not self._draining:
            self._expire(started_s)
        may_start = self._give_turns(lanes, started_s, started_s + slice_s)
        if self._draining:
            return None
        for lane in lanes:
            lane.due_s = lane.next_due_s()
        if not may_start:
            return FENCED_S
        if any(lane.stirred for lane in lanes):
            return 0.0  # an attempt completed synchronously
        dues = [lane.due_s for lane in there if lane.due_s is not None]
        if self._ledger.letters:
            dues.append(self._expire_s)
        return max(0.0, min(dues) - self._clock.seconds()) if dues else None

    def _in_turn(self, lanes: list[Lane]) -> list[Lane]:
        """Order the pipelines for their first attempts, smallest backlog first.

        If the previous slice ran out of time, rotate the order instead, so that no pipeline
        starves.
        """
        if not self._passed_over:
            known = self._ledger.consumers
            return sorted(lanes, key=lambda lane: known[lane.consumer].backlog)
        self._first = (self._first + 1) % max(1, len(lanes))
        return [*lanes[self._first :], *lanes[: self._first]]

    def _give_turns(self, lanes: Sequence[Lane], now_s: float, until_s: float) -> bool:
        """Let each pipeline poll the ledger and start due attempts until `until_s`.

        Each pipeline first gets one attempt. The rest of the slice goes to them in order of
        backlog, smallest first, so a shortage of time only slows consumers that are already behind.
        Replays come last. Returns False if attempts are not allowed (I4).
        """
        may_start, still = not self._draining, []
        self._passed_over = False
        for lane in lanes:
            lane.stirred = False
            lane.look(now_s)
            lane.settle(now_s)
            if may_start and now_s >= until_s:
                self._passed_over = True
                continue
            may_start = may_start and self._leadership.may_attempt()
            if may_start and (lane.is_replay or lane.start_one(now_s)):
                still.append(lane)
            now_s = self._clock.seconds()
        known = self._ledger.consumers
        for lane in sorted(still, key=lambda each: (each.is_replay, known[each.consumer].backlog)):
            while now_s < until_s:
                if not self._leadership.may_attempt():
                    return False
                if not lane.start_one(now_s):
                    break
                now_s = self._clock.seconds()
        return may_start

    def _expire(self, now_s: float) -> None:
        """Propose purging the dead letters that exceed their consumer's maximum age."""
        numbers = self._ledger.expired(self._leadership.log_time_us(), EXPIRE_MAX)
        if numbers and self._leadership.propose(Purge("age", tuple(numbers))):
            self._log.info(
                "dead letters {first} to {last} are past their age: {count} are given up",
                first=numbers[0],
                last=numbers[-1],
                count=len(numbers),
            )
        self._expire_s = now_s + (1.0 if len(numbers) == EXPIRE_MAX else EXPIRE_EVERY_S)

    # --- Queries ---

    def lanes(self) -> tuple[Lane, ...]:
        """Return the pipelines; a follower has none."""
        return tuple(self._lanes.values())

    def progress(self) -> tuple[DeliveryProgress, ...]:
        """Return each consumer's delivery status, ordered by id. A follower reports them as idle."""
        return tuple(self._progress(consumer) for consumer in sorted(self._ledger.consumers))

    def _progress(self, consumer: ConsumerId) -> DeliveryProgress:
        known = self._ledger.consumers[consumer]
        watermark = self._ledger.watermark(consumer)
        lane = self._lanes.get(consumer)
        now_s = self._clock.seconds()
        plan = lane.plan if lane is not None else None
        held, until_s = plan.held(now_s) if plan is not None else ("", None)
        counts = lane.counts if lane is not None else Counts()
        return DeliveryProgress(
            consumer=consumer,
            name=known.definition.name,
            paused=known.paused,
            breaker=plan.hold.state if plan is not None else "closed",
            held=held,
            held_for_s=None if until_s is None else max(0.0, until_s - now_s),
            alarm=plan is not None and bool(plan.aside),
            watermark=watermark,
            cursor=plan.cursor if plan is not None else watermark,
            backlog=known.backlog,
            limit=plan.pace.limit if plan is not None else known.definition.concurrency,
            in_flight=plan.in_flight if plan is not None else 0,
            waiting=plan.waiting if plan is not None else 0,
            in_line=plan.in_line if plan is not None else 0,
            last_problem=lane.last_problem if lane is not None else "",
            troubles=troubles_of(lane, now_s) if lane is not None else {},
            **msgspec.structs.asdict(counts),
            **({} if lane is None else _lately(lane, now_s)),
        )

    def lane(self, consumer: ConsumerId) -> Lane | None:
        """Return a consumer's pipeline, if this node delivers to it. Callers must not modify it."""
        return self._lanes.get(consumer)


def _lately(lane: Lane, now_s: float) -> dict[str, Any]:
    """Return the `DeliveryProgress` fields that describe recent activity."""
    last, next_s = lane.lately.last, lane.plan.next_due_s()
    cause, do = cause_of_hold(lane) if lane.plan.hold.held else ("", "")
    return {
        "last_answer": "" if last is None else in_words(last.answer),
        "last_answer_s": None if last is None else now_s - last.at_s,
        "since_s": now_s - max(lane.lately.since_s, lane.plan.hold.since_s),
        "next_s": None if next_s is None else max(0.0, next_s - now_s),
        "per_s": lane.lately.per_s(now_s, lane.counts.delivered),
        "answers": tuple((in_words(each.answer), now_s - each.at_s) for each in lane.lately.tried),
        "cause": cause,
        "do": do,
    }


def _lane_of(
    consumer: ConsumerId,
    definition: ConsumerDefinition,
    around: Surroundings,
    before: Remembered | None = None,
) -> Lane:
    """Create the single-message or batch pipeline for a definition; see `Lane` for `before`."""
    lane = Lane if definition.batch is None else BatchLane
    return lane(consumer, definition, around, before)
