"""Deduplication of operator requests by request id.

A node proposes an operator's request until its ledger has applied it, so the log may contain it
twice, with other requests in between. Without deduplication the second copy could re-create a
consumer that was added and then removed, or pause one that was paused and then resumed.

Invariant: a request never takes effect twice while it is among the last `APPLIED_REQUESTS_MAX`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.errors import MalformedError

if TYPE_CHECKING:
    from crowd.model.command import IdempotentOperatorCommand

REQUEST_ID_BYTES: Final = 16

APPLIED_REQUESTS_MAX: Final = 16_384
"""Number of request ids kept: 256 KiB in a snapshot and about 2 MB in memory. A node retries a
request for at most a minute, in which its 16 concurrent dead-letter jobs make at most 9,600.
"""


class OperatorRequestDeduplicator:
    """Ids of the most recently applied operator requests, oldest first."""

    def __init__(self) -> None:
        self._request_ids: dict[bytes, None] = {}

    def __contains__(self, request_id: object) -> bool:
        return request_id in self._request_ids

    def record_request_if_new(self, request: IdempotentOperatorCommand) -> bool:
        """Record a request's id and return whether it is new and should be applied."""
        if request.request_id in self._request_ids:
            return False
        self._request_ids[request.request_id] = None
        if len(self._request_ids) > APPLIED_REQUESTS_MAX:
            del self._request_ids[next(iter(self._request_ids))]
        return True

    def snapshot_state(self) -> bytes:
        return b"".join(self._request_ids)

    def restore(self, state: bytes) -> None:
        """Load the ids of the applied operator requests from a snapshot.

        Repeated ids are dropped, which the caller detects when it encodes the state again.
        """
        if len(state) % REQUEST_ID_BYTES:
            raise MalformedError("invalid checkpoint: truncated list of operator request ids")
        starts = range(0, len(state), REQUEST_ID_BYTES)
        self._request_ids = {state[start : start + REQUEST_ID_BYTES]: None for start in starts}
