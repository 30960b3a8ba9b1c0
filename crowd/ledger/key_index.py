"""Where among the remembered idempotency keys one stands: found in microseconds, or not there.

Decides how a key is looked up among half a million of them, in segments of thousands, without
a search in each. Nothing of it is state: it is made anew from the segments, differs from
process to process, and tells only where to look. Leaves the segments to ``keys``.

Every key is in one of `PARTS` strings of eight bytes for each: four that tell it from the
others there, the number of its segment, and its row. Which part, and which four bytes, comes
from the interpreter's own hash of bytes, which is keyed anew in every process (SipHash): nobody
can choose keys that share a part.

A part has its keys in the order in which they came, so those of an old segment, which go first,
are found at its front.
"""

from __future__ import annotations

from itertools import chain
from struct import Struct
from typing import TYPE_CHECKING, Final

from crowd.model.idempotency import DIGEST_BYTES, NAME_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator

RECORD_BYTES: Final = 2 * DIGEST_BYTES + 8
"""A remembered key: its digest, its request's, and a position."""

PARTS: Final = 4_096
"""Half a million keys are 122 in a part: a kilobyte, searched by `bytearray.find`."""

_PART_BITS: Final = 12
_TELLING: Final = 0xFFFF_FFFF
_ENTRY: Final = Struct("<IHH")  # what tells it, its segment's number, its row
_PLACE: Final = Struct("<HH")
_AHEAD_OF_PLACE: Final = 4
_NAMES: Final = Struct(f"{NAME_BYTES}s{RECORD_BYTES - NAME_BYTES}x")

NUMBERS: Final = 1 << 16
"""Segments' numbers, counted on from 0 and over again: there are never so many at once."""


class KeyIndex:
    """All keys by their names. ``segments`` are the records of each segment, by number.

    A name is the part of a key's digest that tells it from others; see ``crowd/model/idempotency``.
    """

    def __init__(self) -> None:
        self.segments: dict[int, bytes | bytearray] = {}
        self._parts: list[bytearray] = []
        self._next = 0

    def begin(self, records: bytes | bytearray) -> int:
        """Take a new segment's records, of which none is added yet; return its number."""
        while self._next in self.segments:
            self._next = (self._next + 1) % NUMBERS
        self.segments[self._next] = records
        return self._next

    def add(self, name: bytes, segment: int, row: int) -> None:
        """Add the key of this row."""
        if not self._parts:
            self._make_parts()
        hashed = hash(name)
        part = self._parts[hashed % PARTS]
        part += _ENTRY.pack(hashed >> _PART_BITS & _TELLING, segment, row)

    def add_all(self, records: bytes | bytearray) -> int:
        """Add a segment with its keys; return its number. Costs about a microsecond a key."""
        segment = self.begin(records)
        if not self._parts:
            self._make_parts()
        parts, entry = self._parts, _ENTRY.pack
        for row, hashed in enumerate(map(hash, names_of(records))):
            part = parts[hashed % PARTS]
            part += entry(hashed >> _PART_BITS & _TELLING, segment, row)
        return segment

    def _make_parts(self) -> None:
        self._parts = [bytearray() for _ in range(PARTS)]

    def find(self, name: bytes) -> bytes | bytearray | None:
        """Return the record of the key with this name, or None if it is not known."""
        if not self._parts:
            return None
        hashed = hash(name)
        part = self._parts[hashed % PARTS]
        telling = (hashed >> _PART_BITS & _TELLING).to_bytes(_AHEAD_OF_PLACE, "little")
        at = part.find(telling)
        while at >= 0:
            if at % _ENTRY.size == 0:
                segment, row = _PLACE.unpack_from(part, at + _AHEAD_OF_PLACE)
                records, start = self.segments[segment], row * RECORD_BYTES
                if records[start : start + NAME_BYTES] == name:
                    return records[start : start + RECORD_BYTES]
            at = part.find(telling, at + 1)
        return None

    def drop(self, segment: int) -> None:
        """Drop a segment. Costs about a microsecond a key."""
        for row, name in enumerate(names_of(self.segments.pop(segment))):
            self.remove(name, segment, row)

    def remove(self, name: bytes, segment: int, row: int) -> None:
        """Remove the key of this row."""
        hashed = hash(name)
        part = self._parts[hashed % PARTS]
        entry = _ENTRY.pack(hashed >> _PART_BITS & _TELLING, segment, row)
        at = part.index(entry)
        while at % _ENTRY.size:
            at = part.index(entry, at + 1)
        del part[at : at + _ENTRY.size]


def names_of(records: bytes | bytearray) -> Iterator[bytes]:
    """Yield each record's name."""
    return chain.from_iterable(_NAMES.iter_unpack(records))
