"""Alternative interpretations of a request path, to prevent path traversal. No I/O.

A path is matched after percent-decoding, but delivered as received (I9). Consumers and their
proxies may resolve dot segments (RFC 3986 section 5.2.4) in various encodings, and may merge double
slashes. For example, ``/leads/%2e%2e/admin`` would match ``/leads/<path:rest>`` and then be
executed as ``/admin``. This module lists the possible interpretations, and
``crowd.producers.url_rules`` requires that all of them match the same route.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import unquote, unquote_to_bytes

_PLAIN: Final = re.compile(r"(?:/(?![./])[^/\\;%#\0\ufffd]*)*\Z")
"""Paths that all consumers interpret literally. A single trailing slash is allowed."""

_WIDE: Final = re.compile(r"%u([0-9A-Fa-f]{4})")
"""The ``%uXXXX`` escape of IIS and of JavaScript's legacy ``escape``."""

_OVERLONG: Final = re.compile(
    rb"(?:[\xc0\xc1]|\xe0[\x80\x81]|\xf0\x80[\x80\x81]|\xf8\x80\x80[\x80\x81]|\xfc\x80\x80\x80[\x80\x81])[\x80-\xbf]"
)
"""Overlong encodings of ASCII in two to six octets (RFC 3629 section 10). They are invalid UTF-8,
but old decoders accept them.
"""


class BadPathError(ValueError):
    """A consumer might interpret the path as one outside the matched route."""


def possible_path_interpretations(path: bytes) -> tuple[str, ...]:
    """Return the decoded `path`, followed by the other paths that a consumer might read it as.

    The alternatives have their dot segments resolved. Invalid UTF-8 becomes U+FFFD, and invalid
    escapes are left unchanged. Raises BadPathError if dot segments climb above the root.
    """
    octets = unquote_to_bytes(path) if b"%" in path else path
    text = octets.decode("utf-8", "replace")
    if _PLAIN.match(text):
        return (text,)
    found = dict.fromkeys(
        _resolve_dot_segments(variant, merge_slashes=merged)
        for variant in dict.fromkeys(_possible_path_decodings(octets, text))
        for merged in (False, True)
    )
    return (text, *(path_variant for path_variant in found if path_variant != text))


def _possible_path_decodings(path_octets: bytes, path_as_utf8: str) -> list[str]:
    """Return the variants of `path_as_utf8` that different decoders and servers would produce."""
    lenient = _OVERLONG.sub(_decode_overlong_utf8, path_octets).decode("utf-8", "replace")
    variants = [path_as_utf8, lenient, unquote(path_as_utf8), unquote(lenient)]
    variants += [
        _WIDE.sub(lambda escape: chr(int(escape[1], 16)), variant)
        for variant in variants
        if "%u" in variant
    ]
    variants += [variant.replace("\\", "/") for variant in variants]
    # Servlet containers strip segment parameters (RFC 3986 section 3.3) before resolving the path.
    variants += [
        "/".join(part.partition(";")[0] for part in variant.split("/")) for variant in variants
    ]
    # Some servers end the path at a NUL or at a fragment.
    for end in "\0#":
        variants += [variant.partition(end)[0] for variant in variants if end in variant]
    # Servers that parse the target as a URI reference read a host after "//" (RFC 3986 section
    # 4.2).
    return variants + [
        "/" + path
        for variant in variants
        if variant[:2] == "//" and (path := variant[2:].partition("/")[2])
    ]


def _decode_overlong_utf8(overlong: re.Match[bytes]) -> bytes:
    """Decode an overlong sequence: the seven ASCII bits are the low bits of its last two octets."""
    *_, before, last = overlong[0]
    return bytes(((before & 0x01) << 6 | last & 0x3F,))


def _resolve_dot_segments(path: str, *, merge_slashes: bool) -> str:
    parts = path.split("/")[1:]
    kept: list[str] = []
    for part in parts:
        if part == "..":
            if not kept:
                raise BadPathError("The path has dot segments (..) that point outside the root")
            kept.pop()
        elif part != "." and (part or not merge_slashes):
            kept.append(part)
    ends = parts[-1:] in ([""], ["."], [".."])
    return "/" + "/".join(kept) + ("/" if ends and kept and kept[-1] else "")
