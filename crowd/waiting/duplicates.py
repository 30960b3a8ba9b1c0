"""Check that a duplicate comes from the original's client, before it gets the API's response.

An idempotency key is scoped by a few credential headers (``crowd.model.client_identity``). That set
is fixed: stored keys and older members depend on it. APIs also identify users and tenants by other
headers, so two users can send what the ledger takes for one request. A duplicate that waits is
therefore compared with the stored message, and gets 422 if those headers differ. Pure.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.model.client_identity import identifying_headers_and_host
from crowd.model.codec import pack

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.http.server.headers import Header

_DIGEST_BYTES: Final = 16


def client_fingerprint(headers: Sequence[Header]) -> bytes:
    """Return a digest of the headers that may identify a user, followed by a digest of Host."""
    identifying, host = identifying_headers_and_host(headers)
    return _digest(pack(identifying)) + _digest(host)


def is_same_client(fingerprint: bytes, original: Sequence[Header], *, keeps_host: bool) -> bool:
    """Return whether a fingerprint matches the original's headers. Host counts if `keeps_host`."""
    length = 2 * _DIGEST_BYTES if keeps_host else _DIGEST_BYTES
    return fingerprint[:length] == client_fingerprint(original)[:length]


def _digest(data: bytes) -> bytes:
    return sha256(data).digest()[:_DIGEST_BYTES]
