"""Fetches missing dead-letter payloads from peers, and serves their requests. Reactor thread only.

A number and a hash identify a payload, so any peer can supply it. A peer without the payload sends
an empty response. If no peer has it because a later entry removed the dead letter, this node stops
trying once it applies that entry.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from twisted.logger import Logger

from crowd.model.errors import PeerRejectedError
from crowd.peers.wire import DeadLetterFetched, FetchDeadLetter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.model.clock import Clock
    from crowd.peers.wire import PeerMessage
    from crowd.storage.dead_letters.interfaces import DeadLetterMetadataSource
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


class _FetchRequest(NamedTuple):
    peer: str
    sent_s: float
    size: int
    tried: set[str]


class DeadLetterFetcher:
    """Client that fetches missing dead-letter payloads from the connected `peers()`."""

    _log = Logger()

    def __init__(
        self,
        clock: Clock,
        store: DeadLetterStore,
        ledger: DeadLetterMetadataSource,
        send: Callable[[str, PeerMessage], bool],
        peers: Callable[[], Sequence[str]],
    ) -> None:
        self._clock = clock
        self._store = store
        self._ledger = ledger
        self._send = send
        self._peers = peers
        self._missing: set[int] = set()
        self._due: deque[tuple[int, set[str]]] = deque()
        self._requests: dict[int, _FetchRequest] = {}
        self._requested_bytes = 0
        self._backing_off: deque[tuple[float, int]] = deque()
        self._prioritized: set[int] = set()
        self._peer_rotation = 0
        self._served_bytes = 0
        self.fetched_count = 0

    @property
    def missing_count(self) -> int:
        return len(self._missing)

    def is_missing(self, number: int) -> bool:
        return number in self._missing

    def mark_missing(self, numbers: Iterable[int]) -> None:
        new = [number for number in numbers if number not in self._missing]
        self._missing.update(new)
        self._due.extend((number, set()) for number in new)
        self.send_due_requests()

    def prioritize(self, number: int) -> None:
        """Move a missing payload to the front of the queue because a reader is waiting for it."""
        if number in self._missing and number not in self._prioritized:
            self._prioritized.add(number)
            self._due.appendleft((number, set()))
            self.send_due_requests()

    def stop_fetching(self, numbers: Iterable[int]) -> None:
        """Stop fetching the payloads of these dead letters, which are now stored or deleted."""
        for number in numbers:
            self._missing.discard(number)
            self._prioritized.discard(number)
            self._pop_fetch_request(number)

    def reset(self) -> None:
        self._missing.clear()
        self._due.clear()
        self._requests.clear()
        self._backing_off.clear()
        self._prioritized.clear()
        self._requested_bytes = 0

    def send_due_requests(self) -> None:
        """Expire timed-out requests and send due ones, within the limits. Call periodically."""
        now_s = self._clock.seconds()
        late = [
            n
            for n, request in self._requests.items()
            if now_s - request.sent_s >= REQUEST_TIMEOUT_S
        ]
        for number in late:
            self._try_another_peer(number)
        while self._backing_off and self._backing_off[0][0] <= now_s:
            self._due.append((self._backing_off.popleft()[1], set()))
        peers = self._peers()
        while self._due and peers and self._can_send_request():
            number, tried = self._due.popleft()
            if number in self._requests or not self._is_payload_still_needed(number):
                continue
            if not self._send_request(number, tried, peers, now_s):
                return

    def _can_send_request(self) -> bool:
        return (
            len(self._requests) < REQUESTS_IN_FLIGHT_MAX
            and self._requested_bytes < REQUESTED_BYTES_MAX
            and not self._store.is_buffer_full
            and not self._store.disk.is_stalled
        )

    def _is_payload_still_needed(self, number: int) -> bool:
        return (
            number in self._missing
            and number in self._ledger.dead_letters
            and not self._store.is_write_pending(number)
        )

    def _send_request(
        self, number: int, tried_peers: set[str], peers: Sequence[str], now_s: float
    ) -> bool:
        """Request a payload from a peer not yet tried. Return False if the send failed."""
        untried = [name for name in peers if name not in tried_peers]
        if not untried:
            self._backing_off.append((now_s + RETRY_DELAY_S, number))
            return True
        self._peer_rotation += 1
        name = untried[self._peer_rotation % len(untried)]
        record = self._ledger.dead_letters[number]
        if not self._send(name, FetchDeadLetter(number=number, sha256=record.sha256)):
            self._due.appendleft((number, tried_peers))
            return False
        self._requests[number] = _FetchRequest(name, now_s, record.size, tried_peers)
        self._requested_bytes += record.size
        return True

    def _pop_fetch_request(self, number: int) -> _FetchRequest | None:
        request = self._requests.pop(number, None)
        if request is not None:
            self._requested_bytes -= request.size
        return request

    def _try_another_peer(self, number: int) -> None:
        """Requeue a request for another peer after an empty, invalid or missing response."""
        request = self._pop_fetch_request(number)
        if request is not None:
            self._due.appendleft((number, request.tried | {request.peer}))

    def on_peer_disconnected(self, name: str) -> None:
        """Redirect a disconnected peer's outstanding requests to other peers."""
        for number in [n for n, request in self._requests.items() if request.peer == name]:
            self._try_another_peer(number)
        self.send_due_requests()

    def on_fetch_response(self, name: str, message: DeadLetterFetched) -> None:
        """Verify and store a requested payload. Raises PeerRejectedError if its size is wrong."""
        number = message.number
        request = self._requests.get(number)
        if request is None or request.peer != name:
            return
        if not message.message:
            self._try_another_peer(number)
            self.send_due_requests()
            return
        record = self._ledger.dead_letters.get(number)
        if record is None:
            self._pop_fetch_request(number)
            return
        if len(message.message) != record.size:
            raise PeerRejectedError(
                f"the peer sent {len(message.message):,} bytes for dead letter {number}; expected {record.size:,}"
            )

        done = partial(self._on_payload_hash_checked, name, message)
        self._store.check_hash(message.message, record.sha256, done)

    def _on_payload_hash_checked(
        self,
        name: str,
        message: DeadLetterFetched,
        matches: bool,  # noqa: FBT001
    ) -> None:
        number = message.number
        if number in self._requests and not matches:
            self._log.error(
                "{peer} sent a corrupt copy of dead letter {number}; trying another peer",
                peer=name,
                number=number,
            )
            self._try_another_peer(number)
        elif number in self._requests:
            self._pop_fetch_request(number)
            if self._is_payload_still_needed(number):
                self.fetched_count += 1
                self._store.queue_payload_writes_and_deletes([(number, message.message)], ())
        self.send_due_requests()

    def on_fetch_request(self, name: str, message: FetchDeadLetter) -> None:
        """Respond to a peer's request with the payload, or with empty bytes if it is missing."""
        number = message.number
        record = self._ledger.dead_letters.get(number)
        if record is None or record.sha256 != message.sha256 or number in self._missing:
            self._send(name, DeadLetterFetched(number=number, message=b""))
            return
        cached = self._store.cached_payload(number)
        if cached is not None:
            self._send(name, DeadLetterFetched(number=number, message=cached))
            return
        if self._served_bytes and self._served_bytes + record.size > SERVED_BYTES_MAX:
            return
        size = record.size

        def read(payload: bytes | None) -> None:
            self._served_bytes -= size
            self._send(name, DeadLetterFetched(number=number, message=payload or b""))
            if payload is None and number in self._ledger.dead_letters:
                self.mark_missing([number])

        if self._store.read(number, record.sha256, read):
            self._served_bytes += size
