"""One consumer's final delivery results that the ledger has not applied yet.

Groups results into proposals and tracks which have taken effect. Proposals take effect in order.

    delivered, dead -> proposed -> (removed: applied to the ledger)
    dead <- proposed               the dead-letter queue was full
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.delivery.scheduling.retry_state import dead_letter_number, is_pseudo_position
from crowd.model.command import UNCONFIRMED_REASON

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from crowd.delivery.scheduling.retry_state import MessageToDeadLetter
    from crowd.model.message import Position, SkippedOrErasedMessages

SETTLE_MAX: Final = 4_096
"""Positions in one `MarkMessagesDelivered`; a quarter of what a command may hold."""

DEAD_MAX: Final = 1_024
"""Unproposed dead letters at which attempts stop. Each holds up to 4 KiB of error text."""

LETTER_RESULT_TIMEOUT_S: Final = 5.0
"""A dead letter still due this long after its result was proposed is attempted again: it was
reassigned and then assigned back, or there was no capacity. A commit takes milliseconds.
"""


class UncommittedDeliveryResults:
    def __init__(self) -> None:
        self.delivered: list[Position] = []
        """Delivered messages that are not proposed yet."""
        self.dead: list[MessageToDeadLetter] = []
        """Unproposed failures: dead letters that failed again first, then messages in order of
        failure.
        """
        self.redelivered: list[int] = []
        """Numbers of the dead letters that were delivered and are not proposed yet."""
        self._proposed: deque[tuple[Position, ...]] = deque()
        self._proposed_letters: dict[Position, MessageToDeadLetter] = {}
        self._proposed_at_s: dict[int, float] = {}  # by dead letter number

    @property
    def proposals_in_flight(self) -> int:
        return len(self._proposed)

    @property
    def is_full(self) -> bool:
        return len(self.dead) >= DEAD_MAX

    def unstored_dead_letters(self) -> list[MessageToDeadLetter]:
        """Return the failures, including proposed ones: those may still lack capacity."""
        return [*self.dead, *self._proposed_letters.values()]

    def add_dead_letter(self, dead: MessageToDeadLetter) -> None:
        """Queue a failed message to be proposed as a dead letter.

        A redelivered dead letter goes first: its payload is already stored, so it needs no space.
        """
        if is_pseudo_position(dead.position):
            self.dead.insert(0, dead)
        else:
            self.dead.append(dead)

    def delivered_ranges_to_propose(self) -> tuple[tuple[Position, Position], ...]:
        """Return the inclusive position ranges of the deliveries to write to the Raft log next."""
        return positions_to_ranges(sorted(self.delivered[:SETTLE_MAX]))

    def on_delivered_ranges_proposed(self) -> None:
        self._proposed.append(tuple(self.delivered[:SETTLE_MAX]))
        del self.delivered[:SETTLE_MAX]

    def on_dead_letters_proposed(self, count: int, now_s: float) -> None:
        """Record that the first `count` queued dead letters were proposed to the Raft log."""
        dead_lettered = {
            dead.position: dead
            for dead in self.dead[:count]
            if not is_pseudo_position(dead.position)
        }
        if dead_lettered:
            self._proposed.append(tuple(sorted(dead_lettered)))  # the order the ledger uses
            self._proposed_letters.update(dead_lettered)
        letters = (dead_letter_number(dead.position) for dead in self.dead[:count])
        self._proposed_at_s |= {number: now_s for number in letters if number}
        del self.dead[:count]

    def on_dead_letter_removals_proposed(self, removed_count: int, now_s: float) -> None:
        """Record that a Raft proposal deletes the oldest `removed_count` delivered dead letters."""
        self._proposed_at_s |= dict.fromkeys(self.redelivered[:removed_count], now_s)
        del self.redelivered[:removed_count]

    def drop_applied_proposals(self, is_settled: Callable[[Position], bool]) -> list[Position]:
        """Forget the proposals that were applied; return the messages that became dead letters."""
        dead_lettered: list[Position] = []
        while self._proposed and is_settled(self._proposed[0][-1]):
            positions = self._proposed.popleft()
            if self._proposed_letters and positions[-1] in self._proposed_letters:
                dead_lettered += positions
        for position in dead_lettered:
            del self._proposed_letters[position]
        if len(self._proposed) > 1 and is_settled(self._proposed[1][-1]):
            # A later proposal took effect, so this one lacked capacity. Propose it again.
            dead_lettered += self.requeue_unstored_dead_letters(is_settled)
        return dead_lettered

    def is_being_dead_lettered(self, position: Position) -> bool:
        """Return whether a message is in a dead-letter proposal that is not applied yet."""
        return position in self._proposed_letters

    def requeue_unstored_dead_letters(
        self, is_settled: Callable[[Position], bool]
    ) -> list[Position]:
        """Requeue the messages that the oldest proposal failed to store as dead letters.

        That happens if the dead-letter queue is full. Returns the messages that it did store.
        """
        if not self._proposed or self._proposed[0][-1] not in self._proposed_letters:
            return []
        positions = self._proposed.popleft()
        dead = {position: self._proposed_letters.pop(position) for position in positions}
        self.dead.extend(dead[position] for position in positions if not is_settled(position))
        return [position for position in positions if is_settled(position)]

    def drop_skipped_messages(self, skipped: SkippedOrErasedMessages) -> list[Position]:
        """Drop the results of skipped messages; return those that would have been dead-lettered."""
        self.delivered = [position for position in self.delivered if position not in skipped]
        removed = [dead.position for dead in self.dead if dead.position in skipped]
        if removed:
            self.dead = [dead for dead in self.dead if dead.position not in skipped]
        return removed

    def drop_stale_dead_letters(self, is_still_assigned: Callable[[int], bool]) -> None:
        """Forget failed redeliveries of dead letters that were purged or reassigned meanwhile.

        Stops at the first dead letter whose number `is_still_assigned` to this consumer.
        """
        while self.dead and is_pseudo_position(self.dead[0].position):
            if is_still_assigned(dead_letter_number(self.dead[0].position)):
                break
            del self.dead[0]

    def next_redelivery_timeout_s(self) -> float | None:
        """Return when the oldest proposed result of a redelivery times out; None without one."""
        times_s = self._proposed_at_s
        return min(times_s.values()) + LETTER_RESULT_TIMEOUT_S if times_s else None

    def pop_timed_out_dead_letters(
        self, dead_letters_to_redeliver: Collection[int], now_s: float
    ) -> list[int]:
        """Return the numbers of dead letters to send again, because their last result was lost.

        A result counts as lost if its dead letter is still among `dead_letters_to_redeliver`,
        `LETTER_RESULT_TIMEOUT_S` after the result was proposed to the Raft log.
        """
        if not self._proposed_at_s:
            return []
        known = set(dead_letters_to_redeliver)
        self._proposed_at_s = {n: at_s for n, at_s in self._proposed_at_s.items() if n in known}
        overdue = [
            n for n, at_s in self._proposed_at_s.items() if at_s + LETTER_RESULT_TIMEOUT_S <= now_s
        ]
        for number in overdue:
            del self._proposed_at_s[number]
        return overdue


class SpaceNeeded(NamedTuple):
    """What a failed message needs in the dead-letter queue, and its Retry-After, if any."""

    message_bytes: int
    detail_bytes: int
    not_before_s: float


class MessagesAwaitingDeadLetterSpace:
    """Failed messages that stay pending because the dead-letter queue is full."""

    def __init__(self, uncommitted: UncommittedDeliveryResults) -> None:
        self._uncommitted = uncommitted
        self.positions: set[Position] = set()
        self.unrepeatable: list[MessageToDeadLetter] = []
        """Failed messages that must not be sent again. The others are retried meanwhile."""
        self.reason = ""
        """A description of the limit that was reached."""
        self.advice = ""
        """What the operator can do about that limit."""
        self.needs: dict[Position, SpaceNeeded] = {}
        """The messages among `positions` for which no space has appeared yet, oldest first."""
        self._has_space = False

    @property
    def is_full(self) -> bool:
        """Whether messages are waiting, and none of them fitted when last checked."""
        return bool(self.positions) and not self._has_space

    def on_no_space(self, position: Position, need: SpaceNeeded, reason: str, advice: str) -> None:
        self.reason, self.advice, self._has_space = reason, advice, False
        if not is_pseudo_position(position):
            self.needs[position] = need

    def waiting_copies(self) -> list[SpaceNeeded]:
        """Return what each unconfirmed delivery among the waiting messages needs."""
        copies = (dead for dead in self.unrepeatable if dead.reason == UNCONFIRMED_REASON)
        return [self.needs[dead.position] for dead in copies if dead.position in self.needs]

    def pop_fitting(
        self, free_bytes: int, limit_bytes: int, has_capacity: Callable[[int, int], bool]
    ) -> dict[Position, float]:
        """Return the messages that now fit, with the earliest time at which each may be retried.

        `has_capacity` takes a number of dead letters and the size of their error texts. Until half
        of the queue is free, only as many are returned as fit together. Otherwise each freed place
        would send them all to a consumer that may still reject them.
        """
        self.needs = {each: need for each, need in self.needs.items() if each in self.positions}
        is_scarce, detail_bytes = 2 * free_bytes < limit_bytes, 0
        fitting: dict[Position, float] = {}
        for position, need in self.needs.items():
            if need.message_bytes <= free_bytes and has_capacity(
                len(fitting) + 1, detail_bytes + need.detail_bytes
            ):
                fitting[position] = need.not_before_s
                detail_bytes += need.detail_bytes
                free_bytes -= need.message_bytes if is_scarce else 0
        self._has_space = bool(fitting) or not self.needs
        for position in fitting:
            del self.needs[position]
        return fitting

    def requeue_as_dead_letters(self) -> None:
        """Try again to dead-letter the messages that are unsafe to resend: there may be space."""
        for dead in self.unrepeatable:
            self._uncommitted.add_dead_letter(dead)
        self.unrepeatable = []


def positions_to_ranges(positions: list[Position]) -> tuple[tuple[Position, Position], ...]:
    """Return ascending, distinct `positions` as inclusive ranges."""
    if positions and positions == list(range(positions[0], positions[0] + len(positions))):
        return ((positions[0], positions[-1]),)  # a shortcut for the usual case
    ranges: list[tuple[Position, Position]] = []
    for position in positions:
        if ranges and position == ranges[-1][1] + 1:
            ranges[-1] = (ranges[-1][0], position)
        else:
            ranges.append((position, position))
    return tuple(ranges)
