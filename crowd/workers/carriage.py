"""The engine's end of deliveries that workers make: which one has a consumer, and what is under way at each.

Decides when attempts leave (those of a turn together), and what becomes of those under way when their worker ends.
Leaves whose turn it is to the dispatcher. While no worker serves, this process makes the attempts itself: nothing
waits for one to start.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, succeed

from crowd.delivery.planning.outcome import Failed
from crowd.http.client.failure import FailureKind
from crowd.model.errors import MalformedFrameError, MalformedMessageError
from crowd.model.message import decode_message
from crowd.workers.attempts import CloseCourier, MayAttempt, OpenCourier, attempts, carried_max

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from crowd.delivery.planning.outcome import Answer
    from crowd.http.client.request import Naming
    from crowd.model.clock import Clock
    from crowd.model.definition import ConsumerDefinition
    from crowd.workers.attempts import AttemptsMade, SharingCourier, ToCarrier

CARRIED_BYTES_MAX: Final = 1 << 20
"""Larger messages are few, and cost more to hand over than to send. So many bytes leave at once, too."""

CONCURRENCY_MIN: Final = 8
"""A consumer that has fewer at once, or all in order, is not what keeps this process busy, and would wait for that way."""

LOST: Final = Failed(FailureKind.STOPPED, "the worker that made this attempt ended")


class Carriage:
    """What one worker carries, from its start to its end."""

    def __init__(
        self,
        clock: Clock,
        write: Callable[[Iterable[ToCarrier]], None],
        until_s: Callable[[], float],
    ) -> None:
        """Make one with nothing under way. `until_s` says until when this node surely leads."""
        self._clock = clock
        self._write = write
        self._until_s = until_s
        self._under_way: dict[int, Deferred[Answer]] = {}
        self._number = self._couriers = 0
        self._gathered: dict[int, list[tuple[int, bytes, Naming]]] = {}
        self._gathered_bytes = 0
        self._sending = False
        self.consumers = 0
        """How many consumers it has."""
        self.open = True
        """Whether it takes attempts."""

    @property
    def under_way(self) -> int:
        """How many attempts are under way."""
        return len(self._under_way)

    # --- For couriers -----------------------------------------------------------------------------

    def take_up(self, definition: ConsumerDefinition) -> int:
        """Have the worker deliver to a consumer; return the number of its courier there."""
        self._couriers += 1
        self.consumers += 1
        self._write([OpenCourier(self._couriers, definition)])
        return self._couriers

    def let_go(self, courier: int, *, at_once: bool) -> None:
        """Have no further attempts of a courier. Those under way end, or are cut off `at_once`."""
        self.consumers -= 1
        self._send()
        self._write([CloseCourier(courier, at_once)])

    def cut_off(self, courier: int) -> None:
        """End at once what is still under way of a courier that was let go."""
        self._write([CloseCourier(courier, at_once=True)])

    def attempt(self, courier: int, stored: bytes, naming: Naming) -> Deferred[Answer]:
        """Have an attempt made; fires with its answer, or with `LOST`."""
        self._number += 1
        answered = self._under_way[self._number] = Deferred()
        self._gathered.setdefault(courier, []).append((self._number, stored, naming))
        self._gathered_bytes += len(stored)
        if self._gathered_bytes >= CARRIED_BYTES_MAX:
            self._send()
        elif not self._sending:
            self._sending = True
            self._clock.callLater(0, self._send_gathered)
        return answered

    def _send_gathered(self) -> None:
        self._sending = False
        self._send()

    def _send(self) -> None:
        if self._gathered:
            gathered, self._gathered, self._gathered_bytes = self._gathered, {}, 0
            until_s = self._until_s()
            self._write([attempts(courier, until_s, items) for courier, items in gathered.items()])

    # --- For the worker's end in this process -----------------------------------------------------

    def look(self) -> None:
        """Say until when attempts may begin, if any is under way."""
        if self._under_way:
            self._write([MayAttempt(int(self._until_s() * 1e6))])

    def answered(self, frame: AttemptsMade) -> None:
        """Hand answers on. Raises MalformedFrameError for those that nobody asked for."""
        for number, answer in frame.given():
            answered = self._under_way.pop(number, None)
            if answered is None:
                raise MalformedFrameError(f"an answer to attempt {number}, which is not under way")
            answered.callback(answer)

    def lost(self) -> None:
        """Answer what is under way: it may have arrived."""
        self.open = False
        self._gathered.clear()
        under_way, self._under_way = self._under_way, {}
        for answered in under_way.values():
            answered.callback(LOST)


class WorkerCourier:
    """Brings one consumer its messages, most of them from the worker that `choose` names; a `ports.StoredCourier`.

    `own` is the courier of this process: for the last few at once, for large ones, and for all while there is no worker.
    """

    def __init__(
        self,
        definition: ConsumerDefinition,
        own: SharingCourier,
        choose: Callable[[], Carriage | None],
    ) -> None:
        """Make a courier that has no worker yet."""
        self._at_once_max = definition.concurrency
        self._carried_max = carried_max(definition)
        self._definition = definition
        self._own = own
        self.attempt, self.attempt_batch = own.attempt, own.attempt_batch
        self._under_way = 0  # at workers
        self._choose = choose
        self._carriage: Carriage | None = None
        self._left: Carriage | None = None  # the one before, which may have attempts under way
        self._number = 0  # at the one, or else at the other

    def attempt_stored(self, stored: bytes, naming: Naming) -> Deferred[Answer]:
        """Make one attempt with a message as it is stored; fires with its Answer and never fails."""
        # A response of 16 MiB does not fit a frame beside others, and a worker's death would turn
        # every unrepeatable request in flight into a dead letter.
        stays_here = naming.awaited or not naming.repeatable or len(stored) > CARRIED_BYTES_MAX
        if stays_here or self._under_way >= self._carried_max:
            return self._attempt_itself(stored, naming)
        carriage = self._carriage
        if carriage is None or not carriage.open:
            self._leave(at_once=False)
            carriage = self._carriage = self._choose()
            if carriage is None:
                return self._attempt_itself(stored, naming)
            self._number = carriage.take_up(self._definition)
        self._under_way += 1
        return carriage.attempt(self._number, stored, naming).addCallback(self._answered)

    def _attempt_itself(self, stored: bytes, naming: Naming) -> Deferred[Answer]:
        try:
            message = decode_message(stored)
        except MalformedMessageError as error:
            return succeed(Failed(FailureKind.UNDELIVERABLE, str(error)))
        self._own.at_once_max = self._at_once_max - self._under_way
        return self._own.attempt(message, naming)

    def _answered(self, answer: Answer) -> Answer:
        self._under_way -= 1
        return answer

    def close(self) -> None:
        """Let attempts under way end, and start no more."""
        self._leave(at_once=False)
        self._own.close()

    def abort(self) -> None:
        """End attempts under way at once."""
        self._leave(at_once=True)
        self._own.abort()

    def _leave(self, *, at_once: bool) -> None:
        carriage, self._carriage = self._carriage, None
        if carriage is not None:
            self._left = carriage
            carriage.let_go(self._number, at_once=at_once)
        elif at_once and self._left is not None:
            self._left.cut_off(self._number)
