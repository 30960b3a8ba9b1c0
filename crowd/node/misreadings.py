"""The guard against a file or command after which a consumer would misread a value. No I/O.

| check | compares |
|---|---|
| `chain_inputs` | the old and new routes, for a chain's later consumer |
| `misread_copies` | the old and new tables along a chain |
| `chain_supply` | the routes of a chain's sender with each other |
| `chain_rollouts` | the new tables with the members' files |
| `gained_routes` | a consumer's own routes with each other |
| `returned_keys` | the new keys with the revoked ones |
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.codec import decode_consumer
from crowd.node.chain_edits import chains_of_deleted, edits_by, edits_of_file
from crowd.node.chain_inputs import find_changed_inputs
from crowd.node.chain_rollouts import find_early_drops
from crowd.node.chain_supply import find_unsupplied_inputs
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.gained_routes import find_exclusion_gaps
from crowd.node.misread_copies import find_misread_copies
from crowd.node.previous_file import is_file_in_force, replaced_paths
from crowd.node.proposed_tables import Misreading, ProposedTables
from crowd.node.returned_keys import find_returned_keys

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def misreadings_by_file(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misreading]:
    if is_file_in_force(config, ledger):
        return
    added = _new_tables(config.consumer_settings, ledger)
    proposal = ProposedTables(config, ledger, edits_of_file(config, ledger), added, recorded)
    if proposal.chains.targets:
        yield from find_changed_inputs(proposal)
    yield from _misreadings(proposal, deleted_consumers(config, ledger, recorded))


def misreading_by_command(
    tables: Sequence[ConsumerDefinition], config: Configuration, ledger: Ledger
) -> Misreading | None:
    """Check the tables that one command applies on a node with the file `config`."""
    edits, listed = edits_by(tables, ledger), {each.name for each in tables}
    added = _new_tables(map(decode_consumer, tables), ledger)
    proposal = ProposedTables(config, ledger, edits, added, is_command=True)
    deleted = [x for x in deleted_consumers(config, ledger, ()) if x.settings.name not in listed]
    stored = replaced_paths(config, ledger)
    for name, path in chains_of_deleted(deleted, edits, proposal.chains, stored, set()):
        return Misreading(
            f"consumer {name}, whose table was deleted, may still deliver to {path} in the old form",
            f"first run `crowd consumer remove {name}`. If the new table can read that form, pass --force",
        )
    return next(_misreadings(proposal, deleted), None)


def _misreadings(proposal: ProposedTables, deleted: Iterable[Consumer]) -> Iterator[Misreading]:
    if proposal.chains.targets:
        yield from find_misread_copies(proposal, deleted)
        yield from find_unsupplied_inputs(proposal)
        yield from find_early_drops(proposal)
    yield from find_exclusion_gaps(proposal)
    yield from find_returned_keys(proposal)


def _new_tables(tables: Iterable[ConsumerSettings], ledger: Ledger) -> list[ConsumerSettings]:
    return [each for each in tables if ledger.consumer_id(each.name) is None]
