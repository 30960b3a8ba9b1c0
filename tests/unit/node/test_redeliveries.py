"""Messages that are neither in a backlog nor dead raise an alert if they stay undelivered."""

from __future__ import annotations

from crowd.model.command import PauseOrResumeConsumer, RemoveDeliveredDeadLetters, ReplayDeadLetters
from crowd.node.redeliveries import RedeliveryTracker
from tests.unit.ledger.test_dead_letters import dead_letter_payload, with_messages


def test_alert_names_the_recipient_until_it_is_paused_or_has_the_messages():
    (history, _), tracker = with_messages(), RedeliveryTracker()
    owner, other = (each.definition.name for each in history.ledger.consumers.values())

    def alerts_at(now_s):
        tracker.observe(history.ledger, now_s)
        return [each.title for each in tracker.alerts()]

    history.create_dead_letters(1, 1, 2, dead_letter_payload(3, "parked"))
    history.apply(ReplayDeadLetters(2, (1, 2)))
    assert alerts_at(0) == alerts_at(899) == []
    assert alerts_at(900) == [
        f"{owner} has not received 1 parked or replayed message",
        f"{other} has not received 2 parked or replayed messages",
    ]
    history.apply(PauseOrResumeConsumer(1, "pause"))
    history.apply(RemoveDeliveredDeadLetters(2, (1, 2)))
    assert alerts_at(901) == []
    history.apply(PauseOrResumeConsumer(1, "resume"))
    assert alerts_at(902) == []
