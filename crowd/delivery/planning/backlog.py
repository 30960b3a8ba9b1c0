"""Queue of one consumer's pending messages.

Selects the next message among new messages, retries that are due, and dead letters, in order per
key. `Plan` decides whether an attempt may start and interprets its result.

Each loaded position is either with `Plan` or in exactly one place here: queued behind an earlier
message of its key, `fresh`, `leapt` (skipped by a probe), or `waiting` for a retry. Letters have
their own queue.

Invariant: cursor - watermark <= WINDOW, and the key queues hold at most LINES_MAX positions, so
memory use is limited however large the backlog is.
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
"""Maximum distance from watermark to cursor. One failing message pins the watermark, and a new
leader rereads everything after it.
"""

WAITING_MAX: Final = 100_000
"""Maximum messages awaiting a retry, about 25 MB. At the limit no new message is loaded."""

PARK_AT: Final = 100_000
"""Distance from the watermark beyond which an unordered consumer's oldest retries are parked as
letters, so that the log can be compacted (docs/internals/delivery.md).
"""

FRESH_MAX: Final = 256
"""Positions per ledger query: enough to amortize the query, few enough to keep in memory."""

LEAPT_MAX: Final = 100_000
"""Maximum messages skipped by probes, about 4 MB. Beyond it, probes advance one by one."""

RECENT_MAX: Final = 8_192
"""How far back to search for a waiting client's message: twice the limit on waiting clients."""

LINES_MAX: Final = 500_000
"""Maximum positions in key queues (about 20 MB): limits the lookahead past failing keys."""

READ_MAX: Final = 64
"""Positions per query if messages must be read for their keys: typically about 0.5 ms."""

_BEFORE_S: Final = 1e-3
"""How much earlier than the other letters a prioritized letter is due."""

RECALLED_S: Final = -1.0
"""Due time of prioritized retries. It precedes any clock time, so they sort by position."""

RECALL_MAX: Final = 10_000
"""Retries prioritized at once, in a few milliseconds. An outage fails one message per second, so
this is exceeded only when many messages are rejected individually.
"""

LETTERS_MAX: Final = 10_000
"""Maximum letters loaded for delivery, about 2 MB; the rest stay in the ledger."""

LEARNT_MAX: Final = 500
"""Letters whose original positions are looked up per call, in a few milliseconds."""

LETTER_EVERY: Final = 8
"""While messages are due, letters get at most one in `LETTER_EVERY` + 1 attempts."""

REFUSED_AGAIN: Final = 2
"""Message-specific failures after which a message is treated as a poison message."""

REFUSED_LATER_S: Final = 1.0
"""Extra delay for a poison message while new messages wait, except for one in `LETTER_EVERY` + 1
attempts. Poison messages thus get at most a ninth of a busy consumer's attempts.
"""

LATER_MAX: Final = 64
"""Poison messages deferred per call, at a few microseconds each."""

PARK_SPAN: Final = 10_000
"""Only retries within this many positions of the watermark are parked."""

REMEMBERED_MAX: Final = 2_000
"""Maximum retry states per report: at worst about 60 KB per second. The oldest are chosen, and the
next leader treats the other messages as new.
"""

REMEMBERED_LOOK: Final = 10_000
"""Retries examined for one report, which limits it to a few milliseconds."""

assert REMEMBERED_MAX <= TRIALS_MAX


class Backlog:
    """One consumer's messages that are loaded from the ledger and not in flight."""

    def __init__(self, order: Order, watermark: Position, known: Iterable[Trial] = ()) -> None:
        """Start after `watermark`, with the retry states `known` from an earlier leader."""
        self.cursor = watermark
        self.watermark = watermark
        self.lines = Lines() if order.any else None
        self.fresh: deque[Position] = deque()
        self.leapt: deque[Position] = deque()
        """Unattempted messages that probes skipped. All precede those in `fresh`."""
        self.refused_to = watermark
        """The highest position that failed as a probe."""
        self.waiting: list[Trial] = []  # a heap
        self.letters: list[Trial] = []  # a heap
        self.letters_known: set[int] = set()
        self.letter_lines = LetterLines() if order.any else None
        self.holding: set[Position] = set()
        """Dead-lettered messages that block their keys, anywhere in a key queue."""
        # Load in full portions: a single free slot is not worth a query.
        self._portion = READ_MAX if order.reads else FRESH_MAX
        self._known = {trial.position: trial for trial in known}  # not loaded yet
        self._beyond = watermark  # the next pending position, if it was found past the window
        self._fresh_went = False
        self._in_turns = False  # whether `leapt` alternates with new messages
        self._since_letter = 0
        self._since_refused = 0
        self.passed = Passed()
        """Positions that an operator skipped. They are dropped if they return to the queue."""

    # --- Loading ----------------------------------------------------------------------------------

    def wants(self, leap: int = 0, through: int = 0) -> int:
        """Return how many pending positions to load after the cursor; 0 for none.

        With the breaker open, only the next probe's `leap` is loaded. Positions up to `through` are
        loaded even if new messages are already queued.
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
        """A description of the limit that prevents loading more messages, or ""."""
        if len(self.waiting) >= WAITING_MAX:
            return f"{WAITING_MAX} messages that failed"
        if self.lines is not None and len(self.lines) + self._portion > LINES_MAX:
            return f"{LINES_MAX} messages behind others of their key"
        # The window may have positions left after the cursor, but no pending ones.
        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:
            return f"{WINDOW} messages behind the first that is not done"
        return ""

    @property
    def is_crowded(self) -> bool:
        """Whether retries pin too much of the log, and no ordering prevents parking them."""
        behind = max(self.cursor + 1, self._beyond) - self.watermark
        held_up = behind > PARK_AT and not self.leapt
        return held_up and bool(self.waiting) and self.lines is None

    @property
    def has_new(self) -> bool:
        """Whether any queued message has not been attempted yet."""
        return bool(self.fresh or self.leapt)

    def take(
        self, positions: Iterable[Position], keys: Sequence[bytes | None] = (),
        others: Collection[Position] = (),
    ) -> None:  # fmt: skip
        """Load ascending pending positions above the cursor, up to the end of the window.

        `keys` are their ordering keys, if the order needs them. The cursor passes the positions in
        `others` without queueing them.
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
        """Queue a position as new, or as a retry if it has an inherited retry state."""
        known = self._known.pop(position, None) if self._known else None
        if known is not None:
            heappush(self.waiting, known)
        else:
            self.fresh.append(position)

    def leave(self, positions: Iterable[Position]) -> None:
        """Remove messages or letters from their key queues, and queue their successors."""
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
        """Drop all messages that an operator skipped. Letters are not affected.

        Takes a few milliseconds when the queues are full.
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
        """Synchronize with `numbers`, the ascending list of all letters to be attempted.

        Loaded letters keep their state, and letters no longer listed are dropped. For an ordered
        consumer, `position_of` is called once per letter for its original position. Return whether
        loading is complete. If not, call again soon: no new letter is attempted until then.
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
                continue  # removed and added again while in flight: load it later
            self.letters_known.add(number)
            trial = self._known.pop(position, None)
            trial = trial or Trial(now_s, position, 0, 0, now_s, 0.0)
            if self.letter_lines is None:
                heappush(self.letters, trial)
            else:
                self.letter_lines.add(position_of(number), trial)
        return self.letter_lines is None or self.letter_lines.is_whole

    def open_letter(self, key: bytes | None) -> None:
        """Set the next letter's key. The letter is queued once it is first for that key."""
        assert self.letter_lines is not None
        first = self.letter_lines.open(key)
        if first is not None:
            heappush(self.letters, first)

    # --- Selection --------------------------------------------------------------------------------

    def choose(self, now_s: float, aged_s: float) -> Trial | None:
        """Remove and return the next due message, or None.

        New messages and retries alternate so that neither starves. Letters get an occasional turn.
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
        """Pop the first due retry or probe-skipped message, whichever is older."""
        due = _is_due(self.waiting, now_s)
        if not self.leapt or (due and self.waiting[0].position < self.leapt[0]):
            return heappop(self.waiting)
        return Trial(now_s, self.leapt.popleft(), 0, 0, now_s, aged_s)

    def _put_off_refused(self, now_s: float) -> None:
        """Defer poison messages while new messages wait, except for an occasional turn."""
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
        """Return the second probe of a round whose first was `tried`, or None.

        It is the `leap`-th new message, or else the retry that has been due longest.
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
        """Remove a recently loaded, unattempted message; return whether it was found."""
        for queue in (self.fresh, self.leapt):
            for back, found in enumerate(islice(reversed(queue), RECENT_MAX), 1):
                if found == position:
                    del queue[-back]
                    return True
        return False

    def probe_due_s(self, new_s: float, until_s: float) -> float | None:
        """Return when `choose_oldest` will have a probe, or None for never.

        This is `new_s` if there is an unattempted message, and otherwise `until_s` or later.
        """
        if self.has_new:
            return new_s
        heaps = (self.waiting, self.letters)
        return min((max(until_s, heap[0].not_before_s) for heap in heaps if heap), default=None)

    def choose_messages(self, now_s: float, aged_s: float, *, turn: bool) -> Iterator[Trial]:
        """Yield due messages for a batch, without letters.

        Each stays queued until it is yielded. The source switches between new messages and retries
        only when `turn` is true or one source is empty, so batches mix them as little as possible.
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
        """Return the next letter if it is due and has its turn between batches, or None."""
        if not _is_due(self.letters, now_s):
            return None
        if self._since_letter < LETTER_EVERY and self.message_due_s() <= now_s:
            return None
        return self._next_letter(now_s, aged_s)

    def _next_letter(self, now_s: float, aged_s: float) -> Trial:
        """Pop the first letter. Its age counts from its first attempt, not from loading."""
        self._since_letter = 0
        trial = heappop(self.letters)
        return trial if trial.attempts else replace(trial, first_s=now_s, aged_s=aged_s)

    def key_of(self, position: Position) -> bytes | None:
        """Return the key of a message or letter at the head of a key queue, or None."""
        lines = self.letter_lines if position < 0 else self.lines
        return None if lines is None else lines.key_of(position)

    def prefer_letter(self) -> None:
        """Give the next turn to a letter, as soon as one is due."""
        self._since_letter = LETTER_EVERY

    def due_s(self) -> float | None:
        """Return when `choose` will have a result: a past time for now, None for never."""
        due_s = self.message_due_s()
        if self.letters:
            due_s = min(due_s, self.letters[0].due_s)
        return None if due_s == math.inf else due_s

    def message_due_s(self) -> float:
        """Return when `choose_messages` will have a result; infinity for never."""
        if self.has_new:
            return -math.inf
        return self.waiting[0].due_s if self.waiting else math.inf

    def put_back(self, trials: Sequence[Trial]) -> None:
        """Requeue messages that were chosen in this order but not sent."""
        self.leave(trial.position for trial in trials if trial.position in self.passed)
        left = [trial for trial in trials if trial.position not in self.passed]
        new = [trial.position for trial in left if not trial.attempts]
        is_old = bool(new and self.leapt) and new[0] < self.leapt[0]
        (self.leapt if is_old else self.fresh).extendleft(reversed(new))
        for trial in left:
            if trial.attempts:
                heappush(self.waiting, trial)

    def wait(self, trial: Trial) -> None:
        """Queue a retry, unless the message was skipped or the letter no longer exists."""
        if trial.position > 0 and trial.position not in self.passed:
            heappush(self.waiting, trial)
        elif trial.position > 0:
            self.leave((trial.position,))
        elif letter_number(trial.position) in self.letters_known:
            heappush(self.letters, trial)
        else:
            self.leave((trial.position,))

    def hasten(self, places: Container[Position], now_s: float) -> None:
        """Move the letters at `places` to the front, now that their payloads are available.

        They go first so that the payloads are still available when they are attempted.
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
        """Put retries before all other messages, in log order, after the consumer recovers.

        With `in_turns`, used if the last recovery made no progress, they alternate with new
        messages instead. Exempt are retries under a Retry-After, those beyond `RECALL_MAX`, and
        poison messages: ten of those in a row would reopen the breaker after every delivery.
        """
        self._in_turns = in_turns
        while in_turns and self.leapt and self.leapt[-1] > self.refused_to:
            self.fresh.appendleft(self.leapt.pop())  # the rejected run ends among these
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
        """Whether messages delayed by an outage currently go before all others."""
        if self.leapt and not self._in_turns:
            return True
        return bool(self.waiting) and self.waiting[0].due_s <= RECALLED_S

    def take_away(self, most: int) -> list[Trial]:
        """Remove up to `most` of the oldest retries within `PARK_SPAN` of the watermark."""
        limit = self.watermark + PARK_SPAN
        low = nsmallest(
            most, (t for t in self.waiting if t.position <= limit), key=lambda t: t.position
        )
        gone = {trial.position for trial in low}
        self.waiting = [trial for trial in self.waiting if trial.position not in gone]
        heapify(self.waiting)
        return low

    def trials(self) -> Iterator[Trial]:
        """Yield the retry states of all queued letters and previously attempted messages."""
        in_line = () if self.letter_lines is None else self.letter_lines.trials()
        yield from chain(self.waiting, self.letters, in_line, self._known.values())

    # --- For the next leader ----------------------------------------------------------------------

    def tried(self, in_flight: Iterable[Trial]) -> tuple[Trial, ...]:
        """Return the retry states of attempted messages, including `in_flight`, oldest first."""
        in_line = () if self.letter_lines is None else self.letter_lines.trials()
        seen = chain(
            in_flight, self.waiting[:REMEMBERED_LOOK], self.letters, in_line, self._known.values()
        )
        tried = (trial for trial in seen if trial.attempts)
        return tuple(nsmallest(REMEMBERED_MAX, tried, key=lambda trial: trial.position))


def _is_due(heap: list[Trial], now_s: float) -> bool:
    return bool(heap) and heap[0].due_s <= now_s
