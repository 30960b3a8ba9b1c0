"""Client identification from a request's credential headers, which crowd does not verify."""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.model.codec import pack

if TYPE_CHECKING:
    from collections.abc import Iterable

_CREDENTIALS: Final = (b"authorization", b"api-key", b"apikey", b"auth-token", b"access-token")
"""Endings of header names: ``X-Api-Key`` and ``X-Shopify-Access-Token`` match."""


def hash_client_credentials(headers: Iterable[tuple[bytes, bytes]], *, with_cookies: bool) -> bytes:
    """Hash the credential headers, ignoring their order and name case; empty if there are none."""
    found = [
        (lowered, value)
        for name, value in headers
        if (lowered := name.lower()).endswith(_CREDENTIALS)
        or (with_cookies and lowered == b"cookie")
    ]
    return sha256(pack(sorted(found))).digest() if found else b""
