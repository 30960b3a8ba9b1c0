"""Client address and scheme of a request, which may have come through trusted proxies. No I/O.

Each proxy appends its peer's address to ``X-Forwarded-For`` or ``Forwarded`` (RFC 7239). The list
is read from the right, and the first address that is not a trusted proxy is the client. Entries to
its left may be forged. Only the configured header is read: proxies pass the other one through
unchanged, so any client could set it.

Invariant: nothing that a client writes can hide the entry that a proxy appends. The headers are read
as received, before ``Connection`` removes any, and are parsed from their end.
"""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache
from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from crowd.config.policy import UNIX
from crowd.http.server.headers import Client

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.request import RequestConnection

HOPS_MAX: Final = 32
"""Maximum list entries examined. Real chains have two or three proxies; longer ones are forged."""

FORWARDED: Final = "Forwarded"

_MAPPED: Final = "::ffff:"
_SCHEMES: Final = {
    b"x-forwarded-proto": {b"http": b"http", b"https": b"https"},
    b"x-forwarded-scheme": {b"http": b"http", b"https": b"https"},
    b"x-forwarded-protocol": {b"http": b"http", b"https": b"https", b"ssl": b"https"},
    b"x-forwarded-ssl": {b"off": b"http", b"on": b"https"},
}
"""Headers in which proxies report the original scheme. Backend servers reject requests in which two
of them disagree.
"""

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
type _AddressAndIsTrusted = tuple[bytes, bool]
_PORT = r"(?::(?:[0-9]{1,5}|_[A-Za-z0-9._-]{1,64}))?\Z"  # RFC 7239, section 6.2: may be obfuscated
_NODE = re.compile(rf"\[([0-9a-fA-F:.]+)\]{_PORT}|([0-9.]+){_PORT}")
_IPV4 = re.compile(r"\.".join([r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"] * 4))
"""An IPv4 address in canonical form. Matching it is several times as fast as `ipaddress`."""
_REVERSED_PARTS = re.compile(r'"(?:[^"]|"(?=\\(?:\\\\)*+(?!\\)))*+"|[^",;]+|[",;]')
"""The parts of a reversed Forwarded header. There, an escaped quote precedes its backslash."""
_FOR = re.compile(r"[ \t]*for[ \t]*=[ \t]*(\S*)", re.IGNORECASE)


def identify_client(
    proxies: TrustedProxies | None, connection: RequestConnection, fields: ParsedRequestHeaders
) -> Client:
    """Return the client of a request. Every check, log and forwarded header uses this one result."""
    client = fields.client
    if client is None:
        peer, scheme = connection.client, connection.scheme
        client = fields.client = (
            Client(peer, scheme)
            if proxies is None
            else proxies.identify(peer, scheme, fields.received)
        )
    return client


class TrustedProxies:
    def __init__(self, networks: Sequence[str], header: str) -> None:
        self._networks = tuple(ipaddress.ip_network(each) for each in networks if each != UNIX)
        self._ipv4_ranges = [
            (each.network_address.packed, each.broadcast_address.packed)
            for each in self._networks
            if each.version == 4
        ]
        self._trusts_unix = UNIX in networks
        # Behind a load balancer, all connections come from a few addresses.
        self._look_up_peer = lru_cache(maxsize=256)(self._parse_peer_and_check_trust)
        self._header = header.lower().encode("ascii")
        self._elements = _parse_forwarded if header == FORWARDED else _parse_x_forwarded_for

    def identify(self, peer: bytes, scheme: bytes, headers: Sequence[Header]) -> Client:
        """Return the client of a request that `peer` sent with `scheme`."""
        address, is_trusted = self._look_up_peer(peer)
        if not is_trusted:
            return Client(peer, scheme)
        lists, schemes = [], set()
        for name, value in headers:
            if (lowered := name.lower()) == self._header:
                lists.append(value.decode("latin-1"))
            elif lowered in _SCHEMES:
                schemes.add(_SCHEMES[lowered].get(value.lower()))
        if len(schemes) == 1:
            scheme = schemes.pop() or scheme
        for element in islice(chain.from_iterable(map(self._elements, lists[::-1])), HOPS_MAX):
            hop = self._parse_address_and_check_trust(element)
            if hop is None:
                return Client(address, scheme, is_known=False)
            address, is_trusted = hop
            if not is_trusted:
                break
        return Client(address, scheme)

    def is_trusted_peer(self, peer: bytes) -> bool:
        return self._look_up_peer(peer)[1]

    def _parse_peer_and_check_trust(self, peer: bytes) -> _AddressAndIsTrusted:
        """Return the peer's canonical IP (empty on a UNIX socket) and whether it is trusted."""
        hop = self._parse_address_and_check_trust(peer.decode("ascii", "replace").partition("%")[0])
        return hop or (b"", self._trusts_unix and not peer)

    def _parse_address_and_check_trust(self, text: str) -> _AddressAndIsTrusted | None:
        """Return an address in canonical form and whether it is trusted; None if it is invalid."""
        if ipv4 := _IPV4.fullmatch(text):
            packed = bytes(map(int, ipv4.groups()))
            return text.encode(), any(low <= packed <= high for low, high in self._ipv4_ranges)
        address = _parse_address(text)
        if address is None:
            return None
        return str(address).encode("ascii"), any(address in each for each in self._networks)


def normalize_peer_address(host: str) -> bytes:
    """Convert the IPv4-mapped address that a dual-stack socket reports (RFC 4291) to IPv4."""
    if host.startswith(_MAPPED):
        mapped = ipaddress.IPv6Address(host).ipv4_mapped
        host = host if mapped is None else str(mapped)
    return host.encode("ascii", "backslashreplace")


def _parse_x_forwarded_for(text: str) -> Iterator[str]:
    """Yield the elements of an X-Forwarded-For header, last first."""
    return map(str.strip, reversed(text.rsplit(",", HOPS_MAX)[-HOPS_MAX:]))


def _parse_forwarded(text: str) -> Iterator[str]:
    """Yield the ``for`` parameter of each element of a Forwarded header, last first.

    A client can open a quote, which read from the left would swallow what proxies append. An
    element without the parameter, or with an unbalanced quote, gives "".
    """
    pairs = [""]
    for part in chain((each[0] for each in _REVERSED_PARTS.finditer(text[::-1])), ","):
        if part == '"':
            yield ""
            return
        if part == ",":
            named = next(filter(None, (_FOR.match(each[::-1]) for each in reversed(pairs))), None)
            yield named[1].strip('"') if named else ""
            pairs = [""]
        elif part == ";":
            pairs.append("")
        else:
            pairs[-1] += part


def _parse_address(text: str) -> _Address | None:
    """Parse an IP address with an optional port; return None if it is invalid.

    An address with a zone is rejected: a zone has meaning on one machine only, and can be arbitrary
    text.
    """
    node = _NODE.match(text)
    if node is not None:
        text = node[1] or node[2]
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    if getattr(address, "scope_id", None) is not None:
        return None
    mapped = getattr(address, "ipv4_mapped", None)
    return address if mapped is None else mapped
