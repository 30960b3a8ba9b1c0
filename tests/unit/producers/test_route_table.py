"""The route table chooses the same endpoint and variables as Werkzeug, Klein's own router."""

from __future__ import annotations

import random

import pytest
from werkzeug.exceptions import HTTPException
from werkzeug.routing import Map, Rule

from crowd.model.route_pattern import parse_route_pattern
from crowd.producers.route_table import Endpoint, RouteTable

SEGMENTS = ["a", "b", "1", "é", "a.b", "<{}>", "<{}>", "<string:{}>"] * 2 + [
    "<int:{}>", "<int(max=5):{}>", "<any(a,c):{}>", "<{}>.b", "a<{}>", "<path:{}>", "<string(length=1):{}>",
]  # fmt: skip
RULE_ENDS = ["", "", "/", "/<path:rest>"]
RULE_METHODS = [["POST"], ["POST", "PUT"], ["GET", "HEAD"], ["PURGE"], None]
PATH_SEGMENTS = ["a", "b", "1", "c"] * 4 + ["a.b", "é", "7", "ab", " "]
METHODS = ["POST"] * 6 + ["PUT", "GET", "HEAD", "PURGE", "LINK"]


def random_route(rng):
    path = "".join(f"/{rng.choice(SEGMENTS).format(f'v{at}')}" for at in range(rng.randrange(4)))
    return path + rng.choice(RULE_ENDS) or "/", rng.choice(RULE_METHODS)


def werkzeug_router(routes):
    rules, prefixes = [], []
    for number, (path, methods) in enumerate(routes):
        rules.append(Rule(path, endpoint=str(number), methods=methods))
        prefix, wildcard, name = path.rpartition("<path:")
        if (
            wildcard and prefix.endswith("/") and name.endswith(">")
        ):  # it matches the bare prefix too
            prefixes.append(Rule(prefix, endpoint=str(number), methods=methods))
    return Map(rules + prefixes, strict_slashes=False, merge_slashes=False).bind("")


@pytest.mark.parametrize("seed", range(4))
def test_table_agrees_with_werkzeug_on_random_routes(seed):
    rng, matched = random.Random(seed), 0
    for _ in range(40):
        routes = [random_route(rng) for _ in range(rng.randint(1, 12))]
        werkzeug = werkzeug_router(routes)
        table = RouteTable(
            [
                Endpoint(
                    str(number),
                    parse_route_pattern(path),
                    methods and frozenset(map(str.encode, methods)),
                )
                for number, (path, methods) in enumerate(routes)
            ]
        )
        for _ in range(120):
            path = "".join(f"/{rng.choice(PATH_SEGMENTS)}" for _ in range(rng.randrange(5)))
            method, path = rng.choice(METHODS), path + rng.choice(["", "", "/"]) or "/"
            found = table.find(method.encode(), path)
            try:
                name, variables = werkzeug.match(path, method)
            except HTTPException:
                assert found is None, (routes, method, path)
                continue
            assert found is not None, (routes, method, path)
            assert found.name == name, (routes, method, path)
            assert found.pattern.variables(path) == {k: str(v) for k, v in variables.items()}
            matched += 1
    assert matched > 1_000


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize(
    ("route", "path"), [("/", "/"), ("/a/", "/a/"), ("/a/", "/a"), ("/<x>/", "/a")]
)
def test_route_precedes_the_bare_prefix_of_a_wildcard_in_any_order(route, path, step):
    routes = [f"{route}<path:rest>", route][::step]
    table = RouteTable([Endpoint(each, parse_route_pattern(each), None) for each in routes])
    assert table.find(b"POST", path).name == route
