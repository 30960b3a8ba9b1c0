"""A librdkafka producer, its polling thread, and the classification of its errors.

librdkafka does its I/O in its own threads and reports results only when polled. One thread polls it
and passes the results to the reactor in batches.

Invariants: everything except `_run_poll_thread` and what it calls or starts runs in the reactor thread.
Each record sent gets one delivery report within ``message.timeout.ms``. Records are purged when the
leader's lease expires, which is checked every `POLL_S` while any are in flight.
"""

from __future__ import annotations

import re
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException, Producer

from crowd.delivery.destinations.sender import FENCED, STOPPED, InFlightRecords
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure, FinalRejection
from crowd.http.client.endpoint import CONNECT_TIMEOUT_S
from crowd.http.client.failure import FailureKind
from crowd.model.clock import cpu_clock_of
from crowd.model.disclosure import ErrorText, join_texts, own_text

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from confluent_kafka import Message, ThrottleEvent
    from twisted.internet.defer import Deferred

    from crowd.delivery.destinations.sender import QueueOrTableSender
    from crowd.delivery.scheduling.outcome import AttemptResult

POLL_S: Final = 0.1
"""Polling interval: well below the one-second margin between the end of the old leader's lease and
the new leader's first delivery (`crowd.delivery.backlog_loader.TAKEOVER_DELAY_S`).
"""

_UNKNOWN_TOPIC_ERRORS: Final = ("UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC", "_UNKNOWN_PARTITION")

_SIZE_ERRORS: Final = ("MSG_SIZE_TOO_LARGE", "RECORD_LIST_TOO_LARGE")

_ERRORS_BY_KIND: Final = {
    FailureKind.REFUSED: (
        *_SIZE_ERRORS, "INVALID_RECORD", "INVALID_TIMESTAMP", "_INVALID_DIFFERENT_RECORD",
    ),
    FailureKind.MISPLACED: (
        *_UNKNOWN_TOPIC_ERRORS, "TOPIC_EXCEPTION", "TOPIC_AUTHORIZATION_FAILED",
        "CLUSTER_AUTHORIZATION_FAILED", "_AUTHENTICATION",
    ),
    FailureKind.BUSY: ("NOT_ENOUGH_REPLICAS", "THROTTLING_QUOTA_EXCEEDED"),
    # A record that was appended may yet be committed, so the outcome is unknown, as after a timeout.
    FailureKind.TIMEOUT: ("_MSG_TIMED_OUT", "REQUEST_TIMED_OUT", "NOT_ENOUGH_REPLICAS_AFTER_APPEND"),
    FailureKind.STOPPED: ("_PURGE_INFLIGHT",),
}  # fmt: skip
"""librdkafka error names by failure kind. After any other error the record may have arrived."""

_KIND_BY_ERROR: Final = {name: kind for kind, names in _ERRORS_BY_KIND.items() for name in names}


_DEBUG_DETAILS: Final = re.compile(r"^(Broker|Local): |/bootstrap|ipv[46]#| \(after [^)]*\)")
"""Debugging details to strip from librdkafka's errors, so that one cause always has one text."""


_TLS_ERROR: Final = re.compile(r"^(\S+:) .*SSL routines:[^:]*:([^:]+)")
"""Extracts the broker and OpenSSL's reason from a TLS error."""

_NO_RESPONSE_HINTS: Final = {
    "PLAINTEXT": "the brokers may require TLS (kafka+ssl://) or authentication",
    "SASL_PLAINTEXT": "the brokers may require TLS (kafka+ssl://), or may not have authentication enabled",
    "SSL": "TLS may not be enabled on this port, or the brokers may require authentication",
    "SASL_SSL": "TLS may not be enabled on this port, or the brokers may not have authentication enabled",
}
"""Likely reasons why brokers close connections silently, by the security protocol in use."""


_PUBLIC_CAUSES: Final = (
    "Connection refused", "Connection reset by peer", "Failed to resolve", "No route to host",
    "certificate verify failed", "timed out",
)  # fmt: skip
"""Phrases that tell connection errors apart, since librdkafka gives most of them one code."""


def describe_kafka_error(error: KafkaError) -> ErrorText:
    """Describe an error. Its text may quote a broker, so the public form has only its code."""
    reason = _DEBUG_DETAILS.sub("", error.str())
    tls = _TLS_ERROR.search(reason)
    causes = [cause for cause in _PUBLIC_CAUSES if cause in reason]
    public = ", ".join([f"Kafka error {error.name()}", *causes])
    return ErrorText(f"{tls[1]} {tls[2]}" if tls else reason, public=public)


def is_login_interrupted(text: str) -> bool:
    """Return whether a connection broke during a login, which says nothing about the credentials.

    A broker closes a connection whose session expires, even while the client is renewing it.
    """
    return "SASL" in text and "Broker transport failure" in text


class KafkaRecord(NamedTuple):
    value: bytes
    key: bytes | None
    headers: list[tuple[str, str | bytes | None]]
    timestamp_ms: int = 0
    """Since 1970. For 0, librdkafka uses the current time."""


class StaleClientFailure(AttemptFailure, frozen=True, gc=False):
    """A failure that may be due to the client's state, so a new client should try at once."""


_DeliveryReport = tuple[InFlightRecords[KafkaRecord], int, KafkaError | None]
"""A batch, the index of one of its records, and that record's error, if any."""


class KafkaClient:
    """A librdkafka producer for one topic. It closes after an error that affects all records."""

    def __init__(
        self, sender: QueueOrTableSender, topic: str, settings: dict[str, Any],
        egress_denial_reason: Callable[[], str | None], on_throttle: Callable[[float], None],
    ) -> None:  # fmt: skip
        """Start a thread that creates a producer with librdkafka's `settings`, and then polls it.

        If `egress_denial_reason` returns a reason in that thread, all records fail with it instead.
        `on_throttle` receives the seconds for which a broker will ignore requests because of a quota.
        """
        self._sender, self._reactor, self._topic = sender, sender.reactor, topic
        self._producer: Producer | None = None
        self._waiting: list[InFlightRecords[KafkaRecord]] = []  # until there is a producer
        self._in_flight = 0  # records without a result
        self._stop_failure: AttemptFailure | None = None  # the failure that stopped this client
        self.is_closing = False  # if true, it must not be given more records
        self.has_written = False
        self.was_denied_idempotence = False
        self._on_throttle = on_throttle
        self._has_metadata = False  # set by the polling thread, and only when a record fails
        self.created_s = self._reactor.seconds()
        reason = f"no broker responded; {_NO_RESPONSE_HINTS[settings['security.protocol']]}"
        self._connect_failure = AttemptFailure(
            FailureKind.CONNECT, own_text(reason)
        )  # the latest one
        self._last_client_error = ""
        self._reports: list[_DeliveryReport] = []  # used only by the polling thread
        self._errors: list[KafkaError] = []  # likewise
        run = partial(self._run_poll_thread, settings, egress_denial_reason)
        threading.Thread(target=run, name="kafka", daemon=True).start()

    def send(self, records: Sequence[KafkaRecord]) -> Deferred[list[AttemptResult]]:
        """Send one or more records. The Deferred fires with one result per record."""
        batch = InFlightRecords(records)
        self._in_flight += len(records)
        if self._producer is None and self._stop_failure is None:
            self._waiting.append(batch)
        else:
            self._produce_batch(batch)
        return batch.completed

    @property
    def is_finished(self) -> bool:
        return self.is_closing and not self._in_flight

    def close_when_idle(self) -> None:
        self.is_closing = True

    def abort(self) -> None:
        self._stop_and_fail_records(STOPPED, include_sent=True)

    # --- In the reactor -------------------------------------------------------------------------------

    def _stop_and_fail_records(self, result: AttemptFailure, *, include_sent: bool = False) -> None:
        """Stop producing, and fail the queued records with `result`; optionally sent ones too."""
        self.is_closing = True
        self._stop_failure = self._stop_failure or result
        if self._producer is not None and self._in_flight:  # else the thread may have closed it
            self._producer.purge(in_queue=True, in_flight=include_sent, blocking=False)

    def _on_producer_created(self, result: Producer | AttemptFailure) -> None:
        """Send the waiting batches, or fail them if the producer could not be created."""
        if isinstance(result, AttemptFailure):
            self._stop_and_fail_records(result)
        else:
            self._producer = result
        waiting, self._waiting = self._waiting, []
        for batch in waiting:
            self._produce_batch(batch)

    def _produce_batch(self, batch: InFlightRecords[KafkaRecord]) -> None:
        failure = self._stop_failure or (None if self._sender.holds_leader_lease() else FENCED)
        for index, (value, key, headers, timestamp_ms) in enumerate(batch.items):
            if failure is not None or self._producer is None:
                self._set_record_result(batch, index, failure or STOPPED)
                continue
            on_report = partial(self._on_delivery_report, batch, index)
            try:
                self._producer.produce(
                    self._topic, value, key, on_delivery=on_report, headers=headers,
                    timestamp=timestamp_ms,
                )  # fmt: skip
            except BufferError as error:
                reason = ErrorText(str(error), public="the Kafka client's queue is full")
                self._set_record_result(batch, index, AttemptFailure(FailureKind.BUSY, reason))
            except KafkaException as error:
                self._set_record_result(batch, index, self._classify_error(error.args[0]))

    def _set_record_result(
        self, batch: InFlightRecords[KafkaRecord], index: int, result: AttemptResult
    ) -> None:
        self._in_flight -= 1
        batch.set_result(index, result)

    def _on_poll_results(self, reports: list[_DeliveryReport], errors: list[KafkaError]) -> None:
        cpu_seconds = cpu_clock_of(self._reactor)
        started_s = cpu_seconds()
        for error in errors:
            self._on_client_error(error)
        if not self._sender.holds_leader_lease():
            # Sent records too, or librdkafka could retry one after the next leader's newer ones.
            self._stop_and_fail_records(STOPPED, include_sent=True)
        for batch, index, report_error in reports:
            self.has_written = self.has_written or report_error is None
            result = CONFIRMED if report_error is None else self._classify_error(report_error)
            self._set_record_result(batch, index, result)
        self._sender.record_reactor_time_s(cpu_seconds() - started_s)

    def _on_client_error(self, error: KafkaError) -> None:
        """Handle a client-level error, such as a failed connection that librdkafka will retry."""
        name, text = error.name(), error.str()
        if error.fatal():
            self._on_fatal_error(error)
        elif name == "_ALL_BROKERS_DOWN":
            self._stop_and_fail_records(self._connect_failure)
        elif _KIND_BY_ERROR.get(name) is FailureKind.MISPLACED and not is_login_interrupted(text):
            self._stop_and_fail_records(
                AttemptFailure(FailureKind.MISPLACED, describe_kafka_error(error))
            )
        else:
            is_tls = "SSL" in text  # the error name does not reliably identify TLS failures
            kind = FailureKind.TLS if is_tls else FailureKind.CONNECT
            self._last_client_error = describe_kafka_error(error)
            self._connect_failure = AttemptFailure(kind, self._last_client_error)

    def _on_fatal_error(self, error: KafkaError) -> None:
        """Stop an idempotent producer that got no producer ID, or lost track of its sequence."""
        self.was_denied_idempotence = not self.has_written
        failure = StaleClientFailure(FailureKind.BROKEN, describe_kafka_error(error))
        self._stop_and_fail_records(failure)

    def _classify_error(self, error: KafkaError) -> AttemptFailure:
        if error.name() == "_FATAL":  # the polling thread has not reported its cause yet
            self._on_fatal_error(error)
        is_stale = isinstance(self._stop_failure, StaleClientFailure)
        if is_stale or error.name() in {"_PURGE_QUEUE", "_FATAL"}:
            return self._stop_failure or STOPPED
        kind = _KIND_BY_ERROR.get(error.name(), FailureKind.BROKEN)
        is_connected = self.has_written or (self._has_metadata and not self._last_client_error)
        if error.name() == "_MSG_TIMED_OUT" and not is_connected:
            return self._connect_failure
        reason = join_texts(own_text(f"topic {self._topic}: "), describe_kafka_error(error))
        if error.name() == "_MSG_TIMED_OUT" and self._last_client_error:
            reason = join_texts(
                reason, own_text("; last connection error: "), self._last_client_error
            )
        if error.name() in _SIZE_ERRORS:  # `KafkaSender` confirms this with the record alone
            return FinalRejection(kind, reason)
        # A broker that has just restarted may not know the topic yet. A new client waits for it.
        is_stale = self.has_written and error.name() in _UNKNOWN_TOPIC_ERRORS
        result = (StaleClientFailure if is_stale else AttemptFailure)(kind, reason)
        if kind is FailureKind.MISPLACED:
            self._stop_and_fail_records(result)  # librdkafka would cache this error for minutes
        return result

    # --- In the thread --------------------------------------------------------------------------------

    def _run_poll_thread(
        self, settings: dict[str, Any], egress_denial_reason: Callable[[], str | None]
    ) -> None:
        report_creation = partial(self._reactor.callFromThread, self._on_producer_created)
        if reason := egress_denial_reason():
            report_creation(AttemptFailure(FailureKind.CONNECT, own_text(reason)))
            return
        try:
            producer = Producer(
                settings, error_cb=self._errors.append, throttle_cb=self._on_throttle_event
            )
        except KafkaException as error:  # an unreadable TLS file; the rest was validated
            report_creation(AttemptFailure(FailureKind.TLS, describe_kafka_error(error.args[0])))
            return
        report_creation(producer)
        warm_up = threading.Thread(target=self._warm_up, args=(producer,), daemon=True)
        warm_up.start()
        while not self.is_finished:
            try:
                producer.poll(POLL_S)
            except KafkaException as error:  # a fatal error bypasses `error_cb`
                self._errors.append(error.args[0])
            reports, errors = self._reports, self._errors[:]
            self._reports = []
            self._errors.clear()
            if reports or errors or self._in_flight:
                self._reactor.callFromThread(self._on_poll_results, reports, errors)
        warm_up.join()
        with suppress(KafkaException):  # a fatal error again; every record has its result
            producer.close()

    def _warm_up(self, producer: Producer) -> None:
        """Make librdkafka request its producer ID now, not up to a second later from a timer.

        It does so on a metadata response from any but the bootstrap connection, hence two requests.
        They block, so this runs in a thread of its own. The polling thread gets any errors.
        """
        with suppress(KafkaException):
            for _ in range(2):
                producer.list_topics(self._topic, CONNECT_TIMEOUT_S)

    def _on_delivery_report(
        self, batch: InFlightRecords[KafkaRecord], index: int, error: KafkaError | None,
        record: Message,
    ) -> None:  # fmt: skip
        if error is not None and record.partition() is not None:
            self._has_metadata = True
        self._reports.append((batch, index, error))

    def _on_throttle_event(self, event: ThrottleEvent) -> None:
        self._reactor.callFromThread(self._on_throttle, event.throttle_time)
