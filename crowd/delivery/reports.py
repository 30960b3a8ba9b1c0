"""Proposes one consumer's delivery progress to the log.

Batches and paces the proposals for deliveries, new dead letters, delivered letters and retry state.
``crowd.delivery.planning.plan`` produces them, and ``crowd.ledger`` applies them.
Proposals can be lost in a leader change. The next leader then finds the same messages pending and
attempts them again (I4).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from msgspec.structs import replace

from crowd.delivery.planning.outcome import Answered, last_words
from crowd.delivery.planning.trial import Remembered, Trial, letter_number, letter_place
from crowd.delivery.rejections import RejectionReports
from crowd.model.command import (
    LETTERS_MAX,
    Burial,
    Bury,
    Conclude,
    Remember,
    RememberedTrial,
    Settle,
)
from crowd.model.message import ConsumerId

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.planning.outcome import Answer
    from crowd.delivery.planning.plan import Plan
    from crowd.delivery.planning.trial import Dead
    from crowd.delivery.ports import Leadership, LedgerView
    from crowd.model.command import Command
    from crowd.model.message import Position

SETTLE_EVERY_S: Final = 0.1
"""How long outcomes are batched: at most ten entries per second per consumer, and a leader crash
repeats at most a tenth of a second of deliveries.
"""

UNBURIED_EVERY_S: Final = 1.0
"""How often a message that must not be repeated is offered to a full dead-letter queue again."""

SETTLE_AT: Final = 500
"""Number of outcomes that triggers an immediate proposal: one per 0.1 s at 5,000 deliveries per
second.
"""

SETTLE_PROPOSED_MAX: Final = 8
"""Maximum uncommitted proposals per pipeline. While commits stall, outcomes accumulate instead."""

BURY_BYTES_MAX: Final = 512 << 10
"""Maximum message bytes in one `Bury`: half of a typical entry. A larger message is proposed alone.
"""

PARKED_MAX: Final = 16
"""Maximum messages parked at once to free the window. Each may require reading a log entry."""

REMEMBER_EVERY_S: Final = 1.0
"""Interval between proposals of retry state. A leader crash loses at most a second of failures."""


BURIED_S: Final = 5.0
"""A `Bury` that has had no effect after this long is proposed again, capacity permitting. Other
letters may have used its capacity. Duplicates are harmless, and a commit takes milliseconds.
"""


class _UnderWay(NamedTuple):
    """An unconfirmed `Bury`: its last position, the capacity it uses, and when it was proposed."""

    position: Position
    letters: int
    words_bytes: int
    message_bytes: int
    since_s: float


class Reports:
    """Proposes the outcomes and retry state of one pipeline.

    `stored` reads a message, or returns None if it is temporarily unreadable. `last_failure`
    returns a message's last failed result, if it is recorded.
    """

    def __init__(
        self,
        consumer: ConsumerId,
        plan: Plan,
        ledger: LedgerView,
        leadership: Leadership,
        stored: Callable[[Position], bytes | None],
        last_failure: Callable[[ConsumerId, Position], Answer | None],
    ) -> None:
        self._consumer = consumer
        self._plan = plan
        self._ledger = ledger
        self._leadership = leadership
        self._stored = stored
        self._last_failure = last_failure
        self._due_s: float | None = None
        self._is_urgent = False
        self._unburied_s = float("-inf")
        self.rejections = RejectionReports(consumer, ledger, leadership)
        self._told_revision = plan.revision
        self._tell_s = float("-inf")
        self._burials: list[_UnderWay] = []
        self.dead_bytes_max = 0
        self.no_room = ""
        """A description of the limit that prevents storing the next letter."""

    def heard(self, now_s: float, within_s: float = SETTLE_EVERY_S) -> None:
        """Schedule a proposal of the accumulated outcomes within `within_s`."""
        if self._due_s is None or self._due_s > now_s + within_s:
            self._due_s = now_s + within_s

    def hurry(self, now_s: float) -> None:
        """Propose the outcomes as soon as no earlier ones are uncommitted: a client waits for them.

        Under load this is group commit: one entry carries what ended during the previous commit.
        """
        self._is_urgent = True
        self.heard(now_s)

    @property
    def _may_hurry(self) -> bool:
        is_idle = not self._plan.endings.proposed
        return self._is_urgent and is_idle and not self.rejections.awaits_format

    def due_s(self) -> float | None:
        """Return when `send` is next due, or None if only an event requires it."""
        if self._may_hurry:
            return float("-inf")
        due_s = self._due_s
        if self._plan.has_unburied:
            due_s = self._unburied_s if due_s is None else min(due_s, self._unburied_s)
        if self._plan.endings.proposed >= SETTLE_PROPOSED_MAX:
            due_s = None
        if self._burials:
            again_s = self._burials[0].since_s + BURIED_S
            due_s = again_s if due_s is None else min(due_s, again_s)
        if self._plan.revision == self._told_revision:
            return due_s
        return self._tell_s if due_s is None else min(due_s, self._tell_s)

    def send(self, now_s: float, *, at_once: bool = False) -> None:
        """Propose outcomes and retry state when due, when a batch is full, or if `at_once`."""
        plan = self._plan
        plan.park(now_s, PARKED_MAX)
        if self._burials:
            self._look_at_burials(now_s)
        if plan.has_unburied and now_s >= self._unburied_s:
            self._unburied_s = now_s + UNBURIED_EVERY_S
            plan.bury_unburied()
        if plan.endings.dead:
            self.heard(now_s)
        if self._due_s is not None:
            due = at_once or self._due_s <= now_s or self._may_hurry
            if due or len(plan.endings.delivered) + len(plan.endings.dead) >= SETTLE_AT:
                self._due_s = None if self._propose_outcomes(now_s) else now_s + SETTLE_EVERY_S
        if plan.revision != self._told_revision and (at_once or self._tell_s <= now_s):
            self._remember(now_s)

    def _propose_outcomes(self, now_s: float) -> bool:
        """Propose rejections, deliveries and dead letters; return whether none is left."""
        if self.rejections.awaits_format:
            return False
        self._is_urgent = False
        if not self.rejections.propose_writes():
            return False
        all_gone = (self._settle(), self._bury(now_s), self._conclude(now_s))
        self.rejections.propose_letters({dead.position for dead in self._plan.endings.dead})
        return all(all_gone)

    def _propose(self, command: Command) -> bool:
        """Propose a command; return False if leadership was lost, which soon closes the pipeline."""
        return self._leadership.propose(command)

    def _settle(self) -> bool:
        """Propose deliveries; return whether none is left."""
        plan = self._plan
        while plan.endings.delivered and plan.endings.proposed < SETTLE_PROPOSED_MAX:
            if not self._propose(Settle(self._consumer, plan.endings.to_settle())):
                return False
            plan.endings.settle_proposed()
        return not plan.endings.delivered

    def _conclude(self, now_s: float) -> bool:
        """Propose the delivered letters; return whether none is left."""
        concluded = self._plan.endings.concluded[:LETTERS_MAX]
        if not concluded:
            return True
        if not self._propose(Conclude(self._consumer, tuple(sorted(concluded)))):
            return False
        self._plan.endings.conclude_proposed(len(concluded), now_s)
        return not self._plan.endings.concluded

    # --- Dead letters ---

    def _bury(self, now_s: float) -> bool:
        """Propose turning failed messages into letters; return whether none is left.

        A message that exceeds the letter limits is set aside, never discarded, and the others
        proceed.
        """
        plan = self._plan
        while plan.endings.dead and plan.endings.proposed < SETTLE_PROPOSED_MAX:
            plan.endings.forget_dead_letters(self._waits)
            if not plan.endings.dead:
                break
            burials = self._next_burials(now_s)
            if burials is None:
                plan.set_aside(plan.endings.dead.pop(0), now_s)
                continue
            if not burials:
                return False
            ordered = tuple(sorted(burials, key=lambda burial: burial.position))
            owner = self._owner(plan.endings.dead[0])
            target = ConsumerId(0) if owner == self._consumer else self._consumer
            if not self._propose(Bury(owner, ordered, target)):
                return False
            if plan.endings.dead[0].position > 0:
                words_bytes = sum(_words_bytes(burial) for burial in burials)
                message_bytes = sum(len(burial.message) for burial in burials)
                last = ordered[-1].position
                self._burials.append(
                    _UnderWay(last, len(burials), words_bytes, message_bytes, now_s)
                )
            plan.endings.bury_proposed(len(burials), now_s)
        return not plan.endings.dead

    def _waits(self, number: int) -> bool:
        """Return whether a letter exists and targets this consumer."""
        letter = self._ledger.letters.get(number)
        return letter is not None and letter.target == self._consumer

    def _owner(self, dead: Dead) -> ConsumerId:
        """Return the message's original consumer: a letter may be replayed to a different one."""
        if dead.position > 0:
            return self._consumer
        return self._ledger.letters[letter_number(dead.position)].consumer

    def _look_at_burials(self, now_s: float) -> None:
        """Drop the `Bury` proposals that took effect, and retry those older than `BURIED_S`."""
        plan, ledger = self._plan, self._ledger
        self._burials = [each for each in self._burials if plan.endings.buries(each.position)]
        if self._burials and self._burials[0].since_s + BURIED_S <= now_s:
            plan.bury_again(lambda position: ledger.is_settled(self._consumer, position))
            self._burials = [
                each._replace(since_s=now_s)
                for each in self._burials
                if plan.endings.buries(each.position)
            ]

    def _next_burials(self, now_s: float) -> list[Burial] | None:
        """Return the letters for the next `Bury`.

        Returns None and sets `no_room` if the first exceeds a limit, or an empty list if it is
        unreadable.
        """
        ledger, under_way = self._ledger, self._burials
        kept_bytes = ledger.dead_bytes(self._consumer)
        kept_bytes += sum(each.message_bytes for each in under_way)
        words_bytes = sum(each.words_bytes for each in under_way)
        count = sum(each.letters for each in under_way)
        burials: list[Burial] = []
        entry_bytes = 0
        for dead in map(self._answered, self._plan.endings.dead[:LETTERS_MAX]):
            is_letter = dead.position < 0
            if burials and is_letter:
                break  # proposed alone: it may belong to another consumer
            stored = self._stored(dead.position)
            if stored is None:
                break
            entry_bytes += len(stored) + len(dead.words.encode())
            if burials and entry_bytes > BURY_BYTES_MAX:
                break
            burial = self._burial(dead, stored, now_s)
            count += 1
            words_bytes += _words_bytes(burial)
            if not ledger.has_room_for_letters(count, words_bytes):
                self.no_room = "the cluster's letters are at their bound"
                return burials or None
            if is_letter:
                return [burial]  # its payload is already stored
            kept_bytes += len(stored)
            if kept_bytes > self.dead_bytes_max:
                self.no_room = "its dead letters are at their bound"
                return burials or None
            burials.append(burial)
        return burials

    def _answered(self, dead: Dead) -> Dead:
        """Add the last failure to a parked message, for which the scheduler does not keep it."""
        answer = (
            self._last_failure(self._consumer, dead.position) if dead.reason == "window" else None
        )
        if answer is None:
            return dead
        status = answer.status if isinstance(answer, Answered) else 0
        return replace(dead, status=status, words=last_words(answer))

    def _burial(self, dead: Dead, stored: bytes, now_s: float) -> Burial:
        first_us, last_us = self._log_us(dead.first_s, now_s), self._log_us(dead.last_s, now_s)
        state: Literal["dead", "parked"] = "parked" if dead.reason == "window" else "dead"
        position = dead.position
        if position < 0:
            position = self._ledger.letters[letter_number(position)].position
        return Burial(
            position, state, dead.reason, dead.status, dead.words, dead.attempts, first_us, last_us,
            stored,
        )  # fmt: skip

    def _log_us(self, at_s: float, now_s: float) -> int:
        """Convert a time on the pipeline's clock to log time."""
        return max(0, self._leadership.log_time_us() + round((at_s - now_s) * 1e6))

    # --- Retry state for the next leader ---

    def _remember(self, now_s: float) -> None:
        told, log_us = self._plan.remember(now_s), self._log_us(now_s, now_s)
        trials = []
        for trial in told.trials:
            position, letter = trial.position, 0
            if position < 0:
                letter = letter_number(position)
                known = self._ledger.letters.get(letter)
                if known is None:
                    continue
                position = known.position
            trials.append(
                RememberedTrial(
                    position,
                    letter,
                    trial.attempts,
                    max(0, log_us + round((trial.first_s - now_s) * 1e6)),
                    max(0, log_us + round((trial.due_s - now_s) * 1e6)),
                    trial.spared,
                    round(trial.aged_s * 1e6),
                )
            )
        trials.sort(key=lambda trial: (trial.position, trial.letter))
        # The next leader determines for itself how long the breaker stays open.
        command = Remember(
            self._consumer, int(told.held), 0, round(told.aged_s * 1e6), tuple(trials)
        )
        if self._propose(command):
            self._told_revision = self._plan.revision
        self._tell_s = now_s + REMEMBER_EVERY_S


def _words_bytes(burial: Burial) -> int:
    return len(burial.words.encode())


def remembered_of(command: Remember | None, now_s: float, log_time_us: int) -> Remembered | None:
    """Convert a previous leader's retry state to this node's clock.

    `now_s` and `log_time_us` must denote the same instant.
    """
    if command is None:
        return None

    def at_s(time_us: int) -> float:
        return now_s + (time_us - log_time_us) / 1e6

    trials = tuple(
        Trial(
            at_s(trial.due_us),
            letter_place(trial.letter) if trial.letter else trial.position,
            trial.attempts,
            trial.spared,
            at_s(trial.first_us),
            trial.aged_us / 1e6,
        )
        for trial in command.trials
    )
    return Remembered(command.aged_us / 1e6, trials, command.opened > 0)
