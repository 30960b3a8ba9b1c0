"""Fetching and caching of a JWT issuer's keys, as producers see it."""

from __future__ import annotations

import json
import time

import pytest
from joserfc.jwk import RSAKey
from twisted.logger import capturedLogs, formatEvent

from crowd.producers.jwks.cache import (
    INTERVAL_MIN_S,
    REFRESH_S,
    RETRY_S,
    STALE_MAX_S,
    WAITERS_MAX,
)  # fmt: skip
from crowd.producers.jwks.fetch import DOCUMENT_BYTES_MAX, TIMEOUT_S, parse_jwks_uri
from tests.unit.producers.access_control import (
    DISCOVERY,
    ISSUER,
    JWT,
    KEY,
    NEXT_KEY,
    Node,
    bearer,
    key_set,
    problem_of,
)  # fmt: skip

UNAVAILABLE = 503, "signing-keys-unavailable"
KEYS = "/keys?v=1"


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path, JWT)


def test_unknown_keys_cause_one_rate_limited_fetch(node):
    token = bearer(NEXT_KEY)
    clients = [node.send(token) for _ in range(WAITERS_MAX + 1)]
    assert problem_of(node.response_to(clients.pop())) == UNAVAILABLE
    node.serve_issuer(INTERVAL_MIN_S - 0.1)
    assert node.fetched == [DISCOVERY, KEYS]
    assert node.request(bearer()).status == 200
    node.serve_issuer(0.1)
    assert node.fetched == [DISCOVERY, KEYS] * 2
    assert {client.statuses[0] for client in clients} == {401}


def test_new_key_is_accepted_even_right_after_a_fetch(node):
    node.publish(KEY, NEXT_KEY)
    client = node.send(bearer(NEXT_KEY))
    node.serve_issuer(INTERVAL_MIN_S)
    assert node.response_to(client).status == 200


def test_new_key_with_the_old_key_id_is_fetched(node):
    replacement = RSAKey.import_key(NEXT_KEY.as_dict(private=True) | {"kid": KEY.kid})
    node.publish(replacement)
    clients = [node.send(bearer(replacement)) for _ in range(3)]
    node.serve_issuer(INTERVAL_MIN_S)
    assert [node.response_to(each).status for each in clients] == [200] * 3
    assert node.fetched == [DISCOVERY, KEYS] * 2


@pytest.mark.parametrize(("remaining", "status"), [([NEXT_KEY], 401), ([], 503)])
def test_withdrawn_key_stops_working(node, remaining, status):
    node.publish(*remaining)
    node.serve_issuer(REFRESH_S)
    client = node.send(bearer())
    node.serve_issuer(INTERVAL_MIN_S)
    assert client.statuses == [status]


def test_reloads_fetch_the_keys_within_the_rate_limit(node):
    node.publish(NEXT_KEY)
    for _ in range(3):
        node.reload(JWT)
        node.serve_issuer(1)
    assert node.fetched == [DISCOVERY, KEYS]
    node.serve_issuer(INTERVAL_MIN_S - 3)
    node.serve_issuer(RETRY_S)
    assert node.fetched == [DISCOVERY, KEYS] * 2
    client = node.send(bearer())
    node.serve_issuer()
    assert client.statuses == [401]


def test_fetch_that_began_before_a_reload_is_repeated(node):
    node.reactor.advance(REFRESH_S)
    node.reload(JWT)
    node.serve_issuer()
    node.serve_issuer(INTERVAL_MIN_S)
    assert node.fetched == [DISCOVERY, KEYS] * 3


def test_without_keys_the_response_is_503_until_the_issuer_is_back(tmp_path):
    node = Node(tmp_path, JWT, is_issuer_up=False)
    response = node.request(bearer())
    assert (problem_of(response), response.fields[b"retry-after"]) == (UNAVAILABLE, b"5")
    assert node.routes.signing_keys.fetch_failures == 1
    assert node.routes.signing_keys.count_failing() == 1
    node.publish(KEY)
    node.serve_issuer(RETRY_S)
    assert node.request(bearer()).status == 200
    assert node.routes.signing_keys.count_failing() == 0


@pytest.mark.usefixtures("node")
def test_cached_keys_survive_a_restart_during_an_outage(tmp_path):
    restarted = Node(tmp_path, JWT, is_issuer_up=False)
    assert restarted.request(bearer()).status == 200
    assert problem_of(restarted.request(bearer(NEXT_KEY))) == UNAVAILABLE
    other_source = Node(tmp_path, f'{JWT}jwt.jwks_url = "{ISSUER}/other"', is_issuer_up=False)
    assert problem_of(other_source.request(bearer())) == UNAVAILABLE


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize(
    "first_line", [b"%d" % (time.time() - STALE_MAX_S), b"damaged"], ids=["stale", "damaged"]
)
def test_stale_or_damaged_file_is_not_used(tmp_path, first_line):
    (file,) = (tmp_path / "jwks").iterdir()
    file.write_bytes(first_line + b"\n" + json.dumps(key_set(KEY)).encode())
    assert problem_of(Node(tmp_path, JWT, is_issuer_up=False).request(bearer())) == UNAVAILABLE


def test_unwritable_file_is_reported_and_the_keys_are_used(tmp_path):
    with capturedLogs() as events:
        assert Node(tmp_path / "missing", JWT).request(bearer()).status == 200
    assert any("cannot write" in formatEvent(event) for event in events)


@pytest.mark.parametrize(
    ("path", "response", "reason"),
    [
        (KEYS, b"HTTP/1.1 302 Found\r\nLocation: /\r\nContent-Length: 0\r\n\r\n", "status 302"),
        (KEYS, {"error": "private"}, "not a JSON Web Key Set"),
        (KEYS, key_set(NEXT_KEY) | {"padding": "x" * DOCUMENT_BYTES_MAX}, "exceeds 256 KiB"),
        (KEYS, key_set(*[NEXT_KEY] * 101), "more than 100 keys"),
        (DISCOVERY, {"issuer": "private", "jwks_uri": ISSUER + KEYS}, "another issuer"),
        (DISCOVERY, {"issuer": ISSUER, "jwks_uri": "file:///private"}, "no valid"),
        (DISCOVERY, {"issuer": ISSUER, "jwks_uri": "http://127.0.0.2/private"}, "egress.allow"),
    ],
    ids=range(7),
)
def test_bad_response_keeps_the_keys_and_is_logged_once(tmp_path, path, response, reason):
    node = Node(tmp_path, f'{JWT}jwt.egress.allow = ["127.0.0.1/32"]')
    node.documents[path] = response
    with capturedLogs() as events:
        node.serve_issuer(REFRESH_S)
        node.serve_issuer(RETRY_S)
    (warning,) = (text for text in map(formatEvent, events) if "signing keys" in text)
    assert reason in warning
    assert "private" not in warning
    assert node.request(bearer()).status == 200


def test_silent_issuer_times_out(node):
    client = node.send(bearer(NEXT_KEY))
    node.reactor.pump([0.5] * int(2 * (INTERVAL_MIN_S + TIMEOUT_S + 1)))
    assert problem_of(node.response_to(client)) == UNAVAILABLE


@pytest.mark.parametrize("url", ["http://login.example/keys", "https://unix:/run/a.sock:/keys"])
def test_discovery_cannot_leave_tls_or_the_network(url):
    metadata = json.dumps({"issuer": "https://login.example", "jwks_uri": url}).encode()
    with pytest.raises(ValueError, match="jwks_uri"):
        parse_jwks_uri(metadata, "https://login.example")


@pytest.mark.parametrize("issuer", ["https://login.example", "HTTPS://login.example"])
def test_discovery_compares_schemes_in_any_case(issuer):
    def parse(url):
        return parse_jwks_uri(json.dumps({"issuer": issuer, "jwks_uri": url}).encode(), issuer)

    assert parse("HTTPS://login.example/keys") == "https://login.example/keys"
    with pytest.raises(ValueError, match="does not use https"):
        parse("http://login.example/keys")


def test_jwks_url_replaces_discovery(tmp_path):
    node = Node(tmp_path, f'{JWT}jwt.jwks_url = "{ISSUER}{KEYS}"')
    assert (node.request(bearer()).status, node.fetched) == (200, [KEYS])


def test_reload_keeps_the_keys_of_an_issuer_that_is_still_used(node):
    node.reload(f'{JWT}jwt.leeway = "1 s"')
    assert node.request(bearer()).status == 200
    waiting = node.send(bearer(NEXT_KEY))
    node.reload("")
    node.serve_issuer()
    assert waiting.statuses == [503]
    node.serve_issuer(2 * REFRESH_S)
    assert node.fetched == [DISCOVERY, KEYS]
