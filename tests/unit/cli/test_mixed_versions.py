"""Which member a command uses while the leader runs 0.5.0."""

from __future__ import annotations

import json

import pytest

from crowd.cli import main
from crowd.cli.admin_client import AdminEndpoint, _format_error_response
from crowd.cli.cluster_status import fetch_cluster_status
from tests.unit.cli.fake_admin import FakeAdmin, peer, status, use_fake_time


@pytest.fixture
def nodes(monkeypatch, tmp_path):
    """The old leader a, and the upgraded follower b. Each responds 404 to a change."""
    use_fake_time(monkeypatch)
    monkeypatch.chdir(tmp_path)
    found = {}
    for name in "ab":
        found[name] = FakeAdmin({
            "/api/status": status(name, members="ab", format={"members": {"a": 5, "b": 6}}),
            "/api/cluster": {"nodes": [peer("a"), peer("b")]},
            "/api/consumers": {"consumers": [{"name": "x", "backlog": 0, "letters": {}}]},
            **{f"/api/dead?state={x}&after=0&limit=1000": {"letters": [], "next": None} for x in ("parked", "replay")},
        })  # fmt: skip
        (tmp_path / name).mkdir()
        (tmp_path / name / "token").write_text("t" * 64)
        address = found[name].admin.removeprefix("http://")
        (tmp_path / f"{name}.toml").write_text(f'[node]\ndata_dir = "{name}"\nadmin = "{address}"')
    yield found
    for each in found.values():
        each.close()


def run(command, directory="."):
    return main([*command.split(), "--directory", directory])


@pytest.mark.parametrize("command", ["consumer remove x", "replay cancel x", "dlq replay 1"])
@pytest.mark.parametrize(
    ("state", "chosen"), [({}, "b"), ({"leader": None}, "a"), ({"applied_index": 1}, "a")]
)
def test_change_goes_to_the_upgraded_member_if_it_is_current(nodes, command, state, chosen):
    nodes["b"].routes["/api/status"] |= state
    run(command)
    assert [name for name, each in nodes.items() if each.posted] == [chosen]


@pytest.mark.parametrize("command", ["consumer remove x", "replay cancel x"])
@pytest.mark.parametrize(
    ("state", "owner", "target", "is_refused"),
    [("parked", "x", None, True), ("replay", "y", "x", True), ("replay", "y", "y", False)],
)
def test_old_member_alone_keeps_redeliveries(nodes, command, state, owner, target, is_refused):
    old, path = nodes["a"], f"/api/dead?state={state}&after="
    old.routes[f"{path}0&limit=1000"]["next"] = 7
    old.routes[f"{path}7&limit=1000"] = {
        "letters": [{"consumer": owner, "target": target}],
        "next": None,
    }
    run(command, "a")
    assert old.posted == ([] if is_refused else [None])
    run("consumer remove x --backlog drop", "a")
    assert old.posted[-1] == {"backlog": "drop"}


def test_old_member_that_is_behind_removes_no_consumer(nodes, capsys):
    nodes["a"].routes["/api/status"]["last_index"] = 12
    assert (run("consumer remove x", "a"), nodes["a"].posted) == (1, [])
    assert "3 log entries behind" in capsys.readouterr().err


def test_status_has_the_alerts_of_the_upgraded_member(nodes):
    alerts = nodes["b"].routes["/api/cluster"]["alerts"] = [{"name": "CrowdIssuerDown"}]
    endpoints = [AdminEndpoint(each.admin, None) for each in nodes.values()]
    assert fetch_cluster_status(endpoints)["alerts"] == alerts


@pytest.mark.parametrize(
    "detail", ["Object contains unknown field `force`", "'removed': unknown query parameter"]
)
def test_option_that_a_node_does_not_know_suggests_an_upgrade(detail):
    text = _format_error_response("a", 400, json.dumps({"detail": detail}).encode())
    assert detail in text
    assert "older version" in text
