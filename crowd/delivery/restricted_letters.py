"""Dead letters that were kept from a consumer because, after an edit, it may not be meant to see them.

No later edit lifts that restriction, so only an operator can: `crowd dlq replay --force`. A logged dead
letter cannot get a new field, so the start of its error is the mark. Stored errors depend on these texts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.delivery.scheduling.outcome import AttemptFailure, dead_letter_error_text
from crowd.http.client.failure import FailureKind

if TYPE_CHECKING:
    from crowd.ledger.dead_letters import DeadLetterEntry

RESTRICTED: Final = "replay this only if the consumer may receive it"
TAKEN_ROUTE: Final = f"{RESTRICTED}: an edit took its route from the consumer"


class UndeliverableByFilterError(Exception):
    """A message may not be sent, because it does not verifiably pass the consumer's filter."""


def is_restricted(letter: DeadLetterEntry, cause: str = RESTRICTED) -> bool:
    mark = dead_letter_error_text(AttemptFailure(FailureKind.UNDELIVERABLE, cause))
    return letter.reason == "undeliverable" and letter.detail.startswith(mark)
