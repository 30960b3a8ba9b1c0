"""Handlers for ``/api/find``: search messages by content and state, or show one in full.

Results are streamed as newline-delimited JSON. Both endpoints require the token, because they
return what producers sent.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from crowd.admin.api.dead_letters import stored_message_to_json
from crowd.admin.api.query_string import QueryParams, parse_since_and_until
from crowd.admin.api.routing import NO_STORE, AdminRequestError, json_response, route
from crowd.admin.ops.search_filter import SearchCriteria, State
from crowd.admin.ops.search_records import FoundMessage, SearchRecord, delivery_states_to_json
from crowd.http.server.problems import (
    BAD_QUERY,
    NOT_HERE,
    TOO_MANY_READS,
    UNKNOWN_MESSAGE,
    problem_reply,
)
from crowd.model.tombstone import is_tombstone
from crowd.model.units import parse_duration_us

if TYPE_CHECKING:
    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.search import MessageSearch
    from crowd.admin.ops.search_manager import SearchManager
    from crowd.http.server.response import Reply
    from crowd.model.credential_mask import CredentialMask
    from crowd.model.message import Position

LIMIT_DEFAULT: Final = 100
LIMIT_MAX: Final = 1_000_000
"""Maximum results per search. Results are not buffered, so this only catches typing errors."""

NEWEST_LIMIT_MAX: Final = 1_000
"""Maximum results with ``order=newest``, which buffers them. The dashboard shows 50 per page."""

TIMEOUT_DEFAULT_S: Final = 60.0
TIMEOUT_MAX_S: Final = 3_600.0

_NDJSON_HEADERS: Final = (
    (b"Content-Type", b"application/x-ndjson"),
    NO_STORE,
    (b"X-Accel-Buffering", b"no"),  # or nginx would buffer the stream
)


def search_record_to_json(record: SearchRecord, mask: CredentialMask) -> dict[str, Any]:
    if not isinstance(record, FoundMessage):
        return {"looked": msgspec.structs.asdict(record)}
    return {
        "id": record.id,
        "position": record.position,
        "accepted_us": record.accepted_us,
        "route": record.route,
        "method": record.summary.method,
        "target": record.summary.target,
        "masked_target": mask.mask_url(record.summary.target),
        "body_bytes": record.summary.body_bytes,
        "consumers": delivery_states_to_json(record.states),
        "excerpt": record.summary.excerpt,
    }


@implementer(IPushProducer)
class _SearchResponseStream:
    """HTTP response that streams `crowd find` results. A slow client pauses the search."""

    def __init__(self, request: Any, mask: CredentialMask) -> None:
        self.done: Deferred[None] = Deferred(lambda _: self.stopProducing())
        self.search: MessageSearch | None = None
        self._request = request
        self._mask = mask

    def start(self, search: MessageSearch) -> None:
        """Begin streaming `search`: set the headers, and let a slow client pause the search."""
        self.search = search
        for name, value in _NDJSON_HEADERS:
            self._request.setHeader(name, value)
        self._request.registerProducer(self, True)

    def write_record(self, record: SearchRecord) -> None:
        """Write a record as a line of JSON, and end the response after the search's last one."""
        line = json.dumps(search_record_to_json(record, self._mask))
        self._request.write(line.encode("ascii") + b"\n")
        if isinstance(record, FoundMessage) or record.end is None:
            return
        self.search = None
        self._request.unregisterProducer()
        self.done.callback(None)

    def pauseProducing(self) -> None:  # noqa: N802 - Twisted interface
        if self.search is not None:
            self.search.pause()

    def resumeProducing(self) -> None:  # noqa: N802 - Twisted interface
        if self.search is not None:
            self.search.resume()

    def stopProducing(self) -> None:  # noqa: N802 - Twisted interface
        search, self.search = self.search, None
        if search is not None:
            search.cancel()


@dataclass(frozen=True)
class MessageSearchApi:
    searches: SearchManager
    auth: AdminAuth
    mask: CredentialMask

    @route("GET", "/api/find", BAD_QUERY)
    def search_messages(self, request: Any) -> Deferred[None]:
        self.auth.require_token(request)
        stream = _SearchResponseStream(request, self.mask)
        search = self.searches.try_start_search(*self._parse_query(request), stream.write_record)
        if search is None:
            raise AdminRequestError(
                TOO_MANY_READS, "too many searches are running on this node; retry in a few seconds"
            )
        stream.start(search)
        return stream.done

    def _parse_query(self, request: Any) -> tuple[SearchCriteria, int, float]:
        query = QueryParams(request.args)
        after = query.get_text("after")
        period = parse_since_and_until(
            query.get_text("since"), query.get_text("until"), self._parse_message_id
        )
        criteria = SearchCriteria(
            text=query.get_text("text") or "",
            header=query.get_text("header") or "",
            path=query.get_text("path") or "",
            key=query.get_text("key") or "",
            since_us=period.since_us,
            until_us=period.until_us,
            state=query.get_choice("state", get_args(State.__value__)),
            consumer=query.get_text("consumer"),
            after=max(period.first - 1, 0 if after is None else self._parse_message_id(after)),
            before=period.end,
            route=query.get_text("route") or "",
            newest_first=query.get_choice("order", ("oldest", "newest")) == "newest",
        )
        limit_max = NEWEST_LIMIT_MAX if criteria.newest_first else LIMIT_MAX
        limit = query.get_int("limit", LIMIT_DEFAULT, 1, limit_max)
        within = query.get_text("within")
        within_s = TIMEOUT_DEFAULT_S if within is None else parse_duration_us(within) / 1e6
        if within_s > TIMEOUT_MAX_S:
            raise ValueError(f"within: found {within_s:g} s; expected at most {TIMEOUT_MAX_S:,g} s")
        query.reject_unknown_keys()
        return criteria, limit, within_s

    def _parse_message_id(self, text: str) -> Position:
        position = self.searches.message_ids.position_for_id(text)
        if position is None:
            raise ValueError(self.searches.message_ids.describe_foreign_id(text))
        return position

    @route("GET", "/api/find/<message>", UNKNOWN_MESSAGE)
    def get_message(self, request: Any, message: str) -> Deferred[Reply]:
        self.auth.require_token(request)

        def render(found: tuple[dict[str, Any], bytes] | None) -> Reply:
            if found is None:
                return problem_reply(NOT_HERE, f"message {message} is not stored on this node")
            summary, stored = found
            if is_tombstone(stored):
                return problem_reply(UNKNOWN_MESSAGE, f"message {message} was erased")
            described = stored_message_to_json(stored, self.mask)
            return json_response(200, {"found": summary, "message": described})

        return self.searches.fetch_message(self._parse_message_id(message)).addCallback(render)
