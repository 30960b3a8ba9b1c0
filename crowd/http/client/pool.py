"""The connections to one address, a consumer's or an upstream's: an IAgent under treq.

Decides which connection carries an exchange, and when connecting, an exchange or an idle connection
has taken too long. It sends a request's stored bytes as they are (I9): what the layers above it would
add, recase or regroup it does not look at, as the head comes with the body, in an `Exchange`
(docs/internals/decisions/0007-treq-over-own-agent.md). It follows no redirect and keeps no cookie, because
nothing here would.

A login by NTLM or Negotiate belongs to the connection on which it was made (RFC 4559, section 6): to
the upstream whoever reads there next is that user. So such a read has a connection of its own. It is kept
only while the upstream asks for more, and only for the same reader's next step; then it is closed.

Invariant: as many connections are open as exchanges were ever under way together, and `LOGINS_MAX`
between two steps. One that is idle is used before another is opened.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.web.iweb import IAgent
from zope.interface import implementer

from crowd.http.client.connection import ClientConnection
from crowd.http.client.endpoint import CONNECT_S
from crowd.http.client.exchange import Exchange
from crowd.http.client.failure import FailureKind
from crowd.model.errors import AttemptFailedError
from crowd.sockets.words import reason_words

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.http.client.delivery import KeptAnswer
    from crowd.http.client.endpoint import ClientEndpoint
    from crowd.model.clock import Clock, Timer

IDLE_S: Final = 4.0
"""Shorter than the shortest idle timeout in wide use (5 s, Node.js and Apache httpd), so that
seldom a request meets a connection that is being closed."""

AGE_S: Final = 30.0
"""A connection that is older carries no further request. A name that leads elsewhere is so followed within a
minute under steady traffic too; one connect in as many seconds costs next to nothing."""

SWEEP_S: Final = 0.5
"""How late a deadline of seconds may be noticed; short ones are looked at ten times as often.
One timer for all connections costs nothing for each request."""

SWEEP_MIN_S: Final = 0.02

AT_ONCE_MAX: Final = 8
"""While so few exchanges are under way a request is written at once: in the reactor's next turn it
would go a millisecond later on a busy leader. With more, those of a turn go together: the consumer
that is woken once for all of them is quicker than one that is woken for each."""

LOGINS_MAX: Final = 256
"""Logins between two steps, a connection each: who begins more has the oldest begin again."""


class _ExchangeFactory(Factory):
    """Hands the endpoint a connection that was made for one exchange."""

    noisy = False  # a line in the log for each connection tells nothing

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection

    def buildProtocol(self, addr: Any) -> ClientConnection:  # noqa: ARG002, N802  Twisted's names
        """Return the connection."""
        return self._connection


@implementer(IAgent)
class Pool:
    """The connections to one address, and the exchanges on them."""

    def __init__(
        self,
        clock: Clock,
        endpoint: ClientEndpoint,
        timeout_s: float,
        *,
        secure: bool,
        may_send: Callable[[], bool] = lambda: True,
        spent: Callable[[float], None] = lambda _: None,
        at_once_max: float = float("inf"),
    ) -> None:
        """Make a pool without a connection.

        `timeout_s` bounds an exchange, connecting and asking again on another connection included;
        where an answer flows it is for the head, and then for each piece of the body. `may_send` is
        asked again after connecting (the fence); `spent` hears the seconds that answers took. What would
        be more than `at_once_max` exchanges waits for one to end; who asks bounds how many those are.
        """
        self.clock = clock
        self._endpoint = endpoint
        self._timeout_s = timeout_s
        self._secure = secure
        self._may_send = may_send
        self._spent = spent
        self.at_once_max = at_once_max
        self._sweep_every_s = min(SWEEP_S, max(SWEEP_MIN_S, timeout_s / 10))
        self._open: set[ClientConnection] = set()
        self._idle: list[ClientConnection] = []  # of those
        self._logins: dict[object, ClientConnection] = {}  # of those, too
        self._connecting: dict[Exchange, Deferred[Any]] = {}
        self._waiting: deque[Exchange] = deque()
        self._unsent: list[tuple[ClientConnection, Exchange]] = []  # for the reactor's next turn
        self.usual: dict[bytes, KeptAnswer] = {}
        """The last answer that came whole and whose status says all, by its bytes."""
        self._sweeping: Timer | None = None
        self._closed = False

    @property
    def origin(self) -> str:
        """Scheme, host and port of the server, as the start of a URL."""
        return f"{'https' if self._secure else 'http'}://{self._endpoint.authority}"

    @property
    def connections(self) -> int:
        """How many connections are open or being opened."""
        return len(self._open) + len(self._connecting)

    # --- IAgent -------------------------------------------------------------------------------------

    def request(
        self,
        method: bytes,  # noqa: ARG002  the exchange has it in its original case
        uri: bytes,  # noqa: ARG002  the exchange has the target's original bytes
        headers: Any = None,  # noqa: ARG002  only treq's Accept-Encoding, which is not sent
        bodyProducer: Any = None,  # noqa: N803  Twisted's name
    ) -> Deferred[Any]:
        """Carry an `Exchange`. Fires with its answer, or fails with AttemptFailedError.

        Fires once within the timeout, give or take a sweep, which begins when the request is sent:
        after another one at most, if it waits. Cancelling it ends the exchange.
        """
        exchange = bodyProducer
        if not isinstance(exchange, Exchange):
            raise TypeError(f"expected an Exchange, found {exchange!r}")
        answered = exchange.answered = Deferred(self._abandon)
        if self._closed:
            exchange.fail(AttemptFailedError(FailureKind.STOPPED, "the connections are closed"))
        elif self._is_full:
            self._waiting.append(exchange)
        else:
            self._begin(exchange)
        return answered

    @property
    def _is_full(self) -> bool:
        under_way = len(self._connecting) + len(self._open) - len(self._idle)
        return under_way >= self.at_once_max

    def _begin(self, exchange: Exchange) -> None:
        now_s = self.clock.seconds()
        exchange.due_s = now_s + self._timeout_s
        if exchange.login is not None:
            connection = self._logins.pop(exchange.login, None)
        else:
            connection = self._idle.pop() if self._idle else None
            if connection is not None and now_s + IDLE_S - connection.due_s > exchange.idle_s_max:
                connection.part()
                connection = None
        if connection is None:
            self._connect(exchange)
            return
        exchange.reused = True
        connection.carry(exchange)
        if len(self._open) - len(self._idle) <= AT_ONCE_MAX:
            self._send(connection, exchange)
            return
        if not self._unsent:
            self.clock.callLater(0, self._send_together)
        self._unsent.append((connection, exchange))

    def _send_together(self) -> None:
        unsent, self._unsent = self._unsent, []
        for connection, exchange in unsent:
            if connection.exchange is exchange:  # else its connection ended meanwhile
                self._send(connection, exchange)

    def _send(self, connection: ClientConnection, exchange: Exchange) -> None:
        if self._may_send():  # a process may have been stopped since the attempt was begun
            connection.send(exchange)
        else:
            connection.stop()
            exchange.fail(AttemptFailedError(FailureKind.FENCED, "this node may no longer lead"))

    def due_s(self) -> float:
        """Return when what begins now has taken too long."""
        return self.clock.seconds() + self._timeout_s

    def close(self) -> None:
        """Begin no exchange; close every connection once it carries nothing."""
        self._closed = True
        for connection in [*self._idle, *self._logins.values()]:
            connection.part()

    def abort(self) -> None:
        """End everything at once; exchanges fail as STOPPED."""
        self.close()
        for exchange in [*self._waiting, *self._connecting]:
            self._give_up(exchange, FailureKind.STOPPED, "this node stops sending")
        for connection in list(self._open):
            connection.cut(FailureKind.STOPPED, "this node stops sending")
        if self._sweeping is not None:
            self._sweeping.cancel()
            self._sweeping = None

    def _abandon(self, answered: Deferred[Any]) -> None:
        """End a cancelled exchange.

        It is looked for, as a Deferred that knew its exchange would be a cycle for each request,
        for the garbage collector to find.
        """
        for connection in self._open:
            if connection.exchange is not None and connection.exchange.answered is answered:
                connection.cut(FailureKind.STOPPED, "cancelled")
                return
        for exchange in [*self._waiting, *self._connecting]:
            if exchange.answered is answered:
                self._give_up(exchange, FailureKind.STOPPED, "cancelled")

    def _give_up(self, exchange: Exchange, kind: FailureKind, words: str) -> None:
        """End an exchange that has no connection yet."""
        exchange.fail(AttemptFailedError(kind, words))
        connecting = self._connecting.get(exchange)
        if connecting is not None:
            connecting.cancel()
        elif exchange in self._waiting:
            self._waiting.remove(exchange)

    # --- Connecting -----------------------------------------------------------------------------------

    def _connect(self, exchange: Exchange) -> None:
        now_s = self.clock.seconds()
        exchange.reused = False
        exchange.connect_until_s = min(exchange.due_s, now_s + CONNECT_S)
        connection = ClientConnection(
            self, exchange, self.clock.seconds, self._spent, secure=self._secure
        )
        connection.due_s = exchange.connect_until_s
        connection.used_until_s = now_s + AGE_S
        connecting = self._endpoint.connect(_ExchangeFactory(connection))
        self._connecting[exchange] = connecting
        connecting.addCallback(self._connected, exchange)
        connecting.addErrback(self._unconnected, exchange)
        self._arm()

    def _connected(self, connection: ClientConnection, exchange: Exchange) -> None:
        del self._connecting[exchange]
        if not connection.gone:
            self._open.add(connection)

    def _unconnected(self, reason: Failure, exchange: Exchange) -> None:
        del self._connecting[exchange]
        error = reason.value
        if not isinstance(error, AttemptFailedError):
            error = AttemptFailedError(FailureKind.CONNECT, reason_words(reason))
        exchange.fail(error)

    def ready(self, connection: ClientConnection) -> None:
        """Send what the connection was opened for, if it is still wanted."""
        exchange = connection.exchange
        if exchange is None or exchange.answered is None:
            connection.stop()
        else:
            connection.carry(exchange)
            self._send(connection, exchange)

    # --- What becomes of connections --------------------------------------------------------------------

    def released(self, connection: ClientConnection, exchange: Exchange | None) -> None:
        """Keep a connection if it can carry another one after `exchange`, whose answer is whole."""
        now_s = self.clock.seconds()
        connection.due_s = now_s + IDLE_S
        if exchange is None or exchange.is_last or not connection.reusable or self._closed:
            connection.stop()
        elif exchange.login is not None:  # in the middle of a login its age does not matter
            self._keep_login(connection, exchange.login)
        elif now_s < connection.used_until_s:
            self._idle.append(connection)
        else:
            connection.part()
        if self._waiting:
            self._begin_waiting()

    def _keep_login(self, connection: ClientConnection, login: object) -> None:
        if connection.status != 401 or login in self._logins:
            connection.stop()
            return
        if len(self._logins) >= LOGINS_MAX:
            next(iter(self._logins.values())).stop()
        connection.login = login
        self._logins[login] = connection

    def broken(
        self, connection: ClientConnection, exchange: Exchange, error: AttemptFailedError
    ) -> None:
        """Try once more on a new connection if an old one broke before it said a word.

        It was then most likely closed at the other end while it was idle. Should the request have been
        taken nevertheless, it comes twice: a read may (RFC 9110, 9.2.2), and a message has the same id,
        at least once (I4).
        """
        untouched = error.kind == FailureKind.BROKEN and connection.received == 0
        if (
            untouched and exchange.reused and not exchange.resent and exchange.answered is not None
            and not self._closed and self.clock.seconds() < exchange.due_s
        ):  # fmt: skip
            exchange.resent = True
            self._connect(exchange)
            self.lost(connection)
        else:
            self.lost(connection)
            exchange.broke(connection, error)

    def lost(self, connection: ClientConnection) -> None:
        """Forget a connection that is gone, or that nobody wants any more."""
        self._open.discard(connection)
        if connection in self._idle:
            self._idle.remove(connection)
        if self._logins.get(connection.login) is connection:
            del self._logins[connection.login]
        if self._waiting:
            self._begin_waiting()

    def _begin_waiting(self) -> None:
        while self._waiting and not self._is_full:
            self._begin(self._waiting.popleft())

    # --- Deadlines ----------------------------------------------------------------------------------------

    def _arm(self) -> None:
        if self._sweeping is None and (self._open or self._connecting or self._waiting):
            self._sweeping = self.clock.callLater(self._sweep_every_s, self._sweep)

    def _sweep(self) -> None:
        """End what has taken too long, by absolute deadlines; look at the rest."""
        self._sweeping = None
        now_s = self.clock.seconds()
        for exchange in [each for each in self._connecting if each.connect_until_s <= now_s]:
            self._give_up(exchange, FailureKind.CONNECT, "no connection in time")
        for connection in list(self._open):
            carried = connection.exchange
            if carried is None:
                if connection.due_s <= now_s and connection.closing:
                    connection.stop()
                elif connection.due_s <= now_s:
                    connection.part()
            elif connection.due_s > now_s or carried.waits_for_client:
                carried.looked_at(connection)
            elif connection.proven:
                words = f"{carried.late} within {self._timeout_s:g} s"
                connection.cut(FailureKind.TIMEOUT, words)
            else:
                connection.cut(FailureKind.TLS, "no TLS in time")
        self._begin_waiting()
        self._arm()
