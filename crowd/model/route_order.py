"""The order in which routes get a request, which is that of Werkzeug, Klein's router. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from crowd.model.route_pattern import PathRule, Rank, RoutePattern

_END_RANKS: Final = (((-2,), (-1,)), ((2,), (-1,)))
"""The rank of a pattern's end, by whether the path and then the pattern has a trailing slash.
A further segment ranks 0 or 1.
"""


def tie_breakers(patterns: Iterable[RoutePattern]) -> Iterator[list[list[int]]]:
    """Yield, for each rule of a pattern, the places of its segments and its end among those of equal rank.

    The first to appear has place 0.
    """
    rivals: dict[object, dict[object, int]] = {}

    def place(group: object, own: object) -> int:
        places = rivals.setdefault(group, {})
        return places.setdefault(own, len(places))

    def places_of(rule: PathRule, number: int) -> list[int]:
        shapes = tuple(each.shape for each in rule.segments)
        places = [
            place((shapes[:depth], each.rank), shapes[depth]) if each.variables else 0
            for depth, each in enumerate(rule.segments)
        ]
        return [*places, place((shapes, rule.has_trailing_slash), number)]

    for number, pattern in enumerate(patterns):
        yield [places_of(each, number) for each in pattern.rules]


def precedence(rule: PathRule, places: Sequence[int], *, path_has_slash: bool) -> list[Rank]:
    """Return a sort key. Of the rules that match a path, the lowest gets it."""
    end = (*_END_RANKS[path_has_slash][rule.has_trailing_slash], rule.is_bare_prefix)
    ranks = *(each.rank for each in rule.segments), end
    return [(*rank, place) for rank, place in zip(ranks, places, strict=True)]


def contending_routes(routes: Iterable[str], path: str) -> list[str]:
    """Return the patterns that may get a decoded `path`, starting with the most specific.

    This is for a caller without the file, whose order and guards also decide: ``/a/`` belongs to
    ``/a/<path:rest>``, unless ``/a`` has a further check. A check moves it only to a more specific route.
    """
    patterns = {each: parse_route_pattern(each) for each in routes}
    ranks = {
        x: each.specificity for x, each in patterns.items() if each.variables(path) is not None
    }
    return [
        route
        for route in sorted(ranks, key=ranks.__getitem__)
        if not any(
            ranks[x] <= ranks[route] and precedes(x, route, path) for x in ranks if x != route
        )
    ]


def precedes(first: str, second: str, path: str) -> bool:
    """Return whether a decoded `path` gets to `first` before `second`, in any order of a file without guards."""
    patterns = parse_route_pattern(first), parse_route_pattern(second)
    rules = [each.accepting_rules(path) for each in patterns]
    if not all(rules):
        return bool(rules[0])
    has_slash = path.endswith("/")
    # Ties go to the earlier route, so `first` comes last.
    places = [*tie_breakers(patterns[::-1])][::-1]
    own, other = (
        min(precedence(pattern.rules[i], at[i], path_has_slash=has_slash) for i in indexes)
        for pattern, at, indexes in zip(patterns, places, rules, strict=True)
    )
    return own < other
