"""Warnings about routes without a consumer and consumers without a route.

The texts are defined here so that they are the same wherever they are shown. For example:

    1. Three nodes have the route /old, to which the consumer `crm` subscribes.
    2. Node a loads a file that changes both to /new. `crm` now receives only /new.
    3. Nodes b and c still accept messages on /old, and warn that it has no consumer.
    4. They load the new file too. For an hour, all nodes warn that messages arrived on /old
       and explain how to replay them to `crm`.
"""

from __future__ import annotations

import shlex
from functools import reduce
from operator import attrgetter, or_
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.message import Position

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from crowd.ledger.queries import LedgerQueries
    from crowd.model.definition import ConsumerDefinition, RouteDefinition

NAMES_SHOWN_MAX: Final = 3
"""Maximum routes or consumers named in a warning, to keep it on one line."""

RECENT_US: Final = 3600 * 1_000_000
"""Log time for which unconsumed messages are reported after their route leaves the configuration.
On a quiet cluster the warning lasts longer.
"""


class ConfigWarning(NamedTuple):
    """A configuration warning: a short ``title``, the cause (``why``) and the remedy (``do``).

    A warning about one ``consumer`` has a ``kind``, which is its label in the metrics.
    """

    title: str
    why: str
    do: str
    kind: str = ""
    consumer: str = ""

    @property
    def one_line_text(self) -> str:
        return f"{self.why}: {self.do}"


def config_warnings(
    ledger: LedgerQueries, routes: Sequence[RouteDefinition]
) -> Iterator[ConfigWarning]:
    """Yield the route and consumer mismatches seen by a node configured with `routes`."""
    consumers = [each.definition for each in ledger.non_replay_consumers()]
    if paths := routes_without_consumer(routes, consumers):
        yield _no_consumer_warning(paths)
    served = {route.path for route in routes}
    if paths := _routes_with_recent_unconsumed_messages(ledger, served):
        yield ConfigWarning(
            "Recent messages have no consumer",
            f"messages recently arrived on {abbreviate_names(paths)}, to which no consumer subscribes",
            f"run `crowd replay CONSUMER --route {shlex.quote(paths[0])}` to deliver the messages that are still in the log",
        )
    missing = {each.name: sorted({*each.routes} - served) for each in consumers}
    if affected := [name for name, paths in missing.items() if paths]:
        yield missing_route_warning(affected, sorted(set().union(*missing.values())))


def missing_route_warning(consumers: Sequence[str], paths: Sequence[str]) -> ConfigWarning:
    subject = (
        f"consumer {abbreviate_names(consumers)} subscribes"
        if len(consumers) == 1
        else f"consumers {abbreviate_names(consumers)} subscribe"
    )
    return ConfigWarning(
        "A consumer subscribes to an undefined route",
        f"{subject} to {abbreviate_names(paths)}, which this node's configuration file does not define",
        "add the route to the configuration files, or remove it from the consumer's `routes`",
    )


def _routes_with_recent_unconsumed_messages(
    ledger: LedgerQueries, ignored_paths: Container[str]
) -> list[str]:
    """Return the paths of routes that recently received messages but have no consumer.

    Paths in `ignored_paths` are excluded. Messages from before the last subscription change
    or consumer removal are ignored, because they may have had a consumer. A finished replay counts
    as a removal, which clears the warning.
    """
    consumers = ledger.non_replay_consumers()
    subscribed = reduce(or_, (consumer.route_mask for consumer in consumers), 0)
    masks = {
        path: 1 << route.id
        for path, route in ledger.routes.items()
        if path not in ignored_paths and not subscribed >> route.id & 1
    }
    if not masks:
        return []
    after = max(
        ledger.position_before_time(ledger.log_time_us - RECENT_US),
        *(consumer.position_of_last_route_change for consumer in consumers),
        *(
            Position(ledger.position_index.first_position_at_or_after(removed.index, 0) - 1)
            for removed in ledger.removed_consumers.values()
        ),
    )
    count = ledger.count_stored_messages_up_to
    return [
        path
        for path, mask in masks.items()
        if count(ledger.last_position, mask) > count(after, mask)
    ]


def routes_without_consumer(
    routes: Iterable[RouteDefinition], consumers: Iterable[ConsumerDefinition]
) -> list[str]:
    """Return the paths of the `routes` that have no consumer, except those that only proxy."""
    subscribed: set[str] = set()
    for consumer in consumers:
        if not consumer.routes:  # subscribes to all routes
            return []
        subscribed.update(consumer.routes)
    return [route.path for route in routes if route.methods and route.path not in subscribed]


def no_consumer_warning_text(paths: Sequence[str]) -> str:
    """Return the warning for routes without a consumer, or "" if `paths` is empty."""
    return _no_consumer_warning(paths).one_line_text if paths else ""


def _no_consumer_warning(paths: Sequence[str]) -> ConfigWarning:
    return ConfigWarning(
        "Some routes have no consumer",
        f"no consumer subscribes to {abbreviate_names(paths)}, so those messages are not delivered",
        'add a [[consumer]], with from = "earliest" to include messages already accepted',
    )


def abbreviate_names(names: Sequence[str]) -> str:
    """Join the first few names with commas and count the rest: "a, b, c and 2 more"."""
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def count_messages_no_consumer_will_get(
    ledger: LedgerQueries, definition: ConsumerDefinition
) -> int:
    """Count the stored messages on a new consumer's routes that would go undelivered.

    They precede its start, and no existing consumer receives them. Takes a few milliseconds at
    most.
    """
    start, count = ledger.resolve_start_position(definition.from_), 0
    rest = ledger.route_bitmask_for_paths(definition.routes)
    for other in sorted(ledger.consumers.values(), key=attrgetter("from_position")):
        if other.from_position < start and (covered := rest & other.route_mask):
            count += ledger.count_stored_messages_up_to(other.from_position, covered)
            rest ^= covered
    return count + ledger.count_stored_messages_up_to(start, rest)
