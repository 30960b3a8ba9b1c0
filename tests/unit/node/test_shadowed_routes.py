"""A route that gets no requests is reported, and so is one that gets them only since an upgrade."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from crowd.node.config_edits import digest_tables
from crowd.node.file_warnings import warnings_since
from crowd.node.shadowed_routes import shadowed_route_warnings
from tests.unit.node.configured_cluster import parse
from tests.unit.node.test_route_edits import HOOKS, POST_HOOKS, REST, route

PROXIED = 'store = false\nupstream = "http://api"\n'


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (HOOKS + route("/h/<y>"), True),
        (HOOKS + route("/h/<y>", 'methods = ["PUT"]'), True),
        (route("/h/<x>", PROXIED) + route("/h/<y>", PROXIED), True),
        (route("/h/<x>", PROXIED) + route("/h/<y>", PROXIED + 'methods = ["PURGE"]'), True),
        (POST_HOOKS + route("/h/<y>"), False),
        (HOOKS + route("/h/<y>", PROXIED), False),
        (route("/h/<x>", PROXIED) + route("/h/<y>"), False),
        (HOOKS + route("/h/<int:y>"), False),
    ],
)
def test_route_without_requests_is_reported(text, expected):
    warnings = [each.partition(",")[0] for each in shadowed_route_warnings(parse(text))]
    assert warnings == ["route /h/<y> gets no requests"] * expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (REST + route("/"), True),
        (route("/", PROXIED) + REST, True),
        (route("/") + REST, False),
        (route("/<path:rest>", PROXIED) + route("/"), False),
        (route("/a/<path:rest>") + route("/a"), False),
    ],
)
def test_upgrade_names_a_route_that_a_wildcard_shadowed(text, expected):
    def is_named(record):
        return any("now gets its requests" in each for each in warnings_since(record, config))

    config = parse(text)
    assert is_named(replace(digest_tables(config), routes={})) == expected
    assert not is_named(digest_tables(config))
