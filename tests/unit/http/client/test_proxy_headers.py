"""Header rewriting for proxied requests and their responses."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.http.client.failure import FailureKind
from crowd.http.client.proxy_headers import (
    HEAD_BYTES_MAX,
    HEADERS_MAX,
    build_proxied_response_head,
    build_upstream_request_head,
    decrement_max_forwards,
    parse_visited_node_ids,
)
from crowd.http.client.request import parse_destination
from crowd.model.errors import AttemptFailedError
from crowd.model.message import Message

UPSTREAM = parse_destination("http://api.internal:8080/v1", None)


def read(*headers, method=b"GET", target=b"/leads?a=%2f", body=b""):
    message = Message(method, target, headers, body, 0, b"192.0.2.7", b"https")
    return build_upstream_request_head(message, UPSTREAM, (b"other", b"this"))[0]


def forwarded_lines(*headers, status=200, phrase=b"OK", is_head_request=False):
    return build_proxied_response_head(
        status, phrase, "1.1", list(headers), is_head_request=is_head_request
    )


def test_proxied_request_keeps_header_order_and_case():
    """It gets the same forwarding headers as a delivery, and no Content-Length if it had none."""
    head = read(
        (b"Host", b"crowd.test"), (b"x-UPPER", b"1"), (b"Range", b"bytes=0-9"),
        (b"If-None-Match", b'"a"'), (b"x-UPPER", b"2"), (b"Via", b"1.1 edge"),
    )  # fmt: skip
    assert head == (
        b"GET /v1/leads?a=%2f HTTP/1.1\r\n"
        b"Host: api.internal:8080\r\n"
        b"x-UPPER: 1\r\n"
        b"Range: bytes=0-9\r\n"
        b'If-None-Match: "a"\r\n'
        b"x-UPPER: 2\r\n"
        b"Via: 1.1 edge, 1.1 crowd\r\n"
        b"X-Forwarded-For: 192.0.2.7\r\n"
        b"Forwarded: for=192.0.2.7;host=crowd.test;proto=https\r\n"
        b"X-Forwarded-Host: crowd.test\r\n"
        b"X-Forwarded-Proto: https\r\n"
        b"Crowd-Through: other, this\r\n\r\n"
    )


def test_proxied_body_gets_content_length():
    """The original framing does not matter."""
    assert b"\r\nContent-Length: 3\r\n" in read(body=b"abc")
    assert b"\r\ncontent-length: 0\r\n" in read((b"content-length", b"0"))


def test_crowd_through_headers_are_combined_into_one_list():
    """Several headers with one name form one list (RFC 9110, 5.3)."""
    headers = [(b"crowd-THROUGH", b"a, b"), (b"X", b"y"), (b"Crowd-Through", b" c,,")]
    assert parse_visited_node_ids(headers) == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    ("came", "goes"),
    [
        ([], []),
        ([b"5"], [b"4"]),
        ([b"1"], [b"0"]),
        ([b"010"], [b"9"]),
        ([b"0"], None),
        ([b"000"], None),
        ([b"9" * 5_000], [b"999999999"]),
        ([b""], [b""]),
        ([b"-1"], [b"-1"]),
        ([b"\xb2"], [b"\xb2"]),
        ([b"0", b"0"], [b"0", b"0"]),
    ],
)
def test_max_forwards_is_decremented(came, goes):
    """RFC 9110, 7.6.2. Non-numeric values are forwarded unchanged."""
    fields = ((b"A", b"1"), *((b"max-Forwards", value) for value in came), (b"B", b"2"))
    left = decrement_max_forwards(fields)
    if goes is None:
        assert left is None
    else:
        assert left == ((b"A", b"1"), *((b"max-Forwards", value) for value in goes), (b"B", b"2"))


def test_response_headers_keep_order_and_case():
    """The only change is that crowd appends itself to Via."""
    head = forwarded_lines(
        (b"server", b"x"), (b"Set-Cookie", b"a=1"), (b"ETag", b'W/"1"'), (b"Set-Cookie", b"b=2"),
        (b"Date", b"then"), (b"Content-Length", b"7"), (b"Location", b"/elsewhere"),
    )  # fmt: skip
    assert [name for name, _ in head.headers] == [
        b"server", b"Set-Cookie", b"ETag", b"Set-Cookie", b"Date", b"Content-Length", b"Location",
        b"Via",
    ]  # fmt: skip
    assert (head.length, head.dated, head.bodiless) == (7, True, False)
    assert head.headers[-1] == (b"Via", b"1.1 crowd")


@pytest.mark.parametrize(
    ("came", "goes"),
    [
        ([b"1.0 a", b"1.1 b"], [b"1.0 a", b"1.1 b, 1.1 crowd"]),
        ([b""], [b"1.1 crowd"]),
    ],
)
def test_crowd_is_appended_to_last_via_header(came, goes):
    """RFC 9110, 7.6.3."""
    head = forwarded_lines(*((b"via", value) for value in came))
    assert [value for _, value in head.headers] == goes


def test_hop_by_hop_response_headers_are_removed():
    """This includes the headers that Connection names."""
    head = forwarded_lines(
        (b"Connection", b"close, X-Hop"), (b"X-Hop", b"1"), (b"Keep-Alive", b"timeout=5"),
        (b"Transfer-Encoding", b"chunked"), (b"Trailer", b"X-T"), (b"Upgrade", b"h2c"),
        (b"Proxy-Authenticate", b"Basic"), (b"connection", b"content-length"),
        (b"X-End", b"2"),
    )  # fmt: skip
    assert head.headers == [(b"X-End", b"2"), (b"Via", b"1.1 crowd")]


@pytest.mark.parametrize(
    ("came", "goes"),
    [
        (b"", b""),
        (b"Not\tFound \xc3\xa4~", b"Not\tFound \xc3\xa4~"),
        (b"O\0K", b""),
        (b"O\x1b[2JK", b""),
        (b"OK\x7f", b""),
        (b"OK\n", b""),
    ],
)
def test_reason_phrase_with_control_characters_is_dropped(came, goes):
    """RFC 9112, 4. Nothing depends on the phrase, so dropping it is safe."""
    assert forwarded_lines(phrase=came).phrase == goes


def test_content_length_is_removed_from_204_but_not_304():
    """RFC 9110, 8.6 forbids it in a 204; in a 304 it describes the cached response."""
    none = forwarded_lines((b"Content-Length", b"0"), status=204)
    assert (none.length, none.bodiless) == (None, True)
    assert forwarded_lines((b"Content-Length", b"9"), status=304).length == 9


@pytest.mark.parametrize(
    ("version", "headers", "kind"),
    [
        ("2.0", [], FailureKind.MALFORMED),
        ("1.1", [(b"Transfer-Encoding", b"gzip, chunked")], FailureKind.MALFORMED),
        ("1.1", [(b"Transfer-Encoding", b"identity")], FailureKind.MALFORMED),
        ("1.1", [(b"Transfer-Encoding", b"chunked")] * 2, FailureKind.MALFORMED),
        ("1.1", [(b"A", b"b")] * (HEADERS_MAX + 1), FailureKind.LARGE),
        ("1.1", [(b"A", b"b" * HEAD_BYTES_MAX)], FailureKind.LARGE),
    ],
)
def test_ambiguous_or_oversized_response_head_is_rejected(version, headers, kind):
    with pytest.raises(AttemptFailedError) as caught:
        build_proxied_response_head(200, b"OK", version, headers, is_head_request=False)
    assert caught.value.kind is kind


NAMES = st.sampled_from([b"Via", b"via", b"Connection", b"X-A", b"Date", b"TE", b"x-a", b"upgrade"])


@given(st.lists(st.tuples(NAMES, st.sampled_from([b"", b"x-a", b"close", b"1", b"x, via"]))))
def test_end_to_end_response_headers_are_forwarded_unchanged(headers):
    named = {
        token.strip()
        for name, value in headers
        if name.lower() == b"connection"
        for token in value.split(b",")
    } - {b"via"}
    gone = {b"connection", b"te", b"upgrade"} | named
    expected = [(name, value) for name, value in headers if name.lower() not in {*gone, b"via"}]
    fields = forwarded_lines(*headers).headers
    assert [field for field in fields if field[0].lower() != b"via"] == expected
    vias = b", ".join(value for name, value in fields if name.lower() == b"via")
    assert vias.endswith(b"1.1 crowd")
