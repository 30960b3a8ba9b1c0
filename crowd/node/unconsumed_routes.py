"""Announces that a route or producer is about to lose its last consumer, or has had none. No I/O.

Such messages get 200 and reach nobody. That may be meant, so these are warnings, but they come while
the operator can still prevent it.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from crowd.ledger.route_coverage import (
    routes_with_recent_unconsumed_messages,
    routes_without_consumer,
)
from crowd.node.config_edits import consumers_in_force
from crowd.node.route_edits import route_shapes
from crowd.node.route_warnings import abbreviate_names
from crowd.node.unreceived_producers import describe_producers, find_unreceived

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger import Ledger


def left_without_consumer(name: str, config: Configuration, ledger: Ledger) -> list[str]:
    """Describe the routes and producers in `config` that only the consumer `name` receives."""
    in_force = [each.settings for each in ledger.non_replay_consumers()]
    others = [each for each in in_force if each.name != name]
    paths = {*routes_without_consumer(config.routes, others)}
    paths -= {*routes_without_consumer(config.routes, in_force)}
    shapes = route_shapes(config)
    producers = find_unreceived(others, shapes).keys() - find_unreceived(in_force, shapes).keys()
    found = [f"the route {abbreviate_names(sorted(paths))}"] if paths else []
    return [*found, describe_producers(producers)] if producers else found


def unconsumed_route_warnings(config: Configuration, ledger: Ledger) -> Iterator[str]:
    """Call before `config` is logged."""
    file, listed = ledger.promises.files.get(config.node.name), {x.name for x in config.consumers}
    promised = file.by_consumer if file else {}
    outside = [
        each.definition
        for each in ledger.non_replay_consumers()
        if each.definition.name not in listed and each.definition.name not in promised
    ]
    if paths := [
        path
        for path in routes_without_consumer(config.routes, (*config.consumers, *outside))
        if path in ledger.routes and ledger.received_routes() >> ledger.routes[path].id & 1
    ]:
        yield (
            f"this file keeps {abbreviate_names(paths)}, but gives it no consumer. Once every member has the file, and any deleted "
            "consumer is removed, those requests get 200 and reach nobody. Delete the route too, or subscribe another consumer first"
        )
    in_force = consumers_in_force(ledger)
    for path in routes_with_recent_unconsumed_messages(ledger, ()):
        for name in (x.name for x in config.consumers if x.name in in_force and path in x.routes):
            yield (
                f"consumer {name} gains {path}, but not the messages that arrived while it had no consumer. If it needs them, "
                f"run `crowd replay {name} --route {shlex.quote(path)} --since TIME` soon: log compaction may delete them"
            )
