"""Detects a selection that is written for routes which the file in force has replaced. No I/O.

    1. One operator renames the producer "shop" to "store", and reloads member a.
    2. Another adds a consumer that excludes "shop" to the old file, and reloads member b.

That consumer would get the excluded messages from a. `crowd.node.withheld_file` refuses the second
file. A route that shares no request with this file's is ignored, because members may differ.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label
from crowd.model.route_overlap import OverlapIndex
from crowd.node.config_edits import consumers_in_force
from crowd.node.previous_file import current_member, logged_file, shapes_of
from crowd.node.route_edits import UNKNOWN_VALUE, Bypass, RouteEdit, route_shapes

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


def find_missed_routes(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, Bypass]]:
    """Yield a member with the file in force, and how it bypasses a new or edited selection."""
    node, member, revisions = config.node.name, current_member(ledger), ledger.revisions
    digests, file = revisions.routes_digests(), logged_file(member, ledger, recorded)
    if file is None or node not in digests or digests[node] == digests[member]:
        return
    own, in_force = route_shapes(config), consumers_in_force(ledger)
    index, theirs = OverlapIndex(own), shapes_of(file, config, ledger)
    edit = RouteEdit(own, {path: each for path, each in theirs.items() if index.overlapping(path)})
    edited = {*revisions.differing_tables(node, config.consumers)}
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        current = in_force.get(table.name)
        is_kept = (
            consumer_label(table.name) in revisions.digests_of(node) and table.name not in edited
        )
        is_same = current and current.routes == table.routes and not changes_filter(current, table)
        if is_kept or is_same or revisions.was_in_force(table):
            continue
        reads_sender = any(
            x.reads_sender
            for key, x in consumer_selectors(settings)
            if key in {"filter", "exclude"}
        )
        for each in edit.bypasses(settings):
            if reads_sender or each.filtered_value != UNKNOWN_VALUE:
                yield member, each
                break
