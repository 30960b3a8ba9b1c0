"""Detection of disk I/O that hangs, for one I/O thread. Reactor thread only.

The detector counts polls rather than seconds, so suspending the process adds only one poll.

An exception in a completion callback is fatal (invariant I8). Nothing else would notice it, and the
node would keep running without working storage.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from crowd.model.disclosure import describe_exception
from crowd.model.errors import FatalError, StorageFailedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.storage.journal.interfaces import IoExecutor


POLL_INTERVAL_S: Final = 0.5
"""Interval at which the owner must call `StallDetectingIoExecutor.check_disk_health`."""
STALLED_CHECKS_MAX: Final = 3
"""Polls after which a job counts as stalled, having run for over a second. Most jobs take
milliseconds, and even the largest write (8 MiB) is that slow only on a failing disk.
"""


@dataclass(eq=False)
class StallDetectingIoExecutor:
    """Wrapper of an I/O thread that reports a disk job which has run for over a second.

    An exception in a completion callback is passed to `on_fatal`, which stops the node.
    """

    _log = Logger()

    _executor: IoExecutor
    _purpose: str
    _on_fatal: Callable[[FatalError], object]

    def __post_init__(self) -> None:
        self._jobs_in_flight = self._checks = 0

    @property
    def is_stalled(self) -> bool:
        """Whether the current job has been running for more than a second."""
        return self._checks >= STALLED_CHECKS_MAX

    @property
    def stall_description(self) -> str:
        """A description of the stall for `/readyz`, or an empty string if there is none."""
        stalled_s = self._checks * POLL_INTERVAL_S
        return f"the disk has not responded for {stalled_s:.0f} s" if self.is_stalled else ""

    def check_disk_health(self) -> None:
        """Log an error if the current disk job has become stalled. Call every `POLL_INTERVAL_S`."""
        if not self._jobs_in_flight:
            return
        self._checks += 1
        if self._checks == STALLED_CHECKS_MAX:
            self._log.error(
                "{words} and {work} is blocked; check or replace the disk",
                words=self.stall_description, work=self._purpose,
            )  # fmt: skip

    def submit[T](
        self, job: Callable[[], T], on_result: Callable[[T | BaseException], None]
    ) -> None:
        self._jobs_in_flight += 1
        self._executor.submit(job, partial(self._on_job_done, on_result))

    def call_soon(self, call: Callable[[], object]) -> None:
        self._executor.call_soon(partial(self._call_and_treat_errors_as_fatal, call))

    def close(self) -> None:
        """Stop the thread. If it is stalled, raise StorageFailedError instead of waiting."""
        if self.is_stalled:
            raise StorageFailedError(
                f"{self.stall_description}; exiting without waiting for the disk"
            )
        self._executor.close()

    def _on_job_done[T](
        self, on_result: Callable[[T | BaseException], None], result: T | BaseException
    ) -> None:
        self._jobs_in_flight -= 1
        if self.is_stalled:
            self._log.warn("the disk is responding again; {work} has resumed", work=self._purpose)
        self._checks = 0
        self._call_and_treat_errors_as_fatal(partial(on_result, result))

    def _call_and_treat_errors_as_fatal(self, call: Callable[[], object]) -> None:
        try:
            call()
        except FatalError as error:
            self._on_fatal(error)
        except Exception as error:  # noqa: BLE001  any error leaves the state unreliable
            work = self._purpose
            self._log.failure("internal error while handling the result of {work}", work=work)
            cause = describe_exception(error).public
            self._on_fatal(
                FatalError(f"internal error while handling the result of {work}: {cause}")
            )
