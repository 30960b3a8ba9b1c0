"""Warnings about edits that change the scope of a route's idempotency keys.

A retry matches its first attempt only within one scope, both in crowd (`crowd.producers.ingest`) and
at an API (`crowd.model.key_scope`). `crowd.node.key_warnings` covers individual producers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.policy import AdmissionPolicy
from crowd.model.route_pattern import parse_route_pattern
from crowd.node.config_record import KeyScope
from crowd.node.route_edits import route_shapes
from crowd.node.route_moves import route_moves
from crowd.node.route_warnings import abbreviate_names
from crowd.producers.shared_keys import kept_keys, producers_with_replaced_keys

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.node.config_record import FileDigests

type KeyScopes = dict[str, KeyScope]
"""By the path of each route that accepts writes."""

_RETRY_ADVICE: Final = (
    "A retry that spans the change can run twice, so make it while no client is retrying"
)


def key_scopes(configuration: Configuration) -> KeyScopes:
    policies = {each.path: each for each in configuration.policies}
    stored = {each.path for each in configuration.routes}
    decisions = kept_keys(configuration)
    scopes = {}
    for path in (x.path for x in (*configuration.routes, *configuration.pass_through) if x.methods):
        policy = policies.get(path) or AdmissionPolicy(path)
        jwt = policy.jwt
        scopes[path] = KeyScope(
            is_stored=path in stored,
            has_producers=path in decisions,
            replaces_keys=bool(jwt or producers_with_replaced_keys(decisions, path)),
            has_cookies=bool(policy.wait_s),
            issuer=jwt.issuer if jwt else "",
            claims=tuple(sorted(jwt.claim_to_headers or ())) if jwt else (),
        )
    return scopes


def scope_change_warnings(
    before: KeyScopes, configuration: Configuration, when: str
) -> Iterator[str]:
    """Warn of routes whose keys get another scope than `before`. `when` says from when on."""
    after = key_scopes(configuration)
    removed = {parse_route_pattern(path).shape: path for path in before if path not in after}
    for path, new in after.items():
        old_path = path if path in before else removed.get(parse_route_pattern(path).shape, path)
        if old_path not in before:
            continue
        causes = list(_changed_settings(before[old_path], new))
        if old_path != path and new.is_stored:
            causes.append(f"its path (formerly {old_path})")
        if causes:
            yield _warning(path, " and ".join(causes), when)


def moved_key_warnings(last: FileDigests, configuration: Configuration) -> Iterator[str]:
    """Warn of stored requests that another stored route takes. A respelled path has its own warning."""
    moves = route_moves(last.routes, route_shapes(configuration))
    for path in last.routes:
        shape = parse_route_pattern(path).shape
        stored = {x.path for x in moves.leaving(path) if x.was_stored and x.is_stored}
        if takers := sorted(x for x in stored if parse_route_pattern(x).shape != shape):
            yield (
                f"requests move from route {path} to {abbreviate_names(takers)}, and idempotency keys "
                f"belong to one route. {_RETRY_ADVICE}"
            )


def first_claims_warnings(configuration: Configuration) -> Iterator[str]:
    """Warn a node that last ran 0.4.0, which recorded no scopes and passed no claims."""
    for path, scope in key_scopes(configuration).items():
        if scope.claims:
            yield _warning(path, "jwt.claim_to_headers", "if it had users under 0.4.0")


def _changed_settings(old: KeyScope, new: KeyScope) -> Iterator[str]:
    if old.issuer and new.issuer:
        if old.issuer != new.issuer:
            yield "jwt.issuer"
        if old.claims != new.claims:
            yield "jwt.claim_to_headers"
    is_stored = old.is_stored and new.is_stored
    old_clients, new_clients = _kinds_of_client(old), _kinds_of_client(new)
    # A route that becomes open has a more urgent warning, in `crowd.node.auth_warnings`.
    is_reidentified = old_clients - new_clients and "anonymous" not in new_clients
    if is_reidentified and (is_stored or old.replaces_keys or new.replaces_keys):
        yield "its authentication"
    if is_stored and old.has_cookies != new.has_cookies and old_clients != {"user"}:
        yield "wait or response_from (for clients that send cookies or credentials to the API)"


def _kinds_of_client(scope: KeyScope) -> set[str]:
    kinds = {"user": bool(scope.issuer), "producer": scope.has_producers}
    return {kind for kind, is_admitted in kinds.items() if is_admitted} or {"anonymous"}


def _warning(path: str, cause: str, when: str) -> str:
    return f"route {path} scopes idempotency keys differently {when}, because of a change of {cause}. {_RETRY_ADVICE}"
