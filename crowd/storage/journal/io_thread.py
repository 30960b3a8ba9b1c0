"""I/O thread that runs jobs in order and returns their results to the reactor.

Submission order guarantees that a truncation is durable before the entries that follow it.
"""

from __future__ import annotations

import threading
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable


class IoThread:
    """Executor of blocking disk jobs in a dedicated thread, which starts with the first job.

    The start is deferred because ``twistd`` forks between creating and starting a service, and
    threads do not survive a fork. The queue needs no limit: the journal has at most one append, one
    metadata update and one deletion in flight, and each proxied body one operation.
    """

    def __init__(self, reactor: Any, name: str = "crowd-journal") -> None:
        self._reactor = reactor
        self._name = name
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Callable[[Any], None]] | None]
        self._jobs = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closed = False

    def submit[T](
        self, job: Callable[[], T], on_result: Callable[[T | BaseException], None]
    ) -> None:
        if self._closed:
            raise RuntimeError("cannot submit a job: the I/O thread is closed")
        if self._thread is None:
            # A daemon thread, so that a stalled disk cannot delay a fatal exit (invariant I8).
            self._thread = threading.Thread(target=self._run_jobs, name=self._name, daemon=True)
            self._thread.start()
        self._jobs.put((job, on_result))

    def call_soon(self, call: Callable[[], object]) -> None:
        self._reactor.callLater(0, call)

    def close(self) -> None:
        """Wait for submitted jobs and stop the thread. Their callbacks may still run later."""
        self._closed = True
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join()
            self._thread = None

    def _run_jobs(self) -> None:
        while (work := self._jobs.get()) is not None:
            job, on_result = work
            result: Any
            try:
                result = job()
            except BaseException as error:  # noqa: BLE001  passed to `on_result`, so it is never lost
                result = error
            self._reactor.callFromThread(on_result, result)
            del work, job, on_result, result  # do not keep a batch alive while idle
