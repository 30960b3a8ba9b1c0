"""Ordering keys and per-key message queues.

Of two messages with the same key, the later is not attempted until the earlier is delivered or
dead-lettered. Messages with different keys, or without a key, are unordered.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from hashlib import blake2b
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.config.destinations import destination_of
from crowd.delivery.scheduling.retry_state import dead_letter_number
from crowd.model.content_encoding import coding_of
from crowd.model.message_view import MessageView, MessageWithParseCache
from crowd.model.request_path import decode_path, normalize_path
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError
from crowd.model.work_budget import WorkBudget, WorkLimitError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.delivery.scheduling.retry_state import PendingMessage
    from crowd.model.decode_cache import DecodeCache
    from crowd.model.message import Message, Position, SkippedOrErasedMessages

_CONTAINER_BYTE_WORK: Final = 80
_NESTED_CONTAINER_WORK: Final = 300
"""Work to normalize a key that is a JSON object or array: per byte, and per container in it."""

_CACHED_KEY_BYTES_MAX: Final = 128
"""A longer key would have to count towards the size of the cache."""

KEY_BYTES: Final = 16
"""Size of a key's digest, so that memory use does not depend on the value's length. A collision is
harmless: the two values share a queue.
"""

ALL: Final = b"all"
"""The single key of a totally ordered consumer."""

LETTERS_QUEUED_MAX: Final = 1_000
"""Dead letters queued behind their keys at which no more keys are read. Each payload is read twice:
for its key, and for the attempt.
"""


class OrderingKeyExtractor(msgspec.Struct, frozen=True):
    """A consumer's `order` setting, which says how to derive each message's ordering key.

    `by` is ``none``, ``all`` (one key for all messages), ``path``, or the part of the request that
    has the key, such as ``header``. `argument` is then the name in that part, such as ``x-user``.

    `key_format` is set if a JSON value becomes the key of a record in a queue or table. The ordering
    key is then the record's key, because a compacted topic keeps only the last record of each key:
    ``1`` and ``"1"`` must be ordered if they share a key, and unrelated messages must not share
    ``null``.
    """

    by: str = "none"
    argument: str = ""
    key_format: Literal["text", "json"] | None = None

    @classmethod
    def from_settings(cls, settings: ConsumerSettings) -> OrderingKeyExtractor:
        """Return a consumer's extractor; raise ValueError if its `order` is invalid."""
        order = cls.from_text(settings.order)
        if settings.key_format == "text":
            return cls(order.by, order.argument, "text")
        reads_json = MessageFieldSelector(order.by, order.argument).reads_json
        if reads_json and destination_of(settings.url) is not None:
            return cls(order.by, order.argument, "json")
        return order

    @classmethod
    def from_text(cls, text: str) -> OrderingKeyExtractor:
        """Parse a consumer's `order` setting; raise ValueError if it is invalid."""
        if text in {"none", "all", "path", "json:"}:  # the last is the whole document
            return cls(text.removesuffix(":"))
        try:
            selector = MessageFieldSelector.parse(text)
        except ValueError:
            raise ValueError(f"invalid order {text!r}") from None
        return cls(selector.source, selector.name)

    @property
    def is_ordered(self) -> bool:
        return self.by != "none"

    @property
    def key_depends_on_content(self) -> bool:
        """Whether a message must be read to find its ordering key."""
        return self.by not in {"none", "all"}

    def ordering_key_of(self, message: Message) -> bytes | None:
        """Return the digest of a message's ordering key, or None if the message is unordered.

        There is no key if the value is absent or the body is unreadable. Takes a few microseconds.
        """
        try:
            return self.read_hashed_key(message)
        except UnreadableBodyError:
            return None

    def read_hashed_key(self, message: Message) -> bytes | None:
        """Like `ordering_key_of`, but raises UnreadableBodyError."""
        if self.by == "all":
            return ALL
        value = self.read_key(message)
        if value is not None and self.by == "path" and not self.argument:
            # Spellings of one path share a key. A broker still gets the path as it was received.
            value = normalize_path(decode_path(value)).removesuffix("/").encode() or b"/"
        return None if value is None else blake2b(value, digest_size=KEY_BYTES).digest()

    def unhashed_ordering_key(self, message: Message) -> bytes | None:
        """Return the part of a message that is its ordering key, such as a header's value.

        None if it is absent or unreadable, or if `order` is ``none`` or ``all``. Message brokers
        partition by this value, so its bytes must not change between versions.
        """
        if type(message) is MessageWithParseCache:
            extractor, key = message.view.cache.ordering_key
            if extractor == self:  # it was read when the message was queued
                return key
        try:
            return self.read_key(message)
        except UnreadableBodyError:
            return None

    def read_key(self, message: Message) -> bytes | None:
        """Like `unhashed_ordering_key`, but raises UnreadableBodyError."""
        if not self.key_depends_on_content:
            return None
        view, selector = (
            MessageView.from_message(message),
            MessageFieldSelector(self.by, self.argument),
        )
        if self.by == "path" and not self.argument:
            return view.path
        if self.by == "header":
            values = view.header_values(self.argument.encode())
            return b", ".join(values) if values else None
        view.cache.start_evaluation()
        if not selector.reads_json:
            text = view.select_text(selector)
            return None if text is None else text.encode()
        try:
            raw = view.select_json(selector, single=True)
        except UnreadableBodyError as error:
            if (
                self.by != "json"
                or isinstance(error, WorkLimitError)
                or not coding_of(message.headers)
            ):
                raise
            raw = _select_from_undecoded_body(message, selector, view.cache.budget)
            if raw is None:
                raise
        if raw and raw[0] in b"[{":
            return view.cache.get(f"key {selector}", self._key_from_container, raw, view.cache)
        key = self._key_from_json(raw) if raw else None
        if len(key or b"") <= _CACHED_KEY_BYTES_MAX:
            view.cache.ordering_key = self, key
        return key

    def _key_from_container(self, raw: bytes, cache: DecodeCache) -> bytes | None:
        cache.budget.charge(_CONTAINER_BYTE_WORK * len(raw))
        cache.budget.charge(_NESTED_CONTAINER_WORK * (raw.count(b"[") + raw.count(b"{")))
        cache.add_size(len(raw))
        return self._key_from_json(raw)

    def _key_from_json(self, raw: bytes) -> bytes | None:
        try:
            value = msgspec.json.decode(raw)
            if value is None and self.key_format is not None:
                return None
            if type(value) is str and self.key_format == "text":
                return value.encode()
            return msgspec.json.encode(value, order="deterministic")
        except ValueError, RecursionError:
            raise UnreadableBodyError("the value is out of range, or nested too deeply") from None


def _select_from_undecoded_body(
    message: Message, selector: MessageFieldSelector, budget: WorkBudget
) -> bytes | None:
    """Plain JSON with a wrong Content-Encoding has a key too."""
    view = MessageView(b"", (), message.body)
    view.cache.budget = budget
    try:
        return view.select_json(selector, single=True)
    except WorkLimitError:
        raise
    except UnreadableBodyError:
        return None


class OrderingKeyQueues:
    """One FIFO queue of messages per ordering key. Only a queue's head may be attempted.

    Invariant: a position is either a head of its key's queue or waits in that queue. Only dead
    letters that block a key share its head, because they can be removed in any order.
    """

    def __init__(self) -> None:
        # Positions behind the head. None until needed, because most keys have one message.
        self._queues: dict[bytes, deque[Position] | None] = {}
        self._key_of: dict[Position, bytes] = {}  # heads only
        self._heads: dict[bytes, list[Position]] = {}  # those that are dead letters, ascending
        self.queued_count = 0
        """The number of positions queued behind a head."""

    def __len__(self) -> int:
        return len(self._key_of) + self.queued_count

    def enqueue_and_check_if_first(self, position: Position, key: bytes | None) -> bool:
        """Append a message to its key's queue; return whether it is first, and so may be sent.

        A message without a key is not stored, and may always be sent.
        """
        if key is None:
            return True
        if key not in self._queues:
            self._queues[key] = None
            self._key_of[position] = key
            return True
        queue = self._queues[key]
        if queue is None:
            queue = self._queues[key] = deque()
        queue.append(position)
        self.queued_count += 1
        return False

    def add_head(self, position: Position, key: bytes) -> None:
        """Make the messages of `key` wait for `position`, besides any other head. None may be queued yet."""
        insort(self._heads.setdefault(key, []), position)
        self._queues.setdefault(key, None)
        self._key_of[position] = key

    def shared_heads(self) -> Iterator[Sequence[Position]]:
        """Yield the ascending heads of each key that has several."""
        return (each for each in self._heads.values() if len(each) > 1)

    def first_head_with(self, position: Position) -> Position:
        """Return the earliest head with the same key as the head `position`, which may be itself."""
        key = self._key_of.get(position)
        return position if key is None else self._heads.get(key, [position])[0]

    def ordering_key_of(self, position: Position) -> bytes | None:
        """Return the ordering key of a message that is first in its key's queue, or else None."""
        return self._key_of.get(position)

    def oldest_message_ahead_of(self, position: Position, key: bytes | None) -> Position | None:
        """Return the head of the queue for `key`, if `position` is behind it. Takes up to 10 ms."""
        queue = None if key is None else self._queues.get(key)
        if not queue or position not in queue:
            return None
        return next(head for head, head_key in self._key_of.items() if head_key == key)

    def has_message_queued_behind(self, position: Position) -> bool:
        key = self._key_of.get(position)
        return key is not None and bool(self._queues[key])

    def try_keep_head(self, position: Position) -> bool:
        """Treat a head that became a dead letter like one from `add_head`; False if it is no head."""
        if (key := self._key_of.get(position)) is not None:
            self._heads.setdefault(key, [position])
        return key is not None

    def has_dead_letter_before(self, position: Position, key: bytes) -> bool:
        return self._heads.get(key, [position])[0] < position

    def drop_skipped_messages(self, skipped: SkippedOrErasedMessages) -> None:
        """Remove the waiting messages that an operator skipped."""
        for key, queue in self._queues.items():
            if queue:
                kept = deque(p for p in queue if p not in skipped)
                self.queued_count -= len(queue) - len(kept)
                self._queues[key] = kept

    def remove_head_and_get_next(self, position: Position) -> Position | None:
        """Remove the first message of an ordering key's queue; return the next one, if any."""
        key = self._key_of.pop(position, None)
        if key is None:
            return None
        if heads := self._heads.get(key):
            del heads[bisect_left(heads, position)]
            if heads:
                return None
            del self._heads[key]
        queue = self._queues[key]
        if not queue:
            del self._queues[key]
            return None
        self.queued_count -= 1
        head = queue.popleft()
        self._key_of[head] = key
        return head


class DeadLetterQueuesByOrderingKey:
    """Per-key queues of the dead letters that are redelivered to an ordered consumer.

    They go one at a time per key, in the order of their original positions. Their numbers cannot be
    used, because a dead letter that fails again gets a new one.

        key unknown -> queued behind its key -> head of its key (in the pending queue) -> removed
    """

    def __init__(self) -> None:
        self._unkeyed: list[tuple[Position, PendingMessage]] = []  # a heap, by original position
        self._key_queues = OrderingKeyQueues()
        self._behind: dict[Position, PendingMessage] = {}
        self.is_complete = True
        """Whether all dead letters have been added. Until then the next one is unknown."""

    def add(self, original_position: Position, dead_letter: PendingMessage) -> None:
        """Add a dead letter whose message had `original_position`, unless a key's queue has it."""
        if dead_letter.position not in self._behind:
            heappush(self._unkeyed, (original_position, dead_letter))

    @property
    def next_without_ordering_key(self) -> Position | None:
        """The scheduler's id of the oldest dead letter whose ordering key is unread, or None."""
        if not self._unkeyed or not self.is_complete or len(self._behind) >= LETTERS_QUEUED_MAX:
            return None
        return self._unkeyed[0][1].position

    def enqueue_oldest_unkeyed_letter(self, key: bytes | None) -> PendingMessage | None:
        """Queue the oldest dead letter whose ordering key was unread, now known to be `key`.

        Returns the dead letter if it is first for that key, and so may be sent.
        """
        _, message = heappop(self._unkeyed)
        if self._key_queues.enqueue_and_check_if_first(message.position, key):
            return message
        self._behind[message.position] = message
        return None

    def ordering_key_of(self, position: Position) -> bytes | None:
        return self._key_queues.ordering_key_of(position)

    def remove_head_and_get_next(self, position: Position) -> PendingMessage | None:
        """Remove the oldest dead letter of an ordering key; return its successor, if any."""
        head = self._key_queues.remove_head_and_get_next(position)
        return None if head is None else self._behind.pop(head)

    def drop_all_except(self, dead_letter_numbers: Collection[int]) -> None:
        """Drop the dead letters that are not listed, if their ordering key is still unread.

        The caller drops those in a key's queue when they reach its head.
        """
        self._unkeyed = [
            each
            for each in self._unkeyed
            if dead_letter_number(each[1].position) in dead_letter_numbers
        ]
        heapify(self._unkeyed)

    def queued_retry_states(self) -> Iterator[PendingMessage]:
        yield from (message for _, message in self._unkeyed)
        yield from self._behind.values()
