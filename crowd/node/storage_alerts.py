"""Alerts for a member whose replicated state has diverged, and for a log that cannot be compacted.

Members report the facts, and the node that shows the alerts derives them. A member must not report
these as alerts, because release 0.3 fails on an alert name that it does not know.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.units import format_count
from crowd.node.alerts import LOG_PINNED, STATE_DIVERGED, Alert
from crowd.replica.relocation import RelocationObstacle  # noqa: TC001  msgspec decodes it
from crowd.replica.state_hash import find_diverged_members

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.replica.engine import RaftEngine

BLANK_LISTED_MAX: Final = 20
"""Blank dead letters that a report names: as many as fit in a readable command."""


class StorageReport(msgspec.Struct, frozen=True):
    """A member's state hashes by log index, or why it has none, and what blocks compaction."""

    hashes: dict[int, str]
    is_hash_missing: bool = False
    blank_count: int = 0
    blank_numbers: tuple[int, ...] = ()
    relocation_obstacle: RelocationObstacle | None = None


def local_storage_report(engine: RaftEngine) -> StorageReport:
    ledger, housekeeper = engine.ledger, engine.housekeeper
    return StorageReport(
        {index: digest.hex() for index, digest in ledger.digests.items()},
        housekeeper.missing_hash.is_missing,
        ledger.dead_letters.blank_count,
        ledger.dead_letters.blank_numbers(BLANK_LISTED_MAX),
        housekeeper.relocator.obstacle,
    )


def storage_alerts(reports: Mapping[str, StorageReport], leader: str | None) -> list[Alert]:
    """Return the alerts that follow from the members' reports, which are keyed by name."""
    hashes = {name: each.hashes for name, each in reports.items() if not each.is_hash_missing}
    diverged = find_diverged_members(hashes)
    # A member that has not reached the index of a difference cannot decide it.
    newest = max(diverged.values(), default=0)
    intact = sorted(
        name for name in hashes.keys() - diverged.keys() if max(hashes[name], default=0) >= newest
    )
    alerts = [
        _missing_hash_alert(name, report, intact)
        for name, report in sorted(reports.items())
        if report.is_hash_missing
    ]
    alerts += [_different_hash_alert(name, diverged[name], intact) for name in sorted(diverged)]
    obstacle = reports.get(leader or "", StorageReport({})).relocation_obstacle
    if obstacle is not None:
        title = f"Pending messages of {obstacle.consumers} prevent log compaction"
        why = f"The log keeps every later message and can fill the disks: {obstacle.why}"
        alerts.append(Alert(LOG_PINNED, "", title, why, obstacle.do, "crowd consumer list"))
    return alerts


def _missing_hash_alert(name: str, report: StorageReport, intact: list[str]) -> Alert:
    title = f"Node {name} has no state hash"
    why = "It applied blanked log entries, and cannot write checkpoints or compact its log"
    if report.blank_count:
        why += f". The content of {format_count(report.blank_count, 'dead letter')} is blank there"
    if intact:
        return Alert(STATE_DIVERGED, name, title, why, _replace_data_remedy(name, intact))
    do = "No member is known to be intact, so keep every data directory and bring all members up. "
    if not report.blank_count:
        do += "If the alert remains, repeat the last erasure"
        return Alert(STATE_DIVERGED, name, title, why, do, "crowd erase ID")
    do += "If the alert remains, replay the dead letters, then purge those that stay: only a backup has them"
    command = f"crowd dlq purge {' '.join(map(str, report.blank_numbers))}"
    return Alert(STATE_DIVERGED, name, title, why, do, command)


def _different_hash_alert(name: str, index: int, intact: list[str]) -> Alert:
    title = f"The state of node {name} differs from that of other members"
    why = f"Its state hash at log index {index} is different, so it may deliver the wrong messages as leader"
    do = (
        "No majority of members agrees, so keep every data directory. Upgrade and start all "
        "members, then check again"
    )
    remedy = _replace_data_remedy(name, intact) if intact else do
    return Alert(STATE_DIVERGED, name, title, why, remedy, f"crowd status --at {index}")


def _replace_data_remedy(name: str, intact: list[str]) -> str:
    return (
        f"Upgrade all members, and keep the data of {', '.join(intact)}. Then stop {name}, move its "
        "data directory elsewhere and start it again, with a file that lists every member: it copies "
        "the state and the pending messages from the leader. Repair one node at a time"
    )
