"""`crowd format`: upgrade the log to the newest format, which rules out a downgrade."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.cli.admin_client import endpoints_from_options
from crowd.cli.change_poller import ClusterChangePoller
from crowd.cli.cluster_status import select_leader_or_freshest_node
from crowd.cli.terminal import ExitStatus, print_error, require_confirmation
from crowd.model.command import FORMAT
from crowd.model.errors import CrowdError

if TYPE_CHECKING:
    import argparse

    from crowd.cli.admin_client import AdminEndpoint
    from crowd.cli.arguments import CommandParser


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Finish an upgrade. A new cluster does not need this command.", "crowd format raise"
    )
    summary = "upgrade the log to the newest format; this prevents a downgrade"
    upgrade = command.add_subcommand("raise", summary, upgrade_log_format, "--yes")
    upgrade.add_yes_option()
    upgrade.add_wait_options()


def upgrade_log_format(options: argparse.Namespace) -> ExitStatus:
    poller = ClusterChangePoller(options.wait, options.json)
    if not options.yes:
        poller.print_progress(
            "after the log format is upgraded, no node can be downgraded to the previous version"
        )
        require_confirmation("Upgrade the log format? Type yes: ")
    endpoint = select_leader_or_freshest_node(endpoints_from_options(options))
    _require_newest_member(endpoint)
    version = endpoint.request("POST", "/api/format", token=endpoint.read_token())["format"]
    poller.wait_until(
        endpoint,
        lambda: endpoint.request("GET", "/api/status")["format"]["log"] >= version,
        "the cluster has a leader and all members are connected",
    )
    poller.print_result(
        f"log format is now {version}; a downgrade is no longer possible", "raise", format=version
    )
    if version < FORMAT:
        print_error(
            f"WARNING: the nodes run an older version than this command, which supports log format {FORMAT}; "
            "repeat it after you upgrade them"
        )
    return 0


def _require_newest_member(endpoint: AdminEndpoint) -> None:
    """Raise CrowdError if a member is newer than `endpoint`, which requests only its own format."""
    status = endpoint.request("GET", "/api/status")
    formats = status.get("format", {}).get("members", {})
    connected = {name: version for name, version in formats.items() if version is not None}
    newest = max(connected.values(), default=0)
    if connected.get(status["name"], newest) < newest:
        older = ", ".join(sorted(name for name, version in connected.items() if version < newest))
        raise CrowdError(
            f"log format {newest} requires support from every member. Nothing was changed; "
            f"first upgrade the members that run an older version of crowd: {older}"
        )
