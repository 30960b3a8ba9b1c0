"""A ``bulk`` selector that finds no array is reported, and the request is still stored."""

from __future__ import annotations

from twisted.logger import LogLevel, capturedLogs

from crowd.admin.traffic import alerts_for_routes
from crowd.config.loader import from_text
from tests.unit.producers.traffic.rig import CONFIGURATION, Node

MISSPELLED, BATCH = b'{"Batch": [1, 2]}', b'{"batch": [1, 2]}'


def node_after(*bodies, headers=()):
    node = Node()
    for body in bodies:
        node.post(b"/batch", *headers, body=body)
        node.wait(1)
    return node


def routes_with_alerts(*nodes):
    traffic = {str(index): node.monitor.route_traffic() for index, node in enumerate(nodes)}
    return [alert.who for alert in alerts_for_routes(traffic)]


def test_unsplit_request_is_accepted_logged_once_and_shown():
    with capturedLogs() as events:
        node = node_after(MISSPELLED, MISSPELLED)
    warnings = [each for each in events if each["log_level"] is LogLevel.warn]
    assert [(each["route"], each["selector"]) for each in warnings] == [("/batch", "json:/batch")]
    assert node.counts() == {("/batch", "200", "accepted", ""): 2}
    assert routes_with_alerts(node, node_after()) == ["/batch"]


def test_single_events_raise_no_alert_once_any_node_has_split_a_request():
    assert routes_with_alerts(node_after(b"{}", BATCH, b"{}")) == []
    assert routes_with_alerts(node_after(b"{}"), node_after(BATCH)) == []


def test_cloudevent_or_empty_body_is_not_expected_to_have_the_array():
    event = node_after(b"{}", headers=[b"Content-Type: application/cloudevents+json"])
    assert routes_with_alerts(event, node_after(b"")) == []


def test_alert_survives_a_reload_until_the_selector_changes():
    node, text = node_after(MISSPELLED), CONFIGURATION.format(node="")
    node.monitor.configure(from_text(text, "test"))
    assert routes_with_alerts(node) == ["/batch"]
    node.monitor.configure(from_text(text.replace("json:/batch", "json:/Batch"), "test"))
    assert routes_with_alerts(node) == []


def test_route_without_a_selector_reports_only_what_looks_like_a_batch():
    for body, routes in [
        (b'{"level": 30}', []),
        (b'[{"level": 30}]', []),
        (b'{"logs": [{"level": 30}]}', ["/plain"]),
        (b'{"level": 30}\n{"level": 30}', ["/plain"]),
    ]:
        node = Node()
        node.post(b"/plain", b"Content-Type: application/json", body=body)
        node.wait(1)
        assert routes_with_alerts(node) == routes, body
