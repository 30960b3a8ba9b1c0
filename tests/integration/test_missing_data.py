"""With ``initial_state = "existing"``, nodes that cannot find their data form no empty cluster."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest

from tests.integration.cluster import eventually

EXISTING = '[node]\ninitial_state = "existing"'


def crowd(*arguments):
    command = [sys.executable, "-m", "crowd.cli", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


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
    assert cluster.post("a")[0] == 503
    cluster.kill(*"abc")
    shutil.rmtree(files["c"].with_name("c"))  # one member may still lose its disk
    for name, file in files.items():
        file.write_text(texts[name])
    assert cluster.up().same_ledgers()[0] >= before
    assert cluster.post("c")[0] == 200


def test_single_node_does_not_start_without_its_data(tmp_path):
    file = tmp_path / "crowd.toml"
    file.write_text(EXISTING)
    result = crowd("run", "-c", file)
    assert (result.returncode, "found no data in" in result.stderr) == (1, True)
    assert not (tmp_path / "crowd-data").exists()
    assert "would not start" in crowd("check", "--secrets", file).stderr
    assert "would not start" not in crowd("check", file).stderr  # it may run on a workstation
