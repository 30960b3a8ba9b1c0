"""Access to dead-letter payloads: from the local store or, if missing, from a peer.

A number and a hash identify a payload, so any peer can supply it. A peer without the payload sends
an empty response. If no peer has it because a later entry removed the dead letter, this node stops
trying once it applies that entry. Reactor thread only.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.logger import Logger

from crowd.model.errors import PeerRejectedError
from crowd.peers.wire import DeadLetterFetched, FetchDeadLetter
from crowd.storage.dead_letters.reconcile import PayloadConsistencyChecker
from crowd.storage.dead_letters.store import CACHE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.ledger import Ledger
    from crowd.model.clock import Clock
    from crowd.peers.wire import PeerMessage
    from crowd.storage.dead_letters.interfaces import DeadLetterNumber, NumberedPayload
    from crowd.storage.dead_letters.store import DeadLetterStore

REQUESTS_IN_FLIGHT_MAX: Final = 64
"""Maximum concurrent payload requests to peers. Pipelining saves a round trip for each."""
REQUESTED_BYTES_MAX: Final = 4 << 20
"""No new request is sent once this many bytes are in flight: a peer connection's capacity."""
REQUEST_TIMEOUT_S: Final = 3.0
"""Timeout of a payload request: a second for the largest at 20 MiB/s, plus the peer's delay."""
RETRY_DELAY_S: Final = 1.0
"""Delay before requesting a payload again that no peer had."""
SERVED_BYTES_MAX: Final = 32 << 20
"""Maximum bytes being read for peers. Further requests are dropped, and the peer retries."""


class _PeerPayloadRequest(NamedTuple):
    peer: str
    sent_s: float
    size: int
    tried: set[str]


@dataclass(eq=False)
class DeadLetterPayloadManager:
    """This node's copies of the dead letters' bytes, kept in step with the replicated state.

    It reads them from the local disk, fetches missing ones from the connected `peers()`, and serves
    those peers' requests. `on_changed` is called when a write or read completes.
    """

    _clock: Clock
    _store: DeadLetterStore
    _ledger: Ledger
    _send: Callable[[str, PeerMessage], bool]
    _peers: Callable[[], Sequence[str]]
    _on_changed: Callable[[], object]

    _log = Logger()

    def __post_init__(self) -> None:
        self._reconciler = PayloadConsistencyChecker(
            self._store, self._ledger, self._start_fetching
        )
        self._reading: dict[int, int] = {}  # the size of each payload being read from disk
        self._missing: set[int] = set()
        self._due: deque[tuple[int, set[str]]] = deque()  # with the peers already tried
        self._requests: dict[int, _PeerPayloadRequest] = {}
        self._backing_off: deque[tuple[float, int]] = deque()
        self._prioritized: set[int] = set()
        self._peer_rotation = self._served_bytes = self.fetched_from_peers_count = 0
        self._store.on_durable = self._on_payloads_durable
        self._store.on_table_recreated = self.start_payload_consistency_check
        self.is_durable_through = self._store.is_durable_through

    def start_payload_consistency_check(self) -> None:
        """Start looking for payloads that are missing on disk, or belong to no dead letter."""
        self._missing.clear()
        self._due.clear()
        self._requests.clear()
        self._backing_off.clear()
        self._prioritized.clear()
        self._reconciler.restart_comparison_with_ledger()

    def apply_changes(
        self, log_index: int, added: Sequence[NumberedPayload], removed: Sequence[DeadLetterNumber]
    ) -> None:
        """Store the dead letters that a log entry added, and delete those that it removed."""
        self._store.queue_payload_writes_and_deletes(added, removed, log_index=log_index)
        self._stop_fetching(removed)

    def run_periodic_tasks(self) -> None:
        """Retry due payload fetches and writes that hit a full disk; verify a few checksums."""
        self._store.retry_after_disk_full()
        self._request_missing_payloads()
        self._reconciler.scrub_a_few_payloads()

    def get_or_load_payload(self, number: DeadLetterNumber) -> bytes | None:
        """Return a dead letter's verified payload if it is in memory, otherwise start loading it.

        After None, call again once `on_changed` fires. An unknown number also returns None, and so
        does a blank dead letter, unless it replaced an intact one.
        """
        record = self._ledger.dead_letters.intact_record(number)
        if record is None:
            return None
        number = record.number
        payload = self._store.cached_payload(number)
        if payload is not None:
            return payload
        if number in self._missing:
            self._prioritize_payload_fetch(number)
        elif number not in self._reading and self._fits_in_read_cache(record.size):
            on_read = partial(self._on_payload_read, number)
            if self._store.try_start_read(number, record.sha256, on_read):
                self._reading[number] = record.size
        return None

    def _fits_in_read_cache(self, size_bytes: int) -> bool:
        """Return whether one more read fits in the cache along with those in flight."""
        reading_bytes = sum(self._reading.values())
        return not reading_bytes or reading_bytes + size_bytes <= CACHE_BYTES_MAX

    def _on_payload_read(self, number: DeadLetterNumber, payload: bytes | None) -> None:
        self._reading.pop(number, None)
        if (
            payload is None
            and self._ledger.dead_letters.needs_payload(number)
            and not self._store.is_write_pending(number)
        ):
            self._start_fetching([number])
            self._prioritize_payload_fetch(number)
        self._on_changed()

    def _on_payloads_durable(self, numbers: Iterable[DeadLetterNumber]) -> None:
        self._stop_fetching(numbers)
        self._request_missing_payloads()
        self._on_changed()

    @property
    def has_all_payloads(self) -> bool:
        """Whether this node has every dead letter's payload, in the store or still in the log."""
        return self._reconciler.is_done and not self._missing

    @property
    def not_stored_locally_count(self) -> int:
        """The number of dead-letter payloads found missing on this node so far."""
        return len(self._missing)

    @property
    def unwritten_bytes(self) -> int:
        return self._store.unwritten_bytes

    @property
    def is_write_buffer_full(self) -> bool:
        """Whether applying log entries must pause until buffered payloads are written."""
        return self._store.is_write_buffer_full

    @property
    def is_log_apply_blocked_by_disk(self) -> bool:
        """Whether no log entry can be applied, as a full or stalled disk holds up payloads."""
        return self._store.is_write_buffer_full and (
            self._store.full or self._store.disk.is_stalled
        )

    @property
    def disk_full_or_stall_reason(self) -> str:
        """Why payload writes are blocked (disk full or stalled), if `is_log_apply_blocked_by_disk`."""
        return "no space" if self._store.full else self._store.disk.stall_description

    # --- Fetching from peers ------------------------------------------------------------------

    def _start_fetching(self, numbers: Iterable[DeadLetterNumber]) -> None:
        new = [number for number in numbers if number not in self._missing]
        self._missing.update(new)
        self._due.extend((number, set()) for number in new)
        self._request_missing_payloads()

    def _prioritize_payload_fetch(self, number: DeadLetterNumber) -> None:
        """Move a missing payload to the front of the queue because a reader is waiting for it."""
        if number in self._missing and number not in self._prioritized:
            self._prioritized.add(number)
            self._due.appendleft((number, set()))
            self._request_missing_payloads()

    def _stop_fetching(self, numbers: Iterable[DeadLetterNumber]) -> None:
        """Stop fetching the payloads of these dead letters, which are now stored or deleted."""
        for number in numbers:
            self._missing.discard(number)
            self._prioritized.discard(number)
            self._requests.pop(number, None)

    def _request_missing_payloads(self) -> None:
        """Expire timed-out payload requests and send due ones, within the limits."""
        now_s = self._clock.seconds()
        for number, request in list(self._requests.items()):
            if now_s - request.sent_s >= REQUEST_TIMEOUT_S:
                self._try_another_peer(number)
        while self._backing_off and self._backing_off[0][0] <= now_s:
            self._due.append((self._backing_off.popleft()[1], set()))
        peers = self._peers()
        while self._due and peers and self._can_send_request():
            number, tried = self._due.popleft()
            if number in self._requests or not self._must_fetch_payload_from_peer(number):
                continue
            if not self._try_request_payload(number, tried, peers, now_s):
                return

    def _can_send_request(self) -> bool:
        return (
            len(self._requests) < REQUESTS_IN_FLIGHT_MAX
            and sum(request.size for request in self._requests.values()) < REQUESTED_BYTES_MAX
            and not self._store.is_write_buffer_full
            and not self._store.disk.is_stalled
        )

    def _must_fetch_payload_from_peer(self, number: DeadLetterNumber) -> bool:
        return (
            number in self._missing
            and number in self._ledger.dead_letters
            and not self._store.is_write_pending(number)
        )

    def _try_request_payload(
        self, number: DeadLetterNumber, tried_peers: set[str], peers: Sequence[str], now_s: float
    ) -> bool:
        """Request a dead letter's bytes from one of `peers` that is not in `tried_peers`.

        If all were tried, start over `RETRY_DELAY_S` after `now_s`. Returns False if the send
        failed.
        """
        untried = [peer for peer in peers if peer not in tried_peers]
        if not untried:
            self._backing_off.append((now_s + RETRY_DELAY_S, number))
            return True
        self._peer_rotation += 1
        peer = untried[self._peer_rotation % len(untried)]
        record = self._ledger.dead_letters[number]
        if not self._send(peer, FetchDeadLetter(number=number, sha256=record.sha256)):
            self._due.appendleft((number, tried_peers))
            return False
        self._requests[number] = _PeerPayloadRequest(peer, now_s, record.size, tried_peers)
        return True

    def _try_another_peer(self, number: DeadLetterNumber) -> None:
        """Requeue a request for another peer after an empty, invalid or missing response."""
        request = self._requests.pop(number, None)
        if request is not None:
            self._due.appendleft((number, request.tried | {request.peer}))

    def on_peer_disconnected(self, peer: str) -> None:
        """Redirect a disconnected peer's outstanding requests to other peers."""
        for number in [n for n, request in self._requests.items() if request.peer == peer]:
            self._try_another_peer(number)
        self._request_missing_payloads()

    def on_fetch_response(self, peer: str, message: DeadLetterFetched) -> None:
        """Verify and store a requested payload. Raises PeerRejectedError if its size is wrong."""
        number = message.number
        request = self._requests.get(number)
        if request is None or request.peer != peer:
            return
        if not message.message:
            self._try_another_peer(number)
            self._request_missing_payloads()
            return
        record = self._ledger.dead_letters.get(number)
        if record is None:
            self._requests.pop(number, None)
            return
        if len(message.message) != record.size:
            raise PeerRejectedError(
                f"the peer sent {len(message.message):,} bytes for dead letter {number}; expected {record.size:,}"
            )
        done = partial(self._on_payload_hash_checked, peer, number, message.message)
        self._store.compare_hash(message.message, record.sha256, done)

    def _on_payload_hash_checked(
        self,
        peer: str,
        number: DeadLetterNumber,
        payload: bytes,
        matches: bool,  # noqa: FBT001
    ) -> None:
        if number in self._requests and not matches:
            self._log.error(
                "{peer} sent a corrupt copy of dead letter {number}; trying another peer",
                peer=peer,
                number=number,
            )
            self._try_another_peer(number)
        elif self._requests.pop(number, None) and self._must_fetch_payload_from_peer(number):
            self.fetched_from_peers_count += 1
            self._store.queue_payload_writes_and_deletes([(number, payload)], ())
        self._request_missing_payloads()

    def on_fetch_request(self, peer: str, message: FetchDeadLetter) -> None:
        """Respond to a peer's request with the payload, or with empty bytes if it is missing."""
        number = message.number
        record = self._ledger.dead_letters.intact_record(number)
        if record is None or record.sha256 != message.sha256 or number in self._missing:
            self._send(peer, DeadLetterFetched(number=number, message=b""))
            return
        cached = self._store.cached_payload(number)
        if cached is not None:
            self._send(peer, DeadLetterFetched(number=number, message=cached))
            return
        if self._served_bytes and self._served_bytes + record.size > SERVED_BYTES_MAX:
            return

        def read(payload: bytes | None) -> None:
            self._served_bytes -= record.size
            self._send(peer, DeadLetterFetched(number=number, message=payload or b""))
            if payload is None and number in self._ledger.dead_letters:
                self._start_fetching([number])

        if self._store.try_start_read(number, record.sha256, read):
            self._served_bytes += record.size
