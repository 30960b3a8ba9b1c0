"""Simulated machines on which crowd's own backup, restore and recover code runs.

Nodes, disks, network, producers and consumers come from `tests.simulation.cluster`. The backup
folder is a real directory.
"""

from __future__ import annotations

import io
import json
import random

import msgspec
from twisted.internet.defer import maybeDeferred, succeed
from twisted.web.http_headers import Headers

from crowd.admin.api.backup import BackupApi
from crowd.admin.auth import AdminAuth
from crowd.cli.admin_client import AdminResponseError
from crowd.cli.commands.restore import write_backup_chain_to_node, write_checkpoint
from crowd.cli.offline import select_member_addresses
from crowd.model.errors import CrowdError
from crowd.storage.data_directory import open_storage
from crowd.storage.dead_letters import DeadLetterStore
from crowd.storage.repair.audit import audit_node
from crowd.storage.repair.first_commands import plan_first_commands
from crowd.storage.repair.offline_node import OfflineNode
from tests.simulation import consumer_settings
from tests.simulation.cluster import Cluster
from tests.simulation.disaster_checks import DisasterChecks
from tests.simulation.disk import DIRECTORY
from tests.simulation.network import Network
from tests.simulation.process import CLUSTER
from tests.simulation.producers import Producers
from tests.simulation.world import WALL_AT_START_US
from tests.unit.storage.dead_letters.fakes import FaultyBackend

TOKEN = "0" * 64
STEP_S = 0.02


class DisasterCluster(Cluster):
    """A cluster whose history may fork, and is therefore checked by `DisasterChecks`."""

    def __init__(self, plan, *, keep_trace=False):
        super().__init__(plan, keep_trace=keep_trace, raise_errors=keep_trace)
        world = self.world
        self.rng = random.Random(f"{plan.seed} disasters")
        self.checks = DisasterChecks(world)
        self.network = Network(world, self.nodes, self.checks, latency_s=plan.latency_s)
        self.producers = Producers(
            world, self.nodes, lambda: self.names, self.checks, self.rng, plan=plan
        )
        self.consumer_definitions = tuple(
            msgspec.structs.replace(each, answers=consumer_settings.DEAD_LETTER_STATUSES)
            for each in self.consumer_definitions
        )

    def pause(self, seconds):
        """Advance simulated time, and raise ViolationError if an invariant was violated."""
        self.world.run(self.world.now + seconds)
        if self.world.violation is not None:
            raise self.world.violation

    def wall_us(self):
        return WALL_AT_START_US + int(self.world.now * 1e6)

    def offline(self, node):
        """Return a stopped node's directory, as `crowd restore` and `crowd recover` open it."""

        def storage(writer):
            return open_storage(
                DIRECTORY, cluster=CLUSTER, node=node.name, filesystem=node.system, writer=writer,
                background=writer, open_dead_letter_store=lambda: DeadLetterStore(FaultyBackend(node.system), writer),
                segment_bytes=self.plan.segment_bytes, random_bytes=self.rng.randbytes,
            )  # fmt: skip

        node.system.kill()
        return OfflineNode(DIRECTORY, cluster=CLUSTER, node=node.name, storage=storage)

    def restore(self, node, chain, audit):
        """Restore a chain onto a node's empty disk; return what `force_new_cluster` does."""
        node.system.make_directory(DIRECTORY)
        write_checkpoint(chain[0], node.system, DIRECTORY)
        with self.offline(node) as opened:
            write_backup_chain_to_node(chain, opened, lambda _: None, audit)
            return self.force_new_cluster(node, opened)

    def force_new_cluster(self, node, opened):
        """Force a new cluster from an opened directory; return its state, members and audit."""
        state = opened.replay_log()
        audit = audit_node(opened, state)
        members = select_member_addresses(node.name, state.members, node.peers)
        tag, commands = (
            self.rng.randbytes(4).hex(),
            plan_first_commands(opened, state.ledger, audit),
        )
        opened.force_new_cluster(state, members, tag, self.wall_us(), commands)
        return state, members, audit


class Request:
    """The subset of Twisted's request that the backup handlers use. Every write fills its buffer."""

    def __init__(self, query="", body=None):
        pairs = (each.partition("=") for each in query.split("&") if each)
        self.args = {key.encode(): [value.encode()] for key, _, value in pairs}
        self.requestHeaders = Headers(
            {"Authorization": [f"Bearer {TOKEN}"], "Content-Type": ["application/json"]}
        )
        self.content = io.BytesIO(json.dumps(body).encode())
        self.transport = self
        self.chunks = []
        self.producer = None
        self.is_lost = False

    def getHeader(self, name):  # noqa: N802  Twisted's name
        return self.requestHeaders.getRawHeaders(name, [None])[0]

    def setHeader(self, *_):  # noqa: N802  Twisted's name
        pass

    def registerProducer(self, producer, _streaming):  # noqa: N802  Twisted's name
        self.producer = producer

    def unregisterProducer(self):  # noqa: N802  Twisted's name
        self.producer = None

    def write(self, data):
        self.chunks.append(data)
        self.producer.pauseProducing()

    def loseConnection(self):  # noqa: N802  Twisted's name
        self.is_lost = True

    abortConnection = loseConnection  # noqa: N815  Twisted's name


class SimulatedSource:
    """A `BackupDownloadSource` that calls a simulated process's handlers as simulated time advances.

    ``recorded`` holds the backup times that the node stored for its metric.
    """

    def __init__(self, cluster, process):
        self._cluster, self._process = cluster, process
        self.recorded = []
        self._pages = BackupApi(
            process.clock, process.engine, AdminAuth(TOKEN), wall_us=cluster.wall_us,
            save_backup_time=lambda taken_us: succeed(self.recorded.append(taken_us)),
        )  # fmt: skip

    def download(self, query):
        process, request, replies = self._process, Request(query), []
        process.turn(
            lambda: self._pages.get_backup(request).addCallbacks(
                replies.append, process.report_failure
            )
        )
        try:
            while process.alive and not replies and not request.is_lost:
                self._cluster.pause(STEP_S)
                if process.alive and request.producer is not None and request.chunks:
                    process.turn(request.producer.resumeProducing)
                while request.chunks:
                    yield request.chunks.pop(0)
        finally:
            if process.alive and request.producer is not None:
                process.turn(request.producer.stopProducing)
        if replies and replies[0] is not None:
            raise AdminResponseError(
                json.loads(replies[0].body)["detail"], status=replies[0].status
            )

    def probably_has_all_writes(self, last_index):
        raise AssertionError("must be called only for a 0.2.0 node")

    def report_backup_verified(self, header):
        request = Request(body={"tag": header.tag, "taken_us": header.taken_us})
        replies = []
        maybeDeferred(self._pages.record_verified_backup, request).addBoth(replies.append)
        if replies[0].status != 200:
            raise CrowdError(replies[0].body.decode())
