"""Counts every response of one process, and samples the rejected requests. Reactor thread only.

The HTTP server calls the recorder where it writes a response, and an error response carries its
own problem type. A new admission check is therefore counted and reported without any code here.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final, Protocol

from crowd.http.server import problems
from crowd.http.server.trusted_proxies import identify_client
from crowd.model.credential_mask import CredentialMask
from crowd.model.header_classes import suggests_integration
from crowd.model.traffic import (
    NO_ROUTE,
    SAMPLES_PER_CAUSE,
    RejectedRequest,
    ResponseCount,
    TrafficReport,
)
from crowd.producers.route_table import route_of_endpoint

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.configuration import Configuration
    from crowd.http.server.request import Request
    from crowd.http.server.response import ErrorSummary
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.model.traffic import Outcome

SAMPLES_MAX: Final = 500
"""Maximum rejected requests in one report: about 300 KB, and a few milliseconds of work."""

TEXT_LENGTH_MAX: Final = 200
"""Maximum length of a sampled path or detail, so that it fits a table's row."""

_NOISE: Final = frozenset(
    each.name
    for each in (
        problems.NOT_FOUND, problems.NOT_ALLOWED, problems.UNKNOWN_HOST, problems.BAD_REQUEST,
        problems.BAD_TARGET, problems.VERSION, problems.CODING, problems.TOO_SLOW,
        problems.NO_CREDENTIAL, problems.WRONG_HANDSHAKE, problems.TOO_MANY,
        problems.UNKNOWN_MESSAGE, problems.MESSAGE_GONE, problems.EXPIRED_TOKEN,
    )
)  # fmt: skip
"""Problem types that a client causes without knowing anything about the route, or routinely."""

_JUNK_STATUSES: Final = frozenset({400, 415})
"""Errors for a body of the wrong type or syntax. Scanners get them on an open catch-all route."""

_JUNK_PROBLEMS: Final = frozenset({"unsupported-type", "unsupported-coding", "malformed-body"})
"""The subset that scanners and spam also get on an open route with a specific path."""

_FORWARDING_HEADERS: Final = frozenset({b"x-forwarded-for", b"forwarded", b"x-real-ip"})

_END_OF_PATH: Final = re.compile(rb"[?#]|[&;](?=[^&;/]*=)")
"""Also a parameter that lacks its question mark, because it may be a key."""

_UPSTREAM_STATUSES: Final = frozenset({502, 504})

_STATUSES_QUOTING_BODY: Final = frozenset({400, 422})
"""Errors whose detail may quote the request body, and is therefore not kept."""


class TrafficSink(Protocol):
    """Receiver of a process's traffic reports and access log: the node's main process."""

    def add_report(self, report: TrafficReport) -> None: ...

    def add_access_log_lines(self, lines: bytes) -> None:
        """Queue complete lines for the access log, or drop and count them. Never blocks."""


class ResponseCounter:
    """Counts responses until `take_report`; a `crowd.http.server.request.ResponseRecorder`.

    `find_endpoint` returns the Klein endpoint for a method and target, or "". It attributes the
    requests that were rejected before they were dispatched.
    """

    def __init__(self, wall_us: Callable[[], int], proxies: TrustedProxies | None) -> None:
        self.find_endpoint: Callable[[bytes, bytes], str] = lambda _method, _target: ""
        self.mask = CredentialMask()
        self._wall_us = wall_us
        self._proxies = proxies
        self._open_routes: frozenset[str] = frozenset()
        # Successes have a shorter key, because they are the hot path.
        self._successes: dict[tuple[str, int, Outcome], int] = {}
        self._senders: list[tuple[str, Outcome, str]] = []
        self._errors: defaultdict[tuple[str, int, Outcome, str, bool], int] = defaultdict(int)
        self._samples: list[RejectedRequest] = []

    def configure(self, configuration: Configuration) -> None:
        for policy in configuration.policies:
            self.mask.add_key_sources(policy.key_from)
        self._open_routes = frozenset(
            each.path
            for each in configuration.policies
            if not each.requires_auth and not each.allow_from
        )

    def record_reply(self, request: Request) -> None:
        reply = request.sent_reply
        if reply.error is None:
            outcome: Outcome = "accepted" if request.message_id else "other"
            try:
                self._successes[request.endpoint, reply.status, outcome] += 1
            except KeyError:
                self._record_first_success(request, reply.status, outcome)
        else:
            self._record_error(request, reply.status, reply.error)

    def record_stream(self, request: Request, status: int, body_bytes: int) -> None:  # noqa: ARG002  the interface
        outcome: Outcome = "accepted" if request.message_id else "proxied"
        try:
            self._successes[request.endpoint, status, outcome] += 1
        except KeyError:
            self._record_first_success(request, status, outcome)

    def take_report(self) -> TrafficReport:
        """Return what was recorded since the previous call."""
        counts = [
            ResponseCount(route_of_endpoint(endpoint), status, outcome, "", False, count)
            for (endpoint, status, outcome), count in self._successes.items()
        ]
        counts += [ResponseCount(*key, count) for key, count in self._errors.items()]
        report = TrafficReport(tuple(counts), tuple(self._samples), tuple(self._senders))
        self._senders.clear()
        self._successes.clear()
        self._errors.clear()
        self._samples.clear()
        return report

    def _record_first_success(self, request: Request, status: int, outcome: Outcome) -> None:
        """Sample the client. One per report finds a route's main senders, at no cost to the rest."""
        self._successes[request.endpoint, status, outcome] = 1
        client = self._client_address(request)
        # The address of a proxy that is not trusted stands for all its clients, scanners included.
        if client == request.connection.client and any(
            name.lower() in _FORWARDING_HEADERS for name, _ in request.raw_headers
        ):
            return
        route = route_of_endpoint(request.endpoint)
        self._senders.append((route, outcome, client.decode("latin-1")))

    def _client_address(self, request: Request) -> bytes:
        return identify_client(self._proxies, request.connection, request.fields).address

    def _is_noise(self, request: Request, route: str, error: ErrorSummary) -> bool:
        """Return whether a scanner could have caused the rejection."""
        if route == NO_ROUTE or error.lacks_credential or error.problem in _NOISE:
            return True
        if error.problem == problems.ADDRESS_NOT_ALLOWED.name:
            # With a credential, it is probably a sender whose address has changed.
            return not any(suggests_integration(name) for name, _ in request.raw_headers)
        return route in self._open_routes and (
            error.problem in _JUNK_PROBLEMS
            or (error.status in _JUNK_STATUSES and route.startswith("/<"))
        )

    def _record_error(self, request: Request, status: int, error: ErrorSummary) -> None:
        if not request.endpoint and error.problem != problems.NOT_FOUND.name:
            request.endpoint = self.find_endpoint(request.method, request.uri)
        route = route_of_endpoint(request.endpoint)
        if request.message_id or error.status in _UPSTREAM_STATUSES:
            outcome: Outcome = "accepted" if request.message_id else "proxied"
            self._errors[route, status, outcome, error.problem, False] += 1
            return
        is_noise = self._is_noise(request, route, error)
        key = route, status, "rejected", error.problem, is_noise
        count = self._errors[key] = self._errors[key] + 1  # type: ignore[index]  # a literal
        # The first of a cause is always kept, because the node logs it.
        if count == 1 or (count <= SAMPLES_PER_CAUSE and len(self._samples) < SAMPLES_MAX):
            self._samples.append(self._describe(request, route, status, error, is_noise=is_noise))

    def _describe(
        self, request: Request, route: str, status: int, error: ErrorSummary, *, is_noise: bool
    ) -> RejectedRequest:
        path = without_userinfo(_END_OF_PATH.split(request.uri, 1)[0])
        return RejectedRequest(
            at_us=self._wall_us(),
            route=route,
            client=self._client_address(request).decode("latin-1"),
            method=request.method[:TEXT_LENGTH_MAX].decode("latin-1") if path else "",
            path=self.mask.mask_url(path[:TEXT_LENGTH_MAX].decode("utf-8", "backslashreplace")),
            status=status,
            problem=error.problem,
            title=error.title,
            detail="" if error.status in _STATUSES_QUOTING_BODY else _shorten(error.detail),
            is_noise=is_noise,
            lacks_credential=error.lacks_credential,
        )


def without_userinfo(target: bytes) -> bytes:
    """Remove the user and password that an absolute request target may have."""
    return target if target[:1] == b"/" else target.rpartition(b"@")[2]


def _shorten(text: str) -> str:
    # A lone surrogate could not be encoded for the main process or as JSON.
    return text[:TEXT_LENGTH_MAX].encode("utf-8", "backslashreplace").decode()
