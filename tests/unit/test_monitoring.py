"""`cluster/monitoring` uses only metrics that nodes export, and each alert is documented."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from crowd.model.metrics import BY_NAME, MetricType
from crowd.node.alerts import NON_URGENT, URGENT

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "cluster" / "monitoring"
ALERTS = (MONITORING / "alerts.yml").read_text("utf-8")
ONLY_IN_PROMETHEUS = {
    "CrowdQuorumLost": "page",
    "CrowdTargetsAbsent": "page",
    "CrowdBackupTooOld": "ticket",
}
SEVERITIES = (
    dict.fromkeys(URGENT, "page") | dict.fromkeys(NON_URGENT, "ticket") | ONLY_IN_PROMETHEUS
)


def asked(text):
    """Return the metric names used in `text`, without histogram suffixes."""
    return set(re.findall(r"\b(crowd_\w+?)(?:_bucket|_count|_sum)?\b(?!:)", text))


@pytest.mark.parametrize("file", ["alerts.yml", "dashboard.json"])
def test_alerts_and_dashboard_use_only_existing_metrics(file):
    text = (MONITORING / file).read_text("utf-8")
    assert asked(text) <= BY_NAME.keys()
    for name in re.findall(r"(crowd_\w+)_bucket", text):
        assert BY_NAME[name].type is MetricType.HISTOGRAM


def test_each_alert_links_to_its_runbook_section():
    names = re.findall(r"alert: (\w+)", ALERTS)
    page = (ROOT / "docs/reference/alerts.md").read_text("utf-8")
    sections = re.findall(r"^### (\w+)\n\nSeverity: (\w+)\.", page, re.MULTILINE)
    assert sections == [(name, SEVERITIES[name]) for name in names]
    links = re.findall(r"runbook_url: (\S+)", ALERTS)
    assert links == [f"docs/reference/alerts.md#{name.lower()}" for name in names]


def test_builtin_alerts_match_prometheus_names_and_severities():
    severities = re.findall(r"alert: (\w+).*?severity: (\w+)", ALERTS, re.DOTALL)
    assert dict(severities) == SEVERITIES


def test_dashboard_panels_have_unique_ids_and_queries():
    panels = json.loads((MONITORING / "dashboard.json").read_text("utf-8"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert all(panel["type"] == "row" or panel["targets"] for panel in panels)
