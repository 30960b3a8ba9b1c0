"""The kinds of checks that precede each *use* of a route, which is one of its methods. No I/O.

A use also has the checks of the more specific routes that take some of its requests. So whenever an
edit puts a check before a request, the use that served it either gains a check or disappears.
``test_access_rules.py`` compares that with the router. `crowd.config.access_rules` logs digests of
these texts, so they must never change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.policy import ANY_METHOD
from crowd.config.route_methods import ALL_METHODS, USUAL_METHODS, MethodTable
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from crowd.config.loader import Configuration
    from crowd.model.route_overlap import OverlapIndex

CREDENTIAL: Final = "credential"
ADDRESS: Final = "allow_from"


def use_name(path: str, method: str) -> str:
    return (
        f"use {method if method in USUAL_METHODS else ANY_METHOD} {parse_route_pattern(path).shape}"
    )


class RouteUses:
    def __init__(self, config: Configuration) -> None:
        table = self.table = MethodTable(config)
        self._allowlisted = {each.path for each in config.policies if each.allow_from}
        self.checks: dict[str, set[str]] = {}
        self.routes: dict[str, set[str]] = {}
        """Both are by `use_name`, and by "NAME without CHECK" for each check that a use lacks."""
        for each in (*config.routes, *config.pass_through):
            for method, route in table.first_serving(table.of_same_shape(each.path)).items():
                name = use_name(route, method)
                self.checks.setdefault(name, set()).update(self._own_checks(route, method))
                self.routes.setdefault(name, set()).add(route)
        # These get the checks of more specific routes, and disappear once the use has its own.
        for name, checks in list(self.checks.items()):
            for lacking in (
                f"{name} without {x}" for x in (ADDRESS, CREDENTIAL) if x not in checks
            ):
                self.checks[lacking], self.routes[lacking] = set(), self.routes[name]
        for policy in config.policies:
            for method in table.first_serving([policy.path]) if policy.requires_auth else ():
                self._add_to_fallbacks(policy.path, method, CREDENTIAL)
            for method in ALL_METHODS if policy.allow_from else ():
                self._add_to_fallbacks(policy.path, method, ADDRESS)

    def _own_checks(self, route: str, method: str) -> set[str]:
        found = {ADDRESS} if route in self._allowlisted else set()
        return found if self.table.is_open(route, method) else found | {CREDENTIAL}

    def _add_to_fallbacks(self, path: str, method: str, check: str) -> None:
        """Continue past a fallback without the check, because that may be as new as `path`."""
        if check not in self._own_checks(path, method):
            return
        own, is_served = parse_route_pattern(path), self.table.serves(path, method)
        text = f"{check} {method} {own.shape}"
        for chain in self.table.fallback_chains(path):
            for each in (x for x in chain if self.table.serves(x, method)):
                if not is_served and parse_route_pattern(each).specificity == own.specificity:
                    break  # ``allow_from`` guards the other methods only of less specific routes
                checks = self.checks.get(f"{use_name(each, method)} without {check}")
                if checks is None:
                    break
                checks.add(text)

    def is_taken(self, path: str, method: str, newly_guarded: OverlapIndex) -> bool:
        """Return whether a check precedes some requests of a use that the file lacks.

        A more specific route counts only if its check is new, because `path` never had its requests.
        """
        table, own = self.table, parse_route_pattern(path)
        if any(self._own_checks(each, method) for each in table.serving(path, method)):
            return True
        chains = table.of_same_shape(path), *table.fallback_chains(path)
        if not all(map(self._allowlisted.isdisjoint, chains)):
            return True
        rivals = map(parse_route_pattern, newly_guarded.overlapping(path))
        return any(x.specificity < own.specificity and own.overlaps(x) for x in rivals)
