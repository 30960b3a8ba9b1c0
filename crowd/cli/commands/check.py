"""`crowd check`: validate configuration files, and print a summary and warnings."""

from __future__ import annotations

import os
import re
import sys
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
lazy from twisted.internet.task import Clock

from crowd.admin.shared_token import read_shared_token
from crowd.cli.terminal import ExitStatus, SeverityColor, colorize, print_error, print_line
from crowd.config.codec import decode_upstream
from crowd.config.loader import load_with_defaults_and_warnings, node_selections
from crowd.config.node_tables import shared_port_warnings
from crowd.config.selector_uses import consumer_selectors
from crowd.config.settings import value_of
from crowd.config.shared_file import NodeSelection
from crowd.config.table_reader import REQUIRED
from crowd.config.value_types import split_address
from crowd.model.errors import ConfigurationError, UsageError
from crowd.model.units import format_count
from crowd.model.work_budget import WORK_MAX, WORK_PER_SECOND
from crowd.node.abandoned_data import require_no_abandoned_data
from crowd.node.file_notes import refusal_notes, upgrade_notes
from crowd.node.file_warnings import (
    access_log_warnings,
    all_warnings,
    secret_warning,
    unreadable_secret_warning,
)
from crowd.node.guard_notes import script_name_warnings
from crowd.node.short_secrets import short_secret_warnings
from crowd.node.startup_refusals import missing_data_refusal
from crowd.node.truncated_files import table_order_notes
from crowd.storage.journal.filesystem import ReadOnlyFileSystem
lazy from crowd.node.credential_warnings import credential_warnings
lazy from crowd.node.dry_run import find_guard_gaps
lazy from crowd.service import load_credentials

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator

    from crowd.cli.admin_client import JsonObject
    from crowd.cli.arguments import CommandParser
    from crowd.config.configuration import Configuration
    from crowd.config.loader import CheckedConfiguration
    from crowd.config.settings import ConsumerSettings

_ASSIGNMENT: Final = re.compile(r"""^[ \t]*(\w+)[ \t]*=[ \t]*(["']?)(.*?)\2[ \t]*$""", re.MULTILINE)
"""A line of an environment file, as the systemd installer reads it."""


class FileVerdict(NamedTuple):
    """The result for one file. ``nodes`` is empty if it has problems.

    ``unusable`` describes the secrets and files that a node starts without, but that requests need.
    """

    nodes: list[CheckedConfiguration]
    problems: list[str]
    warnings: list[str]
    unusable: tuple[str, ...] = ()


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Validate configuration files, and print their routes, consumers and warnings.",
        "crowd check /etc/crowd/node.toml",
        "crowd check --strict cluster.toml",
    )
    add = command.add_argument
    add("files", metavar="FILE", nargs="*")
    add(
        "-c",
        "--config",
        metavar="FILE",
        action="append",
        default=[],
        help="a file to check, as for `crowd run`; repeatable",
    )
    add("--strict", action="store_true", help="also fail if there is a warning")
    add("--all", action="store_true", help="print every effective setting, including defaults")
    add(
        "--node",
        metavar="NAME",
        help="check only this node of a shared file (default: check all, and print the settings of the first)",
    )
    add(
        "--secrets",
        action="store_true",
        help="also load the keys, certificates and secrets that the node needs; run it on the node, as its user",
    )
    add(
        "--env-file",
        metavar="FILE",
        help="set the variables in this file of NAME=value lines first",
    )
    command.add_json_option("one JSON object per file, with every effective setting")
    command.set_defaults(run=run_check)


def run_check(options: argparse.Namespace) -> ExitStatus:
    files = [*options.config, *options.files]
    if not files:
        raise UsageError("found no file to check; expected `crowd check FILE`")
    if options.env_file is not None:
        _load_environment(options.env_file)
    problems: list[str] = []
    warning_count = 0
    for file in files:
        verdict = check_file(file, options.node, loads_secrets=options.secrets)
        problems += verdict.problems
        warning_count += len(verdict.warnings)
        if options.json:
            _print_json(file, verdict, is_strict=options.strict)
        elif verdict.nodes:
            print_line(f"{file}: {colorize('valid', SeverityColor.GOOD)}")
            for line in _settings(verdict.nodes[0]) if options.all else _summary(verdict.nodes):
                print_line(f"  {line}")
        for warning in verdict.warnings:
            print_error(f"WARNING: {file}: {warning}")  # only errors start with the file name
        notes = (
            note
            for find in (upgrade_notes, refusal_notes, short_secret_warnings)
            for each in verdict.nodes
            for note in find(each.configuration)
        )
        order = (note for each in verdict.nodes for note in table_order_notes(each))
        for note in dict.fromkeys((*notes, *order)):
            print_error(f"NOTE: {file}: {note}")
    if options.strict and warning_count:
        problems.append(f"--strict: found {format_count(warning_count, 'warning')}; expected none")
    if not options.json:
        for problem in problems:
            print_error(colorize(problem, SeverityColor.BAD, sys.stderr))
    return 1 if problems else 0


def check_file(file: str, node: str | None = None, *, loads_secrets: bool = False) -> FileVerdict:
    """Check each node that a file describes, or only `node`. Common findings appear once."""
    try:
        selections = node_selections(file) if node is None else [NodeSelection(node)]
    except ConfigurationError as error:
        return FileVerdict([], list(error.problems), [])
    nodes: list[CheckedConfiguration] = []
    problems: list[str] = []
    unusable: list[str] = []
    credentials: list[str] = []

    def warning_of(reference: str) -> str:
        if warning := secret_warning(reference):
            return warning
        if loads_secrets and (warning := unreadable_secret_warning(reference)):
            unusable.append(f"the configuration {warning}")
        return warning

    for selection in selections:
        try:
            nodes.append(load_with_defaults_and_warnings(file, selection, warning_of))
            if loads_secrets:
                credentials += _load_credentials(nodes[-1].configuration)
            else:
                _check_token_file_if_readable(nodes[-1].configuration.node.admin_token or "")
        except ConfigurationError as error:
            problems += error.problems
    if problems:
        return FileVerdict([], list(dict.fromkeys(problems)), [])
    warnings = dict.fromkeys(warning for each in nodes for warning in all_warnings(each))
    for each in nodes:
        warnings |= dict.fromkeys(script_name_warnings(each.configuration))
        warnings |= dict.fromkeys(shared_port_warnings(each.configuration.node))
        setting = each.configuration.node.access_log
        warnings |= dict.fromkeys(access_log_warnings(setting, is_on_node=loads_secrets))
        try:
            require_no_abandoned_data(Path(file).absolute(), each.configuration.node.directory)
        except ConfigurationError as error:
            warnings[f"the node would not start: {error}"] = None
        if loads_secrets:
            if refusal := missing_data_refusal(each.configuration, ReadOnlyFileSystem()):
                warnings[f"the node would not start: {refusal}"] = None
            paths = (Path(file).parent / path for path in each.files)
            unusable += [f"cannot read {path}" for path in paths if not os.access(path, os.R_OK)]
    warnings |= dict.fromkeys([*credentials, *_shared_data_dir_warnings(nodes)])
    unusable += credentials
    return FileVerdict(nodes, [], list(warnings), tuple(dict.fromkeys(unusable)))


def _load_environment(file: str) -> None:
    try:
        text = Path(file).read_text("utf-8", "surrogateescape")
        os.environ.update({name: value for name, _, value in _ASSIGNMENT.findall(text)})
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise UsageError(f"{file}: cannot load the environment: {reason}") from None
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip()[:1] not in {"", "#", ";"} and not _ASSIGNMENT.match(line):
            print_error(  # the line may hold a secret, so it is not quoted
                f"WARNING: {file}: line {number} sets no variable here or under systemd; "
                "expected NAME=value, without `export` or a byte order mark"
            )


def _check_token_file_if_readable(reference: str) -> None:
    """Raise ConfigurationError for an invalid token. Its file may exist only on the nodes."""
    if reference.startswith("file:") and os.access(reference.removeprefix("file:"), os.R_OK):
        read_shared_token(reference)


def _load_credentials(configuration: Configuration) -> list[str]:
    """Describe the unusable keys and secrets. Raises ConfigurationError if one would stop the node."""
    peers, _ = load_credentials(configuration, Clock())
    own = [f"node {configuration.node.name}: {x}" for x in (peers.warnings() if peers else ())]
    return [*own, *credential_warnings(configuration)]


def _shared_data_dir_warnings(nodes: list[CheckedConfiguration]) -> Iterator[str]:
    """Warn of nodes with one host and one data directory. ``--data-dir`` may still separate them."""
    locations = {}
    for node, cluster in ((each.configuration.node, each.configuration.cluster) for each in nodes):
        if cluster is not None:
            host, _ = split_address(cluster.peers[node.name])
            is_loopback = host.startswith("127.") or host in {"localhost", "::1"}
            locations[node.name] = ("" if is_loopback else host, Path(node.directory).resolve())
    for first, second in combinations(locations, 2):
        if locations[first] == locations[second]:
            yield (
                f"nodes {first} and {second} have the same host and the same data directory, "
                f"{locations[first][1]}, so only one can start; set data_dir in each [nodes.NAME]"
            )


def _print_json(file: str, verdict: FileVerdict, *, is_strict: bool) -> None:
    settings = [
        msgspec.structs.replace(each, default=None) if each.default is REQUIRED else each
        for node in verdict.nodes[:1]
        for each in node.effective_settings
    ]
    result = {
        "file": file,
        "good": not (verdict.problems or (is_strict and verdict.warnings)),
        "problems": verdict.problems,
        "warnings": verdict.warnings,
        "settings": settings,
        "files": sorted({path for node in verdict.nodes for path in node.files}),
        "unusable": verdict.unusable,
        **_guard_gaps(verdict.nodes[0].configuration if verdict.nodes else None),
    }
    print_line(msgspec.json.encode(result).decode())


def _settings(node: CheckedConfiguration) -> Iterator[str]:
    for setting in node.effective_settings:
        yield f"{setting.key} = {setting.value}{'  (default)' if setting.is_default else ''}"


def _summary(nodes: list[CheckedConfiguration]) -> Iterator[str]:
    for node in (each.configuration.node for each in nodes):
        yield f"node {node.name}: listens on {', '.join(node.http)}; data in {node.directory}"
    yield from _route_summaries(nodes[0].configuration)
    for consumer in nodes[0].configuration.consumer_settings:
        routes = ", ".join(consumer.routes) or "all routes"
        filtered = ", filtered," if consumer.message_filter else ""
        # Only the origin, because a path may contain a token and this output goes to CI logs.
        yield f"consumer {consumer.name}: delivers {routes}{filtered} to {', '.join(consumer.origins)}{_target_names(consumer)}"
        if _reads_bodies(consumer):
            limit_us = consumer.work_limit_us or WORK_MAX * 1_000_000 // WORK_PER_SECOND
            yield f"  a body that takes over about {limit_us // 1_000} ms to read becomes a dead letter; see work_limit"
    for policy in nodes[0].configuration.policies:
        if any(each.startswith(("json:", "form:")) for each in policy.key_from):
            yield f"route {policy.path}: key_from reads the body, so a body beyond the work limit gets 401; see work_limit"


def _target_names(consumer: ConsumerSettings) -> str:
    keys = "postgresql.table", "kafka.topic", "amqp.queue", "amqp.exchange", "amqp.routing_key"
    values = ((key.partition(".")[2], value_of(consumer, key)) for key in keys)
    return "".join(f", {key} {value}" for key, value in values if value)


def _reads_bodies(consumer: ConsumerSettings) -> bool:
    has_events = consumer.format != "request" or (
        consumer.batch is not None and consumer.batch.format == "cloudevents"
    )
    has_table = any(url.startswith("postgres") for url in consumer.urls)
    has_selector = any(selector.reads_body for _, selector in consumer_selectors(consumer))
    return has_selector or has_events or has_table or consumer.transform == "json"


def _route_summaries(configuration: Configuration) -> Iterator[str]:
    protected = {each.path for each in configuration.policies if each.requires_auth}
    networks = {each.path: each.allow_from for each in configuration.policies}
    routes, gaps = (*configuration.routes, *configuration.pass_through), _guard_gaps(configuration)
    has_wider_route = len(routes) > 1 and any("<" in each.path for each in routes)
    for route in routes:
        upstream = ", ".join(decode_upstream(route).origins)
        if route in configuration.pass_through:
            actions = [f"passes through to {upstream}"]
        else:
            actions = [f"stores {', '.join(route.methods)}"] if route.methods else []
            actions += [f"proxies reads to {upstream}"] if route.reads == "proxy" else []
        actions += ["requires authentication"] if route.path in protected else []
        if allowed := networks.get(route.path):
            actions.append(f"allows only {', '.join(allowed)}")
        yield f"route {route.path}: {'; '.join(actions)}"
        guard = "authentication" if route.path in protected else "allow_from"
        yield from (f"  open without {guard}: {each}" for each in _describe_gaps(gaps, route.path))
    if has_wider_route and any(not each.admits_every_request for each in configuration.policies):
        yield (
            "a route's checks also cover other spellings of its path, such as /Path, /path.json, "
            "/path/index.php and /path.pl/x, and allow_from covers every method; to exempt one, give it a route of its own"
        )
        yield (
            "where another method has more checks than POST, a compressed form or JSON body must be "
            "gzip or deflate and fit max_body_size; to lift that, give the path one route for all methods"
        )


def _describe_gaps(gaps: JsonObject, route: str) -> Iterator[str]:
    served_by = gaps["open_methods"].get(route, {})
    for other in dict.fromkeys(served_by.values()):
        methods = ", ".join(method for method, each in served_by.items() if each == other)
        how = "as proxied reads or handshakes" if other == route else f"through route {other}"
        yield f"{methods.replace('*', 'other methods')}, {how}"
    for other in gaps["open_routes"].get(route, ()):
        yield f"the paths of route {other}, which takes precedence"


def _guard_gaps(configuration: Configuration | None) -> JsonObject:
    policies = configuration.policies if configuration else ()
    if configuration is None or not any(each.requires_auth or each.allow_from for each in policies):
        return {"open_methods": {}, "open_routes": {}}

    return find_guard_gaps(configuration)._asdict()
