"""I7: the `limits.in_flight` budget matches buffered requests and is always released."""

from __future__ import annotations

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

LIMITS = {"in_flight_bytes_max": 2_500, "body_bytes_max": 1_000, "request_bytes": 10}
"""A budget of two and a half bodies."""

CHUNKED = b"POST /leads HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
LONG = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 900\r\n\r\n"
SHORT = LONG.replace(b"900", b"400")
PIECES = st.sampled_from(
    [
        CHUNKED, CHUNKED + b"1\r\na\r\n0\r\n\r\n", b"1\r\na\r\n", b"0\r\n\r\n",
        LONG, LONG + b"x", LONG + b"x" * 900, b"x" * 300, b"x" * 900, SHORT, SHORT + b"x" * 400,
        b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n", b"POST /le",
        b"POST /leads HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 500\r\n\r\n",
        b"GET /leads HTTP/1.1\r\nHost: a\r\n\r\n", b"GET /api/a HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /api/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
    ]
)  # fmt: skip
STEPS = st.one_of(
    st.tuples(st.just("send"), st.integers(0, 3), st.lists(PIECES, min_size=1, max_size=4)),
    st.tuples(st.just("end"), st.integers(0, 3), st.booleans()),
    st.tuples(st.just("unread"), st.integers(0, 3), st.booleans()),
    st.tuples(st.just("answer"), st.integers(0, 5), st.none()),
    st.tuples(st.just("wait"), st.sampled_from([0, 0, 11, 61, 121]), st.none()),
)


class Crowded:
    """A server with a small memory budget and four connections."""

    def __init__(self, server):
        self.server = server
        self.producers = [server.connect() for _ in range(4)]
        self.responses = []

    def close(self, place):
        producer, self.producers[place] = self.producers[place], self.server.connect()
        producer.channel.connectionLost(Failure(ConnectionDone()))

    def answer(self, place):
        offered = self.server.message_log.submitted
        waiting = [number for number, each in enumerate(offered) if not each[2].called]
        if waiting:
            self.server.message_log.accept_one(waiting[place % len(waiting)])

    def step(self, what, number, more):
        if what == "answer":
            self.answer(number)
        elif what == "wait":
            self.server.wait(number) if number else self.server.turn()
        elif what == "send":
            if not self.producers[number].is_paused:
                self.producers[number].send(b"".join(more))
        elif what == "unread":
            channel = self.producers[number].channel
            channel.pauseProducing() if more else channel.resumeProducing()
        elif more:
            self.close(number)
        else:
            self.producers[number].channel.readConnectionLost()
        for place, producer in enumerate(self.producers):
            if producer.transport.aborted or producer.transport.disconnecting:
                self.close(place)


def test_budget_of_pipelined_request_over_limit_is_released(make_server):
    """A connection waiting for budget must still account for what its next request reserved."""
    server = make_server(**LIMITS)
    first, second, both = (server.connect() for _ in range(3))
    first.send(LONG)
    second.send(LONG)
    held = server.producers.budget.used
    both.send(CHUNKED + b"1\r\na\r\n0\r\n\r\n" + SHORT)
    server.message_log.accept_all()
    server.turn()
    both.channel.connectionLost(Failure(ConnectionDone()))
    assert server.producers.budget.used == held
    first.channel.connectionLost(Failure(ConnectionDone()))
    second.channel.connectionLost(Failure(ConnectionDone()))
    assert server.producers.budget.used == 0


@pytest.mark.long
@settings(max_examples=300, deadline=None)
@given(steps=st.lists(STEPS, max_size=30))
@example(
    steps=[
        ("send", 0, [LONG]),
        ("send", 1, [LONG]),
        ("send", 2, [CHUNKED + b"1\r\na\r\n0\r\n\r\n", SHORT]),
        ("answer", 0, None),
        ("end", 2, True),
    ]
)
def test_budget_is_fully_released_after_connections_close(make_server, steps):
    """This holds for any input and any order of responses."""
    server = make_server(**LIMITS)
    crowded = Crowded(server)
    budget = server.producers.budget
    for step in steps:
        crowded.step(*step)
        assert not budget.waiting or budget.used, "who waits is admitted by somebody's answer"
    for place in range(len(crowded.producers)):
        crowded.close(place)
    while [each for each in server.message_log.submitted if not each[2].called]:
        crowded.answer(0)
    assert budget.used == 0
    assert not budget.waiting
