"""Kafka test doubles: librdkafka's mock cluster, and a TLS and SASL proxy in front of it."""

from __future__ import annotations

import base64
import ctypes
import hashlib
import hmac
import socket
import socketserver
import struct
import threading

from confluent_kafka import cimpl

PRODUCE, HANDSHAKE, VERSIONS, INIT_PRODUCER_ID, AUTHENTICATE = 0, 17, 18, 22, 36
"""Kafka protocol API keys."""


class Brokers:
    """A mock cluster on loopback. Call `close` to stop it."""

    def __init__(self, size=1):
        library = self._library = ctypes.CDLL(cimpl.__file__)
        for name in ("conf_new", "new", "mock_cluster_new", "mock_cluster_bootstraps"):
            getattr(library, f"rd_kafka_{name}").restype = ctypes.c_void_p
        words = ctypes.create_string_buffer(512)
        configuration = ctypes.c_void_p(library.rd_kafka_conf_new())
        self._client = ctypes.c_void_p(library.rd_kafka_new(0, configuration, words, 512))
        assert self._client, words.value
        self._cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(self._client, size))
        bootstraps = library.rd_kafka_mock_cluster_bootstraps(self._cluster)
        self.address = ctypes.string_at(bootstraps).decode()

    def make(self, topic, partitions=3):
        self._library.rd_kafka_mock_topic_create(self._cluster, topic.encode(), partitions, 1)

    def refuse(self, *errors, request=PRODUCE):
        """Fail the next requests of a type with these librdkafka error codes."""
        numbers = (ctypes.c_int * len(errors))(*errors)
        count = ctypes.c_size_t(len(errors))
        self._library.rd_kafka_mock_push_request_errors_array(
            self._cluster, ctypes.c_int16(request), count, numbers
        )

    def advertise(self, port):
        """Advertise `port` as the address of broker 1."""
        self._library.rd_kafka_mock_broker_set_host_port(self._cluster, 1, b"127.0.0.1", port)

    def delay(self, milliseconds):
        """Delay each response of broker 1."""
        self._library.rd_kafka_mock_broker_set_rtt(self._cluster, 1, milliseconds)

    def set_down(self, number):
        self._library.rd_kafka_mock_broker_set_down(self._cluster, number)

    def set_up(self, number):
        self._library.rd_kafka_mock_broker_set_up(self._cluster, number)

    def close(self):
        self._library.rd_kafka_mock_cluster_destroy(self._cluster)
        self._library.rd_kafka_destroy(self._client)


class BrokerProxy(socketserver.ThreadingTCPServer):
    """A proxy for one broker, with optional authentication and TLS.

    With `login`, it requires SASL PLAIN (RFC 4616) or SCRAM (RFC 5802), or OAUTHBEARER
    (RFC 7628) with the password as the token. With `context`, it uses TLS.
    """

    daemon_threads = True

    def __init__(self, address, context=None, login=None):
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        host, port = address.split(":")
        self.broker, self.context, self.login = (host, int(port)), context, login
        self.port = self.server_address[1]
        self.bearer_logins = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """Ignore errors from clients that disconnect."""


class _ProxyHandler(socketserver.BaseRequestHandler):
    def handle(self):
        proxy = self.server
        client, may_pass, scram = self.request, proxy.login is None, None
        if proxy.context is not None:
            client = proxy.context.wrap_socket(client, server_side=True)
        with client, socket.create_connection(proxy.broker) as broker:
            while frame := _frame(client):
                kind, version, number = struct.unpack(">hhi", frame[:8])
                if kind == HANDSHAKE:
                    name = frame[frame.rindex(b"\0") + 2 :]  # skip the length, which is below 256
                    scram = Scram(name, *proxy.login) if name.startswith(b"SCRAM") else None
                    answer = struct.pack(">ihih", number, 0, 1, len(name)) + name
                    client.sendall(_framed(answer))
                elif kind == AUTHENTICATE and scram is not None:
                    answer = scram.answer(frame)
                    may_pass = scram.is_over and answer is not None
                    head = struct.pack(
                        ">ihhi", number, 58 * (answer is None), -1, len(answer or b"")
                    )
                    client.sendall(_framed(head + (answer or b"") + bytes(8)))
                elif kind == AUTHENTICATE and name == b"OAUTHBEARER":
                    invalid = b'{"status":"invalid_token"}'
                    if b"auth=Bearer " in frame:
                        fields = frame.split(b"\x01auth=")[1].split(b"\x01")[:-2]
                        proxy.bearer_logins.append(fields)
                        may_pass = fields[0] == b"Bearer " + proxy.login[1]
                        answer = struct.pack(">hh", 0, -1) + _framed(b"" if may_pass else invalid)
                    else:  # the client has acknowledged the error
                        answer = struct.pack(">hh", 58, len(invalid)) + invalid + _framed(b"")
                    client.sendall(_framed(struct.pack(">i", number) + answer + bytes(8)))
                elif kind == AUTHENTICATE:
                    may_pass = frame.endswith(b"\0%b\0%b" % proxy.login)
                    error = 0 if may_pass else 58
                    client.sendall(_framed(struct.pack(">ihhiq", number, error, -1, 0, 0)))
                elif kind == VERSIONS and version:
                    # make the client retry with version 0
                    client.sendall(_framed(struct.pack(">ihi", number, 35, 0)))
                elif may_pass or kind == VERSIONS:
                    broker.sendall(_framed(frame))
                    answer = _frame(broker)
                    if kind == VERSIONS:  # the mock cluster does not advertise SASL
                        count = struct.unpack(">i", answer[6:10])[0] + 2
                        more = struct.pack(">hhhhhh", HANDSHAKE, 0, 1, AUTHENTICATE, 0, 1)
                        answer = answer[:6] + struct.pack(">i", count) + answer[10:] + more
                    client.sendall(_framed(answer))
                else:
                    return


class Scram:
    """The server side of one SCRAM exchange: two messages each way."""

    def __init__(self, mechanism, user, password):
        self.hash = mechanism.decode().removeprefix("SCRAM-").replace("-", "").lower()
        self.user, self.first, self.is_over = user, None, False
        self.salted = hashlib.pbkdf2_hmac(self.hash, password, b"salt", 4096)

    def _keyed(self, key, text):
        return hmac.digest(key, text, self.hash)

    def answer(self, frame):
        """Return the response to a request, or None if authentication fails."""
        if self.first is None:
            client = frame[frame.index(b"n,,") + 3 :]
            if not client.startswith(b"n=%b,r=" % self.user):
                return None
            nonce = client.partition(b",r=")[2] + b"server"
            self.first = client, b"r=%b,s=%b,i=4096" % (nonce, base64.b64encode(b"salt"))
            return self.first[1]
        self.is_over = True
        final, _, proof = frame[frame.index(b"c=") :].partition(b",p=")
        signed = b",".join((*self.first, final))
        key = self._keyed(self.salted, b"Client Key")
        signature = self._keyed(hashlib.new(self.hash, key).digest(), signed)
        if bytes(a ^ b for a, b in zip(key, signature, strict=True)) != base64.b64decode(proof):
            return None
        server = self._keyed(self._keyed(self.salted, b"Server Key"), signed)
        return b"v=" + base64.b64encode(server)


def _framed(frame):
    return struct.pack(">i", len(frame)) + frame


def _frame(peer):
    file = peer.makefile("rb", buffering=0)
    return _read(file, struct.unpack(">i", size)[0]) if (size := _read(file, 4)) else b""


def _read(file, count):
    found = b""
    while len(found) < count and (more := file.read(count - len(found))):
        found += more
    return found
