"""The alert about a long pause advises resuming, which a `void:` consumer makes destructive."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.model.command import PauseOrResumeConsumer
from crowd.node.pauses import LONG_PAUSE_S, PauseTracker
from tests.unit.ledger.history import History, consumer, route


@pytest.mark.parametrize("url", ["void:", "http://crm"])
def test_only_a_void_consumer_is_said_to_discard(url):
    history, tracker = History(), PauseTracker()
    history.define(route("/x"), replace(consumer("c"), url=url))
    history.apply(PauseOrResumeConsumer(1, "pause"))
    session = history.open()
    for now_s in (0, LONG_PAUSE_S):
        history.accept(session, 1)
        tracker.observe(history.ledger.consumers.values(), now_s)
    assert ["discards" in each.do for each in tracker.alerts()] == [url == "void:"]
