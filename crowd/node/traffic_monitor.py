"""A node's account of its responses to producers: totals, route health and recent rejections.

It runs in the main process, and receives the reports of that process or of its workers. Nothing
here is replicated or stored: each node judges its own traffic, so a wrong secret on one node is
reported even if the others accept.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.task import LoopingCall
from twisted.logger import Logger, LogLevel

from crowd.http.server import problems
from crowd.model.credential_mask import CredentialMask
from crowd.model.log_throttle import KeyedLogThrottle
from crowd.model.traffic import NO_ROUTE, SAMPLES_PER_CAUSE
from crowd.node.known_senders import KnownSenders
from crowd.node.route_alerts import RouteProblem, remedy_for
from crowd.node.route_health import WINDOW_S, RouteHealth

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.configuration import Configuration
    from crowd.model.traffic import BulkSelection, RejectedRequest, ResponseCount, TrafficReport
    from crowd.node.log_writer import LogWriter

LOG_INTERVAL_S: Final = 60.0
"""At most one rejection is logged per route and cause in this time."""

CAUSES_MAX: Final = 50
"""Pairs of route and cause whose recent rejections are kept: 1,000 requests, or about 500 KB."""

_REPORTED_ELSEWHERE: Final = frozenset(
    each.name
    for each in (
        problems.NO_QUORUM, problems.BACKLOG_FULL, problems.DRAINING, problems.NOT_STORED,
        problems.OUTCOME_UNKNOWN,
    )
)  # fmt: skip
"""Problems of the node or the cluster rather than of a route. They have their own alerts."""

_Cause = tuple[str, str, bool]
"""A route, a problem type, and whether the rejections are noise."""


class RouteTraffic(msgspec.Struct, frozen=True):
    """One route's responses on one node, by outcome. Later versions may add fields.

    ``totals`` and ``problems`` (the rejections by type) count from the node's start. ``per_s`` is
    for the last complete window. ``bulk_selector_matches`` maps the route's ``bulk`` selector, once
    it has been applied, to whether it has ever found an array.
    """

    route: str
    totals: dict[str, int]
    per_s: dict[str, float]
    problems: dict[str, int]
    rejecting: RouteProblem | None
    bulk_selector_matches: dict[str, bool] = {}


class _RouteState:
    def __init__(self) -> None:
        self.health = RouteHealth()
        self.totals: Counter[str] = Counter()
        self.problems: Counter[str] = Counter()
        self.window: Counter[str] = Counter()
        self.per_s: dict[str, float] = {}
        self.last_by_problem: dict[str, RejectedRequest] = {}


class TrafficMonitor:
    """The main process's `crowd.producers.traffic.recorder.TrafficSink`. Reactor thread only.

    `accepted_on_route` returns the number of messages that the cluster has ever accepted on a
    route, so a node that restarts with a wrong secret still knows that the route used to work.
    """

    _log = Logger()

    def __init__(
        self, clock: Any, accepted_on_route: Callable[[str], int],
        access_log: LogWriter | None = None,
    ) -> None:  # fmt: skip
        self.mask = CredentialMask()  # for the admin API, which shows stored requests
        self._clock = clock
        self._accepted_on_route = accepted_on_route
        self._access_log = access_log
        self._success_by_route: dict[str, str] = {}
        self._routes: defaultdict[str, _RouteState] = defaultdict(_RouteState)
        self._responses: Counter[tuple[str, int, str, str]] = Counter()
        self._recent: dict[_Cause, deque[RejectedRequest]] = {}  # least recently seen first
        self._log_throttle = KeyedLogThrottle[_Cause](LOG_INTERVAL_S)
        self._unlogged: Counter[_Cause] = Counter()
        self._bulk_selectors: dict[str, bool | str] = {}
        self._bulk_selections: set[BulkSelection] = set()
        self._senders = KnownSenders(self._has_accepted)
        self._timer = LoopingCall(self._end_window)
        self._timer.clock = clock

    def configure(self, configuration: Configuration) -> None:
        """Set the routes, and forget the state of removed ones."""
        # A stored route's proxied reads say nothing about whether its writes are accepted.
        successes = {each.path: "accepted" for each in configuration.routes}
        successes |= {each.path: "proxied" for each in configuration.pass_through}
        for route in self._success_by_route.keys() - successes.keys():
            self._routes.pop(route, None)
        for route in successes:
            self._routes.setdefault(route, _RouteState())
        self._success_by_route = successes
        self._senders.configure(configuration)
        self._bulk_selectors = {each.path: each.many for each in configuration.policies}
        self._bulk_selections = set(filter(self._is_of_current_selector, self._bulk_selections))
        for policy in configuration.policies:
            self.mask.add_key_sources(policy.key_from)

    def start(self) -> None:
        self._timer.start(WINDOW_S, now=False)

    def stop(self) -> None:
        if self._timer.running:
            self._timer.stop()

    # --- Input ---

    def add_access_log_lines(self, lines: bytes) -> None:
        if self._access_log is not None:
            self._access_log.add_lines(lines)

    def add_report(self, report: TrafficReport) -> None:
        by_route: defaultdict[str, list[ResponseCount]] = defaultdict(list)
        for each in report.counts:
            by_route[each.route].append(each)
        for route, outcome, client in report.senders:
            if outcome == self._success_by_route.get(route):
                self._senders.record_success(route, client, self._clock.seconds())
        attributed: defaultdict[str, Counter[str]] = defaultdict(Counter)
        samples = [self._attribute_to_sender(each, attributed) for each in report.rejected]
        for route in [*by_route, *attributed.keys() - by_route.keys()]:
            self._add_counts(route, by_route[route], attributed[route])
        for rejected in samples:
            self._add_rejected_request(rejected)
        for selection in filter(self._is_of_current_selector, report.bulk_selections):
            self._add_bulk_selection(selection)

    def _is_of_current_selector(self, selection: BulkSelection) -> bool:
        return self._bulk_selectors.get(selection.route) == (selection.selector or True)

    def _add_bulk_selection(self, selection: BulkSelection) -> None:
        if not selection.is_found and selection not in self._bulk_selections:
            self._log.warn(
                "`bulk` ({selector}) did not split a request to route {route}; unless it was a single "
                'event, set `bulk` to the selector of its array, or to "ndjson" (logged once)',
                selector=selection.selector or "true", route=selection.route,
            )  # fmt: skip
        self._bulk_selections.add(selection)

    def _attribute_to_sender(
        self, rejected: RejectedRequest, attributed: defaultdict[str, Counter[str]]
    ) -> RejectedRequest:
        """If apparent noise came from a route's sender, count and return it as that route's."""
        if not rejected.is_noise:
            return rejected
        route = self._senders.attribute(rejected, self._clock.seconds())
        if route is None:
            return rejected
        attributed[route][rejected.problem] += 1
        self._unlogged[rejected.route, rejected.problem, True] -= 1
        self._unlogged[route, rejected.problem, False] += 1
        return msgspec.structs.replace(rejected, route=route, is_noise=False)

    def _add_counts(self, route: str, counts: list[ResponseCount], relevant: Counter[str]) -> None:
        state, success = self._routes[route], self._success_by_route.get(route)
        successes = 0
        for each in counts:
            self._responses[route, each.status, each.outcome, each.problem] += each.count
            state.totals[each.outcome] += each.count
            state.window[each.outcome] += each.count
            if each.outcome == success:
                successes += each.count
            elif each.outcome == "rejected":
                state.problems[each.problem] += each.count
                self._unlogged[route, each.problem, each.is_noise] += each.count
                if not each.is_noise and each.problem not in _REPORTED_ELSEWHERE:
                    relevant[each.problem] += each.count
        if success is not None:
            state.health.record(self._clock.seconds(), successes, relevant)

    def _add_rejected_request(self, rejected: RejectedRequest) -> None:
        cause = rejected.route, rejected.problem, rejected.is_noise
        recent = self._recent.pop(cause, None) or deque(maxlen=SAMPLES_PER_CAUSE)
        recent.append(rejected)
        self._recent[cause] = recent
        if len(self._recent) > CAUSES_MAX:
            # Noise goes first, so that a scan of many routes does not hide a real sender.
            noise = (each for each in self._recent if each[2])
            del self._recent[next(noise, next(iter(self._recent)))]
        if not rejected.is_noise:
            self._routes[rejected.route].last_by_problem[rejected.problem] = rejected
        if self._log_throttle.allow(cause, self._clock.seconds()):
            self._log_rejection(rejected, self._unlogged.pop(cause, 1))

    def _log_rejection(self, rejected: RejectedRequest, count: int) -> None:
        self._log.emit(
            LogLevel.info if rejected.is_noise else LogLevel.warn,
            "rejected a request from {client} {where} with {status} {problem}: {title}{others}. "
            "{remedy}",
            client=rejected.client or "a UNIX socket",
            where="that matches no route" if rejected.route == NO_ROUTE else f"to route {rejected.route}",
            route=rejected.route, status=rejected.status, problem=rejected.problem,
            title=rejected.title,
            remedy=remedy_for(rejected.problem, lacks_credential=rejected.lacks_credential),
            others=f" (and {count - 1:,} more like it)" if count > 1 else "",
        )  # fmt: skip

    def _end_window(self) -> None:
        now_s = self._clock.seconds()
        for state in self._routes.values():
            state.health.check_streak(now_s)
            state.health.end_window(now_s)
            state.per_s = {outcome: count / WINDOW_S for outcome, count in state.window.items()}
            state.window.clear()

    # --- Output ---

    def route_traffic(self) -> tuple[RouteTraffic, ...]:
        """Return the traffic of each configured route, and of requests that matched none."""
        matches: defaultdict[str, dict[str, bool]] = defaultdict(dict)
        for each in self._bulk_selections:
            if each.is_found or not matches[each.route]:
                matches[each.route][each.selector] = each.is_found
        return tuple(
            RouteTraffic(
                route, dict(state.totals), state.per_s, dict(state.problems),
                self._problem_of(route, state), matches[route],
            )
            for route, state in self._routes.items()
        )  # fmt: skip

    def recent_rejections(self) -> list[RejectedRequest]:
        return [each for recent in self._recent.values() for each in recent]

    def metric_samples(self) -> dict[str, float]:
        samples: dict[str, float] = {}
        for (route, status, outcome, problem), count in self._responses.items():
            labels = f'{route_label(route)},status="{status}",outcome="{outcome}"'
            samples[f'crowd_http_responses_total{{{labels},problem="{problem}"}}'] = count
        for route, state in self._routes.items():
            if (found := self._problem_of(route, state)) is not None:
                kind = "regression" if found.has_accepted else "new"
                labels = f'{route_label(route)},problem="{found.problem}",kind="{kind}"'
                samples[f"crowd_route_rejecting{{{labels}}}"] = 1
        if self._access_log is not None:
            samples["crowd_access_log_dropped_total"] = self._access_log.dropped_lines
        return samples

    def _problem_of(self, route: str, state: _RouteState) -> RouteProblem | None:
        health, now_s = state.health, self._clock.seconds()
        health.check_streak(now_s)
        if not health.cause:
            return None
        last = state.last_by_problem[health.cause]
        return RouteProblem(
            health.cause, last.title, last.status, health.rejections, now_s - health.since_s,
            has_accepted=self._has_accepted(route), lacks_credential=last.lacks_credential,
        )  # fmt: skip

    def _has_accepted(self, route: str) -> bool:
        successes = self._routes[route].totals[self._success_by_route[route]]
        return bool(successes or self._accepted_on_route(route))


def route_label(route: str) -> str:
    # A sample's key cannot hold a quote. In a route's pattern, %22 means the same.
    escaped = route.replace('"', "%22")
    return f'route="{escaped}"'
