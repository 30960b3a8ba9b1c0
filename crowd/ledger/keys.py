"""Idempotency keys: which ones are known, for which request, and what it became.

Decides whether a message is the first under its key, for how long that is remembered, and whose keys
go first where there is no room. Leaves how they are held to ``key_share``, where one is found to
``key_index``, what a message without a position means to ``ledger``, and digests to the
node that took the request (``crowd/producers/idempotency``).

A key is remembered for the window at least, by the log's own time, and at most for a sixteenth
of that longer, as a segment goes whole. There are at most so many: where there would be more, some
segment goes early, which is counted. Segments go with entries that accept.

From format 2 of the log on a key says whose it is. A producer with more than a thirty-second of all that there may be
has a share of its own; those with fewer are together in one. Where there is no room the largest share of one
producer loses its oldest keys, so nobody pushes out the few of another. Keys from before count as one producer's.

    Of 32 000 keys A had 5, and B 1 000. B sends 40 000 more.
    1. They are B's own share. When there are 32 000 in all, its oldest segment goes, again and again.
    2. A's 5 keys, and B's first 1 000, are known until the window is over.

Invariant: a key is in one record.
Invariant: what goes when is a function of the entries applied, bounds among them.
"""

from __future__ import annotations

from collections import Counter
from itertools import chain
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.ledger.head import KEY_SEGMENTS_MAX, KEY_SHARES_MAX, expect
from crowd.ledger.key_index import RECORD_BYTES, KeyIndex
from crowd.ledger.key_share import SEGMENT_KEYS_MAX, KeyShare, position_of
from crowd.model.definition import KeyBounds
from crowd.model.idempotency import (
    DIGEST_BYTES,
    DIGESTS_BYTES,
    KEYED_BYTES,
    MISMATCH,
    NAME_BYTES,
    OWNERS_SINCE,
    keyed_messages,
    pack_left_out,
)
from crowd.model.value import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from crowd.ledger.head import Head

WINDOW_PARTS: Final = 16
"""A segment takes the keys of a sixteenth of the window at most, and before format 2 of the bound."""

OWN_PARTS: Final = 32
"""Who has more than such a part of the bound has a share of its own. A segment takes as many, so that one producer
alone has the newest seven eighths of the bound for sure, as without shares."""

DROPPED_MAX: Final = SEGMENT_KEYS_MAX
"""Keys after which no more segments go with one entry, beside as many as came with it: a few
milliseconds. What is due beyond them, after a silence or with a lower bound, goes with the next
entries; until then it is known."""

EARLIER: Final = b""
"""The share of the keys that do not say whose they are. It is always there."""

TOGETHER: Final = b"*"
"""The share of all producers that have few. A producer's own share has its two bytes for a name."""

_OWNERS: Final = Struct(f"{NAME_BYTES}x{DIGEST_BYTES - NAME_BYTES}s{RECORD_BYTES - DIGEST_BYTES}x")


class KeyTally(msgspec.Struct, frozen=True, gc=False):
    """What keys came to since the cluster began: the same on every node.

    ``replays`` and ``mismatches`` are messages that were not stored. ``evicted`` keys went
    before the window was over, the last ones at the log time ``evicted_us``, 0 for never.
    """

    replays: int = 0
    mismatches: int = 0
    evicted: int = 0
    evicted_us: int = 0


class Keys:
    """All keys that are known. Only the ledger changes them."""

    def __init__(self) -> None:
        self.bounds = KeyBounds()
        self.tally = KeyTally()
        self.due_us = INTEGER_MAX
        """The log time from which on `tidy` has something to do."""
        self._have_owners = False
        self._room = self._segment_keys()
        self._index = KeyIndex()
        self._shares = {EARLIER: KeyShare(self._index)}
        self._few = Counter[bytes]()  # by owner, the keys that are together with others'
        self._sealed_keys = self._open_keys = self._segments = 0  # of all shares
        self._may_drop = 0  # keys that may still go with this entry; set where one begins

    @property
    def held(self) -> int:
        """How many keys are known."""
        return self._sealed_keys + self._open_keys

    # --- What entries do --------------------------------------------------------------------------

    def bound(self, bounds: KeyBounds, log_time_us: int) -> None:
        """Hold to `bounds` from now on. What they leave no room for goes with the next entries."""
        self.bounds = bounds
        self._room = self._segment_keys()
        self._may_drop = DROPPED_MAX
        for share in list(self._shares.values()):
            if share.open_count >= self._room:
                self._seal(share)
                self._drop(log_time_us)
        self._look()

    def have_owners(self, log_time_us: int) -> None:
        """Take it that keys say whose they are, from now on."""
        if not self._have_owners:
            self._have_owners = True
            self.bound(self.bounds, log_time_us)

    def tidy(self, log_time_us: int) -> None:
        """Seal what is due to be sealed, and drop what is over: not all at once, if it is much.

        To be called before a batch is accepted, when it is `due_us`.
        """
        self._may_drop = DROPPED_MAX
        for share in self._shares.values():
            if share.seal_due_us(self._span_us) <= log_time_us:
                self._seal(share)
        self._drop(log_time_us)
        self._look()

    def take(self, packed: bytes, first: int, log_time_us: int) -> bytes:
        """Look at a batch's keys, and remember those that are new; return what is left out.

        The batch's first message that is stored gets the position `first`, and those behind it
        the next. A key that is of a group is known by its first message's position: the others
        stand behind that, and a request of other messages has another digest. Costs a few
        microseconds a key.
        """
        if not self.bounds.count_max:
            return b""
        self._may_drop = DROPPED_MAX + len(packed) // KEYED_BYTES
        left_out: list[tuple[int, int, int]] = []
        without = mismatches = 0
        for place, count, key, request in keyed_messages(packed):
            record = self._index.find(key[:NAME_BYTES])
            if record is None:
                self._remember(key, request, first + place - without, log_time_us)
                continue
            without += count
            position = _first_of(record, request)
            left_out.append((place, count, position))
            if position == MISMATCH:
                mismatches += count
        self._look()
        if not left_out:
            return b""
        self.tally = msgspec.structs.replace(
            self.tally,
            replays=self.tally.replays + without - mismatches,
            mismatches=self.tally.mismatches + mismatches,
        )
        return pack_left_out(left_out)

    def release(self, position: int) -> None:
        """Make the key of the message at `position` usable again, if it has one."""
        for share in self._shares.values():
            share.release(position)

    def known(self, packed: bytes, log_time_us: int) -> bytes:
        """Return what a batch with such keys would be left out of, if all of them are known; else nothing.

        As `take` says it, but nothing changes. A key that is past the window by this log time is
        not known, though it is held until the next batch.
        """
        since_us = log_time_us - self.bounds.window_us
        past = max(share.past_through(since_us) for share in self._shares.values())
        spans: list[tuple[int, int, int]] = []
        for place, count, key, request in keyed_messages(packed):
            record = self._index.find(key[:NAME_BYTES]) if self.bounds.count_max else None
            if record is None or position_of(record) <= past:
                return b""
            spans.append((place, count, _first_of(record, request)))
        return pack_left_out(spans)

    def _remember(self, key: bytes, request: bytes, position: int, log_time_us: int) -> None:
        share = self._share_for(key[NAME_BYTES:])
        share.remember(key, request, position, log_time_us)
        self._open_keys += 1
        if share.open_count >= self._room:
            self._seal(share)
            self._drop(log_time_us)
        elif self._open_keys > self._room and self._is_over():
            self._drop(log_time_us)

    def _share_for(self, owner: bytes) -> KeyShare:
        """Return the share that a new key of `owner` belongs to."""
        if not self._have_owners:
            return self._shares[EARLIER]
        own = self._shares.get(owner)
        if own is not None:
            return own
        if self._few[owner] < self._own_from or len(self._shares) >= KEY_SHARES_MAX:
            self._few[owner] += 1
            owner = TOGETHER
        share = self._shares.get(owner)
        if share is None:
            share = self._shares[owner] = KeyShare(self._index)
        return share

    def _seal(self, share: KeyShare) -> None:
        self._open_keys -= share.open_count
        self._sealed_keys += share.open_count
        self._segments += 1
        share.seal()

    def _drop(self, log_time_us: int) -> None:
        """Drop segments: past the window, or for lack of room."""
        while self._may_drop > 0:
            owner = self._past(log_time_us)
            is_early = owner is None
            if owner is None:
                if not self.held or not self._is_over():
                    break
                owner = self._largest()
            count = self._drop_oldest(owner)
            self._may_drop -= count
            if is_early:
                evicted = self.tally.evicted + count
                self.tally = msgspec.structs.replace(
                    self.tally, evicted=evicted, evicted_us=log_time_us
                )

    def _past(self, log_time_us: int) -> bytes | None:
        """Return whose oldest segment is past the window, if any is."""
        window_us = self.bounds.window_us
        for owner, share in self._shares.items():
            if share.drop_due_us(window_us) <= log_time_us:
                return owner
        return None

    def _largest(self) -> bytes:
        """Return who loses keys early: one with many, or else those who have few, if they are more."""
        shares = self._shares
        owner = max((one for one in shares if one != TOGETHER), key=lambda one: shares[one].held)
        together, held = shares.get(TOGETHER), shares[owner].held
        if together is None or held > self._own_from or held >= together.held:
            return owner
        return TOGETHER

    def _drop_oldest(self, owner: bytes) -> int:
        """Drop a share's oldest segment, the open one if there is no other; return its keys' number."""
        share = self._shares[owner]
        if not share.sealed:
            self._seal(share)
        oldest = share.drop_oldest()
        self._sealed_keys -= oldest.count
        self._segments -= 1
        if owner == TOGETHER:
            for one, count in Counter(_owners_of(oldest.section)).items():
                self._few[one] -= count
                if not self._few[one]:
                    del self._few[one]
        if not share.held and owner != EARLIER:
            del self._shares[owner]
        return oldest.count

    def _is_over(self) -> bool:
        """Return whether there is no room for an open segment within the bounds."""
        over = self._sealed_keys + max(self._room, self._open_keys) > self.bounds.count_max
        return over or self._segments >= KEY_SEGMENTS_MAX

    def _segment_keys(self) -> int:
        """Return how many keys a segment takes."""
        parts = OWN_PARTS if self._have_owners else WINDOW_PARTS
        return max(1, min(SEGMENT_KEYS_MAX, self.bounds.count_max // parts))

    @property
    def _own_from(self) -> int:
        return max(1, self.bounds.count_max // OWN_PARTS)

    @property
    def _span_us(self) -> int:
        return max(1, self.bounds.window_us // WINDOW_PARTS)

    def _look(self) -> None:
        """Find when `tidy` is due: at once, if more is over than could be dropped."""
        shares, span_us, window_us = self._shares.values(), self._span_us, self.bounds.window_us
        self.due_us = min(
            min(share.seal_due_us(span_us), share.drop_due_us(window_us)) for share in shares
        )
        if self.held and self._is_over():
            self.due_us = 0

    # --- Captured and restored --------------------------------------------------------------------

    def sections(self) -> Iterator[bytes]:
        """Yield each share's sealed segments, oldest first: bytes that were made when it was sealed."""
        return (segment.section for share in self._shares.values() for segment in share.sealed)

    def state(self) -> list[Any]:
        """Return all but the sealed segments as values that CBOR can say, and those as hashes."""
        bounds, tally = msgspec.structs.astuple(self.bounds), msgspec.structs.astuple(self.tally)
        (_, earlier), *others = self._shares.items()
        named = [[owner, *share.state()] for owner, share in others]
        return [list(bounds), list(tally), *earlier.state(), *([named] if named else [])]

    def restore(self, head: Head, sections: Sequence[bytes]) -> None:
        """Become, from empty, the keys whose state `head` holds and which `sections` are of.

        Raises MalformedError if they cannot be: this object is of no use then. That hashes are
        the head's is for the caller to compare. Costs some two microseconds a key.
        """
        part, known, left = head.keys, set[bytes](), iter(sections)
        self.bounds, self._have_owners = part.bounds, head.format >= OWNERS_SINCE
        self._room = self._segment_keys()
        self.tally = KeyTally(*msgspec.structs.astuple(part.tally))
        expect(
            self.tally.evicted_us <= head.applied.log_time_us,
            self._have_owners or not part.shares,
            what="keys",
        )
        for owner, segments, opened in ((EARLIER, part.segments, part.open), *part.shares):
            share = self._shares[owner] = KeyShare(self._index)
            last, last_us = share.restore(segments, opened, left, known)
            expect(
                share.held > 0 or owner == EARLIER,
                share.open_count < self._room,
                last <= head.accepted.tip,
                last_us <= head.applied.log_time_us,
                what="keys",
            )
            self._sealed_keys += share.sealed_count
            self._open_keys += share.open_count
            self._segments += len(share.sealed)
        if TOGETHER in self._shares:
            for records in self._shares[TOGETHER].records():
                self._few.update(_owners_of(records))
        self._look()


def _owners_of(records: bytes | bytearray) -> Iterator[bytes]:
    """Yield whose each record's key is."""
    return chain.from_iterable(_OWNERS.iter_unpack(records))


def _first_of(record: bytes | bytearray, request: bytes) -> int:
    """Return where the first message under a key stands, `MISMATCH` if that is another request."""
    if record[DIGEST_BYTES:DIGESTS_BYTES] == request:
        return position_of(record)
    return MISMATCH
