"""Source trees of released versions, extracted from git history.

The changelog's headings are the only list of releases. Recording a release's commit there makes it
`PREVIOUS`, which the upgrade tests start from. Tests of an old format name their version.
"""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from pathlib import Path

from crowd.cli.toml_text import format_toml
from crowd.config import aliases
from crowd.config.files import read_toml_file
from crowd.config.loader import load_file

_ROOT = Path(__file__).parents[1]

HEADING = re.compile(
    r"^## (?P<version>\d+\.\d+\.\d+) "
    r"\((?P<date>\d{4}-\d\d-\d\d)(?:, commit (?P<commit>[0-9a-f]{7,40}))?\)$",
    re.MULTILINE,
)
CHANGELOG = (_ROOT / "CHANGELOG.md").read_text("utf-8")
COMMITS = {
    each["version"]: each["commit"] for each in HEADING.finditer(CHANGELOG) if each["commit"]
}
"""The commit of each earlier release, newest first."""

PREVIOUS = next(iter(COMMITS))


def lack(version: str = PREVIOUS) -> str | None:
    """Return the reason why a release's tree is unavailable, or None."""
    try:
        _git("cat-file", "-e", f"{COMMITS[version]}^{{commit}}")
    except FileNotFoundError, subprocess.CalledProcessError:
        return (
            f"release {version} is not in the git history; is this a shallow clone or an archive?"
        )
    return None


def unpack(directory: Path, revision: str = PREVIOUS) -> None:
    """Extract the tree of a release, or of any git revision, into `directory`."""
    archive = _git("archive", COMMITS.get(revision, revision))
    with tarfile.open(fileobj=io.BytesIO(archive)) as packed:
        packed.extractall(directory, filter="data")


def read_text(path: str, version: str = PREVIOUS) -> str:
    """Return one file of a release."""
    return _git("show", f"{COMMITS[version]}:{path}").decode()


def use_old_names(file: Path) -> None:
    """Rewrite the node, cluster and route keys of a `crowd init` file so that releases read it."""
    content, node = read_toml_file(file), load_file(file).node
    content["node"] |= {"listen": list(node.http), "peer": node.peer, "admin": node.admin}
    for table in content.keys() & {"node", "cluster", "limits"}:
        content[table] = aliases.with_old_keys(content[table], table)
    if "route" in content:
        content["route"] = [aliases.with_old_keys(route, "route") for route in content["route"]]
    file.write_text(format_toml(content), "utf-8")


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=_ROOT, capture_output=True, check=True).stdout
