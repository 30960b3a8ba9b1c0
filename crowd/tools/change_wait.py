"""Timeout and output settings for commands that wait for a change to take effect."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import msgspec

from crowd.tools.terminal import print_error, say

if TYPE_CHECKING:
    from collections.abc import Callable


class ChangeWait(msgspec.Struct, frozen=True):
    """How long to wait for a change, and whether to report its result as JSON or as text."""

    wait_s: float
    as_json: bool = False
    say: Callable[[str], None] = say
    seconds: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep

    def tell(self, text: str) -> None:
        """Print a progress message; in JSON mode, to standard error."""
        (print_error if self.as_json else self.say)(text)

    def done(self, text: str, change: str, **facts: object) -> None:
        """Report a completed change: `text` as text, or `change` and `facts` as JSON."""
        if self.as_json:
            text = msgspec.json.encode({"change": change, **facts}).decode()
        self.say(text)
