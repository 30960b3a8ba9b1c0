"""Message types of the peer protocol, and the handshake message (hello) of each connection.

A message is one CBOR array ``[kind, field, ...]``. Anything that does not decode to exactly one of
the types below is rejected, so no other module handles unvalidated values (invariant I6).

The first five types are those of the Raft paper (figure 2; ``TimeoutNow`` is from section 3.10 of
Ongaro's dissertation), in the form that pysyncobj uses. Pre-vote is from section 9.6 of the
dissertation. ``docs/internals/peer-protocol.md`` documents every field.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from crowd.model.access import AccessChanges, RulesByMask  # noqa: TC001  msgspec reads it
from crowd.model.codec import pack, unpack
from crowd.model.errors import MalformedError, MalformedFrameError, PeerRejectedError
from crowd.model.struct import (
    PASSTHROUGH_TYPES,
    Amount,
    Bytes16,
    Bytes32,
    CborStruct,
    decode_value,
    describe_decode_error,
    encode_value,
    struct_classes_by_type_tag,
)

PROTOCOL_VERSION: Final = 1
"""Version of the peer protocol. Nodes with different versions refuse to connect."""

MAGIC: Final = "crowd-peer"
"""First field of the handshake message, so that dialing the wrong port gives a clear error."""

KEYED_PROPOSALS_SINCE: Final = 4
"""Peers that support this log format understand `ForwardedKeyedProposal`."""

HELLO_MEMBERS_MAX: Final = 32
"""Maximum members in a handshake. Clusters have 3 to 7; 32 leaves room for learners."""

NAME_LENGTH_MAX: Final = 63
"""A node name is a DNS label (RFC 1035, 2.3.4), because it appears in the node's certificate."""

RAFT_CONFIG_BYTES_MAX: Final = 16 * 1024
"""Maximum size of an encoded configuration. 32 members of 63 + 16 bytes need 3 KiB."""

SNAPSHOT_CHUNK_BYTES_MAX: Final = 256 * 1024
"""Maximum size of a snapshot chunk: about a millisecond of disk I/O. At most four are in flight."""

AWAIT_TIMEOUT_MS_MAX: Final = 60_000
"""Maximum time a producer may wait for a consumer's response (`crowd.config.policy_types.WAIT`)."""

RESPONSE_HEADERS_MAX: Final = 256
INLINE_BODY_BYTES_MAX: Final = 1 << 20
"""Limits on a consumer's response in one message (see `crowd.waiting.table`)."""

LEGACY_BODY_BYTES_MAX: Final = 64 << 10
"""Maximum response body accepted by a node that supports only log format 1 (version 0.1.0)."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""Largest consumer response body that peers relay, in chunks, to a waiting producer."""

STATUS_REPLY_BYTES_MAX: Final = 2 << 20
"""Maximum size of a status response: 2 KiB for each of 1,024 consumers, though one may use more."""

Name = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]


class AppendEntries(CborStruct, frozen=True, tag=1):
    """The leader's entries after (`prev_index`, `prev_term`), or a heartbeat if there are none.

    Each entry is (command, index, term). Indices are consecutive from `prev_index`, and terms never
    decrease. `sent_us` is the leader's monotonic send time in microseconds if the message counts as
    a heartbeat, and otherwise 0.
    """

    term: Amount
    commit_index: Amount
    prev_index: Amount
    prev_term: Amount
    sent_us: Amount
    entries: tuple[tuple[bytes, Amount, Amount], ...]


class AppendResponse(CborStruct, frozen=True, tag=2):
    """Response to AppendEntries, with the next index that the leader should send.

    `sent_us` echoes the request's send time, from which the leader computes its lease.
    `config_index` is the index of the follower's last durable configuration change.
    `has_all_payloads` means that it stores the payload of every dead letter that it knows of.
    """

    term: Amount
    next_index: Amount
    success: bool
    reset: bool
    sent_us: Amount
    config_index: Amount
    has_all_payloads: bool


class RequestVote(CborStruct, frozen=True, tag=3):
    """A candidate's vote request for `term`. Its log ends at (`last_index`, `last_term`).

    `config_index` is the index of the candidate's active configuration.
    """

    term: Amount
    last_index: Amount
    last_term: Amount
    config_index: Amount


class VoteGranted(CborStruct, frozen=True, tag=4):
    """Raft vote for the receiving candidate in `term`. As in pysyncobj, denials are not sent."""

    term: Amount


class TimeoutNow(CborStruct, frozen=True, tag=5):
    """Leadership transfer by the leader of `term`: the receiver campaigns immediately."""

    term: Amount


class PreVote(CborStruct, frozen=True, tag=6):
    """Raft pre-vote request: would the receiver vote for the sender in `term`? Changes no state."""

    term: Amount
    last_index: Amount
    last_term: Amount
    config_index: Amount


class PreVoteResponse(CborStruct, frozen=True, tag=7):
    """Response to a PreVote for `term`.

    The entry (`commit_index`, `commit_term`) is committed. A receiver whose log contains it may
    commit up to there, and so learns of a configuration change that it has not yet applied.
    """

    term: Amount
    granted: bool
    commit_index: Amount
    commit_term: Amount


class ForwardedProposal(CborStruct, frozen=True, tag=8):
    """A log command that a follower asks the leader to append. The leader does not respond."""

    command: bytes


class ForwardedKeyedProposal(ForwardedProposal, frozen=True, tag=10):
    """A forwarded batch of messages with idempotency keys, and the sender's applied index.

    The leader drops it if a later entry frees one of its keys (`crowd.replica.recent_rejections`).
    A member's file is also sent in this way (`crowd.replica.revision_guard`), and so is an operator's
    command that holds only while no consumer has changed.
    Sent only to peers that support log format `KEYED_PROPOSALS_SINCE`, whatever the log's format.
    """

    applied_index: Amount


class WallClockReading(CborStruct, frozen=True, tag=9):
    """The sender's wall clock in microseconds since 1970, sent on connecting and before each vote.

    Sent only to peers that support log format 2; older nodes treat it as a protocol error.
    """

    wall_us: Amount


class SnapshotChunk(CborStruct, frozen=True, tag=16):
    """A chunk of the leader's checkpoint at (`index`, `index_term`), for a lagging follower.

    The checkpoint has `total` bytes and is identified by `digest`, the SHA-256 that it ends with.
    `data` starts at `offset` and does not extend beyond `total`.
    """

    term: Amount
    index: Amount
    index_term: Amount
    digest: Bytes32
    total: Amount
    offset: Amount
    data: Annotated[bytes, Meta(min_length=1, max_length=SNAPSHOT_CHUNK_BYTES_MAX)]


class SnapshotAck(CborStruct, frozen=True, tag=17):
    """A follower's acknowledgement that it has received a snapshot's bytes up to `offset`."""

    term: Amount
    digest: Bytes32
    offset: Amount


class FetchEntry(CborStruct, frozen=True, tag=18):
    """Request for a peer's copy of a committed log entry, because the sender's is corrupt."""

    index: Amount


class EntryFetched(CborStruct, frozen=True, tag=19):
    """Response to `FetchEntry`: the committed entry at `index`."""

    command: bytes
    index: Amount
    term: Amount


class FetchDeadLetter(CborStruct, frozen=True, tag=20):
    """Request for the payload of a dead letter that the sender is missing, with its SHA-256."""

    number: Amount
    sha256: Bytes32


class DeadLetterFetched(CborStruct, frozen=True, tag=21):
    """A peer's response with the payload of dead letter `number`; empty if it has no copy."""

    number: Amount
    message: bytes


class SubscribeToDelivery(CborStruct, frozen=True, tag=32):
    """Subscription to `consumer`'s response to the message at `position`, for a waiting producer.

    `within_ms` is relative, because clocks differ. A value of 0 cancels the request.
    """

    position: Amount
    consumer: Amount
    within_ms: Annotated[int, Meta(ge=0, le=AWAIT_TIMEOUT_MS_MAX)]


class DeliveryResultNotice(CborStruct, frozen=True, tag=33):
    """The outcome of a delivery, from the leader to the node whose HTTP client is waiting for it.

    If no consumer response is passed back, `status` is 0 and `headers` and `body` are empty. The
    state ``rejected`` (the consumer returned an error that goes to the client instead of being
    retried) requires log format 3.
    """

    position: Amount
    consumer: Amount
    state: Literal["delivered", "rejected", "dead", "filtered", "settled", "unknown"]
    status: Annotated[int, Meta(ge=0, le=999)]
    headers: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=RESPONSE_HEADERS_MAX)]
    body: Annotated[bytes, Meta(max_length=INLINE_BODY_BYTES_MAX)]


class ResponseBodyChunk(DeliveryResultNotice, frozen=True, tag=40):
    """One chunk of a consumer's response body of `total` bytes, too large for one peer message.

    `body` starts at `offset`. Each chunk is sent once the previous one is acknowledged. Requires
    log format 3.
    """

    total: Annotated[int, Meta(ge=1, le=RESPONSE_BYTES_MAX)]
    offset: Annotated[int, Meta(ge=0, le=RESPONSE_BYTES_MAX)]


class ResponseBodyChunkAck(CborStruct, frozen=True, tag=41):
    """A follower's request for the next chunk of a consumer's response body. Needs log format 3."""

    position: Amount
    consumer: Amount
    within_ms: Annotated[int, Meta(ge=0, le=AWAIT_TIMEOUT_MS_MAX)]  # unused


class ClientClosedNotice(CborStruct, frozen=True, tag=43):
    """Notice to the leader that a waiting client closed or half-closed its connection.

    It ends no wait, because the client may still read. The receiver must support log format 5.
    """

    position: Amount
    consumer: Amount


class RevocationNotice(CborStruct, frozen=True, tag=44):
    """The sender's access history, and the receiver's baseline revision, as of the entry at `index`.

    The receiver must support log format 6.
    """

    index: Amount
    baseline: Amount
    changes: AccessChanges
    rules: RulesByMask


class AdminStatusQuery(CborStruct, frozen=True, tag=34):
    """Request to the leader for the delivery status of the message at `position`.

    A `position` of 0 requests the status of all consumers. `INTEGER_MAX` requests the receiver's
    own status, and one less its rejected requests; these may be sent to any member.
    Both query and reply need log format 2.
    """

    number: Amount
    position: Amount


class AdminStatusReply(CborStruct, frozen=True, tag=35):
    """Response to delivery status query `number`: JSON for display, or empty from a non-leader."""

    number: Amount
    document: Annotated[bytes, Meta(max_length=STATUS_REPLY_BYTES_MAX)]


class AdminRetryRequest(CborStruct, frozen=True, tag=42):
    """Request to the leader to retry a consumer's message at `position` now, or all if it is 0.

    The response is an `AdminStatusReply`. The receiver must support log format 4.
    """

    number: Amount
    consumer: Amount
    position: Amount


AdminMessage = AdminStatusQuery | AdminStatusReply | AdminRetryRequest

PeerMessage = (
    AppendEntries
    | AppendResponse
    | RequestVote
    | VoteGranted
    | TimeoutNow
    | PreVote
    | PreVoteResponse
    | ForwardedProposal
    | ForwardedKeyedProposal
    | WallClockReading
    | SnapshotChunk
    | SnapshotAck
    | FetchEntry
    | EntryFetched
    | FetchDeadLetter
    | DeadLetterFetched
    | SubscribeToDelivery
    | DeliveryResultNotice
    | ResponseBodyChunk
    | ResponseBodyChunkAck
    | ClientClosedNotice
    | RevocationNotice
    | AdminStatusQuery
    | AdminStatusReply
    | AdminRetryRequest
)

_KINDS: Final = struct_classes_by_type_tag(PeerMessage)


class Hello(CborStruct, frozen=True):
    """Handshake message that each peer sends first: its identity and its view of the cluster.

    - `format` is the newest log format that the sender supports.
    - `members` holds the sorted names of all members, including the sender, as of the configuration
      change at `config_index`. Before bootstrap the index is 0 and the names come from the
      configuration file.
    - `raft_config` is the sender's persisted configuration, opaque here, or ``b""`` if it has none.
    - `empty` means that its journal has no data yet.
    """

    protocol: Amount
    format: Amount
    cluster: Name
    node: Name
    journal_id: Bytes16
    members: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=HELLO_MEMBERS_MAX)]
    config_index: Amount
    raft_config: Annotated[bytes, Meta(max_length=RAFT_CONFIG_BYTES_MAX)]
    empty: bool


def encode_peer_message(message: PeerMessage) -> bytes:
    """Encode a message as CBOR. The caller must ensure that it is valid."""
    return encode_value(message)


def decode_peer_message(data: bytes) -> PeerMessage:
    """Decode and validate a peer's message.

    Raises MalformedFrameError, with an explanation suitable for logging, if it is invalid.
    """
    message: PeerMessage = decode_value(data, _KINDS, "a peer message")
    if type(message) is AppendEntries:
        _validate_entry_order(message)
    elif type(message) is SnapshotChunk and message.offset + len(message.data) > message.total:
        end = message.offset + len(message.data)
        raise MalformedFrameError(
            f"snapshot chunk ends at byte {end}, beyond the total of {message.total}"
        )
    return message


def _validate_entry_order(message: AppendEntries) -> None:
    """Raise MalformedFrameError unless indices are consecutive and terms never decrease."""
    index, term = message.prev_index, 0
    for _, entry_index, entry_term in message.entries:
        index += 1
        if entry_index != index:
            raise MalformedFrameError(f"found entry {entry_index}; expected entry {index}")
        if not term <= entry_term <= message.term:
            raise MalformedFrameError(
                f"entry {index} has term {entry_term}; expected {term} to {message.term}"
            )
        term = entry_term


def encode_hello(hello: Hello) -> bytes:
    """Encode the handshake message as a CBOR array: `MAGIC`, followed by its fields."""
    return pack([MAGIC, *msgspec.to_builtins(hello, builtin_types=PASSTHROUGH_TYPES)])


def decode_hello(data: bytes) -> Hello:
    """Decode a peer's handshake message.

    Raises MalformedFrameError if it is invalid. Raises PeerRejectedError if it has a different
    protocol version, whatever its other fields are.
    """
    try:
        value: Any = unpack(data)
    except MalformedError as error:
        raise MalformedFrameError(f"invalid handshake: {describe_decode_error(error)}") from error
    if type(value) is not tuple or value[:1] != (MAGIC,):
        raise MalformedFrameError(f"invalid handshake: it does not start with {MAGIC!r}")
    if type(version := value[1] if len(value) > 1 else None) is int and version != PROTOCOL_VERSION:
        raise PeerRejectedError(f"found protocol version {version}; expected {PROTOCOL_VERSION}")
    try:
        return msgspec.convert(value[1:], Hello, builtin_types=PASSTHROUGH_TYPES)
    except msgspec.ValidationError as error:
        raise MalformedFrameError(f"invalid handshake: {describe_decode_error(error)}") from error


def handshake_mismatch_reason(local: Hello, received: Hello, certificate_name: str) -> str | None:
    """Return why the peer's handshake `received` conflicts with this node's `local`, or None.

    The comparison is symmetric, so both sides reach the same result and log the reason.

    The member lists may differ only if one node has missed the latest configuration change and is
    still a member. The other need not be: in a two-node cluster, only the removed node can inform
    the remaining one. Differences in format, journal id or persisted configuration are left to the
    engine.
    """
    checks = (
        ("node name", received.node, certificate_name),
        ("cluster", received.cluster, local.cluster),
        ("protocol version", received.protocol, local.protocol),
    )
    for field, theirs, ours in checks:
        if theirs != ours:
            return f"found {field} {theirs!r}; expected {ours!r}"
    if received.config_index == local.config_index:
        if received.members != local.members:
            return f"found members {' '.join(received.members)!r}; expected {' '.join(local.members)!r}"
        members, required = local.members, tuple(sorted((local.node, received.node)))
    elif received.config_index > local.config_index:
        members, required = received.members, (local.node,)
    else:
        members, required = local.members, (received.node,)
    for node in required:
        if node not in members:
            return f"{node} is not a cluster member (members: {' '.join(members)})"
    return None
