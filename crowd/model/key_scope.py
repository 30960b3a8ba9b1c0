"""Parsing of ``Idempotency-Key``, and scoping of the key that is sent to an API. No I/O.

draft-ietf-httpapi-idempotency-key-header defines the value as a quoted string (RFC 9651, section
3.3.3). Most producers send arbitrary unquoted text, which is treated as the same key as its quoted
form.

An API tells its clients' keys apart by their credentials. Once crowd has removed those, two clients
that both send ``order-1`` look like one client that retries: the API drops the second order, or
returns the first client's response. Such a request therefore carries `KEY_SCOPE_HEADER`, and its
key is replaced when the request is serialized. The stored message keeps the client's key.

Invariant: the derivation never changes, because attempts by different versions need the same key.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final
from uuid import UUID

from crowd.model.header_classes import is_idempotency_key
from crowd.model.message import CLAIM_HEADER_PREFIX, KEY_SCOPE_HEADER

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_STRING: Final = re.compile(rb'"((?:[^"\\]|\\.)*+)"\Z', re.DOTALL)
_ESCAPED: Final = re.compile(rb'\\(["\\])')


def parse_idempotency_key(values: Sequence[bytes]) -> bytes:
    """Return the idempotency key from the header values, or empty bytes if there is none.

    `values` are the trimmed values of all Idempotency-Key headers. An empty value is not a key: all
    requests of a producer that forgot to set it would be duplicates.
    """
    value = values[0] if len(values) == 1 else b", ".join(filter(None, dict.fromkeys(values)))
    quoted = _STRING.match(value)
    return value if quoted is None else _ESCAPED.sub(rb"\1", quoted[1])


def has_idempotency_key(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    return any(is_idempotency_key(name) for name, _ in headers)


def key_owner(sender: str, headers: Iterable[tuple[bytes, bytes]]) -> str:
    """Return whose key a request has: its user or producer, with the claims that its API receives.

    One user can act for several tenants, which only a claim tells apart.
    """
    claims = sorted(each for each in headers if each[0].startswith(CLAIM_HEADER_PREFIX))
    return sender + b"".join(b"\0%b=%b" % each for each in claims).decode("ascii")


def key_scope_header(owner: str) -> tuple[bytes, bytes]:
    """Return the internal header that scopes a request's key to `owner`, which is not a secret."""
    return KEY_SCOPE_HEADER, sha256(owner.encode(errors="surrogateescape")).hexdigest()[:32].encode(
        "ascii"
    )


def scoped_key(scope: bytes, value: bytes) -> bytes:
    """Return the value to send for a key header, quoted if `value` is. An empty key stays empty.

    It has the form of a random UUID, because some APIs accept nothing else.
    """
    quote = b'"' if len(value) > 1 and value[:1] == value[-1:] == b'"' else b""
    key = value[1:-1] if quote else value
    if not key:
        return value
    derived = UUID(bytes=sha256(scope + key).digest()[:16], version=4)
    return quote + str(derived).encode("ascii") + quote
