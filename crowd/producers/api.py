"""Producer HTTP API: turns a request into a message, submits it and responds (I1, I9)."""

from __future__ import annotations

import gzip
from typing import TYPE_CHECKING, Any, Final, Protocol

from klein import Klein
from msgspec.structs import replace
from twisted.logger import Logger

from crowd.config.options import PROVIDER_ID
from crowd.http.server.headers import accepts_gzip, preflight_method
from crowd.http.server.problems import (
    BAD_TARGET,
    BODY_TOO_LARGE,
    LOOP,
    failure_value,
    is_expected_error,
    problem_reply,
    reply_for_exception,
)
from crowd.http.server.response import make_reply
from crowd.http.server.target import NO_PATH_DETAIL, is_origin_form
from crowd.model.client_identity import client_identity
from crowd.model.definition import STORED_GET_SINCE
from crowd.model.errors import RouteNotReadyError
from crowd.model.idempotency import (
    NO_KEY,
    PRODUCER_TAGS_SINCE,
    DuplicateResult,
    pack_idempotency_key_record,
)
from crowd.model.message import Message, MessageIds, Position, RouteId, encode_message_fields
from crowd.producers.admission.api_keys import without_query_fields
from crowd.producers.admission.verdict import Admitted, Rejection
from crowd.producers.bulk_request import (
    ACCEPTED_HEADERS,
    BulkTooLargeError,
    build_bulk_reply,
    encode_bulk_elements,
    first_message_id,
    pack_event_idempotency_keys,
)
from crowd.producers.forwarded_headers import ForwardedHeaderFilter
from crowd.producers.idempotency import (
    cloudevent_digests,
    key_and_request_digests,
    key_owner_hash,
    parse_idempotency_key,
)
from crowd.producers.replies import DEFAULT_REPLIES, PIXEL, RouteReplies, without_cache_headers
from crowd.producers.route_admission import AdmissionRegistry
from crowd.producers.url_rules import READS_SUFFIX, find_route_path, url_rules_for_route

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.model.definition import RouteDefinition
    from crowd.model.idempotency import BulkRequestResult
    from crowd.producers.admission.checks import RouteAdmission
    from crowd.producers.admission.verdict import Verdict
    from crowd.producers.handshakes import Handshake
    from crowd.producers.proxy.reverse_proxy import ReadProxy
    from crowd.producers.status_api import MessageStatusAPI
    from crowd.producers.wait_for_response import (
        AwaitedDeliveryResult,
        SynchronousWrites,
        WaitingProducer,
        WaitParameters,
    )

METHODS_NEVER_STORED: Final = frozenset(("HEAD", "OPTIONS", "CONNECT", "TRACE"))
"""Methods that only inspect a resource, or that concern the connection itself."""

_ROUTE_NOT_COMMITTED: Final = (
    "the cluster has not committed this route yet; that needs a quorum, and every member's support "
    "for the route's options"
)
_GET_NOT_ENABLED: Final = (
    f"storing GET requests needs log format {STORED_GET_SINCE}, which the cluster adopts once every "
    "member is reachable and supports it"
)

LOOP_HOPS_MAX: Final = 4
"""A request that crowd has already delivered this many times is rejected as a loop. Clusters may be
chained, but a consumer URL that points back to crowd would create new messages forever.
"""

_LOOP: Final = problem_reply(LOOP, "A consumer's url points back to crowd; change that url")
_NO_PATH: Final = problem_reply(BAD_TARGET, NO_PATH_DETAIL)

_ID: Final = b"Crowd-Message-Id"
_REPLAYED: Final = (b"Idempotent-Replayed", b"true")
_BODY: Final = b'{"status": "OK"}'
ACCEPTED: Final = make_reply(200, ACCEPTED_HEADERS, _BODY)
# The body is constant, so it is compressed once. With mtime 0 it is identical on all nodes.
ACCEPTED_GZIP: Final = make_reply(
    200, (*ACCEPTED_HEADERS, (b"Content-Encoding", b"gzip")), gzip.compress(_BODY, 9, mtime=0)
)
# Response to a conditional write that is stored, but that no consumer is known to have applied.
_UNCONFIRMED: Final = make_reply(202, ACCEPTED_HEADERS, _BODY)


class MessageLog(Protocol):
    """The replicated log, as seen by the producer API. Reactor thread only."""

    @property
    def ids(self) -> MessageIds: ...

    @property
    def log_format(self) -> int:
        """The cluster's log format version. The local configuration may need a newer one."""

    def route_id(self, path: str) -> RouteId | None:
        """Return a route's id, or None if the route is not in the ledger yet."""

    def accept(
        self, route: RouteId, stored: bytes, digests: bytes
    ) -> Deferred[Position | DuplicateResult]:
        """Submit an encoded message, with the digests of its idempotency key or `NO_KEY`.

        The Deferred fires with the message's position once it is durable on a quorum (I1), or
        with `DuplicateResult` and the original's position if the key is a duplicate. It fails with:

        - KeyReusedError if the key was used for a different request.
        - RefusedError if the message is definitely not stored.
        - OutcomeUnknownError if it may have been stored.
        """

    def accept_group(
        self, route: RouteId, stored: Sequence[bytes], keys: bytes
    ) -> Deferred[BulkRequestResult]:
        """Submit the messages of a bulk request; `keys` is packed by `crowd.model.idempotency`.

        The Deferred fires with their outcomes once all are durable. It fails like that of `accept`.
        """


class ProducerAPI:
    """HTTP API for producers: a Klein `app` whose handlers submit messages to the replicated log.

    Requests first pass their route's admission checks in `admissions`, if it has any. The client
    addresses reported by `proxies` are trusted.
    """

    log = Logger()

    def __init__(  # noqa: PLR0913, PLR0917  each optional feature is one argument
        self,
        message_log: MessageLog,
        routes: Sequence[RouteDefinition],
        wall_us: Callable[[], int],
        read_proxy: ReadProxy | None = None,
        admissions: AdmissionRegistry | None = None,
        proxies: TrustedProxies | None = None,
        sync_writes: SynchronousWrites | None = None,
        status_api: MessageStatusAPI | None = None,
        replies: Mapping[str, RouteReplies] | None = None,
        handshakes: Mapping[str, Handshake] | None = None,
    ) -> None:
        """Register the handlers of `routes`. Raises ValueError for an invalid upstream.

        Without `read_proxy`, reads are rejected. Without `sync_writes`, producers cannot wait for a
        consumer's response. `replies` and `handshakes` are by route path.
        """
        self.app = Klein()
        self._proxies = proxies
        self._header_filter = ForwardedHeaderFilter(proxies)
        self._message_log = message_log
        if admissions is None:
            admissions = AdmissionRegistry({}, wall_us, lambda: 0.0)
        self._admissions = admissions
        self._wall_us = wall_us
        self._sync_writes = sync_writes
        self._replies = replies or {}
        # By default, Werkzeug sends 308 redirects for trailing slashes and merges double slashes.
        self.app.url_map.strict_slashes = False
        self.app.url_map.redirect_defaults = False
        self.app.url_map.merge_slashes = False
        admissions.set_url_map(self.app.url_map)
        if status_api is not None:
            status_api.register_routes(self.app)
        # By route path: crowd's own preflight handler, or the upstream proxy.
        self._options_handlers: dict[str, Callable[..., Any]] = {}
        for route in routes:
            admission = admissions.checks_for_route(route.path)
            stored = [m for m in route.methods if m not in METHODS_NEVER_STORED]
            write = self._make_handler(route.path, admission)
            if "GET" in stored:
                write = self._wrap_to_store_get_requests(route.path, write)
            handshake = handshakes.get(route.path) if handshakes else None
            write = self._with_webhook_handshake(handshake, admission, write)
            if stored:
                self._register_route(route.path, stored, route.path, write)
            options_handler = (
                self._handle_preflight if admission is not None and admission.has_cors else None
            )
            if read_proxy is not None and route.reads == "proxy":
                read = read_proxy.make_handler(route, proxies, admission)
                reads = [m for m in read_proxy.methods if m != "OPTIONS"]
                handler = self._with_webhook_handshake(handshake, admission, read)
                self._register_route(route.path, reads, route.path + READS_SUFFIX, handler)
                options_handler = options_handler or read
            elif handshake is not None and handshake.uses_get and "GET" not in stored:
                handler = self._with_webhook_handshake(handshake, admission, None)
                self._register_route(route.path, ["GET"], route.path + READS_SUFFIX, handler)
            if options_handler is not None:
                self._options_handlers[route.path] = options_handler
                self._register_route(
                    route.path,
                    ["OPTIONS"],
                    f"{route.path} options",
                    self._make_options_handler(options_handler),
                )

    def add_pass_through(
        self, path: str, methods: Sequence[str] | None, handler: Callable[..., Any]
    ) -> None:
        """Register a route that stores nothing. `methods` is None for every method.

        Its handler also gets its CORS preflights on paths that it shares with a stored route.
        """
        self._register_route(path, methods, path, handler)
        self._options_handlers[path] = handler

    def _make_handler(self, path: str, admission: RouteAdmission | None) -> Callable[..., Any]:
        def handle_write(request: Request) -> None:
            self._handle_write(path, admission, request)

        return handle_write

    def _wrap_to_store_get_requests(
        self, path: str, write: Callable[..., Any]
    ) -> Callable[..., Any]:
        """Wrap `write` so that GET requests are stored as messages, and HEAD gets a fixed reply.

        HEAD is not stored: it comes from link checkers, not from a visitor.
        """
        head_reply = self._replies.get(path, DEFAULT_REPLIES).stored_get or PIXEL

        def handle_request(request: Request) -> None:
            if request.method == b"HEAD":
                request.reply(head_reply)
                return
            if request.method.upper() == b"GET":  # routing ignores the method's case
                if self._message_log.log_format < STORED_GET_SINCE:
                    raise RouteNotReadyError(_GET_NOT_ENABLED)
                request.fields = without_cache_headers(request.fields)
            write(request)

        return handle_request

    def _with_webhook_handshake(
        self, handshake: Handshake | None, admission: RouteAdmission | None,
        handler: Callable[..., Any] | None,
    ) -> Callable[..., Any]:  # fmt: skip
        """Return a handler that responds to `handshake`, and passes other requests to `handler`."""
        if handshake is None:
            assert handler is not None
            return handler

        def handle_request(request: Request) -> Any:
            response = handshake.respond(request, lambda: self._authenticate(admission, request))
            if response is None and handler is not None:
                return handler(request)
            response = response or handshake.missing_challenge_rejection
            if isinstance(response, Rejection):
                response = self._admissions.rejection_reply(response)
            return request.reply(response)

        return handle_request

    def _authenticate(self, admission: RouteAdmission | None, request: Request) -> Rejection | None:
        """Run a handshake's admission checks, except body validation, which is for events."""
        if admission is None:
            return None
        head = self._admissions.build_bodiless_request(
            request.connection, request.method, request.fields, request.uri
        )
        verdict = admission.admit_without_body_check(replace(head, body=request.body))
        return verdict if isinstance(verdict, Rejection) else None

    def _register_route(
        self, path: str, methods: Sequence[str] | None, endpoint: str, handler: Callable[..., Any]
    ) -> None:
        for rule, name in url_rules_for_route(path, endpoint):
            self.app.route(rule, methods=methods, endpoint=name, strict_slashes=False)(handler)

    def _make_options_handler(self, options_handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return an OPTIONS handler that sends a preflight to the route of the actual request."""

        def handle_options(request: Request) -> None:
            method = preflight_method(request.fields.forwarded)
            path = "" if method is None else find_route_path(self.app.url_map, method, request.uri)
            self._options_handlers.get(path, options_handler)(request)

        return handle_options

    def _handle_preflight(self, request: Request) -> None:
        request.reply(self._admissions.preflight_reply(request.uri, request.fields.forwarded))

    def _handle_write(
        self,
        path: str,
        admission: RouteAdmission | None,
        request: Request,
        deferred_verdict: Verdict | None = None,
    ) -> None:
        """Admit a request and store it. `deferred_verdict` is set after an async body check."""
        message_log = self._message_log
        route = message_log.route_id(path)
        if route is None:
            raise RouteNotReadyError(_ROUTE_NOT_COMMITTED)
        fields = request.fields
        if not is_origin_form(request.uri) or fields.crowd_hops >= LOOP_HOPS_MAX:
            cors = () if admission is None else admission.cors_headers(fields.forwarded)
            request.reply(_LOOP if is_origin_form(request.uri) else _NO_PATH, cors)
            return
        connection, body = request.connection, request.body
        request.body = b""  # the encoded message has a copy; do not hold the body twice
        peer, client, scheme = connection.client, connection.client, connection.scheme
        if self._proxies is not None:
            client = self._proxies.client_address(client, fields.forwarded)
            if fields.has_proxy_only:
                scheme = self._proxies.client_scheme(peer, fields.forwarded, scheme)
        verdict = deferred_verdict or self._run_admission_checks(
            admission, request, body, client, scheme
        )
        if not isinstance(verdict, Admitted):
            assert admission is not None, (
                "a rejected or deferred request must belong to a route with admission checks"
            )
            self._reject_or_await_body_check(path, admission, request, body, verdict)
            return
        forwarded, extra = verdict.headers, verdict.response_headers
        if fields.has_proxy_only or fields.event or request.is_http_10:
            forwarded = self._header_filter.filter_headers(
                request, forwarded, peer, event=fields.event
            )
        if verdict.events:
            verdict = self._count_or_drop_provider_ids(path, admission, verdict)
        # A message's own id takes precedence over Idempotency-Key.
        key = (
            parse_idempotency_key(fields.idempotency)
            if fields.idempotency and not verdict.events
            else b""
        )
        if admission is not None and admission.query_key_names:
            request.uri = without_query_fields(request.uri, admission.query_key_names)
        if verdict.elements is not None:
            message = Message(
                request.method, request.uri, tuple(forwarded), body, self._wall_us(), client, scheme
            )
            self._submit_bulk(path, route, request, message, verdict, key)
            return
        wait = None
        if self._sync_writes is not None and (
            fields.prefers or fields.conditional or path in self._sync_writes.upstream_routes
        ):
            wait, forwarded = self._sync_writes.prepare_response_wait(
                path, route, forwarded, prefers=fields.prefers, conditional=fields.conditional
            )
        method, target = request.method, request.uri
        digests = NO_KEY
        if key or verdict.events:
            owner = self._idempotency_key_owner(path, verdict, client)
            scope = _idempotency_key_scope(
                verdict, gets_response=wait is not None or self._allows_synchronous_writes(path)
            )
            digests = _idempotency_digests(verdict, path, scope, key, method, target, body, owner)
        stored = encode_message_fields(
            method, target, forwarded, body, self._wall_us(), client, scheme
        )
        replies = self._replies_for_request(path, request) if self._replies else DEFAULT_REPLIES
        accepted = message_log.accept(route, stored, digests)
        context = (request, extra, replies)
        if wait is None:
            accepted.addCallbacks(self._on_accepted, self._on_submit_failed, context, {}, context)
            return
        assert self._sync_writes is not None
        has_cors = admission is not None and admission.has_cors
        wait_args = (*context, wait, has_cors, self._sync_writes.track_connection(request))
        accepted.addCallbacks(
            self._wait_for_consumer_response, self._on_submit_failed, wait_args, {}, context
        )

    def _count_or_drop_provider_ids(
        self, path: str, admission: RouteAdmission | None, verdict: Admitted
    ) -> Admitted:
        """Count messages without a webhook event id; ignore the ids if the log format is old.

        Rejecting the request instead would take a working route down whenever a member is away.
        """
        if admission is None or not admission.check.settings.id_selectors:
            return verdict
        if self._message_log.log_format < PROVIDER_ID.since_format:
            return replace(verdict, events=())
        self._admissions.count_missing_provider_ids(path, verdict.events)
        return verdict

    def _allows_synchronous_writes(self, path: str) -> bool:
        return self._sync_writes is not None and self._sync_writes.is_enabled_for(path)

    def _replies_for_request(self, path: str, request: Request) -> RouteReplies:
        replies = self._replies.get(path)
        if replies is None:
            return DEFAULT_REPLIES
        return replies.for_request(request.method, request.fields.forwarded)

    def _reject_or_await_body_check(
        self, path: str, admission: RouteAdmission, request: Request, body: bytes,
        verdict: Rejection | Deferred[Verdict],
    ) -> None:  # fmt: skip
        """Send the rejection, or resume the request when its deferred admission check completes."""
        extra = admission.cors_headers(request.fields.forwarded)
        if isinstance(verdict, Rejection):
            rejection = self._admissions.rejection_reply(verdict)
            request.reply(self._replies_for_request(path, request).sorry or rejection, extra)
            return

        def resume(checked: Verdict) -> None:
            request.body = body
            self._handle_write(path, admission, request, checked)

        verdict.addCallback(resume).addErrback(
            self._on_submit_failed,
            request,
            extra,
            self._replies_for_request(path, request),
        )

    def _run_admission_checks(
        self,
        admission: RouteAdmission | None,
        request: Request,
        body: bytes,
        client: bytes,
        scheme: bytes,
    ) -> Verdict | Deferred[Verdict]:
        fields = request.fields
        if admission is None:
            return Admitted("", fields.forwarded)
        admitted = admission.admit_by_header_key_alone(fields.forwarded)
        if admitted is not None:
            return admitted
        transport = request.connection.transport
        candidate = self._admissions.build_admission_request(
            request.method, fields, body, client, scheme, transport, request.uri
        )
        return self._admissions.admit(admission, candidate)

    def _submit_bulk(
        self, path: str, route: RouteId, request: Request, message: Message, verdict: Admitted,
        key: bytes,
    ) -> None:  # fmt: skip
        elements, extra = verdict.elements, verdict.response_headers
        assert elements is not None
        try:
            stored = encode_bulk_elements(message, elements)
        except BulkTooLargeError as error:
            request.reply(problem_reply(BODY_TOO_LARGE, str(error)), extra)
            return
        owner = self._idempotency_key_owner(path, verdict, message.client)
        scope = _idempotency_key_scope(verdict, gets_response=False)
        keys = pack_event_idempotency_keys(path, scope, verdict.events, owner)
        if key:
            digests = key_and_request_digests(
                path, scope, key, message.method, message.target, message.body,
                len(stored), owner,
            )  # fmt: skip
            keys = pack_idempotency_key_record(0, digests, len(stored))
        accepted = self._message_log.accept_group(route, stored, keys)
        context = (
            request,
            extra,
            RouteReplies(stored=self._replies_for_request(path, request).stored),
        )
        accepted.addCallbacks(
            self._on_bulk_request_stored, self._on_submit_failed, context, {}, context
        )

    def _idempotency_key_owner(self, path: str, verdict: Admitted, client: bytes) -> bytes:
        if self._message_log.log_format < PRODUCER_TAGS_SINCE:
            return b""
        return key_owner_hash(path, verdict.credential, client)

    def _on_bulk_request_stored(
        self, group: BulkRequestResult, request: Request, extra: tuple[Header, ...],
        replies: RouteReplies,
    ) -> None:  # fmt: skip
        ids, fields = self._message_log.ids, request.fields
        headers: tuple[Header, ...] = ((_ID, first_message_id(ids, group)), *extra)
        if sum(count for _, count, _ in group.replayed) == group.count:
            headers = (_REPLAYED, *headers)
        status = 202 if fields.conditional else 200  # bulk requests never wait for the consumer
        reply = None if fields.conditional else replies.stored
        request.reply(reply or build_bulk_reply(ids, group, fields.encodings, status), headers)

    def _on_accepted(
        self, position: Position | DuplicateResult, request: Request, extra: tuple[Header, ...],
        replies: RouteReplies,
    ) -> None:  # fmt: skip
        encodings = request.fields.encodings
        accepted = ACCEPTED_GZIP if encodings and accepts_gzip(encodings) else ACCEPTED
        reply = replies.thanks or replies.stored or accepted
        if isinstance(position, DuplicateResult):
            position, extra = position.position, (_REPLAYED, *extra)
        name = self._message_log.ids.id_for_position(position).encode("ascii")
        request.reply(reply, ((_ID, name), *extra))

    def _wait_for_consumer_response(
        self, position: Position | DuplicateResult, request: Request, extra: tuple[Header, ...],
        replies: RouteReplies, wait: WaitParameters, has_cors: bool, producer: WaitingProducer,  # noqa: FBT001  passed by position
    ) -> None:  # fmt: skip
        """Delay the response until the consumer responds or the wait times out."""
        sync_writes = self._sync_writes
        assert sync_writes is not None
        original = position.position if isinstance(position, DuplicateResult) else position

        def respond(result: AwaitedDeliveryResult | None) -> None:
            name = self._message_log.ids.id_for_position(original).encode("ascii")
            headers: tuple[Header, ...] = ((_ID, name), *extra)
            if isinstance(position, DuplicateResult):
                headers = (_REPLAYED, *headers)
            if result and sync_writes.relay_response(
                request, result, wait, headers, for_browsers=has_cors
            ):
                return
            if replies.thanks is not None:
                request.reply(replies.thanks, headers)
                return
            accepted = ACCEPTED_GZIP if accepts_gzip(request.fields.encodings) else ACCEPTED
            reply = replies.stored or accepted
            if not wait.may_respond_200(result):
                reply = _UNCONFIRMED
            request.reply(
                reply, (*sync_writes.fallback_response_headers(result, wait, name), *headers)
            )

        pending_result = sync_writes.wait_for_consumer(wait, original, request, producer)
        if pending_result is None:
            respond(None)
        else:
            pending_result.addCallback(respond)

    def _on_submit_failed(
        self, failure: Failure, request: Request, extra: tuple[Header, ...],
        replies: RouteReplies = DEFAULT_REPLIES,
    ) -> None:  # fmt: skip
        error = failure_value(failure)
        if not is_expected_error(error):
            self.log.failure("internal error while storing a message", failure=failure)
        request.reply(replies.sorry or reply_for_exception(error), extra)


def _idempotency_key_scope(verdict: Admitted, *, gets_response: bool) -> str:
    """Return the namespace in which the request's idempotency key is looked up.

    That is the producer that crowd authenticated, or else the client that the API will
    authenticate. If the API's response is returned, it is both, including cookies, because the
    response may be private.
    """
    if verdict.credential and not gets_response:
        return verdict.credential
    identity = client_identity(verdict.headers, with_cookies=gets_response)
    return f"{verdict.credential}\n{identity.hex()}" if identity else verdict.credential


def _idempotency_digests(
    verdict: Admitted, path: str, scope: str, key: bytes, method: bytes, target: bytes, body: bytes,
    owner: bytes,
) -> bytes:  # fmt: skip
    if not key:
        source, event = verdict.events[0]
        return cloudevent_digests(path, scope, source, event, owner) if event else NO_KEY
    return key_and_request_digests(path, scope, key, method, target, body, owner=owner)
