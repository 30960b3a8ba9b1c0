"""Starting, rediscovering and stopping local clusters without signalling unrelated processes."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys

import pytest

from crowd.cli.cluster_files.configs import NewClusterSettings
from crowd.cli.cluster_files.new_cluster import write_cluster_files
from crowd.cli.cluster_status import fetch_statuses_concurrently
from crowd.cli.dev.local_cluster import (
    LocalNode,
    NodeNotReadyError,
    is_running,
    main,
    start_cluster,
    start_stopped_nodes,
    stop_cluster,
)
from crowd.config.loader import load_file
from crowd.model.errors import CrowdError
from tests.integration.cluster import free_ports


def test_reused_pid_of_another_program_is_not_signalled(tmp_path):
    """After a reboot, the PID in the file may belong to any process."""
    write_cluster_files(tmp_path, NewClusterSettings(nodes=1))
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as other:
        (tmp_path / "a.pid").write_text(str(other.pid))
        assert stop_cluster(tmp_path) == []
        assert other.poll() is None
        other.kill()
    assert not (tmp_path / "a.pid").exists()


WITH_THREADS = """
import threading, time
slow_to_free = b"x" * (100 << 20)
for _ in range(4):
    threading.Thread(target=time.sleep, args=(60,)).start()
print(flush=True)
"""


def test_killed_node_counts_as_running_until_its_files_are_closed():
    command = [sys.executable, "-c", WITH_THREADS, "a.toml"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.kill()
        while is_running(LocalNode("a", "", "", "", process.pid, "a.toml")):
            pass
        assert select.select([process.stdout], [], [], 0)[0]


def test_port_in_use_is_reported_before_any_node_starts(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        if port > 65_000:
            pytest.skip("the free port is too high for a node")
        with pytest.raises(NodeNotReadyError, match=f"port {port} is already in use"):
            start_stopped_nodes(tmp_path, NewClusterSettings(nodes=1, port=port))
    assert not list(tmp_path.glob("a.*")), "the next call may name another port"


def test_down_with_a_missing_directory_is_an_error(tmp_path, capsys):
    assert main(["down", "--directory", str(tmp_path / "none")]) == 1
    assert "directory does not exist" in capsys.readouterr().err


def test_invalid_toml_is_reported(tmp_path, capsys):
    file = tmp_path / "mine.toml"
    file.write_text("x =")
    arguments = ["up", "--directory", str(tmp_path / "new"), "--config", str(file)]
    assert main(arguments) == 1
    assert "Invalid" in capsys.readouterr().err


@pytest.mark.processes
def test_up_twice_and_down(tmp_path, capsys):
    """The second `up` starts only the node that was killed; the others keep their processes."""
    port = free_ports(3)
    own = tmp_path / "own.toml"
    own.write_text('[limits]\nbody = "2 MiB"\n')
    directory = tmp_path / "cluster"
    arguments = ["up", "--directory", str(directory), "--port", str(port), "--config", str(own)]
    try:
        assert main(arguments) == 0
        first = json.loads(capsys.readouterr().out)["nodes"]
        assert [node["name"] for node in first] == ["a", "b", "c"]
        assert first[1]["http"] == f"http://127.0.0.1:{port + 10}"
        assert first[2]["admin"] == f"http://127.0.0.1:{port + 22}"
        assert load_file(first[0]["config"]).limits.body_bytes == 2 * 2**20
        os.kill(first[0]["pid"], signal.SIGKILL)
        os.waitpid(first[0]["pid"], 0)
        second = start_cluster(directory, NewClusterSettings())
        assert second[0].pid != first[0]["pid"]
        assert [node.pid for node in second[1:]] == [node["pid"] for node in first[1:]]
        assert fetch_statuses_concurrently([node.admin for node in second])["leader"] in {
            "a",
            "b",
            "c",
        }
    finally:
        stopped = stop_cluster(directory)
    assert stopped == ["a", "b", "c"]
    assert not any(map(is_running, second))


@pytest.mark.processes
def test_startup_failure_is_reported_with_the_nodes_last_output(tmp_path):
    (config,) = write_cluster_files(tmp_path, NewClusterSettings(nodes=1, port=free_ports(1)))
    (tmp_path / "a.pem").unlink()
    with pytest.raises(CrowdError, match=r"node a exited:\n.*a\.pem"):
        start_cluster(tmp_path, NewClusterSettings())
    assert config.exists()


@pytest.mark.processes
def test_nodes_of_a_shared_file_run_as_separate_processes(tmp_path):
    settings = NewClusterSettings(nodes=2, port=free_ports(2), is_single_file=True)
    write_cluster_files(tmp_path, settings)
    try:
        nodes = start_cluster(tmp_path, settings)
        assert [node.log for node in nodes] == [f"{tmp_path}/a.log", f"{tmp_path}/b.log"]
        assert start_cluster(tmp_path, settings) == nodes
    finally:
        stopped = stop_cluster(tmp_path)
    assert stopped == ["a", "b"]
