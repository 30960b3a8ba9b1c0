"""Lazy slice of the log.

A lagging follower or consumer can request a million entries. The slice takes constant memory and
reads each entry on access (pysyncobj defect L10).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, overload

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.storage.journal.format import Entry


class EntryView:
    """A live view of consecutive entries. It reflects later changes, so use it immediately."""

    __slots__ = ("_count", "_entry", "_first_index")

    def __init__(self, entry: Callable[[int], Entry], first_index: int, count: int) -> None:
        self._entry = entry
        self._first_index = first_index
        self._count = count

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Entry]:
        for index in range(self._first_index, self._first_index + self._count):
            yield self._entry(index)

    @overload
    def __getitem__(self, place: int) -> Entry: ...
    @overload
    def __getitem__(self, place: slice) -> EntryView: ...
    def __getitem__(self, place: int | slice) -> Entry | EntryView:
        if isinstance(place, slice):
            start, stop, step = place.indices(self._count)
            assert step == 1, "entries are taken in their order"
            return EntryView(self._entry, self._first_index + start, max(0, stop - start))
        if not -self._count <= place < self._count:
            raise IndexError(f"no entry at place {place} of {self._count}")
        return self._entry(self._first_index + place % self._count)
