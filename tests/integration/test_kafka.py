"""The Kafka sender against Apache Kafka: broker failures, limits, logins and Java clients.

The tests drive the sender directly, to see the result of every attempt. A failure that the sender
absorbs cannot open the circuit breaker. ``test_destinations.py`` has the tests with whole nodes.
"""

from __future__ import annotations

import json
import os
import signal
import time
from base64 import urlsafe_b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count

import pytest

pytest.importorskip("confluent_kafka")

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.delivery.oauth2 import REJECTED_RETRY_S
from crowd.delivery.scheduling.outcome import CONFIRMED
from crowd.delivery.sender_factory import create_sender
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.message import EVENT_MARK, Message, Position
from tests.integration.cluster import eventually
from tests.integration.kafka.brokers import (
    PASSWORD,
    SESSION_S,
    WITHIN_S,
    KafkaCluster,
    missing_requirement,
    run_java,
)
from tests.integration.kafka.relay import DelayingRelay
from tests.unit.delivery.conftest import reactor  # noqa: F401  a fixture
from tests.unit.delivery.test_oauth2 import Provider

pytestmark = pytest.mark.extended

slow = pytest.mark.skipif(
    "CROWD_TEST_KAFKA_FAULTS" not in os.environ,
    reason="set CROWD_TEST_KAFKA_FAULTS=1; takes minutes",
)

JSON = ((b"Content-Type", b"application/json"),)
KEYS = range(12)
"""Enough keys to reach all three partitions."""


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    if reason := missing_requirement():
        pytest.skip(reason)
    with closing(KafkaCluster(tmp_path_factory.mktemp("kafka"))) as cluster:
        yield cluster


@pytest.fixture
def kafka(shared_cluster):
    """The cluster, recovered from the previous test."""
    shared_cluster.start()
    return shared_cluster


class Writer:
    """A consumer's sender, whose messages are ordered by their member ``key``."""

    def __init__(self, loop, url, topic, settings):
        text = f'[[consumer]]\nname = "{topic}"\nurl = "{url}"\nkafka.topic = "{topic}"\n'
        (definition,) = from_text(f'{text}order = "json:/key"\n{settings}', "file").consumers
        self.sender = create_sender(loop, decode_consumer(definition), lambda: True, lambda _: None)
        self._reactor, self._positions = loop, count(1)

    def run_until(self, condition):
        deadline_s = time.monotonic() + WITHIN_S
        while not condition():
            assert time.monotonic() < deadline_s, "timed out"
            self._reactor.iterate(0.01)

    def send(self, *values, headers=JSON, accepted_us=1):
        """Make one attempt with a message for each JSON value, and return the results."""
        items, results = [], []
        for value, position in zip(values, self._positions, strict=False):
            body = json.dumps(value).encode()
            message = Message(b"POST", b"/leads", headers, body, accepted_us, b"192.0.2.1", b"http")
            items.append((message, DeliveryMetadata(f"id-{position}", Position(position), 1)))
        self.sender.attempt_batch(items).addBoth(results.append)
        self.run_until(lambda: results)
        return results[0]

    def send_one(self, **members):
        return self.send({"key": "k", **members})[0]

    def send_during(self, action):
        """Write to all partitions before, during and after `action`; return the results."""

        def send_round():
            return self.send(*({"key": key} for key in KEYS))

        results = send_round()
        with ThreadPoolExecutor() as threads:
            running = threads.submit(action)
            while not running.done():
                results += send_round()
                time.sleep(0.02)  # leave the brokers some CPU
            running.result()
        return results + send_round()


@pytest.fixture
def writer(kafka, reactor):  # noqa: F811
    """Return a factory of writers, which are aborted when the test ends."""
    made = []

    def make(topic, settings="", listener="PLAINTEXT"):
        scheme = "kafka"
        if listener in {"TLS", "MTLS", "SASL"}:
            scheme, settings = "kafka+ssl", f'{settings}\ntls.ca_file = "{kafka.ca_file}"'
        made.append(Writer(reactor, f"{scheme}://{kafka.addresses(listener)}", topic, settings))
        return made[-1]

    yield make
    for each in made:
        each.sender.abort()


def login(directory, user, mechanism="PLAIN", password=PASSWORD):
    (directory / password).write_text(password)
    auth = f'auth = {{ user = "{user}", password = "file:{directory / password}" }}'
    return f'{auth}\nkafka.mechanism = "{mechanism}"'


def assert_written_once(kafka, topic, results):
    assert set(results) == {CONFIRMED}
    positions = [int(dict(each.headers())["crowd-position"]) for each in kafka.records(topic)]
    assert sorted(positions) == [*range(1, len(results) + 1)]


# --- Topics ---


def test_topic_that_is_created_during_an_attempt_does_not_fail_it(kafka, writer):
    with ThreadPoolExecutor() as threads:
        threads.submit(lambda: (time.sleep(1), kafka.create_topic("new")))
        assert writer("new").send_one() is CONFIRMED


def test_deleted_topic_is_not_created_and_works_once_it_exists_again(kafka, writer):
    kafka.create_topic("deleted")
    leads = writer("deleted", 'timeout = "6 s"')
    assert leads.send_one() is CONFIRMED
    kafka.admin().delete_topics(["deleted"])["deleted"].result(WITHIN_S)
    eventually("the topic is deleted", lambda: not kafka.partitions("deleted"))

    def final_failure():
        result = leads.send_one()  # one that is in flight as the brokers drop the topic is BROKEN
        return result is not CONFIRMED and result.kind is not FailureKind.BROKEN and result

    failure = eventually("a failure", final_failure)
    assert failure.kind is FailureKind.MISPLACED
    assert "Unknown topic" in failure.reason
    assert not kafka.partitions("deleted")
    kafka.create_topic("deleted")
    assert leads.send_one() is CONFIRMED
    assert len(kafka.records("deleted")) == 1


@pytest.mark.parametrize(
    ("topic", "config", "offender"),
    [
        ("small", {"max.message.bytes": "2000"}, {"key": "large", "text": "x" * 2000}),
        ("compacted", {"cleanup.policy": "compact"}, {"no key": 1}),
    ],
)
def test_only_the_offending_record_is_refused(kafka, writer, topic, config, offender):
    kafka.create_topic(topic, 1, config)
    leads = writer(topic)
    eventually("the brokers know the topic", lambda: leads.send_one() is CONFIRMED)
    results = leads.send(*({"key": key} for key in KEYS), offender, {"key": "last"})
    assert results.pop(-2).kind is FailureKind.REFUSED
    assert set(results) == {CONFIRMED}
    assert leads.send_one() is CONFIRMED
    assert len(kafka.records(topic)) == len(results) + 2


def test_quota_is_reported_as_throttling_and_writes_no_duplicate(kafka, writer):
    kafka.create_topic("quota", 1)
    run_java(
        "org.apache.kafka.tools.ConfigCommand", "--bootstrap-server", kafka.addresses(), "--alter",
        "--client", "crowd-quota", "--add-config", "producer_byte_rate=10000",
    )  # fmt: skip
    leads = writer("quota", 'timeout = "4 s"')
    assert leads.send_one(text="x" * 200_000) is CONFIRMED  # twenty seconds' worth
    failure = leads.send_one()
    assert failure.kind is FailureKind.BUSY
    assert "quota" in failure.reason
    eventually("the throttling ends", lambda: leads.send_one() is CONFIRMED)
    assert len(kafka.records("quota")) == 2


def test_java_clients_agree_on_partitions_and_event_attributes(kafka, writer):
    kafka.create_topic("events", 7)
    keys = [f"Zoë {'x' * number}" for number in range(40)]
    event = {
        "specversion": "1.0", "type": "sale", "id": "1", "source": "/shops/main%20street",
        "subject": '"Café" at 100%',
    }  # fmt: skip
    headers = ((b"Content-Type", b"application/cloudevents+json"), EVENT_MARK)
    leads = writer("events", 'format = "cloudevents-binary"')
    assert set(leads.send(*(event | {"key": key} for key in keys), headers=headers)) == {CONFIRMED}
    records = kafka.records_read_by_java("events")
    assert sorted(record["key"] for record in records) == keys
    for record in records:
        assert record["partition"] == record["java_partition"]
        assert (record["subject"], record["source"]) == (event["subject"], event["source"])


# --- Authentication and authorization ---


def test_tls_and_client_certificates(kafka, writer):
    kafka.create_topic("tls")
    assert writer("tls", listener="TLS").send_one() is CONFIRMED
    identity = f'tls.certificate = "{kafka.client_file}"\ntls.private_key = "{kafka.client_file}"'
    assert writer("tls", identity, "MTLS").send_one() is CONFIRMED
    assert writer("tls", 'timeout = "4 s"', "MTLS").send_one().kind is FailureKind.TLS


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_password_login_outlasts_its_session(kafka, writer, tmp_path, mechanism):
    topic = mechanism.lower()
    kafka.create_topic(topic)
    failure = writer(topic, login(tmp_path, "admin", mechanism, "wrong"), "SASL").send_one()
    assert failure.kind is FailureKind.MISPLACED
    assert "authentication" in failure.reason.lower()
    leads = writer(topic, login(tmp_path, "admin", mechanism), "SASL")
    assert_written_once(kafka, topic, leads.send_during(lambda: time.sleep(SESSION_S + 1)))


def test_oauth_login_outlasts_its_session_and_replaces_a_rejected_token(
    kafka, writer, reactor, tmp_path  # noqa: F811
):  # fmt: skip
    def issue_token(lifetime_s):
        claims = {"sub": "admin", "iat": time.time() - 60, "exp": time.time() + lifetime_s}
        parts = [urlsafe_b64encode(json.dumps(each).encode()) for each in ({"alg": "none"}, claims)]
        token = b"%b.%b." % (parts[0].rstrip(b"="), parts[1].rstrip(b"="))
        provider.token_response = 200, b'{"access_token": "%b", "token_type": "bearer"}' % token

    kafka.create_topic("oauth")
    (tmp_path / "secret").write_text("hush")
    provider = Provider(reactor, tmp_path / "secret")
    client = f'client_id = "a", client_secret = "file:{provider.secret_file}"'
    auth = f'auth.oauth2 = {{ token_url = "{provider.token_url}", {client} }}'
    leads = writer("oauth", auth, "SASL")
    issue_token(-30)
    assert leads.send_one().kind is FailureKind.MISPLACED
    issue_token(3_600)
    provider.now_s += REJECTED_RETRY_S
    eventually("a new token", lambda: leads.send_one() is CONFIRMED)
    assert set(leads.send_during(lambda: time.sleep(SESSION_S + 1))) == {CONFIRMED}


def test_write_permission_suffices_and_may_be_revoked_and_granted_again(kafka, writer, tmp_path):
    rule = (
        ResourceType.TOPIC, "acl", ResourcePatternType.LITERAL, "User:crowd", "*",
        AclOperation.WRITE, AclPermissionType.ALLOW,
    )  # fmt: skip

    def apply(changes):
        for change in changes.values():
            change.result(WITHIN_S)

    def is_denied():
        result = leads.send_one()
        if result is not CONFIRMED:
            assert result.kind is FailureKind.MISPLACED
            assert "Topic authorization failed" in result.reason
        return result is not CONFIRMED

    kafka.create_topic("acl")
    leads = writer("acl", login(tmp_path, "crowd"), "SASL")
    for _ in range(2):
        eventually("writes are denied", is_denied)
        assert is_denied()  # also with a new client
        apply(kafka.admin().create_acls([AclBinding(*rule)]))
        eventually("writes are allowed", lambda: not is_denied())
        apply(kafka.admin().delete_acls([AclBindingFilter(*rule)]))


# --- Failures of brokers and the network ---


@pytest.mark.parametrize("timeout_s", [2, 6])
def test_delayed_request_is_not_written_after_a_newer_record(kafka, writer, timeout_s):
    """Compaction would keep the older value."""
    topic = f"late{timeout_s}"
    kafka.create_topic(topic, 1, {"cleanup.policy": "compact"})
    relays = [
        DelayingRelay(kafka.port(each, "RELAY"), kafka.port(each, "RELAYED"), b"older")
        for each in kafka.ids
    ]
    try:
        leads = writer(topic, f'timeout = "{timeout_s} s"', "RELAYED")
        for version in ("oldest", "older", "newer"):
            eventually(version, lambda version=version: leads.send_one(v=version) is CONFIRMED)
        (delaying,) = [each for each in relays if each.marker is None]
        delaying.release.set()
        assert delaying.has_response.wait(WITHIN_S)
    finally:
        for relay in relays:
            relay.close()
    assert json.loads(kafka.records(topic)[-1].value())["v"] == "newer"


def test_killed_partition_leader_and_too_few_replicas(kafka, writer):
    kafka.create_topic("killed")
    kafka.create_topic("strict", 1, {"min.insync.replicas": "3"})
    strict = writer("strict")
    assert strict.send_one() is CONFIRMED
    results = writer("killed", 'timeout = "30 s"').send_during(lambda: kafka.stop(1))
    assert_written_once(kafka, "killed", results)
    failure = strict.send_one()
    assert failure.kind is FailureKind.BUSY
    assert "in-sync replicas" in failure.reason
    kafka.start()
    assert strict.send_one() is CONFIRMED


@slow
def test_rolling_restart_fails_no_attempt(kafka, writer):
    def restart_each():
        for broker in kafka.ids:
            kafka.stop(broker, signal.SIGTERM)
            kafka.start()

    kafka.create_topic("rolling")
    assert_written_once(kafka, "rolling", writer("rolling").send_during(restart_each))


@slow
def test_frozen_broker_fails_no_attempt(kafka, writer):
    """It leads one partition and follows two."""

    def freeze_and_thaw():
        kafka.freeze(2)
        time.sleep(35)  # longer than an attempt
        kafka.start()

    kafka.create_topic("frozen")
    results = writer("frozen", 'timeout = "30 s"').send_during(freeze_and_thaw)
    assert_written_once(kafka, "frozen", results)


@slow
def test_frozen_follower_that_is_needed_is_reported_as_too_few_replicas(kafka, writer):
    kafka.create_topic("needed", 1, {"min.insync.replicas": "3"})
    leads = writer("needed")
    assert leads.send_one() is CONFIRMED
    kafka.freeze(2)
    failures = [leads.send_one(), leads.send_one()]
    assert {each.kind for each in failures} <= {FailureKind.TIMEOUT, FailureKind.BUSY}
    assert "in-sync replicas" in failures[-1].reason
    kafka.start()
    assert leads.send_one() is CONFIRMED


def test_timestamp_is_the_time_of_acceptance_only_on_request(kafka, writer):
    kafka.create_topic("times", config={"message.timestamp.before.max.ms": "7200000"})
    now_ms = int(time.time() * 1000)
    hour_ago_ms, day_ago_ms = now_ms - 3_600_000, now_ms - 86_400_000
    default, backdated = writer("times"), writer("times", 'kafka.timestamp = "acceptance"')
    assert default.send({"key": "k"}, accepted_us=day_ago_ms * 1000) == [CONFIRMED]
    (too_old,) = backdated.send({"key": "k"}, accepted_us=day_ago_ms * 1000)
    assert too_old.kind is FailureKind.REFUSED
    assert backdated.send({"key": "k"}, accepted_us=hour_ago_ms * 1000) == [CONFIRMED]
    first, second = (record.timestamp()[1] for record in kafka.records("times"))
    assert first >= now_ms
    assert second == hour_ago_ms


def test_cloudevents_sdk_reads_the_event_that_it_posted(kafka, writer):
    from cloudevents.core.bindings import http
    from cloudevents.core.bindings.kafka import KafkaMessage, from_kafka_event
    from cloudevents.core.v1.event import CloudEvent

    attributes = {"type": "order.cancelled", "source": "/till/3", "id": "17", "subject": 'Zoë "7"'}
    event = CloudEvent(attributes | {"datacontenttype": "application/json"}, {"key": "k"})
    posted = http.to_binary_event(event).headers.items()
    headers = (*((name.encode(), value.encode()) for name, value in posted), EVENT_MARK)
    kafka.create_topic("posted")
    assert writer("posted").send(event.get_data(), headers=headers) == [CONFIRMED]
    (record,) = kafka.records("posted")
    read = from_kafka_event(KafkaMessage(dict(record.headers()), None, record.value()))
    assert (read.get_attributes(), read.get_data()) == (event.get_attributes(), event.get_data())
