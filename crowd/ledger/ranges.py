"""Set of integers stored as ranges, such as the positions of delivered messages.

The set is a sorted array of boundaries, 16 bytes per range, in which each range's first value
alternates with the value after its last. Positions are dense, so a large set needs few ranges.

Invariant: the boundaries strictly increase and are even in number. So no range is empty, no two are
adjacent, and equal sets have equal arrays.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from itertools import chain
from operator import lt
from typing import TYPE_CHECKING

from crowd.ledger.byte_order import array_from_bytes, array_to_bytes

if TYPE_CHECKING:
    from collections.abc import Iterator


class RangeSet:
    """A set of integers from 0 to 2**63 - 1. All ranges in its interface are inclusive."""

    __slots__ = ("_bounds",)

    def __init__(self) -> None:
        self._bounds = array("Q")

    def __contains__(self, value: object) -> bool:
        if not self._bounds:  # the usual case, on hot paths
            return False
        return isinstance(value, int) and bisect_right(self._bounds, value) % 2 == 1

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Yield the ranges in ascending order. The set must not change during iteration."""
        bounds = self._bounds
        for slot in range(0, len(bounds), 2):
            yield bounds[slot], bounds[slot + 1] - 1

    def __len__(self) -> int:
        """Return the number of ranges, not of values."""
        return len(self._bounds) // 2

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSet) and self._bounds == other._bounds

    __hash__ = None  # type: ignore[assignment]  # mutable; mypy types object.__hash__ as a method

    def __repr__(self) -> str:
        return f"RangeSet({', '.join(f'{first}-{last}' for first, last in self)})"

    def copy(self) -> RangeSet:
        other = RangeSet()
        other._bounds = self._bounds[:]
        return other

    def add(self, first: int, last: int) -> None:
        """Add a range. Costs a binary search and a move of the higher boundaries."""
        assert 0 <= first <= last, (first, last)
        bounds = self._bounds
        left = bisect_left(bounds, first)
        right = bisect_right(bounds, last + 1)
        # An even index lies outside every range and needs a new boundary. An odd index lies inside
        # an existing range, which is extended instead.
        new = array("Q")
        if left % 2 == 0:
            new.append(first)
        if right % 2 == 0:
            new.append(last + 1)
        bounds[left:right] = new

    def discard_through(self, last: int) -> None:
        self.discard(0, last)

    def discard(self, first: int, last: int) -> None:
        """Remove a range. Costs a binary search and a move of the higher boundaries."""
        assert 0 <= first <= last, (first, last)
        bounds = self._bounds
        left = bisect_left(bounds, first)
        right = bisect_right(bounds, last + 1)
        # An odd index cuts an existing range, whose remainder needs a new boundary.
        new = array("Q")
        if left % 2:
            new.append(first)
        if right % 2:
            new.append(last + 1)
        bounds[left:right] = new

    def union_update(self, other: RangeSet) -> None:
        """Add all values of `other`, which must be disjoint. Costs a merge of the two arrays."""
        new = array("Q")
        for bound in sorted(chain(self._bounds, other._bounds)):
            if new and new[-1] == bound:  # adjacent ranges merge
                new.pop()
            else:
                new.append(bound)
        self._bounds = new

    def values_after(self, after: int, limit: int) -> list[int]:
        bounds = self._bounds
        slot = bisect_right(bounds, after + 1)
        found = list(range(after + 1, min(bounds[slot], after + 1 + limit))) if slot % 2 else []
        for start in range(slot + slot % 2, len(bounds), 2):
            if len(found) >= limit:
                break
            first = bounds[start]
            found.extend(range(first, min(bounds[start + 1], first + limit - len(found))))
        return found

    def value_count(self) -> int:
        """Return the number of values, in time linear in the number of ranges."""
        return sum(self._bounds[1::2]) - sum(self._bounds[::2])

    def overlaps(self, first: int, last: int) -> bool:
        slot = bisect_right(self._bounds, first)
        return slot % 2 == 1 or slot < bisect_right(self._bounds, last)

    def end_of_containing_range(self, value: int) -> int | None:
        """Return the last value of the range that contains `value`, or None."""
        slot = bisect_right(self._bounds, value)
        return self._bounds[slot] - 1 if slot % 2 else None

    def end_of_last_range_below(self, value: int) -> int | None:
        """Return the last value of the highest range that ends below `value`, or None."""
        slot = bisect_left(self._bounds, value + 1)
        slot -= slot % 2
        return self._bounds[slot - 1] - 1 if slot else None

    def gaps(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges in first-last that are not in the set, in ascending order.

        The set must not change during iteration.
        """
        bounds = self._bounds
        slot = bisect_right(bounds, first)
        if slot % 2:
            first = bounds[slot]
            slot += 1
        for following in range(slot, len(bounds), 2):
            start = bounds[following]
            if start > last:
                break
            yield first, start - 1
            first = bounds[following + 1]
        if first <= last:
            yield first, last

    def to_bytes(self) -> bytes:
        """Return the canonical encoding: the boundaries as big-endian 64-bit integers."""
        return array_to_bytes(self._bounds, "big")

    @classmethod
    def from_bytes(cls, data: bytes) -> RangeSet:
        """Decode the output of `to_bytes`. Raises ValueError if `data` is invalid."""
        ranges = cls()
        bounds = ranges._bounds = array_from_bytes("Q", data, "big")
        if len(bounds) % 2 or not all(map(lt, bounds, bounds[1:], strict=False)):
            raise ValueError("the ranges are not in ascending order")
        return ranges
