"""The settings by which a route admits fewer requests, or stores less of them. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.policy import AdmissionPolicy
from crowd.config.schema_fields import schema_digest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.configuration import Configuration

type Restrictions = dict[str, tuple[str, ...]]
"""The allowed values by option, such as "methods" or "jwt.claims org". A missing entry allows all."""

AUTHENTICATION: Final = "authentication"
_SECRETS: Final = f"{AUTHENTICATION} secrets"
BULK: Final = "bulk"
CLAIMS: Final = "jwt.claim_to_headers"
SCHEMA: Final = {"content.schema", "content.json"}
"""A schema usually gains a field or value together with a table, which names it."""
CONTENT: Final = {*SCHEMA, "content.types"}


def client_requirements(policy: AdmissionPolicy) -> Restrictions:
    """Return the rules for a client's address and token."""
    rules: dict[str, Iterable[str] | None] = {"allow_from": policy.allow_from}
    if jwt := policy.jwt:
        rules |= {"jwt.audience": jwt.audience, "jwt.allowed_clients": jwt.allowed_clients}
        rules |= {f"jwt.scopes {each}": [each] for each in jwt.scopes or ()}
        rules |= {f"jwt.claims {name}": values for name, values in jwt.claims or ()}
    return {option: tuple(values) for option, values in rules.items() if values}


def route_requirements(policy: AdmissionPolicy, methods: Iterable[str]) -> Restrictions:
    """Return the methods, and the rules for tokens, content and clients. Layouts log their digest."""
    rules: dict[str, Iterable[str] | None] = {"methods": methods, **client_requirements(policy)}
    rules["cors.origins"] = policy.cors.origins if policy.cors else None
    if content := policy.content:
        schema = content.schema_text
        rules |= {
            "content.types": content.types,
            "content.json": ["true"] if content.json else None,
        }
        rules["content.schema"] = [schema_digest(schema)] if schema else None
    return {option: tuple(sorted(values)) for option, values in rules.items() if values}


def restrictions_by_route(config: Configuration) -> dict[str, Restrictions]:
    policies = {each.path: each for each in config.policies}
    return {
        each.path: _restrictions(
            policies.get(each.path) or AdmissionPolicy(each.path), each.methods
        )
        for each in config.routes
    }


def _restrictions(policy: AdmissionPolicy, methods: Iterable[str]) -> Restrictions:
    rules = route_requirements(policy, methods)
    rules |= {f"{AUTHENTICATION} {each}": ("removed",) for each in policy.key_selectors}
    if policy.key_selectors:
        rules[f"{AUTHENTICATION} key_from"] = tuple(policy.key_selectors)
    if policy.requires_auth:
        secrets = policy.signature.secrets if policy.signature else ()
        rules[_SECRETS] = tuple(map(str, secrets))  # references, never values
    if policy.signature and policy.require != "any":
        rules[f"{AUTHENTICATION} signature"] = ("required",)
    rules[CLAIMS] = ()
    if jwt := policy.jwt:
        rules[f"{AUTHENTICATION} issuer"] = (str(jwt.issuer),)
        rules[CLAIMS] = tuple(claim for claim, _ in jwt.claim_to_headers or ())
        rules |= {} if jwt.forward_token else {"jwt.forward_token": ("false",)}
    if isinstance(policy.many, str):
        rules[BULK] = (policy.many,)
    return rules


def added_restrictions(old: Restrictions, new: Restrictions) -> set[str]:
    """Return the options by which `new` may reject or omit something that `old` stores."""
    keys = (x for x, allowed in new.items() if x not in old or not {*old[x]} <= {*allowed})
    return {each.partition(" ")[0] for each in keys}
