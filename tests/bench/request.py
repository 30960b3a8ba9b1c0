"""Measure the CPU time of a node's request handling, without storage or replication.

    .venv/bin/python -m tests.bench.request [--seconds 4] [--rounds 3]

Each variant is a process that takes varied requests on 64 connections and accepts each in the
next reactor iteration. ``open`` has no checks, ``key`` requires an API key, ``once`` gets an
Idempotency-Key with each request, and ``both`` has both. The variants take turns. Prints the
server's median user and system CPU time per request, and the ratio to ``open``.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import subprocess
import sys
import time
from hashlib import sha256
from selectors import EVENT_READ, DefaultSelector

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ServerEndpoint

from crowd.config.policy import AdmissionPolicy, ApiKeyPolicy
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory, ProducerListener
from crowd.model.definition import RouteDefinition
from crowd.model.message import MessageIdCodec, Position, RouteId
from crowd.node import gc_tuning, reactor_patch
from crowd.producers.admission.checks import RouteAdmissionChecker
from crowd.producers.api import ProducerAPI
from crowd.producers.route_admission import AdmissionChecksByRoute
from crowd.producers.router import KleinRouter
from tests.bench.traffic import Traffic

CANDIDATES = ("open", "key", "once", "both")
TRAFFIC = Traffic()
KEY = b"crowd_SrDJXrxrlSLTAdLuZCExgdIiyX-4eA8d4hvBvkTbLRg"
KEYS = (ApiKeyPolicy("shop-a", (sha256(KEY).hexdigest(),)),)
PATH = "/leads/<id>"
CONNECTIONS = 64


class QuickMessageLog:
    """A fake log that accepts every message in the next reactor iteration."""

    message_id_codec = MessageIdCodec("0123abcd")
    log_format_version = 1

    def __init__(self):
        self.position = 0
        self._waiting = []

    def route_id(self, path):
        del path
        return RouteId(1)

    def accept(self, route, stored, digests, received_s):
        del route, stored, digests
        accepted = Deferred()
        if not self._waiting:
            reactor.callLater(0, self._acknowledge)
        self._waiting.append(accepted)
        return accepted

    def _acknowledge(self):
        waiting, self._waiting = self._waiting, []
        for accepted in waiting:
            self.position += 1
            accepted.callback(Position(self.position))


def request(candidate, number):
    """Return a request's bytes."""
    extra = []
    if candidate in ("key", "both"):
        extra.append((b"Authorization", b"Bearer " + KEY))
    if candidate in ("once", "both"):
        extra.append((b"Idempotency-Key", b"%020d" % number))
    return TRAFFIC.request(extra=extra)


def produce(candidate, port, seconds):
    """Post on all connections in a closed loop."""
    selector, number = DefaultSelector(), 0
    until_s = time.monotonic() + seconds
    for _ in range(CONNECTIONS):
        connection = socket.create_connection(("127.0.0.1", port))
        selector.register(connection, EVENT_READ)
        connection.sendall(request(candidate, number := number + 1))
    while time.monotonic() < until_s:
        for key, _ in selector.select(1.0):
            response = key.fileobj.recv(4096)
            if not response:
                return  # the server closed the connection
            assert response.startswith(b"HTTP/1.1 200 "), response
            key.fileobj.sendall(request(candidate, number := number + 1))


def serve(candidate, seconds):
    """Serve requests from a child process; print their count and the CPU time."""
    message_log = QuickMessageLog()
    routes = (RouteDefinition(PATH, ("POST",), "refuse", None),)
    admission_by_path = {}
    if candidate in ("key", "both"):
        admission_by_path[PATH] = RouteAdmissionChecker(
            AdmissionPolicy(PATH, ("POST",), keys=KEYS, key_from=("bearer",))
        )
    admissions = AdmissionChecksByRoute(
        admission_by_path, lambda: time.time_ns() // 1000, time.monotonic
    )
    producer_api = ProducerAPI(
        message_log, routes, lambda: time.time_ns() // 1000, admissions=admissions
    )
    endpoint = TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1")
    router = KleinRouter(producer_api.app, admissions=admissions)
    producers = HTTPChannelFactory(reactor, router, HTTPServerLimits(), time.time)
    listener = ProducerListener(reactor, [endpoint], producers, drain_s=1.0)
    listener.startService()
    reactor_patch.try_optimize_epoll_dispatch(reactor)
    gc_tuning.tune_gc_after_startup()

    def start(ports):
        port = str(ports[0].getHost().port)
        arguments = ["--produce", candidate, port, "--seconds", str(seconds)]
        subprocess.Popen([sys.executable, "-m", "tests.bench.request", *arguments])
        reactor.callLater(seconds, reactor.stop)

    listener.listening.addCallback(start)
    begun_s = time.process_time()
    reactor.run()
    print(json.dumps([message_log.position, time.process_time() - begun_s]))


def measure(candidate, seconds):
    """Return a variant's CPU microseconds per request."""
    arguments = ["--serve", candidate, "--seconds", str(seconds)]
    ran = subprocess.run(
        [sys.executable, "-m", "tests.bench.request", *arguments],
        stdout=subprocess.PIPE, text=True, check=True, timeout=seconds + 60,
    )  # fmt: skip
    served, spent_s = json.loads(ran.stdout)
    return spent_s / served * 1e6


def main():
    """Run the benchmark, print a table, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=4.0, help="per variant (default 4)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", choices=CANDIDATES, help=argparse.SUPPRESS)
    parser.add_argument("--produce", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.produce:
        produce(options.produce[0], int(options.produce[1]), options.seconds)
        return 0
    if options.serve:
        serve(options.serve, options.seconds)
        return 0
    found = {candidate: [] for candidate in CANDIDATES}
    for number in range(options.rounds):
        for candidate in CANDIDATES[:: -1 if number % 2 else 1]:
            found[candidate].append(measure(candidate, options.seconds))
    medians = {candidate: statistics.median(each) for candidate, each in found.items()}
    for candidate, took_us in medians.items():
        print(f"{candidate:5} {took_us:6.1f} us  {took_us / medians['open']:5.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
