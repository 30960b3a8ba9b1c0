"""Which messages were erased, and where the log still has what they said.

Decides what a node has to erase in its own log, and whether its ledger is as everybody's again. Leaves to
``ledger`` what an erasure does to consumers and letters, and the log's files to ``crowd/raft/erasing``.

An erased message keeps its position: everything that counts positions goes on as it was. Only those that a new
consumer may still begin with are remembered.

Entries that were erased in a node's log are applied again after a start, and by who lagged behind. They have blanks
then, so a ledger differs from the others' until it comes to the `Erase` (`is_whole`). That one begins the chain of
messages' hashes anew, and takes the letters away. So from there on all are the same again.

A replay's search text is as private as the messages that it selects, so it is erased from the log when the replay
ends. The same rule applies: a ledger that applies the erased definition differs until it reaches the `Dismiss`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.config import options
from crowd.config.replays import has_erased_text
from crowd.ledger.ranges import RangeSet
from crowd.model.blank import is_blank
from crowd.model.command import Define, Once
from crowd.model.errors import MalformedError
from crowd.model.idempotency import MISMATCH, Grouped, left_out_spans
from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.rows import Rows
    from crowd.ledger.sessions import Session
    from crowd.model.command import Accept, Burial, Command, Index

ERASED_MAX: Final = 65_536
"""Stretches of erased messages that are remembered, a megabyte. Those that are released make room."""


class Erasure(msgspec.Struct, frozen=True):
    """Messages that a node has to erase in its log, in the entries from ``first_index`` to ``last_index``.

    ``places`` says of entries where in them (from 0) they stand; copies may be in others. Of messages that
    have no row any more nobody knows the entry: all that stands below ``released_below`` goes then.
    With ``is_of_texts`` no message is touched, only the search texts of replays that have ended.
    """

    first_index: int
    last_index: int
    positions: frozenset[int]
    places: dict[int, set[int]]
    released_below: int = 0
    is_of_texts: bool = False


def positions_in(first: Position, count: int, left_out: bytes) -> list[int]:
    """Return the position of each of the `count` messages of an accepted batch.

    Of one that was left out it is that of the first under its key, or 0 if that was another request's.
    """
    spans = tuple(left_out_spans(left_out))
    positions = Grouped(first, count, spans).positions()
    for place, size, position in spans:
        if position == MISMATCH:
            positions[place : place + size] = [0] * size
    return positions


class Erasures:
    """The erased messages behind the log's beginning."""

    def __init__(self) -> None:
        self._positions = RangeSet()
        # Not state: whether the messages' hashes have blanks in them, which letters are blank, and what is to be done.
        self._is_hashed = False
        self._letters: set[int] = set()
        self._due: list[Erasure] = []
        # Not state either: by a running replay's name, the entries with its search text; and the
        # replays whose text was already erased when their definition was applied.
        self._texts: dict[str, list[int]] = {}
        self._erased_texts: set[str] = set()

    def __contains__(self, position: int) -> bool:
        return position in self._positions

    @property
    def is_whole(self) -> bool:
        """Whether no blank was applied before the entry that is to explain it."""
        return not (self._is_hashed or self._letters or self._erased_texts)

    @property
    def has_room(self) -> bool:
        """Whether more can be remembered."""
        return len(self._positions) < ERASED_MAX

    # --- What commands do ---------------------------------------------------------------------------

    def erase(
        self, positions: Sequence[Position], index: Index, beginning: Position, rows: Rows
    ) -> None:
        """Remember messages that the entry at `index` erases, and have this node do it."""
        places: dict[int, set[int]] = {}
        released_below = 0
        for position in positions:
            if position > beginning:
                self._positions.add(position, position)
            if position >= rows.first:
                place = rows.place(position)
                places.setdefault(place.index, set()).add(place.offset)
            else:
                released_below = rows.first_index or index
        first_index = min(places, default=index)
        self._due.append(
            Erasure(first_index, index, frozenset(positions), places, released_below)
        )  # fmt: skip
        self._is_hashed = False  # the chain of hashes begins anew
        self._letters.difference_update(positions)

    def forget(self, through: Position) -> None:
        """Forget those up to `through`: no consumer begins there any more."""
        self._positions.discard_through(through)

    def hashed_blanks(self) -> None:
        """Note blanks among messages that count in the hash: they are there by an `Erase` that is still to come."""
        self._is_hashed = True

    def repeated(self, index: Index, batch: Accept, session: Session) -> None:
        """Have erased, in a batch that holds messages once more, what was erased before."""
        first = session.accepted.get(batch.number)
        if first is None or not self._positions:
            return
        left_out = session.left_out.get(batch.number, b"")
        positions = positions_in(first, len(batch.messages), left_out)
        places = {place for place, position in enumerate(positions) if position in self._positions}
        if places:
            self._due.append(Erasure(index, index, frozenset(), {index: places}))

    def buried(
        self, index: Index, letters: Sequence[Burial], is_kept: Callable[[Position], bool]
    ) -> None:
        """Have erased what was on its way to become a letter; note the blanks of letters that are kept."""
        erased = frozenset(each.position for each in letters if each.position in self._positions)
        if erased:
            self._due.append(Erasure(index, index, erased, {}))
        self._letters.update(
            each.position for each in letters if is_blank(each.message) and is_kept(each.position)
        )

    def applied(self, index: Index, command: Command, consumers: Container[str]) -> None:
        """Record where a replay's search text is logged. `consumers` are the names after applying `command`.

        A request can be logged twice, even after its replay has ended, or have no effect.
        """
        order = command.command if isinstance(command, Once) else command
        for each in order.consumers if isinstance(order, Define) else ():
            if options.REPLAY_TEXT.of(each) is None:
                continue
            if each.name not in consumers:
                self._erase_texts(index, index)
                continue
            self._texts.setdefault(each.name, []).append(index)
            if has_erased_text(each):
                self._erased_texts.add(each.name)

    def dismissed(self, index: Index, consumer: Consumer, rows: Rows) -> None:
        """Schedule the erasure of a replay's search text: the entry at `index` ends the replay."""
        name = consumer.definition.name
        self._erased_texts.discard(name)
        logged = self._texts.pop(name, [])
        if consumer.is_choosy and consumer.is_restored:
            # It was defined at some time after the last message that it takes.
            last = options.REPLAY_THROUGH.of(consumer.definition) or 0
            is_known = rows.first <= last <= rows.last
            self._erase_texts(rows.place(Position(last)).index if is_known else 1, index)
        else:
            for each in logged:
                self._erase_texts(each, each)

    def _erase_texts(self, first_index: int, last_index: int) -> None:
        self._due.append(Erasure(first_index, last_index, frozenset(), {}, is_of_texts=True))

    def relocated(
        self, index: Index, positions: Sequence[Position], adopted: Container[Position],
        beginning: Position,
    ) -> None:  # fmt: skip
        """Erase the copies in a `Relocate` entry whose messages were erased while it was in flight.

        Up to `beginning` erased positions are not recorded, so every unused copy there is erased.
        """
        places = {
            place
            for place, position in enumerate(positions)
            if position not in adopted and (position <= beginning or position in self._positions)
        }
        if places:
            self._due.append(Erasure(index, index, frozenset(), {index: places}))

    def again(self, index: Index, rows: Rows) -> None:
        """Have all that is remembered erased once more up to an entry that came from a peer: it may not have done it."""
        places: dict[int, set[int]] = {}
        positions: set[int] = set()
        for first, last in self._positions:
            for position in range(first, last + 1):
                place = rows.place(Position(position))
                if place.index <= index:
                    positions.add(position)
                    places.setdefault(place.index, set()).add(place.offset)
        if positions:
            self._due.append(Erasure(min(places), index, frozenset(positions), places))

    # --- Asking -------------------------------------------------------------------------------------

    def ranges(self) -> RangeSet:
        """Return the erased positions."""
        return self._positions

    def take_due(self) -> list[Erasure]:
        """Return what is to be erased since this was asked last."""
        due, self._due = self._due, []
        return due

    def state(self) -> bytes:
        """Return it as bytes, none while there is none."""
        return self._positions.to_bytes()

    def restore(self, state: bytes) -> None:
        """Become, from empty, what `state` says. Raises MalformedError if it cannot be."""
        try:
            self._positions = RangeSet.from_bytes(state)
        except ValueError as error:
            raise MalformedError(f"erased messages: {error}") from error
