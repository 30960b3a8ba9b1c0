"""Invariants of idempotency keys and bulk requests (I2): stored once, reported correctly.

A message's key and request come from the simulated producer (`tests.simulation.postings`), not from
crowd's digests. The ledger's deduplication decisions are checked against the earlier history.
"""

from __future__ import annotations

from collections import Counter

import msgspec

from crowd.ledger.idempotency_index import RECORD_BYTES
from crowd.model.idempotency import (
    KEY_ID_BYTES,
    MISMATCH,
    unpack_duplicate_message_ranges,
    unpack_idempotency_keys,
)
from crowd.model.message import decode_message
from tests.simulation.check import Check
from tests.simulation.producers import NO_ROOM, read_answer, token_of

OWN_PARTITION_DIVISOR = 32
"""A producer with at most 1/`OWN_PARTITION_DIVISOR` of the key limit is protected from eviction."""

SHARES = 16
"""Keys expire in blocks, at most 1/`SHARES` of the window late."""


class Batch:
    """An accepted batch, with the ledger's decision for each message."""

    def __init__(self, value, ledger, truth, tries):
        self.ledger = ledger
        self.name = value.session, value.number
        self.first = len(truth.positions) + 1
        self.messages = [decode_message(stored) for stored in value.messages]
        self.left_out = {
            place + n: position + n if position != MISMATCH else MISMATCH
            for place, count, position in unpack_duplicate_message_ranges(
                ledger.sessions.duplicate_messages_of_proposal(value.session, value.number)
            )
            for n in range(count)
        }
        """For unstored messages, by offset: the original's position, or `MISMATCH`."""
        self.owners = {
            place: key[KEY_ID_BYTES:] for place, _, key, _ in unpack_idempotency_keys(value.keys)
        }
        """The owner recorded for each key, by the offset of the key's first message."""
        places = [place for place in range(len(self.messages)) if place not in self.left_out]
        self.stored = {place: self.first + n for n, place in enumerate(places)}
        """The positions of the stored messages, by ascending offset."""
        self.requests = []
        """[attempt, offset of its first message, message count] for each request."""
        self.tokens = []
        for message in self.messages:
            self._add(token_of(message), tries)

    def _add(self, token, tries):
        one = tries.get(token)
        last = self.requests[-1] if self.requests else None
        if last is not None and one is not None and last[0] is one:
            last[2] += 1
        else:
            last = [one, len(self.tokens), 1]
            self.requests.append(last)
        known = one is not None and last[2] <= len(one.tokens)
        self.tokens.append(one.tokens[last[2] - 1] if known else f"{token}, unknown")


class Life(msgspec.Struct, frozen=True, order=True):
    """A remembered idempotency key, ordered by its message's position.

    `owner` identifies the producer. It is empty in log format 1, which has no owners.
    """

    position: int
    us: int
    request: tuple | None
    owner: bytes


class KeyStoresOnce(Check):
    """I2: while a key is remembered, it stores only one message or bulk request.

    A key is forgotten when it is older than the window in log time, or when the count limit is
    exceeded: never earlier, and not much later. Until then the same request is deduplicated and a
    different one is refused. This also holds on a node with a full backlog, which refuses only new
    keys.

    Eviction takes the oldest keys. Once the log records owners, it takes them from producers with
    many keys and spares those with few.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._lives = {}
        """The remembered keys, by position."""
        self._added_keys = {}
        """The keys added by the current entry, by position."""
        self._newest = {}
        self._block_keys_max = 1
        """The largest key count and time span that a block could have so far."""
        self._span_us = 0
        self._few = 1
        """The largest per-producer count that was protected from eviction so far."""
        self._evicted = 0
        self._expired = 0
        self._replayed = 0

    def figures(self):
        """Return the key counters for the run's statistics."""
        return {"replayed": self._replayed, "evicted": self._evicted, "expired": self._expired}

    def batch(self, batch):
        again = []
        for one, place, count in batch.requests:
            keys = one.post.posting.keys if one is not None else ()
            for named in keys:
                self._key(batch, one, place, named, again)
            if not keys:
                left = [n for n in range(place, place + count) if n in batch.left_out]
                if left:
                    self.fail(f"{batch.tokens[left[0]]} has no key, but was deduplicated")
        if batch.ledger.last_position != batch.first - 1 + len(batch.stored):
            self.fail(
                f"the last position is {batch.ledger.last_position} after {len(batch.stored)} were stored"
            )
        self.entry_applied(batch.ledger)
        self._check_limits(batch.ledger)
        for life, label in again:
            if life.position in self._lives:
                self.fail(f"{label} is stored again, but {life.position} still has the key")

    def rejected(self, position, index, as_letter):
        """A rejection releases its key: the next request with that key is stored."""
        self._newest = {
            name: life for name, life in self._newest.items() if life.position != position
        }

    def _key(self, batch, one, place, named, again):
        """Check one key of a request whose first message is at offset `place`."""
        at = place + named.place
        life, label = self._newest.get(named.name), f"{batch.tokens[at]} under {named.name}"
        if at in batch.stored:
            if life is not None:
                again.append((life, label))
            if batch.ledger.idempotency.limits.count_max:
                life = Life(
                    batch.stored[at], batch.ledger.log_time_us, named.request,
                    batch.owners[at] if batch.ledger.format > 1 else b"",
                )  # fmt: skip
                self._added_keys[life.position] = self._newest[named.name] = life
            return
        self._replayed += named.count
        position = batch.left_out[at]
        if life is None:
            self.fail(f"{label} was deduplicated, but is the first with its key")
        elif life.position not in self._lives and life.position not in self._added_keys:
            self.fail(f"{label} was deduplicated, but its key was dropped")
        elif (position == MISMATCH) != (life.request != named.request):
            what = "refused" if position == MISMATCH else "a duplicate"
            self.fail(f"{label} is {what}; the original request was {life.request}")
        elif position not in (MISMATCH, life.position):
            self.fail(f"{label} is a duplicate of {position}; the original is at {life.position}")

    def answered(self, process, one, wire):
        keys, ledger = one.post.posting.keys, process.engine.ledger
        if NO_ROOM not in wire or sum(named.count for named in keys) != len(one.tokens):
            return
        lives = [self._newest.get(named.name) for named in keys]
        if all(life is not None and self._is_surely_known(life, ledger) for life in lives):
            self.fail(f"{one.token} got backlog-full, but its key is stored at {lives[0].position}")

    def _is_surely_known(self, life, ledger):
        """Return whether a node with this ledger must remember the key."""
        bounds, is_there = ledger.idempotency.limits, life.position <= ledger.last_position
        is_young = life.us + bounds.window_us > ledger.log_time_us
        return is_there and is_young and bounds.count_max > 0 and life.position in self._lives

    def entry_applied(self, ledger):
        """Check that an entry dropped only the right keys, and for a valid reason."""
        bounds, counters, now_us = (
            ledger.idempotency.limits,
            ledger.idempotency.counters,
            ledger.log_time_us,
        )
        room = max(1, bounds.count_max // SHARES)
        if ledger.idempotency.key_count:
            self._block_keys_max = max(self._block_keys_max, room)
            self._few = max(self._few, bounds.count_max // OWN_PARTITION_DIVISOR)
            self._span_us = max(self._span_us, bounds.window_us // SHARES + 1)
        if not self._added_keys and ledger.idempotency.key_count == len(self._lives):
            return
        held, there = remembered(ledger), {**self._lives, **self._added_keys}
        if len(held) != ledger.idempotency.key_count or not held <= there.keys():
            self.fail(
                f"{ledger.idempotency.key_count} keys are stored; unexpected ones at {sorted(held - there.keys())}"
            )
            return
        gone = [life for position, life in there.items() if position not in held]
        young = [life for life in gone if life.us + bounds.window_us > now_us]
        early = counters.evicted - self._evicted
        if not len(young) <= early <= len(gone):
            self.fail(
                f"{len(gone)} keys were dropped, {len(young)} early, but {early} count as evicted"
            )
        elif early and not len(held) > bounds.count_max - room - self._block_keys_max:
            self.fail(f"{early} keys were evicted; {len(held)} are left of {bounds.count_max}")
        elif early and not len(there) > bounds.count_max - room:
            self.fail(f"{early} keys were evicted below the limit")
        self._lives = {position: there[position] for position in sorted(held)}
        if young and ledger.format == 1 and held and min(held) < max(young).position:
            self.fail(f"{max(young).position} was evicted before an older key")
        elif young and ledger.format > 1:
            self._check_fair_eviction(
                young, there, max(1, bounds.count_max // OWN_PARTITION_DIVISOR)
            )
        self._added_keys = {}
        self._evicted = counters.evicted
        self._expired += len(gone) - early

    def _check_fair_eviction(self, young, there, few):
        """Check that eviction was fair between producers."""
        had = Counter(life.owner for life in there.values())
        has = Counter(life.owner for life in self._lives.values())
        for life in young:
            if not life.owner:
                continue
            older = sum(
                other.owner == life.owner
                for position, other in self._lives.items()
                if position < life.position
            )
            if older > self._few:
                self.fail(f"{life.position} was evicted before {older} older keys of its producer")
            many = max((count for owner, count in has.items() if owner != life.owner), default=0)
            if had[life.owner] <= few and many > 2 * self._few + len(self._added_keys):
                self.fail(
                    f"{life.position} was evicted from a producer with {had[life.owner]} keys; another has {many}"
                )

    def _check_limits(self, ledger):
        """Check the count and age limits after a batch."""
        bounds, held = ledger.idempotency.limits, ledger.idempotency.key_count
        if held > bounds.count_max:
            self.fail(f"{held} keys are stored; the limit is {bounds.count_max}")
        elif held:
            oldest = next(iter(self._lives.values()))
            if oldest.us + bounds.window_us + self._span_us < ledger.log_time_us:
                self.fail(f"the key of {oldest.position} is kept past its window")


def remembered(ledger):
    """Return the positions of the keys that a ledger remembers."""
    blocks = ledger.idempotency._index.blocks.values()
    return {
        int.from_bytes(records[at - 8 : at], "big")
        for records in blocks
        for at in range(RECORD_BYTES, len(records) + 1, RECORD_BYTES)
    }


class GroupsAreWhole(Check):
    """A request's messages are stored atomically and in order, in one entry."""

    def batch(self, batch):
        for one, place, count in batch.requests:
            if one is None:
                self.fail(f"{batch.tokens[place]} is accepted, but no producer sent it")
                continue
            posting = one.post.posting
            bodies = tuple(bytes(m.body) for m in batch.messages[place : place + count])
            if bodies != posting.bodies:
                self.fail(f"{one.token} is accepted with {count} messages of {len(one.tokens)}")
            for named in posting.keys:
                places = range(place + named.place, place + named.place + named.count)
                stored = sum(at in batch.stored for at in places)
                if stored not in (0, named.count):
                    self.fail(f"{stored} of {named.count} messages of {one.token} are stored")


class First(msgspec.Struct, frozen=True):
    """The original message of a key: its position, log time and request."""

    position: int
    us: int
    request: tuple | None


class AnswersAreTrue(Check):
    """A producer's response matches the log for each message: stored, duplicate or refused.

    A node may also respond from its own ledger, without a log entry.
    """

    def __init__(self, checks):
        super().__init__(checks)
        self._outcomes = {}
        self._refused = {}
        self._firsts = {}
        """Every original that a key has had, by key name."""
        self._unlogged = {}
        """Outcomes of the attempts that got a response without a log entry."""
        self._span_us = 0

    def batch(self, batch):
        """Record each attempt's outcome, and check that it is logged only once."""
        for one, place, count in batch.requests:
            if one is None:
                continue
            if one.token in self._outcomes:
                self.fail(f"{one.token} is in the log twice")
            if one.token in self._refused:
                self.fail(
                    f"{one.token} is in the log, but was refused with {self._refused[one.token]}"
                )
            if one.token in self._unlogged:
                self.fail(f"{one.token} is in the log, but got a response without an entry")
            self._remember(batch, one, place)
            places = range(place, place + count)
            self._outcomes[one.token] = (
                tuple(batch.stored.get(at, batch.left_out.get(at)) for at in places),
                frozenset(at - place for at in places if at in batch.left_out),
            )

    def _remember(self, batch, one, place):
        bounds, now_us = batch.ledger.idempotency.limits, batch.ledger.log_time_us
        self._span_us = max(self._span_us, bounds.window_us // SHARES + 1)
        for named in one.post.posting.keys if bounds.count_max else ():
            position = batch.stored.get(place + named.place)
            if position is not None:
                first = First(position, now_us, named.request)
                self._firsts.setdefault(named.name, []).append(first)

    def answered(self, process, one, wire):
        """Record a response given without a log entry, if the node's ledger justifies it."""
        status = int(wire[9:12])
        if one.token in self._outcomes or status not in (200, 422):
            return
        answer = read_answer(one, wire) if status == 200 else None
        places = {}
        for named in one.post.posting.keys:
            firsts = self._known(named, process.engine.ledger)
            if answer is None:
                is_other = any(first.request != named.request for first in firsts)
                places[named.place] = MISMATCH if is_other else None
                continue
            position = answer.positions[named.place]
            if any((each.position, each.request) == (position, named.request) for each in firsts):
                places.update((named.place + n, position + n) for n in range(named.count))
        positions = tuple(places.get(place) for place in range(len(one.tokens)))
        if answer is None or None not in positions:
            self._unlogged[one.token] = positions, frozenset(range(len(one.tokens)))

    def _known(self, named, ledger):
        """Return the originals of a key that a node with this ledger may remember."""
        past_us = ledger.log_time_us - ledger.idempotency.limits.window_us - self._span_us
        return [
            first
            for first in self._firsts.get(named.name, ())
            if first.position <= ledger.last_position and first.us > past_us
        ]

    def _outcome(self, one):
        return self._outcomes.get(one.token) or self._unlogged.get(one.token)

    def acknowledged(self, one, answer):
        reported = answer.positions, answer.replayed
        outcome = self._outcome(one)
        if reported != outcome or MISMATCH in answer.positions:
            self.fail(f"{one.token} got {reported}; the log has {outcome}")
            return
        head = answer.positions[0], len(answer.replayed) == len(answer.positions)
        if (answer.first, answer.all_replayed) != head:
            self.fail(f"{one.token} got {reported}, but the response headers disagree")
        posting = one.post.posting
        if any(named.request is None for named in posting.keys):
            return  # an event's identity does not depend on its content
        for place in answer.replayed:
            message = decode_message(self.truth.positions[answer.positions[place]][1])
            if (message.target, message.body) != (posting.target, posting.bodies[place]):
                self.fail(f"{one.token} is reported as a duplicate of a different request")

    def refused(self, one, status, wire):
        positions, _ = self._outcome(one) or ((), frozenset())
        if status != 422:
            self._refused[one.token] = status
            if positions:
                self.fail(f"{one.token} got {status}; the log has {positions}")
        elif MISMATCH not in positions:
            self.fail(f"{one.token} was refused for key reuse; the log has {positions}")
