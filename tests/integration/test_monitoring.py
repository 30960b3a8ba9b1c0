"""Each alert in cluster/monitoring fires and clears on a real Prometheus.

The rules' durations are shortened from minutes to seconds; their conditions are the same.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path
from urllib.parse import urlencode

import pytest
import requests

from tests.faults.damage import flip
from tests.faults.disks import mount_skip_reason
from tests.faults.leftovers import MOUNT, unmount
from tests.integration.applications import serving
from tests.integration.cluster import Nodes, eventually, free_ports
from tests.integration.single_node import Authority, Single

MONITORING = Path(__file__).parents[2] / "cluster" / "monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
ALERTS = set(re.findall(r"alert: (\w+)", RULES))
ONLY_WITH_PROMTOOL = {
    "CrowdTargetsAbsent",
    "CrowdNewRedirect",
    "CrowdConsumerDuplicate",
    "CrowdConsumerOrphaned",
    "CrowdStateDiverged",
    "CrowdLogPinned",
    "CrowdRouteRejecting",
    "CrowdRouteNeverAccepted",
    "CrowdUpstreamDown",
    "CrowdAddressDown",
    "CrowdIssuerDown",
    "CrowdNotificationsFailing",
    "CrowdConsumerPaused",
    "CrowdRedeliveryPending",
    "CrowdRemovedConsumerDeadLetters",
}
LOW_BYTES = 450 << 20
WITHIN_S = 150.0

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        not (shutil.which("prometheus") and shutil.which("promtool")),
        reason="Prometheus is not installed; on Debian, run apt-get install prometheus",
    ),
]

SCRAPES = """
global: {{scrape_interval: 2s, scrape_timeout: 2s, evaluation_interval: 1s}}
rule_files: [alerts.yml]
scrape_configs:
  - {{job_name: crowd, static_configs: [{{targets: {}}}]}}
  - {{job_name: crowd-tls, static_configs: [{{targets: {}}}]}}
"""


def shorten_durations(rules):
    """Return the rules with durations short enough for a test of a few minutes."""
    rules = re.sub(r"for: \w+", "for: 4s", rules)
    rules = rules.replace("[15m]", "[30s]").replace("[1d]", "[90s]")
    return rules.replace("> 900", "> 8")


class Deployment:
    """Three nodes, a separate node with TLS, two consumers, and a Prometheus that scrapes them."""

    def __init__(self, directory, disk):
        self.directory, self.disk, self.fired = directory, disk, set()
        self.nodes = self.single = self.prometheus = None
        self.refusing = serving(self._refuse)

    def start(self):
        directory, base = self.directory, free_ports(1)
        self.consumer, self.port = base + 5, base + 6
        strict = {
            "name": "strict", "url": self.refusing.__enter__(), "routes": ["/strict"],
            "answers": {"dead": ["422"]}, "dead": {"bytes": "1 MiB"},
        }  # fmt: skip
        api = {"name": "api", "url": f"http://127.0.0.1:{self.consumer}", "routes": ["/api"]}
        extra = {
            "route": [{"path": "/api"}, {"path": "/strict"}],
            "consumer": [{**api, "backlog_messages": 20}, strict],
            "limits": {"idempotency_keys": 2, "retention": "1 h"},
        }
        self.nodes = Nodes(self.disk, extra=extra)
        self.authority = Authority(directory, "ours")
        files = self.authority.issue("door", "127.0.0.1", days=60)
        tls = '[node.tls]\ncertificate = "{}"\nprivate_key = "{}"'.format(*files)
        apart = self.disk / "single"
        apart.mkdir()
        self.single = Single(apart, 'http = ["tls:tcp:PORT:interface=127.0.0.1"]', tls)
        (directory / "alerts.yml").write_text(shorten_durations(RULES))
        admins = [node.admin.removeprefix("http://") for node in self.nodes.nodes.values()]
        single = [f"127.0.0.1:{self.single.port + 2}"]
        (directory / "prometheus.yml").write_text(SCRAPES.format(admins, single))
        self.prometheus = subprocess.Popen(
            ["prometheus", f"--config.file={directory}/prometheus.yml", "--log.level=warn",
             f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address=127.0.0.1:{self.port}"]
        )  # fmt: skip
        eventually("Prometheus has scraped all nodes", lambda: self._up() == 4)

    @staticmethod
    def _refuse(environ, start_response):
        body = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
        status = "422 Unprocessable" if body.startswith(b"bad") else "200 OK"
        start_response(status, [("Content-Length", "0")])
        return []

    def query_api(self, path):
        try:
            response = requests.get(f"http://127.0.0.1:{self.port}/api/v1/{path}", timeout=60)
            return response.json() if response.ok else {}  # not ready just after startup
        except requests.ConnectionError:
            return {}

    def _up(self):
        found = self.query_api("query?query=sum(up)").get("data", {}).get("result")
        return found and float(found[0]["value"][1])

    def firing(self):
        alerts = self.query_api("alerts")["data"]["alerts"]
        return {each["labels"]["alertname"] for each in alerts if each["state"] == "firing"}

    def fires(self, *names):
        for name in names:
            eventually(f"{name} fires", lambda name=name: name in self.firing(), WITHIN_S)
        self.fired.update(names)

    def clears(self, *names):
        for name in names:
            eventually(f"{name} clears", lambda name=name: name not in self.firing(), WITHIN_S)

    def close(self):
        if self.prometheus:
            self.prometheus.terminate()
            self.prometheus.wait(60)
        for nodes in filter(None, (self.single, self.nodes)):
            nodes.close()
        self.refusing.__exit__(None, None, None)


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    directory = tmp_path_factory.mktemp("deployment")
    disk = directory / "disk"
    disk.mkdir()
    if mount_skip_reason() is None:  # a small private filesystem for the disk-low test
        name = f"{MOUNT}-{os.getpid()}"
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g", name, disk], check=False)
    made = Deployment(directory, disk)
    try:
        made.start()
        yield made
    finally:
        made.close()
        unmount(disk)


def test_consumer_outage_alerts_fire_and_clear(deployment):
    for number in range(20):
        assert deployment.nodes.post("abc"[number % 3], b"{}", "/api")[0] == 200
    eventually("refusals", lambda: deployment.nodes.post("a", b"{}", "/api")[0] == 503)
    names = "CrowdConsumerHeld", "CrowdMessagesWait", "CrowdProducersRefused"
    deployment.fires(*names)
    deployment.nodes.sink(deployment.consumer)
    deployment.clears(*names)


def test_dead_letter_capacity_alerts_fire_and_clear(deployment):
    for _ in range(4):
        assert deployment.nodes.post("b", b"bad" + b"x" * 400_000, "/strict")[0] == 200
    deployment.fires("CrowdDeadLetters", "CrowdConsumerFull")
    purge = deployment.nodes.spawn(
        "dead", "purge", "--consumer", "strict", "--all", "--yes",
        "--directory", str(deployment.disk / "nodes"),
    )  # fmt: skip
    assert purge.wait(120) == 0
    deployment.clears("CrowdDeadLetters", "CrowdConsumerFull")


def test_idempotency_key_eviction_alert_fires_and_clears(deployment):
    for number in range(5):
        key = {"Idempotency-Key": f"key-{number}"}
        assert deployment.nodes.post("c", b"{}", "/api", key)[0] == 200
    deployment.fires("CrowdKeysForgotten")
    deployment.clears("CrowdKeysForgotten")


def test_corruption_alert_fires_and_clears(deployment):
    """A segment is verified as soon as it is full, which takes about 70 messages here."""
    nodes, leader = deployment.nodes, deployment.nodes.leader()
    follower = min(nodes.nodes.keys() - {leader})
    for number in range(80):
        assert nodes.post(leader, b"x" * 900_000, "/strict")[0] == 200
        if number == 20:
            flip(min((deployment.disk / "nodes" / follower).glob("*.segment")), 4 << 20)
    deployment.fires("CrowdDiskDamaged")
    deployment.clears("CrowdDiskDamaged")


def test_node_down_and_quorum_alerts_fire_and_clear(deployment):
    nodes, leader = deployment.nodes, deployment.nodes.leader()
    one, other = sorted(nodes.nodes.keys() - {leader})
    nodes.kill(one)
    deployment.fires("CrowdNodeDown")
    text = requests.get(f"{nodes.nodes[other].admin}/metrics", timeout=30).text
    reported = re.findall(r'crowd_member_connected{member="(\w+)"} (\d)', text)
    assert dict(reported) == {one: "0", leader: "1"}
    nodes.kill(other)
    deployment.fires("CrowdNoLeader", "CrowdNodeNotReady")
    nodes.kill(leader)
    deployment.clears("CrowdNoLeader")  # no node is left to report it
    deployment.fires("CrowdQuorumLost")
    nodes.up()
    deployment.clears("CrowdNodeDown", "CrowdNoLeader", "CrowdNodeNotReady", "CrowdQuorumLost")


@pytest.mark.skipif(mount_skip_reason() is not None, reason=str(mount_skip_reason()))
def test_disk_low_alert_fires_and_clears(deployment):
    ballast = deployment.disk / "ballast"
    with ballast.open("wb") as file:
        usage = os.fstatvfs(file.fileno())
        os.posix_fallocate(file.fileno(), 0, usage.f_bavail * usage.f_frsize - LOW_BYTES)
    deployment.fires("CrowdDiskLow")
    ballast.unlink()
    deployment.clears("CrowdDiskLow")


def test_certificate_expiry_alert_fires_and_clears(deployment):
    for days in (7, 60):
        deployment.authority.issue("door", "127.0.0.1", days=days)
        deployment.single.process.send_signal(signal.SIGHUP)
        (deployment.fires if days == 7 else deployment.clears)("CrowdCertificateEnds")


def test_every_dashboard_panel_has_data(deployment):
    text = (MONITORING / "dashboard.json").read_text()
    text = text.replace("$job", "crowd").replace("$__rate_interval", "1m")
    empty = set()
    for panel in json.loads(text)["panels"]:
        for target in panel.get("targets", []):
            found = deployment.query_api("query?" + urlencode({"query": target["expr"]}))
            if not found["data"]["result"]:
                empty.add(panel["title"])
    assert empty <= {"Consumer conditions"}, "all consumers are healthy now"


def test_every_alert_was_exercised(deployment):
    """Depends on the preceding tests having run in order."""
    without = {"CrowdDiskLow"} if mount_skip_reason() else set()
    deployment.fires("CrowdBackupTooOld")  # this test suite takes no backup
    assert deployment.fired == ALERTS - without - ONLY_WITH_PROMTOOL
    assert deployment.firing() == {"CrowdBackupTooOld"}


def test_rules_pass_promtool_checks():
    cases = "alerts-test.yml", "alerts-test-days.yml"
    for command in (["check", "config", "prometheus.yml"], ["test", "rules", *cases]):
        done = subprocess.run(
            ["promtool", *command], cwd=MONITORING, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
