"""A rejection that a scanner could cause raises an alert only if it hits a route's sender."""

from __future__ import annotations

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.model.traffic import RejectedRequest, ResponseCount, TrafficReport
from crowd.node.known_senders import VISIT_S, VISITS_MIN
from crowd.node.route_alerts import route_alerts
from crowd.node.route_health import REJECTIONS_MIN, WINDOW_S
from tests.unit.producers.traffic.rig import AUTHORIZED, Node

SENDER, STRANGER = b"X-Forwarded-For: 203.0.113.1", b"X-Forwarded-For: 198.51.100.2"
JSON, FORM = b"Content-Type: application/json", b"Content-Type: text/plain"


def working_node():
    node = Node()
    for target in (b"/office", b"/contact", b"/leads"):
        assert node.post(target, SENDER, AUTHORIZED, JSON).statuses == [200]
    node.wait(2 * WINDOW_S)
    return node


def problems_after(node, target, *headers, **options):
    node.post(target, *headers, times=7, **options)
    node.wait(WINDOW_S)
    return {route: found.problem for route, found in node.rejecting().items()}


@pytest.mark.parametrize(
    ("target", "method", "expected"),
    [
        (b"/leads", b"POST", {"/leads": "no-credential"}),
        (b"/laeds", b"POST", {"/leads": "unknown-route"}),
        (b"/v2/office", b"POST", {"/office": "unknown-route"}),
        (b"/wp-login.php", b"POST", {}),
        (b"/leads", b"PROPFIND", {"/leads": "method-not-allowed"}),
        (b"/contact", b"POST", {"/contact": "unsupported-type"}),
    ],
)
def test_mistake_is_reported_only_from_a_sender(target, method, expected):
    node = working_node()
    assert problems_after(node, target, STRANGER, FORM, method=method) == {}
    assert problems_after(node, target, SENDER, FORM, method=method) == expected


def test_address_that_scanners_share_is_not_a_sender():
    node = working_node()
    node.post(b"/.env", SENDER, method=b"GET")
    assert problems_after(node, b"/leads", SENDER) == {}


def test_excluded_address_is_reported_only_if_it_keeps_coming_back():
    node = working_node()
    for _ in range(VISITS_MIN - 1):
        assert problems_after(node, b"/office", STRANGER) == {}
        node.wait(VISIT_S)
    assert problems_after(node, b"/office", STRANGER) == {"/office": "address-not-allowed"}


def test_excluded_address_with_a_credential_is_reported_at_once():
    assert problems_after(working_node(), b"/office", STRANGER, b"Stripe-Signature: 1")


def test_route_that_never_worked_is_reported_without_paging():
    node = Node()
    assert problems_after(node, b"/office", STRANGER)
    assert not node.rejecting()["/office"].has_accepted


def report(node, route, client, problem, *, lacks_credential=False):
    rejected = RejectedRequest(
        0, route, client, "POST", "/", 401, problem, "Title", "", True, lacks_credential
    )
    count = ResponseCount(route, 401, "rejected", problem, True, 1)
    node.monitor.add_report(TrafficReport((count,), (rejected,)))


@pytest.mark.parametrize(
    ("clients", "interval_s", "is_reported"),
    [(1, 1, False), (1, VISIT_S, True), (REJECTIONS_MIN, 1, True)],
)
def test_expired_token_counts_once_per_client_and_minute(clients, interval_s, is_reported):
    node = working_node()
    for number in range(REJECTIONS_MIN):
        report(node, "/leads", f"203.0.113.{1 + number % clients}", "expired-token")
        node.wait(interval_s)
    node.wait(WINDOW_S)
    assert bool(node.rejecting()) == is_reported


def test_missing_signature_has_its_own_advice():
    node, route = Node(), "/hooks/<name>"
    node.monitor.add_report(TrafficReport((), (), ((route, "accepted", "203.0.113.1"),)))
    with capturedLogs() as events:
        assert problems_after(node, b"/hooks/a", SENDER) == {route: "wrong-signature"}
    (alert,) = route_alerts([("a", route, node.rejecting()[route])])
    for text in (repr(alert), *map(formatEvent, events)):
        assert "configure it to sign" in text
