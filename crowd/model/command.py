"""Commands: what the log's entries say to the ledger, one command an entry.

Decides the shape of every command, its bounds and its bytes. Leaves what a command does to
``crowd/ledger``, and when one is proposed to ``crowd/raft`` and ``crowd/delivery``.

A command is one CBOR array (RFC 8949) that starts with its kind. An entry's payload puts
the leader's log time before it, in a form of fixed length, so that a leader stamps what a
follower encoded without reading it: ``[log_time_us, command]``. The bytes are drawn in
docs/internals/log-format.md.

Invariant: a command has exactly one byte form; any other is refused at decoding. So equal
commands are equal bytes, and a digest over the one is a digest over the other.

Invariant: what `decode_command` returns lies within every bound named here. Code behind it
trusts that and checks nothing again.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NewType, TypeAlias

import msgspec
from msgspec import Meta

from crowd.model.codec import pack, unpack
from crowd.model.definition import (
    CONSUMERS_MAX,
    FIRST_FORMAT_MAX,
    ROUTES_MAX,
    ConsumerDefinition,
    KeyBounds,
    RouteDefinition,
    plain_fields,
)
from crowd.model.errors import MalformedCommandError, MalformedError, NeedsNewerCrowdError
from crowd.model.idempotency import KEYED_BYTES, is_keyed
from crowd.model.message import ConsumerId, Position, RouteId
from crowd.model.value import INTEGER_MAX, Amount, Bytes16, Bytes32, Counted, Name, Value, by_kind

if TYPE_CHECKING:
    from collections.abc import Sequence

Index = NewType("Index", int)
"""An entry's number in the log, from 1 without gaps (Raft paper, section 5.3)."""

Term = NewType("Term", int)
"""A Raft term. The first entry of any log, a no-op, has term 0."""

SessionId = NewType("SessionId", int)
"""A proposal session's id: the index of the entry that opened it."""

FORMAT: Final = 3
"""The newest version of the ledger's state and of its commands that this code knows.

docs/internals/log-format.md says what each brought, and when to raise this.
"""

FORMAT_BEFORE: Final = 2
"""What the released version before this one knows: a node can go back to it while the log has no later one."""

ERASE_SINCE: Final = 2
"""The format that brought `Erase`. Messages that a batch leaves out don't count in the messages' hash from there on."""

REJECT_SINCE: Final = 3
"""The log format that introduced `Reject`."""

RELOCATE_SINCE: Final = 3
"""The format that introduced `Relocate`."""

FORMAT_AT_BIRTH: Final = 1
"""What a log begins with: `RaiseFormat` raises it when something is used that needs it."""

MESSAGES_MAX: Final = 16_384
"""Messages in one `Accept`. An entry of 1 MiB holds fewer of any real size (64 bytes each)."""

PROPOSALS_MAX: Final = 1_024
"""How far `Accept.number` may be above `Accept.low`. A node has a few proposals in flight;
this bounds what a ledger remembers of one session, whatever its proposer does."""

RANGES_MAX: Final = 16_384
"""Ranges in one `Settle`. The dispatcher settles about 500 outcomes at a time."""

LETTERS_MAX: Final = 1_024
"""Letters in one command; with bytes, an entry of 1 MiB holds fewer of any real size."""

ERASED_AT_ONCE: Final = 256
"""Messages in one `Erase`: with a thousand consumers that is a second of each node."""

REJECTED_AT_ONCE: Final = 256
"""Messages in one `Reject`. Each is settled for every consumer."""

RELOCATED_AT_ONCE: Final = 1_024
"""Messages in one `Relocate`: applying it takes some milliseconds."""

TRIALS_MAX: Final = 10_000
"""Waiting messages whose attempts are remembered. Of more, the leader says some."""

WORDS_MAX: Final = 1_024
"""Characters kept of a last answer's body, or of a failure's words."""

MEMBERS_MAX: Final = 32
"""Members of a cluster. Raft with more than about nine is slow, long before this."""

_Index = Annotated[Index, Meta(ge=1, le=INTEGER_MAX)]
_SessionId = Annotated[SessionId, Meta(ge=1, le=INTEGER_MAX)]
_Position = Annotated[Position, Meta(ge=1, le=INTEGER_MAX)]
_RouteId = Annotated[RouteId, Meta(ge=1, le=INTEGER_MAX)]
_ConsumerId = Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]
_Address = Annotated[str, Meta(max_length=255)]
_Tag = Annotated[str, Meta(pattern="^[0-9a-f]{8}$", max_length=8)]
_Range = tuple[_Position, _Position]


class Member(Value, frozen=True):
    """A voting member. ``journal_id`` (16 bytes) was drawn when its directory was made.

    ``address`` is where its peers find it, as ``host:port``; empty for a node without peers.
    """

    name: Name
    address: _Address
    journal_id: Bytes16


class Birth(Value, frozen=True, tag=1):
    """The first command of a cluster's log: who it is. ``tag`` is in every message's id."""

    cluster: Name
    tag: _Tag
    members: Annotated[tuple[Member, ...], Meta(min_length=1, max_length=MEMBERS_MAX)]
    format: Counted


class OpenSession(Value, frozen=True, tag=2):
    """Open a proposal session for a node and close its older ones.

    The session's id is this entry's index. ``nonce`` (16 random bytes) makes a repeated
    proposal of the same opening recognisable.
    """

    node: Name
    nonce: Bytes16


class Accept(Value, frozen=True, tag=3):
    """Accept a batch: messages in their stored form, with one route each.

    ``number`` counts a session's proposals from 1. ``low`` is the lowest number whose fate
    its proposer still wants to know; ``low <= number < low + PROPOSALS_MAX``. ``keys`` says
    which messages have an idempotency key, packed as in ``crowd/model/idempotency``.
    """

    session: _SessionId
    number: Counted
    low: Counted
    routes: Annotated[tuple[_RouteId, ...], Meta(min_length=1, max_length=MESSAGES_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=MESSAGES_MAX)]
    keys: Annotated[bytes, Meta(max_length=KEYED_BYTES * MESSAGES_MAX)] = b""


class Settle(Value, frozen=True, tag=4):
    """These messages are done with for this consumer: inclusive ranges, rising and disjoint."""

    consumer: _ConsumerId
    ranges: Annotated[tuple[_Range, ...], Meta(min_length=1, max_length=RANGES_MAX)]


NO_FILE: Final = bytes(32)
"""In place of a file's hash: an operator's own definitions, which stand in no file."""


class Define(Value, frozen=True, tag=5):
    """One node's configuration file: its routes, consumers and bounds, and their SHA-256.

    ``keys`` of None leave the bounds of idempotency keys as they are. With `NO_FILE` as its hash
    it is an operator's order: what `node`'s file last brought stays remembered, so that a node
    that starts again with that file undoes nothing.

    In the log it is of kind `DEFINE_WITH_OPTIONS` if any of its definitions has options, or it
    has more routes than format 1 of the log knows.
    """

    node: Name
    file_hash: Bytes32
    routes: Annotated[tuple[RouteDefinition, ...], Meta(max_length=ROUTES_MAX)]
    consumers: Annotated[tuple[ConsumerDefinition, ...], Meta(max_length=CONSUMERS_MAX)]
    keys: KeyBounds | None = None


class Promote(Value, frozen=True, tag=6):
    """A learner that has everything votes from here on, with this journal.

    ``after``, here and in the next three, is the index of the change of members that the
    proposer saw last: a change that another one overtook has no effect.
    """

    name: Name
    journal_id: Bytes16
    after: _Index


class Control(Value, frozen=True, tag=7):
    """An operator's order about one consumer."""

    consumer: _ConsumerId
    action: Literal["pause", "resume"]


class RaiseFormat(Value, frozen=True, tag=8):
    """From here on the ledger's state has this version; every member's hello supports it."""

    version: Counted


class Enroll(Value, frozen=True, tag=9):
    """A new member, as a learner; or another address for one that is there."""

    name: Name
    address: _Address
    after: _Index


class Demote(Value, frozen=True, tag=10):
    """A voter is a learner from here on: its journal is gone, and with it what it promised."""

    name: Name
    after: _Index


class Expel(Value, frozen=True, tag=11):
    """A member is none any more."""

    name: Name
    after: _Index


class Release(Value, frozen=True, tag=12):
    """Entries up to ``floor`` may leave every node's log: no consumer needs them any more."""

    floor: _Index


class Burial(Value, frozen=True):
    """A message that leaves its consumer's backlog, with its stored bytes.

    ``state`` is ``dead``, or ``parked`` for one that is still tried and would pin the log.
    ``reason`` says why in a word, ``status`` the last answer's (0 for none), ``words`` the rest:
    a failure's words, or a sanitised piece of the answer's body. Times are the log's, in
    microseconds since 1970: of its first attempt and of its last one.
    """

    position: _Position
    state: Literal["dead", "parked"]
    reason: Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]
    status: Annotated[int, Meta(ge=0, le=999)]
    words: Annotated[str, Meta(max_length=WORDS_MAX)]
    attempts: Amount
    first_us: Amount
    last_us: Amount
    message: Annotated[bytes, Meta(min_length=1)]


class Bury(Value, frozen=True, tag=13):
    """Messages of one consumer become letters: settled for it, kept with their bytes.

    Those of them that are letters already waited for ``target``, which gives them up; 0 stands
    for ``consumer`` itself.
    """

    consumer: _ConsumerId
    letters: Annotated[tuple[Burial, ...], Meta(min_length=1, max_length=LETTERS_MAX)]
    target: Amount = 0


class Conclude(Value, frozen=True, tag=14):
    """These letters were delivered to `consumer`: rising numbers, which the ledger gave them.

    Those that wait for another one by now go on waiting.
    """

    consumer: _ConsumerId
    letters: Annotated[tuple[Counted, ...], Meta(min_length=1, max_length=LETTERS_MAX)]


class Replay(Value, frozen=True, tag=15):
    """These letters are to be delivered again, to `consumer`: rising numbers."""

    consumer: _ConsumerId
    letters: Annotated[tuple[Counted, ...], Meta(min_length=1, max_length=LETTERS_MAX)]


class Purge(Value, frozen=True, tag=16):
    """These letters are given up for good: rising numbers. ``reason`` is told of them."""

    reason: Literal["operator", "age"]
    letters: Annotated[tuple[Counted, ...], Meta(min_length=1, max_length=LETTERS_MAX)]


class RememberedTrial(Value, frozen=True):
    """A message that failed and waits: its ``attempts`` so far, and when the next one is due.

    ``letter`` is a letter's number, or 0 for the message at ``position``. ``spared`` of the
    attempts do not count towards a bound. ``aged_us`` is what the consumer's own was at the
    first attempt: the message's age is the difference.
    """

    position: _Position
    letter: Amount
    attempts: Counted
    first_us: Amount
    due_us: Amount
    spared: Amount = 0
    aged_us: Amount = 0


class Remember(Value, frozen=True, tag=17):
    """What the leader knows of one consumer's delivery, in place of what it said before.

    ``opened`` counts the breaker's waits in a row, 0 while it is closed; attempts begin again
    at ``held_until_us``. ``aged_us`` is how long the consumer answered, of all the time since
    it began. Times are the log's. Trials rise by position and letter.
    """

    consumer: _ConsumerId
    opened: Amount
    held_until_us: Amount
    aged_us: Amount
    trials: Annotated[tuple[RememberedTrial, ...], Meta(max_length=TRIALS_MAX)]


class Dismiss(Value, frozen=True, tag=18):
    """A consumer is none any more.

    ``backlog`` says what happens to what it was not delivered: ``drop`` counts it as dropped,
    ``refuse`` has no effect while there is any. Its letters stay.
    """

    consumer: _ConsumerId
    backlog: Literal["drop", "refuse"]


class Skip(Value, frozen=True, tag=19):
    """All of a consumer's messages up to ``through`` are settled: skipped, and counted so."""

    consumer: _ConsumerId
    through: _Position


class Erase(Value, frozen=True, tag=22):
    """What these messages say is erased on every node, and nobody gets them any more: rising positions."""

    positions: Annotated[tuple[_Position, ...], Meta(min_length=1, max_length=ERASED_AT_ONCE)]


class Refound(Value, frozen=True, tag=23):
    """One copy of a log becomes the beginning of another cluster, which has all that the copy has.

    Messages keep their ids. New ones get ids with ``tag``, so that none is used twice, whatever the
    cluster before went on to accept. The ``founder`` votes; ``learners``, names with addresses, join it.
    """

    cluster: Name
    tag: _Tag
    founder: Member
    learners: Annotated[tuple[tuple[Name, _Address], ...], Meta(max_length=MEMBERS_MAX - 1)] = ()


class Reject(Value, frozen=True, tag=24):
    """`consumer` rejected these writes, and their clients get that response. Positions ascend.

    The writes are excluded from replays, and their idempotency keys are released. They are
    settled for every consumer; with `as_letters` they are dead letters of `consumer` instead.
    """

    consumer: _ConsumerId
    positions: Annotated[tuple[_Position, ...], Meta(min_length=1, max_length=REJECTED_AT_ONCE)]
    as_letters: bool


class RefoundAt(Refound, frozen=True, tag=25):
    """A `Refound` of a log whose last entries are not known to be committed (format 3).

    Only messages up to position ``through`` keep their ids. The previous cluster may have assigned
    the later ids to other messages, so those messages get ids with the new ``tag``.
    """

    through: Amount = 0


class Relocate(Value, frozen=True, tag=26):
    """Copies of the pending messages above position ``after`` and up to ``through``.

    ``positions`` ascend, and each has its original log time (µs since 1970) and its stored bytes.
    The messages stay pending; their old entries can be released (`crowd.ledger.relocations`).
    """

    after: Annotated[Position, Meta(ge=0, le=INTEGER_MAX)]
    through: Annotated[Position, Meta(ge=0, le=INTEGER_MAX)]
    positions: Annotated[tuple[_Position, ...], Meta(max_length=RELOCATED_AT_ONCE)]
    accepted_us: Annotated[tuple[Amount, ...], Meta(max_length=RELOCATED_AT_ONCE)]
    messages: Annotated[tuple[bytes, ...], Meta(max_length=RELOCATED_AT_ONCE)]


class Once(Value, frozen=True, tag=20):
    """An operator's order: what it asks for has its effect the first time only.

    ``order`` is its name, 16 random bytes. It may be offered, and be in the log, any number of times.
    """

    order: Bytes16
    command: Define | Control | Replay | Purge | Dismiss | Skip | Erase


Command: TypeAlias = (
    Birth
    | OpenSession
    | Accept
    | Settle
    | Define
    | Promote
    | Control
    | RaiseFormat
    | Enroll
    | Demote
    | Expel
    | Release
    | Bury
    | Conclude
    | Replay
    | Purge
    | Remember
    | Dismiss
    | Skip
    | Erase
    | Refound
    | Reject
    | RefoundAt
    | Relocate
    | Once
)
_KINDS: Final[dict[object, type[Command]]] = by_kind(Command)
DEFINE_WITH_OPTIONS: Final = 21
"""The kind of a `Define` that `is_of_first_format` is not true of; format 2 of the log brought it."""
_DEFINE: Final = 5
_ONCE: Final = 20
_KIND_MAX: Final = 26

_STAMP_HEAD: Final = b"\x82\x1b"  # an array of two; an unsigned integer in eight bytes
_STAMP_BYTES: Final = len(_STAMP_HEAD) + 8


def encode_command(command: Command) -> bytes:
    """Return a command's bytes. That it lies within its bounds is the caller's care."""
    if isinstance(command, Define | Once):
        return pack(_with_definitions(command))
    return pack(msgspec.to_builtins(command, builtin_types=(bytes,)))


def is_of_first_format(command: Define) -> bool:
    """Return whether format 1 of the log can hold a file: few routes, and no options."""
    if any(each.options for each in command.routes):
        return False
    if any(each.options for each in command.consumers):
        return False
    return len(command.routes) <= FIRST_FORMAT_MAX[0]


def _with_definitions(command: Command) -> list[Any]:
    """Return the fields of a command that may define something: its kind goes by what it defines."""
    fields = list(msgspec.to_builtins(command, builtin_types=(bytes,)))
    if isinstance(command, Once):
        fields[2] = _with_definitions(command.command)
    elif isinstance(command, Define):
        fields[3] = list(map(plain_fields, command.routes))
        fields[4] = list(map(plain_fields, command.consumers))
        if not is_of_first_format(command):
            fields[0] = DEFINE_WITH_OPTIONS
    return fields


def _as_define(fields: Any) -> Any:
    """Return a command's fields with the kind of a `Define`, if that is what it is or holds."""
    if fields[0] == DEFINE_WITH_OPTIONS:
        return (_DEFINE, *fields[1:])
    is_once = fields[0] == _ONCE and len(fields) == 3 and type(fields[2]) is tuple
    if is_once and fields[2][:1] == (DEFINE_WITH_OPTIONS,):
        return (*fields[:2], _as_define(fields[2]))
    return fields


def decode_command(data: bytes) -> Command:
    """Return the command that `data` holds, whoever it is from.

    Raises MalformedCommandError if it holds none, or holds it in another than its one byte
    form, and NeedsNewerCrowdError if it is of a kind that this version does not know. A leader
    that was offered such bytes refuses them; nothing else enters the log.
    """
    command = read_command(data)
    if encode_command(command) != data:
        raise MalformedCommandError(f"a command of kind {data[1]} is not in its one byte form")
    return command


def read_command(data: bytes) -> Command:
    """Return the command that a log entry's `data` holds.

    The leader checked the byte form with `decode_command` before it appended the entry, and
    checksums guard it since, so encoding it again would prove nothing: it is a third of the
    cost. Raises as `decode_command`; at apply that is fatal.
    """
    try:
        fields = unpack(data)
    except MalformedError as error:
        raise MalformedCommandError(f"a command is {error}") from error
    kind = fields[0] if type(fields) is tuple and fields else None
    if type(kind) is not int or kind < 1:
        raise MalformedCommandError("a command does not start with its kind")
    if kind > _KIND_MAX:
        raise NeedsNewerCrowdError(f"a command of kind {kind}; this version knows 1-{_KIND_MAX}")
    if kind >= _ONCE:
        fields = _as_define(fields)
    try:
        # By its kind: msgspec looks at all of a union anew each time, which takes 35 us.
        command = msgspec.convert(fields, _KINDS[fields[0]])
    except msgspec.ValidationError as error:
        raise MalformedCommandError(f"a command of kind {kind}: {error}") from error
    _check(command)
    return command


def _check(command: Command) -> None:
    """Raise MalformedCommandError for what no single field's bounds can say."""
    if isinstance(command, Once):
        command = command.command
    if isinstance(command, Accept):
        _check_batch(command)
    elif isinstance(command, Settle):
        before = 0
        for first, last in command.ranges:
            if not before < first <= last:
                raise MalformedCommandError(f"range {first}-{last} after {before}")
            before = last
    elif isinstance(command, Conclude | Replay | Purge | Erase | Reject):
        _check_rising(
            command.positions if isinstance(command, Erase | Reject) else command.letters, "number"
        )
    elif isinstance(command, Bury):
        _check_rising([letter.position for letter in command.letters], "position")
        if command.target == command.consumer:
            raise MalformedCommandError("a consumer is named as its own target; 0 stands for it")
    elif isinstance(command, Remember):
        _check_rising([(trial.position, trial.letter) for trial in command.trials], "trial")
    elif isinstance(command, Relocate):
        _check_relocation(command)


def _check_batch(command: Accept) -> None:
    if len(command.routes) != len(command.messages):
        raise MalformedCommandError(
            f"{len(command.routes)} routes for {len(command.messages)} messages"
        )
    if not command.low <= command.number < command.low + PROPOSALS_MAX:
        raise MalformedCommandError(f"number {command.number} with low {command.low}")
    if command.keys and not is_keyed(command.keys, len(command.messages)):
        raise MalformedCommandError("keys of a batch that are not those of its messages")


def _check_relocation(command: Relocate) -> None:
    _check_rising([command.after, *command.positions, command.through + 1], "position")
    if not len(command.positions) == len(command.accepted_us) == len(command.messages):
        raise MalformedCommandError("a relocation needs one time and one message per position")


def _check_rising(values: Sequence[Any], what: str) -> None:
    if not all(one < other for one, other in pairwise(values)):
        raise MalformedCommandError(f"{what}s of a command do not rise")


def stamp(log_time_us: int) -> bytes:
    """Return what stands before a command's bytes in an entry: the leader's log time (µs since 1970)."""
    return _STAMP_HEAD + log_time_us.to_bytes(8, "big")


def open_entry(entry: bytes, start: int = 0) -> tuple[int, bytes]:
    """Return an entry's log time (µs since 1970) and its command's bytes, not decoded.

    Both begin at `start`. Raises MalformedCommandError if there is no stamped command.
    """
    begin = start + _STAMP_BYTES
    if len(entry) <= begin or not entry.startswith(_STAMP_HEAD, start):
        raise MalformedCommandError("an entry is not a log time and a command")
    log_time_us = int.from_bytes(entry[start + len(_STAMP_HEAD) : begin], "big")
    if log_time_us > INTEGER_MAX:
        raise MalformedCommandError(f"an entry's log time is {log_time_us}")
    return log_time_us, entry[begin:]
