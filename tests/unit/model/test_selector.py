"""Selectors: syntax, lookup in each source, and the difference between absent and unreadable."""

from __future__ import annotations

import gzip
import json
import random
from urllib.parse import parse_qs, urlencode

import pytest
from werkzeug.test import encode_multipart

from crowd.model.message_view import MessageView
from crowd.model.selector import MessageFieldSelector, UnreadableBodyError

FORM = b"application/x-www-form-urlencoded"
MULTIPART = b'multipart/form-data; boundary="x"'
DOCUMENT = (
    '{"type": "café", "id": 123456789012345678901234567890, "price": 1.10, "none": null,'
    ' "a/b": {"~": [true, "x\\n", null]}, "": 0}'
)


def view_of(body=b"", content_type=b"application/json", coding=None, **options):
    headers = [(b"Content-Type", content_type), (b"X-Tag", b"a"), (b"x-tag", b"b")]
    headers += [(b"Content-Encoding", coding)] if coding else []
    target = b"/shops/caf%C3%A9/7/a/b?q=1+2&q=%E2%82%AC&blank"
    return MessageView(target, headers, body, "/shops/<shop>/<int:n>/<path:rest>", **options)


@pytest.mark.parametrize(
    "text",
    ["", "path", "json:", "json:id", "json:/~2", "header:a b", "form:", "producer:x", "body:x", 1,
     "path:a-b", "query:\n", "json:/" + "a" * 240],
)  # fmt: skip
def test_invalid_selector_is_rejected(text):
    with pytest.raises(ValueError, match="invalid selector"):
        MessageFieldSelector.parse(text)


@pytest.mark.parametrize(
    ("selector", "text", "texts"),
    [
        ("header:X-TAG", "a, b", ["a", "b"]),
        ("header:Other", None, []),
        ("query:q", "1 2", ["1 2", "€"]),
        ("query:blank", "", [""]),
        ("path:shop", "café", ["café"]),
        ("path:rest", "a/b", ["a/b"]),
        ("path:other", None, []),
        ("producer", "shop", ["shop"]),
        ("json:/id", "123456789012345678901234567890", ["123456789012345678901234567890"]),
        ("json:/price", "1.10", ["1.10"]),
        ("json:/none", None, []),
        ("json:/", "0", ["0"]),
        ("json:/a~1b/~0", '[true, "x\\n", null]', ["true", "x\n"]),
        ("json:/a~1b/~0/1", "x\n", ["x\n"]),
        ("json:/a~1b/~0/3", None, []),
        ("json:/type/0", None, []),
    ],
)
def test_selector_finds_its_value(selector, text, texts):
    view, parsed = view_of(DOCUMENT.encode(), producer="shop"), MessageFieldSelector.parse(selector)
    assert (view.select_text(parsed), list(view.select_values_as_text(parsed))) == (text, texts)
    assert MessageFieldSelector.parse(str(parsed)) == parsed


@pytest.mark.parametrize(
    "view",
    [
        view_of(DOCUMENT.encode("utf-8-sig")),
        view_of(DOCUMENT.encode("utf-16")),
        view_of(DOCUMENT.encode("utf-16-be")),
        view_of(DOCUMENT.encode("latin-1"), b"text/plain; charset=ISO-8859-1"),
        view_of(gzip.compress(DOCUMENT.encode()), coding=b"GZIP"),
    ],
)
def test_json_is_read_in_any_encoding(view):
    assert view.select_json(MessageFieldSelector.parse("json:/type")) == '"café"'.encode()


def test_fuzz_lookup_of_one_field_agrees_with_parsing_the_whole_form():
    rng, pieces = (
        random.Random(1),
        ["x", "X", "%78", "+", " ", "%2b", "%2", "%25", "&", "&", "=", "%3D"],
    )
    for _ in range(1_000):
        view = view_of("".join(rng.choices(pieces, k=rng.randrange(8))).encode(), FORM)
        for name in filter(None, {*view.form_fields(), "x", "+", "=", "%78"}):
            if name.isascii():
                assert list(
                    view.select_values_as_text(MessageFieldSelector("form", name))
                ) == view.form_fields().get(name, [])


def test_multipart_form_has_text_fields_but_no_files():
    part = b'--x\r\nContent-Disposition: form-data; name="%b"%b\r\n\r\n%b\r\n'
    body = (
        part % (b"a", b"", b"1\r\n2") + part % (b"cv", b'; filename="cv.pdf"', b"\xff") + b"--x--"
    )
    view = view_of(body, MULTIPART)
    assert (view.form_fields(), view.form_has_files()) == ({"a": ["1\r\n2"]}, True)


@pytest.mark.parametrize(
    ("selector", "view", "reason"),
    [
        ("json:/a", view_of(b'{"a": 1, '), "not valid JSON"),
        ("json:/a", view_of(b"[" * 400_000), "nested too deeply"),
        ("json:/0", view_of(b"[" + b"0," * 600_000 + b"0]"), "more than 524,288"),
        ("json:/a", view_of(b"{}", coding=b"br"), "not gzip or deflate"),
        ("json:/a", view_of(b"{}", coding=b"gzip"), "cannot be decompressed"),
        ("json:/a", view_of(gzip.compress(b" " * 99), coding=b"gzip", bytes_max=9), "exceeds 9"),
        ("form:a", view_of(b"{}"), "not a form"),
        ("form:a", view_of(b"a=1&" * 10_001, FORM), "more than 10,000"),
        ("form:a", view_of(b"--x\r\n", MULTIPART), "truncated"),
    ],
)
def test_unreadable_body_is_an_error_every_time(selector, view, reason):
    for _ in range(2):
        with pytest.raises(UnreadableBodyError, match=reason):
            view.select_text(MessageFieldSelector.parse(selector))
    assert view.select_text(MessageFieldSelector.parse("header:x-tag")) == "a, b"


@pytest.mark.parametrize("selector", ["json:/a", "form:a"])
def test_empty_body_has_no_values(selector):
    assert view_of().select_text(MessageFieldSelector.parse(selector)) is None


def test_fuzz_agrees_with_other_encoders_and_survives_corruption():
    rng = random.Random(1)

    def word():
        return "".join(rng.choices("ab é€&=+%/~-\\", k=rng.randint(1, 5)))

    for _ in range(300):
        fields = {word().replace("\\", "").replace("%", "") + "k": word() for _ in range(3)}
        name = rng.choice(list(fields))
        pointer = "json:/" + name.replace("~", "~0").replace("/", "~1")
        query = urlencode(fields)
        assert view_of(query.encode(), FORM).form_fields() == parse_qs(query)
        for selector, body, content_type in (
            (pointer, json.dumps(fields, ensure_ascii=rng.random() < 0.5).encode(), b""),
            (f"form:{name}", query.encode(), FORM),
            (f"form:{name}", encode_multipart(fields, "x")[1], MULTIPART),
        ):
            parsed = MessageFieldSelector.parse(selector)
            assert view_of(body, content_type).select_text(parsed) == fields[name]
            corrupt = bytearray(body)
            corrupt[rng.randrange(len(body))] = rng.choice(b'\0\xff"\\{[,\r-%')
            try:
                texts = view_of(bytes(corrupt), content_type).select_values_as_text(parsed)
            except UnreadableBodyError:
                continue
            assert all(text.encode() is not None for text in texts)


def select(selector, body, content_type=b"application/json"):
    """Return what a filter and a template get."""
    view, parsed = view_of(body, content_type), MessageFieldSelector.parse(selector)
    return list(view.select_values_as_text(parsed)), view.select_json(parsed)


@pytest.mark.parametrize(
    ("selector", "body", "texts", "as_json"),
    [
        ("json:/a/*/b", b'{"a": [{"b": 1}, {}, 7, {"b": "x"}]}', ["1", "x"], b'[1,null,null,"x"]'),
        ("json:/*/b", b' [{"b": [1, 2]}, {"b": [3]}]', ["1", "2", "3"], b"[[1, 2],[3]]"),
        ("json:/*/a/*/b", b'[{"a": [{"b": 1}]}, {"a": [{"b": 2}, {"b": 3}]}]', ["1", "2", "3"], b"[1,2,3]"),
        ("json:/a/*/b", b'{"a": [{}]}', [], None),
        ("json:/a/*", b'{"a": []}', [], None),
        ("json:/a/*", b'{"a": {}}', [], None),
        ("json:/a/*", b'{"a": null}', [], None),
        ("json:/a/*", b'{"a": {"*": 1, "b": 2}}', ["1"], b"1"),
        ("json:/a/b", b'{"a": []}', [], None),
        ("json:/a/b", b'{"a": "[bot] text"}', [], None),
    ],
)  # fmt: skip
def test_star_step_selects_from_every_item(selector, body, texts, as_json):
    assert select(selector, body) == (texts, as_json)


@pytest.mark.parametrize(
    ("selector", "body", "reason"),
    [
        ("json:/event", b'[{"event": "bounce"}]', "the body is an array; add a \\* step"),
        ("json:/a/01", b'{"a": [1, 2]}', "/a is an array"),
        ("json:/a/*/b", b'{"a": {"b": 1}}', "/a is not an array"),
        ("json:/a/*", b'{"a": "x"}', "/a is not an array"),
        ("json:/a/b", b'{"a": "{\\"b\\": 1}"}', "/a is a string that contains JSON"),
        ("json:/b", b'"{\\"b\\": 1}"', "the body is a string that contains JSON"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_pointer_that_does_not_fit_the_body_is_an_error_and_not_absent(selector, body, reason):
    with pytest.raises(UnreadableBodyError, match=reason):
        select(selector, body)


def test_star_step_gives_one_value_only_if_all_items_agree():
    shop = MessageFieldSelector.parse("json:/*/shop")
    assert view_of(b'[{"shop": "a"}, {"shop": "a"}]').select_text(shop) == "a"
    assert view_of(b"[]").select_text(shop) is None
    for body in (b'[{"shop": "a"}, {"shop": "b"}]', b'[{"shop": "a"}, {}]'):
        with pytest.raises(UnreadableBodyError, match="different values"):
            view_of(body).select_text(shop)


def test_selector_reaches_into_json_in_a_form_field():
    payload = '{"user": {"name": "Zoë"}, "actions": [{"id": 1}, {"id": 2}]}'
    fields = {"payload": payload, "form": '{"user": 1}', "text": "hello"}
    for form in ((urlencode(fields).encode(), FORM), (encode_multipart(fields, "x")[1], MULTIPART)):
        assert select("form-json:payload/user/name", *form) == (["Zoë"], '"Zoë"'.encode())
        assert select("form-json:payload/actions/*/id", *form) == (["1", "2"], b"[1,2]")
        complete = view_of(*form).select_json(MessageFieldSelector.parse("form-json:payload"))
        assert complete == payload.encode()
        assert select("form-json:form/user", *form) == (["1"], b"1")
        assert select("form-json:other/user", *form) == ([], None)
        with pytest.raises(UnreadableBodyError, match="cannot be read as JSON"):
            select("form-json:text", *form)
    with pytest.raises(UnreadableBodyError, match="repeated"):
        select("form-json:a/b", b"a=1&a=2", FORM)


def test_fuzz_star_steps_agree_with_a_walk_of_the_decoded_document():
    rng = random.Random(1)

    def document(depth):
        if not depth:
            return rng.choice([rng.randrange(9), [rng.randrange(9)]])
        return [{key: document(depth - 1) for key in "ab"} for _ in range(rng.randrange(3))]

    def walk(value, keys):
        if not keys:
            return value if type(value) is list else [value]
        return [leaf for item in value for leaf in walk(item[keys[0]], keys[1:])]

    for _ in range(100):
        value = document(3)
        view = view_of(json.dumps(value).encode())  # shared, so that the selectors share its cache
        for keys in (rng.choices("ab", k=3) for _ in range(4)):
            selector = MessageFieldSelector.parse("json:" + "".join(f"/*/{key}" for key in keys))
            assert list(view.select_values_as_text(selector)) == list(map(str, walk(value, keys)))


@pytest.mark.parametrize(
    "target",
    [b"/shops/berlin/leads/", b"//shops/berlin/leads", b"/shops//berlin/./leads", b"/SHOPS/berlin/Leads",
     b"/shops/berlin/leads;jsessionid=1A", b"/shops/berlin;jsessionid=1A/leads", b"/shops/%62erlin/leads?a"],
)  # fmt: skip
def test_path_variable_is_read_from_every_spelling_that_its_route_accepts(target):
    view = MessageView(target, (), b"", "/shops/<shop>/leads")
    assert view.select_text(MessageFieldSelector.parse("path:shop")) == "berlin"


@pytest.mark.parametrize("route", ["", "/shops/<shop>/orders"])
def test_path_that_no_known_route_matches_is_unreadable_instead_of_absent(route):
    view = MessageView(b"/shops/berlin/leads", (), b"", route)
    with pytest.raises(UnreadableBodyError):
        view.select_text(MessageFieldSelector.parse("path:shop"))
