"""Cache of the decoded forms of one message, which all evaluations of it share. No I/O.

Invariant: an evaluation is charged once for each form that it uses, whether or not the form was
cached. Its result therefore depends neither on other consumers nor on evictions.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.model.selector import UnreadableBodyError
from crowd.model.work_budget import WorkBudget, WorkLimitError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


MEMBER_BYTES: Final = 160
"""Approximate interpreter overhead in bytes per member of a container, or per form field."""


class _Entry(msgspec.Struct, gc=False):
    value: Any
    error: str
    work: int
    charged_to: WorkBudget


class DecodeCache:
    __slots__ = (
        "_earlier_work_max",
        "_entries",
        "_is_shared",
        "budget",
        "on_growth",
        "ordering_key",
        "size_bytes",
    )

    def __init__(self, work_limit: int) -> None:
        self._entries: dict[str, _Entry] = {}
        self._earlier_work_max = 0
        self._is_shared = False
        self.budget = WorkBudget(work_limit)
        """The budget of the current evaluation."""
        self.ordering_key: tuple[object, bytes | None] = (None, None)
        """The last extractor that read a short JSON key, and that key. No evaluation uses it."""
        self.size_bytes = 0
        """Approximate memory of all decoded forms."""
        self.on_growth: Callable[[DecodeCache, int], None] | None = None
        """Called with each increase of `size_bytes`."""

    def start_evaluation(self) -> None:
        if self.budget.spent and not self._is_shared:
            self._earlier_work_max = self.work_max
            self.budget = WorkBudget(self.budget.limit)

    @contextmanager
    def shared_evaluation(self) -> Iterator[None]:
        """Start one evaluation that includes all those in the block."""
        self.start_evaluation()
        self._is_shared = True
        try:
            yield
        finally:
            self._is_shared = False

    @property
    def work_max(self) -> int:
        """The work of the most expensive evaluation so far."""
        return max(self._earlier_work_max, self.budget.spent)

    def get[T](self, key: str, decode: Callable[..., T], *args: Any) -> T:
        """Return ``decode(*args)`` or raise its UnreadableBodyError, calling it once per `key`.

        `decode` must not call `get`, or its cost would depend on what was charged before it.
        """
        entry, budget = self._entries.get(key), self.budget
        if entry is None:
            spent_before, value, error = budget.spent, None, ""
            try:
                value = decode(*args)
            except WorkLimitError:
                raise  # another evaluation may have enough left
            except UnreadableBodyError as failure:
                error = str(failure)
            entry = self._entries[key] = _Entry(value, error, budget.spent - spent_before, budget)
        elif entry.charged_to is not budget:
            budget.charge(entry.work)
            entry.charged_to = budget
        if entry.error:
            raise UnreadableBodyError(entry.error)
        result: T = entry.value
        return result

    def add_size(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if self.on_growth is not None:
            self.on_growth(self, size_bytes)

    def clear(self) -> None:
        self._entries.clear()
        self.size_bytes = 0


class CacheNamespace(DecodeCache):
    """Separate keys within `parent`, which holds the entries. Valid for its current evaluation."""

    __slots__ = ("_parent", "_prefix")

    def __init__(self, parent: DecodeCache, prefix: str) -> None:
        super().__init__(parent.budget.limit)
        self._parent, self._prefix, self.budget = parent, prefix, parent.budget

    def get[T](self, key: str, decode: Callable[..., T], *args: Any) -> T:
        return self._parent.get(self._prefix + key, decode, *args)

    def add_size(self, size_bytes: int) -> None:
        self._parent.add_size(size_bytes)
