"""An in-memory node whose routes use ``jwt`` and ``allow_from``, and a fake token issuer."""

from __future__ import annotations

import json
import time
from functools import partial

from joserfc import jwt
from joserfc.jwk import RSAKey
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectError, ConnectionDone
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure

from crowd.config.loader import from_text
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.model.command import FORMAT
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder
from crowd.producers.proxy.pass_through_slots import PassThroughConnectionLimiter
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.waiting.client import ConsumerResponseRelay
from tests.unit.http.client.rig import Endpoint
from tests.unit.producers.conftest import FakeMessageLog, FakeStatuses, FakeWaits, Producer

ISSUER, AUDIENCE = "http://127.0.0.1:9", "https://orders.example"
DISCOVERY = "/.well-known/openid-configuration"
KEY, NEXT_KEY = (RSAKey.generate_key(2048, {"kid": name}) for name in ("first", "next"))
JWT = f'jwt.issuer = "{ISSUER}"\njwt.audience = "{AUDIENCE}"\n'


def make_claims(**changes):
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "alice", "exp": int(time.time()) + 3_600}
    return {name: value for name, value in (claims | changes).items() if value is not None}


def bearer(key=KEY, algorithm="RS256", **changes):
    header = {"alg": algorithm} | ({"kid": key.kid} if key.kid else {})
    return "Authorization: Bearer " + jwt.encode(header, make_claims(**changes), key, [algorithm])


def key_set(*keys):
    return {"keys": [key.as_dict(private=False) for key in keys]}


def problem_of(response):
    return response.status, json.loads(response.body)["type"].removeprefix("/problems/")


class Socket(StringTransport):
    def setTcpNoDelay(self, _):  # noqa: N802  Twisted's name
        pass

    def abortConnection(self):  # noqa: N802  Twisted's name
        self.disconnecting = True


class InlineDisk:
    def submit(self, job, on_result):
        try:
            result = job()
        except OSError as error:
            result = error
        on_result(result)


class Node:
    """Route ``/leads`` with `settings`. Nothing opens a socket: `serve_issuer` plays the issuer.

    `documents` maps the issuer's paths to JSON values or raw responses; None refuses connections.
    """

    def __init__(self, directory, settings, node="", *, is_issuer_up=True):
        self.directory, self.node_settings = directory, node
        self.reactor, self.log, self.upstream = MemoryReactorClock(), FakeMessageLog(), Endpoint()
        self.log.log_format_version = FORMAT
        self.documents = None
        if is_issuer_up:
            self.publish(KEY)
        self.fetched = []
        backend = RequestHandlerDependencies(
            self.log, FakeStatuses(), partial(ConsumerResponseRelay, FakeWaits())
        )
        upstreams = self.upstreams = UpstreamRegistry(
            self.reactor, 9, b"node", lambda *_: self.upstream
        )
        self.routes = RouterBuilder(backend, upstreams, PassThroughConnectionLimiter(9, 9))
        self.server = HTTPChannelFactory(
            self.reactor, self._build_router(settings), HTTPServerLimits(), time.time
        )
        self.server.start()
        self.serve_issuer()

    def _build_router(self, settings):
        text = f'[node]\ndata_dir = "{self.directory}"\n{self.node_settings}\n'
        configuration = self.configuration = from_text(
            f'{text}[[route]]\npath = "/leads"\n{settings}', "test"
        )
        router = self.routes.build_router(configuration)
        self.routes.signing_keys.activate(configuration, InlineDisk())
        return router

    def reload(self, settings):
        self.server.set_router(router := self._build_router(settings))
        self.upstreams.access_recheck.on_access_changed(router, self.configuration, tuple)

    def publish(self, *keys):
        metadata = {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys?v=1"}
        self.documents = {DISCOVERY: metadata, "/keys?v=1": key_set(*keys)}

    def serve_issuer(self, after_s=0.0):
        """Advance the clock, and respond to every request for the issuer."""
        self.reactor.advance(after_s)
        while self.reactor.tcpClients:
            _, _, factory, *_ = self.reactor.tcpClients.pop(0)
            if self.documents is None:
                factory.clientConnectionFailed(None, Failure(ConnectError()))
            else:
                self._respond(factory.buildProtocol(IPv4Address("TCP", "127.0.0.1", 9)))
            self.reactor.advance(0)

    def _respond(self, protocol):
        protocol.makeConnection(socket := Socket())
        self.reactor.advance(0)
        self.fetched.append(path := socket.value().split()[1].decode())
        response = self.documents[path]
        if not isinstance(response, bytes):
            body = json.dumps(response).encode()
            response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        protocol.dataReceived(response)
        protocol.connectionLost(Failure(ConnectionDone()))

    def send(self, *headers, line="POST /leads", body=b"{}", length=None):
        """Send a request from 192.0.2.7. A `length` announces a body that never arrives."""
        client = Producer(self.server.buildProtocol(None))
        head = [f"{line} HTTP/1.1", "Host: a", f"Content-Length: {length or len(body)}", *headers]
        client.send("\r\n".join([*head, "", ""]).encode() + (b"" if length else body))
        self.reactor.advance(0)
        return client

    def response_to(self, client):
        self.log.accept_all()
        self.reactor.advance(0)
        (response,) = client.responses
        return response

    def request(self, *headers, **options):
        return self.response_to(self.send(*headers, **options))

    def proxied_request(self):
        """Accept a connection to the upstream, and return what the node sends on it."""
        factory, connecting = self.upstream.connecting_to.pop(0)
        protocol = factory.buildProtocol(None)
        protocol.makeConnection(socket := Socket())
        connecting.callback(protocol)
        self.reactor.advance(0)
        return socket.value()
