"""Selects the edits that this node made to its file since the cluster last applied it.

Below log format 5, those edits are the file's command. Later formats need them for the checks of an edit,
and for the first revision from a disk. `crowd.node.config_edits` has the rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import with_longer_retention
from crowd.model.command import REVISIONS_SINCE
from crowd.node.config_edits import (
    build_command,
    consumers_in_force,
    digest_tables,
    edited_tables,
    is_served_file,
)
from crowd.node.config_outdated import abandoned_tables, outdated_tables, with_promised_routes

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.model.command import ApplyConfig
    from crowd.node.config_record import ConfigRecord, FileDigests
    from crowd.replica.engine import RaftEngine

PROPOSAL: Final = "configuration"
"""The housekeeper's name for the command."""


class EditSelector:
    def __init__(self, engine: RaftEngine, record: ConfigRecord, startup_hash: bytes) -> None:
        self._engine, self._record = engine, record
        self.startup_hash = self.last_applied_hash = startup_hash
        self._is_rollback = False  # the node started with a file that it had loaded before

    def on_record_loaded(self) -> None:
        """Call before the node records the file that it started with."""
        self._is_rollback = self._record.has_file(self.startup_hash)
        if self._record.files:
            # The last start of a restored node may have ended before its edits were logged.
            self.last_applied_hash = self._record.restored_hash or self._record.files[-1].file_hash

    def on_file_edited(self) -> None:
        self._is_rollback = False

    def build_command(self, configuration: Configuration) -> ApplyConfig:
        engine, ledger = self._engine, self._engine.ledger
        applied_hash = ledger.config_hash_by_node.get(configuration.node.name)
        edited, outdated = self._select_edits(configuration)
        command = build_command(
            configuration, ledger, edited,
            has_baseline=self._record.has_file(applied_hash),
            is_ledger_final=engine.housekeeper.is_only_unapplied_change(PROPOSAL),
        )  # fmt: skip
        abandoned = edited - edited_tables(self.files_since_applied(configuration))
        widened = with_promised_routes(configuration, ledger, outdated)
        consumers = {each.name: each for each in (*command.consumers, *widened)}
        for name, current in consumers_in_force(ledger).items():
            if name in consumers and consumer_label(name) in abandoned:
                consumers[name] = with_longer_retention(consumers[name], current)
        return msgspec.structs.replace(command, consumers=tuple(consumers.values()))

    def served_tables(self, configuration: Configuration) -> set[str]:
        """Return the labels of the consumer tables that a member has served below format 5.

        If such a table is not in force, a later command or edit has overridden it.
        """
        ledger = self._engine.ledger
        hashes = ledger.config_hash_by_node
        own_hash = hashes.get(configuration.node.name)
        # A member that had another file may be rolling back the edit that overrode this one.
        is_unchanged = own_hash in {None, configuration.file_hash, configuration.legacy_file_hash}
        is_served = (
            self._record.has_file(own_hash)
            or (is_unchanged and is_served_file(configuration, ledger))
            # A restore forgets the hashes, but raises the format if the file promises more. Up to 0.5.0, it did not for a served file.
            or (not hashes and ledger.format < REVISIONS_SINCE)
        )
        labels = {consumer_label(each.name) for each in configuration.consumers if is_served}
        return labels - edited_tables(self.files_since_applied(configuration))

    def first_labels(self, configuration: Configuration) -> tuple[set[str], set[str]]:
        """Return ``edited`` and ``overridden`` of the first revision from this disk."""
        edited, _ = self._select_edits(configuration)
        return edited, self.served_tables(configuration)

    def _select_edits(self, configuration: Configuration) -> tuple[set[str], set[str]]:
        """Return the labels of the edited tables: those that may apply, and the outdated ones."""
        ledger, files = self._engine.ledger, self.files_since_applied(configuration)
        edited = edited_tables(files)
        applied_hash = ledger.config_hash_by_node.get(configuration.node.name)
        if applied_hash is None:
            return edited, set()
        if ledger.format < REVISIONS_SINCE and not self._record.has_file(applied_hash):
            edited |= abandoned_tables(configuration, ledger)
        is_rollback = self._is_rollback and configuration.file_hash == self.startup_hash
        outdated = {*outdated_tables(configuration, ledger, files, is_rollback=is_rollback)}
        return edited - outdated, edited & outdated

    def files_since_applied(self, configuration: Configuration) -> tuple[FileDigests, ...]:
        """Return the versions of the file from the last applied one to `configuration`."""
        applied_hash = self._engine.ledger.config_hash_by_node.get(configuration.node.name)
        if applied_hash is None:
            # The ledger forgets the hash in a recovery, and when the member is removed.
            since_hash = self.last_applied_hash
        elif self._record.has_file(applied_hash):
            since_hash = applied_hash
        else:
            # An older release or another disk applied a later file than any in the record.
            since_hash = self.startup_hash
        newest = digest_tables(configuration, self._record.files)
        if configuration.file_hash == self._record.restored_hash:
            return (newest,)  # it withdraws the edits since the restore
        return (*self._record.files_since(since_hash), newest)
