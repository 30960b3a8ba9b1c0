"""Finds a request's admission checks, and turns their rejections into responses and metrics."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import unquote_to_bytes

from twisted.logger import Logger

from crowd.http.server import problems
from crowd.http.server.client_certificate import certificate_names
from crowd.http.server.headers import preflight_method
from crowd.http.server.response import NO_CONTENT, make_reply
from crowd.producers.admission.checks import combine_head_and_body_verdicts
from crowd.producers.admission.provider_ids import NO_PROVIDER_ID
from crowd.producers.admission.rate_limit import client_key
from crowd.producers.admission.verdict import AdmissionRequest, Rejection, RejectionReason
from crowd.producers.url_rules import PREFIX_ROOT_SUFFIX, USUAL_METHODS, find_route_path

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from twisted.internet.defer import Deferred
    from werkzeug.routing import Map

    from crowd.http.server.headers import ClassifiedHeaders, Header
    from crowd.http.server.request import RequestConnection
    from crowd.http.server.response import Reply
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.producers.admission.body_check import BodyCheck, CheckedBody
    from crowd.producers.admission.checks import RouteAdmission
    from crowd.producers.admission.verdict import Verdict

_PROBLEMS: Final = {problem.name: problem for problem in problems.PROBLEMS}


class RejectionCounters:
    """Counts of rejected requests by reason, and of messages without a provider id.

    They survive a reload, which replaces the checks.
    """

    def __init__(self) -> None:
        self.by_reason = dict.fromkeys(RejectionReason, 0)
        self.missing_ids = 0


class BodyCheckExecutor(Protocol):
    def submit(
        self, check: BodyCheck, request: AdmissionRequest, producer: str
    ) -> Deferred[CheckedBody | Rejection]:
        """Queue an expensive body check. Fails with RefusedError on timeout or error."""


class AdmissionRegistry:
    """The admission checks of all routes, by route path. Reactor thread only.

    `seconds` is a monotonic clock. The client addresses reported by `proxies` are trusted. Without
    `checks`, all bodies are checked synchronously.
    """

    _log = Logger()

    def __init__(
        self,
        by_route: Mapping[str, RouteAdmission],
        wall_us: Callable[[], int],
        seconds: Callable[[], float],
        counters: RejectionCounters | None = None,
        proxies: TrustedProxies | None = None,
        checks: BodyCheckExecutor | None = None,
    ) -> None:
        self._checks = checks
        self._by_route = dict(by_route)
        self._proxies = proxies
        # Small bodies arrive with their head, so they skip the early check and its route lookup.
        self.early_check_bytes = min(
            [each.early_check_bytes for each in by_route.values()], default=0
        )
        self._wall_us = wall_us
        self._seconds = seconds
        self._counters = counters or RejectionCounters()
        self._url_map: Map | None = None
        self._routes_with_missing_ids: set[str] = set()

    def set_url_map(self, url_map: Map) -> None:
        self._url_map = url_map

    def __bool__(self) -> bool:
        return bool(self._by_route)

    def checks_for_route(self, path: str) -> RouteAdmission | None:
        return self._by_route.get(path)

    def build_admission_request(
        self,
        method: bytes,
        fields: ClassifiedHeaders,
        body: bytes,
        client: bytes,
        scheme: bytes,
        transport: Any,
        target: bytes = b"",
    ) -> AdmissionRequest:
        return AdmissionRequest(
            method, fields.forwarded, body, client, self._wall_us() / 1e6, self._seconds(),
            partial(certificate_names, transport), scheme == b"https", target,
        )  # fmt: skip

    def build_bodiless_request(
        self,
        connection: RequestConnection,
        method: bytes,
        fields: ClassifiedHeaders,
        target: bytes = b"",
    ) -> AdmissionRequest:
        client = connection.client
        if self._proxies is not None:
            client = self._proxies.client_address(client, fields.forwarded)
        return self.build_admission_request(
            method, fields, b"", client, connection.scheme, connection.transport, target
        )

    def admit(
        self, admission: RouteAdmission, request: AdmissionRequest
    ) -> Verdict | Deferred[Verdict]:
        """Run the admission checks; return the verdict, or its Deferred if the body is costly."""
        verdict = admission.admit_without_body_check(request)
        if isinstance(verdict, Rejection):
            return verdict
        if self._checks is None or admission.check.is_cheap_enough_for_reactor(request):
            return combine_head_and_body_verdicts(verdict, admission.check.validate(request))
        producer = verdict.credential or str(client_key(request.client))
        checked = self._checks.submit(admission.check, request, producer)
        return checked.addCallback(
            lambda checked_body: combine_head_and_body_verdicts(verdict, checked_body)
        )

    def count_missing_provider_ids(
        self, path: str, identities: Sequence[tuple[bytes, bytes]]
    ) -> None:
        missing = sum(source == NO_PROVIDER_ID for source, _ in identities)
        self._counters.missing_ids += missing
        if missing and path not in self._routes_with_missing_ids:
            self._routes_with_missing_ids.add(path)
            self._log.warn(
                "a message on route {route} lacks the value that `idempotency` selects, so its retries "
                "may be stored twice; see crowd_idempotency_missing_total (logged once)",
                route=path,
            )

    def check_before_body(
        self, endpoint: str, connection: RequestConnection, method: bytes, fields: ClassifiedHeaders,
        *, expects_continue: bool,
    ) -> Reply | None:  # fmt: skip
        """Return a rejection to send before the body is read, or None."""
        admission = self._by_route.get(endpoint.removesuffix(PREFIX_ROOT_SUFFIX))
        if admission is None:
            return None
        length = fields.length or 0 if fields.transfer is None else None
        request = self.build_bodiless_request(connection, method, fields)
        rejection = admission.check_before_body(request, length, expects_continue=expects_continue)
        return None if rejection is None else self.rejection_reply(rejection)

    def preflight_reply(self, target: bytes, headers: Sequence[Header]) -> Reply:
        """Respond to OPTIONS. A CORS preflight uses the policy of the actual request's route."""
        method = preflight_method(headers)
        if method is None:
            allowed = ", ".join(self._allowed_methods(target)).encode("ascii")
            return make_reply(NO_CONTENT, ((b"Allow", allowed),), b"")
        admission = self._checks_for_request(method, target)
        if admission is None:
            return problems.problem_reply(problems.NOT_ALLOWED, allow=self._allowed_methods(target))
        fields = admission.preflight_headers(headers)
        if isinstance(fields, Rejection):
            return self.rejection_reply(fields)
        return make_reply(NO_CONTENT, fields, b"")

    def cors_headers(
        self, method: bytes, target: bytes, headers: Sequence[Header]
    ) -> tuple[Header, ...]:
        """Return the CORS headers for an error response to this request."""
        if not any(name.lower() == b"origin" for name, _ in headers):
            return ()
        admission = self._checks_for_request(method, target)
        for other in self._allowed_methods(target) if admission is None else ():
            admission = admission or self._checks_for_request(other.encode("ascii"), target)
        return () if admission is None else admission.cors_headers(headers)

    def _checks_for_request(self, method: bytes, target: bytes) -> RouteAdmission | None:
        assert self._url_map is not None, "set_url_map was not called"
        return self._by_route.get(find_route_path(self._url_map, method, target))

    def _allowed_methods(self, target: bytes) -> tuple[str, ...]:
        assert self._url_map is not None, "set_url_map was not called"
        text = unquote_to_bytes(target.partition(b"?")[0]).decode("utf-8", "replace")
        adapter = self._url_map.bind("", path_info=text)
        allowed = tuple(sorted(adapter.allowed_methods()))
        # Werkzeug lists no methods for a path that has a rule for every method.
        return allowed or (USUAL_METHODS if adapter.test(method="GET") else ())

    def rejection_reply(self, rejection: Rejection) -> Reply:
        """Count a rejection and return its error response."""
        self._counters.by_reason[rejection.reason] += 1
        return problems.problem_reply(
            _PROBLEMS[rejection.reason.value],
            rejection.detail,
            retry_after_s=rejection.retry_after_s,
            facts=rejection.facts,
            headers=rejection.headers,
        )
