"""The deployment files in `cluster/` are valid for systemd, Compose and Kubernetes."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from crowd import __version__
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
    program = Path(sys.executable).with_name("crowd")
    assert "/opt/crowd/bin/crowd" in unit
    file = tmp_path / "crowd.service"
    file.write_text(unit.replace("/opt/crowd/bin/crowd", str(program)))
    assert run("systemd-analyze", "verify", str(file)) == ""


@pytest.mark.parametrize("own_rule", ["", "/var/log/crowd/access.log {\n}\n"])
def test_installer_adds_log_rotation_unless_the_operator_has_a_rule(tmp_path, own_rule):
    (tmp_path / "other").write_text(own_rule)
    installer = runpy.run_path(str(ROOT / "cluster/systemd/installer.py"))
    installer["install_log_rotation"](tmp_path / "crowd", ExitStack())
    assert (tmp_path / "crowd").exists() == (not own_rule)


@pytest.mark.skipif(shutil.which("logrotate") is None, reason="found no logrotate")
def test_logrotate_rule_rotates_the_access_log(tmp_path):
    rule = (ROOT / "cluster/systemd/logrotate.conf").read_text()
    owner = f"su {tmp_path.owner()} {tmp_path.group()}"
    file = tmp_path / "rule"
    file.write_text(rule.replace("/var/log/crowd", str(tmp_path)).replace("su crowd crowd", owner))
    file.chmod(0o644)
    (tmp_path / "access.log").write_text("line\n")
    run("logrotate", "--force", "--state", str(tmp_path / "state"), str(file))
    assert [path.name for path in tmp_path.glob("access.*")] == ["access.log.1"]


def test_systemd_sandbox_can_write_the_manuals_access_log():
    """`ProtectSystem=strict` makes every directory read-only unless the unit names it."""
    unit = (ROOT / "cluster/systemd/crowd.service").read_text()
    writable = {Path("/var/log", name) for name in re.findall(r"(?m)^LogsDirectory=(.+)", unit)}
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    assert {Path(file).parent for file in re.findall(r'access_log = "(/.+?)"', manual)} == writable


def test_compose_file_is_valid():
    command = compose()
    if command is None:
        pytest.skip("found no docker compose")
    run(*command, "--file", str(CONTAINERS / "compose.yaml"), "config", "--quiet")


def test_kubernetes_manifests_are_valid():
    pytest.importorskip("kubernetes_validate", reason="found no kubernetes-validate")
    file = str(CONTAINERS / "kubernetes.yaml")
    output = run(sys.executable, "-m", "kubernetes_validate", "--strict", file)
    assert output.count(" passed for resource") == 5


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


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ('[node]\nname = "NODE"\n', " --node b"),
        ("node.name = 'eu-NODE'\n", " --node b"),
        ('[node]\nname = "leads"  # not "NODE"\n', ""),
        ('[[consumer]]\nname = "api"\nfilter = { "json:/name" = "NODE_DOWN" }\n', ""),
    ],
)
def test_container_runs_the_file_itself_and_names_the_node_only_in_a_template(
    tmp_path, text, flags
):
    file = tmp_path / "node.toml"
    file.write_text(text)
    assert run_member(tmp_path, file, "crowd-1") == f"crowd run --config {file}{flags}"


def test_files_copied_into_the_image_exist_and_are_not_ignored():
    kept = re.findall(
        r"^!(\S+)", (CONTAINERS / "Dockerfile.dockerignore").read_text(), re.MULTILINE
    )
    copied = re.findall(r"^COPY ([a-z]\S+)", (CONTAINERS / "Dockerfile").read_text(), re.MULTILINE)
    assert all((ROOT / path).exists() for path in kept)
    assert copied
    assert set(copied) <= set(kept)


def test_image_tags_are_the_current_version():
    for file in ("cluster/containers/kustomization.yaml", "docs/operate/containers.md"):
        tags = re.findall(r"(?:newTag: |--tag crowd:)(\S+)", (ROOT / file).read_text("utf-8"))
        assert set(tags) == {__version__}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["pyproject.toml"], "is a source tree"),
        (["pyproject.toml", "pyvenv.cfg"], "is a source tree"),
        ([".profile"], "is not empty"),
        ([], "expected Python"),
        (["lost+found"], "expected Python"),
        (["pyvenv.cfg", "bin"], "expected Python"),
    ],
)
def test_installer_refuses_a_directory_with_other_files(tmp_path, files, expected):
    for name in files:
        (tmp_path / name).touch()
    # This interpreter fails, which ends an accepted installation before it writes anything.
    command = ["env", "CROWD_PYTHON=false", ROOT / "cluster/install", tmp_path]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    (line,) = result.stderr.splitlines()
    assert (result.returncode, expected in line) == (1, True)
    assert sorted(each.name for each in tmp_path.iterdir()) == sorted(files)


def script(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize("is_installed", [True, False])
def test_older_system_python_is_passed_over(tmp_path, is_installed):
    script(tmp_path / "python3", "exit 1")
    if is_installed:
        (tmp_path / "python3.15").symlink_to(sys.executable)
    command = ["/bin/sh", ROOT / "cluster/python"]
    result = subprocess.run(
        command, env={"PATH": tmp_path}, capture_output=True, text=True, check=False
    )
    assert result.stdout.strip() == (os.path.realpath(sys.executable) if is_installed else "")
    assert ("found no Python 3.15" in result.stderr) == bool(result.returncode) != is_installed


@pytest.mark.parametrize("is_older", [True, False])
@pytest.mark.parametrize("status", [0, 1])
def test_installation_with_an_older_python_is_replaced_only_on_success(tmp_path, is_older, status):
    (into := tmp_path / "crowd").mkdir()
    (into / "pyvenv.cfg").touch()
    script(into / "bin/python", f"exit {int(is_older)}")
    script(tmp_path / "bin/pip", f"exit {status}")
    script(tmp_path / "bin/twistd", "")
    script(
        tmp_path / "python",
        f'[ "$1" = -c ] || {{ cp -r {tmp_path}/bin "$3" && touch "$3/pyvenv.cfg"; }}',
    )
    (tree := tmp_path / "tree/cluster").mkdir(parents=True)
    for name in ("install", "python"):
        shutil.copy(ROOT / "cluster" / name, tree)
    command = ["env", f"CROWD_PYTHON={tmp_path}/python", tree / "install", into]
    assert subprocess.run(command, capture_output=True, check=False).returncode == status
    assert (into / "bin/python").exists() == (not is_older or bool(status))
    assert sorted(each.name for each in into.iterdir()) == ["bin", "pyvenv.cfg"]
