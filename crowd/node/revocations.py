"""Decides from the members' successive files whether a grant is revoked. No I/O.

    1. While member c is down, a and b reload a file without the key of a former customer.
    2. c returns with its old file, or is replaced from an old image. It would accept that key.

A grant (`crowd.node.grants`) is *revoked* once more members have removed it than still have it, or
once removals have reduced its members from a majority to a minority.
A member that is added without it counts as having removed it, from the time when one that has it leaves.
An earlier file on a new disk may be an old image. It counts once the member edits it, or once no member
has the grant, unless that file has revoked access itself.

A member *reinstates* a grant for itself by an edit on its own disk, of a file that is at least as recent as
the removal. If that file has another revoked grant, the member must also complete a majority,
or wait until a majority has made such an edit.
The revocation ends once a majority has reinstated it.
"""

from __future__ import annotations

from functools import cache
from itertools import accumulate
from typing import TYPE_CHECKING

from crowd.ledger.access_history import members_after

if TYPE_CHECKING:
    from crowd.model.access import AccessChange, AccessChanges


class Revocation:
    """The state of one grant."""

    def __init__(self, members: frozenset[str]) -> None:
        self._members = members
        self._having: set[str] = set()
        self._removed_by: set[str] = set()
        self._unconfirmed: dict[str, tuple[int, AccessChange]] = {}
        """The members that lost it to what may be an old image."""
        self._revision = 0
        """The number of the earliest file by which a member removed it."""
        self._had_majority = False
        self.is_in_force = False
        self.reinstated_by: set[str] = set()
        self._edited_by: set[str] = set()
        """Those members, and the ones whose edit waits for a majority."""
        self.removal = 0
        """The number of the last change that removed it before it was revoked."""

    def allows(self, change: AccessChange) -> bool:
        """Return whether a file may have the revoked grant."""
        if change.node in self._having:
            return change.node in self.reinstated_by
        # Otherwise a cluster whose last two files both have revoked grants could return to neither.
        may_edit = not change.is_outdated or self._is_majority(len(self._having) + 1)
        return may_edit and change.baseline >= self._revision

    def apply(self, number: int, change: AccessChange, *, has: bool, lacks: bool) -> None:
        """Apply a change. A file that neither has nor lacks the grant inherits it, unless it is revoked."""
        node, had = change.node, self._had(change)
        keeps = not change.is_removal and (has or (had and not lacks and not self.is_in_force))
        if self.is_in_force and keeps:
            self._count_edit(change)
        self._members = members_after(change, self._members)
        self._having = (self._having | {node} if keeps else self._having - {node}) & self._members
        self.reinstated_by &= self._having
        self._edited_by &= self._having
        if keeps:
            self._unconfirmed.pop(node, None)
        if self.is_in_force:
            if change.baseline and self._is_majority(len(self._edited_by)):
                self._edited_by = set()
                self.is_in_force, self.reinstated_by, self._removed_by = False, set(), set()
        elif keeps:
            self._removed_by.discard(node)
        elif had or (lacks and node in self._unconfirmed):
            self._remove(number, change)

    def _count_edit(self, change: AccessChange) -> None:
        if self.allows(change):
            self.reinstated_by.add(change.node)
        if change.node not in self._having and change.baseline >= self._revision:
            self._edited_by.add(change.node)

    def _had(self, change: AccessChange) -> bool:
        if change.node in self._members or not change.is_joining:
            return change.node in self._having
        # The grants of a minority may be meant only for those members.
        return bool(self._having and self._removed_by) or self._is_majority(len(self._having))

    def _remove(self, number: int, change: AccessChange) -> None:
        if not self.has_begun:
            self._had_majority = not change.is_joining and self._is_majority(len(self._having) + 1)
        self._unconfirmed.pop(change.node, None)
        if change.may_be_old_image:
            self._unconfirmed[change.node] = number, change
        elif not change.is_removal:
            self._count_removal(number, change)
        for earlier, image in () if self._having else self._unconfirmed.values():
            if not image.is_outdated:
                self._count_removal(earlier, image)
        if change.is_only_file or not change.is_joining:
            lacking = self._members - self._having - self._unconfirmed.keys()
            self.is_in_force = len(self._removed_by) > len(self._having) or (
                bool(self._removed_by) and self._had_majority and self._is_majority(len(lacking))
            )

    def _count_removal(self, number: int, change: AccessChange) -> None:
        earliest = self._revision if self._removed_by else change.revision
        self._revision, self.removal = min(earliest, change.revision), number
        self._removed_by.add(change.node)

    def _is_majority(self, count: int) -> bool:
        return 2 * count > len(self._members)

    @property
    def has_begun(self) -> bool:
        return bool(self._removed_by or self._unconfirmed)


class Revocations:
    def __init__(self, changes: AccessChanges) -> None:
        self._changes = changes
        self._members = list(
            accumulate(changes, lambda old, x: members_after(x, old), initial=frozenset[str]())
        )
        self.find = cache(self._find)

    def _find(self, has: int, lacks: int) -> Revocation | None:
        """Return the revocation in force, if any, for the masks of a grant."""
        first = (has & -has).bit_length() - 1
        state = Revocation(self._members[first])
        for number in range(first, len(self._changes)):
            if not state.has_begun and number >= lacks.bit_length():
                break
            bit = 1 << number
            state.apply(number, self._changes[number], has=bool(has & bit), lacks=bool(lacks & bit))
        return state if state.is_in_force else None
