"""The readings of a request path: how crowd, and the servers behind it, may decode it. No I/O.

A path is matched after percent-decoding, but delivered as received (I9). Consumers and their
proxies may resolve dot segments (RFC 3986 section 5.2.4) in various encodings, and may merge double
slashes. For example, ``/leads/%2e%2e/admin`` would match ``/leads/<path:rest>`` and then be
executed as ``/admin``. From the strictest to the most lenient:

- `decode_path` is the path as crowd reads it.
- `normalize_path` also drops what names no resource: ``/a;x//./b`` is ``/a/b``.
- `path_readings` adds the paths that a server may *resolve* it to. A route must cover them all.
- `split_readings` adds those of servers that keep ``%2F`` within a segment, decode ``%3F``, or drop
  invalid UTF-8.
- `folded_spellings` adds what a lenient router takes for *equal*, such as ``/A/b.json``. The last two
  only find further guards, and never widen a route.
"""

from __future__ import annotations

import re
from itertools import islice, product
from typing import TYPE_CHECKING, Final
from unicodedata import normalize
from urllib.parse import unquote, unquote_to_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

_PLAIN: Final = re.compile(r"(?:/(?![./])[^/\\;%#\0\ufffd]*)+\Z")
"""Paths that all consumers interpret literally. A single trailing slash is allowed."""

is_plain: Final = re.compile(rb"(?:/(?![./])[!\"$&-.0-:<-\[\]-~]*)+").fullmatch
"""Matches a path of printable ASCII that has one reading, and needs no decoding."""

_WIDE: Final = re.compile(r"%u([0-9A-Fa-f]{4})")
"""The ``%uXXXX`` escape of IIS and of JavaScript's legacy ``escape``."""

_OVERLONG: Final = re.compile(
    rb"(?:[\xc0\xc1]|\xe0[\x80\x81]|\xf0\x80[\x80\x81]|\xf8\x80\x80[\x80\x81]|\xfc\x80\x80\x80[\x80\x81])[\x80-\xbf]"
)
"""Overlong encodings of ASCII in two to six octets (RFC 3629 section 10). They are invalid UTF-8,
but old decoders accept them.
"""

_PARAMETERS: Final = re.compile(r";[^/]*")
"""Segment parameters (RFC 3986 section 3.3), which servlet containers strip."""

_SESSION_ID: Final = re.compile(rb";jsessionid=[\w.!:-]*\Z", re.IGNORECASE)
_ENCODED_SLASH: Final = re.compile(rb"%2f", re.IGNORECASE)
_FOLDED: Final = re.compile(r"(?:/[a-z0-9_~@:,=+-]+)+\Z")
"""Paths that are their own only spelling."""

_PADDING: Final = "".join(map(chr, range(0x21))) + "\x7f\x85\ufeff"
"""Characters that some routers trim from a segment."""

INDEX_SCRIPT: Final = "/index.php"
"""Serves its directory, and in PHP frameworks every path in it. Symfony needs no slash after it."""

_SCRIPT: Final = re.compile(r"(\.(?:php\d*|phtml|phar|f?cgi|pl|py|aspx?|as[hm]x|jsp|cfm))/")
"""A server runs the script, and passes it the rest of the path as PATH_INFO (RFC 3875, 4.1.5)."""

_SCRIPTS_MAX: Final = 4
"""Limits the work of routing. Only a directory that is named like a script can precede the real one."""

_DECODED_LENGTH_MAX: Final = 16 * 1024
"""Limits the total length of a path's decodings, and so the work of routing it. Each kind of
ambiguity doubles their number. The longest path may have two, and one of 500 bytes 32.
"""


class BadPathError(ValueError):
    """A consumer might interpret the path as one outside the matched route."""


def decode_path(path: bytes) -> str:
    """Percent-decode `path`. Invalid UTF-8 becomes U+FFFD, and invalid escapes are unchanged."""
    return (unquote_to_bytes(path) if b"%" in path else path).decode("utf-8", "replace")


def without_session_id(path: bytes) -> bytes:
    """Remove the ``;jsessionid=`` that servlet containers append for clients without a cookie.

    Other servers keep it, but it then names no resource that exists.
    """
    return _SESSION_ID.sub(b"", path) if b";" in path else path


def with_one_leading_slash(text: str) -> str:
    """Return a decoded path as patterns match it: ``//leads`` is ``/leads``, as in Klein."""
    return "/" + text.lstrip("/")


def normalize_path(text: str) -> str:
    """Remove segment parameters, repeated slashes and "." segments from a decoded path."""
    *parents, last = _PARAMETERS.sub("", text).split("/")
    kept = [each for each in parents if each not in {"", "."}]
    return "/".join(["", *kept, "" if last == "." else last])


def path_readings(path: bytes) -> tuple[str, ...]:
    """Return the decoded `path`, followed by the other paths that a consumer might read it as.

    The alternatives have their dot segments resolved. Raises BadPathError if those climb above the
    root.
    """
    text = decode_path(path)
    if _PLAIN.match(text):
        return (text,)
    decodings = _possible_path_decodings(path, text)
    if sum(map(len, decodings)) > _DECODED_LENGTH_MAX:
        raise BadPathError("The path mixes too many kinds of escapes and separators for its length")
    found = dict.fromkeys(
        _resolve_dot_segments(variant, merge_slashes=merged)
        for variant in decodings
        for merged in (False, True)
    )
    return (text, *(path_variant for path_variant in found if path_variant != text))


def fold_text(text: str) -> str:
    """Return `text` without the differences of case and Unicode form that some routers ignore."""
    if text.isascii():
        return text.lower()
    # Java and .NET compare in upper case, where the Turkish dotless and dotted i equal "i".
    return normalize("NFKC", text).upper().casefold().replace("i\u0307", "i")


def split_readings(path: bytes, readings: Sequence[str]) -> list[str]:
    """Return the further readings of servers that split `path` at other places, or drop bytes.

    A route need not cover these, because ``/a%2Fb`` matches ``/a/b``, but their guards apply.
    """
    found: list[str] = []
    if _ENCODED_SLASH.search(path):  # Express and others split the path before they decode it
        found += path_readings(_ENCODED_SLASH.sub(b"_", path))
    # Bottle drops invalid UTF-8, and so serves /admin for /ad%FFmin.
    found += [text.replace("\ufffd", "") for text in readings if "\ufffd" in text]
    # A proxy that rewrites the path turns %3F into the start of a query.
    return found + [text.partition("?")[0] for text in (*readings, *found) if "?" in text]


def folded_spellings(texts: Sequence[str]) -> Collection[str]:
    """Return the paths that a lenient router may take readings for, folded and without a final slash.

    For example, ``/Admin/users.json`` gives ``/admin/users.json`` and ``/admin/users``.
    """
    if len(texts) == 1 and _FOLDED.match(texts[0]):
        return texts
    spellings: dict[str, None] = {}
    for text in texts:
        folded = fold_text(text)
        spellings[folded.rstrip("/") or "/"] = None
        segments = _PARAMETERS.sub("", folded).rstrip("/").split("/")[1:]
        # Windows servers also ignore trailing dots.
        segments = [each.lstrip(_PADDING).rstrip(_PADDING + ".") for each in segments]
        spellings["/" + "/".join(filter(None, segments))] = None
        # Some routers let a variable be empty.
        spellings["/" + "/".join(each or "_" for each in segments)] = None
    for spelling in list(spellings):
        if spelling.startswith(INDEX_SCRIPT):
            spellings[with_one_leading_slash(spelling.removeprefix(INDEX_SCRIPT))] = None
    for spelling in list(spellings):  # Rails and older Spring read a suffix as the format
        parent, _, last = spelling.rpartition("/")
        for stem in (last.partition(".")[0], last.rpartition(".")[0]):
            if stem:
                spellings[f"{parent}/{stem}"] = None
    return spellings


def script_paths(spellings: Iterable[str]) -> Iterator[str]:
    """Yield the scripts that may serve folded paths: ``/feed.php`` and ``/feed`` for ``/feed.php/a``."""
    for spelling in spellings:
        for found in islice(_SCRIPT.finditer(spelling), _SCRIPTS_MAX):
            yield spelling[: found.end(1)]
            if not (stem := spelling[: found.start()]).endswith("/"):
                yield stem


def paths_without_index(spellings: Iterable[str]) -> Iterator[str]:
    """Yield ``/shop`` and ``/shop/a`` for ``/shop/index.php/a``. `folded_spellings` covers the root."""
    for spelling in spellings:
        directory, index, rest = spelling.partition(INDEX_SCRIPT)
        if directory and index:
            yield directory
            if rest:
                yield directory + with_one_leading_slash(rest)


def paths_after_script_name(
    path: bytes, mounts: Collection[bytes], url_paths: Iterable[bytes]
) -> list[bytes]:
    """Return the request paths whose resource Gunicorn may serve in place of that of `path`.

    It receives `path` after one of `url_paths`. With ``/v1``, ``SCRIPT_NAME: /v1/x`` turns
    ``/x/v1/admin`` into ``/v1/admin``, which is what it receives for ``/admin``. Any of `mounts` may be
    cut, and names the same resource: with ``/app``, ``/appadmin`` means ``/app/admin``. So does
    ``/admin``, if it arrives without the header.
    """
    paths = set() if path.startswith(tuple(mounts)) else {x.rstrip(b"/") + path for x in mounts}
    for url_path, script_name in product((b"", *url_paths), mounts):
        # Gunicorn 21 and earlier cut at its first occurrence, even within the path.
        _, found, rest = (url_path + path).partition(script_name)
        if found and len(rest) < len(path):
            rest = rest if rest.startswith(b"/") else b"/" + rest
            aliases = [mount.rstrip(b"/") + rest for mount in (b"", *mounts)]
            # The API may be mounted at any start of `url_path`, and route by the remainder.
            remainders = (url_path[start:] for start in range(len(url_path) + 1))
            paths |= {
                alias[len(remainder) :] or b"/"
                for remainder in remainders
                for alias in aliases
                if (alias + b"/").startswith(remainder + b"/")
            }
    return sorted(paths - {path})


def _possible_path_decodings(path: bytes, text: str) -> list[str]:
    """Return the variants of `text`, the decoded `path`, that other servers would produce."""
    lenient = _OVERLONG.sub(_decode_overlong_utf8, unquote_to_bytes(path))
    variants = [text, lenient.decode("utf-8", "replace")]
    if b";" in path:  # Tomcat strips parameters before it decodes, so %2F does not end one
        variants.append(decode_path(re.sub(rb";[^/]*", b"", path)))
    for convert in _CONVERSIONS:
        variants = list(dict.fromkeys([*variants, *map(convert, variants)]))
    return variants


def _without_authority(text: str) -> str:
    """Servers that parse the target as a URI reference read a host after "//" (RFC 3986, 4.2)."""
    rest = text[2:].partition("/")[2] if text[:2] == "//" else ""
    return "/" + rest if rest else text


_CONVERSIONS: Final[tuple[Callable[[str], str], ...]] = (
    unquote,
    lambda text: _WIDE.sub(lambda escape: chr(int(escape[1], 16)), text),
    lambda text: text.replace("\\", "/"),
    lambda text: _PARAMETERS.sub("", text),
    lambda text: text.partition("\0")[0],
    lambda text: text.partition("#")[0],
    _without_authority,
)
"""What a server may do to a decoded path, in this order. It may omit any of these steps."""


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
