"""Who may use each route of a file, as the digests that `crowd.ledger.revocations` compares. No I/O.

The digests are logged, so the texts from which they are made must never change.
"""

from __future__ import annotations

import hashlib
from itertools import product
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.loader import CATCH_ALL_PATH
from crowd.config.policy import ANY_METHOD
from crowd.config.restrictions import client_requirements
from crowd.config.route_methods import ALL_METHODS, USUAL_METHODS, MethodTable
from crowd.config.route_uses import ADDRESS, CREDENTIAL, RouteUses, use_name
from crowd.model.command import ACCESS_DIGESTS_MAX, NO_FALLBACK, VALUE_DIGEST_BYTES
from crowd.model.route_overlap import OverlapIndex
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from crowd.config.loader import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.restrictions import Restrictions
    from crowd.model.command import AccessRules, RouteRules

WHOLE_FILE: Final = b""
"""In place of a route. It lists every credential, so that one is also revoked together with its route."""

_METHODS: Final = "methods"
_TAKEN: Final = "taken by a guarded route"


class FileAccess(NamedTuple):
    rules: AccessRules
    paths: Mapping[bytes, set[str]]
    """By the digest of a route or a credential."""
    producers: Mapping[bytes, str]
    """By the digest of a credential."""
    uses: RouteUses

    def paths_to_close(self, route: bytes, option: bytes, value: bytes) -> set[str]:
        """For a network, include the routes of a path's other methods, which its list guards too."""
        own, table = self.paths[route], self.uses.table
        if option != _digest(ADDRESS) or not value:
            return own
        return own.union(*(table.serving(x, method) for x in own for method in ALL_METHODS))

    def describe(self, option: bytes, value: bytes) -> str:
        """Name a difference without any secret or address, because warnings need no admin token."""
        if value in self.producers:
            return f"a credential of {self.producers[value]}"
        if option == _digest(ADDRESS):
            return "an entry of `allow_from`" if value else "no `allow_from`"
        if option == _digest(_METHODS):
            return next((x for x in USUAL_METHODS if _digest(x) == value), "other methods")
        if option == _digest(CREDENTIAL):
            return "no authentication"
        return "weaker checks for some requests" if option else "a removed route"

    @property
    def exceeds_limit(self) -> bool:
        count = sum(1 + len(values) for _, _, each in self.rules for _, values in each)
        return len(self.rules) + count > ACCESS_DIGESTS_MAX


def access_of(config: Configuration) -> FileAccess:
    restrictions = {each.path: _restrictions(each) for each in config.policies}
    routes = sorted((*config.routes, *config.pass_through), key=lambda x: (x.methods, x.path))
    uses = RouteUses(config)
    table = uses.table
    rules, credentials = [], set[str]()
    paths: dict[bytes, set[str]] = {}
    for each in routes:
        own, route = restrictions.get(each.path, {}), _digest_route(each.path)
        if route in paths:  # the same requests, with other methods
            route = _digest(each.path)
        others = _fallbacks(each.path, restrictions, table) if own else ()
        options = _digest_rules(own)
        rules += [(route, x, options) for x in sorted({*map(_digest_route, others)} or {route})]
        credentials.update(own.get(CREDENTIAL, ()))
        for digest in (route, *map(_digest, own.get(CREDENTIAL, ()))):
            paths.setdefault(digest, set()).add(each.path)
    for name, limits, served_by in _method_rules(config, table):
        rules.append((_digest(name), NO_FALLBACK, _digest_rules(limits)))
        paths[_digest(name)] = served_by
    for name, checks in uses.checks.items():
        rules.append((_digest(name), NO_FALLBACK, _digest_rules(dict.fromkeys(checks, ()))))
        paths[_digest(name)] = uses.routes[name]
    whole = WHOLE_FILE, WHOLE_FILE, _digest_rules({CREDENTIAL: credentials})
    producers = {_digest(x): name for each in config.policies for x, name in _credentials(each)}
    return FileAccess((*rules, whole), paths, producers, uses)


def former_route_rules(
    access: FileAccess, previous: AccessRules, known: Iterable[str]
) -> AccessRules:
    """Return entries for the uses in `previous` that the file no longer has.

    The ledger cannot match patterns, so an entry says whether a guarded route now takes those requests.
    Until one does, each file repeats the entry. `known` are the paths that the digests may stand for.
    """
    before, taken = {route: options for route, _, options in previous}, _digest_rules({_TAKEN: ()})
    gone = {x for x in before.keys() - access.paths.keys() if taken[0] not in before[x]}
    if not gone:
        return ()
    newly_guarded = {
        path
        for name, checks in access.uses.checks.items()
        for each in checks & {ADDRESS, CREDENTIAL}
        if (_digest(each), ()) not in before.get(_digest(name), ())
        for path in access.uses.routes[name]
    }
    index, found = OverlapIndex(newly_guarded), {}
    for path, method in product(sorted(known), ALL_METHODS):
        if (use := _digest(use_name(path, method))) in gone:
            found[use] = before[use] + (taken if access.uses.is_taken(path, method, index) else ())
    return tuple((use, NO_FALLBACK, options) for use, options in found.items())


def _method_rules(
    config: Configuration, table: MethodTable
) -> Iterator[tuple[str, dict[str, set[str]], set[str]]]:
    """Yield the methods of each guarded path, with their routes.

    They are separate entries, because a new route leaves its other methods to its fallback.
    """
    guarded = {each.path for each in config.policies if each.requires_auth or each.allow_from}
    for shape, path in {parse_route_pattern(x).shape: x for x in sorted(guarded)}.items():
        own = table.first_serving(table.of_same_shape(path))
        yield (
            f"methods {shape}",
            {} if ANY_METHOD in own else {_METHODS: {*own}},
            {path, *own.values()},
        )


def _credentials(policy: AdmissionPolicy) -> Iterator[tuple[str, str]]:
    """Yield each one with its producer. A file has only a reference to a secret."""
    yield from ((f"key {x}", each.name) for each in policy.keys for x in each.sha256)
    yield from ((f"certificate {x}", each.name) for each in policy.certificates for x in each.names)
    if signature := policy.signature:
        yield from ((f"signature {x}", signature.name) for x in signature.secrets)
    if jwt := policy.jwt:
        yield f"jwt {jwt.issuer} {jwt.jwks_url}", TOKEN_PRODUCER


def _restrictions(policy: AdmissionPolicy) -> Restrictions:
    found = client_requirements(policy)
    found |= {f"require {each}": () for each in policy.required_credentials}
    if policy.requires_auth:
        found[CREDENTIAL] = tuple(each for each, _ in _credentials(policy))
    return found


def _fallbacks(path: str, restrictions: Mapping[str, Restrictions], table: MethodTable) -> set[str]:
    """Return the routes that would take the requests of `path` in its absence, under other checks.

    The nearest one always counts, because it may have had more methods in an earlier file.
    """
    methods, own = table.first_serving([path]), restrictions[path]
    chains = table.fallback_chains(path)
    found = {chains[0][0] if chains[0] else CATCH_ALL_PATH}
    for serving in map(table.first_serving, chains):
        guarded = serving if ANY_METHOD in methods or ADDRESS in own else methods
        taking = {serving.get(each) or serving.get(ANY_METHOD) for each in guarded}
        found.update(each for each in taking if each and restrictions.get(each) != own)
    return found


def _digest_rules(restrictions: Mapping[str, Iterable[str]]) -> RouteRules:
    return tuple(
        (_digest(option), tuple(sorted({*map(_digest, values)})))
        for option, values in sorted(restrictions.items())
    )


def _digest_route(path: str) -> bytes:
    return _digest(f"route {parse_route_pattern(path).shape}")


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:VALUE_DIGEST_BYTES]
