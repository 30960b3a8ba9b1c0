"""The mutation table: each of crowd's safeguards, with the source edit that removes it.

Names start with the defect or invariant, if any (docs/internals/engine-defects.md, guarantees.md).
`old` must occur exactly once in `file`, so a row must be updated when its safeguard moves.

`profile` selects the faults that exercise the safeguard; without it, each seed picks its own.
`test` names a unit test to run instead, if the situation is too rare for any profile.
`alone` explains why removing only this safeguard may go undetected: another one backs it up, or it
affects performance and not correctness.
"""

from __future__ import annotations

from tests.simulation.access_mutations import ACCESS
from tests.simulation.bug_mutations import BUGS
from tests.simulation.definition_mutations import DEFINITIONS
from tests.simulation.delivery_mutations import DELIVERY
from tests.simulation.destination_mutations import DESTINATIONS
from tests.simulation.disaster_mutations import DISASTERS
from tests.simulation.erasure_mutations import ERASED
from tests.simulation.filter_mutations import FILTERS
from tests.simulation.key_mutations import KEYED
from tests.simulation.mutation import Mutation
from tests.simulation.relocation_mutations import RELOCATIONS
from tests.simulation.replay_mutations import REPLAYS
from tests.simulation.retry_now_mutations import RETRY_NOW
from tests.simulation.version_mutations import VERSIONED

MUTATIONS = (
    # --- Replication and commitment (I1, D1 to D3, D10) -------------------------------------------
    Mutation(
        "D1 truncate on every resend", "only a conflicting entry truncates the log",
        "crowd/raft/follower.py",
        "            if local_term == term:\n                continue\n"
        "            if index <= commit_index:\n"
        "                raise _committed_conflict_error(index, term, local_term)\n",
        "            del local_term\n",
    ),
    Mutation(
        "D1 skip the consistency check", "the previous entry's term must match",
        "crowd/raft/follower.py",
        "    if term == prev_term:\n        return 0\n", "    if True:\n        return 0\n",
    ),
    Mutation(
        "D2 commit unmatched entries", "a follower commits only entries that match the leader's",
        "crowd/raft/consensus.py",
        "self._advance_commit_index(min(message.commit_index, matched))",
        "self._advance_commit_index(min(message.commit_index, self._log.last_index))",
    ),
    Mutation(
        "D2 acknowledge unmatched entries", "an acknowledgement covers only matching entries",
        "crowd/raft/consensus.py",
        "acked = min(self._matched, self._log.durable_index)", "acked = self._log.durable_index",
    ),
    Mutation(
        "D3 count responses from old terms", "a response counts only in its own term",
        "crowd/raft/consensus.py",
        "if message.term < self.term or not self.is_leader:\n            return\n        matches",
        "if not self.is_leader:\n            return\n        matches",
        test="tests/unit/raft/test_consensus.py"
        "::test_d3_acknowledgement_from_earlier_term_is_ignored",
    ),
    Mutation(
        "I1 leader ignores its own disk",
        "the leader counts only entries that are durable on its own disk",
        "crowd/raft/consensus.py",
        "durable = min(acked, self._log.durable_index)", "durable = acked",
    ),
    Mutation(
        "I1 follower acknowledges before fsync", "a follower acknowledges only durable entries",
        "crowd/raft/consensus.py",
        "acked = min(self._matched, self._log.durable_index)", "acked = self._matched",
    ),
    Mutation(
        "I1 sole voter commits before fsync", "a sole voter's tick waits for the disk",
        "crowd/raft/consensus.py",
        "if self._is_sole_voter and self._has_unsynced_writes():", "if False:",
        size=1,
    ),
    Mutation(
        "D10 rewind below acknowledged entries",
        "the next index never falls below the acknowledged index", "crowd/raft/replication.py",
        "if message.next_index > progress.acked:", "if True:",
        test="tests/unit/raft/test_consensus.py::test_d10_reset_below_match_index_is_ignored",
    ),
    Mutation(
        "L1 no probing", "one AppendEntries at a time until the logs match",
        "crowd/raft/replication.py",
        "        self.probing = True\n        self.probe_sent = False\n        self.in_flight.clear()",
        "        self.probing = False\n        self.probe_sent = False\n        self.in_flight.clear()",
        test="tests/unit/raft/test_replication.py::test_probe_uses_last_index_reported_by_follower",
    ),
    Mutation(
        "L5 no response to a stale leader", "a message with a stale term is rejected explicitly",
        "crowd/raft/consensus.py",
        "            self._send_append_response(\n                peer, success=False, next_index=self._log.last_index + 1, sent_us=0\n            )\n            return\n",
        "            return\n",
        profile="network",
        test="tests/unit/raft/test_consensus.py"
        "::test_l5_stale_leader_is_rejected_with_current_term",
    ),
    Mutation(
        "L5 no step-down", "a leader without a quorum steps down", "crowd/raft/consensus.py",
        "LEADER_FALLBACK_S: Final = 1.5", "LEADER_FALLBACK_S: Final = 1e9",
        test="tests/unit/raft/test_consensus.py::test_l5_a_leader_without_a_majority_steps_down",
    ),
    Mutation(
        "D17 elect a node with a stale disk",
        "a node that lacks committed entries cannot be elected", "crowd/raft/consensus.py",
        "        if message.last_index < self.known_commit:\n            return False\n", "",
        profile="copies",
        also=(("crowd/raft/consensus.py", "is_behind = self._log.last_index < self.known_commit", "is_behind = False"),),
    ),
    # --- Log time ----------------------------------------------------------------------------------
    Mutation(
        "log time gains a second per entry", "log time advances no faster than real time",
        "crowd/replica/log_clock.py",
        "slew_us = passed_us // SLEW_DIVISOR\n",
        "slew_us = passed_us // SLEW_DIVISOR + 1_000_000\n",
        profile="clocks",
    ),
    Mutation(
        "log time follows the fastest clock", "log time is a time that a majority has reached",
        "crowd/replica/log_clock.py",
        "reached_us = clocks[-majority]", "reached_us = clocks[-1]",
        profile="clocks",
    ),
    Mutation(
        "a lost voter's clock is ignored", "log time covers the downtime from a term's first entry",
        "crowd/replica/log_clock.py", "LOST_PEER_S: Final = 30.0", "LOST_PEER_S: Final = 0.0",
        test="tests/simulation/test_simulation.py::test_log_time_does_not_lag_if_a_voter_fails_before_the_first_entry",
    ),
    Mutation(
        "trust the clock of a late vote", "a vote older than the step-down timeout is ignored",
        "crowd/raft/consensus.py",
        "if self._now() - self._campaigned_s > LEADER_FALLBACK_S:", "if False:",
        test="tests/unit/replica/test_log_time.py::test_late_vote_does_not_leave_log_time_behind",
    ),
    # --- Elections (D8, D14, D15) ----------------------------------------------------------------
    Mutation(
        "a CA rotation causes an election", "a leader has the election timeout to reconnect",
        "crowd/raft/consensus.py", "if not is_expected:", "if True:",
        test="tests/unit/replica/test_engine.py::test_leader_has_the_election_timeout_to_reconnect_in_a_ca_rotation",
    ),
    Mutation(
        "D8 send votes before fsync", "a vote is durable before it is sent",
        "crowd/raft/consensus.py",
        "        if self._log.vote_pending:\n            self._deferred.append",
        "        if False:\n            self._deferred.append",
    ),
    Mutation(
        "D8 lead before fsync", "a candidate's own vote is durable before it leads",
        "crowd/raft/consensus.py",
        "            and not self._log.vote_pending\n            and self._is_majority(1",
        "            and self._is_majority(1",
        profile="disk",
        test="tests/unit/raft/test_consensus.py"
        "::test_d8_candidate_leads_only_when_its_own_vote_is_durable",
    ),
    Mutation(
        "D8 vote twice", "a node votes once per term", "crowd/raft/consensus.py",
        "if self._SyncObj__votedForNodeId not in {None, peer} or self.role", "if self.role",
        profile="network",
    ),
    Mutation(
        "D8 a learner campaigns and votes",
        "a node with a new journal does not vote, since it may have voted before",
        "crowd/raft/consensus.py",
        "        return self._members.is_voter(self.selfNode.id)", "        return True",
        profile="members",
    ),
    Mutation(
        "D8 count a learner's log", "a learner does not count toward a quorum",
        "crowd/raft/consensus.py",
        "if progress is not None and self._members.is_voter(peer) else 0",
        "if progress is not None else 0",
        profile="members",
        test="tests/unit/raft/test_consensus.py"
        "::test_d8_learner_does_not_vote_campaign_or_count_for_quorum",
    ),
    Mutation(
        "Raft 5.4.1 vote for any log",
        "a candidate's log must be at least as up to date as the voter's",
        "crowd/raft/consensus.py",
        "candidate_log = (message.last_term, message.last_index)",
        "candidate_log = (self._log.last_term, self._log.last_index)",
    ),
    Mutation(
        "no snapshot before the first commit",
        "a new leader sends the snapshots that its first commit needs", "crowd/replica/engine.py",
        "        if self.raft.is_leader:  # even", "        if self.is_leading:  # even",
        test="tests/unit/replica/test_snapshots.py::test_new_leader_sends_snapshot_needed_for_its_first_commit",
    ),
    Mutation(
        "D14 vote for any configuration",
        "a candidate's configuration must be at least as new as the voter's",
        "crowd/raft/consensus.py",
        "entitled if message.config_index == own_config else message.config_index > own_config",
        "entitled",
        profile="snapshots",
        test="tests/unit/replica/test_reconfiguration.py"
        "::test_d14_vote_is_refused_to_candidate_with_older_configuration",
    ),
    Mutation(
        "D14 keep votes across a configuration change",
        "votes count only in the configuration in which they were requested",
        "crowd/raft/consensus.py",
        "        campaigned = self.role is Role.CANDIDATE\n", "        campaigned = False\n",
        test="tests/unit/replica/test_reconfiguration.py::"
        "test_d14_configuration_change_discards_collected_votes",
    ),
    Mutation(
        "D14 reject a newer configuration",
        "a voter accepts a candidate whose configuration is newer", "crowd/raft/consensus.py",
        "entitled if message.config_index == own_config else message.config_index > own_config",
        "message.config_index == own_config and entitled",
        profile="members", seeds=300,
    ),
    Mutation(
        "D14 overlapping membership changes",
        "a membership change waits until the previous one is committed", "crowd/raft/consensus.py",
        "return self.is_caught_up_leader and self._is_majority(known)", "return True",
        profile="snapshots",
        test="tests/unit/replica/test_reconfiguration.py"
        "::test_d14_next_change_waits_until_majority_has_previous_one",
    ),
    Mutation(
        "D14 change a stale configuration", "a membership change names its predecessor",
        "crowd/replica/engine.py",
        "return command.after == self.membership.config.index and self.raft.is_config_committed",
        "return True",
        profile="members",
        test="tests/unit/replica/test_reconfiguration.py"
        "::test_d14_next_change_waits_until_majority_has_previous_one",
    ),
    Mutation(
        "D14 promote an empty learner", "a learner catches up before it is promoted",
        "crowd/raft/membership.py",
        "present == member.journal_id or not is_caught_up(member.name)",
        "present == member.journal_id",
        profile="members",
        test="tests/unit/raft/test_membership.py::test_learner_is_promoted_only_when_caught_up",
    ),
    Mutation(
        "D15 count duplicate votes", "each voter is counted once", "crowd/raft/consensus.py",
        "self._votes.add(peer)  # D15", "self._votes.add(f'{peer}{self._now()}')  # D15",
        test="tests/unit/raft/test_consensus.py::test_d15_duplicate_votes_count_once",
    ),
    Mutation(
        "L5 no pre-vote", "a candidate runs a pre-vote first", "crowd/raft/consensus.py",
        "if self._is_sole_voter or self._SyncObj__transferInProgress:", "if True:",
        test="tests/unit/raft/test_consensus.py::test_l5_campaign_requires_prevote_majority",
    ),
    Mutation(
        "bootstrap without all members",
        "bootstrap waits until all members are connected and empty", "crowd/raft/membership.py",
        "self._newest.members or self._empty != others or", "self._newest.members or",
        profile="bootstrap",
    ),
    Mutation(
        "any member bootstraps", "only one member bootstraps the cluster",
        "crowd/raft/membership.py",
        " or self._name > min({*others, self._name}):", ":",
        profile="bootstrap",
        test="tests/unit/raft/test_membership.py"
        "::test_only_lowest_name_bootstraps_and_only_when_all_are_empty",
    ),
    # --- Leader lease and delivery (I4) ------------------------------------------------------------
    Mutation(
        "lease never expires", "delivery requires a quorum's response within the last 0.5 s",
        "crowd/replica/delivery_lease.py",
        " and now_s < self._expires_s\n", "\n",
    ),
    Mutation(
        "lease starts on arrival",
        "the lease starts when the request was sent, not when the response arrived",
        "crowd/raft/replication.py",
        "progress.sent_us = max(progress.sent_us, message.sent_us)",
        "progress.sent_us = int(self._now() * 1e6)",
        profile="paused", seeds=300,
    ),
    Mutation(
        "lease outlasts a transfer", "a leader stops delivering before it asks another to lead",
        "crowd/replica/delivery_lease.py", "and not replica.is_transferring", "",
        test="tests/unit/replica/test_lease_transfer.py::test_lease_ends_when_the_transfer_starts",
    ),
    Mutation(
        "no wait for the previous lease",
        "a new leader waits until the previous leader's lease expires",
        "crowd/replica/delivery_lease.py",
        " and now_s - replica.raft.leader_since_s >= NEW_LEADER_WAIT_S", "",
        profile="deposed",
        test="tests/unit/replica/test_engine.py"
        "::test_i4_new_leader_waits_for_previous_lease_to_expire",
    ),
    Mutation(
        "deliver after requesting a transfer",
        "a leader stops delivering on a leadership transfer, since its successor starts at once",
        "crowd/replica/engine.py",
        "            if requested and self.raft.is_leader:", "            if False:",
        profile="members",
        test="tests/unit/replica/test_engine.py::test_i4_leader_steps_down_after_failed_transfer",
    ),
    Mutation(
        "deliver before applying", "a new leader applies all earlier entries before it delivers",
        "crowd/raft/consensus.py",
        "return self.is_leader and self.applied_index >= self._SyncObj__noopIDx",
        "return self.is_leader",
    ),
    # --- Proposals (I2) -------------------------------------------------------------------------------
    Mutation(
        "I2 accept a batch twice", "each batch number is accepted once", "crowd/ledger/sessions.py",
        "return self.is_open and batch_number >= self.low and batch_number not in self.accepted",
        "return self.is_open and batch_number >= self.low",
    ),
    Mutation(
        "I2 accept below the low watermark", "a batch number that is no longer tracked is rejected",
        "crowd/ledger/sessions.py",
        "return self.is_open and batch_number >= self.low and batch_number not in self.accepted",
        "return self.is_open and batch_number not in self.accepted",
        profile="low-disk",
        test="tests/unit/ledger/test_ledger.py"
        "::test_proposal_below_the_low_mark_is_rejected_and_forgotten",
    ),
    Mutation(
        "I2 accept from a closed session", "a closed session's batches are rejected",
        "crowd/ledger/sessions.py",
        "return self.is_open and batch_number >= self.low and batch_number not in self.accepted",
        "return batch_number >= self.low and batch_number not in self.accepted",
        profile="nodes",
        test="tests/unit/ledger/test_ledger.py"
        "::test_a_newer_session_closes_the_older_and_late_proposals_are_refused",
    ),
    Mutation(
        "I2 low watermark too high", "a session's low watermark does not pass a batch in flight",
        "crowd/replica/proposer.py",
        "low = min(self._in_flight, default=self._number)", "low = self._number",
        profile="low-disk",
        test="tests/unit/replica/test_proposer.py::test_low_is_oldest_pending_proposal_number",
    ),
    Mutation(
        "report an unknown outcome as a failure", "a proposal that was sent may have been stored",
        "crowd/replica/proposer.py",
        "            if batch.was_sent:\n", "            if False:\n",
    ),
    Mutation(
        "propose a rejected message",
        "a message that was reported as not stored is removed from its batch",
        "crowd/replica/proposer.py",
        "        elif batch.notified and not batch.was_sent:\n            batch.drop_timed_out_messages()\n",
        "",
    ),
    Mutation(
        "no proposal deadlines", "every producer gets a response in time",
        "crowd/replica/proposer.py",
        "            self._time_out_requests_in_proposal(number, now, detail",
        "            self._time_out_requests_in_proposal(number, 0.0, detail",
    ),
    Mutation(
        "no immediate resend", "an unconfirmed proposal is resent at once",
        "crowd/replica/proposer.py",
        '            batch.sent_s = float("-inf")\n', "            pass\n",
        test="tests/unit/replica/test_proposer.py"
        "::test_proposals_are_resent_immediately_to_new_leader",
    ),
    Mutation(
        "interleave a message with chunks", "a peer message arrives intact",
        "crowd/peers/connection.py",
        "if self._queue or self._paused or len(frame)", "if self._paused or len(frame)",
        test="tests/unit/peers/test_transport.py::"
        "test_send_from_liveness_callback_does_not_interleave_with_chunks",
    ),
    # --- Proposal buffer -----------------------------------------------------------------------------
    Mutation(
        "never flush buffered proposals", "buffered proposals are appended to the log",
        "crowd/raft/consensus.py",
        "            if is_in_flight and not is_due:\n", "            if True:\n",
    ),
    Mutation(
        "buffer while entries are in flight", "buffered proposals do not wait for a slow disk",
        "crowd/raft/consensus.py",
        "            if is_in_flight and not is_due:\n", "            if is_in_flight:\n",
        test="tests/unit/raft/test_consensus.py"
        "::test_batch_is_appended_after_timeout_despite_slow_disk",
    ),
    Mutation(
        "append only the first buffered proposal", "all buffered proposals are appended",
        "crowd/raft/consensus.py",
        "            for entry in buffered:\n", "            for entry in buffered[:1]:\n",
    ),
    Mutation(
        "append proposals as a follower", "a follower does not append buffered proposals",
        "crowd/raft/consensus.py",
        "        if buffered and self.is_leader:\n", "        if buffered:\n",
        profile="deposed",
    ),
    Mutation(
        "keep buffered proposals for a later term",
        "buffered proposals are dropped when leadership is lost", "crowd/raft/consensus.py",
        "        buffered.clear()  # a former",
        "        if self.is_leader:\n            buffered.clear()  # a former",
        profile="deposed",
        test="tests/unit/raft/test_consensus.py::test_batched_proposals_are_dropped_on_step_down",
    ),
    Mutation(
        "apply the cached proposal unchecked", "the applied command is the one in the entry",
        "crowd/replica/applier.py",
        "if self.unapplied_commands and self.unapplied_commands[0][0] == body:",
        "if self.unapplied_commands:",
    ),
    Mutation(
        "keep proposals of an earlier term",
        "the cache of unapplied commands is cleared when the term ends", "crowd/replica/applier.py",
        "        self.unapplied_commands.clear()\n", "",
        profile="deposed",
    ),
    Mutation(
        "deliver from the wrong cached entry", "a message is read from the requested entry",
        "crowd/replica/message_reader.py",
        "        if log_index == cached_index:\n", "        if cached_index:\n",
    ),
    Mutation(
        "transfer leadership with buffered proposals", "the successor has every proposal",
        "crowd/replica/engine.py",
        "return not raft.buffered_proposal_count and raft.applied_index",
        "return raft.applied_index",
        profile="nodes",
        test="tests/unit/replica/test_engine.py::test_leadership_transfer_waits_for_last_proposals",
    ),
    Mutation(
        "single node stops at once",
        "a single-node cluster logs its last proposals before it stops", "crowd/replica/engine.py",
        "            await self._wait_until_proposals_applied()\n", "",
        test="tests/unit/replica/test_engine.py::test_single_node_persists_final_proposals_before_stopping",
    ),
    # --- The journal (I1, I8, D6 to D9) -----------------------------------------------------------------
    Mutation(
        "no fsync of a batch", "an acknowledged entry is durable",
        "crowd/storage/journal/appender.py",
        "        self._file.sync()\n        self._is_truncated = False\n",
        "        self._is_truncated = False\n",
    ),
    Mutation(
        "no fsync of a new segment", "a segment's data is durable before it is renamed",
        "crowd/storage/journal/preallocation.py",
        "        file.sync()\n        self._filesystem.rename", "        self._filesystem.rename",
        profile="nodes", seeds=300,
    ),
    Mutation(
        "no fsync of the directory",
        "a segment's name is durable before its entries are acknowledged",
        "crowd/storage/journal/appender.py",
        "        self._filesystem.sync_directory(self._directory)\n"
        "        # Durable before a batch",
        "        # Durable before a batch",
        profile="nodes",
    ),
    Mutation(
        "one fsync for both metadata slots", "one metadata slot is intact at all times",
        "crowd/storage/journal/metadata_file.py",
        "            self.file.sync()\n        self.metadata",
        "        self.file.sync()\n"
        "        self.metadata",
        profile="torn", seeds=300,
    ),
    Mutation(
        "no fsync of the metadata file", "a vote is durable",
        "crowd/storage/journal/metadata_file.py",
        "            self.file.sync()\n        self.metadata",
        "            pass\n        self.metadata",
    ),
    Mutation(
        "read metadata from the page cache", "metadata is read from the disk",
        "crowd/storage/journal/metadata_file.py",
        "    file.sync()\n    file.drop_page_cache()\n", "",
        profile="sync-failures",
        test="tests/unit/storage/journal/test_journal.py"
        "::test_startup_rewrites_both_vote_copies_after_failed_sync",
    ),
    Mutation(
        "trust unsynced data after a crash", "recovery syncs a segment before it reads it",
        "crowd/storage/journal/recovery.py",
        "                file.sync()\n                file.drop_page_cache()\n",
        "                file.drop_page_cache()\n",
        profile="torn", seeds=300,
    ),
    Mutation(
        "trust the page cache after a failed fsync", "recovery reads the disk, not the page cache",
        "crowd/storage/journal/recovery.py",
        "                file.sync()\n                file.drop_page_cache()\n",
        "                file.sync()\n",
        profile="sync-failures", seeds=300,
    ),
    Mutation(
        "take a shortened segment for a torn write", "a node that lost entries does not vote",
        "crowd/storage/journal/recovery.py",
        "        if size_bytes < marked_bytes and not ends_in_unused_space:\n", "        if False:\n",
        profile="truncated", seeds=30,
    ),
    Mutation(
        "length marker stays low after a rollback", "the marker covers every acknowledged batch",
        "crowd/storage/journal/appender.py",
        "        if exceeds_marker:\n", "        if False:\n",
        profile="truncated", seeds=100,
    ),
    Mutation(
        "length marker stays high in a rollback", "a node restarts after a full disk",
        "crowd/storage/journal/appender.py",
        "            self._mark_length(start)\n", "",
        profile="no-space", seeds=30,
    ),
    Mutation(
        "no shutdown marker", "a node whose log was zeroed while it was stopped does not vote",
        "crowd/storage/journal/journal.py",
        "                self._appender.mark_shutdown()\n", "",
        profile="truncated", seeds=30,
    ),
    Mutation(
        "no fsync of a removed length marker", "a rollback on a full disk is not corruption",
        "crowd/storage/journal/length_marker.py",
        "        filesystem.sync_directory(directory)\n", "",
        test="tests/unit/storage/journal/test_length_marker.py"
        "::test_rollback_on_full_disk_is_not_corruption",
    ),
    Mutation(
        "no fsync of a truncated tail", "a truncation is durable before the next append",
        "crowd/storage/journal/opening.py",
        '        file.sync()\n        _log.warn(\n            "{directory}: truncated a torn write',
        '        _log.warn(\n            "{directory}: truncated a torn write',
        profile="torn",
        test="tests/unit/storage/journal/test_crash.py::test_torn_tail_is_truncated_durably",
    ),
    Mutation(
        "durable index survives a truncation", "a truncation lowers the durable index",
        "crowd/storage/journal/journal.py",
        "        self.durable_index = min(self.durable_index, last_kept)\n", "",
        profile="network",
    ),
    Mutation(
        "write in flight survives a truncation",
        "a write in flight makes only the remaining entries durable",
        "crowd/storage/journal/journal.py",
        "        self._flight_limit = min(self._flight_limit, last_kept)\n", "",
        profile="deposed", seeds=300,
        test="tests/unit/storage/journal/test_journal.py"
        "::test_entries_truncated_during_write_do_not_become_durable",
    ),
    Mutation(
        "I8 ignore a failed write", "a failed write stops the node",
        "crowd/storage/journal/journal.py",
        '        self._log.critical("log storage failed: {error}", error=error)\n'
        "        self.on_fatal(error)\n",
        "",
        profile="disk",
    ),
    Mutation(
        "I8 retry a failed fsync", "a failed fsync is never retried",
        "crowd/storage/journal/appender.py",
        "        self.failed = True\n        return StorageFailedError(",
        "        return StorageFailedError(",
        profile="disk",
        test="tests/unit/storage/journal/test_journal.py::test_i8_io_error_is_fatal",
    ),
    Mutation(
        "D7 commit past the end of the log", "the recovered commit index is within the log",
        "crowd/storage/journal/recovery.py",
        "    found.commit_index = min(found.commit_index, found.tail.next_index - 1)\n", "",
        profile="corruption",
        test="tests/unit/storage/journal/test_journal.py"
        "::test_commit_index_is_persisted_with_next_batch_or_within_one_second",
    ),
    Mutation(
        "D9 no batch checksums", "every batch is verified against its checksum",
        "crowd/storage/journal/format.py",
        "    if crc32c(checksum_seed, data[offset + _BATCH_PREFIX_BYTES : end]) != stored:", "    if False:",
        profile="corruption", seeds=300,
    ),
    Mutation(
        "D9 no record checksums", "every record is verified against its checksum",
        "crowd/storage/journal/format.py",
        "    if len(data) < end or crc32c(checksum_seed, data[offset + _CRC.size : end]) != stored:",
        "    if len(data) < end:",
        profile="disk",
    ),
    # --- Checkpoints and snapshots (I3, D4, D5, D10, D11) --------------------------------------------------
    Mutation(
        "I7 no checkpoint on low disk space",
        "low disk space forces checkpoints even if the log does not grow",
        "crowd/replica/housekeeper.py",
        "is_full = replica.backpressure.is_disk_full\n", "is_full = False\n",
    ),
    Mutation(
        "I7 no release on an idle log",
        "on low disk space the leader appends entries so that compaction proceeds",
        "crowd/replica/housekeeper.py",
        " or compaction.noop_if_due()",
        "",
    ),
    Mutation(
        "I7 only one release on low disk space",
        "releases continue until every node has a released checkpoint",
        "crowd/storage/compaction.py",
        "and (target_index is None or ledger.compactable_index < target_index)",
        "and target_index is None",
        test="tests/unit/replica/test_compaction.py::"
        "test_low_disk_forces_checkpoints_until_every_node_can_compact",
    ),
    Mutation(
        "release pending messages", "neither the leader nor the ledger releases a pending message",
        "crowd/storage/compaction.py",
        "if checkpoint.last_position <= lowest and self._is_past_retention(checkpoint):",
        "if self._is_past_retention(checkpoint):",
        profile="backlog",
        also=(
            ("crowd/ledger/ledger.py", "if through <= self.lowest_delivery_watermark or", "if True or"),
        ),
    ),
    Mutation(
        "checkpoint before its entries are durable",
        "the log is durable up to a checkpoint's index", "crowd/storage/checkpoints/writer.py",
        "if not self._written or self._renaming or not self._is_log_durable():",
        "if not self._written or self._renaming:",
        profile="torn", seeds=300,
        test="tests/unit/storage/checkpoints/test_store.py"
        "::test_checkpoint_waits_until_log_is_durable",
    ),
    Mutation(
        "no fsync of a checkpoint", "a checkpoint's data is durable before it is renamed",
        "crowd/storage/checkpoints/files.py",
        "            sync_file(file)\n        except OSError", "        except OSError",
        profile="nodes", seeds=300,
        test="tests/unit/storage/checkpoints/test_crash.py"
        "::test_power_loss_at_each_step_loses_nothing",
    ),
    Mutation(
        "no fsync of a checkpoint's name",
        "a checkpoint's name is durable before the log is compacted",
        "crowd/storage/checkpoints/files.py",
        "        self.filesystem.sync_directory(self.directory)\n        return None",
        "        return None",
        profile="torn", seeds=300,
        test="tests/unit/storage/checkpoints/test_crash.py"
        "::test_power_loss_at_each_step_loses_nothing",
    ),
    Mutation(
        "no fsync of the base checkpoint's name",
        "the base checkpoint is durable before the log is compacted",
        "crowd/storage/checkpoints/files.py",
        "        self.filesystem.rename(self.path(index, old_file_suffix), self.path(index, BASE_SUFFIX))\n",
        "        self.filesystem.rename(self.path(index, old_file_suffix), self.path(index, BASE_SUFFIX))\n"
        "        return\n",
        profile="torn",
        test="tests/unit/storage/checkpoints/test_crash.py"
        "::test_power_loss_at_each_step_loses_nothing",
    ),
    Mutation(
        "D11 trust a received snapshot",
        "a complete snapshot is verified against the sender's digest",
        "crowd/storage/checkpoints/receiver.py",
        "if (result.digest, result.size_bytes) != (self.digest, self.total_bytes):", "if False:",
        profile="snapshots",
        test="tests/unit/storage/checkpoints/test_store.py"
        "::test_corrupt_or_foreign_received_checkpoint_is_rejected_and_removed",
    ),
    Mutation(
        "D10 accept a stale snapshot", "a snapshot must be ahead of the ledger",
        "crowd/replica/peer_dispatcher.py",
        "is_needed = chunk.index > raft.applied_index and ", "is_needed = ",
        profile="snapshots",
        test="tests/unit/replica/test_snapshots.py"
        "::test_d10_snapshot_older_than_applied_index_is_ignored",
    ),
    Mutation(
        "D5 install before the log is reset",
        "the log's reset is durable before a snapshot is installed",
        "crowd/replica/snapshot_installer.py",
        "if snapshot is not None and self._replica.journal.durable_index >= snapshot.index:",
        "if snapshot is not None:",
        profile="snapshots",
        test="tests/unit/replica/test_snapshots.py"
        "::test_d5_snapshot_becomes_the_base_only_when_the_log_reset_is_durable",
    ),
    Mutation(
        "campaign with a corrupt entry", "a node with a corrupt entry does not lead",
        "crowd/replica/engine.py",
        "return is_disk_healthy and not self.repairs.corrupt_entry_count", "return is_disk_healthy",
        profile="corruption", seeds=300,
        test="tests/unit/replica/test_peer_repair.py"
        "::test_d9_no_node_campaigns_while_each_has_a_corrupt_entry",
    ),
    Mutation(
        "depose the sender of a large message", "a transfer in progress counts as peer activity",
        "crowd/replica/peer_dispatcher.py",
        "lambda: replica.raft.record_peer_activity(peer)", "lambda: None",
        profile="low-bandwidth", seeds=20,
    ),
    Mutation(
        "exit on a bad sector", "an unreadable block is treated as corruption",
        "crowd/storage/journal/sectors.py",
        "UNREADABLE: Final = (errno.EIO, errno.ENODATA, errno.EBADMSG)", "UNREADABLE: Final = ()",
        profile="corruption", seeds=100,
    ),
    Mutation(
        "no fsync of a rolled-back write", "a write that failed with ENOSPC does not reappear",
        "crowd/storage/journal/appender.py",
        "        if self._file is not None and self._is_truncated:\n", "        if False:\n",
        profile="no-space", seeds=300,
    ),
    Mutation(
        "survive an internal I/O error", "an unexpected result from the I/O thread stops the node",
        "crowd/storage/journal/stall_detector.py",
        '            self._log.failure("internal error while handling the result of {work}", work=work)\n',
        "            return\n",
        profile="sync-failures", seeds=20,
    ),
    Mutation(
        "lead with a stalled disk", "a leader whose disk stalls steps down",
        "crowd/replica/housekeeper.py",
        "if self._slow_disk.should_step_down(replica.journal.durable_index, quorum_index):",
        "if False:",
        profile="hung-disk", seeds=20,
    ),
    Mutation(
        "never repair", "a corrupt entry is fetched from a peer",
        "crowd/storage/repair/peer_repair.py",
        '        self._requested_s[error.index] = float("-inf")\n        self.send_due_requests()\n',
        "        return\n",
        profile="corruption", seeds=300,
    ),
    *DELIVERY,
    *KEYED,
    *VERSIONED,
    *ERASED,
    *REPLAYS,
    *FILTERS,
    *RELOCATIONS,
    *RETRY_NOW,
    *DESTINATIONS,
    *DEFINITIONS,
    *BUGS,
    *ACCESS,
    *DISASTERS,
)  # fmt: skip
