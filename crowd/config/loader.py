"""Loads a node's TOML configuration into frozen values, reporting all problems at once.

Keys are declared in `crowd.config.options`; this module validates consistency across tables. Routes
and consumers use the log's own types (`crowd.model.definition`), because a node proposes them
verbatim. The ledger resolves differences between nodes' files.

Relative paths are resolved against the file's directory, and every path in a `Configuration` is
absolute, since a daemon changes its working directory. Paths in a consumer must already be absolute
in the file, because its definition is identical on every node.
"""

from __future__ import annotations

import hashlib
import re
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.config import definition_tables, options, value_types
from crowd.config.definition_tables import read_notify_table, read_route
from crowd.config.destinations import destination_of
from crowd.config.encoding import decode_text_file
from crowd.config.intake_tables import check_get_reply_and_handshake, warn_if_query_is_not_delivered
from crowd.config.key_format import has_unquoted_record_keys, with_quoted_record_keys
from crowd.config.node_tables import (
    ClusterSettings,
    Limits,
    NodeSettings,
    read_cluster,
    read_limits,
    read_node,
)
from crowd.config.policy import AdmissionPolicy  # noqa: TC001  needed at runtime to decode a Configuration
from crowd.config.policy_tables import (
    drop_settings_that_need_storage,
    read_policy,
    with_event_id_selectors,
)
from crowd.config.table_reader import (
    ConfigReport,
    EffectiveSetting,
    TableReader,
    format_for_error,
    format_toml,
    format_url_redacted,
)
from crowd.model.codec import pack
from crowd.model.definition import (
    CONSUMERS_MAX,
    ROUTES_MAX,
    ConsumerDefinition,
    IdempotencyKeyLimits,
    RouteDefinition,
    definition_as_cbor_values,
)
from crowd.model.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

CATCH_ALL_PATH: Final = "/<path:rest>"
"""The catch-all route, which is the default if the file defines no routes."""

_CATCH_ALL: Final = re.compile(r"/<path:\w+>/?")


class Configuration(msgspec.Struct, frozen=True):
    """A parsed configuration file.

    ``routes``, ``consumers`` and ``idempotency`` (the idempotency key limits from ``[limits]``) are
    cluster-wide and replicated through the log. ``policies`` has an entry for each route with
    admission checks, responses of its own or policy options. ``notify`` is the webhook for alerts.

    ``pass_through`` are the routes with ``store = false``. They are not among ``routes``: no
    message refers to them, so they stay out of the log and need neither a quorum nor a log format.

    ``file_hash`` covers only the routes of both kinds, consumers, ``idempotency`` and policies.
    ``legacy_file_hash`` is the hash that crowd 0.2.0 computes for the same file, if the default of
    ``key_format`` makes it differ.
    """

    node: NodeSettings
    cluster: ClusterSettings | None
    limits: Limits
    routes: tuple[RouteDefinition, ...]
    consumers: tuple[ConsumerDefinition, ...]
    idempotency: IdempotencyKeyLimits
    file_hash: bytes
    policies: tuple[AdmissionPolicy, ...] = ()
    notify: ConsumerDefinition | None = None
    pass_through: tuple[RouteDefinition, ...] = ()
    legacy_file_hash: bytes = b""

    @property
    def cluster_name(self) -> str:
        """The cluster's name, which for a single-node cluster is the node's name."""
        return self.cluster.name if self.cluster is not None else self.node.name


def load_file(path: str | Path) -> Configuration:
    """Load the file at `path`, or raise ConfigurationError listing every problem."""
    return from_text(_read_config_file(Path(path)), str(path), Path(path).parent)


def load_with_settings_report(
    path: str | Path,
) -> tuple[Configuration, tuple[EffectiveSetting, ...], tuple[str, ...]]:
    """Load a file, and also return its effective settings (including defaults) and warnings."""
    report = ConfigReport(str(path), Path(path).parent)
    configuration = _parse_configuration(_read_config_file(Path(path)), report)
    return configuration, tuple(report.settings), tuple(report.warnings)


def from_text(text: str, source: str, directory: str | Path = ".") -> Configuration:
    """Parse configuration text. `source` names it in error messages.

    Relative paths are resolved against `directory`. Raises ConfigurationError.
    """
    return _parse_configuration(text, ConfigReport(source, Path(directory)))


def single_node_config(
    upstream: str, *, directory: str | Path = "crowd-data", store: Sequence[str] = ()
) -> Configuration:
    """Return a default single-node configuration in front of `upstream`.

    Writes to the paths in `store` are stored and delivered to `upstream`, every other request is
    passed through, and both keep their Host. Without `store`, writes to any path are stored and
    reads are proxied. Raises ConfigurationError for an invalid URL or path.
    """
    try:
        value_types.URL.parse(upstream)
    except ValueError:
        problem = f"--upstream: found {format_url_redacted(upstream)}; expected {value_types.URL.expected}"
        raise ConfigurationError((problem,)) from None
    url = format_toml(upstream)
    stored = "".join(f"[[route]]\npath = {format_toml(path)}\n" for path in dict.fromkeys(store))
    text = f"""
        [node]
        directory = {format_toml(str(directory))}
        {stored}
        [[route]]
        path = "{CATCH_ALL_PATH}"
        store = {format_toml(not store)}
        reads = "proxy"
        upstream = {url}
        keep_host = {format_toml(bool(store))}
        [[consumer]]
        name = "upstream"
        url = {url}
        keep_host = {format_toml(bool(store))}
    """
    return from_text(text, "--store" if store else "--upstream")


def read_consumer(
    content: dict[str, Any],
    source: str,
    routes: Iterable[str] | None,
    on_warning: Callable[[str], None] = lambda _: None,
) -> ConsumerDefinition:
    """Parse a standalone ``[[consumer]]`` table that is not part of a configuration file.

    `source` names it in error messages. Its routes must be in `routes`, unless that is None. Raises
    ConfigurationError listing every problem.
    """
    report = ConfigReport(source)
    (table,) = TableReader({"consumer": [content]}, "", report).table_array("consumer")
    paths = None if routes is None else frozenset(routes)
    consumer = definition_tables.read_consumer(table, paths)
    if report.problems:
        raise ConfigurationError(tuple(report.problems))
    for warning in report.warnings:
        on_warning(f"{source}: {warning}")
    return consumer


def load_consumer_tables(path: str | Path) -> list[dict[str, Any]]:
    """Validate and return the raw ``[[consumer]]`` tables of the file at `path`.

    The file may be a full node configuration or contain only consumers. Raises ConfigurationError
    if it has no consumer or any is invalid.
    """
    source = str(path)
    tables = _parse_toml(_read_config_file(Path(path)), source).get("consumer")
    if not isinstance(tables, list) or not tables or not all(isinstance(t, dict) for t in tables):
        raise ConfigurationError((f"{source}: found no [[consumer]]; expected at least one",))
    problems: list[str] = []
    names = []
    for table in tables:
        try:
            names.append(read_consumer(table, source, None).name)
        except ConfigurationError as error:
            problems += error.problems
    report = ConfigReport(source)
    _report_duplicate_definitions(report, "consumer", "name", names)
    if problems + report.problems:
        raise ConfigurationError((*problems, *report.problems))
    return tables


def _read_config_file(path: Path) -> str:
    try:
        return decode_text_file(path.read_bytes())
    except (OSError, ValueError) as error:
        detail = error.strerror if isinstance(error, OSError) else str(error)
        raise ConfigurationError((f"{path}: found {detail}; expected a TOML file",)) from None


def _parse_toml(text: str, source: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        problem = f"{source}: found invalid TOML ({error}); expected TOML 1.0"
        raise ConfigurationError((problem,)) from None


def _parse_configuration(text: str, report: ConfigReport) -> Configuration:
    root = TableReader(_parse_toml(text, report.source), "", report)
    in_cluster = root.has("cluster")
    node = read_node(root.subtable("node"), in_cluster=in_cluster)
    table = root.subtable("cluster")
    cluster = read_cluster(table, node) if in_cluster else None
    limits, idempotency = read_limits(root.subtable("limits"), node)
    if not limits.retention_us:
        root.subtable("node").warn_no_effect("retain", 'limits.retention is "0 s"')
    routes, pass_through, policies = _read_routes(root, limits.body_bytes, idempotency)
    unstored = frozenset(route.path for route in pass_through)
    paths = unstored.union(route.path for route in routes)
    tables = root.table_array("consumer")
    consumers = tuple(definition_tables.read_consumer(table, paths) for table in tables)
    pixel_paths = [route.path for route in routes if "GET" in route.methods]
    for table, consumer in zip(tables, consumers, strict=True):
        if not unstored.isdisjoint(consumer.routes):
            table.add_problem(
                "routes", "stored routes only, because a route with store = false has no messages"
            )
        warn_if_query_is_not_delivered(table, consumer, pixel_paths)
        if 0 < limits.backlog_bytes < consumer.backlog_bytes:
            table.warn_no_effect("backlog", "limits.backlog is smaller")
        if 0 < limits.backlog_messages < consumer.backlog_messages:
            table.warn_no_effect("backlog_messages", "limits.backlog_messages is smaller")
    _report_duplicate_definitions(
        report, "consumer", "name", [consumer.name for consumer in consumers]
    )
    _check_upstream_response_consumers(report, routes, policies, consumers)
    _check_table_count_limit(report, "route", len(routes) + len(pass_through), ROUTES_MAX)
    _check_table_count_limit(report, "consumer", len(consumers), CONSUMERS_MAX)
    notify = read_notify_table(root)
    root.check_unknown_keys()
    if report.problems:
        raise ConfigurationError(tuple(report.problems))
    if cluster is not None and node.peer is None:
        host, port = value_types.split_address(cluster.peers[node.name])
        tcp = "tcp6" if ":" in host else "tcp"
        node = msgspec.structs.replace(node, peer=f"{tcp}:{port}")
    legacy_file_hash = b""
    if any(map(has_unquoted_record_keys, consumers)):
        older = tuple(map(with_quoted_record_keys, consumers))
        legacy_file_hash = _hash_definitions(routes, older, idempotency, policies, pass_through)
    return Configuration(
        node=node,
        cluster=cluster,
        limits=limits,
        routes=routes,
        consumers=consumers,
        idempotency=idempotency,
        file_hash=_hash_definitions(routes, consumers, idempotency, policies, pass_through),
        legacy_file_hash=legacy_file_hash,
        policies=policies,
        notify=notify,
        pass_through=pass_through,
    )


def _read_routes(
    root: TableReader, body_bytes: int, key_limits: IdempotencyKeyLimits
) -> tuple[tuple[RouteDefinition, ...], tuple[RouteDefinition, ...], tuple[AdmissionPolicy, ...]]:
    """Return the stored routes, the pass-through routes, and the policies that are not empty."""
    if not root.has("route"):
        rest = RouteDefinition(CATCH_ALL_PATH, tuple(options.METHODS_DEFAULT), "refuse", None)
        root.record_computed_default(
            "route", f"{CATCH_ALL_PATH}, because the file has no [[route]]"
        )
        return (rest,), (), ()
    stored, pass_through, policies = [], [], []
    for table in root.table_array("route"):
        route, stores = read_route(table)
        policy = read_policy(table, route.path, route.methods, body_bytes)
        if stores:
            check_get_reply_and_handshake(table, route, policy)
            stored.append(with_event_id_selectors(table, route, policy, key_limits))
        else:
            pass_through.append(route)
            policy = drop_settings_that_need_storage(table, policy)
        if policy.answer == "upstream" and _CATCH_ALL.fullmatch(route.path):
            root.report.warnings.append(
                f'{table.qualified_key("answer")} = "upstream" on a catch-all route stores every write, '
                "including login requests and their passwords, and responds 200 while the API is down. "
                "Set store = false and upstream on this route, and add a [[route]] for each path to store"
            )
        responds = policy.wait_s or policy.reply or policy.handshake
        if not policy.admits_every_request or responds or policy.options:
            policies.append(policy)
        table.check_unknown_keys()
    _report_duplicate_definitions(
        root.report, "route", "path", [route.path for route in stored + pass_through]
    )
    return tuple(stored), tuple(pass_through), tuple(policies)


def _report_duplicate_definitions(
    report: ConfigReport, table: str, key: str, values: list[str]
) -> None:
    for value in sorted({value for value in values if value and values.count(value) > 1}):
        report.add_problem(f"{table}.{key}", f"{format_for_error(value)} twice", f"a unique {key}")


def _check_upstream_response_consumers(
    report: ConfigReport,
    routes: tuple[RouteDefinition, ...],
    policies: tuple[AdmissionPolicy, ...],
    consumers: tuple[ConsumerDefinition, ...],
) -> None:
    """Check that each route with ``answer = "upstream"`` has a suitable responding consumer.

    The responder is the first consumer of the route. A file without consumers is accepted, since
    they may all be defined with ``crowd consumer``.
    """
    upstreams = {route.path: route.upstream for route in routes}
    for path in (policy.path for policy in policies if policy.answer == "upstream"):
        candidates = [each for each in consumers if not each.routes or path in each.routes]
        upstream = [each.name for each in candidates if each.url == upstreams[path]]
        key, route = f"route[{path}].answer", format_for_error(path)
        if not candidates:
            if consumers:
                report.add_problem(
                    key, f"no consumer for {route}", 'one, because answer = "upstream"'
                )
            continue
        first = candidates[0]
        found = f"consumer {format_for_error(first.name)}"
        if first.batch is not None or first.form != "request" or destination_of(first.url):
            found += ", which does not receive the original request"
            expected = f'the first consumer of {route} to use HTTP, form = "request" and no batch'
            report.add_problem(key, found, expected)
        elif upstream and first.name not in upstream:
            found += f" before {format_for_error(upstream[0])}, whose url is the route's upstream"
            report.add_problem(
                key, found, f"the consumer whose response is returned on {route} to be listed first"
            )
        elif options.message_filter_of(first) is not None:
            report.warnings.append(
                f'{key} = "upstream" returns only the responses of {found}, which has a filter. '
                "If it excludes a request, the client gets 200 with `Crowd-State: filtered`, even if "
                "another consumer rejects the request. Use one route for each API"
            )


def _check_table_count_limit(report: ConfigReport, table: str, count: int, maximum: int) -> None:
    if count > maximum:
        report.add_problem(table, f"{count:,} tables", f"at most {maximum:,} per cluster")


def _hash_definitions(
    routes: tuple[RouteDefinition, ...],
    consumers: tuple[ConsumerDefinition, ...],
    idempotency: IdempotencyKeyLimits,
    policies: tuple[AdmissionPolicy, ...],
    pass_through: tuple[RouteDefinition, ...],
) -> bytes:
    defined = [[definition_as_cbor_values(each) for each in part] for part in (routes, consumers)]
    policy_values = msgspec.to_builtins(policies)
    for policy in policy_values:
        for later, default in (
            ("answer", "crowd"),
            ("options", ()),
            ("reply", None),
            ("handshake", None),
        ):
            if policy[later] == default:
                del policy[later]  # keeps the hash that version 0.1.0 computes
        if policy["signature"] and policy["signature"]["base_url"] is None:
            del policy["signature"]["base_url"]
    parts = [*defined, idempotency, policy_values]
    if pass_through:  # a file without any keeps the hash that older nodes compute
        parts.append([definition_as_cbor_values(each) for each in pass_through])
    return hashlib.sha256(pack(msgspec.to_builtins(parts))).digest()
