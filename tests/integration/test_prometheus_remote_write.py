"""docs/receive/prometheus-remote-write.md between two real Prometheus servers: an outage loses no sample."""

from __future__ import annotations

import shutil
import subprocess
import time
import tomllib
from pathlib import Path

import pytest
import requests

from tests.integration.cluster import Nodes, eventually, free_ports

pytestmark = [
    pytest.mark.processes,
    pytest.mark.long,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="needs: apt-get install prometheus"),
]

PAGE = (Path(__file__).parents[2] / "docs/receive/prometheus-remote-write.md").read_text("utf-8")
OUTAGE_S = 30
SENDER = """
global: {{scrape_interval: 200ms}}
scrape_configs:
  - job_name: sender
    static_configs: [{{targets: ["127.0.0.1:{port}"]}}]
    metric_relabel_configs: [{{source_labels: [__name__], regex: "go_goroutines", action: keep}}]
{remote_write}    queue_config: {{batch_send_deadline: 200ms}}
"""


def block(language):
    return PAGE.partition(f"```{language}\n")[2].partition("```")[0]


def start(directory, port, configuration):
    directory.mkdir(exist_ok=True)
    (directory / "prometheus.yml").write_text(configuration)
    command = [
        "prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data",
        f"--web.listen-address=127.0.0.1:{port}", "--web.enable-remote-write-receiver",
    ]  # fmt: skip
    return subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL)


def samples(port, until):
    query = {"query": "go_goroutines[10m]", "time": until}
    try:
        result = requests.get(f"http://127.0.0.1:{port}/api/v1/query", query, timeout=9).json()
    except requests.RequestException:
        return []
    return [value for series in result["data"]["result"] for value in series["values"]]


def test_outage_of_the_receiver_loses_no_sample(tmp_path):
    sender, receiver = (free_ports(4) + 30 + offset for offset in (0, 1))
    tables = tomllib.loads(block("toml").replace("9090", str(receiver)))
    nodes = Nodes(tmp_path, extra=tables)
    try:
        remote_write = block("yaml").replace("http://127.0.0.1:2104", nodes.nodes["a"].http)
        configuration = SENDER.format(port=sender, remote_write=remote_write)
        nodes.children += [
            start(tmp_path / "sender", sender, configuration),
            start(tmp_path / "receiver", receiver, ""),
        ]
        eventually("samples arrive", lambda: samples(receiver, time.time()))
        nodes.children[-1].terminate()
        nodes.children[-1].wait(30)
        time.sleep(OUTAGE_S)
        nodes.children.append(start(tmp_path / "receiver", receiver, ""))
        until = time.time() + 3
        time.sleep(4)
        sent = samples(sender, until)
        eventually("every sample arrives", lambda: samples(receiver, until) == sent)
        assert sent[-1][0] - sent[0][0] > OUTAGE_S
        print(f"{len(sent)} of {len(sent)} samples arrived")
    finally:
        nodes.close()
