"""A filter neither passes nor drops a message because UTF-8 was read in another character set."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from crowd.model.message_filter import MessageFilter, parse_filter_conditions
from crowd.model.message_view import MessageView
from crowd.model.selector import UnreadableBodyError

FORM = b"application/x-www-form-urlencoded"
PART = b'--b\r\nContent-Disposition: form-data; name="%b"\r\n\r\n%b\r\n'
OPTIONS = pytest.mark.parametrize("option", ["only", "unless"])


def view_of(body, content_type=FORM, charset="cp1252", target=b"/"):
    return MessageView(target, [(b"Content-Type", content_type)], body, default_charset=charset)


def views_of(fields, charset):
    """Yield each way to send `fields`, with the start of its selectors."""
    form = "&".join(f"{quote(name)}={quote(value)}" for name, value in fields).encode()
    document = b"{%b}" % b",".join(b'"%b":"%b"' % each for each in fields)
    parts = b"".join(PART % each for each in fields) + b"--b--"
    yield "form:", view_of(form, FORM, charset)
    yield "form:", view_of(form + b"&charset=" + charset.encode(), FORM, None)
    yield "form:", view_of(form, FORM + b";charset=" + charset.encode(), None)
    yield "form:", view_of(parts, b"multipart/form-data; boundary=b", charset)
    yield "query:", view_of(b"", b"", charset, b"/?" + form)
    yield "json:/", view_of(document, b"application/json", charset)
    yield "form-json:p/", view_of(b"p=" + quote(document).encode(), FORM, charset)


def holds(option, table, view):
    """Return whether a table matches, or None if the message becomes a dead letter."""
    message_filter = MessageFilter(**{option: parse_filter_conditions(table)})
    try:
        return (message_filter.excluding_conditions(view) is None) == (option == "only")
    except UnreadableBodyError:
        return None


@OPTIONS
@pytest.mark.parametrize(
    ("charset", "name", "town"),
    [("cp1252", "Müller", "Köln"), ("cp1251", "Иван", "Омск"), ("gbk", "张伟", "北京")],
)
def test_only_a_condition_that_depends_on_the_charset_is_unknown(option, charset, name, town):
    legacy, utf8 = name.encode(charset), town.encode()
    fields = [(b"name", legacy), (b"town", utf8), (b"both", legacy + b" " + utf8), (utf8, b"1")]
    for source, view in views_of([*fields, (legacy, utf8)], charset):
        for field, pattern, expected in [
            ("town", town, None), ("both", f"*{town}*", None), ("both", f"{name} {town}", None),
            (town, "1", None), (name, town, None),
            ("name", name, True), ("town", "*", True), ("town", "Bonn", False), ("name", town, False),
        ]:  # fmt: skip
            assert holds(option, {source + field: pattern}, view) is expected, (source, field)


@OPTIONS
def test_glob_that_matches_only_misread_text_is_unknown(option):
    assert holds(option, {"form:a": "*Ã*"}, view_of(b"a=K%C3%B6ln&b=%FC")) is None


@OPTIONS
@pytest.mark.parametrize(
    ("charset", "text"), [("gbk", "学"), ("cp1251", "Вінниця"), ("sjis", "表")]
)
def test_text_in_one_charset_is_decided_even_if_it_resembles_utf8(option, charset, text):
    fields = [(b"a", text.encode(charset)), (b"b", "Иван".encode(charset))]
    for source, view in views_of(fields, charset):
        assert holds(option, {f"{source}a": text}, view) is True
        assert holds(option, {f"{source}a": "Омск"}, view) is False


def test_exclusion_may_concern_a_message_whose_key_is_misread():
    array = view_of(b'[{"gr\xc3\xb6\xc3\x9fe": "\xfc"}]', b"application/json")
    for view in (array, view_of(b"gr%C3%B6%C3%9Fe=%FC")):
        assert holds("unless", {"json:/größe": "ü"}, view) is None
        assert holds("unless", {"json:/höhe": "ü"}, view) is False


def test_work_does_not_depend_on_the_cache():
    view, spent = view_of(b"a=K%C3%B6ln&b=%FC"), set()
    for _ in range(2):
        holds("only", {"form:a": "Bonn"}, view)
        spent.add(view.cache.budget.spent)
    assert len(spent) == 1
