"""The layouts with which members store, or have stored, the messages of each route (log format 6).

A *layout* is a route's settings that change what a filter finds: ``bulk``, the claims in headers, the
credentials that it removes, whether it names a producer, its methods, and its rules for tokens, content and clients.
A message may have any layout that was still in use, or was used later: a member can store messages
before its file is logged.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING

from msgspec.structs import astuple, replace

from crowd.config.codec import decode_consumer, stored_json
from crowd.config.selector_uses import consumer_selectors
from crowd.config.stored_values import layout_value, requirements_of
from crowd.ledger.filter_rollouts import CLOCK_SKEW_US
from crowd.ledger.snapshot_header import FORMER_LAYOUTS_MAX, LayoutUse, TransformEdit
from crowd.model.definition import LIST_ITEMS_MAX

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.revisions import RevisionTable
    from crowd.ledger.snapshot_header import Revision, RevisionsSnapshot, SnapshotFields
    from crowd.model.command import Layout, ProposeDetailedRevision
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.selector import MessageFieldSelector


def differing_values(uses: Iterable[LayoutUse]) -> set[bytes]:
    """Return the values whose setting is not the same in all of `uses`."""
    first, *others = {each.layout for each in uses} or [()]
    return {value for each in others for value, _ in {*first} ^ {*each}}


def _changed_values(old: Iterable[LayoutUse], new: Iterable[LayoutUse]) -> set[bytes]:
    """Return the values that one file may store differently from another."""
    before, after = ({(x.path, *pair) for x in each for pair in x.layout} for each in (old, new))
    return {value for _, value, _ in before ^ after}


def transform_selectors(settings: ConsumerSettings) -> list[MessageFieldSelector]:
    """Return those whose value may depend on the layout. A producer's name has no other place."""
    return [
        x for key, x in consumer_selectors(settings) if key == "transform" and not x.reads_producer
    ]


class RouteLayouts:
    def __init__(self) -> None:
        self.uses: tuple[LayoutUse, ...] = ()
        """Replaced by every change, so that readers can cache what they derive from it."""
        self.forgotten_through = 0
        """The last position that may have a layout which exceeded the limit."""
        self.transforms: dict[int, TransformEdit] = {}
        """By consumer, the last edit of its ``transform``."""
        self.returned_members: set[str] = set()
        """Those that went back to a superseded file or layout, or had one at a later command."""
        # A log index and its changed values. Only that entry reads them, so no snapshot has them.
        self._last_edit = 0, set[bytes]()

    def of_member(self, node: str) -> list[tuple[str, Layout]]:
        return [(each.path, each.layout) for each in self.uses if node in each.members]

    def routes_with_other_requirements(
        self, layouts: Iterable[tuple[str, Layout]], members: Iterable[str]
    ) -> set[str]:
        """Return the paths of `layouts` on which one of `members` admits other requests."""
        own, names = dict(layouts), {*members}
        others = (x for x in self.uses if own.get(x.path, x.layout) != x.layout)
        return {
            each.path
            for each in others
            if names.intersection(each.members)
            and requirements_of(each.layout) != requirements_of(own[each.path])
        }

    def values_that_members_differ_in(self) -> set[bytes]:
        members = sorted({name for each in self.uses for name in each.members})
        own = ([x for x in self.uses if name in x.members] for name in members)
        return {value for pair in pairwise(own) for value in _changed_values(*pair)}

    def record_transform(
        self,
        consumer: Consumer,
        old: ConsumerDefinition | None,
        index: int,
        existing: Container[int],
    ) -> None:
        """Record an edit of a consumer's ``transform``. It must follow the entry's `record_file`."""
        if (stored_json(old, "transform") if old else "") == stored_json(
            consumer.definition, "transform"
        ):
            return
        read = [x for x in transform_selectors(consumer.settings) if x.reads_body]
        read += transform_selectors(decode_consumer(old)) if old else []
        changed = self._last_edit[1] if old and self._last_edit[0] == index else set()
        adapted = changed.intersection(map(layout_value, read))
        if earlier := self.transforms.get(consumer.id):
            adapted.update(earlier.adapted)
        self.transforms = {x: each for x, each in self.transforms.items() if x in existing}
        adapted_at = index if changed else earlier.adapted_at if earlier else 0
        self.transforms[consumer.id] = TransformEdit(
            index, adapted_at, tuple(sorted(adapted))[:LIST_ITEMS_MAX]
        )

    def record_file(
        self,
        file: ProposeDetailedRevision,
        members: Container[str],
        index: int,
        now: tuple[int, int],
    ) -> None:
        """`now` is the last position and the log time. This also forgets the members that were removed."""
        own, end = {*file.layouts}, (now[0], now[1] + CLOCK_SKEW_US)
        uses = {x: LayoutUse(*x, index) for x in own} | {(x.path, x.layout): x for x in self.uses}
        before = [each for each in self.uses if file.node in each.members]
        self._last_edit = index, _changed_values(before, [uses[each] for each in own])
        for key, use in uses.items():
            nodes = {x for x in use.members if x in members and x != file.node}
            nodes |= {file.node} if key in own else set()
            if nodes != {*use.members}:
                since = use.since if use.members else index
                uses[key] = replace(use, since=since, members=tuple(sorted(nodes)), end=end)
        former = sorted((use.end, key) for key, use in uses.items() if not use.members)
        for (position, _), key in former[:-FORMER_LAYOUTS_MAX]:
            self.forgotten_through = max(self.forgotten_through, position)
            del uses[key]
        self.uses = tuple(uses[each] for each in sorted(uses))

    def revives_layout(self, file: ProposeDetailedRevision) -> bool:
        """Return whether a file that is not yet recorded has a layout which the others have replaced."""
        own, behind = {*file.layouts}, self.returned_members
        replaced = {each.path for each in self.uses if {*each.members} - behind}
        return any(
            x.path in replaced and (x.path, x.layout) in own and behind.issuperset(x.members)
            for x in self.uses
        )

    def record_direction(
        self,
        node: str,
        previous: Revision | None,
        revisions: RevisionTable,
        *,
        has_old_checks: bool,
    ) -> None:
        """`previous` is the revision that the member had before its file was recorded."""
        own = revisions.of_member(node)
        if own is None or own == previous:
            return
        same = {name for name, x in revisions.files.items() if x.file_hash == own.file_hash}
        is_earlier = previous is not None and own.number < previous.number
        is_superseded = len(same) == 1 and own.number < revisions.last_number
        edits_old_file = same <= self.returned_members
        self.returned_members.discard(node)
        if has_old_checks or edits_old_file or is_earlier or is_superseded:
            self.returned_members.add(node)
        # One member alone can put a file in force that leaves the later tables unchanged.
        current = {x for x in revisions.files if revisions.of_member(x) == revisions.in_force}
        if 2 * len(current) > len(revisions.files):
            self.returned_members -= current

    def snapshot_state(self) -> SnapshotFields:
        transforms = [[each, astuple(self.transforms[each])] for each in sorted(self.transforms)]
        return [
            [astuple(each) for each in self.uses],
            self.forgotten_through,
            transforms,
            sorted(self.returned_members),
        ]

    def restore(self, snapshot: RevisionsSnapshot) -> None:
        self.uses, self.forgotten_through = snapshot.layouts, snapshot.layouts_forgotten_through
        self.transforms = dict(snapshot.transforms)
        self.returned_members = {*snapshot.returned_members}
