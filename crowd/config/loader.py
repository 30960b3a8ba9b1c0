"""Loads a node's TOML configuration into frozen values, reporting all problems at once.

Old names are replaced first (`crowd.config.aliases`), then a node is selected
(`crowd.config.shared_file`). Variables are expanded as each key is read (`crowd.config.environment`).

Keys are declared in `crowd.config.options`, and `crowd.config.cross_checks` compares tables. Routes
and consumers use the log's own types (`crowd.model.definition`), because a node proposes them
verbatim. The ledger resolves differences between nodes' files.

Relative paths are resolved against the file's directory, and every path in a `Configuration` is
absolute, since a daemon changes its working directory. Paths in a consumer must already be absolute
in the file, because its definition is identical on every node.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from crowd.config import (
    access_tables,
    aliases,
    codec,
    cross_checks,
    definition_tables,
    node_tables,
    options,
    policy_tables,
    shared_file,
    value_types,
)
from crowd.config.environment import VariableUse  # noqa: TC001  needed to decode a Configuration
from crowd.config.file_hash import digest_message_shape, hash_definitions
from crowd.config.files import parse_toml, read_config_text, read_toml_file
from crowd.config.outline import END_MARKER, Outline, outline_of
from crowd.config.policy import AdmissionPolicy  # noqa: TC001  needed to decode a Configuration
from crowd.config.schema_fields import SchemaFields, fields_by_schema
from crowd.config.shared_file import NO_SELECTION, NodeSelection
from crowd.config.suggestions import advise_on_unknown_key
from crowd.config.table_reader import (
    ConfigReport,
    EffectiveSetting,
    TableReader,
    format_url_redacted,
)
from crowd.model.command import NO_FILE_HASH, ApplyConfig, decode_command, encode_command
from crowd.model.definition import (
    ConsumerDefinition,
    IdempotencyKeyLimits,
    RouteDefinition,
)
from crowd.model.errors import ConfigurationError, MalformedCommandError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.config.settings import ConsumerSettings

CATCH_ALL_PATH: Final = "/<path:rest>"
"""The catch-all route, which is the default if the file defines no routes."""

ROUTES_PART: Final = "[[route]]"
"""The routes, among a file's essential parts."""


class Configuration(msgspec.Struct, frozen=True):
    """A parsed configuration file.

    ``routes``, ``consumers`` and ``idempotency`` (the idempotency key limits from ``[limits]``) are
    cluster-wide and replicated through the log. ``policies`` has an entry for each route that checks
    its requests or customizes its response. ``notify`` is the webhook for alerts.

    ``pass_through`` are the routes with ``store = false``. They are not among ``routes``: no
    message refers to them, so they stay out of the log and need neither a quorum nor a log format.

    Nodes compare ``file_hash`` to detect differing files. It covers only the routes of both kinds,
    consumers, ``idempotency`` and policies. ``legacy_file_hash`` is the hash that crowd 0.2.0
    computes for the same file, or empty if that is the same (see `crowd.config.codec`).

    ``consumer_variables`` has the environment variables of each consumer whose table uses any,
    ``route_variables`` likewise by path, and ``limit_variables`` those of the idempotency limits.
    ``variables`` has those of all routes, consumers and idempotency limits. ``has_routes`` is false if the only route is
    the default one.
    ``inherited_kept_keys`` is set by a reload, never by a file (`crowd.producers.shared_keys`).
    ``schema_fields`` has the declared fields of each JSON Schema, by its digest.
    ``last_table`` is that of the file's `Outline`.
    """

    node: node_tables.NodeSettings
    cluster: node_tables.ClusterSettings | None
    limits: node_tables.NodeResourceLimits
    routes: tuple[RouteDefinition, ...]
    consumers: tuple[ConsumerDefinition, ...]
    idempotency: IdempotencyKeyLimits
    file_hash: bytes
    policies: tuple[AdmissionPolicy, ...] = ()
    notify: ConsumerDefinition | None = None
    pass_through: tuple[RouteDefinition, ...] = ()
    legacy_file_hash: bytes = b""
    consumer_variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()
    route_variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()
    limit_variables: tuple[VariableUse, ...] = ()
    variables: tuple[VariableUse, ...] = ()
    has_routes: bool = True
    inherited_kept_keys: dict[str, tuple[str, ...]] = {}
    schema_fields: dict[str, SchemaFields] = {}
    last_table: str = ""

    @property
    def has_end_marker(self) -> bool:
        return self.last_table == END_MARKER

    @property
    def set_variables(self) -> tuple[str, ...]:
        """The names of the ``variables`` that had a value, in ascending order."""
        return tuple(
            sorted({each.name for each in self.variables}.difference(self.unset_variables))
        )

    @property
    def unset_variables(self) -> tuple[str, ...]:
        """The names of those that were empty or gave their default, in ascending order."""
        return tuple(sorted({each.name for each in self.variables if not each.has_value}))

    @property
    def message_shape(self) -> bytes:
        stored = {each.path for each in self.routes}
        return digest_message_shape(tuple(each for each in self.policies if each.path in stored))

    @property
    def cluster_name(self) -> str:
        """The cluster's name, which for a single-node cluster is the node's name."""
        return self.cluster.name if self.cluster is not None else self.node.name

    @property
    def consumer_settings(self) -> list[ConsumerSettings]:
        """The decoded ``consumers``. Each access decodes them again."""
        return list(map(codec.decode_consumer, self.consumers))

    def hash_in_log(self, log_format: int) -> bytes:
        """Return the hash that nodes with this file have recorded in a log of that format."""
        is_legacy = log_format < codec.STORED_OPTIONS["key_format"].since_format
        return self.legacy_file_hash if is_legacy and self.legacy_file_hash else self.file_hash

    def hash_with(self, consumers: tuple[ConsumerDefinition, ...]) -> bytes:
        """Return the file hash that this configuration has if these are its consumers."""
        return hash_definitions(
            self.routes, consumers, self.idempotency, self.policies, self.pass_through
        )


class CheckedConfiguration(NamedTuple):
    """A valid configuration with what ``crowd check`` reports about it.

    ``essential_parts`` names what the file has, of the parts whose loss suggests a truncated file.
    ``files`` are the paths of the other files that the node reads, relative if written so.
    """

    configuration: Configuration
    effective_settings: tuple[EffectiveSetting, ...]
    warnings: tuple[str, ...]
    essential_parts: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    outline: Outline = Outline({})


def load_file(path: str | Path, selection: NodeSelection = NO_SELECTION) -> Configuration:
    """Load the file at `path`, or raise ConfigurationError listing every problem."""
    return load_with_defaults_and_warnings(path, selection).configuration


def load_with_defaults_and_warnings(
    path: str | Path,
    selection: NodeSelection = NO_SELECTION,
    secret_warning: Callable[[str], str] = lambda _: "",
) -> CheckedConfiguration:
    """Load a file, and also return its effective settings (including defaults) and warnings.

    `secret_warning` returns what is suspicious about the secret that a reference names, or "".
    """
    report = _new_report(str(path), Path(path).parent)
    report.secret_warning = secret_warning
    text = read_config_text(Path(path))
    content = parse_toml(text, str(path))
    checked, outline = _check(content, selection, report), outline_of(text, content)
    configuration = msgspec.structs.replace(checked.configuration, last_table=outline.last_table)
    return checked._replace(configuration=configuration, outline=outline)


def node_selections(path: str | Path) -> list[NodeSelection]:
    """Return a selection for each node that may run from a file. Raises ConfigurationError."""
    content = read_toml_file(path)
    names = () if shared_file.names_its_node(content) else shared_file.node_names(content)
    return [NodeSelection(name) for name in names] or [NO_SELECTION]


def load_node_settings(path: str | Path) -> list[Configuration]:
    """Load each node of a file for its addresses and directories. Raises ConfigurationError.

    Routes, consumers and ``[notify]`` are omitted: an operator's shell rarely has the node's
    environment, and a mistake in them must not prevent commands from reaching the nodes.
    """
    content = {
        name: value
        for name, value in read_toml_file(path).items()
        if name not in {"route", "consumer", "notify"}
    }
    return [
        _check(content, selection, _new_report(str(path), Path(path).parent)).configuration
        for selection in node_selections(path)
    ]


def read_definitions(content: dict[str, Any], path: Path) -> Configuration:
    """Parse only the routes, consumers and limits of a file. Raises ConfigurationError."""
    tables = {name: content[name] for name in content.keys() & {"route", "consumer", "limits"}}
    return _check(tables, NO_SELECTION, _new_report(str(path), path.parent)).configuration


def check_restart_only_tables(
    text: str, source: str, directory: Path, selection: NodeSelection
) -> CheckedConfiguration:
    """Parse configuration text without its routes and consumers. Raises ConfigurationError.

    This reads no other file, so it can compare two versions of a file away from their node.
    """
    written = parse_toml(text, source)
    content = {name: value for name, value in written.items() if name not in {"route", "consumer"}}
    checked = _check(content, selection, _new_report(source, directory))
    return checked._replace(essential_parts=_essential_parts(written))


def from_text(
    text: str, source: str, directory: str | Path = ".", selection: NodeSelection = NO_SELECTION
) -> Configuration:
    """Parse configuration text. `source` names it in error messages.

    Relative paths are resolved against `directory`. Raises ConfigurationError.
    """
    report = _new_report(source, Path(directory))
    return _check(parse_toml(text, source), selection, report).configuration


def upstream_tables(upstream: str, stored_paths: Sequence[str]) -> dict[str, Any]:
    """Return the routes and the consumer that put crowd in front of the API at `upstream`.

    Writes to `stored_paths` are stored and delivered to `upstream`, every other request is passed
    through, and both keep their Host. Without `stored_paths`, writes to any path are stored and
    reads are proxied.
    """
    catch_all = {"path": CATCH_ALL_PATH, "reads": "proxy", "upstream": upstream}
    consumer = {"name": "upstream", "url": upstream}
    if not stored_paths:
        return {"route": [catch_all], "consumer": [consumer]}
    stored = [{"path": path} for path in dict.fromkeys(stored_paths)]
    rest = {"path": CATCH_ALL_PATH, "store": False, "upstream": upstream, "keep_host": True}
    return {"route": [*stored, rest], "consumer": [consumer | {"keep_host": True}]}


def single_node_config(
    upstream: str, selection: NodeSelection = NO_SELECTION, *, stored_paths: Sequence[str] = ()
) -> CheckedConfiguration:
    """Return a default single-node configuration with `upstream_tables`.

    Raises ConfigurationError for an invalid URL, path or flag.
    """
    try:
        value_types.URL.parse(upstream)
    except ValueError:
        problem = f"--upstream: found {format_url_redacted(upstream)}; expected {value_types.URL.expected}"
        raise ConfigurationError((problem,)) from None
    # No variables: the shell has already expanded the arguments.
    report = ConfigReport("--store" if stored_paths else "--upstream")
    return _check(upstream_tables(upstream, stored_paths), selection, report)


def read_consumer(
    content: dict[str, Any], source: str, routes: Iterable[str] | None
) -> ConsumerDefinition:
    """Parse a standalone ``[[consumer]]`` table that is not part of a configuration file.

    `source` names it in error messages. Its routes must be in `routes`, unless that is None. Raises
    ConfigurationError listing every problem. Variables are not expanded, because a client of the
    admin API could otherwise read the node's environment.
    """
    report = ConfigReport(
        source, renamed_keys=aliases.RENAMED_KEYS, advise_on_unknown_key=advise_on_unknown_key
    )
    root = TableReader(aliases.with_new_names({"consumer": [content]}), "", report)
    (table,) = root.table_array("consumer")
    paths = None if routes is None else frozenset(routes)
    consumer = definition_tables.read_consumer(table, paths)
    report.raise_if_invalid()
    return codec.encode_consumer(consumer)


def read_consumer_tables(
    content: dict[str, Any],
    source: str,
    on_warning: Callable[[str], None] = lambda _: None,
    on_variables: Callable[[str, tuple[VariableUse, ...]], None] = lambda *_: None,
) -> list[dict[str, Any]]:
    """Validate the ``[[consumer]]`` tables of a file, and return them for the admin API.

    Their variables are expanded, and they have the old names, which nodes of every release accept.
    `on_variables` gets each consumer's name and variables.
    The file may be a full configuration or contain only consumers. Raises ConfigurationError if it
    has no consumer or any is invalid.
    """
    contents = content.get("consumer")
    if not (isinstance(contents, list) and contents and all(isinstance(t, dict) for t in contents)):
        raise ConfigurationError((f"{source}: found no [[consumer]]; expected at least one",))
    report = _new_report(source, Path())
    root = TableReader(aliases.with_new_names({"consumer": contents}), "", report)
    tables = root.table_array("consumer")
    read = [_read_consumer_and_variables(table, None) for table in tables]
    names = [consumer.name for consumer, _ in read]
    cross_checks.report_duplicate_definitions(report, "consumer", "name", names)
    report.raise_if_invalid()
    for warning in report.warnings:
        on_warning(f"{source}: {warning}")
    for consumer, variables in read:
        on_variables(consumer.name, variables)
        for name in sorted({each.name for each in variables if each.is_default}):
            on_warning(
                f"{source}: consumer {consumer.name} uses the default of ${{{name}}}, "
                f"because {name} is unset or empty in this shell"
            )
    return [aliases.with_old_keys(table.canonical_content(), "consumer") for table in tables]


def _new_report(source: str, directory: Path) -> ConfigReport:
    return ConfigReport(
        source,
        directory,
        os.getenv,
        renamed_keys=aliases.RENAMED_KEYS,
        advise_on_unknown_key=advise_on_unknown_key,
    )


def _check(
    written: dict[str, Any], selection: NodeSelection, report: ConfigReport
) -> CheckedConfiguration:
    content = aliases.with_new_names(written)
    shared_file.select_node(content, selection, report)
    configuration = _parse_configuration(TableReader(content, "", report))
    return CheckedConfiguration(
        configuration,
        tuple(report.settings),
        tuple(report.warnings),
        _essential_parts(written),
        tuple(sorted(report.files)),
    )


def _essential_parts(written: dict[str, Any]) -> tuple[str, ...]:
    """Name the parts of a valid file that defaults would silently replace, the widest first."""
    is_present = {
        "settings": bool(written),
        ROUTES_PART: "route" in written,
        "[cluster]": "cluster" in written,
        "table for this node": "nodes" in written or "node" in written,
        "name for this node": "nodes" in written or "name" in written.get("node", ()),
    }
    return tuple(part for part in is_present if is_present[part])


def _parse_configuration(root: TableReader) -> Configuration:
    report = root.report
    in_cluster = root.has("cluster")
    node = node_tables.read_node(root.subtable("node"), in_cluster=in_cluster)
    table = root.subtable("cluster")
    cluster = node_tables.read_cluster(table, node) if in_cluster else None
    limits, idempotency, of_limits = node_tables.read_limits(root.subtable("limits"), node)
    if not limits.retention_us:
        root.subtable("node").warn_no_effect("retain", 'limits.retention is "0 s"')
    first_variable = len(report.variables)
    routes, pass_through, policies, of_routes = _read_routes(root, limits.body_bytes, idempotency)
    consumers, variables = _read_consumers(root, routes, pass_through, limits)
    all_variables = tuple(sorted({*of_limits, *report.variables[first_variable:]}))
    cross_checks.check_routes_that_relay_responses(report, routes, policies, consumers)
    all_routes = (*routes, *pass_through)
    cross_checks.warn_if_consumer_serves_redirect_page(report, all_routes, policies, consumers)
    access_tables.warn_if_batches_drop_users(report, routes, consumers)
    cross_checks.check_table_counts(report, len(routes) + len(pass_through), len(consumers))
    notify = definition_tables.read_notify_table(root)
    root.check_unknown_keys()
    report.raise_if_invalid()
    if cluster is not None and node.peer is None:
        host, port = value_types.split_address(cluster.peers[node.name])
        tcp = "tcp6" if ":" in host else "tcp"
        node = msgspec.structs.replace(node, peer=f"{tcp}:{port}")
    definitions = tuple(map(codec.encode_consumer, consumers))
    _require_loggable(
        report, ApplyConfig(node.name, NO_FILE_HASH, routes, definitions, idempotency)
    )
    parsed = Configuration(
        node, cluster, limits, routes, definitions, idempotency, b"", policies, notify, pass_through,
        route_variables=of_routes, limit_variables=tuple(of_limits),
        consumer_variables=variables, variables=all_variables, has_routes=root.has("route"),
        schema_fields=fields_by_schema(policies),
    )  # fmt: skip
    legacy_consumers = tuple(map(codec.with_legacy_key_quoting, definitions))
    if legacy_consumers != definitions:
        legacy_hash = parsed.hash_with(legacy_consumers)
        parsed = msgspec.structs.replace(parsed, legacy_file_hash=legacy_hash)
    return msgspec.structs.replace(parsed, file_hash=parsed.hash_with(definitions))


def _require_loggable(report: ConfigReport, command: ApplyConfig) -> None:
    """Raise ConfigurationError unless the log's decoder accepts the definitions in stored form."""
    try:
        decode_command(encode_command(command))
    except MalformedCommandError as error:
        raise ConfigurationError((f"{report.source}: {error}",)) from None


class _ParsedRouteTables(NamedTuple):
    stored: tuple[RouteDefinition, ...]
    pass_through: tuple[RouteDefinition, ...] = ()
    policies: tuple[AdmissionPolicy, ...] = ()
    variables: tuple[tuple[str, tuple[VariableUse, ...]], ...] = ()


def _read_routes(
    root: TableReader, body_bytes_max: int, key_limits: IdempotencyKeyLimits
) -> _ParsedRouteTables:
    """Read all ``[[route]]`` tables. Admission policies that have no effect are omitted."""
    if not root.has("route"):
        rest = RouteDefinition(CATCH_ALL_PATH, tuple(options.METHODS_DEFAULT), "refuse", None)
        root.list_absent_key_in_report(
            "route", value_text=f"{CATCH_ALL_PATH}, because the file has no [[route]]"
        )
        return _ParsedRouteTables((rest,))
    stored, pass_through, policies, variables = [], [], [], []
    for table in root.table_array("route"):
        first_variable = len(root.report.variables)
        route, stores = definition_tables.read_route(table)
        policy = policy_tables.read_admission_policy(table, route, body_bytes_max)
        if stores:
            policy_tables.check_route_response_conflicts(table, route, policy)
            access_tables.warn_if_reads_bypass_jwt(table, route, policy)
            route = access_tables.with_access_control_marks(route, policy)
            stored.append(
                policy_tables.add_deduplication_keys_to_route(table, route, policy, key_limits)
            )
        else:
            pass_through.append(route)
            policy = policy_tables.drop_settings_that_need_storage(table, policy)
        if stores:
            cross_checks.warn_if_logins_are_stored(table, route, policy)
        responds = policy.wait_s or policy.reply or policy.handshake
        if not policy.admits_every_request or responds or policy.options:
            policies.append(policy)
        if uses := root.report.variables[first_variable:]:
            variables.append((route.path, tuple(uses)))
        table.check_unknown_keys()
    cross_checks.report_duplicate_definitions(
        root.report, "route", "path", [route.path for route in stored + pass_through]
    )
    return _ParsedRouteTables(tuple(stored), tuple(pass_through), tuple(policies), tuple(variables))


class _ParsedConsumerTables(NamedTuple):
    consumers: tuple[ConsumerSettings, ...]
    variables: tuple[tuple[str, tuple[VariableUse, ...]], ...]


def _read_consumer_and_variables(
    table: TableReader, route_paths: frozenset[str] | None
) -> tuple[ConsumerSettings, tuple[VariableUse, ...]]:
    start = len(table.report.variables)
    consumer = definition_tables.read_consumer(table, route_paths)
    return consumer, tuple(sorted(set(table.report.variables[start:])))


def _read_consumers(
    root: TableReader, stored_routes: Sequence[RouteDefinition],
    pass_through_routes: Sequence[RouteDefinition], limits: node_tables.NodeResourceLimits,
) -> _ParsedConsumerTables:  # fmt: skip
    """Read all ``[[consumer]]`` tables, and check them against the routes and limits."""
    unstored = frozenset(route.path for route in pass_through_routes)
    paths = unstored.union(route.path for route in stored_routes)
    tables = root.table_array("consumer")
    read = [_read_consumer_and_variables(table, paths) for table in tables]
    consumers = tuple(consumer for consumer, _ in read)
    get_paths = [route.path for route in stored_routes if "GET" in route.methods]
    for table, consumer in zip(tables, consumers, strict=True):
        cross_checks.check_consumer_against_routes_and_limits(
            table, consumer, unstored, get_paths, limits
        )
    cross_checks.report_duplicate_definitions(
        root.report, "consumer", "name", [one.name for one in consumers]
    )
    variables = tuple((consumer.name, uses) for consumer, uses in read if uses)
    return _ParsedConsumerTables(consumers, variables)
