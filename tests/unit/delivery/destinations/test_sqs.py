"""The Amazon SQS sender: signing, request encoding and response classification."""

from __future__ import annotations

import json
import time
from base64 import b64decode

import pytest
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.credentials.secrets import READ_EVERY_S
from crowd.delivery.destinations.aws_credentials import ConfiguredAWSKey
from crowd.delivery.destinations.record import QueueRecord
from crowd.delivery.destinations.sqs import (
    BYTES_MAX,
    BatchEntry,
    classify_error,
    split_entries_into_requests,
    to_sqs_batch_entry,
)
from crowd.delivery.scheduling.outcome import CONFIRMED, AttemptFailure, FinalRejection
from crowd.delivery.sender_factory import create_sender
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.errors import SecretUnreadableError
from crowd.model.message import Message, Position
from tests.unit.delivery.test_http_sender_formats import Consumer

ID = "0123abcd-0000000000000009"
FIELDS = {"Host": "example.amazonaws.com"}
SECRET = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY"  # from AWS's documentation
AT_S = 1_440_938_160  # 2015-08-30T12:36:00Z


def consumer_of(more="", url="sqs://eu-central-1/123456789012/leads.fifo"):
    text = f'[[consumer]]\nname = "leads"\nurl = "{url}"\n{more}\n'
    if "auth" not in more:
        text += 'auth = { user = "AKIDEXAMPLE", password = "env:CROWD_TEST_SECRET" }\n'
    (consumer,) = from_text(text, "file").consumers
    return consumer


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv("CROWD_TEST_SECRET", SECRET)
    monkeypatch.setenv("CROWD_TEST_TOKEN", "AQoDYXdzEPT//////////wEXAMPLE")


# --- Signatures -----------------------------------------------------------------------------------


def test_signature_matches_aws_test_suite():
    """The test case is post-vanilla."""
    key = (
        ConfiguredAWSKey(decode_consumer(consumer_of()), None, Clock().seconds).current_key().result
    )
    signed = key.sign("us-east-1", "service", AT_S, "/", FIELDS, b"")
    assert signed["Authorization"] == (
        "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, "
        "SignedHeaders=host;x-amz-date, "
        "Signature=5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"
    )


def test_signature_matches_botocore():
    auth = pytest.importorskip("botocore.auth")
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    body = "{'größe': 1}".encode()
    fields = {"Host": "h:8080", "X-Amz-Target": "A.B", "Content-Type": "application/x-amz-json-1.0"}
    key = (
        ConfiguredAWSKey(decode_consumer(consumer_of()), "env:CROWD_TEST_TOKEN", Clock().seconds)
        .current_key()
        .result
    )
    signed = key.sign("eu-central-1", "sqs", AT_S, "/a/", fields, body)
    credentials = Credentials("AKIDEXAMPLE", SECRET, signed["X-Amz-Security-Token"])
    signer = auth.SigV4Auth(credentials, "sqs", "eu-central-1")
    written = {name: value for name, value in signed.items() if name != "Authorization"}
    request = AWSRequest("POST", "http://h:8080/a/", written, body)
    request.context["timestamp"] = signed["X-Amz-Date"]
    text = signer.string_to_sign(request, signer.canonical_request(request))
    assert signed["Authorization"].endswith(f"Signature={signer.signature(text, request)}")


def test_a_changed_key_is_used_a_minute_later(tmp_path):
    path, clock = tmp_path / "key", Clock()
    path.write_text("one\n")
    user = tmp_path / "id"
    user.write_text("AKID1\n")
    definition = consumer_of(f'auth = {{ user = "file:{user}", password = "file:{path}" }}')
    keys = ConfiguredAWSKey(decode_consumer(definition), None, clock.seconds)

    def authorization():
        return keys.current_key().result.sign("r", "sqs", AT_S, "/", FIELDS, b"")["Authorization"]

    first = authorization()
    assert "Credential=AKID1/" in first
    path.write_text("two\n")
    assert authorization() == first
    clock.advance(READ_EVERY_S)
    second = authorization()
    assert second != first
    path.unlink()
    clock.advance(READ_EVERY_S)
    with pytest.raises(SecretUnreadableError):
        authorization()


# --- Messages -------------------------------------------------------------------------------------


def entry(body=b"{}", key=None, headers=(), *, replay=False, is_fifo=True):
    queue_record = QueueRecord(ID, Position(9), key, headers, body, replay)
    made = to_sqs_batch_entry(queue_record, is_fifo=is_fifo, consumer_name="leads-replay")
    attributes = made.fields["MessageAttributes"]
    return made.fields, {name: value["StringValue"] for name, value in attributes.items()}


def test_text_body_is_sent_unchanged():
    fields, attributes = entry("\ufeff<b>\r\n\t漢字 𝄞".encode(), headers=(("Content-Type", "a/b"),))
    assert fields["MessageBody"] == "\ufeff<b>\r\n\t漢字 𝄞"
    assert attributes == {
        "crowd-message-id": ID, "crowd-position": "9", "content-type": "a/b",
    }  # fmt: skip


@pytest.mark.parametrize("body", [b"\xff\x00", b"a\x00b", b"\x1b[0m", "\uffff".encode(), b""])
def test_body_that_is_not_valid_sqs_text_is_base64_encoded(body):
    fields, attributes = entry(body)
    assert attributes["crowd-encoding"] == "base64"
    assert fields["MessageBody"]
    assert b64decode(fields["MessageBody"]) == body


@pytest.mark.parametrize("count", range(1, 7))
def test_attributes_beyond_the_tenth_share_one_json_attribute(count):
    headers = tuple((f"x-{number}", "v") for number in range(count))
    names = (
        "content-encoding",
        "crowd-method",
        "crowd-target",
        "crowd-accepted-at",
        "crowd-producer",
    )
    request = dict.fromkeys(names, "é")
    record = QueueRecord(ID, Position(9), None, headers, b"\xff", True, (*request.items(),))
    sent = to_sqs_batch_entry(record, is_fifo=True, consumer_name="r").fields["MessageAttributes"]
    attributes = {name: value["StringValue"] for name, value in sent.items()}
    assert (len(attributes), "crowd-overflow" in attributes) == (10, count > 1)
    attributes |= json.loads(attributes.pop("crowd-overflow", "{}"))
    assert attributes == {
        **dict(headers), **request, "crowd-message-id": ID, "crowd-position": "9",
        "crowd-encoding": "base64", "crowd-replay": "1",
    }  # fmt: skip


def test_repeated_header_becomes_one_attribute():
    _, attributes = entry(headers=(("X-Shop", "a"), ("x-shop", "b")))
    assert attributes["x-shop"] == "a, b"


@pytest.mark.parametrize(
    ("octets", "text"),
    [("Zoë".encode(), "Zoë"), (b"Zo\xeb", "Zoë"), ("a\uffff".encode(), "a\ufffd")],
)
def test_header_bytes_are_sent_as_text(octets, text):
    assert entry(headers=(("X-Name", octets.decode("latin-1")),))[1]["x-name"] == text


def test_empty_header_is_omitted():
    _, attributes = entry(headers=(("X-None", ""),))
    assert "x-none" not in attributes


def test_only_fifo_entries_have_group_and_deduplication_ids():
    assert entry(key=b"all")[0].keys() - entry(is_fifo=False)[0].keys() == {
        "MessageDeduplicationId", "MessageGroupId",
    }  # fmt: skip


def test_group_id_is_the_key_or_its_hash_if_invalid():
    assert entry()[0]["MessageGroupId"] == ID
    assert entry(key=b'"shop-1"')[0]["MessageGroupId"] == '"shop-1"'
    for key in (b"", b"a b", "Zoë".encode(), b"x" * 129):
        group = entry(key=key)[0]["MessageGroupId"]
        assert len(group) == 64
        assert (
            group
            == entry(key=key)[0]["MessageGroupId"]
            != entry(key=key + b"x")[0]["MessageGroupId"]
        )


def test_replay_has_a_distinct_deduplication_id():
    assert entry()[0]["MessageDeduplicationId"] == ID
    fields, attributes = entry(replay=True)
    assert fields["MessageDeduplicationId"] == f"{ID}-leads-replay"
    assert attributes["crowd-replay"] == "1"


def test_requests_are_limited_to_ten_messages_and_one_mib():
    def sizes(*entries):
        return [
            [one.size for one in request]
            for request in split_entries_into_requests([BatchEntry({}, size) for size in entries])
        ]

    assert list(map(len, sizes(*[1] * 25))) == [10, 10, 5]
    half = BYTES_MAX // 2
    assert sizes(half, half, 1) == [[half, half], [1]]
    assert sizes(1, BYTES_MAX + 1, 1) == [[1], [BYTES_MAX + 1], [1]]


# --- Responses ---


@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (400, "com.amazonaws.sqs#QueueDoesNotExist", FailureKind.MISPLACED),
        (400, "AWS.SimpleQueueService.NonExistentQueue", FailureKind.MISPLACED),
        (400, "com.amazon.coral.service#AccessDeniedException", FailureKind.MISPLACED),
        (403, "InvalidClientTokenId", FailureKind.MISPLACED),
        (403, "SignatureDoesNotMatch", FailureKind.MISPLACED),
        (400, "com.amazon.coral.service#InvalidSignatureException", FailureKind.MISPLACED),
        (400, "com.amazon.coral.service#ExpiredTokenException", FailureKind.MISPLACED),
        (400, "KMS.DisabledException", FailureKind.MISPLACED),
        (400, "SomethingNew", FailureKind.DENIED),
        (200, "InvalidAttributeValue", FailureKind.DENIED),
        (400, "com.amazonaws.sqs#InvalidMessageContents", FailureKind.REFUSED),
        (400, "com.amazonaws.sqs#BatchRequestTooLongException", FailureKind.REFUSED),
        (200, "InvalidParameterValue", FailureKind.REFUSED),
        (400, "com.amazonaws.sqs#RequestThrottled", FailureKind.BUSY),
        (400, "KMS.ThrottlingException:http://internal.amazon.com/", FailureKind.BUSY),
        (200, "InternalError", FailureKind.BUSY),
        (429, "", FailureKind.BUSY),
        (500, "InternalFailure", FailureKind.BUSY),
        (503, "", FailureKind.BUSY),
    ],
)  # fmt: skip
def test_error_code_maps_to_failure_kind(status, code, kind):
    assert classify_error(status, code, "").kind is kind


def test_error_text_omits_the_signed_request():
    words = "The signature does not match.\n\nThe Canonical String should have been\nx-amz-security-token:hush"
    assert classify_error(403, "a#SignatureDoesNotMatch", words).reason == (
        "SignatureDoesNotMatch: The signature does not match"
    )


@pytest.fixture
def sqs(reactor):
    """Return a fake SQS that records requests and responds with `answers(body)`."""
    factory = Factory.forProtocol(Consumer)
    factory.noisy, factory.read = False, []
    factory.answers = lambda body: (200, taken(body))
    port = reactor.listenTCP(0, factory, interface="127.0.0.1").getHost().port
    factory.url = f"http://127.0.0.1:{port}"
    factory.bodies = lambda: [json.loads(body) for _, _, body in factory.read]
    return factory


def ids(body):
    return [one["Id"] for one in json.loads(body)["Entries"]]


def taken(body, *refused):
    """Return an SQS response that accepts every entry except those in `refused`."""
    failed = [
        {"Id": str(n), "SenderFault": True, "Code": code, "Message": "no"} for n, code in refused
    ]
    gone = {one["Id"] for one in failed}
    found = [
        {"Id": one, "MessageId": "m", "MD5OfMessageBody": "x"}
        for one in ids(body)
        if one not in gone
    ]
    return json.dumps({"Successful": found, "Failed": failed}).encode()


def error(code):
    return 400, json.dumps({"__type": f"com.amazonaws.sqs#{code}", "message": "so it is"}).encode()


def send(reactor, sqs, *bodies, more="", may_send=lambda: True):
    """Send messages in one attempt; return their results."""
    definition = consumer_of(f'timeout = "1 s"\nsqs.endpoint = "{sqs.url}"\n{more}')
    sender = create_sender(reactor, decode_consumer(definition), may_send, lambda _: None)
    items = [
        (Message(b"POST", b"/leads", (), body, 1, b"192.0.2.1", b"http"), DeliveryMetadata(f"{ID}{n}", Position(9 + n), 1))
        for n, body in enumerate(bodies)
    ]  # fmt: skip
    answered = []
    if len(items) == 1:
        sender.attempt(*items[0]).addBoth(lambda answer: answered.append([answer]))
    else:
        sender.attempt_batch(items).addBoth(answered.append)
    late_s = time.monotonic() + 60
    while not answered:
        assert time.monotonic() < late_s, "no answer"
        reactor.iterate(0.02)
    sender.abort()
    return answered[0]


def kinds(answers):
    return [answer.kind if isinstance(answer, AttemptFailure) else answer for answer in answers]


def test_request_follows_the_send_message_batch_api(reactor, sqs):
    assert send(reactor, sqs, b"{}") == [CONFIRMED]
    ((line, headers, body),) = sqs.read
    assert line == b"POST /"
    assert headers["X-Amz-Target"] == "AmazonSQS.SendMessageBatch"
    assert headers["Content-Type"] == "application/x-amz-json-1.0"
    assert "/eu-central-1/sqs/aws4_request, " in headers["Authorization"]
    assert json.loads(body)["QueueUrl"] == f"{sqs.url}/123456789012/leads.fifo"


def test_batch_is_split_into_tens_with_per_message_results(reactor, sqs):
    sqs.answers = lambda body: (200, taken(body, (1, "InvalidMessageContents")))
    answers = kinds(send(reactor, sqs, *[b"{}"] * 12))
    assert sorted(len(body["Entries"]) for body in sqs.bodies()) == [2, 10]
    refused = FailureKind.REFUSED
    assert answers == [CONFIRMED, refused, *[CONFIRMED] * 9, refused]


def test_entries_of_a_rejected_request_are_resent_singly(reactor, sqs):
    """A queue can have a lower size limit than SQS, which applies to the whole request."""

    def answers(body):
        return (
            (200, taken(body))
            if len(ids(body)) == 1 and b"much" not in body
            else error("BatchRequestTooLong")
        )

    sqs.answers = answers
    assert kinds(send(reactor, sqs, b"1", b"much", b"3")) == [
        CONFIRMED,
        FailureKind.REFUSED,
        CONFIRMED,
    ]
    assert [len(body["Entries"]) for body in sqs.bodies()] == [3, 1, 1, 1]


def test_queue_error_applies_to_all_messages(reactor, sqs):
    sqs.answers = lambda _: error("QueueDoesNotExist")
    first, second = send(reactor, sqs, b"1", b"2")
    assert first is second
    assert first == AttemptFailure(FailureKind.MISPLACED, "QueueDoesNotExist: so it is")
    assert len(sqs.read) == 1


def test_oversized_message_is_not_sent(reactor, sqs):
    (answer,) = send(reactor, sqs, b"x" * BYTES_MAX)
    assert answer.kind is FailureKind.UNDELIVERABLE
    assert "the SQS limit is 1,048,576" in answer.reason
    assert not sqs.read


def test_oversized_body_is_not_encoded(reactor, sqs):
    (answer,) = send(reactor, sqs, bytes(16_000_000))
    assert "at least 16,000," in answer.reason  # base64 would take a third more


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        ((200, b"<html>"), FailureKind.MALFORMED),
        ((200, b"{}"), FailureKind.MALFORMED),
        ((404, b"<html>"), FailureKind.MISPLACED),
        ((502, b"<html>"), FailureKind.BUSY),
    ],
)
def test_non_sqs_response_confirms_nothing(reactor, sqs, answer, kind):
    sqs.answers = lambda _: answer
    assert kinds(send(reactor, sqs, b"{}")) == [kind]


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b'{"__type": "a#AccessDeniedException", "Message": "no policy"}', "AccessDenied: no policy"),
        (b"<Error><Code>AccessDenied</Code><Message>a &amp; b\nhush</Message>", "AccessDenied: a & b"),
        (b"<html>\n<title>Blocked</title>\n<p>hush", "unexpected response with status 403: Blocked"),
        (b"", "unexpected response with status 403"),
    ],
)  # fmt: skip
def test_error_text_is_reported_in_every_response_format(reactor, sqs, body, reason):
    sqs.answers = lambda _: (403, body)
    assert send(reactor, sqs, b"{}") == [AttemptFailure(FailureKind.MISPLACED, reason)]


def test_nothing_is_sent_without_a_key_or_leadership(reactor, sqs, monkeypatch):
    assert kinds(send(reactor, sqs, b"{}", may_send=lambda: False)) == [FailureKind.FENCED]
    monkeypatch.delenv("CROWD_TEST_SECRET")
    assert kinds(send(reactor, sqs, b"{}")) == [FailureKind.UNSIGNED]
    assert not sqs.read


def test_egress_filter_applies_to_sqs(reactor, sqs):
    answers = send(reactor, sqs, b"{}", more='reach.allow = ["10.0.0.0/8"]')
    assert kinds(answers) == [FailureKind.CONNECT]


@pytest.mark.parametrize(
    ("code", "reason", "is_final"),
    [
        ("InvalidParameterValue", "Reason: Message must be shorter than 1024 bytes.", True),
        ("BatchRequestTooLong", "Batch requests cannot be longer than 1024 bytes.", True),
        ("InvalidParameterValue", "The queue should have ContentBasedDeduplication.", False),
    ],
)
def test_only_a_size_error_is_final(code, reason, is_final):
    assert isinstance(classify_error(400, code, reason), FinalRejection) == is_final
