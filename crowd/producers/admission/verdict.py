"""Input and result types of the admission checks."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

import msgspec

from crowd.model.key_scope import has_idempotency_key, key_owner, key_scope_header
from crowd.model.message import PRODUCER_HEADER

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

Header = tuple[bytes, bytes]

EventId = tuple[bytes, bytes]
"""The source and id by which an event is deduplicated. An empty id disables deduplication."""


class RequestToCheck(msgspec.Struct, frozen=True, gc=False):
    """A request as seen by the admission checks.

    - `wall_s`: Unix time, for checking producers' timestamps. `now_s` is monotonic.
    - `certificate`: returns the names in the client certificate, or None if there is none.
    - `over_tls`: the client used TLS, to this node or to a load balancer that reports it.
    - `target`: the path and query as received. Empty in checks that precede the body.
    - `has_fresh_keys`: this is a second check, after a token's signing keys were fetched for it.
    """

    method: bytes
    headers: list[Header]
    body: bytes
    client: bytes
    wall_s: float
    now_s: float
    certificate: Callable[[], Sequence[str] | None] = lambda: None
    over_tls: bool = False
    target: bytes = b""
    has_fresh_keys: bool = False

    def header_values(self, lowercase_name: bytes) -> list[bytes]:
        return [value for name, value in self.headers if name.lower() == lowercase_name]

    def media_type(self) -> bytes:
        """Return the lower-case media type, or empty bytes unless there is one Content-Type."""
        values = self.header_values(b"content-type")
        return values[0].partition(b";")[0].strip().lower() if len(values) == 1 else b""


class RejectionReason(enum.Enum):
    """Reason for rejecting a request. The value is the problem name and the metric label."""

    NO_CREDENTIAL = "no-credential"
    UNKNOWN_CREDENTIAL = "unknown-credential"
    FOREIGN_PAGE = "foreign-page"
    BODY = "body-too-large"
    HEAD = "head-too-large"
    TYPE = "unsupported-type"
    CODING = "unsupported-coding"
    MALFORMED = "malformed-body"
    SCHEMA = "schema-mismatch"
    RATE = "too-many-requests"
    SIGNATURE = "wrong-signature"
    CERTIFICATE = "wrong-certificate"
    HANDSHAKE = "wrong-handshake"
    UNCHECKED = "unchecked"
    ADDRESS = "address-not-allowed"
    INVALID_TOKEN = "invalid-token"  # noqa: S105  not a secret
    EXPIRED_TOKEN = "expired-token"  # noqa: S105  not a secret
    INSUFFICIENT_SCOPE = "insufficient-scope"
    SIGNING_KEYS = "signing-keys-unavailable"


class RequestRejection(msgspec.Struct, frozen=True, gc=False):
    """Result for a request that failed an admission check: the content of its error response.

    `detail` helps the client fix a mistake, but never distinguishes one wrong guess at a credential
    from another. `facts` are extension members of the problem document, and `headers` are extra
    response headers. `absent` means that no credential of this type was presented.
    """

    reason: RejectionReason
    detail: str = ""
    headers: tuple[Header, ...] = ()
    facts: tuple[tuple[str, int | str], ...] = ()
    retry_after_s: int | None = None
    absent: bool = False


class AuthenticatedProducer(msgspec.Struct, frozen=True, gc=False):
    """An authenticated producer's `name`, and the request's `headers` without its credential.

    `user` identifies the subject of a verified token among all issuers, and is otherwise empty.
    `credential` identifies the API key, certificate name or signing secret, and reveals no secret.
    """

    name: str
    headers: list[Header]
    user: str = ""
    credential: bytes = b""

    def headers_to_forward(self, replaces_keys_of: Container[str]) -> list[Header]:
        """Return `headers` plus ``Crowd-Producer``, which names the producer, unless anonymous.

        An idempotency key gets a scope if it is a user's, or if `replaces_keys_of` has the producer.
        """
        if not self.name:
            return self.headers
        headers = [*self.headers, (PRODUCER_HEADER, self.name.encode())]
        if (self.user or self.name in replaces_keys_of) and has_idempotency_key(headers):
            headers.append(key_scope_header(key_owner(self.user or self.name, headers)))
        return headers


class BulkMessageBodies(msgspec.Struct, frozen=True, gc=False):
    """The message bodies of a bulk request, and the Content-Type that they share."""

    bodies: Sequence[bytes | msgspec.Raw]
    content_type: bytes


class AdmittedRequest(msgspec.Struct, frozen=True, gc=False):
    """Result for a request that passed its route's admission checks, with what they extracted.

    - `producer_name`: the authenticated producer, or empty if the route has no authentication.
    - `headers`: the request headers to forward, including ``Crowd-Producer``.
    - `cors_headers`: the CORS headers for any response to the request.
    - `elements`: the messages of a bulk request.
    - `event_ids`: one per message, if the route deduplicates by CloudEvent or webhook event id.
    - `user`, `credential`: as in `AuthenticatedProducer`.
    - `log_format_min`: the log format from which every leader delivers the user and its claims.
    """

    producer_name: str
    headers: list[Header]
    cors_headers: tuple[Header, ...] = ()
    elements: BulkMessageBodies | None = None
    event_ids: Sequence[EventId] = ()
    user: str = ""
    log_format_min: int = 0
    credential: bytes = b""


AdmissionResult = AdmittedRequest | RequestRejection
