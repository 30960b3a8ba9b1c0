"""Fixtures for delivery tests: a private reactor for real sockets, and log capture."""

from __future__ import annotations

import time

import pytest
from twisted.internet.pollreactor import PollReactor
from twisted.logger import formatEvent, globalLogPublisher


@pytest.fixture
def reactor():
    """Return a private, non-global reactor that uses the monotonic clock."""
    made = PollReactor()
    made.seconds = time.monotonic
    yield made
    made.disconnectAll()
    for call in made.getDelayedCalls():
        call.cancel()
    made.iterate(0)


@pytest.fixture
def logged():
    """Return a function that lists the lines logged since the test began."""
    events = []
    observer = events.append
    globalLogPublisher.addObserver(observer)
    yield lambda: [formatEvent(event) for event in events]
    globalLogPublisher.removeObserver(observer)
