"""The revoked grants of a member's file, in the words of a warning. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.access_rules import ADDRESS, DURATIONS
from crowd.config.policy import ANY_METHOD
from crowd.ledger.access_history import AccessHistory
from crowd.model.access import CREDENTIAL, AccessChange, AccessRules, group_rules
from crowd.node.grants import FileComparison
from crowd.node.revocations import Revocations

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.access_rules import FileAccess
    from crowd.node.grants import Grant


class RevokedGrant(NamedTuple):
    path: str
    description: str
    """It has no secret or address, because warnings need no admin token."""
    option: str = ""
    value: bytes = b""


class AccessVerdict(NamedTuple):
    denied: set[RevokedGrant]
    reinstated: set[RevokedGrant]
    is_outdated: bool = False
    """As in `AccessChange`. It is False wherever it would decide nothing."""
    is_complete: bool = True


def judge_file(
    access: FileAccess, history: AccessHistory, node: str, baseline: int
) -> AccessVerdict:
    """Judge a member's file, whether or not it has logged it yet."""
    revocations, own = Revocations(history.changes), FileComparison(access.rules, history)
    revoked = [
        (x, found) for x in own.removed_grants() if (found := revocations.find(x.has, x.lacks))
    ]
    is_outdated = not baseline and any(node not in each.reinstated_by for _, each in revoked)
    if revoked and baseline and (logged := history.rules_of(node)) != access.rules:
        grants = FileComparison(logged, history).removed_grants()
        earlier = (revocations.find(each.has, each.lacks) for each in grants)
        is_outdated = any(each and node not in each.reinstated_by for each in earlier)
    change = AccessChange(node, baseline, is_outdated=is_outdated)
    verdict = AccessVerdict(set(), set(), is_outdated, own.is_complete)
    for grant, revocation in revoked:
        target = verdict.reinstated if revocation.allows(change) else verdict.denied
        target.update(_describe(grant, revocation.removal, own, access))
    return verdict


def dropped_checks(access: FileAccess, history: AccessHistory, node: str) -> list[str]:
    """Describe the checks of the member's logged file that this one lacks for requests which it serves.

    A new member is compared with every other one.
    """
    members = history.members
    logged = {group_rules(history.rules_of(each)) for each in members & {node} or members}
    return sorted({x for each in logged for x in _checks_missing_from(access, each)})


def _checks_missing_from(access: FileAccess, previous: AccessRules) -> Iterator[str]:
    reverse = AccessHistory()  # what this edit drops, the opposite edit would revoke
    for rules in (access.logged, previous):
        reverse.record_file(AccessChange("any"), rules)
    for grant in FileComparison(access.rules, reverse).removed_grants():
        if not grant.value and (route := grant.rejecting_route(1)):
            yield f"{_describe_value(grant, access)} for {route}"


def _describe(
    grant: Grant, removal: int, own: FileComparison, access: FileAccess
) -> list[RevokedGrant]:
    if route := grant.rejecting_route(removal):
        text = _describe_value(grant, access) + ("" if route == grant.path else f" for {route}")
        return [RevokedGrant(grant.path, text, grant.option, grant.value)]
    if not own.has_route(grant.path, removal):
        return [RevokedGrant(grant.path, "a removed route")]
    methods = (each.decode().replace(ANY_METHOD, "other methods") for each in grant.methods)
    return [RevokedGrant(grant.path, each) for each in methods]


def _describe_value(grant: Grant, access: FileAccess) -> str:
    if grant.option == CREDENTIAL:
        return (
            f"a credential of {access.producers[grant.value]}"
            if grant.value
            else "no authentication"
        )
    name = grant.option.partition(" ")[0]
    if grant.value:
        return f"a longer `{name}`" if name in DURATIONS else f"an entry of `{name}`"
    return f"no `{name}`" if name == ADDRESS else f"a weaker `{name}`"
