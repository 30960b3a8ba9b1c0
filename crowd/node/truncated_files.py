"""Refusal of a file that may be cut off inside a route or consumer.

Most options only limit something, so the rest is still valid: without its last lines, a route admits
everyone, and a consumer gets every route. `crowd.node.startup_refusals` covers the loss of all routes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.outline import END_MARKER
from crowd.ledger.table_changes import sets_pace
from crowd.model.errors import ConfigurationError
from crowd.node.config_record import read_recorded_files, read_written_keys
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.loader import CheckedConfiguration
    from crowd.config.outline import WrittenKeys
    from crowd.node.config_record import FileDigests
    from crowd.storage.journal.interfaces import FileSystem


def require_complete_table(
    checked: CheckedConfiguration, previous: WrittenKeys, recorded: Iterable[FileDigests]
) -> None:
    """Raise ConfigurationError if the last table has lost its end, except in a rollback."""
    lost = [each for each in checked.outline.lost_keys(previous) if not sets_pace(each)]
    if lost and all(each.file_hash != checked.configuration.file_hash for each in recorded):
        problem = (
            f"found {checked.outline.last_table} at the end of the file, without its previous "
            f"{abbreviate_names(lost)}, so the file may be truncated; expected the complete file. "
            f"If the removal is intended, confirm it by ending the file with the line `{END_MARKER}`"
        )
        raise ConfigurationError((problem,))


def require_complete_since_last_load(checked: CheckedConfiguration, filesystem: FileSystem) -> None:
    record = filesystem, checked.configuration.node.directory
    require_complete_table(checked, read_written_keys(*record), read_recorded_files(*record))
