"""Detects an edit after which a chain's later consumer would misread its copies. No I/O.

`crowd.replica.late_copies` lets one edit change a ``transform`` and the next consumer's filter. Nothing
converts a copy that is already stored, so a node refuses a file or command that goes beyond that:

- **The reader's table was deleted**, so no file updates what it reads.
- **A later consumer gets the old form after its edit**: through a further route, or for its own ``transform``.
- **A later consumer reads a value that the sender does not write** (`crowd.node.chain_forms`).
"""

from __future__ import annotations

from functools import reduce
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.chain_links import RouteCopies
from crowd.ledger.filter_history import lifts_condition, may_exclude_more
from crowd.model.message import SELECTION_MARKS_SINCE
from crowd.node.chain_forms import Change, Reads, dropped_value, overwritten_value, unwritten_value
from crowd.node.config_edits import routes_with_unchecked_copies
from crowd.node.previous_file import replaced_paths
from crowd.node.proposed_tables import Misreading, ProposedTables

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.node.chain_edits import TableEdit

_DELIVER_FIRST: Final = "deliver or purge them first. If it can read them, run `crowd consumer apply --force` with that table"


class _Readers(NamedTuple):
    """By route, a consumer whose table needs the new form, does so beyond its filter, or lifts a condition; and a deleted one."""

    of_new_form: Mapping[str, str]
    beyond_filter: Mapping[str, str]
    wider: Mapping[str, str]
    deleted: Mapping[str, str]


def find_misread_copies(
    proposal: ProposedTables, deleted: Iterable[Consumer]
) -> Iterator[Misreading]:
    """Yield each way in which a later consumer would get a form that it cannot read."""
    if proposal.edits or proposal.added:
        yield from _ChainEdit(proposal).find(deleted)


class _ChainEdit:
    def __init__(self, proposal: ProposedTables) -> None:
        config, self._ledger, self._edits = proposal.config, proposal.ledger, proposal.edits
        self._paths, self._chains = replaced_paths(config, self._ledger), proposal.chains
        earlier = (each.unchecked_copies for each in proposal.recorded)
        self._unchecked = routes_with_unchecked_copies(config).union(*earlier)
        self._ways, self._added, self._tables = proposal.ways, proposal.added, proposal.ways.tables
        self._excluding = self._by_route(each.new for each in self._tables if each.new.exclude)

    def find(self, deleted: Iterable[Consumer]) -> Iterator[Misreading]:
        readers = _Readers(
            self._new_exclusions()
            | self._edited(lambda x: x.needs_new_form(is_filter_protected=False)),
            self._edited(lambda x: x.needs_new_form(is_filter_protected=True)),
            self._edited(lambda x: lifts_condition(x.current.definition, x.table)),
            self._by_route(x.settings for x in deleted if any(consumer_selectors(x.settings))),
        )
        for sender in self._edits:
            if sender.form_options:
                yield from islice(self._after_new_form(sender, readers), 1)
            if may_exclude_more(sender.current.definition, sender.table):
                yield from self._moved_selection(sender, readers.wider)
        yield from self._missing_values()
        yield from self._new_relays()
        yield from self._held_copies(readers.of_new_form)

    def _new_exclusions(self) -> dict[str, str]:
        """Return, by route, a consumer with an ``exclude`` that is new there."""
        found = self._by_route(each for each in self._added if each.exclude)
        for old, new in (each for each in self._tables if each.new.exclude and each.old.routes):
            gained = new.subscribed_among(self._paths).difference(old.routes)
            found |= dict.fromkeys(gained, new.name)
        return found

    def _edited(self, is_affected: Callable[[TableEdit], bool]) -> dict[str, str]:
        return self._by_route(each.current.settings for each in self._edits if is_affected(each))

    def _protects_filters(self, path: str) -> bool:
        """Return whether each pending and future copy for the edited readers has a mark (`crowd.replica.late_copies`)."""
        ledger = self._ledger
        if (
            ledger.format < SELECTION_MARKS_SINCE
            or path in self._unchecked
            or path not in ledger.routes
        ):
            return False
        route = ledger.routes[path].id
        copies = ledger.chain_links.by_route.get(route, RouteCopies(ledger.last_position))
        readers = (x.current for x in self._edits if x.needs_new_form(is_filter_protected=False))
        return not any(each.end_of_backlog_on(1 << route, copies.first_after) for each in readers)

    def _moved_selection(self, sender: TableEdit, wider: Mapping[str, str]) -> Iterator[Misreading]:
        first = self._chains.of(sender.current.settings)
        if paths := (first | self._chains.after(first)) & wider.keys():
            name, reader = sender.table.name, wider[min(paths)]
            yield Misreading(
                f"this edit moves a selection from consumer {reader} to {name}, so the copies on their way to {min(paths)} would pass both",
                f"edit {name} first, and {reader} once those copies are delivered. If they may pass, run `crowd consumer apply --force` with both tables",
            )

    def _by_route(self, readers: Iterable[ConsumerSettings]) -> dict[str, str]:
        return {path: x.name for x in readers for path in x.subscribed_among(self._paths)}

    def _after_new_form(self, sender: TableEdit, readers: _Readers) -> Iterator[Misreading]:
        name, first = sender.table.name, self._chains.of(sender.current.settings)
        later = self._chains.after(first)
        for path in sorted(first | later):
            if (deleted := readers.deleted.get(path)) and not sender.only_adds_fields:
                yield Misreading(
                    f"this edit changes what consumer {name} sends through {path}, but has no table for consumer {deleted}, which still reads the old form there",
                    f"make that edit with the table from `crowd consumer show {deleted}`, and rename or delete it in a later one; or first run `crowd consumer remove {deleted}`",
                )
            reader = readers.of_new_form.get(path)
            if reader and path not in later and self._protects_filters(path):
                reader = readers.beyond_filter.get(path)
            if reader:
                yield Misreading(
                    f"consumer {reader} may still get copies in the form that {name} sends now, through {path}, and its edit would misread them",
                    f"use three edits: let {name} write both forms; once the old copies are delivered, edit {reader}; then drop the old form. "
                    f"If {name} does not lead there, run `crowd consumer apply --force` with both tables",
                )

    def _missing_values(self) -> Iterator[Misreading]:
        edited = {each.table.name for each in self._edits}
        for sender in self._tables:
            name = sender.new.name
            for *relays, reader in self._ways.starting_at(sender):
                if edited.isdisjoint(each.new.name for each in (sender, *relays, reader)):
                    continue
                reads = reduce(Reads.before, reversed(relays), Reads.of(reader))
                later = reader.new.name
                if selector := dropped_value(sender, reads) or overwritten_value(sender, reads):
                    yield Misreading(
                        f"consumer {later} reads {selector}, which {name} would no longer send it",
                        f"first make {later} stop reading that value. If {name} does not lead there, or this is meant, run `crowd consumer apply --force` with its table",
                    )
                elif selector := unwritten_value(sender, reads):
                    yield Misreading(
                        f"consumer {later} would read {selector}, which {name} does not send it",
                        f"first let {name} write that value too. If it does not lead there, or this is meant, run `crowd consumer apply --force` with the edited table",
                    )

    def _new_relays(self) -> Iterator[Misreading]:
        """Yield each new consumer that would pass stored copies in an old form on to an ``exclude``."""
        changed = {x for x, each in self._ledger.chain_links.by_route.items() if each.old_through}
        old = {path for path, route in self._ledger.routes.items() if route.id in changed}
        for each in (x for x in self._added if x.from_ != "latest" and x.subscribed_among(old)):
            first = self._chains.of(each)
            if paths := (first | self._chains.after(first)) & self._excluding.keys():
                yield Misreading(
                    f"the new consumer {each.name} would send stored copies in an earlier form to {self._excluding[min(paths)]}, whose `exclude` could misread them",
                    "remove its `from`. If that `exclude` reads every form, run `crowd consumer apply --force` with its table",
                )

    def _held_copies(self, readers: Mapping[str, str]) -> Iterator[Misreading]:
        """Yield each consumer between the ends that still has copies from before an earlier one's last change."""
        changed_at, letters = self._last_changes(), self._ledger.dead_letters
        # Its old `exclude` still applies to a consumer's own backlog, but its old `transform` does not.
        transforming = {
            x.table.name for x in self._edits if x.needs_new_form(is_filter_protected=True)
        }
        for each, table in zip(self._ledger.non_replay_consumers(), self._tables, strict=True):
            name, own = table.new.name, each.definition.subscribed_among(changed_at)
            through = max((changed_at[path] for path in own), default=0)
            if not (reader := through and self._misreader(table, readers, transforming)):
                continue
            old = f"from before the last edit of an earlier route or consumer, and {reader} could misread those copies after this edit"
            held = (letters[x] for x in reversed(letters.numbers_sorted_by_position([each.id])))
            if _has_backlog_through(each, through):
                end = each.end_of_backlog_on(each.route_mask_with_backlog, through)
                yield Misreading(
                    f"consumer {name} has a backlog {old}", _DELIVER_FIRST, {name: end}
                )
            elif letter := next(
                (x for x in held if x.position <= through and x.state != "unconfirmed"), None
            ):
                yield Misreading(
                    f"consumer {name} has dead letters {old}", _DELIVER_FIRST, letter=letter
                )

    def _misreader(self, relay: Change, readers: Mapping[str, str], transforming: set[str]) -> str:
        """Name a consumer whose table is new to the copies that `relay` holds, or return ""."""
        before, after = (x | self._chains.after(x) for x in map(self._chains.of, relay))
        affected = {x: self._excluding[x] for x in (after - before) & self._excluding.keys()}
        affected |= {x: readers[x] for x in (before | after) & readers.keys()}
        if affected:
            return affected[min(affected)]
        return relay.new.name if after and relay.new.name in transforming else ""

    def _last_changes(self) -> dict[str, int]:
        """Return the last position at which each route may have stored a copy in an earlier form."""
        ledger, copies = self._ledger, self._ledger.chain_links.by_route
        found = {
            x: copies[each.id].old_through for x, each in ledger.routes.items() if each.id in copies
        }
        for each in ledger.non_replay_consumers():
            first = self._chains.of(each.settings)
            for path in first | self._chains.after(first):
                found[path] = max(found.get(path, 0), each.destination.position)
        return found


def _has_backlog_through(consumer: Consumer, position: int) -> bool:
    return any(each <= position for each in consumer.pending_positions(consumer.watermark, 1))
