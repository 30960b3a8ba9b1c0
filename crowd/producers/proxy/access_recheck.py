"""Ends the proxied requests in flight whose clients have lost their access since they began.

A request's duration has no limit, so a revoked client could otherwise read a feed, or add to an
upload, indefinitely. A response with a declared length finishes, as does any admitted client's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec
from twisted.logger import Logger

from crowd.config.codec import decode_upstream
from crowd.http.server.problems import ACCESS_CHANGED, problem_reply

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from crowd.config.configuration import Configuration
    from crowd.http.server.response import Reply
    from crowd.http.server.stream import ResponseStream
    from crowd.model.clock import Clock, Timer
    from crowd.model.definition import RouteDefinition
    from crowd.producers.route_matcher import RouteMatcher
    from crowd.producers.router import KleinRouter

RECHECK_DELAY_S: Final = 10.0
"""Lets short requests finish, streams close gracefully, and new signing keys load."""

_ACCESS_CHANGED: Final = problem_reply(
    ACCESS_CHANGED, "Send the request again, with a current credential", retry_after_s=1
)


class Transfer(Protocol):
    @property
    def is_unbounded(self) -> bool:
        """Whether the client is still sending, or is receiving a live body or one of unknown length."""

    def send_error_or_abort(self, stream: ResponseStream, reply: Reply) -> None: ...


class Admission(msgspec.Struct, frozen=True):
    """The route, configuration and time of a request's admission."""

    stream: ResponseStream
    route: RouteDefinition
    matcher: RouteMatcher
    wall_us: int


class AccessRecheck:
    _log = Logger()

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._router: KleinRouter | None = None
        self._closed_paths: Callable[[], Container[str]] = tuple
        self._admissions: dict[Transfer, Admission] = {}
        self._upstreams: dict[str, object] = {}
        """Whole settings by path, because a credential or header may give one URL more privileges."""
        self._timers: dict[Transfer, Timer] = {}
        self._logged_routes: set[str] = set()

    def track(self, transfer: Transfer, admission: Admission) -> None:
        self._admissions[transfer] = admission

    def reject_if_revoked(self, transfer: Transfer) -> bool:
        """Respond 503 and return True if access ended while the request waited to be forwarded."""
        admission = self._admissions[transfer]
        if is_revoked := self._is_revoked(admission):
            self._end(transfer, admission)
        return is_revoked

    def release(self, transfer: Transfer) -> None:
        self._admissions.pop(transfer, None)
        if timer := self._timers.pop(transfer, None):
            timer.cancel()

    def on_access_changed(
        self, router: KleinRouter, config: Configuration, closed_paths: Callable[[], Container[str]]
    ) -> None:
        self._router, self._closed_paths, self._logged_routes = router, closed_paths, set()
        self._upstreams = {
            x.path: decode_upstream(x) for x in (*config.routes, *config.pass_through)
        }
        for each in self._admissions:
            if each not in self._timers:  # frequent reloads must not postpone a check
                self._schedule(each)

    def _schedule(self, transfer: Transfer) -> None:
        self._timers[transfer] = self._clock.callLater(RECHECK_DELAY_S, self._recheck, transfer)

    def _recheck(self, transfer: Transfer) -> None:
        del self._timers[transfer]
        admission = self._admissions[transfer]
        if not self._is_revoked(admission):
            return
        if transfer.is_unbounded:
            self._end(transfer, admission)
        elif admission.stream.is_awaiting_head:
            self._schedule(transfer)

    def _is_revoked(self, admission: Admission) -> bool:
        if admission.route.path in self._closed_paths():
            return True
        if self._router is None or self._router.matcher is admission.matcher:
            return False
        request, upstream = admission.stream.request, decode_upstream(admission.route)
        route = self._router.route_of(request.method, request.uri)
        return not self._router.still_admits(
            request,
            admission.matcher,
            admission.wall_us,
            has_other_upstream=self._upstreams.get(route) != upstream,
        )

    def _end(self, transfer: Transfer, admission: Admission) -> None:
        if (path := admission.route.path) not in self._logged_routes:
            self._logged_routes.add(path)
            self._log.warn(
                "route {route}: ending the proxied requests of clients that it no longer admits",
                route=path,
            )
        transfer.send_error_or_abort(admission.stream, _ACCESS_CHANGED)
