"""The hash by which nodes detect that their configuration files differ.

Invariant: every release computes the same hash for a file that it accepts, so an upgrade does not
look like an edit. A later addition therefore counts only in a file that uses it.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final

import msgspec

from crowd.model.codec import pack
from crowd.model.definition import definition_as_cbor_values

if TYPE_CHECKING:
    from crowd.config.policy import AdmissionPolicy
    from crowd.model.definition import ConsumerDefinition, IdempotencyKeyLimits, RouteDefinition

_DEFAULTS_OF_LATER_POLICY_FIELDS: Final = {
    "answer": "crowd",
    "options": (),
    "reply": None,
    "handshake": None,
    "allow_from": None,
    "jwt": None,
    "keep_idempotency_keys": None,
}
"""Omitted from the file hash, which then equals the hash that version 0.1.0 computes."""


def hash_definitions(
    routes: tuple[RouteDefinition, ...],
    consumers: tuple[ConsumerDefinition, ...],
    idempotency: IdempotencyKeyLimits,
    policies: tuple[AdmissionPolicy, ...],
    pass_through: tuple[RouteDefinition, ...],
) -> bytes:
    """Return the SHA-256 of the parts of a file that must be the same on every node."""
    route_values, consumer_values, pass_through_values = (
        [definition_as_cbor_values(each) for each in part]
        for part in (routes, consumers, pass_through)
    )
    policy_values = msgspec.to_builtins(policies)
    for policy in policy_values:
        for later, default in _DEFAULTS_OF_LATER_POLICY_FIELDS.items():
            if policy[later] == default:
                del policy[later]
        if policy["signature"] and policy["signature"]["base_url"] is None:
            del policy["signature"]["base_url"]
    parts = [route_values, consumer_values, idempotency, policy_values]
    if pass_through:  # a file without any keeps the hash that older nodes compute
        parts.append(pass_through_values)
    return hashlib.sha256(pack(msgspec.to_builtins(parts))).digest()


def digest_message_shape(policies: tuple[AdmissionPolicy, ...]) -> bytes:
    """Digest the settings that decide what a filter finds in a message; empty if there are none.

    They name its producer, remove its credential, add claims, and split a batch.
    """
    settings = [
        (
            each.path, each.many, each.require, each.keys, each.key_from, each.certificates,
            each.signature and each.signature.name,
            each.jwt and (each.jwt.issuer, each.jwt.forward_token, each.jwt.claim_to_headers),
        )
        for each in sorted(policies, key=lambda each: each.path)
        if each.many or each.requires_auth
    ]  # fmt: skip
    return hashlib.sha256(pack(msgspec.to_builtins(settings))).digest()[:16] if settings else b""
