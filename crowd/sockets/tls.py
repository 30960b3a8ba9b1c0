"""TLS helpers for all of crowd's ports: loading certificates, keys and trusted CAs."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from OpenSSL import SSL
from OpenSSL.crypto import X509
from twisted.internet.interfaces import (
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
)
from twisted.internet.ssl import Certificate, CertificateOptions, trustRootFromCertificates
from zope.interface import implementer

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Sequence
    from datetime import datetime

_SUPPORTED_KEY_TYPES: Final = (
    rsa.RSAPrivateKey, ec.EllipticCurvePrivateKey, ed25519.Ed25519PrivateKey,
    ed448.Ed448PrivateKey,
)  # fmt: skip
"""Key types that can sign a TLS 1.2 or 1.3 handshake."""

_COMMENT: Final = re.compile(rb"^#[^\r\n]*", re.MULTILINE)
_PEM_BEGIN: Final = re.compile(rb"^-----BEGIN |^-----[BEGIN]+\Z", re.MULTILINE)
_PEM_END: Final = re.compile(rb"-----END [^-]+-----")

_NOT_TRUSTED: Final = "is not signed by a trusted CA"
_VERIFY_ERRORS: Final = {
    2: _NOT_TRUSTED, 9: "is not yet valid according to the local clock", 10: "has expired",
    18: _NOT_TRUSTED, 19: _NOT_TRUSTED, 20: _NOT_TRUSTED, 21: _NOT_TRUSTED, 23: "is revoked",
    25: "has a path length limit that the chain exceeds",
    26: "lacks the key usage for its role, serverAuth or clientAuth",
}  # fmt: skip
"""Descriptions of OpenSSL's common verification errors (X509_V_ERR_...)."""

_DATE_ERRORS: Final = frozenset({9, 10})


def read_certificates(pem: bytes) -> list[x509.Certificate]:
    """Return the certificates in `pem`. Raises ValueError if there are none, or one is cut off."""
    pem = _COMMENT.sub(b"", pem)  # OpenSSL ignores a block that is commented out
    try:
        certificates = x509.load_pem_x509_certificates(pem)
    except ValueError:
        raise ValueError("found no certificate; expected one or more in PEM format") from None
    # The library ignores an unfinished last block, such as a chain's intermediate.
    if _PEM_BEGIN.search(_PEM_END.split(pem)[-1]):
        raise ValueError(
            "found a PEM block without its END line, so the file may be cut off; "
            "copy it again, or delete that block"
        )
    return certificates


def read_private_key(pem: bytes) -> Any:
    """Return the private key in `pem`. Raises ValueError if missing, encrypted or unsupported."""
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except ValueError, TypeError:  # TypeError: the key is encrypted
        raise ValueError(
            "found no usable private key; expected an unencrypted key in PEM format"
        ) from None
    except UnsupportedAlgorithm:
        key = None
    if isinstance(key, _SUPPORTED_KEY_TYPES):
        return key
    raise ValueError("found an unsupported key type; expected RSA, ECDSA or EdDSA")


def key_matches_certificate(key: Any, certificate: x509.Certificate) -> bool:
    """Return whether the private `key` belongs to `certificate`, whose key may be of any type."""
    try:
        return bool(certificate.public_key() == key.public_key())
    except UnsupportedAlgorithm, ValueError:
        return False


def close_revoked_connections(protocols: Iterable[Any], trusted: Container[bytes]) -> list[Any]:
    """Abort the connections that a removed CA may have verified, and return them.

    `trusted` has the `authority_identity` of each remaining CA.
    """
    revoked = [x for x in protocols if x.connected and _may_be_revoked(x.getHandle(), trusted)]
    for each in revoked:
        each.abortConnection()
    return revoked


def _may_be_revoked(connection: SSL.Connection, trusted: Container[bytes]) -> bool:
    if connection.get_peer_finished() is None:
        return True  # its handshake would finish with the earlier CAs
    if connection.get_peer_certificate() is None:
        return False
    chain = connection.get_verified_chain()
    return not chain or authority_identity(chain[-1].to_cryptography()) not in trusted


def authority_identity(certificate: x509.Certificate) -> bytes:
    """Return a CA's name and public key, which its renewed certificate keeps."""
    try:
        key = certificate.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        return certificate.subject.public_bytes() + key
    except UnsupportedAlgorithm, ValueError:  # OpenSSL may still accept it
        return certificate.public_bytes(serialization.Encoding.DER)


def validity_period_error(certificate: x509.Certificate, now: datetime) -> str:
    """Return an error if `certificate` is expired or not yet valid at `now` (UTC), otherwise ""."""
    if certificate.not_valid_after_utc <= now:
        return "the certificate has expired; renew it"
    if certificate.not_valid_before_utc > now:
        not_before = certificate.not_valid_before_utc.isoformat()
        return f"the certificate is not valid until {not_before}; check the system clock"
    return ""


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def chain_expiry(
    certificate: x509.Certificate,
    sent: Sequence[x509.Certificate],
    trusted: Sequence[x509.Certificate] = (),
    *,
    depth: int,
) -> datetime:
    """Return when the certificate or one of the next `depth` CAs expires.

    A renewed CA replaces its old copy. But OpenSSL prefers even an expired `trusted` copy to a `sent` one.
    """
    own = certificate.not_valid_after_utc
    if not depth or is_issued_by(certificate, certificate):
        return own
    signers = [each for each in trusted if is_issued_by(certificate, each)]
    signers = signers or [each for each in sent if is_issued_by(certificate, each)]
    sent, trusted = ([x for x in each if x not in signers] for each in (sent, trusted))
    expiries = (chain_expiry(each, sent, trusted, depth=depth - 1) for each in signers)
    return min(own, max(expiries, default=own))


def authority_expiries(authorities: Iterable[x509.Certificate]) -> list[datetime]:
    """Return when each CA expires, earliest first. A renewed CA replaces its old copy."""
    by_expiry = sorted(authorities, key=lambda each: each.not_valid_after_utc)
    return sorted({authority_identity(x): x.not_valid_after_utc for x in by_expiry}.values())


def describe_verify_error(error_code: int, depth: int) -> str:
    subject = "a CA certificate" if depth else "the certificate"
    return f"{subject} {_VERIFY_ERRORS.get(error_code, f'is invalid (OpenSSL verify error {error_code})')}"


def mutual_handshake_error(context: SSL.Context) -> str:
    """Return why two ends that both use `context` cannot connect, or "". Ignores validity periods."""
    reasons = []

    def verify(_connection: Any, _certificate: X509, error_code: int, depth: int, ok: int) -> bool:
        if not ok and error_code not in _DATE_ERRORS:
            reasons.append(describe_verify_error(error_code, depth))
        return not reasons

    sender, receiver = SSL.Connection(context, None), SSL.Connection(context, None)
    sender.set_connect_state()
    receiver.set_accept_state()
    for each in (sender, receiver):
        each.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, verify)
    try:
        while True:
            with suppress(SSL.WantReadError):
                sender.do_handshake()
            receiver.bio_write(sender.bio_read(1 << 20))
            sender, receiver = receiver, sender
    except SSL.WantReadError:  # neither end has more to send
        return ""
    except SSL.Error as error:
        return reasons[0] if reasons else f"the handshake fails ({_openssl_reason(error)})"


def _openssl_reason(error: SSL.Error) -> str:
    reasons = [entry[-1] for entry in error.args[0]] if error.args else []
    return str(reasons[-1]) if reasons else "no reason given"


@implementer(IOpenSSLServerConnectionCreator, IOpenSSLClientConnectionCreator)
class ReloadableTLSContext:
    """TLS connection creator that calls `context` for each connection, so reloads take effect."""

    def __init__(self, context: Callable[[], SSL.Context]) -> None:
        self._context = context

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:  # noqa: N802, N803  Twisted's names
        del tlsProtocol
        return SSL.Connection(self._context(), None)

    clientConnectionForTLS = serverConnectionForTLS  # noqa: N815  the same for clients


def make_certificate_options(
    chain: Sequence[x509.Certificate] = (),
    key: Any = None,
    authorities: Sequence[x509.Certificate] | None = None,
    **twisted_options: Any,
) -> Any:
    """Return Twisted CertificateOptions that present `chain`, if any, and trust `authorities`.

    The defaults of `twisted_options` disable session tickets and the session cache, so every
    connection is fully authenticated. Raises ValueError if OpenSSL rejects the certificate.
    """
    if authorities is not None:
        trust_root: Any = trustRootFromCertificates  # this and `Certificate` are untyped
        wrapped: Any = Certificate
        twisted_options["trustRoot"] = trust_root(
            [wrapped(X509.from_cryptography(each)) for each in authorities]
        )
    options = CertificateOptions(**twisted_options)
    if chain:
        # Set these on the context, not the options: the options pass on pyOpenSSL's certificate and
        # key types, while pyOpenSSL expects those of cryptography.
        context = options.getContext()
        try:
            context.use_certificate(chain[0])
            for intermediate in chain[1:]:
                context.add_extra_chain_cert(intermediate)
            context.use_privatekey(key)
        except SSL.Error as error:
            raise ValueError(
                f"OpenSSL rejected the certificate ({_openssl_reason(error)}); "
                "use an RSA key of at least 2048 bits or an EC key of at least 256 bits"
            ) from None
    return options
