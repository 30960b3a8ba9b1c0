"""Storage of a list of URLs in a consumer's ``url`` or a route's ``upstream``.

The definition's field holds the first URL. The option ``origins`` lists the scheme, host and port
of each, and needs log format 4. It is stored only for what older members would get wrong: several
URLs, or a UNIX socket. All URLs share one path, which may contain a token and so stays out of it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from crowd.config import options
from crowd.config.schema import TEXT_MAX
from crowd.model.definition import ConsumerDefinition, unix_socket_path, url_origin

if TYPE_CHECKING:
    from crowd.config.table_reader import TableReader
    from crowd.model.definition import RouteDefinition


def store_url_list(table: TableReader, key: str, fields: dict[str, Any]) -> None:
    """Convert the parsed URL or URLs in ``fields[key]`` to the form in which they are stored."""
    urls = fields[key] if isinstance(fields[key], tuple) else (fields[key] or "",)
    has_socket = any(map(unix_socket_path, urls))
    if len(urls) == 1 and not has_socket:
        return
    fields[key] = urls[0]
    origins = msgspec.json.encode([url_origin(url) for url in urls]).decode()
    if len(origins) > TEXT_MAX:
        table.add_problem(key, f"URLs of at most {TEXT_MAX:,} characters in total")
        return
    if has_socket and fields["reach"].allow:
        table.add_problem(key, "no UNIX socket, because egress.allow permits only its networks")
    fields["options"] = tuple(sorted([*fields.get("options", ()), (options.ORIGINS.name, origins)]))


def origins_of(definition: ConsumerDefinition | RouteDefinition) -> tuple[str, ...]:
    """Return a definition's URLs without their path, which makes them safe to show."""
    return options.ORIGINS.value_or_default(definition) or (url_origin(_first_url(definition)),)


def urls_of(definition: ConsumerDefinition | RouteDefinition) -> list[str]:
    """Return every URL of a consumer, or of a route's upstream."""
    first = _first_url(definition)
    path = first.removeprefix(url_origin(first)).removeprefix(":")
    return [
        f"{origin}:{path}" if path and unix_socket_path(origin) else origin + path
        for origin in origins_of(definition)
    ]


def _first_url(definition: ConsumerDefinition | RouteDefinition) -> str:
    if isinstance(definition, ConsumerDefinition):
        return definition.url
    return definition.upstream or ""
