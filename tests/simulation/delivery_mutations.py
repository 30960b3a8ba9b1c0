"""Mutations of delivery and letters. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation
from tests.simulation.rejection_mutations import FRONT

BATCH_PLAN = "crowd/delivery/scheduling/batch_scheduler.py"
OF_DISPATCHER = "tests/unit/delivery/test_dispatcher.py::"
OF_BATCHES = "tests/unit/delivery/test_batches.py::"
OF_EXACT_LIMITS = "tests/unit/delivery/scheduling/test_exact_limits.py::"
OF_BALANCING = "tests/unit/http/client/test_balancing.py::"
POOL = "crowd/http/client/pool.py"
OF_GROUPS = "tests/unit/delivery/test_groups.py::"
OF_PLAN = "tests/unit/delivery/scheduling/test_scheduler.py::"

DELIVERY = (
    *FRONT,
    # --- retry.max_attempts and breaker.consecutive_failures --------------------------------------
    Mutation(
        "max_attempts ignores some responses", "every response counts toward retry.max_attempts",
        "crowd/delivery/scheduling/scheduler.py", "if settings.counts_every_response:", "if False:",
    ),
    Mutation(
        "max_attempts counts probes", "an outage uses up no attempts once the breaker is open",
        "crowd/delivery/scheduling/dead_letter_policy.py",
        "counts=not is_probe and (has_response or failure.counts)", "counts=has_response or failure.counts",
    ),
    Mutation(
        "max_attempts counts failures to connect", "only a consumer's response uses up an attempt",
        "crowd/delivery/scheduling/dead_letter_policy.py",
        "has_response = http_status_or_equivalent(result) > 0", "has_response = True",
        test=OF_EXACT_LIMITS + "test_old_option_probes_and_connection_failures_use_up_no_attempts",
    ),
    Mutation(
        "consecutive_failures counts a message once", "10 counts like any other threshold",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "settings.consecutive_failures is not None", "settings.consecutive_failures not in {None, 10}",
        test=OF_EXACT_LIMITS + "test_breaker_options_apply_at_the_old_defaults",
    ),
    # --- Several instances and connection reuse ---------------------------------------------------
    Mutation(
        "one instance opens the breaker", "the breaker opens only if every instance fails",
        "crowd/delivery/scheduling/feedback.py", "if result.is_isolated and", "if False and",
        profile="retries",
    ),
    Mutation(
        "repeat after a 502", "a 502 may follow a processed request",
        "crowd/delivery/scheduling/outcome.py", "result.status != 503", "result.status not in {502, 503}",
        test="tests/unit/delivery/test_not_idempotent.py::test_request_that_may_have_been_processed_becomes_a_dead_letter",
    ),
    Mutation(
        "resend a write to another instance", "a request that is not repeatable is written once",
        POOL, "(not exchange.is_repeatable or exchange.was_resent", "(exchange.was_resent",
        test=OF_BALANCING + "test_unrepeatable_request_is_never_resent",
    ),
    Mutation(
        "a failed resumption is offered again", "a server that aborts resumptions gets full handshakes",
        "crowd/http/client/tls_sessions.py", "self._clock.seconds() + PAUSE_S", "-math.inf",
        test="tests/unit/http/client/test_tls_sessions.py::test_failed_resumption_is_followed_by_a_full_handshake",
    ),
    Mutation(
        "a write reuses a connection", "only a repeatable request can race with an idle close",
        POOL, "may_reuse = exchange.is_repeatable and ", "may_reuse = ",
        test=OF_BALANCING + "test_closing_connections_fail_no_request",
    ),
    Mutation(
        "a write on a reused connection is resent", "keepalive never repeats a write",
        POOL, "(not exchange.is_repeatable or exchange.was_resent", "(not (exchange.is_repeatable or exchange.reused) or exchange.was_resent",
        test=OF_BALANCING + "test_write_on_a_reused_connection_is_never_resent",
    ),
    Mutation(
        "server errors eject every instance", "one broken endpoint leaves most instances in use",
        "crowd/http/client/balancer.py", "ejected[:-limit]", "ejected[:0]",
        test=OF_BALANCING + "test_broken_endpoint_removes_at_most_a_third_of_the_instances",
    ),
    Mutation(
        "open streams count as load", "idle streams do not divert requests",
        "crowd/http/client/balancer.py", "0 if for_stream else len(instance.streams)", "0",
        test=OF_BALANCING + "test_open_streams_are_no_load_for_other_requests",
    ),
    Mutation(
        "an attempt outlasts its timeout", "failover between instances stays within the timeout",
        POOL, "(exchange.was_resent or not exchange.outlasts_timeout)", "exchange.was_resent",
        test=OF_BALANCING + "test_delivery_attempt_ends_at_its_timeout",
    ),
    Mutation(
        "every failure is isolated", "the breaker opens once no instance is healthy",
        "crowd/http/client/balancer.py", "each.is_healthy and each is not besides", "each is not besides",
        test=OF_BALANCING + "test_failure_is_not_isolated_once_every_instance_has_failed",
    ),
    Mutation(
        "a hung instance ranks with one that responds", "writes avoid an instance that is known to hang",
        "crowd/http/client/balancer.py", "return instance.fault, load", "return min(instance.fault, 2), load",
        test=OF_BALANCING + "test_instance_with_server_errors_is_preferred_to_one_that_does_not_respond",
    ),
    # --- Response classification ------------------------------------------------------------------
    Mutation(
        "treat a 503 as delivered", "only a 2xx counts as delivered",
        "crowd/delivery/scheduling/outcome.py",
        "if 200 <= result.status <= 299:", "if True:",
    ),
    Mutation(
        "treat a lost response as delivered", "an unknown outcome does not count as delivered",
        "crowd/delivery/scheduling/outcome.py",
        "return Outcome.UNKNOWN if result.kind in _MAY_HAVE_ARRIVED else Outcome.RETRY",
        "return Outcome.DELIVERED",
        seeds=100,
    ),
    Mutation(
        "fail only a batch's first message", "a failed request fails every message in its batch",
        BATCH_PLAN,
        "            return [outcome_of(results[0], overrides)] * len(results)\n",
        "            return [outcome_of(results[0], overrides), *[Outcome.DELIVERED] * (len(results) - 1)]\n",
    ),
    Mutation(
        "unsent messages age", "a message's age starts at its first attempt",
        "crowd/delivery/scheduling/scheduler.py",
        "if not message.attempts and message.first_s != now_s:", "if False:",
        test=OF_PLAN + "test_unsent_message_does_not_age",
    ),
    Mutation(
        "token failures count", "a failing token endpoint opens the breaker and uses up no attempts",
        "crowd/delivery/scheduling/outcome.py",
        "FailureKind.UNSIGNED, FailureKind.TOKEN, ", "FailureKind.UNSIGNED, ",
        test="tests/unit/delivery/test_body_conversion.py::"
        "test_token_outage_uses_up_neither_attempts_nor_retry_time",
    ),
    # --- Groups of attempts -----------------------------------------------------------------------
    Mutation(
        "group swaps results", "each attempt of a group gets its own result",
        "crowd/delivery/pipeline.py", "zip(deferreds, in_flight,", "zip(deferreds, in_flight[::-1],",
    ),
    Mutation(
        "group keeps one stored message", "a redirect is classified with its own message",
        "crowd/delivery/pipeline.py", "else each.stored\n", "else decoded[0][0].stored\n",
    ),
    Mutation(
        "group ignores the memory limit", "a group exceeds the limit by at most one request",
        "crowd/delivery/pipeline.py", "min(bytes_left, GROUP_BYTES_MAX)", "GROUP_BYTES_MAX",
        test=OF_GROUPS + "test_group_is_limited_in_bytes",
    ),
    Mutation(
        "group of compressed bodies", "a group decompresses at most one body",
        "crowd/delivery/pipeline.py", "if self._may_decompress and", "if False and",
        test=OF_GROUPS + "test_message_that_may_be_decompressed_ends_its_group",
    ),
    Mutation(
        "group outlives the lease", "the lease is checked before every write",
        POOL, "if self._may_send is None or self._may_send():", "if True:",
        test=OF_GROUPS + "test_lease_is_checked_before_every_write_of_a_group",
    ),
    Mutation(
        "shared cache returns its oldest message", "consumers share only equal messages",
        "crowd/delivery/message_reader.py", "        entry = self._entries.get(encoded)\n",
        "        entry = self._entries.get(encoded := next(iter(self._entries), encoded))\n",
    ),
    # --- Fairness between consumers ---------------------------------------------------------------
    Mutation(
        "no round-robin", "each consumer gets one attempt before any gets two",
        "crowd/delivery/dispatcher.py",
        "            if may_start and (pipeline.has_low_priority or pipeline.try_start_attempts(now_s)):\n                    active.append(pipeline)\n",
        "            active.append(pipeline)\n",
        test=OF_DISPATCHER + "test_every_consumer_gets_a_turn_then_smallest_backlog_has_priority",
    ),
    Mutation(
        "largest backlog first", "a lagging consumer does not delay one that keeps up",
        "crowd/delivery/dispatcher.py",
        "consumers[each.consumer].backlog)", "-consumers[each.consumer].backlog)",
        test="tests/unit/delivery/test_dispatcher.py"
        "::test_every_consumer_gets_a_turn_then_smallest_backlog_has_priority",
    ),
    Mutation(
        "starve skipped consumers", "short time slices starve no consumer",
        "crowd/delivery/dispatcher.py",
        "                    self._ran_out_of_time = True\n", "",
        test=OF_DISPATCHER + "test_short_slices_starve_no_consumer",
    ),
    Mutation(
        "charge elapsed time", "a descheduled node does not throttle delivery",
        "crowd/delivery/dispatcher.py",
        "(self._run_ended_s - started_cpu_s)", "(self._clock.seconds() - started_s)",
    ),
    Mutation(
        "disk reads are free", "delivery from a slow disk stays within its share",
        "crowd/delivery/dispatcher.py", "max(0.0, self._clock.seconds() - started_s - cpu_s)", "0.0",
        test="tests/unit/delivery/test_time_budget.py::test_a_blocking_read_of_the_log_is_charged_once",
    ),
    Mutation(
        "no poll after a response", "a response triggers settling and the next attempt",
        "crowd/delivery/pipeline.py",
        "        self.needs_poll = True\n        if self._deps.is_run_due(", "        if self._deps.is_run_due(",
    ),
    Mutation(
        "no poll after a ledger change", "accepted messages are attempted",
        "crowd/delivery/dispatcher.py",
        "change_count\n        pipeline.needs_poll = True\n", "change_count\n",
    ),
    Mutation(
        "new messages are not a change", "a new message wakes its consumer's pipeline",
        "crowd/ledger/consumers.py",
        "        self.total_count += count\n        self.change_count += 1\n",
        "        self.total_count += count\n",
    ),
    Mutation(
        "settling is not a change", "a pipeline that waits for a commit resumes after it",
        "crowd/ledger/consumers.py",
        "        self.change_count += 1\n        for start, end in position_ranges:\n",
        "        for start, end in position_ranges:\n",
    ),
    Mutation(
        "operator requests are not a change", "an operator's request wakes the consumer's pipeline",
        "crowd/ledger/ledger.py",
        "                consumer.change_count += 1\n", "                pass\n",
        profile="operators",
    ),
    Mutation(
        "other routes block the watermark",
        "a watermark passes messages that are not routed to its consumer",
        "crowd/ledger/consumers.py",
        "                self.watermark = self._index.last\n", "                pass\n",
    ),
    Mutation(
        "queue a failed letter behind messages",
        "a dead letter that fails again does not wait for capacity",
        "crowd/delivery/scheduling/uncommitted_results.py",
        "            self.dead.insert(0, dead)\n", "            self.dead.append(dead)\n",
        profile="operators",
        test="tests/unit/delivery/scheduling/test_scheduler.py"
        "::test_letter_that_fails_again_is_reported_before_messages_that_need_capacity",
    ),
    # --- Ordering ---------------------------------------------------------------------------------
    Mutation(
        "no key queues", "one message per ordering key is in flight",
        "crowd/delivery/scheduling/order.py",
        "        if key not in self._queues:\n", "        if True:\n",
        profile="ordering",
    ),
    Mutation(
        "release a key on failure", "a retrying message blocks its ordering key",
        "crowd/delivery/scheduling/pending_queue.py",
        "        if not is_pseudo_position(message.position) and message.position not in self.skipped:\n            heappush(self.retries, message)\n",
        "        if not is_pseudo_position(message.position) and message.position not in self.skipped:\n            heappush(self.retries, message)\n            self.unblock_ordered_successors((message.position,))\n",
        profile="ordering",
    ),
    Mutation(
        "no takeover delay",
        "the previous leader's requests arrive before ordered delivery resumes",
        "crowd/delivery/backlog_loader.py",
        "TAKEOVER_DELAY_S: Final = 1.5", "TAKEOVER_DELAY_S: Final = 0.0",
        profile="ordering", seeds=300,
    ),
    Mutation(
        "no delay after an order change", "a change of `order` waits as a new leader does",
        "crowd/delivery/pipeline.py",
        "        if predecessor is not None or scheduling.order.is_ordered:\n",
        "        if scheduling.order.is_ordered and predecessor is None:\n",
        profile="ordering", seeds=300,
    ),
    Mutation(
        "redefinition closes a busy sender", "a replaced sender drains before it is closed",
        "crowd/delivery/consumer_senders.py",
        "self.draining.append((self.current, own))", "self.draining.append((self.current, set()))",
    ),
    Mutation(
        "redefinition leaks a drained sender", "a replaced sender is closed after its last attempt",
        "crowd/delivery/pipeline.py", "        if self.senders.draining:\n", "        if False:\n",
    ),
    Mutation(
        "redefinition keeps an outdated sender", "a sender is replaced if its settings change",
        "crowd/delivery/consumer_senders.py", " or inputs != self._inputs:", ":",
    ),
    Mutation(
        "redefinition abandons attempts", "a pipeline is replaced only with no attempt in flight",
        "crowd/delivery/pipeline.py", "        if self.scheduler.in_flight_count:\n", "        if False:\n",
        profile="ordering",
    ),
    Mutation(
        "redefinition loses a rejection", "a pipeline is replaced only after proposing its results",
        "crowd/delivery/pipeline.py", "if self._reporter.has_unproposed_deliveries:", "if False:",
        test="tests/unit/delivery/test_consumer_senders.py::test_waiting_client_gets_the_response_across_changes",
    ),
    Mutation(
        "redefinition resets the breaker", "a successor inherits the circuit breaker",
        "crowd/delivery/scheduling/scheduler.py", "if predecessor is not None:", "if False:",
        test="tests/unit/delivery/test_consumer_senders.py::test_open_breaker_and_counters_outlive_other_changes",
    ),
    Mutation(
        "new url inherits the delays", "a new destination is tried at once",
        "crowd/delivery/pipeline.py", "if settings.delivery_target != self.settings.delivery_target:", "if False:",
        test="tests/unit/delivery/test_consumer_senders.py::test_corrected_url_is_tried_at_once",
    ),
    Mutation(
        "redefinition forgets unstored dead letters", "a change of definition repeats no attempt",
        "crowd/delivery/pipeline.py", "in earlier.scheduler.unrepeatable_failures()", "in ()",
        test="tests/unit/delivery/test_consumer_senders.py"
        "::test_message_that_awaits_dead_letter_space_is_not_repeated_after_a_change",
    ),
    Mutation(
        "redefinition leaves the old filter scanning", "a superseded pipeline drops no message",
        "crowd/delivery/pipeline.py", "self.loader.scanner = self._create_scanner(settings, may_be_sent)", "pass",
        test="tests/unit/delivery/test_consumer_senders.py::test_replaced_filter_drops_nothing_while_attempts_finish",
    ),
    Mutation(
        "redefinition stops the filter", "excluded messages leave the backlog while attempts finish",
        "crowd/delivery/pipeline.py", "self._create_scanner(settings, may_be_sent)", "None",
        test="tests/unit/delivery/test_consumer_senders.py::test_excluded_messages_do_not_fill_the_backlog_while_attempts_finish",
    ),
    Mutation(
        "redefinition filters a message in flight", "a filtered message was never sent",
        "crowd/delivery/pipeline.py", "(settings, may_be_sent)", "(settings, Position(0))",
        test="tests/unit/delivery/test_consumer_senders.py::test_new_filter_does_not_count_a_message_in_flight_as_filtered",
    ),
    Mutation(
        "redefinition delays the filter", "excluded messages leave the backlog before delivery resumes",
        "crowd/delivery/backlog_loader.py", "(now_s + COMMIT_POLL_S)", "(now_s + TAKEOVER_DELAY_S)",
        test="tests/unit/delivery/test_consumer_senders.py::test_excluded_messages_do_not_fill_the_backlog_before_delivery_resumes",
    ),
    Mutation(
        "redefinition filters an uncommitted delivery", "a filtered message was never sent",
        "crowd/delivery/backlog_loader.py", "self.scanner.postpone_scan(now_s + COMMIT_POLL_S)", "pass",
        test="tests/unit/delivery/test_consumer_senders.py::test_new_filter_does_not_count_an_uncommitted_delivery_as_filtered",
    ),
    Mutation(
        "redefinition waits for the old URL", "an added URL is tried despite Retry-After",
        "crowd/delivery/scheduling/feedback.py", "self.breaker.probe_now(now_s + UNTRIED_URL_PROBE_S)", "pass",
        test="tests/unit/delivery/test_consumer_senders.py::test_added_url_is_tried_although_the_old_one_got_the_first_probe",
    ),
    Mutation(
        "a retry is a probe", "a retry reaches the healthy instance",
        "crowd/http/client/balancer.py", "avoids_probe = is_retry and", "avoids_probe = False and",
        test=OF_BALANCING + "test_retry_is_no_probe_while_another_instance_is_healthy",
    ),
    Mutation(
        "release a key before the letter commits",
        "a key is blocked until its dead letter is committed",
        "crowd/delivery/scheduling/scheduler.py",
        "            self.uncommitted.add_dead_letter(dead)\n        else:\n",
        "            self.uncommitted.add_dead_letter(dead)\n            self.queue.unblock_ordered_successors((message.position,))\n        else:\n",
        profile="ordering",
    ),
    Mutation(
        "send letters while their key is busy",
        "one message or letter per ordering key is in flight",
        "crowd/delivery/scheduling/scheduler.py",
        "            if not self._defer_if_ordering_key_busy(message):\n                return self._mark_in_flight(",
        "            if True:\n                return self._mark_in_flight(",
        profile="letters",
    ),
    Mutation(
        "send a key's letters concurrently",
        "letters with the same ordering key are sent one at a time",
        "crowd/delivery/scheduling/order.py",
        "if self._key_queues.enqueue_and_check_if_first(message.position, key):",
        "if self._key_queues.enqueue_and_check_if_first(message.position, None):",
        profile="letters",
    ),
    Mutation(
        "dead letters block nothing", "with on_dead = hold, a dead letter blocks its key",
        "crowd/delivery/scheduling/scheduler.py",
        "if self.settings.dead_letters_block and queue.key_queues is not None:", "if False:",
        profile="ordering",
    ),
    Mutation(
        "earlier dead letters block nothing", "a new leader loads the keys that dead letters block",
        "crowd/delivery/dead_letter_loader.py",
        "self.has_unread_keys = settings.order.is_ordered and settings.dead_letters_block",
        "self.has_unread_keys = False",
        profile="ordering",
    ),
    Mutation(
        "read one pass of blocked keys", "a new leader loads the keys of all dead letters",
        "crowd/delivery/dead_letter_loader.py",
        "is_complete = numbers[-1], False", "is_complete = numbers[-1], True",
        test=OF_DISPATCHER + "test_new_leader_reads_the_keys_of_any_number_of_dead_letters",
    ),
    Mutation(
        "enable hold without loading keys",
        "existing dead letters block their keys once on_dead = hold is set",
        "crowd/delivery/pipeline.py",
        " and not starts_blocking\n", "\n",
        profile="ordering", seeds=300,
    ),
    Mutation(
        "load blocked keys on every poll", "dead letters are read for their keys at a limited rate",
        "crowd/delivery/backlog_loader.py",
        "has_unread_keys and now_s >= self.load_from_s:", "has_unread_keys:",
        test=OF_DISPATCHER + "test_missing_letter_payloads_are_requested_at_a_limited_rate",
    ),
    Mutation(
        "load blocked keys before applying",
        "a dead letter proposed by the previous pipeline blocks its key",
        "crowd/delivery/backlog_loader.py",
        "self._ledger.applied_index < self._earlier_results_index", "False",
        test=OF_DISPATCHER + "test_dead_letter_just_before_an_order_change_blocks_its_key",
    ),
    Mutation(
        "ignore further blocking letters", "every dead letter of a key blocks that key",
        "crowd/delivery/scheduling/order.py", "            if heads:\n", "            if False:\n",
        profile="ordering", seeds=300,
        test="tests/unit/delivery/scheduling/test_scheduler.py"
        "::test_key_stays_blocked_until_its_last_letter_is_removed",
    ),
    Mutation(
        "a replayed letter overtakes", "a letter that fails again still blocks the later letters of its key",
        "crowd/delivery/dead_letter_loader.py", "if each not in held]", "]",
        profile="blocked", seeds=200,
    ),
    Mutation(
        "a replay omits what is in flight", "a message that preceded the replay is sent again after it",
        "crowd/delivery/replay_handover.py", "positions_without_proposed_result() if x > 0", "positions_without_proposed_result() if False",
        profile="replay-gaps", seeds=300,
    ),
    Mutation(
        "a replay keeps the backlog", "neither side waits for good for a message that both have",
        "crowd/delivery/replay_handover.py", "if ranges and not self._leadership", "if False and not self._leadership",
        profile="replay-gaps", seeds=100,
    ),
    Mutation(
        "a replay passes a blocking dead letter", "a blocked key also holds back a replay",
        "crowd/delivery/replay_barrier.py", "if pipeline.scheduler.has_blocking", "if False and pipeline.scheduler.has_blocking",
        profile="replay-gaps", seeds=300,
    ),
    Mutation(
        "a replay ignores its consumer's deliveries", "a rejected replayed message releases its key",
        "crowd/delivery/replay_barrier.py", "if is_blocking and delivered >", "if False and delivered >",
        test="tests/unit/delivery/test_replay_barrier.py::test_rejected_replayed_messages_release_their_keys_while_new_ones_succeed",
    ),
    Mutation(
        "a replay invents its consumer's deliveries", "only a delivery closes a replay's breaker",
        "crowd/delivery/replay_barrier.py", "delivered > self._consumer", "delivered >= self._consumer",
        profile="replay-poison", seeds=40,
    ),
    Mutation(
        "a replay overtakes the backlog", "a replay waits for earlier pending messages of its key",
        "crowd/delivery/replay_barrier.py", " or other.settings.name == self._replay_of", "",
        profile="replay-gaps", seeds=100,
    ),
    Mutation(
        "the backlog waits for a whole replay", "a replay and a backlog do not deadlock",
        "crowd/delivery/replay_barrier.py", "any(self._may_send(*each, ordering_key, position) for", "any(self._may_send(*each, ordering_key, 2**60) for",
        profile="replay-gaps", seeds=100,
    ),
    Mutation(
        "queue blocking letters as messages", "only pending messages wait behind an ordering key",
        "crowd/delivery/scheduling/pending_queue.py",
        "self.key_queues.add_head(", "self.key_queues.enqueue_and_check_if_first(",
        test=OF_DISPATCHER + "test_dead_letters_of_one_key_do_not_count_as_blocked_messages",
    ),
    # --- Retry limits, backoff and rates ----------------------------------------------------------
    Mutation(
        "no attempt limit", "a message is dead-lettered at its attempt limit",
        "crowd/delivery/scheduling/backoff.py",
        "if self.attempts_max and attempts >= self.attempts_max:", "if False:",
        profile="retries",
    ),
    Mutation(
        "no age limit", "a message is dead-lettered at its age limit",
        "crowd/delivery/scheduling/backoff.py",
        'return "age" if age_s >= self.max_age_s else None', "return None",
        profile="retries",
    ),
    Mutation(
        "count attempts during an outage", "an outage does not use up a message's attempts",
        "crowd/delivery/scheduling/dead_letter_policy.py",
        "counts=is_response_from_consumer_itself(result) and not is_inherited", "counts=True",
        profile="retries",
    ),
    Mutation(
        "retry a permanent failure", "a permanent failure is dead-lettered at once",
        "crowd/delivery/scheduling/dead_letter_policy.py",
        'return "answer" if isinstance(result, ConsumerResponse) else "undeliverable"',
        "return None",
        profile="letters",
    ),
    Mutation(
        "no backoff", "a retry waits for its backoff", "crowd/delivery/scheduling/scheduler.py",
        "now_s if is_split else now_s + delay_s", "now_s",
        profile="retries",
    ),
    Mutation(
        "constant backoff", "the backoff grows with each failure",
        "crowd/delivery/scheduling/backoff.py",
        "return self.delay_before_jitter_s(failures) * (1.0 - self.jitter * (1.0 - random_fraction))",
        "return self.delay_before_jitter_s(1) * (1.0 - self.jitter * (1.0 - random_fraction))",
        profile="retries",
    ),
    Mutation(
        "never save retry state", "retry state is replicated",
        "crowd/delivery/progress_reporter.py",
        "        if self._leadership.try_propose(command):\n            self._saved_revision =",
        "        if True:\n            self._saved_revision =",
        profile="retries",
        test="tests/unit/delivery/test_dispatcher.py"
        "::test_retry_state_is_proposed_once_a_second_and_only_on_change",
    ),
    Mutation(
        "never load retry state", "a new leader resumes from the replicated retry state",
        "crowd/delivery/progress_reporter.py",
        "    if command is None:\n        return None\n", "    if True:\n        return None\n",
        profile="retries",
        test="tests/unit/delivery/test_dispatcher.py"
        "::test_stopping_replicates_retry_state_for_the_next_leader",
    ),
    Mutation(
        "order change drops retry state", "a pipeline inherits its predecessor's retry state",
        "crowd/delivery/pipeline.py",
        "        if earlier is None:\n", "        if True:\n",
        profile="ordering", seeds=300,
        test="tests/unit/delivery/test_dispatcher.py::test_order_change_keeps_attempt_counts",
    ),
    Mutation(
        "ignore Retry-After", "a retry waits for Retry-After",
        "crowd/delivery/scheduling/scheduler.py",
        "not_before_s=now_s + (settings.backoff.retry_after_s(result) or 0.0)",
        "not_before_s=now_s",
        profile="retries",
    ),
    Mutation(
        "no concurrency limit", "attempts in flight stay within `concurrency`",
        "crowd/delivery/scheduling/scheduler.py",
        "            return self.limiter.limit\n", "            return 1_000\n",
    ),
    Mutation(
        "no rate limit", "attempts stay within `rate`", "crowd/delivery/scheduling/scheduler.py",
        "        return self.rate is None or self.rate.is_available(now_s)\n",
        "        return True\n",
    ),
    Mutation(
        "fast path exceeds concurrency", "attempts in flight stay within `concurrency`",
        "crowd/delivery/scheduling/scheduler.py",
        "            or len(self._in_flight) >= self.limiter.limit\n", "",
    ),
    *(
        Mutation(
            f"fast path ignores {name}", "a healthy consumer's fast path equals the general one",
            f"crowd/delivery/scheduling/{module}.py", old, new,
            test="tests/unit/delivery/scheduling/test_fast_path.py"
            "::test_fast_path_agrees_with_general_path",
        )
        for name, module, old, new in (
            ("the breaker", "scheduler", "breaker.is_open or self.bypass_queue or", "self.bypass_queue or"),
            ("waiting clients", "scheduler", " or self.bypass_queue or self.rate", " or self.rate"),
            ("the rate", "scheduler", " or self.rate is not None\n", "\n"),
            ("ordering", "scheduler", " or queue.key_queues is not None\n", "\n"),
            ("a suspension", "scheduler", "  or now_s < self._suspended_until_s or", "  or"),
            ("a pause", "scheduler", " or self._is_stopped\n            or (", "\n            or ("),
            ("retries", "pending_queue", "not self.fresh or self.retries or", "not self.fresh or"),
            ("probes", "pending_queue", "self.retries or self.probe_skipped or", "self.retries or"),
            ("dead letters", "pending_queue", "probe_skipped or self.dead_letters:", "probe_skipped:"),
        )
    ),
    Mutation(
        "no slow start", "concurrency starts at one after an outage",
        "crowd/delivery/scheduling/concurrency.py",
        "        self._set_limit(1, now_s)\n        self._slow_start = True\n",
        "        self._slow_start = True\n",
        profile="retries",
    ),
    # --- Circuit breaker --------------------------------------------------------------------------
    Mutation(
        "breaker never opens", "consecutive failures of distinct messages open the circuit breaker",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "if not (opens_at_once or self._streak >= threshold or self._is_failure_ratio_reached):", "if not opens_at_once:",
        profile="retries",
    ),
    Mutation(
        "one message opens the breaker", "repeated failures of one message count once",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "is_new = position not in self._failed and not is_poison_message", "is_new = True",
        test="tests/unit/delivery/scheduling/test_circuit_breaker.py::test_repeated_rejections_of_one_message_count_once",
    ),
    Mutation(
        "breaker never closes", "a delivery closes the circuit breaker",
        "crowd/delivery/scheduling/circuit_breaker.py",
        '        self.is_open, self.reason = False, ""\n', "",
        profile="retries",
    ),
    Mutation(
        "dead-letter on uniform failures",
        "a failure is attributed to a message only if another one was delivered",
        "crowd/delivery/scheduling/dead_letter_policy.py",
        "is_specific = is_letter or delivery_count > max(0, prior_delivery_count)", "is_specific = True",
        profile="retries",
    ),
    Mutation(
        "evict the head repeatedly", "an outage causes at most one dead letter",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "if is_over and (is_too_large or not self._has_evicted):", "if is_over:",
        profile="retries", seeds=300,
        test="tests/unit/delivery/scheduling/test_circuit_breaker.py"
        "::test_head_is_evicted_once_after_ten_rejections_and_five_minutes",
    ),
    Mutation(
        "probe without a pause", "probes wait between rounds",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "now_s + max(self._first_s, min_s) if try_new_message_soon else self.next_probe_s", "now_s",
        profile="retries",
    ),
    Mutation(
        "constant probe interval", "the pause between probes grows with the outage",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "(now_s - self.since_s) * PAUSE_SHARE", "0",
        profile="retries",
    ),
    Mutation(
        "concurrent probes", "one probe is in flight at a time",
        "crowd/delivery/scheduling/scheduler.py",
        "        return 0 if self.breaker.probing else self.settings.concurrency\n",
        "        return self.settings.concurrency\n",
        profile="retries",
    ),
    Mutation(
        "failover forgets an open breaker",
        "a new leader reopens an open breaker after one failure",
        "crowd/delivery/scheduling/scheduler.py",
        "self._feedback.breaker.was_open = was_breaker_open", "pass",
        test="tests/unit/delivery/test_scenarios.py::test_scenario[a-leader-dies-in-an-outage]",
    ),
    Mutation(
        "probes never skip ahead", "a burst of rejections delays other messages only briefly",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "self.stride = min(2 * self.stride, PROBE_SKIP_MAX)", "self.stride = 1",
        test="tests/unit/delivery/test_refusals.py::test_burst_of_rejections_delays_other_messages_only_briefly[many at once-422]",
    ),
    Mutation(
        "rejected messages go first", "rejected messages alternate with new ones",
        "crowd/delivery/scheduling/feedback.py",
        "alternate_with_new=self.breaker.reopened_at_once", "alternate_with_new=False",
        test="tests/unit/delivery/test_refusals.py::test_burst_of_rejections_delays_other_messages_only_briefly[many at once-422]",
    ),
    Mutation(
        "breaker threshold never adapts",
        "a consumer that rejects many messages still gets the rest",
        "crowd/delivery/scheduling/circuit_breaker.py",
        "if closed_recently and is_application_error:", "if False:",
        test="tests/unit/delivery/test_refusals.py::test_consumer_rejecting_nine_in_ten_gets_the_rest_promptly",
    ),
    Mutation(
        "lose messages that a probe skipped", "every message gets a final result",
        "crowd/delivery/scheduling/pending_queue.py",
        "self.probe_skipped += [", "[",
        profile="stretches",
    ),
    Mutation(
        "poison messages go first after an outage",
        "poison messages are retried after those that the outage delayed",
        "crowd/delivery/scheduling/pending_queue.py",
        "if message.not_before_s > now_s or message.own_failures >= POISON_FAILURES\n",
        "if message.not_before_s > now_s\n",
        test="tests/unit/delivery/test_scenarios.py::test_scenario[poison-message-and-outage]",
    ),
    # --- Operator requests ------------------------------------------------------------------------
    Mutation(
        "attempt a paused consumer", "a paused consumer gets no attempts",
        "crowd/delivery/pipeline.py",
        "            scheduler.set_paused(now_s, paused=paused)\n", "            pass\n",
        profile="operators",
    ),
    Mutation(
        "keep a removed consumer's pipeline", "a removed consumer gets no attempts",
        "crowd/delivery/dispatcher.py",
        "for removed in self._pipelines.keys() - self._ledger.consumers.keys():",
        "for removed in ():",
        profile="operators", seeds=100,
        test="tests/unit/delivery/test_dispatcher.py::test_removed_consumer_gets_no_more_attempts",
    ),
    Mutation(
        "keep the previous definition", "a new definition takes effect",
        "crowd/delivery/dispatcher.py",
        "pipeline.reconfigure(state.settings)", "pass",
        profile="operators",
    ),
    Mutation(
        "apply an operator request twice", "operator requests are deduplicated",
        "crowd/ledger/request_dedup.py",
        "        if request.request_id in self._request_ids:\n            return False\n", "",
        profile="operators", seeds=300,
        test="tests/unit/ledger/test_ledger.py::test_operator_request_is_applied_at_most_once",
    ),
    Mutation(
        "attempt skipped messages", "a skipped message is settled",
        "crowd/delivery/scheduling/pending_queue.py",
        "        self.skipped = skipped\n", "        return\n",
        profile="operators", seeds=300,
        also=(
            (
                "crowd/delivery/pipeline.py",
                "        if self._no_longer_needs_delivery(position, is_retry=attempt.number > 1):\n",
                "        if False:\n",
            ),
        ),
    ),
    Mutation(
        "skips are not counted", "skipped messages are counted", "crowd/ledger/consumers.py",
        "[(first, last)])\n        self.skipped += self.settled_count - before\n",
        "[(first, last)])\n",
        profile="operators",
    ),
    # --- Delivery window and backlog --------------------------------------------------------------
    Mutation(
        "no delivery window", "the cursor stays within the window above the watermark",
        "crowd/delivery/scheduling/pending_queue.py",
        "            if position > self.watermark + WINDOW:\n                self._beyond = position\n"
        "                break\n",
        "",
        profile="poison",
        also=(
            (
                "crowd/delivery/scheduling/pending_queue.py",
                "        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:\n",
                "        if False:\n",
            ),
            (
                "crowd/delivery/scheduling/pending_queue.py",
                "self._load_size, window_left)",
                "self._load_size)",
            ),
        ),
    ),
    Mutation(
        "load past the window", "no messages are loaded while the window is full",
        "crowd/delivery/scheduling/pending_queue.py",
        "        if max(self.cursor + 1, self._beyond) > self.watermark + WINDOW:\n",
        "        if self.cursor >= self.watermark + WINDOW:\n",
        profile="poison",
    ),
    Mutation(
        "never park", "a straggler does not pin the watermark",
        "crowd/delivery/progress_reporter.py",
        "        scheduler.move_old_retries_out_of_log(now_s, PARKED_MAX)\n", "",
        profile="poison",
        test="tests/unit/delivery/test_dispatcher.py::test_parked_message_records_its_last_failure",
    ),
    Mutation(
        "never retry parked messages", "a parked message is still retried",
        "crowd/ledger/dead_letters.py",
        '                table.add_to_state_index(record.number, "parked", record.consumer)\n',
        '                table.add_to_state_index(record.number, "dead", NO_CONSUMER)\n',
        profile="poison",
    ),
    Mutation(
        "a compacted message stops its consumer", "a wait or an attempt may outlast its message's entry",
        "crowd/delivery/message_reader.py", "            if position > self._ledger.compactable_position:\n                raise\n", "            raise\n",
        test="tests/unit/waiting/test_compacted_messages.py::test_attempt_fails_after_the_compaction",
    ),
    Mutation(
        "never skip when full", "with when_full = skip, a full backlog skips new messages",
        "crowd/ledger/consumers.py",
        'self._skips_when_full = settings.when_full == "skip"', "self._skips_when_full = False",
        profile="poison",
    ),
    Mutation(
        "never refuse when full",
        "with when_full = refuse, a full backlog rejects requests to its routes",
        "crowd/replica/housekeeper.py",
        "        proposer.refusals = backpressure.rejections_by_route()\n", "",
        profile="poison", seeds=300,
        test="tests/unit/replica/test_engine.py"
        "::test_i7_full_backlog_blocks_consumers_routes_on_every_node",
    ),
    # --- Letter lifecycle -------------------------------------------------------------------------
    Mutation(
        "no dead-letter byte limit", "dead letters stay within their byte limit",
        "crowd/delivery/progress_reporter.py",
        "            if total_bytes > self.dead_bytes_max:\n", "            if False:\n",
        profile="letters",
    ),
    Mutation(
        "overflow ignores new space", "blocked messages are retried when dead-letter space appears",
        "crowd/delivery/progress_reporter.py", "            self._retry_messages_that_fit(now_s)\n", "",
        test="tests/unit/delivery/test_dead_letter_space.py::test_blocked_messages_follow_a_replay_without_waiting_for_their_backoff",
    ),
    Mutation(
        "settle instead of dead-lettering",
        "a message that fails permanently becomes a dead letter",
        "crowd/delivery/progress_reporter.py",
        "            if not self._leadership.try_propose(CreateDeadLetters(owner, ordered, target)):\n",
        "            ends = tuple((each.position, each.position) for each in ordered)\n            if not self._leadership.try_propose(MarkMessagesDelivered(owner, ends)):\n",
        profile="letters",
    ),
    Mutation(
        "any consumer settles a letter", "only a letter's current target can settle it",
        "crowd/ledger/dead_letters.py",
        "if each.target == recipient)",
        "if each.target)",
        test="tests/unit/ledger/test_dead_letters.py::test_previous_target_cannot_settle_a_retargeted_letter",
    ),
    Mutation(
        "never settle letters", "a redelivered letter is removed",
        "crowd/delivery/scheduling/scheduler.py",
        "            if number in self.queue.loaded_dead_letters:\n                self.uncommitted.redelivered.append(number)\n",
        "            del number\n",
        profile="letters",
    ),
    Mutation(
        "replayed letters are not marked", "a replayed letter carries Crowd-Replay",
        "crowd/delivery/pipeline.py",
        ' or letter.state == "replay"', "",
        profile="letters",
    ),
    Mutation(
        "replay to the wrong consumer", "a letter is replayed to the requested consumer",
        "crowd/ledger/ledger.py",
        "            self.dead_letters.queue_for_replay(consumer.id, command.letters)\n",
        "            owner = min(self.consumers)\n            self.dead_letters.queue_for_replay(owner, command.letters)\n",
        profile="letters",
    ),
    Mutation(
        "attempt a redirected letter", "the latest replay request determines a letter's target",
        "crowd/delivery/dead_letter_loader.py",
        "if letter is None or letter.target != self._consumer:", "if letter is None:",
        profile="letters", seeds=300,
        test="tests/unit/delivery/test_dispatcher.py"
        "::test_letter_retargeted_while_queued_is_not_sent_to_the_previous_target",
    ),
    Mutation(
        "keep no copy of a guessed delivery", "a guess about a redirect loses no message",
        "crowd/delivery/scheduling/scheduler.py",
        "if is_redirect and not is_seen and is_unconfirmed_delivery(result, overrides):", "if False:",
        profile="redirects",
    ),
    Mutation(
        "new copies replace no old ones", "unconfirmed copies do not stop a healthy consumer",
        "crowd/delivery/dead_letter_expiry.py", "        if not needs:\n", "        if True:\n",
        test="tests/unit/delivery/test_redirects.py"
        "::test_new_copies_replace_old_ones_if_dead_letters_use_most_of_the_space",
    ),
    Mutation(
        "an oversized copy replaces no old ones", "a large copy does not stop an ordered consumer",
        "crowd/delivery/progress_reporter.py", "if not (may_evict and is_enough) or", "if True or",
        test="tests/unit/delivery/test_redirects.py::test_large_copies_replace_each_other",
    ),
    Mutation(
        "evict copies behind a replay", "a copy that is being replayed is not evicted",
        "crowd/delivery/dead_letter_expiry.py", " and not self._leadership.has_unapplied_replay()", "",
        test="tests/unit/delivery/test_redirects.py::test_copy_is_not_evicted_while_its_replay_commits",
    ),
    Mutation(
        "drop a write on a guess", "a guess about a redirect withholds no write from other consumers",
        "crowd/waiting/policy.py",
        " or self._is_rejection_in_doubt(position, result):", ":",
        test="tests/unit/delivery/test_redirects.py"
        "::test_only_a_configured_failure_withholds_a_write_from_others",
    ),
    Mutation(
        "queued letters age", "a letter's age starts at its first attempt",
        "crowd/delivery/scheduling/pending_queue.py",
        "        return replace(message, first_s=now_s, stopwatch_start_s=clock_s)\n",
        "        return message\n",
        also=((
            "crowd/delivery/scheduling/scheduler.py",
            "if not message.attempts and message.first_s != now_s:", "if False:",
        ),),
        profile="letters",
        test="tests/unit/delivery/scheduling/test_scheduler.py"
        "::test_letter_ages_from_its_first_attempt",
    ),
    Mutation(
        "keep retry state of settled messages", "only pending messages have retry state",
        "crowd/delivery/pipeline.py",
        "tuple(filter(self._still_needs_delivery, saved.retries))", "saved.retries",
        test=OF_DISPATCHER + "test_settled_message_is_dropped_from_retry_state",
    ),
    Mutation(
        "drop retry state of overflow messages",
        "a new leader knows the attempts of messages that wait for dead-letter capacity",
        "crowd/delivery/scheduling/scheduler.py",
        "[*running, *self._dequeued_unsent_messages(), *dead]",
        "[*running, *self._dequeued_unsent_messages()]",
        test=OF_PLAN + "test_new_leader_retries_an_overflow_message",
    ),
    Mutation(
        "purge all letters", "a purge removes only the letters that it names",
        "crowd/ledger/dead_letters.py",
        "self._remove_entries(self._existing_entries(numbers))",
        "self._remove_entries(self._existing_entries(self))",
        profile="letters",
    ),
    Mutation(
        "letters never expire", "dead letters expire at their age limit",
        "crowd/delivery/dispatcher.py",
        "            self._expiry.purge_expired(started_s)\n", "            pass\n",
        profile="letters",
    ),
    Mutation(
        "expire parked and replaying letters", "only letters in the dead state expire",
        "crowd/ledger/dead_letters.py",
        "filter(is_expired, dead)", "self._existing_entries(numbers)",
        profile="letters",
        test="tests/unit/ledger/test_dead_letters.py::test_only_old_dead_letters_expire",
    ),
    Mutation(
        "letters wait for a removed consumer", "no letter stays queued for a removed consumer",
        "crowd/ledger/ledger.py",
        "        self.dead_letters.on_consumer_removed(consumer.id)\n", "",
        profile="operators", seeds=300,
    ),
    # --- Letter payloads --------------------------------------------------------------------------
    Mutation(
        "checkpoint before its letters are durable",
        "letter payloads are durable up to a checkpoint's index", "crowd/storage/compaction.py",
        "journal.durable_index >= index and self.are_side_effects_durable(index)",
        "journal.durable_index >= index",
        profile="letters", seeds=300,
    ),
    Mutation(
        "complete before reconciliation",
        "a node reconciles its letters after a snapshot before it reports them complete",
        "crowd/storage/dead_letters/payloads.py",
        "return self._reconciler.is_done and not self._missing",
        "return not self._missing",
        profile="letters", seeds=300,
        test="tests/unit/storage/dead_letters/test_payloads.py"
        "::test_node_is_incomplete_until_reconciled",
    ),
    Mutation(
        "complete without payloads", "a node reports missing payloads",
        "crowd/storage/dead_letters/payloads.py",
        "return self._reconciler.is_done and not self._missing", "return True",
        profile="letters",
    ),
    Mutation(
        "promote without payloads", "a learner has all letter payloads before it is promoted",
        "crowd/replica/housekeeper.py",
        "            lambda name: raft.has_replicated_through(name, raft.commit_index)\n",
        "            lambda name: raft.match_index(name) >= raft.commit_index\n",
        profile="letters", seeds=300,
        test="tests/unit/replica/test_letters.py::test_i3_learner_missing_letters_is_not_promoted",
    ),
    Mutation(
        "release without payloads",
        "a majority has each letter's payload before its entry is released",
        "crowd/raft/consensus.py",
        "self.match_index(peer) >= index and progress is not None and progress.has_all_payloads",
        "self.match_index(peer) >= index",
        profile="letters", seeds=300,
        also=(
            (
                "crowd/raft/consensus.py",
                "            and self._host.has_all_dead_letter_payloads()\n",
                "",
            ),
            (
                "crowd/replica/housekeeper.py",
                "            lambda name: raft.has_replicated_through(name, raft.commit_index)\n",
                ("            lambda name: raft.has_replicated_through(name, raft.commit_index)\n            and raft._replication.followers[name].has_all_payloads\n"),
            ),
        ),
        test="tests/unit/replica/test_letters.py"
        "::test_i3_nothing_is_released_while_only_a_minority_has_the_letters",
    ),
    Mutation(
        "never reconcile", "stored letters are reconciled with the ledger after a snapshot",
        "crowd/storage/dead_letters/payloads.py",
        "        self._reconciler.restart_comparison_with_ledger()\n",
        "        self._reconciler.is_done = True\n",
        profile="letters",
    ),
    Mutation(
        "never fetch payloads", "missing payloads are fetched from peers",
        "crowd/storage/dead_letters/payloads.py",
        "        while self._due and peers and self._can_send_request():\n",
        "        while False:\n",
        profile="letters",
    ),
    Mutation(
        "never retry a fetch", "a fetch that times out is sent to another peer",
        "crowd/storage/dead_letters/payloads.py",
        "            if now_s - request.sent_s >= REQUEST_TIMEOUT_S:\n",
        "            if False:\n",
        profile="letters",
        test="tests/unit/storage/dead_letters/test_payloads.py"
        "::test_fetch_moves_to_next_peer_after_timeout",
    ),
    Mutation(
        "read a payload unverified", "a stored payload is verified against its hash",
        "crowd/storage/dead_letters/store.py",
        "if stored is None or hashlib.sha256(stored.message).digest() != sha256:",
        "if stored is None:",
        profile="letters", seeds=300,
    ),
    Mutation(
        "fetch a payload unverified", "a fetched payload is verified against its hash",
        "crowd/storage/dead_letters/store.py",
        '"verify a dead letter", lambda: hashlib.sha256(payload).digest() == sha256, report_match',
        '"verify a dead letter", lambda: True, report_match',
        profile="letters", seeds=300,
        test="tests/unit/storage/dead_letters/test_payloads.py"
        "::test_payload_with_wrong_hash_is_discarded",
    ),
    Mutation(
        "keep a corrupt letter table", "an unreadable letter table is quarantined and recreated",
        "crowd/storage/dead_letters/store.py",
        "self._backend.quarantine_and_recreate,", "lambda: None,",
        profile="letters", seeds=300,
    ),
    Mutation(
        "never scrub letters", "stored payloads are verified periodically",
        "crowd/storage/dead_letters/payloads.py",
        "        self._reconciler.scrub_a_few_payloads()\n", "",
        profile="letters", seeds=300,
        test="tests/unit/storage/dead_letters/test_payloads.py"
        "::test_scrub_detects_and_repairs_unread_corrupt_letter",
    ),
    Mutation(
        "batch a settled message", "a message is checked for being settled before it is read",
        "crowd/delivery/batch_pipeline.py",
        "if self._no_longer_needs_delivery(position, is_retry=retry.attempts > 0):",
        "if retry.attempts and self._deps.ledger.is_settled(self.consumer, position):",
        test=OF_BATCHES + "test_message_settled_before_batching_is_not_read",
    ),
    Mutation(
        "settle a delivery that was then skipped", "a skipped message is not reported as delivered",
        "crowd/delivery/scheduling/uncommitted_results.py",
        "        self.delivered = [position for position in self.delivered if position not in skipped]\n",
        "",
        test=OF_DISPATCHER + "test_skipped_messages_are_not_settled_again",
    ),
    Mutation(
        "settle a delivery after a skip", "a skipped message is not reported as delivered",
        "crowd/delivery/scheduling/scheduler.py",
        "        elif position not in self.queue.skipped:  #", "        else:  #",
        test=OF_DISPATCHER + "test_skipped_messages_are_not_settled_again",
    ),
    Mutation(
        "delay a fetched letter",
        "in an outage a letter probes as soon as its payload is available",
        "crowd/delivery/scheduling/pending_queue.py",
        "due_s=first_s, not", "due_s=now_s, not",
        test=OF_PLAN + "test_letter_probes_as_soon_as_its_payload_is_available",
    ),
    # --- Results for waiting producers ------------------------------------------------------------
    Mutation(
        "report a dead letter before its commit",
        "a waiting client gets the result dead only once the ledger has the letter",
        "crowd/waiting/table.py",
        "        self._cache_result(consumer, position, result, now_s, is_safe_to_report=False)\n",
        "        self._cache_result(consumer, position, result, now_s, is_safe_to_report=False)\n        self.end_waits(consumer, position, result)\n",
        profile="waiting",
    ),
    Mutation(
        "treat cached results as confirmed",
        "a late query also gets only results that the ledger confirms",
        "crowd/waiting/table.py",
        "now_s, is_safe_to_report=False)\n", "now_s, is_safe_to_report=True)\n",
        profile="waiting",
    ),
    Mutation(
        "report a rejection that a skip overtook",
        "a client gets the API's rejection only if the log records it",
        "crowd/waiting/table.py",
        'self.result = WaitingClientResult("settled", reply.status, reply.headers, reply.body)', "return True",
        test="tests/unit/waiting/test_table.py::"
        "test_rejection_that_a_skip_overtakes_is_not_reported_as_final",
    ),
    Mutation(
        "report an unapplied message as settled",
        "a follower may have applied more than its leader", "crowd/ledger/queries.py",
        "if position > self.last_position or not known.is_settled(position):",
        "if not known.is_settled(position):",
        test="tests/unit/waiting/test_registry.py::"
        "test_a_message_that_the_leader_has_not_applied_yet_is_waited_for",
    ),
    Mutation(
        "report a parked message as dead", "a parked message is still retried",
        "crowd/ledger/queries.py",
        'if state == "unconfirmed" else None', 'if state == "unconfirmed" else "dead"',
        profile="waiting",
    ),
    Mutation(
        "report a skipped message as delivered", "a status claims no more than the ledger knows",
        "crowd/ledger/queries.py",
        "known.is_filtered or may_lack", "False",
        profile="waiting",
    ),
    Mutation(
        "a lost route hides a skipped message", "an edit makes no message delivered",
        "crowd/ledger/message_status.py", "ledger.has_dropped_messages(each.id)", "False",
        test="tests/unit/ledger/test_message_status.py::test_taking_the_route_does_not_make_a_message_delivered",
    ),
    Mutation(
        "a removal hides a skipped message", "a dropped backlog is not delivered",
        "crowd/ledger/message_status.py", "ledger.dropped.consumers_with(position)", "set()",
        test="tests/unit/ledger/test_message_status.py::test_backlog_that_a_removal_dropped_is_not_delivered",
    ),
)  # fmt: skip
