"""A message's request to a consumer, whose answer says whether it was taken.

Decides what of an answer is kept, and how much of it is needed: its head says what became of the
request, so with its empty line there is an answer, however its body comes or ends; but for a request
whose answer's body is to say it.

Most answers come whole. Of one that does not, the head is enough: its message is delivered, and is
told so within a sweep, so that neither a leader's death nor a stop has it sent again. The rest, a
*tail*, is read on until the exchange's deadline: it may be work that the consumer does while it writes,
and to close the connection would end that; and no other exchange may take it for its answer. For as
long the consumer is busy with it, so a tail counts among the exchanges that it is to have at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from twisted.python.failure import Failure
from twisted.web.client import ResponseDone

from crowd.http.client.exchange import BareAnswer, Exchange
from crowd.http.client.failure import FailureKind
from crowd.http.client.odd_head import mended
from crowd.http.client.request import ENDING
from crowd.http.client.response_slots import SMALL_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.http.client.connection import ClientConnection
    from crowd.http.client.response_slots import ResponseSlots
    from crowd.model.errors import AttemptFailedError

ANSWER_BYTES_MAX: Final = 64 << 10
"""How much of an answer is read. Its status decides; the rest is for nobody."""

PIECE_BYTES_MAX: Final = 1_024
"""How much is kept of the body of an answer that is not 2xx: enough to say what was wrong."""

_RETRY_AFTER: Final = b"retry-after"
_KEPT: Final = frozenset({_RETRY_AFTER, b"date", b"location"})


class KeptAnswer(BareAnswer):
    """A consumer's answer: its status, and of its headers and its body what is kept.

    It has headers only if it is not 2xx or one of them is Retry-After. `fields` are all, as they
    came. `whole`: all of its body is kept.
    """

    def __init__(self, heard: ClientConnection, body: bytes, *, whole: bool) -> None:
        super().__init__()
        self.code = heard.status
        self.fields = heard.headers
        self.body = body
        self.whole = whole
        self.length = len(body)
        self.is_plain = heard.status < 300 and _RETRY_AFTER not in heard.names
        """Whether the status alone decides the outcome: 2xx without Retry-After."""
        if not self.is_plain:
            for name, value in heard.headers:
                if name.lower() in _KEPT:
                    self.headers.addRawHeader(name, value)

    def deliverBody(self, protocol: Any) -> None:  # noqa: N802  Twisted's name
        """Deliver what is kept of the body, at once."""
        if self.body:
            protocol.dataReceived(self.body)
        done: Any = ResponseDone()
        failure = Failure(done)  # type: ignore[no-untyped-call]  # Twisted's
        protocol.connectionLost(failure)


class Delivery(Exchange):
    """One request to a consumer; fires with a `KeptAnswer`.

    Of the answer's body `body_max` bytes are kept, whatever its status; 0 for a piece, and
    only if the status is not 2xx. `awaited`: somebody waits for all of it. A 2xx body that is wanted
    for another reason says what was done: without its end there is no answer.
    """

    late = "no whole answer"
    slots: ResponseSlots | None = None
    """Limits how many large bodies are buffered at a time."""
    on_slow_body: Callable[[], None] | None = None
    """Called periodically while the body of an awaited 2xx response is still arriving."""
    _body: list[bytes] | None = None
    _body_bytes = 0
    _is_cut = False  # more of the body came than is kept
    _is_odd = False  # the head was written anew
    _seen = b""  # of a head that is not whole

    def __init__(
        self, head: bytes, body: bytes, body_max: int = 0, *, awaited: bool = False
    ) -> None:
        self.head = head
        self.body = body
        self.body_max = body_max
        self.awaited = awaited
        self.is_last = ENDING in head

    def knows(self, connection: ClientConnection, data: bytes) -> bool:
        """Take an answer that has the same bytes as the last one: as most of a consumer's have within a second."""
        answer = None if self.body_max else connection.pool.usual.get(data)
        if answer is None:
            return False
        connection.whole = True
        connection.release()
        self.tell(answer)
        return True

    def heard(self, connection: ClientConnection, data: bytes) -> None:
        """Take the answer if it is whole, or if no more of it is wanted."""
        if not connection.head_whole:
            self._seen += data
            if connection.refused:
                self._mend(connection)
        if connection.pieces:
            self._keep(connection)
        if connection.whole:
            answer = self._answer(connection)
            if answer.is_plain and connection.received == len(data) and connection.reusable:
                connection.pool.usual = {data: answer}
            connection.release()  # which may carry the next exchange at once
            self.tell(answer)
        elif connection.flaw:
            connection.cut(FailureKind.MALFORMED, connection.flaw)
        elif self._is_too_long(connection):
            self._is_cut = True
            connection.whole = connection.head_whole  # to those who asked it is
            words = f"no end of the answer's head within {ANSWER_BYTES_MAX} bytes"
            connection.cut(FailureKind.MALFORMED, words)
        elif self.slots is not None and self._body_bytes > SMALL_BYTES:
            self.slots.acquire(connection)

    def _is_too_long(self, connection: ClientConnection) -> bool:
        """Return whether to stop reading. An awaited body's limit does not count its chunk framing."""
        if self.awaited and connection.head_whole:
            return self._is_cut or connection.received > ANSWER_BYTES_MAX + 2 * self.body_max
        return connection.received > ANSWER_BYTES_MAX + (0 if self.awaited else self.body_max)

    def _mend(self, connection: ClientConnection) -> None:
        """Read a head that llhttp refused, and others understand, once it is whole."""
        if self._is_odd:
            return
        try:
            answer = mended(self._seen)
        except ValueError:
            return
        connection.flaw = ""
        if answer is not None:
            self._is_odd = True
            connection.read_anew(answer)

    def _keep(self, connection: ClientConnection) -> None:
        """Keep the beginning of the body, if any of it is wanted."""
        pieces, connection.pieces = connection.pieces, []
        body_max = self.body_max or (PIECE_BYTES_MAX if connection.status >= 300 else 0)
        if body_max:
            data = b"".join(pieces)
            kept = data[: body_max - self._body_bytes]
            self._body = self._body or []
            self._body.append(kept)
            self._body_bytes += len(kept)
            self._is_cut |= len(kept) < len(data)
        else:
            self._is_cut = True

    def broke(self, connection: ClientConnection, error: AttemptFailedError) -> None:
        """Take the answer as far as it came, if that says what became of the request."""
        if connection.whole or self._is_told(connection):
            self.tell(self._answer(connection))
        else:
            self.fail(error)

    def looked_at(self, connection: ClientConnection) -> None:
        """Tell of a tail. Of a failure's body the beginning is wanted, as it may say what was wrong."""
        if connection.status < 400 and not self.awaited and self._is_told(connection):
            self.tell(self._answer(connection))
        elif self.on_slow_body is not None and connection.status // 100 == 2:
            self.on_slow_body()

    def _is_told(self, connection: ClientConnection) -> bool:
        """Whether the answer's head is there, and says what became of the request."""
        is_enough = connection.status >= 300 or self.awaited or not self.body_max
        return connection.head_whole and is_enough

    def _answer(self, connection: ClientConnection) -> KeptAnswer:
        """Return the answer as far as it came."""
        if self.slots is not None:
            self.slots.release(connection)
        body, self._body = b"".join(self._body or ()), None
        return KeptAnswer(connection, body, whole=connection.whole and not self._is_cut)
