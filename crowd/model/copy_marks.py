"""The syntax of a *mark*, the value of ``Crowd-Definition``: ``<cluster tag>-<consumer ID>-<digest>``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.errors import MalformedMessageError
from crowd.model.message import DEFINITION_HEADER, ConsumerId, decode_message, sender_definition

if TYPE_CHECKING:
    from crowd.model.message import MessageIdCodec

_ID_DIGITS_MAX: Final = 19


def format_mark(ids: MessageIdCodec, consumer: ConsumerId, digest: str) -> bytes:
    return ids.with_tag(f"{consumer}-{digest}")


def may_hold_copy(encoded: bytes) -> bool:
    """Search an encoded batch or message, which is much cheaper than decoding it."""
    return DEFINITION_HEADER in encoded


def stored_mark(stored: bytes) -> bytes:
    """Return the mark of an encoded message; empty unless it is a copy. A malformed one is never delivered."""
    try:
        return sender_definition(decode_message(stored)) if may_hold_copy(stored) else b""
    except MalformedMessageError:
        return b""


def sender_of(mark: bytes) -> ConsumerId | None:
    """Return the consumer or replay that a mark names."""
    number = mark.rpartition(b"-")[0].rpartition(b"-")[2]
    return ConsumerId(int(number)) if number.isdigit() and len(number) <= _ID_DIGITS_MAX else None
