"""Writes the CA, certificates and configuration of a new cluster.

Each node gets its own configuration file, which scripts rely on, unless `--single-file` asks for one
that all nodes share. Never both: one copy would become stale.
"""

from __future__ import annotations

import secrets
import shutil
from typing import TYPE_CHECKING

from crowd.admin.token import TOKEN_BYTES
from crowd.cli.cluster_files.configs import (
    TOKEN_FILE,
    NewClusterSettings,
    assign_node_names_and_ports,
    build_node_config,
    build_shared_config,
)
from crowd.cli.cluster_files.directory import (
    CA_KEY_FILE,
    SHARED_FILE,
    create_files,
)
from crowd.cli.toml_text import format_toml
from crowd.config.loader import (
    from_text,
)
from crowd.config.outline import CLUSTER_MARKER
from crowd.config.shared_file import NodeSelection
from crowd.peers.certificates import create_cluster_ca, create_node_certificate

if TYPE_CHECKING:
    from pathlib import Path


def free_disk_bytes(directory: Path) -> int:
    """Return the free bytes of the file system for `directory`, which need not exist yet."""
    existing = next(each for each in (directory, *directory.absolute().parents) if each.exists())
    return shutil.disk_usage(existing).free


def write_cluster_files(
    directory: Path, settings: NewClusterSettings, *, free_bytes: int = 0
) -> list[Path]:
    """Write a cluster's files to `directory`; return the configurations' paths.

    `free_bytes` is the free disk space. If it is at least twice the backlog limit, `node.retain` is
    set to half of that limit: delivered messages are then kept for a day, in at most as much disk
    space as the backlog.

    Raises ValueError or ConfigurationError for invalid settings, before anything is written, and
    DataDirectoryError if one of the files already exists.
    """
    nodes = assign_node_names_and_ports(settings)
    contents = {f"{node.name}.toml": build_node_config(settings, node, nodes) for node in nodes}
    if settings.is_single_file:
        contents = {SHARED_FILE: build_shared_config(settings, nodes)}
    texts = {}
    for node, (name, content) in zip(nodes, contents.items(), strict=False):
        source, selection = str(directory / name), NodeSelection(node.name)
        limits = from_text(format_toml(content), source, directory, selection).limits
        if free_bytes >= 2 * limits.backlog_bytes:
            # Set under [node], not [limits]: users append a [limits] table to these files.
            content["node"].setdefault("retain", f"{limits.backlog_bytes // 2 >> 20} MiB")
        texts[name] = f"{CLUSTER_MARKER}\n\n{format_toml(content)}"
    authority, authority_key = create_cluster_ca(settings.cluster)
    files: dict[str, bytes] = {"authority.pem": authority, CA_KEY_FILE: authority_key}
    for node in nodes:
        files[f"{node.name}.pem"], files[f"{node.name}.key"] = create_node_certificate(
            authority, authority_key, settings.cluster, node.name, [node.host]
        )
    if settings.is_single_file:
        files[TOKEN_FILE] = f"{secrets.token_hex(TOKEN_BYTES)}\n".encode()
    files |= {name: text.encode() for name, text in texts.items()}
    directory.mkdir(parents=True, exist_ok=True)
    create_files(directory, files)
    return [directory / name for name in texts]
