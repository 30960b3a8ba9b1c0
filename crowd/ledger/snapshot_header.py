"""Schema and parser of a ledger snapshot's header, which holds all state without its own section.

A snapshot is untrusted input. This module checks types and limits, and each part's `restore` method
checks its invariants. A `restore` method fills an empty object; if the data is inconsistent it
raises MalformedError and leaves the object unusable.

The header is one CBOR array; see docs/internals/ledger.md. The state digest covers the fields
before ``position_index``. A newer release writes the old layout until a log entry raises the
format.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from crowd.ledger.ranges import RangeSet
from crowd.ledger.request_dedup import APPLIED_REQUESTS_MAX, REQUEST_ID_BYTES
from crowd.model.access import AccessChanges, RulesByMask  # noqa: TC001  msgspec reads it
from crowd.model.codec import unpack
from crowd.model.command import (
    CREDENTIALS_MAX,
    FORMAT,
    MEMBERS_MAX,
    TABLES_MAX,
    Address,
    ClusterTag,
    Credentials,
    Index,
    Layout,
    PathAndMethods,
    SessionId,
    Term,
    VariableNames,
)
from crowd.model.definition import (
    CONSUMERS_MAX,
    LIST_ITEMS_MAX,
    ROUTE_IDS_MAX,
    ROUTES_MAX,
    ConsumerDefinition,
    IdempotencyKeyLimits,
    RouteDefinition,
)
from crowd.model.errors import MalformedError, UnsupportedFormatError
from crowd.model.message import ConsumerId, Position, PredecessorCluster, RouteId
from crowd.model.struct import INTEGER_MAX, Amount, Bytes16, Bytes32, CborStruct, Counted, Name

PREDECESSORS_MAX: Final = 256
"""Maximum predecessor clusters recorded: enough for one disaster recovery a year."""

REMOVED_CONSUMERS_MAX: Final = 1_024
"""Maximum tombstones of removed consumers. The oldest without dead letters is dropped first."""

EARLIER_FILTERS_MAX: Final = 8
"""Maximum replaced filters remembered for one backlog: at most 64 KiB per consumer."""

HANDOVER_RANGES_MAX: Final = 16_384
"""Maximum ranges in `crowd.ledger.handovers`, as for the dropped messages that they excuse."""

REVISIONS_MAX: Final = 128
"""Maximum configuration revisions remembered. It exceeds the members, whose files always are."""

TABLE_VERSIONS_MAX: Final = 4 * CONSUMERS_MAX
"""Maximum versions of consumers and limits remembered: 80 KiB. An older one counts as new."""


FORMER_NAMES_MAX: Final = 4_096
"""Maximum former names of producers remembered. A forgotten one may have become any other."""

SUCCESSORS_MAX: Final = 8
"""Maximum names remembered that may replace a former one. Beyond that, any may."""

TIME_SAMPLES_MAX: Final = 4_096
"""Maximum samples in the time index: 64 KiB, copied in microseconds."""

KEY_BLOCKS_MAX: Final = 2_048
"""Maximum closed blocks of idempotency keys. Five million keys fill 1,221, and a few more are
closed by age.
"""

KEY_PARTITIONS_MAX: Final = 34
"""Maximum key partitions: one per producer with over 1/32 of the keys, plus two shared ones."""

DIGEST_EVERY: Final = 4_096
"""Entries between recorded state digests. A digest takes a few milliseconds."""

DIGESTS_KEPT: Final = 4
"""Number of digests kept. Nodes within 12,288 entries of each other have one in common."""

type SnapshotFields = list[Any]
"""The CBOR-encodable values that one part of the ledger contributes to the header."""

_NON_NEGATIVE: Final = Meta(ge=0, le=INTEGER_MAX)
_POSITIVE: Final = Meta(ge=1, le=INTEGER_MAX)
_Index = Annotated[Index, _NON_NEGATIVE]
_Position = Annotated[Position, _NON_NEGATIVE]
_Id = Annotated[ConsumerId, _POSITIVE]
_Target = Annotated[ConsumerId, _NON_NEGATIVE]
# Hexadecimal bit mask of route ids 0 to ROUTE_IDS_MAX; "-1" means all routes.
_Mask = Annotated[str, Meta(pattern="^(-1|[0-9a-f]+)$", max_length=ROUTE_IDS_MAX // 4 + 1)]
# A negative mask has the bits of all future routes.
_SignedMask = Annotated[str, Meta(pattern="^-?[0-9a-f]+$", max_length=ROUTE_IDS_MAX // 4 + 3)]


def require_consistent_snapshot(*conditions: bool, part: str) -> None:
    """Raise a MalformedError that names this `part` of a snapshot unless all `conditions` hold."""
    if not all(conditions):
        raise MalformedError(f"invalid checkpoint: inconsistent {part}")


def decode_snapshot_fields[T](fields: Any, schema: type[T], part: str) -> T:
    """Validate decoded CBOR against `schema`, or raise a MalformedError that names `part`."""
    try:
        return msgspec.convert(fields, schema)
    except msgspec.ValidationError as error:
        raise MalformedError(f"invalid checkpoint: cannot decode {part}: {error}") from error


def decode_ranges(data: bytes, part_name: str) -> RangeSet:
    try:
        return RangeSet.from_bytes(data)
    except ValueError as error:
        raise MalformedError(f"invalid checkpoint: cannot decode {part_name}: {error}") from error


class MemberSnapshot(CborStruct, frozen=True):
    name: Name
    address: Address
    journal_id: Annotated[bytes, Meta(max_length=16)]
    since: _Index


class MembershipSnapshot(CborStruct, frozen=True):
    """Snapshot of the cluster membership, with the log index of its last change."""

    index: _Index
    members: Annotated[tuple[MemberSnapshot, ...], Meta(max_length=MEMBERS_MAX)]


class LastAppliedEntryFields(CborStruct, frozen=True):
    index: _Index
    term: Annotated[Term, _NON_NEGATIVE]
    log_time_us: Amount


_MissedMessages = tuple[
    bytes,
    Annotated[tuple[tuple[_Id, bytes], ...], Meta(max_length=CONSUMERS_MAX)],
    tuple[tuple[_Id, Annotated[RouteId, _POSITIVE], _Position], ...],
]


class AcceptedMessageTotalsSnapshot(CborStruct, frozen=True):
    """Snapshot of the running totals over all accepted message batches.

    - ``erased``: the positions of erased messages, as a serialized `RangeSet`.
    - ``predecessors``: the clusters that this one was restored from.
    - ``rejected``: the state of `ConsumerRejectedMessages`, from log format 3 on.
    - ``missed``: the state of `MissedMessageRecord`, from log format 4 on.
    - ``dropped``, ``handovers``: the state of `DroppedMessages` and `Handovers`, from log format 6 on.
    """

    last_position: _Position
    bytes_total: Amount
    batch_hash: Bytes32
    refused: Amount
    erased: bytes = b""
    predecessors: Annotated[tuple[PredecessorCluster, ...], Meta(max_length=PREDECESSORS_MAX)] = ()
    rejected: tuple[_Position, bytes] | None = None
    missed: _MissedMessages | None = None
    dropped: Annotated[
        tuple[tuple[_Id, bytes], ...], Meta(max_length=CONSUMERS_MAX + REMOVED_CONSUMERS_MAX)
    ] = ()
    handovers: Annotated[
        tuple[tuple[_Id, _Id, bytes], ...], Meta(max_length=HANDOVER_RANGES_MAX)
    ] = ()


class RelocationSnapshot(CborStruct, frozen=True):
    """Snapshot of the progress of the current relocation pass.

    The fields are those of `RelocationIndex`. ``digest`` hashes the copies' locations.
    """

    started_index: _Index
    last_index: _Index
    cursor: _Position
    digest: Bytes32


class LogCompactionLimitSnapshot(CborStruct, frozen=True):
    """The log index and message position up to which every node may delete its log.

    ``relocation`` is absent until the first relocation (log format 3).
    """

    index: _Index
    position: _Position
    relocation: RelocationSnapshot | None = None


class ProposalSessionSnapshot(CborStruct, frozen=True):
    """Snapshot of one proposal session, which deduplicates a node's retried batches.

    ``numbers`` alternates proposal numbers and the first positions of their batches. ``duplicates``
    maps proposal numbers to deduplicated messages, as encoded by
    `crowd.model.idempotency.pack_duplicate_message_ranges`.
    """

    id: Annotated[SessionId, _POSITIVE]
    node: Name
    nonce: Bytes16
    is_open: bool
    low: Counted
    numbers: tuple[Counted, ...]
    duplicates: tuple[tuple[Amount, bytes], ...]


class ProposalSessionTableSnapshot(CborStruct, frozen=True):
    """Snapshot of the batches accepted from each node, by which retries are deduplicated.

    ``nonces`` holds the ids of each node's recent requests to open a session.
    """

    sessions: Annotated[tuple[ProposalSessionSnapshot, ...], Meta(max_length=2 * MEMBERS_MAX)]
    nonces: Annotated[tuple[tuple[Name, tuple[Bytes16, ...]], ...], Meta(max_length=MEMBERS_MAX)]


class RouteSnapshot(CborStruct, frozen=True):
    """Snapshot of one route, with the total number of messages accepted on it."""

    id: Annotated[RouteId, _POSITIVE]
    definition: RouteDefinition
    accepted: Amount


class ConsumerSnapshot(CborStruct, frozen=True):
    """Snapshot of one consumer's definition and delivery progress, with the fields of `Consumer`.

    - ``settled``: the positions that are no longer pending, as a serialized `RangeSet`.
    - ``subscriptions``: each position after which its routes changed, and their ids as a bit mask.
    - ``filtered``: the state of `FilteredOutMessages`, null or absent while that is empty.
    - ``earlier_filters``: the state of `FilterHistory`, absent while that is empty (log format 4).
    - ``replayed``: filtered positions that a replay delivered, absent while empty (log format 4).
    - ``former_filters``: the state of `FormerFilters`, absent while that is empty (log format 6).
    - ``diverted``: ``diverted_routes`` and ``diverted_after_letter``, absent if 0 (log format 6).
    - ``taken``: ``taken_routes``, absent if 0 (log format 6).
    - ``destination``: the fields of `DestinationChange`, absent if 0 (log format 6).
    - ``redefined_at``: absent if 0 (log format 6).
    """

    id: _Id
    definition: ConsumerDefinition
    from_position: _Position
    watermark: _Position
    settled: bytes
    paused: bool
    total_count: Amount
    settled_count: Amount
    skipped: Amount
    backlog_bytes: Amount
    subscriptions: Annotated[tuple[tuple[Amount, _Mask], ...], Meta(min_length=1)]
    filtered: tuple[Amount, Amount, bytes] | None = None
    earlier_filters: Annotated[
        tuple[tuple[Amount, str, str], ...], Meta(max_length=EARLIER_FILTERS_MAX)
    ] = ()
    replayed: bytes = b""
    former_filters: Annotated[
        tuple[tuple[_SignedMask, str, str], ...], Meta(max_length=EARLIER_FILTERS_MAX)
    ] = ()
    diverted: tuple[_Mask, Amount] = ("0", 0)
    taken: _Mask = "0"
    destination: tuple[Amount, Amount, Amount, Amount, Amount, _Mask] = (0, 0, 0, 0, 0, "0")
    redefined_at: Amount = 0


class RemovedConsumer(CborStruct, frozen=True):
    """Tombstone of a consumer that was removed at ``index`` and ``log_time_us``.

    ``dropped`` counts the messages that were still pending and will not be delivered. The
    consumer's dead letters keep their retention period, ``dead_for_us``. ``filtered`` counts the
    messages that a replay's filter excluded; it is absent if 0, and before log format 4.
    """

    id: _Id
    name: Name
    index: _Index
    log_time_us: Amount
    dropped: Amount
    dead_for_us: Amount
    filtered: Amount = 0


class RouteUsageSnapshot(CborStruct, frozen=True):
    """Snapshot of the state needed to decide which routes are unused, and to remove them.

    - ``last``: the highest route id assigned.
    - ``accepted``: the number of messages accepted on routes that have been removed.
    - ``references``: the routes in each node's configuration file.
    """

    last: Annotated[int, Meta(ge=0, le=ROUTE_IDS_MAX)]
    accepted: Amount
    references: Annotated[tuple[tuple[Name, _Mask], ...], Meta(max_length=MEMBERS_MAX)]


class Revision(CborStruct, frozen=True):
    """A numbered configuration file, with the member that proposed it and the log time.

    The last two fields are those of `ProposeRevision`.
    """

    number: Counted
    file_hash: Bytes32
    node: Name
    log_time_us: Amount
    variables: VariableNames
    has_routes: bool


class MemberFile(CborStruct, frozen=True):
    """The file that a member last logged. ``tables`` has the digest of each table by its label."""

    file_hash: Bytes32
    journal_id: Bytes16
    variables: VariableNames
    has_routes: bool
    tables: Annotated[tuple[tuple[str, Bytes16], ...], Meta(max_length=TABLES_MAX)]
    message_shape: Annotated[bytes, Meta(max_length=16)] = b""


class FilterRollout(CborStruct, frozen=True):
    """A replaced filter, and the ``members`` whose files may still have it.

    The other members had it up to position ``through``, and for requests received by ``until_us``.
    """

    only: str
    unless: str
    members: Annotated[tuple[Name, ...], Meta(max_length=MEMBERS_MAX)]
    through: Amount
    until_us: Amount


class FormerName(CborStruct, frozen=True):
    """What became of a producer's name that a sender has lost.

    - ``successors``: the names that may have replaced it.
    - ``end``: if it is in use again, the position and log time up to which this record applies.
    - ``fingerprints``: those of its lost credentials, which may return under another name.
    - ``excluded_by``: the consumers that excluded it once it was revoked, or inherited that; some may be removed.
    """

    successors: Annotated[tuple[Name, ...], Meta(max_length=SUCCESSORS_MAX)] = ()
    end: tuple[Amount, Amount] | None = None
    fingerprints: Annotated[tuple[str, ...], Meta(max_length=SUCCESSORS_MAX)] = ()
    excluded_by: Annotated[tuple[_Id, ...], Meta(max_length=CONSUMERS_MAX)] = ()


FORMER_LAYOUTS_MAX: Final = 4_096


class LayoutUse(CborStruct, frozen=True):
    """A layout of the route at ``path``, which ``members`` have used from the log index ``since``.

    Without members, only the messages up to the position or the time in ``end`` may have it.
    """

    path: str
    layout: Layout
    since: Amount
    members: Annotated[tuple[Name, ...], Meta(max_length=MEMBERS_MAX)] = ()
    end: tuple[Amount, Amount] = (0, 0)


class TransformEdit(CborStruct, frozen=True):
    """The log index at which a consumer's ``transform`` last changed.

    Up to the index ``adapted_at``, it was edited together with the layout of the values in ``adapted``.
    """

    index: Amount
    adapted_at: Amount
    adapted: Annotated[tuple[bytes, ...], Meta(max_length=LIST_ITEMS_MAX)]


_Layouts = Annotated[
    tuple[LayoutUse, ...], Meta(max_length=MEMBERS_MAX * ROUTES_MAX + FORMER_LAYOUTS_MAX)
]
_Unstored = Annotated[tuple[tuple[PathAndMethods, _Index], ...], Meta(max_length=ROUTES_MAX)]
_Rollouts = Annotated[tuple[FilterRollout, ...], Meta(max_length=EARLIER_FILTERS_MAX)]
_MaskByConsumer = Annotated[tuple[tuple[Name, _SignedMask], ...], Meta(max_length=CONSUMERS_MAX)]
_ConsumerNames = Annotated[tuple[Name, ...], Meta(max_length=CONSUMERS_MAX)]
_Labels = Annotated[tuple[str, ...], Meta(max_length=MEMBERS_MAX * TABLES_MAX)]
_TableDigests = Annotated[tuple[Bytes16, ...], Meta(max_length=MEMBERS_MAX * TABLES_MAX)]
_MemberNames = Annotated[tuple[Name, ...], Meta(max_length=MEMBERS_MAX)]


class RevisionsSnapshot(CborStruct, frozen=True):
    """Snapshot of `RevisionTable`, `PromiseTable` and `ConflictTable` (log format 5).

    The fields after ``rollouts`` are the state of `ProducerNames`, `UnstoredRoutes`, `RouteLayouts`, `WithheldFiles`, `RetiredFiles`, `EndMarkers`, `AccessHistory`,
    `AbandonedProducers` and `CommandHistory`, absent while all are empty (log format 6).
    """

    history: Annotated[tuple[Revision, ...], Meta(max_length=REVISIONS_MAX)]
    in_force: Revision | None
    files: Annotated[tuple[tuple[Name, MemberFile], ...], Meta(max_length=MEMBERS_MAX)]
    versions: Annotated[tuple[tuple[Bytes16, Counted], ...], Meta(max_length=TABLE_VERSIONS_MAX)]
    applied_labels: _Labels
    promises: Annotated[
        tuple[tuple[Name, _Mask, _MaskByConsumer], ...], Meta(max_length=MEMBERS_MAX)
    ]
    ended: _MaskByConsumer
    conflicts: Annotated[tuple[tuple[Name, _ConsumerNames], ...], Meta(max_length=MEMBERS_MAX)]
    overridden: _TableDigests
    rollouts: Annotated[tuple[tuple[Name, _Rollouts], ...], Meta(max_length=CONSUMERS_MAX)] = ()
    credentials: Annotated[tuple[tuple[str, Credentials], ...], Meta(max_length=MEMBERS_MAX)] = ()
    former_names: Annotated[
        tuple[tuple[Name, FormerName], ...], Meta(max_length=FORMER_NAMES_MAX)
    ] = ()
    unrecorded_members: Annotated[tuple[Name, ...], Meta(max_length=MEMBERS_MAX)] = ()
    unrecorded_through: _Position = Position(0)
    unstored: Annotated[tuple[tuple[Name, _Unstored], ...], Meta(max_length=MEMBERS_MAX)] = ()
    layouts: _Layouts = ()
    layouts_forgotten_through: _Position = Position(0)
    transforms: Annotated[
        tuple[tuple[_Id, TransformEdit], ...], Meta(max_length=CONSUMERS_MAX)
    ] = ()
    returned_members: Annotated[tuple[Name, ...], Meta(max_length=MEMBERS_MAX)] = ()
    withheld: Annotated[
        tuple[tuple[Name, Bytes32, _Position], ...], Meta(max_length=MEMBERS_MAX)
    ] = ()
    retired: Annotated[
        tuple[tuple[Bytes32, _Position, _Mask, Amount], ...], Meta(max_length=REVISIONS_MAX)
    ] = ()
    end_markers: _MemberNames = ()
    access_changes: AccessChanges = ()
    access_rules: RulesByMask = ()
    abandoned_producers: Annotated[
        tuple[tuple[str, _SignedMask], ...], Meta(max_length=MEMBERS_MAX * CREDENTIALS_MAX)
    ] = ()
    commanded: _ConsumerNames = ()
    replaced_tables: _TableDigests = ()
    unconfirmed_labels: _Labels = ()


class RemovedConsumersSnapshot(CborStruct, frozen=True):
    """Snapshot of the tombstones of removed consumers, and the highest consumer id assigned.

    ``routes`` is absent in log format 1, and ``revisions`` until the first one is proposed.
    """

    last_consumer: Amount
    consumers: Annotated[tuple[RemovedConsumer, ...], Meta(max_length=REMOVED_CONSUMERS_MAX)]
    routes: RouteUsageSnapshot | None = None
    revisions: RevisionsSnapshot | None = None


class DeadLetterQueueSnapshot(CborStruct, frozen=True):
    """Snapshot of the dead-letter queue, without each dead letter's metadata.

    - ``sections``, ``digest``: the number and hash of the snapshot sections with that metadata.
    - ``counters``: consumer ids, each with the fields of `DeadLetterCounters`.
    - ``sets``: dead-letter numbers (a serialized `RangeSet`) by consumer, state and recipient.
    """

    last: Amount
    sections: Amount
    digest: Bytes32
    counters: tuple[tuple[_Id, Amount, Amount, Amount, Amount, Amount, Amount], ...]
    sets: tuple[tuple[_Id, Literal["dead", "parked", "replay"], _Target, bytes], ...]


class IdempotencyCounters(CborStruct, frozen=True):
    """Replicated counters of idempotency key outcomes since the cluster was created.

    - ``replays``: messages not stored because they repeat an earlier request.
    - ``mismatches``: messages not stored because a different request had used their key.
    - ``evicted``, ``evicted_us``: keys dropped early for lack of room, and when last (0 for never).
    """

    replays: Amount
    mismatches: Amount
    evicted: Amount
    evicted_us: Amount


class OpenKeyBlockSnapshot(CborStruct, frozen=True):
    """Snapshot of the newest block of idempotency keys, with its first and last keys' log times."""

    since_us: Amount
    last_us: Amount
    records: bytes


_Blocks = Annotated[tuple[tuple[Amount, Bytes32], ...], Meta(max_length=KEY_BLOCKS_MAX)]
_ProducerTag = Annotated[bytes, Meta(min_length=1, max_length=2)]


class IdempotencyTableSnapshot(CborStruct, frozen=True):
    """Snapshot of the idempotency keys, except the older ones, which have their own sections.

    - ``blocks``: for each of those sections, the time of its newest key and its hash.
    - ``open``: the newest keys.
    - ``partitions``: from log format 2 on, the same two fields for each group of producers.
    """

    limits: IdempotencyKeyLimits
    counters: IdempotencyCounters
    blocks: _Blocks
    open: OpenKeyBlockSnapshot
    partitions: Annotated[
        tuple[tuple[_ProducerTag, _Blocks, OpenKeyBlockSnapshot], ...],
        Meta(max_length=KEY_PARTITIONS_MAX),
    ] = ()

    @property
    def closed_block_count(self) -> int:
        return len(self.blocks) + sum(len(blocks) for _, blocks, _ in self.partitions)


class PositionIndexSnapshot(CborStruct, frozen=True):
    """Snapshot of the map from message position to log entry, without its compressed chunks.

    ``first`` is the oldest indexed position, and ``relocated`` locates the messages copied for
    compaction. The other fields are the arrays of the newest `UncompressedPositionChunk`.
    """

    first: Annotated[Position, _POSITIVE]
    indexes: bytes
    firsts: bytes
    routes: bytes
    sizes: bytes
    gaps: bytes
    relocated: bytes = b""


_Senders = Annotated[tuple[tuple[_Id, _Position | None], ...], Meta(max_length=CONSUMERS_MAX)]
_RouteCopies = tuple[Annotated[RouteId, _POSITIVE], _Position, _Position, _Senders]


class SnapshotHeader(CborStruct, frozen=True):
    """The decoded first section of a snapshot of the replicated state machine.

    Later sections hold the position index, idempotency keys, dead letters and retry states.
    """

    format: Amount
    cluster: Name | None
    tag: ClusterTag | None
    members: MembershipSnapshot
    applied: LastAppliedEntryFields
    accepted: AcceptedMessageTotalsSnapshot
    compactable: LogCompactionLimitSnapshot
    sessions: ProposalSessionTableSnapshot
    routes: Annotated[tuple[RouteSnapshot, ...], Meta(max_length=ROUTES_MAX)]
    consumers: Annotated[tuple[ConsumerSnapshot, ...], Meta(max_length=CONSUMERS_MAX)]
    file_hashes: Annotated[tuple[tuple[Name, Bytes32], ...], Meta(max_length=MEMBERS_MAX)]
    removed: RemovedConsumersSnapshot
    dead_letters: DeadLetterQueueSnapshot
    retry_states: Annotated[tuple[tuple[_Id, Bytes32], ...], Meta(max_length=CONSUMERS_MAX)]
    time_index: Annotated[bytes, Meta(max_length=16 * TIME_SAMPLES_MAX)]
    applied_requests: Annotated[bytes, Meta(max_length=REQUEST_ID_BYTES * APPLIED_REQUESTS_MAX)]
    keys: IdempotencyTableSnapshot
    position_index: PositionIndexSnapshot
    digests: Annotated[tuple[tuple[_Index, Bytes32], ...], Meta(max_length=DIGESTS_KEPT)]
    chain_links: Annotated[tuple[_RouteCopies, ...], Meta(max_length=ROUTES_MAX)] = ()

    @property
    def last_route_id(self) -> int:
        return len(self.routes) if self.removed.routes is None else self.removed.routes.last


def parse_snapshot_header(section: bytes) -> SnapshotHeader:
    """Decode and validate an untrusted snapshot header.

    Raises MalformedError if it is invalid, and UnsupportedFormatError if its format is too new.
    """
    fields = unpack(section)
    version = fields[0] if type(fields) is tuple and fields else None
    if type(version) is not int:
        raise MalformedError("invalid checkpoint: the header does not start with a format version")
    if version > FORMAT:
        raise UnsupportedFormatError(
            f"the checkpoint has format {version}, but this version of crowd supports formats "
            f"1-{FORMAT}; upgrade this node"
        )
    header = decode_snapshot_fields(fields, SnapshotHeader, "the header")
    index, compactable = header.applied.index, header.compactable
    is_bootstrapped = header.tag is not None
    require_consistent_snapshot(
        is_bootstrapped == (header.cluster is not None) == (header.format > 0),
        part="cluster identity",
    )
    require_consistent_snapshot(header.members.index <= index, part="members")
    require_consistent_snapshot(
        compactable.index <= index,
        compactable.index > 0 or compactable.position == 0,
        header.position_index.first - 1 <= compactable.position <= header.accepted.last_position,
        part="compaction index",
    )
    indexes = [at for at, _ in header.digests]
    require_consistent_snapshot(
        all(at % DIGEST_EVERY == 0 < at <= index for at in indexes),
        indexes == sorted(indexes),
        part="state digests",
    )
    return header
