# ruff: noqa: N802 - Twisted's names
"""Reads that go straight through: asked of a route's upstream, and answered piece by piece.

Decides which reads are asked at all, and what a reader hears when the upstream fails. They
touch neither the log nor the engine: any node passes them on, with or without a quorum. Leaves
the heads to ``crowd/http/client``, and the way out to ``crowd/http/server/stream``.
``pass_through`` extends this proxy to every method.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.logger import Logger
from twisted.web.client import ResponseDone

from crowd.http.client.failure import FailureKind
from crowd.http.client.head import came_through, one_hop_less
from crowd.http.server import problems
from crowd.http.server.problems import problem_reply
from crowd.http.server.reply import NO_CONTENT, make_reply
from crowd.http.server.stream import Stream
from crowd.http.server.target import UNDELIVERABLE, is_deliverable
from crowd.model.errors import AttemptFailedError
from crowd.model.message import Message
from crowd.producers.claims import Claims

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from twisted.internet.defer import Deferred
    from twisted.python.failure import Failure

    from crowd.http.server.fields import Field
    from crowd.http.server.problems import Problem
    from crowd.http.server.proxies import Proxies
    from crowd.http.server.reply import Reply
    from crowd.http.server.request import Request
    from crowd.model.definition import RouteDefinition
    from crowd.producers.door.door import Door
    from crowd.producers.upstream import Upstream, Upstreams

_ALLOWED: Final = b"access-control-allow-origin"

HOPS_MAX: Final = 32
"""Nodes that a read may have come through: no real chain is as long, and the list is bounded."""

_PROBLEMS: Final[dict[str, Problem]] = {
    FailureKind.CONNECT: problems.UPSTREAM_UNREACHABLE,
    FailureKind.TLS: problems.UPSTREAM_UNREACHABLE,
    FailureKind.UNSIGNED: problems.UPSTREAM_UNREACHABLE,
    FailureKind.TIMEOUT: problems.UPSTREAM_TOO_SLOW,
    FailureKind.BROKEN: problems.UPSTREAM_BROKEN,
    FailureKind.MALFORMED: problems.UPSTREAM_MALFORMED,
    FailureKind.LARGE: problems.UPSTREAM_HEAD_TOO_LARGE,
    FailureKind.BUSY: problems.TOO_MANY_READS,
    FailureKind.LOOP: problems.LOOP,
    FailureKind.STOPPED: problems.DRAINING,
}
"""What a reader hears; not why exactly, as that would tell of the network behind."""


def origin_of_request(request: Request, proxies: Proxies | None) -> tuple[bytes, bytes]:
    """Return the client's address and the scheme that it used, as trusted proxies report them."""
    peer, scheme, kept = request.connection.client, request.connection.scheme, request.fields.kept
    if proxies is None:
        return peer, scheme
    return proxies.client(peer, kept), proxies.scheme(peer, kept, scheme)


class Through:
    """Makes the handlers of routes whose reads are passed on. In the reactor's thread."""

    methods: Final = ("GET", "HEAD", "OPTIONS")

    def __init__(self, upstreams: Upstreams, node: bytes) -> None:
        """Pass reads on as `node`, a name that is this process's alone."""
        self._upstreams = upstreams
        self._node = node

    def handler(
        self, route: RouteDefinition, proxies: Proxies | None = None, door: Door | None = None
    ) -> Callable[..., Any]:
        """Return the Klein handler of a route's reads; ValueError if its upstream is none.

        What `proxies` say of a reader's address is believed, as it is of a producer's. A page that may post
        by `door` may read, too, unless the upstream's answer says itself who may.
        """
        upstream = self._upstreams.of(route)
        allowed = ", ".join(sorted({*route.methods, *self.methods})).encode("ascii")
        ours = make_reply(NO_CONTENT, ((b"Allow", allowed),), b"")
        claims = Claims(proxies)

        def read(request: Request, **_: object) -> None:
            kept = request.fields.kept
            passage = Passage(upstream, () if door is None else door.shown(kept))
            headers = claims.true_fields(request, kept, request.connection.client)
            self.forward(request, headers, proxies, ours, passage, Stream(request, passage))

        return read

    def forward(
        self, request: Request, headers: list[Field], proxies: Proxies | None, ours: Reply,
        passage: Passage, stream: Stream,
    ) -> None:  # fmt: skip
        """Send a request upstream with `headers`, or respond why not. `ours` answers OPTIONS that end here."""
        reader = request.connection
        client, scheme = origin_of_request(request, proxies)
        came = came_through(request.raw_headers)
        kept = one_hop_less(headers) if request.method == b"OPTIONS" else tuple(headers)
        if not is_deliverable(request.uri):
            passage.refuse(stream, problem_reply(problems.BAD_TARGET, UNDELIVERABLE))
        elif kept is None:
            passage.refuse(stream, ours)
        elif self._node in came or len(came) >= HOPS_MAX:
            passage.fail(stream, AttemptFailedError(FailureKind.LOOP, "it was here before"))
        elif passage.acquire(stream):
            read = Message(request.method, request.uri, kept, request.body, 0, client, scheme)
            passage.begin(stream, read, (*came, self._node), reader)


class Passage:
    """One read on its way: a `stream.Source`, and who takes the upstream's body."""

    _log = Logger()
    _what = "a read of"  # in the log

    def __init__(self, upstream: Upstream, shown: tuple[Field, ...] = ()) -> None:
        """`shown` are the fields with which a browser shows an answer to the page that asked."""
        self._upstream = upstream
        self._shown = shown
        self._begun_s: float | None = None
        self._stream: Stream | None = None
        self._asked: Deferred[Any] | None = None
        self._response: Any = None
        self._told = False  # that it failed, and why

    def acquire(self, stream: Stream) -> bool:
        """Take a slot until `over`, or respond 503 and return False."""
        if self._upstream.full:
            self.fail(stream, AttemptFailedError(FailureKind.BUSY, "too many reads are in flight"))
            return False
        self._begun_s = self._upstream.begin()
        return True

    def begin(
        self, stream: Stream, message: Message, through: Sequence[bytes], reader: object
    ) -> None:
        """Send the request, and relay the response to `stream`."""
        self._stream = stream
        asked = self._asked = self._ask(message, through, reader)
        asked.addCallback(self._answered)
        asked.addErrback(self._failed)

    def _ask(self, message: Message, through: Sequence[bytes], reader: object) -> Deferred[Any]:
        return self._upstream.ask(message, through, reader)

    def refuse(self, stream: Stream, reply: Reply) -> None:
        """Answer without asking."""
        self._upstream.tally.answered(reply.status)
        stream.reply(reply, self._shown)

    def fail(self, stream: Stream, error: AttemptFailedError) -> None:
        """Answer that the read failed."""
        self._told = True
        self._upstream.tell(error, self._what)
        kind = _PROBLEMS[error.kind]
        self.refuse(stream, problem_reply(kind, retry_after_s=1 if kind.status == 503 else None))

    # --- The upstream's answer ------------------------------------------------------------------

    def _answered(self, response: Any) -> None:
        self._asked = None
        self._response = response
        self._upstream.tally.answered(response.code)
        stream = self._stream
        assert stream is not None, "an answer comes once"
        head = response.original.head
        if self._shown and not any(name.lower() == _ALLOWED for name, _ in head.fields):
            head = msgspec.structs.replace(head, fields=[*head.fields, *self._shown])
        stream.begin(head)

    def _failed(self, failure: Failure) -> None:
        self._asked = None
        stream, error = self._stream, failure.value
        if stream is None:  # whoever asked is gone, and this is the cancelling
            return
        if isinstance(error, AttemptFailedError):
            self.fail(stream, error)
            return
        self._log.failure("a read failed in an unforeseen way", failure)
        if self._response is None:
            self.refuse(stream, problem_reply(problems.INTERNAL))
        else:
            stream.cut()

    def makeConnection(self, transport: Any) -> None:
        """Do nothing: the answer is known."""

    def dataReceived(self, data: bytes) -> None:
        """Pass a piece of the body on."""
        if self._stream is not None:
            self._upstream.tally.body_bytes += len(data)
            self._stream.write(data)

    def connectionLost(self, reason: Failure) -> None:
        """Pass the body's end on: as an end only if it was whole."""
        stream = self._stream
        if stream is None:
            return
        if isinstance(reason.value, ResponseDone):
            stream.end()
            return
        if isinstance(reason.value, AttemptFailedError):
            self._told = True
            self._upstream.tell(reason.value, self._what)
        stream.cut()

    # --- The stream's calls (`stream.Source`) ---------------------------------------------------

    def go(self) -> None:
        """Take the body."""
        self._response.deliverBody(self)

    def pauseProducing(self) -> None:
        """Do not read the upstream's connection."""
        self._response.original.pauseProducing()

    def resumeProducing(self) -> None:
        """Read it again."""
        self._response.original.resumeProducing()

    def over(self, *, whole: bool) -> None:
        """Give the place back; end what is still under way."""
        asked, self._asked = self._asked, None
        self._stream = None
        if self._begun_s is not None:
            self._upstream.finish(self._begun_s)
        if whole:
            return
        if not self._told:
            self._upstream.tally.failed(FailureKind.GONE)
        if asked is not None:
            asked.cancel()
        elif self._response is not None:
            self._response.original.stopProducing()
