"""Messages: their stored encoding and their ids.

A message preserves a producer's request byte for byte (invariant I9). It is stored as one CBOR
array (RFC 8949), encoded once on admission and decoded only for delivery. The proposer, the journal
and the ledger treat it as opaque bytes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from struct import Struct
from typing import TYPE_CHECKING, Final, NewType, overload

import msgspec

from crowd.model.codec import cbor_array_header, cbor_byte_string_header, pack, unpack
from crowd.model.errors import MalformedError, MalformedMessageError

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

Position = NewType("Position", int)
"""A message's sequence number in order of acceptance, starting at 1 with no gaps.

It is the same on every node and never changes. Messages of a proposal that the ledger rejects, such
as a duplicate, get no position.
"""

RouteId = NewType("RouteId", int)
"""A route's id, starting at 1. The ledger assigns it when the route is first defined."""

ConsumerId = NewType("ConsumerId", int)
"""A consumer's id, starting at 1. The ledger assigns it when the consumer is first defined."""

FORMAT: Final = 1
"""Version of the stored message encoding."""

WAIT_HEADER: Final = b"Crowd-Wait"

VERSION_HEADER: Final = b"Crowd-Version"
"""Internal header that records an HTTP version other than 1.1, for use in Via."""

HTTP_1_0_MARK: Final = (VERSION_HEADER, b"1.0")

RESPONSE_MARK: Final = (WAIT_HEADER, b"answer")
"""Internal header before `WAIT_HEADER`: relay the consumer's response, whatever its status.

A rejection then settles the message, as a delivery does. Older versions that do not know this
header also relay the response, but keep the rejected message as a dead letter.
"""

EVENT_MARK: Final = (b"Crowd-Event", b"1")
"""Internal header: the message arrived as a CloudEvent and must be delivered as that event.

Messages stored by 0.1.0 lack it and are wrapped in a new event, as they may have been on earlier
attempts.
"""

KEY_SCOPE_HEADER: Final = b"Crowd-Key-Scope"
"""Internal header: the owner of the request's idempotency key (`crowd.model.key_scope`).

Versions up to 0.3.0 deliver it as an ordinary header, with the client's key.
"""

SELECTION_HEADER: Final = b"Crowd-Selection"
"""Internal header: the filters and transforms of the admitting file (`crowd.config.selection_marks`)."""

DEFINITION_HEADER: Final = b"Crowd-Definition"
"""Names the definition under which a delivery is made (`crowd.ledger.definition_marks`).

It is also an internal header of the *copy* that a route of the same cluster stores.
"""

SELECTION_MARKS_SINCE: Final = 6
"""The first log format in which no member delivers a stored `SELECTION_HEADER` or `DEFINITION_HEADER`."""

INTERNAL_HEADER_NAMES: Final = frozenset(
    {
        WAIT_HEADER,
        VERSION_HEADER,
        EVENT_MARK[0],
        KEY_SCOPE_HEADER,
        SELECTION_HEADER,
        DEFINITION_HEADER,
    }
)
"""Names of the internal headers. Producers cannot set them, and consumers never receive them."""

PRODUCER_HEADER: Final = b"Crowd-Producer"
"""Header that admission adds to record the authenticated producer's name.

No version of crowd stores a producer's own ``Crowd-*`` headers, so it cannot be forged. Unlike the
internal headers it is delivered, also by older versions, which treat it as an ordinary header.
"""

ISSUER_HEADER: Final = b"Crowd-Issuer"
SUBJECT_HEADER: Final = b"Crowd-Subject"
"""Headers that admission adds to record a verified token's user. Like `PRODUCER_HEADER`, they are
delivered and cannot be forged.
"""

CLAIM_HEADER_PREFIX: Final = b"Crowd-Claim-"
"""Start of the headers in which admission records the claims that a route passes on."""

_PREFIX: Final = b"\x88" + pack(FORMAT)  # CBOR: array of eight items, starting with the format
_UINT64: Final = Struct(">BQ")  # CBOR: 8-byte unsigned integer
_HEAD_BYTES_MAX: Final = 5
_SHORT_STRING_HEADS: Final = tuple(map(cbor_byte_string_header, range(2048)))
"""CBOR headers of byte strings, by length. Few HTTP headers are longer, even with a token."""

_ID = re.compile(r"([0-9a-f]{8})-([0-9a-f]{16})\Z")


class SkippedOrErasedMessages(msgspec.Struct, frozen=True):
    """The set of messages that were skipped or erased, and need no more delivery attempts.

    It contains every position up to ``through``, plus the later ones in ``others``. The ledger
    issues a new value, which includes all earlier ones, after each skip or erasure.
    """

    through: Position = Position(0)
    others: Container[int] = frozenset()

    def __contains__(self, position: int) -> bool:
        return 0 < position <= self.through or position in self.others


class Message(msgspec.Struct, frozen=True, gc=False):
    """A producer's request, as received.

    ``headers`` are the end-to-end headers, including the producer's ``Host``, in their original
    order and case and without surrounding whitespace. ``target`` is the request-target from the
    request line. ``received_us`` is the accepting node's wall-clock time in microseconds since
    1970. ``client`` is the producer's address as text.
    """

    method: bytes
    target: bytes
    headers: tuple[tuple[bytes, bytes], ...]
    body: bytes
    received_us: int
    client: bytes
    scheme: bytes


def producer_name(message: Message) -> str:
    """Return the authenticated producer's name.

    It is empty if the route has no authentication, or if crowd 0.2.0 or older stored the message.
    """
    for name, value in reversed(message.headers):
        if name == PRODUCER_HEADER:
            return value.decode("utf-8", "replace")
    return ""


def sender_definition(message: Message) -> bytes:
    """Return the `DEFINITION_HEADER` of a copy; empty for any other message."""
    return next((value for name, value in message.headers if name == DEFINITION_HEADER), b"")


def verified_user(message: Message) -> tuple[bytes, bytes] | None:
    """Return the issuer and subject of the token that authenticated the request, in ASCII."""
    subject = b""
    for name, value in reversed(message.headers):
        if name == SUBJECT_HEADER:
            subject = value
        elif subject:  # admission puts the issuer directly before the subject
            return value, subject
    return None


def verified_claims(message: Message) -> list[tuple[bytes, bytes]]:
    """Return the headers with the claims of the token that authenticated the request, in ASCII."""
    return [header for header in message.headers if header[0].startswith(CLAIM_HEADER_PREFIX)]


def claim_event_attribute(header_name: bytes) -> bytes:
    """Return the CloudEvents attribute for a claim's header. Its name allows no hyphens."""
    return header_name.replace(b"-", b"").lower()


def encode_message(message: Message) -> bytes:
    """Encode a message for storage. Headers are flattened: name, value, name, value."""
    return encode_message_fields(
        message.method, message.target, message.headers, message.body,
        message.received_us, message.client, message.scheme,
    )  # fmt: skip


def pack_headers(headers: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Encode fewer than 32,768 headers as they appear in a stored message."""
    parts, heads = [cbor_array_header(2 * len(headers))], _SHORT_STRING_HEADS
    try:
        for name, value in headers:
            parts += (heads[len(name)], name, heads[len(value)], value)
    except IndexError:
        return pack([part for header in headers for part in header])
    return b"".join(parts)


def encode_message_fields(
    method: bytes, target: bytes, headers: Sequence[tuple[bytes, bytes]], body: bytes,
    received_us: int, client: bytes, scheme: bytes,
) -> bytes:  # fmt: skip
    """Encode a message for storage, as CBOR, without first building a `Message`.

    On this hot path the parts are joined by hand: the CBOR encoder is half as fast for a large
    body.
    """
    head = cbor_byte_string_header
    when = _UINT64.pack(0x1B, received_us) if received_us >= 2**32 else pack(received_us)
    return b"".join((
        _PREFIX, head(len(method)), method, head(len(target)), target, pack_headers(headers),
        head(len(body)), body, when, head(len(client)), client, head(len(scheme)), scheme,
    ))  # fmt: skip


class BulkMessages(Sequence[bytes]):
    """The stored messages of one bulk request, with one copy of the fields that they share.

    A message is ``prefix + bodies[offset] + suffix``, where a body includes its CBOR header. It is
    built on access, because all of them together may be thousands of times larger than the request.
    """

    __slots__ = ("bodies", "prefix", "suffix")

    def __init__(self, prefix: bytes, bodies: tuple[bytes, ...], suffix: bytes) -> None:
        self.prefix = prefix
        self.bodies = bodies
        self.suffix = suffix

    def __len__(self) -> int:
        return len(self.bodies)

    def __iter__(self) -> Iterator[bytes]:
        return map(self._build_message, self.bodies)

    @overload
    def __getitem__(self, offset: int) -> bytes: ...

    @overload
    def __getitem__(self, offset: slice) -> BulkMessages: ...

    def __getitem__(self, offset: int | slice) -> bytes | BulkMessages:
        if isinstance(offset, slice):
            return BulkMessages(self.prefix, self.bodies[offset], self.suffix)
        return self._build_message(self.bodies[offset])

    def _build_message(self, body: bytes) -> bytes:
        if not body or not body[0]:  # an erased body is all zeros (`crowd.model.tombstone`)
            return body
        return b"".join((self.prefix, body, self.suffix))


def stored_size_bytes(messages: Sequence[bytes]) -> int:
    """Return the bytes that messages occupy together, without building those of `BulkMessages`."""
    if type(messages) is BulkMessages:
        return len(messages.prefix) + sum(map(len, messages.bodies)) + len(messages.suffix)
    return sum(map(len, messages))


class BulkMessageEncoder:
    """Encoder for the messages of one request, which differ only in their bodies.

    The shared fields are encoded once. Invariant: `encode` and `encode_message` produce identical
    bytes for the same message.
    """

    def __init__(self, message: Message) -> None:
        parts = map(pack, (message.method, message.target))
        self._prefix = b"".join((_PREFIX, *parts, pack_headers(message.headers)))
        self._suffix = b"".join(map(pack, (message.received_us, message.client, message.scheme)))
        self.bytes_max = len(self._prefix) + len(self._suffix) + _HEAD_BYTES_MAX
        """Maximum size of a stored message, excluding its body."""

    def encode(self, bodies: Sequence[bytes | msgspec.Raw]) -> list[bytes]:
        """Return one stored message per body. Each body must be smaller than 4 GiB."""
        prefix, suffix, head, join = self._prefix, self._suffix, cbor_byte_string_header, b"".join
        return [join((prefix, head(len(body)), body, suffix)) for body in bodies]

    def encode_shared(self, bodies: Sequence[bytes | msgspec.Raw]) -> BulkMessages:
        """Return the same messages as `encode`, without copying the shared fields."""
        head = cbor_byte_string_header
        encoded = tuple([head(len(body)) + body for body in bodies])
        return BulkMessages(self._prefix, encoded, self._suffix)


def decode_message(stored: bytes) -> Message:
    """Decode a stored message. Raises MalformedMessageError if it is invalid."""
    try:
        fields = unpack(stored)
        version, method, target, flat, body, received_us, client, scheme = fields
        parts = iter(flat)
        headers = tuple(zip(parts, parts, strict=True))
        b"".join(flat)  # raises unless all are byte strings; faster than checking each type
    except (MalformedError, ValueError, TypeError) as error:
        raise MalformedMessageError(f"cannot decode stored message: {error}") from error
    if version != FORMAT or type(received_us) is not int:
        raise MalformedMessageError(f"stored message has format {version!r}; expected {FORMAT}")
    if not (type(method) is type(target) is type(body) is type(client) is type(scheme) is bytes):
        raise MalformedMessageError("stored message has a field that is not a byte string")
    return Message(method, target, headers, body, received_us, client, scheme)


def peek_headers_tail_and_time(stored: bytes) -> tuple[tuple[tuple[bytes, bytes], ...], int]:
    """Return a stored message's last two headers and the time of its receipt, in µs since 1970.

    crowd appends its internal headers last, such as the one for a waiting client. Costs half as
    much as `decode_message` because it validates nothing else. Raises MalformedMessageError.
    """
    try:
        _, _, _, flat, _, received_us, _, _ = unpack(stored)
        last = flat[-4:]
        headers = tuple(zip(last[::2], last[1::2], strict=True))
    except (MalformedError, ValueError, TypeError) as error:
        raise MalformedMessageError(f"cannot decode stored message: {error}") from error
    if type(received_us) is not int:
        raise MalformedMessageError(f"stored message has an invalid timestamp: {received_us!r}")
    return headers, received_us


def make_waiting_client_header(consumer: ConsumerId) -> tuple[bytes, bytes]:
    """Return the internal header which records that the producer waits for `consumer`.

    It is stored as the last header. Producers cannot forge it: ``Crowd-*`` request headers are
    never stored.
    """
    return WAIT_HEADER, b"%d" % consumer


def message_id(cluster_tag: str, position: Position) -> str:
    """Return the id of the message at `position`, prefixed with its cluster's random tag.

    The id is the same on every attempt (I4). The tag keeps ids of different clusters apart.
    """
    return f"{cluster_tag}-{position:016x}"


class PredecessorCluster(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A predecessor cluster that this one was restored from.

    Messages up to position ``through`` keep its ``tag``. ``index`` is the log entry that recorded
    the restore.
    """

    through: Position
    tag: str
    index: int


class MessageIdCodec(msgspec.Struct, frozen=True, array_like=True):
    """Converts between message positions and ids, which start with a cluster's random ``tag``.

    If the cluster was restored from another one's data, the old messages keep their ids.
    ``origins`` lists those earlier clusters.
    """

    tag: str = ""
    origins: tuple[PredecessorCluster, ...] = ()

    def id_for_position(self, position: Position) -> str:
        if self.origins and position <= self.origins[-1].through:
            tag = next(origin.tag for origin in self.origins if position <= origin.through)
            return message_id(tag, position)
        return message_id(self.tag, position)

    def position_for_id(self, full_id: str) -> Position | None:
        """Return the position of a message id, or None if it belongs to another cluster.

        Raises ValueError if the id is malformed.
        """
        _, position = parse_message_id(full_id)
        return position if full_id == self.id_for_position(position) else None

    def with_tag(self, text: str) -> bytes:
        return f"{self.tag}-{text}".encode()

    def has_own_tag(self, tagged: bytes) -> bool:
        """Return whether a message ID, or a result of `with_tag`, is this cluster's."""
        return tagged.startswith(self.with_tag(""))

    @property
    def last_position_by_predecessor(self) -> dict[str, Position]:
        return {each.tag: each.through for each in self.origins}

    def describe_foreign_id(self, full_id: str) -> str:
        """Return why `position_for_id` gave None."""
        if is_lost_in_restore(full_id, self.last_position_by_predecessor):
            return (
                f"the message ID {full_id} is newer than the data from which this cluster was restored "
                "or recovered; if that message was resent or recovered, it has a new ID"
            )
        return f"the message ID {full_id} belongs to another cluster"


def is_lost_in_restore(full_id: str, last_position_by_predecessor: Mapping[str, int]) -> bool:
    """Return whether an earlier cluster assigned the ID after its data was copied. False if it is malformed."""
    try:
        tag, position = parse_message_id(full_id)
    except ValueError:
        return False
    return position > last_position_by_predecessor.get(tag, position)


def parse_message_id(text: str) -> tuple[str, Position]:
    """Split a message id into its tag and position. Raises ValueError if it is malformed."""
    match = _ID.match(text)
    if match is None:
        raise ValueError(
            f"invalid message id {text!r}; expected 8 and 16 hexadecimal digits joined by a hyphen"
        )
    return match[1], Position(int(match[2], 16))
