"""Dead letters that were kept from a consumer because, after an edit, it may not be meant to see them.

No later edit lifts that restriction, so only an operator can: `crowd dlq replay --force`. A logged dead
letter cannot get a new field, so its error has the mark: at the start, or at the end once a forced replay
has failed. Stored errors depend on these texts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from crowd.http.client.failure import FailureKind
from crowd.model.command import DETAIL_LENGTH_MAX

if TYPE_CHECKING:
    from crowd.ledger.dead_letters import DeadLetterEntry

RESTRICTED: Final = "replay this only if the consumer may receive it"
TAKEN_ROUTE: Final = f"{RESTRICTED}: an edit took its route from the consumer"

_SEPARATOR: Final = ":  "
"""No consumer can write this: `dead_letter_error_text` never has two spaces in a row."""


class UndeliverableError(Exception):
    """A message may not be sent, because it is restricted or does not verifiably pass the consumer's filter."""


def is_restricted(letter: DeadLetterEntry, cause: str = RESTRICTED) -> bool:
    return _restriction(letter.reason, letter.detail).startswith(cause)


def keep_restriction(letter: DeadLetterEntry, reason: str, error_text: str) -> str:
    """Return the error of `letter`'s successor. Forcing one replay does not force the next."""
    mark = _restriction(letter.reason, letter.detail)[: DETAIL_LENGTH_MAX // 3]
    if not mark or _restriction(reason, error_text):
        return error_text
    room = DETAIL_LENGTH_MAX - len(_SEPARATOR + mark)
    if len(error_text) > room:  # a redirect is at the start, and a warning of duplicates at the end
        error_text = f"{error_text[: room - 201]}…{error_text[-200:]}"
    return error_text + _SEPARATOR + mark


def _restriction(reason: str, error_text: str) -> str:
    own = error_text.removeprefix(f"{FailureKind.UNDELIVERABLE}: ")
    if reason == "undeliverable" and own.startswith(RESTRICTED):
        return own
    _, found, cause = error_text.rpartition(_SEPARATOR + RESTRICTED)
    return RESTRICTED + cause if found else ""
