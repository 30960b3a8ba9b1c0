"""A node that starts from an older copy of its directory, as after a volume restore."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys


def test_node_restored_from_older_copy_catches_up_and_is_reported(cluster):
    leader = cluster.leader()
    name = min(cluster.nodes.keys() - {leader})
    directory, copy = cluster.directory / "nodes" / name, cluster.directory / "copy"
    assert cluster.post(leader)[0] == 200
    cluster.term(name)
    shutil.copytree(directory, copy)
    cluster.up()
    for _ in range(5):  # retry: a new leader does not know what this node had acknowledged
        for _ in range(20):
            assert cluster.post(name)[0] == 200
        before, _ = cluster.same_ledgers()
        cluster.kill(name)
        shutil.rmtree(directory)
        shutil.copytree(copy, directory)
        cluster.up()
        after, _ = cluster.same_ledgers()
        assert after >= before
        if any(
            f"{name} has lost acknowledged entries" in cluster.log(other) for other in cluster.nodes
        ):
            return
    raise AssertionError("no node logged the lost entries")


def test_node_does_not_return_to_the_original_of_its_copied_directory(cluster):
    file = cluster.directory / "nodes" / "a.toml"
    before = file.read_text()
    cluster.term("a")
    shutil.copytree(file.with_name("a"), file.with_name("copy"))
    file.write_text(re.sub(r"(?m)^data_dir = .*", 'data_dir = "copy"', before))
    cluster.up()
    assert cluster.post("a")[0] == 200
    cluster.term("a")
    file.write_text(before)
    for arguments in (["run", "-c"], ["recover", "--yes"], ["repair", "--config"]):
        command = [sys.executable, "-m", "crowd.cli", *arguments, str(file)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert (result.returncode, "has since run in its copy" in result.stderr) == (1, True)
