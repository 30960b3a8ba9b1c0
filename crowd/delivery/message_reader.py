"""Reads the messages to deliver from the log, through an LRU cache of decoded entries.

An entry holds up to thousands of messages and is decoded as a whole. The cache lets all of its
messages, and all consumers reading it, share one decoding.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from crowd.config.options import BODY_CONVERSION
from crowd.delivery.scheduling.retry_state import dead_letter_number
from crowd.model.errors import CorruptEntryError, MalformedMessageError
from crowd.model.message import decode_message

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.delivery.interfaces import Leadership
    from crowd.delivery.scheduling.order import OrderingRule
    from crowd.delivery.view_cache import MessageViewCache
    from crowd.ledger.position_index import MessageRun
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.command import Index
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.message import Message, Position

CACHE_BYTES_MAX: Final = 8 << 20
"""Eight 1 MiB log entries: enough for a few consumers at different positions, plus retries."""

READ_BYTES_MAX: Final = 256 << 10
"""Message bytes that one pipeline decodes at a time: about a millisecond."""

REPAIR_WAIT_S: Final = 0.1
"""Delay before a corrupt message is read again. Fetching a peer's copy takes less."""

_MESSAGE_OVERHEAD: Final = 64
"""Approximate interpreter overhead in bytes per message, so that small messages count too."""

_SELECTOR: Final = re.compile(r'(?:^|")(?:json|form|query|path):')


def reads_message_values(definition: ConsumerDefinition) -> bool:
    """Return whether a consumer's settings may read values from a message's body, query or path."""
    values = dict(definition.options)
    texts = (definition.order, *values.values())
    return BODY_CONVERSION.name in values or any(map(_SELECTOR.search, texts))


class LogEntryMessageCache:
    """LRU cache of the messages in recently read Raft log entries, limited in bytes."""

    def __init__(
        self, read: Callable[[int], tuple[bytes, ...]], bytes_max: int = CACHE_BYTES_MAX
    ) -> None:
        self._read = read
        self._bytes_max = bytes_max
        self._cache: OrderedDict[int, tuple[tuple[bytes, ...], int]] = OrderedDict()
        self._bytes = 0

    def read_message(self, index: Index, offset: int) -> bytes:
        cached = self._cache.get(index)
        if cached is not None:
            self._cache.move_to_end(index)
            return cached[0][offset]
        messages = self._read(index)
        size = sum(map(len, messages)) + _MESSAGE_OVERHEAD * len(messages)
        self._cache[index] = (messages, size)
        self._bytes += size
        while self._bytes > self._bytes_max and len(self._cache) > 1:
            _, (_, freed) = self._cache.popitem(last=False)
            self._bytes -= freed
        return messages[offset]

    def clear(self) -> None:
        self._cache.clear()
        self._bytes = 0


class MessageReader:
    """Reads one consumer's messages by position, and extracts their ordering keys."""

    def __init__(
        self,
        ledger: LedgerQueries,
        leadership: Leadership,
        cache: LogEntryMessageCache,
        order: OrderingRule,
    ) -> None:
        self._ledger = ledger
        self._leadership = leadership
        self._cache = cache
        self._order = order
        self._run: MessageRun | None = None  # log location of the last message read
        self.views: MessageViewCache | None = None
        """The shared cache of decoded messages; None unless the consumer `reads_message_values`."""

    def decode(self, position: Position, stored: bytes) -> Message:
        """Decode the message or dead letter from `position`. Raises MalformedMessageError."""
        return decode_message(stored) if self.views is None else self.views.decode(position, stored)

    def decoding_cost_bytes(self, position: Position, stored: bytes) -> int:
        """Estimate the CPU cost of a decoded message, from its stored and decompressed sizes."""
        return len(stored) + (0 if self.views is None else self.views.decoded_bytes(position) // 4)

    def read_encoded_message(self, position: Position) -> bytes | None:
        """Return an encoded message. If its log entry is corrupt, request a repair and return None."""
        run = self._run
        is_stale = run is None or run.index <= self._ledger.released_index  # it may be relocated
        if run is None or is_stale or not run.first <= position <= run.last:
            run = self._run = self._ledger.message_run_containing(position)
        try:
            return self._cache.read_message(run.index, run.offset + position - run.first)
        except CorruptEntryError as error:
            self._leadership.on_corrupt_entry(error)
            return None

    def read_payload(self, position: Position) -> bytes | None:
        """Return an encoded message or dead letter (negative position), or None if unavailable."""
        if position > 0:
            return self.read_encoded_message(position)
        return self._leadership.letters.get_or_load_payload(dead_letter_number(position))

    def read_message(self, position: Position) -> Message | None:
        """Return a decoded message, or None if it is corrupt or malformed."""
        stored = self.read_encoded_message(position)
        try:
            return None if stored is None else self.decode(position, stored)
        except MalformedMessageError:
            return None

    def ordering_key(self, position: Position, stored: bytes) -> bytes | None:
        try:
            return self._order.key_of(self.decode(position, stored))
        except MalformedMessageError:
            return None  # its attempt will fail as undeliverable
