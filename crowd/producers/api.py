"""Producer HTTP API: turns a request into a message, submits it and responds (I1, I9).

This module defines which parts of a request are stored and which response the producer gets.
`MessageLog` makes the message durable, and ``crowd.http.server.channel`` reads the requests.
"""

from __future__ import annotations

import gzip
from typing import TYPE_CHECKING, Any, Final, Protocol

from klein import Klein
from twisted.logger import Logger

from crowd.http.server.headers import accepts_gzip, preflight_method
from crowd.http.server.problems import (
    BAD_TARGET,
    BODY_TOO_LARGE,
    LOOP,
    failure_value,
    is_expected,
    problem_reply,
    reply_to_error,
)
from crowd.http.server.response import make_reply
from crowd.http.server.target import UNDELIVERABLE, is_deliverable
from crowd.model.client_identity import client_identity
from crowd.model.errors import NoQuorumError
from crowd.model.idempotency import NO_KEY, DuplicateResult, keyed
from crowd.model.message import Message, MessageIds, Position, RouteId, encode_message_fields
from crowd.producers.admission.verdict import Admitted, Refused
from crowd.producers.bulk_request import (
    GroupTooLargeError,
    encode_elements,
    first_id,
    group_reply,
    keys_of_events,
)
from crowd.producers.form_redirects import NO_REDIRECTS, FormRedirects, is_navigation
from crowd.producers.forwarded_headers import ForwardedHeaderFilter
from crowd.producers.idempotency import digests_of, digests_of_event, owner_of, read_key
from crowd.producers.url_rules import READS, route_of, rules_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.http.server.headers import Field
    from crowd.http.server.request import Request
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.model.definition import RouteDefinition
    from crowd.model.idempotency import GroupResult
    from crowd.producers.admission.checks import RouteAdmission
    from crowd.producers.admission.verdict import Verdict
    from crowd.producers.reverse_proxy import ReadProxy
    from crowd.producers.route_admission import AdmissionRegistry
    from crowd.producers.status_api import MessageStatusAPI
    from crowd.producers.wait_for_response import (
        AwaitedResult,
        SynchronousWrites,
        Wait,
        WaitingProducer,
    )

METHODS_NEVER_STORED: Final = frozenset(("GET", "HEAD", "OPTIONS", "CONNECT", "TRACE"))
"""Methods that are read-only or that concern the connection itself."""

LOOP_PASSES_MAX: Final = 4
"""A request that crowd has already delivered this many times is rejected as a loop. Clusters may be
chained, but a consumer URL that points back to crowd would create new messages forever.
"""

_LOOP_DETAIL: Final = (
    "crowd delivered it several times before: the url of a consumer leads back here"
)

_ID: Final = b"Crowd-Message-Id"
_NO_HEADERS: Final[tuple[Field, ...]] = ()
_REPLAYED: Final = (b"Idempotent-Replayed", b"true")
_BODY: Final = b'{"status": "OK"}'
_COMMON_HEADERS: Final = (
    (b"Content-Type", b"application/json;charset=UTF-8"),
    (b"Vary", b"Accept-Encoding"),
)
ACCEPTED: Final = make_reply(200, _COMMON_HEADERS, _BODY)
# The body is constant, so it is compressed once. With mtime 0 it is identical on all nodes.
ACCEPTED_GZIP: Final = make_reply(
    200, (*_COMMON_HEADERS, (b"Content-Encoding", b"gzip")), gzip.compress(_BODY, 9, mtime=0)
)
# Response to a conditional write that is stored, but that no consumer is known to have applied.
_UNDECIDED: Final = make_reply(202, _COMMON_HEADERS, _BODY)


class MessageLog(Protocol):
    """The replicated log, as seen by the producer API. Reactor thread only."""

    @property
    def ids(self) -> MessageIds:
        """The mapping between message ids and log positions."""

    @property
    def keys_have_owners(self) -> bool:
        """Whether the log format records which producer owns each idempotency key."""

    def route_id(self, path: str) -> RouteId | None:
        """Return a route's id, or None if the route is not in the ledger yet."""

    def accept(
        self, route: RouteId, stored: bytes, digests: bytes
    ) -> Deferred[Position | DuplicateResult]:
        """Submit an encoded message, with the `digests_of` its idempotency key or `NO_KEY`.

        The Deferred fires with the message's position once it is durable on a majority (I1), or
        with `DuplicateResult` and the original's position if the key is a duplicate. It fails with:

        - KeyReusedError if the key was used for a different request.
        - RefusedError if the message is definitely not stored.
        - OutcomeUnknownError if it may have been stored.
        """

    def accept_group(
        self, route: RouteId, stored: Sequence[bytes], keys: bytes
    ) -> Deferred[GroupResult]:
        """Submit the messages of a bulk request; `keys` is packed by `crowd.model.idempotency`.

        The Deferred fires with their outcomes once all are durable. It fails like that of `accept`.
        """


class ProducerAPI:
    """Builder of the Klein `app` whose route handlers submit messages to `message_log`.

    Requests first pass their route's admission checks in `admissions`, if it has any. The client
    addresses reported by `proxies` are trusted.
    """

    log = Logger()

    def __init__(
        self,
        message_log: MessageLog,
        routes: Sequence[RouteDefinition],
        wall_us: Callable[[], int],
        through: ReadProxy | None = None,
        admissions: AdmissionRegistry | None = None,
        proxies: TrustedProxies | None = None,
        waiting: SynchronousWrites | None = None,
        redirects: MessageStatusAPI | None = None,
    ) -> None:
        """Register the handlers of `routes`. Raises ValueError for an invalid upstream.

        Without `through`, reads are rejected. Without `waiting`, producers cannot wait for a
        consumer's response. `redirects` serves the message status API.
        """
        self.app = Klein()
        self._proxies = proxies
        self._header_filter = ForwardedHeaderFilter(proxies)
        self._message_log = message_log
        self._admissions = admissions
        self._wall_us = wall_us
        self._waiting = waiting
        self.forms: Mapping[str, FormRedirects] = {}
        """Redirects to send after a browser's form submission, by route path."""
        # By default, Werkzeug sends 308 redirects for trailing slashes and merges double slashes.
        self.app.url_map.strict_slashes = False
        self.app.url_map.redirect_defaults = False
        self.app.url_map.merge_slashes = False
        if admissions is not None:
            admissions.set_url_map(self.app.url_map)
        if redirects is not None:
            redirects.register(self.app)
        # The OPTIONS handler of each route path: crowd's own preflight handler, or the upstream
        # proxy.
        self._answers: dict[str, Callable[..., Any]] = {}
        for route in routes:
            admission = None if admissions is None else admissions.door(route.path)
            stored = [m for m in route.methods if m not in METHODS_NEVER_STORED]
            if stored:
                self._add(route.path, stored, route.path, self._make_handler(route.path, admission))
            answers = self._preflight if admission is not None and admission.has_cors else None
            if through is not None and route.reads == "proxy":
                read = through.handler(route, proxies, admission)
                reads = [m for m in through.methods if m != "OPTIONS"]
                self._add(route.path, reads, route.path + READS, read)
                answers = answers or read
            if answers is not None:
                self._answers[route.path] = answers
                self._add(
                    route.path, ["OPTIONS"], f"{route.path} asked", self._options_handler(answers)
                )

    def add_pass_through(
        self, path: str, methods: Sequence[str] | None, handler: Callable[..., Any]
    ) -> None:
        """Register a route that stores nothing. `methods` is None for every method.

        Its handler also gets the CORS preflights for its requests on paths that it shares with a stored route.
        """
        self._add(path, methods, path, handler)
        self._answers[path] = handler

    def _make_handler(self, path: str, admission: RouteAdmission | None) -> Callable[..., Any]:
        def take(request: Request, **_: object) -> None:
            self._handle(path, admission, request)

        return take

    def _add(
        self, path: str, methods: Sequence[str] | None, endpoint: str, handler: Callable[..., Any]
    ) -> None:
        for rule, name in rules_of(path, endpoint):
            self.app.route(rule, methods=methods, endpoint=name, strict_slashes=False)(handler)

    def _options_handler(self, answers: Callable[..., Any]) -> Callable[..., Any]:
        """Return an OPTIONS handler that calls `answers`, except for another route's preflight.

        Several routes can share a path. A CORS preflight goes to the route that would handle the
        actual request.
        """

        def asked(request: Request, **_: object) -> None:
            method = preflight_method(request.fields.kept)
            path = "" if method is None else route_of(self.app.url_map, method, request.uri)
            self._answers.get(path, answers)(request)

        return asked

    def _preflight(self, request: Request, **_: object) -> None:
        """Respond to a CORS preflight, without touching the log."""
        assert self._admissions is not None, "a door is one of the routes' doors"
        request.reply(self._admissions.preflight(request.uri, request.fields.kept))

    def _handle(
        self,
        path: str,
        admission: RouteAdmission | None,
        request: Request,
        known: Verdict | None = None,
    ) -> None:
        """Admit a request and submit its message. `known` is the result of a deferred check."""
        message_log = self._message_log
        route = message_log.route_id(path)
        if route is None:
            raise NoQuorumError("this route is not in the ledger yet")
        fields = request.fields
        if not is_deliverable(request.uri):
            cors = _NO_HEADERS if admission is None else admission.shown(fields.kept)
            request.reply(problem_reply(BAD_TARGET, UNDELIVERABLE), cors)
            return
        if fields.passes >= LOOP_PASSES_MAX:
            request.reply(problem_reply(LOOP, _LOOP_DETAIL))
            return
        connection, body = request.connection, request.body
        request.body = b""  # the encoded message has a copy; do not hold the body twice
        client, scheme = connection.client, connection.scheme
        peer = client
        if self._proxies is not None:
            client = self._proxies.client(client, fields.kept)
            scheme = self._proxies.scheme(peer, fields.kept, scheme)
        verdict = known or self._admit(admission, request, body, client, scheme)
        if not isinstance(verdict, Admitted):
            assert admission is not None, "nothing else looks"
            self._reject_or_defer(path, admission, request, body, verdict)
            return
        kept, extra = verdict.headers, verdict.answer
        if fields.claims or fields.event or request.old_version:
            kept = self._header_filter.filter_headers(request, kept, peer, event=fields.event)
        key = read_key(fields.idempotency) if fields.idempotency else b""
        if verdict.elements is not None:
            message = Message(
                request.method, request.uri, tuple(kept), body, self._wall_us(), client, scheme
            )
            self._submit_bulk(path, route, request, message, verdict, key)
            return
        wait = None
        if self._waiting is not None and (
            fields.prefers or fields.conditional or path in self._waiting.own
        ):
            wait, kept = self._waiting.begin(path, route, kept, conditional=fields.conditional)
        method, target = request.method, request.uri
        digests = NO_KEY
        if key or verdict.events:
            owner = self._owner(path, verdict, client)
            scope = _key_scope(verdict, gets_response=wait is not None or self._may_wait(path))
            digests = _digests(verdict, path, scope, key, method, target, body, owner)
        stored = encode_message_fields(
            method, target, fields.packed(kept), body, self._wall_us(), client, scheme
        )
        redirects = self._redirects(path, request) if self.forms else NO_REDIRECTS
        accepted = message_log.accept(route, stored, digests)
        if wait is not None:
            browsers = admission is not None and admission.has_cors
            assert self._waiting is not None, "it has begun"
            producer = self._waiting.producer(request)
            wait_args = (request, extra, redirects, wait, browsers, producer)
            accepted.addCallbacks(
                self._wait, self._on_refused, wait_args, {}, (request, extra, redirects)
            )
        else:
            context = (request, extra, redirects)
            accepted.addCallbacks(self._on_accepted, self._on_refused, context, {}, context)

    def _may_wait(self, path: str) -> bool:
        return self._waiting is not None and self._waiting.may_wait(path)

    def _redirects(self, path: str, request: Request) -> FormRedirects:
        """Return the route's form redirects if the request is a browser navigation."""
        redirects = self.forms.get(path, NO_REDIRECTS)
        return (
            redirects
            if redirects is NO_REDIRECTS or is_navigation(request.fields.kept)
            else NO_REDIRECTS
        )

    def _reject_or_defer(
        self, path: str, admission: RouteAdmission, request: Request, body: bytes,
        passed: Refused | Deferred[Verdict],
    ) -> None:  # fmt: skip
        """Send the rejection, or resume the request when its deferred admission check completes."""
        extra = admission.shown(request.fields.kept)
        if isinstance(passed, Refused):
            assert self._admissions is not None, "a door is one of the routes' doors"
            refusal = self._admissions.refusal(passed)
            request.reply(self._redirects(path, request).sorry or refusal, extra)
            return

        def go_on(verdict: Verdict) -> None:
            request.body = body
            self._handle(path, admission, request, verdict)

        passed.addCallback(go_on).addErrback(
            self._on_refused, request, extra, self._redirects(path, request)
        )

    def _admit(
        self,
        admission: RouteAdmission | None,
        request: Request,
        body: bytes,
        client: bytes,
        scheme: bytes,
    ) -> Verdict | Deferred[Verdict]:
        """Return the admission verdict, or a Deferred of it if the body check is expensive."""
        fields = request.fields
        if admission is None:
            return Admitted("", fields.kept)
        known = admission.admit_cached(fields.kept, fields.found)
        if known is not None:
            return known
        assert self._admissions is not None, "a door is one of the routes' doors"
        transport = request.connection.transport
        candidate = self._admissions.asked(request.method, fields, body, client, scheme, transport)
        return self._admissions.admit(admission, candidate)

    def _submit_bulk(
        self, path: str, route: RouteId, request: Request, message: Message, verdict: Admitted,
        key: bytes,
    ) -> None:  # fmt: skip
        """Submit the elements of a bulk request; `message` represents the request as a whole."""
        elements, extra = verdict.elements, verdict.answer
        assert elements is not None, "it is many"
        try:
            stored = encode_elements(message, elements)
        except GroupTooLargeError as error:
            request.reply(problem_reply(BODY_TOO_LARGE, str(error)), extra)
            return
        owner = self._owner(path, verdict, message.client)
        scope = _key_scope(verdict, gets_response=False)
        keys = keys_of_events(path, scope, verdict.events, owner)
        if key:
            digests = digests_of(
                path, scope, key, message.method, message.target, message.body,
                len(stored), owner,
            )  # fmt: skip
            keys = keyed(0, digests, len(stored))
        accepted = self._message_log.accept_group(route, stored, keys)
        context = (request, extra)
        accepted.addCallbacks(self._on_bulk_accepted, self._on_refused, context, {}, context)

    def _owner(self, path: str, verdict: Admitted, client: bytes) -> bytes:
        if not self._message_log.keys_have_owners:
            return b""
        return owner_of(path, verdict.credential, client)

    def _on_bulk_accepted(
        self, grouped: GroupResult, request: Request, extra: tuple[Field, ...]
    ) -> None:
        ids, fields = self._message_log.ids, request.fields
        own: tuple[Field, ...] = ((_ID, first_id(ids, grouped)), *extra)
        if sum(count for _, count, _ in grouped.replayed) == grouped.count:
            own = (_REPLAYED, *own)
        status = 202 if fields.conditional else 200  # bulk requests never wait for the consumer
        request.reply(group_reply(ids, grouped, fields.encodings, status), own)

    def _on_accepted(
        self, position: Position | DuplicateResult, request: Request, extra: tuple[Field, ...],
        redirects: FormRedirects,
    ) -> None:  # fmt: skip
        encodings = request.fields.encodings
        usual = ACCEPTED_GZIP if encodings and accepts_gzip(encodings) else ACCEPTED
        reply = redirects.thanks or usual
        if isinstance(position, DuplicateResult):
            position, extra = position.position, (_REPLAYED, *extra)
        name = self._message_log.ids.of(position).encode("ascii")
        request.reply(reply, ((_ID, name), *extra))

    def _wait(
        self, position: Position | DuplicateResult, request: Request, extra: tuple[Field, ...],
        redirects: FormRedirects, wait: Wait, browsers: bool, producer: WaitingProducer,  # noqa: FBT001  passed by position
    ) -> None:  # fmt: skip
        """Delay the response to an accepted message until the consumer responds or time is up."""
        waiting = self._waiting
        assert waiting is not None, "it has begun"
        where = position.position if isinstance(position, DuplicateResult) else position

        def tell(ending: AwaitedResult | None) -> None:
            name = self._message_log.ids.of(where).encode("ascii")
            own: tuple[Field, ...] = ((_ID, name), *extra)
            if isinstance(position, DuplicateResult):
                own = (_REPLAYED, *own)
            if ending and waiting.relay_response(request, ending, wait, own, for_browsers=browsers):
                return
            if redirects.thanks is not None:
                request.reply(redirects.thanks, own)
                return
            reply = ACCEPTED_GZIP if accepts_gzip(request.fields.encodings) else ACCEPTED
            if not wait.is_done(ending):
                reply = _UNDECIDED
            request.reply(reply, (*waiting.usual(ending, wait, name), *own))

        ended = waiting.wait(wait, where, request, producer)
        if ended is None:
            tell(None)
        else:
            ended.addCallback(tell)

    def _on_refused(
        self, failure: Failure, request: Request, extra: tuple[Field, ...],
        redirects: FormRedirects = NO_REDIRECTS,
    ) -> None:  # fmt: skip
        error = failure_value(failure)
        if not is_expected(error):
            self.log.failure("a message was neither accepted nor refused", failure=failure)
        request.reply(redirects.sorry or reply_to_error(error), extra)


def _key_scope(verdict: Admitted, *, gets_response: bool) -> str:
    """Return the namespace in which the request's idempotency key is looked up.

    That is the producer that crowd authenticated, or else the client that the API will
    authenticate. If the API's response is returned, it is both, including cookies, because the
    response may be private.
    """
    if verdict.credential and not gets_response:
        return verdict.credential
    identity = client_identity(verdict.headers, with_cookies=gets_response)
    return f"{verdict.credential}\n{identity.hex()}" if identity else verdict.credential


def _digests(
    verdict: Admitted, path: str, scope: str, key: bytes, method: bytes, target: bytes, body: bytes,
    owner: bytes,
) -> bytes:  # fmt: skip
    """Return the digests of the request's idempotency key, or else of its CloudEvent identity."""
    if not key:
        return digests_of_event(path, scope, *verdict.events[0], owner)
    return digests_of(path, scope, key, method, target, body, owner=owner)
