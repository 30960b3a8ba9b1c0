"""Outbound connections over real sockets and TLS: egress filtering and host verification."""

from __future__ import annotations

import re
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import treq
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from OpenSSL import SSL
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IHostnameResolver
from twisted.internet.protocol import Factory, Protocol
from twisted.protocols.tls import TLSMemoryBIOFactory
from zope.interface import implementer

from crowd.config.codec import decode_consumer
from crowd.config.loader import from_text
from crowd.delivery.http_sender import HTTPSender
from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.balancer import DNS_REFRESH_S
from crowd.http.client.egress_filter import EgressFilter
from crowd.http.client.endpoint import EgressFilteredEndpoint
from crowd.http.client.failure import FailureKind
from crowd.http.client.request import DeliveryMetadata
from crowd.http.client.tls import FILE_BYTES_MAX, RELOAD_CHECK_S
from crowd.model.definition import (
    ConsumerDefinition,
    EgressRules,
    RetryPolicy,
    RouteDefinition,
    TlsFiles,
)
from crowd.model.message import Message, Position
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.sockets.tls import make_certificate_options, read_certificates, read_private_key

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
MESSAGE = Message(b"POST", b"/leads", (), b"", 1, b"192.0.2.1", b"http")
NAMING = DeliveryMetadata("0123abcd-0000000000000009", Position(9), 1)
HERE = "127.0.0.1"
ELSEWHERE = "127.0.0.2"
"""A second loopback address, on which nothing listens by default."""
DENIED = EgressRules(deny=("127.9.0.0/16", "::1/128"))
"""Denies only local addresses, so a connection made by mistake never leaves this machine."""


@implementer(IHostnameResolver)
class NameServer:
    """Fake resolver that returns each name's scripted results in order, repeating the last."""

    def __init__(self):
        self.known = {}
        self.asked = []
        self.holding = None

    def resolveHostName(self, receiver, hostName, portNumber=0, *_, **__):  # noqa: N802, N803
        self.asked.append(hostName)
        answers = self.known.get(hostName, [[]])
        hosts = answers.pop(0) if len(answers) > 1 else answers[0]

        def tell():
            receiver.resolutionBegan(self)
            for host in hosts:
                kind = IPv6Address if ":" in host else IPv4Address
                receiver.addressResolved(kind("TCP", host, portNumber))
            receiver.resolutionComplete()

        if self.holding is None:
            tell()
        else:
            self.holding.append(tell)


class Consumer(Protocol):
    """Consumer that records received bytes, SNI names and client certificates, and responds."""

    def dataReceived(self, data):  # noqa: N802
        self.factory.read += data
        tls = self.transport
        if hasattr(tls, "getHandle") and isinstance(tls.getHandle(), SSL.Connection):
            self.factory.called.append(tls.getHandle().get_servername())
            shown = tls.getPeerCertificate()
            self.factory.shown.append(shown and shown.get_serial_number())
        self.transport.write(OK)


@pytest.fixture
def names(reactor):
    made = NameServer()
    reactor.installNameResolver(made)
    return made


@pytest.fixture
def consumer(reactor):
    """Return a listening consumer with `read` and `port`."""
    factory = Factory.forProtocol(Consumer)
    factory.noisy = False
    factory.read, factory.called, factory.shown = b"", [], []
    factory.port = reactor.listenTCP(0, factory, interface=HERE).getHost().port
    return factory


def create_sender(reactor, url, *, proof=None, reach=None):
    retry = RetryPolicy(1_000_000, 2.0, 300_000_000, 10**12)
    definition = ConsumerDefinition(
        "c", url, None, (), 4, None, 5_000_000, "none", "now", retry, 10**9, "refuse",
        proof=proof or TlsFiles(), reach=reach or EgressRules(),
    )  # fmt: skip
    return HTTPSender(reactor, decode_consumer(definition), lambda: True, lambda _: None)


def attempts(reactor, sender, count=1, metadata=NAMING, message=MESSAGE):
    answers = []
    for _ in range(count):
        sender.attempt(message, metadata).addBoth(answers.append)
    until = time.monotonic() + 120
    while len(answers) < count:
        assert time.monotonic() < until, "no answer"
        reactor.iterate(0.02)
    return answers


def attempt(reactor, url, **fields):
    return attempts(reactor, create_sender(reactor, url, **fields))[0]


# --- Addresses ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("host", "named"),
    [
        ("127.9.0.1", "127.9.0.1 is blocked by egress.deny (127.9.0.0/16)"),
        ("[::ffff:7f09:1]", "(as 127.9.0.1)"),
        ("[::1]", "::1 is blocked by egress.deny (::1/128)"),
    ],
)
def test_denied_ip_literal_fails_with_reason(reactor, host, named):
    answer = attempt(reactor, f"http://{host}:1", reach=DENIED)
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.CONNECT
    assert named in answer.reason


def test_hostname_resolving_to_denied_addresses_is_rejected(reactor, names):
    """The error names the host, each address and the rule."""
    names.known["api.internal"] = [["127.9.1.1", "::1"]]
    answer = attempt(reactor, "http://api.internal:1", reach=DENIED)
    assert answer == AttemptFailure(
        FailureKind.CONNECT,
        "api.internal: 127.9.1.1 is blocked by egress.deny (127.9.0.0/16); ::1 is blocked by egress.deny (::1/128)",
    )


def test_error_text_is_truncated_for_many_denied_addresses(reactor, names):
    names.known["api.internal"] = [[f"127.9.1.{n}" for n in range(200)]]
    answer = attempt(reactor, "http://api.internal:1", reach=DENIED)
    assert answer.reason.endswith(" egress.deny (127.9.0.0/16); and 196 more")
    assert len(answer.reason) < 400


def test_allow_list_restricts_resolved_addresses(reactor, names, consumer):
    names.known["api.internal"] = [[HERE]]
    url = f"http://api.internal:{consumer.port}"
    assert attempt(reactor, url, reach=EgressRules(allow=("127.0.0.1/32",))) == ConsumerResponse(
        200
    )
    answer = attempt(reactor, url, reach=EgressRules(allow=("10.0.0.0/8",)))
    assert answer == AttemptFailure(
        FailureKind.CONNECT, "api.internal: 127.0.0.1 is not allowed by egress.allow"
    )


def test_dns_rebinding_cannot_bypass_egress_filter(reactor, names, consumer):
    """The connection uses the checked address; the name is not resolved a second time."""
    names.known["api.internal"] = [[HERE], ["127.9.0.1"]]
    sender = create_sender(reactor, f"http://api.internal:{consumer.port}", reach=DENIED)
    assert attempts(reactor, sender) == [ConsumerResponse(200)]
    assert names.asked == ["api.internal"]
    sender.close()
    answer = attempt(reactor, f"http://api.internal:{consumer.port}", reach=DENIED)
    assert isinstance(answer, AttemptFailure)
    assert "127.9.0.1" in answer.reason
    assert consumer.read.count(b"POST /leads") == 1


@pytest.mark.parametrize("reads", [False, True])
def test_dns_change_is_followed_under_steady_traffic(reactor, names, consumer, reads):
    """It takes at most a minute, even if no connection idles and the old address still works."""
    moved = Factory.forProtocol(Consumer)
    moved.noisy, moved.read, moved.called, moved.shown = False, b"", [], []
    reactor.listenTCP(consumer.port, moved, interface=ELSEWHERE)
    names.known["api.internal"] = [[HERE]]
    url, now_s = f"http://api.internal:{consumer.port}", [0.0]
    reactor.seconds = lambda: now_s[0]
    if reads:
        upstream = UpstreamRegistry(reactor, 9, b"node").get_or_create(
            RouteDefinition("/a", (), "proxy", url)
        )
    else:
        sender = create_sender(reactor, url)

    def ask():
        now_s[0] += 1
        if not reads:
            assert attempts(reactor, sender) == [ConsumerResponse(200)]
            return
        read = []
        upstream.send_request(MESSAGE, [b"node"]).addCallback(treq.content).addBoth(read.append)
        until = time.monotonic() + 120
        while not read and time.monotonic() < until:
            reactor.iterate(0.02)
        assert read == [b"ok"]

    ask()
    names.known["api.internal"] = [[ELSEWHERE]]
    for _ in range(60):
        ask()
    assert names.asked == ["api.internal"] * (1 + int(60 / DNS_REFRESH_S))
    assert consumer.read.count(b"POST /leads") + moved.read.count(b"POST /leads") == 61
    before = consumer.read
    ask()
    assert consumer.read == before


def test_denied_addresses_of_hostname_are_skipped(reactor, names, consumer):
    """The permitted addresses are tried in turn."""
    names.known["api.internal"] = [["127.9.1.1", "::ffff:127.9.1.1", ELSEWHERE, HERE]]
    url = f"http://api.internal:{consumer.port}"
    assert attempt(reactor, url, reach=DENIED) == ConsumerResponse(200)


@pytest.mark.parametrize("name", ["my_api", "api", "xn--bcher-kva.internal", "127.1"])
def test_unusual_hostnames_are_resolved(reactor, names, consumer, name):
    """Includes names with underscores, as in Compose files, and shorthand IPv4 notation."""
    names.known[name] = [[HERE]]
    assert attempt(reactor, f"http://{name}:{consumer.port}") == ConsumerResponse(200)


def test_bracketed_ipv6_url_connects(reactor, consumer):
    try:
        port = reactor.listenTCP(0, consumer, interface="::1").getHost().port
    except CannotListenError:
        pytest.skip("this machine has no IPv6")
    assert attempt(reactor, f"http://[::1]:{port}") == ConsumerResponse(200)
    assert b"\r\nHost: [::1]:%d\r\n" % port in consumer.read


def test_unresolvable_hostname_fails_with_reason(reactor, names):
    answer = attempt(reactor, "http://nowhere.internal:1")
    assert answer == AttemptFailure(FailureKind.CONNECT, "nowhere.internal: DNS lookup failed")


def test_concurrent_connections_share_one_dns_lookup(reactor, names, consumer):
    """A slow name server occupies one thread per consumer, however many attempts wait."""
    names.known["api.internal"] = [[HERE]]
    names.holding = []
    sender = create_sender(reactor, f"http://api.internal:{consumer.port}")
    reactor.callLater(0.05, lambda: [tell() for tell in names.holding])
    assert attempts(reactor, sender, 4) == [ConsumerResponse(200)] * 4
    assert names.asked == ["api.internal"]


def test_cancelling_one_connect_does_not_cancel_shared_lookup(reactor, names, consumer):
    names.known["api.internal"] = [[HERE]]
    names.holding = []
    endpoint = EgressFilteredEndpoint(
        reactor, "api.internal", consumer.port, EgressFilter(EgressRules())
    )
    first = endpoint.connect(Factory.forProtocol(Protocol))
    second = endpoint.connect(Factory.forProtocol(Protocol))
    ended = []
    first.addErrback(ended.append)
    second.addCallback(ended.append)
    first.cancel()
    assert len(ended) == 1
    names.holding.pop()()
    until = time.monotonic() + 120
    while len(ended) < 2 and time.monotonic() < until:
        reactor.iterate(0.02)
    assert isinstance(ended[1], Protocol)


@pytest.mark.parametrize(
    ("host", "found"),
    [("api.internal", [HERE]), (HERE, [HERE]), ("127.9.0.1", None), ("bad.internal", None)],
)
def test_addresses_returns_only_permitted_addresses(reactor, names, host, found):
    """Clients that open their own connections use this; it fails if no address remains."""
    names.known = {"api.internal": [["127.9.1.1", HERE]], "bad.internal": [["127.9.1.1"]]}
    ended = []
    EgressFilteredEndpoint(
        reactor, host, 1, EgressFilter(DENIED)
    ).resolve_allowed_addresses().addBoth(ended.append)
    if found is None:
        assert "blocked by egress.deny (127.9.0.0/16)" in ended[0].value.detail
    else:
        assert ended == [found]


def test_ip_literal_is_not_resolved(reactor, names, consumer):
    assert attempt(reactor, f"http://{HERE}:{consumer.port}") == ConsumerResponse(200)
    assert names.asked == []


@pytest.mark.parametrize(
    ("url", "reach"),
    [
        ("http://" + "a" * 64 + ".internal", EgressRules()),
        ("https://2130706433", EgressRules()),
        ("http://a", EgressRules(allow=("x",))),
    ],
)
def test_invalid_hostname_or_network_raises_value_error(reactor, url, reach):
    with pytest.raises(ValueError, match=r"label|network|DNS-ID"):
        create_sender(reactor, url, reach=reach)


# --- TLS ----------------------------------------------------------------------------------------


class Files:
    """A trusted and an untrusted certificate authority, with helpers to write PEM files."""

    def __init__(self, directory):
        self.directory = directory
        self.ours = create_cluster_ca("ours")
        self.theirs = create_cluster_ca("theirs")
        self.authority = self.write("ca.pem", self.ours[0])

    def write(self, name, content):
        path = self.directory / name
        path.write_bytes(content)
        return str(path)

    def client(self, authority=None):
        certificate, key = create_node_certificate(*(authority or self.ours), "ours", "crowd")
        return TlsFiles(
            self.authority, self.write("client.pem", certificate), self.write("client.key", key)
        )

    def server_options(self, *, hosts=(HERE, "api.internal"), authority=None, now=None, asks=False):
        made = create_node_certificate(*(authority or self.ours), "ours", "server", hosts, now=now)
        asked = read_certificates(self.ours[0]) if asks else None
        return make_certificate_options(
            read_certificates(made[0]), read_private_key(made[1]), asked
        )


@pytest.fixture
def files(tmp_path):
    return Files(tmp_path)


def listen(reactor, consumer, options):
    factory = TLSMemoryBIOFactory(options, False, consumer, reactor)
    factory.noisy = False
    return reactor.listenTCP(0, factory, interface=HERE).getHost().port


def test_tls_verifies_hostname_and_sends_sni(reactor, names, files, consumer):
    """SNI and verification use the URL's hostname, although the connection is to an address."""
    names.known["api.internal"] = [[HERE]]
    port = listen(reactor, consumer, files.server_options())
    url = f"https://api.internal:{port}"
    assert attempt(reactor, url, proof=TlsFiles(files.authority)) == ConsumerResponse(200)
    assert consumer.called == [b"api.internal"]
    assert consumer.read.startswith(b"POST /leads HTTP/1.1\r\nHost: api.internal:")


def test_tls_failure_moves_even_an_unrepeatable_request_to_the_next_address(
    reactor, names, files, consumer
):
    port = listen(reactor, consumer, files.server_options())
    untrusted = TLSMemoryBIOFactory(
        files.server_options(authority=files.theirs), False, consumer, reactor
    )
    reactor.listenTCP(port, untrusted, interface=ELSEWHERE)
    names.known["api.internal"] = [[ELSEWHERE, HERE]]
    sender = create_sender(reactor, f"https://api.internal:{port}", proof=TlsFiles(files.authority))
    once = DeliveryMetadata("0123abcd-0000000000000009", Position(9), 1, repeatable=False)
    assert attempts(reactor, sender, metadata=once) == [ConsumerResponse(200)]
    assert consumer.read.count(b"POST /leads") == 1
    assert [(each.address, each.state) for each in sender.instance_statuses()] == [
        (f"{ELSEWHERE}:{port} (api.internal)", "down"),
        (f"{HERE}:{port} (api.internal)", "up"),
    ]


def configured_sender(reactor, lines):
    (definition,) = from_text(f'[[consumer]]\nname = "c"\n{lines}', "f").consumers
    return HTTPSender(reactor, decode_consumer(definition), lambda: True, lambda _: None)


@pytest.mark.parametrize(("name", "status"), [("api.internal", 200), ("other.internal", None)])
def test_server_name_replaces_the_host_in_sni_and_verification(
    reactor, files, consumer, name, status
):
    port = listen(reactor, consumer, files.server_options())
    lines = f'url = "https://{HERE}:{port}"\ntls.ca_file = "{files.authority}"\ntls.server_name = "{name}"'
    (result,) = attempts(reactor, configured_sender(reactor, lines))
    assert getattr(result, "status", None) == status
    assert consumer.called == ([name.encode()] if status else [])


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_unix_socket_is_used_and_a_missing_one_is_skipped(reactor, files, consumer, scheme):
    options = files.server_options(hosts=("localhost",))
    factory = (
        consumer if scheme == "http" else TLSMemoryBIOFactory(options, False, consumer, reactor)
    )
    with tempfile.TemporaryDirectory() as directory:  # pytest's is too long for a socket
        port = reactor.listenUNIX(f"{directory}/b", factory)
        urls = [f"{scheme}://unix:{directory}/{name}:/api" for name in "ab"]
        tls = f'tls.ca_file = "{files.authority}"' if scheme == "https" else ""
        sender = configured_sender(reactor, f"url = {urls}\n{tls}")
        assert attempts(reactor, sender) == [ConsumerResponse(200)]
        port.stopListening()
        reactor.iterate(0)
    assert consumer.read.startswith(b"POST /api/leads HTTP/1.1\r\nHost: localhost\r\n")
    assert [each.last_error for each in sender.instance_statuses()] == [
        "No such file or directory",
        "",
    ]


@pytest.mark.parametrize("keeps_host", [False, True])
def test_listed_instances_get_their_own_host_unless_it_is_kept(
    reactor, names, consumer, keeps_host
):
    names.known["a"] = names.known["b"] = [[HERE]]
    hosts = [f"{name}:{consumer.port}" for name in "ab"]
    lines = f"url = {[f'http://{host}' for host in hosts]}\nkeep_host = {str(keeps_host).lower()}"
    message = Message(b"POST", b"/", ((b"Host", b"shop"),), b"", 1, b"192.0.2.1", b"http")
    attempts(reactor, configured_sender(reactor, lines), 2, message=message)
    received = sorted(re.findall("\nHost: (.*)\r", consumer.read.decode()))
    assert received == (["shop", "shop"] if keeps_host else hosts)


def serve_reply(reactor, reply, host=HERE):
    """Return the URL of a server that sends `reply` to every request, and then closes."""

    class Replier(Protocol):
        def dataReceived(self, data):  # noqa: N802
            self.transport.write(reply)
            self.transport.loseConnection()

    port = reactor.listenTCP(0, Factory.forProtocol(Replier), interface=host).getHost().port
    return f"http://{host}:{port}"


@pytest.mark.parametrize(
    "reply", [b"HTTP/1.1 503 Busy\r\nConnection: close\r\n\r\n", b"", b"not HTTP\r\n\r\n"]
)
def test_failure_of_a_down_instance_is_marked_as_isolated(reactor, consumer, reply):
    urls = [serve_reply(reactor, reply), f"http://{HERE}:{consumer.port}"]
    sender = configured_sender(reactor, f"url = {urls}")
    once = DeliveryMetadata("0123abcd-0000000000000009", Position(9), 1, repeatable=False)
    results = [attempts(reactor, sender, metadata=once)[0] for _ in range(8)]
    failures = [each for each in results if each != ConsumerResponse(200)]
    assert [each.is_isolated for each in failures] in ([True], [False, False, True])


@pytest.mark.parametrize("count", [1, 3])
def test_response_reports_an_untried_url_until_each_has_had_a_request(reactor, count):
    reply = b"HTTP/1.1 503 Busy\r\nConnection: close\r\n\r\n"
    sender = configured_sender(
        reactor, f"url = {[serve_reply(reactor, reply) for _ in range(count)]}"
    )
    flags = [attempts(reactor, sender)[0].has_untried_url for _ in range(count + 1)]
    assert flags == [True] * (count - 1) + [False, False]


def test_redirect_is_compared_with_the_instance_that_sent_it(reactor):
    reply = b"HTTP/1.1 303 X\r\nConnection: close\r\nLocation: http://%b/thanks\r\n\r\n"
    urls = [serve_reply(reactor, reply % host.encode(), host) for host in (HERE, ELSEWHERE)]
    headers = ((b"Content-Type", b"application/x-www-form-urlencoded"),)
    form = Message(b"POST", b"/leads", headers, b"", 1, b"192.0.2.1", b"http")
    results = attempts(reactor, configured_sender(reactor, f"url = {urls}"), 2, message=form)
    assert len({each.redirect.url for each in results if not each.redirect.reason}) == 2


def test_tls_verifies_ip_address_without_sni(reactor, files, consumer):
    port = listen(reactor, consumer, files.server_options())
    assert attempt(
        reactor, f"https://{HERE}:{port}", proof=TlsFiles(files.authority)
    ) == ConsumerResponse(200)
    assert consumer.called == [None]


PAST = datetime(2010, 1, 1, tzinfo=UTC)
FUTURE = datetime(2040, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    ("host", "options", "words"),
    [
        (
            HERE,
            {"hosts": ("127.0.0.9", "api.internal")},
            "the certificate is not valid for 127.0.0.1",
        ),
        (
            "api.internal",
            {"hosts": (HERE, "api.other")},
            "the certificate is not valid for api.internal",
        ),
        (HERE, {"now": PAST}, "the certificate has expired"),
        (HERE, {"now": FUTURE}, "the certificate is not yet valid according to the local clock"),
        (HERE, {"authority": "theirs"}, "the certificate is not signed by a trusted CA"),
    ],
)
def test_invalid_server_certificate_fails_before_sending(
    reactor, names, files, consumer, host, options, words
):
    names.known["api.internal"] = [[HERE]]
    if "authority" in options:
        options = {"authority": files.theirs}
    port = listen(reactor, consumer, files.server_options(**options))
    answer = attempt(reactor, f"https://{host}:{port}", proof=TlsFiles(files.authority))
    assert answer == AttemptFailure(FailureKind.TLS, f"TLS handshake failed: {words}")
    assert consumer.read == b""


def signed(files, *extensions):
    """Return TLS options for a certificate with common name `HERE` and `extensions`."""
    key = ec.generate_private_key(ec.SECP256R1())
    return make_certificate_options([make_certificate(files, key, *extensions)], key)


def make_certificate(files, key, *extensions):
    """Return a certificate signed by the trusted authority."""
    issuer = x509.load_pem_x509_certificate(files.ours[0])
    signer = serialization.load_pem_private_key(files.ours[1], None)
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, HERE)]))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(7)
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA256())


@pytest.mark.parametrize(
    "names_in_it",
    [
        (),
        (x509.DNSName("127.0.0.1"),),
        (x509.DNSName("*.*"),),
        (x509.RFC822Name("a@b.c"),),
        (x509.OtherName(x509.ObjectIdentifier("1.3.6.1.5.5.7.8.7"), b"\x01\x01\xff"),),
    ],
)
@pytest.mark.parametrize("host", [HERE, "api.internal"])
def test_certificate_without_usable_subject_alt_name_is_rejected(
    reactor, names, files, consumer, host, names_in_it
):
    """The common name is ignored (RFC 6125, 6.4.4).

    An unexpected exception during verification also rejects the certificate.
    """
    names.known["api.internal"] = [[HERE]]
    extensions = [x509.SubjectAlternativeName(names_in_it)] if names_in_it else []
    port = listen(reactor, consumer, signed(files, *extensions))
    answer = attempt(reactor, f"https://{host}:{port}", proof=TlsFiles(files.authority))
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS
    assert "the certificate " in answer.reason
    assert consumer.read == b""


@pytest.mark.parametrize("name", ["api.shop.internal", "API.shop.internal", "api.shop.internal."])
def test_wildcard_certificate_matches_one_label(reactor, names, files, consumer, name):
    """Case and a trailing dot are ignored."""
    names.known[name.lower()] = [[HERE]]
    star = x509.SubjectAlternativeName([x509.DNSName("*.shop.internal")])
    port = listen(reactor, consumer, signed(files, star))
    assert attempt(
        reactor, f"https://{name}:{port}", proof=TlsFiles(files.authority)
    ) == ConsumerResponse(200)
    assert consumer.called == [b"api.shop.internal"]


def test_https_url_to_plaintext_port_fails_with_tls_error(reactor, consumer):
    answer = attempt(reactor, f"https://{HERE}:{consumer.port}")
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS
    assert consumer.read.startswith(b"\x16\x03")  # a TLS handshake, no message bytes
    assert MESSAGE.target not in consumer.read
    assert answer.reason in {
        "TLS handshake failed: wrong version number",
        "TLS handshake failed: packet length too long",
    }


def test_private_authority_is_not_trusted_by_default(reactor, files, consumer):
    port = listen(reactor, consumer, files.server_options())
    answer = attempt(reactor, f"https://{HERE}:{port}")
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS


def test_all_authorities_in_bundle_are_trusted(reactor, files, consumer):
    """This allows one certificate authority to be replaced by another."""
    both = files.write("both.pem", files.theirs[0] + files.ours[0])
    for authority in (files.ours, files.theirs):
        port = listen(reactor, consumer, files.server_options(authority=authority))
        assert attempt(reactor, f"https://{HERE}:{port}", proof=TlsFiles(both)) == ConsumerResponse(
            200
        )


def test_client_certificate_is_presented(reactor, files, consumer):
    port = listen(reactor, consumer, files.server_options(asks=True))
    proof = files.client()
    assert attempt(reactor, f"https://{HERE}:{port}", proof=proof) == ConsumerResponse(200)
    assert consumer.shown[0] is not None


@pytest.mark.parametrize("shown", ["none", "another authority's"])
def test_rejected_client_certificate_is_reported_as_tls_failure(reactor, files, consumer, shown):
    """In TLS 1.3 the rejection arrives only after the client has completed its handshake."""
    port = listen(reactor, consumer, files.server_options(asks=True))
    proof = TlsFiles(files.authority) if shown == "none" else files.client(files.theirs)
    answer = attempt(reactor, f"https://{HERE}:{port}", proof=proof)
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS
    assert "alert" in answer.reason
    assert consumer.read == b""


@pytest.mark.parametrize("which", ["authority", "certificate", "private_key"])
@pytest.mark.parametrize("flaw", ["missing", "garbage", "directory", "huge"])
def test_unusable_tls_file_fails_until_it_is_restored(reactor, files, consumer, which, flaw):
    """The error names the option and the file."""
    port = listen(reactor, consumer, files.server_options())
    proof = files.client()
    path = Path(getattr(proof, which))
    good = path.read_bytes()
    path.unlink()
    if flaw == "directory":
        path.mkdir()
    elif flaw != "missing":
        path.write_bytes(b"x" * (FILE_BYTES_MAX + 1 if flaw == "huge" else 9))
    sender = create_sender(reactor, f"https://{HERE}:{port}", proof=proof)
    (answer,) = attempts(reactor, sender)
    assert isinstance(answer, AttemptFailure)
    assert answer.kind is FailureKind.TLS
    assert answer.reason.startswith(f"tls.{which.replace('authority', 'ca_file')} {path}: ")
    if flaw == "directory":
        path.rmdir()
    path.write_bytes(good)
    assert attempts(reactor, sender) == [ConsumerResponse(200)]


def test_mismatched_private_key_fails_before_connecting(reactor, files, consumer):
    proof = files.client()
    files.write("client.key", create_node_certificate(*files.ours, "ours", "other")[1])
    answer = attempt(reactor, f"https://{HERE}:1", proof=proof)
    assert isinstance(answer, AttemptFailure)
    assert answer.reason.endswith("the key does not match tls.certificate")


def test_client_certificate_rejected_by_openssl_names_the_file(reactor, files):
    weak = rsa.generate_private_key(65537, 1024)
    own = make_certificate(files, weak).public_bytes(serialization.Encoding.PEM)
    private = weak.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    proof = TlsFiles(
        files.authority, files.write("weak.pem", own), files.write("weak.key", private)
    )
    answer = attempt(reactor, f"https://{HERE}:1", proof=proof)
    assert isinstance(answer, AttemptFailure)
    assert "weak.pem: OpenSSL rejected the certificate (ee key too small)" in answer.reason


def test_renewed_client_certificate_is_reloaded(reactor, files, consumer):
    """New connections use it automatically within about a minute."""
    passed = [0.0]
    reactor.seconds = lambda: time.monotonic() + passed[0]
    port = listen(reactor, consumer, files.server_options(asks=True))
    sender = create_sender(reactor, f"https://{HERE}:{port}", proof=files.client())
    assert attempts(reactor, sender) == [ConsumerResponse(200)]
    files.client()  # the same paths, another certificate
    passed[0] += RELOAD_CHECK_S + 1  # also expires the idle connection
    reactor.iterate(0.6)
    assert attempts(reactor, sender) == [ConsumerResponse(200)]
    assert len(set(consumer.shown)) == 2
