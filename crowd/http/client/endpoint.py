# ruff: noqa: N802, N803 - Twisted's names
"""Client endpoints: DNS lookup, egress filtering, connecting and TLS.

Only addresses that have passed the egress filter are connected to, which defeats DNS rebinding. An
HTTP pool balances over all addresses of a name (`NamedServer`). For other protocols, the name is
resolved for each connection, and its addresses are raced 0.3 s apart (RFC 8305).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.endpoints import HostnameEndpoint, UNIXClientEndpoint
from twisted.internet.interfaces import (
    IHostnameResolver,
    IHostResolution,
    IReactorPluggableNameResolver,
    IResolutionReceiver,
)
from zope.interface import implementer

from crowd.http.client.egress_filter import EgressFilter, parse_ip
from crowd.http.client.failure import FailureKind
from crowd.http.client.tls import ConsumerTLS
from crowd.http.client.tls_sessions import TLSSessionCache
from crowd.model.errors import AttemptFailedError
from crowd.sockets.descriptors import is_near_open_file_limit
from crowd.sockets.tcp_client import connect_tcp

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.policy import JwtPolicy
    from crowd.config.settings import ServiceSettings
    from crowd.http.client.request import HTTPAddress

CONNECT_TIMEOUT_S: Final = 5.0
"""Long enough for two lost SYNs, retransmitted after 1 s and 3 s (RFC 6298)."""

ADDRESSES_MAX: Final = 16
"""Addresses tried per name. More could not be started within `CONNECT_TIMEOUT_S`."""

_LISTED_MAX: Final = 4
"""Rejected addresses listed in an error, which appears in the log and the status."""

_NO_DESCRIPTORS: Final = "too few file descriptors; raise ulimit -n"


class ClientEndpoint(Protocol):
    """Twisted's IStreamClientEndpoint, together with the address that it connects to."""

    authority: str
    """Host and port, as written in a URL."""

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]: ...


class NamedServer(NamedTuple):
    """A host name and port. `resolve` fires with an endpoint for each of its permitted addresses."""

    authority: str
    resolve: Callable[[], Deferred[list[ClientEndpoint]]]


type Server = ClientEndpoint | NamedServer
"""What one configured URL refers to."""


@implementer(IResolutionReceiver)
class _SharedDnsLookup:
    def __init__(self) -> None:
        self.addresses: list[Any] = []
        self.waiting: list[Deferred[list[Any]]] = []
        self.complete = False

    def resolutionBegan(self, resolution: Any) -> None:
        """Do nothing: a lookup cannot be cancelled."""

    def addressResolved(self, address: Any) -> None:
        self.addresses.append(address)

    def resolutionComplete(self) -> None:
        self.complete = True
        waiting, self.waiting = self.waiting, []
        for waiter in waiting:
            waiter.callback(self.addresses)

    def wait_for_addresses(self) -> Deferred[list[Any]]:
        """Fire with the resolved addresses. Cancelling does not affect other waiters."""
        waiter: Deferred[list[Any]] = Deferred(self.waiting.remove)
        self.waiting.append(waiter)
        if self.complete:
            self.resolutionComplete()
        return waiter


@implementer(IReactorPluggableNameResolver, IHostnameResolver, IHostResolution)
class _ReactorWithPreResolvedDns:
    """A reactor proxy whose resolver returns a fixed list of permitted addresses."""

    def __init__(self, reactor: Any, host: str, addresses: list[Any]) -> None:
        self._reactor = reactor
        self._addresses = addresses
        self.name = host
        self.nameResolver = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def installNameResolver(self, resolver: Any) -> None:
        raise NotImplementedError

    def resolveHostName(self, receiver: Any, *_: Any, **__: Any) -> Any:
        receiver.resolutionBegan(self)
        for address in self._addresses:
            receiver.addressResolved(address)
        receiver.resolutionComplete()
        return self

    def cancel(self) -> None:
        """Do nothing: the resolution is already complete."""


class EgressFilteredEndpoint:
    """A `ClientEndpoint` that connects only to a host's permitted addresses.

    Concurrent connection attempts share one lookup, so a slow name server occupies only one of the
    reactor's threads.
    """

    def __init__(self, reactor: Any, host: str, port: int, egress_filter: EgressFilter) -> None:
        """Accept an IP address or a host name; raise ValueError if `host` is neither."""
        self._reactor = reactor
        self._host = host
        self._port = port
        self.authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._egress_filter = egress_filter
        self._address = parse_ip(host)
        if self._address is None:
            host.encode("idna")  # fail now: the resolver would never respond
        self._denial = None if self._address is None else egress_filter.denial_reason(self._address)
        self._lookup: _SharedDnsLookup | None = None

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]:
        """Connect; fail with AttemptFailedError if the host has no permitted address."""
        if is_near_open_file_limit():
            return fail(AttemptFailedError(FailureKind.CONNECT, _NO_DESCRIPTORS))
        if self._address is None:
            return self._resolve().addCallback(self._connect_to_addresses, protocolFactory)
        if self._denial is not None:
            return fail(AttemptFailedError(FailureKind.CONNECT, self._denial))
        return connect_tcp(
            self._reactor, self._host, self._port, protocolFactory, CONNECT_TIMEOUT_S
        )

    def resolve_allowed_addresses(self) -> Deferred[list[str]]:
        """Fire with the permitted IP addresses, for libraries that open their own connections."""
        if self._address is None:
            return self._resolve().addCallback(lambda found: [each.host for each in found])
        if self._denial is not None:
            return fail(AttemptFailedError(FailureKind.CONNECT, self._denial))
        return succeed([self._host])

    def _resolve(self) -> Deferred[list[Any]]:
        if self._lookup is None or self._lookup.complete:
            self._lookup = _SharedDnsLookup()
            self._reactor.nameResolver.resolveHostName(
                self._lookup, self._host, portNumber=self._port
            )
        return self._lookup.wait_for_addresses().addCallback(self._filter_addresses)

    def _filter_addresses(self, addresses: list[Any]) -> list[Any]:
        allowed, denied = [], []
        for address in addresses:
            found = parse_ip(address.host)
            reason = (
                "DNS returned an invalid address"
                if found is None
                else self._egress_filter.denial_reason(found)
            )
            if reason is None:
                allowed.append(address)
            else:
                denied.append(reason)
        if not allowed:
            reason = "; ".join(denied[:_LISTED_MAX]) or "DNS lookup failed"
            if len(denied) > _LISTED_MAX:
                reason += f"; and {len(denied) - _LISTED_MAX} more"
            raise AttemptFailedError(FailureKind.CONNECT, f"{self._host}: {reason}")
        return allowed[:ADDRESSES_MAX]

    def _connect_to_addresses(self, addresses: list[Any], factory: Any) -> Deferred[Any]:
        reactor = _ReactorWithPreResolvedDns(self._reactor, self._host, addresses)
        # Pass an address, because Twisted rejects names with an underscore.
        host = addresses[0].host
        endpoint: Any = HostnameEndpoint(reactor, host, self._port, timeout=CONNECT_TIMEOUT_S)
        return endpoint.connect(factory)  # type: ignore[no-any-return]  # untyped


class UnixEndpoint:
    """A `ClientEndpoint` for a UNIX socket. Egress rules concern networks, so they do not apply."""

    def __init__(self, reactor: Any, path: str) -> None:
        kind: Any = UNIXClientEndpoint  # untyped in Twisted
        self._endpoint = kind(reactor, path, timeout=int(CONNECT_TIMEOUT_S))
        self.authority = f"unix:{path}"

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]:
        if is_near_open_file_limit():
            return fail(AttemptFailedError(FailureKind.CONNECT, _NO_DESCRIPTORS))
        return self._endpoint.connect(protocolFactory)  # type: ignore[no-any-return]  # untyped


class TLSEndpoint:
    def __init__(
        self, endpoint: ClientEndpoint, tls: ConsumerTLS, sessions: TLSSessionCache | None = None
    ) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._sessions = sessions
        self.authority = endpoint.authority

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]:
        """Connect, and return the wrapped protocol before the TLS handshake completes."""
        try:
            factory = self._tls.wrap_factory(protocolFactory, self._sessions)
        except AttemptFailedError as error:
            return fail(error)
        connecting = self._endpoint.connect(factory)
        return connecting.addCallback(lambda protocol: protocol.wrappedProtocol)


def make_endpoint(
    reactor: Any,
    destination: HTTPAddress,
    settings: ServiceSettings | JwtPolicy,
) -> Server:
    """Return the server of a consumer's or upstream's URL. Raises ValueError for a bad host or network."""
    host, port = destination.host, destination.port
    tls = None
    if destination.scheme == "https":
        tls = ConsumerTLS(reactor, destination.tls_server_name or host, settings.tls)

    def with_tls(endpoint: ClientEndpoint) -> ClientEndpoint:
        return endpoint if tls is None else TLSEndpoint(endpoint, tls, TLSSessionCache(reactor))

    if destination.socket_path is not None:
        return with_tls(UnixEndpoint(reactor, destination.socket_path))
    egress_filter = EgressFilter(settings.egress)
    plain = EgressFilteredEndpoint(reactor, host, port, egress_filter)
    if parse_ip(host) is not None:
        return with_tls(plain)

    def to_endpoints(addresses: list[str]) -> list[ClientEndpoint]:
        endpoints = []
        for address in dict.fromkeys(addresses):
            endpoint = EgressFilteredEndpoint(reactor, address, port, egress_filter)
            endpoint.authority += f" ({host})"
            endpoints.append(with_tls(endpoint))
        return endpoints

    return NamedServer(
        plain.authority, lambda: plain.resolve_allowed_addresses().addCallback(to_endpoints)
    )
