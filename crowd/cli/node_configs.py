"""Reads node configurations for the command line: admin URLs and token paths.

The files may describe nodes on several machines, including this one.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.admin.token import FILE_NAME
from crowd.cli.terminal import print_error
from crowd.config.encoding import decode_text_file
from crowd.config.file_schema import file_schema
from crowd.config.loader import load_node_settings
from crowd.config.value_types import admin_url, split_address
from crowd.model.errors import ConfigurationError
from crowd.node.config_record import read_recorded_files
from crowd.storage.journal import DiskFileSystem

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.configuration import Configuration

LOOPBACK: Final = "http://127.0.0.1:"

_TABLE_OR_KEY: Final = re.compile(r"^[ \t]*+(?:\[++ *+([\w.-]++) *+]|([\w.-]++) *+=)", re.MULTILINE)
_NODE_KEY_DEPTH: Final = {"node": 1, "nodes": 2}
"""Where the name of a setting is in a dotted key: ``node.admin`` and ``nodes.a.admin``."""


class TokenSources(NamedTuple):
    """The file of a node's own token, and its ``node.admin_token``."""

    own: Path
    shared: str | None


def load_token_sources_by_admin_url(
    files: Iterable[Path], *, ignore_foreign: bool = False
) -> dict[str, TokenSources]:
    """Load configuration files; return the tokens of each valid one's nodes by admin URL.

    An invalid file is skipped with a warning. If no file is usable, raises the first error:
    ConfigurationError, or ValueError for an unusable admin endpoint. With `ignore_foreign`, an
    invalid file that seems to belong to another project is skipped silently.
    """
    sources: dict[str, TokenSources] = {}
    problems: list[Exception] = []
    for file in files:
        try:
            nodes = [(_node_admin_url(each), each.node) for each in load_node_settings(file)]
        except (ConfigurationError, ValueError) as error:
            if not ignore_foreign or _seems_to_configure_a_node(file):
                problems.append(error)
            continue
        # Admin ports are on loopback by default, so nodes on different machines can have the same
        # URL. The node whose token file exists on this machine wins.
        for url, node in nodes:
            token = Path(node.directory) / FILE_NAME
            if url not in sources or token.is_file():
                sources[url] = TokenSources(token, node.admin_token)
    if problems:
        if not sources:
            raise problems[0]
        for problem in problems:
            print_error(f"WARNING: skipping a node: {problem}")
    return sources


def recorded_admin_url(data_dir: Path) -> str | None:
    """Return the admin URL with which a node last ran, if known. Raises ValueError unless TCP."""
    files = read_recorded_files(DiskFileSystem(), str(data_dir))
    return admin_url(files[-1].admin) if files and files[-1].admin else None


def _seems_to_configure_a_node(file: Path) -> bool:
    """Judge by the name and the text, because the file may not be valid TOML.

    Other programs have a ``[node]`` table too, so that alone does not decide. The file must also have
    a route or a consumer, or else use mostly crowd's names.
    """
    if file.name == "crowd.toml":
        return True
    try:
        content = file.read_bytes()
    except OSError:
        return False
    try:
        text = decode_text_file(content)
    except ValueError:
        text = content.decode("latin-1")
    keys = list(_dotted_keys(text))
    tables = {key[0] for key in keys}
    if tables.isdisjoint(_NODE_KEY_DEPTH):
        return False  # even if it is crowd's, its node has the default admin port
    if not tables.isdisjoint({"route", "consumer"}):
        return True
    known_tables = file_schema()["properties"]
    known_settings = {
        *known_tables["node"]["properties"],
        *known_tables["nodes"]["additionalProperties"]["properties"],
    }
    settings = {
        key[depth] for key in keys if 0 < (depth := _NODE_KEY_DEPTH.get(key[0], 0)) < len(key)
    }
    tables -= _NODE_KEY_DEPTH.keys()
    unknown_count = len(tables - known_tables.keys()) + len(settings - known_settings)
    return unknown_count == 0 or 2 * unknown_count < len(tables) + len(settings)


def _dotted_keys(text: str) -> Iterator[list[str]]:
    """Yield the parts of each table's name, and of each key's name within its table."""
    table: list[str] = []
    for header, key in _TABLE_OR_KEY.findall(text):
        if header:
            table = header.split(".")
        yield [*table, *key.split(".")] if key else table


def _node_admin_url(configuration: Configuration) -> str:
    """Return a node's admin URL, using its peer host if it listens on all interfaces."""
    node, cluster = configuration.node, configuration.cluster
    url = admin_url(node.admin)
    if cluster is None or "interface=" in node.admin:
        return url
    host, _ = split_address(cluster.peers[node.name])
    return url.replace(LOOPBACK, f"http://{f'[{host}]' if ':' in host else host}:")
