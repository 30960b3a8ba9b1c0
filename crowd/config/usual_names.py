"""What other programs call crowd's options. These names are suggested from, never accepted."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Mapping

# fmt: off
USUAL_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
    "": {
        "node": "server http broker", "route": "routes location locations endpoint source sources",
        "consumer": "consumers upstream upstreams sink sinks destination destinations backend output",
        "node.listen": "listen port", "node.data_dir": "data_dir", "node.log_level": "log logging log_level",
        "node.tls": "tls ssl", "node.admin": "admin", "notify": "alerts alerting",
    },
    "node": {
        "listen": "port bind address addr host listeners listen_address", "name": "id node_id broker_id",
        "data_dir": "data dir path storage store_dir log_dir log_dirs", "allowed_hosts": "server_name",
        "workers": "worker_processes", "trusted_proxies": "set_real_ip_from",
        "client_ip_header": "real_ip_header", "tls": "ssl", "tls.certificate": "ssl_certificate",
        "tls.private_key": "ssl_certificate_key", "limits.max_body_size": "client_max_body_size max_body_size",
        "limits.retention": "retention retention_ms log_retention_hours log_retention_ms",
        "the flag --log-format": "log_format", "cluster.peers": "peers", "initial_state": "initial_cluster_state",
    },
    "cluster": {
        "peers": "nodes members servers seeds bootstrap_servers controller_quorum_voters",
        "node.initial_state": "initial_state initial_cluster_state",
    },
    "limits": {
        "max_body_size": "client_max_body_size message_max_bytes max_request_size max_message_size",
        "idle_timeout": "keepalive_timeout connections_max_idle_ms", "ack_timeout": "timeout request_timeout_ms",
        "retention": "retention_ms log_retention_hours log_retention_ms", "idempotency_window": "idempotency_ttl",
        "node.retain": "retention_bytes log_retention_bytes", "proxy_buffer_disk": "proxy_max_temp_file_size",
    },
    "route": {
        "path": "location match pattern prefix url", "upstream": "proxy_pass reverse_proxy backend target",
        "timeout": "proxy_read_timeout", "rate": "limit_req rate_limit", "methods": "limit_except allowed_methods",
        "idempotency": "idempotency_key", "signature.secrets": "webhook_secret",
        "upstream_headers": "proxy_set_header headers", "keep_host": "preserve_host",
        "request_buffering": "proxy_request_buffering request_buffers",
        "response_buffering": "proxy_buffering response_buffers buffering",
        "content.max_body_size": "client_max_body_size max_body_size", "content.schema": "schema",
        "key or upstream_auth.bearer": "authorization bearer token bearer_token auth_token",
        "key": "auth api_key api_keys", "allow_from": "allow allowed_ips allowlist whitelist ip_allowlist",
        "content.types": "content_type content_types", "cors.origins": "allowed_origins",
        "signature": "hmac secret", "bulk": "batch", "response": "return",
    },
    "consumer": {
        "url": "proxy_pass upstream endpoint uri target bootstrap_servers brokers", "name": "group_id",
        "retry.max_attempts": "retries max_retries retry_count max_attempts attempts proxy_next_upstream_tries",
        "retry.initial_interval": "backoff retry_backoff_ms", "retry.max_interval": "max_backoff retry_backoff_max_ms",
        "retry.max_duration": "delivery_timeout_ms", "timeout": "proxy_read_timeout request_timeout request_timeout_ms",
        "concurrency": "max_conns workers parallelism max_in_flight max_in_flight_requests_per_connection",
        "from": "auto_offset_reset offset start", "order": "order_by key partition_key ordering_key",
        "batch.count": "batch_size max_poll_records", "batch.linger": "linger_ms", "rate": "rate_limit limit_req",
        "gzip": "compress compression compression_type", "dead_letter": "dlq dead_letter_queue",
        "breaker": "circuit_breaker", "breaker.consecutive_failures": "max_fails", "headers": "proxy_set_header",
        "kafka.topic": "topic", "amqp.queue": "queue", "postgresql.table": "table", "filter": "include match where",
        "auth.user": "user username", "auth.password": "password", "auth.bearer": "token bearer authorization",
    },
    "retry": {
        "max_attempts": "max retries max_retries tries limit", "initial_interval": "delay backoff min_backoff initial_delay",
        "max_interval": "max_backoff max_delay", "max_duration": "timeout deadline max_age max_duration",
    },
    "breaker": {"consecutive_failures": "threshold max_fails failure_threshold"},
    "batch": {"count": "size max_size max_events max_messages", "bytes": "max_bytes", "linger": "timeout max_wait wait interval flush_interval"},
    "auth": {"user": "username", "bearer": "token bearer_token authorization header"},
    "dead_letter": {"max_age": "ttl retention", "max_bytes": "max_size"},
    "idempotency": {"limits.idempotency_window": "ttl window"},
    "cors": {"origins": "allowed_origins allow_origins"},
    "tls": {
        "certificate": "cert cert_file ssl_certificate", "private_key": "key key_file ssl_certificate_key",
        "ca_file": "ca ca_cert cacert",
    },
    "signature": {"type": "provider scheme"},
}
"""By a table's own name: for each key, what nginx, Kafka and similar programs call it."""

USUAL_WORDS: Final[Mapping[str, str]] = {
    "certificate": "cert", "tls": "ssl https", "idempotency": "dedupe dedup deduplication", "max": "maximum",
    "dead_letter": "dlq deadletter", "dir": "directory", "breaker": "circuitbreaker",
}
"""For a word in the names of options, its synonyms and abbreviations."""
# fmt: on
