"""Conversion of records to column values."""

from __future__ import annotations

import gzip
import json
import random
import zlib
from datetime import UTC, datetime

import pytest

from crowd.delivery.destinations.postgresql_row import (
    OPTIONAL_COLUMNS,
    to_table_row,
    to_transactions,
)
from crowd.delivery.destinations.record import QueueRecord
from crowd.model.errors import AttemptFailedError
from crowd.model.message import Position
from crowd.model.work_budget import work_limit_for

JSON, FORM = b"application/json", b"application/x-www-form-urlencoded"
MULTIPART = b"multipart/form-data; boundary=x"
LEAD = '{"name": "Zoë"}'
REQUEST = {
    "crowd-method": "DELETE",
    "crowd-target": "/leads/7?a=1",
    "crowd-accepted-at": "2023-11-14T22:13:20.000007Z",
}


def row(body, content_type=JSON, encoding="", column="jsonb", optional=(), key=None):
    attributes = {**REQUEST, **({"content-encoding": encoding} if encoding else {})}
    record = QueueRecord(
        "id", Position(7), key, (), body, False, (*attributes.items(),), content_type
    )
    types = {"id": "text", "position": "int8", "key": "text", "headers": "jsonb", "body": column}
    types |= {name: min(OPTIONAL_COLUMNS[name]) for name in optional}
    values = dict(zip(types, to_table_row(record, types), strict=True))
    return values | {"headers": json.loads(values["headers"])}


def part(disposition):
    return b"--x\r\nContent-Disposition: form-data; %b\r\n\r\nv\r\n--x--\r\n" % disposition


@pytest.mark.parametrize(
    ("body", "content_type", "encoding"),
    [
        (gzip.compress(LEAD.encode()), JSON, "gzip"),
        (zlib.compress(LEAD.encode()), JSON, "deflate"),
        (gzip.compress(LEAD.encode("utf-8-sig")), JSON, "gzip"),
        (LEAD.encode("utf-8-sig"), JSON, ""),
        (LEAD.encode("utf-16"), JSON, ""),
        (LEAD.encode("utf-16-le"), JSON, ""),
        (LEAD.encode("latin-1"), JSON + b"; charset=iso-8859-1", ""),
        (LEAD.encode(), JSON + b"; charset=iso-8859-1", ""),
        (LEAD.encode(), FORM, ""),
        (LEAD.encode(), b"text/plain", ""),
        (LEAD.encode(), b"", ""),
    ],
    ids=range(11),
)
def test_json_column_gets_the_json_however_it_was_encoded(body, content_type, encoding):
    values = row(body, content_type, encoding)
    assert (values["body"], values["headers"]) == (LEAD, REQUEST)


@pytest.mark.parametrize(
    ("body", "content_type", "expected"),
    [
        (b"", b"", None),
        (b"name=Zo%C3%AB+M&zip=01067&tag=a&tag=b", FORM, {"name": "Zoë M", "zip": "01067", "tag": ["a", "b"]}),
        (part(b'name="a"'), MULTIPART, {"a": "v"}),
        ('Zoë said "hi"\n'.encode(), b"text/plain", 'Zoë said "hi"\n'),
    ],
)  # fmt: skip
def test_json_column_gets_the_equivalent_of_other_bodies(body, content_type, expected):
    assert json.loads(row(body, content_type)["body"]) == expected


@pytest.mark.parametrize(
    ("body", "content_type", "encoding", "reason"),
    [
        (part(b'name="a"; filename="cv.pdf"'), MULTIPART, "", "uploaded file"),
        (b"not gzip", JSON, "gzip", "cannot be decompressed"),
        (b"x", JSON, "br", "not gzip or deflate"),
    ],
)
def test_body_that_would_lose_content_is_rejected(body, content_type, encoding, reason):
    with pytest.raises(AttemptFailedError, match=f"{reason}.*bytea"):
        row(body, content_type, encoding)


def test_only_characters_that_jsonb_cannot_store_are_replaced():
    chance = random.Random(1)
    for _ in range(500):
        pieces = chance.choices(
            ["\0", "\\", "u0000", "\\u0000", "😀", "\ud83d ", " \ude00", '"', "é"], k=6
        )
        text = "".join(pieces)
        expected = text.translate(dict.fromkeys((0, 0xD83D, 0xDE00), "\ufffd"))
        values = row(json.dumps(text).encode())
        assert json.loads(values["body"]) == expected
        assert ("crowd-replaced-characters" in values["headers"]) == (expected != text)


@pytest.mark.parametrize("column", ["json", "text"])
def test_other_columns_keep_an_escaped_nul(column):
    assert row(rb'"a\u0000b"', column=column)["body"] == r'"a\u0000b"'


def test_text_column_gets_the_decompressed_body_unconverted():
    assert row(gzip.compress(b"a=1"), FORM, "gzip", "text")["body"] == "a=1"


def test_batch_that_expands_is_split_into_transactions():
    body, attributes = gzip.compress(b" " * (9 << 20)), (("content-encoding", "gzip"),)
    records = [QueueRecord("id", Position(7), None, (), body, False, attributes)] * 3
    assert [len(rows) for rows in to_transactions(records, {"body": "text"})] == [2, 1]


def steps_of(body, coding):
    body = gzip.compress(body) if coding else body
    limit, attributes = work_limit_for(len(body)), (("content-encoding", coding),)
    record = QueueRecord("id", Position(7), None, (), body, False, attributes, work_limit=limit)
    return list(to_transactions([record], {"body": "jsonb"}))


@pytest.mark.parametrize("coding", ["", "gzip"])
def test_only_a_large_body_is_converted_in_several_steps(coding):
    event = '{"message":"%s ü \u2028 \\u0000 \\ud83d"}' % ("x" * 20_000)
    assert len(steps_of(event.encode(), coding)) == 1
    body = f"[{','.join([event] * 800)}]"
    *pauses, (values,) = steps_of(body.encode(), coding)
    assert pauses == [[], []]
    assert values[4] == body.replace(r"\u0000", r"\ufffd").replace(r"\ud83d", r"\ufffd")


@pytest.mark.parametrize(("start", "escape"), [(rb"\u0000", rb"\n"), (b"", rb"\u0001")])
def test_escapes_that_need_no_replacement_count_as_work(start, escape):
    with pytest.raises(AttemptFailedError, match="work limit"):
        row(b'"%b"' % (start + escape * 2_000_000))


def test_key_with_a_nul_can_be_stored():
    assert row(b"1", key=b"a\0b")["key"] == "a\ufffdb"


def test_attributes_go_into_their_columns_or_else_into_headers():
    compressed = gzip.compress(b"1")
    assert row(compressed, JSON, "gzip", "bytea")["headers"] == {
        **REQUEST,
        "content-encoding": "gzip",
    }
    assert row(compressed, JSON, "gzip", "bytea", OPTIONAL_COLUMNS) == {
        "id": "id", "position": 7, "key": None, "headers": {}, "body": compressed,
        "crowd_method": "DELETE", "crowd_target": "/leads/7?a=1", "crowd_producer": None,
        "crowd_issuer": None, "crowd_subject": None,
        "crowd_accepted_at": datetime(2023, 11, 14, 22, 13, 20, 7, UTC), "crowd_content_encoding": "gzip",
    }  # fmt: skip


def test_only_numbers_that_jsonb_cannot_store_are_quoted():
    chance = random.Random(2)
    kept = ["1", "-0.5E+3", "1e-16383", "1e131071", "1e00007", "true", r'"\" 1e-99999,"', r'"\\"']
    quoted = ["1e-16384", "-1.5E-16383", "1e+131072", "0." + "1" * 16_384, "1e" + "9" * 5_000]
    for _ in range(200):
        items = chance.choices(kept * 3 + quoted, k=3)
        template = chance.choice(["{}", "[{},{} ,\n{}]", '{{"a":{},"1e-99999":[{}],"b":{}}}'])
        expected = template.format(*(f'"{each}"' if each in quoted else each for each in items))
        values = row((body := template.format(*items)).encode())
        assert values["body"] == expected
        assert ("crowd-quoted-numbers" in values["headers"]) == (expected != body)


def test_invalid_json_is_not_repaired_by_quoting():
    assert row(b"{1e-99999 :1}")["body"] == "{1e-99999 :1}"
