"""Writes the files of an additional node, with a certificate from the cluster's CA.

That does not make it a member: membership is recorded in the cluster's log.
"""

from __future__ import annotations

import re
import shutil
from typing import TYPE_CHECKING, Any, Final

from crowd.cli.cluster_files.certificates import issue_node_certificate
from crowd.cli.cluster_files.configs import (
    DEFAULT_PORT,
    PORT_STRIDE,
    NewNodeAddress,
    build_node_config,
    node_table,
)
from crowd.cli.cluster_files.directory import (
    create_files,
    read_cluster_settings_and_peers,
)
from crowd.cli.toml_text import format_toml
from crowd.config.aliases import with_new_names
from crowd.config.encoding import decode_text_file
from crowd.config.files import read_toml_file
from crowd.config.loader import (
    from_text,
)
from crowd.config.outline import CLUSTER_MARKER, split_end_marker
from crowd.config.shared_file import PEER_ADDRESS, NodeSelection, node_names
from crowd.config.value_types import parse_listener, split_address
from crowd.model.errors import DataDirectoryError
from crowd.storage.atomic_file import OWNER_ONLY, Durability, staged_file

if TYPE_CHECKING:
    from pathlib import Path

_INHERITED_KEYS: Final = (
    "initial_state",
    "tls",
    "balancers",
    "trusted_proxies",
    "client_ip_header",
    "allowed_hosts",
)
"""The keys of ``[node]`` that describe how a node starts, and how producers reach it, apart from ``listen``."""

_PORT: Final = re.compile(r"(?:^|(?<=:))\d+(?=$|:[a-z]+=)")
"""The port of a listener, as in ``tls:0.0.0.0:2443`` or ``tcp:2104:interface=10.0.0.1``."""


def write_new_node_files(
    directory: Path,
    name: str,
    host: str,
    port: int | None,
    admin: str | None = None,
    *,
    data_dir: str | None = None,
) -> Path:
    """Write a new node's files to a cluster's `directory`; return its configuration's path.

    Its `cluster.peers` are the nodes configured in the directory, plus itself. Settings other than
    its name, ports and certificate are copied from the first configuration. `port` is its producer
    port; None picks the next block after the other nodes on its host. In a directory with a shared
    file, the node's table is appended to that file instead.

    Raises ValueError or ConfigurationError for an invalid node, and DataDirectoryError if the directory
    lacks a cluster or its CA, or already has one of the node's files. Nothing is written in those
    cases.
    """
    settings, peers = read_cluster_settings_and_peers(directory)
    if port is None:
        port = _next_producer_port(peers, host)
    if not 1 <= port <= 65_535 - 2:
        raise ValueError(f"--port: found {port}; expected 1 to {65_535 - 2}")
    node = NewNodeAddress(name, host, port, admin, data_dir)
    if name in peers:
        raise DataDirectoryError(f"{directory}: node {name} already exists")
    paths, first_address = sorted(directory.glob("*.toml")), next(iter(peers.values()))
    for path in paths:
        if node_names(read_toml_file(path)):
            _add_node_to_shared_file(path, settings.cluster, node, first_address)
            return path
    content = build_node_config(settings, node, ())
    first = with_new_names(read_toml_file(paths[0])).get("node", {})
    content["node"] |= _inherited_keys(first, first_address, node)
    content["cluster"]["peers"] = peers | {name: node.peer_address}
    path = directory / f"{name}.toml"
    _, marker = split_end_marker(decode_text_file(paths[0].read_bytes()))
    text = f"{CLUSTER_MARKER}\n\n{format_toml(content)}{marker}"
    from_text(text, str(path), directory)
    files = issue_node_certificate(directory, settings.cluster, name, host)
    create_files(directory, files | {path.name: text.encode()})
    return path


def _add_node_to_shared_file(
    path: Path, cluster: str, node: NewNodeAddress, first_address: str
) -> None:
    """Append a node's table, keeping the file's comments, and write its certificate and key."""
    content = with_new_names(read_toml_file(path))
    if "peers" in content["cluster"]:
        raise DataDirectoryError(
            f"{path}: cannot add a node to cluster.peers; replace it with a {PEER_ADDRESS} in each [nodes.NAME]"
        )
    common = content.get("node", {})
    first = with_new_names(next(iter(content["nodes"].values())), "node")
    own = node_table(node) | _inherited_keys(common | first, first_address, node)
    own = {key: value for key, value in own.items() if common.get(key) != value}
    table = format_toml({"nodes": {node.name: own}})
    # Validates the new node without routes and consumers, whose variables only the nodes may have.
    own_cluster = {"name": cluster, "ca_file": "authority.pem"}
    alone = {"node": common, "cluster": own_cluster, "nodes": {node.name: own}}
    from_text(format_toml(alone), str(path), path.parent, NodeSelection(node.name))
    body, marker = split_end_marker(decode_text_file(path.read_bytes()))
    text = f"{body}\n{table}{marker}"
    files = issue_node_certificate(path.parent, cluster, node.name, node.host)
    with staged_file(path.resolve(), text.encode(), Durability.NONE, mode=OWNER_ONLY) as part:
        read_toml_file(part)  # fails if `nodes` is an inline table, which cannot be extended
        shutil.copymode(path, part)
        create_files(path.parent, files)


def _inherited_keys(
    table: dict[str, Any], peer_address: str, node: NewNodeAddress
) -> dict[str, Any]:
    """Return the keys with which `node` starts and serves producers as an existing node does.

    `table` and `peer_address` are the existing node's. If it has a TLS or PROXY protocol listener,
    its listeners are copied, with their ports shifted as the peer port is.
    """
    inherited: dict[str, Any] = {key: table[key] for key in _INHERITED_KEYS if key in table}
    written = table.get("listen", [])
    listeners = [str(each) for each in (written if isinstance(written, list) else [written])]
    if any(each.is_tls or each.is_proxied for each in map(parse_listener, listeners)):
        host, peer_port = split_address(peer_address)
        shift = node.port + 1 - peer_port
        own_host = re.compile(rf"(?<![\w.]){re.escape(host)}(?![\w.])")
        inherited["listen"] = [
            own_host.sub(node.host, _PORT.sub(lambda port: str(int(port[0]) + shift), each))
            for each in listeners
        ]
    return inherited


def _next_producer_port(peers: dict[str, str], host: str) -> int:
    """Return the producer port for a new node on `host`, after those of `peers` on that host."""
    used = [port - 1 for at, port in map(split_address, peers.values()) if at == host]
    return max(used) + PORT_STRIDE if used else DEFAULT_PORT
