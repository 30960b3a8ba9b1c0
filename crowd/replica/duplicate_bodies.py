"""Comparison of each deduplicated event with its original, to expose ids that are not unique.

An event id matches whatever the body contains, so a selector for the wrong value, such as the
order's id, makes different events look like retries. The ledger has no hash of the body alone, so every
node reads the original from its own log. That costs nothing until there is a duplicate.

The counts are not replicated, and start at zero with the process.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import CorruptEntryError, MalformedMessageError
from crowd.model.idempotency import (
    MISMATCH,
    is_event_id,
    unpack_duplicate_message_ranges,
    unpack_idempotency_keys,
)
from crowd.model.log_throttle import KeyedLogThrottle
from crowd.model.message import Position, decode_message, stored_size_bytes

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.command import AcceptMessages
    from crowd.replica.components import RaftEngineInterface
    from crowd.replica.message_reader import LogMessageReader

READ_BYTES_PER_S: Final = 4 << 20
"""Limit on reading originals, which blocks the reactor: a few milliseconds per second."""

READ_OVERHEAD_BYTES: Final = 4 << 10
"""Cost of reading an entry, on top of its size. It allows a thousand reads per second."""

COMPARED_MAX: Final = 1_024
"""Duplicates compared per log entry: about 20 ms. A resent bulk request can have ten times as many."""

LOG_INTERVAL_S: Final = 60.0
"""Minimum interval between log lines about one route."""

_GZIP_MAGIC: Final = b"\x1f\x8b\x08"


def _comparable_body(stored: bytes) -> bytes:
    """Return a body without gzip's time of compression (RFC 1952, MTIME), which a retry may change."""
    body = decode_message(stored).body
    return body[:4] + body[8:] if body.startswith(_GZIP_MAGIC) else body


class DuplicateBodyComparer:
    """Counts, by route path, the duplicates whose body differs from that of the stored event."""

    _log = Logger()

    def __init__(self, replica: RaftEngineInterface, reader: LogMessageReader) -> None:
        self._replica = replica
        self._reader = reader
        self._log_throttle = KeyedLogThrottle[str](LOG_INTERVAL_S)
        self._budget_bytes = 0
        self._budget_renewed_s = float("-inf")
        self.different = Counter[str]()
        self.uncompared = Counter[str]()
        """Duplicates whose original was compacted, erased or corrupt, or over a limit."""

    def compare_duplicates(self, batch: AcceptMessages) -> None:
        """Compare the duplicates of a batch that the ledger has just accepted."""
        ledger = self._replica.ledger
        duplicates = ledger.sessions.duplicate_messages_of_proposal(batch.session, batch.number)
        messages = batch.stored_messages
        entries: dict[int, Sequence[bytes]] = {}  # a bulk request's originals share an entry
        # The ledger itself compares requests with an Idempotency-Key.
        with_event_id = {
            offset
            for offset, _, _, request in unpack_idempotency_keys(batch.keys)
            if is_event_id(request)
        }
        events = [
            (offset, position)
            for offset, _, position in unpack_duplicate_message_ranges(duplicates)
            if position != MISMATCH and offset in with_event_id
        ]
        for route_id, count in Counter(batch.routes[at] for at, _ in events[COMPARED_MAX:]).items():
            self.uncompared[ledger.route_path(route_id) or ""] += count
        for offset, position in events[:COMPARED_MAX]:
            route = ledger.route_path(batch.routes[offset]) or ""
            try:
                original = self._read_original(Position(position), entries)
                if _comparable_body(original) != _comparable_body(messages[offset]):
                    self._report_difference(route, Position(position))
            except LookupError, MalformedMessageError:
                self.uncompared[route] += 1
            except CorruptEntryError as error:
                self.uncompared[route] += 1
                self._replica.repairs.on_corrupt_entry(error)

    def _read_original(self, position: Position, entries: dict[int, Sequence[bytes]]) -> bytes:
        """Return a stored message. Raises LookupError if it is compacted or the budget is spent."""
        location = self._replica.ledger.locate_message(position)
        if location.index not in entries:
            now_s = self._replica.clock.seconds()
            if now_s >= self._budget_renewed_s + 1:
                self._budget_bytes, self._budget_renewed_s = READ_BYTES_PER_S, now_s
            if self._budget_bytes <= 0:
                raise LookupError("the limit on reading originals is reached")
            messages = entries[location.index] = self._reader.read_messages(location.index)
            self._budget_bytes -= READ_OVERHEAD_BYTES + stored_size_bytes(messages)
        return entries[location.index][location.offset]

    def _report_difference(self, route: str, position: Position) -> None:
        self.different[route] += 1
        if self._log_throttle.allow(route, self._replica.clock.seconds()):
            self._log.warn(
                "route {route} dropped a request with the ID of message {original} but a different "
                "body ({count:,} so far); unless the provider changes its retries, `idempotency` "
                "selects a value that is not unique to an event",
                route=route,
                original=self._replica.ledger.ids.id_for_position(position),
                count=self.different[route],
            )
