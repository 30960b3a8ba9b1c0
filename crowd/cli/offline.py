"""Steps shared by the commands that write a stopped node's data: restore, recover and repair.

Restore and recover create a new cluster, whose log ``crowd.storage.repair.offline_node`` writes. It
gets a new cluster ID (``tag``), the prefix of every message ID, so its message IDs cannot collide
with any that the old cluster assigned.
"""

from __future__ import annotations

import os
import re
import secrets
import time
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from crowd.cli.restored_definitions import consumers_to_pause, required_log_format
from crowd.config.shared_file import NodeSelection
from crowd.model.command import PauseOrResumeConsumer
from crowd.model.errors import DataDirectoryError, UsageError
from crowd.model.message import Position
from crowd.model.units import format_count
from crowd.storage.dead_letters.sqlite import FILE_NAME as LETTERS
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.opening import LOCK_NAME
from crowd.storage.repair.first_commands import plan_first_commands
from crowd.storage.repair.offline_node import OfflineNode, StateAfterApplyingLog

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.storage.journal.interfaces import Lock
    from crowd.storage.repair.audit import Audit

ClusterId = str

NODE_FILE: Final = re.compile(
    rf"memory|{re.escape(LETTERS)}|[0-9]+\.(segment|index|checkpoint|floor|install)"
)


def chown_files_if_root(owner: Path, *folders: Path) -> None:
    """If running as root, give `folders` and their files to the owner of the path `owner`.

    Otherwise a node that runs as that user could not start.
    """
    if os.geteuid() == 0:
        state = owner.stat()
        for folder in folders:
            for path in (folder, *filter(Path.is_file, folder.iterdir())):
                os.chown(path, state.st_uid, state.st_gid)


def selection_from_options(options: argparse.Namespace) -> NodeSelection:
    """Return `--node` and `--data-dir`, which is relative to the working directory."""
    if options.data_dir == "":  # such as an unset shell variable; the default would be wrong
        raise UsageError("--data-dir: found nothing; expected a value")
    return NodeSelection(options.node, options.data_dir and str(Path(options.data_dir).absolute()))


def lock_data_directory(directory: Path) -> Lock:
    try:
        return DiskFileSystem().lock(str(directory / LOCK_NAME))
    except DataDirectoryError as error:
        raise DataDirectoryError(
            f"{error}. Stop the node first (under systemd, run `systemctl stop crowd`)"
        ) from error


@contextmanager
def open_stopped_node_data(configuration: Configuration, directory: Path) -> Iterator[OfflineNode]:
    """Open a stopped node's data for writing. Under root, new files get the directory's owner."""
    node, cluster = configuration.node, configuration.cluster_name
    try:
        with OfflineNode(str(directory), cluster=cluster, node=node.name) as opened:
            yield opened
    finally:
        chown_files_if_root(Path(node.directory), directory)


def select_member_addresses(
    node_name: str,
    members_in_log: Mapping[str, str],
    configured: Mapping[str, str],
    *,
    members_from_config: bool = False,
) -> dict[str, str]:
    """Return the names and peer addresses of a restored or recovered cluster's members.

    Membership changes are recorded in the log and not in configuration files, so the members are
    normally `members_in_log`. A `configured` address overrides a logged one, as in a running node.

    The `configured` members are used instead with `members_from_config`, or if they describe
    another deployment: either side has no peers, or they have no name in common.
    """
    had_peers = any(members_in_log.values())
    if members_from_config or not had_peers or not configured.keys() & members_in_log.keys():
        return {node_name: "", **configured}
    return {
        each: configured.get(each) or members_in_log.get(each, "")
        for each in sorted({*members_in_log, node_name})
    }


def _configured_members(configuration: Configuration) -> dict[str, str]:
    return {} if configuration.cluster is None else dict(configuration.cluster.peers)


def new_cluster_peer_addresses(
    configuration: Configuration, state: StateAfterApplyingLog, *, members_from_config: bool
) -> dict[str, str]:
    name = configuration.node.name
    return select_member_addresses(
        name,
        state.members,
        _configured_members(configuration),
        members_from_config=members_from_config,
    )


def bootstrap_cluster_with_new_id(
    node: OfflineNode,
    state: StateAfterApplyingLog,
    members: Mapping[str, str],
    audit: Audit,
    configuration: Configuration,
) -> ClusterId:
    """Make a stopped node the first member of a new cluster; return the new cluster's ID.

    The new cluster drops whatever the `audit` found unreadable.
    """
    tag = secrets.token_hex(4)
    paused = consumers_to_pause(configuration, state.ledger)
    commands = chain(
        (PauseOrResumeConsumer(each.id, "pause") for each in paused),
        plan_first_commands(node, state.ledger, audit),
    )
    log_format = required_log_format(configuration, state.ledger)
    node.force_new_cluster(state, members, tag, time.time_ns() // 1_000, commands, log_format)
    return tag


def summarize_restored_state(state: StateAfterApplyingLog, audit: Audit) -> dict[str, Any]:
    """Return what a new cluster starts with, and what it loses."""
    ledger = state.ledger
    pending = {each.settings.name: each.backlog for each in ledger.consumers.values()}
    lost = []
    for consumer, positions in audit.messages.items():
        name = ledger.consumers[consumer].settings.name
        pending[name] -= positions.value_count()
        for first, last in positions:
            first_id, last_id = (ledger.ids.id_for_position(Position(p)) for p in (first, last))
            count = last - first + 1
            lost.append({"consumer": name, "first": first_id, "last": last_id, "count": count})
    letters = (ledger.dead_letters[number] for number in audit.letters)
    return {
        "letters": len(ledger.dead_letters) - len(audit.letters),
        "pending": pending,
        "newest_us": ledger.log_time_us,
        "lost_messages": lost,
        "lost_letters": [
            {"letter": each.number, "id": ledger.ids.id_for_position(each.position)}
            for each in letters
        ],
    }


def report_undelivered_counts(
    summary: Mapping[str, Any], print_text: Callable[[str], None]
) -> None:
    """Print the result of `summarize_restored_state`."""
    for each in summary["lost_messages"]:
        ids = each["first"] if each["count"] == 1 else f"{each['first']} to {each['last']}"
        messages = format_count(each["count"], "message")
        print_text(f"MISSING: {messages} pending for {each['consumer']}: {ids}")
    for each in summary["lost_letters"]:
        print_text(f"MISSING: the payload of dead letter {each['letter']}: {each['id']}")
    pending = [
        f"{format_count(n, 'message')} for {name}" for name, n in summary["pending"].items() if n
    ]
    letters = format_count(summary["letters"], "dead letter")
    print_text(f"Pending: {', '.join(pending) or 'no messages'}; {letters}.")


def print_startup_instructions(
    configuration: Configuration,
    members: Mapping[str, str],
    cluster_id: str,
    print_text: Callable[[str], None],
) -> None:
    name = configuration.node.name
    for other, address in _configured_members(configuration).items():
        if other not in members:
            print_text(
                f"{other} is in cluster.peers but was not a member. To add it: crowd member add {other} {address}"
            )
    print_text(
        "Positions will be reused. If a consumer detects duplicates by storing the highest Crowd-Position it has seen, reset the stored position."
    )
    print_text(
        "Later erasures are undone. If an erased message was pending, keep its consumer unreachable until you have repeated `crowd erase`."
    )
    print_text(
        f"Start {name}: once its file is accepted, it delivers the pending messages. New message IDs begin with {cluster_id}."
    )
    if others := sorted(members.keys() - {name}):
        print_text(
            f"Then start {', '.join(others)} with empty directories: they copy the data and become voters. "
            "Do not restore or recover them too."
        )


def add_members_option(
    command: argparse.ArgumentParser, default_source: Literal["the backup", "the node's log"]
) -> None:
    text = f"source of the member list: 'data' (the default) reads {default_source}; 'file' reads cluster.peers in FILE"
    command.add_argument("--members", choices=("data", "file"), default="data", help=text)
