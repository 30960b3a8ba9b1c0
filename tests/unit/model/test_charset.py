"""Text is decoded in its declared character set or not at all, wherever crowd reads it."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from urllib.parse import quote

import pytest

from crowd.delivery.formats.conversion import convert_body
from crowd.model.errors import MalformedMessageError
from crowd.model.message import Message
from crowd.model.message_view import MessageView
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError

FORM, JSON = "application/x-www-form-urlencoded", "application/json"
MULTIPART = "multipart/form-data; boundary=b"


def multipart(**fields):
    part = b'--b\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n'
    return b"".join(part % (name.encode(), value) for name, value in fields.items()) + b"--b--"


def select(selector, body=b"", content_type=FORM, target=b"/", headers=()):
    view = MessageView(target, [(b"Content-Type", content_type.encode()), *headers], body)
    return view.select_text(MessageFieldSelector.parse(selector))


def convert(body, content_type):
    headers = ((b"Content-Type", content_type.encode()),)
    message = Message(b"POST", b"/", headers, body, 1, b"", b"http")
    return json.loads(convert_body(message, "json").body)


@pytest.mark.parametrize(
    ("label", "codec", "text"),
    [("latin1", "cp1252", "5 € für"), ("ISO_8859-2:1987", "iso8859_2", "Żółć"),
     ("x-sjis", "cp932", "髙橋㈱"), ("ks_c_5601-1987", "cp949", "똠방"), ("GB2312", "gbk", "朱镕基"),
     ("iso-8859-9", "cp1254", "“İş”"), ("tis-620", "cp874", "ไทย"), ("koi8", "koi8_r", "да"),
     ("csISO2022JP", "iso2022_jp", "日本"), ("UTF8", "utf-8", "né")],
)  # fmt: skip
def test_every_way_to_declare_a_charset_is_honoured(label, codec, text):
    raw = text.encode(codec)
    field = f"a={quote(raw)}".encode()
    for body, content_type in (
        (field, f'{FORM}; charset="{label}"'),
        (field + f"&_charset_={quote(label)}".encode(), FORM),
        (field + f"&charset={quote(label)}".encode(), FORM),
        (multipart(a=raw, _charset_=label.encode()), MULTIPART),
    ):
        assert convert(body, content_type)["a"] == text
        assert select("form:a", body, content_type) == text
    assert convert(b'{"a": "%b"}' % raw, f"{JSON}; charset={label}") == {"a": text}
    assert select("query:a", target=b"/?%b&_charset_=%b" % (field, label.encode())) == text


@pytest.mark.parametrize(
    ("body", "content_type"),
    [(b"a=%C3%A9&charset=latin1", FORM), (b"a=%C3%A9&charset=large", FORM),
     (b"a=%C3%A9&_charset_=", FORM), (b"a=%C3%A9&_charset_=koi8-r", f"{FORM}; charset=utf-8"),
     (b"a=%C3%A9&_charset_=utf-16", FORM), (b"a=%C3%A9", f"{FORM}; charset=us-ascii")],
)  # fmt: skip
def test_misleading_label_does_not_garble_utf8(body, content_type):
    assert convert(body, content_type)["a"] == "é"


@pytest.mark.parametrize(
    ("body", "content_type", "reason"),
    [(b'{"a": "\xc3\xa9", "b": "\xc3"}', JSON, "body is not valid UTF-8"),
     (b'\xef\xbb\xbf{"b": "\xc3"}', JSON, "body is not valid UTF-8"),
     (b"a=%C3%A9&b=%C3", FORM, "field is not valid UTF-8"),
     (b"%FC=1", FORM, "field is not valid UTF-8"),
     (multipart(a=b"\xfc"), MULTIPART, "field is not valid UTF-8"),
     (b"a=%81", f"{FORM}; charset=shift_jis", "not valid in its declared charset"),
     (b"a=%E9", f"{FORM}; charset=punycode", "unsupported charset"),
     (b" <a>1 + 1</a>", FORM, "neither valid JSON nor a form"),
     (b'<?xml version="1.0"?><a/>', FORM, "neither valid JSON nor a form")],
)  # fmt: skip
def test_undecodable_body_is_not_converted(body, content_type, reason):
    with pytest.raises(MalformedMessageError, match=reason):
        convert(body, content_type)


@pytest.mark.parametrize(
    ("prefix", "request_parts"),
    [("json:/", {"body": b'{"a": "\xc3\xa9", "b": "\xc3"}', "content_type": JSON}),
     ("form:", {"body": b"a=%C3%A9&b=%C3"}),
     ("query:", {"target": b"/?a=%C3%A9&b=%C3"}),
     ("header:", {"headers": [(b"a", b"\xe9"), (b"b", b"\xc3\xa9\xc3")]})],
)  # fmt: skip
def test_invalid_bytes_make_only_their_own_value_unreadable(prefix, request_parts):
    assert select(prefix + "a", **request_parts) == "é"
    with pytest.raises(UnreadableBodyError, match="not valid UTF-8"):
        select(prefix + "b", **request_parts)


@pytest.mark.parametrize(("name", "body"), [("a", b"<a>1</a>"), ("a", b"{}"), ("ü", b"%FC=1")])
def test_field_that_cannot_be_looked_up_is_not_absent(name, body):
    with pytest.raises(UnreadableBodyError):
        select(f"form:{name}", body)


def test_fuzz_damaged_utf8_never_changes_the_other_fields():
    rng, converted = random.Random(1), 0
    for _ in range(500):
        noise = bytes(rng.choices(b"a\x80\xa9\xc3\xe2\xff", k=rng.randrange(4)))
        with suppress(MalformedMessageError):
            fields = convert(b"a=%C3%A9&b=" + noise, FORM)
            assert fields == {"a": "é", "b": noise.decode()}
            converted += 1
    assert 0 < converted < 500


@pytest.mark.parametrize(
    ("label", "encoded", "text"),
    [
        ("KOI8-U", b"\xae\xbe", "\u045e\u040e"),
        ("gb18030", b"\xa8\xbc\xa6\xd9", "\u1e3f\ufe10"),
        ("GBK", b"\x80a\x80", "€a€"),
        ("Big5", b"\xa3\xe1\xa1\x45", "€\u2027"),
        ("EUC-JP", b"\xfc\xe2\xb6\xb6\xad\xa1\xa1\xc1", "髙橋①\uff5e"),
        ("ISO-2022-JP", b"\x1b$B-!|b\x1b(I1\x1b(B", "①髙\uff71"),
        ("windows-1255", b"\xe5\xca", "\u05d5\u05ba"),
    ],
)
def test_characters_are_those_of_the_encoding_standard(label, encoded, text):
    body = f"_charset_={label}&a={quote(encoded)}".encode()
    view = MessageView(b"/", [(b"content-type", FORM.encode())], body)
    assert view.select_text(MessageFieldSelector.parse("form:a")) == text
