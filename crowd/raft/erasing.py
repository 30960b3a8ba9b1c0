"""Takes what was erased out of this node's log, while the node goes on.

Decides where a message's copies are: in its own entry; in the entry that made a letter of it; and where its batch was
proposed again, or its producer posted it again under the same key. What came again has no position, and nobody reads it.
So all of that goes, whatever it is a copy of: the first one's entry may have left the log, and its key be forgotten.
Leaves which messages are erased to the ledger (`crowd.ledger.erasures.Erasure`), and the files to ``journal``.

Copies can be anywhere between a message's entry and the one that erases it. All of these are read, a piece at a time.
Those that come later the ledger knows by itself. No checkpoint covers an `Erase` before all of that is done, so a node
that ends meanwhile begins again with it.

The search text of a replay that has ended is erased too, by every sweep that passes its definition.

In the reactor only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.config.replays import without_text
from crowd.model.blank import blank_letters, blank_messages
from crowd.model.command import (
    Accept,
    Bury,
    Define,
    Index,
    Once,
    Relocate,
    encode_command,
    open_entry,
    read_command,
    stamp,
)
from crowd.model.errors import DamagedEntryError
from crowd.raft.ports import REGULAR

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.ledger import Ledger
    from crowd.ledger.erasures import Erasure
    from crowd.model.clock import Clock, Timer
    from crowd.raft.journal import Journal
    from crowd.raft.journal.shape import Entry

PIECE_BYTES: Final = 256 << 10
"""Read in one turn: about a millisecond."""
PAUSE_S: Final = 0.01
"""Between two pieces. A gigabyte takes a minute, and a tenth of the reactor's time."""
AGAIN_S: Final = 0.5
"""Until an entry is tried again that is damaged, not durable, or in the log's last batch."""
DAMAGED_S: Final = 60.0
"""So long a damaged entry is waited for: a peer may have it. Then it is passed over."""
_KIND_AT: Final = len(REGULAR) + len(stamp(0)) + 1
_WITH_MESSAGES: Final = (3, 13, 24)
"""The first byte of the kinds that hold messages: `Accept`, `Bury`, and `Relocate` (in CBOR, every kind from 24 on)."""
_ONCE: Final = 20
"""The kind of an operator's request, which may define a replay."""


class _Sweep:
    """One way through the log, for one erasure or more."""

    def __init__(self, erasures: Sequence[Erasure], first_index: int) -> None:
        self._positions = frozenset().union(*(each.positions for each in erasures))
        self._places: dict[int, set[int]] = {}
        for erasure in erasures:
            for index, places in erasure.places.items():
                self._places.setdefault(index, set()).update(places)
        self.is_of_texts = all(each.is_of_texts for each in erasures)
        self._kinds = (_ONCE,) if self.is_of_texts else (_ONCE, *_WITH_MESSAGES)
        self._released_below = max(each.released_below for each in erasures)
        self.next_index = min(each.first_index for each in erasures)
        if self._released_below:
            self.next_index = first_index
        self.last_index = max(each.last_index for each in erasures)

    def blank(self, entry: Entry, ledger: Ledger) -> Entry | None:
        """Return an entry without what was erased; None if it says nothing of that."""
        command, index, term = entry
        if len(command) <= _KIND_AT or command[_KIND_AT] not in self._kinds:
            return None
        log_time_us, body = open_entry(command, len(REGULAR))
        value = read_command(body)
        if isinstance(value, Accept):
            value = blank_messages(value, self._places_in(value, index, ledger))
        elif isinstance(value, Relocate):
            erased = {at for at, each in enumerate(value.positions) if each in self._positions}
            value = blank_messages(value, erased | self._places.get(index, set()))
        elif isinstance(value, Bury):
            value = blank_letters(
                value,
                lambda position: index < self._released_below or position in self._positions,
            )
        elif isinstance(value, Once) and isinstance(value.command, Define):
            consumers = tuple(
                without_text(each) if ledger.consumer_id(each.name) is None else each
                for each in value.command.consumers
            )
            value = Once(value.order, msgspec.structs.replace(value.command, consumers=consumers))
        blank = REGULAR + stamp(log_time_us) + encode_command(value)
        assert len(blank) == len(command)
        return None if blank == command else (blank, index, term)

    def _places_in(self, batch: Accept, index: int, ledger: Ledger) -> set[int]:
        if index < self._released_below:
            return set(range(len(batch.messages)))
        own = self._places.get(index, set())
        here, places = Index(index), range(len(batch.messages))
        if ledger.position_from(Index(index + 1), 0) - ledger.position_from(here, 0) == len(places):
            return own
        return own | {place for place in places if not ledger.is_stored(here, place)}


class Erasing:
    """What is left to erase in one node's log."""

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        journal: Journal,
        ledger: Ledger,
        damaged: Callable[[DamagedEntryError], object],
        done: Callable[[], object],
    ) -> None:
        """`damaged` is told of entries that can't be read; `done` is called when all is erased."""
        self._clock = clock
        self._journal = journal
        self._ledger = ledger
        self._damaged = damaged
        self._done = done
        self._due: list[Erasure] = []
        self._sweep: _Sweep | None = None
        self._timer: Timer | None = None
        self._is_rewriting = False
        self._damaged_since_s: float | None = None
        self._unreadable: set[int] = set()

    @property
    def entries_left(self) -> int:
        """How many entries are still to be looked through, about."""
        sweep = self._sweep
        left = 0 if sweep is None else sweep.last_index - sweep.next_index + 1
        return left + sum(each.last_index - each.first_index + 1 for each in self._due)

    @property
    def unreadable_entries(self) -> int:
        """How many damaged entries were skipped, are still in the log, and may hold erased content."""
        return sum(index >= self._journal.first_index for index in self._unreadable)

    def done_through(self, index: int) -> bool:
        """Tell whether all is erased that entries up to `index` ask for."""
        sweep = self._sweep
        is_done = sweep is None or sweep.last_index > index
        return is_done and all(each.last_index > index for each in self._due)

    def have(self, erasures: Sequence[Erasure]) -> None:
        """Erase this as well."""
        if erasures:
            self._due += erasures
            self._soon(0.0)

    def begin_anew(self) -> None:
        """Forget what was to be erased: the log is another one."""
        self._due, self._sweep = [], None

    def close(self) -> None:
        """Do nothing more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _soon(self, delay_s: float) -> None:
        # One rewrite at a time: each completion advances the sweep, so two at once would skip an entry.
        if self._timer is None and not self._is_rewriting:
            self._timer = self._clock.callLater(delay_s, self._go_on)

    def _go_on(self) -> None:
        self._timer = None
        if self._sweep is None:
            if not self._due:
                return
            # Texts get sweeps of their own: they must not widen the range in which messages are blanked.
            texts = [each for each in self._due if each.is_of_texts]
            messages = [each for each in self._due if not each.is_of_texts]
            chosen, self._due = (messages, texts) if messages else (texts[:1], texts[1:])
            self._sweep = _Sweep(chosen, self._journal.first_index)
        if self._look(self._sweep):
            return
        if not self._sweep.is_of_texts:
            self._log.info(
                "erased what was to be erased, up to entry {index}", index=self._sweep.last_index
            )
        self._sweep = None
        self._done()
        self._soon(0.0)

    def _look(self, sweep: _Sweep) -> bool:
        """Look through the next piece, and see to it that this goes on; False if there is none."""
        sweep.next_index = max(sweep.next_index, self._journal.first_index)
        if sweep.next_index > sweep.last_index:
            return False
        if sweep.next_index > self._journal.durable_index:
            self._soon(AGAIN_S)
            return True
        try:
            entries = self._journal.entries(sweep.next_index, PIECE_BYTES)
        except DamagedEntryError as error:
            self._wait_for(sweep, error)
            return True
        self._damaged_since_s = None
        for entry in entries:
            if entry[1] > min(sweep.last_index, self._journal.durable_index):
                break
            self._unreadable.discard(entry[1])
            blank = sweep.blank(entry, self._ledger)
            if blank is not None:
                self._is_rewriting = True
                self._journal.replace(blank, lambda is_whole: self._replaced(sweep, is_whole))
                return True
            sweep.next_index = entry[1] + 1
        self._soon(PAUSE_S)
        return True

    def _replaced(self, sweep: _Sweep, is_whole: bool) -> None:  # noqa: FBT001  a writer's report
        self._is_rewriting = False
        sweep.next_index += is_whole  # harmless if a snapshot has replaced the sweep
        self._soon(0.0 if is_whole else AGAIN_S)

    def _wait_for(self, sweep: _Sweep, error: DamagedEntryError) -> None:
        """Have a damaged entry mended, and pass over it if nobody has it."""
        self._damaged(error)
        now_s = self._clock.seconds()
        if self._damaged_since_s is None:
            self._damaged_since_s = now_s
        elif now_s - self._damaged_since_s >= DAMAGED_S:
            self._log.warn(
                "entry {index} is damaged, and may hold what was to be erased", index=error.index
            )
            self._damaged_since_s = None
            self._unreadable.add(error.index)
            sweep.next_index += 1
        self._soon(AGAIN_S)
