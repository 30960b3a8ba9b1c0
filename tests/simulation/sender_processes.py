"""Sender processes that stall and die, for the profile ``senders``.

Both ends of the link are crowd's own code. A child has its own time, so it runs while its node is
paused. A request is written some time after its attempt began, if the child then holds the lease.
"""

from __future__ import annotations

import random
from itertools import count

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.senders.remote import SenderDependencies, SenderProcess
from tests.simulation.bugs import ChecksExceptSchedulerModels
from tests.simulation.consumers import Request, SimulatedSender
from tests.unit.senders.in_memory import InMemoryProcess

PROFILE = "senders"
CONNECT_S = 0.002
FREEZE_SHARE = 0.03
FREEZE_S = (0.1, 3.0)
EXIT_SHARE = 0.005


class SenderHost:
    """One node's sender process, and the clock of its children."""

    def __init__(self, process):
        self.process, self.cluster, self.world = process, process.node.cluster, process.node.world
        self.checks = ChecksExceptSchedulerModels(self.cluster.checks)
        self.rng = random.Random(f"{self.cluster.plan.seed} {self.world.now} senders")
        self.requests, self.tokens = {}, count()
        self.child = None
        self.supervisor = SenderProcess(1, SenderDependencies(
            process.clock, self._spawn, process.engine.lease.delegate,
            lambda seconds: self.cluster.checks.charged(process, seconds),
        ))  # fmt: skip
        process.engine.leading_hooks.append(self.supervisor.on_leadership_changed)
        self.supervisor.start()

    def seconds(self):
        return self.world.now

    def callLater(self, delay, call, *arguments):  # noqa: N802  Twisted's name
        self.world.after(delay, lambda: self.process.alive and call(*arguments))

    def _spawn(self, _number, link, on_exit):
        self.child = InMemoryProcess(
            self.process.clock, self, link, on_exit, lambda *given: _ChildSender(self, *given)
        )
        return self.child

    def inject_fault(self):
        draw, child = self.rng.random(), self.child
        if self.cluster.heals or child.is_frozen:
            return
        if draw < EXIT_SHARE:
            self.world.trace(f"{self.process.name}'s sender dies")
            child.kill()
        elif draw < FREEZE_SHARE:
            self.world.trace(f"{self.process.name}'s sender freezes")
            child.is_frozen = True
            self.callLater(self.rng.uniform(*FREEZE_S), child.resume)


class NodeSender(SimulatedSender):
    """Reports the attempts and results of a `RemoteSender` to the checks."""

    def __init__(self, host, service, definition):
        super().__init__(host.process, service, definition, host.checks)
        self._host, self._remote = host, host.supervisor.open_sender(definition)
        self.close, self.abort = self._remote.close, self._remote.abort

    def _send(self, items):
        request, token = Request(self, items), str(next(self._host.tokens))
        self._checks.attempted(request)
        self._host.requests[token] = request  # the child finds it by the id
        deferred = self._in_flight[request] = Deferred()
        tagged = [(message, replace(metadata, id=token)) for message, metadata in items]
        sent = self._remote.attempt_batch(tagged)
        sent.addCallback(lambda results: self._respond(request, results))
        return deferred


class _ChildSender(SimulatedSender):
    """Stands for the `HTTPSender` in a child."""

    def __init__(self, host, definition, holds_lease):
        service = host.cluster.consumers[definition.name]
        super().__init__(host.process, service, definition, host.checks)
        self._host, self._child, self._holds_lease = host, host.child, holds_lease

    def attempt_batch(self, items):
        request = self._host.requests.pop(items[0][1].id)
        deferred = self._in_flight[request] = Deferred()
        self._child.callLater(CONNECT_S, self._write, request)
        self._host.inject_fault()
        return deferred

    def _write(self, request):
        host, now_s = self._host, self._host.world.now
        if request not in self._in_flight:
            return
        if not self._holds_lease():
            fenced = AttemptFailure(FailureKind.FENCED, "the leader lease is stale")
            self._finish(request, [fenced] * len(request.items))
            return
        for other in host.cluster.processes():
            if other is not self.process and other.engine.lease.is_valid():
                detail = f"{self.process.name}'s sender writes while {other.name} may deliver"
                host.world.fail("AtLeastOnce", detail)
        transit_s = self.service.transit_s(self.definition)
        if transit_s >= self._timeout_s:
            lost = [AttemptFailure(FailureKind.TIMEOUT, "no answer in time")] * len(request.items)
            self._child.callLater(self._timeout_s, self._finish, request, lost)
        host.world.after(transit_s, self._arrive, request, now_s)

    def _respond(self, request, responses):
        self._child.callLater(0, self._finish, request, responses)

    def _finish(self, request, responses):
        if deferred := self._in_flight.pop(request, None):
            deferred.callback(responses)

    def abort(self):
        for request in list(self._in_flight):
            stopped = AttemptFailure(FailureKind.STOPPED, "ended at once")
            self._finish(request, [stopped] * len(request.items))

    def instance_statuses(self):
        return []
