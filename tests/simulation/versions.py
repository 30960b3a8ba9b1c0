"""Mixed-version clusters. An old node is the current code limited to the first log format.

Operators request a test-only option that needs the new format. Until the format is raised, a node
may restart as either version. After that, an old process exits and restarts as a new one. When the
faults end all nodes are upgraded, and the option must take effect.

This module also checks that an old process never receives anything that needs the new format, based
on the formats that peers announce, and that a new log starts at the newest format they allow.
"""

from __future__ import annotations

import random

import msgspec

from crowd.config.codec import STORED_OPTIONS, StoredOption
from crowd.model.command import (
    FORMAT,
    NO_FILE_HASH,
    ApplyConfig,
    BootstrapCluster,
    UpgradeLogFormat,
    decode_command,
    decode_logged_command,
    split_timestamp_and_command,
)
from crowd.model.errors import ChangeRefusedError, UnsupportedFormatError
from crowd.peers.wire import KEYED_PROPOSALS_SINCE, ForwardedKeyedProposal, WallClockReading
from crowd.replica.format_version import required_log_format
from tests.simulation.plans import FAULTS_S
from tests.simulation.sizes import ROUTES_BEFORE
from tests.unit.replica.cluster import limit_bootstrap_format

OLD_FORMAT = 1
"""The only log format that an old node supports."""
UPGRADED = 0.5
"""Share of clusters whose log starts at `OLD_FORMAT`, as if an older release had created it."""
MORE_ROUTES_FORMAT = 2
"""The log format that raised the limit on routes."""
OPTION = "simulated"
USED = ((OPTION, "true"),)
OLD = 0.5
REQUESTS = 6
"""Number of requests for a new-format feature during the fault phase."""

_BORROWED = "postgresql.tls"
"""A flag that the simulation does not otherwise use, and that stands in for a new option."""
_REAL_ROW = STORED_OPTIONS[_BORROWED]


def declare():
    """Make the codec store the flag as a new option of the newest format."""
    STORED_OPTIONS[_BORROWED] = StoredOption(FORMAT, OPTION)


def restore_defaults():
    """Undo `declare`, so that other tests do not see it."""
    STORED_OPTIONS[_BORROWED] = _REAL_ROW


class Versions:
    """Assigns a version to each process, and checks compatibility."""

    def __init__(self, cluster):
        declare()
        self._cluster = cluster
        self._rng = random.Random(f"{cluster.plan.seed} versions run")
        self.is_mixed = cluster.plan.mixed
        self.is_upgraded = random.Random(f"{cluster.plan.seed} first format").random() < UPGRADED
        self.is_upgraded &= not cluster.plan.has_files  # their promises need the newest format
        self.is_upgraded &= cluster.plan.profile != "bulk"  # and so do large bulk requests
        self.is_raised = False
        """Whether any leader has appended a newer format. No node is downgraded after that."""
        self.refusals = 0
        self._requests = 0
        self.leaders = set()
        """The `is_old` values of the leaders seen so far."""

    def plan(self):
        """Schedule the requests for new-format features."""
        for _ in range(REQUESTS if self.is_mixed else 0):
            self._cluster.world.after(self._rng.uniform(1.0, FAULTS_S), self.request_format)

    def attach(self, process):
        """Assign a version to a process that is being built."""
        process.is_old = self.is_mixed and not self.is_raised and self._rng.random() < OLD
        process.peer_formats = {}
        process.behind_at = {}
        process.last_peer_formats = {}
        process.first_format_at = {}
        engine = process.engine
        if self.is_upgraded:
            limit_bootstrap_format(engine, OLD_FORMAT)
        connected, left = engine.peers.on_peer_connected, engine.peers.on_peer_disconnected

        def noted_connected(name, hello):
            process.peer_formats[name] = process.last_peer_formats[name] = hello.format
            connected(name, hello)

        def noted_left(name, reason):
            process.peer_formats.pop(name, None)
            left(name, reason)

        engine.peers.on_peer_connected, engine.peers.on_peer_disconnected = (
            noted_connected,
            noted_left,
        )
        if process.is_old:
            self._cluster.world.trace(f"{process.name} is old")
            self._limit_to_first_format(process, engine)

    def _limit_to_first_format(self, process, engine):
        """Limit a process to the first format, and make it exit on a later one."""
        engine.formats.newest = OLD_FORMAT
        apply, restore, on_offer = (
            engine.applier.apply_entry,
            engine.installer.restore_checkpoint,
            engine.peers._on_forwarded_proposal,
        )
        take_message = engine.peers._dispatch_message
        supports = engine.formats.peer_supports_format
        # An old process forwards keyed proposals without its applied index.
        engine.formats.peer_supports_format = lambda peer, version: (
            version < KEYED_PROPOSALS_SINCE and supports(peer, version)
        )

        def old_apply(index, term, command):
            if command[:1] == b"\x00":
                self._expect_known(
                    required_log_format(
                        decode_logged_command(split_timestamp_and_command(command, 1)[1])
                    )[0]
                )
            apply(index, term, command)
            self._expect_known(engine.ledger.format)
            if len(engine.ledger.routes) > ROUTES_BEFORE:
                self._cluster.world.fail(
                    "OldMembersKeepWorking", f"{process.name} has too many routes"
                )

        def old_restore(checkpoint, loaded):
            restore(checkpoint, loaded)
            self._expect_known(engine.ledger.format)

        def old_on_offer(name, proposal):
            if (
                required_log_format(decode_command(proposal.command))[0] > OLD_FORMAT
                and not self.is_raised
            ):
                self._cluster.world.fail(
                    "OldMembersKeepWorking",
                    f"{name} forwards a new-format command to {process.name}",
                )
            on_offer(name, proposal)

        def old_take_message(name, message):
            if type(message) in {WallClockReading, ForwardedKeyedProposal}:
                self._cluster.world.fail(
                    "OldMembersKeepWorking",
                    f"{name} sends {type(message).__name__} to {process.name}",
                )
            return take_message(name, message)

        (
            engine.applier.apply_entry,
            engine.installer.restore_checkpoint,
            engine.peers._on_forwarded_proposal,
        ) = (
            old_apply,
            old_restore,
            old_on_offer,
        )
        engine.peers._dispatch_message = old_take_message

    def _expect_known(self, version):
        if version > OLD_FORMAT:
            raise UnsupportedFormatError(f"format {version}")

    def stamped(self, process, log_time_us):
        """Record outdated members at stamp time, since a link may drop before the append."""
        if behind := self._outdated_members(process):
            process.behind_at[log_time_us] = behind
        if process.engine.ledger.tag is None:
            own = OLD_FORMAT if self.is_upgraded or process.is_old else FORMAT
            process.first_format_at[log_time_us] = min((own, *process.last_peer_formats.values()))

    def appended(self, process, command):
        """Check that a leader appends nothing new while a member may be outdated."""
        if command[:1] != b"\x00" or not process.leads:
            return
        self.leaders.add(process.is_old)
        log_time_us, body = split_timestamp_and_command(command, 1)
        value = decode_logged_command(body)
        if isinstance(value, BootstrapCluster):
            self._check_first_format(process, log_time_us, value.format)
        version, _ = required_log_format(value)
        if version <= OLD_FORMAT:
            return
        if isinstance(value, UpgradeLogFormat):
            self.is_raised = True
            behind = process.behind_at.get(log_time_us)
        else:
            behind = process.engine.ledger.format < version and "the log's format"
        if behind:
            self._cluster.world.fail(
                "OldMembersKeepWorking", f"{process.name} appends {value}: {behind}"
            )

    def _check_first_format(self, process, log_time_us, version):
        self.is_raised |= version > OLD_FORMAT
        expected = process.first_format_at.get(log_time_us, version)
        if version != expected:
            self._cluster.world.fail(
                "OldMembersKeepWorking" if version > expected else "NewClusterHasNewestFormat",
                f"{process.name} starts the log at format {version}; expected {expected}",
            )

    def _outdated_members(self, process):
        """Return the members that have not announced the newest format to this process."""
        names = process.engine.ledger.members.keys() | process.peer_formats.keys()
        formats = process.peer_formats | {process.name: process.engine.formats.newest}
        return sorted(name for name in names if formats.get(name, 0) < FORMAT)

    # --- Requests for new-format features ---------------------------------------------------------

    def request_format(self):
        """Request the new option, or more routes, on a random upgraded node."""
        able = [
            process
            for process in self._cluster.processes()
            if not process.is_old and process.engine.ledger.consumers
        ]
        if able:
            process = self._rng.choice(able)
            process.turn(self._request_format, (process,))

    def _request_format(self, process):
        ledger = process.engine.ledger
        known = self._rng.choice(ledger.non_replay_consumers()).definition
        self._requests += 1
        needed = FORMAT if self._requests % 2 else MORE_ROUTES_FORMAT
        behind = ledger.format < needed and self._outdated_members(process)
        try:
            if self._requests % 2:
                self._cluster.injector.operators.define(
                    process, msgspec.structs.replace(known, options=USED)
                )
            elif not self._request_routes(process):
                return
        except ChangeRefusedError as error:
            self.refusals += 1
            self._cluster.world.trace(f"{process.name} refuses: {error}")
            if not behind or any(f"{name} " not in str(error) for name in behind):
                self._cluster.world.fail(
                    "OldMembersAreNamed", f"{behind} are outdated, but the error is: {error}"
                )
        else:
            if behind:
                self._cluster.world.fail(
                    "OldMembersAreNamed", f"not refused, although {behind} are outdated"
                )

    def _request_routes(self, process):
        """Request more routes; return whether they exceed an old node's limit."""
        ledger = process.engine.ledger
        path = f"/more-{self._requests}-"
        template = next(iter(ledger.routes.values())).definition
        routes = tuple(msgspec.structs.replace(template, path=f"{path}{n}") for n in range(4))
        define = ApplyConfig(process.name, NO_FILE_HASH, routes, ())
        process.operator_commands.propose(path, define)
        return ledger.route_and_consumer_counts_with(define)[0] > ROUTES_BEFORE

    # --- Recovery phase ---------------------------------------------------------------------------

    def upgrade_all(self):
        """Kill the old processes; every later start uses the new version."""
        if self.is_mixed:
            self.is_mixed = False
            for node in self._cluster.present():
                if node.process is not None and node.process.is_old:
                    node.kill(power=False)
            self._is_due = True

    _is_due = False

    def missing(self):
        """Return "" once the option is in use; otherwise request it and return a description."""
        leader = self._cluster.leader
        if not self._is_due or leader is None or not leader.engine.ledger.consumers:
            return ""
        used = [known.definition.options for known in leader.engine.ledger.consumers.values()]
        if leader.engine.ledger.format == FORMAT and USED in used:
            return ""
        if not self._outdated_members(leader):
            self.request_format()
        return "the option is not used yet"
