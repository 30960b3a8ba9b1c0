"""Refusal of a file that may be cut off inside a route or consumer.

Most options only limit something, so the rest is still valid: without its last lines, a route admits
everyone, and a consumer gets every route. `crowd.node.startup_refusals` covers the loss of all routes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.outline import END_MARKER
from crowd.ledger.revisions import consumer_label, route_label
from crowd.ledger.table_changes import sets_pace, unsafe_among
from crowd.model.errors import ConfigurationError
from crowd.node.config_record import read_recorded_files, read_written_keys
from crowd.node.relaxing_edits import merged_routes
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.loader import CheckedConfiguration
    from crowd.config.outline import WrittenKeys
    from crowd.node.config_record import FileDigests
    from crowd.storage.journal.interfaces import FileSystem


def require_complete_file(
    checked: CheckedConfiguration, previous: WrittenKeys, recorded: Sequence[FileDigests]
) -> None:
    """Raise ConfigurationError if the file may have lost its end. Only the marker distinguishes that from a rollback."""
    outline, config = checked.outline, checked.configuration
    is_known = any(each.file_hash == config.file_hash for each in recorded)
    lost_marker = END_MARKER in previous and END_MARKER not in outline.keys
    lost = _unsafe_lost_keys(checked, previous)
    if recorded and (tables := outline.lost_tables(previous)):
        merged = {
            route_label(x) for x, _ in merged_routes(recorded[-1].routes, route_shapes(config))
        }
        lost += (each for each in tables if each in merged)
    if lost and (lost_marker or not is_known):
        found = f"{outline.last_table} at the end of the file, without the {abbreviate_names(lost)} that followed"
    elif lost_marker and not is_known:
        found = f"no final `{END_MARKER}`, which the previous file had"
    else:
        return
    problem = (
        f"found {found}, so the file may be truncated; expected the complete file. "
        f"If it is complete, confirm that by ending it with the line `{END_MARKER}`"
    )
    raise ConfigurationError((problem,))


def _unsafe_lost_keys(checked: CheckedConfiguration, previous: WrittenKeys) -> list[str]:
    lost = checked.outline.lost_keys(previous)
    tables = checked.configuration.consumer_settings if lost else ()
    for each in tables:
        if consumer_label(each.name) == checked.outline.last_table:
            return unsafe_among(lost, each)
    return [each for each in lost if not sets_pace(each)]


def require_complete_since_last_load(checked: CheckedConfiguration, filesystem: FileSystem) -> None:
    record = filesystem, checked.configuration.node.directory
    require_complete_file(checked, read_written_keys(*record), read_recorded_files(*record))
