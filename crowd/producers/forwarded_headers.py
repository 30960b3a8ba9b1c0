"""Filtering of forwarding headers, which are accepted only from trusted proxies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.http.server.headers import without_forwarding_headers
from crowd.model.message import HTTP_1_0_MARK

if TYPE_CHECKING:
    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.http.server.trusted_proxies import TrustedProxies


class UntrustedProxyHeaderFilter:
    """Removes X-Forwarded-Proto and similar headers, unless a trusted proxy sent the request."""

    _log = Logger()

    def __init__(self, proxies: TrustedProxies | None) -> None:
        self._proxies = proxies
        self._warned = False

    def filter_headers(self, request: Request, headers: list[Header]) -> list[Header]:
        """Return `headers`, without X-Forwarded-Proto and the like unless the peer is trusted.

        An HTTP/1.0 request also gets an internal header with its version, for use in Via.
        """
        peer = request.connection.client
        if request.fields.has_proxy_only and (
            self._proxies is None or not self._proxies.is_trusted_peer(peer)
        ):
            filtered = without_forwarding_headers(headers)
            if len(filtered) < len(headers) and not self._warned:
                self._warned = True  # warn only once, or any client could flood the log
                self._log.warn(
                    "ignoring X-Forwarded-Proto and similar headers from untrusted peer {peer}; "
                    "if it is your load balancer, add it to node.trusted_proxies (logged once)",
                    peer=peer.decode("ascii") or "on a UNIX socket",
                )
            headers = filtered
        return [*headers, HTTP_1_0_MARK] if request.is_http_10 else headers
