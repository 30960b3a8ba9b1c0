"""Decides whether an edit of ``on_status`` or ``on_redirect`` counts more responses as delivered.

A message that such a response kept pending, or made a dead letter, then ends. Removing a rule can do that too:
it may be an exception to ``"4xx"``, or leave a redirect to ``on_redirect`` or to a guess. A guess keeps a copy,
but only while there is room.

The result is part of log format 6, because `crowd.ledger.dropped_messages` records it.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Final

from crowd.model.definition import CONSUMERS_MAX
from crowd.model.redirect_location import SUCCESS_REDIRECTS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.settings import ConsumerSettings, StatusRules

_STATUSES: Final = range(300, 600)


def classifies_responses(key: str) -> bool:
    return key.partition(".")[0] in {"on_status", "on_redirect"}


def options_widening_success(old: ConsumerSettings, new: ConsumerSettings) -> Iterator[str]:
    if old.on_status != new.on_status:
        yield from _widening_lists(old.on_status, new.on_status)
    was, now = old.on_redirect, new.on_redirect
    if {*now.success} - {*was.success} or (was.success_patterns and not now.success_patterns):
        yield "on_redirect.success"
    if {*was.failure} - {*now.failure}:
        yield "on_redirect.failure"


@lru_cache(CONSUMERS_MAX)
def _widening_lists(old: StatusRules, new: StatusRules) -> frozenset[str]:
    names = set()
    for status in _STATUSES:
        had, has = old.list_with(status), new.list_with(status)
        if had != "success" == has:
            names.add(had if new.success == old.success else has)
        elif had not in {None, "success"} and has is None and status in SUCCESS_REDIRECTS:
            names.add(had)
    return frozenset(f"on_status.{each}" for each in names)
