"""Whether a failure is about its message or about the consumer, told by what happens to others.

Decides when a consumer as a whole is *held*, which messages then try whether it is back and when, and
which failures are a message's *own*. Pure: time is an argument. Leaves what an answer means to
``outcome``, and when a message of its own waits or dies to ``backoff`` and ``plan``.

A failure is a message's own if another one was delivered since its failure before. The consumer is held
once enough different messages failed in a row, and none was delivered meanwhile:

     1. orders 1 to 9 are answered 404, and each waits a time of its own
     2. order 10 is answered 200: those nine were about themselves, and are counted from now on
     3. a certificate runs out: 11 to 20 are answered 400. The consumer is held, and nothing dies
     4. after a second the oldest message probes the consumer. It fails, and may be at fault itself, so a
        second probe follows at once: a newer message, 1, 2, 4, 8 positions further on in each round
     5. a probe gets 200: the breaker closes, and the backlog is delivered oldest first

The second probe follows a failure within milliseconds, so it is hardly ever the one that finds a consumer
recovered: after an outage the oldest message arrives first.

Invariant: while the breaker is open at most one probe is in flight. Only waiting clients bypass it
(``breaker_bypass``).
"""

from __future__ import annotations

import enum
import math
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from crowd.model.definition import Breaker
    from crowd.model.message import Position

IN_LINE: Final = 2
"""Failures in a row that hold a consumer with one order for all: nothing else can be tried there, so
more of them would say no more. One alone may be a moment's."""

SEEN_MAX: Final = 50
"""Attempts that a share of failures is taken of, where a definition names one."""

LEAP_MAX: Final = 256
"""How far one probe is behind the one before, at most."""

PAUSE_SHARE: Final = 1 / 4
"""The probe interval as a share of the outage so far: recovery is noticed a quarter late at most."""

PATIENCE_S: Final = 60.0
"""For so long timeouts and Retry-After count as an outage, and 500 as the fault of particular messages."""

USUAL_MAX: Final = 256
"""Failures in a row that are usual, at most, at a consumer that refuses much and takes the rest. A consumer that is
held again within ..."""

USUAL_S: Final = 300.0
"""... this time by what it answers itself is one: then twice as many hold it the next time. It is half as many again
after so much time."""

SACRIFICED_AT: Final = 10
"""Refusals in a row after which the first of a line is given up, and ..."""

SACRIFICED_S: Final = 300.0
"""... how long it must have been refused by then. A consumer that restarts, or whose database does, is
back earlier."""

_DEFAULT_FAILURES: Final = 10
_DEFAULT_RATIO: Final = 0.9


class Blame(enum.Enum):
    """The probable cause of a failed probe."""

    CONSUMER = enum.auto()
    """No connection: every message would fail."""
    SILENCE = enum.auto()
    """A timeout. A second probe would be in flight long enough to overtake the oldest message."""
    OVERLOAD = enum.auto()
    """A proxy's error, a broken connection, or "try later"."""
    CLIENT = enum.auto()
    """429, which often concerns one client."""
    HANDLER = enum.auto()
    """A server error from the application."""
    MESSAGE = enum.auto()
    """A rejection from the application."""


class Hold:
    """What was heard of one consumer, and whether that holds it.

    ``why`` says what held it, "" while it is not; ``since_s`` since when. The next probe is due at
    ``until_s``, or at ``new_s`` if a message waits that was not tried yet.
    """

    def __init__(self, definition: Breaker, *, all_in_line: bool = False) -> None:
        """Begin without judgement. `all_in_line`: one order is for all of its messages."""
        self.held = False
        self.probing = False
        self.why = ""
        self.since_s = self.new_s = self.until_s = 0.0
        self.delivered = 0
        """Messages delivered so far."""
        self.was_held = False
        """Whether the leader before held it, and nothing was delivered since: then one failure is enough."""
        self.leap = 1
        """Which of the messages that were not tried yet tries next whether the consumer is back."""
        self.skips_ahead = False
        """Whether the next probe is the second of its round, with another message than the oldest."""
        self.was_in_vain = False
        """Whether it was back a while ago, and took nothing more: neither what had waited for it nor what came."""
        self._back_s = -math.inf  # when the last hold ended, and
        self._back_delivered = 0  # how many were delivered by then
        self._usual = 0.0  # failures in a row, and
        self._usual_s = 0.0  # when that was so
        self._all_in_line = all_in_line
        self._failed: set[Position] = set()
        self._run = 0
        self._all_ask = True  # whether each failure since the last delivery asked for a pause
        self._seen: list[bool] = []  # whether each of the last attempts failed
        self._refusals = 0
        self._refused_since_s = math.inf
        self._has_sacrificed = False
        self.follow(definition)

    def follow(self, definition: Breaker) -> None:
        """Go by another definition from here on; a pause that has begun stays as it is.

        Figures that somebody set count all failures, as they always did; those that nobody
        set, which the log cannot tell from the defaults, count different messages.
        """
        self._counts_all = definition.failures != _DEFAULT_FAILURES
        self._enough = definition.failures
        if self._all_in_line and not self._counts_all:
            self._enough = IN_LINE
        self._ratio = definition.ratio if definition.ratio != _DEFAULT_RATIO else math.inf
        self._first_s = definition.first_us / 1e6
        self._most_s = definition.most_us / 1e6

    @property
    def has_default_threshold(self) -> bool:
        """Whether the operator left `breaker.failures` at its default."""
        return not self._counts_all

    @property
    def state(self) -> str:
        """Say ``closed`` while it is not held, else ``open``, or ``probing`` with an attempt under way."""
        if not self.held:
            return "closed"
        return "probing" if self.probing else "open"

    # --- What is heard ----------------------------------------------------------------------------

    def lived(self, now_s: float) -> bool:
        """Take note of a delivery; return whether it ended a hold."""
        was_held = self.held
        self.delivered += 1
        self.held, self.why = False, ""
        self.was_held = False
        self._run = self._refusals = 0
        self._all_ask = True
        self._has_sacrificed = False
        if self._failed:
            self._failed.clear()
        if self._ratio < math.inf:
            self._see(failed=False)
        if was_held:
            self._seen.clear()
            self.since_s = self._back_s = now_s
            self._back_delivered = self.delivered
        return was_held

    def failed(
        self, position: Position, now_s: float, why: str, asked_s: float | None = None,
        *, for_any: bool = False, at_once: bool = False, is_stray: bool = False, is_there: bool = False,
    ) -> bool:  # fmt: skip
        """Take note of a failure; return whether it began a hold.

        It asked for a pause of `asked_s`, or for none. `for_any`: any message would have met it, or no other
        one could be tried, so that the same one counts each time. `at_once`: one such failure is enough.
        `is_stray`: this message failed before while others were delivered, so that it says nothing new.
        `is_there`: the consumer itself answered.
        """
        if self.held:
            return False
        self._all_ask = self._all_ask and asked_s is not None
        is_new = position not in self._failed and not is_stray
        if for_any or self._counts_all or self._all_in_line or is_new:
            self._run += 1
        self._failed.add(position)
        if self._ratio < math.inf:
            self._see(failed=True)
        at_once = at_once or self.was_held
        enough = self._enough_at(now_s)
        if not (at_once or self._run >= enough or self._fails_often):
            return False
        was_back = now_s < self._back_s + USUAL_S
        if was_back and is_there:
            self._usual, self._usual_s = min(2.0 * enough, USUAL_MAX), now_s
        self.held, self.why, self.since_s, self.leap = True, why, now_s, 1
        self.was_in_vain = was_back and self.delivered == self._back_delivered
        self._pause(now_s, asked_s, is_quick=True)
        return True

    def _enough_at(self, now_s: float) -> float:
        """Return how many failures in a row hold the consumer."""
        if self._counts_all or self._all_in_line or not self._usual:
            return self._enough
        return max(self._enough, self._usual * 0.5 ** ((now_s - self._usual_s) / USUAL_S))

    def _see(self, *, failed: bool) -> None:
        self._seen = [*self._seen[1 - SEEN_MAX :], failed]

    @property
    def _fails_often(self) -> bool:
        """Whether the share of failures is what a definition names."""
        seen = len(self._seen)
        return seen >= min(self._enough, SEEN_MAX) and sum(self._seen) >= self._ratio * seen

    # --- Probes -----------------------------------------------------------------------------------

    def probe_failed(
        self, now_s: float, why: str, asked_s: float | None = None,
        *, blames: Blame = Blame.CONSUMER, has_other: bool = False,
    ) -> None:  # fmt: skip
        """Record a failed probe, and schedule the next one.

        `has_other`: there is another message for a second probe.
        """
        self.probing = False
        if not self.held:
            return
        self.why = why
        self._all_ask = self._all_ask and asked_s is not None
        is_second, is_young = self.skips_ahead, now_s < self.since_s + PATIENCE_S
        if blames is Blame.CONSUMER:
            self.leap = 1
        elif is_second:
            self.leap = min(2 * self.leap, LEAP_MAX)
        is_quick = blames is Blame.MESSAGE or (blames is Blame.HANDLER and is_young)
        self._pause(now_s, asked_s, is_quick=is_quick)
        if is_second or not has_other or blames is Blame.CONSUMER:
            return
        if self._all_ask and blames is Blame.CLIENT:
            self.skips_ahead = True  # after the pause that the consumer asked for
        elif not (is_young and (self._all_ask or blames is Blame.SILENCE)):
            self.skips_ahead = True
            self.new_s = self.until_s = now_s

    def _pause(self, now_s: float, asked_s: float | None, *, is_quick: bool) -> None:
        """Schedule the next round of probes, after a share of the time that the breaker has been open.

        `is_quick`: particular messages are probably at fault, so with new messages waiting the
        round starts after the shortest interval. A Retry-After in every failure is honoured.
        """
        pause_s = max(self._first_s, min(self._most_s, (now_s - self.since_s) * PAUSE_SHARE))
        least_s = asked_s if self._all_ask and asked_s is not None else 0.0
        self.skips_ahead = False
        self.until_s = now_s + max(pause_s, least_s)
        self.new_s = now_s + max(self._first_s, least_s) if is_quick else self.until_s

    # --- A message that holds up a line -----------------------------------------------------------

    def sacrifices(self, now_s: float, *, refused: bool) -> bool:
        """Return whether a message that failed is given up, so that what waits behind it can tell.

        To be asked if others wait in line and none can be tried instead. `refused`: the consumer itself
        answered so. One at most until something is delivered: more would be an outage's price.
        """
        if not refused:
            self._refusals = 0
            return False
        if not self._refusals:
            self._refused_since_s = now_s
        self._refusals += 1
        is_over = self._refusals >= SACRIFICED_AT and now_s >= self._refused_since_s + SACRIFICED_S
        if is_over and not self._has_sacrificed:
            self._has_sacrificed = True
            self.new_s = min(self.new_s, now_s + self._first_s)  # the next message probes soon
            return True
        return False
