"""Splitting of bulk bodies: elements keep their bytes, and errors report their location."""

from __future__ import annotations

import gzip
import json
import tracemalloc

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from crowd.config.policy import AdmissionPolicy, ContentPolicy
from crowd.producers.admission.bulk_split import (
    ELEMENTS_MAX,
    MalformedBulkError,
    TooManyElementsError,
    split_json_array,
    split_ndjson,
)
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.json_boundaries import UnbalancedError, iterate_values
from crowd.producers.admission.verdict import (
    AdmittedRequest,
    BulkMessageBodies,
    RejectionReason,
    RequestRejection,
    RequestToCheck,
)

SPACE = st.sampled_from([b"", b" ", b"\t", b"  \t"])
VALUE = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=("Cs",)), max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=6,
)  # fmt: skip
ODD = [
    b'{"a": 1, "a": 2}',
    b"1e999",
    b"-0.00001E-999",
    b"9" * 400,
    b"[[], [[]], {}]",
    b'"\\u00e9\\ud83d\\ude00 \\/"',
    '"é\u2028"'.encode(),
    b'{"deep": [1, {"x": "],}"}]}',
]  # fmt: skip
ELEMENT = st.sampled_from(ODD) | st.builds(
    lambda value, ascii_only, dense: json.dumps(
        value, ensure_ascii=ascii_only, separators=(",", ":") if dense else None
    ).encode("utf-8", "surrogatepass"),
    VALUE.filter(lambda value: "\\ud" not in json.dumps(value)),
    st.booleans(),
    st.booleans(),
)
ELEMENTS = st.lists(ELEMENT, max_size=8)


def exact(values):
    return [bytes(value) for value in values]


@given(ELEMENTS, st.booleans())
@example(ODD, True)
def test_i9_split_lines_preserves_element_bytes(elements, ended):
    body = b"\n".join(elements) + b"\n" * ended
    assert exact(split_ndjson(body)) == elements


@given(st.lists(st.tuples(SPACE, ELEMENT | st.just(b""), SPACE, st.sampled_from([b"\n", b"\r\n"]))))
def test_i9_whitespace_around_lines_is_stripped(lines):
    body = b"".join(b"".join(line) for line in lines)
    assert exact(split_ndjson(body)) == [element for _, element, _, _ in lines if element]


@given(st.lists(st.tuples(SPACE | st.just(b"\r\n"), ELEMENT, SPACE), max_size=8), SPACE)
def test_i9_split_array_preserves_element_bytes(parts, around):
    body = around + b"[" + b",".join(b"".join(part) for part in parts) + b"]" + around
    assert exact(split_json_array(body)) == [element for _, element, _ in parts]


@given(st.binary(max_size=40) | st.text('[]{},"\\ \n\r10eé', max_size=30).map(str.encode))
def test_arbitrary_bytes_split_into_valid_json_or_raise_known_errors(body):
    for split in (split_ndjson, split_json_array):
        try:
            values = exact(split(body))
        except MalformedBulkError, TooManyElementsError:
            continue
        for value in values:
            json.loads(value)
        if split is split_ndjson:
            lines = [line.strip(b" \t\r") for line in body.split(b"\n")]
            assert values == [line for line in lines if line]


@pytest.mark.parametrize(
    ("body", "index", "offset"),
    [
        (b'1\n{"a": nul}\n3', 1, 9),
        (b"1\n\n  2 x\n", 1, 7),
        (b"1 2\n", 0, 0),
        (b"1\n2 3\n", 1, 2),
        (b'{"a":\n1}\n', 0, 5),
        (b'1\n"\xff"\n', 1, 3),
        (b"\xef\xbb\xbf1\n", 0, 0),
        (b'1\n"\\ud800"\n', 1, 10),
        (b"1\n" + b"[" * 400_000, 1, 2),
    ],
)
def test_invalid_line_reports_index_and_offset(body, index, offset):
    with pytest.raises(MalformedBulkError) as caught:
        split_ndjson(body)
    assert (caught.value.index, caught.value.offset) == (index, offset)


@pytest.mark.parametrize(
    ("body", "index", "offset"),
    [
        (b"[1, nul]", 1, 5),
        (b'[{"a,": [1,2]}, "],[", 2 3]', 2, 25),
        (b"[1,2", 1, 4),
        (b"[1,,2]", 1, 3),
        (b"[1,2 , x]", 2, 7),
        (b'[1,2,"\xff"]', 2, 6),
        (b'["]", "\\",", "\x01"]', 2, 14),
        (b'[1, "\\ud800"]', 1, 13),
        (b"[%b, [1.5, -]]" % (b"9" * 5_000), 1, 5_010),
        (b"[1,%b" % (b"[" * 400_000), 1, None),
        (b"[1,]", None, 3),
        (b"[1,2, ]", None, 6),
        (b"[1,", None, 3),
        (b"[", None, 1),
        (b"[]x", None, 3),
        (b"[1] 2", None, 5),
        (b"\xef\xbb\xbf[1]", None, 0),
    ],
)
def test_invalid_array_element_reports_index_and_offset(body, index, offset):
    with pytest.raises(MalformedBulkError) as caught:
        split_json_array(body)
    assert (caught.value.index, caught.value.offset) == (index, offset)


def test_i7_element_count_is_limited():
    assert len(split_ndjson(b"1\n" * ELEMENTS_MAX)) == ELEMENTS_MAX
    assert len(split_json_array(b"[%b]" % b",".join([b"1"] * ELEMENTS_MAX))) == ELEMENTS_MAX
    for split, body in (
        (split_ndjson, b"1\n" * (ELEMENTS_MAX + 1)),
        (split_ndjson, b"\n" * (ELEMENTS_MAX + 1)),
        (split_json_array, b"[1%b]" % (b",1" * ELEMENTS_MAX)),
        (split_json_array, b"[1%b,x]" % (b",1" * ELEMENTS_MAX)),
    ):
        with pytest.raises(TooManyElementsError):
            split(body)


@pytest.mark.parametrize(
    "element",
    [b'"%b"' % (b"a" * 1_000_000), b'"%b"' % (b'\\"' * 500_000), b"[%b{}]" % (b"{}," * 300_000)],
)
def test_i7_locating_invalid_element_uses_limited_memory(element):
    tracemalloc.start()
    try:
        with pytest.raises(MalformedBulkError) as caught:
            split_json_array(b"[%b, x]" % element)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert caught.value.index == 1
    assert peak_bytes < 32 << 20


# --- Admission ----------------------------------------------------------------------------------

LINES = b"application/x-ndjson"
CONTENT = ContentPolicy((), True, 8, True, None, None, 1 << 20, 1 << 20, 1 << 15, 128)


def admit(body, media=LINES, *fields, content=None, idempotency="header", many=True, most=1 << 20):
    policy = AdmissionPolicy(
        "/x", ("POST",), content=content, many=many, idempotency=idempotency, decoded_bytes_max=most
    )
    headers = [(b"Content-Type", media), *fields]
    return RouteAdmissionChecker(policy).check_request(
        RequestToCheck(b"POST", headers, body, b"192.0.2.7", 0.0, 0.0)
    )


@pytest.mark.parametrize(
    "media",
    [LINES, b"application/ndjson", b"Application/JSONL; charset=utf-8"],
)
def test_each_ndjson_line_is_a_message(media):
    admitted = admit(b'{"a": 1}\n[2]\n', media)
    assert isinstance(admitted, AdmittedRequest)
    assert isinstance(admitted.elements, BulkMessageBodies)
    assert exact(admitted.elements.bodies) == [b'{"a": 1}', b"[2]"]
    assert admitted.elements.content_type == b"application/json"


def test_json_array_is_split_and_other_json_is_one_message():
    assert exact(admit(b" [1, [2]]", b"application/json").elements.bodies) == [b"1", b"[2]"]
    for body in (b'{"a": [1]}', b"1", b"", b"not JSON"):
        assert admit(body, b"application/json").elements is None
    assert admit(b"[1]", b"text/plain").elements is None
    assert admit(b"[1]", b"application/json", many=False).elements is None


def test_cloudevents_batch_is_split_and_binary_event_is_one_message():
    media = b"application/cloudevents-batch+json"
    assert admit(b'[{"id": "1"}]', media).elements.content_type == b"application/cloudevents+json"
    binary = (b"ce-specversion", b"1.0")
    assert admit(b"[1, 2]", b"application/json", binary).elements is None
    assert len(admit(b"[{}, {}]", media, binary).elements.bodies) == 2, (
        "Content-Type tells the mode"
    )


@pytest.mark.parametrize(
    ("body", "media", "reason"),
    [
        (b"", LINES, RejectionReason.MALFORMED),
        (b"\n \r\n", LINES, RejectionReason.MALFORMED),
        (b"[]", b"application/json", RejectionReason.MALFORMED),
        (b"1\n" * (ELEMENTS_MAX + 1), LINES, RejectionReason.BODY),
        (b"[%b1]" % (b"1," * ELEMENTS_MAX), b"application/json", RejectionReason.BODY),
        (b"[%bx]" % (b"x," * ELEMENTS_MAX), b"application/json", RejectionReason.BODY),
    ],
    ids=lambda value: str(value)[:20],
)
def test_invalid_bulk_body_is_rejected_entirely(body, media, reason):
    refused = admit(body, media)
    assert isinstance(refused, RequestRejection)
    assert refused.reason is reason
    if reason is RejectionReason.BODY:
        assert "split" in refused.detail


def test_validated_cloudevents_batch_must_be_an_array():
    for body in (b'{"a": 1}', b"not JSON", b"", b"\xff"):
        refused = admit(body, b"application/cloudevents-batch+json", content=CONTENT)
        assert refused.detail == "A CloudEvents batch must be a JSON array"
        assert refused.facts == ()


def test_rejection_reports_location_of_invalid_element():
    refused = admit(b"[1,2,]", b"application/json", content=CONTENT)
    assert dict(refused.facts) == {"line": 1, "column": 6, "offset": 5}
    assert dict(admit(b"1\n{]\n", content=CONTENT).facts) == {
        "index": 1,
        "line": 2,
        "column": 2,
        "offset": 3,
    }


def test_i7_bulk_body_is_decoded_only_up_to_limit():
    coded = (b"Content-Encoding", b"gzip")
    assert exact(admit(gzip.compress(b"1\n2"), LINES, coded).elements.bodies) == [b"1", b"2"]
    bomb = gzip.compress(b"1\n" * 100_000)
    assert admit(bomb, LINES, coded, most=1_000).reason is RejectionReason.BODY
    assert admit(b"1\n", LINES, coded).reason is RejectionReason.MALFORMED
    assert admit(b"1\n", LINES, (b"Content-Encoding", b"zstd")).reason is RejectionReason.CODING


def test_each_element_is_validated_like_a_single_body():
    refused = admit(b'{"a": 1}\n{"a": 1, "a": 2}\n', content=CONTENT)
    assert (refused.reason, dict(refused.facts)) == (RejectionReason.MALFORMED, {"index": 1})
    refused = admit(b"[%b]" % (b"[" * 9 + b"]" * 9), b"application/json", content=CONTENT)
    assert (refused.reason, dict(refused.facts)) == (RejectionReason.MALFORMED, {"index": 0})
    schema = ContentPolicy(
        (), True, 8, True, "s", '{"properties": {"n": {"type": "integer"}}}', 1 << 20, 1 << 20,
        1 << 15, 128,
    )  # fmt: skip
    assert isinstance(admit(b'{"n": 1}\n{"n": 2}', content=schema), AdmittedRequest)
    refused = admit(b'{"n": 1}\n{"n": "x"}', content=schema)
    assert refused.reason is RejectionReason.SCHEMA
    assert dict(refused.facts) == {"index": 1, "pointer": "/n"}


# --- Without validation ---------------------------------------------------------------------------

JSON = b"application/json"
NOT_JSON = [
    b'{"a": NaN}', b'"cut \\ud83d"', b'"caf\xe9"', b'"tab\there\x00"', b"-Infinity", b"{a: 01,}",
    b'"\\x41 ],"', b"[" * 250_000 + b"]" * 250_000,
]  # fmt: skip


@pytest.mark.parametrize("odd", NOT_JSON, ids=lambda value: str(value)[:20])
def test_odd_element_is_a_message_like_the_others(odd):
    elements = [b'{"n": 1}', odd, b"[2]"]
    array = b"[%b]" % b" ,\n".join(elements)
    wrapped = b'{"note": %b, "batch": %b}' % (odd, array)
    for body, media, many in (
        (b"\r\n".join(elements), LINES, True), (array, JSON, True), (wrapped, JSON, "json:/batch"),
    ):  # fmt: skip
        assert exact(admit(body, media, many=many).elements.bodies) == elements
        refused = admit(body, media, many=many, content=CONTENT)
        assert refused.reason is RejectionReason.MALFORMED


def test_any_line_is_a_message():
    lines = [b"\0\0\0\0\0", b'{"cut": "', b"1 2", b"plain text"]
    assert exact(admit(b"\n".join(lines)).elements.bodies) == lines


@given(st.lists(st.tuples(SPACE | st.just(b"\r\n"), ELEMENT, SPACE), max_size=8))
def test_boundaries_agree_with_the_parser(parts):
    body = b"[" + b",".join(b"".join(part) for part in parts) + b"]"
    assert list(iterate_values(body)) == exact(split_json_array(body))


@given(st.text('[]{},"\\ 1', max_size=20).map(lambda text: b"[%b]" % text.encode()))
def test_boundaries_drop_only_separators(body):
    try:
        values = list(iterate_values(body))
    except UnbalancedError:
        return
    assert b"".join(values).translate(None, b", ") == body[1:-1].translate(None, b", ")


@pytest.mark.parametrize(
    ("body", "media"),
    [
        (b"{broken", JSON), (b'{"a": 1}', b"application/cloudevents-batch+json"),
        ('["表", 1]'.encode("shift_jis"), JSON + b"; charset=shift_jis"),
        *(
            (text.encode(codec), media)
            for text, media in (("[1, 2]", JSON), ("1\n2\n", LINES))
            for codec in ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be")
        ),
    ],
)  # fmt: skip
def test_body_that_cannot_be_split_is_one_message_unless_validated(body, media):
    assert admit(body, media).elements is None
    assert admit(body, media, content=CONTENT).reason is RejectionReason.MALFORMED


@pytest.mark.parametrize("body", [b'[{"a": 1}, {"a"', b'["a", "b]', b"[1, 2}", b"[1] [2]"])
def test_array_that_is_not_closed_is_rejected(body):
    assert admit(body, JSON).reason is RejectionReason.MALFORMED


def test_elements_keep_a_charset_that_they_need():
    media = JSON + b"; charset=ISO-8859-1"
    assert admit(b'["caf\xe9", 1]', media).elements.content_type == media
    assert admit(b'["cafe", 1]', media).elements.content_type == JSON


# --- Selectors ------------------------------------------------------------------------------------


@pytest.mark.parametrize("content", [None, CONTENT])
@pytest.mark.parametrize(
    ("selector", "body"),
    [
        ("json:/batch", b' {"sentAt": "],", "batch" : [{"a" : 1}, 2], "x": {"batch": [3]}}\n'),
        ("json:/batch", b'{"b\\u0061tch": [{"a" : 1}, 2]}'),
        ("json:/a~1b/1/data", b'{"a/b": [{"data": [0]}, {"data": [{"a" : 1}, 2]}]}'),
    ],
)
def test_selector_splits_the_array_that_it_names(selector, body, content):
    for media in (JSON, b"text/plain"):
        elements = admit(body, media, many=selector, content=content).elements
        assert (exact(elements.bodies), elements.content_type) == ([b'{"a" : 1}', b"2"], JSON)


@pytest.mark.parametrize(
    "body",
    [
        b'{"event": "view"}', b'{"batch": {"a": [1]}}', b'{"batch": "[1]"}', b"[1, 2]", b"",
        b'{"batch": [1], "batch": [2]}', b'{"batch": [1], "cut', b'{"batch": [1]} {"batch": [2]}',
    ],
)  # fmt: skip
def test_body_without_the_selected_array_is_one_message(body):
    assert admit(body, JSON, many="json:/batch").elements is None


def test_selector_does_not_apply_to_cloudevents():
    body, selector = b'{"data": [1, 2]}', "json:/data"
    assert exact(admit(b"[%b]" % body, BATCH, many=selector).elements.bodies) == [body]
    assert admit(body, STRUCTURED, many=selector).elements is None
    assert admit(body, JSON, (b"ce-specversion", b"1.0"), many=selector).elements is None


def test_selected_elements_are_deduplicated_by_their_own_ids():
    body = b'{"id": 0, "batch": [{"id": 1}, {"id": NaN, "cut": "\xff"}, {"id": 1}, {"id": 2}]}'
    first, odd, again, other = admit(
        body, JSON, many="json:/batch", idempotency=("json:/id",)
    ).event_ids
    assert first == again != other
    assert odd == (b"", b"")


# --- Events ---------------------------------------------------------------------------------------

STRUCTURED = b"application/cloudevents+json"
BATCH = b"application/cloudevents-batch+json"


def names(body, media, *fields):
    found = admit(body, media, *fields, idempotency="event")
    return found.event_ids if isinstance(found, AdmittedRequest) else found.reason


def test_event_source_and_id_are_the_same_in_every_mode():
    name = ("/é %".encode(), b"A-1")
    event = '{"specversion":"1.0","id":"A-1","source":"/é %","type":"t"}'.encode()
    assert names(event, STRUCTURED) == (name,)
    assert names(b"[%b, %b]" % (event, event), BATCH) == (name, name)
    binary = [(b"ce-specversion", b"1.0"), (b"CE-ID", b'"A-1"'), (b"ce-source", b"/%C3%A9%20%25")]
    assert names(b"x", b"text/plain", *binary) == (name,)


def test_no_event_identity_for_non_event_or_with_idempotency_key():
    assert names(b"x", b"text/plain") == ()
    assert names(b"1\n", LINES) == ()
    assert names(b"{}", STRUCTURED, (b"Idempotency-Key", b"k")) == ()


@pytest.mark.parametrize(
    ("body", "media", "fields"),
    [
        (b'{"id": "1"}', STRUCTURED, ()),
        (b'{"id": "", "source": "/"}', STRUCTURED, ()),
        (b'{"id": 1, "source": "/"}', STRUCTURED, ()),
        (b"not JSON", STRUCTURED, ()),
        (b'[{"id": "1", "source": "/"}, {}]', BATCH, ()),
        (b"[[]]", BATCH, ()),
        (b"x", b"a/b", ((b"ce-specversion", b"1.0"), (b"ce-id", b"1"))),
        (b"x", b"a/b", ((b"ce-specversion", b"1.0"), (b"ce-source", b"/"), *((b"ce-id", b"1"),) * 2)),
        (b"x", b"a/b", ((b"ce-specversion", b"1.0"), (b"ce-source", b"/"), (b"ce-id", b"%C0%A0"))),
    ],
)  # fmt: skip
def test_event_without_valid_source_and_id_is_rejected(body, media, fields):
    assert names(body, media, *fields) is RejectionReason.MALFORMED
