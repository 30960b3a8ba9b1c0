"""`crowd member`: list, add and remove cluster members."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.tools.arguments import (
    add_node_options,
    add_output_options,
    add_verb,
    add_verbs,
    add_wait,
    explain,
    named,
    ports_of,
    wait_of,
)

if TYPE_CHECKING:
    import argparse

    from crowd.tools.output import CommandOutput


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd member`."""
    explain(command, "Show or change who belongs to a cluster.", "crowd member list")
    verbs = add_verbs(command)
    listing = add_verb(
        verbs,
        "list",
        "show each member, its role, and how much of the log it has",
        _list,
        "crowd member list --watch",
    )
    add_output_options(listing, "one JSON array")
    adding = add_verb(
        verbs, "add", "let a node join the cluster, or move to another address", _change,
        "crowd member add node4 10.0.0.4:2105",
    )  # fmt: skip
    adding.add_argument("name", metavar="NAME")
    adding.add_argument("address", metavar="HOST:PORT", help="where its peers find it")
    removing = add_verb(
        verbs,
        "remove",
        "remove a node from the cluster for good",
        _change,
        "crowd member remove node4",
    )
    named(removing.add_argument("name", metavar="NAME"), "members")
    removing.set_defaults(address=None)
    for verb in (adding, removing):
        add_wait(verb)
    for verb in (listing, adding, removing):
        add_node_options(verb)


def _list(options: argparse.Namespace) -> int:
    from crowd.tools.cluster_summary import cluster_status
    from crowd.tools.member import member_lines, members
    from crowd.tools.output import CommandOutput, show

    ports = ports_of(options)

    def look() -> CommandOutput:
        found = members(cluster_status(ports))
        return CommandOutput(found, member_lines(found))

    return show(options, look)


def _change(options: argparse.Namespace) -> int:
    from crowd.tools.member import MemberChange, change_members

    change_members(ports_of(options), MemberChange(options.name, options.address), wait_of(options))
    return 0
