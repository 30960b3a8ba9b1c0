"""Node invariants: memory limits (I7), fail-stop behavior (I8) and liveness."""

from __future__ import annotations

import math
import sys

from crowd.delivery.scheduling import pending_queue
from crowd.model.errors import (
    CorruptDataError,
    DataDirectoryError,
    StorageFailedError,
    UnsupportedFormatError,
)
from crowd.replica import proposer
from crowd.replica.proposer import BATCH_MESSAGES_MAX, IN_FLIGHT_MAX
from tests.simulation.check import Check
from tests.simulation.disk import InvalidResult

RESPONSE_SLACK_S = 0.3
APPENDED_MAX = 256
"""Allows a few proposals per node for each `within_s` without a commit."""
SERVED_WITHIN_S = 5.0
"""Stepping down, the election and the retry each take up to 1.5 s."""
ENDS_WITHIN_S = 0.1
"""Time for a process to see a disk failure; the thread's result is only one event away."""


class Bounded(Check):
    """I7: a node's memory use does not grow with its backlog."""

    def polled(self, process):
        engine = process.engine
        stored = {
            "proposals in flight": (len(engine.proposer._in_flight), IN_FLIGHT_MAX),
            "proposals appended": (len(engine.applier.unapplied_batches), APPENDED_MAX),
            "commands proposed": (
                len(engine.applier.unapplied_commands),
                engine.last_proposed_log_index() - engine.raft.applied_index,
            ),
            "messages deferred by a vote": (len(engine.raft._deferred), 256),
            "messages waiting": (len(engine.proposer._queue), BATCH_MESSAGES_MAX),
        }
        for pipeline in process.dispatcher._pipelines.values():
            plan = pipeline.scheduler
            in_flight = sum(offset > 0 for offset in plan._in_flight)  # excludes letters
            stored[f"positions of {pipeline.settings.name}"] = (
                in_flight + plan.queue.retrying_count + plan.queue.blocked_by_ordering_count + len(plan.uncommitted.delivered),
                pending_queue.WINDOW,
            )  # fmt: skip
        for consumer in engine.ledger.consumers.values():
            # Any two settled ranges are separated by an unsettled message.
            name = consumer.definition.name
            stored[f"settled ranges of {name}"] = (len(consumer.settled), consumer.backlog + 1)
        for resource, (count, limit) in stored.items():
            if count > limit:
                self.fail(f"{process.name} holds {count} {resource}; at most {limit}")

    def batch(self, batch):
        """Check the batch size limit, which `tests.simulation.sizes` may have lowered."""
        count = len(batch.messages)
        if count > proposer.BATCH_MESSAGES_MAX:
            self.fail(f"an entry has {count} messages; at most {proposer.BATCH_MESSAGES_MAX}")


class FailedSyncIsFatal(Check):
    """I8: a failed write or fsync ends the process, and earlier durable data survives."""

    def disk_failed(self, process, kind):
        self.world.after(ENDS_WITHIN_S, self._check_exited, process, kind)

    def _check_exited(self, process, kind):
        if not process.alive:
            return
        if process.stopped_until_s > self.world.now - ENDS_WITHIN_S:
            self.world.after(ENDS_WITHIN_S, self._check_exited, process, kind)
            return
        self.fail(f"{process.name} keeps running after a failed {kind}")

    def recovered(self, node, journal):
        """Check that a journal recovers the durable entries, plus at most one partial write."""
        durable = node.durable
        if not node.system.is_synced():
            self.fail(f"{node.name}'s journal opens with data that is not durable")
        if any(stored.agrees(journal) for stored in durable.possible()):
            return
        if node.has_lost_tail and journal.last_index <= durable.last:
            return
        in_flight = "".join(f", and a write up to {_last(batch)}" for batch in durable.interrupted)
        self.fail(
            f"{node.name}'s journal opens with entries up to {journal.last_index}; its disk had "
            f"{durable.last}{in_flight}"
        )

    def ended(self, process, error):
        node = process.node
        if isinstance(error, CorruptDataError | DataDirectoryError):
            if not node.is_impaired:
                self.fail(f"{node.name} reports an intact directory as corrupt: {error}")
        elif isinstance(error, UnsupportedFormatError) and process.is_old:
            if not self.cluster.versions.is_raised:
                self.fail(f"{node.name} is an old node and got an unsupported format: {error}")
        elif not isinstance(error, StorageFailedError):
            # A fatal error withholds the text of its cause, which is still being handled.
            is_planted = InvalidResult.__name__ in f"{error} {sys.exception()}"
            if not is_planted:
                self.fail(f"{node.name} exits: {error}")


class EveryRequestGetsResponse(Check):
    """A running process responds in time to every request that it received."""

    def request_received(self, process, attempt):
        within_s = self.cluster.plan.within_s + RESPONSE_SLACK_S
        process.clock.callLater(within_s, self._check_responded, process, attempt, within_s)

    def _check_responded(self, process, attempt, within_s):
        if attempt not in process.requests or attempt.over:
            return
        if process.clock.monotonic_s() - process.stopped_until_s < RESPONSE_SLACK_S:
            # It has just resumed from a pause, so its timers fire late, in order.
            process.clock.callLater(
                RESPONSE_SLACK_S, self._check_responded, process, attempt, within_s
            )
            return
        self.fail(
            f"{process.name} received {attempt.token} and has not responded within {within_s:g} s"
        )


class HungDiskTolerated(Check):
    """Healthy nodes keep accepting messages while only a minority has stalled disks."""

    def __init__(self, checks):
        super().__init__(checks)
        self._since_s = math.inf

    def request_received(self, process, attempt):
        del attempt
        is_judged = (
            self.cluster.plan.profile == "hung-disk" and self.truth.positions
        )  # bootstrapped
        if is_judged and not process.node.hangs:
            self._since_s = min(self._since_s, self.world.now)

    def acknowledged(self, attempt, response):
        del attempt, response
        self._since_s = math.inf

    def polled(self, process):
        del process
        waited_s = self.world.now - self._since_s
        if waited_s > SERVED_WITHIN_S:
            self.fail(f"healthy nodes have accepted nothing for {waited_s:.1f} s")


class LeaderIsStable(Check):
    """A message that takes longer to send than an election does not depose the leader."""

    def led(self, process):
        if self.cluster.plan.profile == "low-bandwidth" and self.truth.positions:
            self.fail(f"{process.name} leads term {process.term}, although no node failed")


class Liveness(Check):
    """After the faults end, the cluster recovers and serves all producers and consumers."""

    def not_healed(self, detail):
        self.fail(detail)


def _last(batch):
    return batch.entries[-1][1] if batch.entries else f"a truncation at {batch.truncation}"
