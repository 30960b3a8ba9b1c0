"""Message search over this node's log and dead-letter queue, for `crowd find`.

A child process (`crowd.admin.ops.search_process`) scans the log files one range at a time, so the
reactor stays free. There is no search index, and any node can search, leader or not.

Results are in position order. A dead letter whose message is still in the log is found there. Dead
letters whose log entries were compacted are merged into the results by position.

The log is only read forwards. For the newest results first, the search steps back through windows of
positions that double in size, and emits each window's results in reverse.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from crowd.admin.ops.consumers import consumer_ids_by_name
from crowd.admin.ops.search_filter import matches_state_filter
from crowd.admin.ops.search_process import SearchRequest, SearchResult
from crowd.admin.ops.search_records import (
    FoundMessage,
    RecordReceiver,
    SearchEnd,
    SearchProgress,
    message_states_by_consumer,
)
from crowd.config.settings import default_charsets_of
from crowd.model.command import Index
from crowd.model.errors import CorruptEntryError, StorageFailedError
from crowd.model.message import Position, RouteId
from crowd.model.struct import INTEGER_MAX
from crowd.sockets.child_process import HelperProcessConnection
from crowd.sockets.frames import encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.admin.ops.dead_letters import DeadLetterAdmin
    from crowd.admin.ops.search_filter import MessageSummary, SearchCriteria
    from crowd.admin.ops.search_process import MatchingMessage
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock
    from crowd.replica.engine import RaftEngine

EXTENT_BYTES: Final = 4 << 20
"""Bytes read per request: about 10 ms of work, so a cancelled search stops promptly."""

PENDING_BATCH_MAX: Final = 4_096
"""Pending positions fetched from the ledger per step of a search for pending messages (1 ms)."""

RANGE_GAP_MAX: Final = 16
"""Pending messages at most this many positions apart are read as one range."""

TIME_SLICE_S: Final = 0.005
"""How long a search may occupy the reactor before it yields. One step may overrun this."""

PROGRESS_EVERY_S: Final = 1.0

DURABLE_POLL_S: Final = 0.01
"""Polling interval while an applied entry is not yet on disk; about the duration of an fsync."""

_LETTER_STATES: Final = frozenset({"dead", "parked", "replay", "unconfirmed"})


type _IsPastTimeRange = bool


class _SearchStoppedEarlyError(Exception):
    """Raised inside a search's coroutine to stop it once the search has ended."""


class MessageSearch:
    """One running search of stored messages, which passes up to `limit` matches to `on_record`.

    `spawn` starts the child process and returns a function that kills it. The constructor raises
    UnknownConsumerError.
    """

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        engine: RaftEngine,
        letters: DeadLetterAdmin,
        spawn: Callable[[HelperProcessConnection], Callable[[], None]],
        criteria: SearchCriteria,
        limit: int,
        on_record: RecordReceiver,
    ) -> None:
        self._clock, self._engine, self._letters = clock, engine, letters
        self._ledger = ledger = engine.ledger
        charsets = default_charsets_of(each.settings for each in ledger.consumers.values())
        self._criteria = msgspec.structs.replace(criteria, default_charsets=charsets)
        self._spawn = spawn
        self._hits_left, self._on_record = limit, on_record
        self._consumers = list(ledger.consumers)
        self._removed_consumers = list(ledger.removed_consumers)
        if criteria.consumer is not None:
            ids = consumer_ids_by_name(ledger, criteria.consumer)
            self._consumers = sorted(ids & ledger.consumers.keys())
            self._removed_consumers = sorted(ids & ledger.removed_consumers.keys())
        # A consumer's pending messages include the dead letters of others that are replayed to it.
        self._recipients = (
            self._consumers if criteria.consumer and criteria.state == "waiting" else []
        )
        has_consumers = bool(self._consumers or criteria.consumer is None)
        self._scans_log = has_consumers and criteria.state not in _LETTER_STATES
        self._window_hits: deque[FoundMessage] = deque(maxlen=limit)  # only for `newest_first`
        self._letter_numbers: list[int] = []
        self._letter_cursor = 0  # index into `_letter_numbers`
        # The last position searched outside the log, and the last one searched anywhere.
        self._outside_log_through = self._through = criteria.after
        self._last_position: int = max(0, min(ledger.last_position, criteria.before - 1))
        self._log_start = self._log_from_us = self._through_us = self._unreadable_count = 0
        self._undecodable_count = 0
        self._process: Any = None
        self._kill_process: Callable[[], None] = lambda: None
        self._ending: tuple[SearchEnd, str] | None = None  # reason and error, if it ended early
        self._waiter: Deferred[Any] | None = None
        self._paused = self._is_yielding = self._has_client = False
        self._slice_started_s = self._reported_s = 0.0

    def start(self, timeout_s: float) -> Deferred[None]:
        """Start the search; return a Deferred that fires when it ends."""
        self._has_client = True
        timeout = self._clock.callLater(timeout_s, self.end_search_early, "time")
        running = Deferred.fromCoroutine(self._run())

        def on_finished(result: Any) -> None:
            if timeout.active():
                timeout.cancel()
            self._kill_process()
            if isinstance(result, Failure) and not isinstance(
                result.value, _SearchStoppedEarlyError
            ):
                self._log.failure("search failed", failure=result)
                self._ending = "broken", "internal error; see the node's log"
            if self._has_client:
                self._has_client = False
                self._emit_progress(*(self._ending or ("all", "")))

        return running.addBoth(on_finished)

    def end_search_early(self, reason: SearchEnd, error_text: str = "") -> None:
        if self._ending is None:
            self._ending = reason, error_text
            self._resume_search_coroutine(None)

    def cancel(self) -> None:
        """End the search without any further output."""
        self._has_client = False
        self.end_search_early("stopped")

    def pause(self) -> None:
        self._paused = True

    def resume(self) -> None:
        self._paused = False
        if self._is_yielding:
            self._resume_search_coroutine(None)

    async def _start_and_await_result(self, start_operation: Callable[[], object]) -> Any:
        """Start an operation, and return the result that it passes to `_resume_search_coroutine`.

        Raises _SearchStoppedEarlyError if the search has ended.
        """
        waiter: Deferred[Any] = Deferred()
        self._waiter = waiter
        start_operation()
        value = await waiter
        if self._ending is not None:
            raise _SearchStoppedEarlyError
        self._slice_started_s = self._clock.seconds()
        return value

    async def _sleep(self, delay_s: float) -> None:
        await self._start_and_await_result(
            lambda: self._clock.callLater(delay_s, self._resume_search_coroutine, None)
        )

    def _resume_search_coroutine(self, operation_result: Any) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.callback(operation_result)

    async def _yield_to_reactor_if_due(self) -> None:
        """Wait while paused, report progress when due, and yield to the reactor after a time slice."""
        while self._paused:
            self._is_yielding = True
            await self._start_and_await_result(lambda: None)
            self._is_yielding = False
        now_s = self._clock.seconds()
        if now_s - self._reported_s >= PROGRESS_EVERY_S:
            self._emit_progress(None)
        if now_s - self._slice_started_s > TIME_SLICE_S:
            await self._sleep(0)

    def _on_search_process_exited(self) -> None:
        self.end_search_early("broken", "the search process exited unexpectedly")

    async def _run(self) -> None:
        await self._sleep(0)
        self._process = HelperProcessConnection(
            self._resume_search_coroutine, self._on_search_process_exited, SearchResult
        )
        try:
            self._kill_process = self._spawn(self._process)
        except OSError as error:
            problem = f"cannot start the search process: {error}"
            raise self._end_search_with_error(problem) from error
        self._log_start = first = self._first_readable_position()
        self._load_dead_letter_numbers()
        if first <= self._ledger.last_position:
            index = self._ledger.locate_message(Position(first)).index
            await self._wait_until_durable(index)
            if index >= self._engine.journal.first_index:
                self._log_from_us = (await self._search_log_entries(index, 0, index)).from_us
        if self._criteria.newest_first:
            await self._search_newest_first()
        else:
            await self._search_oldest_first()

    async def _search_newest_first(self) -> None:
        size, lowest = self._hits_left, self._criteria.after
        end, until_us = self._last_position, self._criteria.until_us
        if until_us < INTEGER_MAX:  # the first window extends from `end` to the end of the period
            end = min(end, self._ledger.position_before_time(until_us))
        while self._last_position > lowest:
            self._through = self._outside_log_through = after = max(lowest, end - size)
            self._letter_cursor = 0
            await self._search_oldest_first()
            while self._window_hits:
                self._emit_search_result(self._window_hits.pop())
            self._last_position = end = after
            size *= 2

    async def _search_oldest_first(self) -> None:
        if self._scans_log:
            earliest = self._ledger.position_before_time(self._criteria.since_us)
            after = max(self._through, earliest, self._log_start - 1)
            while span := await self._next_position_range_to_scan(after):
                if await self._search_position_range(*span):
                    break
                after = span[1]
        await self._search_dead_and_compacted(self._last_position + 1)
        self._through = self._last_position

    def _first_readable_position(self) -> int:
        """Return the position of the oldest message that is still in this node's log files.

        The position index is trimmed in chunks, so it may still list compacted messages.
        """
        ledger, first_index = self._ledger, Index(self._engine.journal.first_index)
        first = Position(ledger.position_index.first)
        if first <= ledger.last_position and ledger.locate_message(first).index < first_index:
            return ledger.position_index.first_position_at_or_after(first_index, 0)
        return first

    def _skip_compacted_messages(self) -> None:
        """Move the scan past the messages that log compaction deleted during the search.

        Their dead letters, if any, are searched instead.
        """
        first = self._first_readable_position()
        if first > self._log_start:
            self._log_start = first
            self._outside_log_through = max(self._outside_log_through, self._through)
            self._load_dead_letter_numbers()

    def _load_dead_letter_numbers(self) -> None:
        self._letter_cursor = 0
        if self._criteria.state not in {"delivered", "rejected"}:
            letters = self._ledger.dead_letters
            owners = {x.consumer for each in self._recipients for x in letters.oldest_entries(each)}
            self._letter_numbers = letters.numbers_sorted_by_position(
                {*self._consumers, *self._removed_consumers, *owners}
            )

    async def _wait_until_durable(self, index: int) -> None:
        """Wait until an entry is in the log's files, which is all that the search process reads."""
        while index > self._engine.journal.durable_index:
            await self._sleep(DURABLE_POLL_S)

    async def _next_position_range_to_scan(self, after: int) -> tuple[int, int] | None:
        """Return the first and last message positions to scan after `after`; None when done."""
        if self._criteria.state != "waiting":
            return (after + 1, self._last_position) if after < self._last_position else None
        known, waiting = self._last_position, set[int]()
        limit = max(RANGE_GAP_MAX, PENDING_BATCH_MAX // (len(self._consumers) or 1))
        for consumer in self._consumers:
            await self._yield_to_reactor_if_due()
            if consumer in self._ledger.consumers:
                found = self._ledger.pending_positions(consumer, Position(after), limit)
                waiting.update(found)
                known = min([known, *found[-1:]])  # its later pending positions are not fetched yet
        positions = sorted(each for each in waiting if each <= known)
        if not positions:
            return None
        last = positions[0]
        for position in positions:
            if position > last + RANGE_GAP_MAX:
                break
            last = position
        return positions[0], last

    async def _search_position_range(
        self, first_position: int, last_position: int
    ) -> _IsPastTimeRange:
        """Search a range of messages; return True if later ones are past the time range."""
        ledger, journal = self._ledger, self._engine.journal
        self._skip_compacted_messages()
        first_position = max(first_position, self._log_start)
        if first_position > last_position:
            return False
        begin, end = (
            ledger.locate_message(Position(first_position)),
            ledger.locate_message(Position(last_position)),
        )
        index, start_offset = begin.index, begin.offset
        while index <= end.index:
            await self._wait_until_durable(index)
            await self._yield_to_reactor_if_due()
            if index < journal.first_index:
                self._skip_compacted_messages()
                index, start_offset = Index(journal.first_index), 0
                continue
            result = await self._search_log_entries(index, start_offset, end.index)
            if result.unreadable_count:
                if index < journal.first_index:
                    continue  # compacted during the read
                self._unreadable_count += result.unreadable_count
            self._undecodable_count += result.undecodable_count
            for hit in result.hits:
                position = ledger.position_index.first_position_at_or_after(
                    Index(hit.index), hit.offset
                )
                if position < first_position or position > last_position:
                    continue
                location = ledger.locate_message(position)
                if (location.index, location.offset) == (hit.index, hit.offset):
                    await self._search_dead_and_compacted(position)
                    await self._yield_to_reactor_if_due()
                    self._emit_matching_message(position, hit.accepted_us, hit.route, hit.summary)
            index, start_offset = Index(result.index), result.start_offset
            through = min(
                last_position,
                ledger.position_index.first_position_at_or_after(index, start_offset) - 1,
            )
            await self._search_dead_and_compacted(through + 1)
            self._through, self._through_us = through, result.through_us or self._through_us
            if result.is_past_time_range:
                return True
        return False

    async def _search_log_entries(
        self, first_index: int, messages_to_skip: int, last_index: int
    ) -> SearchResult:
        try:
            extent = self._engine.journal.locate_entries(first_index, last_index, EXTENT_BYTES)
        except (CorruptEntryError, StorageFailedError) as error:
            raise self._end_search_with_error(str(error)) from error
        return await self._send_to_search_process(
            SearchRequest(self._criteria, extent, messages_to_skip)
        )

    async def _send_to_search_process(self, request: SearchRequest) -> SearchResult:
        frame = encode_frame(msgspec.msgpack.encode(request))
        result: SearchResult = await self._start_and_await_result(
            lambda: self._process.transport.write(frame)
        )
        if result.internal_error:
            raise self._end_search_with_error(result.internal_error)
        return result

    def _end_search_with_error(self, problem: str) -> _SearchStoppedEarlyError:
        self._log.error("search failed: {why}", why=problem)
        self.end_search_early("broken", problem)
        return _SearchStoppedEarlyError()

    async def _search_dead_and_compacted(self, before_position: int) -> None:
        """Search the dead letters and compacted pending messages below `before_position`."""
        letters = self._ledger.dead_letters
        while self._letter_cursor < len(self._letter_numbers):
            number = self._letter_numbers[self._letter_cursor]
            letter = letters.get(number)
            if letter is not None and letter.position >= before_position:
                break
            self._letter_cursor += 1
            if letter is not None:
                await self._search_compacted_backlog(letter.position)
            await self._yield_to_reactor_if_due()
            if (
                letter is None
                or letter.position <= self._outside_log_through
                or not self._should_search_dead_letter(letter)
            ):
                continue
            # Several dead letters may share one message.
            self._outside_log_through = letter.position
            stored = await self._start_and_await_result(
                partial(self._fetch_dead_letter_payload, number)
            )
            if stored is None:
                self._unreadable_count += 1
                continue
            for hit in await self._search_one_message(stored):
                if self._criteria.since_us <= hit.accepted_us < self._criteria.until_us:
                    self._emit_matching_message(letter.position, hit.accepted_us, None, hit.summary)
            self._through = max(self._through, letter.position)
        await self._search_compacted_backlog(before_position)

    async def _search_compacted_backlog(self, before_position: int) -> None:
        """Search the undelivered messages below `before_position` whose entries were compacted.

        They are read from the copies that were appended to the log before compaction.
        """
        relocations, criteria = self._ledger.relocations, self._criteria
        last = min(before_position, self._log_start) - 1
        while self._scans_log:
            await self._yield_to_reactor_if_due()
            position = next(
                relocations.positions_on_routes(self._outside_log_through + 1, last), None
            )
            if position is None:
                return
            self._outside_log_through, copy = position, relocations.get(position)
            if copy is not None and criteria.since_us <= copy.accepted_us < criteria.until_us:
                try:
                    stored = self._engine.reader.read_message(copy.entry, copy.offset)
                except LookupError, CorruptEntryError:
                    self._unreadable_count += 1
                    continue
                for hit in await self._search_one_message(stored):
                    self._emit_matching_message(position, copy.accepted_us, copy.route, hit.summary)
            self._through = max(self._through, position)

    def _fetch_dead_letter_payload(self, number: int) -> None:
        self._letters.fetch_payload(number).addCallback(self._resume_search_coroutine)

    async def _search_one_message(self, stored: bytes) -> list[MatchingMessage]:
        result = await self._send_to_search_process(SearchRequest(self._criteria, message=stored))
        self._unreadable_count += result.unreadable_count
        self._undecodable_count += result.undecodable_count
        return result.hits

    def _should_search_dead_letter(self, letter: DeadLetterEntry) -> bool:
        state = self._criteria.state
        if not matches_state_filter(letter.state, state):
            return False
        if not self._scans_log or letter.position < self._log_start:
            return True
        current = self._ledger.consumers.keys() & set(self._consumers)
        return state == "waiting" and all(
            self._ledger.is_settled(consumer, letter.position) for consumer in current
        )

    def _emit_matching_message(
        self, position: Position, accepted_us: int, route: int | None, summary: MessageSummary
    ) -> None:
        criteria = self._criteria
        if criteria.route and not self._passes_route_filter(position, route, summary.target):
            return
        states = message_states_by_consumer(self._ledger, position)
        if criteria.state is not None or criteria.consumer is not None:
            is_delivered = criteria.state == "delivered"
            matching_states = {"delivered", "settled"} if is_delivered else {criteria.state}
            letters = self._ledger.dead_letters
            if not any(
                criteria.state is None
                or state in matching_states
                or (number and letters[number].state in matching_states)
                for name, state, number in states
                if criteria.consumer in {None, name}
                or (number and letters[number].target in self._recipients)
            ):
                return
        path = None if route is None else self._ledger.route_path(RouteId(route))
        message_id = self._ledger.ids.id_for_position(position)
        result = FoundMessage(message_id, position, accepted_us, path, summary, states)
        if criteria.newest_first:
            self._window_hits.append(result)
        else:
            self._emit_search_result(result)

    def _passes_route_filter(
        self, position: Position, route_id: int | None, path_and_query: str
    ) -> bool:
        if route_id is None:
            try:
                route_id = self._ledger.locate_message(position).route
            except LookupError:  # only its dead letter is left, which does not record the route
                return path_and_query.startswith(self._criteria.route.partition("<")[0])
        return self._ledger.route_path(RouteId(route_id)) == self._criteria.route

    def _emit_search_result(self, result: FoundMessage) -> None:
        self._on_record(result)
        self._hits_left -= 1
        if not self._hits_left:
            self._through = result.position
            self.end_search_early("limit")
            raise _SearchStoppedEarlyError

    def _emit_progress(self, end_reason: SearchEnd | None, problem: str = "") -> None:
        """Report the progress. `end_reason` is None while the search is running."""
        self._reported_s = self._clock.seconds()
        ledger = self._ledger
        start = max(self._criteria.after, self._log_start - 1)
        share = (self._through - start) / ((self._last_position - start) or 1)
        known = self._through and ledger.tag is not None
        if self._criteria.newest_first:  # `_through` is only the progress within one window
            share, known = 1 - self._last_position / (ledger.last_position or 1), False
        progress = SearchProgress(
            log_from_us=self._log_from_us or None,
            through_us=self._through_us or None,
            share=1.0 if end_reason == "all" else round(min(max(share, 0.0), 1.0), 3),
            after=ledger.ids.id_for_position(Position(self._through)) if known else None,
            unread=self._unreadable_count + self._undecodable_count,
            undecodable=self._undecodable_count,
            end=end_reason,
            problem=problem or None,
        )
        self._on_record(progress)
