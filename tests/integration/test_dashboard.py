"""The dashboard in a real browser, while a real cluster goes through nine situations in order.

Screenshots of each situation go to build/dashboard: light and dark, at desktop and phone size.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tarfile
import threading
import time
from contextlib import suppress
from functools import cache
from http.client import HTTPException
from pathlib import Path

import pytest

from tests.faults.disks import SmallDisks, mount_skip_reason
from tests.integration.applications import serving
from tests.integration.browser import ENTER, ESCAPE, LACK, Browser
from tests.integration.cluster import Nodes, eventually, free_ports

ROOT = Path(__file__).parents[2]
SHOTS = ROOT / "build" / "dashboard"
AXE = "4.14.1"
FULL = 80
TIME = r"\d\d:\d\d:\d\d"
LOAD_S = 300.0
DISK_MIB = 768
"""Large enough to trigger neither the disk-full nor the disk-low alert."""

pytestmark = [pytest.mark.alone, pytest.mark.skipif(LACK is not None, reason=str(LACK))]


@cache
def axe():
    """Return the source of axe-core, fetched once with npm for tests only, or "" if unavailable."""
    archive = ROOT / "build" / f"axe-core-{AXE}.tgz"
    archive.parent.mkdir(exist_ok=True)
    if not archive.exists() and shutil.which("npm"):
        command = ["npm", "pack", "--silent", f"axe-core@{AXE}"]
        subprocess.run(command, cwd=archive.parent, check=False, timeout=60)
    if not archive.exists():
        return ""
    with tarfile.open(archive) as packed:
        return packed.extractfile("package/axe.min.js").read().decode()


class Stage:
    """Three nodes (c on a small disk), two consumers, a producer, and a browser on node a."""

    def __init__(self, directory):
        self.directory, self.stopped = directory, threading.Event()
        self.mails_status, self.orders_port = "200 OK", free_ports(1) + 5
        self.mails, self.orders = serving(self._mails), None
        self.disks = self.nodes = self.browser = None
        self.axe_runs = 0
        self.accepts_nobody = False

    def start(self):
        quick = {"breaker": {"failures": 3, "first": "500 ms", "most": "1 s"}}
        orders = {"name": "orders", "url": f"http://127.0.0.1:{self.orders_port}", **quick}
        mails = {"name": "mails", "url": self.mails.__enter__(), **quick}
        self.start_orders()
        (self.directory / "nodes").mkdir()
        if mount_skip_reason() is None:
            self.disks = SmallDisks(self.directory, DISK_MIB)
            self.disks.prepare("c", self.directory / "nodes" / "c")
        consumers = [orders | {"backlog_messages": FULL}, mails | {"answers": {"dead": ["422"]}}]
        routes = [{"path": "/leads"}, {"path": "/signups"}]
        self.nodes = Nodes(self.directory, extra={"consumer": consumers, "route": routes})
        threading.Thread(target=self._produce, daemon=True).start()
        self.browser = Browser(self.directory / "browser")
        self.browser.emulate_screen()
        self.browser.open(self.nodes.nodes["a"].admin)

    def _mails(self, environ, start_response):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        is_rejected = b"nobody" in body and not self.accepts_nobody
        status = "422 No such address" if is_rejected else self.mails_status
        reply = b"" if status == "200 OK" else b"there is no mailbox <b>nobody</b>"
        start_response(status, [("Content-Length", str(len(reply)))])
        return [reply]

    @staticmethod
    def _orders(environ, start_response):
        environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        start_response("200 OK", [("Content-Length", "0")])
        return []

    def start_orders(self):
        self.orders = serving(self._orders, self.orders_port)
        self.orders.__enter__()

    def stop_orders(self):
        orders, self.orders = self.orders, None
        orders.__exit__(None, None, None)

    def _produce(self):
        deadline_s = time.monotonic() + LOAD_S
        while not self.stopped.wait(0.05) and time.monotonic() < deadline_s:
            with suppress(OSError, HTTPException):  # the node is killed before the producer stops
                self.nodes.post("a", b'{"to": "somebody"}')

    def wait_for_headline(self, text):
        """Wait until the page's headline contains `text`."""
        try:
            eventually(text, lambda: text in self.browser.text("h1"), within_s=30)
        except AssertionError:
            pytest.fail(
                f"the page shows: {self.browser.text('#banner')}\n{self.browser.console_messages()}"
            )

    def wait_for_text(self, css, text):
        try:
            eventually(text, lambda: text in self.browser.text(css))
        except AssertionError:
            pytest.fail(f"expected {text!r} in {css}; found {self.browser.text(css)[:500]!r}")

    def listed_ids(self):
        """Return the message IDs in the open list, from top to bottom."""
        script = "return [...document.querySelectorAll('.rows .link')].map((a) => a.dataset.target)"
        return self.browser.run(script)

    def choose(self, select, value):
        self.browser.click(f"{select} option[value='{value}']")

    def take_screenshots(self, name):
        """Take screenshots, and run the axe-core accessibility check in both colour schemes."""
        SHOTS.mkdir(parents=True, exist_ok=True)
        for screen, width, height in (("phone", 390, 844), ("desk", 1280, 800)):
            for shade in ("dark", "light"):
                self.browser.emulate_screen(width=width, height=height, dark=shade == "dark")
                self.browser.screenshot(SHOTS / f"{name}-{screen}-{shade}.png")
                if (screen, shade) in {("phone", "dark"), ("desk", "light")}:
                    assert self.accessibility_violations() == []
            wide = self.browser.run("return document.documentElement.scrollWidth")
            assert wide <= width, "no horizontal scrolling"

    def accessibility_violations(self):
        """Return the violations that axe-core finds, or none if it is unavailable."""
        if not axe():
            return []
        if not self.browser.run("return 'axe' in window"):
            self.browser.run(axe())
        found = self.browser.run("return axe.run({resultTypes: ['violations']})")
        self.axe_runs += 1
        return [
            (each["help"], [node["html"][:120] for node in each["nodes"]][:3])
            for each in found["violations"]
        ]

    def close(self):
        self.stopped.set()
        for part in filter(None, (self.browser, self.nodes, self.disks)):
            part.close()
        for served in filter(None, (self.orders, self.mails)):
            served.__exit__(None, None, None)


@pytest.fixture(scope="module")
def stage(tmp_path_factory):
    made = Stage(tmp_path_factory.mktemp("dashboard"))
    try:
        made.start()
        yield made
    finally:
        made.close()


def test_healthy_cluster_is_shown(stage):
    stage.wait_for_headline("Cluster is healthy")
    eventually("the charts", lambda: stage.browser.text(".chart"))
    stage.take_screenshots("1-healthy")
    assert "commit index" not in stage.browser.text("#nodes"), "details are collapsed by default"
    stage.browser.click("#advanced summary")
    eventually("the indices", lambda: "commit index" in stage.browser.text("#advanced"))
    stage.browser.screenshot(SHOTS / "indices.png")
    stage.browser.click("#advanced summary")


def test_charts_have_axes_hover_values_and_a_time_range(stage):
    browser, chart = stage.browser, "#throughput-orders"
    assert browser.text(f"{chart} .y-axis").split()[-1] == "0"
    assert len(re.findall(TIME, browser.text(f"{chart} .x-axis"))) == 3
    browser.click(f"{chart} svg")  # moves the pointer to the middle of the chart
    caption = " ".join(browser.text(f"{chart} figcaption").split())
    assert re.fullmatch(rf"{TIME} in [\d.]+/s out [\d.]+/s", caption)
    browser.screenshot(SHOTS / "chart-hover.png")
    browser.click("h1")
    assert browser.text(f"{chart} .title") == "Throughput"
    browser.run("performance.clearResourceTimings()")
    stage.choose("#chart-range", 300)
    requested = "return performance.getEntriesByType('resource').map((each) => each.name).join()"
    eventually("the new range", lambda: "/api/history?seconds=300" in browser.run(requested))


def test_list_update_keeps_focus_with_duplicate_ids(stage):
    """Ids may repeat: a node has two certificates, so two alerts can share a name."""
    script = """return import("/page/dom.js").then(({el, render}) => {
        const place = document.body.appendChild(el("div"));
        const list = (ids) => render(place, [...ids].map((id) => el("button", {id: `test-${id}`}, id)));
        list("ab");
        const [, b] = place.children;
        b.focus();
        const seen = ["caab", "aabc", "b", "bb", "abb"].map((ids) => {
            list(ids);
            return [place.textContent, document.activeElement === b];
        });
        place.remove();
        return seen;
    })"""
    shown = ["caab", "aabc", "b", "bb", "abb"]
    assert stage.browser.run(script) == [[ids, True] for ids in shown]


def test_search_finds_message_and_shows_its_history(stage):
    browser = stage.browser
    message = stage.nodes.post("c", b'{"to": "<i>Zoe</i>"}', headers={"Cookie": "id=s3cret"})[1][
        "Crowd-Message-Id"
    ]
    browser.press("/")
    assert browser.run("return document.activeElement.id") == "search-text"
    browser.type("#search-text", "Zoe")
    browser.press(ENTER)
    browser.type("#token", "“not it”")
    browser.press(ENTER)
    eventually("a second prompt", lambda: "is not valid" in browser.text("#login"))
    assert all("401" in each for each in browser.console_messages())
    browser.type("#token", (stage.directory / "nodes" / "a" / "token").read_text().strip())
    browser.press(ENTER)
    stage.wait_for_text(".page", "1 message, newest first")
    assert stage.listed_ids() == [message]
    assert "<i>Zoe</i>" in browser.text(".rows"), "user content is not parsed as HTML"
    browser.click("#dialog-content .link")
    eventually("the timeline", lambda: "accepted by node c" in browser.text("#dialog-content"))
    timeline = browser.text("#dialog-content")
    for consumer in ("orders", "mails"):
        assert re.search(rf"{consumer}\s+{TIME}\s+HTTP 200, delivered", timeline)
    browser.screenshot(SHOTS / "message.png")
    assert stage.accessibility_violations() == []
    browser.click("#dialog button[data-action=request]")
    eventually("the headers", lambda: "Cookie: (masked)" in browser.text("#dialog-content"))
    assert "s3cret" not in browser.run("return document.body.innerHTML")
    browser.click("#dialog button[data-action=reveal]")
    eventually("the cookie", lambda: "Cookie: id=s3cret" in browser.text("#dialog-content"))
    browser.press(ESCAPE)
    assert not browser.run("return document.querySelector('#dialog').open")


def test_stale_token_shows_notice_about_hidden_details(stage):
    browser = stage.browser
    message = stage.nodes.post("c")[1]["Crowd-Message-Id"]
    token = browser.run("return sessionStorage.getItem('crowd-token')")
    browser.run("sessionStorage.setItem('crowd-token', 'old')")
    browser.run("document.getElementById('search-text').value = ''")
    browser.type("#search-text", message + ENTER)
    eventually("the notice", lambda: "requires the admin token" in browser.text("#dialog-content"))
    browser.run("sessionStorage.setItem('crowd-token', arguments[0])", token)
    browser.press(ESCAPE)


def test_messages_are_browsed_and_filtered_without_search_text(stage):
    browser = stage.browser
    signups = [
        stage.nodes.post("a", b'{"user": %d}' % number, path="/signups")[1]["Crowd-Message-Id"]
        for number in range(53)
    ][::-1]
    browser.click("#browse")
    stage.wait_for_text(".page", "50 messages, newest first")
    stage.take_screenshots("messages")
    stage.choose("#filter-route", "/signups")
    stage.wait_for_text(".page", "50 messages, newest first")
    assert stage.listed_ids() == signups[:50]
    browser.click("#next-page")
    stage.wait_for_text(".page", "3 messages, newest first")
    browser.click(".rows .link")
    stage.wait_for_text("#dialog-content", "accepted by node a")
    browser.click("#back")
    assert stage.listed_ids() == signups[50:], "the filters and the page are kept"
    stage.choose("#filter-period", "custom")
    stage.wait_for_text(".page", "50 messages, newest first")
    browser.screenshot(SHOTS / "messages-custom-range.png")
    browser.run("document.getElementById('filter-until').value = '2020-01-01T10:03'")
    browser.run("document.getElementById('filter-since').value = '2020-01-01T10:03'")
    browser.click("#filter-search")
    stage.wait_for_text(".page", "No messages match")
    browser.press(ESCAPE)


def test_dead_letters_are_listed_with_previews_and_replayed_or_purged(stage):
    browser = stage.browser
    posted = [  # more dead letters than are sampled for reasons
        stage.nodes.post("b", b'{"to": "<u>nobody</u>"}')[1]["Crowd-Message-Id"] for _ in range(203)
    ]
    stage.wait_for_headline("mails has 203 dead letters")
    assert browser.text("#consumer-mails .badge.warning") == "Has dead letters"
    assert browser.text("#consumer-orders .badge.ok") == "Healthy"
    assert browser.text("#consumer-mails").count("Replay") == 1
    stage.take_screenshots("2-dead-letters")

    browser.click("#consumer-orders button[data-action=messages]")
    stage.wait_for_text(".page", "50 messages, newest first")
    stage.choose("#filter-state", "dead")
    stage.wait_for_text(".page", "No messages match")
    stage.choose("#filter-consumer", "mails")
    stage.wait_for_text(".page", "50 messages, newest first")
    assert stage.listed_ids() == posted[::-1][:50]
    assert "mails: dead letter" in browser.text(".rows")
    browser.press(ESCAPE)

    browser.click("#banner button[data-action=dead-letters]")
    stage.wait_for_text(".rows tr:last-child .preview", '{"to": "<u>nobody</u>"}')
    assert browser.text(".rows .path") == "POST /leads"
    assert browser.text(".rows .last-error") == "HTTP 422: there is no mailbox <b>nobody</b>"
    listed = stage.listed_ids()
    for row in (1, 3):
        browser.click(f".rows tbody tr:nth-child({row}) input")
    stage.take_screenshots("dead-letter-list")
    browser.click("#purge-selected")
    browser.click("#confirm-no")
    assert browser.text("#selection") == "2 of 50 on this page selected"
    browser.click("#purge-selected")
    browser.click("#confirm-yes")
    stage.wait_for_text("#dialog-notice", "2 dead letters purged")
    stage.wait_for_text("#selection", "0 of 50")
    assert stage.listed_ids()[:48] == [listed[1], *listed[3:]]

    stage.accepts_nobody = True
    browser.click("#select-all")
    browser.click("#replay-selected")
    stage.wait_for_text("#dialog-notice", "50 dead letters queued for redelivery")
    stage.wait_for_headline("mails has 151 dead letters")
    stage.choose("#filter-owner", "removed")
    stage.wait_for_text(".page", "No dead letters")
    stage.choose("#filter-owner", "current")
    stage.wait_for_text("#selection", "0 of 50")
    browser.click("#purge-all")
    stage.wait_for_text("#confirm", "all dead letters of mails (currently 151 messages)")
    browser.click("#confirm-yes")
    stage.wait_for_text(".page", "No dead letters")
    browser.press(ESCAPE)
    stage.wait_for_headline("Cluster is healthy")
    # A preview may be requested just as its dead letter is purged.
    assert all(re.search(r"/api/dead/\d+ .* 404", each) for each in browser.console_messages())


def test_time_range_replay_is_previewed_started_and_cancelled(stage):
    browser = stage.browser
    browser.click("#consumer-orders button[data-action=replay-range]")
    browser.type("#replay-route", "/none")
    browser.type("#replay-rate", "2/s")
    browser.press(ENTER)
    stage.wait_for_text("#replay-preview", "does not exist in this cluster")
    assert all("409" in each for each in browser.console_messages())
    browser.run("document.getElementById('replay-route').value = ''")
    browser.type("#replay-text", "SOMEBODY")
    browser.click("#replay-form button")
    stage.wait_for_text("#replay-preview", "“SOMEBODY”")
    browser.screenshot(SHOTS / "replay-text.png")
    browser.run("document.getElementById('replay-text').value = ''")
    browser.click("#replay-form button")
    stage.wait_for_text("#replay-preview", "messages will be replayed at 2/s")
    assert "overwrite" in browser.text("#replay-preview .error")
    browser.screenshot(SHOTS / "replay.png")
    assert stage.accessibility_violations() == []
    browser.click("#replay-preview button")
    stage.wait_for_text("#consumers", "orders.replay-")
    browser.screenshot(SHOTS / "replaying.png")
    browser.click("#consumers button[data-action=cancel-replay]")
    eventually("the replay to end", lambda: "orders.replay-" not in browser.text("#consumers"))
    stage.wait_for_headline("Cluster is healthy")


def test_consumer_rejecting_credentials_is_shown_first(stage):
    focused = "return document.activeElement.getAttribute('aria-label')"
    stage.browser.run(
        "document.querySelector('#consumer-orders button[data-action=pause]').focus()"
    )
    stage.mails_status = "401 Unauthorized"
    stage.wait_for_headline("mails rejects crowd's credentials")
    assert stage.browser.text("#consumers h3") == "mails", "consumers with problems come first"
    assert stage.browser.run(focused) == "Pause: orders"
    stage.take_screenshots("3-breaker-open-401")
    stage.mails_status = "200 OK"
    stage.wait_for_headline("Cluster is healthy")


def test_unreachable_consumer_is_shown_with_reason(stage):
    stage.stop_orders()
    stage.wait_for_headline("orders is unreachable")
    assert stage.browser.text("#consumer-orders .badge") == "Circuit breaker open"
    stage.take_screenshots("4-consumer-unreachable")
    stage.browser.click("#banner button")
    eventually("the error", lambda: "Connection refused" in stage.browser.text("#dialog-content"))
    stage.browser.screenshot(SHOTS / "consumer.png")
    assert stage.accessibility_violations() == []
    stage.browser.press(ESCAPE)


def test_full_backlog_is_shown(stage):
    while stage.nodes.post("b")[0] == 200:
        pass
    stage.wait_for_headline("the backlog of orders is full")
    stage.take_screenshots("5-backlog-full")
    stage.start_orders()
    stage.wait_for_headline("Cluster is healthy")


@pytest.mark.skipif(mount_skip_reason() is not None, reason=str(mount_skip_reason()))
def test_full_disk_is_shown(stage):
    stage.disks.fill("c", 200 << 20)
    stage.wait_for_headline("Disk full on node c")
    stage.take_screenshots("6-disk-full")
    forbidden = {"permission": {"name": "clipboard-write"}, "setting": "denied"}
    stage.browser.command("Browser.setPermission", **forbidden)
    stage.browser.click("#banner button[data-action=copy]")
    eventually("the selection", lambda: "press Ctrl-C" in stage.browser.text("#notice"))
    assert stage.browser.run("return getSelection().toString()") == "df -h"


def test_down_node_is_shown(stage):
    stage.nodes.kill("c")
    stage.wait_for_headline("Node c is unreachable")
    assert "Unreachable for " in stage.browser.text("#nodes")
    stage.take_screenshots("7-node-unreachable")


def test_lost_quorum_is_shown(stage):
    stage.nodes.kill("b")
    stage.wait_for_headline("Quorum lost: 2 of 3 nodes are unreachable")
    assert "Quorum lost" in stage.browser.text("#nodes")
    stage.browser.click("#consumer-mails button[data-action=pause]")
    eventually("the notice", lambda: "if a leader is elected" in stage.browser.text("#notice"))
    stage.take_screenshots("8-quorum-lost")


def test_last_known_state_is_shown_when_own_node_is_down(stage):
    assert stage.browser.console_messages() == [], "no script errors or CSP violations"
    stage.nodes.kill("a")
    stage.wait_for_headline("Node a is unreachable")
    assert "last updated at" in stage.browser.text("#banner")
    stage.take_screenshots("9-own-node-unreachable")
    stage.browser.click("#consumer-mails button[data-action=pause]")
    eventually("the error", lambda: "the node is unreachable" in stage.browser.text("#notice"))


def test_axe_core_checked_every_situation(stage):
    """The preceding tests run axe-core on each situation, if it is available."""
    if not axe():
        pytest.skip("needs npm, and the network once, to fetch axe-core")
    assert stage.axe_runs >= 2 * len(list(SHOTS.glob("?-*-phone-dark.png")))
