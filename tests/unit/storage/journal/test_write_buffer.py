"""The journal's write buffer: batching, truncation and requeueing."""

from __future__ import annotations

from crowd.storage.journal.format import LogTruncation, LogWriteBatch, RecordKind
from crowd.storage.journal.write_buffer import BATCH_BYTES_MAX, JournalWriteBuffer


def filled_buffer(first: int, last: int, size: int = 1) -> JournalWriteBuffer:
    made = JournalWriteBuffer()
    made.entries = [(bytes(size), index, 1) for index in range(first, last + 1)]
    made.size_bytes = size * len(made.entries)
    return made


def test_batch_contains_all_buffered_entries():
    made = filled_buffer(5, 9)
    batch = made.pop_batch(4)
    assert ([entry[1] for entry in batch.entries], batch.commit_index) == ([5, 6, 7, 8, 9], 4)
    assert not made
    assert made.size_bytes == 0


def test_batch_size_is_limited_but_holds_at_least_one_entry():
    size = BATCH_BYTES_MAX // 2
    made = filled_buffer(1, 5, size)
    made.truncation = LogTruncation(RecordKind.CUT, 0)
    assert [len(made.pop_batch(0).entries) for _ in range(3)] == [2, 2, 1]
    assert made.size_bytes == 0
    made = filled_buffer(1, 2, BATCH_BYTES_MAX + 1)
    assert [len(made.pop_batch(0).entries) for _ in range(2)] == [1, 1]


def test_truncation_within_buffer_needs_no_record():
    made = filled_buffer(5, 9)
    made.truncate_above(7)
    assert (made.truncation, len(made.entries), made.size_bytes) == (None, 3, 3)
    made.truncate_above(4)
    assert made.truncation == LogTruncation(RecordKind.CUT, 4)
    made.truncate_above(6)
    assert made.truncation == LogTruncation(RecordKind.CUT, 4)
    made.truncate_above(2)
    assert made.truncation == LogTruncation(RecordKind.CUT, 2)


def test_truncation_does_not_replace_pending_reset():
    made = JournalWriteBuffer()
    made.restart_log_at(50)
    made.entries = [(b"", 50, 1)]
    made.truncate_above(49)
    assert made.truncation == LogTruncation(RecordKind.RESET, 50)


def test_requeued_batch_keeps_order_and_lower_truncation():
    """An undone batch returns to the front, without the entries truncated in the meantime."""
    cut, deeper, reset = (
        LogTruncation(RecordKind.CUT, 4),
        LogTruncation(RecordKind.CUT, 2),
        LogTruncation(RecordKind.RESET, 5),
    )
    entries = [(b"x", index, 1) for index in (5, 6, 7)]
    for before, after, expected in (
        (None, None, None),
        (cut, None, cut),
        (None, cut, cut),
        (deeper, cut, deeper),
        (cut, deeper, deeper),
        (reset, cut, reset),
    ):
        made = filled_buffer(7, 8)
        made.truncation = after
        made.requeue_batch(LogWriteBatch(before, entries, 0), 6)
        assert [entry[1] for entry in made.entries] == [5, 6, 7, 8]
        assert made.size_bytes == 4
        assert made.truncation == expected
    made = filled_buffer(90, 91)
    made.truncation = LogTruncation(RecordKind.RESET, 90)
    made.requeue_batch(LogWriteBatch(None, entries, 0), 100)
    assert (made.truncation, len(made.entries)) == (LogTruncation(RecordKind.RESET, 90), 2)
