"""Applies one consumer's message filter (``filter``, ``exclude``) before its messages are queued.

The scanner has its own cursor, so it also advances while the consumer is paused or its circuit
breaker is open. Messages that do not pass are settled by a `MarkMessagesFilteredOut`
entry. No other state is replicated: a new leader, or a changed filter, starts again at the oldest
pending message.

Invariant: the queue gets a message only after the scanner has passed it, so a filtered message
never takes an attempt, a share of the rate limit or an ordering key.

Invariant: a message is dropped only if both the current filter and the one in force at its
acceptance exclude it. If only the current one does, or a filter cannot be evaluated, the scanner
passes the message, and `raise_if_blocked` turns it into a dead letter when it is due.
Until then it stays pending, so correcting a filter in time leaves the backlog as it was.
For a chain's outdated copy, the filter at its acceptance suffices, because a later one may be written for a later form.
During a rollout, a replaced filter may have to exclude it too (`crowd.ledger.filter_rollouts`).
A message that only that filter's ``exclude``, or a condition that was removed, excludes becomes a dead letter as well.
Neither applies to a message whose own file had the current filter (`crowd.config.selection_marks`).
On a route that an edit took, a message must also pass the former filter (`crowd.ledger.former_filters`).
That alone drops only the messages of a file that had it.
A message becomes a dead letter if that edit changed the destination (`crowd.ledger.diverted_routes`).
"""

from __future__ import annotations

import math
from collections import deque
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from crowd.config.selection_marks import is_stored_for
from crowd.config.stored_values import layout_value
from crowd.delivery.message_reader import (
    LONG_WORK_S,
    READ_BYTES_MAX,
    REPAIR_WAIT_S,
    WORK_PER_READ_BYTE,
    route_of_message,
    work_s_of,
)
from crowd.delivery.old_messages import OldMessageGuard
from crowd.delivery.progress_reporter import SETTLE_AT, SETTLE_EVERY_S, SETTLE_PROPOSED_MAX
from crowd.delivery.restricted_letters import (
    RESTRICTED,
    TAKEN_ROUTE,
    UndeliverableError,
    is_restricted,
)
from crowd.delivery.scheduling.uncommitted_results import positions_to_ranges
from crowd.ledger.definition_marks import may_have_old_form
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.former_filters import FORGOTTEN
from crowd.ledger.route_layouts import differing_values
from crowd.model.command import FORMER_FILTERS_SINCE, MarkMessagesFilteredOut
from crowd.model.message_filter import MessageFilter
from crowd.model.message_view import MessageView
from crowd.model.selector import UnreadableBodyError

if TYPE_CHECKING:
    from crowd.delivery.interfaces import RaftLeaderOperations
    from crowd.delivery.message_reader import MessageReader
    from crowd.delivery.waiting_hooks import PipelineWaits
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.message import ConsumerId, Message, Position

SCAN_MESSAGES_MAX: Final = 128
"""Messages examined per poll: one or two milliseconds, while other work waits."""

SETTLED_RANGES_MAX: Final = 500_000
"""Gaps in a backlog (8 MB per checkpoint) at which the filter stops scanning ahead of delivery."""

_FORMER_FILTER: Final = f"{TAKEN_ROUTE}, and the last filter for that route"
_DIVERTED: Final = (
    f"{TAKEN_ROUTE}, and its destination, credentials or forwarded values have changed"
)
_KEPT_EXCLUSION: Final = f"{RESTRICTED}: it was kept because of an edit, but the filter excludes it"
_OLD_EXCLUSION: Final = (
    f"{RESTRICTED}: the filter's previous `exclude` matches it, or it fails a removed condition, and the new one may be written for "
    "other routes, producers or requirements"
)


class FilterScanner:
    """Scans the pending messages above `after`."""

    def __init__(
        self, consumer: ConsumerId, message_filter: MessageFilter | None, ledger: LedgerQueries,
        leadership: RaftLeaderOperations, reader: MessageReader, waiting: PipelineWaits, after: Position,
    ) -> None:  # fmt: skip
        self._consumer = consumer
        self._filter = message_filter or MessageFilter()
        selectors = {each.selector for table in self._filter.only for each in table}
        self._path_selectors = [each for each in selectors if each.source == "path"]
        self._values = {layout_value(each) for each in selectors if not each.reads_producer}
        self._ledger = ledger
        self._leadership = leadership
        self._reader = reader
        self._waiting = waiting
        self._old_messages = OldMessageGuard(consumer, ledger)
        self._cursor = max(after, ledger.delivery_watermark(consumer))  # the last position examined
        self._queued_through = self._cursor  # the queue needs no position up to here
        self._recheck_through = 0  # the last position that was queued without passing the filter
        self._earlier_filters: dict[FilterText, MessageFilter] = {}
        self._has_condition_beyond = cache(FilterText.has_condition_beyond)
        self._has_more = True
        self._scan_bytes = 0  # the work of the current scan, towards `READ_BYTES_MAX`
        self._scan_from_s = -math.inf
        self.rest_s = 0.0
        """The duration of the last poll's scan, if it was long. The next poll pauses for as long,
        which leaves time for the attempts.
        """
        self._unproposed: list[Position] = []
        self._propose_at_s = 0.0
        self._proposed: deque[list[Position]] = deque()
        self._uncommitted: set[Position] = set()  # both of the above

    def drop_filtered_out_messages(self, now_s: float) -> list[Position]:
        """Apply the consumer's filter to more of its backlog; return the messages that fail it.

        This call or a later one proposes to settle them, in batches.
        """
        while self._proposed and self._are_settled(self._proposed[0]):
            self._uncommitted.difference_update(self._proposed.popleft())
        if self.rest_s:
            self._scan_from_s, self.rest_s = now_s + self.rest_s, 0.0
        self._has_more = self._cursor < self._ledger.last_position
        excluded = self._scan_next(now_s) if now_s >= self._scan_from_s and self._can_scan else []
        is_due = now_s >= self._propose_at_s or len(self._unproposed) >= SETTLE_AT
        if is_due and self._can_propose:
            command = MarkMessagesFilteredOut(self._consumer, positions_to_ranges(self._unproposed))
            if self._leadership.try_propose(command):
                self._proposed.append(self._unproposed)
                self._unproposed = []
            else:
                self._propose_at_s = self._scan_from_s = now_s + SETTLE_EVERY_S
        return excluded

    def postpone_scan(self, until_s: float) -> None:
        self._scan_from_s = max(self._scan_from_s, until_s)

    def has_excluded(self, position: Position) -> bool:
        """Return whether a message is filtered out, even if that is not committed yet."""
        filtered = self._ledger.consumers[self._consumer].filtered
        return position in self._uncommitted or position in filtered

    def next_run_s(self) -> float | None:
        """Return when there is filtering work to do again; None until a log entry is applied."""
        dues = [self._scan_from_s] if self._can_scan else []
        return min([*dues, self._propose_at_s] if self._can_propose else dues, default=None)

    @property
    def _can_propose(self) -> bool:
        return bool(self._unproposed) and len(self._proposed) < SETTLE_PROPOSED_MAX

    @property
    def _can_scan(self) -> bool:
        if not self._has_more or len(self._unproposed) >= SETTLE_AT:
            return False
        has_capacity = (
            self._ledger.consumers[self._consumer].settled_range_count < SETTLED_RANGES_MAX
        )
        return has_capacity or self._queued_through >= self._cursor

    def _are_settled(self, positions: list[Position]) -> bool:
        # The last one alone proves nothing: an operator may have erased it.
        ledger, consumer = self._ledger, self._consumer
        return ledger.is_settled(consumer, positions[-1]) and len(positions) == len(
            ledger.select_settled(consumer, positions)
        )

    def _scan_next(self, now_s: float) -> list[Position]:
        pending = self._ledger.pending_positions(self._consumer, self._cursor, SCAN_MESSAGES_MAX)
        if not pending:
            self._cursor = self._ledger.last_position
        if not self._unproposed:
            self._propose_at_s = now_s + SETTLE_EVERY_S
        excluded, self._scan_bytes = [], 0
        for position in pending:
            stored = self._reader.read_encoded_unless_corrupt(position)
            if stored is None:
                self._scan_from_s = now_s + REPAIR_WAIT_S
                break
            self._cursor = position
            if (message := self._message_to_drop(position, stored)) is not None:
                excluded.append(position)
                if self._waiting.on_filtered(position, message, now_s):
                    self._propose_at_s = now_s
            self._scan_bytes += len(stored)
            if self._scan_bytes > READ_BYTES_MAX:
                work_s = work_s_of(self._scan_bytes)
                self.rest_s = work_s if work_s > LONG_WORK_S else 0.0
                break
        self._has_more = self._cursor < self._ledger.last_position
        self._unproposed += excluded
        self._uncommitted.update(excluded)
        return excluded

    def _message_to_drop(self, position: Position, stored: bytes) -> Message | None:
        """Return the decoded message if it is to be filtered out; None if it is to be queued."""
        with suppress(Exception):  # its attempt repeats the error, which makes it a dead letter
            message = self._reader.decode(position, stored)
            view = MessageView.from_message(message)
            try:
                passes = self._filter.excluding_conditions(view) is None
                former = self._excluding_former_filter(position, message, view) if passes else None
                if passes and former is None:
                    if self._stays_filtered(position, message, view):
                        return message
                    if not self._has_old_exclusion(position, message, view):
                        return None
                elif self._was_excluded_at_acceptance(position, message, view, former) and all(
                    self._is_excluded_by(each, view)
                    for each in self._other_filters(position, message, former)
                ):
                    return message
            finally:
                self._scan_bytes += view.cache.work_max // WORK_PER_READ_BYTE
        self._recheck_through = position
        return None

    def _stays_filtered(self, position: Position, message: Message, view: MessageView) -> bool:
        """Return whether a message passes only because it has an earlier form than the filter reads."""
        accepted = self._ledger.consumers[self._consumer].filter_history.at(position)
        if accepted is not None and may_have_old_form(position, message, self._ledger):
            filters = accepted, *self._old_filters(position, message)
            if all(self._is_excluded_by(each, view) for each in filters):
                return True
        return self._old_messages.stays_filtered(position, message)

    def _is_diverted(self, position: Position, message: Message) -> bool:
        if not (mask := self._ledger.consumers[self._consumer].diverted_routes):
            return False
        route = route_of_message(self._ledger, position, message)
        return route is None or bool(mask >> route & 1)

    def _overrides_taken_route(self, letter: DeadLetterEntry) -> bool:
        """Return whether an operator forced its replay, since the destination last changed."""
        void_through = self._ledger.consumers[self._consumer].diverted_after_letter
        return letter.number > void_through and is_restricted(letter, TAKEN_ROUTE)

    def _former_filters(self, position: Position, message: Message) -> list[FilterText]:
        if not (filters := self._ledger.consumers[self._consumer].former_filters):
            return []
        route = route_of_message(self._ledger, position, message)
        former = [FORGOTTEN] if route is None else filters.of_route(route)
        # After a plain rename it equals the current filter, which is evaluated only once.
        return [x for x in former if x == FORGOTTEN or self._parsed(x) != self._filter]

    def _excluding_former_filter(
        self, position: Position, message: Message, view: MessageView
    ) -> FilterText | None:
        filters = self._former_filters(position, message)
        return next((x for x in filters if self._parsed(x).excluding_conditions(view)), None)

    def _require_former_filter(
        self, position: Position, message: Message, view: MessageView
    ) -> None:
        for former in self._former_filters(position, message):
            if former == FORGOTTEN:
                raise UndeliverableError(f"{_FORMER_FILTER} is no longer known")
            try:
                reason = self._parsed(former).describe_exclusion(view)
            except UnreadableBodyError as error:
                raise UndeliverableError(f"{_FORMER_FILTER} {error}"[:1_000]) from None
            if reason:
                raise UndeliverableError(f"{_FORMER_FILTER} excludes it: {reason}"[:1_000])

    def _old_filters(self, position: Position, message: Message) -> list[FilterText]:
        name = self._ledger.consumers[self._consumer].settings.name
        return self._ledger.revisions.rollouts.old_filters(name, position, message.received_us)

    def _is_stored_for_filter(self, message: Message) -> bool:
        return is_stored_for(message, self._ledger.consumers[self._consumer].definition)

    def _other_filters(
        self, position: Position, message: Message, former: FilterText | None
    ) -> list[FilterText]:
        """Return those that must also exclude a message. `former` is set if the current one does not."""
        old = self._old_filters(position, message)
        if former is not None:
            return [former, *old]
        return [] if old and self._is_stored_for_filter(message) else old

    def _has_old_exclusion(self, position: Position, message: Message, view: MessageView) -> bool:
        """Return whether a rollout's old ``exclude`` matches, which the new file may not need.

        The one at acceptance counts too: without the rollout, it would have dropped the message.
        """
        if not (old := self._old_filters(position, message)) or self._is_stored_for_filter(message):
            return False
        accepted = self._ledger.consumers[self._consumer].filter_history.at(position)
        if self._fails_lifted_condition(old, accepted, view):
            return True
        if self._may_misread(position, message) and all(
            self._parsed(x).excluding_conditions(view) is not None for x in old
        ):
            return True
        texts = {*old, accepted or NO_FILTER}
        exclusions = (MessageFilter(unless=self._parsed(each).unless) for each in sorted(texts))
        return any(each.excluding_conditions(view) is not None for each in exclusions)

    def _may_misread(self, position: Position, message: Message) -> bool:
        """Return whether ``filter`` reads a value that the message's route has stored in several ways."""
        route = route_of_message(self._ledger, position, message) if self._values else None
        if route is None:
            return False
        path, uses = self._ledger.route_path(route), self._ledger.route_layouts.uses
        return bool(self._values & differing_values(x for x in uses if x.path == path))

    def _fails_lifted_condition(
        self, old: list[FilterText], accepted: FilterText | None, view: MessageView
    ) -> bool:
        """Return whether a message passes only because a rollout removes a condition of ``filter``."""
        if self._ledger.format < FORMER_FILTERS_SINCE:
            return False
        if accepted is None or accepted in old:
            accepted = FilterText.of(self._ledger.consumers[self._consumer].definition)
        return any(self._has_condition_beyond(each, accepted) for each in old) and all(
            self._parsed(each).excluding_conditions(view) is not None for each in old
        )

    def _is_kept_despite_exclusion(
        self, position: Position, message: Message, view: MessageView
    ) -> bool:
        """Return whether an ``exclude`` matched at acceptance. A rollback must not release such a message."""
        accepted = self._ledger.consumers[self._consumer].filter_history.at(position)
        exclusion = MessageFilter(
            unless=(self._filter if accepted is None else self._parsed(accepted)).unless
        )
        return bool(self._old_filters(position, message)) and (
            exclusion.excluding_conditions(view) is not None
            or self._has_old_exclusion(position, message, view)
        )

    def _was_excluded_at_acceptance(
        self, position: Position, message: Message, view: MessageView, former: FilterText | None
    ) -> bool:
        """Return whether a message that the current filter excludes, or else `former`, was excluded from the start."""
        consumer = self._ledger.consumers[self._consumer]
        if (earlier := consumer.filter_history.at(position)) is not None:
            return self._is_excluded_by(earlier, view)
        # A member that was cut off admits messages before it learns that it must respond 503.
        is_disputed = former is not None and consumer.replay_of is None
        if is_disputed and not is_stored_for(message, consumer.definition, former):
            return False
        return not self._is_written_for_another_route(position, view)

    def _describe_filter_change(self, position: Position, message: Message) -> str:
        is_current = self._ledger.consumers[self._consumer].filter_history.at(position) is None
        if is_current and self._old_filters(position, message):
            return "had not reached every member when the message was accepted, and "
        return "changed after the message was accepted, and "

    def _parsed(self, earlier: FilterText) -> MessageFilter:
        if earlier not in self._earlier_filters:
            self._earlier_filters[earlier] = earlier.parse()
        return self._earlier_filters[earlier]

    def _is_excluded_by(self, earlier: FilterText, view: MessageView) -> bool:
        earlier_filter = self._parsed(earlier)
        # The history lacks the `default_charset` of that time, so the result must not depend on it.
        views = dict.fromkeys((view, view.with_default_charset(None)))
        return all(earlier_filter.excluding_conditions(each) is not None for each in views)

    def _is_written_for_another_route(self, position: Position, view: MessageView) -> bool:
        """Return whether the filter needs a path variable that only the route's successor has.

        During a rollout, the consumer keeps a route that is no longer in its definition.
        """
        ledger = self._ledger
        if all(view.select_values_as_text(each) for each in self._path_selectors):
            return False
        routes = ledger.consumers[self._consumer].settings.routes
        route = ledger.route_path(ledger.log_span_containing(position).route)
        return bool(routes) and route not in routes

    def next_passing(self, after: Position, limit: int) -> list[Position]:
        """Return up to `limit` pending positions above `after` that have passed the filter."""
        after = self._queued_through = max(after, self._queued_through)
        while after < self._cursor:
            found = self._ledger.pending_positions(self._consumer, after, max(limit, 16))
            passed = [p for p in found if p <= self._cursor and p not in self._uncommitted]
            if passed:
                return passed[:limit]
            after = self._queued_through = min([self._cursor, *found[-1:]])
        return []

    def raise_if_blocked(
        self,
        position: Position,
        message: Message,
        *,
        letter: DeadLetterEntry | None,
        always: bool = False,
    ) -> None:
        """Raise UndeliverableError unless a message passes the consumer's filter.

        This catches what filtering the backlog lets through: unreadable bodies, messages that
        passed an earlier filter, and dead letters. An excluded dead letter is kept, because it may
        be the last copy, replayed to the wrong consumer. Other messages are checked only if `always`.
        """
        is_dead_letter = letter is not None
        is_confirmed = letter is not None and self._overrides_taken_route(letter)
        if always or is_dead_letter or position <= self._recheck_through:
            view = MessageView.from_message(message)
            try:
                reason = self._filter.describe_exclusion(view)
                if not (reason or is_confirmed):
                    self._require_former_filter(position, message, view)
                if not (reason or is_dead_letter) and self._has_old_exclusion(
                    position, message, view
                ):
                    raise UndeliverableError(_OLD_EXCLUSION)
                if reason and (
                    is_restricted(letter)
                    if letter
                    else self._is_kept_despite_exclusion(position, message, view)
                ):
                    raise UndeliverableError(f"{_KEPT_EXCLUSION}: {reason}"[:1_000])
            except UnreadableBodyError as error:
                raise UndeliverableError(f"the filter {error}") from None
            if reason:
                changed = "" if is_dead_letter else self._describe_filter_change(position, message)
                raise UndeliverableError(f"the filter {changed}excludes it: {reason}"[:1_000])
        if not is_confirmed and self._is_diverted(position, message):
            raise UndeliverableError(_DIVERTED)
