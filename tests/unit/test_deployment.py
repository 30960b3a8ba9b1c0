"""The deployment files in `cluster/` are valid for systemd, Compose and Kubernetes."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from crowd.cli import main
from crowd.config.loader import load_file
from crowd.config.shared_file import NodeSelection

ROOT = Path(__file__).parents[2]
CONTAINERS = ROOT / "cluster/containers"


def run(*command, **options):
    found = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert found.returncode == 0, found.stdout + found.stderr
    return found.stdout + found.stderr


def compose():
    """Return the Compose command, or None if it is not installed. No Docker daemon is needed."""
    for command in (["docker-compose"], ["docker", "compose"]):
        if shutil.which(command[0]):
            found = subprocess.run([*command, "version"], capture_output=True, check=False)
            if found.returncode == 0:
                return command
    return None


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="found no systemd-analyze")
def test_systemd_unit_is_valid(tmp_path):
    """Only the path of the executable differs from the unit as it is installed."""
    unit = (ROOT / "cluster/systemd/crowd.service").read_text()
    program = Path(sys.executable).with_name("twistd")
    assert "/opt/crowd/bin/twistd" in unit
    file = tmp_path / "crowd.service"
    file.write_text(unit.replace("/opt/crowd/bin/twistd", str(program)))
    assert run("systemd-analyze", "verify", str(file)) == ""


def test_compose_file_is_valid():
    command = compose()
    if command is None:
        pytest.skip("found no docker compose")
    run(*command, "--file", str(CONTAINERS / "compose.yaml"), "config", "--quiet")


def test_kubernetes_manifests_are_valid():
    pytest.importorskip("kubernetes_validate", reason="found no kubernetes-validate")
    file = str(CONTAINERS / "kubernetes.yaml")
    output = run(sys.executable, "-m", "kubernetes_validate", "--strict", file)
    assert output.count(" passed for resource") == 4


def run_member(tmp_path, file, host):
    """Return the command that `member` runs. `crowd` is a script that prints its arguments."""
    program = tmp_path / "crowd"
    program.write_text('#!/bin/sh\necho crowd "$@"\n')
    program.chmod(0o755)
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "HOSTNAME": host, "TMPDIR": str(tmp_path)}
    return run(str(CONTAINERS / "member"), str(file), env=environment).splitlines()[0]


@pytest.mark.parametrize(("host", "node"), [("crowd-0", "a"), ("crowd-2", "c")])
def test_container_selects_its_node_in_the_shared_file(tmp_path, host, node):
    file = CONTAINERS / "node.toml"
    assert run_member(tmp_path, file, host) == f"crowd run --config {file} --node {node}"
    configuration = load_file(file, NodeSelection(node))
    assert configuration.cluster.certificate == f"/etc/crowd-peers/{node}.pem"
    assert configuration.cluster.peers[node] == f"{host}.crowd:2105"


def test_container_still_fills_in_a_template_of_an_earlier_release(tmp_path):
    (tmp_path / "template.toml").write_text('[node]\nname = "NODE"\n')
    command = run_member(tmp_path, tmp_path / "template.toml", "crowd-1")
    assert command == f"crowd run --config {tmp_path}/node.toml"
    assert load_file(tmp_path / "node.toml").node.name == "b"


@pytest.mark.parametrize(("flags", "name"), [([], "b.toml"), (["--single-file"], "cluster.toml")])
def test_installer_stages_one_node_with_the_files_that_it_needs(tmp_path, flags, name):
    source, first, second = tmp_path / "source", tmp_path / "first", tmp_path / "second"
    assert main(["init", str(source), *flags]) == 0
    (source / "thanks.html").write_text("<p>")
    with (source / name).open("a") as file:
        file.write('[[route]]\npath = "/a"\nresponse.file = "thanks.html"\n')
    stage = [sys.executable, str(ROOT / "cluster/systemd/stage.py")]
    run(*stage, str(source / name), str(first), "b")
    run(*stage, str(first / "node.toml"), str(second), "")  # an upgrade from the installed file
    assert (first / "node.toml").read_text() == (second / "node.toml").read_text()
    files = {path.name for path in second.iterdir()}
    assert files == {"node.toml", "authority.pem", "b.pem", "b.key", "thanks.html"}
    node = load_file(second / "node.toml").node
    assert (node.name, node.directory) == ("b", "/var/lib/crowd")


def test_files_copied_into_the_image_exist_and_are_not_ignored():
    kept = re.findall(
        r"^!(\S+)", (CONTAINERS / "Dockerfile.dockerignore").read_text(), re.MULTILINE
    )
    copied = re.findall(r"^COPY ([a-z]\S+)", (CONTAINERS / "Dockerfile").read_text(), re.MULTILINE)
    assert all((ROOT / path).exists() for path in kept)
    assert copied
    assert set(copied) <= set(kept)
