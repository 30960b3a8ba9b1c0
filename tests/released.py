"""Source tree of the released version, extracted from git history."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

from crowd.cli.toml_text import format_toml
from crowd.config import aliases
from crowd.config.loader import load_file, read_toml_file

RELEASED = "f6f02491d9614ddcd0b617181f5c2278eb86f911"
RELEASED_0_2 = "abe04818553f2cd274e67cc7c1e81934fce43dca"
RELEASED_0_3 = "737c88207b51c6c3e70686b97318ebde2a783427"
_ROOT = Path(__file__).parents[1]


def lack(commit: str = RELEASED) -> str | None:
    """Return the reason why the released tree is unavailable, or None."""
    found = subprocess.run(
        ["git", "cat-file", "-e", f"{commit}^{{commit}}"], cwd=_ROOT, capture_output=True, check=False
    )  # fmt: skip
    if found.returncode == 0:
        return None
    return f"commit {commit[:7]} is not in the git history; is this a shallow clone?"


def unpack(directory: Path, commit: str = RELEASED) -> None:
    """Extract the released tree into `directory`."""
    archive = subprocess.run(["git", "archive", commit], cwd=_ROOT, capture_output=True, check=True)  # fmt: skip
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as packed:
        packed.extractall(directory, filter="data")


def use_old_names(file: Path) -> None:
    """Rewrite the node and cluster settings in a file from `crowd init` so that releases read it."""
    content, node = read_toml_file(file), load_file(file).node
    content["node"] |= {"listen": list(node.http), "peer": node.peer, "admin": node.admin}
    for table in content.keys() & {"node", "cluster", "limits"}:
        content[table] = aliases.with_old_keys(content[table], table)
    file.write_text(format_toml(content), "utf-8")
