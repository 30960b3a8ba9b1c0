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


def choose_next_log_start(
    checkpoint_indices: Sequence[int], log_start_index: int | None, index_max: int
) -> int | None:
    """Return the newest checkpoint index up to which the log may now be compacted further."""
    newest = max((index for index in checkpoint_indices if index <= index_max), default=None)
    if newest is None or (log_start_index is not None and newest <= log_start_index):
        return None
    return newest


def checkpoints_to_delete(
    checkpoint_indices: Sequence[int], log_start_index: int | None
) -> tuple[int, ...]:
    above = sorted(
        index for index in checkpoint_indices if log_start_index is None or index > log_start_index
    )
    kept = {log_start_index, *above[:1], *above[-1:]}
    return tuple(index for index in sorted(checkpoint_indices) if index not in kept)
