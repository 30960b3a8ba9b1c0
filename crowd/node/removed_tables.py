"""Finds the members whose loaded file has a consumer that a command removes. No I/O.

Such a member keeps accepting that consumer's messages on any route that has another one. Its operator may
have edited the file without reloading it, so the warning is about the loaded file.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from crowd.ledger.removal_gaps import gap_of
from crowd.model.units import format_count
from crowd.model.warning import ConfigWarning, WarningKind

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger

WARNINGS_MAX: Final = 5
"""`/readyz` prints all warnings on one line."""


def members_with_table(name: str, ledger: Ledger) -> list[str]:
    """Return the members whose loaded file has a consumer. Below log format 5, no file is logged."""
    files = ledger.promises.files
    return sorted(x for x in files if name in files[_holder_of_loaded_file(x, ledger)].by_consumer)


def _holder_of_loaded_file(node: str, ledger: Ledger) -> str:
    """Return a member that has logged the file which `node` withholds, or else `node` itself."""
    withheld = ledger.withheld_file_of(node)
    holders = (x for x, file in ledger.revisions.files.items() if file.file_hash == withheld)
    return next(holders, node)


def removed_consumers_of(node: str, ledger: Ledger) -> dict[str, int]:
    """Return the removed consumers in a member's logged file, each with the mask of its routes there."""
    file = ledger.promises.files.get(node)
    tables = file.by_consumer.items() if file else ()
    return {name: mask for name, mask in tables if ledger.consumer_id(name) is None}


def removed_table_warnings(config: Configuration, ledger: Ledger) -> list[ConfigWarning]:
    """Return a warning for each removed consumer, first for those in this node's applied file."""
    own, holders = config.node.name, defaultdict[str, set[str]](set)
    for node in ledger.promises.files.keys() - {own}:
        for name in removed_consumers_of(node, ledger):
            holders[name].add(node)
    for table in config.consumers:  # below log format 5, the ledger has no member's tables
        if ledger.consumer_id(table.name) is None:
            holders[table.name].add(own)
    names = sorted(holders, key=lambda name: (own not in holders[name], name))
    return first_warnings(
        [_warning(x, sorted(holders[x]), own, ledger) for x in names[:WARNINGS_MAX]], len(names)
    )


def first_warnings(shown: list[ConfigWarning], total: int) -> list[ConfigWarning]:
    """Return `shown`, of which the last counts the other consumers with such a warning."""
    if omitted := total - len(shown):
        more = f"{shown[-1].why}. That also applies to {format_count(omitted, 'more consumer')}"
        return [*shown[:-1], shown[-1]._replace(why=more)]
    return shown


def _warning(name: str, nodes: list[str], own: str, ledger: Ledger) -> ConfigWarning:
    do = "delete the table, and any route or key that only it serves, and reload. To keep the consumer instead, run `crowd consumer apply` with only its table"
    gap = gap_of(name, ledger)
    return ConfigWarning(
        WarningKind.CONSUMER_REMOVED if own in nodes else WarningKind.CONSUMER_REMOVED_ELSEWHERE,
        f"The removed consumer {name} is still in the configuration file",
        f"the loaded file of {'nodes' if nodes[1:] else 'node'} {', '.join(nodes)} still defines {name}, "
        "which an operator removed, so it gets none of the messages that the file promises it",
        f"{do}, and {gap.replay_advice(name)}" if gap else do,
    )
