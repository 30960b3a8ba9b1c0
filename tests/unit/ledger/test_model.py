"""Model-based tests: the ledger against plain lists and sets of positions."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from hashlib import sha256

from hypothesis import example, given, settings
from hypothesis import strategies as st

from crowd.ledger import Ledger
from crowd.ledger.snapshot_header import DIGEST_EVERY, DIGESTS_KEPT
from crowd.model.command import (
    AddMember,
    AllowCompaction,
    IdempotentOperatorCommand,
    PauseOrResumeConsumer,
    PurgeDeadLetters,
    RemoveConsumer,
    RemoveDeliveredDeadLetters,
    ReplayDeadLetters,
    SkipMessages,
    StoredRetryState,
    StoreRetryStates,
)
from crowd.model.idempotency import unpack_duplicate_message_ranges
from tests.unit.ledger.history import History, consumer, dead_letter_payload, route

PATHS = ("/r1", "/r2", "/r3")
NAMES = ("c1", "c2")
CHOSEN = st.sets(st.sampled_from(PATHS)).map(lambda paths: tuple(sorted(paths)))
FEW = st.sets(st.integers(1, 12), min_size=1, max_size=5).map(sorted)
DEAD_FOR_US = 20_000_000
"""The log time of twenty `History` entries."""

STEP = st.one_of(
    st.tuples(
        st.just("accept"),
        st.lists(st.integers(1, 3), min_size=1, max_size=6),
        st.sampled_from([0, 1, 2]),  # number of duplicates of the proposal
    ),
    st.tuples(
        st.just("keyed"),
        st.lists(
            st.tuples(
                st.integers(1, 3),
                st.none() | st.integers(1, 40),
                st.sampled_from("rrrs"),
                st.sampled_from([1, 1, 1, 2, 5]),  # messages in the request
            ),
            min_size=1,
            max_size=6,
        ),
        st.sampled_from([0, 1]),
    ),
    st.tuples(
        st.just("bound"),
        st.sampled_from([3, 8, 100]),  # window, in entries
        st.sampled_from([0, 1, 2, 7, 40, 500]),
    ),
    st.tuples(
        st.just("define"),
        st.sampled_from(NAMES),
        CHOSEN,
        st.sampled_from(["now", "beginning", "position:7", "1970-01-01T00:00:15Z"]),
        st.sampled_from(
            [
                (0, 0, "refuse"),
                (0, 0, "refuse"),
                (9, 0, "refuse"),
                (9, 0, "skip"),
                (0, 3, "refuse"),
                (0, 3, "skip"),
                (9, 3, "skip"),
            ]
        ),
    ),
    st.tuples(
        st.just("settle"),
        st.integers(1, 3),
        st.lists(st.tuples(st.integers(1, 4), st.integers(0, 5)), min_size=1, max_size=3),
    ),
    st.tuples(st.just("release"), st.integers(0, 8)),  # entries below the newest
    st.tuples(st.just("skip")),
    st.tuples(
        st.just("dead-letter"),
        st.integers(1, 3),
        FEW,
        st.sampled_from(["dead", "parked"]),
        st.sampled_from([0, 0, 0, 1, 2, 3]),  # target consumer
    ),
    st.tuples(st.just("replay"), st.integers(1, 3), FEW),
    st.tuples(st.just("conclude"), st.integers(1, 3), FEW),
    st.tuples(st.just("purge"), st.sampled_from(["operator", "age"]), FEW),
    st.tuples(st.just("remember"), st.integers(1, 3), FEW),
    st.tuples(st.just("pass"), st.integers(1, 3), st.integers(1, 20)),
    st.tuples(st.just("remove"), st.integers(1, 3), st.sampled_from(["drop", "refuse"])),
)


class Model:
    """Reference model: each live consumer's assigned and settled positions, as sets by name.

    `letters` maps a number to ``[consumer, position, state, target, message, index]``.
    """

    def __init__(self):
        self.route_of = []
        self.sizes = []
        self.index_of = []
        self.offset_of = []
        self.total_count, self.settled_count, self.takes, self.full = {}, {}, {}, {}
        self.skipped, self.ids, self.removed = {}, {}, {}
        self.letters, self.last_letter, self.tallies = {}, 0, {}
        self.added, self.removed_numbers = {}, []
        self.remembered = {}
        self.released, self.beginning = 0, 0
        self.keys = KeyModel()

    def name_of(self, consumer_id):
        return next((name for name, known in self.ids.items() if known == consumer_id), None)

    def left(self, name):
        return sorted(self.total_count[name] - self.settled_count[name])

    def pending_bytes(self, name):
        return sum(self.sizes[position - 1] for position in self.left(name))

    def is_full(self, name):
        bytes_max, count_max, _ = self.full[name]
        over = 0 < bytes_max <= self.pending_bytes(name)
        return over or 0 < count_max <= len(self.left(name))

    def accept(self, index, routes, sizes, left_out=()):
        skips = {
            name
            for name, (_, _, when_full) in self.full.items()
            if when_full == "skip" and self.is_full(name)
        }
        for slot, (route_id, size) in enumerate(zip(routes, sizes, strict=True)):
            if slot in left_out:
                continue
            self.offset_of.append(slot)
            self.route_of.append(route_id)
            self.sizes.append(size)
            self.index_of.append(index)
            for name, takes in self.takes.items():
                if not takes or route_id in takes:
                    self.total_count[name].add(len(self.route_of))
                    if name in skips:
                        self.settled_count[name].add(len(self.route_of))
                        self.skipped[name] += 1

    def define(self, name, paths, from_, full, start):
        """Define a consumer; it starts after `start` if `from_` is a position or a time."""
        takes = self.takes[name] = {PATHS.index(path) + 1 for path in paths}
        self.full[name] = full
        if name in self.total_count:
            return
        self.ids[name] = max([*self.ids.values(), *self.removed], default=0) + 1
        self.total_count[name], self.settled_count[name], self.skipped[name] = set(), set(), 0
        start = {"now": len(self.route_of), "beginning": self.beginning}.get(from_, start)
        self.total_count[name] = {
            position
            for position, route_id in enumerate(self.route_of, 1)
            if position > start and (not takes or route_id in takes)
        }

    def settle(self, name, positions):
        self.settled_count[name] |= self.total_count[name] & set(positions)

    def skip(self, name, through):
        more = {position for position in self.left(name) if position <= through}
        self.skipped[name] += len(more)
        self.settled_count[name] |= more

    def remove_consumer(self, name, index, backlog):
        left = len(self.left(name))
        if backlog == "refuse" and left:
            return
        consumer_id = self.ids[name]
        for state in (
            self.total_count,
            self.settled_count,
            self.takes,
            self.full,
            self.skipped,
            self.ids,
        ):
            del state[name]
        self.removed[consumer_id] = (name, index, left)
        self.remembered.pop(consumer_id, None)
        for letter in self.letters.values():
            if letter[3] == consumer_id:
                letter[2:4] = "dead", 0

    def count(self, consumer_id, what):
        self.tallies.setdefault(consumer_id, dict.fromkeys(COUNTERS, 0))[what] += 1

    def create_dead_letters(self, consumer_id, positions, state, target, index, messages):
        name = self.name_of(consumer_id)
        left = [] if name is None else self.left(name)
        for position, message in zip(positions, messages, strict=True):
            older = self.letter_of(consumer_id, position)
            waits = older is not None and self.letters[older][3] == (target or consumer_id)
            if position in left:
                self.count(consumer_id, state)
            elif waits and state == "dead":
                del self.letters[older]
                self.removed_numbers.append(older)
                self.count(consumer_id, "failed_again")
            else:
                continue
            self.last_letter += 1
            waits_for = consumer_id if state == "parked" else 0
            self.letters[self.last_letter] = [
                consumer_id, position, state, waits_for, message, index
            ]  # fmt: skip
            self.added[self.last_letter] = message
            if name is not None:
                self.settled_count[name].add(position)

    def letter_of(self, consumer_id, position):
        return next(
            (n for n, known in self.letters.items() if known[:2] == [consumer_id, position]), None
        )

    def replay(self, target, numbers):
        for number in numbers:
            if number in self.letters and self.letters[number][2] != "parked":
                self.letters[number][2:4] = "replay", target

    def remove(self, numbers, what, may):
        for number in numbers:
            if number in self.letters and may(self.letters[number]):
                self.count(self.letters.pop(number)[0], what)
                self.removed_numbers.append(number)

    def release(self, floor):
        through = sum(index <= floor for index in self.index_of)
        if (
            floor > self.released
            and self.total_count
            and through <= min(map(self.watermark, self.total_count))
        ):
            self.released, self.beginning = floor, through

    def watermark(self, name):
        left = self.left(name)
        return left[0] - 1 if left else len(self.route_of)


class KeyModel:
    """Reference model of idempotency keys: one dictionary per segment, the newest still open.

    A segment is ``[since, last, {key: (request, position)}]``, with times counted in entries.
    """

    def __init__(self):
        self.segments, self.opened = [], None
        self.window, self.count_max = 86_400, 500_000
        self.replays = self.mismatches = self.evicted = 0

    @property
    def room(self):
        return max(1, min(4_096, self.count_max // 16))

    def bound(self, window, count_max, now):
        self.window, self.count_max = window, count_max
        if self.opened and len(self.opened[2]) >= self.room:
            self.seal(now)

    def take(self, messages, tip, now):
        """Return each duplicate's original position by offset, or 0 for a request mismatch."""
        if self.opened and self.opened[0] + self.window / 16 <= now:
            self.seal(now)
        else:
            self.drop(now)
        left_out, behind = {}, 0
        for _, key, request, *more in messages:
            count = more[0] if more else 1
            slot, behind = behind, behind + count
            if key is None or not self.count_max:
                continue
            opened = [self.opened] if self.opened else []
            known = [keys[key] for _, _, keys in [*self.segments, *opened] if key in keys]
            if not known:
                self.remember(key, (request, count), tip + 1 + slot - len(left_out), now)
                continue
            ((first, position),) = known
            same = first == (request, count)
            left_out |= {slot + n: position + n if same else 0 for n in range(count)}
            self.replays += count * same
            self.mismatches += count * (not same)
        return left_out

    def remember(self, key, request, position, now):
        self.opened = self.opened or [now, now, {}]
        self.opened[1] = now
        self.opened[2][key] = request, position
        if len(self.opened[2]) >= self.room:
            self.seal(now)

    def seal(self, now):
        self.segments.append(self.opened)
        self.opened = None
        self.drop(now)

    def drop(self, now):
        while self.segments:
            early = self.segments[0][1] + self.window > now
            if early and sum(map(len, self.all_sealed)) + self.room <= self.count_max:
                break
            self.evicted += early * len(self.segments.pop(0)[2])

    @property
    def all_sealed(self):
        return [keys for _, _, keys in self.segments]

    @property
    def stored(self):
        return sum(map(len, self.all_sealed)) + len(self.opened[2] if self.opened else ())


COUNTERS = ("dead", "parked", "failed_again", "delivered", "purged", "expired")


def play(steps, *, chunk_rows=3):
    """Apply `steps` to a ledger and the model; yield both after each step."""
    history, model = History(chunk_rows=chunk_rows), Model()
    history.define(*map(route, PATHS))
    session = history.open()
    for step in steps:
        play_one(history, model, session, *step)
        yield history, model


def play_one(history, model, session, what, *given_):
    """Apply one step to the ledger and the model."""
    following = history.ledger.applied_index + 1
    if what == "accept":
        routes, repeats = given_
        size = 1 + len(model.route_of) % 7
        history.accept(session, *routes, size=size)
        again = history.commands[-1]
        for _ in range(repeats):
            history.apply(again)
        model.keys.take((), len(model.route_of), following)
        model.accept(following, routes, [size] * len(routes))
    elif what == "keyed":
        play_keyed(history, model, session, following, *given_)
    elif what == "bound":
        window, count_max = given_
        history.bound(window * 1_000_000, count_max)
        model.keys.bound(window, count_max, following)
    elif what == "define":
        name, paths, from_, (bytes_max, count_max, when_full) = given_
        known = name in model.total_count
        definition = consumer(
            name, *paths, from_=from_, backlog_bytes=bytes_max, when_full=when_full,
            dead_for_us=DEAD_FOR_US, backlog_messages=count_max,
        )  # fmt: skip
        history.define(definition)
        start = history.ledger.consumers[history.ledger.consumer_id(name)].from_position
        if not known:
            check_beginning(model, from_, start)
        model.define(name, paths, from_, (bytes_max, count_max, when_full), start)
    elif what == "release":
        floor = history.ledger.applied_index - given_[0]
        if floor > 0:
            history.apply(AllowCompaction(floor))
            model.release(floor)
    elif what == "conclude":
        consumer_id, numbers = given_
        history.apply(RemoveDeliveredDeadLetters(consumer_id, tuple(numbers)))
        model.remove(numbers, "delivered", lambda letter: letter[3] == consumer_id)
    elif what == "purge":
        reason, numbers = given_
        history.apply(PurgeDeadLetters(reason, tuple(numbers)))
        if reason == "operator":
            model.remove(numbers, "purged", lambda letter: True)
        else:
            young = following - DEAD_FOR_US // 1_000_000
            model.remove(
                numbers, "expired", lambda letter: letter[2] == "dead" and letter[5] <= young
            )
    elif what == "skip":
        history.ledger.apply_noop(following, 1)
    else:
        play_to_one(history, model, following, what, *given_)


def play_keyed(history, model, session, index, messages, repeats):
    """Accept partly keyed messages; check that a repeated proposal has the same results."""
    left_out = model.keys.take(messages, len(model.route_of), index)
    number = history.accept_keyed(session, *messages)
    again = history.commands[-1]
    for _ in range(repeats + 1):
        packed = history.ledger.sessions.duplicate_messages_of_proposal(session, number)
        assert spread(unpack_duplicate_message_ranges(packed)) == left_out
        assert (
            history.ledger.sessions.first_position_of_proposal(session, number)
            == len(model.route_of) + 1
        )
        history.apply(again)
    routes = [route for route, *_, count in expand_groups(messages) for _ in range(count)]
    model.accept(index, routes, [3] * len(routes), left_out)


def expand_groups(messages):
    """Return each message or group with an explicit count."""
    return [(*each, 1)[:4] for each in messages]


def spread(spans):
    """Expand spans to each duplicate's original position by offset; 0 is a mismatch."""
    return {
        slot + n: position and position + n for slot, count, position in spans for n in range(count)
    }


def play_to_one(history, model, index, what, consumer_id, *given_):
    """Apply a step that targets one consumer, which may not exist."""
    name = model.name_of(consumer_id)
    if what == "settle":
        ranges, last = [], 0
        for jump, length in given_[0]:
            ranges.append((last + jump, last + jump + length))
            last = ranges[-1][1]
        history.settle(consumer_id, *ranges)
        if name is not None:
            model.settle(name, {p for a, b in ranges for p in range(a, b + 1)})
    elif what == "dead-letter":
        positions, state, target = given_
        target = 0 if target == consumer_id else target
        messages = [b"m" * (1 + position % 3) for position in positions]
        both = zip(positions, messages, strict=True)
        letter_payloads = [dead_letter_payload(p, state, message=m) for p, m in both]
        history.create_dead_letters(consumer_id, *letter_payloads, target=target)
        model.create_dead_letters(consumer_id, positions, state, target, index, messages)
    elif what == "replay":
        history.apply(ReplayDeadLetters(consumer_id, tuple(given_[0])))
        if name is not None:
            model.replay(consumer_id, given_[0])
    elif what == "remember":
        retry_states = tuple(StoredRetryState(position, 0, 1, 5, index) for position in given_[0])
        command = StoreRetryStates(consumer_id, 1, 2, index, retry_states)
        history.apply(command)
        if name is not None:
            model.remembered[consumer_id] = command
    elif what == "pass":
        history.apply(SkipMessages(consumer_id, given_[0]))
        if name is not None:
            model.skip(name, given_[0])
    else:
        history.apply(RemoveConsumer(consumer_id, given_[0]))
        if name is not None:
            model.remove_consumer(name, index, given_[0])


def check_beginning(model, from_, start):
    """Check the start: a time includes all messages since then, and a position is inclusive."""
    tip = len(model.route_of)
    assert model.beginning <= start <= tip
    if from_ == "position:7":
        assert start == min(max(6, model.beginning), tip)
    elif "T" in from_:
        assert all(index < 15 for index in model.index_of[:start]) or start == model.beginning


def check(ledger: Ledger, model: Model) -> None:
    tip = len(model.route_of)
    assert ledger.last_position == tip
    assert (ledger.compactable_index, ledger.compactable_position) == (
        model.released,
        model.beginning,
    )
    for position in range(model.beginning + 1, tip + 1):
        slot = ledger.locate_message(position)
        assert (slot.route, slot.index, slot.offset) == (
            model.route_of[position - 1],
            model.index_of[position - 1],
            model.offset_of[position - 1],
        )
    assert list(ledger.consumers) == sorted(model.ids.values())
    for name, consumer_id in model.ids.items():
        assert ledger.consumer_id(name) == consumer_id
        left = model.left(name)
        assert ledger.pending_positions(consumer_id, 0, tip + 1) == left
        assert (
            ledger.pending_positions(consumer_id, tip // 2, 2)
            == [p for p in left if p > tip // 2][:2]
        )
        assert ledger.pending_positions(consumer_id, 0, tip + 1) == left
        assert ledger.pending_message_count(consumer_id) == len(left)
        assert ledger.delivery_watermark(consumer_id) == model.watermark(name)
        assert [p for p in range(1, tip + 1) if not ledger.is_settled(consumer_id, p)] == left
        own = sorted(model.total_count[name])
        for some in filter(None, (own, own[::3], own[-2:])):
            assert ledger.select_settled(consumer_id, some) == [p for p in some if p not in left]
        check_ranges(ledger, consumer_id, left)
        check_bounds(ledger, model, name)
    lowest = min(map(model.watermark, model.total_count), default=model.beginning)
    assert ledger.lowest_delivery_watermark == lowest
    assert ledger.backlog_bytes == sum(model.sizes[lowest:])
    assert ledger.backlog_messages == len(model.sizes[lowest:])
    assert ledger.total_settled_bytes == sum(model.sizes[:lowest])
    check_letters(ledger, model)
    counters, keys = ledger.idempotency.counters, model.keys
    assert ledger.idempotency.key_count == keys.stored
    assert (counters.replays, counters.mismatches) == (keys.replays, keys.mismatches)
    assert counters.evicted == keys.evicted


def check_bounds(ledger, model, name):
    known = ledger.consumers[model.ids[name]]
    when_full = model.full[name][2]
    assert known.backlog_bytes == model.pending_bytes(name)
    assert known.is_backlog_full == model.is_full(name)
    assert known.skipped == model.skipped[name]
    for route_id in (1, 2, 3):
        takes = not model.takes[name] or route_id in model.takes[name]
        refuses = known.is_backlog_full and when_full == "refuse" and takes
        assert (name in ledger.routes_with_full_backlog().get(route_id, [])) == refuses


def check_letters(ledger, model):
    assert list(ledger.dead_letters) == sorted(model.letters)
    for number, (consumer_id, position, state, target, message, index) in model.letters.items():
        letter = ledger.dead_letters[number]
        assert (letter.number, letter.consumer, letter.position) == (number, consumer_id, position)
        assert (letter.state, letter.target) == (state, target)
        assert (letter.size, letter.sha256) == (len(message), sha256(message).digest())
        assert letter.created_us == index * 1_000_000
        assert ledger.dead_letters.find_dead_letter_number(consumer_id, position) == number
        assert ledger.dead_letters.has_message(consumer_id, position)
    for consumer_id in {*model.ids.values(), *model.removed}:
        letters = {n: known for n, known in model.letters.items() if known[0] == consumer_id}
        counts = Counter(letter[2] for letter in letters.values())
        assert +Counter(ledger.dead_letters.counts_by_state(consumer_id)) == counts
        assert ledger.dead_letters.stored_bytes(consumer_id) == sum(
            len(known[4]) for known in letters.values()
        )
        due = sorted(n for n, letter in model.letters.items() if letter[3] == consumer_id)
        assert ledger.dead_letters.dead_letters_to_redeliver(consumer_id, 0, 999) == due
        assert (
            ledger.dead_letters.dead_letters_to_redeliver(consumer_id, 2, 2)
            == [n for n in due if n > 2][:2]
        )
        counters = ledger.dead_letters.consumer_counters(consumer_id)
        wanted = model.tallies.get(consumer_id, dict.fromkeys(COUNTERS, 0))
        assert {what: getattr(counters, what) for what in COUNTERS} == wanted
        assert counters.queued_message_count == len(letters)
        assert ledger.saved_retry_states(consumer_id) == model.remembered.get(consumer_id)
        assert not ledger.dead_letters.has_message(consumer_id, 999)
    assert ledger.dead_letters.numbers_after(0, 999) == sorted(model.letters)
    assert ledger.dead_letters.numbers_after(2, 2) == sorted(n for n in model.letters if n > 2)[:2]
    young = ledger.log_time_us - DEAD_FOR_US
    old = sorted(
        n for n, known in model.letters.items() if known[2] == "dead" and known[5] * 1e6 <= young
    )
    assert ledger.expired_dead_letters(ledger.log_time_us, 999) == old
    assert ledger.expired_dead_letters(ledger.log_time_us, 1) == old[:1]
    assert {
        consumer_id: (removed.name, removed.index, removed.dropped)
        for consumer_id, removed in ledger.removed_consumers.items()
    } == model.removed


def check_ranges(ledger, consumer_id, left):
    """Check that each settled range is above the watermark and follows an unsettled message."""
    for first, last in ledger.consumers[consumer_id].settled:
        assert ledger.delivery_watermark(consumer_id) < first <= last <= ledger.last_position
        assert first - 1 in left


@settings(max_examples=300, deadline=None)
@given(st.lists(STEP, max_size=40))
@example(
    [
        ("define", "c1", ("/r1",), "now", (0, 0, "refuse")),
        ("accept", [1, 2, 1, 2], 0),
        ("settle", 1, [(3, 0)]),
    ]
)
def test_i3_ledger_matches_the_model_after_every_entry(steps):
    for history, model in play(steps):
        check(history.ledger, model)
        added, removed_numbers = history.ledger.dead_letters.pop_added_and_removed_payloads()
        assert (dict(added), sorted(removed_numbers)) == (
            model.added,
            sorted(model.removed_numbers),
        )
        model.added, model.removed_numbers = {}, []


@settings(deadline=None)
@given(st.lists(STEP, max_size=30), st.data())
def test_i5_digest_depends_only_on_the_log(steps, data):
    """Chunk size, queries, compaction and restores must not affect the state."""
    queried = []
    for history, model in play(steps, chunk_rows=2):
        ledger = history.ledger
        for consumer_id in ledger.consumers:
            after = data.draw(st.integers(0, 20))
            ledger.pending_positions(consumer_id, after, data.draw(st.integers(1, 5)))
        if data.draw(st.booleans()):
            ledger.compact_position_index(data.draw(st.integers(0, ledger.compactable_index + 1)))
        if data.draw(st.booleans()):
            history.ledger = Ledger(chunk_rows=data.draw(st.integers(1, 5)))
            history.ledger.restore(ledger.take_snapshot())
            ledger = history.ledger
        check(ledger, model)
        queried.append(ledger.state_digest())
    assert queried == [history.ledger.state_digest() for history, _ in play(steps, chunk_rows=100)]


@settings(deadline=None)
@given(st.lists(STEP, min_size=1, max_size=15), st.integers(0, 14))
def test_i5_different_logs_have_different_digests(steps, drop):
    """One extra message anywhere changes the final digest."""
    slot = drop % (len(steps) + 1)
    longer = [*steps[:slot], ("accept", [1], 0), *steps[slot:]]
    shorter = [*steps[:slot], ("skip",), *steps[slot:]]
    digests = [
        [history.ledger.state_digest() for history, _ in play(s)][-1] for s in (longer, shorter)
    ]
    assert digests[0] != digests[1]


def test_i5_digest_covers_message_bodies():
    """Both the bodies and the boundaries between them count."""
    digests = set()
    for batch in ((b"one", b"three"), (b"two", b"three"), (b"onet", b"hree"), (b"o", b"nethree")):
        history = History()
        history.define(route("/x"))
        session = history.open()
        history.accept(session, 1)
        accept = history.commands[-1]
        history.apply(type(accept)(session, 2, 2, (1, 1), batch))
        digests.add(history.ledger.state_digest())
    assert len(digests) == 4


def scripted() -> Ledger:
    """Return a deterministic ledger that uses every kind of state."""
    unbounded = (0, 0, "refuse")
    steps = [
        ("define", "c1", ("/r3", "/r1"), "now", unbounded),
        ("define", "c2", (), "beginning", unbounded),
    ]
    for n in range(60):
        steps.append(("accept", [1 + (n + k) % 3 for k in range(1 + n % 4)], n % 2))
        steps.append(("settle", 1 + n % 2, [(n, n % 3), (2, 1)] if n else [(1, 0)]))
    steps += [("settle", 1, [(1, 50)]), ("settle", 2, [(1, 30)]), ("release", 100)]
    # Fill several key segments and evict the oldest; then send duplicates and a mismatch.
    steps.append(("bound", 10_000, 96))
    steps += [("keyed", [(1 + n % 3, n, "r"), (1, n + 20, "r"), (2, n, "r")], 0) for n in range(20)]
    steps.append(("bound", 10_000, 32))
    steps.append(("keyed", [(2, 18, "r"), (1, 39, "s"), (3, 99, "r"), (3, 19, "r")], 0))
    *_, (history, _) = play(steps)
    assert history.ledger.compactable_position > 0
    history.apply(AddMember("d", "d:2104", history.ledger.last_membership_change_index))
    for node in "cb":
        history.define(route("/more"), consumer("c3", "/more"), node=node)
        history.accept(history.open(node), 1, 4)
    for nonce in (b"2" * 16, b"3" * 16):
        history.accept(history.open("b", nonce), 2, 4)
    history.apply(PauseOrResumeConsumer(2, "pause"))
    make_some_letters(history)
    return history.ledger


def make_some_letters(history: History) -> None:
    """Add letters of each state in several sections, and retry state for some consumers."""
    ledger = history.ledger
    history.define(consumer("c4", from_="beginning"), consumer("c5", from_="beginning"))
    first = ledger.compactable_position + 1
    for state, begin, end in (("dead", 0, 50), ("parked", 50, 60), ("dead", 60, 75)):
        history.create_dead_letters(
            4, *(dead_letter_payload(first + n, state, detail="w" * n) for n in range(begin, end))
        )
    history.create_dead_letters(5, first + 3, first + 7)
    history.apply(ReplayDeadLetters(2, (1, 2, 5)))
    history.apply(ReplayDeadLetters(5, (7, 76)))
    history.apply(RemoveDeliveredDeadLetters(2, (2,)))
    history.apply(RemoveDeliveredDeadLetters(4, (51,)))
    history.apply(PurgeDeadLetters("operator", (10,)))
    history.create_dead_letters(4, dead_letter_payload(first + 53))
    history.apply(SkipMessages(4, first + 90))
    for consumer_id, retry_states in ((1, ()), (4, (StoredRetryState(first + 95, 0, 3, 5, 9),))):
        history.apply(StoreRetryStates(consumer_id, 0, 5, 7, retry_states))
    for name in (b"1" * 16, b"2" * 16, b"1" * 16):
        history.apply(IdempotentOperatorCommand(name, RemoveConsumer(5, "drop")))


def test_i5_digest_is_the_same_in_every_process():
    """Hash table order, which differs between processes, must not affect it."""
    script = (
        "from tests.unit.ledger.test_model import scripted; print(scripted().state_digest().hex())"
    )
    root = os.fspath(__file__).split("/tests/", maxsplit=1)[0]
    expected = scripted().state_digest().hex()
    for seed in ("1", "2"):
        done = subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": root},
            cwd=root,
            capture_output=True,
            text=True,
            check=True,
            timeout=600,
        )
        assert done.stdout.strip() == expected


def test_digests_are_recorded_at_fixed_intervals():
    ledger = Ledger()
    for index in range(1, DIGEST_EVERY * (DIGESTS_KEPT + 2) + 1):
        ledger.apply_noop(index, 0)
        if index == DIGEST_EVERY * 3:
            third = ledger.state_digest()
    assert list(ledger.digests) == [DIGEST_EVERY * n for n in (3, 4, 5, 6)]
    assert ledger.digests[DIGEST_EVERY * 3] == third
