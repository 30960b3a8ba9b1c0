"""Detects a chain's sender whose routes no longer supply a value that a later filter depends on. No I/O.

    1. `first` writes a claim's header to the field ``org``, and `last` excludes one organization.
    2. `first` gains a route without that header, or switches to one that its route does not write.

The copies would lack ``org``, and pass. A path variable is the same, and so is a key that has another
name on the new route. This needs log format 6.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, Final

from crowd.config.stored_values import layout_value
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import may_share_path
from crowd.node.chain_forms import REQUEST_PATH, Change
from crowd.node.proposed_tables import Misreading, ProposedTables

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.model.command import Layout
    from crowd.model.selector import MessageFieldSelector
    from crowd.node.chain_ways import TracedReader

_OVERRIDE: Final = "If this is meant, add any new route first, and run `crowd consumer apply --force` with the sender's table"


def find_unsupplied_inputs(proposal: ProposedTables) -> Iterator[Misreading]:
    before, after, names = proposal.before.layouts, proposal.after.layouts, proposal.names_by_route
    ways, edited = proposal.ways, {each.table.name for each in proposal.edits}
    for sender in ways.tables:
        had = {x: before[x] for x in sender.old.subscribed_among(before)}
        has = {x: after[x] for x in sorted(sender.new.subscribed_among(after))}
        if not had or (had == has and sender.new.name not in edited):
            continue
        gained = {
            x for x in proposal.gained_routes(sender) if not any(may_share_path(x, y) for y in had)
        }
        for (old, new), path in product(ways.readers_after(sender), has):
            earlier = {path: had[path]} if path in had else had
            if lost := _lost_input(old, new, earlier, path, has[path]):
                yield Misreading(
                    f"route {path} does not supply {lost}, which consumer {new.sender} passes on to the filter of {new.table.name}",
                    f"give that route the value, or let the sender also write the one that it has, and that filter read both. {_OVERRIDE}",
                    paths=frozenset({path}),
                )
            if path not in had:
                yield from _second_names(new, path, {x: names.get(x, {}) for x in has})
            if path in gained and (key := _option_with_old_paths(proposal, old, new)):
                yield Misreading(
                    f"consumer {new.sender} would pass the new path {path} on to {new.table.name}, whose `{key}` was written for the earlier ones",
                    "extend that option in the same edit. If it needs no change, confirm that by adding an unused value",
                    paths=frozenset({path}),
                )


def _option_with_old_paths(proposal: ProposedTables, old: TracedReader, new: TracedReader) -> str:
    keys = (x for x in ("filter", "exclude") if REQUEST_PATH in new.inputs(x).values())
    return next((x for x in keys if not proposal.is_edited(Change(old.table, new.table), x)), "")


def _lost_input(
    old: TracedReader, new: TracedReader, earlier: Mapping[str, Layout], path: str, layout: Layout
) -> MessageFieldSelector | None:
    """Return a source that the route lacks, unless it supplies as much as an earlier one, or something else."""
    for key in "filter", "exclude":
        has, inputs = _supplied(new, key, path, layout), new.inputs(key)
        supplied = (_supplied(old, key, *each) & inputs.keys() for each in earlier.items())
        lost = [set() if has - each else each - has for each in supplied]
        if all(lost):
            return inputs[min(lost[0], key=str)]
    return None


def _supplied(
    reader: TracedReader, key: str, path: str, layout: Layout
) -> set[MessageFieldSelector]:
    def is_supplied(source: MessageFieldSelector) -> bool:
        if source.source == "path":
            return source == REQUEST_PATH or source.name in parse_route_pattern(path).names
        is_claim = source.reads_sender and not source.reads_producer
        return not is_claim or layout_value(source) in dict(layout)

    return {each for each, source in reader.inputs(key).items() if is_supplied(source)}


def _second_names(
    reader: TracedReader, path: str, names: Mapping[str, Mapping[str, str]]
) -> Iterator[Misreading]:
    """`names` has the producers of the sender's routes, by credential."""
    pairs = {(x[key], own) for key, own in names[path].items() for x in names.values() if key in x}
    for name, other in sorted(pairs):
        if name != other and not reader.treats_alike(name, other):
            yield Misreading(
                f"producer {name} is {other} on {path}. Consumer {reader.sender} passes the name on to {reader.table.name}, whose filter treats the two differently",
                f"use one name, or list both there. {_OVERRIDE}",
                paths=frozenset({path}),
            )
