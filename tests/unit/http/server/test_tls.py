"""TLS on the producer port: certificate loading, client certificates and stalled handshakes."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa, x25519
from OpenSSL.crypto import X509
from twisted.internet import defer, endpoints, reactor, threads
from twisted.internet.interfaces import ISSLTransport
from twisted.internet.protocol import Factory
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from crowd.config.node_tables import ProducerPortTLS
from crowd.http.server.client_certificate import certificate_names
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import (
    HTTPChannelFactory,
    ProducerListener,
    TLSOrProxyProtocolEndpoint,
)
from crowd.http.server.response import make_reply
from crowd.http.server.tls import ProducerTLS
from crowd.model.errors import ConfigurationError
from crowd.sockets.tls import read_certificates
from tests.integration.single_node import Authority


def now() -> datetime:
    return datetime.now(UTC)


class Seen:
    """Fake router that records each request's scheme and client certificate names."""

    check_before_body = adapt_error = streams_body = routing_error_response = None
    identify_uploader = None

    def __init__(self) -> None:
        self.certificates: list[Any] = []

    def handle(self, request: Any) -> None:
        connection = request.connection
        self.certificates.append((connection.scheme, certificate_names(connection.transport)))
        request.reply(make_reply(200, (), b"seen"))


def test_every_invalid_tls_file_is_reported(tmp_path):
    authority = Authority(tmp_path, "ours")
    certificate, key = authority.issue("server")
    other, _ = authority.issue("other")
    (tmp_path / "junk").write_text("junk")
    junk, gone = str(tmp_path / "junk"), str(tmp_path / "gone")
    for files, count in (
        ((junk, junk, junk), 3),
        ((gone, gone, gone), 3),
        ((other, key, None), 1),
        ((certificate, certificate, None), 1),
    ):
        with pytest.raises(ConfigurationError) as caught:
            ProducerTLS(ProducerPortTLS(*files, "require"), now)
        assert len(caught.value.problems) == count
    assert ProducerTLS(ProducerPortTLS(certificate, key, None, "require"), now).expires > now()


@pytest.mark.parametrize(
    ("made", "words"),
    [
        (
            lambda: rsa.generate_private_key(65537, 1024),
            "OpenSSL rejected the certificate (ee key too small)",
        ),
        (lambda: ec.generate_private_key(ec.SECP192R1()), "OpenSSL rejected the certificate"),
        (x25519.X25519PrivateKey.generate, "found an unsupported key type; expected RSA, ECDSA"),
    ],
)
def test_unusable_key_is_rejected_at_startup_and_reload(tmp_path, made, words):
    """A failed reload keeps the current certificate and does not raise."""
    authority = Authority(tmp_path, "ours")
    certificate, key = authority.issue("server")
    good = [Path(file).read_bytes() for file in (certificate, key)]
    weak = [Path(file).read_bytes() for file in authority.issue("weak", key=made())]
    shown = dict(zip((certificate, key), good, strict=True))
    tls = ProducerTLS(ProducerPortTLS(certificate, key, None, "require"), now, shown.__getitem__)
    before = tls.expires
    shown.update(zip((certificate, key), weak, strict=True))
    tls.reload()
    assert tls.expires == before
    assert list(tls.contents.values()) == good
    with pytest.raises(ConfigurationError) as caught:
        ProducerTLS(ProducerPortTLS(certificate, key, None, "require"), now, shown.__getitem__)
    assert words in caught.value.problems[0]
    assert len(caught.value.problems) == 1


def test_reload_ignores_certificate_that_is_not_yet_valid(tmp_path):
    authority = Authority(tmp_path, "ours")
    certificate, key = authority.issue("server", days=20)
    tls = ProducerTLS(ProducerPortTLS(certificate, key, None, "require"), now)
    before = tls.expires
    authority.issue("server", since=5)
    tls.reload()
    assert tls.expires == before
    authority.issue("server", since=-1)
    tls.reload()
    assert tls.expires > before


def test_unparsable_alt_names_fall_back_to_common_name(tmp_path):
    """An X.400 address is one such name."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "shop-7")])
    x400 = x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, bytes.fromhex("3002a300"))
    made = (
        x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
        .serial_number(1).not_valid_before(now()).not_valid_after(now() + timedelta(days=1))
        .add_extension(x400, critical=False).sign(key, hashes.SHA256())
    )  # fmt: skip

    @implementer(ISSLTransport)
    class Shown:
        def getPeerCertificate(self) -> X509:  # noqa: N802  Twisted's name
            return X509.from_cryptography(made)

    assert certificate_names(Shown()) == ("cn:shop-7",)


def test_tls_factory_returns_no_protocol_when_wrapped_factory_refuses(tmp_path):
    files = ProducerPortTLS(*Authority(tmp_path, "ours").issue("server"), None, "require")

    class Full(Factory):
        def buildProtocol(self, addr: Any) -> None:  # noqa: N802  Twisted's name
            return None

    assert ProducerTLS(files, now).wrap_factory(Full(), reactor).buildProtocol(None) is None


class TestHandshakes(TestCase):
    def _directory(self) -> Path:
        """Return a directory that is removed after the test, unlike trial's own."""
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return Path(directory.name)

    async def _listen(self, files: ProducerPortTLS, **limits: float) -> tuple[Seen, int]:
        seen = Seen()
        producers = HTTPChannelFactory(reactor, seen, HTTPServerLimits(**limits), lambda: 0.0)
        tls = ProducerTLS(files, now)
        endpoint = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
        server = TLSOrProxyProtocolEndpoint(
            endpoint, lambda factory: tls.wrap_factory(factory, reactor)
        )
        listener = ProducerListener(reactor, [server], producers, drain_s=1.0)
        listener.startService()
        self.addCleanup(listener.stopService)
        (port,) = await listener.listening
        return seen, port.getHost().port

    def test_handler_sees_client_certificate_names(self):
        """The handler sees the certificate's common and alternative names, or None without one."""
        directory = self._directory()
        ours, clients = Authority(directory, "ours"), Authority(directory, "clients")
        shop = clients.issue("shop-7", "shop-7.test", "192.0.2.7", "spiffe://a.test/shop")

        def post(port: int, files: Any) -> None:
            trust = ssl.create_default_context(cafile=ours.file)
            if files:
                trust.load_cert_chain(*files)
            from http.client import HTTPSConnection

            connection = HTTPSConnection("127.0.0.1", port, context=trust, timeout=120)
            connection.request("POST", "/", b"x")
            assert connection.getresponse().read() == b"seen"
            connection.close()

        async def run() -> None:
            files = ProducerPortTLS(*ours.issue("server", "127.0.0.1"), clients.file, "ask")
            seen, port = await self._listen(files)
            await threads.deferToThread(post, port, shop)
            await threads.deferToThread(post, port, ())
            (https, known), (_, nobody) = seen.certificates
            assert https == b"https"
            assert known == (
                "dns:shop-7.test", "ip:192.0.2.7", "uri:spiffe://a.test/shop", "cn:shop-7",
            )  # fmt: skip
            assert nobody is None
            with self.assertRaises(Exception):  # noqa: B017, PT027 - the error type varies
                await threads.deferToThread(post, port, ours.issue("stranger"))

        return defer.ensureDeferred(run())

    def test_stalled_handshake_times_out(self):
        """The request head deadline applies, not the much longer idle timeout."""
        import socket

        ours = Authority(self._directory(), "ours")

        def wait(port: int) -> None:
            with socket.create_connection(("127.0.0.1", port)) as silent:
                silent.sendall(b"\x16\x03\x01")
                while True:
                    try:
                        if not silent.recv(100):
                            break
                    except ConnectionError:
                        break

        async def run() -> None:
            files = ProducerPortTLS(*ours.issue("server", "127.0.0.1"), None, "require")
            _, port = await self._listen(files, head_s=0.5, linger_s=0.5, idle_s=3600.0)
            await threads.deferToThread(wait, port)

        return defer.ensureDeferred(run())


@pytest.fixture
def pem_files(tmp_path):
    """The contents of a port's files. The chain and the client CA file have two certificates each."""
    authority = Authority(tmp_path, "ours")
    leaf, key = (Path(each).read_bytes() for each in authority.issue("server"))
    one, two = (Path(authority.issue(name)[0]).read_bytes() for name in ("one", "two"))
    return {"chain": leaf + one, "key": key, "cas": one + two}


def port_tls(files):
    return ProducerTLS(ProducerPortTLS("chain", "key", "cas", "require"), now, files.__getitem__)


@pytest.mark.parametrize("name", ["chain", "cas"])
def test_file_that_is_cut_off_in_its_last_certificate_is_not_loaded(pem_files, name):
    tls, complete = port_tls(pem_files), pem_files[name]
    first = complete.rindex(b"-----BEGIN") + len("-----B")
    for length in (*range(first, first + 30), *range(len(complete) - 40, len(complete) - 1)):
        pem_files[name] = complete[:length]
        assert not tls.reload()
        assert tls.contents[name] == complete


@pytest.mark.parametrize("end", [b"", b"\r\n\r\n", b"\n# from -----BEGIN on\n", b"\n---"])
def test_text_after_the_last_certificate_is_ignored(pem_files, end):
    pem_files["chain"] = pem_files["chain"].rstrip() + end
    assert port_tls(pem_files).reload()


def test_client_ca_is_removed_although_the_new_key_is_invalid(pem_files):
    tls, both = port_tls(pem_files), pem_files["cas"]
    pem_files["cas"] = both[: both.rindex(b"-----BEGIN")]
    expected = dict(pem_files)
    pem_files["key"] = b""
    assert not tls.reload()
    assert tls.contents == expected


def test_certificate_that_is_commented_out_is_ignored(pem_files):
    both = pem_files["cas"]
    second = both.rindex(b"-----BEGIN")
    text = both[:second] + b"# " + both[second:].replace(b"\n", b"\n# ")
    assert read_certificates(text) == read_certificates(both)[:1]


def test_certificate_expires_with_its_issuer(tmp_path, pem_files):
    authority = Authority(tmp_path, "intermediate")
    leaf, key = (Path(each).read_bytes() for each in authority.issue("server", days=900))
    tls = port_tls(pem_files | {"chain": leaf + Path(authority.file).read_bytes(), "key": key})
    assert (tls.expires - now()).days == 364


@pytest.mark.parametrize(("lifetimes", "days"), [([50, 3], 2), ([-9, 50], 49), ([-9, -1], -2)])
def test_next_client_ca_to_expire_is_reported(tmp_path, pem_files, lifetimes, days):
    authority = Authority(tmp_path, "root")
    cas = (Path(authority.issue("ca", days=each)[0]).read_bytes() for each in lifetimes)
    assert (port_tls(pem_files | {"cas": b"".join(cas)}).client_ca_expiry() - now()).days == days
