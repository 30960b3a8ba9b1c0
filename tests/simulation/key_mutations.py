"""Mutations of idempotency keys and bulk requests, as `tests.simulation.mutation` rows."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

KEYS_OF_LEDGER = "crowd/ledger/idempotency.py"
KEY_SHARE = "crowd/ledger/idempotency_partition.py"
SESSIONS = "crowd/ledger/sessions.py"
LEDGER = "crowd/ledger/ledger.py"
PACKED = "crowd/model/idempotency.py"
NAMED = "crowd/producers/idempotency.py"
PROVIDER_IDS = "crowd/producers/admission/provider_ids.py"
RESENDS = "crowd/ledger/resends.py"
MISSED = "crowd/ledger/missed_messages.py"
PROPOSAL = "crowd/replica/proposal.py"
PROPOSER = "crowd/replica/proposer.py"
IDENTITY = "crowd/model/client_identity.py"
USER_TESTS = "tests/unit/producers/test_compare_users.py::"

KEYED = (
    # --- Key scope and digests --------------------------------------------------------------------
    Mutation(
        "keys ignore the credential", "an idempotency key is scoped to its credential", NAMED,
        "_encode_key_digest_prefix(route_path, key_namespace)",
        '_encode_key_digest_prefix(route_path, "")',
        profile="keys",
    ),
    Mutation(
        "keys ignore the route", "an idempotency key is scoped to its route", NAMED,
        "_encode_key_digest_prefix(route_path, key_namespace)",
        '_encode_key_digest_prefix("", key_namespace)',
        profile="keys",
    ),
    Mutation(
        "request digest omits the user", "another user's request is not a duplicate", NAMED,
        "    if user_hash:\n", "    if False:\n",
        profile="keys",
    ),
    Mutation(
        "keys from before format 5 mismatch", "a retry is a duplicate across an upgrade",
        KEYS_OF_LEDGER, "log_format >= USER_BINDING_SINCE and", "False and",
        test=USER_TESTS + "test_retry_is_a_duplicate_if_only_one_attempt_is_bound",
    ),
    Mutation(
        "Host is never compared", "another tenant's request is not a duplicate",
        IDENTITY, "unrecognized, host, credentials", "unrecognized, credentials",
        profile="keys",
    ),
    Mutation(
        "tenants share a random key", "another tenant's request is not a duplicate",
        "crowd/producers/ingest.py", "return hash_tenant(headers)", 'return b""',
        test=USER_TESTS + "test_tenants_may_not_share_a_random_key",
    ),
    Mutation(
        "only known headers are compared", "any header may identify a user",
        IDENTITY, "identifying, unrecognized, host", "identifying, host",
        profile="keys",
    ),
    Mutation(
        "request digest omits the body", "a different body is a different request", NAMED,
        "    request.update(body)\n", "",
        profile="keys",
    ),
    Mutation(
        "request digest omits the target", "a different target is a different request", NAMED,
        "if bulk_message_count else (method, target))",
        "if bulk_message_count else (method,))",
        profile="keys",
    ),
    Mutation(
        "event key omits the source", "two event sources may use the same id", NAMED,
        "pack((route_path, key_namespace, event_source, event_id))",
        "pack((route_path, key_namespace, event_id))",
        profile="keys",
    ),
    # --- Provider ids -----------------------------------------------------------------------------
    Mutation(
        "provider id ignores the path", "two shops on one route may use the same id", PROVIDER_IDS,
        "pack((request.method, without_session_id(view.path), head))", "pack((request.method, head))",
        profile="ids",
    ),
    Mutation(
        "provider id includes the query", "a retry may have another query", PROVIDER_IDS,
        "pack((request.method, without_session_id(view.path), head))", "pack((request.method, view.target, head))",
        profile="ids",
    ),
    Mutation(
        "provider id ignores the producer", "two producers may use the same id", NAMED,
        "pack((route_path, key_namespace, event_source, event_id))",
        "pack((route_path, event_source, event_id))",
        profile="ids",
    ),
    Mutation(
        "provider id ignores the credential", "two senders under one name may use the same id", NAMED,
        "admitted.credential, passed", "passed",
        profile="ids",
    ),
    Mutation(
        "a new credential forgets provider ids", "an unchanged retry is a duplicate after a rotation", NAMED,
        "content.update(body)", "content.update(body + admitted.credential)",
        test="tests/unit/producers/test_event_senders.py::test_unchanged_retry_with_a_new_key_is_a_duplicate",
    ),
    Mutation(
        "provider id includes the body", "a retry may have another body", PROVIDER_IDS,
        "pack(part)", "pack(part) + body",
        profile="ids",
    ),
    Mutation(
        "header id merges a bulk request", "an id in a header keeps all messages of the request",
        PROVIDER_IDS,
        "values or (index, count)", "values",
        profile="ids",
    ),
    Mutation(
        "missing provider ids are equal", "a message without the id is stored", PROVIDER_IDS,
        "return None if any(map(_is_placeholder, values)) else values", "return values",
        profile="ids",
    ),
    Mutation(
        "bulk messages without an id share a key", "a bulk message without the id is stored",
        "crowd/producers/bulk_request.py",
        "        if event_id\n", "",
        profile="ids",
    ),
    Mutation(
        "Idempotency-Key overrides the provider id", "a provider's retry is never a conflict",
        "crowd/producers/ingest.py",
        "fields.idempotency and not verdict.event_ids", "fields.idempotency",
        profile="ids",
    ),
    # --- Deduplication ----------------------------------------------------------------------------
    Mutation(
        "no deduplication", "a request with a known key is not stored", KEYS_OF_LEDGER,
        "            if record is None:\n", "            if True:\n",
        profile="keys",
    ),
    Mutation(
        "any request is a duplicate", "reusing a key for a different request is rejected",
        KEYS_OF_LEDGER,
        "if key_record[DIGEST_BYTES:DIGESTS_BYTES] == request_digest:", "if True:",
        profile="keys",
    ),
    Mutation(
        "key position counts duplicates", "a key records its message's actual position",
        KEYS_OF_LEDGER,
        "first_position + offset - omitted, log_time_us", "first_position + offset, log_time_us",
        profile="keys",
    ),
    Mutation(
        "a duplicate bulk request counts once",
        "no message of a duplicate bulk request gets a position", KEYS_OF_LEDGER,
        "            omitted += count\n", "            omitted += 1\n",
        profile="keys",
    ),
    Mutation(
        "keep keys with a limit of zero", "a key limit of zero disables deduplication",
        KEYS_OF_LEDGER,
        '        if not self.limits.count_max:\n            return b""\n', "",
        profile="keys", seeds=300,
        test="tests/unit/ledger/test_idempotency.py"
        "::test_limit_of_zero_applies_at_once_and_counts_no_new_key_as_evicted",
    ),
    # --- Expiry and eviction ----------------------------------------------------------------------
    Mutation(
        "half the key window", "a key is retained for the whole window", KEYS_OF_LEDGER,
        "        window_us = self.limits.window_us\n",
        "        window_us = self.limits.window_us // 2\n",
        profile="keys",
    ),
    Mutation(
        "keys never expire", "a key expires after the window", KEYS_OF_LEDGER,
        "            if partition.oldest_keys_expiry_time_us(window_us) <= log_time_us:\n",
        "            if False:\n",
        profile="keys",
    ),
    Mutation(
        "no key limit", "the number of keys stays within its limit", KEYS_OF_LEDGER,
        "if not self.key_count or not self._must_evict_keys():", "if True:",
        profile="keys",
    ),
    Mutation(
        "key limit ignores the open segment", "the key limit holds at all times", KEYS_OF_LEDGER,
        "self._closed_keys + max(self._block_keys_max, self._open_keys) > ",
        "self._closed_keys > ",
        profile="keys",
    ),
    Mutation(
        "evict the newest keys", "the oldest keys are evicted first", KEY_SHARE,
        "oldest = self.closed_blocks.popleft()", "oldest = self.closed_blocks.pop()",
        profile="keys",
    ),
    Mutation(
        "evictions are not counted", "evicted keys are counted", KEYS_OF_LEDGER,
        "            if is_eviction:\n", "            if False:\n",
        profile="keys",
    ),
    Mutation(
        "no key maintenance", "keys expire even if no segment fills", LEDGER,
        "if self.log_time_us >= self.idempotency.due_us:", "if False:",
        profile="keys",
    ),
    Mutation(
        "never seal a key segment by age", "a key block spans at most a sixteenth of the window",
        KEYS_OF_LEDGER,
        "if partition.open_block_close_time_us(self._block_duration_us) <= log_time_us:", "if False:",
        profile="keys",
    ),
    Mutation(
        "no expiry deadline", "maintenance is due when the oldest key block expires",
        KEYS_OF_LEDGER,
        "                partition.oldest_keys_expiry_time_us(retention_us),\n",
        "                partition.open_block_close_time_us(max_age_us),\n",
        profile="keys",
    ),
    Mutation(
        "dropped keys stay indexed", "dropped keys are removed from the index",
        "crowd/ledger/idempotency_index.py",
        "        del bucket[at : at + _ENTRY.size]\n", "        pass\n",
        profile="keys",
    ),
    # --- Fair eviction ----------------------------------------------------------------------------
    Mutation(
        "one partition for all keys",
        "a producer with many keys does not evict those of one with few", KEYS_OF_LEDGER,
        "        if not self._is_partitioned:\n            return self._partitions[LEGACY_PARTITION]\n",
        "        if True:\n            return self._partitions[LEGACY_PARTITION]\n",
        profile="keys",
    ),
    Mutation(
        "evict from small producers", "keys are evicted from the largest partition", KEYS_OF_LEDGER,
        "        if shared is None or is_large or count >= shared.key_count:\n",
        "        if shared is None:\n",
        profile="keys",
    ),
    Mutation(
        "producer counts are not restored", "a restored ledger has the same partitions",
        KEYS_OF_LEDGER,
        "                self._shared_counts.update(_producer_of_each_key(records))\n",
        "                pass\n",
        profile="keys",
    ),
    # --- Snapshot and restore ---------------------------------------------------------------------
    Mutation(
        "sealed keys are not restored", "a checkpoint's sealed keys are indexed", KEY_SHARE,
        "self._index.register_and_index_key_block(section)", "self._index.register_key_block(section)",
        profile="keys",
    ),
    Mutation(
        "open keys are not restored", "a checkpoint's open keys are indexed", KEY_SHARE,
        "self._index.register_and_index_key_block(self._open)", "self._index.register_key_block(self._open)",
        profile="keys",
    ),
    Mutation(
        "expiry deadline is not restored",
        "a restored ledger expires keys at the same entry as the others", KEYS_OF_LEDGER,
        "                self._shared_counts.update(_producer_of_each_key(records))\n        self._schedule_next_key_expiry()\n",
        "                self._shared_counts.update(_producer_of_each_key(records))\n",
        profile="keys",
    ),
    Mutation(
        "duplicates are not restored", "a checkpoint records which messages were duplicates",
        SESSIONS,
        "        self.duplicates = dict(snapshot.duplicates)\n", "",
        profile="keys",
    ),
    # --- Tracking of unstored messages ------------------------------------------------------------
    Mutation(
        "duplicates are not recorded", "the proposing node learns which messages were duplicates",
        LEDGER,
        "            session.duplicates[batch.number] = duplicates\n", "            pass\n",
        profile="keys",
    ),
    Mutation(
        "duplicates are dropped early", "a batch's duplicates are kept as long as its number",
        SESSIONS,
        "self.duplicates = {n: each for n, each in self.duplicates.items() if n >= number}",
        "self.duplicates = {}",
        profile="keys",
    ),
    Mutation(
        "duplicates count toward backlogs", "a duplicate belongs to no consumer", LEDGER,
        "        if omitted:\n            routes =",
        "        if False:\n            routes =",
        profile="keys",
    ),
    Mutation(
        "duplicates are indexed", "a duplicate has no position", LEDGER,
        "self.position_index.append_batch(self.applied_index, routes, sizes, omitted)",
        "self.position_index.append_batch(self.applied_index, routes, sizes, ())",
        profile="keys",
    ),
    Mutation(
        "index a batch of only duplicates",
        "a batch of only duplicates does not change the position index", LEDGER,
        "        if len(omitted) == len(routes):\n            return\n", "",
        profile="keys",
        test="tests/unit/ledger/test_idempotency.py"
        "::test_batches_of_only_duplicates_add_no_time_index_samples",
    ),
    # --- Bulk requests ----------------------------------------------------------------------------
    Mutation(
        "bulk key covers one message", "a key covers all messages of a bulk request",
        "crowd/producers/ingest.py",
        "pack_idempotency_key(0, digests, len(messages))", "pack_idempotency_key(0, digests)",
        profile="keys",
    ),
    Mutation(
        "bulk keys are not shifted", "a bulk request's keys move to its offset in the batch",
        PACKED,
        "    if not message_count or not packed:\n", "    if True:\n",
        profile="keys",
    ),
    Mutation(
        "every key at offset zero", "a key has the offset of its own message", PROPOSER,
        "else pack_idempotency_key(offset, key)", "else pack_idempotency_key(0, key)",
        profile="keys",
    ),
    Mutation(
        "bulk request overflows a batch", "a batch stays within its message limit", PROPOSER,
        "size > BATCH_BYTES_MAX or len(messages) + (count or 1) > BATCH_MESSAGES_MAX",
        "size > BATCH_BYTES_MAX",
        profile="keys",
    ),
    Mutation(
        "failover cuts a large bulk request", "a new leader gets the complete request", PROPOSER,
        """        self._session_sent_s = float("-inf")
        for batch in self._in_flight.values():
""",
        """        self._session_sent_s = float("-inf")
        for batch in self._in_flight.values():
            if type(batch.command) is AcceptBulkRequest and batch.was_sent and not batch.command.keys:
                sent = asdict(batch.command)
                cut = {name: sent[name][:2] for name in ("routes", "messages")}
                batch.command = AcceptBulkRequest(**sent | cut)
                batch.encoded = encode_command(batch.command)
""",
        profile="bulk",
    ),
    Mutation(
        "large bulk request shares its entry", "only its own messages get its headers", PROPOSAL,
        "max(size_bytes, BATCH_BYTES_MAX + 1)", "size_bytes",
        profile="bulk",
    ),
    Mutation(
        "shared headers are erased early", "headers stay until the last message is erased",
        "crowd/model/tombstone.py",
        "all(map(is_tombstone, batch.messages))", "any(map(is_tombstone, batch.messages))",
        profile="bulk",
    ),
    Mutation(
        "shared headers are never erased", "headers are erased with the last message",
        "crowd/storage/erasure.py",
        "            value = erase_unused_shared_fields(value)\n", "",
        test="tests/unit/replica/test_large_bulk.py::test_headers_are_erased_with_the_last_message",
    ),
    # --- Responses to producers -------------------------------------------------------------------
    Mutation(
        "bulk request takes one position",
        "later messages are positioned after the whole bulk request", PROPOSAL,
        "            first_position += count or 1\n", "            first_position += 1\n",
        profile="keys",
    ),
    Mutation(
        "a duplicate takes a position", "reported positions skip duplicates", PROPOSAL,
        "first_position += end - offset - sum([size for _, size, _ in own])", "first_position += end - offset",
        profile="keys",
    ),
    Mutation(
        "report key reuse as a duplicate", "a different request with the same key gets an error",
        PROPOSAL,
        "    if any(position == MISMATCH for _, _, position in duplicates):\n", "    if False:\n",
        profile="keys",
    ),
    Mutation(
        "report a duplicate as stored", "a duplicate gets the original's id", PROPOSAL,
        "    elif duplicates:\n", "    elif False:\n",
        profile="keys",
    ),
    Mutation(
        "report a duplicate bulk request as stored",
        "a duplicate bulk request gets the originals' ids", PROPOSAL,
        "bulk_message_count, replayed))", "bulk_message_count))",
        profile="keys",
    ),
    Mutation(
        "bulk positions ignore duplicates",
        "a bulk request's new messages get consecutive positions around its duplicates", PACKED,
        "            first += stored\n", "",
        profile="keys",
    ),
    Mutation(
        "notify a producer twice", "a producer gets only one result", PROPOSAL,
        "if number >= self.notified:\n                send_accept_result(",
        "if True:\n                send_accept_result(",
        profile="keys",
    ),
    Mutation(
        "refuse before checking keys", "a node without capacity refuses only new keys", PROPOSER,
        "        if idempotency_keys and self._ledger is not None and", "        if False and",
        profile="disk",
    ),
    Mutation(
        "expired keys are known when refusing", "a key past its window is unknown", KEYS_OF_LEDGER,
        "if record is None or message_position_of_key_record(record) <= expired_through:", "if record is None:",
        profile="disk",
        test="tests/unit/ledger/test_idempotency.py"
        "::test_lookup_ignores_expired_keys_that_are_still_stored",
    ),
    Mutation(
        "drop part of a bulk request", "a timed-out bulk request is removed with all its messages",
        PROPOSAL,
        "dropped = sum([each.bulk_count or 1 for each in self.requests[: self.notified]])",
        "dropped = self.notified",
        profile="keys",
    ),
    Mutation(
        "keep the keys of dropped messages", "a timed-out request's keys are removed with it",
        PROPOSAL,
        "keys=drop_keys_of_first_messages(command.keys, dropped)", "keys=command.keys",
        profile="keys",
    ),
    Mutation(
        "remaining keys are not shifted", "the remaining keys move with their messages", PACKED,
        "pack_idempotency_key(offset - count, key + request, size)",
        "pack_idempotency_key(offset, key + request, size)",
        profile="keys",
    ),
    Mutation(
        "wrong id in the bulk response", "the response header has the first message's id",
        "crowd/producers/bulk_request.py",
        "    if result.replayed and result.replayed[0][0] == 0:\n", "    if False:\n",
        profile="keys",
    ),
    # --- Resends of abandoned events --------------------------------------------------------------
    Mutation(
        "acknowledge an abandoned event", "an id is free if no consumer received its message", RESENDS,
        "bool(subscribers)  #", "False  #",
        profile="resends",
    ),
    Mutation(
        "resend a received event", "an id stays taken if any consumer received its message", RESENDS,
        "all(tracker.was_missed(each, route, position) for each in subscribers)", "True",
        profile="resends",
    ),
    Mutation(
        "resends get different keys", "all resends of an event derive the same successor key", RESENDS,
        'position.to_bytes(8, "big")', 'ledger.applied_index.to_bytes(8, "big")',
        profile="resends",
    ),
    Mutation(
        "resend a dead letter", "an id stays taken while its message is a dead letter", RESENDS,
        "and not ledger.dead_letters.has_message_of_any_consumer(at)", "",
        test="tests/unit/ledger/test_resends.py"
        "::test_id_stays_taken_while_any_consumer_holds_or_has_the_message",
    ),
    Mutation(
        "resend an erased event", "an id stays taken after an erasure", LEDGER,
        "        self.missed.on_final(self, positions)\n", "",
        test="tests/unit/ledger/test_resends.py::test_erased_event_is_not_stored_again",
    ),
    Mutation(
        "resend a replayed event", "an id stays taken after a replay delivered its message", LEDGER,
        "            self.missed.before_delivered(self, consumer, command.ranges)\n", "",
        test="tests/unit/ledger/test_resends.py::test_id_stays_taken_during_and_after_a_replay",
    ),
    Mutation(
        "missed messages change format 3", "older members compute the same state", MISSED,
        "self.replicated if ledger.format >= MISSED_MESSAGES_SINCE else self._local", "self.replicated",
        test="tests/unit/ledger/test_resends.py"
        "::test_format_3_state_does_not_depend_on_what_a_node_remembers",
    ),
    Mutation(
        "lagging node drops a resend", "a node that lagged asks the provider to retry", PROPOSAL,
        "is_lost = bool(own) and has_abandoned_original(request.route, own)", "is_lost = False",
        test="tests/unit/replica/test_resends.py"
        "::test_node_that_has_not_applied_the_loss_asks_for_a_retry",
    ),
)  # fmt: skip
