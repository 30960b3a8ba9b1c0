"""Detects an edit after which a chain's later consumer would misread its copies. No I/O.

`crowd.replica.copy_fence` lets one edit change a ``transform`` and the next consumer's filter. Nothing
converts a copy that is already stored, so `crowd.node.withheld_file` refuses what that does not cover:

- **The table of one end was deleted**, so no file updates what it sends or reads.
- **A later consumer gets the old form after the edit**: through a further route, or for its own ``transform``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.filter_history import FilterText, may_exclude_more
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import changed_delivery_options
from crowd.model.message import SELECTION_MARKS_SINCE
from crowd.node.chain_routes import ChainRoutes
from crowd.node.config_edits import digest_tables
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.previous_file import edited_consumers, is_file_in_force, replaced_paths
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.idempotency import routes_that_compare_users

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_FORM_OPTIONS: Final = frozenset({"transform", "headers", "forward_headers"})


def chain_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    options = digest_tables(config).options
    edited = {x: (previous.options.get(x, own), own) for x, own in options.items()}
    if sum(old != new for old, new in edited.values()) < 2:
        return
    chains = ChainRoutes({each.path for each in config.routes})
    for each in config.consumer_settings:
        old, new = edited[consumer_label(each.name)]
        if any(old.get(x) != new.get(x) for x in _FORM_OPTIONS) and (routes := chains.of(each)):
            yield (
                f"consumer {each.name} may lead to {min(routes)}, and sends another form. A node refuses this file if a "
                "later consumer's edit would misread the old copies; to accept that, edit one table at a time"
            )
            return


class _Edit(NamedTuple):
    current: Consumer
    table: ConsumerDefinition
    settings: ConsumerSettings

    @property
    def changed_options(self) -> set[str]:
        return changed_delivery_options(self.current.definition, self.table)

    @property
    def only_adds_fields(self) -> bool:
        old, new = self.current.settings.transform, self.settings.transform
        if isinstance(old, str) or isinstance(new, str):
            return False
        is_superset = all(new.get(key) == value for key, value in old.items())
        return is_superset and self.changed_options & _FORM_OPTIONS == {"transform"}

    @property
    def may_read_other_values(self) -> bool:
        """False if it only widens ``filter``."""
        old, new = self.current.definition, self.table
        has_other_exclusion = FilterText.of(old).unless != FilterText.of(new).unless
        return (
            has_other_exclusion or may_exclude_more(old, new) or "transform" in self.changed_options
        )

    def needs_new_form(self, *, is_fenced: bool) -> bool:
        """Return whether it stops reading a value, or selects otherwise. The fence protects only a filter."""
        before, after = self.current.settings, self.settings
        lost = {*consumer_selectors(before)} - {*consumer_selectors(after)}
        if isinstance(before.transform, str) and not isinstance(after.transform, str):
            return True
        if is_fenced:
            return any(key not in {"filter", "exclude"} for key, _ in lost)
        old, new = FilterText.of(self.current.definition), FilterText.of(self.table)
        is_wider = FilterText(new.only).passes_all_of(FilterText(old.only))
        return bool(lost) or old.has_exclusion_beyond(new) or not is_wider


def _edits(config: Configuration, ledger: Ledger) -> list[_Edit]:
    """Return none for a member that only follows the file in force."""
    edited = () if is_file_in_force(config, ledger) else edited_consumers(config, ledger)
    return [
        _Edit(ledger.consumers[known], table, settings)
        for table, settings in zip(config.consumers, config.consumer_settings, strict=True)
        if table.name in edited and (known := ledger.consumer_id(table.name)) is not None
    ]


def _chains_in_force(config: Configuration, ledger: Ledger) -> ChainRoutes:
    consumers = (each.settings for each in ledger.non_replay_consumers())
    return ChainRoutes(replaced_paths(config, ledger), consumers)


def find_chains_of_deleted_tables(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[tuple[str, str]]:
    """Yield each deleted consumer with a route that it leads to, if `config` removes that or edits what is read there.

    A rollback may remove the route, because the sender then keeps its messages.
    """
    deleted = deleted_consumers(config, ledger, recorded)
    if not deleted or is_file_in_force(config, ledger):
        return
    is_rollback = config.file_hash in ledger.revisions.history
    chains, stored = _chains_in_force(config, ledger), {each.path for each in config.routes}
    readers = (x.table for x in _edits(config, ledger) if x.may_read_other_values)
    changed = {path for each in readers for path in each.subscribed_among(stored)}
    for each in deleted:
        first = chains.of(each.settings)
        removed = set() if is_rollback else first - stored
        for path in sorted(removed | (first | chains.after(first)) & changed):
            yield each.definition.name, path


class Misreading(NamedTuple):
    sender: str
    reader: str
    path: str
    is_reader_deleted: bool


def find_misread_copies(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misreading]:
    """Yield each consumer whose form `config` changes, with a later one that cannot read both forms."""
    edits = _edits(config, ledger)
    if not (senders := [x for x in edits if x.changed_options & _FORM_OPTIONS]):
        return
    chains, fenced = _chains_in_force(config, ledger), _fenced_routes(config, ledger)
    paths = replaced_paths(config, ledger)

    def by_route(readers: Iterator[Consumer]) -> dict[str, str]:
        return {
            path: x.definition.name
            for x in readers
            for path in x.definition.subscribed_among(paths)
        }

    always = by_route(x.current for x in edits if x.needs_new_form(is_fenced=True))
    unless_fenced = by_route(x.current for x in edits if x.needs_new_form(is_fenced=False))
    deleted = by_route(
        x
        for x in deleted_consumers(config, ledger, recorded)
        if any(consumer_selectors(x.settings))
    )
    for sender in senders:
        first = chains.of(sender.current.settings)
        later = chains.after(first)
        for path in sorted(first | later):
            readers = always if path in fenced and path not in later else unless_fenced
            if path in deleted and not sender.only_adds_fields:
                yield Misreading(sender.table.name, deleted[path], path, is_reader_deleted=True)
                break
            if path in readers:
                yield Misreading(sender.table.name, readers[path], path, is_reader_deleted=False)
                break


def _fenced_routes(config: Configuration, ledger: Ledger) -> set[str]:
    """Omit those that take a retry in the new form for a duplicate, or store no mark."""
    if ledger.format < SELECTION_MARKS_SINCE:
        return set()
    exempt = {each.path for each in config.routes} - routes_that_compare_users(config)
    return ledger.routes.keys() - exempt - routes_that_allow_loops(config)
