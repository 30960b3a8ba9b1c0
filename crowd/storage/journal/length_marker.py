"""Length marker: an empty file whose name gives the minimum length of the active segment.

The contents of a segment that lost its end, as in an interrupted copy, look like a torn write. Its
length alone proves nothing either, because the node shortens the file on a full disk, and some file
systems cannot preallocate. So a marker is created once the length is durable, and is durably
lowered before the node shortens the active segment. It is raised before a batch beyond it is
acknowledged. Without a marker, any length is valid.

The name is that of a temporary file. Releases up to 0.4.0, which do not maintain the marker,
therefore delete it at startup, and a downgrade cannot leave a wrong one.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from crowd.model.errors import NoSpaceError
from crowd.storage.journal.filesystem import (
    TEMP_SUFFIX,
    remove_if_exists,
    translate_disk_full_error,
)

if TYPE_CHECKING:
    from crowd.storage.journal.interfaces import FileSystem

MARKER_NAME: Final = re.compile(
    r"(?P<segment>[0-9]{16})\.length-(?P<bytes>[0-9]+)" + re.escape(TEMP_SUFFIX)
)


def read_marked_length(filesystem: FileSystem, directory: str, segment_number: int) -> int:
    """Return a segment's minimum length in bytes, or 0 if it has no marker."""
    for marker in _list_markers(filesystem, directory):
        if int(marker["segment"]) == segment_number:
            return int(marker["bytes"])
    return 0


def replace_length_marker(
    filesystem: FileSystem, directory: str, segment_number: int, size_bytes: int
) -> int:
    """Record the active segment's durable length and return it, or 0 if there is no space.

    The caller must sync the directory.
    """
    for marker in _list_markers(filesystem, directory):
        remove_if_exists(filesystem, f"{directory}/{marker.string}")
    path = f"{directory}/{segment_number:016d}.length-{size_bytes}{TEMP_SUFFIX}"
    # A node with a full disk must keep writing its log, because that is what frees space.
    with suppress(NoSpaceError), translate_disk_full_error(path):
        filesystem.open(path, create=True).close()
        return size_bytes
    return 0


def remove_length_marker(filesystem: FileSystem, directory: str) -> None:
    """Durably remove the marker, if any, so that the active segment may become shorter."""
    for marker in _list_markers(filesystem, directory):
        remove_if_exists(filesystem, f"{directory}/{marker.string}")
        filesystem.sync_directory(directory)


def _list_markers(filesystem: FileSystem, directory: str) -> list[re.Match[str]]:
    return list(filter(None, map(MARKER_NAME.fullmatch, filesystem.list_directory(directory))))
