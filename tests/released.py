"""Source tree of the released version, extracted from git history."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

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
