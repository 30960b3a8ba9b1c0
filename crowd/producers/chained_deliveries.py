"""Rules for a request that is itself a delivery from crowd. No I/O.

One edit can change both ends of a chain within a cluster, but they do not switch at one instant. A 200
would end the message, so a route refuses its own cluster's delivery in two cases, and it is retried:

- **It was made under another definition** than this node has in force. For example, an edit renames a
  field in the first consumer's ``transform`` and in the second one's filter, which would drop the copies
  in flight. The edit may precede the copy in the log, so the route checks again once that is stored.
- **It is meant for a route that this node's file lacks**, and has matched a less specific one.

A sender can forge the headers, which affects only its own request. See also `crowd.producers.delivery_loops`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from crowd.http.server.problems import EDIT_IN_PROGRESS, OUTCOME_UNKNOWN, problem_reply
from crowd.model.request_path import decode_path
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Container

    from crowd.http.server.headers import ParsedRequestHeaders
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.model.command import PathAndMethods
    from crowd.model.message import MessageIdCodec

_OTHER_DEFINITION: Final = problem_reply(
    EDIT_IN_PROGRESS, "This node has another definition of the sending consumer; retry"
)
_STORED_TOO_LATE: Final = problem_reply(
    OUTCOME_UNKNOWN, "The sending consumer changed while this delivery was stored; retry"
)


class ChainFacts(NamedTuple):
    """The `definition_mark` of each consumer and replay, and the routes that some member's file stores."""

    marks: frozenset[bytes] = frozenset()
    stored_routes: tuple[PathAndMethods, ...] = ()


class ChainFactsSource(Protocol):
    """The part of `crowd.producers.api.MessageLog` that these rules read."""

    @property
    def message_id_codec(self) -> MessageIdCodec: ...

    @property
    def chain_facts(self) -> ChainFacts: ...


class ChainGuard(NamedTuple):
    """The rule of the route at `path`, in a file that stores `stored_paths`."""

    path: str
    stored_paths: frozenset[str]

    def rejection(self, request: Request, log: ChainFactsSource) -> Reply | None:
        if not log.message_id_codec.has_own_tag(request.fields.definition):
            return None
        if request.fields.definition not in log.chain_facts.marks:
            return _OTHER_DEFINITION
        for path, methods in _preferred_routes(self, log.chain_facts.stored_routes):
            if _matches(request, path, methods):
                return problem_reply(
                    EDIT_IN_PROGRESS,
                    f"Only other members store {path}, which this delivery matches; give every member the "
                    "same routes, or remove a lost one",
                )
        return None


@lru_cache(maxsize=256)  # Holds the routes that receive deliveries.
def _preferred_routes(
    guard: ChainGuard, stored_routes: tuple[PathAndMethods, ...]
) -> list[PathAndMethods]:
    """Return the missing routes that would take requests from this one. A renamed variable takes none."""
    own = parse_route_pattern(guard.path).specificity
    is_stored = guard.path in guard.stored_paths
    return [
        (path, methods)
        for path, methods in stored_routes
        if path not in guard.stored_paths
        and (
            (rank := parse_route_pattern(path).specificity) < own or (rank == own and not is_stored)
        )
    ]


def _matches(request: Request, path: str, methods: Container[str]) -> bool:
    if request.method.decode("latin-1").upper() not in methods:
        return False
    return parse_route_pattern(path).covers(decode_path(request.uri.partition(b"?")[0]))


def rejection_once_stored(fields: ParsedRequestHeaders, log: ChainFactsSource) -> Reply | None:
    """Check again, now that the node has applied every edit that precedes the stored copy."""
    is_own = log.message_id_codec.has_own_tag(fields.definition)
    return _STORED_TOO_LATE if is_own and fields.definition not in log.chain_facts.marks else None


def key_of_delivery(key: bytes, fields: ParsedRequestHeaders) -> bytes:
    """Return an ``Idempotency-Key`` that only repeated attempts of this delivery share.

    The first route has already discarded the producer's retries. So an equal key belongs to another route
    or user there, to a replay, or to a copy that an edit has changed.
    """
    is_single = fields.is_delivery and fields.message_id
    return b"\n".join((key, fields.message_id, fields.definition)) if is_single else key
