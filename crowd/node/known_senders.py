"""Tells a route's senders from scanners, by what their addresses did before. Pure.

A request without a credential, or with the wrong path or body type, looks the same from a scanner
and from a sender that was misconfigured. It is noise unless one of these rules holds:

- The route has recently accepted a request from its address. An address that has read an unknown
  path does not qualify: it is a browser, a scanner, or a NAT gateway that scanners come through.
- The address keeps coming back with an expired token, or to a route whose ``allow_from`` excludes
  it. A sender that has moved retries for many minutes; a scanner or a token refresh takes seconds.
- The route has never accepted a request, so it has no senders to compare with. That pages nobody.

Times are monotonic seconds.
"""

from __future__ import annotations

from difflib import get_close_matches
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final

from crowd.http.server import problems
from crowd.model.traffic import NO_ROUTE
from crowd.node.route_health import EXPIRY_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.configuration import Configuration
    from crowd.model.traffic import RejectedRequest

MEMORY_S: Final = 7 * 86_400.0
"""How long an address is remembered. Some senders are quiet over a weekend."""

ADDRESSES_MAX: Final = 4_096
"""Size of each table, about 1 MB. The least recently seen entry is evicted."""

VISIT_S: Final = 60.0
"""One address's rejections within this time are one visit."""

VISITS_MIN: Final = 3
"""From this visit on, an excluded address is a sender. Visits are at most `EXPIRY_S` apart."""

_COMPARED_MAX: Final = 32
"""Routes that an unknown path is compared with, in the reactor thread."""

_READ_METHODS: Final = frozenset({"", "GET", "HEAD", "OPTIONS"})
_WRONG_TARGET: Final = frozenset({problems.NOT_FOUND.name, problems.NOT_ALLOWED.name})
_WRONG_BODY: Final = frozenset({"unsupported-type", "unsupported-coding", "malformed-body"})
_EXCLUDED, _EXPIRED = "address-not-allowed", "expired-token"


class KnownSenders:
    """One node's memory of client addresses. `has_accepted` returns whether a route ever worked."""

    def __init__(self, has_accepted: Callable[[str], bool]) -> None:
        self._has_accepted = has_accepted
        self._routes: set[str] = set()
        self._restricted: set[str] = set()
        self._accepted_s: dict[tuple[str, str], float] = {}  # by route and address
        self._probed_s: dict[str, float] = {}  # by address
        self._visits: dict[tuple[str, str], tuple[int, float]] = {}  # count, start of the last

    def configure(self, configuration: Configuration) -> None:
        policies = configuration.policies
        self._restricted = {each.path for each in policies if each.requires_auth or each.allow_from}
        # An open catch-all route accepts scanners too.
        paths = (each.path for each in (*configuration.routes, *configuration.pass_through))
        self._routes = self._restricted | {path for path in paths if not path.startswith("/<")}

    def record_success(self, route: str, client: str, now_s: float) -> None:
        _remember(self._accepted_s, (route, client), now_s)

    def attribute(self, noise: RejectedRequest, now_s: float) -> str | None:
        """Record a rejection that looks like noise; return the route whose sender it hit, if any."""
        route, client, problem = noise.route, noise.client, noise.problem
        if problem == _EXPIRED and route in self._routes:
            return route if self._record_visit(route, client, now_s)[0] else None
        if noise.method in _READ_METHODS:
            if problem == problems.NOT_FOUND.name:
                _remember(self._probed_s, client, now_s)
            return None
        if route == NO_ROUTE and problem in _WRONG_TARGET:
            route = self._intended_route(noise)
        return route if route in self._routes and self._is_sender(route, noise, now_s) else None

    def _intended_route(self, noise: RejectedRequest) -> str:
        """Return the client's route that resembles the unknown path, or `NO_ROUTE` if none does.

        Open routes do not count, because spam that they accept comes from scanners too.
        """
        used = (each for each in self._restricted if (each, noise.client) in self._accepted_s)
        closest = get_close_matches(noise.path, list(islice(used, _COMPARED_MAX)), 1)
        return closest[0] if closest else NO_ROUTE

    def _is_sender(self, route: str, noise: RejectedRequest, now_s: float) -> bool:
        client, problem = noise.client, noise.problem
        is_excluded = problem == _EXCLUDED and not route.startswith("/<")
        if (is_excluded or problem in _WRONG_BODY) and not self._has_accepted(route):
            return True
        if now_s - self._probed_s.get(client, -inf) < MEMORY_S:
            return False
        if is_excluded and self._record_visit(route, client, now_s)[1] >= VISITS_MIN:
            return True
        is_mistake = noise.lacks_credential or problem in {_EXCLUDED, *_WRONG_TARGET, *_WRONG_BODY}
        is_known = now_s - self._accepted_s.get((route, client), -inf) < MEMORY_S
        return is_mistake and is_known

    def _record_visit(self, route: str, client: str, now_s: float) -> tuple[bool, int]:
        """Return whether a visit starts now, and the number of the address's recent visits."""
        count, started_s = self._visits.get((route, client), (0, -inf))
        if now_s - started_s < VISIT_S:
            return False, count
        count = count + 1 if now_s - started_s < EXPIRY_S else 1
        _remember(self._visits, (route, client), (count, now_s))
        return True, count


def _remember[Key, Value](table: dict[Key, Value], key: Key, value: Value) -> None:
    table.pop(key, None)
    table[key] = value
    if len(table) > ADDRESSES_MAX:
        del table[next(iter(table))]
