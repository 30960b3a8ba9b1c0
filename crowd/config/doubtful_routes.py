"""The routes that may have lost a guard or their upstream, as far as the file alone shows. No I/O.

A node on a new disk has no previous file, so only the cluster can show that this one is cut off, or
has lost a variable. A message waits for the cluster anyway. A proxied request does not, so it gets
503 on these routes until `crowd.node.revision_proposer` has made that comparison once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.outline import END_MARKER
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration


def doubtful_proxied_routes(config: Configuration) -> set[str]:
    if config.cluster is None or len(config.cluster.peers) == 1:
        return set()
    proxied = {x.path for x in config.pass_through} | {
        x.path for x in config.routes if x.reads == "proxy"
    }
    has_default = any(each.is_default for each in config.variables)
    return {path for path in proxied if has_default or _may_be_cut(path, config)}


def _may_be_cut(path: str, config: Configuration) -> bool:
    """Return whether a cut can remove the route's options, or give it another route's requests."""
    is_last = config.last_table == f"route {path}"
    return not config.has_end_marker and (is_last or bool(parse_route_pattern(path).names))


def new_disk_notes(config: Configuration) -> Iterator[str]:
    """Say what a node without a record may do with this file."""
    if config.cluster is None:
        return
    routes = (
        (*config.routes, *config.pass_through) if config.has_routes and config.last_table else ()
    )
    if any(_may_be_cut(each.path, config) for each in routes):
        yield f"if this file changes the routes of a running cluster, a node on a new disk may require its last line to be `{END_MARKER}`"
    if doubtful_proxied_routes(config):
        yield (
            "a node on a new disk may respond 503 to proxied requests until it first reaches its cluster. To serve "
            f"them at once, end the file with the line `{END_MARKER}`, and set each environment variable that it uses"
        )
    if config.schema_fields:
        yield "if this file changes the checks of a route with a schema, first load it on a node that has kept its disk; one on a new disk may withhold it"
