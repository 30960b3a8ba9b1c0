"""The guarded routes that a forged ``SCRIPT_NAME`` can reach in an API under a prefix. No I/O.

Gunicorn cuts the header's value from the path in place of the prefix that the API is configured
with, its *mount*. crowd does not know the mount, so it may be any literal start of a guarded route.
To assume all of them would block a proxy that sets the header, so the routes rule some out:

| guarded route | request's route | path | value | reaches it |
|---|---|---|---|---|
| ``/app/admin`` | any | ``/app/x/admin`` | ``/app/x`` | yes |
| ``/app/admin`` | catch-all | ``/x/admin`` | ``/x`` | yes |
| ``/app/admin`` | ``/x/<path:rest>`` | ``/x/admin`` | ``/x`` | no: that API serves ``/x`` |
| ``/app/<name>`` | catch-all | ``/x/a`` | ``/x`` | unless their servers differ |
| ``/app/v1/admin`` | catch-all | ``/app/admin`` | ``/app`` | yes |
| ``/app/v1/<name>`` | catch-all | ``/app/a`` | ``/app`` | no: every page of ``/app`` would |

The two "no" rows are safe if every route to the API begins with its whole mount.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from crowd.model.route_pattern import RoutePattern, parse_route_pattern
from crowd.producers.route_table import RouteTable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from crowd.producers.route_table import Endpoint


class MountTable:
    """The `guarded` endpoints without each possible mount. `origins` are each route's servers."""

    def __init__(self, guarded: Sequence[Endpoint], origins: Mapping[str, set[str]]) -> None:
        self._guarded = guarded
        self._origins = origins

    @cached_property
    def _mounts(self) -> dict[Endpoint, tuple[str, ...]]:
        """The segments of the mount, by the endpoint whose pattern is the rest of the route."""
        mounts = {}
        for each in self._guarded:
            literal = _literal_prefix(each.route)
            for depth in range(1, len(literal) + 1):
                rest = "/" + "/".join(each.route.split("/")[depth + 1 :])
                mounts[each._replace(pattern=RoutePattern(rest))] = literal[:depth]
        return mounts

    @cached_property
    def _table(self) -> RouteTable:
        """Built on first use, because few nodes ever receive the header."""
        return RouteTable(list(self._mounts), is_folded=True)

    def matches(self, route: str, cut: str, rest: str) -> Iterable[list[Endpoint]]:
        """Return for each mount the endpoints that a request on `route` may reach.

        `cut` is the decoded start of the path that the header removes, and `rest` is folded.
        """
        segments = tuple(cut.split("/")[1:])
        by_mount: dict[tuple[str, ...], list[Endpoint]] = {}
        for each in self._table.matches(rest):
            if self._may_reach(route, segments, each):
                by_mount.setdefault(self._mounts[each], []).append(each)
        return by_mount.values()

    def _may_reach(self, route: str, cut: tuple[str, ...], guarded: Endpoint) -> bool:
        mount, own = self._mounts[guarded], _literal_prefix(route)
        if _starts_with(cut, mount):
            return cut != mount  # the mount itself changes nothing
        is_named = bool(guarded.pattern.rules[0].literal_prefix)
        if _starts_with(own, cut):
            return is_named and _starts_with(own, mount)
        if is_named:
            return True
        # A variable matches nearly every request, so the mount needs further evidence.
        ours, theirs = self._origins.get(route), self._origins.get(guarded.route)
        is_other_server = ours and theirs and ours.isdisjoint(theirs)
        return not (is_other_server or _starts_with(mount, cut))


def _literal_prefix(route: str) -> tuple[str, ...]:
    return tuple(parse_route_pattern(route).rules[0].literal_prefix)


def _starts_with(segments: tuple[str, ...], start: tuple[str, ...]) -> bool:
    return segments[: len(start)] == start
