"""One request and its answer, as the client carries them.

A `Delivery` and a `Read` say what is kept of an answer, and when it is one. Connections, their
deadlines and the reading of HTTP are the same for both: ``pool`` and ``connection``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from twisted.web.http_headers import Headers
from twisted.web.iweb import UNKNOWN_LENGTH, IResponse
from zope.interface import implementer

if TYPE_CHECKING:
    from twisted.internet.defer import Deferred

    from crowd.http.client.connection import ClientConnection
    from crowd.model.errors import AttemptFailedError


@implementer(IResponse)
class BareAnswer:
    """The part of ``IResponse`` that buffered and streamed responses share.

    `headers` must never contain Content-Encoding, or treq would decode a gzip body. Subclasses keep
    the received headers in their own attribute, in their original order and case.
    """

    version = (b"HTTP", 1, 1)
    code = 0
    phrase = b""
    length: Any = UNKNOWN_LENGTH
    request = None
    previousResponse = None  # noqa: N815  Twisted's name

    def __init__(self) -> None:
        self.headers = Headers()  # not shared between responses: treq modifies it

    def deliverBody(self, protocol: Any) -> None:  # noqa: N802  Twisted's name
        """Deliver the body to `protocol`."""
        raise NotImplementedError

    def setPreviousResponse(self, response: IResponse) -> None:  # noqa: N802  Twisted's name
        """Refuse: nothing here follows redirects."""
        raise NotImplementedError("no redirect is followed")


class Exchange:
    """A request as it goes over the wire: its head, with the empty line, and its body.

    `answered` is None once it has fired, `due_s` when it is to have, by the clock. `reused` and
    `resent` say on which connection it is, and `is_last` that this one carries no other after it.
    """

    head: bytes
    body: bytes
    answered: Deferred[Any] | None = None
    connect_until_s = due_s = 0.0
    reused = resent = False
    is_last = False
    login: object = None
    """Whose login it is a part of, if it is one's; see `Pool`."""
    late = ""
    """What there is none of in time."""
    is_duplex = False
    """Whether `sent` is to be called, because more than `head` and `body` may follow."""
    upgrades = False
    """Whether 101 (Switching Protocols) is a final response to it."""
    idle_s_max = float("inf")
    """How long a connection may have been idle to be reused for it."""

    @property
    def waits_for_client(self) -> bool:
        """Whether it is waiting for the client's body, so that the upstream's timeout does not apply."""
        return False

    def sent(self, connection: ClientConnection) -> None:
        """Continue after `head` and `body` were written. Only called if `is_duplex`."""

    def knows(self, connection: ClientConnection, data: bytes) -> bool:  # noqa: ARG002
        """Take `data`, the first that came, if it is an answer that need not be read; return whether it is."""
        return False

    def heard(self, connection: ClientConnection, data: bytes) -> None:
        """Take what `connection` has read; `data` is what came last."""
        raise NotImplementedError

    def broke(self, connection: ClientConnection, error: AttemptFailedError) -> None:
        """Take note that nothing more comes."""
        raise NotImplementedError

    def looked_at(self, connection: ClientConnection) -> None:
        """Hear now and then that it goes on."""

    def tell(self, answer: Any) -> None:
        """Hand the answer on, once."""
        answered, self.answered = self.answered, None
        if answered is not None:
            answered.callback(answer)

    def fail(self, error: AttemptFailedError) -> None:
        """Say that there is no answer, unless there was one."""
        answered, self.answered = self.answered, None
        if answered is not None:
            answered.errback(error)
