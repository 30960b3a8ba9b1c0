"""Exceptions in the observers of the Raft engine."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs

from crowd.model.errors import StorageFailedError
from crowd.replica.hooks import call_hooks


def test_failing_observer_is_logged_and_the_next_is_called():
    seen = []
    with capturedLogs() as events:
        call_hooks([{}.__getitem__, seen.append], "peer")
    assert seen == ["peer"]
    assert [event["log_failure"].type for event in events] == [KeyError]


def test_i8_storage_failure_in_an_observer_reaches_the_engine():
    def read_log():
        raise StorageFailedError("the disk failed")

    with pytest.raises(StorageFailedError):
        call_hooks([read_log])
