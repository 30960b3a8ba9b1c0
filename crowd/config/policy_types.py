"""Parsers of the values that configure a route's authentication, CORS, validation and replies.

`crowd.config.value_types` has those of the other configuration values.
"""

from __future__ import annotations

import ipaddress
import re
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from crowd.config.policy import UNIX
from crowd.config.table_reader import (
    format_for_error,
    format_redacted,
    format_with_strings_redacted,
)
from crowd.config.value_type import (
    STRING_TABLE_SCHEMA,
    STRINGS_SCHEMA,
    Interpolation,
    ValueType,
    array_parser,
    array_type,
    as_array,
    duration_s_type,
    duration_us_type,
    parser_from_predicate,
    regex_parser,
    regex_type,
)
from crowd.config.value_types import CUSTOM_HEADERS_MAX, NAME, parse_header_value, parse_http_token
from crowd.model.definition import NETWORKS_MAX
from crowd.model.header_classes import can_carry_api_key, is_configurable_in_reply
from crowd.model.json_source import json_pointer_steps
from crowd.model.selector import MessageFieldSelector

if TYPE_CHECKING:
    from collections.abc import Callable

HASHES_MAX: Final = 8
"""Maximum API keys per producer: the old and new key during a rotation, plus some headroom."""

DEPTH_MAX: Final = 512
"""Maximum JSON nesting: far below decoders' recursion limits, far above real documents' ten."""

CLIENT_NETWORKS_MAX: Final = 1_024
"""Maximum entries of ``allow_from``. Webhook providers publish up to a few hundred networks."""

_EMPTY_SHA256 = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
_SOURCE_PREFIX = r"(?i:header|query|json|form|form-json|path|cookie):"
_ORIGIN = r"[a-z][a-z0-9+.-]*://(\*\.)?([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?"

_PLACEHOLDERS: Final = frozenset({
    "{body}", "{form}", "{method}", "{timestamp}", "{timestamp_ms}", "{url}", "{url_decoded}",
})  # fmt: skip


def _parse_api_key_source(value: Any) -> str:
    if value in {"bearer", "basic"}:
        return str(value)
    selector = MessageFieldSelector.parse(value)
    is_supported = selector.source in {"header", "query", "json", "form"}
    if not is_supported or (selector.source == "header" and not can_carry_api_key(selector.name)):
        raise ValueError
    return str(selector)


def _format_api_key_sources(value: object) -> str:
    """Format an invalid ``key_from``. An entry may have the key itself, as in "header:X-Key: KEY"."""

    def redact(entry: object) -> str:
        if re.fullmatch(rf"(?i:bearer|basic)|{_SOURCE_PREFIX}[\w./*-]*", str(entry)):
            return str(entry)
        prefix = re.match(_SOURCE_PREFIX, str(entry))
        return f"{prefix[0]}…" if prefix else "…"

    if isinstance(value, dict):
        return format_with_strings_redacted(value)
    return format_for_error(list(map(redact, value)) if isinstance(value, list) else redact(value))


def _parse_event_id_selector(value: Any) -> str:
    text = str(MessageFieldSelector.parse(value))
    if text == "producer" or text.startswith("header:crowd-"):  # Crowd-* is dropped on arrival
        raise ValueError
    return text


def _parse_idempotency_source(value: Any) -> str | tuple[str, ...]:
    if value in ("header", "event"):
        return str(value)
    if type(value) is str:
        return (_parse_event_id_selector(value),)
    return array_parser(_parse_event_id_selector, 1, 8)(value)


def _parse_bulk(value: Any) -> bool | str:
    if value == "ndjson":
        return "ndjson"
    if type(value) is bool:
        return value
    selector = MessageFieldSelector.parse(value)
    if selector.source != "json" or selector.has_wildcard:
        raise ValueError
    # The rest of a body is not stored, so /scopes/0/spans would lose the spans of a second scope.
    if any(step.array_index is not None for step in json_pointer_steps(selector.name)):
        raise ValueError
    return str(selector)


def _parse_reply_headers(value: Any) -> tuple[tuple[str, str], ...]:
    if type(value) is not dict or len(value) > CUSTOM_HEADERS_MAX:
        raise ValueError
    names = {parse_http_token(name).lower() for name in value}
    if len(names) != len(value) or not all(map(is_configurable_in_reply, names)):
        raise ValueError
    return tuple((name, parse_header_value(text)) for name, text in value.items())


def _parse_trusted_proxy(value: Any) -> str:
    if type(value) is not str:
        raise ValueError
    return UNIX if value == UNIX else str(ipaddress.ip_network(value))


def _parse_client_network(value: Any) -> str:
    network = _parse_trusted_proxy(value)
    # Clients are matched by their IPv4 address, so an IPv4-mapped network would match nobody.
    if ":" in network and getattr(ipaddress.ip_network(network)[0], "ipv4_mapped", None):
        raise ValueError
    return network


def _parse_signature_template(value: Any) -> str:
    text = regex_parser(r"[ -~]{1,200}")(value)
    parts = re.findall(r"\{[^{}]*\}?|\}", text)
    if sum(part in {"{body}", "{form}"} for part in parts) != 1 or set(parts) - _PLACEHOLDERS:
        raise ValueError
    if {"{timestamp}", "{timestamp_ms}"} <= set(parts) or ("{form}" in text and "{url" not in text):
        raise ValueError
    return text


def _parse_timestamp_source(value: Any) -> str:
    parse_http_token(value.removesuffix("=") if type(value) is str else value)
    return str(value)


def _parse_certificate_name(value: Any) -> str:
    text = regex_parser(r"(?:dns|uri|email|ip|cn):[^\x00-\x1f\x7f]{1,300}")(value)
    prefix, _, name = text.partition(":")
    return f"dns:{name.lower()}" if prefix == "dns" else text


def _parse_list_or_lone_asterisk(
    parse_item: Callable[[Any], str], length_min: int, value: Any, length_max: int = 64
) -> tuple[str, ...]:
    items = array_parser(parse_item, length_min, length_max)(value)
    if "*" in items and len(items) > 1:
        raise ValueError
    return items


API_KEY_SOURCES: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of "bearer", "basic", "header:NAME", "query:NAME", "json:/pointer" and "form:NAME", '
    "without duplicates",
    (),
    array_parser(_parse_api_key_source, 1, 4),
    _format_api_key_sources,
    canonical=as_array,
    interpolation=Interpolation.NOWHERE,
    json_schema=STRINGS_SCHEMA,
)
BULK: Final[ValueType[bool | str]] = ValueType(
    'true, false, "ndjson", or the selector of an array, such as "json:/batch", without a * step or an index',
    False,
    _parse_bulk,
    interpolation=Interpolation.NOWHERE,
    json_schema={"type": ["boolean", "string"]},
)
IDEMPOTENCY_SOURCE: Final[ValueType[str | tuple[str, ...]]] = ValueType(
    '"header", "event", or a selector ("json:/pointer", "header:NAME", "form:NAME", '
    '"form-json:NAME/pointer", "query:NAME" or "path:NAME") or an array of 1 to 8 selectors; Crowd-* headers cannot be selected',
    "header",
    _parse_idempotency_source,
    interpolation=Interpolation.NOWHERE,
    json_schema=STRINGS_SCHEMA,
)
API_KEY_HASHES: Final = array_type(
    "hexadecimal SHA-256 hashes of non-empty keys, as printed by `crowd key`",
    regex_parser(rf"(?!{_EMPTY_SHA256})[0-9a-f]{{64}}"),
    1,
    HASHES_MAX,
    format_redacted,  # an invalid hash may be the key itself
)
CERTIFICATE_NAMES: Final = array_type(
    'names such as ["dns:shop.example", "uri:spiffe://example/shop", "cn:shop"]',
    _parse_certificate_name,
    1,
    16,
)
TRUSTED_PROXIES: Final = array_type(
    'networks such as ["10.0.0.0/8", "fe80::/10"], optionally including "unix"',
    _parse_trusted_proxy,
    length_max=NETWORKS_MAX,
)
CLIENT_NETWORKS: Final = array_type(
    'addresses, or networks without host bits, such as ["192.0.2.7", "10.0.0.0/8"], optionally including "unix"',
    _parse_client_network,
    1,
    CLIENT_NETWORKS_MAX,
)
ISSUER: Final = regex_type(
    'the exact iss claim of the tokens, such as "https://login.example/"', r"[!-~]{1,1000}"
)
AUDIENCES: Final = array_type(
    'audiences such as ["https://api.example"]', regex_parser(r"[^\x00-\x1f]{1,1000}"), 1, 16
)

CORS_ORIGINS: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of at most 64 origins such as ["https://shop.example", "https://*.shop.example"], '
    'or ["*"]',
    (),
    partial(_parse_list_or_lone_asterisk, regex_parser(rf"\*|null|{_ORIGIN}"), 1),
    canonical=as_array,
    json_schema=STRINGS_SCHEMA,
)
# Few, because a path may be matched once for each pair of prefixes.
SCRIPT_NAMES: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of at most 8 path prefixes such as ["/app"], or ["*"]',
    (),
    partial(_parse_list_or_lone_asterisk, regex_parser(r"\*|/[!-)+-~]{1,1000}"), 0, length_max=8),
    canonical=as_array,
    json_schema=STRINGS_SCHEMA,
)
CORS_HEADERS: Final[ValueType[tuple[str, ...]]] = ValueType(
    'an array of at most 64 header names, or ["*"]',
    (),
    partial(_parse_list_or_lone_asterisk, parse_http_token, 0),
    canonical=as_array,
    json_schema=STRINGS_SCHEMA,
)
# Chromium caches a preflight response for at most two hours, and Firefox for a day.
CORS_MAX_AGE: Final = duration_us_type("0 s", "24 h").map(lambda age_us: age_us // 1_000_000)

MEDIA_TYPES: Final = array_type(
    'lowercase media types such as ["application/json", "text/*"]',
    regex_parser(r"[a-z0-9!#$&^_.+-]{1,127}/(\*|[a-z0-9!#$&^_.+-]{1,127})"),  # RFC 6838, 4.2
    length_max=64,
)
# Below the timeout for a connection that is waiting for a response (`crowd.http.server.limits`).
WAIT: Final = duration_s_type("0 s", "1 min")
UPSTREAM_WAIT: Final = duration_s_type("1 s", "1 min", ', because response_from = "upstream"')
REPLY_HEADERS: Final[ValueType[tuple[tuple[str, str], ...]]] = ValueType(
    f"a table of at most {CUSTOM_HEADERS_MAX} headers with ASCII values, such as "
    '{ Content-Type = "text/xml" }, excluding CORS headers and those that crowd sets',
    (),
    _parse_reply_headers,
    interpolation=Interpolation.NOWHERE,
    json_schema=STRING_TABLE_SCHEMA,
)
REGISTERED_URL: Final = regex_type(
    'a URL such as "https://crowd.example/hooks/ebay"', r"https?://[!-~]{1,2000}"
)
REPLY_BODY: Final = ValueType(
    "a string",
    "",
    parser_from_predicate(lambda value: type(value) is str),
    interpolation=Interpolation.NOWHERE,
)
HEADER_NAME: Final = ValueType("a header name", "", parse_http_token)
SIGNATURE_PREFIX: Final = regex_type(
    "at most 40 printable ASCII characters without spaces", r"[!-~]{0,40}"
).replace(interpolation=Interpolation.NOWHERE)
SIGNATURE_TEMPLATE: Final = ValueType(
    "printable ASCII with exactly one {body}, or one {form} and a URL, and optionally {method}, "
    "{url}, {url_decoded}, and {timestamp} or {timestamp_ms}",
    "",
    _parse_signature_template,
    interpolation=Interpolation.NOWHERE,
)
TIMESTAMP_SOURCE: Final = ValueType(
    'a header name, or a key in the signature header such as "t="', "", _parse_timestamp_source
)

PRODUCER_NAMES: Final = array_type("names of producers", NAME.parse)
