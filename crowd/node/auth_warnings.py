"""Warnings about routes that are open by mistake.

A file cannot show that a route used to have a key, so `crowd.node.config_record` keeps what each
route required in the file that the node loaded last.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.route_methods import ALL_METHODS, MethodTable
from crowd.config.value_types import is_secret_reference
from crowd.model.route_pattern import parse_route_pattern
from crowd.model.route_regions import may_share_path
from crowd.node.route_warnings import abbreviate_names

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.config.policy import AdmissionPolicy
    from crowd.config.settings import ConsumerSettings

type RequiredAuth = dict[str, tuple[str, ...]]
"""For the path of each restricted route, the credentials that every request must have."""

_CREDENTIAL_NAMES: Final = {
    "key": "an API key",
    "certificate": "a client certificate",
    "signature": "a signature",
    "jwt": "a token",
}
"""The keys are stored in the configuration record, as are the next two."""

_ANY: Final = "any"
_ADDRESS: Final = "allow_from"


def required_auth(configuration: Configuration) -> RequiredAuth:
    policies = (each for each in configuration.policies if each.requires_auth or each.allow_from)
    return {each.path: _required_credentials(each) for each in policies}


def _required_credentials(policy: AdmissionPolicy) -> tuple[str, ...]:
    used = policy.required_credentials or ((_ANY,) if policy.requires_auth else ())
    return (*used, _ADDRESS) if policy.allow_from else used


def lost_auth_warnings(before: RequiredAuth, configuration: Configuration) -> Iterator[str]:
    """Warn of routes that require less than `before`, as after the removal of their last key."""
    after = required_auth(configuration)
    paths = {each.path for each in (*configuration.routes, *configuration.pass_through)}
    table = MethodTable(configuration)
    for old_path, credentials in before.items():
        path = old_path if old_path in paths else _renamed(old_path, paths - before.keys())
        current = [after.get(each, ()) for each in _successors(path, paths, table)]
        if _ADDRESS in credentials and not all(_ADDRESS in each for each in current):
            yield f"route {path} no longer has allow_from"
        if {*credentials} - {_ADDRESS} and not all({*each} - {_ADDRESS} for each in current):
            yield f"route {path} no longer requires authentication"
        elif path in paths:
            for each in credentials:
                if each in _CREDENTIAL_NAMES and each not in after[path]:
                    yield f"route {path} no longer requires {_CREDENTIAL_NAMES[each]}"


def _successors(path: str, paths: set[str], table: MethodTable) -> set[str]:
    """Return `path`, or the routes that now get its requests if it was removed."""
    if path in paths:
        return {path}
    own = parse_route_pattern(path)
    rivals = ((each, parse_route_pattern(each)) for each in paths if "<" in each)
    inner = {
        x for x, each in rivals if each.specificity < own.specificity and may_share_path(path, x)
    }
    return inner.union(*(table.serving(path, each) for each in ALL_METHODS))


def _renamed(path: str, candidates: set[str]) -> str:
    """Return the only candidate that differs from `path` just in its variables' names, or `path`."""
    shape = parse_route_pattern(path).shape
    matches = [each for each in candidates if parse_route_pattern(each).shape == shape]
    return matches[0] if len(matches) == 1 else path


def shared_credential_warnings(configuration: Configuration) -> Iterator[str]:
    """Warn of consumers that get anonymous and authenticated requests under crowd's credential.

    The API then trusts crowd, and may assume that crowd has authenticated every request.
    """
    authenticated = {each.path for each in configuration.policies if each.requires_auth}
    all_paths = [route.path for route in configuration.routes if route.methods]
    for consumer in filter(_has_own_credential, configuration.consumer_settings):
        paths = [path for path in all_paths if consumer.subscribes_to(path)]
        open_paths = [path for path in paths if path not in authenticated]
        if 0 < len(open_paths) < len(paths):
            yield (
                f"consumer {consumer.name} gets unauthenticated requests to "
                f"{abbreviate_names(open_paths)} with the same credential as authenticated ones; "
                "require authentication there, or give those routes a consumer of their own"
            )


def _has_own_credential(consumer: ConsumerSettings) -> bool:
    """Whether crowd proves its identity to a consumer, in a header or with a certificate."""
    auth = consumer.auth
    return bool(
        auth.user
        or auth.bearer
        or auth.oauth2.token_url
        or any(is_secret_reference(value) for _, value in consumer.headers)
        or consumer.signing_secrets
        or consumer.tls.certificate
    )
