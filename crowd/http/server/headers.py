"""Classification of request headers for proxying. No I/O.

All end-to-end headers are forwarded to consumers unchanged (invariant I9). These are dropped:
hop-by-hop headers (RFC 9110 section 7.6.1), headers named in ``Connection``, and the reserved
``Crowd-*`` headers, in any spelling that a consumer could mistake for one. The module also
identifies the forwarding headers that only a trusted proxy may set. llhttp handles framing.
"""

from __future__ import annotations

import enum
import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.cloudevent import EVENT_MEDIA_TYPE
from crowd.model.header_classes import (
    IDEMPOTENCY_KEY,
    REQUEST_HOP_BY_HOP,
    is_reserved,
    overrides_method,
)
from crowd.model.message import DEFINITION_HEADER
from crowd.model.route_trace import PARTIAL_TRACE_HEADER, TRACE_NAME

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

Header = tuple[bytes, bytes]


class HeaderKind(enum.Enum):
    PLAIN = 0
    DROPPED = 1
    HOST = 2
    LENGTH = 3
    ENCODINGS = 4
    CONNECTION = 5
    TRANSFER = 6
    EXPECT = 7
    UPGRADE = 8
    FRAMING_LOOKALIKE = 9
    IDEMPOTENCY = 10
    PREFER = 11
    PROXY = 12
    PROXY_ONLY = 13
    CONDITION = 14
    TYPE = 15
    EVENT = 16
    VIA = 17
    THROUGH = 18
    METHOD_OVERRIDE = 19
    TRACE = 20
    MESSAGE_ID = 21
    PARTIAL_TRACE = 22
    BATCH = 23
    DEFINITION = 24


# Looking up an enum member takes three times as long as looking up a module global.
_PLAIN = HeaderKind.PLAIN
_DROPPED = HeaderKind.DROPPED
_HOST = HeaderKind.HOST
_LENGTH = HeaderKind.LENGTH
_ENCODINGS = HeaderKind.ENCODINGS
_TYPE = HeaderKind.TYPE
_CONNECTION = HeaderKind.CONNECTION
_PROXY_ONLY = HeaderKind.PROXY_ONLY
_THROUGH = HeaderKind.THROUGH

_KINDS: Final = dict.fromkeys(REQUEST_HOP_BY_HOP, HeaderKind.DROPPED) | {
    b"host": HeaderKind.HOST,
    b"content-length": HeaderKind.LENGTH,
    b"accept-encoding": HeaderKind.ENCODINGS,
    b"connection": HeaderKind.CONNECTION,
    b"transfer-encoding": HeaderKind.TRANSFER,
    b"expect": HeaderKind.EXPECT,
    b"upgrade": HeaderKind.UPGRADE,
    IDEMPOTENCY_KEY: HeaderKind.IDEMPOTENCY,
    b"prefer": HeaderKind.PREFER,
    b"via": HeaderKind.VIA,
    TRACE_NAME: HeaderKind.TRACE,
    b"content-type": HeaderKind.TYPE,
    b"ce-specversion": HeaderKind.EVENT,
    b"if-match": HeaderKind.CONDITION,
    b"if-none-match": HeaderKind.CONDITION,
    b"if-unmodified-since": HeaderKind.CONDITION,
    # llhttp treats this header as keep-alive in any HTTP version, so the parser must check it.
    b"proxy-connection": HeaderKind.PROXY,
}

_RESERVED_KINDS: Final = {
    b"crowd-through": HeaderKind.THROUGH,
    b"crowd-message-id": HeaderKind.MESSAGE_ID,
    b"crowd-batch": HeaderKind.BATCH,
    DEFINITION_HEADER.lower(): HeaderKind.DEFINITION,
    PARTIAL_TRACE_HEADER.lower(): HeaderKind.PARTIAL_TRACE,
}
_NEVER_FORWARDED: Final = (_DROPPED, *_RESERVED_KINDS.values())  # an enum member hashes slowly

# A CGI-style server reads X_Forwarded_For and X_Real_IP as the real headers. No proxy uses that
# spelling, and it could override them.
_FORWARDING_LOOKALIKE: Final = re.compile(
    rb"(?!x-forwarded-[a-z0-9-]*\Z)x[^a-z0-9]forwarded[^a-z0-9]"
    rb"|(?!x-real-ip\Z)x[^a-z0-9]real[^a-z0-9]ip\Z"
)

# Only a trusted proxy may state the original host and scheme, from which APIs build links, or the
# client's address in X-Real-IP, which unlike X-Forwarded-For has no entry from crowd.
# Gunicorn removes SCRIPT_NAME from the start of the path, so a client could evade a route's guards.
_PROXY_ONLY_NAMES: Final = re.compile(
    rb"forwarded\Z|x-real-ip\Z|x-forwarded-(?:host|port|prefix|proto|protocol|scheme|ssl)\Z"
    rb"|script_name\Z"
)

_FORWARDING_NAMES: Final = re.compile(rb"forwarded\Z|x-real-ip\Z|x-forwarded-")

# CGI-style servers would frame a message by these spellings, but llhttp would not.
_FRAMING: Final = re.compile(rb"(?:content[^a-z0-9-]length|transfer[^a-z0-9-]encoding)\Z")

_OWN_VIA: Final = re.compile(rb"(?i) crowd *(?=,|\Z)")

_ZERO_QUALITY: Final = re.compile(rb"q\s*=\s*0(?:\.0{0,3})?")

_HOST_DELIMITERS: Final = re.compile(rb"[\x00-\x20/\\?#@,]")
"""Characters that would start another component of a URL built from Host, or make it a list. Other
characters are unusual at worst.
"""

# Content-Length and Host are kept even if Connection names them: consumers get their own values.
_PROTECTED_OPTIONS: Final = frozenset((b"close", b"keep-alive", b"host", b"content-length"))

_HOST_ERROR: Final = "Invalid Host header; expected a host name or IP address and an optional port"

NAMES_CACHED_MAX: Final = 2048
"""Clients share a few hundred header names. The limits cover those that invent their own."""
CACHED_NAME_BYTES_MAX: Final = 64

_kinds_by_spelling: dict[bytes, HeaderKind] = {}  # twice as fast as an lru_cache


def classify_header_name(name: bytes) -> HeaderKind:
    kind = _kinds_by_spelling.get(name)
    if kind is None:
        kind = _classify_lower_case_name(name.lower())
        if len(_kinds_by_spelling) >= NAMES_CACHED_MAX:
            _kinds_by_spelling.clear()
        if len(name) <= CACHED_NAME_BYTES_MAX:
            _kinds_by_spelling[name] = kind
    return kind


def _classify_lower_case_name(lowered: bytes) -> HeaderKind:
    if is_reserved(lowered):
        return _RESERVED_KINDS.get(lowered, HeaderKind.DROPPED)
    if _FRAMING.match(lowered):
        return HeaderKind.FRAMING_LOOKALIKE
    if _PROXY_ONLY_NAMES.match(lowered):
        return HeaderKind.PROXY_ONLY
    if _FORWARDING_LOOKALIKE.match(lowered):
        return HeaderKind.DROPPED
    if overrides_method(lowered):
        return HeaderKind.METHOD_OVERRIDE
    return _KINDS.get(lowered, HeaderKind.PLAIN)


class Client(msgspec.Struct, frozen=True, gc=False):
    """Where a request came from. `address` is empty on a UNIX socket.

    `is_known` is False if a trusted proxy reported something other than an address, such as
    ``unknown``. `address` is then that proxy's, and must not grant access.
    """

    address: bytes
    scheme: bytes
    is_known: bool = True


class ParsedRequestHeaders(msgspec.Struct, gc=False):
    """The classified headers of a request.

    - `forwarded`: the end-to-end headers, in their original order.
    - `received`: all headers. `client` caches what `trusted_proxies.identify_client` reads in them.
    - `length`, `transfer`, `encodings`: Content-Length, Transfer-Encoding and Accept-Encoding.
    - `hosts`, `host`: the number of different Host headers, and the last value.
    - `has_proxy_only`: `forwarded` includes headers that only a trusted proxy may set.
    - `idempotency`: the Idempotency-Key values.
    - `prefers`, `conditional`, `event`: there is a Prefer header, a precondition, a CloudEvent.
    - `method_overrides`: the values of X-HTTP-Method-Override and its synonyms.
    - `script_name`: SCRIPT_NAME, which Gunicorn cuts from the path. Differing values are joined.
    - `crowd_hops`: how often crowd has already delivered or proxied the request, according to Via.
    - `trace`: the joined values of X-Crowd-Trace and Crowd-Batch-Trace. `message_id`: Crowd-Message-Id.
    - `has_batch_size`: there is a Crowd-Batch header. `definition`: Crowd-Definition.
    - `has_through`: there is a Crowd-Through header, which is not among those `forwarded`.
    - `unusual`: there is a hop-by-hop header, a second host or an `error`, which the parser checks.
      A plain ``Connection: keep-alive`` does not count, and is not recorded in `connection`.
    """

    forwarded: list[Header]
    received: Sequence[Header] = ()
    client: Client | None = None
    hosts: int = 0
    host: bytes = b""
    length: int | None = None
    encodings: bytes = b""
    idempotency: tuple[bytes, ...] = ()
    prefers: bool = False
    conditional: bool = False
    event: bool = False
    crowd_hops: int = 0
    has_proxy_only: bool = False
    has_through: bool = False
    unusual: bool = False
    connection: bytes | None = None
    transfer: bytes | None = None
    expect: bytes | None = None
    upgrade: bool = False
    error: str = ""
    method_overrides: tuple[bytes, ...] = ()
    script_name: bytes = b""
    trace: bytes = b""
    message_id: bytes = b""
    has_batch_size: bool = False
    definition: bytes = b""

    @property
    def is_delivery(self) -> bool:
        """Whether crowd sent the request to a consumer, instead of only proxying it. This can be forged."""
        return bool((self.message_id or self.has_batch_size) and (self.crowd_hops or self.trace))


def classify_headers(headers: Sequence[Header]) -> ParsedRequestHeaders:
    """Classify `headers`. Raises ValueError if Content-Length is not a number.

    This is the hot path: the headers that browsers send with every request are handled inline.
    """
    forwarded: list[Header] = []
    fields = ParsedRequestHeaders(forwarded, headers)
    for header in headers:
        try:
            kind = _kinds_by_spelling[header[0]]
        except KeyError:
            kind = classify_header_name(header[0])
        if kind is not _PLAIN:
            value = header[1]
            if kind is _HOST and not fields.hosts and is_unambiguous_host(value):
                fields.hosts, fields.host = 1, value
            elif kind is _LENGTH:
                # Any number of leading zeros is valid, but int() limits the number of digits.
                fields.length = int(value.lstrip(b"0") or value[-1:])
            elif kind is _TYPE:
                fields.event |= value.lower().startswith(EVENT_MEDIA_TYPE)
            elif kind is _ENCODINGS and not fields.encodings:
                fields.encodings = value
            elif kind is _CONNECTION and value == b"keep-alive":
                continue
            else:
                _classify_uncommon_header(fields, kind, header)
                continue
        forwarded.append(header)
    if fields.connection is not None:
        _drop_headers_named_in_connection(fields, fields.connection)
    return fields


def without_forwarding_headers(headers: Iterable[Header]) -> list[Header]:
    return [header for header in headers if classify_header_name(header[0]) is not _PROXY_ONLY]


def _classify_uncommon_header(  # noqa: PLR0912  one branch for each kind
    fields: ParsedRequestHeaders, kind: HeaderKind, header: Header
) -> None:
    """Record what `header` means in `fields`, and add it to those forwarded if it is end-to-end."""
    value = header[1]
    if kind in _NEVER_FORWARDED:
        _record_reserved_header(fields, kind, value)
        return
    if kind is HeaderKind.IDEMPOTENCY:
        fields.idempotency = (*fields.idempotency, value)
    elif kind is _PROXY_ONLY:
        fields.has_proxy_only = True
        if header[0].lower() == b"script_name":
            prefix = value.strip(b" \t")
            # The root would only cancel the prefix that the API is configured with. Versions of
            # Gunicorn disagree on whether to trim the whitespace of Latin-1.
            if prefix in {b"", b"/"} or prefix != prefix.strip(b"\x85\xa0"):
                return
            if prefix != fields.script_name:
                fields.script_name = _join_header_values(fields.script_name or None, prefix)
    elif kind is _HOST:
        if fields.hosts and value == fields.host:
            return  # an identical duplicate
        fields.hosts += 1
        fields.host, fields.unusual = value, True
        if not is_unambiguous_host(value):
            fields.error = _HOST_ERROR
    elif kind is _ENCODINGS:
        fields.encodings = _join_header_values(fields.encodings, value)
    elif kind is HeaderKind.EVENT:
        fields.event = True
    elif kind is HeaderKind.PREFER:
        fields.prefers = True
    elif kind is HeaderKind.VIA:
        fields.crowd_hops += len(_OWN_VIA.findall(value))
    elif kind is HeaderKind.TRACE:
        fields.trace += b"," + value
    elif kind is HeaderKind.METHOD_OVERRIDE:
        fields.method_overrides += (value,)
    elif kind is HeaderKind.CONDITION:
        fields.conditional = True
    else:
        _record_hop_by_hop_header(fields, kind, value)
        return
    fields.forwarded.append(header)


def _record_reserved_header(fields: ParsedRequestHeaders, kind: HeaderKind, value: bytes) -> None:
    if kind is _THROUGH:
        fields.has_through = True
    elif kind is HeaderKind.BATCH:
        fields.has_batch_size = True
    elif kind is HeaderKind.MESSAGE_ID:
        fields.message_id = value.strip()
    elif kind is HeaderKind.DEFINITION:
        fields.definition = value.strip()
    elif kind is HeaderKind.PARTIAL_TRACE:
        fields.trace += b"," + value


def _record_hop_by_hop_header(fields: ParsedRequestHeaders, kind: HeaderKind, value: bytes) -> None:
    fields.unusual = True
    if kind is HeaderKind.CONNECTION:
        fields.connection = _join_header_values(fields.connection, value)
    elif kind is HeaderKind.TRANSFER:
        fields.transfer = _join_header_values(fields.transfer, value)
    elif kind is HeaderKind.EXPECT:
        fields.expect = _join_header_values(fields.expect, value)
    elif kind is HeaderKind.FRAMING_LOOKALIKE:
        fields.error = "A header name could be mistaken for Content-Length or Transfer-Encoding"
    elif kind is HeaderKind.UPGRADE:
        fields.upgrade = True


def _join_header_values(before: bytes | None, value: bytes) -> bytes:
    return value if before is None else b"%s, %s" % (before, value)


def _drop_headers_named_in_connection(fields: ParsedRequestHeaders, connection: bytes) -> None:
    named = {token.strip().lower() for token in connection.split(b",")} - _PROTECTED_OPTIONS
    # A proxy may pass on the client's Connection header, after adding a forwarding header.
    named = {name for name in named if not _FORWARDING_NAMES.match(name)}
    if named:
        fields.forwarded = [header for header in fields.forwarded if header[0].lower() not in named]


@lru_cache(maxsize=256)  # Few distinct values occur in practice; the limit covers the rest.
def is_unambiguous_host(value: bytes) -> bool:
    """Return whether all servers would parse this Host value alike, even if it is not valid."""
    return _HOST_DELIMITERS.search(value) is None


@lru_cache(maxsize=256)  # As above.
def normalize_host_name(value: bytes) -> bytes:
    """Return the name in a Host value, in lower case and without port or trailing dot."""
    name = value if value[-1:] == b"]" else re.sub(rb":[0-9]*\Z", b"", value)
    return name.lower().rstrip(b".")


@lru_cache(maxsize=256)  # As above.
def accepts_gzip(encodings: bytes) -> bool:
    """Return whether Accept-Encoding allows gzip, honoring q=0 (RFC 9110 section 12.5.3)."""
    verdicts: dict[bytes, bool] = {}
    for part in encodings.lower().split(b","):
        coding, *parameters = (token.strip() for token in part.split(b";"))
        verdicts[coding] = not any(map(_ZERO_QUALITY.fullmatch, parameters))
    for coding in (b"gzip", b"x-gzip", b"*"):
        if coding in verdicts:
            return verdicts[coding]
    return False


def preflight_method(headers: Sequence[Header]) -> bytes | None:
    return next(
        (value for name, value in headers if name.lower() == b"access-control-request-method"), None
    )
