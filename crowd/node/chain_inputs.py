"""Detects an edit of a chain's route that changes what a consumer behind a later route reads. No I/O.

    1. `first` forwards /in to /stage, with ``transform.who = "producer"``.
    2. `last` receives /stage, and excludes ``json:/who = "staging"``.
    3. An edit renames that producer. No table changes, and `last` would get its messages.

Another ``bulk``, claim header, path variable or path does the same. `crowd.node.stale_filters` checks a route's own
consumers. Copies with both values are then on their way, so a later consumer must read both, until
`crowd.node.chain_rollouts` lets it stop. This needs log format 6.
"""

from __future__ import annotations

from functools import cache
from itertools import product
from typing import TYPE_CHECKING, Final

from crowd.config.stored_values import has_producers, layout_value
from crowd.model.route_regions import may_share_path
from crowd.node.chain_forms import REQUEST_PATH, Change
from crowd.node.chain_routes import ChainRoutes
from crowd.node.chain_ways import ChainWays, TracedReader, own_headers_of
from crowd.node.previous_file import replaced_layouts
from crowd.node.producer_filters import defined_producers, possible_renames
from crowd.node.proposed_tables import Misreading, ProposedTables
from crowd.node.route_edits import moves_variable, route_shapes
from crowd.node.selector_edits import ORDER_REMEDY, may_change_value, routes_and_predecessors
from crowd.node.stale_selectors import changes_value

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.config_record import FileDigests, MessageShape

type _Sources = Mapping[MessageFieldSelector, MessageFieldSelector]

_OPTIONS: Final = ("filter", "exclude", "transform", "order")
_REVOKING: Final = "To revoke a producer, add no key in the same edit"
_NAME_REMEDY: Final = (
    f"list both names there until the messages with the old one are delivered. {_REVOKING}"
)
_OPEN_REMEDY: Final = "give that route authentication, or another sender. If the filter is obsolete, remove the name in an earlier edit"
_VALUE_REMEDY: Final = (
    "in the same edit, let that option read both the old and the new form. If it needs no change, confirm "
    "that by adding an unused value. If the file has no table for it, add the one from `crowd consumer show`"
)
_NOTE_REMEDY: Final = (
    "let it cover both the old and the new value; if it needs no change, add an unused value"
)
_CLAIM_REMEDY: Final = (
    "first let the sender write the old and the new claim header to separate fields, and that option read both; then "
    "change the route, and confirm that by adding an unused value. If the claim is obsolete, stop reading it in an earlier edit"
)


def find_changed_inputs(proposal: ProposedTables) -> Iterator[Misreading]:
    edit = _InputEdit(proposal)
    for sender in proposal.ways.tables:
        if routes := edit.changed_routes(sender):
            for old, new in proposal.ways.readers_after(sender):
                for old_path, path in routes:
                    yield from edit.misread_names(new, old_path, path)
                    yield from edit.misread_values(old, new, old_path, path)


class _InputEdit:
    def __init__(self, proposal: ProposedTables) -> None:
        config, self._proposal = proposal.config, proposal
        self._before, shapes = replaced_layouts(config, proposal.ledger, proposal.recorded)
        self._after, self._old_shapes = proposal.after.layouts, shapes
        self._moves = {(old, x.path) for x, old in routes_and_predecessors(config, shapes)}
        self._old_names = dict(proposal.before.credentials)
        self._renames = possible_renames(self._old_names, dict(proposal.after.credentials))
        self._renames_on, self._changes = cache(self._find_renames), cache(self._find_change)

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

    def _find_renames(self, old_path: str, path: str) -> list[tuple[str, str]]:
        if not has_producers(self._before[old_path]):
            return []
        if not has_producers(self._after[path]):
            lost = defined_producers([self._old_shapes[old_path]]) or {*self._old_names.values()}
            return [(each, "") for each in sorted(lost)]
        names = {*self._proposal.names_by_route[path].values()}
        return [(old, new) for old, new in self._renames if new in names]

    def misread_names(self, reader: TracedReader, old_path: str, path: str) -> Iterator[Misreading]:
        for name, renamed in self._renames_on(old_path, path):
            cause = f"producer {name} may become {renamed or 'anonymous'} on {path}. Consumer {reader.sender} passes the name on to {reader.table.name}"
            if not reader.treats_alike(name, renamed):
                remedy = _NAME_REMEDY if renamed else _OPEN_REMEDY
                yield Misreading(
                    f"{cause}, whose filter treats the two differently",
                    remedy,
                    paths=frozenset({path}),
                )
            elif any(each.reads_producer for each in reader.inputs("order").values()):
                yield Misreading(
                    f"{cause}, which is ordered by it",
                    f"{ORDER_REMEDY}. {_REVOKING}",
                    paths=frozenset({path}),
                )

    def misread_values(
        self, old: TracedReader, new: TracedReader, old_path: str, path: str
    ) -> Iterator[Misreading]:
        for key in _OPTIONS:
            inputs = (new if key == "order" else old).inputs(key)
            changed = {x: y for x, y in inputs.items() if self._changes(y, old_path, path)}
            if changed and (remedy := self._remedy(old, new, key, changed)):
                yield Misreading(
                    f"this file changes {min(map(_label, changed.values()))} on {path}. Consumer {new.sender} passes that value on to {new.table.name}, whose `{key}` could misread it",
                    remedy,
                    paths=frozenset({path}),
                )

    def _find_change(self, value: MessageFieldSelector, old_path: str, path: str) -> bool:
        if value == REQUEST_PATH:
            return not may_share_path(old_path, path)
        layouts = self._before[old_path], self._after[path]
        if value.reads_producer or (
            value.reads_sender and layout_value(value) not in dict(layouts[0])
        ):
            return False  # a claim that is new cannot be misread
        return changes_value(value, old_path, path, *layouts)

    def _remedy(self, old: TracedReader, new: TracedReader, key: str, changed: _Sources) -> str:
        """Return "" if an option keeps those selectors, and is edited or gets their values from elsewhere."""
        if key == "order":
            return ORDER_REMEDY
        inputs = new.inputs(key)
        is_redirected = all(inputs.get(each) != x for each, x in changed.items())
        is_kept = all(new.reads(key, each) for each in changed)
        if is_kept and any(old.patterns(key, each) - new.patterns(key, each) for each in changed):
            return "keep each old value in that option until the earlier messages are delivered"
        if is_kept and (
            is_redirected or self._proposal.is_edited(Change(old.table, new.table), key)
        ):
            return ""
        return _CLAIM_REMEDY if any(x.reads_sender for x in changed.values()) else _VALUE_REMEDY


def _label(source: MessageFieldSelector) -> str:
    return "the path" if source == REQUEST_PATH else str(source)


def changed_input_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name one edit that may be refused, without the cluster's links."""
    shapes, tables = route_shapes(config), [Change(x, x) for x in config.consumer_settings]
    chains = ChainRoutes({each.path for each in config.routes})
    ways = ChainWays(tables, chains, own_headers_of(previous.routes, shapes))
    moves = [(old, x.path) for x, old in routes_and_predecessors(config, previous.routes)]
    added = sorted(shapes.keys() - previous.routes.keys())
    for sender in tables:
        if not (readers := [new for _, new in ways.readers_after(sender)]):
            continue
        earlier = sender.new.subscribed_among(previous.routes) | (previous.routes.keys() - shapes)
        pairs = [
            x for x in (*moves, *product(sorted(earlier), added)) if sender.new.subscribes_to(x[1])
        ]
        for reader, key in product(readers, _OPTIONS):
            for each, (old_path, path) in product(reader.inputs(key).values(), pairs):
                shape = previous.routes[old_path].message, shapes[path].message
                if _may_change(each, old_path, path, *shape):
                    yield (
                        f"this file may change {_label(each)} on {path}, which consumer {reader.sender} passes on to {reader.table.name}. "
                        f"A node may refuse that because of its `{key}`; {ORDER_REMEDY if key == 'order' else _NOTE_REMEDY}"
                    )
                    return


def _may_change(
    value: MessageFieldSelector,
    old_path: str,
    path: str,
    old: MessageShape | None,
    new: MessageShape | None,
) -> bool:
    if old is None or new is None or (old, old_path) == (new, path):
        return False
    if value == REQUEST_PATH:
        return not may_share_path(old_path, path)
    is_moved = value.source == "path" and moves_variable(value.name, old_path, path)
    return is_moved or may_change_value(value, old, new)
