"""Mutations of message erasure. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

ERASED = (
    Mutation(
        "never sweep the log", "erased messages are removed from the log",
        "crowd/storage/erasure.py",
        "            self._queue += erasures\n", "",
        profile="erased", seeds=40,
    ),
    Mutation(
        "erase without a redo file on a full disk", "a crash during an erasure tears no record",
        "crowd/storage/journal/rewrite.py",
        'raise NoSpaceError(f"no disk space for a redo file of {len(rest):,} bytes") from error', "return",
        test="tests/unit/storage/journal/test_overwrite.py::test_crash_during_an_erasure_on_a_full_disk_tears_no_record",
    ),
    Mutation(
        "replace a redo file that is still needed", "an overwrite that ran out of space is finished",
        "crowd/storage/journal/rewrite.py", "            finish_interrupted_erasure(filesystem, directory)\n", "            pass\n",
        test="tests/unit/storage/journal/test_overwrite.py"
        "::test_overwrite_that_ran_out_of_space_is_finished_before_its_redo_file_is_replaced",
    ),
    Mutation(
        "erasure waits for compaction's space", "the redo file borrows the spare segment's",
        "crowd/storage/journal/preallocation.py", "file.truncate(kept_bytes)", "pass",
        test="tests/unit/storage/journal/test_overwrite.py::test_redo_file_borrows_the_spare_segments_space",
    ),
    Mutation(
        "erasure skips the record that it tore", "it writes that record again",
        "crowd/storage/erasure.py", "and redacted[1] == error.index:", "and False:",
        test="tests/unit/storage/journal/test_overwrite.py::test_eraser_completes_a_record_that_a_full_disk_has_torn",
    ),
    Mutation(
        "erase only the original", "a re-proposed batch is erased too", "crowd/storage/erasure.py",
        "        return own | duplicates\n", "        return own\n",
        profile="erased", seeds=200,
    ),
    Mutation(
        "checkpoint before the erasure completes", "a restart resumes an unfinished erasure",
        "crowd/storage/erasure.py",
        "return is_done and all(each.last_index > index for each in self._queue)", "return True",
        test="tests/unit/replica/test_erasure.py::test_checkpoint_does_not_cover_unfinished_erasure",
    ),
    Mutation(
        "checkpoint between merged erasures", "a restart resumes every erasure of a pass",
        "crowd/storage/erasure.py", "log_pass.first_request_index > index", "log_pass.last_index > index",
        test="tests/unit/replica/test_erasure.py"
        "::test_checkpoint_does_not_cover_an_erasure_that_shares_its_pass_with_a_later_one",
    ),
    Mutation(
        "checkpoint with unexplained tombstones",
        "no checkpoint is taken between a tombstone and its EraseMessages entry",
        "crowd/ledger/queries.py",
        "        return self.erasures.is_state_same_as_on_other_nodes and not self.dead_letters.blank_count\n",
        "        return True\n",
        profile="erased", seeds=200,
    ),
    Mutation(
        "message hash survives an erasure", "an erasure resets the message hash",
        "crowd/ledger/ledger.py",
        "        self._batch_hash = hashlib.sha256(pack([self.applied_index, positions])).digest()\n",
        "",
        profile="erased", seeds=200,
    ),
    Mutation(
        "letters survive an erasure", "the letters of erased messages are purged",
        "crowd/ledger/ledger.py",
        "self.dead_letters.purge_by_position(positions)", "()",
        profile="erased", seeds=200,
    ),
    Mutation(
        "a late dead letter survives an erasure", "a redelivery that fails after an erasure leaves no copy",
        "crowd/ledger/erasures.py", " or may_be_erased(each.position)", "",
        test="tests/unit/replica/test_blank_dead_letters.py"
        "::test_replay_that_fails_after_the_erasure_of_its_dead_letter_leaves_no_copy",
    ),
    Mutation(
        "a checkpoint copies an erased duplicate", "no checkpoint ends at an entry that awaits erasure",
        "crowd/storage/compaction.py", "if self.is_awaiting_erasure(index):", "if False:",
        test="tests/unit/replica/test_erasure.py::test_checkpoint_does_not_copy_a_late_duplicate_of_an_erased_message",
    ),
    Mutation(
        "a failed redelivery is blanked", "only a payload that the ledger ignores is blanked without an erasure",
        "crowd/ledger/ledger.py", "            and not self.dead_letters.has_message_of_any_consumer(position)\n", "",
        profile="letters", seeds=200,
    ),
    Mutation(
        "a new consumer gets erased messages", "erased messages are settled for new consumers",
        "crowd/ledger/ledger.py",
        "            consumer.skip_ranges(self.erasures.positions)\n", "            pass\n",
        profile="erased", seeds=300,
    ),
    Mutation(
        "a repair brings back erased data", "a repaired entry is swept again",
        "crowd/replica/engine.py",
        "        if index <= self.ledger.applied_index:\n", "        if False:\n",
        profile="erased", seeds=500,
        test="tests/unit/replica/test_erasure.py"
        "::test_entry_repaired_from_a_copy_that_predates_its_erasure_is_erased_again",
    ),
    Mutation(
        "attempt erased messages", "an erasure also covers messages that a pipeline has loaded",
        "crowd/ledger/consumers.py",
        "            if self.settled_count > before:\n", "            if False:\n",
        profile="erased", seeds=100,
        test="tests/unit/delivery/test_dispatcher.py"
        "::test_messages_erased_after_they_were_loaded_are_not_attempted",
    ),
    Mutation(
        "blank and replicate other dead letters",
        "an erasure spares other dead letters, and released entries are not replicated",
        "crowd/storage/erasure.py",
        "            value = erase_payloads_in_command(value, erased)\n",
        "            value = erase_payloads_in_command(\n"
        "                value, range(1 << 62) if index < self._erase_all_below_index else erased\n"
        "            )\n",
        profile="combined", seeds=20,
        also=((
            "crowd/raft/replication.py",
            "max(self._log.first_index, self._host.snapshot_index())", "self._log.first_index",
        ),),
    ),
    Mutation(
        "reset the log within its segment", "entries that a snapshot replaces leave the disk",
        "crowd/storage/journal/appender.py",
        "        elif truncation and truncation.kind is RecordKind.RESET:\n", "        elif False:\n",
        test="tests/unit/replica/test_erasure_by_snapshot.py"
        "::test_member_that_skips_an_erasure_by_snapshot_deletes_its_old_log",
    ),
    Mutation(
        "keep a matching log below a snapshot", "entries that a snapshot covers leave the disk",
        "crowd/storage/journal/journal.py",
        "        if index <= self.first_index:\n            return\n", "        return\n",
        test="tests/unit/replica/test_erasure_by_snapshot.py"
        "::test_matching_log_keeps_only_the_entries_from_the_snapshot_on",
    ),
    Mutation(
        "keep a replay's search text", "the search text is erased when its replay ends",
        "crowd/ledger/erasures.py",
        "                self._queue_search_text_erasure(each, each)\n", "                pass\n",
        profile="replays", seeds=100,
    ),
)  # fmt: skip
