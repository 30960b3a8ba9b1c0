"""Rules for a request that is itself a delivery from crowd. No I/O.

One edit can change both ends of a chain within a cluster, but they do not switch at one instant. A 200
would end the message, so a route refuses its own cluster's delivery in two cases, and it is retried:

- **It was made under another definition** than this node accepts (`accepted_marks`). For example, an edit renames a
  field in the first consumer's ``transform`` and in the second one's filter, which would drop the copies
  in flight. `crowd.replica.late_copies` keeps the edit from overtaking the copy. Before log format 6 it
  may do so, so the route checks again once the copy is stored.
- **It is meant for a route that this node's file lacks**, and has matched a less specific one.

A sender that knows a mark can forge it. That affects its own request, and makes the cluster guard a chain that
does not exist (`crowd.ledger.chain_links`). See also `crowd.producers.delivery_loops`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from crowd.http.server.problems import EDIT_IN_PROGRESS, OUTCOME_UNKNOWN, problem_reply
from crowd.model.message import DEFINITION_HEADER, SELECTION_MARKS_SINCE
from crowd.model.request_path import decode_path
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.model.command import PathAndMethods
    from crowd.model.definition import RouteDefinition
    from crowd.model.message import MessageIdCodec

_OTHER_DEFINITION: Final = problem_reply(
    EDIT_IN_PROGRESS, "An edit of the sending consumer has not reached every member; retry"
)
_STORED_TOO_LATE: Final = problem_reply(
    OUTCOME_UNKNOWN, "The sending consumer changed while this delivery was stored; retry"
)


class ChainFacts(NamedTuple):
    """The result of `accepted_marks`, the routes that some member stores, and all that the cluster knows."""

    marks: Mapping[bytes, bool] = {}
    stored_routes: tuple[PathAndMethods, ...] = ()
    known_routes: tuple[PathAndMethods, ...] = ()


class ChainFactsSource(Protocol):
    """The part of `crowd.producers.message_log.MessageLog` that these rules read."""

    @property
    def message_id_codec(self) -> MessageIdCodec: ...

    @property
    def log_format_version(self) -> int: ...

    @property
    def chain_facts(self) -> ChainFacts: ...


class ChainGuard(NamedTuple):
    """The rule of the route at `path`, in a file that stores the paths and methods in `own_methods`."""

    path: str
    is_stored: bool
    own_methods: frozenset[tuple[str, str]]

    def rejection(self, request: Request, log: ChainFactsSource) -> Reply | None:
        if not log.message_id_codec.has_own_tag(request.fields.definition):
            return None
        facts = log.chain_facts
        if (is_deleted := facts.marks.get(request.fields.definition)) is None:
            return _OTHER_DEFINITION
        # No file updates the `path` of a deleted table, so its backlog still goes to a removed route.
        routes = facts.known_routes if is_deleted else facts.stored_routes
        method = request.method.decode("latin-1").upper()
        for path in _preferred_paths(self, method, routes):
            if parse_route_pattern(path).covers(decode_path(request.uri.partition(b"?")[0])):
                return problem_reply(
                    EDIT_IN_PROGRESS,
                    f"This node does not store {method} {path}, which the delivery is meant for; give "
                    "every member that route, or change the consumer's path",
                )
        return None


def stored_methods(routes: Iterable[RouteDefinition]) -> frozenset[tuple[str, str]]:
    return frozenset((each.path, method) for each in routes for method in each.methods)


@lru_cache(maxsize=256)  # Holds the routes that receive deliveries.
def _preferred_paths(
    guard: ChainGuard, method: str, stored_routes: tuple[PathAndMethods, ...]
) -> list[str]:
    """Return the missing routes that the router would prefer. One that renames a variable is not."""
    own = parse_route_pattern(guard.path).specificity
    stored = (x for x, methods in stored_routes if method in methods)
    ranks = {x: parse_route_pattern(x).specificity for x in stored}
    return [
        path
        for path, rank in ranks.items()
        if (path, method) not in guard.own_methods
        and (rank < own if guard.is_stored else rank <= own)
    ]


def copy_headers(fields: ParsedRequestHeaders, log: ChainFactsSource) -> list[Header]:
    """Return the internal header that marks a delivery of this cluster as a copy, if it is one."""
    is_own = log.message_id_codec.has_own_tag(fields.definition)
    is_supported = log.log_format_version >= SELECTION_MARKS_SINCE
    return [(DEFINITION_HEADER, fields.definition)] if is_own and is_supported else []


def rejection_once_stored(fields: ParsedRequestHeaders, log: ChainFactsSource) -> Reply | None:
    """Check again, now that the node has applied every edit that precedes the stored copy."""
    is_own = log.message_id_codec.has_own_tag(fields.definition)
    return _STORED_TOO_LATE if is_own and fields.definition not in log.chain_facts.marks else None


def delivery_identity(fields: ParsedRequestHeaders) -> bytes:
    """Return what only the attempts of one delivery share; empty unless crowd sent a single message.

    The first route has already discarded the producer's retries. So another delivery with an equal key
    belongs to another route or user there, to a replay, or to a copy that an edit has changed.
    """
    is_single = fields.is_delivery and not fields.has_batch_size
    return b"\n".join((b"", fields.message_id, fields.definition)) if is_single else b""
