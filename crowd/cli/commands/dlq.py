"""`crowd dlq`: list, show, replay and purge dead letters through ``/api/dead``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from crowd.cli.admin_client import (
    AdminClientError,
    AdminEndpoint,
    AdminResponseError,
    JsonObject,
    endpoints_from_options,
)
from crowd.cli.arguments import LIMIT_DEFAULT, CommandParser, normalize_rate_text
from crowd.cli.change_poller import ClusterChangePoller, awaiting_result
from crowd.cli.consumer_queries import fetch_consumers
from crowd.cli.dead_letter_queries import DeadLetterFilters, fetch_dead_letters
from crowd.cli.formatting import format_message, format_time, without_credentials_of
from crowd.cli.freshness import (
    check_if_node_is_stale,
    get_json_with_node_failover,
    require_node_up_to_date,
    select_newest_current_node,
)
from crowd.cli.output import CommandOutput, fetch_and_print, print_output, text_printer
from crowd.cli.terminal import (
    ExitStatus,
    ProgressLine,
    SeverityColor,
    colorize,
    format_table,
    print_error,
    require_confirmation,
)
from crowd.cli.void_guard import confirm_discard, may_prompt, void_consumers
from crowd.model.errors import CrowdError, UsageError
from crowd.model.printable import escape_unprintable
from crowd.model.units import format_count

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

REASONS = ("answer", "attempts", "age", "undeliverable", "operator", "window")

_STATE_SEVERITIES: Final = {
    "dead": SeverityColor.BAD,
    "parked": SeverityColor.WARNING,
    "replay": SeverityColor.GOOD,
}

_IS_REMOVED: Final = {"current": False, "removed": True}


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Manage the dead-letter queue.",
        "crowd dlq list --consumer audit",
        "crowd dlq replay --consumer audit --all",
    )
    add = command.add_subcommand
    listing = add("list", "list dead letters, oldest first", _run_list, "--consumer audit --watch")
    listing.add_paging_options()
    listing.add_output_options()
    show = add("show", "show a dead letter and its message", _run_show, "7")
    show.add_argument("number", type=int, metavar="NUMBER")
    show.add_reveal_secrets_option()
    show.add_output_options()
    jobs = add("jobs", "show the progress of replay and purge jobs", _run_list_jobs, "--watch")
    jobs.add_output_options("a JSON array")
    replay = add(
        "replay", "redeliver dead letters", _run_replay, "--consumer audit --all --rate 50/s"
    )
    to_help = "deliver to this consumer instead of the original one, regardless of its routes"
    replay.add_name_argument("--to", "consumers", help=to_help)
    force_help = "include restricted dead letters, which the consumer may not be meant to receive"
    replay.add_argument("--force", action="store_true", help=force_help)
    replay.add_yes_option()
    purge = add("purge", "delete dead letters permanently", _run_purge, "7 8")
    purge.add_yes_option()
    for subcommand in (replay, purge):
        option = subcommand.add_argument
        option("numbers", metavar="NUMBER", type=int, nargs="*")
        option(
            "--all",
            action="store_true",
            help="select all dead letters that match --consumer and the other filters",
        )
        option(
            "--rate",
            type=normalize_rate_text,
            help="rate limit, such as 50/s (default: a few thousand per second)",
        )
        subcommand.add_wait_options(3_600.0)
    for subcommand in (listing, replay, purge):
        option = subcommand.add_argument
        subcommand.add_name_argument("--consumer", "consumers", help="filter by consumer")
        option(
            "--owner",
            choices=_IS_REMOVED,
            help="only those of current consumers, or of removed ones and cancelled replays, which can have the same name",
        )
        option("--reason", choices=REASONS, help="filter by the reason for dead-lettering")
        option(
            "--location",
            help="filter by a redirect's location, exactly as `crowd status` shows it; includes unconfirmed deliveries",
        )
        subcommand.add_state_option(
            "filter by state; 'pending' selects both 'parked' and 'replay' (default with --all: dead)",
        )
        subcommand.add_time_range_options("dead-lettered")


def _filters_from_options(options: argparse.Namespace) -> DeadLetterFilters:
    return DeadLetterFilters(
        options.consumer,
        options.reason,
        options.state,
        options.since,
        options.until,
        options.location,
        _IS_REMOVED.get(options.owner),
    )


def _run_list(options: argparse.Namespace) -> ExitStatus:
    endpoints, filters = endpoints_from_options(options), _filters_from_options(options)
    limit = options.limit or (sys.maxsize if options.json else LIMIT_DEFAULT)
    after = options.after or 0
    if isinstance(after, str):
        after = dead_letter_number_of_message(endpoints, after)

    def fetch() -> CommandOutput:
        endpoint = select_newest_current_node(endpoints)
        is_stale = check_if_node_is_stale(endpoint)
        items, cursor = fetch_dead_letters(endpoint, filters, after=after, limit=limit)
        is_partial = is_stale or (cursor is not None and options.limit is None)
        value = {"letters": items, "next": cursor}
        return CommandOutput(value, format_dead_letter_table(items, cursor), int(is_partial))

    return print_output(options, fetch)


def _run_show(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)

    def fetch() -> CommandOutput:
        items, is_stale = get_json_with_node_failover(endpoints, f"/api/dead/{options.number}")
        return CommandOutput(items, format_dead_letter(items, reveal=options.reveal), int(is_stale))

    return print_output(options, fetch)


def _run_list_jobs(options: argparse.Namespace) -> ExitStatus:
    endpoints = endpoints_from_options(options)
    return fetch_and_print(options, lambda: fetch_jobs_from_all_nodes(endpoints), format_job_table)


def _build_job_request(options: argparse.Namespace) -> JsonObject:
    """Return the request body that selects dead letters to replay or purge. Raises UsageError."""
    filters: JsonObject = msgspec.to_builtins(_filters_from_options(options))
    rate_limit = {} if options.rate is None else {"rate": options.rate}
    if options.numbers and not options.all and not filters:
        return {"letters": options.numbers, **rate_limit}
    if options.all and not options.numbers and options.consumer is not None:
        return {"all": True, **filters, **rate_limit}
    raise UsageError(
        "give either dead letter numbers or --consumer NAME --all; filters such as --since need --all"
    )


def _run_replay(options: argparse.Namespace) -> ExitStatus:
    selection = _build_job_request(options)
    if options.to is not None:
        selection["to"] = options.to
    if options.force:
        selection["force"] = True
    if may_prompt(options) and (name := _void_recipient(options)):
        confirm_discard(name, "the selected dead letters")
    return _run_replay_or_purge(options, "replay", selection)


def _void_recipient(options: argparse.Namespace) -> str | None:
    endpoints = endpoints_from_options(options)
    if not (names := {each["name"] for each in void_consumers(fetch_consumers(endpoints))}):
        return None
    if name := options.to or options.consumer:
        return name if name in names else None
    shown = (get_json_with_node_failover(endpoints, f"/api/dead/{x}")[0] for x in options.numbers)
    owners = (each["letter"]["consumer"] for each in shown)
    return next((each for each in owners if each in names), None)


def _run_purge(options: argparse.Namespace) -> ExitStatus:
    selection = _build_job_request(options)
    if not options.yes:
        default_state = "dead" if options.location is None else "dead or unconfirmed"
        scope = (
            format_count(len(options.numbers), "dead letter")
            if options.numbers
            else f"all matching messages of {options.consumer} in state {options.state or default_state}"
        )
        text_printer(options)(f"{scope} will be deleted permanently")
        if options.all and options.owner is None:
            text_printer(options)(
                "that includes any removed consumer of that name, unless you pass --owner current"
            )
        require_confirmation("Purge them? Type yes: ")
    return _run_replay_or_purge(options, "purge", selection)


def dead_letter_number_of_message(endpoints: Sequence[AdminEndpoint], message_id: str) -> int:
    """Return the number of a message's newest dead letter. Raises CrowdError if it has none."""
    response, _ = get_json_with_node_failover(endpoints, f"/api/find/{message_id}")
    consumers = response["found"]["consumers"]
    numbers: list[int] = [each["letter"] for each in consumers if "letter" in each]
    if not numbers:
        raise CrowdError(f"message {message_id} is not a dead letter")
    return max(numbers)


def format_dead_letter_table(items: Sequence[JsonObject], cursor: int | None) -> list[str]:
    if not items:
        return ["no dead letters"]
    rows = [
        {
            "number": letter["number"],
            "consumer": letter["consumer"],
            "state": colorize(letter["state"], _STATE_SEVERITIES.get(letter["state"])),
            "reason": letter["reason"],
            "status": letter["status"],
            "attempts": letter["attempts"],
            "dead-lettered": format_time(letter["buried_us"]),
            "size": letter["size"],
            "id": letter["id"],
        }
        for letter in items
    ]
    if any(letter.get("location") for letter in items):
        for row, letter in zip(rows, items, strict=True):
            row["location"] = escape_unprintable(letter.get("location") or "")
    if any(letter.get("target") not in {None, letter["consumer"]} for letter in items):
        for row, letter in zip(rows, items, strict=True):
            row["recipient"] = letter["target"] or ""
    if any(letter.get("removed") for letter in items):
        for row, letter in zip(rows, items, strict=True):
            row["note"] = "consumer removed" if letter["removed"] else ""
    more = [] if cursor is None else [f"more: --after {cursor}"]
    return format_table(list(rows[0]), [list(row.values()) for row in rows]) + more


def format_dead_letter(response: JsonObject, *, reveal: bool = False) -> list[str]:
    letter, message = response["letter"], response["message"]
    target = f" to {letter['target']}" if letter["target"] else ""
    words = letter["words"] if reveal else without_credentials_of(message, letter["words"])
    span = f"from {format_time(letter['first_us'])} to {format_time(letter['last_us'])}"
    return [
        f"dead letter {letter['number']}, consumer {letter['consumer']}, state {letter['state']}{target}",
        f"message {letter['id']}, {letter['size']:,} bytes stored, SHA-256 {letter['sha256']}",
        f"reason {letter['reason']}, status {letter['status'] or 'none'}, {letter['attempts']} attempts {span}",
        f"dead-lettered at {format_time(letter['buried_us'])}",
        *([f"last response: {escape_unprintable(words)}"] if words else []),
        "",
        *format_message(message, reveal=reveal),
    ]


def fetch_jobs_from_all_nodes(endpoints: Sequence[AdminEndpoint]) -> list[JsonObject]:
    """Fetch every node's replay and purge jobs, each with the node's ``admin`` URL.

    If a node is unreachable, the AdminClientError names the jobs that run on the others.
    """
    jobs: list[JsonObject] = []
    errors = []
    for endpoint in endpoints:
        token = endpoint.read_token()
        try:
            jobs += (
                {"admin": endpoint.admin, **x} for x in _fetch_dead_letter_jobs(endpoint, token)
            )
        except AdminResponseError:
            raise
        except AdminClientError as error:
            errors.append(str(error))
    if not errors:
        return jobs
    if len(errors) < len(endpoints):
        running = ", ".join(f"job {x['order']} on {x['admin']}" for x in jobs if not x["ended"])
        errors.append(
            f"a node's jobs end when it stops. Running on the others: {running or 'none'}"
        )
    raise AdminClientError("; ".join(errors))


def format_job_table(items: Sequence[JsonObject]) -> list[str]:
    if not items:
        return ["no replay or purge jobs since the nodes started"]
    headings = ("node", "job", "type", "processed", "state")
    rows = [
        [job["admin"], job["order"], job["kind"], job["done"], _format_job_state(job)]
        for job in items
    ]
    return format_table(headings, rows)


def _format_job_state(job: JsonObject) -> str:
    if not job["ended"]:
        return colorize("running", SeverityColor.WARNING)
    if job["problem"] is not None:
        return colorize(f"stopped early: {job['problem']}", SeverityColor.BAD)
    return colorize("done", SeverityColor.GOOD)


def _fetch_dead_letter_jobs(endpoint: AdminEndpoint, token: str) -> list[JsonObject]:
    return list(endpoint.request("GET", "/api/dead/orders", token=token)["orders"])


def _run_replay_or_purge(
    options: argparse.Namespace, action: Literal["replay", "purge"], request_body: JsonObject
) -> ExitStatus:
    """Start a job that replays or purges dead letters, and wait for it; return the exit status.

    Raises CrowdError if the job is rejected, stops early or times out. It outlives a timeout.
    """
    poller = ClusterChangePoller(options.wait, options.json)
    endpoint = select_newest_current_node(endpoints_from_options(options))
    token = endpoint.read_token()
    require_node_up_to_date(endpoint)  # the node selects the dead letters from its own state
    started = endpoint.request("POST", f"/api/dead/{action}", request_body, token=token)
    for warning in started.get("warnings", ()):
        print_error(f"warning: {warning}")
    job_number = started["order"]
    job = _wait_for_dead_letter_job(endpoint, token, job_number, poller)
    processed = format_count(job["done"], "dead letter")
    if job["problem"] is not None:
        raise AdminClientError(f"job {job_number} stopped after {processed}: {job['problem']}")
    result = {"replay": "queued for redelivery", "purge": "purged"}[action]
    poller.print_result(f"{processed} {result}", action, order=job_number, letters=job["done"])
    if "to" in request_body and not (job["done"] or options.state):
        print_error("to redirect dead letters that are already queued, add --state pending")
    return 0


def _wait_for_dead_letter_job(
    endpoint: AdminEndpoint, token: str, job_number: int, poller: ClusterChangePoller
) -> JsonObject:
    """Poll a replay or purge job until it ends; return its final state. Raises AdminClientError."""
    done = 0
    advice = (
        f"job {job_number} continues unless its node stops. Follow it with `crowd dlq jobs`, "
        "and repeat the command if it is not listed"
    )
    with awaiting_result(advice), ProgressLine() as progress:
        for _ in poller.poll():
            job = {job["order"]: job for job in _fetch_dead_letter_jobs(endpoint, token)}.get(
                job_number
            )
            if job is None:
                raise AdminClientError(
                    f"job {job_number} no longer exists on {endpoint.admin}; the node may have restarted"
                )
            if job["ended"]:
                return job
            if job["done"] > done:
                done = job["done"]
                text = f"job {job_number}: {format_count(done, 'dead letter')} so far"
                (progress.update if progress.is_shown else poller.print_progress)(text)
    raise AdminClientError(
        f"timed out after {poller.timeout_s:g} s: job {job_number} is still running on {endpoint.admin}, "
        f"{format_count(done, 'dead letter')} so far; follow it with `crowd dlq jobs`"
    )
