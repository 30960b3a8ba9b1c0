"""After any edit, the old file closes each route that serves a client whom the new router rejects."""

from __future__ import annotations

import random
from itertools import product

from werkzeug.exceptions import HTTPException

from crowd.config.access_rules import WHOLE_FILE, access_of, former_route_rules
from crowd.config.loader import from_text
from crowd.ledger.revocations import Grants
from crowd.model.errors import ConfigurationError
from crowd.model.request_path import BadPathError
from crowd.node.dry_run import build_matcher
from tests.unit.config.test_route_methods import KEY, METHODS, PATHS, random_route

PATTERNS = [*PATHS, "/<t>/b", "/c/"]
REQUESTS = list(product(METHODS, ["/a/b", "/a/z", "/a/b/z", "/z/b", "/c", "/c/", "/z"]))
ALLOW = 'allow_from = ["10.0.0.0/8"]\n'


def edited(tables, rng):
    """Return a valid file with up to three routes added, replaced or removed, and its tables."""
    while True:
        new = dict(tables)
        for path in rng.sample(PATTERNS, rng.randint(1, 3)):
            text = random_route(path, rng) + rng.choice(["", "", "", ALLOW])
            new[path] = text if rng.random() < 0.6 else ""
        try:
            return from_text("".join(new.values()), "test"), new
        except ConfigurationError:
            continue


def checks_by_request(config):
    matcher, found = build_matcher(config), {}
    for method, path in REQUESTS:
        try:
            match = matcher.match(method.encode(), path.encode())
        except (BadPathError, HTTPException):
            continue
        checks = {"key"} if matcher.guards_of(match.endpoint).authentication else set()
        if any(map(matcher.has_allowlist, (match.route, *match.restricted_by))):
            checks.add("address")
        found[method, path] = match.route, checks
    return found


def closed_by_edit(old, new):
    before, after = access_of(old), access_of(new)
    known = [each.path for each in (*old.routes, *old.pass_through)]
    grants = Grants(before.rules)
    removed = grants.removed_by(after.rules + former_route_rules(after, before.rules, known))
    return {
        path
        for x in removed
        if x.route != WHOLE_FILE
        for path in before.paths_to_close(grants.route_of(x), x.option, x.value)
    }


def test_old_file_serves_no_request_that_has_gained_a_check():
    rng, compared, leaks = random.Random(1), 0, []
    new, tables = edited({}, rng)
    after = checks_by_request(new)
    for _ in range(600):
        old, before, old_tables = new, after, tables
        new, tables = edited(tables, rng)
        after, closed = checks_by_request(new), closed_by_edit(old, new)
        for request in sorted(before.keys() & after.keys()):
            if after[request][1] - before[request][1]:
                compared += 1
                if before[request][0] not in closed:
                    leaks.append((request, before[request], after[request], old_tables, tables))
    assert not leaks
    assert compared > 1000


def test_stricter_file_has_no_access_that_an_earlier_edit_revoked():
    api, inner = (f'[[route]]\npath = "{x}"\n' for x in ("/<path:rest>", "/a/b"))
    first, second = (access_of(from_text(x, "test")).rules for x in (api, api + inner + KEY))
    revoked = list(Grants(first).removed_by(second))
    assert revoked
    for text in (api + KEY + inner + KEY, api + KEY):
        later = Grants(access_of(from_text(text, "test")).rules)
        assert not [each for each in revoked if each in later], text
