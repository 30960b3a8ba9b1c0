"""Finds the *restored node*, on which a restore or recovery ran, until its file is accepted. No I/O.

Only that node knows the old cluster's file, and the edits that are meant for the backlog. So until it
has logged its file, no leader delivers, and an empty member logs only a file that the old cluster had.

The ledger does not name it. It was the new cluster's only voter, so it is in every set of voters that a
process has seen. A member that first saw the cluster after the promotions has more candidates, and waits for
all of them. Its record keeps them, because a checkpoint would not show that. A member waits only for
those that voted before it did, so no two wait for each other.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.config_record import RestoredNodeCandidates
from crowd.node.previous_file import is_accepted_file
from crowd.node.withheld_file import Objection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import ConfigRecord

_REMEDY: Final = "correct the file that {0} withholds, or start that node if it is down. If it is lost, run `crowd member remove {0}`"


class RestoredNode:
    def __init__(self, record: ConfigRecord) -> None:
        self._record = record

    def awaited(self, ledger: Ledger) -> list[str]:
        """Return the members that may be the restored node, and have no accepted file.

        Call it whenever entries are applied. After a restore, the result only shrinks.
        """
        if not (origins := ledger.ids.origins):
            return []
        index, known = origins[-1].index, self._record.restored_node
        if known.restore_index == index and not known.members:
            return []
        voters = tuple(
            (name, each.journal_id)
            for name, each in sorted(ledger.members.items())
            if each.is_voter and each.since == index and name not in ledger.config_hash_by_node
        )
        if known.restore_index == index:
            voters = tuple(each for each in voters if each in known.members)
        self._record.set_restored_node(RestoredNodeCandidates(index, voters))
        return [name for name, _ in voters]


def early_file_objections(
    config: Configuration, ledger: Ledger, awaited: Sequence[str]
) -> list[Objection]:
    """Return why an empty member must wait. The restored node would not check a file that it accepted."""
    is_empty = config.node.name not in ledger.config_hash_by_node
    if not (awaited and is_empty) or is_accepted_file(config, ledger):
        return []
    name, paths = " or ".join(awaited), frozenset(each.path for each in config.routes)
    cause = f"only the restored node can compare it with the old cluster's file. That may be {name}, and no file of that node has been accepted"
    return [Objection(cause, _REMEDY.format(awaited[0]), paths, ends_with_rollout=True)]


def awaited_node_warning(name: str) -> ConfigWarning:
    return ConfigWarning(
        WarningKind.RESTORED_NODE_AWAITED,
        "The restored cluster delivers nothing",
        f"no file of node {name} has been accepted since the restore or recovery, and it may have "
        "changes for the backlog",
        _REMEDY.format(name),
    )
