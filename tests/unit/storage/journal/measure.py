"""Journal benchmark on a real disk: ``python -m tests.unit.storage.journal.measure [--reserved]``.

Prints the reactor time per entry, and the latency of a ten-entry batch from the first `add` to
`on_durable`. With ``--reserved``, segments are allocated but not zero-filled in advance. Files are
written under TMPDIR.
"""

from __future__ import annotations

import sys
import tempfile
import timeit
from time import perf_counter

from twisted.internet import reactor

from crowd.storage.journal import DiskFileSystem, IoThread, open_journal
from crowd.storage.journal.preallocation import PreallocatedSegment

BATCHES = 3000
COMMAND = bytes(range(200)) * 2


class Run:
    """Fills a journal one batch at a time, then stops the reactor."""

    def __init__(self, directory: str) -> None:
        self.journal = open_journal(
            directory,
            cluster="measured",
            node="a",
            filesystem=DiskFileSystem(),
            writer=IoThread(reactor),
        )
        self.journal.on_durable = self.more
        self.batches = 0
        self.add_s = 0.0
        self.began_s = perf_counter()

    def more(self) -> None:
        journal = self.journal
        if self.batches == BATCHES:
            self.took_s = perf_counter() - self.began_s
            return reactor.stop()
        self.batches += 1
        began_s = perf_counter()
        for _ in range(10):
            journal.add(COMMAND, journal.last_index + 1, 1)
        self.add_s += perf_counter() - began_s
        return journal.flush()

    def report(self) -> None:
        journal, batches = self.journal, self.batches
        last_s = min(timeit.repeat(lambda: journal[-1][1], number=10_000)) / 10_000
        cold_s = min(timeit.repeat(lambda: journal.entry(100), number=1000)) / 1000
        print(f"  add {self.add_s / batches / 10 * 1e6:.2f} us, [-1] {last_s * 1e6:.2f} us")
        print(f"  an old entry {cold_s * 1e6:.1f} us")
        print(f"  write and fdatasync of a batch {journal.counters.write_s / batches * 1e6:.0f} us")
        print(f"  a batch from add to on_durable {self.took_s / batches * 1e6:.0f} us")
        journal.close()


def main() -> None:
    if "--reserved" in sys.argv:
        PreallocatedSegment.needs_zero_fill = False
        PreallocatedSegment.zero_fill_chunk = lambda self: None
    with tempfile.TemporaryDirectory() as directory:
        run = Run(f"{directory}/node")
        reactor.callWhenRunning(run.more)
        reactor.run()
        run.report()


if __name__ == "__main__":
    main()
