"""Detects orphaned and duplicate consumers, the usual results of renaming one in the configuration.

An *orphan* came from a configuration file, and no member's file names it any more. The cluster
keeps delivering to it, because removing a consumer drops its backlog. *Duplicates* deliver the same
routes to the same destination, which then receives every message twice.

The ledger does not record whether a file or an operator defined a consumer, so each node keeps that
in ``file-consumers.json``. Losing that file only hides orphans that are older than the node's log.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.logger import Logger

from crowd.config.destinations import sqs_over_http_warning
from crowd.ledger.filter_history import NO_FILTER, FilterText
from crowd.ledger.route_coverage import routes_without_consumer
from crowd.model.command import NO_FILE_HASH
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.duplicate_consumers import (
    duplicate_warnings,
    duplicates_that_need_backlog,
    is_backlog_left_to,
    judge_orphan_backlog,
)
from crowd.node.route_warnings import abbreviate_names
from crowd.storage.atomic_file import Durability, replace_file

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.command import ApplyConfig
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

FILE_NAME: Final = "file-consumers.json"


class ConsumerWarningTracker:
    """Detector of duplicate consumers, and of consumers that are no longer in any configuration file."""

    _log = Logger()

    def __init__(self, directory: str, ledger: Ledger) -> None:
        self._path, self._ledger = Path(directory) / FILE_NAME, ledger
        self._from_file: dict[int, int] = {}
        """By consumer id: the log index at which a configuration file first defined it."""
        try:
            self._from_file = msgspec.json.decode(self._path.read_bytes(), type=dict[int, int])
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            self._log_file_error("read", error)
        self._saved = dict(self._from_file)

    def on_definitions_applied(self, command: ApplyConfig) -> None:
        """Record whether the consumers just applied came from a configuration file or the admin API.

        Only those from a file get a warning when no file names them any more.
        """
        index = self._ledger.applied_index
        for settings in command.consumers:
            consumer = self._ledger.consumer_id(settings.name)
            if consumer is None:
                continue
            if command.file_hash != NO_FILE_HASH:
                self._from_file.setdefault(consumer, index)
            elif self._from_file.get(consumer, index) < index:  # not an old entry, applied again
                del self._from_file[consumer]
        self._save_if_changed()

    def current_warnings(self, local_config: Configuration) -> list[ConfigWarning]:
        """Warn of duplicate consumers, and of those that were dropped from every configuration file.

        `local_config` must be applied already. Dropped consumers are reported only once all members
        have the same configuration file.
        """
        ledger, named = self._ledger, {each.name for each in local_config.consumers}
        consumers = [each for each in ledger.consumers.values() if each.replay_of is None]
        for consumer in consumers:
            if consumer.settings.name in named:
                self._from_file.setdefault(consumer.id, ledger.applied_index)
        for gone in self._from_file.keys() & ledger.removed_consumers.keys():
            del self._from_file[gone]
        self._save_if_changed()
        found = duplicate_warnings(consumers, self._from_file, named, ledger)
        duplicates = {each.consumer for each in found}
        found += [
            ConfigWarning(
                WarningKind.SQS_OVER_HTTP, f"{each.settings.name} needs an sqs:// URL", *warning
            )
            for each in consumers
            if (warning := sqs_over_http_warning(each.settings))
        ]
        if orphans := self._orphans(local_config):
            # A duplicate's warning has stricter advice, which also keeps the order at its destination.
            advice = {
                name: "" if name in duplicates else judge_orphan_backlog(each, ledger).advice
                for each in consumers
                if (name := each.settings.name) in orphans
            }
            found += _orphan_warnings(advice, consumers, local_config.routes)
        return found

    def safe_to_drop(self, local_config: Configuration) -> set[str]:
        """Return the orphans whose backlog may be dropped without an operator's decision.

        Their warnings permit that, and leave nothing for an operator to check.
        """
        ledger, orphans = self._ledger, self._orphans(local_config)
        # A withheld file may have the table, and the ledger knows only its hash.
        if not orphans or ledger.withheld_files.by_member:
            return set()
        consumers, named = (
            [*ledger.non_replay_consumers()],
            {x.name for x in local_config.consumers},
        )
        others = [each for each in consumers if each.settings.name not in orphans]
        candidates = orphans - duplicates_that_need_backlog(
            consumers, self._from_file, named, ledger
        )
        return {
            each.settings.name
            for each in consumers
            if each.settings.name in candidates
            and not each.paused
            # This node's record misses a command that it received in a snapshot.
            and not ledger.revisions.is_from_command(each.definition)
            and judge_orphan_backlog(each, ledger).is_unpromised
            and is_backlog_left_to(others, each, ledger)
        }

    def _orphans(self, local_config: Configuration) -> set[str]:
        """Return no consumer until all members have the same configuration file."""
        hashes, members = self._ledger.config_hash_by_node, self._ledger.members
        is_shared = all(hashes.get(member) == local_config.file_hash for member in members)
        return self.missing_from(local_config) if is_shared else set()

    def missing_from(self, config: Configuration) -> set[str]:
        """Return the consumers that came from a file, and for which `config` has no table."""
        consumers = (x for x in self._ledger.non_replay_consumers() if x.id in self._from_file)
        return {x.settings.name for x in consumers} - {x.name for x in config.consumers}

    def _save_if_changed(self) -> None:
        """Save which consumers came from a file. No fsync: losing it would only suppress a warning."""
        if self._from_file == self._saved:
            return
        self._saved = dict(self._from_file)
        try:
            replace_file(self._path, msgspec.json.encode(self._saved), Durability.NONE)
        except OSError as error:
            self._log_file_error("write", error)

    def _log_file_error(self, verb: str, error: Exception) -> None:
        self._log.warn(
            "cannot {verb} {path}, so an orphaned consumer may go unreported: {error}",
            verb=verb, path=str(self._path), error=str(error),
        )  # fmt: skip


def _orphan_warnings(
    advice: Mapping[str, str], consumers: list[Consumer], routes: Sequence[RouteDefinition]
) -> Iterator[ConfigWarning]:
    """`advice` has, by orphan, what to do with its backlog once its routes have other consumers."""
    others = [x.definition for x in consumers if x.settings.name not in advice]
    by_filter: dict[FilterText, list[ConsumerDefinition]] = {}
    for each in others:
        by_filter.setdefault(FilterText.of(each), []).append(each)
    unclaimed = routes_without_consumer(routes, others)
    for orphan in (x.definition for x in consumers if x.settings.name in advice):
        name, own = orphan.name, [x for x in routes if orphan.subscribes_to(x.path)]
        covering = (x for key in (NO_FILTER, FilterText.of(orphan)) for x in by_filter.get(key, ()))
        uncovered = routes_without_consumer(own, covering)
        title = f"{name} is no longer in any configuration file"
        why = f"consumer {name} is no longer in any node's configuration file, but the cluster still delivers to it"
        do = (
            f"remove it with `crowd consumer remove {name}`, or keep it with `crowd consumer apply`"
        )
        if paths := [each for each in uncovered if each in unclaimed]:
            why += f", and no consumer in the files gets {abbreviate_names(paths)}"
            do = f"give those routes another consumer, or delete them; otherwise their requests would get 200 and reach nobody. Then {do}"
        elif uncovered:
            why += f", and the other consumers of {abbreviate_names(uncovered)} have other filters"
            do = f"check that those filters pass the messages that you still need; any others would get 200 and reach nobody. Then {do}"
        do += "" if paths else advice[name]
        yield ConfigWarning(WarningKind.ORPHANED, title, why, do, name)
