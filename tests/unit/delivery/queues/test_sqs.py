"""The Amazon SQS sender: signing, request encoding and response classification."""

from __future__ import annotations

import json
import time
from base64 import b64decode

import pytest
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock

from crowd.config.file import from_text
from crowd.delivery.couriers import courier_to
from crowd.delivery.planning.outcome import CONFIRMED, Failed
from crowd.delivery.queues.aws import AccessKey
from crowd.delivery.queues.parcel import Parcel
from crowd.delivery.queues.sqs import BYTES_MAX, Entry, entry_of, failure_of, requests_of
from crowd.delivery.secrets import READ_EVERY_S
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import Naming
from crowd.model.errors import SecretUnreadableError
from crowd.model.message import Message, Position
from tests.unit.delivery.test_courier_forms import Consumer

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


def test_a_signature_is_that_of_awss_test_suite():
    """The test case is post-vanilla."""
    key = AccessKey(consumer_of(), None, Clock().seconds)
    signed = key.sign("us-east-1", "service", AT_S, "/", FIELDS, b"")
    assert signed["Authorization"] == (
        "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, "
        "SignedHeaders=host;x-amz-date, "
        "Signature=5da7c1a2acd57cee7505fc6676e4e544621c30862966e37dddb68e92efbe5d6b"
    )


def test_a_signature_is_botocores():
    auth = pytest.importorskip("botocore.auth")
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    body = "{'größe': 1}".encode()
    fields = {"Host": "h:8080", "X-Amz-Target": "A.B", "Content-Type": "application/x-amz-json-1.0"}
    key = AccessKey(consumer_of(), "env:CROWD_TEST_TOKEN", Clock().seconds)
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
    key = AccessKey(definition, None, clock.seconds)

    def authorization():
        return key.sign("r", "sqs", AT_S, "/", FIELDS, b"")["Authorization"]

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
    parcel = Parcel(ID, Position(9), key, headers, body, replay)
    made = entry_of(parcel, is_fifo=is_fifo, replay="leads-replay")
    attributes = made.fields["MessageAttributes"]
    return made.fields, {name: value["StringValue"] for name, value in attributes.items()}


def test_text_goes_as_it_is():
    fields, attributes = entry("\ufeff<b>\r\n\t漢字 𝄞".encode(), headers=(("Content-Type", "a/b"),))
    assert fields["MessageBody"] == "\ufeff<b>\r\n\t漢字 𝄞"
    assert attributes == {
        "crowd-message-id": ID, "crowd-position": "9", "content-type": "a/b",
    }  # fmt: skip


@pytest.mark.parametrize("body", [b"\xff\x00", b"a\x00b", b"\x1b[0m", "\uffff".encode(), b""])
def test_what_sqs_takes_for_no_text_goes_as_base64(body):
    fields, attributes = entry(body)
    assert attributes["crowd-encoding"] == "base64"
    assert fields["MessageBody"]
    assert b64decode(fields["MessageBody"]) == body


def test_a_header_is_one_attribute_however_often_it_was_sent():
    _, attributes = entry(headers=(("X-Shop", "a"), ("x-shop", "b")))
    assert attributes["x-shop"] == "a, b"


@pytest.mark.parametrize(
    ("octets", "text"),
    [("Zoë".encode(), "Zoë"), (b"Zo\xeb", "Zoë"), ("a\uffff".encode(), "a\ufffd")],
)
def test_a_header_is_text_whatever_its_octets_are(octets, text):
    assert entry(headers=(("X-Name", octets.decode("latin-1")),))[1]["x-name"] == text


def test_a_header_without_a_value_is_none():
    _, attributes = entry(headers=(("X-None", ""),))
    assert "x-none" not in attributes


def test_only_fifo_queues_hear_of_groups():
    assert entry(key=b"all")[0].keys() - entry(is_fifo=False)[0].keys() == {
        "MessageDeduplicationId", "MessageGroupId",
    }  # fmt: skip


def test_a_group_is_the_key_as_far_as_it_may_be():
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


def test_what_is_wanted_again_is_not_dropped_as_known():
    assert entry()[0]["MessageDeduplicationId"] == ID
    fields, attributes = entry(replay=True)
    assert fields["MessageDeduplicationId"] == f"{ID}-leads-replay"
    assert attributes["crowd-replay"] == "1"


def test_requests_hold_ten_messages_and_a_mebibyte():
    def sizes(*entries):
        return [
            [one.size for one in request]
            for request in requests_of([Entry({}, size) for size in entries])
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
        (400, "SomethingNew", FailureKind.MISPLACED),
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
def test_what_failures_mean(status, code, kind):
    assert failure_of(status, code, "").kind is kind


def test_a_failure_says_what_sqs_says_but_not_what_was_signed():
    words = "The signature does not match.\n\nThe Canonical String should have been\nx-amz-security-token:hush"
    assert failure_of(403, "a#SignatureDoesNotMatch", words).words == (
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
    courier = courier_to(reactor, definition, may_send, lambda _: None)
    items = [
        (Message(b"POST", b"/leads", (), body, 1, b"192.0.2.1", b"http"), Naming(f"{ID}{n}", Position(9 + n), 1))
        for n, body in enumerate(bodies)
    ]  # fmt: skip
    answered = []
    if len(items) == 1:
        courier.attempt(*items[0]).addBoth(lambda answer: answered.append([answer]))
    else:
        courier.attempt_batch(items).addBoth(answered.append)
    late_s = time.monotonic() + 60
    while not answered:
        assert time.monotonic() < late_s, "no answer"
        reactor.iterate(0.02)
    courier.abort()
    return answered[0]


def kinds(answers):
    return [answer.kind if isinstance(answer, Failed) else answer for answer in answers]


def test_a_request_is_what_sqs_asks_for(reactor, sqs):
    assert send(reactor, sqs, b"{}") == [CONFIRMED]
    ((line, headers, body),) = sqs.read
    assert line == b"POST /"
    assert headers["X-Amz-Target"] == "AmazonSQS.SendMessageBatch"
    assert headers["Content-Type"] == "application/x-amz-json-1.0"
    assert "/eu-central-1/sqs/aws4_request, " in headers["Authorization"]
    assert json.loads(body)["QueueUrl"] == f"{sqs.url}/123456789012/leads.fifo"


def test_many_messages_go_in_tens_and_each_has_its_own_answer(reactor, sqs):
    sqs.answers = lambda body: (200, taken(body, (1, "InvalidMessageContents")))
    answers = kinds(send(reactor, sqs, *[b"{}"] * 12))
    assert sorted(len(body["Entries"]) for body in sqs.bodies()) == [2, 10]
    refused = FailureKind.REFUSED
    assert answers == [CONFIRMED, refused, *[CONFIRMED] * 9, refused]


def test_what_is_refused_together_is_sent_alone(reactor, sqs):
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


def test_what_is_about_the_queue_is_everyones(reactor, sqs):
    sqs.answers = lambda _: error("QueueDoesNotExist")
    first, second = send(reactor, sqs, b"1", b"2")
    assert first is second
    assert first == Failed(FailureKind.MISPLACED, "QueueDoesNotExist: so it is")
    assert len(sqs.read) == 1


def test_what_is_too_large_is_not_sent(reactor, sqs):
    (answer,) = send(reactor, sqs, b"x" * BYTES_MAX)
    assert answer.kind is FailureKind.REFUSED
    assert "SQS takes 1048576" in answer.words
    assert not sqs.read


@pytest.mark.parametrize(
    ("answer", "kind"),
    [
        ((200, b"<html>"), FailureKind.MALFORMED),
        ((200, b"{}"), FailureKind.MALFORMED),
        ((404, b"<html>"), FailureKind.MISPLACED),
        ((502, b"<html>"), FailureKind.BUSY),
    ],
)
def test_what_is_no_answer_of_sqs_confirms_nothing(reactor, sqs, answer, kind):
    sqs.answers = lambda _: answer
    assert kinds(send(reactor, sqs, b"{}")) == [kind]


def test_nothing_is_sent_without_a_key_or_leadership(reactor, sqs, monkeypatch):
    assert kinds(send(reactor, sqs, b"{}", may_send=lambda: False)) == [FailureKind.FENCED]
    monkeypatch.delenv("CROWD_TEST_SECRET")
    assert kinds(send(reactor, sqs, b"{}")) == [FailureKind.UNSIGNED]
    assert not sqs.read


def test_reach_holds_here_too(reactor, sqs):
    answers = send(reactor, sqs, b"{}", more='reach.allow = ["10.0.0.0/8"]')
    assert kinds(answers) == [FailureKind.CONNECT]
