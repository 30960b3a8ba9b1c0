"""Mutations of filters. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_FILTERS = "tests/unit/delivery/test_filters.py::"
OF_WORK = "tests/unit/delivery/test_work_limit.py::"
OF_CHARSET = "tests/unit/delivery/test_default_charset.py::"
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
        SCANNER, "self._are_settled(self._proposed[0])",
        "self._ledger.is_settled(self._consumer, self._proposed[0][-1])",
        test=OF_FILTERS + "test_erasing_one_filtered_message_does_not_release_the_uncommitted_others",
    ),
    Mutation(
        "filter: an unreadable body is dropped", "an unreadable body becomes a dead letter",
        SCANNER, "_through = position\n        return None\n", "_through = position\n        return self._reader.decode(position, stored)\n",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: an unreadable body is sent", "an unreadable body becomes a dead letter",
        SCANNER, "        self._recheck_through = position\n", "",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: dead letters bypass it", "a replayed dead letter must pass the filter",
        SCANNER, "if always or is_dead_letter or position", "if always or position",
        test=OF_FILTERS + "test_replayed_dead_letter_that_the_filter_excludes_is_kept_and_not_sent",
    ),
    Mutation(
        "work: each use has a budget", "the uses of one attempt share one budget",
        "crowd/model/decode_cache.py", "        self._is_shared = True\n", "",
        test=OF_WORK + "test_filter_key_and_transform_share_one_budget",
    ),
    Mutation(
        "work: no pause after a key", "the reactor runs between a long key read and the attempt",
        "crowd/delivery/backlog_loader.py", "        self.had_long_poll |= reader.has_read_keys_for_long\n", "",
        test=OF_WORK + "test_reactor_runs_between_an_expensive_key_and_the_attempt",
    ),
    Mutation(
        "filter: a change is ignored", "a changed filter replaces the pipeline",
        "crowd/delivery/pipeline.py",
        "        is_same = is_same and settings.message_filter == old.message_filter\n", "",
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
        "crowd/ledger/consumers.py", "self.filtered.snapshot_state()", "[]",
        test=OF_FILTERS + "test_filtered_positions_are_limited_and_survive_a_checkpoint",
    ),
    Mutation(
        "filter: a change destroys the backlog", "a message that passed its filter is never dropped",
        SCANNER, "if self._was_excluded_at_acceptance(position, message, view, former) and", "if",
        profile="filters", seeds=30,
    ),
    Mutation(
        "filter: a checkpoint forgets earlier ones", "earlier filters are part of a checkpoint",
        "crowd/ledger/consumers.py", "self.filter_history.snapshot_state(),", "[],",
        test=OF_FILTERS + "test_only_the_filter_in_force_at_acceptance_drops_a_message",
    ),
    Mutation(
        "filter: a change does not raise the format", "earlier filters are replicated if possible",
        "crowd/replica/format_version.py", "if can_upgrade or consumer.backlog:", "if consumer.backlog:",
        test="tests/unit/replica/test_format_version.py::test_changed_filter_raises_the_format_if_it_can",
    ),
    Mutation(
        "filter: the oldest history is dropped", "a forgotten filter counts as none",
        "crowd/ledger/filter_history.py", "earlier[:2] = [(earlier[1][0], NO_FILTER)]", "del earlier[0]",
        test=OF_FILTERS + "test_many_changes_of_a_filter_use_limited_state_and_drop_nothing",
    ),
    Mutation(
        "filter: a key on an array is absent", "a selector that cannot be applied drops nothing",
        "crowd/model/json_document.py", "if index is None and members:", "if False:",
        test=OF_FILTERS + "test_grouped_events_are_kept_until_the_filter_has_a_star_step",
    ),
    Mutation(
        "exclude: another provider's array is withheld", "an exclusion passes a body without its key",
        "crowd/model/message_filter.py", "if is_exclusion and not view", "if False and not view",
        profile="filters", seeds=10,
    ),
    Mutation(
        "exclude: grouped events leak", "an exclusion withholds an unreadable body that has its key",
        "crowd/model/message_filter.py", " and not view.may_have_value(condition.selector):", ":",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: an array without the key is dropped", "only an exclusion takes a missing key for false",
        "crowd/model/message_filter.py", "if is_exclusion and not view", "if not view",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: an unsplit batch is dropped", "a batch with a matching event is kept",
        "crowd/model/message_filter.py", "_unsplit_batch_error(self.only, failed, view)", "None",
        profile="filters", seeds=10,
    ),
    Mutation(
        "filter: an envelope's field decides", "a batch with a matching event is kept",
        "crowd/model/message_filter.py", " and not any(_is_absent(each, view) for each in others)", "",
        test="tests/unit/model/test_message_filter.py"
        "::test_batch_is_kept_although_its_envelope_shares_a_field_with_its_events",
    ),
    Mutation(
        "filter: a form sent with GET is dropped", "a message with its form field in the query is kept",
        "crowd/model/message_filter.py", "_form_in_query_error(self.only, view)", "None",
        test="tests/unit/model/test_message_filter.py::test_message_with_its_form_field_in_the_query_is_kept",
    ),
    Mutation(
        "exclude: a form sent with GET leaks", "a message with its form field in the query is kept",
        "crowd/model/message_filter.py", "_form_in_query_error(self.unless, view, is_exclusion=True)", "None",
        test="tests/unit/model/test_message_filter.py::test_message_with_its_form_field_in_the_query_is_kept",
    ),
    Mutation(
        "charset: consumers share one view", "each consumer reads text in its own default charset",
        "crowd/delivery/message_reader.py", "key = position, default_charset", "key = position, None",
        profile="filters", seeds=10,
    ),
    Mutation(
        "charset: a change keeps the pipeline", "a changed charset applies the filter again",
        "crowd/delivery/pipeline.py",
        "        is_same = is_same and settings.default_charset == old.default_charset\n", "",
        test=OF_CHARSET + "test_changed_charset_drops_no_message_that_passed_the_filter",
    ),
    Mutation(
        "charset: a change destroys the backlog", "a changed charset is a changed filter",
        "crowd/ledger/filter_history.py", "return len(charsets) > 1 and", "return False and",
        test=OF_CHARSET + "test_changed_charset_drops_no_message_that_passed_the_filter",
    ),
    Mutation(
        "charset: an earlier filter uses the new one", "a message that passed its filter is never dropped",
        SCANNER, "(view, view.with_default_charset(None))", "(view,)",
        test=OF_CHARSET + "test_changed_charset_drops_no_message_that_passed_the_filter",
    ),
    Mutation(
        "filter: its replay sends every message", "a replay of filtered messages skips the others",
        "crowd/ledger/definitions.py", "filtered.gaps(from_position + 1, self._index.last)", "()",
        test=OF_FILTERS + "test_replay_of_filtered_messages_sends_no_other_message_and_follows_the_filter",
    ),
    Mutation(
        "filter: its replay sends every copy", "a replay of filtered messages skips resent events",
        "crowd/ledger/ledger.py", "                self._skip_resent_messages(consumer)\n", "",
        test="tests/unit/ledger/test_resends.py::test_filtered_replay_sends_only_the_newest_copy_of_an_event",
    ),
    Mutation(
        "filter: an older leader gets a star step", "a selector needs a format that can evaluate it",
        "crowd/config/codec.py", "if selector.has_wildcard or selector", "if selector",
        test="tests/unit/replica/test_selector_formats.py::test_star_step_and_json_in_a_form_field_need_format_4",
    ),
    Mutation(
        "work limit: a value beyond it is absent", "a message beyond the work limit is never dropped",
        "crowd/model/decode_cache.py", "raise  # another evaluation may have enough left", "value = {}",
        profile="filters", seeds=10,
    ),
    Mutation(
        "work limit: a key beyond it is no key", "a message beyond the work limit is not sent out of order",
        "crowd/delivery/message_reader.py", "        except WorkLimitError:\n            raise\n", "",
        test=OF_WORK + "test_message_beyond_the_budget_is_kept_until_the_consumer_is_changed",
    ),
    Mutation(
        "work limit: consumers share it", "each evaluation has its own budget",
        "crowd/model/decode_cache.py", "if self.budget.spent and not self._is_shared:", "if False:",
        profile="filters", seeds=10,
    ),
    Mutation(
        "work limit: cached work is free", "the result does not depend on the cache",
        "crowd/model/decode_cache.py", "            budget.charge(entry.work)\n", "",
        test="tests/unit/model/test_work_budget.py::test_work_does_not_depend_on_what_is_cached",
    ),
    Mutation(
        "filter ignores mixed character sets", "misread text decides no condition",
        "crowd/model/message_filter.py", "if mixed and _evaluate(", "if False and _evaluate(",
        test="tests/unit/model/test_mixed_charsets.py::test_only_a_condition_that_depends_on_the_charset_is_unknown",
    ),
    Mutation(
        "work limit: a run polls every consumer", "a long poll ends the run",
        "crowd/delivery/dispatcher.py", "if now_s > slice_ends_s + LONG_WORK_S:", "if False:",
        test=OF_WORK + "test_reactor_runs_between_expensive_evaluations_of_any_consumers",
    ),
    Mutation(
        "work limit: long runs follow each other", "the reactor runs after a long run",
        "crowd/delivery/dispatcher.py", "if started_s < self._rest_until_s:", "if False:",
        test=OF_WORK + "test_reactor_runs_between_expensive_evaluations_of_any_consumers",
    ),
    Mutation(
        "work limit: scans starve attempts", "a long scan is followed by a pause",
        SCANNER, "now_s + self.rest_s, 0.0", "now_s, 0.0",
        test=OF_WORK + "test_attempts_start_while_expensive_messages_are_scanned",
    ),
    Mutation(
        "work limit: a batch ignores it", "encoding a batch takes about one budget",
        "crowd/delivery/batch_pipeline.py", "if parses_events or views is not None:", "if False:",
        test=OF_WORK + "test_batch_holds_few_events_that_expand_and_many_ordinary_ones",
    ),
)  # fmt: skip
