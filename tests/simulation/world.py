"""Deterministic event loop of the simulation: time, randomness and the trace.

An event belongs to the world or to a process. A dead process's events are dropped. A paused
(SIGSTOP) process's events run in order when it resumes.

Time is monotonic, in seconds from an arbitrary start. Each process has a `ProcessClock` that
advances slightly with every read, so time-limited work is sliced as on a real machine. A process
paused in the middle of an event sees time jump.

Nothing depends on real clocks, unseeded randomness or hash order, so a seed produces an identical
trace in any process.
"""

from __future__ import annotations

import hashlib
import random
from heapq import heappop, heappush

START_S = 1000.0
WALL_AT_START_US = 1_700_000_000_000_000
CLOCK_READ_S = 20e-6
"""Time added by each clock read; about the cost of applying one entry."""


class ViolationError(AssertionError):
    """An invariant does not hold. `check` names it."""

    def __init__(self, check: str, detail: str) -> None:
        super().__init__(f"{check}: {detail}")
        self.check = check
        self.detail = detail


class ProcessEndedError(BaseException):
    """Unwinds the stack of a process that died during an event. crowd must not catch it."""


class Event:
    """A scheduled call; the subset of Twisted's IDelayedCall that crowd uses."""

    __slots__ = ("args", "call", "owner", "state", "time_s")

    def __init__(self, time_s, owner, call, args):
        self.time_s = time_s
        self.owner = owner
        self.call = call
        self.args = args
        self.state = 0  # 0: pending, 1: called, 2: cancelled

    def active(self):
        return self.state == 0

    def cancel(self):
        if self.state:
            raise RuntimeError("this call has already run or was cancelled")
        self.state = 2

    def getTime(self):  # noqa: N802  Twisted's name
        return self.time_s


class World:
    """Event queue, random generators and trace of one run."""

    def __init__(self, seed, *, keep_trace=False):
        self.now = START_S
        self.rng = random.Random(f"{seed} world")
        self.consensus_rng = random.Random(f"{seed} guard")
        self.current = None
        """The process whose event is running, if any."""
        self.violation = None
        self.events = 0
        self._heap = []
        self._count = 0
        self._keep = keep_trace
        self._lines = []
        self._hash = hashlib.sha256()

    # --- Time -----------------------------------------------------------------------------------

    def seconds(self):
        """Return the time as the running process sees it. pysyncobj uses this clock."""
        current = self.current
        return self.now if current is None else current.clock.seconds()

    def at(self, time_s, call, *args, owner=None):
        """Schedule a call. Calls with the same time run in the order they were scheduled."""
        event = Event(time_s, owner, call, args)
        self._count += 1
        heappush(self._heap, (time_s, time_s, self._count, event))
        return event

    def after(self, delay_s, call, *args, owner=None):
        return self.at(self.now + delay_s, call, *args, owner=owner)

    def run(self, until_s):
        """Run events until `until_s` or the first violation."""
        heap = self._heap
        while heap and self.violation is None:
            time_s, due_s, count, event = heap[0]
            if time_s > until_s:
                break
            heappop(heap)
            if event.state:
                continue
            owner = event.owner
            if owner is None:
                self.now = time_s
                event.state = 1
                event.call(*event.args)
            elif owner.alive:
                if owner.stopped_until_s > time_s:
                    # `due_s` and `count` keep the postponed events in order.
                    heappush(heap, (owner.stopped_until_s, due_s, count, event))
                    continue
                self.now = time_s
                event.state = 1
                self.events += 1
                owner.turn(event.call, event.args)
        if self.violation is None:
            self.now = max(self.now, until_s)

    # --- Trace ------------------------------------------------------------------------------------

    def trace(self, line):
        """Append a line to the trace, whose digest must be equal in two runs of a seed."""
        text = f"{self.now - START_S:.6f} {line}\n"
        self._lines.append(text)
        if len(self._lines) >= 4096 and not self._keep:
            self._fold()

    def _fold(self):
        self._hash.update("".join(self._lines).encode())
        self._lines.clear()

    @property
    def trace_text(self):
        return "".join(self._lines)

    def digest(self):
        """Return the trace's SHA-256, in hexadecimal."""
        combined = self._hash.copy()
        combined.update("".join(self._lines).encode())
        return combined.hexdigest()

    def fail(self, check, detail):
        """Record the first violation, which ends the run."""
        if self.violation is None:
            self.violation = ViolationError(check, detail)
            self.trace(f"VIOLATION {check}: {detail}")


class ProcessClock:
    """One process's clock and timers; the subset of Twisted's reactor that crowd uses."""

    __slots__ = ("_paused_s", "_process", "_seen_s", "_world")

    def __init__(self, world, process):
        self._world = world
        self._process = process
        self._seen_s = world.now
        self._paused_s = 0.0

    def seconds(self):
        """Return the monotonic time, and advance it by `CLOCK_READ_S`."""
        now_s = self._world.now
        seen_s = self._seen_s
        if self._world.current is not self._process:  # reads by observers take no time
            return max(seen_s, now_s)
        seen_s = max(seen_s, now_s) + CLOCK_READ_S
        self._seen_s = seen_s
        return seen_s

    def monotonic_s(self):
        """Return the process's current time without advancing it."""
        return max(self._world.now, self._seen_s)

    def cpu_seconds(self):
        """Return the CPU time. The process counts as busy, except when paused during an event."""
        return self.monotonic_s() - self._paused_s

    def jump(self, to_s):
        """Advance to `to_s`, as if the process had been paused."""
        self._paused_s += max(0.0, to_s - self.monotonic_s())
        self._seen_s = max(self._seen_s, to_s)

    def callLater(self, delay, call, *args):  # noqa: N802  Twisted's name
        assert delay >= 0, delay
        return self._world.at(self.monotonic_s() + delay, call, *args, owner=self._process)

    def callFromThread(self, call, *args):  # noqa: N802  Twisted's name
        self._world.at(self.monotonic_s(), call, *args, owner=self._process)
