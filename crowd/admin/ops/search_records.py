"""Records that a message search yields: its matches and its progress. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

import msgspec

from crowd.ledger.message_status import recipients_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.admin.ops.search_filter import MessageSummary
    from crowd.ledger import Ledger
    from crowd.model.message import Position

type ConsumerState = tuple[str, str, int | None]
"""A consumer's name, a message's state for that consumer, and its dead-letter number if any."""

type SearchEnd = Literal["all", "time", "limit", "broken", "stopped"]
"""Why a search ended: nothing is left, its timeout, its result limit, an error or a cancel."""


class FoundMessage(msgspec.Struct, frozen=True):
    """A match. `route` is None if only its dead letter is left, which does not record the route."""

    id: str
    position: Position
    accepted_us: int
    route: str | None
    summary: MessageSummary
    states: list[ConsumerState]


class SearchProgress(msgspec.Struct, frozen=True):
    """How far a search has come. A search's last record is the only one with an `end`.

    `after` is the message ID at which another search can continue. `unread` counts the entries and
    messages that could not be searched, including the `undecodable` ones.
    """

    log_from_us: int | None = None
    through_us: int | None = None
    share: float = 0.0
    after: str | None = None
    unread: int = 0
    undecodable: int = 0
    end: SearchEnd | None = None
    problem: str | None = None


type SearchRecord = FoundMessage | SearchProgress
type RecordReceiver = Callable[[SearchRecord], None]


def message_states_by_consumer(ledger: Ledger, position: Position) -> list[ConsumerState]:
    """Return a message's state for each of its consumers.

    After compaction, only the consumers that have it in their dead-letter queue are known.
    """
    found: list[ConsumerState] = []
    for each in recipients_of(ledger, position):
        name = (ledger.removed_consumers.get(each) or ledger.consumers[each].definition).name
        number = ledger.dead_letters.find_dead_letter_number(each, position)
        found.append((name, ledger.final_outcome(each, position) or "waiting", number))
    return found


def delivery_states_to_json(states: list[ConsumerState]) -> list[dict[str, Any]]:
    return [
        {"name": name, "state": state} | ({} if number is None else {"letter": number})
        for name, state, number in states
    ]
