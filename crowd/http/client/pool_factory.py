"""Construction of the connection pool for a consumer's or route's URLs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from crowd.config.settings import ConsumerSettings
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.pool import Pool
from crowd.http.client.request import parse_destination

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.settings import ServiceSettings
    from crowd.http.client.endpoint import Server
    from crowd.http.client.request import HTTPAddress

type EndpointFactory = Callable[[Any, HTTPAddress, Any], Server]


def parse_destinations(settings: ServiceSettings) -> list[HTTPAddress]:
    """Return the address of each of a service's URLs. Raises ValueError if any is invalid.

    They differ only in host and port, so requests are serialized for the first.
    """
    return [
        replace(
            parse_destination(url, settings.path, preserves_host_header=settings.keep_host),
            tls_server_name=settings.tls.server_name,
        )
        for url in settings.urls
    ]


def make_pool(
    reactor: Any, destinations: Sequence[HTTPAddress],
    settings: ServiceSettings, endpoint_for: EndpointFactory = make_endpoint,
    **pool_options: Any,
) -> Pool:  # fmt: skip
    """Return a `Pool` over `destinations`; raise ValueError if a host or network is invalid."""
    first = destinations[0]
    has_own_hosts = len(destinations) > 1 and not first.preserves_host_header
    # An upstream has no name of its own, and several routes may share it.
    name = f"consumer {settings.name}" if isinstance(settings, ConsumerSettings) else "upstream"
    return Pool(
        reactor,
        [endpoint_for(reactor, each, settings) for each in destinations],
        settings.timeout_us / 1e6,
        secure=first.scheme == "https",
        name=name,
        host_headers=[each.authority for each in destinations] if has_own_hosts else (),
        **pool_options,
    )
