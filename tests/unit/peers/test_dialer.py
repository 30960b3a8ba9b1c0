"""Reconnection backoff and timeouts for dialing a peer."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import IHostnameResolver
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock
from zope.interface import implementer

from crowd.peers.dialer import CONNECT_TIMEOUT_S, Dialer, client_endpoint, redial_delay_s


@given(st.integers(1, 10_000), st.floats(0, 1, exclude_max=True))
def test_backoff_grows_to_one_second_with_jitter(failures, chance):
    whole_s = min(1.0, 0.05 * 2.0 ** min(failures - 1, 20))
    assert whole_s / 2 <= redial_delay_s(failures, chance) <= whole_s


class UnresponsiveEndpoint:
    """Endpoint that refuses connections or never responds."""

    def __init__(self, clock, *, refuses):
        self.clock, self.refuses, self.calls_at_s, self.cancelled = clock, refuses, [], 0

    def connect(self, factory):
        self.calls_at_s.append(self.clock.seconds())
        return fail(ConnectionLost()) if self.refuses else Deferred(self._cancel)

    def _cancel(self, deferred):
        self.cancelled += 1


def make(refuses):
    clock = Clock()
    endpoint = UnresponsiveEndpoint(clock, refuses=refuses)
    errors = []
    dialer = Dialer(clock, endpoint, None, on_failure=errors.append, rng=lambda: 0.0)
    dialer.start()
    return clock, endpoint, errors, dialer


def test_refusing_peer_is_redialed_with_exponential_backoff():
    clock, endpoint, errors, dialer = make(refuses=True)
    for _ in range(500):
        clock.advance(0.01)
    gaps = [b - a for a, b in zip(endpoint.calls_at_s, endpoint.calls_at_s[1:], strict=False)]
    for gap, expected in zip(gaps, [0.05, 0.1, 0.2, 0.4, 0.8, 1.0, 1.0], strict=False):
        assert abs(gap - expected) < 0.02
    assert len(errors) == len(endpoint.calls_at_s)
    dialer.stop()
    assert not clock.getDelayedCalls()


def test_connection_attempt_times_out_after_5s():
    clock, endpoint, errors, dialer = make(refuses=False)
    clock.advance(CONNECT_TIMEOUT_S)
    assert endpoint.cancelled == 1
    assert len(errors) == 1
    clock.advance(1)
    assert len(endpoint.calls_at_s) == 2
    dialer.stop()
    assert endpoint.cancelled == 2
    assert len(errors) == 1  # a cancellation by this node is not reported as a failure
    assert not clock.getDelayedCalls()


def test_connected_peer_is_dialed_only_after_disconnection():
    clock = Clock()
    endpoint = UnresponsiveEndpoint(clock, refuses=True)
    dialer = Dialer(clock, endpoint, None, on_failure=lambda _: None, rng=lambda: 0.0)
    dialer.start(is_connected=True)
    assert not clock.getDelayedCalls()
    dialer.on_connection_closed(was_stable=True)
    clock.advance(0.06)
    assert endpoint.calls_at_s == [0.06]


def test_inbound_connection_cancels_dialing_without_error():
    for refuses in (True, False):
        clock, endpoint, errors, dialer = make(refuses=refuses)
        complaints = len(errors)
        dialer.cancel_attempt()
        assert not clock.getDelayedCalls()
        assert endpoint.cancelled == (not refuses)
        assert len(errors) == complaints
        dialer.on_connection_closed(was_stable=True)
        clock.advance(0.06)
        assert len(endpoint.calls_at_s) == 2
        dialer.stop()


def test_backoff_resets_only_after_established_connection():
    clock, _, _, dialer = make(refuses=True)
    clock.pump([0.5] * 10)
    dialer.stop()
    dialer._running = True
    dialer.on_connection_closed(was_stable=False)
    (call,) = clock.getDelayedCalls()
    assert call.getTime() - clock.seconds() == 1.0
    call.cancel()
    dialer._redial_timer = None
    dialer.on_connection_closed(was_stable=True)
    (call,) = clock.getDelayedCalls()
    assert abs(call.getTime() - clock.seconds() - 0.005) < 1e-9


@implementer(IHostnameResolver)
class FakeResolver:
    """Fake DNS resolver with mutable addresses."""

    def __init__(self):
        self.addresses = {}

    def resolveHostName(self, receiver, hostName, portNumber=0, *_, **__):  # noqa: N802, N803
        receiver.resolutionBegan(None)
        if hostName in self.addresses:
            receiver.addressResolved(IPv4Address("TCP", self.addresses[hostName], portNumber))
        receiver.resolutionComplete()


def test_host_name_is_resolved_for_each_attempt():
    """A container's name may resolve late, and to a different address after a restart."""
    reactor, failures = MemoryReactorClock(), []
    reactor.nameResolver = names = FakeResolver()
    dialer = Dialer(
        reactor, client_endpoint(reactor, "crowd-1.crowd:2105"), Factory(), on_failure=failures.append,
        rng=lambda: 0.0,
    )  # fmt: skip
    dialer.start()
    assert "crowd-1.crowd" in failures[0]
    for address in ("10.0.0.7", "10.0.0.9"):
        names.addresses["crowd-1.crowd"] = address
        reactor.pump([0.5] * 4)
        assert reactor.tcpClients[-1][:2] == (address, 2105)
        dialer.cancel_attempt()
        dialer.on_connection_closed(was_stable=True)


def test_ip_address_is_dialed_without_dns_lookup():
    reactor = MemoryReactorClock()
    for address, host in (("10.0.0.7:2105", "10.0.0.7"), ("[::1]:2105", "::1")):
        client_endpoint(reactor, address).connect(Factory())
        assert reactor.tcpClients[-1][:2] == (host, 2105)
    with pytest.raises(ValueError, match="expected host:port"):
        client_endpoint(reactor, "crowd")
