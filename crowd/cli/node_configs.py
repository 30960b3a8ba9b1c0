"""Reads node configurations for the command line: admin URLs and token paths.

The files may describe nodes on several machines, including this one.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from crowd.admin.token import FILE_NAME
from crowd.cli.terminal import print_error
from crowd.config.loader import load_node_settings
from crowd.config.value_types import admin_url, split_address
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.loader import Configuration

LOOPBACK: Final = "http://127.0.0.1:"


def load_token_files_by_admin_url(
    files: Iterable[Path], *, ignore_invalid: bool = False
) -> dict[str, Path]:
    """Load configuration files; return the token file of each valid one's nodes by admin URL.

    An invalid file is skipped with a warning. If no file is usable, raises the first error:
    ConfigurationError, or ValueError for an unusable admin endpoint. With `ignore_invalid`, the files
    may belong to another project, and invalid ones are skipped silently.
    """
    token_files: dict[str, Path] = {}
    problems: list[Exception] = []
    for file in files:
        try:
            nodes = [(_node_admin_url(each), each.node) for each in load_node_settings(file)]
        except (ConfigurationError, ValueError) as error:
            problems.append(error)
            continue
        # Admin ports are on loopback by default, so nodes on different machines can have the same
        # URL. The node whose token file exists on this machine wins.
        for url, node in nodes:
            token = Path(node.directory) / FILE_NAME
            if url not in token_files or token.is_file():
                token_files[url] = token
    if problems and not ignore_invalid:
        if not token_files:
            raise problems[0]
        for problem in problems:
            print_error(f"WARNING: skipping a node: {problem}")
    return token_files


def _node_admin_url(configuration: Configuration) -> str:
    """Return a node's admin URL, using its peer host if it listens on all interfaces."""
    node, cluster = configuration.node, configuration.cluster
    url = admin_url(node.admin)
    if cluster is None or "interface=" in node.admin:
        return url
    host, _ = split_address(cluster.peers[node.name])
    return url.replace(LOOPBACK, f"http://{f'[{host}]' if ':' in host else host}:")
