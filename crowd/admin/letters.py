"""Letters, as operators see and change them: what stands between the admin port's pages and the log.

Decides which letters a selection means, and which changes are refused before the log is asked.
Leaves how an order is worked through to ``orders``, and what a change does to the ledger.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec
from twisted.internet.defer import Deferred, succeed

from crowd.admin.consumers import consumer_of
from crowd.model.command import Purge, Replay
from crowd.model.errors import ChangeRefusedError, UnknownLetterError
from crowd.model.value import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from crowd.admin.operator_commands import OperatorCommands
    from crowd.admin.orders import Orders, Slice
    from crowd.admin.sought import State
    from crowd.ledger import Ledger
    from crowd.ledger.letters import Letter
    from crowd.model.clock import Clock
    from crowd.model.message import ConsumerId
    from crowd.raft.engine import Engine

LOOKED_MAX: Final = 1_000
"""Letters that are looked at for one answer: one costs some ten microseconds."""

FETCH_S: Final = 3.0
"""How long an answer waits for a letter's bytes, from the disk or from a peer."""


WAITING_MAX: Final = 64
"""Answers that wait so at once: operators are few, and each holds no more than a letter."""


Reason: TypeAlias = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


class Selection(msgspec.Struct, frozen=True):
    """Which letters are meant: those for which all that is given is true.

    Times are the log's, in microseconds since 1970: buried at or after ``since_us`` and before
    ``until_us``. The message is at position ``first`` or later, and before ``end``. States are those
    of `crowd find`: ``waiting`` selects parked and replayed letters, and no letter is ``delivered`` or ``rejected``.
    """

    consumer: str | None = None
    reason: Reason | None = None
    state: State | None = None
    since_us: int = 0
    until_us: int = INTEGER_MAX
    first: int = 0
    end: int = INTEGER_MAX


class EngineLetters:
    """Shows and changes the letters of a node's log. In the reactor only.

    Letters are meant by their numbers or by a selection of one consumer's. A change is an
    *order*: it is worked through in slices, and its number is returned at once. It raises
    ChangeRefusedError if it cannot be as things are, UnknownConsumerError and, for numbers,
    UnknownLetterError.
    """

    def __init__(
        self, clock: Clock, engine: Engine, operator_commands: OperatorCommands, orders: Orders
    ) -> None:
        self._clock = clock
        self._operator_commands = operator_commands
        self._engine = engine
        self._ledger = engine.ledger
        self._orders = orders
        self._waiting: list[Callable[[], None]] = []
        engine.letter_hooks.append(self._arrived)

    # --- What is there ------------------------------------------------------------------------

    def page(
        self, wanted: Selection, after: int, limit: int
    ) -> tuple[list[dict[str, Any]], int | None]:
        """Return letters with numbers above `after`, rising, at most `limit`, ready for JSON.

        And the number to go on after, or None if that was all. Fewer than `limit`, even none,
        may come with a number to go on after. Raises UnknownConsumerError.
        """
        fits = self._fitting(wanted)
        found: list[dict[str, Any]] = []
        numbers = self._ledger.letters_after(after, LOOKED_MAX)
        for number in numbers:
            letter = self._ledger.letters[number]
            if fits(letter):
                found.append(self._described(letter))
                if len(found) == limit:
                    return found, number
        return found, numbers[-1] if len(numbers) == LOOKED_MAX else None

    def position_of(self, message_id: str) -> int | None:
        """Return a message's position; None if the id is of another cluster."""
        return self._ledger.ids.position(message_id)

    def show(self, number: int) -> dict[str, Any]:
        """Return one letter. Raises UnknownLetterError."""
        return self._described(self._letter(number))

    def message(self, number: int) -> Deferred[bytes | None]:
        """Fire with a letter's message in its stored form, or None if this node lacks it.

        It may have to be read from the disk or fetched from a peer, for `FETCH_S` at most.
        """
        stored = self._engine.letter(number)
        if stored is not None or len(self._waiting) >= WAITING_MAX:
            return succeed(stored)
        came: Deferred[bytes | None] = Deferred()

        def look() -> None:
            message = self._engine.letter(number)
            if message is not None or self._clock.seconds() >= until_s:
                self._waiting.remove(look)
                if timer.active():
                    timer.cancel()
                came.callback(message)

        until_s = self._clock.seconds() + FETCH_S
        self._waiting.append(look)
        timer = self._clock.callLater(FETCH_S, look)
        return came

    def _arrived(self) -> None:
        for look in list(self._waiting):
            look()

    def _described(self, letter: Letter) -> dict[str, Any]:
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

    # --- What is meant ------------------------------------------------------------------------

    def _fitting(self, wanted: Selection) -> Callable[[Letter], bool]:
        """Return whether a letter is meant. Raises UnknownConsumerError."""
        whose = None if wanted.consumer is None else self._ids(wanted.consumer)

        def fits(letter: Letter) -> bool:
            return (
                (whose is None or letter.consumer in whose)
                and wanted.reason in {None, letter.reason}
                and wanted.state
                in {None, letter.state, "dead" if letter.state == "dead" else "waiting"}
                and wanted.first <= letter.position < wanted.end
                and wanted.since_us <= letter.buried_us < wanted.until_us
            )

        return fits

    def _ids(self, name: str) -> AbstractSet[ConsumerId]:
        """Return the consumers of this name, those that were removed among them."""
        ids = {gone.id for gone in self._ledger.gone.values() if gone.name == name}
        there = self._ledger.consumer_id(name)
        if there is None and not ids:
            consumer_of(self._ledger, name)  # says which there are
        return ids if there is None else ids | {there}

    # --- Orders -------------------------------------------------------------------------------

    def replay(
        self, letters: tuple[int, ...] | Selection, *, to: str | None, rate: float | None
    ) -> int:
        """Have letters delivered again, to their consumer or another one; `rate` is per second."""
        consumers = self._operator_commands.consumers
        target = None if to is None else consumer_of(self._ledger, to)
        if isinstance(letters, Selection):
            if target is None:
                self._check_name(letters)
        else:
            for number in letters:
                self._check_replay(self._letter(number), target, consumers)
        work = _Replaying(self._source(letters), self._ledger, target)
        return self._orders.begin("replay", work, rate=rate)

    def purge(self, letters: tuple[int, ...] | Selection, *, rate: float | None) -> int:
        """Give letters up for good."""
        _ = self._operator_commands.consumers  # refuses before the cluster is born
        if not isinstance(letters, Selection):
            for number in letters:
                self._letter(number)
        work = _Purging(self._source(letters), self._ledger)
        return self._orders.begin("purge", work, rate=rate)

    def orders(self) -> list[dict[str, Any]]:
        """Return this node's orders, the newest last, ready for JSON."""
        return self._orders.describe()

    def stop(self, order: int) -> None:
        """Have an order end where it is. Raises UnknownOrderError."""
        self._orders.stop(order)

    def _check_replay(
        self, letter: Letter, target: ConsumerId | None, consumers: Mapping[ConsumerId, object]
    ) -> None:
        """Refuse to replay what is still tried, or what nobody would get."""
        if letter.state == "parked":
            raise ChangeRefusedError(
                f"found letter {letter.number} parked, which is still tried; expected a dead one"
            )
        if target is None and letter.consumer not in consumers:
            raise ChangeRefusedError(
                f"found letter {letter.number} of {self._name(letter.consumer)}, which was "
                'removed; expected "to" with another consumer'
            )

    def _check_name(self, wanted: Selection) -> None:
        """Refuse to replay to a consumer that is gone."""
        assert wanted.consumer is not None
        self._ids(wanted.consumer)
        if self._ledger.consumer_id(wanted.consumer) is None:
            raise ChangeRefusedError(
                f'found {wanted.consumer} removed; expected "to" with another consumer'
            )

    def _source(self, letters: tuple[int, ...] | Selection) -> _Source:
        if not isinstance(letters, Selection):
            known = ((self._letter(number).position, number) for number in letters)
            return _Source(self._ledger, [number for _, number in sorted(known)])
        # Where no state is said: those that are still to be delivered are not meant.
        wanted = msgspec.structs.replace(letters, state=letters.state or "dead")
        assert wanted.consumer is not None, "an order is about one consumer's letters"
        numbers = self._ledger.letters_in_order(self._ids(wanted.consumer))
        return _Source(self._ledger, numbers, self._fitting(wanted))


class _Source:
    """Letters that an order means, in the order of their messages: so they are delivered again.

    They were there when the order began, so it ends, even if what it replays dies again.
    """

    def __init__(
        self, ledger: Ledger, numbers: Sequence[int],
        fits: Callable[[Letter], bool] = lambda _: True,
    ) -> None:  # fmt: skip
        self._ledger = ledger
        self._numbers = numbers
        self._fits = fits

    def slice(self, after: int, limit: int) -> tuple[Slice, int | None]:
        """Return letters behind the first `after`, as `crowd.admin.orders.OrderWork` has it."""
        through = after + limit
        found = (
            (number, self._ledger.letters.get(number)) for number in self._numbers[after:through]
        )
        meant = {number: letter for number, letter in found if letter and self._fits(letter)}
        return meant, through if through < len(self._numbers) else None


class _Replaying:
    """Letters are delivered again, to `target` or to their own consumer."""

    def __init__(self, source: _Source, ledger: Ledger, target: ConsumerId | None) -> None:
        self.slice = source.slice
        self._ledger = ledger
        self._target = target
        self._orphaned = 0

    @property
    def problem(self) -> str | None:
        """Which letters were left out, if any."""
        if not self._orphaned:
            return None
        return f"{self._orphaned} more were not replayed because their consumer was removed; name another one with --to"

    def commands(self, part: Slice) -> list[Replay]:
        """Return one command for each consumer; parked letters are still tried anyway."""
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
        """Return whether a letter waits for the consumer, or is gone: delivered, or died anew."""
        assert isinstance(command, Replay)
        letter = self._ledger.letters.get(number)
        if letter is None:
            return True
        return letter.state == "replay" and letter.target == command.consumer


class _Purging:
    """Letters are given up for good."""

    problem = None

    def __init__(self, source: _Source, ledger: Ledger) -> None:
        self.slice = source.slice
        self._ledger = ledger

    def commands(self, part: Slice) -> list[Purge]:
        """Return one command for all."""
        return [Purge(reason="operator", letters=tuple(sorted(part)))] if part else []

    def is_done(self, command: Replay | Purge, number: int) -> bool:
        """Return whether a letter is gone."""
        del command
        return number not in self._ledger.letters
