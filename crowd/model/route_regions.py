"""Finds the routes that match all of a *region*: the paths of one pattern, or those that two share. No I/O.

In doubt, two patterns overlap, and neither contains the other.
"""

from __future__ import annotations

import re
from functools import lru_cache
from itertools import product
from typing import TYPE_CHECKING, Final

from crowd.model.route_pattern import PatternSegment, parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Sequence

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
        if _may_overlap(form[0], form[-1])
    ]


def _may_overlap(own: _Segments, other: _Segments) -> bool:
    for depth, (first, second) in enumerate(zip(own, other, strict=False)):
        if first.spans_slashes or second.spans_slashes:
            return _may_share_text(_joined(own[depth:]), _joined(other[depth:]))
        if not _may_share_text(first, second):
            return False
    return len(own) == len(other)


def _may_share_text(first: PatternSegment, second: PatternSegment) -> bool:
    for own, other in ((first, second), (second, first)):
        if texts := _all_texts(own):
            return any(_matches(other, each) for each in texts)
    starts, ends = (
        sorted((x if isinstance(x, str) else "" for x in (first.tokens[n], second.tokens[n])), key=len)
        for n in (0, -1)
    )  # fmt: skip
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
    texts = _all_texts(_joined(rest) if own.spans_slashes else rest[0])
    return bool(texts) and all(_matches(own, each) for each in texts)


def _spans(segments: _Segments) -> bool:
    return bool(segments) and segments[-1].spans_slashes


def _joined(segments: _Segments) -> PatternSegment:
    """Join the rest of a pattern, without its trailing slash."""
    tokens = tuple(token for each in segments for token in ("/", *each.tokens))
    return PatternSegment(tokens[1 : -1 if tokens[-1] == "/" else None])


def _all_texts(segment: PatternSegment) -> list[str]:
    """Return none unless the segment is a literal, or has one variable, whose converter is ``any``."""
    if len(segment.variables) > 1:
        return []
    choices = (
        [x] if isinstance(x, str) else getattr(x.converter, "items", ()) for x in segment.tokens
    )
    return ["".join(each) for each in product(*choices)]


def _matches(segment: PatternSegment, text: str) -> bool:
    if not segment.variables:
        return segment.shape == text
    tokens = _joined([segment]).tokens
    regex = "".join(
        re.escape(x) if isinstance(x, str) else f"(?:{x.converter.regex})" for x in tokens
    )
    return re.fullmatch(regex, text) is not None
