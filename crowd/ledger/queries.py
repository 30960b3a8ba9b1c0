"""The ledger's state and the queries that span its parts. ``crowd.ledger.ledger`` modifies it.

Queries on one subject belong to a part: `sessions`, `position_index`, `dead_letters`, `idempotency`
or `erasures`. Do not keep a reference to a part, because restoring a snapshot replaces them all.

Invariant: no query changes the replicated state, and caches are never part of that state.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from crowd.config.replays import original_name
from crowd.ledger.dead_letter_retention import RetentionPeriods
from crowd.ledger.dead_letters import DeadLetterEntry, DeadLetterTable
from crowd.ledger.definitions import Route, RoutesAndConsumers
from crowd.ledger.dropped_messages import DroppedMessages
from crowd.ledger.erasures import ErasureTracker
from crowd.ledger.handovers import Handovers
from crowd.ledger.idempotency import IdempotencyTable
from crowd.ledger.members import MemberState, MemberTable
from crowd.ledger.missed_messages import MissedMessageTracker
from crowd.ledger.position_chunk import CHUNK_ROWS
from crowd.ledger.position_index import LogLocation, MessageSpanInLogEntry, PositionIndex
from crowd.ledger.rejections import ConsumerRejectedMessages
from crowd.ledger.request_dedup import OperatorRequestDeduplicator
from crowd.ledger.resends import find_resent, has_abandoned_original, replace_abandoned_keys
from crowd.ledger.retry_states import RetryStateTable
from crowd.ledger.sessions import ProposalSessionTable
from crowd.ledger.time_index import TimeToPositionIndex
from crowd.model.command import UNRECEIVED_BATCHES_SINCE, Index, Term
from crowd.model.definition import parse_consumer_start_point
from crowd.model.idempotency import (
    DuplicateMessageRange,
    PackedDuplicateRanges,
    PackedIdempotencyKeys,
    batch_offsets_of_duplicates,
)
from crowd.model.message import ConsumerId, MessageIdCodec, Position, RouteId

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from crowd.config.settings import ConsumerSettings
    from crowd.ledger.conflicts import ConflictTable
    from crowd.ledger.consumers import Consumer
    from crowd.ledger.snapshot_header import RemovedConsumer
    from crowd.model.command import ApplyConfig, StoreRetryStates
    from crowd.model.definition import ConsumerDefinition


type FinalOutcome = Literal["delivered", "rejected", "dead", "filtered", "settled"]


class LedgerQueries:
    """Read-only queries on the replicated state machine: members, consumers and messages."""

    def __init__(self, *, chunk_rows: int = CHUNK_ROWS) -> None:
        self._chunk_rows = chunk_rows
        self.applied_index = Index(0)
        self.applied_term = Term(0)
        self.log_time_us = 0
        """Latest applied log time, in microseconds since 1970. It never decreases."""
        self.format = 0
        """Format version of the state; 0 before bootstrap."""
        self.cluster: str | None = None
        self.tag: str | None = None
        """Cluster tag that is embedded in the ids of new messages."""
        self.ids = MessageIdCodec()
        """Mapping between positions and message ids, including those of predecessor clusters."""
        self.refused = 0
        """Number of rejected proposals, such as duplicates and those of closed sessions."""
        self.compactable_index = Index(0)
        """Entries up to and including this index may be compacted on every node."""
        self.compactable_position = Position(0)
        """Last message position in the entries that may be compacted."""
        self.digests: dict[Index, bytes] = {}
        """The last `DIGESTS_KEPT` state digests, by index, taken every `DIGEST_EVERY` entries."""
        self._members = MemberTable()
        self.sessions = ProposalSessionTable()
        self.position_index = PositionIndex(chunk_rows=chunk_rows)
        self._definitions = RoutesAndConsumers(self.position_index)
        self.routes: Mapping[str, Route] = self._definitions.routes
        self.consumers: Mapping[ConsumerId, Consumer] = self._definitions.consumers
        self.removed_consumers: Mapping[ConsumerId, RemovedConsumer] = self._definitions.removed
        self.config_hash_by_node: Mapping[str, bytes] = self._definitions.file_hashes
        self.revisions = self._definitions.revisions
        self.promises = self._definitions.promises
        self.producer_names = self._definitions.producer_names
        self.unstored_routes = self._definitions.unstored_routes
        self.end_markers = self._definitions.end_markers
        self.access_history = self._definitions.access_history
        self.withheld_files = self._definitions.withheld_files
        self.retired_files = self._definitions.retired_files
        self.route_layouts = self._definitions.route_layouts
        self.chain_links = self._definitions.chain_links
        self.relocations = self.position_index.relocations
        self.dead_letters = DeadLetterTable()
        self._retry_states = RetryStateTable()
        self._time_index = TimeToPositionIndex()
        self._applied_requests = OperatorRequestDeduplicator()
        self.idempotency = IdempotencyTable()
        self.erasures = ErasureTracker(self.position_index)
        self.missed = MissedMessageTracker()
        self.dropped, self.handovers = DroppedMessages(), Handovers()
        self._rejections = ConsumerRejectedMessages()
        self._batch_hash = bytes(32)  # hash chain over every accepted batch
        self._watermark_bytes = (Position(0), 0)  # cache: a watermark and the bytes up to it

    # --- Members and proposals --------------------------------------------------------------------

    @property
    def members(self) -> Mapping[str, MemberState]:
        return self._members.states

    @property
    def last_membership_change_index(self) -> Index:
        """Log index of the last applied membership change, initially of the bootstrap entry."""
        return self._members.index

    @property
    def last_position(self) -> Position:
        """Position of the last accepted message, or 0."""
        return self.position_index.last

    def find_duplicates(
        self, idempotency_keys: PackedIdempotencyKeys, message_count: int
    ) -> PackedDuplicateRanges:
        """If every message of a request was already accepted, return where the originals are.

        Otherwise return empty bytes. A non-empty result is the same on every node, because the
        originals are committed; an empty one may only mean that this node lags. Takes microseconds
        per key.
        """
        spans = self.idempotency.find_duplicates(idempotency_keys, self.log_time_us, self.format)
        return spans if len(batch_offsets_of_duplicates(spans)) == message_count else b""

    def keys_to_propose(self, route: RouteId, keys: PackedIdempotencyKeys) -> PackedIdempotencyKeys:
        """Return a request's keys, adjusted so that a resend of an abandoned event is stored."""
        return replace_abandoned_keys(self, route, keys)

    def has_abandoned_original(
        self, route: RouteId, duplicates: Sequence[DuplicateMessageRange]
    ) -> bool:
        """Return whether a request has an event that was omitted although its original is lost."""
        return has_abandoned_original(self, route, duplicates)

    # --- Routes, consumers and messages -----------------------------------------------------------

    def replays_of(self, name: str) -> list[Consumer]:
        """Return the replays that share this consumer's table, pause and removal."""
        return [each for each in self.consumers.values() if each.replay_of == name]

    def non_replay_consumers(self) -> list[Consumer]:
        return [each for each in self.consumers.values() if each.replay_of is None]

    def route_and_consumer_counts_with(self, config: ApplyConfig) -> tuple[int, int]:
        return self._definitions.route_and_consumer_counts_with(
            config, self.compactable_position, self.members
        )

    def is_added_or_restored(self, node: str) -> bool:
        """Return False for a founder of a new cluster. This rule is part of log format 6."""
        added_at = {name: each.since for name, each in self.members.items()}
        return bool(self.ids.origins) or added_at.get(node, 0) > min(added_at.values(), default=0)

    def route_id(self, path: str) -> RouteId | None:
        route = self._definitions.routes.get(path)
        return None if route is None else route.id

    def served_routes(self, node: str) -> frozenset[RouteId] | None:
        """Return the routes on which a member may accept messages; None if it has no revision."""
        return self._definitions.served_routes(node)

    @property
    def conflicts(self) -> ConflictTable:
        return self._definitions.conflicts

    def received_routes(self) -> int:
        """Return the mask of the routes whose new messages a consumer gets."""
        return self._definitions.received_routes()

    def refuses_batch_on(self, node: str, routes: Iterable[RouteId]) -> bool:
        """Return whether one of the routes has no consumer, although the member's file promises one."""
        is_checked = self.format >= UNRECEIVED_BATCHES_SINCE
        mask = self._definitions.unreceived_promises(node) if is_checked else 0
        return bool(mask) and any(mask >> each & 1 for each in routes)

    def retired_paths(self) -> set[str]:
        """Return the routes that no consumer receives, and that some member does not store."""
        in_use = self._definitions.routes_in_use()
        return {path for path, route in self.routes.items() if not in_use >> route.id & 1}

    def accepted_on_route(self, path: str) -> int:
        """Return the number of messages ever accepted on a route; 0 if it does not exist."""
        route = self._definitions.routes.get(path)
        return 0 if route is None else self._definitions.accepted.get(route.id, 0)

    def route_path(self, route_id: RouteId) -> str | None:
        """Return the path of the route with this id, or None if the route has been removed."""
        return self._definitions.paths.get(route_id)

    def consumer_id(self, name: str) -> ConsumerId | None:
        return self._definitions.consumer_ids.get(name)

    def locate_message(self, position: Position) -> LogLocation:
        """Return a message's log location. Raises LookupError if it is not indexed."""
        return self.position_index.locate(position)

    def was_rejected_by_consumer(self, position: Position) -> bool:
        """Return whether a consumer rejected a message while its client awaited the response."""
        return position in self._rejections

    @property
    def last_position_too_old_to_replay(self) -> Position:
        """Position of the newest message that is too old for a new consumer or a replay.

        Up to there the log may be compacted, or the record of which messages a consumer rejected
        has been dropped.
        """
        return max(self.compactable_position, self._rejections.horizon)

    @property
    def can_compare_state_digest(self) -> bool:
        """Whether the hash of this node's state must equal that of every other node at this index.

        A node that replays its log after ``crowd erase`` finds the erased messages already zeroed,
        so its state differs until it reaches the erase command. It also differs for as long as the
        node has a blank dead letter.
        """
        return self.erasures.is_state_same_as_on_other_nodes and not self.dead_letters.blank_count

    def log_span_containing(self, position: Position) -> MessageSpanInLogEntry:
        """Return the log entry and offset to read a message from, or raise LookupError.

        Unlike `locate_message`, this prefers the copy of an old message at the end of the log. The
        result is valid until its entry may be compacted (`compactable_index`).
        """
        is_compactable = position <= self.compactable_position
        copy = self.position_index.locate_relocated(position) if is_compactable else None
        return copy or self.position_index.log_span_containing(position)

    def resolve_start_position(self, consumer_from_option: str) -> Position:
        """Return the position after which a new consumer starts, given its ``from`` setting.

        A future time means now. A past time is rounded down, so no later message is missed, but
        some earlier ones may be included. Messages too old to replay are never included.
        """
        start = parse_consumer_start_point(consumer_from_option)
        if start.at == "now" or (start.at == "time" and start.value > self.log_time_us):
            return self.last_position
        is_position = start.at == "position"
        position = start.value - 1 if is_position else self.position_before_time(start.value)
        position = max(position, self.last_position_too_old_to_replay)
        return Position(min(position, self.last_position))

    @property
    def subscriptions_token(self) -> object:
        """A cache key: a new object whenever a consumer's definition or a member's file changes."""
        return self._definitions.subscriptions_token

    @property
    def marks_by_member(self) -> dict[tuple[str, str], dict[bytes, bool]]:
        return self._definitions.marks_by_member

    def route_bitmask_for_paths(self, paths: Sequence[str]) -> int:
        return self._definitions.route_bitmask_for_paths(paths)

    def count_stored_messages_up_to(self, position: Position, route_mask: int) -> int:
        """Count the messages on these routes up to `position`, except compactable ones."""
        return self.position_index.count_messages_and_bytes(
            self.compactable_position + 1, position, route_mask
        )[0]

    def position_before_time(self, time_us: int) -> Position:
        """Return a message position such that all messages accepted from `time_us` on follow it.

        Times are only sampled, so some earlier messages may follow it too.
        """
        return self._time_index.position_before(time_us)

    def pending_positions(
        self, consumer: ConsumerId, after: Position, limit: int
    ) -> list[Position]:
        """Return up to `limit` positions above `after` that still await delivery to `consumer`.

        Only an empty result means that there are no more.
        """
        return self.consumers[consumer].pending_positions(after, limit)

    def is_settled(self, consumer: ConsumerId, position: Position) -> bool:
        return self.consumers[consumer].is_settled(position)

    def final_outcome(self, consumer: ConsumerId, position: Position) -> FinalOutcome | None:
        """Return a message's final outcome for a consumer; None if pending or not yet applied.

        The ledger records that a message is no longer pending, but not why. One that is neither a
        dead letter nor ``filtered`` is ``delivered``, or just ``settled`` if that is uncertain:

        - the consumer has skipped messages, or has had dead letters purged or expired;
        - its dead letter was delivered to another destination;
        - the consumer is a replay with a text filter;
        - the message is older than the filtered positions that the ledger still has;
        - the message was compacted, is not the consumer's, or predates its known subscriptions;
        - another consumer rejected it and has it as a dead letter. Existing consumers received it,
          but those that were added since did not.

        Any other write whose client got the upstream's rejection is ``rejected`` for every consumer.
        Raises KeyError for an unknown consumer. Takes a few microseconds.
        """
        number = self.dead_letters.find_dead_letter_number(consumer, position)
        if number is not None:
            state = self.dead_letters[number].state
            return "dead" if state == "dead" else "delivered" if state == "unconfirmed" else None
        known = self.consumers[consumer]
        if position > self.last_position or not known.is_settled(position):
            return None
        is_rejected = position in self._rejections
        if is_rejected and not self._has_dead_letter_with_response(position):
            return "rejected"
        if position in known.filtered:
            return "filtered"
        known_after = max(
            known.route_history_start_position,
            self._rejections.horizon,
            known.filtered.horizon,
        )
        try:
            is_own = position > known_after and known.is_recipient_of(position)
        except LookupError:
            return "settled"
        may_lack = self.has_dropped_messages(consumer) or self.dropped.has(consumer, position)
        is_doubtful = is_rejected or known.is_filtered or may_lack
        return "delivered" if is_own and not is_doubtful else "settled"

    def withheld_file_of(self, node: str) -> bytes | None:
        """Return the hash of the file that a member runs in place of its logged one, if it announced any."""
        file_hash, _ = self.withheld_files.by_member.get(node, (None, 0))
        return None if file_hash == self.config_hash_by_node.get(node) else file_hash

    def has_dropped_messages(self, consumer: ConsumerId) -> bool:
        """Return whether any of a consumer's messages was ever skipped, purged or expired."""
        counters = self.dead_letters.consumer_counters(consumer)
        return bool(self.consumers[consumer].skipped or counters.purged or counters.expired)

    def may_have_forgotten_rejection(self, position: Position) -> bool:
        return position <= self._rejections.horizon

    def _has_dead_letter_with_response(self, position: Position) -> bool:
        letters = self.dead_letters
        numbers = (letters.find_dead_letter_number(each, position) for each in self.consumers)
        return any(number is not None and letters[number].status for number in numbers)

    def select_settled(
        self, consumer: ConsumerId, positions: Collection[Position]
    ) -> Sequence[Position]:
        return self.consumers[consumer].select_settled(positions)

    def is_recipient_of(self, consumer: ConsumerId, position: Position) -> bool:
        """Return whether the consumer subscribes to a message; LookupError if it is compacted."""
        return self.consumers[consumer].is_recipient_of(position)

    def delivery_watermark(self, consumer: ConsumerId) -> Position:
        """Return the position up to which, inclusive, the consumer has no pending message."""
        return self.consumers[consumer].watermark

    def pending_message_count(self, consumer: ConsumerId) -> int:
        return self.consumers[consumer].backlog

    def build_unregistered_consumer(
        self, definition: ConsumerDefinition, *, keep_resent: bool = False
    ) -> Consumer:
        """Build a consumer without adding it, to report where it would start and its backlog.

        With `keep_resent`, a replay of filtered messages keeps those that a resend replaced.
        """
        consumer = self._definitions.build_consumer(
            ConsumerId(0), definition, self.resolve_start_position
        )
        consumer.skip_ranges(self.erasures.positions)
        consumer.settle(self._rejections.rejected_ranges_after(consumer.watermark))
        if not keep_resent:
            self._skip_resent_messages(consumer)
        return consumer

    def _skip_resent_messages(self, consumer: Consumer) -> None:
        """Leave only the newest copy of each event in a new replay of filtered messages."""
        if consumer.settings.replay.filtered:
            resent = find_resent(self, consumer).positions
            consumer.skip_ranges((each, each) for each in resent)

    @property
    def lowest_delivery_watermark(self) -> Position:
        """Position up to which, inclusive, no consumer has a pending message.

        Without consumers it stays where log compaction stopped, to keep the rest for a future one.
        """
        if not self.consumers:
            return self.compactable_position
        return min(consumer.watermark for consumer in self.consumers.values())

    @property
    def _watermark_excluding_replays(self) -> Position:
        """Position up to which no consumer has a pending message, not counting replays."""
        known = (each.watermark for each in self.consumers.values() if each.replay_of is None)
        return min(known, default=self.compactable_position)

    @property
    def backlog_bytes(self) -> int:
        """Size of the oldest undelivered message and all later ones, whether delivered or not.

        Replays do not count. The messages of one batch are assumed to be equal in size.
        """
        lowest = self._watermark_excluding_replays
        if self._watermark_bytes[0] != lowest:
            self._watermark_bytes = (lowest, self.position_index.total_bytes_through(lowest))
        return self.position_index.bytes_total - self._watermark_bytes[1]

    @property
    def backlog_messages(self) -> int:
        """Number of messages from the oldest undelivered one to the newest, delivered or not."""
        return self.last_position - self._watermark_excluding_replays

    @property
    def total_settled_bytes(self) -> int:
        """Total bytes before the cluster's backlog, for measuring its drain rate."""
        return self.position_index.bytes_total - self.backlog_bytes

    # --- Other delivery state ---------------------------------------------------------------------

    def expired_dead_letters(
        self, log_time_us: int, limit: int, edits: Iterable[ConsumerSettings] = ()
    ) -> list[int]:
        """Return up to `limit` ascending numbers of dead letters expired by `log_time_us`, even if `edits` apply.

        They are only deleted when the leader proposes a purge.
        """
        periods = self.retention(), self.retention(edits)
        return self.dead_letters.expired_dead_letter_numbers(
            lambda each: all(x.expiry_us(each) <= log_time_us for x in periods), limit
        )

    def retention(self, edits: Iterable[ConsumerSettings] = ()) -> RetentionPeriods:
        """Return how long dead letters remain, supposing that the tables in `edits` apply."""
        ages_us = ((each.name, each.dead_letter.max_age_us) for each in edits)
        return RetentionPeriods(
            self.dead_letters, self.consumers.values(), self.removed_consumers.values(), ages_us
        )

    def expiring_redeliveries(self, consumer: Consumer, log_time_us: int) -> list[DeadLetterEntry]:
        """Return examples of the parked and replayed messages that would expire soon after its removal."""
        recipients = consumer, *self.replays_of(consumer.definition.name)
        return list(self.retention().expiring_redeliveries(recipients, log_time_us))

    def is_replay_needed_by_others(self, consumer: Consumer, log_time_us: int) -> bool:
        """Return whether it is a replay whose removal would soon expire another consumer's message.

        This is part of log format 6.
        """
        return consumer.replay_of is not None and any(
            each.consumer != consumer.id
            for each in self.expiring_redeliveries(consumer, log_time_us)
        )

    def dead_letter_owners(self, consumer: Consumer) -> dict[ConsumerId, str]:
        """Return the IDs and names of a consumer, its replays, and the removed ones that had its name."""
        name, removed = consumer.definition.name, self.removed_consumers.values()
        owners = {each.id: each.definition.name for each in (consumer, *self.replays_of(name))}
        return owners | {x.id: x.name for x in removed if name in {x.name, original_name(x.name)}}

    def has_dead_letters_for(self, consumer: Consumer) -> bool:
        """Return whether any is queued for it, or belongs to it, its replays or an earlier consumer of its name.

        This is part of the log format (`crowd.ledger.diverted_routes`).
        """
        letters, owners = self.dead_letters, self.dead_letter_owners(consumer)
        return bool(letters.count_replays_to(consumer.id)) or any(
            letters.consumer_counters(each).queued_message_count for each in owners
        )

    def saved_retry_states(self, consumer: ConsumerId) -> StoreRetryStates | None:
        """Decode the retry state last saved by a leader, at a few microseconds per message."""
        return self._retry_states.get(consumer)

    def has_applied_request(self, request_id: bytes) -> bool:
        return request_id in self._applied_requests

    def routes_with_full_backlog(self) -> dict[RouteId, list[str]]:
        """Return the routes that must reject messages, each with its full consumers' names.

        Admission control polls this a few times a second. Batches in flight may still be accepted,
        so a backlog can exceed its limit by that much.
        """
        full: dict[RouteId, list[str]] = {}
        for consumer in self.consumers.values():
            if consumer.is_backlog_full and consumer.settings.when_full == "refuse":
                for route in self.routes.values():
                    if consumer.route_mask >> route.id & 1:
                        full.setdefault(route.id, []).append(consumer.definition.name)
        return full

    def is_past_own_max_age(self, entry: DeadLetterEntry) -> bool:
        """Return whether a logged purge by age applies. `retention` decides when one is proposed."""
        age_us = self.log_time_us - entry.created_us
        if (consumer := self.consumers.get(entry.consumer)) is not None:
            return age_us >= consumer.settings.dead_letter.max_age_us
        return age_us >= self.removed_consumers[entry.consumer].dead_for_us
