"""Retention policy for checkpoints. No I/O.

Three checkpoints are kept:

- The newest, from which a restart begins.
- The base. The log may be compacted below it, and it is sent to followers that are behind the start
  of the log.
- The next base, which is the oldest checkpoint above the base. If every newer checkpoint replaced
  it, the compaction index would never reach it under a permanent backlog, and the base would never
  advance.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


def choose_compaction_checkpoint(
    indices: Sequence[int], compacted_index: int | None, compactable_index: int
) -> int | None:
    """Return the newest checkpoint index up to which the log may now be compacted further."""
    newest = max((index for index in indices if index <= compactable_index), default=None)
    if newest is None or (compacted_index is not None and newest <= compacted_index):
        return None
    return newest


def checkpoints_to_delete(indices: Sequence[int], compacted_index: int | None) -> tuple[int, ...]:
    above = sorted(index for index in indices if compacted_index is None or index > compacted_index)
    kept = {compacted_index, *above[:1], *above[-1:]}
    return tuple(index for index in sorted(indices) if index not in kept)
