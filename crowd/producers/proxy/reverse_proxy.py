# ruff: noqa: N802 - Twisted's names
"""Reverse proxy for reads (GET, HEAD, OPTIONS), with loop detection and streamed responses.

Reads do not touch the log, so any node can proxy them, with or without a quorum.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.client import ResponseDone

from crowd.config import options
from crowd.config.route_methods import READ_METHODS
from crowd.http.client.failure import FailureKind
from crowd.http.client.proxy_headers import (
    decrement_max_forwards,
    parse_visited_node_ids,
    serialize_headers,
)
from crowd.http.client.streaming_exchange import CompleteResponse
from crowd.http.server import problems
from crowd.http.server.problems import problem_reply
from crowd.http.server.stream import ResponseStream
from crowd.http.server.target import NO_PATH_DETAIL, is_origin_form
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.errors import AttemptFailedError
from crowd.model.message import Message
from crowd.producers.forwarded_headers import UntrustedProxyHeaderFilter
from crowd.producers.proxy.access_recheck import AccessRecheck, Admission
from crowd.producers.proxy.buffered_download import BufferedDownload
from crowd.producers.replies import allowed_methods_reply

if TYPE_CHECKING:
    from collections.abc import Sequence

    from twisted.internet.defer import Deferred

    from crowd.http.client.proxy_headers import ProxiedResponseHead
    from crowd.http.client.streaming_exchange import StreamedResponse
    from crowd.http.server.headers import Header
    from crowd.http.server.problems import Problem
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.model.definition import RouteDefinition
    from crowd.producers.proxy.location import LocationRewriter
    from crowd.producers.proxy.spool_storage import SpoolStorage
    from crowd.producers.proxy.upstream import Upstream, UpstreamRegistry
    from crowd.producers.route_admission import AdmissionChecksByRoute

NO_PATH_REPLY: Final = problem_reply(problems.BAD_TARGET, NO_PATH_DETAIL)
_ALLOW_ORIGIN: Final = b"\naccess-control-allow-origin:"

HOPS_MAX: Final = 32
"""Maximum number of nodes that a read may pass through. No real chain is this long."""

_PROBLEMS: Final[dict[str, Problem]] = {
    FailureKind.CONNECT: problems.UPSTREAM_UNREACHABLE,
    FailureKind.TLS: problems.UPSTREAM_UNREACHABLE,
    FailureKind.UNSIGNED: problems.UPSTREAM_UNREACHABLE,
    FailureKind.TIMEOUT: problems.UPSTREAM_TOO_SLOW,
    FailureKind.BROKEN: problems.UPSTREAM_BROKEN,
    FailureKind.MALFORMED: problems.UPSTREAM_MALFORMED,
    FailureKind.LARGE: problems.UPSTREAM_HEAD_TOO_LARGE,
    FailureKind.BUSY: problems.TOO_MANY_READS,
    FailureKind.LOOP: problems.LOOP,
    FailureKind.STOPPED: problems.DRAINING,
}
"""The responses have no details, so as not to reveal the internal network."""


class ReverseProxyRoute:
    """Handler that forwards one route's GET, HEAD and OPTIONS requests to its upstream.

    The route's CORS policy also applies to them, unless the upstream's response has its own
    Access-Control-Allow-Origin. The constructor raises ValueError for an invalid upstream.
    """

    def __init__(
        self,
        route: RouteDefinition,
        upstreams: UpstreamRegistry,
        admissions: AdmissionChecksByRoute,
    ) -> None:
        self.upstream = upstreams.get_or_create(route)
        buffers_responses = options.RESPONSE_BUFFERING.value_or_default(route)
        self.response_storage = upstreams.spool_storage if buffers_responses else None
        self.access_recheck = upstreams.access_recheck
        self._definition = route
        self._node_id = upstreams.node_id
        self._admissions = admissions
        self._admission = admissions.by_route.get(route.path)
        self._header_filter = UntrustedProxyHeaderFilter(admissions.trusted_proxies)
        # The response to an OPTIONS request whose Max-Forwards is exhausted.
        self._options_reply = allowed_methods_reply(sorted({*route.methods, *READ_METHODS}))

    def handle_request(self, request: Request) -> None:
        forwarded = request.fields.forwarded
        cors_headers = () if self._admission is None else self._admission.cors_headers(forwarded)
        proxied = ProxiedRequest(self, cors_headers)
        headers = self._header_filter.filter_headers(request, forwarded)
        self._forward(request, headers, proxied, ResponseStream(request, proxied))

    def _forward(
        self,
        request: Request,
        headers: list[Header],
        proxied: ProxiedRequest,
        stream: ResponseStream,
    ) -> None:
        """Send `request` upstream with `headers`, unless it is invalid, loops or exceeds a limit."""
        admissions = self._admissions
        admission = Admission(stream, self._definition, admissions.matcher, admissions.wall_us())
        self.access_recheck.track(proxied, admission)
        if self.access_recheck.reject_if_revoked(proxied):
            return
        client = identify_client(admissions.trusted_proxies, request.connection, request.fields)
        hops = parse_visited_node_ids(request.raw_headers) if request.fields.has_through else []
        forwarded = (
            decrement_max_forwards(headers) if request.method == b"OPTIONS" else tuple(headers)
        )
        if not is_origin_form(request.uri):
            proxied.respond_without_upstream(stream, NO_PATH_REPLY)
        elif forwarded is None:
            proxied.respond_without_upstream(stream, self._options_reply)
        elif self._node_id in hops or len(hops) >= HOPS_MAX:
            reason = "the request has already passed through this node"
            proxied.fail(stream, AttemptFailedError(FailureKind.LOOP, reason))
        elif proxied.acquire_slot_or_reject(stream):
            message = Message(
                request.method,
                request.uri,
                forwarded,
                request.body,
                0,
                client.address,
                client.scheme,
            )
            proxied.start(stream, message, (*hops, self._node_id), request.connection)


class ProxiedRequest:
    """One request to an upstream, whose response is relayed to the client's response stream.

    `cors_headers` are added to the response, unless the upstream sends its own.
    """

    _log = Logger()
    _log_subject = "proxied request to"
    _started_s: float | None = None
    _stream: ResponseStream | None = None
    _pending: Deferred[Any] | None = None
    _response: Any = None  # a StreamedResponse or BufferedDownload, once its head has arrived
    _failure_reported = _may_be_endless = False
    _locations: LocationRewriter | None = None

    def __init__(self, route: ReverseProxyRoute, cors_headers: tuple[Header, ...] = ()) -> None:
        self._upstream: Upstream = route.upstream
        self._response_storage: SpoolStorage | None = route.response_storage
        self._access_recheck: AccessRecheck = route.access_recheck
        self._cors = cors_headers

    @property
    def is_unbounded(self) -> bool:
        return self._may_be_endless

    def send_error_or_abort(self, stream: ResponseStream, reply: Reply) -> None:
        """End the request for a reason that the caller reports."""
        self._failure_reported = True
        if stream.is_awaiting_head:
            self._upstream.counters.count_response(reply.status)
        stream.send_error_or_abort(reply)

    def acquire_slot_or_reject(self, stream: ResponseStream) -> bool:
        """Acquire a concurrency slot until the stream closes, or respond 503 and return False."""
        if self._upstream.is_at_concurrency_limit:
            self.fail(stream, AttemptFailedError(FailureKind.BUSY, "limits.max_reads is reached"))
            return False
        self._started_s = self._upstream.record_request_start()
        return True

    def start(
        self,
        stream: ResponseStream,
        message: Message,
        visited_node_ids: Sequence[bytes],
        client_connection: object,
    ) -> None:
        """Send `message` to the upstream, and relay the response to the client's `stream`.

        The other arguments are passed to `Upstream.send_request`.
        """
        self._stream = stream
        pending = self._pending = self._send_upstream(message, visited_node_ids, client_connection)
        pending.addCallbacks(self._on_upstream_response, self._on_upstream_failure)

    def _send_upstream(
        self, message: Message, visited_node_ids: Sequence[bytes], client_connection: object
    ) -> Deferred[Any]:
        return self._upstream.send_request(message, visited_node_ids, client_connection)

    def respond_without_upstream(self, stream: ResponseStream, reply: Reply) -> None:
        """Send the client crowd's own `reply`, and count its status in the proxy's metrics."""
        self._upstream.counters.count_response(reply.status)
        stream.send_complete_response(reply, self._cors)

    def fail(self, stream: ResponseStream, error: AttemptFailedError) -> None:
        """Report `error` and send the corresponding error response."""
        self._failure_reported = True
        self._upstream.report_failure(error, self._log_subject)
        stream.request.upstream = error.address
        kind = _PROBLEMS[error.kind]
        self.respond_without_upstream(
            stream, problem_reply(kind, retry_after_s=1 if kind.status == 503 else None)
        )

    # --- The upstream's response ------------------------------------------------------------------

    def _on_upstream_response(self, response: CompleteResponse | StreamedResponse) -> None:
        self._pending = None
        try:  # cheaper than an errback
            self._relay_response(response)
        except Exception:  # noqa: BLE001  logged, and the client gets an error
            self._on_upstream_failure(Failure())  # type: ignore[no-untyped-call]  # Twisted's

    def _relay_response(self, response: CompleteResponse | StreamedResponse) -> None:
        stream, head, counters = self._stream, response.head, self._upstream.counters
        assert stream is not None, (
            "the upstream's response must arrive before the client's stream closes"
        )
        counters.count_response(head.status)
        stream.request.upstream = response.instance.endpoint.authority
        if head.status != 200 and self._locations is not None:
            head = self._locations.rewrite(head)
        if self._cors and _ALLOW_ORIGIN not in b"\n" + head.lines.lower():
            head = msgspec.structs.replace(head, lines=head.lines + serialize_headers(self._cors))
        if type(response) is CompleteResponse:
            counters.body_bytes += len(response.body)
            stream.send_head(head, response.body)
        else:
            self._response = response
            self._may_be_endless = head.length is None or self._response.is_live
            # The source of a live stream should notice a slow client, and send no stale data.
            if self._response_storage is not None and not self._response.is_live:
                self._response = BufferedDownload(self._response, self._response_storage)
            self._start_streaming(stream, head)

    def _start_streaming(self, stream: ResponseStream, head: ProxiedResponseHead) -> None:
        stream.send_head(head)

    def _on_upstream_failure(self, failure: Failure) -> None:
        self._pending = None
        stream, error = self._stream, failure.value
        if stream is None:  # the client is gone, and this failure is the cancellation
            return
        if isinstance(error, AttemptFailedError):
            self.fail(stream, error)
            return
        self._log.failure("internal error while proxying a request", failure)
        if self._response is None and stream.is_awaiting_head:
            self.respond_without_upstream(stream, problem_reply(problems.INTERNAL))
        else:
            stream.abort()

    def makeConnection(self, transport: Any) -> None:
        """Do nothing. Twisted calls this before it delivers the upstream's response body."""

    def dataReceived(self, data: bytes) -> None:
        if self._stream is not None:
            self._upstream.counters.body_bytes += len(data)
            self._stream.write(data)

    def connectionLost(self, reason: Failure) -> None:
        """End the client's response if the body is complete; otherwise abort the connection."""
        stream = self._stream
        if stream is None:
            return
        if isinstance(reason.value, ResponseDone):
            stream.end()
            return
        if isinstance(reason.value, AttemptFailedError):
            self._failure_reported = True
            self._upstream.report_failure(reason.value, self._log_subject)
        stream.abort()

    # --- Stream callbacks (`stream.ResponseBodySource`) -------------------------------------------

    def start_body(self) -> None:
        self._response.deliverBody(self)

    def pauseProducing(self) -> None:
        self._response.pauseProducing()

    def resumeProducing(self) -> None:
        self._response.resumeProducing()

    def on_stream_closed(self, *, complete: bool) -> None:
        """Stop counting the request as in flight, and cancel it if its response is incomplete."""
        pending, self._pending = self._pending, None
        self._stream = None
        self._access_recheck.release(self)
        if self._started_s is not None:
            self._upstream.record_request_end(self._started_s)
        if complete:
            return
        if not self._failure_reported:
            self._upstream.counters.count_failure(FailureKind.GONE)
        if pending is not None:
            pending.cancel()
        elif self._response is not None:
            self._response.stopProducing()
