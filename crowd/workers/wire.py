"""What a worker and the engine's process say to each other: typed frames.

Decides the kinds, their fields and bounds. Leaves framing to ``crowd/raft/frames``, the
connection to ``link``, and what follows from a frame to ``station`` (in the worker) and
``worker`` (in the engine's process). A frame is one CBOR array ``[kind, field, ...]`` and each
side takes only the other one's kinds; anything else is refused whole (I6). Both processes run
the same build, as one starts the other, so there is no version.

Messages pass in their stored form, and keys as digests. Neither side looks into them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from crowd.config.file import Configuration
from crowd.config.kinds import WORKERS_MAX
from crowd.model.errors import (
    BacklogFullError,
    ConfigurationError,
    DrainingError,
    KeyReusedError,
    MalformedFrameError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
)
from crowd.model.idempotency import DIGESTS_BYTES, is_keyed
from crowd.model.message import ConsumerId, MessageIds, Position, RouteId
from crowd.model.value import (
    INTEGER_MAX,
    Amount,
    Counted,
    Value,
    by_kind,
    complaint,
    decode_value,
    encode_value,
)
from crowd.raft.frames import FRAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

OFFER_MESSAGES_MAX: Final = 4096
"""As many as the proposer puts into one entry: decoding them is some 5 ms of its turn."""

REASON_LENGTH_MAX: Final = 1024
"""What a refusal says to a producer; the longest names every consumer of a route."""

SAMPLES_MAX: Final = 256
"""Samples in one tally. An ingress counts some fifty."""

WITHIN_MS_MAX: Final = 3_600_000
"""Far above what a route lets a producer wait."""

CONFIGURATION_BYTES_MAX: Final = FRAME_BYTES_MAX - (1 << 20)
"""What one frame holds, with room for the rest of it."""

FILES_MAX: Final = 3
"""A certificate, its key, and an authority."""

_Place = Annotated[int, Meta(ge=0, lt=OFFER_MESSAGES_MAX)]
_Count = Annotated[int, Meta(ge=1, le=OFFER_MESSAGES_MAX)]
_Position = Annotated[Position, Meta(ge=1, le=INTEGER_MAX)]
_RouteId = Annotated[RouteId, Meta(ge=1, le=INTEGER_MAX)]


class OfferMessages(Value, frozen=True, tag=1):
    """From a worker: messages for the log, each with its route, and groups of them.

    ``batch`` counts its offers from 1. What is in it waited for ``waited_us`` in the worker.

    A place is one message, or one group: ``counts`` has each place's messages, 0 for one that is no
    group, and is empty if all are none. ``keys`` has a message's digests or a group's keys, as
    `crowd.model.idempotency` packs them, and is empty if nothing has a key.
    """

    batch: Counted
    waited_us: Amount
    routes: Annotated[tuple[_RouteId, ...], Meta(min_length=1, max_length=OFFER_MESSAGES_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=OFFER_MESSAGES_MAX)]
    counts: tuple[Annotated[int, Meta(ge=0, le=OFFER_MESSAGES_MAX)], ...] = ()
    keys: tuple[bytes, ...] = ()


class Look(Value, frozen=True, tag=3):
    """From a worker: where does the message at ``position`` stand? Answered by `MessageFound`.

    ``number`` counts a worker's questions, of both kinds, from 1.
    """

    number: Counted
    position: _Position


class AwaitConsumer(Value, frozen=True, tag=4):
    """From a worker: what does ``consumer`` say to the message at ``position``? `Ended` answers."""

    number: Counted
    position: _Position
    consumer: Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]
    within_ms: Annotated[int, Meta(ge=0, le=WITHIN_MS_MAX)]


class Leave(Value, frozen=True, tag=5):
    """From a worker: whoever waited with the `AwaitConsumer` of this ``number`` is gone. Nothing answers."""

    number: Counted


class MetricSamples(Value, frozen=True, tag=2):
    """From a worker, once a second: its ingress's metrics, by their samples' names.

    The first one says that it takes requests now.
    """

    samples: Annotated[
        tuple[tuple[Annotated[str, Meta(max_length=256)], Annotated[float, Meta(ge=0)]], ...],
        Meta(max_length=SAMPLES_MAX),
    ]


_Files = Annotated[tuple[tuple[str, bytes], ...], Meta(max_length=FILES_MAX)]


class Configure(Value, frozen=True, tag=16):
    """To a worker: the node's configuration, first of all and whenever it is read again.

    The worker is one of ``workers``, which share the node's bounds, and the node's name in reads
    that pass through is ``through``. ``files`` are as those of `Renew`. See `configuration_of`.
    """

    workers: Annotated[int, Meta(ge=1, le=WORKERS_MAX)]
    through: Annotated[bytes, Meta(max_length=64)]
    configuration: bytes
    files: _Files = ()

    def __repr__(self) -> str:
        return "Configure(...)"  # not the key


class Renew(Value, frozen=True, tag=25):
    """To a worker: other files of producers' TLS are in use now, each with its path.

    A private key is among them.
    """

    files: _Files

    def __repr__(self) -> str:
        return "Renew(...)"


class Refusal(Value, frozen=True):
    """An error that a producer is to hear; ``kind`` is its class's number in `ERRORS`."""

    kind: Amount
    reason: Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]
    retry_after_s: Amount


class State(Value, frozen=True, tag=17):
    """To a worker, when it changes: what of the engine's state an ingress needs.

    ``keys_have_owners`` tells whether the log tells producers' idempotency keys apart. Of those routes that the ledger has: path, id, and the consumer that its producers may wait
    for, 0 if there is none; and what is refused now, on all routes or on some. The engine decides
    again about what is offered.
    """

    ids: MessageIds
    routes: tuple[tuple[str, _RouteId, Amount], ...]
    refusal: Refusal | None
    refusals: tuple[tuple[_RouteId, Refusal], ...]
    keys_have_owners: bool = False


class Accepted(Value, frozen=True, tag=18):
    """To a worker: ``count`` messages of a batch, from ``place`` on, are safe (I1).

    None of them is a group. Their positions are ``position`` and those that follow it.
    """

    batch: Counted
    place: _Place
    count: _Count
    position: _Position


class KeyKnown(Value, frozen=True, tag=21):
    """To a worker: the message at ``place`` was not stored, as its key's first is at ``position``."""

    batch: Counted
    place: _Place
    position: _Position


class Together(Value, frozen=True, tag=22):
    """To a worker: what became of the group at ``place``, as `crowd.model.idempotency.Grouped` says it."""

    batch: Counted
    place: _Place
    first: _Position
    count: _Count
    replayed: Annotated[
        tuple[tuple[_Place, _Count, _Position], ...], Meta(max_length=OFFER_MESSAGES_MAX)
    ]


class MessagesRefused(Value, frozen=True, tag=19):
    """To a worker: ``count`` messages of a batch, from ``place`` on, got an error."""

    batch: Counted
    place: _Place
    count: _Count
    refusal: Refusal


class Drain(Value, frozen=True, tag=20):
    """To a worker: take no more, answer what is under way, and end."""


class MessageFound(Value, frozen=True, tag=23):
    """To a worker: where the message stands that it asked for with ``number``.

    ``consumers`` are names, states and failed attempts. Without a route the message was not found,
    and ``state`` says why, as a `crowd.producers.messages.Absence`.
    """

    number: Counted
    route: str | None
    state: str
    consumers: tuple[tuple[str, str, Amount], ...]


class Ended(Value, frozen=True, tag=24):
    """To a worker: how the wait ended that it asked for with ``number``.

    It is an answer as `crowd.delivery.awaited.Ending` has it; ``unknown`` is none in time.
    """

    number: Counted
    state: Literal["delivered", "rejected", "dead", "settled", "unknown"]
    status: Annotated[int, Meta(ge=0, le=999)]
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes


FromWorker: TypeAlias = OfferMessages | MetricSamples | Look | AwaitConsumer | Leave
ToWorker: TypeAlias = (
    Configure
    | Renew
    | State
    | Accepted
    | KeyKnown
    | Together
    | MessagesRefused
    | Drain
    | MessageFound
    | Ended
)

PassingError: TypeAlias = RefusedError | OutcomeUnknownError | KeyReusedError

ERRORS: Final[tuple[type[RefusedError | OutcomeUnknownError], ...]] = (
    RefusedError, NoQuorumError, BacklogFullError, DrainingError, OutcomeUnknownError,
)  # fmt: skip
"""The errors that pass, by their numbers here."""

KEY_REUSED: Final = len(ERRORS)
"""The number of `KeyReusedError`, which passes too and is not to be tried again."""

_KINDS_FROM: Final = by_kind(FromWorker)
_KINDS_TO: Final = by_kind(ToWorker)


def encode(frame: FromWorker | ToWorker) -> bytes:
    """Return the frame's CBOR. It must be one that the other side would take."""
    return encode_value(frame)


def decode_from_worker(data: bytes) -> FromWorker:
    """Return what a worker said; raise MalformedFrameError if it is anything else."""
    frame: FromWorker = decode_value(data, _KINDS_FROM, "a frame")
    if type(frame) is OfferMessages:
        _check(frame)
    return frame


def _check(offer: OfferMessages) -> None:
    """Raise MalformedFrameError if what an offer says of its places does not fit together."""
    places, counts, keys = len(offer.routes), offer.counts, offer.keys
    if len(counts) not in (0, places) or len(keys) not in (0, places):
        raise MalformedFrameError(f"{len(counts)} counts and {len(keys)} keys for {places} places")
    messages = sum([count or 1 for count in counts]) if counts else places
    if messages != len(offer.messages):
        raise MalformedFrameError(f"found {len(offer.messages)} messages; expected {messages}")
    for place, packed in enumerate(keys):
        if not packed:
            continue
        count = counts[place] if counts else 0
        is_sound = is_keyed(packed, count) if count else len(packed) == DIGESTS_BYTES
        if not is_sound:
            raise MalformedFrameError("keys that are none")


def decode_to_worker(data: bytes) -> ToWorker:
    """Return what the engine's process said; raise MalformedFrameError if it is anything else."""
    frame: ToWorker = decode_value(data, _KINDS_TO, "a frame")
    return frame


def refusal_of(error: BaseException) -> Refusal:
    """Return what of an error passes. One that is none of these leaves the outcome unknown.

    The special classes stand behind the general ones there, so the last that fits decides.
    """
    if isinstance(error, KeyReusedError):
        return Refusal(KEY_REUSED, str(error)[:REASON_LENGTH_MAX], 0)
    for kind, known in reversed(list(enumerate(ERRORS))):
        if isinstance(error, known):
            return Refusal(kind, error.reason[:REASON_LENGTH_MAX], error.retry_after_s)
    unknown = "the engine failed; its log says how. The message may be stored"
    return Refusal(ERRORS.index(OutcomeUnknownError), unknown, 1)


def error_of(refusal: Refusal) -> PassingError:
    """Return the error that passed; raise MalformedFrameError if there is no such kind."""
    if refusal.kind == KEY_REUSED:
        return KeyReusedError(refusal.reason)
    if refusal.kind >= len(ERRORS):
        raise MalformedFrameError(f"found an error of kind {refusal.kind}; expected a known one")
    return ERRORS[refusal.kind](refusal.reason, retry_after_s=refusal.retry_after_s)


def configure(
    configuration: Configuration, workers: int, through: bytes, files: Mapping[str, bytes]
) -> Configure:
    """Return the frame that brings `configuration` to one of so many workers.

    Raises ConfigurationError for one that no frame holds.
    """
    frame = Configure(
        workers, through, msgspec.json.encode(configuration), tuple(sorted(files.items()))
    )
    size_bytes = len(frame.configuration) + sum(map(len, files.values()))
    if size_bytes > CONFIGURATION_BYTES_MAX:
        words = f"found {size_bytes} bytes of it, schemas included; expected"
        bound = f"{words} {CONFIGURATION_BYTES_MAX} at most, as workers are told all of it"
        raise ConfigurationError((f"node.workers: {bound}",))
    return frame


def configuration_of(frame: Configure) -> Configuration:
    """Return the configuration in a frame; raise MalformedFrameError if there is none.

    JSON, as it has a table in it, which the codec does not take. The engine's process has
    checked it already; secrets are named in it, and not held.
    """
    try:
        return msgspec.json.decode(frame.configuration, type=Configuration)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MalformedFrameError(f"no configuration: {complaint(error)}") from error
