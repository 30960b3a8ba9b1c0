"""Log time: the timestamp that the leader puts on each entry. No I/O.

Idempotency keys, dead letters and retained messages all expire by log time. Between entries it
advances with the monotonic clock, so a wall-clock jump cannot shorten or extend a retention period.

A monotonic clock cannot measure how long the cluster was down. So before its first entry, a new
leader compares all members' wall clocks once and advances log time to the time that a majority has
reached. A single wrong clock has no effect. With three nodes, for example:

1. The last entry is stamped Friday 18:00, and all nodes are shut down.
2. They start on Monday at 8:00 and elect a. The clock of b is a year ahead. Two clocks have reached
   8:00.
3. The first entry of a is stamped Monday 8:00. Friday's keys have expired, and a new key is kept
   until Tuesday.

If only two of the three start and one of their clocks is behind, log time resumes from Friday. It
catches up under a later leader, and anything recorded in between expires early by that amount.
"""

from __future__ import annotations

from typing import Final

SLEW_DIVISOR: Final = 1_000
"""Log time is slewed towards the leader's wall clock by at most 1/1000 of the elapsed time, as in
NTP. A one-day retention may end 90 s early, but a wrong clock does no further harm.
"""

TRUSTED_JUMP_US: Final = 7 * 86_400 * 1_000_000
"""Maximum forward jump unless a majority of clocks agree. A single node has only one clock, which
may be wrong. Dead letters are retained for longer than this.
"""

AGREEMENT_US: Final = 60_000_000
"""Clocks within this distance agree. Wrong clocks are unlikely to be wrong by the same amount."""

LOST_PEER_S: Final = 30.0
"""How long the clock of a disconnected peer can complete a majority. A voter may fail between its
vote and the leader's first entry. A leader without a quorum steps down well within this time.
"""

JumpMicroseconds = int


class EntryTimestampClock:
    """Source of non-decreasing log timestamps.

    Wall times are in microseconds since 1970.
    """

    def __init__(self) -> None:
        self._last_us = 0
        self._at_s = 0.0
        self._peer_clocks: dict[str, int] = {}
        """Offset of each peer's wall clock from this node's monotonic clock, in microseconds."""
        self._lost_at_s: dict[str, float] = {}

    def advance_to(self, log_time_us: int, monotonic_s: float) -> None:
        """Move the log clock forward to an applied entry's timestamp, if that is later."""
        if log_time_us > self._last_us:
            self._last_us, self._at_s = log_time_us, monotonic_s

    def record_peer_clock(self, peer: str, wall_us: int, monotonic_s: float) -> None:
        self._peer_clocks[peer] = wall_us - round(monotonic_s * 1e6)
        self._lost_at_s.pop(peer, None)

    def on_peer_lost(self, peer: str, monotonic_s: float) -> None:
        if peer in self._peer_clocks:
            self._lost_at_s.setdefault(peer, monotonic_s)

    def _peer_offsets_us(self, monotonic_s: float, voter_count: int) -> list[int]:
        """Return those of the connected peers or, if they are too few, also of recently lost ones."""
        for peer in [x for x, at_s in self._lost_at_s.items() if monotonic_s - at_s > LOST_PEER_S]:
            del self._lost_at_s[peer], self._peer_clocks[peer]
        connected = [us for peer, us in self._peer_clocks.items() if peer not in self._lost_at_s]
        return connected if len(connected) >= voter_count // 2 else [*self._peer_clocks.values()]

    def jump_to_quorum_wall_clock(
        self, wall_us: int, monotonic_s: float, voter_count: int
    ) -> JumpMicroseconds:
        """Advance to the time that a majority's wall clocks have reached; return the jump's size.

        A new leader calls this to account for time during which the cluster was down. It does not
        jump if too few clocks are known: older nodes do not send theirs. A jump that is not made
        because it exceeds `TRUSTED_JUMP_US` is returned as a negative number.
        """
        now_us = round(monotonic_s * 1e6)
        offsets_us = self._peer_offsets_us(monotonic_s, voter_count)
        clocks = sorted((wall_us, *(now_us + ahead for ahead in offsets_us)))
        majority = max(voter_count, len(clocks)) // 2 + 1
        if len(clocks) < majority:
            return 0
        reached_us = clocks[-majority]
        if self._last_us == 0:  # the log has no timestamp that is known to be committed
            self._last_us, self._at_s = reached_us, monotonic_s
            return 0
        ahead_us = max(0, reached_us - self.peek_next_timestamp_us(wall_us, monotonic_s))
        agreeing = sum(abs(clock_us - reached_us) <= AGREEMENT_US for clock_us in clocks)
        if ahead_us > TRUSTED_JUMP_US and not 1 < majority <= agreeing:
            return -ahead_us
        if ahead_us:
            self._last_us, self._at_s = reached_us, monotonic_s
        return ahead_us

    def next_timestamp_us(self, wall_us: int, monotonic_s: float) -> int:
        """Return the timestamp for the next log entry, and advance the clock to it."""
        self._last_us, self._at_s = self.peek_next_timestamp_us(wall_us, monotonic_s), monotonic_s
        return self._last_us

    def peek_next_timestamp_us(self, wall_us: int, monotonic_s: float) -> int:
        """Return the timestamp that an entry would get now; the wall time before any entry."""
        if self._last_us == 0:
            return max(1, wall_us)
        passed_us = max(0, int((monotonic_s - self._at_s) * 1e6))
        slew_us = passed_us // SLEW_DIVISOR
        read_us = self._last_us + passed_us
        return read_us + min(max(wall_us - read_us, -slew_us), slew_us)
