"""Whether there is room for more: on the disk, in the backlog, and for what waits for the disk.

Decides when producers are refused, when they are told to come back, and when offers wait (I7).
Leaves to ``drain`` how a wait follows from what was settled, to the journal what a full disk still
takes, and to the engine who is told.

In the reactor only.
"""

from __future__ import annotations

from operator import sub
from typing import TYPE_CHECKING, Final, NamedTuple

from crowd.ledger.backlog import PendingTotal, backlog_of, upper_bound_of
from crowd.model.errors import BacklogFullError
from crowd.raft.drain import DrainRate, Level, wait_s

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.ledger import Ledger
    from crowd.ledger.consumers import Consumer
    from crowd.model.clock import Clock
    from crowd.model.errors import RefusedError
    from crowd.model.message import ConsumerId, RouteId
    from crowd.raft.journal import Journal
    from crowd.raft.seams import Bounds, Space

PENDING_BYTES_MAX: Final = 16 << 20
"""Entries that wait for the disk: above this a leader takes no offer, and a follower no entry, so
that a disk that hangs or is full does not fill the memory. What was not taken comes again."""
TIGHT: Final = 2
"""Times the floor. A log that grows by 64 MiB between two releases comes back from there."""
FULL_S: Final = 1.0
"""How long a leader whose disk is full goes on leading: others may have room."""
DISK_S: Final = 30
"""When to try a node again whose disk is full: nobody knows who will make room there. Others may
have some, so a producer that asks them meanwhile does well."""


class Drains(NamedTuple):
    """How fast a backlog drains, by both of its measures."""

    bytes: DrainRate
    messages: DrainRate


class Room:
    """The room that this node has."""

    def __init__(
        self,
        clock: Clock,
        journal: Journal,
        ledger: Ledger,
        bounds: Bounds,
        space: Callable[[], Space],
    ) -> None:
        self._clock = clock
        self._journal = journal
        self._ledger = ledger
        self._bounds = bounds
        self._space = space
        self._full_since_s: float | None = None
        self._drains = Drains(DrainRate(), DrainRate())
        self._overlap = PendingTotal(0, 0)  # by how much the cheap bound last exceeded the backlog
        self._consumers: dict[ConsumerId, Drains] = {}

    @property
    def for_entries(self) -> bool:
        """Whether the disk keeps up with a leader's entries."""
        return self._journal.pending_bytes < PENDING_BYTES_MAX

    @property
    def for_offers(self) -> bool:
        """Whether the leader's disk keeps up with what is proposed."""
        return not self._journal.full and self.for_entries

    def look(self) -> bool:
        """Try a full disk again; return whether it has been full for long. Note what drained."""
        self._note()
        if not self._journal.full:
            self._full_since_s = None
            return False
        self._journal.retry()
        now_s = self._clock.seconds()
        if self._full_since_s is None:
            self._full_since_s = now_s
        return now_s - self._full_since_s >= FULL_S

    def _note(self) -> None:
        now_s, ledger = self._clock.seconds(), self._ledger
        backlog = self._backlog()
        idle, accepted_bytes = not backlog.messages, ledger.passed_bytes + ledger.backlog_bytes
        self._drains.bytes.note(now_s, accepted_bytes - backlog.size_bytes, idle=idle)
        self._drains.messages.note(now_s, ledger.tip - backlog.messages, idle=idle)
        for gone in self._consumers.keys() - ledger.consumers.keys():
            del self._consumers[gone]
        for consumer in ledger.consumers.values():
            if consumer.id not in self._consumers:
                self._consumers[consumer.id] = Drains(DrainRate(), DrainRate())
            drains = self._consumers[consumer.id]
            idle = not consumer.backlog
            drains.bytes.note(now_s, consumer.settled_bytes, idle=idle)
            drains.messages.note(now_s, consumer.done, idle=idle)

    def _backlog(self) -> PendingTotal:
        backlog, bound = backlog_of(self._ledger), upper_bound_of(self._ledger)
        self._overlap = PendingTotal(*map(sub, bound, backlog))
        return backlog

    @property
    def is_full(self) -> bool:
        """Whether a backlog may be at its limit: cheap, to be called after every entry."""
        return self._may_be_at_limit or any(
            consumer.is_full and consumer.definition.when_full == "refuse"
            for consumer in self._ledger.consumers.values()
        )

    @property
    def _may_be_at_limit(self) -> bool:
        ledger = self._ledger
        if not self._is_at_limit(PendingTotal(ledger.backlog_messages, ledger.backlog_bytes)):
            return False  # the usual case: even with delivered messages the log is below the limits
        return self._is_at_limit(PendingTotal(*map(sub, upper_bound_of(ledger), self._overlap)))

    def _is_at_limit(self, backlog: PendingTotal) -> bool:
        bounds = self._bounds
        return (
            0 < bounds.backlog_bytes <= backlog.size_bytes
            or 0 < bounds.backlog_messages <= backlog.messages
        )

    @property
    def is_short(self) -> bool:
        """Whether the disk has less free space than its floor."""
        space = self.space
        return self._journal.full or space.free_bytes < self.floor(space)

    @property
    def is_tight(self) -> bool:
        """Whether it soon has: the log is not to hold more for replays alone."""
        space = self.space
        return self._journal.full or space.free_bytes < TIGHT * self.floor(space)

    @property
    def space(self) -> Space:
        """What the disk has, now."""
        return self._space()

    def floor(self, space: Space) -> int:
        """Return how many bytes of it must stay free."""
        return self._bounds.floor(space)

    def refusal(self) -> BacklogFullError | None:
        """Return what a producer hears while there is no room for its message."""
        if self.is_short:
            words = "the disk's floor of free space is reached"
            return BacklogFullError(words, retry_after_s=DISK_S)
        backlog, bounds = self._backlog(), self._bounds
        after_s = _wait_s(
            self._drains,
            (backlog.size_bytes, bounds.backlog_bytes),
            (backlog.messages, bounds.backlog_messages),
        )
        if not after_s:
            return None
        return BacklogFullError("the configured backlog is reached", retry_after_s=after_s)

    def refusals(self) -> dict[RouteId, RefusedError]:
        """Return what a producer hears on the routes that a full consumer takes, if there are any.

        Consumers that skip new messages when they are full close no route.
        """
        ledger = self._ledger
        found: dict[RouteId, RefusedError] = {}
        for route, names in ledger.full_routes().items():
            full = [ledger.consumers[known] for known in map(ledger.consumer_id, names) if known]
            found[route] = BacklogFullError(
                f"the backlog of {', '.join(names)} is full",
                retry_after_s=max(map(self._consumer_wait_s, full)),
            )
        return found

    def _consumer_wait_s(self, consumer: Consumer) -> int:
        definition = consumer.definition
        return _wait_s(
            self._consumers.get(consumer.id) or Drains(DrainRate(), DrainRate()),
            (consumer.backlog_bytes, definition.backlog_bytes),
            (consumer.backlog, definition.backlog_messages),
        )


def _wait_s(drains: Drains, in_bytes: tuple[int, int], in_messages: tuple[int, int]) -> int:
    """Return when a backlog, held and bound by both measures, has room; 0 if it has some now."""
    held_bytes, held = in_bytes[0], in_messages[0]
    return wait_s((
        Level(*in_bytes, drains.bytes.rate, held_bytes // max(1, held), drains.bytes.still_s),
        Level(*in_messages, drains.messages.rate, 1, drains.messages.still_s),
    ))  # fmt: skip
