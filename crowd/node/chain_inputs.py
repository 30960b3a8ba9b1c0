"""Detects an edit of a chain's route that changes what a consumer behind a later route reads. No I/O.

    1. `first` forwards /in to /stage, with ``transform.who = "producer"``.
    2. `last` receives /stage, and excludes ``json:/who = "staging"``.
    3. An edit renames that producer. No table changes, and `last` would get its messages.

Another ``bulk``, claim header or path variable does the same. `crowd.node.stale_filters` checks a route's own
consumers. The ledger does not know which copies have the old value, so a later consumer must read both.
This needs log format 6.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Final

from crowd.config.credentials import credentials_of
from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import has_producers, layouts_of
from crowd.ledger.revisions import consumer_label
from crowd.node.chain_edits import chains_in_force, edits_of_file
from crowd.node.chain_forms import Change
from crowd.node.chain_routes import ChainRoutes
from crowd.node.chain_ways import ChainWays, TracedReader
from crowd.node.config_edits import digest_tables
from crowd.node.misread_copies import Misreading
from crowd.node.previous_file import (
    is_file_in_force,
    logged_file,
    replaced_credentials,
    replaced_layouts,
)
from crowd.node.producer_filters import defined_producers, possible_renames
from crowd.node.route_edits import moves_variable, route_shapes
from crowd.node.selector_edits import ORDER_REMEDY, may_change_value, routes_and_predecessors
from crowd.node.stale_selectors import changes_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests, RouteShape

_OPTIONS: Final = ("filter", "exclude", "transform", "order")
_NAME_REMEDY: Final = "list both names there until the messages with the old one are delivered. To revoke a producer, add no key in the same edit"
_VALUE_REMEDY: Final = (
    "in the same edit, let that option read both the old and the new form. If it needs no change, confirm "
    "that by adding an unused value. If the file has no table for it, add the one from `crowd consumer show`"
)


def find_changed_inputs(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misreading]:
    if is_file_in_force(config, ledger) or not chains_in_force(config, ledger).targets:
        return
    edit = _InputEdit(config, ledger, recorded)
    ways = ChainWays.after_edits(config, ledger, edits_of_file(config, ledger))
    for sender in ways.tables:
        if routes := edit.changed_routes(sender):
            for *relays, reader in ways.starting_at(sender):
                tables = zip(zip(sender, *relays, strict=True), reader, strict=True)
                old, new = (TracedReader(*each, edit.own_headers) for each in tables)
                for old_path, path in routes:
                    yield from edit.misread_names(new, old_path, path)
                    yield from edit.misread_values(old, new, old_path, path)


def _own_headers(*files: Mapping[str, RouteShape]) -> set[str]:
    values = (
        x
        for each in files
        for route in each.values()
        if route.message
        for x in route.message.values
    )
    return {each.removeprefix("header:") for each in values if each.startswith("header:crowd-")}


class _InputEdit:
    def __init__(
        self, config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
    ) -> None:
        self._before, shapes = replaced_layouts(config, ledger, recorded)
        self._after, self._old_shapes = dict(layouts_of(config)), shapes
        self.own_headers = _own_headers(shapes, route_shapes(config))
        self._moves = {(old, x.path) for x, old in routes_and_predecessors(config, shapes)}
        self._files = logged_file(config.node.name, ledger, recorded), digest_tables(config)
        self._old_names = dict(replaced_credentials(config.node.name, ledger))
        self._names = {x.path: {*dict(credentials_of([x])).values()} for x in config.policies}
        self._renames = possible_renames(self._old_names, dict(credentials_of(config.policies)))

    def changed_routes(self, sender: Change) -> list[tuple[str, str]]:
        """Return each of its old routes with a new one that may store the same requests differently."""
        old, new = (
            sender.old.subscribed_among(self._before),
            sender.new.subscribed_among(self._after),
        )
        renamed = product(old - self._after.keys(), new - self._before.keys())
        pairs = {(x, y) for x, y in self._moves if x in old and y in new}.union(renamed)
        return [
            (x, y)
            for x, y in sorted(pairs)
            if (x, self._before[x]) != (y, self._after[y]) or self._renames_on(x, y)
        ]

    def _renames_on(self, old_path: str, path: str) -> list[tuple[str, str]]:
        if not has_producers(self._before[old_path]):
            return []
        if not has_producers(self._after[path]):
            names = defined_producers([self._old_shapes[old_path]]) or {*self._old_names.values()}
            return [(each, "") for each in sorted(names)]
        return [(old, new) for old, new in self._renames if new in self._names[path]]

    def misread_names(self, reader: TracedReader, old_path: str, path: str) -> Iterator[Misreading]:
        for name, renamed in self._renames_on(old_path, path):
            cause = f"producer {name} may become {renamed or 'anonymous'} on {path}. Consumer {reader.sender} passes the name on to {reader.table.name}"
            if not reader.treats_alike(name, renamed):
                remedy = _NAME_REMEDY if renamed else f"first remove {name} from that filter"
                yield Misreading(
                    f"{cause}, whose filter treats the two differently",
                    remedy,
                    paths=frozenset({path}),
                )
            elif any(each.reads_producer for each in reader.inputs("order").values()):
                yield Misreading(
                    f"{cause}, which is ordered by it", ORDER_REMEDY, paths=frozenset({path})
                )

    def misread_values(
        self, old: TracedReader, new: TracedReader, old_path: str, path: str
    ) -> Iterator[Misreading]:
        layouts = self._before[old_path], self._after[path]
        for key in _OPTIONS:
            inputs = (new if key == "order" else old).inputs(key)
            changed = {
                each: x
                for each, x in inputs.items()
                if not x.reads_producer and changes_value(x, old_path, path, *layouts)
            }
            if changed and (key == "order" or not self._is_adapted(old, new, key, changed)):
                yield Misreading(
                    f"this file changes {min(map(str, changed.values()))} on {path}. Consumer {new.sender} passes that value on to {new.table.name}, whose `{key}` could misread it",
                    ORDER_REMEDY if key == "order" else _VALUE_REMEDY,
                    paths=frozenset({path}),
                )

    def _is_adapted(
        self,
        old: TracedReader,
        new: TracedReader,
        key: str,
        changed: Mapping[MessageFieldSelector, MessageFieldSelector],
    ) -> bool:
        """Return whether an option keeps those selectors, and is edited or gets their values from elsewhere.

        The previous file shows an edit that a command or another member's file has already applied.
        """
        if not changed.keys() <= {
            x for option, x in consumer_selectors(new.table) if option == key
        }:
            return False
        label, inputs = consumer_label(new.table.name), new.inputs(key)
        digests = {x.options[label].get(key) for x in self._files if x and label in x.options}
        is_edited = getattr(old.table, key) != getattr(new.table, key) or len(digests) > 1
        return is_edited or all(inputs.get(each) != x for each, x in changed.items())


def changed_input_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one edit that may be refused, without the cluster's links."""
    shapes = route_shapes(config)
    for route, old_path in routes_and_predecessors(config, previous.routes):
        path = route.path
        old, new = previous.routes[old_path].message, shapes[path].message
        if old is None or new is None or (old, old_path) == (new, path):
            continue
        for reader, key in product(
            _readers_after(path, config, _own_headers(previous.routes, shapes)), _OPTIONS
        ):
            for each in reader.inputs(key).values():
                is_moved = each.source == "path" and moves_variable(each.name, old_path, path)
                if is_moved or may_change_value(each, old, new):
                    remedy = (
                        ORDER_REMEDY
                        if key == "order"
                        else "let it cover both the old and the new value; if it needs no change, add an unused value"
                    )
                    yield (
                        f"this file may change {each} on {path}, which consumer {reader.sender} passes on to {reader.table.name}. "
                        f"A node may refuse that because of its `{key}`; {remedy}"
                    )
                    return


def _readers_after(
    path: str, config: Configuration, own_headers: set[str]
) -> Iterator[TracedReader]:
    chains = ChainRoutes({each.path for each in config.routes})
    ways = ChainWays([Change(x, x) for x in config.consumer_settings], chains)
    for sender in (each for each in ways.tables if each.new.subscribes_to(path)):
        for *relays, reader in ways.starting_at(sender):
            yield TracedReader([each.new for each in (sender, *relays)], reader.new, own_headers)
