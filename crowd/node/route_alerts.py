"""Alerts for routes that reject requests or do not split them, and the remedies."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.units import format_count, format_duration
from crowd.node.alerts import ROUTE_NEVER_ACCEPTED, ROUTE_REJECTING, UNCLAIMED, Alert

if TYPE_CHECKING:
    from collections.abc import Iterable

_REMEDIES: Final = {
    "wrong-signature": "If the sender's secret has changed, add the new one to the route's `signature.secrets` and send the nodes SIGHUP",
    "unknown-credential": "Give the sender a valid credential, or add its API key to the route's `[[route.key]]` tables and send the nodes SIGHUP",
    "no-credential": "If this is one of your senders, configure it to send its credential",
    "invalid-token": "Compare the tokens with the route's `jwt.issuer`, `jwt.audience` and `jwt.allowed_clients`; `crowd rejected` names the failed check",
    "insufficient-scope": "If these are your senders, have them request the route's `jwt.scopes`, or correct its `jwt.claims`; `crowd rejected` names the failed check",
    "expired-token": "Have clients refresh their tokens sooner, and check the nodes' clocks",
    "signing-keys-unavailable": "Make the issuer reachable from the nodes, or correct the route's `jwt.issuer` or `jwt.jwks_url`; the node's log has the error",
    "address-not-allowed": "If `crowd rejected` shows one of your senders, add its address to the route's `allow_from`; if it shows your proxy, add that to `node.trusted_proxies` and restart the nodes",
    "wrong-certificate": "Renew the sender's client certificate, or add its name to the route's `certificate.names`",
    "foreign-page": "If the page is yours, add its origin to the route's `cors.origins`",
    "body-too-large": "Raise `limits.max_body_size` and restart the nodes, raise the route's `content.max_body_size`, or have the sender split its requests. If a bulk request has too many messages, a higher size limit does not help",
    "head-too-large": "Have the sender send fewer or shorter headers; cookies are the usual cause",
    "unsupported-type": "Fix the sender's Content-Type, or add it to the route's `content.types`",
    "unsupported-coding": "Have the sender use gzip, deflate or no compression",
    "malformed-body": "Fix the sender's request body; the response that it received names the error",
    "schema-mismatch": "Fix the sender's request body or the route's `content.schema`; the response that the sender received names the field",
    "idempotency-key-reused": "Have the sender use a new Idempotency-Key for each different request",
    "too-many-requests": "If this is one of your senders, raise the route's `rate`",
    "unchecked": "The node cannot load what it needs to verify the sender; its log has the error",
    "unknown-route": "If this is one of your senders, correct its URL or add a route; `crowd rejected` shows the path",
    "method-not-allowed": "If this is one of your senders, add its method to the route's `methods`",
    "too-many-reads": "Speed up the upstream, or raise `limits.max_reads` and restart the nodes",
    "pass-through-full": "If a request body could not be kept, free disk space on the node. Otherwise speed up the upstream, or raise `limits.max_proxy_requests` or `limits.max_streams` and restart the nodes",
    "internal-error": "This is a bug in crowd; report it with the traceback in the node's log",
}  # fmt: skip

_REMEDIES_WITHOUT_CREDENTIAL: Final = {
    "wrong-signature": "The request has no signature. If this is one of your senders, configure it to sign with the route's secret",
    "wrong-certificate": "The request has no client certificate. If this is one of your senders, configure it to present one",
}  # fmt: skip

_GENERAL_REMEDY: Final = (
    "Run `crowd rejected` for the details, and `crowd status` for other problems"
)


class RouteProblem(msgspec.Struct, frozen=True):
    """Why a route mostly rejects on one node: ``count`` requests in the last ``for_s`` seconds.

    ``has_accepted`` is whether the route is known to have worked before.
    """

    problem: str
    title: str
    status: int
    count: int
    for_s: float
    has_accepted: bool
    lacks_credential: bool = False


def remedy_for(problem: str, *, lacks_credential: bool = False) -> str:
    if lacks_credential and problem in _REMEDIES_WITHOUT_CREDENTIAL:
        return _REMEDIES_WITHOUT_CREDENTIAL[problem]
    return _REMEDIES.get(problem, _GENERAL_REMEDY)


def route_alerts(problems: Iterable[tuple[str, str, RouteProblem]]) -> list[Alert]:
    """Return one alert per route, given the (node, route, problem) of all nodes."""
    by_route: dict[str, dict[str, RouteProblem]] = {}
    for node, route, problem in problems:
        by_route.setdefault(route, {})[node] = problem
    return [_route_alert(route, by_node) for route, by_node in sorted(by_route.items())]


def bulk_selector_alerts(matches: Iterable[tuple[str, str, bool]]) -> list[Alert]:
    """Return an alert per ``bulk`` selector that has found an array on no node that applied it.

    `matches` has the (route, selector, whether it found one) of all nodes. One match ends the alert,
    because senders also post single events to such routes.
    """
    seen = set(matches)
    return [
        Alert(
            UNCLAIMED, route, f"Route {route} has not split a request yet",
            f"`bulk` ({selector or 'true'}) found no batch, so each request was stored as one message, "
            "which a filter for single events cannot evaluate",
            "Unless these were single events, set `bulk` to the selector of their array or to "
            '"ndjson", send the nodes SIGHUP, and post the stored batches again',
        )
        for route, selector, _ in sorted(seen)
        if (route, selector, True) not in seen
    ]  # fmt: skip


def _route_alert(route: str, by_node: dict[str, RouteProblem]) -> Alert:
    problems = by_node.values()
    worst = max(problems, key=lambda each: each.count)
    count = format_count(sum(each.count for each in problems), "request")
    duration = format_duration(max(each.for_s for each in problems), coarse=True)
    nodes = f"node{'s' if len(by_node) > 1 else ''} {', '.join(sorted(by_node))}"
    why = (
        f"Rejected {count} on {nodes} in the last {duration}, mostly with {worst.status} "
        f"({worst.problem}). They were not stored or proxied, so the sender must send them again"
    )
    cause = worst.title[:1].lower() + worst.title[1:]
    name, title = ROUTE_REJECTING, f"Route {route} is rejecting most requests: {cause}"
    if not any(each.has_accepted for each in problems):
        name, title = ROUTE_NEVER_ACCEPTED, f"Route {route} has not accepted a request yet: {cause}"
    command = f"crowd rejected --route {shlex.quote(route)}"
    remedy = remedy_for(worst.problem, lacks_credential=worst.lacks_credential)
    return Alert(name, route, title, why, remedy, command)
