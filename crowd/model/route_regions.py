"""Finds the routes that match all of a *region*: the paths of one pattern, or those that two share. No I/O.

In doubt, two patterns overlap, and neither contains the other.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Final

from crowd.model.route_pattern import PatternSegment, join_segments, parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    _Segments = Sequence[PatternSegment]

_ANY_SEGMENT: Final = parse_route_pattern("/<x>").rules[0].segments[0].shape
_ANY_REST: Final = parse_route_pattern("/<path:x>").rules[0].segments[0].shape


@lru_cache(maxsize=16_384)
def matching_rules(
    region: tuple[str, ...], routes: tuple[str, ...]
) -> list[tuple[tuple[str, int], ...]]:
    """Return, for each form of the region's paths, the `routes` that match it, with the index of their rule."""
    forms = product(*([x.segments for x in parse_route_pattern(each).rules] for each in region))
    return [
        tuple(
            (path, index)
            for path in routes
            for index, rule in enumerate(parse_route_pattern(path).rules)
            if _contains(rule.segments, form)
        )
        for form in forms
        if _may_overlap(form[0], form[-1], _may_share_text)
    ]


def may_share_path(route: str, other: str) -> bool:
    """Return whether both patterns may match one path as it is written."""
    pairs = product(*(parse_route_pattern(each).rules for each in (route, other)))
    return any(_may_overlap(x.segments, y.segments, _may_share_exact_text) for x, y in pairs)


def _may_overlap(
    own: _Segments, other: _Segments, may_share: Callable[[PatternSegment, PatternSegment], bool]
) -> bool:
    for depth, (first, second) in enumerate(zip(own, other, strict=False)):
        if first.spans_slashes or second.spans_slashes:
            return may_share(join_segments(own[depth:]), join_segments(other[depth:]))
        if not may_share(first, second):
            return False
    return len(own) == len(other)


def _may_share_exact_text(first: PatternSegment, second: PatternSegment) -> bool:
    pairs = [(first, second)]
    if not (first.last.spans_slashes or second.last.spans_slashes):
        pairs.append((first.last, second.last))
    return all(
        _may_share_text(x, y) and not (x.lacks_characters_of(y) or y.lacks_characters_of(x))
        for x, y in pairs
    )


def _may_share_text(first: PatternSegment, second: PatternSegment) -> bool:
    """Let a number be any text, because a guard on ``<int:n>`` also covers ``7abc``."""
    for own, other in ((first, second), (second, first)):
        if texts := own.all_texts:
            return any(other.matches(each) for each in texts)
    starts, ends = (sorted(x, key=len) for x in zip(first.affixes, second.affixes, strict=True))
    return starts[1].startswith(starts[0]) and ends[1].endswith(ends[0])


def _contains(rule: _Segments, form: Sequence[_Segments]) -> bool:
    if any(rule is each for each in form):
        return True
    for depth, own in enumerate(rule):
        if not any(_covers(own, each[depth:]) for each in form if depth < len(each)):
            return False
    return _spans(rule) or any(len(each) == len(rule) and not _spans(each) for each in form)


def _covers(own: PatternSegment, rest: _Segments) -> bool:
    if own.shape == _ANY_REST or (own.shape == _ANY_SEGMENT and not rest[0].spans_slashes):
        return True
    if (own.shape, own.ranges) == (rest[0].shape, rest[0].ranges):
        return True
    texts = (join_segments(rest) if own.spans_slashes else rest[0]).all_texts
    return bool(texts) and all(own.matches(each) for each in texts)


def _spans(segments: _Segments) -> bool:
    return bool(segments) and segments[-1].spans_slashes
