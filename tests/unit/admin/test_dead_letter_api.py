"""`/api/dead`: listing, showing, replaying and purging letters through an in-memory admin port."""

from __future__ import annotations

import base64
import gzip
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import succeed

from crowd.admin.api.dead_letters import (
    BODY_PREVIEW_BYTES_MAX,
    DeadLetterApi,
    stored_message_to_json,
)
from crowd.admin.ops.dead_letters import DeadLetterFilter
from crowd.model.credential_mask import CredentialMask
from crowd.model.errors import ChangeRefusedError, UnknownDeadLetterError, UnknownJobError
from crowd.model.message import ConsumerId, Message, encode_message, make_waiting_client_header
from tests.unit.admin.port import AUTH, BEARER, JSON, admin_site, http_client, problem

MESSAGE = Message(
    b"POST", b"/leads?x=1", ((b"Host", b"h"), (b"X-Odd", b"\xe9")), b'{"a": "\xc3\xa9"}\n',
    7, b"127.0.0.1", b"http",
)  # fmt: skip


class Letters:
    """Fake that records requests. It has letter 7, and letter 8 without its payload."""

    def __init__(self):
        self.calls = []
        self.stored = encode_message(MESSAGE)
        self.refusal = None

    def message_position(self, message_id):
        return int(message_id[9:], 16) if message_id.startswith("0123abcd") else None

    def list_dead_letter_page(self, selection, after, limit):
        self.calls.append(("page", selection, after, limit))
        return [{"number": 7}], 7

    def describe_dead_letter_by_number(self, number):
        if number not in {7, 8}:
            raise UnknownDeadLetterError(f"found no letter {number}")
        return {"number": number, "words": "bad s3cret-123"}

    def fetch_payload(self, number):
        return succeed(self.stored if number == 7 else None)

    def job_warnings(self, letters, to):
        return [f"{to} ignores its routes"] if to else []

    def discard_warnings(self, letters, to):
        return [f"{to} discards them"] if to else []

    def start_replay_job(self, letters, *, to, rate, force):
        if self.refusal is not None:
            raise self.refusal
        self.calls.append(("replay", letters, to, rate))
        return 3

    def start_purge_job(self, letters, *, rate):
        self.calls.append(("purge", letters, rate))
        return 4

    def describe_jobs(self):
        return [{"order": 3}]

    def stop_job(self, order):
        if order != 3:
            raise UnknownJobError(f"found no order {order}")
        self.calls.append(("stop", order))


def describe(stored):
    return stored_message_to_json(stored, CredentialMask())


@pytest.fixture
def letters():
    return Letters()


@pytest.fixture
def send(letters):
    return http_client(admin_site(DeadLetterApi(letters, letters, AUTH, CredentialMask())))


def get(send, path):
    status, _, body = send(path, headers=(BEARER,))
    assert status == 200
    return json.loads(body)


def post(send, path, value, headers=(BEARER, JSON)):
    body = value if isinstance(value, bytes) else json.dumps(value).encode()
    return send(path, "POST", headers=headers, body=body)


def test_letters_are_paginated_and_filtered(send, letters):
    assert get(send, "/api/dead") == {"letters": [{"number": 7}], "next": 7}
    get(send, "/api/dead?consumer=audit&reason=age&state=dead&after=7&limit=1000"
        "&since=2026-11-24T12:00:00Z&until=2026-11-24T13:00:00.000001%2B01:00")  # fmt: skip
    noon_us = 1_795_521_600_000_000
    assert letters.calls == [
        ("page", DeadLetterFilter(), 0, 100),
        ("page", DeadLetterFilter("audit", "age", "dead", noon_us, noon_us + 1), 7, 1000),
    ]


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("limit=0", "limit: found '0'; expected an integer from 1 to 1,000"),
        ("limit=1001", "limit: found '1001'"),
        ("limit=", "limit: found ''"),
        ("limit=%C2%B2", "limit: found "),
        ("after=-1", "after: found '-1'"),
        ("after=" + "9" * 5_000, "after: found '999"),
        ("state=gone", "state: found 'gone'; expected one of waiting, delivered"),
        ("reason=x", "reason: found 'x'"),
        ("since=yesterday", "since: found 'yesterday'; expected a time with a time zone"),
        ("since=2026-11-24T12:00:00", "since: found '2026-11-24T12:00:00'"),
        ("consumer=a&consumer=b", "consumer: the parameter is given 2 times"),
        ("color=red", "'color': unknown query parameter"),
        ("%FF=red", "unknown query parameter"),
    ],
)
def test_invalid_query_returns_400(send, letters, query, text):
    status, kind, detail = problem(send(f"/api/dead?{query}", headers=(BEARER,)))
    assert (status, kind) == (400, "bad-query")
    assert text in detail
    assert letters.calls == []


def test_a_letter_is_shown_with_its_message(send):
    described = get(send, "/api/dead/7")
    assert described["letter"] == {"number": 7, "words": "bad s3cret-123"}
    message = described["message"]
    assert (message["method"], message["target"]) == ("POST", "/leads?x=1")
    assert message["headers"] == [["Host", "h"], ["X-Odd", "é"]]
    assert base64.b64decode(message["body"]) == MESSAGE.body
    assert message["text"] == '{"a": "é"}\n'
    assert message["body_bytes"] == len(MESSAGE.body)


def test_error_is_also_shown_without_the_requests_credentials(send, letters):
    letters.stored = encode_message(Message(b"GET", b"/?key=s3cret-123", (), b"", 7, b"", b"http"))
    assert get(send, "/api/dead/7")["masked_error"] == "bad REDACTED"


def test_unknown_letter_returns_404_and_unreadable_letter_503(send, letters):
    assert problem(send("/api/dead/9", headers=(BEARER,)))[:2] == (404, "unknown-letter")
    assert problem(send("/api/dead/8", headers=(BEARER,)))[:2] == (503, "not-here")
    letters.stored = b"no message"
    assert problem(send("/api/dead/7", headers=(BEARER,)))[:2] == (503, "not-here")
    assert send("/api/dead/x", headers=(BEARER,))[0] == 404


@given(st.binary(max_size=200))
def test_any_body_is_shown_as_json(body):
    described = describe(encode_message(Message(b"P", b"/", (), body, 0, b"", b"http")))
    assert json.loads(json.dumps(described)) == described
    assert base64.b64decode(described["body"]) == body
    assert (
        described.get("text", body.decode("utf-8", "replace")).encode() == body
        or "text" not in described
    )


@pytest.mark.parametrize(
    "text",
    ["12\u00a0€", "👨\u200d👩\u200d👧", "\u200fמשה", "\ufeff{}", "Donau\u00addampf", "a\tb\r\n"],
)
def test_unicode_formatting_characters_count_as_text(text):
    body = text.encode()
    described = describe(encode_message(Message(b"P", b"/", (), body, 0, b"", b"http")))
    assert described["text"] == text


def test_internal_wait_marker_is_not_shown_as_a_header():
    headers = ((b"X-A", b"b"), make_waiting_client_header(ConsumerId(1)))
    described = describe(encode_message(Message(b"P", b"/", headers, b"", 0, b"", b"http")))
    assert described["headers"] == [["X-A", "b"]]


def test_large_body_is_truncated():
    body = b"x" * (BODY_PREVIEW_BYTES_MAX + 1)
    described = describe(encode_message(Message(b"P", b"/", (), body, 0, b"", b"http")))
    assert described["body_bytes"] == BODY_PREVIEW_BYTES_MAX + 1
    assert len(base64.b64decode(described["body"])) == BODY_PREVIEW_BYTES_MAX
    assert "text" not in described


def test_letters_are_replayed_and_purged(send, letters):
    status, _, body = post(send, "/api/dead/replay", {"letters": [9, 7, 7]})
    assert (status, json.loads(body)) == (202, {"asked": "replay", "order": 3})
    selection = {"consumer": "audit", "all": True, "reason": "age", "since": "1970-01-01T00:00:01Z"}
    *_, body = post(send, "/api/dead/replay", {**selection, "to": "other", "rate": "50/s"})
    assert json.loads(body)["warnings"] == ["other ignores its routes", "other discards them"]
    assert post(send, "/api/dead/purge", {**selection, "state": "parked"})[0] == 202
    assert letters.calls == [
        ("replay", (7, 9), None, None),
        ("replay", DeadLetterFilter("audit", "age", None, 1_000_000), "other", 50.0),
        ("purge", DeadLetterFilter("audit", "age", "parked", 1_000_000), None),
    ]


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "the body is empty"),
        ({}, "no dead letters selected"),
        ({"all": True}, "no dead letters selected"),
        ({"consumer": "audit"}, "no dead letters selected"),
        ({"letters": []}, "letters"),
        ({"letters": [0]}, "letters"),
        ({"letters": ["7"]}, "letters"),
        ({"letters": [2**63]}, "letters"),
        ({"letters": list(range(1, 1026))}, "letters"),
        ({"letters": [7], "all": True}, "either by number or by filter"),
        ({"letters": [7], "consumer": "audit"}, "either by number or by filter"),
        ({"letters": [7], "rate": "fast"}, "invalid rate"),
        ({"letters": [7], "rate": "0/s"}, "invalid rate"),
        ({"letters": [7], "rate": "9999999/s"}, "at most 1000000/s"),
        ({"consumer": "audit", "all": True, "state": "gone"}, "state"),
        ({"consumer": "audit", "all": True, "since": "x"}, "since: found 'x'"),
        ({"letter": [7]}, "letter"),
    ],
)
def test_invalid_selection_returns_400_and_changes_nothing(send, letters, body, text):
    for path in ("/api/dead/replay", "/api/dead/purge"):
        status, kind, detail = problem(post(send, path, body))
        assert (status, kind) == (400, "bad-change")
        assert text in detail
    assert letters.calls == []


def test_purge_with_target_and_replay_of_parked_letter_are_rejected(send, letters):
    response = post(send, "/api/dead/purge", {"letters": [7], "to": "other"})
    assert problem(response)[1:] == ("bad-change", "to: valid only for a replay, not for a purge")
    letters.refusal = ChangeRefusedError("found letter 7 parked")
    response = post(send, "/api/dead/replay", {"letters": [7]})
    assert problem(response) == (409, "change-refused", "found letter 7 parked")
    assert letters.calls == []


def test_letter_jobs_are_listed_and_stopped(send, letters):
    assert get(send, "/api/dead/orders") == {"orders": [{"order": 3}]}
    assert send("/api/dead/orders/3", "DELETE", headers=(BEARER,))[0] == 202
    response = send("/api/dead/orders/4", "DELETE", headers=(BEARER,))
    assert problem(response)[:2] == (404, "unknown-order")
    assert letters.calls == [("stop", 3)]


@pytest.mark.parametrize(
    ("path", "method"),
    [
        ("/api/dead", "GET"), ("/api/dead/7", "GET"), ("/api/dead/9", "GET"),
        ("/api/dead/orders", "GET"), ("/api/dead/orders/3", "DELETE"),
        ("/api/dead/replay", "POST"), ("/api/dead/purge", "POST"),
    ],
)  # fmt: skip
def test_without_the_token_nothing_is_read_or_changed(send, letters, path, method):
    """Letters contain producer data, so reads also require the token."""
    body = b'{"letters": [7]}' if method == "POST" else b""
    assert problem(send(path, method, headers=(JSON,), body=body))[:2] == (401, "no-token")
    foreign = (BEARER, JSON, "Origin: null")
    assert problem(send(path, method, headers=foreign, body=body))[:2] == (403, "foreign-origin")
    assert letters.calls == []


@pytest.mark.parametrize(
    ("body", "decoded"),
    [
        (gzip.compress('{"name": "Zoë"}'.encode()), ('{"name": "Zoë"}', True)),
        (gzip.compress("é".encode() * BODY_PREVIEW_BYTES_MAX), ("é" * (BODY_PREVIEW_BYTES_MAX // 2), False)),
        (gzip.compress(b"x" + "é".encode() * BODY_PREVIEW_BYTES_MAX), ("x" + "é" * (BODY_PREVIEW_BYTES_MAX // 2 - 1), False)),
        (gzip.compress(b"\0\1"), None),
        (gzip.compress(b"hello")[:-1], None),
        (b"not coded at all", None),
    ],
    ids=["whole", "long", "within a character", "no text", "cut", "plain"],
)  # fmt: skip
def test_compressed_body_is_shown_as_decoded_text(body, decoded):
    headers = ((b"content-encoding", b"GZip"),)
    described = describe(encode_message(Message(b"P", b"/", headers, body, 0, b"", b"http")))
    if decoded is None:
        assert "decoded" not in described
    else:
        text, is_whole = decoded
        assert described["decoded"] == {"coding": "gzip", "text": text, "is_whole": is_whole}
    assert ("text" in described) == (body == b"not coded at all")
