"""A real dispatcher and HTTP sender on fake sockets, which record every write.

As a script, it prints the writes for random messages. That also works in the tree of 0.4.0.
"""

from __future__ import annotations

import json
import random
import sys

from twisted.internet.address import IPv4Address
from twisted.internet.testing import StringTransport

import crowd
from crowd.config.loader import from_text
from crowd.delivery.http_sender import HTTPSender
from crowd.model.command import UpgradeLogFormat
from crowd.model.message import Message, encode_message
from tests.unit.delivery.rig import Cluster, Node

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
ERROR = OK.replace(b"200", b"500")
MESSAGES = 60

CONSUMERS = (
    "",
    'path = "/fixed"',
    "keep_host = true",
    "idempotent = false",
    'auth.bearer = "env:TOKEN"\nheaders = { X-Api-Key = "env:TOKEN" }',
    'auth.bearer = "env:TOKEN"\nfilter = { "json:/kind" = "a" }',
    'signing_secrets = ["env:SIGNING_SECRET"]',
    'order = "json:/key"',
    'forward_headers = ["Cookie"]',
    "gzip = true",
    "",  # after the consumers that change the request
)
NAMES = (
    b"Host", b"Cookie", b"cookie", b"Authorization", b"X_Api_Key", b"Via", b"Forwarded", b"X-100%s",
    b"X-Forwarded-For", b"x-forwarded-host", b"X-Forwarded-Proto", b"content-length", b"Accept",
    b"Idempotency-Key", b"Crowd-Version", b"Crowd-Key-Scope", b"webhook-id",
)  # fmt: skip
VALUES = (b"", b"shop.example:81", b"NTLM abc", b'a "b" \\', b"%b %d", b"\xff\xc3\xa9", b"1.0")
TARGETS = (b"/a", b"/a?x=%20&y", b"/caf\xc3\xa9/../%zz", b"http://shop.example/a?b", b"//a#b")


class WireNode(Node):
    """`reply` maps a request's bytes to the response's. Consumer N listens on port 8000 + N."""

    def __init__(self, *options, reply=lambda _: OK):
        text = "".join(
            f'[[consumer]]\nname = "c{number}"\nurl = "http://127.0.0.1:{8000 + number}"\n'
            f"adaptive = false\n{each}\n"
            for number, each in enumerate(options)
        )
        cluster = Cluster()
        cluster.append(UpgradeLogFormat(4))
        cluster.define(*from_text(text, "/").consumers)
        cluster.clock.connectTCP = self._connect
        super().__init__(cluster)
        self.writes, self.reply = [], reply
        self.dispatcher.start_delivering()

    def sender(self, definition):
        cluster = self.cluster
        return HTTPSender(cluster.clock, definition, cluster.is_valid, lambda _: None, lambda: 1e9)

    def _connect(self, host, port, factory, **_):
        protocol, clock = factory.buildProtocol(IPv4Address("TCP", host, port)), self.cluster.clock

        def on_write(data):
            self.writes.append((port, data))
            clock.callLater(0.001, protocol.dataReceived, self.reply(data))
            return len(data)

        transport = StringTransport()
        transport.writeSomeData = on_write
        clock.callLater(0, protocol.makeConnection, transport)


def random_message(rng: random.Random) -> bytes:
    headers = tuple((rng.choice(NAMES), rng.choice(VALUES)) for _ in range(rng.randrange(9)))
    padding = "x" * rng.choice([0, 0, 10, 300, 5_000, 40_000])
    body = json.dumps({"kind": rng.choice("aab"), "key": rng.randrange(20), "pad": padding})
    return encode_message(Message(
        rng.choice([b"POST", b"PUT", b"DELETE", b"patch"]), rng.choice(TARGETS), headers,
        body.encode(), rng.randrange(2**51), rng.choice([b"192.0.2.1", b"2001:db8::1", b""]),
        rng.choice([b"http", b"https"]),
    ))  # fmt: skip


def writes_for(seed: int) -> list[tuple[int, str]]:
    """Deliver random messages to all `CONSUMERS`. Every tenth needs a second attempt."""
    rng = random.Random(seed)
    node = WireNode(
        *CONSUMERS, reply=lambda data: ERROR if b"7\r\nCrowd-Attempt: 1" in data else OK
    )
    node.cluster.accept(*[random_message(rng) for _ in range(MESSAGES)])
    node.pass_s(120, step=0.05)
    return sorted((port, data.decode("latin-1")) for port, data in node.writes)


if __name__ == "__main__":
    json.dump([crowd.__file__, [writes_for(int(seed)) for seed in sys.argv[1:]]], sys.stdout)
