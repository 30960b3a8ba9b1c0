"""A browser orders from a Django shop through deploys that end its sessions, and a failover.

Every acknowledged order is placed, pending or reported, whether the consumer names the locations
that mean success or crowd has to guess.
"""

from __future__ import annotations

import importlib.util
import json
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
import requests

from crowd.cli import main
from tests.integration.applications import serving
from tests.integration.browser import ENTER, LACK, Browser
from tests.integration.cluster import Nodes, eventually, free_ports

START_OVER = "/start-over?next=/shop"

pytestmark = [
    pytest.mark.alone,
    pytest.mark.skipif(LACK is not None, reason=str(LACK)),
    pytest.mark.skipif(not importlib.util.find_spec("django"), reason="Django is not installed"),
]


def later_page(_environ, start_response):
    start_response("200 OK", [("Content-Type", "text/html")])
    return [b"We have your order"]


class Stage:
    """The shop behind three nodes. The browser and the operator use a follower."""

    def __init__(self, directory, stack, capsys, consumer):
        self.capsys, self.orders, self.shop = capsys, directory / "orders", None
        self.orders.touch()
        self.port = free_ports(4) + 30  # above the three nodes' ports
        url, static = f"http://127.0.0.1:{self.port}", stack.enter_context(serving(later_page))
        routes = [
            {"path": "/orders", "response_from": "upstream", "redirect": "/later"},
            {"path": "/later", "store": False, "upstream": static},
            {"path": "/<path:rest>", "store": False, "upstream": url, "keep_host": True},
        ]
        consumer = {"name": "shop", "url": url, "keep_host": True, **consumer}
        consumer |= {"retry": {"max_interval": "1 s"}, "breaker": {"max_interval": "1 s"}}
        self.nodes = Nodes(directory, extra={"route": routes, "consumer": [consumer]})
        stack.callback(self.nodes.close)
        stack.callback(self.stop_shop)
        self.node = self.nodes.nodes[min(self.nodes.nodes.keys() - {self.nodes.leader()})]
        self.token_file = directory / "nodes" / self.node.name / "token"
        self.browser = Browser(directory / "profile")
        stack.callback(self.browser.close)

    def start_shop(self, *arguments):
        command = ["-m", "tests.integration.session_shop", str(self.port), self.orders, *arguments]
        self.shop = subprocess.Popen([sys.executable, *command], stderr=subprocess.DEVNULL)

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        eventually("the shop listens", listens)
        eventually("crowd reaches it", lambda: requests.get(f"{self.node.http}/shop", timeout=9).ok)

    def stop_shop(self):
        if self.shop is not None:
            self.shop.kill()
            self.shop.wait(60)

    def fill_in(self, item):
        self.browser.open(f"{self.node.http}/shop")
        self.browser.type("[name=item]", item)

    def submit(self):
        """Submit the form, and return the text of the page that the visitor then sees."""
        self.browser.click("button")
        eventually("a page", lambda: self.browser.run("return location.pathname") != "/shop")
        return self.browser.text()

    def placed(self):
        return self.orders.read_text().split()

    def crowd(self, *arguments):
        self.capsys.readouterr()
        main([*arguments, "--admin", self.node.admin, "--token-file", str(self.token_file)])
        return self.capsys.readouterr().out

    def consumer(self):
        return json.loads(self.crowd("status", "--json"))["nodes"][0]["consumers"][0]

    def locations(self):
        found = self.consumer()["redirects"]["locations"]
        return {each["location"]: (each["unconfirmed"], each["dead"]) for each in found}

    def replay_in_dashboard(self, location):
        browser = self.browser
        browser.open(self.node.admin)
        browser.click("[data-action=redirects]")
        browser.type("#token", self.token_file.read_text().strip() + ENTER)
        browser.click(f'[aria-label="Replay: {location}"]')
        browser.click("#confirm-yes")


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "guessed"])
def test_every_acknowledged_order_is_placed_pending_or_reported(tmp_path, capsys, is_listed):
    with ExitStack() as stack:
        rules = {"on_redirect": {"success": ["/thanks/*"]}} if is_listed else {}
        stage = Stage(tmp_path, stack, capsys, rules)
        stage.start_shop()
        stage.fill_in("lamp")
        assert stage.submit() == "Thank you"
        assert stage.locations() == {}

        for count, item in enumerate(["desk", "chair"], 1):
            stage.fill_in(item)
            stage.stop_shop()
            assert stage.submit() == "We have your order"
            eventually("it is pending", lambda: stage.consumer()["backlog"] == 1)
            stage.start_shop()
            reported = {START_OVER: (0, count) if is_listed else (count, 0)}
            eventually("it is reported", lambda reported=reported: stage.locations() == reported)
        assert stage.placed() == ["lamp"]

        old_leader = stage.nodes.leader()
        stage.nodes.kill(old_leader)
        eventually("a new leader", lambda: stage.nodes.status()["leader"] not in {None, old_leader})
        assert f"redirected to {START_OVER}: 2 " in stage.crowd("status")
        public = requests.get(f"{stage.node.admin}/api/cluster", timeout=9)
        alert = "CrowdDeadLetters" if is_listed else "CrowdNewRedirect"
        assert alert in {each["name"] for each in public.json()["alerts"]}
        for path in ("/api/cluster", "/api/status", "/api/consumers", "/metrics"):
            assert "start-over" not in requests.get(stage.node.admin + path, timeout=9).text
        assert not any("start-over" in stage.nodes.log(name) for name in stage.nodes.nodes)

        stage.stop_shop()
        stage.start_shop("guests")
        if is_listed:
            stage.crowd("dlq", "replay", "--consumer", "shop", "--all", "--location", START_OVER)
        else:
            stage.replay_in_dashboard(START_OVER)
        left = {} if is_listed else {"/thanks/*": (2, 0)}
        eventually("the orders are placed", lambda: len(stage.placed()) == 3)
        eventually("none is reported", lambda: stage.locations() == left)
        assert sorted(stage.placed()) == ["chair", "desk", "lamp"]
