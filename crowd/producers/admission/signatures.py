"""Producer authentication by webhook signature. No I/O.

Most schemes are an HMAC over the body, often combined with a timestamp and an id. One variant of
Standard Webhooks uses Ed25519. `crowd.config.policy.SIGNATURE_SCHEMES` describes each provider's
scheme, and the caller supplies the secrets.

Invariants:

- Secrets and expected signatures never appear in error text, and are compared in constant time.
  Only a valid signature is reported as expired; any other is reported just as wrong.
- The signed content is unambiguous: a timestamp has only digits, and an id has no dot. Otherwise an
  attacker could shift the boundaries between timestamp, id and body of a recorded request, and
  replay it as a different one. Schemes that sign the URL and the body without a separator leave
  that one boundary open; crowd cannot change them.
"""

from __future__ import annotations

import binascii
import hmac
import re
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from crowd.credentials.signing import SYMMETRIC, Secret
from crowd.model.errors import SecretUnreadableError
from crowd.producers.admission.signed_content import SignedPayloadBuilder
from crowd.producers.admission.verdict import (
    AuthenticatedProducer,
    RejectionReason,
    RequestRejection,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.config.policy import SignaturePolicy, SignatureScheme
    from crowd.credentials.secrets import SecretKeyring
    from crowd.producers.admission.verdict import RequestToCheck

PUBLIC: Final = b"whpk_"
"""Prefix of a Standard Webhooks public key. Shared secrets start with ``whsec_``."""

SIGNATURES_MAX: Final = 16
"""Maximum signatures per request. A provider sends one for each of its secrets."""

PUBLIC_SIGNATURES_MAX: Final = 4
"""Maximum signatures tried against a public key, because each attempt hashes the whole body."""

_CHALLENGES: Final = {"shopify": ((b"WWW-Authenticate", b'HMAC realm="crowd"'),)}
"""The schemes that reject with 401 instead of 403, with the challenge that a 401 requires.

Shopify's app review sends a wrong signature and expects 401 (shopify.dev, "Privacy law compliance").
"""

_SECONDS = re.compile(rb"[0-9]{1,12}\Z")
_MILLISECONDS = re.compile(rb"[1-9][0-9]{0,14}\Z")  # a leading zero could be taken from the body
_PAIR_SEPARATOR = re.compile(rb"[,;]")
_ID = re.compile(rb"[^.]+\Z", re.DOTALL)


class SharedSecret(msgspec.Struct, frozen=True):
    """HMAC verifier for a shared secret."""

    secret: Secret

    def fingerprint(self) -> bytes:
        return sha256(b"credential\n" + self.secret.reveal()).digest()

    def has_valid_signature(
        self, scheme: SignatureScheme, signed_payload: bytes, signatures: Sequence[bytes]
    ) -> bool:
        """Return whether any of `signatures`, including its prefix, is the payload's HMAC."""
        digest = hmac.digest(self.secret.reveal(), signed_payload, scheme.hash)
        expected = scheme.prefix.encode("ascii")
        if scheme.encoding == "hex":
            expected = expected.lower() + digest.hex().encode("ascii")
            signatures = [each.lower() for each in signatures]
        else:
            expected += b64encode(digest)
        equal = [hmac.compare_digest(expected, each) for each in signatures]
        return any(equal)


class PublicKey(msgspec.Struct, frozen=True):
    """Ed25519 verifier for a provider's public key (``v1a`` of Standard Webhooks)."""

    key: Ed25519PublicKey

    def fingerprint(self) -> bytes:
        return self.key.public_bytes_raw()

    def has_valid_signature(
        self, _scheme: SignatureScheme, signed_payload: bytes, signatures: Sequence[bytes]
    ) -> bool:
        encoded = [each[4:] for each in signatures if each.startswith(b"v1a,")]
        for signature in encoded[:PUBLIC_SIGNATURES_MAX]:
            with suppress(binascii.Error, InvalidSignature):
                self.key.verify(b64decode(signature, validate=True), signed_payload)
                return True
        return False


SignatureVerifier = SharedSecret | PublicKey


class _SignatureHeaders(msgspec.Struct, gc=False):
    """The values in a request's signature headers. `timestamp` is empty if the scheme has none."""

    signatures: list[bytes]
    timestamp: bytes
    webhook_id: bytes


def secret_parser_for_scheme(scheme_name: str) -> Callable[[Secret], SignatureVerifier]:
    """Return the parser of a signature scheme's secrets. It raises ValueError for a bad secret."""
    if scheme_name in {"standard", "svix"}:
        return _parse_standard_webhooks_secret
    return lambda secret: SharedSecret(strip_secret_line_breaks(secret))


class SignatureAuthenticator:
    def __init__(self, policy: SignaturePolicy, secrets: SecretKeyring[SignatureVerifier]) -> None:
        self._name = policy.name
        self._reject = partial(
            RequestRejection, RejectionReason.SIGNATURE, headers=_CHALLENGES.get(policy.form, ())
        )
        scheme = self._scheme = policy.scheme
        self._secrets = secrets
        self._tolerance_s = policy.tolerance_s
        self._header = scheme.header.lower().encode("ascii")
        self._timestamp = scheme.timestamp.lower().encode("ascii")
        self._id = scheme.id.lower().encode("ascii")
        self._timestamp_key = (scheme.timestamp or "t=").encode("ascii")
        self._content = SignedPayloadBuilder(scheme.content, policy.base_url or "")
        in_ms = "{timestamp_ms}" in scheme.content
        self._timestamp_pattern, self._ticks_per_s = (
            (_MILLISECONDS, 1_000) if in_ms else (_SECONDS, 1)
        )
        timestamp_source = (
            scheme.timestamp
            if scheme.has_timestamp_header
            else f"{scheme.timestamp or 't='} of {scheme.header}"
        )
        signed = (
            f"the body and the URL under {policy.base_url}"
            if "{url" in scheme.content
            else "the body"
        )
        self._missing = self._reject(f"The {scheme.header} header is missing", absent=True)
        self._several = self._reject(
            f"Expected one {scheme.header} header with at most {SIGNATURES_MAX} signatures"
        )
        self._no_timestamp = self._reject(
            "Missing or invalid timestamp; expected a Unix timestamp in "
            f"{'milliseconds' if in_ms else 'seconds'}, sent once, in {timestamp_source}"
        )
        self._no_id = self._reject(f"Expected one {scheme.id} header without a dot")
        self._mismatch = self._reject(f"The signature in {scheme.header} does not match {signed}")
        self._expired = self._reject(
            f"The signature's timestamp is more than {policy.tolerance_s:g} s from the current time"
        )

    def authenticate(self, request: RequestToCheck) -> AuthenticatedProducer | RequestRejection:
        """Verify the signature. Its headers are forwarded, so the consumer can verify it too."""
        presented = self._parse_signature_headers(request)
        if isinstance(presented, RequestRejection):
            return presented
        timestamp = presented.timestamp
        try:
            secrets = self._secrets.get_or_reload_keys()
        except SecretUnreadableError:
            detail = "The signing secrets cannot be read; retry later"
            return RequestRejection(RejectionReason.UNCHECKED, detail, retry_after_s=5)
        contents = self._content.possible_signed_payloads(request, timestamp, presented.webhook_id)
        valid = (
            each
            for content in contents
            for each in secrets
            if each.has_valid_signature(self._scheme, content, presented.signatures)
        )
        try:
            verifier = next(valid, None)
        except ValueError as error:
            return self._reject(str(error))
        if verifier is None:
            return self._mismatch
        age_s = request.wall_s - int(timestamp) / self._ticks_per_s if timestamp else None
        if age_s is not None and abs(age_s) > self._tolerance_s:
            return self._expired
        return AuthenticatedProducer(self._name, request.headers, credential=verifier.fingerprint())

    def _parse_signature_headers(
        self, request: RequestToCheck
    ) -> _SignatureHeaders | RequestRejection:
        values = request.header_values(self._header)
        if not values:
            return self._missing
        timestamps = None
        if self._scheme.list == "pairs":
            prefix, key = self._scheme.prefix.encode("ascii"), self._timestamp_key
            parts = [part.strip() for part in _PAIR_SEPARATOR.split(values[0])]
            signatures = [part for part in parts if part.startswith(prefix)]
            timestamps = [part.removeprefix(key) for part in parts if part.startswith(key)]
        else:
            signatures = values[0].split() if self._scheme.list == "spaces" else [values[0].strip()]
            if self._timestamp:
                timestamps = [each.strip() for each in request.header_values(self._timestamp)]
        if len(values) > 1 or len(signatures) > SIGNATURES_MAX:
            return self._several
        if timestamps is not None and (
            len(timestamps) != 1 or not self._timestamp_pattern.match(timestamps[0])
        ):
            return self._no_timestamp
        ids = request.header_values(self._id) if self._id else [b"-"]
        if len(ids) != 1 or not _ID.match(ids[0]):
            return self._no_id
        if not signatures:
            return self._mismatch
        return _SignatureHeaders(signatures, timestamps[0] if timestamps else b"", ids[0])


def strip_secret_line_breaks(secret: Secret) -> Secret:
    """Strip the line breaks around a secret. Raises ValueError if it is empty."""
    text = secret.reveal().strip(b"\r\n")
    if not text.strip():
        raise ValueError("the secret is empty")
    return Secret(text)


def _parse_standard_webhooks_secret(secret: Secret) -> SignatureVerifier:
    found = _standard_webhooks_verifier_or_error_text(secret)
    if not isinstance(found, str):
        return found
    raise ValueError(found)  # raised here, where no local variable holds part of the secret


def _standard_webhooks_verifier_or_error_text(secret: Secret) -> SignatureVerifier | str:
    text = secret.reveal().strip()
    prefix = next((each for each in (SYMMETRIC, PUBLIC) if text.startswith(each)), None)
    if prefix is None:
        return "the secret must start with whsec_ or whpk_"
    encoded = text[len(prefix) :]
    try:
        content = binascii.a2b_base64(encoded + b"=" * (-len(encoded) % 4), strict_mode=True)
    except binascii.Error:
        return f"expected base64 after {prefix.decode()}"
    if prefix == SYMMETRIC:
        return SharedSecret(Secret(content)) if content else "expected base64 after whsec_"
    if len(content) != 32:
        return "expected a base64-encoded 32-byte key after whpk_"
    return PublicKey(Ed25519PublicKey.from_public_bytes(content))
