"""Reports the dead letters of removed consumers, which no list of consumers shows, but which expire."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.config.replays import original_name
from crowd.ledger.dead_letters import NO_CONSUMER
from crowd.model.units import format_count, format_duration
from crowd.node.alerts import REMOVED_CONSUMER_DEAD_LETTERS, Alert

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.ledger import Ledger


class RemainingDeadLetters(NamedTuple):
    messages: int
    first_expiry_us: int


def dead_letters_of_removed_consumers(ledger: Ledger) -> dict[str, RemainingDeadLetters]:
    """Group them by name, which several removed consumers can share."""
    letters, found = ledger.dead_letters, dict[str, RemainingDeadLetters]()
    retention = ledger.retention()
    for oldest in letters.oldest_entries(NO_CONSUMER):
        if oldest.state == "dead" and (removed := ledger.removed_consumers.get(oldest.consumer)):
            expiry_us = retention.expiry_us(oldest)
            count, first_us = found.get(removed.name, (0, expiry_us))
            count += letters.counts_by_state(oldest.consumer)["dead"]
            found[removed.name] = RemainingDeadLetters(count, min(first_us, expiry_us))
    return found


def removed_consumer_alerts(ledger: Ledger, log_time_us: int) -> Iterator[Alert]:
    for name, (count, expiry_us) in dead_letters_of_removed_consumers(ledger).items():
        left = format_duration(max(0, expiry_us - log_time_us) / 1e6, coarse=True)
        yield Alert(
            REMOVED_CONSUMER_DEAD_LETTERS,
            name,
            f"The removed consumer {name} has {format_count(count, 'dead letter')}",
            f"The first one expires in {left}",
            f"Run `crowd dlq replay --consumer {name} --owner removed --all --to NAME`, which ignores the `routes` of NAME, or purge them with --owner removed. "
            f"To keep them longer, give a consumer named {original_name(name)} a longer dead_letter.max_age",
            f"crowd dlq list --consumer {name} --owner removed",
        )
