"""A second user of an idempotency key never gets 200 for a request that was not stored."""

from __future__ import annotations

import pytest

from crowd.cli import main
from crowd.ledger.idempotency import IdempotencyTable
from crowd.model.client_identity import hash_user
from crowd.model.idempotency import (
    MISMATCH,
    bind_to_user,
    pack_idempotency_key,
    unpack_duplicate_message_ranges,
)
from tests.unit.node.test_kept_keys import check
from tests.unit.producers.access_control import JWT, Node, bearer
from tests.unit.producers.conftest import Producer
from tests.unit.producers.test_key_scope import api_keys

ALICE, BOB = "Cookie: s=alice", "Cookie: s=bob"
GATE = api_keys("a") + 'key_from = "header:X-Gate"\n'
KEEP_HOST = '[[consumer]]\nname = "api"\nurl = "http://api.test"\nkeep_host = true\n'
CLUSTER = """
[cluster]
name = "test"
peers = { a = "node-a.test:2106", b = "Node-B.test:2106", c = "10.0.0.3:2106" }
certificate = "a.pem"
private_key = "a.key"
ca_file = "ca.pem"
"""
RESEMBLE_INCIDENTAL = (
    "Content-Profile", "Content-Disposition", "Accept-Profile", "X-Signature-Key-Id", "Sec-Username",
    "X-Envoy-Original-Host",
)  # fmt: skip
UUID = "c0dd0682-34eb-492f-a8a0-8dcc1989ba44"


def keys_of(node, header, key="order-1"):
    """Send a request with `header`, and return the keys that the node proposes."""
    host = "" if header.startswith("Host") else "Host: a\r\n"
    Producer(node.server.buildProtocol(None)).send(
        f"POST /leads HTTP/1.1\r\n{host}{header}\r\nIdempotency-Key: {key}\r\nX-Gate: a\r\n"
        "Content-Type: application/json\r\nContent-Length: 5\r\n\r\n[1,2]".encode()
    )
    node.reactor.advance(0)
    return node.log.keys.pop() if node.log.keys else pack_idempotency_key(0, node.log.digests.pop())


def is_duplicate(first, second, log_format=5):
    """Return whether `second` is acknowledged and not refused. It must not be stored."""
    table = IdempotencyTable()
    table.deduplicate_batch(first, 1, 0, log_format)
    omitted = table.deduplicate_batch(second, 3, 0, log_format)
    assert table.find_duplicates(second, 0, log_format) == omitted
    ((_, _, position),) = unpack_duplicate_message_ranges(omitted)
    return position != MISMATCH


@pytest.mark.parametrize("bulk", ["", "bulk = true\n"])
@pytest.mark.parametrize(
    ("settings", "alice", "bob"),
    [
        ("", ALICE, BOB),
        ("", "Accept: */*", BOB),
        ("", ALICE, "Accept: */*"),
        ("", "X-User-Id: 1", "X-User-Id: 2"),
        ("", "X-Mandant: 1", "X-Mandant: 2"),
        *(("", f"{name}: 1", f"{name}: 2") for name in RESEMBLE_INCIDENTAL),
        ("", 'Signature: keyId="a",signature="1"', 'Signature: keyId="b",signature="1"'),
        ("", 'Signature-Input: s=();keyid="a"', 'Signature-Input: s=();keyid="b"'),
        ("", "X-Store: 1", "Accept: */*"),
        ("", "X-SSL-Fingerprint: 1", "X-SSL-Fingerprint: 2"),
        ("", "Cf-Access-Client-Id: 1", "Cf-Access-Client-Id: 2"),
        ("", "Origin: https://a.test", "Origin: https://b.test"),
        ("", "Host: a.test", "Host: b.test"),
        (KEEP_HOST, "Host: a.test", "Host: b.test"),
        (GATE, "Authorization: Token 1", "Authorization: Token 2"),
    ],
)
def test_another_user_is_refused_and_the_first_can_retry(tmp_path, bulk, settings, alice, bob):
    node = Node(tmp_path, bulk + settings)
    stored = keys_of(node, alice)
    assert not is_duplicate(stored, keys_of(node, bob))
    assert is_duplicate(stored, keys_of(node, alice))


@pytest.mark.parametrize(
    ("settings", "first", "retry"),
    [
        ("", "Cookie: s=1; t=2", "Cookie: _ga=2; t=2\r\ncookie: AWSALB=3;s=1"),
        ("", "X-Forwarded-Host: untrusted-a.test", "X-Forwarded-Host: untrusted-b.test"),
        (KEEP_HOST, "Host: 10.0.0.1:2104", "Host: [::1]:2114"),
        ("", "Cookie: s=1", "Cookie: s=1; lb=2; _a4f79=3; SRV=4; route=5"),
        ("", 'Signature: keyId="a",signature="1"', 'Signature: keyId="a",signature="2"'),
        ("compare_users = false\n", ALICE, BOB),
    ],
)
def test_retry_may_differ_in_what_identifies_nobody(tmp_path, settings, first, retry):
    node = Node(tmp_path, settings)
    assert is_duplicate(keys_of(node, first), keys_of(node, retry))


@pytest.mark.parametrize(
    "name",
    ["User-Agent", "Accept-Encoding", "Prefer", "Referer", "Date", "X-Request-Id", "X_Correlation_ID",
     "Traceparent", "X-B3-SpanId", "X-Amzn-Trace-Id", "X-Datadog-Parent-Id", "Baggage", "CF-Ray",
     "X-Envoy-Attempt-Count", "X-Stainless-Retry-Count", "Amz-Sdk-Request", "X-Request-Start", "DPoP",
     "X-GitHub-Delivery", "Stripe-Signature", "X-CSRF-Token", "X-Forwarded-For", "True-Client-IP",
     "X-App-Version", "Via", "MS-CV", "X-Client-Port", "X-Gitlab-Webhook-UUID", "Sec-Fetch-User"],
)  # fmt: skip
def test_retry_may_differ_in_a_header_of_its_attempt(tmp_path, name):
    node = Node(tmp_path, "")
    assert is_duplicate(keys_of(node, f"{name}: 1"), keys_of(node, f"{name}: 2"))


def test_retry_may_move_between_the_names_of_nodes(tmp_path):
    node = Node(tmp_path, CLUSTER, 'name = "a"')
    stored = keys_of(node, "Host: node-a.test:2104")
    assert is_duplicate(stored, keys_of(node, "Host: NODE-B.test"))
    assert is_duplicate(stored, keys_of(node, "Host: node-b:2104"))
    assert is_duplicate(stored, keys_of(node, "Host: 10.0.0.3:2104"))
    assert not is_duplicate(stored, keys_of(node, "Host: tenant.test:2104"))


def test_verified_user_is_refused_for_another_tenant(tmp_path):
    node = Node(tmp_path, JWT)
    first, second = (keys_of(node, f"{bearer()}\r\nX-Mandant: {each}") for each in "12")
    assert not is_duplicate(first, second)


def test_verified_user_may_refresh_its_token_and_cookie(tmp_path):
    node = Node(tmp_path, JWT + "jwt.forward_token = true\n")
    assert is_duplicate(keys_of(node, bearer()), keys_of(node, f"{bearer(jti='2')}\r\n{ALICE}"))


@pytest.mark.parametrize(
    ("key", "is_random"),
    [(UUID, True), (f'"{UUID.upper()}"', True), (UUID.replace("-4", "-7"), True),
     (UUID.replace("-4", "-5"), False), (f"vote-{UUID}", False)],
)  # fmt: skip
def test_random_key_survives_a_new_session(tmp_path, key, is_random):
    node = Node(tmp_path, "")
    assert is_duplicate(keys_of(node, ALICE, key), keys_of(node, BOB, key)) == is_random


def test_tenants_may_not_share_a_random_key(tmp_path):
    node = Node(tmp_path, "")
    stored = keys_of(node, f"X-Tenant-Id: 1\r\n{ALICE}", UUID)
    assert is_duplicate(stored, keys_of(node, f"X-Tenant-Id: 1\r\n{BOB}", UUID))
    assert not is_duplicate(stored, keys_of(node, f"X-Tenant-Id: 2\r\n{ALICE}", UUID))


def test_only_the_host_in_forwarded_identifies_a_tenant():
    def hashed(value):
        return hash_user([(b"Forwarded", value)], {b"node.test"})

    assert hashed(b"for=a;host=a.test") == hashed(b'for=b;Host="a.test"') != hashed(b"host=b.test")
    assert hashed(b'host="node.test:2104"') == hashed(b"host=10.0.0.1") == hashed(b"for=a")


def test_retry_is_a_duplicate_if_only_one_attempt_is_bound(tmp_path):
    node = Node(tmp_path, "")
    bound = keys_of(node, ALICE)
    node.log.log_format_version = 4
    unbound = keys_of(node, ALICE)
    assert unbound == keys_of(node, BOB)
    assert is_duplicate(unbound, bound)
    assert is_duplicate(bound, unbound)  # at a node that has not applied the new format yet
    assert not is_duplicate(unbound, bound, log_format=4)  # as 0.4.0 computes it


def test_bound_digest_is_the_same_in_every_version():
    headers = [(name, b"a=1") for name in (b"Cookie", b"Host", b"X-User", b"Authorization", b"X-A")]
    bound = bind_to_user(bytes(16), hash_user(headers))
    assert bound.hex() == "0000000000000001c853812f7eb18dde"


@pytest.mark.parametrize("record", [{}, {"kept_keys": None}], ids=["current", "0.4.0"])
@pytest.mark.parametrize("option", ["", "compare_users = false\n"])
def test_check_notes_the_change_without_failing_strict(tmp_path, capsys, record, option):
    text = f'[[route]]\npath = "/a"\n{option}{KEEP_HOST}on_redirect.success = ["none"]\n'
    check(tmp_path, text, text, **record)
    assert main(["check", "--strict", str(tmp_path / "node.toml")]) == 0
    assert ("compare_users" in capsys.readouterr().err) == bool(record and not option)
