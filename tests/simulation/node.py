"""A simulated machine: its disk, and the ways its crowd process can end.

A process can exit on a fatal error (I8), be killed, lose power, or hit a crash point in the middle of an
event. `tests.simulation.faults` triggers these, and `tests.simulation.process` builds the process.
"""

from __future__ import annotations

import hashlib
import random

from crowd.model.errors import CorruptDataError, DataDirectoryError
from crowd.storage.journal import sectors
from tests.simulation.disk import DurableLog, SimulatedFileSystem
from tests.simulation.process import Process
from tests.simulation.world import ProcessEndedError

YEAR_US = 366 * 86_400 * 10**6
FILLER = b"\xee\xee"
"""Filler written over unreadable bytes until they are repaired."""
RESTART_S = (0.2, 1.0)
"""Range of the supervisor's restart delay."""


class Node:
    """A machine with a disk, a wall clock and at most one crowd process."""

    def __init__(self, cluster, name, peers):
        """`peers` maps the configured members, including this node, to addresses."""
        self.cluster = cluster
        self.peers = peers
        self.world = cluster.world
        self.name = name
        self.rng = random.Random(f"{cluster.plan.seed} {name} machine")
        self.system = SimulatedFileSystem()
        self.durable = DurableLog()
        self.journal_id = None
        self.retired = []
        """This node's previous disks, as (journal id, durable log)."""
        self.disk_s = cluster.plan.disk_s
        self.letters_s = None
        """Job duration range of the letter store's thread, if different from `disk_s`."""
        self.hangs = False
        """Whether disk jobs are stalled."""
        self.corrupts_result = False
        """Whether the I/O thread's next result is invalid."""
        self.wall_offset_us = 0
        if cluster.plan.has_clock_skew:
            wall = random.Random(f"{cluster.plan.seed} {name} wall")
            self.wall_offset_us = wall.randrange(-YEAR_US, YEAR_US)
        self.process = None
        self.is_off = False
        self.is_gone = False
        """Whether the machine was permanently removed."""
        self.refusal = None
        """The error that prevents startup until an operator replaces the data directory."""
        self.is_impaired = False
        """Whether the disk was replaced or damaged and the node has not fully recovered."""
        self.is_volume_missing = False
        self.may_bootstrap = True
        """False stands for ``node.initial_state = "existing"``."""
        self.flipped = None
        """The unrepaired bit flip, as (path, offset, original byte)."""
        self.spoiled = None
        """The unreadable block, until repaired, as (path, offset, original bytes)."""
        self.lost_letters = {}
        """By journal ID: the numbers of the letters that a replaced disk had stored."""
        self.has_corrupt_letters = False
        self.has_lost_tail = False
        """Whether the last batch is corrupt, which recovery cannot tell from a torn write."""
        self.starts = 0
        self._starting = None
        self.commit_trap = None

    # --- Process lifecycle ------------------------------------------------------------------------

    def start_in(self, delay_s):
        """Schedule a start, replacing any start that is already scheduled."""
        if self._starting is not None and self._starting.active():
            self._starting.cancel()
        self._starting = self.world.after(delay_s, self.start)

    def start(self):
        if self.process is not None or self.refusal is not None or self.is_gone:
            return
        self.is_off = False
        self.starts += 1
        self.system.kill()
        self.world.trace(f"{self.name} starts")
        self.process = Process(self, self.starts)
        self.process.turn(self.process.build)
        self.cluster.network.poll()

    def opened(self, journal):
        """Check and record the contents of a newly opened journal."""
        self.journal_id = journal.journal_id
        if journal.durable_index == 0:
            return  # its next write resets it to a snapshot
        self.cluster.checks.recovered(self, journal)
        self.durable.read(journal)
        self.has_lost_tail = False

    def kill(self, *, power):
        """Kill the process, interrupting its disk jobs; optionally cut the power."""
        process = self.process
        if process is not None:
            for writer in (process.writer, process.background):
                writer.interrupt_job(self.rng.randrange(8))
            if process.letters.is_busy:
                process.letters.interrupt_job(self.rng.randrange(3))
            self.died(process, "power" if power else "killed", power=power)
        elif power:
            self._lose_power()

    def trapped(self, *, unwind=True):
        """Kill the process because a file system crash point fired."""
        trap, self.system.fired_trap = self.system.fired_trap, None
        self.died(self.process, f"at a {trap.kind or 'step'}", power=trap.power)
        self.start_in(self._pause_s())
        if unwind:
            raise ProcessEndedError

    def commit_passed(self, process):
        """Count a commit toward the commit crash point, if set, and crash when it is due."""
        if self.commit_trap is not None:
            count, power = self.commit_trap
            self.commit_trap = (count - 1, power) if count > 1 else None
            if self.commit_trap is None:
                self.died(process, "at a commit", power=power)
                self.start_in(self._pause_s())
                raise ProcessEndedError

    def send_passed(self, process, *, power):
        """Kill the process right after it sent a message."""
        self.died(process, "at a send", power=power)
        self.start_in(self._pause_s())
        raise ProcessEndedError

    def died(self, process, how, *, power):
        """Clean up after a process has ended for any reason."""
        if not process.alive:
            return
        if process.journal is not None:
            process.observe()
        process.alive = False
        self.process = None
        self.world.trace(f"{self.name} ends: {how}")
        self.cluster.network.process_died(process, power=power)
        self.cluster.producers.process_died(process, power=power)
        self.commit_trap = None
        if power:
            self._lose_power()
        else:
            self.system.kill()

    def _lose_power(self):
        self.is_off = True
        self.system.crash(self.rng)

    def ended(self, process, error):
        """Handle a fatal exit: schedule a restart, or wait for the operator."""
        self.cluster.checks.ended(process, error)
        self.died(process, f"{type(error).__name__}: {error}", power=False)
        if isinstance(error, CorruptDataError | DataDirectoryError):
            self.refusal = error
            if process.journal is not None:
                self.refusal = None  # it had started, so let the next start decide
        if self.refusal is None:
            self.start_in(self._pause_s())

    def _pause_s(self):
        return RESTART_S[0] + (RESTART_S[1] - RESTART_S[0]) * self.rng.random()

    # --- The disk ---------------------------------------------------------------------------------

    def disk_failed(self, kind):
        """Report a permanent write or fsync failure; the process must exit soon (I8)."""
        self.world.trace(f"{self.name} disk fails: {kind}")
        self.cluster.checks.disk_failed(self.process, kind)

    def replace_disk(self):
        """Replace the data directory with an empty one. The process must be down."""
        assert self.process is None
        self.retired.append((self.journal_id, self.durable))
        self.lost_letters[self.journal_id] = set(self.system.letters)
        self.system, self.durable = SimulatedFileSystem(), DurableLog()
        self.journal_id = None
        self.refusal = None
        self.flipped, self.has_lost_tail, self.has_corrupt_letters = None, False, False
        self.spoiled = None
        if self.peers:  # a reinstalled node is configured with the current members
            self.peers = self.cluster.addresses()
        self.is_impaired = True
        self.world.trace(f"{self.name} has an empty directory")

    def unmount(self, for_s):
        """Hide the data directory behind an empty one. The process must be down."""
        assert self.process is None
        self.world.after(for_s, self._mount, self.system, self.durable, self.journal_id)
        self.retired.append((self.journal_id, self.durable))
        self.system, self.durable, self.journal_id = SimulatedFileSystem(), DurableLog(), None
        self.is_volume_missing = True
        self.world.trace(f"{self.name} lacks its volume")

    def _mount(self, system, durable, journal_id):
        self.kill(power=False)
        self.system, self.durable, self.journal_id = system, durable, journal_id
        self.is_volume_missing = False
        self.world.trace(f"{self.name} has its volume again")
        self.start_in(0.2 * self.rng.random())

    def begin_from(self, system, durable):
        """Replace the disk with an earlier copy. The process must be down."""
        assert self.process is None
        self.retired.append((self.journal_id, self.durable))
        self.system, self.durable = system, durable
        self.is_impaired = True
        self.world.trace(f"{self.name} has a stale disk, with entries up to {durable.last}")

    def flip(self, path, location, bit):
        """Flip a stored bit, unless earlier damage is unrepaired: `is_repaired` tracks one."""
        if not self.is_repaired or path not in self.system.inodes:  # just renamed
            return
        content = self.system.inodes[path].disk
        self.flipped = (path, location, content[location] if location < len(content) else None)
        self.is_impaired = True
        self.system.flip(path, 8 * location + bit)
        self.world.trace(f"{self.name} flipped bit {bit} of byte {location} of {path}")

    def lose_log_end(self, share, *, keep_length):
        """Cut off or zero a share of the newest segment's data. The process must be down."""
        assert self.process is None
        inode = self.system.newest_segment
        kept_bytes = int(len(inode.seen.rstrip(b"\0")) * (1 - share))
        inode.seen[kept_bytes:] = bytes(len(inode.seen) - kept_bytes if keep_length else 0)
        inode.disk[:] = inode.seen
        inode.changes.clear()
        self.is_impaired = True
        self.world.trace(f"{self.name} lost its newest segment from byte {kept_bytes}")

    def spoil(self, path, location):
        """Make the block at this offset unreadable until it is fully rewritten."""
        if not self.is_repaired or path not in self.system.inodes:  # just renamed
            return
        start = location - location % sectors.BLOCK_BYTES
        content = self.system.inodes[path].disk[start : start + sectors.BLOCK_BYTES]
        self.spoiled = (path, start, bytes(content))
        self.is_impaired = True
        self.system.spoil(path, location)
        self.world.trace(f"{self.name} cannot read byte {location} of {path}")

    def _is_block_repaired(self):
        """Return whether the bad block is readable again and contains no filler."""
        path, start, before = self.spoiled
        inode = self.system.inodes.get(path)
        if inode is None:
            return True
        content = bytes(inode.disk[start : start + sectors.BLOCK_BYTES])
        return not inode.bad and content.count(FILLER) <= before.count(FILLER)

    def corrupt_letters(self, number):
        """Corrupt one letter's payload, or the whole table if `number` is None."""
        system = self.system
        if number is None:
            system.letters_damaged = True
        else:
            row = system.letters[number]
            system.letters[number] = row._replace(
                message=row.message[:-1] + bytes((row.message[-1] ^ 1,))
            )
        self.has_corrupt_letters = self.is_impaired = True
        self.world.trace(f"{self.name} has corrupt letters: {number or 'all'}")

    @property
    def has_good_letters(self):
        """Whether every letter in the node's ledger is intact on its disk."""
        process = self.process
        if (
            process is None
            or self.system.letters_damaged
            or not process.engine.letters.has_all_payloads
        ):
            return False
        letters, rows = process.engine.ledger.dead_letters, self.system.letters
        return all(
            number in rows
            and hashlib.sha256(rows[number].message).digest() == letters[number].sha256
            for number in letters
        )

    @property
    def is_repaired(self):
        """Whether all injected corruption has been repaired or deleted."""
        if self.has_corrupt_letters:
            if not self.has_good_letters:
                return False
            self.has_corrupt_letters = False
        if self.spoiled is not None:
            if not self._is_block_repaired():
                return False
            self.spoiled = None
        if self.flipped is None:
            return True
        path, location, byte = self.flipped
        inode = self.system.inodes.get(path)
        if inode is not None and location < len(inode.disk) and inode.disk[location] != byte:
            return False
        self.flipped = None
        return True

    def has_entry(self, journal_id, index, term):
        """Return whether this node's current or former disk with this journal has an entry."""
        disks = [*self.retired, (self.journal_id, self.durable)]
        return any(
            known == journal_id and durable.terms.get(index) == term for known, durable in disks
        )
