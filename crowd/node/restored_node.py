"""Finds the *restored node*, on which a restore or recovery ran, until its file is accepted. No I/O.

Only that node knows the old cluster's file, and the edits that are meant for the backlog. So no leader
delivers before it has logged its file, even if the file of an empty member was accepted first.

The ledger does not name it. It was the new cluster's only voter, so it is in every set of voters that a
process has seen. A process that started after the promotions has more candidates, and waits for all of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.warning import ConfigWarning, WarningKind

if TYPE_CHECKING:
    from crowd.ledger import Ledger


class RestoredNode:
    def __init__(self) -> None:
        self._restore_index = 0
        self._candidates: list[str] = []

    def awaited(self, ledger: Ledger) -> list[str]:
        """Return the members that may be the restored node, and have no accepted file.

        Call it whenever entries are applied. After a restore, the result only shrinks.
        """
        if (origins := ledger.ids.origins) and origins[-1].index != self._restore_index:
            self._restore_index, self._candidates = origins[-1].index, sorted(ledger.members)
        if self._candidates:
            self._candidates = [x for x in self._candidates if self._is_awaited(x, ledger)]
        return self._candidates

    def _is_awaited(self, name: str, ledger: Ledger) -> bool:
        member = ledger.members.get(name)
        is_original = member is not None and member.is_voter and member.since == self._restore_index
        return is_original and name not in ledger.config_hash_by_node


def awaited_node_warning(name: str) -> ConfigWarning:
    return ConfigWarning(
        WarningKind.RESTORED_NODE_AWAITED,
        "The restored cluster delivers nothing",
        f"no file of node {name} has been accepted since the restore or recovery, and it may have "
        "changes for the backlog",
        f"start that node, and correct its file if it withholds it. If it is lost, run `crowd member remove {name}`",
    )
