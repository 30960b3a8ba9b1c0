"""Keeps a node from starting in a copy of its data directory that lacks the newest messages.

    1. An operator copies the directory, changes ``data_dir``, and starts the node.
    2. A later rollback of the file starts it in the original, which lacks every message since.

The reverse happens if the node still ran during or after the copy. Raft assumes that no node forgets its
log. So each directory records its own path. A node that finds another one there compares itself with that
original, and marks it as outdated. A copy at the same path, such as a volume's snapshot, cannot be detected.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from twisted.logger import Logger

from crowd.model.errors import ConfigurationError, CorruptDataError, DataDirectoryError
from crowd.storage.atomic_file import Durability, replace_file
from crowd.storage.journal import metadata_file
from crowd.storage.journal.filesystem import DiskFileSystem, ReadOnlyFileSystem
from crowd.storage.journal.opening import LOCK_NAME
from crowd.storage.journal.recovery import recover

FILE_NAME: Final = "location.json"

_log = Logger()


class _Location(msgspec.Struct, frozen=True):
    path: bytes = b""
    continued_in: bytes = b""


def require_newest_copy(directory: str) -> None:
    """Raise ConfigurationError if the node has later data than `directory` elsewhere. Blocks."""
    own = Path(directory).resolve()
    if found := _misplaced_data(own) or _later_copy(own) or _later_original(own):
        raise ConfigurationError((f"node.data_dir: found {directory}, {found}",))


def record_location(directory: str) -> None:
    """Call once the journal is open, and before it accepts a message. Blocks, and logs any failure."""
    own = Path(directory).resolve()
    if _read(own).path == bytes(own):
        return
    if original := _original_of(own):
        _mark_as_outdated(original, own)
    try:
        _write(own, _Location(bytes(own)))
    except OSError as error:
        _log.warn("cannot write {path}: {error}", path=own / FILE_NAME, error=error)


def is_moved(directory: Path) -> bool:
    """Return whether a node last ran with this data at another path."""
    return _read(directory).path not in {b"", bytes(directory.resolve())}


def forget_location(directory: Path) -> None:
    """Call when a directory gets other data than its record describes."""
    (directory / FILE_NAME).unlink(missing_ok=True)


def _misplaced_data(own: Path) -> str:
    """Describe the result of ``mv OLD NEW`` with an existing NEW. Data that was set aside or runs there passes."""
    if os.path.lexists(own / metadata_file.FILE_NAME):
        return ""
    for inner in sorted(each.parent for each in own.glob(f"*/{FILE_NAME}")):
        if _read(inner).path not in {b"", bytes(own), bytes(inner.resolve())}:
            return (
                f"which has no data, although a node's data was moved or copied into {inner}; expected that "
                f"directory, or its files one level higher. To start empty anyway, delete {inner / FILE_NAME}"
            )
    return ""


def _later_copy(own: Path) -> str:
    newest = _follow_copies(own)
    if newest == own:
        return (
            f"which was overwritten with an outdated copy; expected its later data. {_remedy(own)}"
        )
    return "" if newest is None else _describe_outdated(own, newest)


def _later_original(own: Path) -> str:
    original = _original_of(own)
    if original is None or _read(original).continued_in == bytes(own):
        return ""
    if newest := _follow_copies(original):
        return _describe_outdated(own, newest)
    try:
        if _last_entry(original) <= _last_entry(own):
            return ""
    except OSError, CorruptDataError:
        return ""  # `_mark_as_outdated` warns
    return (
        f"a copy that lacks the latest log entries of {original}; expected a copy that was made after the node "
        f"stopped. Copy again, to an empty directory. To use it anyway, as in a rehearsal, delete {own / FILE_NAME}"
    )


def _describe_outdated(own: Path, newest: Path) -> str:
    moved = "" if os.path.lexists(newest) else ", which has since been moved or deleted"
    return f"which is outdated, because the node has since run in its copy {newest}{moved}; expected that directory. {_remedy(own)}"


def _remedy(own: Path) -> str:
    return (
        "If that is lost and other members have the data, start with an empty directory. To use the "
        f"outdated data anyway, without any later message, as after a rehearsal, delete {own / FILE_NAME}"
    )


def _follow_copies(directory: Path) -> Path | None:
    """Return the last copy in which the node continued; None if `directory` is not marked."""
    seen: list[Path] = []
    while (copy := _read(directory).continued_in) and directory not in seen:
        seen.append(directory)
        directory = Path(os.fsdecode(copy))
    return directory if seen else None


def _original_of(own: Path) -> Path | None:
    """Return the directory that `own` is a new copy of, if that still has the journal."""
    if not (path := _read(own).path):
        return None
    other, disk = Path(os.fsdecode(path)), ReadOnlyFileSystem()
    try:
        ids = {metadata_file.read_metadata(disk, str(each)).journal_id for each in (other, own)}
        return other if len(ids) == 1 and not other.samefile(own) else None
    except PermissionError:
        return other  # it may have
    except OSError, CorruptDataError:
        return None


def _last_entry(directory: Path) -> tuple[int, int]:
    """Return its term and the next index, by which Raft compares logs. Reads only unindexed segments."""
    disk, path = ReadOnlyFileSystem(), str(directory)
    found = recover(disk, path, metadata_file.read_metadata(disk, path), sys.maxsize)
    return found.terms.last_term, found.tail.next_index


def _mark_as_outdated(original: Path, own: Path) -> None:
    try:
        # An original that is in use goes on, and must be able to restart.
        with closing(DiskFileSystem().lock(f"{original}/{LOCK_NAME}")):
            _last_entry(original)  # only a readable one was compared
            _write(original, _Location(bytes(original), continued_in=bytes(own)))
        effect = "No node starts there any more"
    except (OSError, CorruptDataError, DataDirectoryError) as error:
        effect = f"It cannot be marked as outdated ({error}). Each of the two may have messages that the other lacks"
    _log.warn(
        "the data directory is a copy of {original}. {effect}", original=original, effect=effect
    )


def _read(directory: Path) -> _Location:
    """Return no location for a new directory, or one of an older release."""
    try:
        return msgspec.json.decode((directory / FILE_NAME).read_bytes(), type=_Location)
    except OSError, msgspec.DecodeError:
        return _Location()


def _write(directory: Path, location: _Location) -> None:
    replace_file(directory / FILE_NAME, msgspec.json.encode(location), Durability.NEW)
