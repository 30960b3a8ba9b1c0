"""Route admission through the real channel: the producer's response and the stored message."""

from __future__ import annotations

import gzip
import json
from hashlib import sha256

import msgspec
import pytest

from crowd.config.policy import (
    AdmissionPolicy,
    ApiKeyPolicy,
    ContentPolicy,
    CorsPolicy,
    RateLimitPolicy,
)
from crowd.http.server.trusted_proxies import TrustedProxies
from crowd.model.errors import BacklogFullError
from crowd.model.message import Position, producer_name
from crowd.producers.admission.verdict import RejectionReason

KEY = b"crowd_one"
KEYS = AdmissionPolicy(
    "/leads", keys=(ApiKeyPolicy("shop-a", (sha256(KEY).hexdigest(),)),), key_from=("bearer",)
)
SHOWN = b"Authorization: Bearer " + KEY


def problem(answer):
    assert answer.fields[b"content-type"] == b"application/problem+json"
    return json.loads(answer.body)


@pytest.fixture
def keyed(make_server):
    return make_server(policies=[KEYS])


def test_valid_key_is_accepted_and_not_stored(keyed, post):
    producer = keyed.connect()
    producer.send(post(b"/leads", b"x", SHOWN, b"X-A: b"))
    keyed.message_log.accept_all()
    assert producer.statuses == [200]
    (message,) = keyed.message_log.messages
    assert message.headers == (
        (b"Host", b"crowd.test"),
        (b"X-A", b"b"),
        (b"Content-Length", b"1"),
        (b"Crowd-Producer", b"shop-a"),
    )
    ((_, stored, _),) = keyed.message_log.submitted
    assert KEY not in stored


@pytest.mark.parametrize(("policies", "name"), [([KEYS], "shop-a"), ([], "")])
def test_only_authentication_sets_producer_name(make_server, post, policies, name):
    server = make_server(policies=policies)
    producer = server.connect()
    own = (b"Crowd-Producer: other", b"crowd_producer: other", b"Connection: Crowd-Producer")
    for _ in range(2):  # the second request uses the connection's cached verdict
        producer.send(post(b"/leads", b"x", SHOWN, *own))
        server.message_log.accept_all()
    assert [producer_name(each) for each in server.message_log.messages] == [name, name]
    assert not any(b"other" in stored for _, stored, _ in server.message_log.submitted)


def test_missing_or_wrong_key_gets_401_and_connection_stays_open(keyed, post):
    producer = keyed.connect()
    producer.send(post(b"/leads", b"x") + post(b"/leads", b"x", b"Authorization: Bearer no"))
    producer.send(post(b"/leads", b"x", SHOWN))
    keyed.turn()
    keyed.message_log.accept_all()
    keyed.turn()
    none, wrong, right = producer.responses
    assert (none.status, problem(none)["type"]) == (401, "/problems/no-credential")
    assert none.fields[b"www-authenticate"] == b'Bearer realm="crowd"'
    assert (wrong.status, problem(wrong)["type"]) == (401, "/problems/unknown-credential")
    assert right.status == 200
    assert not producer.is_ending
    assert keyed.counters.by_reason[RejectionReason.NO_CREDENTIAL] == 1
    assert keyed.counters.by_reason[RejectionReason.UNKNOWN_CREDENTIAL] == 1


def test_every_request_on_connection_is_authenticated(keyed, post):
    """A cached verdict applies only to the same credential headers."""
    producer = keyed.connect()

    def name(*fields):
        producer.send(post(b"/leads", b"x", *fields))
        keyed.message_log.accept_all()
        return producer.statuses[-1]

    numbered = [b"Idempotency-Key: %d" % number for number in range(3)]
    assert name(SHOWN, numbered[0]) == 200
    assert name(SHOWN, numbered[1]) == 200
    assert name(b"Authorization: Bearer no", numbered[1]) == 401
    assert name(b"Authorization: Bearer no", numbered[2]) == 401
    assert name(SHOWN, numbered[2]) == 200
    assert name(SHOWN) == 200
    assert name(SHOWN) == 200
    assert name() == 401
    assert name(SHOWN, SHOWN) == 401
    shown = [[field[0] for field in each.headers] for each in keyed.message_log.messages]
    keys = [dict(each.headers).get(b"Idempotency-Key") for each in keyed.message_log.messages]
    assert not any(b"Authorization" in each for each in shown)
    assert keys == [b"0", b"1", b"2", None, None]


def test_key_removed_by_reload_is_rejected_on_open_connection(make_server, post):
    old, new = make_server(policies=[KEYS]), make_server(
        policies=[msgspec.structs.replace(KEYS, keys=(ApiKeyPolicy("shop-b", ("00" * 32,)),))]
    )  # fmt: skip
    producer = old.connect()
    producer.send(post(b"/leads", b"x", SHOWN))
    old.message_log.accept_all()
    old.producers.set_router(new.router)
    producer.send(post(b"/leads", b"x", SHOWN))
    assert producer.statuses == [200, 401]
    old.producers.set_router(old.router)
    producer.send(post(b"/leads", b"x", SHOWN))
    old.message_log.accept_all()
    assert producer.statuses == [200, 401, 200]


def test_api_key_may_be_read_from_idempotency_key_header(make_server, post):
    """The header cache treats this header specially, which must not bypass authentication."""
    policy = msgspec.structs.replace(KEYS, key_from=("header:idempotency-key",))
    server = make_server(policies=[policy])
    producer = server.connect()
    for key in (KEY, b"other", KEY):
        producer.send(post(b"/leads", b"x", b"Idempotency-Key: " + key))
        server.message_log.accept_all()
    assert producer.statuses == [200, 401, 200]


def test_unauthenticated_large_body_is_not_read(keyed, post):
    producer = keyed.connect()
    producer.send(post(b"/leads", b"x" * 500_000)[:1000])
    assert producer.statuses == [401]
    assert producer.is_ending
    assert keyed.producers.budget.used == 0
    producer = keyed.connect()
    producer.send(post(b"/leads", b"x" * 500_000, SHOWN))
    keyed.message_log.accept_all()
    assert producer.statuses == [200]


def test_unauthenticated_chunked_body_is_not_read(keyed):
    producer = keyed.connect()
    producer.send(b"POST /leads HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n")
    assert producer.statuses == [401]


def test_unauthenticated_expect_continue_gets_401(keyed):
    producer = keyed.connect()
    head = b"POST /leads HTTP/1.1\r\nHost: h\r\nContent-Length: 3\r\nExpect: 100-continue\r\n"
    producer.send(head + b"\r\n")
    assert producer.statuses == [401]
    producer = keyed.connect()
    producer.send(head + SHOWN + b"\r\n\r\n")
    assert producer.pop_written() == b"HTTP/1.1 100 Continue\r\n\r\n"


def test_policy_applies_only_to_its_route(keyed, post):
    producer = keyed.connect()
    producer.send(post(b"/any/thing", b"x"))
    producer.send(post(b"/leads/", b"x"))
    assert len(keyed.message_log.submitted) == 1
    keyed.turn()
    keyed.message_log.accept_all()
    keyed.turn()
    assert producer.statuses == [200, 401]


def test_catch_all_policy_cannot_be_bypassed_by_path_spelling(make_server, post):
    below = make_server(policies=[msgspec.structs.replace(KEYS, path="/any/<path:rest>")])
    producer = below.connect()
    for path in (b"/any/", b"/any", b"/any/x", b"//any/x", b"/%61ny/x", b"/any/../any/x"):
        producer.send(post(path, b"x"))
    below.turn()
    assert below.message_log.submitted == []
    assert set(producer.statuses) <= {400, 401, 404}


# --- CORS ---------------------------------------------------------------------------------------

SHOP = b"https://shop.example"
PAGES = CorsPolicy((SHOP.decode(),), ("Content-Type",), ("Crowd-Message-Id",), False, 600)
PAGED = AdmissionPolicy("/leads", ("POST", "PUT"), cors=PAGES)
ORIGIN = b"Origin: " + SHOP
ALLOWED = b"access-control-allow-origin"


@pytest.fixture
def paged(make_server):
    return make_server(policies=[msgspec.structs.replace(KEYS, methods=PAGED.methods, cors=PAGES)])


def options(target, *headers):
    return b"\r\n".join([b"OPTIONS %s HTTP/1.1" % target, b"Host: crowd.test", *headers, b"", b""])


def test_preflight_needs_no_key_and_is_not_stored(paged):
    producer = paged.connect()
    producer.send(options(b"/leads", ORIGIN, b"Access-Control-Request-Method: POST"))
    (answer,) = producer.responses
    assert (answer.status, answer.body) == (204, b"")
    assert answer.fields[ALLOWED] == SHOP
    assert answer.fields[b"access-control-allow-methods"] == b"POST, PUT"
    assert paged.message_log.submitted == []


@pytest.mark.parametrize(
    ("target", "headers", "status"),
    [
        (b"/leads", (b"Origin: http://other", b"Access-Control-Request-Method: POST"), 403),
        (b"/leads", (b"Access-Control-Request-Method: POST",), 403),
        (b"/leads", (ORIGIN, b"Access-Control-Request-Method: DELETE"), 405),
        (b"/leads", (ORIGIN, b"Access-Control-Request-Method: \xff"), 405),
        (b"/leads", (ORIGIN,), 204),
        (b"/leads", (), 204),
        (b"/any/x", (ORIGIN, b"Access-Control-Request-Method: POST"), 405),
        (b"/none", (ORIGIN, b"Access-Control-Request-Method: POST"), 404),
    ],
)
def test_invalid_preflight_or_plain_options_grants_no_methods(paged, target, headers, status):
    producer = paged.connect()
    producer.send(options(target, *headers))
    (answer,) = producer.responses
    assert answer.status == status
    assert b"access-control-allow-methods" not in answer.fields
    if status == 204:
        assert answer.fields[b"allow"] == b"OPTIONS, POST, PUT"


def test_catch_all_cors_policy_does_not_apply_to_other_route(make_server):
    below = make_server(
        policies=[AdmissionPolicy("/any/<path:rest>", ("POST",), cors=PAGES)],
        routes=[("/any/own", ("POST",)), ("/any/<path:rest>", ("POST",))],
    )
    producer = below.connect()
    for target in (b"/any/own", b"/any/x", b"/any/"):
        producer.send(options(target, ORIGIN, b"Access-Control-Request-Method: POST"))
    below.turn()
    assert producer.statuses == [405, 204, 204]


def test_loop_response_has_cors_headers(paged, post):
    producer = paged.connect()
    via = b"Via: " + b", ".join([b"1.1 crowd"] * 4)
    producer.send(post(b"/leads", b"x", ORIGIN, SHOWN, via))
    assert producer.statuses == [508]
    assert producer.responses[0].fields[ALLOWED] == SHOP


def test_success_and_error_responses_have_cors_headers(paged, post):
    """Covers responses from the handler, the router and the request parser."""
    paged.message_log.routes["/leads"] = 1
    producer = paged.connect()
    producer.send(post(b"/leads", b"x", ORIGIN, SHOWN))
    paged.message_log.submitted[0][2].errback(BacklogFullError("test reason"))
    producer.send(post(b"/leads", b"x", ORIGIN, SHOWN))
    paged.message_log.submitted[1][2].callback(Position(2))
    producer.send(post(b"/leads", b"x", ORIGIN))
    producer.send(post(b"/leads", b"x", ORIGIN).replace(b"POST", b"PATCH"))
    producer.send(post(b"/leads", b"x" * 2_000_000, ORIGIN)[:2000])
    assert producer.statuses == [503, 200, 401, 405, 413]
    for answer in producer.responses:
        assert answer.fields[ALLOWED] == SHOP
    late = paged.connect()
    late.send(b"POST /leads HTTP/1.1\r\nHost: h\r\n" + ORIGIN + b"\r\nX")
    paged.wait(11)
    assert late.statuses == [408]
    assert late.responses[0].fields[ALLOWED] == SHOP


def test_head_error_does_not_reuse_previous_request_origin(paged, post):
    producer = paged.connect()
    producer.send(post(b"/leads", b"x", ORIGIN))
    producer.send(b"POST /leads HTTP/1.1\r\nX")
    paged.wait(11)
    first, second = producer.responses
    assert first.fields[ALLOWED] == SHOP
    assert second.status == 408
    assert ALLOWED not in second.fields


def test_foreign_origin_is_rejected_without_preflight(make_server, post):
    """Forms and beacons need no preflight, and take effect even if the response is unreadable."""
    pages = make_server(policies=[PAGED])
    producer = pages.connect()
    producer.send(post(b"/leads", b"a=b", b"Origin: http://other", b"Content-Type: text/plain"))
    assert problem(producer.responses[0])["type"] == "/problems/foreign-page"
    assert ALLOWED not in producer.responses[0].fields
    producer.send(post(b"/leads", b"a=b", ORIGIN, b"Content-Type: text/plain;charset=UTF-8"))
    producer.send(post(b"/leads", b"a=b"))
    assert len(pages.message_log.submitted) == 2
    assert pages.counters.by_reason[RejectionReason.FOREIGN_PAGE] == 1


def test_route_without_cors_policy_sends_no_cors_headers(server, post):
    producer = server.connect()
    producer.send(options(b"/leads", ORIGIN, b"Access-Control-Request-Method: POST"))
    producer.send(post(b"/leads", b"x", ORIGIN))
    server.message_log.accept_all()
    refused, accepted = producer.responses
    assert (refused.status, refused.fields[b"allow"]) == (405, b"POST, PUT")
    assert ALLOWED not in accepted.fields


# --- Content validation -------------------------------------------------------------------------

CONTENT = ContentPolicy(
    types=("application/json",), json=True, depth=64, unique=True, schema=None, schema_text=None,
    body_bytes_max=40_000, decoded_bytes_max=1000, head_bytes_max=32_768, fields_max=128,
)  # fmt: skip
JSON = b"Content-Type: application/json"


@pytest.fixture
def checked(make_server):
    return make_server(policies=[AdmissionPolicy("/leads", ("POST",), content=CONTENT)])


def test_validated_body_is_stored_unchanged(checked, post):
    body = gzip.compress(b'{"a": 1}')
    producer = checked.connect()
    producer.send(post(b"/leads", body, JSON, b"Content-Encoding: gzip"))
    (message,) = checked.message_log.messages
    assert message.body == body
    assert (b"Content-Encoding", b"gzip") in message.headers


def test_invalid_body_reports_location_and_connection_stays_open(checked, post):
    producer = checked.connect()
    producer.send(
        post(b"/leads", b'{"a": 1,}', JSON) + post(b"/leads", b"{}", b"Content-Type: a/b")
    )
    producer.send(post(b"/leads", b"{}", JSON))
    checked.turn()
    malformed, other = producer.responses
    assert (malformed.status, problem(malformed)["type"]) == (400, "/problems/malformed-body")
    found = problem(malformed)
    assert (found["line"], found["column"], found["offset"]) == (1, 9, 8)
    assert (other.status, other.fields[b"accept-post"]) == (415, b"application/json")
    assert len(checked.message_log.submitted) == 1
    assert not producer.is_ending


def test_route_body_limit_is_enforced_before_reading(checked, post):
    producer = checked.connect()
    producer.send(post(b"/leads", b" " * 40_001, JSON)[:500])
    assert producer.statuses == [413]
    other = checked.connect()
    other.send(post(b"/leads", b" " * 30_000, b"Content-Type: text/csv")[:500])
    assert other.statuses == [415]
    chunked = checked.connect()
    chunked.send(
        b"POST /leads HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n" + JSON
        + b"\r\n\r\n9c41\r\n" + b" " * 40_001 + b"\r\n0\r\n\r\n"
    )  # fmt: skip
    assert chunked.statuses == [413]
    assert checked.message_log.submitted == []


# --- Rate limits and client addresses -----------------------------------------------------------


def test_rate_limited_producer_gets_429_with_retry_after(make_server, post):
    policy = msgspec.structs.replace(KEYS, rate=RateLimitPolicy(0.5, 1, "credential"))
    limited = make_server(policies=[policy])
    producer = limited.connect()
    producer.send(post(b"/leads", b"x", SHOWN) + post(b"/leads", b"x", SHOWN))
    limited.message_log.accept_all()
    limited.turn()
    accepted, early = producer.responses
    assert (accepted.status, early.status) == (200, 429)
    assert problem(early)["type"] == "/problems/too-many-requests"
    assert early.fields[b"retry-after"] == b"2"
    limited.wait(2)
    producer.send(post(b"/leads", b"x", SHOWN))
    assert len(limited.message_log.submitted) == 2


def test_guesses_with_large_bodies_are_limited_by_forwarded_address(make_server, post):
    behind = make_server(
        policies=[msgspec.structs.replace(KEYS, rate=RateLimitPolicy(1.0, 1, "address"))],
        proxies=TrustedProxies(("192.0.2.0/24",), "X-Forwarded-For"),
    )
    statuses = []
    for client in (b"203.0.113.5", b"203.0.113.6", b"203.0.113.5"):
        producer = behind.connect()
        producer.send(post(b"/leads", b"x" * 20_000, b"X-Forwarded-For: " + client))
        behind.turn()
        statuses += producer.statuses
    assert statuses == [401, 401, 429]


def test_address_from_trusted_proxy_is_stored_and_rate_limited(make_server, post):
    behind = make_server(
        policies=[AdmissionPolicy("/leads", rate=RateLimitPolicy(1.0, 1, "address"))],
        proxies=TrustedProxies(("192.0.2.0/24",), "X-Forwarded-For"),
    )
    producer = behind.connect()
    for client in (b"203.0.113.5", b"203.0.113.6", b"203.0.113.5"):
        producer.send(post(b"/leads", b"x", b"X-Forwarded-For: 198.51.100.1, " + client))
    assert [message.client for message in behind.message_log.messages] == [
        b"203.0.113.5",
        b"203.0.113.6",
    ]
    behind.turn()
    behind.message_log.accept_all()
    behind.turn()
    assert producer.statuses == [200, 200, 429]
