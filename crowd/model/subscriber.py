"""The meaning of a consumer's ``routes``: without that option, it subscribes to every route. No I/O.

This is what a table says. The cluster may deliver further routes while a member's file promises them;
`crowd.ledger.consumers.Consumer.route_mask` has those too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable


class Subscriber:
    """Base class of a consumer's parsed settings and its logged definition."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def routes(self) -> tuple[str, ...]: ...

    def subscribes_to(self, path: str | None) -> bool:
        return not self.routes or path in self.routes

    def subscribed_among(self, paths: Collection[str]) -> set[str]:
        return {each for each in self.routes if each in paths} if self.routes else {*paths}

    def subscribed_paths[T: Iterable[str] | None](self, all_paths: T) -> tuple[str, ...] | T:
        """Return ``routes`` in their order, even if `all_paths` lacks some; `all_paths` without that option."""
        return self.routes or all_paths
