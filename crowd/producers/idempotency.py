"""The digests that identify idempotency keys and requests. No I/O.

The ledger detects duplicates by these digests (``crowd.ledger.idempotency``).

The key digest is SHA-256 over the CBOR array of route path, namespace (the sender) and key. The
array's framing ensures that different triples have different encodings. The request digest is
SHA-256 over the CBOR array of method and target, followed by the body. For a bulk request, the
array also has the message count. From log format 5 on, it is bound to the request's user
(``crowd.model.idempotency``), so that a second user of a key such as ``order-1`` gets 422. The key
digest omits these headers, because a retry in which one has changed would be stored twice.

From log format 2 on, the last two bytes of the key digest are a hash of the sender: the route and
producer, or else the client's address. They do not affect matching, so the same key from another
address is still a duplicate.

A CloudEvent that serves as its own key is hashed as the array of path, namespace, source and id,
whose length sets it apart from other keys. It is a duplicate whatever its content, unless its
credential differs too (``crowd.model.idempotency``). A provider's id is hashed in the same way
(``crowd.producers.admission.provider_ids``).
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.options import COMPARE_USERS
from crowd.config.value_types import split_address
from crowd.model.client_identity import hash_client_credentials, hash_tenant, hash_user
from crowd.model.codec import cbor_byte_string_header, pack
from crowd.model.header_classes import is_in_key_namespace
from crowd.model.idempotency import (
    DIGEST_BYTES,
    EVENT_REQUEST_DIGEST,
    KEY_ID_BYTES,
    bind_to_sender,
    bind_to_user,
    pack_idempotency_key,
    unpack_idempotency_keys,
)
from crowd.producers.admission.rate_limit import ipv4_or_ipv6_64_prefix

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from msgspec import Raw

    from crowd.config.configuration import Configuration
    from crowd.producers.admission.verdict import AdmittedRequest

_RANDOM_UUID: Final = re.compile(
    rb"[0-9a-f]{8}-[0-9a-f]{4}-[47][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}", re.IGNORECASE
)
"""Versions 4 and 7 (RFC 9562). Without the hyphens, one MD5 of a body in 32 would match."""


def is_random_key(key: bytes) -> bool:
    """Return whether two users cannot have chosen `key` by accident.

    A key that only contains a UUID does not qualify: ``vote-UUID`` may name a shared object.
    """
    return _RANDOM_UUID.fullmatch(key) is not None


def routes_that_compare_users(configuration: Configuration) -> set[str]:
    """Return the paths of the routes with ``compare_users``."""
    exempt = {x.path for x in configuration.policies if not COMPARE_USERS.value_or_default(x)}
    return {route.path for route in configuration.routes} - exempt


def node_hosts(configuration: Configuration) -> set[bytes]:
    """Return the host names of the cluster's nodes, between which a producer's retry may move."""
    peers = configuration.cluster.peers.values() if configuration.cluster else ()
    hosts = {split_address(each)[0].lower().encode() for each in peers}
    return hosts | {each.partition(b".")[0] for each in hosts}  # also without the domain


def pack_key_and_request_digests(  # noqa: PLR0913, PLR0917  each hashed value is one argument
    route_path: str,
    key_namespace: str,
    key: bytes,
    method: bytes,
    target: bytes,
    body: bytes,
    bulk_message_count: int = 0,
    sender_hash: bytes = b"",
    user_hash: bytes = b"",
) -> bytes:
    """Return the digest of an idempotency key, followed by the digest of its request.

    Keys match only within one route and `key_namespace`, which identifies the producer or the
    upstream's client and is empty if anonymous. `bulk_message_count` is 0 unless this is a bulk
    request, so a body that is split differently is a different request. `sender_hash`, if given,
    replaces the end of the key's digest and selects the quota that the key counts against.
    `user_hash`, if given, binds the request's digest to a user.
    """
    request = sha256(
        pack((method, target, bulk_message_count) if bulk_message_count else (method, target))
    )
    request.update(body)
    request_digest = request.digest()[:DIGEST_BYTES]
    if user_hash:
        request_digest = bind_to_user(request_digest, user_hash)
    prefix = _encode_key_digest_prefix(route_path, key_namespace)
    key_digest = sha256(b"".join((prefix, cbor_byte_string_header(len(key)), key)))
    return _replace_suffix_with_sender_hash(key_digest.digest(), sender_hash) + request_digest


@lru_cache(maxsize=4_096)  # Holds the frequent producers; the set of addresses is unlimited.
def idempotency_sender_hash(route_path: str, producer_name: str, client_ip: bytes) -> bytes:
    """Return a two-byte hash of the authenticated producer or, if anonymous, the client's address.

    Each hash has its own quota of idempotency keys, so one sender cannot evict all others' keys.
    """
    identity = (
        (route_path, producer_name) if producer_name else (ipv4_or_ipv6_64_prefix(client_ip),)
    )
    return sha256(pack(identity)).digest()[: DIGEST_BYTES - KEY_ID_BYTES]


def _replace_suffix_with_sender_hash(key_digest: bytes, sender_hash: bytes) -> bytes:
    return key_digest[: DIGEST_BYTES - len(sender_hash)] + sender_hash


@lru_cache(maxsize=256)  # Holds the most active producers.
def _encode_key_digest_prefix(route_path: str, key_namespace: str) -> bytes:
    """Return the cacheable start of the CBOR array [route path, namespace, idempotency key]."""
    return b"".join((b"\x83", pack(route_path), pack(key_namespace)))


def pack_event_id_digests(
    route_path: str,
    key_namespace: str,
    event_source: bytes,
    event_id: bytes,
    sender_hash: bytes = b"",
) -> bytes:
    """Return the key and request digests of an event that is deduplicated by its source and id.

    `key_namespace` and `sender_hash` are as in `pack_key_and_request_digests`.
    """
    key_digest = sha256(pack((route_path, key_namespace, event_source, event_id))).digest()
    return _replace_suffix_with_sender_hash(key_digest, sender_hash) + EVENT_REQUEST_DIGEST


class EventSender(NamedTuple):
    """Hashes of who sent a request with event ids, and of its content."""

    credential_hash: bytes
    content_hash: bytes

    @classmethod
    def of(
        cls,
        admitted: AdmittedRequest,
        target: bytes,
        body: bytes,
        array: str,
        node_hosts: Container[bytes],
    ) -> EventSender:
        """Credentials for the consumer count too, because a gateway may have one key for many senders.

        So does `array`, the selector in ``bulk``: an item's id is unrelated to that of an earlier, unsplit batch.
        """
        headers = admitted.headers
        passed = b"" if admitted.user else hash_client_credentials(headers, with_cookies=False)
        credential = admitted.credential, passed, hash_tenant(headers), array
        others = [x for x in headers if not is_in_key_namespace(x[0], with_cookies=False)]
        content = sha256(pack((hash_user(others, node_hosts), target, array)))
        content.update(body)
        return cls(sha256(pack(credential)).digest(), content.digest())

    def of_delivery(self, identity: bytes) -> EventSender:
        """Count each message that crowd delivers as another sender.

        The items of a bulk request share its headers and query, and two routes may have the same ids.
        """
        return self._replace(credential_hash=sha256(self.credential_hash + identity).digest())

    def bind(self, digests: bytes) -> bytes:
        """Bind the result of `pack_event_id_digests`. The key salts the credential's short hash."""
        salted = sha256(digests[:KEY_ID_BYTES] + self.credential_hash).digest()
        return digests[:DIGEST_BYTES] + bind_to_sender(salted, self.content_hash)

    def of_batched(self, body: bytes | Raw) -> EventSender:
        """Count each body in crowd's batches as another sender, because a batch omits its credential.

        A later attempt may have it in another batch, so nothing else is its content.
        """
        content_hash = sha256(body).digest()
        return EventSender(sha256(self.credential_hash + content_hash).digest(), content_hash)


def bind_events(keys: bytes, sender_at: Callable[[int], EventSender]) -> bytes:
    """Bind the packed keys of a bulk request's events, given the sender for each offset."""
    return b"".join(
        pack_idempotency_key(offset, sender_at(offset).bind(key))
        for offset, _, key, _ in unpack_idempotency_keys(keys)
    )
