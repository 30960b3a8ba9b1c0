"""Content validation: media types, JSON, schemas, size limits and compressed bodies."""

from __future__ import annotations

import gzip
import json
import zlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.config.json_schema import compile_schema, format_json_pointer
from crowd.config.policy import AdmissionPolicy, ContentPolicy
from crowd.model.content_encoding import TooLargeError, decompress
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.content import ContentPolicyChecker
from crowd.producers.admission.json_check import NotJsonError, line_and_column, parse_strict_json
from crowd.producers.admission.verdict import AdmittedRequest, RejectionReason, RequestToCheck

SCHEMA = """{
    "$defs": {"shop": {"type": "string", "pattern": "^[a-z0-9]+$"}},
    "type": "object", "required": ["message"],
    "properties": {"message": {"maxLength": 10}, "shops": {"items": {"$ref": "#/$defs/shop"}}}
}"""
ANYTHING = ContentPolicy(
    types=(), json=False, depth=64, unique=True, schema=None, schema_text=None,
    body_bytes_max=1000, decoded_bytes_max=1000, head_bytes_max=300, fields_max=5,
)  # fmt: skip


def verdict(body=b"{}", *headers, method=b"POST", **changes):
    policy = AdmissionPolicy("/leads", content=msgspec.structs.replace(ANYTHING, **changes))
    return RouteAdmissionChecker(policy).check_request(
        RequestToCheck(method, [*headers], body, b"", 0.0, 0.0)
    )


def content_type(text):
    return b"Content-Type", text


TYPES = ("application/json", "text/*")


@pytest.mark.parametrize(
    ("value", "taken"),
    [
        (b"application/json", True),
        (b"Application/JSON ; charset=utf-8", True),
        (b"text/csv", True),
        (b"text/", True),
        (b"text", False),
        (b"application/jsonp", False),
        (b"application/*", False),
        (b"texts/csv", False),
        (b"", False),
        (b"\xff/\xff", False),
    ],
)
def test_only_configured_media_types_are_accepted(value, taken):
    found = verdict(b"x", content_type(value), types=TYPES)
    assert isinstance(found, AdmittedRequest) is taken
    if not taken:
        assert found.reason is RejectionReason.TYPE
        listed = b"application/json, text/*"
        assert found.headers == ((b"Accept", listed), (b"Accept-Post", listed))


def test_exactly_one_content_type_is_required():
    assert verdict(b"x", types=TYPES).detail.startswith("Content-Type is missing; expected")
    assert verdict(b"x", content_type(b""), types=TYPES).detail.startswith(
        "Content-Type is ''; expected"
    )
    two = (content_type(b"text/csv"), content_type(b"text/csv"))
    assert verdict(b"x", *two, types=TYPES).detail.startswith("Content-Type is repeated 2 times")


def test_delete_without_body_skips_content_checks():
    assert isinstance(verdict(b"", method=b"DELETE", types=TYPES, json=True), AdmittedRequest)
    assert verdict(b"", method=b"POST", json=True).reason is RejectionReason.MALFORMED
    assert verdict(b"x", method=b"DELETE", json=True).reason is RejectionReason.MALFORMED


@pytest.mark.parametrize("length", [None, 0])
def test_delete_with_possibly_empty_body_is_not_rejected_at_head(length):
    policy = msgspec.structs.replace(ANYTHING, types=TYPES)
    admission = RouteAdmissionChecker(AdmissionPolicy("/leads", content=policy))
    for method, type_counts in ((b"DELETE", False), (b"POST", True)):
        refused = admission.check_before_body(
            RequestToCheck(method, [], b"", b"", 0.0, 0.0), length, expects_continue=True
        )
        assert (refused is not None) is type_counts
    refused = admission.check_before_body(
        RequestToCheck(b"DELETE", [], b"", b"", 0.0, 0.0), 1, expects_continue=True
    )
    assert refused.reason is RejectionReason.TYPE
    assert verdict(b"x", method=b"DELETE", types=TYPES).reason is RejectionReason.TYPE


@pytest.mark.parametrize(
    "body", [b"{}", b" [1, 2.5e3, null]\n", b'"\xc3\xa9"', b"0", b'{"a":{"b":1},"b":1}']
)
def test_valid_json_is_accepted(body):
    assert isinstance(verdict(body, json=True), AdmittedRequest)


def test_empty_body_is_rejected_as_empty():
    refused = verdict(b"", json=True)
    assert refused.reason is RejectionReason.MALFORMED
    assert refused.detail == "The body is empty; expected JSON"
    assert dict(refused.facts) == {"line": 1, "column": 1, "offset": 0}


@pytest.mark.parametrize(
    ("body", "reason", "location"),
    [
        (b'{"a": 1,}', "trailing comma in object", (1, 9, 8)),
        (b'{"a": 1,\n "b": nul}', "invalid character", (2, 8, 16)),
        (b'{"a": NaN}', "invalid character", (1, 7, 6)),
        (b"[Infinity]", "invalid character", (1, 2, 1)),
        (b'["a\nb"]', "invalid character", (1, 4, 3)),
        (b"[1, 2", "unexpected end of input or unpaired surrogate", (1, 6, 5)),
        (b"{} x", "trailing characters", (1, 5, 4)),
        (b'\n["\xff"]', "invalid UTF-8", (2, 3, 3)),
        (b"[1e999]", "Number out of range", None),
        (b'{"a": [{"b": 1, "c": 2, "b": 3}]}', 'duplicate key "b"', None),
        (b'{"a": 1, "\\u0061": 2}', 'duplicate key "a"', None),
        (b"[" * 65 + b"]" * 65, "nested more than 64 levels deep", None),
        (b"[" * 99_000 + b"]" * 99_000, "nested more than 64 levels deep", None),
    ],
)
def test_invalid_json_is_rejected_with_error_location(body, reason, location):
    refused = verdict(body, json=True, body_bytes_max=200_000)
    assert refused.reason is RejectionReason.MALFORMED
    assert refused.detail.startswith(f"The body is not valid JSON: {reason}")
    where = dict(zip(("line", "column", "offset"), location, strict=True)) if location else {}
    assert dict(refused.facts) == where


def test_lone_surrogate_is_rejected():
    for body in (b'"\\ud800"', b'["\\ud83d", "and more of it"]', b'"\\udc00 and more"'):
        assert verdict(body, json=True).reason is RejectionReason.MALFORMED


DOUBLE_MAX = 2**1024 - 2**971  # the largest double


@pytest.mark.parametrize("unique", [True, False])
@pytest.mark.parametrize(
    ("number", "taken"),
    [
        (b"1e308", True), (b"-1.7976931348623157E+308", True), (b"1e-999", True),
        (b"0.%b" % (b"9" * 900), True), (b"9" * 308, True), (b"%d" % DOUBLE_MAX, True),
        (b"0." + b"0" * 399 + b"1e+500", True), (b"1%be-300" % (b"0" * 600), True),
        (b"1e309", False), (b"-1E+0309", False), (b"1.8e308", False), (b"9" * 310, False),
        (b"-%d" % (2 * DOUBLE_MAX), False), (b"1" * 5_000, False), (b"1%be99" % (b"0" * 210), False),
        (b"1%b.5e9" % (b"0" * 300), False),
    ],
)  # fmt: skip
def test_number_outside_double_range_is_rejected(unique, number, taken):
    """JSON parsers disagree on such numbers: infinity, an error or the exact value."""
    for body in (number, b'{"a": [%b, 1]}' % number):
        found = verdict(body, json=True, unique=unique, body_bytes_max=10_000)
        assert isinstance(found, AdmittedRequest) is taken
        if not taken:
            assert found.detail == "The body is not valid JSON: Number out of range"
    text = b'"%b %b 1e999"' % (number, b"9" * 400)
    assert isinstance(
        verdict(text, json=True, unique=unique, body_bytes_max=10_000), AdmittedRequest
    )


@given(st.text("0123456789.eE+-", max_size=12), st.integers(0, 320), st.sampled_from(["", "e99", "E+308", "e-9"]))  # fmt: skip
def test_number_is_accepted_exactly_if_it_fits_a_double(text, zeros, end):
    number = text + "0" * zeros + end
    try:
        expected = isinstance(json.loads(number), int | float) and abs(float(number)) < float("inf")
    except ValueError:
        expected = False
    for unique in (True, False):
        found = verdict(number.encode(), json=True, unique=unique)
        assert isinstance(found, AdmittedRequest) is expected


def test_depth_limit_counts_nesting_not_siblings():
    deep = b'{"a":' * 64 + b"1" + b"}" * 64
    assert isinstance(verdict(deep, json=True), AdmittedRequest)
    assert isinstance(verdict(b"[" + b"[],{}," * 100 + b"1]", json=True, depth=2), AdmittedRequest)
    assert verdict(b"[[[]], 1]", json=True, depth=2).detail.endswith(
        "nested more than 2 levels deep"
    )


def test_duplicate_names_are_accepted_if_unique_is_off():
    assert isinstance(verdict(b'{"a": 1, "a": 2}', json=True, unique=False), AdmittedRequest)


@given(st.binary(max_size=60) | st.text('{}[]":,\\u0123 \ttrue', max_size=40).map(str.encode))
def test_arbitrary_body_parses_like_stdlib_or_raises_not_json_error(body):
    try:
        value = parse_strict_json(body, depth_max=8, unique_keys=True)
    except NotJsonError as error:
        if error.offset is not None:
            assert 0 <= error.offset <= len(body)
            assert min(line_and_column(body, error.offset)) >= 1
    else:
        assert json.loads(body) == value


@given(st.recursive(st.none() | st.floats(allow_nan=False, allow_infinity=False) | st.text() | st.integers(-(10**20), 10**20),
                    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=8))  # fmt: skip
def test_any_valid_json_is_accepted(value):
    parse_strict_json(json.dumps(value).encode(), depth_max=512, unique_keys=True)
    parse_strict_json(
        json.dumps(value, ensure_ascii=False).encode("utf-8", "replace"),
        depth_max=512,
        unique_keys=True,
    )


# --- Schemas ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "location"),
    [
        (b'{"message": "x"}', None),
        (b'{"message": "x", "shops": ["a1"]}', None),
        (b"{}", ""),
        (b"[]", ""),
        (b'{"message": "more than ten letters"}', "/message"),
        (b'{"message": "x", "shops": ["a", "B!"]}', "/shops/1"),
    ],
)
def test_schema_mismatch_is_reported_with_json_pointer(body, location):
    found = verdict(body, json=True, schema_text=SCHEMA)
    if location is None:
        assert isinstance(found, AdmittedRequest)
    else:
        assert (found.reason, found.facts) == (RejectionReason.SCHEMA, (("pointer", location),))
        assert found.detail


def test_schema_error_does_not_echo_whole_body():
    refused = verdict(b'{"message": "%s"}' % (b"x" * 900), json=True, schema_text=SCHEMA)
    assert len(refused.detail) < 320


def test_schema_pattern_matches_in_linear_time():
    """A backtracking engine would take exponential time on this input."""
    schema = compile_schema('{"pattern": "^(a+)+$"}')
    assert schema.first_violation("a" * 50_000 + "!") is not None


UNIQUE = compile_schema('{"uniqueItems": true}')


@pytest.mark.parametrize("first", [2**60, 2**63, -(2**70), 10**300])
def test_unique_items_is_linear_for_large_integers(first):
    """Comparing these integers beyond double precision pairwise would take minutes."""
    many = [first + n for n in range(20_000)]
    assert UNIQUE.first_violation(many) is None
    assert UNIQUE.first_violation([{"a": n} for n in many]) is None
    assert UNIQUE.first_violation([*many, first]) == ("", "the array has duplicate items")


def test_unique_items_is_linear_for_nested_empty_arrays():
    """A hash over values alone, ignoring nesting, would collide for all these items."""
    many = [[[] if digit == "0" else [[]] for digit in f"{n:016b}"] for n in range(20_000)]
    assert UNIQUE.first_violation(many) is None


@pytest.mark.parametrize(
    ("items", "unique"),
    [
        ([], True), ([1], True), (["a", "b"], True), (["a", "b", "a"], False), ([1, True], True),
        ([0, False, None, "", [], {}], True), ([1, 1.0], False), ([100, 1e2], False),
        ([0, -0.0], False), ([1e300, int(1e300)], False), ([2**53, 2**53 + 1], True),
        ([1.5, 1.25, "1.5"], True), ([[1], [1.0]], False), ([[1], [True]], True),
        ([{"a": 1, "b": [2]}, {"b": [2.0], "a": 1}], False), ([{"a": 1}, {"a": 1, "b": 1}], True),
        ([[1, 2], [2, 1]], True), ([[[]], [], [[], []]], True), (["é", "e\u0301"], True),
    ],
)  # fmt: skip
def test_unique_items_uses_json_equality(items, unique):
    assert (UNIQUE.first_violation(items) is None) is unique
    assert (UNIQUE.first_violation([*items, *range(1000, 1030)]) is None) is unique


@pytest.mark.parametrize("draft", ["draft-04", "draft-06", "draft-07"])
def test_unique_items_works_in_older_drafts(draft):
    schema = f'{{"$schema": "http://json-schema.org/{draft}/schema#", "items": {{"uniqueItems": true}}}}'  # fmt: skip
    assert compile_schema(schema).first_violation([[1, 2], [1, 1]]) == (
        "/1",
        "the array has duplicate items",
    )
    assert compile_schema(schema.replace("true", "false")).first_violation([[1, 1]]) is None


EITHER = """{"$schema": "%s", "properties": {"all": {"%s": [
    {"type": "array", "items": {"type": "string"}},
    {"type": "object", "required": ["op"],
     "properties": {"op": {"enum": ["add"]}, "left": {"$ref": "#/properties/all"}}},
    {"type": "object", "required": ["op"],
     "properties": {"op": {"enum": ["mul"]}, "left": {"$ref": "#/properties/all"}}},
    {"type": "null"}
]}}}"""
DRAFTS = [
    "http://json-schema.org/draft-04/schema#", "http://json-schema.org/draft-06/schema#",
    "http://json-schema.org/draft-07/schema#", "https://json-schema.org/draft/2019-09/schema",
    "https://json-schema.org/draft/2020-12/schema",
]  # fmt: skip


@pytest.mark.parametrize("draft", DRAFTS)
@pytest.mark.parametrize("either", ["anyOf", "oneOf"])
def test_any_of_and_one_of_errors_are_reported_in_linear_time(draft, either):
    """Collecting the nested errors of every alternative would exhaust memory."""
    schema = compile_schema(EITHER % (draft, either))
    deep = {"op": "add"}
    assert schema.first_violation({"all": deep}) is None
    for _ in range(60):
        deep = {"op": "other", "left": deep}
    for value in (deep, [1] * 1_000_000):
        where, reason = schema.first_violation({"all": value})
        assert (where, either in reason) == ("/all", True)


def test_alternatives_work_with_unevaluated_properties():
    schema = compile_schema("""{
        "anyOf": [{"properties": {"a": {"type": "string"}}}, {"properties": {"b": true}}],
        "allOf": [{"maxProperties": 3}], "unevaluatedProperties": false,
        "properties": {"anyOf": {"oneOf": [{"type": "integer"}, {"minimum": 5}]}, "enum": {"enum": [{"anyOf": []}]}}
    }""")  # fmt: skip
    assert schema.first_violation({"a": "x", "anyOf": 1, "enum": {"anyOf": []}}) is None
    assert schema.first_violation({"a": "x", "c": 1})[1].startswith("Unevaluated properties")
    assert schema.first_violation({"anyOf": 6})[0] == "/anyOf"
    assert schema.first_violation({"a": 1, "b": 2, "enum": 3})[0] == "/enum"


def test_schema_with_ref_into_alternatives_reports_no_pointer():
    schema = compile_schema(
        '{"properties": {"a": {"anyOf": [{"type": "integer"}]}, "b": {"$ref": "#/properties/a/anyOf/0"}}}'
    )
    assert schema.first_violation({"b": 1}) is None
    assert schema.first_violation({"b": "x"}) == (None, "the value does not match the schema")


def test_i7_long_json_pointer_is_omitted_from_error():
    """The producer controls property names, so the response limits their length."""
    schema = '{"additionalProperties": {"type": "string"}}'
    refused = verdict(
        b'{"%s": 1}' % (b"x" * 1023), json=True, schema_text=schema, body_bytes_max=2000
    )
    assert refused.facts == (("pointer", "/" + "x" * 1023),)
    refused = verdict(
        b'{"%s": 1}' % (b"x" * 1024), json=True, schema_text=schema, body_bytes_max=2000
    )
    assert (refused.reason, refused.facts) == (RejectionReason.SCHEMA, ())
    assert (
        refused.detail
        == '1 is not of type "string"; its JSON pointer is longer than 1,024 characters'
    )


@pytest.mark.parametrize("draft", DRAFTS)
def test_format_is_enforced_up_to_draft_7(draft):
    schema = compile_schema(f'{{"$schema": "{draft}", "format": "email"}}')
    assert (schema.first_violation("nobody") is None) is ("2019" in draft or "2020" in draft)


def test_json_pointer_escapes_slash_and_tilde():
    assert format_json_pointer(["a/b", "~", 0]) == "/a~1b/~0/0"


# --- Compressed bodies ----------------------------------------------------------------------------


def encoded(coding):
    return b"Content-Encoding", coding


@pytest.mark.parametrize(
    ("coding", "encode"),
    [(b"gzip", gzip.compress), (b"X-GZip", gzip.compress), (b"deflate", zlib.compress)],
)
def test_compressed_body_is_validated_after_decoding(coding, encode):
    """The body is stored as received; only the decoded content is checked."""
    assert isinstance(verdict(encode(b'{"a": 1}'), encoded(coding), json=True), AdmittedRequest)
    assert verdict(encode(b"{"), encoded(coding), json=True).reason is RejectionReason.MALFORMED
    assert isinstance(verdict(b"{}", encoded(b"identity"), json=True), AdmittedRequest)
    assert isinstance(verdict(b"not so", encoded(coding)), AdmittedRequest)


def test_decompression_bomb_is_rejected():
    bomb = gzip.compress(b" " * 10_000_000, mtime=0)
    refused = verdict(bomb, encoded(b"gzip"), json=True, body_bytes_max=20_000)
    assert (refused.reason, refused.detail) == (
        RejectionReason.BODY,
        "The limit is 1,000 bytes after decompression",
    )
    many = gzip.compress(b"", mtime=0) * 100
    refused = verdict(many, encoded(b"gzip"), json=True, body_bytes_max=9_000)
    assert (refused.reason, refused.detail) == (
        RejectionReason.MALFORMED,
        "The body cannot be decompressed: it has more than 64 gzip members; compress it as one stream",
    )


@pytest.mark.parametrize(
    ("body", "coding"),
    [
        (b"{}", b"gzip"), (gzip.compress(b"{}", mtime=0)[:-3], b"gzip"), (gzip.compress(b"{}", mtime=0) + b"x", b"gzip"),
        (gzip.compress(b"{}", mtime=0), b"deflate"), (zlib.compress(b"{}") + zlib.compress(b"{}"), b"deflate"),
        (b"", b"gzip"),
    ],
)  # fmt: skip
def test_body_not_matching_content_encoding_is_malformed(body, coding):
    refused = verdict(body, encoded(coding), json=True)
    assert refused.reason is RejectionReason.MALFORMED
    assert refused.detail.startswith(f"The body is not valid {coding.decode()}: ")


@pytest.mark.parametrize("codings", [(b"br",), (b"gzip, gzip",), (b"gzip", b"gzip"), (b"\xff",)])
def test_unsupported_content_encoding_is_rejected(codings):
    refused = verdict(b"x", *map(encoded, codings), json=True)
    assert (refused.reason, refused.headers) == (
        RejectionReason.CODING, ((b"Accept-Encoding", b"gzip, deflate"),),
    )  # fmt: skip


@given(st.binary(max_size=200), st.sampled_from([b"gzip", b"deflate"]), st.integers(0, 100))
def test_arbitrary_bytes_decode_within_limit_or_are_rejected(body, coding, bytes_max):
    for each in (body, gzip.compress(body, mtime=0), zlib.compress(body)):
        try:
            assert len(decompress(each, coding, bytes_max)) <= bytes_max
        except ValueError, TooLargeError:
            pass


# --- Sizes ------------------------------------------------------------------------------------------


def test_size_limits_are_checked_at_head():
    content = ContentPolicyChecker(ANYTHING)
    assert content.check_size_limits([(b"A", b"b")] * 5, 1000) is None
    assert content.check_size_limits([], 1001).reason is RejectionReason.BODY
    assert content.check_size_limits([(b"A", b"b")] * 6, 0).reason is RejectionReason.HEAD
    assert content.check_size_limits([(b"A", b"b" * 300)], 0).reason is RejectionReason.HEAD
    assert verdict(b"x" * 1001).reason is RejectionReason.BODY
