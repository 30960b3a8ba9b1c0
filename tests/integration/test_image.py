"""Runs the Dockerfile's steps in local directories, without a container engine."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest

from tests.integration.cluster import eventually, free_ports

ROOT = Path(__file__).parents[2]
STEPS = (ROOT / "cluster/containers/Dockerfile").read_text()
AS_IMAGE_USER = ["setpriv", "--reuid=2104", "--regid=2104", "--clear-groups", "--no-new-privs"]


def copy_build_context(into):
    """Copy only the files in the image's build context."""
    kept = (ROOT / "cluster/containers/Dockerfile.dockerignore").read_text()
    for name in re.findall(r"^!(\S+)", kept, re.MULTILINE):
        (into / name).parent.mkdir(parents=True, exist_ok=True)
        copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
        copy(ROOT / name, into / name)


def arguments_of(step):
    """Return the JSON argument list of each Dockerfile instruction of type `step`."""
    return [
        json.loads(arguments)
        for arguments in re.findall(rf"^ *{step} (\[.*\])$", STEPS, re.MULTILINE)
    ]


def python_for_image_user():
    """Return a Python that the image's user can run, or None."""
    python = os.path.realpath(sys.executable)
    command = [*AS_IMAGE_USER, "env", python, "-c", "import ensurepip"]
    return None if subprocess.call(command, cwd="/", stderr=subprocess.DEVNULL) else python


@pytest.fixture(scope="module")
def image():
    """Return a directory with the image's ``opt/crowd``, and the prefix of a container's commands.

    As root, the commands run as the image's user, who cannot write to the installation.
    """
    environment, prefix = dict(os.environ), []
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        if os.geteuid() == 0 and (python := python_for_image_user()):
            root.chmod(0o755)
            environment["CROWD_PYTHON"], prefix = python, AS_IMAGE_USER
        copy_build_context(root / "src")
        install = re.search(r"^RUN (/src/\S+) (/opt/\S+)$", STEPS, re.MULTILINE)
        subprocess.run([f"{root}{part}" for part in install.groups()], check=True, env=environment)
        source, target = re.search(r"^COPY (cluster\S+) (\S+)$", STEPS, re.MULTILINE).groups()
        shutil.copy(root / "src" / source, f"{root}{target}")
        shutil.rmtree(root / "src")
        variables = [f"PATH={root}{install[2]}/bin:/usr/bin:/bin", "HOSTNAME=crowd-1"]
        yield root, [*prefix, "env", "-i", *variables]


@pytest.mark.long
@pytest.mark.parametrize("uses_member", [False, True])
@pytest.mark.extended
def test_dockerfile_steps_build_healthy_node_that_stops_gracefully(image, tmp_path, uses_member):
    root, inside = image
    port, file = free_ports(1), root / "node.toml"
    volume = Path(tempfile.mkdtemp(dir=root))
    volume.chmod(0o777)
    (root / "schema.json").write_text('{"type": "object"}')
    file.write_text(
        f"""
        [node]
        name = "{"NODE" if uses_member else "b"}"
        data_dir = "{volume}/crowd-data"
        listen = "127.0.0.1:{port}"
        admin = "127.0.0.1:{port + 2}"
        [[route]]
        path = "/leads"
        content.schema = "schema.json"
        """
    )
    run = partial(subprocess.run, cwd=volume, capture_output=True, text=True)
    run([*inside, "python", "-c", "import asyncpg, botocore, confluent_kafka, pika"], check=True)
    (entry_point,), (health, (config, _)) = arguments_of("ENTRYPOINT"), arguments_of("CMD")
    command = ["member"] if uses_member else [*entry_point, config]
    healthy = [word.replace("2106", str(port + 2)) for word in health]
    log = tmp_path / "log"
    with log.open("wb") as output:
        node = subprocess.Popen([*inside, *command, file], cwd=volume, stdout=output, stderr=output)
    try:
        eventually("a leader", lambda: node.poll() or "leader b" in log.read_text())
        eventually("a healthy node", lambda: node.poll() or not run([*inside, *healthy]).returncode)
        file.write_text(file.read_text() + '[[route]]\npath = "/NODE"\n')
        node.send_signal(signal.SIGHUP)
        eventually("a reload", lambda: node.poll() or "route /NODE added" in log.read_text())
    finally:
        node.terminate()
        assert node.wait(60) in {0, -signal.SIGTERM}, log.read_text()
    assert "stopped" in log.read_text()
    assert "Traceback" not in log.read_text()
