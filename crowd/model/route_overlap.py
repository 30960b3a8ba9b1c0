"""Finds the routes that may share a path with a pattern, without comparing every pair."""

from __future__ import annotations

from collections import defaultdict
from itertools import takewhile
from typing import TYPE_CHECKING

from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable


def _literal_segments(route: str) -> list[tuple[int, str]]:
    """Return the depth and text of the literal segments before any ``<path:...>``."""
    segments = parse_route_pattern(route).rules[0].segments
    fixed = takewhile(lambda each: not each.spans_slashes, segments)
    return [(depth, each.shape.lower()) for depth, each in enumerate(fixed) if not each.variables]


class OverlapIndex:
    """Routes by their literal segments. A mask has one bit for each route."""

    def __init__(self, routes: Iterable[str]) -> None:
        self._routes = list(routes)
        self._by_depth: dict[int, int] = defaultdict(int)
        self._by_literal: dict[tuple[int, str], int] = defaultdict(int)
        for number, route in enumerate(self._routes):
            for depth, text in _literal_segments(route):
                self._by_depth[depth] |= 1 << number
                self._by_literal[depth, text] |= 1 << number

    def overlapping(self, *patterns: str) -> list[str]:
        """Return the routes whose literal segments contradict none of `patterns`, in order."""
        mask, found = (1 << len(self._routes)) - 1, []
        for pattern in patterns:
            for depth, text in _literal_segments(pattern):
                mask &= self._by_literal.get((depth, text), 0) | ~self._by_depth.get(depth, 0)
        while mask:
            found.append(self._routes[(mask & -mask).bit_length() - 1])
            mask &= mask - 1
        return found
