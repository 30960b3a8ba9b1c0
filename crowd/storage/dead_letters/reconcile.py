"""Background check of stored dead-letter payloads against the replicated state (ledger).

Reconciliation walks both sides in ascending number, a page at a time, and compares only the stored
hashes. It runs after startup, after a snapshot is installed, and after corruption; at other times,
applying log entries keeps the two in sync. Scrubbing continuously hashes the payloads themselves.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.ledger import Ledger
    from crowd.storage.dead_letters.interfaces import DeadLetterNumber, NumberedHash
    from crowd.storage.dead_letters.store import DeadLetterStore

STORED_PER_STEP: Final = 128
"""Stored hashes compared per reactor iteration. A ledger lookup takes about ten microseconds."""
EXPECTED_PER_STEP: Final = 1024
"""Maximum ledger records compared per iteration when few are stored: about a millisecond."""


@dataclass(eq=False)
class PayloadConsistencyChecker:
    """Background check of stored dead-letter payloads against the replicated state.

    It deletes orphaned payloads, and reports missing or corrupt ones to `on_missing`.
    """

    _store: DeadLetterStore
    _ledger: Ledger
    _on_missing: Callable[[Iterable[DeadLetterNumber]], object]

    def __post_init__(self) -> None:
        self._generation = self._cursor = self._last_scrubbed = 0
        self._numbers: list[int] = []
        self.is_done = self._is_scrubbing = False

    def restart_comparison_with_ledger(self) -> None:
        """Restart the comparison of stored payloads with the replicated dead-letter list."""
        self._generation += 1
        # Sorting a million numbers takes 10 ms, negligible next to restoring the ledger.
        self._numbers = sorted(self._ledger.dead_letters)
        self._cursor = 0
        self.is_done = not self._numbers
        self._start_comparing_next_page(0)

    def _start_comparing_next_page(self, after: DeadLetterNumber) -> None:
        self._store.list_hashes(
            after,
            STORED_PER_STEP,
            partial(self._compare_stored_hashes_with_ledger, self._generation),
        )

    def _compare_stored_hashes_with_ledger(
        self, restart_generation: int, stored_hashes: list[NumberedHash]
    ) -> None:
        """Find missing and orphaned payloads in one page of hashes, unless restarted since."""
        if restart_generation != self._generation:
            return
        upto = stored_hashes[-1][0] if len(stored_hashes) == STORED_PER_STEP else None
        end = len(self._numbers) if upto is None else bisect_right(self._numbers, upto)
        if end - self._cursor > EXPECTED_PER_STEP:
            end = self._cursor + EXPECTED_PER_STEP
            upto = self._numbers[end - 1]
        expected, self._cursor = self._numbers[self._cursor : end], end
        stored = dict(
            stored_hashes if upto is None else [item for item in stored_hashes if item[0] <= upto]
        )
        self._delete_orphans_and_report_missing(expected, stored)
        if upto is None:
            self._numbers, self.is_done = [], True
        else:
            self._start_comparing_next_page(upto)

    def _delete_orphans_and_report_missing(
        self,
        expected_numbers: list[DeadLetterNumber],
        stored_sha256s: dict[DeadLetterNumber, bytes],
    ) -> None:
        letters, store = self._ledger.dead_letters, self._store
        missing = [
            number
            for number in expected_numbers
            # The ledger may have changed since `restart`; new payloads are stored when applied.
            if number in letters
            and not letters.is_blank(number)  # a peer could supply only the tombstone
            and not store.is_write_pending(number)
            and stored_sha256s.get(number) != letters[number].sha256
        ]
        orphaned = [
            number
            for number in stored_sha256s
            if not letters.needs_payload(number) and not store.is_write_pending(number)
        ]
        if missing:
            self._on_missing(missing)
        if orphaned:
            store.queue_payload_writes_and_deletes((), orphaned)

    def scrub_a_few_payloads(self) -> None:
        """Verify the next few payloads in rotation, unless the previous call is still in flight."""
        if not self._is_scrubbing and self._ledger.dead_letters:
            self._is_scrubbing = True
            self._store.find_corrupt_payloads(self._last_scrubbed, self._on_payloads_verified)

    def _on_payloads_verified(
        self, last_checked: DeadLetterNumber, corrupt_numbers: list[DeadLetterNumber]
    ) -> None:
        self._is_scrubbing, self._last_scrubbed = False, last_checked
        letters, store = self._ledger.dead_letters, self._store
        if found := [n for n in corrupt_numbers if n in letters and not store.is_write_pending(n)]:
            self._on_missing(found)
