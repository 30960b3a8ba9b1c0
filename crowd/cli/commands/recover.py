"""`crowd recover`: create a new cluster from one surviving node."""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from crowd.cli.formatting import format_time
from crowd.cli.offline import (
    add_members_option,
    bootstrap_cluster_with_new_id,
    lock_data_directory,
    new_cluster_peer_addresses,
    open_stopped_node_data,
    print_startup_instructions,
    report_undelivered_counts,
    selection_from_options,
    summarize_restored_state,
)
from crowd.cli.output import print_json, text_printer
from crowd.cli.restored_definitions import record_file_as_baseline, report_definitions
from crowd.cli.terminal import ExitStatus, print_error, prompt_confirmation
from crowd.config.loader import load_file
from crowd.config.shared_file import NO_SELECTION, NodeSelection
from crowd.model.errors import CrowdError, TruncatedLogError
from crowd.model.units import format_count
from crowd.storage.copied_directory import require_newest_copy
from crowd.storage.journal import DiskFileSystem
from crowd.storage.journal.metadata_file import FILE_NAME as METADATA_FILE
from crowd.storage.repair.audit import audit_node
from crowd.storage.repair.truncated_log import accept_truncated_log

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator

    from crowd.cli.arguments import CommandParser
    from crowd.config.configuration import Configuration
    from crowd.storage.repair.offline_node import OfflineNode, StateAfterApplyingLog

_TRUNCATION_WARNING: Final = (
    "WARNING: the log has lost its end. Recovery drops those messages, and cannot list them."
)
_INCOMPLETE_ADVICE: Final = (
    "Nothing was changed. Recover from another node, or restore a backup. "
    "If this is the only copy, pass --partial, without --show, to drop what is missing"
)


def add_arguments(command: CommandParser) -> None:
    command.set_help_text(
        "Create a new cluster from one surviving node, after a permanent loss of quorum.",
        "crowd recover --show /etc/crowd/node.toml",
        "crowd recover /etc/crowd/node.toml",
    )
    add = command.add_argument
    add(
        "file",
        metavar="FILE",
        help="the surviving node's configuration file; the node must be stopped",
    )
    add(
        "--show",
        action="store_true",
        help="only show the node's last log entry, to compare the surviving nodes",
    )
    add(
        "--partial",
        action="store_true",
        help="recover even if the node lacks pending messages or dead letters, and drop those",
    )
    command.add_node_options()
    add_members_option(command, "the node's log")
    command.add_yes_option()
    command.add_json_option()
    command.set_defaults(run=run_recover)


def run_recover(options: argparse.Namespace) -> ExitStatus:
    @cache  # a truncated log needs the answer earlier
    def is_confirmed() -> bool:
        question = "Create a new cluster from this node's data? Type yes: "
        return options.yes or prompt_confirmation(question)

    report = text_printer(options)
    confirm = None if options.show else is_confirmed
    summary = recover_cluster_from_surviving_node(
        options.file,
        report,
        confirm,
        members_from_config=options.members == "file",
        selection=selection_from_options(options),
        allow_partial=options.partial,
    )
    if options.json:
        print_json(summary)
    if options.show or summary["tag"] is not None:
        return 0
    print_error("nothing was changed")
    return 1


def recover_cluster_from_surviving_node(
    config_file: str,
    report: Callable[[str], None],
    confirm: Callable[[], bool] | None,
    *,
    members_from_config: bool,
    selection: NodeSelection = NO_SELECTION,
    allow_partial: bool = False,
) -> dict[str, Any]:
    """Describe a surviving node's log and, if `confirm` returns True, create a new cluster from it.

    In the returned summary ``tag`` is None if nothing was changed. Raises CrowdError, before
    any change, if the node lacks pending messages or dead letters, unless `allow_partial`.
    """
    configuration = load_file(config_file, selection)
    name, directory = configuration.node.name, Path(configuration.node.directory)
    report(f"Data directory: {directory}")
    if not (directory / METADATA_FILE).is_file():
        raise CrowdError(
            f"{directory} contains no node data. Use the configuration file and --data-dir that the surviving node ran with"
        )
    lock_data_directory(directory).close()
    require_newest_copy(str(directory))
    with _open_survivor(configuration, report, confirm if allow_partial else None) as node:
        journal, state = node.journal, node.replay_log()
        members = new_cluster_peer_addresses(
            configuration, state, members_from_config=members_from_config
        )
        audit = audit_node(node, state)
        summary = summarize_restored_state(state, audit) | {
            "node": name,
            "data_dir": str(directory),
            "last_index": journal.last_index,
            "last_term": journal.last_term,
            "commit_index": state.commit_index,
            "unconfirmed": state.uncommitted_message_count,
            "members": members,
            "tag": None,
        }
        report(
            f"{name} has entries up to {journal.last_index} of term {journal.last_term} in cluster "
            f"{state.ledger.tag}, the newest from {format_time(state.ledger.log_time_us)}. "
            f"Entries up to {state.commit_index} are known to be committed."
        )
        report_undelivered_counts(summary, report)
        summary |= report_definitions(configuration, state.ledger, report)
        _report_recovery_risks(state, report)
        if audit.has_losses:
            problem = f"{name} lacks {audit.summary}; it may have been catching up"
            if confirm is not None and not allow_partial:
                raise CrowdError(f"{problem}. {_INCOMPLETE_ADVICE}")
            report(f"WARNING: {problem}. Recovery with --partial drops what is missing.")
        if confirm is None:
            return summary
        report(
            "Messages that only other nodes had are lost. If several nodes survived, compare "
            "`crowd recover --show FILE` on each: use the node with the highest term or, if the terms are equal, the highest entry."
        )
        if not confirm():
            return summary
        tag = bootstrap_cluster_with_new_id(node, state, members, audit, configuration)
        record_file_as_baseline(configuration, state.ledger, directory)
    print_startup_instructions(configuration, members, tag, report)
    return summary | {"tag": tag}


@contextmanager
def _open_survivor(
    configuration: Configuration,
    report: Callable[[str], None],
    confirm_loss: Callable[[], bool] | None,
) -> Iterator[OfflineNode]:
    """Open the node's data. Opening a truncated log makes it valid, so that needs `confirm_loss`."""
    directory = Path(configuration.node.directory)
    with ExitStack() as stack:
        node, is_accepted = None, False
        while node is None:  # first the log's markers show the loss, and then its checkpoints
            try:
                node = stack.enter_context(open_stopped_node_data(configuration, directory))
            except TruncatedLogError as error:
                if not is_accepted:
                    report(_TRUNCATION_WARNING)
                    is_accepted = confirm_loss is not None and confirm_loss()
                if not is_accepted:
                    raise CrowdError(f"{error}. {_INCOMPLETE_ADVICE}") from None
                with closing(lock_data_directory(directory)):
                    cluster = configuration.cluster_name
                    accept_truncated_log(DiskFileSystem(), str(directory), cluster, error)
        yield node


def _report_recovery_risks(state: StateAfterApplyingLog, report: Callable[[str], None]) -> None:
    if not state.is_voter:
        report(
            "WARNING: this node was not a voter, so it may be missing much of the data. Prefer a voter or a backup."
        )
    if state.uncommitted_message_count:
        report(
            f"The last {format_count(state.uncommitted_message_count, 'message')} may not have been committed. Recovery keeps "
            "such messages under new IDs, so a consumer that already received one cannot recognize the duplicate."
        )
