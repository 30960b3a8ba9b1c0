"""Shutdown marker: an empty file whose name gives the last durable batch at a clean shutdown.

A durable tail that later reads as zeros looks like unused space or a torn write, so only a record
outside the segment reveals the loss. Updating one for every batch would double the fsyncs.

The name is that of a temporary file, so every release deletes it at startup.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from crowd.model.errors import NoSpaceError
from crowd.storage.journal.filesystem import TEMP_SUFFIX, translate_disk_full_error

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import FileSystem

SHUTDOWN_MARKER_NAME: Final = re.compile(r"shutdown-(?P<batch>[0-9]+)" + re.escape(TEMP_SUFFIX))


def read_shutdown_batch(filesystem: FileSystem, directory: str) -> int:
    """Return the number of a batch that the log must reach, or 0 if there is no marker."""
    markers = map(SHUTDOWN_MARKER_NAME.fullmatch, filesystem.list_directory(directory))
    return max((int(marker["batch"]) for marker in markers if marker), default=0)


def create_shutdown_marker(filesystem: FileSystem, directory: str, batch_number: int) -> None:
    """Durably record the number of a durable batch, unless the disk is full."""
    path = f"{directory}/shutdown-{batch_number}{TEMP_SUFFIX}"
    with suppress(NoSpaceError), translate_disk_full_error(path):
        filesystem.open(path, create=True).close()
    filesystem.sync_directory(directory)


def remove_shutdown_marker(filesystem: FileSystem, directory: str) -> None:
    """Remove the marker, if any, to accept a loss. Opening the journal syncs the directory."""
    for name in filter(SHUTDOWN_MARKER_NAME.fullmatch, filesystem.list_directory(directory)):
        filesystem.remove(f"{directory}/{name}")
