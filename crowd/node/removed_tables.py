"""Warns of the members whose loaded file still has a consumer that a command has removed. No I/O.

Such a member normally keeps accepting messages that the consumer would have received. Its operator may
have edited the file without reloading it, so the warning is about the loaded file.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from crowd.model.units import format_count, format_utc_time
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger


def removed_consumers_of(node: str, ledger: Ledger) -> dict[str, int]:
    """Return the removed consumers in a member's logged file, each with the mask of its routes there."""
    file = ledger.promises.files.get(node)
    tables = file.by_consumer.items() if file else ()
    return {name: mask for name, mask in tables if ledger.consumer_id(name) is None}


def removed_table_warnings(config: Configuration, ledger: Ledger) -> Iterator[ConfigWarning]:
    """Yield a warning for this node's applied file, and one for what only other members' files have."""
    own, holders = config.node.name, defaultdict[str, set[str]](set)
    for node in ledger.promises.files.keys() - {own}:
        for name in removed_consumers_of(node, ledger):
            holders[name].add(node)
    for table in config.consumers:  # below log format 5, the ledger has no member's tables
        if ledger.consumer_id(table.name) is None:
            holders[table.name].add(own)
    here = {name for name, nodes in holders.items() if own in nodes}
    for kind, names in (
        (WarningKind.CONSUMER_REMOVED, here),
        (WarningKind.CONSUMER_REMOVED_ELSEWHERE, holders.keys() - here),
    ):
        if names:
            nodes = set[str]().union(*(holders[each] for each in names))
            yield _warning(kind, sorted(names), sorted(nodes), ledger)


def _warning(
    kind: WarningKind, names: Sequence[str], nodes: Sequence[str], ledger: Ledger
) -> ConfigWarning:
    do = "delete the table and reload. To keep the consumer instead, run `crowd consumer apply` with only its table"
    removals = [x for x in ledger.removed_consumers.values() if x.name == names[0]]
    if last := max(removals, key=lambda each: each.index, default=None):
        since = format_utc_time(last.log_time_us // 1_000_000 * 1_000_000)
        do += f", and deliver the messages since its removal with `crowd replay {last.name} --since {since}`"
        if last.dropped:
            do += f". The removal also dropped {format_count(last.dropped, 'pending message')}; to include that backlog, give an earlier time"
    return ConfigWarning(
        kind,
        "A removed consumer is still in the configuration file",
        f"the loaded file of {'nodes' if nodes[1:] else 'node'} {', '.join(nodes)} still defines {abbreviate_names(names)}, "
        "which an operator removed, so it gets none of the messages that the file promises it",
        do,
    )
