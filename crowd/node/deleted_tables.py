"""Detects a new route that would reach a consumer whose table was deleted. No I/O.

Deleting a table removes no consumer, and one without ``routes`` receives every route. So it would get
messages that no file ever sent to it. So would one that a rollback recreates. `crowd.node.withheld_file` refuses such a file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.destinations import is_void
from crowd.ledger.renames import possible_new_names
from crowd.ledger.revisions import consumer_label

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


def find_routes_for_deleted_tables(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each such consumer with the new routes. A rollback, which cannot wait, has none."""
    revisions, listed = ledger.revisions, {each.name for each in config.consumers}
    paths = sorted({each.path for each in config.routes} - ledger.routes.keys())
    if not paths or config.file_hash in revisions.history:
        return
    for each in ledger.non_replay_consumers():
        table, label = each.definition, consumer_label(each.definition.name)
        if table.routes or table.name in listed or revisions.is_from_command(table):
            continue
        is_in_a_file = any(label in revisions.digests_of(node) for node in revisions.files)
        is_deleted = not is_in_a_file or any(label in file.tables for file in recorded)
        if is_deleted and not is_void(each.settings):
            # Its destination is meant to get the routes of a table that may be its new name.
            renamed = possible_new_names(each.settings, config.consumer_settings)
            meant = {path for x in renamed for path in x.routes or paths}
            if exposed := [path for path in paths if path not in meant]:
                yield table.name, exposed


def routes_of_other_members(config: Configuration, ledger: Ledger) -> list[str]:
    """Return the routes that `config` lacks, and another member stores. One that runs it too stores none."""
    others = 0
    for node, file in ledger.promises.files.items():
        if node != config.node.name and ledger.withheld_file_of(node) != config.file_hash:
            others |= file.stored
    own = {each.path for each in config.routes}
    return sorted(
        x for x, route in ledger.routes.items() if others >> route.id & 1 and x not in own
    )
