"""The replicated state machine (Raft paper, section 2), identical on every node (I5).

Applies committed commands to the membership, the accepted proposals (I2) and their positions, the
routes and consumers, the settled messages (I3) and the compaction index. Message bodies stay in the
journal. Invariants:

- The state depends only on the sequence of applied entries, never on clocks, randomness, hash order
  or queries. Caches are never part of `snapshot_state`.
- `apply` either raises before changing anything, or applies the whole entry. A command without
  effect (a duplicate, one from a non-member, or one before bootstrap) only advances the index. A
  rejected proposal is also counted.
- Positions are dense: an accepted batch of n messages takes the n positions after `last_position`.
  Rejected batches and messages with a known idempotency key take none.
- The entries up to `compactable_index` hold positions up to `compactable_position`, and no present or
  future consumer needs them: their pending messages have been relocated. Later entries always stay
  in the position index.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from crowd.config.codec import decode_consumer
from crowd.config.destinations import is_void
from crowd.config.placeholders import is_placeholder
from crowd.ledger.command_effects import CommandEffects, effects_of_command
from crowd.ledger.diverted_routes import (
    adds_destination,
    record_destination,
    restrict_dead_letters,
    routes_diverted_by,
)
from crowd.ledger.dropped_messages import EXACT_POSITIONS_MAX, sent_elsewhere
from crowd.ledger.filter_history import changes_filter
from crowd.ledger.members import MembershipChange
from crowd.ledger.queries import LedgerQueries
from crowd.ledger.relocations import Relocation
from crowd.ledger.retired_files import UNKNOWN_HASH, RetiredFile
from crowd.ledger.revisions import DefinitionsInForce, RevisionPlan
from crowd.ledger.route_checks import RouteChecks, members_with_replaced_checks
from crowd.ledger.snapshot_header import (
    DIGEST_EVERY,
    DIGESTS_KEPT,
    PREDECESSORS_MAX,
    REMOVED_CONSUMERS_MAX,
    SnapshotFields,
    SnapshotHeader,
    parse_snapshot_header,
    require_consistent_snapshot,
)
from crowd.model.access import AccessChange
from crowd.model.codec import pack
from crowd.model.command import (
    COMMAND_HISTORY_SINCE,
    DIVERTED_ROUTES_SINCE,
    DROPPED_MESSAGES_SINCE,
    END_MARKERS_SINCE,
    ERASE_SINCE,
    FORMAT,
    FORMER_FILTERS_SINCE,
    KEPT_REDELIVERIES_SINCE,
    NO_FILE_HASH,
    PRODUCER_NAMES_SINCE,
    REPLAYED_FILTERED_SINCE,
    REVISIONS_SINCE,
    UNCONFIRMED_SINCE,
    WITHHELD_FILES_SINCE,
    AcceptBulkRequest,
    AcceptMessages,
    AllowCompaction,
    AnnounceWithheldFile,
    ApplyConfig,
    BootstrapCluster,
    BootstrapFromExistingLog,
    BootstrapFromUncommittedLog,
    Command,
    CreateDeadLetters,
    EraseMessages,
    IdempotentOperatorCommand,
    Index,
    LeavePendingToConsumer,
    MarkMessagesDelivered,
    MarkMessagesFilteredOut,
    OpenProposalSession,
    PauseOrResumeConsumer,
    ProposeDetailedRevision,
    ProposeRevision,
    PurgeDeadLetters,
    RecordConsumerRejections,
    RecordEndMarker,
    RelocateMessages,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    RemoveMember,
    ReplayDeadLetters,
    SessionId,
    SkipMessages,
    StoreRetryStates,
    Term,
    UpgradeLogFormat,
)
from crowd.model.copy_marks import may_hold_copy, sender_of, shared_mark, stored_mark
from crowd.model.errors import MalformedError, UnsupportedFormatError
from crowd.model.idempotency import (
    PRODUCER_TAGS_SINCE,
    PackedDuplicateRanges,
    batch_offsets_of_duplicates,
)
from crowd.model.message import SELECTION_MARKS_SINCE, MessageIdCodec, Position, PredecessorCluster
from crowd.model.tombstone import TOMBSTONE_UPPER_BOUND

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from crowd.ledger.consumers import Consumer
    from crowd.ledger.dead_letters import DeadLetterEntry, ExpiryCheck
    from crowd.ledger.snapshot_header import Revision
    from crowd.model.definition import ConsumerDefinition, RouteDefinition
    from crowd.model.message import ConsumerId, RouteId


_ConsumerCommand = (
    MarkMessagesDelivered
    | PauseOrResumeConsumer
    | CreateDeadLetters
    | ReplayDeadLetters
    | StoreRetryStates
    | RemoveConsumer
    | SkipMessages
)


class Ledger(LedgerQueries):
    """The replicated state machine. Not thread-safe: use it only from the reactor thread."""

    def apply(self, index: Index, term: Term, log_time_us: int, command: Command) -> None:
        """Apply the entry at `index`, which must directly follow `applied_index`.

        Raises AssertionError if the index is out of sequence or the term decreases, and the fatal
        UnsupportedFormatError if the command requires an unknown format. Either leaves the state
        unchanged. Takes a few microseconds plus under 1 µs per message. `ApplyConfig`, and the
        digest every `DIGEST_EVERY` entries, take up to a few milliseconds.
        """
        self._check_entry_is_in_sequence(index, term)
        if isinstance(command, (BootstrapCluster, UpgradeLogFormat)):
            _require_supported_format(command)
        self.applied_index, self.applied_term = index, term
        self.log_time_us = max(self.log_time_us, log_time_us)
        if isinstance(command, AcceptMessages):  # checked first as the most common
            self._accept_batch(command)
        elif isinstance(command, MarkMessagesDelivered):
            self._update_consumer(command)
        elif isinstance(command, RecordConsumerRejections):
            self._record_consumer_rejections(command)
        else:
            if not isinstance(command, IdempotentOperatorCommand):
                self._apply_non_message_command(command)
            elif self.tag is not None and self._applied_requests.record_request_if_new(command):
                self._apply_non_message_command(command.command)
            self.erasures.note_search_text_for_erasure(
                index, command, self._definitions.consumer_ids
            )
            for consumer in self.consumers.values():  # rare enough to notify every consumer
                consumer.change_count += 1
        self._record_state_digest_if_due()

    def apply_noop(self, index: Index, term: Term) -> None:
        """Apply Raft's no-op entry at `index`, which must directly follow `applied_index`."""
        self._check_entry_is_in_sequence(index, term)
        self.applied_index, self.applied_term = index, term
        self._record_state_digest_if_due()

    def compact_position_index(self, first_log_index: Index) -> None:
        """Stop indexing the messages before `first_log_index`, which this node has deleted.

        This is not replicated, since each node compacts its log independently, within the limit set
        by the leader. The index shrinks in chunks, so some older entries may stay.
        """
        assert first_log_index <= self.compactable_index + 1, (
            first_log_index,
            self.compactable_index,
        )
        self.position_index.drop_log_entries_below(first_log_index)

    def _check_entry_is_in_sequence(self, index: Index, term: Term) -> None:
        if index != self.applied_index + 1 or term < self.applied_term:
            raise AssertionError(
                f"entry {index} (term {term}) is out of sequence: the last applied entry is "
                f"{self.applied_index} (term {self.applied_term})"
            )

    def _apply_non_message_command(self, command: Command) -> None:
        """Apply a command that is not on the per-message path; a no-op before bootstrap."""
        if isinstance(command, BootstrapCluster):
            self._bootstrap_cluster(command)
        elif self.tag is None:
            return
        elif isinstance(command, OpenProposalSession | AnnounceWithheldFile | RecordEndMarker):
            self._update_session(command)
        elif isinstance(command, EraseMessages):
            self._erase_messages([each for each in command.positions if each <= self.last_position])
        elif isinstance(command, ApplyConfig):
            self._apply_config(command)
        elif isinstance(command, MembershipChange | BootstrapFromExistingLog):
            self._apply_membership_change(command)
        elif isinstance(command, AllowCompaction):
            self._allow_compaction(command.index)
        elif isinstance(command, RelocateMessages):
            self._apply_relocation(command)
        elif isinstance(command, UpgradeLogFormat):
            self._raise_format(command.version)
        elif isinstance(command, RemoveDeliveredDeadLetters | PurgeDeadLetters):
            self._delete_dead_letters(command)
        elif not isinstance(
            command, AcceptMessages | IdempotentOperatorCommand | RecordConsumerRejections
        ):
            self._update_consumer(command)

    def _update_session(
        self, command: OpenProposalSession | AnnounceWithheldFile | RecordEndMarker
    ) -> None:
        if isinstance(command, AnnounceWithheldFile):
            if self.format >= WITHHELD_FILES_SINCE:
                self.withheld_files.record(command, self.sessions, self.last_position)
        elif isinstance(command, RecordEndMarker):
            if self.format >= END_MARKERS_SINCE:
                self.end_markers.record(command, self.sessions, self.members)
        elif command.node in self.members:
            self.withheld_files.forget(command.node)
            self.sessions.open(SessionId(self.applied_index), command.node, command.nonce)

    def _definitions_and_route_masks(self) -> dict[ConsumerId, tuple[ConsumerDefinition, int]]:
        return {each.id: (each.definition, each.route_mask) for each in self.non_replay_consumers()}

    def _apply_config(self, config: ApplyConfig) -> None:
        if config.node not in self.members:
            return
        last_consumer = self._definitions.last_consumer
        before = self._definitions_and_route_masks()
        replaced = [(each, each.definition) for each in self.consumers.values()]
        checks = RouteChecks.of_member(config.node, self)
        outgoing = {x: self.revisions.rollouts.open_filters(y.name) for x, (y, _) in before.items()}
        if isinstance(config, ProposeRevision) and self.format >= REVISIONS_SINCE:
            merged = self._merge_revision(config)
        else:
            merged = self._merge_all_tables(config, before)
        if merged is None:
            return
        self._definitions.update_subscriptions(self.format)
        for consumer, old in replaced:
            restrict_dead_letters(self, consumer, old)
            self.chain_links.on_edit(consumer, old, self.last_position, self.consumers)
        gone = checks.producers_removed_by(RouteChecks.of_member(config.node, self))
        for each in self.non_replay_consumers():
            self._protect_old_messages(each, before.get(each.id, [None])[0], merged, gone)
            for text in outgoing.get(each.id, ()) if gone else ():
                self.producer_names.record_outgoing_filter(each, text, gone, self.consumers)
        added = [each for each in self.non_replay_consumers() if each.id > last_consumer]
        if added and self.producer_names.former:
            self.producer_names.inherit_exclusions(added, self.consumers)
        self.missed.on_config_applied(self, before)
        if merged.keys:
            self.idempotency.set_limits(merged.keys, self.log_time_us)
        for consumer in self.consumers.values():  # a new consumer may start before erased messages
            if consumer.id > last_consumer:
                self._record_erased_backlog(consumer)
            consumer.skip_ranges(self.erasures.positions)
            if consumer.id > last_consumer:
                rejected = self._rejections.rejected_ranges_after(consumer.watermark)
                consumer.settle(rejected)
                self._skip_resent_messages(consumer)
                self.relocations.rewind_to(consumer.watermark)

    def _protect_old_messages(
        self,
        consumer: Consumer,
        old: ConsumerDefinition | None,
        source: ApplyConfig,
        removed_producers: set[str],
    ) -> None:
        record_destination(self, consumer, old, source)
        if source.file_hash == NO_FILE_HASH and consumer.redefined_at == self.applied_index:
            outdated = members_with_replaced_checks(consumer.route_mask, self)
            self.route_layouts.returned_members.update(outdated)
        if old and removed_producers and adds_destination(old, consumer.definition):
            self.producer_names.exclude_revoked(removed_producers, consumer, self.consumers)
        if self.route_layouts.uses:
            self.route_layouts.record_transform(consumer, old, self.applied_index, self.consumers)
        if old and old != consumer.definition and self.producer_names.abandoned.routes_by_name:
            self.producer_names.abandoned.record_edit(decode_consumer(old), consumer.settings)
        if old and self.producer_names.former and changes_filter(old, consumer.definition):
            self.producer_names.record_filter(consumer, decode_consumer(old), self.consumers)

    def _merge_all_tables(
        self, config: ApplyConfig, before: Mapping[ConsumerId, tuple[ConsumerDefinition, int]]
    ) -> ApplyConfig | None:
        """Merge an operator's request, or a file that is not a revision. None if it has no effect."""
        is_file = config.file_hash != NO_FILE_HASH
        if is_file and config.node in self.revisions.files:
            return None  # proposed before the format was raised, and overtaken by a revision
        if self.config_hash_by_node.get(config.node) == config.file_hash:
            return None  # a node that restarts with an old file does not undo another's changes
        if not self._try_merge(config):
            return None
        if not is_file and self.format >= REVISIONS_SINCE:
            self._definitions.override_promises(config.consumers, before)
        return config

    def _merge_revision(self, proposal: ProposeRevision) -> ApplyConfig | None:
        """Record a member's file, and return the definitions that it changed. None if it is void."""
        node = proposal.node
        if self.is_void_revision(proposal):
            return None
        previous, had_file = self.revisions.files.get(node), node in self.config_hash_by_node
        plan, revision = self.plan_revision(proposal), self.revisions.of_member(node)
        if not self._try_merge(plan.changes):
            return None
        baseline = self.revisions.baseline_number(node, proposal.journal_id)
        self.revisions.record(proposal, plan, self.log_time_us)
        self.revisions.record_rollouts(plan, self.config_hash_by_node, self.log_time_us)
        if self.format >= PRODUCER_NAMES_SINCE and isinstance(proposal, ProposeDetailedRevision):
            self._record_checks(proposal, revision)
            self._record_access(proposal, baseline, had_file=had_file)
        if self.format >= DIVERTED_ROUTES_SINCE:
            self._definitions.record_removed_routes(proposal, self.format)
            self._definitions.divert_returning_routes(proposal)
        self._definitions.record_promises(
            proposal, plan.changes.consumers, previous, had_file=had_file
        )
        self._definitions.record_agreed_filters(proposal)
        return plan.changes

    def _record_access(
        self, file: ProposeDetailedRevision, baseline: int, *, had_file: bool
    ) -> None:
        own = self.revisions.history[file.file_hash]
        change = AccessChange(
            file.node,
            baseline,
            own.number,
            is_superseded=own.number < (self.revisions.in_force or own).number,
            is_joining=not had_file and self.is_added_or_restored(file.node),
            is_only_file=len(self.revisions.files) == 1,
            is_outdated=file.is_outdated,
        )
        self.access_history.record_file(change, file.access)

    def _record_checks(self, file: ProposeDetailedRevision, previous: Revision | None) -> None:
        node, layouts, now = file.node, self.route_layouts, (self.last_position, self.log_time_us)
        old, new = (
            RouteChecks.of_member(node, self),
            RouteChecks(dict(file.layouts), file.credentials),
        )
        if previous and previous.file_hash != file.file_hash:
            self._retire_file(previous.file_hash, [old], [new])
        elif not previous and len(self.revisions.files) == 1:
            self._retire_file(UNKNOWN_HASH, RouteChecks.before_restore(self), [new])
        changed = (self.routes[x].id for x in old.paths_with_other_values(new) if x in self.routes)
        self.chain_links.on_routes_edited({*changed}, self.last_position, self.consumers)
        has_old_checks = layouts.revives_layout(file)
        self.producer_names.record_file(node, file.credentials, *now)
        layouts.record_file(file, self.members, self.applied_index, now)
        layouts.record_direction(node, previous, self.revisions, has_old_checks=has_old_checks)
        self.unstored_routes.record_file(node, file.unstored, self.applied_index, self.members)

    def _retire_file(
        self, file_hash: bytes, old: list[RouteChecks], new: list[RouteChecks]
    ) -> None:
        if self.format >= PRODUCER_NAMES_SINCE and (
            self.last_position or file_hash != UNKNOWN_HASH
        ):
            paths = [path for x in old for y in new for path in x.paths_changed_by(y)]
            mask = self.route_bitmask_for_paths(paths) if paths else 0
            self.retired_files.record(
                file_hash, RetiredFile(self.last_position, mask, self.applied_index)
            )

    def is_void_revision(self, proposal: ProposeRevision) -> bool:
        """Return whether its member has since restarted, reloaded or been removed."""
        session = self.sessions.next_session_and_proposal_number(proposal.node)
        return proposal.node not in self.members or bool(session and session[0] > proposal.session)

    def plan_revision(self, proposal: ProposeRevision) -> RevisionPlan:
        """Return what a member's file would change."""
        others = [each for each in self.members if each != proposal.node]
        in_force = DefinitionsInForce(
            {path: route.definition for path, route in self.routes.items()},
            [x.definition for x in self.consumers.values() if not is_placeholder(x.definition)],
            [each.name for each in self.removed_consumers.values()],
            self.idempotency.limits,
            self._definitions.tables_served_by_all(others or self.members),
            [x for node, x in self.config_hash_by_node.items() if node not in self.revisions.files],
            orders_removals=self.format >= COMMAND_HISTORY_SINCE,
        )
        plan = self.revisions.plan(proposal, in_force, len(self.members))
        if self.format < FORMER_FILTERS_SINCE:
            return plan
        layouts = proposal.layouts if isinstance(proposal, ProposeDetailedRevision) else ()
        paths = self.route_layouts.routes_with_other_requirements(layouts, self.members)
        plan = self.revisions.with_outgoing_exclusions(
            plan, proposal.message_shape, in_force.consumers, paths
        )
        kept = self._definitions.narrowed_on_kept_routes(plan.changes.consumers)
        return plan._replace(outgoing=[*dict.fromkeys((*plan.outgoing, *kept))])

    def effects_of_command(self, definition: ConsumerDefinition) -> CommandEffects:
        return effects_of_command(self._definitions, definition, self.format)

    def routes_diverted_by_file(
        self, node: str, routes: Sequence[RouteDefinition], table: ConsumerDefinition
    ) -> int:
        consumer = self.consumers[self._definitions.consumer_ids[table.name]]
        return routes_diverted_by(self._definitions, consumer, table, self.format, node, routes)

    def _try_merge(self, config: ApplyConfig) -> bool:
        return self._definitions.try_merge_config(
            config,
            self.format,
            self.compactable_position,
            self.members,
            self.resolve_start_position,
        )

    def _record_consumer_rejections(self, command: RecordConsumerRejections) -> None:
        """Record that a consumer rejected these messages, so that they are never replayed.

        Messages that it has already settled are ignored, unless they are its dead letters.
        """
        rejecter = self.consumers.get(command.consumer)
        if rejecter is None:
            return
        for position in command.positions:
            if position > self.last_position:
                break
            if command.as_letters:
                if not self.dead_letters.has_message(rejecter.id, position):
                    continue
            elif rejecter.is_settled(position):
                continue
            else:
                for consumer in self.consumers.values():
                    if not consumer.is_settled(position):
                        consumer.settle([(position, position)])
            rejecter.change_count += 1
            self._rejections.add(position)
            self.idempotency.delete_idempotency_key_of(position)

    def _record_replayed_messages(
        self, replay: Consumer, ranges: Sequence[tuple[Position, Position]]
    ) -> None:
        # A replay with a text filter settles messages that it did not deliver in the same way.
        if not replay.replay_of or replay.is_filtered:
            return
        if (original := self.consumer_id(replay.replay_of)) is None:
            return
        self.dropped.on_replayed(original, replay.pending_ranges_within(ranges))
        if self.format >= REPLAYED_FILTERED_SINCE and self.consumers[original].filtered.count:
            self.consumers[original].filtered.mark_replayed(replay.pending_ranges_within(ranges))

    def _leave_pending_messages(self, replay: Consumer, ranges: Iterable[tuple[int, int]]) -> None:
        if replay.replay_of and (number := self.consumer_id(replay.replay_of)) is not None:
            routes = replay.route_mask_with_backlog
            replay.skip_ranges(self.consumers[number].pending_ranges_among(routes, ranges))

    def _record_dropped_backlog(self, consumer: Consumer, through: Position) -> None:
        if consumer.replay_of:
            return
        exact_end = min(through, consumer.watermark + EXACT_POSITIONS_MAX)
        ranges = [
            *consumer.pending_ranges_within([(1, exact_end)]),
            *consumer.unsettled_ranges(exact_end + 1, through),
        ]
        self.dropped.add(self.format, ((consumer.id, *each) for each in ranges))

    def _record_erased_backlog(self, consumer: Consumer) -> None:
        if self.erasures.positions and not consumer.replay_of:
            ranges = consumer.pending_ranges_within(self.erasures.positions)
            self.dropped.add(self.format, ((consumer.id, *each) for each in ranges))

    def _record_dropped_letters(self, deleted: Iterable[DeadLetterEntry]) -> None:
        undelivered = (each for each in deleted if each.state != "unconfirmed")
        self.dropped.add(self.format, ((x.consumer, x.position, x.position) for x in undelivered))

    def _update_consumer(self, command: _ConsumerCommand) -> None:
        consumer = self.consumers.get(command.consumer)
        if isinstance(command, CreateDeadLetters):  # dead letters outlive their consumer
            self._create_dead_letters(command, consumer)
        if consumer is None:
            return
        if isinstance(command, MarkMessagesDelivered):
            self._settle_ranges(consumer, command)
        elif isinstance(command, StoreRetryStates):
            self._retry_states.save(command)
        elif isinstance(command, ReplayDeadLetters):
            self.dead_letters.queue_for_replay(consumer.id, command.letters)
            for number in command.letters:  # the operator overrides a rejection
                if number in self.dead_letters:
                    self._rejections.discard(self.dead_letters[number].position)
        elif isinstance(command, PauseOrResumeConsumer):
            for each in (consumer, *self.replays_of(consumer.definition.name)):
                each.paused = command.action == "pause"
        elif isinstance(command, SkipMessages):
            self.missed.on_skipped(self, consumer, consumer.unsettled_ranges(1, command.through))
            self._record_dropped_backlog(consumer, command.through)
            consumer.skip_messages_through(command.through)
        elif isinstance(command, RemoveConsumer) and not self._refuses_removal(consumer, command):
            self._remove_consumer(consumer)

    def _settle_ranges(self, consumer: Consumer, command: MarkMessagesDelivered) -> None:
        if isinstance(command, MarkMessagesFilteredOut):
            consumer.drop_filtered_out_messages(command.ranges, self.log_time_us)
        elif isinstance(command, LeavePendingToConsumer):
            self._leave_pending_messages(consumer, command.ranges)
        else:
            self.missed.before_delivered(self, consumer, command.ranges)
            self._record_replayed_messages(consumer, command.ranges)
            consumer.settle(command.ranges)
            if self.chain_links.moved:
                self.chain_links.on_delivered(consumer.id, command.ranges[-1][1])

    def _create_dead_letters(self, command: CreateDeadLetters, consumer: Consumer | None) -> None:
        self.dead_letters.add_dead_letters(command, consumer, self.log_time_us)
        self.erasures.erase_dead_letters_of_erased_messages(
            self.applied_index, command.letters, self._may_be_erased_without_record
        )

    def _may_be_erased_without_record(self, position: Position) -> bool:
        """Return whether a compactable message is no longer needed. Its erasure would leave no record."""
        return (
            self.format >= ERASE_SINCE
            and position <= self.compactable_position
            and not self.dead_letters.has_message_of_any_consumer(position)
            and all(each.is_settled(position) for each in self.consumers.values())
        )

    def _erase_messages(self, positions: Sequence[Position]) -> None:
        """Queue the erasure of these messages, purge their dead letters and stop their delivery."""
        if not (positions and self.erasures.can_record_more_erasures):
            return
        self.erasures.record_erasure(positions, self.applied_index, self.compactable_position)
        self.missed.on_final(self, positions)
        self._record_dropped_letters(self.dead_letters.purge_by_position(positions))
        consumers = self.non_replay_consumers()
        pending = (
            (each.id, position, position)
            for position in filter(self.idempotency.key_id_of, positions)
            for each in consumers
            if not each.is_settled(position)
        )
        self.dropped.add(self.format, pending)
        for consumer in self.consumers.values():
            consumer.skip_ranges([(position, position) for position in positions])
        self._batch_hash = hashlib.sha256(pack([self.applied_index, positions])).digest()

    def _delete_dead_letters(self, command: RemoveDeliveredDeadLetters | PurgeDeadLetters) -> None:
        if isinstance(command, RemoveDeliveredDeadLetters):
            delivered = self.dead_letters.remove_delivered(command.consumer, command.letters)
            self.missed.on_final(self, [each.position for each in delivered])
            self._record_handovers(command.consumer, sent_elsewhere(delivered, self.consumers))
            return
        is_expired: ExpiryCheck = self.is_past_own_max_age
        if self.format >= UNCONFIRMED_SINCE:
            is_due = is_expired if command.reason == "age" else lambda _: True
            self.dead_letters.release_unconfirmed(command.letters, is_due)
        if command.reason == "age":
            deleted = self.dead_letters.remove_expired(command.letters, is_expired)
        else:
            deleted = self.dead_letters.purge(command.letters)
        self.missed.on_dead_letters_deleted(self, deleted)
        self._record_dropped_letters(deleted)

    def _record_handovers(self, recipient: ConsumerId, letters: Sequence[DeadLetterEntry]) -> None:
        self._record_dropped_letters(letters)
        if (
            letters
            and recipient in self.consumers
            and not is_void(self.consumers[recipient].settings)
        ):
            for owner in sorted({each.consumer for each in letters}):
                positions = (each.position for each in letters if each.consumer == owner)
                self.handovers.add(self.format, owner, recipient, positions)

    def _refuses_removal(self, consumer: Consumer, command: RemoveConsumer) -> bool:
        if command.backlog == "refuse" and consumer.backlog:
            return True
        if self.format < KEPT_REDELIVERIES_SINCE:
            return False
        if command.backlog == "drop":  # also the cancellation of an unfinished replay
            return self.is_replay_needed_by_others(consumer, self.log_time_us)
        return bool(self.expiring_redeliveries(consumer, self.log_time_us))

    def _remove_consumer(self, consumer: Consumer) -> None:
        name, removed = consumer.definition.name, self._definitions.removed
        if len(removed) >= REMOVED_CONSUMERS_MAX:
            counters = self.dead_letters.consumer_counters
            oldest = next(
                (each for each in removed if not counters(each).queued_message_count), None
            )
            if oldest is None:
                return
            del removed[oldest]
            self.dead_letters.drop_consumer_counters(oldest)
            self.dropped.forget_consumer(oldest)
            self.handovers.forget_consumer(oldest)
        self._record_dropped_backlog(consumer, self.last_position)
        if consumer.replay_of is None:
            self.producer_names.record_exclusions(consumer, self.consumers)
            names = self.producer_names
            names.abandoned.record_removal(consumer, self.consumers.values(), names.defined)
        self._definitions.remove_consumer(
            consumer, self.applied_index, self.log_time_us, self.format
        )
        self.dead_letters.on_consumer_removed(consumer.id)
        self.erasures.on_consumer_removed(self.applied_index, consumer)
        self.missed.on_consumer_removed(consumer.id)
        self.chain_links.on_consumer_removed(consumer, self.last_position, self.consumers)
        self._retry_states.remove(consumer.id)
        for replay in self.replays_of(name):
            self._remove_consumer(replay)

    def _bootstrap_cluster(self, command: BootstrapCluster) -> None:
        if self.tag is None:
            self.cluster, self.tag, self.format = command.cluster, command.tag, command.format
            self.ids = MessageIdCodec(command.tag)
            self._members.bootstrap(command.members, self.applied_index)
            self._enable_fair_key_eviction_by_format()

    def _raise_format(self, version: int) -> None:
        if self.format < FORMER_FILTERS_SINCE <= version:
            self._definitions.record_first_former_filters()
        if self.format < PRODUCER_NAMES_SINCE <= version:
            self.producer_names.unrecorded_members = {*self.members}
        if self.format < DROPPED_MESSAGES_SINCE <= version:
            self._add_unrecorded_removals(version)
        self.format = max(self.format, version)
        self._enable_fair_key_eviction_by_format()

    def _add_unrecorded_removals(self, log_format: int) -> None:
        removed = self.removed_consumers.values()
        self.dropped.add_unrecorded_removals(log_format, removed, self.last_position)

    def _enable_fair_key_eviction_by_format(self) -> None:
        if self.format >= PRODUCER_TAGS_SINCE:
            self.idempotency.enable_fair_eviction_by_producer(self.log_time_us)

    def _apply_membership_change(
        self, command: MembershipChange | BootstrapFromExistingLog
    ) -> None:
        if isinstance(command, BootstrapFromExistingLog):
            self._replace_cluster_id_and_members(command)
            return
        changed = self._members.try_apply_change(command, self.applied_index)
        if changed and isinstance(command, RemoveMember):
            self._forget_member(command.name)
            self.end_markers.members.discard(command.name)
            self.access_history.on_member_removed(command.name)
            if self.format >= REVISIONS_SINCE:  # end the subscriptions that were kept for its file
                before = self._definitions_and_route_masks()
                self._definitions.update_subscriptions(self.format)
                self.missed.on_config_applied(self, before)  # a subscription may also have begun

    def _forget_member(self, name: str) -> None:
        if file := self.revisions.files.get(name):
            checks = [RouteChecks.of_member(each, self) for each in self.revisions.files]
            self._retire_file(file.file_hash, [RouteChecks.of_member(name, self)], checks)
        self.sessions.remove_node_sessions(name)
        self.withheld_files.forget(name)
        self.route_layouts.returned_members.discard(name)
        self._definitions.forget_config_file_of_node(name)
        self.producer_names.forget_member(name, self.last_position, self.log_time_us)

    def _replace_cluster_id_and_members(self, command: BootstrapFromExistingLog) -> None:
        """Replace the cluster's name, message id prefix and members after a restore or recovery."""
        if self.format >= COMMAND_HISTORY_SINCE:
            removed = (each.name for each in self.removed_consumers.values())
            current = (each.definition.name for each in self.non_replay_consumers())
            self.conflicts.on_restored(self.config_hash_by_node, (*current, *removed))
        for name in self.members:
            self._forget_member(name)
        assert self.tag is not None
        through = self.last_position
        if isinstance(command, BootstrapFromUncommittedLog):
            earlier = self.ids.origins[-1].through if self.ids.origins else 0
            through = Position(max(earlier, min(command.through, through)))
        origins = *self.ids.origins, PredecessorCluster(through, self.tag, self.applied_index)
        self.ids = MessageIdCodec(command.tag, origins[-PREDECESSORS_MAX:])
        self.cluster, self.tag = command.cluster, command.tag
        self._members.bootstrap([command.founder], self.applied_index, command.learners)

    def _allow_compaction(self, log_index: Index) -> None:
        """Allow compaction up to `log_index`, if no consumer needs the entries up to it.

        Entries that were already compactable are never looked up: some nodes have deleted them.
        """
        if not self.compactable_index < log_index <= self.applied_index or not self.consumers:
            return
        through = self.position_index.last_message_position_at_log_index(log_index)
        if through <= self.lowest_delivery_watermark or self.relocations.allows_compaction_through(
            log_index, through
        ):
            self.compactable_index, self.compactable_position = log_index, through
            self.relocations.discard_through(self.lowest_delivery_watermark)
            self._time_index.discard_through(through)
            self.erasures.forget_erasures_through(through)
            self._rejections.discard_through(through)

    def _apply_relocation(self, command: RelocateMessages) -> None:
        adopted = self._index_relocation(command)
        self.erasures.erase_copies_of_erased_messages(
            self.applied_index, command.positions, adopted, self.compactable_position
        )

    def _index_relocation(self, command: RelocateMessages) -> Container[Position]:
        """Record the new log locations of the messages `command` copies; return their positions.

        The entry has no effect unless it starts from the oldest message or where the previous one
        ended, and has a copy of every pending message in its range. Copies of messages that are no
        longer pending are ignored.
        """
        after, through, positions = command.after, command.through, self.position_index
        count = len(command.positions)
        if through > positions.last or not self.relocations.can_record(after, through, count):
            return ()
        copied, pending = set(command.positions), set[Position]()
        for consumer in self.consumers.values():
            cursor = max(after, consumer.watermark)
            while cursor < through and (found := consumer.pending_positions(cursor, count + 1)):
                pending.update(position for position in found if position <= through)
                if not pending <= copied:
                    return ()
                cursor = found[-1]
        index, records = self.applied_index, []
        for offset, position in enumerate(command.positions):
            if position in pending:
                route = positions.locate(position).route
                end = positions.total_bytes_through(position)
                size = end - positions.total_bytes_through(position - 1)
                time_us = command.accepted_us[offset]
                records.append(Relocation(position, index, offset, route, end, size, time_us))
        self.relocations.record(index, after, through, records)
        return pending

    def _accept_batch(self, batch: AcceptMessages) -> None:
        session = self.sessions.get(batch.session)
        counts = Counter(batch.routes)
        if (
            session is None
            or not session.can_accept_proposal(batch.number)
            or not counts.keys() <= self._definitions.accepted.keys()
            or self.refuses_batch_on(session.node, counts)
        ):
            self.refused += 1
            if session is not None:
                self.erasures.erase_retries_of_erased_messages(self.applied_index, batch, session)
                if session.is_open:
                    session.forget_proposals_below(batch.low)
            return
        if self.log_time_us >= self.idempotency.due_us:
            self.idempotency.expire_keys(self.log_time_us)
        first, duplicates = Position(self.last_position + 1), b""
        if batch.keys:
            duplicates = self.idempotency.deduplicate_batch(
                batch.keys, first, self.log_time_us, self.format
            )
        session.accepted[batch.number] = first
        if duplicates:
            session.duplicates[batch.number] = duplicates
        session.forget_proposals_below(batch.low)
        sizes = list(map(len, batch.messages))
        self._assign_positions_to_new_messages(batch.routes, sizes, counts, duplicates)
        messages: Sequence[bytes] = batch.messages
        if duplicates:
            self.erasures.erase_retries_of_erased_messages(self.applied_index, batch, session)
            if self.format >= ERASE_SINCE:
                messages = _omit_items_at_offsets(messages, batch_offsets_of_duplicates(duplicates))
        if messages and min(messages) < TOMBSTONE_UPPER_BOUND:
            self.erasures.has_hashed_tombstones = True
        # Hash the messages too, so that equal digests imply equal messages.
        header = pack(
            [self.applied_index, batch.session, batch.number, batch.routes, sizes, duplicates]
        )
        chain = hashlib.sha256(self._batch_hash)
        chain.update(header)
        joined = b"".join(messages)
        if type(batch) is AcceptBulkRequest and messages:  # those of a duplicate may be erased
            joined += batch.prefix + batch.suffix
        chain.update(joined)
        self._batch_hash = chain.digest()
        if may_hold_copy(joined):
            self._record_copies(batch, duplicates, Position(first - 1))

    def _record_copies(
        self, batch: AcceptMessages, duplicates: PackedDuplicateRanges, before: Position
    ) -> None:
        if self.format < SELECTION_MARKS_SINCE:
            return
        offsets = _omit_items_at_offsets(
            range(len(batch.routes)), batch_offsets_of_duplicates(duplicates)
        )
        if type(batch) is AcceptBulkRequest:  # they share their headers
            copies = {(shared_mark(batch), batch.routes[x]) for x in offsets[:1]}
        else:
            copies = {(stored_mark(batch.messages[x]), batch.routes[x]) for x in offsets}
        for mark, route in copies:
            if (number := sender_of(mark)) and (sender := self.consumers.get(number)):
                owner = self.consumer_id(sender.replay_of or sender.definition.name) or number
                has_letters = self.dead_letters.count_replays_to(number) > 0
                is_old = self.chain_links.may_relay_old_form(sender, has_letters=has_letters)
                self.chain_links.record(owner, route, before, self.last_position if is_old else 0)

    def _assign_positions_to_new_messages(
        self,
        routes: Sequence[RouteId],
        sizes: Sequence[int],
        count_by_route: Mapping[RouteId, int],
        duplicates: PackedDuplicateRanges,
    ) -> None:
        """Give a batch's messages their positions and add them to the consumers' backlogs.

        The `duplicates` get no position, although `count_by_route` includes them.
        """
        before, omitted = self.last_position, batch_offsets_of_duplicates(duplicates)
        if len(omitted) == len(routes):
            return
        if self.log_time_us >= self._time_index.due_us or before >= self._time_index.due_position:
            self._time_index.add_sample(self.log_time_us, before)
        self.position_index.append_batch(self.applied_index, routes, sizes, omitted)
        if omitted:
            routes = _omit_items_at_offsets(routes, omitted)
            sizes = _omit_items_at_offsets(sizes, omitted)
            count_by_route = Counter(routes)
        for route, count in count_by_route.items():
            self._definitions.accepted[route] += count
        totals = _message_count_and_bytes_by_route(routes, sizes, count_by_route)
        for consumer in self.consumers.values():
            if consumer.add_batch_to_backlog(totals, before):
                self.missed.on_skipped(self, consumer, [(before + 1, self.last_position)])

    # --- State digest -----------------------------------------------------------------------------

    def snapshot_state(self) -> SnapshotFields:
        """Return the replicated state as CBOR-encodable values that are equal in every process.

        A hash chain over all accepted batches stands in for the messages and their log locations.
        """
        return [
            self.format,
            self.cluster,
            self.tag,
            self._members.snapshot_state(),
            [self.applied_index, self.applied_term, self.log_time_us],
            [
                self.last_position,
                self.position_index.bytes_total,
                self._batch_hash,
                self.refused,
                *self._snapshot_fields_added_after_format_1(),
            ],
            [self.compactable_index, self.compactable_position, *self.relocations.snapshot_state()],
            self.sessions.snapshot_state(),
            *self._definitions.snapshot_state(),
            self.dead_letters.snapshot_state(),
            self._retry_states.snapshot_state(),
            self._time_index.snapshot_state(),
            self._applied_requests.snapshot_state(),
            self.idempotency.snapshot_state(),
        ]

    def _snapshot_fields_added_after_format_1(self) -> SnapshotFields:
        """Return the snapshot's former cluster ids, and its records of undelivered messages.

        Empty fields at the end are omitted, so that older versions can read the snapshot.
        """
        origins = list(map(msgspec.structs.astuple, self.ids.origins))
        parts: SnapshotFields
        parts = [self.erasures.snapshot_state(), origins, self._rejections.snapshot_state()]
        missed = self.missed.replicated.snapshot_state()
        dropped = self.dropped.snapshot_state()
        if handovers := self.handovers.snapshot_state():
            return [*parts[:2], parts[2] or None, missed or None, dropped, handovers]
        if dropped:
            return [*parts[:2], parts[2] or None, missed or None, dropped]
        if missed:
            return [*parts[:2], parts[2] or None, missed]
        while parts and not parts[-1]:
            parts.pop()
        return parts

    def state_digest(self) -> bytes:
        """Return the SHA-256 of the state, which is equal on nodes at the same index (I5)."""
        return hashlib.sha256(pack(self.snapshot_state())).digest()

    def _record_state_digest_if_due(self) -> None:
        if self.applied_index % DIGEST_EVERY == 0 and self.can_compare_state_digest:
            self.digests[self.applied_index] = self.state_digest()
            while len(self.digests) > DIGESTS_KEPT:
                del self.digests[min(self.digests)]

    # --- Snapshots --------------------------------------------------------------------------------

    def take_snapshot(self) -> tuple[bytes, ...]:
        """Serialize the state as sections: header, position index, keys, dead letters, retries.

        Only the header is encoded here. This takes well under 5 ms with a million single-message
        entries, the maximum number of dead letters, or half a million keys (measured by
        ``tests/unit/ledger/measure.py``). The format is described in docs/internals/ledger.md.
        """
        return (
            self._encode_snapshot_header(),
            *self.position_index.snapshot_sections(),
            *self.idempotency.snapshot_sections(),
            *self.dead_letters.snapshot_sections(),
            *self._retry_states.snapshot_sections(),
        )

    def _encode_snapshot_header(self) -> bytes:
        index_state, digests = self.position_index.snapshot_state(), list(self.digests.items())
        links = self.chain_links.snapshot_state()
        return pack([*self.snapshot_state(), index_state, digests, *([links] if links else [])])

    def restore(self, sections: Sequence[bytes]) -> None:
        """Replace the whole state with an untrusted snapshot made by `take_snapshot`.

        Raises MalformedError if it is invalid and UnsupportedFormatError if its format is too new.
        Either leaves the state unchanged. Parts obtained earlier, such as `sessions` or a
        `Consumer`, still refer to the old state. Validation takes 0.5 ms per sealed chunk.
        """
        if not sections:
            raise MalformedError("invalid checkpoint: it has no sections")
        header = parse_snapshot_header(sections[0])
        ledger = Ledger(chunk_rows=self._chunk_rows)
        ledger._load_snapshot(header, sections[1:])
        # The header has one canonical encoding, so this also detects duplicates and wrong order.
        require_consistent_snapshot(
            ledger._encode_snapshot_header() == sections[0], part="header encoding"
        )
        vars(self).update(vars(ledger))

    def _load_snapshot(self, header: SnapshotHeader, sections: Sequence[bytes]) -> None:
        self.format, self.cluster, self.tag = header.format, header.cluster, header.tag
        self.applied_index, self.applied_term = header.applied.index, header.applied.term
        self.log_time_us = header.applied.log_time_us
        self._batch_hash, self.refused = header.accepted.batch_hash, header.accepted.refused
        self.compactable_index = header.compactable.index
        self.compactable_position = header.compactable.position
        self.digests = dict(header.digests)
        self._members.restore(header.members, is_bootstrapped=self.tag is not None)
        self.sessions.restore(header)
        self._definitions.restore(header)
        retry_states = len(sections) - len(header.retry_states)
        letters = retry_states - header.dead_letters.sections
        keys = letters - header.keys.closed_block_count
        require_consistent_snapshot(keys >= 0, part="number of sections")
        self.position_index.restore(header, sections[:keys])
        self.idempotency.restore(header, sections[keys:letters])
        consumers = self.consumers
        self.dead_letters.restore(
            header, sections[letters:retry_states], consumers, self.removed_consumers
        )
        self._retry_states.restore(header, sections[retry_states:], consumers)
        self._time_index.restore(header)
        self._applied_requests.restore(header.applied_requests)
        self.erasures.restore(header.accepted.erased)
        self._rejections.restore(header)
        self.missed.replicated.restore(header)
        self.dropped.restore(header)
        self.handovers.restore(header)
        if header.format < DROPPED_MESSAGES_SINCE:
            self._add_unrecorded_removals(header.format)
        self.ids = MessageIdCodec(header.tag or "", header.accepted.predecessors)


def _require_supported_format(command: BootstrapCluster | UpgradeLogFormat) -> None:
    version = command.format if isinstance(command, BootstrapCluster) else command.version
    if version > FORMAT:
        raise UnsupportedFormatError(
            f"the log requires format {version}, but this version of crowd supports formats "
            f"1-{FORMAT}; upgrade this node"
        )


def _omit_items_at_offsets[T](values: Sequence[T], offsets: Sequence[int]) -> list[T]:
    omitted = set(offsets)
    return [value for offset, value in enumerate(values) if offset not in omitted]


def _message_count_and_bytes_by_route(
    routes: Sequence[RouteId], sizes: Sequence[int], count_by_route: Mapping[RouteId, int]
) -> list[tuple[RouteId, int, int]]:
    if len(count_by_route) == 1:
        return [(routes[0], len(routes), sum(sizes))]
    bytes_by_route = dict.fromkeys(count_by_route, 0)
    for route, size in zip(routes, sizes, strict=True):
        bytes_by_route[route] += size
    return [(route, count, bytes_by_route[route]) for route, count in count_by_route.items()]
