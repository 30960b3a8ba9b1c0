"""The HTTP sender over real sockets and treq; requests are compared byte for byte (I9)."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from unittest.mock import ANY

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import capturedLogs, formatEvent, globalLogPublisher

from crowd.config.codec import decode_consumer
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.delivery.scheduling.redirect import Redirect, RedirectMeaning
from crowd.delivery.waiting_hooks import BODY_BYTES_MAX, INCOMPLETE, TOO_LARGE
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.model.definition import BatchLimits, ConsumerDefinition, ResponseStatusRules, RetryPolicy
from crowd.model.message import ConsumerId, Message, Position, make_waiting_client_header
from crowd.sockets.tls import make_certificate_options

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


class Consumer(Protocol):
    """Records the bytes it receives and sends the test's canned response."""

    def dataReceived(self, data):  # noqa: N802
        self.factory.read += data
        if self.factory.read.endswith(self.factory.ends):
            self.transport.write(self.factory.answer)


@pytest.fixture
def consumer(reactor):
    """Return a listening consumer with `read`, `answer` and `port`."""
    factory = Factory.forProtocol(Consumer)
    factory.noisy = False
    factory.read, factory.answer, factory.ends = b"", OK, b"\r\n\r\n"
    factory.port = reactor.listenTCP(0, factory, interface="127.0.0.1").getHost().port
    return factory


def definition(url, path=None, timeout_us=2_000_000):
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    return ConsumerDefinition(
        "c", url, path, (), 4, None, timeout_us, "none", "now", retry, 10**9, "refuse"
    )


def attempt(reactor, message, url, *, number=1, sender=None, **fields):
    sender = sender or HTTPSender(
        reactor, decode_consumer(definition(url, **fields)), lambda: True, lambda _: None
    )
    metadata = DeliveryMetadata("0123abcd-0000000000000009", Position(9), number)
    answers = []
    sender.attempt(message, metadata).addBoth(answers.append)
    until = time.monotonic() + 120
    while not answers:
        assert time.monotonic() < until, "no answer"
        reactor.iterate(0.02)
    return answers[0]


@pytest.mark.parametrize(
    ("method", "target", "headers", "body"),
    [
        (b"POST", b'/a%2fb?x=[1]|{}"', ((b"x-lower", b"1"), (b"X-UPPER", b"2")), b"plain"),
        (b"PATCH", b"//a/../b/./c;p=1?&&a=b&a=c", ((b"A", b"1"), (b"B", b"2"), (b"A", b"3")), b"x"),
        (b"POST", b"/caf\xc3\xa9/%C3%a9", ((b"X-Bytes", b"\xe9\xff"),), bytes(range(256))),
        (b"DELETE", b"/x", (), b""),
        (b"M-SEARCH", b"/?", ((b"Empty", b""), (b"User-Agent", b"curl/8.0")), b"\r\n\r\nGET / "),
        (b"PUT", b"/gzip", ((b"Content-Encoding", b"gzip"), (b"Accept-Encoding", b"br")), b"\x1f"),
        (b"POST", b"/cookies", ((b"Cookie", b"a=b"), (b"cookie", b"c=d")), b"y" * 100_000),
    ],
)
def test_i9_request_is_forwarded_byte_for_byte(reactor, consumer, method, target, headers, body):
    stored = Message(
        method, target, (*headers, (b"Host", b"outside")), body, 1, b"192.0.2.1", b"https"
    )
    consumer.ends = body or b"\r\n\r\n"
    answer = attempt(reactor, stored, f"http://127.0.0.1:{consumer.port}")
    assert answer == ConsumerResponse(200)
    lines = [
        method + b" " + target + b" HTTP/1.1",
        b"Host: 127.0.0.1:%d" % consumer.port,
        *(name + b": " + value for name, value in headers),
        b"Content-Length: %d" % len(body),
        b"X-Forwarded-For: 192.0.2.1",
        b"Forwarded: for=192.0.2.1;host=outside;proto=https",
        b"Via: 1.1 crowd",
        b"X-Forwarded-Host: outside",
        b"X-Forwarded-Proto: https",
        b"Crowd-Accepted-At: 1970-01-01T00:00:00.000001Z",
        b"Crowd-Message-Id: 0123abcd-0000000000000009",
        b"Crowd-Position: 9",
        b"Crowd-Attempt: 1",
        b"",
        body,
    ]
    assert consumer.read == b"\r\n".join(lines)


MESSAGE = Message(b"POST", b"/leads", (), b"", 1, b"192.0.2.1", b"http")
FORM = msgspec.structs.replace(
    MESSAGE, headers=((b"Content-Type", b"application/x-www-form-urlencoded"),)
)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (
            b"HTTP/1.1 422 No\r\nContent-Length: 2000\r\n\r\n" + b"x" * 2_000,
            ConsumerResponse(422, None, b"x" * 1_024),
        ),
        (
            b"HTTP/1.1 503 No\r\nContent-Length: 4\r\nRetry-After: 7\r\n\r\nbusy",
            ConsumerResponse(503, 7.0, b"busy"),
        ),
        (
            b"HTTP/1.1 503 No\r\nRetry-After: 7\r\nContent-Length: 0\r\n\r\n",
            ConsumerResponse(503, 7.0),
        ),
        (
            b"HTTP/1.1 302 Go\r\nLocation: http://127.0.0.1:1/\r\nContent-Length: 0\r\n\r\n",
            ConsumerResponse(
                302,
                redirect=Redirect(
                    RedirectMeaning.PROBABLE_FAILURE, "http://127.0.0.1:1/", "/", ANY
                ),
            ),
        ),
        (
            b"HTTP/1.1 307 Go\r\nLocation: http://h/x?secret\r\nContent-Length: 2\r\n\r\nhm",
            ConsumerResponse(
                307,
                None,
                b"hm",
                redirect=Redirect(RedirectMeaning.FAILURE, "http://h/x", "http://h/x?secret", ANY),
            ),
        ),
        (
            b"\r\n".join(
                (
                    b"HTTP/1.1 429 Slow",
                    b"Date: Fri, 31 Dec 1999 23:59:29 GMT",
                    b"Retry-After: Fri, 31 Dec 1999 23:59:59 GMT",
                    b"Content-Length: 0\r\n\r\n",
                )
            ),
            ConsumerResponse(429, 30.0),
        ),
        (
            b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: 3\r\n\r\nbad",
            ConsumerResponse(200),
        ),
    ],
)
def test_response_is_parsed_without_following_redirects_or_decoding(
    reactor, consumer, answer, expected
):
    consumer.answer = answer
    assert attempt(reactor, MESSAGE, f"http://127.0.0.1:{consumer.port}") == expected


def test_reported_redirect_omits_the_consumers_configured_path(reactor, consumer):
    """The target appears in the log and in /readyz, and paths may contain tokens."""
    consumer.answer = (
        b"HTTP/1.1 308 Go\r\nLocation: https://h:1/hush/leads\r\nContent-Length: 0\r\n\r\n"
    )
    events = []
    globalLogPublisher.addObserver(events.append)
    try:
        for path, fields in (("/hush", {}), ("", {"path": "/hush"})):
            answer = attempt(reactor, MESSAGE, f"http://127.0.0.1:{consumer.port}{path}", **fields)
            assert answer == ConsumerResponse(
                308,
                redirect=Redirect(RedirectMeaning.FAILURE, "https://h:1", "https://h/*/leads", ANY),
            )
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert "hush" not in " ".join(filter(None, map(formatEvent, events)))


def test_cookies_are_not_stored(reactor, consumer):
    consumer.answer = b"HTTP/1.1 200 OK\r\nSet-Cookie: s=1; Path=/\r\nContent-Length: 0\r\n\r\n"
    url = f"http://127.0.0.1:{consumer.port}"
    sender = HTTPSender(reactor, decode_consumer(definition(url)), lambda: True, lambda _: None)
    for number in (1, 2, 3):
        assert attempt(reactor, MESSAGE, url, number=number, sender=sender) == ConsumerResponse(200)
    assert b"ookie" not in consumer.read
    assert consumer.read.count(b"Crowd-Message-Id: 0123abcd-0000000000000009\r\n") == 3
    assert consumer.read.count(b"POST /leads ") == 3


def test_i4_attempts_differ_only_in_attempt_number(reactor, consumer):
    url = f"http://127.0.0.1:{consumer.port}"
    for number in (1, 2):
        attempt(reactor, MESSAGE, url, number=number)
    first, second = consumer.read.split(b"POST /leads ")[1:]
    assert first.replace(b"Crowd-Attempt: 1", b"Crowd-Attempt: 2") == second


def test_closed_port_is_a_connect_failure(reactor, consumer):
    port = consumer.port
    reactor.disconnectAll()
    reactor.iterate(0)
    answer = attempt(reactor, MESSAGE, f"http://127.0.0.1:{port}")
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.CONNECT


def test_unresponsive_consumer_times_out(reactor, consumer):
    consumer.answer = b""
    url = f"http://127.0.0.1:{consumer.port}"
    answer = attempt(reactor, MESSAGE, url, timeout_us=100_000)
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TIMEOUT


def test_untrusted_certificate_is_a_tls_failure(reactor, consumer):
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "127.0.0.1")])
    now = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .sign(key, hashes.SHA256())
    )
    options = make_certificate_options([certificate], key)
    port = reactor.listenSSL(0, consumer, options, interface="127.0.0.1").getHost().port
    answer = attempt(reactor, MESSAGE, f"https://127.0.0.1:{port}")
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS
    assert consumer.read == b""


def awaited(reactor, consumer, answer, **fields):
    """Run an attempt that a producer waits for; return its result."""
    consumer.answer = answer
    sender = HTTPSender(
        reactor,
        decode_consumer(
            msgspec.structs.replace(definition(f"http://127.0.0.1:{consumer.port}"), **fields)
        ),
        lambda: True,
        lambda _: None,
    )
    metadata = DeliveryMetadata("0123abcd-0000000000000009", Position(9), 1, awaited=True)
    message = Message(
        b"POST",
        b"/",
        ((b"A", b"b"), make_waiting_client_header(ConsumerId(1))),
        b"",
        1,
        b"",
        b"http",
    )
    answers = []
    sender.attempt(message, metadata).addBoth(answers.append)
    until = time.monotonic() + 120
    while not answers:
        assert time.monotonic() < until, "no answer"
        reactor.iterate(0.02)
    assert b"Crowd-Wait" not in consumer.read
    return answers[0]


@pytest.mark.parametrize("logs_in", [True, False])
def test_401_is_returned_to_producer_unless_crowd_authenticates(
    reactor, consumer, tmp_path, logs_in
):
    """A browser must not prompt for a password because crowd's own credentials are wrong."""
    secret = tmp_path / "secret"
    secret.write_text("x")
    options = (("auth.bearer", f'"file:{secret}"'),) if logs_in else ()
    refusal = b'HTTP/1.1 401 No\r\nWWW-Authenticate: Basic realm="a"\r\nContent-Length: 0\r\n\r\n'
    answer = awaited(reactor, consumer, refusal, options=options)
    assert (answer.status, answer.headers_and_body is None) == (401, logs_in)
    assert answer.rejects_own_credentials == logs_in


@pytest.mark.parametrize(
    ("option", "value", "shown"),
    [
        ("auth.bearer", '"env:VALUE"', b"[redacted]"),
        ("headers", '{"X-Api-Key": "env:VALUE"}', b"[redacted]"),
        ("headers", '{"X-Tenant": "env:VALUE"}', b"northwind"),
    ],
)
def test_credential_in_an_errors_header_is_redacted(
    reactor, consumer, monkeypatch, option, value, shown
):
    monkeypatch.setenv("VALUE", "northwind")
    echo = b"HTTP/1.1 422 No\r\nX-Echo: northwind\r\nContent-Length: 0\r\n\r\n"
    headers, _ = awaited(reactor, consumer, echo, options=((option, value),)).headers_and_body
    assert headers == ((b"X-Echo", shown), (b"Content-Length", b"0"))


def test_awaited_response_is_kept_in_full(reactor, consumer):
    """Headers keep their order and case; 1xx headers and trailers are dropped."""
    answer = awaited(
        reactor,
        consumer,
        b"HTTP/1.1 103 Early\r\nLink: x\r\n\r\nHTTP/1.1 201 Made\r\nX-B: 1\r\nx-a: 2\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n4\r\nmade\r\n0\r\nX-Trailer: 1\r\n\r\n",
    )
    fields = ((b"X-B", b"1"), (b"x-a", b"2"), (b"Transfer-Encoding", b"chunked"))
    assert answer == ConsumerResponse(201, headers_and_body=(fields, b"made"))


@pytest.mark.parametrize("size", [BODY_BYTES_MAX, BODY_BYTES_MAX + 1])
def test_oversized_awaited_response_is_dropped(reactor, consumer, size):
    head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size
    answer = awaited(reactor, consumer, head + bytes(size))
    assert answer.status == 200
    assert (answer.headers_and_body is not None) == (size == BODY_BYTES_MAX)
    assert answer.unavailable_reason == ("" if size == BODY_BYTES_MAX else TOO_LARGE)


def test_response_to_an_event_is_not_kept_for_the_producer(reactor, consumer):
    assert awaited(reactor, consumer, OK, form="cloudevents-binary") == ConsumerResponse(200)


def redirects(reactor, consumer, *locations, status=303, **fields):
    """Respond to one sender with each redirect; return its results and log lines."""
    fields = {"name": "shop", **fields}
    url = f"http://127.0.0.1:{consumer.port}"
    made = msgspec.structs.replace(definition(url), **fields)
    sender = HTTPSender(reactor, decode_consumer(made), lambda: True, lambda _: None)
    lines = []

    def keep(event):
        if event["log_namespace"].startswith("crowd."):
            lines.append(f"{event['log_level'].name}: {formatEvent(event)}")

    globalLogPublisher.addObserver(keep)
    try:
        answers = []
        for location in locations:
            consumer.answer = b"HTTP/1.1 %d x\r\nLocation: %b\r\nContent-Length: 0\r\n\r\n" % (
                status,
                location,
            )
            answers.append(attempt(reactor, FORM, url, sender=sender))
    finally:
        globalLogPublisher.removeObserver(keep)
    return answers, lines


def test_redirect_classification_is_logged_once_per_kind(reactor, consumer):
    """One line for delivered redirects and one for the rest; neither has the Location."""
    there = b"//elsewhere.example/a b{consumer}?token=1"
    answers, lines = redirects(reactor, consumer, b"/thanks", there, b"/again", b"/sorry")
    assert [not answer.redirect.reason for answer in answers] == [True, False, True, False]
    done, not_done = lines
    hidden = "a URL that `crowd why` shows with the admin token"
    assert done.startswith(
        f"info: consumer shop responded 303 with a redirect to {hidden}: counted as delivered"
    )
    assert not_done == (
        f"warn: consumer shop responded 303 with a redirect to {hidden}: "
        "not counted as delivered because the redirect leads to another host"
    )


def test_304_is_not_logged_as_a_redirect(reactor, consumer):
    assert redirects(reactor, consumer, b"/a", status=304)[1] == []


def test_redirect_for_a_waiting_client_is_not_logged_as_a_failure(reactor, consumer):
    with capturedLogs() as events:
        result = awaited(
            reactor, consumer, b"HTTP/1.1 302 x\r\nLocation: /a\r\nContent-Length: 0\r\n\r\n"
        )
    assert result.status == 302
    assert [each for each in events if "leads_to" in each] == []


def test_configured_status_overrides_redirect_classification(reactor, consumer):
    _, lines = redirects(reactor, consumer, b"/thanks", answers=ResponseStatusRules(retry=("303",)))
    (line,) = lines
    assert line.startswith("warn: ")
    assert line.endswith(
        "not counted as delivered because this status is listed in one of the consumer's `on_status` options"
    )


@pytest.mark.parametrize("form", ["ndjson", "json", "bulk"])
def test_redirect_delivers_no_message_of_a_batch(reactor, consumer, form):
    consumer.answer = b"HTTP/1.1 303 x\r\nLocation: /thanks\r\nContent-Length: 0\r\n\r\n"
    consumer.ends = b"\n" if form != "json" else b"]"
    url = f"http://127.0.0.1:{consumer.port}"
    made = msgspec.structs.replace(definition(url), batch=BatchLimits(form))
    sender = HTTPSender(reactor, decode_consumer(made), lambda: True, lambda _: None)
    message = msgspec.structs.replace(MESSAGE, body=b"{}")
    items = [(message, DeliveryMetadata(f"0123abcd-{n:016x}", Position(n), 1)) for n in (1, 2)]
    answers = []
    sender.attempt_batch(items).addBoth(answers.extend)
    until = time.monotonic() + 10
    while not answers:
        assert time.monotonic() < until, "no answer"
        reactor.iterate(0.02)
    redirect = Redirect(RedirectMeaning.PROBABLE_FAILURE, f"{url}/thanks", "/thanks", ANY)
    expected = ConsumerResponse(303, redirect=redirect, is_bulk_rejected=form == "bulk")
    assert answers == [expected] * 2


def test_truncated_awaited_response_is_delivered_without_its_body(reactor, consumer):
    head = b"HTTP/1.1 201 Made\r\nContent-Length: 10\r\n\r\nhalf"
    assert awaited(reactor, consumer, head, timeout_us=300_000) == ConsumerResponse(
        201, unavailable_reason=INCOMPLETE
    )
