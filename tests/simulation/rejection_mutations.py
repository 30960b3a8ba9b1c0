"""Mutations of crowd in front of an API. See `tests.simulation.mutation` for the format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

LEDGER = "crowd/ledger/ledger.py"
LOADER = "crowd/delivery/backlog_loader.py"
PLAN = "crowd/delivery/scheduling/scheduler.py"
POLICY = "crowd/waiting/policy.py"
BYPASS = "crowd/waiting/breaker_bypass.py"
ENGINE = "crowd/replica/engine.py"
PROPOSER = "crowd/replica/proposer.py"
REDIRECT = "crowd/delivery/scheduling/redirect.py"
OF_REDIRECTS = "tests/unit/delivery/scheduling/test_redirect.py::"
BURST = "tests/unit/waiting/test_burst.py::"
STALE = "tests/unit/replica/test_recent_rejections.py::"
FAILOVER = "tests/unit/delivery/test_scenarios.py::test_scenario[oldest-first-after-a-failover]"

FRONT = (
    Mutation(
        "keys of all clients", "a key belongs to one client of the API", "crowd/producers/ingest.py",
        "if identity else producer", "if False else producer", profile="responses",
    ),
    Mutation(
        "keys of all sessions", "cookies count where the response is returned",
        "crowd/producers/ingest.py", "with_cookies=may_get_consumer_response", "with_cookies=False", profile="responses",
    ),
    Mutation(
        "a rejection is a delivery", "a rejection that the client receives is logged", POLICY,
        "if not is_write_rejected_by_consumer(result, self._scheduler.settings.overrides):", "if True:",
        profile="responses",
    ),
    Mutation(
        "crowd's 401 is the client's", "a 401 for crowd's own credentials is retried",
        "crowd/delivery/scheduling/outcome.py", "        and not result.rejects_own_credentials\n", "",
        test="tests/unit/waiting/test_results_table.py::test_401_for_crowds_own_credentials_is_retried",
    ),
    Mutation(
        "a pause does not end a wait", "a rejection is retried once its client has had a 200",
        "crowd/waiting/window.py", "self.closed_through = seen", "pass",
        test="tests/unit/waiting/test_results_table.py::test_rejection_after_a_pause_in_a_quiet_cluster_is_retried",
    ),
    Mutation(
        "a rejection is settled first", "MarkMessagesDelivered does not overtake RecordConsumerRejections",
        "crowd/delivery/progress_reporter.py", "        if not self._try_propose_upstream_rejections(self._rejected, are_dead_letters=False):\n",
        "        if not (self._propose_deliveries() and self._try_propose_upstream_rejections(self._rejected, are_dead_letters=False)):\n", profile="responses",
    ),
    Mutation(
        "a rejected key stays", "a retry after a rejection is stored", LEDGER,
        "            self.idempotency.delete_idempotency_key_of(position)\n", "", profile="responses",
    ),
    Mutation(
        "append a stale attempt", "the leader drops a proposal that was sent before a rejection", ENGINE,
        "return not self.rejections.may_append(command.keys, sender_index)", "return False",
        profile="rejections",
    ),
    Mutation(
        "resend a stale attempt", "a proposer stops a proposal when it applies a rejection", PROPOSER,
        "if any(map(self._is_stale, batch.requests)):", "if False:", profile="rejections",
    ),
    Mutation(
        "propose a stale attempt", "a queued request is checked against rejections", PROPOSER,
        "if self._rejections.last_index and self._is_stale(request):", "if False:", profile="rejections",
    ),
    Mutation(
        "append a stale attempt before catching up", "a new leader first applies earlier rejections", ENGINE,
        "        if not self.raft.is_caught_up_leader:\n            return True", "        if False:\n            return True",
        test=STALE + "test_new_leader_drops_the_attempt_before_it_has_applied_the_rejection",
    ),
    Mutation(
        "a checkpoint hides a stale attempt", "any key may have been rejected before a checkpoint",
        "crowd/replica/snapshot_installer.py", "        replica.rejections.on_ledger_restored()\n", "",
        test=STALE + "test_leader_that_restarted_from_a_checkpoint_drops_the_attempt",
    ),
    Mutation(
        "reject what others received", "a write that another consumer may have is a dead letter", POLICY,
        "not self._pipeline.may_have_reached_others(self._consumer, position)", "True", profile="rejections",
    ),
    Mutation(
        "release during a rejection", "other consumers wait until a rejection is committed",
        "crowd/waiting/gate.py", "if position in being_rejected:", "if False:",
        test="tests/unit/waiting/test_rejections.py::test_other_consumers_wait_for_a_rejection_that_commits_after_the_wait_ends",
    ),
    Mutation(
        "a rejected write is replayed", "replays and new consumers skip rejected writes", LEDGER,
        "consumer.settle(rejected)", "pass",
        profile="responses",
    ),
    Mutation(
        "rejections are not restored", "checkpoints hold the rejections", LEDGER,
        "[self.erasures.snapshot_state(), origins, self._rejections.snapshot_state()]",
        "[self.erasures.snapshot_state(), origins]", profile="responses",
    ),
    Mutation(
        "log a rejection despite old members", "RecordConsumerRejections needs every member's support",
        "crowd/delivery/progress_reporter.py",
        "if not self._leadership.formats.describe_upgrade_blockers(REJECT_SINCE):", "if True:",
        test="tests/unit/waiting/test_rejections.py::test_rejection_is_a_dead_letter_while_a_member_is_too_old",
    ),
    Mutation(
        "others get a rejected write", "other consumers wait for the API's outcome",
        POLICY, "elif len(self._ledger.consumers) > 1:", "elif False:",
        test="tests/unit/waiting/test_rejections.py::test_other_consumers_get_only_the_writes_that_were_not_rejected",
    ),
    Mutation(
        "repeat what may be processed", "idempotent = false makes a dead letter", PLAN,
        "        if not may_repeat:\n", "        if False:\n", profile="responses",
    ),
    Mutation(
        "a full node acknowledges at once", "only the leader allows a 200 for a write that it may drop",
        "crowd/waiting/registry.py", "            return self._release_without_waiting(key)\n",
        "            return succeed(None)\n",
        test="tests/unit/waiting/test_release_without_waiting.py::test_acknowledged_write_becomes_a_dead_letter_if_a_retry_sees_its_rejection",
    ),
    Mutation(
        "repeat a batch", "idempotent = false holds for batches too",
        "crowd/delivery/scheduling/batch_scheduler.py", "safe_to_resend=self.settings.idempotent,",
        "safe_to_resend=True,",
        test="tests/unit/delivery/test_not_idempotent.py::test_batch_that_may_have_been_processed_is_not_split_and_resent",
    ),
    Mutation(
        "repeat without room", "a full dead-letter queue causes no repeat", PLAN,
        "        if not dead.safe_to_resend:\n", "        if False:\n",
        test="tests/unit/delivery/test_not_idempotent.py::test_request_is_not_repeated_while_the_dead_letter_queue_is_full",
    ),
    Mutation(
        "an unparked message loses its turn", "a full dead-letter queue does not change the first probe", PLAN,
        'if dead.reason == "window":', "if False:",
        test="tests/unit/delivery/scheduling/test_scheduler.py::test_message_that_cannot_be_parked_is_still_the_first_probe",
    ),
    Mutation(
        "a new message probes", "the oldest message probes an unreachable consumer", PLAN,
        "        if not breaker.is_second_probe:\n", "        if not self.queue.has_unattempted_messages:\n", profile="responses",
    ),
    Mutation(
        "only the oldest probes", "a message that always fails does not block the rest", PLAN,
        "        if not breaker.is_second_probe:\n", "        if True:\n",
        test="tests/unit/waiting/test_breaker_bypass.py::test_oldest_messages_that_always_fail_do_not_block_the_rest_forever[500]",
    ),
    Mutation(
        "no bypass", "one client's failures do not affect another", BYPASS,
        "if streak is None or streak.is_consumer_down_for_client(client_id):", "if True:",
        test="tests/unit/waiting/test_breaker_bypass.py::test_anonymous_clients_behind_one_address_get_the_apis_response",
    ),
    Mutation(
        "bypass in an outage", "an API that fails for everybody is shielded", BYPASS,
        "if streak is None or streak.is_consumer_down_for_client(client_id):", "if streak is None:",
        test="tests/unit/waiting/test_breaker_bypass.py::test_api_that_fails_for_everybody_is_shielded",
    ),
    Mutation(
        "bypass without a limit", "concurrency applies to waiting clients", PLAN,
        "        if bypassing >= self.limiter.limit:\n",
        "        if False:\n", profile="responses",
        also=((PLAN, "is_full = len(self._in_flight) - self._burst_count >= self.settings.concurrency", "is_full = False"),),
    ),
    Mutation(
        "trust a closed client", "a guess deletes no write whose client may have left", POLICY,
        "or self._waiters.may_have_left(self._consumer, position)", "or False",
        test="tests/unit/waiting/test_redirected_writes.py::test_guess_keeps_the_write_if_its_client_may_not_see_the_redirect",
    ),
    Mutation(
        "no burst", "waiting clients get the configured burst slots", POLICY,
        "if not limit or self._early_ack.has_old_backlog:", "if True:",
        test=BURST + "test_every_client_of_a_slow_api_gets_its_response",
    ),
    Mutation(
        "burst without a limit", "burst slots are limited", "crowd/delivery/scheduling/burst.py",
        " and len(self.in_flight) < self._limit", "", profile="responses",
    ),
    Mutation(
        "burst by default", "`concurrency` limits waiting clients unless bursts are configured",
        "crowd/waiting/burst_limit.py", "limit = settings.burst_concurrency if",
        "limit = (settings.burst_concurrency or 2) if", profile="responses",
    ),
    Mutation(
        "burst keeps a lowered limit", "a lower `burst_concurrency` applies at once", PLAN,
        "if settings.burst_concurrency < self.settings.burst_concurrency:", "if False:",
        test=BURST + "test_lowered_limit_applies_to_clients_that_already_wait",
    ),
    Mutation(
        "burst overtakes an old backlog", "a client does not overtake its acknowledged writes", PLAN,
        "if fresh and fresh[0] < position and", "if False and",
        test=BURST + "test_client_does_not_overtake_its_writes_in_an_old_backlog",
    ),
    Mutation(
        "burst starves the backlog", "burst attempts take no regular slot", PLAN,
        "is_full = len(self._in_flight) - self._burst_count >= self._in_flight_limit",
        "is_full = len(self._in_flight) >= self._in_flight_limit",
        test=BURST + "test_messages_without_a_client_keep_their_limit_and_are_not_starved",
        also=((PLAN, "or len(self._in_flight) - self._burst_count >=", "or len(self._in_flight) >="),),
    ),
    Mutation(
        "new messages overtake a replay", "a key's new messages wait for its replayed ones", LOADER,
        "            parts.scheduler.queue.replay_barrier = barrier.must_wait\n", "            pass\n", profile="replays",
    ),
    Mutation(
        "no memory budget", "messages in flight share a limit", "crowd/delivery/budgets.py",
        "max(half - self.used_bytes, own_left)", "half",
        test="tests/unit/delivery/test_memory_budget.py::test_slow_consumers_stay_within_the_limit_and_get_every_message",
    ),
    Mutation(
        "backoff outlasts an outage", "the next leader does not wait for a backoff from an outage", PLAN,
        "retries = tuple(_make_due_after_outage(message, now_s) for message in retries)", "pass", test=FAILOVER,
    ),
    Mutation(
        "a failover skips ahead", "after an outage the next leader starts with the oldest message", PLAN,
        "was_breaker_open and not is_pseudo_position(message.position)", "False and not is_pseudo_position(message.position)", test=FAILOVER,
    ),
    Mutation(
        "the end of a burst waits", "messages are read as soon as there is capacity",
        LOADER, "if not count and queue.cursor < ledger.last_position:", "if False:",
        test="tests/unit/delivery/test_properties.py::test_end_of_a_burst_does_not_wait_for_the_progress_timer",
    ),
    Mutation(
        "acknowledge a duplicate that does not wait", "a change of response_from drops no write that got 200",
        "crowd/waiting/registry.py", "engine.proposer.may_miss_rejection = self._may_miss_rejection", "pass",
        test="tests/unit/waiting/test_changed_routes.py::test_duplicate_is_refused_unless_it_waits_for_the_same_api",
    ),
    Mutation(
        "acknowledge an expired wait unasked", "a client never gets 200 for a rejected write",
        "crowd/waiting/registry.py", "return path in self.upstream_routes or ", "return False and ",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says",
    ),
    Mutation(
        "reject an acknowledged write", "a write that got a 200 becomes a dead letter instead",
        POLICY, "if is_inherited or self._waiters.may_be_acknowledged(self._consumer, position):", "if False:",
        test="tests/unit/waiting/test_rejections.py::test_write_that_may_have_got_a_200_is_kept_when_a_retry_gets_its_rejection",
    ),
    Mutation(
        "release a wait during its rejection", "a wait outlasts the commit of its rejection",
        "crowd/waiting/table.py", " and position not in table.rejected:", ":",
        test="tests/unit/waiting/test_registry.py::test_wait_that_expires_during_a_slow_commit_gets_the_rejection",
    ),
    Mutation(
        "acknowledge a dead letter", "a client that expects the API's response gets no 200 for a dead letter",
        "crowd/waiting/registry.py", 'elif not result.status and result.state == "dead":', "elif False:",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says[prefer: 422, before this duplicate came]",
    ),
    Mutation(
        "acknowledge an unrepeatable write in flight", "a stopping node gives no 200 for a write that would not be retried",
        "crowd/waiting/table.py", "if result is UNKNOWN:", "if result := UNKNOWN:",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says[upstream: none, node stops, not idempotent]",
    ),
    Mutation(
        "release a wait during its dead letter", "a wait outlasts the commit of its dead letter",
        "crowd/waiting/table.py", 'cached.result.state == "dead":', "False:",
        test="tests/unit/waiting/test_registry.py::test_wait_that_expires_while_its_dead_letter_commits_gets_no_200",
    ),
    Mutation(
        "acknowledge at a handover", "a wait continues when the leader stops",
        "crowd/delivery/dispatcher.py", "self.awaited.leave_waiters_to_next_leader()", "pass",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says[upstream: 201, from the next leader]",
    ),
    Mutation(
        "retry an abandoned rejection", "a rejection whose client left without a 200 is not retried",
        "crowd/waiting/policy.py", "is_abandoned = self._is_abandoned_rejection(position, result)", "is_abandoned = False",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says[upstream: 422, the client has left]",
    ),
    Mutation(
        "drop an abandoned rejection", "a rejection that no client receives is kept",
        "crowd/waiting/policy.py", "        if is_abandoned or ", "        if ",
        test="tests/unit/waiting/test_results_table.py::test_client_and_log_get_what_the_table_says[upstream: 422, after a 504]",
    ),
    Mutation(
        "acknowledge a forgotten rejection", "a compacted rejection does not become crowd's 200",
        "crowd/waiting/registry.py", "if subscription.is_rejectable and not result.status:", "if False:",
        test="tests/unit/waiting/test_release_without_waiting.py"
        "::test_outcome_that_was_compacted_during_a_partition_is_not_acknowledged",
    ),
    Mutation(
        "share a response between users", "a duplicate gets only its own client's response",
        "crowd/waiting/registry.py", "former if is_same else KEY_OF_ANOTHER_CLIENT", "former",
        test="tests/unit/waiting/test_duplicates.py::test_another_user_gets_neither_the_response_nor_the_id",
    ),
    Mutation(
        "time out a queued burst", "a burst does not time out while its server responds",
        "crowd/http/client/server_queue.py", "if response_s is None or not connection.is_ready:", "if True:",
        test="tests/unit/delivery/test_server_queue.py::test_burst_does_not_time_out_while_the_server_works_through_its_queue",
    ),
    Mutation(
        "a session's page confirms a form", "a form that may have reached a login page keeps a copy",
        REDIRECT, "is_doubtful = has_session or ", "is_doubtful = ",
        test="tests/unit/delivery/test_groups.py::test_form_is_kept_if_its_200_may_be_a_login_page",
    ),
    Mutation(
        "a page confirms a form without a cookie", "any form keeps a copy if it gets a page",
        REDIRECT, "has_session or may_be_page", "has_session",
        test="tests/unit/delivery/test_groups.py::test_form_without_a_cookie_is_kept_if_it_gets_a_page",
    ),
    Mutation(
        "a listed location confirms a form that returns to it", "a redirect to the form's page keeps a copy",
        REDIRECT, "and _leads_back(url, message):", "and False:",
        test="tests/unit/delivery/test_redirect_back.py::test_redirect_to_the_forms_page_keeps_a_copy",
    ),
    Mutation(
        "a session's page confirms an upload", "any write with a cookie keeps a copy if it gets a page",
        REDIRECT, " or not _is_short_reply(response_headers)", "",
        test="tests/unit/delivery/test_groups.py::test_sessions_upload_is_kept_if_it_gets_a_page",
    ),
    Mutation(
        "guess from the request's words", "a saved form is not repeated because of its own name", REDIRECT,
        "own_path, query = _without_echoes(url, message)", "own_path = path",
        test=OF_REDIRECTS + "test_word_from_the_request_drives_no_guess",
    ),
    Mutation(
        "a return address hides a login", "a login page is detected even if the request has its name", REDIRECT,
        "path if is_detour else echoes", "echoes",
        test=OF_REDIRECTS + "test_request_hides_no_login_or_error_page",
    ),
)  # fmt: skip
