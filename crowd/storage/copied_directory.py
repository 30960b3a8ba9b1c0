"""Keeps a node from returning to the original of a data directory that it continued in a copy.

    1. An operator copies the directory, changes ``data_dir``, and starts the node.
    2. A later rollback of the file starts it in the original, which lacks every message since.

Raft assumes that no node forgets its log. So each directory records its own path, and a node that finds
another one there marks the original, if that still has its journal. A copy at the same path, such as a
volume's snapshot, cannot be detected.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from crowd.model.errors import ConfigurationError, CorruptDataError, DataDirectoryError
from crowd.storage.atomic_file import Durability, replace_file
from crowd.storage.journal.filesystem import DiskFileSystem
from crowd.storage.journal.metadata_file import read_metadata
from crowd.storage.journal.opening import LOCK_NAME

FILE_NAME: Final = "location.json"

_log = Logger()


class _Location(msgspec.Struct, frozen=True):
    path: bytes = b""
    continued_in: bytes = b""


def require_newest_copy(directory: str) -> None:
    """Raise ConfigurationError if the node has since run in a copy of `directory`. Blocks."""
    if copy := os.fsdecode(_read(Path(directory)).continued_in):
        problem = (
            f"node.data_dir: found {directory}, which is outdated, because the node has since run in its copy {copy}; "
            "expected that directory. If it is lost, start a cluster's member with an empty one. To use "
            f"the outdated data anyway, without any later message, delete {directory}/{FILE_NAME}"
        )
        raise ConfigurationError((problem,))


def record_location(directory: str) -> None:
    """Call once the journal is open, and before it accepts a message. Blocks, and logs any failure."""
    own = Path(directory).resolve()
    last = _read(own).path
    if last == bytes(own):
        return
    if last and _is_original(original := Path(os.fsdecode(last)), own):
        _mark_as_outdated(original, own)
    try:
        _write(own, _Location(bytes(own)))
    except OSError as error:
        _log.warn("cannot write {path}: {error}", path=own / FILE_NAME, error=error)


def _is_original(other: Path, own: Path) -> bool:
    try:
        ids = {read_metadata(DiskFileSystem(), str(each)).journal_id for each in (other, own)}
        return len(ids) == 1 and not other.samefile(own)
    except (OSError, CorruptDataError):
        return False


def _mark_as_outdated(original: Path, own: Path) -> None:
    try:
        # An original that is in use goes on, and must be able to restart.
        with closing(DiskFileSystem().lock(f"{original}/{LOCK_NAME}")):
            _write(original, _Location(bytes(original), continued_in=bytes(own)))
        effect = "No node starts there any more, so you can delete it"
    except (OSError, DataDirectoryError) as error:
        effect = f"It cannot be marked as outdated ({error}). Keep only one of the two: changing back loses messages"
    _log.warn(
        "the data directory is a copy of {original}. {effect}", original=original, effect=effect
    )


def _read(directory: Path) -> _Location:
    """Return no location for a new directory, or one of an older release."""
    try:
        return msgspec.json.decode((directory / FILE_NAME).read_bytes(), type=_Location)
    except (OSError, msgspec.DecodeError):
        return _Location()


def _write(directory: Path, location: _Location) -> None:
    replace_file(directory / FILE_NAME, msgspec.json.encode(location), Durability.NEW)
