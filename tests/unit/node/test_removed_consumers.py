"""A removed consumer's dead letters stay visible until an operator deals with them."""

from __future__ import annotations

from crowd.model.command import (
    NO_FILE_HASH,
    ApplyConfig,
    PurgeDeadLetters,
    RemoveConsumer,
    ReplayDeadLetters,
)
from crowd.node.removed_consumers import dead_letters_of_removed_consumers, removed_consumer_alerts
from tests.unit.admin.test_operators import Node, definition


def test_consumers_of_one_name_share_an_alert_with_the_earliest_expiry():
    node = Node("old", "new")
    node.make_letters(1)
    node.make_letters(2, state="parked")
    node.make_letters(3, consumer=2)
    assert not dead_letters_of_removed_consumers(node.ledger)
    node.apply(RemoveConsumer(1, "drop"))
    table = definition("old", dead_letter={"max_age": "2h"})
    node.apply(ApplyConfig("a", NO_FILE_HASH, (), (table,)))
    node.make_letters(4, consumer=3)
    node.apply(RemoveConsumer(3, "drop"))
    assert dead_letters_of_removed_consumers(node.ledger) == {"old": (3, 7_200_000_000)}
    (alert,) = removed_consumer_alerts(node.ledger, 7_170_000_000)
    assert alert.title == "The removed consumer old has 3 dead letters"
    assert "expires in 30" in alert.why
    node.apply(ReplayDeadLetters(2, (1, 2)))
    node.apply(PurgeDeadLetters("operator", (4,)))
    assert not dead_letters_of_removed_consumers(node.ledger)
