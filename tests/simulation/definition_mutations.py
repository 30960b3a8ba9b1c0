"""Mutations of configuration revisions, and of the selection of edits below log format 5.

See `tests.simulation.mutation` for the row format.
"""

from __future__ import annotations

from tests.simulation.mutation import Mutation

EDITS = "crowd/node/config_edits.py"
SYNC = "crowd/node/config_sync.py"
SELECTOR = "crowd/node/edit_selector.py"
PLACEHOLDER_TESTS = "tests/unit/node/test_placeholders.py::test_"
TESTS = "tests/unit/node/test_config_edits.py::test_"
LOG_TESTS = "tests/unit/node/test_definition_log.py::test_"
REVISIONS = "crowd/ledger/revisions.py"
GUARD = "crowd/replica/revision_guard.py"
PROMISES = "crowd/ledger/promises.py"
PROPOSER = "crowd/node/revision_proposer.py"
FOREIGN = "crowd/node/foreign_selections.py"
FOREIGN_TESTS = "tests/unit/node/test_foreign_selections.py::test_"
REFUSALS = "crowd/node/startup_refusals.py"
REVISION_TESTS = "tests/unit/node/test_revisions.py::test_"
COMMAND_TESTS = "tests/unit/node/test_commands_and_files.py::test_"
FORMER_TESTS = "tests/unit/node/test_former_filters.py::test_"
BYPASS_TESTS = "tests/unit/node/test_bypassed_consumers.py::test_"
CONFLICT_TESTS = "tests/unit/node/test_conflicts.py::test_"

DEFINITIONS = (
    Mutation(
        "revision: every edit applies", "an outdated file never changes the cluster",
        REVISIONS, "(label not in withheld and edits.has(label) and edits.may_apply_table(label))", "edits.has(label)",
        profile="files", seeds=40,
    ),
    Mutation(
        "backlog: every message is recent", "only a command discards a backlog",
        "crowd/node/recent_positions.py", "return age_s < RECENT_S", "return True",
        profile="files", seeds=50,
    ),
    Mutation(
        "backlog: void: takes the latest messages", "only a command sends a pending message to void:",
        "crowd/node/discarding_edits.py", 'consumer.paused or "url" in keys', "consumer.paused",
        test="tests/unit/node/test_discarded_backlogs.py::test_void_waits_even_for_the_messages_in_flight",
    ),
    Mutation(
        "backlog: a missed message is recent", "a lagging node discards no backlog",
        "crowd/node/recent_positions.py", "(now.log_time_us - self.log_time_us) / 1_000_000", "0",
        test="tests/unit/node/test_discarded_backlogs.py::test_lagging_member_judges_its_file_by_the_backlog_that_it_missed",
    ),
    Mutation(
        "backlog: the leader trusts a delayed file", "a file in transit discards no later backlog",
        "crowd/replica/engine.py", "and self.discards_messages(command)", "and False",
        test="tests/unit/node/test_discarded_backlogs.py::test_delayed_file_discards_no_backlog_that_formed_meanwhile",
    ),
    Mutation(
        "backlog: a file is judged once", "a file that waits for a quorum discards no later backlog",
        "crowd/node/config_sync.py", "        self._expire_approval()\n", "",
        test="tests/unit/node/test_discarded_backlogs.py::test_lagging_member_judges_its_file_by_the_backlog_that_it_missed",
    ),
    Mutation(
        "restriction: no member is awaited", "a table waits for the restriction that it relies on",
        "crowd/node/restricting_edits.py", "if serving or awaited:", "if awaited:",
        profile="files", seeds=150,
    ),
    Mutation(
        "restriction: no backlog is awaited", "a table waits for the messages that precede a restriction",
        "crowd/ledger/retired_files.py", "self._merge(file_hash, file)", "pass",
        profile="files", seeds=150,
    ),
    Mutation(
        "restriction: a dead letter follows", "a replay sends nothing to a table for later checks",
        "crowd/delivery/old_messages.py", "return self._layout_guard().precedes_checks(owner, position, message)", "return False",
        test="tests/unit/delivery/test_old_messages.py::test_dead_letter_does_not_follow_a_table_for_later_checks",
    ),
    Mutation(
        "restriction: an edit revives a file", "an edit of a superseded file reopens no route",
        "crowd/ledger/route_layouts.py", "if has_old_checks or edits_old_file or ", "if ",
        test="tests/unit/node/test_relaxing_edits.py::test_edit_of_a_superseded_file_does_not_reopen_the_route",
    ),
    Mutation(
        "restriction: an absent member stays open", "a command's table gets no request that a majority rejects",
        "crowd/ledger/ledger.py", "self.route_layouts.returned_members.update(outdated)", "pass",
        profile="files", seeds=150,
    ),
    Mutation(
        "stored: more routes count as a destination", "a dead letter is replayed to an unchanged destination",
        "crowd/delivery/old_messages.py", "is_revoked and position <= owner.destination.moved_position", "is_revoked and position <= owner.destination.position",
        test="tests/unit/delivery/test_old_messages.py::test_more_routes_neither_restrict_nor_release_a_revoked_producers_dead_letter",
    ),
    Mutation(
        "restriction: a unique file stays open", "a command's table gets no request that a majority rejects",
        "crowd/ledger/route_checks.py", "if was_edited or files", "if files",
        test="tests/unit/node/test_partial_rollbacks.py::test_absent_member_with_a_file_of_its_own_does_not_feed_a_later_command",
    ),
    Mutation(
        "routes: a kept route takes no requests", "an edit of the methods or the order bypasses no consumer",
        "crowd/node/route_moves.py", "if self._old.get(x) != self._new.get(x)", "if (x in self._old) != (x in self._new)",
        test="tests/unit/node/test_route_moves.py::test_no_move_is_missed_and_few_are_needless",
    ),
    Mutation(
        "routes: a wildcard shadows its prefix", "a route's consumers get its requests in any order of the file",
        "crowd/model/route_order.py", ", rule.is_bare_prefix)", ", False)",
        test="tests/unit/producers/test_route_table.py::test_route_precedes_the_bare_prefix_of_a_wildcard_in_any_order",
    ),
    Mutation(
        "restriction: a restore forgets the layouts", "the first file after a restore merges no provider IDs",
        "crowd/node/previous_file.py", 'return node if node in former else min(former, default="")', 'return ""',
        test="tests/unit/node/test_stale_selectors.py::test_first_file_after_a_restore_is_checked",
    ),
    Mutation(
        "restriction: a restore skips the filters", "the first file after a restore passes no excluded message",
        "crowd/node/compared_routes.py", "if compared := _compared_with_layouts(config, ledger):", "if compared := None:",
        test="tests/unit/node/test_stale_filters.py::test_first_file_after_a_restore_is_checked",
    ),
    Mutation(
        "restriction: an older backup skips the filters", "a producer's new name passes no `exclude` after a restore",
        "crowd/node/compared_routes.py", "return ComparedRoutes(predecessor, old, route_shapes(config), is_known, is_restored=True)", "return None",
        test="tests/unit/node/test_stale_filters.py::test_first_file_is_checked_in_an_older_format",
    ),
    Mutation(
        "restriction: a restore delivers at once", "a withheld first file sends no backlog to an old address",
        "crowd/node/delivery_starter.py", "is_held = self._is_held()", "is_held = False",
        test="tests/unit/node/test_delivery_starter.py::test_restored_cluster_waits_until_it_accepts_a_file",
    ),
    Mutation(
        "restriction: a later subscription changes a key", "no message overtakes a backlog with its key",
        "crowd/node/stale_selectors.py", "yield from _keys_of_regained_requests(config, ledger, before, *order)", "pass",
        test="tests/unit/node/test_stale_selectors.py::test_later_subscription_does_not_overtake_the_backlog",
    ),
    Mutation(
        "restriction: only the most specific route takes a request", "no request of another route follows a new destination",
        "crowd/delivery/old_messages.py", "contending_routes(allowing, path))", "contending_routes(allowing, path)[:1])",
        test="tests/unit/delivery/test_old_messages.py::test_route_that_takes_a_request_need_not_be_the_most_specific",
    ),
    Mutation(
        "rename: the new name overtakes", "no message overtakes the backlog of a former name",
        "crowd/delivery/replaced_consumers.py", "if old.watermark < new.from_position:", "if False:",
        profile="renames", seeds=40,
    ),
    Mutation(
        "rename: the new name overtakes a replay", "no message overtakes the replay of a former name",
        "crowd/delivery/replaced_consumers.py", "(name) if each.backlog)", "(name) if False)",
        test="tests/unit/delivery/test_replaced_consumers.py::test_ordered_consumer_waits_for_the_old_ones_replay",
    ),
    Mutation(
        "rename: the new name ends a pause", "a paused consumer's destination gets no requests under a new name",
        "crowd/delivery/replaced_consumers.py", "    if old.paused:\n", "    if False:\n",
        profile="renames", seeds=40,
    ),
    Mutation(
        "rename: a file's new name is unrelated", "a consumer replaces one that its file lacks",
        "crowd/ledger/renames.py", "    if files := [", "    if files := [] and [",
        test="tests/unit/node/test_renamed_consumers.py::test_files_show_whether_a_consumer_replaces_another",
    ),
    Mutation(
        "restriction: a file adopts a filter for other routes", "a table that never applied confirms no edit of the routes",
        "crowd/node/withheld_file.py", "find_adopted_selectors(config, ledger, record.files))", "())",
        test="tests/unit/node/test_unapplied_tables.py::test_table_cannot_be_matched_to_a_filter_with_the_old_name",
    ),
    Mutation(
        "restriction: members wait for a lost disk", "the wait for the restored node ends with its disk",
        "crowd/node/config_sync.py", "still a member\n            self._forget_broken_promises()\n", "still a member\n",
        test="tests/unit/node/test_restored_routes.py::test_no_member_waits_for_a_restored_node_that_lost_its_disk",
    ),
    Mutation(
        "rename: another spelling is unrelated", "a rename keeps the order if the destination may be the same",
        "crowd/ledger/renames.py", "self.instances.isdisjoint(other.instances)", "True",
        test="tests/unit/node/test_renamed_consumers.py::test_rename_keeps_the_order_if_the_destination_may_be_the_same",
    ),
    Mutation(
        "rename: an outdated table applies", "a new name undoes no change that its table missed",
        "crowd/node/withheld_file.py", "in find_outdated_renames(config, ledger, baseline):", "in ():",
        profile="file-renames", seeds=20,
    ),
    Mutation(
        "rename: a first filter has a typo", "a first selection of producers drops none for an undefined name",
        "crowd/node/undefined_producers.py", "if _limits_to_producers(old, new, names):", "if False:",
        test="tests/unit/node/test_undefined_producers.py::test_split_by_producer_cannot_have_an_undefined_name",
    ),
    Mutation(
        "rename: a key has a typo", "a new producer does not misspell a name in a filter",
        "crowd/node/withheld_file.py", "in find_misspelled_keys(config, ledger, routes):", "in ():",
        test="tests/unit/node/test_undefined_producers.py::test_key_cannot_follow_its_misspelled_selection",
    ),
    Mutation(
        "rename: a filter precedes its key", "a filter does not replace a producer with an undefined name",
        "crowd/node/withheld_file.py", "in find_undefined_replacements(config, ledger):", "in ():",
        test="tests/unit/node/test_missed_routes.py::test_selection_cannot_take_a_producers_new_name_before_its_key",
    ),
    Mutation(
        "rename: another host is unrelated", "a replacement at another address undoes no restriction",
        "crowd/node/outdated_renames.py", " or most_similar(x, unmatched)", "",
        profile="file-renames", seeds=40,
    ),
    Mutation(
        "rename: an earlier table is new", "a new disk revives no earlier table under a new name",
        "crowd/node/outdated_renames.py", "found or _earlier_version(new, missed, baseline, ledger)", "found",
        test="tests/unit/node/test_renamed_consumers.py::test_new_disk_does_not_revive_an_earlier_table_under_a_new_name",
    ),
    Mutation(
        "rename: the route hides it", "a rename together with the route undoes no restriction",
        "crowd/node/outdated_renames.py", "if not paths <= stored:", "if False:",
        test="tests/unit/node/test_renamed_consumers.py::test_rename_together_with_the_route_undoes_no_restriction",
    ),
    Mutation(
        "rename: a merge hides it", "a merge of two tables undoes no restriction",
        "crowd/node/outdated_renames.py", "is_added or (is_edited and in_force[table.name] != table)", "is_added",
        test="tests/unit/node/test_renamed_consumers.py::test_merging_two_consumers_undoes_no_restriction",
    ),
    Mutation(
        "rename: a table returns unchecked", "a table that returns to a file undoes no command",
        "crowd/node/undone_commands.py", "< own.number", "< 1",
        test="tests/unit/node/test_renamed_consumers.py::test_table_that_returns_to_a_file_undoes_no_command",
    ),
    Mutation(
        "rename: the name is reused", "no backlog follows a name to another consumer's destination",
        "crowd/node/withheld_file.py", "in find_reused_names(config, ledger, baseline):", "in ():",
        test="tests/unit/node/test_renamed_consumers.py::test_backlog_does_not_follow_a_reused_name",
    ),
    Mutation(
        "rename: a removal confirms the filter", "an outdated member gives no 200 for what the new name excludes",
        FOREIGN, "if table.name not in in_force:", "if False:",
        test="tests/unit/node/test_renamed_consumers.py::test_outdated_member_refuses_what_the_new_name_excludes",
    ),
    Mutation(
        "rename: the route is renamed too", "no rollout splits an ordering key between two consumers",
        "crowd/node/withheld_file.py", "in find_renamed_with_routes(config, ledger):", "in ():",
        test="tests/unit/node/test_renamed_consumers.py::test_ordered_consumer_is_not_renamed_together_with_its_route",
    ),
    Mutation(
        "rename: the old filter is bypassed", "a replaced consumer passes no more than before",
        "crowd/node/bypassed_consumers.py", "not _only_misses(decode_consumer(current), bypass, edit)", "False",
        test="tests/unit/node/test_renamed_consumers.py::test_old_names_filter_is_not_bypassed",
    ),
    Mutation(
        "restriction: a second start forgets an edit", "a restored backlog goes to no old address",
        SELECTOR, "self._record.restored_hash or ", "",
        test="tests/unit/node/test_restored_routes.py::test_edit_before_the_first_start_outlives_a_restart",
    ),
    Mutation(
        "restriction: an empty member goes first", "the restored node checks every first file",
        SYNC, "found += early_file_objections(own, ledger, others)", "pass",
        test="tests/unit/node/test_stale_filters.py::test_older_format_refuses_a_known_change_of_bulk",
    ),
    Mutation(
        "restriction: another leader ignores the restored node", "a failover sends no backlog to an old address",
        SYNC, "if self.awaited_members():", "if False:",
        test="tests/unit/node/test_restored_routes.py::test_every_member_waits_for_the_restored_nodes_file",
    ),
    Mutation(
        "restriction: a schema renames a field", "no filter drops messages by a field's old name",
        "crowd/node/withheld_file.py", "yield each.path, str(each), each.remedy", "yield from ()",
        test="tests/unit/node/test_renamed_fields.py::test_restarted_node_does_not_accept_what_the_filter_would_drop",
    ),
    Mutation(
        "restriction: a rollback leaves a table", "a later table gets no request that its checks rejected",
        "crowd/node/partial_rollbacks.py", "yield name, path", "yield from ()",
        test="tests/unit/node/test_partial_rollbacks.py::test_majority_does_not_reopen_the_route",
    ),
    Mutation(
        "stored: a lagging member splits nothing", "a new consumer gets no request of a more specific route",
        "crowd/delivery/old_messages.py", "return not is_stored_for(message, owner.definition)", "return False",
        test="tests/unit/delivery/test_old_messages.py::test_member_without_the_specific_route_does_not_feed_a_new_consumer",
    ),
    Mutation(
        "stored: a new name inherits nothing", "a later consumer gets no excluded, removed producer",
        "crowd/ledger/ledger.py", "self.producer_names.inherit_exclusions(added, self.consumers)", "pass",
        profile="file-tenants", seeds=40,
    ),
    Mutation(
        "abandoned: a removal is not recorded", "an excluded producer that loses its consumer has a warning",
        "crowd/ledger/abandoned_producers.py", "{**self.routes_by_name, **added}", "{}",
        profile="file-tenants", seeds=40,
    ),
    Mutation(
        "stored: a rollout ends an exclusion", "an exclusion is kept if its key goes later in the same rollout",
        "crowd/ledger/ledger.py", "outgoing.get(each.id, ()) if gone else ()", "()",
        test="tests/simulation/test_simulation.py::test_exclusion_is_kept_if_a_member_without_the_key_is_the_first_to_lift_it",
    ),
    Mutation(
        "stored: a removal ends an exclusion", "a recreated consumer gets no excluded, removed producer",
        "crowd/ledger/ledger.py", "self.producer_names.record_exclusions(consumer, self.consumers)", "pass",
        test="tests/unit/delivery/test_old_messages.py::test_new_consumer_inherits_the_exclusion_of_a_removed_producer",
    ),
    Mutation(
        "stored: a wildcard ends an exclusion", "only its exact name selects an excluded, removed producer",
        "crowd/ledger/producer_names.py", "any(name in each.exact for each in", "any(each.matches([name]) for each in",
        test="tests/unit/delivery/test_old_messages.py::test_wildcard_does_not_end_a_kept_exclusion",
    ),
    Mutation(
        "former: one of two filters goes", "a route that is taken twice passes nothing that either filter excludes",
        "crowd/ledger/former_filters.py", "self._replace(wider,", "self._replace(self._masks,",
        test="tests/unit/node/test_former_filters.py::test_route_that_is_taken_twice_keeps_the_narrower_filter",
    ),
    Mutation(
        "former: only one filter is read", "a message must pass every former filter of its route",
        "crowd/delivery/filter_scanner.py", "else filters.of_route(route)", "else filters.of_route(route)[:1]",
        test=FORMER_TESTS + "route_with_two_former_filters_delivers_what_both_pass",
    ),
    Mutation(
        "former: the first filter stays", "a route that is taken twice keeps the narrower filter",
        "crowd/ledger/definitions.py", "consumer.former_filters.routes & self.promises.promised(new.name)", "consumer.former_filters.routes",
        test="tests/unit/node/test_former_filters.py::test_route_that_is_taken_twice_keeps_the_narrower_filter",
    ),
    Mutation(
        "stored: an old file ends a rename", "a name keeps its successor while a member uses that",
        "crowd/ledger/producer_names.py", "return self._aliases.get(name, set()).intersection(former.successors)", "return set()",
        test="tests/unit/ledger/test_producer_names.py::test_member_that_loads_the_old_name_does_not_end_a_rename",
    ),
    Mutation(
        "restriction: an announcement lasts", "a member that restarts may serve the old file again",
        "crowd/ledger/ledger.py", "self.withheld_files.forget(command.node)", "pass",
        test="tests/unit/node/test_restricting_edits.py::test_member_that_returns_to_the_previous_file_counts_again",
    ),
    Mutation(
        "restriction: an old file is served", "a superseded file reopens no route to a later table",
        "crowd/ledger/route_layouts.py", "self.returned_members.add(node)", "pass",
        test="tests/unit/node/test_relaxing_edits.py::test_superseded_file_does_not_reopen_the_route",
    ),
    Mutation(
        "restriction: a rollback sends all", "a restored destination gets no removed producer",
        "crowd/ledger/ledger.py", "if old and removed_producers and ", "if False and ",
        test="tests/unit/delivery/test_old_messages.py::test_destination_that_changes_with_a_revocation_gets_nothing_of_that_producer",
    ),
    Mutation(
        "mark: none is stored", "a rollout keeps no message that its own file excludes",
        "crowd/producers/ingest.py", "if self.selection_mark and ", "if False and ",
        profile="files", seeds=300,
    ),
    Mutation(
        "mark: any file's counts", "a new filter drops no message of an old file",
        "crowd/config/selection_marks.py", "return _digest(consumer, filter_text) in value", "return bool(value)",
        test="tests/unit/delivery/test_selection_marks.py::test_rollout_keeps_only_the_messages_of_another_or_unknown_file",
    ),
    Mutation(
        "diverted: the route is sent", "a rollback sends no route to a destination that lacks it",
        "crowd/delivery/filter_scanner.py", "if not is_confirmed and self._is_diverted(position, message):", "if False:",
        profile="files",
    ),
    Mutation(
        "diverted: a running replay follows", "a replay confirms only the destination of its time",
        "crowd/ledger/replay_updates.py", "if adds_destination(old, new):", "if False:",
        profile="files", seeds=300,
    ),
    Mutation(
        "diverted: old dead letters follow", "a taken route's dead letters get no later destination",
        "crowd/ledger/definitions.py", "consumer.taken_routes |= taken\n", "pass\n",
        profile="files", seeds=300,
    ),
    Mutation(
        "stored: a new name passes", "an exclusion covers another member's name for the producer",
        "crowd/delivery/old_messages.py", "known.aliases(name)", "set()",
        test="tests/unit/delivery/test_old_messages.py::test_exclusion_of_the_name_that_another_member_uses_keeps_a_message",
    ),
    Mutation(
        "stored: an old name passes", "an exclusion covers a producer's former names",
        "crowd/delivery/old_messages.py", "if names and self._excludes_any(names, message):", "if False:",
        profile="files", seeds=300,
    ),
    Mutation(
        "stored: an exclusion goes with its producer", "a removed producer's excluded messages are kept",
        "crowd/delivery/old_messages.py", "if REVOKED in names and", "if False and",
        test="tests/unit/delivery/test_old_messages.py::test_exclusion_outlives_its_producer_in_a_replay",
    ),
    Mutation(
        "stored: an old layout passes", "an exclusion judges only the layout that it is written for",
        "crowd/delivery/old_layouts.py", "if unknown and may_match(", "if False and may_match(",
        test="tests/unit/delivery/test_old_layouts.py::test_replay_repeats_only_what_the_consumer_has_received",
    ),
    Mutation(
        "stored: a transform omits a batch", "an adapted transform loses no value of an old layout",
        "crowd/delivery/old_layouts.py", "transforms.get(owner.id)\n", "transforms.get(0)\n",
        test="tests/unit/delivery/test_old_layouts.py::test_transform_for_items_omits_nothing_of_a_batch",
    ),
    Mutation(
        "rollout: a requirement is ignored", "a filter does not rely on one member's requirement",
        "crowd/ledger/revisions.py", "subscribed_among(with_other_requirements)", "subscribed_among(())",
        test="tests/unit/node/test_route_layouts.py::test_old_filter_applies_until_every_member_has_the_requirement",
    ),
    Mutation(
        "stored: split requests follow", "a more specific route's requests get no later destination",
        "crowd/delivery/old_messages.py", "if not routes.lacking:", "if True:",
        test="tests/unit/delivery/test_old_messages.py::test_requests_of_a_more_specific_route_follow_no_later_destination",
    ),
    Mutation(
        "diverted: a failure lifts the restriction", "each replay of a restricted dead letter needs --force",
        "crowd/delivery/progress_reporter.py", "keep_restriction(letter, dead.reason, detail)", "detail",
        test="tests/unit/delivery/test_restricted_letters.py::test_restriction_survives_failed_replays",
    ),
    Mutation(
        "diverted: only own dead letters count", "no dead letter of a taken route follows its recipient",
        "crowd/ledger/diverted_routes.py", "state.has_dead_letters_for(consumer)", "state.dead_letters.stored_bytes(consumer.id)",
        test="tests/unit/node/test_diverted_routes.py::test_dead_letter_of_another_queue_does_not_follow_its_recipient",
    ),
    Mutation(
        "diverted: every replay confirms", "only --force replays a restricted dead letter",
        "crowd/admin/ops/dead_letter_jobs.py", "not self.force and is_restricted(letter)", "False",
        test="tests/unit/node/test_diverted_routes.py::test_only_a_forced_replay_sends_an_old_dead_letter_of_a_taken_route",
    ),
    Mutation(
        "former: a running replay widens", "a replay confirms only the filter of its time",
        "crowd/ledger/replay_updates.py", "if changes_filter(old, new):", "if False:",
        test="tests/unit/node/test_diverted_routes.py::test_running_replay_keeps_the_filter_of_a_taken_route",
    ),
    Mutation(
        "bypass: a rename changes a selection", "a rename keeps each sender's result",
        "crowd/node/renamed_senders.py", "if keeps_selection(old, new, name, renamed):", "if True:",
        test="tests/unit/node/test_stale_filters.py::test_filter_keeps_a_name_that_one_route_still_has",
    ),
    Mutation(
        "bypass: a kept exclusion is released", "no plain replay sends what every file excluded",
        "crowd/delivery/filter_scanner.py", "exclusion.excluding_conditions(view) is not None", "False",
        test="tests/unit/node/test_filter_rollouts.py::test_excluded_dead_letter_of_a_rollout_stays_restricted",
    ),
    Mutation(
        "bypass: a new key hides a rename", "a filter keeps no old name of a producer",
        "crowd/ledger/producer_names.py", "get(credential, guesses)", "get(credential, ())",
        test="tests/unit/node/test_stale_filters.py::test_edit_for_one_renamed_producer_does_not_confirm_another",
    ),
    Mutation(
        "diverted: an earlier replay confirms", "a queued replay follows no rollback",
        "crowd/delivery/filter_scanner.py", "letter.number > void_through", "True",
        test="tests/unit/node/test_diverted_routes.py::test_queued_replay_confirms_no_later_destination",
    ),
    Mutation(
        "diverted: a returning route is served", "an outdated file exposes no removed route",
        "crowd/ledger/ledger.py", "self._definitions.divert_returning_routes(proposal)", "pass",
        test="tests/unit/node/test_diverted_routes.py::test_outdated_file_brings_no_removed_route_to_a_new_destination",
    ),
    Mutation(
        "former: an exclusion ends at once", "a batch in flight passes no exclusion of its file",
        REVISIONS, "[*plan.outgoing, *outgoing]", "plan.outgoing",
        test="tests/unit/node/test_filter_rollouts.py::test_exclusion_that_goes_with_its_producer_covers_batches_in_flight",
    ),
    Mutation(
        "diverted: the route is served", "a member gives no 200 for a certain dead letter",
        FOREIGN, "paths |= _diverted_routes(table, config, ledger)", "pass",
        test="tests/unit/node/test_diverted_routes.py::test_rollback_applies_and_the_last_member_refuses_the_route",
    ),
    Mutation(
        "dropped: an older removal is forgotten", "a retry of a write that was dropped with its API gets no 200",
        "crowd/ledger/ledger.py", "self._add_unrecorded_removals(header.format)", "pass",
        test="tests/unit/node/test_retry_results.py::test_removal_below_format_6_outlasts_a_restart_and_a_later_purge",
    ),
    Mutation(
        "former: the filter is not applied", "a kept route gets no wider filter",
        "crowd/delivery/filter_scanner.py", "if x == FORGOTTEN or self._parsed(x) != self._filter]", "if x == FORGOTTEN]", profile="files", seeds=100,
    ),
    Mutation(
        "revision: a new default is proxied", "no proxied route uses a default that the cluster may refuse",
        "crowd/node/config_sync.py", "files and not is_compared and proxies_with_new_default(files[-1], own)", "False",
        test="tests/unit/node/test_unset_variables.py::test_new_default_of_a_proxied_route_waits_for_the_cluster",
    ),
    Mutation(
        "revision: a backlog goes to void", "no file discards a backlog",
        "crowd/ledger/table_changes.py", '["url"] if is_void', "[] if is_void",
        test="tests/unit/node/test_destination_edits.py::test_file_sends_no_backlog_to_void",
    ),
    Mutation(
        "revision: a new status settles a backlog", "no file discards a backlog",
        "crowd/ledger/table_changes.py", "x in keys or classifies_responses(x)", "x in keys",
        test="tests/unit/node/test_discarded_backlogs.py::test_edit_waits_for_the_backlog",
    ),
    Mutation(
        "revision: a removed status rule settles a backlog", "no file discards a backlog",
        "crowd/ledger/success_changes.py", "has is None and status in SUCCESS_REDIRECTS", "False",
        test="tests/unit/delivery/scheduling/test_success_changes.py::test_every_edit_that_ends_more_messages_waits_for_the_backlog",
    ),
    Mutation(
        "revision: a lost filter takes a command with it", "a table that a command replaced returns only by an edit",
        REVISIONS, "table.name, digest, tables)", "table.name, digest, ())",
        profile="file-canaries", seeds=30,
    ),
    Mutation(
        "a route without its last consumer is served", "a node refuses what its file promises and nobody receives",
        "crowd/ledger/definitions.py", "return unreceived & reduce(", "return 0 & reduce(",
        profile="file-commands", seeds=30,
    ),
    Mutation(
        "a batch in flight outlives its last consumer", "a message that nobody receives is not acknowledged",
        "crowd/replica/proposer.py", "self._unreceived_routes(batch, self._ledger),", "(),",
        test="tests/unit/node/test_removed_tables.py::test_message_in_flight_gets_no_200_once_its_last_consumer_is_removed",
    ),
    Mutation(
        "a batch without a consumer is stored", "a message that nobody receives holds no idempotency key",
        "crowd/ledger/ledger.py", "            or self.refuses_batch_on(session.node, counts)\n", "",
        profile="file-commands", seeds=100,
    ),
    Mutation(
        "revision: a copied command is an edit", "a command stays one after a member has copied it",
        REVISIONS, "if in_force.name in self.commands.defined:", "if False:",
        test="tests/unit/node/test_abandoned_edits.py::test_new_table_undoes_no_command_that_a_lost_member_had_copied",
    ),
    Mutation(
        "revision: an outdated directory starts", "no node returns to the original of its copied directory",
        "crowd/storage/copied_directory.py", "continued_in=bytes(own)", 'continued_in=b""',
        test="tests/unit/storage/test_copied_directory.py::test_original_is_refused_once_the_copy_has_run",
    ),
    Mutation(
        "revision: an incomplete copy starts", "a copy has every log entry of its original",
        "crowd/storage/copied_directory.py", "_last_entry(original) <= _last_entry(own)", "True",
        test="tests/unit/storage/test_copied_directory.py::test_copy_that_lacks_entries_is_refused",
    ),
    Mutation(
        "revision: cut settings pass", "a marked file loses no setting to a cut",
        "crowd/node/truncated_files.py", " or outline.changes_marked_settings(previous)", "",
        test="tests/unit/node/test_truncated_files.py::test_marker_protects_the_settings_that_need_a_restart",
    ),
    Mutation(
        "bootstrap: an existing cluster is founded again", "nodes without their data form no empty cluster",
        "crowd/raft/membership.py", "not (self._newest.members or self.may_bootstrap)", "False",
        profile="volumes", seeds=30,
    ),
    Mutation(
        "restore: a command still overrides", "a command that may have been rolled back drops no new message",
        "crowd/ledger/ledger.py", "self.conflicts.on_restored(self.config_hash_by_node, (*current, *removed))", "pass",
        test="tests/unit/node/test_restored_commands.py::test_file_that_a_command_overrode_is_refused",
    ),
    Mutation(
        "restore: a command in older data still overrides", "data without revisions leaves every consumer unconfirmed",
        "crowd/ledger/conflicts.py", "labels.update(map(consumer_label, consumers))", "pass",
        test="tests/unit/node/test_restored_commands.py::test_file_that_a_command_overrode_is_refused",
    ),
    Mutation(
        "restore: a command stays unconfirmed", "a rollout after a restore causes no 503",
        "crowd/ledger/conflicts.py", "self._revisions.commands.unconfirmed.discard(consumer_label(consumer))", "pass",
        test="tests/unit/node/test_restored_commands.py::test_harmless_command_affects_neither_the_format_nor_a_later_rollout",
    ),
    Mutation(
        "restore: an edit undoes a command", "an edit before the start resets no option of a command",
        "crowd/node/undone_commands.py", "if ledger.conflicts.is_unconfirmed(x.name)}", "if False}",
        test="tests/unit/node/test_restored_commands.py::test_edit_before_the_start_does_not_undo_a_command",
    ),
    Mutation(
        "revision: two edits drop a producer", "an edit relies on no table that is not in force",
        "crowd/node/combined_filters.py", "if replaced and outdated else {}", "if False else {}",
        profile="file-discards", seeds=30,
    ),
    Mutation(
        "conflict: a lost edit keeps discarding", "no node accepts what only a lost file discards",
        "crowd/node/lasting_conflicts.py", "if is_discarding and is_lost", "if False and is_lost",
        profile="file-canaries", seeds=30,
    ),
    Mutation(
        "command: the leader trusts an overtaken check", "simultaneous commands rely on no table that the other replaces",
        "crowd/admin/ops/consumers.py", "is_checked=not force", "is_checked=False",
        test="tests/unit/node/test_combined_filters.py::test_simultaneous_commands_are_checked_together",
    ),
    Mutation(
        "command: two commands mix their tables", "a file that gives up messages applies in one step",
        "crowd/cli/apply_plan.py", "if last and fits(effects):", "if False:",
        test="tests/unit/cli/test_apply_plan.py::test_narrower_filter_takes_the_unchanged_table_along",
    ),
    Mutation(
        "former: a late message is dropped", "a kept route's filter drops only what its own file admitted",
        "crowd/delivery/filter_scanner.py", "former is not None and consumer.replay_of is None", "False",
        test="tests/unit/delivery/test_selection_marks.py::test_former_filter_drops_a_late_message_only_if_its_own_file_had_it",
    ),
    Mutation(
        "former: a table without routes has all", "a wider filter applies only to its file's routes",
        "crowd/ledger/definitions.py", "if not new.routes and source.file_hash != NO_FILE_HASH:", "if False:",
        profile="files", seeds=100,
    ),
    Mutation(
        "former: a raise records nothing", "a route that was taken in format 5 keeps its filter",
        "crowd/ledger/ledger.py", "self._definitions.record_first_former_filters()", "pass",
        test=FORMER_TESTS + "raising_the_format_protects_a_route_that_is_already_kept",
    ),
    Mutation(
        "former: every dead letter passes", "a replay overrides only a filter that the error names",
        "crowd/delivery/filter_scanner.py", "is_restricted(letter, TAKEN_ROUTE)", "True",
        test=FORMER_TESTS + "dead_letter_passes_the_former_filter_only_after_its_error_has_named_it",
    ),
    Mutation(
        "former: the backlog may move", "a taken route's pending messages get no new destination",
        "crowd/node/exposed_routes.py", "*kept, *pending", "*kept",
        test="tests/unit/node/test_exposed_routes.py::test_file_applies_automatically_once_the_backlog_is_settled",
    ),
    Mutation(
        "former: a renamed variable is omitted", "no rename drops a field of a message",
        "crowd/delivery/pipeline.py", "self._variables.require_in(message)", "pass",
        test="tests/unit/delivery/test_renamed_variables.py::test_dead_letter_gets_its_value_by_the_remedy_in_its_error",
    ),
    Mutation(
        "former: a variable may be misread", "no renamed selector drops an old route's messages",
        "crowd/node/variable_edits.py", "is_safe = bool(now)", "is_safe = True",
        test="tests/unit/node/test_variable_edits.py::test_route_for_old_clients_needs_the_new_variable",
    ),
    Mutation(
        "former: any subscriber is the API", "a client gets the response of its node's API",
        "crowd/waiting/api_choice.py", "if x in listed or self._is_commanded(receivers[x], path)", "if True",
        test="tests/unit/node/test_moved_api.py::test_each_node_waits_for_its_own_api",
    ),
    Mutation(
        "overlap: a stale mark is proposed", "a client waits for the API of the file that accepts its write",
        "crowd/replica/proposer.py", "if reason or not is_served:", "if not is_served:", profile="files", seeds=400,
    ),
    Mutation(
        "overlap: the next consumer is the API", "no node guesses the successor of a removed API",
        "crowd/waiting/api_choice.py", "bool(own and rivals - {successor})", "False",
        test="tests/unit/node/test_moved_api.py::test_outdated_node_does_not_guess_the_successor_of_a_removed_api",
    ),
    Mutation(
        "overlap: a new subscriber had the write", "a rejected write reaches no other consumer",
        "crowd/delivery/dispatcher.py", "state.may_be_recipient_of", "state.is_recipient_of",
        test="tests/unit/waiting/test_changed_routes.py::test_consumer_that_gains_the_route_meanwhile_does_not_prevent_a_rejection",
    ),
    Mutation(
        "overlap: the next API decides a retry", "a retry gets the state at its original's API",
        "crowd/waiting/retry_results.py", "candidates - {api}", "set()",
        test="tests/unit/node/test_retry_results.py::test_retry_of_a_failed_write_gets_no_200_from_the_next_api",
    ),
    Mutation(
        "dropped: a route without an API is served", "a client's 200 needs an API",
        "crowd/waiting/api_choice.py", "return is_needed and", "return False and",
        test="tests/unit/node/test_retry_results.py::test_retry_needs_an_api_even_while_new_messages_are_refused",
    ),
    Mutation(
        "dropped: a purge is not recorded", "a retry of a purged write gets no 200",
        "crowd/ledger/ledger.py", "self._record_dropped_letters(deleted)", "pass",
    ),
    Mutation(
        "dropped: only a keyed purge is recorded", "a purged dead letter does not count as received",
        "crowd/ledger/ledger.py", "x.position) for x in undelivered)",
        "x.position) for x in undelivered if self.idempotency.key_id_of(x.position))",
    ),
    Mutation(
        "dropped: another destination counts", "a dead letter that went elsewhere does not count as received",
        "crowd/ledger/ledger.py", "sent_elsewhere(delivered, self.consumers)", "()",
        test="tests/unit/delivery/test_old_layouts.py::test_dead_letter_that_went_elsewhere_does_not_count_as_received",
    ),
    Mutation(
        "dropped: any recipient is the successor", "a handover counts only for the API that received it",
        "crowd/waiting/retry_results.py", "= api in ledger.handovers.recipients_of(position)",
        "= ledger.handovers.recipients_of(position)",
        test="tests/unit/node/test_retry_results.py::test_handover_counts_only_for_the_api_that_received_it",
    ),
    Mutation(
        "dropped: a handover to void: counts", "a discarded dead letter reaches no API",
        "crowd/ledger/ledger.py", "not is_void(self.consumers[recipient].settings)", "True",
        test="tests/unit/node/test_retry_results.py::test_handover_to_void_counts_for_no_api",
    ),
    Mutation(
        "dropped: a part counts as the whole", "a dead letter that went elsewhere does not count as received",
        "crowd/ledger/dropped_messages.py", " or may_reveal_more(other, own)", "",
        test="tests/unit/delivery/test_old_layouts.py::test_dead_letter_that_went_elsewhere_does_not_count_as_received",
    ),
    Mutation(
        "dropped: another success status counts", "a response that its own consumer rejects is no delivery",
        "crowd/ledger/dropped_messages.py", "return accepts_failures or ", "return ",
        test="tests/unit/delivery/test_old_layouts.py::test_dead_letter_that_went_elsewhere_does_not_count_as_received",
    ),
    Mutation(
        "restore: an edit discards the backlog", "an outdated file at the first start discards no message",
        "crowd/node/withheld_file.py", "all(omits_parts([each]) for each in discard.options)", "True",
        test="tests/unit/node/test_discarded_backlogs.py::test_edit_between_a_restore_and_the_start_discards_no_whole_message",
    ),
    Mutation(
        "dropped: a skip is not recorded", "a retry of a skipped write gets no 200",
        "crowd/ledger/ledger.py", "self._record_dropped_backlog(consumer, command.through)", "pass",
    ),
    Mutation(
        "overlap: a delayed edit is logged", "a file was checked against every earlier command",
        "crowd/replica/revision_guard.py", "if pending or is_sender_behind:", "if pending:",
        test=COMMAND_TESTS + "delayed_edit_does_not_undo_a_command_that_overtook_it",
    ),
    Mutation(
        "overlap: only commands overtake a file", "a file was checked against every earlier file",
        "crowd/replica/applier.py", "if isinstance(unwrapped, DecidesTables):", "if type(unwrapped) is ApplyConfig:",
        test=COMMAND_TESTS + "delayed_rollback_does_not_apply_after_losing_its_majority",
    ),
    Mutation(
        "former: a checkpoint lacks the filter", "a restarted leader applies a kept route's filter",
        "crowd/ledger/consumers.py", "self.former_filters.snapshot_state(),", "[],",
        test=FORMER_TESTS + "kept_route_keeps_its_filter",
    ),
    Mutation(
        "former: one member removes the filter", "an outdated file exposes no other member's messages",
        "crowd/ledger/definitions.py", "routes &= ~other.stored", "pass",
        test=FORMER_TESTS + "only_all_members_with_the_route_can_remove_its_filter",
    ),
    Mutation(
        "former: a wider table is served", "a kept route's filter drops nothing that a member promises",
        "crowd/node/foreign_selections.py", "mask = consumer.route_mask", "mask = 0",
        test=FORMER_TESTS + "member_refuses_only_what_the_former_filter_would_drop_from_its_table",
    ),
    Mutation(
        "bypass: the file is logged", "no edit of the routes bypasses a command's subscription",
        SYNC, "lambda: bool(self.objections())", "lambda: False", profile="files", seeds=60,
    ),
    Mutation(
        "bypass: a withheld file is served", "a route that bypasses a consumer responds 503",
        SYNC, "paths |= {path for each in self.objections() for path in each.paths}", "pass",
        test=BYPASS_TESTS + "loaded_file_is_withheld_until_the_consumer_is_gone",
    ),
    Mutation(
        "bypass: a successor misses an old route", "renaming a consumer loses nothing on an outdated member",
        "crowd/ledger/definitions.py", " & ~self._missed_by_successors(node, name)", "",
        test=BYPASS_TESTS + "outdated_member_refuses_what_a_renamed_consumer_would_miss",
    ),
    Mutation(
        "bypass: an excluded sender's old name passes", "renaming a producer exposes nothing",
        "crowd/delivery/filter_scanner.py", "{*old, accepted", "{accepted",
        test="tests/unit/node/test_filter_rollouts.py::test_excluded_producer_is_not_delivered_under_its_old_name",
    ),
    Mutation(
        "bypass: a restore is not checked", "a new cluster's first file bypasses no consumer",
        "crowd/node/bypassed_consumers.py", "if is_first_file(config.node.name, ledger, record.predecessor):", "if False:",
        test="tests/unit/node/test_restored_routes.py::test_no_member_serves_a_bypassing_file",
    ),
    Mutation(
        "conflict: a recreated consumer is the same", "an edit overrides only a table of that very consumer",
        "crowd/node/lasting_conflicts.py", "judged_for != consumer", "judged_for is None",
        test="tests/unit/node/test_conflicts.py::test_recreated_consumer_does_not_override_an_outdated_table",
    ),
    Mutation(
        "conflict: a rollback serves before it applies", "a node accepts nothing that only the definition discards",
        "crowd/node/lasting_conflicts.py", "is_superseded or is_discarding", "is_superseded",
        profile="file-discards", seeds=30,
    ),
    Mutation(
        "conflict: a backup's destination is served", "a restored definition diverts no promised message",
        "crowd/node/lasting_conflicts.py", "return not is_superseded or", "return",
        test="tests/unit/node/test_restored_routes.py::test_newer_table_is_refused_if_the_backups_would_lose_messages",
    ),
    Mutation(
        "conflict: a filter suits any producers", "a member refuses what a filter for other producers drops",
        FOREIGN, "        return promised\n", "        pass\n",
        test=BYPASS_TESTS + "member_refuses_once_its_producers_differ_from_those_of_the_filter",
    ),
    Mutation(
        "conflict: any decision ends it", "a member refuses for as long as the filter drops what it promises",
        "crowd/node/lasting_conflicts.py", "refused |= table.subscribed_among(stored)", "pass",
        profile="files", seeds=120,
    ),
    Mutation(
        "conflict: a new disk forgets it", "a table that never applied stays in conflict",
        "crowd/node/lasting_conflicts.py", "is_overridden(table) and revisions.was_in_force(table)", "is_overridden(table)",
        test="tests/unit/node/test_conflicts.py::test_conflict_lasts_until_the_filter_passes_what_the_table_promises",
    ),
    Mutation(
        "revision: a new disk applies its file", "a member without a previous file only adds",
        REVISIONS, "(label not in withheld and edits.has(label) and edits.may_apply_table(label))",
        "not edits.has_baseline or edits.may_apply_table(label)", profile="files", seeds=60,
    ),
    Mutation(
        "revision: a lost disk's filter stays", "a filter that no file has any more is rolled back",
        REVISIONS, "or label in abandoned", "or False",
        test="tests/unit/node/test_abandoned_edits.py::test_replacing_the_only_edited_member_rolls_back",
    ),
    Mutation(
        "revision: a new filter judges old files", "a renamed producer's messages are not dropped",
        "crowd/delivery/filter_scanner.py", "old and self._is_stored_for_filter(message)", "old",
        test="tests/unit/node/test_filter_rollouts.py::test_message_with_the_old_name_of_its_producer_becomes_a_dead_letter",
    ),
    Mutation(
        "revision: an edit begins no rollout", "a filter for new routes drops nothing on the old ones",
        REVISIONS, "self.rollouts.begin(replaced, nodes)", "pass", profile="files", seeds=60,
    ),
    Mutation(
        "revision: a removed member's filter stays", "a filter that no file has any more is rolled back",
        REVISIONS, "(edits.is_first_or_unchanged(label) or edits", "(edits",
        test="tests/unit/node/test_abandoned_edits.py::test_successor_of_the_only_edited_member_rolls_back_unless_a_command_confirmed",
    ),
    Mutation(
        "revision: files' producers are not compared", "a renamed producer's messages are not dropped",
        "crowd/ledger/filter_rollouts.py", "other.message_shape != self.message_shape or ", "",
        test="tests/unit/node/test_filter_rollouts.py::test_old_filter_applies_while_a_member_lacks_an_earlier_rename",
    ),
    Mutation(
        "revision: a new route moves no request", "a filter for a more specific route waits for every member",
        "crowd/ledger/filter_rollouts.py", " or self._moves(other)", "",
        test="tests/unit/node/test_filter_rollouts.py::test_old_filter_applies_until_the_last_member_has_the_edit",
    ),
    Mutation(
        "revision: a command begins no rollout", "applying a new machine's file keeps the old filter",
        REVISIONS, "self.rollouts.begin(old, behind)", "pass",
        test="tests/unit/node/test_filter_rollouts.py::test_command_that_puts_a_new_machines_file_in_force_begins_a_rollout",
    ),
    Mutation(
        "revision: apply overlooks a lost route", "a file's consumers drop nothing on the members' routes",
        "crowd/ledger/command_effects.py", "if route_mask >> route.id & 1", "if False",
        test="tests/unit/cli/test_apply_plan.py::test_table_for_routes_that_no_member_has_is_refused",
    ),
    Mutation(
        "revision: a reload undoes a missed edit", "an outdated table restores no lower retention",
        PROPOSER, "command = replace(command, reloaded_after=None)", "pass", profile="files", seeds=40,
    ),
    Mutation(
        "revision: an outdated node's own edits are safe", "a withheld value replaces no later one",
        PROPOSER, "if reverted or may_lose_messages(current, table):", "if reverted:",
        test="tests/unit/node/test_outdated_tables.py::test_value_that_was_never_in_force_does_not_replace_a_later_one",
    ),
    Mutation(
        "revision: an outdated node rolls back alone", "a rollback undoes no missed edit",
        REVISIONS, "        if not self.has_baseline:", "        if not self.has_baseline or number(digest):",
        profile="files", seeds=80,
    ),
    Mutation(
        "revision: half of a move applies", "a message that moves to an unapplied table is kept",
        GUARD, "if has_gap else", "if False else", profile="files", seeds=80,
    ),
    Mutation(
        "revision: half of an overtaken move applies", "the leader judges a move by a final ledger",
        GUARD, "if pending or is_sender_behind:", "if is_sender_behind:",
        test="tests/unit/node/test_partial_revisions.py::test_move_that_another_edit_overtakes_keeps_the_old_filter",
    ),
    Mutation(
        "revision: an edit undoes a command", "only an edit of the same option replaces its value",
        "crowd/node/undone_commands.py", "if undone:", "if False:", profile="files", seeds=80,
    ),
    Mutation(
        "revision: an edit ends a command's filter", "an edit of another option exposes nothing",
        "crowd/node/undone_commands.py", " | unsafe_selections(table, current)", "", profile="files", seeds=80,
    ),
    Mutation(
        "conflict: a broken term is served", "a new disk accepts nothing that expires before its file says",
        "crowd/node/lasting_conflicts.py", "refused.update(paths if is_conflict else ())", "pass",
        profile="files", seeds=80,
    ),
    Mutation(
        "revision: a withheld file makes new promises", "no other member's edit overtakes a promise",
        SYNC, "paths |= routes_with_unlogged_promises(own, ledger)", "pass",
        test="tests/unit/node/test_table_terms.py::test_withheld_file_is_refused_where_no_logged_promise_keeps_its_subscription",
    ),
    Mutation(
        "conflict: a filter needs no file", "a filter that no member has drops nothing",
        FOREIGN, "return _unseen(promised, current, ledger) | taken", "return taken",
        test=FOREIGN_TESTS + "filter_that_no_file_has_drops_nothing_until_a_command",
    ),
    Mutation(
        "conflict: two files' selections combine", "a member refuses what neither file delivers",
        FOREIGN, "paths |= _exposing_routes(table, current, config, shapes, ledger)", "pass",
        test=FOREIGN_TESTS + "rollout_refuses_only_what_neither_file_delivers",
    ),
    Mutation(
        "revision: an absent member blocks a table", "a majority can restore a deleted table",
        GUARD, "returning := _returning_tables(proposal, plan, ledger, in_force)", "returning := ()",
        test=FOREIGN_TESTS + "majority_restores_a_deleted_table_while_a_member_has_a_later_one",
    ),
    Mutation(
        "revision: a majority undoes a missed edit", "only an edit of the same option replaces its value",
        "crowd/node/undone_commands.py", "_outvoted(config, ledger, recorded) | commanded", "commanded",
        test=FOREIGN_TESTS + "outdated_majority_does_not_undo_a_filter_by_editing_another_option",
    ),
    Mutation(
        "rollout: a later filter applies to a kept route", "a filter drops nothing on a route that its file lacks",
        "crowd/ledger/ledger.py", "(*plan.outgoing, *kept)", "plan.outgoing",
        profile="file-kept-routes", seeds=60,
    ),
    Mutation(
        "conflict: a later filter applies to a kept route", "in format 5, a member refuses what that filter drops",
        FOREIGN, "current, ledger) | taken", "current, ledger)",
        test="tests/unit/node/test_filter_rollouts.py::test_member_refuses_a_kept_route_with_a_later_filter_in_format_5",
    ),
    Mutation(
        "revision: a rollback undoes a command", "an earlier table does not undo a command that its member never had",
        "crowd/node/undone_commands.py", "is_edit=not goes_back", "is_edit=True",
        test="tests/unit/node/test_earlier_tables.py::test_reload_does_not_undo_a_command_that_the_member_never_had",
    ),
    Mutation(
        "revision: one restart undoes a removal", "restarts recreate a removed consumer only as a majority",
        REVISIONS, "if definitions.orders_removals:", "if False:",
        test="tests/unit/node/test_earlier_tables.py::test_restarts_recreate_a_removed_consumer_only_as_a_majority",
    ),
    Mutation(
        "revision: an outdated edit undoes a removal", "a member that missed a deletion recreates no consumer alone",
        REVISIONS, "is_doubtful = missed_deletion or ", "is_doubtful = ",
        test="tests/unit/node/test_earlier_tables.py::test_member_that_missed_the_deletion_recreates_no_consumer_alone",
    ),
    Mutation(
        "revision: another pace hides a rollback", "one restart does not return to an earlier table",
        "crowd/node/config_sync.py", "at_start if is_start else ()", "()",
        test="tests/unit/node/test_earlier_tables.py::test_edit_of_the_pace_does_not_make_an_outdated_file_current",
    ),
    Mutation(
        "revision: a deleted table gains a route", "a consumer gets no route that no file sent to it",
        "crowd/node/deleted_tables.py", "    for each in deleted:", "    for each in ():",
        test="tests/unit/node/test_deleted_tables.py::test_new_route_waits_for_the_removal",
    ),
    Mutation(
        "revision: a deleted table gains a producer", "a consumer gets no request that no file sent to it",
        "crowd/node/relaxing_edits.py", "if not deleted or config", "if True or config",
        test="tests/unit/node/test_deleted_tables.py::test_route_admits_no_more_before_the_removal",
    ),
    Mutation(
        "revision: a deleted route returns", "a deleted table's consumer does not get its route back",
        "crowd/node/previous_file.py", " if file.stored >> route.id & 1}", "}",
        profile="file-deletions", seeds=40,
    ),
    Mutation(
        "revision: a forgotten line adds routes", "a table without its routes gets no other consumer's",
        "crowd/node/omitted_routes.py", "if new.routes or not (former", "if True or not (former",
        test="tests/unit/node/test_omitted_routes.py::test_subscription_is_widened_by_listing_the_routes",
    ),
    Mutation(
        "revision: a recreated consumer gains a route", "a consumer gets no route that no file sent to it",
        "crowd/node/withheld_file.py", "if recreated and (", "if False and (",
        test="tests/unit/node/test_deleted_tables.py::test_rollback_recreates_no_consumer_for_a_later_route",
    ),
    Mutation(
        "deleted: a handover passes as a rotation", "a replaced consumer gets no new owner's messages",
        "crowd/node/relaxing_edits.py", "    if gain is None:", "    if gain is None or not gain.merged:",
        test="tests/unit/node/test_deleted_tables.py::test_route_is_not_handed_over_as_a_rotation",
    ),
    Mutation(
        "chain: an edit overtakes a stored copy", "a delivery under a replaced definition is repeated",
        "crowd/producers/chained_deliveries.py", "_STORED_TOO_LATE if is_own", "None if is_own",
        test="tests/unit/producers/test_chained_deliveries.py::test_edit_that_precedes_the_stored_copy_requests_a_retry",
    ),
    Mutation(
        "chain: the leader logs a late copy", "no edit of its sender precedes a copy in the log",
        "crowd/replica/engine.py", "if may_hold_copy(encoded_command):", "if False:", profile="files",
    ),
    Mutation(
        "chain: a copy follows an unapplied edit", "the leader waits until it knows the edit's effect",
        "crowd/replica/engine.py", "is_late or self._may_change_consumers()", "is_late",
        test="tests/unit/replica/test_late_copies.py::test_copy_precedes_the_edit_or_is_not_stored",
    ),
    Mutation(
        "chain: a late copy holds up its batch", "the other requests are proposed again",
        "crowd/replica/proposer.py", "                self._resend_or_void_copies()", "                pass",
        test="tests/unit/replica/test_late_copies.py::test_copy_precedes_the_edit_or_is_not_stored",
    ),
    Mutation(
        "chain: a pending copy passes a new exclusion", "a copy's filter is the one at its acceptance",
        "crowd/delivery/filter_scanner.py", "accepted is not None and may_have_old_form(position, message, self._ledger)", "False",
        test="tests/unit/replica/test_late_copies.py::test_pending_copy_stays_excluded_after_its_field_is_renamed",
    ),
    Mutation(
        "chain: a third route misreads old copies", "one edit changes both ends only where copies are checked",
        "crowd/node/misreadings.py", "yield from find_misread_copies(proposal, deleted)", "pass",
        test="tests/unit/node/test_chain_edits.py::test_field_is_renamed_in_one_edit_only_where_copies_are_checked",
    ),
    Mutation(
        "chain: a rollback bypasses a deleted sender", "its backlog keeps the filter that reads it",
        "crowd/node/chain_edits.py", "in ledger.revisions.history\n", "in ledger.revisions.history\n    if is_rollback:\n        return\n",
        test="tests/unit/node/test_chain_edits.py::test_rollback_waits_for_the_removal_of_the_sender_that_it_deletes",
    ),
    Mutation(
        "chain: a replay passes a new exclusion", "a filtered copy in an old form is restricted",
        "crowd/delivery/old_messages.py", "if is_old and owner.filtered.may_lack(position):", "if False:",
        test="tests/unit/replica/test_late_copies.py::test_replay_sends_an_excluded_copy_in_an_old_form_only_by_force",
    ),
    Mutation(
        "chain: a field that is read is dropped", "a later filter keeps its field",
        "crowd/node/misread_copies.py", "yield from self._missing_values()", "pass",
        test="tests/unit/node/test_chain_edits.py::test_field_is_not_dropped_while_a_later_consumer_reads_it",
    ),
    Mutation(
        "chain: the middle holds old copies", "the last consumer's edit waits for them",
        "crowd/node/misread_copies.py", "yield from self._held_copies(readers.of_new_form)", "pass",
        test="tests/unit/node/test_chain_edits.py::test_reader_is_edited_only_after_the_middle_has_delivered_its_old_copies",
    ),
    Mutation(
        "chain: a copy leaves no link", "the ledger knows every route that a consumer has reached",
        "crowd/ledger/ledger.py", "if may_hold_copy(joined):", "if False:", profile="files",
    ),
    Mutation(
        "chain: an erased copy loses its mark", "a member that reads only tombstones has the same links",
        "crowd/model/copy_marks.py", "(mark and _ERASED_COPY + mark)", 'b""',
        test="tests/unit/node/test_chain_links.py::test_link_outlives_the_erasure_of_its_copies_and_a_restart",
    ),
    Mutation(
        "chain: a producer is renamed under a later filter", "that filter lists both names",
        "crowd/node/chain_inputs.py", "if not reader.treats_alike(name, renamed):", "if False:",
        test="tests/unit/node/test_chain_inputs.py::test_renamed_producer_needs_both_names",
    ),
    Mutation(
        "chain: a later filter reads only the new body", "it keeps the form from before `bulk` changed",
        "crowd/node/chain_inputs.py", "if is_kept and (", "if (",
        test="tests/unit/node/test_chain_inputs.py::test_other_bulk_needs_an_edit_that_keeps_the_old_form",
    ),
    Mutation(
        "chain: a route is renamed under an event's subject", "a later filter lists both paths",
        "crowd/node/chain_inputs.py", "not may_share_path(old_path, path)\n        layouts", "False\n        layouts",
        test="tests/unit/node/test_chain_inputs.py::test_renamed_route_needs_both_paths_where_an_event_has_them",
    ),
    Mutation(
        "bypass: a gained route lacks an excluded value", "the exclusion is edited with it",
        "crowd/node/misreadings.py", "yield from find_exclusion_gaps(proposal)", "pass",
        test="tests/unit/node/test_gained_routes.py::test_new_route_needs_the_value_or_an_edited_exclusion",
    ),
    Mutation(
        "bypass: a revoked key returns under another name", "a filter with the old name has the new one",
        "crowd/node/misreadings.py", "yield from find_returned_keys(proposal)", "pass",
        test="tests/unit/node/test_returned_keys.py::test_returned_key_needs_its_new_name_in_the_filter",
    ),
    Mutation(
        "chain: a constant replaces a value", "a later consumer keeps the producer's header",
        "crowd/node/misread_copies.py", " or overwritten_value(sender, reads)", "",
        test="tests/unit/node/test_chain_forms.py::test_sender_keeps_a_value_that_is_read",
    ),
    Mutation(
        "chain: a route's edit outdates nothing", "a later exclusion stays until the earlier messages have passed",
        "crowd/ledger/chain_links.py", "        for route in routes:\n            known =", "        for route in (routes := ()):\n            known =",
        test="tests/unit/node/test_chain_inputs.py::test_old_form_is_read_until_every_member_and_sender_has_passed_the_edit",
    ),
    Mutation(
        "chain: a member still stores the old value", "a later exclusion stays until every member has the edit",
        "crowd/node/chain_rollouts.py", "if not edited:", "if True:",
        test="tests/unit/node/test_chain_inputs.py::test_old_form_is_read_until_every_member_and_sender_has_passed_the_edit",
    ),
    Mutation(
        "chain: the first consumer replays an old value", "it is restricted before a later exclusion",
        "crowd/delivery/old_messages.py", "(is_replayed and links.may_get_old_form(owner, position))", "False",
        test="tests/unit/replica/test_late_copies.py::test_message_from_before_a_routes_edit_reaches_a_later_exclusion_only_by_force",
    ),
    Mutation(
        "chain: a sender's route lacks a value", "a later filter's claim or variable is on every route",
        "crowd/node/misreadings.py", "yield from find_unsupplied_inputs(proposal)", "pass",
        test="tests/unit/node/test_chain_inputs.py::test_added_route_supplies_what_a_later_filter_reads",
    ),
    Mutation(
        "chain: a proxy hides the next route", "a link counts like a matching path",
        "crowd/node/chain_routes.py", ", *self._linked(sender)", ",",
        test="tests/unit/node/test_chain_links.py::test_chain_is_known_from_its_first_copy",
    ),
    Mutation(
        "chain: a command passes the guard", "it needs --force like any other risky table",
        "crowd/admin/ops/consumers.py", "if misread := misreading_by_command(", "if misread := False and misreading_by_command(",
        test="tests/unit/node/test_chain_links.py::test_command_is_checked_like_a_file",
    ),
    Mutation(
        "chain: a relay's replay passes a later exclusion", "an old copy is restricted at every distance",
        "crowd/delivery/old_messages.py", "if each.settings.exclude or each.filtered.count:", "if False:",
        test="tests/unit/replica/test_late_copies.py::test_relay_replays_an_old_copy_to_an_exclusion_only_by_force",
    ),
    Mutation(
        "chain: an edit outdates only the next route", "copies are old at any distance",
        "crowd/ledger/chain_links.py", "(sender, *self.consumers_after(sender, consumers))", "(sender,)",
        test="tests/unit/node/test_chain_links.py::test_reader_waits_for_old_copies_at_any_distance",
    ),
    Mutation(
        "chain: a new consumer misreads old copies", "its exclusion is not written for them",
        "crowd/delivery/old_messages.py", "and self._was_for_others(owner, position, letter)", "and False",
        test="tests/unit/replica/test_late_copies.py::test_new_consumer_gets_an_old_copy_only_by_force",
    ),
    Mutation(
        "chain: a catch-all gets a renamed route", "a delivery waits for a member that has its route",
        "crowd/producers/chained_deliveries.py", "rank < own if guard.is_stored else rank <= own", "False",
        test="tests/unit/producers/test_chained_deliveries.py::test_delivery_for_a_missing_route_stays_with_its_sender",
    ),
    Mutation(
        "chain: half of an edit applies", "a chain waits until one file has both ends",
        "crowd/ledger/definition_marks.py", "tables.is_half_applied(name) or ", "",
        test="tests/unit/producers/test_chained_deliveries.py::test_chain_waits_while_half_of_an_edit_is_in_force",
    ),
    Mutation(
        "chain: a renamed sender is bypassed", "a deleted table's backlog keeps its second route",
        "crowd/node/withheld_file.py", "in find_chains_of_deleted_tables(config, ledger, recorded):", "in ():",
        test="tests/unit/node/test_deleted_tables.py::test_chains_second_route_is_not_edited_past_a_renamed_first_consumer",
    ),
    Mutation(
        "chain: two messages share a key", "each message that crowd delivers has its own key",
        "crowd/producers/ingest.py", "key + identity if is_supported else key", "key",
        test="tests/unit/producers/test_chained_deliveries.py::test_only_attempts_of_one_delivery_share_a_key",
    ),
    Mutation(
        "chain: the sender keeps its first mark", "a delivery names the definition in force",
        "crowd/delivery/pipeline.py", "self._definition_mark = definition_mark(",
        'self._definition_mark = vars(self).get("_definition_mark") or definition_mark(', profile="files", seeds=20,
    ),
    Mutation(
        "chain: items with one id are duplicates", "each message that crowd delivers to itself is stored",
        "crowd/producers/ingest.py", "sender = sender.of_delivery(identity)", "pass",
        test="tests/unit/producers/test_event_senders.py::test_messages_of_another_cluster_that_share_an_id_are_kept",
    ),
    Mutation(
        "chain: a batch has one sender", "two producers' events with one ID are both stored",
        "crowd/producers/ingest.py", "return self.compares_users and request", "return False and request",
        test="tests/unit/producers/test_event_senders.py::test_batched_messages_that_share_an_id_are_kept",
    ),
    Mutation(
        "loop: a proxy hides it", "a delivery that returns without its trace is refused",
        "crowd/producers/delivery_loops.py", "is_own and ids.tag", "False and ids.tag",
        test="tests/unit/producers/test_delivery_loops.py::test_own_delivery_without_its_trace_is_refused",
    ),
    Mutation(
        "chain: a dead end confirms", "a delivery to a route without a consumer stays with its sender",
        "crowd/producers/delivery_loops.py", "_DEAD_END if is_dead_end else None", "None",
        test="tests/unit/producers/test_delivery_loops.py::test_delivery_to_a_route_without_a_consumer_is_refused",
    ),
    Mutation(
        "revision: catching up counts as an edit", "a member that missed two edits serves the file in force",
        "crowd/node/relaxing_edits.py", " or _is_catching_up(config, ledger):", ":",
        test="tests/unit/node/test_catching_up.py::test_member_serves_the_file_in_force_after_missed_edits",
    ),
    Mutation(
        "revision: a successor counts as a duplicate", "a renamed consumer can be edited while a member is down",
        "crowd/node/outdated_renames.py", "if not _is_successor(new, x, ledger))", "if True)",
        test="tests/unit/node/test_catching_up.py::test_renamed_consumer_can_be_edited_while_a_member_has_its_old_name",
    ),
    Mutation(
        "loop: a trace keeps the first route", "a delivery names its own message's route",
        "crowd/delivery/route_tracer.py", "if position not in self._span:", "if not self._span:",
    ),
    Mutation(
        "loop: the trace is ignored", "a delivery that returns to its route does not count",
        "crowd/producers/delivery_loops.py", "if rounds and not self.allows_loops:", "if False:",
        test="tests/unit/producers/test_delivery_loops.py::test_request_that_returns_to_its_route_is_refused",
    ),
    Mutation(
        "loop: a restore hides it", "a restored cluster recognizes its predecessor's deliveries",
        "crowd/producers/delivery_loops.py", "ids.tag, *ids.last_position_by_predecessor", "(ids.tag,)",
        test="tests/unit/producers/test_delivery_loops.py::test_restored_cluster_refuses_what_its_predecessor_delivered",
    ),
    Mutation(
        "loop: a batch forgets earlier routes", "a loop through a batch is detected",
        "crowd/model/route_trace.py", 'found += b"," + value', "pass",
        test="tests/unit/producers/test_delivery_loops.py::test_batch_passes_on_only_what_its_messages_share",
    ),
    Mutation(
        "loop: a consumer feeds itself", "a delivery to another route of its consumer does not count",
        "crowd/producers/delivery_loops.py", "route, _consumers_of(route, log.route_masks))", "route, ())",
        test="tests/unit/producers/test_delivery_loops.py::test_delivery_to_another_route_of_its_consumer_is_refused",
    ),
    Mutation(
        "revision: a survivor rolls back alone", "an outdated file does not change a recovered cluster",
        "crowd/node/withheld_file.py", "    if record.predecessor:", "    if False:",
        test="tests/unit/node/test_earlier_tables.py::test_survivor_with_an_earlier_table_changes_nothing_until_a_command",
    ),
    Mutation(
        "revision: a new disk's reload undoes a command", "a table that a command replaced does not return from a new disk",
        REVISIONS, "if digests[x] in self.commands.replaced}", "if False}",
        test="tests/unit/node/test_abandoned_edits.py::test_reload_before_a_new_disk_joins_does_not_undo_a_command",
    ),
    Mutation(
        "revision: any deleted table excuses", "a member that missed an edit does not undo it by a new table",
        "crowd/node/undone_commands.py", "each.tables.get(label) == digest_table(current)", "label in each.tables",
        test=FOREIGN_TESTS + "table_that_was_deleted_before_an_edit_does_not_undo_that_edit",
    ),
    Mutation(
        "bypass: an outdated table confirms", "an outdated member renames no subscribed route",
        "crowd/node/bypassed_consumers.py", " - _unedited_outdated_tables(config, ledger)", "",
        test=BYPASS_TESTS + "outdated_member_does_not_rename_a_route_that_it_does_not_know_is_subscribed",
    ),
    Mutation(
        "revision: a command blocks a rollout", "an edit can be repeated after a rollback by command",
        GUARD, "if not plan.ignored_edits:", "if True:",
        test=COMMAND_TESTS + "reload_repeats_an_edit_that_a_command_rolled_back",
    ),
    Mutation(
        "revision: a lost member's retention ends", "an automatic rollback deletes no dead letter",
        GUARD, "_safe_rollbacks(plan, in_force) or ", "",
        test=COMMAND_TESTS + "rollback_by_a_removal_keeps_the_longer_retention",
    ),
    Mutation(
        "revision: a removal proposes nothing", "a filter that no file has any more is rolled back",
        "crowd/node/revision_proposer.py", "            self._roll_back_abandoned_filters()\n", "",
        test="tests/unit/node/test_abandoned_edits.py::test_removing_the_edited_members_rolls_back_a_narrower_filter",
    ),
    Mutation(
        "revision: a returning table rolls back", "an outdated file never replaces a definition",
        REVISIONS, "previous is None and 0 < new < max(others, default=0):", "False:",
        test=REVISION_TESTS + "repairing_a_truncated_outdated_file_is_not_a_rollback",
    ),
    Mutation(
        "revision: an overtaken reload applies", "a reload in a partition does not undo a later edit",
        REVISIONS, "reloaded_after == self._table.last_number:", "reloaded_after is not None:",
        test=REVISION_TESTS + "reload_in_a_partition_does_not_undo_a_later_edit",
    ),
    Mutation(
        "revision: an earlier session's file applies", "a member's files apply in order",
        "crowd/ledger/ledger.py", "session[0] > proposal.session", "False",
        test=REVISION_TESTS + "delayed_proposal_of_an_earlier_file_is_void",
    ),
    Mutation(
        "revision: a subscription ends at once", "a consumer keeps the routes that a file promises",
        PROMISES, "return defined | kept & ~self._ended.get(consumer, 0)", "return defined",
        also=((PROMISES, "return promised & ~route_mask & ~self._ended.get(consumer, 0)", "return 0"),),
        profile="files", seeds=10,
    ),
    Mutation(
        "revision: a command overrides later files", "a command overrides only earlier promises",
        PROMISES, "self._set_ended(consumer, ended & self.promised(consumer))", "pass",
        test=REVISION_TESTS + "operators_command_does_not_override_a_later_promise",
    ),
    Mutation(
        "revision: an old format ends a subscription", "such an edit waits for every member",
        "crowd/node/config_sync.py", " or needs_rollout(command, ledger, versions)", "",
        test=REVISION_TESTS + "edit_that_ends_a_subscription_waits_for_an_absent_member",
    ),
    Mutation(
        "revision: a renamed variable is absent", "a route's variables can be renamed in one step",
        "crowd/delivery/message_reader.py", "route_with_variable(own, variable, known)", "own",
        test="tests/unit/delivery/test_filters.py::test_renamed_path_variable_is_read_on_the_old_route_too",
    ),
    Mutation(
        "revision: a broken promise is served", "an outdated file's route responds 503",
        PROMISES, "return promised & ~route_mask & ~self._ended.get(consumer, 0)", "return 0",
        profile="files", seeds=80,
    ),
    Mutation(
        "revision: messages precede their file", "messages wait until the ledger has the node's file",
        PROPOSER, "not self._is_due or self.is_blocked", "True",
        profile="files", seeds=60,
    ),
    Mutation(
        "revision: a batch outlives its file", "a reload voids the batches in flight",
        PROPOSER, "self._engine.proposer.replace_session()", "self._propose()",
        test=REVISION_TESTS + "batch_in_flight_during_a_rename_is_delivered_or_refused",
    ),
    Mutation(
        "revision: a file without routes starts", "a truncated file is refused",
        REFUSALS, "if had_routes and not configuration.has_routes:", "if False:",
        profile="files", seeds=200,
    ),
    Mutation(
        "a removal expires redeliveries", "only --backlog drop lets a removal delete a pending message",
        "crowd/admin/ops/consumers.py", "    require_no_expiring_redelivery(self.commands, consumer)\n        # Messages", "    pass\n        # Messages",
        test="tests/unit/admin/test_operators.py::test_removal_that_would_delete_an_old_redelivery_requires_drop",
    ),
    Mutation(
        "retention: a replay overtakes a removal", "a removal is checked again when it applies",
        "crowd/ledger/ledger.py", "return bool(self.expiring_redeliveries(consumer, self.log_time_us))", "return False",
        test="tests/unit/admin/test_operators.py::test_replay_that_overtakes_a_removal_prevents_it",
    ),
    Mutation(
        "retention: a replay overtakes a cancellation", "a cancellation is checked again when it applies",
        "crowd/ledger/ledger.py", "return self.is_replay_needed_by_others(consumer, self.log_time_us)", "return False",
        test="tests/unit/replica/test_replay_expiry.py::test_cancellation_is_checked_again_when_it_applies",
    ),
    Mutation(
        "an early confirmation is forgotten", "a majority reinstates access in any order",
        "crowd/node/revocations.py", "len(self._edited_by)", "len(self.reinstated_by)",
        test="tests/unit/node/test_reinstatement_order.py::test_outdated_member_counts_if_it_had_loaded_the_removal",
    ),
    Mutation(
        "retention: a later max_age is ignored", "a removed consumer's dead letters can be kept longer",
        "crowd/ledger/dead_letter_retention.py", "longest_us.get(original_name(old.name), 0)", "0",
        profile="letters", seeds=200,
    ),
    Mutation(
        "retention: the leader ignores its file", "a file that may yet apply keeps its dead letters",
        "crowd/delivery/dead_letter_expiry.py", "self._leadership.undecided_tables()", "()",
        test="tests/unit/node/test_dead_letter_retention.py::test_leader_keeps_what_its_undecided_file_would_keep",
    ),
    Mutation(
        "revision: a lost variable starts", "a variable that falls back to its default is refused",
        REFUSALS, "if name in were_set:", "if False:", profile="files", seeds=30,
    ),
    Mutation(
        "revision: a new variable gives its default", "a variable that only other members have is refused",
        "crowd/node/unset_variables.py", "if others and name not in known:", "if False:", profile="file-variables", seeds=30,
    ),
    Mutation(
        "revision: the first node takes a default", "a new variable's default changes no existing table",
        "crowd/node/unset_variables.py", "for name, label in _changed_tables(config, recorded)}", "for name, label in ()}",
        test="tests/unit/node/test_unset_variables.py::test_first_node_refuses_a_new_default_that_changes_a_table",
    ),
    Mutation(
        "revision: variables are outdated", "a restore needs the variables that were last in use",
        "crowd/ledger/revisions.py", "self._update_variables(revision)", "pass",
        test="tests/unit/node/test_unset_variables.py::test_first_file_is_compared_with_the_variables_now_in_use",
    ),
    Mutation(
        "revision: a new disk forgets the refusals", "the cluster remembers a member's routes and variables",
        PROPOSER, "list(refusals_from_ledger(own, ledger)) or ", "", profile="files", seeds=150,
    ),
    Mutation(
        "revision: a new disk forgets the marker", "the cluster remembers that a member's file had its last line",
        "crowd/node/truncated_files.py", "if node in marked or (marked and node not in hashes):", "if False:", profile="files", seeds=150,
    ),
    Mutation(
        "revision: revoked access returns", "a node that starts with a revoked grant closes its route",
        "crowd/node/revoked_access.py", "        if was_serving:", "        if True:", profile="files", seeds=150,
    ),
    Mutation(
        "revision: a revoked client outlasts its consumer", "a running member closes a revoked route once its consumer is removed",
        "crowd/node/revoked_access.py", "            self._close_routes_of_removed_consumers()", "            pass",
        test="tests/unit/node/test_revoked_access.py::test_running_member_closes_a_revoked_route_once_its_consumer_is_removed",
    ),
    Mutation(
        "revision: a revocation waits for the log", "a member that is behind applies its peers' revocations",
        "crowd/node/revocation_notices.py", "if notice.index > self._index:", "if False:",
        profile="files", seeds=150,
    ),
    Mutation(
        "revision: any other pattern revokes", "a route that admits the same clients keeps a grant",
        "crowd/node/revocations.py", "(had and not lacks and not self.is_in_force)", "False",
        test="tests/unit/node/test_revoked_access.py::test_key_survives_a_wider_pattern_until_most_members_remove_it",
    ),
    Mutation(
        "revision: an open route is never revoked", "a removed route is revoked if a guarded one takes its requests",
        "crowd/node/grants.py", "yield IS_SET, _ALL_FILES, checks", "pass",
        test="tests/unit/node/test_revoked_access.py::test_open_route_is_revoked_by_a_key_that_follows_its_rename",
    ),
    Mutation(
        "revision: a moved method keeps its keys", "requests are compared across routes",
        "crowd/node/grants.py", "self._edited_pairs(edited)", "self._edited_pairs(set())",
        test="tests/unit/node/test_grants.py::test_old_file_serves_no_client_that_the_router_now_rejects",
    ),
    Mutation(
        "revision: any new route is a rename", "a removed route is revoked beside an unrelated new one",
        "crowd/node/grants.py", "unserved if stands_for_route else 0", "0",
        test="tests/unit/node/test_revoked_access.py::test_member_that_missed_an_edit_closes_only_what_it_restricts",
    ),
    Mutation(
        "revision: another spelling stays open", "a catch-all closes with a newly guarded path",
        "crowd/node/grants.py", "{*map(ranks.index, ranks)}", "[0]",
        test="tests/unit/node/test_grants.py::test_old_file_serves_no_client_that_the_router_now_rejects",
    ),
    Mutation(
        "revision: a removed origin stays allowed", "origins are compared like networks",
        "crowd/node/grants.py", "yield ORIGINS, request.origin_lists, _ALL_FILES", "pass",
        test="tests/unit/node/test_grants.py::test_old_file_serves_no_origin_that_the_router_now_rejects",
    ),
    Mutation(
        "revision: durations are compared as text", "a shorter duration revokes every longer one",
        "crowd/node/route_history.py", "float(x) >= float(value)", "x == value",
        test="tests/unit/node/test_grants.py::test_shortened_duration_revokes_every_longer_one",
    ),
    Mutation(
        "revision: a former name stays open", "an open route is revoked if a guarded one may replace it",
        "crowd/node/grants.py", "if x & -x > same & -same", "if False",
        profile="files", seeds=300,
    ),
    Mutation(
        "revision: a minority keeps a key", "a member that never had a grant counts against it",
        "crowd/node/revocations.py", "and self._had_majority", "and False",
        test="tests/unit/node/test_revoked_access.py::test_key_is_revoked_although_one_member_never_had_it",
    ),
    Mutation(
        "revision: new disks never revoke", "an earlier file on every member removes its grants",
        "crowd/node/revocations.py", "if not image.is_outdated:", "if False:",
        test="tests/unit/node/test_revoked_access.py::test_earlier_file_on_every_new_disk_revokes",
    ),
    Mutation(
        "revision: an old image revokes", "an earlier file on a new disk removes no grant",
        "crowd/node/revocations.py", "if change.may_be_old_image:", "if False:",
        test="tests/unit/node/test_revoked_access.py::test_old_images_do_not_revoke_a_later_key",
    ),
    Mutation(
        "revision: an old image is ready", "a new disk that refuses a route stops a rolling replacement",
        SYNC, "record.mark_new_disk()", "pass",
        test="tests/unit/node/test_table_terms.py::test_old_image_that_is_refused_stops_the_replacement",
    ),
    Mutation(
        "revision: an old image serves", "a superseded table binds on a new disk",
        "crowd/node/lasting_conflicts.py", " or is_new_disk", "",
        test="tests/unit/node/test_table_terms.py::test_old_image_with_superseded_terms_stops_the_replacement",
    ),
    Mutation(
        "revision: a disk stays new", "a node that has served all its routes stays ready during a rollout",
        SYNC, "self._record.on_new_disk_accepted()", "pass",
        test="tests/unit/node/test_table_terms.py::test_new_disk_that_has_served_stays_ready_during_a_rollout",
    ),
    Mutation(
        "revision: a reload skips the first check", "a new disk compares whichever file it runs by then",
        PROPOSER, "if self._is_due and self._exit_if_refused():", "if False:",
        test="tests/unit/node/test_truncated_files.py::test_reload_does_not_skip_the_first_check",
    ),
    Mutation(
        "revision: a joining member missed nothing", "a first revision does not undo a later edit",
        REVISIONS, "and label in self._table.applied_labels:", "and False:",
        test=REVISION_TESTS + "first_revision_of_a_member_does_not_undo_an_edit_that_it_missed",
    ),
    Mutation(
        "revision: an outdated table is edited", "an edit reverts no filter or URL that its member missed",
        REVISIONS, "label not in withheld and ", "",
        test=REVISION_TESTS + "ledger_alone_withholds_the_url_of_an_outdated_table",
    ),
    Mutation(
        "revision: a conflict is served", "a filter drops nothing that a newer file promises",
        "crowd/ledger/conflicts.py", "conflicts.add(table.name)", "pass", profile="files", seeds=200,
    ),
    Mutation(
        "revision: a retired route is served", "an absent member's route without a consumer responds 503",
        "crowd/ledger/definitions.py", ", stored_by_all)", ", -1)",
        test=CONFLICT_TESTS + "absent_member_refuses_a_route_that_was_retired_with_its_consumer",
    ),
    Mutation(
        "revision: an override outlives its table", "a table that returns makes a new promise",
        "crowd/ledger/definitions.py", "self.conflicts.forget_uncontradicted_commands()", "pass",
        test=CONFLICT_TESTS + "override_ends_with_the_last_member_that_has_the_table",
    ),
    Mutation(
        "revision: an old format hides a rollback", "a member that had another file makes a new promise",
        "crowd/ledger/conflicts.py", "if served_before_revisions is not None:", "if False:",
        test=CONFLICT_TESTS + "rollback_of_one_member_on_a_new_disk_is_refused",
    ),
    Mutation(
        "revision: an oversized file is served", "a file beyond the limits breaks no promise",
        SYNC, " and not self._revisions.is_blocked", "",
        test=CONFLICT_TESTS + "file_beyond_the_consumer_limit_is_refused_where_it_promises_more",
    ),
    Mutation(
        "revision: a deferred file is served", "a file that waits for a member breaks no promise",
        "crowd/node/route_gate.py", "closed.union(broken.paths if broken else ())", "closed",
        test=CONFLICT_TESTS + "file_that_waits_for_an_absent_member_is_refused_where_it_promises_more",
    ),
    Mutation(
        "revision: a deferred consumer has no placeholder", "a file that waits keeps its routes open",
        SYNC, "(table, *placeholders_for(table))", "(table,)",
        test=PLACEHOLDER_TESTS + "deferred_consumer_inherits_the_backlog",
    ),
    Mutation(
        "revision: a placeholder stays", "any file's table replaces a placeholder",
        "crowd/ledger/ledger.py", " if not is_placeholder(x.definition)]", "]",
        test=PLACEHOLDER_TESTS + "file_on_a_new_disk_replaces_a_placeholder",
    ),
    Mutation(
        "revision: an old format hides a conflict", "a conflict raises the format",
        SYNC, "needs_revisions = broken or ", "needs_revisions = ",
        test=CONFLICT_TESTS + "new_disk_that_promises_more_is_refused_until_a_command",
    ),
    Mutation(
        "revision: a removal hides a subscription", "an event that no consumer received can be resent",
        "crowd/ledger/ledger.py", "self.missed.on_config_applied(self, before)  # a sub", "pass  # a sub",
        test=REVISION_TESTS + "subscription_that_a_removal_begins_is_recorded",
    ),
    Mutation(
        "revision: an old format reverts an edit", "a returning member withholds outdated tables",
        SELECTOR, "return edited - outdated,", "return edited,",
        test="tests/unit/node/test_outdated_files.py::test_member_that_missed_an_edit_changes_nothing",
    ),
    Mutation(
        "revision: an old format keeps a lost disk's filter", "a filter that no file has any more is rolled back",
        SELECTOR, "edited |= abandoned_tables(configuration, ledger)", "pass",
        test="tests/unit/node/test_abandoned_edits.py::test_replacing_the_only_edited_member_rolls_back_without_revisions",
    ),
    Mutation(
        "file proposes unedited consumers", "a file changes a consumer only if its table was edited",
        EDITS, "tuple(filter(is_proposed, config.consumers))", "config.consumers",
        test=TESTS + "only_edited_tables_are_applied",
    ),
    Mutation(
        "file repeats a table that is being changed", "only an idle leader repeats unedited tables",
        EDITS, "if is_ledger_final and consumer ==", "if consumer ==",
        test=TESTS + "reload_does_not_undo_a_concurrent_command",
    ),
    Mutation(
        "file proposes unedited routes", "an unedited route is named with the cluster's definition",
        EDITS, "> ledger.format else replicated.definition", "> ledger.format else route",
        test=TESTS + "outdated_file_does_not_undo_another_nodes_edits",
    ),
    Mutation(
        "file proposes unedited limits", "a file changes the idempotency limits only if they were edited",
        EDITS, "config.idempotency if sets_limits else None", "config.idempotency",
        test=TESTS + "outdated_file_does_not_undo_another_nodes_edits",
    ),
    Mutation(
        "file recreates a removed consumer", "a node without a baseline respects tombstones",
        EDITS, "consumer.name not in known", "consumer.name not in in_force",
        test=TESTS + "node_without_a_baseline_adds_only_what_the_cluster_never_had",
    ),
    Mutation(
        "file adds a route without its subscribers", "a new route is delivered to the tables that name it",
        EDITS, "(widened,) if widened != current else ()", "()",
        test=TESTS + "node_without_a_baseline_subscribes_to_the_routes_that_it_adds",
    ),
    Mutation(
        "file renews an ended subscription", "an unedited table subscribes only to routes that are new",
        EDITS, " - ledger.routes.keys() - ", " - ",
        test=TESTS + "node_without_a_baseline_subscribes_to_the_routes_that_it_adds",
    ),
    Mutation(
        "file is compared with the baseline only", "an edit that is undone may still be committed",
        EDITS, "for each in earlier)", "for each in earlier[:1])",
        test=TESTS + "table_counts_as_edited_if_any_earlier_version_differs",
    ),
    Mutation(
        "file is proposed from a stale ledger", "a node catches up before it decides what is new",
        SYNC, "is_ready = self._is_caught_up and not", "is_ready = not",
        test=TESTS + "node_that_is_catching_up_does_not_take_a_consumer_for_new",
    ),
    Mutation(
        "file is proposed before it is recorded", "the record is written ahead of the proposal",
        SYNC, " and not self._record.is_saving", "",
        test=TESTS + "file_is_recorded_before_it_is_proposed",
    ),
    Mutation(
        "file is compared with an outdated record", "the baseline is the file whose hash the ledger has",
        SELECTOR, "since_hash = self.startup_hash", "since_hash = self.last_applied_hash",
        test=TESTS + "record_from_before_a_downgrade_is_not_a_baseline",
    ),
    Mutation(
        "file on a wiped disk counts as edited", "a baseline is reconstructed only after an upgrade",
        SYNC, "engine.journal.last_index > 1", "True",
        test=TESTS + "wiped_disk_is_not_mistaken_for_an_upgrade",
    ),
    Mutation(
        "file changes are logged again", "a restart does not repeat old changes in the log",
        "crowd/node/definition_log.py", "index <= self._record.logged_index or ", "",
        test=LOG_TESTS + "restart_logs_only_the_changes_that_the_node_missed",
    ),
    Mutation(
        "the engine stops inside a tick", "no tick uses a closed file", "crowd/replica/engine.py",
        'await deferLater(cast("Any", self.clock), 0)', "pass",
        test="tests/unit/replica/test_engine.py::test_engine_stops_only_after_the_tick_that_acknowledges_its_last_producer",
    ),
    Mutation(
        "propose without decoding", "nothing enters the log unless it decodes", "crowd/replica/engine.py",
        "        require_decodable(command, encoded_command)\n        if self.raft.is_leader:",
        "        if self.raft.is_leader:",
        test="tests/unit/replica/test_undecodable_commands.py::test_invalid_command_is_neither_appended_nor_forwarded",
    ),
)  # fmt: skip
