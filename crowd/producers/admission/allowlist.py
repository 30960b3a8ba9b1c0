"""Allowlist of the client networks that may use a route (``allow_from``). No I/O."""

from __future__ import annotations

from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.policy import UNIX
from crowd.producers.admission.verdict import RejectionReason, RequestRejection

if TYPE_CHECKING:
    from collections.abc import Sequence

_CACHED_MAX: Final = 1_024
"""Holds the frequent clients; the set of addresses is unlimited."""

_READ_METHODS: Final = frozenset({b"GET", b"HEAD", b"OPTIONS"})

_NOT_LISTED: Final = RequestRejection(
    RejectionReason.ADDRESS, "The client's address is not in the route's allow_from"
)
_SCANNER: Final = replace(_NOT_LISTED, absent=True)
_UNKNOWN: Final = RequestRejection(
    RejectionReason.ADDRESS,
    "The client's address is unknown, because the proxy's forwarding header is malformed",
)


class ClientAllowlist:
    def __init__(self, networks: Sequence[str], route_path: str) -> None:
        self._matches_any_path = route_path.startswith("/<")
        self._networks = [ip_network(each) for each in networks if each != UNIX]
        self._allows_unix = UNIX in networks
        self._is_listed = lru_cache(maxsize=_CACHED_MAX)(self._search_networks)

    def check_address(self, client_ip: bytes | None, method: bytes) -> RequestRejection | None:
        """Reject an unlisted client. `client_ip` is empty on a UNIX socket, and None if unknown."""
        if client_ip is None:
            return _UNKNOWN
        if self._is_listed(client_ip):
            return None
        # A write to a specific path may come from a sender whose address has changed, and
        # may raise an alert. Scanners send reads and guess paths.
        return _SCANNER if self._matches_any_path or method in _READ_METHODS else _NOT_LISTED

    def _search_networks(self, client_ip: bytes) -> bool:
        if not client_ip:
            return self._allows_unix
        try:
            address = ip_address(client_ip.decode("ascii").partition("%")[0])
        except ValueError:
            return False
        return any(address in each for each in self._networks)
