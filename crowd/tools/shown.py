"""Command output as text or JSON, once or repeatedly: implements `--json` and `--watch`."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Any

import msgspec

from crowd.model.errors import ConfigurationError, CrowdError, UsageError
from crowd.tools.admin_port import AnsweredError
from crowd.tools.terminal import Tone, can_redraw, complain, folded, painted, say, size_of

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable


class Shown(msgspec.Struct, frozen=True):
    """A command's result: ``value`` for JSON, ``lines`` for text, and the exit ``status``."""

    value: Any
    lines: list[str]
    status: int = 0


def show(options: argparse.Namespace, look: Callable[[], Shown]) -> int:
    """Print the result of `look`, honoring `--json` and `--watch`; return the exit status."""
    if getattr(options, "watch", None) is not None:
        return _watch(options, look)
    shown = look()
    say(text_of(shown, as_json=options.json))
    return shown.status


def text_of(shown: Shown, *, as_json: bool) -> str:
    """Render a result as one line of JSON, or as text."""
    return msgspec.json.encode(shown.value).decode() if as_json else "\n".join(shown.lines)


def _watch(options: argparse.Namespace, look: Callable[[], Shown]) -> int:
    """Repeat the output until Ctrl-C, continuing while nodes are unreachable.

    Text on a terminal is redrawn in place. Otherwise results are appended, with a blank line after
    each text result.
    """
    screen = _Screen() if can_redraw(sys.stdout) and not options.json else None
    text = ""
    try:
        while True:
            trouble = ""
            try:
                text = text_of(look(), as_json=options.json)
            except CrowdError as error:
                if _is_final(error):
                    raise
                trouble = str(error)
            if screen is not None:
                screen.draw(text, trouble, options.watch)
            elif trouble:
                complain(trouble)
            else:
                say(text if options.json else text + "\n")
            time.sleep(options.watch)
    except KeyboardInterrupt:
        return 0
    finally:
        if screen is not None:
            screen.leave()


def _is_final(error: CrowdError) -> bool:
    """Return whether retrying is useless: a usage or configuration error, or a 4xx response."""
    refused = isinstance(error, AnsweredError) and error.status < 500
    return refused or isinstance(error, UsageError | ConfigurationError)


class _Screen:
    """Redraws text in place on a terminal, truncated to the terminal's height."""

    def __init__(self) -> None:
        self._drawn = 0

    def draw(self, text: str, trouble: str, every_s: float) -> None:
        """Replace the previous output with `text` and a footer with the time or the error."""
        columns, rows = size_of(sys.stdout)
        now = time.strftime("%H:%M:%S")
        last = f"{now}, every {every_s:g} s until Ctrl-C"
        if trouble:
            last = painted(f"{now}, not reached, shown as it was last: {trouble}", Tone.BAD)
        ending = folded(last, columns)
        lines = [part for line in text.splitlines() for part in folded(line, columns)]
        room = rows - 2 - len(ending)
        if len(lines) > room:
            lines = [*lines[:room], f"({len(lines) - room} more lines)"]
        # Turn off auto-wrap while drawing: a wrapped line would make the line count wrong.
        up = f"\x1b[{self._drawn}A" if self._drawn else ""
        print(f"\r{up}\x1b[J\x1b[?7l" + "\n".join([*lines, *ending]) + "\x1b[?7h", flush=True)
        self._drawn = len(lines) + len(ending)

    def leave(self) -> None:
        """Erase the ^C that the terminal echoed."""
        print("\r\x1b[K", end="", flush=True)
