"""The leader's cache of decoded messages, so that all consumers share one decoding of each body.

Invariant: the decoded bodies of all views, including those of messages in flight, take at most the
limit plus one body. An evicted view drops its decoded forms, and re-enters if it is used again.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from typing import TYPE_CHECKING, Final

from crowd.model.message import decode_message, producer_name
from crowd.model.selector import MessageView, MessageWithParseCache, route_regex

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import Position, RouteId

CACHE_BYTES_MAX: Final = 32 << 20
"""Cache size: about 8,000 small messages, for consumers a few seconds apart at full speed."""

_VIEW_OVERHEAD: Final = 2_000
"""Approximate interpreter overhead in bytes of a decoded message and its headers."""


class MessageViewCache:
    """Cache of decoded messages that all consumers share. FIFO, because they read the log in order."""

    def __init__(self, ledger: LedgerQueries, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._ledger = ledger
        self._bytes_max = bytes_max
        self._messages: dict[Position, MessageWithParseCache] = {}
        self._sizes: OrderedDict[MessageView, tuple[Position, int]] = OrderedDict()
        self._route_paths: dict[RouteId, str] = {}  # ids are never reused
        self.size_bytes = 0

    def decode(self, position: Position, stored: bytes) -> MessageWithParseCache:
        """Return a message with its cached, lazily parsed body. Raises MalformedMessageError."""
        viewed = self._messages.get(position)
        if viewed is None:
            m = decode_message(stored)
            route = partial(self._route_of, position)
            view = MessageView(m.target, m.headers, m.body, route, producer_name(m))
            view.on_decoded = partial(self._charge, position)
            viewed = self._messages[position] = MessageWithParseCache(
                m.method, m.target, m.headers, m.body, m.received_us, m.client, m.scheme, view
            )
            self._charge(position, view, 0)
        return viewed

    def decoded_bytes(self, position: Position) -> int:
        viewed = self._messages.get(position)
        return 0 if viewed is None else viewed.view.decoded_bytes

    def _charge(self, position: Position, view: MessageView, size_bytes: int) -> None:
        _, before = self._sizes.pop(view, (position, 0))
        size_bytes += 0 if before else view.raw_request_size_bytes + _VIEW_OVERHEAD
        self._sizes[view] = position, before + size_bytes
        self.size_bytes += size_bytes
        while self.size_bytes > self._bytes_max and len(self._sizes) > 1:
            oldest, (position, freed) = self._sizes.popitem(last=False)
            oldest.clear_decoded_body_cache()
            self._messages.pop(position, None)
            self.size_bytes -= freed

    def _route_of(self, position: Position, path: str) -> str:
        try:
            route = self._ledger.message_run_containing(position).route
        except LookupError:
            # A dead letter has outlived the log. As in the router, fixed text takes precedence.
            found = [each for each in self._ledger.routes if route_regex(each).fullmatch(path)]
            return min(found, key=_route_specificity_sort_key, default="")
        if route not in self._route_paths:
            self._route_paths[route] = self._ledger.route_path(route) or ""
        return self._route_paths[route]

    def clear(self) -> None:
        self._messages.clear()
        self._sizes.clear()
        self.size_bytes = 0


def _route_specificity_sort_key(route: str) -> list[tuple[bool, bool, bool]]:
    return [("<" in part, "<path:" in part, ":" not in part) for part in route.split("/")]
