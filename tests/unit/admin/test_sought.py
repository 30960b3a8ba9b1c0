"""Search criteria match stored messages regardless of how the producer encoded the text."""

from __future__ import annotations

import gzip
import json
from urllib.parse import quote, urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.admin.sought import EXCERPT_BYTES, Sought, Wanted
from crowd.model.message import Message, encode_message


def stored(body=b"", *headers, target=b"/leads"):
    return encode_message(Message(b"POST", target, headers, body, 7, b"192.0.2.1", b"http"))


def finds(message, **wanted):
    return Sought(Wanted(**wanted)).look(message) is not None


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
def test_a_name_is_found_however_it_is_spelt(body):
    assert finds(stored(body), text="Jörg Müller")
    assert finds(stored(body), text="jörg@example.com")
    assert not finds(stored(body), text="Jörg Maier")


@given(st.text(min_size=1), st.text(), st.text())
def test_any_text_is_found_in_json_forms_and_paths(text, before, behind):
    whole = before + text + behind
    for body in (
        json.dumps(whole),
        json.dumps(whole, ensure_ascii=False),
        json.dumps(whole).replace("/", "\\/"),
        quote(whole, safe="", errors="surrogatepass"),
    ):
        assert finds(stored(body.encode("utf-8", "surrogatepass")), text=text)


def test_a_compressed_body_is_looked_into_and_a_broken_one_is_taken_as_it_is():
    coded = (b"Content-Encoding", b"gzip")
    whole = stored(gzip.compress(b"anna@example.com"), coded)
    assert finds(whole, text="anna")
    assert Sought(Wanted()).look(whole).excerpt == "anna@example.com"
    assert not finds(stored(gzip.compress(b"anna"), coded), text="bert")
    assert finds(stored(b"anna", coded), text="anna")


def test_text_is_in_the_body_and_nowhere_else():
    message = stored(b"x", (b"X-Who", b"anna"), target=b"/anna")
    assert not finds(message, text="anna")
    assert finds(message, path="ANNA")
    assert finds(message, header="x-who")
    assert finds(message, header="X-Who: an")
    assert not finds(message, header="X-Who: bert")
    assert not finds(message, header="X-Whose")
    assert finds(stored(target=b"/M%C3%BCller?a=1"), path="/müller")


@pytest.mark.parametrize("value", [b"k-1", b'"k-1"'])
def test_a_key_is_the_whole_one(value):
    message = stored(b"x", (b"Idempotency-Key", value))
    assert finds(message, key="k-1")
    assert not finds(message, key="k")
    assert not finds(message, key="K-1")
    assert finds(stored(b"x", (b"Idempotency-Key", rb'"a\"b"')), key='a"b')


def test_all_that_is_given_has_to_be_true():
    message = stored(b"anna", (b"X-Who", b"shop"))
    assert finds(message, text="anna", header="x-who", path="/leads")
    assert not finds(message, text="anna", header="x-who", path="/orders")


def test_what_crowd_stores_for_itself_is_no_header():
    assert not finds(stored(b"", (b"Crowd-Wait", b"1")), header="Crowd-Wait")


def test_an_excerpt_shows_what_was_found_and_is_short():
    found = Sought(Wanted(text="anna")).look(stored("ä".encode() * 9_000 + b"anna" + b"y" * 9_000))
    assert "ääanna" in found.excerpt
    assert "\ufffd" not in found.excerpt
    assert len(found.excerpt.encode()) <= EXCERPT_BYTES
    assert found.body_bytes == 27_004
