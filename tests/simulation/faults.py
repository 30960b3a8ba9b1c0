"""Fault injection for the simulated cluster.

`tests.simulation.plans` lists the kinds of fault. A fault whose precondition does not hold at its
scheduled time is skipped. The failure model enforced here:

- Any process may crash, pause or lose power at any step, including all at once.
- Any message may be delayed or lost, any link half-open, and any direction blocked.
- Any write or fsync may fail, after which the process exits.
- At most a minority of disks is lost or corrupt at a time, and a node counts as such until it has
  fully recovered. Any number may be missing for a while. No disk falsely reports a write as durable.
"""

from __future__ import annotations

import copy
import errno
import random

import msgspec

from crowd.peers.transport import ROTATION_REASON
from crowd.raft.interfaces import Role
from crowd.storage.journal import sectors
from tests.simulation.disk import DIRECTORY, Trap
from tests.simulation.node import YEAR_US
from tests.simulation.operators import COMMANDS, Operators
from tests.simulation.plans import FAULTS_S
from tests.simulation.world import START_S

SLOW_DISK_S = (0.02, 0.4)
HANGS_S = 2.0
"""Longer than a leader tolerates a stalled disk."""
SOON_S = 0.0002
"""Shorter than the network latency."""
CLOCK_JUMP_US = 4 * 3600 * 10**6


class Injector:
    """Injects faults into a cluster and schedules their removal."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._world = cluster.world
        self.operators = Operators(cluster)
        self.occurred = {}
        """Number of faults that took effect, by kind."""

    def inject(self, fault):
        """Inject a fault if its precondition holds."""
        node = self._node(fault.node)
        if fault.kind in COMMANDS:
            done = self.operators.run_command(fault.kind, fault, node)
        elif fault.kind.startswith("file-"):
            done = self._cluster.files.inject(fault, node)
        else:
            done = _ACTIONS[fault.kind](self, fault, node)
        effect = "none" if done is False else fault.node
        self._world.trace(f"fault {fault.kind} {effect} {fault.other} {fault.for_s:g}")
        if done is not False:
            self.occurred[fault.kind] = self.occurred.get(fault.kind, 0) + 1

    def _node(self, name):
        if name == "leader":
            leader = self._cluster.leader
            return leader.node if leader is not None else self._node(self._cluster.names[0])
        node = self._cluster.nodes[name]
        if node.name not in self._cluster.names:  # removed: use another node
            node = self._cluster.nodes[self._cluster.names[0]]
        return node

    def _other(self, fault, node):
        names = [name for name in self._cluster.names if name != node.name]
        return fault.other if fault.other in names else (names or [node.name])[0]

    # --- Network ----------------------------------------------------------------------------------

    def _block(self, pairs, for_s):
        network = self._cluster.network
        network.block(pairs)
        generation = self._cluster.heals
        self._world.after(for_s, self._unblock, pairs, generation)

    def _unblock(self, pairs, generation):
        if generation == self._cluster.heals:
            self._cluster.network.unblock(pairs)

    def _partition(self, fault, node):
        """Partition the node, sometimes with one other, from the rest."""
        names = self._cluster.names
        group = {node.name}
        if fault.count % 2 and len(names) > 3:
            group.add(self._other(fault, node))
        pairs = [
            (first, second)
            for first in names
            for second in names
            if (first in group) != (second in group)
        ]
        self._block(pairs, fault.for_s)

    def _one_way(self, fault, node):
        """Block either all outgoing or all incoming traffic of the node."""
        others = [name for name in self._cluster.names if name != node.name]
        if fault.power:
            self._block([(node.name, name) for name in others], fault.for_s)
        else:
            self._block([(name, node.name) for name in others], fault.for_s)

    def _bridge(self, fault, node):
        """Block traffic between two nodes while the others can reach both."""
        others = [name for name in self._cluster.names if name != node.name]
        first = self._other(fault, node)
        if len(others) < 2:
            return False
        pairs = [(first, node.name), (node.name, first)]
        if len(others) > 2:  # larger clusters: cut the node off from a second peer
            second = next(name for name in others if name != first)
            pairs += [(second, node.name), (node.name, second)]
        self._block(pairs, fault.for_s)
        return None

    def _cut_off(self, fault, node):
        """Isolate the current leader."""
        leader = self._cluster.leader
        if leader is None:
            return False
        self._partition(msgspec.structs.replace(fault, count=0), leader.node)
        return None

    def _slow_link(self, fault, node):
        other = self._other(fault, node)
        self._slow([(node.name, other), (other, node.name)], fault)

    def _slow_network(self, fault, node):
        names = self._cluster.names
        self._slow(
            [(first, second) for first in names for second in names if first != second], fault
        )

    def _slow(self, pairs, fault):
        slow = self._cluster.network.slow
        for pair in pairs:
            slow[pair] = 0.02 + 0.4 * fault.draw**2
        self._world.after(fault.for_s, lambda: [slow.pop(pair, None) for pair in pairs])

    def _half_open(self, fault, node):
        self._cluster.network.half_open(node.name, self._other(fault, node))

    def _reset(self, fault, node):
        """Reset one connection, or all of a node's, as its removal of a CA does."""
        network = self._cluster.network
        if fault.draw < 0.75:
            network.reset(node.name, self._other(fault, node))
            return
        for other in (each for each in self._cluster.names if each != node.name):
            network.reset(node.name, other, ROTATION_REASON)

    # --- Disk -------------------------------------------------------------------------------------

    def _slow_disk(self, fault, node):
        node.disk_s = SLOW_DISK_S if fault.power else (0.0, 3.0 * fault.draw)
        self._world.after(fault.for_s, self._restore_disk_speed, node)

    def _restore_disk_speed(self, node):
        node.disk_s = self._cluster.plan.disk_s

    def _hanging_disk(self, fault, node):
        """Stall all disk jobs, on at most a minority of nodes."""
        others = [other for other in self._cluster.present() if other.hangs and other is not node]
        if node.hangs or 2 * (len(others) + 1) >= len(self._cluster.names):
            return False
        node.hangs = True
        self._world.after(HANGS_S + 2 * fault.for_s, setattr, node, "hangs", False)
        return None

    def _garbled_report(self, fault, node):
        """Make the I/O thread return one invalid result."""
        node.corrupts_result = node.process is not None
        return node.corrupts_result

    def _fails(self, kind, fault, node):
        if node.process is None:
            return False
        code = errno.EIO if fault.power or kind != "sync" else errno.ENOSPC
        node.system.fail(kind, code, after=fault.count - 1)
        return None

    def _failed_sync(self, fault, node):
        return self._fails("sync_directory" if fault.draw < 0.1 else "sync", fault, node)

    def _failed_write(self, fault, node):
        return self._fails("write", fault, node)

    def _full_disk(self, fault, node):
        node.system.full = True
        self._world.after(fault.for_s, setattr, node.system, "full", False)

    def _no_space(self, fault, node):
        """Fail a few log writes with ENOSPC despite free space, then maybe cut the power."""
        if node.process is None:
            return False
        node.system.refuses = 1 + fault.count % 3
        if fault.power:
            self._world.after(fault.for_s / 2, self._power, fault, node)
        return None

    def _may_impair(self, node):
        """Return whether damaging this node's disk leaves a majority intact."""
        cluster = self._cluster
        if not cluster.is_bootstrapped or cluster.operation is not None or node.journal_id is None:
            return False
        impaired = {n.name for n in cluster.present() if n.is_impaired} | {node.name}
        ledger = cluster.leader.engine.ledger
        agreed = {name for name, member in ledger.members.items() if member.is_voter}
        # Check the committed configuration and each node's, since a change takes time to spread.
        views = [process.engine.membership.voters for process in cluster.processes()]
        return all(len(impaired & v) * 2 < len(v) for v in (agreed, *views) if v)

    def _bit_rot(self, fault, node):
        """Flip a bit in a stored file; the node keeps running or restarts.

        Spares the log's last batch, where recovery cannot tell corruption from a torn write. See
        `tail-rot`.
        """
        return self._corrupt(fault, node, self._flip)

    def _flip(self, node, path, end, rng):
        node.flip(path, rng.randrange(end), rng.randrange(8))

    def _bad_sector(self, fault, node):
        """Make a block of a stored file unreadable."""
        return self._corrupt(fault, node, self._make_unreadable)

    def _make_unreadable(self, node, path, end, rng):
        if end >= sectors.BLOCK_BYTES:
            node.spoil(path, rng.randrange(end // sectors.BLOCK_BYTES) * sectors.BLOCK_BYTES)

    def _corrupt(self, fault, node, damage):
        if not self._may_impair(node) or node.process is None:
            return False
        locations = [
            (path, end)
            for path in sorted(node.system.inodes)
            if not path.endswith(("/memory", ".new", ".part"))
            and (end := self._verifiable_bytes(node, path))
        ]
        if not locations:
            return False
        rng = random.Random(fault.draw)
        path, end = rng.choice(locations)
        if fault.power:
            node.kill(power=False)
            node.start_in(fault.for_s / 2)
        damage(node, path, end, rng)
        return None

    def _verifiable_bytes(self, node, path):
        """Return the length of the file's prefix in which recovery can detect corruption."""
        size = len(node.system.inodes[path].disk)
        segments = node.process.journal._segment_table.segments
        if path.endswith(segments[-1].name):
            return min(size, node.process.journal._maintenance.last_start)
        return size

    def _tail_rot(self, fault, node):
        """Flip a bit in the last batch, if all other nodes have that batch, and restart."""
        if not self._may_impair(node) or node.process is None:
            return False
        others = [other.durable.last for other in self._cluster.present() if other is not node]
        journal = node.process.journal
        if not others or min(others) < node.durable.last or node.process.writer.is_busy:
            return False
        segment = journal._segment_table.segments[-1]
        start, end = journal._maintenance.last_start, segment.used_bytes
        if not 0 < start < end:
            return False
        rng = random.Random(fault.draw)
        node.kill(power=False)
        node.has_lost_tail = True
        node.flip(f"{DIRECTORY}/{segment.name}", rng.randrange(start, end), rng.randrange(8))
        node.start_in(fault.for_s / 2)
        return None

    def _truncated_log(self, fault, node):
        """Crash the node after its next log write, and cut off the end of its newest segment.

        In half of the cases, that write first fails with ENOSPC and is rolled back.
        """
        process, last = node.process, node.durable.last
        if process is None or not self._may_impair(node):
            return False
        node.system.refuses = fault.count % 2

        def truncate():
            if process.alive and self._world.now < START_S + FAULTS_S and self._may_impair(node):
                node.kill(power=fault.power)
                node.lose_log_end(fault.draw, keep_length=False)
                node.start_in(fault.for_s / 2)

        self._once(lambda: node.durable.last > last and not process.writer.is_busy, truncate)
        return None

    def _zeroed_log(self, fault, node):
        """Shut the node down, and then replace the end of its newest segment with zeros."""
        process = node.process
        if self._restart(fault, node) is False:
            return False

        def zero():
            is_clean = process.journal._closed and node.process is None
            if is_clean and self._world.now < START_S + FAULTS_S and self._may_impair(node):
                node.lose_log_end(fault.draw, keep_length=True)
                node.start_in(0.0)

        self._once(lambda: not process.alive, zero)
        return None

    def _metadata_rot(self, fault, node):
        """Flip a bit in one of the two stored copies of term and vote."""
        path = f"{DIRECTORY}/memory"
        inode = node.system.inodes.get(path)
        if node.process is None or inode is None:
            return False
        node.kill(power=False)
        # Startup compares the copies, so damage only one. A copy that was being written may already
        # be torn.
        if not inode.changes:
            node.system.flip(path, int(fault.draw * 8 * len(inode.seen)))
        node.start_in(fault.for_s / 2)
        return None

    # --- Nodes ------------------------------------------------------------------------------------

    def _kill(self, fault, node, *, power=False):
        node.kill(power=power)
        node.start_in(fault.for_s)

    def _power(self, fault, node):
        self._kill(fault, node, power=True)

    def _kill_all(self, fault, node, *, power=False):
        for location, name in enumerate(self._cluster.names):
            self._cluster.nodes[name].kill(power=power)
            self._cluster.nodes[name].start_in(0.1 + location * fault.for_s * 0.2)

    def _power_all(self, fault, node):
        self._kill_all(fault, node, power=True)

    def _trap(self, kind, fault, node):
        if node.process is None:
            return False
        node.system.trap = Trap(kind, fault.count, fault.power)
        return None

    def _trap_step(self, fault, node):
        return self._trap(None, fault, node)

    def _trap_sync(self, fault, node):
        return self._trap("sync", fault, node)

    def _trap_write(self, fault, node):
        return self._trap("write", fault, node)

    def _trap_send(self, fault, node):
        def trigger(process):
            process.node.send_passed(process, power=fault.power)

        self._cluster.network.trap = (node.name, fault.count, trigger)

    def _trap_commit(self, fault, node):
        node.commit_trap = (fault.count, fault.power)

    def _restart(self, fault, node):
        over = self._world.now >= START_S + FAULTS_S  # skip the rest of a rolling restart
        if over or node.process is None or not node.process.accepting:
            return False
        process = node.process
        process.turn(process.drain)
        self._world.after(3.0 + fault.for_s, self._has_stopped, process)
        return None

    def _has_stopped(self, process):
        """Restart a stopped node, first killing it if it has not exited, as systemd does."""
        node = process.node
        if process.alive:
            node.kill(power=False)
        if node.process is None:
            node.start_in(0.0)

    def _restart_all(self, fault, node):
        for location, name in enumerate(self._cluster.names):
            again = msgspec.structs.replace(fault, for_s=0.1)
            self._world.after(
                location * fault.for_s, self._restart, again, self._cluster.nodes[name]
            )

    def _pause(self, fault, node):
        if node.process is None:
            return False
        self._stop(node.process, fault)
        return None

    def _stop(self, process, fault):
        """Pause the process, at most until the fault phase ends."""
        left_s = START_S + FAULTS_S - self._world.now
        process.stop_for(min(fault.for_s, max(0.05, left_s)))

    def _pause_in_turn(self, fault, node):
        self._cluster.network.trap = (
            node.name, fault.count, lambda process: self._stop(process, fault)
        )  # fmt: skip

    def _pause_cut_off(self, fault, node):
        """Pause the node right after a send, and isolate it once the replies have arrived.

        On resuming it reads stale replies and does not know of a new leader.
        """
        pairs = [(name, node.name) for name in self._cluster.names if name != node.name]

        def trigger(process):
            self._stop(process, fault)
            responded_s = 3 * self._cluster.plan.latency_s + 0.01
            left_s = max(0.05, START_S + FAULTS_S - self._world.now)
            self._world.after(responded_s, self._block, pairs, min(fault.for_s + 0.3, left_s))

        self._cluster.network.trap = (node.name, fault.count, trigger)

    def _clock_jump(self, fault, node):
        jump_us = YEAR_US if self._cluster.plan.has_clock_skew else CLOCK_JUMP_US
        node.wall_offset_us = int((2 * fault.draw - 1) * jump_us)

    # --- Members ----------------------------------------------------------------------------------

    def _add_message_to_batch(self, fault, node):
        return self._cluster.add_member()

    def _remove_member(self, fault, node):
        return self._cluster.remove_member(node)

    def _split_change(self, fault, node):
        """Remove a member while only the leader knows of the commit, then force an election.

        The leader is isolated once the change is committed. The first candidate can then reach only
        one peer, possibly the removed node, which is still running. Links are restored one by one.
        """
        cluster, leader = self._cluster, self._cluster.leader
        if leader is None or leader.node is node or len(cluster.names) < 4:
            return False
        others = [name for name in cluster.names if name != leader.name]
        if not cluster.remove_member(node, power_off_after_s=5.0):
            return False

        def cut_off():
            for location, name in enumerate(others):
                self._block([(leader.name, name), (name, leader.name)], 1.6 + 0.3 * location)
            self._once(find_candidate, split)

        def find_candidate():
            processes = [cluster.nodes[name].process for name in others]
            return next((p for p in processes if p and p.role is Role.CANDIDATE), None)

        def split():
            name = find_candidate().name
            reachable = node.name if name != node.name else others[0]
            pairs = [(name, other) for other in others if other not in {name, reachable}]
            self._block([*pairs, *((second, first) for first, second in pairs)], 2.5)

        self._once(lambda: node.name not in leader.engine.ledger.members, cut_off)
        return None

    def _once(self, condition, call, polls_left=10_000):
        """Poll until `condition()` is true and then run `call`; give up after `polls_left` polls."""
        if condition():
            call()
        elif polls_left:
            self._world.after(SOON_S, self._once, condition, call, polls_left - 1)

    def _replace_member(self, fault, node):
        """Replace a permanently failed node with a new one."""
        if not self._may_impair(node) or not self._cluster.add_member():
            return False
        self._cluster.remove_member(node, dead=True)
        return None

    def _replace_disk(self, fault, node):
        if not self._may_impair(node):
            return False
        node.kill(power=False)
        node.replace_disk()
        node.start_in(fault.for_s / 2)
        return None

    def _miss_volumes(self, fault, node):
        """Restart all nodes with ``initial_state = "existing"``, and a majority without their data for a while."""
        nodes, for_s = self._cluster.present(), 1.0 + fault.for_s / 2
        is_late = self._world.now + for_s >= START_S + FAULTS_S
        if is_late or self._cluster.leader is None or any(x.is_volume_missing for x in nodes):
            return False
        if len(nodes) < 3 or not self._cluster.is_bootstrapped:
            return False
        rng = random.Random(fault.draw)
        empty = rng.sample(nodes, len(nodes) if fault.power else len(nodes) // 2 + 1)
        for each in nodes:
            each.kill(power=False)
            each.may_bootstrap = False
            each.start_in(0.2 * rng.random())
        for each in empty:
            each.unmount(for_s)
        return None

    def _old_copy(self, fault, node):
        """Copy a node's disk, and later restart the node from that stale copy.

        In half of the cases the leader crashes right afterwards, so the stale node may get the vote
        of a lagging one. The other nodes must know the commit index first: a loss that no running
        node knows of cannot be detected.
        """
        if node.process is None or node.process.writer.is_busy or not node.system.is_synced():
            return False
        node.kill(power=False)
        disk, durable = copy.deepcopy(node.system), copy.deepcopy(node.durable)
        node.start_in(0.1)
        self._world.after(max(0.5, fault.for_s), self._begin_from, node, disk, durable, fault)
        return None

    def _begin_from(self, node, disk, durable, fault, polls=50):
        cluster, is_over = self._cluster, self._world.now > START_S + FAULTS_S
        if is_over or cluster.leader is None or cluster.leader.node is node:
            return
        if not self._may_impair(node):
            return
        raft, leader = cluster.leader.engine.raft, cluster.leader.node
        others = [each.process for each in cluster.present() if each not in (node, leader)]
        if not all(
            each is not None
            and each.term == raft.term
            and each.engine.raft.known_commit >= raft.commit_index
            for each in others
        ):
            if polls:
                self._world.after(0.02, self._begin_from, node, disk, durable, fault, polls - 1)
            return
        node.kill(power=False)
        node.begin_from(disk, durable)
        node.start_in(0.05)
        if fault.power:
            self._world.after(0.05 + fault.draw * 0.2, self._kill_and_restart, leader)

    def _kill_and_restart(self, node):
        if node.process is not None:
            node.kill(power=False)
            node.start_in(2.0)

    # --- Consumers --------------------------------------------------------------------------------

    def _consumer(self, fault):
        consumers = list(self._cluster.consumers.values())
        return consumers[int(fault.draw * len(consumers))]

    def _poison(self, fault, node):
        """Make a consumer always reject some messages, for a while or until recovery."""
        consumer = self._consumer(fault)
        consumer.poison(random.Random(fault.draw))
        if fault.power:
            self._world.after(2 * fault.for_s, setattr, consumer, "poison_every", 0)

    def _slow_letters(self, fault, node):
        """Make the letter store slower than the other files."""
        node.letters_s = (0.0, 1.5 * fault.draw)
        self._world.after(fault.for_s, setattr, node, "letters_s", None)

    def _letters_rot(self, fault, node):
        """Corrupt one stored letter or the whole letter table."""
        if not self._may_impair(node) or node.process is None or not node.system.letters:
            return False
        rng = random.Random(fault.draw)
        number = None if fault.power else rng.choice(sorted(node.system.letters))
        node.corrupt_letters(number)
        return None


def _consumer_mode_action(mode):
    """Return a fault action that puts a consumer into the given failure mode."""

    def set_mode(injector, fault, _):
        consumer = injector._consumer(fault)
        consumer.set_mode(mode)
        injector._world.after(fault.for_s, consumer.set_mode, "well")

    return set_mode


_ACTIONS = {
    "partition": Injector._partition,
    "one-way": Injector._one_way,
    "bridge": Injector._bridge,
    "cut-off": Injector._cut_off,
    "slow-link": Injector._slow_link,
    "slow-network": Injector._slow_network,
    "half-open": Injector._half_open,
    "reset": Injector._reset,
    "slow-disk": Injector._slow_disk,
    "hanging-disk": Injector._hanging_disk,
    "garbled-report": Injector._garbled_report,
    "failed-sync": Injector._failed_sync,
    "failed-write": Injector._failed_write,
    "full-disk": Injector._full_disk,
    "no-space": Injector._no_space,
    "bit-rot": Injector._bit_rot,
    "bad-sector": Injector._bad_sector,
    "memory-rot": Injector._metadata_rot,
    "kill": Injector._kill,
    "power": Injector._power,
    "kill-all": Injector._kill_all,
    "power-all": Injector._power_all,
    "trap-step": Injector._trap_step,
    "trap-sync": Injector._trap_sync,
    "trap-write": Injector._trap_write,
    "trap-send": Injector._trap_send,
    "trap-commit": Injector._trap_commit,
    "restart": Injector._restart,
    "restart-all": Injector._restart_all,
    "pause": Injector._pause,
    "pause-in-turn": Injector._pause_in_turn,
    "pause-cut-off": Injector._pause_cut_off,
    "clock-jump": Injector._clock_jump,
    "tail-rot": Injector._tail_rot,
    "truncated-log": Injector._truncated_log,
    "zeroed-log": Injector._zeroed_log,
    "add-member": Injector._add_message_to_batch,
    "remove-member": Injector._remove_member,
    "split-change": Injector._split_change,
    "replace-member": Injector._replace_member,
    "replace-disk": Injector._replace_disk,
    "old-copy": Injector._old_copy,
    "missing-volumes": Injector._miss_volumes,
    "consumer-slow": _consumer_mode_action("slow"),
    "consumer-failing": _consumer_mode_action("failing"),
    "consumer-mute": _consumer_mode_action("mute"),
    "consumer-gone": _consumer_mode_action("gone"),
    "consumer-refusing": _consumer_mode_action("refusing"),
    "consumer-barring": _consumer_mode_action("barring"),
    "consumer-alike": _consumer_mode_action("alike"),
    "consumer-halved": _consumer_mode_action("halved"),
    "consumer-degraded": _consumer_mode_action("degraded"),
    "consumer-far": _consumer_mode_action("far"),
    "consumer-stretches": _consumer_mode_action("stretches"),
    "consumer-poison": Injector._poison,
    "letters-rot": Injector._letters_rot,
    "slow-letters": Injector._slow_letters,
}
