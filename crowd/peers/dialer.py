"""Dialing and redialing of one peer, with exponential backoff."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred, fail
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint

from crowd.config.value_types import split_address
from crowd.model.backoff import exponential_delay_s
from crowd.sockets.error_text import describe_failure

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.model.clock import Clock

DELAY_FIRST_S: Final = 0.05
"""First redial delay. It is short because a restarted peer is back within a second."""

DELAY_STABLE_S: Final = 0.005
"""First redial delay after a stable connection. The peer may still run, as after a reset,
and a follower may start an election after 50 ms.
"""

DELAY_MAX_S: Final = 1.0
"""Maximum redial delay. A dead peer costs one packet per second; more would delay its rejoining."""

DELAY_FALLBACK_S: Final = 5.0
"""Delay before dialing a peer that is expected to dial this node. That peer connects within a
second or two of starting, so this fallback is normally cancelled before it dials.
"""

CONNECT_TIMEOUT_S: Final = 5.0
"""Timeout for the DNS lookup and TCP handshake, allowing for one retransmission."""


class PeerEndpoint(Protocol):
    """The subset of Twisted's IStreamClientEndpoint that crowd uses."""

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]:  # noqa: N803
        ...


def client_endpoint(reactor: Any, address: str) -> PeerEndpoint:
    """Return a client endpoint for ``host:port``, with an IPv6 address in brackets.

    Raises ValueError if the address is invalid. A host name is resolved for every connection,
    because a restarted container may have a new address.
    """
    host, port = split_address(address)
    if isIPAddress(host) or isIPv6Address(host):  # needs no resolver or thread
        return TCP4ClientEndpoint(reactor, host, port)
    return HostnameEndpoint(reactor, host, port)


@dataclass
class InvalidAddressEndpoint:
    """Endpoint for an invalid address: every connection attempt fails with the parsing error."""

    error: ValueError

    def connect(self, _: Any, /) -> Deferred[Any]:
        return fail(self.error)


def redial_delay_s(failures: int, jitter: float, *, peer_dials_first: bool = False) -> float:
    """Return the delay before redialing after `failures` (>= 1) consecutive failures.

    The delay doubles from 50 ms to 1 s, or is constant if the peer is expected to dial. `jitter`, a
    random number in [0, 1), shortens it by up to half, so that two nodes do not redial a third in
    lockstep.
    """
    longest_s = exponential_delay_s(failures, DELAY_FIRST_S, DELAY_MAX_S)
    return (DELAY_FALLBACK_S if peer_dials_first else longest_s) * (1.0 - jitter / 2.0)


@dataclass(eq=False)
class Dialer:
    """Reconnect loop that dials one peer between `start` and `stop`, one connection at a time.

    The owner calls `on_connection_closed` when the connection closes, and `cancel_attempt` when the
    peer connects first. `on_failure` receives the reason for each failed attempt, and `rng` returns
    a random number in [0, 1). With `peer_dials_first`, the first dial waits a few seconds.
    """

    clock: Clock
    endpoint: PeerEndpoint
    factory: Any
    on_failure: Callable[[str], None]
    rng: Callable[[], float]
    peer_dials_first: bool = False

    def __post_init__(self) -> None:
        self._failures = 0
        self._running = False
        self._connecting: Deferred[Any] | None = None
        self._redial_timer: Any = None

    def start(self, *, is_connected: bool = False) -> None:
        """Start dialing, or wait for `on_connection_closed` if a connection already exists."""
        self._running = True
        if not is_connected:
            (self._schedule_redial if self.peer_dials_first else self._dial)()

    def stop(self) -> None:
        """Stop dialing and cancel any attempt. An established connection is left open."""
        self._running = False
        self.cancel_attempt()

    def cancel_attempt(self) -> None:
        """Cancel any pending connection attempt; do not redial until `on_connection_closed`."""
        if self._redial_timer is not None:
            self._redial_timer.cancel()
            self._redial_timer = None
        connecting, self._connecting = self._connecting, None
        if connecting is not None:
            connecting.cancel()

    def on_connection_closed(self, *, was_stable: bool) -> None:
        """Schedule a redial. Reset the backoff if the closed connection `was_stable`."""
        if was_stable:
            self._failures = 0
        self._schedule_redial(at_once=was_stable and not self.peer_dials_first)

    def _dial(self) -> None:
        self._redial_timer = None
        connecting = self._connecting = self.endpoint.connect(self.factory)
        connecting.addTimeout(CONNECT_TIMEOUT_S, cast("Any", self.clock))
        connecting.addCallbacks(self._on_connected, self._on_connect_failed)

    def _on_connected(self, _: object) -> None:
        self._connecting = None

    def _on_connect_failed(self, failure: Failure) -> None:
        if self._connecting is not None:  # otherwise `cancel_attempt` cancelled the attempt
            self._connecting = None
            self.on_failure(describe_failure(failure))
            self._schedule_redial()

    def _schedule_redial(self, *, at_once: bool = False) -> None:
        if self._running and self._redial_timer is None and self._connecting is None:
            self._failures += 1
            wait_s = redial_delay_s(
                self._failures, self.rng(), peer_dials_first=self.peer_dials_first
            )
            self._redial_timer = self.clock.callLater(
                DELAY_STABLE_S if at_once else wait_s, self._dial
            )
