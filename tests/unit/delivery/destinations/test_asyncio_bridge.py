"""The asyncio bridge: sockets, timers and threads of an asyncio loop inside the reactor."""

from __future__ import annotations

import asyncio
import time

from twisted.internet.defer import CancelledError
from twisted.logger import capturedLogs

from crowd.delivery.destinations.asyncio_bridge import (
    ReactorDrivenLoop,
    asyncio_loop_for,
    run_as_deferred,
)
from crowd.logs import format_json_line, to_public_event


def outcome(reactor, coroutine, seconds=5):
    """Run a coroutine on the bridge; return its result or raise its exception."""
    found = []
    deferred = run_as_deferred(asyncio_loop_for(reactor), coroutine)
    deferred.addBoth(found.append)
    spin(reactor, lambda: bool(found), seconds)
    result = found[0]
    if hasattr(result, "raiseException"):
        result.raiseException()
    return result


def spin(reactor, done, seconds):
    late = reactor.seconds() + seconds
    while not done():
        assert reactor.seconds() < late, "timed out"
        reactor.iterate(0.05)


def test_sockets_timers_and_name_lookups_work(reactor):
    async def talk():
        async def echo(reader, writer):
            writer.write(await reader.readline())
            writer.close()

        server = await asyncio.start_server(echo, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        reader, writer = await asyncio.open_connection("localhost", port)  # resolved in a thread
        writer.write(b"hello\n")
        line = await reader.readline()
        writer.close()
        server.close()
        await asyncio.sleep(0.02)
        return line

    assert outcome(reactor, talk()) == b"hello\n"


def test_timers_run_in_order_and_cancelled_timers_do_not(reactor):
    order = []

    async def wait():
        loop = asyncio.get_running_loop()
        loop.call_later(0.05, order.append, "second")
        loop.call_later(0.02, order.append, "first")
        loop.call_later(0.03, order.append, "never").cancel()
        await asyncio.sleep(0.08)

    outcome(reactor, wait())
    assert order == ["first", "second"]


def test_wait_for_times_out(reactor):
    async def hang():
        try:
            await asyncio.wait_for(asyncio.Event().wait(), 0.05)
        except TimeoutError:
            return "in time"

    assert outcome(reactor, hang()) == "in time"


def test_cancelling_the_deferred_cancels_the_work(reactor):
    ended = []

    async def hang():
        try:
            await asyncio.sleep(60)
        finally:
            ended.append(True)

    deferred = run_as_deferred(asyncio_loop_for(reactor), hang())
    deferred.addErrback(lambda failure: failure.trap(CancelledError, asyncio.CancelledError))
    reactor.iterate(0.01)
    deferred.cancel()
    spin(reactor, lambda: bool(ended), 2)


def test_bridge_reports_the_reactor_time_it_uses(reactor):
    async def work():
        time.sleep(0.05)  # noqa: ASYNC251  simulates a large batch

    durations_s = []
    asyncio_loop_for(reactor).report_time = durations_s.append
    outcome(reactor, work())
    assert 0.05 <= sum(durations_s) < 0.5


def test_idle_bridge_does_not_poll(reactor):
    loop = asyncio_loop_for(reactor)
    outcome(reactor, asyncio.sleep(0))
    turns = []
    turn, loop._run_iteration = loop._run_iteration, lambda: (turns.append(1), turn())
    try:
        late = reactor.seconds() + 0.2
        while reactor.seconds() < late:
            reactor.iterate(0.01)
    finally:
        loop._run_iteration = turn
    assert len(turns) <= 1


def test_unhandled_error_is_logged_without_the_callbacks_arguments(reactor, caplog):
    with capturedLogs() as events:
        asyncio_loop_for(reactor).call_soon(int, "ann@private.example")
        spin(reactor, lambda: bool(events), 5)
    line = format_json_line(to_public_event(events[0]))
    assert "ValueError" in line
    assert "ann@" not in line + caplog.text


def test_reactor_runs_between_the_long_steps_of_several_tasks(reactor, monkeypatch):
    events = []  # a step takes a second of CPU time
    monkeypatch.setattr(reactor, "cpu_seconds", lambda: events.count("step"), raising=False)
    loop = ReactorDrivenLoop(reactor)

    async def work():
        for _ in range(2):
            await loop.pause_after_long_work()
            events.append("step")
            reactor.callLater(0, events.append, "heartbeat")

    for _ in range(3):
        run_as_deferred(loop, work())
    spin(reactor, lambda: len(events) == 12, 5)
    reactor.removeReader(loop)
    loop.close()
    assert events == ["step", "heartbeat"] * 6
