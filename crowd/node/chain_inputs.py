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
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from crowd.config.credentials import credentials_of
from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import has_producers, layouts_of
from crowd.ledger.revisions import consumer_label
from crowd.model.message_filter import MessageFilter
from crowd.node.chain_edits import chains_in_force, edits_of_file, table_changes, ways_from
from crowd.node.chain_forms import Change, source_through
from crowd.node.chain_routes import ChainRoutes
from crowd.node.config_edits import digest_tables
from crowd.node.misread_copies import Misreading
from crowd.node.previous_file import (
    is_file_in_force,
    logged_file,
    replaced_credentials,
    replaced_layouts,
)
from crowd.node.producer_filters import possible_renames, selects_alike
from crowd.node.route_edits import moves_variable, route_shapes
from crowd.node.selector_edits import may_change_value, routes_and_predecessors
from crowd.node.stale_selectors import changes_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.model.message_filter import AnyOfConditionSets
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests

_OPTIONS: Final = ("filter", "exclude", "transform")
_NAME_REMEDY: Final = "list both names there until the messages with the old one are delivered. To revoke a producer, add no key in the same edit"
_VALUE_REMEDY: Final = (
    "in the same edit, let that option read both the old and the new form. If it needs no change, confirm "
    "that by adding an unused value. If the file has no table for it, add the one from `crowd consumer show`"
)


class _Way(NamedTuple):
    """A sender and its relays, and the consumer that gets their copies."""

    senders: Sequence[ConsumerSettings]
    reader: ConsumerSettings

    def inputs(self, key: str) -> set[MessageFieldSelector]:
        """Return the values of the sender's messages that an option of the reader depends on."""
        read = (x for each, x in consumer_selectors(self.reader) if each == key)
        return {source for x in read if (source := source_through(self.senders, x))}

    def all_inputs(self) -> list[tuple[str, MessageFieldSelector]]:
        return [(key, x) for key in _OPTIONS for x in sorted(self.inputs(key), key=str)]

    def treats_alike(self, name: str, renamed: str) -> bool:
        tables = MessageFilter(*map(self._on_inputs, (self.reader.filter, self.reader.exclude)))
        return selects_alike(tables, name, renamed) and selects_alike(tables, renamed, name)

    def _on_inputs(self, tables: AnyOfConditionSets | None) -> AnyOfConditionSets:
        """Omit the conditions that do not depend on the sender's messages."""
        return tuple(
            tuple(
                replace(x, selector=source)
                for x in table
                if (source := source_through(self.senders, x.selector))
            )
            for table in tables or ()
        )


def find_changed_inputs(
    config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
) -> Iterator[Misreading]:
    if is_file_in_force(config, ledger) or not (chains := chains_in_force(config, ledger)).targets:
        return
    edit = _InputEdit(config, ledger, recorded)
    tables = table_changes(ledger, edits_of_file(config, ledger))
    for sender in tables:
        if changed := edit.changed_routes(sender):
            for *relays, reader in ways_from(sender, tables, chains):
                old, new = map(_Way, zip(sender, *relays, strict=True), reader, strict=True)
                for old_path, path in changed:
                    yield from edit.misreadings(old, new, old_path, path)


class _InputEdit:
    def __init__(
        self, config: Configuration, ledger: Ledger, recorded: Sequence[FileDigests]
    ) -> None:
        self._before, shapes = replaced_layouts(config, ledger, recorded)
        self._after = dict(layouts_of(config))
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
            return [(each, "") for each in sorted({*self._old_names.values()})]
        return [(old, new) for old, new in self._renames if new in self._names[path]]

    def misreadings(self, old: _Way, new: _Way, old_path: str, path: str) -> Iterator[Misreading]:
        reader, sender, paths = new.reader.name, new.senders[0].name, frozenset({path})
        for name, renamed in self._renames_on(old_path, path):
            if not new.treats_alike(name, renamed):
                yield Misreading(
                    f"producer {name} may become {renamed or 'anonymous'} on {path}. Consumer {sender} passes the name on to {reader}, whose filter treats the two differently",
                    _NAME_REMEDY if renamed else f"first remove {name} from that filter",
                    paths=paths,
                )
        layouts = self._before[old_path], self._after[path]
        for key in _OPTIONS:
            read = (x for x in old.inputs(key) if not x.reads_producer)
            changed = {x for x in read if changes_value(x, old_path, path, *layouts)}
            if changed and not (changed <= new.inputs(key) and self._is_edited(old, new, key)):
                yield Misreading(
                    f"this file changes {min(map(str, changed))} on {path}. Consumer {sender} passes that value on to {reader}, whose `{key}` could misread it",
                    _VALUE_REMEDY,
                    paths=paths,
                )

    def _is_edited(self, old: _Way, new: _Way, key: str) -> bool:
        """Also find, by the previous file, an edit that a command or another member's file has already applied."""
        label = consumer_label(new.reader.name)
        digests = [x.options[label].get(key) for x in self._files if x and label in x.options]
        return getattr(old.reader, key) != getattr(new.reader, key) or len({*digests}) > 1


def changed_input_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one edit that may be refused, without the cluster's links."""
    shapes, tables = route_shapes(config), [Change(x, x) for x in config.consumer_settings]
    chains = ChainRoutes({each.path for each in config.routes}, config.consumer_settings)
    for route, old_path in routes_and_predecessors(config, previous.routes):
        path = route.path
        old, new = previous.routes[old_path].message, shapes[path].message
        if old is None or new is None or (old, old_path) == (new, path):
            continue
        for way in _ways_from_route(path, tables, chains):
            for key, each in way.all_inputs():
                is_moved = each.source == "path" and moves_variable(each.name, old_path, path)
                if is_moved or may_change_value(each, old, new):
                    yield (
                        f"this file may change {each} on {path}, which consumer {way.senders[0].name} passes on to {way.reader.name}. A node "
                        f"refuses that unless its `{key}` covers both the old and the new value; if it needs no change, add an unused value"
                    )
                    return


def _ways_from_route(path: str, tables: Sequence[Change], chains: ChainRoutes) -> Iterator[_Way]:
    for sender in (each for each in tables if each.new.subscribes_to(path)):
        for *relays, reader in ways_from(sender, tables, chains):
            yield _Way([each.new for each in (sender, *relays)], reader.new)
