"""Detects an edit of a table that would also undo an operator's command. No I/O.

    1. `crowd consumer apply` raises ``dead_letter.max_age``, or adds an ``exclude``. No file has that.
    2. An operator edits ``timeout`` in the files. The whole table would delete or expose messages.

Invariant: only an edit of the same option replaces a command's value, unless that only sets the pace.
An edit of a collection does not take a command's item from it, because it may only add to the file's
outdated items. `crowd.node.withheld_file` refuses such a file. A table that is new to the file, or
an earlier one, edits no option, because it may be an outdated copy.

The same accident can undo another member's edit, once a majority has edited its outdated table, or has
added another table with the same name.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, Final

from crowd.config.placeholders import is_placeholder
from crowd.ledger.revisions import consumer_label, digest_consumer, route_label
from crowd.ledger.table_changes import unsafe_options, unsafe_selections, widening_options
from crowd.node.config_edits import consumers_in_force, digest_options, digest_table, edited_tables
from crowd.node.config_outdated import has_missed_a_file
from crowd.node.earlier_tables import precedes_own_table
from crowd.node.previous_file import edited_consumers

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_COLLECTIONS: Final = {"routes", "filter", "exclude", "headers", "forward_headers"}


def undone_options(
    config: Configuration,
    ledger: Ledger,
    recorded: Sequence[FileDigests],
    since_logged: Sequence[FileDigests],
) -> Iterator[tuple[str, list[str]]]:
    """Yield each such table's name, and the options. `since_logged` are versions of `config`."""
    baseline, edited = since_logged[0], edited_tables(since_logged)
    adopted = _adopted(config, ledger)
    commanded = _from_commands(config, ledger, since_logged) | adopted
    unchecked_if_new = commanded.keys() - adopted.keys()
    replaced = _outvoted(config, ledger, recorded) | commanded
    for table in config.consumers:
        current, label = replaced.get(table.name, table), consumer_label(table.name)
        if current == table or label not in edited:
            continue
        previous = baseline.tables.get(label)
        if previous == digest_table(current):
            continue
        goes_back = precedes_own_table(table, config.node.name, ledger, recorded)
        undone = undone_keys(current, table, baseline, is_edit=not goes_back)
        if previous is None and table.name in unchecked_if_new:
            # Without revisions, the definition may be from a file. Only an exposure is refused.
            widening = set[str]() if ledger.revisions.files else widening_options(current, table)
            undone = [x for x in undone if x in widening]
        extends = table.name in adopted and _only_adds_new_routes(current, table, ledger)
        if extends or table.name not in commanded:  # another member's promises keep its routes
            undone = [x for x in undone if x != "routes"]
        if undone:
            yield table.name, undone


def undone_keys(
    current: ConsumerDefinition,
    table: ConsumerDefinition,
    baseline: FileDigests,
    *,
    is_edit: bool = True,
) -> list[str]:
    """Return the options that `table` would reset, although its edit of `baseline` never saw their values."""
    after, in_force = digest_options(table), digest_options(current)
    # A new table or an older record shows no edit.
    before = baseline.options.get(consumer_label(table.name), after)
    losing = {*unsafe_options(current, table), *unsafe_selections(current, table)}
    return [
        key
        for key in sorted(losing | unsafe_selections(table, current))
        if before.get(key) != in_force.get(key)
        and (not is_edit or key in losing & _COLLECTIONS or before.get(key) == after.get(key))
    ]


def extended_subscriptions(config: Configuration, ledger: Ledger) -> Iterator[tuple[str, str]]:
    """Yield each consumer and new route that a table would subscribe, although a command overrode it.

    The ledger remembers a command's decision only for the routes that a member has.
    """
    known = {label for each in ledger.revisions.files.values() for label, _ in each.tables}
    added = {each.path for each in config.routes if known and route_label(each.path) not in known}
    in_force = consumers_in_force(ledger)
    for table in config.consumers if added else ():
        routes = in_force.get(table.name, table).routes
        if routes and ledger.conflicts.is_overridden(table):
            paths = table.subscribed_among(added).difference(routes)
            yield from ((table.name, each) for each in sorted(paths))


def _adopted(config: Configuration, ledger: Ledger) -> dict[str, ConsumerDefinition]:
    """Return the definitions of commands for which `config` adds a table, unless the member only catches up."""
    revisions, in_force = ledger.revisions, consumers_in_force(ledger)
    logged = revisions.digests_of(config.node.name)
    added = (x for x in config.consumers if logged and consumer_label(x.name) not in logged)
    own = revisions.of_member(config.node.name)
    # An earlier version returns after a deletion or a rename, and applies as a rollback.
    new = (x for x in added if own and revisions.version_number(digest_consumer(x)) < own.number)
    found = (in_force[each.name] for each in new if each.name in in_force)
    return {x.name: x for x in found if revisions.is_from_command(x) and not is_placeholder(x)}


def _only_adds_new_routes(
    current: ConsumerDefinition, table: ConsumerDefinition, ledger: Ledger
) -> bool:
    return bool(current.routes) and ledger.routes.keys() & table.routes == {*current.routes}


def _outvoted(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> dict[str, ConsumerDefinition]:
    """Return the definitions against which a new table of `config` would complete a majority."""
    revisions, in_force = ledger.revisions, consumers_in_force(ledger)
    if config.node.name not in revisions.files:
        return {}
    edited = edited_consumers(config, ledger)
    return {
        table.name: current
        for table in config.consumers
        if table.name in edited
        and (current := in_force.get(table.name))
        and revisions.files_with(current)
        and not revisions.was_in_force(table)
        and 2 * (1 + len(revisions.files_with(table))) > len(ledger.members)
        and not _has_deleted(config.node.name, current, ledger, recorded)
    }


def _has_deleted(
    node: str, current: ConsumerDefinition, ledger: Ledger, recorded: Sequence[FileDigests]
) -> bool:
    """Return whether a member lacks a definition only because it deleted that table, and so missed nothing."""
    label, revisions = consumer_label(current.name), ledger.revisions
    own = revisions.of_member(node)
    if own is None or label in revisions.digests_of(node):
        return False
    # The record also has files that were withheld, or loaded after the logged one.
    earlier = takewhile(lambda each: each.file_hash != own.file_hash, recorded)
    return any(each.tables.get(label) == digest_table(current) for each in earlier)


def _from_commands(
    config: Configuration, ledger: Ledger, since_logged: Sequence[FileDigests]
) -> dict[str, ConsumerDefinition]:
    """Return the definitions of commands that an edited table of `config` would replace."""
    node, revisions, hashes = config.node.name, ledger.revisions, ledger.config_hash_by_node
    found = [each for each in consumers_in_force(ledger).values() if not is_placeholder(each)]
    if node in revisions.files:
        names = {*revisions.differing_tables(node, found)}
        logged, number = dict(revisions.files[node].tables), revisions.version_number
        for table in config.consumers:
            old, new = logged.get(consumer_label(table.name)), digest_consumer(table)
            if old == new or number(old) < number(new):
                names.discard(table.name)  # the member only catches up, which changes nothing
        return {x.name: x for x in found if x.name in names and _may_be_command(x, node, ledger)}
    if node not in hashes:  # after a restore, an edit applies without a logged file
        return {x.name: x for x in found if ledger.conflicts.is_unconfirmed(x.name)}
    return {} if has_missed_a_file(node, ledger, since_logged) else {x.name: x for x in found}


def _may_be_command(current: ConsumerDefinition, node: str, ledger: Ledger) -> bool:
    """Without a history of commands, one that only a lost member had copied looks like that member's edit."""
    revisions = ledger.revisions
    logged = revisions.digests_of(node)[consumer_label(current.name)]
    is_lost = revisions.was_digest_in_force(logged) and not revisions.files_with(current)
    return is_lost or revisions.is_from_command(current)
