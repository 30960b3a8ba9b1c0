"""Reads and verifies one backup file (docs/internals/backup-format.md)."""

from __future__ import annotations

import hashlib
import re
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.ledger import Ledger
from crowd.ledger.snapshot_header import parse_snapshot_header
from crowd.model.command import (
    BootstrapCluster,
    BootstrapFromExistingLog,
    Index,
    Term,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.errors import CorruptDataError, MalformedError
from crowd.raft.interfaces import REGULAR
from crowd.sockets.frames import FrameDecoder, encode_frame
from crowd.storage.checkpoints.format import CheckpointVerifier
from crowd.storage.repair.audit import Audit, Auditor
from crowd.storage.repair.offline_node import apply_entry, decode_log_entry

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

MAGIC: Final = "crowd backup"
FORMAT: Final = 1
NAME: Final = re.compile(r"(full|more)-(\d{16})-(\d{16})-(\d{6,})\.crowd")
"""File name: full or incremental ("more"), first log index, last log index, last term."""

READ_BYTES: Final = 1 << 20
HEADER_BYTES_MAX: Final = 64 << 10
"""Maximum size of a backup file's header. One that lists 256 ancestor clusters takes 5 KiB."""
_LENGTH_BYTES: Final = 4
_TRAILER_BYTES: Final = _LENGTH_BYTES + hashlib.sha256().digest_size

type RestoredFromClusters = dict[str, int]
"""The clusters that one was restored or recovered from: by cluster ID, the log index that ended it."""

type Frame = list[Any]
"""A decoded frame of a backup: its type, such as ``"entry"``, followed by its fields."""

decode_frame: Final = msgspec.msgpack.Decoder().decode


class BackupHeader(msgspec.Struct, frozen=True):
    """A backup file's first frame, which says where, when and from which log index it was taken.

    ``cluster`` is the cluster's name and ``tag`` its random ID. ``current`` means that the backup
    has every acknowledged message. Nodes of release 0.2.0 do not send ``current``, ``floor_index``
    (their base checkpoint's log index) or ``ancestors``.
    """

    cluster: str
    tag: str
    log_time_us: int
    first_index: int
    after_term: int
    node: str = ""
    taken_us: int = 0
    messages: int = 0
    current: bool | None = None
    floor_index: int = 0
    ancestors: RestoredFromClusters | None = None

    @property
    def is_full(self) -> bool:
        """Whether this is a full backup, which can be restored without an earlier file."""
        return not self.after_term

    @property
    def recovery_point_us(self) -> int:
        """The time up to which the backup is known to have every acknowledged message."""
        return self.taken_us if self.current else self.log_time_us


class BackupFile(msgspec.Struct, frozen=True):
    """A backup file and its range of log entries. A full backup also has all earlier state."""

    path: Path
    header: BackupHeader
    is_full: bool
    first_index: int
    last_index: int
    last_term: int


def _corruption_error(path: Path) -> CorruptDataError:
    return CorruptDataError("a corrupt or truncated backup file", place=str(path))


def decode_header(frame: bytes) -> BackupHeader | None:
    try:
        magic, version, header = msgspec.msgpack.decode(frame, type=tuple[str, int, BackupHeader])
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    return header if (magic, version) == (MAGIC, FORMAT) else None


def read_backup_file_metadata(path: Path) -> BackupFile:
    """Read a backup file's header and log range, without verifying it. Raises CorruptDataError."""
    name = NAME.fullmatch(path.name)
    assert name is not None
    with path.open("rb") as file:
        size_bytes = int.from_bytes(file.read(_LENGTH_BYTES))
        header = decode_header(file.read(min(size_bytes, HEADER_BYTES_MAX)))
    if header is None:
        raise _corruption_error(path)
    first_index, last_index, last_term = map(int, name.group(2, 3, 4))
    return BackupFile(path, header, name[1] == "full", first_index, last_index, last_term)


def is_intact(path: Path) -> bool:
    """Return whether a file matches the SHA-256 at its end."""
    sha256 = hashlib.sha256()
    left = path.stat().st_size - _TRAILER_BYTES
    with path.open("rb") as file:
        while left > 0 and (chunk := file.read(min(left, READ_BYTES))):
            sha256.update(chunk)
            left -= len(chunk)
        return file.read() == encode_frame(sha256.digest())


def read_frames(path: Path) -> Iterator[Frame]:
    """Yield a file's decoded frames. A checksum mismatch raises CorruptDataError after the last."""
    decoder, sha256 = FrameDecoder(), hashlib.sha256()
    previous = b""
    try:
        with path.open("rb") as file:
            while chunk := file.read(READ_BYTES):
                for frame in decoder.feed(chunk):
                    if previous:
                        yield decode_frame(previous)
                        sha256.update(encode_frame(previous))
                    previous = frame
    except (MalformedError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise _corruption_error(path) from error
    if decoder.buffered_bytes or previous != sha256.digest():
        raise _corruption_error(path)


def is_complete(audit: Audit, header: BackupHeader) -> bool:
    """Return whether a chain that ends with the file of this `header` has all its messages.

    A node that is up to date blanks a pending message only if it was erased during the backup. One
    that is catching up may have received blanked entries in place of messages that are still needed.
    """
    return not audit.has_losses or (audit.is_only_blanked and header.current is True)


def audit_backup_chain(chain: Sequence[BackupFile]) -> Audit:
    """Apply a full backup and its increments in memory, and find what they cannot supply.

    Takes as long as a node needs to load that log. Raises CorruptDataError or
    UnsupportedFormatError.
    """
    full = chain[0]
    frames = (frame for file in chain for frame in read_frames(file.path))
    ledger, auditor = Ledger(), Auditor()
    ledger.apply_noop(Index(1), Term(0))  # every log starts with a no-op
    checkpoint = CheckpointVerifier(str(full.path), full.header.cluster, keep_contents=True)
    for kind, group in groupby(frames, itemgetter(0)):
        if kind == "checkpoint":
            for _, _, chunk in group:
                checkpoint.feed(chunk)
            base = checkpoint.finish()
            ledger.restore(checkpoint.bodies[1:])
            auditor = Auditor(base, base.index, ledger.dead_letters.last)
            auditor.add_entry(base.index, decode_log_entry(checkpoint.bodies[0])[1])
            checkpoint.bodies.clear()
        elif kind == "letter":
            for _, number, payload in group:
                auditor.add_payload(ledger, number, payload)
        elif kind == "entry":
            for _, index, term, entry in group:
                auditor.add_entry(index, apply_entry(ledger, entry, index, term))
    return auditor.finish(ledger, can_refill_entries=True)


def read_restore_history(path: Path, header: BackupHeader) -> RestoredFromClusters:
    """Return the clusters that a full backup's cluster was restored or recovered from.

    If the header lacks them, they are read from the checkpoint and the entries. A corrupt file has
    none.
    """
    if header.ancestors is not None:
        return header.ancestors
    if not is_intact(path):
        return {}
    ancestors: RestoredFromClusters = {}
    tag: str | None = None
    checkpoint = CheckpointVerifier(str(path), header.cluster, keep_contents=True)
    for kind, *fields in read_frames(path):
        if kind == "checkpoint":
            checkpoint.feed(fields[1])
        elif tag is None and len(checkpoint.bodies) > 1:
            head = parse_snapshot_header(checkpoint.bodies[1])
            tag, ancestors = head.tag, {each.tag: each.index for each in head.accepted.predecessors}
        if kind == "entry" and fields[2][:1] == REGULAR:
            command = decode_logged_command(split_timestamp_and_command(fields[2], len(REGULAR))[1])
            if isinstance(command, BootstrapCluster):
                tag = tag or command.tag
            elif isinstance(command, BootstrapFromExistingLog) and tag is not None:
                ancestors[tag], tag = fields[0], command.tag
    ancestors.pop(header.tag, None)
    return ancestors
