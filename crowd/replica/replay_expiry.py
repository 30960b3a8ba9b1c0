"""Decides which replays the leader removes.

A finished replay is kept while it has dead letters or unconfirmed copies, because they are reported
and redelivered under its name. When the disk is nearly full, unfinished replays are cancelled, so
that the entries they retain do not cause producers to be rejected. The exception is one that has yet
to deliver another consumer's dead letter, which would then expire.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from twisted.logger import Logger

from crowd.config.replays import is_replay_search_text_erased
from crowd.model.command import RemoveConsumer

if TYPE_CHECKING:
    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.message import ConsumerId

_log = Logger()


class ReplayExpiry:
    """Logs each cancellation, and once each replay that cannot be cancelled."""

    def __init__(self) -> None:
        self._reported: set[ConsumerId] = set()

    def due_removals(
        self, ledger: Ledger, log_time_us: int, *, is_disk_nearly_full: bool
    ) -> list[RemoveConsumer]:
        commands = []
        self._reported.intersection_update(ledger.consumers)
        for replay in ledger.consumers.values():
            if replay.replay_of is None:
                continue
            if not replay.backlog and not _has_dead_letters(ledger, replay):
                commands.append(RemoveConsumer(consumer=replay.id, backlog="refuse"))
            elif is_replay_search_text_erased(replay.definition):
                # Only in a restored backup that has the erased definition but not the entry that
                # ended the replay.
                commands += self._cancel(ledger, replay, log_time_us, "its search text was erased")
            elif replay.backlog and is_disk_nearly_full:
                commands += self._cancel(ledger, replay, log_time_us, "the disk is nearly full")
        return commands

    def _cancel(
        self, ledger: Ledger, replay: Consumer, log_time_us: int, reason: str
    ) -> list[RemoveConsumer]:
        if not ledger.is_replay_needed_by_others(replay, log_time_us):
            _log.warn(
                "cancelling replay {name} with {left:,} pending messages: {reason}",
                name=replay.definition.name, left=replay.backlog, reason=reason,
            )  # fmt: skip
            return [RemoveConsumer(consumer=replay.id, backlog="drop")]
        if replay.id not in self._reported:
            self._reported.add(replay.id)
            _log.warn(
                "keeping replay {name} although {reason}: another consumer's dead letter is queued "
                "to it, and would expire. Find that with `crowd dlq list --state pending`, and run "
                "`crowd dlq replay NUMBER --to {original}`",
                name=replay.definition.name, reason=reason, original=replay.replay_of,
            )  # fmt: skip
        return []


def _has_dead_letters(ledger: Ledger, replay: Consumer) -> bool:
    stored = ledger.dead_letters.consumer_counters(replay.id).queued_message_count
    return stored > 0 or bool(ledger.dead_letters.dead_letters_to_redeliver(replay.id, 0, 1))
