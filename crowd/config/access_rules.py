"""Who may use each route of a file, as the rules that `crowd.ledger.access_history` records. No I/O.

The rules are logged, so their texts and digests must never change.
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.restrictions import client_requirements
from crowd.config.route_methods import MethodTable
from crowd.model.access import ACCESS_RULES_MAX, CREDENTIAL, AccessRule, AccessRules, group_rules
from crowd.model.command import VALUE_DIGEST_BYTES
from crowd.model.route_order import tie_breakers
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.loader import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.restrictions import Restrictions

METHODS: Final = "methods"
OPEN_METHODS: Final = "open methods"
"""Those that skip the route's credential."""

PLACES: Final = "places"
"""The route's `tie_breakers` in JSON. The options below are checks, whose values are digests."""

ADDRESS: Final = "allow_from"
JWT: Final = "jwt"

IS_SET: Final = b""
"""A value of each check that a route has, and of every route's `METHODS`."""


class FileAccess(NamedTuple):
    rules: set[AccessRule]
    logged: AccessRules
    """The same rules, or none if they exceed the limit."""
    producers: Mapping[bytes, str]
    """By the digest of a credential."""


def access_of(config: Configuration) -> FileAccess:
    table, rules = MethodTable(config), set[AccessRule]()
    paths = [each.path for each in (*config.routes, *config.pass_through)]
    for path, places in zip(paths, tie_breakers(map(parse_route_pattern, paths)), strict=True):
        rules |= {
            (path, METHODS, IS_SET),
            (path, PLACES, json.dumps(places, separators=(",", ":")).encode()),
        }
        rules.update((path, METHODS, each.encode()) for each in table.first_serving([path]))
    for policy in config.policies:
        path = policy.path
        for option, values in _checks(policy).items():
            kind, _, name = option.partition(" ")
            text = f"{kind} {_digest(name).hex()}" if name else kind
            rules.update((path, text, each) for each in (IS_SET, *map(_digest, values)))
        methods = table.first_serving([path]) if policy.requires_auth else ()
        rules.update((path, OPEN_METHODS, x.encode()) for x in methods if table.is_open(path, x))
    producers = {_digest(x): name for each in config.policies for x, name in _credentials(each)}
    return FileAccess(
        rules, group_rules(rules if len(rules) <= ACCESS_RULES_MAX else ()), producers
    )


def _credentials(policy: AdmissionPolicy) -> Iterator[tuple[str, str]]:
    """Yield each one with its producer. A file has only a reference to a secret."""
    yield from ((f"key {x}", each.name) for each in policy.keys for x in each.sha256)
    yield from ((f"certificate {x}", each.name) for each in policy.certificates for x in each.names)
    if signature := policy.signature:
        yield from ((f"signature {signature.form} {x}", signature.name) for x in signature.secrets)
    if jwt := policy.jwt:
        yield f"jwt {jwt.issuer} {jwt.jwks_url}", TOKEN_PRODUCER


def _checks(policy: AdmissionPolicy) -> Restrictions:
    found = client_requirements(policy)
    found |= {f"require {each}": () for each in policy.required_credentials}
    if policy.jwt:
        found[JWT] = ()
        found.setdefault("jwt.audience", ("",))  # a token must then have none
    if policy.requires_auth:
        found[CREDENTIAL] = tuple(each for each, _ in _credentials(policy))
    return found


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:VALUE_DIGEST_BYTES]
