"""Validation of parsed requests beyond what llhttp checks, including size limits. No I/O.

Each check returns if the request is acceptable, and otherwise raises `RequestRejectedError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Never

from crowd.http.server import problems
from crowd.http.server.framing import (
    METHOD_BYTES_MAX,
    REQUEST_LINE_PREFIX,
    has_forbidden_trailer,
    is_http_09_request,
    request_line_error,
)
from crowd.http.server.limits import PARSE_BYTES_MAX
from crowd.http.server.target import is_absolute_or_asterisk_form

if TYPE_CHECKING:
    from crowd.http.server.headers import ClassifiedHeaders, Header
    from crowd.http.server.limits import HTTPServerLimits
    from crowd.http.server.response import Reply

_FRAMING_FACTOR: Final = 8
"""Maximum wire bytes per body byte. A one-byte chunk takes six, so tiny chunks are accepted but
endless chunk extensions are not.
"""


class RequestRejectedError(Exception):
    """The request is invalid or over a limit. The client gets `reply`, and the connection closes."""

    def __init__(self, reply: Reply) -> None:
        self.reply = reply


def reject(problem: problems.Problem, detail: str = "") -> Never:
    raise RequestRejectedError(problems.problem_reply(problem, detail))


def over_limit_reply(problem: problems.Problem, limit: int, unit: str = "bytes") -> Reply:
    return problems.problem_reply(problem, f"The limit is {limit:,} {unit}")


def reject_over_limit(problem: problems.Problem, limit: int, unit: str = "bytes") -> Never:
    raise RequestRejectedError(over_limit_reply(problem, limit, unit))


def check_partial_request_line(raw: bytes, limits: HTTPServerLimits) -> None:
    """Reject the request unless more input could still make `raw` a valid request line."""
    line_bytes = len(raw.partition(b"\n")[0])
    if REQUEST_LINE_PREFIX.match(raw) and line_bytes > limits.target_bytes_max + METHOD_BYTES_MAX:
        reject_over_limit(problems.TARGET_TOO_LONG, limits.target_bytes_max)
    if is_http_09_request(raw):
        reject(problems.VERSION, "The request line has no HTTP version")
    if error_text := request_line_error(raw):
        reject(problems.BAD_REQUEST, error_text)


def check_head_size(target: bytes, headers: list[Header], limits: HTTPServerLimits) -> None:
    head_bytes = sum(len(name) + len(value) + 4 for name, value in headers)
    if head_bytes + len(target) > limits.head_bytes_max:
        reject_over_limit(problems.HEAD_TOO_LARGE, limits.head_bytes_max)
    if len(headers) > limits.headers_max:
        reject_over_limit(problems.HEAD_TOO_LARGE, limits.headers_max, "headers")


def check_target_without_slash(method: bytes, target: bytes) -> None:
    if method != b"CONNECT" and not is_absolute_or_asterisk_form(target):
        reject(problems.BAD_REQUEST, "The request target must start with a slash")


def check_host_and_framing_headers(fields: ClassifiedHeaders, *, is_http_10: bool) -> None:
    if fields.error:
        reject(problems.BAD_REQUEST, fields.error)
    if fields.hosts > 1:
        reject(problems.BAD_REQUEST, "Conflicting Host headers; send only one")
    if fields.transfer is not None:
        if is_http_10:  # RFC 9112 section 6.1: treat the framing as faulty
            reject(problems.BAD_REQUEST, "Transfer-Encoding is not allowed in an HTTP/1.0 request")
        if fields.transfer.lower() != b"chunked":
            reject(problems.CODING)


def check_trailers(trailers: list[Header], limits: HTTPServerLimits) -> None:
    if has_forbidden_trailer(trailers):
        reject(
            problems.BAD_REQUEST,
            "Headers such as Content-Length and Transfer-Encoding are not allowed as trailers",
        )
    check_trailer_count(trailers, limits)


def check_trailer_count(trailers: list[Header], limits: HTTPServerLimits) -> None:
    if len(trailers) > limits.headers_max:
        reject(problems.HEAD_TOO_LARGE, "Too many trailers")


class ChunkOverheadLimit:
    """Limit on one chunked body's framing overhead, in total and since the last body byte."""

    def __init__(self, limits: HTTPServerLimits) -> None:
        self._overhead_bytes_max = limits.head_bytes_max + PARSE_BYTES_MAX
        self._body_bytes = 0
        self._wire_bytes_at_last_growth = 0

    def check(self, wire_bytes: int, body_bytes: int) -> None:
        """Reject the request if chunk framing (`wire_bytes`) far exceeds its `body_bytes`."""
        if body_bytes != self._body_bytes:
            self._body_bytes, self._wire_bytes_at_last_growth = body_bytes, wire_bytes
        if (
            wire_bytes > self._overhead_bytes_max + _FRAMING_FACTOR * body_bytes
            or wire_bytes - self._wire_bytes_at_last_growth > self._overhead_bytes_max
        ):
            reject(problems.BAD_REQUEST, "Too much chunk framing overhead")
