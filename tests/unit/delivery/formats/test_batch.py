"""Batch encoding: the request bytes, and the per-message results parsed from the response."""

from __future__ import annotations

import base64
import gzip
import json

import httptools
import msgspec
import pytest
from cloudevents.core.formats.json import JSONFormat
from hypothesis import given
from hypothesis import strategies as st

from crowd.config.codec import decode_consumer
from crowd.delivery.formats.batch import batch_body, batch_id
from crowd.delivery.formats.elasticsearch import response_bytes_max
from crowd.delivery.formats.encoder import RequestEncoder
from crowd.delivery.scheduling.outcome import (
    AttemptFailure,
    ConsumerResponse,
    Outcome,
    has_one_response_for_whole_batch,
    outcome_of,
)
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata, parse_destination
from crowd.model.definition import BatchLimits, ConsumerDefinition, RetryPolicy
from crowd.model.message import EVENT_MARK, Message, Position, message_id
from tests.bulk_format import read_bulk

NAME = message_id("0123abcd", Position(1))
FORMS = ("ndjson", "json", "cloudevents", "bulk")


def items(*bodies, content_type=b"application/json", extra=()):
    headers = ((b"Host", b"leads.example"), (b"Content-Type", content_type), *extra)
    return [
        (
            Message(
                b"POST", b"/leads", headers, body, 1_700_000_000_000_000, b"192.0.2.1", b"http"
            ),
            DeliveryMetadata(
                message_id("0123abcd", Position(number)), Position(number), number % 3 + 1
            ),
        )
        for number, body in enumerate(bodies, 1)
    ]


def form(kind, *, url="http://es:9200", path=None, **fields):
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    definition = ConsumerDefinition(
        "c", url, path, (), 4, None, 10**6, "none", "now", retry, 10**9, "refuse"
    )
    definition = msgspec.structs.replace(definition, batch=BatchLimits(kind), **fields)
    return RequestEncoder(decode_consumer(definition), parse_destination(url, path))


def one_of_each():
    return items(b'{ "a": 1 }', b"[2,\n 3]", b"plain")


def test_ndjson_byte_for_byte():
    """A body that is not JSON is wrapped in an object as base64."""
    assert batch_body("ndjson", one_of_each()) == (
        b'{"a":1}\n[2,3]\n{"crowd_base64":"cGxhaW4=","content_type":"application/json"}\n'
    )


def test_json_byte_for_byte():
    assert batch_body("json", one_of_each()) == (
        b'[{"a":1},\n[2,3],\n{"crowd_base64":"cGxhaW4=","content_type":"application/json"}]'
    )


def test_bulk_byte_for_byte():
    """Documents must be objects, so any other body is wrapped as base64."""
    assert batch_body("elasticsearch", one_of_each()) == (
        b'{"index":{"_id":"0123abcd-0000000000000001"}}\n'
        b'{"a":1}\n'
        b'{"index":{"_id":"0123abcd-0000000000000002"}}\n'
        b'{"crowd_base64":"WzIsCiAzXQ==","content_type":"application/json"}\n'
        b'{"index":{"_id":"0123abcd-0000000000000003"}}\n'
        b'{"crowd_base64":"cGxhaW4=","content_type":"application/json"}\n'
    )


def test_cloudevents_batch_is_readable_by_the_library():
    events = json.loads(batch_body("cloudevents", one_of_each()))
    assert [event["id"][-1] for event in events] == ["1", "2", "3"]
    read = [JSONFormat().read(None, json.dumps(event)) for event in events]
    assert [event.get_data() for event in read] == [{"a": 1}, [2, 3], b"plain"]


def test_request_head_byte_for_byte():
    made = form("ndjson", url="http://es:9200/in").encode_batch(items(b"1", b"2", b"3")[::-1])
    assert made.head == (
        b"POST /in HTTP/1.1\r\n"
        b"Host: es:9200\r\n"
        b"Content-Type: application/x-ndjson\r\n"
        b"Content-Length: 6\r\n"
        b"Via: 1.1 crowd\r\n"
        b"Crowd-Batch: 3\r\n"
        b"Crowd-Position-First: 1\r\n"
        b"Crowd-Position-Last: 3\r\n"
        b"Crowd-Attempt: 3\r\n"
        b"\r\n"
    )
    assert made.body == b"3\n2\n1\n"
    assert made.response_bytes_max == 0


def test_replayed_message_has_crowd_replay_header():
    ((message, metadata),) = items(b"1")
    made = form("ndjson").encode_batch([(message, msgspec.structs.replace(metadata, replay=True))])
    assert b"\r\nCrowd-Replay: 1\r\nCrowd-Batch: 1\r\n" in made.head


@pytest.mark.parametrize(
    ("kind", "url", "path", "target"),
    [
        ("json", "http://h", None, b"/"),
        ("json", "http://h/in/", None, b"/in"),
        ("json", "http://h/v1", "/in?k=1", b"/v1/in?k=1"),
        ("bulk", "http://h", None, b"/_bulk"),
        ("bulk", "http://h/leads", None, b"/leads/_bulk"),
        ("bulk", "http://h/leads/_bulk", None, b"/leads/_bulk"),
        ("bulk", "http://h", "/leads/_bulk?refresh=true", b"/leads/_bulk?refresh=true"),
    ],
)
def test_batch_is_posted_to_the_consumers_configured_path(kind, url, path, target):
    """A batch mixes request targets, so the messages' own targets are not used."""
    head = form(kind, url=url, path=path).encode_batch(items(b"{}")).head
    assert head.startswith(b"POST " + target + b" HTTP/1.1\r\n")


def test_batch_is_gzipped_deterministically_only_if_it_shrinks():
    many = items(*[b'{"shop":"a23m07b23"}'] * 50)
    for kind in FORMS:
        made = form(kind, gzip=True).encode_batch(many)
        assert b"\r\nContent-Encoding: gzip\r\n" in made.head
        assert b"\r\nContent-Length: %d\r\n" % len(made.body) in made.head
        assert gzip.decompress(made.body) == form(kind).encode_batch(many).body
        assert made == form(kind, gzip=True).encode_batch(many)
    small = form("ndjson", gzip=True).encode_batch(items(b"1"))
    assert b"Content-Encoding" not in small.head
    assert small.body == b"1\n"


def test_batch_id_depends_only_on_message_ids_and_their_order():
    three = items(b"1", b"2", b"3")
    assert batch_id(three) == batch_id(items(b"x", b"y", b"z"))
    assert len({batch_id(three), batch_id(three[:2]), batch_id(three[::-1])}) == 3
    assert batch_id(three).startswith(b"batch-")
    assert len(batch_id(three)) == 38


# --- Responses ---


@pytest.mark.parametrize("kind", ["ndjson", "json", "cloudevents"])
@pytest.mark.parametrize(
    "answer",
    [
        ConsumerResponse(200),
        ConsumerResponse(503, 7.0),
        ConsumerResponse(400),
        AttemptFailure(FailureKind.TIMEOUT, ""),
    ],
)
def test_non_bulk_formats_apply_one_response_to_all_messages(kind, answer):
    assert (
        form(kind).split_batch_response(items(b"1", b"2"), answer, b'{"errors":true}')
        == [answer] * 2
    )


def bulk_response(*statuses, errors=True, ids=True):
    listed = []
    for number, status in enumerate(statuses, 1):
        item = {"_index": "leads", "status": status}
        if ids:
            item["_id"] = message_id("0123abcd", Position(number))
        if status >= 300:
            item["error"] = {"type": "mapper_parsing_exception", "reason": "r" * 2_000}
        listed.append({"index": item})
    return json.dumps({"took": 1, "errors": errors, "items": listed}).encode()


@pytest.mark.parametrize("ids", [True, False])
def test_bulk_response_gives_each_message_its_own_status(ids):
    three = items(b"{}", b"{}", b"{}")
    found = form("bulk").split_batch_response(
        three, ConsumerResponse(200, 5.0), bulk_response(201, 400, 429, ids=ids)
    )
    assert [answer.status for answer in found] == [201, 400, 429]
    assert [outcome_of(answer) is Outcome.DELIVERED for answer in found] == [True, False, False]
    assert [len(answer.body_excerpt) for answer in found] == [0, 1_024, 1_024]
    assert found[1].body_excerpt.startswith(b'{"type": "mapper_parsing_exception"')


def test_is_shared_only_for_one_response_to_several_messages():
    three, one = items(b"{}", b"{}", b"{}"), items(b"{}")
    refused = ConsumerResponse(400)
    assert has_one_response_for_whole_batch(form("json").split_batch_response(three, refused, b""))
    assert has_one_response_for_whole_batch(form("bulk").split_batch_response(three, refused, b""))
    assert not has_one_response_for_whole_batch(
        form("json").split_batch_response(one, refused, b"")
    )
    assert not has_one_response_for_whole_batch(
        form("bulk").split_batch_response(
            three, ConsumerResponse(200), bulk_response(400, 400, 400)
        )
    )


@pytest.mark.parametrize("errors", [False, True])
@pytest.mark.parametrize(
    "failed",
    [
        {"_id": "lEu8jZYB_ZAKuDfZNouU", "status": 201, "failure_store": "used"},
        {"status": 400, "failure_store": "not_enabled"},
    ],
    ids=["in the failure store", "rejected"],
)
def test_document_that_was_not_indexed_is_not_delivered_whatever_errors_says(failed, errors):
    body = {"errors": errors, "items": [{"create": {"status": 201}}, {"create": failed}]}
    found = form("bulk").split_batch_response(
        items(b"{}", b"{}"), ConsumerResponse(200), json.dumps(body).encode()
    )
    assert [result.status for result in found] == [201, 400]


def test_bulk_response_with_errors_false_delivers_all():
    two = items(b"{}", b"{}")
    for body in (
        bulk_response(201, 200, errors=False),
        b'{"errors":false}',
        b'{"errors":false,"items":[]}',
    ):
        assert (
            form("bulk").split_batch_response(two, ConsumerResponse(200), body)
            == [ConsumerResponse(200)] * 2
        )


@pytest.mark.parametrize(
    "answer",
    [ConsumerResponse(413), ConsumerResponse(429, 3.0), AttemptFailure(FailureKind.BROKEN, "")],
)
def test_bulk_request_failure_applies_to_all_messages(answer):
    body = bulk_response(201, 201)
    assert form("bulk").split_batch_response(items(b"{}", b"{}"), answer, body) == [answer] * 2


@pytest.mark.parametrize(
    "body",
    [
        b"", b"ok", b"[]", b"{}", bulk_response(201, 201)[:-1], bulk_response(201), bulk_response(201, 201, 201),
        b'{"errors":true,"items":[{},{}]}', b'{"errors":true,"items":[{"index":{}},{"index":{}}]}',
        b'{"errors":true,"items":[{"index":{"status":0}},{"index":{"status":201}}]}',
        b'{"errors":"no"}', b"\xff", b"[" * 100_000,
        bulk_response(201, 400).replace(b"-0000000000000002", b"-0000000000000003"),
    ],
)  # fmt: skip
def test_malformed_bulk_response_makes_all_outcomes_unknown(body):
    """The outcome is unknown, so all messages are retried under the same IDs."""
    found = form("bulk").split_batch_response(items(b"{}", b"{}"), ConsumerResponse(200), body)
    assert len(found) == 2
    assert {outcome_of(answer) for answer in found} == {Outcome.UNKNOWN}


@given(st.binary(max_size=200))
def test_arbitrary_bulk_response_yields_one_result_per_message(body):
    assert (
        len(form("bulk").split_batch_response(items(b"{}", b"{}"), ConsumerResponse(200), body))
        == 2
    )


def test_bulk_response_size_limit_grows_with_batch_size_up_to_16_mib():
    assert response_bytes_max(1) == 67_584
    assert response_bytes_max(500) == 1_089_536
    assert response_bytes_max(10_000) == 16 << 20
    assert form("bulk").encode_batch(items(b"{}")).response_bytes_max == response_bytes_max(1)


# --- Any messages -----------------------------------------------------------------------------------

JSONS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)  # fmt: skip
ODD = st.sampled_from(
    [b"", b" ", b"NaN", b'"\\ud800"', b'"a\nb"', b"{}\n{}", b"\xef\xbb\xbf{}", b'{"a":1}\r\n',
     b"[" * 5_000, b'{"a":1,"a":2}', b"1e999", b'"\xe2\x80\xa8\xc2\x85"', b"\r"]
)  # fmt: skip
BODIES = (
    JSONS.map(lambda value: json.dumps(value, indent=1).encode())
    | JSONS.map(lambda value: json.dumps(value, ensure_ascii=False).encode("utf-8", "ignore"))
    | st.binary(max_size=40)
    | ODD
)
TYPES = st.sampled_from([b"application/json", b"text/plain", b"", b"a\xffb", b'a"b\\c'])


def decoded_bodies(value, body):
    """Return whether the batch element `value` has the same JSON or bytes as `body`."""
    if isinstance(value, dict) and "crowd_base64" in value:
        return base64.b64decode(value["crowd_base64"]) == body
    return json.dumps(value) == json.dumps(json.loads(body.decode("utf-8")))


@given(st.lists(BODIES, min_size=1, max_size=5), TYPES, st.sampled_from(FORMS))
def test_every_format_preserves_all_bodies_in_order(bodies, content_type, kind):
    many = items(*bodies, content_type=content_type)
    body = form(kind).encode_batch(many).body
    if kind == "bulk":
        found = read_bulk(body)
        assert [metadata for _, metadata, _ in found] == [{"_id": n.id} for _, n in many]
        values = [document for _, _, document in found]
    elif kind == "ndjson":
        assert body.endswith(b"\n")
        values = [json.loads(line) for line in body[:-1].split(b"\n")]
    else:
        values = json.loads(body)
    assert len(values) == len(bodies)
    for value, each in zip(values, bodies, strict=True):
        if kind != "cloudevents":
            assert decoded_bodies(value, each)
        elif "data" in value:
            assert json.dumps(value["data"]) == json.dumps(json.loads(each))
        else:
            assert base64.b64decode(value.get("data_base64", "")) == each


@given(st.lists(BODIES, min_size=1, max_size=3), st.sampled_from(FORMS), st.booleans())
def test_every_batch_request_is_valid_http(bodies, kind, zipped):
    made = form(kind, gzip=zipped).encode_batch(items(*bodies))
    read, done = [], []

    class Reader:
        def on_body(self, data):
            read.append(data)

        def on_message_complete(self):
            done.append(True)

    httptools.HttpRequestParser(Reader()).feed_data(made.head + made.body)
    assert done == [True]
    assert b"".join(read) == made.body


@pytest.mark.parametrize(
    "body",
    [
        b"", b"\n", b'{"index":{}}', b'{"index":{}}\n', b'{"index":{}}\n\n', b'{"index":{}}\n{}',
        b'{"index":{}}\n[]\n', b'{"index":{}}\n{"a":NaN}\n', b'{"put":{}}\n{}\n',
        b'{"index":{},"create":{}}\n{}\n', b'{"index":{}}\r\n{}\n', b'{"index":{"id":"1"}}\n{}\n',
        b'{"index":{"_id":"1","_id":"2"}}\n{}\n', b'{"index":{}}\n{}\n\n',
    ],
)  # fmt: skip
def test_reference_bulk_parser_rejects_invalid_bodies(body):
    """`read_bulk`, the oracle of these tests, must reject what Elasticsearch rejects."""
    with pytest.raises(ValueError, match=r"."):
        read_bulk(body)


@pytest.mark.parametrize("kind", FORMS)
def test_structured_form_encodes_each_batch_element_as_an_event(kind):
    """A posted event keeps its ID and type, which a batch cannot carry in headers."""
    names = (
        (b"ce-specversion", b"1.0"),
        (b"ce-id", b"A1"),
        (b"ce-source", b"/s"),
        (b"ce-type", b"t"),
    )
    for extra, name in (((*names, EVENT_MARK), ("A1", "t")), ((), (NAME, "crowd.message"))):
        sent = form(kind, form="cloudevents-structured").encode_batch(
            items(b'{"a": 1}', extra=extra)
        )
        whole = kind in {"json", "cloudevents"}
        event = json.loads(sent.body)[0] if whole else json.loads(sent.body.splitlines()[-1])
        assert (event["id"], event["type"], event["data"]) == (*name, {"a": 1})


def bulk_actions(encoder):
    return [action for action, _, _ in read_bulk(encoder.encode_batch(items(b"{}")).body)]


def bulk_result(encoder, action, status, **error):
    body = json.dumps({"errors": True, "items": [{action: {"status": status, "error": error}}]})
    return encoder.split_batch_response(items(b"{}"), ConsumerResponse(200), body.encode())[0]


def test_conflict_counts_as_delivered_only_for_create():
    encoder = form("bulk", options=(("elasticsearch.action", '"create"'),))
    assert bulk_actions(encoder) == ["create"]
    assert bulk_result(encoder, "create", 409).status == 200
    assert bulk_result(form("bulk"), "index", 409).status == 409


@pytest.mark.parametrize(
    ("options", "action"), [((), "create"), ((("elasticsearch.action", '"index"'),), "index")]
)
def test_data_stream_keeps_its_messages_and_gets_create_unless_configured(options, action):
    encoder = form("bulk", options=options)
    reason = "only write ops with an op_type of create are allowed in data streams"
    assert bulk_result(encoder, "index", 400, reason=reason).kind is FailureKind.BUSY
    assert bulk_actions(encoder) == [action]


def test_rejected_document_does_not_change_the_action():
    encoder = form("bulk")
    error = {"type": "illegal_argument_exception", "reason": "mapper [a] cannot be changed"}
    assert bulk_result(encoder, "index", 400, **error).status == 400
    assert bulk_actions(encoder) == ["index"]
