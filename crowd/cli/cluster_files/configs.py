"""Names, ports and configuration tables of generated nodes. No I/O.

Nodes are named a, b, c and so on. Each uses three consecutive ports: for producers, for peers, and
(on loopback, without `--admin`) for the admin API. Nodes on the same host are ten ports apart.
"""

from __future__ import annotations

import string
from typing import Any, Final

import msgspec

from crowd.config.aliases import with_new_names
from crowd.config.configuration import CATCH_ALL_PATH
from crowd.config.loader import upstream_tables
from crowd.config.shared_file import CLUSTER_KEYS, PEER_ADDRESS

NODES_MAX: Final = 9
"""Every entry needs a quorum, so a larger cluster would wait for more than five nodes."""

DEFAULT_PORT: Final = 2104
"""The default producer port. The next two are the peer port and the admin port."""

PORT_STRIDE: Final = 10

TOKEN_FILE: Final = "admin.token"  # noqa: S105  a file name
"""The cluster's admin token, which only a shared file refers to."""

LOOPBACK: Final = frozenset({"127.0.0.1", "localhost", "::1"})


class NewClusterSettings(msgspec.Struct, frozen=True):
    """Parameters of a cluster to generate.

    ``hosts`` has one entry for all nodes, or one per node. ``extra`` is merged into each
    configuration; the generated node and cluster settings take precedence.
    """

    cluster: str = "crowd"
    nodes: int = 3
    hosts: tuple[str, ...] = ("127.0.0.1",)
    port: int = DEFAULT_PORT
    upstream: str | None = None
    extra: dict[str, Any] = msgspec.field(default_factory=dict)
    stored_paths: tuple[str, ...] = ()
    is_single_file: bool = False
    admin: str | None = None
    data_dir: str | None = None


class NewNodeAddress(msgspec.Struct, frozen=True):
    name: str
    host: str
    port: int
    admin: str | None = None
    data_dir: str | None = None

    @property
    def peer_address(self) -> str:
        return _format_address(self.host, self.port + 1)

    def listen_address(self, port: int) -> str:
        """Return the address to bind for `port`: loopback for a local node, else all interfaces."""
        any_host = "::" if ":" in self.host else ""
        return _format_address(self.host if self.host in LOOPBACK else any_host, port)


def _format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def assign_node_names_and_ports(settings: NewClusterSettings) -> tuple[NewNodeAddress, ...]:
    """Return each node's name, host and port; raise ValueError if `settings` is invalid."""
    if not 1 <= settings.nodes <= NODES_MAX:
        raise ValueError(f"--nodes: found {settings.nodes}; expected 1 to {NODES_MAX}")
    if len(settings.hosts) not in {1, settings.nodes}:
        raise ValueError(
            f"--host: found {len(settings.hosts)} values; expected 1 or {settings.nodes}"
        )
    stride = PORT_STRIDE if len(settings.hosts) == 1 else 0
    if not 1 <= settings.port <= 65_535 - 2 - stride * (settings.nodes - 1):
        raise ValueError(
            f"--port: found {settings.port}; expected a port that keeps all nodes' ports between 1 and 65535"
        )
    for flag, value in (("--admin", settings.admin), ("--data-dir", settings.data_dir)):
        if value is not None and len(set(settings.hosts)) < settings.nodes:
            raise ValueError(f"{flag}: found nodes on the same host; expected one --host per node")
    hosts = settings.hosts * settings.nodes if stride else settings.hosts
    return tuple(
        NewNodeAddress(
            string.ascii_lowercase[number],
            hosts[number],
            settings.port + stride * number,
            settings.admin,
            settings.data_dir,
        )
        for number in range(settings.nodes)
    )


def build_node_config(
    settings: NewClusterSettings, node: NewNodeAddress, nodes: tuple[NewNodeAddress, ...]
) -> dict[str, Any]:
    own = node_table(node)
    del own[PEER_ADDRESS]
    cluster = {
        "name": settings.cluster,
        "peers": {other.name: other.peer_address for other in nodes},
        **{key: own.pop(key) for key in CLUSTER_KEYS},
        "ca_file": "authority.pem",
    }
    generated = {"node": {"name": node.name, **own}, "cluster": cluster}
    return deep_merge(_common_tables(settings), generated)


def build_shared_config(
    settings: NewClusterSettings, nodes: tuple[NewNodeAddress, ...]
) -> dict[str, Any]:
    generated = {
        "node": {"admin_token": f"file:{TOKEN_FILE}"},
        "nodes": {node.name: node_table(node) for node in nodes},
        # Last, because a file that is cut after one node's table would make that node a cluster.
        "cluster": {"name": settings.cluster, "ca_file": "authority.pem"},
    }
    return deep_merge(_common_tables(settings), generated)


def node_table(node: NewNodeAddress) -> dict[str, Any]:
    """Return a node's ``[nodes.NAME]`` table."""
    return {
        "data_dir": node.data_dir or node.name,
        "listen": [node.listen_address(node.port)],
        "peer": node.listen_address(node.port + 1),
        "admin": node.admin or f"127.0.0.1:{node.port + 2}",
        PEER_ADDRESS: node.peer_address,
        "certificate": f"{node.name}.pem",
        "private_key": f"{node.name}.key",
    }


def _common_tables(settings: NewClusterSettings) -> dict[str, Any]:
    defaults: dict[str, Any] = {"route": [{"path": CATCH_ALL_PATH}]}
    if settings.upstream is not None:
        defaults = upstream_tables(settings.upstream, settings.stored_paths)
    # With its old names, `extra` would conflict with the generated keys instead of yielding to them.
    return deep_merge(defaults, with_new_names(settings.extra))


def deep_merge(defaults: dict[str, Any], overrides: dict[str, Any]) -> dict[str, Any]:
    """Merge two dicts recursively. On a conflict, `overrides` wins."""
    result = dict(defaults)
    for key, value in overrides.items():
        base = result.get(key)
        if isinstance(base, dict) and isinstance(value, dict):
            result[key] = deep_merge(base, value)
        else:
            result[key] = value
    return result
