"""Finds the consumer whose rejection would drop a stored write.

The write's mark decides that, and not a node's configuration, which may differ from the one that
accepted the write.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from crowd.model.errors import CorruptEntryError, MalformedMessageError
from crowd.model.message import (
    RESPONSE_MARK,
    WAIT_HEADER,
    ConsumerId,
    pack_headers,
    peek_headers_tail_and_time,
)

if TYPE_CHECKING:
    from crowd.model.message import Position
    from crowd.replica.engine import RaftEngine

_MARK: Final = pack_headers([RESPONSE_MARK])[1:]
_HEAD_BYTES_MAX: Final = 64 << 10
"""A stored message's headers end within this many bytes."""

_CACHED_ENTRIES_MAX: Final = 1_024
"""Reading blocks the reactor, and the originals of a wave of retries share few entries."""


def api_of(stored: bytes) -> ConsumerId | None:
    """Return the consumer whose HTTP response is relayed to this message's client, if any."""
    marks = _last_headers(stored) if stored.find(_MARK, 0, _HEAD_BYTES_MAX) >= 0 else ()
    return ConsumerId(int(marks[1][1])) if marks[:1] == (RESPONSE_MARK,) and marks[1:] else None


def awaited_consumer(stored: bytes) -> ConsumerId | None:
    """Return the consumer for which this message's client waits, on any kind of route."""
    marks = _last_headers(stored) if stored.find(WAIT_HEADER, 0, _HEAD_BYTES_MAX) >= 0 else ()
    return ConsumerId(int(marks[-1][1])) if marks and marks[-1][0] == WAIT_HEADER else None


def _last_headers(stored: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Decode a message. Callers search its bytes first, because most have no mark."""
    try:
        return peek_headers_tail_and_time(stored)[0]
    except MalformedMessageError:
        return ()


class MarkReader:
    def __init__(self, engine: RaftEngine) -> None:
        self._engine = engine
        self._apis_in_entry = lru_cache(_CACHED_ENTRIES_MAX)(self._read_entry)

    def possible_rejecters(self, position: Position) -> set[ConsumerId]:
        """Return a write's API while that is pending; every pending consumer if it is unreadable."""
        ledger = self._engine.ledger
        if not (pending := {x for x in ledger.consumers if not ledger.is_settled(x, position)}):
            return pending
        try:
            span = ledger.log_span_containing(position)
            return pending & {
                self._apis_in_entry(span.index).get(span.offset + position - span.first)
            }
        except LookupError, CorruptEntryError:
            return pending

    def _read_entry(self, index: int) -> dict[int, ConsumerId]:
        apis = enumerate(map(api_of, self._engine.reader.read_messages(index)))
        return {offset: api for offset, api in apis if api is not None}
