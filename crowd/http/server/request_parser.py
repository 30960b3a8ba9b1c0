"""HTTP/1.1 request parser on llhttp, and the server's only user of httptools. No I/O.

    IDLE -> HEAD -> BODY -> IDLE   a request was read
    BODY -> ENDED                  it was the connection's last one; the rest is dropped
    any -> REJECTED                the input is invalid; the rest is dropped
    IDLE -> TUNNEL                 a WebSocket handshake was read; the rest is not HTTP

llhttp rejects most request smuggling vectors (RFC 9112, sections 5 to 7 and 11.2), and
``request_checks`` the rest. The input is framed twice. Before llhttp sees it, it is split at each
empty line, which ends a head and a chunked body (sections 2.1 and 7.1). If llhttp disagrees on
where a head ends, the request is rejected. llhttp gets a placeholder request line, because it
accepts only a fixed set of methods and no UTF-8 in the target.

A body is buffered, unless it is large or chunked and `stream_body` returns a `StreamedRequestBody`.
Then it has no size limit. Invariant: at most `PARSE_BYTES_MAX` is examined beyond any limit.

This is the hot path. Every request goes through llhttp, and nothing is reused between requests.
"""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Never, Protocol

import httptools
from twisted.logger import Logger
from twisted.python.failure import Failure

from crowd.http.server import problems
from crowd.http.server import request_checks as checks
from crowd.http.server.headers import classify_headers
from crowd.http.server.limits import PARSE_BYTES_MAX
from crowd.http.server.problems import problem_reply
from crowd.http.server.request_checks import ChunkOverheadLimit, RequestRejectedError
from crowd.http.server.target import absolute_to_origin_form

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.limits import HTTPServerLimits
    from crowd.http.server.response import Reply
    from crowd.http.server.streamed_body import StreamedRequestBody

_HEAD_TERMINATOR: Final = b"\r\n\r\n"

_REQUEST_LINE: Final = re.compile(
    rb"([!#$%&'*+.^_`|~0-9A-Za-z-]{1,64})[ \t]+([!-\xff]+)[ \t]+HTTP/([0-9])\.([0-9]{1,2}) *\r\n"
)
"""Method, target and version (RFC 9112 section 3). Like nginx and HAProxy, it tolerates repeated
whitespace, and UTF-8 or Latin-1 octets in the target.
"""

_CONTROLS: Final = bytes({*range(1, 32), 127} - set(b"\t\r\n"))
"""Control characters, which only lenient llhttp accepts in a header."""

_CONTROLS_TO_NUL: Final = bytes.maketrans(_CONTROLS, bytes(len(_CONTROLS)))

_SYNTHETIC_LINES: Final = (b"POST / HTTP/1.1\r\n", b"POST / HTTP/1.0\r\n")
"""Placeholder request lines for llhttp. Only the version affects the framing of a request."""

_AMBIGUOUS_END: Final = "The end of the headers is ambiguous; expected an empty line (CRLF CRLF)"
_BOTH_LENGTHS: Final = "Content-Length and Transfer-Encoding cannot be combined; send only one"
_LLHTTP_ERROR_TEXTS: Final = {
    "Invalid header token": "Invalid header line or name; expected NAME: VALUE",
    "Missing expected CR after header value": "A header line ends with a bare LF; expected CRLF",
    "Missing expected LF after header value": "A header line contains a bare CR; expected CRLF",
    "Unexpected whitespace after header value": "Folded headers are not supported; send each header on one line",
    "Missing expected CR after chunk size": "A chunk size ends with a bare LF; expected CRLF",
    "Duplicate Content-Length": "Duplicate Content-Length header; send only one",
    "Content-Length can't be present with Transfer-Encoding": _BOTH_LENGTHS,
    "Transfer-Encoding can't be present with Content-Length": _BOTH_LENGTHS,
}


class ParserStage(enum.Enum):
    IDLE = enum.auto()
    HEAD = enum.auto()
    BODY = enum.auto()
    ENDED = enum.auto()
    REJECTED = enum.auto()
    TUNNEL = enum.auto()


# Looking up an enum member takes several times as long as looking up a module global.
IDLE: Final = ParserStage.IDLE
HEAD: Final = ParserStage.HEAD
BODY: Final = ParserStage.BODY
ENDED: Final = ParserStage.ENDED
REJECTED: Final = ParserStage.REJECTED
TUNNEL: Final = ParserStage.TUNNEL


class PartialRequest(NamedTuple):
    method: bytes
    target: bytes
    headers: list[Header]


class ParserCallbacks(Protocol):
    """Parser callbacks, invoked only from `RequestParser.feed` and `RequestParser.reject`."""

    def check_request_head(
        self,
        body_bytes_max: int,
        method: bytes,
        target: bytes,
        fields: ParsedRequestHeaders,
        *,
        expects_continue: bool,
    ) -> Reply | None:
        """Handle a request head; return a response to reject it without reading the body.

        `body_bytes_max` is the Content-Length, or the size limit for a chunked body.
        `expects_continue` is true if the client waits for 100 (Continue) before it sends the body.
        """

    def on_request(
        self, method: bytes, target: bytes, headers: list[Header], fields: ParsedRequestHeaders,
        body: bytes, keep_alive: bool,  # noqa: FBT001 - positional for speed
    ) -> None:  # fmt: skip
        ...

    def on_request_rejected(self, reply: Reply) -> None:
        """Send the error `reply` after all pending responses. No further callbacks follow."""


class _StopParsingError(Exception):
    """Raised in a callback to stop llhttp. The reason is already stored in the request parser."""


class _NoOpParserCallbacks:
    def check_request_head(self, *_: object, **__: object) -> None: ...

    def on_request(self, *_: object) -> None: ...

    def on_request_rejected(self, _: Reply) -> None: ...


_NULL_CALLBACKS: Final = _NoOpParserCallbacks()
_NO_HEADERS: Final = classify_headers(())


class RequestParser:
    """Incremental parser for the requests of one connection."""

    log = Logger()

    def __init__(
        self, limits: HTTPServerLimits, callbacks: ParserCallbacks,
        stream_body: Callable[..., StreamedRequestBody | None] | None = None,
    ) -> None:  # fmt: skip
        self.stage: ParserStage = IDLE
        self.is_http_10 = False
        self.is_pipeline_full = False
        """Set by a callback to pause parsing after the current request."""
        self.body_bytes = 0
        """Bytes received of the current body."""
        self._limits = limits
        self._callbacks = callbacks
        self._stream_body = stream_body
        self._streamed_body: StreamedRequestBody | None = None  # the current body, if streamed
        self._buffered_bytes_max = min(PARSE_BYTES_MAX, limits.body_bytes_max)
        self._parser = _new_llhttp_parser(self)
        # The limit counts at most one byte more per header than was received: the optional space.
        self._unmeasured_bytes_max = limits.head_bytes_max - limits.headers_max
        self._rejection: Reply | None = None  # why a callback stopped llhttp
        self._method = b"POST"
        self._target = b""
        self._headers: list[Header] = []  # headers or trailers being parsed
        self._head: list[Header] = []  # headers of the last complete head
        self._fields = _NO_HEADERS
        self._keep_alive = True
        self._upgrading = False  # llhttp takes the current head for an upgrade, but a body follows
        self._body = b""  # first chunk of the current body
        self._body_buffer: bytearray | None = None  # the body so far, if it has several chunks
        self._raw = b""  # raw bytes of the head being parsed
        self._tail = b""  # last three bytes of a chunked body, to find a split terminator
        self._chunk_overhead: ChunkOverheadLimit | None = None
        self._partial_bytes = 0  # input of the incomplete request, or of empty lines before it
        self._line_read = False  # if true, the rest of the head goes to llhttp
        self._lenient = False  # whether llhttp is in lenient mode for the current head

    def feed(self, data: bytes) -> int:
        """Parse at most `PARSE_BYTES_MAX` of input and invoke the callbacks.

        Returns the number of bytes consumed or dropped, which is all of them unless
        `is_pipeline_full` is set. Never raises: invalid input results in one `on_request_rejected`.
        """
        start, size = 0, len(data)
        try:
            while start < size and not self.is_pipeline_full:
                stage = self.stage
                if stage is BODY:
                    start += self._feed_body(data, start)
                elif stage is IDLE or stage is HEAD:
                    start += self._feed_head(data, start)
                else:
                    if stage is TUNNEL and self._streamed_body is not None:
                        self._streamed_body.append(data[start:])
                        self._streamed_body.flush()
                    return size
        except RequestRejectedError as error:
            self.reject(error.reply)
        except httptools.HttpParserError as error:
            self._on_parser_error(error)
        else:
            return start
        return size

    def _feed_head(self, data: bytes, start: int) -> int:
        """Parse `data` from `start` up to the end of the head; return the bytes consumed."""
        if self._raw:
            chunk = data[start : _end_of_empty_line_or_data(self._raw[-3:], data, start)]
            self._raw += chunk
        else:
            end = data.find(_HEAD_TERMINATOR, start)
            chunk = self._raw = data[start : end + 4] if end >= 0 else data[start:]
        llhttp_input = chunk if self._line_read else self._parse_request_line()
        if llhttp_input:
            # `translate` finds control characters ten times as fast as a regex.
            if self._lenient or llhttp_input.translate(_CONTROLS_TO_NUL) != llhttp_input:
                self._allow_control_characters(new_head_bytes=len(chunk))
            try:
                self._parser.feed_data(llhttp_input)
            except httptools.HttpParserUpgrade:
                self._ignore_protocol_upgrade()
        if self._raw or not llhttp_input or self._fields.transfer is not None:
            self._limit_partial_request_size(len(chunk))
        return len(chunk)

    def _feed_body(self, data: bytes, start: int) -> int:
        """Parse `data` from `start` up to where the body may end; return the bytes consumed."""
        fields = self._fields
        if fields.transfer is None:
            chunk = data[start : start + (fields.length or 0) - self.body_bytes]
            assert chunk, "an unfinished request body must have at least one byte left to read"
        else:
            chunk = data[start : _end_of_empty_line_or_data(self._tail, data, start)]
            self._tail = (self._tail + chunk)[-3:]
        try:
            self._parser.feed_data(chunk)
        except httptools.HttpParserUpgrade:
            self._ignore_protocol_upgrade()
        if self.stage is BODY and fields.transfer is not None:
            self._limit_partial_request_size(len(chunk))
        return len(chunk)

    def _allow_control_characters(self, new_head_bytes: int) -> None:
        """Make llhttp accept control characters in this request's headers.

        It then also accepts ambiguous syntax, so the bytes just received are checked for that here.
        """
        if not self._lenient:
            self._lenient = True
            self._parser.set_dangerous_leniencies(lenient_headers=True)
        # Earlier bytes are already checked. A trailing CR may get its LF in the next read.
        new = self._raw[-new_head_bytes - 3 :]
        checks.check_unambiguous_header_syntax(new.removeprefix(b"\n").removesuffix(b"\r"))

    def _parse_request_line(self) -> bytes:
        """Parse the request line if it is complete; return the bytes to feed to llhttp, if any."""
        # RFC 9112 section 2.2: skip leading empty lines
        raw = self._raw = self._raw.lstrip(b"\r\n")
        line = _REQUEST_LINE.match(raw)
        if line is None:
            if raw:
                self.stage, self._target = HEAD, b""
                checks.check_partial_request_line(raw, self._limits)
            return b""
        self._line_read = True
        self._method, self._target, major, minor = line.groups()
        self.is_http_10 = minor in (b"0", b"00")
        if major != b"1":
            checks.reject(problems.VERSION, f"The request uses HTTP/{major.decode()}")
        if len(self._target) > self._limits.target_bytes_max:
            checks.reject_over_limit(problems.TARGET_TOO_LONG, self._limits.target_bytes_max)
        return _SYNTHETIC_LINES[self.is_http_10] + raw[line.end() :]

    def reject(self, reply: Reply) -> None:
        """Stop parsing and pass the error `reply` to the connection. Later calls do nothing."""
        if self.stage is not REJECTED:
            self.stage = REJECTED
            self._body, self._body_buffer = b"", None  # the budget no longer counts these
            self._callbacks.on_request_rejected(reply)

    @property
    def partial_request(self) -> PartialRequest:
        """The method, target and headers known so far of the last request, for its error response.

        While the head is incomplete, the method is HEAD if the input starts with it (the response
        then has no body), and otherwise POST, which is what browsers send.
        """
        if not self._raw:
            return PartialRequest(self._method, self._target, self._head)
        bodiless = self._raw.startswith(b"HEAD ")
        return PartialRequest(b"HEAD" if bodiless else b"POST", self._target, self._headers)

    @property
    def complete_head(self) -> list[Header]:
        """The headers of the last request, or none: an incomplete head may lack a proxy's."""
        return [] if self._raw else self._head

    def stop_parsing(self) -> None:
        if self.stage is not REJECTED:
            self.stage = ENDED

    def start_websocket_tunnel(self, streamed_body: StreamedRequestBody) -> None:
        self.stage = TUNNEL
        self._streamed_body = streamed_body

    def discard_remaining_input(self) -> None:
        self.stage = REJECTED
        self._streamed_body = None

    def close(self) -> None:
        """Release all buffers, the llhttp parser and the callbacks.

        The last two refer back to this object, and the cyclic garbage collector runs too rarely to
        rely on.
        """
        self.stage = REJECTED
        self._parser = None
        self._callbacks = _NULL_CALLBACKS
        self._rejection = self._body_buffer = self._stream_body = self._streamed_body = None
        self._body = self._raw = b""
        self._head, self._headers = [], []
        self._fields = _NO_HEADERS

    # --- llhttp callbacks -------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        if self.stage is ENDED:
            raise _StopParsingError
        self.stage = HEAD
        self._headers = []
        self._head = []
        self.body_bytes = 0

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header or a trailer. Trailers are validated later and then discarded."""
        self._headers.append((name, value.rstrip()))

    def on_headers_complete(self) -> None:
        """Validate the request head beyond llhttp's checks, and pass it to the connection."""
        self._head, self._headers = self._headers, []
        self.stage = BODY
        raw, self._raw = self._raw, b""
        self._line_read = False
        try:
            self._check_and_dispatch_head(raw)
        except RequestRejectedError as error:
            self._stop_llhttp(error.reply)

    def _check_and_dispatch_head(self, raw: bytes) -> None:
        if raw[-4:] != _HEAD_TERMINATOR:
            checks.reject(problems.BAD_REQUEST, _AMBIGUOUS_END)
        if self._lenient:
            self._lenient = False
            self._parser.set_dangerous_leniencies(lenient_headers=False)
            checks.check_unambiguous_header_syntax(raw)
        if len(raw) > self._unmeasured_bytes_max or len(self._head) > self._limits.headers_max:
            checks.check_head_size(self._target, self._head, self._limits)
        self._partial_bytes = 0
        if self._target[:1] != b"/":
            checks.check_non_origin_form_target(self._method, self._target)
            self._target, self._head = absolute_to_origin_form(self._target, self._head)
        fields = self._fields = classify_headers(self._head)
        self._keep_alive = self._parser.should_keep_alive() and self._method != b"CONNECT"
        expects_continue = False
        if fields.unusual:
            checks.check_host_and_framing_headers(fields, is_http_10=self.is_http_10)
            if fields.length or fields.transfer is not None:
                self._prepare_for_body(fields)
                # Other expectations are unsupported and may be ignored (RFC 9110 section 10.1.1).
                expectations = (fields.expect or b"").lower()
                expects_continue = not self.is_http_10 and b"100-continue" in expectations
        length = fields.length or 0
        if length > self._buffered_bytes_max or expects_continue or fields.transfer is not None:
            self._stream_body_if_route_allows(expects_continue=expects_continue)
            if self._streamed_body is not None:
                return
            bytes_max = self._limits.body_bytes_max
            if fields.transfer is not None:
                length = bytes_max
            elif length > bytes_max:
                checks.reject_over_limit(problems.BODY_TOO_LARGE, bytes_max)
        reply = self._callbacks.check_request_head(
            length, self._method, self._target, fields, expects_continue=expects_continue
        )
        if reply is not None:
            self._stop_llhttp(reply)

    def on_body(self, data: bytes) -> None:
        """Append a chunk of the body. Most bodies arrive in a single chunk.

        Chunks are joined in one buffer: as a separate object, a two-byte chunk would use 40 times
        the memory that the budget counts for it.
        """
        if self._streamed_body is not None:
            check = self._streamed_body.check_chunk
            if check is not None and (rejection := check(data)) is not None:
                self._stop_llhttp(rejection)
            self._streamed_body.append(data)
            self.body_bytes += len(data)
            return
        if self._body_buffer is not None:
            self._body_buffer += data
        elif self._body:
            self._body_buffer = bytearray(self._body)
            self._body_buffer += data
            self._body = b""
        else:
            self._body = data
        self.body_bytes += len(data)
        if self.body_bytes > self._limits.body_bytes_max:
            limit = self._limits.body_bytes_max
            self._stop_llhttp(checks.limit_exceeded_reply(problems.BODY_TOO_LARGE, limit))

    def on_message_complete(self) -> None:
        if self._upgrading:
            return  # llhttp skips the body of an upgrade request
        if self._headers:
            try:
                checks.check_trailers(self._headers, self._limits)
            except RequestRejectedError as error:
                self._stop_llhttp(error.reply)
        self.stage = IDLE if self._keep_alive else ENDED
        self._partial_bytes = 0
        if self._streamed_body is not None:
            streamed_body, self._streamed_body = self._streamed_body, None
            streamed_body.finish()
            return
        # Keep no reference: the budget stops counting the body once the response is sent.
        body, self._body = self._body, b""
        if self._body_buffer is not None:
            body, self._body_buffer = bytes(self._body_buffer), None
        self._callbacks.on_request(
            self._method, self._target, self._head, self._fields, body, self._keep_alive
        )

    # --- Off the hot path ----------------------------------------------------------------------

    def _stream_body_if_route_allows(self, *, expects_continue: bool) -> None:
        if self._stream_body is not None:
            self._streamed_body = self._stream_body(
                self._method, self._target, self._head, self._fields,
                keep_alive=self._keep_alive, expects_continue=expects_continue,
            )  # fmt: skip

    def _prepare_for_body(self, fields: ParsedRequestHeaders) -> None:
        if fields.transfer is not None:
            self._tail, self._chunk_overhead = b"", ChunkOverheadLimit(self._limits)
        # RFC 9110 section 7.8: an upgrade may be ignored. Clients that prefer HTTP/2 (curl, Java)
        # offer the upgrade on their first request, which can have a body.
        self._upgrading = fields.upgrade and self._parser.should_upgrade()

    def _limit_partial_request_size(self, fed_bytes: int) -> None:
        self._partial_bytes += fed_bytes
        limits = self._limits
        is_too_large = self._partial_bytes > limits.head_bytes_max + PARSE_BYTES_MAX
        if self._raw:
            if is_too_large:
                checks.reject_over_limit(problems.HEAD_TOO_LARGE, limits.head_bytes_max)
            if self._raw.endswith(_HEAD_TERMINATOR):
                checks.reject(problems.BAD_REQUEST, _AMBIGUOUS_END)
        elif self.stage is not BODY:
            if is_too_large:
                checks.reject(problems.BAD_REQUEST, "Too many empty lines")
        elif self._chunk_overhead is not None:
            checks.check_trailer_count(self._headers, limits)
            self._chunk_overhead.reject_if_exceeded(self._partial_bytes, self.body_bytes)

    def _stop_llhttp(self, rejection: Reply) -> Never:
        """Reject the request from a callback, whose exception httptools replaces with its own."""
        self._rejection = rejection
        raise _StopParsingError

    def _on_parser_error(self, error: httptools.HttpParserError) -> None:
        if self.stage is ENDED:
            return
        if self._rejection is not None:
            self.reject(self._rejection)
        elif not isinstance(error, httptools.HttpParserCallbackError):
            detail = _LLHTTP_ERROR_TEXTS.get(str(error), str(error))
            self.reject(problem_reply(problems.BAD_REQUEST, detail))
        else:
            failure = Failure(error.__context__ or error)  # type: ignore[no-untyped-call]  # Twisted's
            self.log.failure("internal error while parsing a request", failure=failure)
            self.reject(problem_reply(problems.INTERNAL))

    def _ignore_protocol_upgrade(self) -> None:
        """Continue parsing after an Upgrade request's head, ignoring the upgrade.

        llhttp expects another protocol at this point. A new parser is primed with a synthetic head
        that has the same framing and is hidden from the callbacks. It then parses the remaining
        input.
        """
        if not self._upgrading:
            self._parser = _new_llhttp_parser(self)
            return
        self._upgrading = False
        self._parser = _new_llhttp_parser(_SyntheticHeadSkippingCallbacks(self))
        if self._fields.transfer is not None:
            framing = b"Transfer-Encoding: chunked"
        else:
            framing = b"Content-Length: %d" % (self._fields.length or 0)
        self._parser.feed_data(b"POST / HTTP/1.1\r\n%s\r\n\r\n" % framing)


def _end_of_empty_line_or_data(preceding_bytes: bytes, data: bytes, start: int) -> int:
    """Return the offset after the first CRLF CRLF in `data[start:]`, or `len(data)` if none.

    `preceding_bytes` holds up to three preceding bytes, because the sequence may span two reads.
    """
    across = (preceding_bytes + data[start : start + 3]).find(_HEAD_TERMINATOR)
    if across >= 0:
        return start + across + 4 - len(preceding_bytes)
    end = data.find(_HEAD_TERMINATOR, start)
    return len(data) if end < 0 else end + 4


def _new_llhttp_parser(callbacks: Any) -> Any:
    """Return an llhttp parser that allows spaces after a chunk size, which some clients pad."""
    parser = httptools.HttpRequestParser(callbacks)
    parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
    return parser


class _SyntheticHeadSkippingCallbacks:
    """llhttp callbacks that skip the first, synthetic head and forward everything after it."""

    def __init__(self, request_parser: RequestParser) -> None:
        self._request_parser = request_parser
        self._is_skipping = True
        self.on_body = request_parser.on_body
        self.on_message_complete = request_parser.on_message_complete

    def on_message_begin(self) -> None:
        if not self._is_skipping:
            self._request_parser.on_message_begin()

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._is_skipping:
            self._request_parser.on_header(name, value)

    def on_headers_complete(self) -> None:
        if not self._is_skipping:
            self._request_parser.on_headers_complete()
        self._is_skipping = False
