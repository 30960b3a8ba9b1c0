# ruff: noqa: N802 - Twisted's names
"""Accepting connections from a listening socket that is shared between workers."""

from __future__ import annotations

import errno

import pytest
from twisted.internet.task import Clock

from crowd.http.server.listener import stop_queueing_new_connections
from crowd.workers.port import ACCEPT_BACKOFF_S, ACCEPTS_MAX, InheritedSocketEndpoint


class Accepted:
    """Fake accepted socket."""

    family = 2

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.closed = True

    def setblocking(self, blocking):
        assert not blocking

    def fileno(self):
        return 9


class Listening:
    """Fake listening socket with a queue of connections or errors."""

    def __init__(self):
        self.queue, self.closed, self.backlog = [], False, 128

    def listen(self, backlog):
        self.backlog = backlog

    def accept(self):
        if not self.queue:
            raise BlockingIOError(errno.EAGAIN, "none")
        one = self.queue.pop(0)
        if isinstance(one, OSError):
            raise one
        return one, ("h", 1)

    def fileno(self):
        return -1 if self.closed else 5

    def close(self):
        self.closed = True


class Reactor(Clock):
    """Fake reactor that tracks its readers and adopted connections."""

    def __init__(self):
        super().__init__()
        self.readers, self.adopted, self.fails = set(), [], False

    def addReader(self, reader):
        assert reader.fileno() >= 0
        self.readers.add(reader)

    def removeReader(self, reader):
        self.readers.discard(reader)

    def adoptStreamConnection(self, descriptor, family, factory):
        if self.fails:
            raise OSError(errno.ENOTCONN, "gone")
        self.adopted.append((descriptor, family, factory))


@pytest.fixture
def accepting():
    reactor, listening, ports = Reactor(), Listening(), []
    InheritedSocketEndpoint(reactor, listening).listen("factory").addCallback(ports.append)
    return reactor, listening, ports[0]


def test_accepts_per_iteration_are_limited(accepting):
    reactor, listening, port = accepting
    listening.queue = [Accepted() for _ in range(50)]
    port.doRead()
    assert reactor.adopted == [(9, 2, "factory")] * ACCEPTS_MAX
    assert len(listening.queue) == 50 - ACCEPTS_MAX


def test_port_keeps_reading_after_losing_accept_race(accepting):
    reactor, _, port = accepting
    port.doRead()
    assert reactor.readers == {port}


@pytest.mark.parametrize("fails", [True, False])
def test_already_closed_connection_is_ignored(accepting, fails):
    reactor, listening, port = accepting
    reactor.fails = fails
    accepted = Accepted()
    listening.queue = [accepted] if fails else [OSError(errno.ECONNABORTED, "gone")]
    port.doRead()
    assert reactor.readers == {port}
    assert not fails or accepted.closed


@pytest.mark.parametrize("reason", [errno.EMFILE, errno.ENFILE, errno.ENOMEM])
def test_accepting_pauses_briefly_when_descriptors_run_out(accepting, reason):
    """The socket stays readable, so without the pause the reactor would spin."""
    reactor, listening, port = accepting
    listening.queue = [OSError(reason, "none left"), Accepted()]
    port.doRead()
    assert reactor.readers == set()
    reactor.advance(ACCEPT_BACKOFF_S)
    assert reactor.readers == {port}
    listening.queue.insert(0, OSError(reason, "none left"))
    port.doRead()
    port.stopListening()
    reactor.advance(ACCEPT_BACKOFF_S)
    assert reactor.readers == set()


def test_stop_listening_closes_this_process_socket(accepting):
    reactor, listening, port = accepting
    port.stopListening()
    port.stopListening()
    assert listening.closed
    assert reactor.readers == set()


def test_paused_port_stays_paused_after_error_backoff(accepting):
    """A full worker leaves new connections to the other workers."""
    reactor, listening, port = accepting
    listening.queue = [OSError(errno.EMFILE, "none left")]
    port.doRead()
    port.stopReading()
    reactor.advance(ACCEPT_BACKOFF_S)
    assert reactor.readers == set()
    port.startReading()
    assert reactor.readers == {port}


def test_stopping_port_does_not_shrink_shared_backlog(accepting):
    """The kernel's accept queue belongs to the socket, which all workers share."""
    _, listening, port = accepting
    stop_queueing_new_connections(port)
    assert listening.backlog == 128
