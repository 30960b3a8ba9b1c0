"""The Elasticsearch bulk format against a real OpenSearch, from conda-forge."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from crowd.cli import main
from tests.integration.cluster import Nodes, eventually, free_ports

TARGETS = {
    "plain": ("leads", {}),
    "detected": ("logs-detected", {}),
    "configured": ("logs-configured", {"elasticsearch": {"action": "create"}}),
}


def call(port, method, path, value=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        body = value and json.dumps(value)
        connection.request(method, path, body, {"Content-Type": "application/json"})
        return json.loads(connection.getresponse().read())


@pytest.fixture
def opensearch():
    """Start a single node in which every ``logs-*`` name is a data stream, and return its port."""
    program = shutil.which("opensearch")
    if program is None:
        pytest.skip("OpenSearch is not installed")
    home, port = Path(program).resolve().parents[1], free_ports(3) + 46
    (home / "plugins").mkdir(exist_ok=True)  # the package omits empty directories
    # OpenSearch does not run as root, and other users cannot enter pytest's directory.
    user = "nobody" if os.getuid() == 0 else None
    with tempfile.TemporaryDirectory() as name:
        config = Path(shutil.copytree(home / "config", f"{name}/config"))
        (config / "jvm.options").write_text(
            f"-Xmx512m\n-XX:TieredStopAtLevel=1\n-XX:+UseSerialGC\n-Djava.io.tmpdir={name}\n"
            "21-:-javaagent:agent/opensearch-agent.jar\n"
        )
        settings = {
            "discovery.type": "single-node", "network.host": "127.0.0.1", "http.port": port,
            "transport.port": port + 1, "path.data": f"{name}/data", "path.logs": f"{name}/logs",
            "cluster.routing.allocation.disk.threshold_enabled": False,
        }  # fmt: skip
        (config / "opensearch.yml").write_text(json.dumps(settings))
        for path in (name, config, *config.iterdir()) if user else ():
            shutil.chown(path, user)
        environment = {"OPENSEARCH_PATH_CONF": str(config), "JAVA_HOME": f"{home}/../../lib/jvm"}
        process = subprocess.Popen([program], env=os.environ | environment, user=user, cwd=name)

        def has_template():
            assert process.poll() is None, "OpenSearch has exited"
            template = {"index_patterns": ["logs-*"], "data_stream": {}}
            with suppress(OSError):
                return call(port, "PUT", "/_index_template/logs", template).get("acknowledged")

        try:
            eventually("OpenSearch is ready", has_template, 300)
            yield port
        finally:
            process.kill()
            process.wait()


@pytest.mark.extended
def test_indexes_and_data_streams_store_each_message_once(opensearch, tmp_path, capsys):
    consumers = [
        {"name": name, "url": f"http://127.0.0.1:{opensearch}", "path": f"/{target}/_bulk",
         "batch": {"format": "elasticsearch"}, **more}
        for name, (target, more) in TARGETS.items()
    ]  # fmt: skip

    def versions(target):
        call(opensearch, "POST", f"/{target}/_refresh")
        hits = call(opensearch, "GET", f"/{target}/_search?version=true").get("hits", {})
        return {hit["_id"]: hit["_version"] for hit in hits.get("hits", ())}

    def post():
        return nodes.post("a", b'{"@timestamp": "2026-01-01T00:00:00Z"}')[1]["Crowd-Message-Id"]

    def wait_for_versions(target, expected):
        eventually(f"{target} has {expected}", lambda: versions(target) == expected)

    with closing(Nodes(tmp_path, size=1, extra={"consumer": consumers})) as nodes:
        where = ("--directory", str(tmp_path / "nodes"))
        ids = [post() for _ in range(3)]
        for target, _ in TARGETS.values():
            wait_for_versions(target, dict.fromkeys(ids, 1))
        for name in TARGETS:
            assert main(["replay", name, "--since", ids[0], "--yes", *where]) == 0
        wait_for_versions("leads", dict.fromkeys(ids, 2))
        last = post()
        for target in ("logs-detected", "logs-configured"):
            wait_for_versions(target, dict.fromkeys([*ids, last], 1))
        capsys.readouterr()
        main(["dead", "list", *where])
        dead_letters = capsys.readouterr().out
        assert not [each for each in ids if each in dead_letters]
