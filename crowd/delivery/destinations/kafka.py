"""Sender for Kafka. ``crowd.delivery.destinations.kafka_client`` wraps the client and its thread.

The producer is idempotent (KIP-98), and retries within an attempt. A change of partition leader
therefore neither fails the attempt nor duplicates the record, and the broker discards a delayed
request that arrives after newer records of the same client. Where the brokers deny idempotence, as
they do before Kafka 2.8 without the IDEMPOTENT_WRITE permission, a client works without it.

A broker rejects a whole record batch because of one record, and not every broker says which. So
rejected records are sent again within the same attempt, one per batch, and only that second result
counts.
"""

from __future__ import annotations

import math
import re
import socket
import time
from functools import lru_cache, partial
from ipaddress import ip_address
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.logger import Logger

from crowd.config.destinations.kafka import (
    OAUTHBEARER,
    TLS_SCHEME,
    parse_brokers,
)
from crowd.delivery.destinations.kafka_client import KafkaClient, KafkaRecord, StaleClientFailure
from crowd.delivery.destinations.sender import (
    CONNECTION_AGE_MAX_S,
    FENCED,
    STOPPED,
    DestinationCredentials,
    QueueOrTableSender,
    error_to_failure,
)
from crowd.delivery.interfaces import GroupSender
from crowd.delivery.oauth2 import AccessToken, TokenSource
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure
from crowd.http.client.egress_filter import EgressFilter
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.http.client.failure import FailureKind
from crowd.model.disclosure import own_text
from crowd.model.errors import AttemptFailedError, MessageProcessingError, SecretUnreadableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.config.settings import ConsumerSettings
    from crowd.credentials.signing import Secret
    from crowd.delivery.destinations.record import QueueRecord
    from crowd.delivery.formats.batch import BatchItems
    from crowd.delivery.scheduling.outcome import AttemptResult

_RECORD_BYTES_MAX: Final = 64 << 20
"""Client-side size limit, above that of any encoded message, so that the topic's limit decides."""

_RETRIES: Final = 5
"""Retries within an attempt, which take about 2.5 s. With more, a lasting error such as too few
replicas would be reported as a timeout. Waiting for a partition's new leader uses up none.
"""

_BROKER_WAIT_MAX_S: Final = 5.0
"""Longest wait for replicas or for a topic's metadata: a third of the default ``timeout``."""

_Login = tuple[str, str] | AccessToken | None


@lru_cache(maxsize=256)  # records have few distinct names
def _kafka_header_name(name: str) -> str:
    return re.sub(r"\Ace-", "ce_", name)


def to_kafka_record(record: QueueRecord, *, is_backdated: bool = False) -> KafkaRecord:
    """Convert a record to a Kafka value, key and headers.

    Header names are lower-cased, because they are case-sensitive in Kafka. Event attributes are
    named as in the CloudEvents Kafka binding. With `is_backdated`, the timestamp is the time of
    acceptance.
    """
    headers: list[tuple[str, str | bytes | None]] = [
        ("crowd-message-id", record.id.encode()),
        ("crowd-position", b"%d" % record.position),
    ]
    if record.replay:
        headers.append(("crowd-replay", b"1"))
    for name, value in record.headers:
        headers.append((_kafka_header_name(name.lower()), value.encode("latin-1")))
    for name, value in record.attributes:
        headers.append((_kafka_header_name(name), value.encode()))
    timestamp_ms = max(record.accepted_us // 1000, 1) if is_backdated else 0
    return KafkaRecord(record.body, record.key, headers, timestamp_ms)


def _broker_wait_s(settings: ConsumerSettings) -> float:
    """Return how long one step may take, so that the attempt has time left for a retry."""
    return min(settings.timeout_us / 1e6 / 3, _BROKER_WAIT_MAX_S)


def librdkafka_settings(settings: ConsumerSettings, login: _Login) -> dict[str, Any]:
    """Return a consumer's librdkafka settings. `login` is a user and password, or a token."""
    tls_config = settings.tls
    transport = "SSL" if settings.url.startswith(TLS_SCHEME) else "PLAINTEXT"
    timeout_ms = settings.timeout_us // 1000
    wait_ms = math.ceil(_broker_wait_s(settings) * 1000)
    config = {
        "bootstrap.servers": ",".join(
            f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            for host, port in parse_brokers(settings.url)
        ),
        "client.id": f"crowd-{settings.name}",
        "acks": "all",
        "enable.idempotence": True,
        "message.send.max.retries": _RETRIES,
        "message.timeout.ms": timeout_ms,  # no retry may outlive its attempt
        # A broker serves a connection's requests one by one, so it must give up before crowd does.
        "request.timeout.ms": wait_ms,
        # Leave a frozen broker in time to retry with its successor. The bounds are librdkafka's.
        "socket.timeout.ms": min(max(timeout_ms // 2, 10), 300_000),
        "reconnect.backoff.max.ms": 1_000,  # as in the Java client; the default is 10 s
        # Lingering multiplies throughput, except in total order, where each message waits for the
        # previous one.
        "linger.ms": 0 if settings.order == "all" else 1,
        "message.max.bytes": _RECORD_BYTES_MAX,
        "socket.connection.setup.timeout.ms": int(CONNECT_TIMEOUT_S * 1000),
        # An auto-created topic would have one replica and an arbitrary partition count.
        "allow.auto.create.topics": False,
        "topic.metadata.propagation.max.ms": wait_ms,  # a new topic reaches brokers one by one
        "partitioner": "murmur2_random",  # same partitions as the Java producer
        "enable.metrics.push": False,
        "log_level": 0,  # `KafkaClient` handles the errors
        "security.protocol": f"SASL_{transport}" if login else transport,
        "ssl.ca.location": tls_config.ca_file,
        "ssl.certificate.location": tls_config.certificate,
        "ssl.key.location": tls_config.private_key,
    }
    if isinstance(login, AccessToken):
        token, extensions = login.value.reveal().decode(), settings.kafka.oauth2_extensions
        config["sasl.mechanism"] = OAUTHBEARER
        # A new token gets a new client, so librdkafka need not know the real expiry.
        config["oauth_cb"] = lambda _: (token, time.time() + 3_600, "crowd", extensions)
    elif login is not None:
        config["sasl.mechanism"] = settings.kafka.mechanism
        config["sasl.username"], config["sasl.password"] = login
    return {name: value for name, value in config.items() if value is not None}


def _is_refused(result: AttemptResult) -> bool:
    return isinstance(result, AttemptFailure) and result.kind is FailureKind.REFUSED


def _is_from_stale_client(result: AttemptResult) -> bool:
    return isinstance(result, StaleClientFailure)


def _resend_selected(
    results: list[AttemptResult], records: list[KafkaRecord],
    is_selected: Callable[[AttemptResult], bool],
    send: Callable[[list[KafkaRecord]], Deferred[list[AttemptResult]]],
) -> list[AttemptResult] | Deferred[list[AttemptResult]]:  # fmt: skip
    """Send the records with a selected result once more, and return the final results of all."""
    selected = [index for index, result in enumerate(results) if is_selected(result)]
    if not selected:
        return results

    def merge_results(final: list[AttemptResult]) -> list[AttemptResult]:
        for index, result in zip(selected, final, strict=True):
            # FENCED would claim that nothing was sent, but other records may have been.
            results[index] = STOPPED if result is FENCED else result
        return results

    return send([records[each] for each in selected]).addCallback(merge_results)


class KafkaSender(QueueOrTableSender, GroupSender):
    _log = Logger()

    def _configure_destination(self, settings: ConsumerSettings) -> None:
        self._topic = settings.kafka.topic or ""
        self._brokers = parse_brokers(settings.url)
        self._egress_filter = EgressFilter(settings.egress)
        self._login = DestinationCredentials(settings, self.reactor.seconds)
        has_oauth2 = settings.auth.oauth2.token_url is not None
        self._tokens = TokenSource(self.reactor, settings) if has_oauth2 else None
        self._has_replaced_token = False  # after a rejection, and with no success since
        self._current_login: _Login = None  # the login that the clients use
        self._clients: dict[bool, KafkaClient] = {}  # keyed by `one_record_per_batch`
        self._running: list[KafkaClient] = []  # also replaced clients that still have records
        self._is_closed = self._is_aborted = False
        self._throttled_until_s = -math.inf
        self._has_logged_denied_idempotence = False

    def _broker_egress_denial_reason(self) -> str | None:
        """Return why the egress filter forbids a bootstrap broker, or None. Blocks on DNS lookups."""
        for host, port in self._brokers:
            try:
                found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            except OSError:
                continue  # the client will report the lookup failure
            for address in sorted({str(each[4][0]) for each in found}):
                reason = self._egress_filter.denial_reason(ip_address(address))
                if reason is not None:
                    return f"{host}: {reason}"
        return None

    def _recent_secrets(self) -> list[Secret]:
        return (self._tokens or self._login).recent_secrets()

    def attempt_each(self, items: BatchItems) -> list[Deferred[AttemptResult]]:
        try:
            records = self._encode_records(items)
        except MessageProcessingError:  # only the message at fault may fail
            return [maybeDeferred(self.attempt, *item) for item in items]
        # Not as one batch: a slow partition would delay the results of the others.
        sent = [maybeDeferred(self._send_records, [each]) for each in records]
        return [self._redacted(each).addCallback(itemgetter(0)) for each in sent]

    def _send_batch(self, items: BatchItems) -> Deferred[list[AttemptResult]]:
        return self._send_records(self._encode_records(items))

    def _encode_records(self, items: BatchItems) -> list[KafkaRecord]:
        is_backdated = self.settings.kafka.timestamp == "acceptance"
        return self._encode_batch(items, partial(to_kafka_record, is_backdated=is_backdated))

    def _send_records(self, records: list[KafkaRecord]) -> Deferred[list[AttemptResult]]:
        if self._is_closed:
            return succeed([STOPPED] * len(records))
        throttled_s = self._throttled_until_s - self.reactor.seconds()
        if throttled_s > _broker_wait_s(self.settings):
            # The request would time out unread, and its retries would prolong the throttling.
            reason = own_text(f"topic {self._topic}: throttled by a producer quota")
            return succeed([AttemptFailure(FailureKind.BUSY, reason)] * len(records))
        sent = self._send(records, one_record_per_batch=False)
        send_one_by_one = partial(self._send, one_record_per_batch=True)
        return sent.addCallback(_resend_selected, records, _is_refused, send_one_by_one)

    def _send(
        self, records: list[KafkaRecord], *, one_record_per_batch: bool
    ) -> Deferred[list[AttemptResult]]:
        """Log in and produce. `one_record_per_batch` puts each record in a record batch of its own."""
        if self._tokens is not None:
            sending = self._send_with_token(
                self._tokens, records, one_record_per_batch=one_record_per_batch
            )
            return Deferred.fromCoroutine(sending)
        try:
            login = self._login.user_and_password()
        except SecretUnreadableError as error:
            return succeed([error_to_failure(error)] * len(records))
        return self._produce(login, records, one_record_per_batch=one_record_per_batch)

    async def _send_with_token(
        self, tokens: TokenSource, records: list[KafkaRecord], *, one_record_per_batch: bool
    ) -> list[AttemptResult]:
        try:
            token = await tokens.get_token()
        except AttemptFailedError as error:
            return [error_to_failure(error)] * len(records)
        results = await self._produce(token, records, one_record_per_batch=one_record_per_batch)
        first = results[0]
        if first is CONFIRMED and self._has_replaced_token:
            self._has_replaced_token = False
            tokens.record_replacement_helped()
        elif isinstance(first, AttemptFailure) and first.kind is FailureKind.MISPLACED:
            # The token may have been revoked, or lack a new permission.
            self._has_replaced_token = await tokens.replace_rejected_token(token)
        return results

    def _produce(
        self, login: _Login, records: list[KafkaRecord], *, one_record_per_batch: bool
    ) -> Deferred[list[AttemptResult]]:
        produce = partial(self._produce_once, login, one_record_per_batch=one_record_per_batch)
        return produce(records).addCallback(
            _resend_selected, records, _is_from_stale_client, produce
        )

    def _produce_once(
        self, login: _Login, records: list[KafkaRecord], *, one_record_per_batch: bool
    ) -> Deferred[list[AttemptResult]]:
        if self._is_aborted:  # a rejection that arrives afterwards must not open a new client
            return succeed([STOPPED] * len(records))
        client = self._get_or_create_client(login, one_record_per_batch=one_record_per_batch)
        completed = client.send(records)
        if self._is_closed:
            client.close_when_idle()
        return completed

    def _get_or_create_client(self, login: _Login, *, one_record_per_batch: bool) -> KafkaClient:
        if login != self._current_login:
            self._current_login = login
            self._close_clients_when_idle()
            self._clients.clear()
        client = self._clients.get(one_record_per_batch)
        if client and client.created_s <= self.reactor.seconds() - CONNECTION_AGE_MAX_S:
            client.close_when_idle()
        if client is None or client.is_closing:
            config = librdkafka_settings(self.settings, login)
            if one_record_per_batch:
                config["batch.num.messages"] = 1
            # The next client asks again, since a missing WRITE permission has the same effect.
            if client is not None and client.was_denied_idempotence:
                config["enable.idempotence"] = False
                self._log_denied_idempotence()
            client = self._clients[one_record_per_batch] = KafkaClient(
                self, self._topic, config, self._broker_egress_denial_reason, self._on_throttle
            )
            self._running = [*(each for each in self._running if not each.is_finished), client]
        return client

    def _log_denied_idempotence(self) -> None:
        if not self._has_logged_denied_idempotence:
            self._has_logged_denied_idempotence = True
            self._log.warn(
                "consumer {name}: Kafka denied idempotent writes, so retries may duplicate "
                "records. Grant WRITE on the topic, and before Kafka 2.8 also IDEMPOTENT_WRITE",
                name=self.settings.name,
            )

    def _on_throttle(self, duration_s: float) -> None:
        self._throttled_until_s = max(self._throttled_until_s, self.reactor.seconds() + duration_s)

    def close(self) -> None:
        self._is_closed = True
        self._close_clients_when_idle()
        if self._tokens is not None:
            self._tokens.close()

    def abort(self) -> None:
        self._is_aborted = True
        self.close()
        for client in self._running:
            client.abort()

    def _close_clients_when_idle(self) -> None:
        for client in self._clients.values():
            client.close_when_idle()
