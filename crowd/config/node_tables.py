"""The ``[node]``, ``[cluster]`` and ``[limits]`` settings, and cross-checks of their keys."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import msgspec

from crowd.config import options, value_types
from crowd.config.table_reader import TableReader, format_for_error
from crowd.model.definition import IdempotencyKeyLimits

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.environment import VariableUse


class ProducerPortTLS(msgspec.Struct, frozen=True):
    """TLS settings for the producers' ``tls:`` listeners. All files are PEM.

    ``client_authority`` is the CA for client certificates. ``client_certificate`` says whether one
    is mandatory (``require``) or optional (``ask``).
    """

    certificate: str
    private_key: str
    client_authority: str | None
    client_certificate: str


class NodeSettings(msgspec.Struct, frozen=True):
    """The ``[node]`` settings. ``http``, ``peer`` and ``admin`` are Twisted endpoint strings.

    - ``http``: each entry may be prefixed with ``haproxy:`` and ``tls:`` (see `parse_listener`).
    - ``balancers``: the networks that may connect to ``haproxy:`` listeners.
    - ``tls``: the settings for ``tls:`` listeners.
    - ``hosts``: the accepted Host names. If empty, any is accepted.
    - ``trusted_proxies``: proxies trusted to report the client address in header ``proxy_field``.
    - ``workers``: the number of processes that serve producers. With 0, the main process does.
    - ``admin_token``: a reference to the cluster's shared admin token; a file's path is absolute.
    - ``options``: see `crowd.config.options`.
    """

    name: str
    directory: str
    http: tuple[str, ...]
    hosts: tuple[str, ...]
    peer: str | None
    admin: str
    trusted_proxies: tuple[str, ...] = ()
    proxy_field: str = "X-Forwarded-For"
    balancers: tuple[str, ...] = ()
    tls: ProducerPortTLS | None = None
    workers: int = 0
    admin_token: str | None = None
    options: tuple[tuple[str, str], ...] = ()
    access_log: str | None = None
    access_log_format: str = "json"

    @property
    def may_bootstrap(self) -> bool:
        return options.INITIAL_STATE.value_or_default(self) == "new"


class ClusterSettings(msgspec.Struct, frozen=True):
    """The ``[cluster]`` settings: each member's ``host:port``, and the TLS files for peers."""

    name: str
    peers: dict[str, str]
    certificate: str
    private_key: str
    authority: str


class NodeResourceLimits(msgspec.Struct, frozen=True):
    """The ``[limits]`` settings: a node's resource limits and timeouts."""

    body_bytes: int
    in_flight_bytes: int
    backlog_bytes: int
    backlog_messages: int
    retention_us: int
    acknowledge_within_s: float
    reads: int
    idle_s: float = 75.0
    options: tuple[tuple[str, str], ...] = ()


def read_node(table: TableReader, *, in_cluster: bool) -> NodeSettings:
    fields = options.NODE.parse_to_struct_kwargs(table, in_cluster=in_cluster)
    if fields["tls"] is not None:
        fields["tls"] = ProducerPortTLS(**fields["tls"])
    kind, _, path = (fields["admin_token"] or "").partition(":")
    if kind == "file":
        fields["admin_token"] = f"file:{table.report.directory.absolute() / path}"
    node = NodeSettings(**fields)
    listeners = [value_types.parse_listener(text) for text in node.http]
    has_tls_listener = any(each.is_tls for each in listeners)
    if node.tls is None and has_tls_listener:
        expected = "certificate and private_key, because node.listen has a tls: listener"
        table.add_problem("tls", expected)
    if node.tls is not None and not has_tls_listener:
        table.add_problem(
            "listen", 'a listener such as "tls:0.0.0.0:2443", because node.tls is set'
        )
    if bool(node.balancers) != any(each.is_proxied for each in listeners):
        expected = "a list of networks if node.listen has a haproxy: listener, otherwise no value"
        table.add_problem("balancers", expected)
    if node.workers and not all(value_types.is_shareable_by_workers(e.endpoint) for e in listeners):
        table.add_problem("listen", "only tcp: and unix: listeners, because node.workers is set")
    if not node.trusted_proxies:
        table.warn_no_effect("client_ip_header", "node.trusted_proxies is empty")
    if node.access_log is None:
        table.warn_no_effect("access_log_format", "node.access_log is not set")
    if node.peer is not None and not in_cluster:
        table.add_problem("peer", "no value, because there is no [cluster] table")
    table.check_unknown_keys()
    return node


def shared_port_warnings(node: NodeSettings) -> Iterator[str]:
    """Warn of two options with one port. A flag may still separate them, so the file is valid."""
    endpoints = [("listen", value_types.parse_listener(each).endpoint) for each in node.http]
    endpoints += [("admin", node.admin), ("peer", node.peer or "")]
    bound = [(key, text, x) for key, text in endpoints if (x := value_types.tcp_address(text))]
    for (key, text, (host, port)), (other, other_text, address) in combinations(bound, 2):
        is_same_family = text.startswith("tcp6") == other_text.startswith("tcp6")
        overlaps = is_same_family and (host == address[0] or not (host and address[0]))
        if key != other and port and port == address[1] and overlaps:
            yield f"node {node.name} would not start: node.{key} and node.{other} both use port {port}; change one"


def read_cluster(table: TableReader, node: NodeSettings) -> ClusterSettings:
    """Read the ``[cluster]`` table, which must list `node` as a member."""
    cluster = ClusterSettings(**options.CLUSTER.parse_to_struct_kwargs(table))
    if cluster.peers and node.name and node.name not in cluster.peers:
        table.add_problem("peers", f"an entry for this node, {format_for_error(node.name)}")
    table.check_unknown_keys()
    return cluster


def read_limits(
    table: TableReader, node: NodeSettings
) -> tuple[NodeResourceLimits, IdempotencyKeyLimits, list[VariableUse]]:
    """Read ``[limits]`` into the node's limits, the cluster-wide idempotency key limits, and their variables."""
    has_retain = options.RETAIN.value_or_default(node) is not None
    limits = NodeResourceLimits(
        **options.LIMITS.parse_to_struct_kwargs(table, has_retain=has_retain)
    )
    first_variable = len(table.report.variables)
    key_limits = IdempotencyKeyLimits(**options.IDEMPOTENCY_LIMITS.parse_to_struct_kwargs(table))
    if not key_limits.count_max:
        table.warn_no_effect("idempotency_window", "limits.idempotency_keys is 0")
    if 0 < limits.in_flight_bytes < limits.body_bytes:
        table.add_problem(
            "in_flight", "at least limits.max_body_size, so that the largest body fits"
        )
    table.check_unknown_keys()
    return limits, key_limits, table.report.variables[first_variable:]
