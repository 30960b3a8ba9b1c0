"""Detects that a route mostly rejects its senders. Pure; times are monotonic seconds.

Only *relevant* rejections count: those that are not scanner noise, and that have no alert of their
own. A route is rejecting if either rule holds:

- Streak, for quiet routes and total failures: `REJECTIONS_MIN` rejections with no success since,
  the first at least `STREAK_MIN_S` ago.
- Majority, for a busy route with several senders: a window has `REJECTIONS_MIN` rejections, and
  more rejections than successes.

It recovers after a window in which at most a fifth were rejected, or after `EXPIRY_S` without a
rejection. For example, a provider sends one webhook a minute and changes its secret at 12:00. The
fifth rejection raises the alert at 12:04. The operator fixes the secret, and the alert ends within
two windows of the next webhook.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

REJECTIONS_MIN: Final = 5
"""Fewer rejections may be somebody trying the route by hand."""

STREAK_MIN_S: Final = 10.0
"""Time for a success to show that a burst of rejections came from one client among others."""

WINDOW_S: Final = 15.0

EXPIRY_S: Final = 3600.0
"""Webhook providers back off for up to an hour, so a shorter silence is no sign of recovery."""

_SUCCESSES_PER_REJECTION_MIN: Final = 4
"""For recovery. The gap to the majority rule keeps the alert from flapping."""


class RouteHealth:
    """State of one route on one node. `cause` is the prevailing problem type, or "" if healthy."""

    def __init__(self) -> None:
        self.cause = ""
        self.rejections = 0
        """Relevant rejections since the route began to reject."""
        self.since_s = 0.0
        self._streak: Counter[str] = Counter()
        self._streak_since_s = 0.0
        self._last_rejection_s = 0.0
        self._window_rejections: Counter[str] = Counter()
        self._window_successes = 0

    def record(self, now_s: float, successes: int, rejections: Counter[str]) -> None:
        """Record the responses of about a second, whose order is unknown."""
        self._window_successes += successes
        self._window_rejections += rejections
        if rejections:
            self._last_rejection_s = now_s
            self.rejections += rejections.total()
        if successes:
            self._streak.clear()
        elif rejections:
            if not self._streak:
                self._streak_since_s = now_s
            self._streak += rejections

    def check_streak(self, now_s: float) -> None:
        if now_s - self._last_rejection_s >= EXPIRY_S:
            self._streak.clear()
            self.cause = ""
        elif not self.cause and self._has_streak and now_s - self._streak_since_s >= STREAK_MIN_S:
            self._start_rejecting(self._streak, self._streak_since_s)

    def end_window(self, now_s: float) -> None:
        """Apply the majority rule and the recovery rule. Call it every `WINDOW_S`."""
        rejections, successes = self._window_rejections, self._window_successes
        self._window_rejections, self._window_successes = Counter(), 0
        rejected = rejections.total()
        if rejected >= REJECTIONS_MIN and rejected > successes > 0 and not self.cause:
            self._start_rejecting(rejections, now_s - WINDOW_S)
        elif self.cause and rejected > successes:
            self.cause = rejections.most_common(1)[0][0]
        elif successes >= max(1, _SUCCESSES_PER_REJECTION_MIN * rejected) and not self._has_streak:
            self.cause = ""

    @property
    def _has_streak(self) -> bool:
        return self._streak.total() >= REJECTIONS_MIN

    def _start_rejecting(self, rejections: Counter[str], since_s: float) -> None:
        self.cause = rejections.most_common(1)[0][0]
        self.rejections, self.since_s = rejections.total(), since_s
