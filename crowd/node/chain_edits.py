"""The edits of a chain's consumers, and the check for a deleted sender. No I/O.

No file updates what a consumer sends once its table is deleted, so `crowd.node.withheld_file` refuses an edit of
the later ones. `crowd.node.misread_copies` checks the other edits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.chain_links import changed_form_options
from crowd.ledger.filter_history import FilterText, may_exclude_more
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import options_beyond_pace, sets_pace
from crowd.node.chain_routes import ChainRoutes
from crowd.node.config_edits import digest_tables
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.previous_file import edited_consumers, is_file_in_force, replaced_paths

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests


def chain_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one edit that may be refused. Digests do not show what an option read before."""
    options = digest_tables(config).options
    changed = (
        x
        for x in config.consumer_settings
        if any(
            not sets_pace(key)
            for key, _ in previous.options.get(consumer_label(x.name), {}).items()
            ^ options[consumer_label(x.name)].items()
        )
    )
    chains = ChainRoutes({each.path for each in config.routes}, config.consumer_settings)
    for each in changed:
        if paths := chains.around(each):
            yield (
                f"consumer {each.name} may be part of a chain through {min(paths)}. A node refuses this file, or a command its tables, if a later consumer "
                "would misread old or new copies; to accept that, first run `crowd consumer apply --force` with the edited tables"
            )
            return


class TableEdit(NamedTuple):
    current: Consumer
    table: ConsumerDefinition
    settings: ConsumerSettings

    @property
    def form_options(self) -> set[str]:
        return changed_form_options(self.current.definition, self.table)

    @property
    def only_sets_pace(self) -> bool:
        old, new = self.current.definition, self.table
        selects_alike = (old.routes, FilterText.of(old)) == (new.routes, FilterText.of(new))
        return selects_alike and options_beyond_pace(old) == options_beyond_pace(new)

    @property
    def only_adds_fields(self) -> bool:
        old, new = self.current.settings.transform, self.settings.transform
        if isinstance(old, str) or isinstance(new, str):
            return False
        is_superset = all(new.get(key) == value for key, value in old.items())
        return is_superset and self.form_options == {"transform"}

    @property
    def may_read_other_values(self) -> bool:
        """False if it only widens ``filter``."""
        old, new = self.current.definition, self.table
        has_other_exclusion = FilterText.of(old).unless != FilterText.of(new).unless
        return has_other_exclusion or may_exclude_more(old, new) or "transform" in self.form_options

    def needs_new_form(self, *, is_filter_protected: bool) -> bool:
        """Return whether it stops reading a value, or selects otherwise."""
        before, after = self.current.settings, self.settings
        lost = {*consumer_selectors(before)} - {*consumer_selectors(after)}
        if isinstance(before.transform, str) and not isinstance(after.transform, str):
            return True
        if is_filter_protected:
            return any(key not in {"filter", "exclude"} for key, _ in lost)
        old, new = FilterText.of(self.current.definition), FilterText.of(self.table)
        is_wider = FilterText(new.only).passes_all_of(FilterText(old.only))
        return bool(lost) or old.has_exclusion_beyond(new) or not is_wider


def edits_of_file(config: Configuration, ledger: Ledger) -> list[TableEdit]:
    """Return none for a member that only follows the file in force."""
    edited = () if is_file_in_force(config, ledger) else edited_consumers(config, ledger)
    return edits_by((each for each in config.consumers if each.name in edited), ledger)


def edits_by(tables: Iterable[ConsumerDefinition], ledger: Ledger) -> list[TableEdit]:
    return [
        TableEdit(ledger.consumers[known], table, decode_consumer(table))
        for table in tables
        if (known := ledger.consumer_id(table.name)) is not None
    ]


def edits_chain(table: ConsumerDefinition, config: Configuration, ledger: Ledger) -> bool:
    """Return whether a table adds a consumer that may send or get copies, or changes more than its pace."""
    consumers = [decode_consumer(table)]
    for edit in edits_by([table], ledger):
        if edit.only_sets_pace:
            return False
        consumers.append(edit.current.settings)
    return any(map(chains_in_force(config, ledger).around, consumers))


def chains_in_force(config: Configuration, ledger: Ledger) -> ChainRoutes:
    consumers = (each.settings for each in ledger.non_replay_consumers())
    return ChainRoutes(replaced_paths(config, ledger), consumers, ledger)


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
    chains, stored = chains_in_force(config, ledger), {each.path for each in config.routes}
    removed = set() if is_rollback else replaced_paths(config, ledger) - stored
    yield from chains_of_deleted(deleted, edits_of_file(config, ledger), chains, stored, removed)


def chains_of_deleted(
    deleted: Iterable[Consumer],
    edits: Iterable[TableEdit],
    chains: ChainRoutes,
    stored: set[str],
    removed: set[str],
) -> Iterator[tuple[str, str]]:
    readers = (x.table for x in edits if x.may_read_other_values)
    changed = {path for each in readers for path in each.subscribed_among(stored)}
    for each in deleted:
        first = chains.of(each.settings)
        for path in sorted(first & removed | (first | chains.after(first)) & changed):
            yield each.definition.name, path
