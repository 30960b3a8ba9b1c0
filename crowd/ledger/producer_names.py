"""The producers of each member's file, and what became of the names that stored messages have.

    1. A message of the producer hr is stored.
    2. An edit renames hr to people.
    3. A later one excludes people from `partner`. The message still has the name hr.

Invariant: from log format 6 on, the ledger knows every name that a stored message's sender may have had
since, whichever disks were lost. Delivery keeps the message in step 3 (`crowd.delivery.old_messages`).

These rules are part of the log format.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple, replace

from crowd.ledger.snapshot_header import (
    FORMER_NAMES_MAX,
    SUCCESSORS_MAX,
    FormerName,
    SnapshotFields,
    require_consistent_snapshot,
)
from crowd.model.command import PRODUCER_NAMES_SINCE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from crowd.ledger.snapshot_header import RevisionsSnapshot
    from crowd.model.command import Credentials

REVOKED: Final = " revoked"
"""Among a name's successors: its sender may have lost access. No producer's name has a space."""

ANY_NAME: Final = " any"
"""Stands for successors that exceeded a limit."""

_LAST_MEMBER: Final = ""
"""Has the credentials from a restore, which removes every member, until the next file is logged."""


def successors_by_name(
    old: Collection[tuple[str, str]], new: Collection[tuple[str, str]]
) -> dict[str, frozenset[str]]:
    """Return what may replace each name. The arguments have pairs of a credential and its name.

    A producer that goes with its credential is `REVOKED`, or else any that gains a credential.
    """
    names_of = _grouped(new)
    known, names = {credential for credential, _ in old}, {name for _, name in new}
    guesses = frozenset({REVOKED, *(name for credential, name in new if credential not in known)})
    found: dict[str, frozenset[str]] = {}
    for credential, name in sorted({*old}.difference(new)):
        if credential in names_of or name not in names:
            more = frozenset(names_of.get(credential, guesses))
            found[name] = found[name] | more if name in found else more
    return found


class ProducerNames:
    def __init__(self) -> None:
        self._by_member: dict[str, Credentials] = {}
        self._defined: set[str] = set()  # cache
        self.former: dict[str, FormerName] = {}
        """The names that a sender has lost, least recently changed first."""

    def of_member(self, node: str) -> Credentials:
        return self._by_member.get(node, ())

    def successors(self, name: str, position: int, received_us: int) -> set[str]:
        """Return the other names that the sender of a stored message may have had since."""
        found, unvisited = {name}, [name] if name else []
        while unvisited:
            each = unvisited.pop()
            if (former := self.former.get(each)) is None:
                if len(self.former) == FORMER_NAMES_MAX and each not in self._defined:
                    found |= {ANY_NAME, REVOKED}
            elif former.end is None or position <= former.end[0] or received_us <= former.end[1]:
                unvisited += {*former.successors} - found - {ANY_NAME, REVOKED}
                found.update(former.successors)
        return found - {name}

    def record_file(self, node: str, new: Credentials, position: int, log_time_us: int) -> None:
        old, now = self._by_member.pop(node, ()), (position, log_time_us)
        old = old or self._by_member.pop(_LAST_MEMBER, ())
        for name in _names(new) - _names(old):
            if name in self.former and self.former[name].end is None:
                self.former[name] = replace(self.former[name], end=now)
        if not old:  # a new member may have other producers, so only shared credentials count
            own = {credential for credential, _ in new}
            old = tuple(each for each in self._all_credentials() if each[0] in own)
        if new:
            self._by_member[node] = new
        self._record_change(old, new, now)

    def forget_member(self, node: str, position: int, log_time_us: int) -> None:
        old = self._by_member.pop(node, ())
        if old and not self._by_member:
            self._by_member[_LAST_MEMBER] = old
        self._record_change(old, self._all_credentials(), (position, log_time_us))

    def _all_credentials(self) -> Credentials:
        return tuple(sorted({x for each in self._by_member.values() for x in each}))

    def _record_change(self, old: Credentials, new: Credentials, now: tuple[int, int]) -> None:
        kept, names_of = _names(new), _grouped(new)
        lost = _grouped((name, credential) for credential, name in {*old}.difference(new))
        for name, found in successors_by_name(old, new).items():
            former = self.former.pop(name, FormerName((), None, ()))
            former = replace(former, end=now if name in kept else None)
            self.former[name] = _extended(former, found, lost[name])
        for name, former in self.former.items():
            if returned := {x for each in former.fingerprints for x in names_of.get(each, ())} - {
                name
            }:
                self.former[name] = _extended(former, returned, ())
        self.former = dict([*self.former.items()][-FORMER_NAMES_MAX:])
        self._defined = _names(self._all_credentials())

    def snapshot_state(self) -> SnapshotFields:
        state = [sorted(self._by_member.items()), [[x, astuple(y)] for x, y in self.former.items()]]
        return state if any(state) else []

    def restore(self, snapshot: RevisionsSnapshot, log_format: int) -> None:
        self._by_member, self.former = dict(snapshot.credentials), dict(snapshot.former_names)
        self._defined = _names(self._all_credentials())
        require_consistent_snapshot(
            log_format >= PRODUCER_NAMES_SINCE or not (self._by_member or self.former),
            self._by_member.keys() <= {_LAST_MEMBER, *dict(snapshot.files)},
            part="producer names",
        )


def _names(credentials: Credentials) -> set[str]:
    return {name for _, name in credentials}


def _grouped(pairs: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for key, value in pairs:
        groups[key].add(value)
    return dict(groups)


def _extended(former: FormerName, names: Collection[str], lost: Iterable[str]) -> FormerName:
    if len(names) <= SUCCESSORS_MAX:
        names, lost = {*former.successors, *names}, {*former.fingerprints, *lost}
        if max(len(names), len(lost)) <= SUCCESSORS_MAX:
            return FormerName(tuple(sorted(names)), former.end, tuple(sorted(lost)))
    return FormerName((ANY_NAME, REVOKED), former.end, ())
