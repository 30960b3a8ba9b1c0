"""Frame types of the IPC protocol between a worker and the main process.

A frame is one CBOR array ``[kind, field, ...]``, delimited by ``crowd.sockets.frames``. Each side
accepts only the other side's kinds, and rejects any other frame entirely (I6). The protocol has no
version, because one process starts the other from the same build.

A worker sends its requests in numbered batches. A request has one message, or several if it is a
bulk request. Results name a request by ``batch_id`` and its ``request_index`` in that batch.

Messages are sent in their stored form, and keys as digests. Neither side decodes them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from msgspec import Meta

from crowd.config.configuration import Configuration
from crowd.config.value_types import WORKERS_MAX
from crowd.model.command import BULK_MESSAGES_MAX, MESSAGES_MAX
from crowd.model.errors import (
    BacklogFullError,
    ConfigurationError,
    DrainingError,
    KeyReusedError,
    MalformedFrameError,
    NoQuorumError,
    OutcomeUnknownError,
    RefusedError,
    RouteNotReplicatedError,
)
from crowd.model.idempotency import DIGESTS_BYTES, are_valid_idempotency_keys
from crowd.model.message import ConsumerId, MessageIdCodec, Position, RouteId
from crowd.model.struct import (
    INTEGER_MAX,
    Amount,
    CborStruct,
    Counted,
    decode_value,
    describe_decode_error,
    struct_classes_by_type_tag,
)
from crowd.sockets.frames import FRAME_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping

PROPOSAL_MESSAGES_MAX: Final = 4096
"""The proposer's limit for one entry. Decoding this many takes about 5 ms."""

REASON_LENGTH_MAX: Final = 1024
"""Maximum length of an error's reason. The longest reason lists every consumer of a route."""

SAMPLES_MAX: Final = 256
"""Maximum samples in one metrics frame. An ingress has about fifty."""

WITHIN_MS_MAX: Final = 3_600_000
"""Maximum wait timeout, far above what a route allows."""

CONFIGURATION_BYTES_MAX: Final = FRAME_BYTES_MAX - (1 << 20)
"""Maximum size of an encoded configuration, leaving space for the rest of its frame."""

FILES_MAX: Final = 3
"""A certificate, its private key, and a CA certificate."""

_Offset = Annotated[int, Meta(ge=0, lt=PROPOSAL_MESSAGES_MAX)]
_Count = Annotated[int, Meta(ge=1, le=PROPOSAL_MESSAGES_MAX)]
_BulkOffset = Annotated[int, Meta(ge=0, lt=BULK_MESSAGES_MAX)]
_BulkCount = Annotated[int, Meta(ge=1, le=BULK_MESSAGES_MAX)]
_Position = Annotated[Position, Meta(ge=1, le=INTEGER_MAX)]
_RouteId = Annotated[RouteId, Meta(ge=1, le=INTEGER_MAX)]


class ProposeMessages(CborStruct, frozen=True, tag=1):
    """Frame from a worker: a batch of producers' requests whose messages are to be stored.

    ``batch_id`` counts the worker's batches from 1. ``waited_us`` is the time already spent in the
    worker. ``routes``, ``counts`` and ``keys`` have one item per request. ``counts`` has the number
    of messages of a bulk request, otherwise 0, and is empty if there is no bulk request. ``keys``
    has the idempotency keys as packed by `crowd.model.idempotency`, and is empty if there are none.

    ``keyed_received_us`` is when the first request with a key arrived, on the monotonic clock that
    a machine's processes share. It is absolute because the frame can wait long in the socket.

    With ``shared``, the batch is one request of `BulkMessages`, with that prefix and suffix.
    """

    batch_id: Counted
    waited_us: Amount
    routes: Annotated[tuple[_RouteId, ...], Meta(min_length=1, max_length=PROPOSAL_MESSAGES_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=BULK_MESSAGES_MAX)]
    counts: tuple[Annotated[int, Meta(ge=0, le=BULK_MESSAGES_MAX)], ...] = ()
    keys: tuple[bytes, ...] = ()
    keyed_received_us: Amount = 0
    shared: tuple[bytes, bytes] | None = None


class MessageStatusQuery(CborStruct, frozen=True, tag=3):
    """Frame from a worker that queries the status of a message.

    The response is `MessageStatusResponse`. ``query_id`` counts a worker's status queries and waits
    together, from 1.
    """

    query_id: Counted
    position: _Position


class AwaitDeliveryResult(CborStruct, frozen=True, tag=4):
    """Frame from a worker that asks to be sent a message's delivery result for a consumer.

    The response is `DeliveryResultResponse`.
    """

    query_id: Counted
    position: _Position
    consumer: Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]
    within_ms: Annotated[int, Meta(ge=0, le=WITHIN_MS_MAX)]
    fingerprint: bytes = b""


class CancelDeliveryWait(CborStruct, frozen=True, tag=5):
    """Frame from a worker that cancels its wait for a delivery result.

    ``query_id`` is that of the `AwaitDeliveryResult`. There is no response.
    """

    query_id: Counted


class ClientClosed(CborStruct, frozen=True, tag=8):
    """Frame from a worker whose waiting client closed or half-closed its connection."""

    position: _Position
    consumer: Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]


class MetricSamples(CborStruct, frozen=True, tag=2):
    """Frame that a worker sends once a second with its ingress metrics, by sample name.

    The first such frame signals that the worker is ready.
    """

    samples: Annotated[
        tuple[tuple[Annotated[str, Meta(max_length=256)], Annotated[float, Meta(ge=0)]], ...],
        Meta(max_length=SAMPLES_MAX),
    ]
    upstream_addresses: bytes = b"[]"
    """A JSON array of `crowd.model.instance_status.InstanceStatus`."""


class ReportTraffic(CborStruct, frozen=True, tag=6):
    """Frame from a worker with a `crowd.model.traffic.TrafficReport` as JSON, once a second."""

    data: bytes


class AccessLogLines(CborStruct, frozen=True, tag=7):
    """Frame from a worker with complete lines for the access log."""

    data: bytes


_Files = Annotated[tuple[tuple[str, bytes], ...], Meta(max_length=FILES_MAX)]


class ConfigureWorker(CborStruct, frozen=True, tag=16):
    """Frame to a worker with the node's configuration, sent first and after every reload.

    ``workers`` is the number of workers that share the node's limits. ``node_id`` is for loop
    detection in proxied requests. ``configuration`` is JSON for `decode_configuration`. ``files``
    has the path and contents of each TLS file.
    """

    workers: Annotated[int, Meta(ge=1, le=WORKERS_MAX)]
    node_id: Annotated[bytes, Meta(max_length=64)]
    configuration: bytes
    files: _Files = ()

    def __repr__(self) -> str:
        return "ConfigureWorker(...)"  # hide the private key


class RenewTLSFiles(CborStruct, frozen=True, tag=25):
    """Frame to a worker with the new certificate and private key for its HTTPS ports.

    ``files`` has the path and contents of each TLS file.
    """

    files: _Files

    def __repr__(self) -> str:
        return "RenewTLSFiles(...)"


class WireError(CborStruct, frozen=True):
    """A rejection or failure to report to a producer. ``kind`` indexes its class in `ERRORS`."""

    kind: Amount
    reason: Annotated[str, Meta(max_length=REASON_LENGTH_MAX)]
    retry_after_s: Amount


class RouteTableUpdate(CborStruct, frozen=True, tag=17):
    """Frame to a worker with the replicated state that it needs for requests, sent on each change.

    ``routes`` has each committed route's path and id, and the consumer whose responses are relayed
    to its producers (0 for none). ``refusal`` is the error with which to reject all requests, and
    ``refusals`` has those for single routes; the main process still rechecks every request.
    ``route_masks`` are hexadecimal, because the codec has no integers beyond 64 bits.
    """

    ids: MessageIdCodec
    routes: tuple[tuple[str, _RouteId, Amount], ...]
    refusal: WireError | None
    refusals: tuple[tuple[_RouteId, WireError], ...]
    log_format: Amount = 0
    awaits_first_check: bool = False
    closed_paths: tuple[str, ...] = ()
    route_masks: tuple[tuple[str, str], ...] = ()
    definition_marks: tuple[tuple[bytes, bool], ...] = ()
    stored_routes: tuple[tuple[str, tuple[str, ...]], ...] = ()
    known_routes: tuple[tuple[str, tuple[str, ...]], ...] = ()


class MessagesStored(CborStruct, frozen=True, tag=18):
    """Frame that reports to a worker that some of the messages that it sent are durable (I1).

    They belong to ``count`` consecutive single-message requests of a batch, and have consecutive
    positions from ``position``.
    """

    batch_id: Counted
    request_index: _Offset
    count: _Count
    position: _Position


class DuplicateMessage(CborStruct, frozen=True, tag=21):
    """Frame that reports to a worker that a message was deduplicated by its idempotency key.

    ``position`` is that of the original message.
    """

    batch_id: Counted
    request_index: _Offset
    position: _Position


class BulkRequestStored(CborStruct, frozen=True, tag=22):
    """Frame that reports to a worker that all messages of one of its bulk requests are durable.

    It had ``count`` messages; the new ones have consecutive positions from ``first``. ``replayed``
    has the offset, count and original position of each run of duplicates, which were not stored.
    """

    batch_id: Counted
    request_index: _Offset
    first: _Position
    count: _BulkCount
    replayed: Annotated[
        tuple[tuple[_BulkOffset, _BulkCount, _Position], ...], Meta(max_length=MESSAGES_MAX)
    ]


class MessagesRejected(CborStruct, frozen=True, tag=19):
    """Frame that reports to a worker that ``count`` consecutive requests of a batch failed."""

    batch_id: Counted
    request_index: _Offset
    count: _Count
    refusal: WireError


class DrainWorker(CborStruct, frozen=True, tag=20):
    """Frame that orders a worker to stop accepting requests, finish those in flight, and exit."""


class MessageStatusResponse(CborStruct, frozen=True, tag=23):
    """Frame to a worker with the response to its query for a message's status.

    ``consumers`` has each consumer's name, state and number of failed attempts. If ``route`` is
    None, the message was not found and ``state`` is a `crowd.producers.status_api.NotFoundReason`
    value.
    """

    query_id: Counted
    route: str | None
    state: str
    consumers: tuple[tuple[str, str, Amount], ...]


class DeliveryResultResponse(CborStruct, frozen=True, tag=24):
    """Frame to a worker with a message's delivery result, which a producer is waiting for.

    ``status``, ``headers`` and ``body`` are the consumer's response; ``status`` is 0 if there is
    none. The state ``unknown`` means that no result came in time.
    """

    query_id: Counted
    state: Literal["delivered", "rejected", "dead", "filtered", "settled", "unknown"]
    status: Annotated[int, Meta(ge=0, le=999)]
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes


type FromWorker = (
    ProposeMessages
    | MetricSamples
    | MessageStatusQuery
    | AwaitDeliveryResult
    | CancelDeliveryWait
    | ClientClosed
    | ReportTraffic
    | AccessLogLines
)
type ToWorker = (
    ConfigureWorker
    | RenewTLSFiles
    | RouteTableUpdate
    | MessagesStored
    | DuplicateMessage
    | BulkRequestStored
    | MessagesRejected
    | DrainWorker
    | MessageStatusResponse
    | DeliveryResultResponse
)

type ProposalError = RefusedError | OutcomeUnknownError | KeyReusedError

ERRORS: Final[tuple[type[RefusedError | OutcomeUnknownError], ...]] = (
    RefusedError, NoQuorumError, BacklogFullError, DrainingError, OutcomeUnknownError,
    RouteNotReplicatedError,
)  # fmt: skip
"""The error classes that can be sent to a worker; the index is the wire code."""

KEY_REUSED: Final = len(ERRORS)
"""The wire code of `KeyReusedError`, which is not retryable."""

_KINDS_FROM: Final = struct_classes_by_type_tag(FromWorker.__value__)
_KINDS_TO: Final = struct_classes_by_type_tag(ToWorker.__value__)


def decode_from_worker(data: bytes) -> FromWorker:
    """Decode a frame from a worker; raise MalformedFrameError if it is invalid."""
    frame: FromWorker = decode_value(data, _KINDS_FROM, "a frame")
    if type(frame) is ProposeMessages:
        _validate_proposal(frame)
    return frame


def _validate_proposal(proposal: ProposeMessages) -> None:
    """Raise MalformedFrameError unless a worker's batch has as many of each item as it says."""
    requests, counts, keys = len(proposal.routes), proposal.counts, proposal.keys
    if len(counts) not in (0, requests) or len(keys) not in (0, requests):
        raise MalformedFrameError(
            f"a worker's proposal has {requests} requests, but {len(counts)} message counts and {len(keys)} keys"
        )
    messages = sum([count or 1 for count in counts]) if counts else requests
    if messages != len(proposal.messages):
        raise MalformedFrameError(f"found {len(proposal.messages)} messages; expected {messages}")
    if proposal.shared is None and messages > PROPOSAL_MESSAGES_MAX:
        raise MalformedFrameError(f"a worker's proposal has {messages} messages")
    if proposal.shared is not None and counts != (messages,):
        raise MalformedFrameError("only a single bulk request can have shared fields")
    for index, packed in enumerate(keys):
        if not packed:
            continue
        count = counts[index] if counts else 0
        is_valid = (
            are_valid_idempotency_keys(packed, count) if count else len(packed) == DIGESTS_BYTES
        )
        if not is_valid:
            raise MalformedFrameError("invalid idempotency keys in a proposal")


def decode_to_worker(data: bytes) -> ToWorker:
    """Decode a frame from the main process; raise MalformedFrameError if it is invalid."""
    frame: ToWorker = decode_value(data, _KINDS_TO, "a frame")
    return frame


def error_to_wire(error: BaseException) -> WireError:
    """Convert an error to its wire form. Unexpected errors become an unknown outcome.

    `ERRORS` lists subclasses after their bases, so the last match is the most specific.
    """
    if isinstance(error, KeyReusedError):
        return WireError(KEY_REUSED, str(error)[:REASON_LENGTH_MAX], 0)
    for kind, error_class in reversed(list(enumerate(ERRORS))):
        if isinstance(error, error_class):
            return WireError(kind, error.reason[:REASON_LENGTH_MAX], error.retry_after_s)
    unknown = "internal error; see the node's log. The message may have been stored"
    return WireError(ERRORS.index(OutcomeUnknownError), unknown, 1)


def error_from_wire(error: WireError) -> ProposalError:
    """Convert a wire error to an exception; raise MalformedFrameError if its kind is unknown."""
    if error.kind == KEY_REUSED:
        return KeyReusedError(error.reason)
    if error.kind >= len(ERRORS):
        raise MalformedFrameError(f"frame contains unknown error type {error.kind}")
    return ERRORS[error.kind](error.reason, retry_after_s=error.retry_after_s)


def build_configure_frame(
    configuration: Configuration, worker_count: int, node_id: bytes, tls_files: Mapping[str, bytes]
) -> ConfigureWorker:
    """Build the frame that configures a worker. Raises ConfigurationError if it is too large."""
    frame = ConfigureWorker(
        worker_count, node_id, msgspec.json.encode(configuration), tuple(sorted(tls_files.items()))
    )
    size_bytes = len(frame.configuration) + sum(map(len, tls_files.values()))
    if size_bytes > CONFIGURATION_BYTES_MAX:
        raise ConfigurationError((
            (f"node.workers: found a configuration of {size_bytes:,} bytes, including schemas; "
            f"expected at most {CONFIGURATION_BYTES_MAX:,}, because it is sent to each worker"),
        ))  # fmt: skip
    return frame


def decode_configuration(frame: ConfigureWorker) -> Configuration:
    """Decode a frame's configuration; raise MalformedFrameError if it is invalid.

    It is JSON because it contains a map, which the CBOR codec does not support. The main process
    has already validated it. It contains references to secrets, never their values.
    """
    try:
        return msgspec.json.decode(frame.configuration, type=Configuration)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise MalformedFrameError(
            f"invalid configuration frame: {describe_decode_error(error)}"
        ) from error
