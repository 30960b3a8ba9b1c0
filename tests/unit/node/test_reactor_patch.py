"""The patched epoll reactor dispatches events like Twisted's, but without the log context."""

from __future__ import annotations

import signal
import socket

import pytest
from twisted.internet.epollreactor import EPollReactor
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import capturedLogs
from twisted.python import context

from crowd.node.reactor_patch import allow_repeated_stop, try_optimize_epoll_dispatch


class Reader:
    """One end of a socket pair, watched by the reactor. Its callbacks are recorded in `calls`."""

    def __init__(self, calls, answer=None):
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.calls, self._answer = calls, answer

    def fileno(self):
        return self.near.fileno()

    def logPrefix(self):  # noqa: N802  Twisted's name
        raise AssertionError("the patched reactor must not build a log context")

    def doRead(self):  # noqa: N802  Twisted's name
        assert context.get("system") is None
        self.calls.append((self, self.near.recv(10)))
        return self._answer() if self._answer is not None else None

    def connectionLost(self, reason):  # noqa: N802  Twisted's name
        self.calls.append((self, reason.type))

    def close(self):
        self.near.close()
        self.far.close()


@pytest.fixture
def reactor():
    made = EPollReactor()
    assert try_optimize_epoll_dispatch(made)
    yield made
    for reader in made.removeAll():
        reader.close()
    made._poller.close()


def test_only_ready_descriptors_are_read(reactor):
    calls = []
    ready, idle = Reader(calls), Reader(calls)
    reactor.addReader(ready)
    reactor.addReader(idle)
    ready.far.send(b"x")
    reactor.iterate(0)
    assert calls == [(ready, b"x")]
    reactor.iterate(0)
    assert calls == [(ready, b"x")]


def test_failing_reader_is_removed_and_others_are_still_read(reactor):
    calls = []

    def fail():
        raise ZeroDivisionError

    broken, healthy = Reader(calls, fail), Reader(calls)
    for each in (broken, healthy):
        reactor.addReader(each)
        each.far.send(b"x")
    reactor.iterate(0)
    assert sorted(calls, key=str) == sorted(
        [(broken, b"x"), (broken, ZeroDivisionError), (healthy, b"x")], key=str
    )
    assert reactor.getReaders().count(broken) == 0
    broken.close()


def test_closed_reader_receives_connection_lost_with_the_reason(reactor):
    calls = []
    ended = Reader(calls, ConnectionDone)
    reactor.addReader(ended)
    ended.far.close()
    reactor.iterate(0)
    assert calls == [(ended, b""), (ended, ConnectionDone)]
    ended.close()


def test_reader_removed_by_another_reader_is_not_called(reactor):
    calls = []
    both = [Reader(calls), Reader(calls)]
    for each, other in (both, both[::-1]):
        each._answer = lambda other=other: reactor.removeReader(other)
        reactor.addReader(each)
        each.far.send(b"x")
    reactor.iterate(0)
    assert len(calls) == 1
    for each in both:
        reactor.removeReader(each)
        each.close()


def test_other_reactor_types_are_not_patched():
    assert not try_optimize_epoll_dispatch(MemoryReactorClock())


@pytest.mark.parametrize("name", ["_poller", "_selectables", "_doReadOrWrite"])
def test_reactor_missing_a_required_attribute_is_not_patched(name, monkeypatch):
    made = EPollReactor()
    poller = made._poller
    for each in made.removeAll():
        each.connectionLost(None)
    if name == "_doReadOrWrite":
        monkeypatch.delattr("twisted.internet.posixbase._PollLikeMixin._doReadOrWrite")
    else:
        delattr(made, name)
    assert not try_optimize_epoll_dispatch(made)
    assert "doIteration" not in vars(made)
    poller.close()


def test_second_signal_logs_no_failure():
    reactor = EPollReactor()
    allow_repeated_stop(reactor)
    reactor.callWhenRunning(reactor.sigInt, signal.SIGINT)
    reactor.callWhenRunning(reactor.sigTerm, signal.SIGTERM)
    with capturedLogs() as events:
        reactor.run(installSignalHandlers=False)
    assert not [each for each in events if "log_failure" in each]
    assert sum("already shutting down" in each["log_format"] for each in events) == 1
