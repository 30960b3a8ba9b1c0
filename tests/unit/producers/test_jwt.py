"""Routes with ``jwt``, through the real router: which tokens pass, and what is stored."""

from __future__ import annotations

import hmac
import json
import random
import time
from base64 import urlsafe_b64encode
from hashlib import sha256

import pytest
from joserfc import jws
from joserfc.jwk import ECKey, OKPKey, RSAKey

from crowd.model.idempotency import KEY_ID_BYTES
from crowd.model.message import producer_name, verified_user
from crowd.producers.admission.jwt import parse_key_set
from crowd.producers.jwks.cache import INTERVAL_MIN_S
from tests.unit.producers.access_control import (
    AUDIENCE,
    ISSUER,
    JWT,
    KEY,
    NEXT_KEY,
    Node,
    bearer,
    key_set,
    make_claims,
    problem_of,
)  # fmt: skip

INVALID, EXPIRED = (401, "invalid-token"), (401, "expired-token")
ALICE = ISSUER.encode(), b"alice"
FORGED = "Crowd-Subject: mallory", "crowd_subject: mallory", "CROWD-ISSUER: mallory"
PASS_THROUGH = 'store = false\nupstream = "http://api.test"\n'
API_KEY = (
    'key_from = "header:X-Api-Key"\n'
    f'key = [{{ name = "shop", sha256 = "{sha256(b"sesame").hexdigest()}" }}]\n'
)


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path, JWT)


def encode(value):
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def handmade(header, sign=lambda _: b"", claims=None):
    signed = f"{encode(header)}.{encode(make_claims() if claims is None else claims)}"
    return f"Authorization: Bearer {signed}.{encode(sign(signed.encode()))}"


def sign_with(key):
    return lambda data: jws.JWSRegistry.algorithms["RS256"].sign(data, key)


def test_user_replaces_the_token_in_the_stored_message(node):
    assert node.request(bearer(), *FORGED, "Connection: Crowd-Subject").status == 200
    (message,) = node.log.messages
    assert (verified_user(message), producer_name(message)) == (ALICE, "jwt")
    assert not any(text in node.log.submitted[0][1] for text in (b"Bearer", b"mallory"))


def test_token_is_stored_on_request(tmp_path):
    node, header = Node(tmp_path, f"{JWT}jwt.forward_token = true"), bearer()
    node.request(header)
    assert tuple(header.encode().split(b": ")) in node.log.messages[0].headers


@pytest.mark.parametrize(
    ("settings", "line"),
    [
        ("", "POST /leads"),
        (PASS_THROUGH, "POST /leads"),
        (PASS_THROUGH + JWT, "GET /leads"),
        (f'{JWT}reads = "proxy"\nupstream = "http://api.test"', "GET /leads"),
    ],
)
def test_identity_headers_cannot_be_forged_on_any_route(tmp_path, settings, line):
    node = Node(tmp_path, settings)
    node.send(bearer(), *FORGED, line=line, body=b"")
    assert b"mallory" not in (node.proxied_request() if settings else node.log.submitted[0][1])


@pytest.mark.parametrize(
    ("changes", "problem", "detail"),
    [
        ({"exp": int(time.time()) - 6}, EXPIRED, "new token"),
        ({"exp": None}, INVALID, "exp"),
        ({"exp": "never"}, INVALID, "exp"),
        ({"nbf": int(time.time()) + 86_400}, INVALID, "nbf"),
        ({"iss": ISSUER + "/"}, INVALID, "jwt.issuer"),
        ({"iss": [ISSUER]}, INVALID, "jwt.issuer"),
        ({"aud": AUDIENCE + ".evil"}, INVALID, "jwt.audience"),
        ({"aud": []}, INVALID, "jwt.audience"),
        ({"aud": None, "sub": None}, INVALID, "jwt.audience"),
        *(
            ({"sub": each}, INVALID, "sub")
            for each in (None, "", 7, "a\r\nX: y", "bob ", "a" * 256)
        ),
        ({"cnf": {"jkt": "a"}}, INVALID, "cnf"),
    ],
)
def test_invalid_claims_get_401_without_a_fetch(node, changes, problem, detail):
    for key in KEY, NEXT_KEY:
        response = node.request(bearer(key, **changes))
        assert problem_of(response) == problem
        assert detail in json.loads(response.body)["detail"]
        assert b'error="invalid_token"' in response.fields[b"www-authenticate"]
    assert not node.log.submitted


def test_audience_list_leeway_and_extra_header_parameters_are_accepted(node):
    assert node.request(bearer(aud=["other", AUDIENCE], exp=time.time() - 1)).status == 200
    header = {"alg": "RS256", "kid": KEY.kid, "typ": "at+jwt", "nonce": "n" * 2_000}
    assert node.request(handmade(header, sign_with(KEY))).status == 200


@pytest.mark.parametrize(
    "header",
    [
        handmade({"alg": "none", "kid": KEY.kid}),
        handmade({"alg": "RS256", "kid": KEY.kid}),
        handmade({"alg": "ES256", "kid": KEY.kid}, sign_with(KEY)),
        handmade({"alg": "HS256", "kid": KEY.kid}, lambda data: hmac.digest(KEY.as_pem(private=False), data, "sha256")),
        handmade({"alg": "RS256", "kid": KEY.kid, "jwk": NEXT_KEY.as_dict(private=False)}, sign_with(NEXT_KEY)),
        handmade({"alg": "RS256", "kid": KEY.kid, "crit": ["kid"]}, sign_with(KEY)),
        handmade({"alg": "RS256", "kid": KEY.kid}, claims=b"[" * 5_000),
        handmade(["alg"]),
        handmade(b"[" * 5_000),
        "Authorization: Bearer opaque",
        "Authorization: Bearer",
        f"{bearer()}\r\n{bearer(sub='bob')}",
    ],
    ids=range(12),
)  # fmt: skip
def test_forged_or_malformed_token_gets_401(node, header):
    client = node.send(header)
    node.serve_issuer(INTERVAL_MIN_S)
    assert problem_of(node.response_to(client)) == INVALID
    assert not node.log.submitted


def test_random_tokens_are_rejected_without_an_internal_error(node):
    rng = random.Random(1)
    values = [
        None,
        True,
        1,
        1e308,
        "",
        "RS256",
        "Ed25519",
        KEY.kid,
        [],
        [[]],
        {},
        {"a": 1},
        "\ud800",
    ]
    names = ["alg", "kid", "typ", "jwk", "jku", "x5c", "b64", "iss", "aud", "sub", "exp", "nbf"]
    for _ in range(500):
        header, claims = {"alg": "RS256", "kid": KEY.kid}, make_claims()
        for _ in range(rng.randint(1, 3)):
            rng.choice([header, claims])[rng.choice(names)] = rng.choice(values)
        client = node.send(handmade(header, lambda _: rng.randbytes(256), claims))
        node.serve_issuer(0 if client.responses else 5)
        assert client.statuses == [401]


@pytest.mark.filterwarnings("ignore:EdDSA is deprecated")
@pytest.mark.parametrize(
    ("algorithm", "key"),
    [
        ("PS256", NEXT_KEY),
        ("ES256", ECKey.generate_key("P-256")),  # these have no key id
        ("EdDSA", OKPKey.generate_key("Ed25519")),
    ],
)
def test_public_key_algorithms(node, algorithm, key):
    node.publish(KEY, key)
    client = node.send(bearer(key, algorithm))
    node.serve_issuer(5)
    assert node.response_to(client).status == 200


@pytest.mark.filterwarnings("ignore:Key size")
def test_key_set_keeps_only_strong_public_signing_keys():
    public = NEXT_KEY.as_dict(private=False)
    unusable = [
        {"kty": "oct", "k": "c2VjcmV0"}, {}, {"kty": []}, public | {"use": "enc"}, public | {"n": 1},
        public | {"alg": "RSA-OAEP"}, {"kty": "EC", "crv": "P-256", "x": "AA", "y": "AA"},
        RSAKey.generate_key(1024).as_dict(private=False),
    ]  # fmt: skip
    document = json.dumps({"keys": unusable + key_set(KEY)["keys"]}).encode()
    assert [key.kid for key in parse_key_set(document)] == [KEY.kid]


def test_missing_token_gets_a_challenge_and_large_bodies_are_not_read(node):
    response = node.request("Authorization: Basic YTpi")
    assert problem_of(response) == (401, "no-credential")
    assert response.fields[b"www-authenticate"] == b'Bearer realm="crowd"'
    assert problem_of(node.request(bearer(exp=1), length=99_000)) == EXPIRED


@pytest.mark.parametrize("settings", ["", "jwt.forward_token = true", 'wait = "5 s"'])
def test_idempotency_key_belongs_to_the_user_not_the_token(tmp_path, settings):
    node = Node(tmp_path, JWT + settings)
    for number, subject in enumerate(["alice", "alice", "bob"]):
        token = bearer(sub=subject, jti=str(number))
        node.send(token, "Idempotency-Key: 1", "Prefer: wait=5", f"Cookie: a={number % 2}")
    first, retry, other_user = (each[:KEY_ID_BYTES] for each in node.log.digests)
    assert first == retry != other_user


def test_every_message_of_a_bulk_request_has_the_user(tmp_path):
    node = Node(tmp_path, f"{JWT}bulk = true")
    for subject in "alice", "bob":
        headers = "Content-Type: application/x-ndjson", "Idempotency-Key: 1"
        node.send(bearer(sub=subject), *headers, body=b"1\n2\n")
    assert [verified_user(message) for message in node.log.groups[0]] == [ALICE, ALICE]
    assert len(set(node.log.keys)) == 2


def test_rate_limit_belongs_to_the_user(tmp_path):
    node = Node(tmp_path, f'{JWT}rate = "1/min"')
    tokens = bearer(jti="1"), bearer(jti="2"), bearer(sub="bob")
    assert [node.request(each).status for each in tokens] == [200, 429, 200]


def test_waiting_for_a_key_counts_once_against_the_address(tmp_path):
    node = Node(tmp_path, f'{JWT}rate = {{ limit = "1/min", burst = 1, by = "address" }}')
    node.publish(NEXT_KEY)
    client = node.send(bearer(NEXT_KEY))
    node.serve_issuer(5)
    assert node.response_to(client).status == 200


@pytest.mark.parametrize(
    ("require", "headers", "stored"),
    [
        ("all", [bearer(), "X-Api-Key: sesame"], ("shop", ALICE)),
        ("all", [bearer()], None),
        ("all", ["X-Api-Key: sesame"], None),
        ("any", [bearer(), "X-Api-Key: sesame"], ("jwt", ALICE)),
        ("any", [bearer()], ("jwt", ALICE)),
        ("any", ["X-Api-Key: sesame"], ("shop", None)),
        ("any", [bearer(exp=1), "X-Api-Key: sesame"], None),
        ("any", [], None),
    ],
    ids=range(8),
)
@pytest.mark.parametrize("size", [2, 20_000])
def test_token_combines_with_api_keys(tmp_path, require, headers, stored, size):
    node = Node(tmp_path, f'{JWT}{API_KEY}require = "{require}"')
    assert node.request(*headers, body=b"1" * size).status == (200 if stored else 401)
    for message in node.log.messages:
        assert (producer_name(message), verified_user(message)) == stored
        assert not {b"Authorization", b"X-Api-Key"} & dict(message.headers).keys()


def test_preflight_needs_no_token_and_page_can_read_the_401(tmp_path):
    node = Node(tmp_path, f'{JWT}cors.origins = "https://shop.example"')
    origin = "Origin: https://shop.example"
    preflight = node.request(
        origin, "Access-Control-Request-Method: POST", line="OPTIONS /leads", body=b""
    )
    assert b"Authorization" in preflight.fields[b"access-control-allow-headers"]
    assert b"access-control-allow-origin" in node.request(origin, bearer(exp=1)).fields


def test_status_query_needs_a_token_and_waits_for_its_key(node):
    query = {"line": "GET /.crowd/messages/0123abcd-0000000000000005", "body": b""}
    assert node.request(**query).status == 401
    node.publish(NEXT_KEY)
    client = node.send(bearer(NEXT_KEY), **query)
    node.serve_issuer(5)
    assert client.statuses == [200]


@pytest.mark.parametrize("size", [2, 300_000])
def test_pass_through_request_waits_for_its_key(tmp_path, size):
    node = Node(tmp_path, PASS_THROUGH + JWT)
    unknown = node.send(bearer(NEXT_KEY), body=b"1" * size)
    node.serve_issuer(5)
    assert (unknown.statuses, node.upstream.connecting_to) == ([401], [])

    node.publish(NEXT_KEY)
    node.send(bearer(NEXT_KEY), body=b"1" * size)
    assert not node.upstream.connecting_to
    node.serve_issuer(5)
    head, _, body = node.proxied_request().partition(b"\r\n\r\n")
    assert (b"Crowd-Subject: alice" in head, b"Bearer" in head, len(body)) == (True, False, size)


def test_nothing_is_stored_while_an_older_member_could_deliver_it(node):
    node.log.log_format_version = 3
    response = node.request(bearer())
    assert (response.status, node.log.submitted) == (503, [])
    assert b"log format 4" in response.body
