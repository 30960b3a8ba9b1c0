"""After any edit, the reported moves include every request that the router gives to another route."""

from __future__ import annotations

import random
from itertools import islice, product

import pytest
from werkzeug.exceptions import HTTPException

from crowd.config.loader import from_text
from crowd.config.route_methods import served_methods
from crowd.model.errors import ConfigurationError
from crowd.model.request_path import BadPathError
from crowd.model.route_order import contending_routes
from crowd.node.dry_run import build_matcher
from crowd.node.route_edits import route_shapes
from crowd.node.route_moves import Move, route_moves
from tests.unit.config.test_route_methods import KINDS
from tests.unit.node.test_grants import KEY, route

PLAIN = (
    [
        "/",
        "/a",
        "/a/",
        "/a/b",
        "/a/<x>",
        "/a/<y>",
        "/<t>/b",
        "/<t>",
        "/a/<path:rest>",
        "/<path:rest>",
    ],
    "/ /a /a/ /z /z/ /a/b /a/b/ /a/z /a/z/ /z/b /z/z /a/b/z",
)
CONVERTERS = (
    [
        "/a/<int:n>", "/a/1", "/a/<x>", "/<any(a,b):t>/<x>", "/<any(b,c):t>/1", "/a/<x>.json",
        "/a/v<x>", "/<path:p>/edit", "/a/<path:rest>", "/<path:rest>",
    ],
    "/a /a/1 /a/2 /a/z /b/1 /b/z /b/edit /c/1 /a/z.json /a/vz /a/vz.json /a/edit /a/z/edit /a/z/z /z/edit /z",
)  # fmt: skip
CHECKS = ("", "", "", KEY, 'rate = "9/s"\n')
METHODS = ("", "", 'methods = ["POST"]\n', 'methods = ["PUT", "GET"]\n', "methods = []\n")


def random_files(patterns, rng):
    """Each differs from the last in up to two routes, which may also change their place."""
    tables = {}
    while True:
        new = dict(tables)
        for path in rng.sample(patterns, rng.randint(1, 2)):
            if rng.random() < 0.6:
                new.pop(path, None)
            if rng.random() < 0.6:
                new[path] = rng.choice(KINDS) + rng.choice(METHODS) + rng.choice(CHECKS)
        try:
            config = from_text("".join(route(*each) for each in new.items()), "test")
        except ConfigurationError:
            continue
        if new:
            tables = new
            yield config


def routes_by_request(config, paths):
    """Ask the router for each request's route, and whether that stores it."""
    matcher, stored, found = build_matcher(config), {x.path for x in config.routes}, {}
    for method, path in product(("GET", "POST", "PUT", "DELETE", "PURGE"), paths.split()):
        try:
            match = matcher.match(method.encode(), path.encode())
        except BadPathError, HTTPException:
            continue
        found[method, path] = match.route, match.endpoint in stored
    return found


def compare_with_router(patterns, paths, count, seed=1):
    """Return the numbers of real moves, of missed ones, and of reported ones without a request."""
    files, real, missed, needless = random_files(patterns, random.Random(seed)), 0, [], []
    old = next(files)
    before = routes_by_request(old, paths)
    for _ in range(count):
        new = next(files)
        after = routes_by_request(new, paths)
        changed = ((before[x], after[x]) for x in before.keys() & after.keys())
        expected = {Move(a, b, was, now) for (a, was), (b, now) in changed if a != b}
        moves = route_moves(route_shapes(old), route_shapes(new))
        found = {each for path in route_shapes(old) for each in moves.leaving(path)}
        real += len(expected)
        missed += expected - found
        needless += found - expected
        old, before = new, after
    return real, missed, needless


@pytest.mark.parametrize("count", [40, pytest.param(400, marks=pytest.mark.long)])
@pytest.mark.parametrize("routes", [PLAIN, CONVERTERS], ids=["plain", "converters"])
def test_no_move_is_missed_and_few_are_needless(routes, count):
    real, missed, needless = compare_with_router(*routes, count)
    assert missed == []
    assert len(needless) < real / 20


def test_unchanged_file_moves_nothing():
    shapes = route_shapes(from_text("".join(map(route, PLAIN[0])), "test"))
    assert not any(map(route_moves(shapes, dict(shapes)).leaving, shapes))


@pytest.mark.parametrize("routes", [PLAIN, CONVERTERS], ids=["plain", "converters"])
def test_routers_choice_is_among_the_contending_routes(routes):
    """Delivery finds a stored request's route without the file's order and guards."""
    patterns, paths = routes
    counts = []
    for config in islice(random_files(patterns, random.Random(2)), 40):
        shapes = route_shapes(config)
        for (method, path), (chosen, _) in routes_by_request(config, f"{paths} /A /A/b").items():
            served = {x: served_methods(each) for x, each in shapes.items()}
            allowing = [x for x, each in served.items() if each is None or method in each]
            contending = contending_routes(sorted(allowing), path)
            assert chosen in contending, (method, path, [*shapes])
            counts.append(len(contending))
    assert counts.count(1) > 0.7 * len(counts)
