"""`MethodTable` agrees with the router on which methods need no credential."""

from __future__ import annotations

import json
import random

from crowd.config.loader import from_text
from crowd.model.errors import ConfigurationError
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.dry_run import find_guard_gaps
from crowd.node.opened_methods import open_methods_of

PATHS = ["/a/b", "/a/<x>", "/a/<y>", "/a/<path:rest>", "/<path:rest>", "/c"]
METHODS = ["GET", "HEAD", "OPTIONS", "POST", "PUT", "DELETE"]
UPSTREAM = 'upstream = "http://api"\n'
KINDS = [
    "",
    f'reads = "proxy"\n{UPSTREAM}',
    f"store = false\n{UPSTREAM}",
    f'store = false\nreads = "refuse"\n{UPSTREAM}',
]
KEY = f'key = [{{ name = "a", sha256 = "{"1" * 64}" }}]\n'


def rank(path):
    return parse_route_pattern(path).specificity


def random_route(path, rng):
    methods = f"methods = {json.dumps(rng.sample(METHODS, rng.randint(1, 2)))}\n"
    options = (rng.choice(each) for each in (KINDS, ["", methods], ["", KEY]))
    return f'[[route]]\npath = "{path}"\n{"".join(options)}'


def test_open_methods_are_those_of_the_router():
    rng, with_open_methods = random.Random(1), 0
    for _ in range(600):
        text = "".join(random_route(each, rng) for each in rng.sample(PATHS, rng.randint(1, 4)))
        try:
            config = from_text(text, "test")
        except ConfigurationError:
            continue
        expected = find_guard_gaps(config).open_methods
        with_open_methods += bool(expected)
        for path, routes in open_methods_of(config).items():
            found = {method for method, route in routes.items() if route}
            # The router also reports more specific routes, and may answer a preflight itself.
            actual = {x for x, by in expected.get(path, {}).items() if rank(by) >= rank(path)}
            assert actual <= found <= {*expected.get(path, {}), "OPTIONS"}, text
    assert with_open_methods > 50
