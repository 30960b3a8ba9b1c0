"""API keys in the query or the body."""

from __future__ import annotations

import gzip
import random
from hashlib import sha256

import pytest

from crowd.config.loader import from_text
from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy
from crowd.model.errors import ConfigurationError
from crowd.model.message import producer_name

KEYS = tuple(ApiKeyPolicy(name, (sha256(f"{name} key".encode()).hexdigest(),)) for name in "ab")
FORM = b"Content-Type: application/x-www-form-urlencoded"


@pytest.fixture
def server(make_server):
    sources = ("header:x-key", "query:key", "json:/google_key", "form:key")
    return make_server(policies=[AdmissionPolicy("/leads", keys=KEYS, key_from=sources)])


def send(server, *requests):
    """Send requests over one connection, and return the responses."""
    connection = server.connect()
    for request in requests:
        connection.send(request)
        server.message_log.accept_all()
        server.turn()
    return connection.responses


@pytest.mark.parametrize(
    ("sent", "stored", "headers"),
    [
        (b"/leads?key=a+key", b"/leads", ()),
        (b"/leads?x=%7e&%6bey=a%20key&&key=other&monkey=1", b"/leads?x=%7e&&monkey=1", ()),
        (b"/leads?key=b+key&x", b"/leads?x", (b"X-Key: a key",)),
        (b"/leads?", b"/leads?", (b"X-Key: a key",)),
    ],
)
def test_key_in_the_query_is_not_stored(server, post, sent, stored, headers):
    assert send(server, post(sent, b"x", *headers))[0].status == 200
    (message,) = server.message_log.messages
    assert (message.target, producer_name(message)) == (stored, "a")


@pytest.mark.parametrize(
    ("body", "headers"),
    [
        (b'{"google_key": "b key"}', ()),
        (
            gzip.compress(b'\xef\xbb\xbf{"google_key": "b key"}', mtime=0),
            (b"Content-Encoding: gzip",),
        ),
        (b"key=b+key", (FORM,)),
        (b'{"text": "%b", "google_key": "b key"}' % (b"x" * 30_000), ()),
    ],
    ids=["json", "gzip", "form", "larger than the early check"],
)
def test_body_with_a_key_is_stored_unchanged(server, post, body, headers):
    assert send(server, post(b"/leads", body, *headers))[0].status == 200
    (message,) = server.message_log.messages
    assert (message.body, producer_name(message)) == (body, "b")


def test_each_request_of_a_connection_is_authenticated(server, post):
    bodies = [b'{"google_key": "%b key"}' % name for name in (b"a", b"c", b"b")]
    responses = send(server, *(post(b"/leads", body) for body in bodies))
    assert [response.status for response in responses] == [200, 401, 200]
    assert [producer_name(message) for message in server.message_log.messages] == ["a", "b"]


def test_key_is_found_in_any_body_within_the_limit(server, post):
    limit, compressed = AdmissionPolicy("/").decoded_bytes_max, b"Content-Encoding: gzip"
    template = b'{"text": "%b", "google_key": "a key"}'
    body, larger = (template % (b"x" * size) for size in (limit - 100, limit))
    assert send(server, post(b"/leads", body))[0].status == 200
    assert send(server, post(b"/leads", gzip.compress(body), compressed))[0].status == 200
    assert send(server, post(b"/leads", b"a=%b&key=a+key" % (b"x" * 99_000), FORM))[0].status == 200
    (refused,) = send(server, post(b"/leads", gzip.compress(larger), compressed))
    assert (refused.status, b"when decompressed" in refused.body) == (401, True)


def test_status_query_accepts_a_key_in_the_query(server):
    path = b"/.crowd/messages/" + server.message_log.message_id_codec.id_for_position(5).encode()
    requests = [
        b"GET %b?key=%b HTTP/1.1\r\nHost: a\r\n\r\n" % (path, key) for key in (b"a+key", b"c")
    ]
    assert [response.status for response in send(server, *requests)] == [200, 401]


def test_random_queries_and_bodies_are_refused(server, post):
    rng = random.Random(1)
    parts = [b'{"google_key":', b'"', b"}", b"[", b"\\ud800", b"key=", b"%", b"%ff", b"&", b"1"]
    for _ in range(200):
        query, body = (b"".join(rng.choices(parts, k=rng.randrange(6))) for _ in range(2))
        assert send(server, post(b"/leads?" + query, body, FORM))[0].status == 401


@pytest.mark.parametrize(
    "settings",
    [
        "key_from = ['producer']",
        "key_from = ['path:key']",
        "key_from = ['json:key']",
        "key_from = ['query:key']\nstore = false\nupstream = 'http://a'",
    ],
)
def test_unusable_key_source_is_reported(settings):
    with pytest.raises(ConfigurationError, match="key_from: found"):
        from_text(f"[[route]]\npath = '/<key>'\n{settings}", "node.toml")


def test_unreadable_key_is_reported_with_every_cause(server, post):
    cut = rb'{"google_key": "a key", "text": "\ud83d"}'
    accepted, rejected = send(server, post(b"/leads", cut), post(b"/leads", b'{"a": NaN}'))
    assert (accepted.status, rejected.status) == (200, 401)
    assert b"not valid JSON and the body is not a form" in rejected.body
