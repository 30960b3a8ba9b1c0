"""A member's status document for ``/api/status`` and ``crowd status``.

The fields are documented in ``docs/reference/admin-api.md``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec

from crowd import __version__
from crowd.ledger.backlog import cluster_backlog
from crowd.model.command import PREVIOUS_FORMAT, Index

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.replica.engine import RaftEngine


def describe_revisions(ledger: Ledger) -> dict[str, Any] | None:
    """Return the configuration revision in force and each member's; None before the first."""
    in_force = ledger.revisions.in_force
    if in_force is None:
        return None
    members = {name: ledger.revisions.of_member(name) for name in sorted(ledger.members)}
    return {
        "revision": in_force.number,
        "proposed_by": in_force.node,
        "proposed_us": in_force.log_time_us,
        "members": {name: each and each.number for name, each in members.items()},
        "withheld": [name for name in members if ledger.withheld_file_of(name)],
    }


def build_status_document(engine: RaftEngine) -> dict[str, Any]:
    """Return this member's Raft, storage and backlog state as JSON-compatible values.

    Two hexadecimal hashes of the replicated state let operators detect diverged nodes: ``digest``
    as of the last index divisible by 4,096, and ``now`` as of the applied index.
    """
    raft, journal, ledger = engine.raft, engine.journal, engine.ledger
    latest = max(ledger.digests, default=Index(0))
    backlog = cluster_backlog(ledger)
    return {
        "name": engine.member.node,
        "cluster": engine.member.cluster,
        "version": __version__,
        "format": {
            "log": ledger.format,
            "members": engine.formats.supported_formats(),
            "can_go_back": ledger.format <= PREVIOUS_FORMAT,
            "waiting": engine.formats.waiting,
        },
        "configuration": describe_revisions(ledger),
        "role": engine.role,
        "term": raft.term,
        "leader": raft.leader,
        "commit_index": raft.commit_index,
        "applied_index": raft.applied_index,
        "durable_index": journal.durable_index,
        "last_index": journal.last_index,
        "journal_id": journal.journal_id.hex(),
        "members": {
            name: {"address": member.address, "votes": member.is_voter}
            for name, member in sorted(ledger.members.items())
        },
        "standing": engine.membership.state.value,
        "released_index": ledger.compactable_index,
        "first_index": journal.first_index,
        "checkpoints": [checkpoint.index for checkpoint in engine.store.checkpoints],
        "damaged_entries": engine.repairs.corrupt_entry_count,
        "mended_entries": engine.repairs.repaired_entries,
        "damaged_checkpoints": list(engine.store.corruption_reports),
        "letters": len(ledger.dead_letters),
        "idempotency": {
            "held": ledger.idempotency.key_count,
            **msgspec.to_builtins(msgspec.structs.asdict(ledger.idempotency.limits)),
            **msgspec.structs.asdict(ledger.idempotency.counters),
            "different_bodies": dict(engine.duplicates.different),
            "uncompared_bodies": dict(engine.duplicates.uncompared),
        },
        "lacking_letters": engine.letters.not_stored_locally_count,
        "scrub": msgspec.to_builtins(journal.maintenance_counters),
        "snapshots_sent_bytes": engine.snapshots.sent_bytes,
        "stored_bytes": journal.stored_bytes,
        "digests": {str(index): digest.hex() for index, digest in ledger.digests.items()},
        "digest": {"index": latest, "sha256": ledger.digests.get(latest, b"").hex()},
        "now": {"index": ledger.applied_index, "sha256": ledger.state_digest().hex()},
        "position": ledger.last_position,
        "predecessors": ledger.ids.last_position_by_predecessor,
        "backlog_bytes": backlog.size_bytes,
        "backlog_messages": backlog.messages,
        "retry_after_s": engine.proposer.retry_after_s,
        "producers_waiting": engine.proposer.waiting_producer_count,
        "foreign_peers": engine.peers.foreign.names,
        "duplicate_peers": engine.peers.duplicates.names,
        "peers": {
            name: {
                "connected": engine.membership.is_connected(name),
                "votes": engine.membership.is_voter(name),
                "match_index": raft.match_index(name),
            }
            for name in sorted(engine.membership.followers)
        },
    }
