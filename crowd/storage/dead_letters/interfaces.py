"""Interface to the durable table of dead-letter payloads."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.errors import NoSpaceError

DeadLetterNumber = int
"""The id that the replicated state assigns to a dead letter. Ids ascend and are never reused."""
NumberedPayload = tuple[DeadLetterNumber, bytes]
NumberedHash = tuple[DeadLetterNumber, bytes]


class StoredPayload(NamedTuple):
    """A dead letter's stored bytes and SHA-256. The reader must check that they match."""

    sha256: bytes
    message: bytes


class DeadLetterBackend(Protocol):
    """A durable table of payloads by dead-letter number. Calls block and must not be concurrent.

    A completed `write` survives a kill or power loss, and an interrupted one is atomic. Any method
    except `close` may raise CorruptDataError, whose only remedy is `quarantine_and_recreate`, or
    StorageFailedError, after which the process must exit (invariant I8).
    """

    def write(
        self, added: Sequence[NumberedPayload], removed: Sequence[DeadLetterNumber]
    ) -> NoSpaceError | None:
        """Insert or replace some payloads and delete others, in one durable transaction.

        Deleting an absent payload is allowed. If the disk is full, nothing changes.
        """

    def read(self, number: DeadLetterNumber) -> StoredPayload | None:
        """Return a dead letter's unverified payload, or None if it is not stored."""

    def list_hashes(self, after: DeadLetterNumber, limit: int) -> list[NumberedHash]:
        """Return (number, SHA-256) of up to `limit` payloads above `after`, in ascending order."""

    def quarantine_and_recreate(self) -> None:
        """Quarantine the corrupt file and durably create an empty table."""

    def close(self) -> None:
        """Close the table. Does not sync."""
