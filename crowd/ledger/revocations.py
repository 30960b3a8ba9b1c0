"""The access that members have removed from their files (log format 6).

    1. While member c is down, a and b reload a file without the key of a former customer.
    2. c returns with its old file, or is replaced from an old image. It would accept that key.

A *grant* is one value that a route allows, such as a key or a network, or the absence of a check. It is
*revoked* once more members have removed it than still have it. That lasts until a member restores it:
on its own disk, and in place of a file that is at least as recent as the removal.
`crowd.node.revoked_access` enforces it. These rules are part of the log format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.snapshot_header import REMOVED_GRANTS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.ledger.snapshot_header import RevisionsSnapshot, SnapshotFields
    from crowd.model.command import AccessRules

_UNCHECKED: Final = b""
"""The value that only a route without the option allows."""


class Grant(NamedTuple):
    route: bytes
    fallback: bytes
    option: bytes
    value: bytes


class _Removal(NamedTuple):
    revision: int
    """The number of the earliest file by which a member removed it."""
    members: tuple[str, ...] = ()
    is_revoked: bool = False


class Grants:
    """Those of one file."""

    def __init__(self, rules: AccessRules = ()) -> None:
        self.rules = rules
        self._by_route = {route: {x: {*values} for x, values in each} for route, _, each in rules}

    def route_of(self, grant: Grant) -> bytes:
        return grant.route if grant.route in self._by_route else grant.fallback

    def __contains__(self, grant: Grant) -> bool:
        options = self._by_route.get(self.route_of(grant))
        return options is not None and grant.value in options.get(grant.option, [grant.value])

    def removed_by(self, new: AccessRules) -> Iterator[Grant]:
        for route, fallback, options in new:
            old = self._by_route.get(route, self._by_route.get(fallback))
            if old is not None:
                for option, values in options:
                    removed = sorted(old.get(option, {_UNCHECKED}).difference(values))
                    yield from (Grant(route, fallback, option, each) for each in removed)


class Revocations:
    def __init__(self) -> None:
        self._by_member: dict[str, Grants] = {}
        self._removals: dict[Grant, _Removal] = {}  # least recently changed first
        self.change_token = object()

    def revoked_among(self, node: str, grants: Grants, baseline: int) -> set[Grant]:
        """Return those that stay revoked when the member logs `grants`.

        `baseline` is `RevisionTable.baseline_number` before it does.
        """
        old = self._by_member.get(node, Grants())
        return {
            grant
            for grant, each in self._removals.items()
            if each.is_revoked and grant in grants and (grant in old or baseline < each.revision)
        }

    def record_file(
        self, node: str, rules: AccessRules, baseline: int, revision: int, in_force: int
    ) -> None:
        old, new = self._by_member.get(node, Grants()), Grants(rules)
        still_revoked = self.revoked_among(node, new, baseline)
        for grant in [x for x in self._removals if x in new and x not in still_revoked]:
            if self._removals[grant].is_revoked:
                del self._removals[grant]
            else:
                self._forget_removal(grant, node)
        self._by_member[node], self.change_token = new, object()
        # An earlier file on a new disk lacks the later grants, but nobody has removed them.
        for grant in old.removed_by(rules) if baseline or revision >= in_force else ():
            self._record_removal(grant, node, revision)
        self._removals = dict([*self._removals.items()][-REMOVED_GRANTS_MAX:])

    def _record_removal(self, grant: Grant, node: str, revision: int) -> None:
        old = self._removals.pop(grant, _Removal(revision))
        members = tuple(sorted({node, *old.members}))
        remaining = sum(grant in each for each in self._by_member.values())
        new = _Removal(min(revision, old.revision), members, len(members) > remaining)
        self._removals[grant] = old if old.is_revoked else new

    def _forget_removal(self, grant: Grant, node: str) -> None:
        old = self._removals[grant]
        self._removals[grant] = old._replace(members=tuple(x for x in old.members if x != node))
        if not (old.is_revoked or self._removals[grant].members):
            del self._removals[grant]

    def forget_member(self, node: str) -> None:
        self._by_member.pop(node, None)
        self.change_token = object()
        for grant in list(self._removals):
            self._forget_removal(grant, node)

    def snapshot_state(self) -> SnapshotFields:
        files = [[node, each.rules] for node, each in sorted(self._by_member.items())]
        return [files, [[[*grant], *each] for grant, each in self._removals.items()]]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._by_member = {node: Grants(rules) for node, rules in snapshot.access}
        self._removals = {Grant(*each[0]): _Removal(*each[1:]) for each in snapshot.removed_grants}
        self.change_token = object()
