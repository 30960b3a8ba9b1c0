"""A webhook sender changes its secret, and the operator of a real cluster with workers finds out.

Screenshots go to build/dashboard.
"""

from __future__ import annotations

import hmac
import json
import os
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import requests

from tests.integration.applications import serving
from tests.integration.browser import ENTER, ESCAPE, LACK, Browser
from tests.integration.cluster import Nodes, eventually
from tests.integration.test_workers import all_ready

SHOTS = Path(__file__).parents[2] / "build" / "dashboard"
ROUTE = "/hooks/billing"


class Receiver:
    """The consumer, which responds with `status`, and the receiver of notifications."""

    def __init__(self):
        self.status, self.notifications = "500 Broken", []

    def __call__(self, environ, start_response):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        is_notification = environ["PATH_INFO"] == "/notify"
        if is_notification:
            self.notifications.append(json.loads(body))
        start_response("200 OK" if is_notification else self.status, [("Content-Length", "0")])
        return []


def send(nodes, name, secret):
    signature = "sha256=" + hmac.new(secret, b"{}", "sha256").hexdigest()
    return nodes.post(name, b"{}", ROUTE + "?token=hush", {"X-Hub-Signature-256": signature})


def crowd(nodes, *arguments):
    child = nodes.spawn(
        *arguments, cwd=nodes.directory / "nodes", stdout=subprocess.PIPE, text=True
    )
    return child.communicate(timeout=60)[0]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    """A cluster that has accepted one webhook, and then rejected six on each of a and b."""
    directory, receiver = tmp_path_factory.mktemp("senders"), Receiver()
    (directory / "secret").write_text("the old secret")
    with serving(receiver) as url:
        signature = {"type": "github", "secrets": [f"file:{directory / 'secret'}"]}
        retry = {"initial_interval": "1 h", "max_interval": "1 h", "jitter": 0}
        extra = {
            "node": {"workers": 1, "access_log": str(directory / "access.log")},
            "notify": {"url": f"{url}/notify"},
            "route": [{"path": ROUTE, "signature": signature}, {"path": "/leads"}],
            "consumer": [{"name": "api", "url": url, "retry": retry}],
        }
        with closing(Nodes(directory, size=2, extra=extra)) as made:
            made.receiver = receiver
            made.message = send(made, "a", b"the old secret")[1]["Crowd-Message-Id"]
            # Responses that are reported in the same second have no order.
            metrics = made.nodes["a"].admin + "/metrics"
            eventually(
                "its count", lambda: 'outcome="accepted"' in requests.get(metrics, timeout=60).text
            )
            assert {send(made, name, b"the new secret")[0] for name in "ab" * 6} == {403}
            made.post("a", path="/wp-login.php")
            yield made


def test_status_log_notification_and_list_name_the_route_and_the_cause(nodes):
    (notification,) = eventually("a notification", lambda: nodes.receiver.notifications, 90)
    assert (notification["what"], notification["route"]) == ("route_rejecting", ROUTE)
    status = crowd(nodes, "status")
    assert f"Route {ROUTE} is rejecting most requests: missing or invalid signature" in status
    assert "12 requests on nodes a, b" in status
    assert nodes.log("b").count(f"to route {ROUTE} with 403 wrong-signature") == 1
    listed = json.loads(crowd(nodes, "rejected", "--route", ROUTE, "--json"))
    assert sorted(each["node"] for each in listed["rejected"]) == sorted("ab" * 6)
    assert "POST /wp-login.php" in crowd(nodes, "rejected")


def test_access_log_has_the_workers_lines_and_is_reopened_on_sighup(nodes):
    path = nodes.directory / "access.log"
    eventually("all lines", lambda: path.read_text().count("\n") == 14)
    rotated = path.rename(nodes.directory / "rotated.log").read_text()
    assert nodes.message in rotated
    assert "hush" not in rotated
    os.kill(nodes.nodes["a"].pid, signal.SIGHUP)
    eventually("a new file", path.exists)
    nodes.post("a", path="/after")
    assert json.loads(eventually("a line", path.read_text))["target"] == "/after"


def test_sigusr1_reopens_the_access_log_and_ends_no_process(nodes):
    path, workers = nodes.directory / "access.log", all_ready(nodes, "a")
    path.rename(nodes.directory / "rotated again.log")
    for pid in (*workers, nodes.nodes["a"].pid):
        os.kill(pid, signal.SIGUSR1)
    eventually("a new file", path.exists)
    nodes.post("a", path="/after")
    eventually("a line", lambda: "/after" in path.read_text())
    assert all_ready(nodes, "a") == workers


def take_screenshots(browser, name):
    SHOTS.mkdir(parents=True, exist_ok=True)
    for screen, width in (("phone", 390), ("desk", 1280)):
        browser.emulate_screen(width=width, height=1300)
        browser.screenshot(SHOTS / f"{name}-{screen}.png")
        assert browser.run("return document.documentElement.scrollWidth") <= width


@pytest.mark.alone
@pytest.mark.skipif(LACK is not None, reason=str(LACK))
def test_dashboard_shows_the_cause_follows_links_and_retries(nodes):
    follower = nodes.nodes["a" if nodes.leader() == "b" else "b"]
    with closing(Browser(nodes.directory / "browser")) as browser:

        def wait_for(css, text):
            eventually(text, lambda: text in browser.text(css), 60)

        browser.open(follower.admin)
        wait_for("h1", f"Route {ROUTE} is rejecting most requests: missing or invalid signature")
        assert "wrong-signature ×12" in browser.text("#routes")  # noqa: RUF001  as shown
        take_screenshots(browser, "route-rejecting")
        browser.click("#banner button[data-action=rejected]")
        token = (nodes.directory / "nodes" / follower.name / "token").read_text().strip()
        browser.type("#token", token + ENTER)
        wait_for("#rejections", "403 wrong-signature")
        assert browser.run("return location.hash") == "#rejected?route=%2Fhooks%2Fbilling"
        take_screenshots(browser, "rejections")
        browser.press(ESCAPE)
        eventually("no link", lambda: not browser.run("return location.hash"))

        browser.open(f"{follower.admin}/#messages?route={ROUTE}&state=waiting")
        browser.run("location.reload()")
        wait_for("#dialog-content", "1 message, newest first")
        assert browser.run("return document.getElementById('filter-route').value") == ROUTE

        assert crowd(nodes, "consumer", "retry", "api") == "retrying 1 message to api now\n"
        eventually("a second attempt", lambda: "attempts: 2" in crowd(nodes, "why", nodes.message))
        nodes.receiver.status = "200 OK"
        browser.open(f"{follower.admin}/#message?id={nodes.message}")
        browser.click("#dialog button[data-action=retry]")
        wait_for("#dialog-notice", "Retrying 1 message now")
        take_screenshots(browser, "retry-now")
        eventually("delivery", lambda: "api: delivered" in crowd(nodes, "why", nodes.message))
        assert browser.console_messages() == []
