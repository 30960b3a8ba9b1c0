"""Summary of a route's guards: the checks that can reject a request. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.options import SCRIPT_NAMES

if TYPE_CHECKING:
    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy


class RouteGuards(NamedTuple):
    """A route's guards, in a form that can be compared with another route's.

    `authentication` is None if there is none. `checks` includes it, but not ``allow_from``.
    """

    allow_from: tuple[str, ...] = ()
    authentication: object = None
    checks: tuple[object, ...] = ()

    @property
    def has_allowlist(self) -> bool:
        return bool(self.allow_from)

    @classmethod
    def of(cls, policy: AdmissionPolicy) -> RouteGuards:
        credentials = (policy.keys, policy.signature, policy.certificates, policy.jwt)
        authentication = (policy.require, credentials) if policy.requires_auth else None
        checks = (authentication, policy.cors, policy.rate, policy.content)
        present = tuple(each for each in checks if each is not None)
        return cls(policy.allow_from or (), authentication, present)

    def adds_to(self, other: RouteGuards) -> bool:
        return self.has_allowlist or any(each not in other.checks for each in self.checks)


def routes_lacking_a_guard(configuration: Configuration) -> list[str]:
    """Return the routes that admit requests which another route's guards might reject."""
    guards = {each.path: RouteGuards.of(each) for each in configuration.policies}
    # A stored route's guards do not apply to the reads that it proxies.
    applied = guards | {each.path: RouteGuards() for each in configuration.routes if each.upstream}
    lacking = []
    for route in (*configuration.routes, *configuration.pass_through):
        own = applied.get(route.path, RouteGuards())
        if any(path != route.path and each.adds_to(own) for path, each in guards.items()):
            lacking.append(route.path)
    return lacking


def allowed_script_names(configuration: Configuration) -> dict[str, list[bytes]]:
    """Return the ``script_names`` in effect, for each route that does not allow every value."""
    allowed: dict[str, list[bytes]] = {each: [] for each in routes_lacking_a_guard(configuration)}
    for policy in configuration.policies:
        if (listed := SCRIPT_NAMES.value_or_default(policy)) is not None:
            allowed[policy.path] = [each.encode() for each in listed]
    return {route: names for route, names in allowed.items() if b"*" not in names}
