"""The last line of `crowd find`."""

import pytest

from crowd.cli.commands.find import format_search_summary


@pytest.mark.parametrize("problem", ["", "the search process exited unexpectedly"])
def test_failed_search_does_not_call_the_log_empty(problem):
    coverage = {"log_from_us": None, "end": "all", "unread": 0, "problem": problem, "after": None}
    assert ("the log is empty" in format_search_summary(0, coverage)) == (not problem)
