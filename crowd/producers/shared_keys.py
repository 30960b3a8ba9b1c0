"""Decides whose idempotency keys are replaced on their way to an API (`crowd.model.key_scope`).

The first of these decides for a route:

1. Its ``keep_idempotency_keys``, which no other table affects.
2. What a reload inherited from the previous file. This lasts until the node restarts.
3. The rule of crowd 0.4.0: keys are replaced if several producers can reach the same API.

A change between two attempts makes the API process a request twice, and the third rule changes with
unrelated edits. So a reload does not apply such a change, and the operator has time to declare (1).
For example, when ``kiosk`` joins ``shop``, only the keys of ``kiosk`` are replaced.

Invariant: unless the file declares it, no two producers keep their keys at one API.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from msgspec.structs import replace

from crowd.model.header_classes import is_idempotency_key
from crowd.model.url_spelling import normalized_origin, normalized_url

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.config.settings import ConsumerSettings

type KeptKeys = dict[str, dict[str, bool]]
"""By route path and producer name: whether the producer's keys reach the API unchanged."""


def kept_keys(configuration: Configuration) -> KeptKeys:
    """Return the decision for each producer. Users of a JWT are omitted: theirs is always no."""
    producers = {each.path: each.producer_names for each in configuration.policies}
    apis = _shared_apis(configuration, producers, configuration.consumer_settings, normalized_url)
    shared = {path for paths, _ in apis for path in paths}
    decisions = {}
    for policy in configuration.policies:
        path, kept = policy.path, policy.keep_idempotency_keys
        if not producers[path] or (policy.jwt and policy.require == "all"):
            continue
        if kept is None:
            kept = configuration.inherited_kept_keys.get(path)
        if kept is None:
            kept = () if path in shared else tuple(producers[path])
        decisions[path] = {name: name in kept for name in sorted(producers[path])}
    return decisions


def producers_with_replaced_keys(decisions: KeptKeys, path: str) -> frozenset[str]:
    return frozenset(name for name, is_kept in decisions.get(path, {}).items() if not is_kept)


def inherit_kept_keys(old: Configuration, new: Configuration) -> Configuration:
    """Return `new` with the decisions of `old` for its producers, where `new` declares none."""
    before, after = kept_keys(old), kept_keys(new)
    changed = undeclared_changes(before, new)
    inherited = {
        path: tuple(name for name in after[path] if before[path].get(name, False))
        for path in changed
    }
    # If the edit joins two producers that both kept their keys, one could suppress the other's write.
    for paths, _ in colliding_producers(replace(new, inherited_kept_keys=inherited)):
        inherited = {
            path: names for path, names in inherited.items() if not (names and path in paths)
        }
    return replace(new, inherited_kept_keys=inherited)


def undeclared_changes(before: KeptKeys, configuration: Configuration) -> KeptKeys:
    """Return the decisions that differ from `before`, on the routes that declare none."""
    changes = changed_decisions(before, kept_keys(configuration))
    undeclared = {x.path for x in configuration.policies if x.keep_idempotency_keys is None}
    return {path: changed for path, changed in changes.items() if path in undeclared}


def changed_decisions(before: KeptKeys, after: KeptKeys) -> KeptKeys:
    """Return the decisions in `after` that differ from those for the same producer in `before`."""
    changes = {}
    for path, new in after.items():
        old = before.get(path, {})
        if changed := {name: kept for name, kept in new.items() if old.get(name, kept) != kept}:
            changes[path] = changed
    return changes


def colliding_producers(
    configuration: Configuration, consumers: Iterable[ConsumerSettings] | None = None,
    *, by_host: bool = False,
) -> Iterator[tuple[set[str], set[str]]]:  # fmt: skip
    """Yield the routes and the producers of each API at which several producers keep their keys.

    `consumers` replace those of the file. With `by_host`, all paths of a host count as one API.
    """
    keepers = {
        path: {name for name, is_kept in decisions.items() if is_kept}
        for path, decisions in kept_keys(configuration).items()
    }
    consumers = configuration.consumer_settings if consumers is None else consumers
    receivers = filter(_may_receive_keys, consumers)
    return _shared_apis(
        configuration, keepers, receivers, normalized_origin if by_host else normalized_url
    )


def open_route_collisions(configuration: Configuration) -> dict[str, set[str]]:
    """Map each route that keeps keys without declaring it to the open routes of the same API."""
    decisions, policies = kept_keys(configuration), configuration.policies
    writable = {x.path for x in (*configuration.routes, *configuration.pass_through) if x.methods}
    open_paths = writable - {x.path for x in policies if x.requires_auth}
    undeclared = writable & {x.path for x in policies if x.keep_idempotency_keys is None}
    keeping = {path for path in undeclared if any(decisions.get(path, {}).values())}
    # A queue or table gets the client's own key, whatever the route declares.
    apis = (x for x in configuration.consumer_settings if x.is_http)
    collisions: defaultdict[str, set[str]] = defaultdict(set)
    for paths in _routes_of_each_api(
        configuration, filter(_may_receive_keys, apis), normalized_url
    ):
        if rivals := paths & open_paths:
            for path in paths & keeping:
                collisions[path] |= rivals
    return collisions


def _may_receive_keys(consumer: ConsumerSettings) -> bool:
    names = consumer.forward_headers
    return names is None or any(is_idempotency_key(each.encode()) for each in names)


def _routes_of_each_api(
    configuration: Configuration,
    consumers: Iterable[ConsumerSettings],
    api_of: Callable[[str], str],
) -> Iterable[set[str]]:
    stored = [each.path for each in configuration.routes]
    paths_by_url: defaultdict[str, set[str]] = defaultdict(set)
    for consumer in consumers:
        paths_by_url[api_of(consumer.url)].update(consumer.subscribed_paths(stored))
    for route in configuration.pass_through:
        paths_by_url[api_of(route.upstream or "")].add(route.path)
    return paths_by_url.values()


def _shared_apis(
    configuration: Configuration, producers: Mapping[str, set[str]],
    consumers: Iterable[ConsumerSettings], api_of: Callable[[str], str],
) -> Iterator[tuple[set[str], set[str]]]:  # fmt: skip
    """Yield the routes and the producers of each API that several of `producers` can reach."""
    apis = _routes_of_each_api(configuration, consumers, api_of)
    # A route also counts alone, because its consumer may be defined outside this file.
    for paths in (*apis, *({path} for path in producers)):
        names = {name for path in paths for name in producers.get(path, ())}
        if len(names) > 1:
            yield paths, names
