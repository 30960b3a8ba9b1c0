"""Heads that are formatted from a cached layout equal those of a plain loop over the headers."""

from __future__ import annotations

import random

from crowd.http.client.header_templates import NAMES_BYTES_MAX, TEMPLATES_MAX, HeaderTemplateCache
from crowd.http.client.proxy_headers import build_proxied_response_head
from crowd.http.client.request import parse_destination, serialize_proxied_request_head
from crowd.model.message import HTTP_1_0_MARK, Message
from crowd.waiting.results import client_result_from_response

ORDINARY = [b"Accept", b"X-A", b"100%b", b"%", b"Cookie", b"Date"]
REQUEST_NAMES = [
    *ORDINARY, b"Host", b"Content-Length", b"Transfer-Encoding", b"Authorization", b"Via",
    b"Forwarded", b"X-Forwarded-For", b"X-Forwarded-Host", b"X-Forwarded-Proto", b"Crowd-Wait",
]  # fmt: skip
HOP_BY_HOP = [b"connection", b"keep-alive", b"te", b"trailer", b"upgrade", b"proxy-connection"]
VALUES = [b"", b"a", b"%d %b", b"NTLM x", b"x-a, Date", b"Keep-Alive", b"via, content-length"]
CLIENTS = {b"": b"unknown", b"192.0.2.1": b"192.0.2.1", b"2001:db8::1": b'"[2001:db8::1]"'}
HOSTS = {b"": b"", b"a.example": b";host=a.example", b"a:81": b';host="a:81"'}


def random_name_sequences(rng, names):
    """Yield each sequence several times, so that most heads find their layout in the cache."""
    for _ in range(600):
        chosen = rng.choices(names, k=rng.randrange(9))
        yield from [[rng.choice([name, name.lower(), name.upper()]) for name in chosen]] * 4


def values_of(headers, lowered_name):
    return [value for name, value in headers if name.lower() == lowered_name]


def append_to_list_header(headers, name, element):
    for index, (other, value) in reversed(list(enumerate(headers))):
        if other.lower() == name.lower():
            headers[index] = other, value + b", " + element if value else element
            return
    headers.append((name, element))


def expected_request_headers(message, destination, *, always_content_length):
    host = [b"", *values_of(message.headers, b"host")][-1]
    length = b"%d" % len(message.body)
    headers = [(b"Host", (destination.preserves_host_header and host) or destination.authority)]
    for name, value in message.headers:
        if name.lower() == b"content-length":
            headers += [] if values_of(headers, b"content-length") else [(name, length)]
        elif name.lower() not in {b"host", b"transfer-encoding", b"crowd-wait", b"crowd-version"}:
            headers.append((name, value))
    if (always_content_length or message.body) and not values_of(headers, b"content-length"):
        headers.append((b"Content-Length", length))
    element = b"for=%b%b;proto=%b" % (CLIENTS[message.client], HOSTS[host], message.scheme)
    via = b"1.0 crowd" if HTTP_1_0_MARK in message.headers else b"1.1 crowd"
    append_to_list_header(headers, b"X-Forwarded-For", message.client or b"unknown")
    append_to_list_header(headers, b"Forwarded", element)
    append_to_list_header(headers, b"Via", via)
    if host and not values_of(headers, b"x-forwarded-host"):
        headers.append((b"X-Forwarded-Host", host))
    if not values_of(headers, b"x-forwarded-proto"):
        headers.append((b"X-Forwarded-Proto", message.scheme))
    return headers


def test_request_head_agrees_with_reference():
    rng = random.Random(1)
    for names in random_name_sequences(rng, REQUEST_NAMES):
        headers = [
            (name, rng.choice([*HOSTS] if name.lower() == b"host" else VALUES)) for name in names
        ]
        headers += [HTTP_1_0_MARK] * (rng.random() < 0.2)
        client, scheme = rng.choice([*CLIENTS]), rng.choice([b"http", b"https"])
        message = Message(
            b"PUT", b"/%b", tuple(headers), b"x" * rng.randrange(3), 0, client, scheme
        )
        destination = parse_destination(
            "http://api:81/%d", None, preserves_host_header=rng.random() < 0.5
        )
        always_content_length = rng.random() < 0.5
        expected = expected_request_headers(
            message, destination, always_content_length=always_content_length
        )
        assert serialize_proxied_request_head(
            message, destination, always_content_length=always_content_length
        ) == (
            b"PUT /%d/%b HTTP/1.1\r\n" + b"".join(b"%b: %b\r\n" % header for header in expected),
            b"NTLM x" in values_of(headers, b"authorization"),
        )


def test_response_head_agrees_with_reference():
    rng = random.Random(2)
    for names in random_name_sequences(rng, [*ORDINARY, *HOP_BY_HOP, b"Via", b"Connection"]):
        headers = [(name, rng.choice(VALUES)) for name in names]
        length = rng.choice([None, 0, 17])
        if length is not None:
            headers.insert(len(headers) // 2, (b"Content-Length", b"%d" % length))
        status, version = rng.choice([200, 204, 304, 500]), rng.choice(["1.0", "1.1"])
        options = b",".join(values_of(headers, b"connection")).lower().replace(b" ", b"")
        dropped = {*HOP_BY_HOP, *options.split(b",")} - {b"via", b"content-length"}
        if status == 204:
            length, dropped = None, {*dropped, b"content-length"}
        expected = [header for header in headers if header[0].lower() not in dropped]
        append_to_list_header(expected, b"Via", version.encode() + b" crowd")
        padded = [(name, value + rng.choice([b"", b" \t"])) for name, value in headers]
        head = build_proxied_response_head(status, b"", version, padded, is_head_request=False)
        assert (head.headers, head.length) == (expected, length)
        assert head.dated == bool(values_of(expected, b"date"))


def test_response_content_length_may_have_thousands_of_leading_zeros():
    for length in (0, 20):
        headers = [(b"Content-Length", b"%05000d" % length)]
        head = build_proxied_response_head(200, b"", "1.1", headers, is_head_request=False)
        assert head.length == length


def test_headers_for_a_waiting_client_agree_with_reference():
    rng, own = (
        random.Random(3),
        [b"content-length", b"date", b"crowd-state", b"idempotent-replayed"],
    )
    for names in random_name_sequences(rng, [*ORDINARY, *HOP_BY_HOP, *own, b"Via", b"Connection"]):
        headers = [(name, rng.choice(VALUES)) for name in names]
        options = b",".join(values_of(headers, b"connection")).lower().replace(b" ", b"")
        dropped = {*HOP_BY_HOP, *own, *options.split(b",")}
        expected = [header for header in headers if header[0].lower() not in dropped]
        result = client_result_from_response("delivered", 200, headers, b"")
        assert result.headers == (*expected, (b"Via", b"1.1 crowd"))


def test_layout_cache_is_limited_in_entries_and_bytes():
    cache = HeaderTemplateCache(len)
    assert cache[(b"x" * (NAMES_BYTES_MAX + 1),)] == 1
    assert not cache
    for number in range(3 * TEMPLATES_MAX):
        names = b"a", b"%d" % number
        assert cache[names] == 2
        assert names in cache
        assert len(cache) <= TEMPLATES_MAX
