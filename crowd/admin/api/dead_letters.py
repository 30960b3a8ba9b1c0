"""Handlers for ``/api/dead``: list, show, replay and purge dead letters.

Reading requires the token too, because a dead letter contains a producer's request and a consumer's
response.
"""

from __future__ import annotations

import base64
import re
from codecs import getincrementaldecoder
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, get_args

import msgspec
from msgspec import Meta

from crowd.admin.api.query_string import QueryParams, parse_since_and_until
from crowd.admin.api.routing import error_response, json_response, quote_untrusted_input, route
from crowd.admin.ops.dead_letters import DeadLetterFilter, Reason
from crowd.admin.ops.search_filter import State
from crowd.http.server.problems import BAD_CHANGE, BAD_QUERY, NOT_HERE, problem_reply
from crowd.model.command import DEAD_LETTER_BATCH_MAX
from crowd.model.content_encoding import (
    DECODED_BYTES_MAX,
    TooLargeError,
    coding_of,
    decompress_chunks,
)
from crowd.model.echoed_credentials import EchoMask
from crowd.model.errors import MalformedMessageError, UnknownDeadLetterError
from crowd.model.message import INTERNAL_HEADER_NAMES, decode_message
from crowd.model.struct import INTEGER_MAX
from crowd.model.units import parse_rate_per_s

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.dead_letter_jobs import DeadLetterJobRunner
    from crowd.admin.ops.dead_letters import DeadLetterAdmin
    from crowd.http.server.response import Reply
    from crowd.model.credential_mask import CredentialMask

PAGE_MAX: Final = 1_000
"""Maximum dead letters per response: at most 0.5 MB of JSON, encoded in a few milliseconds."""
PAGE_DEFAULT: Final = 100
BODY_PREVIEW_BYTES_MAX: Final = 1 << 20
"""Maximum body bytes shown. A body can have 16 MiB, and more than twice that as JSON."""
RATE_MAX: Final = 1_000_000.0
"""Maximum rate of a replay or purge job, in dead letters per second. No log is faster."""

_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
"""Control characters other than tab, CR and LF."""

_BOOLEANS: Final = {"true": True, "false": False}
_EXAMPLE: Final = '{"letters": [7]} or {"consumer": "rest-api", "all": true}'


_Number = Annotated[int, Meta(ge=1, le=INTEGER_MAX)]
_Numbers = Annotated[tuple[_Number, ...], Meta(min_length=1, max_length=DEAD_LETTER_BATCH_MAX)]


class DeadLetterJobRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Request body that selects dead letters. Only a replay may set ``to`` and ``force``."""

    letters: _Numbers | None = None
    consumer: str | None = None
    all: bool = False
    reason: Reason | None = None
    state: State | None = None
    since: str | None = None
    until: str | None = None
    rate: str | None = None
    to: str | None = None
    force: bool = False
    location: str | None = None
    removed: bool | None = None


@dataclass(frozen=True)
class DeadLetterApi:
    letters: DeadLetterAdmin
    jobs: DeadLetterJobRunner
    auth: AdminAuth
    mask: CredentialMask

    @route("GET", "/api/dead", BAD_QUERY)
    def list_dead_letters(self, request: Any) -> Reply:
        self.auth.require_token(request)
        query = QueryParams(request.args)
        selection = self._parse_filter(
            query.get_text("consumer"),
            query.get_choice("reason", get_args(Reason.__value__)),
            query.get_choice("state", get_args(State.__value__)),
            query.get_text("since"),
            query.get_text("until"),
            query.get_text("location"),
            removed=_BOOLEANS.get(query.get_choice("removed", tuple(_BOOLEANS))),
        )
        after = query.get_int("after", 0, 0, INTEGER_MAX)
        limit = query.get_int("limit", PAGE_DEFAULT, 1, PAGE_MAX)
        query.reject_unknown_keys()
        letters, cursor = self.letters.list_dead_letter_page(selection, after, limit)
        return json_response(200, {"letters": letters, "next": cursor})

    @route("GET", "/api/dead/<int:number>")
    def get_dead_letter(self, request: Any, number: int) -> Deferred[Reply]:
        self.auth.require_token(request)
        # Raises if the dead letter does not exist, instead of waiting for its payload.
        self.letters.describe_dead_letter_by_number(number)
        fetched = self.letters.fetch_payload(number)
        return fetched.addCallback(self._build_dead_letter_response, number)

    def _build_dead_letter_response(self, stored: bytes | None, number: int) -> Reply:
        try:
            letter = self.letters.describe_dead_letter_by_number(number)
            if stored is None:
                detail = f"dead letter {number} has not been replicated to this node yet; retry"
                return problem_reply(NOT_HERE, detail)
            message = stored_message_to_json(stored, self.mask)
            error_text = EchoMask(message).mask_error(letter["words"])
            return json_response(
                200, {"letter": letter, "message": message, "masked_error": error_text}
            )
        except UnknownDeadLetterError as error:  # delivered or purged during the fetch
            return error_response(error)
        except MalformedMessageError as error:
            return problem_reply(NOT_HERE, f"{error}; try another node")

    @route("GET", "/api/dead/orders")
    def list_jobs(self, request: Any) -> Reply:
        self.auth.require_token(request)
        return json_response(200, {"orders": self.jobs.describe_jobs()})

    @route("DELETE", "/api/dead/orders/<int:job>")
    def stop_job(self, request: Any, job: int) -> Reply:
        self.auth.require_token(request)
        self.jobs.stop_job(job)
        return json_response(202, {"asked": "stop", "order": job})

    @route("POST", "/api/dead/replay", BAD_CHANGE)
    def start_replay_job(self, request: Any) -> Reply:
        body = self.auth.read_json_body(request, DeadLetterJobRequest, _EXAMPLE)
        letters, rate = self._parse_dead_letter_selection(body), _parse_rate(body.rate)
        job = self.letters.start_replay_job(letters, to=body.to, rate=rate, force=body.force)
        warnings = self.letters.job_warnings(letters, body.to)
        return _job_started(
            "replay", job, [*warnings, *self.letters.discard_warnings(letters, body.to)]
        )

    @route("POST", "/api/dead/purge", BAD_CHANGE)
    def start_purge_job(self, request: Any) -> Reply:
        body = self.auth.read_json_body(request, DeadLetterJobRequest, _EXAMPLE)
        letters, rate = self._parse_dead_letter_selection(body), _parse_rate(body.rate)
        if body.to is not None or body.force:
            key = "force" if body.force else "to"
            raise ValueError(f"{key}: valid only for a replay, not for a purge")
        job = self.letters.start_purge_job(letters, rate=rate)
        return _job_started("purge", job, self.letters.job_warnings(letters, None))

    def _parse_filter(
        self, consumer: str | None, reason: Reason | None, state: State | None,
        since: str | None, until: str | None, location: str | None, *, removed: bool | None,
    ) -> DeadLetterFilter:  # fmt: skip
        period = parse_since_and_until(since, until, self.letters.message_position)
        if location == "":
            raise ValueError(
                "location: found an empty text; expected one that `crowd status` shows"
            )
        return DeadLetterFilter(
            consumer,
            reason,
            state,
            location=location,
            removed=removed,
            **msgspec.structs.asdict(period),
        )

    def _parse_dead_letter_selection(
        self, body: DeadLetterJobRequest
    ) -> tuple[int, ...] | DeadLetterFilter:
        """Return a request's dead letter numbers or its filter; ValueError for both or neither."""
        filters = body.consumer, body.reason, body.state, body.since, body.until, body.location
        if body.letters is not None:
            if body.all or any(each is not None for each in (*filters, body.removed)):
                raise ValueError("select dead letters either by number or by filter, not both")
            return tuple(sorted(set(body.letters)))
        if not body.all or body.consumer is None:
            raise ValueError(f"no dead letters selected; expected {_EXAMPLE}")
        return self._parse_filter(*filters, removed=body.removed)


def _job_started(kind: str, job: int, warnings: list[str]) -> Reply:
    response = {"asked": kind, "order": job}
    return json_response(202, response | {"warnings": warnings} if warnings else response)


def _parse_rate(text: str | None) -> float | None:
    if text is None:
        return None
    if (rate := parse_rate_per_s(text)) > RATE_MAX:
        raise ValueError(f"rate: found {quote_untrusted_input(text)}; expected at most 1000000/s")
    return rate


def stored_message_to_json(stored: bytes, mask: CredentialMask) -> dict[str, Any]:
    """Decode a stored message into a JSON-ready dict. Raises MalformedMessageError.

    ``body`` is the first `BODY_PREVIEW_BYTES_MAX` bytes in base64, and ``body_bytes`` the full
    size. ``text`` is added if the body is UTF-8 without control characters, and ``decoded`` if a
    compressed body decompresses to such text. The request line and headers are decoded as Latin-1.
    crowd's internal headers are omitted. ``masked_target`` and ``masked_headers`` are for display.
    """
    message = decode_message(stored)
    headers = [header for header in message.headers if header[0] not in INTERNAL_HEADER_NAMES]
    body = message.body[:BODY_PREVIEW_BYTES_MAX]
    described: dict[str, Any] = {
        "method": message.method.decode("latin-1"),
        "target": message.target.decode("latin-1"),
        "headers": [[n.decode("latin-1"), v.decode("latin-1")] for n, v in headers],
        "received_us": message.received_us,
        "client": message.client.decode("latin-1"),
        "scheme": message.scheme.decode("latin-1"),
        "body_bytes": len(message.body),
        "body": base64.b64encode(body).decode("ascii"),
    }
    described["masked_target"] = mask.mask_url(described["target"])
    described["masked_headers"] = mask.mask_headers(described["headers"])
    coding = coding_of(message.headers)
    if coding and (decoded := _decompressed_preview_to_json(message.body, coding)):
        described["decoded"] = decoded
    if len(body) == len(message.body) and (text := _decode_printable_text(body)) is not None:
        described["text"] = text
    return described


def _decompressed_preview_to_json(body: bytes, coding: bytes) -> dict[str, Any] | None:
    """Decompress up to `BODY_PREVIEW_BYTES_MAX` bytes of a body as text; None if that fails.

    ``is_whole`` in the result is false if the text was truncated.
    """
    found = b""
    try:
        for chunk in decompress_chunks(body, coding, DECODED_BYTES_MAX):
            found += chunk
            if len(found) > BODY_PREVIEW_BYTES_MAX:
                break
    except TooLargeError, ValueError:
        return None
    is_whole = len(found) <= BODY_PREVIEW_BYTES_MAX
    text = _decode_printable_text(found[:BODY_PREVIEW_BYTES_MAX], is_whole=is_whole)
    coded = {"coding": coding.decode("ascii"), "is_whole": is_whole}
    return None if text is None else coded | {"text": text}


def _decode_printable_text(body: bytes, *, is_whole: bool = True) -> str | None:
    """Decode UTF-8 text; return None if it is invalid or contains control characters.

    Non-breaking spaces, joiners and direction marks are allowed. If `is_whole` is false, an
    incomplete last character is dropped.
    """
    try:
        text = getincrementaldecoder("utf-8")().decode(body, final=is_whole)
    except UnicodeDecodeError:
        return None
    return None if _CONTROL.search(text) else text
