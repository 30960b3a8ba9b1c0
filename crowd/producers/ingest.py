"""Checks a request on a stored route, and submits it to the log as received (invariant I9)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from twisted.logger import Logger

from crowd.config.options import PROVIDER_ID
from crowd.http.server.problems import (
    BODY_TOO_LARGE,
    problem_reply,
)
from crowd.http.server.target import is_origin_form
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.client_identity import hash_client_credentials, hash_tenant, hash_user
from crowd.model.definition import STORED_GET_SINCE
from crowd.model.errors import RouteNotReplicatedError
from crowd.model.idempotency import (
    NO_KEY,
    PRODUCER_TAGS_SINCE,
    SENDER_BINDING_SINCE,
    USER_BINDING_SINCE,
    pack_idempotency_key,
)
from crowd.model.key_scope import key_owner, parse_idempotency_key
from crowd.model.message import (
    EVENT_MARK,
    SELECTION_HEADER,
    SELECTION_MARKS_SINCE,
    Message,
    RouteId,
    encode_message_fields,
)
from crowd.producers.acknowledgements import ProducerReplySender
from crowd.producers.admission.api_keys import without_query_fields
from crowd.producers.admission.verdict import AdmittedRequest, RequestRejection
from crowd.producers.bulk_request import (
    BulkTooLargeError,
    encode_bulk_elements,
    pack_event_idempotency_keys,
)
from crowd.producers.chained_deliveries import (
    ChainGuard,
    copy_headers,
    delivery_identity,
)
from crowd.producers.idempotency import (
    EventSender,
    bind_events,
    idempotency_sender_hash,
    is_random_key,
    pack_event_id_digests,
    pack_key_and_request_digests,
)
from crowd.producers.proxy.reverse_proxy import NO_PATH_REPLY
from crowd.producers.replies import (
    DEFAULT_REPLIES,
    PIXEL,
    ConfiguredProducerReplies,
    without_cache_headers,
)
lazy from crowd.producers.delivery_loops import LoopGuard
lazy from crowd.producers.forwarded_headers import UntrustedProxyHeaderFilter
lazy from crowd.producers.route_admission import AdmissionChecksByRoute

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from twisted.internet.defer import Deferred

    from crowd.http.server.headers import Header
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.producers.admission.checks import RouteAdmissionChecker
    from crowd.producers.admission.verdict import AdmissionResult
    from crowd.producers.handshakes import WebhookChallengeResponder
    from crowd.producers.message_log import MessageLog
    from crowd.producers.waiting_hooks import RequestWait, RouteWaits


type RequestHandler = Callable[[Request], None]

_ROUTE_NOT_COMMITTED: Final = (
    "the cluster has not committed this route yet; that needs a quorum, and every member's support "
    "for the route's options"
)
_GET_NOT_ENABLED: Final = (
    f"storing GET requests needs log format {STORED_GET_SINCE}, which the cluster adopts once every "
    "member is reachable and supports it"
)

_JWT_NOT_ENABLED: Final = (
    "the route's jwt needs log format {}, which the cluster adopts once every "
    "member is reachable and supports it"
)


_log = Logger()


@dataclass(eq=False)
class IngestHandler:
    """Request handler of the route at `path`: checks each request and stores it as messages."""

    path: str
    message_log: MessageLog
    wall_us: Callable[[], int]
    admissions: AdmissionChecksByRoute
    admission: RouteAdmissionChecker | None
    header_filter: UntrustedProxyHeaderFilter
    replies: ConfiguredProducerReplies
    response_relay: RouteWaits | None
    compares_users: bool
    node_hosts: Container[bytes]
    selection_mark: bytes
    loop_guard: LoopGuard
    chain_guard: ChainGuard
    _has_logged_large_bulk: bool = False

    def intercept_webhook_challenges(
        self, handshake: WebhookChallengeResponder | None, handler: RequestHandler | None
    ) -> RequestHandler:
        """Return a handler that responds to `handshake`, and passes other requests to `handler`."""
        if handshake is None:
            assert handler is not None
            return handler

        def handle_request(request: Request) -> None:
            response = handshake.respond_if_challenge(
                request, lambda: self._check_challenge_sender(request)
            )
            if response is None and handler is not None:
                handler(request)
                return
            response = response or handshake.missing_challenge_rejection
            if isinstance(response, RequestRejection):
                response = self.admissions.rejection_reply(response)
            request.reply(response)

        return handle_request

    def _check_challenge_sender(self, request: Request) -> RequestRejection | None:
        """Run the route's checks on a webhook verification request, without validating its body."""
        if self.admission is None:
            return None
        candidate = self.admissions.request_to_check(
            request.connection, request.method, request.fields, request.uri, request.body
        )
        verdict = self.admission.check_without_validating_body(candidate)
        return verdict if isinstance(verdict, RequestRejection) else None

    def store_request_including_get(self, request: Request) -> None:
        """Handle a request on a route that also stores GET requests, such as a tracking pixel.

        HEAD is not stored: it comes from link checkers, not from a visitor.
        """
        if request.method == b"HEAD":
            request.reply(self.replies.get_acknowledgement or PIXEL)
            return
        if request.method.upper() == b"GET":  # routing ignores the method's case
            if self.message_log.log_format_version < STORED_GET_SINCE:
                raise RouteNotReplicatedError(_GET_NOT_ENABLED)
            request.fields = without_cache_headers(request.fields)
        self.store_request(request)

    def store_request(
        self,
        request: Request,
        finished_checks: AdmissionResult | None = None,
        received_s: float = 0.0,
    ) -> None:
        """Check a request, submit it to the replicated log, and respond once it is durable.

        `finished_checks` and `received_s` are set when the request resumes after a helper process
        validated its body, or after its token's signing key was fetched.
        """
        route = self.message_log.route_id(self.path)
        if route is None:
            raise RouteNotReplicatedError(_ROUTE_NOT_COMMITTED)
        fields, admission = request.fields, self.admission
        refusal = None if is_origin_form(request.uri) else NO_PATH_REPLY
        if refusal is None and (fields.crowd_hops or fields.trace or fields.definition):
            if self.loop_guard.allows_loops:  # an API may repeat the headers of an old delivery
                request.fields = replace(fields, definition=b"")
            refusal = self._delivery_rejection(request, route)
        if refusal is not None:
            cors = () if admission is None else admission.cors_headers(fields.forwarded)
            request.reply(refusal, cors)
            return
        connection, body = request.connection, request.body
        request.body = b""  # the encoded message has a copy; do not hold the body twice
        client, scheme = connection.client, connection.scheme
        if (proxies := self.admissions.trusted_proxies) is not None:
            origin = identify_client(proxies, connection, fields)
            client, scheme = origin.address, origin.scheme
        verdict = finished_checks or self._run_admission_checks(request, body)
        if isinstance(verdict, AdmittedRequest):
            self._store_admitted_request(route, request, body, client, scheme, verdict, received_s)
        else:
            self._reject_or_resume_when_validated(request, body, verdict)

    def _delivery_rejection(self, request: Request, route: RouteId) -> Reply | None:
        refusal = self.chain_guard.rejection(request, self.message_log)
        return refusal or self.loop_guard.rejection(request.fields, self.message_log, route)

    def _store_admitted_request(
        self, route: RouteId, request: Request, body: bytes, client_ip: bytes, scheme: bytes,
        verdict: AdmittedRequest, received_s: float,
    ) -> None:  # fmt: skip
        fields, admission = request.fields, self.admission
        request.producer = verdict.producer_name
        if verdict.user and self.message_log.log_format_version < verdict.log_format_min:
            # An older leader would omit the user or claims from records, or deliver forged ones.
            raise RouteNotReplicatedError(_JWT_NOT_ENABLED.format(verdict.log_format_min))
        headers = self._headers_to_store(request, verdict.headers)
        if verdict.event_ids and admission and admission.body_check.settings.id_selectors:
            verdict = self._drop_event_ids_if_old_format(verdict)
        key = b""
        if fields.idempotency and not verdict.event_ids:  # a message's own id takes precedence
            key = parse_idempotency_key(fields.idempotency)
        if admission is not None and admission.query_key_names:
            request.uri = without_query_fields(request.uri, admission.query_key_names)
        method, target, replies = request.method, request.uri, self.replies
        if replies is not DEFAULT_REPLIES:
            replies = replies.applicable_to_request(method, fields.forwarded)
        responder = ProducerReplySender(request, verdict.cors_headers, replies, self.message_log)
        if verdict.elements is not None:
            message = Message(
                method, target, tuple(headers), body, self.wall_us(), client_ip, scheme
            )
            self._store_bulk_request(route, message, verdict, key, responder, received_s)
            return
        relay, wait = self.response_relay, None
        if relay is not None and (
            fields.prefers or fields.conditional or self.path in relay.upstream_routes
        ):
            has_cors = admission is not None and admission.has_cors
            wait, headers = relay.prepare_wait_and_headers(
                request, self.path, route, headers, has_cors=has_cors
            )
        digests = NO_KEY
        if key or verdict.event_ids:
            digests = self._pack_idempotency_digests(
                request, body, client_ip, verdict, key, wait, headers
            )
        encoded = encode_message_fields(
            method, target, headers, body, self.wall_us(), client_ip, scheme
        )
        stored = self.message_log.accept(route, encoded, digests, received_s)
        if wait is None:
            stored.addCallbacks(responder.acknowledge_message, responder.send_error)
        else:
            stored.addCallbacks(responder.await_consumer_response, responder.send_error, (wait,))

    def _headers_to_store(self, request: Request, headers: list[Header]) -> list[Header]:
        if request.fields.has_proxy_only or request.is_http_10:
            headers = self.header_filter.filter_headers(request, headers)
        if request.fields.event:
            headers = [*headers, EVENT_MARK]
        if request.fields.definition:
            headers = [*headers, *copy_headers(request.fields, self.message_log)]
        if self.selection_mark and self.message_log.log_format_version >= SELECTION_MARKS_SINCE:
            headers = [*headers, (SELECTION_HEADER, self.selection_mark)]
        return headers

    def _drop_event_ids_if_old_format(self, admitted: AdmittedRequest) -> AdmittedRequest:
        """Disable deduplication by webhook event id while the Raft log format is too old for it.

        Otherwise, count the messages that lack an id. The format is upgraded only while all members
        are up, so rejecting the request instead could take a working route down.
        """
        if self.message_log.log_format_version < PROVIDER_ID.since_format:
            return replace(admitted, event_ids=())
        self.admissions.count_missing_event_ids(self.path, admitted.event_ids)
        return admitted

    def _run_admission_checks(
        self, request: Request, body: bytes
    ) -> AdmissionResult | Deferred[AdmissionResult]:
        admission = self.admission
        if admission is None:
            return AdmittedRequest("", request.fields.forwarded)
        if admitted := admission.try_api_key_fast_path(request.fields.forwarded):
            return admitted
        admissions = self.admissions
        candidate = admissions.request_to_check(
            request.connection, request.method, request.fields, request.uri, body
        )
        return admissions.check_request(admission, candidate)

    def _reject_or_resume_when_validated(
        self, request: Request, body: bytes, verdict: RequestRejection | Deferred[AdmissionResult]
    ) -> None:
        """Send the rejection, or resume the request when its deferred admission check completes."""
        assert self.admission is not None, "only admission checks reject or defer a request"
        cors_headers = self.admission.cors_headers(request.fields.forwarded)
        replies = self.replies.applicable_to_request(request.method, request.fields.forwarded)
        if isinstance(verdict, RequestRejection):
            rejection = self.admissions.rejection_reply(verdict)
            request.reply(replies.error_reply(rejection), cors_headers)
            return

        received_s = self.admissions.monotonic_s()

        def resume(checked: AdmissionResult) -> None:
            request.body = body
            self.store_request(request, checked, received_s)

        responder = ProducerReplySender(request, cors_headers, replies, self.message_log)
        verdict.addCallback(resume).addErrback(responder.send_error)

    def _store_bulk_request(
        self, route: RouteId, unsplit_message: Message, admitted: AdmittedRequest,
        idempotency_key: bytes, responder: ProducerReplySender, received_s: float,
    ) -> None:  # fmt: skip
        assert admitted.elements is not None
        try:
            messages = encode_bulk_elements(
                unsplit_message, admitted.elements, self.message_log.log_format_version
            )
        except BulkTooLargeError as error:
            if not self._has_logged_large_bulk:  # a hosted sender shows the response to nobody
                self._has_logged_large_bulk = True
                _log.warn(
                    "route {route} rejected a bulk request: {why} (logged once)",
                    route=self.path, why=str(error),
                )  # fmt: skip
            too_large = problem_reply(BODY_TOO_LARGE, str(error))
            responder.request.reply(too_large, responder.cors_headers)
            return
        sender_hash = self._idempotency_sender_hash(admitted, unsplit_message.client)
        key_namespace = _idempotency_key_namespace(admitted, may_get_consumer_response=False)
        keys = pack_event_idempotency_keys(
            self.path, key_namespace, admitted.event_ids, sender_hash
        )
        if keys and (
            sender := self._event_sender(responder.request, admitted, unsplit_message.body)
        ):
            bodies, is_batch = admitted.elements.bodies, self._is_batch(responder.request)
            keys = bind_events(keys, lambda x: sender.of_batched(bodies[x]) if is_batch else sender)
        if idempotency_key:
            digests = pack_key_and_request_digests(
                self.path, key_namespace, self._scoped_key(responder.request, idempotency_key),
                unsplit_message.method, unsplit_message.target, unsplit_message.body, len(messages),
                sender_hash, self._user_hash(unsplit_message.headers, idempotency_key),
            )  # fmt: skip
            keys = pack_idempotency_key(0, digests, len(messages))
        # A bulk request is never redirected.
        responder.replies = responder.replies._replace(success_redirect=None, failure_redirect=None)
        stored = self.message_log.accept_bulk_request(route, messages, keys, received_s)
        stored.addCallbacks(responder.acknowledge_bulk_request, responder.send_error)

    def _pack_idempotency_digests(
        self, request: Request, body: bytes, client_ip: bytes, admitted: AdmittedRequest,
        idempotency_key: bytes, wait: RequestWait | None, headers: Sequence[Header],
    ) -> bytes:  # fmt: skip
        """Return the hashes by which the cluster recognizes a retry of this single message.

        They cover the Idempotency-Key and the request, or else the CloudEvent or webhook event id.
        `wait` is set if the producer waits for the consumer's response. `headers` are those to store.
        """
        relay = self.response_relay
        may_relay = wait is not None or (relay is not None and self.path in relay.timeouts_s)
        key_namespace = _idempotency_key_namespace(admitted, may_get_consumer_response=may_relay)
        sender_hash = self._idempotency_sender_hash(admitted, client_ip)
        if idempotency_key:
            return pack_key_and_request_digests(
                self.path,
                key_namespace,
                self._scoped_key(request, idempotency_key),
                request.method,
                request.uri,
                body,
                0,
                sender_hash,
                self._user_hash(headers, idempotency_key),
            )
        source, event_id = admitted.event_ids[0]
        if not event_id:
            return NO_KEY
        digests = pack_event_id_digests(self.path, key_namespace, source, event_id, sender_hash)
        sender = self._event_sender(request, admitted, body)
        if sender is None:
            return digests
        return (sender.of_batched(body) if self._is_batch(request) else sender).bind(digests)

    def _scoped_key(self, request: Request, key: bytes) -> bytes:
        """Return the key to deduplicate by. An allowed loop may rely on the producer's to end it."""
        identity = delivery_identity(request.fields)
        if not identity or self.loop_guard.allows_loops or not self.compares_users:
            return key
        is_supported = self.message_log.log_format_version >= SENDER_BINDING_SINCE
        return key + identity if is_supported else key

    def _is_batch(self, request: Request) -> bool:
        """Return whether the request is a batch from crowd, whose messages may have different senders."""
        return self.compares_users and request.fields.is_delivery and request.fields.has_batch_size

    def _event_sender(
        self, request: Request, admitted: AdmittedRequest, body: bytes
    ) -> EventSender | None:
        """Return what sets apart two events with one id; None if the log format is too old."""
        is_supported = self.message_log.log_format_version >= SENDER_BINDING_SINCE
        if not (is_supported and self.admission):
            return None
        array = self.admission.bulk_selector
        sender = EventSender.of(admitted, request.uri, body, array, self.node_hosts)
        if identity := delivery_identity(request.fields):
            sender = sender.of_delivery(identity)
        return sender if self.compares_users else sender._replace(credential_hash=array.encode())

    def _user_hash(self, headers: Sequence[Header], idempotency_key: bytes) -> bytes:
        """Return the hash that a duplicate's user must share; empty if users are not compared."""
        is_supported = self.message_log.log_format_version >= USER_BINDING_SINCE
        if not (is_supported and self.compares_users):
            return b""
        if is_random_key(idempotency_key):  # one sender may still use an event's for each tenant
            return hash_tenant(headers)
        return hash_user(headers, self.node_hosts)

    def _idempotency_sender_hash(self, admitted: AdmittedRequest, client_ip: bytes) -> bytes:
        """Return a short hash of the request's sender, which selects its idempotency key quota.

        It is empty while the Raft log format is too old for such quotas.
        """
        if self.message_log.log_format_version < PRODUCER_TAGS_SINCE:
            return b""
        return idempotency_sender_hash(
            self.path, admitted.user or admitted.producer_name, client_ip
        )


def _idempotency_key_namespace(
    admitted: AdmittedRequest, *, may_get_consumer_response: bool
) -> str:
    """Return the namespace of a request's idempotency key, so that senders' keys do not collide.

    It is the producer that crowd authenticated, or else a hash of the credentials that the request
    has for the consumer. If the consumer's response may be relayed to the client, it is both,
    including cookies, because the response may be private.

    A verified user replaces all of these, because tokens and cookies change between retries.
    """
    if admitted.user:
        return key_owner(admitted.user, admitted.headers)
    producer = admitted.producer_name
    if producer and not may_get_consumer_response:
        return producer
    identity = hash_client_credentials(admitted.headers, with_cookies=may_get_consumer_response)
    return f"{producer}\n{identity.hex()}" if identity else producer
