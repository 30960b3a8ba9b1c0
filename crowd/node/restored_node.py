"""Finds the *restored node*, on which a restore or recovery ran, until its file is accepted. No I/O.

Only that node knows the old cluster's file, and the edits that are meant for the backlog. So until it
has logged its file, no leader delivers, and an empty member logs only a file that the old cluster had.

The ledger does not name it. It was the new cluster's only voter, so it is in every set of voters that a
process has seen. A member that first saw the cluster after the promotions has more candidates, and waits for
all of them. Its record keeps the end of the wait, which a checkpoint would not show.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.previous_file import is_accepted_file
from crowd.node.withheld_file import Objection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import ConfigRecord

_REMEDY: Final = "correct the file that {0} withholds, or start that node if it is down. If it is lost, run `crowd member remove {0}`"


class RestoredNode:
    def __init__(self, record: ConfigRecord) -> None:
        self._record = record
        self._restore_index = 0
        self._candidates: list[str] = []

    def awaited(self, ledger: Ledger) -> list[str]:
        """Return the members that may be the restored node, and have no accepted file.

        Call it whenever entries are applied. After a restore, the result only shrinks.
        """
        if (origins := ledger.ids.origins) and origins[-1].index != self._restore_index:
            self._restore_index = origins[-1].index
            is_checked = self._record.checked_restore_index == self._restore_index
            self._candidates = [] if is_checked else sorted(ledger.members)
        if self._candidates:
            self._candidates = [x for x in self._candidates if self._is_awaited(x, ledger)]
            if not self._candidates:
                self._record.on_restore_checked(self._restore_index)
        return self._candidates

    def _is_awaited(self, name: str, ledger: Ledger) -> bool:
        member = ledger.members.get(name)
        is_original = member is not None and member.is_voter and member.since == self._restore_index
        return is_original and name not in ledger.config_hash_by_node


def early_file_objections(
    config: Configuration, ledger: Ledger, awaited: Sequence[str]
) -> list[Objection]:
    """Return why an empty member must wait. The restored node would not check a file that it accepted."""
    is_empty = config.node.name not in ledger.config_hash_by_node
    if not (awaited and is_empty) or is_accepted_file(config, ledger):
        return []
    name, paths = " or ".join(awaited), frozenset(each.path for each in config.routes)
    cause = f"only the restored node ({name}) can compare it with the old cluster's file, and no file of that node has been accepted"
    return [Objection(cause, _REMEDY.format(awaited[0]), paths, ends_with_rollout=True)]


def awaited_node_warning(name: str) -> ConfigWarning:
    return ConfigWarning(
        WarningKind.RESTORED_NODE_AWAITED,
        "The restored cluster delivers nothing",
        f"no file of node {name} has been accepted since the restore or recovery, and it may have "
        "changes for the backlog",
        _REMEDY.format(name),
    )
