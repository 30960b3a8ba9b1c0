"""`crowd status`: show the status of each node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.tools.arguments import add_node_options, add_output_options, explain, ports_of

if TYPE_CHECKING:
    import argparse

    from crowd.tools.output import CommandOutput


def add_arguments(command: argparse.ArgumentParser) -> None:
    """Add the arguments of `crowd status`."""
    explain(
        command,
        "Show what each node of a cluster says of itself: who leads, who is ready, what is left to deliver.",
        "crowd status --watch",
        "crowd status --admin https://ops.example.com --json",
    )
    add_output_options(command)
    add_node_options(command, several=True)
    command.add_argument(
        "--at", type=int, metavar="INDEX", help="the digest at this index, if the node remembers it"
    )
    command.set_defaults(run=_run)


def _run(options: argparse.Namespace) -> int:
    from crowd.tools.cluster_summary import cluster_status
    from crowd.tools.output import CommandOutput, show
    from crowd.tools.status import status_lines

    ports = ports_of(options)

    def look() -> CommandOutput:
        status = cluster_status(ports, at=options.at)
        return CommandOutput(status, status_lines(status), 0 if status["leader"] is not None else 1)

    return show(options, look)
