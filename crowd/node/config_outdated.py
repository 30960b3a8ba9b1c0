"""Detection of outdated edits below log format 5, where the log does not order the files.

This approximates the rule of `crowd.ledger.revisions` from what older formats have: each member's
file hash, and this node's record. It writes nothing new, so a downgrade stays possible.

Members whose files differ on purpose look the same. So only edits that can lose messages are
withheld: those of `crowd.ledger.table_changes`, and fewer routes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from crowd.config.placeholders import is_placeholder
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.filter_rollouts import takes_route
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import may_lose_messages
from crowd.model.definition import LIST_ITEMS_MAX
from crowd.node.config_edits import consumers_in_force, digest_table, reconstruct_baseline
from crowd.node.lost_edits import unsafe_rollbacks

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def outdated_tables(
    config: Configuration, ledger: Ledger, since_baseline: Sequence[FileDigests], *,
    is_rollback: bool,
) -> Iterator[str]:  # fmt: skip
    """Yield the labels of the consumers that `config` must leave unchanged.

    `since_baseline` are the node's files from the last applied one on. `is_rollback` means that the
    node started with `config`, and had loaded it before that one.
    """
    others = [x for node, x in ledger.config_hash_by_node.items() if node != config.node.name]
    in_force = {
        x: each for x, each in consumers_in_force(ledger).items() if not is_placeholder(each)
    }
    has_missed_file = has_missed_a_file(config.node.name, ledger, since_baseline)
    if 2 * (1 + others.count(config.file_hash)) > len(ledger.members):
        return  # a majority has this file
    is_minority_rollback = is_rollback and since_baseline[0].file_hash in others
    for table in config.consumers:
        label, current = consumer_label(table.name), in_force.get(table.name)
        if current is None or not _is_unsafe(current, table):
            continue
        own_versions = {each.tables.get(label) for each in since_baseline}
        # Unless a member has another file, the difference comes from an operator's command.
        has_missed_edit = has_missed_file and digest_table(current) not in own_versions
        if has_missed_edit or is_minority_rollback:
            yield label


def has_missed_a_file(node: str, ledger: Ledger, since_baseline: Sequence[FileDigests]) -> bool:
    """Return whether another member has a file that `node` has not had since its last applied one."""
    others = {each for name, each in ledger.config_hash_by_node.items() if name != node}
    return bool(others - {each.file_hash for each in since_baseline})


def abandoned_tables(config: Configuration, ledger: Ledger) -> set[str]:
    """Return the labels of the tables that undo a narrower filter of this member's lost disk.

    That holds if all other members have `config`, and the hash of the lost file shows that it had
    the filter in force. No file is then left that could undo the edit.
    """
    hashes, own = ledger.config_hash_by_node, config.node.name
    if any(hashes.get(each) != config.file_hash for each in ledger.members if each != own):
        return set()
    in_force, unsafe = consumers_in_force(ledger), unsafe_rollbacks(config.consumers, ledger)
    narrowed = {
        consumer_label(each.name): digest_table(in_force[each.name])
        for each in config.consumers
        if each.name in in_force
        and each.name not in unsafe
        and may_exclude_more(each, in_force[each.name])
    }
    if not narrowed or (lost := reconstruct_baseline(config, ledger)) is None:
        return set()
    return {label for label, digest in narrowed.items() if lost.tables.get(label) == digest}


def _is_unsafe(current: ConsumerDefinition, table: ConsumerDefinition) -> bool:
    return may_lose_messages(current, table) or takes_route(current, table)


def with_promised_routes(
    config: Configuration, ledger: Ledger, outdated: Container[str]
) -> Iterator[ConsumerDefinition]:
    """Yield the definitions in force that lack routes of an `outdated` table, with those added.

    The node serves these routes, and older formats cannot record its promise in another way.
    """
    in_force = consumers_in_force(ledger)
    for table in config.consumers:
        if consumer_label(table.name) in outdated and takes_route(table, in_force[table.name]):
            current = in_force[table.name]
            routes = tuple(dict.fromkeys((*current.routes, *table.routes)))
            needs_all = not table.routes or len(routes) > LIST_ITEMS_MAX
            yield msgspec.structs.replace(current, routes=() if needs_all else routes)
