"""Detects a new consumer that is an outdated table under another name. No I/O.

    1. A command, or an edit that member c misses, adds an ``exclude`` to `crm`.
    2. An operator renames `crm` to `crm2` in the file of c.

An outdated table does not apply, but a new name applies at once, so `crm2` would get the excluded
messages of every member. `crowd.node.withheld_file` refuses the file, by two rules:

- If the edit drops a table, its most similar new one is checked as an edit of it (`undone_keys`).
- A new table may not send more to the identical destination than any other definition that this node's
  file did not have. A new disk has only this rule.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from crowd.delivery.replaced_consumers import destination_identity, may_share_destination
from crowd.ledger.filter_history import may_exclude_more
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import revealing_options, unsafe_selections
from crowd.node.config_edits import digest_options, digest_table
from crowd.node.undone_commands import undone_keys

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


class OutdatedRename(NamedTuple):
    old: str
    new: str
    options: list[str]
    """Those that the new name would reset."""


class _OldName(NamedTuple):
    """A consumer whose definition is not in the file."""

    consumer: Consumer
    is_missed: bool
    """Whether the previous file lacked that definition too."""
    dropped: frozenset[tuple[str, bytes]]
    """The options of the table that this edit drops, with their values in force; empty without one."""


def find_outdated_renames(
    config: Configuration, ledger: Ledger, baseline: FileDigests
) -> Iterator[OutdatedRename]:
    """Check each new table. `config` is an edit of `baseline`."""
    olds = [*_old_names(config, ledger, baseline)]
    if not any(each.is_missed for each in olds):
        return
    unseen = (each.consumer for each in olds if each.is_missed and not each.dropped)
    wanted = [each for each in unseen if _is_wanted(each.definition, ledger)]
    for table, settings in zip(config.consumers, config.consumer_settings, strict=True):
        if ledger.consumer_id(table.name) is not None:
            continue
        mask = ledger.route_bitmask_for_paths(table.routes)
        url = "url", digest_options(table)["url"]
        # The change that the table missed may be the address.
        dropped = [
            x
            for x in olds
            if x.dropped
            and x.consumer.route_mask & mask
            and (url in x.dropped or may_share_destination(x.consumer.settings, settings))
        ]
        if dropped:
            yield from _edit_of_most_similar(dropped, table, baseline)
        yield from _wider_duplicate((x for x in wanted if x.route_mask & mask), table, settings)


def _old_names(config: Configuration, ledger: Ledger, baseline: FileDigests) -> Iterator[_OldName]:
    listed = {each.name: each for each in config.consumers}
    for consumer in ledger.non_replay_consumers():
        current, label = consumer.definition, consumer_label(consumer.settings.name)
        if listed.get(current.name) != current:
            before = None if current.name in listed else baseline.options.get(label)
            dropped = frozenset(
                (*before.items(), *digest_options(current).items()) if before else ()
            )
            yield _OldName(consumer, baseline.tables.get(label) != digest_table(current), dropped)


def _is_wanted(current: ConsumerDefinition, ledger: Ledger) -> bool:
    """Return False for a consumer that every file has dropped."""
    return bool(ledger.revisions.files_with(current)) or ledger.revisions.is_from_command(current)


def _edit_of_most_similar(
    dropped: Sequence[_OldName], table: ConsumerDefinition, baseline: FileDigests
) -> Iterator[OutdatedRename]:
    """Find its old name among the tenants of one address. Of equally similar ones, any may fit."""
    own = frozenset(digest_options(table).items())
    scores = [len(own & each.dropped) for each in dropped]
    best, found = max(scores), []
    for old in (x for x, score in zip(dropped, scores, strict=True) if score == best):
        current = old.consumer.definition
        undone = old.is_missed and undone_keys(current, replace(table, name=current.name), baseline)
        if not undone:
            return
        found.append(OutdatedRename(current.name, table.name, undone))
    yield found[0]


def _wider_duplicate(
    missed: Iterable[Consumer], table: ConsumerDefinition, settings: ConsumerSettings
) -> Iterator[OutdatedRename]:
    """Ignore a table that also selects less. It may share the destination on purpose, with another pace."""
    identity = destination_identity(settings)
    for each in (x.definition for x in missed if destination_identity(x.settings) == identity):
        if not may_exclude_more(each, table):
            selections = unsafe_selections(table, each) - {"routes"}
            if options := sorted({*selections, *revealing_options(each, table)}):
                yield OutdatedRename(each.name, table.name, options)
                return
