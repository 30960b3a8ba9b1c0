"""Ends the proxied requests in flight whose clients have lost their access since they began.

A request's duration has no limit, so a revoked client could otherwise read a feed, or add to an
upload, indefinitely. A response with a declared length finishes, as does any admitted client's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from twisted.logger import Logger

from crowd.http.server.problems import NOT_PROXIED, problem_reply

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from crowd.http.server.response import Reply
    from crowd.http.server.stream import ResponseStream
    from crowd.model.clock import Clock, Timer
    from crowd.producers.route_matcher import RouteMatcher
    from crowd.producers.router import KleinRouter

RECHECK_DELAY_S: Final = 10.0
"""Lets short requests finish, streams close gracefully, and new signing keys load."""

_ACCESS_CHANGED: Final = problem_reply(
    NOT_PROXIED, "Access to the route changed during the request; send it again", retry_after_s=1
)


class Transfer(Protocol):
    @property
    def is_unbounded(self) -> bool:
        """Whether the client is still sending, or is receiving a body of unknown length."""

    def send_error_or_abort(self, stream: ResponseStream, reply: Reply) -> None: ...


class Admission(NamedTuple):
    """The route, configuration and time of a request's admission."""

    stream: ResponseStream
    route: str
    matcher: RouteMatcher
    wall_us: int


class AccessRecheck:
    _log = Logger()

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._router: KleinRouter | None = None
        self._closed_paths: Callable[[], Container[str]] = tuple
        self._admissions: dict[Transfer, Admission] = {}
        self._timers: dict[Transfer, Timer] = {}
        self._logged_routes: set[str] = set()

    def track_or_reject(self, transfer: Transfer, admission: Admission) -> bool:
        """Respond 503 and return False if access ended while the request waited to be forwarded."""
        if self._is_revoked(admission):
            self._end(transfer, admission)
            return False
        self._admissions[transfer] = admission
        return True

    def release(self, transfer: Transfer) -> None:
        self._admissions.pop(transfer, None)
        if timer := self._timers.pop(transfer, None):
            timer.cancel()

    def on_access_changed(
        self, router: KleinRouter, closed_paths: Callable[[], Container[str]]
    ) -> None:
        self._router, self._closed_paths, self._logged_routes = router, closed_paths, set()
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
        router, (stream, route, matcher, wall_us) = self._router, admission
        if route in self._closed_paths():
            return True
        if router is None or router.matcher is matcher:
            return False
        return not router.still_admits(stream.request, matcher, wall_us)

    def _end(self, transfer: Transfer, admission: Admission) -> None:
        if admission.route not in self._logged_routes:
            self._logged_routes.add(admission.route)
            self._log.warn(
                "route {route}: ending the proxied requests of clients that it no longer admits",
                route=admission.route,
            )
        transfer.send_error_or_abort(admission.stream, _ACCESS_CHANGED)
