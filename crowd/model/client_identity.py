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
    selects_tenant,
)
from crowd.model.idempotency import IDENTITY_HASH_BYTES
from crowd.model.message import SUBJECT_HEADER

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

_NODE_ADDRESS: Final = re.compile(rb"(?:[0-9.]+|\[.*\]|localhost)(?::[0-9]*)?")
"""A Host that names a node and not a tenant, so that it changes in a retry at another node."""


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
        if name in {b"host", b"x-forwarded-host"} and _NODE_ADDRESS.fullmatch(value.lower()):
            continue
        if name == b"host":
            host = value.lower()
        elif identifies_user(name):
            identifying.append((name, value))
    if _is_verified(headers):
        identifying = [header for header in identifying if selects_tenant(header[0])]
    return sorted(identifying), host


def hash_user(headers: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Return a hash of all that may identify a user, followed by a hash of Host.

    The result is stored, so it must depend on neither the release nor the configuration. A request
    without any such header has a hash too, which sets it apart from every user's.
    """
    identifying, host = identifying_headers_and_host(headers)
    unverified = () if _is_verified(headers) else headers
    credentials = hash_client_credentials(unverified, with_cookies=False)
    user = pack((identifying, credentials, _identifying_cookies(unverified)))
    return sha256(user).digest()[:IDENTITY_HASH_BYTES] + sha256(host).digest()[:IDENTITY_HASH_BYTES]


def _is_verified(headers: Iterable[tuple[bytes, bytes]]) -> bool:
    # A verified user is part of the key, and that user's tokens may change between retries.
    return any(name == SUBJECT_HEADER for name, _ in headers)


def _identifying_cookies(headers: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    joined = b";".join(value for name, value in headers if name.lower() == b"cookie")
    cookies = filter(None, map(bytes.strip, joined.split(b";")))
    return sorted(each for each in cookies if not is_incidental_cookie(each.partition(b"=")[0]))
