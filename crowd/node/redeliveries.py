"""Detection of parked messages and replayed dead letters that stay undelivered.

They are neither in a backlog nor dead, so no other alert covers them. The log does not record when
a replay began, so each node measures from when it first saw one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from crowd.model.units import format_count, format_duration
from crowd.node.alerts import OLD_BACKLOG_S, REDELIVERY_PENDING, Alert

if TYPE_CHECKING:
    from crowd.ledger import Ledger


class _Pending(NamedTuple):
    since_s: float
    messages: int


class RedeliveryTracker:
    def __init__(self) -> None:
        self._by_recipient: dict[str, _Pending] = {}
        self._now_s = 0.0

    def observe(self, ledger: Ledger, now_s: float) -> None:
        before, self._by_recipient, self._now_s = self._by_recipient, {}, now_s
        counts = ledger.dead_letters.count_pending_by_recipient()
        for each in ledger.consumers.values():
            if counts[each.id] and not each.paused:
                name = each.definition.name
                since_s = before[name].since_s if name in before else now_s
                self._by_recipient[name] = _Pending(since_s, counts[each.id])

    def alerts(self) -> list[Alert]:
        return [
            _alert(name, messages, self._now_s - since_s)
            for name, (since_s, messages) in self._by_recipient.items()
            if self._now_s - since_s >= OLD_BACKLOG_S
        ]


def _alert(name: str, messages: int, pending_s: float) -> Alert:
    title = f"{name} has not received {format_count(messages, 'parked or replayed message')}"
    why = f"Redelivery has lasted at least {format_duration(pending_s, coarse=True)}"
    do = "List these messages with the following command, then run `crowd why ID` to see the errors"
    return Alert(REDELIVERY_PENDING, name, title, why, do, "crowd dlq list --state pending")
