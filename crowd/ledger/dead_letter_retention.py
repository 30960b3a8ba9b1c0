"""Decides when a dead letter expires.

A removed consumer has no table to edit. So its dead letters, and those of its cancelled replays, also
remain for the `dead_letter.max_age` of each later consumer of its name. Released formats apply a purge
by the owner's age alone (`LedgerQueries.is_past_own_max_age`), so the leader proposes that purge later.

`expiring_redeliveries` is part of log format 6, and so is what it uses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.config.replays import original_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry, DeadLetterTable
    from crowd.ledger.snapshot_header import RemovedConsumer
    from crowd.model.message import ConsumerId

EXPIRY_NOTICE_US: Final = 86_400_000_000
"""A dead letter that remains for a day can still be saved after a warning."""


class RetentionPeriods:
    """A view of one moment. It takes time in proportion to the current and removed consumers."""

    def __init__(
        self,
        letters: DeadLetterTable,
        current: Iterable[Consumer],
        removed: Iterable[RemovedConsumer],
        edited_ages_us: Iterable[tuple[str, int]] = (),
    ) -> None:
        self._letters, edited = letters, dict(edited_ages_us)
        self.max_ages_us: dict[ConsumerId, int] = {}
        longest_us = dict(edited)
        for each in current:
            name = each.replay_of or each.definition.name
            age_us = edited.get(name, each.settings.dead_letter.max_age_us)
            self.max_ages_us[each.id] = longest_us[each.definition.name] = age_us
        for old in sorted(removed, key=lambda x: (-x.index, x.id)):
            age_us = max(old.dead_for_us, longest_us.get(original_name(old.name), 0))
            self.max_ages_us[old.id] = longest_us[old.name] = age_us

    def expiry_us(self, entry: DeadLetterEntry) -> int:
        """Return the log time from which it is deleted, unless it is parked or being replayed."""
        return entry.created_us + self.max_ages_us[entry.consumer]

    def expires_soon(self, entry: DeadLetterEntry, log_time_us: int) -> bool:
        return self.expiry_us(entry) < log_time_us + EXPIRY_NOTICE_US

    def expiring_redeliveries(
        self, recipients: Iterable[Consumer], log_time_us: int
    ) -> Iterator[DeadLetterEntry]:
        """Yield examples of the messages that removing `recipients` would make dead at nearly their full age."""
        queued = (x for each in recipients for x in self._letters.oldest_entries(each.id))
        return (each for each in queued if self.expires_soon(each, log_time_us))
