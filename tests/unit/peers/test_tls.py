# ruff: noqa: N802 - Twisted's names
"""Mutual TLS authentication of peers over real sockets (I6)."""

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from OpenSSL.crypto import X509, X509Store, X509StoreContext, X509StoreContextError
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP4ServerEndpoint, wrapClientTLS
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.pollreactor import PollReactor
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import TLSVersion
from zope.interface import implementer

from crowd.model.errors import ConfigurationError, PeerRejectedError
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from crowd.peers.tls import ImmediateWriteTransport, MutualTLS
from crowd.peers.transport import ROTATION_REASON
from crowd.peers.wire import AppendEntries, AppendResponse, encode_hello
from crowd.sockets.frames import encode_frame
from crowd.sockets.tls import make_certificate_options, read_certificates, read_private_key
from tests.unit.peers.network import InspectableTransport

MEMBERS = ("a", "b")


@pytest.fixture(scope="module")
def authority():
    return create_cluster_ca("leads")


@pytest.fixture
def reactor():
    """Return a private reactor that uses the monotonic clock."""
    own = PollReactor()
    own.seconds = time.monotonic
    yield own
    own.removeAll()
    own.waker.connectionLost(None)
    for call in own.getDelayedCalls():
        call.cancel()


@pytest.fixture
def run_reactor_until(reactor):
    def run(until, within_s=120.0):
        end_s = time.monotonic() + within_s
        while not until():
            assert time.monotonic() < end_s, "it did not come about in time"
            reactor.iterate(0.05)

    return run


@pytest.fixture
def hellos():
    """Hello overrides by node name."""
    return {}


@pytest.fixture
def start(reactor, run_reactor_until, authority, make_recorder, make_hello, hellos):
    """Return a function that starts a node's transport; `ports` maps peers to ports."""
    started = []

    def make(name, ports=None, *, credentials=None):
        certificate, key = credentials or create_node_certificate(*authority, "leads", name)
        security = MutualTLS(
            reactor,
            cluster="leads",
            name=x509_node(certificate),
            certificate=certificate,
            private_key=key,
            authority=authority[0],
        )
        links = InspectableTransport(
            reactor,
            node_name=name,
            build_hello=lambda: hellos.get(name) or make_hello(name, members=MEMBERS),
            dial=lambda port: TCP4ClientEndpoint(reactor, "127.0.0.1", int(port)),
            accept=TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1"),
            security=security,
            listener=(recorder := make_recorder()),
            rng=lambda: 0.5,
        )
        peers = {peer: str((ports or {}).get(peer, 1)) for peer in MEMBERS}
        links.set_peers(peers, {peer for peer in peers if peer > name})
        links.startService()
        started.append(links)
        return links, recorder

    yield make
    stopped = [links.stopService() for links in started if links.running]
    run_reactor_until(lambda: all(one.called for one in stopped))


def x509_node(pem):
    certificate = x509.load_pem_x509_certificate(pem)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return names.get_values_for_type(x509.DNSName)[0].split(".")[0]


@implementer(IHandshakeListener)
class RawTlsClient(Protocol):
    """Client that sends `first` as early as possible and records what it receives."""

    def __init__(self, first):
        self.first, self.got, self.lost, self.secured = first, b"", None, False

    def connectionMade(self):
        if not hasattr(self.transport, "getPeerCertificate"):
            self.transport.write(self.first)

    def handshakeCompleted(self):
        self.secured = True
        self.transport.write(self.first)

    def dataReceived(self, data):
        self.got += data

    def connectionLost(self, reason):
        self.lost = reason


@pytest.fixture
def connect_raw_client(reactor, run_reactor_until):
    """Return a function that connects a client to `links` and waits for the disconnection."""

    def go(links, first, options=None):
        stranger = RawTlsClient(first)
        endpoint = TCP4ClientEndpoint(reactor, "127.0.0.1", links.listen_address.port)
        if options is not None:
            endpoint = wrapClientTLS(options, endpoint, reactor)
        endpoint.connect(Factory.forProtocol(lambda: stranger)).addErrback(lambda _: None)
        run_reactor_until(lambda: stranger.lost is not None)
        return stranger

    return go


def options_of(certificate, key, **more):
    return make_certificate_options(read_certificates(certificate), read_private_key(key), **more)


def test_i6_nodes_authenticate_and_exchange_messages_over_tls_1_3(start, run_reactor_until, logged):
    b, b_recorder = start("b")
    a, a_recorder = start("a", {"b": b.listen_address.port})
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    wire = next(iter(a._connections)).transport
    assert wire.getHandle().get_protocol_version_name() == "TLSv1.3"
    large = AppendEntries(1, 0, 0, 0, 7, ((bytes(3_000_000), 1, 1),))
    small = [AppendResponse(1, number, True, False, 0, 0, True) for number in range(2000)]
    assert a.send("b", large)
    assert all(b.send("a", message) for message in small)
    run_reactor_until(lambda: b_recorder.messages() and len(a_recorder.messages()) == len(small))
    assert b_recorder.messages() == [large]
    assert a_recorder.messages() == small


def test_stopped_peer_is_reported_as_disconnected(start, run_reactor_until, reactor):
    b, _ = start("b")
    a, a_recorder = start("a", {"b": b.listen_address.port})
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    stopped = b.stopService()
    run_reactor_until(lambda: stopped.called)
    run_reactor_until(lambda: ("disconnected", "b") in a_recorder.kinds())


def test_i6_authenticated_node_is_connected_only_while_member(
    start, run_reactor_until, logged, hellos, make_hello
):
    hellos["b"] = make_hello("b", members="b", config_index=5)
    b, b_recorder = start("b")
    b.set_peers({}, ())
    a, a_recorder = start("a", {"b": b.listen_address.port})
    run_reactor_until(
        lambda: any("a is not a cluster member (members: b)" in text for text in logged)
    )
    assert not b_recorder.events
    hellos["b"] = make_hello("b", members="ab", config_index=6)
    b.set_peers({"a": "0"}, ())
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    b.set_peers({}, ())
    assert not b.connected_peers
    run_reactor_until(
        lambda: b_recorder.events[-1] == ("disconnected", "a", "removed from the cluster")
    )
    run_reactor_until(lambda: a_recorder.kinds()[-1] == ("disconnected", "b"))
    a.set_peers({}, ())


@pytest.mark.parametrize(("newcomer", "member"), [("a", "b"), ("b", "a")])
def test_new_member_authenticates_to_member_that_missed_its_addition(
    start, run_reactor_until, hellos, make_hello, newcomer, member
):
    hellos[member] = make_hello(member, members=member, config_index=5)
    hellos[newcomer] = make_hello(newcomer, members="ab", config_index=6)
    old, old_recorder = start(member)
    old.set_peers({}, ())
    new, _ = start(newcomer)
    new.set_peers({member: str(old.listen_address.port)}, {member})
    run_reactor_until(lambda: old.connected_peers and new.connected_peers)
    assert old.send(newcomer, AppendResponse(1, 1, True, False, 0, 0, True))
    assert new.send(member, AppendResponse(1, 2, True, False, 0, 0, True))
    run_reactor_until(old_recorder.messages)


def test_peer_is_reconnected_at_new_address(start, run_reactor_until):
    b, _ = start("b")
    a, a_recorder = start("a", {"b": b.listen_address.port})
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    moved, moved_recorder = start("b")
    a.set_peers({"b": str(moved.listen_address.port)}, {"b"})
    run_reactor_until(lambda: ("connected", "a") in moved_recorder.kinds() and a.connected_peers)
    assert a_recorder.kinds() == [("connected", "b"), ("disconnected", "b"), ("connected", "b")]
    run_reactor_until(lambda: not b.connected_peers)
    assert moved.connected_peers


def good_hello(make_hello):
    return encode_frame(encode_hello(make_hello("a", members=MEMBERS)))


def test_i6_a_peer_without_a_certificate_is_refused(
    start, run_reactor_until, connect_raw_client, make_hello, logged
):
    b, recorder = start("b")
    stranger = connect_raw_client(b, good_hello(make_hello), make_certificate_options())
    assert not stranger.got
    assert not recorder.events
    run_reactor_until(lambda: any("peer did not return a certificate" in text for text in logged))


def test_i6_certificate_from_other_ca_is_rejected(
    start, run_reactor_until, connect_raw_client, make_hello, logged
):
    b, recorder = start("b")
    forged = create_node_certificate(*create_cluster_ca("leads"), "leads", "a")
    stranger = connect_raw_client(b, good_hello(make_hello), options_of(*forged))
    assert not stranger.got
    assert not recorder.events
    run_reactor_until(lambda: any("is not signed by a trusted CA" in text for text in logged))


def test_i6_a_peer_with_this_nodes_own_name_is_refused(
    start, run_reactor_until, connect_raw_client, authority, make_hello, logged
):
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "leads", "b")
    stranger = connect_raw_client(b, good_hello(make_hello), options_of(*proved))
    assert not stranger.got
    assert not recorder.events
    expected_text = "the peer presented this node's own name, b"
    run_reactor_until(lambda: any(expected_text in text for text in logged))


def test_i6_hello_name_differing_from_certificate_is_rejected(
    start, run_reactor_until, connect_raw_client, authority, make_hello, logged
):
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "leads", "x")
    connect_raw_client(b, good_hello(make_hello), options_of(*proved))
    assert not recorder.events
    run_reactor_until(lambda: any("no connection to x" in text for text in logged))
    assert any("found node name 'a'; expected 'x'" in text for text in logged)


def test_i6_authenticated_non_member_is_rejected_with_reason(
    start, run_reactor_until, connect_raw_client, authority, make_hello, logged
):
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "leads", "x")
    hello = encode_frame(encode_hello(make_hello("x", members="abx")))
    stranger = connect_raw_client(b, hello, options_of(*proved))
    assert stranger.got, "b's own hello tells x why"
    assert not recorder.events
    run_reactor_until(
        lambda: any("found members 'a b x'; expected 'a b'" in text for text in logged)
    )


def test_i6_a_certificate_of_another_cluster_is_refused(
    start, run_reactor_until, connect_raw_client, authority, make_hello, logged
):
    """I6: one CA may serve two clusters."""
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "other", "a")
    stranger = connect_raw_client(b, good_hello(make_hello), options_of(*proved))
    assert not stranger.got
    assert not recorder.events
    run_reactor_until(
        lambda: any("found a certificate for a.other.crowd" in text for text in logged)
    )


def test_i6_wildcard_certificate_is_rejected(
    start, run_reactor_until, connect_raw_client, authority, make_hello, logged
):
    b, recorder = start("b")
    pattern = certificate_for(authority, "*.leads.crowd")
    stranger = connect_raw_client(b, good_hello(make_hello), options_of(*pattern))
    assert not stranger.got
    assert not recorder.events
    run_reactor_until(
        lambda: any("found a certificate for *.leads.crowd" in text for text in logged)
    )


def test_tls_below_1_3_is_refused(start, connect_raw_client, authority, make_hello):
    """All peers run crowd, so no older version needs support."""
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "leads", "a")
    old = options_of(*proved, lowerMaximumSecurityTo=TLSVersion.TLSv1_2)
    stranger = connect_raw_client(b, good_hello(make_hello), old)
    assert not stranger.secured
    assert not recorder.events


def test_i6_dialer_verifies_peer_name(start, run_reactor_until, authority, logged):
    b, b_recorder = start("b", credentials=create_node_certificate(*authority, "leads", "c"))
    a, a_recorder = start("a", {"b": b.listen_address.port})
    expected_text = (
        "found a certificate for c.leads.crowd; expected a certificate for b.leads.crowd"
    )
    run_reactor_until(lambda: any(expected_text in text for text in logged))
    assert not a_recorder.events
    assert not b_recorder.events
    assert not a.connected_peers


@pytest.mark.parametrize("garbage", [b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 16, bytes(100_000)])
def test_i6_garbage_on_the_peer_port_is_refused(
    start, run_reactor_until, connect_raw_client, garbage
):
    b, recorder = start("b")
    connect_raw_client(b, garbage)
    assert not recorder.events
    a, _ = start("a", {"b": b.listen_address.port})
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)


def test_i7_authenticated_peer_announcing_4_gib_frame_is_disconnected(
    start, run_reactor_until, connect_raw_client, authority, logged
):
    b, recorder = start("b")
    proved = create_node_certificate(*authority, "leads", "a")
    connect_raw_client(b, b"\xff\xff\xff\xff", options_of(*proved))
    assert not recorder.events
    run_reactor_until(lambda: any("frame size 4,294,967,295 exceeds" in text for text in logged))


def test_certificate_rejected_by_openssl_fails_at_startup(reactor, authority):
    """Otherwise the node would start and then fail every connection."""
    weak = rsa.generate_private_key(65537, 1024)
    certificate, key = certificate_for(authority, "a.leads.crowd", key=weak)
    with pytest.raises(ConfigurationError, match=r"certificate: .*OpenSSL rejected.*key too small"):
        MutualTLS(
            reactor,
            cluster="leads",
            name="a",
            certificate=certificate,
            private_key=key,
            authority=authority[0],
        )


class FakeTlsTransport:
    """Transport whose peer presents the given certificate, if any."""

    def __init__(self, pem):
        self.pem = pem

    def getPeerCertificate(self):
        if self.pem is None:
            return None
        return X509.from_cryptography(x509.load_pem_x509_certificate(self.pem))


@pytest.fixture
def identify_member(reactor, authority):
    certificate, key = create_node_certificate(*authority, "leads", "b")
    security = MutualTLS(
        reactor,
        cluster="leads",
        name="b",
        certificate=certificate,
        private_key=key,
        authority=authority[0],
    )
    return lambda pem: security.authenticate_cluster_node(FakeTlsTransport(pem))


@pytest.mark.parametrize(
    "names",
    [
        ["x.leads.crowd"],
        ["X.Leads.crowd"],
        ["x.leads.crowd", "X.leads.crowd", "db.example.com", "x.other.crowd", "localhost"],
        ["x.leads.crowd", "*.leads.crowd", "y.x.leads.crowd"],
    ],
)
def test_i6_certificate_with_one_node_name_identifies_that_node(identify_member, authority, names):
    """I6: additional host names, names in other clusters and wildcards are ignored."""
    assert identify_member(certificate_for(authority, *names)[0]) == "x"


@pytest.mark.parametrize(
    "names",
    [
        ["x.leads.crowd", "y.leads.crowd"],
        ["*.leads.crowd"],
        ["x*.leads.crowd"],
        ["x.other.crowd"],
        ["x.leads.crowd.example.com"],
        ["y.x.leads.crowd"],
        ["leads.crowd"],
        [".leads.crowd"],
        ["x_y.leads.crowd"],
        ["-x.leads.crowd"],
        ["x" * 64 + ".leads.crowd"],
        ["x.leads.crowd."],
        ["x\0.leads.crowd"],
        ["10.0.0.1"],
        [""],
        [],
    ],
)
def test_i6_certificate_without_exactly_one_valid_node_name_is_rejected(
    identify_member, authority, names
):
    with pytest.raises(
        PeerRejectedError, match=r"expected a certificate for exactly one node of cluster leads"
    ):
        identify_member(certificate_for(authority, *names)[0])


def test_i6_identity_check_rejects_missing_certificate(identify_member):
    """I6: TLS already requires one, but the check does not rely on that."""
    with pytest.raises(
        PeerRejectedError, match="found no certificate; expected a certificate for exactly one node"
    ):
        identify_member(None)


def der(tag, content):
    assert len(content) < 128
    return bytes([tag, len(content)]) + content


def certificate_for(authority, *names, key=None):
    """Return a certificate and key for an arbitrary, possibly empty list of DNS names.

    The extension is encoded by hand, so that crowd rejects invalid names rather than the library.
    """
    issuer = x509.load_pem_x509_certificate(authority[0])
    pem, _ = create_node_certificate(*authority, "leads", "a")
    like = x509.load_pem_x509_certificate(pem)
    key = key or ec.generate_private_key(ec.SECP256R1())
    alternatives = der(0x30, b"".join(der(0x82, name.encode()) for name in names))
    certificate = (
        x509.CertificateBuilder()
        .subject_name(like.subject)
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(like.not_valid_before_utc)
        .not_valid_after(like.not_valid_after_utc)
        .add_extension(
            x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, alternatives),
            critical=False,
        )
        .sign(serialization.load_pem_private_key(authority[1], None), hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM), key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


class Socket:
    """Fake Twisted transport that accepts `room` bytes in small writes and buffers the rest."""

    connected, disconnecting = True, False

    def __init__(self, room, waiting=b""):
        self.room, self.taken = room, b""
        self.dataBuffer, self._tempDataBuffer = waiting, []

    def writeSomeData(self, data):
        if self.room is None:
            return ConnectionResetError()
        took = bytes(data[: min(self.room, 10)])
        self.taken += took
        self.room -= len(took)
        return len(took)

    def write(self, data):
        self._tempDataBuffer.append(data)


@pytest.mark.parametrize(
    ("room", "waiting", "taken"),
    [(100, b"", 35), (25, b"", 25), (0, b"", 0), (None, b"", 0), (100, b"before", 0)],
)
def test_socket_is_written_immediately_and_remainder_is_buffered_in_order(room, waiting, taken):
    data = bytes(range(35))
    socket = Socket(room, waiting)
    ImmediateWriteTransport(socket).write(data)
    assert socket.taken == data[:taken]
    assert b"".join(socket._tempDataBuffer) == data[taken:]


def test_renewal_rejects_expired_or_not_yet_valid_certificate(authority, reactor):
    """It would lock this node out at its next connection."""
    now = datetime.now(UTC)
    issued = now - timedelta(hours=12)  # so that it expires before its CA
    certificate, key = create_node_certificate(*authority, "leads", "a", now=issued)
    files = {"certificate": certificate, "private_key": key, "authority": authority[0]}
    security = MutualTLS(reactor, cluster="leads", name="a", **files)
    before = security.expires
    for moment, expected_text in (
        (now - timedelta(8), "is not valid until"),
        (before, "has expired"),
    ):
        with pytest.raises(ConfigurationError, match=expected_text):
            security.reload_credentials(moment, **files)
    younger, key = create_node_certificate(*authority, "leads", "a", now=now + timedelta(minutes=1))
    security.reload_credentials(now, authority=authority[0], certificate=younger, private_key=key)
    assert security.expires > before


def reissued(pem, authority, *, days=30, extension=None):
    (old,), now = read_certificates(pem), datetime.now(UTC)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1)
    builder = builder.not_valid_before(now - timedelta(9)).not_valid_after(now + timedelta(days))
    for each in old.extensions:
        value = extension if type(extension) is type(each.value) else each.value
        builder = builder.add_extension(value, each.critical)
    signed = builder.sign(read_private_key(authority[1]), hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM)


@pytest.fixture
def files(authority):
    certificate, key = create_node_certificate(*authority, "leads", "a")
    return {"certificate": certificate, "private_key": key, "authority": authority[0]}


@pytest.mark.parametrize(("lifetimes", "days"), [([3], 2), ([-1], -2), ([-1, 50, 3], 49)])
def test_certificate_expires_with_the_latest_copy_of_its_ca(authority, files, lifetimes, days):
    copies = (reissued(authority[0], authority, days=each) for each in lifetimes)
    files["authority"] = b"".join(copies) + create_cluster_ca("leads")[0]
    security = MutualTLS(None, cluster="leads", name="a", **files)
    assert (security.expires - datetime.now(UTC)).days == days


@pytest.mark.parametrize("usage", [x509.OID_SERVER_AUTH, x509.OID_CLIENT_AUTH])
def test_reload_refuses_a_certificate_for_only_one_role(authority, files, usage):
    security = MutualTLS(None, cluster="leads", name="a", **files)
    files["certificate"] = reissued(
        files["certificate"], authority, extension=x509.ExtendedKeyUsage([usage])
    )
    with pytest.raises(ConfigurationError, match="serverAuth or clientAuth"):
        security.reload_credentials(datetime.now(UTC), **files)


@pytest.fixture
def chained(authority):
    """Return the files of a node whose certificate an intermediate CA issued, and that CA."""
    pem, key = create_cluster_ca("intermediate")
    (root,), (old,) = read_certificates(authority[0]), read_certificates(pem)
    builder = x509.CertificateBuilder(root.subject, old.subject, old.public_key(), 2)
    builder = builder.not_valid_before(old.not_valid_before_utc)
    builder = builder.not_valid_after(old.not_valid_after_utc)
    for each in old.extensions:
        builder = builder.add_extension(each.value, each.critical)
    signed = builder.sign(read_private_key(authority[1]), hashes.SHA256())
    intermediate = signed.public_bytes(serialization.Encoding.PEM)
    leaf, leaf_key = create_node_certificate(intermediate, key, "leads", "a")
    unlimited = reissued(authority[0], authority, extension=x509.BasicConstraints(True, None))
    files = {"certificate": leaf + intermediate, "private_key": leaf_key, "authority": unlimited}
    return files, intermediate


@pytest.mark.parametrize(
    ("mistake", "reason"),
    [
        ("other root", "not signed by a trusted CA"),
        ("no root", "not signed by a trusted CA"),
        ("root for leaves only", "path length"),
        ("expired root", "expired"),
    ],
)
def test_reload_refuses_a_ca_file_that_would_isolate_the_node(authority, chained, mistake, reason):
    (files, intermediate), now = chained, datetime.now(UTC)
    security = MutualTLS(None, cluster="leads", name="a", **files)
    security.reload_credentials(now, **files)
    files["authority"] = {
        "other root": create_cluster_ca("other")[0],
        "no root": intermediate,
        "root for leaves only": authority[0],
        "expired root": reissued(files["authority"], authority, days=-1),
    }[mistake]
    with pytest.raises(ConfigurationError, match=reason):
        security.reload_credentials(now, **files)
    with pytest.raises(ConfigurationError, match=reason):
        security.reload_authorities(now, files["authority"])
    assert not security.connection_problem(now)
    assert reason in MutualTLS(None, cluster="leads", name="a", **files).connection_problem(now)


def test_node_with_an_expired_certificate_can_still_remove_a_ca(authority, files):
    files["certificate"] = reissued(files["certificate"], authority, days=-1)
    files["authority"] += create_cluster_ca("leads")[0]
    security = MutualTLS(None, cluster="leads", name="a", **files)
    assert security.reload_authorities(datetime.now(UTC), authority[0]) == 0


@pytest.mark.parametrize("root_days", [-1, 9])
@pytest.mark.parametrize("trusted", [[], [-1], [9], [-1, 9], [9, -1]])
@pytest.mark.parametrize("sent", [[], [-1], [9], [-1, 9], [9, -1]])
def test_expiry_agrees_with_openssl(authority, chained, sent, trusted, root_days):
    """`sent` and `trusted` are the lifetimes of the intermediate's copies in each file."""
    files, intermediate = chained
    files["certificate"] = files["certificate"].removesuffix(intermediate)
    files["authority"] = reissued(files["authority"], authority, days=root_days)
    for name, lifetimes in (("certificate", sent), ("authority", trusted)):
        files[name] += b"".join(reissued(intermediate, authority, days=each) for each in lifetimes)
    leaf, *rest = map(X509.from_cryptography, read_certificates(files["certificate"]))
    store = X509Store()
    for each in read_certificates(files["authority"]):
        store.add_cert(X509.from_cryptography(each))
    is_valid = is_accepted = False
    with suppress(X509StoreContextError):
        is_valid = bool(X509StoreContext(store, leaf, rest).get_verified_chain())
    with suppress(ConfigurationError):
        security = MutualTLS(None, cluster="leads", name="a", **files)
        is_accepted = not security.connection_problem(datetime.now(UTC))
    assert is_accepted == is_valid


@pytest.mark.parametrize("remover", MEMBERS)
@pytest.mark.parametrize("renewed", [MEMBERS, ("a",), ("b",)])
def test_ends_that_know_of_a_rotation_expect_the_disconnect(
    start, run_reactor_until, authority, renewed, remover
):
    b, b_recorder = start("b")
    a, a_recorder = start("a", {"b": b.listen_address.port})
    ends, new = {"a": (a, a_recorder), "b": (b, b_recorder)}, create_cluster_ca("leads")
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    for name in {*renewed, remover}:
        renew(ends[name][0], new, trusted=authority[0] + new[0])
    ends[remover][0].security.reload_authorities(datetime.now(UTC), new[0])
    run_reactor_until(lambda: all(reasons_of(each) for _, each in ends.values()))
    expecting = {x for x, (_, each) in ends.items() if reasons_of(each)[0] == ROTATION_REASON}
    assert expecting == {*renewed, remover}


def test_node_with_the_new_certificate_expects_the_disconnect_that_it_causes(
    start, run_reactor_until, authority
):
    new = create_cluster_ca("leads")
    b, b_recorder = start("b")
    renew(b, new, trusted=authority[0] + new[0])
    a, _ = start("a", {"b": b.listen_address.port})
    a.security.reload_authorities(datetime.now(UTC), authority[0] + new[0])
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    assert b.security.reload_authorities(datetime.now(UTC), new[0]) == 1
    run_reactor_until(lambda: reasons_of(b_recorder))
    assert reasons_of(b_recorder) == [ROTATION_REASON]


@pytest.mark.parametrize("has_new_ca", [False, True])
def test_renewal_by_the_same_ca_or_before_the_connection_explains_no_disconnect(
    start, run_reactor_until, authority, has_new_ca
):
    issuer = create_cluster_ca("leads") if has_new_ca else authority
    b, _ = start("b")
    a, a_recorder = start("a", {"b": b.listen_address.port})
    for each in a, b:
        renew(each, issuer, trusted=authority[0] + issuer[0])
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    renew(a, issuer, trusted=authority[0] + issuer[0])
    b.stopService()
    run_reactor_until(lambda: reasons_of(a_recorder))
    assert reasons_of(a_recorder) != [ROTATION_REASON]


def renew(links, issuer, *, trusted):
    certificate, key = create_node_certificate(*issuer, "leads", links.node_name)
    links.security.reload_credentials(
        datetime.now(UTC), certificate=certificate, private_key=key, authority=trusted
    )


def reasons_of(recorder):
    return [each[2] for each in recorder.events if each[0] == "disconnected"]


def test_cross_signed_certificate_counts_as_a_rotation(start, run_reactor_until, authority):
    b, b_recorder = start("b")
    a, _ = start("a", {"b": b.listen_address.port})
    run_reactor_until(lambda: a.connected_peers and b.connected_peers)
    new = create_cluster_ca("leads")
    certificate, key = create_node_certificate(*new, "leads", "b")
    b.security.reload_credentials(
        datetime.now(UTC),
        certificate=certificate + reissued(new[0], authority),
        private_key=key,
        authority=authority[0] + new[0],
    )
    a.disconnect("b", "its CA was removed")
    run_reactor_until(lambda: reasons_of(b_recorder))
    assert reasons_of(b_recorder) == [ROTATION_REASON]
