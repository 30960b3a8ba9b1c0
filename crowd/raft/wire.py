"""What peers say to each other: typed messages, and the hello that comes before them.

Decides the kinds, their fields and bounds, and whether two hellos fit. Leaves framing to
``frames``, connections to ``links``, and the meaning of Raft's messages to the engine. A
message is one CBOR array ``[kind, field, ...]``; what does not decode to exactly one of
the kinds below is refused whole, so nothing past this module looks at raw values (I6).

The first five kinds are those of the Raft paper (figure 2, and section 3.10 of Ongaro's
dissertation for ``TimeoutNow``) in the shape that pysyncobj gives them; pre-vote is
section 9.6 of the dissertation. ``docs/internals/peer-protocol.md`` has every field.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from crowd.model.codec import pack, unpack
from crowd.model.errors import MalformedError, MalformedFrameError, PeerRejectedError
from crowd.model.value import (
    PLAIN,
    Amount,
    Bytes16,
    Bytes32,
    Value,
    by_kind,
    complaint,
    decode_value,
    encode_value,
)

PROTOCOL: Final = 1
"""The version of everything in this module; two versions do not talk to each other."""

MAGIC: Final = "crowd-peer"
"""A hello's first field, so that a connection to the wrong port says so."""

ROSTER_MEMBERS_MAX: Final = 32
"""Raft clusters have 3 to 7 members; learners and a margin fit in 32."""

NAME_LENGTH_MAX: Final = 63
"""A node's name is a DNS label (RFC 1035, 2.3.4), as it stands in its certificate."""

FOUNDING_BYTES_MAX: Final = 16 * 1024
"""32 members of 63 + 16 bytes need 3 KiB."""

SNAPSHOT_PIECE_BYTES_MAX: Final = 256 * 1024
"""A piece is a millisecond of a disk, and four of them are under way at most."""

WITHIN_MS_MAX: Final = 60_000
"""The longest that a producer may wait for a consumer's answer (`crowd.config.policy_kinds.WAIT`)."""

ANSWER_FIELDS_MAX: Final = 256
ANSWER_BYTES_MAX: Final = 1 << 20
"""What is passed back of a consumer's answer (`crowd.delivery.awaited`)."""

ANSWER_BYTES_BEFORE: Final = 64 << 10
"""What a node takes of its body that knows no log format above 1: 0.1.0."""

RESPONSE_BYTES_MAX: Final = 16 << 20
"""Largest response body that is returned to a waiting client, in parts."""

TOLD_BYTES_MAX: Final = 2 << 20
"""What a leader tells at once: 1 024 consumers with 2 KiB each, though each may have longer words."""

Name = Annotated[str, Meta(min_length=1, max_length=NAME_LENGTH_MAX)]


class AppendEntries(Value, frozen=True, tag=1):
    """The leader's entries after (`prev_index`, `prev_term`), or its heartbeat without any.

    Each entry is (command, index, term); indices follow `prev_index` without a gap and
    terms never fall. `stamp` is the leader's, and comes back in the answer.
    """

    term: Amount
    commit_index: Amount
    prev_index: Amount
    prev_term: Amount
    stamp: Amount
    entries: tuple[tuple[bytes, Amount, Amount], ...]


class NextIndex(Value, frozen=True, tag=2):
    """A follower's answer to AppendEntries: where the leader should go on, and its `stamp`.

    `roster` is the index of the last change of members that is on the follower's disk, and
    `whole` says that it has the bytes of every letter of its ledger.
    """

    term: Amount
    next_index: Amount
    success: bool
    reset: bool
    stamp: Amount
    roster: Amount
    whole: bool


class RequestVote(Value, frozen=True, tag=3):
    """A candidate asks for a vote in `term`; its log ends at (`last_index`, `last_term`).

    `roster` is the index of the last change of members that it counts by.
    """

    term: Amount
    last_index: Amount
    last_term: Amount
    roster: Amount


class ResponseVote(Value, frozen=True, tag=4):
    """A vote given in `term`. A vote refused is not sent, as in pysyncobj."""

    term: Amount


class TimeoutNow(Value, frozen=True, tag=5):
    """The leader of `term` hands over: the receiver stands for election at once."""

    term: Amount


class PreVote(Value, frozen=True, tag=6):
    """Would the receiver vote for the sender in `term`? Changes nothing on either side."""

    term: Amount
    last_index: Amount
    last_term: Amount
    roster: Amount


class PreVoteAnswer(Value, frozen=True, tag=7):
    """The answer to a PreVote for `term`.

    All up to the entry (`commit_index`, `commit_term`) is committed: one whose log has that
    entry may believe it, and so learns of a change of members that it has not applied yet.
    """

    term: Amount
    granted: bool
    commit_index: Amount
    commit_term: Amount


class Offer(Value, frozen=True, tag=8):
    """A node offers the leader a command for the log. No answer: the ledger is the answer."""

    command: bytes


class WallClock(Value, frozen=True, tag=9):
    """The sender's wall clock, in microseconds since 1970: the first message, and again before a vote.

    Only to who knows format 2 of the log: older nodes take it for a mistake.
    """

    wall_us: Amount


class SnapshotPiece(Value, frozen=True, tag=16):
    """A piece of the leader's checkpoint at (`index`, `index_term`), for one too far behind.

    The checkpoint is known by `digest`, the SHA-256 that its `total` bytes end with; `data`
    stands at `offset` in them, and does not reach beyond them.
    """

    term: Amount
    index: Amount
    index_term: Amount
    digest: Bytes32
    total: Amount
    offset: Amount
    data: Annotated[bytes, Meta(min_length=1, max_length=SNAPSHOT_PIECE_BYTES_MAX)]


class SnapshotWanted(Value, frozen=True, tag=17):
    """What the receiver of a snapshot has up to `offset`, on its disk or on the way there."""

    term: Amount
    digest: Bytes32
    offset: Amount


class Fetch(Value, frozen=True, tag=18):
    """A request for the receiver's copy of a committed entry; the sender's own is damaged."""

    index: Amount


class Fetched(Value, frozen=True, tag=19):
    """The committed entry at `index` that was asked for."""

    command: bytes
    index: Amount
    term: Amount


class FetchLetter(Value, frozen=True, tag=20):
    """A request for the bytes of a letter, which the sender lacks; `sha256` is their hash."""

    number: Amount
    sha256: Bytes32


class LetterFetched(Value, frozen=True, tag=21):
    """The bytes of the letter that was asked for; none if the sender does not have them."""

    number: Amount
    message: bytes


class Await(Value, frozen=True, tag=32):
    """A producer of the sender's waits for what `consumer` answers to the message at `position`.

    For `within_ms` from now on. Clocks differ, so it is no time of day. With 0 none waits any more.
    """

    position: Amount
    consumer: Amount
    within_ms: Annotated[int, Meta(ge=0, le=WITHIN_MS_MAX)]


class AwaitEnded(Value, frozen=True, tag=33):
    """How the message that was asked for ended; ``rejected`` is sent only with format 3.

    `status` is 0 where no answer of the consumer's is passed back, and the rest is empty then.
    """

    position: Amount
    consumer: Amount
    state: Literal["delivered", "rejected", "dead", "settled", "unknown"]
    status: Annotated[int, Meta(ge=0, le=999)]
    headers: Annotated[tuple[tuple[bytes, bytes], ...], Meta(max_length=ANSWER_FIELDS_MAX)]
    body: Annotated[bytes, Meta(max_length=ANSWER_BYTES_MAX)]


class ResponsePart(AwaitEnded, frozen=True, tag=40):
    """One part of a response body of `total` bytes that is too large for `AwaitEnded` (format 3).

    `body` starts at `offset`. The next part is sent when `AwaitPart` requests it.
    """

    total: Annotated[int, Meta(ge=1, le=RESPONSE_BYTES_MAX)]
    offset: Annotated[int, Meta(ge=0, le=RESPONSE_BYTES_MAX)]


class AwaitPart(Await, frozen=True, tag=41):
    """Acknowledges a `ResponsePart` and requests the next one (format 3). `within_ms` is unused."""


class Ask(Value, frozen=True, tag=34):
    """Somebody asks the sender what the leader knows of the message at `position`; 0: of all consumers.

    `INTEGER_MAX` asks any member how it is itself.

    Only to who knows format 2 of the log, as `Told` is.
    """

    number: Amount
    position: Amount


class Told(Value, frozen=True, tag=35):
    """The answer to the `Ask` of this number: JSON for people, and nothing from who does not lead."""

    number: Amount
    document: Annotated[bytes, Meta(max_length=TOLD_BYTES_MAX)]


PeerMessage = (
    AppendEntries
    | NextIndex
    | RequestVote
    | ResponseVote
    | TimeoutNow
    | PreVote
    | PreVoteAnswer
    | Offer
    | WallClock
    | SnapshotPiece
    | SnapshotWanted
    | Fetch
    | Fetched
    | FetchLetter
    | LetterFetched
    | Await
    | AwaitEnded
    | ResponsePart
    | AwaitPart
    | Ask
    | Told
)
"""Every kind of message between two peers that said hello."""

_KINDS: Final = by_kind(PeerMessage)


class Hello(Value, frozen=True):
    """The first frame in each direction: who the sender is, and what it knows of the cluster.

    `format` is the newest ledger format that the sender can apply. `roster` holds the
    sorted names of all members, the sender among them, as of the change of members at index
    `roster_index`; before birth that is 0, and they are the configured ones. `founding` is
    the sender's durable record of the members, opaque here, ``b""`` while there is none.
    `empty` says that its journal holds nothing yet.
    """

    protocol: Amount
    format: Amount
    cluster: Name
    node: Name
    journal_id: Bytes16
    roster: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=ROSTER_MEMBERS_MAX)]
    roster_index: Amount
    founding: Annotated[bytes, Meta(max_length=FOUNDING_BYTES_MAX)]
    empty: bool


def encode_peer_message(message: PeerMessage) -> bytes:
    """Return the message's CBOR. It must be one that `decode_peer_message` would take."""
    return encode_value(message)


def decode_peer_message(data: bytes) -> PeerMessage:
    """Return the message in `data`; raise MalformedFrameError if it is anything else.

    The error says in words what is wrong, for a log line.
    """
    message: PeerMessage = decode_value(data, _KINDS, "a peer's message")
    if type(message) is AppendEntries:
        _check_entries(message)
    elif type(message) is SnapshotPiece and message.offset + len(message.data) > message.total:
        end = message.offset + len(message.data)
        raise MalformedFrameError(f"a piece of a snapshot up to {end} of its {message.total} bytes")
    return message


def _check_entries(message: AppendEntries) -> None:
    """Raise MalformedFrameError unless indices follow one another and terms never fall."""
    index, term = message.prev_index, 0
    for _, entry_index, entry_term in message.entries:
        index += 1
        if entry_index != index:
            raise MalformedFrameError(f"entry {entry_index} where {index} belongs")
        if not term <= entry_term <= message.term:
            raise MalformedFrameError(
                f"entry {index} has term {entry_term}, expected {term} to {message.term}"
            )
        term = entry_term


def encode_hello(hello: Hello) -> bytes:
    """Return the hello's CBOR: the magic, then its fields."""
    return pack([MAGIC, *msgspec.to_builtins(hello, builtin_types=PLAIN)])


def decode_hello(data: bytes) -> Hello:
    """Return the hello in `data`.

    Raises MalformedFrameError if it is none, and PeerRejectedError if it is one of another
    protocol version, whose other fields may be anything.
    """
    try:
        value: Any = unpack(data)
    except MalformedError as error:
        raise MalformedFrameError(f"not a hello: {complaint(error)}") from error
    if type(value) is not tuple or value[:1] != (MAGIC,):
        raise MalformedFrameError(f"not a hello: it does not begin with {MAGIC!r}")
    if type(version := value[1] if len(value) > 1 else None) is int and version != PROTOCOL:
        raise PeerRejectedError(f"found protocol version {version}; expected {PROTOCOL}")
    try:
        return msgspec.convert(value[1:], Hello, builtin_types=PLAIN)
    except msgspec.ValidationError as error:
        raise MalformedFrameError(f"not a hello: {complaint(error)}") from error


def objection(own: Hello, found: Hello, name: str) -> str | None:
    """Return why a node with hello `own` must not talk to `found`, or None.

    `name` is the peer's name, proved by its certificate. Both sides decide alike, as the
    comparison is symmetric, so both logs say why. The members may differ only while one of
    the two has not heard of the last change of them, and is still a member itself. The other
    one need not be: in a cluster of two, who was expelled is the only one that can tell the
    last member so. Differing formats, journal ids and foundings are no objection here: the
    engine decides what follows from them.
    """
    checks = (
        ("node name", found.node, name),
        ("cluster", found.cluster, own.cluster),
        ("protocol version", found.protocol, own.protocol),
    )
    for what, theirs, ours in checks:
        if theirs != ours:
            return f"found {what} {theirs!r}; expected {ours!r}"
    if found.roster_index == own.roster_index:
        if found.roster != own.roster:
            return f"found members {' '.join(found.roster)!r}; expected {' '.join(own.roster)!r}"
        members, asked = own.roster, tuple(sorted((own.node, found.node)))
    elif found.roster_index > own.roster_index:
        members, asked = found.roster, (own.node,)
    else:
        members, asked = own.roster, (found.node,)
    for node in asked:
        if node not in members:
            return f"{node} is not among the members {' '.join(members)!r}"
    return None
