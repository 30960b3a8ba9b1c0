"""A test of whether a TCP port can be opened, which accepts no connection.

A node that opened one port and failed on the next would exit with connections in the first one's
queue. A load balancer has sent its request by then, and cannot retry it as it would after a refusal.
"""

from __future__ import annotations

import errno
import socket
from typing import Any, Final

from twisted.internet import endpoints
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import CannotListenError

_CERTAIN_ERRORS: Final = frozenset({errno.EACCES, errno.EADDRINUSE, errno.EADDRNOTAVAIL})
"""Any other error is left to the real attempt."""


def probe_endpoint(description: str) -> Deferred[None]:
    """Fail at once, as listening would, if a Twisted endpoint is a TCP port that cannot be bound."""
    if not description.startswith(("tcp:", "tcp6:")):
        return succeed(None)
    make: Any = endpoints.serverFromString  # untyped in Twisted
    probed: Deferred[None] = make(_BindingReactor(), description).listen(None)
    return probed


class _BindingReactor:
    """Receives the address that Twisted parses from an endpoint, and only binds it."""

    def listenTCP(self, port: int, _factory: None, *, interface: str, **_: object) -> None:  # noqa: N802  Twisted's name
        try:
            with socket.socket(socket.AF_INET6 if ":" in interface else socket.AF_INET) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((interface, port))
        except OSError as error:
            if error.errno in _CERTAIN_ERRORS:
                raise CannotListenError(interface, port, error) from error  # type: ignore[no-untyped-call]  # Twisted's
