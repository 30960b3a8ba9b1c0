"""Logs this node's configuration file as a revision, from log format 5 on.

The ledger decides what the file changes (`crowd.ledger.revisions`), and on which routes the node may
accept messages (`crowd.ledger.promises`). Invariant: every batch that the ledger accepts was
proposed under the file that it has for the node. A reload therefore takes these steps:

    1. The proposer replaces its session. Batches of the old one are either in the log, or void.
    2. The new file is logged under the new session. Meanwhile, messages wait in the queue.
    3. The queue is proposed, except for messages on routes that the new file does not serve.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import asdict, replace
from twisted.logger import Logger

from crowd.config.access_rules import access_of
from crowd.config.credentials import credentials_of
from crowd.config.stored_values import layouts_of
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.filter_rollouts import takes_route
from crowd.ledger.table_changes import changed_delivery_options, may_lose_messages
from crowd.model.access import ACCESS_RULES_MAX
from crowd.model.command import (
    COMMAND_HISTORY_SINCE,
    CREDENTIALS_MAX,
    END_MARKERS_SINCE,
    PRODUCER_NAMES_SINCE,
    REVISIONS_SINCE,
    WITHHELD_FILES_SINCE,
    AnnounceWithheldFile,
    ProposeDetailedRevision,
    ProposeRevision,
    RecordEndMarker,
    SessionId,
)
from crowd.model.units import format_utc_time
from crowd.node.lost_edits import lost_edit_cause, lost_edit_remedy, unsafe_rollbacks
from crowd.node.revoked_access import RevokedAccess
from crowd.node.startup_refusals import RefusedConfigurationError, refusals_from_ledger
from crowd.node.truncated_files import cuts_on_new_disk
from crowd.node.unset_variables import find_outvoted_defaults, find_variables_set_elsewhere
from crowd.replica.revision_guard import PARTIAL_SHAPE

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.snapshot_header import MemberFile
    from crowd.model.message import RouteId
    from crowd.node.config_record import ConfigRecord
    from crowd.replica.engine import RaftEngine

_PROPOSAL: Final = "revision"
_ROLLBACK: Final = "revision of an unchanged file"
_WITHHELD: Final = "withheld file"
_END_MARKER: Final = "last line of the file"
_PRODUCERS: Final = "producers of an unchanged file"


class RevisionProposer:
    """Proposes the node's file until the ledger has it.

    `first_labels` returns ``edited`` and ``overridden`` of the first `ProposeRevision` from a disk.
    `is_withheld` returns whether the file must not be logged (`crowd.node.withheld_file`).
    """

    _log = Logger()

    def __init__(
        self,
        engine: RaftEngine,
        configuration: Configuration,
        record: ConfigRecord,
        first_labels: Callable[[], tuple[Iterable[str], Iterable[str]]],
        is_withheld: Callable[[], bool],
    ) -> None:
        self.is_withheld = is_withheld
        self._engine, self._record, self._first_labels = engine, record, first_labels
        self._reloaded_after: int | None = None
        self._is_reported = self._are_defaults_checked = False
        self._unedited = {each.name: each for each in configuration.consumers}
        """Each table as this node had it before the edits that have not come into force."""
        self._checked_members: set[str] = set()
        self._set_configuration(configuration)
        self.revoked_access = RevokedAccess(engine, configuration.node.name, self._access)

    def start(self) -> None:
        self._engine.applied_hooks.append(self.revoked_access.on_entries_applied)
        self._engine.applied_hooks.append(self._on_entries_applied)
        self._engine.applier.define_hooks.append(self._on_definitions_applied)

    def _on_definitions_applied(self, _: object) -> None:
        """Check the defaults again, and resend a file that the leader may have dropped. Producers wait."""
        self._are_defaults_checked = False
        if self._is_due and not self.is_blocked:
            self._engine.housekeeper.is_due = True

    def replace_configuration(self, configuration: Configuration) -> None:
        is_edited = configuration.file_hash != self._configuration.file_hash
        loaded = filter(self._engine.ledger.revisions.was_in_force, self._configuration.consumers)
        self._unedited |= {each.name: each for each in loaded}
        self._set_configuration(configuration)
        self.revoked_access.replace_file(self._access)
        if is_edited:
            self._reloaded_after = self._engine.ledger.revisions.last_number
            self._is_reported = False
        if self._engine.ledger.format >= REVISIONS_SINCE and (is_edited or not self._is_logged):
            self._engine.proposer.replace_session()
        self._log_end_marker()

    def is_startup_file(self, configuration: Configuration) -> bool:
        """Return whether the node started with this file, and has not loaded another one since."""
        is_loaded = configuration.file_hash == self._configuration.file_hash
        return is_loaded and self._reloaded_after is None

    def build_command(self, configuration: Configuration) -> ProposeRevision:
        engine = self._engine
        edited, overridden = ((), ()) if self.logged_file else self._first_labels()
        command = ProposeRevision(
            configuration.node.name, configuration.file_hash, configuration.routes,
            configuration.consumers, configuration.idempotency,
            session=engine.proposer.session or SessionId(0), journal_id=engine.journal.journal_id,
            reloaded_after=self._reloaded_after, has_routes=configuration.has_routes,
            variables=configuration.set_variables, message_shape=configuration.message_shape,
            edited=tuple(sorted(edited)), overridden=tuple(sorted(overridden)),
        )  # fmt: skip
        if self._reloaded_after is not None and self._reverts_missed_edit(command):
            command = replace(command, reloaded_after=None)
        if engine.ledger.format < PRODUCER_NAMES_SINCE:
            return command
        is_own = configuration is self._configuration
        credentials = self._credentials if is_own else credentials_of(configuration.policies)
        access = self._access if is_own else access_of(configuration)
        return ProposeDetailedRevision(
            **asdict(command),
            credentials=credentials[:CREDENTIALS_MAX],
            unstored=tuple((each.path, each.methods) for each in configuration.pass_through),
            layouts=self._layouts if is_own else layouts_of(configuration),
            access=access.logged,
            is_outdated=self.revoked_access.is_outdated(),
        )

    def _reverts_missed_edit(self, command: ProposeRevision) -> bool:
        tables = {each.name: each for each in command.consumers}
        for current in self._engine.ledger.plan_revision(command).outdated:
            table = tables[current.name]
            unedited = self._unedited.get(table.name, table)
            edited = changed_delivery_options(unedited, table)
            reverted = changed_delivery_options(current, table) - edited
            if changes_filter(current, table) and not changes_filter(unedited, table):
                return True  # even a wider filter would undo the edit, and may expose messages
            if takes_route(table, current) and table.routes == unedited.routes:
                return True
            if reverted or may_lose_messages(current, table):
                return True
        return False

    def _set_configuration(self, configuration: Configuration) -> None:
        self._configuration = configuration
        self._file_with_own_tables: MemberFile | None = None  # a cache: each batch asks
        self._variables = configuration.set_variables
        self._layouts = layouts_of(configuration)
        self._credentials = credentials_of(configuration.policies)
        if len(self._credentials) > CREDENTIALS_MAX:
            self._log.warn(
                "the file has {count} credentials, and the cluster records only {limit}; "
                "when you rename a producer, keep its old name in `exclude`",
                count=len(self._credentials), limit=CREDENTIALS_MAX,
            )  # fmt: skip
        self._access = access_of(configuration)
        if len(self._access.rules) > ACCESS_RULES_MAX:
            self._log.warn(
                "the file has over {limit} access rules, so the cluster cannot record a revocation; "
                "check that every member has the current file",
                limit=ACCESS_RULES_MAX,
            )
        self._exceeds_limits: bool | None = None  # None until it is known

    @property
    def logged_file(self) -> MemberFile | None:
        """The ledger's record of this node's file, unless that is from another disk."""
        file = self._engine.ledger.revisions.files.get(self._configuration.node.name)
        return file if file and file.journal_id == self._engine.journal.journal_id else None

    @property
    def _is_logged(self) -> bool:
        file, own = self.logged_file, self._configuration
        return (
            file is not None
            and file.file_hash == own.file_hash
            and file.variables == self._variables
            and file.has_routes == own.has_routes
            and file.message_shape != PARTIAL_SHAPE
            and self._has_own_tables(file)
        )

    def _has_own_tables(self, file: MemberFile) -> bool:
        """Return False if the leader logged another table in place of one that returns."""
        if file is not self._file_with_own_tables:
            ledger, own = self._engine.ledger, self._configuration
            if ledger.format >= COMMAND_HISTORY_SINCE and ledger.revisions.differing_tables(
                own.node.name, own.consumers
            ):
                return False
            self._file_with_own_tables = file
        return True

    @property
    def _is_due(self) -> bool:
        """With an open session, the ledger has every earlier proposal of this node that counts."""
        engine = self._engine
        is_supported = engine.ledger.format >= REVISIONS_SINCE
        return is_supported and engine.proposer.session is not None and not self._is_logged

    @property
    def is_open(self) -> bool:
        # A file that can never be logged must not stop the routes that the node served before.
        return not self._is_due or self.is_blocked

    @property
    def is_blocked(self) -> bool:
        """Whether the file is not logged because it is withheld, or would exceed a limit."""
        return self._is_due and (self._exceeds_limits or self.is_withheld())

    def served_routes(self) -> Container[RouteId] | None:
        return self._engine.ledger.served_routes(self._configuration.node.name)

    def _on_entries_applied(self) -> None:
        if self._record.awaits_first_check and self._engine.proposer.session is not None:
            if self._is_due and self._exit_if_refused():
                return
            self._record.on_first_check_passed()
        if not self._are_defaults_checked and self._is_current:
            self._are_defaults_checked = True
            if self._exit_for(find_outvoted_defaults(self._configuration, self._engine.ledger)):
                return
        self._log_end_marker()
        if self._is_due:
            self._propose()
        elif not self._is_reported and self._is_current:
            self._is_reported = True
            self._log_revision()
        if self._engine.ledger.members.keys() != self._checked_members and self._is_current:
            self._checked_members = set(self._engine.ledger.members)
            self._roll_back_abandoned_filters()
        if not self._are_producers_logged(self._engine.ledger):
            self._engine.housekeeper.propose_until(
                _PRODUCERS,
                self._are_producers_logged,
                lambda: self.build_command(self._configuration),
            )

    def _log_end_marker(self) -> None:
        engine = self._engine
        if not self._is_end_marker_logged(engine.ledger):
            engine.housekeeper.propose_until(
                _END_MARKER,
                self._is_end_marker_logged,
                lambda: RecordEndMarker(
                    engine.proposer.session or SessionId(0), self._configuration.has_end_marker
                ),
            )

    def _is_end_marker_logged(self, ledger: Ledger) -> bool:
        own = self._configuration
        differs = own.has_end_marker != (own.node.name in ledger.end_markers.members)
        return not (differs and ledger.format >= END_MARKERS_SINCE and self._is_current)

    def _are_producers_logged(self, ledger: Ledger) -> bool:
        """Return False only if the file was logged before the format could record them."""
        is_missing = self._configuration.node.name in ledger.producer_names.unrecorded_members
        return not (is_missing and self._is_current)

    @property
    def _is_current(self) -> bool:
        return self._engine.proposer.session is not None and self._is_logged

    def _roll_back_abandoned_filters(self) -> None:
        """Log the file again if it undoes a narrower filter that only removed members had.

        The ledger cannot do that alone, because it has only the digests of the members' tables.
        """

        def build() -> ProposeRevision:
            return self.build_command(self._configuration)

        def is_done(ledger: Ledger) -> bool:
            is_due = self._is_logged and ledger.plan_revision(build()).applied_labels
            return not is_due or bool(self.withheld_rollbacks(self._configuration))

        for name in self.withheld_rollbacks(self._configuration):
            self._log.error(
                "{cause}; {remedy}", cause=lost_edit_cause(name), remedy=lost_edit_remedy(name)
            )
        if not is_done(self._engine.ledger):
            self._warn_of_undone_edits(build())
            self._engine.housekeeper.propose_until(_ROLLBACK, is_done, build)

    def withheld_rollbacks(self, configuration: Configuration) -> list[str]:
        """Return the consumers for which logging this file would undo more than a lost member's edit."""
        ledger = self._engine.ledger
        if ledger.format < REVISIONS_SINCE or not unsafe_rollbacks(configuration.consumers, ledger):
            return []
        return unsafe_rollbacks(
            ledger.plan_revision(self.build_command(configuration)).unrequested, ledger
        )

    def _warn_of_undone_edits(self, command: ProposeRevision) -> None:
        for table in self._engine.ledger.plan_revision(command).unrequested:
            self._log.warn(
                "no remaining member has the edit that narrowed the filter of consumer {name}, so this node's whole "
                "table applies again, and may pass excluded messages. If that edit still holds, repeat it",
                name=table.name,
            )

    def _propose(self) -> None:
        engine, own = self._engine, self._configuration
        is_start = self._reloaded_after is None  # a reload has its own checks
        if is_start and self._exit_if_refused():
            return
        if self.is_withheld():
            self._announce_withheld_file()
            return
        if self._exceeds_limits is None:
            command = self.build_command(own)
            self._exceeds_limits = engine.formats.exceeds_limits(command)
            self._warn_of_undone_edits(command)
            engine.housekeeper.is_due = True  # producers are waiting
            engine.scheduler.schedule_tick()
        engine.housekeeper.propose_until(
            _PROPOSAL,
            lambda _: not self._is_due or self.is_withheld(),
            lambda: self.build_command(self._configuration),
        )

    def _exit_if_refused(self) -> bool:
        own, ledger = self._configuration, self._engine.ledger
        cuts = () if self.logged_file else cuts_on_new_disk(own, ledger)
        unset = find_variables_set_elsewhere(own, ledger, self._record.files)
        return self._exit_for(list(refusals_from_ledger(own, ledger)) or [*unset, *cuts])

    def _exit_for(self, reasons: Iterable[object]) -> bool:
        if refusals := list(map(str, reasons)):
            self._engine.scheduler.on_fatal_error(RefusedConfigurationError("; ".join(refusals)))
        return bool(refusals)

    def _announce_withheld_file(self) -> None:
        engine, own = self._engine, self._configuration
        session = engine.proposer.session
        if session is None or engine.ledger.format < WITHHELD_FILES_SINCE:
            return

        def is_done(ledger: Ledger) -> bool:
            is_void = engine.proposer.session != session
            return is_void or own.node.name in ledger.withheld_files.by_member

        if not is_done(engine.ledger):
            command = AnnounceWithheldFile(session, own.file_hash)
            engine.housekeeper.propose_until(_WITHHELD, is_done, lambda: command)

    def _log_revision(self) -> None:
        revisions = self._engine.ledger.revisions
        own, in_force = revisions.of_member(self._configuration.node.name), revisions.in_force
        assert own is not None
        assert in_force is not None
        if own == in_force:
            self._log.info("configuration revision {number} is in force", number=own.number)
            return
        self._log.warn(
            "this node's file is configuration revision {number}, but revision {in_force} is in "
            "force, which node {node} proposed at {at}. The node serves its own routes, and leaves "
            "the consumers unchanged. If the file is outdated, give it the current one. A rollback, or "
            "an edit that was rolled back before, applies once a majority has loaded it",
            number=own.number, in_force=in_force.number, node=in_force.node,
            at=format_utc_time(in_force.log_time_us // 1_000_000 * 1_000_000),
        )  # fmt: skip
