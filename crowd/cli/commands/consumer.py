"""`crowd consumer`: list, inspect and change consumers through ``/api/consumers``.

A change is complete once the node that received the request has applied it.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from crowd.cli.admin_client import AdminEndpoint, JsonObject, endpoints_from_options
from crowd.cli.arguments import CommandParser, parse_positive_int
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import can_downgrade, select_leader_or_freshest_node
from crowd.cli.commands.find import add_search_output_options, search_messages
from crowd.cli.formatting import mask_last_error
from crowd.cli.output import fetch_and_print
from crowd.cli.terminal import (
    ExitStatus,
    SeverityColor,
    colorize,
    format_table,
    print_error,
    require_confirmation,
)
from crowd.model.command import FILTER_HISTORY_SINCE
from crowd.model.errors import CrowdError
from crowd.model.units import format_count

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence

    from crowd.config.settings import ConsumerSettings

_CONDITION_LABELS: Final = {
    "held": "circuit breaker open",
    "refuses": "rejecting messages",
    "no_room": "dead-letter queue full",
    "stuck": "queue full",
}


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Manage consumers.", "crowd consumer list --watch", "crowd consumer pause audit"
    )
    add = command.add_subcommand
    listing = add("list", "list consumers with their state and backlog", _run_list, "--watch")
    listing.add_output_options("a JSON array")
    show = add("show", "show a consumer's state and configuration", _run_show, "audit")
    show.add_output_options()
    pending = add(
        "pending",
        "list a consumer's pending messages, oldest first",
        _run_list_pending,
        "audit --limit 10",
    )
    add_search_output_options(pending)
    pause = add("pause", "pause delivery to a consumer", _run_pause_or_resume, "audit")
    pause.set_defaults(action="pause")
    resume = add("resume", "resume delivery to a paused consumer", _run_pause_or_resume, "audit")
    resume.set_defaults(action="resume")
    retry = add(
        "retry",
        "retry a consumer's failed messages now, and probe it if its circuit breaker is open",
        _run_retry,
        "audit --id 5f3a9c01-000000000000002a",
    )
    retry.add_argument(
        "--id", metavar="ID", help="retry only the message with this Crowd-Message-Id"
    )
    retry.add_json_option()
    skip = add(
        "skip",
        "skip a consumer's pending messages; other consumers still receive them",
        _run_skip_messages,
        "audit --through 4711",
    )
    skip.add_argument(
        "--through",
        type=parse_positive_int,
        metavar="POSITION",
        help="skip up to and including this Crowd-Position (default: all pending messages)",
    )
    skip.add_yes_option()
    remove = add("remove", "remove a consumer permanently", _run_remove, "audit")
    remove.add_argument(
        "--backlog",
        choices=["drop"],
        help="drop the consumer's pending messages; required if there are any",
    )
    apply = add(
        "apply", "create or update consumers from a file", _run_apply_consumer_file, "audit.toml"
    )
    apply.add_argument("file", metavar="FILE", help="TOML file with [[consumer]] tables")
    for subcommand in (show, pending, pause, resume, retry, skip, remove):
        subcommand.add_name_argument("name", "consumers")
    for subcommand in (pause, resume, skip, remove, apply):
        subcommand.add_wait_options()


def _run_list(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    return fetch_and_print(options, lambda: fetch_consumers(endpoints), format_consumer_table)


def _run_show(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    # Older releases do not say whether they redacted anything.
    assumed = {"redacted": not any(each.read_token_if_available() for each in endpoints)}

    def fetch() -> JsonObject:
        consumer = fetch_consumer(endpoints, options.name)
        if not options.json:
            mask_last_error(consumer, endpoints)
        return consumer

    return fetch_and_print(options, fetch, lambda consumer: format_consumer(assumed | consumer))


def format_consumer(consumer: JsonObject) -> list[str]:
    """Return a consumer's state as comments, and its ``[[consumer]]`` table. Together they are TOML."""
    from crowd.config.consumer_table import format_table as format_toml_table  # noqa: PLC0415

    comments = [part for line in _state_lines(consumer) for part in line.splitlines()]
    comments.append("Options that are not listed have their defaults.")
    if consumer.get("redacted"):
        comments.append(
            "WARNING: do not paste this table. Without the admin token, parts that may be secret, "
            "such as the path of url, are omitted or replaced."
        )
    return [*(f"# {each}" for each in comments), *format_toml_table(_settings_of(consumer))]


def _state_lines(consumer: JsonObject) -> Iterator[str]:
    """Yield a summary of a consumer's state. ``--json`` has every field."""
    delivery, letters = consumer["delivery"] or {}, consumer["letters"]
    yield f"state: {describe_state(consumer)}"
    backlog = f"backlog: {consumer['backlog']:,}"
    if "in_flight" in delivery:
        backlog += (
            f" ({delivery['in_flight']:,} in flight, {delivery['waiting']:,} retrying, "
            f"{delivery['in_line']:,} blocked by ordering)"
        )
    yield backlog
    counts = {"dead letters": "dead", "parked": "parked", "skipped": "skipped"}
    yield "; ".join(f"{label}: {letters.get(key, 0):,}" for label, key in counts.items())
    if delivery.get("last_answer"):
        yield f"last attempt: {delivery['last_answer']}"
    if delivery.get("last_error"):
        yield f"last error: {delivery['last_error']}"


def _settings_of(consumer: JsonObject) -> ConsumerSettings:
    # Imported here because the configuration takes longer to load than other subcommands run.
    from crowd.config.codec import decode_consumer  # noqa: PLC0415
    from crowd.config.definition_json import (  # noqa: PLC0415
        definition_from_json,
        with_valid_placeholders,
    )

    fields = consumer["definition"]
    if consumer.get("redacted"):
        fields = with_valid_placeholders(fields)
    try:
        return decode_consumer(definition_from_json(fields))
    except ValueError as error:
        raise CrowdError(
            f"cannot read the definition of consumer {consumer['name']} ({error}); "
            "use the node's version of crowd, or pass --json"
        ) from None


def _run_list_pending(options: argparse.Namespace) -> ExitStatus:
    query = {"consumer": options.name, "state": "waiting"}
    query |= {"limit": options.limit, "after": options.after}
    return search_messages(endpoints_from_options(options), query, as_json=options.json)


def _run_pause_or_resume(options: argparse.Namespace) -> ExitStatus:
    name, action = options.name, options.action
    poller = ClusterChangePoller(options.wait, options.json)
    _change_consumer_and_wait(endpoints_from_options(options), poller, name, action)
    poller.print_result(f"consumer {name} {action}d", action, name=name)
    return 0


def _run_retry(options: argparse.Namespace) -> ExitStatus:
    endpoint = select_leader_or_freshest_node(endpoints_from_options(options))
    body = {"consumer": options.name, "id": options.id}
    token = endpoint.read_token()
    return fetch_and_print(
        options,
        lambda: endpoint.request("POST", "/api/retry", body, token=token),
        _format_retry_result,
    )


def _format_retry_result(result: JsonObject) -> list[str]:
    name = result["consumer"]
    if result["probing"]:
        return [
            f"probing {name} now; if it accepts the probe, its circuit breaker closes and delivery resumes"
        ]
    if result["due"]:
        return [f"retrying {format_count(result['due'], 'message')} to {name} now"]
    return [f"no message is waiting for a retry to {name}"]


def _run_skip_messages(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    name, through = options.name, options.through
    if not options.yes:
        backlog = format_count(fetch_consumer(endpoints, name)["backlog"], "pending message")
        scope = "all" if through is None else f"those up to position {through}"
        poller.print_progress(
            f"{name} has {backlog}; {scope} will be skipped and never delivered to it"
        )
        require_confirmation("Skip them? Type yes: ")
    body = None if through is None else {"through": through}
    last = _change_consumer_and_wait(endpoints, poller, name, "skip", body)["through"]
    poller.print_result(
        f"consumer {name} skipped messages up to position {last}", "skip", name=name, through=last
    )
    return 0


def _run_remove(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    name, drop = options.name, options.backlog == "drop"
    backlog = fetch_consumer(endpoints, name)["backlog"]
    if backlog and not drop:
        raise CrowdError(
            f"removing {name} would drop {format_count(backlog, 'pending message')}, so nothing was changed; "
            "wait until its backlog is delivered, or pass --backlog drop"
        )
    body = {"backlog": "drop"} if drop else None
    _change_consumer_and_wait(endpoints, poller, name, "remove", body)
    hint = "also delete it from the configuration files, or the next edit of its table recreates it"
    poller.print_result(f"consumer {name} removed; {hint}", "remove", name=name)
    return 0


def _run_apply_consumer_file(options: argparse.Namespace) -> ExitStatus:
    """Create or update the consumers in a TOML file. The whole file is validated first."""
    # Imported here because configuration parsing takes longer to load than other subcommands run.
    from crowd.config.codec import decode_consumer  # noqa: PLC0415
    from crowd.config.definition_json import definition_to_json  # noqa: PLC0415
    from crowd.config.loader import load_consumer_tables, read_consumer  # noqa: PLC0415
    from crowd.node.route_warnings import missing_route_warning  # noqa: PLC0415

    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    file = Path(options.file)
    tables = load_consumer_tables(file, lambda text: print_error(f"WARNING: {text}"))
    endpoint = select_leader_or_freshest_node(endpoints)
    token = endpoint.read_token()
    existing = _fetch_consumers_from_node(endpoint)
    starts = {old["name"]: _settings_of(old).from_ for old in existing}
    definitions = [read_consumer(table, str(file), None) for table in tables]
    _require_safe_filter_changes(endpoint, existing, list(map(decode_consumer, definitions)))
    could_downgrade = can_downgrade(endpoint)
    for table, definition in zip(tables, definitions, strict=True):
        settings, expected = decode_consumer(definition), definition_to_json(definition)
        name = settings.name
        response = endpoint.request("POST", "/api/consumers", table, token=token)
        poller.wait_until(endpoint, partial(_is_definition_applied, endpoint, expected))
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
        if not (consumer["backlog"] and new and new != _settings_of(consumer).message_filter):
            continue
        status = endpoint.request("GET", "/api/status")
        node = status["name"]
        if status.get("format", {}).get("members", {}).get(node, 1) < FILTER_HISTORY_SINCE:
            raise CrowdError(
                f"changing the filter of consumer {name} could drop its pending messages, because "
                f"{node} runs an older version of crowd. Nothing was changed; upgrade every node "
                "first, or wait until the backlog is delivered"
            )


def fetch_consumers(endpoints: Sequence[AdminEndpoint]) -> list[JsonObject]:
    """Fetch all consumers from the leader, or else from the most up-to-date node."""
    # Prefer even a leader of release 0.1: it does not report delivery state to its peers.
    endpoint = select_leader_or_freshest_node(endpoints, avoid_release_0_1=False)
    return _fetch_consumers_from_node(endpoint)


def fetch_consumer(endpoints: Sequence[AdminEndpoint], name: str) -> JsonObject:
    """Fetch the consumer with this name; raise CrowdError if it does not exist."""
    consumers = {consumer["name"]: consumer for consumer in fetch_consumers(endpoints)}
    if name not in consumers:
        names = ", ".join(consumers) or "none"
        raise CrowdError(f"consumer {name!r} does not exist; existing consumers: {names}")
    return consumers[name]


def _fetch_consumers_from_node(endpoint: AdminEndpoint) -> list[JsonObject]:
    # Without the token, the consumer's path and the path of its URL are redacted.
    token = endpoint.read_token_if_available()
    return list(endpoint.request("GET", "/api/consumers", token=token)["consumers"])


def _is_definition_applied(endpoint: AdminEndpoint, definition: JsonObject) -> bool:
    return any(each["definition"] == definition for each in _fetch_consumers_from_node(endpoint))


def _change_consumer_and_wait(
    endpoints: Sequence[AdminEndpoint],
    poller: ClusterChangePoller,
    name: str,
    action: str,
    body: Any = None,
) -> JsonObject:
    """POST `action` on the consumer `name` and wait until it is applied; return the response."""
    endpoint = select_leader_or_freshest_node(endpoints)
    path = f"/api/consumers/{quote(name, '')}/{action}"
    response = endpoint.request("POST", path, body, token=endpoint.read_token())

    def is_applied() -> bool:
        consumer = {each["name"]: each for each in _fetch_consumers_from_node(endpoint)}.get(name)
        if action in {"pause", "resume"}:
            return consumer is not None and consumer["paused"] == (action == "pause")
        if action == "skip":
            return consumer is None or consumer["watermark"] >= response["through"]
        return consumer is None

    poller.wait_until(endpoint, is_applied)
    return response


def format_consumer_table(consumers: Sequence[JsonObject]) -> list[str]:
    if not consumers:
        return ["no consumers"]
    headings = ("name", "state", "backlog", "dead", "parked", "skipped", "url")
    rows, details = [], []
    for consumer in consumers:
        counters = consumer["letters"]
        counts = [counters.get(key) for key in ("dead", "parked", "skipped")]
        state, label = describe_state(consumer), _state_label(consumer)
        severity = SeverityColor.GOOD if state == "healthy" else SeverityColor.BAD
        if consumer["paused"]:
            severity = SeverityColor.WARNING
        if state != label:
            details.append(f"{colorize(consumer['name'], severity)}: {state}")
        row = [consumer["name"], colorize(label, severity), consumer["backlog"], *counts]
        urls = consumer.get("urls") or [consumer["url"]]  # release 0.3 reports only `url`
        rows.append([*row, ", ".join(urls)])
    return format_table(headings, rows) + details


def describe_state(consumer: JsonObject) -> str:
    if consumer.get("replay_of"):
        state = describe_state(consumer | {"replay_of": None})
        return f"replay for {consumer['replay_of']}: {state}"
    if consumer["paused"]:
        return "paused"
    delivery = consumer["delivery"] or {}
    if delivery.get("troubles"):
        return "; ".join(delivery["troubles"].values())
    if delivery.get("held"):
        return str(delivery["held"])
    if delivery.get("silent"):
        return "not responding"
    problem = consumer["backlog"] and delivery.get("last_problem")
    return f"retrying; the last attempt failed: {problem}" if problem else "healthy"


def _state_label(consumer: JsonObject) -> str:
    if consumer.get("replay_of"):
        return f"replay for {consumer['replay_of']}: {_state_label(consumer | {'replay_of': None})}"
    delivery = consumer["delivery"] or {}
    if consumer["paused"] or not (delivery.get("troubles") or delivery.get("held")):
        return describe_state(consumer).partition(";")[0]
    if not delivery.get("troubles") and delivery.get("breaker") == "closed":
        return "waiting"  # such as for the attempts under an earlier definition
    conditions = delivery.get("troubles") or ["held"]
    return ", ".join(_CONDITION_LABELS.get(name, name) for name in conditions)
