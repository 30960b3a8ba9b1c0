# ruff: noqa: N802 - Twisted's names
"""Protocol between the node and a sender process: typed MessagePack on a socket pair (I6).

A frame holds a list of values. It has no version, because both ends run the same build. The
attempts in flight limit what either end buffers (``limits.delivery_memory``, I7).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
from twisted.internet.protocol import connectionDone

from crowd.delivery.scheduling.outcome import AttemptFailure, ConsumerResponse
from crowd.http.client.failure import FailureKind  # noqa: TC001  msgspec reads the types
from crowd.model.definition import ConsumerDefinition  # noqa: TC001
from crowd.model.disclosure import ErrorText, public_form
from crowd.model.instance_status import InstanceStatus  # noqa: TC001
from crowd.model.message import Message, Position
from crowd.sockets.direct_write import DirectWriteProtocol
from crowd.sockets.frames import FrameDecoder, encode_frame

if TYPE_CHECKING:
    from collections.abc import Callable

    from twisted.python.failure import Failure

    from crowd.delivery.scheduling.outcome import AttemptResult
    from crowd.model.clock import Clock

VALUES_MAX: Final = 32
"""Values per frame. A full frame is written at once, so that the two processes work in parallel."""

FRAME_BYTES_MAX: Final = 2**32 - 1
"""Fits `VALUES_MAX` of the largest batches or converted messages."""


class _Value(msgspec.Struct, frozen=True, gc=False, array_like=True, tag=True):
    pass


class Open(_Value, frozen=True):
    sender: int
    definition: ConsumerDefinition


class Close(_Value, frozen=True):
    """No more attempts follow for this sender. Those in flight end now if `abort`."""

    sender: int
    abort: bool


class Lease(_Value, frozen=True):
    """No request may be written from this time on, by the host's monotonic clock (I4)."""

    expires_s: float


Item: TypeAlias = tuple[Message, str, Position, int, bool, bool, bool, bool]
"""A message, and the fields of its `DeliveryMetadata` except `on_slow_body`."""


class Attempt(_Value, frozen=True):
    number: int
    sender: int
    is_batch: bool
    items: list[Item]


class Failed(_Value, frozen=True):
    """An `AttemptFailure`, with the public form of its reason."""

    kind: FailureKind
    reason: str
    public: str
    is_isolated: bool


class Responded(_Value, frozen=True):
    response: ConsumerResponse


class Result(_Value, frozen=True):
    """The end of an attempt, with one result for all of its messages or one for each."""

    number: int
    results: list[Responded | Failed]


class SlowBody(_Value, frozen=True):
    """Stands for a call of the attempt's `DeliveryMetadata.on_slow_body`."""

    number: int


class Heartbeat(_Value, frozen=True):
    instances: dict[int, list[InstanceStatus]]  # by sender


ToChild: TypeAlias = Open | Close | Lease | Attempt
FromChild: TypeAlias = Result | SlowBody | Heartbeat


def result_to_wire(result: AttemptResult) -> Responded | Failed:
    if isinstance(result, ConsumerResponse):
        return Responded(result)
    return Failed(result.kind, str(result.reason), public_form(result.reason), result.is_isolated)


def result_from_wire(result: Responded | Failed) -> AttemptResult:
    if isinstance(result, Responded):
        return result.response
    reason = ErrorText(result.reason, public=result.public)
    return AttemptFailure(result.kind, reason, result.is_isolated)


class Link(DirectWriteProtocol):
    """One end of the socket pair. Values are written by the next reactor iteration, in order."""

    def __init__(
        self, clock: Clock, received_type: Any, on_values: Callable[[list[Any]], None],
        on_lost: Callable[[], None],
    ) -> None:  # fmt: skip
        self._clock, self._on_values, self._on_lost = clock, on_values, on_lost
        self._frames = FrameDecoder(FRAME_BYTES_MAX)
        self._decode = msgspec.msgpack.Decoder(list[received_type]).decode
        self._encode = msgspec.msgpack.Encoder(enc_hook=str).encode  # for an `ErrorText`
        self._unsent: list[ToChild | FromChild] = []
        self._is_flush_due = False

    def send(self, value: ToChild | FromChild) -> None:
        self._unsent.append(value)
        if len(self._unsent) >= VALUES_MAX:
            self._flush()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._clock.callLater(0, self._on_flush_due)

    def _on_flush_due(self) -> None:
        self._is_flush_due = False
        self._flush()

    def _flush(self) -> None:
        values, self._unsent = self._unsent, []
        if values and self.connected:
            self.write(encode_frame(self._encode(values), FRAME_BYTES_MAX))
            if self._write_some is None:
                self.transport.doWrite()  # the reactor would wait for the end of this iteration

    def detach(self) -> None:
        """Stop writing and reporting events, because the other process has exited."""
        self.connected = False

    def connectionMade(self) -> None:
        self._write_some = self.transport.writeSomeData

    def dataReceived(self, data: bytes) -> None:
        """Handle frames. After an exception, Twisted logs it and closes the connection."""
        for frame in self._frames.feed(data) if self.connected else ():
            self._on_values(self._decode(frame))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        del reason
        if self.connected:
            self.connected = False
            self._on_lost()
