"""`crowd consumer apply`: checks the ``[[consumer]]`` tables of a file, and applies each."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from crowd.cli.admin_client import (
    AdminClientError,
    AdminEndpoint,
    AdminResponseError,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.apply_plan import order_without_gap, require_no_drop_on_other_routes
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import can_downgrade, select_leader_or_freshest_node
from crowd.cli.consumer_queries import fetch_consumers_from_node, settings_of
from crowd.cli.terminal import ExitStatus, print_error
from crowd.config.codec import decode_consumer
from crowd.config.definition_json import definition_to_json
from crowd.config.files import read_toml_file
from crowd.config.loader import read_consumer, read_consumer_tables, read_definitions
from crowd.ledger.command_effects import CommandEffects
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.revisions import digest_routes
from crowd.model.command import FILTER_HISTORY_SINCE
from crowd.model.errors import ConfigurationError, CrowdError
from crowd.model.units import format_count
from crowd.node.route_warnings import missing_route_warning

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from crowd.config.settings import ConsumerSettings


def apply_consumer_file(options: argparse.Namespace) -> ExitStatus:
    """Create or update the consumers in a TOML file. The whole file is validated first."""
    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    file = Path(options.file)
    content = read_toml_file(file)
    tables = read_consumer_tables(content, str(file), lambda text: print_error(f"WARNING: {text}"))
    endpoint = select_leader_or_freshest_node(endpoints)
    token = endpoint.read_token()
    existing = fetch_consumers_from_node(endpoint)
    starts = {old["name"]: settings_of(old).from_ for old in existing}
    by_name = {table["name"]: table for table in tables}
    definitions = {name: read_consumer(table, str(file), None) for name, table in by_name.items()}
    _require_safe_filter_changes(
        endpoint, existing, list(map(decode_consumer, definitions.values()))
    )
    effects = {name: _check_table(endpoint, table, token) for name, table in by_name.items()}
    if "route" in content and not options.force:
        require_no_drop_on_other_routes(effects, routes_digest_of(content, file))
    could_downgrade = can_downgrade(endpoint)
    for number, name in enumerate(order_without_gap(effects, force=options.force)):
        table, definition = by_name[name], definitions[name]
        settings, expected = decode_consumer(definition), definition_to_json(definition)
        try:
            response = endpoint.request("POST", "/api/consumers", table, token=token)
            poller.wait_until(endpoint, partial(_is_definition_applied, endpoint, expected))
        except AdminClientError:
            if number:
                print_error(f"{file} is partly applied: the command stopped at consumer {name}")
            raise
        missed, unserved = response.get("left_behind", 0), response.get("unserved", [])
        text = f"consumer {name} configured from {file}"
        poller.print_result(text, "apply", name=name, left_behind=missed, unserved=unserved)
        if could_downgrade and not (could_downgrade := can_downgrade(endpoint)):
            print_error("WARNING: this change raised the log format, which rules out a downgrade")
        if unserved:
            warning = missing_route_warning([name], unserved)
            poller.print_progress(f"WARNING: {warning.one_line_text}")
        if missed:
            poller.print_progress(
                f"{format_count(missed, 'message')} arrived before {name} was created, and no consumer has received "
                f'them. To deliver them, run `crowd consumer remove {name}` and apply {file} with from = "earliest". '
                "Do this soon: log compaction may delete them"
            )
        if settings.from_ not in {"latest", starts.get(name, settings.from_)}:
            poller.print_progress(
                f"`from` applies only to a new consumer; use `crowd replay {name}` to deliver earlier messages"
            )
    return 0


def routes_digest_of(content: JsonObject, file: Path) -> str | None:
    """Return None if the routes are invalid, for example without the nodes' environment."""
    try:
        parsed = read_definitions(content, file)
    except ConfigurationError:
        return None
    return StoredRoutes(digest_routes(parsed.routes), parsed.message_shape).digest


def _check_table(endpoint: AdminEndpoint, table: JsonObject, token: str) -> CommandEffects:
    """Raise CrowdError if the node would reject `table`. Nodes up to 0.5.0 report no effects."""
    try:
        response = endpoint.request("POST", "/api/check/consumer", table, token=token)
    except AdminResponseError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return CommandEffects()
        raise CrowdError(f"{error}. Nothing was changed") from None
    return msgspec.convert(response, CommandEffects)


def _require_safe_filter_changes(
    endpoint: AdminEndpoint, consumers: Sequence[JsonObject], tables: Sequence[ConsumerSettings]
) -> None:
    """Raise CrowdError if `endpoint` is an older node that would apply a new filter to a backlog.

    It would drop the messages that the filter excludes. Choosing an upgraded node does not help:
    that refuses the same change while the older one is connected (`crowd.replica.format_version`).
    """
    filters = {each.name: each.message_filter for each in tables}
    for consumer in consumers:
        name = consumer.get("replay_of") or consumer["name"]
        new = filters.get(name)
        if not (consumer["backlog"] and new and new != settings_of(consumer).message_filter):
            continue
        status = endpoint.request("GET", "/api/status")
        node = status["name"]
        if status.get("format", {}).get("members", {}).get(node, 1) < FILTER_HISTORY_SINCE:
            raise CrowdError(
                f"changing the filter of consumer {name} could drop its pending messages, because "
                f"{node} runs an older version of crowd. Nothing was changed; upgrade every node "
                "first, or wait until the backlog is delivered"
            )


def _is_definition_applied(endpoint: AdminEndpoint, definition: JsonObject) -> bool:
    return any(each["definition"] == definition for each in fetch_consumers_from_node(endpoint))
