"""Background jobs that replay or purge dead letters in batches. The API calls them orders.

The next batch is proposed once the previous one is applied and the job's rate limit allows it.

A job exists only in the memory of the node that received the request. If that node stops, the
remaining dead letters are unchanged. Repeating the request continues the work, because a job
selects dead letters by their current state.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

import msgspec
from twisted.logger import Logger

from crowd.admin.ops.proposals import PROPOSAL_TIMEOUT_S
from crowd.model.command import ReplayDeadLetters
from crowd.model.errors import ChangeRefusedError, UnknownJobError

if TYPE_CHECKING:
    from collections.abc import Callable

    from crowd.admin.ops.proposals import OperatorCommandProposer
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock, Timer
    from crowd.model.command import PurgeDeadLetters

BATCH_MAX: Final = 500
"""Maximum dead letters per batch. Each blocks the reactor for about 10 microseconds."""

JOBS_MAX: Final = 16
"""Maximum running jobs, and also the number of finished jobs that are kept for display."""

POLL_INTERVAL_S: Final = 0.1
"""Interval between checks whether a job's batch has been applied, which takes about one commit."""

LetterBatch: TypeAlias = "dict[int, DeadLetterEntry]"
"""Dead letters by number, in processing order."""


class DeadLetterJobAction(Protocol):
    """Interface of a replay or purge job: it selects dead letters and builds their log commands."""

    @property
    def problem(self) -> str | None:
        """Why the job failed to process some selected dead letters; None if it skipped none."""

    def next_batch(self, after: int, limit: int) -> tuple[LetterBatch, int | None]:
        """Examine up to `limit` dead letters from offset `after`.

        Returns those that match, and the next offset or None at the end.
        """

    def build_commands(
        self, batch: LetterBatch
    ) -> list[ReplayDeadLetters] | list[PurgeDeadLetters]:
        """Return the log commands that replay or purge a batch of dead letters."""

    def is_applied(self, command: ReplayDeadLetters | PurgeDeadLetters, number: int) -> bool:
        """Return whether the replay or purge `command` has taken effect on dead letter `number`."""


class _DeadLetterJob(msgspec.Struct):
    """Progress of one background job that replays or purges dead letters.

    ``problem`` is the reason why it did not complete.
    """

    number: int
    kind: str
    work: DeadLetterJobAction
    rate: float | None
    commands: deque[ReplayDeadLetters | PurgeDeadLetters] = msgspec.field(default_factory=deque)
    after: int | None = 0
    done: int = 0
    ended: bool = False
    problem: str | None = None
    timer: Timer | None = None


class DeadLetterJobRunner:
    """Runs this node's background jobs that replay or purge dead letters. Reactor thread only."""

    _log = Logger()

    def __init__(self, clock: Clock, commands: OperatorCommandProposer) -> None:
        self._clock = clock
        self._commands = commands
        self._jobs: dict[int, _DeadLetterJob] = {}
        self._last_number = 0

    def start_job(self, kind: str, action: DeadLetterJobAction, *, rate: float | None) -> int:
        """Start a job, limited to `rate` dead letters per second; return its number.

        Raises ChangeRefusedError if `JOBS_MAX` jobs are running.
        """
        running = [job for job in self._jobs.values() if not job.ended]
        if len(running) >= JOBS_MAX:
            raise ChangeRefusedError(
                f"{len(running)} dead-letter jobs are already running; wait for one to finish, or stop one"
            )
        ended = [job.number for job in self._jobs.values() if job.ended]
        for number in ended[: max(0, len(ended) - JOBS_MAX + 1)]:
            del self._jobs[number]
        self._last_number += 1
        job = self._jobs[self._last_number] = _DeadLetterJob(self._last_number, kind, action, rate)
        self._run_next_job_step(job)
        return job.number

    def describe_all(self) -> list[dict[str, Any]]:
        """Return JSON-ready descriptions of the jobs, oldest first."""
        return [
            {
                "order": job.number,
                "kind": job.kind,
                "rate": job.rate,
                "done": job.done,
                "ended": job.ended,
                "problem": job.problem,
            }
            for job in self._jobs.values()
        ]

    def stop_job(self, number: int) -> None:
        """Stop a job without undoing its work. Raises UnknownJobError."""
        job = self._jobs.get(number)
        if job is None:
            raise UnknownJobError(
                f"job {number} does not exist on this node; jobs run on the node that started them"
            )
        if not job.ended:
            self._finish_job(job, "stopped")

    def close(self) -> None:
        for job in self._jobs.values():
            if not job.ended:
                self._finish_job(job, "the node is shutting down")

    def _run_next_job_step(self, job: _DeadLetterJob) -> None:
        """Propose the next command, schedule the next batch, or finish the job."""
        job.timer = None
        if not job.commands and job.after is not None:
            limit = BATCH_MAX if job.rate is None else max(1, min(BATCH_MAX, int(job.rate)))
            batch, job.after = job.work.next_batch(job.after, limit)
            job.commands.extend(job.work.build_commands(batch))
        if job.commands:
            self._propose_job_command(job, job.commands.popleft())
        elif job.after is None:
            self._finish_job(job, job.work.problem)
        else:
            job.timer = self._clock.callLater(0, self._run_next_job_step, job)

    def _propose_job_command(
        self, job: _DeadLetterJob, command: ReplayDeadLetters | PurgeDeadLetters
    ) -> None:
        def is_done() -> bool:
            return all(job.work.is_applied(command, number) for number in command.letters)

        try:
            name = f"order {job.number}"
            self._commands.propose(name, command, lambda: job.ended or is_done())
        except ChangeRefusedError as error:
            self._finish_job(job, str(error))
            return
        self._poll_until_applied(job, command, is_done, self._clock.seconds())

    def _poll_until_applied(
        self,
        job: _DeadLetterJob,
        command: ReplayDeadLetters | PurgeDeadLetters,
        is_done: Callable[[], bool],
        proposed_s: float,
    ) -> None:
        """Poll until a batch's `command` is applied, then continue the job at its rate limit."""
        waited_s = self._clock.seconds() - proposed_s
        count = len(command.letters)
        if is_done():
            job.done += count
            pace_s = 0.0 if job.rate is None else count / job.rate
            job.timer = self._clock.callLater(
                max(0.0, pace_s - waited_s), self._run_next_job_step, job
            )
        elif (
            isinstance(command, ReplayDeadLetters)
            and command.consumer not in self._commands.consumers
        ):
            self._finish_job(job, "the consumer was removed")
        elif waited_s >= PROPOSAL_TIMEOUT_S:
            self._finish_job(
                job, f"timed out after {PROPOSAL_TIMEOUT_S:g} s; repeat the command to continue"
            )
        else:
            job.timer = self._clock.callLater(
                POLL_INTERVAL_S, self._poll_until_applied, job, command, is_done, proposed_s
            )

    def _finish_job(self, job: _DeadLetterJob, problem: str | None) -> None:
        job.ended, job.problem = True, problem
        if job.timer is not None and job.timer.active():
            job.timer.cancel()
        job.timer = None
        self._log.info(
            "dead-letter job {order} ({kind}) ended after {done} messages{problem}",
            order=job.number, kind=job.kind, done=job.done,
            problem="" if problem is None else f"; {problem}",
        )  # fmt: skip
