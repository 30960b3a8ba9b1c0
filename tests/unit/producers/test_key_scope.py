"""An idempotency key belongs to one client."""

from __future__ import annotations

from hashlib import sha256

import pytest

from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy

ADA, BOB = b"Authorization: Bearer ada", b"Authorization: Bearer bob"
PRODUCER = (ApiKeyPolicy("shop", (sha256(b"secret").hexdigest(),)),)
AS_PRODUCER = b"X-Producer: secret"
POLICIES = {
    "acknowledges": AdmissionPolicy("/leads"),
    "may wait": AdmissionPolicy("/leads", wait_s=10.0),
    "responds": AdmissionPolicy("/leads", wait_s=10.0, answer="upstream"),
    "many": AdmissionPolicy("/leads", many=True),
}


def keys(server, post, *requests):
    """Return the number of distinct digests for one `Idempotency-Key` with these header sets."""
    for headers in requests:
        server.connect().send(post(b"/leads", b"{}", b"Idempotency-Key: k", *headers))
    assert len(server.message_log.digests) == len(requests)
    return len(set(server.message_log.digests))


@pytest.mark.parametrize("policy", POLICIES.values(), ids=POLICIES)
def test_clients_with_other_credentials_have_other_keys(make_server, post, policy):
    server = make_server(policies=[policy])
    assert keys(server, post, [ADA], [BOB], [], [b"X-Api-Key: ada"], [b"X-Api-Key: bob"]) == 5


@pytest.mark.parametrize("policy", POLICIES.values(), ids=POLICIES)
def test_retry_with_the_same_credentials_has_the_same_key(make_server, post, policy):
    first = [ADA, b"Cookie: s=1", b"X-Request-Id: 1"]
    retry = [b"cookie: s=1", b"X-Request-Id: 2", b"authorization: Bearer ada", b"Prefer: wait=1"]
    assert keys(make_server(policies=[policy]), post, first, retry) == 1


@pytest.mark.parametrize(("name", "count"), [("acknowledges", 1), ("may wait", 3), ("responds", 3)])
def test_cookies_count_where_the_response_is_returned(make_server, post, name, count):
    server = make_server(policies=[POLICIES[name]])
    assert keys(server, post, [b"Cookie: s=ada"], [b"Cookie: s=bob"], []) == count


def test_cookies_count_for_a_conditional_write(server, post):
    requests = [[b'If-Match: "1"', cookie] for cookie in (b"Cookie: s=ada", b"Cookie: s=bob")]
    assert keys(server, post, *requests) == 2


@pytest.mark.parametrize(("wait_s", "count"), [(None, 1), (10.0, 2)])
def test_authenticated_producer_shares_its_keys_unless_responses_are_returned(
    make_server, post, wait_s, count
):
    policy = AdmissionPolicy(
        "/leads", keys=PRODUCER, key_from=("header:x-producer",), wait_s=wait_s
    )
    server = make_server(policies=[policy])
    assert keys(server, post, [AS_PRODUCER, ADA], [AS_PRODUCER, BOB]) == count
