"""Expiry of replays: the leader removes a replay when it is finished or the disk is nearly full."""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.config.replays import is_replay_text_filter_erased
from crowd.model.command import RemoveConsumer

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer

_log = Logger()


def replay_removal_commands(ledger: Ledger, *, is_disk_nearly_full: bool) -> list[RemoveConsumer]:
    """Return the commands that the leader should propose to remove replays.

    A finished replay is kept while it has dead letters, because they are listed and redelivered
    under its name. When the disk is nearly full, unfinished replays are dropped, so that
    the entries they retain do not cause producers to be rejected.
    """
    commands = []
    for replay in ledger.consumers.values():
        if replay.replay_of is None:
            continue
        if not replay.backlog and not _has_dead_letters(ledger, replay):
            commands.append(RemoveConsumer(consumer=replay.id, backlog="refuse"))
        elif is_replay_text_filter_erased(replay.definition):
            # Only in a restored backup that has the erased definition but not the entry that ended the replay.
            _log.warn(
                "cancelling replay {name}: its search text was erased", name=replay.definition.name
            )
            commands.append(RemoveConsumer(consumer=replay.id, backlog="drop"))
        elif replay.backlog and is_disk_nearly_full:
            _log.warn(
                "cancelling replay {name} with {left:,} pending messages: the disk is nearly full",
                name=replay.definition.name, left=replay.backlog,
            )  # fmt: skip
            commands.append(RemoveConsumer(consumer=replay.id, backlog="drop"))
    return commands


def _has_dead_letters(ledger: Ledger, replay: Consumer) -> bool:
    stored = ledger.dead_letters.consumer_counters(replay.id).queued_message_count
    return stored > 0 or bool(ledger.dead_letters.numbers_to_deliver(replay.id, 0, 1))
