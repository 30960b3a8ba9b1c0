"""Search criteria match stored messages regardless of how the producer encoded the text."""

from __future__ import annotations

import gzip
import json
from urllib.parse import quote, urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.admin.ops.search_filter import EXCERPT_BYTES, MessageMatcher, SearchCriteria
from crowd.model.message import Message, encode_message


def stored(body=b"", *headers, target=b"/leads"):
    return encode_message(Message(b"POST", target, headers, body, 7, b"192.0.2.1", b"http"))


def is_match(message, **criteria):
    return MessageMatcher(SearchCriteria(**criteria)).match(message) is not None


@pytest.mark.parametrize(
    "body",
    [
        '{"name": "Jörg Müller", "mail": "jörg@example.com"}'.encode(),
        json.dumps({"name": "Jörg Müller", "mail": "jörg@example.com"}).encode(),
        urlencode({"name": "Jörg Müller", "mail": "jörg@example.com"}).encode(),
        urlencode({"name": "Jörg Müller", "mail": "jörg@example.com"}, quote_via=quote).encode(),
        urlencode({"name": "Jörg Müller", "mail": "jörg@example.com"}, encoding="latin-1").encode(),
        "<name>JÖRG MÜLLER</name> JÖRG@EXAMPLE.COM".encode(),
        "Jörg Müller jörg@example.com".encode("latin-1"),
    ],
)
def test_text_is_found_in_any_common_encoding(body):
    assert is_match(stored(body), text="Jörg Müller")
    assert is_match(stored(body), text="jörg@example.com")
    assert not is_match(stored(body), text="Jörg Maier")


@given(st.text(min_size=1), st.text(), st.text())
@pytest.mark.long
def test_any_text_is_found_in_json_forms_and_paths(text, before, behind):
    full = before + text + behind
    for body in (
        json.dumps(full),
        json.dumps(full, ensure_ascii=False),
        json.dumps(full).replace("/", "\\/"),
        quote(full, safe="", errors="surrogatepass"),
    ):
        assert is_match(stored(body.encode("utf-8", "surrogatepass")), text=text)


def test_compressed_body_is_searched_decoded_or_raw_if_invalid():
    coded = (b"Content-Encoding", b"gzip")
    full = stored(gzip.compress(b"anna@example.com"), coded)
    assert is_match(full, text="anna")
    assert MessageMatcher(SearchCriteria()).match(full).excerpt == "anna@example.com"
    assert not is_match(stored(gzip.compress(b"anna"), coded), text="bert")
    assert is_match(stored(b"anna", coded), text="anna")


def test_text_filter_matches_only_the_body():
    message = stored(b"x", (b"X-Who", b"anna"), target=b"/anna")
    assert not is_match(message, text="anna")
    assert is_match(message, path="ANNA")
    assert is_match(message, header="x-who")
    assert is_match(message, header="X-Who: an")
    assert not is_match(message, header="X-Who: bert")
    assert not is_match(message, header="X-Whose")
    assert is_match(stored(target=b"/M%C3%BCller?a=1"), path="/müller")


@pytest.mark.parametrize("value", [b"k-1", b'"k-1"'])
def test_idempotency_key_must_match_exactly(value):
    message = stored(b"x", (b"Idempotency-Key", value))
    assert is_match(message, key="k-1")
    assert not is_match(message, key="k")
    assert not is_match(message, key="K-1")
    assert is_match(stored(b"x", (b"Idempotency-Key", rb'"a\"b"')), key='a"b')


def test_all_criteria_must_match():
    message = stored(b"anna", (b"X-Who", b"shop"))
    assert is_match(message, text="anna", header="x-who", path="/leads")
    assert not is_match(message, text="anna", header="x-who", path="/orders")


def test_internal_headers_are_not_matched():
    assert not is_match(stored(b"", (b"Crowd-Wait", b"1")), header="Crowd-Wait")


def test_excerpt_contains_the_match_and_is_limited_in_size():
    found = MessageMatcher(SearchCriteria(text="anna")).match(
        stored("ä".encode() * 9_000 + b"anna" + b"y" * 9_000)
    )
    assert "ääanna" in found.excerpt
    assert "\ufffd" not in found.excerpt
    assert len(found.excerpt.encode()) <= EXCERPT_BYTES
    assert found.body_bytes == 27_004
