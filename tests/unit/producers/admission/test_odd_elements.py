"""An element that a JSON parser rejects affects neither a bulk request's key nor its ids."""

from __future__ import annotations

import gzip
import json
import random
import zlib
from hashlib import sha256

import pytest

from crowd.config.loader import from_text
from crowd.model.work_budget import WorkBudget
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.admission.json_boundaries import drop_nested_chunks, select_value
from crowd.producers.admission.provider_ids import NO_PROVIDER_ID
from crowd.producers.admission.verdict import RejectionReason, RequestToCheck

BATCH = 'bulk = "json:/batch"\n'
KEYED = f"""{BATCH}key_from = ["json:/api_key"]
key = [{{ name = "shop", sha256 = "{sha256(b"k").hexdigest()}" }}]"""
ODD = pytest.mark.parametrize(
    "odd", [b"NaN", b"[" * 400_000 + b"]" * 400_000, b'"\x01"'], ids=["NaN", "deep", "control"]
)


def check(settings, body, media_type=b"application/json", *headers):
    text = f'[limits]\nmax_body_size = "16 MiB"\n[[route]]\npath = "/in"\n{settings}'
    (policy,) = from_text(text, "node.toml").policies
    headers = [(b"Content-Type", media_type), *headers]
    request = RequestToCheck(b"POST", headers, body, b"", 0, 0, target=b"/in")
    return RouteAdmissionChecker(policy).check_request(request)


def events(count):
    properties = json.dumps({f"p{index}": index for index in range(60)}).encode()
    return b",".join(b'{"id":%d,"properties":%b}' % (index, properties) for index in range(count))


@ODD
@pytest.mark.parametrize("layout", [b'{"api_key":"k","batch":%b}', b'{"batch":%b,"api_key":"k"}'])
def test_key_is_found_next_to_an_odd_element(layout, odd):
    admitted = check(KEYED, layout % b'[{"api_key":"other"},{"v":%b}]' % odd)
    assert (admitted.producer_name, len(admitted.elements.bodies)) == ("shop", 2)


def test_key_is_found_in_a_batch_with_a_million_values():
    body = b'{"batch":[%b],"api_key":"k"}' % events(17_000)
    assert len(check(KEYED, body).elements.bodies) == 17_000
    body = b'{"batch":[%b],"api_key":"k"}' % events(9_000)
    compressed = gzip.compress(body, 1), b"application/json", (b"Content-Encoding", b"gzip")
    assert check(KEYED, *compressed).producer_name == "shop"


@pytest.mark.parametrize(
    "layout",
    [
        b'{"api_key":"k","batch":[%b],"api_key":"other"}',
        b'{"api_key":"other","batch":[%b],"api_key":"k"}',
        b'{"api_key":"k","batch":[%b],"api\\u005fkey":"k"}',
        b'{"batch":[%b,{"api_key":"k"}]}',
        b'{"batch":[%b],"note":"\\",\\"api_key\\":\\"k"}',
        b'{"api_key":"k","batch":[%b',
        b'{"api_key":"k","batch":[%b]}{"api_key":"other"}',
    ],
)
@pytest.mark.parametrize("count", [1, 100])
def test_repeated_or_misplaced_key_is_rejected(layout, count):
    assert check(KEYED, layout % events(count)).reason is RejectionReason.NO_CREDENTIAL


@pytest.mark.parametrize("filler", [b",", b'"a":1,', b"[],", b'""', b"["])
def test_search_for_a_key_is_limited(filler):
    rejection = check(KEYED, b'{%b"api_key":"k"}' % (filler * (4_000_000 // len(filler))))
    assert "work limit" in rejection.detail


@pytest.mark.parametrize("seed", range(20))
def test_dropping_nested_chunks_keeps_every_shallow_value(seed):
    rng = random.Random(seed)

    def text():
        return "".join(rng.choices('"\\[]{},a', k=rng.choice([0, 1, 2, 9, 9, 9, 700, 5_000])))

    def value(depth):
        items = [value(depth - 1) for _ in range(rng.randrange(6) if depth else 0)]
        return rng.choice([items, {text(): each for each in items}]) if items else text()

    scalars = {f"s{index}": text() for index in range(4)}
    members = [*scalars.items(), *((f"n{index}", [value(3)] * 9) for index in range(4))]
    rng.shuffle(members)
    document = json.dumps(dict(members)).encode()
    outline = drop_nested_chunks(document, 1, WorkBudget())
    assert len(outline) < len(document)
    assert {name: json.loads(select_value(outline, f"/{name}")) for name in scalars} == scalars


@ODD
def test_odd_element_has_the_same_id_as_a_valid_one(odd):
    body = b'{"batch":[{"id":"a"},{"v":%b,"id":"\\u0061"},{"v":%b,"id":"b"}]}' % (odd, odd)
    valid, same, other = check(BATCH + 'idempotency = "json:/id"', body).event_ids
    assert valid == same != other
    assert other[0] != NO_PROVIDER_ID


@pytest.mark.parametrize(
    "element",
    [b'{"id":NaN}', b'{"id":null,"v":NaN}', b'{"id":1,"id":2,"v":NaN}', b'{"v":NaN}', b"NaN"],
)
def test_odd_element_without_a_certain_id_is_not_deduplicated(element):
    admitted = check(BATCH + 'idempotency = "json:/id"', b'{"batch":[%b]}' % element)
    assert admitted.event_ids == [(NO_PROVIDER_ID, b"")]


@ODD
def test_cloudevent_with_odd_data_has_its_source_and_id(odd):
    route, event = 'bulk = true\nidempotency = "event"', b'{"data":%b,"source":"/s","id":"1"}' % odd
    batch_type = b"application/cloudevents-batch+json"
    assert check(route, b"[%b]" % event, batch_type).event_ids == ((b"/s", b"1"),)
    assert check(route, event, b"application/cloudevents+json").reason is RejectionReason.MALFORMED
    rejection = check(route, b'[%b,{"data":%b,"source":"/s"}]' % (event, odd), batch_type)
    assert (rejection.reason, rejection.facts) == (RejectionReason.MALFORMED, (("index", 1),))


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
def test_compressed_lines_without_content_encoding_are_one_message(compress):
    body = compress(b"".join(b'{"n":%d}\n' % (index * 7_919) for index in range(2_000)))
    assert b"\n" in body
    assert check("bulk = true", body, b"application/x-ndjson").elements is None


@pytest.mark.parametrize("value", [b"", b'""'])
def test_empty_idempotency_key_is_no_key_beside_other_ids(value):
    key = b"Idempotency-Key", value
    admitted = check('idempotency = "json:/id"', b"{}", b"application/json", key)
    assert admitted.event_ids == [(NO_PROVIDER_ID, b"")]
    event = b'{"source":"/s","id":"1"}', b"application/cloudevents+json"
    assert check('idempotency = "event"', *event, key).event_ids == ((b"/s", b"1"),)


def test_id_is_read_in_the_declared_charset():
    settings, text = 'bulk = true\nidempotency = "json:/id"', '[{"id":"Kö1"}]'
    admitted = check(settings, text.encode("latin-1"), b"application/json; charset=iso-8859-1")
    assert admitted.event_ids == check(settings, text.encode()).event_ids


def test_iso_2022_is_one_message():
    body = '[{"c":"あ"}]'.encode("iso2022_jp")
    assert check("bulk = true", body, b"application/json; charset=ISO-2022-JP").elements is None


def test_selector_applies_to_each_line():
    body = b'{"batch":[1,NaN]}\n{"other":[3]}\n{"batch":[4\n{"batch":[5]}\n'
    bodies = check(BATCH, body, b"application/x-ndjson").elements.bodies
    assert [*map(bytes, bodies)] == [b"1", b"NaN", b'{"other":[3]}', b'{"batch":[4', b"5"]


@pytest.mark.parametrize("media_type", [b"text/plain", b"application/json", b""])
def test_route_can_declare_mislabelled_ndjson(media_type):
    elements = check('bulk = "ndjson"', b'{"a":1}\n{"a":2}\n', media_type).elements
    assert [*map(bytes, elements.bodies)] == [b'{"a":1}', b'{"a":2}']
