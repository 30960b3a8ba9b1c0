"""HTML form redirects: browsers get a success or error page, other clients the usual response."""

from __future__ import annotations

import json

import pytest

from crowd.config import value_types
from crowd.config.policy import AdmissionPolicy, RateLimitPolicy
from crowd.model.errors import BacklogFullError
from crowd.model.idempotency import DuplicateOfStoredMessage
from crowd.model.message import Position
from crowd.producers.admission.verdict import RejectionReason
from crowd.waiting.table import WaitingClientResult

PAGE = "https://shop.example/thanks"
OTHER = "/call-us"
BROWSER = b"Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"


@pytest.fixture
def server(make_server):
    policy = AdmissionPolicy("/leads", wait_s=30.0, options=(("thanks", json.dumps(PAGE)),))
    assert policy.admits_every_request
    return make_server(policies=[policy])


@pytest.fixture
def ask(server, post):
    """Return a function that posts a form and returns the producer before the message is stored."""

    def send(*headers):
        producer = server.connect()
        producer.send(post(b"/leads", b"email=a%40b.example", *headers))
        return producer

    return send


def only(producer):
    (answer,) = producer.responses
    return answer.status, dict(answer.headers)


def test_browser_is_redirected_to_thanks_page(server, ask):
    producer = ask(BROWSER)
    assert producer.responses == [], "not before it is stored"
    server.message_log.accept_all()
    status, headers = only(producer)
    assert (status, headers[b"Location"]) == (303, PAGE.encode())
    assert headers[b"Crowd-Message-Id"].endswith(b"1")


@pytest.mark.parametrize("headers", [(), (b"Accept: */*",), (b"Accept: application/json",)])
def test_non_browser_client_gets_usual_response(server, ask, headers):
    producer = ask(*headers)
    server.message_log.accept_all()
    assert only(producer)[0] == 200


def test_replayed_form_is_redirected_to_thanks_page(server, ask):
    producer = ask(BROWSER, b"Idempotency-Key: one")
    server.message_log.submitted[-1][-1].callback(DuplicateOfStoredMessage(Position(4)))
    status, headers = only(producer)
    assert (status, headers[b"Idempotent-Replayed"]) == (303, b"true")


def test_rejected_form_is_redirected_to_sorry_page(make_server, post):
    """Without a `sorry` page, browsers get the same problem response as other clients."""
    texts = ("thanks", json.dumps(PAGE)), ("sorry", json.dumps(OTHER))
    for options, headers, expected in (
        (texts, (BROWSER,), (303, OTHER.encode())),
        (texts[:1], (BROWSER,), (503, None)),
        (texts, (), (503, None)),
    ):
        rate = RateLimitPolicy(per_s=0.1, burst=1, by="address")
        server = make_server(policies=[AdmissionPolicy("/leads", rate=rate, options=options)])
        first, second = server.connect(), server.connect()
        first.send(post(b"/leads", b"a=b", *headers))
        server.message_log.submitted[-1][-1].errback(BacklogFullError("full"))
        status, fields = only(first)
        assert (status, fields.get(b"Location")) == expected
        second.send(post(b"/leads", b"a=b", *headers))
        status, fields = only(second)
        assert (status, fields.get(b"Location")) == (expected if expected[1] else (429, None))


def test_consumer_response_takes_precedence_over_redirect(server, ask):
    """The redirect is used only if the wait ends without a response."""
    for ending, expected in ((WaitingClientResult("delivered", 201, (), b""), 201), (None, 303)):
        producer = ask(BROWSER, b"Prefer: wait=10")
        server.message_log.accept_all()
        server.waits.requests[-1][-1].callback(ending)
        assert only(producer)[0] == expected


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        (PAGE, PAGE),
        ("/thanks?from=form#top", "/thanks?from=form#top"),
        ("https://shop.example/schön", "https://shop.example/sch%C3%B6n"),
        ("http://localhost:8080/", "http://localhost:8080/"),
    ],
)
def test_valid_page_url_is_accepted(typed, meant):
    assert value_types.PAGE.parse(typed) == meant


@pytest.mark.parametrize(
    "typed",
    ["", "thanks", "javascript:alert(1)", "//", "https://", "ftp://a/b", "http://u:p@a/", 5],
)
def test_invalid_page_url_is_rejected(typed):
    with pytest.raises((ValueError, TypeError)):
        value_types.PAGE.parse(typed)


@pytest.mark.parametrize(
    ("headers", "is_page"),
    [
        ((BROWSER,), True),
        ((b"Sec-Fetch-Mode: navigate", b"Accept: text/html"), True),
        ((BROWSER, b"Sec-Fetch-Mode: cors"), False),  # a script in a page
        # Java's default Accept
        ((b"Accept: text/html, image/gif, image/jpeg, */*; q=0.2",), False),
    ],
)
def test_only_browser_navigation_is_redirected(server, ask, headers, is_page):
    producer = ask(*headers)
    server.message_log.accept_all()
    assert only(producer)[0] == (303 if is_page else 200)


def test_early_rejection_is_redirected_to_sorry_page(make_server, post):
    """Covers an oversized body, and a route that is not in the log yet."""
    policy = AdmissionPolicy("/leads", options=(("sorry", json.dumps(OTHER)),))
    server = make_server(policies=[policy], body_bytes_max=50_000)
    large = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 50001\r\n%s\r\n\r\n"
    for headers, expected in ((BROWSER, 303), (b"Accept: */*", 413)):
        producer = server.connect()
        producer.send(large % headers)
        assert only(producer)[0] == expected
    server.message_log.routes.clear()
    for headers, expected in ((BROWSER, 303), (b"Accept: */*", 503)):
        producer = server.connect()
        producer.send(post(b"/leads", b"a=b", headers))
        assert only(producer)[0] == expected


def test_redirected_rejection_is_counted(make_server, post):
    rate = RateLimitPolicy(per_s=0.1, burst=1, by="address")
    policy = AdmissionPolicy("/leads", rate=rate, options=(("sorry", json.dumps(OTHER)),))
    server = make_server(policies=[policy])
    for _ in range(3):
        server.connect().send(post(b"/leads", b"a=b", BROWSER))
    assert server.counters.by_reason[RejectionReason.RATE] == 2
