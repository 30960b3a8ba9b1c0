"""Operator-facing error text for failed connections."""

from __future__ import annotations

import pytest
from twisted.internet import defer, error
from twisted.python.failure import Failure

from crowd.sockets.error_text import describe_failure


@pytest.mark.parametrize(
    ("happened", "words"),
    [
        (error.ConnectionRefusedError(111, "x"), "Connection refused"),
        (error.ConnectError(113, "x"), "No route to host"),
        (error.ConnectingCancelledError("HostnameAddress(hostname=b'a')"), "no answer in time"),
        (error.TimeoutError(), "no answer in time"),
        (defer.TimeoutError("3 Deferred"), "no answer in time"),
        (error.ConnectionDone(), "it closed the connection"),
        (error.ConnectionLost("Connection lost."), "the connection was lost"),
        (error.DNSLookupError("no results for a"), "DNS lookup failed: no results for a"),
        (ValueError("'a' is no address"), "'a' is no address"),
        (ValueError(), "ValueError"),
    ],
)
def test_connection_errors_have_readable_text(happened, words):
    assert describe_failure(Failure(happened)) == words
