"""Reads a cluster's configuration directory, and creates files in it without overwriting any."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from crowd.cli.cluster_files.configs import (
    TOKEN_FILE,
    NewClusterSettings,
)
from crowd.config.files import read_toml_file
from crowd.config.loader import (
    load_node_settings,
)
from crowd.model.errors import DataDirectoryError

if TYPE_CHECKING:
    from pathlib import Path

SHARED_FILE: Final = "cluster.toml"

CA_KEY_FILE: Final = "authority.key"


def read_cluster_settings_and_peers(directory: Path) -> tuple[NewClusterSettings, dict[str, str]]:
    """Return the settings that a new node copies from the first file, and addresses by node name."""
    clusters: set[str] = set()
    peers: dict[str, str] = {}
    paths = sorted(directory.glob("*.toml"))
    for path, configuration in ((p, each) for p in paths for each in load_node_settings(p)):
        if configuration.cluster is None:
            raise DataDirectoryError(
                f"{path}: found no [cluster] table; expected the configuration of a cluster member"
            )
        clusters.add(configuration.cluster.name)
        peers[configuration.node.name] = configuration.cluster.peers[configuration.node.name]
    if len(clusters) != 1:
        found = " and ".join(sorted(clusters)) or "no configuration"
        raise DataDirectoryError(
            f"{directory}: found {found}; expected the *.toml files of exactly one cluster"
        )
    content = read_toml_file(paths[0])
    extra = {key: value for key, value in content.items() if key not in {"node", "cluster"}}
    extra["node"] = {
        key: value
        for key, value in content.get("node", {}).items()
        if key in {"retain", "admin_token"}
    }
    return NewClusterSettings(cluster=clusters.pop(), extra=extra), peers


def create_files(directory: Path, files: dict[str, bytes]) -> None:
    for name in files:
        if (directory / name).exists():
            raise DataDirectoryError(
                f"{directory / name}: file already exists; refusing to overwrite it"
            )
    for name, content in files.items():
        create_file(directory / name, content)


def create_file(path: Path, content: bytes) -> None:
    # Set the mode at creation, so that others can never read a private key or the token.
    mode = 0o600 if ".key" in path.suffixes or path.name == TOKEN_FILE else 0o644
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
