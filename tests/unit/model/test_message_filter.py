"""Matching of ``filter`` and ``exclude``."""

from __future__ import annotations

import gzip
import json
import random
import zlib
from fnmatch import fnmatchcase

import pytest

from crowd.delivery.formats.json_body import wrap_body_as_base64
from crowd.model.message import Message
from crowd.model.message_filter import FilterCondition, MessageFilter, parse_filter_conditions
from crowd.model.message_view import MessageView
from crowd.model.selector import UnreadableBodyError

BODY = b'{"type": "invoice.paid", "live": true, "id": 9007199254740993, "tags": ["a", "b*"]}'
PAID, VOID = {"json:/type": "*.paid"}, {"json:/type": "*.void"}
SHOP, OTHER_SHOP = {"header:X-Shop": "7"}, {"header:X-Shop": "8"}


def exclusion(only=None, unless=None, body=BODY, content_type=b""):
    tables = (parse_filter_conditions(each) if each else () for each in (only, unless))
    view = MessageView(b"/", [(b"x-shop", b"7"), (b"content-type", content_type)], body)
    return MessageFilter(*tables).describe_exclusion(view)


@pytest.mark.parametrize(
    ("tables", "matches"),
    [
        ({"json:/type": ["order.*", "invoice.*"]}, True),
        ({"json:/type": "invoice"}, False),
        ({"json:/type": "Invoice.*"}, False),
        ({"json:/live": True}, True),
        ({"json:/id": 9007199254740993}, True),
        ({"json:/id": 9007199254740992}, False),
        ({"json:/tags": "a"}, True),
        ({"json:/tags": "b\\*"}, True),
        ({"json:/tags": "a\\*"}, False),
        ({"json:/missing": "*"}, False),
        (PAID | SHOP, True),
        (PAID | OTHER_SHOP, False),
        ([VOID, SHOP], True),
        ([VOID, OTHER_SHOP], False),
    ],
)
def test_only_passes_and_unless_excludes_what_matches(tables, matches):
    assert (not exclusion(only=tables)) == bool(exclusion(unless=tables)) == matches


def test_exclusion_names_the_deciding_conditions():
    assert exclusion(only=VOID | SHOP) == (
        'it does not match `filter`: "json:/type" = "*.void" (the value is different)'
    )
    assert exclusion(only={"json:/kind": "*"}).endswith('"json:/kind" = "*" (the value is absent)')
    assert exclusion(PAID, PAID | SHOP) == (
        'it matches `exclude`: "header:X-Shop" = "7" and "json:/type" = "*.paid"'
    )


@pytest.mark.parametrize(
    ("only", "unless", "passes"),
    [
        (PAID | OTHER_SHOP, None, False),
        (PAID, SHOP, False),
        (None, [PAID, SHOP], False),
        ([PAID, SHOP], None, True),
        (None, PAID | OTHER_SHOP, True),
    ],
)
def test_unreadable_body_is_ignored_if_other_conditions_decide(only, unless, passes):
    assert (not exclusion(only, unless, b"<xml/>")) == passes


@pytest.mark.parametrize(
    ("only", "unless"),
    [(PAID, None), (None, PAID), ([OTHER_SHOP, PAID], None), (SHOP, PAID | SHOP)],
)
def test_unreadable_body_is_an_error_if_the_result_depends_on_it(only, unless):
    with pytest.raises(UnreadableBodyError, match="cannot evaluate json:/type: the body is not"):
        exclusion(only, unless, b"<xml/>")


def test_fuzz_globs_agree_with_fnmatch():
    rng = random.Random(1)
    for _ in range(300):
        pattern = "".join(rng.choices("ab*", k=rng.randrange(7)))
        condition = FilterCondition.parse("producer", pattern)
        for text in ("".join(rng.choices("ab", k=rng.randrange(7))) for _ in range(20)):
            assert condition.matches([text]) == fnmatchcase(text, pattern), (text, pattern)


def test_glob_that_would_backtrack_exponentially_terminates():
    assert not FilterCondition.parse("producer", "*a" * 100 + "*b*").matches(["a" * 1_000_000])


def form_exclusion(selector, body, content_type=b"application/x-www-form-urlencoded"):
    view = MessageView(b"/", [(b"content-type", content_type)], body)
    return MessageFilter(parse_filter_conditions({selector: ""})).describe_exclusion(view)


PART = b'--b\r\nContent-Disposition: form-data; name="a"%b\r\n\r\n%b\r\n--b--\r\n'
MULTIPART = b"multipart/form-data; boundary=b"


@pytest.mark.parametrize(
    "body",
    [
        PART % (b"", b""), gzip.compress(b"a=", mtime=0), zlib.compress(b"a="), b'[{"a": ""}]',
        *("a=".encode(codec) for codec in ("utf-16", "utf-16-le", "utf-16-be", "utf-32")),
    ],
)  # fmt: skip
def test_other_content_with_the_type_of_a_form_is_not_absent(body):
    with pytest.raises(UnreadableBodyError, match="not a form"):
        form_exclusion("form:a", body)


@pytest.mark.parametrize("body", [b"--x=1&a=", b"[x]=1&a=", b"x=\0&a=", b"\r\nx=1&a="])
def test_unusual_form_is_still_a_form(body):
    assert not form_exclusion("form:a", body)


@pytest.mark.parametrize("selector", ["form:a", "form-json:a/b"])
@pytest.mark.parametrize("head", [b'; filename="blob"', b"\r\nContent-Transfer-Encoding: base64"])
def test_file_or_encoded_part_is_not_absent(selector, head):
    with pytest.raises(UnreadableBodyError, match=r"uploaded file|Transfer-Encoding"):
        form_exclusion(selector, PART % (head, b"e30="), MULTIPART)
    assert "absent" in form_exclusion("form:other", PART % (head, b"e30="), MULTIPART)


def test_blank_file_input_is_absent_and_an_8bit_part_is_text():
    assert "absent" in form_exclusion("form:a", PART % (b'; filename=""', b""), MULTIPART)
    head = b"\r\nContent-Transfer-Encoding: 8bit"
    assert not form_exclusion("form:a", PART % (head, b""), MULTIPART)


@pytest.mark.parametrize("text", [' {"a": 1}', '\n[\n {"a": 1}]', json.dumps('{"a": 1}')])
def test_json_in_a_string_is_not_absent(text):
    with pytest.raises(UnreadableBodyError, match="contains JSON"):
        exclusion({"json:/data/a": 1}, body=json.dumps({"data": text}).encode())


@pytest.mark.parametrize("value", [b'{"is_test": false}', b'[{"a": 1}]', b'[["test"]]'])
def test_only_a_lone_asterisk_matches_an_object(value):
    body = b'{"user": %b}' % value
    with pytest.raises(UnreadableBodyError, match="an object or a nested array"):
        exclusion(unless={"json:/user": "*test*"}, body=body)
    assert not exclusion({"json:/user": "*"}, body=body)


def test_one_matching_item_decides_although_another_is_unreadable():
    body = b'{"a": [{"b": "{}"}, {"b": {"c": 1}}], "d": [{"e": 1}, "x"]}'
    assert not exclusion({"json:/a/*/b/c": 1, "json:/d": "x"}, body=body)
    with pytest.raises(UnreadableBodyError, match="contains JSON"):
        exclusion({"json:/a/*/b/c": 2}, body=body)


@pytest.mark.parametrize("cut", [rb"\ud83d", rb"\uDE00 \ud83d\ud83d\ude00", rb"\\\ud83d"])
def test_half_of_an_emoji_affects_only_its_own_value(cut):
    body = rb'{"a": {"cut": "%b", "b": "\\ud83d \ud83d\ude00"}}' % cut
    assert not exclusion({"json:/a/b": "\\ud83d \N{GRINNING FACE}"}, body=body)
    with pytest.raises(UnreadableBodyError, match="half of a surrogate pair"):
        exclusion({"json:/a/cut": "x*"}, body=body)


@pytest.mark.parametrize("template", [b'{"a": "%b"}', b'{"a": ["%b"]}'])
@pytest.mark.parametrize(("text", "helps"), [(rb"cut \ud83d", False), (b"L'Ha\xff", True)])
def test_default_charset_is_advised_only_for_invalid_bytes(template, text, helps):
    with pytest.raises(UnreadableBodyError) as raised:
        exclusion({"json:/a": "x*"}, body=template % text)
    assert ("default_charset" in str(raised.value)) == helps


FORM, MULTIPART = b"application/x-www-form-urlencoded", b"multipart/form-data; boundary=b"
UPLOAD = b'--b\r\nContent-Disposition: form-data; name="f"; filename="a"\r\n\r\n{}\r\n--b--'


@pytest.mark.parametrize(
    ("selector", "content_type", "body"),
    [
        ("json:/test", b"", b'[{"event": "bounce"}]'),
        ("json:/test", b"", b'[{"latest": "test", "email": "test@shop.example"}, 1, ["test"]]'),
        ("json:/test", b"", '[{"a": 1}]'.encode("utf-16")),
        ("json:/test", b"", rb'"{\"event\": 1}"'),
        ("json:/data/test", b"", b'{"data": [{"id": 1}]}'),
        ("json:/data/test", b"", b'[{"test": true}]'),
        ("json:/events/*/test", b"", b'{"events": {"id": 1}}'),
        ("json:/test", FORM, b'[{"event": "bounce"}]'),
        ("json:/test", FORM, b"From=%2B49&Body=test"),
        ("form:test", b"application/json", b'{"event": "bounce"}'),
        ("form:test", FORM, b'{"event": "bounce"}'),
        ("form-json:payload/test", FORM, b'payload=[{"event":1}]'),
        ("form-json:payload/test", b"", b'{"event": 1}'),
    ],
)
def test_exclusion_passes_a_readable_body_without_its_key(selector, content_type, body):
    assert not exclusion(unless={selector: True}, body=body, content_type=content_type)
    with pytest.raises(UnreadableBodyError):  # a filter would drop it
        exclusion(only={selector: True}, body=body, content_type=content_type)


@pytest.mark.parametrize(
    ("selector", "content_type", "body"),
    [
        ("json:/test", b"", b'[{"event": 1}, {"test": true}]'),
        ("json:/test", b"", b'[[{"data": {"test"\n: true}}]]'),
        ("json:/test", b"", rb'[{"t\u0065st": true}]'),
        ("json:/test", b"", rb'["{\"test\"\n: true}"]'),
        ("json:/test", b"", rb'"{\u0022test\u0022: true}"'),
        ("json:/test", b"", '[{"test": true}]'.encode("utf-16")),
        ("json:/test", b"", b'[{"event": 1}, {"te'),
        ("json:/test", b"", b"<event/>"),
        ("json:/0/*", b"", b'["a"]'),
        ("json:/test", FORM, b"test=true"),
        ("json:/test", FORM, b"event%5Btest%5D=true"),
        ("json:/test", FORM, b"payload=%7B%22test%22%3Atrue%7D"),
        ("json:/test", FORM, b"eyJ0ZXN0Ijp0cnVlfQ=="),
        ("json:/test", FORM, b"name=J%FCrgen"),
        ("json:/test", MULTIPART, UPLOAD),
        ("form:f", MULTIPART, UPLOAD),
        ("form:test", FORM, b'{"test": true}'),
        ("form:user[test]", b"", b'{"user": {"test": true}}'),
        ("form-json:payload/test", FORM, b'payload=[{"test":true}]'),
        ("form-json:payload/test", FORM, b"payload=eyJ0ZXN0"),
        ("form-json:payload/test", b"", b'{"test": true}'),
    ],
)
def test_exclusion_withholds_a_body_that_may_have_its_key(selector, content_type, body):
    with pytest.raises(UnreadableBodyError):
        exclusion(unless={selector: True}, body=body, content_type=content_type)


def test_no_grouping_or_escaping_hides_an_excluded_key():
    rng = random.Random(0)
    for _ in range(500):
        key = "".join(rng.choices('ab /"\\ü😀.', k=rng.randrange(1, 5)))
        value = {key: True}
        for _ in range(rng.randrange(4)):
            text = json.dumps(value, ensure_ascii=rng.random() < 0.5, indent=rng.choice((None, 1)))
            value = rng.choice(([value], {"z": value}, text, text.replace("/", "\\/")))
        body = json.dumps([value], ensure_ascii=rng.random() < 0.5).encode()
        with pytest.raises(UnreadableBodyError):
            exclusion(unless={f"json:/{key.replace('/', '~1')}": True}, body=body)
        assert not exclusion(unless={"json:/other": True}, body=body)


@pytest.mark.parametrize(
    ("only", "body"),
    [
        (PAID, b' {"events": [1, {"type": "a.void"}, {"type": "a.paid"}]}'),
        (PAID | SHOP, b'{"a": {"b": [{"type": "group", "c": [[{"type": "a.paid"}]]}]}}'),
        ([VOID, PAID | {"json:/v": 1}], b'{"v": 1, "events": [{"type": "a.paid"}]}'),
        (PAID, rb'{"events": [{"type": "\ud800"}]}'),
        ({"json:/app/id": 1}, b'{"app": {}, "events": [{"app": {"id": 1}}]}'),
        ({"json:/app": "*"}, b'{"events": [{"app": {"id": 1}}]}'),
        ({"json:/ö~1": 1}, rb'{"events": [{"\u00f6\/": 1}]}'),
        ({"form-json:p/id": 1}, b'p={"events": [{"id": 1}]}'),
    ],
)
def test_unsplit_batch_with_a_matching_event_is_kept(only, body):
    content_type = b"application/x-www-form-urlencoded"
    with pytest.raises(UnreadableBodyError, match="`bulk`"):
        exclusion(only, None, body, content_type)
    assert "`exclude`" in exclusion(only, SHOP, body, content_type)


@pytest.mark.parametrize(
    ("only", "body"),
    [
        (PAID, b'{"events": [{"type": "a.void"}]}'),
        (PAID, b'{"type": "a.void", "history": [{"type": "a.paid"}]}'),
        (PAID, b'{"previous": {"type": "a.paid"}, "changed": ["type"]}'),
        (PAID | OTHER_SHOP, b'{"events": [{"type": "a.paid"}]}'),
        (PAID | {"json:/v": 1}, b'{"v": 2, "events": [{"type": "a.paid"}]}'),
    ],
)
def test_array_without_a_wanted_event_is_filtered_out(only, body):
    assert "`filter`" in exclusion(only, None, body)


@pytest.mark.parametrize("shared", ["a", "z"])  # conditions are evaluated in alphabetical order
def test_batch_is_kept_although_its_envelope_shares_a_field_with_its_events(shared):
    only = PAID | {f"json:/{shared}": "resolved"}
    batch = {shared: "firing", "events": [{shared: "resolved", "type": "a.paid"}]}
    with pytest.raises(UnreadableBodyError, match="`bulk`"):
        exclusion(only, None, json.dumps(batch).encode())
    for own_type in ("a.paid", "a.void", {"not": "text"}):
        assert "`filter`" in exclusion(only, None, json.dumps(batch | {"type": own_type}).encode())


def test_search_for_events_cannot_withhold_a_message_that_passes():
    body = b'{"v": 1, "events": [%b]}' % b",".join([b'{"type": 1}'] * 80_000)
    assert not exclusion([PAID, {"json:/v": 1}], VOID, body)
    with pytest.raises(UnreadableBodyError, match="work"):
        exclusion(PAID, None, body)


IN_FORM, IN_QUERY = {"form:level": "ERROR"}, {"query:level": "ERROR"}


def passes(option, tables, query=b"level=ERROR", body=b""):
    headers = [(b"x-shop", b"7"), (b"content-type", b"application/x-www-form-urlencoded")]
    view = MessageView(b"/?" + query, headers, body)
    return not MessageFilter(**{option: parse_filter_conditions(tables)}).describe_exclusion(view)


@pytest.mark.parametrize("option", ["only", "unless"])
@pytest.mark.parametrize("tables", [IN_FORM, IN_FORM | SHOP, IN_FORM | IN_QUERY, [VOID, IN_FORM]])
@pytest.mark.parametrize("query", [b"level=ERROR", b"level=%FF"])
def test_message_with_its_form_field_in_the_query_is_kept(option, tables, query):
    with pytest.raises(UnreadableBodyError, match="add a table with query:level"):
        passes(option, tables, query)


def test_exclusion_keeps_json_with_the_form_field_in_its_query():
    with pytest.raises(UnreadableBodyError, match="query:level"):
        passes("unless", IN_FORM, body=BODY)


@pytest.mark.parametrize(
    ("tables", "query", "body", "matches"),
    [
        (IN_FORM, b"level=INFO", b"", False),
        (IN_FORM, b"other=%FF", b"", False),
        (IN_FORM, b"level=ERROR", b"other=1", False),
        (IN_FORM | OTHER_SHOP, b"level=ERROR", b"", False),
        (IN_FORM | {"form:name": "a"}, b"level=ERROR&name=b", b"", False),
        ([IN_FORM, SHOP], b"level=ERROR", b"", True),
        ([IN_FORM, IN_QUERY], b"level=ERROR", b"", True),
        ([IN_FORM, IN_QUERY], b"", b"level=ERROR", True),
        ([IN_FORM, {"query:level": "unused"}], b"level=ERROR", b"", False),
    ],
)
def test_query_that_leaves_no_doubt_makes_no_dead_letter(tables, query, body, matches):
    assert passes("only", tables, query, body) == matches
    assert passes("unless", tables, query, body) != matches


def test_body_that_a_batch_wrapped_is_unreadable():
    """Behind a batch, a filter dropped every compressed event, and an exclusion passed it."""
    headers = ((b"Content-Type", b"application/json"), (b"Content-Encoding", b"gzip"))
    sent = Message(b"POST", b"/", headers, gzip.compress(BODY), 0, b"", b"http")
    wrapped = wrap_body_as_base64(sent)
    for tables in ({"only": PAID}, {"unless": PAID}):
        with pytest.raises(UnreadableBodyError, match="crowd_base64"):
            exclusion(**tables, body=wrapped)
    advised = [PAID, {"json:/crowd_base64": "*"}]
    assert exclusion(unless=advised, body=wrapped)
    assert exclusion(unless=advised)
    assert not exclusion({"json:/content_encoding": "gzip"}, body=wrapped)
