"""Tombstones for erased messages in log entries.

The ledger determines which messages are erased (`crowd.model.command.Erase`), and
``crowd.raft.erasing`` rewrites the log files.

A tombstone is a run of zero bytes as long as the message it replaces, so entry offsets and message
sizes do not change. It is unambiguous because a stored message is a CBOR array and never starts
with a zero byte.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from crowd.model.command import Accept, Bury, Relocate

_Batch = TypeVar("_Batch", "Accept", "Relocate")

NO_MESSAGE: Final = b"\1"
"""Sorts after every tombstone and before every stored message."""

_OF_WIDTH: Final = ("", " ", "\xb7", "\u2026", "\U00010000")
"""Filler characters indexed by UTF-8 length, so erased text keeps its byte and character counts."""


def is_blank(stored: bytes) -> bool:
    """Return whether a stored message is a tombstone."""
    return stored.startswith(b"\0")


def blank_messages(batch: _Batch, places: Collection[int]) -> _Batch:
    """Return `batch` with tombstones in place of the messages at the 0-based offsets `places`."""
    messages = tuple(
        bytes(len(message)) if place in places else message
        for place, message in enumerate(batch.messages)
    )
    return msgspec.structs.replace(batch, messages=messages)


def blank_letters(bury: Bury, is_erased: Callable[[int], bool]) -> Bury:
    """Return `bury` with the message and failure text overwritten for each erased position."""
    letters = tuple(
        msgspec.structs.replace(
            letter,
            words="".join(_OF_WIDTH[len(each.encode())] for each in letter.words),
            message=bytes(len(letter.message)),
        )
        if is_erased(letter.position)
        else letter
        for letter in bury.letters
    )
    return msgspec.structs.replace(bury, letters=letters)
