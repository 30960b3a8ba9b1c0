# ruff: noqa: N802 - Twisted's names
"""Golden test of responses and stored messages over real sockets, against contract.txt.

``python -m tests.unit.http.server.test_contract`` regenerates that file for review.
"""

from __future__ import annotations

import gzip
import tempfile
import time
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.internet import defer, endpoints, protocol, reactor, task
from twisted.trial.unittest import TestCase

from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy, CertificatePolicy, CorsPolicy
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory, ProducerListener
from crowd.ledger.message_status import MessageStatus, PerConsumerStatus
from crowd.model.definition import RouteDefinition, TlsFiles
from crowd.model.errors import (
    BacklogFullError,
    DrainingError,
    KeyReusedError,
    NoQuorumError,
    OutcomeUnknownError,
)
from crowd.model.idempotency import BulkRequestResult, DuplicateOfStoredMessage
from crowd.model.message import ConsumerId, MessageIdCodec, Position, RouteId, decode_message
from crowd.peers.certificates import create_cluster_ca, create_node_certificate
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.api import ProducerAPI
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.route_admission import AdmissionChecksByRoute
from crowd.producers.router import KleinRouter
from crowd.producers.status_api import MessageStatusAPI, NotFoundReason
from crowd.sockets.tls import make_certificate_options, read_certificates, read_private_key
from crowd.waiting.client import ConsumerResponseRelay
from crowd.waiting.table import WaitingClientResult

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class ContractMessageLog:
    """Fake log that replies in the next reactor iteration, with an outcome chosen by the body."""

    message_id_codec = MessageIdCodec("0123abcd")
    log_format_version = 1
    closed_paths = frozenset()
    errors = (
        BacklogFullError, DrainingError, KeyReusedError, NoQuorumError, OutcomeUnknownError
    )  # fmt: skip

    def __init__(self) -> None:
        self.stored: list[bytes] = []
        self.digests: list[bytes] = []

    def route_id(self, path: str) -> RouteId | None:
        return None if path == "/new" else RouteId(1)

    def accept(
        self, _: RouteId, stored: bytes, digests: bytes, received_s: float
    ) -> defer.Deferred[Position]:
        self.stored.append(stored)
        self.digests.append(digests)
        accepted: defer.Deferred[Position] = defer.Deferred()
        body = decode_message(stored).body
        outcome: Any = Position(7)
        for error in self.errors:
            if error.__name__.encode() == body:
                outcome = error("test reason")
        if body == b"known":
            outcome = DuplicateOfStoredMessage(Position(3))
        if body == b"a defect":
            outcome = RuntimeError("test reason")
        step = accepted.errback if isinstance(outcome, Exception) else accepted.callback
        reactor.callLater(0, step, outcome)
        return accepted

    def accept_bulk_request(
        self, _: RouteId, stored: Sequence[bytes], keys: bytes, received_s: float
    ) -> defer.Deferred[BulkRequestResult]:
        self.stored.extend(stored)
        self.digests.append(keys)
        accepted: defer.Deferred[BulkRequestResult] = defer.Deferred()
        outcome: Any = BulkRequestResult(Position(7), len(stored), ((1, 1, 3),) if keys else ())
        if decode_message(stored[0]).body == b'"KeyReusedError"':
            outcome = KeyReusedError("test reason")
        step = accepted.errback if isinstance(outcome, Exception) else accepted.callback
        reactor.callLater(0, step, outcome)
        return accepted


class Waits:
    """Fake that ends each wait in the next reactor iteration, every second one with no result."""

    def __init__(self) -> None:
        self.late = False

    def consumer_to_wait_for(self, _: RouteId) -> ConsumerId:
        return ConsumerId(3)

    def wait_for_delivery_result(
        self, _: Position, __: ConsumerId, ___: float, ____: bytes
    ) -> defer.Deferred[WaitingClientResult | None]:
        ended: defer.Deferred[WaitingClientResult | None] = defer.Deferred()
        self.late = not self.late
        headers = ((b"Content-Type", b"a/b"), (b"Location", b"/made"), (b"ETag", b"x"))
        made = WaitingClientResult("delivered", 201, headers, b"made")
        reactor.callLater(0, ended.callback, made if self.late else None)
        return ended

    def report_client_closed(self, *_: object) -> None:
        """Do nothing: there is no leader."""

    def cancel_delivery_wait(self, *_: object) -> None:
        """Do nothing, because every wait ends promptly."""


class Statuses:
    """Fake status lookup with two known messages; earlier positions are released."""

    message_id_codec = MessageIdCodec("0123abcd")

    def find_status(self, position: Position) -> defer.Deferred[MessageStatus | NotFoundReason]:
        if not 0 < position <= 8:
            return defer.succeed(NotFoundReason.UNKNOWN)
        route = {7: "/leads", 8: "/keyed"}.get(position)
        known = (PerConsumerStatus("rest-api", "retrying", 2),)
        return defer.succeed(
            NotFoundReason.COMPACTED
            if route is None
            else MessageStatus(position, route, "retrying", known)
        )


class Client(protocol.Protocol):
    """Client that sends one request and collects bytes until the server closes."""

    def __init__(self, request: bytes) -> None:
        self.request = request
        self.data = b""
        self.done: defer.Deferred[bytes] = defer.Deferred()

    def connectionMade(self) -> None:
        self.transport.write(self.request)

    def dataReceived(self, data: bytes) -> None:
        self.data += data

    def connectionLost(self, reason: object = None) -> None:
        self.done.callback(self.data)


def _request(line: bytes, body: bytes = b"", *headers: bytes) -> bytes:
    lines = [line + b" HTTP/1.1", b"Host: crowd.test", b"Connection: close", *headers]
    return b"\r\n".join([*lines, b"Content-Length: %d" % len(body), b"", body])


KEY = b"Authorization: Bearer crowd_key"
PAGE = b"Origin: https://shop.example"
ASKS = b"Access-Control-Request-Method: POST"
POLICY = AdmissionPolicy(
    "/keyed",
    ("POST", "PUT"),
    keys=(ApiKeyPolicy("shop-a", (sha256(b"crowd_key").hexdigest(),)),),
    key_from=("bearer",),
    cors=CorsPolicy(("https://shop.example",), (), ("Crowd-Message-Id",), False, 600),
)

MANY = AdmissionPolicy("/many", ("POST", "PUT"), many=True, idempotency="event")
LINES = b"Content-Type: application/x-ndjson"

REQUESTS = {
    "a message": _request(b"POST /leads", b'{"shop": "a23m07b23"}', b"Content-Type: a/b"),
    "no body": _request(b"POST /leads"),
    "a query": _request(b"POST /leads?a=%2f&b=[1]|", b"x"),
    "a binary body": _request(b"PUT /leads", bytes(range(256)) * 50),
    "gzip": _request(b"POST /leads", b"x", b"Accept-Encoding: gzip"),
    "not gzip": _request(b"POST /leads", b"x", b"Accept-Encoding: gzip;q=0, *;q=0"),
    "a key": _request(b"POST /leads", b"x", b'Idempotency-Key: "a key"'),
    "a bare key": _request(b"POST /any/x?y", b"x", b"idempotency-key: a-key"),
    "a known key": _request(b"POST /leads", b"known", b"Idempotency-Key: k"),
    "a key with a comma": _request(b"POST /leads", b"x", b"Idempotency-Key: a, b"),
    "two keys": _request(b"POST /leads", b"x", b"Idempotency-Key: a", b"idempotency-key: a"),
    "chunked": (
        b"POST /leads HTTP/1.1\r\nHost: crowd.test\r\nConnection: close\r\n"
        b"Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    ),
    "hop-by-hop": _request(
        b"POST /leads", b"x", b"Keep-Alive: 5", b"Crowd-Why: x", b"TE: trailers"
    ),
    "part of a path": _request(b"POST /any/a%20b/c//d/", b"x"),
    "a slash more": _request(b"POST /leads/", b"x"),
    "an unknown route": _request(b"POST /nowhere", b"x"),
    "a route the ledger has not": _request(b"POST /new", b"x"),
    "another method": _request(b"DELETE /leads", b"x"),
    "a read": _request(b"GET /leads"),
    "options": _request(b"OPTIONS /leads"),
    "a fragment": _request(b"POST /any/a#b", b"x"),
    **{
        error.__name__: _request(b"POST /leads", error.__name__.encode())
        for error in ContractMessageLog.errors
    },
    "a defect": _request(b"POST /leads", b"a defect"),
    **{
        f"a read: {name}": _request(b"GET /api/" + name.encode())
        for name in ("sized", "chunked", "moved", "unchanged", "none", "late", "nonsense", "dies")
    },
    "a read: of the head": _request(b"HEAD /api/sized"),
    "a read: of options": _request(b"OPTIONS /api/none"),
    "a read: of options here": _request(b"OPTIONS /api/none", b"", b"Max-Forwards: 0"),
    "a read: in a loop": _request(b"GET /api/sized", b"", b"Crowd-Through: thisnode"),
    "a read: with a body": _request(b"GET /api/echo", b"abc", b"X-A: b"),
    "an API key": _request(b"POST /keyed", b"x", KEY, b"X-A: b"),
    "a page and a key": _request(b"POST /keyed", b"x", KEY, PAGE),
    "a page without a key": _request(b"POST /keyed", b"x", PAGE),
    "another key": _request(b"POST /keyed", b"x", b"Authorization: Bearer no"),
    "another page": _request(b"POST /keyed", b"x", KEY, b"Origin: http://other"),
    "a preflight": _request(b"OPTIONS /keyed", b"", PAGE, ASKS),
    "another page's preflight": _request(b"OPTIONS /keyed", b"", b"Origin: http://other", ASKS),
    "a wait": _request(b"POST /any/x", b"x", b"Prefer: wait=5, a"),
    "a wait in vain": _request(b"POST /any/x", b"late", b"Prefer: wait=5"),
    "a wait and a known key": _request(
        b"POST /any/x", b"known", b"Prefer: wait=5", b"Idempotency-Key: k"
    ),
    "a wait where nobody waits": _request(b"POST /leads", b"x", b"Prefer: wait=5"),
    "a wait that is refused": _request(b"POST /any/x", b"NoQuorumError", b"Prefer: wait=5"),
    "a message's state": _request(b"GET /.crowd/messages/0123abcd-0000000000000007"),
    "a state's head": _request(b"HEAD /.crowd/messages/0123abcd-0000000000000007"),
    "a state's options": _request(b"OPTIONS /.crowd/messages/0123abcd-0000000000000007"),
    "the status on a keyed route": _request(
        b"GET /.crowd/messages/0123abcd-0000000000000008", b"", KEY
    ),
    "a state without a key": _request(b"GET /.crowd/messages/0123abcd-0000000000000008"),
    "a state that is gone": _request(b"GET /.crowd/messages/0123abcd-0000000000000001"),
    "a state of nothing": _request(b"GET /.crowd/messages/0123abcd-0000000000000099"),
    "a message to what is crowd's own": _request(b"POST /.crowd/messages/x", b"x"),
    "what is not there of it": _request(b"POST /.crowd/x/y", b"x"),
    "many lines": _request(b"POST /many?x", b'{"a":1}\r\n[2]\n', LINES, b"X-A: b"),
    "many and gzip": _request(b"POST /many", b"1\n2", LINES, b"Accept-Encoding: gzip"),
    "an array": _request(b"POST /many", b" [1, [2]]", b"Content-Type: application/json"),
    "one of many": _request(b"POST /many", b'{"a": 1}', b"Content-Type: application/json"),
    "many of which one is bad": _request(b"POST /many", b"1\n{]\n3", LINES),
    "many that are none": _request(b"POST /many", b"\n", LINES),
    "many too many": _request(b"POST /many", b"1\n" * 5_000, LINES),
    "many under a key": _request(b"POST /many", b"1\n2\n", LINES, b"Idempotency-Key: k"),
    "many under another's key": _request(b"POST /many", b'"KeyReusedError"\n', LINES),
    "many in a coding": _request(b"POST /many", b"1\n", LINES, b"Content-Encoding: zstd"),
    "a batch of events": _request(
        b"POST /many",
        b'[{"id": "1", "source": "/"}, {"id": "2", "source": "/"}]',
        b"Content-Type: application/cloudevents-batch+json",
    ),
    "an event": _request(b"POST /many", b"x", b"ce-specversion: 1.0", b"ce-id: 1", b"ce-source: /"),
    "an event without a name": _request(b"POST /many", b"x", b"ce-specversion: 1.0"),
    "options on a keyed route": _request(b"OPTIONS /keyed"),
    "another method on a keyed route": _request(b"DELETE /keyed", b"x", PAGE),
}


def _tls_options(certificate: bytes, key: bytes, authority: bytes | None = None) -> Any:
    """Return TLS options that present `certificate` and verify peers if given `authority`."""
    asked = None if authority is None else read_certificates(authority)
    return make_certificate_options(read_certificates(certificate), read_private_key(key), asked)


UPSTREAM = {
    b"sized": [b"HTTP/1.1 200 OK\r\nETag: x\r\nContent-Type: a/b\r\nContent-Length: 3\r\n\r\nabc"],
    b"chunked": [
        b"HTTP/1.1 200 OK\r\nServer: it\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n",
        b"3\r\ndef\r\n", b"0\r\n\r\n",
    ],
    b"moved": [b"HTTP/1.1 301 Moved\r\nLocation: /else\r\nContent-Length: 0\r\n\r\n"],
    b"unchanged": [b"HTTP/1.1 304 Not Modified\r\nETag: x\r\n\r\n"],
    b"none": [b"HTTP/1.1 204 No Content\r\nAllow: GET\r\n\r\n"],
    b"late": [b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc", b"def"],
    b"nonsense": [b"it does not speak HTTP\r\n\r\n"],
    b"dies": [b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabc", b""],
}  # fmt: skip
"""The upstream's response fragments for each target; an empty one closes the connection."""


class Upstream(protocol.Protocol):
    """Upstream that sends the fragments in `UPSTREAM`, one per reactor iteration."""

    came = b""

    def dataReceived(self, data: bytes) -> None:
        self.came += data
        head, mark, body = self.came.partition(b"\r\n\r\n")
        target = head.split(b" ")[1].rpartition(b"/")[2]
        if not mark or (target == b"echo" and len(body) < 3):
            return
        self.came = b""
        echoed = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body
        pieces = list(UPSTREAM.get(target, [echoed]))
        if head.startswith(b"HEAD"):
            pieces[0] = pieces[0].partition(b"\r\n\r\n")[0] + b"\r\n\r\n"
        self.say(pieces)

    def say(self, pieces: list[bytes]) -> None:
        if not pieces:
            return
        if pieces[0]:
            self.transport.write(pieces[0])
            reactor.callLater(0.01, self.say, pieces[1:])
        else:
            self.transport.loseConnection()


CONTRACT = Path(__file__).with_name("contract.txt")
PRINTED_BYTES_MAX = 400


def _body(body: bytes) -> str:
    """Return the body as readable text, or its length and hash if it is long."""
    if len(body) > PRINTED_BYTES_MAX:
        return f"{len(body)} bytes, {sha256(body).hexdigest()[:16]}"
    return repr(body)[1:]


def _answer(data: bytes) -> list[str]:
    """Return a response's lines without Date and the Python-dependent reason phrase."""
    head, _, body = data.partition(b"\r\n\r\n")
    if b"Content-Encoding: gzip" in head:  # compressed size varies between libraries
        head = head.replace(b"Length: %d" % len(body), b"Length: as it is")
        body = gzip.decompress(body)
    status, *fields = head.decode().split("\r\n")
    return [status[9:12], *(each for each in fields if not each.startswith("Date: ")), _body(body)]


def _message(stored: bytes) -> list[str]:
    message = decode_message(stored)
    method, target, client, scheme = (
        each.decode() for each in (message.method, message.target, message.client, message.scheme)
    )
    fields = [f"    {name.decode()}: {value.decode()}" for name, value in message.headers]
    return [f"  {method} {target} of {client} by {scheme}", *fields, f"    {_body(message.body)}"]


async def record_transcript(later: Callable[..., object]) -> str:
    """Send `REQUESTS` in order; return a transcript of responses and stored messages.

    `later` registers a cleanup function.
    """
    message_log = ContractMessageLog()
    routes = tuple(
        RouteDefinition(path, ("POST", "PUT"), "refuse", None)
        for path in ("/leads", "/new", "/any/<path:rest>", "/keyed", "/many")
    )
    behind = await endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(
        protocol.Factory.forProtocol(Upstream)
    )
    later(behind.stopListening)
    url = f"http://127.0.0.1:{behind.getHost().port}"
    reads = RouteDefinition("/api/<path:rest>", ("POST",), "proxy", url)
    upstreams = UpstreamRegistry(reactor, 16, b"thisnode")
    later(upstreams.abort)
    admission_checks = {policy.path: RouteAdmissionChecker(policy) for policy in (POLICY, MANY)}
    admissions = AdmissionChecksByRoute(admission_checks, lambda: 0, time.monotonic)
    pages = MessageStatusAPI(Statuses(), {"/leads", "/keyed"}, admissions)
    producer_api = ProducerAPI(
        message_log, (*routes, reads), lambda: time.time_ns() // 1000, upstreams, admissions,
        ConsumerResponseRelay(Waits(), {"/any/<path:rest>": 9.0}, reactor), pages,
    )  # fmt: skip
    endpoint = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
    router = KleinRouter(producer_api.app, (), admissions)
    producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), time.time)
    listener = ProducerListener(reactor, [endpoint], producers, drain_s=2.0)
    listener.startService()
    later(listener.stopService)
    (port,) = await listener.listening
    transcript = []
    for name, request in REQUESTS.items():
        stored, keys = len(message_log.stored), len(message_log.digests)
        target = endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port)
        client = await endpoints.connectProtocol(target, Client(request))
        transcript += [f"# {name}", *_answer(await client.done)]
        for message in message_log.stored[stored:]:
            transcript += _message(message)
        transcript += [
            f"  key {sha256(key).hexdigest()[:16]}" for key in message_log.digests[keys:] if key
        ]
    return "\n".join([*transcript, ""])


class TestContract(TestCase):
    """Responses and stored messages match contract.txt."""

    def test_responses_and_stored_messages_match_contract(self):
        async def run() -> None:
            assert await record_transcript(self.addCleanup) == CONTRACT.read_text("utf-8")
            assert len(self.flushLoggedErrors(RuntimeError)) == 1

        return defer.Deferred.fromCoroutine(run())


class TestReadsOverTLS(TestCase):
    """Proxying of a large response with TLS on both sides, to a client that pauses."""

    def test_large_response_reaches_client_that_pauses(self):
        ours = create_cluster_ca("ours")
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        authority = Path(directory.name, "ca.pem")
        authority.write_bytes(ours[0])

        async def run() -> None:
            size = 4 << 20
            context = _tls_options(*create_node_certificate(*ours, "ours", "server", ["127.0.0.1"]))

            def listens() -> Any:
                plain = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
                return endpoints.wrapServerTLS(context, plain)

            UPSTREAM[b"long"] = [
                b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size + bytes(size)
            ]
            self.addCleanup(UPSTREAM.pop, b"long")
            behind = await listens().listen(protocol.Factory.forProtocol(Upstream))
            self.addCleanup(behind.stopListening)
            route = RouteDefinition(
                "/api/<path:rest>", (), "proxy", f"https://127.0.0.1:{behind.getHost().port}",
                proof=TlsFiles(authority=str(authority)),
            )  # fmt: skip
            upstreams = UpstreamRegistry(reactor, 16, b"thisnode")
            self.addCleanup(upstreams.abort)
            producer_api = ProducerAPI(ContractMessageLog(), (route,), lambda: 0, upstreams)
            producers = HTTPChannelFactory(
                reactor, KleinRouter(producer_api.app), HTTPServerLimits(), time.time
            )
            listener = ProducerListener(reactor, [listens()], producers, drain_s=2.0)
            listener.startService()
            self.addCleanup(listener.stopService)
            (port,) = await listener.listening
            target = endpoints.wrapClientTLS(
                make_certificate_options(),
                endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port),
            )
            reader = await endpoints.connectProtocol(target, Client(_request(b"GET /api/long")))
            for _ in range(5):
                reader.transport.pauseProducing()
                turn: defer.Deferred[None] = defer.Deferred()
                reactor.callLater(0.05, turn.callback, None)
                await turn
                reader.transport.resumeProducing()
                again: defer.Deferred[None] = defer.Deferred()
                reactor.callLater(0.01, again.callback, None)
                await again
            head, _, body = (await reader.done).partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 200 OK\r\n")
            assert body == bytes(size)
            assert upstreams.counters.in_flight == 0
            assert not any(upstreams.counters.failures.values())

        return defer.Deferred.fromCoroutine(run())


class TestListener(TestCase):
    """The listening service over real sockets."""

    def test_port_in_use_fails_listening(self):
        async def run() -> None:
            port = await endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(
                protocol.Factory()
            )
            self.addCleanup(port.stopListening)
            taken = endpoints.TCP4ServerEndpoint(
                reactor, port.getHost().port, interface="127.0.0.1"
            )
            router = KleinRouter(ProducerAPI(ContractMessageLog(), (), lambda: 0).app)
            producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), time.time)
            listener = ProducerListener(reactor, [taken], producers, drain_s=2.0)
            listener.startService()
            failed = None
            try:
                await listener.listening
            except Exception as error:  # noqa: BLE001 - any error type must be reported
                failed = error
            assert "listen" in str(failed).lower()
            await listener.stopService()

        return defer.Deferred.fromCoroutine(run())

    def test_https_negotiates_http_1_1_when_client_offers_http2(self):
        """A client that offers HTTP/2 gets HTTP/1.1, and the message records the https scheme."""

        async def run() -> None:
            message_log = ContractMessageLog()
            routes = (RouteDefinition("/leads", ("POST",), "refuse", None),)
            router = KleinRouter(ProducerAPI(message_log, routes, lambda: 0).app)
            producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), time.time)
            plain = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
            context = _tls_options(*create_cluster_ca("leads"))
            endpoint = endpoints.wrapServerTLS(context, plain)
            listener = ProducerListener(reactor, [endpoint], producers, drain_s=2.0)
            listener.startService()
            self.addCleanup(listener.stopService)
            (port,) = await listener.listening
            target = endpoints.wrapClientTLS(
                make_certificate_options(acceptableProtocols=[b"h2", b"http/1.1"]),
                endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port),
            )
            request = REQUESTS["a message"]
            client = await endpoints.connectProtocol(target, Client(request))
            answer = await client.done
            assert client.transport.negotiatedProtocol == b"http/1.1"
            assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
            assert decode_message(message_log.stored[0]).scheme == b"https"

        return defer.Deferred.fromCoroutine(run())

    def test_client_certificate_authenticates_producer(self):
        """The handshake verifies the authority; admission checks the certificate's names."""

        async def run(shown: str) -> bytes:
            message_log = ContractMessageLog()
            authority, key = create_cluster_ca("leads")
            made = create_node_certificate(authority, key, "leads", "a", ["127.0.0.1"])
            context = _tls_options(*made, authority)
            policy = AdmissionPolicy(
                "/leads",
                ("POST",),
                certificates=(CertificatePolicy("shop", ("dns:shop.leads.crowd",)),),
            )
            admissions = AdmissionChecksByRoute(
                {"/leads": RouteAdmissionChecker(policy)}, lambda: 0, time.monotonic
            )
            routes = (RouteDefinition("/leads", ("POST",), "refuse", None),)
            producer_api = ProducerAPI(message_log, routes, lambda: 0, None, admissions)
            producers = HTTPChannelFactory(
                reactor,
                KleinRouter(producer_api.app, (), admissions),
                HTTPServerLimits(),
                time.time,
            )
            plain = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
            endpoint = endpoints.wrapServerTLS(context, plain)
            listener = ProducerListener(reactor, [endpoint], producers, drain_s=2.0)
            listener.startService()
            self.addCleanup(listener.stopService)
            (port,) = await listener.listening
            own = _tls_options(
                *create_node_certificate(authority, key, "leads", shown, ["127.0.0.1"])
            )
            target = endpoints.wrapClientTLS(
                own,
                endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port),
            )
            client = await endpoints.connectProtocol(target, Client(REQUESTS["a message"]))
            return await client.done

        async def both() -> None:
            assert (await run("shop")).startswith(b"HTTP/1.1 200 ")
            refused = await run("other")
            assert refused.startswith(b"HTTP/1.1 403 ")
            assert b"/problems/wrong-certificate" in refused

        return defer.Deferred.fromCoroutine(both())

    def test_stopping_closes_idle_connections(self):
        async def run() -> None:
            router = KleinRouter(ProducerAPI(ContractMessageLog(), (), lambda: 0).app)
            producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), time.time)
            endpoint = endpoints.TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
            listener = ProducerListener(reactor, [endpoint], producers, drain_s=5.0)
            listener.startService()
            (port,) = await listener.listening
            target = endpoints.TCP4ClientEndpoint(reactor, "127.0.0.1", port.getHost().port)
            client = await endpoints.connectProtocol(target, Client(b""))
            while not producers.connection_count:
                turn: defer.Deferred[None] = defer.Deferred()
                reactor.callLater(0, turn.callback, None)
                await turn
            await listener.stopService()
            assert await client.done == b""

        return defer.Deferred.fromCoroutine(run())


if __name__ == "__main__":

    async def write() -> None:
        CONTRACT.write_text(await record_transcript(lambda _: None), "utf-8")

    task.react(lambda _: defer.Deferred.fromCoroutine(write()))
