"""Deadline for the head or the body of the request that a connection is reading. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.http.server.request_parser import BODY, HEAD

if TYPE_CHECKING:
    from crowd.http.server.limits import HTTPServerLimits
    from crowd.http.server.request_parser import ParserStage


class ReadTimer:
    """Timeout for reading a request's head or body. It is stopped while `stage` is None."""

    def __init__(self, limits: HTTPServerLimits) -> None:
        self.stage: ParserStage | None = None
        self.deadline_s = float("inf")
        self._limits = limits
        self._time_left_s: float | None = None
        self._received_at_renewal = 0

    def start(self, stage: ParserStage, now_s: float) -> None:
        """Start the head or body timeout. After `suspend`, only the time that was left is given."""
        self.stage = stage
        self._received_at_renewal = 0
        wait_s = self._limits.head_s if stage is HEAD else self._limits.body_s
        if self._time_left_s is not None:
            wait_s, self._time_left_s = self._time_left_s, None
        self.deadline_s = now_s + wait_s

    def suspend(self, now_s: float, pause_expires_s: float) -> None:
        """Stop the timeout's clock until `start`. The pause times out at `pause_expires_s`."""
        self._time_left_s = self.deadline_s - now_s
        self.deadline_s = pause_expires_s

    def restart_body_timeout(self, now_s: float) -> None:
        self.deadline_s = now_s + self._limits.body_s

    def try_extend_body_deadline(self, received_bytes: int, now_s: float) -> bool:
        """Extend the deadline; return False instead if the body arrives below the minimum rate."""
        needed_bytes = self._limits.body_bytes_per_s * self._limits.body_s
        if self.stage is not BODY or received_bytes - self._received_at_renewal < needed_bytes:
            return False
        self._received_at_renewal = received_bytes
        self.restart_body_timeout(now_s)
        return True
