"""Loading of the peer TLS certificate, key and CA, at startup and on reload.

``crowd.peers.tls`` validates the contents. A reload with invalid files keeps the certificate and key.
A CA file that fits them still applies, because it may revoke a peer.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.logger import Logger

from crowd.config.aliases import RENAMED_KEYS
from crowd.model.errors import ConfigurationError
from crowd.peers.tls import MutualTLS

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from crowd.config.node_tables import ClusterSettings


class PeerCertificates:
    """Loader of a node's peer TLS certificate, key and CA. `security` is built from them.

    Raises ConfigurationError listing every problem with the files. `wall_clock` returns the UTC time.
    """

    _log = Logger()

    def __init__(
        self, cluster: ClusterSettings, name: str, clock: Any, wall_clock: Callable[[], datetime]
    ) -> None:
        self._cluster = cluster
        self._wall = wall_clock
        self.security = MutualTLS(clock, cluster=cluster.name, name=name, **self._read_pem_files())

    def warnings(self) -> list[str]:
        """Describe a problem with which the node starts, but cannot reach its peers."""
        problem = len(self._cluster.peers) > 1 and self.security.connection_problem(self._wall())
        return [f"peer connections will fail: {problem}"] if problem else []

    def reload(self) -> bool:
        """Reload the files. On failure, log the problems, keep the certificate and return False."""
        try:
            closed = self.security.reload_credentials(self._wall(), **self._read_pem_files())
        except ConfigurationError as error:
            for problem in error.problems:
                self._log.error(
                    "failed to reload the peer certificate, keeping the current one: {problem}",
                    problem=problem,
                )
            with suppress(ConfigurationError, OSError):  # then the previous CAs stay too
                authority = Path(self._cluster.authority).read_bytes()
                self._log_closed(self.security.reload_authorities(self._wall(), authority))
            return False
        expires = self.security.expires.isoformat()
        self._log.info("peer certificate reloaded; it expires {expires}", expires=expires)
        self._log_closed(closed)
        return True

    def _log_closed(self, count: int) -> None:
        if count:
            self._log.info("a cluster CA was removed; connections closed: {count}", count=count)

    def _read_pem_files(self) -> dict[str, bytes]:
        read: dict[str, bytes] = {}
        problems = []
        for field in ("certificate", "private_key", "authority"):
            path = Path(getattr(self._cluster, field))
            try:
                read[field] = path.read_bytes()
            except OSError as error:
                key = RENAMED_KEYS["cluster"].get(field, field)
                problems.append(
                    f"{path}: cluster.{key}: cannot read the file ({error.strerror}); expected a PEM file"
                )
        if problems:
            raise ConfigurationError(tuple(problems))
        return read
