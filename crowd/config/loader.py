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
    shared_file,
    value_types,
)
from crowd.config.configuration import CATCH_ALL_PATH, Configuration
from crowd.config.files import parse_toml, read_config_text, read_toml_file
from crowd.config.outline import CLUSTER_MARKER, Outline, needs_cluster, outline_of
from crowd.config.schema_fields import fields_by_schema
from crowd.config.shared_file import NO_SELECTION, NodeSelection
from crowd.config.suggestions import advise_on_unknown_key
from crowd.config.table_arrays import read_consumer_and_variables, read_consumers, read_routes
from crowd.config.table_reader import (
    ConfigReport,
    EffectiveSetting,
    TableReader,
    format_url_redacted,
)
from crowd.model.command import NO_FILE_HASH, ApplyConfig, decode_command, encode_command
from crowd.model.errors import ConfigurationError, MalformedCommandError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from crowd.config.environment import VariableUse
    from crowd.model.definition import ConsumerDefinition


ROUTES_PART: Final = "[[route]]"
"""The routes, among a file's essential parts."""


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
    if needs_cluster(text) and "cluster" not in content:
        problem = (
            f"{path}: found no [cluster] table, which the first line requires, so the file may be truncated; "
            f"expected the complete file. For a single node, delete the line `{CLUSTER_MARKER}`"
        )
        raise ConfigurationError((problem,))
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
    read = [read_consumer_and_variables(table, None) for table in tables]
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
    routes, pass_through, policies, of_routes = read_routes(root, limits.body_bytes, idempotency)
    consumers, variables = read_consumers(root, routes, pass_through, limits)
    all_variables = tuple(sorted({*of_limits, *report.variables[first_variable:]}))
    cross_checks.check_routes_that_relay_responses(report, routes, policies, consumers)
    all_routes = (*routes, *pass_through)
    cross_checks.warn_if_consumer_serves_redirect_page(report, all_routes, policies, consumers)
    cross_checks.warn_if_copies_compete(report, consumers)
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
