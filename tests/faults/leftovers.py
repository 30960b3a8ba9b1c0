"""Cleanup of the mounts, network namespaces and links left by a killed run.

Their names contain the run's pid, which identifies those of dead runs.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

SPACE = "crowdfault"
LINK = "crf"
"""Short, because an interface name, with pid and node letter, has at most 15 characters."""
MOUNT = "crowd-faults"

_SPACE = re.compile(rf"{SPACE}-(\d+)-\w+")
_LINK = re.compile(rf"{LINK}(\d+)[a-z]?")
_MOUNT = re.compile(rf"{MOUNT}-(\d+) (\S+) ")


def quietly(*command: str) -> None:
    """Run a cleanup command and ignore failure, since its target may be gone already."""
    subprocess.run(command, check=False, capture_output=True, timeout=30)


def unmount(directory: str | Path) -> None:
    """Unmount lazily; do nothing if the directory is not mounted."""
    quietly("umount", "-l", str(directory))


def sweep() -> None:
    """Remove the resources of dead runs. Does nothing without root."""
    if os.geteuid():
        return
    for name in _names(Path("/run/netns")):
        if _is_dead(_SPACE.fullmatch(name)):
            quietly("ip", "netns", "del", name)
    for name in _names(Path("/sys/class/net")):
        if _is_dead(_LINK.fullmatch(name)):
            quietly("ip", "link", "del", name)
    for line in Path("/proc/mounts").read_text("utf-8").splitlines():
        found = _MOUNT.match(line)
        if found is not None and _is_dead(found):
            unmount(found[2])


def _names(directory: Path) -> list[str]:
    return [path.name for path in directory.iterdir()] if directory.is_dir() else []


def _is_dead(found: re.Match[str] | None) -> bool:
    return found is not None and not Path(f"/proc/{found[1]}").exists()
