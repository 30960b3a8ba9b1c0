"""Peer authentication with mutual TLS 1.3, using the node name in the certificate.

Twisted verifies a certificate's identity only on the client side, so neither side relies on that
check. OpenSSL verifies the chain in both directions during the handshake. Then `verify_peer_name`
checks the name of a dialed peer, and `authenticate_cluster_node` determines the name of an inbound
one. Both use the same matching code (RFC 6125, via service-identity) and run before any of the
peer's data is processed (invariant I6).
"""

from __future__ import annotations

import weakref
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast

from cryptography import x509
from OpenSSL import SSL
from service_identity import CertificateError, VerificationError
from service_identity.cryptography import extract_patterns
from service_identity.hazmat import DNS_ID, DNSPattern, verify_service_identity
from twisted.internet.ssl import TLSVersion
from twisted.internet.tcp import Connection
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.python.failure import Failure
from zope.interface import directlyProvides, providedBy

from crowd.model.errors import ConfigurationError, PeerRejectedError
from crowd.peers.certificates import node_dns_name
from crowd.sockets.tls import (
    ReloadableTLSContext,
    authority_identity,
    chain_expiry,
    close_revoked_connections,
    describe_verify_error,
    is_issued_by,
    key_matches_certificate,
    make_certificate_options,
    mutual_handshake_error,
    read_certificates,
    read_private_key,
    validity_period_error,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from datetime import datetime

    from OpenSSL.crypto import X509
    from twisted.internet.defer import Deferred

    from crowd.model.clock import Clock
    from crowd.peers.dialer import PeerEndpoint

_EXPIRED_CA: Final = "cluster.certificate: its root or intermediate CA has expired; renew that CA, also in cluster.ca_file"


class MutualTLS:
    """A node's TLS credentials, and the verification of its peers.

    `certificate` (followed by any intermediates), `private_key` and `authority` (one CA
    certificate, or several during a rotation) are PEM contents, not paths. Raises
    ConfigurationError listing every problem in them. `expires` is when the certificate or its CA expires, in UTC.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        cluster: str,
        name: str,
        certificate: bytes,
        private_key: bytes,
        authority: bytes,
    ) -> None:
        self._clock = clock
        self._cluster = cluster
        self._name = name
        self._context, self.expires = self._build_context(certificate, private_key, authority)
        self._own, self._authorities = (certificate, private_key), _identities(authority)
        self._creator: Any = _CertificateErrorReporter(lambda: self._context)
        self._rotated_out: weakref.WeakSet[Any] = weakref.WeakSet()

    def reload_credentials(
        self, now: datetime, *, certificate: bytes, private_key: bytes, authority: bytes
    ) -> int:
        """Replace the credentials and CAs used for new connections. `now` is in UTC.

        Closes the connections of a removed CA, and returns their number. Renewed peers reconnect.
        Raises ConfigurationError listing every problem, in which case nothing is changed.
        """
        context, expires = self._build_context(certificate, private_key, authority)
        if problem := _date_problem(certificate, expires, now) or _trust_problem(context):
            raise ConfigurationError((problem,))
        if _issuers(self._own[0], authority) != _issuers(certificate, authority):
            self._rotated_out |= self._creator.protocols
        self._context, self.expires, self._own = context, expires, (certificate, private_key)
        return self._close_untrusted(authority)

    def reload_authorities(self, now: datetime, authority: bytes) -> int:
        """Do the same as `reload_credentials`, but keep the certificate, even if it has expired."""
        context, expires = self._build_context(*self._own, authority)
        if problem := _EXPIRED_CA if expires <= now < self.expires else _trust_problem(context):
            raise ConfigurationError((problem,))
        self._context, self.expires = context, expires
        return self._close_untrusted(authority)

    def connection_problem(self, now: datetime) -> str:
        """Return why a peer with the same CA file would reject this node, or "". A start allows that."""
        certificate, _ = self._own
        return _date_problem(certificate, self.expires, now) or _trust_problem(self._context)

    def _close_untrusted(self, authority: bytes) -> int:
        earlier, self._authorities = self._authorities, _identities(authority)
        if earlier <= self._authorities:
            return 0
        closed = close_revoked_connections(self._creator.protocols, self._authorities)
        self._rotated_out.update(closed)
        return len(closed)

    def predates_rotation(self, transport: Any) -> bool:
        """Return whether a connection depends on a CA that this node has removed, or left for another one.

        Either end closes such a connection when it removes that CA, although both keep running.
        """
        return transport in self._rotated_out

    def _build_context(
        self, certificate: bytes, private_key: bytes, authority: bytes
    ) -> tuple[Any, datetime]:
        """Return a TLS context and its certificate's expiry."""
        problems: list[str] = []

        def parse(option: str, read: Callable[[bytes], Any], pem: bytes) -> Any:
            try:
                return read(pem)
            except ValueError as error:
                problems.append(f"cluster.{option}: {error}")
                return None

        chain = parse("certificate", read_certificates, certificate)
        key = parse("private_key", read_private_key, private_key)
        authorities = parse("ca_file", read_certificates, authority)
        if not problems:
            identity = node_dns_name(self._cluster, self._name)
            problems = _find_credential_mismatches(identity, chain, key, authorities)
        if problems:
            raise ConfigurationError(tuple(problems))
        try:
            options = make_certificate_options(
                chain, key, authorities, raiseMinimumTo=TLSVersion.TLSv1_3
            )
        except ValueError as error:
            raise ConfigurationError((f"cluster.certificate: {error}",)) from None
        return options.getContext(), chain_expiry(
            chain[0], chain[1:], authorities, depth=len(chain) + len(authorities)
        )

    def wrap_server_factory(self, factory: Any) -> Any:
        return _UnbufferedTLSFactory(self._creator, False, factory, cast("Any", self._clock))

    def wrap_client_endpoint(self, endpoint: PeerEndpoint) -> PeerEndpoint:
        return _UnbufferedTLSEndpoint(endpoint, self._creator, self._clock)

    def verify_peer_name(self, transport: Any, candidates: Iterable[str]) -> str:
        """Return the name in `candidates` that the peer's TLS certificate identifies.

        Call it after the handshake, before reading any data. Raises PeerRejectedError unless the
        certificate matches exactly one candidate. Wildcards never match.
        """
        expected = {name: node_dns_name(self._cluster, name) for name in candidates}
        description = " or ".join(expected.values()) or "no node"
        return _identify_peer(transport, lambda _: expected, description)

    def authenticate_cluster_node(self, transport: Any) -> str:
        """Return the node name in the peer's certificate, whether or not it is a known member.

        Call it after the handshake. Raises PeerRejectedError unless the certificate has exactly one
        node name of this cluster. Wildcards, host names and names in other clusters never match.
        """
        description = f"exactly one node of cluster {self._cluster}"
        return _identify_peer(transport, self._expected_dns_name_by_node, description)

    def _expected_dns_name_by_node(self, certificate: x509.Certificate) -> dict[str, str]:
        """Return the node names that a certificate may claim, each with the DNS name that proves it.

        The node name is the first label of one of the certificate's DNS names.
        """
        identities = {}
        for each in _literal_dns_names(certificate):
            name = each.pattern.partition(b".")[0].decode("ascii", "replace")
            with suppress(ValueError):  # not a valid node name
                identities[name] = node_dns_name(self._cluster, name)
        return identities


def _identities(authorities: bytes) -> set[bytes]:
    return set(map(authority_identity, read_certificates(authorities)))


def _issuers(chain: bytes, authorities: bytes) -> set[bytes]:
    """Return the identities of those CAs that have signed a certificate of the chain."""
    own = read_certificates(chain)
    trusted = read_certificates(authorities)
    return {authority_identity(x) for x in trusted if any(is_issued_by(each, x) for each in own)}


def _identify_peer(
    transport: Any,
    dns_name_by_allowed_node: Callable[[x509.Certificate], dict[str, str]],
    expected_description: str,
) -> str:
    """Return the only allowed node that the peer's certificate names, or raise PeerRejectedError."""
    expectation = f"expected a certificate for {expected_description}"
    certificate = transport.getPeerCertificate()
    if certificate is None:
        raise PeerRejectedError(f"found no certificate; {expectation}")
    found = certificate.to_cryptography()
    allowed = dns_name_by_allowed_node(found)
    matches = [name for name, dns in allowed.items() if _has_dns_name(found, dns)]
    if len(matches) != 1:
        names = _format_dns_names(found)
        raise PeerRejectedError(f"found a certificate for {names}; {expectation}")
    return matches[0]


class _CertificateErrorReporter(ReloadableTLSContext):
    """TLS connection factory that reports why a certificate was rejected; OpenSSL omits that."""

    def __init__(self, current_context: Callable[[], SSL.Context]) -> None:
        super().__init__(current_context)
        self.protocols: weakref.WeakSet[Any] = weakref.WeakSet()
        """The accepted and dialed connections, some of which may have closed."""

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:  # noqa: N802, N803  Twisted's names
        connection = super().serverConnectionForTLS(tlsProtocol)
        self.protocols.add(tlsProtocol)
        protocol = weakref.ref(tlsProtocol)  # the protocol owns the connection; avoid a cycle

        def verify(
            _connection: Any, _certificate: X509, error_code: int, depth: int, ok: int
        ) -> bool:
            tls_protocol = protocol()
            if not ok and tls_protocol is not None:
                error = PeerRejectedError(describe_verify_error(error_code, depth))
                tls_protocol.failVerification(Failure(error))  # type: ignore[no-untyped-call]
            return bool(ok)

        connection.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, verify)
        return connection

    clientConnectionForTLS = serverConnectionForTLS  # noqa: N815  same setup for both sides


RECORD_BYTES: Final = 1 << 14
"""Maximum plaintext size of a TLS record (RFC 8446, 5.1)."""
RECORD_OVERHEAD_BYTES: Final = 256
"""Maximum overhead of a TLS record (RFC 8446, 5.2)."""


class ImmediateWriteTransport:
    """TCP transport wrapper that writes to the socket immediately.

    Twisted defers writes to the next reactor iteration. A busy node first reads about 60 requests,
    which would delay each proposal, acknowledgement or commit index by 2 ms. Each deferred write
    also costs two epoll_ctl calls.
    """

    def __init__(self, tcp: Connection) -> None:
        self._tcp = tcp
        provided: Any = directlyProvides  # zope.interface has no types
        provided(self, providedBy(tcp))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tcp, name)

    def write(self, data: bytes) -> None:
        """Send `data` in order. The transport buffers whatever the socket does not accept now."""
        tcp: Any = self._tcp
        queued = tcp.dataBuffer or tcp._tempDataBuffer  # noqa: SLF001  no public API for this
        if tcp.connected and not tcp.disconnecting and not queued:
            rest = memoryview(data)
            while rest:
                sent = tcp.writeSomeData(rest)  # Twisted writes at most 128 KiB per call
                if not isinstance(sent, int) or not sent:
                    break  # socket full, or an error that the reactor will hit again and report
                rest = rest[sent:]
            if not rest:
                return
            data = bytes(rest)
        tcp.write(data)


class _UnbufferedTLS(TLSMemoryBIOProtocol):
    """TLS protocol without write aggregation, since frames are always written complete.

    All records of a frame are sent in one write. Twisted would write each 16 KiB record separately,
    waking the peer a dozen times for parts of a large frame that it cannot use yet.
    """

    _encrypting_bytes = 0  # size of the frame being encrypted, otherwise 0

    def makeConnection(self, transport: Any) -> None:  # noqa: N802  Twisted's name
        if isinstance(transport, Connection):
            transport = ImmediateWriteTransport(transport)
        super().makeConnection(transport)  # type: ignore[no-untyped-call]  # Twisted's

    def _write(self, bytes: bytes) -> None:  # noqa: A002  Twisted's name
        self._encrypting_bytes = len(bytes)
        super()._write(bytes)  # type: ignore[no-untyped-call]  # Twisted's
        size, self._encrypting_bytes = self._encrypting_bytes, 0
        if size > RECORD_BYTES:
            self._flush_ciphertext(size + (size // RECORD_BYTES + 1) * RECORD_OVERHEAD_BYTES)

    def _flushSendBIO(self) -> None:  # noqa: N802  Twisted's name
        if self._encrypting_bytes <= RECORD_BYTES:
            super()._flushSendBIO()  # type: ignore[no-untyped-call]  # Twisted's

    def _flush_ciphertext(self, bytes_max: int) -> None:
        connection: Any = self._tlsConnection
        try:
            encrypted = connection.bio_read(bytes_max)
        except SSL.WantReadError:
            return
        transport: Any = self.transport
        transport.write(encrypted)


class _UnbufferedTLSFactory(TLSMemoryBIOFactory):
    protocol = _UnbufferedTLS


@dataclass
class _UnbufferedTLSEndpoint:
    """Client endpoint like Twisted's ``wrapClientTLS``, but using :class:`_UnbufferedTLS`."""

    endpoint: PeerEndpoint
    creator: Any
    clock: Any

    def connect(self, protocolFactory: Any, /) -> Deferred[Any]:  # noqa: N803  Twisted's name
        """Connect, and return the application protocol that TLS wraps."""
        factory = _UnbufferedTLSFactory(self.creator, True, protocolFactory, self.clock)
        return self.endpoint.connect(factory).addCallback(lambda protocol: protocol.wrappedProtocol)


def _has_dns_name(certificate: x509.Certificate, identity: str) -> bool:
    """Return whether `identity` is one of the certificate's alternative names, without wildcards."""
    try:
        verify_service_identity(
            cert_patterns=_literal_dns_names(certificate),
            obligatory_ids=[DNS_ID(identity)],
            optional_ids=[],
        )
    except VerificationError, CertificateError:  # CertificateError: it has no names
        return False
    return True


def _literal_dns_names(certificate: x509.Certificate) -> list[DNSPattern]:
    """Return the certificate's non-wildcard DNS names in lowercase, or none if they are malformed."""
    try:
        patterns = extract_patterns(certificate)
    except CertificateError, ValueError, x509.DuplicateExtension:
        return []
    return [p for p in patterns if isinstance(p, DNSPattern) and b"*" not in p.pattern]


def _format_dns_names(certificate: x509.Certificate) -> str:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        texts = names.value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        texts = []
    return " ".join(texts)[:200] or "no DNS name"


def _find_credential_mismatches(
    identity: str, chain: list[x509.Certificate], key: Any, authorities: list[x509.Certificate]
) -> list[str]:
    problems: list[str] = []
    own = chain[0]
    if not key_matches_certificate(key, own):
        problems.append("cluster.private_key: the key does not match cluster.certificate")
    if not _has_dns_name(own, identity):
        problems.append(
            f"cluster.certificate: found {_format_dns_names(own)}; expected {identity}, "
            "from the node's name and cluster.name"
        )
    if len(chain) == 1 and not any(is_issued_by(own, issuer) for issuer in authorities):
        problems.append(
            f"cluster.certificate: found a certificate issued by {own.issuer.rfc4514_string()!r}; "
            "expected one issued by cluster.ca_file"
        )
    return problems


def _date_problem(certificate: bytes, chain_expires: datetime, now: datetime) -> str:
    if detail := validity_period_error(read_certificates(certificate)[0], now):
        return f"cluster.certificate: {detail}"
    return _EXPIRED_CA if chain_expires <= now else ""


def _trust_problem(context: SSL.Context) -> str:
    if detail := mutual_handshake_error(context):
        return (
            f"cluster.certificate: {detail}; expected a certificate for servers and clients, "
            "followed by its intermediates, and their root in cluster.ca_file"
        )
    return ""
