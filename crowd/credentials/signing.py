"""Standard Webhooks signatures: ``v1`` (HMAC-SHA256) and ``v1a`` (ed25519).

Pure: the time is an argument, and ``crowd.credentials.secrets`` loads the secrets.

Invariant: a secret never appears in any text that this code produces: not in a repr, an error
message or the frames of a traceback.
"""

from __future__ import annotations

import binascii
import hmac
from base64 import b64encode
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from crowd.model.header_classes import normalize_name

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.model.message import Message

SYMMETRIC: Final = b"whsec_"
ASYMMETRIC: Final = b"whsk_"

KEY_BYTES: Final = (24, 64)
"""Minimum and maximum bytes of a symmetric key, as the specification requires."""

_SEED_BYTES: Final = 32  # ed25519 seed (RFC 8032); some tools append the 32-byte public key
_HEADERS: Final = frozenset({b"webhook-id", b"webhook-timestamp", b"webhook-signature"})


class Secret:
    """Secret bytes, which are hidden from `str` and `repr` and cannot be pickled."""

    __slots__ = ("_content",)

    def __init__(self, content: bytes) -> None:
        self._content = content

    def reveal(self) -> bytes:
        """Return the secret bytes. Callers must not retain them."""
        return self._content

    def __repr__(self) -> str:
        return "Secret(…)"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a secret cannot be pickled or copied")


class SymmetricKey:
    """Creates ``v1`` signatures (HMAC-SHA256)."""

    __slots__ = ("_secret",)

    def __init__(self, secret: Secret) -> None:
        self._secret = secret

    def sign(self, content: bytes) -> bytes:
        return b"v1," + b64encode(hmac.digest(self._secret.reveal(), content, "sha256"))


class AsymmetricKey:
    """Ed25519 private key that signs outgoing webhooks (Standard Webhooks signature ``v1a``)."""

    __slots__ = ("_key",)

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key

    def sign(self, content: bytes) -> bytes:
        return b"v1a," + b64encode(self._key.sign(content))


type SigningKey = SymmetricKey | AsymmetricKey
type _ErrorText = str


def parse_signing_key(secret: Secret) -> SigningKey:
    """Parse a signing key. Raises ValueError if it is invalid.

    The format is ``whsec_`` plus the base64 of 24 to 64 bytes, or ``whsk_`` plus the base64 of a
    32-byte ed25519 private key, optionally followed by the public key.
    """
    key_or_error = _parse_signing_key_or_error(secret)
    if not isinstance(key_or_error, str):
        return key_or_error
    raise ValueError(key_or_error)  # raised here, where no local variable exposes the secret


def _parse_signing_key_or_error(secret: Secret) -> SigningKey | _ErrorText:
    text = secret.reveal().strip()
    for prefix, parse in ((SYMMETRIC, _parse_hmac_key), (ASYMMETRIC, _parse_ed25519_key)):
        if text.startswith(prefix):
            encoded = text[len(prefix) :]
            encoded += b"=" * (-len(encoded) % 4)
            try:
                content = binascii.a2b_base64(encoded, strict_mode=True)
            except binascii.Error:
                return f"expected base64 after {prefix.decode()}"
            return parse(content)
    return "expected a secret that starts with whsec_ or whsk_"


def _parse_hmac_key(content: bytes) -> SigningKey | _ErrorText:
    minimum, maximum = KEY_BYTES
    if not minimum <= len(content) <= maximum:
        return f"expected base64 of {minimum} to {maximum} bytes after whsec_"
    return SymmetricKey(Secret(content))


def _parse_ed25519_key(content: bytes) -> SigningKey | _ErrorText:
    if len(content) not in {_SEED_BYTES, 2 * _SEED_BYTES}:
        return "expected base64 of 32 or 64 bytes after whsk_"
    key = Ed25519PrivateKey.from_private_bytes(content[:_SEED_BYTES])
    public = content[_SEED_BYTES:]
    if public and public != key.public_key().public_bytes_raw():
        return "the public key does not match the private key"
    return AsymmetricKey(key)


def signature_headers(
    keys: Sequence[SigningKey], webhook_id: bytes, timestamp_s: int, body: bytes
) -> tuple[tuple[bytes, bytes], ...]:
    """Return the three signature headers for `body`, which must be the bytes as sent.

    `timestamp_s` is the attempt's Unix time. There is one signature per key, in order, so a
    consumer can verify with any of the keys.
    """
    timestamp = b"%d" % timestamp_s
    content = b"%b.%b.%b" % (webhook_id, timestamp, body)
    return (
        (b"Webhook-Id", webhook_id),
        (b"Webhook-Timestamp", timestamp),
        (b"Webhook-Signature", b" ".join([key.sign(content) for key in keys])),
    )


def sign_message(
    message: Message, keys: Sequence[SigningKey], webhook_id: bytes, timestamp_s: int
) -> Message:
    """Return the message with signature headers, replacing any from the producer."""
    kept = (pair for pair in message.headers if normalize_name(pair[0]) not in _HEADERS)
    added = signature_headers(keys, webhook_id, timestamp_s, message.body)
    return msgspec.structs.replace(message, headers=(*kept, *added))
