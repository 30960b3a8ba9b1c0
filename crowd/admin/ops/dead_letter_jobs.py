"""Background jobs that replay or purge dead letters in batches. The API calls them orders.

The next batch is proposed once the previous one is applied and the job's rate limit allows it.

A job exists only in the memory of the node that received the request. If that node stops, the
remaining dead letters are unchanged. Repeating the request continues the work, because a job
selects dead letters by their current state.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal

from twisted.logger import Logger

from crowd.admin.ops.proposals import PROPOSAL_TIMEOUT_S
from crowd.delivery.restricted_letters import is_restricted
from crowd.model.command import PurgeDeadLetters, ReplayDeadLetters
from crowd.model.errors import ChangeRefusedError, UnknownJobError
from crowd.model.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from crowd.admin.ops.proposals import OperatorCommandProposer
    from crowd.ledger import Ledger
    from crowd.ledger.dead_letters import DeadLetterEntry
    from crowd.model.clock import Clock, Timer
    from crowd.model.message import ConsumerId

BATCH_MAX: Final = 500
"""Maximum dead letters per batch. Each blocks the reactor for about 10 microseconds."""

JOBS_MAX: Final = 16
"""Maximum running jobs, and also the number of finished jobs that are kept for display."""

POLL_INTERVAL_S: Final = 0.1
"""Interval between checks whether a job's batch has been applied, which takes about one commit."""

type ReplayOrPurge = ReplayDeadLetters | PurgeDeadLetters


@dataclass(eq=False)
class DeadLetterJob:
    """One background job that replays or purges dead letters, and its progress.

    It processes those of `dead_letter_numbers` that still exist and pass `matches`. The list is
    fixed when the job starts, so the job ends even if replayed dead letters fail again. A replay
    goes to `target_consumer`, or else to each dead letter's own consumer. It leaves out the
    restricted ones (`crowd.delivery.restricted_letters`), unless `force` is set.
    """

    kind: Literal["replay", "purge"]
    ledger: Ledger
    dead_letter_numbers: Sequence[int]
    matches: Callable[[DeadLetterEntry], bool]
    rate_per_s: float | None
    target_consumer: ConsumerId | None = None
    force: bool = False

    job_number: int = 0
    unproposed: deque[ReplayOrPurge] = field(default_factory=deque)
    examined_count: int = 0
    done_count: int = 0
    orphaned_count: int = 0  # not replayed because their consumer was removed
    parked_count: int = 0
    restricted_count: int = 0
    first_restricted: int = 0
    has_ended: bool = False
    error: str | None = None
    timer: Timer | None = None

    def queue_next_batch(self) -> None:
        """Examine the next dead letters, and add the log commands for them to `unproposed`."""
        size = max(1, min(BATCH_MAX, int(self.rate_per_s or BATCH_MAX)))
        numbers = self.dead_letter_numbers[self.examined_count : self.examined_count + size]
        self.examined_count += len(numbers)
        existing = filter(None, map(self.ledger.dead_letters.get, numbers))
        batch = list(filter(self.matches, existing))
        if self.kind == "replay":
            self._queue_replay_commands(batch)
        elif batch:
            numbers = tuple(sorted(letter.number for letter in batch))
            self.unproposed.append(PurgeDeadLetters("operator", numbers))

    def _queue_replay_commands(self, batch: Sequence[DeadLetterEntry]) -> None:
        by_target: dict[ConsumerId, list[int]] = {}
        for letter in batch:
            target = letter.consumer if self.target_consumer is None else self.target_consumer
            if target not in self.ledger.consumers:
                self.orphaned_count += 1
            elif not self.force and is_restricted(letter):
                self.restricted_count += 1
                self.first_restricted = self.first_restricted or letter.number
            elif letter.state != "parked":  # a parked message is still being retried
                by_target.setdefault(target, []).append(letter.number)
            elif target != letter.consumer:
                self.parked_count += 1
        for target, numbers in by_target.items():
            self.unproposed.append(ReplayDeadLetters(target, tuple(sorted(numbers))))

    def omissions(self) -> Iterator[str]:
        if self.orphaned_count:
            whose = "consumer" if self.target_consumer is None else "recipient"
            yield f"{self.orphaned_count} more were not replayed because their {whose} was removed; choose another one with --to"
        if self.parked_count:
            yield f"left out {format_count(self.parked_count, 'parked message')}; a message can go to another consumer only once it is dead"
        if self.restricted_count:
            yield (
                f"left out {format_count(self.restricted_count, 'restricted dead letter')}, which the consumer may not be "
                f"meant to receive. Read `crowd dlq show {self.first_restricted}`; then purge, or use "
                '`crowd dlq replay --force` ("force" in the API)'
            )

    def is_command_applied(self, command: ReplayOrPurge) -> bool:
        """Return whether the replicated state shows that a replay or purge was applied.

        It was if each of its dead letters is queued for redelivery or no longer exists, because it
        was purged, was delivered, or failed again and became a new dead letter.
        """
        return all(
            isinstance(command, ReplayDeadLetters)
            and (letter.state, letter.target) == ("replay", command.consumer)
            for letter in filter(None, map(self.ledger.dead_letters.get, command.letters))
        )


class DeadLetterJobRunner:
    """Runs this node's background jobs that replay or purge dead letters. Reactor thread only."""

    _log = Logger()

    def __init__(self, clock: Clock, commands: OperatorCommandProposer) -> None:
        self._clock = clock
        self._commands = commands
        self._jobs: dict[int, DeadLetterJob] = {}
        self._last_number = 0

    def start_job(self, job: DeadLetterJob) -> int:
        """Start a job and return the number by which it is listed and stopped.

        Raises ChangeRefusedError if `JOBS_MAX` jobs are running.
        """
        running = [each for each in self._jobs.values() if not each.has_ended]
        if len(running) >= JOBS_MAX:
            raise ChangeRefusedError(
                f"{len(running)} dead-letter jobs are already running; wait for one to finish, or stop one"
            )
        ended = [number for number, each in self._jobs.items() if each.has_ended]
        for number in ended[: max(0, len(ended) - JOBS_MAX + 1)]:
            del self._jobs[number]
        job.job_number = self._last_number = self._last_number + 1
        self._jobs[job.job_number] = job
        self._run_next_job_step(job)
        return job.job_number

    def describe_jobs(self) -> list[dict[str, Any]]:
        """Return JSON-ready descriptions of the jobs, oldest first."""
        return [
            {
                "order": job.job_number,
                "kind": job.kind,
                "rate": job.rate_per_s,
                "done": job.done_count,
                "ended": job.has_ended,
                "problem": job.error,
            }
            for job in self._jobs.values()
        ]

    def stop_job(self, job_number: int) -> None:
        """Stop a job without undoing its work. Raises UnknownJobError."""
        job = self._jobs.get(job_number)
        if job is None:
            raise UnknownJobError(
                f"job {job_number} does not exist on this node; jobs run on the node that started them"
            )
        if not job.has_ended:
            self._finish_job(job, "stopped")

    def close(self) -> None:
        for job in self._jobs.values():
            if not job.has_ended:
                self._finish_job(job, "the node is shutting down")

    def _run_next_job_step(self, job: DeadLetterJob) -> None:
        """Propose the next command, schedule the next batch, or finish the job."""
        job.timer = None
        if not job.unproposed:
            job.queue_next_batch()
        if job.unproposed:
            self._propose_job_command(job, job.unproposed.popleft())
        elif job.examined_count < len(job.dead_letter_numbers):
            job.timer = self._clock.callLater(0, self._run_next_job_step, job)
        else:
            self._finish_job(job, "; ".join(job.omissions()) or None)

    def _propose_job_command(self, job: DeadLetterJob, command: ReplayOrPurge) -> None:
        name = f"order {job.job_number}"
        try:
            self._commands.propose(
                name, command, lambda: job.has_ended or job.is_command_applied(command)
            )
        except ChangeRefusedError as error:
            self._finish_job(job, str(error))
            return
        self._poll_until_applied(job, command, self._clock.seconds())

    def _poll_until_applied(
        self, job: DeadLetterJob, command: ReplayOrPurge, proposed_s: float
    ) -> None:
        """Poll until a batch's `command` is applied, then continue the job at its rate limit."""
        waited_s = self._clock.seconds() - proposed_s
        count = len(command.letters)
        if job.is_command_applied(command):
            job.done_count += count
            delay_s = 0.0 if job.rate_per_s is None else max(0.0, count / job.rate_per_s - waited_s)
            job.timer = self._clock.callLater(delay_s, self._run_next_job_step, job)
        elif (
            isinstance(command, ReplayDeadLetters)
            and command.consumer not in self._commands.consumers
        ):
            self._finish_job(job, "the consumer was removed")
        elif waited_s >= PROPOSAL_TIMEOUT_S:
            error = f"timed out after {PROPOSAL_TIMEOUT_S:g} s; repeat the command to continue"
            self._finish_job(job, error)
        else:
            job.timer = self._clock.callLater(
                POLL_INTERVAL_S, self._poll_until_applied, job, command, proposed_s
            )

    def _finish_job(self, job: DeadLetterJob, error: str | None) -> None:
        job.has_ended, job.error = True, error
        if job.timer is not None and job.timer.active():
            job.timer.cancel()
        job.timer = None
        self._log.info(
            "dead-letter job {order} ({kind}) ended after {done} messages{problem}",
            order=job.job_number, kind=job.kind, done=job.done_count,
            problem="" if error is None else f"; {error}",
        )  # fmt: skip
