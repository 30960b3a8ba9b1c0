"""The ledger's commands, with their limits and encoding. A log entry holds one command.

``crowd.ledger`` applies commands; ``crowd.raft`` and ``crowd.delivery`` propose them.

A command is a CBOR array (RFC 8949) whose first item is its type tag. An entry's payload is
``[log_time_us, command]``. The timestamp has a fixed length, so the leader can prepend it to a
command encoded by a follower without parsing it. See docs/internals/log-format.md.

Invariants:

- Each command has one canonical encoding, and decoding rejects any other. Equal commands therefore
  have equal bytes and equal digests.
- A command returned by `decode_command` is within every limit in this module. Later code does not
  check again.
"""

from __future__ import annotations

from itertools import chain, pairwise
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NewType, get_args

import msgspec
from msgspec import Meta

from crowd.model.access import AccessRules  # noqa: TC001  msgspec reads it
from crowd.model.codec import pack, unpack
from crowd.model.definition import (
    CONSUMERS_MAX,
    FORMAT_1_LIMITS,
    LIST_ITEMS_MAX,
    ROUTES_MAX,
    ConsumerDefinition,
    IdempotencyKeyLimits,
    RouteDefinition,
    definition_as_cbor_values,
    describe_overlong_texts,
)
from crowd.model.errors import MalformedCommandError, MalformedError, UnsupportedFormatError
from crowd.model.idempotency import KEY_RECORD_BYTES, are_valid_idempotency_keys
from crowd.model.message import BulkMessages, ConsumerId, Position, RouteId
from crowd.model.struct import (
    INTEGER_MAX,
    Amount,
    Bytes16,
    Bytes32,
    CborStruct,
    Counted,
    Name,
    Text,
    struct_classes_by_type_tag,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

Index = NewType("Index", int)
"""A log entry's index, starting at 1 with no gaps (Raft paper, section 5.3)."""

Term = NewType("Term", int)
"""A Raft term. The first entry of any log, a no-op, has term 0."""

SessionId = NewType("SessionId", int)
"""A proposal session's id: the index of the entry that opened it."""

FORMAT: Final = 6
"""The newest version of the ledger's state and commands that this code supports.

docs/internals/log-format.md lists what each version introduced, and when to raise this.
"""

PREVIOUS_FORMAT: Final = 4
"""The newest format of the previous minor release, to which a node can return until the log exceeds it."""

ERASE_SINCE: Final = 2
"""The format that introduced `EraseMessages`. From this format on, messages omitted from a batch
are excluded from the hash of all messages.
"""

REJECT_SINCE: Final = 3

RELOCATE_SINCE: Final = 3

FILTER_SINCE: Final = 3
"""The format that introduced consumer filters, and every selector as an ordering key."""

FILTER_HISTORY_SINCE: Final = 4
"""The format from which the ledger's state includes the earlier filters of a consumer's backlog."""

REPLAYED_FILTERED_SINCE: Final = 4
"""The format from which the ledger's state includes the filtered messages that a replay delivered."""

MISSED_MESSAGES_SINCE: Final = 4
"""The format from which the ledger's state includes the messages that a consumer never received."""

REVISIONS_SINCE: Final = 5
"""The format that introduced `ProposeRevision`."""

LARGE_BULK_SINCE: Final = 5
"""The format that introduced `AcceptBulkRequest`."""

BULK_MESSAGES_MAX: Final = 65_535
"""Maximum messages per `AcceptBulkRequest`. Keys and the position index count them in 16 bits."""

UNCONFIRMED_SINCE: Final = 5
"""The format from which a deleted unconfirmed message counts as delivered instead of purged."""

DROPPED_MESSAGES_SINCE: Final = 6
"""The format from which the ledger's state includes the messages that a consumer lost undelivered."""

DIVERTED_ROUTES_SINCE: Final = 6
"""First format in which a taken route does not follow its consumer (`crowd.ledger.diverted_routes`)."""

FORMER_FILTERS_SINCE: Final = 6
"""The format from which the ledger's state includes the filters of a consumer's former routes."""

KEPT_REDELIVERIES_SINCE: Final = 6
"""The format from which a redelivery that would expire prevents a removal, as a backlog does."""

WITHHELD_FILES_SINCE: Final = 6
"""The format that introduced `AnnounceWithheldFile`."""

COMMAND_HISTORY_SINCE: Final = 6
"""The format from which the ledger has a `CommandHistory`."""

UNRECEIVED_BATCHES_SINCE: Final = 6
"""The first format that refuses a batch if a command took the last consumer of one of its routes."""

REPLAY_HANDOVER_SINCE: Final = 6
"""The format that introduced `LeavePendingToConsumer`."""

END_MARKERS_SINCE: Final = 6
"""The format that introduced `RecordEndMarker`."""

PRODUCER_NAMES_SINCE: Final = 6
"""The format that introduced `ProposeDetailedRevision`."""

CREDENTIALS_MAX: Final = 16_384
"""Maximum credentials that are logged with a file: about 1 MiB with the longest names."""

FINGERPRINT_DIGITS: Final = 6
"""Hexadecimal digits of a logged credential. They reveal little, and a collision only keeps a message."""

UNCONFIRMED_REASON: Final = "operator"
"""With 200 or a 3xx, the reason that marks an unconfirmed delivery (`crowd.ledger.dead_letters`).
Every release reads it, and none up to 0.4.0 wrote it.
"""

MESSAGES_MAX: Final = 16_384
"""Maximum messages per batch. A 1 MiB entry holds fewer of realistic size (over 64 bytes)."""

PROPOSALS_MAX: Final = 1_024
"""Maximum distance from ``low`` to ``number`` in `AcceptMessages`. A node has only a few proposals
in flight; this limits the ledger's state per session even if a proposer misbehaves.
"""

RANGES_MAX: Final = 16_384
"""Maximum ranges per `MarkMessagesDelivered`. About 500 results are proposed at a time."""

DEAD_LETTER_BATCH_MAX: Final = 1_024
"""Maximum dead letters per command. A 1 MiB entry holds fewer with realistic payloads."""

ERASE_BATCH_MAX: Final = 256
"""Maximum messages per erasure. With a thousand consumers, applying it takes a second per node."""

REJECT_BATCH_MAX: Final = 256
"""Maximum messages per `RecordConsumerRejections`. Each leaves every backlog."""

RELOCATE_BATCH_MAX: Final = 1_024
"""Maximum messages per `RelocateMessages`, which takes a few milliseconds to apply."""

RETRY_STATES_MAX: Final = 10_000
"""Maximum retry states per `StoreRetryStates`. Beyond that, the leader replicates a subset."""

DETAIL_LENGTH_MAX: Final = 1_024
"""Maximum characters kept of the last response body or error text."""

TABLES_MAX: Final = ROUTES_MAX + CONSUMERS_MAX + 1
"""Maximum replicated tables in a file. The idempotency limits count as one."""

VARIABLES_MAX: Final = 8 * TABLES_MAX
"""Maximum environment variables of a file: more than fit in a process's environment."""

MEMBERS_MAX: Final = 32
"""Maximum cluster size. Raft already becomes slow above about nine members."""

_Index = Annotated[Index, Meta(ge=1, le=INTEGER_MAX)]
_SessionId = Annotated[SessionId, Meta(ge=1, le=INTEGER_MAX)]
ValidPosition = Annotated[Position, Meta(ge=1, le=INTEGER_MAX)]
_RouteId = Annotated[RouteId, Meta(ge=1, le=INTEGER_MAX)]
ValidConsumerId = Annotated[ConsumerId, Meta(ge=1, le=INTEGER_MAX)]
Address = Annotated[str, Meta(max_length=255)]
ClusterTag = Annotated[str, Meta(pattern="^[0-9a-f]{8}$", max_length=8)]
_Range = tuple[ValidPosition, ValidPosition]
_DeadLetterNumbers = Annotated[
    tuple[Counted, ...], Meta(min_length=1, max_length=DEAD_LETTER_BATCH_MAX)
]
DeadLetterReason = Literal["answer", "attempts", "age", "undeliverable", "operator", "window"]


class Member(CborStruct, frozen=True):
    """A voting member. ``journal_id`` is 16 random bytes generated with its data directory.

    ``address`` is its peer address as ``host:port``, or empty in a single-node cluster.
    """

    name: Name
    address: Address
    journal_id: Bytes16


class BootstrapCluster(CborStruct, frozen=True, tag=1):
    """The first log command, which creates the cluster.

    ``tag`` is the cluster's random id, with which all of its message ids start.
    """

    cluster: Name
    tag: ClusterTag
    members: Annotated[tuple[Member, ...], Meta(min_length=1, max_length=MEMBERS_MAX)]
    format: Counted


class OpenProposalSession(CborStruct, frozen=True, tag=2):
    """Log command that starts a node's sequence of numbered batches, and ends its older ones.

    As with Raft's client sessions, the numbers ensure that a resent batch is stored only once. The
    session's id is this entry's index. ``nonce`` (16 random bytes) identifies duplicates of this
    command.
    """

    node: Name
    nonce: Bytes16


class AcceptMessages(CborStruct, frozen=True, tag=3):
    """Log command that stores a batch of encoded messages, each with its route.

    ``number`` is the proposal's sequence number in its session, from 1. ``low`` is the lowest
    number whose result the proposer still awaits; ``low <= number < low + PROPOSALS_MAX``. ``keys``
    holds the messages' idempotency keys, packed by ``crowd.model.idempotency``.
    """

    session: _SessionId
    number: Counted
    low: Counted
    routes: Annotated[tuple[_RouteId, ...], Meta(min_length=1, max_length=MESSAGES_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=MESSAGES_MAX)]
    keys: Annotated[bytes, Meta(max_length=KEY_RECORD_BYTES * MESSAGES_MAX)] = b""

    @property
    def stored_messages(self) -> Sequence[bytes]:
        """The complete messages, as `decode_message` reads them."""
        return self.messages


class AcceptBulkRequest(AcceptMessages, frozen=True, tag=29):
    """Log command that stores one large bulk request, with one copy of its headers.

    ``messages`` holds only the bodies; see `BulkMessages`. They all have the same route. Being one
    entry, the request commits entirely or not at all.
    """

    routes: Annotated[tuple[_RouteId, ...], Meta(min_length=1, max_length=BULK_MESSAGES_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=BULK_MESSAGES_MAX)]
    prefix: bytes = b""
    suffix: bytes = b""

    @property
    def stored_messages(self) -> BulkMessages:
        return BulkMessages(self.prefix, self.messages, self.suffix)


class MarkMessagesDelivered(CborStruct, frozen=True, tag=4):
    """Log command that removes delivered messages from a consumer's backlog.

    Position ranges are inclusive, ascending and disjoint.
    """

    consumer: ValidConsumerId
    ranges: Annotated[tuple[_Range, ...], Meta(min_length=1, max_length=RANGES_MAX)]


class MarkMessagesFilteredOut(MarkMessagesDelivered, frozen=True, tag=27):
    """Log command that removes from a consumer's backlog the messages that its filter excluded."""


class LeavePendingToConsumer(MarkMessagesDelivered, frozen=True, tag=33):
    """Log command by which a replay skips those messages in ``ranges`` that its consumer has pending."""


NO_FILE_HASH: Final = bytes(32)
"""The `ApplyConfig.file_hash` of definitions from an operator's request instead of a file."""


class ApplyConfig(CborStruct, frozen=True, tag=5):
    """Log command that applies the routes, consumers and limits of a node's configuration.

    - ``file_hash``: the SHA-256 of that configuration, or `NO_FILE_HASH` for an operator's request.
      The ledger then keeps the hash of the last file from ``node``, so restarting that node with
      the same file does not undo the request.
    - ``keys``: the limits on idempotency keys, or None to leave them unchanged.

    The command is encoded with the tag `CONFIG_WITH_OPTIONS_TAG` if any definition has options, or
    if it has more routes than log format 1 allows.
    """

    node: Name
    file_hash: Bytes32
    routes: Annotated[tuple[RouteDefinition, ...], Meta(max_length=ROUTES_MAX)]
    consumers: Annotated[tuple[ConsumerDefinition, ...], Meta(max_length=CONSUMERS_MAX)]
    keys: IdempotencyKeyLimits | None = None


VariableNames = Annotated[tuple[str, ...], Meta(max_length=VARIABLES_MAX)]


class ProposeRevision(ApplyConfig, frozen=True, tag=28):
    """Log command with a member's complete file, of which `crowd.ledger.revisions` applies the edits.

    - ``session``: the member's session. Once it has a later one, the command has no effect.
    - ``journal_id``: its data directory. A file from another disk is not its previous one.
    - ``reloaded_after``: the last revision that the node knew when it reloaded the file, or None if
      it started with the file.
    - ``has_routes``, ``variables``: whether the file has a ``[[route]]``, and the names of the
      environment variables in its routes, consumers and idempotency limits that were set.
    - ``edited``: the labels of the tables that the node knows to be edited. They count only if the
      ledger lacks its previous file: after the format was raised, or after a restore.
    - ``overridden``: those of the tables that it served before the format was raised. Only an
      operator's command, which the ledger did not record then, can explain a difference from them.
    - ``message_shape``: see `crowd.config.file_hash.digest_message_shape`, and
      `crowd.replica.revision_guard`.
    """

    session: Annotated[SessionId, Meta(ge=0, le=INTEGER_MAX)] = SessionId(0)
    journal_id: Bytes16 = bytes(16)
    reloaded_after: Amount | None = None
    has_routes: bool = True
    variables: VariableNames = ()
    edited: Annotated[tuple[str, ...], Meta(max_length=TABLES_MAX)] = ()
    overridden: Annotated[tuple[str, ...], Meta(max_length=TABLES_MAX)] = ()
    message_shape: Annotated[bytes, Meta(max_length=16)] = b""


Credentials = Annotated[
    tuple[tuple[Annotated[str, Meta(max_length=FINGERPRINT_DIGITS)], Name], ...],
    Meta(max_length=CREDENTIALS_MAX),
]
"""Sorted pairs of a credential's fingerprint and the name of its producer."""


PathAndMethods = tuple[Text, Annotated[tuple[Name, ...], Meta(max_length=LIST_ITEMS_MAX)]]

VALUE_DIGEST_BYTES: Final = 6
_ValueDigest = Annotated[bytes, Meta(max_length=VALUE_DIGEST_BYTES)]
Layout = Annotated[
    tuple[tuple[_ValueDigest, _ValueDigest], ...], Meta(max_length=3 * LIST_ITEMS_MAX)
]
"""Sorted digests of each value that a route changes, and of its setting (`crowd.config.stored_values`)."""


class ProposeDetailedRevision(ProposeRevision, frozen=True, tag=30):
    """Log command with a file's producers, unstored routes, layouts and access rules too. It replaces its base in format 6."""

    credentials: Credentials = ()
    unstored: Annotated[tuple[PathAndMethods, ...], Meta(max_length=ROUTES_MAX)] = ()
    layouts: Annotated[tuple[tuple[Text, Layout], ...], Meta(max_length=ROUTES_MAX)] = ()
    access: AccessRules = ()
    is_outdated: bool = False


class AnnounceWithheldFile(CborStruct, frozen=True, tag=31):
    """Log command by which a member says that it runs a file which it may not propose yet (format 6)."""

    session: _SessionId
    file_hash: Bytes32


class RecordEndMarker(CborStruct, frozen=True, tag=32):
    """Log command by which a member says whether its file ends with ``# end`` (format 6).

    That line is not part of the file's hash, so adding or removing it makes no revision.
    """

    session: _SessionId
    is_present: bool


class PromoteLearner(CborStruct, frozen=True, tag=6):
    """Log command that makes a caught-up learner a voter. ``journal_id`` names its data directory.

    In all membership commands, ``after`` is the index of the last membership change that the
    proposer saw. The command has no effect if another change came in between.
    """

    name: Name
    journal_id: Bytes16
    after: _Index


class PauseOrResumeConsumer(CborStruct, frozen=True, tag=7):
    """Log command that pauses or resumes delivery to a consumer."""

    consumer: ValidConsumerId
    action: Literal["pause", "resume"]


class UpgradeLogFormat(CborStruct, frozen=True, tag=8):
    """Log command that enables newer features by raising the log format, once all members can.

    Members announce their versions in the handshake.
    """

    version: Counted


class AddMember(CborStruct, frozen=True, tag=9):
    """Log command that adds a learner, or changes an existing member's address."""

    name: Name
    address: Address
    after: _Index


class DemoteVoter(CborStruct, frozen=True, tag=10):
    """Log command that makes a voter a non-voting learner because its data directory was lost."""

    name: Name
    after: _Index


class RemoveMember(CborStruct, frozen=True, tag=11):
    """Log command that removes a node from the cluster."""

    name: Name
    after: _Index


class AllowCompaction(CborStruct, frozen=True, tag=12):
    """Log command that lets every node compact its log up to ``index``: no consumer needs it."""

    index: _Index


class DeadLetterPayload(CborStruct, frozen=True):
    """A message that moves from a consumer's backlog to its dead-letter queue.

    ``state`` is ``parked`` for a message that is still retried but would block compaction.
    ``status`` is the last response's status, or 0 if there was none. ``detail`` is the error text
    or a sanitized excerpt of the response body. ``first_us`` and ``last_us`` are the log times of
    the first and last attempt, in microseconds since 1970.
    """

    position: ValidPosition
    state: Literal["dead", "parked"]
    reason: DeadLetterReason
    status: Annotated[int, Meta(ge=0, le=999)]
    detail: Annotated[str, Meta(max_length=DETAIL_LENGTH_MAX)]
    attempts: Amount
    first_us: Amount
    last_us: Amount
    message: Annotated[bytes, Meta(min_length=1)]


class CreateDeadLetters(CborStruct, frozen=True, tag=13):
    """Log command that moves a consumer's messages, with their bytes, to the dead-letter queue.

    For messages that are already parked or replaying, ``target`` is the consumer that they were
    being delivered to and that now gives up on them; 0 means ``consumer``.
    """

    consumer: ValidConsumerId
    letters: Annotated[
        tuple[DeadLetterPayload, ...], Meta(min_length=1, max_length=DEAD_LETTER_BATCH_MAX)
    ]
    target: Amount = 0


class RemoveDeliveredDeadLetters(CborStruct, frozen=True, tag=14):
    """Log command that removes dead letters once they have been delivered to ``consumer``.

    The dead-letter numbers ascend. One that has since been redirected to another consumer stays.
    """

    consumer: ValidConsumerId
    letters: _DeadLetterNumbers


class ReplayDeadLetters(CborStruct, frozen=True, tag=15):
    """Log command that queues dead letters, by ascending number, for redelivery to `consumer`."""

    consumer: ValidConsumerId
    letters: _DeadLetterNumbers


class PurgeDeadLetters(CborStruct, frozen=True, tag=16):
    """Log command that permanently deletes dead letters, by ascending number."""

    reason: Literal["operator", "age"]
    letters: _DeadLetterNumbers


class StoredRetryState(CborStruct, frozen=True):
    """Replicated retry state of a failed message: its attempts so far and its next due time.

    ``letter`` is a dead-letter number, or 0 for the log message at ``position``.
    ``uncounted_attempts`` are exempt from the attempt limit. ``aged_us`` is the reading of the
    consumer's retry stopwatch at the first attempt. The stopwatch stops during outages, so they do
    not count towards the retry time limit.
    """

    position: ValidPosition
    letter: Amount
    attempts: Counted
    first_us: Amount
    due_us: Amount
    uncounted_attempts: Amount = 0
    aged_us: Amount = 0


class StoreRetryStates(CborStruct, frozen=True, tag=17):
    """Log command that replaces the replicated retry and circuit breaker state of a consumer.

    ``opened`` counts the breaker's consecutive open periods and is 0 while it is closed.
    ``aged_us`` is how long delivery has run, without pauses and outages: the stopwatch for the
    retry time limit. Other times are in µs since 1970, on the clock that timestamps log entries.
    ``retry_states`` are sorted by position and dead-letter number.
    """

    consumer: ValidConsumerId
    opened: Amount
    open_until_us: Amount
    aged_us: Amount
    retry_states: Annotated[tuple[StoredRetryState, ...], Meta(max_length=RETRY_STATES_MAX)]


class RemoveConsumer(CborStruct, frozen=True, tag=18):
    """Log command that removes a consumer, but keeps its dead letters.

    Pending messages are counted as dropped with ``"drop"``, or prevent the removal with
    ``"refuse"``.
    """

    consumer: ValidConsumerId
    backlog: Literal["drop", "refuse"]


class SkipMessages(CborStruct, frozen=True, tag=19):
    """Log command that skips a consumer's pending messages up to position ``through``."""

    consumer: ValidConsumerId
    through: ValidPosition


class EraseMessages(CborStruct, frozen=True, tag=22):
    """Log command that erases and stops delivering the messages at these ascending positions."""

    positions: Annotated[tuple[ValidPosition, ...], Meta(min_length=1, max_length=ERASE_BATCH_MAX)]


class BootstrapFromExistingLog(CborStruct, frozen=True, tag=23):
    """Log command that starts a new cluster from one copy of a log, keeping all its contents.

    Existing messages keep their ids. New messages get ids with ``tag``, so they cannot collide with
    ids that the old cluster assigned after the copy was made. ``founder`` is the only voter;
    ``learners`` are the (name, address) pairs of the nodes that will join it.
    """

    cluster: Name
    tag: ClusterTag
    founder: Member
    learners: Annotated[tuple[tuple[Name, Address], ...], Meta(max_length=MEMBERS_MAX - 1)] = ()


class RecordConsumerRejections(CborStruct, frozen=True, tag=24):
    """Log command that records requests which ``consumer`` rejected while their clients waited.

    The clients get that rejection, so the messages at ``positions`` (ascending) are excluded from
    replays, and their idempotency keys are freed. They also leave every consumer's backlog, unless
    ``as_letters`` says that they were stored as dead letters of ``consumer`` instead.
    """

    consumer: ValidConsumerId
    positions: Annotated[tuple[ValidPosition, ...], Meta(min_length=1, max_length=REJECT_BATCH_MAX)]
    as_letters: bool


class BootstrapFromUncommittedLog(BootstrapFromExistingLog, frozen=True, tag=25):
    """Log command that starts a new cluster from a log whose tail may be uncommitted.

    Messages up to position ``through`` keep their ids. The old cluster may have issued the later
    ids for other messages, so the remaining messages get the new cluster's id prefix, ``tag``.
    Requires log format 3.
    """

    through: Amount = 0


class RelocateMessages(CborStruct, frozen=True, tag=26):
    """Log command that copies old pending messages to the end of the log, to allow compaction.

    It covers the positions above ``after`` and up to ``through``. ``positions`` ascend, and each
    has its original log time (µs since 1970) and its stored bytes. See `crowd.ledger.relocations`.
    """

    after: Annotated[Position, Meta(ge=0, le=INTEGER_MAX)]
    through: Annotated[Position, Meta(ge=0, le=INTEGER_MAX)]
    positions: Annotated[tuple[ValidPosition, ...], Meta(max_length=RELOCATE_BATCH_MAX)]
    accepted_us: Annotated[tuple[Amount, ...], Meta(max_length=RELOCATE_BATCH_MAX)]
    messages: Annotated[tuple[bytes, ...], Meta(max_length=RELOCATE_BATCH_MAX)]

    @property
    def stored_messages(self) -> Sequence[bytes]:
        return self.messages


OperatorCommand = (
    ApplyConfig
    | PauseOrResumeConsumer
    | ReplayDeadLetters
    | PurgeDeadLetters
    | RemoveConsumer
    | SkipMessages
    | EraseMessages
)
"""The log commands that an operator can request."""


class IdempotentOperatorCommand(CborStruct, frozen=True, tag=20):
    """Log command that wraps an operator's command with an id, so that repeats have no effect."""

    request_id: Bytes16
    command: OperatorCommand


type Command = (
    BootstrapCluster
    | OpenProposalSession
    | AcceptMessages
    | MarkMessagesDelivered
    | ApplyConfig
    | PromoteLearner
    | PauseOrResumeConsumer
    | UpgradeLogFormat
    | AddMember
    | DemoteVoter
    | RemoveMember
    | AllowCompaction
    | CreateDeadLetters
    | RemoveDeliveredDeadLetters
    | ReplayDeadLetters
    | PurgeDeadLetters
    | StoreRetryStates
    | RemoveConsumer
    | SkipMessages
    | EraseMessages
    | BootstrapFromExistingLog
    | RecordConsumerRejections
    | BootstrapFromUncommittedLog
    | RelocateMessages
    | MarkMessagesFilteredOut
    | ProposeRevision
    | ProposeDetailedRevision
    | AnnounceWithheldFile
    | RecordEndMarker
    | LeavePendingToConsumer
    | AcceptBulkRequest
    | IdempotentOperatorCommand
)
_COMMANDS_BY_TAG: Final[dict[object, type[Command]]] = struct_classes_by_type_tag(Command.__value__)
CONFIG_WITH_OPTIONS_TAG: Final = 21
"""The type tag of an `ApplyConfig` that does not fit log format 1. Introduced in format 2."""
_CONFIG_TAG: Final = 5
_OPERATOR_TAG: Final = 20
_TAG_MAX: Final[int] = max(each.__struct_config__.tag for each in get_args(Command.__value__))

_STAMP_HEAD: Final = b"\x82\x1b"  # CBOR: array of two items, then an 8-byte unsigned integer
_STAMP_BYTES: Final = len(_STAMP_HEAD) + 8


def encode_command(command: Command) -> bytes:
    """Encode a command. The caller must ensure that it is within its limits."""
    if isinstance(command, ApplyConfig | IdempotentOperatorCommand):
        return pack(_command_as_cbor_array(command))
    return pack(msgspec.to_builtins(command, builtin_types=(bytes,)))


def _fits_log_format_version_1(config: ApplyConfig) -> bool:
    """Return whether a configuration has few routes, and no setting added after log format 1."""
    if any(each.options for each in config.routes):
        return False
    if any(each.options for each in config.consumers):
        return False
    return len(config.routes) <= FORMAT_1_LIMITS[0]


def _command_as_cbor_array(command: Command) -> list[Any]:
    """Return a command as a list of its type tag and its fields, ready for CBOR encoding.

    A configuration that older nodes cannot read gets `CONFIG_WITH_OPTIONS_TAG`.
    """
    fields = list(msgspec.to_builtins(command, builtin_types=(bytes,)))
    if isinstance(command, IdempotentOperatorCommand):
        fields[2] = _command_as_cbor_array(command.command)
    elif isinstance(command, ApplyConfig):
        fields[3] = list(map(definition_as_cbor_values, command.routes))
        fields[4] = list(map(definition_as_cbor_values, command.consumers))
        if type(command) is ApplyConfig and not _fits_log_format_version_1(command):
            fields[0] = CONFIG_WITH_OPTIONS_TAG
    return fields


def _map_config_tag_to_class_tag(cbor_array: Any) -> Any:
    """Replace the type tag `CONFIG_WITH_OPTIONS_TAG` with the one that `ApplyConfig` declares."""
    if cbor_array[0] == CONFIG_WITH_OPTIONS_TAG:
        return (_CONFIG_TAG, *cbor_array[1:])
    is_request = (
        cbor_array[0] == _OPERATOR_TAG and len(cbor_array) == 3 and type(cbor_array[2]) is tuple
    )
    if is_request and cbor_array[2][:1] == (CONFIG_WITH_OPTIONS_TAG,):
        return (*cbor_array[:2], _map_config_tag_to_class_tag(cbor_array[2]))
    return cbor_array


def decode_command(data: bytes) -> Command:
    """Decode and fully validate a command from an untrusted source.

    Raises MalformedCommandError if it is invalid or not canonically encoded, and
    UnsupportedFormatError if its type is unknown. The leader rejects such proposals, so they never
    enter the log.
    """
    command = decode_logged_command(data)
    if encode_command(command) != data:
        raise MalformedCommandError(f"command of type {data[1]} is not canonically encoded")
    config = command.command if isinstance(command, IdempotentOperatorCommand) else command
    if isinstance(config, ApplyConfig):
        routes = map(describe_overlong_texts, config.routes)
        for problem in chain(*routes, *map(describe_overlong_texts, config.consumers)):
            raise MalformedCommandError(problem)
    return command


def require_decodable(command: Command, encoded_command: bytes) -> None:
    """Raise MalformedCommandError unless every member can decode this node's own `command`."""
    if not isinstance(command, AcceptMessages):
        decode_command(encoded_command)
        return
    # Decoding a batch would copy every message. Converting its fields checks the same limits.
    try:
        msgspec.convert(
            (command.__struct_config__.tag, *msgspec.structs.astuple(command)), type(command)
        )
    except msgspec.ValidationError as error:
        raise MalformedCommandError(f"invalid batch of messages: {error}") from error
    _validate_message_batch(command)


def decode_logged_command(data: bytes) -> Command:
    """Decode a command from a log entry, without checking that its encoding is canonical.

    The leader checked that with `decode_command` before appending, and checksums have protected the
    entry since. Skipping the check saves a third of the cost. Raises the same errors as
    `decode_command`; they are fatal when applying an entry.
    """
    try:
        fields = unpack(data)
    except MalformedError as error:
        raise MalformedCommandError(f"cannot decode command: {error}") from error
    kind = fields[0] if type(fields) is tuple and fields else None
    if type(kind) is not int or kind < 1:
        raise MalformedCommandError("command does not start with a type tag")
    if kind > _TAG_MAX:
        raise UnsupportedFormatError(
            f"found a command of type {kind}, but this version of crowd supports types "
            f"1-{_TAG_MAX}; upgrade this node"
        )
    if kind >= _OPERATOR_TAG:
        fields = _map_config_tag_to_class_tag(fields)
    try:
        # Look the class up by tag: msgspec re-analyses a union on every call, which takes 35 us.
        command = msgspec.convert(fields, _COMMANDS_BY_TAG[fields[0]])
    except msgspec.ValidationError as error:
        raise MalformedCommandError(f"invalid command of type {kind}: {error}") from error
    _validate_command(command)
    return command


def _validate_command(command: Command) -> None:
    if isinstance(command, IdempotentOperatorCommand):
        command = command.command
    if isinstance(command, AcceptMessages):
        _validate_message_batch(command)
    elif isinstance(command, MarkMessagesDelivered):
        before = 0
        for first, last in command.ranges:
            if not before < first <= last:
                raise MalformedCommandError(
                    f"position range {first}-{last} is empty or does not start after {before}"
                )
            before = last
    elif isinstance(command, RemoveDeliveredDeadLetters | ReplayDeadLetters | PurgeDeadLetters):
        _require_ascending(command.letters, "number")
    elif isinstance(command, EraseMessages | RecordConsumerRejections):
        _require_ascending(command.positions, "number")
    elif isinstance(command, CreateDeadLetters):
        _require_ascending([letter.position for letter in command.letters], "position")
        if command.target == command.consumer:
            raise MalformedCommandError(
                "a dead letter's target must be another consumer, or 0 for its own consumer"
            )
    elif isinstance(command, StoreRetryStates):
        _require_ascending(
            [(state.position, state.letter) for state in command.retry_states], "retry state"
        )
    elif isinstance(command, RelocateMessages):
        _validate_relocation(command)


def _validate_message_batch(command: AcceptMessages) -> None:
    if len(command.routes) != len(command.messages):
        raise MalformedCommandError(
            f"batch has {len(command.routes)} routes for {len(command.messages)} messages"
        )
    routes = command.routes
    if type(command) is AcceptBulkRequest and routes.count(routes[0]) != len(routes):
        raise MalformedCommandError("a bulk request's messages have different routes")
    if not command.low <= command.number < command.low + PROPOSALS_MAX:
        raise MalformedCommandError(
            f"proposal {command.number} is outside the window that starts at the oldest unconfirmed proposal ({command.low})"
        )
    if command.keys and not are_valid_idempotency_keys(command.keys, len(command.messages)):
        raise MalformedCommandError("the batch's idempotency keys do not match its messages")


def _validate_relocation(command: RelocateMessages) -> None:
    _require_ascending([command.after, *command.positions, command.through + 1], "position")
    if not len(command.positions) == len(command.accepted_us) == len(command.messages):
        raise MalformedCommandError(
            "Relocate command has unequal numbers of positions, timestamps and messages"
        )


def _require_ascending(values: Sequence[Any], noun: str) -> None:
    if not all(one < other for one, other in pairwise(values)):
        raise MalformedCommandError(f"the command's {noun}s are not in ascending order")


def encode_entry_timestamp(log_time_us: int) -> bytes:
    """Encode the leader's timestamp (µs since 1970), which precedes the command in a log entry."""
    return _STAMP_HEAD + log_time_us.to_bytes(8, "big")


def split_timestamp_and_command(entry: bytes, byte_offset: int = 0) -> tuple[int, bytes]:
    """Split ``entry[start:]`` into its log time (µs since 1970) and its encoded command.

    Raises MalformedCommandError if it is not a timestamp followed by a command.
    """
    begin = byte_offset + _STAMP_BYTES
    if len(entry) <= begin or not entry.startswith(_STAMP_HEAD, byte_offset):
        raise MalformedCommandError("log entry does not consist of a timestamp and a command")
    log_time_us = int.from_bytes(entry[byte_offset + len(_STAMP_HEAD) : begin], "big")
    if log_time_us > INTEGER_MAX:
        raise MalformedCommandError(f"log entry timestamp {log_time_us} is out of range")
    return log_time_us, entry[begin:]
