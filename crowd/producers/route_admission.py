"""Finds a request's admission checks, and turns their rejections into responses and metrics."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace
from twisted.logger import Logger

from crowd.http.server import problems
from crowd.http.server.client_certificate import certificate_names
from crowd.http.server.headers import preflight_method
from crowd.http.server.response import NO_CONTENT, make_reply
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.traffic import BulkSelection
from crowd.producers.admission.bulk_split import is_single_cloudevent, looks_like_batch
from crowd.producers.admission.checks import merge_body_validation
from crowd.producers.admission.jwt import KEYS_UNAVAILABLE
from crowd.producers.admission.provider_ids import NO_PROVIDER_ID
from crowd.producers.admission.rate_limit import ipv4_or_ipv6_64_prefix
from crowd.producers.admission.verdict import RejectionReason, RequestRejection, RequestToCheck
from crowd.producers.replies import DEFAULT_REPLIES, allowed_methods_reply
from crowd.producers.route_matcher import RouteMatch, RouteMatcher

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from twisted.internet.defer import Deferred

    from crowd.http.server.headers import Header, ParsedRequestHeaders
    from crowd.http.server.request import Request, RequestConnection
    from crowd.http.server.response import Reply
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.producers.admission.body_check import ValidatedBody
    from crowd.producers.admission.checks import RouteAdmissionChecker
    from crowd.producers.admission.verdict import AdmissionResult, EventId
    from crowd.producers.jwks.cache import SigningKeyCache
    from crowd.producers.replies import ConfiguredProducerReplies
    from crowd.producers.validation_queue import ValidationQueue

_PROBLEMS: Final = {problem.name: problem for problem in problems.PROBLEMS}


class RejectionCounters:
    """Metrics of the admission checks, which survive a configuration reload.

    They count rejected requests by reason, and messages that lack their webhook event id.
    `bulk_selections` are those since the last traffic report.
    """

    def __init__(self) -> None:
        self.by_reason = dict.fromkeys(RejectionReason, 0)
        self.missing_ids = 0
        self.bulk_selections: set[BulkSelection] = set()


@dataclass(eq=False)
class AdmissionChecksByRoute:
    """Finds and runs the admission checks (authentication, CORS, validation) of a request's route.

    `by_route` and `signing_keys` are keyed by route path. `trusted_proxies` may report the client's address. Without
    `validation_queue`, all bodies are checked synchronously. `matcher` is set by the router.
    Reactor thread only.
    """

    _log = Logger()

    by_route: Mapping[str, RouteAdmissionChecker]
    wall_us: Callable[[], int]
    monotonic_s: Callable[[], float]
    counters: RejectionCounters = field(default_factory=RejectionCounters)
    trusted_proxies: TrustedProxies | None = None
    validation_queue: ValidationQueue | None = None
    signing_keys: Mapping[str, SigningKeyCache] = field(default_factory=dict)
    matcher: RouteMatcher = field(default_factory=lambda: RouteMatcher((), {}))

    def __post_init__(self) -> None:
        # Small bodies arrive with their head, so they skip the early check and its route lookup.
        self.early_check_bytes = min(
            [each.early_check_bytes for each in self.by_route.values()], default=0
        )
        self._routes_with_missing_ids: set[str] = set()

    def __bool__(self) -> bool:
        return bool(self.by_route)

    def request_to_check(
        self, connection: RequestConnection, method: bytes, fields: ParsedRequestHeaders,
        target: bytes = b"", body: bytes = b"",
    ) -> RequestToCheck:  # fmt: skip
        client = identify_client(self.trusted_proxies, connection, fields)
        return RequestToCheck(
            method, fields.forwarded, body, client.address, self.wall_us() / 1e6,
            self.monotonic_s(), partial(certificate_names, connection.transport),
            client.scheme == b"https", target,
        )  # fmt: skip

    def check_request(
        self, admission: RouteAdmissionChecker, request: RequestToCheck
    ) -> AdmissionResult | Deferred[AdmissionResult]:
        """Run a route's checks. The result is a Deferred if it needs a helper process or a key."""
        verdict = admission.check_without_validating_body(request)
        if isinstance(verdict, RequestRejection):
            check = partial(self.check_request, admission)
            return self.recheck_with_fresh_keys(admission, verdict, check, request) or verdict
        body_check = admission.body_check
        if self.validation_queue is None or body_check.is_cheap_enough_for_reactor(request):
            result = body_check.validate(request)
            if body_check.settings.many:
                self._record_bulk_selection(result, admission, request)
            return merge_body_validation(verdict, result)
        producer = (
            verdict.user or verdict.producer_name or str(ipv4_or_ipv6_64_prefix(request.client))
        )
        checked = self.validation_queue.submit(body_check, request, producer)
        if body_check.settings.many:
            checked.addCallback(self._record_bulk_selection, admission, request)
        return checked.addCallback(partial(merge_body_validation, verdict))

    def _record_bulk_selection(
        self, result: ValidatedBody | RequestRejection, admission: RouteAdmissionChecker,
        request: RequestToCheck,
    ) -> ValidatedBody | RequestRejection:  # fmt: skip
        """Record whether the route's ``bulk`` split a request, and return `result`."""
        if isinstance(result, RequestRejection):
            return result
        is_found = result.elements is not None
        selector = admission.body_check.bulk_selector
        is_expected = is_found or (request.body if selector else looks_like_batch(request))
        if is_expected and not is_single_cloudevent(request):
            self.counters.bulk_selections.add(BulkSelection(admission.path, selector, is_found))
        return result

    def recheck_with_fresh_keys(
        self, admission: RouteAdmissionChecker, verdict: AdmissionResult,
        check: Callable[[RequestToCheck], AdmissionResult | Deferred[AdmissionResult]],
        request: RequestToCheck,
    ) -> Deferred[AdmissionResult] | None:  # fmt: skip
        """If `verdict` is that a token's key is unknown, fetch the keys and run `check` again.

        Returns None if `verdict` is final.
        """
        cache = self.signing_keys.get(admission.path)
        fetched = cache.refresh() if cache and verdict is KEYS_UNAVAILABLE else None
        if fetched is None:
            return None
        again = replace(request, has_fresh_keys=True)
        return fetched.addCallback(lambda is_fresh: check(again) if is_fresh else verdict)

    def check_address(
        self, admission: RouteAdmissionChecker | None, connection: RequestConnection,
        method: bytes, fields: ParsedRequestHeaders,
    ) -> RequestRejection | None:  # fmt: skip
        """Apply a route's ``allow_from``, if it has one."""
        if admission is None or admission.allowlist is None:
            return None
        client = identify_client(self.trusted_proxies, connection, fields)
        return admission.allowlist.check_address(
            client.address if client.is_known else None, method
        )

    def restrict_to_allowed_clients(
        self, route_path: str, handler: Callable[[Request], None],
        replies: ConfiguredProducerReplies = DEFAULT_REPLIES,
    ) -> Callable[[Request], None]:  # fmt: skip
        """Return `handler`, behind the route's ``allow_from`` if it has one."""
        admission = self.by_route.get(route_path)
        if admission is None or admission.allowlist is None:
            return handler

        def handle_request(request: Request) -> None:
            headers = request.fields.forwarded
            rejection = self.check_address(
                admission, request.connection, request.method, request.fields
            )
            if rejection is None:
                handler(request)
                return
            applicable = replies.applicable_to_request(request.method, headers)
            reply = applicable.error_reply(self.rejection_reply(rejection))
            request.reply(reply, admission.cors_headers(headers))

        return handle_request

    def count_missing_event_ids(self, route_path: str, event_ids: Sequence[EventId]) -> None:
        missing = sum(source == NO_PROVIDER_ID for source, _ in event_ids)
        self.counters.missing_ids += missing
        if missing and route_path not in self._routes_with_missing_ids:
            self._routes_with_missing_ids.add(route_path)
            self._log.warn(
                "a message on route {route} lacks the value that `idempotency` selects, so its retries "
                "may be stored twice; see crowd_idempotency_missing_total (logged once)",
                route=route_path,
            )

    def check_before_body(
        self, match: RouteMatch, connection: RequestConnection, method: bytes,
        fields: ParsedRequestHeaders, *, expects_continue: bool,
    ) -> Reply | None:  # fmt: skip
        """Check a request's head; return an error response to send without reading the body.

        None means no objection yet.
        """
        admission = self.by_route.get(match.endpoint)
        for each in (admission, *map(self.by_route.get, match.restricted_by)):
            if rejection := self.check_address(each, connection, method, fields):
                return self.rejection_reply(rejection)
        if admission is None:
            return None
        length = fields.length or 0 if fields.transfer is None else None
        request = self.request_to_check(connection, method, fields)
        rejection = admission.check_before_body(request, length, expects_continue=expects_continue)
        return None if rejection is None else self.rejection_reply(rejection)

    def preflight_reply(self, target: bytes, headers: Sequence[Header]) -> Reply:
        """Respond to OPTIONS. A CORS preflight uses the policy of the actual request's route."""
        method = preflight_method(headers)
        if method is None:
            return allowed_methods_reply(self.matcher.allowed_methods(target))
        admission = self._find_route_checks(method, target)
        if admission is None:
            return problems.problem_reply(
                problems.NOT_ALLOWED, allow=self.matcher.allowed_methods(target)
            )
        return self.build_cors_preflight_reply(admission, headers)

    def build_cors_preflight_reply(
        self, admission: RouteAdmissionChecker, headers: Sequence[Header]
    ) -> Reply:
        cors_headers = admission.preflight_headers(headers)
        if isinstance(cors_headers, RequestRejection):
            return self.rejection_reply(cors_headers)
        return make_reply(NO_CONTENT, cors_headers, b"")

    def cors_headers(
        self, method: bytes, target: bytes, headers: Sequence[Header]
    ) -> tuple[Header, ...]:
        """Return the CORS headers that let a browser page read an error response to its request."""
        if not any(name.lower() == b"origin" for name, _ in headers):
            return ()
        admission = self._find_route_checks(method, target)
        for other in self.matcher.allowed_methods(target) if admission is None else ():
            admission = admission or self._find_route_checks(other.encode("ascii"), target)
        return () if admission is None else admission.cors_headers(headers)

    def _find_route_checks(self, method: bytes, target: bytes) -> RouteAdmissionChecker | None:
        return self.by_route.get(self.matcher.route_of(method, target))

    def rejection_reply(self, rejection: RequestRejection) -> Reply:
        """Return the error response for a failed admission check, and count it in the metrics."""
        self.counters.by_reason[rejection.reason] += 1
        problem = _PROBLEMS[rejection.reason.value]
        is_challenge = any(name == b"WWW-Authenticate" for name, _ in rejection.headers)
        if is_challenge and rejection.reason is not RejectionReason.INSUFFICIENT_SCOPE:
            problem = replace(problem, status=401)  # for a provider that requires it
        return problems.problem_reply(
            problem,
            rejection.detail,
            retry_after_s=rejection.retry_after_s,
            extension_members=rejection.facts,
            headers=rejection.headers,
            lacks_credential=rejection.absent,
        )
