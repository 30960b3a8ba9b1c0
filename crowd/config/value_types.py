"""Value types for node, route and consumer settings, with their limits and descriptions."""

from __future__ import annotations

import ipaddress
import re
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit

from werkzeug.routing import Map, Rule

from crowd.config.aliases import new_value, old_value
from crowd.config.table_reader import (
    PEM_BEGIN,
    format_redacted,
    format_url_redacted,
    format_with_strings_redacted,
)
from crowd.config.value_type import (
    STRING_TABLE_SCHEMA,
    STRINGS_SCHEMA,
    TEXT_MAX,
    ExplainedValueError,
    Interpolation,
    ValueType,
    array_type,
    as_array,
    duration_us_type,
    enum_type,
    integer_type,
    parser_from_predicate,
    regex_parser,
    regex_type,
    size_bytes_type,
)
from crowd.model.charset import can_be_default
from crowd.model.definition import (
    NETWORKS_MAX,
    ROUTES_MAX,
    SCHEDULE_MAX,
    SECRETS_MAX,
    parse_consumer_start_point,
    unix_socket_path,
    url_origin,
)
from crowd.model.header_classes import is_configurable, requires_secret_reference
from crowd.model.idempotency import KEYS_MAX
from crowd.model.message_filter import AnyOfConditionSets, parse_filter_conditions
from crowd.model.redirect_location import NO_LOCATION, parse_pattern
from crowd.model.route_pattern import PLACEHOLDER
from crowd.model.selector import SYNTAX, MessageFieldSelector
from crowd.model.struct import INTEGER_MAX
from crowd.model.units import format_utc_time, normalize_rate_unit, parse_rate_per_s
from crowd.model.url_scheme import scheme_of

_PATIENT_SCHEDULE: Final = ["5 s", "5 min", "30 min", "2 h", "5 h", "10 h", "14 h", "20 h", "24 h"]
"""The example retry schedule of the Standard Webhooks specification: 75 h 35 min 5 s in total."""

WORKERS_MAX: Final = 64
"""Maximum worker processes per node: enough for one per core on any likely machine."""

URLS_MAX: Final = 64
"""Maximum URLs of one service. Choosing among them takes a step per URL for each request."""

_SOCKET_PATH_MAX: Final = 107
"""Linux's ``sun_path`` has 108 bytes, including a terminating zero."""

TEMPLATE_DEPTH_MAX: Final = 8
"""Maximum nesting of tables in a ``transform`` template. APIs rarely need more than three levels."""

ROUTE_SEGMENTS_MAX: Final = 900
"""Maximum segments of a route's path. Werkzeug recurses once for each, and this leaves 100 of
Python's 1,000 stack frames to its callers.
"""

type BodyTemplate = dict[str, MessageFieldSelector | BodyTemplate]
"""A consumer's ``transform`` table: the shape of a JSON object, and the request values that fill it."""

_ASCII: Final = "".join(map(chr, range(0x21, 0x7F)))

_ADDRESS = re.compile(r"(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})\Z")
_HOST = r"(?!.{4097})(?:[A-Za-z0-9_~-]+(?:\.[A-Za-z0-9_~-]+)*|\[[0-9A-Fa-f:.]+\])"
_TCP = re.compile(r"(?:tcp6?|ssl):(?:port=)?([^:]*)")
_SOCKET_ADDRESS = re.compile(
    r"(|localhost|[A-Za-z0-9-]+(?:\.[A-Za-z0-9-]+)+|\[[0-9a-fA-F:.]+\]):([0-9]+)\Z"
)
"""``host:port``. Any other host needs a dot, to distinguish it from an endpoint's ``tcp:``."""
_SECRET = re.compile(r"(?:file:/.+|env:[A-Za-z_][A-Za-z0-9_]*)\Z")

CUSTOM_HEADERS_MAX: Final = 16
"""Maximum custom headers per consumer. Most carry credentials, so few are needed."""

CONSTANT_HEADERS_SINCE: Final = 4
"""The log format from which a custom header may have a constant value."""

_RESERVED_TOKEN_PARAMETERS: Final = frozenset({
    "client_id", "client_secret", "scope", "audience", "client_assertion", "password", "refresh_token",
})  # fmt: skip
"""OAuth 2.0 parameters that have their own option, or are secrets."""

_UNSTORED_METHODS: Final = frozenset({"HEAD", "OPTIONS", "CONNECT", "TRACE"})


def tcp_address(endpoint: str) -> tuple[str, int] | None:
    """Return the interface, which is "" for all, and the port of an endpoint string; None unless it is TCP."""
    scheme, _, rest = endpoint.partition(":")
    port, *options = re.split(r"(?<!\\):", rest)
    hosts = [one.removeprefix("interface=") for one in options if one.startswith("interface=")]
    if scheme not in {"tcp", "tcp6"} or not port.isdecimal():
        return None
    return hosts[0].replace(r"\:", ":") if hosts else "", int(port)


def admin_url(endpoint: str) -> str:
    """Return the HTTP URL of an admin endpoint string. Raises ValueError unless it is TCP."""
    if (address := tcp_address(endpoint)) is None:
        raise ValueError(f"found admin endpoint {endpoint!r}; expected one that starts with 'tcp:'")
    host, port = address[0] or "127.0.0.1", address[1]
    return f"http://{f'[{host}]' if ':' in host else host}:{port}"


def split_address(text: str) -> tuple[str, int]:
    """Split ``host:port`` or ``[v6]:port`` into host and port. Raises ValueError if invalid."""
    match = _ADDRESS.match(text)
    if match is None or not 0 < int(match[2]) < 2**16:
        raise ValueError(f"invalid address {text!r}; expected host:port")
    return match[1].strip("[]"), int(match[2])


class ListenerAddress(NamedTuple):
    """A producer listener: whether it uses the PROXY protocol and TLS, and its Twisted endpoint."""

    is_proxied: bool
    is_tls: bool
    endpoint: str


def parse_listener(text: str) -> ListenerAddress:
    """Parse a `node.listen` entry: optional ``haproxy:``, optional ``tls:``, then the endpoint."""
    rest = text.removeprefix("haproxy:")
    return ListenerAddress(rest != text, rest.startswith("tls:"), rest.removeprefix("tls:"))


def is_shareable_by_workers(endpoint: str) -> bool:
    """Return whether an endpoint is a plain socket, which worker processes can share."""
    return endpoint.startswith(("tcp:", "tcp6:", "unix:"))


def normalize_header_name(name: str) -> str:
    """Normalize a header name's case and underscores, as CGI servers do (RFC 3875, 4.1.18)."""
    return name.lower().replace("_", "-")


parse_http_token: Final = regex_parser(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}")  # RFC 9110, 5.6.2
parse_header_value: Final = regex_parser(r"[!-~]([ -~]{0,1022}[!-~])?")
_parse_visible_ascii: Final = regex_parser(rf"[!-~]{{1,{TEXT_MAX}}}")
_parse_secret_reference: Final = parser_from_predicate(
    lambda value: _SECRET.match(_parse_text(value))
)


def _parse_text(value: Any) -> str:
    if type(value) is not str or not 0 < len(value) <= TEXT_MAX or not value.isprintable():
        raise ValueError
    return value


def is_secret_reference(text: str) -> bool:
    return _SECRET.match(text) is not None


def _as_endpoint(value: Any) -> Any:
    """Convert an address such as "127.0.0.1:2104", or a port, to a Twisted endpoint string."""
    if type(value) is int:
        return f"tcp:{value}"
    match = _SOCKET_ADDRESS.match(value) if isinstance(value, str) else None
    if match is None:
        return value
    host, port = match[1].strip("[]"), match[2]
    endpoint = f"{'tcp6' if ':' in host else 'tcp'}:{port}"
    if host in {"", "0.0.0.0", "::"}:  # noqa: S104  all interfaces, as requested
        return endpoint
    interface = "127.0.0.1" if host == "localhost" else host.replace(":", r"\:")
    return f"{endpoint}:interface={interface}"


def _as_listener(value: Any) -> Any:
    if not isinstance(value, str):
        return _as_endpoint(value)
    address = parse_listener(value).endpoint
    return value.removesuffix(address) + _as_endpoint(address)


def _as_statuses(value: Any) -> list[Any]:
    return [str(each) if type(each) is int else each for each in _as_list(value)]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _renamed_enum_type(key: str, *choices: str) -> ValueType[str]:
    """Return the type of the dotted `key`, whose `choices` are stored in their old spelling."""
    shown, stored = enum_type(*choices), enum_type(*(old_value(key, each) for each in choices))
    return stored.replace(
        expected=shown.expected, json_schema=shown.json_schema, canonical=partial(old_value, key)
    )


def _parse_endpoint(value: Any) -> str:
    text = _parse_text(value)
    tcp = _TCP.match(text)
    if tcp and not (tcp[1].isascii() and tcp[1].isdigit() and int(tcp[1]) < 2**16):
        raise ValueError
    if not re.match(r"[a-z][a-z0-9]*:.", text):
        raise ValueError
    return text


def _parse_listener_entry(value: Any) -> str:
    endpoint = parse_listener(_parse_text(value)).endpoint
    # Reject a repeated or misordered prefix. Twisted's own wrappers would handle it, and they trust
    # any client.
    if endpoint.startswith(("haproxy:", "tls:")):
        raise ValueError
    _parse_endpoint(endpoint)
    return str(value)


def _parse_http_url(value: Any) -> str:
    text = _parse_visible_ascii(value)
    parts = urlsplit(text)
    if parts.scheme not in {"http", "https"} or not parts.hostname or parts.port == 0:
        raise ValueError
    if parts.query or parts.fragment or "@" in parts.netloc or text[-1] in "?#":
        raise ValueError
    if parts.netloc == "unix:":  # not a host
        raise ValueError
    parts.hostname.encode("idna")  # raises UnicodeError, a ValueError, for an invalid name
    return text.rstrip("/")


def _parse_service_url(value: Any) -> str:
    """Parse an HTTP URL, or one that names a UNIX socket."""
    text = _parse_visible_ascii(value)
    socket_path = unix_socket_path(text)
    if "://" not in text:
        raise ExplainedValueError("does not start with http:// or https://")
    if socket_path is None:
        return _parse_http_url(text)
    if len(socket_path) > _SOCKET_PATH_MAX:
        raise ExplainedValueError(f"has a socket path longer than {_SOCKET_PATH_MAX} bytes")
    origin = url_origin(text)
    path = text.removeprefix(origin).removeprefix(":").rstrip("/")
    _parse_http_url(f"http://localhost{path}")
    _parse_absolute_path(socket_path)
    if path[:1] not in {"", "/"}:
        raise ExplainedValueError('has no "/" after the colon that ends the socket')
    return f"{origin}:{path}" if path else origin


def _parse_next_url(value: Any, earlier: list[str]) -> str:
    """Parse a URL of an array, and compare it with the `earlier` ones."""
    url = _parse_service_url(value)
    first = earlier[0] if earlier else url
    if url in earlier:
        raise ExplainedValueError("repeats an earlier one")
    if scheme_of(url) != scheme_of(first):
        raise ExplainedValueError("has a different scheme from the first")
    if len({each.removeprefix(url_origin(each)).removeprefix(":") for each in (url, first)}) > 1:
        raise ExplainedValueError("has a different path from the first")
    return url


def _parse_url_or_urls(value: Any) -> str | tuple[str, ...]:
    if not isinstance(value, list):
        return _parse_service_url(value)
    if not 1 <= len(value) <= URLS_MAX:
        raise ExplainedValueError(f"has {len(value)} entries")
    urls: list[str] = []
    for number, item in enumerate(value, 1):
        try:
            urls.append(_parse_next_url(item, urls))
        except (ValueError, TypeError) as error:
            # An entry is identified by its number, because it may be a misplaced secret.
            predicate = error.predicate if isinstance(error, ExplainedValueError) else "is invalid"
            raise ExplainedValueError(predicate, f"whose entry {number}") from None
    return tuple(urls)


def _format_url_or_urls(urls: str | tuple[str, ...]) -> Any:
    if isinstance(urls, str):
        return urls
    return urls[0] if len(urls) == 1 else list(urls)


def _unwrap_lone_url(value: Any) -> Any:
    """Return an array of one HTTP URL as that URL, which every release accepts."""
    # Case-sensitive as in 0.4.0, because members must agree on the canonical value.
    is_lone = isinstance(value, list) and len(value) == 1 and str(value[0]).startswith("http")
    return value[0] if is_lone else value


def _parse_webhook_url(value: Any) -> str:
    """Parse a webhook URL, keeping its path and query. The path defaults to "/"."""
    text = _parse_visible_ascii(value)
    parts = urlsplit(text)
    origin = _parse_http_url(f"{parts.scheme}://{parts.netloc}")
    if parts.fragment:
        raise ValueError
    return origin + (parts.path or "/") + (f"?{parts.query}" if parts.query else "")


def _parse_redirect_url(value: Any) -> str:
    """Parse a browser redirect target: an absolute URL, or a path on the requested host."""
    text = quote(_parse_text(value), safe=_ASCII)
    parts = urlsplit(text)
    if parts.scheme or parts.netloc:
        _parse_http_url(f"{parts.scheme}://{parts.netloc}")
    elif not text.startswith("/") or text.startswith("//"):
        raise ValueError
    return text


def _parse_location_pattern(value: Any) -> str:
    text = _parse_text(value)
    parse_pattern(text)
    return text


def _parse_request_path(value: Any) -> str:
    """Parse a request path, percent-encoding spaces and non-ASCII characters."""
    text = _parse_text(value)
    if not text.startswith("/") or "#" in text:
        raise ValueError
    return quote(text, safe=_ASCII)


def _parse_route_pattern(value: Any) -> str:
    """Parse a route rule and percent-decode it, since it is matched against decoded paths."""
    text = _parse_text(unquote(_parse_text(value), errors="strict"))
    if not text.startswith("/") or "#" in text or text.count("/") > value.count("/"):
        raise ValueError
    return _validate_route_pattern(text)


# Cached because each check takes a millisecond, and a reload mostly sees the same rules.
@lru_cache(ROUTES_MAX)
def _validate_route_pattern(text: str) -> str:
    if set("<>?") & set(PLACEHOLDER.sub("", text)):
        raise ValueError
    if text.count("/") > ROUTE_SEGMENTS_MAX:
        raise ExplainedValueError(f"has more than {ROUTE_SEGMENTS_MAX} segments")
    try:
        Map([Rule(text)])
    except LookupError, SyntaxError:  # an unknown converter or a duplicate name
        raise ValueError from None
    return text


def _parse_storable_http_method(value: Any) -> str:
    text = parse_http_token(value)
    if text in _UNSTORED_METHODS or text != text.upper():
        raise ValueError
    return text


def _parse_peers(value: Any) -> dict[str, str]:
    if type(value) is not dict or not 0 < len(value) <= 32:
        raise ValueError
    peers = {NAME.parse(key): _parse_text(address) for key, address in value.items()}
    if len({split_address(address) for address in peers.values()}) != len(peers):
        raise ValueError
    return peers


def _parse_delivery_order(value: Any) -> str:
    text = _parse_text(value)
    if text not in {"none", "all", "path"}:
        MessageFieldSelector.parse(text)
    return text


def _normalize_consumer_start_point(value: Any) -> str:
    text = _parse_text(value)
    start = parse_consumer_start_point(text)
    # Normalize a time to the one form that every version can read from the log.
    return format_utc_time(start.value) if start.at == "time" else text


def _parse_retry_schedule(value: Any) -> tuple[int, ...]:
    if value == "patient":
        value = _PATIENT_SCHEDULE
    if type(value) is not list or len(value) > SCHEDULE_MAX:
        raise ValueError
    return tuple(map(DELAY.parse, value))


@lru_cache(1_024)  # routes and consumers share the same default networks
def _normalize_network(text: str) -> str:
    return str(ipaddress.ip_network(text))


def _parse_custom_headers(value: Any) -> tuple[tuple[str, str], ...]:
    if type(value) is not dict or len(value) > CUSTOM_HEADERS_MAX:
        raise ValueError
    keys = {normalize_header_name(parse_http_token(name)) for name in value}
    if len(keys) != len(value) or not all(map(is_configurable, keys)):
        raise ValueError
    return tuple((name, _parse_custom_header_value(name, value[name])) for name in sorted(value))


def _parse_custom_header_value(name: str, value: Any) -> str:
    """Parse a secret reference or a constant. A mistyped reference is not sent as a constant."""
    resembles_reference = _parse_text(value).lower().startswith(("file:", "env:"))
    if resembles_reference or requires_secret_reference(name):
        return str(_parse_secret_reference(value))
    return parse_header_value(value)


def _log_format_of_custom_headers(headers: tuple[tuple[str, str], ...]) -> int:
    return 0 if all(is_secret_reference(value) for _, value in headers) else CONSTANT_HEADERS_SINCE


def _parse_input_path(value: Any) -> str:
    text = _parse_text(value)
    if PEM_BEGIN in text:  # a key on one line, which the error for a missing file would quote
        raise ValueError
    return text


def _parse_absolute_path(value: Any) -> str:
    text = _parse_text(value)
    if not text.startswith("/") or text.endswith("/"):
        raise ValueError
    return text


def _parse_body_template(value: Any, depth: int = 1) -> BodyTemplate:
    if depth > TEMPLATE_DEPTH_MAX:
        raise ExplainedValueError(f"is nested more than {TEMPLATE_DEPTH_MAX} deep")
    if type(value) is not dict or not value:
        raise ValueError
    return {
        key: _parse_body_template(item, depth + 1)
        if type(item) is dict
        else MessageFieldSelector.parse(item)
        for key, item in value.items()
    }


def _parse_token_parameters(value: Any) -> dict[str, str]:
    if type(value) is not dict or not _RESERVED_TOKEN_PARAMETERS.isdisjoint(value):
        raise ValueError
    return {_parse_text(name): _parse_text(text) for name, text in value.items()}


TEXT: Final = ValueType("a non-empty string", "", _parse_text)
FLAG: Final = ValueType(
    "true or false",
    False,
    parser_from_predicate(lambda value: type(value) is bool),
    json_schema={"type": "boolean"},
)
OUTPUT_PATH: Final[ValueType[str]] = TEXT.replace(is_local_path=True)
"""A path that the node writes to, and that is therefore not part of its configuration."""
LOCAL_PATH: Final[ValueType[str]] = OUTPUT_PATH.replace(
    expected="a file path", parse=_parse_input_path, is_input_file=True
)
STANDARD_OUTPUT: Final = "/dev/stdout"
LOG_OUTPUT: Final = OUTPUT_PATH.replace(
    expected='a file path, or "stdout"',
    canonical=lambda value: STANDARD_OUTPUT if value in ("stdout", "-") else value,
)
# Absolute, because a definition is shared by all nodes, wherever their configuration files are.
SHARED_PATH: Final = ValueType(
    "an absolute file path that is the same on every node",
    "",
    _parse_absolute_path,
    is_input_file=True,
)
NAME: Final = regex_type(
    "a name of at most 63 characters (a-z, 0-9 and '-') that starts and ends with a letter or digit",
    r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?",  # a DNS label, because names appear in certificates
)
CONSUMER_NAME: Final = regex_type(
    "a name of at most 63 characters (a-z, 0-9, '-' and '_') that starts and ends with a letter or digit",
    r"[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?",
)
UNDERSCORE_SINCE: Final = 4
"""The log format from which a consumer's name may contain an underscore."""

ENDPOINT: Final = ValueType(
    'an address such as "127.0.0.1:2106" or ":2106", or a Twisted endpoint string',
    "",
    _parse_endpoint,
    canonical=_as_endpoint,
    json_schema={"type": ["string", "integer"]},
)
PEER_ENDPOINT: Final = ENDPOINT.replace(
    expected='an address such as "10.0.0.11:2105" or ":2105", or a Twisted endpoint string'
)
_STRINGS_OR_INTEGERS: Final = {
    "type": ["array", "string", "integer"], "items": {"type": ["string", "integer"]},
}  # fmt: skip
LISTENERS: Final = array_type(
    'addresses such as "127.0.0.1:2104" or Twisted endpoint strings, optionally prefixed with "haproxy:" or "tls:"',
    _parse_listener_entry,
    1,
).replace(
    canonical=lambda value: list(map(_as_listener, _as_list(value))),
    json_schema=_STRINGS_OR_INTEGERS,
)
PEER_ADDRESS: Final = ValueType(
    'an address such as "10.0.0.1:2105"', "", parser_from_predicate(split_address)
)
HOSTS: Final = array_type(
    'host names or addresses without ports, such as ["crowd.example", "[::1]"]',
    lambda value: regex_parser(_HOST)(value).lower(),
)
NETWORKS: Final = array_type(
    'networks such as ["10.0.0.0/8", "fe80::/10"]',
    lambda value: _normalize_network(_parse_text(value)),
    length_max=NETWORKS_MAX,
)
PEERS: Final[ValueType[dict[str, str]]] = ValueType(
    'a table of 1 to 32 name = "host:port" entries with distinct addresses',
    {},
    _parse_peers,
    json_schema=STRING_TABLE_SCHEMA,
)

URL: Final = ValueType(
    'a URL such as "http://127.0.0.1:8080", without query or credentials',
    "",
    _parse_service_url,
    format_url_redacted,
)
URL_OR_URLS: Final[ValueType[str | tuple[str, ...]]] = ValueType(
    f'{URL.expected}, a socket such as "http://unix:/run/app.sock", or an array of at most '
    f"{URLS_MAX} distinct ones with the same scheme and path",
    "",
    _parse_url_or_urls,
    format_url_redacted,
    canonical=_unwrap_lone_url,
    format=_format_url_or_urls,
    json_schema=STRINGS_SCHEMA,
)
ORIGINS: Final = array_type("URLs without a path", _parse_service_url, 1, URLS_MAX)
SERVER_NAME: Final = regex_type(
    'a host name such as "api.example"', r"(?!.{254})[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*"
)
WEBHOOK_URL: Final = ValueType(
    'a URL such as "https://hooks.example/T0/B0"', "", _parse_webhook_url, format_url_redacted
)
WEBHOOK_URL_OR_SECRET: Final = ValueType(
    f'{WEBHOOK_URL.expected}, or a reference such as "file:/etc/crowd/webhook" or "env:WEBHOOK_URL" (a path must be absolute)',
    "",
    lambda value: value if is_secret_reference(_parse_text(value)) else _parse_webhook_url(value),
    format_url_redacted,
)
PAGE: Final = ValueType(
    'a URL such as "https://shop.example/thanks", or a path such as "/thanks"',
    "",
    _parse_redirect_url,
)
LOCATION_PATTERNS: Final = array_type(
    'paths or URLs such as "/thanks", "/orders/*" or "https://pay.example/**?*"',
    _parse_location_pattern,
    length_max=32,
)
SUCCESS_LOCATIONS: Final = array_type(
    f'paths or URLs such as "/thanks", "/orders/*" or "https://pay.example/**?*", or "{NO_LOCATION}"',
    lambda value: value if value == NO_LOCATION else _parse_location_pattern(value),
    length_max=32,
)
REQUEST_PATH: Final = ValueType(
    'a path that starts with "/"', "", _parse_request_path, format_with_strings_redacted
)
ROUTE_PATTERN: Final = ValueType(
    'a path in Klein\'s rule syntax, such as "/leads" or "/<path:rest>"',
    "",
    _parse_route_pattern,
    interpolation=Interpolation.NOWHERE,
)
ROUTE_PATTERNS: Final = array_type("route paths", _parse_route_pattern).replace(
    interpolation=Interpolation.NOWHERE,
    format=lambda paths: [each.replace("%", "%25") for each in paths],  # parsing decodes them
)
METHODS: Final = array_type(
    "uppercase methods other than HEAD, OPTIONS, CONNECT and TRACE", _parse_storable_http_method
).replace(placeholder=("POST",))  # an empty one would cause a second, misleading error

LOG_LEVEL: Final[ValueType[str]] = _renamed_enum_type(
    "node.log_level", "debug", "info", "warning", "error"
).replace(
    canonical=lambda value: old_value("node.log_level", str(value).lower()),
    json_schema={"type": "string", "examples": ["debug", "info", "warning", "error"]},  # any case
)
BATCH_FORMAT: Final = _renamed_enum_type(
    "consumer.batch.format", "ndjson", "json", "cloudevents", "elasticsearch"
).map(partial(new_value, "consumer.batch.format"))
ON_DEAD_LETTER: Final = _renamed_enum_type("consumer.on_dead_letter", "continue", "block").map(
    partial(new_value, "consumer.on_dead_letter")
)

# 16 MiB: a message must fit in one log entry, and an entry in one peer frame.
BODY: Final = size_bytes_type("1 B", "16 MiB")
SIZE: Final = size_bytes_type("1 MiB", "1024 TiB")
# Each backlog message takes under 3 bytes of memory on every node, so at most 3 GB.
MESSAGE_COUNT: Final = integer_type(1, 1_000_000_000)
# One slot is kept free for the next key, so a limit of 1 would remember nothing.
IDEMPOTENCY_KEY_COUNT: Final = ValueType(
    f"a whole number from 2 to {KEYS_MAX:,}, or 0 to disable",
    0,
    parser_from_predicate(lambda count: integer_type(0, KEYS_MAX).parse(count) != 1),
    json_schema=integer_type(0, KEYS_MAX).json_schema,
)
WORKERS: Final = integer_type(0, WORKERS_MAX)
# Above 1,000 concurrent requests to one consumer, sockets become the bottleneck.
CONCURRENCY: Final = integer_type(1, 1_000)
BURST_CONCURRENCY: Final = integer_type(0, 1_000)
POSITION: Final = integer_type(1, INTEGER_MAX)

TIMEOUT: Final = duration_us_type("10 ms", "1 h")
DELAY: Final = duration_us_type("1 ms", "365 d")
RATE: Final = ValueType(
    'a rate such as "200/s", "30/min" or "10/h"',
    "1/s",
    lambda text: normalize_rate_unit(_parse_text(text)),
)
RATE_PER_S: Final = RATE.map(parse_rate_per_s)
ORDERING: Final = ValueType(
    f'"none", "all", "path", or a selector: {SYNTAX}',
    "none",
    _parse_delivery_order,
    interpolation=Interpolation.NOWHERE,
)
FILTER: Final[ValueType[AnyOfConditionSets]] = ValueType(
    'a table such as { "json:/type" = ["invoice.*"] }, or an array of tables, whose values are '
    f"strings of at most 256 characters, integers or booleans, and whose keys are {SYNTAX}",
    (),
    parse_filter_conditions,
    interpolation=Interpolation.NOWHERE,
    json_schema={"type": ["object", "array"], "items": {"type": "object"}},
)
BODY_CONVERSION: Final[ValueType[str | BodyTemplate]] = ValueType(
    '"original", "json", or a table such as { Email = "form:email" } whose values are tables or '
    f"selectors: {SYNTAX}",
    "original",
    lambda value: value if value in ("original", "json") else _parse_body_template(value),
    interpolation=Interpolation.NOWHERE,
    json_schema={"anyOf": [{"enum": ["original", "json"]}, {"type": "object"}]},
)
CHARSET: Final = ValueType(
    'a character set such as "windows-1252" or "Shift_JIS", but not UTF-8, UTF-16 or ISO-2022-JP',
    "windows-1252",
    parser_from_predicate(lambda value: type(value) is str and can_be_default(value)),
)
START_POSITION: Final = ValueType(
    '"latest", "earliest", "position:123" or a time such as "2026-11-24T12:00:00Z"',
    "now",
    _normalize_consumer_start_point,
    canonical=partial(old_value, "consumer.from"),
).map(partial(new_value, "consumer.from"))
RETRY_SCHEDULE: Final[ValueType[tuple[int, ...]]] = ValueType(
    '"patient", or an array of at most 64 durations such as ["5 s", "5 min"]',
    (),
    _parse_retry_schedule,
    canonical=lambda value: value if value == "patient" else as_array(value),
    json_schema=STRINGS_SCHEMA,
    format=lambda delays_us: list(map(DELAY.format, delays_us)),
)
STATUSES: Final = array_type(
    'statuses from 300 to 599, or the classes "3xx", "4xx" and "5xx"',
    regex_parser(r"[345]([0-9][0-9]|xx)"),
).replace(canonical=_as_statuses, json_schema=_STRINGS_OR_INTEGERS)

_REFERENCES: Final = (
    'references such as ["file:/etc/crowd/secret", "env:SECRET"] (a path must be absolute)'
)
# An invalid reference may be the secret itself, so never echo it.
SECRETS: Final = array_type(
    _REFERENCES, _parse_secret_reference, 0, SECRETS_MAX, format_redacted
).replace(interpolation=Interpolation.SECRET_PATHS)
SIGNATURE_SECRETS: Final = array_type(
    _REFERENCES, _parse_secret_reference, 1, SECRETS_MAX, format_redacted
).replace(interpolation=Interpolation.SECRET_PATHS)
SECRET: Final = ValueType(
    'a reference such as "file:/etc/crowd/password" or "env:PASSWORD" (a path must be absolute)',
    "",
    _parse_secret_reference,
    format_redacted,
    interpolation=Interpolation.SECRET_PATHS,
)
LOCAL_SECRET: Final = SECRET.replace(
    expected='a reference such as "file:admin.token" or "env:ADMIN_TOKEN"',
    # The path may be relative, because it does not enter the log.
    parse=parser_from_predicate(
        lambda value: _SECRET.match(_parse_text(value).replace("file:", "file:/", 1))
    ),
)
USER: Final = ValueType(
    'a name without a colon, or a reference such as "file:/etc/crowd/user" or "env:USER" (a path must be absolute)',
    "",
    # A user name cannot contain a colon (RFC 7617, 2), so it cannot be mistaken for a reference.
    parser_from_predicate(lambda value: ":" not in _parse_text(value) or _SECRET.match(value)),
    format_redacted,
)
SCOPES: Final = array_type(
    'scopes without spaces, such as ["leads.write"]',
    regex_parser(r"[!#-\[\]-~]+"),  # RFC 6749, 3.3
)
TOKEN_PARAMETERS: Final[ValueType[dict[str, str]]] = ValueType(
    'a table of strings such as { resource = "https://crm.example" }, without credentials, scope or audience',
    {},
    _parse_token_parameters,
    format_redacted,
    json_schema=STRING_TABLE_SCHEMA,
)
HEADER_NAMES: Final = array_type(
    'header names such as ["Content-Type"]', parse_http_token, length_max=CUSTOM_HEADERS_MAX
)
CUSTOM_HEADERS: Final[ValueType[tuple[tuple[str, str], ...]]] = ValueType(
    f"a table of at most {CUSTOM_HEADERS_MAX} headers such as "
    '{ X-Source = "crowd", X-Api-Key = "file:/etc/crowd/key" }, with secret references for '
    "credentials, excluding headers that crowd sets or that describe the body or the connection",
    (),
    _parse_custom_headers,
    format_with_strings_redacted,
    interpolation=Interpolation.SECRET_PATHS,
    json_schema=STRING_TABLE_SCHEMA,
    since_format=_log_format_of_custom_headers,
    format=dict,
)
