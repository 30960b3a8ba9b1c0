"""The leader's table of waiting clients, and the responses that it keeps for them. Pure.

A message is marked if its client waits (`crowd.model.message.wait_mark`), so its response is kept
before anybody asks: the leader may deliver a message before a follower has applied it. A later
request with the same idempotency key finds the response for `KEPT_S`. All others get the state in
the ledger.

Invariant: ``dead`` and ``rejected`` are reported only once the ledger shows them, and so is every
response on a route with ``answer = "upstream"``. Otherwise the next leader would send the write again.

Invariant: a response is not evicted before its client has had time to ask for it.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, Protocol, TypeAlias

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from crowd.model.message import ConsumerId, Position

Field = tuple[bytes, bytes]
State: TypeAlias = Literal["delivered", "rejected", "dead", "settled", "unknown"]

PINNED_S: Final = 5.0
"""How long a response is safe from eviction while its client's node has not asked for it."""

PINNED_BYTES_MAX: Final = 128 << 20
"""Responses that no client has received yet: eight of the largest."""

SMALL_BYTES: Final = 4 << 10
"""A response of this size always fits, such as the error that replaces a larger one."""

KEPT_S: Final = 60.0
"""How long an answer is kept: a follower asks within a commit's time, and after a stall of its own; who heard
nothing and comes again with the same key, within a client's timeout or two."""

KEPT_MAX: Final = 512
KEPT_BYTES_MAX: Final = 32 << 20
"""Limits of the responses that are kept for repeated requests. The oldest are evicted first."""

ASKED_MAX: Final = 4_096
"""Who may be told: the waits of four nodes at their bound (`crowd.node.waits.WAITS_MAX`)."""

LOOK_EVERY_S: Final = 0.1
"""How often the ledger is looked at for all that is asked of a consumer: a millisecond for the most of
them. Mostly their attempts tell them first."""


class Ending(msgspec.Struct, frozen=True, gc=False):
    """How a message ended for its consumer, and the answer if it can be passed back.

    Without one ``status`` is 0. ``settled`` is said where it is not kept why no attempt follows,
    ``unknown`` where nobody can tell (any more).
    """

    state: State
    status: int = 0
    headers: tuple[Field, ...] = ()
    body: bytes = b""

    @property
    def size_bytes(self) -> int:
        """What it takes."""
        return len(self.body) + sum(len(name) + len(value) for name, value in self.headers)


UNKNOWN: Final = Ending("unknown")


class Ends(Protocol):
    """What is asked of the ledger."""

    def settled_of(
        self, consumer: ConsumerId, positions: Collection[Position]
    ) -> Sequence[Position]:
        """Return those of some positions, at least one, that are settled."""

    def ended_as(
        self, consumer: ConsumerId, position: Position
    ) -> Literal["delivered", "rejected", "dead", "settled"] | None:
        """Return how a message ended for a consumer, as far as that is kept; None if it did not."""


class _Asking(NamedTuple):
    until_s: float
    tell: Callable[[Ending], None]


class _KeptEnding(NamedTuple):
    until_s: float
    ending: Ending
    is_certain: bool  # else the ledger is to show it first


class _OfConsumer:
    """What is asked of one consumer, by position and node, and what ended and is to be shown so.

    As much may have ended as `crowd.delivery.planning.endings` bounds, or as was accepted within moments.
    """

    __slots__ = ("asked", "dying", "is_passed_over", "look_s")

    def __init__(self) -> None:
        self.asked: dict[Position, dict[str, _Asking]] = {}
        self.dying: set[Position] = set()
        self.look_s = float("-inf")
        self.is_passed_over = False


class Awaited:
    """What is asked for, and what is kept. In the reactor's thread."""

    def __init__(self) -> None:
        self._of: dict[ConsumerId, _OfConsumer] = {}
        self._asked_count = 0
        self._kept: OrderedDict[tuple[ConsumerId, Position], _KeptEnding] = OrderedDict()
        self._kept_bytes = 0
        self._pinned: OrderedDict[tuple[ConsumerId, Position], _KeptEnding] = OrderedDict()
        self._pinned_bytes = 0
        self.is_put_off: Callable[[ConsumerId, Position], bool] = lambda *_: False
        """Tells whether who asks for a message hears at once that its answer takes longer."""

    @property
    def asked(self) -> int:
        """How many wait to be told; some of them perhaps no more."""
        return self._asked_count

    @property
    def kept(self) -> int:
        """How many answers are kept."""
        return len(self._kept) + len(self._pinned)

    @property
    def has_uncommitted(self) -> bool:
        """Whether a client waits for a response whose outcome is not in the ledger yet."""
        return any(not of.dying.isdisjoint(of.asked) for of in self._of.values())

    def has_room_for(self, ending: Ending) -> bool:
        """Return whether a response fits within the memory limit."""
        size = ending.size_bytes
        return size <= SMALL_BYTES or self._pinned_bytes + size <= PINNED_BYTES_MAX

    def is_asked_for(self, position: Position) -> bool:
        """Return whether a client waits for any consumer's response to this message."""
        return any(position in of.asked for of in self._of.values())

    def is_decided(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether the client's response is final: the API's, or crowd's own 200."""
        kept = self._entry(consumer, position)
        return kept is not None and kept.is_certain

    def asks(self, consumer: ConsumerId, position: Position, until_s: float = 0.0) -> bool:
        """Return whether anybody waits for this message, and until `until_s` or longer.

        Whoever was to when it was posted.
        """
        of = self._of.get(consumer)
        if of is None or position not in of.asked:
            return False
        return any(each.until_s >= until_s for each in of.asked[position].values())

    def asked_of(self, consumer: ConsumerId) -> Sequence[Position]:
        """Return the messages that anybody waits for."""
        of = self._of.get(consumer)
        return () if of is None else tuple(of.asked)

    # --- Told by those who wait -------------------------------------------------------------------

    def ask(
        self, consumer: ConsumerId, position: Position, who: str, tell: Callable[[Ending], None],
        now_s: float, until_s: float, end: State | None,
    ) -> None:  # fmt: skip
        """Have `tell` called once, now or when the message ends; perhaps never after `until_s`.

        `who` is the node that asks: it is told once, for all of its producers that wait. `end` is
        what the ledger shows, None for nothing yet.
        """
        self._forget(now_s)
        kept = self._entry(consumer, position)
        if kept is not None and kept.ending is UNKNOWN and end is not None:
            kept = None  # the message has ended since
        if kept is not None and (kept.is_certain or _shows(end, kept.ending)):
            self._unpin(consumer, position)
            tell(kept.ending)
            return
        if end is not None:
            tell(Ending(end))
            return
        is_put_off = kept is None and self.is_put_off(consumer, position)
        if is_put_off:
            self.put_off(consumer, position, now_s)
        if is_put_off or self._is_full(now_s):
            tell(UNKNOWN)
            return
        asking = self._of.setdefault(consumer, _OfConsumer()).asked.setdefault(position, {})
        before = asking.get(who)
        if before is None:
            self._asked_count += 1
        else:
            until_s = max(until_s, before.until_s)
        asking[who] = _Asking(until_s, tell)

    def leave(self, consumer: ConsumerId, position: Position, who: str) -> None:
        """Forget that a node asked: none of its producers waits any more."""
        of = self._of.get(consumer)
        asking = {} if of is None else of.asked.get(position, {})
        if of is not None and asking.pop(who, None) is not None:
            self._asked_count -= 1
            if not asking:
                del of.asked[position]

    # --- Told by lanes ----------------------------------------------------------------------------

    def delivered(
        self, consumer: ConsumerId, position: Position, ending: Ending, now_s: float
    ) -> None:
        """Tell who waits for this message, and keep the answer for who asks late."""
        self._keep(consumer, position, ending, now_s, is_certain=True)
        self._tell(consumer, position, ending)

    def put_off(self, consumer: ConsumerId, position: Position, now_s: float) -> None:
        """Tell who waits for this message, and who asks late, that its answer takes longer."""
        of = self._of.get(consumer)
        if of is not None and position in of.dying:
            return  # the API has responded, and the outcome is being committed
        self._keep(consumer, position, UNKNOWN, now_s, is_certain=True)
        self._tell(consumer, position, UNKNOWN)
        self._unpin(consumer, position)

    def interrupt(self, consumer: ConsumerId, position: Position, error: Ending) -> None:
        """End the waits for a message with an error while its request is still in flight."""
        self._tell(consumer, position, error)

    def ended(
        self, consumer: ConsumerId, position: Position, ending: Ending, now_s: float
    ) -> None:  # fmt: skip
        """Keep the answer until the ledger shows that the message is settled, or a dead letter."""
        self._keep(consumer, position, ending, now_s, is_certain=False)
        self._of.setdefault(consumer, _OfConsumer()).dying.add(position)

    def look(self, consumer: ConsumerId, ledger: Ends, now_s: float) -> None:
        """Tell who waits for what the ledger shows to have ended, by whatever.

        At once for what died; for all others now and then, and `due_s` says when next.
        """
        of = self._of.get(consumer)
        if of is None:
            return
        wanted = of.dying
        of.is_passed_over = bool(of.asked) and now_s < of.look_s
        if of.asked and not of.is_passed_over:
            of.look_s = now_s + LOOK_EVERY_S
            wanted = of.dying | of.asked.keys()
        for position in ledger.settled_of(consumer, wanted) if wanted else ():
            end = ledger.ended_as(consumer, position)
            if end is not None:
                self._shown(consumer, position, end)

    def due_s(self, consumer: ConsumerId) -> float | None:
        """Return when `look` is to be called next, or None if only an entry asks for it."""
        of = self._of.get(consumer)
        return of.look_s if of is not None and of.is_passed_over else None

    def gone(self, consumer: ConsumerId) -> None:
        """Tell all that wait for a consumer that it is there no more."""
        of = self._of.pop(consumer, None)
        if of is not None:
            for position in list(of.asked):
                self._tell_all(of.asked.pop(position, {}), UNKNOWN)

    def clear(self) -> None:
        """Drop everything: this node no longer leads.

        A client whose outcome may still be committed is not told anything: its node asks the next leader.
        """
        self._kept.clear()
        self._pinned.clear()
        self._kept_bytes = self._pinned_bytes = 0
        for of in self._of.values():
            for position in of.dying:
                self._asked_count -= len(of.asked.pop(position, {}))
        for consumer in list(self._of):
            self.gone(consumer)

    # --- Within -----------------------------------------------------------------------------------

    def _entry(self, consumer: ConsumerId, position: Position) -> _KeptEnding | None:
        return self._pinned.get((consumer, position)) or self._kept.get((consumer, position))

    def _shown(self, consumer: ConsumerId, position: Position, end: State) -> None:
        kept, ending = self._entry(consumer, position), Ending(end)
        if kept is not None and _shows(end, kept.ending):
            ending = kept.ending
            table = self._pinned if (consumer, position) in self._pinned else self._kept
            table[consumer, position] = kept._replace(is_certain=True)
        self._tell(consumer, position, ending)

    def _tell(self, consumer: ConsumerId, position: Position, ending: Ending) -> None:
        of = self._of.get(consumer)
        if of is not None:
            of.dying.discard(position)
            if position in of.asked:
                self._unpin(consumer, position)
                self._tell_all(of.asked.pop(position), ending)

    def _tell_all(self, asking: dict[str, _Asking], ending: Ending) -> None:
        self._asked_count -= len(asking)
        for each in asking.values():
            each.tell(ending)

    def _keep(
        self, consumer: ConsumerId, position: Position, ending: Ending, now_s: float,
        *, is_certain: bool,
    ) -> None:  # fmt: skip
        self._forget(now_s)
        self._unpin(consumer, position)
        before = self._kept.pop((consumer, position), None)
        if before is not None:
            self._kept_bytes -= before.ending.size_bytes
        self._pinned[consumer, position] = _KeptEnding(now_s + KEPT_S, ending, is_certain)
        self._pinned_bytes += ending.size_bytes
        if len(self._pinned) > ASKED_MAX:
            self._unpin(*next(iter(self._pinned)))

    def _unpin(self, consumer: ConsumerId, position: Position) -> None:
        """Move a response to those that may be evicted."""
        entry = self._pinned.pop((consumer, position), None)
        if entry is None:
            return
        size = entry.ending.size_bytes
        self._pinned_bytes -= size
        self._kept[consumer, position] = entry
        self._kept_bytes += size
        while len(self._kept) > KEPT_MAX or self._kept_bytes > KEPT_BYTES_MAX:
            self._drop_oldest()

    def _forget(self, now_s: float) -> None:
        while self._pinned:
            key, oldest = next(iter(self._pinned.items()))
            if now_s < oldest.until_s - (KEPT_S - PINNED_S if oldest.is_certain else 0.0):
                break
            self._unpin(*key)
        while self._kept and next(iter(self._kept.values())).until_s <= now_s:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, kept = self._kept.popitem(last=False)
        self._kept_bytes -= kept.ending.size_bytes

    def _is_full(self, now_s: float) -> bool:
        """Return whether nobody more can wait, having let go of those whose time is over."""
        if self._asked_count >= ASKED_MAX:
            over = [
                (consumer, position, who)
                for consumer, of in self._of.items()
                for position, asking in of.asked.items()
                for who, each in asking.items()
                if each.until_s <= now_s
            ]
            for consumer, position, who in over:
                self.leave(consumer, position, who)
        return self._asked_count >= ASKED_MAX


def _shows(end: State | None, ending: Ending) -> bool:
    """Return whether the ledger, which has `end`, shows that a message ended so.

    It does not always keep why a message was settled.
    """
    return end == ending.state or (end == "settled" and ending.state in {"delivered", "rejected"})
