"""Fair eviction of idempotency keys: a busy producer does not evict a quiet one's keys."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crowd.ledger import Ledger
from crowd.ledger.idempotency import (
    BLOCKS_PER_WINDOW,
    OWN_PARTITION_DIVISOR,
    SHARED_PARTITION,
    IdempotencyTable,
)
from crowd.model.command import UpgradeLogFormat
from crowd.model.definition import IdempotencyKeyLimits
from crowd.model.errors import MalformedError
from crowd.model.idempotency import (
    KEY_ID_BYTES,
    pack_idempotency_key,
    unpack_duplicate_message_ranges,
)
from tests.unit.ledger.history import History, digests, route

WINDOW_US = 1_600


def keys_of(owner, *numbers):
    """Return a batch's packed keys for one producer, one key per message."""
    whose = owner.to_bytes(2, "big")
    packed = (digests((owner, number)) for number in numbers)
    return b"".join(
        pack_idempotency_key(offset, one[:KEY_ID_BYTES] + whose + one[16:])
        for offset, one in enumerate(packed)
    )


class KeyScenario:
    """A key store with per-producer partitions, a clock and a position counter."""

    def __init__(self, count_max):
        self.keys, self.now_us, self.tip = IdempotencyTable(), 0, 0
        self.keys.set_limits(IdempotencyKeyLimits(WINDOW_US, count_max), 0)
        self.keys.enable_fair_eviction_by_producer(0)

    def take(self, owner, *numbers):
        """Accept one producer's batch; return the numbers whose keys were already known."""
        if self.now_us >= self.keys.due_us:
            self.keys.expire_keys(self.now_us)
        packed = keys_of(owner, *numbers)
        omitted = self.keys.deduplicate_batch(packed, self.tip + 1, self.now_us)
        known = {numbers[offset] for offset, _, _ in unpack_duplicate_message_ranges(omitted)}
        self.tip += len(numbers) - len(known)
        return known

    def has_key(self, owner, number):
        """Return whether a key is known, without side effects."""
        return bool(self.keys.find_duplicates(keys_of(owner, number), self.now_us))


@pytest.mark.parametrize("count_max", [32, 100, 3_200, 40_000])
def test_busy_producer_does_not_evict_a_quiet_producers_keys(count_max):
    story = KeyScenario(count_max)
    story.take(1, 0)
    many, step = 3 * count_max, count_max // 16
    for start in range(0, many, step):
        story.take(2, *range(start, min(many, start + step)))
        if start == 20 * step:
            story.take(3, 0)
        assert story.keys.key_count <= count_max
    assert story.take(1, 0) == story.take(3, 0) == {0}
    newest = range(many - count_max * 7 // 8 + 2, many)
    assert all(story.has_key(2, number) for number in newest)
    assert story.keys.counters.evicted >= many - count_max


def test_largest_partition_is_evicted_first():
    """Three busy producers end with similar shares of their newest keys."""
    story = KeyScenario(3_200)
    story.take(1, *range(3_000))
    for start in range(0, 9_000, 10):
        story.take(2, *range(start, start + 10))
        story.take(3, *range(start, start + 10))
    for owner, sent in ((1, 3_000), (2, 9_000), (3, 9_000)):
        assert all(story.has_key(owner, number) for number in range(sent - 900, sent))
    assert not story.has_key(1, 100)


def test_oldest_keys_are_evicted_when_all_producers_have_few():
    story = KeyScenario(320)
    for owner in range(200):
        story.take(owner, *range(4))
    assert story.keys.key_count <= 320
    assert not story.has_key(0, 0)
    assert all(story.has_key(owner, 3) for owner in range(140, 200))


def test_key_matches_regardless_of_its_owner():
    """A producer's address may change, and a node may not know yet that keys have owners."""
    story = KeyScenario(320)
    for start in range(0, 200, 50):
        story.take(7, *range(start, start + 50))
    packed = keys_of(7, 150)
    other = packed[: 4 + KEY_ID_BYTES] + b"\x00\x09" + packed[4 + 16 :]
    assert other != packed
    assert story.keys.deduplicate_batch(other, story.tip + 1, 0) == story.keys.deduplicate_batch(
        packed, story.tip + 1, 0
    )
    assert story.keys.counters.replays == 2


def test_keys_from_before_partitioning_share_one_partition():
    """They last for their window unless theirs is the largest partition."""
    story = KeyScenario(320)
    story.keys = IdempotencyTable()
    story.keys.set_limits(IdempotencyKeyLimits(WINDOW_US, 320), 0)
    story.take(1, 0)
    story.take(2, *range(100))
    story.keys.enable_fair_eviction_by_producer(0)
    for start in range(100, 900, 10):
        story.take(2, *range(start, start + 10))
    assert story.has_key(1, 0)
    assert story.has_key(2, 99)
    story.now_us = WINDOW_US + WINDOW_US // BLOCKS_PER_WINDOW + 1
    story.take(3, 0)
    assert story.keys.key_count == 1


@settings(deadline=None)
@given(
    st.sampled_from([2, 16, 33, 64, 400]),
    st.lists(st.tuples(st.integers(0, 5), st.integers(1, 40)), max_size=60),
)
def test_quiet_producer_loses_no_key_while_another_has_many(count_max, steps):
    story, posted = KeyScenario(count_max), Counter()
    few = max(1, count_max // OWN_PARTITION_DIVISOR)
    for owner, many in steps:
        story.take(owner, *range(posted[owner], posted[owner] + many))
        posted[owner] += many
        stored = {name: share.key_count for name, share in story.keys._partitions.items()}
        assert sum(stored.values()) == story.keys.key_count <= count_max
        evicted = story.keys.counters.evicted
        if (
            evicted
            and max((stored[name] for name in stored if name != SHARED_PARTITION), default=0) > few
        ):
            for one, count in posted.items():
                if count <= few:
                    assert all(story.has_key(one, number) for number in range(count))


def test_restored_ledger_has_the_same_partitions():
    history = History()
    history.define(route("/x"))
    history.apply(UpgradeLogFormat(2))
    history.bound(10**12, 64)
    session, rng = history.open(), random.Random(3)
    for n in range(300):
        one = rng.choice([1, 2, 2, 2, 3, 3, 4, 5, 6, 7])
        history.accept_keyed(session, (1, n, "r"), owner=one)
        if n % 60 == 59:
            copy = Ledger()
            copy.restore(history.ledger.take_snapshot())
            assert copy.state_digest() == history.ledger.state_digest()
            history.ledger = copy
            assert copy.idempotency._shared_counts == shared_key_counts(copy.idempotency)
    assert len(history.ledger.idempotency._partitions) > 3
    assert history.ledger.idempotency.counters.evicted > 200


def shared_key_counts(keys):
    """Count the keys in the shared partition by owner."""
    share = keys._partitions.get(SHARED_PARTITION)
    records = b"".join(share.packed_key_records()) if share else b""
    return Counter(records[at + 14 : at + 16] for at in range(0, len(records), 40))


def test_partitions_are_rejected_in_a_format_1_snapshot():
    history = History()
    history.define(route("/x"))
    history.apply(UpgradeLogFormat(2))
    history.accept_keyed(history.open(), (1, "k", "r"), owner=4)
    sections = history.ledger.take_snapshot()
    assert sections[0][1] == 2
    with pytest.raises(MalformedError, match="keys"):
        Ledger().restore((sections[0][:1] + b"\x01" + sections[0][2:], *sections[1:]))
