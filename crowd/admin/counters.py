"""Collects a node's and its consumers' metric values, keyed as ``name{label="value"}``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd import __version__
from crowd.admin.ops.consumers import count_undelivered_messages
from crowd.delivery.health import CONDITIONS
from crowd.ledger.backlog import cluster_backlog
from crowd.model.instance_status import InstanceState
from crowd.node.redirect_report import describe_redirects
from crowd.node.removed_consumers import dead_letters_of_removed_consumers
from crowd.node.traffic_monitor import route_label

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.delivery.dispatcher import Dispatcher
    from crowd.model.histogram import LatencyHistogram
    from crowd.model.instance_status import InstanceStatus
    from crowd.replica.engine import RaftEngine
    from crowd.waiting.registry import WaitingClientRegistry


_TOTALS: Final = {
    "bytes": "crowd_consumer_letters_bytes",
    "skipped": "crowd_consumer_skipped_total",
    "purged": "crowd_consumer_letters_purged_total",
    "expired": "crowd_consumer_letters_expired_total",
}
"""Metric names for the keys of `count_undelivered_messages` that are not dead letter states."""


def node_metrics(
    engine: RaftEngine, producer_port_metrics: Mapping[str, float]
) -> dict[str, float | LatencyHistogram]:
    """Return the Raft, log and disk metrics by name, merged with `producer_port_metrics`."""
    ledger, journal = engine.ledger, engine.journal
    store, scrub = engine.store, journal.maintenance_counters
    votes = [member.is_voter for member in ledger.members.values()]
    keys, space = ledger.idempotency.counters, engine.backpressure.disk_space
    backlog = cluster_backlog(ledger)
    hash_index, state_hash = max(ledger.digests.items(), default=(0, b""))
    values: dict[str, float | LatencyHistogram] = {
        f'crowd_build_info{{version="{__version__}"}}': 1,
        "crowd_log_format": ledger.format,
        "crowd_disk_bytes": space.total_bytes,
        "crowd_disk_free_bytes": space.free_bytes,
        "crowd_disk_floor_bytes": engine.backpressure.reserved_disk_bytes(space),
        "crowd_acknowledgement_seconds": engine.proposer.acknowledged,
        "crowd_replication_seconds": engine.applier.commit_latency,
        "crowd_journal_sync_seconds": journal.counters.writes,
        "crowd_raft_term": engine.raft.term,
        "crowd_raft_leader": engine.raft.is_leader,
        "crowd_raft_commit_index": engine.raft.commit_index,
        "crowd_raft_applied_index": engine.raft.applied_index,
        "crowd_journal_durable_index": journal.durable_index,
        "crowd_journal_batches_total": journal.counters.batches,
        "crowd_journal_written_bytes_total": journal.counters.written_bytes,
        "crowd_journal_write_seconds_total": journal.counters.write_s,
        "crowd_journal_first_index": journal.first_index,
        "crowd_journal_stored_bytes": journal.stored_bytes,
        "crowd_journal_damaged_entries": engine.repairs.corrupt_entry_count,
        "crowd_journal_mended_entries_total": engine.repairs.repaired_entries,
        "crowd_journal_mended_total": scrub.repairs,
        "crowd_letters": len(ledger.dead_letters),
        "crowd_letters_lacking": engine.letters.not_stored_locally_count,
        "crowd_letters_fetched_total": engine.letters.fetched_from_peers_count,
        "crowd_letters_pending_bytes": engine.letters.unwritten_bytes,
        "crowd_scrub_read_bytes_total": scrub.scrubbed_bytes,
        "crowd_scrub_passes_total": scrub.passes,
        "crowd_scrub_flaws_total": scrub.corruptions,
        "crowd_checkpoints": len(store.checkpoints),
        "crowd_checkpoints_damaged": len(store.corruption_reports),
        "crowd_snapshot_sent_bytes_total": engine.snapshots.sent_bytes,
        "crowd_released_index": ledger.compactable_index,
        "crowd_relocated_messages": len(ledger.relocations),
        "crowd_relocation_blocked": engine.housekeeper.relocator.obstacle is not None,
        "crowd_state_hash": int.from_bytes(state_hash[:6]),  # a float holds 48 bits exactly
        "crowd_state_hash_index": hash_index,
        "crowd_state_hash_missing": engine.housekeeper.missing_hash.is_missing,
        'crowd_members{role="voter"}': votes.count(True),
        'crowd_members{role="learner"}': votes.count(False),
        "crowd_accepted_messages_total": ledger.last_position,
        "crowd_backlog_bytes": backlog.size_bytes,
        "crowd_backlog_messages": backlog.messages,
        "crowd_retry_after_seconds": engine.proposer.retry_after_s,
        "crowd_idempotency_keys": ledger.idempotency.key_count,
        "crowd_idempotency_keys_max": ledger.idempotency.limits.count_max,
        "crowd_idempotency_evicted_total": keys.evicted,
        "crowd_idempotency_mismatches_total": keys.mismatches,
        "crowd_idempotency_replays_total": keys.replays,
        "crowd_producers_waiting": engine.proposer.waiting_producer_count,
        **producer_port_metrics,
    }
    for route, count in engine.duplicates.different.items():
        values[f"crowd_idempotency_different_bodies_total{{{route_label(route)}}}"] = count
    # Workers also reject requests locally, based on the state that the engine sent them.
    refused = producer_port_metrics.get("crowd_refused_requests_total", 0) + engine.proposer.refused
    values["crowd_refused_requests_total"] = refused
    for name in engine.membership.member_names:
        if name != engine.member.node:
            key = f'crowd_member_connected{{member="{name}"}}'
            values[key] = engine.membership.is_connected(name)
    if store.newest is not None:
        values["crowd_checkpoint_index"] = store.newest.index
        values["crowd_checkpoint_bytes"] = store.newest.size_bytes
    return values


def waiting_producer_metrics(waits: WaitingClientRegistry) -> dict[str, float]:
    """Return the metrics of producers that wait for a consumer's response."""
    ends = msgspec.structs.asdict(waits.counters).items()
    values = {f'crowd_waits_total{{end="{end}"}}': count for end, count in ends}
    return {"crowd_waits_in_flight": waits.in_flight, **values}


def address_metrics(
    prefix: str, statuses: Iterable[InstanceStatus], other_labels: str = ""
) -> dict[str, float]:
    """Return the metrics of a service's addresses. Unused ones are omitted, so as not to alert."""
    values: dict[str, float] = {}
    for status in statuses:
        if status.state != InstanceState.UNUSED:
            labels = f"{{{other_labels}{_label('address', status.address)}}}"
            values[f"{prefix}_up{labels}"] = status.state != InstanceState.DOWN
            values[f"{prefix}_in_flight{labels}"] = status.in_flight
            values[f"{prefix}_failures_total{labels}"] = status.failures
            values[f"{prefix}_down_seconds{labels}"] = status.down_s
    return values


def upstream_metrics(statuses: Sequence[InstanceStatus]) -> dict[str, float]:
    values = address_metrics("crowd_upstream_address", statuses)
    for each in statuses:
        if each.outage_s:
            labels = f"{_label('upstream', each.outage_of)},{_label('address', each.address)}"
            values[f"crowd_upstream_outage_seconds{{{labels}}}"] = each.outage_s
    return values


def _label(name: str, address: str) -> str:
    value = address.replace('"', "'")  # a socket's path may contain anything
    return f'{name}="{value}"'


def consumer_metrics(
    engine: RaftEngine, dispatcher: Dispatcher, ages_s: Mapping[str, float]
) -> dict[str, float | LatencyHistogram]:
    """Return each consumer's metrics. Only the leader has values for attempts.

    `ages_s` maps each consumer's name to the age of its oldest pending message.
    """
    values: dict[str, float | LatencyHistogram] = {}
    for name, age_s in ages_s.items():
        values[f'crowd_consumer_oldest_seconds{{consumer="{name}"}}'] = age_s
    for name, remaining in dead_letters_of_removed_consumers(engine.ledger).items():
        values[f'crowd_removed_consumer_dead_letters{{consumer="{name}"}}'] = remaining.messages
    redeliveries = engine.ledger.dead_letters.count_pending_by_recipient()
    for consumer in engine.ledger.consumers.values():
        name = consumer.settings.name
        label = f'{{consumer="{name}"}}'
        values["crowd_consumer_backlog_bytes" + label] = consumer.backlog_bytes
        values["crowd_consumer_backlog_messages" + label] = consumer.backlog
        values["crowd_consumer_watermark" + label] = consumer.watermark
        values["crowd_consumer_paused" + label] = consumer.paused
        values["crowd_consumer_redelivery_messages" + label] = redeliveries[consumer.id]
        values["crowd_consumer_settled_total" + label] = consumer.settled_count
        values["crowd_consumer_filtered_total" + label] = consumer.filtered.count
        redirects = describe_redirects(engine.ledger, consumer, engine.ledger.log_time_us)
        values["crowd_consumer_unconfirmed" + label] = redirects["unconfirmed"]
        values["crowd_consumer_new_redirects" + label] = redirects["new"]
        for key, count in count_undelivered_messages(engine.ledger, consumer).items():
            by_state = f'crowd_consumer_letters{{consumer="{name}",state="{key}"}}'
            values[_TOTALS[key] + label if key in _TOTALS else by_state] = count
    for progress in dispatcher.progress_of_consumers():
        label = f'{{consumer="{progress.name}"}}'
        values["crowd_consumer_in_flight" + label] = progress.in_flight
        values["crowd_consumer_attempts_total" + label] = progress.attempts
        values["crowd_consumer_delivered_total" + label] = progress.delivered
        by_consumer = f'consumer="{progress.name}",'
        values |= address_metrics("crowd_consumer_address", progress.addresses, by_consumer)
        for kind in CONDITIONS:
            trouble = f'crowd_consumer_trouble{{consumer="{progress.name}",kind="{kind}"}}'
            values[trouble] = kind in progress.troubles
    for pipeline in dispatcher.pipelines():
        label = f'{{consumer="{pipeline.settings.name}"}}'
        values["crowd_consumer_held_seconds" + label] = pipeline.breaker_open_duration_s
        values["crowd_consumer_attempt_seconds" + label] = pipeline.stats.attempt_times
        values["crowd_consumer_delay_seconds" + label] = pipeline.stats.delays
    return values
