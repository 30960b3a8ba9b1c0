"""Incremental text search in message bodies, which must agree with `crowd find`."""

from __future__ import annotations

import gzip
import json
import zlib
from contextlib import suppress
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from crowd.admin.ops.search_filter import MessageMatcher, SearchCriteria, UndecodableBodyError
from crowd.admin.ops.search_process import SearchRequest, execute_search
from crowd.model import body_search, content_encoding
from crowd.model.body_search import BodySearch
from crowd.model.content_encoding import TooLargeError, decompress, decompress_chunks
from crowd.model.message import Message, encode_message

GZIP = (b"Content-Encoding", b"gzip")


def stored(body, *headers):
    return encode_message(Message(b"POST", b"/leads", headers, body, 7, b"192.0.2.1", b"http"))


def run(search):
    """Run a search to completion and return its result and the bytes scanned in each step."""
    steps = []
    while True:
        try:
            steps.append(next(search))
        except StopIteration as end:
            return end.value, steps


def has(text, message):
    return run(BodySearch(text).search(message))[0]


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(body_search, "DECOMPRESS_CHUNK_BYTES", 7)
    monkeypatch.setattr(content_encoding, "DECOMPRESS_CHUNK_BYTES", 7)


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("text", ["Jörg", "anna@example.com", "a", '"', "ö/ü"])
@pytest.mark.parametrize("around", ["", "x" * 5, "aann" * 30])
def test_text_is_found_across_chunk_boundaries_in_any_encoding(text, around):
    complete = f"{around}{text}{around[:3]}"
    for body in (
        complete.upper().encode(),
        json.dumps(complete).encode(),
        complete.encode("latin-1"),
    ):
        for message in (stored(body), stored(gzip.compress(body), GZIP)):
            assert has(text, message)
            assert not has(text + "zz", message)


@given(
    st.binary(max_size=200),
    st.text(min_size=1, max_size=3),
    st.sampled_from([b"gzip", b"deflate", b"br", b"GZIP"]),
    st.sampled_from([gzip.compress, zlib.compress, bytes, lambda body: gzip.compress(body)[:-3]]),
)
def test_incremental_search_agrees_with_crowd_find(body, text, named, compress):
    """Valid compressed bodies are searched decoded. Any other body is searched as received."""
    for message in (stored(body), stored(compress(body), (b"content-encoding", named))):
        found = False
        with suppress(UndecodableBodyError):
            found = MessageMatcher(SearchCriteria(text=text)).match(message) is not None
        assert has(text, message) == found


def test_only_the_body_is_searched():
    assert not has("anna", stored(b"{}", (b"X-Name", b"anna")))
    assert not has("leads", stored(b"{}"))
    assert not has("\0", bytes(30)), "it was erased"


def test_undecodable_message_is_searched_as_raw_bytes():
    assert has("anna", b"\xffanna")
    assert not has("anna", b"\xffbert")


def test_large_body_is_searched_in_chunks():
    """The caller must be able to yield, because 16 MiB takes too long for one reactor turn."""
    complete = b"x" * (3 << 20) + b"anna"
    for message in (stored(complete), stored(gzip.compress(complete), GZIP)):
        is_there, steps = run(BodySearch("anna").search(message))
        assert is_there
        assert max(steps) <= content_encoding.DECOMPRESS_CHUNK_BYTES
        assert sum(steps) >= len(complete)
    bomb = stored(gzip.compress(bytes(17 << 20) + b"anna"), GZIP)
    assert not has("anna", bomb), "nor does find look further"


@pytest.mark.usefixtures("small_chunks")
@given(
    st.lists(st.binary(max_size=40), max_size=3),
    st.binary(max_size=3),
    st.sampled_from([b"gzip", b"deflate"]),
    st.integers(0, 90),
)
def test_chunked_decoding_agrees_with_decode(parts, behind, named, bytes_max):
    compress = gzip.compress if named == b"gzip" else zlib.compress
    body = b"".join(map(compress, parts)) + behind

    def outcome(call):
        try:
            return call()
        except (TooLargeError, ValueError) as error:
            return type(error)

    def joined():
        return b"".join(decompress_chunks(body, named, bytes_max))

    assert outcome(joined) == outcome(lambda: decompress(body, named, bytes_max))


def bodies_with(text):
    document = json.dumps({"name": text})
    yield urlencode({"payload": document}).encode()
    yield json.dumps(document).encode()
    yield urlencode({"payload": json.dumps(json.dumps(document))}).encode()
    for codec in ("utf-16", "utf-16-be", "utf-32"):
        yield document.encode(codec)
        yield json.dumps(text, ensure_ascii=False).encode(codec)
    yield urlencode({"name": text, "_charset_": "gb18030"}, encoding="gb18030").encode()
    yield b'name="_charset_"\r\n\r\ngb18030\r\n--b\r\n\r\n' + text.encode("gb18030")
    yield "".join(f"\\u{ord(each):04X}" for each in text).encode()
    yield "".join(f"%{each:02X}" for each in text.encode()).encode()


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("text", ["Müller", "ana+1@example.com", "山田", 'Jo "A/B" Ng'])
def test_any_text_that_a_selector_can_read_is_found(text):
    for body in bodies_with(text):
        for message in (
            stored(body),
            stored(gzip.compress(body), GZIP),
            stored(gzip.compress(body)),
        ):
            assert has(text, message), body
            assert MessageMatcher(SearchCriteria(text=text)).match(message), body
            assert not MessageMatcher(SearchCriteria(text=text + "z")).match(message)


@pytest.mark.parametrize(
    "message",
    [
        stored(b"\x8b\x02\x80\xff", (b"Content-Encoding", b"br")),
        stored(gzip.compress(b"some text", mtime=0)[:-9], GZIP),
        stored(b"J\x9arg", (b"Content-Type", b"text/plain; charset=cp437")),
        stored(
            b"--b\r\nContent-Transfer-Encoding: base64\r\n\r\nSsO2cmc=",
            (b"Content-Type", b"multipart/form-data; boundary=b"),
        ),
    ],
)
def test_body_that_cannot_be_decoded_makes_the_search_incomplete(message):
    result = execute_search(SearchRequest(SearchCriteria(text="Jörg"), message=message))
    assert (result.hits, result.undecodable_count) == ([], 1)


def test_plain_text_with_a_wrong_content_encoding_is_searched_completely():
    message = stored(b'{"name": "Bert"}', (b"Content-Encoding", b"utf-8"))
    assert MessageMatcher(SearchCriteria(text="anna")).match(message) is None
