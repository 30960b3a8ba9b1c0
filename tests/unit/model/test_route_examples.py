"""Two patterns that share a path have an example of it, on which the checks of an edit rely."""

from __future__ import annotations

from itertools import product

from crowd.config.loader import from_text
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.dry_run import build_matcher
from crowd.producers.guard_gaps import open_routes_within
from tests.unit.node.test_grants import CONVERTERS, KEY, route


def test_patterns_overlap_exactly_if_they_share_a_path():
    patterns, paths = CONVERTERS
    for pair in product([*patterns, "/a", "/"], repeat=2):
        own, other = map(parse_route_pattern, pair)
        shared = any(own.covers(x) and other.covers(x) for x in f"{paths} / /b/edit".split())
        assert own.overlaps(other) == shared, pair


def test_check_finds_an_open_route_that_crosses_a_guarded_one():
    guarded, crossing = "/<path:page>/edit", "/wiki/<path:rest>"
    matcher = build_matcher(from_text(route(guarded, KEY) + route(crossing), "test"))
    assert open_routes_within(matcher, guarded, [crossing]) == [crossing]
