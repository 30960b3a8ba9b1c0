"""Generation of a cluster's certificate authority and node certificates, for ``crowd init``.

Certificates use EC P-256 keys and SHA-256 and are valid for ten years. ``crowd.peers.tls`` verifies
them.

A node is identified by the DNS name ``NAME.CLUSTER.crowd`` among its subject alternative names (RFC
6125). The name is never resolved. It includes the cluster's name, so a certificate is valid for
only one cluster even if two share a CA.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

if TYPE_CHECKING:
    from collections.abc import Sequence

VALIDITY: Final = timedelta(days=3652)
"""Ten years, so that a forgotten renewal does not stop a cluster. To revoke, replace the CA."""

CLOCK_SKEW: Final = timedelta(days=7)
"""Certificates are backdated by this much, for nodes whose clocks are behind the issuer's."""

_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?\Z")
_DOMAIN: Final = "crowd"


def node_dns_name(cluster: str, name: str) -> str:
    """Return the DNS name that identifies node `name` of `cluster`.

    Raises ValueError unless both are lowercase DNS labels. TLS compares names case-insensitively,
    so "a" and "A" would be the same node.
    """
    for kind, label in (("cluster", cluster), ("node", name)):
        if not _LABEL.match(label):
            raise ValueError(
                f"found {kind} name {label!r}; expected 1 to 63 of a-z, 0-9 and '-', "
                "starting and ending with a letter or digit"
            )
    return f"{name}.{cluster}.{_DOMAIN}"


def create_cluster_ca(cluster: str, *, now: datetime | None = None) -> tuple[bytes, bytes]:
    """Create a CA for `cluster` and return its certificate and private key as PEM.

    `now` defaults to the current time. Raises ValueError if `node_dns_name` rejects the name.
    """
    node_dns_name(cluster, "x")
    key = ec.generate_private_key(ec.SECP256R1())
    name = _build_x509_common_name(f"crowd authority of {cluster}")
    certificate = (
        _certificate_builder(name, name, key.public_key(), now)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage_extension(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _to_pem(certificate, key)


def create_node_certificate(
    authority_certificate: bytes,
    authority_key: bytes,
    cluster: str,
    name: str,
    hosts: Sequence[str] = (),
    *,
    now: datetime | None = None,
) -> tuple[bytes, bytes]:
    """Create a certificate and private key for node `name` of `cluster`, and return them as PEM.

    The CA's certificate and key are PEM, as returned by `create_cluster_ca`. `hosts` are additional
    IP addresses or host names for other tools; crowd ignores them. Raises ValueError for an invalid
    name or host, or for a host that would identify a node.
    """
    issuer = x509.load_pem_x509_certificate(authority_certificate)
    signer = serialization.load_pem_private_key(authority_key, password=None)
    if not isinstance(signer, ec.EllipticCurvePrivateKey):
        raise TypeError("the cluster CA's private key has an unsupported type; expected an EC key")
    if signer.public_key() != issuer.public_key():
        raise ValueError("the cluster CA's private key does not match its certificate")
    key = ec.generate_private_key(ec.SECP256R1())
    identity = x509.DNSName(node_dns_name(cluster, name))
    alternative_names = x509.SubjectAlternativeName([identity, *map(_subject_alt_name, hosts)])
    subject = _build_x509_common_name(f"{name} of {cluster}")
    # A node both dials and accepts connections, so it is a TLS client and a server.
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        _certificate_builder(subject, issuer.subject, key.public_key(), now)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_build_key_usage_extension(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(alternative_names, critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
        .sign(signer, hashes.SHA256())
    )
    return _to_pem(certificate, key)


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime | None
) -> x509.CertificateBuilder:
    moment = now or datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(moment - CLOCK_SKEW)
        .not_valid_after(moment + VALIDITY)
    )


def _build_x509_common_name(text: str) -> x509.Name:
    # RFC 5280 limits a common name to 64 characters. It is only informational.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        pass  # not an IP address; validate it as a host name
    labels = host.lower().split(".")
    if not all(map(_LABEL.match, labels)):
        raise ValueError(f"found host {host!r}; expected an IP address or a host name")
    if labels[-1] == _DOMAIN:
        raise ValueError(
            f"invalid host {host!r}: names under .{_DOMAIN} are reserved for node identities"
        )
    return x509.DNSName(host)


def _build_key_usage_extension(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _to_pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> tuple[bytes, bytes]:
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key_pem = key.private_bytes(pem, pkcs8, serialization.NoEncryption())
    return certificate.public_bytes(pem), key_pem
