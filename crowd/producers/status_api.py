"""Message status API for producers: ``GET /.crowd/messages/ID``.

A query must pass the admission checks of the message's route. If that route has no authentication,
knowing the id is sufficient. The status comes from this node's replicated state.

Paths under ``/.crowd`` are reserved. These rules take precedence over all routes because Klein
matches static segments first, and the configuration rejects routes with this prefix.
"""

from __future__ import annotations

import enum
import json
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from twisted.internet.defer import Deferred

from crowd.http.server.problems import (
    MESSAGE_GONE,
    NOT_ALLOWED,
    NOT_FOUND,
    UNKNOWN_MESSAGE,
    problem_reply,
)
from crowd.http.server.response import Reply, make_reply
from crowd.model.request_path import decode_path, normalize_path
from crowd.producers.admission.verdict import RequestRejection
from crowd.producers.replies import NO_STORE, allowed_methods_reply

if TYPE_CHECKING:
    from collections.abc import Container

    from klein import Klein

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.ledger.message_status import MessageStatus
    from crowd.model.message import MessageIdCodec, Position
    from crowd.producers.route_admission import AdmissionChecksByRoute

STATUS_PATH_PREFIX: Final = "/.crowd/messages/"
_METHODS: Final = ("GET", "HEAD", "OPTIONS")
_HEADERS: Final = ((b"Content-Type", b"application/json;charset=UTF-8"), NO_STORE)


class NotFoundReason(enum.Enum):
    UNKNOWN = "unknown"
    """As far as this node knows, no message was accepted at that position."""
    COMPACTED = "released"
    """The message was settled by all consumers and is no longer retained."""


class MessageStatusSource(Protocol):
    """Lookup of message status in this node's replicated state."""

    @property
    def message_id_codec(self) -> MessageIdCodec:
        """The mapping between message ids and positions."""

    def find_status(self, position: Position) -> Deferred[MessageStatus | NotFoundReason]:
        """Look up a message's delivery status. Fails with RefusedError if it is unavailable."""


@dataclass(eq=False)
class MessageStatusAPI:
    """Handlers for the paths under ``/.crowd``. Reactor thread only.

    Messages of routes outside `route_paths` are reported as unknown. For
    `routes_listing_consumers`, the response lists the consumers even if the route has no
    authentication.
    """

    statuses: MessageStatusSource
    route_paths: Container[str]
    admissions: AdmissionChecksByRoute
    routes_listing_consumers: Container[str] = ()

    def register_routes(self, app: Klein) -> None:
        route = partial(app.route, strict_slashes=False)
        for index, rule in enumerate(("/.crowd", "/.crowd/", "/.crowd/<path:rest>")):
            route(rule, endpoint=f".crowd {index}")(self._handle_unknown_path)
        rule = f"{STATUS_PATH_PREFIX}<name>"
        route(rule, methods=_METHODS, endpoint=".crowd messages")(self._handle_status_query)

    def _handle_unknown_path(self, request: Request) -> None:
        if f"/{_split_last_segment(request.uri)[0]}/" == STATUS_PATH_PREFIX:
            request.reply(problem_reply(NOT_ALLOWED, allow=_METHODS))
        else:
            request.reply(problem_reply(NOT_FOUND))

    def _handle_status_query(self, request: Request) -> Deferred[None] | None:
        _, message_id = _split_last_segment(request.uri)
        try:
            position = self.statuses.message_id_codec.position_for_id(message_id)
        except ValueError:
            request.reply(_INVALID_ID)
            return None
        if position is None:
            detail = self.statuses.message_id_codec.describe_foreign_id(message_id)
            request.reply(problem_reply(UNKNOWN_MESSAGE, detail[0].upper() + detail[1:]))
            return None
        found = self.statuses.find_status(position)
        return Deferred.fromCoroutine(self._respond_when_found(request, found))

    async def _respond_when_found(
        self, request: Request, found: Deferred[MessageStatus | NotFoundReason]
    ) -> None:
        status = await found
        if isinstance(status, NotFoundReason):
            request.reply(_ABSENT[status])
        elif status.route not in self.route_paths:
            request.reply(_UNKNOWN_ROUTE)
        else:
            request.reply(*await self._check_query_and_build_reply(request, status))

    async def _check_query_and_build_reply(
        self, request: Request, status: MessageStatus
    ) -> tuple[Reply, tuple[Header, ...]]:
        headers = request.fields.forwarded
        admission = self.admissions.by_route.get(status.route)
        if denied := self.admissions.check_address(
            admission, request.connection, request.method, request.fields
        ):
            return self.admissions.rejection_reply(denied), ()
        if request.method == b"OPTIONS":
            if admission is not None and admission.has_cors:
                return self.admissions.build_cors_preflight_reply(admission, headers), ()
            return allowed_methods_reply(_METHODS), ()
        cors_headers: tuple[Header, ...] = ()
        if admission is not None:
            candidate = self.admissions.request_to_check(
                request.connection, request.method, request.fields, request.uri
            )
            check = admission.check_message_status_query
            verdict = check(candidate)
            if recheck := self.admissions.recheck_with_fresh_keys(
                admission, verdict, check, candidate
            ):
                verdict = await recheck
            if isinstance(verdict, RequestRejection):
                return self.admissions.rejection_reply(verdict), admission.cors_headers(headers)
            cors_headers = verdict.cors_headers
        is_authenticated = admission is not None and admission.requires_auth
        with_consumers = is_authenticated or status.route in self.routes_listing_consumers
        message_id = self.statuses.message_id_codec.id_for_position(status.position)
        return _status_reply(message_id, status, with_consumers=with_consumers), cors_headers


_INVALID_ID: Final = problem_reply(
    UNKNOWN_MESSAGE,
    "Invalid message id; expected the 25-character value of a Crowd-Message-Id header",
)
_UNKNOWN_ROUTE: Final = problem_reply(
    UNKNOWN_MESSAGE, "The message's route is not configured on this node"
)
_ABSENT: Final = {
    NotFoundReason.UNKNOWN: problem_reply(
        UNKNOWN_MESSAGE, "The message does not exist, or has not reached this node yet"
    ),
    NotFoundReason.COMPACTED: problem_reply(MESSAGE_GONE),
}


def _status_reply(message_id: str, status: MessageStatus, *, with_consumers: bool) -> Reply:
    document: dict[str, Any] = {
        "id": message_id,
        "position": status.position,
        "state": status.state,
    }
    if with_consumers:
        document["consumers"] = [
            {"name": each.name, "state": each.state}
            | ({"attempts": each.attempts} if each.attempts else {})
            for each in status.consumers
        ]
    return make_reply(200, _HEADERS, json.dumps(document).encode("ascii"))


def _split_last_segment(target: bytes) -> tuple[str, str]:
    """Return the parent and the last segment of a target's decoded path, without outer slashes."""
    path = normalize_path(decode_path(target.partition(b"?")[0]))
    parent, _, last = path.strip("/").rpartition("/")
    return parent, last
