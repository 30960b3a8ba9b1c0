"""Refusal to serve with a file that lost its routes, a variable that is no longer set, or no data.

All are valid configurations, and usually accidents: a truncated file, or a start from another
shell. A node compares with its own record before it opens a port, and with the cluster's revisions
before it accepts a message, because the record is lost with the disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.configuration import CATCH_ALL_PATH
from crowd.ledger.revisions import route_label
from crowd.model.errors import ConfigurationError, FatalError
from crowd.node.config_record import read_recorded_files
from crowd.node.previous_file import replaces_or_joins
from crowd.node.unset_variables import (
    default_confirmation,
    find_changing_defaults,
    find_renamed_variables,
)
from crowd.storage.journal.opening import has_journal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests
    from crowd.storage.journal.interfaces import FileSystem


class RefusedConfigurationError(FatalError):
    """A node that is already running has learned from the cluster that it must not serve."""


def require_safe_start(configuration: Configuration, filesystem: FileSystem) -> None:
    """Raise ConfigurationError if `configuration` lost part of the one that the node last loaded."""
    if problem := missing_data_refusal(configuration, filesystem):
        raise ConfigurationError((problem,))
    files = read_recorded_files(filesystem, configuration.node.directory)
    for last in files[-1:]:
        lost = refusals_from_record(configuration, last)
        if problems := (*lost, *find_changing_defaults(configuration, files)):
            raise ConfigurationError(problems)


def missing_data_refusal(configuration: Configuration, filesystem: FileSystem) -> str:
    """Return why a single node must not start, or "". A node with peers waits for their data instead."""
    node, cluster = configuration.node, configuration.cluster
    if node.may_bootstrap or (cluster and len(cluster.peers) > 1):
        return ""
    try:
        names = filesystem.list_directory(node.directory)
    except FileNotFoundError, NotADirectoryError:
        names = []
    except OSError:
        return ""  # opening the journal reports that
    if has_journal(names):
        return ""
    return (
        f'node.data_dir: found no data in {node.directory}, but node.initial_state is "existing"; expected the '
        'node\'s data. Check the path and its volume, or restore a backup. To start empty, set "new"'
    )


def refusals_from_record(configuration: Configuration, last: FileDigests) -> Iterator[str]:
    """Yield the reasons not to start with `configuration` after the file `last`."""
    # A record of 0.4.0 has only the labels of the routes. It has no `set_variables`, so the first
    # start after an upgrade only warns of a lost variable, as that release did, and keeps the table.
    labels = {each for each in last.tables if each.startswith(route_label(""))}
    had_routes = last.has_routes or bool(labels - {route_label(CATCH_ALL_PATH)})
    return _refusals(configuration, last.set_variables, last.file_hash, had_routes=had_routes)


def refusals_from_ledger(configuration: Configuration, ledger: Ledger) -> Iterator[str]:
    """Yield the reasons not to serve `configuration` in this cluster."""
    name, revisions = configuration.node.name, ledger.revisions
    if (previous := revisions.files.get(name)) is not None:
        yield from _refusals(
            configuration, previous.variables, previous.file_hash, had_routes=previous.has_routes
        )
    elif revisions.in_force is not None and name not in ledger.config_hash_by_node:
        in_force = revisions.in_force
        were_set = revisions.set_variables
        if not replaces_or_joins(name, ledger):
            # The founders' routes may differ, as in a local upstream. A consumer has one definition.
            were_set &= {each.name for _, uses in configuration.consumer_variables for each in uses}
        yield from _refusals(
            configuration, were_set, in_force.file_hash, had_routes=in_force.has_routes
        )
        yield from find_renamed_variables(configuration, ledger)


def _refusals(
    configuration: Configuration, were_set: Collection[str], file_hash: bytes, *, had_routes: bool
) -> Iterator[str]:
    if had_routes and not configuration.has_routes:
        yield (
            "found no [[route]], but the previous configuration had routes, so the file may be "
            "truncated; expected the complete file. To store every request without "
            f'authentication, confirm it by adding a [[route]] with path = "{CATCH_ALL_PATH}"'
        )
    for name in sorted({each.name for each in configuration.variables if each.is_default}):
        if name in were_set:
            yield (
                f"found the environment variable {name} unset or empty, but it was set in the previous "
                "configuration of this node or its cluster; expected it to be set again. "
                + default_confirmation(name)
            )
    # 0.5.0 lists an empty variable as set, but then the file is unchanged.
    for name in sorted({each.name for each in configuration.variables if each.is_empty}):
        if name in were_set and file_hash != configuration.file_hash:
            yield (
                f"found the environment variable {name} empty, but it was set in the previous "
                f"configuration; expected a value. To use none, confirm it by deleting ${{{name}}} from the file"
            )
