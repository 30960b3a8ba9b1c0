"""Mutations of the rules for queues and tables. See `tests.simulation.mutation` for the format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OUTCOME = "crowd/delivery/scheduling/outcome.py"
TESTS = "tests/unit/delivery/test_destination_errors.py"
ORDER = "crowd/delivery/scheduling/order.py"
FEEDBACK = "crowd/delivery/scheduling/feedback.py"
RECORD_TESTS = "tests/unit/delivery/destinations/test_record.py"
EVENT_TESTS = "tests/unit/delivery/destinations/test_record_events.py"
POSTGRESQL = "crowd/delivery/destinations/postgresql_errors.py"
POSTGRESQL_TESTS = "tests/unit/delivery/destinations/test_postgresql_errors.py"
POSTGRESQL_INSERT = "crowd/delivery/destinations/postgresql_insert.py"
SERVER_TESTS = "tests/unit/delivery/destinations/test_postgresql.py"
BATCH_TESTS = "tests/unit/delivery/scheduling/test_batch_scheduler.py"

DESTINATIONS = (
    Mutation(
        "destination rejection is final", "an error that every message gets makes no dead letter", OUTCOME,
        "if result.kind is FailureKind.UNDELIVERABLE or",
        "if result.kind in {FailureKind.UNDELIVERABLE, FailureKind.REFUSED} or", profile="destinations",
    ),
    Mutation(
        "oversized message is retried", "a message that can never fit is dead-lettered at once", OUTCOME,
        " or isinstance(result, FinalRejection):", ":", profile="destinations", seeds=30,
    ),
    Mutation(
        "413 counts as an outage", "oversized messages in a row do not stop an ordered consumer", OUTCOME,
        "return status == 413 and", "return False and",
        test=f"{TESTS}::test_413s_in_a_row_do_not_stop_an_ordered_consumer",
    ),
    Mutation(
        "unconvertible body is retried", "a body that cannot fit its column is dead-lettered at once", POSTGRESQL,
        "return FinalRejection(FailureKind.REFUSED, own_text", "return AttemptFailure(FailureKind.REFUSED, own_text",
        test=f"{POSTGRESQL_TESTS}::test_body_that_cannot_be_converted_is_dead_lettered",
    ),
    Mutation(
        "a table is inspected only once", "no row is confirmed in an unlogged table", POSTGRESQL_INSERT,
        "not (inserted and all(row[1] for row in inserted))", "False",
        test=f"{SERVER_TESTS}::test_new_row_is_not_confirmed_in_a_table_that_became_unlogged",
    ),
    Mutation(
        "deep JSON is retried", "JSON beyond the server's stack is dead-lettered at once", POSTGRESQL,
        'return "\\n" not in (error.context or "")', "return False",
        test=f"{POSTGRESQL_TESTS}::test_stack_overflow_is_final_unless_a_function_recursed",
    ),
    Mutation(
        "recursive trigger is final", "an error that every row gets makes no dead letter", POSTGRESQL,
        'return "\\n" not in (error.context or "")', "return True",
        test=f"{POSTGRESQL_TESTS}::test_stack_overflow_is_final_unless_a_function_recursed",
    ),
    Mutation(
        "destination denial opens the breaker", "one denied message does not stop the others", OUTCOME,
        "if result.kind in _OPENS_BREAKER:", "if result.kind in _OPENS_BREAKER | {FailureKind.DENIED}:",
        profile="destinations",
    ),
    Mutation(
        "destination login error is retried", "a failed login opens the breaker at once", OUTCOME,
        "if result.kind in _OPENS_BREAKER:", "if result.kind is FailureKind.UNSIGNED:", profile="destinations",
    ),
    Mutation(
        "token failure is retried", "a failing token endpoint opens the breaker at once", OUTCOME,
        "FailureKind.UNSIGNED, FailureKind.TOKEN, ", "FailureKind.UNSIGNED, ", profile="destinations",
    ),
    Mutation(
        "destination denial is a content error", "a denied message is retried for an hour", OUTCOME,
        "FailureKind.DENIED: 403", "FailureKind.DENIED: 422",
        test=f"{TESTS}::test_rejected_message_is_retried_like_the_equivalent_status",
    ),
    Mutation(
        "destination batch is not split", "a rejected row does not delay its batch", OUTCOME,
        "        return result.kind in _EQUIVALENT_STATUS\n", "        return False\n",
        test=f"{TESTS}::test_batch_is_split_until_the_rejected_row_is_alone",
    ),
    Mutation(
        "record key is null", "unrelated messages do not share the key null", ORDER,
        "if value is None and self.key_format is not None:", "if False:",
        test=f"{RECORD_TESTS}::test_json_null_is_no_key",
    ),
    Mutation(
        "record key is not the ordering key", "records with the same key are in order",
        "crowd/delivery/scheduling/settings.py",
        "OrderingKeyExtractor.from_settings(settings)", "OrderingKeyExtractor.from_text(settings.order)",
        test=f"{RECORD_TESTS}::test_messages_are_ordered_exactly_if_their_records_share_a_key",
    ),
    Mutation(
        "record key format changes in place", "a new key format applies to queued messages",
        "crowd/delivery/pipeline.py",
        "_scheduler_settings(settings).order == self.scheduler.settings.order", "True",
        test=f"{TESTS}::test_messages_that_share_a_record_key_after_a_change_of_key_format_keep_their_order",
    ),
    Mutation(
        "record loses event attributes", "an event in binary mode keeps its type in a record",
        "crowd/delivery/destinations/record.py", "attributes += _event_attribute_headers(event)", "pass",
        test=f"{EVENT_TESTS}::test_binary_event_adds_only_its_attributes_to_the_record",
    ),
    Mutation(
        "transform replaces the event", "a transformed event keeps its id and type",
        "crowd/delivery/formats/conversion.py", "message = _with_event_headers(message, identity)", "pass",
        test=f"{EVENT_TESTS}::test_transformed_body_is_the_data_of_the_same_event",
    ),
    Mutation(
        "batch items count as one", "ten rejected messages of one batch open the breaker", FEEDBACK,
        "(rejected, len(rejected))", "(rejected, 0)",
        test=f"{BATCH_TESTS}::test_ten_rejected_items_of_one_batch_open_the_breaker",
    ),
    Mutation(
        "batch retries count as one", "a batch that keeps failing opens the breaker", FEEDBACK,
        "(list(failed), 1)", "(list(failed), 0)",
        test=f"{BATCH_TESTS}::test_unsplit_batch_opens_the_breaker_at_its_tenth_failure",
    ),
)  # fmt: skip
