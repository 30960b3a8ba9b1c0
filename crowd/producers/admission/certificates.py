"""Producer authentication by the names in a verified TLS client certificate. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.producers.admission.verdict import (
    AuthenticatedProducer,
    RejectionReason,
    RequestRejection,
    RequestToCheck,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.policy import CertificatePolicy

_MISSING = RequestRejection(
    RejectionReason.CERTIFICATE,
    "This route requires a TLS client certificate",
    absent=True,
)
_UNKNOWN = RequestRejection(
    RejectionReason.CERTIFICATE, "The certificate is not authorized for this route"
)


class CertificateAuthenticator:
    def __init__(self, policies: Iterable[CertificatePolicy]) -> None:
        self._producers = {name: policy.name for policy in policies for name in policy.names}

    def authenticate(self, request: RequestToCheck) -> AuthenticatedProducer | RequestRejection:
        names = request.certificate()
        if names is None:
            return _MISSING
        for name in names:
            producer = self._producers.get(name)
            if producer is not None:
                return AuthenticatedProducer(producer, request.headers, credential=name.encode())
        return _UNKNOWN
