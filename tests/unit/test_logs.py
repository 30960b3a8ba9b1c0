"""Each log event is written as one JSON object with named fields."""

import errno
import io
import json

import pytest
from twisted.logger import Logger, LogPublisher, textFileLogObserver
from twisted.python import log as legacy
from twisted.python.failure import Failure

from crowd.logs import install_log_filter, json_lines
from crowd.model.disclosure import ErrorText
from crowd.model.errors import StorageFailedError


def test_an_event_is_one_line_with_its_fields():
    out = io.StringIO()
    log = Logger(namespace="crowd.test", observer=json_lines(out))
    log.info("lost {peer}\nat {index}", peer="b", index=7, thing=object)
    (line,) = out.getvalue().splitlines()
    shown = json.loads(line)
    assert shown["message"] == "lost b\nat 7"
    assert (shown["level"], shown["source"]) == ("info", "crowd.test")
    assert (shown["peer"], shown["index"]) == ("b", 7)
    assert shown["time"].endswith("+00:00")


def test_a_failure_carries_its_traceback():
    out = io.StringIO()
    log = Logger(namespace="crowd.test", observer=json_lines(out))
    try:
        int("broken")
    except ValueError:
        log.failure("a tick failed")
    assert "ValueError: invalid literal" in json.loads(out.getvalue())["failure"]


def test_log_level_filters_out_lower_levels(monkeypatch):
    """The level applies to every logger in the process, including Twisted's legacy loggers."""
    out = io.StringIO()
    publisher = LogPublisher(json_lines(out))
    monkeypatch.setattr("crowd.logs.globalLogPublisher", publisher)
    install_log_filter("info")
    log = Logger(namespace="crowd.test", observer=publisher)
    log.debug("as ever")
    log.info("new")
    assert [json.loads(line)["message"] for line in out.getvalue().splitlines()] == ["new"]


@pytest.fixture(params=[json_lines, textFileLogObserver])
def filtered_log(request, monkeypatch):
    """Return a log publisher with the node's filter, and its output in either format."""
    out = io.StringIO()
    publisher = LogPublisher(request.param(out))
    monkeypatch.setattr("crowd.logs.globalLogPublisher", publisher)
    install_log_filter("info")
    return publisher, out


def failure_that_quotes(value):
    try:
        int(value)
    except ValueError:
        return Failure()
    raise AssertionError("the value is a number")


def test_a_traceback_keeps_its_frames_and_class_but_not_its_text(filtered_log):
    publisher, out = filtered_log
    failure = failure_that_quotes("ann@private.example")
    Logger(observer=publisher).failure("a tick failed", failure)
    assert "in failure_that_quotes" in out.getvalue()
    assert "ValueError: (text withheld" in out.getvalue()
    assert "ann@" not in out.getvalue()
    assert "ann@" in failure.getErrorMessage()  # the caller's copy is intact


def test_a_traceback_from_the_reactor_is_filtered_too(filtered_log):
    publisher, out = filtered_log
    failure = failure_that_quotes("ann@private.example")
    legacy.LogPublisher(publisher, publisher).msg(failure=failure, why=None, isError=1)
    assert out.getvalue().count("in failure_that_quotes") == 1
    assert "ann@" not in out.getvalue()


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (OSError(errno.ENOSPC, "ann@private.example"), "OSError: ENOSPC"),
        (StorageFailedError("cannot write segment 7"), "cannot write segment 7"),
    ],
)
def test_a_traceback_shows_an_errno_or_crowds_own_text(filtered_log, error, shown):
    publisher, out = filtered_log
    Logger(observer=publisher).failure("a write failed", Failure(error))
    assert shown in out.getvalue()
    assert "ann@" not in out.getvalue()


def test_an_error_text_is_logged_in_its_public_form(filtered_log):
    publisher, out = filtered_log
    error = ErrorText('invalid integer "ann@private.example"', public="SQLSTATE 22P02")
    Logger(observer=publisher).warn("insert failed: {error}", error=error)
    assert "insert failed: SQLSTATE 22P02" in out.getvalue()
    assert "ann@" not in out.getvalue()
