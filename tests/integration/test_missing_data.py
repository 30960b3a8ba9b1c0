"""With ``initial_state = "existing"``, nodes that cannot find their data form no empty cluster."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress

import pytest

from tests.integration.cluster import eventually
from tests.integration.single_node import Single

EXISTING = '[node]\ninitial_state = "existing"'


def crowd(*arguments):
    command = [sys.executable, "-m", "crowd.cli", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def status_of_post(cluster, name):
    with suppress(ConnectionRefusedError):
        return cluster.post(name)[0]
    return None


@pytest.mark.parametrize("guarded", ["abc", "bc"])
def test_nodes_with_a_new_data_dir_accept_nothing_until_they_have_their_data(cluster, guarded):
    assert cluster.post("a")[0] == 200
    before, _ = cluster.same_ledgers()
    cluster.kill(*"abc")
    files = {name: cluster.directory / "nodes" / f"{name}.toml" for name in "abc"}
    texts = {name: file.read_text() for name, file in files.items()}
    texts |= {name: texts[name].replace("[node]", EXISTING) for name in guarded}
    for name, file in files.items():
        file.write_text(re.sub(r"(?m)^data_dir = .*", f'data_dir = "new-{name}"', texts[name]))
    cluster.start()
    eventually("b says why", lambda: "node.initial_state" in cluster.log("b"))
    assert eventually("a listens", lambda: status_of_post(cluster, "a")) == 503
    cluster.kill(*"abc")
    shutil.rmtree(files["c"].with_name("c"))  # one member may still lose its disk
    for name, file in files.items():
        file.write_text(texts[name])
    assert cluster.up().same_ledgers()[0] >= before
    assert cluster.post("c")[0] == 200


def test_reload_lets_waiting_nodes_form_a_new_cluster(cluster):
    cluster.kill(*"abc")
    files = [cluster.directory / "nodes" / f"{name}.toml" for name in "abc"]
    for file in files:
        shutil.rmtree(file.with_suffix(""))
        file.write_text(file.read_text().replace("[node]", EXISTING))
    cluster.start()
    for file in files:
        eventually("it waits", lambda x=file.stem: "node.initial_state" in cluster.log(x))
        file.write_text(file.read_text().replace('"existing"', '"new"'))
        os.kill(cluster.nodes[file.stem].pid, signal.SIGHUP)
    eventually("a new cluster", lambda: status_of_post(cluster, "b") == 200)


def test_log_without_its_metadata_is_reported_as_damaged(tmp_path):
    with closing(Single(tmp_path, "")) as node:
        node.kill()
    (metadata,) = tmp_path.glob("*/memory")
    metadata.unlink()
    file = tmp_path / "other.toml"
    file.write_text(f'{EXISTING}\ndata_dir = "{metadata.parent}"')
    assert "found no data" not in crowd("check", "--secrets", file).stderr


def test_single_node_does_not_start_without_its_data(tmp_path):
    file = tmp_path / "crowd.toml"
    file.write_text(EXISTING)
    result = crowd("run", "-c", file)
    assert (result.returncode, "found no data in" in result.stderr) == (1, True)
    assert not (tmp_path / "crowd-data").exists()
    assert "would not start" in crowd("check", "--secrets", file).stderr
    assert "would not start" not in crowd("check", file).stderr  # it may run on a workstation
