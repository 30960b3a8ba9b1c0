"""The values of a request that its route adds, removes or changes before storing it. No I/O."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final

from crowd.model.command import VALUE_DIGEST_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.policy import AdmissionPolicy
    from crowd.model.command import Layout
    from crowd.model.selector import MessageFieldSelector

_BODY: Final = "the body"
_NAMED: Final = "whether it has a producer"
_ADMITTED: Final = "whether it is admitted"


def settings_by_value(policy: AdmissionPolicy) -> dict[str, str]:
    values = dict.fromkeys(policy.key_selectors, "removed")
    values |= {_BODY: str(policy.many)} if policy.many else {}
    if jwt := policy.jwt:
        values |= dict.fromkeys(("header:crowd-issuer", "header:crowd-subject"), str(jwt.issuer))
        values |= {f"header:{name.lower()}": claim for claim, name in jwt.claim_to_headers or ()}
        values |= {} if jwt.forward_token else {"header:authorization": "removed"}
    return values


def value_read_by(selector: MessageFieldSelector) -> str:
    return _BODY if selector.reads_body else str(selector)


def layouts_of(policies: Iterable[AdmissionPolicy]) -> tuple[tuple[str, Layout], ...]:
    """Return the path and layout of each route that has such a value."""
    return tuple(
        (each.path, tuple(sorted((_digest(x), _digest(y)) for x, y in values.items())))
        for each in policies
        if (values := settings_by_value(each) | _admission_settings(each))
    )


def _admission_settings(policy: AdmissionPolicy) -> dict[str, str]:
    """Return what a filter may rely on, such as a required claim that replaces an exclusion."""
    jwt, content = policy.jwt, policy.content
    rules = (
        jwt and (jwt.audience, jwt.allowed_clients, jwt.scopes, jwt.claims),
        content and (content.types, content.json, content.schema_text),
        policy.cors and policy.cors.origins,
        policy.allow_from,
    )
    named = {_NAMED: ""} if policy.requires_auth else {}
    return named | ({_ADMITTED: json.dumps(rules)} if any(rules) else {})


def layout_value(selector: MessageFieldSelector) -> bytes:
    """Return the value that a selector reads, as it appears in a layout."""
    return _digest(_NAMED if selector.reads_producer else value_read_by(selector))


def _digest(text: str) -> bytes:
    """Return the form that is logged. The texts of this module must never change."""
    return hashlib.sha256(text.encode()).digest()[:VALUE_DIGEST_BYTES]
