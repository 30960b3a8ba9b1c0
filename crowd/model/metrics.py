"""Catalogue of metrics: names, types, help texts and labels. No I/O.

``crowd.admin.site`` exports the values, and ``python -m tests.tables`` generates
``docs/reference/metrics.md`` from this table. Names start with ``crowd_`` and end with their base
unit; counters end with ``_total``. Ids, request paths and URLs are never labels, because labels must have
low cardinality.
"""

from __future__ import annotations

import enum
import re
from typing import Final

import msgspec


class MetricType(enum.Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    """Counts durations in the buckets of `crowd.model.histogram.BOUNDS_S`."""


class Metric(msgspec.Struct, frozen=True):
    """Definition of a Prometheus metric: name, type, reference text and ordered label names."""

    name: str
    type: MetricType
    help: str
    labels: tuple[str, ...] = ()


_COUNTER, _GAUGE, _HISTOGRAM = MetricType

METRICS: Final = (
    Metric("crowd_accepted_messages_total", _COUNTER,
        "Messages accepted since the cluster was created. Every node reports the same value: aggregate with max, not sum."),
    Metric("crowd_access_log_dropped_total", _COUNTER,
        "Access log lines that were dropped because the file or standard output was too slow or not writable, or the disk was nearly full."),
    Metric("crowd_acknowledgement_seconds", _HISTOGRAM, "Latency from the end of a request to its 200 response on this node."),
    Metric("crowd_backlog_bytes", _GAUGE, "Total size of the pending messages of all consumers. Limited by limits.backlog."),
    Metric("crowd_backlog_messages", _GAUGE, "Pending messages of all consumers. Limited by limits.backlog_messages."),
    Metric("crowd_build_info", _GAUGE, "Always 1. The label is the running version.", ("version",)),
    Metric("crowd_checkpoint_bytes", _GAUGE,
        "Size of the latest checkpoint. The next checkpoint is taken after the log has grown by twice this size."),
    Metric("crowd_checkpoint_index", _GAUGE,
        "Last log index in the latest checkpoint; a restart applies the entries after it. If crowd_raft_applied_index is more "
        "than 100,000 ahead, the node logs the reason."),
    Metric("crowd_checkpoints", _GAUGE, "Checkpoints on this node's disk, normally two or three."),
    Metric("crowd_checkpoints_damaged", _GAUGE,
        "Corrupt checkpoints found since the node started. A value above 0 indicates a failing disk."),
    Metric("crowd_consumer_address_down_seconds", _GAUGE,
        "Like crowd_upstream_address_down_seconds, for an HTTP consumer. Leader only.", ("consumer", "address")),
    Metric("crowd_consumer_address_failures_total", _COUNTER,
        "Failures that marked one address of an HTTP consumer as down, or kept it so. Leader only.", ("consumer", "address")),
    Metric("crowd_consumer_address_in_flight", _GAUGE, "Requests in flight to one address of an HTTP consumer. Leader only.", ("consumer", "address")),
    Metric("crowd_consumer_address_up", _GAUGE,
        "0 while one address of an HTTP consumer is marked as down, otherwise 1. Leader only.", ("consumer", "address")),
    Metric("crowd_consumer_attempt_seconds", _HISTOGRAM,
        "Duration of delivery attempts, including failed ones. Leader only.", ("consumer",)),
    Metric("crowd_consumer_attempts_total", _COUNTER, "Delivery attempts. Leader only; a new leader starts at 0.", ("consumer",)),
    Metric("crowd_consumer_backlog_bytes", _GAUGE,
        "Total size of the consumer's pending messages. Limited by its backlog option.", ("consumer",)),
    Metric("crowd_consumer_backlog_messages", _GAUGE,
        "Pending messages of the consumer. Limited by its backlog_messages option.", ("consumer",)),
    Metric("crowd_consumer_delay_seconds", _HISTOGRAM,
        "Latency from accepting a message to delivering it, excluding replays. Leader only.", ("consumer",)),
    Metric("crowd_consumer_delivered_total", _COUNTER, "Successful delivery attempts. Leader only.", ("consumer",)),
    Metric("crowd_consumer_filtered_total", _COUNTER,
        "Messages excluded by the filter and exclude options since the consumer was created. Every node reports the same value.", ("consumer",)),
    Metric("crowd_consumer_held_seconds", _GAUGE,
        "How long the consumer's circuit breaker has been open; 0 while it is closed. Leader only.", ("consumer",)),
    Metric("crowd_consumer_in_flight", _GAUGE,
        "Delivery attempts in flight. Limited by the consumer's concurrency option. Leader only.", ("consumer",)),
    Metric("crowd_consumer_letters", _GAUGE,
        "Messages in the consumer's dead-letter queue, by state: dead, parked (still retried) or replay (being redelivered). "
        "Alert if the number in the dead state grows.", ("consumer", "state")),
    Metric("crowd_consumer_letters_bytes", _GAUGE,
        "Size of the consumer's dead-letter queue. Once it reaches dead_letter.max_bytes, further failed messages stay in the backlog.", ("consumer",)),
    Metric("crowd_consumer_letters_expired_total", _COUNTER,
        "Dead letters deleted for being older than dead_letter.max_age, since the consumer was created.", ("consumer",)),
    Metric("crowd_consumer_letters_purged_total", _COUNTER,
        "Dead letters purged by operators since the consumer was created.", ("consumer",)),
    Metric("crowd_consumer_misconfigured", _GAUGE,
        "1 while the consumer is orphaned (no node's configuration file defines it) or a duplicate (another consumer sends the "
        "same routes to the same destination). Absent otherwise.", ("consumer", "kind")),
    Metric("crowd_consumer_new_redirects", _GAUGE,
        "Redirect locations of the consumer's unconfirmed deliveries that first appeared in the last three days. Alert if above 0.", ("consumer",)),
    Metric("crowd_consumer_oldest_seconds", _GAUGE,
        "Age of the consumer's oldest pending message, excluding the dead-letter queue and replays. The best metric to alert "
        "on.", ("consumer",)),
    Metric("crowd_consumer_paused", _GAUGE, "1 while the consumer is paused by an operator.", ("consumer",)),
    Metric("crowd_consumer_redelivery_messages", _GAUGE, "Parked messages and replayed dead letters that the consumer has yet to receive, from any dead-letter queue.", ("consumer",)),
    Metric("crowd_consumer_settled_total", _COUNTER,
        "Messages delivered, dead-lettered, filtered or skipped since the consumer was created. Every node reports the same value.", ("consumer",)),
    Metric("crowd_consumer_skipped_total", _COUNTER,
        "Messages skipped by operators or by the when_full option since the consumer was created.", ("consumer",)),
    Metric("crowd_consumer_trouble", _GAUGE,
        "1 while the consumer is unhealthy, by kind: held (circuit breaker open), refuses (ten dead letters in a minute), "
        "no_room (dead-letter queue full) or stuck (too many blocked messages). Leader only. Alert if it persists.", ("consumer", "kind")),
    Metric("crowd_consumer_unconfirmed", _GAUGE,
        "Copies of messages that count as delivered only because of a guess about a redirect or a page.", ("consumer",)),
    Metric("crowd_consumer_watermark", _GAUGE,
        "Position up to which the consumer has no pending message. If it stays flat while the backlog grows, delivery is "
        "stalled.", ("consumer",)),
    Metric("crowd_disk_bytes", _GAUGE, "Size of the file system that holds the data directory."),
    Metric("crowd_disk_floor_bytes", _GAUGE, "Minimum free disk space. Below it, new messages are rejected."),
    Metric("crowd_disk_free_bytes", _GAUGE, "Free space on the file system that holds the data directory."),
    Metric("crowd_door_refused_total", _COUNTER,
        "Requests rejected by a route's admission checks. The reason label is the last segment of the error response's problem "
        "type.", ("reason",)),
    Metric("crowd_http_accept_pauses_total", _COUNTER,
        "Times the node stopped accepting connections because it was at its connection limit or lagging by 0.5 s. Growth indicates overload."),
    Metric("crowd_http_accepting", _GAUGE, "1 while the node or any of its workers accepts new connections."),
    Metric("crowd_http_certificate_end_seconds", _GAUGE,
        "Expiry time of the TLS certificate served to producers, as a Unix timestamp. Alert a few weeks ahead."),
    Metric("crowd_http_client_ca_end_seconds", _GAUGE,
        "Next expiry time of a CA in node.tls.client_ca_file, or the last one if all have expired, as a Unix timestamp."),
    Metric("crowd_http_connections", _GAUGE, "Open producer connections, at most 20,000."),
    Metric("crowd_http_connections_refused_total", _COUNTER,
        "Connections closed immediately because of the connection limit, a shutdown, or a missing PROXY protocol header from "
        "node.balancers."),
    Metric("crowd_http_in_flight_bytes", _GAUGE,
        "Memory used by requests in flight. As it approaches limits.in_flight, the node delays reading large bodies."),
    Metric("crowd_http_requests_total", _COUNTER, "Fully received requests, regardless of the response status."),
    Metric("crowd_http_responses_total", _COUNTER,
        "Responses to producers. The route is its configured path, or empty if none matched. The outcome is accepted (stored), proxied, "
        "rejected or other (preflights, handshakes and status queries). The problem is the type of crowd's own error, or empty. "
        "Status 499 means that the client left first.", ("route", "status", "outcome", "problem")),
    Metric("crowd_idempotency_different_bodies_total", _COUNTER,
        "Messages dropped as duplicates of an event ID although their body differs from the stored one. Every node counts the "
        "whole cluster's, so do not sum across nodes.", ("route",)),
    Metric("crowd_idempotency_evicted_total", _COUNTER,
        "Idempotency keys evicted before the end of limits.idempotency_window, since the cluster was created. Alert if it "
        "grows: retried requests may be stored twice."),
    Metric("crowd_idempotency_keys", _GAUGE, "Idempotency keys currently stored."),
    Metric("crowd_idempotency_keys_max", _GAUGE, "Maximum number of stored idempotency keys, set by limits.idempotency_keys."),
    Metric("crowd_idempotency_mismatches_total", _COUNTER,
        "Requests rejected with 422 for reusing the idempotency key of a different request, since the cluster was created."),
    Metric("crowd_idempotency_missing_total", _COUNTER,
        "Messages received by this node without the ID that their route's idempotency option selects. They are stored, but "
        "their retries may be stored too. The log names the route."),
    Metric("crowd_idempotency_replays_total", _COUNTER,
        "Repeated requests deduplicated by idempotency key since the cluster was created."),
    Metric("crowd_journal_batches_total", _COUNTER,
        "Writes to the Raft log, each with one fdatasync. Divide accepted messages by this to get the batch size."),
    Metric("crowd_journal_damaged_entries", _GAUGE,
        "Corrupt log entries not yet repaired from another node. Until they are repaired, this node cannot become leader. Alert if it "
        "stays above 0."),
    Metric("crowd_journal_durable_index", _GAUGE, "Last log index that is durable on this node's disk."),
    Metric("crowd_journal_first_index", _GAUGE, "First log index that this node still stores."),
    Metric("crowd_journal_mended_entries_total", _COUNTER,
        "Corrupt log entries repaired from another node. A value above 0 indicates a failing disk."),
    Metric("crowd_journal_mended_total", _COUNTER, "Corrupt regions of any kind repaired on this node's disk."),
    Metric("crowd_journal_stored_bytes", _GAUGE, "Disk space used by the Raft log, excluding preallocated space."),
    Metric("crowd_journal_sync_seconds", _HISTOGRAM,
        "Duration of a log write including its fdatasync. Every message waits for such a write on a quorum of nodes."),
    Metric("crowd_journal_write_seconds_total", _COUNTER, "Time spent writing to the Raft log."),
    Metric("crowd_journal_written_bytes_total", _COUNTER, "Bytes written to the Raft log."),
    Metric("crowd_jwks_failing", _GAUGE,
        "JWT issuers for which the last fetch of signing keys failed, summed over all workers."),
    Metric("crowd_jwks_fetch_failures_total", _COUNTER,
        "Failed attempts to fetch the signing keys of a JWT issuer. Cached keys stay in use. The log has the reason."),
    Metric("crowd_last_backup_timestamp_seconds", _GAUGE,
        "Time of the last verified backup taken from this node, as a Unix timestamp; 0 if none is known. Aggregate with max."),
    Metric("crowd_letters", _GAUGE, "Messages in the dead-letter queues of all consumers: dead, parked, replaying or unconfirmed."),
    Metric("crowd_letters_fetched_total", _COUNTER, "Dead-letter payloads fetched from other nodes since this node started."),
    Metric("crowd_letters_lacking", _GAUGE,
        "Dead-letter payloads that this node has yet to fetch. Alert if it stays above 0: no connected node has them."),
    Metric("crowd_letters_pending_bytes", _GAUGE,
        "Size of the dead-letter payloads not yet written to disk. At 32 MiB, this node pauses applying log entries."),
    Metric("crowd_log_format", _GAUGE, "Format version of the replicated log."),
    Metric("crowd_member_connected", _GAUGE, "1 if this node has a connection to that other member, else 0.", ("member",)),
    Metric("crowd_members", _GAUGE, "Cluster members, by role: voter or learner.", ("role",)),
    Metric("crowd_node_log_dropped_total", _COUNTER,
        "Lines of the node's own log that were dropped because standard output was too slow or not writable, or the disk was nearly full."),
    Metric("crowd_node_ready", _GAUGE, "1 while /readyz returns 200."),
    Metric("crowd_notify_failing", _GAUGE, "1 if the last request of this node to notify.url failed, until one succeeds or the node reloads."),
    Metric("crowd_pass_through_in_flight", _GAUGE,
        "Pass-through requests in progress, by the limit they count against: request (limits.max_proxy_requests) or stream "
        "(limits.max_streams).", ("kind",)),
    Metric("crowd_peer_certificate_end_seconds", _GAUGE,
        "Expiry time of this node's peer certificate, as a Unix timestamp. Once the certificate expires, new peer connections fail."),
    Metric("crowd_producers_waiting", _GAUGE, "Messages received but not yet accepted or rejected."),
    Metric("crowd_proxy_buffer_disk_bytes", _GAUGE,
        "Size of the temporary files that hold proxied bodies. The limit is limits.proxy_buffer_disk."),
    Metric("crowd_proxy_buffer_overflows_total", _COUNTER,
        "Proxied bodies that were streamed or rejected because they could not be buffered in full. The log gives the reason."),
    Metric("crowd_raft_applied_index", _GAUGE, "Last log index that this node has applied."),
    Metric("crowd_raft_commit_index", _GAUGE, "Last log index that this node knows to be committed."),
    Metric("crowd_raft_leader", _GAUGE, "1 on the leader, 0 elsewhere."),
    Metric("crowd_raft_term", _GAUGE, "Current Raft term. It increases with each election."),
    Metric("crowd_read_answers_total", _COUNTER,
        "Responses to proxied reads and pass-through requests, from the upstream or from crowd, by status class such as 2xx.", ("status",)),
    Metric("crowd_read_body_bytes_total", _COUNTER,
        "Response body bytes sent to clients for proxied reads and pass-through requests."),
    Metric("crowd_read_failures_total", _COUNTER,
        "Failed proxied reads and pass-through requests, by cause. Upstream failures: unreachable, slow, broken, malformed, "
        "large (oversized header) or stopped. Others: busy (limits.max_reads, limits.max_proxy_requests or limits.max_streams reached, or a buffered body discarded), gone "
        "(client disconnected) or loop (proxy loop).", ("why",)),
    Metric("crowd_read_seconds_total", _COUNTER, "Time spent on proxied reads, until the client had the complete response."),
    Metric("crowd_reads_in_flight", _GAUGE,
        "Proxied reads in flight. When an upstream reaches limits.max_reads, further reads get 503."),
    Metric("crowd_refused_requests_total", _COUNTER,
        "Requests rejected because a backlog or the disk is full, or the node is shutting down."),
    Metric("crowd_released_index", _GAUGE, "Log index up to which every node is allowed to compact its log."),
    Metric("crowd_relocated_messages", _GAUGE,
        "Old pending messages that were copied to the end of the log so that it could be compacted."),
    Metric("crowd_relocation_blocked", _GAUGE,
        "1 on the leader while old pending messages prevent log compaction and cannot be copied to the end of the log."),
    Metric("crowd_removed_consumer_dead_letters", _GAUGE,
        "Dead letters of the removed consumers of this name, until they are replayed or purged, or expire. Absent if there are none.", ("consumer",)),
    Metric("crowd_replication_seconds", _HISTOGRAM, "Latency from appending a log entry to its commit by a quorum. Leader only."),
    Metric("crowd_retry_after_seconds", _GAUGE,
        "Shortest Retry-After currently sent with rejected requests, or 0. If routes have different minimums, this is the largest of those "
        "values."),
    Metric("crowd_route_rejecting", _GAUGE,
        "1 while a route rejects most requests on this node, with the main problem type; absent otherwise. The kind is regression if "
        "the route has accepted requests before, or else new.", ("route", "problem", "kind")),
    Metric("crowd_scrub_flaws_total", _COUNTER,
        "Corrupt regions found by the background checksum scrub. A value above 0 indicates a failing disk."),
    Metric("crowd_scrub_passes_total", _COUNTER,
        "Complete passes of the checksum scrub over the log. If it stays flat for a week, corruption may go undetected."),
    Metric("crowd_scrub_read_bytes_total", _COUNTER, "Bytes read by the checksum scrub."),
    Metric("crowd_snapshot_sent_bytes_total", _COUNTER,
        "Checkpoint bytes sent to nodes that are too far behind to catch up from the log."),
    Metric("crowd_state_hash", _GAUGE,
        "First 48 bits of the hash of the replicated state at crowd_state_hash_index. It must be equal on nodes with the same index."),
    Metric("crowd_state_hash_index", _GAUGE, "Log index of the newest state hash, a multiple of 4,096, or 0."),
    Metric("crowd_state_hash_missing", _GAUGE,
        "1 if this node has caught up, but has no state hash because it applied blanked log entries."),
    Metric("crowd_upstream_address_down_seconds", _GAUGE,
        "Time from the failure that marked an upstream's address as down to its latest failure. 0 after a success, or 15 minutes without a failure.", ("address",)),
    Metric("crowd_upstream_address_failures_total", _COUNTER,
        "Failures that marked one address of an upstream as down, or kept it so.", ("address",)),
    Metric("crowd_upstream_address_in_flight", _GAUGE,
        "Proxied requests, WebSockets and event streams in flight to one address of an upstream.", ("address",)),
    Metric("crowd_upstream_address_up", _GAUGE,
        "0 while this node or one of its workers has marked an upstream's address as down, otherwise 1.", ("address",)),
    Metric("crowd_upstream_outage_seconds", _GAUGE,
        "How long all addresses of an upstream have been down. Each of them has this series, and only during the outage.", ("upstream", "address")),
    Metric("crowd_waits_in_flight", _GAUGE, "Producer requests waiting for a consumer's response, at most 1,024."),
    Metric("crowd_waits_total", _COUNTER,
        "Finished waits for a consumer's response, by result: delivered, rejected, dead, filtered, settled, late (timed out), gone "
        "(producer disconnected) or unknown (leader changed, too many waits, or the delivery will be retried).", ("end",)),
    Metric("crowd_worker_in_flight", _GAUGE, "Requests in flight in a worker process.", ("worker",)),
    Metric("crowd_worker_in_flight_bytes", _GAUGE,
        "Size of the requests in flight in a worker process. Above 8 MiB, the worker stops reading from its connections.", ("worker",)),
    Metric("crowd_worker_restarts_total", _COUNTER, "Worker processes restarted after an unexpected exit. Alert if it grows."),
    Metric("crowd_workers", _GAUGE, "Number of worker processes serving requests. The configured number is node.workers."),
)  # fmt: skip

BY_NAME: Final = {metric.name: metric for metric in METRICS}

_LABEL: Final = re.compile(r'([a-z_]+)="([^"]*)"')


def parse_sample_key(key: str) -> tuple[Metric, tuple[str, ...]]:
    """Return the metric that `key` names, and its label values in the declared order.

    A key is a metric name followed by any labels in Prometheus syntax, such as
    ``crowd_consumer_in_flight{consumer="rest-api"}``. Raises LookupError if the metric does not
    exist or has different labels.
    """
    name, _, rest = key.partition("{")
    metric = BY_NAME[name]
    found = dict(_LABEL.findall(rest))
    if set(found) != set(metric.labels):
        raise LookupError(f"{key}: found labels {sorted(found)}; expected {metric.labels}")
    return metric, tuple(found[label] for label in metric.labels)
