"""The Raft engine's interface to dead letter payloads. Reactor thread only.

A node is complete (`NodeLetters.whole`) when it has the payload of every letter in its ledger,
either in the letter store or in log entries that no checkpoint covers yet.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from crowd.storage.letters.fetching import LetterFetcher
from crowd.storage.letters.reconcile import LetterReconciler, LetterScrubber
from crowd.storage.letters.store import CACHE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.clock import Clock
    from crowd.peers.wire import PeerMessage
    from crowd.storage.letters.interfaces import LetterLedger
    from crowd.storage.letters.store import LetterStore


class NodeLetters:
    """This node's letter payloads. `changed` is called when a write or read completes."""

    def __init__(
        self,
        clock: Clock,
        store: LetterStore,
        ledger: LetterLedger,
        send: Callable[[str, PeerMessage], bool],
        peers: Callable[[], Sequence[str]],
        changed: Callable[[], object],
    ) -> None:
        """Wire up the components. `peers()` returns the names of the connected members."""
        self._store = store
        self._ledger = ledger
        self._changed = changed
        self._fetcher = LetterFetcher(clock, store, ledger, send, peers)
        self._reconciler = LetterReconciler(store, ledger, self._fetcher.lack)
        self._scrubber = LetterScrubber(store, ledger, self._fetcher.lack)
        self._reading: dict[int, int] = {}
        store.on_durable = self._on_durable
        store.on_damaged = self.begin
        self.asked, self.fetched = self._fetcher.asked, self._fetcher.on_fetched
        self.left = self._fetcher.left
        self.durable_through = store.durable_through

    def begin(self) -> None:
        """Start reconciling the store with a new or freshly restored ledger."""
        self._fetcher.forget()
        self._reconciler.begin()

    def apply(self, index: int, kept: Sequence[tuple[int, bytes]], gone: Sequence[int]) -> None:
        """Store the letters that the entry at `index` added, and delete those it removed."""
        self._store.change(kept, gone, index=index)
        self._fetcher.have(gone)

    def look(self) -> None:
        """Retry fetches and out-of-space writes, and scrub a few letters. Call periodically."""
        self._store.retry()
        self._fetcher.look()
        self._scrubber.step()

    def letter(self, number: int) -> bytes | None:
        """Return a letter's verified payload, or None if it is not in memory.

        A miss starts a read or fetch; call again after `changed` fires. Also returns None if the
        ledger has no such letter.
        """
        letter = self._ledger.letters.get(number)
        if letter is None:
            return None
        message = self._store.cached(number)
        if message is not None:
            return message
        if self._fetcher.is_missing(number):
            self._fetcher.first(number)
        elif number not in self._reading and self._may_read(letter.size):
            reads = self._store.read(number, letter.sha256, partial(self._on_read, number))
            if reads:
                self._reading[number] = letter.size
        return None

    def _may_read(self, size_bytes: int) -> bool:
        """Return whether one more read fits in the cache along with those in flight."""
        reading_bytes = sum(self._reading.values())
        return not reading_bytes or reading_bytes + size_bytes <= CACHE_BYTES_MAX

    def _on_read(self, number: int, found: bytes | None) -> None:
        self._reading.pop(number, None)
        if found is None and number in self._ledger.letters and not self._store.is_pending(number):
            self._fetcher.lack([number])
            self._fetcher.first(number)
        self._changed()

    def _on_durable(self, numbers: Iterable[int]) -> None:
        self._fetcher.have(numbers)
        self._fetcher.look()
        self._changed()

    # --- Status ---------------------------------------------------------------------------------

    @property
    def whole(self) -> bool:
        """Whether the payload of every letter in the ledger is in the local store or log."""
        return self._reconciler.is_done and not self._fetcher.lacking

    @property
    def lacking(self) -> int:
        """The number of letters known to be missing. A lower bound while `whole` is False."""
        return self._fetcher.lacking

    @property
    def fetched_letters(self) -> int:
        """The number of letters fetched from peers since startup."""
        return self._fetcher.fetched

    @property
    def pending_bytes(self) -> int:
        """The size of the payloads that are not yet durable."""
        return self._store.pending_bytes

    @property
    def holds(self) -> bool:
        """Whether applying entries must pause until buffered payloads are written."""
        return self._store.holds

    @property
    def stuck(self) -> bool:
        """Whether applying is paused and the disk is full or stalled."""
        return self._store.holds and (self._store.full or self._store.disk.hangs)

    @property
    def waits_for(self) -> str:
        """A description of the disk problem while `stuck` is true."""
        return "no space" if self._store.full else self._store.disk.words
