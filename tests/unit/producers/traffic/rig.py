"""A producer port with its real routes, traffic reporter and monitor, on fakes."""

from __future__ import annotations

import hashlib
import json

from twisted.internet.task import Clock

from crowd.config.loader import from_text
from crowd.http.server.limits import HTTPServerLimits
from crowd.http.server.listener import HTTPChannelFactory
from crowd.model.command import FORMAT
from crowd.node.traffic_monitor import TrafficMonitor
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.traffic.reporter import TrafficReporter
from tests.unit.producers.conftest import FakeMessageLog, Producer
from tests.unit.producers.test_pass_through import Proxy, head

KEY = b"k" * 40
AUTHORIZED = b"Authorization: Bearer " + KEY
WRONG_KEY = b"Authorization: Bearer " + b"w" * 40
WALL_S = 1_700_000_000

CONFIGURATION = f"""
[node]
trusted_proxies = ["0.0.0.0/0"]
{{node}}
[[route]]
path = "/leads"
key_from = ["bearer", "query:k"]
error_redirect = "https://shop.test/sorry"
[[route.key]]
name = "shop"
sha256 = ["{hashlib.sha256(KEY).hexdigest()}"]
[[route]]
path = "/hooks/<name>"
[route.signature]
type = "github"
secrets = ["env:PATH"]
[[route]]
path = "/office"
allow_from = ["203.0.113.1/32"]
[[route]]
path = "/contact"
content.types = ["application/json"]
[[route]]
path = "/plain"
bulk = true
[[route]]
path = "/batch"
bulk = "json:/batch"
[[route]]
path = "/app/<path:rest>"
store = false
upstream = "http://127.0.0.1:8080"
"""


class Node(Proxy):
    def __init__(self, node="", accepted_before=0):
        super().__init__()
        configuration = from_text(CONFIGURATION.format(node=node), "test")
        self.clock, self.log, self.access_log = Clock(), FakeMessageLog(), b""
        self.clock.advance(1)
        self.log.routes = {"/leads": 1, "/hooks/<name>": 2, "/office": 3, "/contact": 4}
        self.log.routes.update({"/batch": 5, "/plain": 6})
        self.log.log_format_version = FORMAT
        upstreams = UpstreamRegistry(self.clock, 1, b"node", lambda *_: self.endpoint)
        dependencies = RequestHandlerDependencies(self.log, None, lambda *_: None)
        builder = RouterBuilder(dependencies, upstreams, self.slots)
        router = builder.build_router(configuration)
        limits = HTTPServerLimits(body_bytes_max=1000)
        self.server = HTTPChannelFactory(self.clock, router, limits, lambda: 0.0)
        self.monitor = TrafficMonitor(self.clock, lambda _: accepted_before, self)
        self.monitor.configure(configuration)
        self.monitor.start()
        self.dropped_lines = 0
        self.reporter = TrafficReporter(
            self.clock,
            lambda: WALL_S,
            configuration.node,
            self.monitor,
            builder.counters.bulk_selections,
        )
        self.reporter.attach(self.server, router, configuration)
        self.reporter.start()

    def add_lines(self, lines):
        self.access_log += lines

    def post(self, target, *headers, times=1, method=b"POST", body=b"{}"):
        for _ in range(times):
            client = Producer(self.server.buildProtocol(None))
            client.send(head(method, target, *headers, length=len(body)) + body)
            self.log.accept_all()
        return client

    def wait(self, seconds):
        self.clock.pump([1] * int(seconds))

    def counts(self):
        """Return the number of responses by (route, status, outcome, problem)."""
        self.wait(1)
        return {
            tuple(key.split('"')[1::2]): count
            for key, count in self.monitor.metric_samples().items()
            if key.startswith("crowd_http_responses_total")
        }

    def rejecting(self):
        found = self.monitor.route_traffic()
        return {each.route: each.rejecting for each in found if each.rejecting}

    def entries(self):
        self.wait(1)
        return [json.loads(line) for line in self.access_log.splitlines()]
