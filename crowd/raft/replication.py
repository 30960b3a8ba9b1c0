"""Leader side of log replication: follower progress and flow control.

For each follower, the leader probes, streams entries or requests a snapshot. The rules are those
for leaders in figure 2 of the Raft paper. The probing and replicating states are those of
``tracker/progress.go`` in etcd's raft. Fixes defects L1 to L4 and L10. Reactor thread only.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.errors import CorruptEntryError, PeerRejectedError
from crowd.peers.wire import AppendEntries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.peers.wire import AppendResponse
    from crowd.raft.interfaces import Log, LogEntry, Outbox, RaftNodeCallbacks

BATCH_BYTES_MAX: Final = 1 << 20
"""Maximum bytes of entries in one message after its first entry, to keep messages near 1 MiB."""
WINDOW_MESSAGES: Final = 64
WINDOW_BYTES: Final = 8 << 20
"""Limits on unacknowledged entries per follower (defect L3): enough to cover a slow fsync, but
little to lose on a dead connection.
"""

FollowerLogMatches = bool


class FlowControlWindow(NamedTuple):
    """Flow control limits: bytes per message, and messages and bytes in flight per follower."""

    batch_bytes: int = BATCH_BYTES_MAX
    messages: int = WINDOW_MESSAGES
    size_bytes: int = WINDOW_BYTES


DEFAULT_WINDOW: Final = FlowControlWindow()


@dataclass(slots=True)
class FollowerProgress:
    """The leader's view of one follower's log: Raft's nextIndex (`next`) and matchIndex (`acked`).

    Invariant: acked < next. While probing, only one empty message is in flight and `next` only
    decreases. While replicating, `next` only increases (pysyncobj defect L1).
    """

    next: int
    acked_before: int = 0
    """The highest index that the follower acknowledged to this leader on earlier connections."""
    acked: int = 0
    probing: bool = True
    probe_sent: bool = False
    commit_sent: int = 0
    sent_us: int = 0
    """When the last acknowledged heartbeat was sent, in monotonic microseconds."""
    config_index: int = 0
    has_all_payloads: bool = False
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    """(last index, bytes) of each unacknowledged message."""

    def start_probing_for_log_match(self, next_index: int) -> None:
        self.next = max(self.acked + 1, next_index)
        self.probing = True
        self.probe_sent = False
        self.in_flight.clear()

    @property
    def in_flight_bytes(self) -> int:
        return sum(size for _, size in self.in_flight)


@dataclass(eq=False)
class Replication:
    """Sender of the leader's entries and heartbeats to followers. `_now` is monotonic seconds."""

    _log: Log
    _outbox: Outbox
    _host: RaftNodeCallbacks
    _now: Callable[[], float]
    _window: FlowControlWindow

    def __post_init__(self) -> None:
        self.connected: set[str] = set()
        self._cached_message: AppendEntries
        self._cached_key: tuple[int, ...] = ()
        self.term = 0
        """The term in which this node is leader."""
        self.commit_index = 0
        self.followers: dict[str, FollowerProgress] = {}

    def start_term(self, term: int) -> None:
        """Start leading in `term`, and reset every follower's progress."""
        self.term = term
        self.followers = {}
        self.set_followers(self._host.membership.followers)

    def set_followers(self, peers: Iterable[str]) -> None:
        """Set the members to replicate to, keeping the progress of those already known."""
        known = self.followers
        for peer in sorted(known.keys() - set(peers)):
            # A last heartbeat tells a removed member that its removal is committed.
            self._replicate_to_follower(peer, heartbeat=True)
        self.followers = {
            peer: known.get(peer) or FollowerProgress(self._log.last_index + 1)
            for peer in sorted(peers)
        }

    def on_peer_connected(self, peer: str) -> None:
        """Record a new connection and reset the peer's progress, as earlier messages may be lost."""
        self.connected.add(peer)
        known = self.followers.get(peer)
        if known is not None:
            self.followers[peer] = FollowerProgress(
                self._log.last_index + 1, max(known.acked_before, known.acked)
            )

    def on_peer_disconnected(self, peer: str) -> None:
        self.connected.discard(peer)

    def on_append_response(self, peer: str, message: AppendResponse) -> FollowerLogMatches:
        """Update a follower's progress from its response; return whether its log matches.

        Raises PeerRejectedError, changing nothing, if it acknowledges entries beyond the leader's
        log.
        """
        progress = self.followers.get(peer)
        if progress is None:
            return False
        if message.success and message.next_index > self._log.last_index + 1:
            raise PeerRejectedError(
                f"the peer acknowledged log entry {message.next_index - 1}, but the log ends at "
                f"{self._log.last_index}"
            )
        progress.config_index = max(progress.config_index, message.config_index)
        progress.has_all_payloads = message.has_all_payloads
        if message.sent_us:
            progress.sent_us = max(progress.sent_us, message.sent_us)
            progress.probe_sent = False
        if not message.success:
            if message.next_index <= progress.acked_before:
                # The follower lost entries: its log matched up to `acked_before`, and only a
                # newer leader could have truncated it.
                self._host.on_follower_lost_entries(
                    peer, message.next_index - 1, progress.acked_before
                )
                progress.acked_before = 0
            if message.next_index > progress.acked:  # D10: never go below the acknowledged index
                progress.start_probing_for_log_match(min(message.next_index, progress.next))
            return False
        if message.sent_us:
            progress.probing = False
        progress.acked = max(progress.acked, message.next_index - 1)
        progress.next = max(progress.next, message.next_index)
        while progress.in_flight and progress.in_flight[0][0] <= progress.acked:
            progress.in_flight.popleft()
        return True

    def follower_needs_entries_or_probe(self, peer: str) -> bool:
        progress = self.followers.get(peer)
        return progress is not None and (progress.next <= self._log.last_index or progress.probing)

    def send_heartbeats(self) -> None:
        for peer in self.followers:
            self._replicate_to_follower(peer, heartbeat=True)

    def send_new_entries(self) -> None:
        """Send new entries or a new commit index now; pysyncobj waits for a heartbeat (defect L7)."""
        for peer in self.followers:
            self._replicate_to_follower(peer, heartbeat=False)

    def _replicate_to_follower(self, peer: str, *, heartbeat: bool) -> None:
        progress = self.followers[peer]
        if peer not in self.connected:
            return
        sent_us = int(self._now() * 1e6) if heartbeat else 0
        start_index = max(self._log.first_index, self._host.snapshot_index())
        if progress.next <= start_index:
            # The next entry is compacted, or about to be. Heartbeats continue from the snapshot's
            # index, and the follower rejects them until it has installed the snapshot.
            self._host.on_follower_needs_snapshot(peer)
            if heartbeat:
                self._send_append_entries(peer, start_index, sent_us)
            return
        if progress.probing:
            if heartbeat or not progress.probe_sent:
                progress.probe_sent = True
                sent_us = sent_us or int(self._now() * 1e6)
                self._send_append_entries(peer, progress.next - 1, sent_us)
            return
        sent = False
        while (
            progress.next <= self._log.last_index
            and len(progress.in_flight) < self._window.messages
            and progress.in_flight_bytes < self._window.size_bytes
            and self._outbox.has_send_capacity(peer)
        ):
            try:
                self._send_append_entries(peer, progress.next - 1, sent_us, with_entries=True)
            except CorruptEntryError as error:
                self._host.on_corrupt_entry(error)  # it will be sent after the repair
                break
            sent_us, sent = 0, True
        if sent:
            return
        if sent_us or (
            progress.commit_sent < self.commit_index
            and self._host.needs_commit_index_now(peer, progress.commit_sent)
        ):
            self._send_append_entries(peer, progress.next - 1, sent_us)

    def _send_append_entries(
        self, peer: str, prev_index: int, sent_us: int, *, with_entries: bool = False
    ) -> None:
        """Send a follower one batch of the entries after `prev_index`, or else an empty message.

        `sent_us` is the send time of a heartbeat or probe, and 0 for any other message.
        """
        progress, last_index = self.followers[peer], self._log.last_index if with_entries else 0
        message = self._build_append_entries(prev_index, sent_us, last_index)
        if self._outbox.send(peer, message):
            progress.commit_sent = self.commit_index
            if entries := message.entries:
                progress.next = entries[-1][1] + 1
                size = sum(len(entry[0]) for entry in entries)
                progress.in_flight.append((progress.next - 1, size))

    def _build_append_entries(
        self, prev_index: int, sent_us: int, last_index: int
    ) -> AppendEntries:
        """Build an AppendEntries message, reusing the previous one if the arguments are the same.

        Caching is safe because a leader's log is append-only within a term.
        """
        cache_key = (self.term, self.commit_index, prev_index, sent_us, last_index)
        if cache_key != self._cached_key:
            entries: Iterable[LogEntry] = ()
            if last_index:
                entries = self._log.entries(prev_index + 1, self._window.batch_bytes)
            self._cached_message = AppendEntries(
                term=self.term,
                commit_index=self.commit_index,
                prev_index=prev_index,
                prev_term=self._log.term_at(prev_index),
                sent_us=sent_us,
                entries=tuple(entries),
            )
            self._cached_key = cache_key
        return self._cached_message
