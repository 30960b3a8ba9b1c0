"""Delivery pipeline for a consumer that receives batches.

Reads messages into the pending batch, a limited number per turn, and starts the requests that
``crowd.delivery.planning.batch_plan`` schedules. Every request uses the batch format: a probe, a
letter or an isolated message is a batch of one.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from crowd.delivery.lane import MEND_S, Lane
from crowd.delivery.planning.batch_plan import BatchPlan
from crowd.delivery.planning.outcome import Failed, Outcome, in_words
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import Naming
from crowd.model.errors import MalformedMessageError
from crowd.model.message import decode_message

if TYPE_CHECKING:
    from collections.abc import Sequence

    from twisted.internet.defer import Deferred

    from crowd.delivery.planning.outcome import Answer
    from crowd.delivery.planning.rules import Rules
    from crowd.delivery.planning.trial import Attempt, Remembered
    from crowd.delivery.ports import Courier
    from crowd.model.message import Message, Position

PORTION: Final = 64
"""Maximum messages read per turn: typically half a millisecond, during which other pipelines wait.
"""

PORTION_BYTES_MAX: Final = 256 << 10
"""Maximum bytes read per turn, because decoding copies them."""

HEAD_SHARE: Final = 4
"""A message counts as the larger of its body and a quarter of its stored size. A batch therefore
uses at most four times its byte limit in memory, however large the headers are.
"""


class BatchLane(Lane):
    """Batch delivery to one consumer, while this node is the leader."""

    plan: BatchPlan

    def _plan_from(
        self, rules: Rules, watermark: Position, now_s: float, remembered: Remembered | None
    ) -> BatchPlan:
        self._messages: dict[Position, Message] = {}  # contents of the pending batch
        return BatchPlan(rules, watermark, None, now_s, remembered)

    def start_one(self, now_s: float) -> bool:
        """Start a due request or fill the pending batch; return whether any work was done."""
        courier, plan = self._courier, self.plan
        if courier is None or not self._has_memory:
            return False
        if plan.hold.held:
            return super().start_one(now_s)
        letter = plan.next_letter(now_s)
        if letter is not None:
            self._start_letter(letter, courier)
            return True
        if not plan.is_full:
            if self._gather(now_s):
                return True
            if self._more and self._read_from_s <= now_s and plan.wants():
                return False  # the next ledger poll adds messages or shows that there are no more
        return self._start_batch(courier, now_s)

    def _gather(self, now_s: float) -> bool:
        """Read messages into the pending batch; return whether there were any."""
        plan, messages = self.plan, self._messages
        if messages and not plan.gathered:
            messages.clear()  # the scheduler returned them to its queue
        read_bytes = count = 0
        for count, trial in enumerate(islice(plan.choose(now_s), PORTION), 1):  # noqa: B007
            position = trial.position
            if self._is_settled_meanwhile(position, again=trial.attempts > 0):
                plan.set_out(trial, now_s)
                plan.drop(position)
                continue
            stored = self._stored(position)
            if stored is None:
                plan.set_out(trial, now_s)
                plan.postpone(position, now_s + MEND_S)
                continue
            read_bytes += len(stored)
            try:
                message = decode_message(stored)
            except MalformedMessageError as error:
                self.counts.attempts += 1
                plan.set_out(trial, now_s)
                self._answered(Failed(FailureKind.UNDELIVERABLE, str(error)), position)
                continue
            messages[position] = message
            plan.gather(trial, max(len(message.body), len(stored) // HEAD_SHARE), now_s)
            if read_bytes >= PORTION_BYTES_MAX:
                break
        return count > 0

    def _start_batch(self, courier: Courier, now_s: float) -> bool:
        """Send the pending batch if it is due; return whether it was."""
        ledger = self._around.ledger
        batch = self.plan.next_batch(
            now_s, lambda positions: ledger.settled_of(self.consumer, positions)
        )
        if batch is None:
            return False
        if batch:
            self._send_batch(batch, courier)
        return True

    def _send_batch(self, batch: Sequence[Attempt], courier: Courier) -> None:
        self.counts.attempts += len(batch)
        ids, messages = self._around.ledger.ids, self._messages
        awaited = [
            (place, attempt.position)
            for place, attempt in enumerate(batch)
            if messages[attempt.position].headers[-1:] == self._mark
        ]
        repeatable = self.plan.rules.idempotent
        items = [
            (
                messages.pop(position),
                Naming(
                    ids.of(position), position, attempt.number, self.is_replay, False, repeatable
                ),
            )
            for attempt in batch
            for position in (attempt.position,)
        ]
        memory, size = self._around.memory, sum(len(message.body) for message, _ in items)
        memory.reserve(self, size)
        answered = courier.attempt_batch(items).addCallback(memory.release, self, size)
        began = self._around.clock.seconds(), [message.received_us for message, _ in items]
        positions = [each.position for each in batch]
        answered.addCallback(self._batch_answered, positions, began, awaited)
        answered.addErrback(self._broke)

    def _ask(self, courier: Courier, message: Message, naming: Naming) -> Deferred[Answer]:
        return courier.attempt_batch([(message, naming)]).addCallback(lambda answers: answers[0])

    def _batch_answered(
        self, answers: Sequence[Answer], positions: Sequence[Position],
        began: tuple[float, Sequence[int]],
        awaited: Sequence[tuple[int, Position]] = (),
    ) -> None:  # fmt: skip
        """Process the results of one batch request. Called once per request, in the reactor.

        `began` has the request's start time and the messages' arrival times in microseconds since
        1970. `awaited` has the batch offset and position of each message whose producer is waiting.
        """
        if self._closed:
            late = dict(zip(positions, answers, strict=True))
            self._heard_late(late, {position for _, position in awaited})
            return
        around, plan, counts = self._around, self.plan, self.counts
        now_s = around.clock.seconds()
        dead = len(plan.endings.dead)
        outcomes = plan.answered_batch(positions[0], answers, now_s, around.chance.random())
        for position, answer, outcome in zip(positions, answers, outcomes, strict=True):
            self._note(position, answer, outcome, now_s, None)
        self.times.attempts.note(now_s - began[0])
        delivered, died = outcomes.count(Outcome.DELIVERED), len(plan.endings.dead) - dead
        if delivered and not self.is_replay:
            pairs_us = zip(outcomes, began[1], strict=True)
            taken_us = [us for outcome, us in pairs_us if outcome is Outcome.DELIVERED]
            self.times.delivered(taken_us, now_s)
        failed = len(outcomes) - delivered - died
        unknown = min(failed, outcomes.count(Outcome.UNKNOWN))
        counts.delivered += delivered
        counts.unknown += unknown
        counts.retried += failed - unknown
        pairs = zip(answers, outcomes, strict=True)
        bad = next((answer for answer, outcome in pairs if outcome is not Outcome.DELIVERED), None)
        if died and bad is not None:
            self._buries(died, now_s, bad)
        elif delivered:
            self._reports.heard(now_s)
        if not plan.rules.idempotent:
            self._reports.hurry(now_s)
        self.last_problem = "" if bad is None else in_words(bad)
        for place, position in awaited:
            answer = answers[place]
            if outcomes[place] is Outcome.DELIVERED:
                ending = self._response("delivered", answer)
                around.awaited.delivered(self.consumer, position, ending, now_s)
            elif any(each.position == position for each in plan.endings.dead[dead:]):
                self._ended("dead", position, answer, now_s)
        self.stirred = True
        around.wake()
