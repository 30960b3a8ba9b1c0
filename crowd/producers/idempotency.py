"""``Idempotency-Key``: what a producer calls a request, and the digests that the log knows it by.

Decides what of the field is the key, and which requests are the same one. Leaves to the ledger
whether a key is known (``crowd/ledger/keys``). Pure.

The field is draft-ietf-httpapi-idempotency-key-header's: a string of RFC 9651 (section 3.3.3),
in quotes. Most producers send it without, as any text that their API took: that is the same key as the one in quotes.

A key is known by SHA-256 over the CBOR array of the route's path, the credential's name and the
key; an array frames what is in it, so that no two triples are the same bytes. A request is
known by SHA-256 over the CBOR array of method and target, and then the body; one that is many
messages has their count in the array, too.

Once the log tells producers' keys apart, a key's digest ends with two bytes that say whose it is: who proved to be
whom on which route, or else whose address it came from. The same key from another address is the same key.

An event that is its own key is known by the array of path, credential, source and id, which is
longer than any other key's, and for no request: it is the same event, whatever it says.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from crowd.model.codec import head_of_bytes, pack
from crowd.model.idempotency import DIGEST_BYTES, NAME_BYTES
from crowd.producers.door.rate import neighbourhood

if TYPE_CHECKING:
    from collections.abc import Sequence

_STRING: Final = re.compile(rb'"((?:[^"\\]|\\.)*+)"\Z', re.DOTALL)
_ESCAPED: Final = re.compile(rb'\\(["\\])')


def read_key(values: Sequence[bytes]) -> bytes:
    """Return the key that the fields of a request say; empty if they say none.

    `values` are the values of all fields of that name, white space around them cut away. An empty one is no key:
    it would be the same one for all requests of a producer that forgot to set it.
    """
    value = values[0] if len(values) == 1 else b", ".join(filter(None, dict.fromkeys(values)))
    quoted = _STRING.match(value)
    return value if quoted is None else _ESCAPED.sub(rb"\1", quoted[1])


def digests_of(
    path: str,
    credential: str,
    key: bytes,
    method: bytes,
    target: bytes,
    body: bytes,
    count: int = 0,
    owner: bytes = b"",
) -> bytes:
    """Return the digests of a key and of its request, one after the other.

    `path` is the route's, `credential` identifies the producer or the API's client, empty
    for an anonymous one: other producers' keys, and another route's, are other keys. `count` is that
    of its messages, 0 if it is one itself: what a node splits otherwise is another request.
    `owner` is `owner_of` the key where the log tells producers' keys apart.
    """
    request = sha256(_request_stem(method, target, count))
    request.update(body)
    of_key = sha256(b"".join((_key_stem(path, credential), head_of_bytes(len(key)), key)))
    return _owned(of_key.digest(), owner) + request.digest()[:DIGEST_BYTES]


@lru_cache(maxsize=4_096)  # The producers that come often; a bound for addresses without end.
def owner_of(path: str, credential: str, client: bytes) -> bytes:
    """Return two bytes that say whose a key is: the credential's, or else the address's."""
    whose = (path, credential) if credential else (neighbourhood(client),)
    return sha256(pack(whose)).digest()[: DIGEST_BYTES - NAME_BYTES]


def _owned(digest: bytes, owner: bytes) -> bytes:
    return digest[: DIGEST_BYTES - len(owner)] + owner


@lru_cache(maxsize=256)  # Producers post to few targets; a bound for others.
def _request_stem(method: bytes, target: bytes, count: int) -> bytes:
    """Return what stands before a request's body in what it is known by."""
    return pack((method, target, count) if count else (method, target))


@lru_cache(maxsize=256)  # The producers that post most often.
def _key_stem(path: str, credential: str) -> bytes:
    """Return the array of path, credential and a key up to the key."""
    return b"".join((b"\x83", pack(path), pack(credential)))


def digests_of_event(
    path: str, credential: str, source: bytes, event: bytes, owner: bytes = b""
) -> bytes:
    """Return the digests of an event by its source and id; `path`, `credential` and `owner` are as above."""
    of_key = sha256(pack((path, credential, source, event))).digest()
    return _owned(of_key, owner) + bytes(DIGEST_BYTES)
