"""Nodes that `crowd run` starts from one file, and beside a 0.3.0 node that has the old names."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest
from flask import Flask, request

from crowd.cli import main
from tests.integration.applications import serving
from tests.integration.cluster import eventually, free_ports
from tests.released import lack, unpack, use_old_names

ROOT = Path(__file__).parents[2]
RUN = ["-m", "crowd.cli", "run"]
TWISTD = [str(Path(sys.executable).with_name("twistd")), "-n", "--pidfile=", "crowd"]

NEW_NAMES = """
[[route]]
path = "/events"
bulk = true
redirect = "/thanks"
rate = "100/s"
[[consumer]]
name = "crm"
url = "${API}"
routes = "/events"
from = "earliest"
filter = { "json:/type" = "lead" }
forward_headers = ["Content-Type"]
on_status = { success = [409], dead_letter = 422 }
retry.max_interval = "2 s"
"""
OLD_NAMES = """
[[route]]
path = "/events"
many = true
thanks = "/thanks"
rate.limit = "100/s"
[[consumer]]
name = "crm"
url = "${API}"
routes = ["/events"]
from = "beginning"
only = { "json:/type" = "lead" }
pass_headers = []
answers = { done = ["409"], dead = ["422"] }
retry.most = "2 s"
"""


class Site:
    """An API, and the nodes a, b and c in front of it. Nodes are started one by one."""

    def __init__(self, directory, api, received):
        self.directory, self.api, self.received = directory, api, received
        self.port = free_ports(3)
        self.processes = {}

    def init(self, *flags):
        api = ["--upstream", self.api, "--store", "/leads"]
        assert main(["init", str(self.directory), "--port", str(self.port), *api, *flags]) == 0

    def start(self, name, *arguments, tree=ROOT):
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [sys.executable, *arguments], stdout=log, stderr=log, cwd=self.directory,
                env=os.environ | {"PYTHONPATH": str(tree), "API": self.api},
            )  # fmt: skip

    def request(self, name, method, path, port_offset=0):
        """Return the status and body of a response. The status is 0 if the request fails."""
        port = self.port + 10 * "abc".index(name) + port_offset
        connection = HTTPConnection("127.0.0.1", port, timeout=30)
        try:
            body = b'{"type": "lead"}' if method == "POST" else None
            connection.request(method, path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError:
            return 0, ""
        finally:
            connection.close()

    def wait_until_ready(self):
        def is_ready(name):
            assert self.processes[name].poll() is None, self.log(name)
            return self.request(name, "GET", "/readyz", 2)[0] == 200

        eventually("ready nodes", lambda: all(map(is_ready, self.processes)), 180)

    def status(self, name):
        return json.loads(self.request(name, "GET", "/api/status", 2)[1])

    def log(self, name):
        return (self.directory / f"{name}.log").read_text("utf-8")


@pytest.fixture
def site(tmp_path):
    application, received = Flask(__name__), []

    @application.post("/<path>")
    def receive(path):
        received.append((path, request.headers.get("X-Source")))
        return "", 401 if path == "login" else 200

    with serving(application) as api:
        site = Site(tmp_path, api, received)
        yield site
        for process in site.processes.values():
            process.kill()
            process.wait()


def test_three_nodes_start_from_one_file_reload_it_and_survive_a_failover(site):
    site.init("--single-file")
    for name in "ab":
        site.start(name, *RUN, "--config", "cluster.toml", "--node", name)
    site.start("c", *TWISTD, "--config", "cluster.toml", "--node", "c", "--data-dir", "other")
    site.wait_until_ready()
    assert (site.directory / "other/token").exists()
    assert site.request("a", "POST", "/login")[0] == 401

    with (site.directory / "cluster.toml").open("a") as file:
        file.write(NEW_NAMES + 'retry.max_attempts = 9\nheaders.X-Source = "crowd"\n')
    for process in site.processes.values():
        process.send_signal(signal.SIGHUP)
    for name in "abc":
        eventually("the reload", lambda name=name: "consumer crm added" in site.log(name))
        assert "only after a restart" not in site.log(name)
    eventually("the new route", lambda: site.request("a", "POST", "/events")[0] == 200)
    eventually("a delivery", lambda: ("events", "crowd") in site.received)

    leader = site.processes.pop(site.status("a")["leader"])
    leader.kill()
    leader.wait()
    survivor = min(site.processes)
    eventually("a new leader", lambda: site.request(survivor, "POST", "/leads")[0] == 200)
    eventually("a delivery", lambda: ("leads", None) in site.received)


def test_0_3_node_with_old_names_agrees_with_nodes_that_use_new_names(site, tmp_path_factory):
    if reason := lack("0.3.0"):
        pytest.skip(reason)
    released = tmp_path_factory.mktemp("released")
    unpack(released, "0.3.0")
    site.init()
    use_old_names(site.directory / "a.toml")
    for name, text in (
        ("a", OLD_NAMES.replace("${API}", site.api)),
        ("b", NEW_NAMES),
        ("c", NEW_NAMES),
    ):
        with (site.directory / f"{name}.toml").open("a") as file:
            file.write(text)
        site.start(name, *TWISTD, "-c", f"{name}.toml", tree=released if name == "a" else ROOT)
    site.wait_until_ready()
    for name in "abc":
        assert site.request(name, "POST", "/events")[0] == 200
    eventually("the deliveries", lambda: len(site.received) >= 3)
    for name in "abc":
        assert "differ" not in site.request(name, "GET", "/readyz", 2)[1] + site.log(name)
    assert site.status("a")["version"] != site.status("b")["version"]


def test_node_without_a_file_takes_flags_and_logs_its_warnings_as_json(site):
    addresses = ["--listen", f"127.0.0.1:{site.port}", "--admin", f"127.0.0.1:{site.port + 2}"]
    site.start("a", *RUN, "--upstream", site.api, *addresses, "--log-format", "json")
    site.wait_until_ready()
    assert site.request("a", "POST", "/login")[0] == 200
    site.processes["a"].terminate()
    site.processes["a"].wait(60)
    lines = [json.loads(line) for line in site.log("a").splitlines()]
    assert [line["level"] for line in lines if "a wrong password" in line["message"]] == ["warn"]
    assert "stopped" in [line["message"] for line in lines]
