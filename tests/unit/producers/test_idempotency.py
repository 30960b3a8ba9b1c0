"""``Idempotency-Key``: parsing, the digests passed to the log, and the producer's response."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.model.errors import KeyReusedError
from crowd.model.idempotency import (
    DIGEST_BYTES,
    DIGESTS_BYTES,
    KEY_ID_BYTES,
    DuplicateOfStoredMessage,
)
from crowd.model.key_scope import parse_idempotency_key
from crowd.producers.idempotency import idempotency_sender_hash, pack_key_and_request_digests

UUID = b"8e03978e-40d5-43dd-bc93-6894a57f9324"


@pytest.mark.parametrize(
    ("value", "key"),
    [
        (b'"%s"' % UUID, UUID),
        (UUID, UUID),
        (b'"with space, comma; and semicolon"', b"with space, comma; and semicolon"),
        (rb'"a \"quoted\" \\ one"', rb'a "quoted" \ one'),
        (b"order:7/create", b"order:7/create"),
        (b"'*+", b"'*+"),
        (b"x" * 300, b"x" * 300),
        (b"dGVzdC1vcmRlcg==", b"dGVzdC1vcmRlcg=="),
        (b"{8e03978e-40d5-43dd-bc93-6894a57f9324}", b"{8e03978e-40d5-43dd-bc93-6894a57f9324}"),
        (b"order 4711", b"order 4711"),
        (b'"order 4711"', b"order 4711"),
        (b"cart=12;try=1", b"cart=12;try=1"),
        ("Zürich".encode(), "Zürich".encode()),
        ('"Zürich"'.encode(), "Zürich".encode()),
        ("Zürich".encode("latin-1"), b"Z\xfcrich"),
        (rb'"C:\new"', rb"C:\new"),
        (b'"a", "b"', b'"a", "b"'),
        (b'"a";p=1', b'"a";p=1'),
        (b'"open', b'"open'),
        (b"", b""),
        (b'""', b""),
    ],
)
def test_quoted_or_bare_key_is_parsed(value, key):
    assert parse_idempotency_key((value,)) == key


@pytest.mark.parametrize(
    ("values", "key"),
    [((b"a", b"a"), b"a"), ((b"a", b"b"), b"a, b"), ((b"", b"a"), b"a"), ((b"", b""), b"")],
)
def test_multiple_key_headers_are_combined(values, key):
    assert parse_idempotency_key(values) == key


@given(st.text(st.characters(min_codepoint=32, max_codepoint=126), min_size=1, max_size=255))
def test_any_printable_text_is_a_valid_quoted_key(text):
    quoted = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
    assert parse_idempotency_key((quoted.encode(),)) == text.encode()


@given(st.binary(min_size=1, max_size=30).filter(lambda value: value not in {b'"', b'""'}))
def test_any_nonempty_value_is_a_key(value):
    assert parse_idempotency_key((value,))


PIECES = st.tuples(
    st.sampled_from(["/a", "/ab", ""]), st.sampled_from(["", "b", "shop"]), st.binary(max_size=3),
    st.sampled_from([b"POST", b"PUT"]), st.binary(max_size=3), st.binary(max_size=3),
)  # fmt: skip


@given(PIECES, PIECES)
def test_digests_are_equal_only_for_equal_keys_and_requests(one, other):
    """Shifting the boundaries between the hashed parts must not cause a collision."""
    ours, theirs = pack_key_and_request_digests(*one), pack_key_and_request_digests(*other)
    assert len(ours) == DIGESTS_BYTES
    assert (ours[:DIGEST_BYTES] == theirs[:DIGEST_BYTES]) == (one[:3] == other[:3])
    assert (ours[DIGEST_BYTES:] == theirs[DIGEST_BYTES:]) == (one[3:] == other[3:])


def test_key_owner_is_credential_or_client_address():
    """The owner does not change the part of the digest that identifies the key."""
    owners = {
        idempotency_sender_hash("/a", "", b"192.0.2.1"), idempotency_sender_hash("/a", "", b"192.0.2.2"),
        idempotency_sender_hash("/a", "shop", b"192.0.2.1"), idempotency_sender_hash("/b", "shop", b"192.0.2.1"),
        idempotency_sender_hash("/a", "", b"2001:db8::1"),
    }  # fmt: skip
    assert len(owners) == 5
    assert idempotency_sender_hash("/a", "shop", b"192.0.2.1") == idempotency_sender_hash(
        "/a", "shop", b"192.0.2.2"
    )
    assert idempotency_sender_hash("/a", "", b"2001:db8::1") == idempotency_sender_hash(
        "/b", "", b"2001:db8::2"
    )
    request = ("/a", "", b"k", b"POST", b"/a", b"x")
    plain, owned = (
        pack_key_and_request_digests(*request),
        pack_key_and_request_digests(*request, sender_hash=b"me"),
    )
    assert owned == plain[:KEY_ID_BYTES] + b"me" + plain[DIGEST_BYTES:]


# --- Through the server -------------------------------------------------------------------------


def test_request_without_key_has_no_digests(server, post):
    server.connect().send(post(b"/leads", b"x"))
    assert server.message_log.digests == [b""]


def test_key_is_logged_as_digest_and_stored_unchanged(server, post):
    """I9: the header keeps its case, quotes and position."""
    server.connect().send(post(b"/leads?a=1", b"x", b'idempotency-KEY: "k"', b"X-A: 1"))
    assert server.message_log.digests == [
        pack_key_and_request_digests("/leads", "", b"k", b"POST", b"/leads?a=1", b"x")
    ]
    (message,) = server.message_log.messages
    assert message.headers[1:3] == ((b"idempotency-KEY", b'"k"'), (b"X-A", b"1"))


def test_digest_includes_owner_once_log_supports_owners(server, post):
    field = b"Idempotency-Key: k"
    server.connect().send(post(b"/leads", b"x", field))
    server.message_log.log_format_version = 2
    server.connect().send(post(b"/leads", b"x", field))
    before, since = server.message_log.digests
    assert before[:KEY_ID_BYTES] == since[:KEY_ID_BYTES]
    assert since[KEY_ID_BYTES:DIGEST_BYTES] == idempotency_sender_hash(
        "/leads", "", server.message_log.messages[0].client
    )


def test_quoted_and_bare_are_the_same_key(server, post):
    for field in (b'Idempotency-Key: "k"', b"Idempotency-Key: k", b"Idempotency-Key:   k  "):
        server.connect().send(post(b"/leads", b"x", field))
    assert len(set(server.message_log.digests)) == 1


def test_keys_are_scoped_to_route(server, post):
    """The scope is the route, not the path: another path is a different request, same key."""
    for target in (b"/leads", b"/any/a", b"/any/b"):
        server.connect().send(post(target, b"x", b"Idempotency-Key: k"))
    leads, one, other = server.message_log.digests
    assert leads[:DIGEST_BYTES] != one[:DIGEST_BYTES] == other[:DIGEST_BYTES]
    assert one[DIGEST_BYTES:] != other[DIGEST_BYTES:]


def test_empty_key_is_ignored(server, post):
    """Otherwise a client that forgot to set it would have every request treated as a retry."""
    for field in (b"Idempotency-Key:", b'Idempotency-Key: ""'):
        server.connect().send(post(b"/leads", b"x", field))
    assert server.message_log.digests == [b"", b""]


def test_replay_repeats_first_response_with_replayed_header(server, post):
    producer = server.connect()
    producer.send(post(b"/leads", b"x", b"Idempotency-Key: k") * 2)
    (_, _, first), (_, _, second) = server.message_log.submitted
    first.callback(18)
    second.callback(DuplicateOfStoredMessage(18))
    server.turn()
    one, other = producer.responses
    assert one.fields[b"crowd-message-id"] == b"0123abcd-0000000000000012"
    assert b"idempotent-replayed" not in one.fields
    assert other.fields.pop(b"idempotent-replayed") == b"true"
    assert (other.status, other.body, other.fields) == (one.status, one.body, one.fields)


def test_key_reused_for_different_request_gets_422(server, post):
    producer = server.connect()
    producer.send(post(b"/leads", b"x", b"Idempotency-Key: k"))
    server.message_log.submitted[0][2].errback(
        KeyReusedError("this key came with another request before")
    )
    (answer,) = producer.responses
    assert answer.status == 422
    assert json.loads(answer.body)["type"] == "/problems/idempotency-key-reused"
    assert b"retry-after" not in answer.fields


def test_key_named_in_connection_is_used_but_not_forwarded(server, post):
    """Connection marks the header as addressed to this hop."""
    fields = (b"Connection: idempotency-key", b"Idempotency-Key: k")
    server.connect().send(post(b"/leads", b"x", *fields))
    assert server.message_log.digests == [
        pack_key_and_request_digests("/leads", "", b"k", b"POST", b"/leads", b"x")
    ]
    assert b"Idempotency-Key" not in dict(server.message_log.messages[0].headers)
