"""A new cluster without a consumer warns about it everywhere and loses no messages."""

from __future__ import annotations

import json
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually

pytestmark = pytest.mark.smoke

NO_CONSUMER_WARNING = "no consumer subscribes to /<path:rest>, so those messages are not delivered"


@pytest.fixture
def node(tmp_path):
    """One node, configured as by `crowd init` without --upstream."""
    nodes = Nodes(tmp_path, size=1)
    yield nodes
    nodes.close()


def page(node, path):
    parts = urlsplit(node.nodes["a"].admin)
    connection = HTTPConnection(parts.hostname, parts.port, timeout=60)
    connection.request("GET", path)
    response = connection.getresponse()
    return response.status, response.read().decode()


def test_messages_without_consumer_are_reported_and_deliverable_later(node, tmp_path, capsys):
    directory = str(tmp_path / "nodes")

    def crowd(*arguments):
        assert main([*arguments, "--directory", directory]) == 0
        return capsys.readouterr().out

    ids = {node.post("a")[1]["Crowd-Message-Id"] for _ in range(3)}
    eventually("a line in the log", lambda: NO_CONSUMER_WARNING in node.log("a"))
    status, readiness = page(node, "/readyz")
    assert status == 200, "the node is ready despite the warning"
    assert f"ok  consumers: WARNING: {NO_CONSUMER_WARNING}" in readiness
    assert NO_CONSUMER_WARNING in json.loads(page(node, "/api/status")[1])["unclaimed"]
    assert main(["check", f"{directory}/a.toml"]) == 0
    assert NO_CONSUMER_WARNING in capsys.readouterr().err

    node.sink(node.plan.port + 5)
    file = tmp_path / "api.toml"
    table = f'[[consumer]]\nname = "api"\nurl = "http://127.0.0.1:{node.plan.port + 5}"\n'
    file.write_text(table)
    output = crowd("consumer", "apply", str(file))
    assert "3 messages arrived before api was created, and crowd has no record" in output
    assert "WARNING" not in page(node, "/readyz")[1]
    crowd("consumer", "remove", "api")
    assert "`crowd replay api --since " in crowd("consumer", "apply", str(file))
    crowd("consumer", "remove", "api")
    file.write_text(table + 'from = "beginning"\n')
    assert crowd("consumer", "apply", str(file)) == f"consumer api configured from {file}\n"

    def delivered_ids():
        lines = Path(node.sinks[0]).read_text().splitlines()
        return {json.loads(line)["id"] for line in lines}

    eventually("all three", lambda: delivered_ids() == ids)


def test_init_without_upstream_warns_about_missing_consumer(tmp_path, capsys):
    assert main(["init", str(tmp_path / "alone")]) == 0
    output = capsys.readouterr()
    assert NO_CONSUMER_WARNING in output.err
    assert output.out.count("\n") == 3, "a path for each node, for scripts"
    api = ["--upstream", "http://127.0.0.1:1", "--store", "/leads"]
    assert main(["init", str(tmp_path / "more"), *api]) == 0
    assert not capsys.readouterr().err
    assert main(["init", str(tmp_path / "more"), "--add", "d"]) == 0
    note = "d.toml defines these consumers, copied from the first node's file: upstream."
    assert note in capsys.readouterr().err
