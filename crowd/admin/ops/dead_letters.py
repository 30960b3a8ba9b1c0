"""Operator actions on the dead-letter queue: list and show entries, replay or purge them.

The queue also holds parked messages, which are still retried, and dead letters that are being
replayed. Each entry (`DeadLetterEntry`) has a number.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.admin.ops.consumers import consumer_ids_by_name, get_consumer_id_or_raise
from crowd.admin.ops.dead_letter_jobs import DeadLetterJob
from crowd.admin.ops.proposals import require_cluster_bootstrapped
from crowd.admin.ops.replay_risks import other_recipient_warnings, void_warning
from crowd.admin.ops.search_filter import matches_state_filter
from crowd.config.destinations import is_void
from crowd.delivery.replaced_consumers import would_deadlock_replay
from crowd.model.errors import ChangeRefusedError, UnknownDeadLetterError
from crowd.model.redirect_location import label_in_detail
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.admin.ops.dead_letter_jobs import DeadLetterJobRunner
    from crowd.admin.ops.search_filter import State
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId
    from crowd.replica.engine import RaftEngine

SCANNED_MAX: Final = 1_000
"""Maximum dead letters examined per page, at about 10 microseconds each."""

FETCH_TIMEOUT_S: Final = 3.0
"""How long a request waits for a dead letter's payload from the disk or from a peer."""


WAITING_MAX: Final = 64
"""Maximum requests waiting for payloads. Operators are few, and each request buffers one payload."""


type Reason = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


class DeadLetterFilter(msgspec.Struct, frozen=True):
    """Criteria for selecting dead letters. An entry must match every criterion that is set.

    The dead letter was created at or after ``since_us`` and before ``until_us`` (log time, in
    microseconds since 1970). Its message is at position ``first`` or later, and before ``end``.
    States are those of `crowd find`: ``waiting`` selects parked and replaying messages, and none
    is ``delivered`` or ``rejected``. ``location`` is the exact label of a redirect. Unconfirmed
    messages are selected only by it or by their state, so that ``--all`` cannot repeat them.
    """

    consumer: str | None = None
    reason: Reason | None = None
    state: State | None = None
    since_us: int = 0
    until_us: int = INTEGER_MAX
    first: int = 0
    end: int = INTEGER_MAX
    location: str | None = None
    removed: bool | None = None
    """Whether its consumer was removed. A current consumer can have the same name."""


type DeadLetterSelection = tuple[int, ...] | DeadLetterFilter
"""The dead letters for a job: their numbers, or a filter that names a consumer."""


class DeadLetterAdmin:
    """Lists dead letters and starts jobs that replay or purge them. Reactor thread only.

    Dead letters are selected by number, or by a `DeadLetterFilter` for one consumer. Starting a job
    raises ChangeRefusedError if the current state rules it out, UnknownConsumerError, or
    UnknownDeadLetterError for a number that does not exist.
    """

    def __init__(self, clock: Clock, engine: RaftEngine, jobs: DeadLetterJobRunner) -> None:
        self._clock = clock
        self._engine = engine
        self._ledger = engine.ledger
        self._jobs = jobs
        self._payload_waiters: list[Callable[[], None]] = []
        engine.letter_hooks.append(self._wake_payload_waiters)

    def list_dead_letter_page(
        self, selection: DeadLetterFilter, after_number: int, limit: int
    ) -> tuple[list[dict[str, Any]], int | None]:
        """Return up to `limit` JSON-ready dead letters numbered above `after_number`, and a cursor.

        Dead letters are in ascending order. The cursor is the next `after_number`, or None at the
        end. A short or empty page can still have a cursor. Raises UnknownConsumerError.
        """
        matches = self._build_filter_predicate(selection)
        found: list[dict[str, Any]] = []
        numbers = self._ledger.dead_letters.numbers_after(after_number, SCANNED_MAX)
        for number in numbers:
            letter = self._ledger.dead_letters[number]
            if matches(letter):
                found.append(self._dead_letter_to_json(letter))
                if len(found) == limit:
                    return found, number
        return found, numbers[-1] if len(numbers) == SCANNED_MAX else None

    def message_position(self, message_id: str) -> int | None:
        """Return the position in a message id; None if the id is another cluster's."""
        return self._ledger.ids.position_for_id(message_id)

    def describe_dead_letter_by_number(self, number: int) -> dict[str, Any]:
        return self._dead_letter_to_json(self._get_dead_letter_or_raise(number))

    def fetch_payload(self, dead_letter_number: int) -> Deferred[bytes | None]:
        """Fire with a dead letter's encoded message, or None if this node does not have it.

        Waits up to `FETCH_TIMEOUT_S` for a read from the disk or a fetch from a peer.
        """
        stored = self._engine.letters.get_or_load_payload(dead_letter_number)
        if stored is not None or len(self._payload_waiters) >= WAITING_MAX:
            return succeed(stored)
        fetched: Deferred[bytes | None] = Deferred()

        def check_payload() -> None:
            message = self._engine.letters.get_or_load_payload(dead_letter_number)
            if message is not None or self._clock.seconds() >= until_s:
                self._payload_waiters.remove(check_payload)
                if timer.active():
                    timer.cancel()
                fetched.callback(message)

        until_s = self._clock.seconds() + FETCH_TIMEOUT_S
        self._payload_waiters.append(check_payload)
        timer = self._clock.callLater(FETCH_TIMEOUT_S, check_payload)
        return fetched

    def _wake_payload_waiters(self) -> None:
        for waiter in list(self._payload_waiters):
            waiter()

    def _dead_letter_to_json(self, letter: DeadLetterEntry) -> dict[str, Any]:
        return {
            "number": letter.number,
            "consumer": self._consumer_name(letter.consumer),
            "removed": letter.consumer not in self._ledger.consumers,
            "id": self._ledger.ids.id_for_position(letter.position),
            "position": letter.position,
            "state": letter.state,
            "target": self._consumer_name(letter.target) if letter.target else None,
            "reason": letter.reason,
            "status": letter.status or None,
            "words": letter.detail,
            "location": label_in_detail(letter.status, letter.detail) or None,
            "attempts": letter.attempts,
            "first_us": letter.first_us,
            "last_us": letter.last_us,
            "buried_us": letter.created_us,
            "size": letter.size,
            "sha256": letter.sha256.hex(),
        }

    def _consumer_name(self, consumer: ConsumerId) -> str:
        if known := self._ledger.consumers.get(consumer):
            return known.settings.name
        removed = self._ledger.removed_consumers.get(consumer)
        return f"consumer {consumer}, removed" if removed is None else removed.name

    def _get_dead_letter_or_raise(self, number: int) -> DeadLetterEntry:
        letter = self._ledger.dead_letters.get(number)
        if letter is None:
            raise UnknownDeadLetterError(
                f"dead letter {number} does not exist; it may have been delivered or purged, or have expired. "
                "If its replay failed, it has a new number; see `crowd dlq list`"
            )
        return letter

    def _build_filter_predicate(
        self, selection: DeadLetterFilter
    ) -> Callable[[DeadLetterEntry], bool]:
        name = selection.consumer
        consumer_ids = None if name is None else consumer_ids_by_name(self._ledger, name)
        includes_unconfirmed = selection.state == "unconfirmed" or (
            selection.state is None and selection.location is not None
        )

        def matches(letter: DeadLetterEntry) -> bool:
            return (
                (letter.state != "unconfirmed" or includes_unconfirmed)
                and (
                    selection.location is None
                    or selection.location == label_in_detail(letter.status, letter.detail)
                )
                and (consumer_ids is None or letter.consumer in consumer_ids)
                and selection.removed in {None, letter.consumer not in self._ledger.consumers}
                and selection.reason in {None, letter.reason}
                and matches_state_filter(letter.state, selection.state)
                and selection.first <= letter.position < selection.end
                and selection.since_us <= letter.created_us < selection.until_us
            )

        return matches

    def start_replay_job(
        self,
        letters: DeadLetterSelection,
        *,
        to: str | None,
        rate: float | None,
        force: bool = False,
    ) -> int:
        """Start a job that redelivers dead letters; return its number.

        `to` defaults to each dead letter's own consumer. `rate` is in dead letters per second.
        `force` includes the restricted ones.
        """
        require_cluster_bootstrapped(self._ledger)
        target = None if to is None else get_consumer_id_or_raise(self._ledger, to)
        if not isinstance(letters, DeadLetterFilter):
            for number in letters:
                self._require_replayable(self._get_dead_letter_or_raise(number), target)
        elif target is None:
            assert letters.consumer is not None
            consumer_ids = consumer_ids_by_name(self._ledger, letters.consumer)
            if consumer_ids.isdisjoint(self._ledger.consumers):
                raise ChangeRefusedError(
                    f'consumer {letters.consumer} was removed; choose another one with --to ("to" in the API)'
                )
        if target is not None:
            self._require_no_deadlock(self._owners_of(letters), target)
        return self._start_job("replay", letters, rate, target, force=force)

    def _require_no_deadlock(self, owners: set[ConsumerId], target: ConsumerId) -> None:
        ledger, recipient = self._ledger, self._ledger.consumers[target]
        for owner in (ledger.consumers[each] for each in owners & ledger.consumers.keys()):
            if would_deadlock_replay(owner, recipient, ledger):
                old, new = owner.settings.name, recipient.settings.name
                raise ChangeRefusedError(
                    f"{new} replaces {old}, and does not start while its dead letters block a key, so "
                    f'nothing was changed; replay them without --to ("to" in the API)'
                )

    def job_warnings(self, letters: DeadLetterSelection, to: str | None) -> list[str]:
        """Warn of a name that several owners share, and of the options of `to` that do not apply."""
        ledger, owners, found = self._ledger, self._owners_of(letters), []
        if isinstance(letters, DeadLetterFilter):
            removed = owners - ledger.consumers.keys()
            if removed and removed != owners:
                found.append(
                    f"Both the current and a removed consumer named {letters.consumer} have dead letters. "
                    'To select one of them, pass --owner ("removed" in the API).'
                )
            if len(removed) > 1:
                found.append(
                    f"{len(removed)} removed consumers named {letters.consumer} have dead letters. "
                    "To select one of them, pass --since and --until, or their numbers."
                )
        if to is not None and owners - {recipient := get_consumer_id_or_raise(ledger, to)}:
            settings = ledger.consumers[recipient].settings
            are_on_routes = not settings.routes or self._are_on_routes(letters, settings.routes)
            found += other_recipient_warnings(settings, are_on_routes=are_on_routes)
        return found

    def _are_on_routes(self, letters: DeadLetterSelection, paths: Sequence[str]) -> bool:
        """Return False also if that is unknown: beyond `SCANNED_MAX` dead letters, or after compaction."""
        ledger = self._ledger
        if isinstance(letters, DeadLetterFilter):
            numbers = ledger.dead_letters.numbers_sorted_by_position(self._owners_of(letters))
            is_selected = self._build_filter_predicate(letters)
        else:
            numbers, is_selected = list(letters), lambda _: True
        if len(numbers) > SCANNED_MAX:
            return False
        selected = filter(is_selected, (ledger.dead_letters[each] for each in numbers))
        mask, locate = ledger.route_bitmask_for_paths(paths), ledger.position_index.locate
        try:
            return all(mask >> locate(each.position).route & 1 for each in selected)
        except LookupError:  # a dead letter does not record its route
            return False

    def discard_warnings(self, letters: DeadLetterSelection, to: str | None) -> list[str]:
        """Warn of each recipient of a replay that keeps no message."""
        ledger = self._ledger
        ids = self._owners_of(letters) if to is None else {get_consumer_id_or_raise(ledger, to)}
        recipients = (
            ledger.consumers[each].settings for each in sorted(ids & ledger.consumers.keys())
        )
        return [void_warning(each.name) for each in recipients if is_void(each)]

    def _owners_of(self, letters: DeadLetterSelection) -> set[ConsumerId]:
        ledger = self._ledger
        if not isinstance(letters, DeadLetterFilter):
            return {self._get_dead_letter_or_raise(each).consumer for each in letters}
        return {
            each
            for each in consumer_ids_by_name(ledger, letters.consumer or "")
            if ledger.dead_letters.stored_bytes(each)
            and letters.removed in {None, each not in ledger.consumers}
        }

    def start_purge_job(self, letters: DeadLetterSelection, *, rate: float | None) -> int:
        """Start a job that permanently deletes dead letters; return its number."""
        require_cluster_bootstrapped(self._ledger)
        return self._start_job("purge", letters, rate, None)

    def _require_replayable(
        self, dead_letter: DeadLetterEntry, redirect_to: ConsumerId | None
    ) -> None:
        if dead_letter.state == "parked":
            raise ChangeRefusedError(
                f"cannot replay number {dead_letter.number}: it is parked, not dead, so crowd is still retrying its delivery"
            )
        if redirect_to is None and dead_letter.consumer not in self._ledger.consumers:
            raise ChangeRefusedError(
                f"cannot replay dead letter {dead_letter.number}: its consumer, {self._consumer_name(dead_letter.consumer)}, "
                'was removed; choose another one with --to ("to" in the API)'
            )

    def _start_job(
        self,
        kind: Literal["replay", "purge"],
        selection: DeadLetterSelection,
        rate_per_s: float | None,
        redirect_to: ConsumerId | None,
        *,
        force: bool = False,
    ) -> int:
        """Start replaying or purging dead letters in the background; return the job's number.

        They are processed in message order, which redelivery thus keeps. A replay goes to the
        consumer `redirect_to`, or else to each dead letter's own.
        """
        if isinstance(selection, DeadLetterFilter):
            assert selection.consumer is not None, "a dead-letter job's filter must name a consumer"
            owners = self._owners_of(selection)  # a later removal must not change them
            numbers = self._ledger.dead_letters.numbers_sorted_by_position(owners)
            is_selected = self._build_filter_predicate(
                msgspec.structs.replace(selection, removed=None)
            )

            def matches(letter: DeadLetterEntry) -> bool:
                # By default, those still awaiting delivery are left alone.
                return is_selected(letter) and (selection.state is not None or not letter.target)

        else:
            numbers = sorted(
                selection, key=lambda n: (self._get_dead_letter_or_raise(n).position, n)
            )

            def matches(letter: DeadLetterEntry) -> bool:  # noqa: ARG001  selected by number
                return True

        job = DeadLetterJob(kind, self._ledger, numbers, matches, rate_per_s, redirect_to, force)
        return self._jobs.start_job(job)
