"""Detects a consumer that may rely on a restriction which only this file has (log format 6). No I/O.

    1. One edit makes /events require the claim org = "shop", and adds the consumer `shop`.
    2. The consumer exists on every member at once, but the others still admit any organization.

`crowd.node.withheld_file` refuses the file. So it does if a schema may replace a ``transform``.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from crowd.config.codec import decode_consumer
from crowd.config.stored_values import SCHEMA, layouts_of, unshared_restrictions
from crowd.node.config_edits import consumers_in_force
from crowd.node.missed_routes import tables_edited_since_logged
from crowd.node.previous_file import is_accepted_file

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger


class EarlySubscription(NamedTuple):
    consumer: str
    path: str
    member: str
    option: str
    """The route's option that `member` lacks, or has with another value."""


def find_early_subscriptions(config: Configuration, ledger: Ledger) -> Iterator[EarlySubscription]:
    node = config.node.name
    if node not in ledger.revisions.files or is_accepted_file(config, ledger):
        return
    unshared, in_force = _unshared_by_path(config, ledger), consumers_in_force(ledger)
    for table, settings in tables_edited_since_logged(config, ledger) if unshared else ():
        current = in_force.get(table.name)
        received = current.routes or unshared if current else ()
        reveals = (
            current and _omits_fields(decode_consumer(current)) and not _omits_fields(settings)
        )
        found = [
            EarlySubscription(table.name, path, member, option)
            for path in table.routes or unshared
            for member, option in unshared.get(path, ())
            # The messages that this node has admitted are only in an existing subscription's backlog.
            if (reveals and option == SCHEMA if path in received else member != node)
        ]
        yield from found[:1]


def _omits_fields(consumer: ConsumerSettings) -> bool:
    return isinstance(consumer.transform, dict)


def _unshared_by_path(config: Configuration, ledger: Ledger) -> dict[str, list[tuple[str, str]]]:
    """Return each member and option with which a route may admit more than in `config`."""
    own, found = dict(layouts_of(config)), defaultdict(list)
    for use in ledger.route_layouts.uses:
        for option in unshared_restrictions(own.get(use.path, ()), use.layout):
            for member in filter(ledger.members.__contains__, use.members):
                found[use.path].append((member, option))
    return found
