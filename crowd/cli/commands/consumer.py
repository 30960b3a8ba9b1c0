"""`crowd consumer`: list, inspect and change consumers through ``/api/consumers``.

A change is complete once the node that received the request has applied it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from crowd.cli.admin_client import (
    AdminEndpoint,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.arguments import CommandParser, parse_positive_int
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.commands.find import add_search_output_options, search_messages
from crowd.cli.consumer_display import format_consumer, format_consumer_table
from crowd.cli.consumer_queries import (
    count_redeliveries,
    fetch_consumer,
    fetch_consumers,
    fetch_consumers_from_node,
)
from crowd.cli.consumer_removal import (
    IdleRemoval,
    configuration_warnings,
    confirm_removal,
    removal_warnings,
)
from crowd.cli.formatting import mask_last_error
from crowd.cli.freshness import select_newest_current_node
from crowd.cli.output import fetch_and_print
from crowd.cli.redelivery_guard import require_protected_redeliveries
from crowd.cli.terminal import (
    ExitStatus,
    print_error,
    require_confirmation,
)
from crowd.cli.void_guard import may_prompt, resuming
from crowd.model.units import format_count
lazy from crowd.cli.consumer_apply import apply_consumer_file

if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator, Sequence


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
    resume.add_yes_option()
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
        help="drop the consumer's pending messages, even if that may lose them",
    )
    remove.add_yes_option()
    apply = add(
        "apply", "create or update consumers from a file", _run_apply_consumer_file, "audit.toml"
    )
    apply.add_argument("file", metavar="FILE", help="TOML file with [[consumer]] tables")
    apply.add_argument(
        "--force",
        action="store_true",
        help="apply the tables even if that may drop or expose messages",
    )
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


def _run_list_pending(options: argparse.Namespace) -> ExitStatus:
    query = {"consumer": options.name, "state": "waiting"}
    query |= {"limit": options.limit, "after": options.after}
    endpoints = endpoints_from_options(options)
    replays = list(_pending_in_replays(fetch_consumers(endpoints), options.name))
    status = search_messages(endpoints, query, as_json=options.json)
    for replay, count in replays:
        print_error(f"a replay has {count} too; run `crowd consumer pending {replay}`")
    return status


def _pending_in_replays(consumers: Sequence[JsonObject], name: str) -> Iterator[tuple[str, str]]:
    for each in consumers:
        if each.get("replay_of") == name and (count := each["backlog"] + count_redeliveries(each)):
            yield each["name"], format_count(count, "pending message")


def _run_pause_or_resume(options: argparse.Namespace) -> ExitStatus:
    name, action = options.name, options.action
    poller = ClusterChangePoller(options.wait, options.json)
    endpoints = endpoints_from_options(options)
    before = fetch_consumers(endpoints) if action == "resume" else []
    with resuming(name, before, prompts=action == "resume" and may_prompt(options)):
        _change_consumer_and_wait(endpoints, poller, name, action)
        poller.print_result(f"consumer {name} {action}d", action, name=name)
    for replay in (x["name"] for x in before if x.get("replay_of") == name and x["paused"]):
        print_error(
            f"warning: this also resumed the replay {replay}; to keep it paused, run `crowd replay pause {replay}`"
        )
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
    for warning in _skip_warnings(fetch_consumers(endpoints), name):
        print_error(f"warning: {warning}")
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


def _skip_warnings(consumers: Sequence[JsonObject], name: str) -> Iterator[str]:
    if redeliveries := sum(count_redeliveries(x) for x in consumers if x["name"] == name):
        yield (
            f"this does not skip {format_count(redeliveries, 'parked or replayed message')}; "
            "see `crowd dlq list --state pending`, and `crowd dlq purge`"
        )
    for replay, count in _pending_in_replays(consumers, name):
        yield f"this does not skip {count} of a replay; run `crowd replay cancel {replay}`"


def _run_remove(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    poller = ClusterChangePoller(options.wait, options.json)
    name, drop = options.name, options.backlog == "drop"
    if may_prompt(options):
        confirm_removal(select_newest_current_node(endpoints), fetch_consumer(endpoints, name))
    consumer = fetch_consumer(endpoints, name)  # its backlog can grow during the prompt
    replays = [each for each in fetch_consumers(endpoints) if each.get("replay_of") == name]
    endpoint = select_newest_current_node(endpoints)
    earlier_warnings = configuration_warnings(endpoint)
    left_out = 0
    if drop:
        _change_consumer_and_wait([endpoint], poller, name, "remove", {"backlog": "drop"})
    else:
        names = {each["name"] for each in (consumer, *replays)}
        require_protected_redeliveries(endpoint, names, "pass --backlog drop")
        left_out = IdleRemoval(endpoint, name, poller).run()
    hint = "if a configuration file still has its table, delete that and reload, or its next edit recreates the consumer"
    if left_out:
        hint = (
            f"this left out {format_count(left_out, 'pending message')}. That is safe: its backlog arrived "
            "during this command, when no file had its table, and also goes to other consumers"
        )
    poller.print_result(f"consumer {name} removed; {hint}", "remove", name=name)
    if left_out and options.json:
        print_error(hint)
    if drop and consumer["backlog"]:
        count = format_count(consumer["backlog"], "pending message")
        print_error(f"warning: this dropped its backlog, which had {count} when the command began")
    for each in (consumer, *replays):
        for warning in removal_warnings(each):
            print_error(f"warning: {warning}")
    if (warnings := configuration_warnings(endpoint)) not in earlier_warnings:
        print_error(f"warning: {warnings}")
    return 0


def _run_apply_consumer_file(options: argparse.Namespace) -> ExitStatus:

    return apply_consumer_file(options)


def _change_consumer_and_wait(
    endpoints: Sequence[AdminEndpoint],
    poller: ClusterChangePoller,
    name: str,
    action: str,
    body: Any = None,
) -> JsonObject:
    """POST `action` on the consumer `name` and wait until it is applied; return the response."""
    endpoint = select_newest_current_node(endpoints)
    path = f"/api/consumers/{quote(name, '')}/{action}"
    response = endpoint.request("POST", path, body, token=endpoint.read_token())

    def is_applied() -> bool:
        consumer = {each["name"]: each for each in fetch_consumers_from_node(endpoint)}.get(name)
        if action in {"pause", "resume"}:
            return consumer is not None and consumer["paused"] == (action == "pause")
        if action == "skip":
            return consumer is None or consumer["watermark"] >= response["through"]
        return consumer is None

    poller.wait_until(endpoint, is_applied)
    return response
