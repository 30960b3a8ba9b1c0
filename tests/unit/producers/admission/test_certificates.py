"""Authentication of producers by client certificate."""

from __future__ import annotations

import pytest

from crowd.config.policy import CertificatePolicy
from crowd.producers.admission.certificates import CertificateAuthenticator
from crowd.producers.admission.verdict import (
    AuthenticatedProducer,
    RejectionReason,
    RequestToCheck,
)

PRODUCERS = (
    CertificatePolicy("shop-a", ("dns:a.shop.example", "cn:shop-a")),
    CertificatePolicy("shop-b", ("uri:spiffe://example/shop-b",)),
)


@pytest.mark.parametrize(
    ("names", "producer"),
    [
        (("dns:a.shop.example",), "shop-a"),
        (("dns:other", "cn:shop-a"), "shop-a"),
        (("uri:spiffe://example/shop-b", "cn:x"), "shop-b"),
        (("dns:b.shop.example",), None),
        (("cn:a.shop.example",), None),
        (("uri:spiffe://example/shop-b/c",), None),
        ((), None),
    ],
)
def test_certificate_name_and_type_identify_producer(names, producer):
    request = RequestToCheck(b"POST", [], b"", b"", 0.0, 0.0, lambda: names)
    found = CertificateAuthenticator(PRODUCERS).authenticate(request)
    if producer is None:
        assert found.reason is RejectionReason.CERTIFICATE
    else:
        assert found == AuthenticatedProducer(producer, [], credential=found.credential)
        assert found.credential.decode() in names


def test_missing_client_certificate_is_reported():
    found = CertificateAuthenticator(PRODUCERS).authenticate(
        RequestToCheck(b"POST", [], b"", b"", 0.0, 0.0)
    )
    assert "requires a TLS client certificate" in found.detail
