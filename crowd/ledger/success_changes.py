"""Decides whether an edit of ``on_status`` or ``on_redirect`` counts more responses as delivered.

A message that such a response kept pending, or made a dead letter, then ends without a copy.
A shorter list of failures can do that too, if it held the exceptions to ``"4xx"`` or ``"/thanks/*"``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.config.settings import ConsumerSettings

_STATUSES: Final = range(300, 600)


def classifies_responses(key: str) -> bool:
    return key.partition(".")[0] in {"on_status", "on_redirect"}


def may_widen_success(key: str, table: ConsumerSettings) -> bool:
    """Return whether `key` can be among the `options_widening_success`, whatever its old value."""
    group, _, name = key.partition(".")
    if group == "on_status":
        return any(name == "success" or not each.isdigit() for each in table.on_status.success)
    rules = table.on_redirect
    return group == "on_redirect" and bool(
        rules.success if name == "success" else rules.success_patterns
    )


def options_widening_success(old: ConsumerSettings, new: ConsumerSettings) -> Iterator[str]:
    before, after = old.on_status, new.on_status
    for status in _STATUSES if after.success and after != before else ():
        if (name := before.list_with(status)) != "success" == after.list_with(status):
            yield f"on_status.{name if after.success == before.success else 'success'}"
    was, now = old.on_redirect, new.on_redirect
    if {*now.success} - {*was.success}:
        yield "on_redirect.success"
    if now.success_patterns and {*was.failure} - {*now.failure}:
        yield "on_redirect.failure"
