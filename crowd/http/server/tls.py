# ruff: noqa: N802 - Twisted's names
"""TLS 1.2 and 1.3 for the producer ports, with optional client certificates (mTLS).

After a reload, new connections use the new files. A reload with invalid files changes nothing.
Removing a client CA revokes its certificates, so that also closes their connections.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from OpenSSL import SSL
from twisted.internet.protocol import connectionDone
from twisted.internet.ssl import AcceptableCiphers, TLSVersion
from twisted.logger import Logger
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol

from crowd.model.errors import ConfigurationError
from crowd.sockets.tls import (
    ReloadableTLSContext,
    authority_expiries,
    authority_identity,
    chain_expiry,
    close_revoked_connections,
    key_matches_certificate,
    make_certificate_options,
    read_certificates,
    read_private_key,
    validity_period_error,
)

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from twisted.python.failure import Failure

    from crowd.config.node_tables import ProducerPortTLS
    from crowd.model.clock import Clock, Timer

FILE_BYTES_MAX: Final = 1 << 20
"""Maximum bytes read from a PEM file. A chain or a client CA bundle takes about 10 KiB."""

CIPHERS: Final = "ECDHE+AESGCM:ECDHE+CHACHA20"
"""TLS 1.2 ciphers with forward secrecy and authenticated encryption. TLS 1.3 has no others."""

_KEY: Final = "node.tls.private_key"
_CERTIFICATE: Final = "node.tls.certificate"
_AUTHORITY: Final = "node.tls.client_ca_file"


def _read_pem_file(path: str) -> bytes:
    with Path(path).open("rb") as file:
        return file.read(FILE_BYTES_MAX)


class ProducerTLS:
    """Reloadable TLS context. Reactor thread only. Raises ConfigurationError for invalid files."""

    _log = Logger()

    def __init__(
        self,
        files: ProducerPortTLS,
        utc_now: Callable[[], datetime],
        read_path: Callable[[str], bytes] = _read_pem_file,
    ) -> None:
        """Load the certificate, private key and client CA that `files` names.

        `read_path` returns the content of a path, or raises OSError.
        """
        self._files = files
        self._utc_now = utc_now
        self._read_path = read_path
        self.contents: dict[str, bytes] = {}
        """Contents of the files in use, by path. This includes the private key."""
        self.expires: datetime
        """Expiry time of the certificate presented to new connections, or of its issuer."""
        self._client_cas: set[bytes] = set()  # see `authority_identity`
        self._factories: list[_ServerTLSProtocolFactory] = []
        self._load_files(read_path, valid_at=None)
        if self.expires <= utc_now():
            self._log.error(
                "{key} has expired; producers will reject it until it is renewed", key=_CERTIFICATE
            )

    def client_ca_expiry(self) -> datetime | None:
        """Return when the next client CA expires, or else the last one did. Bundles keep retired CAs."""
        expiries, now = self._client_ca_expiries, self._utc_now()
        return next((each for each in expiries if each > now), max(expiries, default=None))

    def reload(self) -> bool:
        """Reload the files. On error, log the problems, keep the current certificate and return False.

        A valid client CA file applies even then, because it may revoke access.
        """
        earlier_cas = self._client_cas
        is_loaded = self._reload_all_files()
        if not is_loaded and self._files.client_authority is not None:
            with suppress(ConfigurationError):  # one of the problems that were just logged
                self._load_files(self._read_only_client_cas, valid_at=None)
        if earlier_cas - self._client_cas:
            connections = (each for factory in self._factories for each in factory.protocols)
            count = len(close_revoked_connections(connections, self._client_cas))
            self._log.info("a client CA was removed; connections closed: {count}", count=count)
        return is_loaded

    def _reload_all_files(self) -> bool:
        try:
            self._load_files(self._read_path, valid_at=self._utc_now())
        except ConfigurationError as error:
            for problem in error.problems:
                self._log.error(
                    "TLS reload failed; keeping the current certificate: {problem}", problem=problem
                )
            return False
        self._log.info(
            "TLS certificate reloaded; it expires {expires}", expires=self.expires.isoformat()
        )
        return True

    def _read_only_client_cas(self, path: str) -> bytes:
        is_kept = path in {self._files.certificate, self._files.private_key}
        return self.contents[path] if is_kept else self._read_path(path)

    def _load_files(self, read_path: Callable[[str], bytes], valid_at: datetime | None) -> None:
        """Load the certificate, key and client CA for new connections, or change nothing.

        Raises ConfigurationError if a file is invalid, or if `valid_at` is given and is outside the
        certificate's validity period.
        """
        files = self._files
        contents: dict[str, bytes] = {}
        problems: list[str] = []

        def read(key: str, file: str, parse: Callable[[bytes], Any]) -> Any:
            try:
                contents[file] = read_path(file)
                return parse(contents[file])
            except OSError as error:
                problems.append(f"{key}: {file}: cannot read the file: {error.strerror}")
            except ValueError as error:
                problems.append(f"{key}: {file}: {error}")
            return None

        chain = read(_CERTIFICATE, files.certificate, read_certificates)
        key = read(_KEY, files.private_key, read_private_key)
        trusted = (
            None
            if files.client_authority is None
            else read(_AUTHORITY, files.client_authority, read_certificates)
        )
        if chain and key is not None and not key_matches_certificate(key, chain[0]):
            problems.append(f"{_KEY}: {files.private_key}: the key does not match the certificate")
        if chain and valid_at is not None and (reason := validity_period_error(chain[0], valid_at)):
            problems.append(f"{_CERTIFICATE}: {files.certificate}: {reason}")
        if problems:
            raise ConfigurationError(tuple(problems))
        ciphers: Any = AcceptableCiphers  # not annotated
        try:
            options = make_certificate_options(
                chain,
                key,
                trusted,
                raiseMinimumTo=TLSVersion.TLSv1_2,
                acceptableCiphers=ciphers.fromOpenSSLCipherString(CIPHERS),
            )
        except ValueError as error:
            problem = f"{_CERTIFICATE}: {files.certificate}: {error}"
            raise ConfigurationError((problem,)) from None
        context: SSL.Context = options.getContext()
        if trusted is not None and files.client_certificate != "require":
            context.set_verify(SSL.VERIFY_PEER)  # a certificate is optional, but must be valid
        self._context, self.contents = context, contents
        self._client_cas = set(map(authority_identity, trusted or ()))
        self._client_ca_expiries = authority_expiries(trusted or ())
        # Clients ignore an expired cross-signature further up, if they trust that root.
        self.expires = chain_expiry(chain[0], chain[1:], depth=1)

    def wrap_factory(self, factory: Any, clock: Clock) -> Any:
        current: Any = ReloadableTLSContext(lambda: self._context)  # zope interfaces are untyped
        wrapper = _ServerTLSProtocolFactory(current, False, factory, cast("Any", clock))
        if self._files.client_authority is not None:
            cast("Any", wrapper).protocol = partial(_ExpiringTLSProtocol, clock, self._utc_now)
        self._factories.append(wrapper)
        return wrapper


class _ExpiringTLSProtocol(TLSMemoryBIOProtocol):
    """Drains a connection when its client's chain expires, which only a handshake would notice.

    A rejection would also fail the clients that have a renewed certificate for their next connection.
    """

    _is_established = False
    _expiry: Timer | None = None

    def __init__(
        self, clock: Clock, utc_now: Callable[[], datetime], factory: Any, channel: Any
    ) -> None:
        super().__init__(factory, channel)  # type: ignore[no-untyped-call]  # Twisted's
        self._clock, self._utc_now = clock, utc_now

    def dataReceived(self, data: bytes) -> None:
        super().dataReceived(data)  # type: ignore[no-untyped-call]  # Twisted's
        if self._is_established or not self.connected:
            return
        connection: SSL.Connection = self.getHandle()  # type: ignore[no-untyped-call]  # Twisted's
        self._is_established = connection.get_peer_finished() is not None
        if self._is_established and (chain := connection.get_verified_chain()):
            expires = min(each.to_cryptography().not_valid_after_utc for each in chain)
            delay_s = max(0.0, (expires - self._utc_now()).total_seconds())
            self._expiry = self._clock.callLater(delay_s, cast("Any", self.wrappedProtocol).drain)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self._expiry is not None and self._expiry.active():
            self._expiry.cancel()
        super().connectionLost(reason)  # type: ignore[no-untyped-call]  # Twisted's


class _ServerTLSProtocolFactory(TLSMemoryBIOFactory):
    # Skip Twisted's write buffering: it would only delay responses, which take one write.
    protocol = TLSMemoryBIOProtocol

    def buildProtocol(self, addr: Any) -> Any:
        """Return a TLS protocol, or None if the inner factory refuses the connection."""
        wrapped = self.wrappedFactory.buildProtocol(addr)
        protocol: Any = self.protocol
        return None if wrapped is None else protocol(self, wrapped)
