"""One consumer's messages that wait to be attempted, and whose turn it is.

Decides which message comes next of those that were taken from the ledger: new ones, those that
failed and are due again, those behind another one of their key, and letters. Pure. Leaves to
``plan`` whether anything is attempted at all, and what an answer means.

A position is in exactly one place here, or with ``plan``: in line behind another one of its key,
*fresh*, *leapt* over by a probe, or *waiting* for its next attempt. A letter is in one of its own.

Invariant: cursor - watermark <= WINDOW, and positions in lines are at most LINES_MAX, so what is
held here is bounded whatever the backlog.
"""

from __future__ import annotations

import math
from collections import deque
from heapq import heapify, heappop, heappush, heapreplace, nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.delivery.planning.letter_lines import LetterLines
from crowd.delivery.planning.order import ALL, Lines
from crowd.delivery.planning.trial import Trial, letter_number, letter_place
from crowd.model.command import TRIALS_MAX
from crowd.model.message import Passed, Position

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence

    from crowd.delivery.planning.order import Order

WINDOW: Final = 1_000_000
"""How far the cursor runs ahead of the watermark: one message that fails pins it, and all behind it
are read anew by the next leader."""

WAITING_MAX: Final = 100_000
"""Messages that failed and wait, about 25 MB. With more of them none is taken that is new."""

PARK_AT: Final = 100_000
"""From so many positions behind the first that waits on, the oldest that wait become letters, where
there is no order: so that the log can be cut (docs/internals/delivery.md)."""

FRESH_MAX: Final = 256
"""Positions asked of the ledger at once: many attempts to one question, few to remember."""

LEAPT_MAX: Final = 100_000
"""Messages that probes leap over, about 4 MB. Behind so many that are refused in a row the next are tried one by one."""

RECENT_MAX: Final = 8_192
"""How far back a waiting client's message is looked for: twice as many as can wait."""

LINES_MAX: Final = 500_000
"""Positions in lines: how far is looked behind keys that fail for others. Some 20 MB at the worst."""

READ_MAX: Final = 64
"""Positions asked for at once whose messages must be read to know their keys: about half a
millisecond for usual ones."""

_BEFORE_S: Final = 1e-3
"""By how much a letter that goes first is due before the others."""

RECALLED_S: Final = -1.0
"""When those are due that go first: before any time of the clock, and so in the order of positions."""

RECALL_MAX: Final = 10_000
"""Messages recalled at once, in some milliseconds. In an outage one a second fails: there are more only
where many messages are refused for reasons of their own."""

LETTERS_MAX: Final = 10_000
"""Letters taken to be attempted, about 2 MB; the rest wait in the ledger."""

LEARNT_MAX: Final = 500
"""Letters of which it is learnt at once where their messages stood, in some milliseconds."""

LETTER_EVERY: Final = 8
"""While messages are due, one attempt at most in so many, and one, is a letter's."""

REFUSED_AGAIN: Final = 2
"""From so many failures of its own on a message is likely to be refused once more, and ..."""

REFUSED_LATER_S: Final = 1.0
"""... comes so much later while new ones wait, but for one attempt in `LETTER_EVERY` and one. So what is
refused takes a ninth of a busy consumer's time at most."""

LATER_MAX: Final = 64
"""Messages put off at once, in some microseconds each."""

PARK_SPAN: Final = 10_000
"""Those that wait among so many at its beginning make room at once."""

REMEMBERED_MAX: Final = 2_000
"""Waiting messages in one report, about 60 KB each second at the worst. Of more, the oldest
among `REMEMBERED_LOOK`; the next leader attempts the others as if they were new."""

REMEMBERED_LOOK: Final = 10_000
"""How many are looked at for that, so that it takes a few milliseconds at most."""

assert REMEMBERED_MAX <= TRIALS_MAX


class Backlog:
    """What was taken of one consumer's backlog and is not under way."""

    def __init__(self, order: Order, watermark: Position, known: Iterable[Trial] = ()) -> None:
        """Begin behind `watermark`; `known` are trials of which an earlier leader told."""
        self.cursor = watermark
        self.watermark = watermark
        self.lines = Lines() if order.any else None
        self.fresh: deque[Position] = deque()
        self.leapt: deque[Position] = deque()
        """Not tried yet, as probes leapt over them; all before those that are fresh."""
        self.refused_to = watermark
        """The last message that tried in vain whether the consumer is back."""
        self.waiting: list[Trial] = []  # a heap
        self.letters: list[Trial] = []  # a heap
        self.letters_known: set[int] = set()
        self.letter_lines = LetterLines() if order.any else None
        self.holding: set[Position] = set()
        """Dead messages in lines that hold their keys, at a head or behind another one."""
        # Asked for in whole portions: one place that is free is not worth a question.
        self._portion = READ_MAX if order.reads else FRESH_MAX
        self._known = {trial.position: trial for trial in known}  # not taken yet
        self._beyond = watermark  # the next pending position, if it was found past the window
        self._fresh_went = False
        self._in_turns = False  # whether those leapt over take turns with new ones
        self._since_letter = 0
        self._since_refused = 0
        self.passed = Passed()
        """What an operator had the consumer give up: what comes back of it is let go of."""

    # --- Taking -----------------------------------------------------------------------------------

    def wants(self, leap: int = 0, through: int = 0) -> int:
        """Return how many pending positions to ask for behind the cursor; 0 for none now.

        While the consumer is held, new messages are wanted for a probe's `leap` alone. Those up to
        position `through` are wanted in any case.
        """
        if through > self.cursor:
            leap = 0
        elif self.fresh:
            return 0
        if self.full_of:
            return 0
        return min(leap or self._portion, self._portion, self.watermark + WINDOW - self.cursor)

    @property
    def full_of(self) -> str:
        """What there is so much of that no new message is taken, in words; "" while one can be."""
        if len(self.waiting) >= WAITING_MAX:
            return f"{WAITING_MAX} messages that failed"
        if self.lines is not None and len(self.lines) + self._portion > LINES_MAX:
            return f"{LINES_MAX} messages behind others of their key"
        # Between the cursor and the window's end there may be positions, none of which is pending.
        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:
            return f"{WINDOW} messages behind the first that is not done"
        return ""

    @property
    def is_crowded(self) -> bool:
        """Whether messages that wait have the log keep many others, and no order forbids to park them."""
        behind = max(self.cursor + 1, self._beyond) - self.watermark
        held_up = behind > PARK_AT and not self.leapt
        return held_up and bool(self.waiting) and self.lines is None

    @property
    def has_new(self) -> bool:
        """Whether a message is here that was not tried yet."""
        return bool(self.fresh or self.leapt)

    def take(
        self, positions: Iterable[Position], keys: Sequence[bytes | None] = (),
        others: Collection[Position] = (),
    ) -> None:  # fmt: skip
        """Take pending positions, rising, all above the cursor; those past the window stay.

        `keys` are theirs if the order reads messages to know them. `others` of them are not to be attempted:
        the cursor passes them.
        """
        for number, position in enumerate(positions):
            assert position > self.cursor, "a position is taken once"
            if position > self.watermark + WINDOW:
                self._beyond = position
                break
            self.cursor = position
            if position in others:
                continue
            if self.lines is None or self.lines.enter(position, keys[number] if keys else ALL):
                self._ready(position)

    def _ready(self, position: Position) -> None:
        """Have a position attempted; when it was attempted before, at its time."""
        known = self._known.pop(position, None) if self._known else None
        if known is not None:
            heappush(self.waiting, known)
        else:
            self.fresh.append(position)

    def leave(self, positions: Iterable[Position]) -> None:
        """Let those behind these in line come forward: messages behind messages, letters behind letters."""
        if self.lines is not None:
            for position in positions:
                if position < 0:
                    self._leave_letter(position)
                    continue
                head = self.lines.leave(position)
                if head is not None and head not in self.holding:
                    self._ready(head)

    def _leave_letter(self, place: Position) -> None:
        assert self.letter_lines is not None
        while (trial := self.letter_lines.leave(place)) is not None:
            place = trial.position
            if letter_number(place) in self.letters_known:
                heappush(self.letters, trial)
                return

    def pass_over(self, passed: Passed) -> None:
        """Let go of all messages that an operator had the consumer give up. Letters stay.

        Costs some milliseconds for the most that may be held.
        """
        self.passed = passed
        if self.lines is not None:
            self.lines.pass_over(passed, self.holding)
        gone = [position for position in (*self.leapt, *self.fresh) if position in passed]
        gone += [trial.position for trial in self.waiting if trial.position in passed]
        self.fresh = deque(position for position in self.fresh if position not in passed)
        self.leapt = deque(position for position in self.leapt if position not in passed)
        self.waiting = [trial for trial in self.waiting if trial.position not in passed]
        heapify(self.waiting)
        known = self._known.items()
        self._known = {place: trial for place, trial in known if place not in passed}
        self.leave(gone)

    def take_letters(
        self, numbers: Iterable[int], now_s: float, in_flight: Container[Position],
        position_of: Callable[[int], Position],
    ) -> bool:  # fmt: skip
        """Take letters that are to be attempted, which are all that there are, at once.

        `numbers` rise. Those taken before stay as they are; those gone are forgotten. Where there is an
        order, `position_of` says where a letter's message stood; it is asked once for each. Return whether
        all were taken: else the others want another call soon, and none is attempted before.
        """
        there = set(islice(numbers, LETTERS_MAX))
        gone = self.letters_known - there
        if gone:
            self.letters_known &= there
            self.letters = [t for t in self.letters if letter_number(t.position) in there]
            heapify(self.letters)
            if self.letter_lines is not None:
                self.letter_lines.keep(there)
            self.leave(place for place in map(letter_place, gone) if place not in in_flight)
        new = sorted(there - self.letters_known)
        if self.letter_lines is not None:
            self.letter_lines.is_whole = len(new) <= LEARNT_MAX
            new = new[:LEARNT_MAX]
        for number in new:
            position = letter_place(number)
            if position in in_flight:
                continue  # it was gone and is there again: another time
            self.letters_known.add(number)
            trial = self._known.pop(position, None)
            trial = trial or Trial(now_s, position, 0, 0, now_s, 0.0)
            if self.letter_lines is None:
                heappush(self.letters, trial)
            else:
                self.letter_lines.add(position_of(number), trial)
        return self.letter_lines is None or self.letter_lines.is_whole

    def open_letter(self, key: bytes | None) -> None:
        """Have the next letter, whose key this is, attempted once it is the first of its key."""
        assert self.letter_lines is not None
        first = self.letter_lines.open(key)
        if first is not None:
            heappush(self.letters, first)

    # --- Turns ------------------------------------------------------------------------------------

    def choose(self, now_s: float, aged_s: float) -> Trial | None:
        """Return the next message, which is in no place any more, or None if none is due.

        New messages and those that failed take turns, so that neither starves the other; a
        letter has its turn now and then.
        """
        if self.is_recalled:
            return self._next_old(now_s, aged_s)
        self._put_off_refused(now_s)
        due = _is_due(self.waiting, now_s) or bool(self.leapt)
        letter_next = self._since_letter >= LETTER_EVERY or not (due or self.fresh)
        if letter_next and _is_due(self.letters, now_s):
            return self._next_letter(now_s, aged_s)
        self._since_letter += 1
        if self.fresh and not (due and self._fresh_went):
            self._fresh_went = True
            return Trial(now_s, self.fresh.popleft(), 0, 0, now_s, aged_s)
        if due:
            self._fresh_went = False
            return self._next_old(now_s, aged_s)
        return None

    def _next_old(self, now_s: float, aged_s: float) -> Trial:
        """Return the first that is due again, or that was leapt over, whichever came earlier."""
        due = _is_due(self.waiting, now_s)
        if not self.leapt or (due and self.waiting[0].position < self.leapt[0]):
            return heappop(self.waiting)
        return Trial(now_s, self.leapt.popleft(), 0, 0, now_s, aged_s)

    def _put_off_refused(self, now_s: float) -> None:
        """Have what is refused again and again make way while new messages wait, but for a few turns."""
        if not self.fresh:
            return
        self._since_refused += 1
        for _ in range(LATER_MAX) if self.waiting else ():
            if not _is_due(self.waiting, now_s) or self.waiting[0].own < REFUSED_AGAIN:
                return
            if self._since_refused > LETTER_EVERY:
                self._since_refused = 0
                return
            later = replace(self.waiting[0], due_s=now_s + REFUSED_LATER_S)
            heapreplace(self.waiting, later)

    def choose_oldest(self, now_s: float, aged_s: float) -> Trial | None:
        """Return the oldest message as a probe, or a letter if there is no message; None if none may go.

        A message that failed repeatedly while others were delivered is the last choice.
        """
        ready = [trial for trial in self.waiting if trial.not_before_s <= now_s]
        oldest = min(ready, key=lambda t: (t.own >= REFUSED_AGAIN, t.position), default=None)
        new = self.leapt or self.fresh
        if new and (oldest is None or oldest.own >= REFUSED_AGAIN or new[0] < oldest.position):
            return Trial(now_s, new.popleft(), 0, 0, now_s, aged_s)
        if oldest is not None:
            return self._take_waiting(oldest)
        if not self.letters or self.letters[0].not_before_s > now_s:
            return None
        return self._next_letter(now_s, aged_s)

    def choose_ahead(self, now_s: float, aged_s: float, leap: int, tried: Position) -> Trial | None:
        """Return the second probe of a round whose first one was `tried`; None if there is none.

        It is the `leap`-th new message, or else the failed message that has been due longest.
        """
        if self.has_new:
            if len(self.leapt) < LEAPT_MAX:
                self.leapt += [self.fresh.popleft() for _ in range(min(leap, len(self.fresh)) - 1)]
            return Trial(now_s, (self.fresh or self.leapt).popleft(), 0, 0, now_s, aged_s)
        others = (t for t in self.waiting if t.position != tried and t.not_before_s <= now_s)
        other = min(others, default=None)
        return None if other is None else self._take_waiting(other)

    def _take_waiting(self, trial: Trial) -> Trial:
        self.waiting = [each for each in self.waiting if each is not trial]
        heapify(self.waiting)
        return trial

    def take_new(self, position: Position) -> bool:
        """Remove a recently taken message from those not tried yet; return whether it was there."""
        for queue in (self.fresh, self.leapt):
            for back, found in enumerate(islice(reversed(queue), RECENT_MAX), 1):
                if found == position:
                    del queue[-back]
                    return True
        return False

    def probe_due_s(self, new_s: float, until_s: float) -> float | None:
        """Return when `choose_oldest` has something, None for never.

        That is `new_s` if a message was not tried yet, and otherwise `until_s` at the earliest.
        """
        if self.has_new:
            return new_s
        heaps = (self.waiting, self.letters)
        return min((max(until_s, heap[0].not_before_s) for heap in heaps if heap), default=None)

    def choose_messages(self, now_s: float, aged_s: float, *, turn: bool) -> Iterator[Trial]:
        """Yield the next messages as `choose` returns them, no letter.

        Each is in its place until it is asked for. New messages and those that failed change at a
        `turn` only, and when there is none of a kind: those of one batch are of one kind, as far as
        there are enough.
        """
        if turn:
            self._since_letter += 1
            self._fresh_went = not self._fresh_went
            self._put_off_refused(now_s)
        while True:
            due = _is_due(self.waiting, now_s) or bool(self.leapt)
            if self.fresh and not self.is_recalled and not (due and self._fresh_went):
                yield Trial(now_s, self.fresh.popleft(), 0, 0, now_s, aged_s)
            elif due:
                yield self._next_old(now_s, aged_s)
            else:
                return

    def choose_letter(self, now_s: float, aged_s: float) -> Trial | None:
        """Return the next letter if one is due and it has its turn among the batches, or None."""
        if not _is_due(self.letters, now_s):
            return None
        if self._since_letter < LETTER_EVERY and self.message_due_s() <= now_s:
            return None
        return self._next_letter(now_s, aged_s)

    def _next_letter(self, now_s: float, aged_s: float) -> Trial:
        """Take the first letter; it ages from its first attempt on, not while it waits here."""
        self._since_letter = 0
        trial = heappop(self.letters)
        return trial if trial.attempts else replace(trial, first_s=now_s, aged_s=aged_s)

    def key_of(self, position: Position) -> bytes | None:
        """Return the key of a message or a letter that is the first of its kind there, if it has one."""
        lines = self.letter_lines if position < 0 else self.lines
        return None if lines is None else lines.key_of(position)

    def prefer_letter(self) -> None:
        """Have a letter go next, as soon as one is due."""
        self._since_letter = LETTER_EVERY

    def due_s(self) -> float | None:
        """Return when `choose` has something; a time that is past means now, None never."""
        due_s = self.message_due_s()
        if self.letters:
            due_s = min(due_s, self.letters[0].due_s)
        return None if due_s == math.inf else due_s

    def message_due_s(self) -> float:
        """Return when `choose_messages` has something; infinity for never."""
        if self.has_new:
            return -math.inf
        return self.waiting[0].due_s if self.waiting else math.inf

    def put_back(self, trials: Sequence[Trial]) -> None:
        """Have messages that were chosen, in this order, and not sent, be chosen again."""
        self.leave(trial.position for trial in trials if trial.position in self.passed)
        left = [trial for trial in trials if trial.position not in self.passed]
        new = [trial.position for trial in left if not trial.attempts]
        is_old = bool(new and self.leapt) and new[0] < self.leapt[0]
        (self.leapt if is_old else self.fresh).extendleft(reversed(new))
        for trial in left:
            if trial.attempts:
                heappush(self.waiting, trial)

    def wait(self, trial: Trial) -> None:
        """Have a message wait for its next attempt; what was skipped, or is gone, is forgotten."""
        if trial.position > 0 and trial.position not in self.passed:
            heappush(self.waiting, trial)
        elif trial.position > 0:
            self.leave((trial.position,))
        elif letter_number(trial.position) in self.letters_known:
            heappush(self.letters, trial)
        else:
            self.leave((trial.position,))

    def hasten(self, places: Container[Position], now_s: float) -> None:
        """Have the letters at these places attempted now: what they waited for is here.

        Before all others, so that it is still here by then.
        """
        first_s = min([now_s, *(trial.due_s for trial in self.letters)]) - _BEFORE_S
        self.letters = [
            replace(trial, due_s=first_s, not_before_s=first_s)
            if trial.position in places
            else trial
            for trial in self.letters
        ]
        heapify(self.letters)

    def recall(self, now_s: float, *, in_turns: bool) -> None:
        """Have those that wait go before all others, in their order: what they waited for has happened.

        Or `in_turns` with new ones, if that was in vain the last time. But for those that the consumer asked to come
        later, for more than `RECALL_MAX`, and for what it refused while it took others: ten of those in a row would
        hold it again, after each new message that it takes.
        """
        self._in_turns = in_turns
        while in_turns and self.leapt and self.leapt[-1] > self.refused_to:
            self.fresh.appendleft(self.leapt.pop())  # what is refused ends somewhere among them
        due_s = now_s if in_turns else RECALLED_S
        self.waiting[:RECALL_MAX] = [
            trial
            if trial.not_before_s > now_s or trial.own >= REFUSED_AGAIN
            else replace(trial, due_s=due_s)
            for trial in self.waiting[:RECALL_MAX]
        ]
        heapify(self.waiting)

    @property
    def is_recalled(self) -> bool:
        """Whether what waited for a consumer that is back goes before all others."""
        if self.leapt and not self._in_turns:
            return True
        return bool(self.waiting) and self.waiting[0].due_s <= RECALLED_S

    def take_away(self, most: int) -> list[Trial]:
        """Take away the oldest that wait, at most `most`, of the window's lowest tenth."""
        limit = self.watermark + PARK_SPAN
        low = nsmallest(
            most, (t for t in self.waiting if t.position <= limit), key=lambda t: t.position
        )
        gone = {trial.position for trial in low}
        self.waiting = [trial for trial in self.waiting if trial.position not in gone]
        heapify(self.waiting)
        return low

    def trials(self) -> Iterator[Trial]:
        """Yield all that is kept of messages and letters that wait here and were attempted, or are letters."""
        in_line = () if self.letter_lines is None else self.letter_lines.trials()
        yield from chain(self.waiting, self.letters, in_line, self._known.values())

    # --- For the next leader ----------------------------------------------------------------------

    def tried(self, in_flight: Iterable[Trial]) -> tuple[Trial, ...]:
        """Return the messages that were attempted, `in_flight` among them, the oldest first."""
        in_line = () if self.letter_lines is None else self.letter_lines.trials()
        seen = chain(
            in_flight, self.waiting[:REMEMBERED_LOOK], self.letters, in_line, self._known.values()
        )
        tried = (trial for trial in seen if trial.attempts)
        return tuple(nsmallest(REMEMBERED_MAX, tried, key=lambda trial: trial.position))


def _is_due(heap: list[Trial], now_s: float) -> bool:
    return bool(heap) and heap[0].due_s <= now_s
