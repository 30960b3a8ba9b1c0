"""Detects a new consumer that is an outdated table under another name. No I/O.

    1. A command, or an edit that member c misses, adds an ``exclude`` to `crm`.
    2. An operator renames `crm` to `crm2` in the file of c.

An outdated table does not apply, but a new name applies at once, so `crm2` would get the excluded
messages of every member. `crowd.node.withheld_file` refuses the file, by three rules:

- If the edit drops a table, its most similar new one is checked as an edit of it (`undone_keys`).
  At another address, only a change that sends more messages or fields counts.
- A new table may not be an earlier version of a definition that this node's file did not have.
- Nor may it send more than such a definition to the identical destination.

A new disk, or a rename in two edits, shows no dropped table, and so has only the last two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.renames import Fingerprint, Resemblance
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import revealing_options, unsafe_selections
from crowd.node.config_edits import digest_options, digest_table
from crowd.node.undone_commands import undone_keys

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


class OutdatedRename(NamedTuple):
    old: str
    new: str
    options: list[str]
    """Those that the new name would reset."""


class _OldName(NamedTuple):
    """A consumer whose definition is not in the file."""

    current: ConsumerDefinition
    route_mask: int
    fingerprint: Fingerprint
    is_missed: bool
    """Whether the previous file lacked that definition too."""
    dropped: frozenset[tuple[str, bytes]]
    """The options of the table that this edit drops, with their values in force; empty without one."""


class _NewName(NamedTuple):
    table: ConsumerDefinition
    route_mask: int
    fingerprint: Fingerprint
    url: bytes
    rare: frozenset[tuple[str, bytes]]
    """The options that some dropped table lacks. The others cannot tell those tables apart."""

    def has_address_of(self, old: _OldName) -> bool:
        # The change that the dropped table missed may be the address.
        has_former_url = ("url", self.url) in old.dropped
        return has_former_url or old.fingerprint.has_address_of(self.fingerprint)


def find_outdated_renames(
    config: Configuration, ledger: Ledger, baseline: FileDigests
) -> Iterator[OutdatedRename]:
    """Check each new table. `config` is an edit of `baseline`."""
    olds = [*_old_names(config, ledger, baseline)]
    if not any(each.is_missed for each in olds):
        return
    dropped = [each for each in olds if each.dropped]
    news = [*_new_names(config, ledger, dropped)]
    at_address = [_most_similar(new, filter(new.has_address_of, dropped)) for new in news]
    matched = {old.current.name for each in at_address for old in each}
    unmatched = [each for each in dropped if each.current.name not in matched]
    unseen = [x for x in olds if x.is_missed and not x.dropped and _is_wanted(x.current, ledger)]
    for new, candidates in zip(news, at_address, strict=True):
        found = _edit_of_all(new, candidates or _most_similar(new, unmatched), baseline)
        if found := found or _copy_of_unseen(new, unseen, baseline, ledger):
            yield found


def _old_names(config: Configuration, ledger: Ledger, baseline: FileDigests) -> Iterator[_OldName]:
    listed = {each.name: each for each in config.consumers}
    for consumer in ledger.non_replay_consumers():
        current, label = consumer.definition, consumer_label(consumer.settings.name)
        if listed.get(current.name) != current:
            before = None if current.name in listed else baseline.options.get(label)
            dropped = (*before.items(), *digest_options(current).items()) if before else ()
            is_missed = baseline.tables.get(label) != digest_table(current)
            fingerprint = Fingerprint.of(consumer.settings)
            yield _OldName(current, consumer.route_mask, fingerprint, is_missed, frozenset(dropped))


def _new_names(
    config: Configuration, ledger: Ledger, dropped: Sequence[_OldName]
) -> Iterator[_NewName]:
    common = frozenset.intersection(*(x.dropped for x in dropped)) if dropped else frozenset()
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        if ledger.consumer_id(table.name) is None:
            mask, options = ledger.route_bitmask_for_paths(table.routes), digest_options(table)
            rare = frozenset(options.items()) - common
            yield _NewName(table, mask, Fingerprint.of(settings), options["url"], rare)


def _is_wanted(current: ConsumerDefinition, ledger: Ledger) -> bool:
    """Return False for a consumer that every file has dropped."""
    return bool(ledger.revisions.files_with(current)) or ledger.revisions.is_from_command(current)


def _most_similar(new: _NewName, dropped: Iterable[_OldName]) -> list[_OldName]:
    """Find its old name among tables that share a route, such as the tenants of one address."""
    scored = [(len(new.rare & x.dropped), x) for x in dropped if x.route_mask & new.route_mask]
    best = max((score for score, _ in scored), default=0)
    return [old for score, old in scored if score == best]


def _edit_of_all(
    new: _NewName, candidates: Sequence[_OldName], baseline: FileDigests
) -> OutdatedRename | None:
    """Return None if any of the equally similar `candidates` fits."""
    found = None
    for old in candidates:
        undone = _undone(old, new, baseline) if old.is_missed else []
        if undone and not new.has_address_of(old):  # it has its own credentials and other terms
            undone = sorted(_widening_options(old.current, new.table).intersection(undone))
        if not undone:
            return None
        found = found or OutdatedRename(old.current.name, new.table.name, undone)
    return found


def _copy_of_unseen(
    new: _NewName, unseen: Sequence[_OldName], baseline: FileDigests, ledger: Ledger
) -> OutdatedRename | None:
    former_names = ledger.revisions.names_that_had(new.table, (x.current.name for x in unseen))
    for old in unseen:
        if old.current.name in former_names:
            options = _undone(old, new, baseline)
        elif _is_wider_duplicate(old, new):
            options = sorted(_widening_options(old.current, new.table) - {"routes"})
        else:
            continue
        if options:
            return OutdatedRename(old.current.name, new.table.name, options)
    return None


def _is_wider_duplicate(old: _OldName, new: _NewName) -> bool:
    """Ignore a table that also selects less. It may share the destination on purpose, with another pace."""
    return (
        bool(old.route_mask & new.route_mask)
        and old.fingerprint.resemblance(new.fingerprint) >= Resemblance.DESTINATION
        and not may_exclude_more(old.current, new.table)
    )


def _undone(old: _OldName, new: _NewName, baseline: FileDigests) -> list[str]:
    return undone_keys(old.current, replace(new.table, name=old.current.name), baseline)


def _widening_options(current: ConsumerDefinition, table: ConsumerDefinition) -> set[str]:
    """Return the options by which `table` may send a message or field that `current` withholds."""
    return {*unsafe_selections(table, current), *revealing_options(current, table)}
