"""The access rules of the members' recent files, in log order (log format 6).

The ledger only records them. Each node compares its own file with them
(`crowd.node.revoked_access`), so route matching is no part of the log format.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from crowd.model.access import (
    ACCESS_CHANGES_MAX,
    CREDENTIAL,
    AccessChange,
    group_rules,
    ungroup_rules,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from crowd.ledger.snapshot_header import SnapshotFields
    from crowd.model.access import AccessChanges, AccessRule, AccessRules, RulesByMask

HISTORY_BYTES_MAX: Final = 4 << 20
"""Only the members' current files may exceed this."""


def members_after(change: AccessChange, members: frozenset[str]) -> frozenset[str]:
    if change.is_removal:
        return members - {change.node}
    # Beside an only file, the others are from before a restore.
    return frozenset({change.node, *(() if change.is_only_file else members)})


def _last_files(changes: Iterable[AccessChange]) -> dict[str, int]:
    members, last = frozenset[str](), {}
    for number, each in enumerate(changes):
        members, last[each.node] = members_after(each, members), number
    return {each: last[each] for each in members}


class AccessHistory:
    def __init__(self, changes: AccessChanges = (), rules: RulesByMask = ()) -> None:
        self.restore(changes, rules)

    def restore(self, changes: AccessChanges, rules: RulesByMask) -> None:
        self.changes, self.change_token = changes, object()
        self.masks: dict[AccessRule, int] = {}
        """Bit n is set if the file of the nth change has the rule."""
        for mask, each in rules:
            known = int.from_bytes(mask, "little") & ((1 << len(changes)) - 1)
            self.masks |= dict.fromkeys(ungroup_rules(each), known)
        self._grouped: RulesByMask | None = None

    @property
    def members(self) -> set[str]:
        return {*_last_files(self.changes)}

    def rules_of(self, node: str) -> set[AccessRule]:
        number = _last_files(self.changes).get(node)
        return set() if number is None else self._rules_at(number)

    def _rules_at(self, number: int) -> set[AccessRule]:
        return {rule for rule, mask in self.masks.items() if mask >> number & 1}

    def record_file(self, change: AccessChange, grouped: AccessRules) -> None:
        """Ignore a file without rules, which has too many to log."""
        if not (rules := ungroup_rules(grouped)):
            return
        last, old = _last_files(self.changes), self.rules_of(change.node)
        if members_after(change, frozenset(last)) != last.keys():
            self._append(change, rules)
        elif old < rules and self._may_backdate(rules - old, last, change.node):
            self._add_rules(last[change.node], rules)
        elif old != rules:
            self._append(change, rules)

    def _may_backdate(self, added: set[AccessRule], last: dict[str, int], node: str) -> bool:
        """Return whether `added` are only further credentials that nobody has removed.

        Those extend the member's last file, so that new customers do not displace the removals.
        """
        current, values = sum(1 << each for each in last.values()), {x for _, _, x in added}
        return (
            all(option == CREDENTIAL and value for _, option, value in added)
            and not any(mask & ~current for (_, _, x), mask in self.masks.items() if x in values)
            and not self.changes[last[node]].may_be_old_image
            and not any(each.is_joining for each in self.changes[last[node] + 1 :])
        )

    def on_member_removed(self, node: str) -> None:
        """Do not call this for a restore, because its first file is compared with the old members'."""
        if node in _last_files(self.changes):
            # It repeats the last file, so that the mask of an unchanged rule has no gap.
            self._append(AccessChange(node, is_removal=True), self._rules_at(len(self.changes) - 1))

    def _append(self, change: AccessChange, rules: set[AccessRule]) -> None:
        self.changes = (*self.changes, change)
        self._add_rules(len(self.changes) - 1, rules)

    def _add_rules(self, number: int, rules: set[AccessRule]) -> None:
        with_bit = cache((1 << number).__or__)  # equal masks share their memory
        self.masks |= {each: with_bit(self.masks.get(each, 0)) for each in rules}
        self.change_token, self._grouped = object(), None
        count = len(self.changes)
        while count and (len(self.changes) > ACCESS_CHANGES_MAX or self.is_too_large):
            count = count * 3 // 4
            self._forget_before(len(self.changes) - count)

    @property
    def is_too_large(self) -> bool:
        groups = {(path, option, mask) for (path, option, _), mask in self.masks.items()}
        size = sum(len(path) + len(option) + 8 for path, option, _ in groups)
        size += sum(mask.bit_length() // 8 for mask in {*self.masks.values()})
        return size + sum(len(value) + 1 for _, _, value in self.masks) > HISTORY_BYTES_MAX

    def _forget_before(self, end: int) -> None:
        """Keep the file that each member had at that point."""
        kept = sorted(_last_files(self.changes[:end]).values())

        @cache
        def shorten(mask: int) -> int:
            return mask >> end << len(kept) | sum((mask >> x & 1) << n for n, x in enumerate(kept))

        self.masks = {rule: short for rule, mask in self.masks.items() if (short := shorten(mask))}
        self.changes = (*(AccessChange(self.changes[x].node) for x in kept), *self.changes[end:])

    def rules_by_mask(self) -> RulesByMask:
        if self._grouped is None:
            groups: dict[int, list[AccessRule]] = {}
            for rule, mask in self.masks.items():
                groups.setdefault(mask, []).append(rule)
            self._grouped = tuple(
                (mask.to_bytes((mask.bit_length() + 7) // 8, "little"), group_rules(rules))
                for mask, rules in sorted(groups.items())
            )
        return self._grouped

    def snapshot_state(self) -> SnapshotFields:
        return [[astuple(each) for each in self.changes], self.rules_by_mask()]
