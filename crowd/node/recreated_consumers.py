"""Warns of the messages that arrived between a consumer's removal and its recreation. No I/O.

A file that restores a table looks as if nothing had happened, but its consumer starts at the newest message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.removal_gaps import count_recent_messages_in_gap, gap_of
from crowd.model.units import format_count
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.removed_tables import WARNINGS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from crowd.ledger.queries import LedgerQueries


def recreated_consumer_warnings(ledger: LedgerQueries) -> Iterator[ConfigWarning]:
    """Each lasts until a replay to its consumer starts, or those messages are an hour old or compacted."""
    removed, left = {each.name for each in ledger.removed_consumers.values()}, WARNINGS_MAX
    for consumer in ledger.non_replay_consumers():
        name = consumer.settings.name
        if not (name in removed and left):
            continue
        if (count := count_recent_messages_in_gap(consumer, ledger)) and (
            gap := gap_of(name, ledger)
        ):
            left -= 1
            yield ConfigWarning(
                WarningKind.CONSUMER_RECREATED,
                f"The recreated consumer {name} may lack messages",
                f"{name} was removed and added again, and does not get up to {format_count(count, 'recent message')} "
                "on its routes that arrived in between",
                f"if it needs them, {gap.replay_advice(name)}",
            )
