"""The cluster's backlog: the pending messages of all consumers, as `limits.backlog` counts them.

Delivered messages do not count, even while an older pending message keeps them in the log, and
neither do replays. A message counts once for consumers with the same routes. It may count several
times for consumers whose routes overlap in part, but the total never exceeds the size of the log
from the oldest pending message on. Without any consumer, the whole log is the backlog.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.queries import LedgerQueries


class BacklogSize(NamedTuple):
    messages: int
    size_bytes: int


def cluster_backlog(ledger: LedgerQueries) -> BacklogSize:
    """Count all pending messages. Takes about 1 ms per group of consumers with the same routes."""
    groups: dict[int, list[Consumer]] = {}
    backlogs = []
    for consumer in ledger.non_replay_consumers():
        if consumer.watermark < consumer.position_of_last_route_change:
            # It may have messages of earlier routes.
            backlogs.append(_summed_backlog([consumer]))
        elif consumer.backlog:
            groups.setdefault(consumer.route_mask, []).append(consumer)
    for route_mask, group in groups.items():
        total = _summed_backlog(group)
        if len(group) > 1:
            first = min(consumer.watermark for consumer in group) + 1
            shared = ledger.position_index.count_messages_and_bytes(
                first, ledger.last_position, route_mask
            )
            total = BacklogSize(*map(min, total, shared, strict=False))
        backlogs.append(total)
    messages, size_bytes = sum(each[0] for each in backlogs), sum(each[1] for each in backlogs)
    return _capped_at_log_size(ledger, BacklogSize(messages, size_bytes))


def cluster_backlog_upper_bound(ledger: LedgerQueries) -> BacklogSize:
    """Overestimate `cluster_backlog` cheaply enough to run after every log entry."""
    return _capped_at_log_size(ledger, _summed_backlog(ledger.non_replay_consumers()))


def _summed_backlog(consumers: Sequence[Consumer]) -> BacklogSize:
    return BacklogSize(
        sum(each.backlog for each in consumers), sum(each.backlog_bytes for each in consumers)
    )


def _capped_at_log_size(ledger: LedgerQueries, backlog: BacklogSize) -> BacklogSize:
    log = BacklogSize(ledger.backlog_messages, ledger.backlog_bytes)
    return BacklogSize(*map(min, log, backlog, strict=False)) if ledger.consumers else log
