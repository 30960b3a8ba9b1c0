"""Warns of a filter in force whose producer is misspelled or gone, and of a producer that no filter passes."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.ledger.route_coverage import kept_subscriptions
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.producer_filters import passes_no_producer
from crowd.node.route_warnings import NAMES_SHOWN_MAX, abbreviate_names
from crowd.node.undefined_producers import misspellings
from crowd.node.unreceived_producers import describe_producers, find_unreceived

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.ledger.filter_history import FilterText
    from crowd.node.config_record import RouteShape


class ProducerWarnings:
    """Caches the warnings: every ``/readyz`` needs them, and they compare each filter with each producer."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._warnings: tuple[ConfigWarning, ...] = ()

    def current(
        self, ledger: Ledger, routes: Mapping[str, RouteShape], unlisted: Container[str] = ()
    ) -> Sequence[ConfigWarning]:
        """Return the warnings. This node's file no longer has a table for the `unlisted` consumers."""
        in_force = [each.settings for each in ledger.non_replay_consumers()]
        listed, names = [x for x in in_force if x.name not in unlisted], ledger.producer_names
        # A kept subscription still receives its route, and has its own warning.
        kept = {path for paths in kept_subscriptions(ledger).values() for path in paths}
        outgoing = [
            (each, text)
            for each in in_force
            for text in ledger.revisions.rollouts.open_filters(each.name)
        ]
        # These values are replaced, never modified, so the comparison mostly ends at their identity.
        abandoned = names.abandoned.routes_by_name
        inputs = in_force, listed, routes, kept, outgoing, names.defined, abandoned
        if inputs != self._inputs:
            settled = {path: each for path, each in routes.items() if path not in kept}
            self._inputs = inputs
            self._warnings = (
                *_undefined_name_warnings(listed, routes, names.defined),
                *_unreceived_warnings(ledger, in_force, listed, settled, outgoing),
            )
        return self._warnings


def _unreceived_warnings(
    ledger: Ledger,
    in_force: Sequence[ConsumerSettings],
    listed: Sequence[ConsumerSettings],
    routes: Mapping[str, RouteShape],
    outgoing: Sequence[tuple[ConsumerSettings, FilterText]],
) -> Iterator[ConfigWarning]:
    def is_abandoned(name: str, path: str) -> bool:
        mask = ledger.producer_names.abandoned.routes_by_name.get(name, 0)
        return bool(mask & ledger.route_bitmask_for_paths([path]))

    found = find_unreceived(in_force, routes)
    # What only the old filter of a rollout passes becomes a dead letter, so it is not dropped.
    former = [*_with_filters(outgoing)] if found else []
    unkept = find_unreceived([*in_force, *former], routes) if former else found
    if dropped := [x for x in unkept if not found.get(x) or is_abandoned(*x)]:
        yield ConfigWarning(
            WarningKind.PRODUCER_WITHOUT_CONSUMER,
            "A producer has no consumer",
            f"no consumer selects {describe_producers(dropped)}, so those messages get 200 and reach nobody",
            "remove its credential, or let a consumer select it. To recover the messages, then run "
            "`crowd replay NAME --filtered`, or for a new consumer `crowd replay NAME --since TIME`. "
            "If dropping them is meant, add a table with only its exact name to a consumer's `exclude`, even if that has one",
        )
    if len(listed) < len(in_force) and (
        at_risk := find_unreceived(listed, routes).keys() - found.keys()
    ):
        yield ConfigWarning(
            WarningKind.PRODUCER_WITHOUT_CONSUMER,
            "A producer is about to lose its last consumer",
            f"only a consumer that a node's file no longer has selects {describe_producers(at_risk)}",
            "before you remove that consumer, remove the credential or let another consumer select it; "
            "otherwise those messages would get 200 and reach nobody",
        )


def _with_filters(
    pairs: Sequence[tuple[ConsumerSettings, FilterText]],
) -> Iterator[ConsumerSettings]:
    for consumer, text in pairs:
        with suppress(ValueError):  # the warning stays
            parsed = text.parse()
            yield replace(consumer, filter=parsed.only, exclude=parsed.unless)


def _undefined_name_warnings(
    consumers: Sequence[ConsumerSettings],
    routes: Mapping[str, RouteShape],
    defined: AbstractSet[str],
) -> Iterator[ConfigWarning]:
    if typos := list(misspellings(consumers, routes, defined)):
        more = len(typos) - NAMES_SHOWN_MAX
        yield ConfigWarning(
            WarningKind.UNDEFINED_PRODUCER,
            "A filter may misspell a producer",
            "; ".join(typos[:NAMES_SHOWN_MAX]) + (f"; and {more} more" if more > 0 else ""),
            "correct the name, remove it, or add its key. `crowd replay NAME --filtered` delivers what a filter has dropped",
        )
    if names := [each.name for each in consumers if passes_no_producer(each, routes)]:
        yield ConfigWarning(
            WarningKind.UNDEFINED_PRODUCER,
            "A filter selects only undefined producers",
            f"the filter of {abbreviate_names(names)} matches no producer that this node's file has on its routes",
            "if the file is outdated, load the current one. If the producer has left, remove the consumer. Otherwise correct the filter, and run "
            f"`crowd replay {names[0]} --filtered`",
        )
