"""The values of a request that its route adds, removes or changes before storing it. No I/O."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Final

from crowd.config.policy import AdmissionPolicy
from crowd.config.restrictions import route_requirements
from crowd.model.codec import pack
from crowd.model.command import VALUE_DIGEST_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.config.configuration import Configuration
    from crowd.model.command import Layout
    from crowd.model.definition import RouteDefinition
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


def layouts_of(config: Configuration) -> tuple[tuple[str, Layout], ...]:
    """Return the path and layout of each stored route."""
    policies = {each.path: each for each in config.policies}

    def layout(route: RouteDefinition) -> Layout:
        policy = policies.get(route.path) or AdmissionPolicy(route.path)
        values = settings_by_value(policy) | _admission_settings(policy, route.methods)
        return tuple(sorted((_digest(value), _digest(each)) for value, each in values.items()))

    return tuple((each.path, layout(each)) for each in config.routes)


def digest_layouts(layouts: Iterable[tuple[str, Layout]]) -> str:
    return hashlib.sha256(pack(sorted(layouts))).hexdigest()


def requirements_of(layout: Layout) -> bytes:
    """Return the digest of a route's `route_requirements`."""
    return dict(layout).get(_digest(_ADMITTED), b"")


def without_requirements(layout: Layout) -> Layout:
    return tuple(each for each in layout if each[0] != _digest(_ADMITTED))


def has_producers(layout: Layout) -> bool:
    return _digest(_NAMED) in dict(layout)


def replaces_value(selector: MessageFieldSelector, old: Layout, new: Layout) -> bool:
    """Return whether a selector may find another value in a request.

    ``bulk = true`` does not count: it splits only bodies that are not one JSON object.
    """
    settings = {dict(each).get(layout_value(selector)) for each in (old, new)}
    return len(settings) > 1 and settings != {None, _digest(str(True))}


def _admission_settings(policy: AdmissionPolicy, methods: Iterable[str]) -> dict[str, str]:
    """Return what a filter may rely on, such as a required claim that replaces an exclusion."""
    named = {_NAMED: ""} if policy.requires_auth else {}
    return named | {_ADMITTED: json.dumps(route_requirements(policy, methods), sort_keys=True)}


def layout_value(selector: MessageFieldSelector) -> bytes:
    """Return the value that a selector reads, as it appears in a layout."""
    return _digest(_NAMED if selector.reads_producer else value_read_by(selector))


def _digest(text: str) -> bytes:
    """Return the form that is logged. The texts of this module must never change."""
    return hashlib.sha256(text.encode()).digest()[:VALUE_DIGEST_BYTES]
