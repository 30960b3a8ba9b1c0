"""Test case type for hostile requests: input bytes and a strict server's expected behaviour.

The tables in this package are based on RFC 9110, 9112 and 3986 and on published request smuggling
techniques. ``test_hostile.py`` sends each case over a socket, in one write and byte by byte.
"""

from __future__ import annotations

from typing import NamedTuple

LEADS = b"POST /leads HTTP/1.1\r\n"
HEAD = LEADS + b"Host: a.test\r\n"
LENGTH = HEAD + b"Content-Length: 3\r\n"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
NEXT = LEADS + b"Host: a.test\r\nContent-Length: 4\r\n\r\nnext"
"""A follow-up request, either pipelined or smuggled."""


class Case(NamedTuple):
    """Input bytes and their expected outcome.

    `answers` lists the response statuses in order, and `stored` the accepted bodies. `closes`: the
    connection closes after the last response, and later bytes are ignored. `waits`: the last
    request is incomplete, so it has no response yet.
    """

    name: str
    data: bytes
    answers: tuple[int, ...]
    stored: tuple[bytes, ...]
    closes: bool
    waits: bool = False


def taken(name: str, data: bytes, *bodies: bytes, closes: bool = False) -> Case:
    """Return a case in which every request is accepted."""
    return Case(name, data, (200,) * len(bodies), bodies, closes)


def refused(name: str, data: bytes, status: int = 400, *before: bytes) -> Case:
    """Return a case that closes the connection; `before` lists the bodies accepted earlier."""
    return Case(name, data, (200,) * len(before) + (status,), before, closes=True)


def declined(name: str, data: bytes, status: int) -> Case:
    """Return a case that is well framed but rejected; the connection stays open."""
    return Case(name, data, (status,), (), closes=False)


def waits(name: str, data: bytes, *before: bytes) -> Case:
    """Return a case whose last request is not complete."""
    return Case(name, data, (200,) * len(before), before, closes=False, waits=True)
