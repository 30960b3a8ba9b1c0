"""One simulation run: a fault phase followed by a recovery phase.

The plan's faults are injected while producers post. Then all faults are cleared and a simulated
operator replaces damaged data directories. Within a time limit there must be one leader, identical
ledgers, a 200 for every producer and a result for every message.
"""

from __future__ import annotations

import math
import random
import time

import msgspec
from twisted.logger import LogLevel, globalLogBeginner, globalLogPublisher

from crowd.model.errors import DataDirectoryError
from crowd.raft import consensus
from tests.simulation import consumer_settings, keyed_requests, plans, sizes
from tests.simulation.bugs import PlantedBugError
from tests.simulation.checks import POLL_EVERY_S, Checks
from tests.simulation.consumers import Consumer
from tests.simulation.disk import InvalidResult
from tests.simulation.faults import Injector
from tests.simulation.files import RENAMED, Files
from tests.simulation.filters import with_new_filter
from tests.simulation.key_checks import KeyStoresOnce
from tests.simulation.log_checks import ElectionSafety
from tests.simulation.network import Network
from tests.simulation.node import Node
from tests.simulation.process import route_definitions
from tests.simulation.producers import Producers
from tests.simulation.resend_checks import ResendsAreStored
from tests.simulation.versions import Versions
from tests.simulation.waiting_clients import adapt_consumer
from tests.simulation.world import START_S, World

ROUTES = ("/orders", "/leads")
HEAL_WITHIN_S = 15.0
"""Elections, reconnects and retries take a few seconds each; anything longer is a defect."""
DRAIN_WITHIN_S = 5.0
"""Deadline extension for each settled message, since a backlog drains at the consumer's pace."""
HEAL_POLL_S = 0.25
SHORT = 0.25
"""Fraction of runs that end with a phase of low disk space."""
FULL_S = 15.0
"""Long enough for a checkpoint to fail on a full disk, and for a release without one."""
SHORT_WITHIN_S = 75.0
"""Covers five idle seconds and several checkpoint and release rounds, the last for a node that
joined late.
"""
MACHINES = "abcdefgh"
MACHINES_MAX = 7
OPERATOR_S = 0.5


def address_of(name):
    """Return a node's peer address."""
    return f"{name}:1"


class RunResult(msgspec.Struct):
    """Statistics and result of one run."""

    seed: int
    profile: str
    size: int
    simulated_s: float = 0.0
    cpu_s: float = 0.0
    faults: dict[str, int] = msgspec.field(default_factory=dict)
    posted: int = 0
    acknowledged: int = 0
    reused: int = 0
    """Requests refused because their idempotency key was reused."""
    replayed: int = 0
    """Messages deduplicated by their idempotency key."""
    resends: int = 0
    """Events that were stored again because their earlier copy was abandoned."""
    evicted: int = 0
    """Keys evicted by the count limit."""
    expired: int = 0
    """Keys expired by age."""
    deliveries: int = 0
    duplicates: int = 0
    entries: int = 0
    elections: int = 0
    longest_wait_s: float = 0.0
    healed_s: float = 0.0
    violation: str | None = None
    trace_sha256: str = ""


class Cluster:
    """The nodes, network, producers and consumers of a single run."""

    def __init__(self, plan, *, keep_trace=False, raise_errors=False):
        self.plan = plan
        self.raise_errors = raise_errors
        world = self.world = World(plan.seed, keep_trace=keep_trace)
        consensus.install_clock_and_rng(world.seconds, world.consensus_rng)
        sizes.use(plan)
        rng = random.Random(f"{plan.seed} load")
        self.names = list(plans.names_of(plan.size))
        keyed = keyed_requests.routes(plan.keys)
        self._plain_paths = (*ROUTES, RENAMED) if plan.has_files else ROUTES
        self.routes = route_definitions((*self._plain_paths, *keyed))
        self.nodes = {}
        self.checks = Checks(self)
        self.network = Network(
            world, self.nodes, self.checks, latency_s=plan.latency_s,
            bytes_per_s=plan.bytes_per_s,
        )  # fmt: skip
        peers = self.addresses() if plan.size > 1 else {}
        for name in self.names:
            self.nodes[name] = Node(self, name, peers)
        self.consumers = {}
        """All consumer services by name, including removed ones."""
        self.former_names = {}
        """By a renamed consumer's new name: the id of the old one."""
        self._consumer_rng = rng
        self.consumer_definitions = tuple(
            self.make_consumer(f"consumer-{number}", (ROUTES[0],) if number == 1 else ())
            for number in range(plan.consumers)
        )
        self.producers = Producers(
            world, self.nodes, lambda: self.names, self.checks, rng, plan=plan
        )
        self.files = Files(self) if plan.has_files else None
        self.injector = Injector(self)
        self.versions = Versions(self)
        self.operation = None
        """The pending member removal, as ("expel", name)."""
        self._power_off_after_s = 0.0
        self.joining = []
        """Nodes that are started but not yet members."""
        self.heals = 0
        self._healed_at_s = START_S + plans.FAULTS_S
        self.elections = 0

    def make_consumer(self, name, routes):
        """Create a simulated consumer service and return its definition."""
        plan = self.plan
        service = Consumer(self.world, name, routes, random.Random(f"{plan.seed} {name}"))
        self.consumers[name] = service
        batches = random.Random(f"{plan.seed} {name} takes batches")
        definition = consumer_settings.plain(name, routes, self._consumer_rng, batches)
        rng = random.Random(f"{plan.seed} {name} manners")
        if rng.random() < plan.customized_share:
            definition = consumer_settings.draw(
                definition, rng, settings_profile=plan.settings_profile, messages=plan.messages,
                body_bytes=plan.body_bytes,
            )  # fmt: skip
            is_exact = (
                random.Random(f"{plan.seed} {name} limits").random()
                < consumer_settings.EXACT_LIMITS
            )
            if is_exact and not (plan.mixed or plan.relays):
                definition = consumer_settings.with_exact_limits(definition)
        if plan.profile in {"filters", "resends"}:
            definition = with_new_filter(definition, rng)
        return adapt_consumer(definition, plan) if plan.relays else definition

    def serve_replay(self, name, of):
        """Create a separate service to receive a replay of consumer `of`."""
        if name not in self.consumers:
            rng = random.Random(f"{self.plan.seed} {name}")
            self.consumers[name] = Consumer(self.world, name, self.consumers[of].routes, rng)

    # --- Queries ----------------------------------------------------------------------------------

    def processes(self):
        """Return the running processes that accept requests."""
        return [
            node.process
            for node in self.nodes.values()
            if node.process is not None and node.process.accepting
        ]

    @property
    def leader(self):
        """The leader with the highest term, or None."""
        leaders = [p for p in self.processes() if p.leads]
        return max(leaders, key=lambda process: process.term) if leaders else None

    @property
    def is_bootstrapped(self):
        leader = self.leader
        return leader is not None and leader.engine.ledger.tag is not None

    def present(self):
        """Return the nodes that have not been removed."""
        return [self.nodes[name] for name in self.names]

    def addresses(self):
        """Return the addresses of the current members, by name."""
        return {name: address_of(name) for name in self.names}

    # --- Members ----------------------------------------------------------------------------------

    def add_member(self):
        """Start a new node and propose it as a member; return False if impossible."""
        ready = [process for process in self.processes() if process.engine.ledger.tag is not None]
        if self.plan.size == 1 or not ready or len(self.nodes) >= MACHINES_MAX:
            return False
        name = MACHINES[len(self.nodes)]
        self.names.append(name)
        self.nodes[name] = Node(self, name, self.addresses())
        self.nodes[name].start()
        self.joining.append(name)
        self.world.rng.choice(ready).engine.reconfiguration.add_member(name, address_of(name))
        return True

    def remove_member(self, node, *, dead=False, power_off_after_s=0.0):
        """Remove a member, and power it off `power_off_after_s` after the removal is applied."""
        if self.operation is not None or not self.is_bootstrapped or self.plan.size == 1:
            return False
        impaired = [other.name for other in self.present() if other.is_impaired]
        voters = self.leader.engine.membership.voters
        if node.name not in voters or len(voters) < 2 or impaired:
            return False
        self.operation = ("expel", node.name)
        self._power_off_after_s = power_off_after_s
        if dead:
            node.kill(power=True)
            node.is_gone = True
        self.retry_membership_changes()
        return True

    def retry_membership_changes(self):
        """Re-propose pending membership changes, and finish those that were applied."""
        leader = self.leader
        if leader is None or leader.engine.ledger.tag is None or not leader.engine.lease.is_valid():
            return
        ledger = leader.engine.ledger
        # The node that received the request may have crashed and lost it.
        self.joining = [name for name in self.joining if name not in ledger.members]
        for name in self.joining:
            leader.engine.reconfiguration.add_member(name, address_of(name))
        if self.operation is None:
            return
        name = self.operation[1]
        if name not in ledger.members:
            self.operation = None
            self.names.remove(name)
            node = self.nodes[name]
            node.is_gone = True
            if self._power_off_after_s:
                self.world.after(self._power_off_after_s, lambda: node.kill(power=True))
            else:
                node.kill(power=True)
            self.world.trace(f"{name} was removed")
        else:
            leader.engine.reconfiguration.remove_member(name)

    # --- Phases of a run --------------------------------------------------------------------------

    def run(self):
        """Run the simulation and return its statistics."""
        world, plan = self.world, self.plan
        began_s = time.process_time()
        watching = _watch_log(world)
        try:
            self._run(world, plan)
        finally:
            globalLogPublisher.removeObserver(watching)
        done = [consumer.done for consumer in self.consumers.values()]
        deliveries = sum(sum(counts.values()) for counts in done)
        return RunResult(
            seed=plan.seed, profile=plan.profile, size=plan.size,
            simulated_s=round(world.now - START_S, 3),
            cpu_s=time.process_time() - began_s,
            faults=self.injector.occurred,
            posted=len(self.producers.posts),
            acknowledged=sum(p.acknowledged is not None for p in self.producers.posts),
            reused=sum(p.is_over and p.acknowledged is None for p in self.producers.posts),
            **self.checks.find(KeyStoresOnce).stats(),
            **self.checks.find(ResendsAreStored).stats(),
            deliveries=deliveries,
            duplicates=deliveries - sum(map(len, done)),
            entries=len(self.checks.truth.entries),
            elections=len(self.checks.find(ElectionSafety)._leaders),
            longest_wait_s=round(self.producers.longest_wait_s, 3),
            healed_s=round(self._healed_at_s - START_S - plans.FAULTS_S, 3),
            violation=str(world.violation) if world.violation else None,
            trace_sha256=world.digest(),
        )  # fmt: skip

    def _run(self, world, plan):
        rng = random.Random(f"{plan.seed} times")
        world.trace(f"seed {plan.seed} {plan.profile} size {plan.size}")
        for node in self.nodes.values():
            world.after(0.2 * rng.random(), node.start)
        times = sorted(rng.uniform(0.5, plans.FAULTS_S) for _ in range(plan.messages))
        # Only the newest format compares users.
        users = plan.profile in {"keys", "ids"} and not (self.versions.is_upgraded or plan.mixed)
        self.producers.plan(_in_bursts(times, rng), self._plain_paths, plan.body_bytes, users=users)
        for fault in plan.faults:
            world.after(fault.at_s, self.injector.inject, fault)
        self.versions.plan()
        world.after(POLL_EVERY_S, self._poll)
        world.run(START_S + plans.FAULTS_S)
        if world.violation is None:
            self._heal()

    def _poll(self):
        self.checks.poll()
        self.retry_membership_changes()
        self.maintain_nodes()
        self.world.after(POLL_EVERY_S, self._poll)

    def maintain_nodes(self):
        """Act as the operator: replace damaged directories and track node recovery."""
        leader = self.leader
        for node in self.present():
            if node.refusal is not None:
                assert not isinstance(node.refusal, DataDirectoryError), node.refusal
                node.replace_disk()
                node.start_in(OPERATOR_S)
            elif node.is_impaired and node.process is not None and leader is not None:
                raft = leader.engine.raft
                member = leader.engine.ledger.members.get(node.name)
                node.is_impaired = not (
                    node.process.accepting
                    # A partitioned leader may still list the node's previous journal.
                    and member is not None
                    and member.journal_id == node.process.journal.journal_id
                    and node.is_repaired
                    and leader.engine.lease.is_valid()
                    and leader.engine.membership.is_voter(node.name)
                    and (leader is node.process or raft.match_index(node.name) >= raft.commit_index)
                )

    def _heal(self):
        world = self.world
        world.trace("heal")
        self.heals += 1
        wake_s = world.now
        self.network.heal()
        self.versions.upgrade_all()
        if self.files is not None:
            self.files.publish_last_edition()
        for consumer in self.consumers.values():
            consumer.clear_faults()
        for node in self.present():
            node.system.full, node.system.refuses = False, 0
            node.system.trap = node.commit_trap = None
            node.system.faults.clear()
            node.disk_s, node.letters_s, node.hangs = self.plan.disk_s, None, False
            process = node.process
            if node.is_gone:
                continue
            if process is not None:
                wake_s = max(wake_s, process.stopped_until_s)
                if not process.accepting:
                    node.kill(power=False)
            node.start_in(0.0)
        self.network.poll()
        until_s = wake_s + HEAL_WITHIN_S
        missing, fewest = "recovery was not checked yet", (math.inf, math.inf)
        while world.now < until_s and world.violation is None and missing:
            world.run(world.now + HEAL_POLL_S)
            self.injector.operators.unblock_consumers()
            missing, left = self._missing(), self._left()
            # A full backlog admits the waiting requests as it drains, and grows with each of them.
            remaining = len(self.producers.waiting), left
            if missing == _describe_pending(left) and remaining < fewest:
                fewest, until_s = remaining, max(until_s, world.now + DRAIN_WITHIN_S)
        self._healed_at_s = world.now
        if world.violation is not None:
            return
        if missing:
            self.checks.not_healed(f"{world.now - wake_s:g} s after the last fault: {missing}")
            return
        if random.Random(f"{self.plan.seed} short").random() < SHORT and not self.plan.retention_us:
            self._run_low_disk_phase()
        if world.violation is None:
            self.checks.run_finished(self.processes())

    def _run_low_disk_phase(self):
        """Simulate low disk space after delivery, and require the logs to be compacted."""
        is_full = random.Random(f"{self.plan.seed} full").random() < SHORT
        for node in self.present():
            node.system.short, node.system.full = True, is_full
        if is_full:  # no free space at first, then only what compaction frees
            self.world.run(self.world.now + FULL_S)
            for node in self.present():
                node.system.full = False
        until_s, uncut = self.world.now + SHORT_WITHIN_S, self.names
        while self.world.now < until_s and self.world.violation is None and uncut:
            self.world.run(self.world.now + HEAL_POLL_S)
            engines = {process.name: process.engine for process in self.processes()}
            if not engines:  # the only node is restarting
                continue
            last = max(engine.ledger.applied_index for engine in engines.values())
            uncut = [
                name
                for name, engine in engines.items()
                if not _is_compacted(engine) or engine.ledger.applied_index < last
            ]
        if uncut and self.world.violation is None:
            detail = f"disk space is low, but {uncut} have not compacted their logs or are behind"
            self.checks.not_healed(detail)

    def _missing(self):
        """Describe the first unmet recovery condition, or return an empty string."""
        return next(filter(None, self._unmet_conditions()), "")

    def _unmet_conditions(self):
        """Yield a description of each unmet recovery condition, or a false value if met."""
        processes = self.processes()
        running = [process.name for process in processes]
        yield self.operation and f"{self.operation} is not done"
        yield set(running) != set(self.names) and f"of {self.names} only {running} are running"
        leaders = [process.name for process in processes if process.engine.lease.is_valid()]
        yield len(leaders) != 1 and f"the leaders are {leaders}; expected one"
        yield self.files and self.files.missing()
        waiting = [post for post in self.producers.posts if not post.is_over]
        if waiting and all(post.is_throttled for post in waiting):
            yield _describe_pending(self._left())
        yield waiting and f"no 200 for {[post.number for post in waiting[:5]]}"
        yield self.versions.missing()
        voters = self.leader.engine.membership.voters
        yield (
            voters != set(self.names) and f"the voters are {sorted(voters)}; expected {self.names}"
        )
        for process in processes:
            other = process.engine
            counts = sorted(other.membership.voters)
            yield counts != sorted(voters) and f"{process.name}'s voters are {counts}"
            ticking = all(loop.running for loop, _ in other.scheduler._periodic)
            yield not ticking and f"{process.name}'s timers have stopped"
            letters = other.letters
            kept = letters.has_all_payloads and not letters.unwritten_bytes
            yield not kept and f"{process.name} is missing letter payloads"
            rotten = process.node.has_corrupt_letters and not process.node.is_repaired
            yield rotten and f"{process.name} has not repaired its corrupt letters"
            yield (
                other.eraser.entries_left_to_scan and f"{process.name} has not finished an erasure"
            )
        yield _describe_pending(self._left())
        yield (
            self._finished_replay()
            and f"{self._finished_replay()} has finished but was not removed"
        )
        indices = {process.name: process.engine.ledger.applied_index for process in processes}
        yield len(set(indices.values())) > 1 and f"ledgers are at {indices}"

    def _finished_replay(self):
        """Return the name of a finished replay that the leader has yet to remove, or ""."""
        ledger = self.leader.engine.ledger
        for known in ledger.consumers.values():
            if (
                known.replay_of
                and not known.backlog
                and not ledger.dead_letters.consumer_counters(known.id).queued_message_count
            ):
                return known.definition.name
        return ""

    def _left(self):
        """Return the leader's count of pending deliveries, plus one per paused consumer."""
        leader = self.leader
        if leader is None:
            return 0
        ledger = leader.engine.ledger
        return sum(
            consumer.backlog
            + len(ledger.dead_letters.dead_letters_to_redeliver(consumer.id, 0, 10_000))
            + consumer.paused
            for consumer in ledger.consumers.values()
        )


def _is_compacted(engine):
    """Return whether the base checkpoint covers all messages, so the log can drop them."""
    ledger, base = engine.ledger, engine.store.base
    return not ledger.consumers or (base is not None and base.last_position == ledger.last_position)


def _describe_pending(count):
    return f"{count} deliveries are not settled" if count else ""


def _in_bursts(times, rng):
    """Make about half of the send times coincide, so that batches form."""
    moments = []
    for number, moment in enumerate(times):
        together = number and rng.random() < 0.5
        moments.append(moments[-1] if together else moment)
    return moments


def _watch_log(world):
    """Install a log observer that fails the run on an unhandled exception."""
    if not _watch_log.begun:
        globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)
        _watch_log.begun = True

    def watch(event):
        failure = event.get("log_failure")
        if failure is None or event.get("log_level") is not LogLevel.critical:
            return
        is_planted = InvalidResult.__name__ in str(failure.value) or failure.check(PlantedBugError)
        # A BaseException is a simulated crash, not an error.
        if isinstance(failure.value, Exception) and not is_planted:
            world.fail("NoErrorIsLost", f"{event.get('log_format')}: {failure.value!r}")

    globalLogPublisher.addObserver(watch)
    return watch


_watch_log.begun = False
