"""Warns of the messages that arrived between a consumer's removal and its recreation. No I/O.

A file that restores a table looks as if nothing had happened, but its consumer starts at the newest message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from crowd.ledger.removal_gaps import count_recent_messages_in_gap, gap_of
from crowd.model.units import format_count
from crowd.model.warning import ConfigWarning, WarningKind
from crowd.node.removed_tables import WARNINGS_MAX, first_warnings

if TYPE_CHECKING:
    from crowd.ledger.queries import LedgerQueries


def recreated_consumer_warnings(ledger: LedgerQueries) -> list[ConfigWarning]:
    """Each lasts until a replay to its consumer starts, or those messages are an hour old or compacted."""
    removed = {each.name for each in ledger.removed_consumers.values()}
    warnings = []
    for consumer in ledger.non_replay_consumers():
        name = consumer.settings.name
        count = count_recent_messages_in_gap(consumer, ledger) if name in removed else 0
        if count and (gap := gap_of(name, ledger)):
            why = (
                f"{name} was removed and added again, and does not get up to "
                f"{format_count(count, 'recent message')} on its routes that arrived in between"
            )
            title = f"The recreated consumer {name} may lack messages"
            do = f"if it needs them, {gap.replay_advice(name)}"
            warnings.append(ConfigWarning(WarningKind.CONSUMER_RECREATED, title, why, do))
    return first_warnings(warnings[:WARNINGS_MAX], len(warnings))
