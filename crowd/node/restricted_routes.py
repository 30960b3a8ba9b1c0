"""Finds the routes on which a file admits less than an earlier one. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.restrictions import AUTHENTICATION, CONTENT, added_restrictions
from crowd.config.stored_values import has_producers
from crowd.model.message_filter import conditions_for_producer
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.producer_filters import ANONYMOUS
from crowd.node.selector_edits import routes_and_predecessors

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.route_checks import RouteChecks
    from crowd.node.config_record import FileDigests

_NARROWER_PATH: Final = "a narrower path"
_UNKNOWN: Final = "settings that this node has no record of"
_NEW_NAMES_MAX: Final = 8
"""Added routes that a removed one is compared with."""


class RestrictedRoute(NamedTuple):
    old_path: str
    path: str
    """The route that now has its requests."""
    options: set[str]
    revoked: set[str]
    """The producers that lose a credential."""

    def options_for(self, consumer: ConsumerSettings) -> set[str]:
        is_subscribed = consumer.subscribes_to(self.path)
        return self.selected_by(consumer) if is_subscribed else set()

    def selected_by(self, consumer: ConsumerSettings) -> set[str]:
        """Return the options that reject something which the consumer's filter would pass."""
        return self.options | {AUTHENTICATION for _ in self.selected_producers(consumer)}

    def selected_producers(self, consumer: ConsumerSettings) -> set[str]:
        return {each for each in self.revoked if _may_get(consumer, each)}


def restricted_routes(
    previous: FileDigests, own: FileDigests, config: Configuration
) -> list[RestrictedRoute]:
    """`own` has the digests of `config`."""
    old, new = previous.restrictions.keys(), own.restrictions.keys()
    pairs = [
        (x, route.path) for route, x in routes_and_predecessors(config, previous.routes) if x in old
    ]
    replaced = {old_path for old_path, path in pairs if path not in old}
    removed, added = old - new - replaced, sorted(new - old)[:_NEW_NAMES_MAX]
    found = [_compare(previous, own, *each) for each in pairs]
    for each in found:
        ranks = [parse_route_pattern(x).specificity for x in (each.path, each.old_path)]
        if each.old_path not in new and ranks[0] < ranks[1]:
            each.options.add(_NARROWER_PATH)
    for path in sorted(removed):
        # Any new route may be its new name.
        renames = [_compare(previous, own, path, each) for each in added]
        if all(each.options or each.revoked for each in renames):
            found += renames
    return [each for each in found if each.options or each.revoked]


def possibly_restricted_routes(old: RouteChecks, new: RouteChecks) -> Iterator[RestrictedRoute]:
    kept = dict(new.credentials)
    revoked = {name for each, name in old.credentials if each not in kept}
    for path, layout in old.layouts.items():
        options = set() if new.layouts.get(path, layout) == layout else {_UNKNOWN}
        yield RestrictedRoute(path, path, options, revoked if has_producers(layout) else set())


def may_restrict_content(options: set[str]) -> bool:
    return not options.isdisjoint({*CONTENT, _UNKNOWN})


def unknown_restrictions(paths: Iterable[str]) -> list[RestrictedRoute]:
    return [RestrictedRoute(each, each, {_UNKNOWN}, set()) for each in paths]


def relaxed_routes(previous: FileDigests, own: FileDigests) -> list[RestrictedRoute]:
    """Return what only `previous` rejects or omits. Any other schema counts."""
    found = (_compare(own, previous, x, x) for x in own.restrictions if x in previous.restrictions)
    return [each for each in found if each.options or each.revoked]


def _compare(previous: FileDigests, own: FileDigests, old_path: str, path: str) -> RestrictedRoute:
    options = added_restrictions(previous.restrictions[old_path], own.restrictions[path])
    old, new = previous.routes[old_path].message, own.routes[path].message
    revoked = set()
    if old and new and new.producers:
        producers = old.producers or ANONYMOUS
        revoked = {name for each, name in producers.items() if each not in new.producers}
    return RestrictedRoute(old_path, path, options, revoked)


def _may_get(consumer: ConsumerSettings, producer: str) -> bool:
    is_excluded = () in conditions_for_producer(consumer.exclude or (), producer)
    return not is_excluded and bool(conditions_for_producer(consumer.filter or ((),), producer))
