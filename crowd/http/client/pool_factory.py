"""Construction of the connection pool for a consumer's or route's URLs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from msgspec.structs import replace

from crowd.config import options
from crowd.config.url_lists import urls_of
from crowd.http.client.endpoint import make_endpoint
from crowd.http.client.pool import Pool
from crowd.http.client.request import parse_destination
from crowd.model.definition import ConsumerDefinition

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.http.client.endpoint import Server
    from crowd.http.client.request import HTTPAddress
    from crowd.model.definition import RouteDefinition

EndpointFactory: TypeAlias = "Callable[[Any, HTTPAddress, Any], Server]"


def parse_destinations(definition: ConsumerDefinition | RouteDefinition) -> list[HTTPAddress]:
    """Return the address of each of a definition's URLs. Raises ValueError if any is invalid.

    They differ only in host and port, so requests are serialized for the first.
    """
    if isinstance(definition, ConsumerDefinition):
        path, keeps_host = definition.path, options.KEEP_HOST.value_or_default(definition)
        server_name = options.TLS_SERVER_NAME.value_or_default(definition)
    else:
        path, keeps_host = None, options.UPSTREAM_KEEP_HOST.value_or_default(definition)
        server_name = options.UPSTREAM_TLS_SERVER_NAME.value_or_default(definition)
    return [
        replace(
            parse_destination(url, path, preserves_host_header=keeps_host),
            tls_server_name=server_name,
        )
        for url in urls_of(definition)
    ]


def make_pool(
    reactor: Any, destinations: Sequence[HTTPAddress],
    definition: ConsumerDefinition | RouteDefinition, endpoint_for: EndpointFactory = make_endpoint,
    **pool_options: Any,
) -> Pool:  # fmt: skip
    """Return a `Pool` over `destinations`; raise ValueError if a host or network is invalid."""
    first = destinations[0]
    has_own_hosts = len(destinations) > 1 and not first.preserves_host_header
    # An upstream has no name of its own, and several routes may share it.
    name = (
        f"consumer {definition.name}" if isinstance(definition, ConsumerDefinition) else "upstream"
    )
    return Pool(
        reactor,
        [endpoint_for(reactor, each, definition) for each in destinations],
        definition.timeout_us / 1e6,
        secure=first.scheme == "https",
        name=name,
        host_headers=[each.authority for each in destinations] if has_own_hosts else (),
        **pool_options,
    )
