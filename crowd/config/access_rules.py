"""Who may use each route of a file, as the rules that `crowd.ledger.access_history` records. No I/O.

The rules are logged, so their texts and digests must never change.
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.config.credentials import TOKEN_PRODUCER
from crowd.config.options import SCRIPT_NAMES
from crowd.config.restrictions import client_requirements
from crowd.config.route_methods import MethodTable
from crowd.model.access import ACCESS_RULES_MAX, CREDENTIAL, AccessRule, AccessRules, group_rules
from crowd.model.command import VALUE_DIGEST_BYTES
from crowd.model.route_order import tie_breakers
from crowd.model.route_pattern import parse_route_pattern

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.restrictions import Restrictions

METHODS: Final = "methods"
OPEN_METHODS: Final = "open methods"
"""Those that skip the route's credential and its check of the origin."""

PLACES: Final = "places"
"""The route's `tie_breakers` in JSON. The options below are checks, whose values are digests."""

ADDRESS: Final = "allow_from"
ORIGINS: Final = "cors.origins"

PERMISSIONS: Final = ("cors", "script_names")
"""A route without one of these options allows no value, instead of every value."""

DURATIONS: Final = ("jwt.leeway", "signature.tolerance")
"""Their value is no digest, but a number of seconds, which allows the shorter ones too."""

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
            encode = str.encode if option in DURATIONS else _digest
            rules.update((path, text, each) for each in (IS_SET, *map(encode, values)))
        methods = table.first_serving([path]) if policy.requires_auth or policy.cors else ()
        reads = (each for each in methods if table.is_open_read(path, each))
        rules.update((path, OPEN_METHODS, each.encode()) for each in reads)
    producers = {_digest(x): name for each in config.policies for x, name in _credentials(each)}
    return FileAccess(
        rules, group_rules(rules if len(rules) <= ACCESS_RULES_MAX else ()), producers
    )


def parent_option(name: str) -> str:
    """Return the authentication without which the option means nothing, or "" if it needs none."""
    if name.startswith(("jwt.", "signature.")):
        return name.partition(".")[0]
    return CREDENTIAL if name == "require" else ""


def _credentials(policy: AdmissionPolicy) -> Iterator[tuple[str, str]]:
    """Yield each one with its producer. A file has only a reference to a secret."""
    yield from ((f"key {x}", each.name) for each in policy.keys for x in each.sha256)
    yield from ((f"certificate {x}", each.name) for each in policy.certificates for x in each.names)
    if signature := policy.signature:
        # Header names and encodings are omitted, because they do not change what is signed.
        scheme = signature.scheme
        signed = json.dumps([signature.form, scheme.hash, scheme.content, signature.base_url])
        yield from ((f"signature {signed} {each}", signature.name) for each in signature.secrets)
    if jwt := policy.jwt:
        yield f"jwt {jwt.issuer} {jwt.jwks_url}", TOKEN_PRODUCER


def _checks(policy: AdmissionPolicy) -> Restrictions:
    found = client_requirements(policy)
    found |= {f"require {each}": () for each in policy.required_credentials}
    if jwt := policy.jwt:
        found |= {"jwt": (), "jwt.leeway": (str(float(jwt.leeway_s)),)}
        found.setdefault("jwt.audience", ("",))  # a token must then have none
    if (signature := policy.signature) and "{timestamp" in signature.scheme.content:
        found |= {"signature": (), "signature.tolerance": (str(float(signature.tolerance_s)),)}
    if cors := policy.cors:
        found["cors"] = ("responses", "credentials") if cors.credentials else ("responses",)
        found |= {} if "*" in cors.origins else {ORIGINS: cors.origins}
    if prefixes := SCRIPT_NAMES.value_or_default(policy):
        found["script_names"] = tuple(prefixes)
        # A listed prefix is also a check, of the path that follows it.
        found |= {} if "*" in prefixes else {f"script_names {each}": () for each in prefixes}
    if policy.requires_auth:
        found[CREDENTIAL] = tuple(each for each, _ in _credentials(policy))
    return found


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:VALUE_DIGEST_BYTES]
