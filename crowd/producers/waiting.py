"""Producers that wait for what the consumer says: by ``Prefer: wait=N`` (RFC 7240, section 4.3), a condition, or route.

A conditional write (RFC 9110, section 13) is there against lost updates, and only the consumer knows
whether it was done. So its producer waits without asking, and does not hear 200 before that.

Decides who may wait and for how long, and what a producer hears in the end: the consumer's own
answer, or the usual one with the place to ask. Leaves whether a message is accepted, which a wait
never changes, to `api`; and the waiting to `Waits`.
"""

from __future__ import annotations

from functools import partial
from math import ceil
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from crowd.delivery.client_response import LOST, NO_MEMORY, unavailable
from crowd.http.server.problems import DEAD_LETTER, problem_reply
from crowd.http.server.reply import make_reply
from crowd.model.message import ANSWER_MARK, ConsumerId, wait_mark
from crowd.producers.large_response import CHUNK_BYTES, LargeResponses
from crowd.producers.messages import MESSAGES
from crowd.producers.prefer import read_wait

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping

    from twisted.internet.defer import Deferred

    from crowd.delivery.awaited import State
    from crowd.http.server.fields import Field
    from crowd.http.server.reply import Reply
    from crowd.http.server.request import Request
    from crowd.model.clock import Clock
    from crowd.model.message import Position, RouteId

_STATE: Final = b"Crowd-State"
_CORS: Final = b"access-control-"
"""What a consumer says to browsers is dropped where the route's door says it."""

GONE_S: Final = 3.0
"""How long a producer waits on who sends no more: as long as a read's reader (`WebLimits.gone_s`)."""

CONDITIONAL_S: Final = 10
"""How long a conditional write waits on a route without waits: an API that is up has answered by then, and
clients and balancers mostly wait for 30 seconds and more."""

_RESET: Final = 205
"""Its answer has no content (RFC 9110, 15.3.6), whatever a consumer sends."""


class AwaitedEnding(Protocol):
    """How a message ended for the consumer that is waited for."""

    @property
    def state(self) -> State:
        """The message's state; ``unknown`` while its request is still in flight."""

    @property
    def status(self) -> int:
        """Of the answer that is passed back; 0 if none is."""

    @property
    def headers(self) -> tuple[Field, ...]:
        """Its end-to-end fields, without its length."""

    @property
    def body(self) -> bytes:
        """Its body."""


class Waits(Protocol):
    """Who knows what consumers answer. All calls in the reactor's thread."""

    def consumer_of(self, route: RouteId) -> ConsumerId | None:
        """Return the consumer that is waited for on a route, or None without any."""

    def wait(self, position: Position, consumer: ConsumerId, within_s: float) -> Deferred[Any]:
        """Fire with the message's `AwaitedEnding`, or None if that is not known in time. Never fails."""

    def leave(self, position: Position, consumer: ConsumerId, ended: Deferred[Any]) -> None:
        """End a wait whose producer is gone. `ended`, of `wait`, does not fire any more."""


class Wait(NamedTuple):
    """One producer's wait: for whom (nobody, if no consumer takes the route), and how long.

    ``preferred``: it asked for that. ``conditional``: its message is a conditional write. Who is
    neither waits because of the route.
    """

    consumer: ConsumerId | None
    within_s: int
    preferred: bool
    conditional: bool
    own: bool = False
    """Whether the route has ``answer = "upstream"``."""

    def applied(self) -> tuple[Field, ...]:
        """Return the field that says for how long the producer waits, if it asked."""
        return ((b"Preference-Applied", b"wait=%d" % self.within_s),) if self.preferred else ()

    def is_done(self, ending: AwaitedEnding | None) -> bool:
        """Tell whether a producer that is not told the consumer's answer may hear 200."""
        return not self.conditional or (ending is not None and ending.state == "delivered")


class Producer:
    """Whether the producer of a request is still there. To be made before anything is awaited.

    A wait of one that is gone would keep its place among the others until its time is over. Who closes
    his connection, and who only sends no more, look alike: his wait ends soon, and he is answered.
    """

    __slots__ = ("_clock", "_ended", "_leave", "is_gone")

    def __init__(self, request: Request, clock: Clock) -> None:
        self.is_gone = False
        self._clock = clock
        self._ended: Deferred[Any] | None = None
        self._leave: Callable[[Deferred[Any]], None] | None = None
        request.lost = self._lost
        request.half_closed = self._half_closed

    def begin(self, ended: Deferred[Any], leave: Callable[[Deferred[Any]], None]) -> None:
        """Take note of the wait that `ended` ends, or `leave`, after which it does not fire."""
        self._ended, self._leave = ended, leave

    def _lost(self) -> bool:
        self.is_gone = True
        if self._ended is None or self._leave is None or self._ended.called:
            return False
        self._leave(self._ended)
        return True

    def _half_closed(self) -> None:
        self._clock.callLater(GONE_S, self._give_up)

    def _give_up(self) -> None:
        if self._lost() and self._ended is not None:
            self._ended.callback(None)


class Waiting:
    """The waits on a node's routes: `within_s` are the longest ones, by the routes' paths.

    On those in `own`, which have one, all producers wait: their answer is the consumer's own.
    """

    def __init__(
        self, waits: Waits, within_s: Mapping[str, float], clock: Clock, own: Container[str] = ()
    ) -> None:
        self.own = own
        self._clock = clock
        self._waits = waits
        self._within_s = within_s
        self._large = LargeResponses(clock)

    def may_wait(self, path: str) -> bool:
        """Return whether clients of a route can get the consumer's response."""
        return path in self._within_s

    def begin(
        self, path: str, route: RouteId, kept: list[Field], *, conditional: bool
    ) -> tuple[Wait | None, list[Field]]:
        """Return what the producer would wait for, and the fields that are stored of its request.

        On a route without waits all travels on as it came.
        """
        longest_s = self._within_s.get(path)
        asked_s, rest = (None, kept) if longest_s is None else read_wait(kept)
        is_own = path in self.own
        if asked_s is None and not (conditional or is_own):
            return None, kept
        within_s = CONDITIONAL_S if longest_s is None else ceil(longest_s)
        if asked_s is not None:
            within_s = min(asked_s, within_s)
        consumer = self._waits.consumer_of(route) if within_s else None
        if consumer is not None:
            rest = [*rest, *((ANSWER_MARK,) if is_own else ()), wait_mark(consumer)]
        return Wait(consumer, within_s, asked_s is not None, conditional, is_own), rest

    def usual(self, ending: AwaitedEnding | None, wait: Wait, name: bytes) -> tuple[Field, ...]:
        """Return the fields of the usual answer to a producer that waited; `name` is the id.

        Who did not ask for anything is not told where to ask: its client may take any ``Location`` for
        the API's.
        """
        state = (_STATE, b"accepted" if ending is None else ending.state.encode("ascii"))
        if not (wait.preferred or wait.conditional):
            return (state,)
        return (
            state,
            *wait.applied(),
            (b"Location", MESSAGES.encode("ascii") + name),
        )

    def pass_back(
        self, request: Request, ending: AwaitedEnding, wait: Wait, extra: tuple[Field, ...],
        *, for_browsers: bool,
    ) -> bool:  # fmt: skip
        """Send the API's response, or the error that replaces it; return False if crowd's own applies."""
        if not ending.status and ending.state == "dead" and wait.own:
            request.reply(problem_reply(DEAD_LETTER), ((_STATE, b"dead"), *extra))
            return True
        if not ending.status and ending.state == "rejected":
            ending = unavailable("rejected", LOST)
        if not ending.status:
            return False
        reply = passed_back(ending, wait, for_browsers=for_browsers)
        if len(reply.body) > CHUNK_BYTES:
            if self._large.send(request, reply, extra):
                return True
            error = unavailable(ending.state, NO_MEMORY)
            reply = passed_back(error, wait, for_browsers=for_browsers)
        request.reply(reply, extra)
        return True

    def producer(self, request: Request) -> Producer:
        """Return whose request it is, as `wait` wants to know."""
        return Producer(request, self._clock)

    def wait(
        self, wait: Wait, position: Position, request: Request, producer: Producer
    ) -> Deferred[Any] | None:
        """Wait for the consumer; None if there is nothing to wait for, or nobody who waits.

        The message is stored, so the request need not hold its body any longer. The Deferred does
        not fire once the producer is gone.
        """
        if wait.consumer is None or producer.is_gone:
            return None
        request.connection.release(request)
        ended = self._waits.wait(position, wait.consumer, wait.within_s)
        producer.begin(ended, partial(self._waits.leave, position, wait.consumer))
        return ended


def passed_back(ending: AwaitedEnding, wait: Wait, *, for_browsers: bool) -> Reply:
    """Return a consumer's answer as its producer hears it.

    `for_browsers`: the route's door says itself what browsers are to know.
    """
    headers = [
        field
        for field in ending.headers
        if not (for_browsers and field[0].lower().startswith(_CORS))
    ]
    headers += wait.applied()
    headers.append((_STATE, b"accepted" if ending.state == "unknown" else ending.state.encode()))
    body = b"" if ending.status == _RESET else ending.body
    return make_reply(ending.status, tuple(headers), body)
