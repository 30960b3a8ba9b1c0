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
from crowd.cli.apply_plan import (
    describe_drop,
    require_no_unintended_drop,
    require_variables,
    steps_without_gap,
)
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import can_downgrade, select_leader_or_freshest_node
from crowd.cli.consumer_queries import fetch_consumers_from_node, settings_of
from crowd.cli.terminal import ExitStatus, print_error
from crowd.config.codec import decode_consumer
from crowd.config.definition_json import definition_to_json
from crowd.config.files import read_toml_file
from crowd.config.loader import read_consumer, read_consumer_tables, read_definitions
from crowd.config.stored_values import digest_layouts, layouts_of
from crowd.ledger.command_effects import CommandEffects
from crowd.ledger.filter_rollouts import StoredRoutes
from crowd.ledger.removal_gaps import RemovalGap
from crowd.ledger.revisions import digest_routes
from crowd.model.command import FILTER_HISTORY_SINCE
from crowd.model.errors import ConfigurationError, CrowdError
from crowd.model.units import format_count
from crowd.node.discarding_edits import discard_warning
from crowd.node.route_warnings import abbreviate_names, missing_route_warning
from crowd.node.undefined_producers import unmatched_warning

if TYPE_CHECKING:
    import argparse
    from collections.abc import Mapping, Sequence

    from crowd.config.environment import VariableUse
    from crowd.config.settings import ConsumerSettings


def apply_consumer_file(options: argparse.Namespace) -> ExitStatus:
    """Create or update the consumers in a TOML file. The whole file is validated first."""
    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    file = Path(options.file)
    content = read_toml_file(file)
    variables: dict[str, tuple[VariableUse, ...]] = {}
    tables = read_consumer_tables(
        content, str(file), lambda text: print_error(f"WARNING: {text}"), variables.__setitem__
    )
    endpoint = select_leader_or_freshest_node(endpoints)
    existing = fetch_consumers_from_node(endpoint)
    starts = {old["name"]: settings_of(old).from_ for old in existing}
    by_name = {table["name"]: table for table in tables}
    definitions = {name: read_consumer(table, str(file), None) for name, table in by_name.items()}
    _require_safe_filter_changes(
        endpoint, existing, list(map(decode_consumer, definitions.values()))
    )
    endpoint, effects = _check_tables(endpoint, endpoints, by_name)
    for name, definition in definitions.items():
        is_new = name not in starts
        require_variables(
            decode_consumer(definition), variables[name], effects[name], is_new=is_new
        )
    if not options.force:
        digest = routes_digest_of(content, file)
        require_no_unintended_drop(effects, has_routes="route" in content, routes_digest=digest)
    could_downgrade = can_downgrade(endpoint)
    for number, names in enumerate(steps_without_gap(by_name, effects, force=options.force)):
        try:
            is_checked = not options.force and any(
                effects[x].depends_on_other_tables for x in names
            )
            posted = _post_tables(endpoint, [by_name[x] for x in names], is_checked=is_checked)
            expected = [definition_to_json(definitions[name]) for name in names]
            is_applied = partial(_are_applied, endpoint, expected, posted.get("request"))
            hint = f"the cluster has a leader, and that no other command or reload has changed {', '.join(names)}"
            poller.wait_until(endpoint, is_applied, hint)
        except CrowdError:
            if number:
                print_error(f"{file} is partly applied: the command stopped at {', '.join(names)}")
            raise
        for name, response in zip(names, posted["consumers"], strict=True):
            settings = decode_consumer(definitions[name])
            is_selective = settings.routes or settings.message_filter
            _report(poller, file, settings, starts.get(name), response)
            if messages := describe_drop(effects[name]):
                # For a recreated consumer, the cluster knows only that a member's table differs.
                verb = (
                    "from now on drops"
                    if name in starts
                    else "differs from its table in a member's file, and may drop"
                )
                print_error(f"WARNING: consumer {name} {verb} {messages}")
            elif effects[name].do_routes_differ and is_selective and name not in starts:
                print_error(
                    f"WARNING: the members have different routes or producers, so {name} may miss "
                    "requests that some of them accept. `crowd status` shows each member's revision"
                )
            _report_effects(poller, name, effects[name])
        if could_downgrade and not (could_downgrade := can_downgrade(endpoint)):
            print_error("WARNING: this change raised the log format, which rules out a downgrade")
    _report_routes_without_consumer(
        endpoint, {x for each in effects.values() for x in each.lost_routes}
    )
    return 0


def _report_routes_without_consumer(endpoint: AdminEndpoint, taken: set[str]) -> None:
    try:
        consumers = fetch_consumers_from_node(endpoint) if taken else []
    except AdminClientError as error:  # the tables are applied, so the command has succeeded
        print_error(f"WARNING: cannot check that every route still has a consumer: {error}")
        return
    for each in consumers:
        if not each.get("replay_of"):
            taken = taken.difference(settings_of(each).subscribed_among(taken))
    if taken:
        print_error(
            f"WARNING: no consumer subscribes to {abbreviate_names(sorted(taken))} any more. A node whose file has a consumer "
            "there responds 503; any other responds 200, and delivers nothing. Remove the route from every node, or subscribe a consumer again and use `crowd replay --route`"
        )


def _report_effects(poller: ClusterChangePoller, name: str, effects: CommandEffects) -> None:
    if effects.opens_filter:
        print_error(f"WARNING: consumer {name} may now get messages that it excluded")
    if keys := ", ".join(effects.unsafe_options):
        poller.print_progress(f"the change of {keys} also applies to stored messages")
    if effects.sends_more and effects.do_checks_differ:
        print_error(
            f"WARNING: the members have different checks or credentials, so {name} may get requests "
            "that some of them reject. Give a member that is down the current file before it starts"
        )
    if effects.unmatched_producers:
        print_error(f"WARNING: {unmatched_warning(name, effects.unmatched_producers)}")
    for misfit in effects.schema_warnings:
        print_error(f"WARNING: {misfit}. Unless you are renaming it, correct the table")
    if effects.discarding_options:
        print_error(f"WARNING: {discard_warning(name, effects.discarding_options)}")
    if paths := ", ".join(effects.diverted_routes):
        print_error(
            f"WARNING: the pending messages of {name} on {paths} become dead letters, because "
            "its destination changed. Replay them only if that may receive them"
        )


def _post_tables(
    endpoint: AdminEndpoint, tables: Sequence[JsonObject], *, is_checked: bool
) -> JsonObject:
    """With `is_checked`, the node compares the tables with its file, and with simultaneous commands."""
    token = endpoint.read_token()
    if len(tables) == 1 and not is_checked:
        response = endpoint.request("POST", "/api/consumers", tables[0], token=token)
        return {"consumers": [response], "request": response.get("request")}
    path = "/api/apply/consumers" + ("" if is_checked else "?force=true")
    return endpoint.request("POST", path, tables, token=token)


def _report(
    poller: ClusterChangePoller,
    file: Path,
    settings: ConsumerSettings,
    start: str | None,
    response: JsonObject,
) -> None:
    """Print the result for one table. `start` is the ``from`` that its consumer had, if it existed."""
    name = settings.name
    missed, unserved = response.get("left_behind", 0), response.get("unserved", [])
    text = f"consumer {name} configured from {file}"
    poller.print_result(text, "apply", name=name, left_behind=missed, unserved=unserved)
    if unserved:
        warning = missing_route_warning([name], unserved)
        poller.print_progress(f"WARNING: {warning.one_line_text}")
    if advice := catch_up_advice(name, file, response):
        poller.print_progress(advice)
    if settings.from_ not in {"latest", start or settings.from_}:
        poller.print_progress(
            f"`from` applies only to a new consumer; use `crowd replay {name}` to deliver earlier messages"
        )


def catch_up_advice(name: str, file: Path, response: JsonObject) -> str:
    """Say how to deliver the messages that precede a new consumer; "" if there is nothing to do."""
    gap = msgspec.convert(response.get("removal"), RemovalGap | None)
    missed = response.get("left_behind", 0)
    arrived = f"{format_count(missed, 'message')} arrived before {name} was created"
    if gap and gap.consumer == name:
        advice = f"{name} was removed earlier, and gets only new messages. If it needs the others, {gap.replay_advice(name)}"
    elif gap:
        advice = (
            f"{arrived}, and no current consumer gets them, but a removed one may have received or excluded them; "
            f"the last to be removed was {gap.consumer}. If {name} may receive them, {gap.replay_advice(name)}, "
            "or give an earlier time"
        )
    elif missed:
        advice = (
            f"{arrived}, and crowd has no record that a consumer received them. To deliver them, "
            f'run `crowd consumer remove {name}` and apply {file} with from = "earliest"'
        )
    else:
        return ""
    return f"{advice}. Do this soon: log compaction may delete them"


def routes_digest_of(content: JsonObject, file: Path) -> str | None:
    """Return None if the routes are invalid, for example without the nodes' environment."""
    try:
        parsed = read_definitions(content, file)
    except ConfigurationError:
        return None
    routes = StoredRoutes(digest_routes(parsed.routes), parsed.message_shape)
    return routes.digest + digest_layouts(layouts_of(parsed))


def _check_tables(
    leader: AdminEndpoint, endpoints: Sequence[AdminEndpoint], tables: Mapping[str, JsonObject]
) -> tuple[AdminEndpoint, dict[str, CommandEffects]]:
    """Return a node that can check tables, and their effects. Raises CrowdError if it rejects one."""
    for endpoint in (leader, *(each for each in endpoints if each is not leader)):
        try:
            check = partial(
                endpoint.request, "POST", "/api/check/consumer", token=endpoint.read_token()
            )
            return endpoint, {x: msgspec.convert(check(tables[x]), CommandEffects) for x in tables}
        except CrowdError as error:
            status = error.status if isinstance(error, AdminResponseError) else None
            is_verdict = status in {HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT}
            if is_verdict or (endpoint is leader and status != HTTPStatus.NOT_FOUND):
                raise CrowdError(f"{error}. Nothing was changed") from None
    print_error(
        "WARNING: no node that responds is newer than 0.5.0, so the tables are applied one at a "
        "time, and without a check of what they drop"
    )
    return leader, dict.fromkeys(tables, CommandEffects())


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


def _are_applied(
    endpoint: AdminEndpoint, definitions: Sequence[JsonObject], request: str | None
) -> bool:
    """Raise CrowdError if they are not, and the node has stopped proposing that `request`."""
    consumers = fetch_consumers_from_node(endpoint)
    in_force = [each["definition"] for each in consumers]
    missing = [each["name"] for each in definitions if each not in in_force]
    if missing and any(request in each.get("ended_requests", ()) for each in consumers):
        raise CrowdError(
            f"the table of {', '.join(missing)} is not in force: another command or a reload changed the consumers "
            "meanwhile, or the cluster has no leader. Run this command again, which checks it against that change"
        )
    return not missing
