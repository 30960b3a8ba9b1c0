"""Colours and overwritten progress lines are used only on terminals."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest

from crowd.tools.terminal import ProgressLine, Tone, folded, painted, table_lines


class Terminal(io.StringIO):
    """Fake terminal that cannot report its size, like some real ones."""

    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def streams(monkeypatch):
    streams = SimpleNamespace(stdout=Terminal(), stderr=Terminal())
    monkeypatch.setattr("crowd.tools.terminal.sys", streams)
    monkeypatch.setattr("crowd.tools.terminal.size_of", lambda _: (20, 24))
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return streams


def test_a_state_is_painted_at_a_terminal(monkeypatch, streams):
    assert painted("ready", Tone.GOOD) == "\x1b[32mready\x1b[m"
    monkeypatch.setenv("NO_COLOR", "")
    assert painted("ready", Tone.GOOD) != "ready", "an empty NO_COLOR says nothing"
    streams.stdout = io.StringIO()
    assert painted("ready", Tone.GOOD) == "ready"


@pytest.mark.parametrize(("name", "value"), [("NO_COLOR", "1"), ("TERM", "dumb"), ("TERM", None)])
def test_who_wants_no_colour_gets_none(monkeypatch, name, value):
    if value is None:
        monkeypatch.delenv(name)
    else:
        monkeypatch.setenv(name, value)
    assert painted("ready", Tone.GOOD) == "ready"


def test_columns_stand_where_they_stand_without_colour(monkeypatch):
    def lines():
        rows = [[painted("dead", Tone.BAD), 7, "x"], ["parked", 12, "y"]]
        return table_lines(("state", "n", "z"), rows)

    coloured = [line.replace("\x1b[31m", "").replace("\x1b[m", "") for line in lines()]
    monkeypatch.setenv("NO_COLOR", "1")
    assert coloured == lines() == ["state    n  z", "dead     7  x", "parked  12  y"]


def test_a_long_line_is_folded_between_words():
    assert folded("", 9) == [""]
    assert folded("  do:  mend it and then wait", 16) == ["  do:  mend it", "  and then wait"]
    assert folded("one " + painted("two", Tone.BAD) + " three", 7) == [
        "one \x1b[31mtwo\x1b[m",
        "three",
    ]
    assert folded("a " + "x" * 30, 10) == ["a", "x" * 30], "an address stays whole"


def test_progress_is_one_line_that_is_gone_at_the_end(streams):
    with ProgressLine() as progress:
        progress.tell("reading " + "x" * 99)
    assert streams.stderr.getvalue() == "\r\x1b[Kreading xxxxxxxxxxx\r\x1b[K"


def test_progress_says_nothing_elsewhere(streams):
    streams.stderr = io.StringIO()
    with ProgressLine() as progress:
        progress.tell("reading")
    assert not progress.is_shown
    assert streams.stderr.getvalue() == ""
