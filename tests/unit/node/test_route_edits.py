"""Which edits of the routes take requests from a consumer whose table stays the same."""

from __future__ import annotations

import pytest

from crowd.model.route_regions import matching_rules
from crowd.node.route_edits import RouteEdit, route_shapes
from tests.unit.node.configured_cluster import parse


def route(path, options=""):
    return f'[[route]]\npath = "{path}"\n{options}\n'


def keys(**digits):
    tables = (f'{{ name = "{name}", sha256 = ["{str(x) * 64}"] }}' for name, x in digits.items())
    return route("/k", f"key = [{', '.join(tables)}]")


def claim(header):
    passed = f'claim_to_headers = {{ org = "{header}" }}'
    return route("/k", f'jwt = {{ issuer = "https://a.test", audience = "a", {passed} }}')


def table(selection="", name="shop"):
    return f'[[consumer]]\nname = "{name}"\nurl = "http://{name}"\n{selection}\n'


def bypasses(old, new, selection):
    before = parse(old + table(selection))
    edit = RouteEdit(route_shapes(before), route_shapes(parse(new)))
    return list(edit.bypasses(before.consumer_settings[0]))


HOOKS, ONE, REST = route("/h/<x>"), route("/h/one"), route("/<path:rest>")
PROXIED = route("/h/one", 'store = false\nupstream = "http://api"')
PUT_ONE = route("/h/one", 'methods = ["PUT"]')
BELOW_A, LIMITED_A = route("/a/<path:p>"), route("/a", 'rate = "9/s"')
POST_HOOKS = route("/h/<x>", 'methods = ["POST"]')


@pytest.mark.parametrize(
    ("old", "new", "subscribed", "expected"),
    [
        (HOOKS, route("/h/<y>"), ["/h/<x>"], ["/h/<y>"]),
        (HOOKS, HOOKS + ONE, ["/h/<x>"], ["/h/one"]),
        (HOOKS, HOOKS + route("/h/<int:n>"), ["/h/<x>"], ["/h/<int:n>"]),
        (REST, REST + HOOKS, ["/<path:rest>"], ["/h/<x>"]),
        (REST, REST + route("/"), ["/<path:rest>"], ["/"]),
        (route("/h/<path:p>"), route("/h/<path:p>") + route("/h"), ["/h/<path:p>"], ["/h"]),
        (route("/<x>/one"), route("/<x>/one") + HOOKS, ["/<x>/one"], ["/h/<x>"]),
        (HOOKS + ONE + REST, HOOKS + REST, ["/h/one"], ["/h/<x>"]),
        (HOOKS + ONE, HOOKS + PUT_ONE, ["/h/one"], ["/h/<x>"]),
        (HOOKS + PUT_ONE, HOOKS + ONE, ["/h/<x>"], ["/h/one"]),
        (route("/a/"), route("/a/") + route("/a"), ["/a/"], ["/a"]),
        (route("/a"), route("/a") + route("/a/"), ["/a"], ["/a/"]),
        (HOOKS + route("/h/<y>"), route("/h/<y>") + HOOKS, ["/h/<x>"], ["/h/<y>"]),
        (
            HOOKS + route("/h/1"),
            HOOKS + route("/h/1") + route("/h/<int:n>"),
            ["/h/<x>"],
            ["/h/<int:n>"],
        ),
        (HOOKS + route("/h/<path:p>") + REST, HOOKS + REST, ["/h/<path:p>"], ["/<path:rest>"]),
        (BELOW_A + route("/a"), BELOW_A + LIMITED_A, ["/a/<path:p>"], ["/a"]),
        (BELOW_A + LIMITED_A, BELOW_A + route("/a"), ["/a"], ["/a/<path:p>"]),
        (BELOW_A + LIMITED_A, BELOW_A + LIMITED_A.replace("9", "8"), ["/a"], []),
        (ONE, route("/two"), ["/h/one"], ["/two"]),
        (route("/two") + PROXIED, ONE, ["/two"], ["/h/one"]),
        (HOOKS, HOOKS + ONE, [], []),
        (HOOKS, HOOKS + route("/leads") + route("/h/one/more") + REST, ["/h/<x>"], []),
        (POST_HOOKS, POST_HOOKS + PUT_ONE, ["/h/<x>"], []),
        (HOOKS, HOOKS + PROXIED, ["/h/<x>"], []),
        (HOOKS + PROXIED, HOOKS + ONE, ["/h/<x>"], []),
        (HOOKS + ONE, HOOKS, ["/h/one", "/h/<x>"], []),
        (HOOKS + route("/leads"), HOOKS, ["/leads"], []),
    ],
)
def test_routes_that_take_requests(old, new, subscribed, expected):
    assert [each.path for each in bypasses(old, new, f"routes = {subscribed}")] == expected


@pytest.mark.parametrize(
    ("old", "new", "selection", "expected"),
    [
        (keys(a=1), keys(b=1), 'filter.producer = "a"', "the producer"),
        (keys(a=1), keys(b=2), 'filter."header:Crowd-Producer" = "a"', "the producer"),
        (keys(a=1, b=2), keys(a=2, b=1), 'filter.producer = "a"', "the producer"),
        (keys(a=1), keys(test=1), 'exclude.producer = "t*"', "the producer"),
        (keys(a=1), keys(b=1), 'exclude.producer = "a"', "the producer"),
        (HOOKS, HOOKS + ONE, 'filter."path:x" = "one"', "path:x"),
        (HOOKS, HOOKS + ONE, 'exclude."path:x" = "o*"', "path:x"),
        (HOOKS + ONE, HOOKS, 'exclude."path:x" = "one"', "path:x"),
        (HOOKS, HOOKS + route("/h/<int:n>"), 'filter."path:x" = 7', "path:x"),
        (HOOKS, route("/v2/<y>"), 'filter."path:x" = "one"', "path:x"),
        (route("/<x>/<y>"), route("/<y>/<x>"), 'filter."path:x" = "one"', "path:x"),
        (HOOKS, HOOKS + ONE, 'filter."path:x" = "two"', ""),
        (HOOKS, HOOKS + route("/h/<int:x>"), 'filter."path:x" = 7', ""),
        (HOOKS, route("/h/<y>"), 'filter."path:x" = "one"', ""),
        (HOOKS, route("/v2/<x>"), 'filter."path:x" = "one"', ""),
        (keys(a=1), route("/k"), 'filter.producer = "*"', "the producer"),
        (keys(a=1), keys(b=1), 'filter = [{ producer = "a" }, { producer = "b", "query:q" = 1 }]', "the producer"),
        (route("/k"), route("/k", "bulk = true"), 'filter."json:/0/type" = "a"', "the body"),
        (route("/k"), keys(a=1), 'filter."header:Authorization" = "*"', "header:authorization"),
        (claim("Crowd-Claim-A"), claim("Crowd-Claim-B"), 'filter."header:Crowd-Claim-A" = 1', "header:crowd-claim-a"),
        (keys(a=1), keys(a=2, b=3), 'filter.producer = "a"', ""),
        (keys(a=1, b=2), keys(b=2), 'filter.producer = "a"', ""),
        (keys(a=1, b=2), keys(a=1, c=2), 'filter.producer = "a"', ""),
        (keys(a=1), keys(b=1), 'filter.producer = ["a", "b"]', ""),
        (keys(a=1), keys(b=1), 'filter = [{ producer = "a" }, { producer = "b" }]', ""),
        (keys(a=1), keys(b=1), 'filter."json:/type" = "a"', ""),
    ],
)  # fmt: skip
def test_values_that_a_filter_no_longer_finds(old, new, selection, expected):
    assert "".join(each.filtered_value for each in bypasses(old, new, selection)) == expected


def test_work_grows_linearly_with_the_routes():
    def comparisons(count):
        old = "".join(route(f"/linear{count}/r{number}/<x>") for number in range(count))
        before = matching_rules.cache_info().misses
        assert bypasses(old, old + REST, 'filter.producer = "a"') == []
        return matching_rules.cache_info().misses - before

    assert 0 < comparisons(40) <= 2 * comparisons(20)
