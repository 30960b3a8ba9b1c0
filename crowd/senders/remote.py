"""The node's side of a sender process: a `MessageSender` for each consumer, and supervision.

Invariants:

- An attempt that was handed to a process ends with its result, with an abort, or after the process
  has *exited*. A stalled process therefore cannot write a message after its ordered successor.
- A lease that is issued after an abort follows that abort on the link, so an aborted request can be
  written only until the lease of that moment ends, as with any former leader (I4).
- All senders of a consumer use the same process, so they see aborts and attempts in order.
"""

from __future__ import annotations

import math
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import astuple
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from crowd.delivery.scheduling.outcome import AttemptFailure
from crowd.http.client.failure import FailureKind
from crowd.model.clock import cpu_clock_of
from crowd.model.disclosure import own_text
from crowd.model.message import Message
from crowd.senders import wire
from crowd.workers.supervisor import (
    HEALTHY_UPTIME_S,
    SILENT_TICKS_MAX,
    STARTING_TICKS_MAX,
    restart_delay_s,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.http.client.request import DeliveryMetadata
    from crowd.model.clock import Clock, Timer
    from crowd.model.definition import ConsumerDefinition
    from crowd.model.instance_status import InstanceStatus
    from crowd.workers.process import WorkerProcess

TICK_S: Final = 0.1
"""Interval for renewing the lease, a fifth of its length, and for checking liveness."""

_ABORTED: Final = AttemptFailure(
    FailureKind.STOPPED, own_text("delivery from this node is stopping")
)
_EXITED: Final = AttemptFailure(FailureKind.STOPPED, own_text("the sender process exited"))
_NOT_STARTED: Final = AttemptFailure(
    FailureKind.CONNECT, own_text("the sender process cannot start; see the leader's log")
)
_NOT_SENT: Final = AttemptFailure(FailureKind.FENCED, _ABORTED.reason)


class SenderDependencies(NamedTuple):
    clock: Clock
    spawn: Callable[[int, wire.Link, Callable[[str], None]], WorkerProcess]
    """Starts the process with this number on a link, and reports its exit. Raises OSError."""
    lease_expires_s: Callable[[], float]
    record_time_s: Callable[[float], None]
    """Receives the CPU time that the node spends on results."""


class _Pending(msgspec.Struct, frozen=True):
    attempt: wire.Attempt
    deferred: Deferred[Any]
    on_slow_body: Callable[[], None] | None


class RemoteSender:
    """A `MessageSender` whose attempts run in a sender process."""

    def __init__(self, process: SenderProcess, key: int, definition: ConsumerDefinition) -> None:
        self.key, self.definition, self._process = key, definition, process
        self.is_closed = False

    def attempt(self, message: Message, metadata: DeliveryMetadata) -> Deferred[AttemptResult]:
        items = [_item(message, metadata)]
        return self._process.submit(self, items, metadata.on_slow_body, is_batch=False)

    def attempt_batch(
        self, items: Sequence[tuple[Message, DeliveryMetadata]]
    ) -> Deferred[list[AttemptResult]]:
        return self._process.submit(self, [_item(*each) for each in items], None, is_batch=True)

    def instance_statuses(self) -> list[InstanceStatus]:
        return self._process.instances.get(self.key, [])

    def close(self) -> None:
        self._process.close_sender(self, abort=False)

    def abort(self) -> None:
        self._process.close_sender(self, abort=True)


def _item(message: Message, m: DeliveryMetadata) -> wire.Item:
    if type(message) is not Message:  # only the pipeline uses the cache of parsed values
        message = Message(*astuple(message)[: len(Message.__struct_fields__)])
    return message, m.id, m.position, m.attempt, m.replay, m.awaited, m.repeatable, m.is_burst


class SenderProcess:
    """One of the node's sender processes, across restarts. Attempts wait while it starts."""

    _log = Logger()

    def __init__(self, number: int, deps: SenderDependencies) -> None:
        self.number, self._deps = number, deps
        self.senders: dict[int, RemoteSender] = {}  # open, or with attempts in flight
        self.instances: dict[int, list[InstanceStatus]] = {}
        self.restarts = 0
        self.is_ready = False
        """Whether the process has sent a heartbeat. Exactly then it has all pending attempts."""
        self._pending: dict[int, _Pending] = {}
        self._numbers = count()
        self._cpu_time_s = cpu_clock_of(deps.clock)
        self._process: WorkerProcess | None = None
        self._timer: Timer | None = None  # the next tick or start
        self._failures = self._silent_ticks = 0
        self._started_s = self._renew_s = -math.inf
        self._is_stopped = False

    # --- Senders and attempts ---

    def open_sender(self, definition: ConsumerDefinition) -> RemoteSender:
        sender = RemoteSender(self, next(self._numbers), definition)
        self.senders[sender.key] = sender
        if self.is_ready:
            self._link.send(wire.Open(sender.key, definition))
        return sender

    def close_sender(self, sender: RemoteSender, *, abort: bool) -> None:
        sender.is_closed = True
        if self.is_ready:
            self._link.send(wire.Close(sender.key, abort))
        else:
            self.senders.pop(sender.key, None)
        if abort or not self.is_ready:
            numbers = [n for n, each in self._pending.items() if each.attempt.sender == sender.key]
            self._fail(numbers, _ABORTED if self.is_ready else _NOT_SENT)

    def on_leadership_changed(self, is_leading: bool) -> None:  # noqa: FBT001  a hook's signature
        """Abort the attempts of earlier terms, which must not be written under a new lease."""
        for sender in list(self.senders.values()) if is_leading else ():
            if sender.is_closed:
                sender.abort()

    def submit(
        self, sender: RemoteSender, items: list[wire.Item], on_slow_body: Callable[[], None] | None,
        *, is_batch: bool,
    ) -> Deferred[Any]:  # fmt: skip
        attempt = wire.Attempt(next(self._numbers), sender.key, is_batch, items)
        deferred: Deferred[Any] = Deferred()
        self._pending[attempt.number] = _Pending(attempt, deferred, on_slow_body)
        if sender.is_closed:
            self._fail([attempt.number], _NOT_SENT)
        elif self.is_ready:
            if self._deps.clock.seconds() >= self._renew_s:
                self._renew_lease()
            self._link.send(attempt)
        return deferred

    def _renew_lease(self) -> None:
        expires_s = self._deps.lease_expires_s()
        self._renew_s = min(expires_s, self._deps.clock.seconds() + TICK_S)
        self._link.send(wire.Lease(expires_s))

    def _on_values(self, values: list[wire.FromChild]) -> None:
        started_s, self._silent_ticks = self._cpu_time_s(), 0
        for value in values:
            if isinstance(value, wire.Heartbeat):
                self.instances = value.instances
                self._on_heartbeat()
            elif (pending := self._pending.get(value.number)) is None:
                continue  # it was aborted
            elif isinstance(value, wire.Result):
                del self._pending[value.number]
                _finish(pending, [wire.result_from_wire(each) for each in value.results])
            elif pending.on_slow_body is not None:
                pending.on_slow_body()
        self._deps.record_time_s(self._cpu_time_s() - started_s)

    def _on_heartbeat(self) -> None:
        busy = {each.attempt.sender for each in self._pending.values()}
        self.senders = {k: s for k, s in self.senders.items() if k in busy or not s.is_closed}
        if self.is_ready:
            return
        self.is_ready = True
        for sender in self.senders.values():
            self._link.send(wire.Open(sender.key, sender.definition))
        self._renew_lease()
        for pending in self._pending.values():
            self._link.send(pending.attempt)

    def _fail(self, numbers: list[int], failure: AttemptFailure) -> None:
        # Removed first, because a callback may start or abort other attempts.
        for pending in [self._pending.pop(number) for number in numbers]:
            _finish(pending, [failure])

    # --- Supervision ---

    def start(self) -> None:
        clock = self._deps.clock
        self._started_s, self._silent_ticks = clock.seconds(), 0
        self._link = wire.Link(clock, wire.FromChild, self._on_values, self._kill)
        self._timer = clock.callLater(TICK_S, self._tick)
        try:
            self._process = self._deps.spawn(self.number, self._link, self._on_exit)
        except OSError as error:
            self._on_exit(str(error))

    def stop(self) -> None:
        """Kill the process, which stores nothing. Call it after delivery has stopped."""
        self._is_stopped = True
        self._cancel_timer()
        self._kill()

    def _tick(self) -> None:
        self._timer = self._deps.clock.callLater(TICK_S, self._tick)
        if self.is_ready and self._pending:
            self._renew_lease()
        self._silent_ticks += 1
        silent_s = SILENT_TICKS_MAX if self.is_ready else STARTING_TICKS_MAX
        if self._silent_ticks == round(silent_s / TICK_S):
            self._log.error("sender {sender} is unresponsive; killing it", sender=self.number)
            self._kill()

    def _kill(self) -> None:
        if self._process is not None:
            self._process.kill()

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _on_exit(self, exit_reason: str) -> None:
        was_ready, self.is_ready, self._process, self.instances = self.is_ready, False, None, {}
        self._link.detach()  # it may close only after the next process has started
        self._cancel_timer()
        if not self._is_stopped:
            is_healthy = self._deps.clock.seconds() - self._started_s >= HEALTHY_UPTIME_S
            self._failures = 0 if is_healthy else self._failures + 1
            delay_s = restart_delay_s(self._failures)
            self.restarts += 1
            self._log.error(
                "sender {sender} exited ({how}); attempts with an unknown outcome: {unknown}; "
                "restarting it in {delay_s:g} s",
                sender=self.number, how=exit_reason, delay_s=delay_s,
                unknown=len(self._pending) if was_ready else 0,
            )  # fmt: skip
            self._timer = self._deps.clock.callLater(delay_s, self.start)
        self._fail(list(self._pending), _EXITED if was_ready else _NOT_STARTED)


def _finish(pending: _Pending, results: list[AttemptResult]) -> None:
    attempt = pending.attempt
    if not attempt.is_batch:
        pending.deferred.callback(results[0])
    else:
        pending.deferred.callback(results * len(attempt.items) if len(results) == 1 else results)


def open_remote_sender(
    processes: Sequence[SenderProcess], definition: ConsumerDefinition
) -> RemoteSender:
    """Return a sender in the consumer's process, or else in the one with the fewest consumers."""

    def load(process: SenderProcess) -> tuple[bool, int]:
        names = {sender.definition.name for sender in process.senders.values()}
        return definition.name not in names, len(names)

    return min(processes, key=load).open_sender(definition)


def sender_metrics(processes: Sequence[SenderProcess]) -> dict[str, float]:
    if not processes:
        return {}
    return {
        "crowd_senders": sum(each.is_ready for each in processes),
        "crowd_sender_restarts_total": sum(each.restarts for each in processes),
    }
