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

from crowd.config.destinations import VOID, destination_of, sqs_over_http_warning
from crowd.delivery.replaced_consumers import destination_identity, shares_order
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import altering_options
from crowd.model.command import NO_FILE_HASH
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.previous_file import current_member
from crowd.storage.atomic_file import Durability, replace_file

if TYPE_CHECKING:
    from collections.abc import Container, Hashable, Iterator

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.command import ApplyConfig
    from crowd.node.config_record import FileDigests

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
        pairs = _duplicate_pairs(consumers)
        # During a rename, an outdated file has only the name that is to be removed.
        file = ledger.promises.files.get(current_member(ledger))
        current = file.by_consumer if file else named
        found = [_duplicate_consumer_warning(*each, current, ledger) for each in pairs]
        found += [
            ConfigWarning(
                WarningKind.SQS_OVER_HTTP, f"{each.settings.name} needs an sqs:// URL", *warning
            )
            for each in consumers
            if (warning := sqs_over_http_warning(each.settings))
        ]
        hashes = ledger.config_hash_by_node
        if all(hashes.get(member) == local_config.file_hash for member in ledger.members):
            found += [
                _orphaned_consumer_warning(each.settings.name)
                for each in consumers
                if each.id in self._from_file and each.settings.name not in named
            ]
        return found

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


def _duplicate_pairs(consumers: list[Consumer]) -> Iterator[tuple[Consumer, Consumer]]:
    """Yield an older and a newer consumer with one destination and a common route."""
    groups: dict[Hashable, list[Consumer]] = {}
    routes: dict[Hashable, int] = {}
    for consumer in consumers:
        if destination_of(consumer.settings.url) is VOID:
            continue
        key = destination_identity(consumer.settings, consumer.settings.message_filter)
        if routes.get(key, 0) & consumer.route_mask:
            older = next(each for each in groups[key] if each.route_mask & consumer.route_mask)
            yield older, consumer
        groups.setdefault(key, []).append(consumer)
        routes[key] = routes.get(key, 0) | consumer.route_mask


def _duplicate_consumer_warning(
    first: Consumer, second: Consumer, configured_names: Container[str], ledger: Ledger
) -> ConfigWarning:
    older, newer = first.settings.name, second.settings.name
    surplus = newer if older in configured_names else older
    do = f"remove one with `crowd consumer remove {surplus}`"
    if surplus in configured_names:
        do = f"give the two consumers different `routes`, or delete one from the configuration files and run `crowd consumer remove {surplus}`"
    elif surplus == older:
        do += _backlog_advice(first, second, ledger)
    return ConfigWarning(WarningKind.DUPLICATE, f"{older} and {newer} deliver every message twice",
        f"consumers {older} and {newer} send the same routes to the same destination",
        do, surplus,
    )  # fmt: skip


def _backlog_advice(old: Consumer, successor: Consumer, ledger: Ledger) -> str:
    older, newer = old.settings.name, successor.settings.name
    if not _has_all_pending(successor, old, ledger):
        advice = f". First let it deliver its backlog, and resume it if it is paused: {newer} may lack those messages"
        return advice if old.backlog else ""
    advice = f". If it has a backlog, add `--backlog drop`: {newer} also gets those messages"
    if not shares_order(old.settings, successor.settings):
        return advice
    # If the old one stopped behind its successor, its copy of an older write would stay the last.
    is_behind = successor.watermark > old.watermark or successor.settled.values_after(
        old.watermark, 1
    )
    if successor.has_started and (is_behind or not successor.paused):
        return (
            f". If it has a backlog, pause {newer} and let {older} catch up, until `crowd status` says that you can drop it. "
            "Otherwise an older message can be the last to arrive"
        )
    return f"{advice}. Then resume {newer}" if successor.paused else advice


def _has_all_pending(successor: Consumer, old: Consumer, ledger: Ledger) -> bool:
    """Return whether `old` has nothing to deliver that its duplicate would not get."""
    since = max(successor.from_position, successor.position_of_last_route_change)
    is_unedited = all(x.filter_history.at(old.watermark + 1) is None for x in (old, successor))
    may_skip = successor.skipped or successor.settings.when_full == "skip"
    may_alter = set(altering_options(old.definition, successor.definition)) - {"name"}
    has_more = (
        old.route_mask_with_backlog & ~successor.route_mask
        or ledger.replays_of(old.settings.name)
        or ledger.dead_letters.dead_letter_numbers_of(old.id, 0, 1)
        or ledger.dead_letters.dead_letters_to_redeliver(old.id, 0, 1)
    )
    return old.watermark >= since and is_unedited and not (may_skip or may_alter or has_more)


def _orphaned_consumer_warning(name: str) -> ConfigWarning:
    return ConfigWarning(WarningKind.ORPHANED, f"{name} is no longer in any configuration file",
        f"consumer {name} is no longer in any node's configuration file, but the cluster still delivers to it",
        f"remove it with `crowd consumer remove {name}`, or keep it with `crowd consumer apply`",
        name,
    )  # fmt: skip


def renamed_consumer_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the consumers whose start may be delayed. A record has no destinations."""
    labels = {consumer_label(each.name) for each in config.consumers}
    for table in config.consumer_settings if previous.options.keys() - labels else ():
        if consumer_label(table.name) not in previous.tables:
            backlog = "" if table.order == "none" else ", or is ordered and has earlier messages"
            yield (
                f"if consumer {table.name} replaces one with the same destination, it does not start while that is paused{backlog}; "
                "to start it at once, remove the old one, or keep both tables in every file"
            )
