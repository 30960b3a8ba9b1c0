"""Warns of a filter in force whose producer is misspelled or gone. An edit may remove one, to revoke its key."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.producer_filters import passes_no_producer
from crowd.node.route_warnings import NAMES_SHOWN_MAX, abbreviate_names
from crowd.node.undefined_producers import misspellings

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping, Sequence
    from collections.abc import Set as AbstractSet

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger import Ledger
    from crowd.node.config_record import RouteShape


class ProducerWarnings:
    """Caches the warnings: every ``/readyz`` needs them, and they compare each filter with each producer."""

    def __init__(self) -> None:
        self._inputs: object = None
        self._warnings: tuple[ConfigWarning, ...] = ()

    def current(
        self, ledger: Ledger, routes: Mapping[str, RouteShape], unlisted: Container[str] = ()
    ) -> Sequence[ConfigWarning]:
        """Omit the `unlisted` consumers, for which this node's file has no table to correct."""
        in_force = (each.settings for each in ledger.non_replay_consumers())
        consumers = [each for each in in_force if each.name not in unlisted]
        # These values are replaced, never modified, so the comparison mostly ends at their identity.
        if (inputs := (consumers, routes, ledger.producer_names.defined)) != self._inputs:
            self._inputs, self._warnings = inputs, tuple(_find_warnings(*inputs))
        return self._warnings


def _find_warnings(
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
