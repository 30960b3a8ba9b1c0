"""Fake letter storage backend and fake ledger.

`FaultyBackend` stores committed rows on the fake disk, so they survive restarts and power loss;
uncommitted rows do not. It passes the same contract tests as the real backend.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

from crowd.model.errors import CorruptDataError, NoSpaceError, StorageFailedError
from crowd.storage.dead_letters.interfaces import StoredPayload


class FaultyBackend:
    """Letter storage backend on a `FaultyFileSystem`."""

    def __init__(self, system):
        self._system = system

    def write(self, added, removed):
        self._raise_if_corrupt()
        if getattr(self._system, "full", False):
            return NoSpaceError("no disk space for dead letters")
        self._step()
        rows = {
            number: row for number, row in self._system.letters.items() if number not in removed
        }
        for number, message in added:
            rows[number] = StoredPayload(hashlib.sha256(message).digest(), bytes(message))
        self._system.letters = rows
        self._step()  # a crash here commits the write without reporting it
        return None

    def read(self, number):
        self._raise_if_corrupt()
        return self._system.letters.get(number)

    def list_hashes(self, after, limit):
        self._raise_if_corrupt()
        numbers = sorted(number for number in self._system.letters if number > after)
        return [(number, self._system.letters[number].sha256) for number in numbers[:limit]]

    def quarantine_and_recreate(self):
        self._step()
        self._system.letters, self._system.letters_damaged = {}, False

    def close(self):
        pass

    def _raise_if_corrupt(self):
        if self._system.letters_damaged:
            raise CorruptDataError("unreadable dead-letter database", place="letters")

    def _step(self):
        try:
            self._system.step("letters")
        except OSError as error:
            raise StorageFailedError(f"could not write letters: {error}") from error


@dataclass(frozen=True)
class FakeLetter:
    """The ledger's metadata for one letter."""

    sha256: bytes
    size: int
    number: int


def letter_of(message, number=0):
    return FakeLetter(hashlib.sha256(message).digest(), len(message), number)


class FakeLetters(dict):
    """Letters by number, of which none is blank."""

    intact_record = dict.get
    needs_payload = dict.__contains__

    def is_blank(self, number):
        return False


class FakeLedger:
    """A ledger that holds only letters, added by the test."""

    def __init__(self, **letters):
        self.dead_letters = FakeLetters()

    def put(self, number, message):
        self.dead_letters[number] = letter_of(message, number)
        return number, message
