"""The time of the last verified backup that this node served, kept across restarts.

It backs the metric ``crowd_last_backup_timestamp_seconds``. Serving a backup does not set it: only
the command knows whether the copy reached its disk, so the command reports that afterwards.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from crowd.storage.atomic_file import Durability, replace_file

FILE_NAME: Final = "last-backup"


class LastBackupTimeFile:
    """The file ``last-backup`` in a node's directory: microseconds since 1970, in decimal."""

    def __init__(self, directory: str) -> None:
        self._path = Path(directory) / FILE_NAME
        try:
            self._taken_us = max(0, int(self._path.read_text("ascii")))
        except OSError, ValueError:
            self._taken_us = 0  # unknown, so the alert fires until the next backup

    def timestamp_s(self) -> float:
        """Return when the last verified backup was taken, in seconds since 1970; 0 if none is known."""
        return self._taken_us / 1e6

    def save_timestamp(self, taken_us: int) -> None:
        """Store the time durably. Blocks; one call at a time, from any thread. Raises OSError."""
        # A power loss can only bring back the previous time.
        replace_file(self._path, b"%d\n" % taken_us, Durability.OLD_OR_NEW)
        self._taken_us = taken_us
