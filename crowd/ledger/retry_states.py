"""Replicated retry state of each consumer, from which a new leader resumes delivery.

The state is stored already encoded for snapshots. ``crowd.delivery`` decides what to save and when.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.snapshot_header import SnapshotFields, require_consistent_snapshot
from crowd.model.command import StoreRetryStates, decode_command, encode_command
from crowd.model.errors import MalformedCommandError

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from crowd.ledger.snapshot_header import SnapshotHeader
    from crowd.model.message import ConsumerId

RETRY_STATES_BYTES_MAX: Final = 64 << 20
"""Size limit for all consumers: over a million per-message retry states of about 40 bytes."""


class RetryStateTable:
    """The replicated retry state of each consumer, which survives a change of leader.

    It keeps each consumer's latest encoded `StoreRetryStates` command, up to `bytes_max` in total.
    """

    def __init__(self, *, bytes_max: int = RETRY_STATES_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._packed: dict[ConsumerId, bytes] = {}
        self._hashes: dict[ConsumerId, bytes] = {}
        self._bytes = 0

    def save(self, command: StoreRetryStates) -> None:
        """Replace the consumer's saved state with `command`.

        If the size limit would be exceeded, the per-message retry states are omitted, and those
        messages start their retries from scratch.
        """
        self.remove(command.consumer)
        packed = encode_command(command)
        if self._bytes + len(packed) > self._bytes_max:
            packed = encode_command(msgspec.structs.replace(command, retry_states=()))
        self._store_encoded_retry_state(command.consumer, packed)

    def _store_encoded_retry_state(self, consumer: ConsumerId, packed: bytes) -> None:
        self._packed[consumer] = packed
        self._hashes[consumer] = hashlib.sha256(packed).digest()
        self._bytes += len(packed)

    def remove(self, consumer: ConsumerId) -> None:
        if consumer in self._packed:
            self._bytes -= len(self._packed.pop(consumer))
            del self._hashes[consumer]

    def get(self, consumer: ConsumerId) -> StoreRetryStates | None:
        packed = self._packed.get(consumer)
        if packed is None:
            return None
        command = decode_command(packed)
        assert isinstance(command, StoreRetryStates)
        return command

    def snapshot_sections(self) -> list[bytes]:
        """Return each consumer's encoded retry state as a snapshot section, by consumer id."""
        return [self._packed[consumer] for consumer in sorted(self._packed)]

    def snapshot_state(self) -> SnapshotFields:
        """Return each consumer's id and the SHA-256 of its state, as CBOR-encodable values."""
        return [[consumer, self._hashes[consumer]] for consumer in sorted(self._packed)]

    def restore(
        self, header: SnapshotHeader, sections: Sequence[bytes], consumers: Container[ConsumerId]
    ) -> None:
        """Load the retry states from a snapshot. The caller verifies hashes and order."""
        for (consumer, _), section in zip(header.retry_states, sections, strict=True):
            command = decode_command(section)
            if not isinstance(command, StoreRetryStates):
                raise MalformedCommandError(
                    "invalid checkpoint: a retry state section has the wrong type"
                )
            require_consistent_snapshot(
                command.consumer == consumer,
                consumer in consumers,
                consumer not in self._packed,
                part="retry states",
            )
            self._store_encoded_retry_state(consumer, section)
        require_consistent_snapshot(self._bytes <= self._bytes_max, part="retry states")
