"""Tombstones for erased messages in log entries.

The ledger determines which messages are erased (`crowd.model.command.EraseMessages`), and
``crowd.storage.erasure`` rewrites the log files.

A tombstone is a run of zero bytes as long as the message it replaces, so entry offsets and message
sizes do not change. It is unambiguous because a stored message is a CBOR array and never starts
with a zero byte. Nor does a body in `AcceptBulkRequest`, which is a CBOR byte string.

A chain's copy keeps its mark, so that a node which reads only the tombstone learns the same link.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.command import AcceptBulkRequest
from crowd.model.copy_marks import blank_except_for_mark, shared_mark, stored_mark

if TYPE_CHECKING:
    from collections.abc import Collection

    from crowd.model.command import AcceptMessages, CreateDeadLetters, RelocateMessages


TOMBSTONE_UPPER_BOUND: Final = b"\1"
"""Sorts after every tombstone and before every stored message."""

_FILLER_BY_WIDTH: Final = ("", " ", "\xb7", "\u2026", "\U00010000")
"""Filler characters indexed by UTF-8 length, so erased text keeps its byte and character counts."""


def is_tombstone(stored: bytes) -> bool:
    return stored.startswith(b"\0")


def erase_messages[Batch: (AcceptMessages, RelocateMessages)](
    batch: Batch, offsets: Collection[int]
) -> Batch:
    """Return `batch` with tombstones in place of the messages at the zero-based `offsets`."""
    messages = tuple(
        blank_except_for_mark(len(message), stored_mark(message)) if offset in offsets else message
        for offset, message in enumerate(batch.messages)
    )
    return msgspec.structs.replace(batch, messages=messages)


def erase_unused_shared_fields(batch: AcceptMessages) -> AcceptMessages:
    """Blank the target, headers and client address of a bulk request with its last message."""
    if isinstance(batch, AcceptBulkRequest) and all(map(is_tombstone, batch.messages)):
        split = len(batch.prefix)
        blank = blank_except_for_mark(split + len(batch.suffix), shared_mark(batch))
        return msgspec.structs.replace(batch, prefix=blank[:split], suffix=blank[split:])
    return batch


def erase_payloads_in_command(
    command: CreateDeadLetters, erased_positions: Collection[int]
) -> CreateDeadLetters:
    """Return `command` with the body and error text of each erased message overwritten."""
    letters = tuple(
        msgspec.structs.replace(
            letter,
            detail="".join(_FILLER_BY_WIDTH[len(each.encode())] for each in letter.detail),
            message=bytes(len(letter.message)),
        )
        if letter.position in erased_positions
        else letter
        for letter in command.letters
    )
    return msgspec.structs.replace(command, letters=letters)
