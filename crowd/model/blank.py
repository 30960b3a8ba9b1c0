"""Commands whose messages were erased: of the same length, and with nothing left in them.

Decides what stands in an entry where a message was. Leaves which messages are erased to the ledger
(`crowd.model.command.Erase`), and the log's files to ``crowd/raft/erasing``.

A blank is as long as what it replaces, so an entry keeps its place in a segment and each message its size.
A stored message is a CBOR array and never begins with a zero byte.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from crowd.model.command import Accept, Bury, Relocate

_Batch = TypeVar("_Batch", "Accept", "Relocate")

NO_MESSAGE: Final = b"\1"
"""Above any blank, and below what every message begins with."""

_OF_WIDTH: Final = ("", " ", "\xb7", "\u2026", "\U00010000")
"""A character of each length in UTF-8, from one byte on: words keep their characters' number, too."""


def is_blank(stored: bytes) -> bool:
    """Tell whether a stored message was erased."""
    return stored.startswith(b"\0")


def blank_messages(batch: _Batch, places: Collection[int]) -> _Batch:
    """Return a batch without what its messages at these places (from 0) say."""
    messages = tuple(
        bytes(len(message)) if place in places else message
        for place, message in enumerate(batch.messages)
    )
    return msgspec.structs.replace(batch, messages=messages)


def blank_letters(bury: Bury, is_erased: Callable[[int], bool]) -> Bury:
    """Return a burial without what its letters say whose positions are erased, nor what was answered to them."""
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
