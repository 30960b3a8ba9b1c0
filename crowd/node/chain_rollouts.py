"""Detects a chain's later consumer that stops reading a value which a member's first route still stores. No I/O.

    1. `last` excludes the producer `probe`, whose name `first` passes on to it.
    2. One edit deletes that key and that exclusion. The messages that `first` still has would reach `last`.

The same holds for an old ``bulk`` or claim header until every member has the edit. From then on, the ledger
knows which messages are older (`crowd.ledger.chain_links`), and `crowd.node.misread_copies` waits for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.config.stored_values import has_producers, replaces_value
from crowd.ledger.route_checks import RouteChecks
from crowd.node.proposed_tables import Misreading, ProposedTables

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.node.chain_ways import TracedReader


def find_early_drops(proposal: ProposedTables) -> Iterator[Misreading]:
    edited = {x.table.name for x in proposal.edits if x.needs_new_form(is_filter_protected=False)}
    if not edited:
        return
    own, ways, ledger = proposal.after, proposal.ways, proposal.ledger
    members = {each: RouteChecks.of_member(each, ledger) for each in sorted(ledger.revisions.files)}
    for member, checks in members.items():
        paths = checks.paths_with_other_values(own)
        for sender in (each for each in ways.tables if each.old.subscribed_among(paths)):
            for old, new in ways.readers_after(sender, among=edited):
                for path in sorted(sender.old.subscribed_among(paths)):
                    if value := _dropped_input(old, new, path, checks, own):
                        yield Misreading(
                            f"the last accepted file of member {member} has {value} on {path}. Consumer {old.sender} passes that on to {old.table.name}, whose new table would misread it",
                            f"first give every member the routes and keys, and edit {old.table.name} once the earlier messages are delivered. "
                            "If the table fits them, run `crowd consumer apply --force` with it",
                        )
                        return


def _dropped_input(
    old: TracedReader, new: TracedReader, path: str, checks: RouteChecks, own: RouteChecks
) -> str:
    layouts = checks.layouts[path], own.under_paths_of(checks).layouts.get(path, ())
    for name in sorted(checks.lost_names(own)) if has_producers(layouts[0]) else ():
        if not old.selects_like(new, name):
            return f"producer {name}"
    for key in "filter", "exclude", "transform":
        for each, source in old.inputs(key).items():
            is_changed = not source.reads_producer and replaces_value(source, *layouts)
            if is_changed and not new.reads(key, each):
                return f"another {source}"
    return ""
