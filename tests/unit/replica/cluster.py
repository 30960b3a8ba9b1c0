"""In-process test cluster: real engines, ledgers and storage on fake disks and a fake network.

Nothing runs on its own. `Cluster.run` delivers messages, runs disk jobs and advances the clock. A
test can stop any connection, disk or member at any point.
"""

from __future__ import annotations

import random
from collections import deque
from functools import partial

from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from crowd.model.command import (
    AddMember,
    ApplyConfig,
    CreateDeadLetters,
    DeadLetterPayload,
    DemoteVoter,
    MarkMessagesDelivered,
    PromoteLearner,
    RemoveMember,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.definition import ConsumerDefinition, RetryPolicy, RouteDefinition
from crowd.peers.wire import handshake_mismatch_reason
from crowd.raft import consensus
from crowd.raft.interfaces import REGULAR
from crowd.replica.dependencies import DiskSpace, EngineDependencies, EngineLimits, NodeIdentity
from crowd.replica.engine import RaftEngine
from crowd.storage.compaction import LogGrowthPerCheckpoint
from crowd.storage.data_directory import open_storage
from crowd.storage.dead_letters import DeadLetterStore
from tests.unit.storage.dead_letters.fakes import FaultyBackend
from tests.unit.storage.journal.fakes import FaultyFileSystem, ManualWriter

LEADS = RouteDefinition(path="/leads", methods=("POST",), reads="refuse", upstream=None)
REST_API = ConsumerDefinition(
    name="rest-api", url="http://127.0.0.1:9", path=None, routes=(), concurrency=1, rate=None,
    timeout_us=1_000_000, order="none", from_="now", retry=RetryPolicy(1, 2.0, 10, 100),
    backlog_bytes=1 << 30, when_full="refuse",
)  # fmt: skip
FREQUENT_CHECKPOINTS = LogGrowthPerCheckpoint(entries=10, size_bytes=1 << 20)
"""Checkpoint frequency that is high enough for a short test."""
CHANGES = (AddMember, PromoteLearner, DemoteVoter, RemoveMember)


def limit_bootstrap_format(engine, version):
    """Make a log that `engine` creates start at `version`, as if an older peer had connected."""
    engine.formats.record_peer_format("older", version)
    engine.formats.forget_peer("older")


class FakeLinks:
    """One member's transport on the fake network."""

    def __init__(self, wires, name, listener, hello):
        self.wires, self.name, self.listener, self.hello = wires, name, listener, hello
        self.peers, self.dialled = {}, ()

    def startService(self):  # noqa: N802
        self.wires.ends[self.name] = self

    def stopService(self):  # noqa: N802
        self.wires.leave(self.name)
        return succeed(None)

    def set_peers(self, peers, dialled):
        self.wires.disconnect_peers(self.name, self.peers.keys() - peers.keys())
        self.peers, self.dialled = dict(peers), dialled

    def send(self, name, message):
        return self.wires.send(self.name, name, message)

    def has_send_capacity(self, name):
        return frozenset((self.name, name)) in self.wires.up

    def disconnect(self, name, reason):
        self.wires.disconnect(self.name, name, reason)


class Wires:
    """Fake network of FIFO connections, established when either member dials the other.

    As with the real transport, a disconnection is reported in a later reactor turn, and messages
    already sent to a removed peer still arrive.
    """

    def __init__(self):
        self.ends = {}
        self.up = set()
        self.closing = set()
        self.cut = set()
        self.queues = {}
        self.sent = []
        self.ended = deque()

    def connect(self):
        """Connect every eligible pair of members."""
        self._report_disconnections()
        names = sorted(self.ends)
        for one in names:
            for two in names:
                pair = frozenset((one, two))
                if (
                    one < two
                    and pair not in self.up
                    and pair not in self.cut
                    and (two in self.ends[one].dialled or one in self.ends[two].dialled)
                ):
                    self._open(one, two)

    def _open(self, one, two):
        pair = frozenset((one, two))
        first, second = self.ends[one].hello(), self.ends[two].hello()
        if handshake_mismatch_reason(first, second, two) or handshake_mismatch_reason(
            second, first, one
        ):
            self.ends[one].listener.on_peer_incompatible(two, second)
            self.ends[two].listener.on_peer_incompatible(one, first)
            return
        self.up.add(pair)
        self.queues[one, two], self.queues[two, one] = deque(), deque()
        self.ends[one].listener.on_peer_connected(two, second)
        if pair in self.up:
            self.ends[two].listener.on_peer_connected(one, first)
        else:  # both ends of a real connection receive the handshake before either rejects it
            self.ends[two].listener.on_peer_incompatible(one, first)

    def send(self, one, two, message):
        if frozenset((one, two)) not in self.up:
            return False
        self.queues[one, two].append(message)
        self.sent.append((one, two, message))
        return True

    def disconnect(self, one, two, reason):
        pair = frozenset((one, two))
        if pair in self.up:
            self.up.discard(pair)
            self.queues.pop((one, two), None)
            self.queues.pop((two, one), None)
            self.ended += [(one, two, reason), (two, one, reason)]

    def _report_disconnections(self):
        while self.ended:
            me, peer, reason = self.ended.popleft()
            if me in self.ends:
                self.ends[me].listener.on_peer_disconnected(peer, reason)

    def disconnect_peers(self, one, names):
        """Close the connections from `one` to `names` after queued messages are delivered."""
        self.closing |= self.up & {frozenset((one, two)) for two in names}

    def partition(self, *names):
        """Partition the named members from the others."""
        for one in names:
            for two in self.ends:
                if two not in names:
                    self.cut.add(frozenset((one, two)))
                    self.disconnect(one, two, "partition")
        self._report_disconnections()

    def heal(self):
        self.cut.clear()

    def leave(self, name):
        end = self.ends.pop(name, None)
        for pair in sorted((pair for pair in self.up if name in pair), key=sorted):
            self.disconnect(*sorted(pair), "gone")
        self._report_disconnections()
        return end

    def deliver(self):
        self._report_disconnections()
        for (one, two), queue in list(self.queues.items()):
            for _ in range(len(queue)):
                if self.queues.get((one, two)) is not queue or two not in self.ends:
                    break
                self.ends[two].listener.on_peer_message(one, queue.popleft())
        for pair in sorted(self.closing, key=sorted):
            self.disconnect(*sorted(pair), "no member any more")
        self.closing.clear()
        self._report_disconnections()


class Cluster:
    """Members a, b, c, ... that share one clock, random source and network.

    The first `size` members bootstrap the cluster and list each other in their configuration files.
    With `first_format`, the log starts at that format, as in a cluster that was upgraded since.
    """

    def __init__(
        self,
        size=3,
        seed=1,
        *,
        checkpoint_growth=LogGrowthPerCheckpoint(),  # noqa: B008
        retention_us=0,
        segment_bytes=1 << 14,
        first_format=None,
    ):
        self.first_format = first_format
        self.cluster_name = "leads"
        self.clock = Clock()
        self.clock.advance(1000)
        self.rng = random.Random(seed)
        consensus.install_clock_and_rng(self.clock.seconds, self.rng)
        self.names = [chr(ord("a") + number) for number in range(size)]
        self.wires = Wires()
        self.disks = {name: FaultyFileSystem() for name in self.names}
        self.engines, self.writers, self.fatal = {}, {}, []
        self.slow, self.slow_letters = set(), set()
        self.pending_bytes_max = 1 << 20
        self.cache_bytes = 1 << 12
        self.definitions = (LEADS,), (REST_API,)
        self.space = DiskSpace(100 << 30, 200 << 30)
        self.checkpoint_growth, self.retention_us, self.segment_bytes = (
            checkpoint_growth,
            retention_us,
            segment_bytes,
        )

    @property
    def journals(self):
        return {name: engine.journal for name, engine in self.engines.items()}

    def start(self, *names, peers=None):
        """Start members whose configuration files list `peers` (by default, all members)."""
        for name in names or self.names:
            self._start(name, peers or self.names)
        return self

    def _start(self, name, peers):
        writers = self.writers[name] = (ManualWriter(), ManualWriter(), ManualWriter())
        disk = self.disks[name]

        def open_disk():
            return open_storage(
                f"/{name}", cluster=self.cluster_name, node=name, filesystem=disk,
                writer=writers[0], background=writers[1],
                open_dead_letter_store=lambda: DeadLetterStore(
                    FaultyBackend(disk), writers[2], pending_bytes_max=self.pending_bytes_max
                ),
                segment_bytes=self.segment_bytes,
                cache_bytes=self.cache_bytes, monotonic_s=self.clock.seconds, random_bytes=self.rng.randbytes,
            )  # fmt: skip

        alone = list(peers) == [name]
        dependencies = EngineDependencies(
            open_storage=open_disk,
            make_transport=None if alone else partial(FakeLinks, self.wires, name),
            space=lambda: self.space,
            on_fatal=self.fatal.append,
        )
        files_members = {} if alone else {peer: f"{peer}.example:2107" for peer in peers}
        engine = RaftEngine(
            self.clock,
            lambda: 1_700_000_000_000_000 + int(self.clock.seconds() * 1e6),
            self.rng,
            NodeIdentity(name, self.cluster_name, files_members),
            dependencies,
            EngineLimits(5.0, 1 << 30, self.retention_us, checkpoints=self.checkpoint_growth),
        )
        if self.first_format:
            limit_bootstrap_format(engine, self.first_format)
        define = ApplyConfig(name, b"f" * 32, *self.definitions)
        engine.housekeeper.propose_until(
            "file", lambda ledger: name in ledger.config_hash_by_node, lambda: define
        )
        engine.startService()
        self.engines[name] = engine

    def crash(self, *names):
        """Simulate power loss: unsynced writes are lost or torn."""
        for name in names:
            engine = self.engines.pop(name)
            del self.writers[name]
            self.wires.leave(name)
            engine.scheduler.on_fatal_error(SystemError("crashed"))
            self.fatal.pop()
            self.disks[name].crash(self.rng)

    def wipe(self, name):
        """Give a stopped member an empty disk."""
        self.disks[name] = FaultyFileSystem()

    def add(self, name):
        """Start a non-member whose configuration file lists the members and itself."""
        self.disks[name] = FaultyFileSystem()
        self.names.append(name)
        return self.start(name)

    def add_member(self, name, through):
        self.engines[through].reconfiguration.add_member(name, f"{name}.example:2107")
        return self

    def remove_member(self, name, through):
        self.engines[through].reconfiguration.remove_member(name)
        return self

    def work(self):
        """Run the pending jobs of every disk that is not marked slow."""
        for name, writers in list(self.writers.items()):
            for number, writer in enumerate(writers):
                if name in self.slow or (name in self.slow_letters and number == 2):
                    writer.turn()
                else:
                    writer.finish()

    def run(self, seconds, step=0.01):
        """Advance the clock, delivering messages and running disk jobs at each step."""
        for _ in range(round(seconds / step)):
            self.wires.connect()
            self.wires.deliver()
            self.work()
            self.clock.advance(step)
        return self

    def run_until(self, condition, seconds=10, step=0.01):
        """Run until `condition()` is true; fail after `seconds`."""
        for _ in range(round(seconds / step)):
            if condition():
                return self
            self.run(step, step)
        raise AssertionError(f"not within {seconds} s")

    @property
    def leader(self):
        """Name of the only leader that may deliver messages, or None."""
        leaders = [n for n, e in self.engines.items() if e.lease.is_valid()]
        return leaders[0] if len(leaders) == 1 else None

    @property
    def followers(self):
        return [name for name in self.engines if name != self.leader]

    def post(self, name, body=b"x", route=1):
        """Submit a message to a member and return a list that will receive the outcome."""
        outcomes = []
        self.engines[name].proposer.accept_message(route, body).addBoth(outcomes.append)
        return outcomes

    def fill(self, count, body=b"y" * 500):
        """Commit `count` messages through the leader, each in its own entry."""
        for _ in range(count):
            outcomes = self.post(self.leader, body)
            self.run_until(lambda outcomes=outcomes: outcomes)
            assert isinstance(outcomes[0], int), outcomes
        return self

    def settle(self, *, wait=True, pending=0):
        """Settle all but the last `pending` messages; with `wait`, until every member applies that."""
        ledger = self.engines[self.leader].ledger
        first, last = ledger.delivery_watermark(1) + 1, ledger.last_position - pending
        if first <= last:
            self.engines[self.leader].try_propose(
                MarkMessagesDelivered(consumer=1, ranges=((first, last),))
            )
        if wait:
            self.run_until(
                lambda: all(e.ledger.delivery_watermark(1) >= last for e in self.engines.values())
            )
        return self

    def make_letters(self, *positions):
        """Propose dead-lettering the consumer's messages at `positions`."""
        leader = self.engines[self.leader]
        letter_payloads = []
        for position in positions:
            location = leader.ledger.locate_message(position)
            message = leader.reader.read_message(location.index, location.offset)
            letter_payloads.append(
                DeadLetterPayload(position, "dead", "answer", 400, "no", 1, 0, 0, message)
            )
        assert leader.try_propose(CreateDeadLetters(consumer=1, letters=tuple(letter_payloads)))
        return self

    def make_new_letters(self, count, body=b"letter" * 50, *, wait=True):
        """Commit and dead-letter `count` messages, and return their letter numbers."""
        leader = self.leader
        ledger = self.engines[leader].ledger
        first, before = ledger.last_position + 1, len(ledger.dead_letters)
        self.fill(count, body).make_letters(*range(first, first + count))
        self.run_until(lambda: len(ledger.dead_letters) == before + count)
        if wait:
            self.run(0.3)
        return sorted(ledger.dead_letters)[-count:]

    def read(self, name, number, seconds=5):
        """Return a letter's payload as delivery on member `name` reads it."""
        found = []

        def here():
            found[:] = [self.engines[name].letters.get_or_load_payload(number)]
            return found != [None]

        self.run_until(here, seconds)
        return found[0]

    def compact(self, pending=0):
        """Commit and settle messages until every running member has compacted its log."""
        for _ in range(20):
            self.fill(12).settle(pending=pending).run(1.5)
            if all(journal.first_index > 1 for journal in self.journals.values()):
                return self
        raise AssertionError("nothing was compacted")

    def changes(self, name):
        """Return (index, command) for each membership change in a member's log."""
        found = []
        journal = self.journals[name]
        for command, index, _ in journal[:]:
            if command[:1] == REGULAR:
                value = decode_logged_command(split_timestamp_and_command(command, 1)[1])
                if isinstance(value, CHANGES):
                    found.append((index, value))
        return found

    def digests(self):
        return {
            n: (e.ledger.applied_index, e.ledger.state_digest()) for n, e in self.engines.items()
        }

    def converge(self, seconds=4):
        """Run for `seconds`, then assert that all members have the same ledger (I5)."""
        self.run(seconds)
        assert self.leader
        assert len(set(self.digests().values())) == 1
        assert not self.fatal
        return self
