"""Client identification from a request's credential headers, which crowd does not verify."""

from __future__ import annotations

import re
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.model.codec import pack
from crowd.model.header_classes import (
    identifies_user,
    is_in_key_namespace,
    is_incidental_cookie,
    is_unrecognized,
    selects_tenant,
)
from crowd.model.message import SUBJECT_HEADER

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

_NODE_ADDRESS: Final = re.compile(rb"(?:[0-9.]+|\[.*\]|localhost)(?::[0-9]*)?")
"""A Host that names a node and not a tenant, so that it changes in a retry at another node."""

_HOST_HEADERS: Final = frozenset({b"host", b"x-forwarded-host"})

_FORWARDED_HOST: Final = re.compile(rb'\bhost="?([^";, ]+)', re.IGNORECASE)
_KEY_ID: Final = re.compile(rb'\bkeyid="([^"]+)', re.IGNORECASE)


def hash_client_credentials(headers: Iterable[tuple[bytes, bytes]], *, with_cookies: bool) -> bytes:
    """Hash the credential headers, ignoring their order and name case; empty if there are none."""
    found = [
        (name.lower(), value)
        for name, value in headers
        if is_in_key_namespace(name, with_cookies=with_cookies)
    ]
    return sha256(pack(sorted(found))).digest() if found else b""


def identifying_headers_and_host(
    headers: Sequence[tuple[bytes, bytes]],
) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Return the sorted headers that may identify a user, and Host unless it is a node's address."""
    identifying, host = [], b""
    for original_name, value in headers:
        name = original_name.lower().replace(b"_", b"-")
        # A proxy in front of each node reports the address that the client chose.
        if name in _HOST_HEADERS and _NODE_ADDRESS.fullmatch(value.lower()):
            continue
        if name == b"host":
            host = value.lower()
        elif identifies_user(name):
            identifying.append((name, value))
    if _is_verified(headers):
        identifying = [header for header in identifying if selects_tenant(header[0])]
    return sorted(identifying), host


def hash_user(headers: Sequence[tuple[bytes, bytes]], node_hosts: Container[bytes] = ()) -> bytes:
    """Return a hash of every header except those that are known to change in a retry.

    The result is stored, so it must not depend on the release. A request without any such header has
    a hash too, which sets it apart from every user's. `node_hosts` name nodes, and not tenants.
    """
    headers = [
        (name, value)
        for name, value in (*headers, *_identifying_parameters(headers))
        if name.lower() not in _HOST_HEADERS or value.lower().partition(b":")[0] not in node_hosts
    ]
    identifying, host = identifying_headers_and_host(headers)
    unrecognized = sorted((name.lower(), value) for name, value in headers if is_unrecognized(name))
    unverified = () if _is_verified(headers) else headers
    credentials = hash_client_credentials(unverified, with_cookies=False)
    user = identifying, unrecognized, host, credentials, _identifying_cookies(unverified)
    return sha256(pack(user)).digest()


def hash_tenant(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return a hash of the headers that name a tenant, and never a node; empty if there are none."""
    found = [
        (name.lower(), value)
        for name, value in headers
        if selects_tenant(name) and name.lower() not in _HOST_HEADERS
    ]
    return sha256(pack(sorted(found))).digest() if found else b""


def _identifying_parameters(
    headers: Iterable[tuple[bytes, bytes]],
) -> Iterator[tuple[bytes, bytes]]:
    """Yield as headers the host or signer within a value that otherwise changes in a retry."""
    for name, value in headers:
        if (lowered := name.lower()) == b"forwarded":
            yield from ((b"x-forwarded-host", each) for each in _FORWARDED_HOST.findall(value))
        elif lowered in {b"signature", b"signature-input"}:  # RFC 9421 and its drafts
            yield from ((b"key-id", each) for each in _KEY_ID.findall(value))


def _is_verified(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    # A verified user is part of the key, and that user's tokens may change between retries.
    return any(name == SUBJECT_HEADER for name, _ in headers)


def _identifying_cookies(headers: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    joined = b";".join(value for name, value in headers if name.lower() == b"cookie")
    cookies = filter(None, map(bytes.strip, joined.split(b";")))
    return sorted(each for each in cookies if not is_incidental_cookie(each.partition(b"=")[0]))
