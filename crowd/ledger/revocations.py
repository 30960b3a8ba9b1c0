"""The access that members have removed from their files (log format 6).

    1. While member c is down, a and b reload a file without the key of a former customer.
    2. c returns with its old file, or is replaced from an old image. It would accept that key.

A *grant* is one value that a route allows, such as a key or a network, or the absence of a check. It is
*revoked* once more members have removed it than still have it. A member that is added without it
counts as having removed it, from the time when one that has it leaves.

A member *reinstates* a grant for itself by an edit on its own disk, of a file that is at least as recent as
the removal. If that file has another revoked grant, the member must also complete a majority.
The revocation ends once a majority has reinstated it.
`crowd.node.revoked_access` enforces it. These rules are part of the log format.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.model.command import MEMBERS_MAX, NO_FALLBACK, REMOVED_GRANTS_MAX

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
    removed_by: tuple[str, ...] = ()
    is_revoked: bool = False
    reinstated_by: tuple[str, ...] = ()


class FileOrigin(NamedTuple):
    """Where a logged file stands among the cluster's revisions."""

    baseline: int
    """`RevisionTable.baseline_number` before it was logged."""
    revision: int
    is_superseded: bool = False
    is_joining: bool = False
    """Whether it is the first file of an added or restored member."""
    is_only_file: bool = False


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
        kept = {route for route, _, _ in new}
        for route, fallback, options in self.rules if new else ():
            # Even if it is renamed, because the new route may have fewer paths or methods.
            if options and route not in kept and fallback != NO_FALLBACK:
                yield Grant(route, route, _UNCHECKED, _UNCHECKED)


class Revocations:
    def __init__(self) -> None:
        self._by_member: dict[str, Grants] = {}
        self._removals: dict[Grant, _Removal] = {}  # least recently changed first
        self.change_token = object()

    def revoked_among(self, grants: Grants) -> set[Grant]:
        return {x for x, each in self._removals.items() if each.is_revoked and x in grants}

    def previous_rules(self, node: str) -> AccessRules:
        """Return the entries with which a member's next file is compared, except those with a revoked grant."""
        files = [self._by_member[node]] if node in self._by_member else self._by_member.values()
        revoked = {grant.route for each in files for grant in self.revoked_among(each)}
        return tuple(entry for each in files for entry in each.rules if entry[0] not in revoked)

    def denied_to(self, node: str, grants: Grants, baseline: int) -> set[Grant]:
        """Return the revoked `grants` that the member has not reinstated, and does not by logging them."""
        return {each for each in self.all_denied_to(node, baseline) if each in grants}

    def all_denied_to(self, node: str, baseline: int) -> set[Grant]:
        """Do `denied_to` for a file that has every grant."""
        logged, removals = self._by_member.get(node, Grants()), self._removals.items()
        revoked = {x for x, each in removals if each.is_revoked and node not in each.reinstated_by}
        old = {each for each in revoked if each in logged}
        added = {each for each in revoked - old if baseline >= self._removals[each].revision}
        # Otherwise a cluster whose last two files both have revoked grants could return to neither.
        return revoked - {
            x for x in added if not old or 2 * (1 + self._count(x)) > len(self._by_member)
        }

    def record_file(self, node: str, rules: AccessRules, origin: FileOrigin) -> None:
        new, removed = Grants(rules), self._removed_by(node, rules, origin)
        reinstated = self.revoked_among(new) - self.denied_to(node, new, origin.baseline)
        if origin.is_only_file:
            self._by_member.clear()  # the others are from before a restore
        self._by_member[node], self.change_token = new, object()
        for grant, each in list(self._removals.items()):
            if each.is_revoked:
                self._set_reinstated(
                    grant, node, is_reinstated=grant in reinstated, may_end=bool(origin.baseline)
                )
            elif grant in new:
                self._removals[grant] = each._replace(removed_by=_without(each.removed_by, node))
                if not self._removals[grant].removed_by:
                    del self._removals[grant]
        for grant in removed:
            self._record_removal(grant, node, origin.revision)
            if origin.is_only_file or not origin.is_joining:
                self._revoke_if_outnumbered(grant)
        self._removals = dict([*self._removals.items()][-REMOVED_GRANTS_MAX:])

    def _removed_by(self, node: str, rules: AccessRules, origin: FileOrigin) -> list[Grant]:
        if origin.is_superseded and not origin.baseline:
            return []  # an old image lacks the later grants, but nobody has removed them
        if node in self._by_member or not origin.is_joining:
            return list(self._by_member.get(node, Grants()).removed_by(rules))
        lacking = {x for each in self._by_member.values() for x in each.removed_by(rules)}
        # The grants of a minority may be meant only for those members.
        return sorted(
            x for x in lacking if x in self._removals or 2 * self._count(x) > len(self._by_member)
        )

    def _count(self, grant: Grant) -> int:
        return sum(grant in each for each in self._by_member.values())

    def _record_removal(self, grant: Grant, node: str, revision: int) -> None:
        removal = self._removals.pop(grant, _Removal(revision))
        if not removal.is_revoked:
            removal = _Removal(min(revision, removal.revision), _with(removal.removed_by, node))
        self._removals[grant] = removal

    def _revoke_if_outnumbered(self, grant: Grant) -> None:
        if len((removal := self._removals[grant]).removed_by) > self._count(grant):
            self._removals[grant] = _Removal(removal.revision, is_revoked=True)

    def _set_reinstated(
        self, grant: Grant, node: str, *, is_reinstated: bool, may_end: bool
    ) -> None:
        members = (_with if is_reinstated else _without)(self._removals[grant].reinstated_by, node)
        self._removals[grant] = self._removals[grant]._replace(reinstated_by=members)
        if may_end and 2 * len(self._by_member.keys() & members) > len(self._by_member):
            del self._removals[grant]

    def on_member_removed(self, node: str) -> None:
        """Do not call this for a restore, because its first file is compared with the old members'."""
        grants, self.change_token = self._by_member.pop(node, Grants()), object()
        for grant in [each for each in self._removals if each in grants]:
            self._set_reinstated(grant, node, is_reinstated=False, may_end=False)
            self._revoke_if_outnumbered(grant)

    def snapshot_state(self) -> SnapshotFields:
        files = [[node, each.rules] for node, each in sorted(self._by_member.items())]
        return [files, [[[*grant], *each] for grant, each in self._removals.items()]]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self._by_member = {node: Grants(rules) for node, rules in snapshot.access}
        self._removals = {Grant(*each[0]): _Removal(*each[1:]) for each in snapshot.removed_grants}
        self.change_token = object()


def _without(members: tuple[str, ...], node: str) -> tuple[str, ...]:
    return tuple(each for each in members if each != node)


def _with(members: tuple[str, ...], node: str) -> tuple[str, ...]:
    return (*_without(members, node), node)[-MEMBERS_MAX:]
