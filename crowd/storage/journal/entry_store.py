"""Entry lookup across the in-memory cache and the segment files. Reactor thread only."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, overload

from crowd.model.errors import CorruptEntryError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from crowd.storage.journal.format import Entry
    from crowd.storage.journal.reader import SegmentReader

ENTRY_OVERHEAD_BYTES: Final = 200
"""Memory per entry besides its command: a tuple, a bytes object, two integers and a list slot."""


@dataclass(eq=False)
class LogEntryRangeView:
    """A lazy slice of the log. It reflects later changes, so use it immediately.

    It takes constant memory even for a million entries (pysyncobj defect L10).
    """

    _read_entry: Callable[[int], Entry]
    _indices: range

    def __len__(self) -> int:
        return len(self._indices)

    def __iter__(self) -> Iterator[Entry]:
        return map(self._read_entry, self._indices)

    @overload
    def __getitem__(self, offset: int) -> Entry: ...
    @overload
    def __getitem__(self, offset: slice) -> LogEntryRangeView: ...
    def __getitem__(self, offset: int | slice) -> Entry | LogEntryRangeView:
        if isinstance(offset, slice):
            assert offset.step in (None, 1), "a step is not supported"
            return LogEntryRangeView(self._read_entry, self._indices[offset])
        if not -len(self) <= offset < len(self):
            raise IndexError(f"offset {offset} is outside a slice of {len(self)} entries")
        return self._read_entry(self._indices[offset])


@dataclass(eq=False)
class EntryStore:
    """Reader of log entries by index: the newest from a memory cache, older ones from disk.

    The ``cached`` entries are consecutive, end at the log's last entry, and include all that are
    not durable. ``replacement`` is the new content of a record that is being overwritten on disk,
    and is served instead of that record.
    """

    _reader: SegmentReader
    _cache_bytes_max: int

    def __post_init__(self) -> None:
        self.cached: list[Entry] = []
        self.cached_bytes = 0
        self.replacement: Entry | None = None

    def entry(self, index: int) -> Entry:
        if self.replacement is not None and self.replacement[1] == index:
            return self.replacement
        cached = self.cached
        if cached and 0 <= (offset := index - cached[0][1]) < len(cached):
            return cached[offset]
        return self._reader.read_entries(index, index, 0)[0]

    def entries(self, from_index: int, last_index: int, bytes_max: int) -> list[Entry]:
        """Return consecutive entries up to `last_index`: the first, plus at most `bytes_max`."""
        found = [self.entry(from_index)]
        index, cached = from_index + 1, self.cached
        first_cached = cached[0][1] if cached else last_index + 1
        while index < first_cached and bytes_max > 0:
            try:
                more = self._reader.read_entries(index, first_cached - 1, bytes_max)
            except CorruptEntryError:
                return found  # the error is raised when the corrupt entry is requested first
            for entry in more:
                bytes_max -= len(entry[0])
                if bytes_max < 0:
                    return found
                found.append(entry)
            index += len(more)
        if index >= first_cached:
            for offset in range(index - first_cached, len(cached)):
                bytes_max -= len(cached[offset][0])
                if bytes_max < 0:
                    break
                found.append(cached[offset])
        return found

    def replace_if_cached(self, entry: Entry) -> None:
        """Replace the cached entry at the same index, which must have the same length."""
        if self.cached and 0 <= (offset := entry[1] - self.cached[0][1]) < len(self.cached):
            self.cached[offset] = entry

    def uncache_above(self, last_kept: int) -> None:
        if self.cached:
            self._uncache(slice(max(0, last_kept + 1 - self.cached[0][1]), None))

    def uncache_below(self, first_kept: int) -> None:
        if self.cached:
            self._uncache(slice(max(0, first_kept - self.cached[0][1])))

    def trim_cache_to_size_limit(self, durable_index: int) -> None:
        """Evict the oldest durable entries if the cache exceeds its limit.

        The cache shrinks to seven eighths of the limit, so that shifting the list (10 µs for 40,000
        entries) happens only once per several thousand entries.
        """
        if self.cached_bytes <= self._cache_bytes_max:
            return
        excess = self.cached_bytes - self._cache_bytes_max * 7 // 8
        count = 0
        for command, index, _ in self.cached:
            if excess <= 0 or index > durable_index:
                break
            excess -= len(command) + ENTRY_OVERHEAD_BYTES
            count += 1
        self._uncache(slice(count))

    def _uncache(self, span: slice) -> None:
        self.cached_bytes -= sum(
            len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in self.cached[span]
        )
        del self.cached[span]
