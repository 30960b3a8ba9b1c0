"""Every response is counted once, and a route that rejects its senders is reported."""

from __future__ import annotations

import re

import pytest
from twisted.logger import capturedLogs, formatEvent

from crowd.admin.prometheus import render_metrics
from crowd.admin.traffic import PROBLEM_NAMES
from crowd.model.traffic import SAMPLES_PER_CAUSE
from crowd.node.restart_settings import RESTART_ONLY_SECTIONS
from crowd.node.route_alerts import remedy_for
from crowd.node.route_health import EXPIRY_S, STREAK_MIN_S, WINDOW_S
from tests.unit.producers.test_pass_through import OK, head
from tests.unit.producers.traffic.rig import AUTHORIZED, KEY, WRONG_KEY, Node

SIGNED = b"X-Hub-Signature-256: sha256=" + b"0" * 64


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (head(b"POST", b"/leads", AUTHORIZED), ("/leads", "200", "accepted", "")),
        (head(b"POST", b"/hooks/a", SIGNED), ("/hooks/<name>", "403", "rejected", "wrong-signature")),
        (head(b"POST", b"/hooks/b", length=1001), ("/hooks/<name>", "413", "rejected", "body-too-large")),
        (head(b"POST", b"/leads", WRONG_KEY, b"Expect: 100-continue", length=9), ("/leads", "401", "rejected", "unknown-credential")),
        (head(b"POST", b"/leads", WRONG_KEY, b"Sec-Fetch-Mode: navigate"), ("/leads", "303", "rejected", "unknown-credential")),
        (head(b"TRACE", b"/leads"), ("/leads", "405", "rejected", "method-not-allowed")),
        (head(b"POST", b"/wp-login.php"), ("", "404", "rejected", "unknown-route")),
        (head(b"GET", b"/.crowd/x"), ("/.crowd", "404", "rejected", "unknown-route")),
        (b"\x16\x03\x01\r\n\r\n", ("", "400", "rejected", "bad-request")),
    ],
)  # fmt: skip
def test_response_is_counted_once_under_its_route_pattern(data, expected):
    node = Node()
    node.send(data)
    node.log.accept_all()
    assert node.counts() == {expected: 1}
    assert f'route="{expected[0]}"'.encode() in render_metrics(node.monitor.metric_samples())


def test_proxied_responses_failures_and_lost_clients_are_not_rejections():
    node, request = Node(), head(b"GET", b"/app/x")
    node.open(request)[1].protocol.dataReceived(
        OK.replace(b"200 OK", b"403 No\r\nConnection: close")
    )
    node.open(request)[1].protocol.dataReceived(b"nonsense\r\n\r\n")
    node.open(request)[0].channel.connectionLost()
    assert node.counts() == {
        ("/app/<path:rest>", "403", "proxied", ""): 1,
        ("/app/<path:rest>", "502", "proxied", "upstream-malformed"): 1,
        ("/app/<path:rest>", "499", "proxied", ""): 1,
    }


def test_first_rejection_per_route_and_cause_is_logged_each_minute():
    node = Node()
    with capturedLogs() as events:
        for _ in range(90):
            node.post(b"/hooks/private?token=t", SIGNED)
            node.wait(1)
    first, second = map(formatEvent, events)
    assert "to route /hooks/<name> with 403 wrong-signature" in first
    assert "signature.secrets" in first
    assert "and 59 more" in second
    assert "private" not in first + second


def test_flood_does_not_evict_other_causes_and_no_credential_is_kept():
    node = Node()
    node.post(b"/leads?k=" + KEY[:-1], b"X-Forwarded-For: 203.0.113.9")
    for _ in range(3):
        node.post(b"/scan", times=50)
        node.wait(1)
    real, *scans = node.monitor.recent_rejections()
    assert (real.client, real.path, real.status) == ("203.0.113.9", "/leads", 401)
    assert "kkkk" not in repr(real)
    assert len(scans) == SAMPLES_PER_CAUSE


def test_route_is_reported_from_when_it_rejects_until_it_accepts_again():
    node = Node()
    node.post(b"/leads", AUTHORIZED, times=100)
    node.wait(1)
    node.post(b"/leads", WRONG_KEY, times=5)
    node.wait(STREAK_MIN_S + 1)
    found = node.rejecting()["/leads"]
    assert (found.problem, found.count, found.has_accepted) == ("unknown-credential", 5, True)
    node.wait(4 * WINDOW_S)
    assert node.rejecting(), "silence is not recovery"
    node.post(b"/leads", AUTHORIZED)
    node.wait(2 * WINDOW_S)
    assert not node.rejecting()


@pytest.mark.parametrize("accepted_before", [0, 7])
def test_quiet_route_is_reported_and_the_cluster_knows_whether_it_ever_worked(accepted_before):
    node = Node(accepted_before=accepted_before)
    for _ in range(5):
        assert not node.rejecting()
        node.post(b"/hooks/a", SIGNED)
        node.wait(120)
    assert node.rejecting()["/hooks/<name>"].has_accepted == bool(accepted_before)
    node.wait(EXPIRY_S)
    assert not node.rejecting()


@pytest.mark.parametrize(("good", "bad", "is_reported"), [(1, 2, True), (2, 1, False)])
def test_busy_route_is_reported_only_if_most_requests_are_rejected(good, bad, is_reported):
    node = Node()
    for _ in range(int(2 * WINDOW_S)):
        node.post(b"/leads", AUTHORIZED, times=good)
        node.post(b"/leads", WRONG_KEY, times=bad)
        node.wait(1)
    assert bool(node.rejecting()) == is_reported


def test_scanner_raises_no_alert():
    node = Node(accepted_before=7)
    for _ in range(int(2 * WINDOW_S)):
        for target in (b"/leads", b"/hooks/a", b"/.env"):
            node.post(target)
            node.post(target, method=b"PROPFIND")
        node.send(b"POST /leads HTTP/9.9\r\n\r\n")
        node.wait(1)
    assert sum(node.counts().values()) == 7 * 2 * WINDOW_S
    assert not node.rejecting()


def test_remedy_mentions_the_restart_that_its_option_needs():
    restart_only = re.compile(rf"`({'|'.join(RESTART_ONLY_SECTIONS)})\.")
    remedies = [remedy_for(name) for name in PROBLEM_NAMES]
    needing_restart = [each for each in remedies if restart_only.search(each)]
    assert needing_restart
    assert [each for each in needing_restart if "restart" not in each] == []
