"""The Kafka sender against a mock cluster: record encoding and failure classification."""

from __future__ import annotations

import re
import socket
import ssl
import sys

import msgspec
import pytest

pytest.importorskip("confluent_kafka")

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, TopicPartition

from crowd.cli import main
from crowd.config.codec import decode_consumer
from crowd.config.loader import read_consumer
from crowd.delivery.destinations.kafka import KafkaSender, to_kafka_record
from crowd.delivery.destinations.record import QueueRecord
from crowd.delivery.scheduling.outcome import CONFIRMED, Outcome, outcome_of
from crowd.delivery.sender_factory import create_sender
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.definition import ConsumerDefinition, EgressRules, RetryPolicy, TlsFiles
from crowd.model.errors import MessageProcessingError
from crowd.model.message import Message, Position
from crowd.model.units import format_timestamp
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from tests.unit.delivery.destinations.kafka_brokers import INIT_PRODUCER_ID, BrokerProxy, Brokers

pytestmark = pytest.mark.processes

MESSAGE = Message(
    b"POST", b"/leads", ((b"Content-Type", b"application/json"), (b"X-Shop", b"7")),
    b'{"shop": 7}', 1, b"192.0.2.1", b"https",
)  # fmt: skip


@pytest.fixture
def brokers():
    made = Brokers()
    made.make("leads")
    yield made
    made.close()


@pytest.fixture
def sender(reactor, brokers):
    """Return a factory of senders, which are aborted when the test ends."""
    made = []

    def make(address=None, *, options=(), may_send=lambda: True, scheme="kafka", **fields):
        retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
        url = f"{scheme}://{address or brokers.address}"
        definition = ConsumerDefinition(
            "c", url, None, (), 4, None, 4_000_000, "none", "now", retry, 10**9, "refuse",
            options=tuple(sorted({"kafka.topic": '"leads"', **dict(options)}.items())),
        )  # fmt: skip
        definition = msgspec.structs.replace(definition, **fields)
        made.append(KafkaSender(reactor, decode_consumer(definition), may_send, lambda _: None))
        return made[-1]

    yield make
    for each in made:
        each.abort()


def metadata(number=9):
    return DeliveryMetadata(f"0123abcd-{number:016}", Position(number), 1)


def until(reactor, condition, seconds=15):
    deadline_s = reactor.seconds() + seconds
    while not condition():
        assert reactor.seconds() < deadline_s, "timed out"
        reactor.iterate(0.02)


def attempt(reactor, sender, *bodies):
    """Run one attempt and return its result, or a list of results if `bodies` are given."""
    found = []
    if bodies:
        items = [
            (msgspec.structs.replace(MESSAGE, body=body), metadata(number))
            for number, body in enumerate(bodies, 1)
        ]
        sender.attempt_batch(items).addBoth(found.append)
    else:
        sender.attempt(MESSAGE, metadata()).addBoth(found.append)
    until(reactor, lambda: found)
    return found[0]


def records(address, count, seconds=15):
    """Read up to `count` records from the topic, waiting at most `seconds`."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "tests"})
    consumer.assign([TopicPartition("leads", part, OFFSET_BEGINNING) for part in range(3)])
    try:
        return consumer.consume(count, timeout=seconds)
    finally:
        consumer.close()


def test_record_has_the_body_key_and_passed_headers(reactor, brokers, sender):
    sent = sender(order="json:/shop", options=[("pass_headers", '["X-Shop"]')])
    assert attempt(reactor, sent) is CONFIRMED
    (record,) = records(brokers.address, 1)
    assert (record.value(), record.key()) == (MESSAGE.body, b"7")
    assert record.headers() == [
        ("crowd-message-id", metadata().id.encode()), ("crowd-position", b"9"), ("x-shop", b"7"),
        ("crowd-method", b"POST"), ("crowd-target", MESSAGE.target),
        ("crowd-accepted-at", format_timestamp(MESSAGE.received_us)),
    ]  # fmt: skip


def test_event_attributes_follow_the_cloudevents_kafka_binding(reactor, brokers, sender):
    assert attempt(reactor, sender(form="cloudevents-binary")) is CONFIRMED
    (record,) = records(brokers.address, 1)
    headers = dict(record.headers())
    assert record.key() is None
    assert headers["ce_id"] == metadata().id.encode()
    assert headers["content-type"] == b"application/json"


@pytest.mark.parametrize(
    ("method", "result"), [(b"PUT", CONFIRMED), (None, MessageProcessingError)]
)
def test_each_attempt_of_a_group_has_its_own_result(reactor, sender, method, result):
    messages, results = (MESSAGE, msgspec.structs.replace(MESSAGE, method=method), MESSAGE), []
    for each in sender().attempt_each([(message, metadata()) for message in messages]):
        until(reactor, lambda each=each: each.called)
        each.addErrback(lambda failure: failure.type).addCallback(results.append)
    assert results == [CONFIRMED, result, CONFIRMED]


def test_replayed_record_has_crowd_replay_header():
    queue_record = QueueRecord("0123abcd-9", Position(9), None, (), b"", replay=True)
    assert ("crowd-replay", b"1") in to_kafka_record(queue_record).headers


def test_empty_body_is_an_empty_value_not_a_tombstone(reactor, brokers, sender):
    """In a compacted topic, a record without a value deletes its key."""
    assert attempt(reactor, sender(order="all"), b"") == [CONFIRMED]
    (record,) = records(brokers.address, 1)
    assert (record.value(), record.key()) == (b"", b"all")


@pytest.mark.parametrize(
    ("error", "tries", "kind"),
    [
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, 1, FailureKind.MISPLACED),
        (KafkaError.NOT_ENOUGH_REPLICAS, 6, FailureKind.BUSY),
        (KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND, 6, FailureKind.TIMEOUT),
        (KafkaError.REQUEST_TIMED_OUT, 6, FailureKind.TIMEOUT),
    ],
)
def test_broker_error_maps_to_failure_kind(reactor, brokers, sender, error, tries, kind):
    sent = sender(timeout_us=10_000_000)
    brokers.refuse(*[error] * tries)
    answer = attempt(reactor, sent)
    assert answer.kind is kind
    assert answer.reason.startswith("topic leads: ")
    assert attempt(reactor, sent) is CONFIRMED  # the error is not sticky


@pytest.mark.parametrize(
    "error",
    [
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.NOT_ENOUGH_REPLICAS,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,  # fatal to the client
    ],
)
def test_transient_error_does_not_fail_the_attempt(reactor, brokers, sender, error):
    sent = sender(order="all")
    assert attempt(reactor, sent) is CONFIRMED
    brokers.refuse(error)
    assert attempt(reactor, sent) is CONFIRMED


def test_brokers_that_deny_idempotence_are_written_to_without_it(reactor, brokers, sender, logged):
    brokers.refuse(*[KafkaError.CLUSTER_AUTHORIZATION_FAILED] * 10, request=INIT_PRODUCER_ID)
    assert attempt(reactor, sender(), b"1", b"2") == [CONFIRMED] * 2
    assert len([line for line in logged() if "IDEMPOTENT_WRITE" in line]) == 1


def test_sent_record_is_not_retried_after_the_lease_expires(reactor, brokers, sender):
    leads = [True]
    sent, found = sender(order="all", may_send=lambda: leads[0]), []
    assert attempt(reactor, sent) is CONFIRMED
    brokers.delay(1_500)
    sent.attempt(MESSAGE, metadata()).addBoth(found.append)
    sent_s = reactor.seconds() + 0.2
    until(reactor, lambda: reactor.seconds() > sent_s)
    leads[0] = False
    until(reactor, lambda: found)
    assert found[0].kind is FailureKind.STOPPED


@pytest.mark.parametrize("error", [KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_RECORD])
def test_rejected_record_does_not_fail_the_rest_of_its_batch(reactor, brokers, sender, error):
    """The broker rejects the whole batch, and each record is then resent alone."""
    sent = sender()
    assert attempt(reactor, sent) is CONFIRMED  # connect first, so the next records share a batch
    brokers.refuse(error)
    bodies = [b"%d" % number for number in range(20)]
    assert attempt(reactor, sent, *bodies) == [CONFIRMED] * 20
    found = [record.value() for record in records(brokers.address, 22, seconds=2)]
    assert sorted(found) == sorted([MESSAGE.body, *bodies])


@pytest.mark.parametrize(
    ("error", "outcome"),
    [(KafkaError.MSG_SIZE_TOO_LARGE, Outcome.DEAD), (KafkaError.INVALID_RECORD, Outcome.RETRY)],
)
def test_record_rejected_alone_fails_as_refused(reactor, brokers, sender, error, outcome):
    brokers.refuse(error, error)
    result = attempt(reactor, sender())
    assert (result.kind, outcome_of(result)) == (FailureKind.REFUSED, outcome)


def test_missing_topic_is_not_created_and_works_once_it_exists(reactor, brokers, sender):
    sent = sender(options=[("kafka.topic", '"later"')])
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.MISPLACED
    assert answer.reason == "topic later: Unknown topic or partition"
    brokers.make("later")
    assert attempt(reactor, sent) is CONFIRMED


def test_down_broker_fails_fast_and_is_reconnected(reactor, brokers, sender):
    sent = sender()
    brokers.set_down(1)
    began_s = reactor.seconds()
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.CONNECT
    assert (
        answer.reason
        == f"{brokers.address}: Connect to {brokers.address} failed: Connection refused"
    )
    assert reactor.seconds() - began_s < 3
    brokers.set_up(1)
    assert attempt(reactor, sent) is CONFIRMED


def test_one_reachable_bootstrap_address_is_enough(reactor, brokers, sender):
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening
        gone = f"127.0.0.1:{nobody.getsockname()[1]}"
        assert attempt(reactor, sender(f"{gone},{brokers.address}")) is CONFIRMED


def test_denied_address_is_not_connected_to(reactor, sender):
    answer = attempt(reactor, sender(reach=EgressRules(deny=("127.0.0.0/8",))))
    assert answer.kind is FailureKind.CONNECT
    assert "blocked by egress.deny (127.0.0.0/8)" in answer.reason


def test_nothing_is_written_without_a_lease(reactor, brokers, sender):
    assert attempt(reactor, sender(may_send=lambda: False)).kind is FailureKind.FENCED


def test_queued_records_are_dropped_when_the_lease_expires(reactor, brokers, sender):
    leads = [True]
    sent, found = sender(may_send=lambda: leads[0]), []
    brokers.delay(500)
    sent.attempt(MESSAGE, metadata()).addBoth(found.append)
    until(reactor, lambda: sent._clients[False]._producer)
    leads[0] = False
    until(reactor, lambda: found, seconds=1)
    assert found[0].kind is FailureKind.STOPPED
    brokers.delay(0)
    leads[0] = True
    assert attempt(reactor, sent, b"later") == [CONFIRMED]
    assert [record.value() for record in records(brokers.address, 2, seconds=2)] == [b"later"]


def test_missing_client_error_names_the_package_to_install(
    reactor, sender, tmp_path, monkeypatch, capfd
):
    assert main(["init", "--nodes", "1", str(tmp_path / "cluster")]) == 0
    file = next(tmp_path.rglob("*.toml"))
    table = '\n[[consumer]]\nname = "k"\nurl = "kafka://k1"\nkafka = { topic = "leads" }\n'
    file.write_text(file.read_text() + table)
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)  # simulate a missing package
    expected = "Kafka requires the confluent_kafka package; run pip install 'crowd-door[kafka]'"
    assert main(["check", str(file)]) == 0
    assert f"consumer k: {expected}" in capfd.readouterr().err
    definition = read_consumer(
        {"name": "k", "url": "kafka://k1", "kafka": {"topic": "a"}}, "t", None
    )
    with pytest.raises(ValueError, match=re.escape(expected)):  # this error halts the pipeline
        create_sender(reactor, decode_consumer(definition), lambda: True, lambda _: None)


@pytest.mark.parametrize("stop", ["close", "abort"])
def test_attempt_after_close_is_rejected_without_writing(reactor, brokers, sender, stop):
    sent = sender()
    getattr(sent, stop)()
    assert attempt(reactor, sent).kind is FailureKind.STOPPED
    assert [one.kind for one in attempt(reactor, sent, b"1", b"2")] == [FailureKind.STOPPED] * 2
    assert records(brokers.address, 1, seconds=1) == []


def test_abort_ends_attempts_in_flight(reactor, brokers, sender):
    sent, found = sender(), []
    sent.attempt(MESSAGE, metadata()).addBoth(found.append)
    sent.abort()
    until(reactor, lambda: found, seconds=2)


@pytest.fixture
def proxy(brokers):
    """Return a factory of TLS and SASL proxies in front of the broker."""
    made = []

    def make(**how):
        made.append(BrokerProxy(brokers.address, **how))
        brokers.advertise(made[-1].port)
        return f"127.0.0.1:{made[-1].port}"

    yield make
    for each in made:
        each.shutdown()
        each.server_close()


def test_wrong_password_fails_and_changed_password_is_reloaded(reactor, sender, proxy, tmp_path):
    secret = tmp_path / "password"
    secret.write_text("wrong\n")
    options = [("auth.user", '"alice"'), ("auth.password", f'"file:{secret}"')]
    sent = sender(proxy(login=(b"alice", b"right")), options=options)
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.MISPLACED
    assert "authentication" in answer.reason.lower()
    assert "wrong" not in answer.reason
    secret.write_text("right\n")
    sent._login._keyring._read_at_s = 0.0  # as if a minute had passed
    assert attempt(reactor, sent) is CONFIRMED
    secret.unlink()
    sent._login._keyring._read_at_s = 0.0
    assert attempt(reactor, sent).kind is FailureKind.UNSIGNED


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_scram_login_needs_the_right_password(reactor, sender, proxy, monkeypatch, mechanism):
    options = [
        ("auth.password", '"env:CROWD_TEST_SCRAM"'),
        ("auth.user", '"alice"'),
        ("kafka.mechanism", f'"{mechanism}"'),
    ]
    address = proxy(login=(b"alice", b"right"))
    monkeypatch.setenv("CROWD_TEST_SCRAM", "wrong")
    assert attempt(reactor, sender(address, options=options)).kind is FailureKind.MISPLACED
    monkeypatch.setenv("CROWD_TEST_SCRAM", "right")
    assert attempt(reactor, sender(address, options=options)) is CONFIRMED


@pytest.mark.parametrize(
    ("text", "is_kept"),
    [
        ("SASL PLAIN mechanism handshake failed: Local: Broker transport failure", True),
        ("SASL authentication error: Authentication failed: Invalid username or password", False),
    ],
)
def test_connection_lost_during_a_login_does_not_blame_the_password(
    reactor, brokers, sender, text, is_kept
):
    """The mock cannot drop one of several connections, so the test reports librdkafka's error."""
    sent = sender(brokers.address)
    assert attempt(reactor, sent) is CONFIRMED
    (client,) = sent._running
    client._on_client_error(KafkaError(KafkaError._AUTHENTICATION, text))
    assert client.is_closing is not is_kept


def test_client_is_replaced_after_its_maximum_age(reactor, brokers, sender, proxy, monkeypatch):
    """Otherwise it would miss new certificates and DNS changes while any broker responds."""
    monkeypatch.setattr("crowd.delivery.destinations.kafka.CONNECTION_AGE_MAX_S", 0.0)
    before = brokers.address
    sent = sender(proxy())
    for number in range(3):
        sent.attempt(MESSAGE, metadata(number))
        assert attempt(reactor, sent) is CONFIRMED
    monkeypatch.setattr("crowd.delivery.destinations.kafka.CONNECTION_AGE_MAX_S", 60.0)
    client = sent._get_or_create_client(None, one_record_per_batch=False)
    assert attempt(reactor, sent) is CONFIRMED
    assert sent._get_or_create_client(None, one_record_per_batch=False) is client
    assert len(records(before, 7)) == 7


@pytest.mark.parametrize(
    ("scheme", "expected"),
    [
        ("kafka", "the brokers may require TLS (kafka+ssl://) or authentication"),
        ("kafka+ssl", "TLS may not be enabled on this port"),
    ],
)
def test_silent_disconnect_suggests_a_tls_or_login_mismatch(
    reactor, sender, proxy, tmp_path, scheme, expected
):
    made = create_node_certificate(*create_cluster_ca("inside"), "inside", "broker", ["127.0.0.1"])
    (tmp_path / "broker.pem").write_bytes(b"".join(made))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.pem")
    address = proxy(context=context if scheme == "kafka" else None)
    answer = attempt(reactor, sender(address, scheme=scheme))
    assert answer.kind is FailureKind.CONNECT
    assert expected in answer.reason


def test_tls_requires_the_right_ca(reactor, sender, proxy, tmp_path):
    """SASL authentication runs over the TLS connection."""
    authority, other = create_cluster_ca("inside"), create_cluster_ca("elsewhere")
    (tmp_path / "ca.pem").write_bytes(authority[0])
    (tmp_path / "other.pem").write_bytes(other[0])
    made = create_node_certificate(*authority, "inside", "broker", ["127.0.0.1"])
    (tmp_path / "broker.pem").write_bytes(b"".join(made))
    (tmp_path / "password").write_text("right")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.pem")
    address = proxy(context=context, login=(b"alice", b"right"))
    options = [("auth.user", '"alice"'), ("auth.password", f'"file:{tmp_path}/password"')]

    def tried(file):
        proof = TlsFiles(authority=str(tmp_path / file))
        sent = sender(address, scheme="kafka+ssl", options=options, proof=proof)
        return attempt(reactor, sent)

    assert tried("ca.pem") is CONFIRMED
    wrong = tried("other.pem")
    assert wrong.kind is FailureKind.TLS
    assert "verif" in wrong.reason
    missing = tried("missing.pem")
    assert missing.kind is FailureKind.TLS
    assert "ssl.ca.location" in missing.reason


def test_one_down_broker_of_three_delays_only_its_partitions(reactor, sender):
    brokers = Brokers(3)
    try:
        brokers.make("leads")
        sent, found = sender(brokers.address, order="json:/n"), []
        assert attempt(reactor, sent) is CONFIRMED
        brokers.set_down(1)
        for number in range(60):
            message = msgspec.structs.replace(MESSAGE, body=b'{"n": %d}' % number)
            sent.attempt(message, metadata(number)).addBoth(found.append)
        until(reactor, lambda: len(found) >= 20)
        brokers.set_up(1)
        until(reactor, lambda: len(found) == 60)
        assert set(found) == {CONFIRMED}
    finally:
        sent.abort()
        brokers.close()


def test_timeout_names_the_connection_error_behind_it(reactor, sender):
    """With other brokers still up, librdkafka itself reports only that the record timed out."""
    brokers, results = Brokers(3), []
    sent = sender(brokers.address.partition(",")[2], order="json:/n", timeout_us=1_000_000)
    bodies = [b'{"n": %d}' % number for number in range(30)]  # for all three partitions

    def has_reported_cause():
        results.extend(attempt(reactor, sent, *bodies))
        return any(re.search(cause, each.reason) for each in results if each is not CONFIRMED)

    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening
        port = nobody.getsockname()[1]
        cause = f"timed out; last connection error: .*:{port} failed: Connection refused"
        try:
            brokers.make("leads")
            brokers.advertise(port)
            until(reactor, has_reported_cause)
        finally:
            sent.abort()
            brokers.close()
    assert CONFIRMED in results
