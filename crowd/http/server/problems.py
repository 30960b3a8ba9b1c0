"""Error responses for producers and operators, as RFC 9457 problem details. No I/O.

The types are documented in docs/reference/http-api.md and must not change: scripts branch on them.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec
from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound

from crowd.http.server.response import ErrorSummary, Reply, make_reply
from crowd.model.errors import (
    BacklogFullError,
    CrowdError,
    DrainingError,
    KeyReusedError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
    RouteNotReplicatedError,
)

if TYPE_CHECKING:
    from twisted.python.failure import Failure

    from crowd.http.server.headers import Header

CONTENT_TYPE: Final = (b"Content-Type", b"application/problem+json")

_CACHEABLE: Final = frozenset({404, 405, 410, 414, 501})
"""Cacheable by default (RFC 9110, 15.1), but an unknown message or route may soon exist."""


class Problem(msgspec.Struct, frozen=True):
    """A problem type: its HTTP status, the last segment of its ``type`` URI, and its title."""

    status: int
    name: str
    title: str

    def describes(self, status: int, body: bytes) -> bool:
        """Return whether a response from another crowd route reports this problem."""
        return status == self.status and f"/{self.name}".encode() in body


BAD_REQUEST: Final = Problem(400, "bad-request", "Invalid HTTP request")
BAD_TARGET: Final = Problem(400, "bad-target", "Invalid request target")
BAD_CHANGE: Final = Problem(400, "bad-change", "Invalid admin request")
BAD_QUERY: Final = Problem(400, "bad-query", "Invalid query parameter")
NO_TOKEN: Final = Problem(401, "no-token", "Admin token required")
NO_CREDENTIAL: Final = Problem(401, "no-credential", "Authentication required")
UNKNOWN_CREDENTIAL: Final = Problem(401, "unknown-credential", "Invalid credentials")
INVALID_TOKEN: Final = Problem(401, "invalid-token", "Invalid token")
EXPIRED_TOKEN: Final = Problem(401, "expired-token", "The token has expired")
INSUFFICIENT_SCOPE: Final = Problem(403, "insufficient-scope", "The token lacks a permission")
ADDRESS_NOT_ALLOWED: Final = Problem(403, "address-not-allowed", "Client address not allowed")
WRONG_SIGNATURE: Final = Problem(403, "wrong-signature", "Missing or invalid signature")
WRONG_CERTIFICATE: Final = Problem(403, "wrong-certificate", "Client certificate rejected")
WRONG_HANDSHAKE: Final = Problem(403, "wrong-handshake", "Invalid verification handshake")
FOREIGN_PAGE: Final = Problem(403, "foreign-page", "Origin not allowed")
FOREIGN_ORIGIN: Final = Problem(403, "foreign-origin", "Cross-origin admin request rejected")
FOREIGN_HOST: Final = Problem(421, "foreign-host", "Host must be this machine's name or address")
UNKNOWN_HOST: Final = Problem(421, "unknown-host", "Unknown host name")
NOT_FOUND: Final = Problem(404, "unknown-route", "No route matches this path")
UNKNOWN_MEMBER: Final = Problem(404, "unknown-member", "Cluster member not found")
UNKNOWN_CONSUMER: Final = Problem(404, "unknown-consumer", "Consumer not found")
UNKNOWN_LETTER: Final = Problem(404, "unknown-letter", "Dead letter not found")
UNKNOWN_MESSAGE: Final = Problem(404, "unknown-message", "Message not found")
UNKNOWN_ORDER: Final = Problem(404, "unknown-order", "Dead-letter job not found")
NOT_ALLOWED: Final = Problem(405, "method-not-allowed", "Method not allowed")
MESSAGE_GONE: Final = Problem(410, "message-gone", "The message is no longer retained")
TOO_SLOW: Final = Problem(408, "too-slow", "Timed out reading the request")
CHANGE_REFUSED: Final = Problem(409, "change-refused", "The change was rejected")
BACKLOG_LEFT: Final = Problem(409, "backlog-left", "The consumer has pending messages")
BODY_TOO_LARGE: Final = Problem(413, "body-too-large", "Request body too large")
TARGET_TOO_LONG: Final = Problem(414, "target-too-long", "Request target too long")
MALFORMED_BODY: Final = Problem(400, "malformed-body", "Malformed request body")
UNSUPPORTED_TYPE: Final = Problem(415, "unsupported-type", "Unsupported content type")
UNSUPPORTED_CODING: Final = Problem(415, "unsupported-coding", "Unsupported content encoding")
SCHEMA_MISMATCH: Final = Problem(422, "schema-mismatch", "The body does not match the JSON Schema")
NOT_JSON: Final = Problem(415, "not-json", "The body must be application/json")
TOO_MANY: Final = Problem(429, "too-many-requests", "Rate limit exceeded")
KEY_REUSED: Final = Problem(
    422, "idempotency-key-reused", "Idempotency-Key reused for a different request"
)
HEAD_TOO_LARGE: Final = Problem(431, "head-too-large", "Request headers too large")
INTERNAL: Final = Problem(500, "internal-error", "Internal error; see the node's log")
CODING: Final = Problem(501, "unknown-transfer-coding", "Transfer-Encoding must be chunked")
VERSION: Final = Problem(505, "version-not-supported", "Only HTTP/1.0 and HTTP/1.1 are supported")
NOT_STORED: Final = Problem(503, "not-stored", "The message was not stored")
NO_QUORUM: Final = Problem(503, "no-quorum", "Not stored: quorum lost")
BACKLOG_FULL: Final = Problem(503, "backlog-full", "Not stored: the backlog is full")
DRAINING: Final = Problem(503, "draining", "Not stored: this node is shutting down")
TOO_MANY_READS: Final = Problem(503, "too-many-reads", "Too many proxied requests in flight")
PASS_THROUGH_FULL: Final = Problem(
    503, "pass-through-full", "No capacity for a pass-through request"
)
UPSTREAM_UNREACHABLE: Final = Problem(502, "upstream-unreachable", "The upstream is unreachable")
UPSTREAM_BROKEN: Final = Problem(502, "upstream-broken", "The upstream closed the connection")
UPSTREAM_MALFORMED: Final = Problem(502, "upstream-malformed", "Invalid response from the upstream")
UPSTREAM_HEAD_TOO_LARGE: Final = Problem(
    502, "upstream-head-too-large", "Upstream response headers too large"
)
UPSTREAM_TOO_SLOW: Final = Problem(504, "upstream-too-slow", "The upstream timed out")
RESPONSE_UNAVAILABLE: Final = Problem(
    502, "response-unavailable", "The API responded, but crowd cannot return the response"
)
DEAD_LETTER: Final = Problem(502, "dead-letter", "The write failed and is in the dead-letter queue")
NO_RESPONSE: Final = Problem(
    504, "no-response", "The API may have processed the write, but did not respond"
)
LOOP: Final = Problem(508, "loop", "Request loop detected")
NO_CONSUMER: Final = Problem(503, "no-consumer", "Not stored: the route has no consumer")
EDIT_IN_PROGRESS: Final = Problem(503, "edit-in-progress", "Not stored: an edit is in progress")
UNCHECKED: Final = Problem(503, "unchecked", "Not stored: signature verification is unavailable")
SIGNING_KEYS_UNAVAILABLE: Final = Problem(
    503, "signing-keys-unavailable", "The token issuer's signing keys are unavailable"
)
ACCESS_CHANGED: Final = Problem(503, "access-changed", "Access changed during the request")
NOT_HERE: Final = Problem(503, "not-here", "This node does not have the message")
OUTCOME_UNKNOWN: Final = Problem(
    503, "outcome-unknown", "Outcome unknown: the message may have been stored"
)

PROBLEMS: Final = tuple(each for each in list(globals().values()) if isinstance(each, Problem))

# The first matching class wins, so subclasses come before their bases.
_ERROR_PROBLEMS: Final[tuple[tuple[type[CrowdError], Problem], ...]] = (
    # Clients know this case by the type no-quorum, although the quorum may be intact.
    (RouteNotReplicatedError, Problem(503, NO_QUORUM.name, "Not stored: the route is not ready")),
    (NoQuorumError, NO_QUORUM),
    (BacklogFullError, BACKLOG_FULL),
    (DrainingError, DRAINING),
    (RefusedError, NOT_STORED),
    (OutcomeUnknownError, OUTCOME_UNKNOWN),
)


def problem_reply(
    problem: Problem,
    detail: str = "",
    *,
    retry_after_s: int | None = None,
    allow: tuple[str, ...] | None = None,
    extension_members: tuple[tuple[str, int | str], ...] = (),
    headers: tuple[Header, ...] = (),
    lacks_credential: bool = False,
) -> Reply:
    """Return the response for `problem`. `extension_members` are added to the JSON body."""
    # Extension members are specific to one request, so caching would be useless.
    make = _build_reply if extension_members else _cached_reply
    summary = ErrorSummary(problem.status, problem.name, problem.title, detail, lacks_credential)
    return make(problem, summary, retry_after_s, allow, extension_members, headers)


def _build_reply(
    problem: Problem,
    summary: ErrorSummary,
    retry_after_s: int | None,
    allow: tuple[str, ...] | None,
    extension_members: tuple[tuple[str, int | str], ...],
    headers: tuple[Header, ...],
) -> Reply:
    document: dict[str, str | int] = {
        "type": f"/problems/{problem.name}",
        "title": problem.title,
        "status": problem.status,
    }
    if summary.detail:
        document["detail"] = summary.detail
    document |= dict(extension_members)
    fields: list[Header] = [CONTENT_TYPE, *headers]
    if problem.status in _CACHEABLE:
        fields.append((b"Cache-Control", b"no-store"))
    if problem is NO_TOKEN:
        fields.append((b"WWW-Authenticate", b'Bearer realm="crowd"'))
    if retry_after_s is not None:
        fields.append((b"Retry-After", b"%d" % retry_after_s))
    if allow is not None:
        fields.append((b"Allow", ", ".join(allow).encode("ascii")))
    return make_reply(problem.status, tuple(fields), json.dumps(document).encode("ascii"), summary)


# During an outage all producers get the same response, so build it only once.
_cached_reply: Final = lru_cache(maxsize=256)(_build_reply)


def memory_budget_full_reply() -> Reply:
    return problem_reply(
        NOT_STORED, "Too many request bodies in flight; retry later", retry_after_s=1
    )


def reply_for_exception(error: BaseException) -> Reply:
    """Map an exception to its response. An unexpected one yields 500; the caller must log it."""
    if isinstance(error, RefusedError | OutcomeUnknownError):
        for kind, problem in _ERROR_PROBLEMS:
            if isinstance(error, kind):
                return problem_reply(problem, error.reason, retry_after_s=error.retry_after_s)
    if isinstance(error, KeyReusedError):
        return problem_reply(KEY_REUSED, str(error))
    if isinstance(error, MethodNotAllowed):
        return problem_reply(NOT_ALLOWED, allow=tuple(sorted(error.valid_methods or ())))
    if isinstance(error, NotFound):
        return problem_reply(NOT_FOUND)
    return problem_reply(INTERNAL)


def failure_value(failure: Failure) -> BaseException:
    error = failure.value
    assert error is not None
    return error


def is_expected_error(error: BaseException) -> bool:
    """Return whether `error` has a specific error response, and so need not be logged."""
    return isinstance(error, RefusedError | OutcomeUnknownError | KeyReusedError | HTTPException)
