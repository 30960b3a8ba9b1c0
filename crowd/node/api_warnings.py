"""Warns of an edit after which a route's former API still gets its writes, but no longer responds."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.waiting.api_choice import upstream_paths

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration


def listed_apis(config: Configuration) -> dict[str, str]:
    """Return the file's first consumer of each route with ``response_from = "upstream"``."""
    apis: dict[str, str] = {}
    paths = upstream_paths(config)
    for table in config.consumers:
        own = table.subscribed_among(paths)
        apis |= dict.fromkeys(sorted(own), table.name)
        paths -= own
    return apis


def replaced_api_warnings(previous: Mapping[str, str], config: Configuration) -> Iterator[str]:
    routes, reported = {each.name: each.routes for each in config.consumers}, set[str]()
    for path, new in listed_apis(config).items():
        old = previous.get(path, new)
        if old != new and old not in reported and path in (routes.get(old) or [path]):
            reported.add(old)
            yield (
                f"clients of {path} now get the response of consumer {new}, whose rejection drops a "
                f"write; {old} also receives the writes until you remove or unsubscribe it. Unless "
                f"that is intended, list {old} first"
            )
