"""Terminal helpers: output, confirmation prompts, colors, progress lines and tables.

Color and redrawing are used only on a terminal. Redirected output is plain text.
"""

from __future__ import annotations

import os
import re
import sys
from enum import Enum
from typing import TYPE_CHECKING, Final, Self, TextIO

from crowd.model.errors import CrowdError
from crowd.model.printable import escape_controls

if TYPE_CHECKING:
    from collections.abc import Sequence

type ExitStatus = int

CLEAR_LINE: Final = "\r\x1b[K"

_COLOR_CODE: Final = re.compile(r"(\x1b\[(?:3[123])?m)")
"""What `colorize` writes."""


class SeverityColor(Enum):
    """The severity of a state, as an ANSI color code."""

    GOOD = 32
    """Green: healthy."""
    WARNING = 33
    """Yellow: intentional or temporary."""
    BAD = 31
    """Red: needs an operator's action."""


def escape_for_terminal(text: str) -> str:
    """Escape every control character other than those of `colorize`."""
    parts = _COLOR_CODE.split(text)  # text and codes alternate
    parts[::2] = map(escape_controls, parts[::2])
    return "".join(parts)


def print_line(line: str) -> None:
    print(escape_for_terminal(line), flush=True)


def print_error(line: str) -> None:
    print(escape_for_terminal(line), file=sys.stderr)


def is_interactive() -> bool:
    """Return whether a user can both see a prompt and respond to it. A background job would stop."""
    if not all(each and each.isatty() for each in (sys.stdin, sys.stdout, sys.stderr)):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # not the controlling terminal, as under `su -c`, so a read cannot stop it
        return True


def prompt_confirmation(question: str) -> bool:
    """Prompt for "yes". Without a terminal, print a hint about `--yes` and return False."""
    if not sys.stdin.isatty():
        print_error("cannot ask for confirmation without a terminal; pass --yes")
        return False
    try:
        return input(question).strip() == "yes"
    except EOFError:
        return False


def require_confirmation(question: str, abort_message: str = "nothing was changed") -> None:
    """Raise CrowdError with `abort_message` unless the user types "yes"."""
    if not prompt_confirmation(question):
        raise CrowdError(abort_message)


def can_redraw(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that supports cursor movement."""
    return stream.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def terminal_size(terminal: TextIO) -> tuple[int, int]:
    """Return a terminal's columns and rows, defaulting to 80 by 24."""
    columns, lines = os.get_terminal_size(terminal.fileno())
    return columns or 80, lines or 24


def colorize(text: str, severity: SeverityColor | None, stream: TextIO | None = None) -> str:
    """Return `text` in color if `stream` (default: standard output) is a terminal.

    Honors ``NO_COLOR`` (https://no-color.org).
    """
    if severity is None or not text or os.environ.get("NO_COLOR"):
        return text
    return f"\x1b[{severity.value}m{text}\x1b[m" if can_redraw(stream or sys.stdout) else text


class ProgressLine:
    """Context manager for a progress line on standard error, which is erased on exit.

    Nothing is written if standard error is not a terminal.
    """

    def __init__(self) -> None:
        self.is_shown = can_redraw(sys.stderr)
        self._is_drawn = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def update(self, text: str) -> None:
        if self.is_shown:
            self._is_drawn = True
            columns, _ = terminal_size(sys.stderr)
            text = escape_for_terminal(text)
            print(CLEAR_LINE + text[: columns - 1], end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._is_drawn:
            self._is_drawn = False
            print(CLEAR_LINE, end="", file=sys.stderr, flush=True)


def wrap_line(line: str, columns: int) -> list[str]:
    """Word-wrap a line to `columns`, keeping its indentation and ignoring color codes."""
    indent = " " * (len(line) - len(line.lstrip()))
    lines = [""]
    for word in re.findall(r" *[^ ]+", line):
        if lines[-1].strip() and _visible_width(lines[-1] + word) > columns:
            lines.append(indent + word.lstrip())
        else:
            lines[-1] += word
    return lines


def format_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> list[str]:
    """Format a table with aligned columns. Integers are right-aligned, and None is a dash."""
    cells = [["-" if value is None else str(value) for value in row] for row in rows]
    widths = [max(map(_visible_width, column)) for column in zip(headings, *cells, strict=True)]
    are_numeric = [
        bool(rows) and all(isinstance(row[column], int | None) for row in rows)
        for column in range(len(headings))
    ]

    def pad(text: str, width: int, is_numeric: bool) -> str:  # noqa: FBT001  called by `map`
        padding = " " * (width - _visible_width(text))
        return padding + text if is_numeric else text + padding

    return [
        "  ".join(map(pad, line, widths, are_numeric, strict=False)).rstrip()
        for line in (headings, *cells)
    ]


def _visible_width(text: str) -> int:
    return len(_COLOR_CODE.sub("", text))
