"""A consumer's compressed error is readable, and has no secrets."""

import gzip
import zlib
from types import SimpleNamespace

import pytest

from crowd.credentials.signing import Secret
from crowd.delivery.error_body import UNREADABLE, redact_error_body

SECRETS = [Secret(b"Zq9wYt4Lm7Rb2Vn")]
ECHO = b"got Zq9wYt4Lm7Rb2Vn here"


def error(body, coding=b"gzip", *, is_complete=True):
    headers = [(b"Content-Encoding", coding)]
    return SimpleNamespace(body=body, raw_headers=headers, is_complete=is_complete)


def test_error_without_a_secret_is_readable_and_relayed_unchanged():
    body = gzip.compress(b"invalid " * 20_000)
    for secrets in ([], SECRETS):
        response = error(body)
        assert redact_error_body(response, secrets) == b"invalid " * 128
        assert response == error(body)


def test_secret_does_not_reach_a_waiting_client():
    response = error(gzip.compress(ECHO))
    assert redact_error_body(response, SECRETS) == response.body == b"got [redacted] here"
    assert response.is_complete
    assert not response.raw_headers


def test_secret_is_redacted_wherever_the_body_is_cut():
    body = gzip.compress(ECHO)
    for size in range(len(body)):
        assert b"Z" not in redact_error_body(error(body[:size], is_complete=False), SECRETS)


def test_unknown_coding_is_shown_only_if_it_is_text():
    assert redact_error_body(error(b"\x8b\x03\x80", b"br"), SECRETS) == UNREADABLE
    assert redact_error_body(error(ECHO, b"utf-8"), SECRETS) == b"got [redacted] here"


def test_deflate_without_the_zlib_wrapper_is_redacted():
    body = zlib.compress(ECHO, wbits=-zlib.MAX_WBITS)
    response = error(body, b"deflate")
    redact_error_body(response, [])
    assert response == error(body, b"deflate")
    assert redact_error_body(response, SECRETS) == response.body == b"got [redacted] here"
    assert response.is_complete
    assert not response.raw_headers


def test_text_that_is_labelled_as_deflate_is_redacted():
    for first in range(128):
        response = error(bytes([first]) + ECHO, b"deflate")
        redact_error_body(response, SECRETS)
        assert response.body[1:] == b"got [redacted] here"


TWICE = gzip.compress(gzip.compress(ECHO, mtime=0), mtime=0)


@pytest.mark.parametrize(
    ("body", "coding"),
    [
        (b"\x1b\x17\x00\xf8\x8d\x94", b"br"),
        (b"\x28\xb5\x2f\xfd\x20\x18", b"zstd"),
        (TWICE, b"gzip, gzip"),
        (TWICE, b"gzip"),
        (gzip.compress(ECHO, mtime=0), b"identity"),
        (gzip.compress(b" ", mtime=0) * 64 + gzip.compress(ECHO, mtime=0), b"gzip"),
    ],
    ids=["br", "zstd", "twice", "twice, declared once", "undeclared", "readable in part"],
)
def test_unreadable_error_is_withheld_only_if_the_consumer_has_secrets(body, coding):
    response = error(body, coding)
    redact_error_body(response, [])
    assert response == error(body, coding)
    response.raw_headers += [(b"Content-Type", b"application/json"), (b"Retry-After", b"1")]
    assert redact_error_body(response, SECRETS) == response.body == UNREADABLE
    assert response.raw_headers == [(b"Retry-After", b"1"), (b"Content-Type", b"text/plain")]
    assert response.is_complete


def test_text_with_a_wrong_coding_is_still_relayed():
    response = error("é ".encode() + ECHO, b"utf-8")
    redact_error_body(response, SECRETS)
    assert response.body == "é got [redacted] here".encode()


BROTLI = bytes.fromhex(
    "1b4700f88dd45aad37ecfaa6d7ebb8a5e43a399578d0966692b2ba1356c509cfdc037bb21ed1ac6303153f12"
)
"""`ECHO`, three times."""


@pytest.mark.parametrize(("coding", "encode"), [(b"gzip", gzip.compress), (b"identity", bytes)])
@pytest.mark.parametrize(
    ("body", "media_type", "is_withheld"),
    [
        (BROTLI, b"application/json", True),
        (zlib.compress(ECHO), b"application/octet-stream", True),
        (ECHO.decode().encode("utf-16"), b"text/plain", True),
        (b"\x08\x03\x12\x80\x01", b"application/x-protobuf", False),
        (b"ung\xfcltig\r\n", b"text/html", False),
        (b"invalid \x00", b"text/plain", False),
    ],
)
def test_undeclared_coding_is_withheld(coding, encode, body, media_type, is_withheld):
    response = error(encode(body), coding)
    response.raw_headers.append((b"Content-Type", media_type))
    assert redact_error_body(response, SECRETS) == (UNREADABLE if is_withheld else body)
