"""Operator actions on the dead-letter queue: list and show entries, replay or purge them.

The queue also holds parked messages, which are still retried, and dead letters that are being
replayed. Each entry (`DeadLetterEntry`) has a number.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.admin.ops.consumers import consumer_ids_by_name, get_consumer_id_or_raise
from crowd.admin.ops.proposals import require_cluster_bootstrapped
from crowd.model.command import PurgeDeadLetters, ReplayDeadLetters
from crowd.model.errors import ChangeRefusedError, UnknownDeadLetterError
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.admin.ops.dead_letter_jobs import DeadLetterJobRunner, LetterBatch
    from crowd.admin.ops.search_filter import State
    from crowd.ledger import Ledger
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId
    from crowd.replica.engine import Engine

SCANNED_MAX: Final = 1_000
"""Maximum dead letters examined per page, at about 10 microseconds each."""

FETCH_TIMEOUT_S: Final = 3.0
"""How long a request waits for a dead letter's payload from the disk or from a peer."""


WAITING_MAX: Final = 64
"""Maximum requests waiting for payloads. Operators are few, and each request buffers one payload."""


Reason: TypeAlias = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


class DeadLetterFilter(msgspec.Struct, frozen=True):
    """Criteria for selecting dead letters. An entry must match every criterion that is set.

    The dead letter was created at or after ``since_us`` and before ``until_us`` (log time, in
    microseconds since 1970). Its message is at position ``first`` or later, and before ``end``.
    States are those of `crowd find`: ``waiting`` selects parked and replaying messages, and none
    is ``delivered`` or ``rejected``.
    """

    consumer: str | None = None
    reason: Reason | None = None
    state: State | None = None
    since_us: int = 0
    until_us: int = INTEGER_MAX
    first: int = 0
    end: int = INTEGER_MAX


class DeadLetterAdmin:
    """Lists dead letters and starts jobs that replay or purge them. Reactor thread only.

    Dead letters are selected by number, or by a `DeadLetterFilter` for one consumer. Starting a job
    raises ChangeRefusedError if the current state rules it out, UnknownConsumerError, or
    UnknownDeadLetterError for a number that does not exist.
    """

    def __init__(self, clock: Clock, engine: Engine, jobs: DeadLetterJobRunner) -> None:
        self._clock = clock
        self._engine = engine
        self._ledger = engine.ledger
        self._jobs = jobs
        self._waiting: list[Callable[[], None]] = []
        engine.letter_hooks.append(self._on_payload_available)

    def list_dead_letter_page(
        self, selection: DeadLetterFilter, after: int, limit: int
    ) -> tuple[list[dict[str, Any]], int | None]:
        """Return up to `limit` JSON-ready dead letters numbered above `after`, and a cursor.

        Dead letters are in ascending order. The cursor is the next `after`, or None at the end. A
        short or empty page can still have a cursor. Raises UnknownConsumerError.
        """
        matches = self._build_filter_predicate(selection)
        found: list[dict[str, Any]] = []
        numbers = self._ledger.dead_letters.numbers_after(after, SCANNED_MAX)
        for number in numbers:
            letter = self._ledger.dead_letters[number]
            if matches(letter):
                found.append(self._dead_letter_to_json(letter))
                if len(found) == limit:
                    return found, number
        return found, numbers[-1] if len(numbers) == SCANNED_MAX else None

    def message_position(self, message_id: str) -> int | None:
        """Return the sequence number in a message id; None if the id is another cluster's."""
        return self._ledger.ids.position_for_id(message_id)

    def describe_dead_letter_by_number(self, number: int) -> dict[str, Any]:
        return self._dead_letter_to_json(self._get_dead_letter_or_raise(number))

    def fetch_payload(self, number: int) -> Deferred[bytes | None]:
        """Fire with a dead letter's encoded message, or None if this node does not have it.

        Waits up to `FETCH_TIMEOUT_S` for a read from the disk or a fetch from a peer.
        """
        stored = self._engine.letters.get_or_load_payload(number)
        if stored is not None or len(self._waiting) >= WAITING_MAX:
            return succeed(stored)
        fetched: Deferred[bytes | None] = Deferred()

        def check_payload() -> None:
            message = self._engine.letters.get_or_load_payload(number)
            if message is not None or self._clock.seconds() >= until_s:
                self._waiting.remove(check_payload)
                if timer.active():
                    timer.cancel()
                fetched.callback(message)

        until_s = self._clock.seconds() + FETCH_TIMEOUT_S
        self._waiting.append(check_payload)
        timer = self._clock.callLater(FETCH_TIMEOUT_S, check_payload)
        return fetched

    def _on_payload_available(self) -> None:
        for waiter in list(self._waiting):
            waiter()

    def _dead_letter_to_json(self, letter: DeadLetterEntry) -> dict[str, Any]:
        return {
            "number": letter.number,
            "consumer": self._consumer_name(letter.consumer),
            "id": self._ledger.ids.id_for_position(letter.position),
            "position": letter.position,
            "state": letter.state,
            "target": self._consumer_name(letter.target) if letter.target else None,
            "reason": letter.reason,
            "status": letter.status or None,
            "words": letter.detail,
            "attempts": letter.attempts,
            "first_us": letter.first_us,
            "last_us": letter.last_us,
            "buried_us": letter.created_us,
            "size": letter.size,
            "sha256": letter.sha256.hex(),
        }

    def _consumer_name(self, consumer: ConsumerId) -> str:
        if known := self._ledger.consumers.get(consumer):
            return known.definition.name
        removed = self._ledger.removed_consumers.get(consumer)
        return f"consumer {consumer}, removed" if removed is None else removed.name

    def _get_dead_letter_or_raise(self, number: int) -> DeadLetterEntry:
        letter = self._ledger.dead_letters.get(number)
        if letter is None:
            raise UnknownDeadLetterError(
                f"dead letter {number} does not exist; it may have been delivered or purged"
            )
        return letter

    def _build_filter_predicate(
        self, selection: DeadLetterFilter
    ) -> Callable[[DeadLetterEntry], bool]:
        name = selection.consumer
        consumer_ids = None if name is None else consumer_ids_by_name(self._ledger, name)

        def matches(letter: DeadLetterEntry) -> bool:
            return (
                (consumer_ids is None or letter.consumer in consumer_ids)
                and selection.reason in {None, letter.reason}
                and selection.state
                in {None, letter.state, "dead" if letter.state == "dead" else "waiting"}
                and selection.first <= letter.position < selection.end
                and selection.since_us <= letter.created_us < selection.until_us
            )

        return matches

    def start_replay_job(
        self, letters: tuple[int, ...] | DeadLetterFilter, *, to: str | None, rate: float | None
    ) -> int:
        """Start a job that redelivers dead letters; return its number.

        `to` defaults to each dead letter's own consumer. `rate` is in dead letters per second.
        """
        require_cluster_bootstrapped(self._ledger)
        target = None if to is None else get_consumer_id_or_raise(self._ledger, to)
        if isinstance(letters, DeadLetterFilter):
            if target is None:
                self._require_consumer_not_removed(letters)
        else:
            for number in letters:
                self._require_replayable(self._get_dead_letter_or_raise(number), target)
        work = _ReplayJobAction(self._select_dead_letters_for_job(letters), self._ledger, target)
        return self._jobs.start_job("replay", work, rate=rate)

    def start_purge_job(
        self, letters: tuple[int, ...] | DeadLetterFilter, *, rate: float | None
    ) -> int:
        """Start a job that permanently deletes dead letters; return its number."""
        require_cluster_bootstrapped(self._ledger)
        work = _PurgeJobAction(self._select_dead_letters_for_job(letters), self._ledger)
        return self._jobs.start_job("purge", work, rate=rate)

    def _require_replayable(self, letter: DeadLetterEntry, target: ConsumerId | None) -> None:
        if letter.state == "parked":
            raise ChangeRefusedError(
                f"cannot replay number {letter.number}: it is parked, not dead, so crowd is still retrying its delivery"
            )
        if target is None and letter.consumer not in self._ledger.consumers:
            raise ChangeRefusedError(
                f"cannot replay dead letter {letter.number}: its consumer, {self._consumer_name(letter.consumer)}, "
                'was removed; choose another one with --to ("to" in the API)'
            )

    def _require_consumer_not_removed(self, selection: DeadLetterFilter) -> None:
        assert selection.consumer is not None
        consumer_ids_by_name(self._ledger, selection.consumer)
        if self._ledger.consumer_id(selection.consumer) is None:
            raise ChangeRefusedError(
                f'consumer {selection.consumer} was removed; choose another one with --to ("to" in the API)'
            )

    def _select_dead_letters_for_job(
        self, letters: tuple[int, ...] | DeadLetterFilter
    ) -> _DeadLetterSelection:
        if not isinstance(letters, DeadLetterFilter):
            known = (
                (self._get_dead_letter_or_raise(number).position, number) for number in letters
            )
            return _DeadLetterSelection(self._ledger, [number for _, number in sorted(known)])
        # Default to dead letters, so that those still awaiting delivery are left alone.
        selection = msgspec.structs.replace(letters, state=letters.state or "dead")
        assert selection.consumer is not None, "a dead-letter job's filter must name a consumer"
        numbers = self._ledger.dead_letters.dead_letter_numbers_by_position(
            consumer_ids_by_name(self._ledger, selection.consumer)
        )
        return _DeadLetterSelection(self._ledger, numbers, self._build_filter_predicate(selection))


class _DeadLetterSelection:
    """The dead letters that a job selected, sorted by message position for ordered redelivery.

    The list is fixed when the job starts, so the job ends even if replayed dead letters fail again.
    """

    def __init__(
        self, ledger: Ledger, numbers: Sequence[int],
        matches: Callable[[DeadLetterEntry], bool] = lambda _: True,
    ) -> None:  # fmt: skip
        self._ledger = ledger
        self._numbers = numbers
        self._matches = matches

    def next_batch(self, after: int, limit: int) -> tuple[LetterBatch, int | None]:
        through = after + limit
        found = (
            (number, self._ledger.dead_letters.get(number))
            for number in self._numbers[after:through]
        )
        batch = {number: letter for number, letter in found if letter and self._matches(letter)}
        return batch, through if through < len(self._numbers) else None


class _ReplayJobAction:
    """Job action that redelivers dead letters to `target`, or else to their original consumer."""

    def __init__(
        self, source: _DeadLetterSelection, ledger: Ledger, target: ConsumerId | None
    ) -> None:
        self.next_batch = source.next_batch
        self._ledger = ledger
        self._target = target
        self._orphaned = 0

    @property
    def problem(self) -> str | None:
        if not self._orphaned:
            return None
        return f"{self._orphaned} more were not replayed because their consumer was removed; choose another one with --to"

    def build_commands(self, batch: LetterBatch) -> list[ReplayDeadLetters]:
        """Return one command per consumer. Parked messages are skipped: they are still retried."""
        by_target: dict[ConsumerId, list[int]] = {}
        for number, letter in batch.items():
            target = letter.consumer if self._target is None else self._target
            if target not in self._ledger.consumers:
                self._orphaned += 1
            elif letter.state != "parked":
                by_target.setdefault(target, []).append(number)
        return [
            ReplayDeadLetters(consumer=target, letters=tuple(sorted(numbers)))
            for target, numbers in by_target.items()
        ]

    def is_applied(self, command: ReplayDeadLetters | PurgeDeadLetters, number: int) -> bool:
        """Return whether a dead letter is queued for the target, or no longer exists.

        It no longer exists if it was delivered, or failed again and became a new dead letter.
        """
        assert isinstance(command, ReplayDeadLetters)
        letter = self._ledger.dead_letters.get(number)
        if letter is None:
            return True
        return letter.state == "replay" and letter.target == command.consumer


class _PurgeJobAction:
    problem = None

    def __init__(self, source: _DeadLetterSelection, ledger: Ledger) -> None:
        self.next_batch = source.next_batch
        self._ledger = ledger

    def build_commands(self, batch: LetterBatch) -> list[PurgeDeadLetters]:
        return [PurgeDeadLetters(reason="operator", letters=tuple(sorted(batch)))] if batch else []

    def is_applied(self, command: ReplayDeadLetters | PurgeDeadLetters, number: int) -> bool:
        del command
        return number not in self._ledger.dead_letters
