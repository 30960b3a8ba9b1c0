"""The varied requests and responses that the benchmarks use.

No two requests are equal. They differ in path, body length, request id, cookie and client address,
and carry the headers that a browser sends through a load balancer.
"""

from __future__ import annotations

import random

from crowd.model.message import Message

MEAN_BODY_BYTES = 327
BODY_SPREAD_BYTES = 90
_BODY = b'{"message":"this is a lead message", "shop": "a%08x", "pad":"%b"}'
_EMPTY_BODY_BYTES = len(_BODY % (0, b""))
_BROWSERS = (
    b"Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 Chrome/131.0.0.0 Safari/537.36",
    b"Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) Version/18.1 Mobile Safari/604.1",
    b"Mozilla/5.0 (X11; Linux x86_64; rv:133.0) Gecko/20100101 Firefox/133.0",
)
_LANGUAGES = (b"en-US,en;q=0.9", b"de-DE,de;q=0.9,en;q=0.8", b"fr-FR,fr;q=0.9")


class Traffic:
    """A seeded source of requests."""

    def __init__(self, seed=1, mean_body_bytes=MEAN_BODY_BYTES):
        self._rng = random.Random(seed)
        self._padding_bytes = max(BODY_SPREAD_BYTES, mean_body_bytes - _EMPTY_BODY_BYTES)

    def body(self):
        spread = self._rng.randint(-BODY_SPREAD_BYTES, BODY_SPREAD_BYTES)
        return _BODY % (self._rng.getrandbits(32), b"x" * (self._padding_bytes + spread))

    def path(self, prefix=b"/leads"):
        return b"%b/%d" % (prefix, self._rng.randrange(10**7))

    def key(self):
        """Return a key that does not repeat."""
        return b"%024x" % self._rng.getrandbits(96)

    def headers(self, body, content_type=b"application/json"):
        rng = self._rng
        content = ((b"Content-Type", content_type), (b"Content-Length", b"%d" % len(body)))
        return (
            (b"Host", b"shop.example"),
            (b"Connection", b"keep-alive"),
            (b"User-Agent", rng.choice(_BROWSERS)),
            (b"Accept", b"application/json, text/plain, */*"),
            (b"Accept-Language", rng.choice(_LANGUAGES)),
            (b"Accept-Encoding", b"gzip, deflate, br"),
            (b"Origin", b"https://shop.example"),
            (b"Referer", b"https://shop.example/products/%d" % rng.randrange(10**5)),
            (b"Cookie", b"visitor=%016x" % rng.getrandbits(64)),
            (b"X-Request-Id", b"%032x" % rng.getrandbits(128)),
            (b"X-Forwarded-For", b"198.51.100.%d" % rng.randint(1, 254)),
            *(content if body else ()),
        )

    def request(self, method=b"POST", target=None, body=None, extra=(), **content_type):
        """Return a request's bytes. The target and the body are random unless given."""
        if body is None:
            body = b"" if method == b"GET" else self.body()
        lines = [b"%b: %b" % header for header in (*self.headers(body, **content_type), *extra)]
        return b"\r\n".join(
            [b"%b %b HTTP/1.1" % (method, target or self.path()), *lines, b"", body]
        )

    def message(self):
        """Return a POST as crowd stores it."""
        body, client = self.body(), b"192.0.2.%d" % self._rng.randint(1, 254)
        headers = tuple(header for header in self.headers(body) if header[0] != b"Connection")
        return Message(b"POST", self.path(), headers, body, 1, client, b"https")


def response(number, status=b"201 Created"):
    """Return an API's response to its request `number`. No two are equal."""
    body = b'{"id":%d,"note":"%b"}' % (number, b"x" * (number * 37 % 200))
    return (
        b"HTTP/1.1 %b\r\nServer: api\r\nContent-Type: application/json\r\nCache-Control: no-store\r\n"
        b"X-Request-Id: %032x\r\nContent-Length: %d\r\n\r\n%b"
    ) % (status, number, len(body), body)
