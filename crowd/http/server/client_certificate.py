"""Extraction of the names in a producer's verified TLS client certificate."""

from __future__ import annotations

from typing import Any, Final

from cryptography import x509
from twisted.internet.interfaces import ISSLTransport

_PREFIXES: Final[dict[type[Any], str]] = {
    x509.DNSName: "dns",
    x509.UniformResourceIdentifier: "uri",
    x509.RFC822Name: "email",
    x509.IPAddress: "ip",
}


def certificate_names(transport: Any) -> tuple[str, ...] | None:
    """Return the names in the peer's certificate, SANs first; None if there is no certificate.

    Each has the form ``dns:NAME``, ``uri:URI``, ``email:ADDRESS``, ``ip:ADDRESS`` or ``cn:NAME``.
    """
    if not ISSLTransport.providedBy(transport):
        return None
    peer_certificate = transport.getPeerCertificate()
    if peer_certificate is None:
        return None
    certificate: x509.Certificate = peer_certificate.to_cryptography()
    names: list[str] = []
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (
        x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType, ValueError
    ):  # fmt: skip
        pass  # a missing or unreadable extension contributes no names
    else:
        for name in extension.value:
            prefix = _PREFIXES.get(type(name))
            if prefix is not None:
                text = str(name.value)
                names.append(f"{prefix}:{text.lower() if prefix == 'dns' else text}")
    common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return (*names, *(f"cn:{each.value!s}" for each in common))
