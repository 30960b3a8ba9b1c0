"""Detects an edit after which a chain's later consumer would misread its copies. No I/O.

`crowd.replica.copy_fence` lets one edit change a ``transform`` and the next consumer's filter. Nothing
converts a copy that is already stored, so `crowd.node.withheld_file` refuses what that does not cover:

- **The table of one end was deleted**, so no file updates what it sends or reads.
- **A later consumer gets the old form after its edit**: through a further route, or for its own ``transform``.
- **A later consumer still reads a field that the sender drops.**
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.filter_history import FilterText, lifts_condition, may_exclude_more
from crowd.ledger.revisions import consumer_label
from crowd.ledger.table_changes import changed_delivery_options
from crowd.model.json_source import json_pointer_steps
from crowd.model.message import SELECTION_MARKS_SINCE
from crowd.node.chain_routes import ChainRoutes
from crowd.node.config_edits import digest_tables
from crowd.node.deleted_tables import deleted_consumers
from crowd.node.previous_file import edited_consumers, is_file_in_force, replaced_paths
from crowd.producers.delivery_loops import routes_that_allow_loops
from crowd.producers.idempotency import routes_that_compare_users

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.definition import ConsumerDefinition
    from crowd.node.config_record import FileDigests

_LETTERS_EXAMINED_MAX: Final = 1_000
_FORM_OPTIONS: Final = frozenset({"transform", "headers", "forward_headers"})


def chain_edit_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one edit that may be refused. Digests do not show what an option read before."""
    options = digest_tables(config).options
    changed = (
        x
        for x in config.consumer_settings
        if any(
            previous.options.get(label := consumer_label(x.name), options[label]).get(key)
            != options[label].get(key)
            for key in (*_FORM_OPTIONS, "filter", "exclude", "order")
        )
    )
    chains = ChainRoutes({each.path for each in config.routes}, config.consumer_settings)
    for each in changed:
        if paths := chains.of(each) or each.subscribed_among(chains.targets):
            yield (
                f"consumer {each.name} may be part of a chain through {min(paths)}. A node refuses this file if a later consumer "
                "would misread old or new copies; to accept that, first run `crowd consumer apply` with the edited tables"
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
    """`awaited` and `letter` are the old copies whose delivery ends it."""

    cause: str
    remedy: str
    awaited: Mapping[str, int] = {}
    letter: DeadLetterEntry | None = None


def find_misread_copies(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misreading]:
    """Yield each way in which `config` would give a later consumer a form that it cannot read."""
    if edits := _edits(config, ledger):
        deleted = deleted_consumers(config, ledger, recorded)
        yield from _ChainEdit(config, ledger, edits, deleted).find()


class _ChainEdit:
    def __init__(
        self,
        config: Configuration,
        ledger: Ledger,
        edits: Sequence[_Edit],
        deleted: Sequence[Consumer],
    ) -> None:
        self._ledger, self._edits, self._paths = ledger, edits, replaced_paths(config, ledger)
        self._chains = _chains_in_force(config, ledger)
        self._fenced = _fenced_routes(config, ledger)
        own = {each.name: each for each in config.consumer_settings}
        self._tables = [own.get(x.settings.name, x.settings) for x in ledger.non_replay_consumers()]
        relays = (each for each in self._tables if isinstance(each.transform, str))
        self._relays = ChainRoutes(self._paths, relays)  # these pass a copy's fields on
        self._deleted = self._by_route(x for x in deleted if any(consumer_selectors(x.settings)))

    def find(self) -> Iterator[Misreading]:
        if not self._chains.targets:
            return
        edits = self._edits
        always = self._by_route(x.current for x in edits if x.needs_new_form(is_fenced=True))
        unless_fenced = self._by_route(
            x.current for x in edits if x.needs_new_form(is_fenced=False)
        )
        wider = self._by_route(
            x.current for x in edits if lifts_condition(x.current.definition, x.table)
        )
        for sender in edits:
            first = self._chains.of(sender.current.settings)
            later = self._chains.after(first)
            if sender.changed_options & _FORM_OPTIONS:
                readers = {
                    x: (always if x in self._fenced and x not in later else unless_fenced).get(x)
                    for x in first | later
                }
                yield from islice(self._after_new_form(sender, readers), 1)
            if may_exclude_more(sender.current.definition, sender.table) and (
                paths := (first | later) & wider.keys()
            ):
                name, reader = sender.table.name, wider[min(paths)]
                yield Misreading(
                    f"this file moves a selection from consumer {reader} to {name}, so the copies on their way to {min(paths)} would pass both",
                    f"edit {name} first, and {reader} once those copies are delivered",
                )
        if unless_fenced:
            yield from self._held_copies(unless_fenced)

    def _by_route(self, readers: Iterable[Consumer]) -> dict[str, str]:
        return {
            path: x.definition.name
            for x in readers
            for path in x.definition.subscribed_among(self._paths)
        }

    def _after_new_form(
        self, sender: _Edit, edited: Mapping[str, str | None]
    ) -> Iterator[Misreading]:
        """`edited` has each route behind `sender`, with any reader whose edit needs the new form."""
        name = sender.table.name
        for path, reader in sorted(edited.items()):
            if (deleted := self._deleted.get(path)) and not sender.only_adds_fields:
                yield Misreading(
                    f"this file changes what consumer {name} sends through {path}, but has no table for consumer {deleted}, which still reads the old form there",
                    f"make that edit with the table from `crowd consumer show {deleted}`, and rename or delete it in a later one; or first run `crowd consumer remove {deleted}`",
                )
            if reader:
                yield Misreading(
                    f"consumer {reader} may still get copies in the form that {name} sends now, through {path}, and its edit would misread them",
                    f"use three edits: let {name} write both forms; once the old copies are delivered, edit {reader}; then drop the old form. "
                    f"If {name} does not lead there, run `crowd consumer apply` with both tables",
                )
        for reader, field in self._readers_of_dropped_fields(sender):
            yield Misreading(
                f"consumer {reader} reads the field {field}, which {name} would no longer send it",
                f"first make {reader} stop reading that field. If {name} does not lead there, or this is meant, run `crowd consumer apply` with its table",
            )

    def _readers_of_dropped_fields(self, sender: _Edit) -> Iterator[tuple[str, str]]:
        """Omit one that also reads a field which this edit adds, and those behind another ``transform``."""
        old, new = sender.current.settings.transform, sender.settings.transform
        if isinstance(new, str) or not (first := self._chains.of(sender.settings)):
            return
        reached = first | self._relays.after(first)
        others = (each for each in self._tables if each.name != sender.table.name)
        for reader in (each for each in others if each.subscribed_among(reached)):
            fields = _fields_read_by(reader)
            missing = fields - new.keys()
            if not isinstance(old, str):
                missing = set() if fields & (new.keys() - old.keys()) else missing & old.keys()
            if missing:
                yield reader.name, min(missing)

    def _held_copies(self, readers: Mapping[str, str]) -> Iterator[Misreading]:
        """Yield each consumer between the ends that still has copies from before its sender's last change."""
        consumers, changed_at = list(self._ledger.non_replay_consumers()), dict[str, int]()
        for each in consumers:
            for path in self._chains.of(each.settings):
                changed_at[path] = max(changed_at.get(path, 0), each.destination.position)
        for each in consumers:
            through = max(
                (changed_at[x] for x in each.definition.subscribed_among(changed_at)), default=0
            )
            first = self._chains.of(each.settings) if through else set()
            if not (paths := (first | self._chains.after(first)) & readers.keys()):
                continue
            name, letters = each.definition.name, self._ledger.dead_letters
            numbers = letters.dead_letter_numbers_of(each.id, 0, _LETTERS_EXAMINED_MAX)
            letter = next(
                (letters[x] for x in reversed(numbers) if letters[x].position <= through), None
            )
            has_backlog = any(x <= through for x in each.pending_positions(each.watermark, 1))
            if has_backlog or letter:
                yield Misreading(
                    f"consumer {name} has {'a backlog' if has_backlog else 'dead letters'} from before the last edit of its sender, and the new table of {readers[min(paths)]} could misread those copies",
                    "deliver or purge them first. If it can read them, run `crowd consumer apply` with that table",
                    {name: each.end_of_backlog_on(each.route_mask_with_backlog, through)}
                    if has_backlog
                    else {},
                    None if has_backlog else letter,
                )


def _fields_read_by(reader: ConsumerSettings) -> set[str]:
    """Return the members of a JSON body that its selectors start with."""
    selectors = (each for _, each in consumer_selectors(reader) if each.source == "json")
    return {x.object_key for each in selectors for x in json_pointer_steps(each.name)[:1]}


def _fenced_routes(config: Configuration, ledger: Ledger) -> set[str]:
    """Omit those that take a retry in the new form for a duplicate, or store no mark."""
    if ledger.format < SELECTION_MARKS_SINCE:
        return set()
    exempt = {each.path for each in config.routes} - routes_that_compare_users(config)
    return ledger.routes.keys() - exempt - routes_that_allow_loops(config)
