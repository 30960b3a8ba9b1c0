"""Report of where a consumer redirected the messages that crowd keeps, and the alert for a new one.

It is read from the ledger, so every node gives the same report, also after a failover. Locations
are private: alerts and metrics have only counts.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Any, Final

from crowd.model.units import format_count
from crowd.node.alerts import NEW_REDIRECT, Alert

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer

LOCATIONS_MAX: Final = 20
"""Locations reported per consumer, newest first. An application with more has names in its URLs."""

NEW_FOR_S: Final = 3 * 86_400.0
"""How long a location counts as new: longer than a weekend."""

NOTIFIED_FOR_S: Final = 900.0
"""The same for `notify.url`. It is short, so that the next new location is notified too."""


def describe_redirects(
    ledger: Ledger, consumer: Consumer, now_us: int, new_for_s: float = NEW_FOR_S
) -> dict[str, Any]:
    """Return the report as JSON. Only a guessed location is new: dead letters have their own alert."""
    index, locations = ledger.dead_letters.redirects(consumer.id), []
    for each in index.main_locations(LOCATIONS_MAX):
        since_us = ledger.dead_letters[each.oldest].created_us
        locations.append({
            "location": each.label,
            "unconfirmed": each.unconfirmed,
            "dead": each.dead,
            "since_us": since_us,
            "new": each.unconfirmed > 0 and since_us > now_us - new_for_s * 1e6,
        })  # fmt: skip
    return {
        "count": len(index),
        "unconfirmed": index.unconfirmed_count,
        "new": len(_copies_by_new_location(ledger, consumer, now_us, new_for_s)),
        "locations": locations,
    }


def _copies_by_new_location(
    ledger: Ledger, consumer: Consumer, now_us: int, new_for_s: float
) -> list[int]:
    """Return the number of unconfirmed copies of every new location, listed or not."""
    letters = ledger.dead_letters
    index = letters.redirects(consumer.id)
    if not index.unconfirmed_count:
        return []

    def is_next_new(number: int) -> bool:  # numbers ascend with time, but have gaps
        following = letters.numbers_after(number, 1)
        return not following or letters[following[0]].created_us > now_us - new_for_s * 1e6

    last_old = bisect_left(range(letters.last), True, key=is_next_new)
    return index.unconfirmed_counts_since(last_old + 1)


def new_redirect_alerts(
    ledger: Ledger, consumer: Consumer, now_us: int, new_for_s: float = NEW_FOR_S
) -> list[Alert]:
    copies = _copies_by_new_location(ledger, consumer, now_us, new_for_s)
    if not copies:
        return []
    name, count = consumer.settings.name, sum(copies)
    title = f"{name} redirected forms to {format_count(len(copies), 'new location')}"
    why = f"crowd guessed that this means success, and keeps a copy of {format_count(count, 'message')} that no client saw redirected"
    do = (
        "Check the locations in `crowd status`. If one means failure, run "
        f"`crowd dlq replay --consumer {name} --all --location LOCATION`. "
        "A failed form can lead to the same page as a successful one, so check your "
        "application's data before you list a location in `on_redirect.success` and purge its copies"
    )
    return [
        Alert(
            NEW_REDIRECT,
            name,
            title,
            why,
            do,
            f"crowd dlq list --consumer {name} --state unconfirmed",
        )
    ]
