"""Deterministic cost of one request: calls, bytecodes, entries, fsyncs and file system calls.

    .venv/bin/python -m tests.bench.cost             # measure, and compare with cost.json
    .venv/bin/python -m tests.bench.cost --record    # measure, and record for this version of Python
    .venv/bin/python -m tests.bench.cost --access-log json    # show what an access log adds

Three real engines, with the real HTTP server, routes, dispatcher and HTTP client, run in virtual time
(see ``batching``). Sockets, disks and the API are fakes. TLS and the framing of peer messages are
not included. Figures are the sum over all three nodes, divided by the number of requests.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import platform
import random
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import NamedTuple

from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import ITCPTransport
from zope.interface import implementer

from crowd.config.loader import from_text
from crowd.delivery.dispatcher import Dispatcher
from crowd.delivery.http_sender import HTTPSender
from crowd.http.server.listener import HTTPChannelFactory
from crowd.node.engine_adapters import LocalMessageLog
from crowd.node.traffic_monitor import TrafficMonitor
from crowd.producers.ingress import RequestHandlerDependencies, RouterBuilder, per_process_limits
from crowd.producers.proxy.pass_through_slots import PassThroughConnectionLimiter
from crowd.producers.proxy.upstream import UpstreamRegistry
from crowd.producers.traffic.reporter import TrafficReporter
from crowd.waiting.client import ConsumerResponseRelay
from crowd.waiting.policy import waiting_hooks
from crowd.waiting.registry import WaitingClientRegistry
from crowd.waiting.table import WaiterTable
from tests.bench.batching import Stage
from tests.bench.traffic import Traffic, response
from tests.unit.replica.cluster import Cluster

RECORD = Path(__file__).with_name("cost.json")
METRICS = ("calls", "bytecodes", "entries", "fsyncs", "file_calls")
TOLERANCE = 0.03
"""Growth above this fraction fails the comparison, and `tests/unit/test_cost.py` in CI."""

NOT_COMPARED = 2
"""Exit status if the figures were recorded with another Python version."""

REQUESTS = 256
API_LATENCY_S = 0.001
DEADLINE_S = 30.0
"""Virtual time after which a scenario is considered stuck."""

CONFIGURATION = """
[node]
directory = "/data"
{node_options}

[[route]]
path = "/<path:rest>"
upstream = "http://127.0.0.1:8080"
{route_options}

[[consumer]]
name = "api"
url = "http://127.0.0.1:8080"
"""


class Scenario(NamedTuple):
    """A workload at the leader. Each connection sends its next request soon after a response."""

    method: bytes
    status: bytes
    connections: int = 64
    route_options: str = 'reads = "proxy"'
    reaches_api: bool = True
    node_options: str = ""


WAITS = 'reads = "proxy"\nanswer = "upstream"'
SCENARIOS = {
    "accept": Scenario(b"POST", b"200", reaches_api=False),
    "deliver": Scenario(b"POST", b"200"),
    "wait-1": Scenario(b"POST", b"201", connections=1, route_options=WAITS),
    "wait-64": Scenario(b"POST", b"201", route_options=WAITS),
    "read": Scenario(b"GET", b"201"),
    "pass": Scenario(b"POST", b"201", route_options="store = false"),
}


@implementer(ITCPTransport)
class FakeSocket:
    """A transport that passes each write to a callback and ignores all other calls."""

    def __init__(self, peer, on_write):
        self._peer = IPv4Address("TCP", peer, 40_000)
        self._on_write = on_write

    def getPeer(self):  # noqa: N802  Twisted's name
        return self._peer

    def writeSomeData(self, data):  # noqa: N802  Twisted's name
        self._on_write(data)
        return len(data)

    def __getattr__(self, name):
        if ITCPTransport.get(name) is None and not name.endswith(("Producer", "Producing")):
            raise AttributeError(name)
        return lambda *_: None


class FakeAPI:
    """The consumer and upstream. No two of its responses are equal, so none can be cached."""

    def __init__(self, clock):
        self.requests = 0
        self._clock = clock

    def connect(self, host, port, factory, **_):
        """Accept a connection; this is the fake reactor's ``connectTCP``."""
        protocol = factory.buildProtocol(IPv4Address("TCP", host, port))
        socket = FakeSocket(host, lambda _: self._respond(protocol))
        self._clock.callLater(0, protocol.makeConnection, socket)

    def _respond(self, protocol):
        self.requests += 1
        self._clock.callLater(API_LATENCY_S, protocol.dataReceived, response(self.requests))


class Workload:
    """A cluster, the API behind it and the clients in front of it."""

    def __init__(self, scenario):
        self._scenario = scenario
        self._rng = random.Random(1)
        self._traffic = Traffic()
        self._sent = self._completed = self._target = 0
        configuration = from_text(CONFIGURATION.format(**scenario._asdict()), "/")
        cluster = Cluster(segment_bytes=1 << 20)
        cluster.cache_bytes = 4 << 20  # as on a real node, recent entries are not read from disk
        cluster.definitions = configuration.routes, configuration.consumers
        self._clock = cluster.clock
        self._api = FakeAPI(self._clock)
        self._clock.connectTCP = self._api.connect
        self.stage = Stage(cluster)
        self.leader = cluster.engines[cluster.leader]
        servers = {name: self._server(one, configuration) for name, one in cluster.engines.items()}
        self._clients = [
            self._connect(servers[cluster.leader], number) for number in range(scenario.connections)
        ]

    def _server(self, engine, configuration):
        """Add a dispatcher to an engine; return the node's HTTP server factory."""
        clock = self._clock

        def sender(definition):
            return HTTPSender(
                clock, definition, engine.lease.is_valid, dispatcher.record_reactor_time_s
            )

        dispatcher = Dispatcher(
            clock, self.stage.cluster.rng, engine.ledger, engine, sender,
            waiting_hooks(WaiterTable()),
            lambda: engine.are_producers_awaiting_commit, sys.exit,
        )  # fmt: skip
        engine.applied_hooks.append(dispatcher.on_entries_applied)
        if engine is self.leader and self._scenario.reaches_api:
            dispatcher.start_delivering()
        waits = WaitingClientRegistry(clock, engine, dispatcher.awaited)
        log = LocalMessageLog(engine)
        behind = RequestHandlerDependencies(log, log, partial(ConsumerResponseRelay, waits))
        slots = PassThroughConnectionLimiter(1024, 1024)
        router = RouterBuilder(behind, UpstreamRegistry(clock, 1024, b"node"), slots).build_router(
            configuration
        )
        server = HTTPChannelFactory(clock, router, per_process_limits(configuration), lambda: 0)
        monitor = TrafficMonitor(clock, engine.ledger.accepted_on_route)
        reporter = TrafficReporter(clock, time.time, configuration.node, monitor)
        reporter.attach(server, router, configuration)
        return server

    def _connect(self, server, number):
        channel = server.buildProtocol(None)

        def on_response(data):
            assert data.startswith(b"HTTP/1.1 " + self._scenario.status), data
            self._completed += 1
            self._clock.callLater(self._rng.uniform(0.0002, 0.0012), self._send, channel)

        channel.makeConnection(FakeSocket(f"192.0.2.{number + 1}", on_response))
        return channel

    def _send(self, channel):
        if self._sent < self._target:
            self._sent += 1
            channel.dataReceived(self._traffic.request(self._scenario.method))

    @property
    def file_calls(self):
        """The number of file system calls that all nodes have made."""
        return sum(len(disk.log) for disk in self.stage.cluster.disks.values())

    def run(self, requests):
        """Send `requests`, and advance time until all have been answered and delivered."""
        self._target += requests
        deadline_s = self._clock.seconds() + DEADLINE_S
        for channel in self._clients:
            self._send(channel)
        deliveries = self._target if self._scenario.reaches_api else 0
        while self._completed < self._target or self._api.requests < deliveries:
            assert self._clock.seconds() < deadline_s, f"stuck after {self._completed} responses"
            self.stage.run(seconds=0.0004)
        self.stage.run(seconds=0.05)  # the last deliveries are settled


class Tracer:
    """Counts calls and bytecodes in crowd and in whatever it calls, but not in the fakes."""

    FAKES = ("/tests/", "/twisted/internet/task.py", "/twisted/internet/base.py")

    def __init__(self):
        self.calls, self.bytecodes = Counter(), Counter()
        self._package = str(Path(sys.modules["crowd"].__file__).parent) + "/"

    def on_call(self, frame, _event, _argument):
        path = frame.f_code.co_filename
        if not path.startswith(self._package) and (
            frame.f_back.f_trace is None or any(part in path for part in self.FAKES)
        ):
            return None
        self.calls[frame.f_code] += 1
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return self._on_event

    def _on_event(self, frame, event, _argument):
        if event == "opcode":
            self.bytecodes[frame.f_code] += 1
        return self._on_event


def measure(name, functions=0, access_log=None):
    """Return a scenario's cost per request, and report lines for its most expensive `functions`."""
    scenario = SCENARIOS[name]
    if access_log:
        node_options = f'access_log = "stdout"\naccess_log_format = "{access_log}"'
        scenario = scenario._replace(node_options=node_options)
    workload, tracer = Workload(scenario), Tracer()
    workload.run(2 * scenario.connections)  # opens the connections to the API
    requests = min(REQUESTS, 20 * scenario.connections)
    index, writes = workload.leader.ledger.applied_index, workload.stage.writes
    file_calls = workload.file_calls
    gc.disable()  # finalizers would run at arbitrary points
    sys.settrace(tracer.on_call)
    workload.run(requests)
    sys.settrace(None)
    totals = (
        tracer.calls.total(),
        tracer.bytecodes.total(),
        workload.leader.ledger.applied_index - index,
        workload.stage.writes - writes,
        workload.file_calls - file_calls,
    )
    lines = [
        f"{'':8}{tracer.calls[code] / requests:10.1f}{count / requests:20.1f}"
        f"  {'/'.join(Path(code.co_filename).parts[-2:])}:{code.co_qualname}"
        for code, count in tracer.bytecodes.most_common(functions)
    ]
    return {key: round(n / requests, 4) for key, n in zip(METRICS, totals, strict=True)}, lines


def row(name, cost, recorded):
    """Format a scenario's cost, with the change from the `recorded` cost where there is one."""
    cells = []
    for key in METRICS:
        before = recorded.get(key)
        change = f"{cost[key] / before - 1:+.1%}" if before and cost[key] != before else ""
        cells.append(f"{cost[key]:10.{1 if key in {'calls', 'bytecodes'} else 3}f} {change:9}")
    return f"{name:8}{''.join(cells)}".rstrip()


def grown(costs, recorded):
    """Return the names of the figures that exceed the recorded ones by more than `TOLERANCE`."""
    return [
        f"{name} {key}"
        for name, cost in costs.items()
        for key in METRICS
        if cost[key] > recorded[name][key] * (1 + TOLERANCE)
    ]


def main():
    """Run as a command; return 1 if a cost has grown."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--record", action="store_true", help=f"rewrite {RECORD.name}")
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument(
        "--functions", type=int, default=0, metavar="N", help="list the N most expensive functions"
    )
    parser.add_argument("--access-log", choices=("json", "combined"), help="format an access log")
    options = parser.parse_args()
    if options.record and (options.only or options.access_log):
        parser.error("--record needs the plain scenarios; leave out --only and --access-log")
    python = ".".join(platform.python_version_tuple()[:2])
    record = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    recorded = record.get(python, {})
    print(f"{'':8}" + "".join(f"{key:>10}{'':10}" for key in METRICS).rstrip())
    costs = {}
    for name in [options.only] if options.only else SCENARIOS:
        # A process for each scenario, so that none finds caches that another has filled.
        with multiprocessing.get_context("fork").Pool(1) as pool:
            costs[name], lines = pool.apply(measure, (name, options.functions, options.access_log))
        print(row(name, costs[name], recorded.get(name, {})), *lines, sep="\n", flush=True)
    if options.record:
        RECORD.write_text(json.dumps(record | {python: costs}, indent=2) + "\n")
        return 0
    if not costs.keys() <= recorded.keys():
        print(f"not compared: no figures for Python {python}; run --record before your change")
        return NOT_COMPARED
    found = grown(costs, recorded)
    print(f"grown by more than {TOLERANCE:.0%}: {', '.join(found) or 'nothing'}")
    if found:
        print("find the cause with --only NAME --functions 40; if it is intended, run --record")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
