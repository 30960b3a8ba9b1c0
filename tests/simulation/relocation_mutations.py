"""Mutations of log cleaning. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

INDEX = "crowd/ledger/relocations.py"
RELOCATOR = "crowd/replica/relocation.py"
LEDGER_TESTS = "tests/unit/ledger/test_relocations.py::"
ENGINE_TESTS = "tests/unit/replica/test_relocation.py::"
RELOCATIONS = (
    Mutation(
        "release beyond the pass", "a release waits until the pass has covered its messages", INDEX,
        "return last_position <= self.cursor and log_index < self.started_index",
        "return log_index < self.started_index", profile="backlog", seeds=100,
    ),
    Mutation(
        "release the copies", "copies are copied again before their entries are released", INDEX,
        "return last_position <= self.cursor and log_index < self.started_index",
        "return last_position <= self.cursor",
        test=LEDGER_TESTS + "test_copies_are_copied_again_before_their_entry_is_released",
    ),
    Mutation(
        "read the released original", "a released message is read from its copy",
        "crowd/ledger/queries.py", "        return copy or self.position_index.log_span_containing(position)\n",
        "        return self.position_index.log_span_containing(position)\n", profile="backlog", seeds=100,
    ),
    Mutation(
        "cache a released location", "delivery drops a location whose entry was released",
        "crowd/delivery/message_reader.py", "run.index <= self._ledger.compactable_index", "False",
        test="tests/unit/delivery/test_relocated.py::test_a_retry_reads_the_copy_and_keeps_the_order",
    ),
    Mutation(
        "adopt an incomplete step", "a step must copy every pending message in its range", "crowd/ledger/ledger.py",
        "                if not pending <= copied:\n                    return ()\n", "",
        test=LEDGER_TESTS + "test_a_step_that_misses_a_pending_message_has_no_effect",
    ),
    Mutation(
        "a step leaves a gap", "a step starts at the cursor", INDEX,
        "return after_position in {0, self.cursor} and ", "return ",
        test=LEDGER_TESTS + "test_a_step_must_continue_at_the_cursor",
    ),
    Mutation(
        "a new consumer inside the pass", "a new consumer rewinds the pass", "crowd/ledger/ledger.py",
        "                self.relocations.rewind_to(consumer.watermark)\n", "                pass\n",
        test=LEDGER_TESTS + "test_a_new_consumer_rewinds_the_pass",
    ),
    Mutation(
        "a copy survives its erasure", "erasure covers relocated copies", "crowd/storage/erasure.py",
        "erase_messages(value, erased | self.offsets_by_index.get(index, set()))",
        "erase_messages(value, self.offsets_by_index.get(index, set()))",
        test=ENGINE_TESTS + "test_erasure_removes_the_copies",
    ),
    Mutation(
        "a copy in flight survives its erasure", "a copy that is logged after the erasure is erased",
        "crowd/ledger/ledger.py",
        "        self.erasures.erase_copies_of_erased_messages(\n            self.applied_index, command.positions, adopted, self.compactable_position\n        )\n", "",
        test=ENGINE_TESTS + "test_erasure_removes_a_copy_that_was_in_flight",
    ),
    Mutation(
        "copies count without their headers", "relocation uses the measured size of the copies", RELOCATOR,
        "measurement.size_bytes += stored_size_bytes(command.messages)", "pass",
        test=ENGINE_TESTS + "test_copies_of_a_bulk_request_must_fit_on_the_disk",
    ),
    Mutation(
        "copy before the dry run ends", "all copies are measured before one is written", RELOCATOR,
        "return measurement.cursor >= last_position", "return True",
        test=ENGINE_TESTS + "test_copies_are_measured_in_several_steps_before_any_is_written",
    ),
    Mutation(
        "a measurement never expires", "delivered messages stop blocking relocation", RELOCATOR,
        "if is_unused or is_of_earlier_pass", "if is_of_earlier_pass",
        test=ENGINE_TESTS + "test_the_rest_of_a_partly_delivered_bulk_request_is_relocated",
    ),
)  # fmt: skip
