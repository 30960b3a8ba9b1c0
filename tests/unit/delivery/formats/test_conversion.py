"""Conversion of bodies to JSON, and of the headers that describe them."""

from __future__ import annotations

import gzip
import json
import random
from urllib.parse import urlencode

import pytest

from crowd.config.value_types import BODY_CONVERSION
from crowd.delivery.formats.conversion import convert_body
from crowd.model.content_encoding import DECODED_BYTES_MAX
from crowd.model.errors import MalformedMessageError
from crowd.model.message import Message
from crowd.model.selector import MessageFieldSelector

FORM, JSON = b"application/x-www-form-urlencoded", b"application/json"
MULTIPART = b"multipart/form-data; boundary=b"
GZIP = (b"Content-Encoding", b"gzip")
UPLOAD = (
    b'--b\r\nContent-Disposition: form-data; name="name"\r\n\r\nZo\xc3\xab\r\n'
    b'--b\r\nContent-Disposition: form-data; name="cv"; filename="%b"\r\n\r\n%b\r\n--b--\r\n'
)
BIG = b'{"id": 12345678901234567890123, "price": 1.10, "note": null}'


def convert(option, body, content_type, *headers, method=b"POST", target=b"/leads"):
    headers = ((b"Content-Type", content_type), *headers)
    message = Message(method, target, headers, body, 1, b"", b"http")
    return convert_body(message, BODY_CONVERSION.parse(option))


@pytest.mark.parametrize(
    ("body", "content_type", "expected"),
    [
        (b"zip=01234&ok=true&n=1e3&e=", FORM, '{"zip":"01234","ok":"true","n":"1e3","e":""}'),
        (b"a=1&a=2&b[]=3&c[d]=%22+%0A", FORM, '{"a":["1","2"],"b[]":["3"],"c[d]":"\\" \\n"}'),
        (b"name=Zo%EB", FORM + b"; charset=ISO-8859-1", '{"name":"Zoë"}'),
        (UPLOAD % (b"", b""), MULTIPART, '{"name":"Zoë"}'),
        (b"\xef\xbb\xbf" + BIG, JSON, BIG.decode()),
        ('{"a": "ë"}'.encode("utf-16"), JSON, '{"a": "ë"}'),
        ('{"a": "я"}'.encode("cp1251"), JSON + b"; charset=windows-1251", '{"a": "я"}'),
        (b'{"a": "b=c+d"}', FORM, '{"a": "b=c+d"}'),
        (b"[1]", b"text/plain;charset=UTF-8", "[1]"),
    ],
)
@pytest.mark.parametrize("is_gzipped", [False, True])
def test_body_becomes_plain_json(body, content_type, expected, is_gzipped):
    body, headers = (gzip.compress(body), [GZIP]) if is_gzipped else (body, [])
    converted = convert("json", body, content_type, *headers)
    assert converted.body.decode() == expected
    assert converted.headers == ((b"Content-Type", JSON),)


def test_digests_and_signatures_are_removed_only_if_the_body_changes():
    names = (
        b"Content-Length", b"Content-MD5", b"Content-Digest", b"X-Hub-Signature-256",
        b"Stripe-Signature", b"X-Shopify-Hmac-SHA256", b"Paypal-Transmission-Sig",
    )  # fmt: skip
    stale = [(name, b"x") for name in names]
    kept = [(b"X-Shop", b"7"), (b"Crowd-Producer", b"shop"), (b"Crowd-Wait", b"1")]
    assert convert("json", b"a=1", FORM, *stale, *kept).headers[1:] == tuple(kept)
    for content_type in (JSON, b"text/plain"):
        assert convert("json", BIG, content_type, *stale, *kept).headers[1:] == (*stale, *kept)


def test_json_media_type_and_empty_body_are_kept():
    event = b"application/cloudevents+json"
    converted = convert("json", gzip.compress(BIG), event + b"; charset=utf-8", GZIP)
    assert converted.headers == ((b"Content-Type", event),)
    assert convert("json", b"", b"text/plain", method=b"DELETE").body == b""


def test_template_keeps_json_values_exact_and_omits_absent_ones():
    template = {
        "id": "json:/id", "lead": {"price": "json:/price", "note": "json:/note", "no": "json:/no"},
        'f"rom': "producer", "shop": "header:X-Shop", "tags": "query:tag",
    }  # fmt: skip
    headers = (b"X-Shop", b"7"), (b"Crowd-Producer", b"web")
    assert convert(template, BIG, JSON, *headers, target=b"/?tag=1&tag=2").body == (
        b'{"id":12345678901234567890123,"lead":{"price":1.10,"note":null},'
        b'"f\\"rom":"web","shop":"7","tags":["1","2"]}'
    )


def test_template_selects_text_fields_beside_a_file():
    converted = convert({"Name": "form:name"}, UPLOAD % (b"cv.pdf", b"%PDF"), MULTIPART)
    assert json.loads(converted.body) == {"Name": "Zoë"}


@pytest.mark.parametrize(
    ("option", "body", "content_type", "headers", "reason"),
    [
        ("json", b"<private/>", b"text/xml", [], "neither valid JSON nor a form"),
        ("json", b'{"private": ', FORM, [], "neither valid JSON nor a form"),
        ("json", b"private", JSON, [GZIP], "cannot be decompressed"),
        pytest.param("json", b"[" * 400_000 + b"]" * 400_000, JSON, [], "too deeply", id="deep"),
        pytest.param(
            "json", gzip.compress(b" ") * 65, JSON, [GZIP], "64 gzip members", id="members"
        ),
        pytest.param(
            {"a": "json:/0"},
            b"[%b1]" % (b"1," * 600_000),
            JSON,
            [],
            "values; send smaller",
            id="wide",
        ),
        ("json", UPLOAD % (b"private", b"x"), MULTIPART, [], "has an uploaded file"),
        ({"a": "form:a"}, b'{"private": 1}', JSON, [], "not a form"),
        ({"a": "json:/a"}, b"private=1", FORM, [], "not valid JSON"),
    ],
)
def test_unconvertible_body_gets_a_reason_without_content(
    option, body, content_type, headers, reason
):
    with pytest.raises(MalformedMessageError, match=f"cannot convert .*{reason}") as raised:
        convert(option, body, content_type, *headers)
    assert "private" not in str(raised.value)


def test_result_size_is_limited():
    body = b'{"a":"%b"}' % (b"x" * (DECODED_BYTES_MAX // 16))
    with pytest.raises(MalformedMessageError, match="exceeds 16 MiB"):
        convert(dict.fromkeys("abcdefghijklmnopq", "json:/a"), body, JSON)


def test_fuzzed_forms_round_trip_and_fuzzed_bytes_give_json_or_an_error():
    rng = random.Random(8259)
    pieces = [b"{", b"}", b"[", b"]", b'"a"', b":", b"1", b"a=", b"&", b"\xff", b"\0", b'"\\ud800"']
    for _ in range(1_000):
        text = "".join(rng.choices('a1 "\\{&=%+\n\0é😀', k=rng.randrange(8)))
        fields = {text: text[::-1]}
        assert json.loads(convert("json", urlencode(fields).encode(), FORM).body) == fields
        body = b"".join(rng.choices(pieces, k=rng.randrange(1, 6)))
        option = rng.choice(["json", {"a": "json:/a", "b": "json:/0"}, {"a": "form:a"}])
        try:
            converted = convert(option, body, rng.choice([FORM, JSON, MULTIPART]))
        except MalformedMessageError:
            continue
        json.loads(converted.body.decode())


@pytest.mark.parametrize(
    ("template", "body", "reason"),
    [
        ({"Item": "json:/item"}, b'{"product": "pen"}', "selects nothing"),
        ({"Item": "json:/item", "Via": {"Type": "header:Content-Type"}}, b'{"a": 1}', "selects nothing"),
        ({"Shop": "query:shop"}, b'{"shop": "berlin"}', "selects nothing"),
        ({"Item": "json:/item"}, b'[{"item": "pen"}]', "the body is an array"),
    ],
)  # fmt: skip
def test_template_that_loses_the_whole_body_is_an_error(template, body, reason):
    with pytest.raises(MalformedMessageError, match=reason):
        convert(template, body, JSON)


@pytest.mark.parametrize("body", [b"", b"{}", b" [ ]\n"])
def test_template_may_select_nothing_from_a_body_without_content(body):
    assert convert({"Item": "json:/item"}, body, JSON).body == b"{}"


def test_template_that_loses_the_whole_query_of_a_pixel_is_an_error():
    pixel = Message(b"GET", b"/pixel?other=1", (), b"", 7, b"192.0.2.1", b"http")
    item, shop, other = map(MessageFieldSelector.parse, ("json:/item", "query:shop", "query:other"))
    for template in ({"Shop": shop}, {"Item": item, "Shop": shop}):
        with pytest.raises(MalformedMessageError, match="selects nothing"):
            convert_body(pixel, template)
    assert convert_body(pixel, {"Item": item, "Other": other}).body == b'{"Other":"1"}'
