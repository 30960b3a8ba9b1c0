"""Limits this node's concurrent `crowd find` searches, and fetches single messages by position."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from crowd.admin.ops.search import MessageSearch
from crowd.admin.ops.search_records import (
    RecordReceiver,
    delivery_states_to_json,
    message_states_by_consumer,
)
from crowd.model.errors import CorruptEntryError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.admin.ops.dead_letters import DeadLetterAdmin
    from crowd.admin.ops.search_filter import SearchCriteria
    from crowd.model.clock import Clock
    from crowd.model.message import MessageIdCodec, Position
    from crowd.replica.engine import RaftEngine
    from crowd.sockets.child_process import HelperProcessConnection

SEARCHES_MAX: Final = 2
"""Maximum concurrent searches per node. Each needs a 40 MB process; two people may be on call."""


class FetchedMessage(NamedTuple):
    summary: dict[str, Any]  # its ID and delivery states
    encoded: bytes


@dataclass(eq=False)
class SearchManager:
    """Starts and tracks this node's searches of stored messages. Reactor thread only.

    `spawn` starts the child process and returns a function that kills it.
    """

    clock: Clock
    engine: RaftEngine
    letters: DeadLetterAdmin
    spawn: Callable[[HelperProcessConnection], Callable[[], None]]

    def __post_init__(self) -> None:
        self._running: set[MessageSearch] = set()

    @property
    def message_ids(self) -> MessageIdCodec:
        """The converter between the cluster's message ids and positions."""
        return self.engine.ledger.ids

    def try_start_search(
        self, criteria: SearchCriteria, limit: int, timeout_s: float, on_record: RecordReceiver
    ) -> MessageSearch | None:
        """Start a search for up to `limit` messages; None if `SEARCHES_MAX` are running.

        The search ends after `timeout_s` at the latest. `on_record` is never called from within
        this call. Raises UnknownConsumerError.
        """
        if len(self._running) >= SEARCHES_MAX:
            return None
        search = MessageSearch(
            self.clock, self.engine, self.letters, self.spawn, criteria, limit, on_record
        )
        self._running.add(search)
        search.start(timeout_s).addBoth(lambda _: self._running.discard(search))
        return search

    def close(self) -> None:
        for search in list(self._running):
            search.end_search_early("broken", "the node is shutting down")

    def fetch_message(self, position: Position) -> Deferred[FetchedMessage | None]:
        """Fire with a message's id and delivery states, and its bytes; None if not on this node."""
        return Deferred.fromCoroutine(self._fetch_message(position))

    async def _fetch_message(self, position: Position) -> FetchedMessage | None:
        ledger = self.engine.ledger
        states = message_states_by_consumer(ledger, position)
        stored: bytes | None = None
        try:
            run = ledger.log_span_containing(position)
            stored = self.engine.reader.read_message(run.index, run.offset + position - run.first)
        except LookupError, CorruptEntryError:
            number = next((each for _, _, each in states if each), None)
            if number is not None:
                stored = await self.letters.fetch_payload(number)
        if stored is None:
            return None
        summary = {
            "id": ledger.ids.id_for_position(position),
            "consumers": delivery_states_to_json(states),
        }
        return FetchedMessage(summary, stored)
