"""Bulk jobs that replay or purge letters, one slice at a time. The API calls them orders.

The next slice is proposed once the ledger reflects the previous one and the job's rate limit allows
it. ``crowd.admin.letters`` selects the letters and builds the commands.

A job exists only in the memory of the node that received the request. If that node stops, the
remaining letters are unchanged. Repeating the request continues the work, because a job selects
letters by their current state.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

from twisted.logger import Logger

from crowd.admin.operator_commands import PATIENCE_S
from crowd.model.command import Replay
from crowd.model.errors import ChangeRefusedError, UnknownOrderError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.admin.operator_commands import OperatorCommands
    from crowd.ledger.letters import Letter
    from crowd.model.clock import Clock, Timer
    from crowd.model.command import Purge

SLICE_MAX: Final = 500
"""Maximum letters per slice. A slice takes one reactor turn, about 10 microseconds per letter."""

ORDERS_MAX: Final = 16
"""Maximum running jobs, and also the number of finished jobs that are kept for display."""

LOOK_S: Final = 0.1
"""Interval at which a job polls the ledger for its slice, which takes about one commit."""

Slice: TypeAlias = "dict[int, Letter]"
"""Letters by number, in processing order."""


class OrderWork(Protocol):
    """The letters of a job, and the commands that process them."""

    @property
    def problem(self) -> str | None:
        """An explanation of the letters that were left out, or None. If set, the job failed."""

    def slice(self, after: int, limit: int) -> tuple[Slice, int | None]:
        """Examine up to `limit` letters from offset `after`.

        Returns those that match, and the next offset or None at the end.
        """

    def commands(self, part: Slice) -> list[Replay] | list[Purge]:
        """Return the commands to propose for a slice."""

    def is_done(self, command: Replay | Purge, number: int) -> bool:
        """Return whether the ledger reflects `command` for the letter `number`."""


class _Order:
    """The state of one job. ``problem`` is the reason why it did not complete."""

    def __init__(self, number: int, kind: str, work: OrderWork, rate: float | None) -> None:
        self.number = number
        self.kind = kind
        self.work = work
        self.rate = rate
        self.after: int | None = 0
        self.commands: deque[Replay | Purge] = deque()
        self.done = 0
        self.ended = False
        self.problem: str | None = None
        self.timer: Timer | None = None


class Orders:
    """Runs this node's letter jobs. Reactor thread only."""

    _log = Logger()

    def __init__(self, clock: Clock, operator_commands: OperatorCommands) -> None:
        self._clock = clock
        self._operator_commands = operator_commands
        self._orders: dict[int, _Order] = {}
        self._last = 0

    def begin(self, kind: str, work: OrderWork, *, rate: float | None) -> int:
        """Start a job, limited to `rate` letters per second; return its number.

        Raises ChangeRefusedError if `ORDERS_MAX` jobs are running.
        """
        working = [order for order in self._orders.values() if not order.ended]
        if len(working) >= ORDERS_MAX:
            raise ChangeRefusedError(f"found {len(working)} orders under way; expected fewer")
        ended = [order.number for order in self._orders.values() if order.ended]
        for number in ended[: max(0, len(ended) - ORDERS_MAX + 1)]:
            del self._orders[number]
        self._last += 1
        order = self._orders[self._last] = _Order(self._last, kind, work, rate)
        self._go_on(order)
        return order.number

    def describe(self) -> list[dict[str, Any]]:
        """Return JSON-ready descriptions of the jobs, oldest first."""
        return [
            {
                "order": order.number,
                "kind": order.kind,
                "rate": order.rate,
                "done": order.done,
                "ended": order.ended,
                "problem": order.problem,
            }
            for order in self._orders.values()
        ]

    def stop(self, number: int) -> None:
        """Stop a job without undoing its work. Raises UnknownOrderError."""
        order = self._orders.get(number)
        if order is None:
            raise UnknownOrderError(f"found no order {number} here; expected one of this node's")
        if not order.ended:
            self._end(order, "stopped")

    def close(self) -> None:
        """Stop all jobs at shutdown."""
        for order in self._orders.values():
            if not order.ended:
                self._end(order, "the node stops")

    def _go_on(self, order: _Order) -> None:
        """Propose the next command, schedule the next slice, or finish the job."""
        order.timer = None
        if not order.commands and order.after is not None:
            limit = SLICE_MAX if order.rate is None else max(1, min(SLICE_MAX, int(order.rate)))
            part, order.after = order.work.slice(order.after, limit)
            order.commands.extend(order.work.commands(part))
        if order.commands:
            self._ask(order, order.commands.popleft())
        elif order.after is None:
            self._end(order, order.work.problem)
        else:
            order.timer = self._clock.callLater(0, self._go_on, order)

    def _ask(self, order: _Order, command: Replay | Purge) -> None:
        def is_done() -> bool:
            return all(order.work.is_done(command, number) for number in command.letters)

        try:
            name = f"order {order.number}"
            self._operator_commands.ask(name, command, lambda: order.ended or is_done())
        except ChangeRefusedError as error:
            self._end(order, str(error))
            return
        self._look(order, command, is_done, self._clock.seconds())

    def _look(
        self, order: _Order, command: Replay | Purge, is_done: Callable[[], bool], asked_s: float
    ) -> None:
        """Poll until the command proposed at `asked_s` takes effect; then continue at the rate."""
        waited_s = self._clock.seconds() - asked_s
        count = len(command.letters)
        if is_done():
            order.done += count
            pace_s = 0.0 if order.rate is None else count / order.rate
            order.timer = self._clock.callLater(max(0.0, pace_s - waited_s), self._go_on, order)
        elif (
            isinstance(command, Replay)
            and command.consumer not in self._operator_commands.consumers
        ):
            self._end(order, "the consumer was removed")
        elif waited_s >= PATIENCE_S:
            self._end(order, f"not done within {PATIENCE_S:g} s; ask again")
        else:
            order.timer = self._clock.callLater(
                LOOK_S, self._look, order, command, is_done, asked_s
            )

    def _end(self, order: _Order, problem: str | None) -> None:
        order.ended, order.problem = True, problem
        if order.timer is not None and order.timer.active():
            order.timer.cancel()
        order.timer = None
        self._log.info(
            "order {order} ends: {kind} of {done} letters{problem}",
            order=order.number, kind=order.kind, done=order.done,
            problem="" if problem is None else f"; {problem}",
        )  # fmt: skip
