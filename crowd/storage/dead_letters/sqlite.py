"""SQLite backend for dead letter payloads: one table in ``letters.sqlite``.

A commit truncates the rollback journal (``journal_mode=TRUNCATE``) and syncs the truncation
(``synchronous=FULL``). With ``DELETE``, a power loss could restore the deleted journal and roll
back a reported commit (https://sqlite.org/pragma.html#pragma_synchronous, "EXTRA"). WAL mode is not
used because a single flipped bit would silently end the write-ahead log at that point.

SQLite does not checksum rows, so each row stores a SHA-256 that readers verify.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import (
    CorruptDataError,
    DataDirectoryError,
    NoSpaceError,
    StorageFailedError,
)
from crowd.storage.dead_letters.interfaces import StoredPayload

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.storage.dead_letters.interfaces import (
        DeadLetterNumber,
        NumberedHash,
        NumberedPayload,
    )

FILE_NAME: Final = "letters.sqlite"
QUARANTINE_SUFFIX: Final = ".damaged"
"""Suffix of a quarantined corrupt file. It replaces any earlier one."""
FORMAT: Final = 1
"""The file's format version, stored in SQLite's ``user_version``."""
CACHE_KIB: Final = 2048
"""SQLite page cache size: enough for the interior B-tree pages of about 100,000 rows."""

_AUTO_VACUUM: Final = "PRAGMA auto_vacuum = FULL"
"""Frees the space of deleted rows. Set only on a new file, before the first table: on an existing
file it would write, and fail on a full disk.
"""
_SETTINGS: Final = (
    "PRAGMA locking_mode = EXCLUSIVE",  # no other connection can delay a commit
    "PRAGMA journal_mode = TRUNCATE",
    "PRAGMA synchronous = FULL",
    f"PRAGMA cache_size = -{CACHE_KIB}",
    "PRAGMA trusted_schema = OFF",
    "PRAGMA secure_delete = ON",  # zero deleted rows, which may hold erased messages
)
_TABLE: Final = (
    "CREATE TABLE letters (number INTEGER PRIMARY KEY, sha256 BLOB NOT NULL, message BLOB NOT NULL)"
)
_CORRUPTION_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_UNREADABLE_CODES: Final = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_CORRUPTFS)
"""SQLite's errors for an unreadable sector, which are treated as corruption."""


def find_corruption(directory: str) -> Iterator[str]:
    """Describe each corruption in a stopped node's dead-letter database, without changing it.

    Missing payloads are not detected, since that needs the ledger.
    """
    path, journal = f"{directory}/{FILE_NAME}", Path(f"{directory}/{FILE_NAME}-journal")
    if not Path(path).exists() or (journal.exists() and journal.stat().st_size):
        return  # no file, or an interrupted write that the next startup must roll back first
    try:
        db = sqlite3.connect(f"{Path(path).absolute().as_uri()}?mode=ro", uri=True)
        with closing(db):
            for number, sha256, message in db.execute("SELECT * FROM letters ORDER BY number"):
                if not isinstance(message, bytes) or hashlib.sha256(message).digest() != sha256:
                    yield f"checksum mismatch in dead letter {number} at {path}"
    except sqlite3.Error as error:
        yield f"unreadable dead-letter database ({error}) at {path}"


class SqliteDeadLetterBackend:
    """SQLite table of dead-letter payloads. Creates a missing file and quarantines a corrupt one.

    Raises DataDirectoryError if the file has another format, and StorageFailedError if it is
    unusable. It may be opened in one thread and used in another, but never concurrently.
    """

    _log = Logger()

    def __init__(self, directory: str) -> None:
        self._directory, self.path = directory, f"{directory}/{FILE_NAME}"
        try:
            self._db = self._open()
        except CorruptDataError as error:
            self._log.error(
                "{error}; recreating the database and fetching the dead letters from peers",
                error=error,
            )
            self.quarantine_and_recreate()
        except NoSpaceError as error:
            raise StorageFailedError(str(error)) from error

    def _open(self) -> sqlite3.Connection:
        with self._translate_errors("open"):
            self._create_file_if_missing()
            db = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
            try:
                is_new = not Path(self.path).stat().st_size
                for setting in (_AUTO_VACUUM, *_SETTINGS) if is_new else _SETTINGS:
                    db.execute(setting).fetchall()
                self._create_or_check_schema(db)
            except BaseException:
                db.close()
                raise
        return db

    def _create_file_if_missing(self) -> None:
        """Create the file with the journal's permissions, which SQLite's side files inherit."""
        try:
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640))
        except OSError as error:
            raise StorageFailedError(f"could not open {self.path}: {error}") from error

    def _create_or_check_schema(self, db: sqlite3.Connection) -> None:
        ((version,),) = db.execute("PRAGMA user_version")
        if version == 0 and not db.execute("SELECT name FROM sqlite_master").fetchall():
            with self._transaction(db):
                db.execute(_TABLE)
                db.execute(f"PRAGMA user_version = {FORMAT}")
            self._sync_directory()
        elif version != FORMAT:
            raise DataDirectoryError(f"{self.path}: found format {version}; expected {FORMAT}")

    def write(
        self, added: Sequence[NumberedPayload], removed: Sequence[DeadLetterNumber]
    ) -> NoSpaceError | None:
        rows = [(number, hashlib.sha256(message).digest(), message) for number, message in added]
        try:
            with self._translate_errors("write"), self._transaction(self._db):
                self._db.executemany(
                    "DELETE FROM letters WHERE number = ?", ((n,) for n in removed)
                )
                self._db.executemany("INSERT OR REPLACE INTO letters VALUES (?, ?, ?)", rows)
        except NoSpaceError as error:
            return error
        return None

    def read(self, number: DeadLetterNumber) -> StoredPayload | None:
        """Return a dead letter's unverified payload, or None if it is absent or unreadable."""
        with self._translate_errors("read"):
            try:
                found = self._db.execute(
                    "SELECT sha256, message FROM letters WHERE number = ?", (number,)
                ).fetchone()
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode not in _UNREADABLE_CODES:
                    raise
                self._log.error(
                    "could not read dead letter {number}: {error}", number=number, error=error
                )
                return None
        if found is None or not all(isinstance(value, bytes) for value in found):
            return None  # an unexpected column type means a corrupt row header
        return StoredPayload(*found)

    def list_hashes(self, after: DeadLetterNumber, limit: int) -> list[NumberedHash]:
        with self._translate_errors("read"):
            return self._db.execute(
                "SELECT number, sha256 FROM letters WHERE number > ? ORDER BY number LIMIT ?",
                (after, limit),
            ).fetchall()

    def quarantine_and_recreate(self) -> None:
        self.close()
        quarantined = self.path + QUARANTINE_SUFFIX
        try:
            Path(self.path).replace(quarantined)
            # Move the rollback journal too, or SQLite would replay it into the new file.
            rest = Path(f"{self.path}-journal")
            if rest.exists():
                rest.replace(f"{quarantined}-journal")
            self._sync_directory()
        except OSError as error:
            raise StorageFailedError(
                f"could not move the corrupt file {self.path} out of the way: {error}"
            ) from error
        try:
            self._db = self._open()
        except (CorruptDataError, NoSpaceError) as error:
            raise StorageFailedError(f"could not recreate {self.path}: {error}") from error

    def close(self) -> None:
        if hasattr(self, "_db"):
            self._db.close()

    def _sync_directory(self) -> None:
        descriptor = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        except OSError as error:
            raise StorageFailedError(f"fsync failed: {error}") from error
        finally:
            os.close(descriptor)

    @contextmanager
    def _transaction(self, db: sqlite3.Connection) -> Iterator[None]:
        db.execute("BEGIN IMMEDIATE")
        try:
            yield
            db.execute("COMMIT")
        except BaseException:
            if db.in_transaction:  # some errors roll back automatically
                db.execute("ROLLBACK")
            raise

    @contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        """Translate SQLite errors to NoSpaceError, CorruptDataError or StorageFailedError."""
        try:
            yield
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", None)
            primary = code & 0xFF if code is not None else None
            if primary == sqlite3.SQLITE_FULL:
                raise NoSpaceError(f"no disk space for dead letters in {self.path}") from error
            if primary in _CORRUPTION_CODES or code in _UNREADABLE_CODES:
                raise CorruptDataError(
                    f"unreadable dead-letter database ({error})", place=self.path
                ) from error
            raise StorageFailedError(f"could not {operation} {self.path}: {error}") from error
