"""Relocated messages stay pending and readable, on nodes with and without their original rows."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from crowd.ledger import Ledger
from crowd.ledger.backlog import cluster_backlog, cluster_backlog_upper_bound
from crowd.model.codec import pack, unpack
from crowd.model.command import (
    AcceptMessages,
    AllowCompaction,
    EraseMessages,
    RelocateMessages,
    RemoveConsumer,
    SkipMessages,
    UpgradeLogFormat,
    decode_command,
    encode_command,
)
from crowd.model.errors import MalformedCommandError, MalformedError
from crowd.replica.dependencies import DiskSpace
from crowd.replica.relocation import Relocator
from tests.unit.ledger.history import History, consumer, route

MAILER, SHOP = 1, 2
MAIL, ORDERS = 1, 2
GARBAGE = b"g" * 200_000
EMPTY_DISK = SimpleNamespace(
    disk_space=DiskSpace(1 << 40, 1 << 40), is_disk_nearly_full=False, is_disk_full=False
)


def copies(after, through, *positions):
    count = len(positions)
    return RelocateMessages(after, through, positions, (7,) * count, (b"mmm",) * count)


@pytest.fixture
def history():
    """Return a history: positions 1 and 6 are pending for the mailer, and the rest are settled."""
    history = History(chunk_rows=1)
    history.apply(UpgradeLogFormat(3))
    history.define(
        route("/mail"), route("/orders"), consumer("mailer", "/mail"), consumer("shop", "/orders")
    )
    history.session = history.open()
    for position in range(1, 11):
        history.accept(history.session, MAIL if position in {1, 6} else ORDERS)
    history.settle(SHOP, (1, 10))
    history.floor = history.ledger.applied_index
    return history


def releases(history, floor):
    history.apply(AllowCompaction(floor))
    return history.ledger.compactable_index == floor


def test_relocated_messages_stay_pending_after_their_entries_are_released(history):
    ledger = history.ledger
    assert not releases(history, history.floor)
    index = history.apply(copies(0, 10, 1, 6))
    assert releases(history, history.floor)
    ledger.compact_position_index(history.floor)
    assert ledger.position_index.first == 11
    assert ledger.pending_positions(MAILER, 0, 10) == [1, 6]
    assert (ledger.log_span_containing(6).index, ledger.log_span_containing(6).offset) == (
        index,
        1,
    )
    assert cluster_backlog(ledger) == (2, 6)
    history.settle(MAILER, (1, 1))
    assert (ledger.delivery_watermark(MAILER), cluster_backlog(ledger)) == (5, (1, 3))
    history.settle(MAILER, (6, 6))
    assert (ledger.delivery_watermark(MAILER), cluster_backlog(ledger)) == (10, (0, 0))
    assert releases(history, ledger.applied_index)
    assert not ledger.relocations


def test_a_step_that_misses_a_pending_message_has_no_effect(history):
    history.apply(copies(0, 10, 1))
    assert not history.ledger.relocations
    assert not releases(history, history.floor)


def test_a_step_must_continue_at_the_cursor(history):
    history.apply(copies(0, 3, 1))
    history.apply(copies(6, 10))
    assert not releases(history, history.floor)
    history.apply(copies(3, 10, 6))
    assert releases(history, history.floor)


def test_copies_are_copied_again_before_their_entry_is_released(history):
    first = history.apply(copies(0, 10, 1, 6))
    assert not releases(history, first)
    second = history.apply(copies(0, 10, 1, 6))
    assert releases(history, first)
    assert history.ledger.log_span_containing(1).index == second


def test_a_new_consumer_rewinds_the_pass(history):
    history.apply(copies(0, 10, 1, 6))
    history.define(consumer("audit", from_="position:9"))
    assert not releases(history, history.floor)
    history.apply(copies(8, 10, 9, 10))
    assert releases(history, history.floor)
    assert history.ledger.pending_positions(3, 0, 10) == [9, 10]


def test_a_checkpoint_with_altered_records_is_rejected(history):
    history.apply(copies(0, 10, 1, 6))
    head, *rest = history.ledger.take_snapshot()
    *before, (*rows, records), digests = unpack(head)
    for altered in (records[:-1], records[:-1] + b"\x01", b""):
        with pytest.raises(MalformedError):
            Ledger().restore([pack([*before, [*rows, altered], digests]), *rest])


@pytest.mark.parametrize(
    "command",
    [
        copies(2, 5, 2),
        copies(2, 5, 6),
        copies(0, 5, 3, 2),
        copies(5, 4),
        RelocateMessages(0, 5, (1,), (), (b"m",)),
    ],
)
def test_an_inconsistent_command_is_rejected(command):
    with pytest.raises(MalformedCommandError):
        decode_command(encode_command(command))


class Pair:
    """Two ledgers with one log: `full` keeps all rows, `compacted` drops them and restarts often."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.history, self.compacted = History(), Ledger(chunk_rows=2)
        self.full = self.history.ledger
        self.compacted.apply_noop(1, 0)
        self.history.apply(UpgradeLogFormat(3))
        self.history.define(route("/a"), route("/b"), route("/c"), consumer("c0", "/a"))
        self.session, self.number = self.history.open(), 0
        self.accepted = {}
        """Each position's bytes and log time."""
        self.pending = {1: set()}
        replica = SimpleNamespace(
            ledger=self.compacted,
            backpressure=EMPTY_DISK,
            limits=SimpleNamespace(format_upgrade_threshold_bytes=0),
            last_proposed_log_index=lambda: self.full.applied_index,
        )
        self.relocator = Relocator(replica, self)
        self.sync()

    def read_timestamp_us_and_messages(self, index):
        assert index > self.full.compactable_index
        return 1_000_000 * index, self.history.commands[index - 2].messages

    def sync(self):
        for index in range(self.compacted.applied_index + 1, self.full.applied_index + 1):
            self.compacted.apply(index, 1, 1_000_000 * index, self.history.commands[index - 2])
        self.compacted.compact_position_index(self.compacted.compactable_index)
        if self.rng.random() < 0.2:
            self.compacted.restore(self.compacted.take_snapshot())

    def accept(self):
        routes = tuple(self.rng.choices((1, 2, 3), (1, 5, 5), k=self.rng.randint(1, 5)))
        messages = tuple(b"m" + self.rng.randbytes(self.rng.randrange(40)) for _ in routes)
        self.number, first = self.number + 1, self.full.last_position + 1
        index = self.history.apply(
            AcceptMessages(self.session, self.number, self.number, routes, messages)
        )
        for position, (on, message) in enumerate(zip(routes, messages, strict=True), first):
            self.accepted[position] = message, 1_000_000 * index
            for number, pending in self.pending.items():
                if self.full.consumers[number].route_mask >> on & 1:
                    pending.add(position)

    def accept_garbage(self):
        """Accept a large message that nobody needs, so that relocation pays off."""
        self.number, position = self.number + 1, self.full.last_position + 1
        self.history.apply(AcceptMessages(self.session, self.number, self.number, (3,), (GARBAGE,)))
        self.history.apply(EraseMessages((position,)))
        self.sync()

    def settle(self):
        number, first = (
            self.rng.choice(list(self.pending)),
            self.rng.randint(1, self.full.last_position + 1),
        )
        last = first + self.rng.choice((0, 3, 30))
        if self.rng.random() < 0.05:
            first = 1
            self.history.apply(SkipMessages(number, last))
        else:
            self.history.settle(number, (first, last))
        self.pending[number] -= set(range(first, last + 1))

    def erase(self):
        position = self.rng.randint(1, self.full.last_position + 1)
        self.history.apply(EraseMessages((position,)))
        for pending in self.pending.values():
            pending.discard(position)

    def define(self):
        name = f"c{self.rng.randrange(4)}"
        paths = self.rng.sample(("/a", "/b", "/c"), self.rng.randrange(3))
        self.history.define(consumer(name, *paths, from_=self.rng.choice(("now", "beginning"))))
        number = self.full.consumer_id(name)
        self.pending.setdefault(number, set(self.full.pending_positions(number, 0, 10_000)))

    def dismiss(self):
        if len(self.pending) > 1:
            number = self.rng.choice(list(self.pending))
            self.history.apply(RemoveConsumer(number, "drop"))
            del self.pending[number]

    def clean(self):
        """Relocate and release up to a recent entry, with other entries in between."""
        self.accept_garbage()
        floor = max(1, self.full.applied_index - self.rng.randrange(10))
        pinned = SimpleNamespace(
            index=floor,
            last_position=self.full.position_index.first_position_at_or_after(floor + 1, 0) - 1,
        )
        if floor > self.full.compactable_index:
            while command := self.relocator.next_command(pinned):
                if self.rng.random() < 0.3:
                    self.rng.choice((self.accept, self.settle, self.define))()
                self.history.apply(command)
                self.sync()
            self.history.apply(AllowCompaction(floor))
            assert self.full.compactable_index == floor

    def check(self):
        assert self.compacted.state_digest() == self.full.state_digest()
        for number, pending in self.pending.items():
            assert self.compacted.pending_positions(number, 0, 10_000) == sorted(pending)
            assert self.compacted.pending_message_count(number) == len(pending)
            assert pending or not self.compacted.consumers[number].backlog_bytes
        distinct = set().union(*self.pending.values())
        for position in distinct:
            run, copy = (
                self.compacted.log_span_containing(position),
                self.compacted.relocations.get(position),
            )
            time_us, messages = self.read_timestamp_us_and_messages(run.index)
            found = (
                messages[run.offset + position - run.first],
                copy.accepted_us if copy else time_us,
            )
            assert found == self.accepted[position]
        assert (
            len(distinct)
            <= cluster_backlog(self.compacted).messages
            <= cluster_backlog_upper_bound(self.compacted).messages
        )


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.long
def test_any_history_keeps_pending_messages_readable_and_nodes_identical(seed):
    pair = Pair(seed)
    steps = (pair.accept, pair.settle, pair.clean, pair.define, pair.erase, pair.dismiss)
    without_rows = 0
    for step in pair.rng.choices(steps, (30, 40, 8, 3, 2, 1), k=200):
        step()
        pair.sync()
        pair.check()
        without_rows += (
            pair.compacted.lowest_delivery_watermark + 1 < pair.compacted.position_index.first
        )
    assert without_rows
