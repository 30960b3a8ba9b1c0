"""Fuzz test of the channel with mutated requests, fragmentation, delays and failed proposals.

Oracle: all input gets a response or a close, nothing hangs past the deadlines, and every stored
message gets a 2xx if the producer stays connected.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.model.errors import BacklogFullError, OutcomeUnknownError
from crowd.model.message import Position
from tests.unit.http.server.hostile.grammar import CUTS, cut, mutated

STEPS = st.lists(
    st.sampled_from(["feed", "feed", "feed", "feed", "accept", "refuse", "unknown", "turn", "wait", "stall", "read"]),
    max_size=25,
)  # fmt: skip
ERRORS = {"refuse": BacklogFullError, "unknown": OutcomeUnknownError}


@pytest.mark.long
@settings(max_examples=200, deadline=None)
@given(data=mutated(), sizes=CUTS, steps=STEPS, ends=st.booleans())
def test_every_request_gets_a_response_or_a_close(make_server, data, sizes, steps, ends):
    server = make_server(
        pipeline_max=4, in_flight_bytes_max=20_000,
        head_s=4.0, body_s=5.0, idle_s=6.0, response_s=8.0, linger_s=1.0,
    )  # fmt: skip
    producer = server.connect()
    waiting = cut(data, sizes)
    outcomes: list[int] = []

    def settle(how: str) -> None:
        """Resolve the oldest pending proposal with the outcome `how`."""
        if len(outcomes) < len(server.message_log.submitted):
            accepted = server.message_log.submitted[len(outcomes)][2]
            outcomes.append(200 if how == "accept" else 503)
            if how == "accept":
                accepted.callback(Position(len(outcomes)))
            else:
                accepted.errback(ERRORS[how]("test reason"))

    def feed() -> None:
        # A paused or closed transport delivers no data.
        if waiting and not producer.is_paused and not producer.transport.disconnecting:
            producer.channel.dataReceived(waiting.pop(0))

    for step in steps:
        if step == "feed":
            feed()
        elif step == "turn":
            server.turn()
        elif step == "wait":
            server.clock.advance(0.5)
        elif producer.transport.disconnecting and step in ("stall", "read"):
            pass  # the transport has unregistered its producer
        elif step == "stall":
            producer.channel.pauseProducing()
        elif step == "read":
            producer.channel.resumeProducing()
        else:
            settle(step)
    if not producer.transport.disconnecting:
        producer.channel.resumeProducing()
    for _ in range(len(waiting) * 3 + 10):
        server.turn()
        feed()
        settle("accept")
    if ends and not producer.is_ending:
        producer.channel.readConnectionLost()
    server.turn()
    statuses = [status for status in producer.statuses if status != 100]
    assert statuses.count(200) == outcomes.count(200)
    assert len(server.message_log.submitted) == len(outcomes)
    assert statuses.count(503) == outcomes.count(503)
    server.wait(30)
    assert producer.is_ending
    assert not server.producers.budget.waiting
