"""As much of a file's checks as the ledger has (log format 6). No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.credentials import credentials_of
from crowd.config.stored_values import has_producers, layouts_of, without_requirements
from crowd.ledger.producer_names import LAST_MEMBER, successors_by_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.configuration import Configuration
    from crowd.ledger.queries import LedgerQueries
    from crowd.model.command import Credentials, Layout


class RouteChecks(NamedTuple):
    layouts: dict[str, Layout]
    credentials: Credentials

    @classmethod
    def of_member(cls, node: str, ledger: LedgerQueries) -> RouteChecks:
        return cls(
            dict(ledger.route_layouts.of_member(node)), ledger.producer_names.of_member(node)
        )

    @classmethod
    def before_restore(cls, ledger: LedgerQueries) -> list[RouteChecks]:
        """Return those of the removed members, which the ledger has until the next file is logged."""
        layouts, credentials = ledger.route_layouts, ledger.producer_names.of_member(LAST_MEMBER)
        members = {name for each in layouts.uses for name in each.members}
        return [cls(dict(layouts.of_member(each)), credentials) for each in sorted(members)]

    @classmethod
    def of_file(cls, config: Configuration) -> RouteChecks:
        return cls(dict(layouts_of(config)), credentials_of(config.policies))

    def paths_changed_by(self, new: RouteChecks) -> list[str]:
        """Return the shared routes that have another layout in `new`, or may lose a credential."""
        revokes = not dict(self.credentials).keys() <= dict(new.credentials).keys()
        return [
            path
            for path, layout in self.layouts.items()
            if path in new.layouts
            and (new.layouts[path] != layout or (revokes and has_producers(layout)))
        ]

    def paths_with_other_values(self, new: RouteChecks) -> set[str]:
        """Return the routes whose messages may have a value, or a producer's name, that those of `new` lack."""
        later, loses_name = new.under_paths_of(self).layouts, bool(self.lost_names(new))
        return {
            path
            for path, layout in self.layouts.items()
            if (loses_name and has_producers(layout))
            or without_requirements(layout) != without_requirements(later.get(path, layout))
        }

    def lost_names(self, new: RouteChecks) -> set[str]:
        """Return the producers that `new` revokes or renames."""
        return (
            set()
            if self.credentials == new.credentials
            else {*successors_by_name(self.credentials, new.credentials)}
        )

    def under_paths_of(self, old: RouteChecks) -> RouteChecks:
        """Add the paths that only `old` has, each with the layout of a route that may be its new name."""
        added = {each for path, each in self.layouts.items() if path not in old.layouts}
        if not added:
            return self
        other = min(added)
        renamed = {x: each if each in added else other for x, each in old.layouts.items()}
        return self._replace(layouts=renamed | self.layouts)

    def producers_removed_by(self, new: RouteChecks) -> set[str]:
        """Return none if `new` opens a route, on which they may still be admitted."""
        before, after = (
            {x for x, y in each.layouts.items() if not has_producers(y)} for each in (self, new)
        )
        if after - before:
            return set()
        return {name for _, name in self.credentials} - {name for _, name in new.credentials}


def members_with_replaced_checks(route_mask: int, ledger: LedgerQueries) -> Iterator[str]:
    """Yield the members whose checks of one of those routes a majority has replaced.

    A command is written for the checks of that majority. This rule is part of the log format.
    """
    files, history = ledger.revisions.files, ledger.revisions.history
    numbers = {node: history[each.file_hash].number for node, each in files.items()}
    retired = ledger.retired_files.by_hash
    # A member's file may be the only one of its kind, and so is never retired by the others.
    was_edited = any(each.changed_routes & route_mask for each in retired.values())
    for node in (x for x in files if was_edited or files[x].file_hash in retired):
        own = RouteChecks.of_member(node, ledger)
        later = (RouteChecks.of_member(x, ledger) for x in files if numbers[x] > numbers[node])
        changes = (own.paths_changed_by(each.under_paths_of(own)) for each in later)
        masks = (ledger.route_bitmask_for_paths(each) for each in changes if each)
        if 2 * sum(bool(each & route_mask) for each in masks) > len(files):
            yield node
