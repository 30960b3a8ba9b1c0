"""Mutations of filters. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_FILTERS = "tests/unit/delivery/test_filters.py::"
SCANNER = "crowd/delivery/filter_scanner.py"
FILTERS = (
    Mutation(
        "filter: the queue overtakes the scanner", "only examined messages are queued",
        SCANNER, "if p <= self._cursor and p not in self._uncommitted]", "if p not in self._uncommitted]",
        test=OF_FILTERS + "test_queue_does_not_overtake_the_scanner",
    ),
    Mutation(
        "filter: an uncommitted result is sent", "a filtered message is never queued",
        SCANNER, "        self._uncommitted.update(excluded)\n", "",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: one settled position proves a commit", "a proposal is applied once all of it is settled",
        SCANNER, "self._are_all_removed_from_backlog(self._proposed[0])",
        "self._ledger.is_done_with_message(self._consumer, self._proposed[0][-1])",
        test=OF_FILTERS + "test_erasing_one_filtered_message_does_not_release_the_uncommitted_others",
    ),
    Mutation(
        "filter: an unreadable body is dropped", "an unreadable body becomes a dead letter",
        SCANNER, "position\n            return False\n", "position\n            return True\n",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: an unreadable body is sent", "an unreadable body becomes a dead letter",
        SCANNER, "            self._last_unreadable = position\n", "",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: dead letters bypass it", "a replayed dead letter must pass the filter",
        SCANNER, "if is_dead_letter or position <= self._last_unreadable:", "if position <= self._last_unreadable:",
        test=OF_FILTERS + "test_replayed_dead_letter_that_the_filter_excludes_is_kept_and_not_sent",
    ),
    Mutation(
        "filter: a change is ignored", "a changed filter replaces the pipeline",
        "crowd/delivery/pipeline.py",
        "        is_same = is_same and message_filter_of(definition) == message_filter_of(old)\n", "",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: a paused consumer is not scanned", "filtered messages leave a stopped consumer's backlog",
        SCANNER, "        if not self._has_more or len(",
        "        if self._ledger.consumers[self._consumer].paused or not self._has_more or len(",
        test=OF_FILTERS + "test_filtered_messages_leave_the_backlog_of_a_stopped_consumer",
    ),
    Mutation(
        "filter: reported as delivered", "the ledger records filtered positions",
        "crowd/ledger/consumers.py", "                    self.filtered.add_range(a, b)\n", "",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: a checkpoint forgets it", "filtered positions are part of a checkpoint",
        "crowd/ledger/consumers.py", "            *self.filtered.snapshot_state(),\n", "",
        test=OF_FILTERS + "test_filtered_positions_are_limited_and_survive_a_checkpoint",
    ),
)  # fmt: skip
