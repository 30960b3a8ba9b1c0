"""Two patterns that share a path have an example of it, on which the checks of an edit rely."""

from __future__ import annotations

from itertools import product
from uuid import UUID

import pytest

from crowd.config.loader import from_text
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import may_share_path
from crowd.node.dry_run import build_matcher
from crowd.producers.guard_gaps import open_routes_within
from tests.unit.node.test_grants import CONVERTERS, KEY, route


def test_patterns_overlap_exactly_if_they_share_a_path():
    patterns, paths = CONVERTERS
    for pair in product([*patterns, "/a", "/"], repeat=2):
        own, other = map(parse_route_pattern, pair)
        shared = any(own.covers(x) and other.covers(x) for x in f"{paths} / /b/edit".split())
        assert may_share_path(*pair) == shared, pair
        examples = own.example_path(other), own.example_path(), other.example_path()
        assert any(own.covers(x) and other.covers(x) for x in examples) == shared, pair


def test_no_shared_segment_is_missed():
    segments = (
        "a 1 <x> <int:n> <int(min=3):n> <int(signed=True):n> <float:f> <uuid:u> v<x> <x>.json <x>-<y> <x>.<y> "
        "-<x> v<int:n> <int:n>.json <any(a,b):t> <string(length=2):s> <path:p> <path:p>/7 <int:n>/<path:p>"
    )
    texts = (
        f"a b 1 7 77 -7 1.5 v1 v- v.json 1.json a-b.c v-b.json -a.json -a-b.c 7/7 {UUID(int=10)}"
    )
    for pair in product([f"/{each}" for each in segments.split()], repeat=2):
        patterns = [*map(parse_route_pattern, pair)]
        if any(all(each.covers(f"/{x}") for each in patterns) for x in texts.split()):
            assert may_share_path(*pair), pair


@pytest.mark.parametrize("other", ["/a/<uuid:u>", "/a/<float:f>", "/a/<x>.json", "/<path:p>/a"])
def test_number_shares_no_path_with_other_text(other):
    assert not may_share_path("/a/<int:n>", other)


def test_check_finds_an_open_route_that_crosses_a_guarded_one():
    guarded, crossing = "/<path:page>/edit", "/wiki/<path:rest>"
    matcher = build_matcher(from_text(route(guarded, KEY) + route(crossing), "test"))
    assert open_routes_within(matcher, guarded, [crossing]) == [crossing]
