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
from crowd.config.file import read_consumer
from crowd.delivery.couriers import courier_to
from crowd.delivery.planning.outcome import CONFIRMED
from crowd.delivery.queues.kafka import KafkaCourier, record_of
from crowd.delivery.queues.parcel import Parcel
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import Naming
from crowd.model.definition import ConsumerDefinition, Proof, Reach, Retry
from crowd.model.message import Message, Position
from crowd.raft.certificates import make_authority, make_node
from tests.unit.delivery.queues.kafka_brokers import Brokers, Door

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
def courier(reactor, brokers):
    """Return a factory of senders, which are aborted when the test ends."""
    made = []

    def make(address=None, *, options=(), may_send=lambda: True, scheme="kafka", **fields):
        retry = Retry(1_000_000, 2.0, 300_000_000, 10**12)
        url = f"{scheme}://{address or brokers.address}"
        definition = ConsumerDefinition(
            "c", url, None, (), 4, None, 4_000_000, "none", "now", retry, 10**9, "refuse",
            options=tuple(sorted({"kafka.topic": '"leads"', **dict(options)}.items())),
        )  # fmt: skip
        definition = msgspec.structs.replace(definition, **fields)
        made.append(KafkaCourier(reactor, definition, may_send, lambda _: None))
        return made[-1]

    yield make
    for each in made:
        each.abort()


def naming(number=9):
    return Naming(f"0123abcd-{number:016}", Position(number), 1)


def until(reactor, condition, seconds=15):
    late = reactor.seconds() + seconds
    while not condition():
        assert reactor.seconds() < late, "not in time"
        reactor.iterate(0.02)


def attempt(reactor, courier, *bodies):
    """Run one attempt and return its result, or a list of results if `bodies` are given."""
    found = []
    if bodies:
        items = [
            (msgspec.structs.replace(MESSAGE, body=body), naming(number))
            for number, body in enumerate(bodies, 1)
        ]
        courier.attempt_batch(items).addBoth(found.append)
    else:
        courier.attempt(MESSAGE, naming()).addBoth(found.append)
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


def test_a_record_is_the_message_with_its_key_and_the_headers_that_pass_on(
    reactor, brokers, courier
):
    sent = courier(order="json:/shop", options=[("pass_headers", '["X-Shop"]')])
    assert attempt(reactor, sent) is CONFIRMED
    (record,) = records(brokers.address, 1)
    assert (record.value(), record.key()) == (MESSAGE.body, b"7")
    assert record.headers() == [
        ("crowd-message-id", naming().id.encode()), ("crowd-position", b"9"), ("x-shop", b"7"),
    ]  # fmt: skip


def test_an_event_has_its_attributes_as_cloudevents_names_them_in_kafka(reactor, brokers, courier):
    assert attempt(reactor, courier(form="cloudevents-binary")) is CONFIRMED
    (record,) = records(brokers.address, 1)
    headers = dict(record.headers())
    assert record.key() is None
    assert headers["ce_id"] == naming().id.encode()
    assert headers["content-type"] == b"application/json"


def test_what_an_operator_has_delivered_again_says_so():
    parcel = Parcel("0123abcd-9", Position(9), None, (), b"", replay=True)
    assert ("crowd-replay", b"1") in record_of(parcel).headers


def test_an_empty_body_is_an_empty_value_and_no_tombstone(reactor, brokers, courier):
    """In a compacted topic, a record without a value deletes its key."""
    assert attempt(reactor, courier(order="all"), b"") == [CONFIRMED]
    (record,) = records(brokers.address, 1)
    assert (record.value(), record.key()) == (b"", b"all")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, FailureKind.MISPLACED),
        (KafkaError.NOT_ENOUGH_REPLICAS, FailureKind.BUSY),
        (KafkaError.NOT_ENOUGH_REPLICAS_AFTER_APPEND, FailureKind.BROKEN),
        (KafkaError.REQUEST_TIMED_OUT, FailureKind.TIMEOUT),
    ],
)
def test_what_a_broker_says_no_with_decides_what_follows(reactor, brokers, courier, error, kind):
    sent = courier()
    brokers.refuse(error)
    answer = attempt(reactor, sent)
    assert answer.kind is kind
    assert answer.words.startswith("topic leads: ")
    assert attempt(reactor, sent) is CONFIRMED  # the error is not sticky


@pytest.mark.parametrize("error", [KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.INVALID_RECORD])
def test_one_record_that_is_refused_takes_no_other_with_it(reactor, brokers, courier, error):
    """The broker rejects the whole batch, and each record is then resent alone."""
    sent = courier()
    assert attempt(reactor, sent) is CONFIRMED  # connect first, so the next records share a batch
    brokers.refuse(error)
    bodies = [b"%d" % number for number in range(20)]
    assert attempt(reactor, sent, *bodies) == [CONFIRMED] * 20
    found = [record.value() for record in records(brokers.address, 22, seconds=2)]
    assert sorted(found) == sorted([MESSAGE.body, *bodies])


def test_a_record_that_is_refused_alone_is_never_taken(reactor, brokers, courier):
    brokers.refuse(KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.MSG_SIZE_TOO_LARGE)
    assert attempt(reactor, courier()).kind is FailureKind.REFUSED


def test_a_topic_that_is_not_there_is_not_made_and_is_found_once_it_is(reactor, brokers, courier):
    sent = courier(options=[("kafka.topic", '"later"')])
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.MISPLACED
    assert answer.words == "topic later: Unknown topic or partition"
    brokers.make("later")
    assert attempt(reactor, sent) is CONFIRMED


def test_who_is_not_there_is_told_soon_and_tried_anew(reactor, brokers, courier):
    sent = courier()
    brokers.set_down(1)
    began_s = reactor.seconds()
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.CONNECT
    assert (
        answer.words
        == f"{brokers.address}: Connect to {brokers.address} failed: Connection refused"
    )
    assert reactor.seconds() - began_s < 3
    brokers.set_up(1)
    assert attempt(reactor, sent) is CONFIRMED


def test_one_of_several_addresses_is_enough(reactor, brokers, courier):
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # bound but not listening
        gone = f"127.0.0.1:{nobody.getsockname()[1]}"
        assert attempt(reactor, courier(f"{gone},{brokers.address}")) is CONFIRMED


def test_an_address_that_reach_denies_is_not_connected_to(reactor, courier):
    answer = attempt(reactor, courier(reach=Reach(deny=("127.0.0.0/8",))))
    assert answer.kind is FailureKind.CONNECT
    assert "127.0.0.0/8 of reach.deny" in answer.words


def test_nothing_is_written_once_this_node_may_not_lead(reactor, brokers, courier):
    assert attempt(reactor, courier(may_send=lambda: False)).kind is FailureKind.FENCED


def test_what_still_waits_is_never_written_once_this_node_may_not_lead_any_more(
    reactor, brokers, courier
):
    leads = [True]
    sent, found = courier(may_send=lambda: leads[0]), []
    brokers.delay(500)
    sent.attempt(MESSAGE, naming()).addBoth(found.append)
    until(reactor, lambda: sent._lines[False]._producer)
    leads[0] = False
    until(reactor, lambda: found, seconds=1)
    assert found[0].kind is FailureKind.STOPPED
    brokers.delay(0)
    leads[0] = True
    assert attempt(reactor, sent, b"later") == [CONFIRMED]
    assert [record.value() for record in records(brokers.address, 2, seconds=2)] == [b"later"]


def test_without_the_client_the_consumer_is_held_and_check_says_what_to_install(
    reactor, courier, tmp_path, monkeypatch, capfd
):
    assert main(["init", "--nodes", "1", str(tmp_path / "cluster")]) == 0
    file = next(tmp_path.rglob("*.toml"))
    table = '\n[[consumer]]\nname = "k"\nurl = "kafka://k1"\nkafka = { topic = "leads" }\n'
    file.write_text(file.read_text() + table)
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)  # simulate a missing package
    words = "found no confluent_kafka for Kafka; pip install 'crowd-door[kafka]'"
    assert main(["check", str(file)]) == 0
    assert f"consumer k: {words}" in capfd.readouterr().err
    definition = read_consumer(
        {"name": "k", "url": "kafka://k1", "kafka": {"topic": "a"}}, "t", None
    )
    with pytest.raises(ValueError, match=re.escape(words)):  # this error halts the pipeline
        courier_to(reactor, definition, lambda: True, lambda _: None)


def test_aborting_ends_what_is_under_way(reactor, brokers, courier):
    sent, found = courier(), []
    sent.attempt(MESSAGE, naming()).addBoth(found.append)
    sent.abort()
    until(reactor, lambda: found, seconds=2)


@pytest.fixture
def door(brokers):
    """Return a factory of TLS and SASL proxies in front of the broker."""
    made = []

    def make(**how):
        made.append(Door(brokers.address, **how))
        brokers.advertise(made[-1].port)
        return f"127.0.0.1:{made[-1].port}"

    yield make
    for each in made:
        each.shutdown()
        each.server_close()


def test_a_password_that_is_refused_and_one_that_changes(reactor, courier, door, tmp_path):
    secret = tmp_path / "password"
    secret.write_text("wrong\n")
    options = [("auth.user", '"alice"'), ("auth.password", f'"file:{secret}"')]
    sent = courier(door(login=(b"alice", b"right")), options=options)
    answer = attempt(reactor, sent)
    assert answer.kind is FailureKind.MISPLACED
    assert "authentication" in answer.words.lower()
    assert "wrong" not in answer.words
    secret.write_text("right\n")
    sent._login._keyring._read_at_s = 0.0  # as if a minute had passed
    assert attempt(reactor, sent) is CONFIRMED
    secret.unlink()
    sent._login._keyring._read_at_s = 0.0
    assert attempt(reactor, sent).kind is FailureKind.UNSIGNED


@pytest.mark.parametrize("mechanism", ["SCRAM-SHA-256", "SCRAM-SHA-512"])
def test_a_login_by_scram_needs_the_right_password(reactor, courier, door, monkeypatch, mechanism):
    options = [
        ("auth.password", '"env:CROWD_TEST_SCRAM"'),
        ("auth.user", '"alice"'),
        ("kafka.mechanism", f'"{mechanism}"'),
    ]
    address = door(login=(b"alice", b"right"))
    monkeypatch.setenv("CROWD_TEST_SCRAM", "wrong")
    assert attempt(reactor, courier(address, options=options)).kind is FailureKind.MISPLACED
    monkeypatch.setenv("CROWD_TEST_SCRAM", "right")
    assert attempt(reactor, courier(address, options=options)) is CONFIRMED


def test_a_client_is_used_for_a_while_only(reactor, brokers, courier, door, monkeypatch):
    """Otherwise it would miss new certificates and DNS changes while any broker responds."""
    monkeypatch.setattr("crowd.delivery.queues.kafka.AGE_S", 0.0)
    before = brokers.address
    sent = courier(door())
    for number in range(3):
        sent.attempt(MESSAGE, naming(number))
        assert attempt(reactor, sent) is CONFIRMED
    monkeypatch.setattr("crowd.delivery.queues.kafka.AGE_S", 60.0)
    line = sent._line(alone=False)
    assert attempt(reactor, sent) is CONFIRMED
    assert sent._line(alone=False) is line
    assert len(records(before, 7)) == 7


@pytest.mark.parametrize(
    ("scheme", "words"),
    [
        ("kafka", "they may want TLS (kafka+ssl://), or a login"),
        ("kafka+ssl", "no TLS at that port"),
    ],
)
def test_who_ends_connections_without_a_word_may_want_more_or_less(
    reactor, courier, door, tmp_path, scheme, words
):
    made = make_node(*make_authority("inside"), "inside", "broker", ["127.0.0.1"])
    (tmp_path / "broker.pem").write_bytes(b"".join(made))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.pem")
    address = door(context=context if scheme == "kafka" else None)
    answer = attempt(reactor, courier(address, scheme=scheme))
    assert answer.kind is FailureKind.CONNECT
    assert words in answer.words


def test_tls_with_the_right_authority_and_with_another(reactor, courier, door, tmp_path):
    """SASL authentication runs over the TLS connection."""
    authority, other = make_authority("inside"), make_authority("elsewhere")
    (tmp_path / "ca.pem").write_bytes(authority[0])
    (tmp_path / "other.pem").write_bytes(other[0])
    made = make_node(*authority, "inside", "broker", ["127.0.0.1"])
    (tmp_path / "broker.pem").write_bytes(b"".join(made))
    (tmp_path / "password").write_text("right")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "broker.pem")
    address = door(context=context, login=(b"alice", b"right"))
    options = [("auth.user", '"alice"'), ("auth.password", f'"file:{tmp_path}/password"')]

    def tried(file):
        proof = Proof(authority=str(tmp_path / file))
        sent = courier(address, scheme="kafka+ssl", options=options, proof=proof)
        return attempt(reactor, sent)

    assert tried("ca.pem") is CONFIRMED
    wrong = tried("other.pem")
    assert wrong.kind is FailureKind.TLS
    assert "verif" in wrong.words
    missing = tried("missing.pem")
    assert missing.kind is FailureKind.TLS
    assert "ssl.ca.location" in missing.words


def test_one_of_three_brokers_that_is_away_holds_up_only_what_it_leads(reactor, courier):
    brokers = Brokers(3)
    try:
        brokers.make("leads")
        sent, found = courier(brokers.address, order="json:/n"), []
        assert attempt(reactor, sent) is CONFIRMED
        brokers.set_down(1)
        for number in range(60):
            message = msgspec.structs.replace(MESSAGE, body=b'{"n": %d}' % number)
            sent.attempt(message, naming(number)).addBoth(found.append)
        until(reactor, lambda: len(found) >= 20)
        brokers.set_up(1)
        until(reactor, lambda: len(found) == 60)
        assert set(found) == {CONFIRMED}
    finally:
        sent.abort()
        brokers.close()
