"""Value types for a route's admission policy. See also `crowd.config.value_types`."""

from __future__ import annotations

import ipaddress
import re
from typing import Any, Final, Literal

from crowd.config.policy import FORMS, UNIX
from crowd.config.table_reader import redacted
from crowd.config.value_type import ValueType, array, duration, each, matching, number, one_of, size
from crowd.config.value_types import TOKEN
from crowd.model.definition import NETWORKS_MAX

HASHES_MAX: Final = 8
"""Maximum API keys per producer: the old and new key during a rotation, plus some headroom."""

DEPTH_MAX: Final = 512
"""Maximum JSON nesting. Far below decoders' recursion limits; real documents have about ten levels.
"""

_EMPTY_SHA256 = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
_SHA256 = re.compile(rf"(?!{_EMPTY_SHA256})[0-9a-f]{{64}}\Z")
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://(\*\.)?([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?\Z")
_MEDIA = re.compile(r"[a-z0-9!#$&^_.+-]{1,127}/(\*|[a-z0-9!#$&^_.+-]{1,127})\Z")  # RFC 6838, 4.2
_PRINTABLE = re.compile(r"[ -~]{1,200}\Z")
_PREFIX = re.compile(r"[!-~]{0,40}\Z")
_CERTIFICATE_NAME = re.compile(r"(?:dns|uri|email|ip|cn):[^\x00-\x1f\x7f]{1,300}\Z")
_RESERVED_HEADERS: Final = frozenset({
    "authorization", "connection", "content-length", "content-type", "host", "transfer-encoding",
})  # fmt: skip
"""Headers that cannot carry an API key: they have another meaning, or `bearer` and `basic` use
them.
"""


def header_name(value: Any) -> str:
    """Validate and return a header name. Raises ValueError if it is invalid."""
    return matching(TOKEN)(value)


def _key_source(value: Any) -> str:
    if value in {"bearer", "basic"}:
        return str(value)
    what, _, name = (value if type(value) is str else "").partition(":")
    name = header_name(name).lower()
    if what != "header" or name in _RESERVED_HEADERS or name.startswith("crowd"):
        raise ValueError
    return f"header:{name}"


def _proxy(value: Any) -> str:
    if type(value) is not str:
        raise ValueError
    return UNIX if value == UNIX else str(ipaddress.ip_network(value))


def _template(value: Any) -> str:
    text = matching(_PRINTABLE)(value)
    parts = re.findall(r"\{[^{}]*\}?|\}", text)
    if text.count("{body}") != 1 or set(parts) - {"{body}", "{timestamp}"}:
        raise ValueError
    return text


def _certificate_name(value: Any) -> str:
    text = matching(_CERTIFICATE_NAME)(value)
    kind, _, name = text.partition(":")
    return f"{kind}:{name.lower()}" if kind == "dns" else text


def _origin(value: Any) -> str:
    return value if value in {"*", "null"} else matching(_ORIGIN)(value)


def _names_or_any(value: Any) -> tuple[str, ...]:
    if value == ["*"]:
        return ("*",)
    names = each(header_name, 0, 64)(value)
    if "*" in names:  # "*" is a valid token, but is only allowed on its own
        raise ValueError
    return names


def _origins(value: Any) -> tuple[str, ...]:
    origins = each(_origin, 1, 64)(value)
    if "*" in origins and len(origins) > 1:
        raise ValueError
    return origins


REQUIRE: Final[ValueType[Literal["all", "any"]]] = one_of("all", "any")
KEY_FROM: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of "bearer", "basic" and "header:NAME", each once', (), each(_key_source, 1, 4)
)
HASHES: Final = array(
    "SHA-256 in hexadecimal, as `crowd key` prints them; not an empty key's",
    matching(_SHA256),
    1,
    HASHES_MAX,
    shown=redacted,  # an invalid hash may be the key itself
)

ORIGINS: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of at most 64 origins such as ["https://shop.example", "https://*.shop.example"], '
    'or ["*"]',
    (),
    _origins,
)
FIELDS: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of at most 64 names of header fields, or ["*"]', (), _names_or_any
)
# Chromium caches a preflight response for at most two hours, and Firefox for a day.
MAX_AGE: Final = duration("0 s", "24 h")

MEDIA: Final = array(
    'types such as ["application/json", "text/*"], in small letters', matching(_MEDIA), most=64
)
DEPTH: Final = number(1, DEPTH_MAX)
HEAD: Final = size("256 B", "32 KiB")
HEADER_COUNT: Final = number(4, 128)
BURST: Final = number(1, 100_000)
BY: Final[ValueType[Literal["credential", "address"]]] = one_of(
    "credential", "address", blank="address"
)
PROXIES: Final = array(
    'networks such as ["10.0.0.0/8", "fe80::/10"], "unix" among them or not',
    _proxy,
    0,
    NETWORKS_MAX,
)
PROXY_FIELD: Final = one_of("X-Forwarded-For", "Forwarded")
SIGNED: Final = one_of(*FORMS, "hmac")
# A lower limit would reject slight clock skew, and a higher one would allow late replay attacks.
TOLERANCE: Final = duration("1 s", "24 h")
IDEMPOTENCY: Final[ValueType[Literal["header", "event"]]] = one_of("header", "event")
ANSWER: Final[ValueType[Literal["crowd", "upstream"]]] = one_of("crowd", "upstream")
# Below the timeout for a connection that is waiting for a response (`crowd.http.server.limits`).
WAIT: Final = duration("0 s", "1 min")
UPSTREAM_WAIT: Final = duration("1 s", "1 min", ', as answer = "upstream"')
FIELD: Final = ValueType("the name of a header field", "", header_name)
PREFIX: Final = ValueType("at most 40 printable ASCII characters, no spaces", "", matching(_PREFIX))
ENCODING: Final[ValueType[Literal["hex", "base64"]]] = one_of("hex", "base64")
HASH: Final[ValueType[Literal["sha256", "sha512", "sha1"]]] = one_of("sha256", "sha512", "sha1")
TEMPLATE: Final = ValueType(
    "printable ASCII with {body} in it once, and {timestamp} or not", "", _template
)
CERTIFICATE_NAMES: Final = array(
    'names such as ["dns:shop.example", "uri:spiffe://example/shop", "cn:shop"]',
    _certificate_name,
    1,
    16,
)
