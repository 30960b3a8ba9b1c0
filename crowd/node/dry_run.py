"""Dry run of one request through a node's HTTP server, routes and admission checks.

The request passes through the same objects as on a node. Only their dependencies differ: the
connection is a buffer, the log is a list, an upstream never connects, and the clock is not a
reactor. Nothing here can therefore open a socket or store a message.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from crowd.http.server.channel import HTTPChannel
from crowd.http.server.listener import HTTPChannelFactory
from crowd.ledger.consumers import ALL_ROUTES
from crowd.model.command import FORMAT
from crowd.model.header_classes import FRAMING
from crowd.model.idempotency import KEY_ID_BYTES, BulkRequestResult, unpack_idempotency_keys
from crowd.model.message import MessageIdCodec, Position, RouteId, decode_message
from crowd.producers.chained_deliveries import ChainFacts
from crowd.producers.guard_gaps import open_methods, open_routes_within
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder, per_process_limits
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.status_api import NotFoundReason
from crowd.waiting.client import ConsumerResponseRelay

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.configuration import Configuration
    from crowd.http.server.headers import Header
    from crowd.model.message import Message
    from crowd.producers.route_matcher import RouteMatcher
    from crowd.producers.router import KleinRouter

SAMPLE_IDS: Final = MessageIdCodec("00000000")
SAMPLE_ROUTE: Final = RouteId(1)

_FRAMING_HEADERS: Final = FRAMING | {b"expect"}


class DryRunRequest(NamedTuple):
    method: bytes
    target: bytes
    headers: Sequence[Header]
    body: bytes
    client: str = "127.0.0.1"
    over_tls: bool = False

    def serialize(self) -> bytes:
        """Return the request as HTTP/1.1, framed by its Content-Length."""
        headers = [each for each in self.headers if each[0].lower() not in _FRAMING_HEADERS]
        if self.body:
            headers.append((b"Content-Length", b"%d" % len(self.body)))
        lines = b"".join(b"%b: %b\r\n" % each for each in headers)
        return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (self.method, self.target, lines, self.body)


class AcceptedMessage(NamedTuple):
    """A message that a node would store. Messages with equal `deduplication_key` are duplicates."""

    message: Message
    deduplication_key: bytes = b""


class DryRunResult(NamedTuple):
    """What a node would do with a request.

    `route` is empty if none matches. `status` is None if the route's upstream would respond.
    """

    route: str
    status: int | None
    response_body: bytes
    messages: list[AcceptedMessage]


def dry_run_request(
    configuration: Configuration, request: DryRunRequest, *, skips_authentication: bool = False
) -> DryRunResult:
    """Handle `request` like a node of a healthy cluster. Raises ConfigurationError."""
    clock, log, upstream = Clock(), _MemoryLog(), _UnconnectedEndpoint()
    checked = _without_authentication(configuration) if skips_authentication else configuration
    router = _build_router(checked, clock, log, upstream)
    if skips_authentication:
        # Authentication also decides a request's route: /Leads follows the key of /leads.
        router.use_matcher(build_matcher(configuration))
    server = HTTPChannelFactory(clock, router, per_process_limits(configuration), time.time)
    channel, transport = HTTPChannel(server), _MemoryTransport(request)
    channel.makeConnection(transport)  # type: ignore[no-untyped-call]  # Twisted's
    channel.dataReceived(request.serialize())
    clock.advance(0)  # responses are flushed in the next reactor iteration
    head, _, body = transport.written.partition(b"\r\n\r\n")
    assert head or upstream.is_requested, "a request is answered or proxied"
    status = int(head.split()[1]) if head else None
    return DryRunResult(router.route_of(request.method, request.target), status, body, log.messages)


class GuardGaps(NamedTuple):
    """By guarded route: its open methods with the routes that serve them, and its open subroutes."""

    open_methods: dict[str, dict[str, str]]
    open_routes: dict[str, list[str]]


def build_matcher(configuration: Configuration) -> RouteMatcher:
    return _build_router(configuration, Clock(), _MemoryLog(), _UnconnectedEndpoint()).matcher


def find_guard_gaps(configuration: Configuration) -> GuardGaps:
    matcher = build_matcher(configuration)
    paths = [each.path for each in (*configuration.routes, *configuration.pass_through)]
    guarded = [
        each.path for each in configuration.policies if each.requires_auth or each.allow_from
    ]
    return GuardGaps(
        {each: found for each in guarded if (found := open_methods(matcher, each))},
        {each: inner for each in guarded if (inner := open_routes_within(matcher, each, paths))},
    )


def _build_router(
    configuration: Configuration, clock: Clock, log: _MemoryLog, upstream: _UnconnectedEndpoint
) -> KleinRouter:
    upstreams = UpstreamRegistry(clock, 1, b"dry-run", lambda *_: upstream)
    backend = RequestHandlerDependencies(log, log, partial(ConsumerResponseRelay, log))
    builder = RouterBuilder(backend, upstreams, uses_helper_process=False)
    return builder.build_router(_without_upstream_credentials(configuration))


def _without_authentication(configuration: Configuration) -> Configuration:
    """Return `configuration` with routes that require no API key, signature, certificate or token."""
    policies = tuple(
        replace(each, keys=(), signature=None, certificates=(), jwt=None)
        for each in configuration.policies
    )
    return replace(configuration, policies=policies)


def _without_upstream_credentials(configuration: Configuration) -> Configuration:
    """Drop the routes' options, so that an upstream's secrets need not exist on this machine."""
    return replace(
        configuration,
        routes=tuple(replace(each, options=()) for each in configuration.routes),
        pass_through=tuple(replace(each, options=()) for each in configuration.pass_through),
    )


class _MemoryLog:
    """A `MessageLog` that knows no earlier message, and has no consumer to wait for."""

    message_id_codec = SAMPLE_IDS
    log_format_version = FORMAT
    awaits_first_check = False
    closed_paths = frozenset[str]()
    route_masks = (("", ALL_ROUTES),)  # the report names the consumers
    chain_facts = ChainFacts()

    def __init__(self) -> None:
        self.messages: list[AcceptedMessage] = []

    def route_id(self, _path: str, /) -> RouteId:
        return SAMPLE_ROUTE

    def accept(
        self, _route: RouteId, encoded: bytes, digests: bytes, _received_s: float, /
    ) -> Deferred[Any]:
        self.messages = [AcceptedMessage(decode_message(encoded), digests[:KEY_ID_BYTES])]
        return succeed(Position(1))

    def accept_bulk_request(
        self, _route: RouteId, encoded: Sequence[bytes], keys: bytes, _received_s: float, /
    ) -> Deferred[BulkRequestResult]:
        key_by_offset = {
            offset: digest[:KEY_ID_BYTES]
            for first, count, digest, _ in unpack_idempotency_keys(keys)
            for offset in range(first, first + count)
        }
        self.messages = [
            AcceptedMessage(decode_message(each), key_by_offset.get(offset, b""))
            for offset, each in enumerate(encoded)
        ]
        return succeed(BulkRequestResult(Position(1), len(encoded)))

    def find_status(self, _position: Position, /) -> Deferred[Any]:
        return succeed(NotFoundReason.UNKNOWN)

    def consumer_to_wait_for(self, _route: RouteId, /) -> None:
        return None

    def wait_for_delivery_result(self, *_: object) -> Deferred[Any]:
        return succeed(None)

    def report_client_closed(self, *_: object) -> None:
        """Do nothing: there is no leader."""

    def cancel_delivery_wait(self, *_: object) -> None:
        """Do nothing: every wait has already ended."""


class _UnconnectedEndpoint:
    """A `ClientEndpoint` that only records that a connection was requested."""

    authority = "upstream"
    is_requested = False

    def connect(self, _factory: Any, /) -> Deferred[Any]:
        self.is_requested = True
        return Deferred()


class _MemoryTransport:
    """The part of Twisted's transport interface that `HTTPChannel` uses."""

    def __init__(self, request: DryRunRequest) -> None:
        self.host, self.over_tls = request.client, request.over_tls
        self.written = b""

    def getPeer(self) -> _MemoryTransport:  # noqa: N802  Twisted's name
        return self

    def write(self, data: bytes) -> None:
        self.written += data

    def _ignore(self, *_: object) -> None:
        """Do nothing: a buffer needs no flow control, and stays readable when closed."""

    registerProducer = unregisterProducer = pauseProducing = resumeProducing = _ignore  # noqa: N815
    loseConnection = abortConnection = _ignore  # noqa: N815
