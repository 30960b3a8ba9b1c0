"""Online repair of corrupt log entries from a peer's copy (invariant I8). Reactor thread only.

An entry found corrupt, by a read or by the scrub, is committed, so every member that still has it
has the same bytes. This node requests them from its peers in rotation, and the journal writes them
in place and reads them back. Until then the entry is neither sent nor applied, and the node does
not campaign.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.errors import CorruptEntryError, PeerRejectedError
from crowd.peers.wire import EntryFetched, FetchEntry

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.model.clock import Clock
    from crowd.peers.wire import PeerMessage
    from crowd.storage.journal import Journal

REQUEST_TIMEOUT_S: Final = 0.5
"""Time to wait for a peer's response before trying the next peer."""
REREAD_INTERVAL_S: Final = 10.0
"""Interval between re-reads of an entry while no peer is connected, since read errors can be
transient. Each read may block the reactor for as long as the disk retries.
"""
REQUESTS_IN_FLIGHT_MAX: Final = 16
"""Maximum entries requested at once, lowest index first: at most 16 MiB in flight."""
CORRUPT_ENTRIES_MAX: Final = 100_000
"""Maximum corrupt entries tracked. Beyond this, online repair is futile: see ``crowd repair``."""


@dataclass(eq=False)
class CorruptEntryFetcher:
    """Client that replaces this node's corrupt log entries with copies from the connected peers.

    `_is_wrongly_blanked(index, command)` returns whether an entry lacks content that is still
    needed. Such a copy is neither served nor accepted.
    """

    _clock: Clock
    _journal: Journal
    _send: Callable[[str, PeerMessage], bool]
    _peers: Callable[[], Sequence[str]]
    _on_entry_repaired: Callable[[int], object]
    _on_log_intact: Callable[[], object]
    _is_wrongly_blanked: Callable[[int, bytes], bool] = lambda _index, _command: False

    _log = Logger()

    def __post_init__(self) -> None:
        self._requested_s: dict[int, float] = {}  # by the index of each corrupt entry
        self._peer_rotation = self.repaired_entries = 0

    @property
    def corrupt_entry_count(self) -> int:
        return len(self._requested_s)

    @property
    def highest_corrupt_index(self) -> int:
        return max(self._requested_s, default=0)

    def on_corrupt_entry(self, error: CorruptEntryError) -> None:
        """Record a corrupt entry and request it from a peer."""
        if error.index in self._requested_s or len(self._requested_s) >= CORRUPT_ENTRIES_MAX:
            return
        self._log.error("{error}; requesting a copy of entry {index} from peers",
                        error=error, index=error.index)  # fmt: skip
        self._requested_s[error.index] = float("-inf")
        self.send_due_requests()

    def send_due_requests(self) -> None:
        """Ask peers for copies of this node's corrupt log entries, oldest first. Call periodically.

        After a timeout another peer is asked. Without peers, the entries are reread from disk.
        """
        now_s = self._clock.seconds()
        peers = self._peers()
        for index in sorted(self._requested_s)[:REQUESTS_IN_FLIGHT_MAX]:
            if not self._journal.first_index <= index <= self._journal.last_index:
                self._mark_entry_repaired(index)  # compacted or truncated in the meantime
            elif peers and now_s - self._requested_s[index] >= REQUEST_TIMEOUT_S:
                self._peer_rotation += 1
                if self._send(peers[self._peer_rotation % len(peers)], FetchEntry(index=index)):
                    self._requested_s[index] = now_s
            elif not peers and now_s - self._requested_s[index] >= REREAD_INTERVAL_S:
                self._requested_s[index] = now_s
                self._reread_from_disk(index)

    def _reread_from_disk(self, index: int) -> None:
        self._journal.drop_page_cache(index)
        try:
            self._journal.entry(index)
        except CorruptEntryError:
            return
        self._mark_entry_repaired(index)

    def on_fetch_request(self, peer: str, index: int, commit_index: int) -> None:
        """Respond to a peer's `FetchEntry` if this node has the entry and knows it to be committed.

        The peer's commit index may be ahead of this node's, in which case it retries.
        """
        if not self._journal.first_index <= index <= min(commit_index, self._journal.last_index):
            return
        try:
            command, _, term = self._journal.entry(index)
        except CorruptEntryError as error:
            self.on_corrupt_entry(error)
            return
        if not self._is_wrongly_blanked(index, command):
            self._send(peer, EntryFetched(command=command, index=index, term=term))

    def on_fetch_response(self, message: EntryFetched) -> None:
        """Write a peer's copy of a requested entry. Unrequested entries are ignored."""
        index, journal = message.index, self._journal
        if index not in self._requested_s or not journal.first_index <= index <= journal.last_index:
            return
        if journal.term_at(index) != message.term:
            raise PeerRejectedError(
                f"the peer sent log entry {index} with term {message.term}; expected term "
                f"{journal.term_at(index)}"
            )
        if self._is_wrongly_blanked(index, message.command):
            return  # the request times out, and goes to the next peer
        journal.repair_entry(
            (message.command, index, message.term),
            partial(self._on_corrupt_entry_overwritten, index),
        )

    def _on_corrupt_entry_overwritten(self, index: int, succeeded: bool) -> None:  # noqa: FBT001  callback
        if succeeded and index in self._requested_s:
            self.repaired_entries += 1
            self._log.info("repaired log entry {index} from a peer", index=index)
            self._mark_entry_repaired(index)
            self._on_entry_repaired(index)

    def _mark_entry_repaired(self, index: int) -> None:
        del self._requested_s[index]
        if not self._requested_s:
            self._on_log_intact()
