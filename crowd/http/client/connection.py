# ruff: noqa: N802 - Twisted's names
"""One HTTP/1.1 connection to a consumer or an upstream, on llhttp (httptools).

Decides when an answer's head is whole, where its body ends, and whether the connection can carry
another request. Leaves to its `Exchange` what becomes of the answer, and connecting, deadlines and
reuse to ``pool``. Only here, in the client, is llhttp named.
RFC 9112, sections 6.3 (where a message ends) and 9.3 (persistence).

Invariant: what is held of an answer is its head, within its bound, and the body's pieces of one read
of the transport, until the exchange has taken them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import httptools
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import Protocol, connectionDone
from zope.interface import implementer

from crowd.http.client.failure import FailureKind
from crowd.http.client.tls import refuses_us, words_of
from crowd.model.errors import AttemptFailedError
from crowd.sockets.words import reason_words

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.http.client.exchange import Exchange
    from crowd.http.client.head import Field
    from crowd.http.client.pool import Pool

CODED: Final = b"transfer-encoding"
_FRAMING: Final = frozenset({b"content-length", CODED})


@implementer(IHandshakeListener)
class ClientConnection(Protocol):
    """A connection; `exchange` is what it carries now, if anything, and `due_s` when that takes too long.

    It is `proven` once requests may be written to it, and `gone` once it has ended. Requests are not
    pipelined. The methods ``on_...`` are llhttp's callbacks. They only take notes: what follows from
    the notes the exchange does once llhttp has returned.
    """

    transport: Any  # an ITCPTransport, which zope says and types do not
    login: object = None
    """Whose login it waits for, between two steps."""
    switched = False
    """Whether 101 (Switching Protocols) was received: all further input is body."""
    continued = False
    """Whether 100 (Continue) was received."""
    closing = False
    """Whether it is sending its last buffered bytes; see `close_after_writes`."""

    def __init__(
        self, pool: Pool, first: Exchange, seconds: Callable[[], float],
        spent: Callable[[float], None], *, secure: bool,
    ) -> None:  # fmt: skip
        """Make a connection that is opened for `first`. `spent` hears of time worked."""
        self.exchange: Exchange | None = first
        self.due_s = self.used_until_s = 0.0
        self.proven = self.gone = False
        self.pool = pool
        self._seconds = seconds
        self._spent = spent
        self._secure = secure
        self._write: Any = None  # the transport's writeSomeData, while everything went out
        self._paused = self._asked = False
        self._keeps_alive = True
        self._parser: Any = httptools.HttpResponseParser(self)
        self._forget()

    def _forget(self) -> None:
        self.received = self.status = 0
        self.flaw = ""  # why this is no HTTP
        self.refused = False  # by llhttp, that is
        self.head_whole = self.whole = self.excess = False
        self.pieces: list[bytes] = []  # of the body, not taken yet

    # --- The transport's side -------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Be ready, if nothing has to be proved first."""
        self.transport.setTcpNoDelay(True)
        if not self._secure:
            self._write = getattr(self.transport, "writeSomeData", None)
            self.handshakeCompleted()

    def handshakeCompleted(self) -> None:
        """Be ready: the certificate at the other end was found good."""
        self.proven = True
        self.pool.ready(self)

    def carry(self, exchange: Exchange) -> None:
        """Be for this exchange, whose request follows; the connection is ready and carries none."""
        self._forget()
        self.exchange = exchange
        self._asked = False
        self.due_s = exchange.due_s

    def send(self, exchange: Exchange) -> None:
        """Write the request, at once where the transport can.

        What does not go out then, and all after it, goes through the transport's buffer.
        """
        self._asked = True
        if self._write is None:
            self.transport.writeSequence((exchange.head, exchange.body))
        else:
            self.write(exchange.head + exchange.body)
        if exchange.is_duplex:
            self.continued = False
            exchange.sent(self)

    def write(self, data: bytes) -> None:
        """Write part of a request, directly to the socket until that first blocks."""
        if self._write is not None:
            sent = self._write(data)
            if sent == len(data):
                return
            self._write = None
            if isinstance(sent, int):
                data = data[sent:]
        self.transport.write(data)

    def dataReceived(self, data: bytes) -> None:
        """Take a piece of the answer."""
        started_s = self._seconds()
        exchange = self.exchange
        if exchange is None or not self._asked:  # it speaks without having been asked
            if self.closing:
                return
            self.stop()
            if exchange is not None:
                words = "an answer came before the request was sent"
                self.pool.broken(self, exchange, AttemptFailedError(FailureKind.BROKEN, words))
            return
        self.received += len(data)
        if self.received > len(data) or not exchange.knows(self, data):
            self._read(data)
            exchange.heard(self, data)
        self._spent(self._seconds() - started_s)

    def _read(self, data: bytes) -> None:
        """Have llhttp read, and note what it refuses."""
        if self.switched:
            self.pieces.append(data)
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if self.status == 101 and isinstance(error, httptools.HttpParserUpgrade):
                self.switched, self.whole = True, False
                self.pieces = [rest] if (rest := data[error.args[0] :]) else []
                return
            self.flaw = self.flaw or f"no HTTP answer: {error}"
            self.refused = isinstance(error, httptools.HttpParserError)
            self.excess = True

    def read_anew(self, data: bytes = b"") -> None:
        """Read on with a new llhttp: the old one is lost, or waits for what will not come."""
        self._parser = httptools.HttpResponseParser(self)
        self._read(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Say what the end of the connection means for the exchange."""
        self.gone = True
        self._parser = None  # which holds this object's methods: a cycle
        exchange, self.exchange = self.exchange, None
        if exchange is None:
            self.pool.lost(self)
            return
        # A body may end with the connection (RFC 9112, 6.3), if that ends in good order.
        in_order = isinstance(reason.value, ConnectionDone)
        self.whole = self.head_whole and in_order and self.names.isdisjoint(_FRAMING)
        words = words_of(reason.value) or reason_words(reason)
        if self.proven and not (self.received == 0 and refuses_us(reason.value)):
            error = AttemptFailedError(FailureKind.BROKEN, words)
        else:
            error = AttemptFailedError(FailureKind.TLS, f"no TLS: {words}")
        self.pool.broken(self, exchange, error)

    # --- The exchange's side --------------------------------------------------------------------

    def pause(self) -> None:
        """Read nothing more; nothing is due meanwhile, as who answers is not who is slow."""
        self.due_s = float("inf")
        self._paused = True
        self.transport.pauseProducing()

    def resume(self) -> None:
        """Read again."""
        self._paused = False
        self.progressed()
        self.transport.resumeProducing()

    def progressed(self) -> None:
        """Give what comes next its time."""
        if not self._paused:
            self.due_s = self.pool.due_s()

    def release(self) -> None:
        """Carry another exchange, if that can be: the answer is whole."""
        exchange, self.exchange = self.exchange, None
        if self._paused:
            self.resume()  # what TLS had read already came all the same
        self.pool.released(self, exchange)

    def stop(self) -> None:
        """End the connection at once: nobody wants the rest of what it brings."""
        self.exchange = None
        self.pool.lost(self)
        if self.transport is not None:
            self.transport.abortConnection()

    def close_after_writes(self) -> None:
        """Drop the exchange, and close once everything written has been sent, or else at the timeout."""
        self.exchange = None
        self.closing = True
        self.resume()
        self.transport.loseConnection()

    def part(self) -> None:
        """End a connection that carries nothing, in good order: a reset would stand in the log of who is there.

        TLS's last word goes out, and no answer to it is waited for (RFC 8446, 6.1).
        """
        self.pool.lost(self)
        self.transport.loseConnection()
        if self._secure:
            self.transport.transport.loseConnection()

    def cut(self, kind: FailureKind, words: str) -> None:
        """End the connection, and say why to whoever waits for something of it."""
        exchange = self.exchange
        self.stop()
        if exchange is not None:
            exchange.broke(self, AttemptFailedError(kind, words))

    @property
    def reusable(self) -> bool:
        """Whether, after a whole answer, another request can follow."""
        return self.whole and self._keeps_alive and not (self.excess or self.gone)

    # --- llhttp's side --------------------------------------------------------------------------

    def on_message_begin(self) -> None:
        """Begin another head; or note an answer too many, which takes nothing from the one before."""
        if self.head_whole:
            self.excess = True
            return
        self.phrase = b""
        self.headers: list[Field] = []

    def on_status(self, phrase: bytes) -> None:
        """Take a part of the reason phrase."""
        if not self.head_whole:
            self.phrase += phrase

    def on_header(self, name: bytes, value: bytes) -> None:
        """Take a field of the head; a trailer's, or another answer's, are none."""
        if not self.head_whole:
            self.headers.append((name, value))

    def on_headers_complete(self) -> None:
        """Note the head; 1xx only announce the answer (RFC 9110, 15.2), and have no body.

        llhttp reads one all the same where it is framed: it would stand before the answer's own.
        """
        if self.head_whole or self.flaw:
            return
        status = self._parser.get_status_code()
        self.names = {name.lower() for name, _ in self.headers}
        if status >= 200 or (
            status == 101 and self.exchange is not None and self.exchange.upgrades
        ):
            self.status = status
            self.version = self._parser.get_http_version()
            self._keeps_alive = self._parser.should_keep_alive()
            self.head_whole = True
            if self.version == "1.0" and CODED in self.names:
                self.excess = True  # what follows may belong to it (RFC 9112, 6.1)
        elif status < 100:
            self.flaw = f"found status {status}; expected 100 to 999"
        elif any(
            name.lower() in _FRAMING and (value.strip(b"0 \t") or name.lower() == CODED)
            for name, value in self.headers
        ):
            self.flaw = f"found a body in an answer of status {status}; expected none"
        elif status == 100:
            self.continued = True

    def on_body(self, data: bytes) -> None:
        """Take a piece of the body."""
        if self.head_whole and not self.whole:
            self.pieces.append(data)

    def on_message_complete(self) -> None:
        """Note that the answer is whole."""
        self.whole = self.head_whole
