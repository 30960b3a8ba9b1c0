"""Operator actions on letters: list and show them, and validate replays and purges.

``crowd.admin.letter_jobs`` runs the resulting bulk jobs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.admin.consumers import consumer_of
from crowd.model.command import Purge, Replay
from crowd.model.errors import ChangeRefusedError, UnknownLetterError
from crowd.model.struct import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from crowd.admin.letter_jobs import LetterJobs, Slice
    from crowd.admin.proposals import OperatorCommands
    from crowd.admin.search_filter import State
    from crowd.ledger import Ledger
    from crowd.ledger.letters import Letter
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId
    from crowd.replica.engine import Engine

SCANNED_MAX: Final = 1_000
"""Maximum letters examined per page, at about 10 microseconds each."""

FETCH_TIMEOUT_S: Final = 3.0
"""How long a request waits for a letter's payload from the disk or from a peer."""


WAITING_MAX: Final = 64
"""Maximum requests waiting for payloads. Operators are few, and each request holds one letter."""


Reason: TypeAlias = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


class LetterSelection(msgspec.Struct, frozen=True):
    """Filter for letters. A letter must match every criterion that is set.

    The letter was created at or after ``since_us`` and before ``until_us`` (log time, in
    microseconds since 1970). Its message is at position ``first`` or later, and before ``end``.
    States are those of `crowd find`: ``waiting`` selects parked and replayed letters, and no letter
    is ``delivered`` or ``rejected``.
    """

    consumer: str | None = None
    reason: Reason | None = None
    state: State | None = None
    since_us: int = 0
    until_us: int = INTEGER_MAX
    first: int = 0
    end: int = INTEGER_MAX


class LetterAdmin:
    """Lists letters and starts jobs that replay or purge them. Reactor thread only.

    Letters are specified by number, or by a `LetterSelection` for one consumer. A job (an *order* in the
    API) runs in slices, and its number is returned immediately. Starting one raises
    ChangeRefusedError if the current state rules it out, UnknownConsumerError, or
    UnknownLetterError for a number that does not exist.
    """

    def __init__(
        self, clock: Clock, engine: Engine, operator_commands: OperatorCommands, orders: LetterJobs
    ) -> None:
        self._clock = clock
        self._operator_commands = operator_commands
        self._engine = engine
        self._ledger = engine.ledger
        self._jobs = orders
        self._waiting: list[Callable[[], None]] = []
        engine.letter_hooks.append(self._on_payload)

    # --- Reading ------------------------------------------------------------------------------

    def page(
        self, selection: LetterSelection, after: int, limit: int
    ) -> tuple[list[dict[str, Any]], int | None]:
        """Return up to `limit` JSON-ready letters numbered above `after`, and a cursor.

        Letters are in ascending order. The cursor is the next `after`, or None at the end. A short
        or empty page can still have a cursor. Raises UnknownConsumerError.
        """
        fits = self._predicate(selection)
        found: list[dict[str, Any]] = []
        numbers = self._ledger.letters_after(after, SCANNED_MAX)
        for number in numbers:
            letter = self._ledger.letters[number]
            if fits(letter):
                found.append(self._describe(letter))
                if len(found) == limit:
                    return found, number
        return found, numbers[-1] if len(numbers) == SCANNED_MAX else None

    def position_of(self, message_id: str) -> int | None:
        """Return a message's position; None if the id is of another cluster."""
        return self._ledger.ids.position(message_id)

    def show(self, number: int) -> dict[str, Any]:
        """Return one letter. Raises UnknownLetterError."""
        return self._describe(self._letter(number))

    def message(self, number: int) -> Deferred[bytes | None]:
        """Fire with a letter's encoded message, or None if this node does not have it.

        Waits up to `FETCH_TIMEOUT_S` for a read from the disk or a fetch from a peer.
        """
        stored = self._engine.letter(number)
        if stored is not None or len(self._waiting) >= WAITING_MAX:
            return succeed(stored)
        fetched: Deferred[bytes | None] = Deferred()

        def look() -> None:
            message = self._engine.letter(number)
            if message is not None or self._clock.seconds() >= until_s:
                self._waiting.remove(look)
                if timer.active():
                    timer.cancel()
                fetched.callback(message)

        until_s = self._clock.seconds() + FETCH_TIMEOUT_S
        self._waiting.append(look)
        timer = self._clock.callLater(FETCH_TIMEOUT_S, look)
        return fetched

    def _on_payload(self) -> None:
        for waiter in list(self._waiting):
            waiter()

    def _describe(self, letter: Letter) -> dict[str, Any]:
        return {
            "number": letter.number,
            "consumer": self._name(letter.consumer),
            "id": self._ledger.ids.of(letter.position),
            "position": letter.position,
            "state": letter.state,
            "target": self._name(letter.target) if letter.target else None,
            "reason": letter.reason,
            "status": letter.status or None,
            "words": letter.words,
            "attempts": letter.attempts,
            "first_us": letter.first_us,
            "last_us": letter.last_us,
            "buried_us": letter.buried_us,
            "size": letter.size,
            "sha256": letter.sha256.hex(),
        }

    def _name(self, consumer: ConsumerId) -> str:
        known, gone = self._ledger.consumers.get(consumer), self._ledger.gone.get(consumer)
        if known is not None:
            return known.definition.name
        return f"consumer {consumer}, removed" if gone is None else gone.name

    def _letter(self, number: int) -> Letter:
        letter = self._ledger.letters.get(number)
        if letter is None:
            raise UnknownLetterError(
                f"found no letter {number}; expected one that was not delivered or purged"
            )
        return letter

    # --- Selecting ----------------------------------------------------------------------------

    def _predicate(self, selection: LetterSelection) -> Callable[[Letter], bool]:
        """Return a predicate for the selection. Raises UnknownConsumerError."""
        whose = None if selection.consumer is None else self._ids(selection.consumer)

        def fits(letter: Letter) -> bool:
            return (
                (whose is None or letter.consumer in whose)
                and selection.reason in {None, letter.reason}
                and selection.state
                in {None, letter.state, "dead" if letter.state == "dead" else "waiting"}
                and selection.first <= letter.position < selection.end
                and selection.since_us <= letter.buried_us < selection.until_us
            )

        return fits

    def _ids(self, name: str) -> AbstractSet[ConsumerId]:
        """Return the ids of all consumers with this name, including removed ones."""
        ids = {gone.id for gone in self._ledger.gone.values() if gone.name == name}
        there = self._ledger.consumer_id(name)
        if there is None and not ids:
            consumer_of(self._ledger, name)  # raises, listing the known consumers
        return ids if there is None else ids | {there}

    # --- Jobs ---------------------------------------------------------------------------------

    def replay(
        self, letters: tuple[int, ...] | LetterSelection, *, to: str | None, rate: float | None
    ) -> int:
        """Start a job that redelivers letters; return its number.

        `to` defaults to each letter's own consumer. `rate` is in letters per second.
        """
        consumers = self._operator_commands.consumers
        target = None if to is None else consumer_of(self._ledger, to)
        if isinstance(letters, LetterSelection):
            if target is None:
                self._check_name(letters)
        else:
            for number in letters:
                self._check_replay(self._letter(number), target, consumers)
        work = _ReplayWork(self._source(letters), self._ledger, target)
        return self._jobs.begin("replay", work, rate=rate)

    def purge(self, letters: tuple[int, ...] | LetterSelection, *, rate: float | None) -> int:
        """Start a job that permanently deletes letters; return its number."""
        _ = self._operator_commands.consumers  # raises until the cluster is bootstrapped
        if not isinstance(letters, LetterSelection):
            for number in letters:
                self._letter(number)
        work = _PurgeWork(self._source(letters), self._ledger)
        return self._jobs.begin("purge", work, rate=rate)

    def orders(self) -> list[dict[str, Any]]:
        """Return JSON-ready descriptions of this node's jobs, oldest first."""
        return self._jobs.describe()

    def stop(self, order: int) -> None:
        """Stop a job without undoing its work. Raises UnknownOrderError."""
        self._jobs.stop(order)

    def _check_replay(
        self, letter: Letter, target: ConsumerId | None, consumers: Mapping[ConsumerId, object]
    ) -> None:
        """Refuse to replay a letter that is still being retried, or that has no target."""
        if letter.state == "parked":
            raise ChangeRefusedError(
                f"found letter {letter.number} parked, which is still tried; expected a dead one"
            )
        if target is None and letter.consumer not in consumers:
            raise ChangeRefusedError(
                f"found letter {letter.number} of {self._name(letter.consumer)}, which was "
                'removed; expected "to" with another consumer'
            )

    def _check_name(self, selection: LetterSelection) -> None:
        """Refuse to replay to a consumer that was removed."""
        assert selection.consumer is not None
        self._ids(selection.consumer)
        if self._ledger.consumer_id(selection.consumer) is None:
            raise ChangeRefusedError(
                f'found {selection.consumer} removed; expected "to" with another consumer'
            )

    def _source(self, letters: tuple[int, ...] | LetterSelection) -> _JobLetters:
        if not isinstance(letters, LetterSelection):
            known = ((self._letter(number).position, number) for number in letters)
            return _JobLetters(self._ledger, [number for _, number in sorted(known)])
        # Default to dead letters, so that those still awaiting delivery are left alone.
        selection = msgspec.structs.replace(letters, state=letters.state or "dead")
        assert selection.consumer is not None, "an order is about one consumer's letters"
        numbers = self._ledger.letters_in_order(self._ids(selection.consumer))
        return _JobLetters(self._ledger, numbers, self._predicate(selection))


class _JobLetters:
    """The letters of a job, sorted by message position, which is the order of redelivery.

    The list is fixed when the job starts, so the job ends even if replayed letters fail again.
    """

    def __init__(
        self, ledger: Ledger, numbers: Sequence[int],
        fits: Callable[[Letter], bool] = lambda _: True,
    ) -> None:  # fmt: skip
        self._ledger = ledger
        self._numbers = numbers
        self._matches = fits

    def slice(self, after: int, limit: int) -> tuple[Slice, int | None]:
        """Return the next slice of letters; see `crowd.admin.letter_jobs.LetterJobWork.slice`."""
        through = after + limit
        found = (
            (number, self._ledger.letters.get(number)) for number in self._numbers[after:through]
        )
        meant = {number: letter for number, letter in found if letter and self._matches(letter)}
        return meant, through if through < len(self._numbers) else None


class _ReplayWork:
    """`LetterJobWork` that redelivers letters to `target`, or else to their own consumer."""

    def __init__(self, source: _JobLetters, ledger: Ledger, target: ConsumerId | None) -> None:
        self.slice = source.slice
        self._ledger = ledger
        self._target = target
        self._orphaned = 0

    @property
    def problem(self) -> str | None:
        """An explanation of the letters that were left out, or None."""
        if not self._orphaned:
            return None
        return f"{self._orphaned} more were not replayed because their consumer was removed; name another one with --to"

    def commands(self, part: Slice) -> list[Replay]:
        """Return one command per consumer. Parked letters are skipped: they are still retried."""
        aims: dict[ConsumerId, list[int]] = {}
        for number, letter in part.items():
            aim = letter.consumer if self._target is None else self._target
            if aim not in self._ledger.consumers:
                self._orphaned += 1
            elif letter.state != "parked":
                aims.setdefault(aim, []).append(number)
        return [
            Replay(consumer=aim, letters=tuple(sorted(numbers))) for aim, numbers in aims.items()
        ]

    def is_done(self, command: Replay | Purge, number: int) -> bool:
        """Return whether a letter is queued for the target, or no longer exists.

        It no longer exists if it was delivered, or failed again and became a new letter.
        """
        assert isinstance(command, Replay)
        letter = self._ledger.letters.get(number)
        if letter is None:
            return True
        return letter.state == "replay" and letter.target == command.consumer


class _PurgeWork:
    """`LetterJobWork` that permanently deletes letters."""

    problem = None

    def __init__(self, source: _JobLetters, ledger: Ledger) -> None:
        self.slice = source.slice
        self._ledger = ledger

    def commands(self, part: Slice) -> list[Purge]:
        """Return a single command for the whole slice."""
        return [Purge(reason="operator", letters=tuple(sorted(part)))] if part else []

    def is_done(self, command: Replay | Purge, number: int) -> bool:
        """Return whether a letter no longer exists."""
        del command
        return number not in self._ledger.letters
