"""Egress filter: the IP addresses that a consumer's host may resolve to.

An IPv4-mapped IPv6 address (RFC 4291, 2.5.5.2) is treated as its IPv4 address. IPv4-compatible (RFC
4291, 2.5.5.1), NAT64 (RFC 6052), 6to4 (RFC 3056) and Teredo (RFC 4380) addresses are denied if
their embedded IPv4 address is, because a translating network routes to it.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable
    from ipaddress import IPv4Network

    from crowd.model.definition import EgressRules

    type Network = IPv4Network | IPv6Network

type Address = IPv4Address | IPv6Address

_EMBEDDING: Final = (IPv6Network("64:ff9b::/96"), IPv6Network("::/96"))
"""Networks whose addresses end in an IPv4 address."""

_LOOPBACK_4: Final = IPv4Address("127.0.0.1")
_LOOPBACK_6: Final = IPv6Address("::1")


def parse_ip(host: str) -> Address | None:
    """Parse an IP address; return None for a host name or a short form such as ``127.1``."""
    try:
        return ip_address(host)
    except ValueError:
        return None


class EgressFilter:
    """Decides which IP addresses crowd may connect to. Raises ValueError for an invalid network."""

    def __init__(self, rules: EgressRules) -> None:
        self._allow = tuple(map(ip_network, rules.allow))
        self._deny = tuple(map(ip_network, rules.deny))

    def denial_reason(self, address: Address) -> str | None:
        mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
        effective = mapped or address
        if self._allow:
            if _containing_network(self._allow, effective) is None:
                return f"{address} is not allowed by egress.allow"
            return None
        for candidate in (effective, *_embedded_addresses(effective)):
            network = _containing_network(self._deny, candidate)
            if network is not None:
                within = "" if candidate == address else f" (as {candidate})"
                return f"{address}{within} is blocked by egress.deny ({network})"
        return None


def _containing_network(networks: Iterable[Network], address: Address) -> Network | None:
    # `in` is False for a network of the other IP version.
    return next((network for network in networks if address in network), None)


def _embedded_addresses(address: Address) -> list[Address]:
    """Return the other addresses that a connection to `address` may really reach.

    NAT64, 6to4 and Teredo addresses embed IPv4 addresses; 0.0.0.0 and ``::`` reach loopback.
    """
    if isinstance(address, IPv4Address):
        return [_LOOPBACK_4] if address.is_unspecified else []
    if address.is_unspecified:
        return [_LOOPBACK_6, _LOOPBACK_4]
    embedded: list[Address] = (
        [IPv4Address(address.packed[12:])] if _containing_network(_EMBEDDING, address) else []
    )
    if address.sixtofour is not None:
        embedded.append(address.sixtofour)
    if address.teredo is not None:
        embedded.extend(address.teredo)
    return embedded
