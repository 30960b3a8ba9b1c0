"""Warns of an edit after which a method of a route's path no longer needs the route's credential."""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.node.dry_run import find_guard_gaps

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.loader import Configuration


def opened_method_warnings(old: Configuration, new: Configuration) -> Iterator[str]:
    """Build both files' routers, and compare them. That is too slow for the reactor thread."""
    before, after = ({x.path for x in each.policies if x.requires_auth} for each in (old, new))
    if not before & after or old.file_hash == new.file_hash:
        return
    are_open = find_guard_gaps(new).open_methods
    were_open = find_guard_gaps(old).open_methods if are_open else {}
    for path in sorted(before & after & are_open.keys()):
        if opened := [each for each in are_open[path] if each not in were_open.get(path, ())]:
            methods = ", ".join(opened).replace("*", "other methods")
            yield f"route {path} is now open without authentication to {methods}; `crowd check` names the routes that serve them"
