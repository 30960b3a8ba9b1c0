"""Runs jobs and multi-step tasks in a background I/O thread.

A task is a generator and occupies the thread for one step at a time. Other jobs can run between
steps, and the task can be stopped there. Any unhandled exception is fatal.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from crowd.model.errors import StorageFailedError
from crowd.storage.journal.stall_detector import StallDetectingIoExecutor

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.model.errors import FatalError
    from crowd.storage.journal.interfaces import File, IoExecutor

type StepwiseJob[T] = Generator[None, None, T]
"""Disk work for a `StepwiseBackgroundTask`: it yields between short steps, and returns a `T`."""


class _TaskFinished[T](NamedTuple):
    result: T


def sync_file(file: File) -> None:
    """Sync a file. Any error is fatal, even ENOSPC: dirty pages may be lost (invariant I8)."""
    try:
        file.sync()
    except OSError as error:
        raise StorageFailedError(f"fsync failed: {error}") from error


class IoThreadJobRunner:
    """Runner of disk jobs in an I/O thread, which treats an exception in any job as fatal.

    The first one is passed to `on_fatal`, which stops the node. Once ``closed`` is set, as it is
    after a failure, no job is submitted and no result is reported. `thread_purpose` names the
    thread in log messages about a stalled disk.
    """

    def __init__(
        self, executor: IoExecutor, thread_purpose: str, on_fatal: Callable[[FatalError], None]
    ) -> None:
        self.disk = StallDetectingIoExecutor(executor, thread_purpose, self._on_fatal_error)
        self._on_fatal = on_fatal
        self.closed = False

    def submit_job[T](
        self, operation: str, job: Callable[[], T], on_result: Callable[[T], None] = lambda _: None
    ) -> None:
        """Run `job` in the thread and pass on its result. `operation` names it in errors."""

        def report(result: tuple[T] | BaseException) -> None:
            if self.closed:
                return
            if isinstance(result, BaseException):
                fatal = StorageFailedError(f"could not {operation}: {str(result) or repr(result)}")
                fatal.__cause__ = result
                self._on_fatal_error(fatal)
            else:
                on_result(result[0])

        if not self.closed:
            # The tuple distinguishes a returned exception from a raised one.
            self.disk.submit(lambda: (job(),), report)

    def _on_fatal_error(self, error: FatalError) -> None:
        if not self.closed:
            self.closed = True
            self._on_fatal(error)


@dataclass(eq=False)
class StepwiseBackgroundTask[T]:
    """A long disk task, written as a generator and run in the I/O thread one step at a time.

    It starts at once. `on_done` gets its return value, or None if it was stopped. The task then
    forgets `on_done`: an owner that keeps the task would otherwise be in a reference cycle.
    """

    _background: IoThreadJobRunner
    _operation: str
    _steps: StepwiseJob[T]
    _on_done: Callable[[T | None], None]

    def __post_init__(self) -> None:
        self._stopped = False
        self._submit_step()

    def stop(self) -> None:
        """Abandon the task at its generator's next ``yield``, and pass None to `on_done`.

        If the generator returns before it yields again, `on_done` gets the return value instead.
        """
        self._stopped = True

    def _submit_step(self) -> None:
        self._background.submit_job(self._operation, self._advance_generator, self._on_step_done)

    def _advance_generator(self) -> _TaskFinished[T] | None:
        try:
            next(self._steps)
        except StopIteration as end:
            return _TaskFinished(end.value)
        return None

    def _on_step_done(self, finished: _TaskFinished[T] | None) -> None:
        if finished is not None:
            self._finish(finished.result)
        elif self._stopped:
            # Close the generator in the thread, which owns its open files.
            self._background.submit_job(self._operation, self._steps.close, self._finish)
        else:
            self._submit_step()

    def _finish(self, result: T | None) -> None:
        on_done, self._on_done = self._on_done, lambda _: None
        on_done(result)
