"""Finds the routes whose producers' idempotency keys could collide at an API.

See `crowd.model.key_scope`. An API that has only one producer receives its keys unchanged.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.config.policy import AdmissionPolicy


def routes_sharing_keys(configuration: Configuration) -> set[str]:
    """Return the paths of the routes that lead to a URL which several producers can reach."""
    stored = [each.path for each in configuration.routes]
    paths_by_url: defaultdict[str | None, set[str]] = defaultdict(set)
    for consumer in configuration.consumers:
        paths_by_url[consumer.url].update(consumer.routes or stored)
    for route in configuration.pass_through:
        paths_by_url[route.upstream].add(route.path)
    producers = {each.path: _producer_names(each) for each in configuration.policies}
    # A route also counts alone, because its consumer may be defined outside this file.
    shared = {path for path, names in producers.items() if len(names) > 1}
    for paths in paths_by_url.values():
        if len({name for path in paths for name in producers.get(path, ())}) > 1:
            shared |= paths
    return shared


def _producer_names(policy: AdmissionPolicy) -> set[str]:
    methods = (
        {each.name for each in policy.keys},
        {each.name for each in policy.certificates},
        {policy.signature.name} if policy.signature else set(),
    )
    if policy.require == "any":
        return set().union(*methods)
    return next(filter(None, methods), set())  # the first method names the producer
