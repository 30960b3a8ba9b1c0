"""API key authentication: identifying the producer, key locations and header removal."""

from __future__ import annotations

import base64
import random
from hashlib import sha256

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.config.policy import (
    AdmissionPolicy,
    ApiKeyPolicy,
    CertificatePolicy,
    ContentPolicy,
    CorsPolicy,
    RateLimitPolicy,
    SignaturePolicy,
)
from crowd.producers.admission.api_keys import ApiKeyAuthenticator
from crowd.producers.admission.checks import EARLY_BYTES, RouteAdmissionChecker
from crowd.producers.admission.verdict import (
    AdmittedRequest,
    RejectionReason,
    RequestRejection,
    RequestToCheck,
)

KEY, OTHER = b"crowd_one", b"crowd_two"


def hashed(*keys):
    return tuple(sha256(key).hexdigest() for key in keys)


PRODUCERS = (
    ApiKeyPolicy("shop-a", hashed(KEY, b"crowd_old")),
    ApiKeyPolicy("shop-b", hashed(OTHER)),
)
EVERYWHERE = ("bearer", "basic", "header:x-api-key")


def request_for(*headers, body=b"x"):
    return RequestToCheck(b"POST", [(b"Host", b"h"), *headers], body, b"192.0.2.7", 0.0, 0.0)


def basic(text):
    return b"Authorization", b"Basic " + base64.b64encode(text)


def known(*headers, places=EVERYWHERE):
    return ApiKeyAuthenticator(PRODUCERS, places, 1_024).authenticate(request_for(*headers))


@pytest.mark.parametrize(
    ("field", "name"),
    [
        ((b"Authorization", b"Bearer " + KEY), "shop-a"),
        ((b"authorization", b"bEARER  " + KEY + b" "), "shop-a"),
        ((b"Authorization", b"Bearer crowd_old"), "shop-a"),
        ((b"Authorization", b"Bearer " + OTHER), "shop-b"),
        (basic(b"shop-b:" + OTHER), "shop-b"),
        (basic(OTHER + b":"), "shop-b"),
        ((b"X-API-Key", KEY), "shop-a"),
    ],
)
def test_api_key_identifies_producer_and_is_removed(field, name):
    found = known(field, (b"X-After", b"1"))
    assert (found.name, found.headers) == (name, [(b"Host", b"h"), (b"X-After", b"1")])
    assert (found.user, len(found.credential)) == ("", 32)


@pytest.mark.parametrize(
    "field",
    [
        (b"Authorization", b"Bearer"),
        (b"Authorization", b"Bearer "),
        (b"Authorization", b"Bearer crowd_on"),
        (b"Authorization", b"Bearer " + hashed(KEY)[0].encode()),
        (b"Authorization", b"Bearer \xff"),
        (b"X-Api-Key", b""),
        basic(b"shop-b:" + KEY),
        basic(b":" + KEY),
        basic(b"\0:" + KEY),
        basic(b"shop-a"),
        basic(b"shop-a:"),
        basic(KEY + b":password"),
        (b"Authorization", b"Basic c2hvcC1h!"),
    ],
)
def test_every_wrong_key_gets_same_response(field):
    """An attacker learns nothing from how a guess is rejected."""
    refused = known(field)
    assert refused.reason is RejectionReason.UNKNOWN_CREDENTIAL
    assert refused == known((b"X-Api-Key", b"nothing like a key"))


def test_empty_key_is_always_rejected():
    """This holds even if the hash of the empty key is configured, which `crowd check` rejects."""
    keys = ApiKeyAuthenticator([ApiKeyPolicy("shop", hashed(b""))], EVERYWHERE, 1_024)
    for field in ((b"Authorization", b"Bearer "), (b"X-Api-Key", b""), basic(b"shop:")):
        assert keys.authenticate(request_for(field)).reason is RejectionReason.UNKNOWN_CREDENTIAL


def test_missing_key_response_lists_accepted_schemes():
    refused = known()
    assert refused.reason is RejectionReason.NO_CREDENTIAL
    assert refused.detail == (
        "The API key is missing; expected 'Authorization: Bearer KEY' or 'Authorization: Basic' with a key "
        "or a key in x-api-key"
    )
    assert refused.headers == (
        (b"WWW-Authenticate", b'Bearer realm="crowd"'),
        (b"WWW-Authenticate", b'Basic realm="crowd", charset="UTF-8"'),
    )
    (only,) = known(places=("header:x-api-key",)).headers
    assert only[0] == b"WWW-Authenticate"


def test_request_with_two_keys_is_rejected():
    """A producer should not need to know which key takes precedence."""
    refused = known((b"Authorization", b"Bearer " + KEY), (b"X-Api-Key", KEY))
    assert (refused.reason, refused.detail) == (
        RejectionReason.UNKNOWN_CREDENTIAL, "The request has several API keys; send one",
    )  # fmt: skip


def test_unrelated_authorization_header_is_forwarded():
    """I9: an Authorization header that crowd does not use for keys belongs to the consumer."""
    digest = (b"Authorization", b"Digest username=x")
    found = known(digest, (b"X-Api-Key", KEY))
    assert found.headers == [(b"Host", b"h"), digest]
    bearer = (b"Authorization", b"Bearer theirs")
    found = known(bearer, (b"X-Api-Key", KEY), places=("header:x-api-key",))
    assert found.headers == [(b"Host", b"h"), bearer]


@given(st.binary(max_size=40), st.sampled_from([b"", b"Bearer ", b"Basic ", b"basic", b"Digest "]))
def test_arbitrary_authorization_value_is_rejected(value, scheme):
    found = known((b"Authorization", scheme + value))
    assert isinstance(found, RequestRejection)


def test_route_without_authentication_admits_anonymously():
    assert RouteAdmissionChecker(AdmissionPolicy("/leads")).check_request(
        request_for()
    ) == AdmittedRequest("", [(b"Host", b"h")])


def test_unauthenticated_large_body_is_rejected_before_reading():
    """This protects memory. A small body is read so that the connection can stay open."""
    admission = RouteAdmissionChecker(
        AdmissionPolicy("/leads", keys=PRODUCERS, key_from=("bearer",))
    )
    stranger, producer = request_for(), request_for((b"Authorization", b"Bearer " + KEY))
    assert admission.check_before_body(stranger, EARLY_BYTES, expects_continue=False) is None
    for size, waits in ((EARLY_BYTES + 1, False), (1, True)):
        assert (
            admission.check_before_body(stranger, size, expects_continue=waits).reason
            is RejectionReason.NO_CREDENTIAL
        )
        assert admission.check_before_body(producer, size, expects_continue=waits) is None
    assert admission.check_request(stranger).reason is RejectionReason.NO_CREDENTIAL
    assert admission.check_request(producer).producer_name == "shop-a"


def test_shortcut_for_routes_with_only_keys_agrees_with_the_full_checks():
    rng = random.Random(1)
    sources = ("bearer", "basic", "header:x-api-key", "query:key")
    names = [b"Authorization", b"authorization", b"X-Api-Key", b"X-A"]
    values = [KEY, OTHER, b"Bearer " + KEY, b"bearer " + OTHER, b"Bearer x", b"Digest a", b""]
    values.append(b"Basic " + base64.b64encode(b"shop-a:" + KEY))
    admitted = 0
    for _ in range(1000):
        key_from = tuple(rng.sample(sources, rng.randint(1, 4)))
        admission = RouteAdmissionChecker(
            AdmissionPolicy("/leads", keys=PRODUCERS, key_from=key_from)
        )
        headers = [(rng.choice(names), rng.choice(values)) for _ in range(rng.randrange(4))]
        request = request_for(*headers)
        verdict = admission.check_request(request)
        expected = verdict if isinstance(verdict, AdmittedRequest) else None
        assert admission.try_api_key_fast_path(request.headers) == expected
        admitted += expected is not None
    assert admitted > 100


@pytest.mark.parametrize(
    "policy",
    [
        {"signature": SignaturePolicy("theirs", "github", ("env:NONE",), 300.0, None)},
        {"certificates": (CertificatePolicy("shop-a", ("dns:a.test",)),), "require": "any"},
        {"cors": CorsPolicy(("*",), (), (), credentials=False, max_age_s=1)},
        {"content": ContentPolicy(("text/plain",), False, 9, False, None, None, 9, 9, 999, 9)},
        {"rate": RateLimitPolicy(1.0, 1, "credential")},
        {"rate": RateLimitPolicy(1.0, 1, "address")},
        {"many": True},
        {"idempotency": "event"},
    ],
    ids="-".join,
)
def test_key_alone_does_not_admit_if_route_has_other_checks(policy):
    admission = RouteAdmissionChecker(
        AdmissionPolicy("/leads", keys=PRODUCERS, key_from=("bearer",), **policy),
        secrets=lambda: [b"s"],
    )
    first = request_for((b"Authorization", b"Bearer " + KEY), (b"Content-Type", b"text/plain"))
    assert admission.try_api_key_fast_path(first.headers) is None
