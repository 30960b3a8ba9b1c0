"""Who may use each route of a file, as the digests that `crowd.ledger.revocations` compares. No I/O.

The digests are logged, so the texts from which they are made must never change.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.loader import CATCH_ALL_PATH
from crowd.config.policy import ANY_METHOD
from crowd.config.restrictions import client_requirements
from crowd.config.route_methods import USUAL_METHODS, MethodTable
from crowd.model.command import ACCESS_DIGESTS_MAX, NO_FALLBACK, VALUE_DIGEST_BYTES
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from crowd.config.loader import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.restrictions import Restrictions
    from crowd.model.command import AccessRules, RouteRules

WHOLE_FILE: Final = b""
"""In place of a route. It lists every credential, so that one is also revoked together with its route."""

_CREDENTIAL: Final = "credential"
_METHODS: Final = "methods"
_OPEN_METHODS: Final = "open methods"


class FileAccess(NamedTuple):
    rules: AccessRules
    paths: Mapping[bytes, set[str]]
    """By the digest of a route or a credential."""
    producers: Mapping[bytes, str]
    """By the digest of a credential."""

    def describe(self, option: bytes, value: bytes) -> str:
        """Name a difference without any secret or address, because warnings need no admin token."""
        if value in self.producers:
            return f"a credential of {self.producers[value]}"
        if option == _digest("allow_from"):
            return "an entry of `allow_from`" if value else "no `allow_from`"
        if option in {_digest(_METHODS), _digest(_OPEN_METHODS)}:
            method = next((x for x in USUAL_METHODS if _digest(x) == value), "other methods")
            return method if option == _digest(_METHODS) else f"{method} without authentication"
        if option == _digest(_CREDENTIAL):
            return "no authentication"
        return "weaker requirements for credentials" if option else "a removed route"

    @property
    def exceeds_limit(self) -> bool:
        count = sum(1 + len(values) for _, _, each in self.rules for _, values in each)
        return len(self.rules) + count > ACCESS_DIGESTS_MAX


def access_of(config: Configuration) -> FileAccess:
    restrictions = {each.path: _restrictions(each) for each in config.policies}
    routes = sorted((*config.routes, *config.pass_through), key=lambda x: (x.methods, x.path))
    table = MethodTable(config)
    rules, credentials = [], set[str]()
    paths: dict[bytes, set[str]] = {}
    for each in routes:
        own, route = restrictions.get(each.path, {}), _digest_route(each.path)
        if route in paths:  # the same requests, with other methods
            route = _digest(each.path)
        others = _fallbacks(each.path, restrictions, table) if own else ()
        options = _digest_rules(own)
        rules += [(route, x, options) for x in sorted({*map(_digest_route, others)} or {route})]
        credentials.update(own.get(_CREDENTIAL, ()))
        for digest in (route, *map(_digest, own.get(_CREDENTIAL, ()))):
            paths.setdefault(digest, set()).add(each.path)
    for name, limits, served_by in _method_rules(config, table):
        rules.append((_digest(name), NO_FALLBACK, _digest_rules(limits)))
        paths[_digest(name)] = served_by
    whole = WHOLE_FILE, WHOLE_FILE, _digest_rules({_CREDENTIAL: credentials})
    producers = {_digest(x): name for each in config.policies for x, name in _credentials(each)}
    return FileAccess((*rules, whole), paths, producers)


def _method_rules(
    config: Configuration, table: MethodTable
) -> Iterator[tuple[str, dict[str, set[str]], set[str]]]:
    """Yield the methods of each guarded path, and those that need no credential, with their routes.

    They are separate entries, because a new route leaves its other methods to its fallback.
    """
    keyed = {each.path for each in config.policies if each.requires_auth}
    guarded = keyed | {each.path for each in config.policies if each.allow_from}
    for shape, path in {parse_route_pattern(x).shape: x for x in sorted(guarded)}.items():
        own = table.first_serving(table.of_same_shape(path))
        yield (
            f"methods {shape}",
            {} if ANY_METHOD in own else {_METHODS: {*own}},
            {path, *own.values()},
        )
        if keyed & {*own.values()}:
            served = table.open_routes(path)
            unchecked = {method: route for method, route in served.items() if route}
            yield f"open methods {shape}", {_OPEN_METHODS: {*unchecked}}, {*unchecked.values()}
            if route := unchecked.get(ANY_METHOD):
                named = served.keys() - {*unchecked, *USUAL_METHODS}
                yield f"other methods {shape}", {each: set() for each in named}, {route}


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
        found[_CREDENTIAL] = tuple(each for each, _ in _credentials(policy))
    return found


def _fallbacks(path: str, restrictions: Mapping[str, Restrictions], table: MethodTable) -> set[str]:
    """Return the routes that would take the requests of `path` in its absence, under other checks.

    The nearest one always counts, because it may have had more methods in an earlier file.
    """
    methods, own = table.first_serving([path]), restrictions[path]
    chains = table.fallback_chains(path)
    found = {chains[0][0] if chains[0] else CATCH_ALL_PATH}
    for serving in map(table.first_serving, chains):
        guarded = serving if ANY_METHOD in methods or "allow_from" in own else methods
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
