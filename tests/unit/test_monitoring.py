"""`cluster/monitoring` uses only metrics that nodes export, and each alert is documented."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from crowd.model.metrics import BY_NAME, MetricType
from crowd.node.alerts import SOON, URGENT

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "cluster" / "monitoring"
ALERTS = (MONITORING / "alerts.yml").read_text("utf-8")
ONLY_IN_PROMETHEUS = {
    "CrowdQuorumLost": "page",
    "CrowdTargetsAbsent": "page",
    "CrowdBackupTooOld": "ticket",
}
SEVERITIES = dict.fromkeys(URGENT, "page") | dict.fromkeys(SOON, "ticket") | ONLY_IN_PROMETHEUS


def asked(text):
    """Return the metric names used in `text`, without histogram suffixes."""
    return set(re.findall(r"\b(crowd_\w+?)(?:_bucket|_count|_sum)?\b(?!:)", text))


@pytest.mark.parametrize("file", ["alerts.yml", "dashboard.json"])
def test_only_metrics_that_there_are_are_asked_for(file):
    text = (MONITORING / file).read_text("utf-8")
    assert asked(text) <= BY_NAME.keys()
    for name in re.findall(r"(crowd_\w+)_bucket", text):
        assert BY_NAME[name].type is MetricType.HISTOGRAM


def test_each_alert_leads_to_its_row():
    names = re.findall(r"alert: (\w+)", ALERTS)
    page = (ROOT / "docs/operate.md").read_text("utf-8")
    rows = re.findall(r'^\| <a id="(\w+)"></a>(\S+) \|', page, re.MULTILINE)
    shown = [f"**{name}**" if SEVERITIES[name] == "page" else name for name in names]
    assert rows == list(zip(map(str.lower, names), shown, strict=True))
    links = re.findall(r"runbook_url: (\S+)", ALERTS)
    assert links == [f"docs/operate.md#{name.lower()}" for name in names]


def test_a_nodes_own_page_has_the_same_alerts_and_they_are_as_urgent():
    severities = re.findall(r"alert: (\w+).*?severity: (\w+)", ALERTS, re.DOTALL)
    assert dict(severities) == SEVERITIES


def test_the_dashboard_is_json_whose_panels_all_ask_something():
    panels = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert all(panel["type"] == "row" or panel["targets"] for panel in panels)
