"""`crowd dead`: list, show, replay and purge dead letters."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from crowd.model.errors import UsageError
from crowd.model.units import counted
from crowd.tools.arguments import (
    LIMIT_DEFAULT,
    STATES,
    add_node_options,
    add_output_options,
    add_paging,
    add_period,
    add_reveal,
    add_verb,
    add_verbs,
    add_wait,
    add_yes,
    explain,
    named,
    ports_of,
    rate,
    wait_of,
)
from crowd.tools.terminal import confirmed, print_error

if TYPE_CHECKING:
    import argparse

    from crowd.tools.dead import Filters
    from crowd.tools.output import CommandOutput

REASONS = ("answer", "attempts", "age", "undeliverable", "operator", "window")


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd dead`."""
    explain(
        command, "Show, replay or purge what was not delivered.",
        "crowd dead list --consumer audit", "crowd dead replay --consumer audit --all",
    )  # fmt: skip
    verbs = add_verbs(command)
    listing = add_verb(
        verbs,
        "list",
        "show letters, oldest first",
        _list,
        "crowd dead list --consumer audit --watch",
    )
    add_paging(listing)
    showing = add_verb(
        verbs, "show", "show one letter with its message", _show, "crowd dead show 7"
    )
    showing.add_argument("number", type=int, metavar="NUMBER")
    add_reveal(showing)
    orders = add_verb(
        verbs,
        "orders",
        "show how far replays and purges have come",
        _orders,
        "crowd dead orders --watch",
    )
    replaying = add_verb(
        verbs, "replay", "deliver letters again", _replay,
        "crowd dead replay --consumer audit --all --rate 50/s",
    )  # fmt: skip
    named(
        replaying.add_argument(
            "--to", metavar="NAME", help="to this consumer, and not to the one that refused them"
        ),
        "consumers",
    )
    purging = add_verb(verbs, "purge", "delete letters for good", _purge, "crowd dead purge 7 8")
    add_yes(purging)
    for verb, help_text in (
        (listing, "one JSON object"),
        (showing, "one JSON object"),
        (orders, "one JSON array"),
    ):
        add_output_options(verb, help_text)
    for verb in (replaying, purging):
        verb.add_argument("numbers", metavar="NUMBER", type=int, nargs="*")
        verb.add_argument(
            "--all",
            action="store_true",
            help="all letters that --consumer and the other options select",
        )
        verb.add_argument(
            "--rate",
            type=rate,
            metavar="RATE",
            help="at most so fast, such as 50/s (default some thousand a second)",
        )
        add_wait(verb, 3_600.0)
    for verb in (listing, replaying, purging):
        _add_filters(verb)
    for verb in (listing, showing, orders, replaying, purging):
        add_node_options(verb)


def _add_filters(verb: argparse.ArgumentParser) -> None:
    add = verb.add_argument
    named(add("--consumer", metavar="NAME", help="letters of this consumer"), "consumers")
    add("--reason", choices=REASONS, help="why they became letters")
    add("--state", choices=STATES, help="waiting means parked or replay (default with --all: dead)")
    add_period(verb, "became a letter")


def _filters(options: argparse.Namespace) -> Filters:
    from crowd.tools.dead import Filters

    return Filters(options.consumer, options.reason, options.state, options.since, options.until)


def _list(options: argparse.Namespace) -> int:
    from crowd.tools.admin_client import best_port
    from crowd.tools.dead import last_letter_of, letter_lines, letters
    from crowd.tools.freshness import warn_if_stale
    from crowd.tools.output import CommandOutput, show

    ports, filters = ports_of(options), _filters(options)
    limit = options.limit or (sys.maxsize if options.json else LIMIT_DEFAULT)
    after = options.after or 0
    if isinstance(after, str):
        after = last_letter_of(ports, after)

    def look() -> CommandOutput:
        port = best_port(ports)
        is_stale = warn_if_stale(port)
        found, following = letters(port, filters, after=after, limit=limit)
        is_partial = is_stale or (following is not None and options.limit is None)
        value = {"letters": found, "next": following}
        return CommandOutput(value, letter_lines(found, following), int(is_partial))

    return show(options, look)


def _show(options: argparse.Namespace) -> int:
    from crowd.tools.dead import get_from_any, letter_detail_lines
    from crowd.tools.output import CommandOutput, show

    ports = ports_of(options)

    def look() -> CommandOutput:
        found, is_stale = get_from_any(ports, f"/api/dead/{options.number}")
        return CommandOutput(
            found, letter_detail_lines(found, reveal=options.reveal), int(is_stale)
        )

    return show(options, look)


def _orders(options: argparse.Namespace) -> int:
    from crowd.tools.dead import job_lines, orders
    from crowd.tools.output import CommandOutput, show

    ports = ports_of(options)

    def look() -> CommandOutput:
        found = orders(ports)
        return CommandOutput(found, job_lines(found))

    return show(options, look)


def _wanted(options: argparse.Namespace) -> dict[str, Any]:
    """Return the request body that selects letters for a replay or purge. Raises UsageError."""
    import msgspec

    filters: dict[str, Any] = msgspec.to_builtins(_filters(options))
    pace = {} if options.rate is None else {"rate": options.rate}
    if options.numbers and not options.all and not filters:
        return {"letters": options.numbers, **pace}
    if options.all and not options.numbers and options.consumer is not None:
        return {"all": True, **filters, **pace}
    raise UsageError("expected letters' NUMBERs alone, or --consumer NAME --all")


def _replay(options: argparse.Namespace) -> int:
    from crowd.tools.dead import order

    selection = _wanted(options)
    if options.to is not None:
        selection["to"] = options.to
    order(ports_of(options), "replay", selection, wait_of(options))
    return 0


def _purge(options: argparse.Namespace) -> int:
    from crowd.tools.dead import order

    selection, wait = _wanted(options), wait_of(options)
    if not options.yes:
        what = (
            counted(len(options.numbers), "letter")
            if options.numbers
            else f"all {options.state or 'dead'} letters of {options.consumer} that were asked for"
        )
        wait.tell(f"{what} will be given up for good, with their messages")
        if not confirmed("Purge them? Type yes: "):
            print_error("nothing was changed")
            return 1
    order(ports_of(options), "purge", selection, wait)
    return 0
