"""Idempotency keys: retention, memory cost, index and batch encoding."""

from __future__ import annotations

import random
import tracemalloc
from hashlib import sha256

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.ledger import Ledger
from crowd.ledger.idempotency import BLOCKS_PER_WINDOW, DROP_BUDGET_KEYS, IdempotencyTable
from crowd.ledger.idempotency_index import BLOCK_NUMBERS, RECORD_BYTES, IdempotencyKeyIndex
from crowd.ledger.idempotency_partition import BLOCK_KEYS_MAX
from crowd.model.command import ApplyConfig
from crowd.model.definition import IdempotencyKeyLimits
from crowd.model.idempotency import (
    KEY_ID_BYTES,
    BulkRequestResult,
    are_valid_duplicate_ranges,
    are_valid_idempotency_keys,
    batch_offsets_of_duplicates,
    drop_keys_of_first_messages,
    pack_duplicate_message_ranges,
    pack_idempotency_key,
    shift_keys_within_batch,
    unpack_duplicate_message_ranges,
    unpack_idempotency_keys,
)
from crowd.model.message import Position
from tests.unit.ledger.history import History, digests, route

WINDOW_US = 1_600


def take(keys: IdempotencyTable, *named: object, first: int, now_us: int) -> dict[int, int]:
    """Accept one message per named key; return the original positions of duplicates by offset."""
    if now_us >= keys.due_us:
        keys.expire_keys(now_us)
    packed = b"".join(
        pack_idempotency_key(offset, digests(key)) for offset, key in enumerate(named)
    )
    spans = unpack_duplicate_message_ranges(keys.deduplicate_batch(packed, first, now_us))
    return {offset: position for offset, _, position in spans}


@settings(deadline=None)
@given(
    st.sampled_from([1, 16, 40, 100, 500]),
    st.lists(st.tuples(st.integers(0, 60), st.integers(50, 1_100), st.integers(0, 130)), max_size=99),
)  # fmt: skip
def test_key_is_kept_for_its_window_if_among_newest_seven_eighths(count_max, steps):
    keys, now_us, position = IdempotencyTable(), 0, 0
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, count_max), 0)
    stored: list[tuple[int, int]] = []  # (key, time) in order of storage
    for step_us, base, key in steps:
        now_us += step_us * step_us
        sure = max(0, count_max - 2 * max(1, count_max // BLOCKS_PER_WINDOW))
        newest = [other for other, _ in stored[max(0, len(stored) - sure) :]]
        times = dict(stored)
        must_know = key in newest and now_us < times[key] + WINDOW_US
        may_know = (
            key in times and now_us < times[key] + WINDOW_US + WINDOW_US // BLOCKS_PER_WINDOW + 1
        )
        omitted = take(keys, key, first=position + 1, now_us=now_us)
        assert bool(omitted) >= must_know
        assert bool(omitted) <= may_know
        if not omitted:
            position += 1
            stored.append((key, now_us))
        for other in range(base % 7):  # interleave other keys
            if not take(keys, base + other, first=position + 1, now_us=now_us):
                position += 1
                stored.append((base + other, now_us))
        assert keys.key_count <= count_max


def test_expired_blocks_are_dropped_and_not_counted_as_evicted():
    keys = IdempotencyTable()
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 1_000), 0)
    for n in range(100):
        take(keys, n, first=n + 1, now_us=n * 10)
    assert keys.key_count == 100
    take(keys, "late", first=200, now_us=10_000)
    assert keys.key_count == 1
    assert keys.counters.evicted == 0


def test_evictions_are_counted_with_their_time():
    keys = IdempotencyTable()
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 160), 0)
    for n in range(150):
        take(keys, n, first=n + 1, now_us=3)
    assert (keys.counters.evicted, keys.counters.evicted_us) == (0, 0)
    for n in range(150, 170):
        take(keys, n, first=n + 1, now_us=7)
    assert (keys.counters.evicted, keys.counters.evicted_us) == (20, 7)
    assert take(keys, 0, first=999, now_us=7) == {}


def filled(count: int) -> IdempotencyTable:
    keys, rng = IdempotencyTable(), random.Random(7)
    keys.set_limits(IdempotencyKeyLimits(10**12, count), 0)
    for start in range(0, count, 1_000):
        packed = b"".join(pack_idempotency_key(n, rng.randbytes(32)) for n in range(1_000))
        if keys.due_us <= 5:
            keys.expire_keys(5)
        keys.deduplicate_batch(packed, start + 1, 5)
    return keys


def test_lowered_limit_is_reached_over_several_entries():
    """Eviction per entry is limited to fit in a tick, and still outpaces new keys."""
    keys = filled(8 * DROP_BUDGET_KEYS)
    keys.set_limits(IdempotencyKeyLimits(10**12, DROP_BUDGET_KEYS), 6)
    held = [keys.key_count]
    while keys.due_us <= 6:
        take(keys, *(f"{len(held)}.{n}" for n in range(500)), first=10**9, now_us=6)
        held.append(keys.key_count)
        assert held[-2] - held[-1] < 2 * (DROP_BUDGET_KEYS + BLOCK_KEYS_MAX)
    assert held[-1] <= DROP_BUDGET_KEYS
    assert len(held) > 3


@pytest.mark.long
def test_i7_a_key_costs_less_than_64_bytes():
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        keys = filled(200_000)
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert keys.key_count > 190_000
    assert (after - before) / keys.key_count < 64


def test_snapshots_share_sealed_blocks():
    history = History()
    history.define(route("/x"))
    session = history.open()
    history.bound(10**12, 160)
    for n in range(30):
        history.accept_keyed(session, (1, n, "r"))
    first = list(history.ledger.idempotency.snapshot_sections())
    for n in range(30, 60):
        history.accept_keyed(session, (1, n, "r"))
    second = list(history.ledger.idempotency.snapshot_sections())
    assert all(one is other for one, other in zip(first, second, strict=False))
    assert len(second) == 6


def test_i5_keys_are_part_of_the_digest():
    seen = set()
    for key, request in (("k", "r"), ("l", "r"), ("k", "s"), (None, None)):
        history = History()
        history.define(route("/x"))
        history.accept_keyed(history.open(), (1, key, request))
        seen.add(history.ledger.state_digest())
    assert len(seen) == 4


def test_most_recently_applied_file_sets_the_key_limits():
    """Nodes' files may differ. A request without limits or a repeated file changes nothing."""
    history = History()
    history.define(route("/x"))
    assert history.ledger.idempotency.limits == IdempotencyKeyLimits()
    history.bound(7_000_000, 100, node="a")
    older = history.commands[-1]
    history.bound(9_000_000, 200, node="b")
    history.apply(older)
    history.apply(ApplyConfig("a", bytes(32), (), ()))
    assert history.ledger.idempotency.limits == IdempotencyKeyLimits(9_000_000, 200)
    restored = Ledger()
    restored.restore(history.ledger.take_snapshot())
    assert restored.idempotency.limits == IdempotencyKeyLimits(9_000_000, 200)


def test_limit_of_zero_disables_deduplication():
    history = History()
    history.define(route("/x"))
    session = history.open()
    history.bound(7_000_000, 0)
    for _ in range(2):
        history.accept_keyed(session, (1, "k", "r"), (1, "k", "s"))
    assert (history.ledger.last_position, history.ledger.idempotency.key_count) == (4, 0)


def test_limit_of_zero_applies_at_once_and_counts_no_new_key_as_evicted():
    keys = IdempotencyTable()
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 160), 0)
    take(keys, "old", first=1, now_us=1)
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 0), 2)
    assert take(keys, "old", first=2, now_us=3) == {}
    evicted = keys.counters.evicted
    assert take(keys, "new", "new", first=3, now_us=4) == {}
    assert (keys.key_count, keys.counters.evicted) == (0, evicted)


def test_rejected_batch_stores_no_key():
    """The batch took no position, and its proposer retries it under an open session."""
    history = History()
    history.define(route("/x"))
    old = history.open("a", b"1" * 16)
    new = history.open("a", b"2" * 16)
    history.accept_keyed(old, (1, "k", "r"))
    assert (
        history.ledger.last_position,
        history.ledger.idempotency.key_count,
        history.ledger.refused,
    ) == (
        0,
        0,
        1,
    )
    history.accept_keyed(new, (1, "k", "r"))
    assert (history.ledger.last_position, history.ledger.idempotency.key_count) == (1, 1)


def test_deduplication_results_are_dropped_with_their_proposals():
    history = History()
    history.define(route("/x"))
    session = history.open()
    for _ in range(5):
        number = history.accept_keyed(session, (1, "k", "r"), (1, "k", "s"))
        assert (1, 1, 0) in unpack_duplicate_message_ranges(
            history.ledger.sessions.duplicate_messages_of_proposal(session, number)
        )
        assert history.ledger.sessions.duplicate_messages_of_proposal(session, number - 1) == b""


# --- Key index ---


class Sharing(bytes):
    """A key with a constant hash, so that all keys collide in the index."""

    __slots__ = ()

    def __hash__(self):
        return 5


def record(n: int) -> bytes:
    return sha256(b"%d" % n).digest()[:16] + bytes(16) + n.to_bytes(8, "big")


def test_index_finds_keys_with_colliding_hashes():
    index = IdempotencyKeyIndex()
    block = index.register_key_block(b"".join(map(record, range(50))))
    for n in range(50):
        index.add_key(Sharing(record(n)[:KEY_ID_BYTES]), block, n)
    for n in range(50):
        assert index.find_record(Sharing(record(n)[:KEY_ID_BYTES])) == record(n)
    assert index.find_record(Sharing(b"another key 12")) is None
    assert index.find_record(b"another key 12") is None


@pytest.mark.parametrize("gone", range(3))
def test_dropping_a_block_keeps_the_others(gone):
    index = IdempotencyKeyIndex()
    blocks = [
        index.register_and_index_key_block(b"".join(map(record, range(start, start + 4_000))))
        for start in range(0, 12_000, 4_000)
    ]
    index.remove_key_block(blocks[gone])
    for n in range(12_000):
        expected = None if n // 4_000 == gone else record(n)
        assert index.find_record(record(n)[:KEY_ID_BYTES]) == expected


def test_block_number_in_use_is_not_reused_after_wraparound():
    """Block numbers wrap after 65,536, when an old block may still exist."""
    index = IdempotencyKeyIndex()
    old = index.register_and_index_key_block(record(1))
    for n in range(2, BLOCK_NUMBERS + 9):
        index.remove_key_block(index.register_and_index_key_block(record(n)))
    assert index.find_record(record(1)[:KEY_ID_BYTES]) == record(1)
    assert len(index.blocks) == 1
    assert old in index.blocks
    assert len(record(0)) == RECORD_BYTES


# --- Encoding in batches ---

SPANS = st.lists(st.tuples(st.integers(0, 6), st.integers(0, 5)), max_size=6)
"""Spans as (gap after the previous span, count)."""


def placed(spans):
    """Convert (gap, count) spans to (offset, count)."""
    found, end = [], 0
    for gap, count in spans:
        found.append((end + gap, count))
        end += gap + count
    return found


@given(SPANS, st.integers(1, 60), st.integers(0, 60))
def test_packed_keys_round_trip_and_shift_with_their_messages(spans, messages, by):
    spans = placed(spans)
    packed = b"".join(
        pack_idempotency_key(offset, digests(offset), count) for offset, count in spans
    )
    fits = all(count for _, count in spans) and sum(spans[-1] if spans else ()) <= messages
    assert are_valid_idempotency_keys(packed, messages) == fits
    assert [(offset, count) for offset, count, *_ in unpack_idempotency_keys(packed)] == spans
    further = list(unpack_idempotency_keys(shift_keys_within_batch(packed, by)))
    assert [(offset, count) for offset, count, *_ in further] == [(n + by, m) for n, m in spans]
    assert all(key + request == digests(offset - by) for offset, _, key, request in further)
    assert drop_keys_of_first_messages(shift_keys_within_batch(packed, by), by) == packed
    first = spans[0][0] + 1 if spans else 0
    assert len(list(unpack_idempotency_keys(drop_keys_of_first_messages(packed, first)))) == sum(
        n >= first for n, _ in spans
    )


@pytest.mark.parametrize(
    "packed",
    [
        b"x",
        pack_idempotency_key(0, bytes(32))[:-1],
        pack_idempotency_key(1, bytes(32)) * 2,
        pack_idempotency_key(2, bytes(32)) + pack_idempotency_key(1, bytes(32)),
        pack_idempotency_key(0, bytes(32), 0),
        pack_idempotency_key(0, bytes(32), 3) + pack_idempotency_key(2, bytes(32)),
        pack_idempotency_key(8, bytes(32), 3),
    ],
)
def test_malformed_or_overlapping_packed_keys_are_invalid(packed):
    assert not are_valid_idempotency_keys(packed, 10)


@given(SPANS, st.lists(st.integers(0, 50), min_size=6, max_size=6))
def test_duplicate_spans_must_be_ascending_and_in_range(spans, positions):
    spans = [(*span, at) for span, at in zip(placed(spans), positions, strict=False)]
    packed = pack_duplicate_message_ranges(spans)
    assert list(unpack_duplicate_message_ranges(packed)) == spans
    offsets = [n for offset, count, _ in spans for n in range(offset, offset + count)]
    assert batch_offsets_of_duplicates(packed) == offsets
    fits = bool(spans) and all(
        count and offset + count <= 20 and (at == 0 or at + count - 1 <= 40)
        for offset, count, at in spans
    )
    assert are_valid_duplicate_ranges(packed, 20, 40) == fits
    assert not are_valid_duplicate_ranges(packed + b"x", 20, 40)
    assert not are_valid_duplicate_ranges(
        pack_duplicate_message_ranges([(3, 2, 1), (4, 1, 9)]), 20, 40
    )


@given(SPANS, st.integers(0, 20), st.integers(1, 90))
def test_group_positions_combine_new_and_duplicate_messages(spans, rest, first):
    """A stored message takes the next position; a duplicate has its original's."""
    spans = [(offset, count, 100 + 10 * offset) for offset, count in placed(spans) if count]
    count = sum(spans[-1][:2]) + rest if spans else rest
    known = {offset + n: at + n for offset, size, at in spans for n in range(size)}
    expected, at = [], first
    for offset in range(count):
        expected.append(known.get(offset, at))
        at += offset not in known
    assert (
        BulkRequestResult(Position(first), count, tuple(spans)).position_of_each_message()
        == expected
    )


def test_batches_of_only_duplicates_add_no_time_index_samples():
    history = History()
    history.define(route("/x"))
    session = history.open()
    history.accept_keyed(session, (1, "k", "r"))
    samples = history.ledger._time_index.snapshot_state()
    for _ in range(70):  # one entry per second, and a sample is due every minute
        history.accept_keyed(session, (1, "k", "r"))
    assert history.ledger.idempotency.counters.replays == 70
    assert history.ledger._time_index.snapshot_state() == samples


def test_group_with_a_known_key_takes_no_position():
    """The group is deduplicated as a unit, and its neighbours get consecutive positions."""
    history = History()
    history.define(route("/x"))
    session = history.open()
    history.accept_keyed(session, (1, None, ""), (1, "k", "r", 3), (1, None, ""))
    assert history.ledger.last_position == 5
    number = history.accept_keyed(session, (1, "new", "r", 2), (1, "k", "r", 3), (1, "late", "r"))
    assert list(
        unpack_duplicate_message_ranges(
            history.ledger.sessions.duplicate_messages_of_proposal(session, number)
        )
    ) == [(2, 3, 2)]
    assert history.ledger.last_position == 8
    assert history.ledger.idempotency.counters.replays == 3
    number = history.accept_keyed(session, (1, "late", "r"), (1, "k", "s", 3))
    assert list(
        unpack_duplicate_message_ranges(
            history.ledger.sessions.duplicate_messages_of_proposal(session, number)
        )
    ) == [
        (0, 1, 8),
        (1, 3, 0),
    ]
    assert history.ledger.last_position == 8
    assert history.ledger.idempotency.counters.mismatches == 3


# --- Read-only lookups ---


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 1), st.integers(0, 130)), max_size=99))
def test_lookup_matches_what_the_next_batch_would_deduplicate(steps):
    """This holds below the key limit. The lookup has no side effects."""
    keys, now_us, position = IdempotencyTable(), 0, 0
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 1_000), 0)
    for key, request, step_us in steps:
        now_us += step_us * step_us
        packed = pack_idempotency_key(0, digests(key, request))
        before = keys.snapshot_state(), list(keys.snapshot_sections())
        known = keys.find_duplicates(packed, now_us)
        assert (keys.snapshot_state(), list(keys.snapshot_sections())) == before
        if now_us >= keys.due_us:
            keys.expire_keys(now_us)
        assert known == keys.deduplicate_batch(packed, position + 1, now_us)
        position += not known


def test_lookup_ignores_expired_keys_that_are_still_stored():
    """Expired keys, sealed or open, stay stored until the next batch."""
    keys = IdempotencyTable()
    keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 32), 0)
    for n in range(3):
        take(keys, n, first=n + 1, now_us=n)

    def known(key: int, now_us: int) -> bool:
        return bool(keys.find_duplicates(pack_idempotency_key(0, digests(key)), now_us))

    assert [known(n, WINDOW_US) for n in range(3)] == [True] * 3
    assert [known(n, WINDOW_US + 1) for n in range(3)] == [False, False, True]
    assert [known(n, WINDOW_US + 2) for n in range(3)] == [False] * 3
    assert keys.key_count == 3


def test_lookup_succeeds_only_if_all_messages_are_known():
    """The result has the original positions, or 0 for a key reused with another request."""
    history = History()
    history.define(route("/x"))
    session = history.open()
    history.accept_keyed(session, (1, "k", "r", 2), (1, "l", "r"))
    complete, reused = (pack_idempotency_key(0, digests("k", (request, 2)), 2) for request in "rs")
    single, new = (pack_idempotency_key(0, digests(key, ("r", 1))) for key in "lm")

    def known(messages: int, *packed: bytes) -> list[tuple[int, int, int]]:
        return list(
            unpack_duplicate_message_ranges(
                history.ledger.find_duplicates(b"".join(packed), messages)
            )
        )

    assert known(2, complete) == [(0, 2, 1)]
    assert known(2, reused) == [(0, 2, 0)]
    assert known(3, single, shift_keys_within_batch(complete, 1)) == [(0, 1, 3), (1, 2, 1)]
    assert known(2, single, shift_keys_within_batch(new, 1)) == []
    assert known(3, complete) == []
    assert known(1) == []
    history.bound(7_000_000, 0)
    assert known(1, single) == []
