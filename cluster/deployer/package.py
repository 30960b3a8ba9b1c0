"""The package that nodes install: this tree's wheel, and the installer."""

from __future__ import annotations

import hashlib
import io
import subprocess
import tarfile
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from cluster.deployer.machine import DeployError
from cluster.systemd.installer import TREE
from crowd import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable


INSTALLER = ("cluster/install", "cluster/python", "cluster/systemd/*", "requirements.lock")
SOURCES = ("LICENSE", "setup.py", "pyproject.toml", "crowd/**/*.py", "crowd/py.typed", "crowd/admin/page/*", "twisted/**/*.py")  # fmt: skip
NODE_SCRIPT = "cluster/systemd/deploy_node.py"
"""Uploaded with the installer, but not installed, so a change to it is no upgrade."""


def read_tree(patterns: Iterable[str]) -> dict[str, bytes]:
    paths = sorted(path for each in patterns for path in TREE.glob(each) if path.is_file())
    return {str(path.relative_to(TREE)): path.read_bytes() for path in paths}


def identify_package() -> str:
    """Return the version and a hash of the sources, since one version can have many builds."""
    digest = hashlib.sha256()
    for name, content in read_tree((*INSTALLER, *SOURCES)).items():
        if name != NODE_SCRIPT:
            digest.update(f"{name}\0{len(content)}\0".encode() + content)
    return f"{__version__}-{digest.hexdigest()[:12]}"


def build_wheel() -> dict[str, bytes]:
    """Build in a copy of the sources, because stale modules in the tree's build/ would be included."""
    with tempfile.TemporaryDirectory() as directory:
        for name, content in read_tree(SOURCES).items():
            Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
            Path(directory, name).write_bytes(content)
        pip = [str(TREE / ".venv/bin/pip"), "wheel", "--quiet", "--disable-pip-version-check"]
        if subprocess.run([*pip, "--no-deps", "."], cwd=directory, check=False).returncode:  # noqa: S603
            raise DeployError("cannot build the package")
        return {path.name: path.read_bytes() for path in Path(directory).glob("*.whl")}


def archive(files: dict[str, bytes]) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return data.getvalue()
