"""Builds the HTTP response for a client that waits for its consumer (the API) to respond.

A 200 that only confirms storage never replaces a response that the API gave in time. If that
response cannot be returned, the client gets a 502 that says what happened to the write.
"""

from __future__ import annotations

from itertools import chain, compress
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.delivery.scheduling.outcome import ConsumerResponse, Outcome, describe_result, outcome_of
from crowd.http.client.header_templates import HeaderTemplateCache
from crowd.http.server.problems import (
    DEAD_LETTER,
    KEY_REUSED,
    NO_RESPONSE,
    OUTCOME_UNKNOWN,
    RESPONSE_UNAVAILABLE,
    problem_reply,
)
from crowd.model.header_classes import RESPONSE_HOP_BY_HOP, is_reserved
from crowd.waiting.table import WaitingClientResult

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.header_templates import HeaderNames
    from crowd.waiting.table import Field, FinalDeliveryState

RESPONSE_HEADERS_MAX: Final = 256
HEAD_BYTES_MAX: Final = 32 << 10
"""Limits of a response's headers: the peer protocol's count, and the size of a request's head."""

NO_MEMORY: Final = "this node is already buffering too many large responses"
LOST: Final = "the API's response was lost between crowd's nodes"

_OUTCOMES: Final = {
    "rejected": "The API rejected the write",
    "dead": "The write failed and is kept as a dead letter",
}
_SET_BY_CROWD: Final = frozenset({b"content-length", b"date", b"idempotent-replayed"})
_VIA: Final = (b"Via", b"1.1 crowd")


def has_response_for_client(result: AttemptResult) -> bool:
    """Return whether a waiting client can get the consumer's response, or a 502 in its place."""
    if not isinstance(result, ConsumerResponse):
        return False
    return bool(result.headers_and_body or result.unavailable_reason)


def client_result_from_attempt(
    state: FinalDeliveryState, result: AttemptResult
) -> WaitingClientResult:
    if not isinstance(result, ConsumerResponse):
        if outcome_of(result) is Outcome.UNKNOWN:
            return build_504_response_timed_out(state, result)
    elif result.headers_and_body is not None:
        return client_result_from_response(state, result.status, *result.headers_and_body)
    elif result.unavailable_reason:
        return build_502_response_unavailable(state, result.unavailable_reason)
    return WaitingClientResult(state)


class _ResponseHeaderFilter(msgspec.Struct, frozen=True):
    """Which headers of a consumer's response to relay, for one sequence of header names.

    ``connections`` and ``codings`` are the offsets of the Connection and Transfer-Encoding headers.
    """

    is_relayed: tuple[bool, ...]
    relayed_names: frozenset[bytes]
    connections: tuple[int, ...]
    codings: tuple[int, ...]


def _build_response_header_filter(names: HeaderNames) -> _ResponseHeaderFilter:
    lowered = [name.lower() for name in names]
    dropped = RESPONSE_HOP_BY_HOP | _SET_BY_CROWD
    is_relayed = tuple(not (name in dropped or is_reserved(name)) for name in lowered)
    return _ResponseHeaderFilter(
        is_relayed,
        frozenset(compress(lowered, is_relayed)),
        tuple(index for index, name in enumerate(lowered) if name == b"connection"),
        tuple(index for index, name in enumerate(lowered) if name == b"transfer-encoding"),
    )


_HEADER_FILTERS: Final = HeaderTemplateCache(_build_response_header_filter)


def client_result_from_response(
    state: FinalDeliveryState, status: int, headers: Sequence[Field], body: bytes
) -> WaitingClientResult:
    """Return a complete response for the client, without hop-by-hop and crowd's own headers.

    The other headers keep their order and case, and ``Via`` is added.
    """
    names, values = zip(*headers) if headers else ((), ())  # noqa: B905  all pairs
    header_filter = _HEADER_FILTERS[names]
    codings = header_filter.codings
    if codings and (len(codings) > 1 or values[codings[0]].strip().lower() != b"chunked"):
        return build_502_response_unavailable(
            state, "the API's response has a Transfer-Encoding other than chunked"
        )
    kept = [*compress(headers, header_filter.is_relayed)]
    for index in header_filter.connections:
        named = {*map(bytes.strip, values[index].lower().split(b","))}
        if not named.isdisjoint(header_filter.relayed_names):
            kept = [header for header in kept if header[0].lower() not in named]
    kept.append(_VIA)
    size = sum(map(len, chain.from_iterable(kept)))
    if len(kept) > RESPONSE_HEADERS_MAX or size > HEAD_BYTES_MAX:
        return build_502_response_unavailable(state, "the API's response has too many headers")
    return WaitingClientResult(state, status, tuple(kept), body)


def build_502_response_unavailable(state: FinalDeliveryState, reason: str) -> WaitingClientResult:
    """Return the 502 for a waiting client when the consumer's response cannot be relayed.

    Its text says how the delivery ended (`state`), and why the response is missing (`reason`).
    """
    outcome = _OUTCOMES.get(state, "The write succeeded")
    detail = f"{outcome}, but {reason}. A route with `store = false` passes any response through"
    reply = problem_reply(RESPONSE_UNAVAILABLE, detail)
    return WaitingClientResult(state, reply.status, reply.headers, reply.body)


def build_504_response_timed_out(
    state: FinalDeliveryState, result: AttemptResult | None = None
) -> WaitingClientResult:
    """Return the 504 for a write that was sent, may have been processed, and is not repeated.

    `state` is the message's state to report with it. `result` is None while the request is in
    flight.
    """
    if result is None:
        cause = "still in flight"
    else:
        cause = describe_result(result) if isinstance(result, ConsumerResponse) else result.kind
    detail = f"the request was sent ({cause}). Check whether it was processed before you repeat it"
    reply = problem_reply(NO_RESPONSE, detail)
    return WaitingClientResult(state, reply.status, reply.headers, reply.body)


_UNKNOWN: Final = problem_reply(
    OUTCOME_UNKNOWN,
    "the write was stored, but this node cannot find out whether the API rejected it",
    retry_after_s=5,
)
REJECTION_UNKNOWN: Final = WaitingClientResult(
    "unknown", _UNKNOWN.status, _UNKNOWN.headers, _UNKNOWN.body
)
"""The 503 for a stored write that the API may have rejected, which would drop it."""

_DEAD: Final = problem_reply(DEAD_LETTER)
DEAD_WITHOUT_RESPONSE: Final = WaitingClientResult("dead", _DEAD.status, _DEAD.headers, _DEAD.body)
"""The 502 for a dead letter whose client expects the API's response, when there is none."""

_DROPPED: Final = problem_reply(
    NO_RESPONSE,
    "the first request with this key may have been dropped by a command, or have expired. Check "
    "whether it was processed, and otherwise repeat it with a new key",
)
MAY_BE_DROPPED: Final = WaitingClientResult(
    "settled", _DROPPED.status, _DROPPED.headers, _DROPPED.body
)

_ERASED: Final = problem_reply(
    NO_RESPONSE,
    "an operator erased the first request with this key, which may not have been processed. Ask "
    "the operator before you send its content again",
)
ERASED: Final = WaitingClientResult("settled", _ERASED.status, _ERASED.headers, _ERASED.body)

_REUSED: Final = problem_reply(
    KEY_REUSED,
    "a request with this key was stored with another Host, token or user header; this one was not "
    "stored. To retry that request, send its headers. For a new request, use a new key",
)
KEY_OF_ANOTHER_CLIENT: Final = WaitingClientResult(
    "unknown", _REUSED.status, _REUSED.headers, _REUSED.body
)
"""The 422 for a duplicate that may come from another user (``crowd.waiting.duplicates``)."""
