# ruff: noqa: N802 - Twisted's names
"""In-memory producer server: real channel, router and handlers; fake message log and clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import httptools
import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.ledger.consumers import ALL_ROUTES
from crowd.ledger.message_status import MessageStatus, PerConsumerStatus
from crowd.model.definition import RouteDefinition
from crowd.model.message import (
    ConsumerId,
    Message,
    MessageIdCodec,
    Position,
    RouteId,
    decode_message,
)
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.api import ProducerAPI
from crowd.producers.chained_deliveries import ChainFacts
from crowd.producers.handshakes import challenge_responders_by_route
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.replies import replies_by_route
from crowd.producers.route_admission import AdmissionChecksByRoute, RejectionCounters
from crowd.producers.router import KleinRouter
from crowd.producers.status_api import MessageStatusAPI, NotFoundReason
from crowd.waiting.client import ConsumerResponseRelay
from tests.unit.http.client.rig import Endpoint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.config.policy import AdmissionPolicy
    from crowd.http.server.channel import HTTPChannel
    from crowd.http.server.trusted_proxies import TrustedProxies
    from crowd.model.idempotency import BulkRequestResult

READS_MAX = 4
WALL_S = 1_753_228_800.0  # Wed, 23 Jul 2025 00:00:00 GMT
ROUTES = (
    RouteDefinition("/leads", ("POST", "PUT"), "refuse", None),
    RouteDefinition("/any/<path:rest>", ("POST",), "refuse", None),
    RouteDefinition("/api/<path:rest>", ("POST",), "proxy", "http://upstream.test:8080"),
)


class FakeMessageLog:
    """Fake log that replies on demand; `submitted` holds each message and its Deferred."""

    message_id_codec = MessageIdCodec("0123abcd")
    log_format_version = 1
    closed_paths = frozenset()
    route_masks = (("sink", ALL_ROUTES),)
    chain_facts = ChainFacts()

    def __init__(self) -> None:
        self.routes = {route.path: RouteId(number) for number, route in enumerate(ROUTES, 1)}
        self.submitted: list[tuple[RouteId, bytes, Deferred[Position]]] = []
        self.digests: list[bytes] = []
        self.keys: list[bytes] = []
        self.received_s: list[float] = []
        self.groups: list[list[Message]] = []
        self._bulk_results: list[Deferred[BulkRequestResult]] = []
        self.accepted_count = 0

    def route_id(self, path: str) -> RouteId | None:
        return self.routes.get(path)

    def accept(
        self, route: RouteId, stored: bytes, digests: bytes, received_s: float
    ) -> Deferred[Position]:
        accepted: Deferred[Position] = Deferred()
        self.digests.append(digests)
        self.received_s.append(received_s)
        self.submitted.append((route, stored, accepted))
        return accepted

    def accept_bulk_request(
        self, _: RouteId, stored: Sequence[bytes], keys: bytes, received_s: float
    ) -> Deferred[BulkRequestResult]:  # fmt: skip
        accepted: Deferred[BulkRequestResult] = Deferred()
        self.keys.append(keys)
        self.received_s.append(received_s)
        self.groups.append([decode_message(one) for one in stored])
        self._bulk_results.append(accepted)
        return accepted

    def finish_bulk(self, number: int, outcome: BulkRequestResult | Exception) -> None:
        """Resolve the group at index `number` of `groups` with `outcome`."""
        accepted = self._bulk_results[number]
        step = accepted.errback if isinstance(outcome, Exception) else accepted.callback
        step(outcome)

    @property
    def messages(self) -> list[Message]:
        return [decode_message(stored) for _, stored, _ in self.submitted]

    def accept_all(self) -> None:
        while self.accepted_count < len(self.submitted):
            self.accepted_count += 1
            self.submitted[self.accepted_count - 1][2].callback(Position(self.accepted_count))

    def accept_one(self, index: int) -> None:
        """Accept the message at index `index` of `submitted`, with position `index + 1`."""
        self.submitted[index][2].callback(Position(index + 1))


class FakeWaits:
    """Fake response waits for consumer 7, which the test resolves manually.

    `requests` holds each wait and its Deferred; `left` holds the waits that producers abandoned.
    """

    def __init__(self) -> None:
        self.consumer: ConsumerId | None = ConsumerId(7)
        self.requests: list[tuple[Position, ConsumerId, float, Deferred[Any]]] = []
        self.left: list[tuple[Position, ConsumerId, Deferred[Any]]] = []

    def consumer_to_wait_for(self, route: RouteId) -> ConsumerId | None:
        del route
        return self.consumer

    def wait_for_delivery_result(
        self, position: Position, consumer: ConsumerId, within_s: float, _fingerprint: bytes
    ) -> Deferred[Any]:
        ended: Deferred[Any] = Deferred()
        self.requests.append((position, consumer, within_s, ended))
        return ended

    def report_client_closed(self, position: Position, consumer: ConsumerId) -> None:
        """Do nothing: there is no leader."""

    def cancel_delivery_wait(
        self, position: Position, consumer: ConsumerId, ended: Deferred[Any]
    ) -> None:
        self.left.append((position, consumer, ended))


class FakeStatuses:
    """Fake status lookup: positions 1 to 9 on ``/leads``, of which 1 and 2 are released."""

    message_id_codec = FakeMessageLog.message_id_codec
    route = "/leads"

    def find_status(self, position: Position) -> Deferred[MessageStatus | NotFoundReason]:
        if not 0 < position <= 9:
            return succeed(NotFoundReason.UNKNOWN)
        if position <= 2:
            return succeed(NotFoundReason.COMPACTED)
        consumers = (
            PerConsumerStatus("rest-api", "dead", 3),
            PerConsumerStatus("audit", "delivered"),
        )
        return succeed(MessageStatus(position, self.route, "dead", consumers))


class Transport(StringTransport):
    """Twisted's test transport, extended to record aborts, half-closes and writes."""

    def __init__(self) -> None:
        super().__init__(peerAddress=IPv4Address("TCP", "192.0.2.7", 4711))
        self.aborted = False
        self.half_closed = False
        self.writes = 0

    def write(self, data: bytes) -> None:
        self.writes += 1
        super().write(data)

    def abortConnection(self) -> None:
        self.aborted = True

    def loseWriteConnection(self) -> None:
        self.half_closed = True


class ResponseReader:
    """Parses responses with llhttp, so that invalid HTTP fails the test."""

    def __init__(self) -> None:
        self.all: list[SimpleNamespace] = []
        self._parser = httptools.HttpResponseParser(self)

    def feed(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_message_begin(self) -> None:
        self._headers: list[tuple[bytes, bytes]] = []
        self._body = b""

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers.append((name, value))

    def on_body(self, data: bytes) -> None:
        self._body += data

    def on_message_complete(self) -> None:
        status = self._parser.get_status_code()
        self.all.append(
            SimpleNamespace(
                status=status,
                headers=self._headers,
                fields={name.lower(): value for name, value in self._headers},
                body=self._body,
            )
        )


class Producer:
    """The producer's side of one connection."""

    def __init__(self, channel: HTTPChannel) -> None:
        self.channel = channel
        self.transport = Transport()
        self._read = ResponseReader()
        channel.makeConnection(self.transport)

    def send(self, data: bytes) -> None:
        """Send `data` in chunks of 64 KiB, the most that a TCP transport reads at once."""
        for start in range(0, len(data), 65536):
            self.channel.dataReceived(data[start : start + 65536])

    def pop_written(self) -> bytes:
        """Return the bytes received since the last call."""
        data: bytes = self.transport.value()
        self.transport.clear()
        return data

    @property
    def responses(self) -> list[SimpleNamespace]:
        self._read.feed(self.pop_written())
        return self._read.all

    @property
    def statuses(self) -> list[int]:
        return [response.status for response in self.responses]

    @property
    def is_paused(self) -> bool:
        return self.transport.producerState == "paused"

    @property
    def is_ending(self) -> bool:
        return self.transport.disconnecting or self.transport.half_closed or self.transport.aborted


class InMemoryServer:
    """A node's producer-facing server, built on fakes."""

    def __init__(
        self,
        limits: HTTPServerLimits,
        policies: Sequence[AdmissionPolicy] = (),
        routes: Sequence[tuple[str, tuple[str, ...]]] = (),
        proxies: TrustedProxies | None = None,
    ) -> None:
        self.clock = Clock()
        self.waits = FakeWaits()
        self.status_source = FakeStatuses()
        self.message_log = FakeMessageLog()
        self.endpoint = Endpoint()
        self.upstreams = UpstreamRegistry(
            self.clock, READS_MAX, b"thisnode", lambda *_: self.endpoint
        )
        self.counters = RejectionCounters()
        admission_checks = {
            policy.path: RouteAdmissionChecker(policy)
            for policy in policies
            if not policy.admits_every_request
        }
        self.admissions = AdmissionChecksByRoute(
            admission_checks, self.wall_us, self.clock.seconds, self.counters, proxies
        )
        definitions = [RouteDefinition(*route, "refuse", None) for route in routes] or ROUTES
        waits = {policy.path: policy.wait_s for policy in policies if policy.wait_s}
        paths = {route.path for route in definitions}
        own = {policy.path for policy in policies if policy.answer == "upstream"}
        pages = MessageStatusAPI(self.status_source, paths, self.admissions, waits.keys() - own)
        replies = replies_by_route(definitions, policies)
        self.producer_api = ProducerAPI(
            self.message_log, definitions, self.wall_us, self.upstreams, self.admissions,
            ConsumerResponseRelay(self.waits, waits, self.clock, own), pages, replies,
            challenge_responders_by_route(policies, self.clock.seconds),
        )  # fmt: skip
        self.router = KleinRouter(self.producer_api.app, (), self.admissions, replies)
        self.producers = HTTPChannelFactory(
            self.clock, self.router, limits, lambda: WALL_S + self.clock.seconds()
        )
        self.producers.start()

    def wall_us(self) -> int:
        return int((WALL_S + self.clock.seconds()) * 1_000_000)

    def connect(self) -> Producer:
        channel = self.producers.buildProtocol(None)
        assert channel is not None
        return Producer(channel)

    def turn(self) -> None:
        """Run one reactor iteration."""
        self.clock.advance(0)

    def wait(self, wait_s: float) -> None:
        """Advance the clock past `wait_s` in steps of the timeout sweep interval."""
        for _ in range(int(wait_s / 0.5) + 1):
            self.clock.advance(0.5)


@pytest.fixture(scope="session")
def make_server():
    """Return a factory for in-memory servers with the given policies, routes and limits."""
    return lambda policies=(), routes=(), proxies=None, **limits: InMemoryServer(
        HTTPServerLimits(**limits), policies, routes, proxies
    )


@pytest.fixture
def server(make_server):
    return make_server()


@pytest.fixture
def post():
    """Return a function that builds the bytes of a POST request."""

    def make(target: bytes = b"/leads", body: bytes = b"", *headers: bytes) -> bytes:
        lines = [b"POST %s HTTP/1.1" % target, b"Host: crowd.test", *headers]
        lines.append(b"Content-Length: %d" % len(body))
        return b"\r\n".join([*lines, b"", body])

    return make
