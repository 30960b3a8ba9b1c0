"""Comparison of the consumers in restored or recovered data with the node's configuration file.

The data may be older than the file, or the file older than the data. A node cannot determine which,
so it keeps the data's definitions (`crowd.node.config_edits`), and the operator has to decide.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from crowd.config.codec import decode_consumer
from crowd.config.destinations import is_void
from crowd.config.options import CONSUMER
from crowd.config.replays import original_name
from crowd.ledger.conflicts import undelivered_paths
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import discarding_options, unsafe_options
from crowd.model.command import COMMAND_HISTORY_SINCE, REVISIONS_SINCE
from crowd.model.units import format_count
from crowd.node.bypassed_consumers import bypassed_tables, bypasses_after_restore
from crowd.node.compared_routes import compared_after_restore
from crowd.node.config_edits import (
    consumers_in_force,
    digest_tables,
    edited_tables,
    is_served_file,
    record_entry,
    with_new_routes,
)
from crowd.node.config_record import (
    read_predecessor,
    read_recorded_files,
    write_first_record,
    write_predecessor,
)
from crowd.node.definition_diff import changed_options
from crowd.node.earlier_tables import edits_to_earlier_tables
from crowd.node.previous_file import keeps_message_shape, predecessor_of
from crowd.node.revoked_access import revocations_after_restore
from crowd.node.route_warnings import abbreviate_names
from crowd.node.stale_filters import unchecked_filters
from crowd.node.startup_refusals import refusals_from_ledger
from crowd.node.table_terms import paths_by_broken_term
from crowd.node.truncated_files import cuts_on_new_disk
from crowd.node.withheld_file import (
    deleted_table_objections,
    earlier_table_objections,
    filter_objections,
    stale_value_objections,
)
from crowd.storage.journal import DiskFileSystem

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

STARTUP_MARGIN_US: Final = 3_600_000_000
"""Dead letters that expire within this time count as expired: the node is not started at once."""

_REMOVED: Final = " (removed)"


def record_file_as_baseline(configuration: Configuration, ledger: Ledger, directory: Path) -> None:
    """Make the node apply the tables that are edited between now and its start.

    It does so before it delivers or purges anything. An existing record has the same effect.
    Also record the old cluster's file, which the new cluster's ledger lacks.
    """
    disk, predecessor = DiskFileSystem(), _predecessor(configuration, ledger)
    if not read_recorded_files(disk, str(directory)):
        write_first_record(disk, str(directory), record_entry(configuration))
    write_predecessor(disk, str(directory), predecessor)


def _predecessor(configuration: Configuration, ledger: Ledger) -> FileDigests:
    disk, directory = DiskFileSystem(), configuration.node.directory
    found = predecessor_of(configuration, ledger, read_recorded_files(disk, directory))
    if ledger.config_hash_by_node:
        return found
    return read_predecessor(disk, directory) or found  # this recovery follows a restore


def _report_bypasses(
    configuration: Configuration, ledger: Ledger, report: Callable[[str], None]
) -> list[str]:
    predecessor = _predecessor(configuration, ledger)
    by_consumer = {
        x.consumer: x for x in bypasses_after_restore(configuration, ledger, predecessor)
    }
    for name, each in {
        x.consumer: x for x in bypassed_tables(configuration, ledger, predecessor)
    }.items():
        if name not in by_consumer:
            report(f"WARNING: {each}; unless that is intended, edit its table too.")
    for each in by_consumer.values():
        report(f"WARNING: {each}.")
    if by_consumer:
        report(
            "With this file, the nodes are not ready, deliver nothing, and may respond 503 on any route. Use the old "
            "cluster's file. Or start the node, copy each table from `crowd consumer show NAME` into "
            "this file, adapt it to the routes, and reload."
        )
    return list(by_consumer)


def consumers_to_pause(configuration: Configuration, ledger: Ledger) -> list[Consumer]:
    """Return the ``void:`` consumers. The data may lack a later command that gave them a destination.

    No file can rule that out, and the nodes may start with another one. A survivor's edited file may
    be outdated too. Data in an older format is restored unchanged, as its release does.
    """
    if ledger.format < COMMAND_HISTORY_SINCE:
        return []
    at_startup = _definitions_at_startup(configuration, ledger)
    return [
        each
        for each in ledger.non_replay_consumers()
        if is_void(each.settings) or is_void(decode_consumer(at_startup[each.definition.name]))
    ]


def _undone_restrictions(configuration: Configuration, ledger: Ledger) -> Iterator[str]:
    """Warn of who may get access again: a consumer that was removed, or a producer."""
    listed = {each.name for each in configuration.consumers}
    in_force = consumers_in_force(ledger)
    paused = [each.definition.name for each in consumers_to_pause(configuration, ledger)]
    for name in paused:
        skips = decode_consumer(in_force[name]).when_full == "skip"
        yield (
            f"consumer {name} starts paused, because its `void:` would discard every message. If its `url` was "
            f"changed since, repeat that with `crowd consumer apply`. Then run `crowd consumer resume {name}`, "
            f"or remove it; once its backlog is full, {'it skips messages' if skips else 'producers get 503'}"
        )
    for each in configuration.consumers:
        if each.name not in paused and is_void(decode_consumer(in_force.get(each.name, each))):
            yield (
                f"consumer {each.name} discards its messages (`void:`). If a command has given it a "
                "destination since, repeat that `crowd consumer apply` BEFORE traffic returns"
            )
    for name in sorted(in_force.keys() - listed - {*paused}):
        discards = is_void(decode_consumer(in_force[name]))
        effect = "discards its messages (`void:`)" if discards else "delivers to it"
        yield (
            f"consumer {name} is not in the file, but the new cluster {effect}. If it was changed or removed "
            f"since, repeat that `crowd consumer apply`, or run `crowd consumer remove {name}`, BEFORE traffic returns"
        )
    yield from revocations_after_restore(configuration, ledger)
    file = _predecessor(configuration, ledger)
    if file.message_shape and not keeps_message_shape(file, configuration):
        yield (
            "the file's keys, authentication or `bulk` differ from the old cluster's. If it is "
            "outdated, its node may accept revoked keys, or requests without any; use the current file"
        )


def _withholding_warnings(configuration: Configuration, ledger: Ledger) -> Iterator[str]:
    """Warn of the reasons to withhold the file, and of the filters that cannot be checked."""
    recorded = read_recorded_files(DiskFileSystem(), configuration.node.directory)
    predecessor = _predecessor(configuration, ledger)
    routes = compared_after_restore(configuration, ledger, predecessor, recorded)
    for objection in (
        *earlier_table_objections(
            configuration, ledger, recorded, _versions(configuration, recorded)
        ),
        *deleted_table_objections(configuration, ledger, recorded),
        *filter_objections(configuration, ledger, routes),
        *stale_value_objections(configuration, ledger, ()),
    ):
        yield f"the nodes may respond 503 with this file, and deliver nothing, because {objection}"
    if routes is not None and (names := unchecked_filters(configuration, ledger, routes)):
        yield (
            f"the file is not the old cluster's, and log format {ledger.format} does not show what changed in its "
            f"producers, claims or `bulk`. Check that `filter` and `exclude` of {abbreviate_names(names)} still "
            "read the same values, or use the old cluster's file first"
        )


def required_log_format(configuration: Configuration, ledger: Ledger) -> int:
    """Return the oldest format in which the new cluster drops nothing that the file promises."""
    at_startup = _definitions_at_startup(configuration, ledger)
    stored = {each.path for each in configuration.routes}
    broken = [x for x in configuration.consumers if _is_broken(x, at_startup.get(x.name), stored)]
    overridden = ledger.conflicts.overridden_labels() & {consumer_label(x.name) for x in broken}
    if overridden or (broken and is_served_file(configuration, ledger)):
        return COMMAND_HISTORY_SINCE
    return REVISIONS_SINCE if broken else 1


def _is_broken(
    table: ConsumerDefinition, current: ConsumerDefinition | None, stored: set[str]
) -> bool:
    terms = paths_by_broken_term(table, current or table, stored)
    return bool(undelivered_paths(table, current, stored)) or any(terms.values())


def report_definitions(
    configuration: Configuration, ledger: Ledger, report: Callable[[str], None]
) -> dict[str, Any]:
    """Warn of tables that will not be in force, and of dead letters that will be purged.

    Returns the same as fields of the command's summary.
    """
    at_startup = _definitions_at_startup(configuration, ledger)
    differences = dict(_describe_differences(configuration, at_startup))
    for name, difference in differences.items():
        report(f"WARNING: consumer {name} {difference}.")
    for name, uses in configuration.consumer_variables:
        if name in differences and (unset := sorted({x.name for x in uses if not x.has_value})):
            report(
                f"WARNING: the table of {name} uses {', '.join(unset)}, which is unset or empty in this shell. "
                "If the nodes lack that too, applying the table sends the backlog to its default."
            )
    if differences:
        again = ", or apply them again" if ledger.conflicts.overridden_labels() else ""
        report(
            "The new cluster does not use these tables. If they are current, start the nodes and run "
            "`crowd consumer apply FILE` BEFORE traffic returns. Until then, a node may respond 503 "
            "on the routes of a consumer that was removed, or whose table differs in more than the pace. "
            f"If the data's definitions are current, copy them from `crowd consumer show NAME` into the file{again}. "
            "To apply a table before the first delivery, edit it before you start the node; "
            "one that undoes a command, or takes a route and changes the destination, still needs `crowd consumer apply`."
        )
    if (log_format := required_log_format(configuration, ledger)) > ledger.format:
        report(
            f"WARNING: because the file promises more, the new cluster has log format {log_format}, which "
            "rules out a downgrade. To keep the format, use a file with the data's consumers."
        )
    for warning in (
        *_edits_at_startup(configuration, ledger, at_startup),
        *_undone_restrictions(configuration, ledger),
    ):
        report(f"WARNING: {warning}.")
    for each in (
        *refusals_from_ledger(configuration, ledger),
        *cuts_on_new_disk(configuration, ledger),
    ):
        report(f"WARNING: the node may not start with this file and environment: {each}.")
    for warning in _withholding_warnings(configuration, ledger):
        report(f"WARNING: {warning}.")
    expired = _count_expired_dead_letters(ledger, at_startup)
    for name, count in expired.items():
        table = original_name(name.removesuffix(_REMOVED))
        remedy = f"To keep them, raise dead_letter.max_age in the table of {table} before you start the node"
        if table not in at_startup:
            remedy += ", which creates that consumer again; add the table if the file lacks it"
        if table in differences:
            remedy += ". That applies the whole table, so first correct its other differences"
            remedy += ". The file's present value keeps them only while the node responds 503 on that table's routes"
        report(
            f"WARNING: the node will purge {format_count(count, 'dead letter')} of {name} at startup "
            f"or within an hour, because of the maximum age. {remedy}."
        )
    return {
        "differing_consumers": list(differences),
        "bypassed_consumers": _report_bypasses(configuration, ledger, report),
        "expired_letters": dict(expired),
        "paused_consumers": [x.definition.name for x in consumers_to_pause(configuration, ledger)],
    }


def _versions(configuration: Configuration, recorded: Sequence[FileDigests]) -> list[FileDigests]:
    """Return the file with which the node last ran, if there is one, and then this one."""
    return [*recorded[-1:], digest_tables(configuration, recorded)]


def _definitions_at_startup(
    configuration: Configuration, ledger: Ledger
) -> dict[str, ConsumerDefinition]:
    """Return the consumers that the new cluster has once it has applied this file."""
    recorded = read_recorded_files(DiskFileSystem(), configuration.node.directory)
    edited = edited_tables(_versions(configuration, recorded))
    removed = {each.name for each in ledger.removed_consumers.values()}
    definitions = consumers_in_force(ledger)
    for table in configuration.consumers:
        current = definitions.get(table.name)
        if f"consumer {table.name}" in edited or (current is None and table.name not in removed):
            definitions[table.name] = table
        elif current is not None:
            definitions[table.name] = with_new_routes(current, table, configuration, ledger)
    return definitions


def _describe_differences(
    configuration: Configuration, definitions: Mapping[str, ConsumerDefinition]
) -> Iterator[tuple[str, str]]:
    for table in configuration.consumers:
        if table.name not in definitions:
            yield table.name, "is in the file, but was removed from the cluster"
        elif changes := _describe_changes(definitions[table.name], table):
            yield table.name, f"differs; the file would change {changes}"


def _edits_at_startup(
    configuration: Configuration, ledger: Ledger, at_startup: Mapping[str, ConsumerDefinition]
) -> Iterator[str]:
    """Warn of the tables that apply at the start, and may lose or expose messages."""
    in_force = consumers_in_force(ledger)
    recorded = read_recorded_files(DiskFileSystem(), configuration.node.directory)
    versions = _versions(configuration, recorded)
    withheld = {
        x.consumer for x in edits_to_earlier_tables(configuration, ledger, recorded, versions)
    }
    for name, table in at_startup.items():
        if (current := in_force.get(name)) is None:
            effect = f"the file adds consumer {name}, which the data lacks or has removed, and its `from` may include stored messages"
        elif unsafe_options(current, table) or _selects_differently(current, table, ledger):
            effect = (
                f"the table of consumer {name} was edited since this node last ran, and would change "
                f"{_describe_changes(current, table)}. It may affect stored messages too"
            )
        else:
            continue
        outcome = "That applies at the start, unless the node withholds the file"
        if name in withheld:
            outcome = "It is an earlier table, so the node withholds the file"
        yield f"{effect}. {outcome}. If the file is outdated, use the current one"


def _selects_differently(
    current: ConsumerDefinition, table: ConsumerDefinition, ledger: Ledger
) -> bool:
    """Ignore a subscription to a route that the file adds too."""
    before, after = (x.subscribed_among(ledger.routes) for x in (current, table))
    return before != after or changes_filter(current, table)


def _describe_changes(current: ConsumerDefinition, table: ConsumerDefinition) -> str:
    changes = ", ".join(map(str, changed_options(CONSUMER, current, table)))
    return changes + (
        ", which can discard accepted messages" if discarding_options(current, table) else ""
    )


def _count_expired_dead_letters(
    ledger: Ledger, definitions: Mapping[str, ConsumerDefinition]
) -> Counter[str]:
    startup_us = max(ledger.log_time_us, time.time_ns() // 1_000) + STARTUP_MARGIN_US
    expired: Counter[str] = Counter()
    # An edit that the node has yet to apply may already have raised the maximum age.
    at_startup = map(decode_consumer, definitions.values())
    for number in ledger.expired_dead_letters(startup_us, len(ledger.dead_letters), at_startup):
        letter = ledger.dead_letters[number]
        if removed := ledger.removed_consumers.get(letter.consumer):
            expired[removed.name + _REMOVED] += 1
        else:
            expired[ledger.consumers[letter.consumer].settings.name] += 1
    return expired
