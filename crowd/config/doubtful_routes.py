"""The routes that may have lost a guard or their upstream, as far as the file alone shows. No I/O.

A node on a new disk has no previous file, so only the cluster can show that this one is cut off, or
has lost a variable. A message waits for the cluster anyway. A proxied request does not, so it gets
503 on these routes until `crowd.node.revision_proposer` has made that comparison once.
The same holds for any node whose file gives a proxied route the default of a new variable.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.outline import END_MARKER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration


def proxied_routes(config: Configuration) -> set[str]:
    reads = (each for each in config.routes if each.reads == "proxy")
    return {each.path for each in (*config.pass_through, *reads)}


def proxied_routes_of_member(config: Configuration) -> set[str]:
    """Return none for a single node, which cannot miss an edit."""
    is_alone = config.cluster is None or len(config.cluster.peers) == 1
    return set() if is_alone else proxied_routes(config)


def doubtful_proxied_routes(config: Configuration) -> set[str]:
    if config.has_end_marker and all(each.has_value for each in config.variables):
        return set()
    return proxied_routes_of_member(config)


def new_disk_notes(config: Configuration) -> Iterator[str]:
    """Say what a node that replaces another, or is restored, may do with this file."""
    if config.last_table and not config.has_end_marker:
        yield f"if this file changes a running or restored cluster, a node on a new disk may require its last line to be `{END_MARKER}`"
    if not all(each.has_value for each in config.variables):
        yield "a new or restored member does not start without an environment variable that the revision in force has; set it to its default, or write the value in its place"
    if doubtful_proxied_routes(config):
        yield (
            "a node on a new disk, or one that starts without a new variable of a proxied route, responds 503 to proxied requests until it first reaches its cluster. To serve "
            f"them at once, end the file with the line `{END_MARKER}`, and set each environment variable that it uses"
        )
    if config.schema_fields:
        yield "if this file changes the checks of a route with a schema, first load it on a node that has kept its disk; one on a new disk may withhold it"
