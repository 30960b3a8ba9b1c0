"""treq gets the real method and URL, and changes neither the request nor the response."""

from __future__ import annotations

import gzip
import random

import pytest
import treq
from twisted.internet.task import Clock

from crowd.http.client.buffered_exchange import BufferedExchange
from crowd.http.client.client import TreqClient
from crowd.http.client.egress_filter import EgressFilter
from crowd.http.client.endpoint import EgressFilteredEndpoint
from crowd.http.client.pool import Pool
from crowd.http.client.streaming_exchange import StreamedResponseExchange
from crowd.model.definition import EgressRules
from tests.unit.http.client.rig import Endpoint

NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"
GET = b"GET /account HTTP/1.1\r\nHost: api.example\r\n\r\n"
EXCHANGES = pytest.mark.parametrize(
    "make_exchange",
    [
        lambda head, body: BufferedExchange(head, body, 1 << 16, awaited=True),
        StreamedResponseExchange,
    ],
    ids=["delivery", "proxied"],
)


class RecordingPool(Pool):
    """A real pool that also records the method and URL that treq passes to its agent."""

    last_request = None

    def request(self, method, uri, headers=None, bodyProducer=None):  # noqa: N803
        self.last_request = method, uri
        return super().request(method, uri, headers, bodyProducer)


def received_headers(response):
    """Return the headers of a streamed or buffered response, as the server sent them."""
    return response.head.headers if hasattr(response, "head") else response.raw_headers


class Server:
    """A client, and the server's side of its one connection."""

    def __init__(self, authority="api.example:8080"):
        self.endpoint, self.connection = Endpoint(), None
        self.endpoint.authority = authority
        self.pool = RecordingPool(Clock(), self.endpoint, 5.0, secure=False)
        self.client = TreqClient(self.pool)

    def round_trip(self, exchange, response=NO_CONTENT):
        """Return the bytes that the server received, and treq's response."""
        results = []
        self.client.send_request(exchange).addBoth(results.append)
        self.connection = self.connection or self.endpoint.succeed()
        received = self.connection.pop_written()
        self.connection.respond(response)
        return received, results[0]


@EXCHANGES
@pytest.mark.parametrize(
    ("method", "target"),
    [
        (b"POST", b"/leads?shop=7"),
        (b"DELETE", b"/a/../b/./%2e%2E//c;d"),
        (b"PUT", b"//other.example/x?"),
        (b"GET", b'/%zz%/[a]{b}|\\^"<>`?a=b=c&&+%#one#two'),
        (b"m-Search", b"/"),
        (b"PATCH", b"/caf\xc3\xa9/%41?\xff"),
    ],
)
def test_treq_gets_method_and_origin_and_the_server_gets_the_original_bytes(
    make_exchange, method, target
):
    server = Server()
    head = b"%b %b HTTP/1.1\r\nx-b: 1\r\nX-A: \xff\r\nX-B: 2\r\nContent-Length: 2\r\n\r\n"
    head %= method, target
    received, response = server.round_trip(make_exchange(head, b"\x00\xff"))
    assert server.pool.last_request == (method.upper(), b"http://api.example:8080")
    assert received == head + b"\x00\xff"
    assert response.code == 204


def test_random_targets_are_sent_unchanged():
    server, rng = Server(), random.Random(1)
    alphabet = [*range(0x21, 0x100), *b"/?#%[]:@" * 20]
    for _ in range(500):
        head = b"POST /%b HTTP/1.1\r\n\r\n" % bytes(rng.choices(alphabet, k=rng.randrange(12)))
        received, response = server.round_trip(BufferedExchange(head, b""))
        assert (received, response.code) == (head, 204)


@pytest.mark.parametrize(
    ("host", "authority"),
    [("my_api", "my_api:81"), ("::1", "[::1]:81"), ("fe80::1%eth0", "[fe80::1%eth0]:81")],
)
def test_hosts_that_are_not_dns_names_are_accepted(host, authority):
    endpoint = EgressFilteredEndpoint(Clock(), host, 81, EgressFilter(EgressRules()))
    assert Pool(Clock(), endpoint, 5.0, secure=True).origin == f"https://{authority}"
    server = Server(endpoint.authority)
    assert server.round_trip(BufferedExchange(GET, b""))[0] == GET
    assert server.pool.last_request == (b"GET", f"http://{authority}".encode())


@EXCHANGES
@pytest.mark.parametrize("status", [200, 500])
def test_gzip_response_is_not_decoded(make_exchange, status):
    body, bodies = gzip.compress(b"hello"), []
    head = b"HTTP/1.1 %d X\r\ncontent-encoding: gzip\r\nContent-Length: %d\r\n\r\n"
    _, response = Server().round_trip(make_exchange(GET, b""), head % (status, len(body)) + body)
    treq.content(response).addBoth(bodies.append)
    assert bodies == [body]
    original = response.original
    assert (b"content-encoding", b"gzip") in received_headers(original)


@EXCHANGES
def test_cookies_are_forwarded_but_never_stored(make_exchange):
    server = Server()
    login = b"HTTP/1.1 200 OK\r\nSet-Cookie: user=alice; Path=/\r\nContent-Length: 0\r\n\r\n"
    alice = b"GET /account HTTP/1.1\r\ncookie: user=alice\r\n\r\n"
    received, response = server.round_trip(make_exchange(alice, b""), login)
    original = response.original
    assert received == alice
    assert (b"Set-Cookie", b"user=alice; Path=/") in received_headers(original)
    assert list(response.cookies()) == []
    assert server.round_trip(make_exchange(GET, b""))[0] == GET


@EXCHANGES
def test_redirect_is_not_followed(make_exchange):
    server = Server()
    redirect = b"HTTP/1.1 302 Found\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n"
    assert server.round_trip(make_exchange(GET, b""), redirect)[1].code == 302
    assert (server.connection.pop_written(), server.endpoint.connecting_to) == (b"", [])
