"""After any edits, an old file closes the routes that serve a client whom the new router rejects."""

from __future__ import annotations

import json
import random
from itertools import product

import pytest
from werkzeug.exceptions import HTTPException

from crowd.config.access_rules import access_of
from crowd.config.loader import from_text
from crowd.ledger.access_history import AccessHistory
from crowd.model.access import AccessChange
from crowd.model.errors import ConfigurationError
from crowd.model.request_path import BadPathError
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.access_verdict import judge_file
from crowd.node.dry_run import build_matcher
from crowd.producers.api import OPTIONS_SUFFIX
from tests.unit.config.test_route_methods import KINDS, METHODS, PATHS

PLAIN = (
    [*PATHS, "/<t>/b", "/c/"],
    "/ /a /a/ /a/b /a/z /a/b/z /z/b /c /c/ /z /A /A/b /a/B /A/z /A/B /A/b/z /z/B /C /c.json /a/b.json /a/z%2Fz",
)
CONVERTERS = (
    [
        "/a/<int:n>", "/a/<int(max=5):n>", "/a/1", "/a/<x>", "/<any(a,b):t>/<x>", "/<any(b,c):t>/1",
        "/a/<x>.json", "/a/v<x>", "/<path:p>/edit", "/a/<path:rest>", "/<path:rest>",
    ],
    "/a /a/1 /a/2 /a/9 /a/z /b/1 /b/z /c/1 /a/z.json /a/vz /a/vz.json /a/edit /a/z/edit /z/edit /z",
)  # fmt: skip


def keys(digits):
    tables = (f'{{ name = "{each}", sha256 = "{each * 64}" }}' for each in digits)
    return f"key = [{', '.join(tables)}]\n"


def networks(digits):
    return f"allow_from = {json.dumps([f'{each}.0.0.0/8' for each in digits])}\n"


def origins(digits):
    return f"cors.origins = {json.dumps([f'https://{each}.test' for each in digits])}\n"


def route(path, *options):
    return f'[[route]]\npath = "{path}"\n{"".join(options)}'


def random_options(rng, guards):
    methods = f"methods = {json.dumps(rng.sample(METHODS, rng.randint(1, 2)))}\n"
    lists = "1", "2", "12"
    choices = [KINDS, ["", methods], ["", "", *map(keys, lists)]]
    choices += ([*[""] * 7, *map(each, lists)] for each in guards)
    return [rng.choice(each) for each in choices]


def random_files(patterns, rng, guards):
    """Each differs from the last in up to two routes. One route keeps both keys in every file."""
    tables = {"/kept/for/all": [keys("12")]}
    while True:
        new = {path: [*options] for path, options in tables.items()}
        for path in rng.sample(patterns, rng.randint(1, 2)):
            if rng.random() < 0.5:
                new.pop(path, None)
            else:
                option = rng.randrange(3 + len(guards))
                value = random_options(rng, guards)[option]
                new.setdefault(path, random_options(rng, guards))[option] = value
        text = "".join(route(path, *options) for path, options in new.items())
        try:
            config = from_text(text, "test")
        except ConfigurationError:
            continue
        if new != tables:
            tables = new
            yield text, config


def admitted_by_request(config, paths):
    """Ask the router. "0" stands for a client without a listed key, network or origin."""
    matcher, policies, found = build_matcher(config), {x.path: x for x in config.policies}, {}
    with_cors = {each.path for each in config.policies if each.cors}
    for method, path in product([*METHODS, "PATCH", "PURGE"], paths.split()):
        try:
            match = matcher.match(method.encode(), path.encode())
        except BadPathError, HTTPException:
            continue
        if match.endpoint.endswith(OPTIONS_SUFFIX) and match.route in with_cors:
            continue  # crowd responds itself, and neither stores nor proxies it
        names, addresses = {*"012"}, {*"012"}
        if matcher.guards_of(match.endpoint).authentication:
            names = {each.name for each in policies[match.route].keys}
        for each in filter(matcher.has_allowlist, (match.route, *match.restricted_by)):
            addresses &= {network[0] for network in policies[each].allow_from}
        cors = matcher.guards_of(match.endpoint).checks and policies[match.route].cors
        pages = cors.origins if cors else [f"https://{each}.test" for each in "012"]
        found[method, path] = match.route, {*names, *pages, *(f"network {x}" for x in addresses)}
    return found


def denied_after(files, access):
    history = AccessHistory()
    for number, each in enumerate(files):
        history.record_file(AccessChange("a", number, number + 1), each.logged)
    return judge_file(access, history, "a", 0).denied


def left_to_open_routes(old, before, new, after):
    """Yield the requests of removed, guarded routes that an open one serves, perhaps by another API."""
    was_guarded, is_guarded = (
        {path for path, option, _ in each.rules if option in {"credential", "allow_from"}}
        for each in (old, new)
    )
    shapes = {parse_route_pattern(path).shape for path, _, _ in new.rules}
    removed = {each for each in was_guarded if parse_route_pattern(each).shape not in shapes}
    for request, (path, _) in before.items():
        is_opened = path in removed and request in after and after[request][0] not in is_guarded
        if is_opened and parse_route_pattern(path).covers(request[1]):
            yield request


def compare_with_router(patterns, paths, count, seed=1, guards=(networks,)):
    """Return the number of restricted requests, those that stay open, and the needless closures."""
    files, recent = random_files(patterns, random.Random(seed), guards), []
    compared, leaks, needless = 0, [], []
    for _ in range(count):
        text, config = next(files)
        after = admitted_by_request(config, paths)
        recent = [*recent[-4:], (text, access_of(config), after)]
        for start, (old_text, old, before) in enumerate(recent[:-1]):
            closed = {x.path for x in denied_after([each[1] for each in recent[start:]], old)}
            # A spelling that moves to a guarded route admits nobody whom the usual one rejects.
            unmoved = (x for x in before if parse_route_pattern(before[x][0]).covers(x[1]))
            restricted = [x for x in unmoved if x in after and before[x][1] - after[x][1]]
            restricted += left_to_open_routes(old, before, recent[-1][1], after)
            compared += len(restricted)
            leaks += [(x, old_text, text) for x in restricted if before[x][0] not in closed]
            if start == len(recent) - 2:
                # Networks are compared as text, so two lists that admit nobody count too.
                blocked = (x for x in before if not any("network" in y for y in before[x][1]))
                affected = {x for _, x in (*restricted, *blocked, *before.keys() - after.keys())}
                # A less specific route may get another spelling of an affected path.
                unrelated = (
                    x for x in closed if not any(map(parse_route_pattern(x).covers, affected))
                )
                needless += [(x, old_text, text) for x in unrelated]
    return compared, leaks, needless


@pytest.mark.parametrize("routes", [PLAIN, CONVERTERS], ids=["plain", "converters"])
def test_old_file_serves_no_client_that_the_router_now_rejects(routes):
    compared, leaks, needless = compare_with_router(*routes, 300)
    assert not leaks
    assert compared > 3000
    if routes is PLAIN:  # two converters may be taken to overlap although they do not
        assert len(needless) <= 3  # for spellings that the router rejects as ambiguous


def test_old_file_serves_no_origin_that_the_router_now_rejects():
    compared, leaks, _ = compare_with_router(*PLAIN, 300, guards=(networks, origins))
    assert not leaks
    assert compared > 3000


API, KEY = route("/<path:rest>"), keys("1")
KEPT = route("/kept", keys("12"))
ISSUER, CLIENTS = 'jwt.issuer = "https://a.test"\n', 'jwt.allowed_clients = ["a"]\n'
TOKEN = ISSUER + 'jwt.audience = "a"\n'
SIGNED = 'signature = { name = "a", type = "%s", secrets = ["env:A"] }\n'
HMAC = 'signature = { name = "a", type = "hmac", header = "X-Sig", secrets = ["env:A"]%s }\n'
STRIPE = 'signature = { name = "a", type = "stripe", secrets = ["env:A"], tolerance = "%d s" }\n'
LEEWAY = TOKEN + 'jwt.leeway = "%d s"\n'
ANY_ORIGIN, MOUNT = 'cors.origins = ["*"]\n', 'script_names = ["/app"]\n'


def accesses(texts):
    return [access_of(from_text(each, "test")) for each in texts]


@pytest.mark.parametrize(
    "texts",
    [
        (API, API + route("/a/b", KEY), API + route("/a/b", KEY) + route("/a/<x>", KEY)),
        (API, API + route("/a/b", KEY), API + route("/a/<x>", KEY)),
        (API, API + route("/a/b", KEY), API + KEY + route("/a/b", KEY)),
        (API, API + route("/a/b", KEY), API + KEY),
        (API + KEY, API, API + KEY),
        tuple(API + keys("12") + x for x in ("", route("/a", KEY), route("/a", keys("12")))),
        (API, API + KEY, API + keys("12")),
        (API, API + KEY, API + KEY + route("/health")),
        (API + KEY, route("/a", KEY), route("/a", KEY) + route("/b", KEY)),
        (route("/<int:n>", KEY), route("/<n>", KEY), route("/<int:n>", KEY)),
        (
            API + KEY,
            API + KEY + TOKEN + 'require = "any"\nkey_from = ["header:X-Key"]\n',
            API + KEY,
        ),
    ],
)
def test_edit_that_undoes_no_restriction_is_accepted_on_a_new_disk(texts):
    *earlier, last = accesses(texts)
    assert not denied_after(earlier, last)


@pytest.mark.parametrize(
    ("texts", "description"),
    [
        ((API, API + route("/a", KEY)), "no authentication for /a"),
        ((KEPT + API + keys("12"), KEPT + API, KEPT + API + KEY), "a credential of 2"),
        ((KEPT + route("/a", keys("12")), KEPT, KEPT + route("/a", KEY)), "a removed route"),
        ((API + KEY + 'methods = ["POST", "PUT"]', API + KEY + 'methods = ["POST"]'), "PUT"),
        ((API + TOKEN, API + TOKEN + 'jwt.scopes = ["write"]'), "a weaker `jwt.scopes`"),
        ((API + TOKEN + CLIENTS, API + ISSUER + CLIENTS), "an entry of `jwt.audience`"),
        ((API + SIGNED % "github", API + SIGNED % "shopify"), "a credential of a"),
        ((API + networks("12"), API + networks("1")), "an entry of `allow_from`"),
        ((API + origins("12"), API + origins("1")), "an entry of `cors.origins`"),
        ((API + ANY_ORIGIN, API + origins("1")), "a weaker `cors.origins`"),
        ((API + origins("1"), API), "an entry of `cors`"),
        (
            (API + origins("1") + "cors.credentials = true", API + origins("1")),
            "an entry of `cors`",
        ),
        ((API + LEEWAY % 60, API + LEEWAY % 5), "a longer `jwt.leeway`"),
        ((API + STRIPE % 300, API + STRIPE % 30), "a longer `signature.tolerance`"),
        ((API + HMAC % ', hash = "sha1"', API + HMAC % ""), "a credential of a"),
        ((API, API + MOUNT), "a weaker `script_names`"),
        ((API + 'script_names = ["*"]', API), "an entry of `script_names`"),
        ((route("/a"), route("/b", KEY)), "a removed route"),
        ((route("/a"), route("/a") + route("/b", KEY), route("/b", KEY)), "a removed route"),
        ((route("/a"), route("/b"), route("/b", networks("1"))), "a removed route"),
        ((route("/a"), route("/b"), route("/c"), route("/c", KEY)), "a removed route"),
    ],
)
def test_warning_names_what_is_revoked(texts, description):
    files = accesses(texts)
    assert {each.description for each in denied_after(files, files[0])} == {description}


@pytest.mark.parametrize(
    "texts",
    [
        (API + origins("1"), API + origins("12")),
        (API + origins("1"), API + ANY_ORIGIN),
        (API, API + ANY_ORIGIN),
        (API + LEEWAY % 5, API + LEEWAY % 60),
        (API + STRIPE % 30, API + STRIPE % 300),
        (API + KEY, API + KEY + STRIPE % 30 + 'require = "any"'),
        (API + HMAC % "", API + HMAC % ', prefix = "v1="'),
        (KEPT + route("/a"), KEPT + route("/b")),
        (KEPT + route("/a", ANY_ORIGIN), KEPT),
    ],
)
def test_missed_edit_that_restricts_no_client_closes_nothing(texts):
    files = accesses(texts)
    assert not denied_after(files, files[0])


@pytest.mark.parametrize(("seconds", "is_denied"), [(1, False), (5, False), (6, True), (90, True)])
def test_shortened_duration_revokes_every_longer_one(seconds, is_denied):
    *earlier, last = accesses(API + LEEWAY % each for each in (60, 5, seconds))
    assert bool(denied_after(earlier, last)) == is_denied


def test_route_that_wins_only_by_its_guard_is_compared():
    first, specific = route("/<any(a,b):t>/<x>"), route("/<any(b,c):t>/1", origins("1"))
    files = accesses([first + specific, first + KEY + route("/c/1", origins("1"))])
    assert ("/<any(b,c):t>/1", "no authentication for /<any(a,b):t>/<x>") in {
        each[:2] for each in denied_after(files, files[0])
    }
