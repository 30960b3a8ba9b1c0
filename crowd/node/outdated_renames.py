"""Detects an edit that gives an outdated table's messages to another name. No I/O.

    1. A command, or an edit that member c misses, adds an ``exclude`` to `crm`.
    2. An operator renames `crm` to `crm2` in the file of c, or merges it into another table.

An outdated table does not apply, but the other name applies at once, so `crm2` would get the excluded
messages of every member. A definition is *missed* if the node's previous file lacked it.
`crowd.node.withheld_file` refuses the file, by three rules:

- If the edit drops a table, its most similar new one is checked as an edit of it (`undone_keys`).
  At another address, only a change that sends more messages or fields counts.
- A new table may not be an earlier version of a missed definition.
- No table may gain the messages of a missed definition at its address, and send more of them, unless it
  has had that definition itself.

A new disk, or a rename in two edits, shows no dropped table, and so has only the last two.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.renames import Fingerprint, Resemblance
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import widening_options
from crowd.node.config_edits import consumers_in_force, digest_options, digest_table
from crowd.node.undone_commands import undone_keys

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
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
    fingerprint: Fingerprint
    paths: set[str]
    """Its routes. If the file lacks one, they include the file's new routes, which may be its new name."""
    is_missed: bool
    dropped: frozenset[tuple[str, bytes]]
    """The options of the table that this edit drops, with their values in force; empty without one."""


class _NewName(NamedTuple):
    """A table that the edit adds or changes."""

    table: ConsumerDefinition
    fingerprint: Fingerprint
    paths: set[str]
    options: dict[str, bytes]
    is_added: bool

    def has_address_of(self, old: _OldName) -> bool:
        return self._kept("url", old) or old.fingerprint.has_address_of(self.fingerprint)

    def has_route_of(self, old: _OldName) -> bool:
        return not self.paths.isdisjoint(old.paths) or self._kept("routes", old)

    def _kept(self, option: str, old: _OldName) -> bool:
        """Compare with the dropped table too, because the change that it missed may be this option."""
        return (option, self.options.get(option)) in old.dropped


def find_outdated_renames(
    config: Configuration, ledger: Ledger, baseline: FileDigests
) -> Iterator[OutdatedRename]:
    """Check each added or changed table. `config` is an edit of `baseline`."""
    olds = [*_old_names(config, ledger, baseline)]
    missed = [x for x in olds if x.is_missed and (x.dropped or _is_wanted(x.current, ledger))]
    if not missed:
        return
    in_force = consumers_in_force(ledger)
    news = [*_new_names(config, in_force, baseline)]
    former = _former_names([x for x in news if x.is_added], olds)
    for new in news:
        if new.is_added:
            candidates = former[new.table.name]
            predecessors = [each.current for each in candidates]
            found = _edit_of_all(new, candidates, baseline)
            found = found or _earlier_version(new, missed, baseline, ledger)
        else:
            predecessors, found = [in_force[new.table.name]], None
        others = (x for x in missed if not _is_successor(new, x, ledger))
        if found := found or _wider_duplicate(new, predecessors, others, baseline):
            yield found


def _is_successor(new: _NewName, old: _OldName, ledger: Ledger) -> bool:
    """Return whether the edited table once equaled that definition, as after a rename that a member missed."""
    return not new.is_added and bool(ledger.revisions.names_that_had(old.current, [new.table.name]))


def _old_names(config: Configuration, ledger: Ledger, baseline: FileDigests) -> Iterator[_OldName]:
    listed = {each.name: each for each in config.consumers}
    stored = {each.path for each in config.routes}
    for consumer in ledger.non_replay_consumers():
        current, label = consumer.definition, consumer_label(consumer.settings.name)
        if listed.get(current.name) == current:
            continue
        before = None if current.name in listed else baseline.options.get(label)
        dropped = (*before.items(), *digest_options(current).items()) if before else ()
        paths = {*current.subscribed_paths(stored)}
        if not paths <= stored:
            paths |= stored - baseline.routes.keys()
        is_missed = baseline.tables.get(label) != digest_table(current)
        yield _OldName(
            current, Fingerprint.of(consumer.settings), paths, is_missed, frozenset(dropped)
        )


def _is_wanted(current: ConsumerDefinition, ledger: Ledger) -> bool:
    """Return False for a consumer that every file has dropped."""
    return bool(ledger.revisions.files_with(current)) or ledger.revisions.is_from_command(current)


def _new_names(
    config: Configuration, in_force: dict[str, ConsumerDefinition], baseline: FileDigests
) -> Iterator[_NewName]:
    stored = {each.path for each in config.routes}
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        label = consumer_label(table.name)
        # Without a record of its options, as on a new disk, a table edits nothing.
        is_edited = label in baseline.options and baseline.tables.get(label) != digest_table(table)
        is_added = table.name not in in_force
        if is_added or (is_edited and in_force[table.name] != table):
            paths = {*table.subscribed_paths(stored)}
            yield _NewName(table, Fingerprint.of(settings), paths, digest_options(table), is_added)


def _former_names(added: Sequence[_NewName], olds: Iterable[_OldName]) -> dict[str, list[_OldName]]:
    """Match each added table with the dropped ones, by preference among the tenants of its address."""
    dropped = [each for each in olds if each.dropped]
    # Most options have their defaults. They tell no two tables apart, and make the comparison slow.
    common = frozenset.intersection(*(x.dropped for x in dropped)) if dropped else frozenset()

    def most_similar(new: _NewName, candidates: Iterable[_OldName]) -> list[_OldName]:
        own = frozenset(new.options.items()) - common
        scored = [(len(own & x.dropped), x) for x in candidates if new.has_route_of(x)]
        best = max((score for score, _ in scored), default=0)
        return [old for score, old in scored if score == best]

    found = {x.table.name: most_similar(x, filter(x.has_address_of, dropped)) for x in added}
    matched = {old.current.name for each in found.values() for old in each}
    unmatched = [each for each in dropped if each.current.name not in matched]
    return {x.table.name: found[x.table.name] or most_similar(x, unmatched) for x in added}


def _edit_of_all(
    new: _NewName, candidates: Sequence[_OldName], baseline: FileDigests
) -> OutdatedRename | None:
    """Return None if any of the equally similar `candidates` fits."""
    found = None
    for old in candidates:
        undone = _undone(old, new, baseline) if old.is_missed else []
        if undone and not new.has_address_of(old):  # it has its own credentials and other terms
            undone = sorted(widening_options(old.current, new.table).intersection(undone))
        if not undone:
            return None
        found = found or OutdatedRename(old.current.name, new.table.name, undone)
    return found


def _earlier_version(
    new: _NewName, missed: Sequence[_OldName], baseline: FileDigests, ledger: Ledger
) -> OutdatedRename | None:
    unseen = {each.current.name: each for each in missed if not each.dropped}
    for name in sorted(ledger.revisions.names_that_had(new.table, unseen)):
        if options := _undone(unseen[name], new, baseline):
            return OutdatedRename(name, new.table.name, options)
    return None


def _wider_duplicate(
    new: _NewName,
    predecessors: Sequence[ConsumerDefinition],
    missed: Iterable[_OldName],
    baseline: FileDigests,
) -> OutdatedRename | None:
    """Ignore a table that also selects less. It may share the address on purpose, with another pace."""
    gained = _gained_paths(new, predecessors)
    for old in (x for x in missed if x.current.name != new.table.name and new.has_address_of(x)):
        # At the identical destination, it may be the name that the other members gave its predecessor.
        is_identical = old.fingerprint.resemblance(new.fingerprint) >= Resemblance.DESTINATION
        paths = new.paths if new.is_added and is_identical else gained
        if paths & old.paths and not may_exclude_more(old.current, new.table):
            widening = widening_options(old.current, new.table) - {"routes"}
            if options := sorted(widening.intersection(_undone(old, new, baseline))):
                return OutdatedRename(old.current.name, new.table.name, options)
    return None


def _gained_paths(new: _NewName, predecessors: Sequence[ConsumerDefinition]) -> set[str]:
    """Return the routes on which a table may select messages that one of its `predecessors` did not."""
    if not predecessors or any(may_exclude_more(new.table, each) for each in predecessors):
        return new.paths
    return {x for each in predecessors if each.routes for x in new.paths.difference(each.routes)}


def _undone(old: _OldName, new: _NewName, baseline: FileDigests) -> list[str]:
    return undone_keys(old.current, replace(new.table, name=old.current.name), baseline)
