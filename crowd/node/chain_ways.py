"""The ways from a sender to a chain's later consumers, and the values that travel them. No I/O."""

from __future__ import annotations

from collections import deque
from functools import cached_property
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from crowd.config.selector_uses import consumer_selectors
from crowd.ledger.producer_names import names_producer
from crowd.model.message_filter import MessageFilter
from crowd.model.selector import MessageFieldSelector
from crowd.node.chain_forms import Change, source_through
from crowd.node.producer_filters import excludes_more, keeps_selection, selects_alike

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.model.message_filter import FilterCondition
    from crowd.node.chain_routes import ChainRoutes
    from crowd.node.config_record import RouteShape

_OTHER_VALUE: Final = MessageFieldSelector("json")


class ChainWays:
    """The ways after an edit. `tables` has every consumer, and `removed` the routes that the edit deletes.

    `own_headers` are those that routes add to their messages, such as a claim's.
    """

    def __init__(
        self,
        tables: Sequence[Change],
        chains: ChainRoutes,
        own_headers: Collection[str],
        removed: Collection[str] = (),
    ) -> None:
        self.tables, self._chains, self._removed = tables, chains, {*removed}
        self._own_headers = own_headers

    def starting_at(self, sender: Change) -> Iterator[list[Change]]:
        """Yield a shortest way to each later consumer: the relays, and then that consumer."""
        found, ways = {sender.new.name}, deque[list[Change]]([[]])
        while ways:
            way = ways.popleft()
            reached = self._chains.of((way[-1] if way else sender).new)
            for each in self.tables if reached else ():
                if each.new.name not in found and self._receives(each, reached):
                    found.add(each.new.name)
                    ways.append([*way, each])
                    yield ways[-1]

    def readers_after(
        self, sender: Change, among: Collection[str] | None = None
    ) -> Iterator[tuple[TracedReader, TracedReader]]:
        """Yield each later consumer that reads a value, before and after the edit."""
        for *relays, reader in self.starting_at(sender):
            if among is None or reader.new.name in among:
                tables = zip(zip(sender, *relays, strict=True), reader, strict=True)
                old, new = (TracedReader(*each, self._own_headers) for each in tables)
                if old.has_inputs or new.has_inputs:
                    yield old, new

    def _receives(self, reader: Change, paths: set[str]) -> bool:
        """Count a route that may be renamed, because a link shows only its old name."""
        old, new = reader
        if new.subscribed_among(paths):
            return True
        return bool(old.subscribed_among(paths & self._removed) and {*new.routes} - {*old.routes})


class TracedReader:
    """A consumer's options, in terms of the messages that the first of `senders` gets, or else its own."""

    def __init__(
        self,
        senders: Sequence[ConsumerSettings],
        table: ConsumerSettings,
        own_headers: Collection[str] = (),
    ) -> None:
        self.sender, self.table = (senders[0] if senders else table).name, table
        self._sources = {
            (key, each): source
            for key, each in consumer_selectors(table)
            if (source := source_through(senders, each, own_headers) if senders else each)
        }
        self.has_inputs = bool(self._sources)

    def reads(self, key: str, selector: MessageFieldSelector) -> bool:
        return (key, selector) in consumer_selectors(self.table)

    def inputs(self, key: str) -> dict[MessageFieldSelector, MessageFieldSelector]:
        """Return the source of each selector of an option, if it has one."""
        return {each: x for (option, each), x in self._sources.items() if option == key}

    def patterns(self, key: str, selector: MessageFieldSelector) -> set[object]:
        """Return the values that an option lists for a selector."""
        tables = {"filter": self.table.filter, "exclude": self.table.exclude}.get(key) or ()
        own = [x for each in tables for x in each if x.selector == selector]
        return {pattern for each in own for pattern in (*each.exact, *each.globs)}

    def misses_rename(self, name: str, renamed: str, *, only_exclude: bool) -> bool:
        """Return whether the filter has a condition for a producer of the first route, but not for its new name."""
        if only_exclude:
            return excludes_more(self._traced, name, renamed)
        return names_producer(self._traced, name) and not self.treats_alike(name, renamed)

    def treats_alike(self, name: str, renamed: str) -> bool:
        """Return whether the filter does the same with two names of a producer on the first route."""
        if not any(each.reads_producer for each in self._sources.values()):
            return True
        traced = self._traced.message_filter or MessageFilter()
        return selects_alike(traced, name, renamed) and selects_alike(traced, renamed, name)

    def selects_like(self, other: TracedReader, name: str) -> bool:
        """Return whether two versions of the filter do the same with a producer on the first route."""
        return keeps_selection(self._traced, other._traced, name, name)

    @cached_property
    def _traced(self) -> ConsumerSettings:
        only, unless = (
            tables and tuple(tuple(self._on_input(key, x) for x in each) for each in tables)
            for key, tables in (("filter", self.table.filter), ("exclude", self.table.exclude))
        )
        return replace(self.table, filter=only, exclude=unless)

    def _on_input(self, key: str, condition: FilterCondition) -> FilterCondition:
        source = self._sources.get((key, condition.selector), _OTHER_VALUE)
        return replace(condition, selector=source)


def own_headers_of(*files: Mapping[str, RouteShape]) -> set[str]:
    """Return the headers that these routes add to their messages."""
    shapes = (x.message for each in files for x in each.values() if x.message)
    values = {x for each in shapes for x in each.values if x.startswith("header:crowd-")}
    return {each.removeprefix("header:") for each in values}
