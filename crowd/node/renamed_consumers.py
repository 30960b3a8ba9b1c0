"""Detects an edit that renames an ordered consumer together with one of its routes. No I/O.

During the rollout, the old name gets one route's messages and the new name the other's. Neither can keep
a key in order across both, so `crowd.node.withheld_file` refuses the file. For any other
rename, delivery keeps the order (`crowd.delivery.replaced_consumers`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.delivery.replaced_consumers import shares_order
from crowd.ledger.renames import possible_new_names
from crowd.ledger.revisions import consumer_label

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.ledger import Ledger
    from crowd.node.config_record import FileDigests

RENAME_REMEDY: Final = (
    "rename the route on every member first, and the consumer in a later edit. If their order does not matter, "
    "first run `crowd consumer apply` with the new table"
)


class RenamedWithRoute(NamedTuple):
    old: str
    new: str
    old_path: str


def find_renamed_with_routes(config: Configuration, ledger: Ledger) -> Iterator[RenamedWithRoute]:
    if not ledger.config_hash_by_node.keys() - {config.node.name}:
        return  # no other member accepts messages on the old route
    listed, stored = {x.name for x in config.consumers}, {x.path for x in config.routes}
    gone = sorted(ledger.routes.keys() - ledger.retired_paths() - stored)
    dropped = [x.settings for x in ledger.non_replay_consumers() if x.settings.name not in listed]
    for table in config.consumer_settings if gone else ():
        if ledger.consumer_id(table.name) is not None:
            continue
        for old in (each for each in dropped if shares_order(each, table)):
            lost = [x for x in gone if x in (old.routes or [x]) and x not in (table.routes or [x])]
            has_new_route = any(x not in (old.routes or ledger.routes) for x in table.routes)
            if lost and has_new_route and any(possible_new_names(old, [table])):
                yield RenamedWithRoute(old.name, table.name, lost[0])


def has_successor(name: str, config: Configuration, ledger: Ledger) -> bool:
    """Return whether `config` lacks a consumer, and has another table that may be its new name."""
    if (number := ledger.consumer_id(name)) is None or any(
        x.name == name for x in config.consumers
    ):
        return False
    old = ledger.consumers[number].settings
    return any(possible_new_names(old, config.consumer_settings))


def renamed_consumer_notes(previous: FileDigests, config: Configuration) -> Iterator[str]:
    """Name the consumers whose start may be delayed. A record has no destinations."""
    labels = {consumer_label(each.name) for each in config.consumers}
    for table in config.consumer_settings if previous.options.keys() - labels else ():
        if consumer_label(table.name) not in previous.tables:
            backlog = "" if table.order == "none" else ", or is ordered and has earlier messages"
            yield (
                f"if consumer {table.name} replaces one with the same address, it does not start while that is paused{backlog}; "
                "to start it at once, remove the old one, or keep both tables in every file"
            )
            yield (
                f"a node refuses this file if {table.name} may replace a consumer, but lacks a change that a command or another member made to it; "
                f"copy that change from `crowd consumer show`, or first run `crowd consumer apply` with {table.name}"
            )
            if (
                table.order != "none"
                and table.routes
                and previous.routes.keys() - {x.path for x in config.routes}
            ):
                yield f"if {table.name} also replaces that consumer's route, a node refuses this file; {RENAME_REMEDY}"
