"""Dead letters, consumer removal and retry state in the ledger."""

from __future__ import annotations

import random
import tracemalloc
from itertools import pairwise

import pytest

from crowd.ledger import Ledger
from crowd.ledger.dead_letter_records import (
    BLOCK_RECORDS_MAX,
    MERGED_MAX,
    RECORDS_BYTES_MAX,
    DeadLetterRecord,
    DeadLetterRecords,
)
from crowd.ledger.dead_letters import NO_CONSUMER
from crowd.ledger.retry_states import RetryStateTable
from crowd.ledger.snapshot_header import REMOVED_CONSUMERS_MAX
from crowd.model.command import (
    DEAD_LETTER_BATCH_MAX,
    RETRY_STATES_MAX,
    CreateDeadLetters,
    MarkMessagesDelivered,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    StoredRetryState,
    StoreRetryStates,
)
from crowd.model.errors import MalformedError
from tests.unit.ledger.history import History, consumer, dead_letter_payload, route
from tests.unit.ledger.test_ledger import changes_nothing


def with_messages(count: int = 10, *consumers, **given) -> tuple[History, int]:
    """Return a history with `count` messages and its session. Consumers default to c and d."""
    history = History(**given)
    history.define(route("/x"), *(consumers or (consumer("c"), consumer("d"))))
    session = history.open()
    for _ in range(count):
        history.accept(session, 1)
    return history, session


# --- Dead-lettering ---


def test_i3_dead_lettered_message_is_settled_and_kept_with_metadata():
    history, _ = with_messages()
    ledger = history.ledger
    history.apply(
        CreateDeadLetters(
            1,
            (
                dead_letter_payload(2),
                dead_letter_payload(4, "parked", detail="late", message=b"four"),
            ),
        )
    )
    assert ledger.pending_positions(1, 0, 9) == [1, 3, 5, 6, 7, 8, 9, 10]
    assert ledger.pending_positions(2, 0, 2) == [1, 2]
    dead, parked = ledger.dead_letters[1], ledger.dead_letters[2]
    assert (dead.position, dead.state, dead.target, dead.reason) == (
        2,
        "dead",
        NO_CONSUMER,
        "answer",
    )
    assert (parked.position, parked.state, parked.target, parked.detail) == (4, "parked", 1, "late")
    assert (parked.status, parked.attempts, parked.first_us, parked.last_us) == (400, 2, 5, 6)
    assert parked.created_us == ledger.log_time_us
    assert ledger.dead_letters.pop_added_and_removed_payloads() == ([(1, b"mmm"), (2, b"four")], [])
    assert ledger.dead_letters.pop_added_and_removed_payloads() == ([], [])
    assert ledger.dead_letters.dead_letters_to_redeliver(1, 0, 9) == [2]
    assert ledger.dead_letters.stored_bytes(1) == 7


def test_only_the_consumers_unsettled_messages_can_be_dead_lettered():
    history, session = with_messages(3, route("/y"), consumer("xs", "/x"))
    history.accept(session, 2)
    history.settle(1, (1, 1))
    changes_nothing(
        history,
        CreateDeadLetters(
            1, (dead_letter_payload(1), dead_letter_payload(4), dead_letter_payload(5))
        ),
        CreateDeadLetters(9, (dead_letter_payload(2),)),
    )
    history.create_dead_letters(1, 2)
    changes_nothing(
        history, CreateDeadLetters(1, (dead_letter_payload(2), dead_letter_payload(2 + 2)))
    )
    assert list(history.ledger.dead_letters) == [1]


def test_watermark_passes_parked_messages():
    history, _ = with_messages()
    history.settle(1, (2, 10))
    assert history.ledger.delivery_watermark(1) == 0
    history.create_dead_letters(1, dead_letter_payload(1, "parked"))
    assert history.ledger.delivery_watermark(1) == 10


def test_pending_letter_that_fails_gets_a_new_number():
    """Applies to parked and replayed letters. The age restarts, and the old number is removed."""
    history, _ = with_messages()
    ledger = history.ledger
    history.create_dead_letters(1, dead_letter_payload(1, "parked"), dead_letter_payload(2))
    history.apply(ReplayDeadLetters(2, (2,)))
    changes_nothing(
        history,
        CreateDeadLetters(1, (dead_letter_payload(1, "parked"), dead_letter_payload(2, "parked"))),
    )
    ledger.dead_letters.pop_added_and_removed_payloads()
    history.create_dead_letters(1, dead_letter_payload(1, detail="again"))
    history.create_dead_letters(1, dead_letter_payload(2), target=2)
    assert {number: known.state for number, known in ledger.dead_letters.items()} == {
        3: "dead",
        4: "dead",
    }
    assert ledger.dead_letters[3].detail == "again"
    assert ledger.dead_letters.pop_added_and_removed_payloads() == (
        [(3, b"mmm"), (4, b"mmm")],
        [1, 2],
    )
    counters = ledger.dead_letters.consumer_counters(1)
    assert (
        counters.dead,
        counters.parked,
        counters.failed_again,
        counters.queued_message_count,
    ) == (
        1,
        1,
        2,
        2,
    )
    changes_nothing(history, CreateDeadLetters(1, (dead_letter_payload(1), dead_letter_payload(2))))


def test_i7_message_stays_in_backlog_at_the_letter_limit():
    """Error text counts toward the limit: about 24,000 letters with the longest fill 96 MiB."""
    count = RECORDS_BYTES_MAX // 4_096
    history, session = with_messages(0)
    while history.ledger.last_position < count:
        history.accept(session, *[1] * 4_096, size=1)
    detail = "\N{OPEN MAILBOX WITH RAISED FLAG}" * 1_024
    for start in range(1, count, DEAD_LETTER_BATCH_MAX):
        positions = range(start, min(start + DEAD_LETTER_BATCH_MAX, count + 1))
        create_dead_letters = CreateDeadLetters(
            1, tuple(dead_letter_payload(position, detail=detail) for position in positions)
        )
        history.ledger.apply(history.ledger.applied_index + 1, 1, 0, create_dead_letters)
        history.ledger.dead_letters.pop_added_and_removed_payloads()
    stored = len(history.ledger.dead_letters)
    assert count * 0.95 < stored < count
    assert history.ledger.pending_positions(1, 0, 1) == [stored + 1]
    for position in range(stored + 1, stored + 40):  # one by one, until none fits
        history.create_dead_letters(1, dead_letter_payload(position, detail=detail))
    assert len(history.ledger.dead_letters) < stored + 39
    history.create_dead_letters(2, dead_letter_payload(1, detail=detail))
    assert history.ledger.pending_positions(2, 0, 1) == [1]
    assert not history.ledger.dead_letters.has_capacity(1, len(detail.encode()))
    history.apply(PurgeDeadLetters("operator", (7,)))
    assert history.ledger.dead_letters.has_capacity(1, len(detail.encode()))
    history.create_dead_letters(2, dead_letter_payload(1, detail=detail))
    assert history.ledger.pending_positions(2, 0, 1) == [2]


def test_i7_letter_records_enforce_count_and_byte_limits():
    records = DeadLetterRecords(count_max=3, bytes_max=1_000)
    records.add([record(1)])
    assert records.has_capacity(2, 0)
    assert not records.has_capacity(3, 0)
    assert not records.has_capacity(1, 900)


# --- Replay, expiry and purge ---


def test_dead_letters_are_replayed_to_any_consumer_and_settled():
    history, _ = with_messages()
    ledger = history.ledger
    history.create_dead_letters(1, 1, 2, dead_letter_payload(3, "parked"))
    history.apply(ReplayDeadLetters(2, (1, 2, 3, 99)))
    assert ledger.dead_letters.dead_letters_to_redeliver(2, 0, 9) == [1, 2]
    assert ledger.dead_letters.dead_letters_to_redeliver(1, 0, 9) == [
        3
    ]  # a parked letter is already being retried
    assert [ledger.dead_letters.count_replays_to(each) for each in (1, 2)] == [0, 2]
    history.apply(ReplayDeadLetters(1, (2,)))
    assert ledger.dead_letters.dead_letters_to_redeliver(1, 0, 9) == [2, 3]
    assert ledger.dead_letters.counts_by_state(1) == {"dead": 0, "parked": 1, "replay": 2}
    history.apply(RemoveDeliveredDeadLetters(2, (1, 3, 99)))
    history.apply(RemoveDeliveredDeadLetters(1, (1, 3, 99)))
    assert list(ledger.dead_letters) == [2]
    assert ledger.dead_letters.pop_added_and_removed_payloads()[1] == [1, 3]
    assert ledger.dead_letters.consumer_counters(1).delivered == 2
    changes_nothing(history, ReplayDeadLetters(9, (2,)), RemoveDeliveredDeadLetters(1, (1,)))


def test_previous_target_cannot_settle_a_retargeted_letter():
    history, _ = with_messages()
    history.create_dead_letters(1, 1, 2)
    history.apply(ReplayDeadLetters(1, (1, 2)))
    history.apply(ReplayDeadLetters(2, (1, 2)))
    changes_nothing(
        history,
        RemoveDeliveredDeadLetters(1, (1,)),
        CreateDeadLetters(1, (dead_letter_payload(2),)),
        CreateDeadLetters(1, (dead_letter_payload(2),), 9),
    )
    assert history.ledger.dead_letters.dead_letters_to_redeliver(2, 0, 9) == [1, 2]
    history.apply(RemoveDeliveredDeadLetters(2, (1,)))
    history.apply(CreateDeadLetters(1, (dead_letter_payload(2),), 2))
    assert {number: known.state for number, known in history.ledger.dead_letters.items()} == {
        3: "dead"
    }


def test_letter_retargeted_and_back_is_settled_by_the_first_delivery():
    """The latest target has received it, which is all that the replay requested."""
    history, _ = with_messages()
    history.create_dead_letters(1, 1)
    for target in (1, 2, 1):
        history.apply(ReplayDeadLetters(target, (1,)))
    history.apply(RemoveDeliveredDeadLetters(1, (1,)))
    assert not history.ledger.dead_letters


def test_dead_letter_cannot_be_settled_without_a_replay():
    history, _ = with_messages()
    history.create_dead_letters(1, 1)
    changes_nothing(history, RemoveDeliveredDeadLetters(1, (1,)))


def test_only_old_dead_letters_expire():
    history, _ = with_messages(10, consumer("c", dead_for_us=5_000_000), consumer("d"))
    ledger = history.ledger
    history.create_dead_letters(1, 1, dead_letter_payload(2, "parked"), 3)
    history.apply(ReplayDeadLetters(1, (3,)))
    history.create_dead_letters(2, 1)
    changes_nothing(history, PurgeDeadLetters("age", (1, 2, 3, 4)))
    assert ledger.expired_dead_letters(ledger.log_time_us, 9) == []
    while not ledger.expired_dead_letters(ledger.log_time_us, 9):
        ledger.apply(
            ledger.applied_index + 1,
            1,
            ledger.log_time_us + 1_000_000,
            MarkMessagesDelivered(9, ((1, 1),)),
        )
    assert ledger.log_time_us == ledger.dead_letters[1].created_us + 5_000_000
    assert ledger.expired_dead_letters(ledger.log_time_us, 9) == [1]
    ledger.apply(ledger.applied_index + 1, 1, 0, PurgeDeadLetters("age", (1, 2, 3, 4)))
    assert list(ledger.dead_letters) == [2, 3, 4]
    assert (
        ledger.dead_letters.consumer_counters(1).expired,
        ledger.dead_letters.consumer_counters(1).purged,
    ) == (1, 0)
    history.apply(PurgeDeadLetters("operator", (2, 3, 4)))
    assert not ledger.dead_letters
    assert (
        ledger.dead_letters.consumer_counters(1).expired,
        ledger.dead_letters.consumer_counters(1).purged,
    ) == (1, 2)


# --- Consumer removal ---


def test_removed_consumer_leaves_its_name_and_dropped_count():
    history, session = with_messages()
    ledger = history.ledger
    history.settle(1, (1, 4))
    changes_nothing(history, RemoveConsumer(1, "refuse"), RemoveConsumer(9, "drop"))
    history.apply(RemoveConsumer(1, "drop"))
    removed = ledger.removed_consumers[1]
    assert (removed.name, removed.index, removed.log_time_us, removed.dropped) == (
        "c", ledger.applied_index, ledger.log_time_us, 6,
    )  # fmt: skip
    assert ledger.consumer_id("c") is None
    assert list(ledger.consumers) == [2]
    history.define(consumer("c"))
    assert ledger.consumer_id("c") == 3
    assert ledger.removed_consumers[1] == removed
    history.accept(session, 1)
    assert ledger.pending_positions(3, 0, 9) == [11]
    history.settle(3, (11, 11))
    history.apply(RemoveConsumer(3, "refuse"))
    assert list(ledger.removed_consumers) == [1, 3]


def test_repeated_file_does_not_restore_a_removed_consumer():
    history = History()
    history.define(route("/x"), consumer("c"))
    file = history.commands[-1]
    history.apply(RemoveConsumer(1, "drop"))
    changes_nothing(history, file)
    assert not history.ledger.consumers


def test_i3_removed_consumers_backlog_does_not_block_release():
    history, _ = with_messages()
    history.settle(2, (1, 8))
    assert history.ledger.lowest_delivery_watermark == 0
    history.apply(RemoveConsumer(1, "drop"))
    assert history.ledger.lowest_delivery_watermark == 8
    history.apply(RemoveConsumer(2, "drop"))
    assert history.ledger.lowest_delivery_watermark == history.ledger.compactable_position == 0


def test_removed_consumers_letters_remain_and_pending_ones_become_dead():
    history, _ = with_messages()
    ledger = history.ledger
    history.create_dead_letters(1, 1, dead_letter_payload(2, "parked"))
    history.create_dead_letters(2, 3)
    history.apply(ReplayDeadLetters(1, (3,)))
    history.apply(StoreRetryStates(1, 0, 0, 0, ()))
    history.apply(RemoveConsumer(1, "drop"))
    assert {known.state for known in ledger.dead_letters.values()} == {"dead"}
    assert ledger.dead_letters.stored_bytes(1) == 6
    assert ledger.saved_retry_states(1) is None
    history.apply(ReplayDeadLetters(2, (2, 3)))
    assert ledger.dead_letters.dead_letters_to_redeliver(2, 0, 9) == [2, 3]
    old = ledger.log_time_us + 30 * 86_400_000_000
    assert ledger.expired_dead_letters(old, 9) == [1]


def test_removed_consumers_letter_can_fail_again_at_its_replay_target():
    history, _ = with_messages()
    history.create_dead_letters(1, 1, 2)
    history.apply(RemoveConsumer(1, "drop"))
    history.apply(ReplayDeadLetters(2, (1,)))
    history.create_dead_letters(1, 1, 2, 3, target=2)
    assert {number: known.state for number, known in history.ledger.dead_letters.items()} == {
        2: "dead",
        3: "dead",
    }


def test_i7_oldest_removed_consumer_without_letters_is_forgotten():
    history = History()
    history.define(route("/x"), consumer("c1"), consumer("c2"))
    history.accept(history.open(), 1)
    history.create_dead_letters(1, 1)
    history.apply(RemoveConsumer(1, "drop"))
    for number in range(2, REMOVED_CONSUMERS_MAX + 2):
        history.define(consumer(f"c{number + 1}"))
        history.apply(RemoveConsumer(number, "drop"))
    assert list(history.ledger.removed_consumers) == [1, *range(3, REMOVED_CONSUMERS_MAX + 2)]
    history.apply(PurgeDeadLetters("operator", (1,)))
    history.apply(RemoveConsumer(REMOVED_CONSUMERS_MAX + 2, "drop"))
    assert list(history.ledger.removed_consumers) == list(range(3, REMOVED_CONSUMERS_MAX + 3))


# --- Retry state ---


def test_newest_retry_state_of_a_consumer_is_kept():
    history, _ = with_messages()
    older = StoreRetryStates(
        1, 2, 50, 7, (StoredRetryState(1, 0, 3, 5, 90), StoredRetryState(2, 0, 1, 5, 80))
    )
    newer = StoreRetryStates(1, 0, 0, 9, (StoredRetryState(2, 0, 2, 5, 99),))
    history.apply(older)
    assert history.ledger.saved_retry_states(1) == older
    history.apply(newer)
    assert history.ledger.saved_retry_states(1) == newer
    assert history.ledger.saved_retry_states(2) is None
    changes_nothing(history, StoreRetryStates(9, 0, 0, 0, ()))


def test_i7_retry_state_over_the_limit_drops_per_message_entries():
    memories = RetryStateTable(bytes_max=60_000)
    retry_states = tuple(StoredRetryState(n, 0, 1, 2**40, 2**40) for n in range(1, 2_000))
    for number in (1, 2):
        memories.save(StoreRetryStates(number, 1, 2, 3, retry_states))
    assert memories.get(1) == StoreRetryStates(1, 1, 2, 3, retry_states)
    assert memories.get(2) == StoreRetryStates(2, 1, 2, 3, ())
    memories.save(StoreRetryStates(1, 1, 2, 3, ()))
    memories.save(StoreRetryStates(2, 1, 2, 3, retry_states))
    assert memories.get(2) == StoreRetryStates(2, 1, 2, 3, retry_states)


def test_retry_state_section_is_encoded_once():
    history, _ = with_messages()
    before = len(history.ledger.take_snapshot()[0])
    history.apply(
        StoreRetryStates(
            1, 1, 2, 3, tuple(StoredRetryState(n, 0, 1, 5, 9) for n in range(1, RETRY_STATES_MAX))
        )
    )
    head, *_, section = history.ledger.take_snapshot()
    assert len(head) < before + 50
    assert history.ledger.take_snapshot()[-1] is section


# --- Records --------------------------------------------------------------------------------------


def record(number: int, detail: str = "w") -> DeadLetterRecord:
    return DeadLetterRecord(number, 1, number, "answer", 400, detail, 1, 2, 3, 4, 5, bytes(32))


@pytest.mark.parametrize("seed", range(5))
def test_record_leaves_stay_compact_under_adds_and_removes(seed):
    rng = random.Random(seed)
    records, model = DeadLetterRecords(), {}
    last = 0
    for _ in range(120):
        if rng.random() < 0.5:
            more = [
                record(last + n, "w" * rng.randrange(9)) for n in range(1, rng.randrange(2, 90))
            ]
            records.add(more)
            last = more[-1].number
            model |= {one.number: one for one in more}
        elif model:
            removed = sorted(rng.sample(sorted(model), rng.randrange(len(model) // 2 + 1)))
            records.remove(removed)
            for number in removed:
                del model[number]
        assert list(records.numbers()) == sorted(model)
        for after, limit in ((0, 999), (last // 2, 70), (last - 3, 9), (last, 9), (0, 0)):
            assert (
                records.numbers_after(after, limit)
                == [n for n in sorted(model) if n > after][:limit]
            )
        sizes = [len(leaf.numbers) for leaf in records._blocks]
        assert all(0 < size <= BLOCK_RECORDS_MAX for size in sizes)
        assert all(a + b > MERGED_MAX for a, b in pairwise(sizes))
    assert all(records.get(number) == one for number, one in model.items())
    again = DeadLetterRecords()
    assert list(again.restore(records.snapshot_sections())) == [
        model[number] for number in sorted(model)
    ]
    assert (again.digest(), again.count, again._bytes) == (
        records.digest(), records.count, records._bytes,
    )  # fmt: skip


def test_missing_record_is_not_found():
    records = DeadLetterRecords()
    assert records.get(1) is None
    records.add([record(2), record(4)])
    assert [number in records for number in range(6)] == [False, False, True, False, True, False]


def test_record_sections_that_should_be_merged_are_rejected():
    one, other = DeadLetterRecords(), DeadLetterRecords()
    one.add([record(1)])
    other.add([record(2)])
    with pytest.raises(MalformedError):
        list(DeadLetterRecords().restore([*one.snapshot_sections(), *other.snapshot_sections()]))


def test_a_letter_costs_less_than_500_bytes():
    """The maximum number of letters then takes about 100 MB (I7)."""
    count = 20 * DEAD_LETTER_BATCH_MAX
    history, session = History(chunk_rows=4096), None
    history.define(route("/x"), consumer("c"))
    session = history.open()
    for _ in range(20):
        history.accept(session, *[1] * DEAD_LETTER_BATCH_MAX)
    batches = [
        CreateDeadLetters(
            1,
            tuple(
                dead_letter_payload(n, detail="w" * 100)
                for n in range(start, start + DEAD_LETTER_BATCH_MAX)
            ),
        )
        for start in range(1, count, DEAD_LETTER_BATCH_MAX)
    ]
    tracemalloc.start()
    try:
        for create_dead_letters in batches:
            history.ledger.apply(history.ledger.applied_index + 1, 1, 2**50, create_dead_letters)
            history.ledger.dead_letters.pop_added_and_removed_payloads()
        grown, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(history.ledger.dead_letters) == count
    assert grown < count * 500


def test_unchanged_letter_sections_are_shared_across_snapshots():
    history, _ = with_messages(0)
    session = history.open(nonce=b"2" * 16)
    history.accept(session, *[1] * 300)
    history.create_dead_letters(1, *range(1, 201))
    earlier = history.ledger.take_snapshot()
    history.create_dead_letters(1, *range(201, 301))
    later = history.ledger.take_snapshot()
    assert [a is b for a, b in zip(earlier[-4:], later[-5:], strict=False)] == [True] * 3 + [False]
    restored = Ledger()
    restored.restore(later)
    assert restored.take_snapshot() == later
    assert restored.dead_letters.pop_added_and_removed_payloads() == ([], [])
