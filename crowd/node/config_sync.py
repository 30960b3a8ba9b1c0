"""Proposes this node's configuration file.

From log format 5 on it is a revision (`crowd.node.revision_proposer`). Below that, the node proposes
the edits that `crowd.node.edit_selector` selects. A file that ends a subscription, or promises more
than those edits deliver, waits until the format is raised: only revisions keep members' promises.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from twisted.logger import Logger

from crowd.config.placeholders import placeholders_for
from crowd.ledger.conflicts import drops_promised_messages
from crowd.model.command import NO_FILE_HASH, REVISIONS_SINCE, ApplyConfig, UpgradeLogFormat
from crowd.model.errors import ConfigurationError, UpgradeRequiredError
from crowd.node.api_warnings import replaced_api_warnings
from crowd.node.bypassed_consumers import bypass_warnings
from crowd.node.config_edits import (
    consumers_in_force,
    digest_tables,
    known_consumer_names,
    needs_rollout,
    reconstruct_baseline,
    record_entry,
)
from crowd.node.config_record import FileDigests
from crowd.node.definition_log import DefinitionChangeLogger
from crowd.node.discarding_edits import Moment, proposal_discards_messages
from crowd.node.edit_selector import PROPOSAL, EditSelector
from crowd.node.file_warnings import warnings_since
from crowd.node.foreign_selections import routes_with_foreign_selections
from crowd.node.lasting_conflicts import find_conflicts
from crowd.node.opened_methods import exemption_warnings
from crowd.node.previous_file import awaits_first_file
from crowd.node.recent_positions import LogProgress, RecentPositions
from crowd.node.restored_node import RestoredNode, early_file_objections
from crowd.node.revision_proposer import RevisionProposer
from crowd.node.route_gate import (
    BrokenPromises,
    FileRouteGate,
    is_file_applied,
    routes_left_without_consumer,
    routes_with_broken_promises,
    routes_with_unlogged_promises,
)
from crowd.node.undefined_producers import first_file_warnings
from crowd.node.unset_variables import new_default_warnings, proxies_with_new_default
from crowd.node.value_warnings import changed_value_warnings
from crowd.node.withheld_file import (
    Objection,
    find_objections,
    lost_edit_objection,
    startup_objections,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.command import SessionId
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import ConfigRecord, RouteShape
    from crowd.replica.engine import RaftEngine

    LostVariables = Mapping[str, tuple[str, ...]]
    """The variables that each table has lost, by its label: see `digest_tables`."""

_DELIVERY_WAITS: Final = ". The restored cluster delivers nothing until then"

_NEEDS_REVISIONS: Final = (
    "this file takes a route from a consumer, changes a filter together with the routes, or "
    "conflicts with a consumer's definition, and {reason}. To use its consumers now, whatever other "
    "members accept, run `crowd consumer apply` first"
)


class ConfigFileProposer:
    """Proposes the edits of this node's file until the file's hash is in the Raft log."""

    _log = Logger()

    def __init__(
        self,
        engine: RaftEngine,
        configuration: Configuration,
        record: ConfigRecord,
    ) -> None:
        self.configuration = configuration
        self._engine = engine
        self._record = record
        self._edits = EditSelector(engine, record, configuration.file_hash)
        self._may_be_upgrade = False  # the data directory had a log, but no record
        self._revisions = RevisionProposer(
            engine, configuration, record, lambda: self._edits.first_labels(self.configuration),
            lambda: bool(self.objections()),
        )  # fmt: skip
        self._objections: list[Objection] = []
        self._are_objections_current = False
        self._restored = RestoredNode(record)
        self._recent = RecentPositions()
        self._judged: tuple[SessionId | None, LogProgress] | None = None
        self._members: set[str] = set()
        self._awaited: list[str] = []
        self._withheld_files: dict[str, tuple[bytes, int]] = {}
        self._broken: BrokenPromises | None = None  # cache
        self._in_conflict: set[str] | None = None  # cache
        self.revoked_access = self._revisions.revoked_access
        self.route_gate = FileRouteGate(
            engine, self._revisions, self._own_broken_promises, lambda: self.configuration
        )

    def start(self) -> None:
        """Record the file, and start to propose it. Call right after the engine has started."""
        engine, record = self._engine, self._record
        record.load()
        self._edits.on_record_loaded()
        if record.files:
            last, own = record.files[-1], self.configuration
            warnings = [
                *warnings_since(last, own),
                *exemption_warnings(last, own),
                *bypass_warnings(last, own),
                *changed_value_warnings(last, own),
                *replaced_api_warnings(last.apis, own),
                *new_default_warnings(last, own),
            ]
        else:
            warnings = [*first_file_warnings(self.configuration)]
            self._may_be_upgrade = engine.journal.last_index > 1
            if not self._may_be_upgrade:
                record.require_first_check()
                record.mark_new_disk()
        for warning in warnings:
            self._log.warn("configuration warning: {warning}", warning=warning)
        record.on_saved = self._propose_edits
        self._record_file()
        changes = DefinitionChangeLogger(engine.ledger, record, engine.journal.last_index)
        engine.applier.define_hooks.append(changes.on_command_applied)
        engine.applier.remove_hooks.append(changes.on_command_applied)
        engine.installer.installed_hooks.append(changes.on_snapshot_installed)
        engine.applied_hooks.append(self._on_entries_applied)
        engine.leading_hooks.append(self._on_leadership_changed)
        engine.applier.define_hooks.append(self._observe_voters)
        engine.applier.define_hooks.append(self._forget_broken_promises)
        engine.applier.remove_hooks.append(self._forget_broken_promises)
        engine.installer.installed_hooks.append(self._forget_broken_promises)
        engine.proposer.route_gate = self.route_gate
        engine.discards_messages = lambda x: proposal_discards_messages(
            x, engine.ledger, self._now()
        )
        self._revisions.start()

    def require_no_objection(self, configuration: Configuration) -> None:
        """Raise ConfigurationError if an edited `configuration` would be withheld.

        Members that wait for each other with different files must be able to load the same one.
        """
        if configuration.file_hash == self.configuration.file_hash or not self._is_caught_up:
            return
        refused = {path for each in self.objections() for path in each.paths}
        found = self.objections_to(configuration)
        if not all(each.ends_with_rollout and each.paths <= refused for each in found):
            self._record.set_objections(configuration.file_hash, found)
            raise ConfigurationError(tuple(map(str, found)))

    def objections(self) -> list[Objection]:
        """Return the reasons why this node withholds its file, and log them when they change."""
        if self.is_file_applied() or not self._is_caught_up:
            return []
        self._expire_approval()
        if not self._are_objections_current:
            own, ledger = self.configuration, self._engine.ledger
            found = self.objections_to(own)
            if self._record.predecessor is None:
                others = [each for each in self.awaited_members() if each != own.node.name]
                found += early_file_objections(own, ledger, others)
            for each in found if found != self._objections else ():
                self._log.error("this node withholds its file: {reason}", reason=str(each))
            self._objections, self._are_objections_current, self._broken = found, True, None
            self._judged = self._engine.proposer.session, self._progress()
            self._record.set_objections(self.configuration.file_hash, found)
        return self._objections

    def _progress(self) -> LogProgress:
        ledger = self._engine.ledger
        return LogProgress(self._engine.clock.seconds(), ledger.log_time_us, ledger.last_position)

    def _now(self) -> Moment:
        now_us = max(self._engine.wall_us(), self._engine.ledger.log_time_us)
        return Moment(now_us, self._recent.last_old_position(self._progress()))

    def _expire_approval(self) -> None:
        """Judge a file again while it is not logged, because a backlog may have formed since."""
        if self._judged is None or self._objections:
            return
        session, progress = self._judged
        if session != self._engine.proposer.session or not progress.is_recent_at(self._progress()):
            self._are_objections_current = False

    def holds_delivery(self) -> bool:
        """Return whether a restored cluster has only the backup's definitions, which may be outdated."""
        if self.awaited_members():
            return True
        # A file that cannot be logged for another reason must not stop delivery.
        return awaits_first_file(self._engine.ledger) and bool(
            self.objections() if self._is_caught_up else self.objections_to(self.configuration)
        )

    def awaited_members(self) -> list[str]:
        """Return `RestoredNode.awaited`, without this node while it may log the cluster's first file."""
        ledger, own = self._engine.ledger, self.configuration.node.name
        awaited = self._restored.awaited(ledger)
        return [each for each in awaited if each != own or not awaits_first_file(ledger)]

    def _observe_voters(self, *_: object) -> None:
        self._restored.awaited(self._engine.ledger)

    def is_file_refused(self) -> bool:
        """Return whether the file is withheld for a reason that always fails a reload."""
        return not all(each.ends_with_rollout for each in self.objections())

    def objections_to(self, configuration: Configuration) -> list[Objection]:
        files, logged = self._edits.files_since_applied(configuration), self._revisions.logged_file
        if logged and files[0].file_hash != logged.file_hash:
            # The record lost that file, so any option may be left over.
            files = FileDigests(logged.file_hash, {x: b"" for x, _ in logged.tables}), *files
        ledger, now = self._engine.ledger, self._now()
        is_first = awaits_first_file(ledger) or configuration.node.name in self.awaited_members()
        # An edit between a restore and the start is the way to give its backlog another table.
        is_meant = is_first and configuration.file_hash == self._edits.startup_hash
        found = find_objections(
            configuration, ledger, self._record, files, now,
            is_delivering=not is_first, is_meant_for_backlog=is_meant,
        )  # fmt: skip
        lost = map(lost_edit_objection, self._revisions.withheld_rollbacks(configuration))
        is_start = self._revisions.is_startup_file(configuration)
        at_start = startup_objections(configuration, ledger, self._record.files, files)
        return [
            x._replace(remedy=x.remedy + _DELIVERY_WAITS) if is_first else x
            for x in (*found, *lost, *(at_start if is_start else ()))
        ]

    def require_log_format_supports_config(self, configuration: Configuration) -> None:
        """Raise ConfigurationError if `configuration` needs a newer Raft log format than the cluster's.

        Unchanged definitions always pass, so that secrets can be reloaded before the upgrade.
        """
        if configuration.file_hash == self.configuration.file_hash:
            return
        formats, command = self._engine.formats, self._build_command(configuration)
        if reason := formats.rejection_reason(command):
            if isinstance(command, UpgradeLogFormat):
                reason = _NEEDS_REVISIONS.format(reason=reason)
            error = ConfigurationError if formats.exceeds_limits(command) else UpgradeRequiredError
            raise error((reason,))

    def prevents_downgrade(self, configuration: Configuration) -> bool:
        """Return whether `configuration` would raise the log format beyond the previous release's."""
        is_edited = configuration.file_hash != self.configuration.file_hash
        formats = self._engine.formats
        return is_edited and formats.prevents_downgrade(self._build_command(configuration))

    def replace_configuration(self, configuration: Configuration) -> None:
        if configuration.file_hash != self.configuration.file_hash:
            self._edits.on_file_edited()
            self._objections = []
        self.configuration = configuration
        self._record_file()
        self._forget_broken_promises()
        self._revisions.replace_configuration(configuration)
        self._propose_edits()

    def _record_file(self) -> None:
        own, hashes = self.configuration, self._engine.ledger.config_hash_by_node
        files = self._record.files
        is_compared = self._is_caught_up and self._engine.raft.leader is not None
        if files and not is_compared and proxies_with_new_default(files[-1], own):
            self._record.require_first_check()
        digests = record_entry(own, files)
        self._record.add_newest(digests, hashes.get(own.node.name), hashes.values())

    def is_file_applied(self) -> bool:
        return is_file_applied(self.configuration, self._engine.ledger)

    def new_disk_mismatch(self) -> Literal["edited", "outdated"] | None:
        """Compare a new disk's file with the one in force. Return None if there is no rollout to stop."""
        revisions = self._engine.ledger.revisions
        own, in_force = revisions.of_member(self.configuration.node.name), revisions.in_force
        if own is None or in_force is None or not self._record.is_new_disk:
            return None
        is_outdated = own.number < in_force.number
        # The others still serve an outdated file after a lost member's edit, but not after a restore.
        same = [revisions.of_member(each) == own for each in revisions.files]
        is_restored_file = revisions.has_only_restored_tables and 2 * sum(same) > len(same)
        if is_restored_file or (all(same) and not is_outdated):
            return None
        return "outdated" if is_outdated else "edited"

    def _check_new_disk(self) -> None:
        """End the check once it passes, so that no later edit takes a ready node from the load balancer."""
        gate = self.route_gate
        is_settled = self._is_caught_up and self.is_file_applied() and gate.is_open
        if is_settled and not (self.new_disk_mismatch() and gate.refused_paths()):
            self._record.on_new_disk_accepted()

    def route_paths_in_file(self) -> list[str]:
        """Return the paths of the routes in this node's configuration file."""
        return [route.path for route in self.configuration.routes]

    @property
    def route_shapes(self) -> Mapping[str, RouteShape]:
        files = self._record.files
        return files[-1].routes if files else {}

    @property
    def lost_variables(self) -> LostVariables:
        files = self._record.files
        return files[-1].lost_variables if files else {}

    @property
    def _is_caught_up(self) -> bool:
        """Whether the ledger has every entry that was committed before this process started.

        That holds once it has applied this process's session, which also shows membership.
        """
        return self._engine.proposer.has_open_session

    def _should_propose(self, ledger: Ledger) -> bool:
        if ledger.format >= REVISIONS_SINCE or self.objections():
            return False
        is_ready = self._is_caught_up and not self._record.is_saving
        return is_ready and not is_file_applied(self.configuration, ledger)

    def _propose_edits(self) -> None:
        if not self._should_propose(self._engine.ledger):
            return
        if self._may_be_upgrade:
            self._may_be_upgrade = False
            self._record_file_of_older_release()
            self._forget_broken_promises()
        self._engine.housekeeper.propose_until(
            PROPOSAL,
            lambda ledger: not self._should_propose(ledger),
            self._next_command,
        )

    def _record_file_of_older_release(self) -> None:
        own, ledger = self.configuration, self._engine.ledger
        applied_hash = ledger.config_hash_by_node.get(own.node.name)
        if applied_hash in {None, own.legacy_file_hash} or self._record.has_file(applied_hash):
            return  # restored from a backup, or there was no edit during the upgrade
        if (baseline := reconstruct_baseline(own, ledger)) is not None:
            self._record.add_oldest(baseline)

    def _next_command(self) -> ApplyConfig | UpgradeLogFormat:
        """Return the file's command or, while that waits for a member, one for its new consumers."""
        own, formats = self.configuration, self._engine.formats
        command = self._build_command(own)
        if not formats.rejection_reason(command) or formats.exceeds_limits(command):
            return command
        known = known_consumer_names(self._engine.ledger)
        new = (each for each in self._edits.build_command(own).consumers if each.name not in known)
        early = tuple(filter(None, map(self._early_definition, new)))
        return self._define(*early) if early else command

    def _early_definition(self, table: ConsumerDefinition) -> ConsumerDefinition | None:
        """Return what can keep a new consumer's messages now: its table, or a placeholder."""
        for each in (table, *placeholders_for(table)):
            is_supported = not self._engine.formats.rejection_reason(self._define(each))
            if is_supported and not drops_promised_messages(table, each):
                return each
        return None

    def _define(self, *consumers: ConsumerDefinition) -> ApplyConfig:
        return ApplyConfig(self.configuration.node.name, NO_FILE_HASH, (), consumers)

    def _build_command(self, configuration: Configuration) -> ApplyConfig | UpgradeLogFormat:
        """Return the next command that applying `configuration` takes."""
        engine, ledger = self._engine, self._engine.ledger
        if ledger.format >= REVISIONS_SINCE:
            return self._revisions.build_command(configuration)
        command = self._edits.build_command(configuration)
        definitions = consumers_in_force(ledger) | {each.name: each for each in command.consumers}
        broken = self._broken_promises(configuration, definitions)
        versions = (*self._record.files, digest_tables(configuration))
        needs_revisions = broken or needs_rollout(command, ledger, versions)
        if needs_revisions and not engine.formats.exceeds_limits(command):
            return UpgradeLogFormat(REVISIONS_SINCE)
        return command

    def _own_broken_promises(self) -> BrokenPromises | None:
        """Return this file's broken promises, unless it has none or the ledger records them."""
        own, ledger = self.configuration, self._engine.ledger
        is_revision = ledger.format >= REVISIONS_SINCE and not self._revisions.is_blocked
        if not self._is_caught_up:
            return None
        if is_revision:
            paths = self._track_conflicts()
            return BrokenPromises(paths, None) if paths else None
        is_applied = self.is_file_applied()  # this member's removal changes it without a hook
        if self._broken is None or is_applied != (self._broken.command is None):
            paths, command = routes_left_without_consumer(own, ledger), None
            if not is_applied:
                paths |= self._broken_promises(own, consumers_in_force(ledger))
                paths |= self._track_conflicts()
                paths |= {path for each in self.objections() for path in each.paths}
                if self._revisions.is_blocked or self.objections():
                    # A queued message may be from an earlier file that was never logged.
                    paths |= ledger.routes.keys() - self.route_paths_in_file()
                    paths |= routes_with_unlogged_promises(own, ledger)
                command = self._next_command()
            self._broken = BrokenPromises(paths, command)
        return self._broken if self._broken.paths else None

    def _track_conflicts(self) -> set[str]:
        """Record this file's conflicts, and return their paths. The ledger must have caught up."""
        if self._in_conflict is None:
            own, record, ledger = self.configuration, self._record, self._engine.ledger
            is_logged = self.is_file_applied()
            conflicts, paths = find_conflicts(
                own, ledger, record.conflicts, is_logged=is_logged, is_new_disk=record.is_new_disk
            )
            if is_logged:
                record.on_file_logged(conflicts)
            self._in_conflict = paths | routes_with_foreign_selections(
                own, self.route_shapes, ledger
            )
        return self._in_conflict

    def _forget_broken_promises(self, *_: object) -> None:
        self._broken = self._in_conflict = None
        self._are_objections_current = False
        if self._is_caught_up:
            self._track_conflicts()  # the next entry may end a conflict in the ledger

    def _broken_promises(
        self, configuration: Configuration, definitions: Mapping[str, ConsumerDefinition]
    ) -> set[str]:
        overridden = self._edits.served_tables(configuration)
        return routes_with_broken_promises(configuration, definitions, overridden)

    def _on_entries_applied(self) -> None:
        """Propose this node's configuration again if it is not committed.

        The ledger drops it when the member is removed, and the member may be added again. An older
        version can also be applied after a newer one, if the file changed twice in quick
        succession.
        """
        own = self.configuration
        if (awaited := self._restored.awaited(self._engine.ledger)) != self._awaited:
            self._awaited = awaited  # one that lost its disk is still a member
            self._forget_broken_promises()
        if self._is_caught_up:
            self._recent.on_applied(self._progress())
        if self._engine.ledger.members.keys() != self._members:  # a removal takes a file with it
            self._members = set(self._engine.ledger.members)
            self._forget_broken_promises()
        if (withheld := self._engine.ledger.withheld_files.by_member) != self._withheld_files:
            self._withheld_files = dict(withheld)
            self._forget_broken_promises()
        if any(each.may_have_ended(self._engine.ledger) for each in self._objections):
            self._objections = []
            self._forget_broken_promises()
        if self._in_conflict is None and self._is_caught_up:
            self._track_conflicts()
        if self._record.is_new_disk:
            self._check_new_disk()
        if self._engine.ledger.config_hash_by_node.get(own.node.name) == own.file_hash:
            if self._is_caught_up:
                self._edits.last_applied_hash = own.file_hash
        else:
            self._propose_edits()

    def _on_leadership_changed(self, is_leader: bool) -> None:  # noqa: FBT001  the engine's hook
        if is_leader:
            self._on_entries_applied()
