"""Test harness: a node whose worker processes are simulated in memory."""

from __future__ import annotations

from twisted.internet.task import Clock

from crowd.config.loader import from_text
from crowd.model.message import MessageIdCodec
from crowd.node.traffic_monitor import TrafficMonitor
from crowd.workers.ipc import WorkerIpcConnection
from crowd.workers.supervisor import WorkerSupervisor
from crowd.workers.wire import RouteTableUpdate, error_to_wire
from crowd.workers.worker_handle import MainProcessServices
from crowd.workers.worker_service import WorkerService
from tests.unit.producers.conftest import FakeStatuses
from tests.unit.workers.pair import Port, Proposer, Waits, join, pass_s, settle

TEXT = """
[node]
name = "a"
workers = {workers}
[limits]
in_flight = "4 MiB"
[[route]]
path = "{path}"
"""


def configuration(workers=2, path="/leads"):
    return from_text(TEXT.format(workers=workers, path=path), "t")


class Process:
    """In-memory worker process; it exits when its worker service stops or it is killed."""

    def __init__(self, node, worker, number, ended):
        self.node, self.number, self.ended = node, number, ended
        self.pid = 1000 + len(node.processes)
        self.port, self.killed, self.has_exited = Port(), False, False
        self.service = WorkerService(node.clock, [self.port], lambda: self.end("exit status 0"))
        worker.link = WorkerIpcConnection(worker)
        self.ours, self.theirs = join(node.clock, worker.link, self.service.link)

    def kill(self):
        self.killed = True
        self.end("signal 9")

    def end(self, exit_reason):
        if not self.has_exited:
            self.has_exited = True
            self.theirs.gone = True  # deliver nothing more to the exited worker
            self.ours.abortConnection()
            self.node.clock.callLater(0, self.ended, exit_reason)


class Node:
    """A worker supervisor, a fake engine and every worker process spawned so far."""

    def __init__(self, workers=2, custom_configuration=None):
        self.clock, self.proposer, self.port = Clock(), Proposer(), Port()
        self.processes, self.refusal, self.fails = [], None, False
        self.waits = Waits()
        self.traffic = TrafficMonitor(self.clock, lambda _: 0)
        self.supervisor = WorkerSupervisor(
            self.clock, custom_configuration or configuration(workers), [self.port],
            spawn=self.spawn, build_state=self.state, node_id=b"thisnode",
            services=MainProcessServices(self.proposer.accept_requests, FakeStatuses(), self.waits, self.traffic),
        )  # fmt: skip
        self.supervisor.startService()
        settle(self.clock)

    def spawn(self, worker, number, listening, ended):
        assert listening == [self.port.fileno()]
        if self.fails:
            raise OSError(11, "no process")
        self.processes.append(Process(self, worker, number, ended))
        return self.processes[-1]

    def state(self, configuration):
        routes = tuple((route.path, 1, 4) for route in configuration.routes)
        refusal = None if self.refusal is None else error_to_wire(self.refusal)
        return RouteTableUpdate(MessageIdCodec("0123abcd"), routes, refusal, ())

    def pass_s(self, seconds):
        pass_s(self.clock, seconds)

    def post(self, index=0, path=b"/leads", *, settled=True):
        producer = self.processes[index].port.connect()
        producer.send(b"POST %s HTTP/1.1\r\nHost: h\r\nContent-Length: 1\r\n\r\nx" % path)
        if settled:
            settle(self.clock)
        return producer
