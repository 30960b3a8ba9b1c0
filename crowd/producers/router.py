"""Dispatch of requests to Klein handlers.

If host names are configured, other hosts are rejected (RFC 9110, 15.5.20) to prevent DNS rebinding.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace
from twisted.logger import Logger
from twisted.python.failure import Failure
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from crowd.http.server.fair_share import Uploader
from crowd.http.server.headers import normalize_host_name
from crowd.http.server.problems import (
    BAD_TARGET,
    UNKNOWN_HOST,
    failure_value,
    problem_reply,
    reply_for_exception,
)
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.content_encoding import coding_of
from crowd.model.request_path import BadPathError
from crowd.model.route_pattern import parse_route_pattern
from crowd.producers.admission.rate_limit import ipv4_or_ipv6_64_prefix
from crowd.producers.method_override import BodyOverrideScanner, overrides_in_head
from crowd.producers.replies import DEFAULT_REPLIES, is_browser_navigation
from crowd.producers.route_matcher import RouteMatcher
from crowd.producers.route_table import endpoints_of, route_of_endpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from klein import Klein

    from crowd.http.server.channel import ErrorResponseAdapter, HTTPChannel
    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.request import Request
    from crowd.http.server.response import Reply
    from crowd.producers.replies import ConfiguredProducerReplies
    from crowd.producers.route_admission import AdmissionChecksByRoute


class KleinRouter:
    """Passes each HTTP request to the Klein handler of its route. Reactor thread only.

    Routes that are added to `app` after the router is built are not supported.

    A handler gets only the request. Path variables are not passed, because users name them, and a
    name such as ``endpoint`` would collide with Klein's own parameters.

    A handler must call ``request.reply``, now or later. If it raises or its Deferred fails, the
    router sends the error response. `hosts` are lower-case; if empty, any host is accepted. The
    routes whose paths are in `streamed_routes` get large bodies as a stream. `url_paths` and
    `script_names` are for the `RouteMatcher`.
    """

    log = Logger()

    def __init__(
        self, app: Klein, hosts: Iterable[bytes] = (),
        admissions: AdmissionChecksByRoute | None = None,
        replies: Mapping[str, ConfiguredProducerReplies] | None = None,
        streamed_routes: Collection[str] = (), url_paths: Collection[bytes] = (),
        script_names: Mapping[str, Collection[bytes]] | None = None,
    ) -> None:  # fmt: skip
        self._streamed = frozenset(streamed_routes)
        self.streams_body: Callable[[bytes, bytes, ParsedRequestHeaders], bool] | None = (
            self._should_stream_body if streamed_routes else None
        )
        self._hosts = frozenset(hosts)
        self.check_before_body = self._check_before_body if admissions else None
        self.adapt_error: ErrorResponseAdapter | None = (
            self._adapt_error_for_browser if admissions or replies else None
        )
        self._replies = replies or {}
        self._admissions = admissions
        self._execute: Callable[..., Any] = app.execute_endpoint
        checks = admissions.by_route if admissions else {}
        guards = {route: each.guards for route, each in checks.items()}
        self._has_guards = bool(checks or script_names)
        self.use_matcher(RouteMatcher(endpoints_of(app), guards, url_paths, script_names))

    def use_matcher(self, matcher: RouteMatcher) -> None:
        """Choose routes with `matcher`, which must have the same endpoints."""
        self.matcher, self._match = matcher, matcher.match
        if self._admissions is not None:
            self._admissions.matcher = matcher

    def handle(self, request: Request) -> None:
        """Dispatch `request` to its handler. Never raises: exceptions become error responses."""
        if self._hosts and normalize_host_name(request.fields.host) not in self._hosts:
            request.reply(problem_reply(UNKNOWN_HOST))
            return
        try:
            endpoint, _, restricted_by = self._match(request.method, request.uri)
            request.endpoint = endpoint
            if self._has_guards and not self._passes_other_guards(request, restricted_by):
                return
            result = self._execute(endpoint, request)
            if result is not None:
                result.addErrback(self._on_handler_failure, request)
        except Exception as error:  # noqa: BLE001 - every handler error becomes a response
            self._send_error_response(request, error)

    def still_admits(
        self, request: Request, earlier: RouteMatcher, wall_us: int, *, has_other_upstream: bool
    ) -> bool:
        """Return whether a request that `earlier` routed at `wall_us` passes this router's access checks."""
        admissions, head = self._admissions, (request.connection, request.method, request.fields)
        assert admissions is not None
        passed, old_route = earlier.guards_of(request.endpoint), route_of_endpoint(request.endpoint)
        was_open = earlier.admits_anyone(request.endpoint, old_route)
        try:
            endpoint, route, others = self._match(request.method, request.uri)
            routes = route, *others, *self._check_other_readings(request, endpoint)
        except BadPathError:
            return False
        except HTTPException:  # removing an open route revokes nothing
            return was_open
        # Passing another route, or an open one, shows no access to the earlier upstream.
        is_moved = parse_route_pattern(route).shape != parse_route_pattern(old_route).shape
        is_replaced = is_moved or self.matcher.admits_anyone(endpoint, route)
        if has_other_upstream and is_replaced and not was_open:
            return False
        if any(admissions.check_address(admissions.by_route.get(each), *head) for each in routes):
            return False
        checks = admissions.by_route.get(endpoint)
        # Unchanged checks are not repeated, because a token's signing key may be gone by now.
        if checks is None or checks.guards.checks == passed.checks:
            return True
        checked = replace(admissions.request_to_check(*head), wall_s=wall_us / 1e6)
        return checks.admits_origin_and_credentials(checked)

    def routing_error_response(self, method: bytes, target: bytes, host: bytes) -> Reply | None:
        """Return the error response for an unknown host or an unroutable request, or None."""
        if self._hosts and normalize_host_name(host) not in self._hosts:
            return problem_reply(UNKNOWN_HOST)
        try:
            self._match(method, target)
        except (BadPathError, HTTPException) as error:
            return _error_reply(error)
        return None

    def identify_uploader(
        self, connection: HTTPChannel, fields: ParsedRequestHeaders,
        request_line: tuple[bytes, bytes] | None,
    ) -> Uploader:  # fmt: skip
        """Return a request's client. Credentials are verified only given its method and target."""
        admissions = self._admissions
        proxies = None if admissions is None else admissions.trusted_proxies
        network = ipv4_or_ipv6_64_prefix(identify_client(proxies, connection, fields).address)
        if admissions and request_line:
            method, target = request_line
            if checks := admissions.by_route.get(self.route_of(method, target)):
                request = admissions.request_to_check(connection, method, fields, target)
                return Uploader(network, checks.is_authenticated_by_head(request))
        return Uploader(network, is_authenticated=False)

    def find_endpoint(self, method: bytes, target: bytes) -> str:
        """Return the endpoint that a request was meant for, even with a wrong method, or ""."""
        try:
            try:
                return self._match(method, target).endpoint if target else ""
            except MethodNotAllowed as error:
                return self._match(max(error.valid_methods or [""]).encode(), target).endpoint
        except BadPathError, HTTPException:
            return ""

    def route_of(self, method: bytes, target: bytes) -> str:
        """Return the path of the route that matches a request, or "" if there is none."""
        return self.matcher.route_of(method, target)

    def _should_stream_body(
        self, method: bytes, target: bytes, fields: ParsedRequestHeaders
    ) -> bool:
        try:
            endpoint = self._match(method, target).endpoint
        except BadPathError, HTTPException:
            return False
        # A compressed body can be searched only once it is complete.
        return endpoint in self._streamed and not (
            self._override_scanner(endpoint, method, target, fields) and coding_of(fields.forwarded)
        )

    def _override_scanner(
        self, endpoint: str, method: bytes, target: bytes, fields: ParsedRequestHeaders
    ) -> BodyOverrideScanner | None:
        """Return a scanner if a request's body could name a method that has further guards."""
        if method.upper() != b"POST" or not self.matcher.has_guarded_override(endpoint, target):
            return None
        checks = self._admissions.by_route.get(endpoint) if self._admissions else None
        is_split = bool(checks and checks.body_check.bulk_selector)
        scanner = BodyOverrideScanner(fields.forwarded, is_split=is_split)
        return scanner if scanner.may_have_fields else None

    def _check_body_overrides(self, request: Request) -> None:
        """Check a complete body now, or a streamed one as it arrives. Raises BadPathError."""
        scanner = self._override_scanner(
            request.endpoint, request.method, request.uri, request.fields
        )
        if scanner is None:
            return
        target = request.uri
        if request.body:
            for method in scanner.scan_body(request.body):
                self.matcher.check_method_override(request.method, target, method)
        elif (streamed := request.connection.streamed_body) is not None:
            streamed.check_chunk = partial(self._check_chunk_overrides, scanner, target)

    def _check_chunk_overrides(
        self, scanner: BodyOverrideScanner, target: bytes, chunk: bytes
    ) -> Reply | None:
        try:
            for method in scanner.scan_chunk(chunk):
                self.matcher.check_method_override(b"POST", target, method)
        except BadPathError as error:
            return _error_reply(error)
        return None

    def _passes_other_guards(self, request: Request, routes: Sequence[str]) -> bool:
        """Apply the ``allow_from`` of `routes`, and the guards that an override or SCRIPT_NAME leads to.

        Responds 403 and returns False, or raises BadPathError.
        """
        admissions = self._admissions
        assert admissions is not None
        for route in (*routes, *self._check_other_readings(request, request.endpoint)):
            checks = admissions.by_route[route]
            if rejection := admissions.check_address(
                checks, request.connection, request.method, request.fields
            ):
                request.endpoint = route
                self._send_error_reply(request, admissions.rejection_reply(rejection))
                return False
        if request.endpoint in self.matcher.mounts or request.endpoint in self.matcher.overridable:
            self._check_body_overrides(request)
        return True

    def _check_other_readings(self, request: Request, endpoint: str) -> tuple[str, ...]:
        """Check SCRIPT_NAME and the head's method overrides. Raises BadPathError.

        Returns the routes whose ``allow_from`` applies to the path that follows a prefix.
        """
        if script_name := request.fields.script_name:
            assert self._admissions is not None
            proxies = self._admissions.trusted_proxies  # any other peer's header is removed
            if proxies is not None and proxies.is_trusted_peer(request.connection.client):
                self.matcher.require_listed_script_name(route_of_endpoint(endpoint), script_name)
        routes: tuple[str, ...] = ()
        if endpoint in self.matcher.mounts:
            routes = self.matcher.check_script_names(endpoint, request.method, request.uri)
        if request.fields.method_overrides or b"?" in request.uri:
            for method in overrides_in_head(request.fields.method_overrides, request.uri):
                self.matcher.check_method_override(request.method, request.uri, method)
        return routes

    def _check_before_body(
        self, connection: HTTPChannel, method: bytes, target: bytes, fields: ParsedRequestHeaders,
        *, expects_continue: bool,
    ) -> Reply | None:  # fmt: skip
        admissions = self._admissions
        assert admissions is not None
        is_head_first = expects_continue or fields.transfer is not None
        if not is_head_first and (fields.length or 0) <= admissions.early_check_bytes:
            return None
        try:
            match = self._match(method, target)
        except BadPathError, HTTPException:
            return None  # `handle` reports this once the request is complete
        return admissions.check_before_body(
            match, connection, method, fields, expects_continue=expects_continue
        )

    def _adapt_error_for_browser(
        self, method: bytes, target: bytes, headers: Sequence[Header], reply: Reply
    ) -> tuple[Reply, tuple[Header, ...]]:
        """Return the error response, or the route's error page redirect, and the CORS headers."""
        extra = self._admissions.cors_headers(method, target, headers) if self._admissions else ()
        if self._replies and is_browser_navigation(headers):
            replies = self._replies.get(self.route_of(method, target), DEFAULT_REPLIES)
            reply = replies.error_reply(reply)
        return reply, extra

    def _on_handler_failure(self, failure: Failure, request: Request) -> None:
        self._send_error_response(request, failure_value(failure))

    def _send_error_response(self, request: Request, error: BaseException) -> None:
        reply = _error_reply(error)
        if reply.status == 500:
            self.log.failure("internal error in a request handler", failure=Failure(error))  # type: ignore[no-untyped-call]  # Twisted's
        if not request.finished:
            self._send_error_reply(request, reply)

    def _send_error_reply(self, request: Request, reply: Reply) -> None:
        adapt_error = self.adapt_error
        head = request.method, request.uri, request.fields.forwarded
        request.reply(*((reply, ()) if adapt_error is None else adapt_error(*head, reply)))


def _error_reply(error: BaseException) -> Reply:
    if isinstance(error, BadPathError):
        return problem_reply(BAD_TARGET, str(error))
    return reply_for_exception(error)
