"""Detects an edit of ``bulk`` that changes what an unedited ``transform`` reads. No I/O.

    1. A route splits batches with ``bulk``, and a ``transform`` selects the fields of an item.
    2. An edit or a rollback removes ``bulk``. Only the fields that the envelope shares would be sent.

`crowd.node.withheld_file` refuses the file. This needs log format 6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.stored_values import layouts_of, replaces_value
from crowd.ledger.revisions import consumer_label
from crowd.ledger.route_layouts import transform_selectors
from crowd.node.config_edits import digest_tables
from crowd.node.previous_file import logged_file, replaced_layouts
from crowd.node.selector_edits import routes_and_predecessors
from crowd.node.stale_selectors import StaleSelector

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests


def find_stale_transforms(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[StaleSelector]:
    layouts, after = ledger.route_layouts, dict(layouts_of(config))
    before, shapes = replaced_layouts(config, ledger, recorded)
    served = {(each.path, each.layout) for each in layouts.uses if each.members}
    pairs = ((old, route.path) for route, old in routes_and_predecessors(config, shapes))
    edits = [
        (old, x) for old, x in pairs if before[old] != after[x] and (x, after[x]) not in served
    ]
    for current, table in _unedited(config, ledger, recorded) if edits else ():
        for old, path in edits:
            if old in current.subscribed_paths(before) and path in table.subscribed_paths(after):
                read = (x for x in transform_selectors(current) if x.reads_body)
                stale = [x for x in read if replaces_value(x, before[old], after[path])]
                yield from (StaleSelector(path, str(each), table.name) for each in stale[:1])


def _unedited(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[ConsumerSettings, ConsumerSettings]]:
    """Yield each consumer whose ``transform`` the file does not edit, with its table if it has one."""
    previous, own = logged_file(config.node.name, ledger, recorded), digest_tables(config)
    tables = {each.name: each for each in config.consumer_settings}
    for current in (each.settings for each in ledger.non_replay_consumers()):
        table = tables.get(current.name, current)
        is_edited = table.transform != current.transform
        if previous and consumer_label(table.name) in previous.options and table.name in tables:
            is_edited = _transform_of(table.name, previous) != _transform_of(table.name, own)
        if not is_edited:
            yield current, table


def _transform_of(name: str, file: FileDigests) -> dict[str, bytes]:
    options = file.options.get(consumer_label(name), {})
    return {key: each for key, each in options.items() if key.startswith("transform")}
