"""Age of messages by position, to tell whether their clients may still register as waiters. Pure."""

from __future__ import annotations

from collections import deque
from typing import Final

from crowd.model.message import Position

REGISTER_WAIT_S: Final = 1.0
"""How long a client may take to register: one commit, plus a stall of its node."""

LAG_FACTOR: Final = 5
"""New clients do not wait once first attempts lag by this multiple of `REGISTER_WAIT_S`. A burst is
over by then; the backlog of an outage is not.
"""


class RegistrationWindow:
    """Samples the ledger's last position every `REGISTER_WAIT_S`, which costs nothing per message."""

    def __init__(self, last_position: Position, now_s: float) -> None:
        self.closed_through = last_position
        """Clients of messages up to here have had time to register. Later messages are *recent*."""
        self.lagging_through = Position(0)
        """A first attempt of a message up to here shows that delivery lags."""
        self.next_sample_s = now_s + REGISTER_WAIT_S
        self.last_seen = last_position, now_s
        """The ledger's last position at the latest poll, and that poll's time. The caller updates it."""
        self._sample = last_position
        self._older_samples = deque([Position(0)] * LAG_FACTOR, LAG_FACTOR)

    def advance(self, last_position: Position, now_s: float) -> None:
        """Take a sample. Call it no earlier than `next_sample_s`."""
        self._older_samples.append(self.closed_through)
        self.lagging_through = self._older_samples[0]
        self.closed_through, self._sample = self._sample, last_position
        # A paused or idle consumer is not polled, so the previous sample may lack old messages.
        seen, seen_s = self.last_seen
        if now_s >= seen_s + REGISTER_WAIT_S:
            self.closed_through = seen
        self.next_sample_s = now_s + REGISTER_WAIT_S
