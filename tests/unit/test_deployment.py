"""The deployment files in `cluster/` are valid for systemd, Compose and Kubernetes."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from crowd.config.loader import load_file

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


@pytest.mark.parametrize(("host", "node"), [("crowd-0", "a"), ("crowd-2", "c")])
def test_container_derives_its_configuration_from_the_shared_file(tmp_path, host, node):
    """`member` passes the file to twistd, replaced here by a script that prints its arguments."""
    program = tmp_path / "twistd"
    program.write_text('#!/bin/sh\necho twistd "$@"\n')
    program.chmod(0o755)
    path = f"{tmp_path}:/usr/bin:/bin"
    environment = {"PATH": path, "HOSTNAME": host, "TMPDIR": str(tmp_path)}
    output = run(str(CONTAINERS / "member"), str(CONTAINERS / "node.toml"), env=environment)
    assert output == f"twistd -n --pidfile= crowd --config {tmp_path}/node.toml\n"
    configuration = load_file(tmp_path / "node.toml")
    assert configuration.node.name == node
    assert configuration.cluster.certificate == f"/etc/crowd-peers/{node}.pem"
    assert configuration.cluster.peers[node] == f"{host}.crowd:2105"


def test_files_copied_into_the_image_exist_and_are_not_ignored():
    kept = re.findall(
        r"^!(\S+)", (CONTAINERS / "Dockerfile.dockerignore").read_text(), re.MULTILINE
    )
    copied = re.findall(r"^COPY ([a-z]\S+)", (CONTAINERS / "Dockerfile").read_text(), re.MULTILINE)
    assert all((ROOT / path).exists() for path in kept)
    assert copied
    assert set(copied) <= set(kept)
