"""The syntax of a *mark*, the value of ``Crowd-Definition``: ``<cluster tag>-<consumer ID>-<digest>``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.errors import MalformedMessageError
from crowd.model.message import DEFINITION_HEADER, ConsumerId, decode_message, sender_definition

if TYPE_CHECKING:
    from crowd.model.command import AcceptBulkRequest
    from crowd.model.message import MessageIdCodec

_ID_DIGITS_MAX: Final = 19
_ERASED_COPY: Final = b"\0" + DEFINITION_HEADER
_EMPTY_BODY: Final = b"\x40"  # in CBOR


def format_mark(ids: MessageIdCodec, consumer: ConsumerId, digest: str) -> bytes:
    return ids.with_tag(f"{consumer}-{digest}")


def may_hold_copy(encoded: bytes) -> bool:
    """Search an encoded batch or message, which is much cheaper than decoding it."""
    return DEFINITION_HEADER in encoded


def stored_mark(stored: bytes) -> bytes:
    """Return the mark of an encoded message or tombstone; empty unless it is a copy. A malformed one is never delivered."""
    if stored.startswith(_ERASED_COPY):
        return stored.removeprefix(_ERASED_COPY).rstrip(b"\0")
    try:
        return sender_definition(decode_message(stored)) if may_hold_copy(stored) else b""
    except MalformedMessageError:
        return b""


def shared_mark(request: AcceptBulkRequest) -> bytes:
    """Return the mark of all its messages, even if some or all are erased."""
    body = b"" if request.prefix.startswith(b"\0") else _EMPTY_BODY
    return stored_mark(request.prefix + body + request.suffix)


def blank_except_for_mark(size_bytes: int, mark: bytes) -> bytes:
    """Return what replaces erased bytes. A mark says nothing about its message, and shows a chain's link."""
    return (mark and _ERASED_COPY + mark).ljust(size_bytes, b"\0")


def sender_of(mark: bytes) -> ConsumerId | None:
    """Return the consumer or replay that a mark names."""
    number = mark.rpartition(b"-")[0].rpartition(b"-")[2]
    return ConsumerId(int(number)) if number.isdigit() and len(number) <= _ID_DIGITS_MAX else None
