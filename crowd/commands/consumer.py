"""`crowd consumer`: list, inspect and change consumers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from crowd.commands.find import add_listing
from crowd.model.units import counted
from crowd.tools.arguments import (
    add_node_options,
    add_output_options,
    add_verb,
    add_verbs,
    add_wait,
    add_yes,
    count,
    explain,
    named,
    ports_of,
    wait_of,
)
from crowd.tools.terminal import confirmed, print_error

if TYPE_CHECKING:
    import argparse

    from crowd.tools.output import CommandOutput


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd consumer`."""
    explain(
        command, "Show or change who gets messages.",
        "crowd consumer list --watch", "crowd consumer pause audit",
    )  # fmt: skip
    verbs = add_verbs(command)
    listing = add_verb(
        verbs,
        "list",
        "show each consumer: its state, what to do, and what is left",
        _list,
        "crowd consumer list --watch",
    )
    add_output_options(listing, "one JSON array")
    showing = add_verb(
        verbs,
        "show",
        "show all of one consumer, with its definition",
        _show,
        "crowd consumer show audit",
    )
    add_output_options(showing)
    waiting = add_verb(
        verbs, "waiting", "show messages that still wait for it, oldest first", _waiting,
        "crowd consumer waiting audit --limit 10",
    )  # fmt: skip
    add_listing(waiting)
    pausing = add_verb(
        verbs, "pause", "send it nothing until it is resumed", _control,
        "crowd consumer pause audit",
    )  # fmt: skip
    resuming = add_verb(
        verbs, "resume", "go on with a paused consumer", _control, "crowd consumer resume audit"
    )
    skipping = add_verb(
        verbs, "skip", "give up messages that wait for it; other consumers still get them", _skip,
        "crowd consumer skip audit --through 4711",
    )  # fmt: skip
    removing = add_verb(
        verbs, "remove", "remove a consumer for good", _remove, "crowd consumer remove audit"
    )
    for verb in (showing, waiting, pausing, resuming, skipping, removing):
        named(verb.add_argument("name", metavar="NAME"), "consumers")
    for verb, action in ((pausing, "pause"), (resuming, "resume")):
        verb.set_defaults(action=action)
    skipping.add_argument(
        "--through",
        type=count,
        metavar="POSITION",
        help="up to this Crowd-Position (default: all that there are)",
    )
    add_yes(skipping)
    removing.add_argument(
        "--backlog",
        choices=["drop"],
        help="give up the messages that wait for it; without this a consumer for which messages wait stays",
    )
    applying = add_verb(
        verbs, "apply", "add or change the consumers of a file", _apply,
        "crowd consumer apply audit.toml",
    )  # fmt: skip
    applying.add_argument("file", metavar="FILE", help="TOML with [[consumer]] tables")
    for verb in (pausing, resuming, skipping, removing, applying):
        add_wait(verb)
    for verb in (listing, showing, waiting, pausing, resuming, skipping, removing, applying):
        add_node_options(verb)


def _list(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import consumer_lines, consumers
    from crowd.tools.output import CommandOutput, show

    ports = ports_of(options)

    def look() -> CommandOutput:
        found = consumers(ports)
        return CommandOutput(found, consumer_lines(found))

    return show(options, look)


def _show(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import consumers, detail_lines, find_by_name
    from crowd.tools.output import CommandOutput, show

    ports = ports_of(options)

    def look() -> CommandOutput:
        found = find_by_name(consumers(ports), options.name)
        return CommandOutput(found, detail_lines(found))

    return show(options, look)


def _waiting(options: argparse.Namespace) -> int:
    from crowd.tools.find import find

    query = {"consumer": options.name, "state": "waiting"}
    query |= {"limit": options.limit, "after": options.after}
    return find(ports_of(options), query, as_json=options.json)


def _control(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import control

    control(ports_of(options), options.name, options.action, wait_of(options))
    return 0


def _skip(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import consumers, find_by_name, skip

    ports, wait = ports_of(options), wait_of(options)
    if not options.yes:
        left = find_by_name(consumers(ports), options.name)["backlog"]
        what = "all" if options.through is None else f"those up to position {options.through}"
        wait.tell(
            f"{options.name} has {counted(left, 'message')} left; {what} will be given up for it"
        )
        if not confirmed("Skip them? Type yes: "):
            print_error("nothing was changed")
            return 1
    skip(ports, options.name, options.through, wait)
    return 0


def _remove(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import consumers, find_by_name, remove

    ports = ports_of(options)
    drop = options.backlog == "drop"
    left = find_by_name(consumers(ports), options.name)["backlog"]
    if left and not drop:
        print_error(
            f"{options.name} has {counted(left, 'message')} left, which it would not be delivered any more; "
            "expected none, or --backlog drop; nothing was changed"
        )
        return 1
    remove(ports, options.name, drop=drop, wait=wait_of(options))
    return 0


def _apply(options: argparse.Namespace) -> int:
    from crowd.tools.consumer import apply

    apply(ports_of(options), Path(options.file), wait_of(options))
    return 0
